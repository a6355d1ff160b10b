//! The deadlines of streams and consumers.
//!
//! A deadline that moves later keeps its old entry, so the asset wakes too early and then sets its
//! deadline again. A deadline that moves earlier gets a new entry.

use super::{ConsumerId, RestoreId, SnapshotId, StreamId};
use jetstream_util::clock::ClockStep;
use jetstream_util::time::Instant;
use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

/// The owner of a deadline.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) enum Asset {
    Stream(StreamId),
    /// The direct gets of a stream that wait for their receivers.
    HeldGets(StreamId),
    /// The removals of acknowledged messages that a stream has to repeat.
    FailedReleases(StreamId),
    Consumer(ConsumerId),
    Snapshot(SnapshotId),
    Restore(RestoreId),
}

/// Invariant: an asset has at most one entry, which is the entry in `armed`.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    entries: BTreeSet<(Instant, Asset)>,
    armed: HashMap<Asset, Instant, ahash::RandomState>,
}

impl Schedule {
    /// The earliest entry.
    pub(super) fn next(&self) -> Option<Instant> {
        self.entries.first().map(|(at, _)| *at)
    }

    /// Arms an asset's deadline, if it has one.
    pub(super) fn arm(&mut self, asset: Asset, deadline: Option<Instant>) {
        let Some(deadline) = deadline else { return };
        match self.armed.get_mut(&asset) {
            Some(armed) if *armed <= deadline => return,
            Some(armed) => {
                self.entries.remove(&(*armed, asset));
                *armed = deadline;
            }
            None => {
                self.armed.insert(asset, deadline);
            }
        }
        self.entries.insert((deadline, asset));
    }

    /// Takes an asset that is due, with its deadline.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<(Instant, Asset)> {
        let (at, asset) = *self.entries.first()?;
        if at > now {
            return None;
        }
        self.entries.remove(&(at, asset));
        self.armed.remove(&asset);
        Some((at, asset))
    }

    /// Moves all deadlines earlier if the wall clock was set forward, because any of them may stand
    /// for a timestamp, such as an expiry or the end of a pause.
    pub(super) fn clock_stepped(&mut self, step: ClockStep) {
        let Ok(forward) = u64::try_from(step.nanos()) else { return };
        for at in self.armed.values_mut() {
            *at = at.saturating_sub(Duration::from_nanos(forward));
        }
        self.entries = self.armed.iter().map(|(asset, at)| (*at, *asset)).collect();
    }

    /// Drops the deadline of a removed asset.
    pub(super) fn forget(&mut self, asset: Asset) {
        if let Some(at) = self.armed.remove(&asset) {
            self.entries.remove(&(at, asset));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_asset_is_returned_once_when_it_is_due() {
        let at = Instant::from_nanos;
        let mut schedule = Schedule::default();
        schedule.arm(Asset::Stream(StreamId::new(1)), Some(at(50)));
        schedule.arm(Asset::Consumer(ConsumerId::new(1)), Some(at(40)));
        schedule.arm(Asset::Stream(StreamId::new(1)), Some(at(30)));
        schedule.arm(Asset::Stream(StreamId::new(1)), Some(at(60)));
        schedule.arm(Asset::Stream(StreamId::new(2)), None);
        assert_eq!(schedule.next(), Some(at(30)));
        assert_eq!(schedule.take_due(at(29)), None);
        assert_eq!(schedule.take_due(at(50)), Some((at(30), Asset::Stream(StreamId::new(1)))));
        assert_eq!(schedule.take_due(at(50)), Some((at(40), Asset::Consumer(ConsumerId::new(1)))));
        assert_eq!(schedule.take_due(at(90)), None);
        schedule.arm(Asset::Stream(StreamId::new(3)), Some(at(1)));
        schedule.forget(Asset::Stream(StreamId::new(3)));
        assert_eq!(schedule.next(), None);
    }
}
