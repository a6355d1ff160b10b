//! Additions to [`crate::store::Store`] for RAFT logs, of which a server may have thousands.

use super::FileStore;
use crate::store::error::StoreResult;
use crate::types::StreamSequence;

impl FileStore {
    /// How far towards `sequence` [`compact`](crate::store::Store::compact) can go by only removing
    /// whole files, without writing tombstones or rewriting a block.
    pub fn start_of_block(&self, sequence: StreamSequence) -> StreamSequence {
        let seq = sequence.get();
        let block = self.blocks.get(self.position_at_or_after(seq));
        match block {
            Some(block) if !block.is_empty() => StreamSequence::new(block.first.seq.min(seq)),
            _ => sequence,
        }
    }

    /// Unlinks the blocks that a compaction has dropped, without the sync that otherwise comes
    /// first. A power loss may bring any of them back, torn: the caller must have what replaces
    /// them durably, and expect that.
    ///
    /// # Errors
    /// A file cannot be removed.
    pub fn unlink_compacted(&mut self) -> StoreResult<()> {
        if self.syncs.job().is_some() || !self.last_is_recorded() {
            return Ok(());
        }
        let dropped = self.syncs.take_compacted();
        self.unlink(dropped)
    }

    /// Removes the files that a completed purge has set aside. A stream's timers do that, but a log
    /// runs none.
    pub fn unlink_purged(&mut self) {
        while self.maintenance.trash {
            self.empty_trash();
        }
    }

    /// Closes the files and gives back the memory of everything that is durable. Both come back
    /// with the next message.
    pub fn rest_until_used(&mut self) {
        self.cache.clear(&mut self.blocks);
    }
}
