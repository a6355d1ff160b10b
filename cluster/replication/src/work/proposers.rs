//! The streams and consumers whose proposals wait for room in their groups, or for more proposals.

use jetstream::shard::AssetId;
use jetstream_util::time::Time;
use std::collections::BTreeSet;

/// The maximum time that acknowledgements wait for other proposals. If the leader crashes
/// meanwhile, the acknowledged messages are delivered again.
const LINGER: Time = Time::from_millis(5);

/// The streams and consumers whose proposals are waiting.
#[derive(Default)]
pub(crate) struct Proposers {
    /// The assets that wait for room in their groups.
    held_back: BTreeSet<AssetId>,
    /// The consumers whose acknowledgements wait for more proposals, until `linger_until`.
    lingering: BTreeSet<AssetId>,
    linger_until: Time,
}

impl Proposers {
    /// Returns the `new` proposers together with the assets whose wait is over. Also returns
    /// whether acknowledgements may still linger.
    pub(crate) fn take(
        &mut self,
        mut new: BTreeSet<AssetId>,
        now: Time,
    ) -> (BTreeSet<AssetId>, bool) {
        new.append(&mut self.held_back);
        let may_linger = self.lingering.is_empty() || now < self.linger_until;
        if !may_linger {
            new.append(&mut self.lingering);
        }
        (new, may_linger)
    }

    pub(crate) fn hold_back(&mut self, asset: AssetId) {
        self.held_back.insert(asset);
    }

    pub(crate) fn linger(&mut self, asset: AssetId, now: Time) {
        if self.lingering.is_empty() {
            self.linger_until = now + LINGER;
        }
        self.lingering.insert(asset);
    }

    pub(crate) fn stop_lingering(&mut self, asset: AssetId) {
        self.lingering.remove(&asset);
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        (!self.lingering.is_empty()).then_some(self.linger_until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use jetstream::shard::ConsumerId;

    #[test]
    fn batched_proposals_flush_at_the_earliest_deadline_and_blocked_ones_are_retried_at_once() {
        let [a, b, c] = [1, 2, 3].map(|id| AssetId::Consumer(ConsumerId::new(id)));
        let mut proposers = Proposers::default();
        proposers.linger(a, Time::ZERO);
        proposers.linger(b, LINGER / 2);
        proposers.hold_back(c);
        assert_eq!(proposers.take(BTreeSet::new(), LINGER / 2), ([c].into(), true));
        assert_eq!(proposers.deadline(), Some(LINGER));
        assert_eq!(proposers.take(BTreeSet::new(), LINGER), ([a, b].into(), false));
        assert_eq!(proposers.deadline(), None);
    }
}
