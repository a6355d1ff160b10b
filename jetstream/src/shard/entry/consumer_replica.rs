//! The calls by which a cluster drives the replicas of consumers on this server.
//!
//! A leader sends deliveries and confirmations only after the RAFT group has committed the
//! proposals that precede them.
//!
//! Invariant: an effect leaves [`UnsentOutput`] in order, and not before the proposals ahead of it are
//! committed.

use super::retention::Release;
use super::store_jobs::Cost;
use crate::shard::api::info::InfoOptions;
use crate::shard::assets::consumer_builder::{ConsumerBuilder, ConsumerFiles};
use crate::shard::commit::pending_replies::PendingReply;
use crate::shard::scheduler::job::JobClass;
use crate::shard::scheduler::store_queue::StoreState;
use crate::shard::{
    AssetId, ConsumerEntry, ConsumerId, GroupId, Handover, Host, Job, Level, ShardContext,
    ShardEvent, StreamEntry,
};
use bytes::Bytes;
use jetstream_api::config::{AckPolicy, DeliverPolicy, RetentionPolicy, StorageType};
use jetstream_api::message::Outgoing;
use jetstream_api::types::{SequencePair, StreamSequence};
use jetstream_api::working_memory::{Use, WorkingMemory};
use jetstream_consumer::store::state::ConsumerState;
use jetstream_consumer::store::{ConsumerStore, codec};
use jetstream_consumer::{
    Consumer, ConsumerEffect, ConsumerInfo, ConsumerOp, OpenPull, UnservedRequest,
};
use jetstream_store::Store;
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_store::lease::StoreRef;
use jetstream_util::meter::Charge;
use jetstream_util::time::{Now, Timestamp};
use std::collections::VecDeque;
use std::task::Poll;
use std::time::Duration;

/// The number of uncommitted proposals at which a consumer stops delivering.
const MAX_UNCOMMITTED: u64 = 16_384;
/// The size of the uncommitted deliveries at which a consumer stops delivering. The size is limited
/// because these deliveries are all sent together when they are committed, and no receiver can
/// apply backpressure at that point.
const MAX_UNSENT_BYTES: u64 = 8 << 20;
/// The number of acknowledgements that fill an append entry, so that waiting for more gains
/// nothing.
const FULL_ENTRY: usize = 512;

/// The number of entries above which a job encodes or decodes a consumer's state.
pub(crate) const LARGE_STATE: usize = 4_096;
const ENTRY_BYTES: usize = 4;

/// A consumer's snapshot, decoded.
pub struct DecodedState {
    state: StoreResult<ConsumerState>,
    written: Option<Timestamp>,
}

impl DecodedState {
    /// Decodes a snapshot. Any error is reported when the state is restored.
    pub fn of(encoded: &[u8]) -> DecodedState {
        DecodedState { state: codec::decode(encoded), written: codec::encoded_at(encoded) }
    }

    /// Whether a job should decode that snapshot.
    pub fn is_large(encoded: &[u8]) -> bool {
        encoded.len() > LARGE_STATE * ENTRY_BYTES
    }
}

/// A consumer leader's proposals, and the effects and answers that wait for their commit.
#[derive(Default)]
pub(crate) struct UnsentOutput {
    /// Proposals that the cluster has not taken yet.
    proposals: Vec<ConsumerOp>,
    /// The held effects, each with the number of the proposal that it waits for.
    effects: VecDeque<(u64, ConsumerEffect)>,
    /// The sum of [`ConsumerEffect::bytes`] of `effects`.
    bytes: u64,
    charge: Charge,
    responses: VecDeque<(u64, PendingReply)>,
    proposed: u64,
    committed: u64,
    /// A pull request has arrived since the followers last got the list of open requests.
    pub has_new_requests: bool,
    /// The info of a new consumer before its first delivery, for the response to its creation.
    pub first_info: Option<Box<ConsumerInfo>>,
}

impl UnsentOutput {
    fn new(memory: &WorkingMemory) -> UnsentOutput {
        UnsentOutput { charge: memory.charge(Use::Deliveries), ..UnsentOutput::default() }
    }

    fn set_bytes(&mut self, bytes: u64) {
        self.bytes = bytes;
        self.charge.set_rounded(bytes);
    }

    pub(crate) fn has_proposals(&self) -> bool {
        !self.proposals.is_empty() || self.has_new_requests
    }

    /// Whether the proposals are a few acknowledgements, and no effect or answer waits for their
    /// commit.
    fn can_wait(&self) -> bool {
        let taken = self.proposed.saturating_sub(self.proposals.len() as u64);
        (1..FULL_ENTRY).contains(&self.proposals.len())
            && self.effects.back().is_none_or(|(number, _)| *number <= taken)
            && self.responses.back().is_none_or(|(number, _)| *number <= taken)
            && self.proposals.iter().all(|op| matches!(op, ConsumerOp::Acked { .. }))
    }

    /// Whether the confirmation of an acknowledgement waits for the commit of the proposals.
    fn has_confirmation(&self) -> bool {
        let taken = self.proposed.saturating_sub(self.proposals.len() as u64);
        let mut waiting = self.effects.iter().rev().take_while(|(number, _)| *number > taken);
        waiting.any(|(_, it)| it.is_confirmation())
    }

    pub(crate) fn reply_when_committed(&mut self, response: PendingReply, out: &mut dyn Host) {
        self.responses.push_back((self.proposed, response));
        self.send_responses(out);
    }

    pub(crate) fn send_responses(&mut self, out: &mut dyn Host) {
        while self.responses.front().is_some_and(|(number, _)| *number <= self.committed)
            && let Some((_, response)) = self.responses.pop_front()
        {
            response.send(None, out);
        }
    }
}

impl ConsumerEntry {
    /// Whether the consumer takes pull requests and acknowledgements on this server.
    pub(crate) fn serves_clients(&self) -> bool {
        !self.consumer.is_asleep() && self.handover != Handover::Draining
    }

    /// Tells the consumer whether its deliver subject has interest.
    pub(super) fn interest_changed(&mut self, active: bool, now: Now) {
        if self.consumer.must_resend(active)
            && let Some(unsent) = &mut self.unsent
        {
            // Drop the held deliveries. They would overtake the earlier messages that must be
            // resent, so they are resent together with those messages.
            unsent.effects.retain(|(_, effect)| !matches!(effect, ConsumerEffect::Deliver(_)));
            unsent.set_bytes(unsent.effects.iter().map(|(_, effect)| effect.bytes()).sum());
        }
        self.consumer.interest_changed(active, now);
    }

    /// Whether all the consumer's proposals are committed, and all effects that waited for them are
    /// sent.
    pub fn is_drained(&self) -> bool {
        self.unsent.as_deref().is_none_or(|it| it.proposed <= it.committed && it.effects.is_empty())
    }

    /// Whether the consumer must not deliver more until its RAFT group has caught up.
    pub(crate) fn awaits_quorum(&self) -> bool {
        self.unsent.as_deref().is_some_and(|unsent| {
            unsent.proposed > unsent.committed + MAX_UNCOMMITTED
                || unsent.bytes > MAX_UNSENT_BYTES
                || !self.consumer.working_memory().admits(Use::Deliveries, &unsent.charge)
        })
    }

    /// The consumer's next effect that need not wait for a proposal.
    pub(crate) fn next_effect(&mut self) -> Option<ConsumerEffect> {
        // A deleted consumer's last effects do not wait: its group is gone.
        let unsent = match &mut self.unsent {
            Some(unsent) if !self.consumer.is_closed() => unsent,
            _ => return self.consumer.poll_effect(),
        };

        let committed = unsent.committed;
        if unsent.effects.front().is_some_and(|(number, _)| *number <= committed) {
            let (_, effect) = unsent.effects.pop_front()?;
            unsent.set_bytes(unsent.bytes.saturating_sub(effect.bytes()));
            return Some(effect);
        }
        if unsent.effects.is_empty() {
            unsent.effects.shrink_to(0);
        }

        loop {
            let effect = self.consumer.poll_effect()?;
            let config = self.consumer.config();
            let deliveries_wait = config.ack_policy != AckPolicy::None && !config.flow_control;
            let waits = match effect {
                ConsumerEffect::Propose(op) => {
                    unsent.proposed += 1;
                    unsent.proposals.push(op);
                    continue;
                }
                _ if effect.is_confirmation() => true,
                ConsumerEffect::Deliver(_) | ConsumerEffect::Send { .. } => deliveries_wait,
                _ => false,
            };
            if !waits || unsent.proposed <= committed {
                return Some(effect);
            }
            unsent.set_bytes(unsent.bytes + effect.bytes());
            unsent.effects.push_back((unsent.proposed, effect));
        }
    }

    /// Whether a pull request waits.
    pub fn has_waiting_requests(&self) -> bool {
        self.consumer.has_waiting_requests()
    }

    /// Returns the last delivery, if another server needs no further state to continue the
    /// consumer.
    pub fn position(&self) -> Option<SequencePair> {
        self.consumer.position()
    }

    /// See [`Consumer::idle_time`].
    pub fn idle_time(&self, now: Now) -> Duration {
        self.consumer.idle_time(now.steady)
    }

    /// The [`ConsumerState::stream_end`] of a consumer that runs here.
    pub fn stream_end(&self) -> StreamSequence {
        self.consumer.store().last_state().stream_end
    }

    /// Encodes the state that a backup would save. Returns `None` if the state has more than
    /// `max_entries` [entries](ConsumerState::entries).
    pub fn encode_for_backup(&self, max_entries: usize, now: Now) -> Option<Vec<u8>> {
        let state = self.consumer.committed_state().unwrap_or(self.consumer.store().last_state());
        let encode = || codec::encode(&self.consumer.with_latest_misses(state), now.wall);
        (state.entries() <= max_entries).then(encode)
    }

    /// The pull requests that wait, or whose messages wait for a commit.
    pub fn open_requests(&self) -> Vec<OpenPull> {
        let mut replies = self.consumer.waiting_requests();
        if let Some(unsent) = self.unsent.as_ref()
            && !self.consumer.config().is_push()
        {
            replies.extend(unsent.effects.iter().filter_map(|(_, effect)| match effect {
                ConsumerEffect::Deliver(delivery) => Some(OpenPull::to(delivery.to.clone())),
                ConsumerEffect::Send { subject, header, .. } if !header.is_empty() => {
                    Some(OpenPull::to(subject.clone()))
                }
                _ => None,
            }));
        }
        OpenPull::merge(replies)
    }

    /// Takes the operations that a leader wants to propose. The cluster must either propose all of
    /// them or end the leadership.
    pub fn take_proposals(&mut self) -> Vec<ConsumerOp> {
        self.unsent.as_mut().map(|it| std::mem::take(&mut it.proposals)).unwrap_or_default()
    }

    /// Whether all proposals are deliveries that await an acknowledgement, and so remove no message.
    pub fn proposes_only_deliveries(&self) -> bool {
        let is_delivery = |op: &ConsumerOp| {
            matches!(
                op,
                ConsumerOp::Delivered { .. }
                    | ConsumerOp::Exhausted { .. }
                    | ConsumerOp::Run { .. }
            )
        };
        self.consumer.config().ack_policy != AckPolicy::None
            && self.unsent.as_deref().is_some_and(|it| it.proposals.iter().all(is_delivery))
    }

    /// Whether a pull request has arrived since the last call.
    pub fn take_new_requests(&mut self) -> bool {
        self.unsent.as_mut().is_some_and(|unsent| std::mem::take(&mut unsent.has_new_requests))
    }

    /// See [`Consumer::set_has_old_replica`].
    pub fn set_has_old_replica(&mut self, has_old_replica: bool) {
        self.consumer.set_has_old_replica(has_old_replica);
    }

    /// Makes a follower forget which client a former leader has pinned.
    pub fn forget_pin(&mut self) {
        if self.consumer.is_asleep() {
            self.consumer.set_inheritable_pin("");
        }
    }

    /// Whether the consumer's start position has been committed.
    pub fn has_start(&self) -> bool {
        self.consumer.committed_state().is_some()
    }

    /// The committed state, for a snapshot.
    pub fn encode_state(&mut self, now: Now) -> Option<Bytes> {
        let ready = self.consumer.replace_encoded(None).and_then(|encoded| encoded.get().cloned());
        // Return `None` if no state is committed yet. An empty state would be mistaken for one that
        // starts at the first message.
        ready.or_else(|| Some(codec::encode(self.consumer.committed_state()?, now.wall).into()))
    }

    /// Returns a function that does the work of [`ConsumerEntry::encode_state`], if the state is so
    /// large that a job should encode it.
    pub fn slow_encoding(&self, now: Now) -> Option<impl FnOnce() -> Vec<u8> + Send + use<>> {
        let state =
            self.consumer.committed_state().filter(|it| it.entries() > LARGE_STATE)?.clone();
        Some(move || codec::encode(&state, now.wall))
    }
}

impl StreamEntry {
    /// Starts or stops delivering a consumer's messages. A former leader ends the pull requests
    /// that it holds. A new consumer that must search for its start position stays asleep until a
    /// job has done the search. An error of that job is reported with [`ShardEvent::NotLed`].
    ///
    /// # Errors
    /// Reading messages to find the consumer's start position has failed.
    pub fn lead_consumer(
        &mut self,
        id: ConsumerId,
        leads: bool,
        cx: &mut ShardContext<'_>,
    ) -> StoreResult<()> {
        let Some(entry) = self.consumers.get_mut(id) else { return Ok(()) };
        entry.handover = Handover::None;
        if entry.consumer.is_asleep() != leads {
            return Ok(());
        }

        let is_new = leads && entry.consumer.committed_state().is_none();
        let starts_quickly = |store| Consumer::starts_quickly(entry.consumer.config(), store);
        if is_new && !self.stream.store().free().is_some_and(starts_quickly) {
            self.consumers.push_elected(id);
            self.queue.lag(cx.backlog, cx.ready);
            return Ok(());
        }

        let start = self.successor_of(id, leads, cx)?;
        let consumer = start(self.stream.store())?;
        self.replace_consumer(id, consumer, cx);
        Ok(())
    }

    /// Starts a job for the next elected consumer of a stream that must search for its start
    /// position. Returns whether a job was started.
    pub(crate) fn spawn_start(&mut self, cx: &mut ShardContext<'_>) -> bool {
        let Some(id) = self.consumers.pop_elected() else { return false };
        let start = self.successor_of(id, true, cx);
        let search = move |store: &mut dyn Store| start?(StoreRef::Free(store));
        let (StoreState::Free(store) | StoreState::Lagging(store)) = self.store_state() else {
            self.consumers.push_elected(id);
            return false;
        };

        store.spawn(Cost::Grows, search, cx, move |entry, made, cx| {
            let led = match made {
                _ if !entry.consumers.is_elected(id) => Ok(()),
                // Another leader has chosen the start position in the meantime.
                _ if entry.consumers.get(id).is_some_and(ConsumerEntry::has_start) => {
                    entry.lead_consumer(id, true, cx)
                }
                made => made.map(|consumer| entry.replace_consumer(id, consumer, cx)),
            };
            if let Err(error) = led {
                cx.for_cluster.push(ShardEvent::NotLed(id, error));
            }
        });
        true
    }

    /// Returns the function that recreates a replica from its committed state, as leader or
    /// follower.
    fn successor_of(
        &mut self,
        id: ConsumerId,
        leads: bool,
        cx: &mut ShardContext<'_>,
    ) -> StoreResult<impl FnOnce(StoreRef<'_>) -> StoreResult<Consumer> + Send + use<>> {
        // A new leader that has lost its state goes back to the messages that it may have missed. A
        // consumer with `mem_storage` does so only on an interest stream: such a consumer loses its
        // state whenever all servers restart, and only an interest stream shows which messages the
        // consumer had already acknowledged.
        let is_interest = self.stream.config().retention == RetentionPolicy::Interest;
        let recovers_backlog = leads
            && self.consumers.get(id).is_some_and(|entry| {
                entry.has_run
                    && !entry.has_start()
                    && (is_interest || !entry.consumer.config().mem_storage)
            });
        let former = &mut self.consumers.get_mut(id).ok_or(StoreError::Closed)?.consumer;
        let created = former.created().to_timestamp();
        let state = former.committed_state().cloned();
        let encoded = former.replace_encoded(None);
        let mut store = ConsumerStore::in_memory(former.name(), former.config().clone())?;
        let same = (former.name(), former.created());
        let builder = ConsumerBuilder::new(&self.account, &self.stream, same, cx)?
            .with_role(state.is_some(), !leads);
        if let Some(state) = state.clone()
            && leads
        {
            store.force_update(state, cx.now.wall)?;
        }
        let clock_skew = self.stream.replica_status().clock_skew;
        Ok(move |mut messages: StoreRef<'_>| {
            let start = if recovers_backlog {
                let seen = StreamSequence::ZERO;
                messages.with(|it| {
                    Consumer::state_after_loss(store.config(), created, clock_skew, seen, it)
                })?
            } else {
                None
            };
            let mut consumer = builder.build(messages, store, start)?;
            consumer.replicate(state, !leads)?;
            consumer.replace_encoded(encoded);
            Ok(consumer)
        })
    }

    /// Replaces a consumer with the result of [`StreamEntry::successor_of`].
    fn replace_consumer(
        &mut self,
        id: ConsumerId,
        mut consumer: Consumer,
        cx: &mut ShardContext<'_>,
    ) {
        let Some(entry) = self.consumers.get_mut(id) else { return };
        let leads = !consumer.is_asleep();
        let is_new = consumer.committed_state().is_none();
        let (requests, pin_fields) = (entry.open_requests(), entry.consumer.pin_fields(cx.now));

        consumer.inherit_activity(&entry.consumer);
        let former = std::mem::replace(&mut entry.consumer, consumer);
        entry.handover = Handover::None;
        entry.unsent = leads.then(|| Box::new(UnsentOutput::new(entry.consumer.working_memory())));
        if former.store().state().is_ok_and(|state| state.entries() > LARGE_STATE) {
            cx.jobs.spawn_free(&self.account, former);
        }

        self.end_requests(id, requests, &pin_fields, cx);
        if leads {
            self.consumers.record_refiltered(id);
            let first_info =
                if is_new { self.consumer_info(id, InfoOptions::REQUESTED, cx) } else { None };
            if let Some(unsent) = self.consumers.get_mut(id).and_then(|entry| entry.unsent.as_mut())
            {
                unsent.first_info = first_info.map(Box::new);
            }
        }
        self.connect_consumer(id, cx);
        self.pump_consumer(id, cx);
    }

    /// Makes a consumer's leader take no further work, so that it can step down without a loss once
    /// it [is drained](ConsumerEntry::is_drained).
    pub fn drain_consumer(&mut self, id: ConsumerId, cx: &mut ShardContext<'_>) {
        if let Some(entry) = self.consumers.get_mut(id).filter(|entry| entry.serves_clients()) {
            entry.handover = Handover::Draining;
            self.subscriptions.remove_consumer(id, cx.out);
        }
    }

    /// Counts the time for which a consumer was unused on its former server towards its inactivity.
    pub fn continue_idle(&mut self, id: ConsumerId, idle: Duration, cx: &mut ShardContext<'_>) {
        self.with_consumer(id, cx, |it, turn| it.consumer.continue_idle(idle, turn.now.steady));
        self.pump_consumer(id, cx);
    }

    /// Undoes [`StreamEntry::drain_consumer`], because no other server takes over.
    pub fn resume_consumer(&mut self, id: ConsumerId, cx: &mut ShardContext<'_>) {
        if let Some(entry) = self.consumers.get_mut(id)
            && entry.handover == Handover::Draining
        {
            entry.handover = Handover::None;
            self.connect_consumer(id, cx);
            self.pump_consumer(id, cx);
        }
    }

    /// Ends a former leader's pull requests once the consumer has a leader, so that their owners or
    /// clients repeat them. `pin_fields` are header lines about the former leader's pinned client.
    pub fn end_requests(
        &self,
        id: ConsumerId,
        requests: Vec<OpenPull>,
        pin_fields: &str,
        cx: &mut ShardContext<'_>,
    ) {
        for request in requests {
            self.pass_on(id, UnservedRequest::interrupted_pull(request, pin_fields), cx);
        }
    }

    /// Passes a request to the cluster, which keeps it until the consumer has a leader.
    pub(super) fn pass_on(
        &self,
        id: ConsumerId,
        request: UnservedRequest,
        cx: &mut ShardContext<'_>,
    ) {
        let Some(entry) = self.consumers.get(id) else { return };
        let name = entry.name().to_owned();
        cx.for_cluster.push(ShardEvent::Unserved(self.key(), name, Box::new(request)));
    }

    /// Writes a replica's configuration to its directory, if its stream has interest or work-queue
    /// retention. This server reads the configuration from the meta group. But a Go server that
    /// takes over the directory reads the configuration from the directory before it hears from the
    /// meta group, and would empty an interest stream that seems to have no consumers.
    pub(crate) fn store_replica_config(&mut self, id: ConsumerId, cx: &mut ShardContext<'_>) {
        if !self.stream.removes_acknowledged()
            || self.stream.config().storage != StorageType::File
            || !self.consumers.get(id).is_some_and(|entry| entry.consumer.is_replica())
        {
            return;
        }

        let Some(files) = self.files_of(id, cx) else { return };
        match files.open_updated().map(|mut store| store.start_stop(cx.now.wall)) {
            Ok(None) => {}
            // No reply waits for this write.
            Ok(Some(write)) => {
                self.saving.record_write(id, &write);
                cx.jobs.spawn(JobClass::Sync, "", move || drop(write.run()), |_, (), _, _| {});
            }
            Err(error) => {
                cx.out.log(
                    Level::Warn,
                    &format!("Could not write consumer '{}': {error}", files.name),
                );
            }
        }
    }

    fn files_of(&mut self, id: ConsumerId, cx: &ShardContext<'_>) -> Option<ConsumerFiles> {
        let consumer = &self.consumers.get(id)?.consumer;
        let (name, config) = (consumer.name().to_owned(), consumer.config().clone());
        Some(self.consumer_files((&name, consumer.created()), config, cx))
    }

    /// Applies the operations of a committed entry to a consumer.
    pub fn apply_to_consumer(
        &mut self,
        id: ConsumerId,
        ops: &[ConsumerOp],
        cx: &mut ShardContext<'_>,
    ) {
        let Some(entry) = self.consumers.get_mut(id) else { return };

        let before = entry.consumer.recorded_position();
        let mut acknowledged = Vec::new();
        let mut moved = false;
        for op in ops {
            acknowledged.extend(entry.consumer.apply_committed(op, cx.now));
            entry.consumer.record_activity(op, cx.now);
            moved |= matches!(op, ConsumerOp::Skip(_) | ConsumerOp::Reset(..));
            // Operations on pull requests do not count as this leader's proposals, because a
            // follower that runs the Go server may forward the end of a pull request.
            let is_own = !matches!(op, ConsumerOp::PullAdded(_) | ConsumerOp::PullRemoved(_));
            if let Some(unsent) = entry.unsent.as_mut()
                && is_own
            {
                unsent.committed += 1;
            }
        }
        // `last_per_subject` skips superseded messages that are older than the consumer, without
        // acknowledging them. Let the retention scan check the skipped range.
        if entry.consumer.config().deliver_policy == DeliverPolicy::LastPerSubject
            && let after = entry.consumer.recorded_position()
            && after > before.next()
            && self.stream.may_precede(self.stream.state().first_time, entry.created())
        {
            self.stream.request_review(before.next(), after);
        }
        if moved {
            self.review_for_consumer(id);
        }

        // Every replica applies the acknowledgement; the stream's leader proposes the removal.
        self.stream.record_finished(&acknowledged);
        if self.stream.leads() {
            let runs = acknowledged.chunk_by(|before, after| before.next() == *after);
            let mut runs = runs.filter_map(|run| Some((*run.first()?, *run.last()?)));
            // One acknowledgement of policy `all` may cover many ranges of sequences. Release at
            // most one range per operation now, and queue the rest.
            for (first, last) in runs.by_ref().take(ops.len()) {
                self.release_acked(first, last, cx);
            }
            for (first, last) in runs {
                self.queue.push_release(Release::acked(first, last), cx.backlog, cx.ready);
            }
        }
        self.pump_consumer(id, cx);
    }

    /// Requests a retention scan (the search for messages that no consumer needs) after a consumer
    /// has skipped messages without acknowledging each of them.
    fn review_for_consumer(&mut self, id: ConsumerId) {
        let Some(entry) = self.consumers.get(id) else { return };
        let delivered = entry.consumer.committed_state().map(|state| state.delivered.stream);
        self.stream.request_review(StreamSequence::ZERO, delivered.unwrap_or_default());
    }

    /// Restores a consumer's state from a snapshot.
    ///
    /// # Errors
    /// The snapshot could not be decoded, or its state is inconsistent.
    pub fn restore_consumer_state(
        &mut self,
        id: ConsumerId,
        decoded: DecodedState,
        cx: &mut ShardContext<'_>,
    ) -> StoreResult<()> {
        let entry = self.consumers.get_mut(id).ok_or(StoreError::Closed)?;
        entry.consumer.restore_snapshot(decoded.state?, decoded.written, cx.now)?;
        self.review_for_consumer(id);
        Ok(())
    }

    /// Whether no client would notice if a consumer's proposals were committed a little later.
    /// Clients do notice proposals that remove messages from the stream.
    pub fn proposals_can_wait(&self, id: ConsumerId) -> bool {
        self.consumers.get(id).is_some_and(|entry| {
            entry.unsent.as_deref().is_some_and(UnsentOutput::can_wait)
                && !self.stream.removes_acknowledged()
        })
    }

    /// Whether a work queue may defer the removals that follow from a consumer's proposals.
    /// Deferring is not allowed if a confirmation depends on a removal.
    pub fn removals_can_wait(&self, id: ConsumerId) -> bool {
        self.stream.config().retention == RetentionPolicy::WorkQueue
            && self.consumers.get(id).is_some_and(|entry| {
                entry.unsent.as_deref().is_some_and(|unsent| !unsent.has_confirmation())
            })
    }

    /// Returns whether the local stream replica has not yet received messages whose subjects a
    /// consumer must know. These are the pending messages of a consumer that keeps order per key,
    /// or the initial messages of `last_per_subject`.
    pub fn lacks_subjects(&self, id: ConsumerId) -> bool {
        let Some(entry) = self.consumers.get(id) else { return false };
        let Some(state) = entry.consumer.committed_state() else { return false };
        let has_keys = entry.consumer.config().has_keys();
        let pending =
            if has_keys { state.pending.last_key_value().map(|(last, _)| *last) } else { None };
        let pending = pending.max(state.reopened.last());
        pending.max(state.last_initial()) > Some(self.stream.last_sequence())
    }

    /// Starts a job that writes the state of a replica to the consumer's own files, and then runs
    /// `after_write`; [`ShardEvent::Saved`] follows with `mark`. Returns `false` while the maximum
    /// number of such jobs is running.
    pub fn save_consumer(
        &mut self,
        id: ConsumerId,
        mark: GroupId,
        after_write: impl FnOnce() -> StoreResult<()> + Send + 'static,
        cx: &mut ShardContext<'_>,
    ) -> bool {
        self.saving.has_room_for(id)
            && self.spawn_save(id, None, after_write, cx, move |_, saved, cx| {
                cx.for_cluster.push(ShardEvent::Saved(mark, saved.is_ok()));
            })
    }

    /// Starts the job of [`StateWrites::begin`](super::state_writes::StateWrites::begin). Returns
    /// `false` if the consumer is gone.
    fn spawn_save(
        &mut self,
        id: ConsumerId,
        former: Option<Consumer>,
        after_write: impl FnOnce() -> StoreResult<()> + Send + 'static,
        cx: &mut ShardContext<'_>,
        done: impl FnOnce(Option<&mut StreamEntry>, StoreResult<ConsumerStore>, &mut ShardContext<'_>)
        + Send
        + 'static,
    ) -> bool {
        let Some((files, entry)) = self.files_of(id, cx).zip(self.consumers.get_mut(id)) else {
            return false;
        };
        self.sync.flush_order.before_state(&mut self.stream);
        let (class, save) =
            self.saving.begin((id, &mut entry.consumer), files, former, after_write, cx.now);
        let job = Job::for_stream(self.id, class, save, move |mut entry, saved, cx| {
            if let Some(entry) = &mut entry {
                entry.saving.end(id);
            }
            done(entry, saved, cx);
        });
        cx.jobs.push(&self.account, job);
        true
    }

    /// Whether a job is writing the files of this consumer, or of any consumer of this stream.
    pub fn is_saving(&self, id: AssetId) -> bool {
        self.saving.is_saving(id)
    }

    /// Drops the consumer files that a conversion's job has reopened, if the assignment has not
    /// used them.
    pub(crate) fn forget_saved(&mut self) {
        self.saving.forget_result();
    }

    /// Converts a consumer that is in no RAFT group into a follower replica or an unreplicated
    /// consumer. The consumer keeps its state; clients with pull requests are told to pull again. A
    /// job writes the state to the files, and then runs `after_write`. [`ShardEvent::Ready`] then
    /// follows, and the assignment must be carried out again.
    ///
    /// # Errors
    /// The consumer's files cannot be read or written.
    pub fn convert_consumer(
        &mut self,
        id: ConsumerId,
        is_replica: bool,
        after_write: impl FnOnce() -> StoreResult<()> + Send + 'static,
        cx: &mut ShardContext<'_>,
    ) -> Poll<StoreResult<()>> {
        if self.consumers.get(id).is_some_and(|entry| entry.unsent.is_some()) {
            self.lead_consumer(id, false, cx)?;
        }

        let entry = self.consumers.get_mut(id).ok_or(StoreError::Closed)?;
        let is_asleep = entry.consumer.is_asleep();
        if let Some(store) = self.saving.take_result(id).transpose()? {
            entry.handover = Handover::None;
            if is_replica {
                cx.jobs.spawn_free(&self.account, store);
            } else {
                let former = self.restart_consumer(id, store, false, cx)?;
                cx.jobs.spawn_free(&self.account, former);
            }
            return Poll::Ready(Ok(()));
        }
        if is_asleep == is_replica && entry.handover != Handover::Unsaved {
            return Poll::Ready(Ok(()));
        }

        let responses = std::mem::take(&mut entry.responses);
        let confirmations = entry.consumer.take_confirmations();
        let mut former = None;
        if !is_asleep {
            let consumer = &entry.consumer;
            let store = ConsumerStore::in_memory(consumer.name(), consumer.config().clone())?;
            entry.handover = Handover::Unsaved;
            former = Some(self.restart_consumer(id, store, true, cx)?);
        }

        self.spawn_save(id, former, after_write, cx, move |entry, saved, cx| {
            let failed = saved.as_ref().err().map(ToString::to_string);
            let Some(entry) = entry else {
                return responses.into_iter().for_each(|it| it.send(failed.as_deref(), cx.out));
            };
            entry.release(responses, failed.as_deref(), cx);
            if saved.is_ok() {
                for reply in confirmations {
                    cx.out.send(&entry.account, entry.id.client(), Outgoing::answer(&reply, b""));
                }
            }
            entry.saving.keep_result(id, saved);
            cx.for_cluster.push(ShardEvent::Ready(entry.key()));
        });
        Poll::Pending
    }

    /// Replaces a consumer with a new consumer on `store`, and returns the old consumer. A replica
    /// takes over the old consumer's state.
    fn restart_consumer(
        &mut self,
        id: ConsumerId,
        store: ConsumerStore,
        is_replica: bool,
        cx: &mut ShardContext<'_>,
    ) -> StoreResult<Consumer> {
        let current = &mut self.consumers.get_mut(id).ok_or(StoreError::Closed)?.consumer;
        let state = is_replica.then(|| current.store().state().cloned()).transpose()?;
        let same = (current.name(), current.created());
        let builder = ConsumerBuilder::new(&self.account, &self.stream, same, cx)?
            .with_role(store.has_state(), is_replica);
        let former = std::mem::replace(current, builder.build(self.stream.store(), store, state)?);
        self.connect_consumer(id, cx);
        if is_replica {
            self.end_requests(id, former.waiting_requests(), &former.pin_fields(cx.now), cx);
        }
        self.pump_consumer(id, cx);
        Ok(former)
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::ConsumerId;
    use crate::shard::tests::backlogs::{EXPLICIT, IN_MEMORY, MAX_STEPS, MESSAGES};
    use crate::shard::tests::*;
    use jetstream_api::types::{ConsumerSequence, StreamSequence};
    use jetstream_consumer::ConsumerOp;
    use jetstream_consumer::store::codec;
    use jetstream_util::work_counter;

    /// Returns a consumer that has just gained replicas and leads them, and whose messages are all
    /// pending.
    fn scaled_up(before_election: impl FnOnce(&mut Bench, ConsumerId)) -> (Bench, ConsumerId) {
        let mut bench = Bench::new().with_backlog(IN_MEMORY, EXPLICIT, 2);
        assert_eq!(bench.pull_all().len(), MESSAGES);
        let id =
            bench.engine.consumer_to_reset("$G", b"$JS.API.CONSUMER.RESET.s.c").expect("it runs");
        while bench
            .engine
            .with_stream(id, bench.now, &mut bench.world, |it, cx| {
                it.convert_consumer(id, true, || Ok(()), cx)
            })
            .expect("it runs")
            .map(|saved| saved.expect("saved"))
            .is_pending()
        {
            bench.settle();
        }
        before_election(&mut bench, id);
        bench
            .engine
            .with_stream(id, bench.now, &mut bench.world, |it, cx| it.lead_consumer(id, true, cx))
            .expect("it runs")
            .expect("it starts");
        (bench, id)
    }

    #[test]
    #[ignore = "long"]
    fn the_state_of_a_consumer_that_scales_up_is_encoded_in_a_background_task() {
        let (mut bench, id) = scaled_up(|_, _| ());
        let (taken, state) = work_counter::of(|| {
            bench.engine.consumer_mut(id).and_then(|it| it.encode_state(bench.now))
        });
        assert!(taken <= MAX_STEPS, "{taken} steps");
        assert_eq!(codec::decode(&state.expect("a state")).expect("sound").pending.len(), MESSAGES);
    }

    #[test]
    fn consumer_state_that_changes_before_the_election_is_encoded_again() {
        let (mut bench, id) = scaled_up(|bench, id| {
            let (consumer, stream) = (ConsumerSequence::new(1), StreamSequence::new(1));
            let acked = [ConsumerOp::Acked { consumer, stream }];
            bench
                .engine
                .with_stream(id, bench.now, &mut bench.world, |it, cx| {
                    it.apply_to_consumer(id, &acked, cx)
                })
                .expect("it runs");
        });
        let state = bench
            .engine
            .consumer_mut(id)
            .and_then(|it| it.encode_state(bench.now))
            .expect("a state");
        assert_eq!(codec::decode(&state).expect("sound").pending.len(), MESSAGES - 1);
    }
}
