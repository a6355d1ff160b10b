//! The meta leader's side of changes of peers: it proposes them, answers the steps that group leaders ask for,
//! and heals groups that have lost peers.

use crate::meta::Assignments;
use crate::meta::assignment::{ConsumerAssignment, StreamAssignment};
use crate::meta::convergence::{Asset, Reconcile, reconcile};
use crate::meta::group::Group;
use crate::meta::op::Op;
use crate::meta::placement::{Choice, Loads};
use crate::meta::planner::{Departure, Planner, consumer_replicas, group_name};
use crate::raft::types::PeerId;
use crate::shard::control::asset;
use crate::shard::{ClusterContext, ClusterState};
use jetstream::api::error::{ApiError, ErrorKind};
use jetstream::config::RetentionPolicy;
use std::ops::Bound;
use std::sync::Arc;

/// The maximum number of consumers that get new peers in one part.
const MAX_REMAPPED_PER_TURN: usize = if cfg!(test) { 2 } else { 32 };

impl ClusterState {
    /// The members of the meta group.
    pub(crate) fn meta_members(&self) -> &[PeerId] {
        if !self.is_meta_shard() {
            return &self.shards.view.members;
        }
        self.groups.raft(self.meta.id).map_or(&[], |raft| &raft.members().peers)
    }

    /// Runs the planner on the assignments as they are with all proposals in flight.
    pub(crate) fn plan<T>(&mut self, plan: impl FnOnce(&mut Planner<'_>, &Assignments) -> T) -> T {
        let loads = self.meta.planned().loads(self.settings.rules.max_ha_assets > 0);
        self.plan_with(&loads, plan)
    }

    /// The same for consumers, whose placement looks at the load of servers only if `max_ha_assets` is set.
    pub(crate) fn plan_without_loads<T>(&mut self, plan: impl FnOnce(&mut Planner<'_>) -> T) -> T {
        if self.settings.rules.max_ha_assets > 0 {
            return self.plan(|planner, _| plan(planner));
        }
        self.plan_with(&Loads::new(), |planner, _| plan(planner))
    }

    fn plan_with<T>(
        &mut self,
        loads: &Loads,
        plan: impl FnOnce(&mut Planner<'_>, &Assignments) -> T,
    ) -> T {
        let members = self.meta_members().to_vec();
        let choice =
            Choice { members: &members, nodes: &self.nodes, loads, rules: &self.settings.rules };
        plan(&mut Planner { choice, random: &mut self.random }, self.meta.planned())
    }

    /// Whether a server is known to run a version without desired states.
    pub(crate) fn is_old(&self, peer: PeerId) -> bool {
        self.nodes.is_old(peer)
    }

    /// Whether such a server has or will get a replica of the group.
    pub(crate) fn has_old_peer(&self, group: &Group) -> bool {
        group.peers.iter().chain(group.target(0)).any(|peer| self.is_old(*peer))
    }

    /// Whether a consumer is moving to the target peers of its stream without a desired state, because the stream
    /// has a peer of version 2.14. The stream can have one nevertheless: a Go leader of version 2.15 asks for it.
    pub(crate) fn follows_in_the_old_way(
        &self,
        consumer: &ConsumerAssignment,
        stream: &StreamAssignment,
    ) -> bool {
        let group = &consumer.group;
        let replicas = consumer_replicas(&consumer.consumer.config, &stream.stream.config);
        group.desired.is_none()
            && group.peers.len() > replicas
            && self.has_old_peer(&stream.group)
            && !stream.group.desired.as_ref().is_some_and(|desired| desired.scale_down)
            && group.peers.iter().all(|peer| stream.group.has(*peer))
            && group.target(replicas).iter().all(|peer| stream.target_peers().contains(peer))
    }

    /// Refuses to move a single replica between Go servers of 2.14 and of 2.15. The newer one needs further
    /// assignments for that, and the first of them makes the older one stop replicating.
    pub(crate) fn check_single_move(
        &self,
        group: &Group,
        replicas: usize,
        cx: &mut ClusterContext<'_>,
    ) -> Result<(), ApiError> {
        let mut peers = group.peers.iter().chain(group.target(0));
        if replicas == 1
            && group.peers.len() == 1
            && self.has_old_peer(group)
            && peers.any(|peer| self.is_new_go_server(*peer, cx))
        {
            let text = "a single replica cannot move between Go servers of versions 2.14 and 2.15";
            return Err(ErrorKind::StreamUpdate.with(text));
        }
        Ok(())
    }

    /// Queues a chore for each of these streams. It gets the assignment of its time, unless the stream was deleted.
    pub(crate) fn add_stream_tasks(
        &mut self,
        streams: Vec<Arc<StreamAssignment>>,
        task: impl Fn(&mut ClusterState, &StreamAssignment, &mut ClusterContext<'_>)
        + Copy
        + Send
        + 'static,
    ) {
        for stream in streams {
            self.add_leader_task(move |cluster, cx| {
                if let Ok(current) = cluster.planned_stream(stream.account(), stream.name())
                    && current.created == stream.created
                {
                    task(cluster, &current, cx);
                }
            });
        }
    }

    /// The streams that this server may change.
    pub(crate) fn supported_streams(&self) -> Vec<Arc<StreamAssignment>> {
        let all = self.meta.planned().all().map(|stream| &stream.assignment);
        all.filter(|found| found.stream.unsupported().is_none()).cloned().collect()
    }

    /// Proposes a stream's new assignment, and what follows from it for its consumers.
    pub(crate) fn propose_stream_change(
        &mut self,
        mut new: StreamAssignment,
        cx: &mut ClusterContext<'_>,
    ) {
        self.remap_before_return(&new, cx);
        if self.has_old_peer(&new.group) {
            let replicas = new.replicas();
            self.plan_without_loads(|p| p.without_desired_state(&mut new.group, replicas));
        }
        let consumers = self.remap_consumers(&new);
        self.propose_ops(std::iter::once(Op::UpdateStream(new)).chain(consumers).collect(), cx);
    }

    /// A peer that has left a stream has deleted its consumers. If `new` brings it back before all of them were remapped,
    /// the others are remapped now: they would seem to run there.
    fn remap_before_return(&mut self, new: &StreamAssignment, cx: &mut ClusterContext<'_>) {
        let Some(stream) = self.meta.planned().stream(new.account(), new.name()) else { return };
        let old = stream.assignment.clone();
        let mut peers = stream.consumers.values().flat_map(|consumer| &consumer.group.peers);
        if peers.any(|peer| !old.group.has(*peer) && new.group.involves(*peer)) {
            let ops = self.remap_with_desired_states(&old);
            self.propose_ops(ops, cx);
        }
    }

    /// Proposes a consumer's new assignment.
    pub(crate) fn propose_consumer_change(
        &mut self,
        mut new: ConsumerAssignment,
        cx: &mut ClusterContext<'_>,
    ) {
        if let Ok(stream) = self.planned_stream(new.account(), &new.stream) {
            self.fit_to_old_peers(&mut new, &stream);
        }
        self.propose(Op::AssignConsumer(new), cx);
    }

    /// Gives a consumer's change the form of version 2.14, which assigns new peers at once. It keeps its desired state
    /// until its stream is assigned to them: a server refuses a consumer whose stream it does not host.
    fn fit_to_old_peers(&mut self, consumer: &mut ConsumerAssignment, stream: &StreamAssignment) {
        let Some(desired) = &consumer.group.desired else { return };
        let is_hosted = desired.peers.iter().all(|peer| stream.group.has(*peer));
        if is_hosted && self.has_old_peer(&stream.group) {
            let replicas = consumer_replicas(&consumer.consumer.config, &stream.stream.config);
            self.plan_without_loads(|p| p.without_desired_state(&mut consumer.group, replicas));
        }
    }

    /// The operations that bring a stream's consumers onto its target peers, whatever versions those run.
    pub(crate) fn remap_with_desired_states(&mut self, stream: &StreamAssignment) -> Vec<Op> {
        self.remap_step(stream, "", usize::MAX).0
    }

    /// At most `limit` of those operations, for the consumers from the name `first` on, and the name to go on with.
    fn remap_step(
        &mut self,
        stream: &StreamAssignment,
        first: &str,
        limit: usize,
    ) -> (Vec<Op>, Option<String>) {
        self.plan_with(&Loads::new(), |planner, planned| {
            let found = planned.stream(stream.account(), stream.name());
            let names = (Bound::Included(first), Bound::Unbounded);
            let mut rest =
                found.into_iter().flat_map(|found| found.consumers.range::<str, _>(names));
            let ops = rest.by_ref().filter_map(|(_, old)| planner.remap_consumer(old, stream));
            (ops.take(limit).collect(), rest.next().map(|(name, _)| name.clone()))
        })
    }

    /// The first operations that bring a stream's consumers onto its target peers. Chores propose the others.
    fn remap_consumers(&mut self, stream: &StreamAssignment) -> Vec<Op> {
        self.remap_from(stream, "")
    }

    fn remap_from(&mut self, stream: &StreamAssignment, first: &str) -> Vec<Op> {
        // A leader of version 2.14 would end a move without the consumers that have not begun theirs. An unreplicated
        // stream that starts anew on another server would drop what only the missing consumers need.
        let needs_all = self.has_old_peer(&stream.group)
            || (!stream.group.is_replicated()
                && stream.stream.config.retention == RetentionPolicy::Interest);
        let limit = if needs_all { usize::MAX } else { MAX_REMAPPED_PER_TURN };
        let (mut ops, next) = self.remap_step(stream, first, limit);
        let key = asset(stream.account(), stream.name(), None);
        if let Some(next) = next
            && self.control.leader_queue.remapping.insert(key.clone(), next).is_none()
        {
            self.add_leader_task(move |cluster, cx| {
                if let Some(next) = cluster.control.leader_queue.remapping.remove(&key)
                    && let Ok(stream) = cluster.planned_stream(&key.account, &key.stream)
                {
                    let ops = cluster.remap_from(&stream, &next);
                    cluster.propose_ops(ops, cx);
                }
            });
        }
        for op in &mut ops {
            if let Op::AssignConsumer(consumer) = op {
                self.fit_to_old_peers(consumer, stream);
            }
        }
        ops
    }

    /// Handles a group leader's request for the next step towards its desired state.
    pub(crate) fn reconcile(
        &mut self,
        asset: &Asset,
        request: &Reconcile,
        cx: &mut ClusterContext<'_>,
    ) {
        let Ok(stream) = self.planned_stream(&asset.account, &asset.stream) else { return };
        if stream.stream.unsupported().is_some() || request.term == 0 {
            return;
        }
        match &asset.consumer {
            None => self.reconcile_stream(&stream, request, cx),
            Some(name) => self.reconcile_consumer(&stream, name, request, cx),
        }
    }

    fn reconcile_stream(
        &mut self,
        old: &StreamAssignment,
        request: &Reconcile,
        cx: &mut ClusterContext<'_>,
    ) {
        let mut consumers =
            if old.group.desired.is_some() { self.remap_consumers(old) } else { Vec::new() };
        let stream = self.meta.planned().stream(old.account(), old.name());
        let mut all = stream.into_iter().flat_map(|stream| stream.consumers.values());
        let settled = consumers.is_empty() && all.all(|consumer| consumer.group.desired.is_none());
        consumers.retain(|op| {
            let Op::AssignConsumer(new) = op else { return true };
            let current = stream.and_then(|stream| stream.consumers.get(&new.name));
            !current.is_some_and(|current| self.follows_in_the_old_way(current, old))
        });
        // A leader of version 2.14 takes the old peers out of the RAFT group without waiting for the consumers. Its
        // successor then asks to unassign those peers, which would delete the consumers' replicas on them.
        let hosts_consumer = |peer: PeerId| {
            stream.is_some_and(|stream| stream.consumers.values().any(|c| c.group.has(peer)))
        };
        let is_early = self.has_old_peer(&old.group)
            && request.meta_peers.as_ref().is_some_and(|peers| {
                old.group.peers.iter().any(|peer| !peers.contains(peer) && hosts_consumer(*peer))
            });
        let next = self.next_group('S', &old.group, old.replicas(), request, settled);
        let next = next.filter(|_| !is_early);
        let update = next.map(|group| Op::UpdateStream(old.with_group(group)));
        self.propose_ops(update.into_iter().chain(consumers).collect(), cx);
    }

    fn reconcile_consumer(
        &mut self,
        stream: &StreamAssignment,
        name: &str,
        request: &Reconcile,
        cx: &mut ClusterContext<'_>,
    ) {
        let Ok(old) = self.planned_consumer(stream.account(), stream.name(), name) else { return };
        let can_host = |peer: &PeerId| old.group.has(*peer) || stream.group.has(*peer);
        if old.consumer.unsupported().is_some()
            || !request.meta_peers.iter().flatten().all(can_host)
        {
            return;
        }
        let replicas = consumer_replicas(&old.consumer.config, &stream.stream.config);
        if let Some(group) = self.next_group('C', &old.group, replicas, request, true) {
            self.propose(Op::AssignConsumer(ConsumerAssignment { group, ..old }), cx);
        }
    }

    fn next_group(
        &mut self,
        kind: char,
        old: &Group,
        replicas: usize,
        request: &Reconcile,
        settled: bool,
    ) -> Option<Group> {
        let mut group = reconcile(old, replicas, request, settled, &mut || self.random.id())?;
        match &mut group.desired {
            // A move that version 2.14 began names no cluster to go to.
            Some(desired) if old.desired.is_none() => {
                let node = desired.peers.first().and_then(|peer| self.nodes.get(*peer));
                desired.cluster = node.map_or(&old.cluster, |node| &node.cluster).clone();
            }
            // The log is deleted; a new name keeps a later scale-up from finding its remains.
            None if group.peers.len() == 1 => {
                group.name = group_name(kind, 1, group.storage, &mut self.random);
            }
            _ => {}
        }
        if let Some(desired) = group.desired.as_ref().filter(|_| self.has_old_peer(&group)) {
            // A leader of version 2.14 would take the last peers for those that stay.
            let stays = desired.peers.clone();
            group.peers.sort_by_key(|peer| stays.contains(peer));
        }
        Some(group)
    }

    /// Replaces the peers that have left the meta group and fills missing replicas, on `newcomer` alone if there
    /// is one.
    pub(crate) fn heal_streams(&mut self, newcomer: Option<PeerId>, cx: &mut ClusterContext<'_>) {
        let streams = self.supported_streams();
        self.add_stream_tasks(streams, move |cluster, old, cx| cluster.heal(old, newcomer, cx));
        self.run_leader_tasks(cx);
    }

    fn heal(
        &mut self,
        old: &StreamAssignment,
        newcomer: Option<PeerId>,
        cx: &mut ClusterContext<'_>,
    ) {
        let members = self.meta_members();
        let is_other = |peer: &PeerId| newcomer.is_some_and(|newcomer| newcomer != *peer);
        let ignored: Vec<PeerId> = members.iter().copied().filter(is_other).collect();
        let involved = old.group.peers.iter().chain(old.target_peers()).copied();
        let mut gone: Vec<PeerId> = involved.filter(|peer| !members.contains(peer)).collect();
        gone.sort_unstable();
        gone.dedup();
        let needs_peers = !gone.is_empty() || old.target_peers().len() < old.replicas();
        let group = needs_peers
            .then(|| self.plan(|p, _| p.replace_peers(old, &gone, Departure::Remove, &ignored)));
        match group.flatten() {
            Some(group) => self.propose_stream_change(old.with_group(group), cx),
            // A leader of version 2.14 is still moving the consumers itself.
            None if old.group.peers.len() > old.replicas() => {}
            None => {
                let consumers = self.remap_consumers(old);
                self.propose_ops(consumers, cx);
            }
        }
    }
}
