//! The meta leader's side of peer changes. The meta leader proposes the changes, handles the steps
//! that group leaders request, and replaces the peers that groups have lost.
//!
//! Invariant: a stream has at most one queued task that remaps its consumers.

use super::evacuation_room::EvacuationRoom;
use super::leader_queue::LeaderQueue;
use super::move_queue::LeaderlessChanges;
use crate::meta::assignment::{ConsumerAssignment, StreamAssignment};
use crate::meta::convergence::asset;
use crate::meta::convergence::{Asset, ReconcileRequest, reconcile};
use crate::meta::group::Group;
use crate::meta::op::Op;
use crate::meta::placement::Loads;
use crate::meta::planner::{Departure, consumer_replicas, group_name};
use crate::shard::assets::migration::is_new_go_server;
use crate::shard::meta::context::LeaderContext;
use crate::shard::meta::state::Meta;
use cluster_raft::types::PeerId;
use cluster_replication::facts::ClusterFacts;
use jetstream_api::config::RetentionPolicy;
use jetstream_api::error::{ApiError, ErrorKind};
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

/// The maximum number of consumers that get new peers in one task.
const MAX_REMAPPED_PER_TURN: usize = if cfg!(test) { 2 } else { 32 };

/// The meta leader's pending work on assignments. A leader that steps down drops this work.
#[derive(Default)]
pub(crate) struct Reconciler {
    queue: LeaderQueue,
    /// The streams whose consumers a queued task continues to remap, each with the name of the next
    /// consumer.
    remapping: BTreeMap<Asset, String>,
    room: EvacuationRoom,
    pub(crate) leaderless: LeaderlessChanges,
}

impl Reconciler {
    pub(crate) fn room_mut(&mut self) -> &mut EvacuationRoom {
        &mut self.room
    }

    /// Queues work behind all earlier tasks.
    pub(crate) fn add_task(
        &mut self,
        task: impl FnOnce(&mut Reconciler, &mut LeaderContext<'_>) + Send + 'static,
    ) {
        self.queue.push(Box::new(task));
    }

    /// Queues work that runs after all proposals of earlier tasks are committed.
    pub(crate) fn after_commit(
        &mut self,
        task: impl FnOnce(&mut Reconciler, &mut LeaderContext<'_>) + Send + 'static,
    ) {
        self.add_task(|reconciler, cx| {
            if let Some(last) = cx.meta.in_flight().back() {
                reconciler.queue.wait_for(*last);
            }
        });
        self.add_task(task);
    }

    /// Returns whether any task is queued, even if the task cannot run yet.
    pub(crate) fn has_tasks(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Returns whether [`Reconciler::run_tasks`] has something to do.
    pub(crate) fn has_work(&self, meta: &Meta) -> bool {
        self.queue.is_ready(meta.in_flight())
    }

    /// Runs tasks until the turn is over.
    pub(crate) fn run_tasks(&mut self, cx: &mut LeaderContext<'_>) {
        if !self.has_work(cx.meta) {
            return;
        }
        let before = cx.meta.in_flight().len();
        while let Some(task) = self.queue.pop() {
            task(self, cx);
            if cx.out.is_turn_over() || !self.has_work(cx.meta) {
                break;
            }
        }
        if let Some(last) = cx.meta.in_flight().iter().skip(before).next_back() {
            self.queue.wait_for(*last);
        }
    }

    /// Calls [`Reconciler::add_stream_task`] for each of these streams.
    pub(crate) fn add_stream_tasks(
        &mut self,
        streams: Vec<Arc<StreamAssignment>>,
        task: impl Fn(&mut Reconciler, &StreamAssignment, &mut LeaderContext<'_>)
        + Copy
        + Send
        + 'static,
    ) {
        for stream in streams {
            self.add_stream_task(stream, task);
        }
    }

    /// Queues a task for a stream. The task gets the stream's assignment as it is when the task
    /// runs, and is skipped if the stream was deleted.
    pub(crate) fn add_stream_task(
        &mut self,
        stream: Arc<StreamAssignment>,
        task: impl FnOnce(&mut Reconciler, &StreamAssignment, &mut LeaderContext<'_>) + Send + 'static,
    ) {
        self.add_task(move |reconciler, cx| {
            if let Ok(current) = cx.planned_stream(stream.account(), stream.name())
                && (current.created == stream.created || current.has_started_over_since(&stream))
            {
                task(reconciler, &current, cx);
            }
        });
    }

    /// Proposes a stream's new assignment, and the resulting changes to the stream's consumers.
    pub(crate) fn propose_stream_change(
        &mut self,
        mut new: StreamAssignment,
        cx: &mut LeaderContext<'_>,
    ) {
        // A stream that shares no peer with its old group starts over, because a removed peer may
        // return with different messages under the same sequences.
        let old = cx.planned_stream(new.account(), new.name());
        if old.is_ok_and(|old| !old.group.shares_peer_with(&new.group)) {
            new.start_over(cx.now.wall);
        }

        remap_before_return(&new, cx);
        if cx.facts.nodes.has_old_peer(&new.group) {
            let replicas = new.replicas();
            cx.plan_without_loads(|p| p.without_desired_state(&mut new.group, replicas));
        }
        let consumers = self.remap_consumers(&new, cx);
        cx.propose_ops(std::iter::once(Op::UpdateStream(new)).chain(consumers).collect());
    }

    /// Returns the first operations that move a stream's consumers to the stream's target peers.
    /// Queued tasks propose the remaining operations.
    fn remap_consumers(
        &mut self,
        stream: &StreamAssignment,
        cx: &mut LeaderContext<'_>,
    ) -> Vec<Op> {
        self.remap_from(stream, "", cx)
    }

    fn remap_from(
        &mut self,
        stream: &StreamAssignment,
        first: &str,
        cx: &mut LeaderContext<'_>,
    ) -> Vec<Op> {
        // In two cases all consumers must be remapped at once. A leader of version 2.14 would end a
        // move without the consumers that have not begun to move. An unreplicated stream that
        // starts anew on another server would drop the messages that only the missing consumers
        // need.
        let needs_all = cx.facts.nodes.has_old_peer(&stream.group)
            || (!stream.group.is_replicated()
                && stream.stream.config.retention == RetentionPolicy::Interest);
        let limit = if needs_all { usize::MAX } else { MAX_REMAPPED_PER_TURN };
        let (mut ops, next) = remap_step(stream, first, limit, cx);

        let key = asset(stream.account(), stream.name(), None);
        if let Some(next) = next
            && self.remapping.insert(key.clone(), next).is_none()
        {
            self.add_task(move |reconciler, cx| {
                if let Some(next) = reconciler.remapping.remove(&key)
                    && let Ok(stream) = cx.planned_stream(&key.account, &key.stream)
                {
                    let ops = reconciler.remap_from(&stream, &next, cx);
                    cx.propose_ops(ops);
                }
            });
        }

        for op in &mut ops {
            if let Op::AssignConsumer(consumer) = op {
                fit_to_old_peers(consumer, stream, cx);
            }
        }
        ops
    }

    /// Handles a group leader's request for the next step towards its desired state.
    pub(crate) fn reconcile(
        &mut self,
        asset: &Asset,
        request: &ReconcileRequest,
        cx: &mut LeaderContext<'_>,
    ) {
        let Ok(stream) = cx.planned_stream(&asset.account, &asset.stream) else { return };
        if stream.stream.unsupported().is_some() || request.term == 0 {
            return;
        }
        match &asset.consumer {
            None => self.reconcile_stream(&stream, request, cx),
            Some(name) => reconcile_consumer(&stream, name, request, cx),
        }
    }

    fn reconcile_stream(
        &mut self,
        old: &StreamAssignment,
        request: &ReconcileRequest,
        cx: &mut LeaderContext<'_>,
    ) {
        let mut consumers =
            if old.group.desired.is_some() { self.remap_consumers(old, cx) } else { Vec::new() };
        let stream = cx.planned().stream(old.account(), old.name());
        let mut all = stream.into_iter().flat_map(|stream| stream.consumers.values());
        let settled = consumers.is_empty() && all.all(|consumer| consumer.group.desired.is_none());
        consumers.retain(|op| {
            let Op::AssignConsumer(new) = op else { return true };
            let current = stream.and_then(|stream| stream.consumers.get(&new.name));
            !current.is_some_and(|current| cx.facts.follows_in_the_old_way(current, old))
        });

        // Do not unassign peers that still host consumers, because that would delete the consumers'
        // replicas on them. Such a request can come after a leader of version 2.14 has taken the
        // old peers out of the RAFT group without waiting for the consumers.
        let hosts_consumer = |peer: PeerId| {
            stream.is_some_and(|stream| stream.consumers.values().any(|c| c.group.has(peer)))
        };
        let is_early = cx.facts.nodes.has_old_peer(&old.group)
            && request.meta_peers.as_ref().is_some_and(|peers| {
                old.group.peers.iter().any(|peer| !peers.contains(peer) && hosts_consumer(*peer))
            });

        let next = next_group('S', &old.group, old.replicas(), request, settled, cx);
        let next = if is_early { None } else { next };
        let update = next.map(|group| Op::UpdateStream(old.with_group(group)));
        cx.propose_ops(update.into_iter().chain(consumers).collect());
    }

    /// Replaces the peers that have left the meta group, and adds missing replicas. If `newcomer`
    /// is given, new replicas are placed only on that server.
    pub(crate) fn heal_streams(&mut self, newcomer: Option<PeerId>, cx: &mut LeaderContext<'_>) {
        let streams = supported_streams(cx);
        self.add_stream_tasks(streams, move |reconciler, old, cx| {
            reconciler.heal(old, newcomer, cx)
        });
        self.run_tasks(cx);
    }

    fn heal(
        &mut self,
        old: &StreamAssignment,
        newcomer: Option<PeerId>,
        cx: &mut LeaderContext<'_>,
    ) {
        let members = cx.meta_members();
        let is_other = |peer: &PeerId| newcomer.is_some_and(|newcomer| newcomer != *peer);
        let ignored: Vec<PeerId> = members.iter().copied().filter(is_other).collect();
        let involved = old.group.peers.iter().chain(old.target_peers()).copied();
        let mut gone: Vec<PeerId> = involved.filter(|peer| !members.contains(peer)).collect();
        gone.sort_unstable();
        gone.dedup();

        let needs_peers = !gone.is_empty() || old.target_peers().len() < old.replicas();
        let group = if needs_peers {
            cx.plan(|p, _| p.replace_peers(old, &gone, Departure::Remove, &ignored))
        } else {
            None
        };
        match group {
            Some(group) => self.propose_stream_change(old.with_group(group), cx),
            // A leader of version 2.14 is still moving the consumers itself.
            None if old.group.peers.len() > old.replicas() => {}
            None => {
                let consumers = self.remap_consumers(old, cx);
                cx.propose_ops(consumers);
            }
        }
    }
}

/// Refuses to move a single replica between Go servers of versions 2.14 and 2.15. The newer server
/// needs further assignments for the move, and the first such assignment makes the older server
/// stop replicating.
pub(crate) fn check_single_move(
    group: &Group,
    replicas: usize,
    facts: &ClusterFacts,
) -> Result<(), ApiError> {
    let mut peers = group.peers.iter().chain(group.target(0));
    if replicas == 1
        && group.peers.len() == 1
        && facts.nodes.has_old_peer(group)
        && peers.any(|peer| is_new_go_server(*peer, facts))
    {
        let text = "a single replica cannot move between Go servers of versions 2.14 and 2.15";
        return Err(ErrorKind::StreamUpdate.with(text));
    }
    Ok(())
}

/// Returns the streams whose configurations this server supports, and may therefore change.
pub(crate) fn supported_streams(cx: &LeaderContext<'_>) -> Vec<Arc<StreamAssignment>> {
    let all = cx.planned().all().map(|stream| &stream.assignment);
    all.filter(|found| found.stream.unsupported().is_none()).cloned().collect()
}

/// Remaps all remaining consumers of a stream now, if `new` brings back a peer that some consumers
/// are still assigned to. The peer deleted its consumers when it left the stream, so these
/// consumers would be assigned to the peer without running there.
fn remap_before_return(new: &StreamAssignment, cx: &mut LeaderContext<'_>) {
    let Some(stream) = cx.planned().stream(new.account(), new.name()) else { return };
    let old = stream.assignment.clone();
    let mut peers = stream.consumers.values().flat_map(|consumer| &consumer.group.peers);
    if peers.any(|peer| !old.group.has(*peer) && new.group.involves(*peer)) {
        let ops = remap_with_desired_states(&old, cx);
        cx.propose_ops(ops);
    }
}

/// Proposes a consumer's new assignment.
pub(crate) fn propose_consumer_change(mut new: ConsumerAssignment, cx: &mut LeaderContext<'_>) {
    if let Ok(stream) = cx.planned_stream(new.account(), &new.stream) {
        fit_to_old_peers(&mut new, &stream, cx);
    }
    cx.propose(Op::AssignConsumer(new));
}

/// Converts a consumer's change to the form of version 2.14, which assigns new peers immediately.
/// The consumer keeps its desired state until its stream is assigned to the new peers, because a
/// server rejects a consumer whose stream it does not host.
fn fit_to_old_peers(
    consumer: &mut ConsumerAssignment,
    stream: &StreamAssignment,
    cx: &mut LeaderContext<'_>,
) {
    let Some(desired) = &consumer.group.desired else { return };
    let is_hosted = desired.peers.iter().all(|peer| stream.group.has(*peer));
    if is_hosted && cx.facts.nodes.has_old_peer(&stream.group) {
        let replicas = consumer_replicas(&consumer.consumer.config, &stream.stream.config);
        cx.plan_without_loads(|p| p.without_desired_state(&mut consumer.group, replicas));
    }
}

/// Returns all operations that move a stream's consumers to the stream's target peers, regardless
/// of the versions that the peers run.
pub(crate) fn remap_with_desired_states(
    stream: &StreamAssignment,
    cx: &mut LeaderContext<'_>,
) -> Vec<Op> {
    remap_step(stream, "", usize::MAX, cx).0
}

/// Returns at most `limit` operations that remap a stream's consumers, starting at the name
/// `first`. Also returns the name at which to continue, if consumers remain.
fn remap_step(
    stream: &StreamAssignment,
    first: &str,
    limit: usize,
    cx: &mut LeaderContext<'_>,
) -> (Vec<Op>, Option<String>) {
    cx.plan_with(&Loads::new(), |planner, planned| {
        let found = planned.stream(stream.account(), stream.name());
        let names = (Bound::Included(first), Bound::Unbounded);
        let mut rest = found.into_iter().flat_map(|found| found.consumers.range::<str, _>(names));
        let ops = rest.by_ref().filter_map(|(_, old)| planner.remap_consumer(old, stream));
        (ops.take(limit).collect(), rest.next().map(|(name, _)| name.clone()))
    })
}

fn reconcile_consumer(
    stream: &StreamAssignment,
    name: &str,
    request: &ReconcileRequest,
    cx: &mut LeaderContext<'_>,
) {
    let Ok(old) = cx.planned_consumer(stream.account(), stream.name(), name) else { return };
    let can_host = |peer: &PeerId| old.group.has(*peer) || stream.group.has(*peer);
    if old.consumer.unsupported().is_some() || !request.meta_peers.iter().flatten().all(can_host) {
        return;
    }
    let replicas = consumer_replicas(&old.consumer.config, &stream.stream.config);
    if let Some(group) = next_group('C', &old.group, replicas, request, true, cx) {
        cx.propose(Op::AssignConsumer(ConsumerAssignment { group, ..old }));
    }
}

fn next_group(
    kind: char,
    old: &Group,
    replicas: usize,
    request: &ReconcileRequest,
    settled: bool,
    cx: &mut LeaderContext<'_>,
) -> Option<Group> {
    let mut group = reconcile(old, replicas, request, settled, &mut || cx.random.id())?;
    match &mut group.desired {
        // A move that version 2.14 began names no target cluster.
        Some(desired) if old.desired.is_none() => {
            let node = desired.peers.first().and_then(|peer| cx.facts.nodes.get(*peer));
            desired.cluster = node.map_or(&old.cluster, |node| &node.cluster).clone();
        }
        // The log is deleted; a new name keeps a later scale-up from finding its remains.
        None if group.peers.len() == 1 => {
            group.name = group_name(kind, 1, group.storage, cx.random);
        }
        _ => {}
    }

    if let Some(desired) = group.desired.as_ref()
        && cx.facts.nodes.has_old_peer(&group)
    {
        // A leader of version 2.14 assumes that the last peers in the list stay.
        let stays = desired.peers.clone();
        group.peers.sort_by_key(|peer| stays.contains(peer));
    }
    Some(group)
}

#[cfg(test)]
mod tests {
    use crate::meta::assignment::ConsumerAssignment;
    use crate::meta::nodes::peer_id;
    use crate::meta::op::Op;
    use crate::shard::tests::large_streams::{CONSUMERS, crowded};
    use crate::shard::tests::membership::{change_meta_leader, dismiss};
    use crate::shard::tests::test_cluster::TestCluster;

    use serde_json::json;

    /// Regression test: the meta leader gave all consumers their new peers in one step.
    #[test]
    #[ignore = "long"]
    fn consumers_are_remapped_in_batches_and_the_next_meta_leader_continues() {
        let mut cluster = crowded(1);
        cluster.shorten_turns();
        let moving = |cluster: &TestCluster| {
            let consumers =
                cluster.assignments().stream("A", "S").expect("the stream").consumers.values();
            consumers.filter(|it| it.group.desired.is_some() || it.group.peers.len() > 1).count()
        };
        let host = cluster.leader("S");
        cluster.make_meta_leader((host + 1) % 3);
        let mut config = json!(cluster.assignment("S").stream.config);
        config["num_replicas"] = json!(3);
        cluster.publish(host, "$JS.API.STREAM.UPDATE.S", "updated", "", &config.to_string());
        cluster.settle_until(|cluster| moving(cluster) > 0);
        assert!((1..CONSUMERS / 2).contains(&moving(&cluster)), "{}", moving(&cluster));
        cluster.kill((host + 1) % 3, false);
        cluster.start((host + 1) % 3);
        // Wait for the next meta leader, because the stream's server may learn of the commit only
        // from that leader.
        cluster.leading("");
        assert_eq!(cluster.settled("S"), [0, 1, 2]);
        assert_eq!((moving(&cluster), cluster.settled("S.c69")), (CONSUMERS, vec![0, 1, 2]));
        cluster.update("S", json!({ "num_replicas": 1 }));
        assert_eq!((cluster.settled("S").len(), moving(&cluster)), (1, 0));
        assert_eq!(cluster.consume("c69", 1), ["for the last"]);
    }

    #[test]
    #[ignore = "long"]
    fn consumers_follow_their_stream_when_a_removed_peer_is_reassigned_during_remapping() {
        let mut cluster = TestCluster::new(4);
        cluster.add_stream(json!({}));
        (0..8).for_each(|n| {
            _ = cluster
                .add_consumer(json!({ "name": format!("c{n}") , "durable_name": format!("c{n}") }))
        });
        cluster.shorten_turns();
        let (leader, peers) = (cluster.leader("S"), cluster.settled("S"));
        let followers = peers.iter().filter(|peer| **peer != leader);
        let meta_leader = cluster.meta_leader().expect("a meta leader");
        // The only server that can replace the second removed peer is the first removed peer.
        let spare = (0..4).filter(|peer| !peers.contains(peer));
        for peer in followers.take(1).copied().chain(spare) {
            let body = json!({ "peer": format!("s{peer}") }).to_string();
            cluster.publish(meta_leader, "$JS.API.STREAM.PEER.REMOVE.S", "removed", "", &body);
        }
        assert_eq!(cluster.settled("S"), peers);
        assert_eq!((cluster.settled("S.c7"), cluster.hosts("S.c7")), (peers.clone(), peers));
    }

    #[test]
    #[ignore = "long"]
    fn a_new_meta_leader_places_a_replica_that_its_predecessor_could_not_place() {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.add_consumer(json!({}));
        cluster.make_meta_leader(0);
        cluster.drop_messages("ID3.STATSZ", Some(0));
        cluster.add_server();
        cluster.seconds(5);
        dismiss(&mut cluster, "SERVER.EVACUATE", 2);
        assert_eq!(cluster.settled("S"), [0, 1]);
        cluster.make_meta_leader(1);
        cluster.drop_nothing();
        cluster.seconds(11);
        assert_eq!([cluster.settled("S"), cluster.settled("S.c")], [[0, 1, 3]; 2]);
    }

    #[test]
    fn a_new_meta_leader_remaps_a_consumer_whose_peers_differ_from_its_streams_peers() {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.add_consumer(json!({}));
        let mut stray: ConsumerAssignment =
            (**cluster.assignments().consumer("A", "S", "c").expect("a consumer")).clone();
        stray.group.peers[2] = peer_id("removed long ago");
        cluster.propose_to_meta(&Op::AssignConsumer(stray));
        cluster.seconds(1);
        change_meta_leader(&mut cluster);
        assert_eq!(cluster.settled("S.c"), [0, 1, 2]);
    }
}
