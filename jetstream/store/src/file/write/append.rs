//! The write path: appending records, rolling blocks, flushing.
//!
//! Records are encoded into the last block's tail buffer and written to the block's file in large
//! writes, at the latest when [`FLUSH_THRESHOLD`] bytes are pending. The `sync` module makes the
//! records durable.

use crate::error::{StoreError, StoreResult};
use crate::file::FileStore;
use crate::file::block::Block;
use crate::file::block::spare_tails::FLUSH_THRESHOLD;
use crate::file::format::encryption::AssetKey;
use crate::file::format::files::disk_error;
use crate::file::format::record::{MAX_RECORD_LEN, NewRecord, RecordKind};
use jetstream_api::config::StoreCompression;
use jetstream_disk::is_full;
use std::time::Duration;

/// The maximum number of deleted sequences that skips may accumulate in a block before a new block
/// is started.
const MAX_SKIPS_IN_BLOCK: u64 = 64 << 10;
/// If the clock is set back by more than this, a new block is started.
const MAX_DISORDER_NANOS: i64 = 1_000_000_000;
/// How often a store that is being written checks that its open file has not been unlinked.
const LINK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Which block takes a record.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::file) enum Placement {
    /// The last block, or a new block if the last block is full.
    Anywhere,
    /// The block of the message that was just stored, even if that block is full. This is for the
    /// tombstones that the message causes. A dependent tombstone is valid only in that block, and a
    /// new block could make the caller wait for the sync of a key.
    WithLastMessage,
}

impl FileStore {
    /// Flushes if enough bytes are pending. The messages are stored regardless: a later call reports
    /// a write error, at the latest the sync.
    #[inline]
    pub(in crate::file) fn flush_if_due(&mut self) {
        let is_due = self.blocks.back().is_some_and(|it| it.file().pending() >= FLUSH_THRESHOLD);
        if is_due && self.unit.is_none() {
            let _ = self.flush_last();
        }
    }

    /// Writes a tombstone for a sequence to the last block.
    pub(in crate::file) fn append_tombstone(
        &mut self,
        seq: u64,
        timestamp: i64,
    ) -> StoreResult<()> {
        self.place_tombstone(seq, timestamp, Placement::Anywhere)
    }

    /// Writes a tombstone for a sequence to the block that `placement` names.
    pub(in crate::file) fn place_tombstone(
        &mut self,
        seq: u64,
        timestamp: i64,
        placement: Placement,
    ) -> StoreResult<()> {
        let record = NewRecord::tombstone(seq, timestamp);
        if self.index.repeats_tail(&self.blocks, &record) {
            // The index file records an identical tombstone as the block's last record. Remove the
            // index file, because it would otherwise still look up to date, and recovery would miss
            // the records between the two tombstones.
            self.drop_index_file()?;
            self.sync_names()?;
        }
        self.append_record(&record, placement)?;
        let last = self.blocks.len() - 1;
        if let Some(target) = self.blocks.earlier_block_of(seq, last).map(|block| block.index()) {
            self.reclaimer.pin(self.blocks[last].index(), target, 1);
        }
        Ok(())
    }

    /// Returns whether [`FileStore::append_tombstone`] would wait for a sync.
    pub(super) fn tombstone_waits(&self, seq: u64, timestamp: i64) -> bool {
        let record = NewRecord::tombstone(seq, timestamp);
        self.index.repeats_tail(&self.blocks, &record)
            || (self.maintenance.missing_key(&self.keys, &self.blocks).is_some()
                && !self.last_block_takes(record.encoded_len()))
    }

    /// Encodes a record into the block that `placement` names.
    pub(in crate::file) fn append_record(
        &mut self,
        record: &NewRecord<'_>,
        placement: Placement,
    ) -> StoreResult<()> {
        let len = record.encoded_len();
        if len > MAX_RECORD_LEN as u64 || record.subject.len() > 0xffff {
            return Err(StoreError::MessageTooLarge);
        }

        let stays = (placement == Placement::WithLastMessage || self.unit.is_some())
            && self.blocks.back().is_some_and(|block| !block.file().is_sealed());
        let rolled = if stays { Ok(()) } else { self.roll_if_full(len) };
        match rolled {
            // A removal must persist, so let the last block grow slightly past its size.
            Err(error) if error.is_passing() && record.kind == RecordKind::Tombstone => {
                if self.blocks.back().is_none_or(|block| block.file().is_sealed()) {
                    self.start_block_without_file(error)?;
                }
            }
            rolled => rolled?,
        }

        let block = self.blocks.back_mut().expect("rolling made one");
        if block.append(record, self.cache.spare_tails()).is_none() {
            return Err(StoreError::MessageTooLarge);
        }
        self.cache.record_append(block);
        if block.file().pending() >= 2 * FLUSH_THRESHOLD && self.unit.is_none() {
            // The record is buffered regardless and must be accounted for. The next call reports
            // the error.
            let _ = self.flush_last();
        }
        Ok(())
    }

    /// Starts a new last block if a record of `len` bytes does not fit into the current last block.
    pub(in crate::file) fn roll_if_full(&mut self, len: u64) -> StoreResult<()> {
        if !self.last_block_takes(len) {
            self.roll()?;
            self.block_size.adapt(&self.blocks, self.now.steady);
        }
        Ok(())
    }

    /// Starts a new last block if the clock was set back. A search by time assumes that a block's
    /// last timestamp is its latest, but assumes no order between blocks.
    pub(in crate::file) fn roll_if_earlier(&mut self, timestamp: i64) -> StoreResult<()> {
        let is_earlier = self.blocks.back().is_some_and(|block| {
            !block.is_empty()
                && block.last().timestamp.saturating_sub(timestamp) > MAX_DISORDER_NANOS
        });
        if is_earlier && self.unit.is_none() { self.roll_early() } else { Ok(()) }
    }

    /// Starts a new last block although the last block is not full. No caller can foresee that, so
    /// this waits for the sync that [must come first](FileStore::must_sync_before).
    pub(in crate::file) fn roll_early(&mut self) -> StoreResult<()> {
        if self.config.resumes_from_last_message()
            && self.blocks.back().is_some_and(|last| !self.syncs.is_durable(last))
        {
            self.sync_now()?;
        }
        self.roll()
    }

    /// Returns whether a record of `len` bytes goes into the last block. A full block that [must be
    /// synced first](FileStore::must_sync_before) may grow by up to an eighth, to hold tombstones
    /// and the header that a source adds after that check.
    pub(in crate::file) fn last_block_takes(&self, len: u64) -> bool {
        self.blocks.back().is_some_and(|block| {
            fits(block, len, self.block_size.get())
                || (self.must_sync_before(len)
                    && fits(block, len, self.block_size.get() + self.block_size.get() / 8))
        })
    }

    /// Returns whether a record of that length must wait until the preceding block is durable. A
    /// power loss can keep any subset of the unsynced files, and recovery cannot tell a gap between
    /// two blocks from removed messages.
    pub(in crate::file) fn must_sync_before(&self, len: u64) -> bool {
        if !self.config.resumes_from_last_message() {
            return false;
        }
        let mut blocks = self.blocks.iter().rev().peekable();
        blocks.next_if(|last| fits(last, len, self.block_size.get()));
        blocks.next().is_some_and(|preceding| !self.syncs.is_durable(preceding))
    }

    /// Like [`FileStore::must_sync_before`], for a mirror that skips `count` sequences.
    pub(in crate::file) fn must_sync_before_skip(&self, count: u64) -> bool {
        let must_sync = |last: &Block| !fits_skips(last, count) && !self.syncs.is_durable(last);
        self.failed.is_none() && self.blocks.back().is_some_and(must_sync)
    }

    /// Starts a new last block.
    pub(in crate::file) fn roll(&mut self) -> StoreResult<()> {
        self.flush_last()?;
        let index = match self.blocks.back() {
            None => self.maintenance.next_block_index,
            Some(block) => block.index().checked_add(1).ok_or(StoreError::NoMessageBlock)?,
        };
        let block = self.create_block(index)?;

        if let Some(old) = self.blocks.back_mut() {
            self.syncs.close_block(old);
            self.maintenance.summaries.close_block(old.index());
            if self.compression == StoreCompression::S2 && old.file().raw_len() >= 8 {
                self.maintenance.compress.insert(old.index());
            }
            if old.is_empty() {
                self.maintenance.emptied = true;
            } else {
                self.reclaimer.consider(old);
            }
        }

        self.blocks.push_back(block);
        // Keep as many recent blocks loaded as fit, for readers that follow the writer.
        let last = self.blocks.len() - 1;
        self.cache.shrink(&mut self.blocks, last, self.now.steady);
        self.syncs.add_block(index);
        self.maintenance.next_block_index = index.saturating_add(1);
        self.keep_room_for_tombstones(0);
        Ok(())
    }

    /// Creates the files of a new block.
    fn create_block(&mut self, index: u32) -> StoreResult<Block> {
        self.settle_purge()?;
        let dir = self.files.paths().msgs.clone();
        let ahead = self.maintenance.next_key.take().filter(|next| next.index == index);
        self.create_block_in(&dir, index, "blk", ahead.and_then(|next| next.key))
            // A transient error has changed nothing, so the store does not fail.
            .map_err(|error| if error.is_passing() { error } else { self.fail(error) })
    }

    /// Creates the files of a new block in `dir`. The block's file name ends with `suffix`. `key`
    /// is the block's key if its key file exists already.
    pub(in crate::file) fn create_block_in(
        &mut self,
        dir: &std::path::Path,
        index: u32,
        suffix: &str,
        key: Option<AssetKey>,
    ) -> StoreResult<Block> {
        let key = match key {
            None => self.keys.create_key_in(
                &self.files,
                &mut self.syncs,
                &self.config.name,
                dir,
                index,
            )?,
            key => key,
        };
        let path = dir.join(format!("{index}.{suffix}"));
        let mut block = Block::new(index, self.hash_for_block(index), key, self.totals.last);
        match block.file_mut().create(self.files.disk().as_ref(), &path) {
            Ok(()) => {}
            Err(error) => {
                return Err(match disk_error("create", &path, &error) {
                    denied @ StoreError::PermissionDenied(_) => denied,
                    passing if passing.is_passing() => passing,
                    other => StoreError::Io(format!("Error creating msg block file: {other}")),
                });
            }
        }
        Ok(block)
    }

    /// Writes the last block's buffered bytes to its file.
    pub(in crate::file) fn flush_last(&mut self) -> StoreResult<()> {
        self.write_last(true).map(drop)
    }

    /// Writes the last block's buffered bytes to its file. If the disk is full, frees space, which
    /// is slow, or returns `false` if `makes_room` is not set.
    pub(super) fn write_last(&mut self, makes_room: bool) -> StoreResult<bool> {
        let Some(block) = self.blocks.back() else { return Ok(true) };
        if block.file().pending() == 0 {
            return Ok(true);
        }

        if block.file().handle().is_none() {
            self.settle_purge()?;
            self.syncs.record_new_file(&self.files, &self.blocks);
        }
        self.check_linked()?;
        self.lengths.changed(self.blocks.len(), self.now.steady);

        let Some(block) = self.blocks.back_mut() else { return Ok(true) };
        self.cache.record_write(block, self.now.steady);
        let path = self.files.paths().block(block.index());
        let mut written = block.write_pending(self.files.disk().as_ref(), &path);
        if written.as_ref().is_err_and(is_full) && !makes_room {
            return Ok(false);
        }
        if written.as_ref().is_err_and(is_full) && self.unlink_early()? {
            let block = self.blocks.back_mut().expect("the last block is never dropped");
            written = block.write_pending(self.files.disk().as_ref(), &path);
        }

        if written.as_ref().is_err_and(is_full) && self.erase_instead()? {
            return Ok(true);
        }
        written.map_err(|error| self.fail_for_now(disk_error("write", &path, &error)))?;

        if let Some(block) = self.blocks.back_mut() {
            block.file_mut().close_if_transient();
        }
        Ok(true)
    }

    /// Fails the store if another process has deleted its last block. Without this check, writes
    /// and syncs of the open file would continue to succeed.
    fn check_linked(&mut self) -> StoreResult<()> {
        if self.now.steady.saturating_since(self.link_checked_at) < LINK_CHECK_INTERVAL {
            return Ok(());
        }
        self.link_checked_at = self.now.steady;

        let is_unlinked = |block: &&Block| block.file().handle().is_some_and(|it| it.is_unlinked());
        let Some(block) = self.blocks.back().filter(is_unlinked) else { return Ok(()) };
        let path = self.files.paths().block(block.index());
        // The file is not necessarily deleted: some file systems do not count links, and a purge
        // moves its block into place only when the purge ends.
        if self.syncs.is_purging() || self.files.has_file(&path) != Ok(false) {
            return Ok(());
        }
        let error = std::io::Error::other("the file was deleted while in use");
        Err(self.fail(disk_error("write", &path, &error)))
    }

    /// Removes the index file, which is about to become stale.
    pub(in crate::file) fn drop_index_file(&mut self) -> StoreResult<()> {
        if self.index.is_on_disk() {
            let path = self.files.paths().index_db();
            self.remove_file(&path)?;
            self.index.removed();
            self.syncs.names_changed();
        }
        Ok(())
    }

    /// Writes a tombstone for the stream's last sequence unless a remaining block records it.
    /// Otherwise, unlinking the dropped blocks could cause sequences to be reused after a restart.
    pub(super) fn preserve_last_sequence(&mut self) -> StoreResult<()> {
        if self.blocks.last_is_recorded(&self.totals) {
            return Ok(());
        }
        self.append_tombstone(self.totals.last.seq, self.totals.last.timestamp)
    }
}

/// Returns whether a record of `len` bytes can be appended to a block of at most `size` bytes.
fn fits(block: &Block, len: u64, size: u64) -> bool {
    !block.file().is_sealed()
        && (block.file().raw_len() == 0 || block.file().raw_len() + len <= size)
}

/// Returns whether a block can take `count` more skipped sequences.
pub(in crate::file) fn fits_skips(block: &Block, count: u64) -> bool {
    block.is_empty() || block.deleted().len().saturating_add(count) <= MAX_SKIPS_IN_BLOCK
}
