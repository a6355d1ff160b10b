//! An account's usage across all servers: each server publishes its own share.
//!
//! ```text
//! memory u64 | storage u64 | API total u64 | API errors u64 | further tiers u32 | name length u64 | name
//! further tiers: memory u64 | storage u64 | name length u64 | name                        (little-endian)
//! ```
//!
//! Invariant: only the usage of members of the meta group counts.

use crate::meta::group::peer_of;
use crate::raft::Time;
use crate::raft::types::PeerId;
use crate::shard::ClusterContext;
use bytes::{Buf, BufMut};
use jetstream::shard::accounts::usage::{LocalUsage, TierBytes};
use jetstream::shard::{Level, Shard};
use std::collections::BTreeMap;

/// Followed by the account and the peer id of the sender.
pub(crate) const PREFIX: &str = "$JSC.ARU.";
/// How often unchanged usage is published again, for servers that missed it.
const REPEAT: Time = Time::from_secs(5);

/// The usage of accounts.
#[derive(Default)]
pub(crate) struct Usage {
    /// What this server published last.
    published: BTreeMap<String, LocalUsage>,
    repeat_at: Time,
    /// What the other servers published, by account.
    remote: BTreeMap<String, BTreeMap<PeerId, LocalUsage>>,
}

impl Usage {
    /// The number of API responses sent by other servers, and how many were errors.
    pub(crate) fn remote_api_counts(&self, account: &str) -> (u64, u64) {
        let all = self.remote.get(account).into_iter().flat_map(BTreeMap::values);
        all.fold((0, 0), |(total, errors): (u64, u64), usage| {
            (total.saturating_add(usage.api_total), errors.saturating_add(usage.api_errors))
        })
    }

    /// Makes the next tick publish all usage, for a server that has just joined.
    pub(crate) fn publish_all(&mut self) {
        self.repeat_at = Time::ZERO;
    }

    /// Drops the usage of a server that was removed from the cluster.
    pub(crate) fn forget_peer(&mut self, peer: PeerId, engine: &mut Shard) {
        for (account, peers) in &mut self.remote {
            if peers.remove(&peer).is_some() {
                engine.accounts().set_remote_usage(account, peers.values());
            }
        }
    }

    /// Publishes this server's usage where it has changed, and all of it from time to time.
    pub(crate) fn tick(&mut self, cx: &mut ClusterContext<'_>) {
        let repeats = self.repeat_at <= cx.time;
        if repeats {
            self.repeat_at = cx.time + REPEAT;
        }
        for (account, local) in
            cx.engine.accounts().local_usage(|account| self.published.contains_key(account))
        {
            if repeats || self.published.get(account) != Some(&local) {
                cx.out.send_system(&format!("{PREFIX}{account}.{}", cx.own), &encode(&local));
                self.published.insert(account.to_owned(), local);
            }
        }
    }

    /// Records another server's usage. `source` is what follows [`PREFIX`] in the subject.
    pub(crate) fn received(&mut self, source: &str, payload: &[u8], cx: &mut ClusterContext<'_>) {
        let Some((account, peer)) = source.rsplit_once('.') else { return };
        let Some(peer) = peer_of(peer).filter(|peer| *peer != cx.own) else { return };
        let Some(usage) = decode(payload) else {
            return cx.out.log(Level::Warn, "Received corrupt remote usage update");
        };
        if cx.engine.accounts().is_enabled(account) && cx.meta_members().contains(&peer) {
            let peers = self.remote.entry(account.to_owned()).or_default();
            peers.insert(peer, usage);
            cx.engine.accounts().set_remote_usage(account, peers.values());
        }
    }
}

fn encode(usage: &LocalUsage) -> Vec<u8> {
    let mut out = Vec::new();
    for (at, tier) in usage.tiers.iter().enumerate() {
        out.put_i64_le(tier.memory);
        out.put_i64_le(tier.storage);
        if at == 0 {
            out.put_u64_le(usage.api_total);
            out.put_u64_le(usage.api_errors);
            out.put_u32_le(u32::try_from(usage.tiers.len() - 1).unwrap_or(u32::MAX));
        }
        out.put_u64_le(tier.name.len() as u64);
        out.put_slice(tier.name.as_bytes());
    }
    out
}

fn decode(mut input: &[u8]) -> Option<LocalUsage> {
    let input = &mut input;
    let name = |input: &mut &[u8]| {
        let length = usize::try_from(input.try_get_u64_le().ok()?).ok()?;
        String::from_utf8(input.split_off(..length)?.to_vec()).ok()
    };

    let memory = input.try_get_i64_le().ok()?;
    let storage = input.try_get_i64_le().ok()?;
    let api_total = input.try_get_u64_le().ok()?;
    let api_errors = input.try_get_u64_le().ok()?;
    // Messages from servers that predate tiers end here.
    let (further, first) = if input.is_empty() {
        (0, String::new())
    } else {
        (input.try_get_u32_le().ok()?, name(input)?)
    };

    let mut tiers = vec![TierBytes { name: first, memory, storage }];
    for _ in 0..further {
        let memory = input.try_get_i64_le().ok()?;
        let storage = input.try_get_i64_le().ok()?;
        tiers.push(TierBytes { name: name(input)?, memory, storage });
    }
    Some(LocalUsage { tiers, api_total, api_errors })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_is_read_as_it_was_written_and_no_part_of_it_passes_for_more() {
        let tier = |name: &str, storage| TierBytes { name: name.to_owned(), memory: 1, storage };
        let usage =
            LocalUsage { tiers: vec![tier("R1", 2), tier("R3", 3)], api_total: 4, api_errors: 5 };
        let bytes = encode(&usage);
        assert_eq!((bytes.len(), bytes[32], &bytes[44..46]), (72, 1, &b"R1"[..]));
        assert_eq!(decode(&bytes), Some(usage));
        for length in (0..bytes.len()).filter(|length| *length != 32) {
            assert_eq!(decode(&bytes[..length]), None, "{length}");
        }
        assert_eq!(decode(&bytes[..32]).map(|usage| usage.tiers), Some(vec![tier("", 2)]));
    }
}
