//! Periodic checks of a server's replicas.
//!
//! - A follower whose leader's server has gone campaigns at once, not after the election timeout.
//! - A replica answers direct gets only while it is current, and feeds consumers only while it is consistent.
//! - A replica that is elected but cannot serve hands the leadership on. It is no observer: its log may be the
//!   only one that can win, and as the leader it passes that log to a member that has the messages.
//! - A replica that failed for a full disk tries again.
//!
//! Busy and troubled replicas are checked four times a second, idle ones once: a server may have thousands.

use super::catchup::CatchupSender;
use super::compaction::PendingSnapshot;
use super::digests::DigestPass;
use super::disk_reserve::{DiskReserve, FULL_SUBJECT};
use super::repair::{self, RepairCounts, ScrubCursor};
use crate::raft::types::PeerId;
use crate::raft::{Raft, State, Time};
use crate::shard::{ClusterContext, ClusterState};
use jetstream::config::RetentionPolicy;
use jetstream::shard::{AssetId, ClientId, GroupId, JobId, Level, Outgoing, StreamEntry, StreamId};
use jetstream::store::limits::Limits;
use jetstream::stream::ReplicaStatus;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// How often busy and troubled replicas are checked.
const INTERVAL: Time = Time::from_millis(250);
/// How often all replicas are checked.
const SWEEP_INTERVAL: Time = Time::from_secs(1);
/// The maximum number of replicas that a sweep, or a check of the busy ones, visits in one turn.
const MAX_SWEPT_PER_TURN: usize = 256;
/// How long a replica still counts as current: a busy follower is often an entry behind, and a change of leader
/// takes a moment.
const CURRENT_FOR: Time = Time::from_millis(750);
/// How long a consumer's leader keeps leading while its replica of the stream is not current.
const BEHIND_FOR: Time = Time::from_secs(10);

/// The replication state of this server's streams and consumers. Ids are group ids unless noted.
#[derive(Default)]
pub(crate) struct Replication {
    /// Replicas of streams that cannot apply their next entry yet.
    pub stalled: BTreeSet<GroupId>,
    /// Those of them that wait only because a turn was over.
    pub cut: BTreeSet<GroupId>,
    /// Streams and consumers, by engine id, whose proposals wait for room in their groups.
    pub held_back: BTreeSet<AssetId>,
    /// Consumers, by engine id, whose acknowledgements wait for more proposals, and until when.
    pub lingering: BTreeSet<AssetId>,
    pub linger_until: Time,
    /// Stream replicas whose review continues in the next turn.
    pub reviewing: BTreeSet<GroupId>,
    /// Snapshots that wait for the syncs of their streams' stores.
    pub snapshots: BTreeMap<GroupId, PendingSnapshot>,
    /// Consumers whose snapshots a task decodes, by the mark of the task.
    pub decoding: BTreeMap<JobId, GroupId>,
    /// Replicas that are catching up, by their inboxes.
    pub inboxes: BTreeMap<String, GroupId>,
    /// Catch-ups of other servers' replicas, by the subjects of their acknowledgements.
    pub served: BTreeMap<String, CatchupSender>,
    /// Consumers' groups by name.
    pub consumer_groups: BTreeMap<String, GroupId>,
    /// Consumers whose followers are to be told of new pull requests, and when.
    pub new_requests: BTreeSet<GroupId>,
    pub requests_due: Time,
    pub repairs: RepairCounts,
    pub scrub: ScrubCursor,
    pub digests: DigestPass,
    /// The value of `trusts_assignments()` that streams were last given.
    trusts_assignments: bool,
    check_due: Time,
    /// Replicas that were busy or troubled at the last check.
    watched: BTreeSet<GroupId>,
    /// Those of them that the current check has not reached yet.
    unwatched: BTreeSet<GroupId>,
    sweep_due: Time,
    /// Replicas that the current sweep has not reached yet.
    unswept: VecDeque<GroupId>,
    /// Counts the sweeps, to spread the snapshots of idle groups over them.
    sweeps: u64,
}

impl Replication {
    /// When [`ClusterState::watch_replicas`] or [`ClusterState::propose_changes`] has work.
    pub fn deadline(&self) -> Time {
        let requests = if self.new_requests.is_empty() { Time::MAX } else { self.requests_due };
        let acks = if self.lingering.is_empty() { Time::MAX } else { self.linger_until };
        let is_done = self.unswept.is_empty() && self.unwatched.is_empty();
        let check = if is_done { self.check_due } else { Time::ZERO };
        check.min(requests).min(acks)
    }
}

impl ClusterState {
    /// Does the checks that are due.
    pub(crate) fn watch_replicas(&mut self, cx: &mut ClusterContext<'_>) {
        self.share_requests(cx);
        if cx.time < self.replication.check_due {
            return self.watch_step(cx);
        }
        self.replication.check_due = cx.time + INTERVAL;
        let is_sweep = self.replication.sweep_due <= cx.time && self.replication.unswept.is_empty();
        if is_sweep || !self.groups.reaches_leaders(cx.out) {
            for (id, leader) in self.groups.find_lost_leaders(cx.out) {
                // A leader that has moved to another account looks like one that is gone.
                if !self.choose_traffic_account(id, cx) {
                    self.groups.leader_lost(id, leader, cx.time, cx.out);
                }
            }
        }
        self.groups.reopen_due(cx.time, cx.now, cx.out);
        self.check_catch_ups(cx);
        self.end_scrub(cx);
        self.scrub(cx);
        self.propose_digests(cx);
        let active = self.groups.take_active();
        let watched = std::mem::replace(&mut self.replication.watched, active.clone());
        if is_sweep {
            return self.sweep(cx);
        }
        if self.replication.unwatched.is_empty() {
            self.replication.unwatched.extend(watched.union(&active));
        } else {
            // The last check is not over. Starting again would keep it from the groups with high ids.
            self.replication.watched.extend(watched);
        }
        self.watch_step(cx);
    }

    /// Checks the next busy or troubled replicas, and goes on with a sweep.
    fn watch_step(&mut self, cx: &mut ClusterContext<'_>) {
        for _ in 0..MAX_SWEPT_PER_TURN {
            let Some(id) = self.replication.unwatched.pop_first() else { break };
            self.watch(id, cx);
        }
        self.sweep_step(cx);
    }

    /// Announces that this server's disk is full, while it is. Runs on the meta shard.
    pub(crate) fn check_disk_reserve(&mut self, cx: &mut ClusterContext<'_>) {
        let is_full = self.disk_reserve.as_mut().is_some_and(DiskReserve::check);
        cx.services().set_disk_full(is_full);
        if is_full {
            let message = Outgoing::plain(FULL_SUBJECT.as_bytes(), &self.own.0);
            cx.out.send(&self.settings.system_account, ClientId::API, message);
        }
    }

    /// Handles such an announcement. Publishers could use up the reserve before the next check.
    pub(crate) fn record_full_server(&mut self, peer: &[u8], cx: &mut ClusterContext<'_>) {
        if let Ok(peer) = peer.try_into().map(PeerId)
            && self.nodes.get(peer).is_some()
            && self.full_servers.insert(peer, cx.time)
        {
            let led = self.stream_replicas.iter().filter(|(_, replica)| replica.leads.is_some());
            self.replication.unwatched.extend(led.map(|(id, _)| *id));
        }
    }

    /// The groups of all streams and consumers.
    pub(crate) fn replica_groups(&self) -> Vec<GroupId> {
        self.stream_replicas.keys().chain(self.consumers.keys()).copied().collect()
    }

    /// Begins to check all replicas.
    fn sweep(&mut self, cx: &mut ClusterContext<'_>) {
        self.replication.sweep_due = cx.time + SWEEP_INTERVAL;
        self.replication.sweeps += 1;
        self.replication.unswept = self.replica_groups().into();
        self.sweep_step(cx);
    }

    /// Checks the next replicas of a sweep, and takes the snapshots that are due.
    fn sweep_step(&mut self, cx: &mut ClusterContext<'_>) {
        let period = self.settings.compaction.interval.div_duration_f64(SWEEP_INTERVAL) as u64;
        for _ in 0..MAX_SWEPT_PER_TURN {
            let Some(id) = self.replication.unswept.pop_front() else { return };
            self.choose_traffic_account(id, cx);
            self.watch(id, cx);
            if self.replication.sweeps.wrapping_add(id.get()).is_multiple_of(period.max(1)) {
                self.compact(id, cx);
            }
        }
    }

    fn watch(&mut self, id: GroupId, cx: &mut ClusterContext<'_>) {
        let is_well = if self.stream_replicas.contains_key(&id) {
            self.watch_stream(id, cx)
        } else {
            self.watch_consumer(id, cx)
        };
        if !is_well {
            self.replication.watched.insert(id);
        } else if !self.replication.watched.contains(&id)
            && let Some(replica) = self.stream_replicas.get_mut(&id)
        {
            // It is left out of the checks before the next sweep, and counts as having passed them.
            let last_check = self.replication.sweep_due.saturating_sub(INTERVAL);
            replica.progress.current_at = Some(last_check.max(cx.time));
        }
    }

    /// Returns whether the replica is complete and up to date.
    fn watch_stream(&mut self, id: GroupId, cx: &mut ClusterContext<'_>) -> bool {
        let Some(replica) = self.stream_replicas.get_mut(&id) else { return true };
        let Some(stream) = cx.engine.stream(replica.stream) else { return false };
        // A snapshot replaces the message that did not fit, and may remove others.
        let error = if replica.progress.snapshot.is_some() {
            stream.write_error()
        } else {
            stream.trouble()
        };
        if replica.progress.retries && error.is_none() {
            (replica.failure, replica.progress.retries) = (None, false);
            let text = format!("JetStream stream {} applies its log again", replica.label());
            cx.out.log(Level::Info, &text);
        } else if let Some(error) = stream.write_error().filter(|_| replica.failure.is_none()) {
            // A write or a sync in the background has failed.
            self.store_failed(id, &error.clone(), cx);
            return false;
        }
        if stream.has_review() {
            self.replication.reviewing.insert(id);
        }
        if replica.failure.is_some() || replica.progress.catch_up.is_some() {
            self.pass_leadership_on(id, cx);
        }
        self.repair_if_damaged(id, cx);
        self.follow_limits(id, cx);
        self.update_replica_status(id, cx);
        self.stream_replicas.get(&id).is_some_and(|replica| replica.progress.current_at.is_some())
            && self.is_up_to_date(id, cx.time)
    }

    /// Brings the limits in force in line with the configuration, where no client's update does.
    pub(crate) fn follow_limits(&mut self, id: GroupId, cx: &mut ClusterContext<'_>) {
        let Some(replica) = self.stream_replicas.get(&id) else { return };
        let Some(stream) = cx.engine.stream(replica.stream) else { return };
        if replica.leads.is_some() {
            // A new leader may have missed an update that the log has, and must not undo it. Within
            // three heartbeats it either gets the update or notices that it is behind.
            let is_settled =
                replica.progress.elected_at + 3 * self.settings.raft.heartbeat <= cx.time;
            if is_settled
                && self.trusts_assignments()
                && !self.control.is_blocked(&replica.account, &replica.name)
            {
                cx.with_stream(replica.stream, StreamEntry::propose_limits);
            }
            return;
        }
        let limits = Limits::of(stream.config());
        let differs = limits != stream.limits_in_force();
        if !((differs || replica.progress.is_updated)
            && stream.replica_status().is_current
            && self.can_apply(id, cx.engine)
            && self.is_led_by_reference(id, cx))
        {
            return;
        }
        if differs {
            self.enforce_limits(id, limits, cx);
        } else if let Some(replica) = self.stream_replicas.get_mut(&id) {
            // Its entries carry no rules, so they must not be replayed under the new configuration.
            replica.progress.is_updated = false;
            self.compact(id, cx);
        }
    }

    /// Whether a group's leader is reachable, and lacks the subscriptions of our servers.
    fn is_led_by_reference(&self, id: GroupId, cx: &ClusterContext<'_>) -> bool {
        self.groups.raft(id).and_then(Raft::leader_inbox).is_some_and(|(leader, inbox)| {
            !self.has_extensions(leader, cx)
                && cx.out.has_interest(self.groups.traffic_account(id), &inbox.0)
        })
    }

    /// Whether a peer is reachable, and no reference server.
    pub(crate) fn has_extensions(&self, peer: PeerId, cx: &ClusterContext<'_>) -> bool {
        cx.out.has_interest(&self.settings.system_account, repair::subject(peer).as_bytes())
    }

    /// Returns whether the replica follows, or leads and is able to.
    fn watch_consumer(&mut self, id: GroupId, cx: &mut ClusterContext<'_>) -> bool {
        let is_elected = self.groups.raft(id).is_some_and(|raft| raft.state() == State::Leader);
        if !is_elected {
            return true;
        }
        self.start_delivering(id, cx);
        let Some(replica) = self.consumers.get(&id) else { return true };
        let stream = cx.engine.entry(replica.consumer).map(StreamEntry::id);
        let stream =
            stream.and_then(|stream| self.stream_replicas.get(self.groups_of.get(&stream.into())?));
        let is_behind = stream.is_some_and(|stream| {
            let current_at = stream.progress.current_at.unwrap_or_default().max(replica.elected_at);
            let has_leader = stream.leader.is_some_and(|leader| leader != self.own);
            stream.failure.is_some()
                || (stream.progress.catch_up.is_some() && has_leader)
                || current_at + BEHIND_FOR < cx.time
        });
        if is_behind || replica.failure.is_some() {
            self.pass_leadership_on(id, cx);
            return false;
        }
        replica.delivers
    }

    /// Steps down in favour of a member that has this server's whole log, once there is one. The choice is random,
    /// because that member may be unable to serve too.
    fn pass_leadership_on(&mut self, id: GroupId, cx: &mut ClusterContext<'_>) {
        let Some(raft) = self.groups.raft(id).filter(|raft| raft.state() == State::Leader) else {
            return;
        };
        let is_committed = raft.progress().0 == raft.last().index;
        let ready = raft.replicas().into_iter().filter(|replica| replica.lag == 0);
        let ready: Vec<PeerId> = ready.map(|replica| replica.peer).collect();
        let choice = self.random.next().checked_rem(ready.len() as u64).unwrap_or(0);
        let successor = ready.get(usize::try_from(choice).unwrap_or(0)).copied();
        let serves = self.consumers.get(&id).is_some_and(|local| local.leads.is_some());
        if successor.is_some() && (is_committed || serves) {
            self.hand_over(id, successor, cx);
        }
    }

    /// Steps down in good order, if this server leads a group: a consumer first proposes the acknowledgements that it
    /// has gathered.
    pub(crate) fn hand_over(
        &mut self,
        id: GroupId,
        successor: Option<PeerId>,
        cx: &mut ClusterContext<'_>,
    ) {
        if let Some(replica) = self.consumers.get(&id) {
            self.propose_for_consumer(id, replica.consumer, cx);
        }
        self.groups.step_down(id, successor, cx.time, cx.out);
    }

    /// Steps down at once, if this server leads a group.
    pub(crate) fn give_up_leadership(&mut self, id: GroupId, cx: &mut ClusterContext<'_>) {
        self.groups.step_down(id, None, cx.time, cx.out);
    }

    /// Whether this shard has carried out every assignment that a client may have been told of.
    fn trusts_assignments(&self) -> bool {
        self.shards.view.is_current
            && !self.meta.assignments().is_recovering()
            && !self.control.has_work()
    }

    /// Tells interest and work-queue streams when the assignments become uncertain, or certain again.
    pub(crate) fn follow_assignments(&mut self, cx: &mut ClusterContext<'_>) {
        let trusts = self.trusts_assignments();
        if std::mem::replace(&mut self.replication.trusts_assignments, trusts) == trusts {
            return;
        }
        let has_retention = |stream: StreamId| {
            let stream = cx.engine.stream(stream);
            stream.is_some_and(|stream| stream.config().retention != RetentionPolicy::Limits)
        };
        let concerned =
            self.stream_replicas.iter().filter(|(_, replica)| has_retention(replica.stream));
        for id in concerned.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.update_replica_status(id, cx);
        }
    }

    /// Whether a replica of a stream leads, or has applied all that its leader has committed.
    pub(crate) fn is_up_to_date(&self, id: GroupId, now: Time) -> bool {
        self.groups.raft(id).is_some_and(|raft| match raft.state() {
            State::Leader => {
                self.stream_replicas.get(&id).is_some_and(|replica| replica.leads.is_some())
            }
            _ => raft.leader().is_some() && raft.current(now) && !raft.damaged(),
        })
    }

    /// Tells a stream replica whether it is consistent, is current, and knows all its consumers.
    pub(crate) fn update_replica_status(&mut self, id: GroupId, cx: &mut ClusterContext<'_>) {
        let is_up_to_date = self.is_up_to_date(id, cx.time);
        let Some(replica) = self.stream_replicas.get_mut(&id) else { return };
        let Some(stream) = cx.engine.stream(replica.stream) else { return };
        let progress = &mut replica.progress;
        if !progress.is_replayed && progress.is_open && progress.is_idle() {
            progress.is_replayed = self.groups.raft(id).is_some_and(|raft| {
                let applied = raft.progress().1;
                // The end of the log may never be committed. But a new leader knows what is
                // committed only once an entry of its own term is.
                (applied >= progress.replayed_through && !stream.is_ahead_of_log())
                    || (is_up_to_date
                        && (replica.leads.is_some() || raft.is_of_current_term(applied)))
            });
        }
        let has_applied = |raft: &Raft| raft.progress().1 >= progress.fetched_at;
        let is_whole = progress.is_replayed
            && (replica.leads.is_some() || self.groups.raft(id).is_none_or(has_applied))
            && progress.snapshot.is_none()
            && progress.catch_up.is_none()
            && stream.lost().is_none();
        if !is_whole || replica.failure.is_some() {
            progress.current_at = None;
            self.replication.watched.insert(id);
        } else if is_up_to_date {
            if progress.current_at.is_none() {
                progress.whole_since = cx.time;
            }
            progress.current_at = progress.current_at.max(Some(cx.time));
        }
        let is_current = progress.current_at.is_some_and(|at| cx.time < at + CURRENT_FOR)
            && !self.groups.is_isolated_leader(id, cx.time);
        // After a power loss, the part of the store that replay has not compared yet may have holes.
        let is_consistent =
            is_whole && (progress.current_at.is_some() || !stream.is_ahead_of_log());
        let knows_consumers =
            stream.removes_acknowledged() && self.replication.trusts_assignments && {
                let assigned = self.meta.assignments().stream(&replica.account, &replica.name);
                let hosted =
                    cx.engine.entry(replica.stream).map_or(0, |it| it.consumers().public_count());
                assigned.is_some_and(|assigned| assigned.consumers.len() <= hosted)
                    && !self.control.is_blocked(&replica.account, &replica.name)
            };
        let is_online = |peer| self.nodes.is_online(peer);
        let lacks_space =
            self.full_servers.are_needed_by(self.groups.peers(id), is_online, cx.time);
        let replica_status =
            ReplicaStatus { is_consistent, is_current, knows_consumers, lacks_space };
        let before = stream.replica_status();
        cx.with_stream(replica.stream, |it, cx| it.set_replica_status(replica_status, cx));
        if (is_consistent && !before.is_consistent) || (is_current && !before.is_current) {
            self.control.resume_deferred(&replica.account, &replica.name);
        }
    }

    /// Whether [`ClusterState::review_streams`] has something to do.
    pub(crate) fn can_review(&self, engine: &jetstream::shard::Shard) -> bool {
        let is_ready = |id| {
            self.stream_replicas.get(id).is_none_or(|replica| engine.can_apply(replica.stream))
        };
        self.replication.reviewing.iter().any(is_ready)
    }

    /// Runs one step of each pending review of an interest or work-queue stream.
    pub(crate) fn review_streams(&mut self, cx: &mut ClusterContext<'_>) {
        for id in std::mem::take(&mut self.replication.reviewing) {
            let Some(replica) = self.stream_replicas.get(&id) else { continue };
            let waits = !cx.engine.can_apply(replica.stream);
            if waits
                || cx.with_stream(replica.stream, StreamEntry::retention_scan_step).unwrap_or(false)
            {
                self.replication.reviewing.insert(id);
            }
        }
    }
}
