//! Time, randomness and accounting that stores, engines and shards share.

pub mod clock;
pub mod cpu_yield;
pub mod flow;
pub mod meter;
pub(crate) mod parallel;
pub mod random;
pub mod s2;
#[cfg(any(test, feature = "sim"))]
pub mod seeds;
pub(crate) mod text;
pub mod time;
pub mod varint;
pub(crate) mod work_counter;
