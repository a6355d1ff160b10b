//! Storing a checked message, then rollup, republish and acknowledgement.

use super::ack::Tail;
use super::batch::FastReply;
use super::check::{PostStoreActions, Proposal};
use super::message::{Outbound, Published, StreamEffect};
use super::outbox::OnFailure;
use super::{Stream, counter, rules};
use bytes::Bytes;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::guarantees::{Commit, ReadConsistency};
use jetstream_api::headers;
use jetstream_api::intervention::Intervention;
use jetstream_api::stream::publish_headers::{PublishHeaders, Rollup, given, number};
use jetstream_api::types::{MessageTtl, StreamSequence};
use jetstream_store::error::StoreError;
use jetstream_store::filter::SubjectFilter;
use jetstream_store::{DiscardNewCheck, NewMessage, PurgeRequest, StoreEffect};
use jetstream_util::time::Timestamp;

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
    /// In a fast batch.
    Fast(&'a FastReply),
}

/// The subjects whose earlier messages a rollup on `subject` replaces.
fn replaced_by(rollup: Rollup, subject: &[u8]) -> SubjectFilter {
    match rollup {
        Rollup::Subject => SubjectFilter::new(subject),
        Rollup::All => SubjectFilter::All,
    }
}

impl Stream {
    /// Stores a message that has passed [`check`](Stream::check), replies to its publisher, and
    /// carries out the actions that its header requests.
    pub(super) fn apply_as(
        &mut self,
        proposal: &Proposal,
        place: StorePosition,
        member: BatchMember<'_>,
        now: Timestamp,
    ) -> Published {
        if let Some(error) = self.write_error().cloned() {
            return self.not_stored(&proposal.reply, member, error);
        }
        if let StorePosition::At { sequence, .. } = place
            && !self.take_position(sequence)
        {
            return Published::OutOfSequence;
        }

        let fields = PublishHeaders::parse(&proposal.header);
        let actions = PostStoreActions::of(&fields);
        let storage = self.config.storage;
        // Resource limits were already checked for batches.
        let is_single = matches!(member, BatchMember::No);
        let is_in_atomic = matches!(member, BatchMember::Atomic { .. });
        if is_single
            && self.context.resources.server_exhausted(storage)
            && !self.is_within_allowance(proposal, 0)
        {
            self.warn(format!("JetStream {storage} resource limits exceeded for server"));
            return self.refuse(&proposal.reply, ErrorKind::InsufficientResources.into());
        }

        self.record_epochs();
        if self.lacks_interest(&proposal.subject) {
            return self.skip(proposal, &actions, member, now);
        }

        // The subject's previous sequence must be read before this message becomes its last.
        let republish = match self.republish_destination(&proposal.subject) {
            Ok(republish) => republish,
            Err(error) if is_single && !proposal.trusted => {
                return self.refuse(&proposal.reply, ErrorKind::StreamStoreFailed.with(error));
            }
            // No client would retry this message, so store it without republishing it.
            Err(_) => None,
        };

        let size = self.stored_size(proposal);
        if is_single
            && let Err(error) = self.check_quota(size, 0, 0)
            && !self.is_within_allowance(proposal, 0)
        {
            self.warn(format!(
                "JetStream {} resource limits exceeded for account: {}",
                storage.as_str(),
                parser::compat::quote::quote(&self.context.account)
            ));
            return self.refuse(&proposal.reply, error);
        }

        let (ttl, header) = match self.time_to_live(&fields, &proposal.header) {
            Ok(both) => both,
            Err(error) => return self.refuse(&proposal.reply, error),
        };
        let message = NewMessage {
            subject: &proposal.subject,
            header: &header,
            payload: &proposal.payload,
            ttl,
        };
        let jobs_before = self.jobs_of_full_queue(size);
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
                    // A failure after the store accepted the message is handled below.
                    && self.store.fast_state().last_seq == self.last_sequence =>
            {
                return self.refuse_for_lack_of_room(&proposal.reply, size, error);
            }
            Err(error) => return self.store_refused(&proposal.reply, member, error),
        };

        let sequence = stored.sequence;
        self.last_sequence = sequence;
        self.record_message_id(actions.message_id, sequence, stored.timestamp);
        if let Some(before) = jobs_before {
            self.count_discarded_jobs(before);
        }
        self.drain_store();
        self.outbox.stored(sequence, proposal.subject.clone());

        if let Err(error) = self.roll_up(&proposal.subject, &actions, 1) {
            return self.store_failed(error);
        }

        if let Some((destination, last)) = republish {
            let message = self.republished(destination, last, proposal, &header, &stored);
            self.outbox.hold(self.last_sequence, message, OnFailure::Drop);
        }
        self.acknowledge(proposal, sequence, member, now);
        Published::Stored(sequence)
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

    /// The message's TTL and the header that states it. The TTL is raised to that of delete
    /// markers, so that a marker cannot expire before a message it must outlive.
    pub(super) fn time_to_live(
        &self,
        fields: &PublishHeaders<'_>,
        header: &Bytes,
    ) -> Result<(MessageTtl, Bytes), ApiError> {
        let ttl = rules::ttl(fields)?;
        let least = self.config.subject_delete_marker_ttl / 1_000_000_000;
        match (ttl, u64::try_from(least)) {
            (MessageTtl::Seconds(seconds), Ok(least))
                if seconds > 0 && seconds < least && self.config.max_msgs_per_subject != 1 =>
            {
                let mut header = header.to_vec();
                headers::remove(&mut header, headers::TTL);
                headers::append(&mut header, headers::TTL, &least.to_string());
                Ok((MessageTtl::Seconds(least), header.into()))
            }
            _ => Ok((ttl, header.clone())),
        }
    }

    /// Assigns a sequence to a message that no consumer wants, without storing it.
    fn skip(
        &mut self,
        proposal: &Proposal,
        actions: &PostStoreActions<'_>,
        member: BatchMember<'_>,
        now: Timestamp,
    ) -> Published {
        let sequence =
            match self.store.with(|store| store.skip_no_interest(StreamSequence::default(), now)) {
                Ok(sequence) => sequence,
                Err(error) => return self.store_refused(&proposal.reply, member, error),
            };

        self.last_sequence = sequence;
        self.record_source_position(&proposal.header, now);
        self.record_skipped_firing(&proposal.header, now);
        self.record_message_id(actions.message_id, sequence, now);
        self.drain_store();

        if let Err(error) = self.roll_up(&proposal.subject, actions, 0) {
            return self.store_failed(error);
        }
        self.acknowledge(proposal, sequence, member, now);
        Published::NoInterest(sequence)
    }

    /// Records the id of the last message, for deduplication and `Nats-Expected-Last-Msg-Id`.
    pub(super) fn record_message_id(
        &mut self,
        message_id: &[u8],
        sequence: StreamSequence,
        stored: Timestamp,
    ) {
        if self.last_message_id != message_id {
            self.last_message_id.clear();
            self.last_message_id.extend_from_slice(message_id);
        }
        if !message_id.is_empty() {
            self.dedupe.insert(message_id, sequence, stored);
        }
    }

    /// Removes the messages that a rollup replaces. Does nothing unless the stream allows rollups,
    /// even for trusted origins.
    pub(super) fn roll_up(
        &mut self,
        subject: &[u8],
        actions: &PostStoreActions<'_>,
        keep: u64,
    ) -> Result<(), StoreError> {
        if self.allows_rollup() { self.remove_replaced(subject, actions, keep) } else { Ok(()) }
    }

    /// Removes the schedules that the last messages have ended, in case an error or a crash has
    /// prevented their removal. A whole round of firings may be stored before the first deferred
    /// purge runs.
    pub(super) fn end_fired_schedules(&mut self) -> Result<(), StoreError> {
        if !self.config.allow_msg_schedules || !self.allows_rollup() || self.is_replicated() {
            return Ok(());
        }

        let ended = crate::timed::ended_schedules(&mut self.store, self.last_sequence)?;
        // Remove the oldest schedule first, so that the search finds the rest after another crash.
        for filter in ended.into_iter().rev() {
            self.replace(PurgeRequest { filter, below: StreamSequence::ZERO, keep: 0 })?;
        }
        Ok(())
    }

    /// Completes the rollups of the last write, in case a crash has happened before their purges.
    pub fn finish_rollups(&mut self) {
        // A mirror may have stored a rollup while its configuration did not allow rollups.
        if self.allows_rollup()
            && self.config.mirror.is_none()
            && let Err(error) = self.defer_last_rollups()
        {
            let label = format!("'{} > {}'", self.context.account, self.config.name);
            self.warn(format!("Stream {label} cannot check for an interrupted rollup: {error}"));
        }
    }

    fn defer_last_rollups(&mut self) -> Result<(), StoreError> {
        for below in (1..=self.last_sequence.get()).rev().map(StreamSequence::new) {
            let loaded = self.store.with(|store| store.load_unless_lost(below))?;
            let Some(message) = loaded else { break };
            let fields = PublishHeaders::parse(message.header());
            if fields.stream_source.is_some() {
                break;
            }

            if let Some(rollup) = PostStoreActions::of(&fields).rollup {
                let filter = replaced_by(rollup, message.subject());
                let first = self.store.fast_state().first_seq;
                let oldest = self.store.with(|store| store.load_next(&filter, first))?;
                if oldest.found().is_some_and(|oldest| oldest.sequence() < below) {
                    self.rollups.push_back(PurgeRequest { filter, below, keep: 0 });
                }
            }

            // A whole atomic batch is stored before its first deferred purge.
            let member = given(fields.batch_id).and(fields.batch_sequence).and_then(number);
            if member.is_none_or(|member| member <= 1) {
                break;
            }
        }
        Ok(())
    }

    pub(super) fn allows_rollup(&self) -> bool {
        self.config.allow_rollup_hdrs && !self.config.deny_purge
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

    pub(super) fn acknowledge(
        &mut self,
        proposal: &Proposal,
        sequence: StreamSequence,
        member: BatchMember<'_>,
        now: Timestamp,
    ) {
        if let BatchMember::Fast(fast) = member {
            return self.register_fast(fast, &proposal.reply, now);
        }
        if !self.should_reply(&proposal.reply) {
            return;
        }

        let value;
        let tail = match member {
            BatchMember::Atomic { id, sequence } => Tail::Batch { id, count: sequence },
            _ if self.config.allow_msg_counter => {
                value = counter::value_of(&proposal.payload);
                Tail::Counter(&value)
            }
            _ => Tail::Plain,
        };
        let ack = self.ack.ack(sequence, tail);
        self.send_held(Outbound::answer(proposal.reply.clone(), ack));
    }

    /// Whether the publisher of a message with this reply subject gets a response.
    pub(super) fn should_reply(&self, reply: &[u8]) -> bool {
        !self.config.no_ack && !reply.is_empty()
    }

    /// Sends a message in order, once everything stored so far is durable.
    pub(super) fn send_held(&mut self, message: Outbound) {
        self.outbox.hold(self.last_sequence, message, OnFailure::SendError);
    }

    /// Whether the reply to a strong read must wait, because it may show a message that a power
    /// loss could still remove. Reads from a failed store do not wait.
    pub fn reads_await_sync(&self) -> bool {
        self.guarantees.commit == Commit::Durable
            && self.guarantees.reads == ReadConsistency::Strong
            && !self.is_replicated()
            && self.write_error().is_none()
            && (self.last_sequence > self.outbox.durable() || self.outbox.held() > 0)
    }

    /// Sends the reply to a read once everything stored so far is durable.
    pub fn send_after_sync(&mut self, reply: Outbound) {
        self.outbox.hold(self.last_sequence, reply, OnFailure::Drop);
    }

    /// Sends the publisher an error response.
    pub(crate) fn refuse(&mut self, reply: &Bytes, error: ApiError) -> Published {
        self.incidents.refused(&error, self.last_sequence);
        if self.should_reply(reply) {
            let response = Outbound::answer(reply.clone(), self.ack.error(&error));
            let is_read = [ErrorKind::StreamWrongLastSequence, ErrorKind::StreamWrongLastMsgId]
                .iter()
                .any(|kind| error.is(*kind));
            if is_read && self.is_replicated() && self.guarantees.reads == ReadConsistency::Strong {
                self.outbox.push(StreamEffect::SendAfterRead(response));
            } else if error.is(ErrorKind::StreamStoreFailed)
                && error == ErrorKind::StreamStoreFailed.with(StoreError::MaxMessagesPerSubject)
            {
                // Like an acknowledgement, this reply tells a publisher that its earlier attempt is
                // stored.
                self.send_held(response);
            } else {
                self.outbox.hold(self.last_sequence, response, OnFailure::Send);
            }
        }
        Published::Refused(error)
    }

    /// Refuses a message after a transient store error, usually a full disk.
    fn refuse_for_lack_of_room(
        &mut self,
        reply: &Bytes,
        size: u64,
        error: StoreError,
    ) -> Published {
        self.record_refusal(error.clone(), size);
        self.refuse(reply, ErrorKind::StreamStoreFailed.with(error))
    }

    fn record_refusal(&mut self, error: StoreError, size: u64) {
        if self.failure.refusal().is_none() {
            self.report_failure(&error);
        }
        self.failure.refused(error, size);
    }

    /// Handles a store error: a limit refuses the message, a failure stops the stream.
    fn store_refused(
        &mut self,
        reply: &Bytes,
        member: BatchMember<'_>,
        error: StoreError,
    ) -> Published {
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
            StoreError::SequenceMismatch => Published::OutOfSequence,
            _ => {
                self.store_failed(error.clone());
                self.not_stored(reply, member, error)
            }
        }
    }

    /// Reports a store failure to the publisher, unless the message is in an atomic batch, which
    /// gets one response.
    fn not_stored(
        &mut self,
        reply: &Bytes,
        member: BatchMember<'_>,
        error: StoreError,
    ) -> Published {
        if !matches!(member, BatchMember::Atomic { .. }) {
            self.refuse(reply, ErrorKind::StreamStoreFailed.with(&error));
        }
        Published::Failed(error)
    }

    /// Stops accepting messages, because the store's state is unknown after a failed write.
    pub fn store_failed(&mut self, error: StoreError) -> Published {
        if self.write_error().is_none() {
            self.report_failure(&error);
            self.failure.set_error(Some(error.clone()));
            let response = self.ack.error(&ErrorKind::StreamStoreFailed.with(&error));
            self.outbox.fail(response);
        }
        Published::Failed(error)
    }

    /// Like [`Stream::store_failed`], for a step of the startup. Such a step is never retried, so a
    /// failed read is permanent too.
    pub fn start_failed(&mut self, mut error: StoreError) {
        if matches!(error, StoreError::ReadFailed(_)) {
            self.failure = Default::default();
            error = error.into_lasting();
        }
        self.store_failed(error);
    }

    fn report_failure(&mut self, error: &StoreError) {
        self.warn(format!(
            "JetStream failed to store a msg on stream '{} > {}': {error}",
            self.context.account, self.config.name
        ));
        self.outbox.push(StreamEffect::StoreFailed(error.clone()));
    }

    pub(super) fn intervene(&mut self, reason: Intervention, subject: Bytes) {
        self.outbox.push(StreamEffect::Intervened { reason, subject });
    }

    pub(super) fn warn(&mut self, text: String) {
        self.outbox.push(StreamEffect::Warn(text));
    }

    /// Converts the store's effects into stream effects. Messages that the store wants to publish
    /// are queued for [`settle`](Stream::settle).
    pub(super) fn drain_store(&mut self) {
        while let Some(effect) = self.store.poll_effect() {
            self.take_store_effect(effect);
        }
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
                self.outbox.push(StreamEffect::RemovedMany { is_listed: false });
            }
            // The list is useless without the purge that it belongs to, so consumers recount.
            StoreEffect::Listed(_) => {}
            StoreEffect::Usage { bytes } => self.outbox.add_usage(bytes),
            StoreEffect::ProposeExpiry(expired) => self.propose_expiry(expired),
            StoreEffect::ProposeRemoval { sequence } => self.timers.push_expired(sequence),
            StoreEffect::Publish { subject, header, payload, cause } => {
                self.timers.push_message(subject, header, payload, cause);
            }
            StoreEffect::Unreadable { messages, first, last } => {
                self.record_unreadable(messages, first, last);
            }
            StoreEffect::ReadFailed(error) => self.incidents.read_failed(&error),
            StoreEffect::LimitsOverdue(error) => {
                // Recording a refusal starts the retries, which must not clear a permanent failure.
                if self.write_error().is_none_or(StoreError::is_passing) {
                    self.record_refusal(error, 0);
                }
            }
            StoreEffect::Warn { text } => {
                let (account, name) = (&self.context.account, &self.config.name);
                self.warn(format!("JetStream stream '{account} > {name}': {text}"));
            }
        }
    }

    pub(super) fn record_removed(&mut self, bytes: u64) {
        self.incidents.made_room();
        self.removed_bytes = self.removed_bytes.saturating_add(bytes);
        self.outbox.add_usage(-signed(bytes));
    }

    /// The atomic batch that a stored header names.
    pub(super) fn atomic_member<'a>(fields: &PublishHeaders<'a>) -> BatchMember<'a> {
        match given(fields.batch_id) {
            None => BatchMember::No,
            Some(id) => BatchMember::Atomic {
                id,
                sequence: fields.batch_sequence.and_then(number).unwrap_or(0),
            },
        }
    }
}

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}
