//! Moving a block to remote storage, in three steps. A crash after any step loses nothing.
//!
//! 1. A thread of the remote storage checks the block, uploads it, and verifies the object.
//! 2. The store syncs the block's summary, which then serves recovery, searches and removals.
//! 3. The store renames a stub over the block's file.

use std::io;
use std::time::Duration;

use super::RETRY_INTERVAL;
use crate::error::{StoreError, StoreResult};
use crate::file::FileStore;
use crate::file::format::files::{disk_error, open_content};
use crate::file::format::scan::{ScanItem, scan_verified};
use crate::file::pending::remote_blocks::RemoteBlock;
use jetstream_api::remote;
use jetstream_disk::{Durability, OpenMode};
use jetstream_remote::{Stub, UploadError};

/// The pause before the upload of a damaged or unusual block is tried again.
const POSTPONEMENT: Duration = Duration::from_secs(600);
/// The most uploads of one store at a time.
const MAX_UPLOADS: usize = 4;

impl FileStore {
    /// Starts the uploads that are due. Returns how soon another may be due.
    pub(super) fn start_uploads(&mut self) -> StoreResult<Option<Duration>> {
        let (Some(age), Some(_)) = (remote::age(&self.config), &self.remote_access) else {
            return Ok(None);
        };
        let age = i64::try_from(age.as_nanos()).unwrap_or(i64::MAX);
        let due_until = remote::due_until(&self.config).map_or(i64::MIN, |time| time.nanos());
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
            let age = if time <= due_until { 0 } else { age };

            // Startup reads the ids in the duplicate window from their blocks.
            let block = &self.blocks[position];
            let is_old = time.saturating_add(age) <= self.now.wall.nanos();
            let has_ids =
                is_old && self.may_have_recent_ids(block) && !self.source().is_without_ids(block);
            let age = if has_ids { age.max(self.config.duplicate_window) } else { age };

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
        if self.maintenance.compress.contains(&index) {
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

    /// Replaces the files of the blocks whose uploads have ended.
    pub(super) fn finish_uploads(&mut self) -> StoreResult<()> {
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
        remote.is_changed |= !remote.wanted.is_empty();
        remote.error = None;
        Ok(())
    }
}
