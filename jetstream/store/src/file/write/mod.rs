//! Appending records, and making them durable. Nothing here loads a block or removes a message from
//! the totals.

pub(super) mod append;
mod eviction;
pub(super) mod full_disk;
pub(super) mod meta;
mod next_key;
mod summary_removal;
mod sync;
