//! Additions to [`crate::store::Store`] for RAFT logs, of which a server may have thousands.

use super::FileStore;
use super::point_read::Marks;
use crate::types::StreamSequence;

impl FileStore {
    /// How far towards `sequence` [`compact`](crate::store::Store::compact) can go by only removing whole files,
    /// without writing tombstones or rewriting a block.
    pub fn start_of_block(&self, sequence: StreamSequence) -> StreamSequence {
        let seq = sequence.get();
        let block = self.blocks.get(self.position_at_or_after(seq));
        match block {
            Some(block) if !block.is_empty() => StreamSequence::new(block.first.seq.min(seq)),
            _ => sequence,
        }
    }

    /// Closes the files and gives back the memory of everything that is durable. Both come back
    /// with the next message.
    pub fn rest_until_used(&mut self) {
        for block in &mut self.blocks {
            block.unload();
            if !block.is_unsynced() && block.pending() == 0 {
                block.file = None;
                block.marks = Marks::default();
            }
        }
        self.windows.clear();
        self.spare.clear();
    }
}
