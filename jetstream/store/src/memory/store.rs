//! The memory store as a [`Store`].

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use super::MemoryStore;
use super::record::Record;
use crate::age::{AgeRule, ExpiredRange};
use crate::deletes::{DeleteBlock, ReplicatedState};
use crate::epochs::EpochRecord;
use crate::error::{StoreError, StoreResult};
use crate::filter::SubjectFilter;
use crate::frozen::FrozenStore;
use crate::id_digest::IdDigest;
use crate::limits::MAX_PURGED_QUICKLY;
use crate::message::{MessageMetadata, StoredMessage};
use crate::read_budget::ReadMeter;
use crate::schedules::{ScheduleEvent, Schedules};
use crate::source_positions::{ExportedPositions, SourcePosition, SourcePositions};
use crate::{
    Access, DiscardNewCheck, Lookup, MAX_DELETED_LISTED, NewMessage, PendingCount, PurgeRequest,
    RandomSource, RestoredMessage, ScrubProgress, Search, Snapshot, SnapshotRequest, Store,
    StoreEffect, StoreReceipt,
};
use jetstream_api::config::StreamConfig;
use jetstream_api::types::{MAX_SEQUENCE, SimpleState, StreamSequence, StreamState};
use jetstream_disk::DiskJob;
use jetstream_util::clock::ClockStep;
use jetstream_util::time::{Instant, Now, Timestamp};

impl Store for MemoryStore {
    fn check_invariants(&self) {
        MemoryStore::check_invariants(self);
    }

    fn config(&self) -> &StreamConfig {
        &self.config
    }

    fn store_message(&mut self, message: NewMessage<'_>, now: Now) -> StoreResult<StoreReceipt> {
        self.store(&message, StreamSequence::ZERO, now.wall, DiscardNewCheck::Enforce, now)
    }

    fn store_raw_message(
        &mut self,
        message: NewMessage<'_>,
        sequence: StreamSequence,
        timestamp: Timestamp,
        check: DiscardNewCheck,
        now: Now,
    ) -> StoreResult<StoreReceipt> {
        let stored = self.store(&message, sequence, timestamp, check, now)?;
        self.record_replicated(timestamp, now);
        Ok(stored)
    }

    fn skip(&mut self, sequence: StreamSequence, now: Now) -> StoreResult<StreamSequence> {
        self.check_open()?;
        let sequence = self.next_sequence(sequence)?;
        self.skip_to(sequence, now);
        Ok(sequence.into())
    }

    fn skip_no_interest(
        &mut self,
        sequence: StreamSequence,
        _id: &[u8],
        now: Now,
    ) -> StoreResult<StreamSequence> {
        let sequence = self.skip(sequence, now)?;
        self.last_time = now.wall;
        Ok(sequence)
    }

    fn skip_many(&mut self, sequence: StreamSequence, count: u64, now: Now) -> StoreResult<()> {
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
        self.erase_message(sequence, random)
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
        self.compact_to(sequence)
    }

    fn truncate(&mut self, sequence: StreamSequence, now: Now) -> StoreResult<()> {
        self.truncate_to(sequence, now)
    }

    fn sync_deleted(&mut self, deleted: &[DeleteBlock]) -> StoreResult<()> {
        self.remove_deleted(deleted)
    }

    fn encoded_state(&mut self, failed: u64) -> StoreResult<Vec<u8>> {
        self.encode_state(failed)
    }

    fn update_config(&mut self, config: StreamConfig, now: Now) -> StoreResult<()> {
        self.apply_config(config, now)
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

    fn record_schedule_event(&mut self, event: ScheduleEvent, now: Now) {
        if let Some(schedules) = &mut self.schedules {
            schedules.on_event(event, now.wall);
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

    fn next_deadline(&self, now: Now) -> Option<Instant> {
        if self.closed {
            return None;
        }
        let schedules = self.schedules.as_ref().and_then(Schedules::next_deadline);
        [self.age_deadline, schedules].into_iter().flatten().min().map(|at| now.instant_of(at))
    }

    fn tick(&mut self, now: Now) -> StoreResult<()> {
        self.check_open()?;
        if self.age_deadline.is_some_and(|deadline| deadline <= now.wall) {
            self.expire(now);
        }
        let schedules = self.schedules.as_ref().and_then(Schedules::next_deadline);
        if schedules.is_some_and(|deadline| deadline <= now.wall) {
            self.fire_schedules(now);
        }
        Ok(())
    }

    fn clock_stepped(&mut self, step: ClockStep) {
        step.hasten(&mut self.age_deadline);
        self.age.clock_stepped(step);
        if let Some(schedules) = &mut self.schedules {
            schedules.clock_stepped(step);
        }
    }

    fn poll_effect(&mut self) -> Option<StoreEffect> {
        self.effects.pop_front()
    }

    fn freeze_after(&mut self, _place: &Path, after: u64) -> StoreResult<FrozenStore> {
        self.freeze_messages(after)
    }

    fn snapshot(&mut self, _request: SnapshotRequest) -> StoreResult<Snapshot> {
        Err(StoreError::NotImplemented)
    }

    fn stop(&mut self, _now: Now) -> StoreResult<()> {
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
        self.stop(Now::ZERO)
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

    fn start_unit(&mut self, _: u64, _: u64, _: Now) -> StoreResult<()> {
        Ok(())
    }

    fn end_unit(&mut self) {}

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
        self.subjects.find(subject).is_none_or(|state| is_few(state.messages))
    }

    fn prefetch(&mut self, _access: &Access<'_>) {}

    fn eviction_rank(&mut self, _now: Instant) -> Option<u64> {
        None
    }

    fn release_memory(&mut self) {}

    fn start_stop(&mut self, now: Now) -> StoreResult<Option<Arc<DiskJob>>> {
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

    fn removed_ids(&mut self, _now: Timestamp) -> StoreResult<Vec<IdDigest>> {
        Ok(Vec::new())
    }

    fn import_removed_ids(&mut self, _ids: Vec<IdDigest>) {}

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
