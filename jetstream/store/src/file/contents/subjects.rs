//! The stream-wide subject tree: how many messages each subject has, and in which blocks.
//!
//! Invariant: every subject in the tree has at least one message, and its first block is not after
//! its last block.

use std::ops::{Deref, DerefMut, RangeInclusive};

use super::totals::Totals;
use crate::error::StoreResult;
use crate::file::block::Block;
use crate::file::block::subject_index::SubjectHash;
use crate::file::format::index_db::{IndexedSubject, IndexedSubjects};
use crate::filter::SubjectFilter;
use crate::read_budget::ReadMeter;
use sublist::stree::SubjectTree;

/// The value of `SubjectInfo::last` when even the subject's last block is only an upper bound.
pub(in crate::file) const LAST_BLOCK_IS_BOUND: u64 = u64::MAX;

/// The maximum number of subjects looked up one by one in a block's index; for more, the records
/// are scanned.
pub(in crate::file) const MAX_REQUESTED: usize = 2048;

/// What the subject tree knows about the messages that match a filter.
pub(in crate::file) struct MatchCount {
    /// The number of matching messages, or `None` for subjects that are not indexed.
    pub total: Option<u64>,
    /// The number of matching subjects.
    pub subjects: usize,
    /// The numbers of the blocks that may hold matching messages.
    pub blocks: RangeInclusive<u32>,
}

/// The state of a subject before a message was stored.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::file) struct PriorSubjectState {
    pub messages: u64,
    /// As in [`SubjectInfo::last`].
    pub last: u64,
}

/// The subjects of a store's live messages.
#[derive(Default)]
pub(in crate::file) struct Subjects(SubjectTree<SubjectInfo>);

impl Subjects {
    /// Returns the matching subjects with their entries in the subject tree, sorted by subject.
    pub(in crate::file) fn matching(
        &self,
        filter: &SubjectFilter,
    ) -> Vec<(Box<[u8]>, SubjectInfo)> {
        let mut found: Vec<(Box<[u8]>, SubjectInfo)> = Vec::new();
        filter.visit(&self.0, |subject, info| {
            found.push((subject.into(), *info));
            true
        });
        if matches!(filter, SubjectFilter::Any(_)) {
            found.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
        }
        found
    }

    /// Returns the matching subjects, each with the range of blocks that may hold it.
    pub(in crate::file) fn candidates(
        &self,
        meter: &ReadMeter,
        filter: &SubjectFilter,
    ) -> StoreResult<Vec<Candidate>> {
        self.first_candidates(meter, filter, usize::MAX)
    }

    /// Like [`Subjects::candidates`], but `None` for a *wide* filter, which matches more than
    /// [`MAX_REQUESTED`] subjects.
    pub(in crate::file) fn few_candidates(
        &self,
        meter: &ReadMeter,
        filter: &SubjectFilter,
    ) -> StoreResult<Option<Vec<Candidate>>> {
        let found = self.first_candidates(meter, filter, MAX_REQUESTED + 1)?;
        Ok((found.len() <= MAX_REQUESTED).then_some(found))
    }

    /// Returns the matching subjects after a search has found no match in a block, so that the
    /// search can skip later blocks. If only the rest of a block was searched, returns `None` for a
    /// wide filter. A consumer reaches the end of almost every block in this way, and listing all
    /// subjects each time would be too slow.
    pub(in crate::file) fn candidates_after_miss(
        &self,
        meter: &ReadMeter,
        filter: &SubjectFilter,
        is_whole_block: bool,
    ) -> StoreResult<Option<Vec<Candidate>>> {
        if is_whole_block {
            self.candidates(meter, filter).map(Some)
        } else {
            self.few_candidates(meter, filter)
        }
    }

    fn first_candidates(
        &self,
        meter: &ReadMeter,
        filter: &SubjectFilter,
        max: usize,
    ) -> StoreResult<Vec<Candidate>> {
        meter.walk(filter, &self.0)?;
        let mut found = Vec::new();
        filter.visit(&self.0, |subject, info| {
            found.push(Candidate {
                subject: subject.into(),
                hash: SubjectHash::of(subject),
                total: info.total,
                first_block: info.first_block,
                last_block: info.last_block,
            });
            found.len() < max
        });
        Ok(found)
    }

    /// Subtracts the removed message `seq`, which was in the block with the index `block`.
    pub(in crate::file) fn forget_message(&mut self, subject: &[u8], seq: u64, block: u32) {
        if subject.is_empty() {
            return;
        }
        let Some(info) = self.find_mut(subject) else { return };
        info.total -= 1;
        if info.last == seq {
            info.last = LAST_BLOCK_IS_BOUND;
        } else if info.last == 0 && info.last_block == block {
            // The message may have been the subject's last in this block.
            info.last = LAST_BLOCK_IS_BOUND;
        }

        // The subject's only remaining message is in its last block. Record that, or the next put
        // of the key would search all blocks from the block of the removed value on.
        if info.total == 1 && info.last != 0 && info.last != LAST_BLOCK_IS_BOUND {
            info.first_block = info.last_block;
        }
        if info.total == 0 {
            self.delete(subject);
        }
    }

    /// Takes truncated messages out of the subject tree. No block above `last_block` has messages.
    pub(in crate::file) fn forget_truncated(
        &mut self,
        truncated: &IndexedSubjects,
        last_block: u32,
    ) {
        for IndexedSubject { subject, total, .. } in truncated.iter() {
            let Some(info) = self.find_mut(subject) else { continue };
            info.total = info.total.saturating_sub(total);
            info.last_block = info.last_block.min(last_block);
            info.last = LAST_BLOCK_IS_BOUND;
            if info.total == 0 {
                self.delete(subject);
            }
        }
    }

    /// How many messages match, and in which blocks they may be.
    pub(in crate::file) fn count_matches(
        &self,
        totals: &Totals,
        filter: &SubjectFilter,
    ) -> MatchCount {
        if filter.is_all() {
            return MatchCount { total: Some(totals.messages), subjects: 0, blocks: 0..=u32::MAX };
        }
        if let SubjectFilter::Literal(subject) = filter
            && !sublist_indexes(subject)
        {
            // Subjects that are not indexed need a scan.
            return MatchCount { total: None, subjects: 0, blocks: 0..=u32::MAX };
        }
        let (mut total, mut subjects) = (0, 0);
        let (mut first, mut last) = (u32::MAX, 0);
        filter.visit(&self.0, |_, info| {
            total += info.total;
            subjects += 1;
            first = first.min(info.first_block);
            last = last.max(info.last_block);
            true
        });
        MatchCount { total: Some(total), subjects, blocks: first..=last }
    }

    /// Records the last sequences of all subjects whose last message is in this block, so that the
    /// block need not be loaded again for each subject.
    pub(in crate::file) fn learn_last(&mut self, block: &mut Block) {
        let index = block.index();
        let Some(loaded) = block.cached_mut().loaded_mut() else { return };

        loaded.visit_lasts(|subject, last| {
            if let Some(info) = self.find_mut(subject)
                && info.last == 0
                && info.last_block == index
            {
                info.last = last;
            }
        });
    }

    /// Adds `messages` messages of a subject, which are in the block with the index `block`.
    pub(in crate::file) fn add_many(&mut self, subject: &[u8], messages: u64, block: u32) {
        if subject.is_empty() || messages == 0 {
            return;
        }
        let fresh = SubjectInfo { total: 0, first_block: block, last_block: block, last: 0 };
        if let Some((info, _)) = self.entry_or_insert_with(subject, || fresh) {
            info.total += messages;
            info.first_block = info.first_block.min(block);
            info.last_block = info.last_block.max(block);
            info.last = 0;
        }
    }

    /// Subtracts the `count` messages of a subject in a block that is being emptied.
    pub(in crate::file) fn forget_many(&mut self, subject: &[u8], count: u64, block: u32) {
        let Some(info) = self.find_mut(subject) else { return };
        info.total = info.total.saturating_sub(count);
        if info.last_block == block {
            info.last = LAST_BLOCK_IS_BOUND;
        } else if info.first_block == block {
            info.first_block = block + 1;
        }
        if info.total == 0 {
            self.delete(subject);
        }
    }

    /// Panics unless the invariant in the module documentation holds. Returns the number of
    /// messages of all subjects.
    pub(in crate::file) fn check_invariants(&self) -> u64 {
        let mut indexed = 0;
        self.iter_unordered(|_, info| {
            assert!(info.total > 0 && info.first_block <= info.last_block);
            indexed += info.total;
            true
        });
        indexed
    }

    /// Adds the new last message `seq` of a subject, which is in the block with the index `block`.
    /// Returns the previous state of the subject.
    #[inline]
    pub(in crate::file) fn add_message(
        &mut self,
        subject: &[u8],
        seq: u64,
        block: u32,
    ) -> PriorSubjectState {
        if !subject.is_empty() {
            let fresh = SubjectInfo { total: 0, first_block: block, last_block: block, last: seq };
            if let Some((info, _)) = self.entry_or_insert_with(subject, || fresh) {
                let held = PriorSubjectState { messages: info.total, last: info.last };
                info.total += 1;
                info.last_block = block;
                info.last = seq;
                return held;
            }
        }
        PriorSubjectState::default()
    }
}

impl Deref for Subjects {
    type Target = SubjectTree<SubjectInfo>;

    #[inline]
    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Subjects {
    #[inline]
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

/// The entry of a subject in the stream-wide subject tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::file) struct SubjectInfo {
    pub(in crate::file) total: u64,
    /// No block below this one holds the subject.
    pub(in crate::file) first_block: u32,
    pub(in crate::file) last_block: u32,
    /// The subject's last sequence, or 0 if the sequence must be looked up in the subject's last
    /// block.
    pub(in crate::file) last: u64,
}

/// A matching subject, with the range of blocks that may hold it.
#[derive(Debug)]
pub(in crate::file) struct Candidate {
    pub subject: Box<[u8]>,
    pub hash: SubjectHash,
    pub total: u64,
    pub first_block: u32,
    pub last_block: u32,
}

impl Candidate {
    pub(in crate::file) fn may_be_in(&self, block: u32) -> bool {
        self.first_block <= block && block <= self.last_block
    }
}

/// Returns whether the subject tree can index `subject`.
pub(in crate::file) fn sublist_indexes(subject: &[u8]) -> bool {
    !subject.is_empty() && sublist::stree::SubjectTree::<()>::is_indexable(subject)
}
