//! Opening a store: from the index file if the index is current, otherwise from the blocks.
//!
//! Recovery keeps every record with a valid checksum and serves no other record, with any mix of
//! stale, truncated, corrupt and missing files. Recovery rewrites a corrupt block without the
//! corrupt records, because the Go server would truncate the block at the first corrupt record.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

use super::block::{Block, Mark};
use super::cache::BlockCache;
use super::compression;
use super::encryption::EncryptionError;
use super::files::{MAX_BLOCK_CONTENT, Paths, disk_error, numbered, numbers_of};
use super::index_db::{IndexError, IndexFile};
use super::limits::Displacements;
use super::maintenance::Maintenance;
use super::rebuild::BlockKey;
use super::record::NamedHash;
use super::summaries::Summaries;
use super::{FileStore, FileStoreOptions, Lost, MAX_BLOCK_SIZE, SubjectInfo, Totals, meta};
use crate::StoreEffect;
use crate::error::{StoreError, StoreResult};
use crate::read_budget::ReadMeter;
use crate::schedules::Schedules;
use crate::source_positions::SourcePositions;
use crate::timewheel::TimeWheel;
use jetstream_api::config::{StorageType, StreamConfig};
use jetstream_api::types::StreamSequence;
use jetstream_disk::{
    DirEntry, DiskJob, OpenMode, if_exists, is_exhausted, is_full, missing_levels, read_full_at,
    remove_dir_if_exists, remove_file_if_exists,
};
use jetstream_util::parallel::ParallelFor;
use jetstream_util::time::Timestamp;

pub(super) fn encryption_error(error: EncryptionError) -> StoreError {
    match error {
        EncryptionError::BadKeySize => StoreError::EncryptionBadKeySize,
        EncryptionError::UnableToRecoverKeys => StoreError::UnableToRecoverKeys,
        EncryptionError::Unauthentic => StoreError::Other(error.to_string()),
    }
}

/// Validates a configuration for a file store, and returns it in the form that the store keeps.
pub(super) fn checked_config(mut config: StreamConfig) -> StoreResult<StreamConfig> {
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
        now: Timestamp,
    ) -> StoreResult<FileStore> {
        let FileStoreOptions { unsynced_parents, synced_through, .. } = options;
        let parallel_for = options.parallel_for.clone();
        let mut store = FileStore::unopened(options, config, now)?;

        let is_new = !store.has_directory()?;
        let has_lost_all = !is_new && store.has_lost_message_dir()?;
        let changed = store.prepare_directories(is_new, unsynced_parents)?;
        if is_new {
            if let Err(error) = store.write_new_meta() {
                // A partial directory would look like an unreadable stream.
                let _ = remove_dir_if_exists(store.disk.as_ref(), &store.paths.dir);
                return Err(error);
            }
            store.syncs.names_synced();
            store.syncs.first_steps().creates(store.paths.dir.clone());
        }
        for dir in changed {
            // A new stream's own directory is synced after its meta files are renamed into place.
            if !is_new || dir != store.paths.dir {
                store.syncs.first_steps().sync_dir(store.disk.clone(), dir);
            }
        }

        if is_new {
            store.index.mark_stale();
            store.after_recovery(&[], now, false)?;
        } else {
            store.recover(has_lost_all, synced_through, &parallel_for, now)?;
        }
        store.rest(now);
        Ok(store)
    }

    /// Creates a store without blocks, and does not access its directory.
    pub(super) fn unopened(
        options: FileStoreOptions,
        config: StreamConfig,
        now: Timestamp,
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
        // A log is compacted to free its files, and its snapshot replaces any tombstone.
        let max_spare_tombstones = if options.is_log { 0 } else { options.max_spare_tombstones };
        Ok(FileStore {
            paths: Paths::new(&options.dir),
            name_hash: NamedHash::new(&config.name),
            disk: options.disk,
            compression: config.compression,
            sources: SourcePositions::of(&config),
            sources_unsaved: false,
            epochs: Default::default(),
            config,
            created: options.created,
            random: options.random,
            encryption: options.encryption,
            is_temporary: options.is_temporary,
            is_log: options.is_log,
            key: None,
            block_size,
            filled_at: (block_size == meta::MIN_BLOCK_SIZE).then_some(now.nanos()),
            cache: BlockCache::within(options.memory, options.cache_expire, options.is_log),
            meter: ReadMeter::default(),
            last_position: Default::default(),
            unreadable: None,
            link_checked_at: 0,
            totals: Totals::default(),
            blocks: Default::default(),
            subjects: Default::default(),
            index_bytes: Default::default(),
            lost: Lost::default(),
            consumers: 0,
            failed: Default::default(),
            overdue_limits: None,
            displacements: Displacements::new(max_spare_tombstones),
            unmarked: BTreeSet::new(),
            unmarkable: 0,
            room: Default::default(),
            closed: false,
            syncs: Default::default(),
            index: Default::default(),
            effects: Default::default(),
            surcharge: Default::default(),
            now: now.nanos(),
            maintenance: Maintenance::new(1, Summaries::new(options.summaries_from)),
            reclaimer: Default::default(),
            expiry: super::expiry::Expiry::new(options.age_rule),
            snapshots: Default::default(),
        })
    }

    /// Recovers a directory that existed before. `has_lost_all` says that its message directory was
    /// gone. See [`FileStoreOptions`] for the other arguments.
    fn recover(
        &mut self,
        has_lost_all: bool,
        synced_through: Option<StreamSequence>,
        parallel_for: &ParallelFor,
        now: Timestamp,
    ) -> StoreResult<()> {
        let convert_key = !self.open_key()? && self.encryption.is_some();
        self.finish_purge()?;
        let entries = self.list_files(&self.paths.msgs)?;
        let numbers = self.record_listing(&entries);
        self.start_caching_summaries(numbers.len());

        let mut unused_summaries = Vec::new();
        match self.recover_from_index(&numbers) {
            Ok(index) => {
                self.set_aside_unlisted(&numbers)?;
                if self.may_lack_tombstones(&index) {
                    self.index.was_foreign = true;
                    self.complete_tombstones()?;
                }
            }
            Err(prior) => {
                // Repairing a single block depends on no other block, so the block's sync can wait
                // until the block has been read.
                let synced =
                    synced_through.filter(|_| numbers.len() == 1 && !self.maintenance.trash);
                if synced.is_none() {
                    self.sync_found(&numbers)?;
                }
                unused_summaries =
                    self.recover_from_blocks(&entries, prior.as_deref(), parallel_for)?;
                if synced.is_some_and(|last| last.get() != self.totals.last.seq) {
                    self.sync_found(&self.block_numbers()?)?;
                }
                if let Some(prior) = prior.filter(|it| self.may_lack_tombstones(it)) {
                    self.epochs.is_outdated = true;
                    self.repeat_removals(&prior)?;
                }
            }
        }

        if has_lost_all {
            self.report_unreadable();
        }
        let has_new_losses = !self.lost.sequences.is_empty();
        if !self.is_log {
            self.recall_lost()?;
        }
        if self.config.num_replicas > 1 && has_new_losses {
            // Recovery has removed the damage, so the lost sequences must be persisted now: the
            // next open could not detect them.
            self.expect_repairs(true);
            self.lost.expects_repair = false;
        }

        self.discard_unused_summaries(&unused_summaries)?;
        self.plan_summaries();
        self.after_recovery(&entries, now, convert_key)?;
        match self.sync_now() {
            Err(error) if !error.is_passing() => Err(error),
            _ => Ok(()),
        }
    }

    /// Whether the message directory is missing, and no interrupted creation or purge explains that.
    fn has_lost_message_dir(&self) -> StoreResult<bool> {
        let is_explained = self.has_file(&self.paths.msgs)?
            || self.has_file(&self.paths.new_msgs())?
            || self.has_file(&self.paths.purged())?
            || self.meta_is_missing()?;
        Ok(!is_explained)
    }

    /// Syncs the files of a store that was not closed cleanly, because everything that recovery
    /// finds counts as durable. The sync at server startup does not cover a store that has failed
    /// since then, for example on a full disk, and is reopened.
    fn sync_found(&self, numbers: &[u32]) -> StoreResult<()> {
        let mut job = DiskJob::default();
        for &number in numbers {
            if !self.maintenance.summaries.has(number) {
                job.sync_named(self.disk.clone(), self.paths.block(number));
            }
        }
        // Sync `msgs` and the store's own directory. An interrupted creation may also have added
        // entries to `streams` or `_js_`, to the account's directory and to that directory's
        // parent.
        let levels = if self.meta_is_missing()? { 5 } else { 2 };
        for dir in self.paths.msgs.ancestors().take(levels) {
            if !dir.as_os_str().is_empty() {
                job.sync_dir(self.disk.clone(), dir.to_owned());
            }
        }
        job.run().map_err(|failure| disk_error("sync", &failure.path, &failure.error()))
    }

    /// Whether the store's directory exists. A file in its place is an error.
    fn has_directory(&self) -> StoreResult<bool> {
        let dir = &self.paths.dir;
        match if_exists(self.disk.metadata(dir)).map_err(|error| disk_error("stat", dir, &error))? {
            Some(found) if !found.is_dir => {
                Err(StoreError::Other("storage directory is not a directory".into()))
            }
            found => Ok(found.is_some()),
        }
    }

    /// Fails if no file can be created in the store's directory, unless the error is transient.
    fn probe_directory(&self) -> StoreResult<()> {
        let probe = self.paths.dir.join("_test_");
        match self.disk.open(&probe, OpenMode::Create).and_then(|_| self.disk.remove_file(&probe)) {
            Err(error) if is_full(&error) || is_exhausted(&error) => Ok(()),
            probed => probed.map_err(|error| disk_error("write to", &self.paths.dir, &error)),
        }
    }

    /// Creates the missing directories. Returns the directories that gained entries and need a
    /// sync.
    fn prepare_directories(
        &mut self,
        is_new: bool,
        unsynced_parents: usize,
    ) -> StoreResult<Vec<PathBuf>> {
        let dir = self.paths.dir.clone();
        let is_unsynced = |level: usize| unsynced_parents > 0 && level <= unsynced_parents;
        let mut absent = usize::from(is_new);
        if is_new && let Some(parent) = dir.parent() {
            absent += missing_levels(self.disk.as_ref(), parent)
                .map_err(|error| disk_error("create", &dir, &error))?;
        }
        let missing: Vec<PathBuf> = dir
            .ancestors()
            .enumerate()
            .take_while(|(level, above)| {
                !above.as_os_str().is_empty() && (is_unsynced(*level) || *level < absent)
            })
            .map(|(_, above)| above)
            .filter(|above| above.parent().is_some())
            .map(Path::to_path_buf)
            .collect();

        if is_new {
            self.disk.create_dir_all(&dir).map_err(|error| disk_error("create", &dir, &error))?;
        }
        // A log skips the probe: its first write reports the failure, and a server may have 100,000
        // logs.
        if !self.is_log {
            self.probe_directory()?;
        }

        let staging = self.paths.new_msgs();
        if is_new || (!self.has_file(&self.paths.msgs)? && !self.has_file(&staging)?) {
            self.disk
                .create_dir_all(&self.paths.msgs)
                .map_err(|error| disk_error("create", &self.paths.msgs, &error))?;
            self.syncs.names_changed();
        }
        let consumers = self.paths.consumers();
        let lacks_consumers = !self.is_log && !self.has_file(&consumers)?;
        if lacks_consumers {
            self.disk
                .create_dir_all(&consumers)
                .map_err(|error| disk_error("create", &consumers, &error))?;
        }

        // Outermost first: a durable entry is still lost if its directory is not durable.
        let parents = missing.iter().rev().filter_map(|made| made.parent());
        let own = (lacks_consumers || self.syncs.has_unsynced_names()).then_some(dir.as_path());
        Ok(parents.chain(own).map(Path::to_path_buf).collect())
    }

    /// Completes or rolls back an interrupted purge.
    fn finish_purge(&mut self) -> StoreResult<()> {
        let staging = self.paths.new_msgs();
        let failed = |path: &Path, error: io::Error| disk_error("recover", path, &error);
        if self.has_file(&staging)? {
            let entries = self.list_files(&staging)?;
            // An empty staged block means that its content never reached the disk. If the old
            // message directory is still in place, the purge did not happen.
            let old_moved = !self.has_file(&self.paths.msgs)?;
            let mut complete = false;
            for entry in entries.iter().filter(|entry| numbered(&entry.name, ".blk").is_some()) {
                complete |= old_moved || self.file_len(&staging.join(&entry.name))? > 0;
            }

            if complete {
                let msgs = self.paths.msgs.clone();
                remove_dir_if_exists(self.disk.as_ref(), &msgs)
                    .map_err(|error| failed(&msgs, error))?;
                self.disk.rename(&staging, &msgs).map_err(|error| failed(&staging, error))?;
            } else {
                for entry in &entries {
                    if let Some(index) = numbered(&entry.name, ".key") {
                        let path = self.paths.block(index);
                        remove_file_if_exists(self.disk.as_ref(), &path)
                            .map_err(|error| failed(&path, error))?;
                    }
                }
                remove_dir_if_exists(self.disk.as_ref(), &staging)
                    .map_err(|error| failed(&staging, error))?;
            }
            self.disk.sync_dir(&self.paths.dir).map_err(|error| failed(&self.paths.dir, error))?;
        }

        let old = self.paths.purged();
        if !self.has_file(&self.paths.msgs)? {
            if self.has_file(&old)? {
                // The purge stopped after its first rename and the staged directory is missing, so
                // restore the old messages.
                self.disk.rename(&old, &self.paths.msgs).map_err(|error| failed(&old, error))?;
            } else {
                self.disk
                    .create_dir_all(&self.paths.msgs)
                    .map_err(|error| failed(&self.paths.msgs, error))?;
            }
            self.disk.sync_dir(&self.paths.dir).map_err(|error| failed(&self.paths.dir, error))?;
        }

        if self.has_file(&old)? {
            self.maintenance.trash = true;
        }
        Ok(())
    }

    pub(super) fn block_numbers(&self) -> StoreResult<Vec<u32>> {
        Ok(numbers_of(&self.list_files(&self.paths.msgs)?, ".blk"))
    }

    /// Recovers from the index file if all cheap checks agree with the file. Returns the file's
    /// content. On failure, the content is returned only if at least the checksum was valid.
    /// `numbers` are the numbers of the block files.
    fn recover_from_index(
        &mut self,
        numbers: &[u32],
    ) -> Result<Box<IndexFile>, Option<Box<IndexFile>>> {
        let path = self.paths.index_db();
        let file = match self.disk.read(&path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(None),
            Err(error) => {
                self.warn(format!("Could not read stream state file: {error}"));
                // The blocks provide the same information. The file must be removed, or it would be
                // trusted when it is outdated.
                self.index.found();
                return Err(None);
            }
        };

        self.index.found();
        let index = match IndexFile::open(&file, &self.name_hash, self.key.as_ref()) {
            Ok(index) => Box::new(index),
            Err(error) => {
                self.warn(error.to_string());
                return Err(None);
            }
        };

        self.index.add_tail(index.last_checksum);
        if let Err(error) = index.check() {
            self.warn(error.to_string());
            // An inconsistent index is no evidence of the prior state.
            return Err((error != IndexError::Inconsistent).then_some(index));
        }
        if index.blocks.is_empty() {
            return Err(Some(index));
        }

        match self.adopt_index(&index, numbers) {
            Ok(()) => Ok(index),
            Err(reason) => {
                self.warn(reason);
                self.blocks.clear();
                self.subjects.clear();
                Err(Some(index))
            }
        }
    }

    fn adopt_index(&mut self, index: &IndexFile, numbers: &[u32]) -> Result<(), String> {
        if numbers.last().is_some_and(|last| *last > index.last_block) {
            return Err("Stream state outdated, found extra blocks, will rebuild".into());
        }
        for listed in &index.blocks {
            if numbers.binary_search(&listed.index).is_err() {
                return Err(format!(
                    "Stream state detected prior state, could not locate msg block {}",
                    listed.index
                ));
            }
        }

        for listed in &index.blocks {
            let key = self.source().block_key(listed.index).map_err(|error| error.to_string())?;
            let Some(BlockKey { key, convert: false }) = key else {
                return Err("Stream state outdated, encryption changed, will rebuild".into());
            };
            let hash = self.hash_for_block(listed.index);
            let last = Mark { seq: listed.last_seq, timestamp: listed.last_time };
            let mut block = Block::new(listed.index, hash, key, last);
            block.first = Mark { seq: listed.first_seq, timestamp: listed.first_time };
            block.messages = listed.messages();
            block.bytes = listed.bytes;
            block.deleted = listed.deleted.clone();
            block.ttls = listed.ttls;
            block.schedules = listed.schedules;
            block.file_first = 1;
            if block.messages == 0 {
                block.set_empty();
            }
            let path = self.paths.block(listed.index);
            let len = self.disk.metadata(&path).map_err(|error| error.to_string())?.len;
            block.raw_len = len;
            block.written = len;
            self.blocks.push_back(block);
        }

        let mut previous = 0;
        for block in &mut self.blocks {
            // A block's file holds no message below the end of the previous block.
            block.file_first = previous + 1;
            if block.last.seq < previous {
                block.last.seq = previous;
                block.set_empty();
            }
            previous = block.last.seq;
        }

        self.check_last_block(index)?;
        if let Some(short) = self.blocks.iter().find(|block| block.raw_len < block.bytes) {
            let index = short.index;
            return Err(format!("Stream state lists more than block {index} holds, will rebuild"));
        }
        for block in &self.blocks {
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

    /// Compares the last block's checksum with the one in the index, and detects which blocks are
    /// compressed.
    fn check_last_block(&mut self, index: &IndexFile) -> Result<(), String> {
        let outdated =
            || "Stream state outdated, last block has additional entries, will rebuild".to_owned();
        let Some(block) = self.blocks.back_mut() else { return Err(outdated()) };
        let path = self.paths.block(block.index);
        let file = self.disk.open(&path, OpenMode::Read).map_err(|error| error.to_string())?;

        let mut checksum = [0u8; 8];
        if block.raw_len > 0 && block.raw_len < checksum.len() as u64 {
            // A previously empty block holds the start of a torn record.
            return Err(outdated());
        }
        if let Some(at) = block.raw_len.checked_sub(8) {
            let got = read_full_at(file.as_ref(), &mut checksum, at);
            if got.map_err(|error| error.to_string())? != checksum.len() {
                return Err(outdated());
            }
            if let Some(key) = &block.key {
                key.apply_keystream(&mut checksum, at);
            }
        }
        if checksum != index.last_checksum {
            return Err(outdated());
        }
        block.last_checksum = checksum;

        let mut start = [0u8; compression::MAX_HEADER_LEN];
        for block in &mut self.blocks {
            if block.raw_len == 0 {
                continue;
            }
            let path = self.paths.block(block.index);
            let file = self.disk.open(&path, OpenMode::Read).map_err(|e| e.to_string())?;
            let got = read_full_at(file.as_ref(), &mut start, 0).map_err(|e| e.to_string())?;
            if let Some(key) = &block.key {
                key.apply_keystream(&mut start, 0);
            }
            block.sealed = compression::is_compressed(&start[..got]);
            if let Some(len) = compression::stated_len(&start[..got]) {
                block.raw_len = len.min(MAX_BLOCK_CONTENT);
                block.written = block.raw_len;
            }
        }
        Ok(())
    }

    /// Sets aside the block files that an adopted index does not list. A store unlinks its dropped
    /// blocks before it writes an index, so such files come from elsewhere. The same holds for
    /// summaries that do not belong to a closed block of the store; these summaries are removed.
    fn set_aside_unlisted(&mut self, numbers: &[u32]) -> StoreResult<()> {
        let is_stray =
            |it: &u32| self.position_of_block(*it).is_none_or(|at| at + 1 == self.blocks.len());
        let stray = Vec::from_iter(self.maintenance.summaries.blocks().filter(is_stray));
        self.discard_summaries(&stray)?;

        for &number in numbers {
            if self.position_of_block(number).is_none() {
                self.set_aside(number, "the index does not list it")?;
            }
        }
        Ok(())
    }

    /// Makes the store ready for use. `entries` is the listing of the message directory before
    /// recovery.
    fn after_recovery(
        &mut self,
        entries: &[DirEntry],
        now: Timestamp,
        convert_key: bool,
    ) -> StoreResult<()> {
        if self.blocks.is_empty()
            && let Err(error) = self.roll()
        {
            self.start_block_without_file(error)?;
        }
        let ended_schedules = self.recover_timers(now)?;
        if !self.is_log {
            self.recover_sources()?;
            self.recover_epochs()?;
        }

        let counted: u64 = self.subjects.values().map(|info| info.total).sum();
        if !self.subjects.is_empty() && counted > self.totals.messages {
            self.warn(format!(
                "Detected skew in subject-based total ({counted}) vs raw total ({}), rebuilding",
                self.totals.messages
            ));
            self.rebuild_subjects();
        }

        // Same order as when storing: messages displaced by the per-subject limit must not count
        // against the stream limits, or older messages would be removed in their place.
        self.enforce_per_subject_at_open()?;
        self.enforce_stream_limits()?;
        self.expire_at_open(now)?;
        self.remove_ended_schedules(&ended_schedules);
        self.maintenance.emptied = true;
        self.tidy()?;

        // If the stream ever had messages, `first_seq` was configured later and must not remove
        // them.
        if self.config.first_seq > 0 && self.totals.last.seq == 0 {
            self.compact_to(self.config.first_seq)?;
        }

        if convert_key || (!self.syncs.has_staged_meta() && self.meta_is_missing()?) {
            self.write_meta(convert_key)?;
            if convert_key {
                self.drop_index_file()?;
            }
        }

        self.remove_leftovers(entries);
        self.look_for_garbage();
        Ok(())
    }

    /// Releases the caches and file handles of a freshly opened store, and arms its timers.
    fn rest(&mut self, now: Timestamp) {
        let last = self.blocks.len().saturating_sub(1);
        // No eviction round reaches a store before its stream runs, and startup opens all stores
        // first.
        let is_tight = self.cache.budget().is_tight();
        for (position, block) in self.blocks.iter_mut().enumerate() {
            if position < last || is_tight {
                block.unload();
            }
            // A server may have more streams than it may have open files.
            block.file = None;
        }
        self.cache.forget_windows();
        self.stop_caching_summaries();
        self.read_directories();
        self.cache.count(&self.blocks);

        self.expiry.disarm();
        self.arm_after_open(now);

        // The caller gets the total usage, not the individual changes made during recovery.
        self.effects.retain(|effect| {
            matches!(effect, StoreEffect::Warn { .. } | StoreEffect::Unreadable { .. })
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
            let (wheel, high) = self.read_timers(&self.paths.ttl_db(), "TTL", TimeWheel::decode)?;
            self.expiry.ttls = Some(wheel);
            let from = high.max(self.totals.first.seq);
            if self.totals.messages > 0 && from < next {
                self.rescan_ttls(from)?;
            }
        }

        if self.config.allow_msg_schedules {
            let path = self.paths.schedules_db();
            let (schedules, high) =
                self.read_timers(&path, "message scheduling", Schedules::decode)?;
            // If the index is current, the file was written and then lost. So the records of past
            // firings may be gone.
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
        match self.disk.read(path).map(|file| decode(&file)) {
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
                self.warn(format!("Recovering {what} state from index errored: {error}"));
                // If the corrupt file stays, the next startup ignores it again.
                let _ = remove_file_if_exists(self.disk.as_ref(), path);
            }
            Err(_) => {}
        }
        Ok((T::default(), 0))
    }
}
