//! The meta group on this server: its log, the resulting assignments, and startup.
//!
//! After startup, the assignments are *recovering*: the log may be out of date, so nothing is
//! created or removed until a leader has confirmed the log. If no leader appears, the server runs
//! the assets whose files agree with its last snapshot, so that streams with their own quorum stay
//! available.
//!
//! Invariant: the stream shards receive assignment changes in log order.

use super::MetaServices;
use super::MetaShard;
use crate::meta::NAME;
use crate::meta::op::Op;
use crate::shard::assets::advisories;
use crate::shard::assets::info::replica_infos;
use crate::shard::cluster_log::ClusterLog;
use crate::shard::driver_call::DriverCall;
use crate::shard::meta::reconcile::Reconciler;
use crate::shard::meta::snapshots::MetaSnapshots;
use crate::shard::meta::state::Meta;
use crate::shard::meta::{leadership, membership, provisional};
use cluster_raft::Config;
use cluster_raft::storage::LogOptions;
use cluster_raft::types::{EntryKind, PeerId, Record, Snapshot};
use cluster_replication::changes::Origin;
use cluster_replication::groups::GroupEvent;
use cluster_replication::groups::job::OpeningJob;
use cluster_replication::request::audit_deletion;
use cluster_replication::start_time::StartTime;
use jetstream::shard::{GroupId, Level, Target};
use jetstream_api::config::StorageType;
use jetstream_api::metadata::Metadata;
use serde_json::json;
use std::sync::Arc;
use xxhash_rust::xxh64::xxh64;

/// The subjects on which other servers report to the meta leader.
const LEADER_SUBJECTS: &str = "$SYS.JSC.*.ASSIGNMENT.*";

impl MetaShard {
    /// Opens the meta group, and forgets all assignments until its log is replayed.
    pub(crate) fn start_meta(&mut self, call: &mut DriverCall<'_>) {
        let id = call.engine.next_id(GroupId::new);
        let options = LogOptions {
            disk: call.engine.disk().clone(),
            dir: self.services.facts.logs_dir().join(NAME),
            group: NAME.to_owned(),
            storage: StorageType::File,
            keys: call.engine.settings().keys.clone(),
            metadata: Metadata::default(),
            secrets: call.engine.files().secrets().clone(),
            bootstrap: Some(self.foreign_peers.merge.first_members(&self.services.facts)),
            // Assume an earlier membership, because an empty directory may mean a lost disk as well
            // as a new server.
            was_member: true,
            memory: call.engine.settings().memory_budget.clone(),
        };

        let mut config = Config::new(
            self.services.facts.own,
            xxh64(NAME.as_bytes(), 0),
            self.services.random.next(),
        );
        config.parameters = self.services.facts.settings.raft.clone();
        config.managed = false;
        self.services.groups.open(id, config, OpeningJob::new(id, options, call.now));
        self.services.meta = Meta::new(id);
        self.services.facts.forget_meta_log();
        self.meta_snapshots = MetaSnapshots::default();
    }

    pub(crate) fn on_meta_event(&mut self, event: GroupEvent, call: &mut DriverCall<'_>) {
        let id = self.services.meta.id();
        match event {
            GroupEvent::Opened(snapshot) => {
                self.services.meta.opened(call.time);
                if let Some(snapshot) = snapshot {
                    self.restore(&snapshot, call);
                }
                self.meta_opened(call);
            }
            GroupEvent::Restore(snapshot) => {
                self.restore(&snapshot, call);
                self.services.groups.applied(id, call.time, call.out);
                // Check for this server's removal here too, because the snapshot may have replaced
                // the entry that removed this server.
                if self.services.meta.is_member()
                    && !snapshot.peers.peers.contains(&self.services.facts.own)
                {
                    self.removed_from_cluster(call);
                }
            }
            GroupEvent::Leads(term) => {
                self.services.meta.start_leading(term, self.services.facts.own, call.now);
                call.out.log(Level::Info, "Self is new JetStream cluster metadata leader");
                let system = &self.services.facts.settings.system_account;
                call.out.subscribe(system, id.client(), LEADER_SUBJECTS, None, Target::Cluster);
                call.out.send_system("$SYS.REQ.SERVER.PING", b"");
                self.check_recovered(call);
                self.advise_election(call);
                provisional::leader::inherit(&mut self.services.leader(call));
                self.reconciler.heal_streams(None, &mut self.services.leader(call));
            }
            GroupEvent::Follows => self.stop_leading_meta(call),
            GroupEvent::Leader(leader) => {
                self.services.meta.set_leader(leader);
                if leader.is_some() && self.services.facts.assignments.is_recovering() {
                    // Publish statistics now, because the leader counts this server as offline
                    // until it has them.
                    membership::publish_statistics(&mut self.services.local(call));
                }
                let text =
                    match leader.map(|leader| (leader, self.services.facts.nodes.get(leader))) {
                        Some((leader, _)) if leader == self.services.facts.own => return,
                        Some((_, Some(node))) => {
                            format!("new metadata leader: {}/{}", node.name, node.cluster)
                        }
                        Some((_, None)) => "new remote metadata leader".to_owned(),
                        None => "no metadata leader".to_owned(),
                    };
                call.out.log(Level::Info, &format!("JetStream cluster {text}"));
            }
            // The removal is handled when its entry is applied.
            GroupEvent::Removed | GroupEvent::Notice(..) => {}
            GroupEvent::Failed(error) => self.fail_meta(error, call),
        }
    }

    pub(super) fn stop_leading_meta(&mut self, call: &mut DriverCall<'_>) {
        self.services.meta.stop_leading();
        self.reconciler = Reconciler::default();
        call.out.unsubscribe(
            &self.services.facts.settings.system_account,
            LEADER_SUBJECTS,
            Target::Cluster,
        );
    }

    /// Stops applying meta entries, because later entries may depend on the failed entry.
    pub(super) fn fail_meta(&mut self, error: String, call: &mut DriverCall<'_>) {
        let text = format!("JetStream cluster meta group critical write error: {error}");
        call.out.log(Level::Error, &text);
        self.services.meta.fail(error);
        self.stop_leading_meta(call);
        leadership::withdraw(&mut self.services.leader(call));
    }

    /// Restores the assignments from a snapshot. An unreadable snapshot fails the meta group and
    /// removes no assets.
    pub(super) fn restore(&mut self, snapshot: &Snapshot, call: &mut DriverCall<'_>) {
        self.meta_snapshots.restored(snapshot.data.len());
        self.services.facts.progress.begun = snapshot.last;
        let assignments = &mut self.services.facts.assignments;
        match self.services.meta.provisional.restore(&snapshot.data, assignments) {
            Ok(changes) => {
                self.services.distribute(call.time, &changes, Origin::Log);
                self.services.facts.progress.completed = snapshot.last;
            }
            Err(error) => {
                let text = format!("Error applying JetStream cluster entries: {error}");
                call.out.log(Level::Error, &text);
                self.fail_meta(error.to_string(), call);
            }
        }
    }

    pub(crate) fn apply_meta(&mut self, record: &Arc<Record>, call: &mut DriverCall<'_>) {
        if self.services.meta.failure().is_some() {
            return;
        }

        let position = record.entry.position();
        self.services.facts.progress.begun = position;
        let is_own = self.services.meta.begin_entry(position.index);
        for entry in &record.entry.entries {
            let peer = <[u8; 8]>::try_from(&*entry.data).ok().map(PeerId);
            match (entry.kind, peer) {
                (EntryKind::Normal, _) => match Op::decode(&entry.data) {
                    Ok(op) if op.is_nameless() => {
                        let text =
                            "JetStream cluster skipped a stream assignment without a configuration";
                        call.out.log(Level::Warn, text);
                    }
                    Ok(op) => {
                        if is_own {
                            audit_deletion(&op, &mut call.engine.context(call.now, call.out));
                        }
                        let changes = self.services.meta.apply(
                            op,
                            is_own,
                            &mut self.services.facts.assignments,
                        );
                        // Do not log the old changes that a restart replays.
                        if !self.services.facts.assignments.is_recovering() {
                            ClusterLog::new(&self.services.facts.nodes, call.out)
                                .peer_changes(&changes);
                        }
                        self.services.distribute(call.time, &changes, Origin::Log);
                    }
                    Err(error) => return self.fail_meta(error.to_string(), call),
                },
                _ if self.services.facts.assignments.is_recovering() => {}
                (EntryKind::AddPeer, Some(peer)) => self.server_added(peer, call),
                (EntryKind::RemovePeer, Some(peer)) => {
                    self.server_removed(peer, call);
                    if peer == self.services.facts.own {
                        return self.removed_from_cluster(call);
                    }
                }
                _ => {}
            }
        }

        self.services.meta.end_entry();
        let before = std::mem::replace(&mut self.services.facts.progress.completed, position);
        if before.term < position.term
            && self.services.meta.leader() != Some(self.services.facts.own)
        {
            // A leader that has restarted knows no provisional consumers until they are reported.
            provisional::leader::report_unsettled(&mut self.services.leader(call));
        }
        self.meta_snapshots.record_change(call.time);
    }

    /// Lets the stream shards run their assignments when a leader has confirmed the assignments, or
    /// when no leader has appeared in time.
    pub(crate) fn check_recovered(&mut self, call: &mut DriverCall<'_>) {
        let leader =
            self.services.meta.leader().filter(|leader| *leader != self.services.facts.own);
        let start = StartTime {
            since: call.now.timestamp_of(self.services.facts.since),
            uptime: call.time,
            nodes: &self.services.facts.nodes,
            leader,
        };
        let Some((changes, origin)) = self.services.meta.check_recovered(
            &mut self.services.facts.assignments,
            &self.services.groups,
            &start,
            call.time,
        ) else {
            return;
        };
        self.services.distribute(call.time, &changes, origin);
        if origin == Origin::Recovery {
            self.former_system_accounts.supersede(&mut self.services.local(call));
            self.orphan_sweeper.start_check(&mut self.services.membership(call));
        }
    }

    pub(crate) fn tick_meta(&mut self, call: &mut DriverCall<'_>) {
        self.services.meta.check_membership(&self.services.facts, &self.services.groups);
        self.meta_snapshots.tick(&mut self.services.leader(call));
    }

    /// Publishes the advisory that this server has become the meta leader.
    pub(super) fn advise_election(&mut self, call: &mut DriverCall<'_>) {
        let MetaServices { facts, meta, groups, random, .. } = &mut self.services;
        let (raft, members) = (groups.raft(meta.id()), meta.members(groups));
        let replicas = replica_infos(raft, members, |_| None, &facts.nodes, call.time);
        let (leader, cluster) = (facts.own.to_string(), &facts.settings.cluster);
        let fields = json!({ "leader": leader, "replicas": replicas, "cluster": cluster });
        let (subject, kind) = ("DOMAIN.LEADER_ELECTED", "domain_leader_elected");
        advisories::system(subject, kind, fields, facts, call.now, random, call.out);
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
            !meta.facts.nodes.is_online(crate::meta::nodes::peer_id(&format!("s{leader}")))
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
            is_expired: false,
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
