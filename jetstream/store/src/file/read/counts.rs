//! Counting: states of subjects and filters, pending messages, the stream's detailed and binary
//! state.

use super::last_sequences::SubjectEntry;
use crate::deletes::DeleteBlock;
use crate::error::{StoreError, StoreResult};
use crate::file::FileStore;
use crate::file::block::costs::LOADED_DISCOUNT;
use crate::file::block::loaded_search::visit_matches;
use crate::file::cold::index_search::SearchPlan;
use crate::file::contents::subjects::{
    Candidate, LAST_BLOCK_IS_BOUND, MAX_REQUESTED, SubjectInfo, Subjects,
};
use crate::filter::SubjectFilter;
use crate::read_budget::{COST_OF_VISIT, ReadMeter};
use crate::{MAX_DELETED_LISTED, PendingCount};
use jetstream_api::types::{SimpleState, StreamSequence, StreamState};

impl FileStore {
    /// The count and the first and last sequence of the matches at or after `start`.
    pub(in crate::file) fn filtered(
        &mut self,
        start: u64,
        filter: &SubjectFilter,
    ) -> StoreResult<SimpleState> {
        let totals = self.totals;
        let start = start.max(totals.first.seq);
        let state = |messages, first: u64, last: u64| SimpleState {
            messages,
            first: first.into(),
            last: last.into(),
        };

        if start > totals.last.seq {
            return Ok(state(0, totals.first.seq, totals.last.seq));
        }
        if filter.is_all() && start == totals.first.seq {
            return Ok(state(totals.messages, totals.first.seq, totals.last.seq));
        }

        let messages = self.count_from(start, filter)?;
        if messages == 0 {
            return Ok(SimpleState::default());
        }
        let first = self.find_next(filter, start)?.map_or(0, |(seq, _)| seq);
        let last = self.find_previous(filter, u64::MAX)?.map_or(0, |(seq, _)| seq);
        Ok(state(messages, first, last))
    }

    /// How many messages match at or after `start`.
    fn count_from(&mut self, start: u64, filter: &SubjectFilter) -> StoreResult<u64> {
        if filter.is_all() {
            return Ok(self.blocks.iter().map(|block| block.live_from(start)).sum());
        }

        // A consumer that is nearly caught up recounts after each purge and rollup. If its filter
        // matches many subjects, check the few remaining messages instead of the subjects.
        let is_near_end = self.totals.last.seq.saturating_sub(start) < MAX_REQUESTED as u64;
        let mut candidates = if is_near_end {
            let Some(few) = self.subjects.few_candidates(&self.meter, filter)? else {
                return self.count_matches(start, filter);
            };
            few
        } else {
            self.subjects.candidates(&self.meter, filter)?
        };
        let total: u64 = candidates.iter().map(|one| one.total).sum();
        if start <= self.totals.first.seq || total == 0 {
            return Ok(total);
        }
        if total == self.totals.messages {
            // Everything matches.
            return Ok(self.blocks.iter().map(|block| block.live_from(start)).sum());
        }

        let middle = self.blocks.position_at_or_after(start);
        let Some(middle_block) = self.blocks.get(middle).map(|block| block.index()) else {
            return Ok(0);
        };

        // Most subjects have all their messages either before or after `start`. For the remaining
        // subjects, count the blocks on the shorter side of `start`.
        let mut count = 0;
        candidates.retain(|one| {
            if one.first_block > middle_block {
                count += one.total;
            }
            one.may_be_in(middle_block)
        });

        let lowest = candidates.iter().map(|one| one.first_block).min();
        let highest = candidates.iter().map(|one| one.last_block).max();
        let (Some(lowest), Some(highest)) = (lowest, highest) else { return Ok(count) };
        let low = self.blocks.partition_point(|block| block.index() < lowest);
        let high = self.blocks.partition_point(|block| block.index() <= highest);

        let here = self.count_in_block(middle, filter, &candidates, middle_block, start)?;
        if middle - low < high - middle {
            let whole = self.count_in_block(middle, filter, &candidates, middle_block, 0)?;
            let mut before = whole.saturating_sub(here);
            for position in low..middle {
                before += self.count_in_block(position, filter, &candidates, middle_block, 0)?;
            }
            let total: u64 = candidates.iter().map(|one| one.total).sum();
            return Ok(count + total.saturating_sub(before));
        }

        count += here;
        for position in middle + 1..high {
            count += self.count_in_block(position, filter, &candidates, middle_block, 0)?;
        }
        Ok(count)
    }

    /// Implements [`FileStore::count_from`] without the subject tree, for the case that there are
    /// fewer messages to check than subjects that match the filter.
    fn count_matches(&mut self, start: u64, filter: &SubjectFilter) -> StoreResult<u64> {
        let mut count = 0;
        for position in self.blocks.position_at_or_after(start)..self.blocks.len() {
            let block = &self.blocks[position];
            let messages = block.live_from(start);
            if messages == 0 {
                continue;
            }

            let prepared = if block.has_tail_from(start) {
                SearchPlan::Loaded
            } else {
                self.prepare_search(position, filter, None)?
            };
            let block = &mut self.blocks[position];
            match prepared {
                SearchPlan::RuledOut => {}
                SearchPlan::Listed => count += block.listed_from(start).count() as u64,
                SearchPlan::Loaded => {
                    self.meter.spend(messages * COST_OF_VISIT)?;
                    let loaded =
                        block.cached_mut().loaded_mut().ok_or(StoreError::NoMessageBlock)?;
                    visit_matches(loaded, filter, start..u64::MAX, &self.meter, |_| {
                        count += 1;
                        true
                    });
                }
            }
        }
        Ok(count)
    }

    /// Returns how many messages of the candidates a block holds at or after `start`. The
    /// candidates are all matching subjects that may be in the block with the index `middle`.
    fn count_in_block(
        &mut self,
        position: usize,
        filter: &SubjectFilter,
        candidates: &[Candidate],
        middle: u32,
        start: u64,
    ) -> StoreResult<u64> {
        let Some(block) = self.blocks.get(position).filter(|block| !block.is_empty()) else {
            return Ok(0);
        };
        let index = block.index();
        if !candidates.iter().any(|one| one.may_be_in(index)) {
            return Ok(0);
        }

        // Other blocks also hold matching subjects whose messages are all on one side of the middle
        // block. The caller has already counted those subjects.
        let prefix = filter.literal_prefix();
        let spans_middle =
            |info: &SubjectInfo| (info.first_block..=info.last_block).contains(&middle);
        let is_candidate = |meter: &ReadMeter, subjects: &Subjects, subject: &[u8]| {
            subject.starts_with(prefix)
                && meter.matches(filter, subject)
                && (index == middle || subjects.find(subject).is_some_and(spans_middle))
        };
        let (len, was_loaded) = (block.file().raw_len(), block.is_loaded());
        if !was_loaded && let Some(block_index) = self.index_for_search(position)? {
            let search = (filter, candidates);
            let counted =
                self.cold().count_in_index(position, &block_index, search, start, is_candidate)?;
            if let Some(count) = counted {
                return Ok(count);
            }
        }

        self.meter.spend(len / LOADED_DISCOUNT)?;
        self.load_for_index(position)?;
        let Some(block) = self.blocks.get_mut(position) else { return Ok(0) };
        if !was_loaded {
            block.cached_mut().usage_mut().forget_reader();
        }
        let Some(loaded) = block.cached_mut().loaded_mut() else { return Ok(0) };

        let mut count = 0;
        if candidates.len() > loaded.count_subjects() {
            if start == 0 {
                loaded.visit_subjects(|subject, messages| {
                    if is_candidate(&self.meter, &self.subjects, subject) {
                        count += messages;
                    }
                });
            } else {
                loaded.visit_from(start, |_, subject| {
                    count += u64::from(is_candidate(&self.meter, &self.subjects, subject));
                    true
                });
            }
            return Ok(count);
        }
        for one in candidates.iter().filter(|one| one.may_be_in(index)) {
            count += loaded.count_of(&one.subject, one.hash, start);
        }
        Ok(count)
    }

    /// How many messages are pending for a consumer that starts at `start`.
    pub(in crate::file) fn pending(
        &mut self,
        start: u64,
        filter: &SubjectFilter,
        last_per_subject: bool,
    ) -> StoreResult<PendingCount> {
        self.check_open()?;
        let valid_through = StreamSequence::new(self.totals.last.seq);
        if self.totals.messages == 0 || start > self.totals.last.seq {
            return Ok(PendingCount { total: 0, valid_through });
        }

        let start = start.max(self.totals.first.seq);
        if last_per_subject && start == self.totals.first.seq {
            // The count starts at the stream's first sequence, so every matching subject counts.
            let mut total = 0;
            filter.visit(&self.subjects, |_, _| {
                total += 1;
                true
            });
            return Ok(PendingCount { total, valid_through });
        }
        if !last_per_subject {
            return Ok(PendingCount { total: self.count_from(start, filter)?, valid_through });
        }

        let start_block = self
            .blocks
            .get(self.blocks.position_at_or_after(start))
            .map_or(0, |block| block.index());
        let mut total = 0;
        let mut undecided: Vec<SubjectEntry> = Vec::new();
        filter.visit(&self.subjects, |subject, info| {
            match info.last {
                0 if info.last_block > start_block => total += 1,
                0 | LAST_BLOCK_IS_BOUND if info.last_block < start_block => {}
                0 | LAST_BLOCK_IS_BOUND => undecided.push((subject.into(), *info)),
                last => total += u64::from(last >= start),
            }
            true
        });

        total +=
            self.resolve_lasts(undecided)?.into_iter().filter(|last| *last >= start).count() as u64;
        Ok(PendingCount { total, valid_through })
    }

    /// The stream's state, including the lists of deleted and lost sequences.
    pub(in crate::file) fn detailed_state(&self) -> StreamState {
        let mut state = self.state_without_lists();
        if state.num_deleted > 0 {
            let held = self.totals.first.seq..=self.totals.last.seq;
            let blocks = self.blocks.delete_blocks(&self.totals);
            let listed = blocks.iter().flat_map(DeleteBlock::iter).filter(|seq| held.contains(seq));
            state.deleted = listed.take(MAX_DELETED_LISTED).collect();
            state.deleted.sort_unstable();
            if state.deleted.len() < MAX_DELETED_LISTED {
                state.num_deleted = state.deleted.len() as u64;
            }
        }
        state.lost = self.lost.to_state();
        state
    }
}
