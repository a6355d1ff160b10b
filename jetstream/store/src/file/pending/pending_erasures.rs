//! The removals that are not recorded on the disk yet, because writes are failing.

use std::collections::BTreeSet;

/// The sequences that were removed while their tombstones could not be written. Erasing the records
/// in place makes these removals durable without using disk space.
///
/// Invariant: `failed` is at most the number of `sequences`.
#[derive(Debug, Default)]
pub(in crate::file) struct PendingErasures {
    sequences: BTreeSet<u64>,
    /// The number of sequences that the last attempt could not erase. The next attempt waits until
    /// another message is removed.
    failed: usize,
}

impl PendingErasures {
    pub(in crate::file) fn is_empty(&self) -> bool {
        self.sequences.is_empty()
    }

    pub(in crate::file) fn add(&mut self, sequences: impl IntoIterator<Item = u64>) {
        self.sequences.extend(sequences);
    }

    /// Whether a sequence was added since the last attempt.
    pub(in crate::file) fn is_due(&self) -> bool {
        self.sequences.len() > self.failed
    }

    /// Returns the sequences for an attempt to erase them, and forgets the sequences.
    pub(in crate::file) fn take(&mut self) -> BTreeSet<u64> {
        std::mem::take(self).sequences
    }

    /// Takes back the sequences of an attempt that has failed.
    pub(in crate::file) fn put_back(&mut self, sequences: BTreeSet<u64>) {
        *self = PendingErasures { failed: sequences.len(), sequences };
    }

    /// Panics unless the invariant of the type holds.
    pub(in crate::file) fn check_invariants(&self) {
        assert!(self.failed <= self.sequences.len(), "{} erasures have failed", self.failed);
    }
}
