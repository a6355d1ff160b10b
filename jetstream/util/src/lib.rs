//! Time, randomness, encodings and accounting that all engines share.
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
