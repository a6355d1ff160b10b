//! Atomic batches. The messages of a batch are collected in a temporary *staging store*, and are
//! then checked and stored together.
//!
//! A staging store begins in memory. A small batch stays there, and reaches a file stream as one
//! [unit](Store::start_unit). Any other batch of an unreplicated file stream *spills* into files,
//! from which a restart can complete it.
//!
//! This module holds the open batches and their staging stores. See [`commit`](super::commit) and
//! [`recovery`](super::recovery) for how a complete batch reaches the stream.

use super::MAX_ID_LEN;
use super::commit::{Commit, STEP_BYTES, step_cost};
use super::context::StagingContext;
use crate::check::PostStoreActions;
use crate::context::{BatchPermit, MemoryStaging, StagingArea};
use crate::message::InboundMessage;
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
use jetstream_store::{DiscardNewCheck, NewMessage, Store};
use jetstream_util::base62::short_hash_of_bytes;
use jetstream_util::meter::Charge;
use jetstream_util::time::{Instant, Now, Timestamp};
use jetstream_util::work_counter;
use std::sync::Arc;

/// The commit header value that ends a batch without storing the message that carries it.
pub(super) const END_OF_BATCH: &[u8] = b"eob";
/// The commit header value that ends a batch and stores the message that carries it.
pub(super) const COMMIT: &[u8] = b"1";

/// The reason why a batch was abandoned, as reported in advisories.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AbandonReason {
    Timeout,
    Large,
    Incomplete,
    Unsupported,
}

impl AbandonReason {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            AbandonReason::Timeout => "timeout",
            AbandonReason::Large => "large",
            AbandonReason::Incomplete => "incomplete",
            AbandonReason::Unsupported => "unsupported",
        }
    }
}

struct AtomicBatch {
    /// The batch sequence of the last message.
    last: u64,
    /// The batch sequence at which [`AtomicBatches::any_staged`] begins.
    search_from: u64,
    deadline: Instant,
    store: Box<dyn Store>,
    place: Place,
    /// Charges the size of `store` to the account's working memory.
    charge: Charge,
    _permit: BatchPermit,
}

/// Where a batch is staged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Place {
    /// In memory, because the stream is in memory too, or its RAFT log makes the batch atomic.
    Memory,
    /// In memory, for as long as the batch can be a unit. `cost` is its share of a commit's step.
    Unit {
        cost: usize,
    },
    Files,
}

/// The stream sequences of a batch: those after `before`, up to `last`.
#[derive(Clone, Copy)]
pub(super) struct Span {
    pub before: StreamSequence,
    pub last: StreamSequence,
}

/// The staging store of a batch that is stored in the stream, or was partly stored before a write
/// failed.
pub(super) struct StoredBatch {
    id: Bytes,
    pub span: Span,
    pub store: Box<dyn Store>,
}

/// Whether a message ends its batch, according to its commit header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum End {
    /// More messages follow.
    None,
    /// The message commits the batch, and is stored with it.
    With,
    /// The message commits the batch, and is not stored itself.
    Without,
}

/// The open atomic batches of a stream. Each holds a [`BatchPermit`] of the server.
#[derive(Default)]
pub(crate) struct AtomicBatches {
    open: HashMap<Bytes, AtomicBatch, ahash::RandomState>,
    /// The batch that is being committed.
    committing: Option<Box<Commit>>,
    /// No batch times out before this time.
    deadline: Option<Instant>,
    /// Staging stores of committed batches, to delete once the stream has synced their messages.
    committed: Vec<StoredBatch>,
    /// Disk jobs that delete staging stores.
    removals: Vec<Arc<DiskJob>>,
    /// The same jobs with the ids of their batches, until they have run. After a crash, such a
    /// store could pass for that of a later batch with its id, so that batch must replace it.
    removing: Vec<(Bytes, Arc<DiskJob>)>,
}

impl AtomicBatches {
    /// The job that the commit of a batch waits for.
    pub(crate) fn awaited(&self) -> Option<Arc<DiskJob>> {
        self.committing.as_ref()?.awaited()
    }

    /// Whether a batch is being committed and is not waiting for a disk job.
    pub(crate) fn is_committing(&self) -> bool {
        self.committing.is_some() && self.awaited().is_none()
    }

    /// Whether a batch is partly stored.
    pub(crate) fn is_storing(&self) -> bool {
        self.committing.as_ref().is_some_and(|commit| commit.is_storing())
    }

    /// Takes the jobs that delete staging stores. If a job never runs, the next startup cleans up.
    pub(crate) fn take_removals(&mut self) -> Vec<Arc<DiskJob>> {
        std::mem::take(&mut self.removals)
    }

    fn delete(&mut self, id: Bytes, mut store: Box<dyn Store>) {
        // Any remaining files are deleted at the next startup.
        if let Ok(Some(removal)) = store.start_delete() {
            self.removing.push((id, removal.clone()));
            self.removals.push(removal);
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.deadline
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.open.len()
    }

    /// Returns the number of a batch's staged messages, and their bytes.
    pub(crate) fn size_of(&self, id: &[u8]) -> (u64, u64) {
        self.open.get(id).map_or((0, 0), |batch| (batch.last, batch.store.fast_state().bytes))
    }

    /// Drops a batch and its staged messages.
    pub(super) fn remove(&mut self, id: &[u8]) {
        if let Some((id, batch)) = self.open.remove_entry(id) {
            self.delete(id, batch.store);
        }
    }

    /// Deletes the staging stores of the batches that end at or before the durable `sequence`.
    pub(crate) fn durable(&mut self, sequence: StreamSequence) {
        if self.committed.is_empty() {
            return;
        }
        let done: Vec<_> = self.committed.extract_if(.., |it| it.span.last <= sequence).collect();
        for batch in done {
            self.delete(batch.id, batch.store);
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

    /// Whether `matches` holds for the subject and header of any staged message of a batch. An
    /// unreadable message counts as a match.
    ///
    /// The search begins at the previous match, because a commit that waits repeats the search
    /// whenever another message arrives.
    pub(crate) fn any_staged(
        &mut self,
        id: &[u8],
        mut matches: impl FnMut(&[u8], &[u8]) -> bool,
    ) -> bool {
        let Some(batch) = self.open.get_mut(id) else { return false };
        let mut sequences = (batch.search_from..=batch.last).chain(1..batch.search_from);
        sequences.any(|sequence| {
            work_counter::count(1);
            batch.search_from = sequence;
            let Ok(Some(message)) = batch.store.load(sequence.into()) else { return true };
            matches(message.subject(), message.header())
        })
    }

    /// Drops a batch, and publishes the advisory that the batch was abandoned.
    pub(super) fn abandon(
        &mut self,
        id: &[u8],
        reason: AbandonReason,
        cx: &mut StagingContext<'_>,
        now: Now,
    ) {
        self.remove(id);
        cx.advise_abandoned(id, reason, now.wall);
    }

    /// Adds a message to its batch. The first message starts the batch.
    pub(super) fn stage(
        &mut self,
        message: &InboundMessage,
        id: &Bytes,
        cx: &mut StagingContext<'_>,
        now: Now,
    ) -> Result<End, ApiError> {
        if !cx.config.allow_atomic {
            return Err(ErrorKind::AtomicPublishDisabled.into());
        }
        if id.len() > MAX_ID_LEN {
            return Err(ErrorKind::AtomicPublishInvalidBatchId.into());
        }
        let fields = PublishHeaders::parse(&message.header);
        let Some(sequence) = fields.batch_sequence.and_then(number) else {
            return Err(ErrorKind::AtomicPublishMissingSeq.into());
        };

        let limits = cx.settings.batches;
        let without_message = fields.batch_commit == Some(END_OF_BATCH);
        let size = if without_message { sequence.saturating_sub(1) } else { sequence };
        if !self.open.contains_key(id) {
            if sequence != 1 {
                return Err(if size > limits.max_messages {
                    ErrorKind::AtomicPublishTooLargeBatch.with(limits.max_messages)
                } else {
                    ErrorKind::AtomicPublishIncompleteBatch.into()
                });
            }
            self.free_stage(&message.header, cx)
                .map_err(|error| ErrorKind::StreamStoreFailed.with(error))?;
            self.start(id, cx, now)?;
        }

        let end = match fields.batch_commit {
            None => End::None,
            Some(COMMIT) => End::With,
            Some(END_OF_BATCH) => End::Without,
            Some(_) => {
                self.remove(id);
                return Err(ErrorKind::AtomicPublishInvalidBatchCommit.into());
            }
        };

        let mut header = message.header.clone();
        if given(fields.required_api_level).is_some() {
            if level::exceeds_level(&header) {
                self.abandon(id, AbandonReason::Unsupported, cx, now);
                return Err(ErrorKind::RequiredApiLevel.into());
            }
            let mut rest = header.to_vec();
            headers::remove(&mut rest, headers::REQUIRED_API_LEVEL);
            header = rest.into();
        }

        let Some(batch) = self.open.get_mut(id) else {
            return Err(ErrorKind::AtomicPublishIncompleteBatch.into());
        };
        batch.deadline = now.steady.saturating_add(limits.timeout);
        batch.last += 1;
        if batch.last != sequence || (sequence == 1 && end == End::Without) {
            self.abandon(id, AbandonReason::Incomplete, cx, now);
            return Err(ErrorKind::AtomicPublishIncompleteBatch.into());
        }
        if size > limits.max_messages {
            self.abandon(id, AbandonReason::Large, cx, now);
            return Err(ErrorKind::AtomicPublishTooLargeBatch.with(limits.max_messages));
        }

        // The last message is staged too, so that the staging store alone shows that the batch is
        // complete. The documentation of `recovery` explains the timestamp.
        let next = Timestamp::from_nanos(cx.last_sequence.next().get().cast_signed());
        let stored =
            add(&mut *batch.store, [&message.subject, &header, &message.payload], next, now);
        if stored != Ok(sequence) {
            self.abandon(id, AbandonReason::Incomplete, cx, now);
            return Err(ErrorKind::AtomicPublishIncompleteBatch.into());
        }

        batch.charge.set_rounded(batch.store.fast_state().bytes);
        if !cx.settings.memory.admits(Use::Batches, &batch.charge) {
            cx.outbox.intervene(Intervention::WorkingMemory, message.subject.clone());
            self.abandon(id, AbandonReason::Large, cx, now);
            let reason = "too many bytes in open atomic batches";
            return Err(ErrorKind::AccountResourcesExceeded.because(reason));
        }

        if let Place::Unit { cost } = &mut batch.place {
            *cost += step_cost(&header, &message.payload);
            if (*cost > STEP_BYTES || may_purge(&fields)) && self.spill(id, cx, now).is_err() {
                self.abandon(id, AbandonReason::Incomplete, cx, now);
                return Err(ErrorKind::AtomicPublishIncompleteBatch.into());
            }
        }
        Ok(end)
    }

    /// Moves an open batch from memory into files. After an error, the batch is still in memory.
    fn spill(&mut self, id: &[u8], cx: &mut StagingContext<'_>, now: Now) -> StoreResult<()> {
        let batch = self.open.get_mut(id).ok_or(StoreError::MessageNotFound)?;
        let mut files = cx.settings.staging.open(&short_hash_of_bytes(id))?;
        let copied = (1..=batch.last).try_for_each(|sequence| {
            let found = batch.store.load(sequence.into())?.ok_or(StoreError::MessageNotFound)?;
            let parts = [found.subject(), found.header(), found.payload()];
            let is_next = add(&mut *files, parts, found.timestamp(), now)? == sequence;
            if is_next { Ok(()) } else { Err(StoreError::SequenceMismatch) }
        });
        match copied {
            Ok(()) => (batch.store, batch.place) = (files, Place::Files),
            Err(_) => self.delete(Bytes::copy_from_slice(id), files),
        }
        copied
    }

    /// Deletes the staging store of an earlier batch with the id in `header`. This needs a sync,
    /// unless the driver has already done the work that
    /// [`Stream::access_of`](crate::Stream::access_of) requests.
    fn free_stage(&mut self, header: &[u8], cx: &mut StagingContext<'_>) -> StoreResult<()> {
        let Some(last) = self.stage_taken_until(header) else { return Ok(()) };
        if let Some(error) = cx.write_error {
            return Err(error.clone());
        }
        if cx.store.durable_sequence() < last {
            cx.store.with(|store| store.sync())?;
        }
        self.durable(last);
        Ok(())
    }

    fn start(&mut self, id: &Bytes, cx: &mut StagingContext<'_>, now: Now) -> Result<(), ApiError> {
        let limits = cx.settings.batches;
        if self.open.len() >= limits.atomic_per_stream {
            return Err(ErrorKind::AtomicPublishTooManyInflight.into());
        }
        let _permit = BatchPermit::take(&cx.settings.batch_count.atomic, limits.atomic_total)
            .ok_or(ErrorKind::AtomicPublishTooManyInflight)?;

        self.removing.retain(|(_, removal)| !removal.is_done());
        let place = if cx.is_replicated || cx.config.storage == StorageType::Memory {
            Place::Memory
        } else if !cx.config.resumes_from_last_message()
            || self.removing.iter().any(|it| it.0 == id)
        {
            Place::Files
        } else {
            Place::Unit { cost: 0 }
        };
        let hash = short_hash_of_bytes(id);
        let stage = match place {
            Place::Files => cx.settings.staging.open(&hash),
            _ => MemoryStaging.open(&hash),
        };
        let store = stage.map_err(|_| ErrorKind::AtomicPublishIncompleteBatch)?;

        let deadline = now.steady.saturating_add(limits.timeout);
        // Copy the id, so that it does not keep the read buffer alive.
        let id = Bytes::copy_from_slice(id);
        let charge = cx.settings.memory.charge(Use::Batches);
        let batch =
            AtomicBatch { last: 0, search_from: 1, deadline, store, place, charge, _permit };
        self.open.insert(id, batch);
        self.deadline = Some(self.deadline.map_or(deadline, |d| d.min(deadline)));
        Ok(())
    }

    /// Abandons the batches that have received no message within the timeout.
    pub(crate) fn expire(&mut self, cx: &mut StagingContext<'_>, now: Now) {
        if self.deadline.is_none_or(|deadline| deadline > now.steady) {
            return;
        }
        let mut expired: Vec<Bytes> = self
            .open
            .iter()
            .filter(|(_, batch)| batch.deadline <= now.steady)
            .map(|(id, _)| id.clone())
            .collect();
        expired.sort_unstable();
        for id in expired {
            self.abandon(&id, AbandonReason::Timeout, cx, now);
        }
        self.deadline = self.open.values().map(|batch| batch.deadline).min();
    }

    /// Returns the staging store of an open batch.
    pub(super) fn staging_store(&mut self, id: &[u8]) -> Option<&mut dyn Store> {
        Some(&mut *self.open.get_mut(id)?.store)
    }

    /// Starts the commit of a batch that `message` has ended.
    pub(super) fn start_commit(&mut self, message: InboundMessage, id: Bytes, end: End) {
        // The staging store must be durable, so that a commit can resume after a crash.
        let sync = self.staging_store(&id).map_or(Ok(None), |store| store.start_sync());
        // A failed sync is detected by `AtomicBatches::sync`, before the batch is checked.
        self.committing = Some(Box::new(Commit::new(message, id, end, sync.unwrap_or_default())));
    }

    /// Takes the current commit for the duration of one step.
    pub(super) fn take_commit(&mut self) -> Option<Box<Commit>> {
        self.committing.take()
    }

    /// Undoes [`AtomicBatches::take_commit`], because the commit needs another step.
    pub(super) fn put_back_commit(&mut self, commit: Box<Commit>) {
        self.committing = Some(commit);
    }

    /// Syncs the staging store of a batch, and returns the batch sequence of its last message.
    /// Returns `None` if the batch is not open or the sync fails.
    pub(super) fn sync(&mut self, id: &[u8]) -> Option<u64> {
        let batch = self.open.get_mut(id)?;
        batch.store.sync().is_ok().then_some(batch.last)
    }

    /// Returns whether an open batch is to be stored as a unit.
    pub(super) fn is_unit(&self, id: &[u8]) -> bool {
        self.open.get(id).is_some_and(|batch| matches!(batch.place, Place::Unit { .. }))
    }

    /// Makes the staging store of a unit durable, because a failed write has interrupted the unit.
    pub(super) fn save_unit(
        &mut self,
        id: &[u8],
        cx: &mut StagingContext<'_>,
        now: Now,
    ) -> StoreResult<()> {
        self.spill(id, cx, now)?;
        self.staging_store(id).map_or(Ok(()), |store| store.sync().map(drop))
    }

    /// Closes a batch that has the sequences in `span`, of which the stream has used those up to
    /// `last`. Staged files are kept until the sequences are durable.
    pub(super) fn close(&mut self, id: &[u8], span: Span, last: StreamSequence) {
        let Some((id, batch)) = self.open.remove_entry(id) else { return };
        let is_needed = match batch.place {
            Place::Memory => false,
            Place::Unit { .. } => last < span.last,
            Place::Files => true,
        };
        if is_needed {
            self.keep_until_durable(StoredBatch { id, span, store: batch.store });
        } else {
            self.delete(id, batch.store);
        }
    }

    pub(super) fn keep_until_durable(&mut self, batch: StoredBatch) {
        self.committed.push(batch);
    }

    /// Takes the newest committed batch if a stream that ends at `last` lacks some of its messages.
    pub(super) fn take_interrupted(&mut self, last: StreamSequence) -> Option<StoredBatch> {
        self.committed.pop_if(|it| it.span.last > last)
    }

    /// Panics if a batch is open without a timer.
    pub(crate) fn check_invariants(&self) {
        assert!(self.open.is_empty() || self.deadline.is_some(), "an atomic batch never times out");
    }
}

/// Adds a message to a staging store, and returns its batch sequence.
fn add(
    stage: &mut dyn Store,
    [subject, header, payload]: [&[u8]; 3],
    timestamp: Timestamp,
    now: Now,
) -> StoreResult<u64> {
    let staged = NewMessage { subject, header, payload, ..NewMessage::default() };
    let check = DiscardNewCheck::Skip;
    let stored = stage.store_raw_message(staged, StreamSequence::ZERO, timestamp, check, now);
    while stage.poll_effect().is_some() {}
    Ok(stored?.sequence.get())
}

/// Returns whether storing a message may purge others, which a unit cannot undo. A schedule
/// replaces the messages of its subject.
fn may_purge(fields: &PublishHeaders<'_>) -> bool {
    let actions = PostStoreActions::of(fields);
    actions.rollup.is_some() || actions.ended_schedule.is_some() || given(fields.schedule).is_some()
}
