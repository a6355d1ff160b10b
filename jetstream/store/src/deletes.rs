//! The binary stream state that replicas exchange, and the delete blocks in it.
//!
//! The layout:
//! ```text
//! u8 42 | u8 1 | uvarint msgs | uvarint bytes | uvarint first | uvarint last | uvarint failed
//!     | uvarint deleted | delete blocks, to the end, if deleted > 0
//! version 2: before `deleted`, uvarint number of sources | their positions, as in `positions`
//! delete block: 22 ... an encoded sequence set, or 33 | uvarint first | uvarint count
//! ```

use crate::error::{StoreError, StoreResult};
use crate::seqset::SequenceSet;
use crate::source_positions::{SourcePosition, put_entry, take_entry};
use jetstream_api::types::StreamSequence;
use jetstream_util::varint::{put_uvarint, take_uvarint};
use std::collections::BTreeMap;

const STATE_MAGIC: u8 = 42;
const STATE_VERSION: u8 = 1;
/// The version that includes the positions of sources. Servers before 2.15 refuse this version.
const STATE_VERSION_WITH_SOURCES: u8 = 2;
const RUN_MAGIC: u8 = 33;

/// A group of sequences that hold no message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DeleteBlock {
    /// An arbitrary set of sequences.
    Set(SequenceSet),
    /// `count` sequences from `first`.
    Range {
        /// The first sequence of the range.
        first: u64,
        /// The number of sequences in the range.
        count: u64,
    },
}

impl DeleteBlock {
    /// Returns the first sequence, the last sequence and the number of sequences, or zeros for an
    /// empty set.
    pub fn state(&self) -> (u64, u64, u64) {
        match self {
            DeleteBlock::Set(set) => set.state(),
            DeleteBlock::Range { first, count } => {
                (*first, first.saturating_add(count.saturating_sub(1)), *count)
            }
        }
    }

    /// Iterates over the deleted sequences. The sender chooses the length of a range, so the caller
    /// must bound the iteration.
    pub fn iter(&self) -> Box<dyn Iterator<Item = u64> + '_> {
        match self {
            DeleteBlock::Set(set) => Box::new(set.iter()),
            DeleteBlock::Range { first, count } => Box::new(*first..first.saturating_add(*count)),
        }
    }

    /// Appends the block's encoding.
    pub fn encode_into(&self, out: &mut Vec<u8>) {
        match self {
            DeleteBlock::Set(set) => set.encode_into(out),
            DeleteBlock::Range { first, count } => {
                out.push(RUN_MAGIC);
                put_uvarint(out, *first);
                put_uvarint(out, *count);
            }
        }
    }

    fn take(input: &mut &[u8]) -> Option<DeleteBlock> {
        match input.first()? {
            &RUN_MAGIC => {
                *input = input.get(1..)?;
                let first = take_uvarint(input)?;
                Some(DeleteBlock::Range { first, count: take_uvarint(input)? })
            }
            _ => {
                let (set, len) = SequenceSet::decode(input).ok()?;
                *input = input.get(len..)?;
                Some(DeleteBlock::Set(set))
            }
        }
    }
}

/// Returns the total number of sequences in `blocks`. The sum saturates.
pub fn count_deleted(blocks: &[DeleteBlock]) -> u64 {
    blocks.iter().fold(0, |total, block| total.saturating_add(block.state().2))
}

/// The state of a stream, as stored in a snapshot of its RAFT group.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ReplicatedState {
    /// The number of stored messages.
    pub messages: u64,
    /// The number of stored bytes.
    pub bytes: u64,
    /// First sequence.
    pub first: StreamSequence,
    /// Last sequence.
    pub last: StreamSequence,
    /// The number of proposals that the stream has refused.
    pub failed: u64,
    /// The stream's position in each source, by index name.
    pub sources: BTreeMap<Vec<u8>, SourcePosition>,
    /// The deleted sequences between `first` and `last`.
    pub deleted: Vec<DeleteBlock>,
}

impl ReplicatedState {
    /// Returns the sequences up to `end` that hold a message, in ascending order.
    pub(crate) fn held_until(&self, end: u64) -> impl Iterator<Item = u64> + '_ {
        let end = end.min(self.last.get());
        let mut blocks = self.deleted.iter().map(|block| (block, block.state().1)).peekable();
        let mut sequence = self.first.previous().get();
        std::iter::from_fn(move || {
            while sequence < end {
                sequence += 1;
                while blocks.next_if(|(_, last)| *last < sequence).is_some() {}
                match blocks.peek() {
                    Some((DeleteBlock::Range { first, .. }, last)) if *first <= sequence => {
                        sequence = *last;
                    }
                    Some((DeleteBlock::Set(set), _)) if set.contains(sequence) => {}
                    _ => return Some(sequence),
                }
            }
            None
        })
    }

    /// Whether `bytes` start like a binary stream state, as opposed to the JSON form.
    pub fn is_encoded(bytes: &[u8]) -> bool {
        let known = [STATE_VERSION, STATE_VERSION_WITH_SOURCES];
        matches!(bytes, [STATE_MAGIC, version, ..] if known.contains(version))
    }

    /// Returns the binary form. If the last sequence is not above the first sequence, the count of
    /// deleted sequences is 0 and the delete blocks are omitted.
    pub fn encode(&self) -> Vec<u8> {
        let has_sources = !self.sources.is_empty();
        let version = if has_sources { STATE_VERSION_WITH_SOURCES } else { STATE_VERSION };
        let mut out = vec![STATE_MAGIC, version];
        let deleted = if self.last > self.first { count_deleted(&self.deleted) } else { 0 };
        for value in [self.messages, self.bytes, self.first.get(), self.last.get(), self.failed] {
            put_uvarint(&mut out, value);
        }
        if has_sources {
            put_uvarint(&mut out, self.sources.len() as u64);
            self.sources.iter().for_each(|(name, source)| put_entry(&mut out, name, source));
        }
        put_uvarint(&mut out, deleted);
        if deleted > 0 {
            self.deleted.iter().for_each(|block| block.encode_into(&mut out));
        }
        out
    }

    /// Decodes the binary form. Fails with [`StoreError::BadStreamStateEncoding`] if `bytes` have
    /// another format, and with [`StoreError::CorruptStreamState`] if `bytes` are truncated or
    /// contain an unknown block.
    pub fn decode(bytes: &[u8]) -> StoreResult<ReplicatedState> {
        if !Self::is_encoded(bytes) {
            return Err(StoreError::BadStreamStateEncoding);
        }
        let mut input = bytes.get(2..).unwrap_or_default();
        let has_sources = bytes.get(1) == Some(&STATE_VERSION_WITH_SOURCES);
        Self::take_fields(&mut input, has_sources).ok_or(StoreError::CorruptStreamState)
    }

    fn take_fields(input: &mut &[u8], has_sources: bool) -> Option<ReplicatedState> {
        let mut state = ReplicatedState {
            messages: take_uvarint(input)?,
            bytes: take_uvarint(input)?,
            first: take_uvarint(input)?.into(),
            last: take_uvarint(input)?.into(),
            failed: take_uvarint(input)?,
            sources: BTreeMap::new(),
            deleted: Vec::new(),
        };
        if has_sources {
            for _ in 0..take_uvarint(input)? {
                let (name, position) = take_entry(input)?;
                state.sources.insert(name.to_vec(), position);
            }
        }
        // A truncated count is treated as 0, as the Go server does.
        if take_uvarint(input).unwrap_or(0) > 0 {
            while !input.is_empty() {
                state.deleted.push(DeleteBlock::take(input)?);
            }
        }
        Some(state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn sample() -> ReplicatedState {
        ReplicatedState {
            messages: 10,
            bytes: 400,
            first: StreamSequence::new(22),
            last: StreamSequence::new(3000),
            failed: 7,
            sources: BTreeMap::new(),
            deleted: vec![
                DeleteBlock::Range { first: 23, count: 100 },
                DeleteBlock::Set((200..2900).step_by(3).collect()),
            ],
        }
    }

    #[test]
    fn state_without_deletes_is_a_few_varints() {
        let state = ReplicatedState { deleted: Vec::new(), ..sample() };
        assert_eq!(state.encode(), [42, 1, 10, 0x90, 3, 22, 0xb8, 0x17, 7, 0]);
        assert_eq!(ReplicatedState::decode(&state.encode()), Ok(state));
    }

    #[test]
    fn state_with_deletes_round_trips() {
        let state = sample();
        assert_eq!(count_deleted(&state.deleted), 1000);
        assert_eq!(ReplicatedState::decode(&state.encode()), Ok(state));
    }

    #[test]
    fn state_with_sources_is_encoded_as_version_2() {
        let position =
            SourcePosition { sequence: 300, identity: "ident".to_owned(), ..Default::default() };
        let sources = BTreeMap::from([(b"O > >".to_vec(), position)]);
        let state = ReplicatedState { sources, ..sample() };
        let bytes = state.encode();
        let start = b"\x2a\x02\x0a\x90\x03\x16\xb8\x17\x07\x01\x05O > >\xac\x02\x05ident\xe8\x07";
        assert!(bytes.starts_with(start), "{bytes:?}");
        assert_eq!(ReplicatedState::decode(&bytes), Ok(state));
        assert_eq!(ReplicatedState::decode(&bytes[..15]), Err(StoreError::CorruptStreamState));
    }

    #[test]
    fn deleted_sequences_are_encoded_only_if_the_last_sequence_is_above_the_first() {
        let state = ReplicatedState { last: StreamSequence::new(22), ..sample() };
        let decoded = ReplicatedState::decode(&state.encode()).expect("valid");
        assert!(decoded.deleted.is_empty());
    }

    #[test]
    fn unknown_format_and_corrupt_state_give_different_errors() {
        let foreign = Err(StoreError::BadStreamStateEncoding);
        assert_eq!(ReplicatedState::decode(b""), foreign);
        assert_eq!(ReplicatedState::decode(b"{\"messages\":1}"), foreign);
        assert_eq!(ReplicatedState::decode(&[42, 3, 0, 0, 0, 0, 0, 0]), foreign);
        let corrupt = Err(StoreError::CorruptStreamState);
        assert_eq!(ReplicatedState::decode(&[42, 1, 0, 0, 0, 0]), corrupt);
        assert_eq!(ReplicatedState::decode(&[42, 1, 0, 0, 0, 0, 0, 1, 99]), corrupt);
        assert_eq!(ReplicatedState::decode(&[42, 1, 0, 0, 0, 0, 0, 1, 33, 5]), corrupt);
        let mut cut = sample().encode();
        cut.pop();
        assert_eq!(ReplicatedState::decode(&cut), corrupt);
    }

    #[test]
    fn delete_ranges_and_sets_report_their_bounds_and_members() {
        for (block, state) in [
            (DeleteBlock::Range { first: 2, count: 1 }, (2, 2, 1)),
            (DeleteBlock::Set([2].into_iter().collect()), (2, 2, 1)),
            (DeleteBlock::Set([2, 5].into_iter().collect()), (2, 5, 2)),
            (DeleteBlock::Range { first: 2, count: 4 }, (2, 5, 4)),
            (DeleteBlock::Set([].into_iter().collect()), (0, 0, 0)),
            (DeleteBlock::Set(SequenceSet::new()), (0, 0, 0)),
        ] {
            assert_eq!(block.state(), state);
            let members: Vec<u64> = block.iter().collect();
            assert_eq!(members.len() as u64, state.2);
            assert!(members.first().is_none_or(|first| *first == state.0));
            assert!(members.last().is_none_or(|last| *last == state.1));
        }
    }

    #[test]
    fn delete_range_at_the_maximum_sequence_does_not_overflow() {
        let run = DeleteBlock::Range { first: u64::MAX, count: u64::MAX };
        assert_eq!(run.state(), (u64::MAX, u64::MAX, u64::MAX));
        assert_eq!(run.iter().count(), 0);
        assert_eq!(count_deleted(&[run.clone(), run]), u64::MAX);
    }

    proptest! {
        #[test]
        fn any_bytes_decode_or_fail_cleanly(tail in prop::collection::vec(any::<u8>(), 0..400)) {
            let bytes = [&[42, 1, 1, 1, 1, 1, 1, 1][..], &tail].concat();
            if let Ok(state) = ReplicatedState::decode(&bytes) {
                prop_assert_eq!(state.messages, 1);
            }
        }
    }
}
