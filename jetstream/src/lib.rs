//! Storage and engines of JetStream, free of sockets and threads of their own.

// Only `filestore::highway64` allows unsafe code, for checksums.
#![deny(unsafe_code)]

pub mod api;
pub mod api_error;
pub mod api_level;
pub mod backup;
pub mod clock;
pub mod config;
#[cfg(test)]
mod conformance;
pub mod consumer;
pub mod consumers;
pub mod deletes;
pub mod disk;
pub mod duration;
pub mod error;
pub mod filestore;
pub mod filter;
pub mod gojson;
pub mod headers;
mod lent;
pub mod limits;
pub mod markers;
pub mod memstore;
pub mod message;
pub mod metadata;
pub mod meter;
mod overlaps;
pub mod pacing;
pub mod positions;
pub mod quick;
pub mod quote;
pub mod random;
pub mod rate_limit;
pub mod schedules;
pub mod seqset;
pub mod server;
pub mod spread;
mod steps;
pub mod store;
pub mod stream;
pub mod text;
pub mod time;
pub mod timewheel;
pub mod ttl;
pub mod types;
pub mod varint;
