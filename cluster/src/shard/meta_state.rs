//! The meta group's state on this shard: the assignments, the leader, and this leader's proposals
//! in flight.
//!
//! Invariant: the planned assignments are the committed assignments with the proposals in flight
//! applied, and only a leader has proposals in flight.

use super::meta::start_time::StartTime;
use crate::meta::assignment::{ConsumerAssignment, StreamAssignment};
use crate::meta::convergence::Asset;
use crate::meta::group::Group;
use crate::meta::nodes::Nodes;
use crate::meta::op::Op;
use crate::meta::planner::consumer_replicas;
use crate::meta::{Assignments, Change, DecodeError};
use crate::shard::assets::changes::Origin;
use crate::shard::groups::Groups;
use cluster_raft::types::{Index, PeerId, Position, Term};
use jetstream::shard::GroupId;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_util::time::Time;
use jetstream_util::time::Timestamp;
use std::collections::VecDeque;
use std::sync::Arc;

/// A server that has seen no meta leader for this long starts from its last snapshot.
const START_WITHOUT_LEADER: Time = Time::from_secs(5);
/// How long recovery may wait for the leader's statistics. Servers send their statistics every
/// 10 s.
const AWAIT_CLOCK: Time = Time::from_secs(12);
/// Requests are refused for lack of a leader only after the server has run this long.
const LEADERLESS_AFTER: Time = Time::from_secs(10);

/// How much of the meta log a shard has received. An entry may hold several changes.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct MetaProgress {
    /// The shard has received no change from an entry after this position.
    pub begun: Position,
    /// The shard has received all changes up to this position.
    pub completed: Position,
}

/// The meta group as this server sees it. A stream shard has only the assignments and the progress.
#[derive(Default)]
pub(crate) struct Meta {
    /// The id of the meta RAFT group. On a stream shard the id is 0, which no group has.
    id: GroupId,
    assignments: Assignments,
    progress: MetaProgress,
    /// The assignments with the proposals in flight applied. Only a leader has this copy.
    proposed: Option<Assignments>,
    /// The log entries of the proposals in flight.
    in_flight: VecDeque<Index>,
    /// Whether a forwarded proposal was applied to `proposed` out of order.
    is_proposed_stale: bool,
    /// The term in which this server leads, and since when.
    leads: Option<(Term, Timestamp)>,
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
    has_met_foreign_group: bool,
}

impl Meta {
    /// Creates the state before the log of the group `id` is replayed.
    pub(crate) fn new(id: GroupId) -> Meta {
        Meta { id, assignments: Assignments::recovering(), ..Meta::default() }
    }

    pub(crate) fn id(&self) -> GroupId {
        self.id
    }

    /// Returns the committed assignments.
    pub(crate) fn assignments(&self) -> &Assignments {
        &self.assignments
    }

    pub(crate) fn progress(&self) -> MetaProgress {
        self.progress
    }

    pub(crate) fn progress_mut(&mut self) -> &mut MetaProgress {
        &mut self.progress
    }

    /// Returns the assignments including the proposals in flight. New requests are validated
    /// against these assignments.
    pub(crate) fn planned(&self) -> &Assignments {
        self.proposed.as_ref().unwrap_or(&self.assignments)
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

    /// Returns when this server became the meta leader, or `None` if it does not lead.
    pub(crate) fn leader_since(&self) -> Option<Timestamp> {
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

    /// Returns the assignment of a stream, including proposals in flight.
    pub(crate) fn planned_stream(
        &self,
        account: &str,
        stream: &str,
    ) -> Result<Arc<StreamAssignment>, ApiError> {
        let found = self.planned().stream(account, stream);
        Ok(found.ok_or(ErrorKind::StreamNotFound)?.assignment.clone())
    }

    /// Returns the assignment of a consumer, including proposals in flight. The reply subject and
    /// the initial state of the original request are removed.
    pub(crate) fn planned_consumer(
        &self,
        account: &str,
        stream: &str,
        name: &str,
    ) -> Result<ConsumerAssignment, ApiError> {
        let stream = self.planned().stream(account, stream).ok_or(ErrorKind::StreamNotFound)?;
        let found = stream.consumers.get(name).ok_or(ErrorKind::ConsumerNotFound)?;
        Ok(ConsumerAssignment { reply: String::new(), state: None, ..(**found).clone() })
    }

    /// Returns the assigned group of an asset and the number of replicas that the asset should
    /// have, or `None` if the asset is not assigned.
    pub(crate) fn assigned_group(&self, asset: &Asset, nodes: &Nodes) -> Option<(&Group, usize)> {
        let stream = self.assignments().stream(&asset.account, &asset.stream)?;
        let parent = &stream.assignment;
        let Some(name) = &asset.consumer else { return Some((&parent.group, parent.replicas())) };
        let consumer = stream.consumers.get(name)?;
        // While the stream is changing its peers, a consumer keeps its current number of replicas
        // until the meta leader assigns its new peers.
        let waits = parent.group.desired.is_some()
            && consumer.group.desired.is_none()
            && !self.follows_in_the_old_way(consumer, parent, nodes);
        let replicas = consumer_replicas(&consumer.consumer.config, &parent.stream.config);
        Some((&consumer.group, if waits { consumer.group.peers.len() } else { replicas }))
    }

    /// Returns whether a consumer is moving to its stream's target peers without a desired state,
    /// because the stream has a peer of version 2.14. The stream itself can still have a desired
    /// state, because a Go leader of version 2.15 requests it.
    pub(crate) fn follows_in_the_old_way(
        &self,
        consumer: &ConsumerAssignment,
        stream: &StreamAssignment,
        nodes: &Nodes,
    ) -> bool {
        let group = &consumer.group;
        let replicas = consumer_replicas(&consumer.consumer.config, &stream.stream.config);
        group.desired.is_none()
            && group.peers.len() > replicas
            && nodes.has_old_peer(&stream.group)
            && !stream.group.desired.as_ref().is_some_and(|desired| desired.scale_down)
            && group.peers.iter().all(|peer| stream.group.has(*peer))
            && group.target(replicas).iter().all(|peer| stream.target_peers().contains(peer))
    }

    /// Checks whether any server can answer for an asset, as far as the meta leader knows. The
    /// error says why no server can.
    pub(crate) fn check_available(&self, asset: &Asset, nodes: &Nodes) -> Result<(), ApiError> {
        let stream = self.planned().stream(&asset.account, &asset.stream);
        let stream = stream.ok_or(ErrorKind::StreamNotFound)?;
        let is_offline = |group: &Group| !group.peers.iter().any(|p| nodes.is_online(*p));
        let Some(name) = &asset.consumer else {
            return match stream.offline_reason() {
                Some(reason) => Err(ErrorKind::StreamOfflineReason.with(reason)),
                None if is_offline(&stream.assignment.group) => {
                    Err(ErrorKind::StreamOffline.into())
                }
                None => Ok(()),
            };
        };
        let consumer = stream.consumers.get(name).ok_or(ErrorKind::ConsumerNotFound)?;
        match stream.consumer_offline_reason(consumer) {
            Some(reason) => Err(ErrorKind::ConsumerOfflineReason.with(reason)),
            None if is_offline(&consumer.group) => Err(ErrorKind::ConsumerOffline.into()),
            None => Ok(()),
        }
    }

    /// Updates a stream shard's copy of the assignments. Changes that do not come from the log
    /// replace the whole copy.
    pub(crate) fn follow(&mut self, changes: &[Change], origin: Origin) {
        match origin {
            Origin::Log => {}
            Origin::Recovery => self.assignments = Assignments::default(),
            Origin::Unconfirmed => self.assignments = Assignments::recovering(),
        }
        changes.iter().for_each(|change| self.assignments.follow(change));
    }

    /// Records operations that this leader has proposed in the log entries `entries`.
    pub(crate) fn record_proposals(&mut self, ops: Vec<Op>, entries: impl Iterator<Item = Index>) {
        self.in_flight.extend(entries);
        let planned = self.proposed.get_or_insert_with(|| self.assignments.clone());
        for op in ops {
            planned.apply(op);
        }
    }

    /// Returns whether a message with another cluster id has arrived since startup.
    pub(super) fn has_met_foreign_group(&self) -> bool {
        self.has_met_foreign_group
    }

    pub(super) fn record_foreign_group(&mut self) {
        self.has_met_foreign_group = true;
    }

    pub(super) fn opened(&mut self, now: Time) {
        self.opened = Some(now);
    }

    pub(super) fn set_leader(&mut self, leader: Option<PeerId>) {
        self.leader = leader;
    }

    pub(super) fn start_leading(&mut self, term: Term, own: PeerId, now: Timestamp) {
        self.leads = Some((term, now));
        self.leader = Some(own);
    }

    pub(super) fn stop_leading(&mut self) {
        self.leads = None;
        self.proposed = None;
        self.in_flight.clear();
    }

    pub(super) fn fail(&mut self, error: String) {
        self.failure.get_or_insert(error);
    }

    /// Replaces the assignments with the assignments in a snapshot. Returns the resulting changes.
    pub(super) fn restore(&mut self, snapshot: &[u8]) -> Result<Vec<Change>, DecodeError> {
        self.assignments.restore(snapshot)
    }

    /// Begins to apply the entry `index`. Returns whether this leader proposed the entry.
    pub(super) fn begin_entry(&mut self, index: Index) -> bool {
        let is_own = self.in_flight.front() == Some(&index);
        if is_own {
            self.in_flight.pop_front();
        }
        is_own
    }

    /// Applies an operation of the entry that [`Meta::begin_entry`] has begun.
    pub(super) fn apply(&mut self, op: Op, is_own: bool) -> Vec<Change> {
        if let Some(planned) = self.proposed.as_mut()
            && !is_own
        {
            planned.apply(op.clone());
            self.is_proposed_stale |= !self.in_flight.is_empty();
        }
        self.assignments.apply(op)
    }

    pub(super) fn end_entry(&mut self) {
        if self.in_flight.is_empty() && std::mem::take(&mut self.is_proposed_stale) {
            self.proposed = None;
        }
    }

    /// Returns whether this server has been a member since its recovery.
    pub(super) fn is_member(&self) -> bool {
        self.is_member
    }

    pub(super) fn check_membership(&mut self, own: PeerId, groups: &Groups) {
        if !self.is_member && !self.assignments.is_recovering() {
            let members = groups.raft(self.id).map(|raft| raft.committed_members().peers);
            self.is_member = members.is_some_and(|members| members.contains(&own));
        }
    }

    /// Ends the recovery when this server has applied an entry of the current leader's own term,
    /// because everything that was ever committed precedes such an entry. The leader's commit index
    /// alone proves nothing, because it lags after an election.
    ///
    /// Returns the assignments that may run from now on. These are the confirmed assignments when
    /// the recovery ends. If no leader appears in time, the unconfirmed assignments are returned
    /// once. Returns `None` in all other cases.
    pub(super) fn check_recovered(
        &mut self,
        groups: &Groups,
        start: &StartTime<'_>,
        now: Time,
    ) -> Option<(Vec<Change>, Origin)> {
        if !self.assignments.is_recovering() || self.failure.is_some() {
            return None;
        }

        let opened = self.opened?;
        let raft = groups.raft(self.id)?;
        let (term, last) = (raft.hard_state().term, raft.last());
        if self.leader.is_some() && last.term == term && raft.current(now) {
            self.recovered_at = self.recovered_at.filter(|(of, _)| *of == term);
            let (_, index) = *self.recovered_at.get_or_insert((term, last.index));
            if raft.progress().1 >= index && !self.awaits_clock(start, now) {
                let changes = self.assignments.recovered(|created| start.is_after(created));
                return Some((changes, Origin::Recovery));
            }
        }

        let starts_alone = self.leader.is_none()
            && opened + START_WITHOUT_LEADER <= now
            && !std::mem::replace(&mut self.has_started_alone, true);
        let all = || self.assignments.all().flat_map(|stream| stream.as_changes()).collect();
        starts_alone.then(|| (all(), Origin::Unconfirmed))
    }

    /// Returns whether the recovery must wait to learn the leader's clock, because some assets have
    /// creation times in the future.
    fn awaits_clock(&mut self, start: &StartTime<'_>, now: Time) -> bool {
        if start.knows_leader_clock() {
            return false;
        }
        let until = self.awaits_clock_until.get_or_insert_with(|| {
            let is_needed = self.assignments.all().any(|stream| {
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

    fn commit(meta: &mut Meta, index: u64, op: Op) {
        let is_own = meta.begin_entry(Index(index));
        meta.apply(op, is_own);
        meta.end_entry();
    }

    fn recovered() -> Meta {
        let mut meta = Meta::new(GroupId::new(1));
        meta.follow(&[], Origin::Recovery);
        meta
    }

    #[test]
    fn uncommitted_proposals_appear_in_the_planned_assignments_until_the_leader_steps_down() {
        let mut meta = recovered();
        meta.record_proposals(vec![Op::AssignStream(stream("S"))], [Index(1)].into_iter());
        meta.record_proposals(vec![Op::AssignStream(stream("T"))], [Index(2)].into_iter());
        commit(&mut meta, 1, Op::AssignStream(stream("S")));
        assert_eq!((names(meta.assignments()), names(meta.planned())), (vec!["S"], vec!["S", "T"]));
        meta.stop_leading();
        assert_eq!((names(meta.planned()), meta.in_flight().len()), (vec!["S"], 0));
    }

    #[test]
    fn a_forwarded_proposal_applied_out_of_order_leaves_the_planned_assignments_correct() {
        let mut meta = recovered();
        meta.record_proposals(vec![Op::AssignStream(stream("S"))], [Index(2)].into_iter());
        commit(&mut meta, 1, Op::RemoveStream(stream("S")));
        commit(&mut meta, 2, Op::AssignStream(stream("S")));
        assert_eq!((names(meta.assignments()), names(meta.planned())), (vec!["S"], vec!["S"]));
    }
}
