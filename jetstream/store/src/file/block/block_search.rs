//! The index and the recent matches that a block keeps in memory for searches.

use std::collections::VecDeque;
use std::sync::Arc;

use super::block_index::BlockIndex;
use crate::filter::SubjectFilter;
use jetstream_util::meter::Charge;

/// The number of filters whose matches a block keeps.
pub(in crate::file) const MAX_RECENT: usize = 8;

/// An index that is charged to its store and to the server's memory budget until it is dropped.
#[derive(Debug)]
pub(in crate::file) struct ResidentIndex {
    pub(in crate::file) index: Arc<BlockIndex>,
    pub(in crate::file) _charges: [Charge; 2],
}

/// The sequences of the messages in a block that match a filter. Some may have been removed since.
#[derive(Debug)]
pub(in crate::file) struct Matches {
    pub(in crate::file) filter: SubjectFilter,
    pub(in crate::file) sequences: VecDeque<u64>,
    /// The last sequence that has been searched.
    pub(in crate::file) through: u64,
}

/// The state that a block keeps in memory for searches. Any change to the block's records, except
/// an append, resets the state.
#[derive(Debug, Default)]
pub(in crate::file) struct BlockSearch {
    /// The index stays in memory when the block is unloaded, because each search checks many
    /// blocks.
    pub(in crate::file) resident: Option<ResidentIndex>,
    /// The summary file has no valid index.
    pub(in crate::file) is_rejected: bool,
    /// The matches of the latest filters, most recent first, so that a consumer reads them once.
    pub(in crate::file) recent: Vec<Matches>,
    /// The accumulated cost of expensive searches and of read windows since the block was unloaded.
    /// The block is loaded once this cost exceeds the cost of loading the block.
    pub spent: u64,
}

impl BlockSearch {
    /// Forgets the index and the matches, because the block's records change.
    pub(in crate::file) fn reset(&mut self) {
        *self = BlockSearch::default();
    }

    /// Frees the matches, which are evicted like the bytes of the block.
    pub(super) fn forget_matches(&mut self) {
        self.recent = Vec::new();
        self.spent = 0;
    }

    pub(super) fn has_matches(&self) -> bool {
        !self.recent.is_empty()
    }

    /// The bytes of memory that the matches take.
    pub(super) fn match_bytes(&self) -> usize {
        let filter_len = |filter: &SubjectFilter| filter.as_subject().map_or(0, <[u8]>::len);
        let entries = self.recent.iter();
        entries
            .map(|it| size_of_val(it) + filter_len(&it.filter) + it.sequences.capacity() * 8)
            .sum()
    }

    pub(in crate::file) fn index(&self) -> Option<&Arc<BlockIndex>> {
        self.resident.as_ref().map(|resident| &resident.index)
    }
}
