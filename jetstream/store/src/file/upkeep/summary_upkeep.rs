//! When a store loads, writes and removes the summaries of its blocks. The `summaries` module has
//! the rules and the state.

use crate::error::StoreResult;
use crate::file::FileStore;
use crate::file::pending::maintenance_plan::Maintenance;
use crate::file::summary::summaries::SummaryWriter;
use jetstream_util::time::Instant;
use std::time::Duration;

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
const ROOM_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The summary of a smaller block is not removed for lack of disk space, because removing it frees
/// too little.
const MIN_YIELDING_BLOCK_BYTES: u64 = 1 << 20;
/// The maximum numbers of summaries that are removed per fsync and per tick.
const REMOVALS_PER_SYNC: usize = 8;
const REMOVALS_PER_TICK: usize = 256;

impl FileStore {
    /// Removes the summaries that recovery has not used. These summaries may be the only evidence
    /// of a loss or a removal. The caller must therefore write `lost.db` first, and this method
    /// first syncs the new tombstones.
    pub(in crate::file) fn discard_unused_summaries(&mut self, unused: &[u32]) -> StoreResult<()> {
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

    /// Returns the deadline for the next call of [`FileStore::yield_summaries`], if the store has
    /// summaries that could be removed.
    pub(super) fn next_room_check(&self) -> Option<Instant> {
        let can_yield = !self.is_log
            && self.block_size.get() >= MIN_YIELDING_BLOCK_BYTES
            && self.maintenance.summaries.has_any()
            && !self.needs_summaries();
        can_yield.then(|| self.now.steady.saturating_add(ROOM_CHECK_INTERVAL))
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
            || self.needs_summaries()
            || self.files.has_free_bytes(ROOM_TO_KEEP)
        {
            return Ok(());
        }

        let large =
            self.blocks.iter().filter(|block| block.file().raw_len() >= MIN_YIELDING_BLOCK_BYTES);
        let present = large.map(|block| block.index()).filter(|it| maintenance.summaries.has(*it));
        let oldest = Vec::from_iter(present.take(REMOVALS_PER_TICK));
        for blocks in oldest.chunks(REMOVALS_PER_SYNC) {
            self.discard_summaries(blocks)?;
            if self.files.has_free_bytes(ROOM_TO_KEEP) {
                break;
            }
        }
        Ok(())
    }

    /// Whether the summaries stand in for remote blocks, or let blocks leave a full disk.
    fn needs_summaries(&self) -> bool {
        self.maintenance.remote.as_ref().is_some_and(|remote| remote.record.is_some())
    }

    /// Writes the summary of a closed and durable block, unless it has a complete one. Returns
    /// whether the block has one now.
    pub(super) fn ensure_summary(&mut self, position: usize) -> bool {
        let index = self.blocks[position].index();
        if !self.source().has_complete_summary(&self.blocks[position]) {
            self.maintenance.summaries.dequeue(index);
            self.write_summary(position, &mut Vec::new());
            return self.source().has_complete_summary(&self.blocks[position]);
        }
        // A summary must not be written again while it stands in for its block.
        self.maintenance.summaries.dequeue(index);
        true
    }

    /// Writes the summaries that are due. The next recovery scans any block that gets no summary.
    pub(super) fn write_summaries(&mut self) {
        self.maintenance.summaries.start_tick(self.now.steady);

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
                    self.now.steady,
                )
                .filter(|(due, _)| *due <= self.now.steady);
            if self.failed.is_some() {
                return;
            }
            let Some((_, position)) = due else { return };

            let index = self.blocks[position].index();
            let is_of_backlog = self.maintenance.summaries.dequeue(index);

            // The last free disk space is reserved for messages.
            if self.is_remote(position) {
                self.remote_state().suspect(index);
            } else if self.files.has_free_bytes(ROOM_TO_WRITE) {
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
        let number = block.index();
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
                self.blocks[position].cached_mut().search_mut().reset();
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
