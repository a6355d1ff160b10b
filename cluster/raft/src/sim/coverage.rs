//! Counts of what a run has seen, so that a simulator that no longer reaches a rare path is
//! noticed.

use std::collections::BTreeMap;

/// The events that are counted. Over 300 seeds, no count may be zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs)]
pub enum CoverageEvent {
    Confirmed,
    Reads,
    Elections,
    Transfers,
    LostQuorums,
    Truncations,
    CatchUps,
    SnapshotsTaken,
    SnapshotsInstalled,
    MembersAdded,
    MembersRemoved,
    PowerLosses,
    FailedSyncs,
    TailsLost,
    VotesLost,
    SnapshotsLost,
    DisksWiped,
    Mended,
    Overruns,
}

impl CoverageEvent {
    /// All kinds of counted events.
    pub const ALL: [CoverageEvent; 19] = [
        CoverageEvent::Confirmed,
        CoverageEvent::Reads,
        CoverageEvent::Elections,
        CoverageEvent::Transfers,
        CoverageEvent::LostQuorums,
        CoverageEvent::Truncations,
        CoverageEvent::CatchUps,
        CoverageEvent::SnapshotsTaken,
        CoverageEvent::SnapshotsInstalled,
        CoverageEvent::MembersAdded,
        CoverageEvent::MembersRemoved,
        CoverageEvent::PowerLosses,
        CoverageEvent::FailedSyncs,
        CoverageEvent::TailsLost,
        CoverageEvent::VotesLost,
        CoverageEvent::SnapshotsLost,
        CoverageEvent::DisksWiped,
        CoverageEvent::Mended,
        CoverageEvent::Overruns,
    ];
}

/// The counts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coverage(BTreeMap<CoverageEvent, u64>);

impl Coverage {
    pub(super) fn count(&mut self, seen: CoverageEvent) {
        *self.0.entry(seen).or_default() += 1;
    }

    /// Adds another run's counts.
    pub fn add(&mut self, other: &Coverage) {
        for (seen, count) in &other.0 {
            *self.0.entry(*seen).or_default() += count;
        }
    }

    /// What was never seen.
    pub fn missing(&self) -> Vec<CoverageEvent> {
        CoverageEvent::ALL.into_iter().filter(|seen| !self.0.contains_key(seen)).collect()
    }
}
