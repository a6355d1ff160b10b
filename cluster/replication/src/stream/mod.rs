//! Replicated streams.
//!
//! Each replicated stream has a RAFT group, which orders the stream's changes. The group's leader
//! serves publishers, and every replica applies the committed entries. Once entries are durable in
//! the stream's own files, a snapshot replaces them in the log.
//!
//! [`state`] defines what a replica may do, [`apply`] applies entries, and [`absences`] detects
//! missing messages. [`catchup`] and [`repair`] fetch messages from peers, each through a [`transfer`].
//!
//! Invariant: a replica accesses only its own stream and its own group.

pub(crate) mod absences;
mod apply;
pub(crate) mod catchup;
mod commit_notice;
pub(crate) mod compaction;
pub(crate) mod digest;
pub mod dispute;
pub mod emptied;
mod fence;
mod fetching;
mod leader_wait;
mod power_loss;
pub(crate) mod read_failure;
pub mod repair;
mod runs;
mod state;
pub(crate) mod transfer;
mod unserved;

use crate::context::ReplicationContext;
use crate::entries::stream::{StreamOp, encode_all};
use crate::facts::ClusterFacts;
use crate::groups::GroupEvent;
use crate::turn::ReplicaTurn;
use apply::Progress;
use bytes::Bytes;
use cluster_meta::assignment::StreamAssignment;
use cluster_raft::types::{Entry, EntryKind, Index, PeerId, Term};
use cluster_raft::{CommitNotice, Raft};
use commit_notice::followers_can_wait;
use compaction::PendingSnapshot;
use compaction::crowds_disk;
use digest::ReplicaDigest;
use fence::Fences;
use jetstream::shard::{GroupId, Level, StreamId, Target};
use jetstream_api::config::{RetentionPolicy, StorageType};
use jetstream_api::problem::Kind;
use jetstream_api::types::StreamState;
use jetstream_store::age::AgeRule;
use jetstream_store::limits::Limits;
use jetstream_stream::{Change, QueueReaders, ReplicaStatus, Stream};
use jetstream_util::time::{Now, Time};
use power_loss::LossRecovery;
use read_failure::ReadFailure;
pub use state::Condition;
use state::{Fault, Lead, Phase, Readers};
use std::collections::BTreeMap;
use transfer::Transfer;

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
pub struct StreamReplica {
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
    pub(crate) fn new(
        id: GroupId,
        stream: StreamId,
        assignment: &StreamAssignment,
        is_starting: bool,
        facts: &ClusterFacts,
        now: Now,
    ) -> StreamReplica {
        let uptime = now.steady.saturating_since(facts.since);
        let is_restart = is_starting && facts.started_after(assignment.created.to_timestamp(), now);
        StreamReplica {
            id,
            stream,
            account: assignment.account().to_owned(),
            name: assignment.name().to_owned(),
            group: assignment.group.name.clone(),
            sync: assignment.sync.clone(),
            new_until: if is_starting { Time::ZERO } else { uptime + NEW_FOR },
            is_restart,
            expects_history: is_restart && assignment.group.peers.len() > 1,
            ..StreamReplica::default()
        }
    }

    /// Returns the id of the replica's RAFT group.
    pub fn id(&self) -> GroupId {
        self.id
    }

    /// The name of the replica's RAFT group.
    pub fn group(&self) -> &str {
        &self.group
    }

    /// Whether this server leads, and has applied its whole log.
    pub fn leads(&self) -> bool {
        self.lead.is_some()
    }

    /// The term in which this server leads.
    fn term(&self) -> Option<Term> {
        self.lead.map(|lead| lead.term)
    }

    /// The stream's id in the engine.
    pub fn stream(&self) -> StreamId {
        self.stream
    }

    /// Returns the account of the stream.
    pub fn account(&self) -> &str {
        &self.account
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn digest(&self) -> &ReplicaDigest {
        &self.progress.digest
    }

    /// The bytes of all entries that the replica has applied since it started.
    pub(crate) fn applied_bytes(&self) -> u64 {
        self.progress.total_bytes
    }

    /// Whether the replica fetches messages from a peer.
    pub fn is_catching_up(&self) -> bool {
        self.phase.transfer().is_some()
    }

    /// When the replica was last seen up to date with a leader.
    pub fn current_at(&self) -> Option<Time> {
        self.progress.current_at
    }

    /// Whether the replica serves a catch-up on `subject`, or a repair of `group`.
    pub(crate) fn serves(&self, subject: &str, group: &str) -> bool {
        if subject.starts_with(repair::PREFIX) {
            self.group == group
                && matches!(
                    self.phase,
                    Phase::Applying | Phase::CatchingUp(_) | Phase::Repairing(_)
                )
        } else {
            self.sync == subject && self.leads()
        }
    }

    /// Returns whether the leadership of a consumer should move off this server. That is the case
    /// if the replica or its log has failed, or if the replica cannot read, is outvoted, is catching up, has a
    /// stalled disk, or has not been current for the duration `limit`. Time before `since` is not
    /// counted.
    pub(crate) fn is_behind(&self, since: Time, limit: Time, cx: &ReplicationContext<'_>) -> bool {
        let has_leader = self.leader.is_some_and(|leader| leader != cx.facts.own);
        self.fault != Fault::None
            || (cx.groups.has_failed_log(self.id) && cx.groups.raft(self.id).is_none())
            || self.cannot_read()
            || self.is_outvoted()
            || (self.is_catching_up() && has_leader)
            || cx.groups.raft(self.id).is_some_and(|raft| raft.has_stalled_disk(cx.time))
            || self.progress.current_at.unwrap_or_default().max(since) + limit < cx.time
    }

    /// Returns the subjects in the system account to which the replica may have subscribed.
    pub(crate) fn subscriptions(&self) -> Vec<String> {
        let transfer = self.phase.transfer().and_then(Transfer::inbox).map(str::to_owned);
        transfer.into_iter().chain(self.inquiry_subject()).chain([self.sync.clone()]).collect()
    }

    /// Begins a leadership transfer. Steps down immediately if the replica is not accepting
    /// publishes as a leader.
    pub(crate) fn hand_over(&self, successor: Option<PeerId>, cx: &mut ReplicaTurn<'_>) {
        if self.leads() && cx.entry.stream().is_replicated() {
            cx.work.stream_drains.begin(self.id, successor, cx.time);
        } else {
            cx.step_down(successor);
        }
    }

    /// Lets an idle replica count as current until `at`, without a check.
    pub(crate) fn extend_current(&mut self, at: Time) {
        self.progress.current_at = Some(at);
    }

    /// Does the work that is due after the replica has applied a batch of records.
    pub(crate) fn applied(&mut self, cx: &mut ReplicaTurn<'_>) {
        self.resolve_absences(cx);
        self.recover_from_loss(cx);
        self.compact_if_long(cx);
        if self.progress.current_at.is_none() {
            // The replica has not been current yet, so update its status now instead of making
            // readers wait for the next check.
            self.update_status(cx);
        }
    }

    /// The error that stopped the replica from applying entries.
    pub fn failure(&self) -> Option<&str> {
        let Fault::Stopped { error, .. } = &self.fault else { return None };
        Some(error)
    }

    /// Records that the stream's configuration has changed.
    pub fn record_update(&mut self) {
        self.progress.is_updated = true;
    }

    /// Stops or resumes applying entries, before and after a sync of the store. Returns whether
    /// applying was stopped before the call.
    pub fn set_frozen(&mut self, is_frozen: bool) -> bool {
        std::mem::replace(&mut self.progress.is_frozen, is_frozen)
    }

    /// The stream's name in log messages.
    pub(crate) fn label(&self) -> String {
        format!("'{} > {}'", self.account, self.name)
    }

    pub(crate) fn on_event(&mut self, event: GroupEvent, cx: &mut ReplicaTurn<'_>) {
        let system = &cx.facts.settings.system_account;
        let stream = self.stream;
        match event {
            GroupEvent::Opened(snapshot) => {
                self.phase.enter(Phase::Applying);
                self.progress.replayed_through =
                    cx.group.raft().map(|raft| raft.last().index).unwrap_or_default();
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
                self.leader = Some(cx.facts.own);
                // End the `NEW_FOR` period, so that this replica keeps answering direct gets even
                // if it steps down immediately.
                self.new_until = Time::ZERO;
                self.report_if_emptied(cx);
                self.start_leading(term, cx);
                cx.engine.out.subscribe(
                    system,
                    self.id.client(),
                    &self.sync,
                    None,
                    Target::Cluster,
                );
                let text = format!("JetStream cluster new stream leader for {}", self.label());
                cx.engine.out.log(Level::Info, &text);
            }
            GroupEvent::Follows => {
                cx.work.stream_drains.forget(self.id);
                cx.work.standbys.pass_on(stream, cx.facts, cx.engine.out);
                if self.lead.take().is_some()
                    && let Some(raft) = cx.group.raft()
                {
                    self.progress.led_through = raft.progress().0;
                }
                cx.engine.out.unsubscribe(system, &self.sync, Target::Cluster);
                cx.entry.lead_stream(false, &mut cx.engine);
            }
            GroupEvent::Leader(leader) => {
                self.leader = leader;
                if let Some(leader) = leader {
                    self.transfer_from(leader, cx);
                }
            }
            // The assignment decides whether the replica is removed.
            GroupEvent::Notice(_, cluster_raft::Notice::DroppedCommitted(_)) => {
                self.report_dropped(cx)
            }
            GroupEvent::Removed | GroupEvent::Notice(..) => {}
            GroupEvent::Failed(error) => self.fail(error, cx),
        }
    }

    /// Records the removal of the peer from which this new replica was going to get its data.
    pub(crate) fn record_lost_source(&mut self, source: PeerId, cx: &mut ReplicaTurn<'_>) {
        self.lost_source = Some(source);
        cx.entry.stream_mut().set_emptied();
    }

    /// Returns whether a new leader may lack the stream's last messages, although its log does not
    /// show that. Either the peer with the data was removed, or the only replica has restarted
    /// before the new log of a scale-up has recorded any sequence. The recovery from a power loss
    /// skips sequences itself.
    fn may_have_lost_its_end(&self, cx: &ReplicaTurn<'_>) -> bool {
        if self.lost_source.is_some() {
            return cx.group.raft().is_some_and(|raft| raft.is_of_current_term(Index(1)));
        }
        let stream = cx.entry.stream();
        let is_unrecorded = stream.position().get() < stream.config().first_seq.max(1);
        self.is_restart && !self.loss.is_open() && is_unrecorded
    }

    /// Advances the stream's sequence past the positions of its consumers, which would otherwise
    /// skip new messages up to those positions. A mirror fetches its messages from its origin again
    /// instead.
    fn skip_consumed(&mut self, cx: &mut ReplicaTurn<'_>) {
        // After a removal, any position may refer to the lost messages. After a restart, the stream
        // is usually intact, and must not skip to a sequence for which a consumer only waits.
        let consumed = match self.lost_source {
            Some(_) => cx.entry.consumers().furthest_position(),
            None => cx.entry.consumers().furthest_reached(),
        };
        let consumed = consumed.get().min(MAX_SKIPPED);
        let stream = cx.entry.stream_mut();
        if stream.config().mirror.is_some() {
            return;
        }

        let first = stream.last_sequence().next().get();
        let skipped = stream.fill_gap(1, consumed, cx.now);
        cx.entry.end_applying(&mut cx.engine);
        if let Err(error) = skipped {
            self.store_failed(&error, cx);
        } else if first <= consumed && self.lost_source.is_none() {
            let cause = format!("No replica has its messages from {first} to {consumed}.");
            let text =
                format!("JetStream stream {} is resuming after data loss. {cause}", self.label());
            cx.engine.out.log(Level::Error, &text);
            cx.entry.stream_mut().record_damage(Kind::MessagesLost, cause);
        }
    }

    /// Reports a stream that has lost all its replicas. That is the only case in which an existing
    /// stream elects a leader that has an empty log and an unused store. A stream in memory is
    /// expected to start empty.
    fn report_if_emptied(&self, cx: &mut ReplicaTurn<'_>) {
        let has_new_log = |raft: &Raft| raft.is_of_current_term(Index(1));
        if (self.expects_history || self.lost_source.is_some())
            && cx.group.raft().is_some_and(has_new_log)
            && has_new_files(cx.entry.stream())
        {
            let servers = cx.facts.nodes.names(cx.group.peers());
            let cause = match self.lost_source {
                Some(source) => {
                    format!("Its messages were only on {}.", cx.facts.nodes.names(&[source]))
                }
                None => format!("Its files were missing on {servers}."),
            };
            let text = format!("JetStream stream {} starts empty. {cause}", self.label());
            cx.engine.out.log(Level::Warn, &text);
            emptied::record(cx.entry, cause, cx.now, &mut cx.engine);
        }
    }

    /// Starts serving publishers. If the store has messages that the log does not account for (the
    /// stream was unreplicated, or restored), a snapshot in the log tells the followers to fetch
    /// them.
    fn start_leading(&mut self, term: Term, cx: &mut ReplicaTurn<'_>) {
        if let Some(lead) = self.lead.as_mut().filter(|lead| lead.must_skip) {
            if cx.work.first_leaders.contains_key(&self.id) {
                // `check_first_leader` resumes this replica.
                return;
            }
            if !cx.entry.can_apply() {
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
        if cx.entry.stream().is_ahead_of_log() {
            self.propose_state(term, cx);
        }
        cx.entry.lead_stream(true, &mut cx.engine);
        self.update_status(cx);
    }

    /// Proposes a snapshot of the store as an entry.
    fn propose_state(&self, term: Term, cx: &mut ReplicaTurn<'_>) {
        assert!(
            !self.has_absences(),
            "proposing this replica's state would remove messages from the followers"
        );
        let with_sources = cx.engine.settings.snapshot_sources;
        if let Ok(state) = cx.entry.stream_mut().committed_state(with_sources) {
            let entry = Entry { kind: EntryKind::Snapshot, data: state.into() };
            cx.with_raft(|raft, time, effects| {
                // If the leadership has ended already, followers notice the gap before the next
                // message.
                let _refused = raft.propose(term, [entry], time, effects);
            });
        }
    }

    /// Returns whether the replica is complete and up to date.
    pub(crate) fn check(&mut self, is_settling: bool, cx: &mut ReplicaTurn<'_>) -> bool {
        let stream = cx.entry.stream();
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
                cx.engine.out.log(Level::Info, &text);
            }
        }

        if stream.has_review() {
            cx.work.reviewing.insert(self.id);
        }
        if (self.failure().is_some() || self.is_catching_up())
            && let Some(successor) = cx.ready_successor(false, true)
        {
            cx.step_down(Some(successor));
        }

        self.resolve_absences(cx);
        self.check_loss(cx);
        self.repair_if_damaged(cx);
        self.follow_limits(is_settling, cx);
        self.check_dispute(cx);
        self.update_status(cx);
        self.check_reads(cx);
        self.progress.current_at.is_some()
            && self.is_up_to_date(cx)
            && !self.loss.is_pending()
            && self.read_failure.is_none()
            && !self.is_behind_fence(cx.entry.stream(), cx)
            && self.fault == Fault::None
    }

    /// Reconciles the limits that the store enforces with the stream's configuration. A leader
    /// proposes the configured limits, and a follower of a Go leader applies them itself.
    pub(crate) fn follow_limits(&mut self, is_settling: bool, cx: &mut ReplicaTurn<'_>) {
        let stream = cx.entry.stream();
        if let Some(lead) = self.lead {
            // A new leader may have missed an update that the log has, and must not undo that
            // update. Within three heartbeats, the leader either receives the update or notices
            // that it is behind.
            let is_settled = lead.since + 3 * cx.facts.settings.raft.heartbeat <= cx.time;
            if is_settled
                && cx.facts.trusts_assignments(is_settling, cx.changes)
                && !cx.changes.is_blocked(&self.account, &self.name)
            {
                cx.entry.propose_limits(&mut cx.engine);
            }
            return;
        }

        let limits = Limits::of(stream.config());
        let differs = limits != stream.limits_in_force();
        let must_follow = (differs || self.progress.is_updated)
            && stream.replica_status().is_current
            && self.can_apply(cx.entry)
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
    fn is_led_by_go_server(&self, cx: &ReplicaTurn<'_>) -> bool {
        let leader = cx.group.raft().and_then(Raft::leader).filter(|it| *it != cx.facts.own);
        leader
            .and_then(|it| cx.facts.nodes.get(it))
            .is_some_and(|node| node.is_go() && node.is_reachable)
    }

    /// Tells the stream whether this replica is consistent, is current, and knows all its
    /// consumers. Also tells the RAFT group whether the replica is fit to lead.
    pub(crate) fn update_status(&mut self, cx: &mut ReplicaTurn<'_>) {
        cx.group.set_unfit(!self.may_lead());
        let stream = cx.entry.stream();
        let readers = self.review_readers(stream, cx);
        if self.progress.current_at.is_none() {
            cx.work.checks.watch(self.id);
        }

        let is_consistent = readers >= Readers::Consumers;
        let is_current = readers == Readers::Everybody;
        let knows_consumers = stream.removes_acknowledged() && cx.work.trusts_assignments && {
            let assigned = cx.facts.assignments.stream(&self.account, &self.name);
            let hosted = cx.entry.consumers().public_count();
            assigned.is_some_and(|assigned| assigned.consumers.len() <= hosted)
                && !cx.changes.is_blocked(&self.account, &self.name)
                && !self.is_behind_fence(stream, cx)
        };

        let lacks_space = cx.facts.nodes.needs_full_server(cx.group.peers());
        let avoids_gets = cx.time < self.new_until || self.cannot_read() || self.is_suspect();
        let holds_gets = !avoids_gets && self.holds_gets(is_current, cx);
        self.progress.had_eventual_reads |= !stream.guarantees().reads.is_linearizable();
        let age_rule = self.age_rule(is_current, cx);
        let replica_status = ReplicaStatus {
            is_consistent,
            is_current,
            holds_gets,
            avoids_gets,
            knows_consumers,
            readers: self.queue_readers(stream, cx),
            lacks_space,
            has_go_member: cx.group.go_server().is_some(),
            age_rule,
            clock_skew: cx.facts.nodes.clock_skew(),
        };

        let before = stream.replica_status();
        cx.entry.set_replica_status(replica_status, &mut cx.engine);
        if (is_consistent && !before.is_consistent) || (is_current && !before.is_current) {
            cx.changes.resume_deferred(&self.account, &self.name);
        }
        if knows_consumers && !before.knows_consumers && cx.entry.stream().has_review() {
            cx.work.reviewing.insert(self.id);
        }
    }

    /// Returns the kinds of consumers that are assigned to `stream`, if the stream is a work queue.
    fn queue_readers(&self, stream: &Stream, cx: &ReplicaTurn<'_>) -> QueueReaders {
        if stream.config().retention != RetentionPolicy::WorkQueue {
            return QueueReaders::Unknown;
        }
        let assignments = &cx.facts.assignments;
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
    fn age_rule(&mut self, is_current: bool, cx: &ReplicaTurn<'_>) -> AgeRule {
        let is_confirmed = cx.facts.view.leader.is_some()
            && cx.facts.trusts_assignments(false, cx.changes)
            && !cx.changes.is_blocked(&self.account, &self.name);
        if is_confirmed {
            self.progress.confirmed_at = Some(cx.time);
        }

        if let Some(Lead { since, .. }) = self.lead {
            // A leader can have missed a `max_age` update only before its election, so one
            // confirmation by the meta leader since then is enough. The wait is limited, because
            // messages must expire even without a meta leader.
            let knows_age = self.progress.confirmed_at >= Some(since)
                || since + AWAIT_META_HEARTBEATS * cx.facts.settings.raft.heartbeat <= cx.time;
            return if is_current && knows_age { AgeRule::Propose } else { AgeRule::Keep };
        }
        if is_confirmed && self.is_led_by_go_server(cx) { AgeRule::Remove } else { AgeRule::Keep }
    }

    /// Returns the stream's state, if the replica has applied the entry `applied` and has synced
    /// the messages that it has fetched. Other peers may be removed based on this result.
    pub(crate) fn complete_state(
        &self,
        applied: Index,
        cx: &mut ReplicaTurn<'_>,
    ) -> Option<StreamState> {
        let is_complete = self.progress.current_at.is_some()
            && cx.entry.sync_through(self.progress.fetched, &mut cx.engine)
            && cx.group.raft()?.progress().1 >= applied;
        is_complete.then(|| cx.entry.stream().state())
    }

    /// Proposes all changes that the stream has gathered, and then `last`.
    pub(crate) fn propose(&self, last: Option<StreamOp>, cx: &mut ReplicaTurn<'_>) {
        let changes = cx.entry.stream_mut().take_proposals();
        let is_message =
            |change: &&Change| matches!(change, Change::Message(_) | Change::Batched(..));
        let messages = changes.iter().filter(is_message).count();
        let has_only_messages = messages > 0 && messages == changes.len() && last.is_none();
        let ops = changes.into_iter().map(|change| StreamOp::of(change, &self.name));
        let Ok(entries) = encode_all(ops.chain(last)) else {
            // The changes cannot be encoded. Step down, because the stream would count them as in
            // flight for as long as it leads.
            return cx.step_down(None);
        };

        // Traffic in the stream's own account is already counted by the routes.
        if messages > 0 && cx.group.traffic_account() == cx.facts.settings.system_account {
            let followers = cx.group.peers().len().saturating_sub(1);
            let bytes: usize = entries.iter().map(Bytes::len).sum();
            cx.engine.out.count_replicated(&self.account, messages * followers, bytes * followers);
        }
        match self.term() {
            Some(term)
                if has_only_messages && followers_can_wait(&self.account, &self.name, cx) =>
            {
                cx.propose_quietly(term, entries, CommitNotice::Soon);
            }
            term => cx.propose(term, entries),
        }
    }

    /// Takes a snapshot if the log is long.
    fn compact_if_long(&mut self, cx: &mut ReplicaTurn<'_>) {
        let in_memory = cx.entry.stream().config().storage == StorageType::Memory;
        let entries = cx.group.compactable().map(|(_, entries)| entries);
        if cx.facts.settings.compaction.is_stream_log_long(entries, self.progress.bytes, in_memory)
        {
            self.compact(cx);
        } else {
            self.compact_if_crowding(cx);
        }
    }

    /// Takes a snapshot if the log takes too much of the free disk space. Other streams can reduce
    /// the free space while this stream is idle.
    pub(crate) fn compact_if_crowding(&mut self, cx: &mut ReplicaTurn<'_>) {
        let is_on_disk = cx.entry.stream().config().storage == StorageType::File;
        if is_on_disk && crowds_disk(self.progress.bytes, cx.facts) {
            self.compact(cx);
        }
    }

    /// Takes a snapshot, if the log has entries and all of them are applied.
    pub(crate) fn compact(&mut self, cx: &mut ReplicaTurn<'_>) {
        let Some((index, _)) = cx.group.compactable() else { return };
        if self.snapshot.is_waiting()
            || !self.may_vouch(cx)
            || !self.can_apply(cx.entry)
            || !cx.entry.stream().matches_log()
        {
            return;
        }

        self.progress.bytes = 0;
        match cx.entry.mark_stream(self.id, &mut cx.engine) {
            Ok(state) => self.snapshot.begin(index, state.into()),
            Err(error) => {
                let text = format!("Failed to take a snapshot of stream {}: {error}", self.label());
                cx.engine.out.log(Level::Warn, &text);
            }
        }
    }

    /// Installs the snapshot, if the sync of the store has succeeded.
    pub(crate) fn end_snapshot(&mut self, is_synced: bool, cx: &mut ReplicaTurn<'_>) {
        if let Some((index, state)) = self.snapshot.end(is_synced) {
            cx.install_snapshot(index, state);
        }
    }
}

/// Returns whether a stream uses file storage and its files have never held a message.
fn has_new_files(stream: &Stream) -> bool {
    let config = stream.config();
    config.storage == StorageType::File && stream.last_sequence().get() < config.first_seq.max(1)
}

/// The replicas of a shard, by group.
pub(crate) type StreamReplicas = BTreeMap<GroupId, StreamReplica>;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pair::Pair;

    use crate::stream::Lead;
    use crate::stream::StreamReplica;
    use crate::stream::repair;
    use crate::stream::state;
    use jetstream_store::deletes::ReplicatedState;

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

    #[test]
    fn replica_is_logged_as_recovered_only_after_a_retry_succeeds() {
        let mut pair = Pair::with_messages(0);
        pair.run_for(Time::from_secs(1));
        pair.servers[1].with_replica(pair.now, |replica, turn| {
            for _ in 0..3 {
                replica.fail("no inodes".to_owned(), turn);
                replica.fault =
                    Fault::Stopped { error: "no inodes".to_owned(), is_transient: true };
                replica.check(false, turn);
                // A replica that only retries does not count as recovered yet.
                assert!(replica.failure().is_none() && !replica.may_lead());
            }
        });

        pair.run_for(Time::from_secs(2));
        for line in ["critical write error", "resumed applying its RAFT log"] {
            assert_eq!(pair.servers[1].logged(line), 1, "{line}");
        }
    }

    /// Otherwise the consumers would miss the new messages.
    #[test]
    fn a_leader_that_must_skip_sequences_accepts_no_publish_until_its_store_job_ends() {
        let mut pair = Pair::with_messages(0);
        pair.run_for(Time::from_secs(1));
        pair.servers[0].with_replica(pair.now, |replica, turn| {
            let (term, limits) =
                (replica.term().expect("a term"), turn.entry.stream().limits_in_force());
            replica.on_event(GroupEvent::Follows, turn);
            turn.entry.enforce_limits(limits, &mut turn.engine).expect("a job");
            assert!(!turn.entry.can_apply());

            replica.lost_source = Some(turn.facts.own);
            replica.on_event(GroupEvent::Leads(term), turn);
            assert!(replica.lead.is_some_and(|lead| lead.must_skip));
            assert!(!turn.entry.stream().leads());
        });
        pair.run_for(Time::from_secs(1));
        pair.servers[0].publish("0", pair.now);
        pair.run_for(Time::from_secs(1));
        assert_eq!(pair.servers[1].payloads(), ["0"]);
    }
}
