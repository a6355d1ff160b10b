//! Opening a store: from the index file if the index is current, otherwise from the blocks.
//!
//! Recovery keeps every record with a valid checksum and serves no other record, with any mix of
//! stale, truncated, corrupt and missing files. Recovery rewrites a corrupt block without the
//! corrupt records, because the Go server would truncate the block at the first corrupt record.

use std::fmt::Display;
use std::io;
use std::path::Path;

use super::index_check::IndexCheck;
use crate::StoreEffect;
use crate::error::{StoreError, StoreResult};
use crate::file::block::Mark;
use crate::file::cache::BlockCache;
use crate::file::contents::block_size::BlockSize;
use crate::file::contents::subjects::SubjectInfo;
use crate::file::contents::totals::Totals;
use crate::file::directory::length_file::{LENGTHS_FILE, LengthFile};
use crate::file::directory::source_file::SourceFile;
use crate::file::directory::store_files::StoreFiles;
use crate::file::directory::store_keys::StoreKeys;
use crate::file::format::files::{MAX_BLOCK_SIZE, disk_error};
use crate::file::format::index_db::{IndexError, IndexFile};
use crate::file::format::record::NamedHash;
use crate::file::pending::displacements::Displacements;
use crate::file::pending::maintenance_plan::Maintenance;
use crate::file::pending::timers::Expiry;
use crate::file::summary::summaries::Summaries;
use crate::file::write::meta;
use crate::file::{FileStore, FileStoreOptions};
use crate::read_budget::ReadMeter;
use crate::schedules::Schedules;
use crate::timewheel::TimeWheel;
use jetstream_api::config::{StorageType, StreamConfig};
use jetstream_api::types::StreamSequence;
use jetstream_disk::{DirEntry, remove_dir_if_exists, remove_file_if_exists};
use jetstream_util::parallel::ParallelFor;
use jetstream_util::time::{Instant, Now, Timestamp};

/// Validates a configuration for a file store, and returns it in the form that the store keeps.
pub(in crate::file) fn checked_config(mut config: StreamConfig) -> StoreResult<StreamConfig> {
    if config.name.is_empty() {
        return Err(StoreError::NameRequired);
    }
    if !jetstream_disk::is_file_name(&config.name) {
        return Err(StoreError::Other("no directory can have this name".to_owned()));
    }
    if config.storage != StorageType::File {
        return Err(StoreError::FileStorageRequired);
    }
    config.max_msgs_per_subject = config.max_msgs_per_subject.max(-1);
    Ok(config)
}

impl FileStore {
    /// Opens a stream's store, creating its directory if needed.
    ///
    /// # Errors
    /// The directory is unusable, the configuration is invalid, or the keys do not decrypt the
    /// store. Corruption is not an error: the state and the effects report it.
    pub fn open(
        options: FileStoreOptions,
        config: StreamConfig,
        now: Now,
    ) -> StoreResult<FileStore> {
        let FileStoreOptions { unsynced_parents, synced_through, .. } = options;
        let parallel_for = options.parallel_for.clone();
        let mut store = FileStore::unopened(options, config, now)?;

        let is_new = !store.files.has_directory()?;
        let has_lost_all = !is_new && store.files.has_lost_message_dir()?;
        let changed = store.files.prepare_directories(
            &mut store.syncs,
            store.is_log,
            is_new,
            unsynced_parents,
        )?;
        if is_new {
            if let Err(error) = store.meta_writer().write_new() {
                // A partial directory would look like an unreadable stream.
                let _ = remove_dir_if_exists(store.files.disk().as_ref(), &store.files.paths().dir);
                return Err(error);
            }
            store.syncs.names_synced();
            store.syncs.first_steps().creates(store.files.paths().dir.clone());
        }
        for dir in changed {
            // A new stream's own directory is synced after its meta files are renamed into place.
            if !is_new || dir != store.files.paths().dir {
                store.syncs.first_steps().sync_dir(store.files.disk().clone(), dir);
            }
        }

        if is_new {
            store.index.mark_stale();
            store.adopt_remote_setting();
            store.after_recovery(&[], now, false)?;
        } else {
            store.recover(has_lost_all, synced_through, &parallel_for, now)?;
        }
        store.resume_remote();
        store.rest(now);
        Ok(store)
    }

    /// Creates a store without blocks, and does not access its directory.
    pub(in crate::file) fn unopened(
        options: FileStoreOptions,
        config: StreamConfig,
        now: Now,
    ) -> StoreResult<FileStore> {
        let config = checked_config(config)?;
        if options.block_size > MAX_BLOCK_SIZE {
            let text = "filestore max block size is 8.00 MB".to_owned();
            return Err(StoreError::Other(text));
        }

        let block_size = match options.block_size {
            0 => meta::block_size_for(&config, 0, options.encryption.is_some()),
            size => size,
        };
        // A RAFT log writes no optional tombstones: it is compacted in order to free its files, and
        // its snapshot already records which entries are gone.
        let max_spare_tombstones = if options.is_log { 0 } else { options.max_spare_tombstones };
        Ok(FileStore {
            files: StoreFiles::new(options.disk, &options.dir),
            name_hash: NamedHash::new(&config.name),
            compression: config.compression,
            sources: SourceFile::new(&config),
            epochs: Default::default(),
            ids: Default::default(),
            lengths: LengthFile::new(!options.is_log && !options.is_temporary),
            config,
            created: options.created,
            keys: StoreKeys::new(options.encryption, options.random, options.is_temporary),
            is_log: options.is_log,
            block_size: BlockSize::new(block_size, now.steady),
            cache: BlockCache::within(options.memory, options.cache_expire, options.is_log),
            meter: ReadMeter::default(),
            unreadable: None,
            link_checked_at: Instant::EARLIEST,
            totals: Totals::default(),
            blocks: Default::default(),
            subjects: Default::default(),
            index_bytes: Default::default(),
            lost: Default::default(),
            lost_subjects: Default::default(),
            consumers: 0,
            failed: Default::default(),
            overdue_limits: Default::default(),
            displacements: Displacements::new(max_spare_tombstones),
            erasures: Default::default(),
            room: Default::default(),
            unit: None,
            unit_cut: None,
            closed: false,
            syncs: Default::default(),
            index: Default::default(),
            effects: Default::default(),
            surcharge: Default::default(),
            now,
            maintenance: Maintenance::new(1, Summaries::new(options.summaries_from)),
            reclaimer: Default::default(),
            expiry: Expiry::new(options.age_rule, options.expiry_limit),
            snapshots: Default::default(),
            remote_access: options.remote,
        })
    }

    /// Recovers a directory that existed before. `has_lost_all` is `true` if the message directory
    /// was missing. See [`FileStoreOptions`] for the other arguments.
    fn recover(
        &mut self,
        has_lost_all: bool,
        synced_through: Option<StreamSequence>,
        parallel_for: &ParallelFor,
        now: Now,
    ) -> StoreResult<()> {
        let convert_key = !self.keys.open_key(&self.files, &mut self.effects, &self.config.name)?
            && self.keys.is_encrypted();
        self.maintenance.trash |= self.files.finish_purge()?;
        let mut entries = self.files.list_files(&self.files.paths().msgs)?;
        if self.finish_dropping(&entries)? {
            entries = self.files.list_files(&self.files.paths().msgs)?;
        }
        let numbers = self.maintenance.summaries.record_listing(&entries);
        self.find_stubs(&numbers)?;
        // A log has no message tables, so its recovery has no use for cached summaries.
        if !self.is_log {
            let cache_bytes = self.cache.configured_bytes();
            self.maintenance.summaries.start_caching(numbers.len(), &self.config, cache_bytes);
        }

        let sums = self.lengths.recover(&self.files, &self.name_hash).map_err(|error| {
            disk_error("read", &self.files.paths().dir.join(LENGTHS_FILE), &error)
        })?;
        let mut unused_summaries = Vec::new();
        match self.recover_from_index(&numbers) {
            Ok(index) => {
                for block in self.blocks.iter_mut() {
                    let saved = sums.of(block.index());
                    block.file_mut().learn_length_sums(saved);
                }
                self.mark_remote_blocks(false)?;
                self.set_aside_unlisted(&numbers)?;
                if self.may_lack_tombstones(&index) {
                    self.index.was_foreign = true;
                    self.complete_tombstones()?;
                }
            }
            Err(prior) => {
                // Repairing a single block depends on no other block, so the block's sync can wait
                // until the block has been read.
                let is_single = numbers.len() == 1 && !self.maintenance.trash;
                let synced = if is_single { synced_through } else { None };
                if synced.is_none() {
                    self.files.sync_found(&numbers, |it| self.maintenance.summaries.has(it))?;
                }
                unused_summaries =
                    self.recover_from_blocks(&entries, prior.as_deref(), &sums, parallel_for)?;
                if synced.is_some_and(|last| last.get() != self.totals.last.seq) {
                    let numbers = self.files.block_numbers()?;
                    self.files.sync_found(&numbers, |it| self.maintenance.summaries.has(it))?;
                }
                if let Some(prior) = prior {
                    let is_foreign = self.may_lack_tombstones(&prior);
                    if is_foreign {
                        self.epochs.mark_outdated();
                    }
                    // Corruption may have destroyed tombstones that the index still knows of.
                    if is_foreign || (self.is_only_copy() && self.lost.to_state().is_some()) {
                        self.repeat_removals(&prior)?;
                    }
                    self.record_subjects_missing_from(&prior);
                }
            }
        }

        if has_lost_all {
            self.lost.report_unreadable(&mut self.effects);
        }
        let has_new_losses = !self.lost.sequences().is_empty();
        if !self.is_log {
            self.lost.recall(&self.files, &mut self.effects, &self.blocks, &self.totals)?;
            self.lost_subjects.recall(&self.files, &self.keys, &mut self.effects)?;
            self.ids.recover(&self.files, &self.keys, &mut self.effects)?;
            let last = self.totals.last.seq;
            self.ids.forget_above(&self.files, &mut self.keys, &mut self.effects, last)?;
        }
        if self.config.num_replicas > 1 && has_new_losses {
            // Recovery has removed the damage, so the lost sequences must be persisted now: the
            // next open could not detect them.
            self.lost.save_at_open(&self.files, &mut self.effects);
        }

        self.discard_unused_summaries(&unused_summaries)?;
        self.maintenance.summaries.plan_backlog(&self.blocks);
        self.after_recovery(&entries, now, convert_key)?;
        self.save_lengths();
        match self.sync_now() {
            Err(error) if !error.is_passing() => Err(error),
            _ => Ok(()),
        }
    }

    /// Recovers from the index file if all cheap checks agree with the file. Returns the file's
    /// content. On failure, the content is returned only if at least the checksum was valid.
    /// `numbers` are the numbers of the block files.
    fn recover_from_index(
        &mut self,
        numbers: &[u32],
    ) -> Result<Box<IndexFile>, Option<Box<IndexFile>>> {
        let path = self.files.paths().index_db();
        let file = match self.files.disk().read(&path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(None),
            Err(error) => {
                self.effects.warn(format!("Could not read stream state file: {error}"));
                // Recover from the blocks instead. Record that the file exists, so that it is
                // removed: otherwise a later startup could trust the outdated file.
                self.index.found();
                return Err(None);
            }
        };

        self.index.found();
        let index = match IndexFile::open(&file, &self.name_hash, self.keys.stream_key()) {
            Ok(index) => Box::new(index),
            Err(error) => {
                self.effects.warn(error.to_string());
                return Err(None);
            }
        };

        self.index.add_tail(index.last_checksum);
        if let Err(error) = index.check() {
            self.effects.warn(error.to_string());
            // Do not return an inconsistent index, because it is no evidence of the store's prior
            // state.
            return Err((error != IndexError::Inconsistent).then_some(index));
        }
        if index.blocks.is_empty() {
            return Err(Some(index));
        }

        match self.adopt_index(&index, numbers) {
            Ok(()) => Ok(index),
            Err(reason) => {
                self.effects.warn(reason);
                Err(Some(index))
            }
        }
    }

    /// Takes the blocks, totals and subjects from `index`. Changes nothing if the index does not
    /// match the block files, and returns the warning to log.
    fn adopt_index(&mut self, index: &IndexFile, numbers: &[u32]) -> Result<(), String> {
        self.blocks = IndexCheck::blocks_of(self.source(), index, numbers)?;
        for block in self.blocks.iter() {
            self.reclaimer.mark_unread(block);
        }

        self.totals = Totals {
            messages: index.messages,
            bytes: index.bytes,
            first: Mark { seq: index.first_seq, timestamp: index.first_time },
            last: Mark { seq: index.last_seq, timestamp: index.last_time },
        };
        if self.totals.messages == 0 && self.totals.first.timestamp == 0 {
            self.totals.first.timestamp = Timestamp::ZERO.nanos();
        }

        for subject in index.subjects.iter() {
            let info = SubjectInfo {
                total: subject.total,
                first_block: subject.first_block.min(subject.last_block),
                last_block: subject.last_block,
                last: 0,
            };
            if info.total > 0 {
                self.subjects.insert(subject.subject, info);
            }
        }
        Ok(())
    }

    /// Sets aside the block files that an adopted index does not list. A store unlinks its dropped
    /// blocks before it writes an index, so such files come from elsewhere. Also removes the
    /// summaries that do not belong to a closed block of the store.
    fn set_aside_unlisted(&mut self, numbers: &[u32]) -> StoreResult<()> {
        let is_stray = |it: &u32| {
            self.blocks.position_of_block(*it).is_none_or(|at| at + 1 == self.blocks.len())
        };
        let stray = Vec::from_iter(self.maintenance.summaries.blocks().filter(is_stray));
        self.discard_summaries(&stray)?;

        for &number in numbers {
            if self.blocks.position_of_block(number).is_none() {
                self.block_repair().set_aside(number, "the index does not list it")?;
            }
        }
        Ok(())
    }

    /// Makes the store ready for use. `entries` is the listing of the message directory before
    /// recovery.
    fn after_recovery(
        &mut self,
        entries: &[DirEntry],
        now: Now,
        convert_key: bool,
    ) -> StoreResult<()> {
        if self.blocks.is_empty()
            && let Err(error) = self.roll()
        {
            self.start_block_without_file(error)?;
        }
        let ended_schedules = self.recover_timers(now.wall)?;
        if !self.is_log {
            let stale_from =
                self.sources.recover(&self.files, &mut self.effects, &self.config, &self.totals)?;
            if let Some(from) = stale_from {
                self.rescan_sources(from)?;
            }
            self.epochs.recover(&self.files, &mut self.effects, &self.index, &mut self.sources)?;
        }

        let counted: u64 = self.subjects.values().map(|info| info.total).sum();
        if !self.subjects.is_empty() && counted > self.totals.messages {
            self.effects.warn(format!(
                "Detected skew in subject-based total ({counted}) vs raw total ({}), rebuilding",
                self.totals.messages
            ));
            self.rebuild_subjects();
        }

        // Same order as when storing: messages displaced by the per-subject limit must not count
        // against the stream limits, or older messages would be removed in their place.
        self.enforce_per_subject_at_open()?;
        self.discard_at_open(now)?;
        self.remove_ended_schedules(&ended_schedules);
        self.maintenance.emptied = true;
        self.tidy()?;

        // If the stream ever had messages, `first_seq` was configured later and must not remove
        // them.
        if self.config.first_seq > 0 && self.totals.last.seq == 0 {
            self.compact_to(self.config.first_seq)?;
        }

        if convert_key {
            self.lost_subjects.prepare_new_key();
            self.ids.prepare_new_key(&self.files, &self.keys, &mut self.effects)?;
        }
        if convert_key || (!self.syncs.has_staged_meta() && self.files.meta_is_missing()?) {
            self.meta_writer().replace(convert_key)?;
            if convert_key {
                self.drop_index_file()?;
            }
        }

        self.files.remove_leftovers(&self.blocks, entries);
        self.reclaimer.look_for_garbage(&self.blocks, &self.block_size, self.now.steady);
        Ok(())
    }

    /// Releases the caches and file handles of a freshly opened store, and arms its timers.
    fn rest(&mut self, now: Now) {
        let last = self.blocks.len().saturating_sub(1);
        // If the memory budget is tight, unload the last block too. Startup opens all stores before
        // any stream runs, and an eviction round reaches only the stores of running streams.
        let is_tight = self.cache.budget().is_tight();
        for (position, block) in self.blocks.iter_mut().enumerate() {
            if position < last || is_tight {
                block.unload();
            }
            // A server may have more streams than it may have open files.
            block.file_mut().close();
        }
        self.cache.forget_windows();
        self.maintenance.summaries.stop_caching(&mut self.blocks);
        self.cold().read_directories();
        self.cache.count(&self.blocks);

        self.expiry.disarm();
        self.expiry.arm_after_open(&self.config, &self.totals, now.wall);

        // The caller gets the total usage, not the individual changes made during recovery.
        self.effects.retain(|effect| {
            matches!(
                effect,
                StoreEffect::Warn { .. } | StoreEffect::Unreadable { .. } | StoreEffect::Listed(_)
            )
        });
        if self.totals.bytes > 0 {
            let bytes = i64::try_from(self.totals.bytes).unwrap_or(i64::MAX);
            self.effects.push_back(StoreEffect::Usage { bytes });
        }
    }

    /// Returns the sequences of the schedules that have ended, but are still stored.
    fn recover_timers(&mut self, now: Timestamp) -> StoreResult<Vec<u64>> {
        let next = self.totals.last.seq + 1;
        if self.config.allow_msg_ttl {
            let (wheel, high) =
                self.read_timers(&self.files.paths().ttl_db(), "TTL", TimeWheel::decode)?;
            self.expiry.set_ttls(Some(wheel));
            let from = high.max(self.totals.first.seq);
            if self.totals.messages > 0 && from < next {
                self.rescan_ttls(from)?;
            }
        }

        if self.config.allow_msg_schedules {
            let path = self.files.paths().schedules_db();
            let (schedules, high) =
                self.read_timers(&path, "message scheduling", Schedules::decode)?;
            // If there is an index file but no usable schedule file, the schedule file was lost.
            // The records of past firings may be gone too, so firings before now are skipped.
            let since = (high == 0 && self.index.is_on_disk()).then_some(now);
            return self.replay_schedules(schedules, high, since, now);
        }
        Ok(Vec::new())
    }

    /// Returns the timers saved at `path`, and the first sequence that they do not cover. A file
    /// that is missing, unreadable, corrupt or ahead of the store covers no sequence, so the blocks
    /// are scanned.
    fn read_timers<T: Default, E: Display>(
        &mut self,
        path: &Path,
        what: &str,
        decode: impl FnOnce(&[u8]) -> Result<(T, u64), E>,
    ) -> StoreResult<(T, u64)> {
        match self.files.disk().read(path).map(|file| decode(&file)) {
            Ok(Ok((timers, high))) if high <= self.totals.last.seq + 1 => {
                return Ok((timers, high));
            }
            // Remove the file, because it would seem to cover the lost sequences once the store has
            // reused them.
            Ok(Ok(_)) => {
                self.remove_file(path)?;
                self.syncs.names_changed();
            }
            Ok(Err(error)) => {
                self.effects.warn(format!("Recovering {what} state from index errored: {error}"));
                // If the corrupt file stays, the next startup ignores it again.
                let _ = remove_file_if_exists(self.files.disk().as_ref(), path);
            }
            Err(_) => {}
        }
        Ok((T::default(), 0))
    }
}
