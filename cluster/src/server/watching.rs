//! Periodic checks of a server's replicas (CLUSTER.md §3, §7).
//!
//! - A follower whose leader's server has gone campaigns at once, not after the election timeout.
//! - A replica answers direct gets only while it is current, and feeds consumers only while it is consistent.
//! - A replica that is elected but cannot serve hands the leadership on. It is no observer: its log may be the
//!   only one that can win, and as the leader it passes that log to a member that has the messages.
//! - A replica that failed for a full disk tries again.
//!
//! Busy and troubled replicas are checked four times a second, idle ones once: a server may have thousands.

use super::catching_up::Served;
use super::compaction::PendingSnapshot;
use super::digests::DigestPass;
use super::disk_reserve::{DiskReserve, FULL_SUBJECT};
use super::repair::{self, RepairCounts, ScrubCursor};
use super::{Cluster, Turn};
use crate::raft::types::PeerId;
use crate::raft::{Raft, State, Time};
use jetstream::config::RetentionPolicy;
use jetstream::limits::Limits;
use jetstream::server::{ClientId, Level, Outgoing};
use jetstream::stream::Standing;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// How often busy and troubled replicas are checked.
const INTERVAL: Time = Time::from_millis(250);
/// How often all replicas are checked.
const SWEEP_INTERVAL: Time = Time::from_secs(1);
/// The most replicas that a sweep, or a check of the busy ones, visits in one turn.
const SWEPT_AT_ONCE: usize = 256;
/// How long a replica still counts as current: a busy follower is often an entry behind, and a change of leader
/// takes a moment.
const CURRENT_FOR: Time = Time::from_millis(750);
/// How long a consumer's leader keeps leading while its replica of the stream is not current.
const BEHIND_FOR: Time = Time::from_secs(10);

/// The replication state of this server's streams and consumers. Ids are group ids unless noted.
#[derive(Default)]
pub(super) struct Replication {
    /// Replicas of streams that cannot apply their next entry yet.
    pub stalled: BTreeSet<u64>,
    /// Those of them that wait only because a turn was over.
    pub cut: BTreeSet<u64>,
    /// Streams and consumers, by engine id, whose proposals wait for room in their groups.
    pub held_back: BTreeSet<u64>,
    /// Consumers, by engine id, whose acknowledgements wait for more proposals, and until when.
    pub lingering: BTreeSet<u64>,
    pub linger_until: Time,
    /// Stream replicas whose review continues in the next turn.
    pub reviewing: BTreeSet<u64>,
    /// Snapshots that wait for the syncs of their streams' stores.
    pub snapshots: BTreeMap<u64, PendingSnapshot>,
    /// Consumers whose snapshots a task decodes, by the mark of the task.
    pub decoding: BTreeMap<u64, u64>,
    /// Replicas that are catching up, by their inboxes.
    pub inboxes: BTreeMap<String, u64>,
    /// Catch-ups of other servers' replicas, by the subjects of their acknowledgements.
    pub served: BTreeMap<String, Served>,
    /// Consumers' groups by name.
    pub consumer_groups: BTreeMap<String, u64>,
    /// Consumers whose followers are to be told of new pull requests, and when.
    pub new_requests: BTreeSet<u64>,
    pub requests_due: Time,
    pub repairs: RepairCounts,
    pub scrub: ScrubCursor,
    pub digests: DigestPass,
    /// The value of `trusts_assignments()` that streams were last given.
    trusts_assignments: bool,
    check_due: Time,
    /// Replicas that were busy or troubled at the last check.
    watched: BTreeSet<u64>,
    /// Those of them that the current check has not reached yet.
    unwatched: BTreeSet<u64>,
    sweep_due: Time,
    /// Replicas that the current sweep has not reached yet.
    unswept: VecDeque<u64>,
    /// Counts the sweeps, to spread the snapshots of idle groups over them.
    sweeps: u64,
}

impl Replication {
    /// When [`Cluster::watch_replicas`] or [`Cluster::propose_changes`] has work.
    pub fn deadline(&self) -> Time {
        let requests = if self.new_requests.is_empty() { Time::MAX } else { self.requests_due };
        let acks = if self.lingering.is_empty() { Time::MAX } else { self.linger_until };
        let is_done = self.unswept.is_empty() && self.unwatched.is_empty();
        let check = if is_done { self.check_due } else { Time::ZERO };
        check.min(requests).min(acks)
    }
}

impl Cluster {
    /// Does the checks that are due.
    pub(super) fn watch_replicas(&mut self, turn: &mut Turn<'_>) {
        self.share_requests(turn);
        if turn.time < self.replication.check_due {
            return self.watch_part(turn);
        }
        self.replication.check_due = turn.time + INTERVAL;
        let is_sweep =
            self.replication.sweep_due <= turn.time && self.replication.unswept.is_empty();
        if is_sweep || !self.groups.reaches_leaders(turn.out) {
            for (id, leader) in self.groups.find_lost_leaders(turn.out) {
                // A leader that has moved to another account looks like one that is gone.
                if !self.choose_traffic_account(id, turn) {
                    self.groups.leader_lost(id, leader, turn.time, turn.out);
                }
            }
        }
        self.groups.reopen_due(turn.time, turn.now, turn.out);
        self.check_catch_ups(turn);
        self.end_scrub(turn);
        self.scrub(turn);
        self.propose_digests(turn);
        let active = self.groups.take_active();
        let watched = std::mem::replace(&mut self.replication.watched, active.clone());
        if is_sweep {
            return self.sweep(turn);
        }
        if self.replication.unwatched.is_empty() {
            self.replication.unwatched.extend(watched.union(&active));
        } else {
            // The last check is not over. Starting again would keep it from the groups with high ids.
            self.replication.watched.extend(watched);
        }
        self.watch_part(turn);
    }

    /// Checks the next busy or troubled replicas, and goes on with a sweep.
    fn watch_part(&mut self, turn: &mut Turn<'_>) {
        for _ in 0..SWEPT_AT_ONCE {
            let Some(id) = self.replication.unwatched.pop_first() else { break };
            self.watch(id, turn);
        }
        self.sweep_part(turn);
    }

    /// Announces that this server's disk is full, while it is. Runs on the meta shard.
    pub(super) fn check_disk_reserve(&mut self, turn: &mut Turn<'_>) {
        let is_full = self.disk_reserve.as_mut().is_some_and(DiskReserve::check);
        turn.engine.set_disk_full(is_full, turn.now, turn.out);
        if is_full {
            let message = Outgoing::plain(FULL_SUBJECT.as_bytes(), &self.own.0);
            turn.out.send(&self.settings.system_account, ClientId::API, message);
        }
    }

    /// Handles such an announcement. Publishers could use up the reserve before the next check.
    pub(super) fn note_full_server(&mut self, peer: &[u8], turn: &mut Turn<'_>) {
        if let Ok(peer) = peer.try_into().map(PeerId)
            && self.nodes.get(peer).is_some()
            && self.full_servers.insert(peer, turn.time)
        {
            let led = self.copies.iter().filter(|(_, copy)| copy.leads.is_some());
            self.replication.unwatched.extend(led.map(|(id, _)| *id));
        }
    }

    /// The groups of all streams and consumers.
    pub(super) fn replica_groups(&self) -> Vec<u64> {
        self.copies.keys().chain(self.consumers.keys()).copied().collect()
    }

    /// Begins to check all replicas.
    fn sweep(&mut self, turn: &mut Turn<'_>) {
        self.replication.sweep_due = turn.time + SWEEP_INTERVAL;
        self.replication.sweeps += 1;
        self.replication.unswept = self.replica_groups().into();
        self.sweep_part(turn);
    }

    /// Checks the next replicas of a sweep, and takes the snapshots that are due.
    fn sweep_part(&mut self, turn: &mut Turn<'_>) {
        let period = self.settings.compaction.interval.div_duration_f64(SWEEP_INTERVAL) as u64;
        for _ in 0..SWEPT_AT_ONCE {
            let Some(id) = self.replication.unswept.pop_front() else { return };
            self.choose_traffic_account(id, turn);
            self.watch(id, turn);
            if self.replication.sweeps.wrapping_add(id).is_multiple_of(period.max(1)) {
                self.compact(id, turn);
            }
        }
    }

    fn watch(&mut self, id: u64, turn: &mut Turn<'_>) {
        let is_well = if self.copies.contains_key(&id) {
            self.watch_stream(id, turn)
        } else {
            self.watch_consumer(id, turn)
        };
        if !is_well {
            self.replication.watched.insert(id);
        } else if !self.replication.watched.contains(&id)
            && let Some(copy) = self.copies.get_mut(&id)
        {
            // It is left out of the checks before the next sweep, and counts as having passed them.
            let last_check = self.replication.sweep_due.saturating_sub(INTERVAL);
            copy.progress.current_at = Some(last_check.max(turn.time));
        }
    }

    /// Returns whether the replica is complete and up to date.
    fn watch_stream(&mut self, id: u64, turn: &mut Turn<'_>) -> bool {
        let Some(copy) = self.copies.get_mut(&id) else { return true };
        let Some(stream) = turn.engine.stream(copy.stream) else { return false };
        // A snapshot replaces the message that did not fit, and may remove others.
        let error =
            if copy.progress.snapshot.is_some() { stream.write_error() } else { stream.trouble() };
        if copy.progress.retries && error.is_none() {
            (copy.failure, copy.progress.retries) = (None, false);
            let text = format!("JetStream stream {} applies its log again", copy.label());
            turn.out.log(Level::Info, &text);
        } else if let Some(error) = stream.write_error().filter(|_| copy.failure.is_none()) {
            // A write or a sync in the background has failed.
            self.store_failed(id, &error.clone(), turn);
            return false;
        }
        if stream.has_review() {
            self.replication.reviewing.insert(id);
        }
        if copy.failure.is_some() || copy.progress.catch_up.is_some() {
            self.pass_leadership_on(id, turn);
        }
        self.repair_if_damaged(id, turn);
        self.follow_limits(id, turn);
        self.update_standing(id, turn);
        self.copies.get(&id).is_some_and(|copy| copy.progress.current_at.is_some())
            && self.is_up_to_date(id, turn.time)
    }

    /// Brings the limits in force in line with the configuration, where no client's update does.
    pub(super) fn follow_limits(&mut self, id: u64, turn: &mut Turn<'_>) {
        let Some(copy) = self.copies.get(&id) else { return };
        let Some(stream) = turn.engine.stream(copy.stream) else { return };
        if copy.leads.is_some() {
            // A new leader may have missed an update that the log has, and must not undo it. Within
            // three heartbeats it either gets the update or notices that it is behind.
            let is_settled =
                copy.progress.elected_at + 3 * self.settings.raft.heartbeat <= turn.time;
            if is_settled
                && self.trusts_assignments()
                && !self.control.is_blocked(&copy.account, &copy.name)
            {
                turn.engine.propose_limits(copy.stream);
            }
            return;
        }
        let limits = Limits::of(stream.config());
        let differs = limits != stream.limits_in_force();
        if !((differs || copy.progress.is_updated)
            && stream.standing().is_current
            && self.can_apply(id, turn.engine)
            && self.is_led_by_reference(id, turn))
        {
            return;
        }
        if differs {
            self.enforce_limits(id, limits, turn);
        } else if let Some(copy) = self.copies.get_mut(&id) {
            // Its entries carry no rules, so they must not be replayed under the new configuration.
            copy.progress.is_updated = false;
            self.compact(id, turn);
        }
    }

    /// Whether a group's leader is reachable, and lacks the subscriptions of our servers.
    fn is_led_by_reference(&self, id: u64, turn: &Turn<'_>) -> bool {
        self.groups.raft(id).and_then(Raft::leader_inbox).is_some_and(|(leader, inbox)| {
            !self.has_extensions(leader, turn)
                && turn.out.has_interest(self.groups.traffic_account(id), &inbox.0)
        })
    }

    /// Whether a peer is reachable, and no reference server.
    pub(super) fn has_extensions(&self, peer: PeerId, turn: &Turn<'_>) -> bool {
        turn.out.has_interest(&self.settings.system_account, repair::subject(peer).as_bytes())
    }

    /// Returns whether the replica follows, or leads and is able to.
    fn watch_consumer(&mut self, id: u64, turn: &mut Turn<'_>) -> bool {
        let is_elected = self.groups.raft(id).is_some_and(|raft| raft.state() == State::Leader);
        if !is_elected {
            return true;
        }
        self.start_delivering(id, turn);
        let Some(copy) = self.consumers.get(&id) else { return true };
        let stream = turn.engine.stream_of_consumer(copy.consumer);
        let stream = stream.and_then(|stream| self.copies.get(self.groups_of.get(&stream)?));
        let is_behind = stream.is_some_and(|stream| {
            let current_at = stream.progress.current_at.unwrap_or_default().max(copy.elected_at);
            let has_leader = stream.leader.is_some_and(|leader| leader != self.own);
            stream.failure.is_some()
                || (stream.progress.catch_up.is_some() && has_leader)
                || current_at + BEHIND_FOR < turn.time
        });
        if is_behind || copy.failure.is_some() {
            self.pass_leadership_on(id, turn);
            return false;
        }
        copy.delivers
    }

    /// Steps down in favour of a member that has this server's whole log, once there is one. The choice is random,
    /// because that member may be unable to serve too.
    fn pass_leadership_on(&mut self, id: u64, turn: &mut Turn<'_>) {
        let Some(raft) = self.groups.raft(id).filter(|raft| raft.state() == State::Leader) else {
            return;
        };
        let is_committed = raft.progress().0 == raft.last().index;
        let ready = raft.replicas().into_iter().filter(|replica| replica.lag == 0);
        let ready: Vec<PeerId> = ready.map(|replica| replica.peer).collect();
        let choice = self.random.next().checked_rem(ready.len() as u64).unwrap_or(0);
        let successor = ready.get(usize::try_from(choice).unwrap_or(0)).copied();
        let serves = self.consumers.get(&id).is_some_and(|copy| copy.leads.is_some());
        if successor.is_some() && (is_committed || serves) {
            self.hand_over(id, successor, turn);
        }
    }

    /// Steps down in good order, if this server leads a group: a consumer first proposes the acknowledgements that it
    /// has gathered.
    pub(super) fn hand_over(&mut self, id: u64, successor: Option<PeerId>, turn: &mut Turn<'_>) {
        if let Some(copy) = self.consumers.get(&id) {
            self.propose_for_consumer(id, copy.consumer, turn);
        }
        self.groups.step_down(id, successor, turn.time, turn.out);
    }

    /// Steps down at once, if this server leads a group.
    pub(super) fn give_up_leadership(&mut self, id: u64, turn: &mut Turn<'_>) {
        self.groups.step_down(id, None, turn.time, turn.out);
    }

    /// Whether this shard has carried out every assignment that a client may have been told of.
    fn trusts_assignments(&self) -> bool {
        self.shards.view.is_current
            && !self.meta.assignments().is_recovering()
            && !self.control.has_work()
    }

    /// Tells interest and work-queue streams when the assignments become uncertain, or certain again.
    pub(super) fn follow_assignments(&mut self, turn: &mut Turn<'_>) {
        let trusts = self.trusts_assignments();
        if std::mem::replace(&mut self.replication.trusts_assignments, trusts) == trusts {
            return;
        }
        let has_retention = |stream: u64| {
            let stream = turn.engine.stream(stream);
            stream.is_some_and(|stream| stream.config().retention != RetentionPolicy::Limits)
        };
        let concerned = self.copies.iter().filter(|(_, copy)| has_retention(copy.stream));
        for id in concerned.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.update_standing(id, turn);
        }
    }

    /// Whether a replica of a stream leads, or has applied all that its leader has committed.
    pub(super) fn is_up_to_date(&self, id: u64, now: Time) -> bool {
        self.groups.raft(id).is_some_and(|raft| match raft.state() {
            State::Leader => self.copies.get(&id).is_some_and(|copy| copy.leads.is_some()),
            _ => raft.leader().is_some() && raft.current(now) && !raft.damaged(),
        })
    }

    /// Tells a stream replica whether it is consistent, is current, and knows all its consumers.
    pub(super) fn update_standing(&mut self, id: u64, turn: &mut Turn<'_>) {
        let is_up_to_date = self.is_up_to_date(id, turn.time);
        let Some(copy) = self.copies.get_mut(&id) else { return };
        let Some(stream) = turn.engine.stream(copy.stream) else { return };
        let progress = &mut copy.progress;
        if !progress.is_replayed && progress.is_open && progress.is_idle() {
            progress.is_replayed = self.groups.raft(id).is_some_and(|raft| {
                let applied = raft.progress().1;
                // The end of the log may never be committed. But a new leader knows what is
                // committed only once an entry of its own term is.
                (applied >= progress.replayed_through && !stream.is_ahead_of_log())
                    || (is_up_to_date && (copy.leads.is_some() || raft.is_of_current_term(applied)))
            });
        }
        let is_whole = progress.is_replayed
            && progress.snapshot.is_none()
            && progress.catch_up.is_none()
            && stream.lost().is_none();
        if !is_whole || copy.failure.is_some() {
            progress.current_at = None;
            self.replication.watched.insert(id);
        } else if is_up_to_date {
            if progress.current_at.is_none() {
                progress.whole_since = turn.time;
            }
            progress.current_at = progress.current_at.max(Some(turn.time));
        }
        let is_current = progress.current_at.is_some_and(|at| turn.time < at + CURRENT_FOR)
            && !self.groups.is_isolated_leader(id, turn.time);
        // After a power loss, the part of the store that replay has not compared yet may have holes.
        let is_consistent =
            is_whole && (progress.current_at.is_some() || !stream.is_ahead_of_log());
        let knows_consumers =
            stream.removes_acknowledged() && self.replication.trusts_assignments && {
                let assigned = self.meta.assignments().stream(&copy.account, &copy.name);
                let hosted = turn.engine.hosted_consumers(copy.stream);
                assigned.is_some_and(|assigned| assigned.consumers.len() <= hosted)
                    && !self.control.is_blocked(&copy.account, &copy.name)
            };
        let is_online = |peer| self.nodes.is_online(peer);
        let lacks_space =
            self.full_servers.are_needed_by(self.groups.peers(id), is_online, turn.time);
        let standing = Standing { is_consistent, is_current, knows_consumers, lacks_space };
        let before = stream.standing();
        turn.engine.set_standing(copy.stream, standing, turn.out);
        if (is_consistent && !before.is_consistent) || (is_current && !before.is_current) {
            self.control.resume_deferred(&copy.account, &copy.name);
        }
    }

    /// Whether [`Cluster::review_streams`] has something to do.
    pub(super) fn can_review(&self, engine: &jetstream::server::JetStream) -> bool {
        let is_ready = |id| self.copies.get(id).is_none_or(|copy| engine.can_apply(copy.stream));
        self.replication.reviewing.iter().any(is_ready)
    }

    /// Runs one step of each pending review of an interest or work-queue stream.
    pub(super) fn review_streams(&mut self, turn: &mut Turn<'_>) {
        for id in std::mem::take(&mut self.replication.reviewing) {
            let Some(copy) = self.copies.get(&id) else { continue };
            let waits = !turn.engine.can_apply(copy.stream);
            if waits || turn.engine.review_part(copy.stream, turn.now, turn.out) {
                self.replication.reviewing.insert(id);
            }
        }
    }
}
