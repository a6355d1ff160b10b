//! RAFT, the meta layer of clustered JetStream, and the engines of route, gateway and leafnode
//! links.

#![forbid(unsafe_code)]
#![warn(unreachable_pub)]

pub mod entries;
pub mod inspect;
pub mod links;
pub mod meta;
pub mod raft;
mod recovery;
pub mod shard;

pub use recovery::recover_store;
