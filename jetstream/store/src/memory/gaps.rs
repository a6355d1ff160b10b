//! The deleted sequences, which are the gaps among the messages, and their exchange with replicas.

use super::MemoryStore;
use crate::deletes::{DeleteBlock, ReplicatedState};
use crate::error::StoreResult;
use crate::seqset::SequenceSet;

/// A gap of at least this many sequences is encoded for replicas as a range, not as members of a
/// set.
const MIN_RUN: u64 = 1 << 16;

impl MemoryStore {
    /// The ranges of absent sequences between the first and the last.
    pub(super) fn gaps(&self) -> impl Iterator<Item = std::ops::RangeInclusive<u64>> + '_ {
        let mut expected = self.first;
        let end = self.last.saturating_add(1);
        let present = self.slots.from(self.first).map(|(sequence, _)| sequence);
        let held = !self.slots.is_empty();
        present.chain(held.then_some(end)).filter_map(move |sequence| {
            let gap = expected..=sequence.saturating_sub(1);
            let missing = sequence > expected;
            expected = sequence.saturating_add(1);
            missing.then_some(gap)
        })
    }

    /// Returns the number of sequences between the first and the last that hold no message.
    pub(super) fn num_deleted(&self) -> u64 {
        if self.last > self.first {
            (self.last - self.first + 1).saturating_sub(self.slots.len())
        } else {
            0
        }
    }

    /// Implements [`Store::sync_deleted`](crate::Store::sync_deleted).
    pub(super) fn remove_deleted(&mut self, deleted: &[DeleteBlock]) -> StoreResult<()> {
        self.check_open()?;
        for block in deleted {
            let (first, last, _) = block.state();
            if first > self.last {
                continue;
            }
            // Visit only the stored messages, so that a long range is cheap.
            let gone: Vec<u64> = match block {
                DeleteBlock::Range { .. } => self
                    .slots
                    .from(first)
                    .map(|(sequence, _)| sequence)
                    .take_while(|sequence| *sequence <= last)
                    .collect(),
                _ => block.iter().filter(|sequence| self.slots.get(*sequence).is_some()).collect(),
            };
            for sequence in gone {
                self.remove_one(sequence);
            }
        }
        Ok(())
    }

    /// Implements [`Store::encoded_state`](crate::Store::encoded_state).
    pub(super) fn encode_state(&mut self, failed: u64) -> StoreResult<Vec<u8>> {
        self.check_open()?;
        let mut set = SequenceSet::new();
        let mut deleted = Vec::new();
        for gap in self.gaps() {
            let count = gap.end() - gap.start() + 1;
            if count >= MIN_RUN {
                deleted.push(DeleteBlock::Range { first: *gap.start(), count });
            } else {
                set.insert_range(gap);
            }
        }
        if !set.is_empty() {
            deleted.push(DeleteBlock::Set(set));
        }
        // Sort the blocks, because a replica stops at the first block that lies beyond its last
        // sequence.
        deleted.sort_by_key(|block| block.state().0);

        let state = ReplicatedState {
            messages: self.slots.len(),
            bytes: self.bytes,
            first: self.first.into(),
            last: self.last.into(),
            failed,
            deleted,
            ..ReplicatedState::default()
        };
        Ok(state.encode())
    }
}
