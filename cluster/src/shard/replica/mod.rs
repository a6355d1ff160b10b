//! Connects the streams and consumers of a shard to their RAFT groups.
//!
//! [`Replicas`] owns the [`StreamReplica`]s and [`ConsumerReplica`]s, and passes each group's
//! events and entries to the group's replica.
//!
//! Invariant: each replica has exactly one group and one asset in the engine. A replica that cannot
//! apply its next entry is either in the stalled set or has failed.

mod catchup_sender;
mod checks;
pub(crate) mod compaction;
pub(crate) mod consumers;
mod digests;
pub(crate) mod disk_reserve;
pub(crate) mod emptied;
mod propose;
pub(crate) mod publish_credit;
pub(crate) mod pull_requests;
pub(crate) mod reads;
pub(crate) mod scrub;
pub(crate) mod standby;
pub(crate) mod stream_drains;
pub(crate) mod streams;
mod wakeups;
mod write_back;

use super::ClusterContext;
use super::context::Services;
use super::groups::GroupEvent;
use super::groups::job::OpeningJob;
use super::successors::{self, Successor};
use crate::meta::assignment::{ConsumerAssignment, StreamAssignment};
use crate::meta::convergence::Asset;
use crate::meta::group::Group;
use catchup_sender::CatchupSenders;
use checks::CheckSchedule;
use cluster_raft::Config;
use cluster_raft::storage::LogOptions;
use cluster_raft::types::{Index, PeerId, PeerState, Record};
use consumers::ConsumerReplica;
use digests::DigestPass;
use jetstream::shard::{
    AssetId, ConsumerId, DecodedState, GroupId, JobId, Shard, ShardEvent, StreamId, withdraw_mirror,
};
use jetstream_api::message::Incoming;
use jetstream_api::metadata::Metadata;
use jetstream_api::types::StreamState;
use jetstream_store::ScrubProgress;
use jetstream_store::error::StoreResult;
use jetstream_stream::sourcing::Withdrawal;
use jetstream_util::time::Time;
use propose::Proposers;
use pull_requests::NewPulls;
use reads::Reads;
use scrub::ScrubCursor;
use standby::Standbys;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use stream_drains::StreamDrains;
use streams::repair::{self, RepairCounts};
use streams::{StreamReplica, StreamReplicas, absences};
use wakeups::Wakeups;
use write_back::WriteBack;
use xxhash_rust::xxh64::xxh64;

/// The work that replicas leave for later turns, and the little state that replicas share. This
/// type gives no access to any replica.
#[derive(Default)]
pub(crate) struct Worklists {
    /// Replicas of streams that cannot apply their next entry yet.
    stalled: BTreeSet<GroupId>,
    /// The stalled replicas that are waiting only because their turn ended.
    cut: BTreeSet<GroupId>,
    /// Stream replicas whose search for the messages that no consumer needs continues in the next
    /// turn.
    reviewing: BTreeSet<GroupId>,
    /// Consumers that step down when their proposals are committed.
    draining: BTreeSet<GroupId>,
    stream_drains: StreamDrains,
    standbys: Standbys,
    /// Stream replicas that cannot read a block, in the order in which they are listed in the
    /// server's status.
    unreadable: VecDeque<GroupId>,
    /// The consumers whose snapshots a job is decoding, by job id.
    decoding: BTreeMap<JobId, GroupId>,
    /// Replicas that are catching up, by their inboxes.
    inboxes: BTreeMap<String, GroupId>,
    write_back: WriteBack,
    proposers: Proposers,
    pulls: NewPulls,
    checks: CheckSchedule,
    wakeups: Wakeups,
    reads: Reads,
    repairs: RepairCounts,
    /// The value of [`checks::trusts_assignments`] that streams were last given.
    trusts_assignments: bool,
    /// Whether a replica has applied a fence marker. Replies to consumer creations may be waiting
    /// for that marker.
    has_new_fence: bool,
}

impl Worklists {
    /// Returns whether a leader has begun a leadership transfer and has not stepped down yet.
    pub(crate) fn has_draining(&self) -> bool {
        !self.draining.is_empty() || self.stream_drains.deadline().is_some()
    }

    /// Returns whether a replica waits for the write budget.
    pub(crate) fn awaits_budget(&self) -> bool {
        self.write_back.has_requests()
    }

    /// Returns whether a replica has applied a fence since the last call.
    pub(crate) fn take_new_fence(&mut self) -> bool {
        std::mem::take(&mut self.has_new_fence)
    }

    pub(crate) fn repair_counts(&self) -> RepairCounts {
        self.repairs
    }

    /// Makes the next sweep visit the quiescent groups too, because their traffic may have to move
    /// to another account.
    pub(crate) fn review_traffic_accounts(&mut self) {
        self.checks.include_quiescent();
    }

    /// Returns the number of catch-ups that are waiting for messages.
    #[cfg(test)]
    pub(crate) fn open_catch_ups(&self) -> usize {
        self.inboxes.len()
    }

    /// Returns when [`Replicas::check`] or [`Replicas::propose_changes`] must be called next.
    pub(crate) fn deadline(&self) -> Time {
        let wakeups = self.wakeups.has_work().then_some(Time::ZERO);
        let others = [
            self.pulls.deadline(),
            self.proposers.deadline(),
            self.reads.deadline(),
            self.stream_drains.deadline(),
            self.standbys.deadline(),
            wakeups,
        ];
        others.into_iter().flatten().fold(self.checks.deadline(), Time::min)
    }
}

/// The stream and consumer replicas of one shard, with the catch-ups, scrub and digest comparison
/// that the shard runs for them.
#[derive(Default)]
pub(crate) struct Replicas {
    streams: StreamReplicas,
    consumers: BTreeMap<GroupId, ConsumerReplica>,
    /// Group ids, by the engine's id of the stream or consumer.
    groups_of: BTreeMap<AssetId, GroupId>,
    /// The group ids of consumers, by group name.
    consumer_groups: BTreeMap<String, GroupId>,
    senders: CatchupSenders,
    scrub: ScrubCursor,
    digests: DigestPass,
}

impl Replicas {
    /// Returns the group of a local stream or consumer, or `None` if the asset is not replicated.
    pub(crate) fn group_id(&self, local: impl Into<AssetId>) -> Option<GroupId> {
        self.groups_of.get(&local.into()).copied()
    }

    /// Returns the group of the stream or consumer that `asset` names, or `None` unless the asset
    /// is local and replicated.
    pub(crate) fn group_of(&self, asset: &Asset, engine: &Shard) -> Option<GroupId> {
        self.group_id(local_id(asset, engine)?)
    }

    pub(crate) fn stream(&self, id: GroupId) -> Option<&StreamReplica> {
        self.streams.get(&id)
    }

    pub(crate) fn stream_mut(&mut self, id: GroupId) -> Option<&mut StreamReplica> {
        self.streams.get_mut(&id)
    }

    pub(crate) fn consumer(&self, id: GroupId) -> Option<&ConsumerReplica> {
        self.consumers.get(&id)
    }

    pub(crate) fn consumer_mut(&mut self, id: GroupId) -> Option<&mut ConsumerReplica> {
        self.consumers.get_mut(&id)
    }

    fn of_stream(&self, stream: StreamId) -> Option<&StreamReplica> {
        self.stream(self.group_id(stream)?)
    }

    /// Returns the groups of all streams and consumers.
    pub(crate) fn groups(&self) -> Vec<GroupId> {
        self.streams.keys().chain(self.consumers.keys()).copied().collect()
    }

    /// Returns the number of replicas.
    pub(crate) fn count(&self) -> usize {
        self.groups_of.len()
    }

    /// Returns the numbers of stream replicas and of consumer replicas on this shard that this
    /// server does not lead.
    pub(crate) fn follower_counts(&self) -> (usize, usize) {
        let streams = self.streams.values().filter(|replica| !replica.leads()).count();
        (streams, self.consumers.values().filter(|replica| !replica.leads()).count())
    }

    /// Returns whether a client may be waiting for a group. Always `true` for a stream.
    pub(crate) fn has_clients(&self, id: GroupId, now: Time) -> bool {
        self.consumer(id).is_none_or(|replica| replica.has_clients(now))
    }

    /// Returns how many sequences `peer` still has to fetch from this server, or `None` if the peer
    /// is not catching up from this server.
    pub(crate) fn catch_up_lag(&self, id: GroupId, peer: PeerId) -> Option<u64> {
        self.senders.lag(id, peer)
    }

    /// Returns the other members of a group that this server leads, best successor first; see
    /// [`successors::rank`].
    pub(crate) fn successors(&self, id: GroupId, cx: &ClusterContext<'_>) -> Vec<Successor> {
        let stream = self.stream(id).map(|replica| AssetId::from(replica.stream()));
        let asset = stream.or_else(|| Some(self.consumer(id)?.consumer().into()));
        successors::rank(id, asset, |peer| self.catch_up_lag(id, peer).is_some(), cx)
    }

    /// See [`StreamReplica::complete_state`].
    pub(crate) fn complete_state(
        &self,
        stream: &Asset,
        applied: Index,
        cx: &mut ClusterContext<'_>,
    ) -> Option<StreamState> {
        self.stream(self.group_of(stream, cx.engine)?)?.complete_state(applied, cx)
    }

    /// Joins a stream's group, and returns the group's id. For `is_starting`, see [`open_group`].
    pub(crate) fn join_stream(
        &mut self,
        stream: StreamId,
        assignment: &StreamAssignment,
        is_starting: bool,
        cx: &mut ClusterContext<'_>,
    ) -> GroupId {
        let labels =
            [("type", "stream"), ("account", assignment.account()), ("stream", assignment.name())];
        let id = open_group(&assignment.group, &labels, is_starting, cx);
        self.groups_of.insert(stream.into(), id);
        cx.out.set_replicated(stream.into(), true);
        self.streams.insert(id, StreamReplica::new(id, stream, assignment, is_starting, cx));
        self.choose_traffic_account(id, cx);
        id
    }

    /// Joins a consumer's group, and returns the group's id.
    pub(crate) fn join_consumer(
        &mut self,
        consumer: ConsumerId,
        assignment: &ConsumerAssignment,
        is_starting: bool,
        cx: &mut ClusterContext<'_>,
    ) -> GroupId {
        let (account, stream, name) = (assignment.account(), &assignment.stream, &assignment.name);
        let labels =
            [("type", "consumer"), ("account", account), ("stream", stream), ("consumer", name)];
        let id = open_group(&assignment.group, &labels, is_starting, cx);
        self.groups_of.insert(consumer.into(), id);
        cx.out.set_replicated(consumer.into(), true);
        self.consumer_groups.insert(assignment.group.name.clone(), id);
        let replica = ConsumerReplica::new(id, consumer, assignment, is_starting, cx.time);
        self.consumers.insert(id, replica);
        self.choose_traffic_account(id, cx);
        id
    }

    /// Applies a stream's new assignment to a group that keeps running.
    pub(crate) fn reassign(
        &mut self,
        id: GroupId,
        group: &Group,
        is_settling: bool,
        cx: &mut ClusterContext<'_>,
    ) {
        cx.groups.assign(id, &group.peers, cx.time, cx.out);
        if let Some(replica) = self.streams.get_mut(&id) {
            replica.follow_limits(is_settling, cx);
        }
    }

    /// Leaves the group of a stream or consumer, and removes the group's log.
    pub(crate) fn leave(&mut self, local: AssetId, cx: &mut ClusterContext<'_>) {
        let Some(id) = self.groups_of.remove(&local) else { return };
        cx.out.set_replicated(local, false);
        if let Some(mut replica) = self.consumers.remove(&id) {
            replica.end_hand_over(cx);
            self.consumer_groups.remove(replica.group());
            cx.close_group(id, replica.group());
        } else if let Some(replica) = self.streams.remove(&id) {
            stream_drains::end(&replica, cx);
            standby::forget(replica.stream(), cx);
            replica.leave(cx);
        }
    }

    /// Returns the group of the stream that a consumer reads. `id` is the consumer's group.
    fn stream_group_of(&self, id: GroupId, engine: &Shard) -> Option<GroupId> {
        self.group_id(engine.entry(self.consumer(id)?.consumer())?.id())
    }

    /// Gives a group's log the `sync_interval` of its stream. Returns whether the interval changed.
    fn follow_sync_interval(&self, id: GroupId, cx: &mut ClusterContext<'_>) -> bool {
        let of_consumer = || Some(cx.engine.entry(self.consumer(id)?.consumer())?.id());
        let stream = self.stream(id).map(StreamReplica::stream).or_else(of_consumer);
        let commit = stream.and_then(|it| Some(cx.engine.stream(it)?.guarantees().commit));
        commit.is_some_and(|commit| cx.groups.set_sync_interval(id, commit.interval(), cx.now))
    }

    /// Moves a group to the account that must carry its messages now. Returns whether the group
    /// moved.
    ///
    /// The traffic account is the system account, unless the asset's account has
    /// `cluster_traffic: owner` and all members support that setting. Each member decides for
    /// itself, by the same rule as a Go server. Members that disagree cannot hear each other, as in
    /// a partition.
    fn choose_traffic_account(&self, id: GroupId, cx: &mut ClusterContext<'_>) -> bool {
        let of_stream = self.stream(id).map(StreamReplica::account);
        let owner = of_stream.or_else(|| self.consumer(id).map(ConsumerReplica::account));
        let Some(owner) = owner else { return false };
        // Only a member that is known to need the system account prevents the move. Do not wait for
        // a member that has not been heard from, because it may never come back.
        let objects = |peer| cx.nodes.get(peer).is_some_and(|node| node.needs_system_account);
        let is_owned = cx.engine.accounts().owns_cluster_traffic(owner)
            && !cx.groups.peers(id).iter().copied().filter(|peer| *peer != cx.own).any(objects);
        let account = if is_owned { owner } else { &cx.settings.system_account };
        let moves = cx.groups.traffic_account(id) != account;
        if moves {
            cx.groups.move_traffic(id, account, cx.time, cx.out);
        }
        moves
    }

    pub(crate) fn on_event(&mut self, id: GroupId, event: GroupEvent, cx: &mut ClusterContext<'_>) {
        if matches!(event, GroupEvent::Opened(_)) {
            self.follow_sync_interval(id, cx);
        }
        let stream = self.stream_group_of(id, cx.engine);
        if let Some(replica) = self.consumers.get_mut(&id) {
            replica.on_event(event, stream, cx);
        } else if let Some(replica) = self.streams.get_mut(&id) {
            replica.on_event(event, cx);
        }
    }

    /// Returns whether the next record of a group can be applied.
    pub(crate) fn can_apply(&self, id: GroupId, engine: &Shard) -> bool {
        match self.stream(id) {
            Some(replica) => replica.can_apply(engine),
            None => self.consumer(id).is_none_or(ConsumerReplica::can_apply),
        }
    }

    /// Applies a group's committed record. Returns whether the whole record was applied.
    pub(crate) fn apply(
        &mut self,
        id: GroupId,
        record: &Arc<Record>,
        cx: &mut ClusterContext<'_>,
    ) -> bool {
        if let Some(replica) = self.consumers.get_mut(&id) {
            return replica.apply(record, cx);
        }
        self.streams.get_mut(&id).is_none_or(|replica| replica.apply(record, 0, cx))
    }

    /// Does the work that is due after a group has applied a batch of records.
    pub(crate) fn applied(&mut self, id: GroupId, cx: &mut ClusterContext<'_>) {
        if let Some(replica) = self.streams.get_mut(&id) {
            replica.applied(cx);
        } else if let Some(replica) = self.consumers.get_mut(&id) {
            replica.compact_if_long(cx);
            replica.resume_hand_over(cx);
        }
    }

    /// See [`StreamReplica::update_status`].
    pub(crate) fn update_status(&mut self, id: GroupId, cx: &mut ClusterContext<'_>) {
        if let Some(replica) = self.streams.get_mut(&id) {
            replica.update_status(cx);
        }
    }

    /// Takes a snapshot of a stream or consumer, if its log has entries and all of them are
    /// applied.
    pub(crate) fn compact(&mut self, id: GroupId, cx: &mut ClusterContext<'_>) {
        if let Some(replica) = self.consumers.get_mut(&id) {
            replica.compact(cx);
        } else if let Some(replica) = self.streams.get_mut(&id) {
            replica.compact(cx);
        }
    }

    /// Calls [`Replicas::compact`], except for a quiescent consumer with a short log.
    pub(crate) fn compact_if_worthwhile(&mut self, id: GroupId, cx: &mut ClusterContext<'_>) {
        if self.consumer(id).is_none_or(|replica| replica.is_worth_compacting(cx)) {
            self.compact(id, cx);
        }
    }

    /// Begins a graceful leadership transfer, if this server leads the group.
    pub(crate) fn hand_over(
        &mut self,
        id: GroupId,
        successor: Option<PeerId>,
        cx: &mut ClusterContext<'_>,
    ) {
        if let Some(replica) = self.consumers.get_mut(&id) {
            replica.hand_over(successor, cx);
        } else if let Some(replica) = self.streams.get(&id) {
            stream_drains::begin(replica, successor, cx);
        } else {
            cx.step_down(id, successor);
        }
    }

    /// Makes the leaders with a leadership transfer in progress step down now.
    pub(crate) fn end_hand_overs(&mut self, cx: &mut ClusterContext<'_>) {
        self.streams.values().for_each(|replica| stream_drains::end(replica, cx));
        for id in std::mem::take(&mut cx.work.draining) {
            if let Some(replica) = self.consumers.get_mut(&id) {
                replica.end_hand_over(cx);
            }
        }
    }

    fn can_resume(&self, id: GroupId, engine: &Shard) -> bool {
        self.stream(id).is_none_or(|replica| replica.can_resume(engine))
    }

    /// Returns whether a stalled replica is ready to continue, and assignment changes are waiting
    /// for that replica's store.
    pub(crate) fn delays_changes(&self, cx: &ClusterContext<'_>) -> bool {
        cx.work.stalled.iter().filter_map(|id| self.stream(*id)).any(|it| it.delays_changes(cx))
    }

    /// Resumes the stalled replicas that are ready.
    pub(crate) fn resume_stalled(&mut self, cx: &mut ClusterContext<'_>) {
        write_back::advance(cx);
        let granted = cx.work.write_back.granted();
        let stalled = cx.work.stalled.iter().copied();
        let ready: Vec<GroupId> = stalled.filter(|id| self.can_resume(*id, cx.engine)).collect();
        ready.into_iter().for_each(|id| self.resume(id, cx));
        cx.work.write_back.drop_unused(&granted);
    }

    /// Resumes the records that were interrupted by the end of a turn, until the current turn is
    /// over.
    pub(crate) fn resume_cut(&mut self, cx: &mut ClusterContext<'_>) {
        while !cx.work.cut.is_empty()
            && !cx.out.is_turn_over()
            && let Some(id) = cx.work.cut.pop_first()
        {
            if cx.work.stalled.contains(&id) && self.can_resume(id, cx.engine) {
                self.resume(id, cx);
            }
        }
    }

    fn resume(&mut self, id: GroupId, cx: &mut ClusterContext<'_>) {
        cx.work.stalled.remove(&id);
        cx.work.cut.remove(&id);
        if let Some(replica) = self.streams.get_mut(&id) {
            replica.resume(cx);
        }
    }

    /// Passes the result of a job on a stream's store to the stream's replica.
    pub(crate) fn end_store_job(
        &mut self,
        id: StreamId,
        event: ShardEvent,
        cx: &mut ClusterContext<'_>,
    ) {
        if let Some(replica) = self.group_id(id).and_then(|id| self.streams.get_mut(&id)) {
            replica.end_job(event, cx);
        }
    }

    /// Passes a decoded snapshot to its consumer. Returns the consumer's group if the consumer has
    /// adopted the snapshot.
    pub(crate) fn decoded(
        &mut self,
        mark: JobId,
        state: DecodedState,
        cx: &mut ClusterContext<'_>,
    ) -> Option<GroupId> {
        let id = cx.work.decoding.remove(&mark)?;
        self.consumers.get_mut(&id)?.decoded(mark, state, cx).then_some(id)
    }

    /// Records the result of a scrub job.
    pub(crate) fn scrubbed(&mut self, outcome: StoreResult<Option<ScrubProgress>>) {
        self.scrub.record(outcome);
    }

    /// Handles a message about a catch-up, a leadership transfer, pull requests or a mirror.
    /// Returns `false` for other subjects.
    pub(crate) fn on_message(
        &mut self,
        subject: &str,
        message: &Incoming,
        cx: &mut ClusterContext<'_>,
    ) -> bool {
        if subject.starts_with(pull_requests::PREFIX) {
            if let Some((group, requests)) =
                pull_requests::decode(&message.header, &message.payload)
                && let Some(id) = self.consumer_groups.get(group)
                && let Some(replica) = self.consumers.get_mut(id)
            {
                replica.keep_requests(requests, cx.time);
            }
        } else if subject == pull_requests::WAKE_SUBJECT {
            if let Ok(group) = std::str::from_utf8(&message.payload)
                && let Some(id) = self.consumer_groups.get(group)
                && let Some(replica) = self.consumers.get_mut(id)
            {
                replica.hurry_election(cx);
            }
        } else if subject.starts_with(standby::PREFIX) {
            standby::received(message, self, cx);
        } else if subject == Withdrawal::SUBJECT {
            if let Ok(mirror) = serde_json::from_slice::<Withdrawal>(&message.payload)
                && let Some(id) = cx.engine.hosted(&mirror.account, &mirror.stream)
            {
                cx.with_stream(id, |it, cx| withdraw_mirror(it, mirror.is_stopped, cx));
            }
        } else if let Some(id) = cx.work.inboxes.get(subject) {
            if let Some(replica) = self.streams.get_mut(id) {
                replica.catch_up_received(message, cx);
            }
        } else if subject.starts_with("$JSC.SYNC.") || subject.starts_with(repair::PREFIX) {
            self.senders.start(subject, message, &mut self.streams, cx);
        } else if let Some(id) = absences::group_of(subject) {
            if let Some(replica) = self.streams.get_mut(&id) {
                replica.state_received(subject, &message.payload, cx);
            }
        } else if subject.starts_with("$JSC.ACK.") {
            self.senders.acknowledged(subject, message, cx);
        } else {
            return subject.starts_with("$JSC.R.");
        }
        true
    }

    /// Runs one step of each retention scan (the search for messages that no consumer needs), and
    /// of each catch-up that this shard serves.
    pub(crate) fn work(&mut self, cx: &mut ClusterContext<'_>) {
        self.review_streams(cx);
        self.senders.send(&self.streams, cx);
    }

    /// Returns when [`Replicas::end_pauses`] must be called next, if at all.
    pub(crate) fn pause_deadline(&self) -> Option<Time> {
        self.senders.deadline()
    }

    /// Resumes the catch-ups that have paused long enough to stay within the rate limit.
    pub(crate) fn end_pauses(&mut self, now: Time) {
        self.senders.end_pauses(now);
    }

    /// Returns whether [`Replicas::work`] or [`Replicas::resume_stalled`] has something to do.
    pub(crate) fn has_work(&self, services: &Services, engine: &Shard) -> bool {
        let write_back = &services.work.write_back;
        let awaits_disk = |id| self.stream(id).is_some_and(|it| write_back.holds_back(it.stream()));
        let is_ready = |id: &GroupId| self.can_resume(*id, engine) && !awaits_disk(*id);
        self.can_review(&services.work, engine)
            || services.work.stalled.iter().any(is_ready)
            || self.senders.can_send(&self.streams, services, engine)
    }

    /// Returns the lengths of the tables that are empty on a shard without replicas.
    #[cfg(test)]
    pub(crate) fn table_sizes(&self, work: &Worklists) -> [(&'static str, usize); 7] {
        [
            ("replicas", self.groups_of.len()),
            ("stalled", work.stalled.len()),
            ("cut", work.cut.len()),
            ("reviewing", work.reviewing.len()),
            ("draining", work.draining.len()),
            ("decoding", work.decoding.len()),
            ("inboxes", work.inboxes.len()),
        ]
    }

    /// Checks that replicas, their groups and the engine's streams agree with each other.
    pub(crate) fn check_invariants(&self, work: &Worklists, engine: &Shard) {
        let streams =
            self.streams.iter().map(|(group, replica)| (group, AssetId::Stream(replica.stream())));
        let consumers =
            self.consumers.iter().map(|(group, replica)| (group, replica.consumer().into()));
        for (group, asset) in streams.chain(consumers) {
            assert_eq!(self.groups_of.get(&asset), Some(group), "the group of a replica");
        }
        assert_eq!(self.groups_of.len(), self.streams.len() + self.consumers.len(), "replicas");
        for replica in self.streams.values() {
            let stream = engine.stream(replica.stream()).expect("a replica has its stream");
            replica.check_invariants(stream, work);
        }
        self.consumers.values().for_each(|replica| replica.check_invariants(engine));
        self.senders.check_invariants();
    }
}

/// Opens the group of a stream or consumer. `is_starting` means that the asset was assigned before
/// this server started.
fn open_group(
    group: &Group,
    labels: &[(&str, &str)],
    is_starting: bool,
    cx: &mut ClusterContext<'_>,
) -> GroupId {
    let id = cx.engine.next_id(GroupId::new);
    let mut metadata = Metadata::default();
    for (key, value) in labels {
        metadata.insert(key, value);
    }

    let members = u32::try_from(group.peers.len()).unwrap_or(u32::MAX);
    let options = LogOptions {
        disk: cx.engine.disk().clone(),
        dir: cx.log_dir(&group.name),
        group: group.name.clone(),
        storage: group.storage,
        keys: cx.engine.settings().keys.clone(),
        metadata,
        secrets: cx.engine.files().secrets().clone(),
        bootstrap: Some(PeerState::expecting(members, &group.peers)),
        was_member: is_starting,
        memory: cx.engine.settings().memory_budget.clone(),
    };

    let hash = xxh64(group.name.as_bytes(), 0);
    let mut config = Config::new(cx.own, hash, cx.random.next());
    config.parameters = cx.settings.raft.clone();
    config.assigned.clone_from(&group.peers);
    config.initializing = !is_starting;
    // New peers wait for the preferred peer, because its store may hold the only copy of the data
    // even though its log is as empty as theirs. After a restart the assignment may be outdated, so
    // wait for the preferred peer only if it still belongs to the group.
    let can_wait = !is_starting || group.preferred.is_some_and(|peer| group.has(peer));
    // The only peer of a group may be the source of the data even if `scale_up` is set, because a
    // Go meta leader does not clear the `scale_up` of the previous change. Such a peer must not
    // wait to be joined to the group.
    let is_sole_source = group.peers == [cx.own] && group.source() == Some(cx.own);
    config.joining =
        group.scale_up && group.preferred != Some(cx.own) && can_wait && !is_sole_source;
    config.has_only_state = group.scale_up && group.preferred == Some(cx.own);

    cx.groups.open(id, config, OpeningJob::new(id, options, cx.now));
    id
}

/// Returns the engine's id of an asset, or `None` if the engine does not host the asset.
pub(crate) fn local_id(asset: &Asset, engine: &Shard) -> Option<AssetId> {
    let stream = engine.hosted(&asset.account, &asset.stream)?;
    asset
        .consumer
        .as_ref()
        .map_or(Some(stream.into()), |name| engine.hosted_consumer(stream, name).map(AssetId::from))
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::operator::assert_has;
    use crate::shard::tests::script::numbers;
    use crate::shard::tests::test_cluster::{Profile, TestCluster};
    use jetstream_api::responses::AccountLimits;
    use serde_json::json;

    fn owning() -> Profile {
        Profile { owns_cluster_traffic: true, ..Profile::default() }
    }

    fn with_consumer(profile: Profile) -> TestCluster {
        let mut cluster = TestCluster::three_of(profile);
        cluster.add_stream(json!({}));
        cluster.add_consumer(json!({}));
        cluster
    }

    /// Asserts that the groups of `S` and `S.c` subscribe in `account`, and that the next message
    /// passes through both groups.
    #[track_caller]
    fn assert_replicates_in(cluster: &mut TestCluster, account: &str, message: usize) {
        cluster.converge();
        let is_system = account == "$SYS";
        for asset in ["S", "S.c"] {
            let info = cluster.info_of(asset);
            assert_has!(info["cluster"], { "traffic_account": account, "system_account": is_system.then_some(true) });
            let (group, leader) = (cluster.assigned(asset).name, cluster.leading(asset));
            for server in (0..3).filter(|server| cluster.runs(*server)) {
                let count = |of_system| {
                    cluster
                        .subjects_of(server, of_system)
                        .iter()
                        .filter(|s| s.starts_with("$NRG.") && s.ends_with(&group))
                        .count()
                };
                assert_eq!(
                    (count(is_system), count(!is_system)),
                    (if server == leader { 4 } else { 2 }, 0)
                );
            }
        }
        assert!(cluster.subjects_of(cluster.any(), true).contains(&"$NRG.AE._meta_".to_owned()));
        cluster.fill(message..message + 1);
        assert_eq!(cluster.consume("c", 2), numbers(message..message + 1));
    }

    #[test]
    #[ignore = "long"]
    fn groups_follow_the_cluster_traffic_setting_without_an_election() {
        let mut cluster = with_consumer(Profile::default());
        let elections = |cluster: &TestCluster| cluster.log().matches("cluster new ").count();
        let before = elections(&cluster);
        for (round, account) in ["$SYS", "A", "$SYS", "A"].into_iter().enumerate() {
            cluster
                .profiles
                .iter_mut()
                .for_each(|profile| profile.owns_cluster_traffic = account == "A");
            cluster.set_limits(AccountLimits::UNLIMITED);
            assert_replicates_in(&mut cluster, account, round);
        }
        assert_eq!(elections(&cluster), before, "{}", cluster.log());
        cluster.api(0, "STREAM.DELETE.S", "");
        assert!((0..3).all(|server| cluster.subjects_of(server, false) == ["$JS.API.>"]));
    }

    #[test]
    #[ignore = "long"]
    fn groups_replicate_in_the_system_account_while_a_member_lacks_cluster_traffic_support() {
        let mut cluster = with_consumer(owning());
        assert_replicates_in(&mut cluster, "A", 0);
        for (round, flags, account) in [(1, 3, "$SYS"), (2, 7, "A")] {
            (cluster.profiles[2].flags, cluster.profiles[2].owns_cluster_traffic) =
                (flags, flags == 7);
            cluster.stop(2);
            cluster.start(2);
            assert_replicates_in(&mut cluster, account, round);
        }
    }

    #[test]
    #[ignore = "long"]
    fn raft_traffic_uses_the_owning_account_after_a_restart_with_one_member_down() {
        let mut cluster = with_consumer(owning());
        (0..3).for_each(|server| cluster.kill(server, true));
        (0..2).for_each(|server| cluster.start(server));
        assert_replicates_in(&mut cluster, "A", 0);
        cluster.start(2);
        assert_eq!(cluster.content("S"), numbers(0..1));
    }

    #[test]
    fn wildcard_subscription_to_raft_subjects_does_not_delay_the_meta_election() {
        let mut cluster = with_consumer(owning());
        let lost = cluster.leading("S");
        cluster.hand_over("", lost);
        cluster.subscribe((lost + 1) % 3, "$NRG.>");
        cluster.seconds(2);
        cluster.kill(lost, false);
        cluster.seconds(2);
        assert!(cluster.meta_leader().is_some(), "{}", cluster.log());
    }

    #[test]
    fn a_stream_on_the_raft_subjects_does_not_store_raft_traffic() {
        let mut cluster = TestCluster::three_of(owning());
        cluster.add_stream(json!({ "subjects": ["one", "$NRG.>"], "no_ack": true }));
        cluster.publish(0, "one", "", "", "1");
        cluster.seconds(3);
        let info = cluster.call_ok("STREAM.INFO.S", json!({ "subjects_filter": ">" }));
        let subjects = info["state"]["subjects"].as_object().expect("subjects");
        assert!(
            subjects.contains_key("one") && !subjects.keys().any(|s| s.starts_with("$NRG.")),
            "{info}"
        );
    }

    #[test]
    #[ignore = "long"]
    fn a_malformed_entry_stops_its_group_and_shows_in_the_health_check() {
        for (asset, entry, problem) in [
            ("S", [6, 1, 2, 3], "stream write error"),
            ("S.c", [255, 1, 2, 3], "consumer write error"),
            ("", [255, 1, 2, 3], "meta layer apply error"),
        ] {
            let mut cluster = TestCluster::with_stream(json!({}));
            cluster.add_consumer(json!({}));
            cluster.add_stream(json!({ "name": "T" }));
            cluster.propose_bytes(asset, &entry);
            cluster.seconds(10);
            let problems = [0, 1, 2].map(|server| cluster.health_problem(server));
            assert!(problems.iter().flatten().any(|found| found.contains(problem)), "{problems:?}");
            assert_has!(cluster.send("T", "", "other groups go on"), { "seq": 1 });
        }
    }
}
