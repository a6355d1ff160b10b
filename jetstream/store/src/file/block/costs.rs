//! The costs that a quick read is charged for work on a block; see [`crate::read_budget`].

/// The cost that a quick read is charged for a lookup in a block's index.
pub(in crate::file) const COST_OF_INDEX_LOOKUP: u64 = 256;

/// The minimum cost that a quick read is charged for a disk access.
pub(in crate::file) const COST_OF_SEEK: u64 = 128 << 10;

/// Searching a loaded block is about this many times cheaper than reading the block.
pub(in crate::file) const LOADED_DISCOUNT: u64 = 8;
