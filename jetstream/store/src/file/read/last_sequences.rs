//! Finding the last message of each of many subjects.
//!
//! Once the blocks exceed the cache, a separate search for each subject would load the same blocks
//! repeatedly. Therefore all subjects share one backward pass, which reads each block, its table or
//! the pages of its index at most once.
//!
//! This module keeps no data of its own. It only decides the order in which the blocks are
//! searched.

use std::collections::{BTreeMap, HashMap};

use super::lookup::last_in_block;
use crate::error::{StoreError, StoreResult};
use crate::file::FileStore;
use crate::file::block::Block;
use crate::file::block::costs::COST_OF_INDEX_LOOKUP;
use crate::file::cold::ColdReader;
use crate::file::contents::subjects::{LAST_BLOCK_IS_BOUND, MAX_REQUESTED, SubjectInfo};
use crate::filter::SubjectFilter;
use crate::read_budget::{COST_OF_VISIT, MAX_VISITED};
use jetstream_api::types::StreamSequence;
use jetstream_util::work_counter;

/// A subject with its entry in the stream's tree.
pub(in crate::file) type SubjectEntry = (Box<[u8]>, SubjectInfo);

/// A subject with the sequence that was found for it.
type SubjectSequence = (Box<[u8]>, u64);

impl FileStore {
    /// The last sequence of every subject that matches, at or below `max`.
    pub(in crate::file) fn last_sequences(
        &mut self,
        filters: &[SubjectFilter],
        max: u64,
        max_allowed: usize,
    ) -> StoreResult<Vec<StreamSequence>> {
        self.check_open()?;
        let totals = self.totals;
        if totals.messages == 0 || (max != 0 && max < totals.first.seq) {
            return Ok(Vec::new());
        }

        let max = if max == 0 { totals.last.seq } else { max.min(totals.last.seq) };
        // There may be many filters, and they may match the same subjects.
        let Some(filter) = SubjectFilter::union_of(filters) else { return Ok(Vec::new()) };
        let allowed = if max_allowed == 0 { usize::MAX } else { max_allowed };

        self.meter.walk(&filter, &self.subjects)?;
        let mut sequences: Vec<u64> = Vec::new();
        let mut unknown: Vec<SubjectEntry> = Vec::new();
        let all = filter.visit(&self.subjects, |subject, info| {
            work_counter::count(1);
            if info.last != LAST_BLOCK_IS_BOUND && (1..=max).contains(&info.last) {
                sequences.push(info.last);
            } else {
                unknown.push((subject.into(), *info));
            }
            let certain = if max < totals.last.seq { 0 } else { unknown.len() };
            sequences.len() + certain <= allowed
        });
        if !all {
            return Err(StoreError::TooManyResults);
        }

        let found = self.search_lasts(unknown, max, allowed.saturating_sub(sequences.len()))?;
        sequences.extend(found);
        sequences.sort_unstable();
        Ok(sequences.into_iter().map(StreamSequence::new).collect())
    }

    /// Finds the last sequences of these subjects, in no order, and records them in the tree.
    pub(in crate::file) fn resolve_lasts(
        &mut self,
        subjects: Vec<SubjectEntry>,
    ) -> StoreResult<Vec<u64>> {
        self.search_lasts(subjects, self.totals.last.seq, usize::MAX)
    }

    /// Finds the last sequences up to `max`, in no order. Fails if there are more than `allowed`.
    fn search_lasts(
        &mut self,
        subjects: Vec<SubjectEntry>,
        max: u64,
        allowed: usize,
    ) -> StoreResult<Vec<u64>> {
        let mut sequences = Vec::new();
        if subjects.is_empty() {
            return Ok(sequences);
        }

        let mut unresolved = UnresolvedSubjects::new(subjects);
        let end = (self.blocks.position_at_or_after(max) + 1).min(self.blocks.len());
        for position in (0..end).rev() {
            let block = &self.blocks[position];
            let (index, is_whole) = (block.index(), block.last().seq <= max);
            unresolved.reach(index);
            if block.is_empty() || block.first().seq > max || !unresolved.may_be_in(index) {
                continue;
            }

            for (subject, seq) in self.lasts_in_block(position, max, &mut unresolved)? {
                sequences.push(seq);
                // Cache the sequence only if the subject cannot have a later message above `max`.
                if let Some(info) = self.subjects.find_mut(&subject)
                    && (max == self.totals.last.seq || (is_whole && info.last_block == index))
                {
                    info.last = seq;
                    info.last_block = index;
                    info.first_block = info.first_block.min(index);
                }
            }
            if sequences.len() > allowed {
                return Err(StoreError::TooManyResults);
            }
        }
        Ok(sequences)
    }

    /// Resolves the subjects in `unresolved` that have a message up to `max` in a block, and
    /// removes them from `unresolved`.
    fn lasts_in_block(
        &mut self,
        position: usize,
        max: u64,
        unresolved: &mut UnresolvedSubjects,
    ) -> StoreResult<Vec<SubjectSequence>> {
        // If the whole stream fits in the cache, load the block instead of reading its index, so
        // that later requests are faster.
        if self.cache.fits(&self.blocks) && !self.is_remote(position) {
            self.load_block(position)?;
        } else if let Some(found) = unresolved.look_up_in_index(&mut self.cold(), position, max)? {
            return Ok(found);
        } else {
            self.load_outlines(position)?;
        }

        let block = &self.blocks[position];
        let subjects = unresolved.reached.len() as u64;
        if block.is_loaded() && subjects < block.messages() {
            self.meter.spend(subjects * COST_OF_INDEX_LOOKUP)?;
            self.load_for_index(position)?;
            return Ok(unresolved.look_up(&mut self.blocks[position], max));
        }

        let cost = block.messages() * COST_OF_VISIT;
        if block.messages() > MAX_VISITED as u64 {
            self.meter.spend_slowly(cost)?;
        } else {
            self.meter.spend(cost)?;
        }
        Ok(unresolved.scan(block, max))
    }
}

/// The subjects for which a backward pass has found no message yet.
struct UnresolvedSubjects {
    /// The subjects whose last block the pass has not reached yet, sorted by last block.
    waiting: Vec<SubjectEntry>,
    /// The subjects whose last block the pass has reached, each with its first block.
    reached: HashMap<Box<[u8]>, u32, ahash::RandomState>,
    /// The number of subjects in `reached` for each first block.
    first_blocks: BTreeMap<u32, usize>,
}

impl UnresolvedSubjects {
    fn new(mut waiting: Vec<SubjectEntry>) -> UnresolvedSubjects {
        waiting.sort_unstable_by_key(|(_, info)| info.last_block);
        let reached = HashMap::with_hasher(ahash::RandomState::new());
        UnresolvedSubjects { waiting, reached, first_blocks: BTreeMap::new() }
    }

    /// Moves the pass back to the block with this index.
    fn reach(&mut self, index: u32) {
        let earlier = self.waiting.partition_point(|(_, info)| info.last_block < index);
        for (subject, info) in self.waiting.drain(earlier..) {
            if info.first_block <= index {
                self.reached.insert(subject, info.first_block);
                *self.first_blocks.entry(info.first_block).or_default() += 1;
            }
        }
    }

    /// Whether the block that the pass has reached may have any of the subjects.
    fn may_be_in(&self, index: u32) -> bool {
        self.first_blocks.first_key_value().is_some_and(|(first, _)| *first <= index)
    }

    /// Resolves subjects by the index of a loaded block.
    fn look_up(&mut self, block: &mut Block, max: u64) -> Vec<SubjectSequence> {
        // Shrink the map first, because iterating takes time in proportion to its capacity.
        self.reached.shrink_to_fit();
        work_counter::count(self.reached.len());
        let mut found: Vec<SubjectSequence> = Vec::new();
        for subject in self.reached.keys() {
            if let Some(seq) = last_in_block(block, subject, max) {
                found.push((subject.clone(), seq));
            }
        }
        for (subject, _) in &found {
            self.remove(subject);
        }
        found
    }

    /// Resolves subjects by the outlines of a block's messages.
    fn scan(&mut self, block: &Block, max: u64) -> Vec<SubjectSequence> {
        let mut found = Vec::new();
        let mut next = block.previous_live(max);
        while let Some(seq) = next
            && !self.reached.is_empty()
        {
            work_counter::count(1);
            if let Some(subject) = block.outline(seq).and_then(|it| self.remove(it.subject)) {
                found.push((subject, seq));
            }
            next = seq.checked_sub(1).and_then(|before| block.previous_live(before));
        }
        found
    }

    fn remove(&mut self, subject: &[u8]) -> Option<Box<[u8]>> {
        let (subject, first_block) = self.reached.remove_entry(subject)?;
        if let Some(count) = self.first_blocks.get_mut(&first_block) {
            *count -= 1;
            if *count == 0 {
                self.first_blocks.remove(&first_block);
            }
        }
        Some(subject)
    }

    /// Resolves subjects with the index of a block that is not loaded. Returns `None` if the block
    /// has no usable index, or if another way is cheaper.
    fn look_up_in_index(
        &mut self,
        cold: &mut ColdReader<'_>,
        position: usize,
        max: u64,
    ) -> StoreResult<Option<Vec<SubjectSequence>>> {
        if cold.block(position).is_loaded() || self.reached.len() > MAX_REQUESTED {
            return Ok(None);
        }
        let Some(index) = cold.current_index(position)? else { return Ok(None) };
        let has_newer = cold.block(position).first_newer_than(&index).is_some();
        if has_newer {
            cold.pay_for_index(position)?;
        }

        // Shrink the map first, because iterating takes time in proportion to its capacity.
        self.reached.shrink_to_fit();
        let subjects = &self.reached;
        cold.meter().spend(subjects.len() as u64 * COST_OF_INDEX_LOOKUP)?;
        let pages = subjects.keys().filter_map(|subject| index.page_of(subject)).collect();
        let found = cold.read_index(position, &index, |reader| {
            let mut found: Vec<SubjectSequence> = Vec::new();
            reader.visit(pages, |entry| {
                let mut last = None;
                if subjects.contains_key(entry.subject) {
                    reader.visit_live(entry, |seq| {
                        last = if seq <= max { Some(seq) } else { last }
                    })?;
                }
                found.extend(last.map(|seq| (entry.subject.into(), seq)));
                Some(())
            })?;
            Some(found)
        })?;

        let Some(mut found) = found else { return Ok(None) };
        if has_newer {
            let block = cold.block_mut(position);
            let mut lasts = BTreeMap::from_iter(found);
            for subject in self.reached.keys() {
                lasts.extend(last_in_block(block, subject, max).map(|seq| (subject.clone(), seq)));
            }
            found = Vec::from_iter(lasts);
        }
        for (subject, _) in &found {
            self.remove(subject);
        }
        Ok(Some(found))
    }
}
