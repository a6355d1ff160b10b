//! When a store loads, writes and removes the summaries of its blocks. The `summaries` module has
//! the rules and the state.

use super::FileStore;
use super::block_scan::Tombstone;
use super::files::disk_error;
use super::lookup::LOADED_DISCOUNT;
use super::maintenance::Maintenance;
use super::summaries::SummaryWriter;
use crate::error::{StoreError, StoreResult};
use jetstream_disk::remove_file_if_exists;

/// The maximum number of blocks that one tick summarises before the store is returned to the
/// stream.
const BLOCKS_PER_TICK: usize = 4;
/// With less free disk space, summaries are removed. A clustered server needs 96 MiB for its
/// reserve.
const ROOM_TO_KEEP: u64 = 128 << 20;
/// With less free disk space, no summary is written. The margin prevents a removed summary from
/// being written again immediately.
pub(super) const ROOM_TO_WRITE: u64 = ROOM_TO_KEEP + (64 << 20);
/// How often an idle store checks the free disk space, which other streams may use up.
const ROOM_CHECK_NANOS: i64 = 10_000_000_000;
/// The summary of a smaller block is not removed for lack of disk space, because removing it frees
/// too little.
const MIN_YIELDING_BLOCK_BYTES: u64 = 1 << 20;
/// The maximum numbers of summaries that are removed per fsync and per tick.
const REMOVALS_PER_SYNC: usize = 8;
const REMOVALS_PER_TICK: usize = 256;

impl FileStore {
    /// Ensures that `Block::outline` works for all live messages of a block. Loads the block
    /// itself only if the block has no valid table.
    pub(super) fn load_outlines(&mut self, position: usize) -> StoreResult<()> {
        let block = self.blocks.get(position).ok_or(StoreError::NoMessageBlock)?;
        if block.table.is_none() {
            if block.is_loaded() || !self.maintenance.summaries.is_available(block.index) {
                return self.load_block(position);
            }
            self.meter.spend_slowly(block.raw_len / LOADED_DISCOUNT)?;
            let summary = self.source().summary_unless_loaded(block);
            let table =
                summary.as_ref().and_then(|summary| self.source().read_table(summary, block));
            let Some((summary, table)) = summary.zip(table) else {
                return self.load_block(position);
            };

            let block = &mut self.blocks[position];
            block.table = Some(Box::new(table));
            block.marks = summary.into_marks();
            self.cache.arm(self.now);
            self.cache.shrink(&mut self.blocks, position, self.now);
        }
        self.cache.record_read(&mut self.blocks[position], self.now);
        Ok(())
    }

    /// Removes the summaries that recovery has not used. These summaries may be the only evidence
    /// of a loss or a removal. The caller must therefore write `lost.db` first, and this method
    /// first syncs the new tombstones.
    pub(super) fn discard_unused_summaries(&mut self, unused: &[u32]) -> StoreResult<()> {
        if unused.is_empty() {
            return Ok(());
        }
        if let Err(error) = self.sync_now()
            && !error.is_passing()
        {
            return Err(error);
        }

        self.discard_summaries(unused)?;
        for index in unused {
            if self.blocks.position_of_block(*index).is_none() {
                self.remove_file(&self.files.paths().block_key(*index))?;
            }
        }
        Ok(())
    }

    /// Removes the summary of a block that has lost messages, so that recovery detects the
    /// corruption. A summary that lists tombstones may hold their only copy, and stays until the
    /// block is rewritten.
    pub(super) fn retire_summary(&mut self, position: usize) -> StoreResult<()> {
        let index = self.blocks[position].index;
        if self.maintenance.summaries.has(index)
            && !self.source().listed_tombstones(&self.blocks[position])?.is_empty()
        {
            self.maintenance.erase.insert(index);
            return Ok(());
        }
        self.discard_summaries(&[index])
    }

    /// Durably writes new copies of the tombstones for earlier blocks that a block's summary lists.
    pub(super) fn repeat_tombstones(&mut self, position: usize) -> StoreResult<()> {
        let tombstones = self.source().listed_tombstones(&self.blocks[position])?;
        if tombstones.is_empty() {
            return Ok(());
        }

        for Tombstone { seq, timestamp, .. } in tombstones {
            if self.blocks.earlier_block_of(seq, position).is_some_and(|block| !block.is_live(seq))
            {
                self.append_tombstone(seq, timestamp)?;
            }
        }
        self.sync_now().map(drop)
    }

    /// Durably removes the summaries of these blocks. Call this before their files change.
    pub(super) fn discard_summaries(&mut self, blocks: &[u32]) -> StoreResult<()> {
        for &index in blocks {
            self.maintenance.summaries.evict(index);
            if let Some(position) = self.blocks.position_of_block(index) {
                self.blocks[position].table = None;
                self.blocks[position].search.reset();
            }
        }

        let summaries = &self.maintenance.summaries;
        let present = Vec::from_iter(blocks.iter().copied().filter(|index| summaries.has(*index)));
        if present.is_empty() {
            return Ok(());
        }

        let remove = |index: &u32| {
            remove_file_if_exists(self.files.disk().as_ref(), &self.files.paths().summary(*index))
        };
        let removed = present.iter().try_for_each(|index| remove(index).map(drop));
        if let Err(error) =
            removed.and_then(|()| self.files.disk().sync_dir(&self.files.paths().msgs))
        {
            let error = disk_error("remove a summary from", &self.files.paths().msgs, &error);
            return Err(if error.is_passing() { error } else { self.fail(error) });
        }

        self.maintenance.summaries.record_removed(&present);
        Ok(())
    }

    /// Returns the deadline for the next call of [`FileStore::yield_summaries`], if the store has
    /// summaries that could be removed.
    pub(super) fn next_room_check(&self) -> Option<i64> {
        let can_yield = !self.is_log
            && self.block_size.get() >= MIN_YIELDING_BLOCK_BYTES
            && self.maintenance.summaries.has_any();
        can_yield.then(|| self.now.saturating_add(ROOM_CHECK_NANOS))
    }

    /// Removes the oldest summaries while the disk is nearly full. No storage limit counts
    /// summaries, so they must not take the space that the limits leave to messages.
    pub(super) fn yield_summaries(&mut self) -> StoreResult<()> {
        let maintenance = &self.maintenance;
        // A summary may be the only evidence of what a corrupt block has lost.
        let may_be_corrupt = !maintenance.suspects.is_empty()
            || !maintenance.erase.is_empty()
            || self.lost.awaiting_repair().is_some();
        if !maintenance.summaries.has_any()
            || may_be_corrupt
            || self.files.has_free_bytes(ROOM_TO_KEEP)
        {
            return Ok(());
        }

        let large = self.blocks.iter().filter(|block| block.raw_len >= MIN_YIELDING_BLOCK_BYTES);
        let present = large.map(|block| block.index).filter(|it| maintenance.summaries.has(*it));
        let oldest = Vec::from_iter(present.take(REMOVALS_PER_TICK));
        for blocks in oldest.chunks(REMOVALS_PER_SYNC) {
            self.discard_summaries(blocks)?;
            if self.files.has_free_bytes(ROOM_TO_KEEP) {
                break;
            }
        }
        Ok(())
    }

    /// Writes the summaries that are due. The next recovery scans any block that gets no summary.
    pub(super) fn write_summaries(&mut self) {
        self.maintenance.summaries.start_tick(self.now);

        let mut buffer = Vec::new();
        for _ in 0..BLOCKS_PER_TICK {
            let due = self
                .maintenance
                .summaries
                .next_due(
                    &self.blocks,
                    &self.syncs,
                    &self.index,
                    &self.maintenance.compress,
                    self.now,
                )
                .filter(|(due, _)| *due <= self.now);
            if self.failed.is_some() {
                return;
            }
            let Some((_, position)) = due else { return };

            let index = self.blocks[position].index;
            let is_of_backlog = self.maintenance.summaries.dequeue(index);

            // The last free disk space is reserved for messages.
            if self.files.has_free_bytes(ROOM_TO_WRITE) {
                self.write_summary(position, &mut buffer);
            } else {
                self.maintenance.summaries.postpone(index);
            }

            if is_of_backlog {
                self.maintenance.summaries.pause_backlog();
                return;
            }
        }
    }

    /// Writes the summary of one block, and keeps the block's new index in memory if the stream
    /// exceeds its cache. After an error, logs a warning and postpones the summary.
    fn write_summary(&mut self, position: usize, buffer: &mut Vec<u8>) {
        let block = &self.blocks[position];
        let number = block.index;
        let Maintenance { summaries, suspects, .. } = &mut self.maintenance;
        let mut writer = SummaryWriter::new(
            &self.files,
            &mut self.keys,
            summaries,
            suspects,
            &self.config.name,
            self.is_log,
        );
        match writer.write(block, buffer) {
            Ok(None) => {}
            Ok(Some(index)) => {
                self.blocks[position].search.reset();
                if !self.cache.fits(&self.blocks) {
                    self.cold().keep_index(position, index);
                }
            }
            Err(error) => {
                summaries.postpone(number);
                self.effects
                    .warn(format!("Could not write the summary of block {number}: {error}"));
            }
        }
    }
}
