//! Replicated streams.
//!
//! Each replicated stream has a RAFT group, which orders the stream's changes. The group's leader
//! serves publishers, and every replica applies the committed entries. Once entries are durable in
//! the stream's own files, a snapshot replaces them in the log.
//!
//! [`state`] defines what a replica may do, [`apply`] applies entries, and [`absences`] detects
//! missing messages. [`catchup`], [`unserved`] and [`repair`] fetch messages from peers.
//!
//! Invariant: a replica never accesses another replica.

pub(super) mod absences;
mod apply;
pub(super) mod catchup;
mod fence;
mod power_loss;
pub(super) mod read_failure;
pub(crate) mod repair;
mod runs;
mod state;
mod unserved;

use super::compaction::{PendingSnapshot, crowds_disk};
use super::digests::ReplicaDigest;
use super::emptied;
use super::propose::propose_all;
use super::{checks, standby};
use crate::entries::stream::{StreamOp, encode_all};
use crate::meta::assignment::StreamAssignment;
use crate::shard::ClusterContext;
use crate::shard::groups::GroupEvent;
use crate::shard::successors;
use apply::Progress;
use bytes::Bytes;
use cluster_raft::Raft;
use cluster_raft::types::{Entry, EntryKind, Index, PeerId, Term};
use fence::Fences;
use jetstream::shard::{GroupId, Level, StreamEntry, StreamId, Target};
use jetstream_api::config::{RetentionPolicy, StorageType};
use jetstream_api::problem::Kind;
use jetstream_api::types::StreamState;
use jetstream_store::age::AgeRule;
use jetstream_store::limits::Limits;
use jetstream_stream::{Change, QueueReaders, ReplicaStatus, Stream};
use jetstream_util::time::Time;
use power_loss::LossRecovery;
use read_failure::ReadFailure;
pub(crate) use state::Condition;
use state::{Fault, Lead, Phase, Readers};
use std::collections::BTreeMap;

/// How long a new follower lets its leader answer all direct gets, as a follower on a Go server
/// does. Programs create a bucket, write a key and read it immediately, before followers know of
/// the commit.
const NEW_FOR: Time = Time::from_secs(2);

/// How many heartbeats a new leader waits for the meta leader before it expires messages by the
/// `max_age` that it knows.
const AWAIT_META_HEARTBEATS: u32 = 5;

/// The highest sequence that a stream skips to. No stream reaches this sequence, but a client may
/// ask a consumer to start there.
const MAX_SKIPPED: u64 = 1 << 56;

/// This server's replica of a stream.
#[derive(Default)]
pub(crate) struct StreamReplica {
    id: GroupId,
    /// The stream's id in the engine.
    stream: StreamId,
    account: String,
    name: String,
    /// The name of the replica's RAFT group.
    group: String,
    /// The subject on which replicas ask the leader for a catch-up.
    sync: String,
    phase: Phase,
    fault: Fault,
    /// Set while this server leads.
    lead: Option<Lead>,
    leader: Option<PeerId>,
    progress: Progress,
    snapshot: PendingSnapshot,
    loss: LossRecovery,
    fences: Fences,
    read_failure: Option<ReadFailure>,
    /// The time at which the [`NEW_FOR`] period ends.
    new_until: Time,
    /// Whether the stream had several peers before this server started. If so, at least one peer's
    /// log should have entries.
    expects_history: bool,
    /// The stream was assigned before this server started.
    is_restart: bool,
    /// Whether the replica has started without its files, and has not caught up since; see
    /// [`unserved`].
    misses_files: bool,
    /// The peer that was removed before this new replica received any entry from that peer.
    lost_source: Option<PeerId>,
}

impl StreamReplica {
    pub(super) fn new(
        id: GroupId,
        stream: StreamId,
        assignment: &StreamAssignment,
        is_starting: bool,
        cx: &ClusterContext<'_>,
    ) -> StreamReplica {
        let is_restart = is_starting && cx.started_after(assignment.created.to_timestamp());
        StreamReplica {
            id,
            stream,
            account: assignment.account().to_owned(),
            name: assignment.name().to_owned(),
            group: assignment.group.name.clone(),
            sync: assignment.sync.clone(),
            new_until: if is_starting { Time::ZERO } else { cx.time + NEW_FOR },
            is_restart,
            expects_history: is_restart && assignment.group.peers.len() > 1,
            ..StreamReplica::default()
        }
    }

    pub(crate) fn id(&self) -> GroupId {
        self.id
    }

    /// The name of the replica's RAFT group.
    pub(crate) fn group(&self) -> &str {
        &self.group
    }

    /// Whether this server leads, and has applied its whole log.
    pub(crate) fn leads(&self) -> bool {
        self.lead.is_some()
    }

    /// The term in which this server leads.
    fn term(&self) -> Option<Term> {
        self.lead.map(|lead| lead.term)
    }

    /// The stream's id in the engine.
    pub(crate) fn stream(&self) -> StreamId {
        self.stream
    }

    pub(crate) fn account(&self) -> &str {
        &self.account
    }

    pub(super) fn digest(&self) -> &ReplicaDigest {
        &self.progress.digest
    }

    /// The bytes of all entries that the replica has applied since it started.
    pub(super) fn applied_bytes(&self) -> u64 {
        self.progress.total_bytes
    }

    /// Whether the replica fetches messages from a peer.
    pub(crate) fn is_catching_up(&self) -> bool {
        self.phase.catch_up().is_some()
    }

    /// When the replica was last seen up to date with a leader.
    pub(crate) fn current_at(&self) -> Option<Time> {
        self.progress.current_at
    }

    /// Whether the replica serves a catch-up on `subject`, or a repair of `group`.
    pub(super) fn serves(&self, subject: &str, group: &str) -> bool {
        if subject.starts_with(repair::PREFIX) {
            self.group == group && matches!(self.phase, Phase::Applying | Phase::Fetching(_))
        } else {
            self.sync == subject && self.leads()
        }
    }

    /// Returns whether the leadership of a consumer should move off this server. That is the case
    /// if the replica or its log has failed, or if the replica cannot read, is catching up, has a
    /// stalled disk, or has not been current for the duration `limit`. Time before `since` is not
    /// counted.
    pub(super) fn is_behind(&self, since: Time, limit: Time, cx: &ClusterContext<'_>) -> bool {
        let has_leader = self.leader.is_some_and(|leader| leader != cx.own);
        self.fault != Fault::None
            || (cx.groups.has_failed_log(self.id) && cx.groups.raft(self.id).is_none())
            || self.cannot_read()
            || (self.is_catching_up() && has_leader)
            || cx.groups.raft(self.id).is_some_and(|raft| raft.has_stalled_disk(cx.time))
            || self.progress.current_at.unwrap_or_default().max(since) + limit < cx.time
    }

    /// Lets an idle replica count as current until `at`, without a check.
    pub(super) fn extend_current(&mut self, at: Time) {
        self.progress.current_at = Some(at);
    }

    /// Returns whether the replica is ready to continue, and assignment changes are waiting for its
    /// store.
    pub(super) fn delays_changes(&self, cx: &ClusterContext<'_>) -> bool {
        cx.changes.is_blocked(&self.account, &self.name) && self.can_resume(cx.engine)
    }

    /// Does the work that is due after the replica has applied a batch of records.
    pub(super) fn applied(&mut self, cx: &mut ClusterContext<'_>) {
        self.resolve_absences(cx);
        self.recover_from_loss(cx);
        self.compact_if_long(cx);
        if self.progress.current_at.is_none() {
            // The replica has not been current yet, so update its status now instead of making
            // readers wait for the next check.
            self.update_status(cx);
        }
    }

    /// Leaves the replica's group, and removes the group's log.
    pub(super) fn leave(mut self, cx: &mut ClusterContext<'_>) {
        self.end_catch_up(cx);
        self.drop_absences(cx);
        cx.out.unsubscribe(&cx.settings.system_account, &self.sync, Target::Cluster);
        cx.close_group(self.id, &self.group);
        cx.changes.resume_deferred(&self.account, &self.name);
    }

    /// The error that stopped the replica from applying entries.
    pub(crate) fn failure(&self) -> Option<&str> {
        let Fault::Stopped { error, .. } = &self.fault else { return None };
        Some(error)
    }

    /// Records that the stream's configuration has changed.
    pub(crate) fn record_update(&mut self) {
        self.progress.is_updated = true;
    }

    /// Stops or resumes applying entries, before and after a sync of the store. Returns whether
    /// applying was stopped before the call.
    pub(crate) fn set_frozen(&mut self, is_frozen: bool) -> bool {
        std::mem::replace(&mut self.progress.is_frozen, is_frozen)
    }

    /// The stream's name in log messages.
    pub(crate) fn label(&self) -> String {
        format!("'{} > {}'", self.account, self.name)
    }

    pub(super) fn on_event(&mut self, event: GroupEvent, cx: &mut ClusterContext<'_>) {
        let system = &cx.settings.system_account;
        let stream = self.stream;
        match event {
            GroupEvent::Opened(snapshot) => {
                self.phase.enter(Phase::Applying);
                self.progress.replayed_through =
                    cx.groups.raft(self.id).map(|raft| raft.last().index).unwrap_or_default();
                self.prepare_for_loss(cx);
                self.forget_lost_tail(cx);
                if let Some(snapshot) = snapshot {
                    self.restore(&snapshot.data, cx);
                }
                self.update_status(cx);
            }
            GroupEvent::Restore(snapshot) => {
                self.loss.log_replaced();
                self.fences.log_replaced(cx.time);
                self.restore(&snapshot.data, cx);
                self.forget_unreplayed_epochs(cx);
            }
            GroupEvent::Leads(term) => {
                let must_skip = self.may_have_lost_its_end(cx);
                self.lead = Some(Lead { term, since: cx.time, must_skip });
                cx.work.standbys.resume(stream);
                self.leader = Some(cx.own);
                // End the `NEW_FOR` period, so that this replica keeps answering direct gets even
                // if it steps down immediately.
                self.new_until = Time::ZERO;
                self.report_if_emptied(cx);
                self.start_leading(term, cx);
                cx.out.subscribe(system, self.id.client(), &self.sync, None, Target::Cluster);
                let text = format!("JetStream cluster new stream leader for {}", self.label());
                cx.out.log(Level::Info, &text);
            }
            GroupEvent::Follows => {
                cx.work.stream_drains.forget(self.id);
                standby::pass_on(stream, cx);
                if self.lead.take().is_some()
                    && let Some(raft) = cx.groups.raft(self.id)
                {
                    self.progress.led_through = raft.progress().0;
                }
                cx.out.unsubscribe(system, &self.sync, Target::Cluster);
                cx.with_stream(stream, |it, cx| it.lead_stream(false, cx));
            }
            GroupEvent::Leader(leader) => {
                self.leader = leader;
                if let Some(leader) = leader {
                    self.catch_up_from(leader, cx);
                }
            }
            // The assignment decides whether the replica is removed.
            GroupEvent::Removed | GroupEvent::Notice(..) => {}
            GroupEvent::Failed(error) => self.fail(error, cx),
        }
    }

    /// Records the removal of the peer from which this new replica was going to get its data.
    pub(crate) fn record_lost_source(&mut self, source: PeerId, cx: &mut ClusterContext<'_>) {
        self.lost_source = Some(source);
        if let Some(stream) = cx.engine.replica(self.stream) {
            stream.set_emptied();
        }
    }

    /// Returns whether a new leader may lack the stream's last messages, although its log does not
    /// show that. Either the peer with the data was removed, or the only replica has restarted
    /// before the new log of a scale-up has recorded any sequence. The recovery from a power loss
    /// skips sequences itself.
    fn may_have_lost_its_end(&self, cx: &ClusterContext<'_>) -> bool {
        if self.lost_source.is_some() {
            return cx.groups.raft(self.id).is_some_and(|raft| raft.is_of_current_term(Index(1)));
        }
        let is_unrecorded = |it: &Stream| it.position().get() < it.config().first_seq.max(1);
        self.is_restart
            && !self.loss.is_open()
            && cx.engine.stream(self.stream).is_some_and(is_unrecorded)
    }

    /// Advances the stream's sequence past the positions of its consumers, which would otherwise
    /// skip new messages up to those positions. A mirror fetches its messages from its origin again
    /// instead.
    fn skip_consumed(&mut self, cx: &mut ClusterContext<'_>) {
        let Some(entry) = cx.engine.entry(self.stream) else { return };
        // After a removal, any position may refer to the lost messages. After a restart, the stream
        // is usually intact, and must not skip to a sequence for which a consumer only waits.
        let consumed = match self.lost_source {
            Some(_) => entry.consumers().furthest_position(),
            None => entry.consumers().furthest_reached(),
        };
        let consumed = consumed.get().min(MAX_SKIPPED);
        let Some(stream) = cx.engine.replica(self.stream) else { return };
        if stream.config().mirror.is_some() {
            return;
        }

        let first = stream.last_sequence().next().get();
        let skipped = stream.fill_gap(1, consumed, cx.now);
        cx.with_stream(self.stream, StreamEntry::end_applying);
        if let Err(error) = skipped {
            self.store_failed(&error, cx);
        } else if first <= consumed && self.lost_source.is_none() {
            let cause = format!("No replica has its messages from {first} to {consumed}.");
            let text =
                format!("JetStream stream {} is resuming after data loss. {cause}", self.label());
            cx.out.log(Level::Error, &text);
            cx.record_damage(self.stream, Kind::MessagesLost, cause);
        }
    }

    /// Reports a stream that has lost all its replicas. That is the only case in which an existing
    /// stream elects a leader that has an empty log and an unused store. A stream in memory is
    /// expected to start empty.
    fn report_if_emptied(&self, cx: &mut ClusterContext<'_>) {
        let has_new_log = |raft: &Raft| raft.is_of_current_term(Index(1));
        if (self.expects_history || self.lost_source.is_some())
            && cx.groups.raft(self.id).is_some_and(has_new_log)
            && cx.engine.stream(self.stream).is_some_and(has_new_files)
        {
            let servers = cx.nodes.names(cx.groups.peers(self.id));
            let cause = match self.lost_source {
                Some(source) => format!("Its messages were only on {}.", cx.nodes.names(&[source])),
                None => format!("Its files were missing on {servers}."),
            };
            let text = format!("JetStream stream {} starts empty. {cause}", self.label());
            cx.out.log(Level::Warn, &text);
            emptied::record(self.stream, cause, cx);
        }
    }

    /// Starts serving publishers. If the store has messages that the log does not account for (the
    /// stream was unreplicated, or restored), a snapshot in the log tells the followers to fetch
    /// them.
    fn start_leading(&mut self, term: Term, cx: &mut ClusterContext<'_>) {
        if let Some(lead) = self.lead.as_mut().filter(|lead| lead.must_skip) {
            if !cx.engine.can_apply(self.stream) {
                // `resume` calls this function again when the store is free.
                cx.work.stalled.insert(self.id);
                return;
            }
            lead.must_skip = false;
            self.skip_consumed(cx);
        }
        if self.loss.is_open() {
            // Do not try to restore absent messages after a power loss, because entries that all
            // logs have lost may have removed them.
            self.drop_absences(cx);
            return self.recover_from_loss(cx);
        }
        if self.has_absences() {
            // This function is called again when the absences are resolved.
            return self.resolve_absences(cx);
        }
        if cx.engine.stream(self.stream).is_some_and(Stream::is_ahead_of_log) {
            self.propose_state(term, cx);
        }
        cx.with_stream(self.stream, |it, cx| it.lead_stream(true, cx));
        self.update_status(cx);
    }

    /// Proposes a snapshot of the store as an entry.
    fn propose_state(&self, term: Term, cx: &mut ClusterContext<'_>) {
        assert!(
            !self.has_absences(),
            "proposing this replica's state would remove messages from the followers"
        );
        let with_sources = cx.engine.settings().snapshot_sources;
        let replica = cx.engine.replica(self.stream);
        if let Some(Ok(state)) = replica.map(|replica| replica.committed_state(with_sources)) {
            let entry = Entry { kind: EntryKind::Snapshot, data: state.into() };
            cx.with_raft(self.id, |raft, time, effects| {
                // If the leadership has ended already, followers notice the gap before the next
                // message.
                let _refused = raft.propose(term, [entry], time, effects);
            });
        }
    }

    /// Returns whether the replica is complete and up to date.
    pub(super) fn check(&mut self, is_settling: bool, cx: &mut ClusterContext<'_>) -> bool {
        let Some(stream) = cx.engine.stream(self.stream) else { return false };
        // While a snapshot is pending, consider only write errors. An earlier message that did not
        // fit into the store no longer matters, because the snapshot supersedes that message and
        // may remove others.
        let error =
            if self.phase.snapshot().is_some() { stream.write_error() } else { stream.trouble() };
        match (&mut self.fault, stream.write_error()) {
            (Fault::Stopped { error: known, is_transient: true }, _) if error.is_none() => {
                self.fault = Fault::Retrying { error: std::mem::take(known) };
            }
            (Fault::Stopped { .. }, _) | (Fault::None, None) => {}
            (_, Some(error)) => {
                // A write or a sync in the background has failed.
                self.store_failed(&error.clone(), cx);
                return false;
            }
            (Fault::Retrying { .. }, None) => {
                self.fault = Fault::None;
                let text =
                    format!("JetStream stream {} resumed applying its RAFT log", self.label());
                cx.out.log(Level::Info, &text);
            }
        }

        if stream.has_review() {
            cx.work.reviewing.insert(self.id);
        }
        if (self.failure().is_some() || self.is_catching_up())
            && let Some(successor) = successors::ready(self.id, self.stream.into(), false, true, cx)
        {
            cx.step_down(self.id, Some(successor));
        }

        self.resolve_absences(cx);
        self.check_loss(cx);
        self.repair_if_damaged(cx);
        self.follow_limits(is_settling, cx);
        self.update_status(cx);
        self.check_reads(cx);
        self.progress.current_at.is_some()
            && self.is_up_to_date(cx)
            && !self.loss.is_pending()
            && self.read_failure.is_none()
            && !cx.engine.stream(self.stream).is_some_and(|it| self.is_behind_fence(it, cx))
            && self.fault == Fault::None
    }

    /// Reconciles the limits that the store enforces with the stream's configuration. A leader
    /// proposes the configured limits, and a follower of a Go leader applies them itself.
    pub(super) fn follow_limits(&mut self, is_settling: bool, cx: &mut ClusterContext<'_>) {
        let Some(stream) = cx.engine.stream(self.stream) else { return };
        if let Some(lead) = self.lead {
            // A new leader may have missed an update that the log has, and must not undo that
            // update. Within three heartbeats, the leader either receives the update or notices
            // that it is behind.
            let is_settled = lead.since + 3 * cx.settings.raft.heartbeat <= cx.time;
            if is_settled
                && checks::trusts_assignments(is_settling, cx)
                && !cx.changes.is_blocked(&self.account, &self.name)
            {
                cx.with_stream(self.stream, StreamEntry::propose_limits);
            }
            return;
        }

        let limits = Limits::of(stream.config());
        let differs = limits != stream.limits_in_force();
        let must_follow = (differs || self.progress.is_updated)
            && stream.replica_status().is_current
            && self.can_apply(cx.engine)
            && self.is_led_by_go_server(cx);
        if !must_follow {
            return;
        }

        if differs {
            self.enforce_limits(limits, cx);
        } else {
            // A Go leader's entries do not record the limits and rules that applied, so take a
            // snapshot to keep the entries from being replayed under the new configuration.
            self.progress.is_updated = false;
            self.compact(cx);
        }
    }

    /// Returns whether the group's leader is a Go server. An unreachable Go server may have been
    /// replaced by our server of the same name, whose statistics have not arrived yet.
    fn is_led_by_go_server(&self, cx: &ClusterContext<'_>) -> bool {
        let leader = cx.groups.raft(self.id).and_then(Raft::leader).filter(|it| *it != cx.own);
        leader.and_then(|it| cx.nodes.get(it)).is_some_and(|node| node.is_go() && node.is_reachable)
    }

    /// Tells the stream whether this replica is consistent, is current, and knows all its
    /// consumers. Also tells the RAFT group whether the replica is fit to lead.
    pub(super) fn update_status(&mut self, cx: &mut ClusterContext<'_>) {
        cx.groups.set_unfit(self.id, !self.may_lead());
        let Some(stream) = cx.engine.stream(self.stream) else { return };
        let readers = self.review_readers(stream, cx);
        if self.progress.current_at.is_none() {
            cx.work.checks.watch(self.id);
        }

        let is_consistent = readers >= Readers::Consumers;
        let is_current = readers == Readers::Everybody;
        let knows_consumers = stream.removes_acknowledged() && cx.work.trusts_assignments && {
            let assigned = cx.meta.assignments().stream(&self.account, &self.name);
            let hosted = cx.engine.entry(self.stream).map_or(0, |it| it.consumers().public_count());
            assigned.is_some_and(|assigned| assigned.consumers.len() <= hosted)
                && !cx.changes.is_blocked(&self.account, &self.name)
                && !self.is_behind_fence(stream, cx)
        };

        let lacks_space = cx.nodes.needs_full_server(cx.groups.peers(self.id));
        let avoids_gets = cx.time < self.new_until || self.cannot_read();
        let age_rule = self.age_rule(is_current, cx);
        let replica_status = ReplicaStatus {
            is_consistent,
            is_current,
            avoids_gets,
            knows_consumers,
            readers: self.queue_readers(stream, cx),
            lacks_space,
            has_go_member: cx.groups.go_server_in(self.id).is_some(),
            age_rule,
            clock_skew: cx.nodes.clock_skew(),
        };

        let before = stream.replica_status();
        cx.with_stream(self.stream, |it, cx| it.set_replica_status(replica_status, cx));
        if (is_consistent && !before.is_consistent) || (is_current && !before.is_current) {
            cx.changes.resume_deferred(&self.account, &self.name);
        }
    }

    /// Returns the kinds of consumers that are assigned to `stream`, if the stream is a work queue.
    fn queue_readers(&self, stream: &Stream, cx: &ClusterContext<'_>) -> QueueReaders {
        if stream.config().retention != RetentionPolicy::WorkQueue {
            return QueueReaders::Unknown;
        }
        let assignments = cx.meta.assignments();
        let Some(assigned) = assignments.stream(&self.account, &self.name) else {
            return QueueReaders::Unknown;
        };
        if assigned.consumers.values().any(|it| it.consumer.config.is_internal()) {
            QueueReaders::Copies
        } else if assignments.is_recovering() {
            QueueReaders::Unknown
        } else {
            QueueReaders::Workers
        }
    }

    /// Returns what the store may do with expired messages. The store does nothing while it may
    /// have missed an update, or while it follows a leader that proposes expiry, because this
    /// server's clock may be wrong.
    fn age_rule(&mut self, is_current: bool, cx: &ClusterContext<'_>) -> AgeRule {
        let is_confirmed = cx.shards.view().leader.is_some()
            && checks::trusts_assignments(false, cx)
            && !cx.changes.is_blocked(&self.account, &self.name);
        if is_confirmed {
            self.progress.confirmed_at = Some(cx.time);
        }

        if let Some(Lead { since, .. }) = self.lead {
            // A leader can have missed a `max_age` update only before its election, so one
            // confirmation by the meta leader since then is enough. The wait is limited, because
            // messages must expire even without a meta leader.
            let knows_age = self.progress.confirmed_at >= Some(since)
                || since + AWAIT_META_HEARTBEATS * cx.settings.raft.heartbeat <= cx.time;
            return if is_current && knows_age { AgeRule::Propose } else { AgeRule::Keep };
        }
        if is_confirmed && self.is_led_by_go_server(cx) { AgeRule::Remove } else { AgeRule::Keep }
    }

    /// Returns the stream's state, if the replica has applied the entry `applied` and has synced
    /// the messages that it has fetched. Other peers may be removed based on this result.
    pub(crate) fn complete_state(
        &self,
        applied: Index,
        cx: &mut ClusterContext<'_>,
    ) -> Option<StreamState> {
        let is_complete = self.progress.current_at.is_some()
            && cx.with_stream(self.stream, |it, cx| it.sync_through(self.progress.fetched, cx))?
            && cx.groups.raft(self.id)?.progress().1 >= applied;
        if is_complete { cx.engine.stream(self.stream).map(Stream::state) } else { None }
    }

    /// Proposes all changes that the stream has gathered, and then `last`.
    pub(super) fn propose(&self, last: Option<StreamOp>, cx: &mut ClusterContext<'_>) {
        let changes =
            cx.engine.replica(self.stream).map(Stream::take_proposals).unwrap_or_default();
        let is_message =
            |change: &&Change| matches!(change, Change::Message(_) | Change::Batched(..));
        let messages = changes.iter().filter(is_message).count();
        let ops = changes.into_iter().map(|change| StreamOp::of(change, &self.name));
        let Ok(entries) = encode_all(ops.chain(last)) else {
            // The changes cannot be encoded. Step down, because the stream would count them as in
            // flight for as long as it leads.
            return cx.step_down(self.id, None);
        };

        // Traffic in the stream's own account is already counted by the routes.
        if messages > 0 && cx.groups.traffic_account(self.id) == cx.settings.system_account {
            let followers = cx.groups.peers(self.id).len().saturating_sub(1);
            let bytes: usize = entries.iter().map(Bytes::len).sum();
            cx.out.count_replicated(&self.account, messages * followers, bytes * followers);
        }
        propose_all(self.id, self.term(), entries, cx);
    }

    /// Takes a snapshot if the log is long.
    fn compact_if_long(&mut self, cx: &mut ClusterContext<'_>) {
        let stream = cx.engine.stream(self.stream);
        let in_memory = stream.is_some_and(|stream| stream.config().storage == StorageType::Memory);
        let entries = cx.groups.compactable(self.id).map(|(_, entries)| entries);
        if cx.settings.compaction.is_stream_log_long(entries, self.progress.bytes, in_memory) {
            self.compact(cx);
        } else {
            self.compact_if_crowding(cx);
        }
    }

    /// Takes a snapshot if the log takes too much of the free disk space. Other streams can reduce
    /// the free space while this stream is idle.
    pub(super) fn compact_if_crowding(&mut self, cx: &mut ClusterContext<'_>) {
        let is_on_disk = |stream: &Stream| stream.config().storage == StorageType::File;
        if crowds_disk(self.progress.bytes, cx)
            && cx.engine.stream(self.stream).is_some_and(is_on_disk)
        {
            self.compact(cx);
        }
    }

    /// Takes a snapshot, if the log has entries and all of them are applied.
    pub(super) fn compact(&mut self, cx: &mut ClusterContext<'_>) {
        let Some((index, _)) = cx.groups.compactable(self.id) else { return };
        if self.snapshot.is_waiting()
            || !self.may_vouch(cx)
            || !self.can_apply(cx.engine)
            || !cx.engine.stream(self.stream).is_some_and(|stream| stream.matches_log())
        {
            return;
        }

        self.progress.bytes = 0;
        match cx.try_with_stream(self.stream, |it, cx| it.mark_stream(self.id, cx)) {
            Ok(state) => self.snapshot.begin(index, state.into()),
            Err(error) => {
                let text = format!("Failed to take a snapshot of stream {}: {error}", self.label());
                cx.out.log(Level::Warn, &text);
            }
        }
    }

    /// Installs the snapshot, if the sync of the store has succeeded.
    pub(crate) fn end_snapshot(&mut self, is_synced: bool, cx: &mut ClusterContext<'_>) {
        if let Some((index, state)) = self.snapshot.end(is_synced) {
            cx.install_snapshot(self.id, index, state);
        }
    }
}

/// Returns whether a stream uses file storage and its files have never held a message.
fn has_new_files(stream: &Stream) -> bool {
    let config = stream.config();
    config.storage == StorageType::File && stream.last_sequence().get() < config.first_seq.max(1)
}

/// The replicas of a shard, by group.
pub(super) type StreamReplicas = BTreeMap<GroupId, StreamReplica>;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::tests::test_cluster::TestCluster;
    use jetstream_store::deletes::ReplicatedState;
    use jetstream_store::error::StoreError;
    use serde_json::json;

    #[test]
    fn only_a_leader_serves_catch_ups_and_only_a_complete_store_serves_repairs() {
        let mut replica =
            StreamReplica { group: "G".into(), sync: "sync".into(), ..StreamReplica::default() };
        let serves = |it: &StreamReplica| (it.serves("sync", ""), it.serves(repair::PREFIX, "G"));
        assert_eq!(serves(&replica), (false, false));
        replica.phase.enter(Phase::Applying);
        assert_eq!(serves(&replica), (false, true));

        replica.lead = Some(Lead { term: Term(1), since: Time::ZERO, must_skip: false });
        let snapshot = ReplicatedState::default();
        replica
            .phase
            .enter(Phase::Installing(state::Installation { snapshot, followed: None }.into()));
        assert_eq!(serves(&replica), (true, false));
        assert!(!replica.serves("other", "G"));
    }

    /// Returns a cluster with streams that the first server leads. Their replicas on the third
    /// server have failed, and have therefore left an entry unapplied.
    fn with_failed_followers(names: &[&str]) -> TestCluster {
        let mut cluster = TestCluster::new(3);
        // Wait until the leader balancing after startup has ended.
        cluster.seconds(70);
        for name in names {
            cluster.add_stream(json!({ "name": name }));
            cluster.seconds(1);
            cluster.hand_over(name, 0);
        }
        for name in names {
            let id = cluster.group_id(2, name).expect("a group");
            cluster.inside(2, name, |state, cx| {
                let replica = state.assets.replicas_mut().stream_mut(id).expect("a replica");
                replica.store_failed(&StoreError::Io("bad sector".to_owned()), cx);
            });
            assert_eq!(cluster.send(name, "", "0")["seq"], 1);
        }
        cluster.seconds(2);
        cluster
    }

    /// Regression test: the failed replica neither campaigned nor declined, so the other members
    /// waited for their election timeouts.
    #[test]
    #[ignore = "long"]
    fn a_failed_replica_declines_the_leadership() {
        let mut cluster = with_failed_followers(&["S"]);
        let request = json!({ "placement": { "preferred": "s2" } }).to_string();
        cluster.publish(0, "$JS.API.STREAM.LEADER.STEPDOWN.S", "nobody", "", &request);
        cluster.seconds(2);
        assert_eq!(cluster.elected("S"), Some(1), "{}", cluster.log());
    }

    /// Regression test: the server's logs were current and it led no group, so every leader chose
    /// it as the successor.
    #[test]
    #[ignore = "long"]
    fn balancing_moves_no_leader_to_a_server_with_failed_replicas() {
        let names = ["K0", "K1", "K2", "K3", "K4", "K5"];
        let mut cluster = with_failed_followers(&names);
        for name in &names[3..] {
            cluster.hand_over(name, 1);
        }
        let terms = |cluster: &TestCluster| {
            names.map(|name| cluster.raft_of(0, name).expect("a member").hard_state().term)
        };
        let before = terms(&cluster);
        for name in names {
            cluster
                .inside(0, name, |state, cx| state.leadership.balance_soon(&state.assets, cx.time));
        }
        cluster.seconds(20);
        assert_eq!(terms(&cluster), before, "{}", cluster.log());
    }

    /// Regression test: a failed replica counted as recovered as soon as it began a retry. Its
    /// consumers were checked before the retry failed, so their leaders stayed on the server for 10
    /// s.
    #[test]
    fn replica_is_logged_as_recovered_only_after_a_retry_succeeds() {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.seconds(1);
        let server = cluster.follower("S");
        let id = cluster.group_id(server, "S").expect("a group");
        cluster.inside(server, "S", |state, cx| {
            let replica = state.assets.replicas_mut().stream_mut(id).expect("a replica");
            for _ in 0..3 {
                replica.fail("no inodes".to_owned(), cx);
                replica.fault =
                    Fault::Stopped { error: "no inodes".to_owned(), is_transient: true };
                replica.check(false, cx);
                assert!(replica.failure().is_none() && replica.is_behind(cx.time, Time::ZERO, cx));
            }
        });

        cluster.seconds(2);
        for line in ["critical write error", "resumed applying its RAFT log"] {
            assert_eq!(cluster.log().matches(line).count(), 1, "{line}");
        }
    }

    /// Regression test: the leader accepted publishes without skipping sequences first, and its
    /// consumers missed those messages.
    #[test]
    fn a_leader_that_must_skip_sequences_accepts_no_publish_until_its_store_job_ends() {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.seconds(1);
        let server = cluster.elected("S").expect("a leader");
        let id = cluster.group_id(server, "S").expect("a group");
        cluster.inside(server, "S", |state, cx| {
            let replica = state.assets.replicas_mut().stream_mut(id).expect("a replica");
            let (stream, term) = (replica.stream, replica.term().expect("a term"));
            let limits = cx.engine.stream(stream).expect("a stream").limits_in_force();
            replica.on_event(GroupEvent::Follows, cx);
            cx.try_with_stream(stream, |it, cx| it.enforce_limits(limits, cx)).expect("a job");
            assert!(!cx.engine.can_apply(stream));

            replica.lost_source = Some(cx.own);
            replica.on_event(GroupEvent::Leads(term), cx);
            assert!(replica.lead.is_some_and(|lead| lead.must_skip));
            assert!(!cx.engine.stream(stream).expect("a stream").leads());
        });
        cluster.seconds(1);
        assert_eq!(cluster.send("s.a", "", "0")["seq"], 1);
    }
}
