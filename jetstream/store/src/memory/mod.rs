//! The memory store: one stream's messages, lost when the server stops.
//!
//! [`slots::Slots`] holds the messages by sequence. Each subject's
//! messages form a doubly linked list, and a subject tree holds its ends and count. Per-subject
//! limits, lookups and counts therefore follow links instead of scanning. Deleted sequences are not
//! recorded: they are simply absent.
//!
//! Invariants ([`MemoryStore::check_invariants`]): the links of a subject visit its messages in
//! ascending order, and the tree's entry names the first, the last and their number; `bytes` is
//! the sum of all accounted sizes; `first` is the first message, or one past `last` when there is
//! none (0 in a store that never held anything).

mod cursor;
mod expiry;
mod lookup;
mod record;
mod slots;
mod subjects;

use crate::age::{AgeExpiry, AgeRule, ExpiredRange, ExpiryLimit};
use crate::deletes::{DeleteBlock, ReplicatedState};
use crate::epochs::EpochRecord;
use crate::error::{StoreError, StoreResult};
use crate::filter::SubjectFilter;
use crate::frozen::{FrozenMessages, FrozenStore};
use crate::limits::{Admission, MAX_PURGED_QUICKLY, StreamUsage, limit, removing_subject_limit};
use crate::markers::MarkerProposals;
use crate::message::{MessageMetadata, StoredMessage};
use crate::read_budget::ReadMeter;
use crate::schedules::{ScheduleEvent, Schedules};
use crate::seqset::SequenceSet;
use crate::source_positions::{ExportedPositions, SourcePosition, SourcePositions};
use crate::timewheel::TimeWheel;
use crate::{
    Access, DiscardNewCheck, ListedMessages, Lookup, MAX_DELETED_LISTED, NewMessage, PendingCount,
    PurgeRequest, RandomSource, RestoredMessage, ScrubProgress, Search, Snapshot, SnapshotRequest,
    Store, StoreEffect, StoreReceipt,
};
use bytes::Bytes;
use cursor::MatchCursor;
use jetstream_api::config::{DiscardPolicy, StorageType, StreamConfig};
use jetstream_api::types::MAX_SEQUENCE;
use jetstream_api::types::{MessageTtl, SimpleState, StreamSequence, StreamState};
use jetstream_disk::DiskJob;
use jetstream_util::clock::ClockStep;
use jetstream_util::time::Timestamp;
use record::Record;
use slots::{Slot, Slots};
use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;
use subjects::SubjectState;
use sublist::stree::SubjectTree;

/// A gap of at least this many sequences is encoded for replicas as a range, not as members of a
/// set.
const MIN_RUN: u64 = 1 << 16;

/// A message store in memory.
///
/// See [`crate`] for how a store is driven.
#[derive(Debug)]
pub struct MemoryStore {
    config: StreamConfig,
    slots: Slots,
    subjects: SubjectTree<SubjectState>,
    bytes: u64,
    /// The first message, or one past `last` when there is none.
    first: u64,
    last: u64,
    last_time: Timestamp,
    consumers: u64,
    sources: SourcePositions,
    epochs: Option<Arc<EpochRecord>>,
    /// Per-message expiry times, if the stream allows message TTLs.
    wheel: Option<TimeWheel>,
    schedules: Option<Schedules>,
    markers: MarkerProposals,
    /// See [`Store::set_proposes_expiry`].
    proposes_expiry: bool,
    age: AgeExpiry,
    expiry_limit: ExpiryLimit,
    /// All messages below this sequence never expire, so a pass by age starts here.
    age_cursor: u64,
    /// When to look for expired messages next.
    age_deadline: Option<Timestamp>,
    /// Whether a message with a caller-supplied timestamp (a replicated one, for example) was
    /// stored.
    received_any: bool,
    effects: VecDeque<StoreEffect>,
    scratch: Vec<u8>,
    /// The position of the last search with a filter that matches few subjects.
    cursor: Option<MatchCursor>,
    meter: ReadMeter,
    closed: bool,
    /// The messages of a deleted store. Freeing millions of messages is slow, so that work is left
    /// to the code that drops the store.
    discarded: Option<Box<(Slots, SubjectTree<SubjectState>)>>,
}

/// A point-in-time copy of the messages. Each is released once it is read.
struct FrozenRecords {
    records: std::vec::IntoIter<(u64, Arc<[u8]>)>,
    omitted: Vec<RangeInclusive<u64>>,
}

impl FrozenMessages for FrozenRecords {
    fn next_message(&mut self) -> StoreResult<Option<StoredMessage>> {
        Ok(self.records.next().map(|(sequence, record)| Record(&record).message(sequence)))
    }

    fn list_omitted(&self, each: &mut dyn FnMut(RangeInclusive<u64>)) {
        self.omitted.iter().cloned().for_each(each);
    }
}

/// A removed message.
struct RemovedRecord {
    record: Arc<[u8]>,
    bytes: u64,
}

impl MemoryStore {
    /// An empty store. The configuration must ask for memory storage.
    pub fn new(config: StreamConfig) -> StoreResult<Self> {
        if config.storage != StorageType::Memory {
            return Err(StoreError::MemoryStorageRequired);
        }
        let mut store = MemoryStore {
            slots: Slots::default(),
            subjects: SubjectTree::new(),
            bytes: 0,
            first: 0,
            last: 0,
            last_time: Timestamp::ZERO,
            consumers: 0,
            sources: SourcePositions::of(&config),
            epochs: None,
            wheel: config.allow_msg_ttl.then(TimeWheel::new),
            schedules: config.allow_msg_schedules.then(Schedules::new),
            markers: MarkerProposals::new(),
            age_deadline: None,
            proposes_expiry: false,
            age: AgeExpiry::new(AgeRule::Remove),
            expiry_limit: ExpiryLimit::default(),
            age_cursor: 0,
            received_any: false,
            effects: VecDeque::new(),
            scratch: Vec::new(),
            cursor: None,
            meter: ReadMeter::default(),
            closed: false,
            discarded: None,
            config,
        };

        store.config.max_msgs_per_subject = store.config.max_msgs_per_subject.max(-1);
        if store.config.first_seq > 0 {
            store.purge_to(store.config.first_seq)?;
        }
        Ok(store)
    }

    fn check_open(&self) -> StoreResult<()> {
        if self.closed { Err(StoreError::Closed) } else { Ok(()) }
    }

    fn max_per_subject(&self) -> Option<u64> {
        removing_subject_limit(&self.config)
    }

    /// The next message's sequence. Fails if `given` is neither that sequence nor zero.
    fn next_sequence(&self, given: StreamSequence) -> StoreResult<u64> {
        let next = self.last.saturating_add(1);
        if given.get() != next && !given.is_zero() {
            return Err(StoreError::SequenceMismatch);
        }
        if next > MAX_SEQUENCE { Err(StoreError::SequencesExhausted) } else { Ok(next) }
    }

    /// Checks whether a stream that discards new messages has room for this one.
    fn check_discard_new(&self, message: &NewMessage<'_>, bytes: u64) -> StoreResult<()> {
        if self.config.discard != DiscardPolicy::New {
            return Ok(());
        }

        let subject =
            if message.subject.is_empty() { None } else { self.subjects.find(message.subject) };
        let of_subject = subject.map_or(0, |subject| subject.messages);
        let held = StreamUsage { messages: self.slots.len(), bytes: self.bytes, of_subject };
        Admission::check(&self.config, held, message.header, bytes)?.confirm(|| {
            let oldest = subject.and_then(|subject| self.slots.get(subject.first));
            Ok(oldest.map_or(0, |slot| Record(&slot.record).accounted_size()))
        })?;
        Ok(())
    }

    fn store(
        &mut self,
        message: &NewMessage<'_>,
        sequence: StreamSequence,
        timestamp: Timestamp,
        check: DiscardNewCheck,
        now: Timestamp,
    ) -> StoreResult<StoreReceipt> {
        self.check_open()?;
        let bytes = record::accounted_size(
            message.subject.len(),
            message.header.len(),
            message.payload.len(),
        );
        if check == DiscardNewCheck::Enforce {
            self.check_discard_new(message, bytes)?;
        }
        let sequence = self.next_sequence(sequence)?;
        let record = record::encode(message, timestamp, &mut self.scratch)
            .ok_or(StoreError::MessageTooLarge)?;

        if self.slots.is_empty() {
            self.first = sequence;
        }
        let linked = self.link_last(message.subject, sequence);
        let previous = linked.map_or(0, |(previous, _)| previous);
        self.slots.push(sequence, Slot { record, previous, next: 0 });
        self.bytes = self.bytes.saturating_add(bytes);
        self.last = sequence;
        self.last_time = timestamp;
        self.sources.record(message.header, timestamp);
        self.effects.push_back(StoreEffect::Added { sequence: sequence.into(), bytes });

        if let (Some((_, state)), Some(limit)) = (linked, self.max_per_subject()) {
            // Remove the subject's oldest messages, following its links.
            let mut first = state.first;
            for _ in limit..state.messages {
                let next = self.slots.get(first).map_or(0, |slot| slot.next);
                self.remove_one(first);
                first = next;
            }
        }
        self.enforce_stream_limits();
        self.track_expiry(sequence, message.ttl, timestamp, now);
        if let Some(schedules) = &mut self.schedules {
            schedules.on_stored(sequence, message.subject, message.header, timestamp, now);
        }
        Ok(StoreReceipt { sequence: sequence.into(), timestamp, bytes })
    }

    /// Removes the oldest messages of a subject above its limit.
    fn enforce_subject_limit(&mut self, subject: &[u8]) {
        let Some(limit) = self.max_per_subject() else { return };
        while let Some(state) = self.subjects.find(subject).filter(|state| state.messages > limit) {
            let first = state.first;
            self.remove_one(first);
        }
    }

    /// Removes the oldest messages above the stream's limits.
    fn enforce_stream_limits(&mut self) {
        if self.config.discard != DiscardPolicy::Old {
            return;
        }
        let max_messages = limit(self.config.max_msgs).unwrap_or(u64::MAX);
        let max_bytes = limit(self.config.max_bytes).unwrap_or(u64::MAX);
        while self.slots.len() > max_messages || self.bytes > max_bytes {
            if !self.remove_one(self.first) {
                break;
            }
        }
    }

    /// Removes a message and reports it.
    fn remove_one(&mut self, sequence: u64) -> bool {
        let Some(removed) = self.take_out(sequence) else { return false };
        self.effects.push_back(StoreEffect::Removed {
            sequence: sequence.into(),
            subject: Bytes::copy_from_slice(Record(&removed.record).subject()),
            bytes: removed.bytes,
        });
        true
    }

    /// Replaces the queued effects with a single usage report. Call this for a store that was
    /// filled before it was put into use.
    pub fn report_anew(&mut self) {
        self.effects.clear();
        let bytes = i64::try_from(self.bytes).unwrap_or(i64::MAX);
        self.effects.push_back(StoreEffect::Usage { bytes });
    }

    fn report_many(&mut self, messages: u64, bytes: u64) {
        if messages > 0 || bytes > 0 {
            self.effects.push_back(StoreEffect::RemovedMany { messages, bytes });
        }
    }

    /// Removes a message from all indexes and totals, without reporting it.
    fn take_out(&mut self, sequence: u64) -> Option<RemovedRecord> {
        let slot = self.slots.remove(sequence)?;
        let record = Record(&slot.record);
        let bytes = record.accounted_size();
        self.bytes = self.bytes.saturating_sub(bytes);
        if sequence == self.first {
            self.first = self
                .slots
                .next(sequence)
                .map_or(self.last.saturating_add(1), |(sequence, _)| sequence);
        }
        self.unlink(sequence, record.subject(), slot.previous, slot.next);
        self.markers.remove(sequence, record.subject());
        self.forget_expiry(sequence, record);
        if let Some(schedules) = &mut self.schedules {
            schedules.remove(sequence);
        }
        Some(RemovedRecord { bytes, record: slot.record })
    }

    /// Removes all messages. The next message gets the sequence `first`, or the sequence after the
    /// last if `first` is 0.
    fn purge_to(&mut self, first: u64) -> StoreResult<u64> {
        let first = match first {
            0 => self.last.saturating_add(1),
            first if first < self.last => return Err(StoreError::PartialPurgeUnsupported),
            first if first > MAX_SEQUENCE + 1 => return Err(StoreError::SequencesExhausted),
            first => first,
        };
        let (messages, bytes) = (self.slots.len(), self.bytes);
        self.clear_messages();
        self.first = first;
        self.last = first - 1;
        self.report_many(messages, bytes);
        Ok(messages)
    }

    fn clear_messages(&mut self) {
        self.slots.clear();
        self.subjects.clear();
        self.cursor = None;
        self.bytes = 0;
        self.markers.clear();
        self.age.forget();
        if let Some(wheel) = &mut self.wheel {
            wheel.clear();
        }
        if let Some(schedules) = &mut self.schedules {
            schedules.clear();
        }
    }

    /// The ranges of absent sequences between the first and the last.
    fn gaps(&self) -> impl Iterator<Item = std::ops::RangeInclusive<u64>> + '_ {
        let mut expected = self.first;
        let end = self.last.saturating_add(1);
        let present = self.slots.from(self.first).map(|(sequence, _)| sequence);
        let held = !self.slots.is_empty();
        present.chain(held.then_some(end)).filter_map(move |sequence| {
            let gap = expected..=sequence.saturating_sub(1);
            let missing = sequence > expected;
            expected = sequence.saturating_add(1);
            missing.then_some(gap)
        })
    }

    /// Returns the number of sequences between the first and the last that hold no message.
    fn num_deleted(&self) -> u64 {
        if self.last > self.first {
            (self.last - self.first + 1).saturating_sub(self.slots.len())
        } else {
            0
        }
    }

    /// Panics when an invariant of the store does not hold. Takes time in proportion to the
    /// number of messages.
    pub fn check_invariants(&self) {
        self.slots.check_invariants();
        self.subjects.check_invariants();
        let sizes = self.slots.from(0).map(|(_, slot)| Record(&slot.record).accounted_size());
        assert_eq!(sizes.sum::<u64>(), self.bytes, "bytes are the sum of the messages'");
        match self.slots.next(0) {
            Some((sequence, _)) => assert_eq!(sequence, self.first, "first is the first message"),
            None if self.last == 0 => assert!(self.first <= 1),
            None => assert_eq!(self.first, self.last.saturating_add(1)),
        }
        assert!(self.slots.previous(u64::MAX).is_none_or(|(sequence, _)| sequence <= self.last));
        self.check_subjects();
        if let Some(schedules) = &self.schedules {
            schedules.check_invariants();
        }
    }
}

impl Store for MemoryStore {
    fn check_invariants(&self) {
        MemoryStore::check_invariants(self);
    }

    fn config(&self) -> &StreamConfig {
        &self.config
    }

    fn store_message(
        &mut self,
        message: NewMessage<'_>,
        now: Timestamp,
    ) -> StoreResult<StoreReceipt> {
        self.store(&message, StreamSequence::ZERO, now, DiscardNewCheck::Enforce, now)
    }

    fn store_raw_message(
        &mut self,
        message: NewMessage<'_>,
        sequence: StreamSequence,
        timestamp: Timestamp,
        check: DiscardNewCheck,
        now: Timestamp,
    ) -> StoreResult<StoreReceipt> {
        let stored = self.store(&message, sequence, timestamp, check, now)?;
        self.record_replicated(timestamp, now);
        Ok(stored)
    }

    fn skip(&mut self, sequence: StreamSequence, now: Timestamp) -> StoreResult<StreamSequence> {
        self.check_open()?;
        let sequence = self.next_sequence(sequence)?;
        self.skip_to(sequence, now);
        Ok(sequence.into())
    }

    fn skip_no_interest(
        &mut self,
        sequence: StreamSequence,
        now: Timestamp,
    ) -> StoreResult<StreamSequence> {
        let sequence = self.skip(sequence, now)?;
        self.last_time = now;
        Ok(sequence)
    }

    fn skip_many(
        &mut self,
        sequence: StreamSequence,
        count: u64,
        now: Timestamp,
    ) -> StoreResult<()> {
        self.check_open()?;
        let first = self.next_sequence(sequence)?;
        if let Some(more) = count.checked_sub(1) {
            let last = first.saturating_add(more);
            if last > MAX_SEQUENCE {
                return Err(StoreError::SequencesExhausted);
            }
            self.skip_to(last, now);
        }
        Ok(())
    }

    fn flush(&mut self) -> StoreResult<()> {
        self.check_open()
    }

    fn sync(&mut self) -> StoreResult<StreamSequence> {
        self.check_open()?;
        Ok(self.durable_sequence())
    }

    fn durable_sequence(&self) -> StreamSequence {
        self.last.into()
    }

    fn meter(&self) -> &ReadMeter {
        &self.meter
    }

    fn load(&mut self, sequence: StreamSequence) -> StoreResult<Option<StoredMessage>> {
        self.load_at(sequence.get())
    }

    fn load_next(&mut self, filter: &SubjectFilter, start: StreamSequence) -> StoreResult<Lookup> {
        self.check_open()?;
        Ok(self.find_next(filter, start.get()))
    }

    fn load_previous(
        &mut self,
        filter: &SubjectFilter,
        start: StreamSequence,
    ) -> StoreResult<Lookup> {
        self.check_open()?;
        Ok(self.find_previous(filter, start.get()))
    }

    fn load_last(&mut self, filter: &SubjectFilter) -> StoreResult<Option<StoredMessage>> {
        self.check_open()?;
        Ok(self.find_last(filter))
    }

    fn subject_for_sequence(&mut self, sequence: StreamSequence) -> StoreResult<Option<Bytes>> {
        self.check_open()?;
        let slot = self.slots.get(sequence.get());
        Ok(slot.map(|slot| Bytes::copy_from_slice(Record(&slot.record).subject())))
    }

    fn sequence_from_time(&mut self, time: Timestamp) -> StoreResult<StreamSequence> {
        self.check_open()?;
        Ok(self.first_at_or_after(time).into())
    }

    fn filtered_state(
        &mut self,
        start: StreamSequence,
        filter: &SubjectFilter,
    ) -> StoreResult<SimpleState> {
        self.check_open()?;
        Ok(self.state_from(start.get(), filter))
    }

    fn subjects_totals(&mut self, filter: &[u8]) -> StoreResult<Vec<(Box<[u8]>, u64)>> {
        self.check_open()?;
        let mut totals = Vec::new();
        self.subjects.match_filter(filter, |subject, state| {
            totals.push((subject.into(), state.messages));
        });
        Ok(totals)
    }

    fn multi_last_sequences(
        &mut self,
        filters: &[SubjectFilter],
        max_sequence: StreamSequence,
        max_allowed: usize,
    ) -> StoreResult<Vec<StreamSequence>> {
        self.check_open()?;
        self.last_of_each(filters, max_sequence.get(), max_allowed)
    }

    fn num_pending(
        &mut self,
        start: StreamSequence,
        filter: &SubjectFilter,
        last_per_subject: bool,
    ) -> StoreResult<PendingCount> {
        self.check_open()?;
        let total = if last_per_subject {
            self.subjects_ending_from(start.get(), filter)
        } else {
            self.state_from(start.get(), filter).messages
        };
        Ok(PendingCount { total, valid_through: self.last.into() })
    }

    fn state(&mut self) -> StreamState {
        let mut state = self.fast_state();
        state.deleted = self.gaps().flatten().take(MAX_DELETED_LISTED).collect();
        state
    }

    fn fast_state(&self) -> StreamState {
        let first_time = self
            .slots
            .get(self.first)
            .map_or(Timestamp::ZERO, |slot| Record(&slot.record).timestamp());
        StreamState {
            messages: self.slots.len(),
            bytes: self.bytes,
            first_seq: self.first.into(),
            first_time,
            last_seq: self.last.into(),
            last_time: self.last_time,
            num_subjects: self.subjects.len() as u64,
            num_deleted: self.num_deleted(),
            consumers: self.consumers,
            ..StreamState::default()
        }
    }

    fn utilization(&self) -> StoreResult<(u64, u64)> {
        Ok((self.bytes, self.bytes))
    }

    fn remove(&mut self, sequence: StreamSequence) -> StoreResult<bool> {
        self.check_open()?;
        Ok(self.remove_one(sequence.get()))
    }

    fn erase(
        &mut self,
        sequence: StreamSequence,
        random: &mut dyn RandomSource,
    ) -> StoreResult<bool> {
        self.check_open()?;
        let Some(mut removed) = self.take_out(sequence.get()) else { return Ok(false) };
        self.effects.push_back(StoreEffect::Removed {
            sequence,
            subject: Bytes::copy_from_slice(Record(&removed.record).subject()),
            bytes: removed.bytes,
        });
        // If a reader still holds the message, its bytes are not overwritten, only freed with the
        // last reference.
        if let Some(bytes) = Arc::get_mut(&mut removed.record) {
            random.fill(bytes);
        }
        Ok(true)
    }

    fn purge(&mut self) -> StoreResult<u64> {
        self.check_open()?;
        self.purge_to(0)
    }

    fn purge_matching(&mut self, request: &PurgeRequest) -> StoreResult<u64> {
        self.check_open()?;
        let below = request.below.get();
        match request.filter {
            _ if below == 1 => Ok(0),
            SubjectFilter::All if below > 1 => self.compact(request.below),
            SubjectFilter::All if request.keep == 0 => self.purge_to(0),
            _ => Ok(self.purge_some(request)),
        }
    }

    fn compact(&mut self, sequence: StreamSequence) -> StoreResult<u64> {
        self.check_open()?;
        let sequence = sequence.get();
        if sequence == 0 {
            return self.purge_to(0);
        }
        if self.first > sequence {
            return Ok(0);
        }
        if sequence > self.last {
            return self.purge_to(sequence);
        }

        let gone: Vec<u64> = self
            .slots
            .from(self.first)
            .map(|(gone, _)| gone)
            .take_while(|gone| *gone < sequence)
            .collect();
        let (messages, bytes) = self.take_out_all(&gone);
        self.report_many(messages, bytes);
        Ok(messages)
    }

    fn truncate(&mut self, sequence: StreamSequence, now: Timestamp) -> StoreResult<()> {
        self.check_open()?;
        let sequence = sequence.get();
        if sequence == 0 {
            let (messages, bytes) = (self.slots.len(), self.bytes);
            self.clear_messages();
            self.first = 0;
            self.last = 0;
            self.last_time = now;
            self.report_many(messages, bytes);
            return Ok(());
        }

        if let Some(slot) = self.slots.get(sequence) {
            self.last_time = Record(&slot.record).timestamp();
        }
        let gone: Vec<u64> = self
            .slots
            .up_to(self.last)
            .map(|(gone, _)| gone)
            .take_while(|gone| *gone > sequence)
            .collect();
        let (messages, bytes) = self.take_out_all(&gone);

        // The sequences that the cursor holds will be reused.
        self.cursor = None;
        self.last = sequence;
        if self.slots.is_empty() {
            self.first = sequence.saturating_add(1);
        }
        self.report_many(messages, bytes);
        Ok(())
    }

    fn sync_deleted(&mut self, deleted: &[DeleteBlock]) -> StoreResult<()> {
        self.check_open()?;
        for block in deleted {
            let (first, last, _) = block.state();
            if first > self.last {
                continue;
            }
            // Visit only the stored messages, so that a long range is cheap.
            let gone: Vec<u64> = match block {
                DeleteBlock::Range { .. } => self
                    .slots
                    .from(first)
                    .map(|(sequence, _)| sequence)
                    .take_while(|sequence| *sequence <= last)
                    .collect(),
                _ => block.iter().filter(|sequence| self.slots.get(*sequence).is_some()).collect(),
            };
            for sequence in gone {
                self.remove_one(sequence);
            }
        }
        Ok(())
    }

    fn encoded_state(&mut self, failed: u64) -> StoreResult<Vec<u8>> {
        self.check_open()?;
        let mut set = SequenceSet::new();
        let mut deleted = Vec::new();
        for gap in self.gaps() {
            let count = gap.end() - gap.start() + 1;
            if count >= MIN_RUN {
                deleted.push(DeleteBlock::Range { first: *gap.start(), count });
            } else {
                set.insert_range(gap);
            }
        }
        if !set.is_empty() {
            deleted.push(DeleteBlock::Set(set));
        }
        // Sort the blocks, because a replica stops at the first block that lies beyond its last
        // sequence.
        deleted.sort_by_key(|block| block.state().0);

        let state = ReplicatedState {
            messages: self.slots.len(),
            bytes: self.bytes,
            first: self.first.into(),
            last: self.last.into(),
            failed,
            deleted,
            ..ReplicatedState::default()
        };
        Ok(state.encode())
    }

    fn update_config(&mut self, config: StreamConfig, now: Timestamp) -> StoreResult<()> {
        self.check_open()?;
        if config.storage != StorageType::Memory {
            return Err(StoreError::MemoryStorageRequired);
        }

        let limit_before = self.max_per_subject();
        if config.max_age != self.config.max_age {
            self.age.forget();
        }
        self.sources.update(&self.config, &config);
        self.config = config;
        self.config.max_msgs_per_subject = self.config.max_msgs_per_subject.max(-1);
        self.update_tracking(now);

        self.enforce_stream_limits();
        if let Some(limit) = self.max_per_subject()
            && limit_before.is_none_or(|before| limit < before)
        {
            let mut over: Vec<Box<[u8]>> = Vec::new();
            self.subjects.iter_ordered(|subject, state| {
                if state.messages > limit {
                    over.push(subject.into());
                }
                true
            });
            for subject in &over {
                self.enforce_subject_limit(subject);
            }
        }

        if self.config.max_age > 0 || self.config.allow_msg_ttl {
            self.expire(now);
        }
        self.fire_schedules(now);
        Ok(())
    }

    fn source_positions(&self) -> SourcePositions {
        self.sources.clone()
    }

    fn import_source_positions(&mut self, positions: Option<ExportedPositions>) {
        self.sources.import(positions);
    }

    fn epochs(&self) -> Option<Arc<EpochRecord>> {
        self.epochs.clone()
    }

    fn set_epochs(&mut self, record: Arc<EpochRecord>) {
        self.epochs = Some(record);
    }

    fn has_unsaved_epochs(&self) -> bool {
        false
    }

    fn set_source_position(&mut self, index_name: &str, position: SourcePosition) {
        self.sources.set(index_name, position);
    }

    fn set_consumers(&mut self, count: u64) {
        self.consumers = count;
    }

    fn set_proposes_expiry(&mut self, proposes: bool) {
        self.proposes_expiry = proposes;
    }

    fn set_age_rule(&mut self, rule: AgeRule) {
        self.age_deadline = self.age.set_rule(rule).or(self.age_deadline);
        self.arm_alignment();
    }

    fn expire_through(&mut self, expired: ExpiredRange) -> StoreResult<()> {
        self.check_open()?;
        let last = expired.last.get();
        match expired.ttls_until {
            Some(until) => self.end_ttls(last, until),
            None => self.remove_expired(last),
        }
        Ok(())
    }

    fn record_schedule_event(&mut self, event: ScheduleEvent, now: Timestamp) {
        if let Some(schedules) = &mut self.schedules {
            schedules.on_event(event, now);
        }
    }

    fn reset_proposals(&mut self) {
        self.age_deadline = self.age.waits_since().or(self.age_deadline);
        self.markers.clear();
        self.age.forget();
        self.arm_alignment();
        if let Some(schedules) = &mut self.schedules {
            schedules.clear_in_flight();
        }
    }

    fn next_deadline(&self) -> Option<Timestamp> {
        if self.closed {
            return None;
        }
        let schedules = self.schedules.as_ref().and_then(Schedules::next_deadline);
        [self.age_deadline, schedules].into_iter().flatten().min()
    }

    fn tick(&mut self, now: Timestamp) -> StoreResult<()> {
        self.check_open()?;
        if self.age_deadline.is_some_and(|deadline| deadline <= now) {
            self.expire(now);
        }
        let schedules = self.schedules.as_ref().and_then(Schedules::next_deadline);
        if schedules.is_some_and(|deadline| deadline <= now) {
            self.fire_schedules(now);
        }
        Ok(())
    }

    fn clock_stepped(&mut self, step: ClockStep) {
        step.hasten(&mut self.age_deadline);
        self.markers.clock_stepped(step);
        self.age.clock_stepped(step);
        if let Some(schedules) = &mut self.schedules {
            schedules.clock_stepped(step);
        }
    }

    fn poll_effect(&mut self) -> Option<StoreEffect> {
        self.effects.pop_front()
    }

    fn freeze_after(&mut self, _place: &Path, after: u64) -> StoreResult<FrozenStore> {
        self.check_open()?;
        let state = self.fast_state();
        let mut records = Vec::new();
        let mut omitted: Vec<RangeInclusive<u64>> = Vec::new();
        for (sequence, slot) in self.slots.from(0) {
            match omitted.last_mut() {
                _ if sequence > after => records.push((sequence, slot.record.clone())),
                Some(range) if range.end() + 1 == sequence => *range = *range.start()..=sequence,
                _ => omitted.push(sequence..=sequence),
            }
        }
        jetstream_util::work_counter::count(state.messages as usize);
        let sources = self.sources.export();
        Ok(FrozenStore {
            state,
            sources,
            epochs: self.epochs.clone(),
            messages: Box::new(FrozenRecords { records: records.into_iter(), omitted }),
        })
    }

    fn snapshot(&mut self, _request: SnapshotRequest) -> StoreResult<Snapshot> {
        Err(StoreError::NotImplemented)
    }

    fn stop(&mut self, _now: Timestamp) -> StoreResult<()> {
        if self.closed {
            return Ok(());
        }
        let bytes = i64::try_from(self.bytes).unwrap_or(i64::MAX);
        self.clear_messages();
        self.first = self.last.saturating_add(1);
        self.age_deadline = None;
        self.closed = true;
        self.effects.push_back(StoreEffect::Usage { bytes: -bytes });
        Ok(())
    }

    fn start_delete(&mut self) -> StoreResult<Option<Arc<jetstream_disk::DiskJob>>> {
        let messages = (std::mem::take(&mut self.slots), std::mem::take(&mut self.subjects));
        self.discarded = Some(Box::new(messages));
        self.delete().map(|()| None)
    }

    fn delete(&mut self) -> StoreResult<()> {
        self.stop(Timestamp::ZERO)
    }

    // A memory store has no disk: nothing fails, waits or is cached, and nothing is left to sync.

    fn try_again(&mut self) -> StoreResult<()> {
        Ok(())
    }

    fn is_taken_over(&self) -> bool {
        false
    }

    fn keeps_removals(&self) -> bool {
        true
    }

    fn has_room(&mut self, _bytes: u64) -> bool {
        true
    }

    fn try_flush(&mut self) -> bool {
        true
    }

    fn start_sync(&mut self) -> StoreResult<Option<Arc<DiskJob>>> {
        self.sync().map(|_| None)
    }

    fn end_sync(&mut self) -> StoreResult<StreamSequence> {
        Ok(self.durable_sequence())
    }

    fn mark_refill(&mut self) {}

    fn has_unsynced(&self) -> bool {
        false
    }

    fn has_unfinished_purge(&self) -> bool {
        false
    }

    fn removal_waits(&self) -> bool {
        false
    }

    fn prepare_removal(&mut self) -> StoreResult<()> {
        Ok(())
    }

    fn is_cached(&mut self, access: &Access<'_>) -> bool {
        let Access::Purge(request) = access else { return true };
        let SubjectFilter::Literal(subject) = &request.filter else { return false };
        let is_few = |held: u64| held.saturating_sub(request.keep) <= MAX_PURGED_QUICKLY;
        self.subjects.find(subject).is_some_and(|state| is_few(state.messages))
    }

    fn prefetch(&mut self, _access: &Access<'_>) {}

    fn eviction_rank(&mut self, _now: Timestamp) -> Option<u64> {
        None
    }

    fn release_memory(&mut self) {}

    fn start_stop(&mut self, now: Timestamp) -> StoreResult<Option<Arc<DiskJob>>> {
        self.stop(now).map(|()| None)
    }

    // A memory store has no summaries, so these searches read the messages.

    fn search_next(
        &mut self,
        filter: &SubjectFilter,
        start: StreamSequence,
        _allowance: &mut u64,
    ) -> StoreResult<Search> {
        self.load_next(filter, start).map(Search::Ended)
    }

    fn next_metadata(&mut self, start: StreamSequence) -> StoreResult<Option<MessageMetadata>> {
        Ok(self.load_next(&SubjectFilter::All, start)?.found().map(MessageMetadata::from))
    }

    fn next_sequence_from(&mut self, start: StreamSequence) -> Option<StreamSequence> {
        Some(self.load_next(&SubjectFilter::All, start).ok()?.found()?.sequence())
    }

    fn next_span_with_ids(
        &self,
        start: StreamSequence,
    ) -> Option<(StreamSequence, StreamSequence)> {
        Some((start, StreamSequence::new(u64::MAX)))
    }

    fn previous_span_from_source(
        &self,
        start: StreamSequence,
        _is_wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Option<(StreamSequence, StreamSequence)> {
        Some((StreamSequence::ZERO, start))
    }

    // A memory store loses all its messages or none, so a memory store is never repaired.

    fn set_replicated(&mut self, _is_replica: bool) {}

    fn lost(&self) -> Option<(StreamSequence, StreamSequence)> {
        None
    }

    fn unreadable(&self) -> Option<StreamSequence> {
        None
    }

    fn mark_missing(&mut self, _state: &ReplicatedState) {}

    fn restore(&mut self, _messages: &[RestoredMessage<'_>]) -> StoreResult<u64> {
        Ok(0)
    }

    fn lost_between(&mut self, _first: u64, _last: u64) -> StoreResult<Vec<u64>> {
        Ok(Vec::new())
    }

    fn forget_lost(&mut self, _first: StreamSequence, _last: StreamSequence) {}

    fn scrub(&mut self, _from: StreamSequence) -> StoreResult<Option<ScrubProgress>> {
        Ok(None)
    }

    fn scrub_uncached(&mut self, from: StreamSequence) -> StoreResult<Option<ScrubProgress>> {
        self.scrub(from)
    }
}

impl MemoryStore {
    /// Advances the last sequence to `last` without storing anything.
    fn skip_to(&mut self, last: u64, now: Timestamp) {
        self.last = last;
        if self.last_time.is_zero() {
            self.last_time = now;
        }
        if self.slots.is_empty() {
            self.first = last.saturating_add(1);
        }
    }

    /// Removes messages without reporting each one. Returns their count and bytes.
    fn take_out_all(&mut self, sequences: &[u64]) -> (u64, u64) {
        let mut messages = 0_u64;
        let mut bytes = 0;
        for removed in sequences.iter().filter_map(|sequence| self.take_out(*sequence)) {
            jetstream_util::cpu_yield::offer_in_round(messages);
            messages += 1;
            bytes += removed.bytes;
        }
        (messages, bytes)
    }

    /// Removes matching messages, oldest first, within the request's sequence bound and keep count.
    fn purge_some(&mut self, request: &PurgeRequest) -> u64 {
        let total = self.state_from(1, &request.filter).messages;
        let wanted = total.saturating_sub(request.keep);
        let below = match request.below.get() {
            0 => u64::MAX,
            below => below,
        };
        let gone = match usize::try_from(wanted).unwrap_or(usize::MAX) {
            0 => Vec::new(),
            allowed => self.matching_sequences(&request.filter, below, allowed),
        };

        let listed = request.is_listed(wanted, self.slots.len()).then(|| self.list_purged(&gone));
        let messages = if let [only] = gone.as_slice() {
            u64::from(self.remove_one(*only))
        } else {
            debug_assert!(gone.first().is_none_or(|first| self.slots.get(*first).is_some()));
            let (messages, bytes) = self.take_out_all(&gone);
            self.report_many(messages, bytes);
            messages
        };
        self.effects.extend(listed.map(StoreEffect::Listed));
        messages
    }

    /// Returns the content of the [`StoreEffect::Listed`] for messages that are about to be purged.
    fn list_purged(&self, sequences: &[u64]) -> ListedMessages {
        if sequences.len() == 1 {
            return ListedMessages::default();
        }
        let entry = |sequence: &u64| {
            let subject = Record(&self.slots.get(*sequence)?.record).subject();
            Some((StreamSequence::new(*sequence), Bytes::copy_from_slice(subject)))
        };
        sequences.iter().filter_map(entry).collect()
    }
}

/// A header's TTL. An invalid TTL counts as none: the stream either rejected it on publish, or
/// ignored it because TTLs were not allowed.
fn ttl_of(header: &[u8]) -> MessageTtl {
    MessageTtl::of_header(header).unwrap_or(MessageTtl::Unset)
}

#[cfg(test)]
mod conformance_tests;
#[cfg(test)]
mod tests;
