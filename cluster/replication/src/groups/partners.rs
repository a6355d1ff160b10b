//! Heartbeats between shards, which replace the heartbeats of the shards' quiescent groups.
//!
//! Two shards on different servers are **partners** while they share a quiescent group. Each
//! partner sends the other a single heartbeat per interval, however many groups they share. The
//! heartbeat is sent by the same pass that runs those groups, so a shard that hangs stops sending
//! heartbeats.
//!
//! ```text
//! $JSC.BEAT.<id of the receiver>:  u64 id of the sender · 64 × u32 digest
//! ```
//!
//! A digest summarizes the names and last entries of the shared groups that hash to that digest.
//! Without digests, a member would stay quiescent forever if it missed the message that woke its
//! group, or if its partner lost the group. A difference that stays the same over several
//! heartbeats cannot be caused by a message in transit, so such a difference wakes the groups of
//! that digest.
//!
//! Invariant: a partner's digests always match the groups registered for the partner.

use bytes::BufMut;
use cluster_raft::types::PeerId;
use cluster_raft::{Liveness, Parameters};
use jetstream::shard::{ClientId, GroupId, Host};
use jetstream_api::message::Outgoing;
use jetstream_util::time::Time;
use std::collections::BTreeMap;

/// The prefix of the subjects on which shards receive heartbeats.
pub const PREFIX: &str = "$JSC.BEAT.";
const DIGESTS: usize = 64;
/// How many times a difference in a digest must repeat before the digest's groups are woken.
const REPEATS: u8 = 2;
/// How many times per heartbeat interval the shard checks for silent partners.
const CHECKS_PER_HEARTBEAT: u32 = 4;

/// The reason for checking a group whose timers have stopped. A later variant is a stronger reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Suspicion {
    /// The group is woken if it [is orphaned](cluster_raft::Raft::is_orphaned) or has no leader when
    /// it is checked.
    Orphaned,
    /// A partner disagrees about the group, or about another group with the same digest.
    Differs,
}

struct Partner {
    server: PeerId,
    liveness: Liveness,
    /// The groups shared with this partner, each with the hash of its name and last entry.
    groups: BTreeMap<GroupId, u64>,
    digests: [u32; DIGESTS],
    /// The last difference in each digest, and how many times the difference has repeated.
    differences: [(u32, u8); DIGESTS],
    /// Whether the partner's silence has been reported.
    is_lost: bool,
}

/// The partners of one shard: the shards on other servers with which it shares quiescent groups.
#[derive(Default)]
pub(super) struct Partners {
    own: u64,
    partners: BTreeMap<u64, Partner>,
    check_due: Time,
    heartbeat_due: Time,
    suspects: Vec<(GroupId, Suspicion)>,
}

fn subject(id: u64) -> String {
    format!("{PREFIX}{id:x}")
}

fn digest_of(hash: u64) -> usize {
    (hash >> 32) as usize % DIGESTS
}

impl Partner {
    fn toggle(&mut self, hash: u64) {
        self.digests[digest_of(hash)] ^= hash as u32;
    }
}

impl Partners {
    /// Creates an empty set of partners. `own` is this shard's id, which must be new at each
    /// startup.
    pub(super) fn new(own: u64) -> Partners {
        Partners { own, ..Partners::default() }
    }

    pub(super) fn own(&self) -> u64 {
        self.own
    }

    /// Returns the subject on which this shard receives heartbeats.
    pub(super) fn subject(&self) -> String {
        subject(self.own)
    }

    /// Returns the liveness of the partner that a group's message names, or `None` while the
    /// partner is lost. An unknown partner is added, and is forgotten at the next check unless a
    /// group has been registered for it. Only heartbeats keep a partner alive, because a group's
    /// messages may travel in a tenant's account.
    pub(super) fn named(&mut self, id: u64, server: PeerId, now: Time) -> Option<Liveness> {
        let partner = self.partners.entry(id).or_insert_with(|| {
            let liveness = Liveness::new(id);
            liveness.record_heartbeat(now);
            Partner {
                server,
                liveness,
                groups: BTreeMap::new(),
                digests: [0; DIGESTS],
                differences: [(0, 0); DIGESTS],
                is_lost: false,
            }
        });
        (!partner.is_lost).then(|| partner.liveness.clone())
    }

    /// Sets the hash of a group that is shared with a partner. `None` removes the group from the
    /// partner.
    pub(super) fn set(&mut self, partner: u64, group: GroupId, hash: Option<u64>) {
        let Some(partner) = self.partners.get_mut(&partner) else { return };
        let old = match hash {
            Some(hash) => partner.groups.insert(group, hash),
            None => partner.groups.remove(&group),
        };
        old.into_iter().chain(hash).for_each(|hash| partner.toggle(hash));
    }

    /// Handles a heartbeat. Ignores a heartbeat that is malformed or does not come from a partner.
    pub(super) fn received(&mut self, payload: &[u8], now: Time) {
        let Some((id, digests)) = payload.split_first_chunk() else { return };
        let Some(partner) = self.partners.get_mut(&u64::from_le_bytes(*id)) else { return };
        let (digests, []) = digests.as_chunks::<4>() else { return };

        partner.liveness.record_heartbeat(now);
        partner.is_lost = false;

        let mut differing = 0_u64;
        let own = partner.digests.iter().zip(&mut partner.differences);
        for (at, ((own, (last, repeats)), other)) in own.zip(digests).enumerate() {
            let difference = own ^ u32::from_le_bytes(*other);
            let is_same = difference != 0 && difference == *last;
            *last = difference;
            *repeats = if is_same { *repeats + 1 } else { 0 };
            if *repeats == REPEATS {
                differing |= 1 << at;
                *repeats = 0;
            }
        }

        if differing != 0 {
            let groups = partner.groups.iter();
            let groups = groups.filter(|(_, hash)| differing >> digest_of(**hash) & 1 == 1);
            self.suspects.extend(groups.map(|(id, _)| (*id, Suspicion::Differs)));
        }
    }

    /// Returns when [`Partners::tick`] must be called next, or `None` if there are no partners.
    #[inline]
    pub(super) fn deadline(&self) -> Option<Time> {
        (!self.partners.is_empty()).then_some(self.check_due)
    }

    /// Sends the due heartbeats in the system `account`, and marks the groups of silent partners as
    /// suspects.
    pub(super) fn tick(
        &mut self,
        account: &str,
        parameters: &Parameters,
        now: Time,
        out: &mut dyn Host,
    ) {
        if self.deadline().is_none_or(|due| now < due) {
            return;
        }

        self.check_due = now + parameters.heartbeat / CHECKS_PER_HEARTBEAT;
        let beats = self.heartbeat_due <= now;
        if beats {
            self.heartbeat_due = now + parameters.heartbeat;
        }

        self.partners.retain(|_, partner| !partner.groups.is_empty());
        for (id, partner) in &mut self.partners {
            if beats {
                let to = subject(*id);
                let mut payload = self.own.to_le_bytes().to_vec();
                partner.digests.iter().for_each(|digest| payload.put_u32_le(*digest));
                out.send(account, ClientId::API, Outgoing::to_peer(to.as_bytes(), &payload));
            }

            let is_lost = !partner.liveness.is_live(parameters.silence(), now);
            if is_lost && !std::mem::replace(&mut partner.is_lost, true) {
                self.suspects.extend(partner.groups.keys().map(|id| (*id, Suspicion::Orphaned)));
            }
        }
    }

    /// Marks as suspects the groups that are shared with a server that has become unreachable.
    pub(super) fn server_lost(&mut self, server: PeerId) {
        for partner in self.partners.values_mut().filter(|partner| partner.server == server) {
            partner.liveness.disconnect();
            partner.is_lost = true;
            self.suspects.extend(partner.groups.keys().map(|id| (*id, Suspicion::Orphaned)));
        }
    }

    /// Marks all shared groups as suspects, because a Go server has joined.
    pub(super) fn suspect_all(&mut self) {
        let groups = self.partners.values().flat_map(|partner| partner.groups.keys());
        self.suspects.extend(groups.map(|id| (*id, Suspicion::Orphaned)));
    }

    pub(super) fn take_suspects(&mut self) -> Vec<(GroupId, Suspicion)> {
        std::mem::take(&mut self.suspects)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A heartbeat of shard 2 that has groups with these hashes.
    fn heartbeat(hashes: &[u64]) -> Vec<u8> {
        let mut digests = [0_u32; DIGESTS];
        hashes.iter().for_each(|hash| digests[digest_of(*hash)] ^= *hash as u32);
        2_u64
            .to_le_bytes()
            .into_iter()
            .chain(digests.into_iter().flat_map(u32::to_le_bytes))
            .collect()
    }

    #[test]
    fn only_a_persistent_digest_mismatch_wakes_the_groups_covered_by_the_digest() {
        let (mut partners, [a, b, c]) = (Partners::new(1), [5, 1 << 32 | 6, 1 << 32 | 7]);
        partners.named(2, PeerId([2; 8]), Time::ZERO);
        for (id, hash) in [(1, 9), (1, a), (2, b), (3, c)] {
            partners.set(2, GroupId::new(id), Some(hash));
        }
        let mut suspects_after = |heartbeats: [&[u64]; 3]| {
            heartbeats.iter().for_each(|hashes| partners.received(&heartbeat(hashes), Time::ZERO));
            partners.take_suspects().into_iter().map(|(id, _)| id.get()).collect::<Vec<_>>()
        };
        assert_eq!(suspects_after([&[a, b, c]; 3]), [0; 0]);
        assert_eq!(suspects_after([&[a, b], &[a, c], &[a]]), [0; 0]);
        assert_eq!(suspects_after([&[a, b]; 3]), [2, 3]);
    }
}
