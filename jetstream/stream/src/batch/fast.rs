//! Fast batches: messages are stored as they arrive and acknowledged at intervals.

use super::MAX_ID_LEN;
use super::reply::{FastReply, Operation};
use super::staged::Staged;
use crate::Stream;
use crate::ack::{Tail, flow_ack, flow_error, flow_gap};
use crate::apply::{BatchMember, StorePosition};
use crate::check::{Proposal, Refusal};
use crate::context::BatchPermit;
use crate::message::{Inbound, Outbound, Published};
use bytes::Bytes;
use hashbrown::HashMap;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::headers;
use jetstream_api::level;
use jetstream_api::stream::publish_headers::PublishHeaders;
use jetstream_api::types::StreamSequence;
use jetstream_util::clock::ClockStep;
use jetstream_util::time::Timestamp;

/// The largest interval of acknowledgements, shared by the open batches.
const MAX_INTERVAL: u16 = 500;

#[derive(Debug)]
struct FastBatch {
    deadline: Timestamp,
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
    deadline: Option<Timestamp>,
}

impl FastBatches {
    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        self.deadline
    }

    pub(crate) fn clock_stepped(&mut self, step: ClockStep) {
        step.shift(self.open.values_mut().map(|batch| &mut batch.deadline));
        step.shift(&mut self.deadline);
    }

    pub(crate) fn len(&self) -> usize {
        self.open.len()
    }

    fn remove(&mut self, id: &[u8]) {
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
    pub(crate) fn expire(&mut self, now: Timestamp) {
        if self.deadline.is_none_or(|deadline| deadline > now) {
            return;
        }
        self.open.retain(|_, batch| batch.deadline > now);
        self.deadline = self.open.values().map(|batch| batch.deadline).min();
    }
}

impl FastBatch {
    /// With nothing pending, every message seen counts as persisted.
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

    /// The last acknowledgement.
    fn ack(&self) -> Bytes {
        flow_ack(self.acknowledged, self.interval)
    }
}

impl Stream {
    /// Handles a message of a fast batch; `fast` is `None` if its reply subject is malformed.
    pub(crate) fn publish_fast(
        &mut self,
        mut message: Inbound,
        fast: Option<FastReply>,
        now: Timestamp,
    ) -> Published {
        self.fast.expire(now);
        let subject = message.subject.clone();
        message.subject = match self.try_transform(message.subject) {
            Ok(subject) => subject,
            Err(error) => return self.refuse(&message.reply, error),
        };

        let fast = match self.admit_fast(&message, fast, now) {
            Ok(fast) => fast,
            Err(error) => return self.refuse(&message.reply, error),
        };
        if let Err(error) = strip_api_level(&mut message) {
            self.fast.remove(&fast.id);
            return self.refuse(&message.reply, error);
        }

        let Some(batch) = self.fast.open.get_mut(&fast.id) else { return Published::Handled };
        if !batch.committing {
            batch.deadline = now.saturating_add(self.context.batches.timeout);
        }
        if fast.operation == Operation::Ping {
            self.ping_fast(&message, &fast);
            return Published::Handled;
        }
        if !self.follow_fast(&message, &fast) {
            return Published::Handled;
        }
        self.store_fast(message, subject, &fast, now)
    }

    /// Sends a flow control message, in order with all other responses.
    fn send_flow(&mut self, reply: &Bytes, payload: Bytes) {
        if !reply.is_empty() {
            self.send_held(Outbound::answer(reply.clone(), payload));
        }
    }

    /// Checks that the message belongs to an open batch, or starts a new batch with it.
    fn admit_fast(
        &mut self,
        message: &Inbound,
        fast: Option<FastReply>,
        now: Timestamp,
    ) -> Result<FastReply, ApiError> {
        self.check_batch_message(message)?;
        if !self.config.allow_batched {
            return Err(ErrorKind::BatchPublishDisabled.into());
        }
        let Some(fast) = fast else {
            return Err(ErrorKind::BatchPublishInvalidPattern.into());
        };
        if fast.id.len() > MAX_ID_LEN {
            return Err(ErrorKind::BatchPublishInvalidBatchId.into());
        }
        if self.fast.open.contains_key(&fast.id) {
            return Ok(fast);
        }
        if fast.sequence != 1 {
            return Err(ErrorKind::BatchPublishUnknownBatchId.into());
        }
        self.open_fast(&fast, now)?;
        Ok(fast)
    }

    fn open_fast(&mut self, fast: &FastReply, now: Timestamp) -> Result<(), ApiError> {
        let limits = self.context.batches;
        if self.fast.open.len() >= limits.fast_per_stream {
            return Err(ErrorKind::BatchPublishTooManyInflight.into());
        }
        let _permit = BatchPermit::take(&self.context.batch_count.fast, limits.fast_total)
            .ok_or(ErrorKind::BatchPublishTooManyInflight)?;

        let deadline = now.saturating_add(limits.timeout);
        // If other batches are open, a new batch starts with the smallest interval.
        let interval = if self.fast.open.is_empty() { fast.flow.min(MAX_INTERVAL) } else { 1 };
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
        self.fast.open.insert(Bytes::copy_from_slice(&fast.id), batch);
        self.fast.deadline = Some(self.fast.deadline.map_or(deadline, |d| d.min(deadline)));
        Ok(())
    }

    /// Notes on a follower that a message of a batch is stored, so that the batch survives a change
    /// of leader.
    pub(crate) fn follow_leaders_fast(&mut self, fast: &FastReply, reply: &Bytes, now: Timestamp) {
        if fast.operation == Operation::Commit {
            return self.fast.remove(&fast.id);
        }
        if !self.fast.open.contains_key(&fast.id) && self.open_fast(fast, now).is_err() {
            return;
        }
        let Some(batch) = self.fast.open.get_mut(&fast.id) else { return };
        batch.deadline = now.saturating_add(self.context.batches.timeout);
        batch.last = fast.sequence;
        batch.persisted = fast.sequence;
        batch.stream_sequence = self.last_sequence;
        batch.reply = reply.clone();
    }

    /// Reports the new leader's progress to the publishers of open batches.
    pub(crate) fn resume_fast(&mut self) {
        let mut responses = Vec::new();
        for batch in self.fast.open.values_mut() {
            batch.acknowledged = batch.persisted;
            responses.push((std::mem::take(&mut batch.reply), batch.ack()));
        }
        responses.sort_unstable();
        for (reply, ack) in responses {
            self.send_flow(&reply, ack);
        }
    }

    /// Answers a ping with the batch's progress, and reports a gap if the publisher is ahead.
    fn ping_fast(&mut self, message: &Inbound, fast: &FastReply) {
        let open = self.fast.open.len();
        let Some(batch) = self.fast.open.get_mut(&fast.id) else { return };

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
            self.send_flow(&message.reply, response);
        }
        // If the final ack must wait, still report the progress.
        if ended
            && !self.commit_fast(&fast.id, &message.reply)
            && let Some(ack) = self.fast.open.get(&fast.id).map(FastBatch::ack)
        {
            self.send_flow(&message.reply, ack);
        }
    }

    /// Checks the batch sequence for gaps and handles a commit. Returns whether to store the
    /// message.
    fn follow_fast(&mut self, message: &Inbound, fast: &FastReply) -> bool {
        let Some(batch) = self.fast.open.get_mut(&fast.id) else { return false };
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
            self.send_flow(&message.reply, gap);
        }
        if ended {
            self.commit_fast(&fast.id, &message.reply);
            return false;
        }

        if fast.operation == Operation::CommitWithout {
            if let Some(batch) = self.fast.open.get_mut(&fast.id) {
                batch.last = batch.last.saturating_sub(1);
                batch.catch_up();
            }
            self.commit_fast(&fast.id, &message.reply);
            return false;
        }

        if fast.operation == Operation::Commit {
            if let Some(batch) = self.fast.open.get_mut(&fast.id) {
                batch.committing = true;
            }
        } else if fast.sequence == 1
            && self.should_reply(&message.reply)
            && let Some(interval) = self.fast.open.get(&fast.id).map(|batch| batch.interval)
        {
            self.send_flow(&message.reply, flow_ack(0, interval));
        }
        true
    }

    /// Ends a batch if all its messages are stored, or marks it to end later. Returns whether the
    /// batch has ended.
    fn commit_fast(&mut self, id: &Bytes, reply: &Bytes) -> bool {
        let Some(batch) = self.fast.open.get_mut(id) else { return true };
        batch.committing = true;
        if batch.last != batch.persisted {
            return false;
        }
        let sequence = batch.stream_sequence;
        let count = batch.last;
        self.fast.remove(id);
        self.send_final_ack(id, reply, sequence, count);
        true
    }

    fn send_final_ack(&mut self, id: &Bytes, reply: &Bytes, sequence: StreamSequence, count: u64) {
        // Sent even with `no_ack`, because it ends the batch.
        let ack = self.ack.ack(sequence, Tail::Batch { id, count });
        self.send_flow(reply, ack);
    }

    /// Stores or proposes a message; `original` is its subject before the stream's transform.
    fn store_fast(
        &mut self,
        message: Inbound,
        original: Bytes,
        fast: &FastReply,
        now: Timestamp,
    ) -> Published {
        let Inbound { subject, reply, header, payload, .. } = message;
        let proposal = Proposal { subject, reply, header, payload, trusted: false };
        let fields_header = proposal.header.clone();
        let reply = proposal.reply.clone();
        let checked = self
            .check_last_message_id(&PublishHeaders::parse(&fields_header), now)
            .map_err(Refusal::Error)
            .and_then(|()| self.check_staged(&mut Staged::default(), proposal, now));
        let proposal = match checked {
            Ok(proposal) => proposal,
            Err(refusal) => return self.refuse_fast(&reply, fast, refusal),
        };

        if let Some(batch) = self.fast.open.get_mut(&fast.id) {
            batch.pending = batch.pending.saturating_add(1);
        }
        let published = self.store_or_propose(
            proposal,
            original,
            StorePosition::Next,
            BatchMember::Fast(fast),
            now,
        );

        if published.sequence().is_none()
            && published != Published::Staged
            && let Some(batch) = self.fast.open.get_mut(&fast.id)
        {
            batch.pending = batch.pending.saturating_sub(1);
            if batch.committing {
                // The publisher has received the error, which ends its batch.
                self.fast.remove(&fast.id);
            }
        }
        published
    }

    /// Reports a refused message to the publisher, which may end its batch.
    fn refuse_fast(&mut self, reply: &Bytes, fast: &FastReply, refusal: Refusal) -> Published {
        let open = self.fast.open.len();
        let (error, duplicate) = match refusal {
            Refusal::Error(error) => (error, None),
            Refusal::Duplicate(sequence) => {
                (ErrorKind::AtomicPublishContainsDuplicateMessage.into(), Some(sequence))
            }
        };
        self.incidents.refused(&error, self.last_sequence);
        let published = match duplicate {
            Some(sequence) => Published::Duplicate(sequence),
            None => Published::Refused(error.clone()),
        };

        let commits = fast.operation == Operation::Commit;
        let Some(batch) = self.fast.open.get_mut(&fast.id) else { return published };
        if duplicate.is_some() {
            // A duplicate counts as stored.
            let due = if batch.pending == 0 {
                batch.persisted = fast.sequence;
                batch.due(open)
            } else {
                None
            };
            if let Some(ack) = due {
                self.send_flow(reply, ack);
            }
            if !commits {
                return published;
            }
        }

        let Some(batch) = self.fast.open.get_mut(&fast.id) else { return published };
        if !fast.gap_ok && batch.last == 1 {
            // If its first message fails, a batch gets the same reply as a single message.
            self.fast.remove(&fast.id);
            let response = match duplicate {
                Some(sequence) => {
                    let tail = Tail::DuplicateBatch { id: &fast.id, count: fast.sequence };
                    self.ack.ack(sequence, tail)
                }
                None => self.ack.error(&error),
            };
            self.send_flow(reply, response);
            return published;
        }

        if duplicate.is_none() {
            self.send_flow(reply, flow_error(fast.sequence, &error));
        }
        if fast.gap_ok && !commits {
            return published;
        }

        if duplicate.is_none()
            && let Some(batch) = self.fast.open.get_mut(&fast.id)
        {
            batch.last = batch.last.saturating_sub(1);
            batch.catch_up();
        }
        self.commit_fast(&fast.id, reply);
        published
    }

    /// Records that a message of a batch is stored. Sends flow control if it is due, or the final
    /// acknowledgement if no other message is pending.
    pub(crate) fn register_fast(&mut self, fast: &FastReply, reply: &Bytes, now: Timestamp) {
        let open = self.fast.open.len();
        let deadline = now.saturating_add(self.context.batches.timeout);
        let sequence = self.last_sequence;
        let Some(batch) = self.fast.open.get_mut(&fast.id) else { return };
        batch.deadline = deadline;
        batch.pending = batch.pending.saturating_sub(1);
        batch.stream_sequence = sequence;
        batch.persisted = if batch.pending == 0 { batch.last } else { fast.sequence };

        if batch.committing && batch.last == batch.persisted {
            let count = batch.last;
            self.fast.remove(&fast.id);
            self.send_final_ack(&fast.id, reply, sequence, count);
        } else if let Some(ack) = batch.due(open) {
            self.send_flow(reply, ack);
        }
    }
}

/// Checks the required API level and removes that header.
fn strip_api_level(message: &mut Inbound) -> Result<(), ApiError> {
    if !headers::has_value(&message.header, headers::REQUIRED_API_LEVEL) {
        return Ok(());
    }
    if level::exceeds_level(&message.header) {
        return Err(ErrorKind::RequiredApiLevel.into());
    }
    let mut header = message.header.to_vec();
    headers::remove(&mut header, headers::REQUIRED_API_LEVEL);
    message.header = header.into();
    Ok(())
}
