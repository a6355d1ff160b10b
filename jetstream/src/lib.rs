//! JetStream of one server, without sockets or threads of its own.
//!
//! Start with [`shard`]. A shard serves the requests of [`jetstream_api`], and drives the engines of
//! [`jetstream_stream`] and [`jetstream_consumer`] over a [`jetstream_store`]. [`backup`] has the
//! formats of snapshots and restores.

#![warn(unreachable_pub)]

pub mod backup;
pub mod shard;
