//! Replicated consumers.
//!
//! Each replicated consumer has its own RAFT group. The group's leader delivers from its local
//! replica of the stream.
//!
//! Invariant: a replica delivers only while it leads, and begins to deliver only when its stream's
//! replica can be read.

use crate::entries::consumer;
use crate::groups::GroupEvent;
use crate::groups::partners::Suspicion;
use crate::turn::ReplicaTurn;
use crate::work::pull_requests;
use crate::work::pull_requests::MAX_KEPT;
use crate::work::pull_requests::QUIET_AFTER;
use bytes::Bytes;
use cluster_meta::assignment::ConsumerAssignment;
use cluster_meta::nodes::REOPENING_PROTOCOL;
use cluster_raft::types::{Entry, EntryKind, Index, PeerId, Record, Term};
use cluster_raft::{CommitNotice, Raft, State};
use jetstream::shard::{ConsumerEntry, ConsumerId, DecodedState, GroupId, JobId, Level, Shard};
use jetstream_consumer::{ConsumerOp, OpenPull};
use jetstream_store::error::StoreError;
use jetstream_util::flow::Flow;
use jetstream_util::time::Time;
use std::sync::Arc;

/// How long a consumer's leader keeps leading while its replica of the stream is not current.
pub(crate) const BEHIND_FOR: Time = Time::from_secs(10);
/// How long a leader waits for pending messages that a current stream replica lacks. The wait is
/// limited because the messages never arrive if all replicas have lost them. The same limit applies
/// to the wait for a work queue's ReadIndex round.
const MAX_PENDING_WAIT: Time = Time::from_secs(10);

/// A consumer counts as in use for this long after its creation, an operation, or a pull request
/// that had to wait.
const IN_USE_FOR: Time = Time::from_secs(60);
/// The number of operations at which a quiescent consumer takes a snapshot. Replaying fewer
/// operations is faster than writing a snapshot.
const QUIESCENT_OPERATIONS: usize = 64;

/// How long a leader that transfers its leadership waits for its last proposals to be committed.
const MAX_DRAIN: Time = Time::from_secs(1);

/// A leader that must give up its leadership twice within this time assumes that its successor
/// could not serve either.
const GIVES_UP_AGAIN_WITHIN: Time = Time::from_secs(120);
/// A leader that has given up this many times in a row assumes that no replica can serve.
const QUICK_GIVE_UPS: u8 = 16;
/// The time between further leadership transfers after `QUICK_GIVE_UPS` is reached. The transfers
/// continue because they are the only way to find a replica that has recovered.
const GIVE_UP_INTERVAL: Time = Time::from_secs(5);

/// A step-down that waits until the leader's last proposals are committed. The successor would
/// commit the proposals too, but would never send their deliveries and confirmations.
struct PendingStepDown {
    successor: Option<PeerId>,
    until: Time,
}

/// This server's replica of a consumer.
#[derive(Default)]
pub struct ConsumerReplica {
    id: GroupId,
    /// The consumer's id in the engine.
    consumer: ConsumerId,
    account: String,
    label: String,
    /// The name of the replica's RAFT group.
    group: String,
    /// The peer that is to win the first election, if the consumer is new.
    first_leader: Option<PeerId>,
    leads: Option<Term>,

    /// The error that stopped this replica from applying entries.
    failure: Option<String>,
    /// When this server was last elected.
    elected_at: Time,
    /// Whether this server leads and has started delivering, because its stream replica was ready.
    delivers: bool,
    draining: Option<PendingStepDown>,
    /// When this server last transferred the leadership because it could not serve.
    gave_up_at: Option<Time>,
    /// How many times in a row this server has transferred the leadership because it could not
    /// serve.
    give_ups: u8,
    /// Tracks whether this replica is proposing a steady flow of entries.
    flow: Flow,
    /// A follower's copy of the pull requests that the leader holds.
    requests: Vec<OpenPull>,
    /// The last time since the election at which a pull request had to wait on this server.
    pulled_at: Option<Time>,
    /// When the consumer was last in use; see [`IN_USE_FOR`].
    used_at: Option<Time>,
    /// The last entry that the log had when it was opened. Replaying entries up to this index does
    /// not count as use.
    replays_until: Index,
    is_push: bool,
    /// The term of the last operations that were applied.
    applied_term: Option<Term>,
    /// Operations applied since the last snapshot.
    operations: usize,
    /// The last entry in the snapshot that a job is encoding.
    encoding: Option<Index>,
    /// The id of the job that is decoding a snapshot. Later entries wait for the job.
    decoding: Option<JobId>,
}

impl ConsumerReplica {
    pub(crate) fn new(
        id: GroupId,
        consumer: ConsumerId,
        assignment: &ConsumerAssignment,
        is_starting: bool,
        now: Time,
    ) -> ConsumerReplica {
        let (account, stream, name) = (assignment.account(), &assignment.stream, &assignment.name);
        ConsumerReplica {
            id,
            consumer,
            account: account.to_owned(),
            label: format!("'{account} > {stream} > {name}'"),
            group: assignment.group.name.clone(),
            first_leader: assignment.group.first_leader().filter(|_| !is_starting),
            elected_at: now,
            used_at: (!is_starting).then_some(now),

            is_push: !assignment.consumer.config.deliver_subject.is_empty(),
            ..ConsumerReplica::default()
        }
    }

    /// Returns the consumer's id in the engine.
    pub fn consumer(&self) -> ConsumerId {
        self.consumer
    }

    pub(crate) fn account(&self) -> &str {
        &self.account
    }

    /// Returns the name of the replica's RAFT group.
    pub(crate) fn group(&self) -> &str {
        &self.group
    }

    /// Returns whether this server leads, and has applied its whole log.
    pub fn leads(&self) -> bool {
        self.leads.is_some()
    }

    /// Returns when this server was last elected.
    pub(crate) fn elected_at(&self) -> Time {
        self.elected_at
    }

    /// Returns whether this replica leads, and has started delivering.
    pub fn delivers(&self) -> bool {
        self.delivers
    }

    /// Returns the error that stopped this replica from applying entries, if any.
    pub fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// Returns whether a client may be waiting for this consumer.
    pub(crate) fn has_clients(&self, now: Time) -> bool {
        self.is_push
            || !self.requests.is_empty()
            || self.used_at.is_some_and(|at| now < at + IN_USE_FOR)
    }

    /// Records that a client is waiting for a leader, so that this consumer's election comes before
    /// the elections of unused consumers. This server may not have noticed the loss of the leader
    /// yet.
    pub(crate) fn hurry_election(&mut self, cx: &mut ReplicaTurn<'_>) {
        if !self.has_clients(cx.time) {
            cx.work.wakeups.extend(vec![(self.id, Suspicion::Orphaned)]);
        }
        self.used_at = Some(cx.time);
    }

    /// Panics if a replica delivers without leading. Two servers would then deliver the same
    /// messages.
    pub(crate) fn check_invariants(&self, engine: &Shard) {
        let has_consumer = engine.consumer(self.consumer).is_some();
        assert!(has_consumer, "{} has no consumer", self.label);
        assert!(self.leads() || !self.delivers, "{} delivers as a follower", self.label);
    }

    /// Returns whether the next record can be applied.
    pub(crate) fn can_apply(&self) -> bool {
        self.decoding.is_none()
    }

    /// Handles an event of the consumer's group.
    pub(crate) fn on_event(&mut self, event: GroupEvent, cx: &mut ReplicaTurn<'_>) {
        let id = self.consumer;
        let time = cx.time;
        match event {
            GroupEvent::Opened(snapshot) => {
                self.replays_until = cx.group.raft().map_or(Index(0), |it| it.last().index);
                if let Some(snapshot) = snapshot {
                    self.restore(&snapshot.data, cx);
                }
                if self.starts_here(cx) {
                    // Let the stream's ReadIndex round run during the election.
                    self.has_read_stream(false, cx);
                }
            }
            GroupEvent::Leader(Some(leader)) if leader == cx.facts.own && self.starts_here(cx) => {
                // The start position then shares a sync with the leader's first entry. The reply
                // to the client still waits for the commit of both.
                cx.group.with_raft(time, cx.engine.out, |raft, _, out| raft.lead_new_log(out));
            }
            GroupEvent::Restore(snapshot) => {
                if self.restore(&snapshot.data, cx) {
                    cx.group.applied(time, cx.engine.out);
                }
            }
            GroupEvent::Leads(term) => {
                self.leads = Some(term);
                let text = format!("JetStream cluster new consumer leader for {}", self.label);
                cx.engine.out.log(Level::Info, &text);
                self.elected_at = time;
                self.pulled_at = None;
                self.start_delivering(cx);
            }
            GroupEvent::Follows => {
                self.leads = None;
                self.delivers = false;
                self.draining = None;
                cx.work.draining.remove(&self.id);
                if let Err(error) = cx.entry.lead_consumer(id, false, &mut cx.engine) {
                    self.store_failed(&error, cx);
                }
            }
            // The assignment decides whether the replica is removed.
            GroupEvent::Removed => {}
            GroupEvent::Leader(_) | GroupEvent::Notice(..) => {}
            GroupEvent::Failed(error) => self.fail(error, cx),
        }
    }

    /// Lets an elected leader deliver as soon as the local stream replica is readable. Delivering
    /// earlier is unsafe, because a consumer treats a missing message as deleted.
    fn start_delivering(&mut self, cx: &mut ReplicaTurn<'_>) {
        let id = self.consumer;
        let stream = cx.entry.stream();
        let replica_status = stream.replica_status();
        let has_waited = replica_status.is_current && self.elected_at + MAX_PENDING_WAIT <= cx.time;
        // A new consumer's start position depends on the stream's last message.
        let is_ready = self.decoding.is_none()
            && replica_status.is_consistent
            && (has_waited || !cx.entry.lacks_subjects(id))
            && (replica_status.is_current
                || cx.entry.consumers().get(id).is_some_and(ConsumerEntry::has_start));
        if self.leads.is_none() || self.delivers || self.failure.is_some() || !is_ready {
            return;
        }

        if !self.has_read_stream(has_waited, cx) {
            return;
        }

        self.delivers = true;
        let requests = std::mem::take(&mut self.requests);
        if let Err(error) = cx.entry.lead_consumer(id, true, &mut cx.engine) {
            return self.store_failed(&error, cx);
        }
        self.report_old_replicas(cx);
        // Tell the followers to forget the ended requests.
        if !requests.is_empty() {
            cx.work.pulls.record(self.id, cx.time);
        }
        cx.entry.end_requests(id, requests, "", &mut cx.engine);
    }

    /// Returns whether the consumer is new, and this server is meant to choose its start position.
    fn starts_here(&self, cx: &ReplicaTurn<'_>) -> bool {
        self.first_leader == Some(cx.facts.own)
            && cx.entry.consumers().get(self.consumer).is_some_and(|entry| !entry.has_start())
    }

    /// Returns whether the stream's replica is as recent as the consumer's first delivery requires.
    /// Begins a ReadIndex round of the stream if that is needed to tell.
    fn has_read_stream(&self, has_waited: bool, cx: &mut ReplicaTurn<'_>) -> bool {
        let stream = cx.entry.stream();
        let needs_read = |entry: &&ConsumerEntry| {
            let is_new = !entry.has_start();
            // Wait for a ReadIndex round if a work queue's replica has applied nothing since this
            // consumer was created. The replica may still hold messages whose acknowledgements an
            // earlier consumer has confirmed, and those must not be delivered again.
            let may_repeat_jobs = stream.confirms_removals()
                && (is_new || stream.may_precede(stream.state().last_time, entry.created()));
            let is_linearizable = stream.guarantees().reads.is_linearizable();
            (is_new && is_linearizable) || (may_repeat_jobs && !has_waited)
        };
        let Some(reader) = cx.entry.consumers().get(self.consumer).filter(needs_read) else {
            return true;
        };
        let Some(mut group) = cx.group.parent() else { return true };
        let consumer = (reader.name(), reader.created());
        cx.work.reads.may_start(&mut group, consumer, Some(self.id), cx.time, cx.engine.out)
    }

    /// Tells the consumer whether a replica ignores reopened messages.
    fn report_old_replicas(&self, cx: &mut ReplicaTurn<'_>) {
        let nodes = cx.group.peers().iter().filter_map(|peer| cx.facts.nodes.get(*peer));
        let has_old =
            nodes.map(|node| node.implementation).any(|it| it.is_before(REOPENING_PROTOCOL));
        if let Some(entry) = cx.entry.consumers_mut().get_mut(self.consumer) {
            entry.set_has_old_replica(has_old);
        }
    }

    /// Restores the consumer's state from a snapshot. Returns `false` if the snapshot is large, in
    /// which case it is restored after a job has decoded it.
    fn restore(&mut self, state: &Bytes, cx: &mut ReplicaTurn<'_>) -> bool {
        if DecodedState::is_large(state) {
            let mark = cx.engine.spawn_decode(&self.account, state.clone());
            self.decoding = Some(mark);
            cx.work.decoding.insert(mark, self.id);
            return false;
        }
        self.adopt_state(DecodedState::of(state), cx);
        true
    }

    fn adopt_state(&mut self, state: DecodedState, cx: &mut ReplicaTurn<'_>) {
        self.decoding = None;
        if let Err(error) = cx.entry.restore_consumer_state(self.consumer, state, &mut cx.engine) {
            self.store_failed(&error, cx);
        }
    }

    /// Stops the replica permanently after a store error. If the cause was a disk error, a restart
    /// brings the replica back.
    pub(crate) fn store_failed(&mut self, error: &StoreError, cx: &mut ReplicaTurn<'_>) {
        self.fail(error.to_string(), cx);
        if error.is_io() {
            cx.group.set_broken();
        }
    }

    fn fail(&mut self, error: String, cx: &mut ReplicaTurn<'_>) {
        let text = format!("JetStream consumer {} critical write error: {error}", self.label);
        cx.engine.out.log(Level::Error, &text);
        self.failure.get_or_insert(error);
        cx.step_down(None);
    }

    /// Applies a committed record to the consumer. Returns `false` if a job must finish applying
    /// the record.
    pub(crate) fn apply(&mut self, record: &Arc<Record>, cx: &mut ReplicaTurn<'_>) -> bool {
        if self.failure.is_some() {
            return true;
        }
        if let [Entry { kind: EntryKind::Snapshot, data }] = record.entry.entries.as_slice()
            && !self.delivers
        {
            self.operations += 1;
            return self.restore(data, cx);
        }

        let id = self.consumer;
        let mut ops = Vec::with_capacity(record.entry.entries.len());
        let mut failure = None;
        for entry in &record.entry.entries {
            match entry.kind {
                EntryKind::Normal => match consumer::decode(&entry.data) {
                    Ok(ConsumerOp::PullAdded(reply)) if self.requests.len() < MAX_KEPT => {
                        self.requests.push(OpenPull::to(Bytes::copy_from_slice(&reply)));
                    }
                    Ok(ConsumerOp::PullRemoved(reply)) => {
                        self.requests.retain(|kept| kept.reply != reply)
                    }
                    Ok(op) => ops.push(op),
                    Err(error) => failure = Some(error.to_string()),
                },
                // A leader sends its state to new replicas.
                EntryKind::Snapshot if !self.delivers => {
                    ops.clear();
                    let state = DecodedState::of(&entry.data);
                    let restored = cx.entry.restore_consumer_state(id, state, &mut cx.engine);
                    failure = restored.err().map(|error| error.to_string());
                }
                _ => {}
            }
            if let Some(error) = failure {
                self.fail(error, cx);
                return true;
            }
        }

        self.operations += record.entry.entries.len();
        if !ops.is_empty() && record.entry.position().index > self.replays_until {
            self.used_at = Some(cx.time);
        }
        // Forget the pinned client of a priority group when the first operations of a new term are
        // applied. Only the leader that directly follows may inherit a pin, because a Go leader in
        // between would have replaced the pin silently.
        let term = record.entry.position().term;
        if !ops.is_empty()
            && self.applied_term.replace(term) != Some(term)
            && let Some(entry) = cx.entry.consumers_mut().get_mut(id)
        {
            entry.forget_pin();
        }

        let is_urgent =
            |entry: &Entry| entry.kind == EntryKind::Normal && consumer::is_urgent_ack(&entry.data);
        if record.entry.entries.iter().any(is_urgent) {
            cx.entry.flush_deferred(&mut cx.engine);
        }
        cx.entry.apply_to_consumer(id, &ops, &mut cx.engine);
        true
    }

    /// Adopts the snapshot that a job has decoded, unless a newer snapshot has arrived. Returns
    /// whether the snapshot was adopted.
    pub(crate) fn decoded(
        &mut self,
        mark: JobId,
        state: DecodedState,
        cx: &mut ReplicaTurn<'_>,
    ) -> bool {
        let is_latest = self.decoding == Some(mark);
        if is_latest {
            self.adopt_state(state, cx);
            cx.group.applied(cx.time, cx.engine.out);
        }
        is_latest
    }

    /// Does the work that is due after the replica has applied a batch of records.
    pub(crate) fn applied(&mut self, cx: &mut ReplicaTurn<'_>) {
        if self.operations >= cx.facts.settings.compaction.consumer_operations {
            self.compact(cx);
        }
        self.resume_hand_over(cx);
    }

    /// Returns whether an optional snapshot is worth writing. It is not worth writing for a
    /// quiescent consumer with a short log.
    pub(crate) fn is_worth_compacting(&self, raft: Option<&Raft>) -> bool {
        self.operations >= QUIESCENT_OPERATIONS || !raft.is_some_and(Raft::is_quiescent)
    }

    /// Takes a snapshot, if the log has entries and all of them are applied.
    pub(crate) fn compact(&mut self, cx: &mut ReplicaTurn<'_>) {
        let Some((index, _)) = cx.group.compactable() else { return };
        if self.failure.is_some() || self.encoding.is_some() || self.decoding.is_some() {
            return;
        }

        let id = self.id;
        let consumer = self.consumer;
        if let Some(encode) =
            cx.entry.consumers().get(consumer).and_then(|it| it.slow_encoding(cx.now))
        {
            cx.engine.spawn_encode(&self.account, id, encode);
            self.operations = 0;
            self.encoding = Some(index);
        } else if let Some(state) =
            cx.entry.consumers_mut().get_mut(consumer).and_then(|it| it.encode_state(cx.now))
        {
            self.operations = 0;
            cx.install_snapshot(index, state);
        }
    }

    /// Installs the snapshot that a job has encoded.
    pub(crate) fn encoded(&mut self, state: Bytes, cx: &mut ReplicaTurn<'_>) {
        if let Some(index) = self.encoding.take() {
            cx.install_snapshot(index, state);
        }
    }

    /// Proposes all operations that the consumer has gathered.
    pub(crate) fn propose(&mut self, cx: &mut ReplicaTurn<'_>) {
        cx.work.proposers.stop_lingering(self.consumer.into());
        self.report_old_replicas(cx);
        let id = self.consumer;
        // Followers may need to learn of the commit promptly, because one of them may lead the
        // stream. That follower then removes the acknowledged messages, and its backups must
        // include the confirmed acknowledgements.
        let followers_can_wait = cx.entry.proposals_can_wait(id)
            || cx.entry.consumers().get(id).is_some_and(ConsumerEntry::proposes_only_deliveries);
        // Do not defer the removal of acknowledged messages if the group has a Go member. That
        // member may lead next, and forgets the acknowledgements of a deleted consumer.
        let removals_can_wait = cx.entry.removals_can_wait(id) && cx.group.go_server().is_none();
        let ops = cx.entry.consumers_mut().get_mut(id).map(ConsumerEntry::take_proposals);
        let Some(ops) = ops.filter(|ops| !ops.is_empty()) else { return };

        self.flow.record(cx.now.steady);
        let encoded = consumer::encode_marked(&ops, removals_can_wait);
        match self.leads {
            Some(term) if followers_can_wait && self.flow.is_steady() => {
                cx.propose_quietly(term, encoded, CommitNotice::Late);
            }
            leads => cx.propose(leads, encoded),
        }
    }

    /// Begins a graceful leadership transfer. The leader accepts no new work, and steps down after
    /// it has finished the work in progress.
    pub(crate) fn hand_over(&mut self, successor: Option<PeerId>, cx: &mut ReplicaTurn<'_>) {
        if !self.delivers {
            return cx.step_down(successor);
        }
        self.draining.get_or_insert(PendingStepDown { successor, until: cx.time + MAX_DRAIN });
        cx.work.draining.insert(self.id);
        cx.work.checks.watch(self.id);

        cx.entry.drain_consumer(self.consumer, &mut cx.engine);
        self.propose(cx);
        self.resume_hand_over(cx);
    }

    /// Steps down if a leadership transfer has nothing left to wait for, or has waited too long.
    pub(crate) fn resume_hand_over(&mut self, cx: &mut ReplicaTurn<'_>) {
        let Some(draining) = &self.draining else { return };
        let is_drained =
            cx.entry.consumers().get(self.consumer).is_none_or(ConsumerEntry::is_drained);
        if is_drained || draining.until <= cx.time {
            self.end_hand_over(cx);
        }
    }

    /// Steps down now if a leadership transfer is in progress.
    pub(crate) fn end_hand_over(&mut self, cx: &mut ReplicaTurn<'_>) {
        let Some(PendingStepDown { successor, .. }) = self.draining.take() else { return };
        cx.work.draining.remove(&self.id);
        if cx.engine.out.has_stalled_disk() {
            // The disk is stalled, so this shard may hang before it has ended the pull requests.
            // Send the requests to the followers, so that the successor can end them too.
            self.send_requests(cx);
        } else {
            pull_requests::send(&cx.group, &self.group, &[], cx.facts, cx.engine.out);
        }
        cx.step_down(successor);
    }

    /// Tells the followers about pull requests that have just arrived; see [`QUIET_AFTER`].
    pub(crate) fn share_new_requests(&mut self, cx: &mut ReplicaTurn<'_>) {
        // Always schedule the regular list of pull requests as well, because a former leader's last
        // list may arrive after this leader's list.
        cx.work.pulls.record(self.id, cx.time);
        if !cx.entry.consumers().get(self.consumer).is_some_and(ConsumerEntry::has_waiting_requests)
        {
            return;
        }

        let was_quiet = self.pulled_at.is_none_or(|at| at + QUIET_AFTER <= cx.time);
        self.pulled_at = Some(cx.time);
        if was_quiet && cx.work.pulls.has_credit(&self.account, cx.time) {
            self.send_requests(cx);
        }
    }

    /// Tells the followers which pull requests are waiting, if this replica delivers.
    pub(crate) fn send_requests(&mut self, cx: &mut ReplicaTurn<'_>) {
        if let Some(entry) = cx.entry.consumers().get(self.consumer)
            && self.delivers
        {
            self.used_at = Some(cx.time);
            let open = entry.open_requests();
            let bytes = pull_requests::send(&cx.group, &self.group, &open, cx.facts, cx.engine.out);
            cx.work.pulls.charge(&self.account, bytes, cx.time);
        }
    }

    /// Replaces the pull requests that this follower keeps for the leader.
    pub(crate) fn keep_requests(&mut self, requests: Vec<OpenPull>, now: Time) {
        if !requests.is_empty() || !self.requests.is_empty() {
            self.used_at = Some(now);
        }
        self.requests = requests;
    }

    /// Runs the periodic check. Returns `true` if the replica is a follower, or is a leader that
    /// can serve; `false` means that the replica must be checked again soon. `is_behind` means that
    /// the local replica of the consumer's stream has been behind for [`BEHIND_FOR`].
    pub(crate) fn check(&mut self, is_behind: bool, cx: &mut ReplicaTurn<'_>) -> bool {
        let Some(raft) = cx.group.raft() else { return true };
        let leads = raft.state() == State::Leader;
        // Take the snapshot now, because sweeps skip a quiescent consumer.
        if raft.is_quiescent() && self.is_worth_compacting(Some(raft)) {
            self.compact(cx);
        }

        if !leads {
            return true;
        }
        if self.draining.is_some() {
            self.resume_hand_over(cx);
            return false;
        }

        self.start_delivering(cx);
        // Resend the waiting requests, because deliveries reduce their remaining counts, and
        // because a restarted follower does not know the requests. Both deliveries and restarts
        // keep the group awake, so the group is still checked.
        if cx.entry.consumers().get(self.consumer).is_some_and(ConsumerEntry::has_waiting_requests)
        {
            cx.work.pulls.record(self.id, cx.time);
        }

        if !is_behind && self.failure.is_none() {
            self.give_ups = 0;
            return self.delivers;
        }

        let is_early = self.gave_up_at.is_some_and(|at| cx.time < at + GIVE_UP_INTERVAL);
        if is_early && self.give_ups >= QUICK_GIVE_UPS {
            return false;
        }

        let is_retry = self.gave_up_at.is_some_and(|at| cx.time < at + GIVES_UP_AGAIN_WITHIN);
        if let Some(successor) = cx.ready_successor(self.leads(), is_retry) {
            self.gave_up_at = Some(cx.time);
            self.give_ups = self.give_ups.saturating_add(1);
            self.hand_over(Some(successor), cx);
        }
        false
    }
}
