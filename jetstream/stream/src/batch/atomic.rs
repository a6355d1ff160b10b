//! Atomic batches: staged message by message, checked and stored together.
//!
//! After a crash, the newest message in the stream identifies the batch to complete. Later members
//! of the batch may be absent because no consumer wanted them, or because they have expired. A
//! finished batch can look the same, and its id may have been reused. The timestamp field of each
//! staged message therefore holds the stream's next sequence, which shows whether a stored message
//! came from this staging store. The Go server ignores that field.

use super::MAX_ID_LEN;
use super::staged::{Staged, committed_header};
use crate::Stream;
use crate::apply::StorePosition;
use crate::check::{Proposal, Refusal, without_request_info};
use crate::context::{BatchPermit, MemoryStaging, StagingArea};
use crate::message::{Inbound, Outbound, Published};
use crate::{counter, rules};
use bytes::Bytes;
use hashbrown::HashMap;
use jetstream_api::config::StorageType;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::headers;
use jetstream_api::intervention::Intervention;
use jetstream_api::level;
use jetstream_api::stream::publish_headers::{PublishHeaders, given, number};
use jetstream_api::types::StreamSequence;
use jetstream_api::working_memory::Use;
use jetstream_disk::DiskJob;
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_store::filter::SubjectFilter;
use jetstream_store::schedules::next_firing;
use jetstream_store::{DiscardNewCheck, NewMessage, Store};
use jetstream_util::base62::short_hash_of_bytes;
use jetstream_util::clock::ClockStep;
use jetstream_util::meter::Charge;
use jetstream_util::time::Timestamp;
use jetstream_util::work_counter;
use std::sync::Arc;

/// The commit header value that ends a batch without storing the message that carries it.
const END_OF_BATCH: &[u8] = b"eob";
/// The commit header value that ends a batch and stores the message that carries it.
const COMMIT: &[u8] = b"1";

/// The bytes of a batch that are checked or stored in one part, including `OVERHEAD` per message.
pub(crate) const PART_BYTES: usize = 128 << 10;
const OVERHEAD: usize = 1 << 10;
/// The cost of checking or storing one message, measured in subject comparisons.
const STEPS_OF_A_MESSAGE: usize = 20;

/// A message's share of `PART_BYTES`.
pub(crate) fn part_cost(header: &[u8], payload: &[u8]) -> usize {
    header.len() + payload.len() + OVERHEAD
}

/// The reason why a batch was abandoned, as reported in advisories.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Abandoned {
    Timeout,
    Large,
    Incomplete,
    Unsupported,
}

impl Abandoned {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Abandoned::Timeout => "timeout",
            Abandoned::Large => "large",
            Abandoned::Incomplete => "incomplete",
            Abandoned::Unsupported => "unsupported",
        }
    }
}

struct AtomicBatch {
    /// The batch sequence of the last message.
    last: u64,
    /// The batch sequence at which [`Stream::any_staged`] begins.
    search_from: u64,
    deadline: Timestamp,
    store: Box<dyn Store>,
    /// The bytes of `store`.
    charge: Charge,
    _permit: BatchPermit,
}

/// A complete batch that is being committed to the stream.
struct Commit {
    /// The message that ended it.
    message: Inbound,
    id: Bytes,
    end: End,
    phase: Phase,
}

enum Phase {
    /// The staging store is being synced, by the job if there is one.
    Syncing(Option<Arc<DiskJob>>),
    /// The messages are checked in order, up to the batch sequence `last`.
    Checking { staged: Box<Staged>, proposals: Vec<Proposal>, last: u64 },
    /// The checked messages are being stored, or proposed if the stream is replicated.
    Storing { proposals: std::vec::IntoIter<Proposal>, published: Published, span: Span },
}

/// The stream sequences of a batch: those after `before`, up to `last`.
#[derive(Clone, Copy)]
struct Span {
    before: StreamSequence,
    last: StreamSequence,
}

/// The staging store of a batch that is stored in the stream, or was partly stored before a write
/// failed.
struct Committed {
    id: Bytes,
    span: Span,
    store: Box<dyn Store>,
}

/// The outcome of one commit step.
enum CommitStep {
    Next,
    /// The last message of a wildcard subject must be looked up first, or a block loaded.
    Wait,
    Done(Published),
}

/// The open atomic batches of a stream. Each holds a [`BatchPermit`] of the server.
#[derive(Default)]
pub(crate) struct AtomicBatches {
    open: HashMap<Bytes, AtomicBatch, ahash::RandomState>,
    /// The batch that is being committed.
    committing: Option<Box<Commit>>,
    /// No batch times out before this time.
    deadline: Option<Timestamp>,
    /// Staging stores of committed batches, to delete once the stream has synced their messages.
    committed: Vec<Committed>,
    /// Disk jobs that delete staging stores.
    removals: Vec<Arc<DiskJob>>,
}

impl AtomicBatches {
    /// The job that the commit of a batch waits for.
    pub(crate) fn awaited(&self) -> Option<Arc<DiskJob>> {
        match &self.committing.as_ref()?.phase {
            Phase::Syncing(job) => job.clone(),
            _ => None,
        }
    }

    /// Whether a batch is being committed and is not waiting for a disk job.
    pub(crate) fn is_committing(&self) -> bool {
        self.committing.is_some() && self.awaited().is_none()
    }

    /// Whether a batch is partly stored.
    pub(crate) fn is_storing(&self) -> bool {
        let phase = self.committing.as_ref().map(|commit| &commit.phase);
        matches!(phase, Some(Phase::Storing { .. }))
    }

    /// Takes the jobs that delete staging stores. If a job never runs, the next startup cleans up.
    pub(crate) fn take_removals(&mut self) -> Vec<Arc<DiskJob>> {
        std::mem::take(&mut self.removals)
    }

    fn delete(&mut self, mut store: Box<dyn Store>) {
        // Any remaining files are deleted at the next startup.
        if let Ok(Some(removal)) = store.start_delete() {
            self.removals.push(removal);
        }
    }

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

    /// Returns the number of a batch's staged messages, and their bytes.
    pub(crate) fn size_of(&self, id: &[u8]) -> (u64, u64) {
        self.open.get(id).map_or((0, 0), |batch| (batch.last, batch.store.fast_state().bytes))
    }

    /// Drops a batch and its staged messages.
    fn remove(&mut self, id: &[u8]) {
        if let Some(batch) = self.open.remove(id) {
            self.delete(batch.store);
        }
    }

    /// Deletes the staging stores of the batches that end at or before the durable `sequence`.
    pub(crate) fn durable(&mut self, sequence: StreamSequence) {
        if self.committed.is_empty() {
            return;
        }
        let done: Vec<_> = self.committed.extract_if(.., |it| it.span.last <= sequence).collect();
        for batch in done {
            self.delete(batch.store);
        }
    }

    /// Returns the sequence that must be durable before a message with this header can start its
    /// batch. Until then, an earlier batch with the same id occupies the staging directory.
    pub(crate) fn stage_taken_until(&self, header: &[u8]) -> Option<StreamSequence> {
        if self.committed.is_empty() {
            return None;
        }
        let id = given(PublishHeaders::parse(header).batch_id)?;
        self.committed.iter().find(|it| *it.id == *id).map(|it| it.span.last)
    }

    /// Drops all batches.
    pub(crate) fn clear(&mut self) {
        let ids: Vec<Bytes> = self.open.keys().cloned().collect();
        for id in ids {
            self.remove(&id);
        }
        self.committing = None;
        self.deadline = None;
    }
}

/// What a message says about the end of its batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum End {
    /// More messages follow.
    None,
    /// The message commits the batch, and is stored with it.
    With,
    /// The message commits the batch, and is not stored itself.
    Without,
}

impl Stream {
    /// Handles a message of an atomic batch.
    pub(crate) fn publish_atomic(
        &mut self,
        message: Inbound,
        id: Bytes,
        now: Timestamp,
    ) -> Published {
        self.expire_atomic(now);
        if let Err(error) = self.check_batch_message(&message) {
            return self.refuse(&message.reply, error);
        }

        match self.stage_atomic(&message, &id, now) {
            Ok(End::None) => {
                if self.should_reply(&message.reply) {
                    self.send_held(Outbound::answer(message.reply, ""));
                }
                Published::Staged
            }
            Ok(end) => {
                // The staging store must be durable, so that a commit can resume after a crash.
                let batch = self.atomic.open.get_mut(&id);
                let sync = batch.map_or(Ok(None), |batch| batch.store.start_sync());
                // A failed sync is detected when the batch is committed.
                let phase = Phase::Syncing(sync.unwrap_or_default());
                self.atomic.committing = Some(Box::new(Commit { message, id, end, phase }));
                if self.atomic.awaited().is_some() {
                    return Published::Staged;
                }
                self.commit_step(now).unwrap_or(Published::Staged)
            }
            Err(error) => self.refuse(&message.reply, error),
        }
    }

    /// Whether `matches` holds for the subject and header of any staged message of a batch. An
    /// unreadable message counts as a match.
    ///
    /// The search begins at the previous match, because a commit that waits repeats the search
    /// whenever another message arrives.
    pub(crate) fn any_staged(
        &mut self,
        id: &[u8],
        matches: impl Fn(&mut Stream, &[u8], &[u8]) -> bool,
    ) -> bool {
        let Some(batch) = self.atomic.open.get(id) else { return false };
        let mut sequences = (batch.search_from..=batch.last).chain(1..batch.search_from);
        sequences.any(|sequence| {
            work_counter::count(1);
            let Some(batch) = self.atomic.open.get_mut(id) else { return false };
            batch.search_from = sequence;
            let Ok(Some(message)) = batch.store.load(sequence.into()) else { return true };
            matches(self, message.subject(), message.header())
        })
    }

    /// The checks common to all messages of atomic and fast batches.
    pub(super) fn check_batch_message(&mut self, message: &Inbound) -> Result<(), ApiError> {
        let storage = self.config.storage;
        if self.config.sealed {
            return Err(ErrorKind::StreamSealed.into());
        }
        if self.context.resources.server_exhausted(storage) {
            self.warn(format!("JetStream {storage} resource limits exceeded for server"));
            return Err(ErrorKind::InsufficientResources.into());
        }
        self.check_disk_space()?;

        let (header, payload) = (message.header.len(), message.payload.len());
        let size = rules::stored_size(storage, message.subject.len(), header, payload);
        if let Err(error) = self.check_quota(size, 0, 0) {
            self.warn(format!(
                "JetStream account limits exceeded for '{}': {error}",
                self.context.account
            ));
            return Err(error);
        }
        if rules::exceeds_max_msg_size(&self.config, header, payload) {
            return Err(ErrorKind::StreamMessageExceedsMaximum.into());
        }
        Ok(())
    }

    /// Drops a batch and publishes the advisory.
    fn abandon(&mut self, id: &[u8], reason: Abandoned, now: Timestamp) {
        self.atomic.remove(id);
        self.advise_batch_abandoned(id, reason, now);
    }

    /// Adds a message to its batch. The first message starts the batch.
    fn stage_atomic(
        &mut self,
        message: &Inbound,
        id: &Bytes,
        now: Timestamp,
    ) -> Result<End, ApiError> {
        if !self.config.allow_atomic {
            return Err(ErrorKind::AtomicPublishDisabled.into());
        }
        if id.len() > MAX_ID_LEN {
            return Err(ErrorKind::AtomicPublishInvalidBatchId.into());
        }
        let fields = PublishHeaders::parse(&message.header);
        let Some(sequence) = fields.batch_sequence.and_then(number) else {
            return Err(ErrorKind::AtomicPublishMissingSeq.into());
        };

        let limits = self.context.batches;
        let without_message = fields.batch_commit == Some(END_OF_BATCH);
        let size = if without_message { sequence.saturating_sub(1) } else { sequence };
        if !self.atomic.open.contains_key(id) {
            if sequence != 1 {
                return Err(if size > limits.max_messages {
                    ErrorKind::AtomicPublishTooLargeBatch.with(limits.max_messages)
                } else {
                    ErrorKind::AtomicPublishIncompleteBatch.into()
                });
            }
            self.free_stage(&message.header)
                .map_err(|error| ErrorKind::StreamStoreFailed.with(error))?;
            self.open_atomic(id, now)?;
        }

        let end = match fields.batch_commit {
            None => End::None,
            Some(COMMIT) => End::With,
            Some(END_OF_BATCH) => End::Without,
            Some(_) => {
                self.atomic.remove(id);
                return Err(ErrorKind::AtomicPublishInvalidBatchCommit.into());
            }
        };

        let mut header = message.header.clone();
        if given(fields.required_api_level).is_some() {
            if level::exceeds_level(&header) {
                self.abandon(id, Abandoned::Unsupported, now);
                return Err(ErrorKind::RequiredApiLevel.into());
            }
            let mut rest = header.to_vec();
            headers::remove(&mut rest, headers::REQUIRED_API_LEVEL);
            header = rest.into();
        }

        let Some(batch) = self.atomic.open.get_mut(id) else {
            return Err(ErrorKind::AtomicPublishIncompleteBatch.into());
        };
        batch.deadline = now.saturating_add(limits.timeout);
        batch.last += 1;
        if batch.last != sequence || (sequence == 1 && end == End::Without) {
            self.abandon(id, Abandoned::Incomplete, now);
            return Err(ErrorKind::AtomicPublishIncompleteBatch.into());
        }
        if size > limits.max_messages {
            self.abandon(id, Abandoned::Large, now);
            return Err(ErrorKind::AtomicPublishTooLargeBatch.with(limits.max_messages));
        }

        let staged = NewMessage {
            subject: &message.subject,
            header: &header,
            payload: &message.payload,
            ..NewMessage::default()
        };
        // The last message is staged too, so that the staging store alone shows that the batch is
        // complete. The module documentation explains the timestamp.
        let next = Timestamp::from_nanos(self.last_sequence.next().get().cast_signed());
        let check = DiscardNewCheck::Skip;
        let stored = batch.store.store_raw_message(staged, StreamSequence::ZERO, next, check, now);
        while batch.store.poll_effect().is_some() {}
        if !stored.is_ok_and(|stored| stored.sequence.get() == sequence) {
            self.abandon(id, Abandoned::Incomplete, now);
            return Err(ErrorKind::AtomicPublishIncompleteBatch.into());
        }

        batch.charge.set_rounded(batch.store.fast_state().bytes);
        if !self.context.memory.admits(Use::Batches, &batch.charge) {
            self.intervene(Intervention::WorkingMemory, message.subject.clone());
            self.abandon(id, Abandoned::Large, now);
            let reason = "too many bytes in open atomic batches";
            return Err(ErrorKind::AccountResourcesExceeded.because(reason));
        }
        Ok(end)
    }

    /// Deletes the staging store of an earlier batch with the id in `header`. This needs a sync,
    /// unless the driver has already done the work that [`Stream::access_of`] requests.
    fn free_stage(&mut self, header: &[u8]) -> StoreResult<()> {
        let Some(last) = self.atomic.stage_taken_until(header) else { return Ok(()) };
        if let Some(error) = self.write_error() {
            return Err(error.clone());
        }
        if self.store.durable_sequence() < last {
            self.store.with(|store| store.sync())?;
        }
        self.atomic.durable(last);
        Ok(())
    }

    fn open_atomic(&mut self, id: &Bytes, now: Timestamp) -> Result<(), ApiError> {
        let limits = self.context.batches;
        if self.atomic.open.len() >= limits.atomic_per_stream {
            return Err(ErrorKind::AtomicPublishTooManyInflight.into());
        }
        let _permit = BatchPermit::take(&self.context.batch_count.atomic, limits.atomic_total)
            .ok_or(ErrorKind::AtomicPublishTooManyInflight)?;

        let hash = short_hash_of_bytes(id);
        // In a replicated stream, the RAFT log makes the batch atomic.
        let stage = match self.is_replicated() {
            true => MemoryStaging.open(&hash),
            false => self.context.staging.open(&hash),
        };
        let store = stage.map_err(|_| ErrorKind::AtomicPublishIncompleteBatch)?;

        let deadline = now.saturating_add(limits.timeout);
        // Copy the id, so that it does not keep the read buffer alive.
        let id = Bytes::copy_from_slice(id);
        let charge = self.context.memory.charge(Use::Batches);
        let batch = AtomicBatch { last: 0, search_from: 1, deadline, store, charge, _permit };
        self.atomic.open.insert(id, batch);
        self.atomic.deadline = Some(self.atomic.deadline.map_or(deadline, |d| d.min(deadline)));
        Ok(())
    }

    /// Abandons the batches that have received no message within the timeout.
    pub(crate) fn expire_atomic(&mut self, now: Timestamp) {
        if self.atomic.deadline.is_none_or(|deadline| deadline > now) {
            return;
        }
        let mut expired: Vec<Bytes> = self
            .atomic
            .open
            .iter()
            .filter(|(_, batch)| batch.deadline <= now)
            .map(|(id, _)| id.clone())
            .collect();
        expired.sort_unstable();
        for id in expired {
            self.abandon(&id, Abandoned::Timeout, now);
        }
        self.atomic.deadline = self.atomic.open.values().map(|batch| batch.deadline).min();
    }

    /// Does a bounded part of the current commit. All messages are checked before any is stored.
    /// Returns the outcome once the commit is done.
    pub(crate) fn commit_step(&mut self, now: Timestamp) -> Option<Published> {
        let mut commit = self.atomic.committing.take()?;
        let mut left = PART_BYTES;
        while left > 0 {
            work_counter::count(STEPS_OF_A_MESSAGE);
            match self.advance_commit(&mut commit, &mut left, now) {
                CommitStep::Next => {}
                CommitStep::Wait => break,
                CommitStep::Done(published) => return Some(published),
            }
        }
        self.atomic.committing = Some(commit);
        None
    }

    fn advance_commit(
        &mut self,
        commit: &mut Commit,
        left: &mut usize,
        now: Timestamp,
    ) -> CommitStep {
        let Commit { message, id, end, phase } = commit;
        let reply = &message.reply;
        let next = match phase {
            Phase::Syncing(_) => match self.start_checking(reply, id, *end, now) {
                Ok(checking) => checking,
                Err(published) => return CommitStep::Done(published),
            },
            Phase::Checking { staged, proposals, last } => {
                let sequence = proposals.len() as u64 + 1;
                if sequence <= *last {
                    return match self.check_member(id, sequence, staged, now) {
                        Ok(Some(proposal)) => {
                            *left =
                                left.saturating_sub(part_cost(&proposal.header, &proposal.payload));
                            proposals.push(proposal);
                            CommitStep::Next
                        }
                        Ok(None) => CommitStep::Wait,
                        Err(error) => self.refuse_batch(id, reply, error),
                    };
                }
                match self.end_checking(staged, proposals, reply) {
                    Ok(storing) => storing,
                    Err(error) => return self.refuse_batch(id, reply, error),
                }
            }
            Phase::Storing { proposals, .. } if self.is_replicated() => {
                return match self.propose_staged(id, std::mem::take(proposals), now) {
                    Ok(()) => CommitStep::Done(Published::Staged),
                    Err(error) => self.refuse_batch(id, reply, error),
                };
            }
            Phase::Storing { proposals, .. }
                if self.must_load_for(proposals.as_slice().first()) =>
            {
                return CommitStep::Wait;
            }
            Phase::Storing { proposals, published, span } => match proposals.next() {
                Some(proposal) if !matches!(published, Published::Failed(_)) => {
                    *left = left.saturating_sub(part_cost(&proposal.header, &proposal.payload));
                    let fields = PublishHeaders::parse(&proposal.header);
                    let member = Stream::atomic_member(&fields);
                    *published = self.apply_as(&proposal, StorePosition::Next, member, now);
                    // Only the last message has the reply subject, and it must not acknowledge a
                    // batch with a hole.
                    if let Published::Refused(error) = published
                        && !proposals.as_slice().is_empty()
                    {
                        return self.refuse_batch(id, reply, error.clone());
                    }
                    return CommitStep::Next;
                }
                _ => {
                    let published = std::mem::replace(published, Published::Handled);
                    self.end_storing(id, *span, &published, reply);
                    return CommitStep::Done(published);
                }
            },
        };
        *phase = next;
        CommitStep::Next
    }

    /// Whether a block must be loaded before this message can be stored.
    fn must_load_for(&mut self, next: Option<&Proposal>) -> bool {
        let access =
            next.and_then(|next| self.access_of(&next.subject, &next.header, &next.payload));
        self.must_load(access)
    }

    /// Proposes the checked messages of a batch, and drops its stage.
    fn propose_staged(
        &mut self,
        id: &Bytes,
        proposals: impl Iterator<Item = Proposal>,
        now: Timestamp,
    ) -> Result<(), ApiError> {
        let incomplete = || ApiError::from(ErrorKind::AtomicPublishIncompleteBatch);
        let stage = &mut self.atomic.open.get_mut(id).ok_or_else(incomplete)?.store;
        let with_subject = |(proposal, sequence): (Proposal, u64)| {
            let subject = stage.subject_for_sequence(sequence.into()).map_err(|_| incomplete())?;
            subject.map(|subject| (proposal, subject)).ok_or_else(incomplete)
        };
        let messages = proposals.zip(1..).map(with_subject).collect::<Result<_, _>>()?;
        self.atomic.remove(id);
        self.propose_batch(id, messages, now)
    }

    fn refuse_batch(&mut self, id: &Bytes, reply: &Bytes, error: ApiError) -> CommitStep {
        self.atomic.remove(id);
        CommitStep::Done(self.refuse(reply, error))
    }

    /// Starts checking a batch whose staging store is durable.
    fn start_checking(
        &mut self,
        reply: &Bytes,
        id: &Bytes,
        end: End,
        now: Timestamp,
    ) -> Result<Phase, Published> {
        if let Some(error) = self.write_error().cloned() {
            self.atomic.remove(id);
            self.refuse(reply, ErrorKind::StreamStoreFailed.with(&error));
            return Err(Published::Failed(error));
        }

        let batch = self.atomic.open.get_mut(id);
        let last = batch.and_then(|batch| batch.store.sync().is_ok().then_some(batch.last));
        let Some(last) = last else {
            self.abandon(id, Abandoned::Incomplete, now);
            return Err(self.refuse(reply, ErrorKind::AtomicPublishIncompleteBatch.into()));
        };
        let last = if end == End::Without { last.saturating_sub(1) } else { last };
        let staged = Box::new(Staged::new((end == End::Without).then_some(last)));
        Ok(Phase::Checking { staged, proposals: Vec::new(), last })
    }

    /// Checks one message of a batch. `None` if a subject's last message must be looked up first,
    /// or a block loaded.
    fn check_member(
        &mut self,
        id: &Bytes,
        sequence: u64,
        staged: &mut Staged,
        now: Timestamp,
    ) -> Result<Option<Proposal>, ApiError> {
        let incomplete = || ApiError::from(ErrorKind::AtomicPublishIncompleteBatch);
        let batch = self.atomic.open.get_mut(id).ok_or_else(incomplete)?;
        let message =
            batch.store.load(sequence.into()).map_err(|_| incomplete())?.ok_or_else(incomplete)?;
        let (header, payload) = (message.header_bytes(), message.payload_bytes());
        let fields = PublishHeaders::parse(&header);
        if given(fields.expected_last_message_id).is_some() {
            return Err(ErrorKind::AtomicPublishUnsupportedHeaderBatch
                .with(headers::EXPECTED_LAST_MESSAGE_ID));
        }

        if !staged.knows_last(&fields)
            && let Some(lookup) = self.needed_lookup(&fields)
        {
            self.lookup = Some(lookup);
            return Ok(None);
        }
        if self.must_load(self.access_of(message.subject(), &header, &payload)) {
            return Ok(None);
        }

        let subject = self.try_transform(message.subject_bytes())?;
        let reply = Bytes::new();
        let proposal = Proposal { subject, reply, header: header.clone(), payload, trusted: false };
        let checked = self.check_staged(staged, proposal, now);
        self.lookup = None;
        match checked {
            Ok(proposal) => Ok(Some(proposal)),
            Err(Refusal::Error(error)) => Err(error),
            Err(Refusal::Duplicate(_)) => {
                Err(ErrorKind::AtomicPublishContainsDuplicateMessage.into())
            }
        }
    }

    fn end_checking(
        &mut self,
        staged: &Staged,
        proposals: &mut Vec<Proposal>,
        reply: &Bytes,
    ) -> Result<Phase, ApiError> {
        // Check the account's limit once for the whole batch, so that the limit cannot cut it
        // short.
        self.check_quota(staged.bytes(), 0, 0)?;
        if let Some(last) = proposals.last_mut() {
            last.reply = reply.clone();
        }
        let before = self.last_sequence;
        let last = StreamSequence::new(before.get().saturating_add(proposals.len() as u64));
        let proposals = std::mem::take(proposals).into_iter();
        Ok(Phase::Storing { proposals, published: Published::Handled, span: Span { before, last } })
    }

    fn end_storing(&mut self, id: &Bytes, mut span: Span, published: &Published, reply: &Bytes) {
        let mut is_interrupted = false;
        if let Published::Failed(error) = published {
            self.refuse(reply, ErrorKind::StreamStoreFailed.with(error));
            is_interrupted = self.store.fast_state().last_seq > span.before;
        }
        if !is_interrupted {
            span.last = self.last_sequence;
        }

        if let Some((id, batch)) = self.atomic.open.remove_entry(id) {
            if self.config.storage == StorageType::File {
                self.atomic.committed.push(Committed { id, span, store: batch.store });
            } else {
                self.atomic.delete(batch.store);
            }
        }
    }

    /// Stores the rest of a batch that the disk had no room for.
    pub(crate) fn resume_batch(&mut self, now: Timestamp) -> StoreResult<()> {
        let last = self.last_sequence;
        if self.is_replicated() {
            return Ok(());
        }
        let Some(mut batch) = self.atomic.committed.pop_if(|it| it.span.last > last) else {
            return Ok(());
        };

        let stored = last.get().saturating_sub(batch.span.before.get());
        let ended = match self.recover_batch(&mut *batch.store, stored, now) {
            // As at startup, the stream keeps running if a limit refuses the rest of the batch.
            Err(StoreError::Other(reason)) if self.write_error().is_none() => {
                let label = format!("'{} > {}'", self.context.account, self.config.name);
                self.warn(format!("Error recovering a batch of stream {label}: {reason}"));
                batch.span.last = self.last_sequence;
                Ok(())
            }
            ended => ended.map(drop),
        };
        self.atomic.committed.push(batch);
        ended
    }

    /// Completes the batch whose commit was interrupted by a crash, if any. Call this at startup,
    /// once the stream knows the interest of its consumers. `open` returns the staging store with
    /// the given name, if it exists. On success, all staging stores can be deleted: their messages
    /// are durable or were never committed.
    ///
    /// # Errors
    /// The stream or the stage cannot be read, or the messages cannot be stored. The stream may then
    /// end with a partial batch, and the caller must keep the stages.
    pub fn finish_batch(
        &mut self,
        open: impl FnOnce(&str) -> StoreResult<Option<Box<dyn Store>>>,
        now: Timestamp,
    ) -> StoreResult<()> {
        if !self.config.allow_atomic || self.config.num_replicas > 1 {
            return Ok(());
        }
        let newest = self
            .store
            .with(|store| store.load_previous(&SubjectFilter::All, self.last_sequence))?;
        let Some(newest) = newest.found() else { return Ok(()) };
        let fields = PublishHeaders::parse(newest.header());
        let member = given(fields.batch_id).zip(fields.batch_sequence.and_then(number));
        let (Some((id, member)), None) = (member, given(fields.batch_commit)) else {
            return Ok(());
        };

        let sequence = newest.sequence().get();
        let absent = self.last_sequence.get().saturating_sub(sequence);
        let has_staged_newest = |stage: &dyn Store| {
            (1..=sequence.cast_signed()).contains(&stage.fast_state().last_time.nanos())
        };
        let mut stage = match open(&short_hash_of_bytes(id)) {
            // The stream ends within the batch. This also holds for a stage of the Go server.
            opened if absent == 0 => opened?.ok_or(StoreError::MessageNotFound)?,
            Ok(Some(stage)) if has_staged_newest(&*stage) => stage,
            Err(error) if error.is_io() => return Err(error),
            // The batch is finished. A later batch with the same id may have left a partial staging
            // store.
            _ => return Ok(()),
        };
        self.recover_batch(&mut *stage, member.saturating_add(absent), now).map(drop)
    }

    /// Stores and syncs the messages of `stage` after the first `stored`, and returns their number.
    pub(super) fn recover_batch(
        &mut self,
        stage: &mut dyn Store,
        stored: u64,
        now: Timestamp,
    ) -> Result<u64, StoreError> {
        let end = stage.fast_state().last_seq;
        let commit = stage.load(end)?.ok_or(StoreError::MessageNotFound)?;
        let commit = headers::value(commit.header(), headers::BATCH_COMMIT).map(<[u8]>::to_vec);
        let without_message = match commit.as_deref() {
            Some(COMMIT) => false,
            Some(END_OF_BATCH) => true,
            _ => return Err(StoreError::Other("batch without its end".to_owned())),
        };
        let last = if without_message { end.previous() } else { end };

        let mut recovered = 0;
        for sequence in stored.saturating_add(1)..=last.get() {
            let message = stage.load(sequence.into())?.ok_or(StoreError::MessageNotFound)?;
            let mut header = without_request_info(message.header_bytes());
            if without_message && sequence == last.get() {
                header = committed_header(&header);
            }
            let subject = self.transformed(message.subject_bytes());
            let payload = message.payload_bytes();
            let reply = Bytes::new();
            let mut proposal = Proposal { subject, reply, header, payload, trusted: false };
            self.complete(&mut proposal, now)?;

            // The resource limits were checked for the whole batch before its commit began.
            let fields = PublishHeaders::parse(&proposal.header);
            let member = Stream::atomic_member(&fields);
            match self.apply_as(&proposal, StorePosition::Next, member, now) {
                Published::Failed(error) => return Err(error),
                Published::Refused(error) => return Err(StoreError::Other(error.to_string())),
                _ => {}
            }
            recovered += 1;
        }

        self.settle(now);
        self.sync()?;
        Ok(recovered)
    }

    /// Redoes the changes that the checks make to a staged message: counter value and schedule
    /// rollup.
    fn complete(&mut self, proposal: &mut Proposal, now: Timestamp) -> Result<(), StoreError> {
        let header = proposal.header.clone();
        let fields = PublishHeaders::parse(&header);
        if self.config.allow_msg_counter
            && let Ok(Some(increment)) = counter::increment(fields.increment)
        {
            // The counter has already been validated, so only reading it can fail.
            let counter = self.load_counter(&proposal.subject);
            let mut counter = counter.map_err(|error| StoreError::Io(error.to_string()))?;
            // The size of the message has already been checked.
            let _ = self.advance(&mut counter, proposal, increment, u64::MAX);
        }
        if given(fields.rollup).is_none() && matches!(next_firing(&header, now, now), Ok(Some(_))) {
            proposal.header = rules::with_rollup(&header).into();
        }
        Ok(())
    }
}
