//! The list of a store's blocks, and the queries that need no disk access.
//!
//! A block has an *index*, which is the number in the name of its file and never changes, and a
//! *position* in the list, which changes when an earlier block is dropped.
//!
//! Invariants:
//! * The blocks are in ascending order of their last sequences, and their live sequences do not
//!   overlap.
//! * The messages and bytes of all blocks add up to the stream's [`Totals`].

use std::cell::Cell;
use std::collections::{BTreeSet, VecDeque};
use std::ops::{Deref, DerefMut};

use super::totals::Totals;
use crate::deletes::DeleteBlock;
use crate::error::{StoreError, StoreResult};
use crate::file::block::Block;
use crate::file::block::costs::COST_OF_INDEX_LOOKUP;
use crate::file::block::records::LoadedRecords;
use crate::file::format::record::{DEPENDENT_TIME, RawRecord, RecordError, RecordKind};
use crate::read_budget::{COST_OF_VISIT, MAX_VISITED, ReadMeter};

/// The blocks of a store, oldest first. New records are appended to the last block.
#[derive(Debug, Default)]
pub(in crate::file) struct BlockList {
    blocks: VecDeque<Block>,
    /// The position that the last lookup returned. The next lookup tries this position first,
    /// because a reader usually stays in the same block.
    last_position: Cell<usize>,
}

impl BlockList {
    /// Returns the position of the block whose range contains `seq`, or else of the first block
    /// after `seq`.
    pub(in crate::file) fn position_at_or_after(&self, seq: u64) -> usize {
        let below =
            |position: usize| self.get(position).is_some_and(|block| block.last().seq < seq);
        let is_it = |position: &usize| {
            position.checked_sub(1).is_none_or(below) && *position < self.len() && !below(*position)
        };
        if is_it(&self.last_position.get()) {
            return self.last_position.get();
        }

        // Blocks mostly span similar numbers of sequences, so try the interpolated position before
        // a binary search.
        let guess = self.interpolated_position(seq);
        let near = [guess, guess + 1, guess.saturating_sub(1)].into_iter().find(is_it);
        let found = near.unwrap_or_else(|| self.partition_point(|block| block.last().seq < seq));
        self.last_position.set(found);
        found
    }

    /// Estimates the position of a sequence's block, assuming that all blocks span equally many
    /// sequences.
    fn interpolated_position(&self, seq: u64) -> usize {
        let (Some(front), Some(back)) = (self.front(), self.back()) else { return 0 };
        let span = back.last().seq.saturating_sub(front.first().seq).saturating_add(1);
        let share = seq.saturating_sub(front.first().seq).checked_mul(self.len() as u64);
        share.map_or(0, |share| usize::try_from(share / span).unwrap_or(0))
    }

    /// The position of the block in which `seq` is live.
    pub(in crate::file) fn position_of(&self, seq: u64) -> Option<usize> {
        let position = self.position_at_or_after(seq);
        self.get(position).filter(|block| block.is_live(seq)).map(|_| position)
    }

    /// Returns the position of the block with this index.
    pub(in crate::file) fn position_of_block(&self, index: u32) -> Option<usize> {
        self.binary_search_by_key(&index, |block| block.index()).ok()
    }

    /// The block before `position` whose file may have a record of `seq`.
    pub(in crate::file) fn earlier_block_of(&self, seq: u64, position: usize) -> Option<&Block> {
        let found = self.position_at_or_after(seq);
        self.get(found).filter(|block| found < position && block.file().first_seq() <= seq)
    }

    /// The sequence of the message that has `count` messages before it.
    pub(in crate::file) fn nth_live(&self, mut count: u64) -> Option<u64> {
        for block in self.iter() {
            if count < block.messages() {
                return (0..count).try_fold(block.first().seq, |seq, _| block.next_live(seq + 1));
            }
            count -= block.messages();
        }
        None
    }

    /// Returns the position of the block that is cut when the store is truncated after `seq`.
    pub(in crate::file) fn position_of_cut(&self, seq: u64) -> usize {
        let position = self.position_at_or_after(seq);
        if self.get(position).is_some_and(|block| !block.is_empty() && block.first().seq <= seq) {
            return position;
        }
        // Cut at the last earlier block that has messages. A crash may have lost the messages
        // around `seq` but kept their tombstones, and those tombstones must be removed too, because
        // the sequences will be reused.
        self.range(..position).rposition(|block| !block.is_empty()).unwrap_or(0)
    }

    /// Returns the position of the block whose file may hold the record of the last sequence.
    pub(in crate::file) fn position_of_last_file(&self, totals: &Totals) -> Option<usize> {
        let last = totals.last.seq;
        self.iter().rposition(|block| block.file().first_seq() <= last && block.last().seq >= last)
    }

    /// Whether a record in some block has the stream's last sequence.
    pub(in crate::file) fn last_is_recorded(&self, totals: &Totals) -> bool {
        let last = totals.last.seq;
        last == 0
            || self
                .iter()
                .rev()
                .any(|block| block.file().highest_seq() >= last || block.is_live(last))
    }

    /// Returns the deleted sequences between the first and the last sequence. Gaps between blocks
    /// become ranges, and deletes within blocks become sets.
    pub(in crate::file) fn delete_blocks(&self, totals: &Totals) -> Vec<DeleteBlock> {
        let mut found = Vec::new();
        let mut previous = totals.first.seq.saturating_sub(1);
        for block in self.iter().filter(|block| !block.is_empty()) {
            if block.first().seq > previous + 1 {
                found.push(DeleteBlock::Range {
                    first: previous + 1,
                    count: block.first().seq - previous - 1,
                });
            }
            if !block.deleted().is_empty() {
                found.push(DeleteBlock::Set(block.deleted().clone()));
            }
            previous = block.last().seq;
        }
        if previous < totals.last.seq && totals.messages > 0 {
            found.push(DeleteBlock::Range {
                first: previous + 1,
                count: totals.last.seq - previous,
            });
        }
        found
    }

    /// Returns the sequences of the buffered tombstones, and whether no other records are buffered.
    pub(in crate::file) fn waiting_tombstones(&mut self) -> Option<(BTreeSet<u64>, bool)> {
        let block = self.back_mut()?;
        let written = usize::try_from(block.file().written()).ok()?;
        let loaded = block.cached_mut().loaded_mut()?;
        loaded.seal_tail();
        let mut sequences = BTreeSet::new();
        let mut waits_alone = true;
        for (start, bytes) in loaded.segments_from(written) {
            let mut rest = bytes.get(written.saturating_sub(start)..)?;
            while !rest.is_empty() {
                let record = RawRecord::parse(rest).ok()?;
                if record.kind == RecordKind::Tombstone && record.timestamp != DEPENDENT_TIME {
                    sequences.insert(record.seq);
                } else {
                    waits_alone = false;
                }
                rest = rest.get(record.len..)?;
            }
        }
        Some((sequences, waits_alone))
    }

    /// Charges a quick read for a lookup among the loaded records of a block.
    pub(in crate::file) fn pay_for_index(
        &self,
        meter: &ReadMeter,
        position: usize,
    ) -> StoreResult<()> {
        let loaded = self.get(position).and_then(|block| block.cached().loaded());
        let records = loaded.map_or(0, LoadedRecords::unindexed);
        let cost = COST_OF_INDEX_LOOKUP + records as u64 * COST_OF_VISIT;
        if records > MAX_VISITED { meter.spend_slowly(cost) } else { meter.spend(cost) }
    }

    /// Returns the error that a reader gets for the lost message `seq`.
    pub(in crate::file) fn lost_message(&self, seq: u64) -> StoreError {
        let position = self.position_at_or_after(seq);
        let block = self.get(position).map_or(0, |block| block.index());
        corrupt_message(block, RecordError::Checksum)
    }

    /// Panics unless the invariants in the module documentation hold.
    pub(in crate::file) fn check_invariants(&self, totals: &Totals) {
        let mut messages = 0;
        let mut bytes = 0;
        let mut last = 0;
        for block in self.blocks.iter() {
            messages += block.messages();
            bytes += block.bytes();
            block.check_invariants();
            assert!(
                block.is_empty() || block.first().seq > last,
                "blocks overlap at {}",
                block.index()
            );
            assert!(
                block.last().seq >= last,
                "blocks out of order at {}: {:?}",
                block.index(),
                self.blocks
                    .iter()
                    .map(|b| (b.index(), b.first().seq, b.last().seq))
                    .collect::<Vec<_>>()
            );
            last = block.last().seq;
        }

        assert_eq!(messages, totals.messages);
        assert_eq!(bytes, totals.bytes);
        assert!(last <= totals.last.seq);
        if messages > 0 {
            let first = self.blocks.iter().find(|block| !block.is_empty());
            assert_eq!(first.map(|block| block.first().seq), Some(totals.first.seq));
        }
    }
}

impl Deref for BlockList {
    type Target = VecDeque<Block>;

    #[inline]
    fn deref(&self) -> &Self::Target {
        &self.blocks
    }
}

impl DerefMut for BlockList {
    #[inline]
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.blocks
    }
}

pub(in crate::file) fn corrupt_message(block: u32, error: RecordError) -> StoreError {
    StoreError::CorruptMessage { block: u64::from(block), reason: error.to_string() }
}
