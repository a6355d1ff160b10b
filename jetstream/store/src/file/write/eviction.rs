//! A store's part in an eviction round of the memory budget, which may write buffered records.

use crate::file::FileStore;

impl FileStore {
    /// Implements [`crate::Store::release_memory`].
    pub(in crate::file) fn release_for_round(&mut self) {
        self.cold().release_directories();
        self.cache.count(&self.blocks);
        let (allowance, spared) = self.cache.plan_release(self.is_log);
        let keep = spared.and_then(|index| self.blocks.position_of_block(index));
        self.release_to(allowance, keep);
    }

    /// Frees cached bytes until `allowance` bytes and the block at position `keep` are left.
    pub(in crate::file) fn release_to(&mut self, allowance: u64, keep: Option<usize>) {
        // Until a purge is durable, reading its block again would have to wait for the sync.
        let is_settled = !self.closed && self.failed.is_none() && !self.syncs.is_purging();
        if !is_settled || !self.cache.holds_more_than(allowance) {
            return;
        }

        // A RAFT log writes only in its jobs. A stream replica may buffer records for a long time.
        if !self.is_log {
            // If the write fails, the records stay in memory, and the next message or sync reports
            // the error.
            let _ = self.write_last(false);
        }
        self.cache.release(&mut self.blocks, keep, allowance, self.now.steady);
    }
}
