//! The index and the recent matches that a block keeps in memory for searches.

use std::collections::VecDeque;
use std::sync::Arc;

use super::Block;
use super::block_index::BlockIndex;
use super::marks::WINDOW;
use crate::filter::SubjectFilter;
use jetstream_util::meter::Charge;

/// The number of filters whose matches a block keeps.
const MAX_RECENT: usize = 8;

/// A reader reads a whole window instead of single records if the window would hold this many
/// further matches.
const MATCHES_PER_WINDOW: usize = 8;

/// An index that is charged to its store and to the server's memory budget until it is dropped.
#[derive(Debug)]
struct ResidentIndex {
    index: Arc<BlockIndex>,
    _charges: [Charge; 2],
}

/// The sequences of the messages in a block that match a filter. Some may have been removed since.
#[derive(Debug)]
struct Matches {
    filter: SubjectFilter,
    sequences: VecDeque<u64>,
    /// The last sequence that has been searched.
    through: u64,
}

/// The state that a block keeps in memory for searches. Any change to the block's records, except
/// an append, resets the state.
#[derive(Debug, Default)]
pub(in crate::file) struct BlockSearch {
    /// The index stays in memory when the block is unloaded, because each search checks many
    /// blocks.
    resident: Option<ResidentIndex>,
    /// The summary file has no valid index.
    is_rejected: bool,
    /// The matches of the latest filters, most recent first, so that a consumer reads them once.
    recent: Vec<Matches>,
    /// The accumulated cost of expensive searches and of read windows since the block was unloaded.
    /// The block is loaded once this cost exceeds the cost of loading the block.
    spent: u64,
}

impl BlockSearch {
    /// Forgets the index and the matches, because the block's records change.
    pub(in crate::file) fn reset(&mut self) {
        *self = BlockSearch::default();
    }

    /// Forgets the index and the matches, and records that the summary file has no valid index.
    #[inline]
    pub(in crate::file) fn reject_index(&mut self) {
        *self = BlockSearch { is_rejected: true, ..BlockSearch::default() };
    }

    /// Whether the summary file is known to have no valid index.
    #[inline]
    pub(in crate::file) fn is_rejected(&self) -> bool {
        self.is_rejected
    }

    /// Keeps `index` in memory, which stays charged to `charges` until it is forgotten.
    pub(in crate::file) fn keep_index(&mut self, index: Arc<BlockIndex>, mut charges: [Charge; 2]) {
        charges.iter_mut().for_each(|charge| charge.set(index.memory() as u64));
        self.resident = Some(ResidentIndex { index, _charges: charges });
    }

    /// Frees the index.
    #[inline]
    pub(in crate::file) fn forget_index(&mut self) {
        self.resident = None;
    }

    /// Keeps the matches of `filter` up to the sequence `through` as the most recent matches.
    #[inline]
    pub(in crate::file) fn keep_matches(
        &mut self,
        filter: &SubjectFilter,
        found: Vec<u64>,
        through: u64,
    ) {
        self.recent.truncate(MAX_RECENT - 1);
        self.recent.insert(0, Matches { filter: filter.clone(), sequences: found.into(), through });
    }

    /// The last sequence that the most recent matches cover.
    #[inline]
    pub(in crate::file) fn searched_through(&self) -> Option<u64> {
        self.recent.first().map(|matches| matches.through)
    }

    /// Adds the newer matches up to the sequence `through` to the most recent matches.
    #[inline]
    pub(in crate::file) fn extend_matches(&mut self, found: Vec<u64>, through: u64) {
        if let Some(matches) = self.recent.first_mut() {
            matches.sequences.extend(found);
            matches.through = through;
        }
    }

    /// Whether the matches of another filter would displace those of an earlier filter.
    #[inline]
    pub(in crate::file) fn is_full(&self) -> bool {
        self.recent.len() == MAX_RECENT
    }

    /// Adds the cost of an expensive search; see [`Block::is_better_loaded`].
    #[inline]
    pub(in crate::file) fn spend(&mut self, cost: u64) {
        self.spent += cost;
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

impl Block {
    /// The live matches from `start` on, after a search that has listed the matches.
    pub(in crate::file) fn listed_from(&self, start: u64) -> impl Iterator<Item = u64> {
        let lists = self.cached().search().recent.first().into_iter().map(|it| &it.sequences);
        lists
            .flat_map(move |list| list.range(list.partition_point(|seq| *seq < start)..))
            .copied()
            .filter(|seq| self.is_live(*seq))
    }

    /// The last live match up to `end`, after a search that has listed the matches.
    pub(in crate::file) fn last_listed(&self, end: u64) -> Option<u64> {
        let list = &self.cached().search().recent.first()?.sequences;
        let before = list.range(..list.partition_point(|seq| *seq <= end));
        before.copied().rfind(|seq| self.is_live(*seq))
    }

    /// Returns the first listed match from `start` on. Requests a read window if more matches
    /// follow closely.
    pub(in crate::file) fn next_listed(&mut self, start: u64) -> Option<u64> {
        let seq = self.listed_from(start).next()?;
        if self.is_read_densely(start) {
            self.cached.marks_mut().request_window_at(seq);
            // The window also holds the non-matching records that this reader skips, so add their
            // size to the cost of searching this block.
            let skipped = (seq - start) * (self.bytes() / self.messages().max(1));
            self.cached.search_mut().spend(skipped);
        }
        Some(seq)
    }

    /// Whether searches have already cost more than loading the block would. All readers share a
    /// loaded block.
    pub(in crate::file) fn is_better_loaded(&self) -> bool {
        self.cached().search().spent > self.file().raw_len() && !self.file().is_remote()
    }

    /// Whether a reader at `start` has just read a listed match, and many more follow closely.
    fn is_read_densely(&self, start: u64) -> bool {
        let Some(Matches { sequences: list, .. }) = self.cached().search().recent.first() else {
            return false;
        };
        let at = list.partition_point(|seq| *seq < start);
        let previous = at.checked_sub(1).and_then(|before| list.get(before));
        let (Some(previous), Some(next), Some(later)) =
            (previous, list.get(at), list.get(at + MATCHES_PER_WINDOW))
        else {
            return false;
        };
        let record_len = self.bytes() / self.messages().max(1);
        previous + 1 == start && (later - next).saturating_mul(record_len) < WINDOW
    }

    /// Makes the matches of `filter` the most recent matches. Returns whether the block has these
    /// matches, and has all records that were appended since in memory.
    pub(in crate::file) fn recall_matches(&mut self, filter: &SubjectFilter) -> bool {
        let recent = &mut self.cached.search_mut().recent;
        let Some(at) = recent.iter().position(|it| it.filter == *filter) else { return false };
        recent[..=at].rotate_right(1);
        let through = recent[0].through;
        if self.first_after(through).is_some_and(|seq| !self.has_tail_from(seq)) {
            self.cached.search_mut().recent.remove(0);
            return false;
        }

        // Limits and work queues remove messages at the ends of the list. Drop those entries, so
        // that no search skips them twice.
        let mut list = std::mem::take(&mut self.cached.search_mut().recent[0].sequences);
        while list.front().is_some_and(|seq| !self.is_live(*seq)) {
            list.pop_front();
        }
        while list.back().is_some_and(|seq| !self.is_live(*seq)) {
            list.pop_back();
        }
        self.cached.search_mut().recent[0].sequences = list;
        true
    }

    /// The first live message that was appended after `index` was built.
    #[inline]
    pub(in crate::file) fn first_newer_than(&self, index: &BlockIndex) -> Option<u64> {
        self.first_after(index.last_seq)
    }
}
