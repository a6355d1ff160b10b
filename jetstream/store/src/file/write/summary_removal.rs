//! Removing the summary of a block before the block changes. The `summaries` module has the rules.

use crate::error::StoreResult;
use crate::file::FileStore;
use crate::file::block::block_scan::Tombstone;
use crate::file::format::files::disk_error;
use jetstream_disk::remove_file_if_exists;

impl FileStore {
    /// Removes the summary of a block that has lost messages, so that recovery detects the
    /// corruption. A summary that lists tombstones may hold their only copy, and stays until the
    /// block is rewritten.
    pub(in crate::file) fn retire_summary(&mut self, position: usize) -> StoreResult<()> {
        let index = self.blocks[position].index();
        if self.maintenance.summaries.has(index)
            && !self.source().listed_tombstones(&self.blocks[position])?.is_empty()
        {
            self.maintenance.erase.insert(index);
            return Ok(());
        }
        self.discard_summaries(&[index])
    }

    /// Durably writes new copies of the tombstones for earlier blocks that a block's summary lists.
    pub(in crate::file) fn repeat_tombstones(&mut self, position: usize) -> StoreResult<()> {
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
    pub(in crate::file) fn discard_summaries(&mut self, blocks: &[u32]) -> StoreResult<()> {
        for &index in blocks {
            self.maintenance.summaries.evict(index);
            self.maintenance.remote.iter_mut().for_each(|remote| remote.block_changes(index));
            if let Some(position) = self.blocks.position_of_block(index) {
                self.blocks[position].cached_mut().forget_summary();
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
}
