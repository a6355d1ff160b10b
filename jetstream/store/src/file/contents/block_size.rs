//! The size at which a store closes its last block and starts a new block.

use super::block_list::BlockList;
use jetstream_util::time::Instant;
use std::time::Duration;

/// A small block that fills up in less time is followed by a larger block.
const BUSY_FILL_TIME: Duration = Duration::from_secs(1);
/// A stream that fills no block for this long no longer needs larger blocks.
const QUIET_TIME: Duration = Duration::from_secs(30);
/// The size up to which the smallest blocks grow.
const MAX_ADAPTED_BLOCK_SIZE: u64 = 32 * MIN_BLOCK_SIZE;

pub(in crate::file) const MIN_BLOCK_SIZE: u64 = 32_000;

/// The block size of a store. The size is fixed, unless it starts at [`MIN_BLOCK_SIZE`].
///
/// Invariant: a size that adapts stays between [`MIN_BLOCK_SIZE`] and [`MAX_ADAPTED_BLOCK_SIZE`].
#[derive(Debug)]
pub(in crate::file) struct BlockSize {
    bytes: u64,
    /// When a block last became full, or `None` if the size is fixed.
    filled_at: Option<Instant>,
}

impl BlockSize {
    pub(in crate::file) fn new(bytes: u64, now: Instant) -> BlockSize {
        BlockSize { bytes, filled_at: (bytes == MIN_BLOCK_SIZE).then_some(now) }
    }

    /// Returns the current size in bytes.
    #[inline]
    pub(in crate::file) fn get(&self) -> u64 {
        self.bytes
    }

    /// Adapts the size of the smallest blocks to the stream's traffic. Replacing a block costs
    /// several syncs, so a busy stream with a small `max_bytes` gets larger blocks, whereas a quiet
    /// one keeps little garbage on the disk.
    pub(in crate::file) fn adapt(&mut self, blocks: &BlockList, now: Instant) {
        let Some(filled_at) = &mut self.filled_at else { return };
        let is_busy = now.saturating_since(std::mem::replace(filled_at, now)) < BUSY_FILL_TIME;
        let has_dropped = blocks.front().is_some_and(|first| first.index() > 1);
        let size = if is_busy && has_dropped { self.bytes * 2 } else { self.bytes / 2 };
        self.bytes = size.clamp(MIN_BLOCK_SIZE, MAX_ADAPTED_BLOCK_SIZE);
    }

    /// Whether the last block is larger than the stream needs, because a burst of traffic has ended
    /// or the block was written before a restart.
    pub(in crate::file) fn has_oversized_block(&self, blocks: &BlockList, now: Instant) -> bool {
        let Some((last, filled_at)) = blocks.back().zip(self.filled_at) else { return false };
        let is_quiet = now.saturating_since(filled_at) >= QUIET_TIME;
        last.file().raw_len() > MIN_BLOCK_SIZE && (is_quiet || self.bytes == MIN_BLOCK_SIZE)
    }

    /// Panics if a size that adapts has left its range.
    pub(in crate::file) fn check_invariants(&self) {
        let is_in_range = (MIN_BLOCK_SIZE..=MAX_ADAPTED_BLOCK_SIZE).contains(&self.bytes);
        assert!(self.filled_at.is_none() || is_in_range, "the block size is {}", self.bytes);
    }
}
