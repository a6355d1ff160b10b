//! The messages and gaps that a leader has proposed and not yet applied.

use crate::batch::FastReply;
use bytes::Bytes;
use std::collections::{HashMap, HashSet, VecDeque};
use sublist::subject::subject_has_wildcard;

/// The maximum number of proposals in flight; further messages wait. The window is large enough to
/// keep the pipeline full, and small enough for a route's buffer.
const MAX_MESSAGES: usize = 32_768;
const MAX_BYTES: u64 = 16 << 20;

/// What the checks of later messages need to know about a proposed message or gap.
#[derive(Debug, Default)]
pub(super) struct ProposalSummary {
    /// The [`after`](super::ReplicatedMessage::after) of the next proposal.
    pub end: u64,
    pub subject: Bytes,
    pub id: Bytes,
    pub bytes: u64,
    pub rolls_up: bool,
    /// Header and payload, if the message is the value of a counter.
    pub counter: Option<Box<(Bytes, Bytes)>>,
    pub fast: Option<Box<FastReply>>,
}

#[derive(Debug, Default)]
struct SubjectSummary {
    messages: usize,
    counter: Option<Box<(Bytes, Bytes)>>,
}

/// The proposals in flight, oldest first.
///
/// Invariant: the sums and indexes agree with `proposals`.
#[derive(Debug, Default)]
pub(super) struct Window {
    proposals: VecDeque<ProposalSummary>,
    bytes: u64,
    /// The subjects of the first `indexed` proposals. Few checks need this index, so the other
    /// proposals are added on demand.
    subjects: HashMap<Bytes, SubjectSummary, ahash::RandomState>,
    indexed: usize,
    ids: HashSet<Bytes, ahash::RandomState>,
    /// The number of proposed messages that replace other messages.
    rollups: usize,
}

impl Window {
    pub(super) fn len(&self) -> usize {
        self.proposals.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.proposals.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.proposals.len() >= MAX_MESSAGES || self.bytes >= MAX_BYTES
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the [`ProposalSummary::end`] of the newest proposal.
    pub(super) fn end(&self) -> Option<u64> {
        self.proposals.back().map(|newest| newest.end)
    }

    pub(super) fn has_rollups(&self) -> bool {
        self.rollups > 0
    }

    pub(super) fn has_id(&self, id: &[u8]) -> bool {
        self.ids.contains(id)
    }

    /// Whether a message in flight may be on `subject`. A wildcard counts as matching any message.
    pub(super) fn has_subject(&mut self, subject: &[u8]) -> bool {
        !self.is_empty() && (subject_has_wildcard(subject) || self.subject(subject).is_some())
    }

    /// Returns the header and payload of the newest value in flight for the counter on `subject`.
    pub(super) fn counter(&mut self, subject: &[u8]) -> Option<(Bytes, Bytes)> {
        self.subject(subject)?.counter.as_deref().cloned()
    }

    /// Indexes the proposals that are not indexed yet, and returns the entry for `subject`.
    fn subject(&mut self, subject: &[u8]) -> Option<&SubjectSummary> {
        for proposal in self.proposals.range_mut(self.indexed..) {
            let entry = self.subjects.entry(proposal.subject.clone()).or_default();
            entry.messages += 1;
            entry.counter = proposal.counter.take();
        }
        self.indexed = self.proposals.len();
        self.subjects.get(subject)
    }

    pub(super) fn push(&mut self, proposal: ProposalSummary) {
        self.bytes += proposal.bytes;
        self.rollups += usize::from(proposal.rolls_up);
        if !proposal.id.is_empty() {
            self.ids.insert(proposal.id.clone());
        }
        self.proposals.push_back(proposal);
    }

    /// Removes the oldest proposal if it ends at or before `next`. Returns whether a proposal was
    /// removed.
    pub(super) fn pop_applied(&mut self, next: u64) -> bool {
        if self.proposals.front().is_none_or(|oldest| oldest.end > next) {
            return false;
        }
        let Some(applied) = self.proposals.pop_front() else { return false };
        self.bytes = self.bytes.saturating_sub(applied.bytes);
        self.rollups -= usize::from(applied.rolls_up);
        if !applied.id.is_empty() {
            self.ids.remove(&applied.id);
        }

        if self.indexed > 0 {
            self.indexed -= 1;
            if let Some(subject) = self.subjects.get_mut(&applied.subject) {
                subject.messages -= 1;
                if subject.messages == 0 {
                    self.subjects.remove(&applied.subject);
                }
            }
        }
        true
    }

    /// Takes the fast batch that the oldest proposal belongs to, if any.
    pub(super) fn take_fast(&mut self) -> Option<FastReply> {
        self.proposals.front_mut()?.fast.take().map(|fast| *fast)
    }

    /// Panics if a sum or an index does not agree with the proposals.
    pub(super) fn check_invariants(&self) {
        let in_flight = || self.proposals.iter();
        assert!(in_flight().map(|one| one.end).is_sorted(), "order of proposals");
        assert_eq!(self.bytes, in_flight().map(|one| one.bytes).sum::<u64>());
        assert_eq!(self.rollups, in_flight().filter(|one| one.rolls_up).count());
        let indexed: usize = self.subjects.values().map(|subject| subject.messages).sum();
        assert!(indexed == self.indexed && indexed <= self.proposals.len(), "indexed subjects");
        let is_in_flight = |id| in_flight().any(|one| one.id == id);
        assert!(self.ids.iter().all(is_in_flight), "an id stays after its proposal");
    }
}
