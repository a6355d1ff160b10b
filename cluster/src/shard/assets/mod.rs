//! Tracks the RAFT groups of this server's streams and consumers: which asset each group belongs
//! to, which server leads the group, and which client is waiting for the group.
//!
//! Invariant: the [`Registry`] and the [`Replicas`] contain the same groups, and no migration or
//! pending reply remains for a group that this server has left.

pub(crate) mod advisories;
pub(crate) mod assignments;
pub(crate) mod consumer_barrier;
mod deferral;
pub(crate) mod failures;
pub(crate) mod info;
pub(crate) mod lame_duck;
pub(crate) mod leadership;
pub(crate) mod migration;
pub(crate) mod orphans;
pub(crate) mod registry;
pub(crate) mod replies;
pub(crate) mod restore;
pub(crate) mod scale_down_marker;
pub(crate) mod start_over;
pub(crate) mod startup_interest;
mod verification;
pub(crate) mod watchers;

use super::requests::passed_requests::LedTerm;
use crate::meta::assignment::{ConsumerAssignment, Requester, StreamAssignment};
use crate::meta::convergence::Asset;
use crate::meta::convergence::asset;
use crate::meta::group::Group;
use crate::meta::op::Op;
use cluster_raft::Raft;
use cluster_raft::types::{Entry, EntryKind, Index, PeerId, Term};
use cluster_replication::consumer::ConsumerReplica;
use cluster_replication::context::ReplicationContext;
pub(crate) use cluster_replication::groups::Files;
use cluster_replication::groups::GroupEvent;
use cluster_replication::hosting::HostingContext;
use cluster_replication::replicas::Replicas;
use cluster_replication::replicas::local_id;
use cluster_replication::settings::Settings;
use cluster_replication::stream::StreamReplica;
use consumer_barrier::Confirmations;
use jetstream::shard::{AssetId, ConsumerId, GroupId, Level, Shard, StreamId};
use jetstream_api::config::StreamConfig;
use jetstream_api::error::ApiError;
use jetstream_api::requests::StepdownRequest;
use jetstream_util::random::Random;
use jetstream_util::time::DateTime;
use migration::Migrations;
use registry::{Registry, ReplicatedAsset};
use replies::Replies;
use std::task::{Poll, ready};

/// The maximum number of RAFT groups to leave in one turn when a stream or an account is removed.
pub(crate) const GROUPS_PER_TURN: usize = 64;

fn ready_if(is_done: bool) -> Poll<()> {
    if is_done { Poll::Ready(()) } else { Poll::Pending }
}

/// Creates the assignment of a new stream, with a random subject for its catch-ups.
pub(crate) fn new_assignment(
    client: Requester,
    created: DateTime,
    config: StreamConfig,
    group: Group,
    random: &mut Random,
) -> StreamAssignment {
    let mut sync = "$JSC.SYNC.".to_owned();
    random.append_name(8, &mut sync);
    StreamAssignment::new(client, created, config, group, sync)
}

/// The replicated streams and consumers of one shard, with their migrations and pending replies.
pub(crate) struct Assets {
    registry: Registry,
    replicas: Replicas,
    migrations: Migrations,
    replies: Replies,
    confirmations: Confirmations,
}

impl Assets {
    pub(crate) fn new(settings: &Settings, random: &mut Random) -> Assets {
        Assets {
            registry: Registry::default(),
            replicas: Replicas::new(settings.thresholds),
            migrations: Migrations::new(random),
            replies: Replies::default(),
            confirmations: Confirmations::default(),
        }
    }

    pub(crate) fn registry(&self) -> &Registry {
        &self.registry
    }

    pub(crate) fn replicas(&self) -> &Replicas {
        &self.replicas
    }

    /// Returns the replicas, so that the caller can drive them. Join and leave groups only through
    /// `Assets`.
    pub(crate) fn replicas_mut(&mut self) -> &mut Replicas {
        &mut self.replicas
    }

    pub(crate) fn stream_replica_mut(&mut self, stream: StreamId) -> Option<&mut StreamReplica> {
        self.replicas.stream_mut(self.replicas.group_id(stream)?)
    }

    pub(crate) fn migrations(&self) -> &Migrations {
        &self.migrations
    }

    pub(crate) fn migrations_mut(&mut self) -> &mut Migrations {
        &mut self.migrations
    }

    /// Returns whether [`Assets::retry_confirmations`] has something to do.
    pub(crate) fn awaits_confirmations(&self) -> bool {
        self.confirmations.waits()
    }

    /// Returns whether this server leads an asset and may serve it, or has the asset's only
    /// replica.
    pub(crate) fn leads_asset(&self, asset: &Asset, engine: &Shard) -> bool {
        let Some(local) = local_id(asset, engine) else { return false };
        self.replicas.group_id(local).is_none_or(|id| {
            self.registry.get(id).is_some_and(|group| group.leads.is_some())
                && self.replicas.consumer(id).is_none_or(ConsumerReplica::delivers)
        }) && !self.prepares_to_serve(asset, engine)
    }

    /// Returns whether this server leads a stream but has not yet established that its store is
    /// complete.
    pub(crate) fn prepares_to_serve(&self, asset: &Asset, engine: &Shard) -> bool {
        let replica = self.replicas.group_of(asset, engine).and_then(|id| self.replicas.stream(id));
        replica.is_some_and(|replica| {
            replica.leads() && engine.stream(replica.stream()).is_some_and(|it| !it.leads())
        })
    }

    /// Returns whether an asset is about to get a serving leader: this server is about to create
    /// the asset, has a replica whose group is holding an election, or has just been elected.
    pub(crate) fn awaits_leader(&self, asset: &Asset, cx: &ReplicationContext<'_>) -> bool {
        if local_id(asset, &cx.engine).is_none() {
            let changes = cx.changes();
            return (changes.has_queued()
                || changes.is_blocked(&asset.account, &asset.stream)
                || changes.is_deferred(asset))
                && cx
                    .facts
                    .assigned_group(asset)
                    .is_some_and(|(group, _)| group.has(cx.facts.own));
        }
        let Some(id) = self.replicas.group_of(asset, &cx.engine) else { return false };
        cx.groups.raft(id).and_then(Raft::leader).is_none_or(|leader| leader == cx.facts.own)
            && !self.leads_asset(asset, &cx.engine)
            && !self.is_leaderless_member(asset, cx)
    }

    /// Returns the current leader of an asset, if this server is a former leader and another server
    /// leads now.
    pub(crate) fn successor(&self, asset: &Asset, cx: &ReplicationContext<'_>) -> Option<PeerId> {
        let id = self.replicas.group_of(asset, &cx.engine)?;
        let has_led = self.registry.get(id)?.led.has_ended();
        cx.groups.raft(id)?.leader().filter(|leader| has_led && *leader != cx.facts.own)
    }

    /// Returns the latest term in which this server has led an asset, or `None` if this server is
    /// not in the asset's group.
    pub(crate) fn led_term_mut(&mut self, asset: &Asset, engine: &Shard) -> Option<&mut LedTerm> {
        self.registry.led_term_mut(self.replicas.group_of(asset, engine)?)
    }

    /// Returns whether this server has a replica of an asset whose group has no leader with a
    /// quorum.
    pub(crate) fn is_leaderless_member(&self, asset: &Asset, cx: &ReplicationContext<'_>) -> bool {
        let Some(id) = self.replicas.group_of(asset, &cx.engine) else { return false };
        (self.registry.is_leaderless(id, cx.time) && !cx.groups.has_failed_log(id))
            || cx.groups.is_isolated_leader(id, cx.time)
    }

    /// Returns whether this server leads an asset and has no reason to suspect that another leader
    /// has been elected.
    pub(crate) fn serves_reads(&self, asset: &Asset, cx: &ReplicationContext<'_>) -> bool {
        let is_isolated = |id| cx.groups.is_isolated_leader(id, cx.time);
        self.leads_asset(asset, &cx.engine)
            && !self.replicas.group_of(asset, &cx.engine).is_some_and(is_isolated)
    }

    /// Reports the groups that have lost their quorum.
    pub(crate) fn tick_leaderless(&mut self, cx: &mut ReplicationContext<'_>) {
        for id in self.registry.take_lost_quorums(cx.time, |id| !cx.groups.has_failed_log(id)) {
            let Some(group) = self.registry.get(id) else { continue };
            let text = format!("JetStream cluster {} has NO quorum, stalled", group.asset);
            cx.out.log(Level::Warn, &text);
            advisories::quorum_lost(id, self, cx);
            cx.with_raft(id, |raft, _, _| raft.campaign_unapplied());
        }
    }

    /// Joins a stream's group. `is_starting` means that the stream was assigned before this server
    /// started.
    pub(crate) fn join_stream(
        &mut self,
        stream: StreamId,
        new: &StreamAssignment,
        is_starting: bool,
        cx: &mut HostingContext<'_>,
    ) {
        let id = self.replicas.join_stream(stream, new, is_starting, cx);
        self.register(id, asset(new.account(), new.name(), None), stream.into(), &new.group, cx);
    }

    /// Joins a consumer's group. `is_starting` means that the consumer was assigned before this
    /// server started.
    pub(crate) fn join_consumer(
        &mut self,
        consumer: ConsumerId,
        new: &ConsumerAssignment,
        is_starting: bool,
        cx: &mut HostingContext<'_>,
    ) {
        let id = self.replicas.join_consumer(consumer, new, is_starting, cx);
        let asset = asset(new.account(), &new.stream, Some(&new.name));
        self.register(id, asset, consumer.into(), &new.group, cx);
    }

    fn register(
        &mut self,
        id: GroupId,
        asset: Asset,
        local: AssetId,
        group: &Group,
        cx: &HostingContext<'_>,
    ) {
        let preferred = group.first_leader();
        let replicated = ReplicatedAsset {
            asset,
            local,
            group: group.name.clone(),
            leads: None,
            is_preferred: preferred == Some(cx.facts.own),
            prefers_other: preferred
                .is_some_and(|peer| peer != cx.facts.own && cx.facts.nodes.is_online(peer)),
            source: group.source(),
            has_had_leader: false,
            led: LedTerm::default(),
        };
        self.registry.insert(id, replicated, cx.time);
    }

    /// Stops taking part in a group. `log` says whether the group's log is kept or deleted.
    pub(crate) fn stop_group(&mut self, id: GroupId, log: Files, cx: &mut HostingContext<'_>) {
        let Some(stopped) = self.registry.remove(id) else { return };
        cx.facts.shared.led.lock().remove(&stopped.asset);
        self.replies.take(id);
        self.migrations.forget(id);
        if stopped.leads.is_some() && cx.facts.assigned_group(&stopped.asset).is_some() {
            self.withdraw(id, &mut cx.replication());
        }
        self.replicas.leave(stopped.local, log, cx);
    }

    /// Passes a group's event to the replica, and tracks the group's leadership.
    pub(crate) fn on_event(
        &mut self,
        id: GroupId,
        event: &GroupEvent,
        cx: &mut ReplicationContext<'_>,
    ) {
        self.replicas.on_event(id, event.clone(), cx);
        let Some(group) = self.registry.get(id) else { return };
        let time = cx.time;
        match *event {
            GroupEvent::Opened(_) => {
                if group.is_preferred {
                    cx.with_raft(id, |raft, time, _| raft.campaign_now(time));
                } else if group.prefers_other {
                    cx.with_raft(id, |raft, time, _| raft.postpone_campaign(time));
                }
                self.registry.opened(id, time);
            }
            GroupEvent::Leads(term) => {
                let assigned = cx.facts.assigned_group(&group.asset);
                if assigned.is_some_and(|(assigned, _)| assigned.name != group.group) {
                    // This group ran only to replay the stream's last log before a scale-down, and
                    // that log is now applied.
                    cx.requeue(&group.asset.account, &group.asset.stream);
                }
                if let AssetId::Consumer(local) = group.local {
                    seed_consumer_log(id, local, term, cx);
                }
                cx.facts.shared.led.lock().insert(group.asset.clone());
                self.registry.set_leads(id, Some((term, cx.now.wall)), time);
                self.replies.elected(id, time);
                advisories::leader_elected(id, self, cx);
            }
            GroupEvent::Follows => {
                cx.facts.shared.led.lock().remove(&group.asset);
                self.registry.set_leads(id, None, time);
            }
            GroupEvent::Leader(leader) => {
                self.registry.leader_changed(id, leader.is_some(), time);
                if let Some(leader) = leader {
                    self.replies.leader_known(id, leader != cx.facts.own);
                    self.forget_sent_replies(id, cx);
                }
            }
            _ => return,
        }

        self.migrations.check_soon(id, time);
    }

    /// Proposes the changes that the leaders on this shard have collected.
    pub(crate) fn propose_changes(&mut self, cx: &mut ReplicationContext<'_>) {
        self.replicas.propose_changes(|id, engine| self.confirmations.delays_start(id, engine), cx);
    }

    /// Takes the next step of each migration that is due.
    pub(crate) fn tick_migrations(&mut self, cx: &mut ReplicationContext<'_>) {
        self.migrations.tick(&self.registry, &mut self.replicas, cx);
    }

    /// Serves a request to step down as a group's leader. Does nothing for an asset without a
    /// group.
    pub(crate) fn step_down(
        &mut self,
        id: Option<GroupId>,
        StepdownRequest { placement }: StepdownRequest,
        cx: &mut ReplicationContext<'_>,
    ) -> Result<(), ApiError> {
        let Some(id) = id else { return Ok(()) };
        let successor = placement
            .map(|placement| {
                let ranked = self.replicas.successors(id, cx);
                leadership::requested_successor(&placement, cx.groups.peers(id), &ranked, cx.facts)
            })
            .transpose()?;
        self.transfer(id, successor, cx);
        Ok(())
    }

    /// Transfers leadership of a group, if this server leads it. Without a `successor`, chooses the
    /// best-ranked member. A leader that [owes a reply](Assets::owes_reply) sends the reply first.
    pub(crate) fn transfer(
        &mut self,
        id: GroupId,
        successor: Option<PeerId>,
        cx: &mut ReplicationContext<'_>,
    ) {
        if self.owes_reply(id) {
            self.replies.delay_transfer(id, successor, cx.time);
        } else {
            self.begin_transfer(id, successor, cx);
        }
    }

    fn begin_transfer(
        &mut self,
        id: GroupId,
        successor: Option<PeerId>,
        cx: &mut ReplicationContext<'_>,
    ) {
        if cx.groups.raft(id).is_some() {
            let best = || self.replicas.successors(id, cx).first().map(|it| it.peer);
            let successor = successor.or_else(best);
            self.replicas.hand_over(id, successor, cx);
        }
    }

    /// Transfers leadership of a group, and stops campaigning in it.
    pub(crate) fn withdraw(&mut self, id: GroupId, cx: &mut ReplicationContext<'_>) {
        self.transfer(id, None, cx);
        cx.with_raft(id, |raft, now, _| raft.set_observer(true, now));
    }

    /// Leaves a local asset's current group if `group` is a different group or is not replicated.
    /// Returns whether a group was left.
    pub(crate) fn leave_replaced_group(
        &mut self,
        local: AssetId,
        group: &Group,
        cx: &mut HostingContext<'_>,
    ) -> bool {
        let Some(id) = self.replicas.group_id(local) else { return false };
        let is_same = self.registry.get(id).is_some_and(|found| found.group == group.name);
        if is_same && group.is_replicated() {
            return false;
        }
        self.stop_group(id, Files::Delete, cx);
        true
    }

    /// Returns whether this server replies to a request to delete an asset. Normally the asset's
    /// leader replies. The meta leader replies if no replica is able to.
    pub(crate) fn replies_to_removal(
        &self,
        asset: &Asset,
        group: &Group,
        is_offline: bool,
        cx: &HostingContext<'_>,
    ) -> bool {
        if cx.facts.view.is_led_here
            && (is_offline || !group.peers.iter().any(|peer| cx.facts.nodes.is_online(*peer)))
        {
            return true;
        }
        let raft = self.replicas.group_of(asset, cx.engine()).and_then(|id| cx.groups().raft(id));
        let leader =
            raft.and_then(|raft| raft.leader()).filter(|peer| cx.facts.nodes.is_online(*peer));
        group.has(cx.facts.own) && leader.is_none_or(|leader| leader == cx.facts.own)
    }

    /// Deletes the local replica of a stream, if any, and the replicas of the stream's consumers.
    /// Returns `Pending` while groups remain to be left.
    pub(crate) fn remove_local_stream(
        &mut self,
        reply: Option<&str>,
        cx: &mut HostingContext<'_>,
    ) -> Poll<()> {
        ready!(self.leave_stream_groups(Files::Delete, cx));
        cx.remove_stream(reply);
        Poll::Ready(())
    }

    /// Leaves a bounded number of the groups of a stream's consumers, and leaves the stream's own
    /// group last. Returns `Pending` while groups remain.
    pub(crate) fn leave_stream_groups(
        &mut self,
        logs: Files,
        cx: &mut HostingContext<'_>,
    ) -> Poll<()> {
        let mut groups: Vec<GroupId> =
            self.registry.of_stream(cx.stream).take(GROUPS_PER_TURN + 1).collect();
        let is_done = groups.len() <= GROUPS_PER_TURN;
        if !is_done {
            // The stream's own group, if any, is first in the list and must be left last.
            groups.remove(0);
        }
        for id in groups {
            self.stop_group(id, logs, cx);
        }
        ready_if(is_done)
    }

    /// Stops a stream that needs a newer server version, and keeps the stream's files.
    pub(crate) fn take_offline(&mut self, reason: &str, cx: &mut HostingContext<'_>) -> Poll<()> {
        // The warning is rate-limited because the change may be carried out repeatedly.
        cx.out.warn_rate_limited(&format!("JetStream cluster {} is offline: {reason}", cx.stream));
        self.unload_stream(Files::Keep, cx)
    }

    /// Takes the next step in stopping a stream and its consumers. Their stores are kept, and
    /// `logs` says whether their RAFT logs are kept. Returns `Pending` until the files are closed.
    pub(crate) fn unload_stream(&mut self, logs: Files, cx: &mut HostingContext<'_>) -> Poll<()> {
        ready!(self.leave_stream_groups(logs, cx));
        ready_if(!cx.start_unloading() && !cx.is_opening())
    }

    /// Deletes the local replica of a consumer, if any.
    pub(crate) fn remove_local_consumer(
        &mut self,
        name: &str,
        reply: Option<&str>,
        cx: &mut HostingContext<'_>,
    ) {
        if let Some(stream) = cx.hosted() {
            let local = cx.engine().hosted_consumer(stream, name);
            if let Some(id) = local.and_then(|local| self.replicas.group_id(local)) {
                self.stop_group(id, Files::Delete, cx);
            }
            cx.with_stream(stream, |it, cx| it.set_consumer_offline(name, None, cx));
        }
        cx.remove_consumer(name, reply);
    }

    /// Panics unless the parts agree on the groups.
    pub(crate) fn check_invariants(&self, engine: &Shard) {
        self.registry.check_invariants();
        self.replicas.check_invariants(engine);
        self.migrations.check_invariants(&self.registry);
        self.replies.check_invariants(&self.registry);
        self.confirmations.check_invariants();

        assert_eq!(
            self.registry.iter().count(),
            self.replicas.count(),
            "each group has one replica"
        );
        for (id, group) in self.registry.iter() {
            assert_eq!(
                self.replicas.group_id(group.local),
                Some(id),
                "the replica of {}",
                group.asset
            );
        }
    }
}

/// Proposes the state of a previously unreplicated consumer, which the consumer's new log lacks.
/// This first entry gives the state to the peers.
fn seed_consumer_log(id: GroupId, local: ConsumerId, term: Term, cx: &mut ReplicationContext<'_>) {
    let has_snapshot = cx.groups.raft(id).is_some_and(|raft| raft.log_start().index > Index(0));
    if has_snapshot {
        return;
    }
    if let Some(state) = cx.engine.consumer_mut(local).and_then(|it| it.encode_state(cx.now)) {
        let entry = Entry { kind: EntryKind::Snapshot, data: state };
        // If this server has already lost the leadership, it proposes the state when it next leads.
        cx.with_raft(id, |raft, time, effects| raft.propose(term, [entry], time, effects));
    }
}

/// Asks the meta leader to delete an inactive consumer. The consumer repeats the request if it
/// stays unused.
pub(crate) fn request_deletion(id: ConsumerId, cx: &mut ReplicationContext<'_>) {
    let Some((entry, consumer)) = cx.engine.entry(id).zip(cx.engine.consumer(id)) else {
        return;
    };
    let stream = entry.key();
    let found = cx.facts.assignments.consumer(&stream.account, &stream.name, consumer.name());
    // Compare the creation times, so that a newer consumer with the same name, which is
    // assigned but not running yet, is not deleted.
    if let Some(found) = found.filter(|it| it.created.to_timestamp() == consumer.created()) {
        let mut assignment = (**found).clone();
        assignment.reply.clear();
        cx.forward_proposal(&Op::RemoveConsumer(assignment));
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::test_cluster::TestCluster;
    use serde_json::json;

    #[test]
    #[ignore = "long"]
    fn deleted_assets_leave_no_group_log_subscription_or_reservation() {
        let mut servers = TestCluster::new(3);
        let traces = |servers: &TestCluster| {
            let of = |server| {
                let (member, cluster) = (servers.running(server), servers.replicas_of(server));
                let reserved =
                    member.engine().usage().reserved.get(jetstream_api::config::StorageType::File);
                let groups = cluster.count() + cluster.groups().len();
                (
                    servers.subjects_of(server, true),
                    servers.subjects_of(server, false),
                    servers.stored_logs(server),
                    groups,
                    reserved,
                )
            };
            [0, 1, 2].map(of)
        };
        let (empty, mut names) = (traces(&servers), std::collections::BTreeSet::new());
        for (replicas, storage) in [(3, "file"), (3, "file"), (3, "memory"), (1, "file")] {
            let config = json!({ "num_replicas": replicas, "storage": storage, "retention": "interest", "max_bytes": 1 << 20 });
            servers.add_stream(config);
            assert!(names.insert(servers.assigned("S").name));
            servers.seconds(1);
            let without_consumers = traces(&servers);
            for _ in 0..2 {
                servers.add_consumer(json!({ "deliver_subject": "deliver" }));
                assert!(names.insert(servers.assigned("S.c").name));
                servers.api(0, "CONSUMER.DELETE.S.c", "");
                servers.seconds(1);
                assert_eq!(traces(&servers), without_consumers);
            }
            servers.add_consumer(json!({}));
            servers.fill(0..3);
            servers.api(0, "STREAM.DELETE.S", "");
            servers.seconds(1);
            assert_eq!(traces(&servers), empty);
        }
    }

    #[test]
    fn a_removed_server_keeps_no_group_subscription_and_no_log() {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.add_consumer(json!({}));
        let removed = (cluster.leading("") + 1) % 3;
        cluster.administer("SERVER.REMOVE", &format!(r#"{{"peer":"s{removed}"}}"#));
        cluster.seconds(2);
        let subjects = cluster.subjects_of(removed, true);
        assert!(
            !subjects
                .iter()
                .any(|subject| subject.starts_with("$NRG.") || subject.starts_with("$JSC.SYNC.")),
            "{subjects:?}"
        );
        assert_eq!(cluster.log_bytes(removed), 0);
        assert!(!cluster.disk(removed).exists("/js/$SYS/_js_/_meta_".as_ref()));
    }
}
