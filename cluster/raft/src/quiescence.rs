//! Quiescence: an idle group has no heartbeats and no timers.
//!
//! When nothing was appended for a while and every responding peer has the whole log, the leader
//! sends `Quiesce` after a heartbeat. A follower that has applied everything replies `Quiesced`.
//! From then on, each side treats the heartbeats of the other side's shard ([`Liveness`]) as the
//! member's heartbeats, so each member's last-seen time stays accurate. The leader stops its
//! heartbeats when all responding peers have replied, so a peer that is down does not keep the
//! group awake.
//!
//! Any append entry wakes the followers. A member that lacks a leader wakes the leader with a
//! pre-vote, an inquiry, or `Wake`. The driver wakes the members that have lost their partners, at
//! a rate of its choice ([`Raft::is_orphaned`]).
//!
//! Invariant: no commit or read depends on quiescence. A lost or late message of this module only
//! delays an election.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::effects::Effects;
use super::engine::{Raft, Role};
use super::types::{Extension, ExtensionKind, Inbox, Index, PeerId, Position};
use jetstream_util::time::Time;

/// Records when a shard of another server was last heard from. The driver updates one record for
/// all groups that share the shard.
#[derive(Clone, Debug)]
pub struct Liveness(Arc<Shard>);

#[derive(Debug)]
struct Shard {
    id: u64,
    /// In microseconds.
    last_seen: AtomicU64,
    is_connected: AtomicBool,
}

impl Liveness {
    /// A shard that was not heard from yet.
    pub fn new(id: u64) -> Liveness {
        Liveness(Arc::new(Shard { id, last_seen: 0.into(), is_connected: false.into() }))
    }

    /// A random number that the shard has chosen at its start.
    pub fn id(&self) -> u64 {
        self.0.id
    }

    /// When the shard was last heard from.
    pub fn last_seen(&self) -> Time {
        Time::from_micros(self.0.last_seen.load(Ordering::Relaxed))
    }

    /// Whether the shard has been heard from since its server was last unreachable.
    pub fn is_connected(&self) -> bool {
        self.0.is_connected.load(Ordering::Relaxed)
    }

    /// Records that the shard was heard from.
    pub fn record_heartbeat(&self, now: Time) {
        let micros = u64::try_from(now.as_micros()).unwrap_or(u64::MAX);
        self.0.last_seen.store(micros, Ordering::Relaxed);
        self.0.is_connected.store(true, Ordering::Relaxed);
    }

    /// Records that the shard's server has become unreachable.
    pub fn disconnect(&self) {
        self.0.is_connected.store(false, Ordering::Relaxed);
    }

    /// Whether the shard is connected, and was heard from less than `silence` ago.
    pub fn is_live(&self, silence: Time, now: Time) -> bool {
        self.is_connected() && now < self.last_seen() + silence
    }

    /// Returns the later of two times: when a member was last heard from, and when the member's
    /// shard was last heard from.
    pub(super) fn latest(shard: &Option<Liveness>, member: Time) -> Time {
        shard.as_ref().map_or(member, |shard| shard.last_seen().max(member))
    }
}

/// A leader's progress in making its group quiescent.
pub(super) struct Quiescence {
    /// When the leader last appended an entry or was woken.
    active_at: Time,
    /// Whether `Quiesce` was sent after the last heartbeat.
    is_proposed: bool,
    /// The peers that have replied with `Quiesced`.
    peers: Vec<(PeerId, Liveness)>,
    is_complete: bool,
}

impl Quiescence {
    pub(super) fn new(now: Time) -> Quiescence {
        Quiescence { active_at: now, is_proposed: false, peers: Vec::new(), is_complete: false }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.is_complete
    }

    pub(super) fn shard_of(&self, peer: PeerId) -> Option<&Liveness> {
        self.peers.iter().find(|(other, _)| *other == peer).map(|(_, shard)| shard)
    }

    /// Returns the peers that were quiescent.
    pub(super) fn end(&mut self) -> Vec<(PeerId, Liveness)> {
        self.is_proposed = false;
        self.is_complete = false;
        std::mem::take(&mut self.peers)
    }
}

impl Raft {
    /// Whether this member neither sends nor expects heartbeats.
    pub fn is_quiescent(&self) -> bool {
        match &self.role {
            Role::Leader(leader) => leader.quiescence.is_complete,
            Role::Follower(follower) => follower.leader_shard().is_some(),
            Role::Candidate(_) | Role::Closed => false,
        }
    }

    /// The shards whose heartbeats this member relies on. The driver must exchange heartbeats with
    /// them.
    pub fn partners(&self) -> impl Iterator<Item = &Liveness> {
        let (leader, followers) = match &self.role {
            Role::Leader(leader) => (None, leader.quiescence.peers.as_slice()),
            Role::Follower(follower) => (follower.leader_shard(), &[][..]),
            Role::Candidate(_) | Role::Closed => (None, &[][..]),
        };
        leader.into_iter().chain(followers.iter().map(|(_, shard)| shard))
    }

    /// Returns whether this member is quiescent and must be woken, because its leader or its quorum
    /// is gone, or a Go server has joined. Only the liveness of shards counts, not the members'
    /// last messages, because the driver calls this function only once, at the time when a shard is
    /// lost.
    pub fn is_orphaned(&self, now: Time) -> bool {
        let is_live = |shard: &Liveness| shard.is_live(self.parameters.silence(), now);
        let has_partners = || match &self.role {
            Role::Leader(leader) => {
                self.has_quorum_of(|peer| leader.quiescence.shard_of(peer).is_some_and(is_live))
            }
            _ => self.partners().all(is_live),
        };
        self.is_quiescent() && !(self.has_extensions && has_partners())
    }

    /// Ends quiescence, and makes the leader end it too.
    pub fn wake(&mut self, now: Time, effects: &mut Effects) {
        let Role::Follower(follower) = &self.role else { return self.wake_as_leader(now) };
        let Some((shard, leader)) = follower.leader_shard().zip(follower.leader()) else { return };
        if !shard.is_connected() {
            self.on_unreachable(leader, now, effects);
        } else {
            self.end_quiescence(now);
        }
        self.call_leader(effects);
    }

    /// Restarts this member's timers.
    pub(super) fn end_quiescence(&mut self, now: Time) {
        if let Role::Follower(follower) = &mut self.role
            && follower.leader_shard().is_some()
        {
            follower.set_leader_shard(None);
            let seen = follower.leader_seen().unwrap_or(now);
            let timeout = seen + self.random.between(self.parameters.election_timeout);
            self.election_due =
                timeout.max(now + self.random.between(self.parameters.campaign_timeout));
        }
        self.wake_as_leader(now);
    }

    /// Keeps a leader's heartbeats going for long enough to learn which peers respond.
    pub(super) fn wake_as_leader(&mut self, now: Time) {
        if let Role::Leader(leader) = &mut self.role {
            leader.end_quiescence(self.parameters.quorum_check, now);
            leader.quiescence.active_at = now;
        }
    }

    /// Prompts a quiescent leader, or a candidate, to send a message.
    pub(super) fn call_leader(&self, effects: &mut Effects) {
        if self.has_extensions && self.managed {
            self.send_extension(None, ExtensionKind::Wake, (0, Index(0)), effects);
        }
    }

    pub(super) fn on_wake(&mut self, now: Time, effects: &mut Effects) {
        self.wake_as_leader(now);
        // Wake this member if it has lost its leader or quorum. Otherwise a leader that has
        // restarted would have to wait for its election timeout.
        if self.is_orphaned(now) {
            self.wake(now, effects);
        }
        // A candidate repeats its vote request, because the sender may have opened its log only
        // after the last request.
        if let Role::Candidate(candidate) = &mut self.role
            && candidate.repeat_due != Time::MAX
        {
            candidate.repeat_due = now;
            self.request_votes(now, effects);
        }
    }

    /// Whether this member has nothing left to write, apply or repair, and may rely on the
    /// heartbeats between shards.
    fn is_idle(&self) -> bool {
        let last = self.log.last();
        self.has_extensions
            && self.managed
            && self.applied == last.index
            && self.log.durable_last().get() == last
            && self.recovery.is_none()
            && self.rescue.is_none()
    }

    fn hears_quorum(&self, now: Time) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        self.has_quorum_of(|peer| leader.is_live(peer, self.parameters.silence(), now))
    }

    /// Whether this member and the peers for which `live` returns `true` form a quorum.
    fn has_quorum_of(&self, live: impl Fn(PeerId) -> bool) -> bool {
        let is_there = |peer: &&PeerId| **peer == self.id || live(**peer);
        self.members.current().peers.iter().filter(is_there).count() >= self.quorum()
    }

    /// Sends `Quiesce` after a heartbeat, if the group is idle.
    pub(super) fn propose_quiescence(&mut self, now: Time, effects: &mut Effects) {
        let silence = self.parameters.silence();
        let last = self.log.last().index;
        let Role::Leader(leader) = &self.role else { return };
        let has_log = |(peer, matched)| peer == self.id || matched == last;
        if now < leader.quiescence.active_at + silence
            || !(self.is_idle() && self.hears_quorum(now))
            || !leader.live_peers(silence, now).all(has_log)
        {
            return;
        }

        if let Role::Leader(leader) = &mut self.role {
            leader.quiescence.is_proposed = true;
        }
        self.send_extension(None, ExtensionKind::Quiesce, (self.shard, last), effects);
        self.complete_quiescence(now);
    }

    pub(super) fn on_quiesce(
        &mut self,
        Extension { from, term, index, .. }: Extension,
        reply: Inbox,
        shard: Option<Liveness>,
        now: Time,
        effects: &mut Effects,
    ) {
        let agrees = term == self.hard_state.term
            && self.leader() == Some(from)
            && self.log.last() == (Position { term, index })
            && self.is_idle()
            && self.current(now)
            && !self.transfer;
        if let Role::Follower(follower) = &mut self.role
            && agrees
            && shard.is_some()
        {
            follower.set_leader_shard(shard);
            self.send_extension(Some(reply), ExtensionKind::Quiesced, (self.shard, index), effects);
        }
    }

    pub(super) fn on_quiesced(&mut self, reply: Extension, shard: Option<Liveness>, now: Time) {
        let is_current = self.log.last() == Position { term: reply.term, index: reply.index };
        if let (Role::Leader(leader), Some(shard)) = (&mut self.role, shard)
            && is_current
            && leader.quiescence.is_proposed
            && leader.is_live(reply.from, self.parameters.silence(), now)
            && leader.quiescence.shard_of(reply.from).is_none()
        {
            leader.quiescence.peers.push((reply.from, shard));
            self.complete_quiescence(now);
        }
    }

    fn complete_quiescence(&mut self, now: Time) {
        let has_quorum = self.hears_quorum(now);
        let Role::Leader(leader) = &mut self.role else { return };
        let has_replied = |(peer, _)| peer == self.id || leader.quiescence.shard_of(peer).is_some();
        if has_quorum && leader.live_peers(self.parameters.silence(), now).all(has_replied) {
            leader.quiescence.is_complete = true;
        }
    }
}
