//! When and how a block was used, from which the cache chooses the blocks to evict.

use jetstream_util::time::Instant;

/// The usage data that the cache keeps for one block.
#[derive(Debug, Default)]
pub(in crate::file) struct BlockUse {
    /// The value of the cache's access counter when the block was last read.
    access: u64,
    /// When the block was last read or written.
    at: Instant,
    /// Whether the block was loaded for a reader, as opposed to being only written or counted.
    has_reader: bool,
    /// When the block was evicted. Set only if reloading the block should raise the wanted size.
    evicted_at: Option<Instant>,
}

impl BlockUse {
    /// The value of the cache's access counter when the block was last read.
    #[inline]
    pub(in crate::file) fn access(&self) -> u64 {
        self.access
    }

    /// When the block was last read or written.
    #[inline]
    pub(in crate::file) fn used_at(&self) -> Instant {
        self.at
    }

    /// Records a read, which has the number `access` among the reads of the store.
    #[inline]
    pub(in crate::file) fn record_read(&mut self, access: u64, now: Instant) {
        self.access = access;
        self.at = now;
    }

    /// Records a write.
    #[inline]
    pub(in crate::file) fn record_write(&mut self, now: Instant) {
        self.at = now;
    }

    /// Records that a reader has to load the block. Returns when the block was evicted, if the
    /// reload should raise the cache's wanted size.
    #[inline]
    pub(in crate::file) fn record_miss(&mut self) -> Option<Instant> {
        self.has_reader = true;
        self.evicted_at.take()
    }

    /// Records an eviction. `fits` says whether the whole stream could stay loaded.
    #[inline]
    pub(in crate::file) fn record_eviction(&mut self, fits: bool, now: Instant) {
        self.evicted_at = (self.has_reader || fits).then_some(now);
    }

    /// Shifts the times after a step of the wall clock.
    #[inline]
    /// Records that the block was loaded only to count its messages, so evicting the block affects
    /// no reader.
    pub(in crate::file) fn forget_reader(&mut self) {
        self.has_reader = false;
    }
}
