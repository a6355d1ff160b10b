//! Background maintenance: compressing and compacting blocks, dropping cached blocks, writing the
//! index file, emptying the trash.

use std::time::Duration;

use super::summary_upkeep::ROOM_TO_WRITE;
use crate::StoreEffect;
use crate::error::StoreResult;
use crate::file::FileStore;
use crate::file::block::Block;
use crate::file::format::compression;
use crate::file::format::files::{disk_error, replace_block};
use crate::file::pending::maintenance_plan::Maintenance;
use jetstream_util::time::Instant;

/// How often the index file is written while the stream changes.
const INDEX_INTERVAL: Duration = Duration::from_secs(120);
/// Above this many subjects or deletes, the periodic write of the index file is skipped.
const MAX_OPTIONAL_ENTRIES: u64 = 1_000_000;
/// A periodic write of the index file is skipped if it would first have to write more than this
/// many tombstones for displaced messages.
const MAX_BURIED: u64 = 100_000;
/// An empty last block larger than this is replaced with a new one.
const IDLE_EMPTY_BLOCK: u64 = 64 << 10;

impl FileStore {
    pub(in crate::file) fn maintenance_deadline(&self) -> Option<Instant> {
        if self.closed || self.failed.is_some() {
            return None;
        }
        if self.maintenance.has_work()
            || self.wanted_key().is_some()
            || !self.maintenance.suspects.is_empty()
        {
            return Some(self.now.steady);
        }
        let index = if self.index.is_stale() {
            Some(self.maintenance.index_deadline.unwrap_or(self.now.steady))
        } else {
            None
        };
        let pass = self.reclaimer.next_pass(self.now.steady).map(|(due, _)| due);
        let summary = self.summary_deadline();
        let (room, remote) = (self.next_room_check(), self.remote_deadline());
        [self.cache.deadline(), index, pass, summary, room, self.lengths.due(), remote]
            .into_iter()
            .flatten()
            .min()
    }

    fn summary_deadline(&self) -> Option<Instant> {
        let Maintenance { summaries, compress, .. } = &self.maintenance;
        let next =
            summaries.next_due(&self.blocks, &self.syncs, &self.index, compress, self.now.steady);
        next.map(|(due, _)| due)
    }

    /// Runs the maintenance that is due. A transient error, such as a full disk, only postpones the
    /// maintenance, because the old files are intact.
    pub(in crate::file) fn run_maintenance(&mut self, now: Instant) -> StoreResult<()> {
        if self.failed.is_none() && self.remote_deadline().is_some_and(|due| due <= now) {
            self.move_blocks();
        }
        match self.maintain_files(now) {
            Err(error) if error.is_passing() && self.failed.is_none() => Ok(()),
            done => done,
        }
    }

    fn maintain_files(&mut self, now: Instant) -> StoreResult<()> {
        let is_leaving =
            |last: &Block| last.cached().loaded().is_some() && self.cache.has_expired(last, now);
        if self.blocks.back().is_some_and(is_leaving) {
            self.cold().index_last_block();
        }
        self.cache.expire(&mut self.blocks, now);
        self.scrub_suspect();
        if self.failed.is_some() {
            return Ok(());
        }

        // Recovery does not read a block that has a summary, so the block's sums are saved first.
        let precedes_summary = || self.summary_deadline().is_some_and(|due| due <= now);
        if self.lengths.due().is_some_and(|due| due <= now || precedes_summary()) {
            self.save_lengths();
        }

        self.yield_summaries()?;
        if let Some(index) = self.wanted_key() {
            self.write_key_ahead(index)?;
        }
        if self.effects.iter().any(|effect| matches!(effect, StoreEffect::ProposeRemoval { .. })) {
            // The stream removes these expired messages next, on a thread that must not wait for
            // the disk.
            self.prepare_request()?;
        }

        if self.maintenance.trash {
            self.maintenance.empty_trash(&self.files);
        }
        match self.retire_empty_last_block() {
            // If no new block can be created, the old one stays in use.
            Err(error) if error.is_passing() && self.failed.is_none() => {}
            retired => retired?,
        }

        if self.index.is_stale() && self.maintenance.index_deadline.is_some_and(|due| due <= now) {
            // This comes before writing the index file, because a rewrite removes the index file.
            self.reclaimer.look_for_garbage(&self.blocks, &self.block_size, self.now.steady);
            if self.files.has_free_bytes(ROOM_TO_WRITE) {
                self.maintenance.summaries.retry();
            }
        }
        self.reclaim(now)?;

        if self.maintenance.has_work() {
            // A block's file is replaced only when all data appended to the file is durable.
            self.sync_now()?;
        }
        if let Some(index) = self.maintenance.compress.pop_first() {
            self.compress_block(index)?;
        }
        self.write_summaries();

        if self.index.is_stale() {
            match self.maintenance.index_deadline {
                None => self.maintenance.index_deadline = Some(now.saturating_add(INDEX_INTERVAL)),
                Some(due) if due <= now => {
                    self.maintenance.index_deadline = Some(now.saturating_add(INDEX_INTERVAL));
                    self.rewrite_marked_blocks()?;
                    self.write_index_if_small()?;
                    // The tombstones that were written for the index may make a rewrite worthwhile.
                    self.reclaimer.look_for_garbage(
                        &self.blocks,
                        &self.block_size,
                        self.now.steady,
                    );
                }
                Some(_) => {}
            }
        }
        Ok(())
    }

    /// Rewrites the blocks with bytes that must go. A remote block is recalled first.
    pub(super) fn rewrite_marked_blocks(&mut self) -> StoreResult<()> {
        let mut lowest = 0;
        while let Some(index) = self.maintenance.erase.range(lowest..).next().copied() {
            match self.blocks.position_of_block(index) {
                Some(position) if self.is_remote(position) => {
                    lowest = index + 1;
                    continue;
                }
                Some(position) => self.rewrite_live(position)?,
                None => {}
            }
            self.maintenance.erase.remove(&index);
        }
        Ok(())
    }

    fn write_index_if_small(&mut self) -> StoreResult<()> {
        let deletes: u64 = self.blocks.iter().map(|block| block.deleted().len()).sum();
        let displaced: u64 = self.blocks.iter().map(|block| block.displaced().len()).sum();
        if self.subjects.len() as u64 > MAX_OPTIONAL_ENTRIES
            || deletes > MAX_OPTIONAL_ENTRIES
            || displaced > MAX_BURIED
        {
            // Without an index file, recovery after a crash reads the blocks. Recovery is then
            // slower, but loses no data.
            return if self.syncs.has_dropped() { self.sync_now().map(drop) } else { Ok(()) };
        }
        self.write_index()
    }

    /// Replaces an empty last block that holds many dead bytes. Otherwise the block would keep
    /// those bytes until it is full.
    fn retire_empty_last_block(&mut self) -> StoreResult<()> {
        let idle = self
            .blocks
            .back()
            .is_some_and(|block| block.is_empty() && block.file().raw_len() > IDLE_EMPTY_BLOCK);
        if idle {
            self.shrink_if_empty_and_full()?;
            self.roll()?;
            self.index.mark_stale();
            self.maintenance.emptied = true;
            self.tidy()?;
        }
        Ok(())
    }

    fn compress_block(&mut self, index: u32) -> StoreResult<()> {
        self.settle_sync()?;
        let Some(position) = self.blocks.position_of_block(index) else { return Ok(()) };
        if position + 1 == self.blocks.len() || self.blocks[position].file().raw_len() < 8 {
            return Ok(());
        }

        let was_loaded = self.blocks[position].is_loaded();
        self.load_block(position)?;
        let block = &mut self.blocks[position];
        let content = block.content()?;
        let Ok(packed) = compression::compress_block(&content) else { return Ok(()) };
        if packed.len() as u64 >= block.file().raw_len() {
            return Ok(());
        }

        self.discard_summaries(&[index])?;
        let path = self.files.paths().block(index);
        let block = &mut self.blocks[position];
        block.file_mut().close();
        let replaced = replace_block(self.files.disk().as_ref(), &path, block.file().key(), packed);
        if let Err(error) = replaced {
            let error = disk_error("write", &path, &error);
            return Err(if error.is_passing() { error } else { self.fail(error) });
        }

        self.syncs.names_changed();
        self.blocks[position].file_mut().learn_packed(true);
        if !was_loaded {
            self.blocks[position].unload();
        }
        Ok(())
    }
}
