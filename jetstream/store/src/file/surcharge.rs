//! What a stream of nearly empty blocks is charged beyond its messages.
//!
//! A block takes a page of the file system and a bitmap in `index.db`, however little it holds. A
//! backup or a mirror's origin chooses its sequences, and so can give each message a block.
//!
//! Invariant: the changes that [`Surcharge::update`] has returned add up to the current surcharge.

/// So much is not charged, so that usage is the Go server's for ordinary streams. An account has it
/// for each stream, so it is not much more than a stream's directories take.
const FREE_BYTES: u64 = 96 << 10;
/// A page, and the bitmap of 65,536 skipped sequences.
const BLOCK_BYTES: u64 = 12 << 10;

/// The bytes that a store has reported as used besides those of its messages.
#[derive(Debug, Default)]
pub(super) struct Surcharge {
    bytes: u64,
}

impl Surcharge {
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Sets it for so many blocks with `live_bytes` in all. Returns the change, if there is one.
    #[inline]
    pub(super) fn update(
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
