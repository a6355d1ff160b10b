//! Finding the messages that match a filter in a block that is not loaded.
//!
//! Consumers, gets, counts, purges and per-subject limits all take this path:
//! 1. The subject tree gives the range of blocks (`lookup`).
//! 2. The directory of each block's [`BlockIndex`] rules the block out, or names a page.
//! 3. The page gives the sequences.
//! 4. The marks give the offset of each record (`point_read`).
//!
//! The index is derived data. After any problem with it, the search loads the block instead, and
//! maintenance writes the block's summary again. Corruption and read errors are logged. Until a
//! block has an index on the disk, a stream that exceeds its cache keeps one in memory
//! (`growing_index`).

use std::io;
use std::ops::Range;
use std::sync::Arc;

use super::ColdReader;
use crate::error::{StoreError, StoreResult};
use crate::file::block::block_index::{BlockIndex, IndexReader, Pages};
use crate::file::block::costs::{COST_OF_INDEX_LOOKUP, COST_OF_SEEK};
use crate::file::block::marks::Marks;
use crate::file::block::{Block, summary_file};
use crate::file::contents::subjects::{Candidate, MAX_REQUESTED, Subjects};
use crate::file::summary::file_ends_with;
use crate::filter::SubjectFilter;
use crate::memory_budget::Purpose;
use crate::read_budget::ReadMeter;

/// The cost of decoding about two pages. A search that costs no more than this is not counted
/// against its block, and so never causes its block to be loaded.
const MAX_NARROW_COST: u64 = 96 << 10;

/// How to search a block for a filter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::file) enum SearchPlan {
    /// The block has no match.
    RuledOut,
    /// [`Block::listed_from`] and [`Block::last_listed`] have the matches.
    Listed,
    /// The block is loaded.
    Loaded,
}

impl ColdReader<'_> {
    /// Makes the block's cached matches of `filter` current. Returns `false` if the block has no
    /// such matches, or should be loaded instead.
    pub(in crate::file) fn recall_matches(
        &mut self,
        position: usize,
        filter: &SubjectFilter,
    ) -> StoreResult<bool> {
        let block = &mut self.blocks[position];
        if !block.is_better_loaded() && block.recall_matches(filter) {
            self.cache.record_read(block, self.now);
            self.complete_matches(position, filter)?;
            return Ok(true);
        }
        Ok(false)
    }

    /// Reads the matches of `filter` from a block's index, and caches them in the block. Returns
    /// `None` if the index is unusable.
    pub(in crate::file) fn list_matches(
        &mut self,
        position: usize,
        index: &BlockIndex,
        filter: &SubjectFilter,
        candidates: Option<&[Candidate]>,
    ) -> StoreResult<Option<SearchPlan>> {
        let pages = self.pages_for(position, index, filter, candidates)?;
        if pages.is_empty() && self.blocks[position].first_newer_than(index).is_none() {
            return Ok(Some(SearchPlan::RuledOut));
        }
        let meter = self.meter;
        let found = self.read_index(position, index, |reader| {
            let mut found = Vec::new();
            reader.visit(pages, |entry| {
                if meter.matches(filter, entry.subject) {
                    reader.visit_live(entry, |seq| found.push(seq))?;
                }
                Some(())
            })?;
            Some(found)
        })?;
        let Some(mut found) = found else { return Ok(None) };

        found.sort_unstable();
        found.dedup();
        let is_long = found.len() * 8 > COST_OF_INDEX_LOOKUP as usize;
        let block = &mut self.blocks[position];
        block.cached_mut().search_mut().keep_matches(filter, found, index.last_seq);
        self.cache.record_read(block, self.now);
        self.cache.arm(self.now);
        // Shrinking the cache visits all blocks, which is too expensive for only a few matches.
        if is_long {
            self.cache.shrink(self.blocks, position, self.now);
        }
        self.complete_matches(position, filter)?;
        Ok(Some(SearchPlan::Listed))
    }

    /// Extends the most recent matches, which belong to `filter`, with the messages appended since
    /// the last search.
    #[inline]
    fn complete_matches(&mut self, position: usize, filter: &SubjectFilter) -> StoreResult<()> {
        let block = &self.blocks[position];
        let newer =
            block.cached().search().searched_through().and_then(|seq| block.first_after(seq));
        let Some(start) = newer else { return Ok(()) };

        let found = self.matches_in_tail(position, filter, start)?;
        let block = &mut self.blocks[position];
        let through = block.last().seq;
        block.cached_mut().search_mut().extend_matches(found, through);
        Ok(())
    }

    /// Counts the live messages from `start` on whose subjects `is_counted` accepts. `is_counted`
    /// must accept only subjects in `candidates`. Returns `None` if the block must be loaded.
    pub(in crate::file) fn count_in_index(
        &mut self,
        position: usize,
        index: &BlockIndex,
        (filter, candidates): (&SubjectFilter, &[Candidate]),
        start: u64,
        is_counted: impl Fn(&ReadMeter, &Subjects, &[u8]) -> bool,
    ) -> StoreResult<Option<u64>> {
        let (meter, subjects) = (self.meter, self.subjects);
        let pages = self.pages_for(position, index, filter, Some(candidates))?;
        let newer = self.blocks[position].first_newer_than(index);
        if let Some(first) = newer {
            self.pay_for_tail(position, first.max(start))?;
        }
        self.read_index(position, index, |reader| {
            let block = reader.block;
            let counts_all =
                newer.is_none() && start <= block.first().seq && block.messages() == index.messages;
            let mut count = 0_u64;
            let first = newer.and_then(|first| block.next_live(first.max(start)));
            for seq in std::iter::successors(first, |seq| block.first_after(*seq)) {
                let subject = block.cached().loaded()?.subject_of(seq)?;
                count += u64::from(is_counted(meter, subjects, subject));
            }
            reader.visit(pages, |entry| {
                match is_counted(meter, subjects, entry.subject) {
                    false => {}
                    true if counts_all => count = count.checked_add(entry.messages)?,
                    true => reader.visit_live(entry, |seq| count += u64::from(seq >= start))?,
                }
                Some(())
            })?;
            (count <= block.messages()).then_some(count)
        })
    }

    /// The pages of an index that may list a match.
    fn pages_for(
        &self,
        position: usize,
        index: &BlockIndex,
        filter: &SubjectFilter,
        candidates: Option<&[Candidate]>,
    ) -> StoreResult<Vec<Range<usize>>> {
        if let Some(candidates) = candidates.filter(|all| all.len() <= MAX_REQUESTED) {
            self.meter.spend(candidates.len() as u64 * COST_OF_INDEX_LOOKUP)?;
            let number = self.blocks[position].index();
            let here = candidates.iter().filter(|one| one.may_be_in(number));
            return Ok(here.filter_map(|one| index.page_of(&one.subject)).collect());
        }

        let parts = filter.parts();
        self.meter.spend(parts.len() as u64 * COST_OF_INDEX_LOOKUP)?;
        let pages_of = |part: &SubjectFilter| match part {
            SubjectFilter::Literal(subject) => index.page_of(subject),
            _ => Some(index.pages_with_prefix(part.literal_prefix())),
        };
        Ok(parts.into_iter().filter_map(pages_of).collect())
    }

    /// Runs `read` on the index of a block. If `read` returns `None`, the index is considered
    /// invalid and is scheduled to be rebuilt.
    pub(in crate::file) fn read_index<T>(
        &mut self,
        position: usize,
        index: &BlockIndex,
        read: impl FnOnce(&IndexReader<'_>) -> Option<T>,
    ) -> StoreResult<Option<T>> {
        let (result, cost) = {
            let (disk, paths) = (self.files.disk().as_ref(), self.files.paths());
            let reader = IndexReader::new(disk, paths, self.meter, &self.blocks[position], index);
            (read(&reader).ok_or_else(|| reader.failure()), reader.cost())
        };
        if self.meter.is_exceeded() {
            return Err(StoreError::WouldBlock);
        }

        let search = self.blocks[position].cached_mut().search_mut();
        if let Err(error) = &result {
            self.reject_index(position, Some(error));
            self.summaries.want_backlog();
        } else if cost > MAX_NARROW_COST && search.is_full() {
            search.spend(cost);
        }
        Ok(result.ok())
    }

    /// Whether an index is worth building for a block that has none on the disk.
    pub(in crate::file) fn wants_index_in_memory(&self) -> bool {
        !self.is_log && self.has_room_for_index() && !self.cache.fits(self.blocks)
    }

    /// The index of a block, if it has one in memory or in its summary file.
    pub(in crate::file) fn index_of(
        &mut self,
        position: usize,
    ) -> StoreResult<Option<Arc<BlockIndex>>> {
        let block = &self.blocks[position];
        if let Some(index) = block.cached().search().index() {
            return Ok(Some(index.clone()));
        }
        if self.is_log
            || block.cached().search().is_rejected()
            || !self.summaries.has(block.index())
        {
            return Ok(None);
        }

        self.meter.spend(2 * COST_OF_SEEK)?;
        match self.read_directory(block) {
            Ok(Some(index)) => return Ok(Some(self.keep_index(position, index))),
            Ok(None) => self.reject_index(position, None),
            Err(error) => self.reject_index(position, Some(&error)),
        }
        Ok(None)
    }

    /// Caches `index` as the index of a block, if the store has memory for it.
    pub(in crate::file) fn keep_index(
        &mut self,
        position: usize,
        index: BlockIndex,
    ) -> Arc<BlockIndex> {
        let index = Arc::new(index);
        self.blocks[position].cached_mut().search_mut().forget_index();
        if self.has_room_for_index() {
            let in_budget = self.cache.budget().charge(Purpose::IndexDirectories);
            let charges = [self.index_bytes.charge(0), in_budget];
            self.blocks[position].cached_mut().search_mut().keep_index(index.clone(), charges);
        }
        index
    }

    /// Whether the store may keep another directory. Otherwise each search reads the directory.
    fn has_room_for_index(&self) -> bool {
        self.cache.budget().admits_directory(self.index_bytes.total())
    }

    /// Frees index directories, oldest block first, while the directories of all stores exceed
    /// their share of the memory budget.
    pub(in crate::file) fn release_directories(&mut self) {
        let budget = self.cache.budget();
        for block in self.blocks.iter_mut() {
            if budget.used_for(Purpose::IndexDirectories) <= budget.directory_limit() {
                break;
            }
            block.cached_mut().search_mut().forget_index();
        }
    }

    /// Stops using the index in a block's summary file, and schedules a new summary. `error` is
    /// `None` if the summary is incomplete or was written by version 0.2.
    fn reject_index(&mut self, position: usize, error: Option<&io::Error>) {
        let block = &mut self.blocks[position];
        block.cached_mut().search_mut().reject_index();
        let number = block.index();
        self.summaries.plan_again(number);
        if let Some(error) = error {
            self.effects
                .warn(format!("The index of message block {number}.blk will be rebuilt: {error}"));
        }
    }

    /// The marks in the index of a block.
    pub(in crate::file) fn indexed_marks(&mut self, position: usize) -> Option<Marks> {
        let index = self.index_of(position).ok()??;
        self.read_index(position, &index, |reader| reader.marks()).ok()?
    }

    /// Reads the directories of a store that was just opened and exceeds its cache. The first
    /// search would otherwise read them all.
    pub(in crate::file) fn read_directories(&mut self) {
        let is_large = !self.cache.fits(self.blocks);
        for position in 0..self.blocks.len() {
            self.blocks[position].cached_mut().search_mut().reset();
            if is_large && self.has_room_for_index() {
                // This call can fail only during a quick read. A block without a valid index gets a
                // new summary.
                let _ = self.index_of(position);
            }
        }
        self.index_last_block();
    }

    /// The index in a block's summary file. Returns `None` if the summary has no index or is
    /// incomplete, and fails unless the index is valid and agrees with the block's file.
    fn read_directory(&self, block: &Block) -> io::Result<Option<BlockIndex>> {
        let found = summary_file::read_directory(
            self.files.disk().as_ref(),
            &self.files.paths().summary(block.index()),
            block,
        )?;
        let Some((directory, pages)) = found else { return Ok(None) };
        let path = self.files.paths().block(block.index());
        match BlockIndex::decode(&directory, Pages::File(pages), block) {
            Some(index)
                if file_ends_with(
                    self.files.disk().as_ref(),
                    &path,
                    block.file().key(),
                    index.file_end,
                )? =>
            {
                Ok(Some(index))
            }
            _ => Err(summary_file::corrupt("it does not match the block")),
        }
    }
}
