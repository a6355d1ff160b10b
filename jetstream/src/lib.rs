//! Storage and engines of JetStream, free of sockets and threads of their own.

// Only `store::file::highway64` allows unsafe code, for checksums.
#![deny(unsafe_code)]
#![warn(unreachable_pub)]

pub mod api;
pub mod backup;
pub mod config;
pub mod consumer;
pub mod disk;
pub mod gojson;
pub mod guarantees;
pub mod headers;
pub mod metadata;
mod overlaps;
pub mod problem;
pub mod rate_limit;
pub mod reserved;
pub mod schedules;
pub mod shard;
pub mod spelling;
pub mod store;
pub mod stream;
pub mod text;
pub mod types;
pub mod util;

use parser::compat::{duration, quote};
