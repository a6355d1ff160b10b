//! Stores a checked message, and then carries out its rollup, its republish and its
//! acknowledgement.

use super::batch::FastReply;
use super::check::{PostStoreActions, Proposal};
use super::deferred_purges::replaced_by;
use super::incidents::FullQueue;
use super::message::{OutboundMessage, PublishOutcome, StreamEffect};
use super::outbox::OnFailure;
use super::{Stream, rules};
use bytes::Bytes;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::guarantees::{Commit, ReadConsistency};
use jetstream_api::stream::publish_headers::{PublishHeaders, given, number};
use jetstream_api::types::StreamSequence;
use jetstream_store::error::StoreError;
use jetstream_store::filter::SubjectFilter;
use jetstream_store::{BulkCause, DiscardNewCheck, NewMessage, PurgeRequest, StoreEffect};
use jetstream_util::time::{MAX_LEAD, Now, Timestamp};
use std::time::Duration;

/// The sequence and time at which a message is stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StorePosition {
    /// After the last message, with the current time.
    Next,
    /// At this sequence and time, decided by a leader or by the origin of a mirror.
    At {
        /// The sequence.
        sequence: StreamSequence,
        /// The time.
        timestamp: Timestamp,
    },
}

/// The batch that a message belongs to.
#[derive(Clone, Copy, Debug)]
pub(super) enum BatchMember<'a> {
    /// The message is not part of a batch.
    No,
    /// The message has this sequence in the atomic batch `id`.
    Atomic { id: &'a [u8], sequence: u64 },
    /// The message is part of a fast batch.
    Fast(&'a FastReply),
}

impl<'a> BatchMember<'a> {
    /// Returns the atomic batch that a message's header names, if any.
    pub(super) fn of(fields: &PublishHeaders<'a>) -> BatchMember<'a> {
        match given(fields.batch_id) {
            None => BatchMember::No,
            Some(id) => BatchMember::Atomic {
                id,
                sequence: fields.batch_sequence.and_then(number).unwrap_or(0),
            },
        }
    }
}

impl Stream {
    /// Returns the timestamp for an unreplicated message. The clock is read once for many messages,
    /// but a reader that resumes by time needs another timestamp for each. A clock that was set
    /// back is followed.
    fn stamp(&mut self, now: Timestamp) -> Timestamp {
        let next = self.last_stamp.saturating_add(Duration::from_nanos(1));
        self.last_stamp = if next.saturating_since(now) < MAX_LEAD { next.max(now) } else { now };
        self.last_stamp
    }

    /// Stores a message that has passed [`check`](Stream::check), replies to its publisher, and
    /// carries out the actions that its header requests.
    pub(super) fn apply_as(
        &mut self,
        proposal: &Proposal,
        place: StorePosition,
        member: BatchMember<'_>,
        now: Now,
    ) -> PublishOutcome {
        if let Some(error) = self.write_error().cloned() {
            return self.not_stored(&proposal.reply, member, error);
        }
        if let StorePosition::At { sequence, .. } = place
            && !self.take_position(sequence)
        {
            return PublishOutcome::OutOfSequence;
        }

        let fields = PublishHeaders::parse(&proposal.header);
        let actions = PostStoreActions::of(&fields);
        let storage = self.config.storage;
        // Resource limits were already checked for batches.
        let is_single = matches!(member, BatchMember::No);
        let is_in_atomic = matches!(member, BatchMember::Atomic { .. });
        if is_single && !self.storage_limits().server_admits(proposal, 0) {
            self.outbox.warn(format!("JetStream {storage} resource limits exceeded for server"));
            return self.refuse(&proposal.reply, ErrorKind::InsufficientResources.into());
        }

        self.record_epochs();
        let now = Now { wall: self.stamp(now.wall), ..now };
        if self.lacks_interest(&proposal.subject) {
            return self.skip(proposal, &actions, member, now);
        }

        // The subject's previous sequence must be read before this message becomes its last.
        let republish = match self.republish_destination(&proposal.subject) {
            Ok(republish) => republish,
            Err(error) if is_single && !proposal.trusted => {
                return self.refuse(&proposal.reply, ErrorKind::StreamStoreFailed.with(error));
            }
            // The previous sequence cannot be read. No client would retry this message, so store it
            // without republishing it.
            Err(_) => None,
        };

        let size = proposal.stored_size(self.config.storage);
        if is_single && let Err(error) = self.storage_limits().check_account(proposal, 0, 0) {
            self.outbox.warn(format!(
                "JetStream {} resource limits exceeded for account: {}",
                storage.as_str(),
                parser::compat::quote::quote(&self.context.account)
            ));
            return self.refuse(&proposal.reply, error);
        }

        let (ttl, header) = match rules::time_to_live(&self.config, &fields, &proposal.header) {
            Ok(both) => both,
            Err(error) => return self.refuse(&proposal.reply, error),
        };
        let message = NewMessage {
            subject: &proposal.subject,
            header: &header,
            payload: &proposal.payload,
            ttl,
        };
        let full_queue = FullQueue::of(&self.config, &self.store, self.leads(), size);
        let stored = match place {
            StorePosition::Next => self.store.with(|store| store.store_message(message, now)),
            StorePosition::At { sequence, timestamp } => self.store.with(|store| {
                store.store_raw_message(message, sequence, timestamp, DiscardNewCheck::Enforce, now)
            }),
        };

        let stored = match stored {
            Ok(stored) => stored,
            Err(error)
                if error.is_passing()
                    && place == StorePosition::Next
                    && !is_in_atomic
                    // If the store accepted the message before it failed, the next arm handles the
                    // error.
                    && self.store.fast_state().last_seq == self.last_sequence =>
            {
                // The error is transient, usually a full disk, so smaller messages may still fit.
                self.record_refusal(error.clone(), size);
                return self.refuse(&proposal.reply, ErrorKind::StreamStoreFailed.with(error));
            }
            Err(error) => return self.store_refused(&proposal.reply, member, error),
        };

        let sequence = stored.sequence;
        self.last_sequence = sequence;
        self.ids.record(actions.message_id, sequence, stored.timestamp);
        if let Some(queue) = full_queue {
            self.record_discarded(queue.discarded(&self.store));
        }
        self.drain_displaced(&proposal.subject);
        self.outbox.stored(sequence, proposal.subject.clone());

        if let Err(error) = self.roll_up(&proposal.subject, &actions, 1) {
            return self.store_failed(error);
        }

        if let Some(copy) = republish {
            let message = copy.into_message(&self.config.name, proposal, &header, &stored);
            self.outbox.hold(self.last_sequence, message, OnFailure::Drop);
        }
        self.acknowledge(proposal, sequence, member, now);
        PublishOutcome::Stored(sequence)
    }

    /// Makes `sequence` the stream's next sequence if that is allowed: an empty copy starts at the
    /// same sequence as its origin.
    fn take_position(&mut self, sequence: StreamSequence) -> bool {
        if sequence == self.last_sequence.next() {
            return true;
        }
        if !self.last_sequence.is_zero() && self.config.mirror.is_none() {
            return false;
        }
        let state = self.store.fast_state();
        if !state.first_seq.is_zero() || self.store.with(|store| store.compact(sequence)).is_err() {
            return false;
        }
        self.drain_store();
        self.last_sequence = sequence.previous();
        true
    }

    /// Assigns a sequence to a message that no consumer wants, without storing the message.
    fn skip(
        &mut self,
        proposal: &Proposal,
        actions: &PostStoreActions<'_>,
        member: BatchMember<'_>,
        now: Now,
    ) -> PublishOutcome {
        let (next, id) = (StreamSequence::default(), actions.message_id);
        let sequence = match self.store.with(|store| store.skip_no_interest(next, id, now)) {
            Ok(sequence) => sequence,
            Err(error) => return self.store_refused(&proposal.reply, member, error),
        };

        self.last_sequence = sequence;
        self.record_source_position(&proposal.header, now.wall);
        self.record_skipped_firing(&proposal.header, now);
        self.ids.record(actions.message_id, sequence, now.wall);
        self.drain_store();

        if let Err(error) = self.roll_up(&proposal.subject, actions, 0) {
            return self.store_failed(error);
        }
        self.acknowledge(proposal, sequence, member, now);
        PublishOutcome::NoInterest(sequence)
    }

    /// Removes the messages that a rollup replaces. Does nothing unless the stream allows rollups,
    /// even for trusted origins.
    pub(super) fn roll_up(
        &mut self,
        subject: &[u8],
        actions: &PostStoreActions<'_>,
        keep: u64,
    ) -> Result<(), StoreError> {
        if rules::allows_rollup(&self.config) {
            self.remove_replaced(subject, actions, keep)
        } else {
            Ok(())
        }
    }

    /// Removes the schedules that the last messages have ended, by a final firing or a
    /// cancellation, in case an error or a crash has prevented their removal. Several schedules may
    /// be affected, because all firings that are due together may be stored before the first
    /// deferred purge runs.
    pub(super) fn end_fired_schedules(&mut self) -> Result<(), StoreError> {
        if !self.config.allow_msg_schedules
            || !rules::allows_rollup(&self.config)
            || self.is_replicated()
        {
            return Ok(());
        }

        let inherited = self.epochs.inherited_through();
        let ended = crate::timed::ended_schedules(&mut self.store, inherited, self.last_sequence)?;
        // Remove the oldest schedule first, so that the search finds the rest after another crash.
        for filter in ended.into_iter().rev() {
            self.replace(PurgeRequest { filter, below: StreamSequence::ZERO, keep: 0 })?;
        }
        Ok(())
    }

    /// Completes the rollups of the last write, in case the server has crashed before it purged the
    /// replaced messages.
    pub fn finish_rollups(&mut self) {
        let inherited = self.epochs.inherited_through();
        // Skip mirrors: a mirror may have stored a rollup while its configuration did not allow
        // rollups, and must not carry it out now.
        if rules::allows_rollup(&self.config)
            && self.config.mirror.is_none()
            && let Err(error) = self.rollups.recover(&mut self.store, inherited, self.last_sequence)
        {
            let label = self.context.label(&self.config);
            self.outbox
                .warn(format!("Stream {label} cannot check for an interrupted rollup: {error}"));
        }
    }

    /// Like [`Stream::finish_rollups`], at startup. Only a rollup that this server is known to have
    /// begun is finished, because a Go server and version 0.4 promote a mirror without a record.
    pub fn recover_rollups(&mut self) {
        let had_rollup = self.rollups.has_waiting();
        self.finish_rollups();
        let is_foreign =
            self.lacks_rollup_record() || self.store.peek(|store| store.is_taken_over());
        if is_foreign && !had_rollup && self.rollups.has_waiting() {
            self.rollups.clear_waiting();
            self.inherit_messages();
        }
    }

    /// Like [`Stream::roll_up`], but also if the configuration does not allow rollups.
    pub(super) fn remove_replaced(
        &mut self,
        subject: &[u8],
        actions: &PostStoreActions<'_>,
        keep: u64,
    ) -> Result<(), StoreError> {
        let filter = actions.rollup.map(|rollup| replaced_by(rollup, subject));
        let below = StreamSequence::default();
        if let Some(filter) = filter {
            self.replace(PurgeRequest { filter, below, keep })?;
        }
        if let Some(schedule) = actions.ended_schedule {
            let filter = SubjectFilter::new(schedule);
            self.replace(PurgeRequest { filter, below, keep: 0 })?;
        }
        Ok(())
    }

    /// Acknowledges a stored message, or records the message in its fast batch.
    pub(super) fn acknowledge(
        &mut self,
        proposal: &Proposal,
        sequence: StreamSequence,
        member: BatchMember<'_>,
        now: Now,
    ) {
        if let BatchMember::Fast(fast) = member {
            let deadline = now.steady.saturating_add(self.context.batches.timeout);
            let (batches, mut responder) = self.fast_and_responder();
            return batches.record_stored(fast, &proposal.reply, deadline, &mut responder);
        }
        self.responder().acknowledge(proposal, sequence, member);
    }

    /// Whether the reply to a strong read must wait, because the reply may show a message that a
    /// power loss could still remove. Reads from a failed store do not wait.
    pub fn reads_await_sync(&self) -> bool {
        self.guarantees.commit == Commit::Durable
            && self.guarantees.reads == ReadConsistency::Strong
            && !self.is_replicated()
            && self.write_error().is_none()
            && (self.last_sequence > self.outbox.durable() || self.outbox.held() > 0)
    }

    /// Sends the reply to a read once everything stored so far is durable.
    pub fn send_after_sync(&mut self, reply: OutboundMessage) {
        self.outbox.hold(self.last_sequence, reply, OnFailure::Drop);
    }

    /// Sends the publisher an error response.
    pub(crate) fn refuse(&mut self, reply: &Bytes, error: ApiError) -> PublishOutcome {
        self.responder().refuse(reply, error)
    }

    fn record_refusal(&mut self, error: StoreError, size: u64) {
        if self.failure.refusal().is_none() {
            self.report_failure(&error);
        }
        self.failure.refused(error, size);
    }

    /// Handles a store error. If the error is an exceeded limit, the message is refused. If the
    /// store has failed, the stream stops.
    fn store_refused(
        &mut self,
        reply: &Bytes,
        member: BatchMember<'_>,
        error: StoreError,
    ) -> PublishOutcome {
        match error {
            StoreError::MaxMessages
            | StoreError::MaxBytes
            | StoreError::MaxMessagesPerSubject
            | StoreError::MessageTooLarge
            | StoreError::SequencesExhausted
            | StoreError::Closed => {
                self.drain_store();
                self.refuse(reply, ErrorKind::StreamStoreFailed.with(error))
            }
            StoreError::SequenceMismatch => PublishOutcome::OutOfSequence,
            _ => {
                self.store_failed(error.clone());
                self.not_stored(reply, member, error)
            }
        }
    }

    /// Reports a store failure to the publisher, unless the message is part of an atomic batch. A
    /// batch gets a single response for all its messages.
    fn not_stored(
        &mut self,
        reply: &Bytes,
        member: BatchMember<'_>,
        error: StoreError,
    ) -> PublishOutcome {
        if !matches!(member, BatchMember::Atomic { .. }) {
            self.refuse(reply, ErrorKind::StreamStoreFailed.with(&error));
        }
        PublishOutcome::Failed(error)
    }

    /// Stops accepting messages, because the store's state is unknown after a failed write.
    pub fn store_failed(&mut self, error: StoreError) -> PublishOutcome {
        if self.write_error().is_none() {
            self.report_failure(&error);
            self.failure.set_error(Some(error.clone()));
            let response = self.ack.error(&ErrorKind::StreamStoreFailed.with(&error));
            self.outbox.fail(response);
        }
        PublishOutcome::Failed(error)
    }

    /// Like [`Stream::store_failed`], for a step of the startup. Such a step is never retried, so a
    /// failed read is permanent too.
    pub fn start_failed(&mut self, mut error: StoreError) {
        if error.is_failed_read() {
            self.failure = Default::default();
            error = error.into_lasting();
        }
        self.store_failed(error);
    }

    fn report_failure(&mut self, error: &StoreError) {
        self.outbox.warn(format!(
            "JetStream failed to store a msg on stream '{} > {}': {error}",
            self.context.account, self.config.name
        ));
        self.outbox.push(StreamEffect::StoreFailed(error.clone()));
    }

    /// Converts one effect of the store into a stream effect.
    pub(super) fn take_store_effect(&mut self, effect: StoreEffect) {
        match effect {
            StoreEffect::Added { bytes, .. } => self.outbox.add_usage(signed(bytes)),
            StoreEffect::Removed { sequence, subject, bytes } => {
                self.record_removed(bytes);
                self.outbox.push(StreamEffect::Removed { sequence, subject });
            }
            StoreEffect::RemovedMany { bytes, .. } => {
                self.record_removed(bytes);
                self.outbox.push(StreamEffect::RemovedMany(BulkCause::Other));
            }
            // A list of removed messages is useless without the purge that produced it, so the list
            // is dropped and consumers recount their pending messages.
            StoreEffect::Listed(_) => {}
            StoreEffect::Usage { bytes } => self.outbox.add_usage(bytes),
            StoreEffect::ProposeExpiry(expired) => {
                if let Some(leader) = self.replication.leader_mut() {
                    leader.propose_expiry(expired);
                }
            }
            StoreEffect::ProposeRemoval { sequence } => self.timers.push_expired(sequence),
            StoreEffect::Publish { subject, header, payload, cause } => {
                self.timers.push_message(subject, header, payload, cause);
            }
            StoreEffect::Unreadable { messages, first, last } => {
                self.record_unreadable(messages, first, last);
            }
            StoreEffect::ReadFailed(error) => self.incidents.read_failed(&error),
            StoreEffect::LimitsOverdue(error) => {
                // Recording a refusal starts periodic retries. A retry could clear a permanent
                // failure, so no refusal is recorded after such a failure.
                if self.write_error().is_none_or(StoreError::is_passing) {
                    self.record_refusal(error, 0);
                }
            }
            StoreEffect::Warn { text } => {
                let (account, name) = (&self.context.account, &self.config.name);
                self.outbox.warn(format!("JetStream stream '{account} > {name}': {text}"));
            }
        }
    }

    pub(super) fn record_removed(&mut self, bytes: u64) {
        self.incidents.made_room();
        self.removed_bytes = self.removed_bytes.saturating_add(bytes);
        self.outbox.add_usage(-signed(bytes));
    }
}

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}
