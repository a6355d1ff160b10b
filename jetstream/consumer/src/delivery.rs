//! Selecting the next message and delivering it.
//!
//! A message is counted as delivered only once it is certain to be sent, so nothing ever has to be
//! rolled back.

use super::key_routing::Route;
use super::mode::Mode;
use super::passes::MAX_CHECKED_PER_TURN;
use super::pull_state::Backlog;
use super::push_state::PushState;
use super::readiness::Readiness;
use super::slow_read::{MAX_SEARCHED_PER_TURN, Reading};
use super::wait_queue::RemainingBatch;
use super::workers::WorkerId;
use super::{Consumer, ConsumerEffect, Delivery, Turn};
use bytes::{Bytes, BytesMut};
use jetstream_api::config::{AckPolicy, RetentionPolicy};
use jetstream_api::consumer::pull_status::PIN_ID;
use jetstream_api::failure::Failure;
use jetstream_api::headers;
use jetstream_api::types::{ConsumerSequence, StreamSequence};
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_store::lease::StoreRef;
use jetstream_store::message::StoredMessage;
use jetstream_store::read_budget::ALLOWANCE;
use jetstream_store::{Lookup, Search, Store};
use jetstream_util::time::{Instant, Now};
use jetstream_util::work_counter;
use std::time::Duration;

/// How often a consumer checks a receiver that is backed up.
const RECEIVER_CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// The size of the buffer that the reply subjects of one call share, to save allocations.
const REPLY_BUFFER_LEN: usize = 2048;

/// How much may be delivered in one call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Budget {
    /// The maximum number of messages.
    pub messages: usize,
    /// Bytes of subjects, headers and payloads; the last message may exceed this limit.
    pub bytes: usize,
}

impl Budget {
    /// The budget of a replicated consumer, for which each call costs an fsync on a quorum. The
    /// budget covers the 500 messages that clients pull by default.
    pub const REPLICATED: Budget = Budget { messages: 512, bytes: 256 << 10 };
}

impl Default for Budget {
    /// Returns a budget that is large enough to make a write to a socket worthwhile.
    fn default() -> Self {
        Budget { messages: 256, bytes: 256 << 10 }
    }
}

/// The messages and bytes that one call of [`Consumer::deliver`] has delivered.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DeliveryTotals {
    /// The number of messages.
    pub messages: usize,
    /// Bytes of subjects, headers and payloads.
    pub bytes: usize,
}

/// The remaining budget for the lookups of one call.
pub(super) struct Allowance {
    /// For [`Store::search_next`].
    pub(super) search: u64,
    /// For [`jetstream_store::read_budget::quickly`].
    pub(super) quick: u64,
    /// The number of messages that may still be skipped because they are given up or have been
    /// removed.
    passed: usize,
    /// The number of other keys' messages that the search of the backlogs may still pass.
    pub(super) scanned: usize,
    /// Whether the account has working memory for further pending messages.
    has_memory: bool,
}

impl Allowance {
    /// Counts a skipped message.
    fn pass(&mut self) -> Result<(), Stall> {
        work_counter::count(1);
        self.passed = self.passed.checked_sub(1).ok_or(Stall::Searching)?;
        Ok(())
    }
}

/// Where a message comes from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Origin {
    Stream,
    SkipList,
    Redelivery,
    /// The message has waited for its key or its worker, or is redelivered on request.
    Held,
    /// The message was left in the stream, in the backlog with this index.
    Backlog(usize),
}

/// A message that can be delivered.
pub(super) struct Candidate {
    pub(super) message: StoredMessage,
    /// The delivery count that the message will have.
    pub(super) count: u64,
    pub(super) origin: Origin,
}

/// The reason why nothing can be delivered now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Stall {
    /// There is no message, or no receiver.
    Idle,
    /// Too many messages are not acknowledged.
    MaxAckPending,
    /// The rate limit or replay pace delays the message.
    Paced,
    /// The message is not durable yet. If the message were delivered and then lost in a crash,
    /// another message would get the same sequence and count as delivered.
    NotDurable,
    /// The search for the next message goes on in the next call.
    Searching,
    /// The stream could not be read, or the receiver was backed up. A timer tries again.
    Unreadable,
    /// The receiver of the next pull request is backed up, or the account's working memory is full.
    BackedUp,
}

impl Consumer {
    /// Delivers as many messages as possible within a budget. If the budget is exhausted,
    /// [`Consumer::is_ready`] stays true.
    pub fn deliver(&mut self, turn: &mut Turn<'_>, budget: Budget) -> DeliveryTotals {
        let mut delivered = DeliveryTotals::default();
        self.readiness.begin_delivery();
        if !self.is_ready() {
            return delivered;
        }
        // With affinity, a receiver that is backed up delays only its own keys.
        let receiver = self.mode.next_receiver().filter(|_| self.subjects.affinity().is_none());
        if receiver.is_some_and(|subject| turn.interest.is_backed_up(subject)) {
            self.wait_for_receiver(turn);
            return delivered;
        }

        self.save_missed_before_delivery(turn);
        let mut replies = BytesMut::new();
        let mut allowance = Allowance {
            search: MAX_SEARCHED_PER_TURN,
            quick: ALLOWANCE,
            passed: MAX_CHECKED_PER_TURN,
            scanned: MAX_CHECKED_PER_TURN,
            has_memory: self.charges.admits_pending(self.working_memory()),
        };
        if let Some(letters) = &mut self.dead_letters {
            // If the driver has not taken over the slow load of a dead letter, the load runs
            // inline.
            letters.take_slow_read();
        }
        while delivered.messages < budget.messages && delivered.bytes < budget.bytes {
            match self.deliver_next(turn, &mut replies, &mut allowance) {
                Ok(bytes) => {
                    delivered.messages += 1;
                    delivered.bytes = delivered.bytes.saturating_add(bytes);
                }
                Err(stall) => {
                    let stall = self.refine_stall(stall, turn, &allowance);
                    self.stall(turn, stall);
                    break;
                }
            }
        }

        self.record_read_ahead(turn.visible);
        self.publish_dead_letters(turn);
        self.check_invariants();
        delivered
    }

    /// Pauses delivery briefly for backpressure. The messages stay in the stream, where they cost
    /// no memory.
    fn wait_for_receiver(&mut self, turn: &mut Turn<'_>) {
        self.readiness = Readiness::Idle;
        if self.reading.deadline().is_none() {
            self.reading =
                Reading::BackedUpUntil(turn.now.steady.saturating_add(RECEIVER_CHECK_INTERVAL));
        }
        // Clear the pacing deadline, which would otherwise stay due for the whole pause.
        self.pacer.clear_held();
        self.publish_dead_letters(turn);
    }

    /// Whether any client could receive a message now.
    pub(super) fn can_deliver(&self) -> bool {
        if self.pause.is_paused() {
            return false;
        }
        match &self.mode {
            Mode::Push(push) => push.can_deliver() && !self.awaits_durable(),
            Mode::Pull(pull) => !pull.waiting().is_empty(),
        }
    }

    fn deliver_next(
        &mut self,
        turn: &mut Turn<'_>,
        replies: &mut BytesMut,
        allowance: &mut Allowance,
    ) -> Result<usize, Stall> {
        if !self.can_deliver() {
            // A backlog without further messages must end, so that the ack floor can pass it.
            if self.progress.ahead().is_some() && self.reading.deadline().is_none() {
                self.next_of_backlogs(turn, allowance)?;
            }
            return Err(Stall::Idle);
        }
        if self.reading.deadline().is_some() {
            return Err(Stall::Unreadable);
        }

        let candidate = self.next_candidate(turn, allowance)?;
        let sequence = candidate.message.sequence();
        if sequence > turn.visible {
            return Err(Stall::NotDurable);
        }

        let mut route = Route::default();
        if self.subjects.is_in_use() || self.progress.ahead().is_some() {
            // A message that is put aside counts against the budget, so that passing many messages
            // takes many short turns.
            let Some(chosen) = self.route(&candidate, turn)? else {
                return Ok(candidate.message.payload().len());
            };
            route = chosen;
        }

        let is_first = candidate.origin != Origin::Redelivery;
        let left = self.num_pending().saturating_sub(u64::from(is_first));
        let info = jetstream_api::consumer::subjects::AckInfo {
            deliveries: candidate.count,
            stream: sequence.get(),
            consumer: self.progress.next_consumer().get(),
            timestamp: u64::try_from(candidate.message.timestamp().nanos()).unwrap_or(0),
            pending: left,
        };
        let is_marked =
            candidate.count == 1 && self.mode.push().is_some_and(PushState::has_new_epoch);
        let reply = ack_reply(self.outbox.names().ack_prefix(), &info, is_marked, replies);

        let headers_only = self.config().headers_only;
        let mut header = headers_only.then(|| {
            let mut header = candidate.message.header().to_vec();
            let size = candidate.message.payload().len();
            headers::append(&mut header, headers::MESSAGE_SIZE, &size.to_string());
            Bytes::from(header)
        });
        let payload_len = if headers_only { 0 } else { candidate.message.payload().len() };
        let header_len = header.as_ref().map_or(candidate.message.header().len(), Bytes::len);
        let content_len = reply.len() + header_len + payload_len;
        let size = candidate.message.subject().len() + content_len;

        if !self.pacer.admit(&candidate.message, size as u64, turn.now.steady) {
            return Err(Stall::Paced);
        }

        let mut served = None;
        let to = match &self.mode {
            Mode::Push(push) => push.subject().clone(),
            Mode::Pull(_) => {
                let min_pending = left.saturating_add(1);
                let backlog = Backlog::new(min_pending, self.progress.pending().len());
                let (pull, mut cx) = self.pull_with_context().ok_or(Stall::Idle)?;
                let selected = pull.select_request(turn, size, backlog, route.worker, &mut cx)?;
                if let Some(id) = selected.pin_id {
                    let stored = header.as_deref().unwrap_or(candidate.message.header());
                    let mut pinned = stored.to_vec();
                    headers::append(&mut pinned, PIN_ID, &id);
                    header = Some(Bytes::from(pinned));
                }
                let to = selected.served.reply.clone();
                served = Some(selected.served);
                self.progress.set_receiver(sequence, selected.receiver);
                to
            }
        };

        // Nothing can stall from here on, so the delivery is counted.
        let flow_len = to.len() + content_len;
        let message = candidate.message;
        if let Some((order, key)) = self.subjects.order_mut().zip(route.key) {
            order.delivered(sequence, key, route.worker.unwrap_or(WorkerId::UNKNOWN));
            if candidate.count > 1 {
                order.blockers_mut().record_failure(sequence, message.subject(), turn.now.steady);
            }
        }
        let delivery = Delivery { to, reply, header, headers_only, message, size };
        self.commit(sequence, candidate.count, candidate.origin, turn.now);
        self.outbox.push(ConsumerEffect::Deliver(delivery));
        self.after_delivery(served, flow_len, turn.now.steady);
        Ok(size)
    }

    /// Advances past a message. Returns the consumer sequence of its delivery.
    pub(super) fn advance(&mut self, sequence: StreamSequence, origin: Origin) -> ConsumerSequence {
        match origin {
            Origin::Held => {}
            Origin::Redelivery => {
                self.redelivery.remove(sequence);
                self.progress.record_redelivery(sequence);
                self.diagnostics
                    .get_or_create()
                    .failures
                    .count(Failure::Redelivery, self.recorder.config());
            }
            Origin::SkipList => {
                self.num_pending.decrement();
                self.progress.continue_after(sequence);
                self.skip_list.remove(
                    sequence,
                    &mut self.progress,
                    self.retention,
                    &mut self.outbox,
                );
            }
            Origin::Stream => self.pass_in_stream(sequence),
            Origin::Backlog(index) => {
                self.progress.count_in_backlog(index, -1);
                self.progress.continue_backlog(index, sequence.next());
            }
        }

        let consumer = self.progress.take_consumer_sequence();
        if self.progress.ahead().is_some() && matches!(origin, Origin::Stream | Origin::Backlog(_))
        {
            self.progress.reopen(sequence, consumer);
            self.recorder.record_taken(consumer, sequence, &mut self.outbox);
        }
        consumer
    }

    /// Moves past the next matching message of the stream.
    pub(super) fn pass_in_stream(&mut self, sequence: StreamSequence) {
        if self.retention == RetentionPolicy::WorkQueue {
            self.recorder.include_in_run(sequence, &mut self.outbox);
        }
        self.num_pending.decrement();
        self.progress.continue_after(sequence);
    }

    /// Counts a delivery.
    fn commit(&mut self, sequence: StreamSequence, count: u64, origin: Origin, now: Now) {
        let consumer = self.advance(sequence, origin);
        self.recorder.record_delivered(consumer, sequence, count, now.wall, now, &mut self.outbox);
        if self.config().ack_policy == AckPolicy::None {
            self.progress.acknowledge_on_delivery(consumer, sequence);
            self.outbox.release(self.retention, sequence, sequence);
        } else {
            self.progress.track(sequence, consumer, now.wall);
            self.ack_timer.expect_ack(sequence, now.steady, &self.progress, self.recorder.config());
        }
    }

    /// Updates flow control, heartbeats, the pull request and the activity time after a delivery.
    fn after_delivery(&mut self, served: Option<RemainingBatch>, bytes: usize, now: Instant) {
        let wants_acks =
            self.config().ack_policy == AckPolicy::FlowControl && self.is_at_max_ack_pending();
        match &mut self.mode {
            Mode::Push(push) => {
                if push.count_sent(bytes, wants_acks) {
                    push.send_flow_control(&mut self.random, &mut self.outbox);
                }
                push.restart_heartbeat(self.recorder.config(), now);
            }
            Mode::Pull(pull) => {
                pull.record_use(now);
                if let Some(served) = served {
                    served.send_completion(&mut self.outbox);
                }
            }
        }
    }

    /// Returns the next message to deliver. In order of precedence, that is a redelivery, a
    /// released held message, or the next message of a backlog, of the skip list or of the stream.
    fn next_candidate(
        &mut self,
        turn: &mut Turn<'_>,
        allowance: &mut Allowance,
    ) -> Result<Candidate, Stall> {
        if let Some(candidate) = self.next_redelivery(turn, allowance)? {
            return Ok(candidate);
        }

        // Redeliveries are already pending, so the limit applies only to the other kinds of
        // messages.
        if self.is_at_max_ack_pending() {
            return Err(Stall::MaxAckPending);
        }

        while let Some(sequence) = self.next_released(turn) {
            let loaded = self.reading.load(&mut turn.store, sequence, &mut allowance.quick);
            match loaded.ok_or(Stall::Searching)? {
                Ok(Some(message)) if self.subjects.is_held(sequence, &self.progress) => {
                    return Ok(Candidate { message, count: 1, origin: Origin::Held });
                }
                Ok(Some(message)) => {
                    let count = self.progress.next_count(sequence);
                    return Ok(Candidate { message, count, origin: Origin::Redelivery });
                }
                Ok(None) => {
                    self.terminate_gone(turn, sequence, super::acks::UNACKED_DELETED);
                    allowance.pass()?;
                }
                Err(error) => return Err(self.lookup_failed(&error, &turn.store)),
            }
        }

        // The memory limit does not apply to the released messages above. They are already pending,
        // and their acknowledgements free memory.
        if !allowance.has_memory && !self.caught_up {
            if self.charges.begin_wait() {
                self.mode.report_lack_of_memory(&mut self.outbox);
            }
            return Err(Stall::BackedUp);
        }

        if self.progress.ahead().is_some()
            && let Some(candidate) = self.next_of_backlogs(turn, allowance)?
        {
            return Ok(candidate);
        }

        while let Some(list) = self.skip_list.get() {
            let Some(sequence) = list.sequences().next() else {
                // The skip list is not built yet. Limit it to the stream's current last sequence
                // instead of waiting for messages that may never arrive. A shorter list is safe,
                // because the consumer then skips fewer messages.
                self.skip_list.limit_to(turn.store.fast_state().last_seq);
                self.recount(turn);
                return Err(Stall::Searching);
            };
            let loaded = self.reading.load(&mut turn.store, sequence, &mut allowance.quick);
            match loaded.ok_or(Stall::Searching)? {
                Ok(Some(message)) => {
                    return Ok(Candidate { message, count: 1, origin: Origin::SkipList });
                }
                Ok(None) => {
                    // This message has been removed since; the other listed messages remain.
                    self.skip_list.remove(
                        sequence,
                        &mut self.progress,
                        self.retention,
                        &mut self.outbox,
                    );
                    allowance.pass()?;
                }
                Err(error) => return Err(self.lookup_failed(&error, &turn.store)),
            }
        }

        let filter = &self.filter;
        let start = self.progress.next_stream();
        let search =
            |store: &mut dyn Store| store.search_next(filter, start, &mut allowance.search);
        let found = turn.store.with(|store| {
            self.reading.look_up(store, &mut allowance.quick, (filter, start), search)
        });
        match found.ok_or(Stall::Searching)? {
            Ok(Search::Ended(Lookup::Found(message))) => {
                Ok(Candidate { message, count: 1, origin: Origin::Stream })
            }
            Ok(Search::Paused(next)) => {
                self.progress.skip_to(next);
                Err(Stall::Searching)
            }
            Ok(Search::Ended(Lookup::Exhausted(last))) => {
                self.progress.skip_to(last.next());
                self.caught_up = true;
                let last = turn.store.fast_state().last_seq;
                if self.progress.next_stream() > last {
                    self.num_pending.reached_end(last);
                }
                Err(Stall::Idle)
            }
            Err(error) => Err(self.lookup_failed(&error, &turn.store)),
        }
    }

    /// Returns the next message that is due for redelivery and may be delivered.
    fn next_redelivery(
        &mut self,
        turn: &mut Turn<'_>,
        allowance: &mut Allowance,
    ) -> Result<Option<Candidate>, Stall> {
        // Finish the pass before delivering. Otherwise, a message could be sent to the new deliver
        // subject, and then be queued a second time when the pass reaches the message.
        if self.passes.is_redelivering() || self.redelivery.has_stale() {
            self.continue_passes(turn);
            return Err(Stall::Searching);
        }

        while let Some(sequence) = self.redelivery.front() {
            if sequence > turn.visible {
                // An earlier leader has delivered the message, but this server's replica of the
                // stream does not have it yet.
                return Err(Stall::NotDurable);
            }

            let count = self.progress.next_count(sequence);
            if self.gave_up_redelivery(sequence, count, turn.now) || self.subjects.requeue(sequence)
            {
                self.redelivery.remove(sequence);
                allowance.pass()?;
                continue;
            }

            let loaded = self.reading.load(&mut turn.store, sequence, &mut allowance.quick);
            match loaded.ok_or(Stall::Searching)? {
                Ok(Some(message)) => {
                    return Ok(Some(Candidate { message, count, origin: Origin::Redelivery }));
                }
                Err(error) => {
                    // A remote message keeps its place. Any other message stays pending, and is
                    // retried when its ack wait expires.
                    if !matches!(error, StoreError::Remote(_)) {
                        self.redelivery.pop();
                    }
                    return Err(self.lookup_failed(&error, &turn.store));
                }
                Ok(None) => {
                    self.redelivery.pop();
                    self.terminate_gone(turn, sequence, super::acks::UNACKED_DELETED);
                    allowance.pass()?;
                }
            }
        }
        Ok(None)
    }

    pub(super) fn lookup_failed(&mut self, error: &StoreError, store: &StoreRef<'_>) -> Stall {
        if let StoreError::Remote(error) = error {
            self.reading = Reading::awaiting(error);
            return Stall::Unreadable;
        }
        if store.lost().is_some() {
            // The store has lost messages, so wait until they have been repaired from another
            // replica.
            return Stall::NotDurable;
        }
        let text = format!(
            "Received an error looking up message for consumer '{}': {error}",
            self.outbox.label()
        );
        self.outbox.push(ConsumerEffect::Error(text));
        self.reading = Reading::Failed;
        Stall::Unreadable
    }

    /// Stops delivering until the cause of the stall changes.
    fn stall(&mut self, turn: &mut Turn<'_>, stall: Stall) {
        if stall == Stall::Searching {
            return;
        }
        if stall == Stall::BackedUp {
            return self.wait_for_receiver(turn);
        }
        if stall == Stall::NotDurable {
            self.readiness = Readiness::AwaitsCommit;
            return;
        }

        self.readiness = Readiness::Idle;
        if let Mode::Pull(pull) = &mut self.mode {
            pull.set_unreadable(stall == Stall::Unreadable);
        }
        if matches!(stall, Stall::Paced | Stall::Unreadable) {
            return;
        }
        self.pacer.stalled_at(self.progress.next_stream());

        if let Mode::Pull(pull) = &mut self.mode {
            // `no_wait` requests end here, unless the consumer only waits for acknowledgements.
            let ends = stall != Stall::MaxAckPending && pull.reach_end(turn.now.steady);
            let is_due = pull.next_check().is_some_and(|deadline| deadline <= turn.now.steady);
            if ends || is_due {
                self.check_waiting(turn.interest, turn.now.steady, stall != Stall::MaxAckPending);
            }
        }
    }
}

/// Builds the reply subject of a delivery in a shared buffer. For `is_marked`, see
/// [`Consumer::follow_epoch`].
#[inline]
fn ack_reply(
    prefix: &str,
    info: &jetstream_api::consumer::subjects::AckInfo,
    is_marked: bool,
    buffer: &mut BytesMut,
) -> Bytes {
    // Five numbers of at most 20 digits, and dots.
    let needed = prefix.len() + 5 * 21;
    if buffer.capacity() < needed {
        // The first buffer fits exactly one subject, since a call may deliver only one message.
        let is_first = buffer.capacity() == 0;
        let len = if is_first { needed } else { REPLY_BUFFER_LEN.max(needed) };
        *buffer = BytesMut::with_capacity(len);
    }
    buffer.extend_from_slice(prefix.as_bytes());
    if is_marked {
        buffer.extend_from_slice(b"0");
    }
    info.write(buffer);
    buffer.split().freeze()
}

/// Loads a message that the stream has stored earlier. Returns `None` if the message has been
/// removed permanently.
pub(super) fn load_known(
    store: &mut dyn Store,
    sequence: StreamSequence,
) -> StoreResult<Option<StoredMessage>> {
    match store.load_unless_lost(sequence)? {
        // This server's replica of the stream is behind.
        None if sequence > store.fast_state().last_seq => Err(StoreError::Eof),
        found => Ok(found),
    }
}
