//! This server's part in the meta group: the leader, the recovery, and this leader's proposals in
//! flight. The committed assignments are in the [`ClusterFacts`].
//!
//! Invariant: the planned assignments are the committed assignments with the proposals in flight
//! and the unconfirmed [offers](super::provisional) applied, and only a leader has either.

use super::provisional::member::Provisional;
use super::provisional::message::OfferId;
use super::provisional::offers::Offers;
use crate::meta::op::Op;
use crate::meta::{Assignments, Change};
use cluster_raft::types::{Index, PeerId, Term};
use cluster_replication::changes::Origin;
use cluster_replication::facts::ClusterFacts;
use cluster_replication::groups::Groups;
use cluster_replication::start_time::StartTime;
use jetstream::shard::GroupId;
use jetstream_util::time::{Now, Time};
use std::collections::VecDeque;

/// A server that has seen no meta leader for this long starts from its last snapshot.
const START_WITHOUT_LEADER: Time = Time::from_secs(5);
/// How long recovery may wait for the leader's statistics. Servers send their statistics every
/// 10 s.
const AWAIT_CLOCK: Time = Time::from_secs(12);
/// Requests are refused for lack of a leader only after the server has run this long.
const LEADERLESS_AFTER: Time = Time::from_secs(10);

/// The meta group as this server sees it.
#[derive(Default)]
pub(crate) struct Meta {
    /// The id of the meta RAFT group.
    id: GroupId,

    /// The assignments with the proposals in flight applied. Only a leader has this copy.
    proposed: Option<Assignments>,
    /// The log entries of the proposals in flight.
    in_flight: VecDeque<Index>,
    /// Whether a forwarded proposal was applied to `proposed` out of order.
    is_proposed_stale: bool,
    /// The provisional changes that this leader has offered.
    pub offers: Offers,
    /// The provisional changes that this server has accepted as a member.
    pub provisional: Provisional,
    /// The term in which this server leads, and since when.
    leads: Option<(Term, Now)>,
    leader: Option<PeerId>,
    /// When the log was opened.
    opened: Option<Time>,
    /// The entry of the current leader that this server must apply to end its recovery.
    recovered_at: Option<(Term, Index)>,
    /// See [`Meta::awaits_clock`].
    awaits_clock_until: Option<Time>,
    has_started_alone: bool,
    /// Whether this server has been a member of the meta group since its recovery.
    is_member: bool,
    /// The error that stopped this server from applying meta entries.
    failure: Option<String>,
}

impl Meta {
    /// Creates the state before the log of the group `id` is replayed.
    pub(crate) fn new(id: GroupId) -> Meta {
        Meta { id, ..Meta::default() }
    }

    /// Panics unless the record of the proposals in flight is consistent.
    pub(crate) fn check_invariants(&self) {
        assert!(self.in_flight.iter().is_sorted_by(|a, b| a < b), "{:?}", self.in_flight);
        assert!(self.in_flight.is_empty() || self.proposed.is_some(), "proposals without a plan");
    }

    pub(crate) fn id(&self) -> GroupId {
        self.id
    }

    /// Returns the assignments including the proposals in flight. New requests are validated
    /// against these assignments.
    pub(crate) fn planned<'a>(&'a self, committed: &'a Assignments) -> &'a Assignments {
        self.proposed.as_ref().unwrap_or(committed)
    }

    /// Returns the members of the meta group.
    pub(crate) fn members<'a>(&self, groups: &'a Groups) -> &'a [PeerId] {
        groups.raft(self.id).map_or(&[], |raft| &raft.members().peers)
    }

    /// Returns the entries that this leader has proposed and not applied yet.
    pub(crate) fn in_flight(&self) -> &VecDeque<Index> {
        &self.in_flight
    }

    /// Returns whether this server is the leader, and ready to serve.
    pub(crate) fn leads(&self) -> bool {
        self.leads.is_some()
    }

    /// Returns the term in which this server leads the meta group, or `None` if it does not lead.
    pub(crate) fn term(&self) -> Option<Term> {
        self.leads.map(|(term, _)| term)
    }

    /// Returns whether this server leads, and holds provisional changes of an earlier leader. A
    /// client may have seen such a change, although the committed assignments lack it.
    pub(crate) fn is_inheriting(&self) -> bool {
        self.term().is_some_and(|term| self.provisional.holds_before(term))
    }

    /// Returns when this server became the meta leader, or `None` if it does not lead.
    pub(crate) fn leader_since(&self) -> Option<Now> {
        self.leads.map(|(_, since)| since)
    }

    pub(crate) fn leader(&self) -> Option<PeerId> {
        self.leader
    }

    /// Returns the error that stopped this server from applying meta entries, if any.
    pub(crate) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// Returns whether this server knows no meta leader although its meta log has been open for a
    /// while. Returns `false` if the log has failed, because the server then cannot hear a leader.
    pub(crate) fn is_leaderless(&self, groups: &Groups, now: Time) -> bool {
        self.leader.is_none()
            && self.opened.is_some_and(|opened| opened + LEADERLESS_AFTER < now)
            && !groups.has_failed_log(self.id)
    }

    /// Returns whether this server has transferred the meta leadership and knows no successor yet.
    /// In that case the server is not waiting for its first election, even if it started only
    /// recently. Returns `false` if the log has failed.
    pub(crate) fn lacks_successor(&self, groups: &Groups) -> bool {
        self.leader.is_none()
            && groups.raft(self.id).is_some_and(|raft| raft.handed_over_in().is_some())
            && !groups.has_failed_log(self.id)
    }

    /// Records operations that this leader has proposed in the log entries `entries`.
    pub(crate) fn record_proposals(
        &mut self,
        ops: Vec<Op>,
        entries: impl Iterator<Item = Index>,
        committed: &Assignments,
    ) {
        self.in_flight.extend(entries);
        let planned = self.proposed.get_or_insert_with(|| committed.clone());
        for op in ops {
            planned.apply(op);
        }
    }

    pub(crate) fn opened(&mut self, now: Time) {
        self.opened = Some(now);
    }

    pub(crate) fn set_leader(&mut self, leader: Option<PeerId>) {
        self.leader = leader;
    }

    pub(crate) fn start_leading(&mut self, term: Term, own: PeerId, now: Now) {
        self.leads = Some((term, now));
        self.leader = Some(own);
    }

    pub(crate) fn stop_leading(&mut self) {
        self.leads = None;
        self.proposed = None;
        self.in_flight.clear();
        self.offers = Offers::default();
    }

    pub(crate) fn fail(&mut self, error: String) {
        self.failure.get_or_insert(error);
    }

    /// Begins to apply the entry `index`. Returns whether this leader proposed the entry.
    pub(crate) fn begin_entry(&mut self, index: Index) -> bool {
        let is_own = self.in_flight.front() == Some(&index);
        if is_own {
            self.in_flight.pop_front();
        }
        is_own
    }

    /// Applies an operation of the entry that [`Meta::begin_entry`] has begun.
    pub(crate) fn apply(
        &mut self,
        op: Op,
        is_own: bool,
        committed: &mut Assignments,
    ) -> Vec<Change> {
        if let Some(planned) = self.proposed.as_mut()
            && !is_own
        {
            planned.apply(op.clone());
            self.is_proposed_stale |= self.plans_ahead();
        }
        self.provisional.apply(op, committed)
    }

    pub(crate) fn end_entry(&mut self) {
        if !self.plans_ahead() && std::mem::take(&mut self.is_proposed_stale) {
            self.proposed = None;
        }
    }

    /// Returns whether the planned assignments have changes that this server has not applied.
    fn plans_ahead(&self) -> bool {
        !self.in_flight.is_empty() || self.offers.has_unconfirmed()
    }

    /// Applies the provisional changes that are confirmed with the offer `last`.
    pub(crate) fn apply_offers(
        &mut self,
        last: OfferId,
        committed: &mut Assignments,
    ) -> Vec<Change> {
        let changes = self.provisional.confirm(last, committed);
        self.end_entry();
        changes
    }

    /// Returns whether this server has been a member since its recovery.
    pub(crate) fn is_member(&self) -> bool {
        self.is_member
    }

    pub(crate) fn check_membership(&mut self, facts: &ClusterFacts, groups: &Groups) {
        if !self.is_member && !facts.assignments.is_recovering() {
            let members = groups.raft(self.id).map(|raft| raft.committed_members().peers);
            self.is_member = members.is_some_and(|members| members.contains(&facts.own));
        }
    }

    /// Ends the recovery when this server has applied an entry of the current leader's own term,
    /// because everything that was ever committed precedes such an entry. The leader's commit index
    /// alone proves nothing, because it lags after an election.
    ///
    /// Returns the assignments that may run from now on. These are the confirmed assignments when
    /// the recovery ends. If no leader appears in time, the unconfirmed assignments are returned
    /// once. Returns `None` in all other cases.
    pub(crate) fn check_recovered(
        &mut self,
        assignments: &mut Assignments,
        groups: &Groups,
        start: &StartTime<'_>,
        now: Time,
    ) -> Option<(Vec<Change>, Origin)> {
        if !assignments.is_recovering() || self.failure.is_some() {
            return None;
        }

        let opened = self.opened?;
        let raft = groups.raft(self.id)?;
        let (term, last) = (raft.hard_state().term, raft.last());
        if self.leader.is_some() && last.term == term && raft.current(now) {
            self.recovered_at = self.recovered_at.filter(|(of, _)| *of == term);
            let (_, index) = *self.recovered_at.get_or_insert((term, last.index));
            if raft.progress().1 >= index && !self.awaits_clock(assignments, start, now) {
                let changes = assignments.recovered(|created| start.is_after(created));
                return Some((changes, Origin::Recovery));
            }
        }

        let starts_alone = self.leader.is_none()
            && opened + START_WITHOUT_LEADER <= now
            && !std::mem::replace(&mut self.has_started_alone, true);
        let all = || assignments.all().flat_map(|stream| stream.as_changes()).collect();
        starts_alone.then(|| (all(), Origin::Unconfirmed))
    }

    /// Returns whether the recovery must wait to learn the leader's clock, because some assets have
    /// creation times in the future.
    fn awaits_clock(
        &mut self,
        assignments: &Assignments,
        start: &StartTime<'_>,
        now: Time,
    ) -> bool {
        if start.knows_leader_clock() {
            return false;
        }
        let until = self.awaits_clock_until.get_or_insert_with(|| {
            let is_needed = assignments.all().any(|stream| {
                let consumers = stream.consumers.values().map(|consumer| consumer.created);
                let mut times = consumers.chain([stream.assignment.created]);
                times.any(|created| start.is_in_future(created.to_timestamp()))
            });
            if is_needed { now + AWAIT_CLOCK } else { now }
        });
        now < *until
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::tests::fixtures::stream;

    fn names(assignments: &Assignments) -> Vec<&str> {
        assignments.all().map(|it| it.assignment.name()).collect()
    }

    fn commit(meta: &mut Meta, all: &mut Assignments, index: u64, op: Op) {
        let is_own = meta.begin_entry(Index(index));
        meta.apply(op, is_own, all);
        meta.end_entry();
    }

    #[test]
    fn uncommitted_proposals_appear_in_the_planned_assignments_until_the_leader_steps_down() {
        let (mut meta, mut all) = (Meta::new(GroupId::new(1)), Assignments::default());
        meta.record_proposals(vec![Op::AssignStream(stream("S"))], [Index(1)].into_iter(), &all);
        meta.record_proposals(vec![Op::AssignStream(stream("T"))], [Index(2)].into_iter(), &all);
        commit(&mut meta, &mut all, 1, Op::AssignStream(stream("S")));
        assert_eq!((names(&all), names(meta.planned(&all))), (vec!["S"], vec!["S", "T"]));
        meta.stop_leading();
        assert_eq!((names(meta.planned(&all)), meta.in_flight().len()), (vec!["S"], 0));
    }

    #[test]
    fn a_forwarded_proposal_applied_out_of_order_leaves_the_planned_assignments_correct() {
        let (mut meta, mut all) = (Meta::new(GroupId::new(1)), Assignments::default());
        meta.record_proposals(vec![Op::AssignStream(stream("S"))], [Index(2)].into_iter(), &all);
        commit(&mut meta, &mut all, 1, Op::RemoveStream(stream("S")));
        commit(&mut meta, &mut all, 2, Op::AssignStream(stream("S")));
        assert_eq!((names(&all), names(meta.planned(&all))), (vec!["S"], vec!["S"]));
    }
}
