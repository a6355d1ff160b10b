//! The totals of a stream: its message count, its size, and its first and last sequence.

use super::block_list::BlockList;
use crate::deletes::ReplicatedState;
use crate::error::{StoreError, StoreResult};
use crate::file::block::Mark;
use crate::limits::Limits;
use jetstream_api::types::{MAX_SEQUENCE, StreamSequence};
use jetstream_util::time::Timestamp;

/// The stream's message count, bytes, and first and last message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(in crate::file) struct Totals {
    pub messages: u64,
    pub bytes: u64,
    pub first: Mark,
    pub last: Mark,
}

impl Totals {
    /// Sets the stream's first message from the blocks.
    pub(in crate::file) fn select_first(&mut self, blocks: &BlockList) {
        self.first = match blocks.iter().find(|block| !block.is_empty()) {
            Some(block) => block.first(),
            None => Mark { seq: self.last.seq + 1, timestamp: Timestamp::ZERO.nanos() },
        };
    }

    /// Returns the sequence for the next record. `sequence` is the caller's choice, or 0 if the
    /// caller has none.
    pub(in crate::file) fn next_sequence(&self, sequence: u64) -> StoreResult<u64> {
        let next = self.last.seq.saturating_add(1);
        if sequence != 0 && sequence != next {
            return Err(StoreError::SequenceMismatch);
        }
        if next > MAX_SEQUENCE { Err(StoreError::SequencesExhausted) } else { Ok(next) }
    }

    /// Fails if `seq` lies outside the range of the stored messages.
    pub(in crate::file) fn check_removable(&self, seq: u64) -> StoreResult<()> {
        if seq == 0 {
            return Err(StoreError::MessageNotFound);
        }
        if seq > self.last.seq {
            return Err(StoreError::Eof);
        }
        if self.messages == 0 || seq < self.first.seq {
            return Err(StoreError::MessageNotFound);
        }
        Ok(())
    }

    /// Whether the stream has more messages or bytes than `limits` allow.
    pub(in crate::file) fn exceeds(&self, limits: Limits) -> bool {
        let is_over = |held, limit| limit > 0 && held > limit;
        is_over(self.messages, limits.messages) || is_over(self.bytes, limits.bytes)
    }

    /// The binary state for replication.
    pub(in crate::file) fn replicated_state(&self, blocks: &BlockList, failed: u64) -> Vec<u8> {
        ReplicatedState {
            messages: self.messages,
            bytes: self.bytes,
            first: StreamSequence::new(self.first.seq),
            last: StreamSequence::new(self.last.seq),
            failed,
            deleted: blocks.delete_blocks(self),
            ..ReplicatedState::default()
        }
        .encode()
    }

    /// Adds a new last message of `len` bytes.
    #[inline]
    pub(in crate::file) fn add_message(&mut self, message: Mark, len: u64) {
        if self.messages == 0 {
            self.first = message;
        }
        self.messages += 1;
        self.bytes += len;
        self.last = message;
    }

    /// Advances the last sequence without adding a message.
    pub(in crate::file) fn skip_to(&mut self, last: Mark) {
        self.last = last;
        if self.messages == 0 {
            self.first = Mark { seq: last.seq + 1, timestamp: Timestamp::ZERO.nanos() };
        }
    }
}
