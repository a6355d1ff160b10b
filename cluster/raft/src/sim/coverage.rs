//! Counts of what a run has seen, so that a simulator that no longer reaches a rare path is
//! noticed.

use std::collections::BTreeMap;

/// The events that are counted. Over 300 seeds, no count may be zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs)]
pub enum Seen {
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

impl Seen {
    /// All kinds of counted events.
    pub const ALL: [Seen; 19] = [
        Seen::Confirmed,
        Seen::Reads,
        Seen::Elections,
        Seen::Transfers,
        Seen::LostQuorums,
        Seen::Truncations,
        Seen::CatchUps,
        Seen::SnapshotsTaken,
        Seen::SnapshotsInstalled,
        Seen::MembersAdded,
        Seen::MembersRemoved,
        Seen::PowerLosses,
        Seen::FailedSyncs,
        Seen::TailsLost,
        Seen::VotesLost,
        Seen::SnapshotsLost,
        Seen::DisksWiped,
        Seen::Mended,
        Seen::Overruns,
    ];
}

/// The counts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coverage(BTreeMap<Seen, u64>);

impl Coverage {
    pub(super) fn count(&mut self, seen: Seen) {
        *self.0.entry(seen).or_default() += 1;
    }

    /// Adds another run's counts.
    pub fn add(&mut self, other: &Coverage) {
        for (seen, count) in &other.0 {
            *self.0.entry(*seen).or_default() += count;
        }
    }

    /// What was never seen.
    pub fn missing(&self) -> Vec<Seen> {
        Seen::ALL.into_iter().filter(|seen| !self.0.contains_key(seen)).collect()
    }
}
