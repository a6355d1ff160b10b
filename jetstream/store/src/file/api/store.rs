//! The file store as a [`Store`].

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use crate::age::{AgeRule, ExpiredRange};
use crate::deletes::{DeleteBlock, ReplicatedState};
use crate::epochs::EpochRecord;
use crate::error::{RemoteError, StoreError, StoreResult};
use crate::file::FileStore;
use crate::file::format::files::disk_error;
use crate::file::format::unit::Unit;
use crate::file::open::recovery::checked_config;
use crate::filter::SubjectFilter;
use crate::frozen::FrozenStore;
use crate::id_digest::IdDigest;
use crate::limits::{Limits, raises_any};
use crate::message::{MessageMetadata, StoredMessage};
use crate::read_budget::{ALLOWANCE, ReadMeter};
use crate::schedules::ScheduleEvent;
use crate::source_positions::{ExportedPositions, SourcePosition, SourcePositions};
use crate::{
    Access, DiscardNewCheck, Lookup, LostSubject, NewMessage, PendingCount, PurgeRequest,
    RandomSource, RestoredMessage, ScrubProgress, Search, Snapshot, SnapshotRequest, Store,
    StoreEffect, StoreReceipt,
};
use jetstream_api::config::StreamConfig;
use jetstream_api::remote::RemoteInfo;
use jetstream_api::types::{SimpleState, StreamSequence, StreamState};
use jetstream_disk::{DiskJob, hide_dir};
use jetstream_util::clock::ClockStep;
use jetstream_util::time::{Instant, Now, Timestamp};

impl Store for FileStore {
    fn config(&self) -> &StreamConfig {
        &self.config
    }

    fn store_message(&mut self, message: NewMessage<'_>, now: Now) -> StoreResult<StoreReceipt> {
        self.record_time(now);
        self.store(message, 0, now.wall.nanos(), DiscardNewCheck::Enforce)
    }

    fn store_raw_message(
        &mut self,
        message: NewMessage<'_>,
        sequence: StreamSequence,
        timestamp: Timestamp,
        check: DiscardNewCheck,
        now: Now,
    ) -> StoreResult<StoreReceipt> {
        self.record_time(now);
        self.store(message, sequence.get(), timestamp.nanos(), check)
    }

    fn skip(&mut self, sequence: StreamSequence, now: Now) -> StoreResult<StreamSequence> {
        self.record_time(now);
        self.skip_one(sequence.get(), now).map(StreamSequence::new)
    }

    fn skip_no_interest(
        &mut self,
        sequence: StreamSequence,
        id: &[u8],
        now: Now,
    ) -> StoreResult<StreamSequence> {
        self.record_time(now);
        self.skip_unwanted(sequence.get(), id, now).map(StreamSequence::new)
    }

    fn skip_many(&mut self, sequence: StreamSequence, count: u64, now: Now) -> StoreResult<()> {
        self.record_time(now);
        self.skip_range(sequence.get(), count, now)
    }

    fn try_again(&mut self) -> StoreResult<()> {
        // Enforce the limits first, because overdue limits block the removals that free space on a
        // full disk.
        let enforced = self.enforce_overdue_limits();
        if self.failed.can_retry() {
            self.relieve_full_disk();
        }
        match self.write_again() {
            Ok(()) => enforced,
            Err(error) if self.failed.can_retry() => Err(error),
            Err(error) => Err(error.into_lasting()),
        }
    }

    fn has_room(&mut self, bytes: u64) -> bool {
        self.try_again().is_ok() && self.look_for_room(bytes).is_ok()
    }

    fn check_invariants(&self) {
        FileStore::check_invariants(self);
    }

    fn is_taken_over(&self) -> bool {
        self.index.was_foreign
    }

    fn keeps_removals(&self) -> bool {
        // A restart may undo a purge whose job waits for a retry.
        let is_written = self.failed.can_retry() && !self.syncs.is_purging();
        self.erasures.is_empty() && (self.failed.is_none() || is_written)
    }

    fn start_unit(&mut self, count: u64, bytes: u64, now: Now) -> StoreResult<()> {
        self.record_time(now);
        let last = self.totals.last.seq.saturating_add(count);
        self.open_unit(Unit { last, timestamp: now.wall.nanos() }, bytes)
    }

    fn end_unit(&mut self) {
        self.close_unit();
    }

    fn try_flush(&mut self) -> bool {
        self.flush_if_room()
    }

    fn flush(&mut self) -> StoreResult<()> {
        // Until the purge has completed, the last block is a temporary file, which recovery
        // discards.
        self.settle_purge()?;
        self.mark_removed()?;
        self.writable()?;
        self.flush_last()
    }

    fn sync(&mut self) -> StoreResult<StreamSequence> {
        self.sync_now().map(StreamSequence::new)
    }

    fn start_sync(&mut self) -> StoreResult<Option<Arc<DiskJob>>> {
        FileStore::start_sync(self)
    }

    fn end_sync(&mut self) -> StoreResult<StreamSequence> {
        FileStore::end_sync(self).map(StreamSequence::new)
    }

    fn mark_refill(&mut self) {
        self.syncs.mark_refill();
    }

    fn has_unsynced(&self) -> bool {
        !self.closed && self.failed.is_none() && FileStore::has_unsynced(self)
    }

    fn durable_sequence(&self) -> StreamSequence {
        StreamSequence::new(self.syncs.durable())
    }

    fn meter(&self) -> &ReadMeter {
        &self.meter
    }

    fn is_cached(&mut self, access: &Access<'_>) -> bool {
        ReadMeter::run(self, &mut { ALLOWANCE }, |store| store.prefetch(access)).is_some()
    }

    fn prefetch(&mut self, access: &Access<'_>) {
        // The access itself repeats the read, and reports any error.
        let _ = self.check_open().and_then(|()| self.load_for(access));
    }

    fn eviction_rank(&mut self, now: Instant) -> Option<u64> {
        let rank = self.cache.rank(now);
        (self.cache.holds_memory() || self.index_bytes.total() > 0).then_some(rank)
    }

    fn release_memory(&mut self) {
        self.release_for_round();
    }

    fn load(&mut self, sequence: StreamSequence) -> StoreResult<Option<StoredMessage>> {
        self.load_message(sequence.get())
    }

    fn load_next(&mut self, filter: &SubjectFilter, start: StreamSequence) -> StoreResult<Lookup> {
        self.next_message(filter, start.get())
    }

    fn search_next(
        &mut self,
        filter: &SubjectFilter,
        start: StreamSequence,
        allowance: &mut u64,
    ) -> StoreResult<Search> {
        self.search_deliverable(filter, start.get(), allowance)
    }

    fn next_metadata(&mut self, start: StreamSequence) -> StoreResult<Option<MessageMetadata>> {
        self.find_metadata(start.get())
    }

    fn next_sequence_from(&mut self, start: StreamSequence) -> Option<StreamSequence> {
        // A search without a filter reads no block, and so cannot fail.
        let (seq, _) = self.find_next(&SubjectFilter::All, start.get()).ok()??;
        Some(seq.into())
    }

    fn next_span_with_ids(
        &self,
        start: StreamSequence,
    ) -> Option<(StreamSequence, StreamSequence)> {
        let (first, last) =
            self.source().next_block_with_ids(&self.blocks, start.get())?.into_inner();
        Some((first.into(), last.into()))
    }

    fn removed_ids(&mut self, now: Timestamp) -> StoreResult<Vec<IdDigest>> {
        self.read_removed_ids(now)
    }

    fn import_removed_ids(&mut self, ids: Vec<IdDigest>) {
        self.ids.keep(ids);
    }

    fn previous_span_from_source(
        &self,
        start: StreamSequence,
        is_wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Option<(StreamSequence, StreamSequence)> {
        let (first, last) = self
            .source()
            .previous_block_from_source(&self.blocks, &self.lost, start.get(), is_wanted)?
            .into_inner();
        Some((first.into(), last.into()))
    }

    fn load_previous(
        &mut self,
        filter: &SubjectFilter,
        start: StreamSequence,
    ) -> StoreResult<Lookup> {
        let found = self.previous_message(filter, start.get())?;
        let reached =
            if let Lookup::Found(message) = &found { message.sequence().get() } else { 0 };
        self.lost.check_not_lost(&self.blocks, reached, start.get())?;
        Ok(found)
    }

    fn load_last(&mut self, filter: &SubjectFilter) -> StoreResult<Option<StoredMessage>> {
        self.last_message(filter)
    }

    fn last_sequence(&mut self, filter: &SubjectFilter) -> StoreResult<Option<StreamSequence>> {
        if self.maintenance.remote.is_some()
            && let Some((seq, position)) = self.find_last(filter)?
            && self.is_remote(position)
        {
            return Ok(Some(seq.into()));
        }
        Ok(self.last_message(filter)?.map(|last| last.sequence()))
    }

    fn subject_for_sequence(&mut self, sequence: StreamSequence) -> StoreResult<Option<Bytes>> {
        self.check_open()?;
        let seq = sequence.get();
        let Some(position) = self.blocks.position_of(seq) else { return Ok(None) };
        if self.is_remote(position) {
            self.load_outlines(position)?;
        }
        if let Some(outline) = self.blocks[position].listed(seq) {
            return Ok(Some(Bytes::copy_from_slice(outline.subject)));
        }
        Ok(Some(self.read_message(seq, position)?.subject_bytes()))
    }

    fn sequence_from_time(&mut self, time: Timestamp) -> StoreResult<StreamSequence> {
        self.first_since(time).map(StreamSequence::new)
    }

    fn filtered_state(
        &mut self,
        start: StreamSequence,
        filter: &SubjectFilter,
    ) -> StoreResult<SimpleState> {
        self.filtered(start.get(), filter)
    }

    fn subjects_totals(&mut self, filter: &[u8]) -> StoreResult<Vec<(Box<[u8]>, u64)>> {
        let matching = self.subjects.matching(&SubjectFilter::new(filter));
        Ok(matching.into_iter().map(|(subject, info)| (subject, info.total)).collect())
    }

    fn multi_last_sequences(
        &mut self,
        filters: &[SubjectFilter],
        max_sequence: StreamSequence,
        max_allowed: usize,
    ) -> StoreResult<Vec<StreamSequence>> {
        let mut found = self.last_sequences(filters, max_sequence.get(), max_allowed)?;
        // Any lost message may be the only one of a matching subject.
        let end = if max_sequence.is_zero() { u64::MAX } else { max_sequence.get() };
        self.lost.check_not_lost(&self.blocks, 0, end)?;

        // A get, which has a limit, answers completely or not at all. A new consumer leaves out a
        // subject whose latest message is lost, so that the other subjects can still be watched.
        let mut outdated = BTreeSet::new();
        for filter in filters {
            for subject in self.outdated_subjects(filter, end)? {
                if max_allowed > 0 {
                    return Err(self.blocks.lost_message(subject.lost));
                }
                outdated.extend(subject.last);
            }
        }
        found.retain(|sequence| !outdated.contains(&sequence.get()));
        Ok(found)
    }

    fn num_pending(
        &mut self,
        start: StreamSequence,
        filter: &SubjectFilter,
        last_per_subject: bool,
    ) -> StoreResult<PendingCount> {
        let mut count = self.pending(start.get(), filter, last_per_subject)?;
        // Count what `multi_last_sequences` lists, or what `search_next` finds.
        let left_out = if last_per_subject {
            let outdated = self.outdated_subjects(filter, u64::MAX)?;
            outdated.iter().filter(|subject| subject.last >= Some(start.get())).count()
        } else {
            self.withheld_values(filter, start.get())?.len()
        };
        count.total = count.total.saturating_sub(left_out as u64);
        Ok(count)
    }

    fn state(&mut self) -> StreamState {
        self.detailed_state()
    }

    fn fast_state(&self) -> StreamState {
        let mut state = self.state_without_lists();
        if let Some((lost, _)) = self.lost.awaiting_repair() {
            // Consumers drop everything below the first sequence, so it must not pass a lost
            // message.
            state.first_seq = state.first_seq.min(lost.into());
        }
        state
    }

    fn utilization(&self) -> StoreResult<(u64, u64)> {
        let raw = self.blocks.iter().map(|block| block.file().raw_len()).sum();
        Ok((raw, self.totals.bytes))
    }

    fn remove(&mut self, sequence: StreamSequence) -> StoreResult<bool> {
        self.remove_message(sequence.get())
    }

    fn has_unfinished_purge(&self) -> bool {
        self.syncs.has_unfinished_purge()
    }

    fn removal_waits(&self) -> bool {
        self.displacements.has_unrecorded
    }

    fn prepare_removal(&mut self) -> StoreResult<()> {
        self.removable()?;
        self.prepare_request()
    }

    fn erase(
        &mut self,
        sequence: StreamSequence,
        random: &mut dyn RandomSource,
    ) -> StoreResult<bool> {
        self.erase_with_marker(sequence.get(), random)
    }

    fn has_unfinished_erasure(&self) -> bool {
        self.files.has_file(&self.erasing_marker()).unwrap_or(true)
    }

    fn purge(&mut self) -> StoreResult<u64> {
        let purged = self.purge_all()?;
        self.lost_subjects.forget(&SubjectFilter::All, u64::MAX);
        Ok(purged)
    }

    fn purge_matching(&mut self, request: &PurgeRequest) -> StoreResult<u64> {
        let purged = self.purge_request(request)?;
        if request.keep == 0 {
            let below = if request.below.is_zero() { u64::MAX } else { request.below.get() };
            self.lost_subjects.forget(&request.filter, below);
        }
        Ok(purged)
    }

    fn compact(&mut self, sequence: StreamSequence) -> StoreResult<u64> {
        self.compact_to(sequence.get())
    }

    fn truncate(&mut self, sequence: StreamSequence, now: Now) -> StoreResult<()> {
        self.record_time(now);
        self.truncate_to(sequence.get(), now)
    }

    fn set_replicated(&mut self, is_replica: bool) {
        self.lost.expect_repairs(&self.files, &mut self.effects, is_replica);
    }

    fn lost(&self) -> Option<(StreamSequence, StreamSequence)> {
        self.lost.awaiting_repair().map(|(first, last)| (first.into(), last.into()))
    }

    fn unreadable(&self) -> Option<StreamSequence> {
        let block = self.blocks.get(self.blocks.position_of_block(self.unreadable?)?)?;
        (!block.is_empty()).then_some(StreamSequence::new(block.first().seq))
    }

    fn remote(&self) -> Option<RemoteInfo> {
        self.remote_info()
    }

    fn remote_obstacle(&mut self, start: StreamSequence) -> Option<RemoteError> {
        self.maintenance.remote.as_ref()?;
        let (seq, position) = self.find_next(&SubjectFilter::All, start.get()).ok()??;
        match self.is_remote(position).then(|| self.read_message(seq, position))? {
            Err(StoreError::Remote(error)) => Some(error),
            _ => None,
        }
    }

    fn mark_missing(&mut self, state: &ReplicatedState) {
        self.lost.declare_missing(
            &self.files,
            &mut self.effects,
            &self.blocks,
            &self.totals,
            state,
        );
    }

    fn restore(&mut self, messages: &[RestoredMessage<'_>]) -> StoreResult<u64> {
        self.restore_lost(messages)
    }

    fn lost_between(&mut self, first: u64, last: u64) -> StoreResult<Vec<u64>> {
        Ok(self.lost.sequences().range(first..).copied().take_while(|seq| *seq <= last).collect())
    }

    fn forget_lost(&mut self, first: StreamSequence, last: StreamSequence) {
        self.lost.give_up(&self.files, &mut self.effects, first.get(), last.get());
    }

    fn end_repair_step(&mut self, unrecoverable: Option<u64>) {
        if let Some(lowest) = unrecoverable {
            self.lost_subjects.confirm(lowest);
        }
        if self.lost.sequences().is_empty() {
            self.lost_subjects.forget_unconfirmed();
        }
    }

    fn lost_subjects(&self) -> Vec<LostSubject> {
        self.lost_subjects.export(|subject| self.subjects.find(subject).is_some())
    }

    fn import_lost_subjects(&mut self, subjects: Vec<LostSubject>) {
        self.lost_subjects.import(subjects);
    }

    fn scrub(&mut self, from: StreamSequence) -> StoreResult<Option<ScrubProgress>> {
        self.scrub_block(from.get())
    }

    fn scrub_uncached(&mut self, from: StreamSequence) -> StoreResult<Option<ScrubProgress>> {
        let position = self.blocks.position_at_or_after(from.get());
        if let Some(block) = self.blocks.iter().skip(position).find(|block| !block.is_empty()) {
            self.files.disk().evict(&self.files.paths().block(block.index()));
        }
        self.scrub_block(from.get())
    }

    fn sync_deleted(&mut self, deleted: &[DeleteBlock]) -> StoreResult<()> {
        self.remove_deleted(deleted, &mut |_| Ok(()))
    }

    fn erase_absent(&mut self, first: StreamSequence, deleted: &[DeleteBlock]) -> StoreResult<()> {
        self.erase_absent_messages(first.get(), deleted)
    }

    fn encoded_state(&mut self, failed: u64) -> StoreResult<Vec<u8>> {
        self.check_open()?;
        Ok(self.totals.replicated_state(&self.blocks, failed))
    }

    fn update_config(&mut self, config: StreamConfig, now: Now) -> StoreResult<()> {
        self.record_time(now);
        self.check_open()?;
        let config = checked_config(config)?;

        let (max, before) = (Limits::of(&config).per_subject, Limits::of(&self.config).per_subject);
        let lowers_per_subject = max > 0 && (before == 0 || max < before);
        if lowers_per_subject && self.totals.exceeds(Limits::of(&config)) {
            // Apply the new stream limits in a separate update, before the per-subject limit. In a
            // single update, recovery would enforce them in the opposite order, and remove
            // different messages.
            let first = Limits { per_subject: before, ..Limits::of(&config) }.applied_to(&config);
            self.update_config(first, now)?;
        }
        if self.lost.expects_repair() && Limits::of(&config) != Limits::of(&self.config) {
            // The other replicas have enforced the old limits, so this replica must finish
            // enforcing them before it changes the limits.
            self.overdue_limits.check()?;
        }

        let Limits { messages, bytes, .. } = Limits::of(&self.config);
        if raises_any(&self.config, &config) || (lowers_per_subject && messages.max(bytes) > 0) {
            // Write the tombstones of the messages that the old limits have removed. The new limits
            // leave room for those messages, so recovery would not remove them again.
            self.bury_displaced()?;
            // The new limits must not be durable before the tombstones that were written earlier.
            if self.failed.is_none() && self.syncs.durable() < self.totals.last.seq {
                self.sync_now()?;
            }
        }

        if self.config.mirror.is_some() && config.mirror.is_none() && self.totals.messages > 0 {
            // The promotion must be recorded before the new configuration is durable.
            self.epochs.record_inherited(&mut self.sources, self.totals.last.seq);
            self.sync_now()?;
        }

        self.add_sources(&config.sources)?;
        let old = std::mem::replace(&mut self.config, config);
        if let Err(error) = self.change_meta() {
            self.config = old;
            return Err(error);
        }
        self.sources.update(&old, &self.config);
        self.adopt_remote_setting();
        if crate::accepts_loss(&old, &self.config) {
            self.lost_subjects.forget(&SubjectFilter::All, u64::MAX);
        }

        self.adopt_timers(now)?;
        let mut enforced = self.enforce_stream_limits();
        if lowers_per_subject && enforced.is_ok() {
            enforced = self.enforce_per_subject_everywhere();
        }
        self.overdue_limits.defer_if_unreadable(&mut self.effects, enforced)?;
        if self.records_displacements() && !self.lost.expects_repair() {
            // Write the tombstones now. Otherwise the next message would write them before the new
            // limits are durable. Drop the empty blocks first, because they need no tombstones.
            self.tidy()?;
            self.bury_displaced()?;
        }

        if old.max_age != self.config.max_age {
            self.expiry.forget_aged();
        }
        self.expire(now)?;
        self.expiry.arm_after_open(&self.config, &self.totals, now.wall);
        self.tidy()
    }

    fn source_positions(&self) -> SourcePositions {
        self.sources.positions().clone()
    }

    fn import_source_positions(&mut self, positions: Option<ExportedPositions>) {
        self.sources.import(positions);
    }

    fn epochs(&self) -> Option<Arc<EpochRecord>> {
        self.epochs.record()
    }

    fn set_epochs(&mut self, record: Arc<EpochRecord>) {
        self.epochs.change(&mut self.sources, record);
    }

    fn has_unsaved_epochs(&self) -> bool {
        self.epochs.is_unsaved(&self.syncs)
    }

    fn set_source_position(&mut self, index_name: &str, position: SourcePosition) {
        self.sources.positions_mut().set(index_name, position);
        self.index.mark_stale();
    }

    fn set_consumers(&mut self, count: u64) {
        self.consumers = count;
    }

    fn set_proposes_expiry(&mut self, proposes: bool) {
        self.expiry.set_proposes(proposes);
    }

    fn set_age_rule(&mut self, rule: AgeRule) {
        self.expiry.set_age_rule(rule);
        self.expiry.arm_alignment(&self.config, &self.totals);
    }

    fn expire_through(&mut self, expired: ExpiredRange) -> StoreResult<()> {
        let last = expired.last.get();
        match expired.ttls_until {
            Some(until) => self.end_ttls(last, until),
            None => self.remove_expired(last),
        }
    }

    fn record_schedule_event(&mut self, event: ScheduleEvent, now: Now) {
        if let Some(schedules) = self.expiry.schedules_mut() {
            schedules.on_event(event, now.wall);
        }
    }

    fn reset_proposals(&mut self) {
        self.expiry.forget_proposals();
        self.expiry.arm_alignment(&self.config, &self.totals);
    }

    fn next_deadline(&self, now: Now) -> Option<Instant> {
        if self.closed {
            return None;
        }
        let timers = if self.failed.is_none() { self.expiry.deadline() } else { None };
        let ids = self.ids.next_expiry(self.config.duplicate_window);
        let losses = self.lost_subjects.next_expiry(self.config.max_age);
        let timers = [timers, ids, losses].into_iter().flatten().min();
        let timers = timers.map(|nanos| now.instant_of(Timestamp::from_nanos(nanos)));
        [timers, self.maintenance_deadline()].into_iter().flatten().min()
    }

    fn tick(&mut self, now: Now) -> StoreResult<()> {
        self.record_time(now);
        self.check_open()?;
        self.ids.expire(&self.files, self.config.duplicate_window, now.wall.nanos());
        self.lost_subjects.expire(self.config.max_age, now.wall.nanos());
        if self.failed.is_none() {
            self.run_timers(now)?;
        }
        self.run_maintenance(now.steady)
    }

    fn clock_stepped(&mut self, step: ClockStep) {
        step.shift([&mut self.now.wall]);
        self.expiry.clock_stepped(step);
    }

    fn poll_effect(&mut self) -> Option<StoreEffect> {
        self.effects.pop_front().or_else(|| {
            let blocks = if self.closed { 0 } else { self.blocks.len() };
            let stored = (!self.closed).then_some(self.totals.bytes);
            let of_remote = || self.maintenance.remote.as_mut()?.usage_change(stored);
            let bytes = self
                .surcharge
                .update(blocks, self.block_size.get(), self.totals.bytes)
                .or_else(of_remote)?;
            Some(StoreEffect::Usage { bytes })
        })
    }

    fn freeze_after(&mut self, place: &Path, after: u64) -> StoreResult<FrozenStore> {
        let frozen = self.freeze_messages(place, after)?;
        self.lost.check_repaired().map(|()| frozen)
    }

    fn snapshot(&mut self, request: SnapshotRequest) -> StoreResult<Snapshot> {
        if self.remote_info().is_some_and(|remote| remote.is_marked) {
            let text = "a backup in the form of servers before 2.15 cannot have remote blocks";
            return Err(StoreError::Other(text.to_owned()));
        }
        let snapshot = self.take_snapshot(&request)?;
        self.lost.check_repaired().map(|()| snapshot)
    }

    fn stop(&mut self, now: Now) -> StoreResult<()> {
        let Some(job) = self.start_stop(now)? else { return Ok(()) };
        job.run().map_err(|failure| disk_error("sync", &failure.path, &failure.error()))
    }

    fn start_stop(&mut self, now: Now) -> StoreResult<Option<Arc<DiskJob>>> {
        self.record_time(now);
        self.check_open()?;
        let is_current =
            self.index.is_on_disk() && !self.index.is_stale() && !FileStore::has_unsynced(self);
        if is_current && self.failed.is_none() && self.lengths.due().is_some() {
            self.save_lengths();
        }
        if self.failed.is_some() || is_current {
            self.close();
            return Ok(None);
        }
        let job = self.start_index();
        self.close();
        job.map(|job| Some(Arc::new(job)))
    }

    fn delete(&mut self) -> StoreResult<()> {
        let was_closed = self.closed;
        let removed = self.start_delete()?.map_or(Ok(()), |job| job.run());
        let dir = &self.files.paths().dir;
        removed.map_err(|failure| disk_error("remove", dir, &failure.error()))?;
        if was_closed { Err(StoreError::Closed) } else { Ok(()) }
    }

    fn start_delete(&mut self) -> StoreResult<Option<Arc<DiskJob>>> {
        self.close();
        let dir = &self.files.paths().dir;
        let removal = hide_dir(self.files.disk(), dir, dir.file_name().unwrap_or_default());
        Ok(Some(Arc::new(removal.map_err(|error| disk_error("remove", dir, &error))?)))
    }
}

impl FileStore {
    /// The bytes that the store's effects have reported for nearly empty blocks, in addition to the
    /// bytes of messages.
    pub fn surcharge_bytes(&self) -> u64 {
        self.surcharge.bytes()
    }

    fn close(&mut self) {
        if self.closed {
            return;
        }
        self.closed = true;
        if let Some(job) = self.syncs.job() {
            // The job must not touch the files of a new stream with the same path.
            job.abandon();
            self.syncs.give_up();
        }
        if self.totals.bytes > 0 {
            let bytes = i64::try_from(self.totals.bytes).unwrap_or(i64::MAX);
            self.effects.push_back(StoreEffect::Usage { bytes: -bytes });
        }
        for block in self.blocks.iter_mut() {
            block.close();
        }
        self.cache.count(&self.blocks);
        if let Some(remote) = &mut self.maintenance.remote {
            remote.uploads.clear();
            remote.folder = None;
        }
    }
}
