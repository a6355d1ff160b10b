//! Fast batches: messages are stored as they arrive and acknowledged at intervals.

use super::MAX_ID_LEN;
use super::reply::{FastReply, Operation};
use crate::ack::{Tail, flow_ack, flow_error, flow_gap};
use crate::check::Refusal;
use crate::context::{BatchPermit, StreamContext};
use crate::message::PublishOutcome;
use crate::responder::Responder;
use bytes::Bytes;
use hashbrown::HashMap;
use jetstream_api::config::StreamConfig;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::types::StreamSequence;
use jetstream_util::time::{Instant, Now};

/// The largest number of messages between two acknowledgements. The open batches of a stream divide
/// this number among themselves.
const MAX_INTERVAL: u16 = 500;

#[derive(Debug)]
struct FastBatch {
    deadline: Instant,
    /// The highest batch sequence received.
    last: u64,
    /// The batch sequence up to which all messages are stored or skipped; at most `last`.
    persisted: u64,
    /// The batch sequence in the last acknowledgement; at most `persisted`.
    acknowledged: u64,
    /// The sequence in the stream of the last message stored.
    stream_sequence: StreamSequence,
    /// The number of messages accepted and not yet stored. Zero unless the stream is replicated.
    pending: u32,
    /// The number of messages between two acknowledgements.
    interval: u16,
    /// The largest interval that the publisher accepts.
    max_interval: u16,
    gap_ok: bool,
    /// The batch has ended, and the final acknowledgement waits for pending messages.
    committing: bool,
    /// On a follower: the reply subject for resuming the batch if this server becomes leader.
    reply: Bytes,
    _permit: BatchPermit,
}

/// The open fast batches of a stream. Each holds a [`BatchPermit`] of the server.
#[derive(Debug, Default)]
pub(crate) struct FastBatches {
    open: HashMap<Bytes, FastBatch, ahash::RandomState>,
    /// No batch times out before this time.
    deadline: Option<Instant>,
}

impl FastBatches {
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.deadline
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.open.len()
    }

    pub(super) fn remove(&mut self, id: &[u8]) {
        self.open.remove(id);
    }

    /// Drops all batches.
    pub(crate) fn clear(&mut self) {
        self.open.clear();
        self.deadline = None;
    }

    /// Drops uncommitted progress after leadership is lost.
    pub(crate) fn forget_pending(&mut self) {
        for batch in self.open.values_mut() {
            batch.last = batch.persisted;
            batch.pending = 0;
            batch.committing = false;
        }
    }

    /// Drops timed-out batches, without an advisory.
    pub(crate) fn expire(&mut self, now: Instant) {
        if self.deadline.is_none_or(|deadline| deadline > now) {
            return;
        }
        self.open.retain(|_, batch| batch.deadline > now);
        self.deadline = self.open.values().map(|batch| batch.deadline).min();
    }

    /// Checks that the message belongs to an open batch, or starts a new batch with it.
    pub(super) fn admit(
        &mut self,
        fast: Option<FastReply>,
        config: &StreamConfig,
        context: &StreamContext,
        now: Now,
    ) -> Result<FastReply, ApiError> {
        if !config.allow_batched {
            return Err(ErrorKind::BatchPublishDisabled.into());
        }
        let Some(fast) = fast else {
            return Err(ErrorKind::BatchPublishInvalidPattern.into());
        };
        if fast.id.len() > MAX_ID_LEN {
            return Err(ErrorKind::BatchPublishInvalidBatchId.into());
        }
        if self.open.contains_key(&fast.id) {
            return Ok(fast);
        }
        if fast.sequence != 1 {
            return Err(ErrorKind::BatchPublishUnknownBatchId.into());
        }
        self.start(&fast, context, now)?;
        Ok(fast)
    }

    fn start(
        &mut self,
        fast: &FastReply,
        context: &StreamContext,
        now: Now,
    ) -> Result<(), ApiError> {
        let limits = context.batches;
        if self.open.len() >= limits.fast_per_stream {
            return Err(ErrorKind::BatchPublishTooManyInflight.into());
        }
        let _permit = BatchPermit::take(&context.batch_count.fast, limits.fast_total)
            .ok_or(ErrorKind::BatchPublishTooManyInflight)?;

        let deadline = now.steady.saturating_add(limits.timeout);
        // If other batches are open, a new batch starts with the smallest interval.
        let interval = if self.open.is_empty() { fast.flow.min(MAX_INTERVAL) } else { 1 };
        let batch = FastBatch {
            deadline,
            last: 0,
            persisted: 0,
            acknowledged: 0,
            stream_sequence: StreamSequence::default(),
            pending: 0,
            interval,
            max_interval: fast.flow,
            gap_ok: fast.gap_ok,
            committing: false,
            reply: Bytes::new(),
            _permit,
        };
        // Copy the id, so that it does not keep the read buffer alive.
        self.open.insert(Bytes::copy_from_slice(&fast.id), batch);
        self.deadline = Some(self.deadline.map_or(deadline, |d| d.min(deadline)));
        Ok(())
    }

    /// Records on a follower that a message of a batch is stored, so that the batch survives a
    /// change of leader.
    pub(crate) fn follow_leader(
        &mut self,
        fast: &FastReply,
        reply: &Bytes,
        stored_at: StreamSequence,
        context: &StreamContext,
        now: Now,
    ) {
        if fast.operation == Operation::Commit {
            return self.remove(&fast.id);
        }
        if !self.open.contains_key(&fast.id) && self.start(fast, context, now).is_err() {
            return;
        }
        let Some(batch) = self.open.get_mut(&fast.id) else { return };
        batch.deadline = now.steady.saturating_add(context.batches.timeout);
        batch.last = fast.sequence;
        batch.persisted = fast.sequence;
        batch.stream_sequence = stored_at;
        batch.reply = reply.clone();
    }

    /// Reports the new leader's progress to the publishers of open batches.
    pub(crate) fn resume(&mut self, responder: &mut Responder<'_>) {
        let mut responses = Vec::new();
        for batch in self.open.values_mut() {
            batch.acknowledged = batch.persisted;
            responses.push((std::mem::take(&mut batch.reply), batch.ack()));
        }
        responses.sort_unstable();
        for (reply, ack) in responses {
            responder.send_flow(&reply, ack);
        }
    }

    /// Handles a message of an open batch, which now times out at `deadline` unless it has ended.
    /// Returns whether the message must be stored.
    pub(super) fn receive(
        &mut self,
        reply: &Bytes,
        fast: &FastReply,
        deadline: Instant,
        responder: &mut Responder<'_>,
    ) -> bool {
        let Some(batch) = self.open.get_mut(&fast.id) else { return false };
        if !batch.committing {
            batch.deadline = deadline;
        }
        if fast.operation == Operation::Ping {
            self.ping(reply, fast, responder);
            return false;
        }
        self.check_sequence(reply, fast, responder)
    }

    /// Records that a message has passed its checks, and is about to be stored or proposed.
    pub(super) fn add_pending(&mut self, id: &[u8]) {
        if let Some(batch) = self.open.get_mut(id) {
            batch.pending = batch.pending.saturating_add(1);
        }
    }

    /// Undoes [`FastBatches::add_pending`] for a message that was neither stored nor proposed.
    pub(super) fn cancel_pending(&mut self, id: &[u8]) {
        let Some(batch) = self.open.get_mut(id) else { return };
        batch.pending = batch.pending.saturating_sub(1);
        if batch.committing {
            // The publisher has received the error, which ends its batch.
            self.remove(id);
        }
    }

    /// Answers a ping with the batch's progress, and reports a gap if the publisher is ahead.
    fn ping(&mut self, reply: &Bytes, fast: &FastReply, responder: &mut Responder<'_>) {
        let open = self.open.len();
        let Some(batch) = self.open.get_mut(&fast.id) else { return };

        let mut responses = Vec::new();
        let mut ended = false;
        if fast.sequence > batch.last {
            responses.push(flow_gap(batch.last + 1, fast.sequence + 1));
            if batch.gap_ok {
                batch.last = fast.sequence;
                batch.catch_up();
                responses.push(batch.due(open).unwrap_or_else(|| batch.ack()));
            } else {
                ended = true;
            }
        } else {
            responses.push(batch.ack());
        }

        for response in responses {
            responder.send_flow(reply, response);
        }
        // If the final ack must wait, still report the progress.
        if ended
            && !self.commit(&fast.id, reply, responder)
            && let Some(ack) = self.open.get(&fast.id).map(FastBatch::ack)
        {
            responder.send_flow(reply, ack);
        }
    }

    /// Checks the batch sequence for gaps and handles a commit. Returns whether to store the
    /// message.
    fn check_sequence(
        &mut self,
        reply: &Bytes,
        fast: &FastReply,
        responder: &mut Responder<'_>,
    ) -> bool {
        let Some(batch) = self.open.get_mut(&fast.id) else { return false };
        if batch.committing {
            // The batch has ended with an error; the publisher waits for the final acknowledgement.
            return false;
        }

        let expected = batch.last + 1;
        let mut gap = None;
        let mut ended = false;
        if fast.sequence > expected {
            gap = Some(flow_gap(expected, fast.sequence));
            ended = !batch.gap_ok;
        } else if fast.sequence < expected {
            ended = true;
        }
        if !ended {
            batch.last = fast.sequence;
        }

        if let Some(gap) = gap {
            responder.send_flow(reply, gap);
        }
        if ended {
            self.commit(&fast.id, reply, responder);
            return false;
        }

        if fast.operation == Operation::CommitWithout {
            if let Some(batch) = self.open.get_mut(&fast.id) {
                batch.last = batch.last.saturating_sub(1);
                batch.catch_up();
            }
            self.commit(&fast.id, reply, responder);
            return false;
        }

        if fast.operation == Operation::Commit {
            if let Some(batch) = self.open.get_mut(&fast.id) {
                batch.committing = true;
            }
        } else if fast.sequence == 1
            && responder.should_reply(reply)
            && let Some(interval) = self.open.get(&fast.id).map(|batch| batch.interval)
        {
            responder.send_flow(reply, flow_ack(0, interval));
        }
        true
    }

    /// Ends a batch if all its messages are stored, or marks it to end later. Returns whether the
    /// batch has ended.
    fn commit(&mut self, id: &Bytes, reply: &Bytes, responder: &mut Responder<'_>) -> bool {
        let Some(batch) = self.open.get_mut(id) else { return true };
        batch.committing = true;
        if batch.last != batch.persisted {
            return false;
        }
        let sequence = batch.stream_sequence;
        let count = batch.last;
        self.remove(id);
        responder.send_flow(reply, responder.ack_writer().ack(sequence, Tail::Batch { id, count }));
        true
    }

    /// Reports a refused message to the publisher, which may end its batch.
    pub(super) fn refuse(
        &mut self,
        reply: &Bytes,
        fast: &FastReply,
        refusal: Refusal,
        responder: &mut Responder<'_>,
    ) -> PublishOutcome {
        let open = self.open.len();
        let (error, duplicate) = match refusal {
            Refusal::Error(error) => (error, None),
            Refusal::Duplicate(sequence) => {
                (ErrorKind::AtomicPublishContainsDuplicateMessage.into(), Some(sequence))
            }
        };
        responder.count_refusal(&error);
        let published = match duplicate {
            Some(sequence) => PublishOutcome::Duplicate(sequence),
            None => PublishOutcome::Refused(error.clone()),
        };

        let commits = fast.operation == Operation::Commit;
        let Some(batch) = self.open.get_mut(&fast.id) else { return published };
        if duplicate.is_some() {
            // A duplicate counts as stored.
            let due = if batch.pending == 0 {
                batch.persisted = fast.sequence;
                batch.due(open)
            } else {
                None
            };
            if let Some(ack) = due {
                responder.send_flow(reply, ack);
            }
            if !commits {
                return published;
            }
        }

        let Some(batch) = self.open.get_mut(&fast.id) else { return published };
        if !fast.gap_ok && batch.last == 1 {
            // If its first message fails, a batch gets the same reply as a single message.
            self.remove(&fast.id);
            let response = match duplicate {
                Some(sequence) => {
                    let tail = Tail::DuplicateBatch { id: &fast.id, count: fast.sequence };
                    responder.ack_writer().ack(sequence, tail)
                }
                None => responder.ack_writer().error(&error),
            };
            responder.send_flow(reply, response);
            return published;
        }

        if duplicate.is_none() {
            responder.send_flow(reply, flow_error(fast.sequence, &error));
        }
        if fast.gap_ok && !commits {
            return published;
        }

        if duplicate.is_none()
            && let Some(batch) = self.open.get_mut(&fast.id)
        {
            batch.last = batch.last.saturating_sub(1);
            batch.catch_up();
        }
        self.commit(&fast.id, reply, responder);
        published
    }

    /// Records that a message of a batch is stored. Sends flow control if it is due, or the final
    /// acknowledgement if the batch has ended and no other message is pending. The batch now times
    /// out at `deadline`.
    pub(crate) fn record_stored(
        &mut self,
        fast: &FastReply,
        reply: &Bytes,
        deadline: Instant,
        responder: &mut Responder<'_>,
    ) {
        let open = self.open.len();
        let sequence = responder.last_sequence();
        let Some(batch) = self.open.get_mut(&fast.id) else { return };
        batch.deadline = deadline;
        batch.pending = batch.pending.saturating_sub(1);
        batch.stream_sequence = sequence;
        batch.persisted = if batch.pending == 0 { batch.last } else { fast.sequence };

        if batch.committing && batch.last == batch.persisted {
            let count = batch.last;
            self.remove(&fast.id);
            let tail = Tail::Batch { id: &fast.id, count };
            responder.send_flow(reply, responder.ack_writer().ack(sequence, tail));
        } else if let Some(ack) = batch.due(open) {
            responder.send_flow(reply, ack);
        }
    }

    /// Panics if a batch is open without a timer.
    pub(crate) fn check_invariants(&self) {
        assert!(self.open.is_empty() || self.deadline.is_some(), "a fast batch never times out");
    }
}

impl FastBatch {
    /// Counts every received message as persisted, if no message is pending.
    fn catch_up(&mut self) {
        if self.pending == 0 {
            self.persisted = self.last;
        }
    }

    /// Returns the acknowledgement that is due, if any. If several are due, only the last is
    /// returned. The interval moves toward an equal share of [`MAX_INTERVAL`].
    fn due(&mut self, open: usize) -> Option<Bytes> {
        let interval = u64::from(self.interval.max(1));
        let steps = self.persisted.saturating_sub(self.acknowledged) / interval;
        if steps == 0 {
            return None;
        }
        self.acknowledged += steps * interval;
        let share = MAX_INTERVAL / u16::try_from(open.max(1)).unwrap_or(u16::MAX);
        let target = share.max(1).min(self.max_interval);
        self.interval = if self.interval < target {
            self.interval.saturating_mul(2).min(target)
        } else {
            (self.interval / 2).max(target)
        };
        Some(self.ack())
    }

    /// Encodes the most recent acknowledgement.
    fn ack(&self) -> Bytes {
        flow_ack(self.acknowledged, self.interval)
    }
}
