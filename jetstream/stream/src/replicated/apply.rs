//! Applying committed entries, snapshots and catch-up messages to a replica.
//!
//! Every call can be repeated: what was applied before is skipped. After a run of calls the driver
//! calls [`Stream::end_applying`].
//!
//! All replicas must make the same changes in the same order, wherever their turns end. The driver
//! therefore applies nothing while a rollup is deferred ([`Stream::has_rollup`]), and a batch waits
//! for a deferred rollup before it stores its next message.

use super::{BatchPosition, NotApplied, ReplicatedMessage, Verdict};
use crate::apply::BatchMember;
use crate::batch::{FastReply, PART_BYTES, part_cost};
use crate::check::{PostStoreActions, Proposal};
use crate::dedupe::IdRecovery;
use crate::outbox::OnFailure;
use crate::sourcing::is_control;
use crate::{PurgedStore, Stream, rules};
use bytes::Bytes;
use jetstream_api::config::StorageType;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::stream::publish_headers::{PublishHeaders, given};
use jetstream_api::types::MAX_SEQUENCE;
use jetstream_api::types::{MessageTtl, StreamSequence};
use jetstream_store::deletes::ReplicatedState;
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_store::limits::LARGE;
use jetstream_store::schedules::ScheduleEvent;
use jetstream_store::source_positions::ExportedPositions;
use jetstream_store::{DiscardNewCheck, NewMessage, PurgeRequest, RestoredMessage, Store};
use jetstream_util::time::Timestamp;
use jetstream_util::work_counter;

/// The entries of an atomic batch so far.
#[derive(Debug)]
pub(super) struct OpenBatch {
    id: Bytes,
    messages: Vec<ReplicatedMessage>,
    /// Set while the batch is complete, and is stored in parts.
    storing: Option<Storing>,
}

#[derive(Clone, Copy, Debug)]
struct Storing {
    /// The index of the next message.
    next: usize,
    /// Whether the publisher is answered and the messages are republished.
    should_reply: bool,
}

/// A slow truncation that an entry waits for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Truncation {
    #[default]
    No,
    /// The messages after this sequence must be removed. The driver has not taken the request yet.
    Wanted(StreamSequence),
    /// The driver has lent the store to a job that truncates it.
    Taken,
    /// The job is done. The entry truncates any remainder itself, and so gets the error if the job
    /// has failed.
    Tried,
}

/// A Go leader sends the flow control of its mirror or sources through the log.
fn is_flow_control(committed: &ReplicatedMessage) -> bool {
    !committed.reply.is_empty() && is_control(&committed.header, &committed.payload)
}

/// The data that a peer has sent to replace messages that a replica has lost or never received.
#[derive(Debug, Default)]
pub struct Repairs {
    /// The messages that the peer has; `after` is their sequence.
    pub messages: Vec<ReplicatedMessage>,
    /// The runs (first sequence, length) that count as deleted.
    pub gone: Vec<(u64, u64)>,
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
        Ok(count)
    }
}

impl Stream {
    /// The last sequence according to the applied entries.
    pub fn position(&self) -> StreamSequence {
        self.replica.as_ref().map_or(self.last_sequence, |replica| replica.position)
    }

    /// Returns the stream sequence of a message in the log, or 0 if the message is already applied.
    fn sequence_of(&self, committed: &ReplicatedMessage) -> StreamSequence {
        let failed = self.replica.as_ref().map_or(0, |replica| replica.failed);
        let sequence =
            StreamSequence::new(committed.after.saturating_add(1).saturating_sub(failed));
        if sequence > self.position() { sequence } else { StreamSequence::ZERO }
    }

    /// Moves the position, and counts refused messages.
    fn advance_to(&mut self, position: StreamSequence, refused: u64) {
        self.update_max_growth();
        let Some(replica) = &mut self.replica else { return };
        replica.position = position;
        replica.failed = replica.failed.saturating_add(refused);
        if let Some(leader) = &mut replica.leader {
            leader.applied_before(position.get().saturating_add(replica.failed));
        }
    }

    /// Applies a committed message. With `should_reply` its publisher is answered and the message
    /// republished.
    ///
    /// # Errors
    /// See [`NotApplied`].
    pub fn apply_committed(
        &mut self,
        committed: &ReplicatedMessage,
        should_reply: bool,
        now: Timestamp,
    ) -> Result<(), NotApplied> {
        self.abandon_batch();
        self.apply_message(committed, false, should_reply, now)
    }

    /// Applies a committed message of an atomic batch: all of the batch is stored with its last
    /// message, a large one in parts.
    ///
    /// # Errors
    /// See [`NotApplied`].
    pub fn apply_batched(
        &mut self,
        batch_position: &BatchPosition,
        committed: &ReplicatedMessage,
        should_reply: bool,
        now: Timestamp,
    ) -> Result<(), NotApplied> {
        let open = self.replica.as_ref().and_then(|replica| replica.batch.as_ref());
        if batch_position.sequence == 1 || open.is_some_and(|batch| batch.id != batch_position.id) {
            self.abandon_batch();
        }

        let is_applied = self.is_applied(committed);
        let Some(replica) = &mut self.replica else { return Ok(()) };
        if replica.batch.is_none() && batch_position.sequence > 1 && is_applied {
            // The batch has already been stored in parts, or the snapshot has the whole batch and
            // the log has only its end.
            return Ok(());
        }

        let new =
            || OpenBatch { id: batch_position.id.clone(), messages: Vec::new(), storing: None };
        let batch = replica.batch.get_or_insert_with(new);
        batch.messages.push(committed.clone());
        if batch.messages.len() as u64 != batch_position.sequence {
            self.abandon_batch();
            return Ok(());
        }
        if !batch_position.commits {
            return Ok(());
        }

        batch.storing = Some(Storing { next: 0, should_reply });
        self.store_batch_step(true, now)
    }

    /// Stores a bounded part of a complete batch. The first part does not wait for a block to be
    /// loaded before its first new message, so that it gets the error that has stopped a later
    /// part.
    fn store_batch_step(&mut self, mut is_first: bool, now: Timestamp) -> Result<(), NotApplied> {
        let batch = self.replica.as_mut().and_then(|replica| replica.batch.take());
        let Some(mut batch) = batch else { return Ok(()) };
        let Some(mut storing) = batch.storing.take() else { return Ok(()) };

        let mut left = PART_BYTES;
        let stopped = loop {
            let Some(message) = batch.messages.get(storing.next) else { return Ok(()) };
            let ReplicatedMessage { subject, header, payload, .. } = message;
            work_counter::count(1);
            if !self.is_applied(message) {
                let has_stored = left < PART_BYTES;
                if left == 0
                    || (has_stored && self.has_rollup())
                    || (!is_first && self.must_load(self.access_of(subject, header, payload)))
                {
                    break NotApplied::Busy;
                }
                if let Err(why) = self.apply_message(message, true, storing.should_reply, now) {
                    break why;
                }
                left = left.saturating_sub(part_cost(header, payload));
                is_first = false;
            }
            storing.next += 1;
        };

        if stopped == NotApplied::Busy {
            batch.storing = Some(storing);
        } else {
            // The caller applies the last entry again.
            batch.messages.pop();
        }
        if let Some(replica) = &mut self.replica {
            replica.batch = Some(batch);
        }
        Err(stopped)
    }

    /// Whether a batch from the log is partly stored.
    pub fn is_storing_committed(&self) -> bool {
        let batch = self.replica.as_ref().and_then(|replica| replica.batch.as_ref());
        batch.is_some_and(|batch| batch.storing.is_some())
    }

    /// Whether an entry waits for [`Stream::next_committed_step`].
    pub(crate) fn is_applying(&self) -> bool {
        self.replica.as_ref().is_some_and(|replica| {
            matches!(replica.truncation, Truncation::Wanted(_) | Truncation::Taken)
                || self.is_storing_committed()
        })
    }

    /// Continues the work that an entry waits for. Any error is reported when the entry is applied
    /// again.
    pub(crate) fn next_committed_step(&mut self, now: Timestamp) {
        if self.take_wanted_truncation().is_some() {
            self.end_truncation();
        }
        if self.is_storing_committed() {
            let _ = self.store_batch_step(false, now);
        }
    }

    /// Takes the sequence after which the driver should truncate the lent store. If the driver does
    /// not, the entry truncates the store itself, which is slow.
    pub fn take_wanted_truncation(&mut self) -> Option<StreamSequence> {
        let truncation = &mut self.replica.as_mut()?.truncation;
        let Truncation::Wanted(last) = *truncation else { return None };
        *truncation = Truncation::Taken;
        Some(last)
    }

    /// Updates the stream's state if the driver has truncated the store.
    pub(crate) fn end_truncation(&mut self) {
        if let Some(replica) = &mut self.replica
            && replica.truncation == Truncation::Taken
        {
            replica.truncation = Truncation::Tried;
            if self.store.fast_state().last_seq < self.last_sequence {
                self.forget_truncated();
            }
        }
    }

    /// Whether applying a message would change nothing, not even the position.
    fn is_applied(&self, committed: &ReplicatedMessage) -> bool {
        let sequence = self.sequence_of(committed);
        // Our leaders never store or acknowledge such a message, but a Go leader may.
        let is_unstorable = sequence.get() > MAX_SEQUENCE && committed.verdict != Verdict::Open;
        sequence.is_zero() || is_unstorable || is_flow_control(committed)
    }

    /// Refuses the messages of an open batch. The log continues with another entry because the
    /// batch's leader was replaced.
    pub fn abandon_batch(&mut self) {
        if let Some(batch) = self.replica.as_mut().and_then(|replica| replica.batch.take()) {
            self.advance_to(self.position(), batch.messages.len() as u64);
        }
    }

    fn apply_message(
        &mut self,
        committed: &ReplicatedMessage,
        in_batch: bool,
        should_reply: bool,
        now: Timestamp,
    ) -> Result<(), NotApplied> {
        if self.is_applied(committed) {
            return Ok(());
        }
        let sequence = self.sequence_of(committed);
        if let Some(error) = self.write_error().cloned() {
            return Err(NotApplied::Failed(error));
        }
        if sequence > self.last_sequence.next() {
            return Err(NotApplied::Missing(sequence.previous()));
        }

        let is_from_go_leader = committed.verdict == Verdict::Open;
        if is_from_go_leader {
            self.forget_epochs();
        }
        if let Some(replica) = &mut self.replica
            && replica.follows_go_leader != is_from_go_leader
        {
            replica.follows_go_leader = is_from_go_leader;
            self.choose_expiry();
        }

        let fields = PublishHeaders::parse(&committed.header);
        if sequence <= self.last_sequence && self.has_stored(committed, &fields, sequence)? {
            self.record_message_id(
                fields.message_id.unwrap_or_default(),
                sequence,
                committed.timestamp,
            );
            self.advance_to(sequence, 0);
            return Ok(());
        }

        self.cut_to(sequence.previous(), now)?;
        if let Some(limits) = self.limits_needed_for(committed) {
            return Err(NotApplied::Limits(limits));
        }
        let member = if in_batch { Stream::atomic_member(&fields) } else { BatchMember::No };
        match self.store_committed(committed, &fields, member, should_reply, now) {
            Ok(true) => self.advance_to(sequence, 0),
            Ok(false) => self.advance_to(sequence.previous(), 1),
            Err(error) => {
                self.replica_write_failed(committed, &error);
                return Err(NotApplied::Failed(error));
            }
        }
        Ok(())
    }

    fn not_applied(&mut self, error: StoreError) -> NotApplied {
        self.store_failed(error.clone());
        NotApplied::Failed(error)
    }

    /// Whether replaying a message would change nothing. A message that removes others is always
    /// applied again: the removal may not have reached the disk.
    fn has_stored(
        &mut self,
        committed: &ReplicatedMessage,
        fields: &PublishHeaders<'_>,
        sequence: StreamSequence,
    ) -> Result<bool, NotApplied> {
        let special = [fields.rollup, fields.schedule_next, fields.expected_last_message_id];
        if special.iter().any(Option::is_some) {
            return Ok(false);
        }
        match self.store.with(|store| store.load(sequence)) {
            Ok(Some(stored)) => {
                Ok(stored.timestamp() == committed.timestamp
                    && stored.payload() == committed.payload)
            }
            Ok(None) | Err(StoreError::CorruptMessage { .. }) => Ok(false),
            Err(error) => Err(self.not_applied(error)),
        }
    }

    /// Truncates the store after `last`. Replaying the log restores those messages.
    fn cut_to(&mut self, last: StreamSequence, now: Timestamp) -> Result<(), NotApplied> {
        let Some(replica) = &mut self.replica else { return Ok(()) };
        let was_tried = std::mem::take(&mut replica.truncation) == Truncation::Tried;
        if self.last_sequence > last {
            let is_slow = self.config.storage == StorageType::File
                || self.store.fast_state().messages >= LARGE;
            if is_slow && !was_tried {
                replica.truncation = Truncation::Wanted(last);
                return Err(NotApplied::Busy);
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
        self.rollups.clear();
        self.dedupe.forget_above(last);
        if self.read_last_id().is_err() {
            self.id_recovery = IdRecovery::Due;
        }
    }

    /// Stores a message at the next sequence. Returns `false` if all replicas refuse the message.
    fn store_committed(
        &mut self,
        committed: &ReplicatedMessage,
        fields: &PublishHeaders<'_>,
        member: BatchMember<'_>,
        should_reply: bool,
        now: Timestamp,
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
            None => (self.transformed(committed.subject.clone()), self.allows_rollup()),
        };
        let proposal = Proposal {
            subject,
            reply: if should_reply { committed.reply.clone() } else { Bytes::new() },
            header: committed.header.clone(),
            payload: committed.payload.clone(),
            trusted: true,
        };

        if committed.verdict == Verdict::Open && given(fields.expected_last_message_id).is_some() {
            // A read error is not a refusal: the other replicas may store the message.
            self.recover_ids(now)?;
            if let Err(error) = self.check_last_message_id(fields, now) {
                return Ok(self.refuse_committed(&proposal, error));
            }
        }

        let actions = PostStoreActions::of(fields);
        if committed.verdict == Verdict::NoInterest {
            self.last_sequence =
                self.store.with(|store| store.skip_no_interest(sequence, committed.timestamp))?;
            self.record_source_position(&proposal.header, committed.timestamp);
            self.record_skipped_firing(&proposal.header, now);
            self.record_message_id(actions.message_id, sequence, committed.timestamp);
            self.drain_store();
            if allows_rollup {
                self.remove_replaced(&proposal.subject, &actions, 0)?;
            }
        } else {
            let republish = should_reply.then(|| self.republish_destination(&proposal.subject));
            // The leader has already refused any message with a malformed TTL.
            let timed = match committed.rules {
                Some(_) => rules::ttl(fields).map(|ttl| (ttl, proposal.header.clone())),
                None => self.time_to_live(fields, &proposal.header),
            };
            let (ttl, header) =
                timed.unwrap_or_else(|_| (MessageTtl::Unset, proposal.header.clone()));

            let (subject, payload) = (&proposal.subject, &proposal.payload);
            let message = NewMessage { subject, header: &header, payload, ttl };
            // The leader has already checked the limits.
            let time = committed.timestamp;
            let check = DiscardNewCheck::Skip;
            let jobs_before = self.jobs_of_full_queue(self.stored_size(&proposal));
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
                    return Ok(self.refuse_committed(&proposal, error));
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
            self.record_message_id(actions.message_id, sequence, stored.timestamp);
            if let Some(before) = jobs_before {
                self.count_discarded_jobs(before);
            }
            self.drain_store();
            self.outbox.stored(sequence, proposal.subject.clone());
            if self.lacks_interest(&proposal.subject) {
                self.request_review(sequence, sequence);
            }

            if allows_rollup {
                self.remove_replaced(&proposal.subject, &actions, 1)?;
            }
            if let Some(Ok(Some((destination, last)))) = republish {
                let message = self.republished(destination, last, &proposal, &header, &stored);
                self.outbox.hold(sequence, message, OnFailure::Drop);
            }
        }

        if self.config.allow_batched && self.register_committed_fast(committed, now) {
            return Ok(true);
        }
        self.acknowledge(&proposal, sequence, member, now);
        Ok(true)
    }

    /// Records a stored message in its fast batch. Returns whether it belongs to one.
    fn register_committed_fast(&mut self, committed: &ReplicatedMessage, now: Timestamp) -> bool {
        if let Some(leader) = self.leader_mut() {
            let Some(fast) = leader.take_fast() else { return false };
            self.register_fast(&fast, &committed.reply, now);
            return true;
        }
        let Some(Some(fast)) = FastReply::of(&committed.reply, &committed.header) else {
            return false;
        };
        self.follow_leaders_fast(&fast, &committed.reply, now);
        true
    }

    fn refuse_committed(&mut self, proposal: &Proposal, error: ApiError) -> bool {
        self.refuse(&proposal.reply, error);
        false
    }

    /// Applies a committed gap: `count` sequences from `first` on have no messages.
    ///
    /// # Errors
    /// See [`NotApplied`].
    pub fn apply_gap(&mut self, first: u64, count: u64, now: Timestamp) -> Result<(), NotApplied> {
        self.abandon_batch();
        let last = StreamSequence::new(first.saturating_add(count)).previous();
        if count == 0 || last <= self.position() || last.get() > MAX_SEQUENCE {
            return Ok(());
        }
        let before = StreamSequence::new(first).previous();
        if before > self.last_sequence {
            return Err(NotApplied::Missing(before));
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
        if let Some(leader) = self.leader_mut() {
            leader.removal_applied(sequence);
        }
        if let Some(replica) = &mut self.replica {
            replica.finished_jobs.forget(sequence);
        }
        if sequence <= self.position() {
            self.confirm_removal(sequence);
        }
    }

    /// Prepares for a committed purge, which must see the store as it was at that place in the log.
    ///
    /// # Errors
    /// See [`NotApplied`].
    pub fn begin_purge(&mut self, now: Timestamp) -> Result<(), NotApplied> {
        self.abandon_batch();
        self.cut_to(self.position(), now)
    }

    /// Records that the store was purged for a committed entry. Returns the number of removed
    /// messages.
    ///
    /// # Errors
    /// Any store error. The entry must then be applied again.
    pub fn purge_applied(
        &mut self,
        request: PurgeRequest,
        purged: PurgedStore,
        now: Timestamp,
    ) -> StoreResult<u64> {
        self.record_purged_ahead(&purged);
        let purged = self.store_purged(request, purged);
        let purged = purged.inspect_err(|error| {
            self.store_failed(error.clone());
        })?;
        self.advance_to(self.last_sequence, 0);
        if let Some(leader) = self.leader_mut() {
            leader.purge_applied();
        }
        self.settle(now);
        Ok(purged)
    }

    /// Records an error of the store that kept a committed removal from being applied.
    pub fn removal_failed(&mut self, error: StoreError) -> NotApplied {
        self.not_applied(error)
    }

    /// Records a store error that prevented a change of limits or the installation of a snapshot. A
    /// failed store writes again only after the retry that this function schedules.
    pub fn change_failed(&mut self, error: StoreError, now: Timestamp) {
        self.failure.retry_later(now);
        self.store_failed(error);
    }

    /// Releases the acknowledgements and consumer notifications for the applied entries, and admits
    /// the messages that waited for those entries.
    pub fn end_applying(&mut self, now: Timestamp) {
        self.settle(now);
    }

    /// The state for a snapshot of the RAFT group; `with_sources` adds the positions of its
    /// sources.
    ///
    /// # Errors
    /// Any store error.
    pub fn committed_state(&mut self, with_sources: bool) -> StoreResult<Vec<u8>> {
        let failed = self.replica.as_ref().map_or(0, |replica| replica.failed);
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
    pub fn follow_snapshot(&mut self, state: &ReplicatedState, now: Timestamp) {
        if let Some(replica) = &mut self.replica {
            replica.batch = None;
            replica.truncation = Truncation::No;
            // A snapshot inside the log of a Go leader may be older than the entries before
            // it.
            if state.last >= replica.position {
                replica.position = state.last;
                replica.failed = state.failed;
            }
        }

        self.drain_store();
        self.last_sequence = self.store.fast_state().last_seq;
        if let Some(replica) = &mut self.replica {
            // A store that is ahead of the snapshot has newer source positions.
            let is_newer = !state.sources.is_empty() && self.last_sequence <= state.last;
            replica.sources = is_newer.then(|| (state.last, state.sources.clone()));
        }
        self.adopt_sources();
        self.settle(now);
    }

    /// Adopts the source positions of a snapshot once the store has reached the snapshot's end. If
    /// they were adopted earlier, each message of the catch-up would move its source's position
    /// back.
    fn adopt_sources(&mut self) {
        let Some(replica) = &mut self.replica else { return };
        let reached = replica.sources.take_if(|(last, _)| *last <= self.last_sequence);
        for (name, position) in reached.into_iter().flat_map(|(_, sources)| sources) {
            self.store
                .with(|store| store.set_source_position(&String::from_utf8_lossy(&name), position));
        }
    }

    /// Stores a message from a catch-up, in which `after` is its sequence.
    ///
    /// # Errors
    /// Any store error; [`StoreError::SequenceMismatch`] if earlier messages are missing.
    pub fn fill(&mut self, committed: &ReplicatedMessage, now: Timestamp) -> StoreResult<()> {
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
        self.record_message_id(given(fields.message_id).unwrap_or_default(), sequence, *timestamp);
        self.drain_store();
        self.outbox.stored(sequence, subject.clone());
        self.adopt_sources();
        Ok(())
    }

    /// The first and the last message that the store cannot read any more.
    pub fn lost(&self) -> Option<(StreamSequence, StreamSequence)> {
        self.store.lost()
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
                self.dedupe.insert(id, StreamSequence::new(*after), *timestamp);
            }
        }
        // An acknowledgement may have come while the message was lost.
        if let Some((first, last)) = repairs.messages.first().zip(repairs.messages.last()) {
            self.request_review(first.after.into(), last.after.into());
        }
        if let Err(error) = result {
            self.store_failed(error.clone());
        }
    }

    /// Uses up sequences that have no messages on the leader.
    ///
    /// # Errors
    /// Any store error; [`StoreError::SequenceMismatch`] if earlier messages are missing.
    pub fn fill_gap(&mut self, first: u64, count: u64, now: Timestamp) -> StoreResult<()> {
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
        self.adopt_sources();
        Ok(())
    }
}
