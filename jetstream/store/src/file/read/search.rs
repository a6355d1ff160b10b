//! Choosing how to search a block: with its index if possible, and otherwise by loading the block.

use std::sync::Arc;

use crate::error::StoreResult;
use crate::file::FileStore;
use crate::file::block::block_index::BlockIndex;
use crate::file::block::costs::COST_OF_INDEX_LOOKUP;
use crate::file::cold::growing_index::index_in_memory;
use crate::file::cold::index_search::SearchPlan;
use crate::file::contents::subjects::Candidate;
use crate::filter::SubjectFilter;
use crate::read_budget::COST_OF_VISIT;

impl FileStore {
    /// Prepares a block for a search of one subject.
    pub(super) fn prepare_subject_search(
        &mut self,
        position: usize,
        subject: &[u8],
    ) -> StoreResult<SearchPlan> {
        let block = &self.blocks[position];
        let rules_out = |index: &Arc<BlockIndex>| {
            !index.may_have(subject) && block.first_newer_than(index).is_none()
        };
        if block.cached().search().index().is_some_and(rules_out) {
            self.meter.spend(COST_OF_INDEX_LOOKUP)?;
            return Ok(SearchPlan::RuledOut);
        }
        if !block.is_loaded() {
            let filter = SubjectFilter::Literal(subject.into());
            if let Some(prepared) = self.search_index(position, &filter, None)? {
                return Ok(prepared);
            }
        }
        self.load_for_index(position).map(|()| SearchPlan::Loaded)
    }

    /// Prepares a block for a search. `candidates` are all subjects that match, if they are known.
    #[inline]
    pub(in crate::file) fn prepare_search(
        &mut self,
        position: usize,
        filter: &SubjectFilter,
        candidates: Option<&[Candidate]>,
    ) -> StoreResult<SearchPlan> {
        if !self.blocks[position].is_loaded()
            && let Some(prepared) = self.search_index(position, filter, candidates)?
        {
            return Ok(prepared);
        }
        self.load_block(position).map(|()| SearchPlan::Loaded)
    }

    /// Lists the matches of a block by its index. Returns `None` if the block must be loaded.
    fn search_index(
        &mut self,
        position: usize,
        filter: &SubjectFilter,
        candidates: Option<&[Candidate]>,
    ) -> StoreResult<Option<SearchPlan>> {
        if self.cold().recall_matches(position, filter)? {
            return Ok(Some(SearchPlan::Listed));
        }

        let Some(index) = self.index_for_search(position)? else { return Ok(None) };
        self.cold().list_matches(position, &index, filter, candidates)
    }

    /// Returns the index for a search of a block that is not loaded. Returns `None` if the block
    /// has no index, or if loading the block is cheaper.
    pub(super) fn index_for_search(
        &mut self,
        position: usize,
    ) -> StoreResult<Option<Arc<BlockIndex>>> {
        if self.blocks[position].is_better_loaded() {
            return Ok(None);
        }
        if let Some(index) = self.cold().current_index(position)? {
            return Ok(Some(index));
        }
        if position + 1 < self.blocks.len() {
            self.maintenance.summaries.want_backlog();
        }

        if !self.cold().wants_index_in_memory() {
            return Ok(None);
        }
        self.meter.spend_slowly(self.blocks[position].messages() * COST_OF_VISIT)?;
        self.load_outlines(position)?;
        let block = &self.blocks[position];
        let is_loaded = block.is_loaded();
        let index = index_in_memory(block).map(|index| self.cold().keep_index(position, index));
        Ok(if is_loaded { None } else { index })
    }
}
