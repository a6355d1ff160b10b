//! Finding a key's oldest value in a block that is not loaded.
//!
//! Each put into a bucket displaces such a value, in any of its blocks. So a block that was searched
//! once keeps the sequences of its messages by the hashes of their subjects.
//!
//! Invariant: that list has all live messages of its block. It may have removed ones too, and
//! subjects may share a hash, so a match counts only once its subject has been compared.

use super::FileStore;
use super::block::Block;
use super::subject_index::SubjectHash;
use crate::store::error::StoreResult;
use crate::store::read_budget::COST_OF_VISIT;

/// The most messages that the blocks of a store list, in eight bytes each.
const MAX_LISTED: u64 = 8 << 20;
/// The longest history of a bucket. A search passes the removed messages of its subject one by one.
const MAX_HISTORY: i64 = 64;

/// The sequences of a block's messages, by the hashes of their subjects.
#[derive(Debug)]
pub(super) struct SubjectSequences {
    base: u64,
    /// The hash of each message and its distance from `base`, sorted.
    entries: Box<[(SubjectHash, u32)]>,
}

impl SubjectSequences {
    /// Lists the live messages of a block. Returns `None` unless all their outlines are in memory.
    fn of(block: &Block) -> Option<SubjectSequences> {
        let base = block.first.seq;
        let mut entries = Vec::new();
        for seq in std::iter::successors(block.next_live(base), |seq| block.next_live(seq + 1)) {
            let hash = SubjectHash::of(block.outline(seq)?.subject);
            entries.push((hash, u32::try_from(seq - base).ok()?));
        }
        entries.sort_unstable();
        Some(SubjectSequences { base, entries: entries.into_boxed_slice() })
    }

    /// The first live sequence of `block` whose subject has this hash.
    fn first_live(&self, hash: SubjectHash, block: &Block) -> Option<u64> {
        let start = self.entries.partition_point(|(other, _)| *other < hash);
        self.entries[start..]
            .iter()
            .take_while(|(other, _)| *other == hash)
            .map(|(_, distance)| self.base + u64::from(*distance))
            .find(|seq| block.is_live(*seq))
    }
}

impl FileStore {
    /// Whether this is a bucket whose blocks cannot all stay loaded.
    pub(super) fn is_large_bucket(&self) -> bool {
        (1..=MAX_HISTORY).contains(&self.config.max_msgs_per_subject)
            && !self.cache.fits(&self.blocks)
    }

    /// The first live sequence of a subject in one block. In doubt it loads the block.
    pub(super) fn first_in_block(
        &mut self,
        position: usize,
        subject: &[u8],
    ) -> StoreResult<Option<u64>> {
        let hash = SubjectHash::of(subject);
        let is_closed = position + 1 < self.blocks.len();
        if is_closed && !self.blocks[position].is_loaded() && self.is_large_bucket() {
            self.list_sequences(position)?;
            let block = &self.blocks[position];
            if let Some(listed) = &block.subject_sequences {
                let Some(seq) = listed.first_live(hash, block) else { return Ok(None) };
                if self.confirms_subject(position, seq, subject) {
                    return Ok(Some(seq));
                }
            }
        }

        self.load_for_index(position)?;
        let loaded = self.blocks[position].loaded.as_mut();
        Ok(loaded.and_then(|loaded| loaded.first_of(subject, hash, 0)))
    }

    /// Gives a block its list, if it has none and the store has room for it.
    fn list_sequences(&mut self, position: usize) -> StoreResult<()> {
        let block = &self.blocks[position];
        if block.subject_sequences.is_some() {
            return Ok(());
        }
        let lists = self.blocks.iter().filter_map(|block| block.subject_sequences.as_ref());
        let listed: u64 = lists.map(|list| list.entries.len() as u64).sum();
        if listed + block.messages > MAX_LISTED {
            return Ok(());
        }

        self.meter.spend_slowly(block.messages * COST_OF_VISIT)?;
        self.load_outlines(position)?;
        let block = &mut self.blocks[position];
        block.subject_sequences = SubjectSequences::of(block);
        Ok(())
    }

    /// Whether the block's table, or a read of the one record, shows that a message has `subject`.
    fn confirms_subject(&mut self, position: usize, seq: u64, subject: &[u8]) -> bool {
        if let Some(outline) = self.blocks[position].listed(seq) {
            return outline.subject == subject;
        }
        self.read_cold(position, seq)
            .is_some_and(|cold| cold.bytes.get(cold.raw.subject.clone()) == Some(subject))
    }
}
