//! The accounts of a shard, their limits, and the bytes that they hold.

pub(crate) mod account;
pub(crate) mod limits;
pub mod usage;
