//! Messages whose acknowledgement is awaited, and when they are delivered again.

use super::acks::DELETED_BY_LIMITS;
use super::advisory::Event;
use super::pending_scan::{MAX_CHECKED_PER_TURN, Pass};
use super::{Consumer, Turn};
use crate::store::pending_map::{NEVER_DELIVERED, moved};
use jetstream_api::failure::Failure;
use jetstream_api::types::{SequencePair, StreamSequence};
use jetstream_store::limits::limit;
use jetstream_util::time::Timestamp;
use jetstream_util::work_counter;
use std::time::Duration;

/// Ack deadlines are delayed by this much, so that many expire together.
const GRANULARITY: Duration = Duration::from_millis(1);
/// The estimated time to check one pending message. With many pending messages, checks run less
/// often than every millisecond.
const COST_OF_LOOKING: Duration = Duration::from_nanos(100);
/// An ack floor this far behind the stream's first message is corrected.
const FLOOR_DRIFT: u64 = 50;

impl Consumer {
    /// Returns how long to wait for the acknowledgement of a message, given its earlier deliveries;
    /// `None` means forever.
    pub(super) fn ack_wait_of(&self, stream: StreamSequence) -> Option<Duration> {
        let wait = self.ack_wait()?;
        let backoff = &self.config().backoff;
        let Some(last) = backoff.len().checked_sub(1) else { return Some(wait) };
        let before = usize::try_from(self.progress.redeliveries(stream)).unwrap_or(last);
        let nanos = backoff.get(before.min(last)).copied().unwrap_or(0);
        Some(Duration::from_nanos(u64::try_from(nanos).unwrap_or(0)))
    }

    /// Schedules the check for a message whose ack wait starts at `from`.
    pub(super) fn expect_ack(&mut self, stream: StreamSequence, from: Timestamp) {
        if let Some(wait) = self.ack_wait_of(stream) {
            let deadline = from.saturating_add(wait).saturating_add(GRANULARITY);
            self.check_pending_by(deadline);
        }
    }

    fn check_pending_by(&mut self, deadline: Timestamp) {
        self.pending_deadline = self.pending_deadline.into_iter().chain([deadline]).min();
    }

    /// A part of [`Pass::Expire`]: queues messages that were not acknowledged in time for
    /// redelivery.
    pub(super) fn check_pending(&mut self, turn: &mut Turn<'_>, from: StreamSequence) {
        if self.ack_wait().is_none() {
            return;
        }
        let now = turn.now;
        if !self.drop_outdated_pending(turn) {
            return self.passes.push(Pass::Expire { from });
        }

        let mut rest = None;
        let mut expired = Vec::new();
        let mut next: Option<Timestamp> = None;
        for (checked, (stream, pending)) in self.progress.pending.range(from..).enumerate() {
            if checked == MAX_CHECKED_PER_TURN {
                rest = Some(*stream);
                break;
            }
            work_counter::count(1);
            if pending.timestamp == NEVER_DELIVERED || self.is_dead_letter(*stream) {
                continue;
            }
            let wait = self.ack_wait_of(*stream).unwrap_or_default();
            let due = pending.timestamp.saturating_add(wait);
            if due > now {
                next = next.into_iter().chain([due]).min();
            } else if !self.redelivery.contains(*stream) {
                expired.push(*stream);
            }
        }

        expired.retain(|stream| !self.gave_up_expired(*stream, now));
        if let Some(first) = expired.first() {
            // Restart their ack wait, keeping their relative order.
            let waited = |progress: &super::Progress| {
                progress
                    .pending
                    .get(first)
                    .map_or(0, |pending| now.nanos().saturating_sub(pending.timestamp.nanos()))
            };
            let offset = waited(&self.progress);
            for stream in &expired {
                self.redelivery.push(*stream);
                if let Some(pending) = self.progress.pending.get(stream) {
                    self.progress.pending.set_time(*stream, moved(pending.timestamp, offset));
                }
                let wait = self.ack_wait_of(*stream).unwrap_or_default();
                next = next.into_iter().chain([now.saturating_add(wait)]).min();
            }
            self.ready = true;
        }

        if self.progress.pending.is_empty() {
            self.redelivery.clear();
            self.progress.floor = self.progress.delivered();
            self.pending_deadline = None;
            return;
        }

        if let Some(deadline) = next {
            self.check_pending_by(deadline);
        }
        if let Some(from) = rest {
            return self.passes.push(Pass::Expire { from });
        }

        // Messages queued for redelivery are checked when they would expire again.
        let looked = COST_OF_LOOKING
            .saturating_mul(u32::try_from(self.progress.pending.len()).unwrap_or(u32::MAX));
        let earliest = now.saturating_add(GRANULARITY.max(looked));
        let usual = now.saturating_add(self.ack_wait().unwrap_or_default());
        self.pending_deadline = Some(self.pending_deadline.unwrap_or(usual).max(earliest));
    }

    /// Forgets pending messages that are below the floor or below the stream's first message.
    /// Returns `false` if more remain and the call must be repeated.
    fn drop_outdated_pending(&mut self, turn: &mut Turn<'_>) -> bool {
        let first = turn.store.fast_state().first_seq.max(self.progress.floor.stream.next());
        let next =
            self.progress.pending.range(..first).nth(MAX_CHECKED_PER_TURN).map(|(next, _)| *next);
        let dropped = self.progress.pending.take_below(&next.unwrap_or(first));
        work_counter::count(dropped.len());
        for (&stream, pending) in dropped.iter() {
            self.record_dropped(&[stream]);
            self.progress.redelivered.remove(&stream);
            self.redelivery.remove(stream);
            self.forget_pending(stream);
            let floor = &mut self.progress.floor;
            floor.stream = floor.stream.max(stream);
            floor.consumer = floor.consumer.max(pending.sequence);
        }
        if !dropped.is_empty() {
            self.record_floor();
        }
        next.is_none()
    }

    /// Gives up an expired message if it has reached `max_deliver`.
    ///
    /// This compares the number of redeliveries, so only consumers whose `max_deliver` is 1 or was
    /// lowered give up here. Other consumers give up when the message is next taken from the
    /// redelivery queue.
    fn gave_up_expired(&mut self, stream: StreamSequence, now: Timestamp) -> bool {
        if self.dead_letters.is_some() {
            return self.dead_letter_if_exhausted(stream, now);
        }
        let Some(max) = self.max_deliver() else { return false };
        // A delivery that reached nobody does not count, so the message is not given up for it.
        if self.progress.unreached.contains_key(&stream) {
            return false;
        }
        let count = self.progress.redeliveries(stream).max(1);
        if count < max {
            return false;
        }
        self.advise_exhausted(stream, now);
        self.give_up(stream, count.saturating_add(1), now);
        self.progress.redelivered.insert(stream, count);
        true
    }

    /// Gives up a message if its `count`th delivery would exceed `max_deliver`.
    pub(super) fn gave_up_redelivery(
        &mut self,
        stream: StreamSequence,
        count: u64,
        now: Timestamp,
    ) -> bool {
        let Some(max) = self.max_deliver() else { return false };
        if count <= max {
            return false;
        }
        if self.dead_letter_if_exhausted(stream, now) {
            return true;
        }
        self.advise_exhausted(stream, now);
        self.progress.record_redelivery(stream);
        self.give_up(stream, count, now);
        true
    }

    /// Reports that a pending message has had its last delivery. The message can have had more
    /// deliveries than `max_deliver`, if an update has lowered that limit.
    pub(super) fn advise_exhausted(&mut self, stream: StreamSequence, now: Timestamp) {
        if self.progress.pending.contains_key(&stream) {
            let deliveries = self.progress.next_count(stream).saturating_sub(1);
            self.advise(Event::MaxDeliver { stream_seq: stream.get(), deliveries }, now);
            self.count_failure(Failure::MessageGivenUp);
        }
    }

    /// Removes a message that has reached `max_deliver` from the pending messages. It stays in
    /// `redelivered`, so that the stream keeps it.
    pub(super) fn give_up(&mut self, stream: StreamSequence, count: u64, now: Timestamp) {
        self.ready |= self.is_at_max_ack_pending();
        if let Some(pending) = self.progress.pending.remove(&stream) {
            self.record_exhausted(pending.sequence, stream, count, pending.timestamp, now);
            self.progress.raise_floor(pending.sequence, stream);
            self.forget_pending(stream);
        }
    }

    /// How often a message may be delivered; `None` for any number.
    pub(super) fn max_deliver(&self) -> Option<u64> {
        limit(self.config().max_deliver)
    }

    /// Redelivers all pending messages, because their client has changed.
    pub(super) fn expire_all_pending(&mut self, now: Timestamp) {
        self.passes.retain(|pass| !matches!(pass, Pass::Redeliver { .. }));
        self.redeliver_step(StreamSequence::ZERO, self.progress.delivered().stream, now);
    }

    /// Like [`Consumer::expire_all_pending`], but leaves all work to the consumer's own turns: one
    /// subscription may wake any number of consumers.
    pub(super) fn expire_all_pending_later(&mut self) {
        self.passes.retain(|pass| !matches!(pass, Pass::Redeliver { .. }));
        let through = self.progress.delivered().stream;
        self.passes.push(Pass::Redeliver { from: StreamSequence::ZERO, through });
    }

    /// A part of [`Pass::Redeliver`].
    pub(super) fn redeliver_step(
        &mut self,
        from: StreamSequence,
        through: StreamSequence,
        now: Timestamp,
    ) {
        let rest = self.progress.pending.range(from..=through).map(|(stream, _)| *stream);
        let mut part: Vec<StreamSequence> = rest.take(MAX_CHECKED_PER_TURN + 1).collect();
        if part.len() > MAX_CHECKED_PER_TURN
            && let Some(from) = part.pop()
        {
            self.passes.push(Pass::Redeliver { from, through });
        }
        work_counter::count(part.len());
        let keeps_order = self.config().is_mqtt();
        for stream in part {
            if keeps_order {
                // A NAK may have queued it before earlier messages.
                self.redelivery.remove(stream);
            }
            let is_with_client = !self.redelivery.contains(stream) && !self.is_parked(stream);
            if is_with_client && !self.gave_up_expired(stream, now) {
                self.redelivery.push(stream);
                self.progress.pending.set_time(stream, now);
                self.expect_ack(stream, now);
            }
        }
        self.ready = true;
    }

    /// A part of [`Pass::DropGone`].
    pub(super) fn drop_gone(&mut self, turn: &mut Turn<'_>) {
        let before = self.progress.pending.len();
        if !self.check_floor(turn) && self.progress.pending.len() < before {
            self.passes.push(Pass::DropGone);
        }
        // A purge that comes before the next part must begin at the start.
        self.removal_cursor = StreamSequence::ZERO;
    }

    /// Corrects the ack floor after bulk removals: messages below the stream's first message are no
    /// longer pending. Returns `false` if more remain and the call must be repeated.
    pub(super) fn check_floor(&mut self, turn: &mut Turn<'_>) -> bool {
        let first = turn.store.fast_state().first_seq;
        let floor = self.progress.floor.stream;
        let from = std::mem::take(&mut self.removal_cursor);
        if from.is_zero() && (first.is_zero() || floor >= first.previous()) {
            return true;
        }

        let gone = self.progress.pending.range(from..first).take(MAX_CHECKED_PER_TURN);
        let gone: Vec<StreamSequence> = gone.map(|(stream, _)| *stream).collect();
        work_counter::count(gone.len());
        for stream in &gone {
            self.terminate_gone(turn, *stream, DELETED_BY_LIMITS);
        }
        if let Some(last) = gone.get(MAX_CHECKED_PER_TURN - 1) {
            self.removal_cursor = last.next();
            return false;
        }

        if self.progress.floor.stream.get().saturating_add(FLOOR_DRIFT) >= first.get() {
            return true;
        }
        self.progress.floor = match self.progress.pending.first_key_value() {
            Some((stream, pending)) => {
                SequencePair { consumer: pending.sequence.previous(), stream: stream.previous() }
            }
            None => {
                let delivered = self.progress.delivered();
                let stream = delivered.stream.max(first.previous());
                self.progress.next_stream = self.progress.next_stream.max(stream.next());
                SequencePair { stream, ..delivered }
            }
        };
        true
    }

    /// Forgets the delivery counts of messages that have been removed from the stream. The counts
    /// of the remaining messages are kept even below the floor, because those messages may have
    /// reached `max_deliver`.
    pub(super) fn forget_removed_redeliveries(&mut self, turn: &mut Turn<'_>) {
        let first = turn.store.fast_state().first_seq;
        if !self.progress.redelivered.take_below(&first).is_empty() {
            self.redelivery.keep_from(first);
            self.store.remove_redelivered_below(first);
        }
    }

    /// Returns the number of messages to be delivered, including held messages.
    pub(super) fn num_pending(&self) -> u64 {
        self.num_pending.get() + self.num_held() as u64
    }

    /// Resets `num_pending` to zero if the consumer is past the stream's last message.
    pub(super) fn reached_end(&mut self, turn: &mut Turn<'_>) {
        let last = turn.store.fast_state().last_seq;
        if self.progress.next_stream > last {
            self.num_pending.reached_end(last);
        }
    }
}
