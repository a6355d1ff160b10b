//! Opening a store: recovery from its index file or its blocks, and the offline audit.

pub mod audit;
mod block_repair;
mod discarded;
mod index_check;
mod loss_check;
mod rebuild;
pub(super) mod recovery;
mod remote;
mod takeover;
pub(super) mod unfinished_unit;
