//! The services that all parts of a clustered shard use.
//!
//! Invariant: the services give no access to the cluster's replicas, assets or requests. A part
//! that needs another part gets it as an argument, so a function's signature shows what the
//! function can change.

use super::assets::changes::{ChangeQueue, Origin};
use super::exchange::{Shards, SharedState};
use super::groups::Groups;
use super::meta::start_time::StartTime;
use super::meta_state::Meta;
use super::peer_windows::PeerWindows;
use super::replica::Worklists;
use super::{Settings, successors};
use crate::meta::nodes::{Nodes, peer_id};
use crate::meta::op::Op;
use crate::meta::placement::{Choice, Loads};
use crate::meta::planner::Planner;
use crate::meta::{self, Assignments, DecodeError};
use bytes::Bytes;
use cluster_raft::types::{Index, PeerId};
use cluster_raft::{Effects, Raft};
use jetstream::shard::{
    AssetId, ClientId, ConsumerId, GroupId, Host, Level, Shard, ShardContext, ShardId, StreamEntry,
    StreamId,
};
use jetstream_api::error::ErrorKind;
use jetstream_api::message::Outgoing;
use jetstream_api::problem;
use jetstream_api::responses::{EmptyBody, Response};
use jetstream_api::subjects::Call;
use jetstream_disk::FileName;
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_util::random::Random;
use jetstream_util::time::Time;
use jetstream_util::time::Timestamp;
use std::path::PathBuf;
use std::sync::Arc;

/// Owns the services between calls from the driver. During a call, a [`ClusterContext`] borrows
/// them.
pub(crate) struct Services {
    pub settings: Settings,
    pub own: PeerId,
    /// The wall-clock time at which the monotonic clock was zero.
    pub since: Timestamp,
    pub random: Random,
    pub groups: Groups,
    pub nodes: Nodes,
    pub meta: Meta,
    pub changes: ChangeQueue,
    pub shards: Shards,
    pub work: Worklists,
}

impl Services {
    pub(crate) fn new(
        settings: Settings,
        shard: ShardId,
        shared: Arc<SharedState>,
        seed: u64,
        now: Timestamp,
    ) -> Services {
        let mut nodes = Nodes::default();
        nodes.insert(settings.own_node());
        Services {
            own: peer_id(&settings.server_name),
            since: now,
            groups: Groups::new(
                &settings.system_account,
                Random::new(!seed).next(),
                shared.write_budget.clone(),
                PeerWindows::new(shared.windows.clone(), now),
            ),
            random: Random::new(seed),
            nodes,
            meta: Meta::new(GroupId::default()),
            changes: ChangeQueue::default(),
            work: Worklists::default(),
            shards: Shards::new(shard, shared, &settings),
            settings,
        }
    }

    pub(crate) fn context<'a>(
        &'a mut self,
        engine: &'a mut Shard,
        now: Timestamp,
        out: &'a mut dyn Host,
    ) -> ClusterContext<'a> {
        ClusterContext {
            shard: engine.shard(),
            engine,
            now,
            time: now.saturating_since(self.since),
            out,
            settings: &self.settings,
            own: self.own,
            since: self.since,
            random: &mut self.random,
            groups: &mut self.groups,
            nodes: &mut self.nodes,
            meta: &mut self.meta,
            changes: &mut self.changes,
            shards: &mut self.shards,
            work: &mut self.work,
        }
    }
}

/// Borrows the services and the engine for the duration of one call from the driver.
pub(crate) struct ClusterContext<'a> {
    pub engine: &'a mut Shard,
    pub now: Timestamp,
    /// Monotonic time.
    pub time: Time,
    pub out: &'a mut dyn Host,
    pub settings: &'a Settings,
    pub own: PeerId,
    pub shard: ShardId,
    /// When this server started.
    pub since: Timestamp,
    pub random: &'a mut Random,
    pub groups: &'a mut Groups,
    pub nodes: &'a mut Nodes,
    pub meta: &'a mut Meta,
    pub changes: &'a mut ChangeQueue,
    pub shards: &'a mut Shards,
    pub work: &'a mut Worklists,
}

impl ClusterContext<'_> {
    /// Runs `f` on a stream's entry, like [`Shard::with_stream`].
    pub(crate) fn with_stream<R>(
        &mut self,
        id: impl Into<AssetId>,
        f: impl FnOnce(&mut StreamEntry, &mut ShardContext<'_>) -> R,
    ) -> Option<R> {
        self.engine.with_stream(id, self.now, self.out, f)
    }

    /// Runs a fallible call on a stream's entry. Fails with `StoreError::Closed` if the stream no
    /// longer exists.
    pub(crate) fn try_with_stream<T>(
        &mut self,
        id: impl Into<AssetId>,
        f: impl FnOnce(&mut StreamEntry, &mut ShardContext<'_>) -> StoreResult<T>,
    ) -> StoreResult<T> {
        self.with_stream(id, f).ok_or(StoreError::Closed)?
    }

    /// Returns the engine's context, like [`Shard::context`].
    pub(crate) fn engine_context(&mut self) -> ShardContext<'_> {
        self.engine.context(self.now, self.out)
    }

    /// Runs the planner on the planned assignments, which include all proposals in flight.
    pub(crate) fn plan<T>(&mut self, plan: impl FnOnce(&mut Planner<'_>, &Assignments) -> T) -> T {
        let loads = self.meta.planned().loads(self.settings.rules.max_ha_assets > 0);
        self.plan_with(&loads, plan)
    }

    /// Runs the planner for a consumer. The placement of a consumer considers the load of servers
    /// only if `max_ha_assets` is set.
    pub(crate) fn plan_without_loads<T>(&mut self, plan: impl FnOnce(&mut Planner<'_>) -> T) -> T {
        if self.settings.rules.max_ha_assets > 0 {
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
        let choice =
            Choice { members: &members, nodes: self.nodes, loads, rules: &self.settings.rules };
        plan(&mut Planner { choice, random: self.random }, self.meta.planned())
    }

    /// Queues the current assignments of a stream and its consumers to be carried out again.
    /// Without a `name`, does so for all streams of the account on this shard.
    pub(crate) fn requeue(&mut self, account: &str, name: Option<&str>) {
        let assignments = self.meta.assignments();
        let origin =
            if assignments.is_recovering() { Origin::Unconfirmed } else { Origin::Recovery };
        let streams = assignments.streams(account);
        let streams = streams.filter(|found| self.shard.holds(account, found.assignment.name()));
        let streams =
            streams.filter(|found| name.is_none_or(|name| found.assignment.name() == name));
        let changes = streams.flat_map(|stream| stream.as_changes()).collect();
        self.changes.extend(changes, origin);
    }

    /// Proposes a change to the assignments. Does nothing on a follower, in which case the client
    /// gets no reply.
    pub(crate) fn propose(&mut self, op: Op) {
        self.propose_ops(vec![op]);
    }

    /// Proposes several changes to the assignments, which are applied in the given order.
    pub(crate) fn propose_ops(&mut self, mut ops: Vec<Op>) {
        let (Some(term), id) = (self.meta.term(), self.meta.id()) else { return };
        ops.iter_mut().for_each(|op| op.date_desired_state(self.now.to_date_time()));
        let last = |groups: &Groups| groups.raft(id).map_or(0, |raft| raft.last().index.0);
        let before = last(self.groups);
        let encoded = match ops.iter().map(|op| op.encode_checked().map(Bytes::from)).collect() {
            Ok(encoded) => encoded,
            Err(error) => return self.refuse_proposal(&ops, &error),
        };

        if ops.is_empty() || self.groups.propose(id, term, encoded, self.time, self.out).is_err() {
            return;
        }
        self.meta.record_proposals(ops, (before + 1..=last(self.groups)).map(Index));
    }

    /// Records data loss or a difference between replicas, which the stream then reports as a
    /// problem.
    pub(crate) fn record_damage(&mut self, id: StreamId, kind: problem::Kind, cause: String) {
        if let Some(stream) = self.engine.replica(id) {
            stream.record_damage(kind, cause);
        }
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
            self.send_response(reply.as_bytes(), &response.to_json());
        }
    }

    /// Sends a change to the meta leader, which proposes it. The proposal is lost if the leader
    /// changes.
    pub(crate) fn forward_proposal(&mut self, op: Op) {
        if self.meta.leads() {
            return self.propose(op);
        }
        self.out.send_system(&format!("$NRG.P.{}", meta::NAME), &op.encode());
    }

    /// Asks the meta leader to delete an inactive consumer. The consumer repeats the request if it
    /// stays unused.
    pub(crate) fn request_deletion(&mut self, id: ConsumerId) {
        let Some((entry, consumer)) = self.engine.entry(id).zip(self.engine.consumer(id)) else {
            return;
        };
        let stream = entry.key();
        let found =
            self.meta.assignments().consumer(&stream.account, &stream.name, consumer.name());
        // Compare the creation times, so that a newer consumer with the same name, which is
        // assigned but not running yet, is not deleted.
        if let Some(found) = found.filter(|it| it.created.to_timestamp() == consumer.created()) {
            let mut assignment = (**found).clone();
            assignment.reply.clear();
            self.forward_proposal(Op::RemoveConsumer(assignment));
        }
    }

    /// Sends a reply in the system account, if there is a reply subject.
    pub(crate) fn send_response(&mut self, reply: &[u8], json: &[u8]) {
        if !reply.is_empty() {
            let system = &self.settings.system_account;
            self.out.send(system, ClientId::API, Outgoing::answer(reply, json));
        }
    }

    /// Returns the members of the meta group.
    pub(crate) fn meta_members(&self) -> &[PeerId] {
        self.shards.meta_members(self.meta, self.groups)
    }

    /// Returns whether this server started after `created`, the creation time of an asset.
    pub(crate) fn started_after(&self, created: Timestamp) -> bool {
        let leader = self.shards.view().leader.filter(|leader| *leader != self.own);
        let start = StartTime { since: self.since, uptime: self.time, nodes: self.nodes, leader };
        start.is_after(created)
    }

    /// Returns whether a peer is reachable, speaks our peer protocol, and has reported that its
    /// JetStream is running.
    pub(crate) fn has_extensions(&self, peer: PeerId) -> bool {
        self.nodes.get(peer).is_some_and(|node| {
            node.is_reachable && node.is_ours() && (node.room.is_some() || peer == self.own)
        })
    }

    /// Returns the directory of the RAFT logs.
    pub(crate) fn logs_dir(&self) -> PathBuf {
        self.settings.logs_dir(self.engine)
    }

    /// Returns the directory of a group's log. The group name is escaped, because it may come from
    /// a peer.
    pub(crate) fn log_dir(&self, group: &str) -> PathBuf {
        self.logs_dir().join(FileName::of(group))
    }

    /// Sends a request in the system account. Returns whether any subscriber receives the request.
    pub(crate) fn send_request(&mut self, subject: &str, reply: &str, payload: &[u8]) -> bool {
        let message = Outgoing::request(subject, reply, payload);
        self.out.send(&self.settings.system_account, ClientId::API, message)
    }

    /// Calls the RAFT engine of a group with the current time, and carries out the resulting
    /// effects. Returns `None` if the group is not open.
    pub(crate) fn with_raft<T>(
        &mut self,
        id: GroupId,
        call: impl FnOnce(&mut Raft, Time, &mut Effects) -> T,
    ) -> Option<T> {
        self.groups.call(id, self.time, self.out, |raft, effects| call(raft, self.time, effects))
    }

    /// Steps down as the leader of a group, in favour of `successor` or else the best-ranked
    /// member. Does nothing on a follower.
    pub(crate) fn step_down(&mut self, id: GroupId, successor: Option<PeerId>) {
        let best = || successors::rank(id, None, |_| false, self).first().map(|it| it.peer);
        let successor = successor.or_else(best);
        self.with_raft(id, |raft, now, effects| raft.step_down(successor, now, effects));
    }

    /// Replaces a group's log up to `index` by a snapshot.
    pub(crate) fn install_snapshot(&mut self, id: GroupId, index: Index, state: Bytes) {
        // Ignore a refusal, because a newer snapshot from the leader may have arrived meanwhile.
        self.with_raft(id, |raft, _, effects| _ = raft.snapshot(index, state, effects));
    }

    /// Leaves a group, and removes its log.
    pub(crate) fn close_group(&mut self, id: GroupId, name: &str) {
        let dir = self.log_dir(name);
        self.groups.leave(id, self.engine.disk().clone(), dir, self.out);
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
        servers.inside(leader, "", |_, cx| cx.propose(Op::UpdateStream(stream)));
        servers.seconds(1);
        assert_eq!(servers.assignment("S").stream.unsupported(), None);
    }
}
