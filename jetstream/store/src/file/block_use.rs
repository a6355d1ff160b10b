//! When and how a block was used, from which the cache chooses the blocks to evict.

/// The usage data that the [`BlockCache`] keeps for one block.
#[derive(Debug, Default)]
pub(super) struct BlockUse {
    /// The value of the cache's access counter when the block was last read.
    pub(super) access: u64,
    /// When the block was last read or written.
    pub(super) at: i64,
    /// Whether the block was loaded for a reader, as opposed to being only written or counted.
    pub(super) has_reader: bool,
    /// When the block was evicted. Set only if reloading the block should raise the wanted size.
    pub(super) evicted_at: Option<i64>,
}

impl BlockUse {
    /// Records that the block was loaded only to count its messages, so evicting the block affects
    /// no reader.
    pub(super) fn forget_reader(&mut self) {
        self.has_reader = false;
    }
}
