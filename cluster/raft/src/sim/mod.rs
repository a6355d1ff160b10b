//! Simulates a whole RAFT group from one seed: members, disks, network, clients and faults. It uses
//! one thread, no clock and no hash map, so every seed is reproducible.

mod coverage;
pub(crate) mod disk;
mod faults;
mod go_member;
mod history;
mod list;
mod log;
mod member;
mod network;
mod world;

#[cfg(test)]
mod tests;

use std::fmt;

pub use coverage::{Coverage, CoverageEvent};

use crate::Safeguard;

/// The options of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The seed, which determines the whole run.
    pub seed: u64,
    /// The number of events until the faults end.
    pub steps: u64,
    /// A safeguard to disable, to check that the run detects its absence.
    pub without: Option<Safeguard>,
    /// Every second server behaves as the Go server does.
    pub is_mixed: bool,
    /// Puts the real log on a simulated disk below each member. Ten times as slow.
    pub real_log: bool,
    /// Prints every step.
    pub log: bool,
}

/// The statistics of a successful run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// The number of events.
    pub steps: u64,
    /// A hash of all events.
    pub trace: u64,
    /// Rare paths taken.
    pub coverage: Coverage,
}

/// A failed run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The seed that reproduces it.
    pub seed: u64,
    /// The violation that was found.
    pub reason: String,
}

impl Options {
    /// A run of the usual length.
    pub fn new(seed: u64) -> Options {
        Options { seed, steps: 10_000, without: None, is_mixed: false, real_log: false, log: false }
    }
}

/// Runs one seed.
pub fn run(options: &Options) -> Result<Report, Failure> {
    world::World::new(options).run()
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "seed {}: {}", self.seed, self.reason)
    }
}
