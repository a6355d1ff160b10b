//! Snapshots of a shard's streams, and restores from them.

mod builder;
pub(crate) mod restore;
pub(crate) mod snapshot;
mod unpack;
