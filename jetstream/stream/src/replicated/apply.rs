//! Applying committed entries, snapshots and catch-up messages to a replica.
//!
//! Every call can be repeated, because entries that have already been applied are skipped. After a
//! series of calls, the driver calls [`Stream::end_applying`].
//!
//! All replicas must make the same changes in the same order, regardless of how the work is divided
//! into turns. The driver therefore applies nothing while a rollup is deferred
//! ([`Stream::has_rollup`]), and a batch waits for a deferred rollup before it stores its next
//! message.

use super::log_batch::{BatchProgress, LogBatch};
use super::replica::Replica;
use super::{ApplyError, BatchPosition, ReplicatedMessage, Verdict};
use crate::apply::BatchMember;
use crate::batch::{FastReply, STEP_BYTES, step_cost};
use crate::check::{PostStoreActions, Proposal};
use crate::incidents::FullQueue;
use crate::outbox::OnFailure;
use crate::{PurgedStore, Stream, rules};
use bytes::Bytes;
use jetstream_api::config::StorageType;
use jetstream_api::error::ErrorKind;
use jetstream_api::stream::publish_headers::{PublishHeaders, given};
use jetstream_api::types::MAX_SEQUENCE;
use jetstream_api::types::{MessageTtl, StreamSequence};
use jetstream_store::deletes::ReplicatedState;
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_store::limits::LARGE;
use jetstream_store::schedules::ScheduleEvent;
use jetstream_store::source_positions::ExportedPositions;
use jetstream_store::{DiscardNewCheck, NewMessage, PurgeRequest, RestoredMessage, Store};
use jetstream_util::time::{Now, Timestamp};
use jetstream_util::work_counter;
use std::time::Duration;

/// The data that a peer has sent to replace messages that a replica has lost or never received.
#[derive(Debug, Default)]
pub struct Repairs {
    /// The messages that the peer has; `after` is their sequence.
    pub messages: Vec<ReplicatedMessage>,
    /// The ranges of messages that count as deleted, each as its first sequence and its length.
    pub gone: Vec<(u64, u64)>,
    /// The lowest sequence in `gone` whose message was not deleted, but is lost on all replicas.
    pub unrecoverable: Option<u64>,
    /// The peer's positions in the sources, for [`Store::import_source_positions`].
    pub positions: Option<Option<ExportedPositions>>,
}

impl Repairs {
    /// Whether there is nothing to change.
    pub fn is_empty(&self) -> bool {
        self.messages.is_empty() && self.gone.is_empty() && self.positions.is_none()
    }

    /// Restores the lost messages, which rewrites their blocks, and makes the positions durable.
    /// Returns the number of restored messages.
    pub fn apply_to(&self, store: &mut dyn Store) -> StoreResult<u64> {
        if let Some(positions) = &self.positions {
            store.import_source_positions(positions.clone());
            store.sync()?;
        }

        let mut restored = Vec::new();
        for ReplicatedMessage { after, timestamp, subject, header, payload, .. } in &self.messages {
            let ttl = rules::ttl(&PublishHeaders::parse(header)).unwrap_or_default();
            let sequence = StreamSequence::new(*after);
            let message = NewMessage { subject, header, payload, ttl };
            restored.push(RestoredMessage { sequence, timestamp: *timestamp, message });
        }
        let count = store.restore(&restored)?;

        for joined in
            self.gone.chunk_by(|(first, count), (next, _)| first.saturating_add(*count) == *next)
        {
            if let Some(((first, _), (last, count))) = joined.first().zip(joined.last()) {
                let last = StreamSequence::new(last.saturating_add(*count)).previous();
                store.forget_lost((*first).into(), last);
            }
        }
        store.end_repair_step(self.unrecoverable);
        Ok(count)
    }
}

impl Stream {
    /// The last sequence according to the applied entries.
    pub fn position(&self) -> StreamSequence {
        self.replication.position(self.last_sequence)
    }

    /// Moves the position, and counts refused messages.
    fn advance_to(&mut self, position: StreamSequence, refused: u64) {
        self.update_max_growth();
        if let Some(replica) = self.replication.replica_mut() {
            replica.advance_to(position, refused);
        }
    }

    /// Applies a committed message. With `should_reply` its publisher is answered and the message
    /// republished.
    ///
    /// # Errors
    /// See [`ApplyError`].
    pub fn apply_committed(
        &mut self,
        committed: &ReplicatedMessage,
        should_reply: bool,
        now: Now,
    ) -> Result<(), ApplyError> {
        self.abandon_batch();
        self.apply_message(committed, false, should_reply, now)
    }

    /// Applies a committed message of an atomic batch. Nothing is stored until the last message of
    /// the batch is applied. A large batch is then stored in several steps.
    ///
    /// # Errors
    /// See [`ApplyError`].
    pub fn apply_batched(
        &mut self,
        batch_position: &BatchPosition,
        committed: &ReplicatedMessage,
        should_reply: bool,
        now: Now,
    ) -> Result<(), ApplyError> {
        let open = self.replication.replica().and_then(Replica::batch);
        if batch_position.sequence == 1
            || open.is_some_and(|batch| *batch.id() != batch_position.id)
        {
            self.abandon_batch();
        }

        let is_applied =
            self.replication.sequence_to_apply(committed, self.last_sequence).is_none();
        let Some(replica) = self.replication.replica_mut() else { return Ok(()) };
        if replica.batch().is_none() && batch_position.sequence > 1 && is_applied {
            // The batch has already been stored in steps, or the snapshot has the whole batch and
            // the log has only its end.
            return Ok(());
        }

        let batch =
            replica.batch_mut().get_or_insert_with(|| LogBatch::new(batch_position.id.clone()));
        if !batch.push(batch_position, committed.clone()) {
            self.abandon_batch();
            return Ok(());
        }
        if !batch_position.commits {
            return Ok(());
        }

        batch.set_progress(BatchProgress { next: 0, should_reply });
        self.store_batch_step(true, now)
    }

    /// Stores a bounded number of the messages of a complete batch. Only the first step
    /// (`is_first`) can report an error. If a later step fails, the entry is applied again, and its
    /// first step must then run into the same error. The first step therefore stores its first new
    /// message without waiting for a block to be loaded.
    fn store_batch_step(&mut self, mut is_first: bool, now: Now) -> Result<(), ApplyError> {
        let batch = self.replication.replica_mut().and_then(|replica| replica.batch_mut().take());
        let Some(mut batch) = batch else { return Ok(()) };
        let Some(mut progress) = batch.take_progress() else { return Ok(()) };

        let mut left = STEP_BYTES;
        let stopped = loop {
            let Some(message) = batch.messages().get(progress.next) else { return Ok(()) };
            let ReplicatedMessage { subject, header, payload, .. } = message;
            work_counter::count(1);
            if self.replication.sequence_to_apply(message, self.last_sequence).is_some() {
                let has_stored = left < STEP_BYTES;
                if left == 0
                    || (has_stored && self.has_rollup())
                    || (!is_first && self.must_load_for(subject, header, payload))
                {
                    break ApplyError::Busy;
                }
                if let Err(why) = self.apply_message(message, true, progress.should_reply, now) {
                    break why;
                }
                left = left.saturating_sub(step_cost(header, payload));
                is_first = false;
            }
            progress.next += 1;
        };

        if stopped == ApplyError::Busy {
            batch.set_progress(progress);
        } else {
            // The caller will apply the batch's last entry again, which adds this message again.
            batch.pop();
        }
        if let Some(replica) = self.replication.replica_mut() {
            *replica.batch_mut() = Some(batch);
        }
        Err(stopped)
    }

    /// Whether a batch from the log is partly stored.
    fn is_storing_committed(&self) -> bool {
        let batch = self.replication.replica().and_then(Replica::batch);
        batch.is_some_and(LogBatch::is_storing)
    }

    /// Continues the work that an entry waits for. Any error is reported when the entry is applied
    /// again.
    pub(crate) fn next_committed_step(&mut self, now: Now) {
        if self.take_wanted_truncation().is_some() {
            self.end_truncation();
        }
        if self.is_storing_committed() {
            let _ = self.store_batch_step(false, now);
        }
    }

    /// Takes the sequence after which the driver should truncate the lent store. If the driver does
    /// not take the request, the entry truncates the store itself, which is slow.
    pub fn take_wanted_truncation(&mut self) -> Option<StreamSequence> {
        self.replication.replica_mut()?.truncation_mut().take_request()
    }

    /// Updates the stream's state if the driver has truncated the store.
    pub(crate) fn end_truncation(&mut self) {
        if let Some(replica) = self.replication.replica_mut()
            && replica.truncation_mut().end()
            && self.store.fast_state().last_seq < self.last_sequence
        {
            self.forget_truncated();
        }
    }

    /// Counts the messages of an incomplete batch as refused. A batch stays incomplete if its
    /// leader was replaced, and the log continues with other entries.
    pub fn abandon_batch(&mut self) {
        if let Some(batch) =
            self.replication.replica_mut().and_then(|replica| replica.batch_mut().take())
        {
            self.advance_to(self.position(), batch.messages().len() as u64);
        }
    }

    fn apply_message(
        &mut self,
        committed: &ReplicatedMessage,
        in_batch: bool,
        should_reply: bool,
        now: Now,
    ) -> Result<(), ApplyError> {
        let Some(sequence) = self.replication.sequence_to_apply(committed, self.last_sequence)
        else {
            return Ok(());
        };
        if let Some(error) = self.write_error().cloned() {
            return Err(ApplyError::Failed(error));
        }
        if sequence > self.last_sequence.next() {
            return Err(ApplyError::Missing(sequence.previous()));
        }

        let is_from_go_leader = committed.verdict == Verdict::Open;
        if is_from_go_leader {
            self.forget_epochs();
        }
        if let Some(replica) = self.replication.replica_mut()
            && replica.set_follows_go_leader(is_from_go_leader)
        {
            self.choose_expiry();
        }

        let fields = PublishHeaders::parse(&committed.header);
        if sequence <= self.last_sequence && self.has_stored(committed, &fields, sequence)? {
            self.ids.record(fields.message_id.unwrap_or_default(), sequence, committed.timestamp);
            self.advance_to(sequence, 0);
            return Ok(());
        }

        self.cut_to(sequence.previous(), now)?;
        if let Some(limits) = self.limits_needed_for(committed) {
            return Err(ApplyError::Limits(limits));
        }
        let member = if in_batch { BatchMember::of(&fields) } else { BatchMember::No };
        match self.store_committed(committed, &fields, member, should_reply, now) {
            Ok(true) => self.advance_to(sequence, 0),
            Ok(false) => self.advance_to(sequence.previous(), 1),
            Err(error) => {
                self.replica_write_failed(committed, &error);
                return Err(ApplyError::Failed(error));
            }
        }
        Ok(())
    }

    /// Stops the stream after a store error, and returns the error for the entry.
    fn not_applied(&mut self, error: StoreError) -> ApplyError {
        self.store_failed(error.clone());
        ApplyError::Failed(error)
    }

    /// Whether the store already has this message, so that replaying it would change nothing. A
    /// message that removes other messages is always applied again, because the removal may not
    /// have reached the disk.
    fn has_stored(
        &mut self,
        committed: &ReplicatedMessage,
        fields: &PublishHeaders<'_>,
        sequence: StreamSequence,
    ) -> Result<bool, ApplyError> {
        let special = [fields.rollup, fields.schedule_next, fields.expected_last_message_id];
        if special.iter().any(Option::is_some) {
            return Ok(false);
        }
        match self.store.with(|store| store.load(sequence)) {
            Ok(Some(stored)) => {
                Ok(stored.timestamp() == committed.timestamp
                    && stored.payload() == committed.payload)
            }
            // The message was removed later. A replay would truncate a remote block, and so wait
            // for the bucket. Only an entry of a Go leader can have been refused instead.
            Ok(None) if committed.verdict != Verdict::Open && self.is_remote(sequence) => Ok(true),
            Ok(None) | Err(StoreError::CorruptMessage { .. }) => Ok(false),
            // A replay must not wait for the bucket.
            Err(StoreError::Remote(_)) if self.has_time(sequence, committed.timestamp) => Ok(true),
            Err(error) => Err(self.not_applied(error)),
        }
    }

    /// Whether a sequence is in a remote block, or before one.
    fn is_remote(&self, sequence: StreamSequence) -> bool {
        self.store.remote().is_some_and(|remote| sequence.get() <= remote.last_seq)
    }

    /// Whether a stored message has this timestamp. A block's summary is enough to tell.
    fn has_time(&mut self, sequence: StreamSequence, time: Timestamp) -> bool {
        let mut first_from = |time| self.store.with(|store| store.sequence_from_time(time));
        let later = time.saturating_add(Duration::from_nanos(1));
        first_from(time).is_ok_and(|first| first <= sequence)
            && first_from(later).is_ok_and(|next| next > sequence)
    }

    /// Truncates the store after `last`. Replaying the log restores those messages.
    fn cut_to(&mut self, last: StreamSequence, now: Now) -> Result<(), ApplyError> {
        let Some(replica) = self.replication.replica_mut() else { return Ok(()) };
        let was_tried = replica.truncation_mut().reset();
        if self.last_sequence > last {
            let is_slow = self.config.storage == StorageType::File
                || self.store.fast_state().messages >= LARGE;
            if is_slow && !was_tried {
                replica.truncation_mut().request(last);
                return Err(ApplyError::Busy);
            }
            self.store
                .with(|store| store.truncate(last, now))
                .map_err(|error| self.not_applied(error))?;
            self.forget_truncated();
        } else if !was_tried {
            return Ok(());
        }

        if self.last_sequence == last {
            Ok(())
        } else {
            Err(self.not_applied(StoreError::SequenceMismatch))
        }
    }

    fn forget_truncated(&mut self) {
        self.drain_store();
        let last = self.store.fast_state().last_seq;
        self.last_sequence = last;
        self.rollups.clear_waiting();
        self.ids.forget_above(last, &mut self.store);
    }

    /// Stores a message at the next sequence. Returns `false` if all replicas refuse the message.
    fn store_committed(
        &mut self,
        committed: &ReplicatedMessage,
        fields: &PublishHeaders<'_>,
        member: BatchMember<'_>,
        should_reply: bool,
        now: Now,
    ) -> StoreResult<bool> {
        let sequence = self.last_sequence.next();
        if committed.is_skip() {
            self.last_sequence = self.store.with(|store| store.skip(sequence, now))?;
            self.drain_store();
            return Ok(true);
        }

        let (subject, allows_rollup) = match &committed.rules {
            Some(rules) if rules.subject.is_empty() => {
                (committed.subject.clone(), rules.allows_rollup)
            }
            Some(rules) => (rules.subject.clone(), rules.allows_rollup),
            None => (
                self.transform.apply(committed.subject.clone(), &mut self.random),
                rules::allows_rollup(&self.config),
            ),
        };
        let proposal = Proposal {
            subject,
            reply: if should_reply { committed.reply.clone() } else { Bytes::new() },
            header: committed.header.clone(),
            payload: committed.payload.clone(),
            trusted: true,
        };

        if committed.verdict == Verdict::Open && given(fields.expected_last_message_id).is_some() {
            // Return a read error instead of refusing the message, because the other replicas may
            // store the message.
            self.ids.recover(
                &mut self.store,
                &self.config,
                &self.context,
                self.last_sequence,
                now.wall,
            )?;
            if let Err(error) = self.checker().check_last_message_id(fields, now.wall) {
                self.refuse(&proposal.reply, error);
                return Ok(false);
            }
        }

        let actions = PostStoreActions::of(fields);
        if committed.verdict == Verdict::NoInterest {
            self.last_sequence = self.store.with(|store| {
                let stored = Now { wall: committed.timestamp, ..now };
                store.skip_no_interest(sequence, actions.message_id, stored)
            })?;
            self.record_source_position(&proposal.header, committed.timestamp);
            self.record_skipped_firing(&proposal.header, now);
            self.ids.record(actions.message_id, sequence, committed.timestamp);
            self.drain_store();
            if allows_rollup {
                self.remove_replaced(&proposal.subject, &actions, 0)?;
            }
        } else {
            let republish = should_reply.then(|| self.republish_destination(&proposal.subject));
            // The leader has already refused any message with a malformed TTL.
            let timed = match committed.rules {
                Some(_) => rules::ttl(fields).map(|ttl| (ttl, proposal.header.clone())),
                None => rules::time_to_live(&self.config, fields, &proposal.header),
            };
            let (ttl, header) =
                timed.unwrap_or_else(|_| (MessageTtl::Unset, proposal.header.clone()));

            let (subject, payload) = (&proposal.subject, &proposal.payload);
            let message = NewMessage { subject, header: &header, payload, ttl };
            // The leader has already checked the limits.
            let time = committed.timestamp;
            let check = DiscardNewCheck::Skip;
            let full_queue = FullQueue::of(
                &self.config,
                &self.store,
                self.leads(),
                proposal.stored_size(self.config.storage),
            );
            let stored = match self
                .store
                .with(|store| store.store_raw_message(message, sequence, time, check, now))
            {
                Ok(stored) => stored,
                Err(
                    error @ (StoreError::MaxMessages
                    | StoreError::MaxBytes
                    | StoreError::MaxMessagesPerSubject
                    | StoreError::MessageTooLarge),
                ) => {
                    self.drain_store();
                    let error = ErrorKind::StreamStoreFailed.with(error);
                    self.refuse(&proposal.reply, error);
                    return Ok(false);
                }
                Err(error) => return Err(error),
            };

            self.last_sequence = sequence;
            if fields.schedule.is_some() {
                let event =
                    ScheduleEvent::Committed { sequence, header: header.clone(), timestamp: time };
                self.store.notify(move |store| store.record_schedule_event(event, now));
            }
            if fields.stream_source.is_some() && self.config.sources.is_empty() {
                self.record_source_position(&header, stored.timestamp);
            }
            self.ids.record(actions.message_id, sequence, stored.timestamp);
            if let Some(queue) = full_queue {
                self.record_discarded(queue.discarded(&self.store));
            }
            self.drain_displaced(&proposal.subject);
            self.outbox.stored(sequence, proposal.subject.clone());
            if self.lacks_interest(&proposal.subject) {
                self.request_review(sequence, sequence);
            }

            if allows_rollup {
                self.remove_replaced(&proposal.subject, &actions, 1)?;
            }
            if let Some(Ok(Some(copy))) = republish {
                let message = copy.into_message(&self.config.name, &proposal, &header, &stored);
                self.outbox.hold(sequence, message, OnFailure::Drop);
            }
        }

        if self.config.allow_batched && self.register_committed_fast(committed, now) {
            return Ok(true);
        }
        self.acknowledge(&proposal, sequence, member, now);
        Ok(true)
    }

    /// Records a stored message in its fast batch. Returns whether the message belongs to a fast
    /// batch.
    fn register_committed_fast(&mut self, committed: &ReplicatedMessage, now: Now) -> bool {
        if let Some(leader) = self.replication.leader_mut() {
            let Some(fast) = leader.take_fast() else { return false };
            let deadline = now.steady.saturating_add(self.context.batches.timeout);
            let (batches, mut responder) = self.fast_and_responder();
            batches.record_stored(&fast, &committed.reply, deadline, &mut responder);
            return true;
        }
        let Some(Some(fast)) = FastReply::of(&committed.reply, &committed.header) else {
            return false;
        };
        self.fast.follow_leader(&fast, &committed.reply, self.last_sequence, &self.context, now);
        true
    }

    /// Applies a committed gap: `count` sequences from `first` on have no messages.
    ///
    /// # Errors
    /// See [`ApplyError`].
    pub fn apply_gap(&mut self, first: u64, count: u64, now: Now) -> Result<(), ApplyError> {
        self.abandon_batch();
        let last = StreamSequence::new(first.saturating_add(count)).previous();
        if count == 0 || last <= self.position() || last.get() > MAX_SEQUENCE {
            return Ok(());
        }
        let before = StreamSequence::new(first).previous();
        if before > self.last_sequence {
            return Err(ApplyError::Missing(before));
        }
        self.fill_gap(first, count, now).map_err(|error| self.not_applied(error))?;
        self.advance_to(last, 0);
        Ok(())
    }

    /// Prepares for a committed removal. Returns `false` if the message comes later in the log than
    /// the removal, and so must be kept.
    pub fn begin_removal(&mut self, sequence: StreamSequence) -> bool {
        self.abandon_batch();
        sequence <= self.position()
    }

    /// Records that the store has carried out a committed removal.
    pub fn end_removal(&mut self, sequence: StreamSequence) {
        if let Some(leader) = self.replication.leader_mut() {
            leader.removal_applied(sequence);
        }
        if let Some(replica) = self.replication.replica_mut() {
            replica.review_mut().forget_finished(sequence);
        }
        if sequence <= self.position() {
            self.confirmations.confirm(sequence, &mut self.outbox);
        }
    }

    /// Prepares for a committed purge, which must see the store as it was at the purge's position
    /// in the log.
    ///
    /// # Errors
    /// See [`ApplyError`].
    pub fn begin_purge(&mut self, now: Now) -> Result<(), ApplyError> {
        self.abandon_batch();
        self.cut_to(self.position(), now)
    }

    /// Records that the store was purged for a committed entry. Returns the number of removed
    /// messages, including those that failed attempts at the same entry have removed.
    ///
    /// # Errors
    /// Any store error. The entry must then be applied again.
    pub fn purge_applied(
        &mut self,
        request: PurgeRequest,
        purged: PurgedStore,
        now: Now,
    ) -> StoreResult<u64> {
        self.epochs.record_purged_ahead(purged.last_before, &self.config, &mut self.store);
        if let Some(removed) = purged.removed_before_error()
            && let Some(replica) = self.replication.replica_mut()
        {
            replica.purge_failed(removed);
        }
        let purged = self.store_purged(request, purged);
        let purged = purged.inspect_err(|error| {
            self.store_failed(error.clone());
        })?;
        self.advance_to(self.last_sequence, 0);
        if let Some(leader) = self.replication.leader_mut() {
            leader.purge_applied();
        }
        self.settle(now);
        Ok(purged + self.replication.replica_mut().map_or(0, Replica::take_partly_purged))
    }

    /// Records an error of the store that kept a committed removal from being applied.
    pub fn removal_failed(&mut self, error: StoreError) -> ApplyError {
        self.not_applied(error)
    }

    /// Records a store error that prevented a change of limits or the installation of a snapshot. A
    /// failed store writes again only after the retry that this function schedules.
    pub fn change_failed(&mut self, error: StoreError, now: Now) {
        self.failure.retry_later(now.steady);
        self.store_failed(error);
    }

    /// Releases the acknowledgements and consumer notifications for the applied entries, and admits
    /// the messages that waited for those entries.
    pub fn end_applying(&mut self, now: Now) {
        self.settle(now);
    }

    /// The state for a snapshot of the RAFT group; `with_sources` adds the positions of its
    /// sources.
    ///
    /// # Errors
    /// Any store error.
    pub fn committed_state(&mut self, with_sources: bool) -> StoreResult<Vec<u8>> {
        let failed = self.replication.failed();
        let encoded = self.store.with(|store| store.encoded_state(failed))?;
        if !with_sources || self.config.sources.is_empty() {
            return Ok(encoded);
        }
        let positions = self.store.peek(|store| store.source_positions());
        let sources = positions.known().map(|(name, at)| (name.to_vec(), at.clone())).collect();
        Ok(ReplicatedState { sources, ..ReplicatedState::decode(&encoded)? }.encode())
    }

    /// Adopts a snapshot, so that entries are applied from its end on. The caller has removed the
    /// messages that the snapshot does not have. Messages after the store's last message must come
    /// from the leader ([`Stream::fill`]).
    pub fn follow_snapshot(&mut self, state: &ReplicatedState, now: Now) {
        self.drain_store();
        self.last_sequence = self.store.fast_state().last_seq;
        if let Some(replica) = self.replication.replica_mut() {
            replica.follow_snapshot(state, self.last_sequence);
        }
        self.replication.adopt_sources(&mut self.store, self.last_sequence);
        self.settle(now);
    }

    /// Stores a message from a catch-up, in which `after` is its sequence.
    ///
    /// # Errors
    /// Any store error; [`StoreError::SequenceMismatch`] if earlier messages are missing.
    pub fn fill(&mut self, committed: &ReplicatedMessage, now: Now) -> StoreResult<()> {
        let sequence = StreamSequence::new(committed.after);
        if committed.is_skip() {
            return self.fill_gap(committed.after, 1, now);
        }
        if sequence <= self.last_sequence {
            return Ok(());
        }
        if sequence != self.last_sequence.next() {
            return Err(StoreError::SequenceMismatch);
        }

        let fields = PublishHeaders::parse(&committed.header);
        let ttl = rules::ttl(&fields).unwrap_or_default();
        let ReplicatedMessage { subject, header, payload, timestamp, .. } = committed;
        let message = NewMessage { subject, header, payload, ttl };
        let check = DiscardNewCheck::Skip;
        if let Err(error) = self
            .store
            .with(|store| store.store_raw_message(message, sequence, *timestamp, check, now))
        {
            self.replica_write_failed(committed, &error);
            return Err(error);
        }

        self.last_sequence = sequence;
        self.ids.record(given(fields.message_id).unwrap_or_default(), sequence, *timestamp);
        self.drain_displaced(subject);
        self.outbox.stored(sequence, subject.clone());
        self.replication.adopt_sources(&mut self.store, self.last_sequence);
        Ok(())
    }

    /// The first and the last message that the store cannot read any more.
    pub fn lost(&self) -> Option<(StreamSequence, StreamSequence)> {
        self.store.lost()
    }

    /// See [`Store::remote`].
    pub fn remote(&self) -> Option<jetstream_api::remote::RemoteInfo> {
        self.store.remote()
    }

    /// See [`Store::unreadable`].
    pub fn unreadable(&self) -> Option<StreamSequence> {
        self.store.unreadable()
    }

    /// Whether the store cannot read this message any more.
    pub fn is_lost(&mut self, sequence: StreamSequence) -> bool {
        matches!(
            self.store.with(|store| store.load(sequence)),
            Err(StoreError::CorruptMessage { .. })
        )
    }

    /// Completes a repair with the result of [`Repairs::apply_to`].
    pub fn repaired(&mut self, repairs: &Repairs, result: &StoreResult<u64>) {
        for ReplicatedMessage { after, timestamp, header, .. } in &repairs.messages {
            if let Some(id) = given(PublishHeaders::parse(header).message_id) {
                self.ids.recent_mut().insert(id, StreamSequence::new(*after), *timestamp);
            }
        }
        // A consumer may have acknowledged a message while that message was unreadable.
        if let Some((first, last)) = repairs.messages.first().zip(repairs.messages.last()) {
            self.request_review(first.after.into(), last.after.into());
        }
        if let Err(error) = result {
            self.store_failed(error.clone());
        }
    }

    /// Skips sequences that have no messages on the leader.
    ///
    /// # Errors
    /// Any store error; [`StoreError::SequenceMismatch`] if earlier messages are missing.
    pub fn fill_gap(&mut self, first: u64, count: u64, now: Now) -> StoreResult<()> {
        let next = self.last_sequence.next();
        let end = first.saturating_add(count);
        if end <= next.get() {
            return Ok(());
        }
        if first > next.get() {
            return Err(StoreError::SequenceMismatch);
        }
        if let Err(error) = self.store.with(|store| store.skip_many(next, end - next.get(), now)) {
            self.store_failed(error.clone());
            return Err(error);
        }
        self.last_sequence = StreamSequence::new(end - 1);
        self.drain_store();
        self.replication.adopt_sources(&mut self.store, self.last_sequence);
        Ok(())
    }
}
