//! The provisional changes that this server holds or has applied, until the log settles them.
//!
//! Invariant: the assignments contain a consumer that the applied log lacks only if
//! [`Provisional::applied`] lists the consumer.

use super::message::{Offer, OfferId, ProvisionalChange};
use super::offers::MAX_OFFERS;
use crate::meta::convergence::Asset;
use crate::meta::op::Op;
use crate::meta::{Assignments, Change, DecodeError};
use cluster_raft::types::{Position, Term};
use jetstream_util::time::Time;
use std::collections::VecDeque;
use std::sync::Arc;

/// The maximum length of each list. A member also keeps the changes whose entries are in flight.
const MAX_CHANGES: usize = 4 * MAX_OFFERS;
/// A change of the current term is reported after this time, by which it is normally in the log.
const OVERDUE_AFTER: Time = Time::from_millis(500);

struct Kept {
    id: OfferId,
    change: ProvisionalChange,
    since: Time,
}

/// A member's provisional changes, each list in the order of the offers.
#[derive(Default)]
pub(crate) struct Provisional {
    /// The offers that wait until this server has applied the entry before them.
    arrived: VecDeque<Offer>,
    /// The changes that wait for their confirmation.
    held: Vec<Kept>,
    /// The confirmed creations.
    applied: Vec<Kept>,
    last_held: OfferId,
}

impl Provisional {
    pub(crate) fn receive(&mut self, offer: Offer) {
        if self.arrived.len() < MAX_CHANGES {
            self.arrived.push_back(offer);
        }
    }

    /// Holds the offers that follow the entry `applied`, and drops those that come too late. Call
    /// this before each further entry is applied. Returns the last offer that is newly held.
    pub(crate) fn hold(
        &mut self,
        (term, applied): (Term, Position),
        assignments: &Assignments,
        now: Time,
    ) -> Option<OfferId> {
        let mut newest = None;
        let is_decided = |it: &mut Offer| it.id.term != term.0 || it.after <= applied.index.0;
        while let Some(Offer { id, after, follows, change, .. }) =
            self.arrived.pop_front_if(is_decided)
        {
            let is_in_place = id.term == term.0 && applied.term == term && after == applied.index.0;
            let preceding = OfferId { number: id.number.wrapping_sub(1), ..id };
            if is_in_place
                && (!follows || self.last_held == preceding)
                && !assignments.is_recovering()
                && (change.is_removal || self.may_create(&change, assignments))
                && self.held.len() < MAX_CHANGES
            {
                self.held.push(Kept { id, change, since: now });
                self.last_held = id;
                newest = Some(id);
            }
        }
        newest
    }

    /// Returns whether the stream exists and the name is free. An unsettled consumer may have the
    /// name, and only the log replaces that consumer.
    fn may_create(&self, change: &ProvisionalChange, assignments: &Assignments) -> bool {
        let new = &change.consumer;
        let stream = assignments.stream(new.account(), &new.stream);
        self.applied.len() < MAX_CHANGES
            && stream.is_some_and(|stream| !stream.consumers.contains_key(&new.name))
            && !self.held.iter().any(|it| it.change.has_name_of(new))
    }

    /// Applies the held changes of the term of `last`, up to `last`.
    pub(crate) fn confirm(&mut self, last: OfferId, assignments: &mut Assignments) -> Vec<Change> {
        let mut changes = Vec::new();
        let is_confirmed = |it: &mut Kept| it.id.term == last.term && it.id.number <= last.number;
        for kept in self.held.extract_if(.., is_confirmed) {
            let consumer = &kept.change.consumer;
            if !kept.change.is_removal {
                changes.extend(assignments.apply(kept.change.to_op()));
                self.applied.push(kept);
            } else if let Some(at) = self.applied.iter().position(|it| it.change.is_about(consumer))
            {
                changes.extend(assignments.apply(kept.change.to_op()));
                self.applied.remove(at);
            }
        }
        changes
    }

    /// Applies an operation of the log, and forgets the provisional changes that it settles.
    pub(crate) fn apply(&mut self, op: Op, assignments: &mut Assignments) -> Vec<Change> {
        let is_settled = |it: &mut Kept| match &op {
            Op::AssignConsumer(new) => it.change.has_name_of(new),
            Op::RemoveConsumer(gone) => it.change.is_about(gone),
            Op::RemoveStream(gone) => it.change.is_in_stream(gone.account(), gone.name()),
            Op::AssignStream(_) | Op::UpdateStream(_) => false,
        };
        self.held.retain_mut(|it| !is_settled(it));
        let settled = self.applied.extract_if(.., is_settled).last();

        let mut changes = Vec::new();
        if let (Op::AssignConsumer(new), Some(Kept { change, .. })) = (&op, settled) {
            if *change.consumer == *new {
                // The stream's shard has this change already, and may still owe the reply.
                return changes;
            }
            if !change.is_about(new) {
                let removal = ProvisionalChange::removal_of(&change.consumer);
                changes = assignments.apply(removal.to_op());
            }
        }
        changes.extend(assignments.apply(op));
        changes
    }

    /// Like [`Assignments::restore`], but keeps the provisional consumers that the snapshot lacks.
    /// They may be about to enter the log. They may also have entered and left it, so this server
    /// holds a removal for each, which takes effect unless the leader knows the consumer.
    ///
    /// # Errors
    /// The snapshot cannot be decoded.
    pub(crate) fn restore(
        &mut self,
        snapshot: &[u8],
        assignments: &mut Assignments,
    ) -> Result<Vec<Change>, DecodeError> {
        let mut changes = assignments.restore(snapshot)?;
        self.held.clear();
        self.applied.retain(|Kept { change, since, .. }| {
            let consumer = &change.consumer;
            let (account, stream) = (consumer.account(), consumer.stream.as_str());
            let is_stream_gone = |it: &Change| {
                matches!(it, Change::NoStream(..)) && it.stream() == (account, stream)
            };
            if changes.iter().any(is_stream_gone)
                || assignments.consumer(account, stream, &consumer.name).is_some()
            {
                return false;
            }

            changes
                .retain(|it| !matches!(it, Change::NoConsumer(gone, _) if change.is_about(gone)));
            assignments.follow(&Change::Consumer(Arc::clone(consumer), None));
            let removal = ProvisionalChange::removal_of(consumer);
            self.held.push(Kept { id: OfferId::default(), change: removal, since: *since });
            true
        });
        Ok(changes)
    }

    /// Returns `assignments` without the provisional consumers.
    pub(crate) fn logged(&self, assignments: &Assignments) -> Assignments {
        let mut logged = assignments.clone();
        for kept in &self.applied {
            logged.follow(&Change::NoConsumer(Arc::clone(&kept.change.consumer), String::new()));
        }
        logged
    }

    /// Returns whether this server holds a change of `asset`, which may be confirmed elsewhere.
    pub(crate) fn holds(&self, asset: &Asset) -> bool {
        self.held.iter().any(|Kept { change, .. }| {
            asset.consumer.as_ref() == Some(&change.consumer.name)
                && change.is_in_stream(&asset.account, &asset.stream)
        })
    }

    /// Returns whether this server holds a change from before `term`.
    pub(crate) fn holds_before(&self, term: Term) -> bool {
        self.held.iter().any(|it| it.id.term < term.0)
    }

    /// Returns the last change of each consumer that should be in the log by now, because it is old
    /// or from before `term`.
    pub(super) fn unsettled(
        &self,
        term: Term,
        now: Time,
    ) -> impl Iterator<Item = (OfferId, ProvisionalChange)> {
        let is_last = |kept: &&Kept| {
            let removes =
                |it: &Kept| it.change.is_removal && it.change.is_about(&kept.change.consumer);
            kept.change.is_removal || !self.held.iter().any(removes)
        };
        let all = self.applied.iter().chain(&self.held);
        all.filter(move |it| it.id.term < term.0 || it.since + OVERDUE_AFTER <= now)
            .filter(is_last)
            .map(|it| (it.id, it.change.clone()))
    }

    /// Panics unless `assignments` contains the applied consumers.
    pub(crate) fn check_invariants(&self, assignments: &Assignments) {
        for Kept { change: ProvisionalChange { consumer, is_removal }, .. } in &self.applied {
            let found = assignments.consumer(consumer.account(), &consumer.stream, &consumer.name);
            assert!(!is_removal && found == Some(consumer), "the provisional {}", consumer.name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::assignment::ConsumerAssignment;
    use crate::meta::group::Group;
    use crate::shard::tests::fixtures::stream;
    use jetstream_api::config::ConsumerConfig;
    use jetstream_util::time::DateTime;

    const FIRST: OfferId = OfferId { term: 2, number: 1 };

    fn watcher() -> ConsumerAssignment {
        let (client, config) = (stream("S").client, ConsumerConfig::default());
        ConsumerAssignment::new(client, DateTime::ZERO, "S", "w", config, Group::default())
    }

    /// Returns a member that has received the offer of the watcher after entry 5 of term 2.
    fn offered() -> (Provisional, Assignments) {
        let (mut member, mut assignments) = (Provisional::default(), Assignments::default());
        assignments.apply(Op::AssignStream(stream("S")));
        let change = ProvisionalChange { consumer: Arc::new(watcher()), is_removal: false };
        member.receive(Offer { leader: [0; 8], id: FIRST, after: 5, follows: false, change });
        (member, assignments)
    }

    fn confirmed() -> (Provisional, Assignments) {
        let (mut member, mut assignments) = offered();
        member.hold((Term(2), Position::new(2, 5)), &assignments, Time::ZERO);
        assert_eq!(member.confirm(FIRST, &mut assignments).len(), 1);
        (member, assignments)
    }

    #[test]
    fn an_offer_is_held_only_in_its_term_and_directly_after_its_entry() {
        for (places, expected) in [
            (&[(2, 5)][..], Some(FIRST)),
            (&[(2, 4)], None),
            (&[(2, 4), (2, 5)], Some(FIRST)),
            (&[(2, 6)], None),
            (&[(3, 5)], None),
        ] {
            let (mut member, assignments) = offered();
            let mut hold = |&(term, index): &(u64, u64)| {
                member.hold((Term(term), Position::new(2, index)), &assignments, Time::ZERO)
            };
            assert_eq!(places.iter().find_map(&mut hold), expected, "{places:?}");
        }
    }

    #[test]
    fn the_entry_of_an_applied_creation_changes_nothing() {
        let (mut member, mut assignments) = confirmed();
        assert_eq!(member.apply(Op::AssignConsumer(watcher()), &mut assignments), []);
        assert_eq!(member.logged(&assignments), assignments);
    }

    #[test]
    fn a_snapshot_from_before_the_entry_of_a_consumer_does_not_remove_it() {
        let (mut member, mut assignments) = confirmed();
        let snapshot = member.logged(&assignments).snapshot();
        let changes = member.restore(&snapshot, &mut assignments).expect("a snapshot");
        assert!(matches!(changes[..], [Change::Stream(..)]), "{changes:?}");
        assert!(assignments.consumer("A", "S", "w").is_some());
    }
}
