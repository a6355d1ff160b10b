//! The calls of a store's owner, which combine the operations of all other folders.

mod prefetch;
mod publish;
pub(super) mod raft_log;
mod store;
mod unit;
