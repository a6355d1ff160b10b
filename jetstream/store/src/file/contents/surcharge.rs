//! The storage that a stream of nearly empty blocks is charged in addition to its messages.
//!
//! A block uses a file system page and a bitmap in `index.db`, however little it holds. A backup or
//! a mirror's origin chooses the sequences, and can therefore force each message into its own
//! block.
//!
//! Invariant: the changes that [`Surcharge::update`] has returned add up to the current surcharge.

/// This much is not charged, so that the usage of ordinary streams equals the Go server's. An
/// account gets this allowance for each stream, so the allowance is not much larger than a stream's
/// directories.
const FREE_BYTES: u64 = 96 << 10;
/// The charge per block: one page, and the bitmap of 65,536 skipped sequences.
const BLOCK_BYTES: u64 = 12 << 10;

/// The bytes that a store has reported as used in addition to the bytes of its messages.
#[derive(Debug, Default)]
pub(in crate::file) struct Surcharge {
    bytes: u64,
}

impl Surcharge {
    pub(in crate::file) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Recomputes the surcharge from the number of blocks and their total `live_bytes`. Returns the
    /// change, if any.
    #[inline]
    pub(in crate::file) fn update(
        &mut self,
        blocks: usize,
        block_size: u64,
        live_bytes: u64,
    ) -> Option<i64> {
        let per_block = BLOCK_BYTES.min(block_size / 4);
        let at_least = (blocks as u64 * per_block).saturating_sub(FREE_BYTES);

        let before = std::mem::replace(&mut self.bytes, at_least.saturating_sub(live_bytes));
        let change = self.bytes.cast_signed() - before.cast_signed();
        (change != 0).then_some(change)
    }
}
