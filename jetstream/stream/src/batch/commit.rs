//! The commit of a complete atomic batch, in bounded steps.
//!
//! ```text
//! Syncing --staging store is durable--> Checking --all messages pass--> Storing
//! ```
//!
//! A batch that is a unit has nothing to sync, and is stored in a single step.

use super::atomic::{AbandonReason, End, Span};
use crate::Stream;
use crate::apply::{BatchMember, StorePosition};
use crate::check::{BatchSummary, Proposal, Refusal};
use crate::message::{InboundMessage, PublishOutcome};
use bytes::Bytes;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::headers;
use jetstream_api::stream::publish_headers::{PublishHeaders, given};
use jetstream_api::types::StreamSequence;
use jetstream_disk::DiskJob;
use jetstream_store::Access;
use jetstream_util::time::Now;
use jetstream_util::work_counter;
use std::sync::Arc;

/// The bytes of a batch that are checked or stored in one step, including `OVERHEAD` per message.
pub(crate) const STEP_BYTES: usize = 128 << 10;
const OVERHEAD: usize = 1 << 10;
/// The cost of checking or storing one message, measured in subject comparisons.
const STEPS_OF_A_MESSAGE: usize = 20;

/// A message's share of `STEP_BYTES`.
pub(crate) fn step_cost(header: &[u8], payload: &[u8]) -> usize {
    header.len() + payload.len() + OVERHEAD
}

/// A complete batch that is being committed to the stream.
pub(super) struct Commit {
    /// The message that ended the batch.
    message: InboundMessage,
    id: Bytes,
    end: End,
    phase: Phase,
}

enum Phase {
    /// The staging store is being synced, by the job if there is one.
    Syncing(Option<Arc<DiskJob>>),
    /// The messages are checked in order, up to the batch sequence `last`.
    Checking { staged: Box<BatchSummary>, proposals: Vec<Proposal>, last: u64 },
    /// The checked messages are being stored, or proposed if the stream is replicated.
    Storing { proposals: std::vec::IntoIter<Proposal>, published: PublishOutcome, span: Span },
}

/// The outcome of one commit step.
enum CommitStep {
    Next,
    /// The last message of a wildcard subject must be looked up first, a block loaded, or a deferred
    /// rollup completed.
    Wait,
    Done(PublishOutcome),
}

impl Commit {
    /// Starts a commit. `sync` is the job that syncs the staging store, if one is needed.
    pub(super) fn new(
        message: InboundMessage,
        id: Bytes,
        end: End,
        sync: Option<Arc<DiskJob>>,
    ) -> Commit {
        Commit { message, id, end, phase: Phase::Syncing(sync) }
    }

    /// The job that the commit waits for.
    pub(super) fn awaited(&self) -> Option<Arc<DiskJob>> {
        match &self.phase {
            Phase::Syncing(job) => job.clone(),
            _ => None,
        }
    }

    pub(super) fn is_storing(&self) -> bool {
        matches!(self.phase, Phase::Storing { .. })
    }
}

impl Phase {
    /// Prepares to store `proposals` after the sequence `before`. Only the last message gets the
    /// `reply` subject.
    fn storing(mut proposals: Vec<Proposal>, reply: &Bytes, before: StreamSequence) -> Phase {
        if let Some(last) = proposals.last_mut() {
            last.reply = reply.clone();
        }
        let last = StreamSequence::new(before.get().saturating_add(proposals.len() as u64));
        let (proposals, span) = (proposals.into_iter(), Span { before, last });
        Phase::Storing { proposals, published: PublishOutcome::Handled, span }
    }
}

impl Stream {
    /// Does one bounded step of the current commit. All messages are checked before any is stored.
    /// Returns the outcome once the commit is done.
    pub(crate) fn commit_step(&mut self, now: Now) -> Option<PublishOutcome> {
        let mut commit = self.atomic.take_commit()?;
        let mut left = STEP_BYTES;
        while left > 0 {
            work_counter::count(STEPS_OF_A_MESSAGE);
            match self.advance_commit(&mut commit, &mut left, now) {
                CommitStep::Next => {}
                CommitStep::Wait => break,
                CommitStep::Done(published) => return Some(published),
            }
        }
        self.atomic.put_back_commit(commit);
        None
    }

    fn advance_commit(&mut self, commit: &mut Commit, left: &mut usize, now: Now) -> CommitStep {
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
                                left.saturating_sub(step_cost(&proposal.header, &proposal.payload));
                            proposals.push(proposal);
                            CommitStep::Next
                        }
                        Ok(None) => CommitStep::Wait,
                        Err(error) => self.refuse_batch(id, reply, error),
                    };
                }
                // The account's limit is checked once for the whole batch, so that the limit cannot
                // cut the batch short.
                if let Err(error) = self.storage_limits().check_quota(staged.bytes(), 0, 0) {
                    return self.refuse_batch(id, reply, error);
                }
                Phase::storing(std::mem::take(proposals), reply, self.last_sequence)
            }
            Phase::Storing { proposals, .. } if self.is_replicated() => {
                return match self.propose_staged(id, std::mem::take(proposals), now) {
                    Ok(()) => CommitStep::Done(PublishOutcome::Staged),
                    Err(error) => self.refuse_batch(id, reply, error),
                };
            }
            Phase::Storing { proposals, span, .. } if self.atomic.is_unit(id) => {
                return self.store_unit(id, proposals.as_slice(), *span, reply, now);
            }
            Phase::Storing { proposals, .. }
                if proposals.as_slice().first().is_some_and(|next| {
                    self.has_rollup()
                        || self.must_load_for(&next.subject, &next.header, &next.payload)
                }) =>
            {
                return CommitStep::Wait;
            }
            Phase::Storing { proposals, published, span } => match proposals.next() {
                Some(proposal) if !matches!(published, PublishOutcome::Failed(_)) => {
                    *left = left.saturating_sub(step_cost(&proposal.header, &proposal.payload));
                    *published = self.store_member(&proposal, now);
                    // A message in the middle of the batch was refused. Stop here: otherwise the
                    // last message, which has the reply subject, would acknowledge an incomplete
                    // batch.
                    if let PublishOutcome::Refused(error) = published
                        && !proposals.as_slice().is_empty()
                    {
                        return self.refuse_batch(id, reply, error.clone());
                    }
                    return CommitStep::Next;
                }
                _ => {
                    let published = std::mem::replace(published, PublishOutcome::Handled);
                    self.end_storing(id, *span, &published, reply);
                    return CommitStep::Done(published);
                }
            },
        };
        *phase = next;
        CommitStep::Next
    }

    fn store_member(&mut self, proposal: &Proposal, now: Now) -> PublishOutcome {
        let fields = PublishHeaders::parse(&proposal.header);
        self.apply_as(proposal, StorePosition::Next, BatchMember::of(&fields), now)
    }

    /// Stores all checked messages of a batch at once.
    fn store_unit(
        &mut self,
        id: &Bytes,
        proposals: &[Proposal],
        span: Span,
        reply: &Bytes,
        now: Now,
    ) -> CommitStep {
        let bytes = proposals.iter().map(|it| it.stored_size(self.config.storage)).sum();
        let subject = proposals.first().map_or(&[][..], |first| &first.subject).into();
        let access = Access::Publish { subject, bytes, last_of: None };
        if self.has_rollup() || self.prefetch.must_wait(Some(access), &mut self.store) {
            return CommitStep::Wait;
        }

        let count = proposals.len() as u64;
        let started = match self.write_error() {
            Some(error) => Err(error.clone()),
            None => self.store.with(|store| store.start_unit(count, bytes, now)),
        };
        let mut published =
            started.map_or_else(|error| self.store_failed(error), |()| PublishOutcome::Handled);
        let mut left = proposals.iter();
        while !matches!(published, PublishOutcome::Failed(_) | PublishOutcome::Refused(_))
            && let Some(proposal) = left.next()
        {
            work_counter::count(STEPS_OF_A_MESSAGE);
            published = self.store_member(proposal, now);
        }

        let stored = self.store.fast_state().last_seq;
        if matches!(published, PublishOutcome::Failed(_))
            && span.before < stored
            && stored < span.last
        {
            // The rest follows when the store works again, or after a restart.
            let (atomic, mut cx) = self.atomic_and_context();
            if let Err(error) = atomic.save_unit(id, &mut cx, now) {
                let label = self.context.label(&self.config);
                self.outbox
                    .warn(format!("Could not save the rest of a batch of stream {label}: {error}"));
            }
        }
        self.store.with(|store| store.end_unit());

        match published {
            // Only the last message has the reply subject.
            PublishOutcome::Refused(error) if left.len() > 0 => self.refuse_batch(id, reply, error),
            published => {
                self.end_storing(id, span, &published, reply);
                CommitStep::Done(published)
            }
        }
    }

    /// Proposes the checked messages of a batch, and deletes its staging store.
    fn propose_staged(
        &mut self,
        id: &Bytes,
        proposals: impl Iterator<Item = Proposal>,
        now: Now,
    ) -> Result<(), ApiError> {
        let incomplete = || ApiError::from(ErrorKind::AtomicPublishIncompleteBatch);
        let stage = self.atomic.staging_store(id).ok_or_else(incomplete)?;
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
        now: Now,
    ) -> Result<Phase, PublishOutcome> {
        if let Some(error) = self.write_error().cloned() {
            self.atomic.remove(id);
            self.refuse(reply, ErrorKind::StreamStoreFailed.with(&error));
            return Err(PublishOutcome::Failed(error));
        }

        let Some(last) = self.atomic.sync(id) else {
            let (atomic, mut cx) = self.atomic_and_context();
            atomic.abandon(id, AbandonReason::Incomplete, &mut cx, now);
            return Err(self.refuse(reply, ErrorKind::AtomicPublishIncompleteBatch.into()));
        };
        let last = if end == End::Without { last.saturating_sub(1) } else { last };
        let staged = Box::new(BatchSummary::new((end == End::Without).then_some(last)));
        Ok(Phase::Checking { staged, proposals: Vec::new(), last })
    }

    /// Checks one message of a batch. Returns `None` if the check must wait for the lookup of a
    /// subject's last message, or for a block to be loaded.
    fn check_member(
        &mut self,
        id: &Bytes,
        sequence: u64,
        staged: &mut BatchSummary,
        now: Now,
    ) -> Result<Option<Proposal>, ApiError> {
        let incomplete = || ApiError::from(ErrorKind::AtomicPublishIncompleteBatch);
        let stage = self.atomic.staging_store(id).ok_or_else(incomplete)?;
        let message =
            stage.load(sequence.into()).map_err(|_| incomplete())?.ok_or_else(incomplete)?;
        let (header, payload) = (message.header_bytes(), message.payload_bytes());
        let fields = PublishHeaders::parse(&header);
        if given(fields.expected_last_message_id).is_some() {
            return Err(ErrorKind::AtomicPublishUnsupportedHeaderBatch
                .with(headers::EXPECTED_LAST_MESSAGE_ID));
        }

        if !staged.knows_last(&fields) && self.lookup.start(&fields, &self.store) {
            return Ok(None);
        }
        if self.must_load_for(message.subject(), &header, &payload) {
            return Ok(None);
        }

        let subject = self.transform.try_apply(message.subject_bytes(), &mut self.random)?;
        let reply = Bytes::new();
        let proposal = Proposal { subject, reply, header: header.clone(), payload, trusted: false };
        let checked = self.checker().check_staged(staged, proposal, now.wall);
        self.lookup.clear();
        match checked {
            Ok(proposal) => Ok(Some(proposal)),
            Err(Refusal::Error(error)) => Err(error),
            Err(Refusal::Duplicate(_)) => {
                Err(ErrorKind::AtomicPublishContainsDuplicateMessage.into())
            }
        }
    }

    /// Ends a commit whose last stored message had the outcome `published`.
    fn end_storing(
        &mut self,
        id: &Bytes,
        mut span: Span,
        published: &PublishOutcome,
        reply: &Bytes,
    ) {
        let mut is_interrupted = false;
        if let PublishOutcome::Failed(error) = published {
            self.refuse(reply, ErrorKind::StreamStoreFailed.with(error));
            is_interrupted = self.store.fast_state().last_seq > span.before;
        }
        if !is_interrupted {
            span.last = self.last_sequence;
        }

        self.atomic.close(id, span, self.last_sequence);
    }
}
