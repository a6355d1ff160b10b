//! Snapshots of a shard's streams, and restores from them.

pub(crate) mod restore;
pub(crate) mod snapshot;
pub(crate) mod unpack;
