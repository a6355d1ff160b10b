//! Moving blocks to remote storage and back. The store polls its transfers, and never waits for
//! the bucket. `pending/remote_blocks.rs` has the state.
//!
//! A block leaves in three steps, after each of which a crash loses nothing:
//! 1. A thread of the remote storage checks the block, uploads it, and verifies the object.
//! 2. The store syncs the block's summary, which then serves recovery, searches and removals.
//! 3. The store renames a stub over the block's file.
//!
//! A remote block never changes. Whatever must change or check a block first *recalls* it: renames
//! its bytes over the stub. An object is released when its stub is durably gone.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use crate::error::{StoreError, StoreResult};
use crate::file::FileStore;
use crate::file::format::files::{disk_error, open_content};
use crate::file::format::scan::{ScanItem, scan_verified};
use crate::file::pending::reclaimer::Scope;
use crate::file::pending::remote_blocks::{RemoteBlock, RemoteBlocks};
use crate::file::read::remote::BLOCKS_AHEAD;
use jetstream_api::remote::{self, REMOTE_AFTER, RemoteInfo};
use jetstream_disk::{Durability, OpenMode, SideFile, remove_file_if_exists};
use jetstream_remote::{
    FolderId, FolderRecord, RemoteDisk, RemoteError, Stub, UploadError, record_deletion,
};
use jetstream_util::time::Instant;

/// How often a store looks at its transfers, while it has any.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The pause after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How often an idle store looks at all its remote blocks.
const SURVEY_INTERVAL: Duration = Duration::from_secs(10);
/// The pause before the upload of a damaged or unusual block is tried again.
const POSTPONEMENT: Duration = Duration::from_secs(600);
/// The most uploads of one store at a time.
const MAX_UPLOADS: usize = 4;
/// A recall leaves this much disk space to the publishers.
pub const ROOM_AFTER_RECALL: u64 = 64 << 20;

impl FileStore {
    /// Makes the store know stubs, unless it does already.
    pub(in crate::file) fn enable_remote(&mut self) {
        if self.maintenance.remote.is_none() {
            let storage = self.remote_access.as_ref().map(|access| access.storage.clone());
            let account =
                self.remote_access.as_ref().map_or_else(Arc::default, |it| it.account.clone());
            let disk = Arc::new(RemoteDisk::new(self.files.disk().clone(), storage, account));
            self.files.replace_disk(disk.clone());
            self.maintenance.remote = Some(Box::new(RemoteBlocks::new(disk)));
        }
    }

    /// Adopts the remote setting of a changed configuration.
    pub(in crate::file) fn adopt_remote_setting(&mut self) {
        if self.config.metadata.get(REMOTE_AFTER).is_some() {
            self.enable_remote();
        }
        if let Some(remote) = &mut self.maintenance.remote {
            remote.is_changed = true;
            remote.paused_until = Instant::EARLIEST;
            remote.error = None;
        }
    }

    /// See [`Store::remote`](crate::Store::remote).
    pub(in crate::file) fn remote_info(&self) -> Option<RemoteInfo> {
        let remote = self.maintenance.remote.as_ref()?;
        let is_in_use = remote.record.is_some() || remote::is_requested(&self.config);
        let error = match &self.remote_access {
            _ if !is_in_use => None,
            None => Some("this server has no remote_storage".to_owned()),
            Some(_) if remote::is_requested(&self.config) && !remote::is_marked(&self.config) => {
                Some(format!("{REMOTE_AFTER} takes effect with the stream's next update"))
            }
            Some(access) => remote.error.clone().or_else(|| {
                access.storage.problem().map(|cause| UploadError::Bucket(cause).to_string())
            }),
        };
        Some(RemoteInfo {
            blocks: remote.blocks.len() as u64,
            bytes: remote.object_bytes,
            last_seq: remote.last_seq,
            is_marked: remote.record.is_some(),
            error,
        })
    }

    /// When [`FileStore::move_blocks`] is due.
    pub(super) fn remote_deadline(&self) -> Option<Instant> {
        let remote = self.maintenance.remote.as_ref()?;
        let is_running = self.remote_access.as_ref().is_none_or(|access| !access.is_offline);
        let has_new_block = self.blocks.back().is_some_and(|last| last.index() != remote.seen_last);
        let due = if remote.is_changed || has_new_block { self.now.steady } else { remote.due };
        let is_in_use = remote.record.is_some() || remote::age(&self.config).is_some();
        (is_running && is_in_use).then_some(due)
    }

    /// Does the next steps of all transfers. This also works on a full disk, which it relieves.
    pub(super) fn move_blocks(&mut self) {
        if self.closed || self.remote_deadline().is_none() {
            return;
        }
        let now = self.now.steady;
        let last = self.blocks.back().map_or(0, |last| last.index());
        let remote = self.remote_state();
        remote.seen_last = last;
        if remote.is_changed || remote.survey_at <= now {
            self.survey_remote();
        }

        let is_paused = now < self.remote_state().paused_until;
        let stepped = if is_paused { Ok(None) } else { self.step_transfers() };
        let remote = self.remote_state();
        let next = match stepped {
            _ if is_paused => remote.paused_until,
            Ok(wait) => now.saturating_add(wait.unwrap_or(SURVEY_INTERVAL)),
            Err(error) => {
                remote.paused_until = now.saturating_add(RETRY_INTERVAL);
                let (text, until) = (error.to_string(), remote.paused_until);
                if remote.error.replace(text.clone()).is_none() {
                    self.effects.warn(format!("Could not move blocks: {text}"));
                }
                until
            }
        };
        let remote = self.remote_state();
        remote.due = next.min(remote.survey_at);
    }

    /// Like [`FileStore::move_blocks`] for a store that has failed, and gets no ticks. Each call of
    /// its retries is a step.
    pub(in crate::file) fn relieve_full_disk(&mut self) {
        if let Some(remote) = &mut self.maintenance.remote {
            remote.paused_until = Instant::EARLIEST;
            remote.postponed.clear();
            self.move_blocks();
        }
    }

    /// Removes a message from a block that is or will be remote, and records that the block must be
    /// rewritten. A replica cannot wait for the bucket here, because it is applying its log.
    /// Returns `None` if the erasure needs nothing of that.
    pub(in crate::file) fn erase_later(&mut self, seq: u64) -> StoreResult<Option<bool>> {
        let Some(position) = self.blocks.position_of(seq) else { return Ok(None) };
        // An encrypted block is not overwritten, and would take the record into the bucket.
        let keeps_record = self.keys.is_encrypted() && remote::age(&self.config).is_some();
        if !self.is_remote(position) && !(keeps_record && self.remote_access.is_some()) {
            return Ok(None);
        }

        let index = self.blocks[position].index();
        self.prepare_folder()?;
        self.change_record(|record| record.erase.insert(index))?;
        self.remote_state().block_changes(index);
        self.sources.save_with_next_sync();
        let is_removed = self.remove_message(seq)?;
        if self.failed.is_none() {
            self.sync_now()?;
            self.maintenance.scrub_journal(&self.files, &self.totals, seq)?;
        }
        Ok(Some(is_removed))
    }

    pub(in crate::file) fn remote_state(&mut self) -> &mut RemoteBlocks {
        self.maintenance.remote.as_mut().expect("only a store with remote blocks asks for them")
    }

    /// Compares the remote blocks with the store's blocks: notes which stubs are gone, sums up the
    /// others, and decides which of them must return.
    pub(in crate::file) fn survey_remote(&mut self) {
        let Some(mut remote) = self.maintenance.remote.take() else { return };
        let missing = remote.folder.as_ref().map(|it| it.take_missing()).unwrap_or_default();
        let mut stubs = std::mem::take(&mut remote.blocks);
        let mut kept = Vec::with_capacity(stubs.len());
        remote.wanted.clear();
        remote.live_bytes = 0;
        remote.last_seq = 0;
        remote.first_local = u32::MAX;

        let (stays, newest) = (remote::age(&self.config).is_some(), self.newest_block());
        for (position, block) in self.blocks.iter().enumerate() {
            let index = block.index();
            let stub = if block.file().is_remote() { stubs.remove(&index) } else { None };
            let Some(stub) = stub else {
                remote.first_local = remote.first_local.min(index);
                continue;
            };
            if missing.contains(&stub.name) {
                remote.suspects.insert(index);
            }
            let is_needed = remote.suspects.contains(&index)
                || remote.must_erase(index)
                || !self.maintenance.summaries.has(index)
                || self.needs_local_work(position);
            if is_needed || !stays || position >= newest {
                remote.wanted.insert(index);
            }
            remote.live_bytes += block.bytes();
            remote.last_seq = block.last().seq;
            kept.push((index, stub));
        }

        remote.released.extend(stubs.into_iter().map(|(index, stub)| (index, stub.name)));
        remote.blocks = BTreeMap::from_iter(kept);
        remote.suspects.retain(|index| remote.blocks.contains_key(index));
        remote.object_bytes = remote.blocks.values().map(|it| it.object_bytes).sum();
        remote.local_bytes = remote.blocks.values().map(|it| it.local_bytes).sum();
        remote.is_changed = false;
        remote.survey_at = self.now.steady.saturating_add(SURVEY_INTERVAL);
        self.maintenance.remote = Some(remote);
    }

    /// The position of the block with the last message. Startup reads that message, so the block
    /// stays on the disk.
    fn newest_block(&self) -> usize {
        self.blocks.iter().rposition(|block| !block.is_empty()).unwrap_or(0)
    }

    /// Whether a repair or a compaction needs the file of a block.
    fn needs_local_work(&self, position: usize) -> bool {
        let block = &self.blocks[position];
        let after = position.checked_sub(1).map_or(0, |at| self.blocks[at].last().seq);
        let next_lost = self.lost.sequences().range(after.saturating_add(1)..).next();
        let awaits_repair = self.lost.awaiting_repair().is_some()
            && next_lost.is_some_and(|seq| *seq <= block.last().seq);
        // The limits empty the first block soon, so rewriting it would only cost two transfers.
        let is_first = block.first().seq == self.totals.first.seq && !block.is_empty();
        let is_spared = block.file().is_remote() && is_first;
        awaits_repair
            || self.maintenance.erase.contains(&block.index())
            || (!is_spared && self.reclaimer.is_worth_rewriting(block, Scope::All))
    }

    /// Returns how soon the next step is due.
    fn step_transfers(&mut self) -> StoreResult<Option<Duration>> {
        // Both directions are tried, because each may be what the other is waiting for.
        let finished = self.finish_uploads();
        let recalled = if self.failed.is_none() { self.recall_and_release() } else { Ok(()) };
        let next_upload = finished.and_then(|()| self.start_uploads());
        recalled?;
        let next_upload = next_upload?;

        let remote = self.remote_state();
        if remote.uploads.is_empty() && remote.wanted.is_empty() {
            remote.error = None;
            return Ok(next_upload);
        }
        Ok(Some(POLL_INTERVAL))
    }

    fn recall_and_release(&mut self) -> StoreResult<()> {
        let recalled = self.recall_next();
        self.finish_erasures()?;
        self.release_objects()?;
        self.leave_remote_storage()?;
        recalled
    }

    /// Starts the uploads that are due. Returns how soon another may be due.
    fn start_uploads(&mut self) -> StoreResult<Option<Duration>> {
        let (Some(age), Some(_)) = (remote::age(&self.config), &self.remote_access) else {
            return Ok(None);
        };
        let age = i64::try_from(age.as_nanos()).unwrap_or(i64::MAX);
        let (first_local, now) = (self.remote_state().first_local, self.now.steady);
        let start = self.blocks.partition_point(|block| block.index() < first_local);

        let mut next = None;
        for position in start..self.newest_block() {
            let (index, time) =
                (self.blocks[position].index(), self.blocks[position].last().timestamp);
            let remote = self.remote_state();
            if remote.uploads.len() >= MAX_UPLOADS {
                break;
            }
            if remote.blocks.contains_key(&index)
                || remote.uploads.contains_key(&index)
                || remote.postponed.get(&index).is_some_and(|until| now < *until)
                || remote.must_erase(index)
                || self.blocks[position].is_empty()
            {
                continue;
            }
            // A block from before a step of the clock may be far in the future, and must not keep
            // the later blocks on the disk.
            let early = time.saturating_add(age).saturating_sub(self.now.wall.nanos());
            if early > 0 {
                let wait = Duration::from_nanos(early.unsigned_abs());
                next = Some(next.map_or(wait, |next: Duration| next.min(wait)));
                if early <= age {
                    break;
                }
            } else if !self.start_upload(position)? {
                next = Some(RETRY_INTERVAL);
            }
        }
        Ok(next)
    }

    /// Starts the upload of a block that is old enough. Returns `false` if the block is not ready.
    fn start_upload(&mut self, position: usize) -> StoreResult<bool> {
        let block = &self.blocks[position];
        let index = block.index();
        if self.needs_local_work(position) {
            self.reclaimer.look_for_garbage(&self.blocks, &self.block_size, self.now.steady);
            return Ok(false);
        }
        if self.maintenance.compress.contains(&index)
            || (self.may_have_recent_ids(block) && !self.source().is_without_ids(block))
        {
            return Ok(false);
        }
        // A replica or a stream with a `sync_interval` may not sync for minutes.
        if !self.syncs.is_durable(block) {
            if self.failed.is_some() {
                return Ok(false);
            }
            self.sync_now()?;
        }
        self.prepare_folder()?;

        let Some(position) = self.blocks.position_of_block(index) else { return Ok(false) };
        if !self.ensure_summary(position) {
            // The store has logged why. A full disk may have room again soon.
            let pause = if self.files.has_ample_room() { POSTPONEMENT } else { RETRY_INTERVAL };
            let until = self.now.steady.saturating_add(pause);
            self.remote_state().postponed.insert(index, until);
            return Ok(false);
        }

        let (disk, path) = (self.files.disk().clone(), self.files.paths().block(index));
        let (file, len) = (self.blocks[position].file(), self.files.file_len(&path)?);
        let (key, hash, sums) = (file.key().cloned(), file.hash().clone(), file.length_sums());
        let is_encrypted = key.is_some();
        // No scrub reads a remote block, so damage must be found before the block leaves.
        let read = move || {
            let file = disk.read(&path)?;
            let mut plain = file.clone();
            key.iter().for_each(|key| key.apply_keystream(&mut plain, 0));
            let content = sums.restored(open_content(plain, &hash), &hash)?;
            let mut is_intact = content.damage.is_none();
            scan_verified(&content.data, &hash, &mut |item| {
                is_intact &= !matches!(item, ScanItem::Damage(_));
            });
            if is_intact { Ok(file) } else { Err(io::Error::other("it is damaged")) }
        };

        let remote = self.remote_state();
        let Some(folder) = &remote.folder else { return Ok(false) };
        match folder.upload(len, is_encrypted, read) {
            Ok(upload) => drop(remote.uploads.insert(index, upload)),
            Err(UploadError::Starting) => return Ok(false),
            Err(error) => return Err(StoreError::Other(error.to_string())),
        }
        Ok(true)
    }

    /// Makes `remote.db` and the mark in `meta.inf` durable, and opens the folder.
    fn prepare_folder(&mut self) -> StoreResult<()> {
        if self.remote_state().record.is_none() {
            let record = self.new_record(None);
            self.write_record(record)?;
            self.open_folder();
        }
        if !self.remote_state().is_marked && self.failed.is_none() {
            self.change_meta()?;
            self.sync_now()?;
            self.remote_state().is_marked = true;
        }
        // A stub shows that an earlier run has made the mark durable.
        let remote = self.remote_state();
        if remote.is_marked || !remote.blocks.is_empty() { Ok(()) } else { self.writable() }
    }

    /// A record for this directory, with `folder` or else a new folder.
    pub(in crate::file) fn new_record(&mut self, folder: Option<FolderId>) -> FolderRecord {
        let mut random = [0; 8];
        self.keys.random().fill(&mut random);
        let (dir, access) = (&self.files.paths().dir, self.remote_access.as_ref());
        let account = access.map_or("", |access| &access.account);
        let home =
            access.and_then(|it| dir.strip_prefix(it.storage.store_dir()).ok()).unwrap_or(dir);
        let new = || FolderId::new(account, &self.config.name, u64::from_le_bytes(random));
        FolderRecord { folder: folder.unwrap_or_else(new), home: home.to_owned(), erase: [].into() }
    }

    /// Durably replaces `remote.db`.
    pub(in crate::file) fn write_record(&mut self, record: FolderRecord) -> StoreResult<()> {
        let path = SideFile::Remote.path(&self.files.paths().dir);
        let write =
            |file: Vec<u8>| self.files.disk().write_atomic(&path, &file, Durability::Synced);
        record.encode().and_then(write).map_err(|error| disk_error("write", &path, &error))?;
        self.remote_state().record = Some(record);
        Ok(())
    }

    /// Applies `change`, which returns whether it has changed anything, to `remote.db`.
    fn change_record(&mut self, change: impl FnOnce(&mut FolderRecord) -> bool) -> StoreResult<()> {
        let Some(mut record) = self.remote_state().record.clone() else { return Ok(()) };
        if change(&mut record) { self.write_record(record) } else { Ok(()) }
    }

    /// Tells the remote storage which objects the store has. The storage deletes all others.
    pub(in crate::file) fn open_folder(&mut self) {
        let (Some(access), Some(remote)) = (&self.remote_access, &mut self.maintenance.remote)
        else {
            return;
        };
        if let Some(record) = remote.record.as_ref().filter(|_| !access.is_offline) {
            let kept = remote.blocks.values().map(|it| (it.name, it.object_bytes)).collect();
            remote.folder = Some(access.storage.open_folder(&access.account, record.folder, kept));
        }
    }

    /// Replaces the files of the blocks whose uploads have ended.
    fn finish_uploads(&mut self) -> StoreResult<()> {
        let uploads = self.remote_state().uploads.iter();
        let ended = uploads.filter_map(|(index, it)| Some((*index, it.take_outcome()?)));
        let mut outcome = Ok(());
        for (index, uploaded) in Vec::from_iter(ended) {
            let Some(upload) = self.remote_state().uploads.remove(&index) else { continue };
            let done = match uploaded {
                Ok(stub) => {
                    upload.keep();
                    self.write_stub(index, &stub)
                }
                Err(error @ UploadError::Block(_)) => {
                    self.maintenance.suspects.report(index);
                    let until = self.now.steady.saturating_add(POSTPONEMENT);
                    self.remote_state().postponed.insert(index, until);
                    Err(StoreError::Other(error.to_string()))
                }
                Err(error) => Err(StoreError::Other(error.to_string())),
            };
            outcome = outcome.and(done);
        }
        outcome
    }

    /// Replaces a block's file with the stub of its object. The rename need not be durable: without
    /// it, the block is still there, and a sweep deletes the object.
    fn write_stub(&mut self, index: u32, stub: &Stub) -> StoreResult<()> {
        let (path, summary) = (self.files.paths().block(index), self.files.paths().summary(index));
        let (disk, file) = (self.remote_state().disk.clone(), stub.encode());
        let position = self.blocks.position_of_block(index).filter(|position| {
            remote::age(&self.config).is_some() && self.ensure_summary(*position)
        });
        let Some(position) = position else {
            self.remote_state().released.push((index, stub.name()));
            return Ok(());
        };

        // Recovery does not read a block that has a summary, so the block's sums are saved first.
        if self.lengths.due().is_some() {
            self.save_lengths();
        }
        let write = || {
            let summary = self.files.disk().open(&summary, OpenMode::ReadWrite)?;
            summary.sync_data()?;
            let summary_bytes = summary.len()?;
            self.files.disk().sync_dir(&self.files.paths().msgs)?;
            self.files.disk().write_atomic(&path, &file, Durability::Lazy).map(|()| summary_bytes)
        };
        let summary_bytes = match write() {
            Ok(bytes) => bytes,
            Err(error) => {
                self.remote_state().released.push((index, stub.name()));
                if let Some(access) =
                    self.remote_access.as_ref().filter(|_| jetstream_disk::is_full(&error))
                {
                    access.storage.empty_cache();
                }
                let error = disk_error("write", &path, &error);
                // After a failed rename, the file may be the stub. Only a new start can tell.
                let is_unchanged = error.is_passing() || matches!(disk.stub(&path), Ok(None));
                return Err(if is_unchanged { error } else { self.fail(error) });
            }
        };

        let block = &mut self.blocks[position];
        block.file_mut().close();
        block.file_mut().learn_remote(true);
        let (live_bytes, last_seq) = (block.bytes(), block.last().seq);
        let local_bytes = summary_bytes + file.len() as u64;
        let remote = self.remote_state();
        remote.blocks.insert(index, RemoteBlock::new(stub.name(), stub.block_bytes(), local_bytes));
        remote.live_bytes += live_bytes;
        remote.object_bytes += stub.block_bytes();
        remote.local_bytes += local_bytes;
        remote.last_seq = remote.last_seq.max(last_seq);
        remote.error = None;
        Ok(())
    }

    /// Recalls the first wanted block that is in the cache, and requests the next few.
    fn recall_next(&mut self) -> StoreResult<()> {
        let remote = self.remote_state();
        // A damaged or erased block does not wait for the recall of a whole stream.
        let erase = remote.record.iter().flat_map(|record| &record.erase);
        let urgent = remote.suspects.iter().chain(erase).filter(|it| remote.wanted.contains(it));
        let next = Vec::from_iter(urgent.chain(&remote.wanted).copied().take(BLOCKS_AHEAD));

        let mut outcome = Ok(());
        for index in next {
            match self.recall_block(index) {
                Ok(()) => {
                    self.remote_state().error = None;
                    break;
                }
                Err(StoreError::Remote(RemoteError::Fetching)) => {}
                Err(error) => outcome = outcome.and(Err(error)),
            }
        }
        outcome
    }

    /// Replaces a stub with the bytes of its block, or requests their download.
    fn recall_block(&mut self, index: u32) -> StoreResult<()> {
        let path = self.files.paths().block(index);
        let disk = self.remote_state().disk.clone();
        let mut is_damaged = true;
        if let Some(stub) = disk.stub(&path).map_err(|error| disk_error("read", &path, &error))? {
            if !self.files.has_free_bytes(stub.block_bytes() + ROOM_AFTER_RECALL) {
                return Err(StoreError::NoSpace("the disk has no room to recall a block".into()));
            }
            let name = stub.name();
            let recalled = disk.recall(stub).map_err(StoreError::Remote)?;
            let written = self.files.disk().write_atomic(&path, &recalled.bytes, Durability::Lazy);
            written.map_err(|error| disk_error("write", &path, &error))?;
            self.syncs.names_changed();
            disk.pass(name);
            is_damaged = recalled.is_damaged;
            if is_damaged {
                self.effects
                    .warn(format!("The object {name} of block {index}.blk is missing or altered"));
            }
        }

        let remote = self.remote_state();
        let was_suspect = remote.suspects.remove(&index);
        remote.wanted.remove(&index);
        remote.is_changed = true;
        let Some(position) = self.blocks.position_of_block(index) else { return Ok(()) };
        self.blocks[position].file_mut().learn_remote(false);
        self.survey_remote();

        if is_damaged || was_suspect {
            self.cache.forget_windows_of(index);
            self.maintenance.suspects.report(index);
            self.scrub_suspect();
            self.maintenance.summaries.plan_again(index);
        }
        self.reclaimer.look_for_garbage(&self.blocks, &self.block_size, self.now.steady);
        Ok(())
    }

    /// Rewrites the closed local blocks that have erased messages.
    fn finish_erasures(&mut self) -> StoreResult<()> {
        let record = self.remote_state().record.as_ref();
        for index in record.map(|record| record.erase.clone()).unwrap_or_default() {
            match self.blocks.position_of_block(index) {
                Some(position) if self.is_remote(position) || position + 1 == self.blocks.len() => {
                    continue;
                }
                Some(position) => self.rewrite_live(position)?,
                // The removal of the block's file must be durable.
                None => self.sync_directories()?,
            }
            self.change_record(|record| record.erase.remove(&index))?;
        }
        Ok(())
    }

    fn release_objects(&mut self) -> StoreResult<()> {
        if self.remote_state().released.is_empty() {
            return Ok(());
        }
        self.sync_directories()?;
        while let Some(&(index, name)) = self.remote_state().released.last() {
            // An object is all that there is of its messages, so the file has the last word.
            let path = self.files.paths().block(index);
            let remote = self.remote_state();
            let stub =
                remote.disk.stub(&path).map_err(|error| disk_error("read", &path, &error))?;
            if let Some(folder) =
                remote.folder.as_ref().filter(|_| stub.is_none_or(|it| it.name() != name))
            {
                folder.release(name);
            }
            remote.released.pop();
        }
        Ok(())
    }

    /// Completes all unlinks and purges, and makes them durable.
    pub(in crate::file) fn sync_directories(&mut self) -> StoreResult<()> {
        self.sync_now()?;
        let msgs = &self.files.paths().msgs;
        let synced =
            self.files.disk().sync_dir(msgs).map_err(|error| disk_error("sync", msgs, &error));
        synced.map_err(|error| if error.is_passing() { error } else { self.fail(error) })
    }

    /// Removes the mark and `remote.db` of a stream that has recalled all its blocks.
    fn leave_remote_storage(&mut self) -> StoreResult<()> {
        let stays = remote::age(&self.config).is_some();
        let remote = self.remote_state();
        if stays
            || remote.record.is_none()
            || !remote.blocks.is_empty()
            || !remote.released.is_empty()
        {
            return Ok(());
        }
        remote.uploads.clear();
        let Some(record) = remote.record.take() else { return Ok(()) };
        remote.is_marked = false;

        let left = self.unmark(&record);
        let remote = self.remote_state();
        match left {
            Ok(()) => remote.folder = None,
            Err(_) => remote.record = Some(record),
        }
        left
    }

    fn unmark(&mut self, record: &FolderRecord) -> StoreResult<()> {
        self.change_meta()?;
        self.sync_now()?;
        let (disk, dir) = (self.files.disk(), &self.files.paths().dir);
        let path = SideFile::Remote.path(dir);
        let remove = || {
            if let Some(access) = &self.remote_access {
                record_deletion(disk, access.storage.store_dir(), record)?;
            }
            remove_file_if_exists(disk.as_ref(), &path)?;
            disk.sync_dir(dir)
        };
        remove().map_err(|error| disk_error("remove", &path, &error))
    }
}
