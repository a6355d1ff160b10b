//! The meta leader's record of the changes that it has offered and not proposed.
//!
//! Invariant: the record has at most one change for each consumer's name, and the planned
//! assignments include every change in the record.

use super::message::ProvisionalChange;
use crate::meta::assignment::ConsumerAssignment;
use crate::meta::op::Op;
use cluster_raft::types::PeerId;
use jetstream_util::time::Time;
use std::collections::{BTreeMap, BTreeSet};

/// How long a change stays outside the log. Listing keys or getting a small object takes less.
const LIFETIME: Time = Time::from_millis(100);
/// How long the leader makes no offers after a member has not answered. A member that hangs would
/// otherwise delay every request by [`LIFETIME`].
const PAUSE: Time = Time::from_secs(2);
/// The maximum number of changes in the record, which every proposal searches.
pub(super) const MAX_OFFERS: usize = 256;

struct Offered {
    change: ProvisionalChange,
    /// When the change must be proposed.
    due: Time,
}

/// The offers of one term.
#[derive(Default)]
pub(crate) struct Offers {
    by_number: BTreeMap<u64, Offered>,
    last: u64,
    /// The offers up to this number are confirmed.
    confirmed: u64,
    /// The last offer that each member holds.
    held: BTreeMap<PeerId, u64>,
    paused_until: Time,
}

impl Offers {
    /// Returns whether the leader may offer the creation of `consumer`.
    pub(super) fn may_create(&self, consumer: &ConsumerAssignment) -> bool {
        self.by_number.len() < MAX_OFFERS
            && !self.by_number.values().any(|it| it.change.has_name_of(consumer))
    }

    /// Returns whether the leader may offer the removal of `consumer`, because its creation is
    /// confirmed and not proposed.
    pub(super) fn may_remove(&self, consumer: &ConsumerAssignment) -> bool {
        let mut confirmed = self.by_number.range(..=self.confirmed);
        confirmed.any(|(_, it)| it.change.is_about(consumer))
    }

    pub(super) fn is_paused(&self, now: Time) -> bool {
        now < self.paused_until
    }

    pub(crate) fn has_unconfirmed(&self) -> bool {
        self.by_number.last_key_value().is_some_and(|(number, _)| *number > self.confirmed)
    }

    /// Records an offer, and returns its number. A removal replaces the consumer's creation.
    pub(super) fn add(&mut self, change: ProvisionalChange, now: Time) -> u64 {
        self.by_number.retain(|_, it| !it.change.has_name_of(&change.consumer));
        self.last += 1;
        self.by_number.insert(self.last, Offered { change, due: now + LIFETIME });
        self.last
    }

    /// Records that a member holds the offer `number`.
    pub(crate) fn record_held(&mut self, peer: PeerId, number: u64) {
        let held = self.held.entry(peer).or_default();
        *held = number.min(self.last).max(*held);
    }

    /// Confirms the offers that all `members` hold. Returns the last one's number, and the removals,
    /// which need nothing further. Returns `None` if no further offer is confirmed.
    pub(super) fn confirm(&mut self, members: &[PeerId]) -> Option<(u64, Vec<ProvisionalChange>)> {
        let held = members.iter().map(|peer| self.held.get(peer).copied().unwrap_or(0)).min()?;
        if held <= self.confirmed {
            return None;
        }
        self.confirmed = held;
        let removals = self.by_number.extract_if(..=held, |_, it| it.change.is_removal);
        Some((held, removals.map(|(_, it)| it.change).collect()))
    }

    /// Returns the offers that the log must have before `ops`: those of the streams and consumers
    /// that `ops` change, and all removals, because `ops` may use the room that they leave.
    pub(crate) fn needed_before(&self, ops: &[Op]) -> BTreeSet<u64> {
        let is_needed = |change: &ProvisionalChange| {
            ops.iter().any(|op| match op {
                _ if change.is_removal => true,
                Op::AssignStream(it) | Op::UpdateStream(it) | Op::RemoveStream(it) => {
                    change.is_in_stream(it.account(), it.name())
                }
                Op::AssignConsumer(it) | Op::RemoveConsumer(it) => change.has_name_of(it),
            })
        };
        self.by_number.iter().filter(|(_, it)| is_needed(&it.change)).map(|(n, _)| *n).collect()
    }

    /// Returns the offers that must be proposed now. If one of them is unconfirmed, all unconfirmed
    /// offers are included, because they depend on it. The offers become due again if the proposal
    /// fails.
    pub(super) fn take_due(&mut self, now: Time) -> BTreeSet<u64> {
        let confirmed = self.confirmed;
        let is_late = self.by_number.iter().any(|(n, it)| *n > confirmed && it.due <= now);
        if is_late {
            self.paused_until = now + PAUSE;
        }

        let mut due = BTreeSet::new();
        for (number, offered) in &mut self.by_number {
            if offered.due <= now || (is_late && *number > confirmed) {
                offered.due = now + LIFETIME;
                due.insert(*number);
            }
        }
        due
    }

    /// Returns the operations that put these offers into the log.
    pub(crate) fn ops(&self, numbers: &BTreeSet<u64>) -> Vec<Op> {
        let offers = numbers.iter().filter_map(|number| self.by_number.get(number));
        offers.map(|it| it.change.to_op()).collect()
    }

    /// Forgets offers that have been proposed.
    pub(crate) fn forget(&mut self, numbers: &BTreeSet<u64>) {
        self.by_number.retain(|number, _| !numbers.contains(number));
    }

    /// Returns when the next offer must be proposed, if there is any.
    pub(crate) fn deadline(&self) -> Option<Time> {
        self.by_number.values().map(|it| it.due).min()
    }
}
