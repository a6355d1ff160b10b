//! RAFT, the meta layer of clustered JetStream, and the engines of route, gateway and leafnode links.

#![forbid(unsafe_code)]

pub mod entries;
pub mod links;
pub mod meta;
pub mod raft;
pub mod shard;
