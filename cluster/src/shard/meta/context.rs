//! What the parts of the meta shard may use, for the duration of one call from the driver.
//!
//! Invariant: a part either proposes assignments ([`LeaderContext`]) or changes what the server
//! knows ([`MembershipContext`]), but not both. Neither context reaches a stream or its group.

use super::state::Meta;
use super::stream_shards::StreamShards;
use crate::meta::assignment::{ConsumerAssignment, StreamAssignment};
use crate::meta::convergence::Asset;
use crate::meta::group::Group;
use crate::meta::op::Op;
use crate::meta::placement::{Choice, Loads};
use crate::meta::planner::Planner;
use crate::meta::{Assignments, DecodeError};
use bytes::Bytes;
use cluster_raft::types::{Index, PeerId};
use cluster_raft::{Effects, Raft};
use cluster_replication::context::{LocalContext, forward_proposal};
use cluster_replication::facts::ClusterFacts;
use cluster_replication::groups::Groups;
use cluster_replication::lent::LentEngine;
use jetstream::shard::{GroupId, Host, Level, Shard};
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::responses::{EmptyBody, Response};
use jetstream_api::subjects::Call;
use jetstream_util::random::Random;
use jetstream_util::time::{Now, Time};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Lets a function plan and propose assignments. The function cannot change the committed
/// assignments or the known servers, and cannot command a stream shard.
pub(crate) struct LeaderContext<'a> {
    pub facts: &'a ClusterFacts,
    pub now: Now,
    /// The monotonic time.
    pub time: Time,
    pub meta: &'a mut Meta,
    /// Has only the meta group.
    pub groups: &'a mut Groups,
    /// Has the accounts, but no streams.
    pub engine: &'a mut Shard,
    pub random: &'a mut Random,
    pub out: &'a mut dyn Host,
}

/// Lets a function record what it learns about the servers, and tell the stream shards. The function
/// cannot propose assignments.
pub(crate) struct MembershipContext<'a> {
    pub facts: &'a mut ClusterFacts,
    pub now: Now,
    /// The monotonic time.
    pub time: Time,
    pub meta: &'a Meta,
    /// Has only the meta group.
    pub groups: &'a mut Groups,
    pub shards: &'a mut StreamShards,
    /// Has the accounts, but no streams.
    pub engine: &'a mut Shard,
    pub random: &'a mut Random,
    pub out: &'a mut dyn Host,
}

impl MembershipContext<'_> {
    /// Returns the narrower context.
    pub(crate) fn local(&mut self) -> LocalContext<'_> {
        let MembershipContext { facts, now, time, engine, groups, out, .. } = self;
        LocalContext {
            facts,
            now: *now,
            time: *time,
            engine: LentEngine::new(engine),
            groups,
            out: &mut **out,
        }
    }

    /// Returns the members of the meta group.
    pub(crate) fn meta_members(&self) -> &[PeerId] {
        self.meta.members(self.groups)
    }

    /// Calls the RAFT engine of a group; see [`Groups::with_raft`].
    pub(crate) fn with_raft<T>(
        &mut self,
        id: GroupId,
        call: impl FnOnce(&mut Raft, Time, &mut Effects) -> T,
    ) -> Option<T> {
        self.groups.with_raft(id, self.time, self.out, call)
    }

    /// See [`StreamShards::share`].
    pub(crate) fn share_meta_state(&mut self) {
        self.shards.share(self.facts, self.meta, self.groups, self.time);
    }
}

impl LeaderContext<'_> {
    /// Returns the narrower context.
    pub(crate) fn local(&mut self) -> LocalContext<'_> {
        let LeaderContext { facts, now, time, engine, groups, out, .. } = self;
        LocalContext {
            facts,
            now: *now,
            time: *time,
            engine: LentEngine::new(engine),
            groups,
            out: &mut **out,
        }
    }

    /// Returns the members of the meta group.
    pub(crate) fn meta_members(&self) -> &[PeerId] {
        self.meta.members(self.groups)
    }

    /// Calls the RAFT engine of a group; see [`Groups::with_raft`].
    pub(crate) fn with_raft<T>(
        &mut self,
        id: GroupId,
        call: impl FnOnce(&mut Raft, Time, &mut Effects) -> T,
    ) -> Option<T> {
        self.groups.with_raft(id, self.time, self.out, call)
    }

    /// Returns the assignments including the proposals in flight.
    pub(crate) fn planned(&self) -> &Assignments {
        self.meta.planned(&self.facts.assignments)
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

    /// Checks whether any server can answer for an asset, as far as the meta leader knows. The
    /// error says why no server can.
    pub(crate) fn check_available(&self, asset: &Asset) -> Result<(), ApiError> {
        let stream = self.planned().stream(&asset.account, &asset.stream);
        let stream = stream.ok_or(ErrorKind::StreamNotFound)?;
        let is_offline =
            |group: &Group| !group.peers.iter().any(|p| self.facts.nodes.is_online(*p));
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

    /// Runs the planner on the planned assignments, which include all proposals in flight.
    pub(crate) fn plan<T>(&mut self, plan: impl FnOnce(&mut Planner<'_>, &Assignments) -> T) -> T {
        let loads = self.planned().loads(self.facts.settings.rules.max_ha_assets > 0);
        self.plan_with(&loads, plan)
    }

    /// Runs the planner for a consumer. The placement of a consumer considers the load of servers
    /// only if `max_ha_assets` is set.
    pub(crate) fn plan_without_loads<T>(&mut self, plan: impl FnOnce(&mut Planner<'_>) -> T) -> T {
        if self.facts.settings.rules.max_ha_assets > 0 {
            return self.plan(|planner, _| plan(planner));
        }
        self.plan_with(&Loads::new(), |planner, _| plan(planner))
    }

    /// Runs the planner on the planned assignments, with the given loads of the servers.
    pub(crate) fn plan_with<T>(
        &mut self,
        loads: &Loads,
        plan: impl FnOnce(&mut Planner<'_>, &Assignments) -> T,
    ) -> T {
        let members = self.meta_members().to_vec();
        let choice = Choice {
            members: &members,
            nodes: &self.facts.nodes,
            loads,
            rules: &self.facts.settings.rules,
        };
        plan(
            &mut Planner { choice, random: self.random },
            self.meta.planned(&self.facts.assignments),
        )
    }

    /// Proposes a change to the assignments. Does nothing on a follower, in which case the client
    /// gets no reply.
    pub(crate) fn propose(&mut self, op: Op) {
        self.propose_ops(vec![op]);
    }

    /// Proposes several changes to the assignments, which are applied in the given order.
    pub(crate) fn propose_ops(&mut self, ops: Vec<Op>) {
        self.propose_after(self.meta.offers.needed_before(&ops), ops);
    }

    /// Puts the provisional changes with these numbers into the log.
    pub(crate) fn propose_offers(&mut self, offers: BTreeSet<u64>) {
        self.propose_after(offers, Vec::new());
    }

    /// Proposes the provisional changes with the numbers `offers`, and then `ops`.
    fn propose_after(&mut self, offers: BTreeSet<u64>, mut ops: Vec<Op>) {
        let (Some(term), id) = (self.meta.term(), self.meta.id()) else { return };
        ops.iter_mut().for_each(|op| op.date_desired_state(self.now.wall.to_date_time()));
        let last = |groups: &Groups| groups.raft(id).map_or(0, |raft| raft.last().index.0);
        let before = last(self.groups);
        let offered = self.meta.offers.ops(&offers).into_iter().map(|op| Ok(op.encode()));
        let encoded = offered.chain(ops.iter().map(Op::encode_checked));
        let encoded: Vec<Bytes> = match encoded.map(|it| it.map(Bytes::from)).collect() {
            Ok(encoded) => encoded,
            Err(error) => return self.refuse_proposal(&ops, &error),
        };

        if encoded.is_empty()
            || self.groups.propose(id, term, encoded, self.time, self.out).is_err()
        {
            return;
        }
        self.meta.offers.forget(&offers);
        self.meta.record_proposals(
            ops,
            (before + 1..=last(self.groups)).map(Index),
            &self.facts.assignments,
        );
    }

    /// Logs and rejects operations that passed validation but that servers would be unable to
    /// apply.
    fn refuse_proposal(&mut self, ops: &[Op], error: &DecodeError) {
        self.out.log(
            Level::Error,
            &format!("JetStream cluster refused an invalid assignment: {error}"),
        );
        for (subject, reply) in ops.iter().map(Op::request) {
            let kind = Call::parse(subject).unwrap_or(Call::System).response_type();
            let error = Some(ErrorKind::StreamAssignment.with(error));
            let response = Response { kind, error, body: EmptyBody {} };
            self.local().send_response(reply.as_bytes(), &response.to_json());
        }
    }

    /// Proposes a change, or sends it to the meta leader if another server leads.
    pub(crate) fn forward_proposal(&mut self, op: Op) {
        if self.meta.leads() {
            self.propose(op);
        } else {
            forward_proposal(&op, self.out);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::meta::assignment::ProposedConfig;
    use crate::meta::op::Op;
    use crate::shard::tests::test_cluster::TestCluster;
    use jetstream_api::level::REQUIRED_LEVEL;
    use serde_json::json;

    #[test]
    fn assignment_that_requires_an_unsupported_api_level_is_not_proposed() {
        let mut servers = TestCluster::with_stream(json!({}));
        let mut stream = servers.assignment("S");
        let mut config = stream.stream.config;
        config.metadata.insert(REQUIRED_LEVEL, "99");
        stream.stream = ProposedConfig::new(config);
        let leader = servers.meta_leader().expect("a leader");
        servers.inside_meta(leader, |shard, call| {
            shard.services.leader(call).propose(Op::UpdateStream(stream))
        });
        servers.seconds(1);
        assert_eq!(servers.assignment("S").stream.unsupported(), None);
    }
}
