//! Tracking the expired messages that are being replaced by delete markers or removed by proposal.
//!
//! With `subject_delete_marker_ttl`, a store does not remove expired messages itself. The stream
//! publishes a marker or proposes the removal, and the store learns the outcome when the change is
//! applied. Until then, the message must not be proposed repeatedly, and must be ignored when
//! deciding whether another message is the last of its subject.

use crate::{Cause, StoreEffect};
use bytes::Bytes;
use jetstream_api::ttl;
use jetstream_util::time::Instant;
use std::collections::BTreeMap;
use std::time::Duration;

/// The minimum interval between two proposals for one message.
pub(crate) const PROPOSAL_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Proposal {
    /// Whether the message was the last of its subject.
    last: bool,
    at: Instant,
}

/// Expired messages whose removal or marker has been proposed.
#[derive(Clone, Debug, Default)]
pub(crate) struct MarkerProposals {
    by_sequence: BTreeMap<u64, Proposal>,
    /// The number of proposals for each subject.
    by_subject: BTreeMap<Box<[u8]>, u64>,
}

impl MarkerProposals {
    /// No proposals.
    pub(crate) fn new() -> Self {
        Self::default()
    }

    /// Decides about an expired message on a subject that holds `held` messages. Returns `None` if
    /// the removal was proposed recently. Otherwise returns whether the message is the subject's
    /// last message and needs a marker.
    pub(crate) fn propose(
        &mut self,
        sequence: u64,
        subject: &[u8],
        held: u64,
        now: Instant,
    ) -> Option<bool> {
        let proposed = self.by_subject.get(subject).copied().unwrap_or(0);
        let others = held.saturating_sub(proposed);
        if let Some(proposal) = self.by_sequence.get_mut(&sequence) {
            if now.saturating_since(proposal.at) < PROPOSAL_INTERVAL {
                return None;
            }
            // If messages have arrived since, this message is no longer the last.
            proposal.last &= others == 0;
            proposal.at = now;
            return Some(proposal.last);
        }

        if held == 0 {
            return Some(false);
        }
        let last = others == 1;
        self.by_sequence.insert(sequence, Proposal { last, at: now });
        *self.by_subject.entry(subject.into()).or_default() += 1;
        Some(last)
    }

    /// Forgets the proposal for a message that was removed.
    pub(crate) fn remove(&mut self, sequence: u64, subject: &[u8]) {
        if self.by_sequence.remove(&sequence).is_none() {
            return;
        }
        if let Some(count) = self.by_subject.get_mut(subject) {
            *count -= 1;
            if *count == 0 {
                self.by_subject.remove(subject);
            }
        }
    }

    /// Forgets every proposal.
    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }
}

/// Returns the request to replace the expired message at `sequence` with a marker whose TTL is
/// `ttl_nanos`. `seen` is the store's last sequence.
pub(crate) fn marker_for(sequence: u64, subject: &[u8], seen: u64, ttl_nanos: i64) -> StoreEffect {
    let subject = Bytes::copy_from_slice(subject);
    StoreEffect::Publish {
        subject: subject.clone(),
        header: ttl::max_age_marker(ttl_nanos).into(),
        payload: Bytes::new(),
        cause: Cause { sequence: sequence.into(), subject, seen: seen.into(), is_schedule: false },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: i64) -> Instant {
        Instant::from_seconds(seconds)
    }

    #[test]
    fn only_the_last_message_of_a_subject_gets_a_marker() {
        let mut proposals = MarkerProposals::new();
        assert_eq!(proposals.propose(1, b"a", 3, at(0)), Some(false));
        assert_eq!(proposals.propose(2, b"a", 3, at(0)), Some(false));
        assert_eq!(proposals.propose(3, b"a", 3, at(0)), Some(true));
        assert_eq!(proposals.propose(4, b"b", 1, at(0)), Some(true));
    }

    #[test]
    fn a_removal_is_not_proposed_again_for_the_same_message_within_two_seconds() {
        let mut proposals = MarkerProposals::new();
        assert_eq!(proposals.propose(1, b"a", 1, at(10)), Some(true));
        assert_eq!(proposals.propose(1, b"a", 1, at(11)), None);
        assert_eq!(proposals.propose(1, b"a", 1, at(12)), Some(true));
        // A newer message arrived in the meantime.
        assert_eq!(proposals.propose(1, b"a", 2, at(14)), Some(false));
        assert_eq!(proposals.propose(1, b"a", 1, at(16)), Some(false));
    }

    #[test]
    fn removing_a_message_clears_its_marker_proposal() {
        let mut proposals = MarkerProposals::new();
        assert_eq!(proposals.propose(1, b"a", 2, at(0)), Some(false));
        proposals.remove(1, b"a");
        proposals.remove(1, b"a");
        assert!(proposals.by_sequence.is_empty() && proposals.by_subject.is_empty());
        assert_eq!(proposals.propose(2, b"a", 1, at(0)), Some(true));
        assert_eq!(proposals.propose(9, b"gone", 0, at(0)), Some(false));
    }
}
