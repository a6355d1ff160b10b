//! Clustered JetStream: replicates the streams and consumers of [`jetstream`] with [`cluster_raft`].
//! The engines have no socket, thread or clock.
//!
//! Start with [`shard`], which adds replicas and their groups to a shard of one server. [`meta`] has
//! the assignments on which all servers agree, [`entries`] the contents of the logs of streams and
//! consumers, and [`inspect`] reads the directory of a stopped server.

#![forbid(unsafe_code)]
#![warn(unreachable_pub)]

pub mod entries;
pub mod inspect;
pub mod meta;
mod recovery;
pub mod shard;

pub use recovery::recover_store;
