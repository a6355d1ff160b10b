//! Access to the directory of one store: reading files, checking the free space, and preparing the
//! directory when the store is opened.
//!
//! Nothing in this module changes the messages, totals or failure state of a store.

use std::io;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::sync_order::SyncOrder;
use crate::error::{RemoteError, StoreError, StoreResult};
use crate::file::block::Block;
use crate::file::block::costs::COST_OF_SEEK;
use crate::file::block::read_buffers::{Piece, ReadBuffers};
use crate::file::contents::block_list::BlockList;
use crate::file::format::compression;
use crate::file::format::encryption::{AssetKey, EncryptionConfig};
use crate::file::format::files::{
    Paths, SUMMARY_SUFFIX, disk_error, numbered, numbers_of, read_block,
};
use crate::file::format::record::{RawRecord, RecordError};
use crate::file::format::scan::highest;
use crate::read_budget::ReadMeter;
use jetstream_disk::{
    DirEntry, DiskJob, OpenMode, SharedDisk, if_exists, is_exhausted, is_full, missing_levels,
    read_full_at, remove_dir_if_exists, remove_file_if_exists,
};

/// With at least this much free space, the store reserves no space per message.
const AMPLE_ROOM: u64 = 64 << 20;

/// A block's key, and whether the key must be replaced.
pub(in crate::file) struct BlockKey {
    pub key: Option<AssetKey>,
    pub convert: bool,
}

/// The disk and the paths of one store.
pub(in crate::file) struct StoreFiles {
    disk: SharedDisk,
    paths: Paths,
    buffers: ReadBuffers,
    /// Why the last piece of a remote block could not be read.
    remote_miss: Mutex<Option<RemoteError>>,
}

impl StoreFiles {
    pub(in crate::file) fn new(disk: SharedDisk, dir: &Path) -> StoreFiles {
        let (buffers, remote_miss) = Default::default();
        StoreFiles { disk, paths: Paths::new(dir), buffers, remote_miss }
    }

    /// Uses another view of the same disk from now on.
    pub(in crate::file) fn replace_disk(&mut self, disk: SharedDisk) {
        self.disk = disk;
    }

    /// Takes the error of a [piece](StoreFiles::read_piece) that was not in the cache of the remote
    /// storage. Loading the block instead would download all of it.
    pub(in crate::file) fn take_remote_miss(&mut self) -> Option<RemoteError> {
        self.remote_miss.get_mut().take()
    }

    /// How many large buffers [`StoreFiles::read_piece`] has allocated.
    #[cfg(test)]
    pub(in crate::file) fn buffers_allocated(&self) -> usize {
        self.buffers.allocated.load(std::sync::atomic::Ordering::Relaxed)
    }

    pub(in crate::file) fn disk(&self) -> &SharedDisk {
        &self.disk
    }

    pub(in crate::file) fn paths(&self) -> &Paths {
        &self.paths
    }

    /// Whether a file or directory exists.
    pub(in crate::file) fn has_file(&self, path: &Path) -> StoreResult<bool> {
        self.disk.try_exists(path).map_err(|error| disk_error("stat", path, &error))
    }

    /// The length of a file; 0 if it does not exist.
    pub(in crate::file) fn file_len(&self, path: &Path) -> StoreResult<u64> {
        let found = if_exists(self.disk.metadata(path));
        let found = found.map_err(|error| disk_error("stat", path, &error))?;
        Ok(found.map_or(0, |found| found.len))
    }

    /// The content of a file; `None` if it does not exist.
    pub(super) fn read_file(&self, path: &Path) -> StoreResult<Option<Vec<u8>>> {
        self.disk.read_if_exists(path).map_err(|error| disk_error("read", path, &error))
    }

    /// The entries of a directory that must exist.
    pub(in crate::file) fn list_files(&self, dir: &Path) -> StoreResult<Vec<DirEntry>> {
        self.disk.list(dir).map_err(|error| disk_error("list", dir, &error))
    }

    /// Lists the numbers of the block files, in ascending order.
    pub(in crate::file) fn block_numbers(&self) -> StoreResult<Vec<u32>> {
        Ok(numbers_of(&self.list_files(&self.paths.msgs)?, ".blk"))
    }

    /// Whether `meta.inf` has to be written at open: it is missing or empty.
    pub(in crate::file) fn meta_is_missing(&self) -> StoreResult<bool> {
        Ok(self.file_len(&self.paths.meta())? == 0)
    }

    /// Returns `true` if the disk has at least `bytes` of free space, or does not report its free
    /// space.
    pub(in crate::file) fn has_free_bytes(&self, bytes: u64) -> bool {
        self.disk.free_bytes(&self.paths.dir).is_none_or(|free| free >= bytes)
    }

    /// Whether the disk has so much free space that the store need not reserve space per message.
    pub(in crate::file) fn has_ample_room(&self) -> bool {
        self.has_free_bytes(AMPLE_ROOM)
    }

    /// Fails if the disk has less than `bytes` of free space. A rewrite would then fail anyway,
    /// after taking the last free space from other writers.
    pub(in crate::file) fn check_room_for(&self, bytes: u64) -> StoreResult<()> {
        match self.disk.free_bytes(&self.paths.dir) {
            Some(free) if free < bytes => Err(StoreError::NoSpace("no room to compact".into())),
            _ => Ok(()),
        }
    }

    /// Cleans up after a purge that could not stage its block. Returns whether the store can
    /// continue. The store cannot continue if a staged key remains, because recovery would then
    /// remove the block that later gets this `index`.
    pub(in crate::file) fn discard_staged(&self, index: u32) -> bool {
        let staging = self.paths.new_msgs();
        let has_key = self.has_file(&staging.join(format!("{index}.key")));
        // Recovery or the next purge removes any leftovers.
        let _ = remove_dir_if_exists(self.disk.as_ref(), &staging);
        has_key == Ok(false)
    }

    /// Creates hard links in `place` to the blocks that have messages above the sequence `after`.
    pub(in crate::file) fn link_blocks(
        &self,
        blocks: &BlockList,
        place: &Path,
        after: u64,
    ) -> std::io::Result<()> {
        self.disk.create_dir_all(place)?;
        let mut blocks = blocks.iter().filter(|it| !it.is_empty() && it.last().seq > after);
        blocks.try_for_each(|block| {
            self.disk.hard_link(&self.paths.block(block.index()), &kept_path(place, block))
        })
    }

    /// Returns the decrypted bytes of a block from the record at `start` to `end`, or to the end of
    /// that record if it is longer.
    pub(in crate::file) fn read_piece(
        &self,
        meter: &ReadMeter,
        block: &Block,
        start: u32,
        end: u64,
    ) -> Option<Piece> {
        let start = u64::from(start);
        let piece = self.read_range(meter, block, start, end)?;
        if !matches!(RawRecord::parse(&piece), Err(RecordError::Overrun)) {
            return Some(piece);
        }

        // A record begins with its length, whose highest bit is a flag.
        let len = u32::from_le_bytes(*piece.first_chunk()?) & (u32::MAX >> 1);
        drop(piece);
        self.read_range(meter, block, start, start + u64::from(len))
    }

    fn read_range(&self, meter: &ReadMeter, block: &Block, start: u64, end: u64) -> Option<Piece> {
        let len = end.min(block.file().written()).checked_sub(start)?;
        meter.spend(len.max(COST_OF_SEEK)).ok()?;
        let mut piece = self.buffers.take(usize::try_from(len).ok()?);
        let read = match block.file().handle() {
            Some(file) => read_full_at(file.as_ref(), &mut piece, start),
            None => {
                let file = self.disk.open(&self.paths.block(block.index()), OpenMode::Read).ok()?;
                read_full_at(file.as_ref(), &mut piece, start)
            }
        };
        if let Some(miss) = read.as_ref().err().and_then(RemoteError::of) {
            *self.remote_miss.lock() = Some(miss.clone());
        }
        if read.ok()? != piece.len() {
            return None;
        }
        if let Some(key) = block.file().key() {
            key.apply_keystream(&mut piece, start);
        }
        Some(piece)
    }

    /// Returns whether a block's file proves that the last durable sequence was assigned.
    pub(in crate::file) fn records_durable(&self, syncs: &SyncOrder, block: &Block) -> bool {
        let path = self.paths.block(block.index());
        syncs.durable() == 0
            || read_block(self.disk.as_ref(), &path, block.file().key(), block.file().hash())
                .is_ok_and(|content| highest(&content.data, block.file().hash()) >= syncs.durable())
    }

    /// Returns the key of a block, or `Ok(None)` if the key file cannot be decrypted.
    /// [`BlockKey::key`] is `None` if the block is not encrypted.
    pub(in crate::file) fn block_key(
        &self,
        encryption: Option<&EncryptionConfig>,
        stream: &str,
        index: u32,
    ) -> StoreResult<Option<BlockKey>> {
        let path = self.paths.block_key(index);
        let file = match self.disk.read(&path) {
            Ok(file) => Some(file),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(disk_error("read", &path, &error)),
        };
        match (encryption, file) {
            (None, None) => Ok(Some(BlockKey { key: None, convert: false })),
            (None, Some(_)) => Err(StoreError::NoMainKey),
            (Some(_), None) => Ok(Some(BlockKey { key: None, convert: true })),
            (Some(encryption), Some(file)) => {
                let context = format!("{stream}:{index}");
                match encryption.open_key_file(&context, &file) {
                    Ok((key, convert)) => Ok(Some(BlockKey { key: Some(key), convert })),
                    Err(_) => Ok(None),
                }
            }
        }
    }
}

/// The steps of opening a store that concern only its directory.
impl StoreFiles {
    /// Whether the store's directory exists. A file in its place is an error.
    pub(in crate::file) fn has_directory(&self) -> StoreResult<bool> {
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

    /// Whether the message directory is missing, and no interrupted creation or purge explains
    /// that.
    pub(in crate::file) fn has_lost_message_dir(&self) -> StoreResult<bool> {
        let is_explained = self.has_file(&self.paths.msgs)?
            || self.has_file(&self.paths.new_msgs())?
            || self.has_file(&self.paths.purged())?
            || self.meta_is_missing()?;
        Ok(!is_explained)
    }

    /// Creates the missing directories. Returns the directories that gained entries and need a
    /// sync.
    pub(in crate::file) fn prepare_directories(
        &self,
        syncs: &mut SyncOrder,
        is_log: bool,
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
        if !is_log {
            self.probe_directory()?;
        }

        let staging = self.paths.new_msgs();
        if is_new || (!self.has_file(&self.paths.msgs)? && !self.has_file(&staging)?) {
            self.disk
                .create_dir_all(&self.paths.msgs)
                .map_err(|error| disk_error("create", &self.paths.msgs, &error))?;
            syncs.names_changed();
        }
        let consumers = self.paths.consumers();
        let lacks_consumers = !is_log && !self.has_file(&consumers)?;
        if lacks_consumers {
            self.disk
                .create_dir_all(&consumers)
                .map_err(|error| disk_error("create", &consumers, &error))?;
        }

        // Outermost first: a durable entry is still lost if its directory is not durable.
        let parents = missing.iter().rev().filter_map(|made| made.parent());
        let own = (lacks_consumers || syncs.has_unsynced_names()).then_some(dir.as_path());
        Ok(parents.chain(own).map(Path::to_path_buf).collect())
    }

    /// Completes or rolls back an interrupted purge. Returns whether purged files remain to be
    /// removed.
    pub(in crate::file) fn finish_purge(&self) -> StoreResult<bool> {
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

        self.has_file(&old)
    }

    /// Syncs the files of a store that was not closed cleanly, because everything that recovery
    /// finds counts as durable. The sync at server startup does not cover a store that has failed
    /// since then, for example on a full disk, and is reopened.
    pub(in crate::file) fn sync_found(
        &self,
        numbers: &[u32],
        has_summary: impl Fn(u32) -> bool,
    ) -> StoreResult<()> {
        let mut job = DiskJob::default();
        for &number in numbers {
            if !has_summary(number) {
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

    /// Removes obsolete files of servers before 2.10, and the staged files of interrupted rewrites.
    pub(in crate::file) fn remove_leftovers(&self, blocks: &BlockList, entries: &[DirEntry]) {
        for entry in entries {
            let is_unfinished_rewrite = numbered(&entry.name, ".blk.tmp")
                .is_some_and(|index| blocks.position_of_block(index).is_some());
            let is_old = [".idx", ".fss"].iter().any(|suffix| entry.name.ends_with(suffix))
                && !entry.name.ends_with(SUMMARY_SUFFIX);
            // Nothing reads these files, so a failed removal costs only space.
            if is_unfinished_rewrite || is_old {
                let _ =
                    remove_file_if_exists(self.disk.as_ref(), &self.paths.msgs.join(&entry.name));
            }
        }
    }
}

/// Returns the path of the hard link to a block in the backup directory `place`.
pub(in crate::file) fn kept_path(place: &Path, block: &Block) -> PathBuf {
    place.join(format!("{}.blk", block.index()))
}

/// Whether a block's file starts like a compressed one.
pub(in crate::file) fn file_is_compressed(
    files: &StoreFiles,
    block: &Block,
) -> std::io::Result<bool> {
    let path = files.paths().block(block.index());
    let file = files.disk().open(&path, OpenMode::Read)?;
    let mut start = [0u8; 5];
    if read_full_at(file.as_ref(), &mut start, 0)? < start.len() {
        return Ok(false);
    }
    if let Some(key) = block.file().key() {
        key.apply_keystream(&mut start, 0);
    }
    Ok(compression::is_compressed(&start))
}
