//! The state of a store's index files.
//!
//! Invariant: the state has the last checksum of the index file on the disk, and of each older
//! index file that a crash may bring back. A record with such a checksum must not be written again:
//! recovery would mistake the record for the end of the block that the index describes.

use crate::file::contents::block_list::BlockList;
use crate::file::format::record::{Checksum, NewRecord};

/// Whether a store's index file exists and is current, and the checksum of the last record that
/// each recent index file covers.
#[derive(Debug, Default)]
pub(in crate::file) struct IndexState {
    is_on_disk: bool,
    /// For each index file, oldest first, the checksum of the last record that the file covers.
    tails: Vec<Checksum>,
    is_stale: bool,
    /// The store was opened from a current index of a Go server or of version 0.1.0.
    pub(in crate::file) was_foreign: bool,
}

impl IndexState {
    pub(in crate::file) fn is_on_disk(&self) -> bool {
        self.is_on_disk
    }

    /// Whether the store has changed since the file was written.
    pub(in crate::file) fn is_stale(&self) -> bool {
        self.is_stale
    }

    pub(in crate::file) fn mark_stale(&mut self) {
        self.is_stale = true;
    }

    /// For each index file, the checksum of the last record that the file covers.
    #[cfg(test)]
    pub(super) fn tails(&self) -> &[Checksum] {
        &self.tails
    }

    /// Records the last checksum of an index file that was read or is about to be written.
    pub(in crate::file) fn add_tail(&mut self, tail: Checksum) {
        self.tails.push(tail);
    }

    pub(in crate::file) fn found(&mut self) {
        self.is_on_disk = true;
    }

    pub(in crate::file) fn written(&mut self) {
        self.is_on_disk = true;
        self.is_stale = false;
    }

    pub(in crate::file) fn removed(&mut self) {
        self.is_stale |= std::mem::take(&mut self.is_on_disk);
    }

    /// How many removed or replaced files a crash could bring back before the next directory sync.
    pub(in crate::file) fn replaced(&self) -> usize {
        self.tails.len().saturating_sub(usize::from(self.is_on_disk))
    }

    /// Forgets the old files after a directory sync. `replaced` is the value of
    /// [`replaced`](Self::replaced) when the sync started.
    pub(in crate::file) fn forget(&mut self, replaced: usize) {
        self.tails.drain(..replaced.min(self.tails.len()));
    }

    /// Whether `record` is identical to the record that an index file names as the end of the last
    /// block. Only tombstones can be written twice.
    pub(in crate::file) fn repeats_tail(&self, blocks: &BlockList, record: &NewRecord<'_>) -> bool {
        if self.tails.is_empty() {
            return false;
        }
        let Some(block) = blocks.back() else { return false };
        let encoded = record.encode(&mut Vec::new(), block.file().hash());
        encoded.is_some_and(|checksum| self.tails.contains(&checksum))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_index_tail_checksum_is_kept_until_a_sync_that_began_after_the_index_was_removed() {
        let mut index = IndexState::default();
        for tail in [[1; 8], [2; 8]] {
            index.add_tail(tail);
            index.written();
        }
        let at_start = index.replaced();
        index.removed();
        index.forget(at_start);
        assert!(index.tails() == [[2; 8]] && index.is_stale());
        index.forget(index.replaced());
        assert!(index.tails().is_empty());
    }
}
