//! When and how a block was used, from which the cache chooses the blocks to evict.

/// The usage data that the [`BlockCache`] keeps for one block.
#[derive(Debug, Default)]
pub(in crate::file) struct BlockUse {
    /// The value of the cache's access counter when the block was last read.
    pub(in crate::file) access: u64,
    /// When the block was last read or written.
    pub(in crate::file) at: i64,
    /// Whether the block was loaded for a reader, as opposed to being only written or counted.
    pub(in crate::file) has_reader: bool,
    /// When the block was evicted. Set only if reloading the block should raise the wanted size.
    pub(in crate::file) evicted_at: Option<i64>,
}

impl BlockUse {
    /// Records that the block was loaded only to count its messages, so evicting the block affects
    /// no reader.
    pub(in crate::file) fn forget_reader(&mut self) {
        self.has_reader = false;
    }
}
