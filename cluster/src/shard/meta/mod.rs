//! The meta group on this server: its log, the resulting assignments, and startup.
//!
//! After startup, the assignments are *recovering*: the log may be out of date, so nothing is
//! created or removed until a leader has confirmed the log. If no leader appears, the server runs
//! the assets whose files agree with its last snapshot, so that streams with their own quorum stay
//! available.
//!
//! This module passes the meta group's events and entries to the parts that handle them. The
//! group's state is in [`state`].
//!
//! Invariant: the stream shards receive assignment changes in log order.

mod broken_routes;
pub(crate) mod cluster_time;
pub(crate) mod directories;
pub(crate) mod evacuation_room;
pub(crate) mod foreign_cluster;
pub(crate) mod identity;
mod interim_leader;
pub(crate) mod leader_queue;
pub(crate) mod legacy_leaders;
pub(crate) mod membership;
pub(crate) mod merge;
pub(crate) mod move_queue;
pub(crate) mod reconcile;
pub(crate) mod results;
pub(crate) mod snapshots;
pub(crate) mod start_time;
pub(crate) mod status;
mod unreadable_replicas;

use super::assets::advisories;
use super::assets::changes::{ChangeQueue, Origin};
use super::assets::{Files, orphans};
use super::cluster_log::ClusterLog;
use super::control::asset;
use super::groups::GroupEvent;
use super::groups::job::OpeningJob;
use super::meta_state::Meta;
use super::requests::request::audit_deletion;
use super::{ClusterContext, ClusterState, JoinError, MetaCompaction, ServerShard};
use crate::meta::NAME;
use crate::meta::op::Op;
use cluster_raft::Config;
use cluster_raft::storage::LogOptions;
use cluster_raft::types::{EntryKind, PeerId, Record, Snapshot};
use jetstream::shard::{GroupId, Host, Level, StreamKey, Target};
use jetstream_api::config::StorageType;
use jetstream_api::metadata::Metadata;
use jetstream_util::time::Timestamp;
use membership::ServerEvent;
use merge::{Merge, Outcome};
use reconcile::Reconciler;
use serde_json::json;
use snapshots::MetaSnapshots;
use start_time::StartTime;
use std::sync::Arc;
use xxhash_rust::xxh64::xxh64;

/// The subjects on which other servers report to the meta leader.
const LEADER_SUBJECTS: &str = "$SYS.JSC.*.ASSIGNMENT.*";

impl ServerShard {
    /// Sets the compaction thresholds of the meta log after a configuration reload. Call this on
    /// the meta shard. Does nothing on a standalone server, which has no meta log.
    pub fn set_meta_compaction(&mut self, thresholds: MetaCompaction) {
        if let Some(cluster) = &mut self.cluster {
            cluster.services.settings.meta_compaction = thresholds;
            cluster.state.meta_snapshots.check_now();
        }
    }

    /// Returns whether this server would lose streams by extending a hub's domain. Always `false`
    /// on a shard other than the meta shard.
    pub fn needs_own_meta_group(&self) -> bool {
        self.meta_shard().is_some_and(|cluster| {
            cluster.state.servers.has_own_group()
                && !foreign_cluster::are_adoptable(cluster.services.meta.assignments())
        })
    }

    /// Stops waiting for the hub after [`ServerShard::needs_own_meta_group`] has prevented this
    /// server from extending the hub's domain. After the next startup, the server waits for the hub
    /// again.
    pub fn keep_own_meta_group(&mut self, now: Timestamp, out: &mut dyn Host) {
        if let Some((cluster, mut cx)) = self.split(now, out)
            && cluster.leadership.set_meta_observer(false)
        {
            cluster.stop_observing_meta(&mut cx);
        }
    }
}

impl ClusterState {
    /// Opens the meta group, and forgets all assignments until its log is replayed.
    pub(super) fn start_meta(&mut self, cx: &mut ClusterContext<'_>) {
        let id = cx.engine.next_id(GroupId::new);
        let options = LogOptions {
            disk: cx.engine.disk().clone(),
            dir: cx.logs_dir().join(NAME),
            group: NAME.to_owned(),
            storage: StorageType::File,
            keys: cx.engine.settings().keys.clone(),
            metadata: Metadata::default(),
            secrets: cx.engine.files().secrets().clone(),
            bootstrap: Some(self.foreign_peers.merge.first_members(cx)),
            // Assume an earlier membership, because an empty directory may mean a lost disk as well
            // as a new server.
            was_member: true,
            memory: cx.engine.settings().memory_budget.clone(),
        };

        let mut config = Config::new(cx.own, xxh64(NAME.as_bytes(), 0), cx.random.next());
        config.parameters = cx.settings.raft.clone();
        config.managed = false;
        cx.groups.open(id, config, OpeningJob::new(id, options, cx.now));
        *cx.meta = Meta::new(id);
        self.meta_snapshots = MetaSnapshots::default();
    }

    pub(super) fn on_meta_event(&mut self, event: GroupEvent, cx: &mut ClusterContext<'_>) {
        let id = cx.meta.id();
        match event {
            GroupEvent::Opened(snapshot) => {
                cx.meta.opened(cx.time);
                if let Some(snapshot) = snapshot {
                    self.restore(&snapshot, cx);
                }
                self.meta_opened(cx);
            }
            GroupEvent::Restore(snapshot) => {
                self.restore(&snapshot, cx);
                cx.groups.applied(id, cx.time, cx.out);
                // Check for this server's removal here too, because the snapshot may have replaced
                // the entry that removed this server.
                if cx.meta.is_member() && !snapshot.peers.peers.contains(&cx.own) {
                    self.removed_from_cluster(cx);
                }
            }
            GroupEvent::Leads(term) => {
                cx.meta.start_leading(term, cx.own, cx.now);
                cx.out.log(Level::Info, "Self is new JetStream cluster metadata leader");
                let system = &cx.settings.system_account;
                cx.out.subscribe(system, id.client(), LEADER_SUBJECTS, None, Target::Cluster);
                cx.out.send_system("$SYS.REQ.SERVER.PING", b"");
                self.check_recovered(cx);
                advisories::meta_leader_elected(&self.assets, cx);
                self.reconciler.heal_streams(None, cx);
            }
            GroupEvent::Follows => self.stop_leading_meta(cx),
            GroupEvent::Leader(leader) => {
                cx.meta.set_leader(leader);
                if leader.is_some() && cx.meta.assignments().is_recovering() {
                    // Publish statistics now, because the leader counts this server as offline
                    // until it has them.
                    membership::publish_statistics(cx);
                }
                let text = match leader.map(|leader| (leader, cx.nodes.get(leader))) {
                    Some((leader, _)) if leader == cx.own => return,
                    Some((_, Some(node))) => {
                        format!("new metadata leader: {}/{}", node.name, node.cluster)
                    }
                    Some((_, None)) => "new remote metadata leader".to_owned(),
                    None => "no metadata leader".to_owned(),
                };
                cx.out.log(Level::Info, &format!("JetStream cluster {text}"));
            }
            // The removal is handled when its entry is applied.
            GroupEvent::Removed | GroupEvent::Notice(..) => {}
            GroupEvent::Failed(error) => self.fail_meta(error, cx),
        }
    }

    fn stop_leading_meta(&mut self, cx: &mut ClusterContext<'_>) {
        cx.meta.stop_leading();
        self.reconciler = Reconciler::default();
        cx.out.unsubscribe(&cx.settings.system_account, LEADER_SUBJECTS, Target::Cluster);
    }

    /// Stops applying meta entries, because later entries may depend on the failed entry.
    fn fail_meta(&mut self, error: String, cx: &mut ClusterContext<'_>) {
        let text = format!("JetStream cluster meta group critical write error: {error}");
        cx.out.log(Level::Error, &text);
        cx.meta.fail(error);
        self.stop_leading_meta(cx);
        self.assets.withdraw(cx.meta.id(), cx);
    }

    /// Restores the assignments from a snapshot. An unreadable snapshot fails the meta group and
    /// removes no assets.
    fn restore(&mut self, snapshot: &Snapshot, cx: &mut ClusterContext<'_>) {
        self.meta_snapshots.restored(snapshot.data.len());
        cx.meta.progress_mut().begun = snapshot.last;
        match cx.meta.restore(&snapshot.data) {
            Ok(changes) => {
                cx.distribute(&changes, Origin::Log);
                cx.meta.progress_mut().completed = snapshot.last;
            }
            Err(error) => {
                let text = format!("Error applying JetStream cluster entries: {error}");
                cx.out.log(Level::Error, &text);
                self.fail_meta(error.to_string(), cx);
            }
        }
    }

    pub(super) fn apply_meta(&mut self, record: &Arc<Record>, cx: &mut ClusterContext<'_>) {
        if cx.meta.failure().is_some() {
            return;
        }

        let position = record.entry.position();
        cx.meta.progress_mut().begun = position;
        let is_own = cx.meta.begin_entry(position.index);
        for entry in &record.entry.entries {
            let peer = <[u8; 8]>::try_from(&*entry.data).ok().map(PeerId);
            match (entry.kind, peer) {
                (EntryKind::Normal, _) => match Op::decode(&entry.data) {
                    Ok(op) if op.is_nameless() => {
                        let text =
                            "JetStream cluster skipped a stream assignment without a configuration";
                        cx.out.log(Level::Warn, text);
                    }
                    Ok(op) => {
                        if is_own {
                            audit_deletion(&op, cx);
                        }
                        let changes = cx.meta.apply(op, is_own);
                        // Do not log the old changes that a restart replays.
                        if !cx.meta.assignments().is_recovering() {
                            ClusterLog::new(cx.nodes, cx.out).peer_changes(&changes);
                        }
                        cx.distribute(&changes, Origin::Log);
                    }
                    Err(error) => return self.fail_meta(error.to_string(), cx),
                },
                _ if cx.meta.assignments().is_recovering() => {}
                (EntryKind::AddPeer, Some(peer)) => self.server_added(peer, cx),
                (EntryKind::RemovePeer, Some(peer)) => {
                    self.server_removed(peer, cx);
                    if peer == cx.own {
                        return self.removed_from_cluster(cx);
                    }
                }
                _ => {}
            }
        }

        cx.meta.end_entry();
        cx.meta.progress_mut().completed = position;
        self.meta_snapshots.record_change(cx.time);
    }

    /// Lets the stream shards run their assignments when a leader has confirmed the assignments, or
    /// when no leader has appeared in time.
    pub(super) fn check_recovered(&mut self, cx: &mut ClusterContext<'_>) {
        let leader = cx.meta.leader().filter(|leader| *leader != cx.own);
        let start = StartTime { since: cx.since, uptime: cx.time, nodes: cx.nodes, leader };
        let Some((changes, origin)) = cx.meta.check_recovered(cx.groups, &start, cx.time) else {
            return;
        };
        cx.distribute(&changes, origin);
        if origin == Origin::Recovery {
            self.former_system_accounts.supersede(cx);
            self.orphan_sweeper.start_check(cx);
        }
    }

    pub(super) fn tick_meta(&mut self, cx: &mut ClusterContext<'_>) {
        cx.meta.check_membership(cx.own, cx.groups);
        self.meta_snapshots.tick(cx);
    }

    /// Refuses a store directory that was used under another [`identity`]. Must be called before
    /// anything is written beside the logs.
    pub(super) fn check_identity(&mut self, cx: &mut ClusterContext<'_>) -> Result<(), JoinError> {
        self.former_system_accounts = identity::FormerSystemAccounts::find(cx);
        identity::check_system_account(&self.former_system_accounts, cx)?;
        identity::check_key(cx)?;
        self.servers.load_names(cx)?.check_server_name(cx)
    }

    /// Reads the files that the previous run left next to the logs. Must be called before the meta
    /// group's log is opened.
    pub(super) fn start_membership(&mut self, cx: &mut ClusterContext<'_>) {
        self.cluster_time.review(cx);
        if cx.settings.is_observer && membership::was_not_extended(cx) {
            self.observe_meta(false, cx);
        }
    }

    /// Begins the adoption of the stored streams if there is no meta state. Must succeed before
    /// [`ClusterState::start_meta`] creates the meta state.
    pub(super) fn prepare_adoption(&mut self, cx: &ClusterContext<'_>) -> Result<(), JoinError> {
        // When in doubt, offer the stored streams to the cluster, because as orphans they would be
        // deleted.
        if cx.engine.files().exists(&cx.logs_dir().join(NAME)) != Ok(true) {
            self.orphan_sweeper.start_as_new_member(cx)?;
        } else if !self.former_system_accounts.is_empty() {
            // Offer the stored streams to the cluster, because this meta log may not know them: the
            // meta log of the former system account may be newer.
            orphans::begin_adoption(cx)?;
        }
        Ok(())
    }

    /// Runs the periodic membership checks. `is_full` means that the disk is full and the disk
    /// reserve has been released.
    pub(super) fn tick_membership(&mut self, is_full: bool, cx: &mut ClusterContext<'_>) {
        // Restart the meta group only after another thread has deleted the old log.
        if self.restarts_meta && cx.engine.files().exists(&cx.logs_dir().join(NAME)) == Ok(false) {
            self.restarts_meta = false;
            self.start_meta(cx);
        }
        self.servers.tick(
            self.leadership.is_meta_observer(),
            is_full,
            self.cluster_time.wrong_clocks(),
            cx,
        );
        self.cluster_time.review(cx);
        interim_leader::tick(&self.leadership, &mut self.assets, cx);
    }

    /// Handles a server's `STATSZ`, `SHUTDOWN` or `LAMEDUCK` event.
    pub(super) fn server_event(
        &mut self,
        subject: &str,
        payload: &[u8],
        cx: &mut ClusterContext<'_>,
    ) {
        let event = self.servers.on_event(subject, payload, cx);
        if matches!(event, Some(ServerEvent::Seen { has_started: true, .. })) {
            self.cluster_time.review(cx);
        }
        match event {
            Some(ServerEvent::Namesake(reason)) => {
                cx.out.log(Level::Error, &format!("JetStream being DISABLED, {reason}"));
                self.disable(reason, Files::Keep, cx);
            }
            Some(ServerEvent::Seen { peer, has_started, is_newcomer }) => {
                if has_started {
                    self.usage.publish_all();
                    if cx.shards.shared().groups.get() > 0 {
                        cx.shards.command_all(|shard, cx| {
                            shard.leadership.balance_soon(&shard.assets, cx.time)
                        });
                    }
                }
                if is_newcomer {
                    self.server_added(peer, cx);
                }
            }
            None => {}
        }
    }

    /// Handles another server's notice about [`directories`]. Disables JetStream if this server's
    /// store directory is an old copy.
    pub(super) fn directory_notice(&mut self, payload: &[u8], cx: &mut ClusterContext<'_>) {
        if !self.servers.directories_mut().received(payload, cx) {
            return;
        }
        let reason = "the store directory is an old copy: this server has since run with \
                      another directory";
        let text = format!(
            "JetStream being DISABLED, {reason}. Start the server with the newer directory or an \
             empty directory. To use this directory and risk losing acknowledged messages, \
             delete {}",
            identity::Names::path(cx).display(),
        );
        cx.out.log(Level::Error, &text);
        self.disable(reason.to_owned(), Files::Keep, cx);
    }

    /// Handles the notice of a server that has encountered another meta group; see [`merge`].
    pub(super) fn merge_notice(&mut self, payload: &[u8], cx: &mut ClusterContext<'_>) {
        match self.foreign_peers.merge.received(payload, cx) {
            Some(Outcome::Dissolve(dissolution)) => {
                self.reset_meta("has no streams and is joining another meta group", cx);
                self.foreign_peers.merge = Merge::after(dissolution);
                self.servers.introduce_again(cx);
            }
            Some(Outcome::WrongDirectory) => self.refuse_foreign_directory(cx),
            None => {}
        }
    }

    /// Disables JetStream, because the other members have another cluster id.
    fn refuse_foreign_directory(&mut self, cx: &mut ClusterContext<'_>) {
        let reason =
            "the store directory belongs to another cluster, not to the meta leader's cluster";
        let text = format!(
            "JetStream being DISABLED, {reason}. Check the volumes of all servers. Keep this \
             directory: if the other servers started empty, this directory may hold the last copy \
             of its streams"
        );
        cx.out.log(Level::Error, &text);
        self.disable(reason.to_owned(), Files::Keep, cx);
    }

    /// Handles a new member of the meta group, on which missing replicas of streams may now be
    /// placed.
    fn server_added(&mut self, peer: PeerId, cx: &mut ClusterContext<'_>) {
        if cx.nodes.get(peer).is_none_or(|node| node.room.is_none()) {
            return self.servers.await_statistics(peer);
        }
        let name = cx.nodes.names(&[peer]);
        cx.out.log(Level::Info, &format!("JetStream cluster added server {name}"));
        if cx.meta.leads() {
            self.reconciler.heal_streams(Some(peer), cx);
        }
    }

    /// Heals streams and replies to the removal request after the meta group has committed a
    /// server's removal.
    fn server_removed(&mut self, peer: PeerId, cx: &mut ClusterContext<'_>) {
        let name = cx.nodes.names(&[peer]);
        cx.out.log(Level::Warn, &format!("JetStream cluster removed server {name}"));
        self.usage.forget_peer(peer, cx.engine);
        if cx.meta.leads() {
            self.reconciler.heal_streams(None, cx);
        }
        self.router.admin_mut().server_removed(peer, cx);
    }

    /// Sets whether this server extends its hub's domain, which the server learns from a leafnode
    /// connection.
    pub(super) fn observe_meta(&mut self, observes: bool, cx: &mut ClusterContext<'_>) {
        if observes {
            self.servers.forget_own_group();
        }
        if !self.leadership.set_meta_observer(observes) {
            return;
        }
        self.servers.remember_extension(observes, cx);

        if !observes {
            self.stop_observing_meta(cx);
        } else if foreign_cluster::is_local_group(cx)
            || !foreign_cluster::are_adoptable(cx.meta.assignments())
        {
            // Only stop leading for now. The members give up their group together later, when the
            // group has no leader and no stream would be lost.
            self.assets.withdraw(cx.meta.id(), cx);
        } else {
            self.join_hub(cx);
        }
    }

    fn stop_observing_meta(&mut self, cx: &mut ClusterContext<'_>) {
        cx.out.log(Level::Info, "Turning JetStream metadata controller Observer Mode off");
        if !self.leadership.must_observe(cx.meta.id(), &self.assets, cx)
            && cx.meta.failure().is_none()
        {
            cx.with_raft(cx.meta.id(), |raft, time, _| {
                raft.set_observer(false, time);
                raft.campaign(time);
            });
        }
    }

    fn meta_opened(&mut self, cx: &mut ClusterContext<'_>) {
        self.servers.meta_opened(cx);
        if self.leadership.is_meta_observer() {
            cx.out.log(Level::Info, "Turning JetStream metadata controller Observer Mode on");
        }
        self.leadership.apply_observer_rules(cx.meta.id(), &mut self.assets, cx);
        let known: Vec<PeerId> = cx.nodes.iter().map(|(peer, _)| peer).collect();
        cx.with_raft(cx.meta.id(), |raft, _, _| {
            known.into_iter().for_each(|peer| raft.admit(peer));
        });
    }

    /// Disables JetStream after an operator has removed this server. Deletes the logs and sets the
    /// streams aside, so that nothing can restart under the old assignments.
    fn removed_from_cluster(&mut self, cx: &mut ClusterContext<'_>) {
        cx.out
            .log(Level::Error, "JetStream being DISABLED, our server was removed from the cluster");
        let settings = &cx.settings;
        let fields = json!({
            "server": settings.server_name, "server_id": settings.server_id, "cluster": settings.cluster,
        });
        advisories::system("SERVER.REMOVED", "server_removed", fields, cx);
        self.disable("this server was removed from the cluster".to_owned(), Files::Delete, cx);
        cx.shards.command_all(|_, cx| orphans::set_aside_all(cx));
    }

    fn disable(&mut self, reason: String, logs: Files, cx: &mut ClusterContext<'_>) {
        cx.shards.disable(reason);
        self.stop_all(logs, cx);
    }

    /// Stops all streams and leaves the meta group.
    fn stop_all(&mut self, logs: Files, cx: &mut ClusterContext<'_>) {
        cx.shards.command_all(move |shard, cx| {
            for StreamKey { account, name } in cx.engine.accounts().hosted_streams() {
                let stream = asset(&account, &name, None);
                while shard.assets.leave_stream_groups(&stream, logs, cx).is_pending() {}
                if let Some(id) = cx.engine.hosted(&account, &name) {
                    cx.engine.unload_stream(id, cx.now, cx.out);
                }
            }
        });

        self.assets.withdraw(cx.meta.id(), cx);
        self.stop_leading_meta(cx);
        cx.meta.set_leader(None);
        if logs == Files::Keep {
            cx.groups.keep_log(cx.meta.id());
        }
        cx.close_group(cx.meta.id(), NAME);
        cx.groups.set_cluster_id(None);
    }

    pub(super) fn join_hub(&mut self, cx: &mut ClusterContext<'_>) {
        self.reset_meta("extends the domain of its leafnode hub", cx);
    }

    /// Gives up this server's own meta state in order to join another meta group. The server's
    /// streams are offered to the new group.
    fn reset_meta(&mut self, why: &str, cx: &mut ClusterContext<'_>) {
        if cx.shards.is_disabled() {
            return;
        }

        let text = format!("JetStream {why}: the meta state of this server is reset");
        cx.out.log(Level::Warn, &text);
        self.foreign_peers = foreign_cluster::ForeignPeers::default();
        self.stop_all(Files::Delete, cx);
        if let Err(reason) = orphans::begin_adoption(cx) {
            // The next startup finds no meta state, and tries again.
            cx.out.log(Level::Error, &format!("JetStream being DISABLED, {reason}"));
            return cx.shards.disable(reason.to_string());
        }
        cx.shards.command_all(|shard, cx| {
            *cx.meta = Meta::new(GroupId::default());
            *cx.changes = ChangeQueue::default();
            shard.hosting.reset();
        });
        self.restarts_meta = true;
    }
}

#[cfg(test)]
mod tests {

    use crate::shard::tests::operator::{assert_has, durable};
    use crate::shard::tests::script::numbers;
    use crate::shard::tests::test_cluster::TestCluster;

    use serde_json::{Value, json};
    use std::time::Duration;

    #[test]
    #[ignore = "long"]
    fn returning_server_applies_all_asset_changes_made_during_its_outage() {
        for (is_down, by_snapshot) in [(true, false), (true, true), (false, false), (false, true)] {
            let mut cluster = TestCluster::with_stream(json!({}));
            cluster.fill(0..5);
            for name in ["c", "deleted"] {
                cluster.add_consumer(durable(name, json!({})));
            }
            cluster.consume("c", 5);
            for name in ["DELETED", "RECREATED"] {
                cluster.add_stream(json!({ "name": name }));
                cluster.send(name, "", "old");
            }
            if is_down {
                cluster.kill(2, false)
            } else {
                cluster.cut_off(2, true)
            }
            cluster.seconds(12);

            for call in [
                "STREAM.DELETE.DELETED",
                "STREAM.DELETE.RECREATED",
                "CONSUMER.DELETE.S.c",
                "CONSUMER.DELETE.S.deleted",
            ] {
                cluster.call_ok(call, Value::Null);
            }
            cluster.add_stream(json!({ "name": "PASSING" }));
            cluster.try_consumer("PASSING", durable("c", json!({})));
            cluster.call_ok("STREAM.DELETE.PASSING", Value::Null);
            cluster.add_stream(json!({ "name": "RECREATED", "storage": "memory" }));
            cluster.update("RECREATED", json!({ "subjects": ["updated"] }));
            cluster.send("updated", "", "new");
            cluster.add_consumer(json!({}));
            cluster.consume("c", 1);
            if by_snapshot {
                cluster.discard_log(None);
            }
            if is_down {
                cluster.start(2)
            } else {
                cluster.cut_off(2, false)
            }

            for restarts in [false, true] {
                if restarts {
                    cluster.kill(2, false);
                    cluster.start(2);
                }
                cluster.seconds(12);
                assert_eq!(cluster.settled("RECREATED"), [0, 1, 2]);
                assert_eq!(cluster.content("RECREATED"), ["new"]);
                cluster.assert_on_replicas(
                    "S.c",
                    json!({ "ack_floor": { "stream_seq": 1 }, "delivered": { "stream_seq": 1 } }),
                );
                assert_eq!(
                    ["DELETED", "PASSING", "S.deleted"].map(|asset| cluster.hosts(asset).len()),
                    [0; 3]
                );
                assert_eq!(cluster.health_problem(2), None);
            }
            cluster.make_leader("RECREATED", 2);
            assert_has!(cluster.info("RECREATED")["config"], { "storage": "memory", "subjects": ["updated"] });
        }
    }

    #[test]
    fn the_cluster_keeps_working_after_losing_its_meta_leader() {
        let mut cluster = TestCluster::new(3);
        let leader = cluster.meta_leader().expect("a leader");
        let (other, third) = ((leader + 1) % 3, (leader + 2) % 3);
        cluster.kill(leader, false);
        cluster.wait_until("another leader", |cluster| {
            cluster.meta_leader().is_some_and(|new| new != leader)
        });
        // Until the loss is noticed, the only replica could be placed on the stopped server.
        cluster.wait_until("the loss is noticed", |cluster| {
            let meta = cluster.meta_of(cluster.meta_leader().expect("a leader"));
            !meta.nodes.is_online(crate::meta::nodes::peer_id(&format!("s{leader}")))
        });
        cluster.api(other, "STREAM.CREATE.S", r#"{"name":"S","subjects":["s"]}"#);
        cluster.start(leader);
        cluster.run_for(Duration::from_secs(15));
        assert_eq!(cluster.api(leader, "STREAM.NAMES", "")["streams"], json!(["S"]));
        cluster.api(third, "STREAM.DELETE.S", "");
    }

    #[test]
    #[ignore = "long"]
    fn an_operation_that_follows_a_peer_removal_in_the_same_entry_is_applied() {
        use crate::entries::{consumer, stream};
        use cluster_raft::types::{Entry, EntryKind};
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.add_consumer(json!({}));
        cluster.fill(0..3);
        assert_eq!(cluster.fetch("c", 2).len(), 2);
        let delete = stream::Deletion {
            requested: stream::ClientRequest::default(),
            sequence: 3,
            no_erase: true,
        };
        let of_stream =
            stream::encode_all([stream::StreamOp::Delete(delete)].into_iter()).expect("an entry");
        let of_consumer = consumer::encode_all(&[jetstream_consumer::ConsumerOp::Acked {
            consumer: 1.into(),
            stream: 1.into(),
        }]);
        for (asset, operations) in [("S", of_stream), ("S.c", of_consumer)] {
            let removal = Entry { kind: EntryKind::RemovePeer, data: "stranger".into() };
            let normal = operations.into_iter().map(|data| Entry { kind: EntryKind::Normal, data });
            cluster.with_leader(asset, |raft, time, effects| {
                let entries = [removal].into_iter().chain(normal);
                raft.propose(raft.hard_state().term, entries, time, effects).expect("it leads");
            });
        }
        assert_eq!(cluster.content("S"), numbers(0..2));
        // A leader knows its own operations before they are committed, so the effect of applying
        // this operation is visible only when the server is a follower.
        cluster.step_down("S.c");
        cluster.assert_on_replicas("S.c", json!({ "num_ack_pending": 1 }));
    }
}
