//! Which bytes of a store's blocks stay in memory, and for how long.
//!
//! The bytes themselves are in their [`Block`]. [`BlockCache`] decides when they go.
//!
//! Invariants:
//! * The limit lies between a [`FIRST_SHARE`]th and [`MAX_TIMES`] the configured size.
//! * After [`BlockCache::shrink`] the loaded blocks are within that limit, or only the last block
//!   and the one in use are loaded.
//! * Bytes that are not written yet stay, and so does a file that is not synced yet.

use std::collections::VecDeque;
use std::time::Duration;

use super::block::{Block, SpareTails};
use super::point_read::{ColdRecord, Marks};
use super::readahead::{Window, Windows};
use crate::util::clock::ClockStep;

/// The limit starts at the configured size divided by this.
const FIRST_SHARE: usize = 4;
/// The limit grows to at most this multiple of the configured size while readers keep reloading
/// evicted blocks.
const MAX_TIMES: usize = 8;

/// What the [`BlockCache`] knows of the use of one block.
#[derive(Debug, Default)]
pub(super) struct BlockUse {
    /// When it was last read, on the cache's access counter.
    access: u64,
    /// When it was last read or written.
    at: i64,
    /// Whether it was loaded for a reader, not only written or counted.
    has_reader: bool,
    /// When it was evicted, if loading it again shall raise the limit.
    evicted_at: Option<i64>,
}

impl BlockUse {
    /// Records that the block was loaded only to be counted, so that no reader will miss it.
    pub(super) fn forget_reader(&mut self) {
        self.has_reader = false;
    }
}

/// The limits and deadlines of a store's loaded blocks, with its read windows and spare buffers.
#[derive(Debug)]
pub(super) struct BlockCache {
    configured_bytes: usize,
    limit_bytes: usize,
    /// How long a block stays without being used.
    idle_nanos: i64,
    accesses: u64,
    deadline: Option<i64>,
    windows: Windows,
    /// The record of [`BlockCache::keep_record`], with the index of its block.
    record: Option<(u32, ColdRecord)>,
    spare: SpareTails,
}

impl BlockCache {
    /// An empty cache. [`FileStoreOptions`](super::FileStoreOptions) explains the arguments.
    pub(super) fn new(cache_bytes: usize, cache_expire: Duration) -> BlockCache {
        BlockCache {
            configured_bytes: cache_bytes,
            limit_bytes: cache_bytes / FIRST_SHARE,
            idle_nanos: i64::try_from(cache_expire.as_nanos()).unwrap_or(i64::MAX),
            accesses: 0,
            deadline: None,
            windows: Windows::default(),
            record: None,
            spare: SpareTails::default(),
        }
    }

    /// The store's `cache_bytes`.
    pub(super) fn configured_bytes(&self) -> usize {
        self.configured_bytes
    }

    /// Whether all blocks together could stay loaded.
    pub(super) fn fits(&self, blocks: &VecDeque<Block>) -> bool {
        let room = self.configured_bytes as u64;
        blocks.iter().try_fold(room, |left, block| left.checked_sub(block.raw_len)).is_some()
    }

    /// Records that a block is read.
    pub(super) fn record_read(&mut self, block: &mut Block, now: i64) {
        self.accesses += 1;
        block.usage.access = self.accesses;
        block.usage.at = now;
    }

    /// Records that a block is written.
    pub(super) fn record_write(&mut self, block: &mut Block, now: i64) {
        block.usage.at = now;
        self.arm(now);
    }

    /// Records that a reader has to load a block.
    pub(super) fn record_miss(&mut self, block: &mut Block, now: i64) {
        block.usage.has_reader = true;
        let evicted_at = block.usage.evicted_at.take();
        if evicted_at.is_some_and(|at| now.saturating_sub(at).max(0) < self.idle_nanos) {
            // The block was evicted recently, so the cache is too small for its readers.
            let wanted = self.limit_bytes.saturating_add(block.raw_len as usize);
            self.limit_bytes = wanted.min(self.max_bytes());
        }
    }

    /// Unloads the blocks that were not read for longest until the limit is kept, but not the one
    /// at position `keep`.
    pub(super) fn shrink(&mut self, blocks: &mut VecDeque<Block>, keep: usize, now: i64) {
        let last = blocks.len().saturating_sub(1);
        let mut held: usize = blocks.iter().map(Block::loaded_bytes).sum();
        // A stream at its limits needs each block once more, to remove its messages. Only if the
        // whole stream fits can more room spare it that read.
        let fits = self.fits(blocks);
        while held > self.limit_bytes {
            let oldest = blocks
                .range_mut(..last)
                .enumerate()
                .filter(|(position, block)| *position != keep && block.is_cached())
                .min_by_key(|(_, block)| block.usage.access);
            let Some((_, block)) = oldest else { return };

            held -= block.loaded_bytes();
            block.usage.evicted_at = (block.usage.has_reader || fits).then_some(now);
            block.recycle(&mut self.spare);
            debug_assert!(block.loaded.is_none(), "only the last block has unwritten bytes");
        }
    }

    /// Sets a deadline, unless there is one, for memory or a file that is in use now.
    pub(super) fn arm(&mut self, now: i64) {
        self.deadline.get_or_insert(now.saturating_add(self.idle_nanos));
    }

    /// Whether a block has not been used for so long that [`BlockCache::expire`] unloads it.
    pub(super) fn has_expired(&self, block: &Block, now: i64) -> bool {
        block.usage.at.saturating_add(self.idle_nanos) <= now
    }

    /// When [`BlockCache::expire`] has work next.
    pub(super) fn deadline(&self) -> Option<i64> {
        self.deadline
    }

    /// Frees the windows, bytes and files that have been idle for long enough.
    pub(super) fn expire(&mut self, blocks: &mut VecDeque<Block>, now: i64) {
        if self.deadline.is_none_or(|due| due > now) {
            return;
        }

        self.record = None;
        let oldest = self.windows.expire(now.saturating_sub(self.idle_nanos));
        let mut next = oldest.map(|used| used.saturating_add(self.idle_nanos));
        for block in blocks {
            let due = block.usage.at.saturating_add(self.idle_nanos);
            if due <= now {
                release(block);
            }
            let closes_later = block.file.is_some() && !block.is_unsynced();
            if (block.is_cached() || closes_later) && block.pending() == 0 {
                next = Some(next.map_or(due, |next| next.min(due)));
            }
        }

        if next.is_none() {
            self.limit_bytes = self.configured_bytes / FIRST_SHARE;
            self.spare.clear();
        }
        self.deadline = next;
    }

    /// Frees at once all that can be read from the disk again.
    pub(super) fn clear(&mut self, blocks: &mut VecDeque<Block>) {
        for block in blocks {
            if release(block) {
                block.marks = Marks::default();
            }
        }
        self.forget_windows();
        self.spare.clear();
    }

    /// The buffers of evicted and dropped blocks, for new records.
    pub(super) fn spare_tails(&mut self) -> &mut SpareTails {
        &mut self.spare
    }

    /// Keeps a read window until it is idle.
    pub(super) fn add_window(&mut self, window: Window, now: i64) {
        self.windows.add(window);
        self.arm(now);
    }

    /// Keeps one record like a window, until the next. A put needs the value that it displaces
    /// several times: to find it, to compare its size, and to remove it.
    pub(super) fn keep_record(&mut self, block: u32, record: ColdRecord, now: i64) {
        self.record = Some((block, record));
        self.arm(now);
    }

    /// The record of a live sequence in `block`, if it is kept or a window holds it.
    pub(super) fn find(&mut self, block: u32, seq: u64, now: i64) -> Option<ColdRecord> {
        match &self.record {
            Some((index, record)) if *index == block && record.raw.seq == seq => {
                Some(record.clone())
            }
            _ => self.windows.find(block, seq, now),
        }
    }

    /// The read windows.
    pub(super) fn windows(&self) -> &Windows {
        &self.windows
    }

    /// Drops the windows of a block whose content changes.
    pub(super) fn forget_windows_of(&mut self, block: u32) {
        self.windows.forget(block);
        self.record = None;
    }

    /// Drops all windows, because sequences are given out again.
    pub(super) fn forget_windows(&mut self) {
        self.windows.clear();
        self.record = None;
    }

    /// Shifts all times after a step of the wall clock.
    pub(super) fn clock_stepped(&mut self, blocks: &mut VecDeque<Block>, step: ClockStep) {
        step.shift_nanos(&mut self.deadline);
        self.windows.clock_stepped(step);
        for Block { usage, .. } in blocks {
            step.shift_nanos([&mut usage.at].into_iter().chain(&mut usage.evicted_at));
        }
    }

    /// Panics if the limit is out of its range, or unwritten bytes were evicted.
    pub(super) fn check_invariants(&self, blocks: &VecDeque<Block>) {
        let limits = self.configured_bytes / FIRST_SHARE..=self.max_bytes();
        assert!(limits.contains(&self.limit_bytes), "a limit of {} bytes", self.limit_bytes);
        for block in blocks.iter().filter(|block| block.pending() > 0) {
            let is_held = block.loaded.as_ref().is_some_and(|it| it.start as u64 <= block.written);
            assert!(is_held, "block {} has lost unwritten bytes", block.index);
        }
    }

    fn max_bytes(&self) -> usize {
        self.configured_bytes.saturating_mul(MAX_TIMES)
    }
}

/// Unloads a block, and closes its file if all of it is durable. Returns whether it is.
fn release(block: &mut Block) -> bool {
    block.unload();
    let is_durable = !block.is_unsynced() && block.pending() == 0;
    if is_durable {
        // A server may have more streams than it may have open files.
        block.file = None;
    }
    is_durable
}
