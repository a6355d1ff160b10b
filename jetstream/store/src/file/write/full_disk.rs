//! Storing and removing messages on a full or nearly full disk.
//!
//! A message is accepted only if disk space for the message is guaranteed: when space is low, the
//! store asks the file system to reserve the space. Removals need space too, for tombstones. On a
//! full disk, records are erased in place, and a purge unlinks files before its tombstone is
//! durable. The purge unlinks the oldest files first, and never unlinks the only record of the last
//! durable sequence, so a crash leaves merely a partial purge.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use crate::RandomSource;
use crate::error::{StoreError, StoreResult};
use crate::file::FileStore;
use crate::file::block::{Block, Mark};
use crate::file::directory::id_batch::id_of;
use crate::file::format::files::{disk_error, read_block};
use crate::file::format::record::{
    RecordKind, erase_in_place, mark_erased, tombstone_in_place, trailing_checksum,
};
use crate::file::format::scan::{ScanItem, highest, scan_verified};
use crate::file::pending::space_reserve::SpaceReserve;
use jetstream_api::config::StoreCompression;
use jetstream_disk::OpenMode;

/// While the disk has ample free space, the store checks the free space again after this many bytes
/// or nanoseconds.
const UNASKED_BYTES: u64 = 1 << 20;
const UNASKED_TIME: Duration = Duration::from_secs(1);
/// With less free space than this, the first record of a new block may not fit on the disk.
pub(in crate::file) const ROOM_FOR_NEW_BLOCK: u64 = 64 << 10;
/// The space that is reserved for tombstones after each message.
const FOR_TOMBSTONES: u64 = 4 << 10;
/// The space that a compressed store reserves for tombstones, even if free space is ample.
/// Compressed records cannot be erased in place, so every removal needs a tombstone. The space is
/// enough for about 1,900 tombstones.
const FOR_TOMBSTONES_OF_PACKED: u64 = 64 << 10;
/// Bytes that a compressed store may append before it reserves room again.
const UNASKED_BYTES_OF_PACKED: u64 = 256 << 10;

/// What becomes of the content of a record that is erased in place.
pub(in crate::file) enum Content<'a> {
    /// The content stays, and with it the message's id and the position of its source, for which
    /// a full disk has no other place.
    Kept,
    /// Bytes from this source replace the content.
    Overwritten(&'a mut dyn RandomSource),
}

impl FileStore {
    /// Ensures that there is disk space for a message of `len` bytes. Changes nothing if there is
    /// not enough space.
    #[inline]
    pub(in crate::file) fn find_room(&mut self, len: u64) -> StoreResult<()> {
        if len <= self.room.bytes && self.now.steady < self.room.until {
            self.room.bytes -= len;
            return Ok(());
        }
        self.look_for_room(len)
    }

    pub(in crate::file) fn look_for_room(&mut self, len: u64) -> StoreResult<()> {
        if self.files.has_ample_room() {
            let until = self.now.steady.saturating_add(UNASKED_TIME);
            let packs = self.keep_room_for_tombstones(len);
            let bytes = if packs { UNASKED_BYTES_OF_PACKED } else { UNASKED_BYTES };
            self.room = SpaceReserve { bytes, until };
            return Ok(());
        }
        self.room = SpaceReserve::default();
        match self.keep_room(len) {
            Err(StoreError::NoSpace(_))
                if self.syncs.can_unlink_early() && self.unlink_early()? =>
            {
                self.keep_room(len)
            }
            kept => kept,
        }
    }

    /// Returns whether finding space for a message may need to unlink blocks, or to flush before
    /// starting a new block. Neither step is needed directly after a sync.
    #[inline]
    pub(in crate::file) fn finds_room_slowly(&self, len: u64) -> bool {
        let flushes = || {
            !self.last_block_takes(len)
                && self.blocks.back().is_some_and(|it| it.file().pending() > 0)
        };
        len > self.room.bytes
            && (self.syncs.can_unlink_early() || flushes())
            && self.failed.is_none()
            && !self.files.has_ample_room()
    }

    /// See [`Store::try_flush`](crate::Store::try_flush).
    pub(in crate::file) fn flush_if_room(&mut self) -> bool {
        let mut flush = || {
            self.writable()?;
            if self.syncs.has_dropped() && !self.blocks.last_is_recorded(&self.totals) {
                if self.tombstone_waits(self.totals.last.seq, self.totals.last.timestamp) {
                    return self.write_last(false).map(|_| false);
                }
                self.preserve_last_sequence()?;
            }
            self.write_last(false)
        };
        flush().unwrap_or(true) && !self.erasures.is_due()
    }

    /// Reserves space for tombstones, so that messages in compressed blocks can be removed on a
    /// full disk. Returns whether the store has such blocks.
    pub(super) fn keep_room_for_tombstones(&self, len: u64) -> bool {
        if self.compression != StoreCompression::S2 || self.blocks.len() < 2 {
            return false;
        }
        if let Some(block) = self.blocks.back().filter(|block| !block.file().is_sealed())
            && let Some(file) = block.file().handle()
        {
            let ahead = len + UNASKED_BYTES_OF_PACKED + FOR_TOMBSTONES_OF_PACKED;
            // If this fails, it is tried again before a later message is accepted.
            let _ =
                file.reserve(block.file().written(), block.file().pending().saturating_add(ahead));
        }
        true
    }

    /// Reserves space in the last block's file.
    fn keep_room(&mut self, len: u64) -> StoreResult<()> {
        self.roll_if_full(len)?;
        self.settle_purge()?;
        if self.blocks.back().is_some_and(|block| block.file().handle().is_none()) {
            self.syncs.record_new_file(&self.files, &self.blocks);
        }
        let Some(block) = self.blocks.back_mut() else { return Ok(()) };
        let path = self.files.paths().block(block.index());
        let failed = |error: io::Error| disk_error("write", &path, &error);
        block.file_mut().open(self.files.disk().as_ref(), &path).map_err(failed)?;
        let wanted = block.file().pending().saturating_add(len).saturating_add(FOR_TOMBSTONES);
        let Some(file) = block.file().handle() else { return Ok(()) };
        file.reserve(block.file().written(), wanted).map_err(failed)
    }

    /// Records a failure, which can be retried if it is transient.
    pub(super) fn fail_for_now(&mut self, error: StoreError) -> StoreError {
        let can_retry = error.is_passing();
        self.record_failure(error, can_retry)
    }

    pub(in crate::file) fn clear_failure(&mut self) {
        self.failed = Default::default();
        self.erasures = Default::default();
    }

    /// Retries the failed writes, and accepts messages again on success.
    pub(in crate::file) fn write_again(&mut self) -> StoreResult<()> {
        if !self.failed.can_retry() {
            return self.writable();
        }
        if let Some(job) = self.syncs.job() {
            job.try_again();
        }
        let done =
            self.settle_sync().and_then(|()| self.flush_last()).and_then(|()| self.sync_names());
        match &done {
            Ok(()) => self.clear_failure(),
            Err(error) if error.is_passing() => {}
            Err(error) => self.failed.replace_error(error.clone()),
        }
        done
    }

    /// Starts a last block without a file, after `error` prevented the creation of the file. The
    /// file is created when there is space. An encrypted store cannot do this, because it needs a
    /// key file immediately.
    pub(in crate::file) fn start_block_without_file(
        &mut self,
        error: StoreError,
    ) -> StoreResult<()> {
        if !error.is_passing() || self.keys.is_encrypted() {
            return Err(error);
        }
        let last = self.blocks.back().map(|block| block.index().saturating_add(1));
        let index = last.unwrap_or(self.maintenance.next_block_index);
        let block = Block::new(index, self.hash_for_block(index), None, self.totals.last);
        self.blocks.push_back(block);
        self.maintenance.next_block_index = index.saturating_add(1);
        Ok(())
    }

    /// Erases in place the messages removed while writes were failing, which makes the removals
    /// durable before their tombstones.
    pub(in crate::file) fn mark_removed(&mut self) -> StoreResult<()> {
        if !self.erasures.is_due() {
            return Ok(());
        }
        let wanted = self.erasures.take();
        let erased = self.erase_records(&wanted, Content::Kept);
        if erased != Ok(true) {
            self.erasures.put_back(wanted);
        }
        erased.map(drop)
    }

    /// Erases messages in place, and drops their buffered tombstones instead of writing them.
    /// Returns `false` if other records are buffered too, or if a tombstone is needed.
    pub(super) fn erase_instead(&mut self) -> StoreResult<bool> {
        let Some((wanted, waits_alone)) = self.blocks.waiting_tombstones() else {
            return Ok(false);
        };
        if !self.erase_records(&wanted, Content::Kept)? {
            self.erasures.add(wanted);
            return Ok(false);
        }
        if !waits_alone {
            return Ok(false);
        }

        let Some(block) = self.blocks.back_mut() else { return Ok(false) };
        let path = self.files.paths().block(block.index());
        let content = match read_block(
            self.files.disk().as_ref(),
            &path,
            block.file().key(),
            block.file().hash(),
        ) {
            Ok(content) => content.data,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Default::default(),
            Err(error) => return Err(disk_error("read", &path, &error)),
        };

        let (with_pending, in_file) =
            (block.file().highest_seq(), highest(&content, block.file().hash()));
        block.file_mut().learn_highest_seq(in_file);
        let last_is_recorded = self.blocks.last_is_recorded(&self.totals);
        let Some(block) = self.blocks.back_mut() else { return Ok(false) };
        if !last_is_recorded {
            block.file_mut().learn_highest_seq(with_pending);
            return Ok(false);
        }

        block.drop_pending(&content);
        Ok(true)
    }

    /// Erases records in place, which needs no disk space, and syncs. Returns `false` if a block is
    /// compressed or no other record would preserve the last sequence. Some records may already be
    /// erased in that case.
    ///
    /// A power loss can leave such a record torn; recovery then skips it.
    pub(in crate::file) fn erase_records(
        &mut self,
        wanted: &BTreeSet<u64>,
        mut fate: Content<'_>,
    ) -> StoreResult<bool> {
        self.settle_purge()?;
        // The index file still lists these messages.
        self.drop_index_file()?;
        self.sync_names()?;

        let last = self.totals.last;
        let mut others = wanted.clone();
        // Only a durable last sequence must be preserved: a later one was never acknowledged.
        let with_last = last.seq <= self.syncs.durable() && others.remove(&last.seq);
        let mut to_preserve = with_last.then_some(last);
        for position in 0..self.blocks.len() {
            if !self.erase_in_block(position, &others, &mut to_preserve, &mut fate)? {
                return Ok(false);
            }
        }

        if !with_last {
            return Ok(true);
        }
        // The record of the last sequence may be torn while it is overwritten, so a tombstone must
        // preserve the sequence first.
        if to_preserve.is_some() {
            return Ok(false);
        }
        let Some(position) = self.blocks.position_of_last_file(&self.totals) else {
            return Ok(false);
        };
        self.erase_in_block(position, &BTreeSet::from([last.seq]), &mut None, &mut fate)
    }

    /// Implements [`FileStore::erase_records`] for one block. If `to_preserve` is set, the first
    /// erased record is overwritten with a tombstone for that sequence.
    fn erase_in_block(
        &mut self,
        position: usize,
        wanted: &BTreeSet<u64>,
        to_preserve: &mut Option<Mark>,
        fate: &mut Content<'_>,
    ) -> StoreResult<bool> {
        let block = &self.blocks[position];
        let (first, last) = (block.file().first_seq(), block.last().seq);
        if first > last || wanted.range(first..=last).next().is_none() {
            return Ok(true);
        }

        if block.file().is_remote() {
            return Ok(false);
        }

        self.cache.forget_windows_of(block.index());
        let path = self.files.paths().block(block.index());
        let content = match read_block(
            self.files.disk().as_ref(),
            &path,
            block.file().key(),
            block.file().hash(),
        ) {
            Ok(content) if content.compressed => return Ok(false),
            Ok(content) => content.data,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(true),
            Err(error) => return Err(disk_error("read", &path, &error)),
        };

        let (mut places, mut ids) = (Vec::new(), Vec::new());
        let since = self.ids_since();
        scan_verified(&content, block.file().hash(), &mut |item| {
            if let ScanItem::Record(at, record) = item
                && record.kind == RecordKind::Message
                && wanted.contains(&record.seq)
            {
                places.push((at, record.len, record.seq));
                ids.extend(content.get(at..).and_then(|bytes| id_of(record, bytes, since)));
            }
        });
        if places.is_empty() {
            return Ok(true);
        }

        self.ids.keep(ids);
        self.discard_summaries(&[block.index()])?;
        let block = &self.blocks[position];
        let mut content = content.to_vec();
        let erased = (|| {
            let file = self.files.disk().open(&path, OpenMode::ReadWrite)?;
            for (at, len, seq) in places {
                let Some(record) = content.get_mut(at..at + len) else { continue };
                let hash = block.file().hash();
                match (to_preserve.take(), &mut *fate) {
                    (Some(last), _) => tombstone_in_place(record, last.seq, last.timestamp, hash),
                    (None, Content::Kept) => mark_erased(record, hash),
                    (None, Content::Overwritten(filler)) => {
                        erase_in_place(record, len, seq, hash, &mut |bytes| filler.fill(bytes))
                    }
                };
                let mut written = record.to_vec();
                if let Some(key) = block.file().key() {
                    key.apply_keystream(&mut written, at as u64);
                }
                file.write_at(&written, at as u64)?;
            }
            file.sync_data()
        })();
        if let Err(error) = erased {
            return Err(self.fail(disk_error("write", &path, &error)));
        }

        let block = &mut self.blocks[position];
        // A rewrite or a summary of the loaded bytes would bring the messages back.
        block.unload();
        if block.file().pending() == 0 {
            // The last record may have changed.
            block.file_mut().learn_last_checksum(trailing_checksum(&content).unwrap_or_default());
        }
        Ok(true)
    }

    /// Unlinks the files of dropped blocks before the buffered records are durable, to free space
    /// for those records. Returns whether any file was unlinked.
    ///
    /// Only explicitly requested removals may happen this early. A message displaced by a limit
    /// must stay until the message that displaced it is durable.
    pub(in crate::file) fn unlink_early(&mut self) -> StoreResult<bool> {
        self.settle_sync()?;
        if !self.syncs.can_unlink_early() {
            return Ok(false);
        }
        let Some(reporting) =
            self.blocks.iter().rfind(|block| self.files.records_durable(&self.syncs, block))
        else {
            return Ok(false);
        };
        let path = self.files.paths().block(reporting.index());
        let synced =
            self.files.disk().open(&path, OpenMode::ReadWrite).and_then(|file| file.sync_data());
        if let Err(error) = synced {
            return Err(self.fail(disk_error("sync", &path, &error)));
        }
        let dropped = self.syncs.take_early();
        self.unlink(dropped)?;
        self.sync_names()?;
        Ok(true)
    }
}
