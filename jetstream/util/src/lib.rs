//! Time, randomness, encodings and accounting that all engines share.
//!
//! ```
//! use jetstream_util::random::Random;
//! use jetstream_util::time::Instant;
//! use std::time::Duration;
//! assert_eq!(Random::new(7).id(), Random::new(7).id());
//!
//! let start = Instant::from_seconds(5);
//! let deadline = start.saturating_add(Duration::from_secs(30));
//! assert_eq!(deadline.saturating_since(start), Duration::from_secs(30));
//! ```
//!
//! Start with [`time`] and [`random`]: engines take both as inputs, so that a test can repeat a run
//! from its seed.

#![warn(unreachable_pub)]

pub mod base62;
pub mod clock;
pub mod cpu_yield;
pub mod flow;
pub mod meter;
pub mod parallel;
pub mod random;
pub mod s2;
pub mod seeds;
pub mod text;
pub mod time;
pub mod varint;
pub mod work_counter;
