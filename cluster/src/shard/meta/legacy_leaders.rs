//! Finishes peer changes that are stuck because the group's leader runs version 2.14.
//!
//! Such a leader ignores a desired state. A Go meta leader of version 2.15 writes a desired state
//! regardless, and a group can elect a 2.14 peer after it has received a desired state. The meta
//! leader therefore asks the 2.14 peers of every group with a desired state whether they lead the
//! group, and rewrites the assignment if a peer does. The query uses `RAFTZ`, because a 2.14
//! follower whose stream scales to one replica calls itself the leader in the stream's info.
//!
//! Invariant: an assignment is rewritten only if a 2.14 server is the group's only peer, or reports
//! that it leads the group.

use super::reconcile::{Reconciler, propose_consumer_change, remap_with_desired_states};
use crate::meta::assignment::StreamAssignment;
use crate::meta::convergence::Asset;
use crate::meta::convergence::asset;
use crate::meta::group::{Group, peer_of};
use crate::meta::op::Op;
use crate::meta::placement::shuffle;
use crate::meta::planner::group_name;
use crate::shard::meta::context::LeaderContext;
use cluster_raft::types::PeerId;
use cluster_replication::context::LocalContext;
use jetstream::shard::{ClientId, Level};
use jetstream_api::message::Outgoing;
use jetstream_util::time::Time;
use serde::Deserialize;
use serde_json::json;
use std::collections::BTreeMap;

/// How often the meta leader looks for groups that may have a 2.14 leader.
const INTERVAL: Time = Time::from_secs(2);
/// The maximum number of groups to query in one round.
const MAX_REQUESTED: usize = 64;
/// The token in a reply subject that identifies the replies to these queries.
pub(crate) const REPLY_TOKEN: &str = "leader";

/// The meta leader's latest round of queries to 2.14 peers.
#[derive(Default)]
pub(crate) struct LegacyLeaders {
    due: Time,
    /// The assets queried in this round. The reply subject of a query ends with the asset's index
    /// in this list.
    requested: Vec<Asset>,
}

/// A reply to `RAFTZ`: groups by account and name.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Raftz {
    data: BTreeMap<String, BTreeMap<String, RaftzGroup>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RaftzGroup {
    id: String,
    state: String,
    applied: u64,
    pindex: u64,
}

impl LegacyLeaders {
    /// Starts a round of queries when a round is due. The reply subjects begin with `inbox`.
    pub(crate) fn tick(
        &mut self,
        inbox: &str,
        reconciler: &mut Reconciler,
        cx: &mut LeaderContext<'_>,
    ) {
        if !cx.meta.leads() || cx.time < self.due {
            return;
        }
        self.due = cx.time + INTERVAL;

        let mut groups = changing_groups_with_old_peers(cx);
        // Shuffle, so that slow changes under newer leaders do not keep the other groups from being
        // queried.
        shuffle(&mut groups, cx.random);
        groups.truncate(MAX_REQUESTED);

        for (index, (asset, group)) in groups.iter().enumerate() {
            match group.peers[..] {
                // A single peer need not be asked whether it leads, because version 2.14 runs no
                // RAFT group for a single peer.
                [only] => rewrite_for_legacy_leader(asset, only, reconciler, cx),
                _ => query_legacy_peers(index, &asset.account, group, inbox, &mut cx.local()),
            }
        }
        self.requested = groups.into_iter().map(|(asset, _)| asset).collect();
    }

    /// Handles a 2.14 peer's `RAFTZ` reply. A reply from an earlier round names another group, and
    /// is ignored.
    pub(crate) fn peer_replied(
        &self,
        index: &str,
        response: &[u8],
        reconciler: &mut Reconciler,
        cx: &mut LeaderContext<'_>,
    ) {
        let requested = index.parse().ok().and_then(|n: usize| self.requested.get(n));
        let Some(asset) = requested.cloned() else { return };
        let Some(stream) = cx.planned().stream(&asset.account, &asset.stream) else {
            return;
        };
        let group = match &asset.consumer {
            None => Some(&stream.assignment.group),
            Some(name) => stream.consumers.get(name).map(|consumer| &consumer.group),
        };
        let Some(group) = group.filter(|group| group.desired.is_some()) else { return };

        let response: Raftz = serde_json::from_slice(response).unwrap_or_default();
        let raft = response.data.values().find_map(|groups| groups.get(&group.name));
        let Some(raft) = raft.filter(|raft| raft.state == "LEADER") else { return };
        let Some(leader) = peer_of(&raft.id).filter(|peer| group.has(*peer)) else { return };

        if asset.consumer.is_some() || stream.assignment.replicas() > 1 {
            rewrite_for_legacy_leader(&asset, leader, reconciler, cx);
        } else if raft.applied >= raft.pindex {
            let stream = stream.assignment.clone();
            leave_stream_to_legacy_leader(&stream, leader, cx);
        }
    }
}

fn changing_groups_with_old_peers(cx: &LeaderContext<'_>) -> Vec<(Asset, Group)> {
    let mut found = Vec::new();
    let has_old = |group: &Group| group.peers.iter().any(|peer| cx.facts.nodes.is_old(*peer));
    for stream in cx.planned().all() {
        let parent = &stream.assignment;
        if !has_old(&parent.group) || stream.offline_reason().is_some() {
            continue;
        }
        let consumers = stream.consumers.values().map(|c| (Some(c.name.as_str()), &c.group));
        for (consumer, group) in consumers.chain([(None, &parent.group)]) {
            if group.desired.is_some() && has_old(group) {
                found.push((asset(parent.account(), parent.name(), consumer), group.clone()));
            }
        }
    }
    found
}

fn query_legacy_peers(
    index: usize,
    account: &str,
    group: &Group,
    inbox: &str,
    cx: &mut LocalContext<'_>,
) {
    let body = json!({ "account": account, "group": group.name }).to_string();
    let reply = format!("{inbox}{REPLY_TOKEN}.{index}");
    let old = group.peers.iter().filter(|peer| cx.facts.nodes.is_old(**peer));
    for node in old.filter_map(|peer| cx.facts.nodes.get(*peer)) {
        let subject = format!("$SYS.REQ.SERVER.{}.RAFTZ", node.server_id);
        let request = Outgoing::request(&subject, &reply, body.as_bytes());
        cx.out.send(&cx.facts.settings.system_account, ClientId::API, request);
    }
}

/// Proposes an asset's peer change again, in the form that version 2.14 understands.
fn rewrite_for_legacy_leader(
    asset: &Asset,
    leader: PeerId,
    reconciler: &mut Reconciler,
    cx: &mut LeaderContext<'_>,
) {
    let Ok(stream) = cx.planned_stream(&asset.account, &asset.stream) else { return };
    if let Some(name) = &asset.consumer {
        let Ok(mut consumer) = cx.planned_consumer(&asset.account, &asset.stream, name) else {
            return;
        };
        let Some(desired) = &consumer.group.desired else { return };
        // The consumer's stream must get the desired peers first.
        if !desired.peers.iter().all(|peer| stream.group.has(*peer)) {
            return;
        }
        consumer.reply = String::new();
        consumer.state = None;
        propose_consumer_change(consumer, cx);
    } else {
        let mut group = stream.group.clone();
        let Some(desired) = &mut group.desired else { return };
        // In a scale-down, keep the peers that are listed last if possible, because the 2.14 leader
        // may already have reduced its RAFT group to those peers.
        let last = stream.group.peers.iter().rev().take(stream.replicas()).rev();
        let can_stay =
            |peer: &PeerId| desired.peers.contains(peer) && cx.facts.nodes.is_online(*peer);
        if desired.scale_down && last.clone().all(can_stay) {
            desired.peers = last.copied().collect();
            desired.scale_down = false;
        }
        reconciler.propose_stream_change(stream.with_group(group), cx);
    }
    log_rewrite(asset, leader, &mut cx.local());
}

/// Finishes a stream's change to a single replica by leaving the stream on its 2.14 leader. That
/// server stops replicating when it gets an assignment with one replica, so it may be the only peer
/// with the latest messages. A second such assignment would make the server replicate again after a
/// gap, which is why the stream's assignment stays unchanged until the consumers have moved to the
/// leader.
fn leave_stream_to_legacy_leader(
    old: &StreamAssignment,
    leader: PeerId,
    cx: &mut LeaderContext<'_>,
) {
    let mut group = old.group.clone();
    let Some(desired) = &mut group.desired else { return };
    if !desired.peers.contains(&leader) {
        // The leader is transferring its leadership to the peer that stays.
        return;
    }

    desired.peers = vec![leader];
    desired.scale_down = false;
    let mut ops = remap_with_desired_states(&old.with_group(group.clone()), cx);
    for op in &mut ops {
        // Propose the assignment with both the 2.14 form of the move and the desired state, because
        // without a desired state a consumer's new leader would wait for the stream.
        if let Op::AssignConsumer(consumer) = op {
            let desired = consumer.group.desired.clone();
            cx.plan_without_loads(|p| p.without_desired_state(&mut consumer.group, 1));
            consumer.group.desired = desired;
        }
    }

    let stream = cx.planned().stream(old.account(), old.name());
    let mut consumers = stream.into_iter().flat_map(|stream| stream.consumers.values());
    if ops.is_empty() && consumers.all(|consumer| consumer.group.peers == [leader]) {
        // A new name makes the leader close its RAFT group.
        group.name = group_name('S', 1, group.storage, cx.random);
        old.group.target_cluster().clone_into(&mut group.cluster);
        group.peers = vec![leader];
        group.preferred = None;
        group.desired = None;
        ops.push(Op::UpdateStream(old.with_group(group)));
        log_rewrite(&asset(old.account(), old.name(), None), leader, &mut cx.local());
    }
    cx.propose_ops(ops);
}

fn log_rewrite(asset: &Asset, leader: PeerId, cx: &mut LocalContext<'_>) {
    let name = cx.facts.nodes.name(leader);
    let text = format!(
        "JetStream cluster is using the procedure of version 2.14 for the peer change of {asset}, \
         because its leader is {name}"
    );
    cx.out.log(Level::Info, &text);
}

#[cfg(test)]
mod tests {
    use crate::meta::assignment::ProposedConfig;
    use crate::meta::op::Op;
    use crate::shard::tests::mixed::{
        assert_nothing_is_lost, begin_stream_change, claim_old_version, desiring, filled, hosts,
        peer,
    };
    use crate::shard::tests::script::{numbers, text};
    use crate::shard::tests::test_cluster::TestCluster;
    use serde_json::{Value, json};

    /// Answers `RAFTZ` for ten seconds on behalf of a 2.14 server, reporting that every group is in
    /// `state`.
    fn reply_with_raftz(cluster: &mut TestCluster, server: usize, state: &str) {
        let requests =
            cluster.subscribe_as_system(server, &format!("$SYS.REQ.SERVER.ID{server}.RAFTZ"));
        for _ in 0..40 {
            cluster.run_for(std::time::Duration::from_millis(250));
            for request in cluster.take(requests) {
                let body: Value = serde_json::from_slice(&request.payload).expect("JSON");
                let group = json!({ "id": peer(server).to_string(), "state": state, "applied": 9, "pindex": 9 });
                let response =
                    json!({ "data": { "A": { body["group"].as_str().expect("a name"): group } } });
                cluster.publish_as_system(
                    server,
                    &text(&request.reply),
                    "",
                    response.to_string().as_bytes(),
                );
            }
        }
        cluster.unsubscribe(requests);
    }

    /// Regression test: such changes stayed unfinished, even after this server had become the meta
    /// leader.
    #[test]
    #[ignore = "long"]
    fn desired_state_is_rewritten_for_a_stream_leader_of_an_old_version() {
        for (before, after, moves) in
            [(3, 5, false), (3, 2, false), (3, 3, true), (1, 3, false), (1, 1, true)]
        {
            let mut cluster = TestCluster::new(6);
            cluster.add_stream(json!({ "num_replicas": before }));
            cluster.add_consumer(json!({}));
            cluster.fill(0..10);
            assert_eq!(cluster.consume("c", 4), numbers(0..4));
            let (leader, present) = (cluster.leader_of("S"), hosts(&cluster));
            claim_old_version(&mut cluster, &[leader]);
            // An old leader never asks for the next step.
            cluster.drop_messages(".RECONCILE", None);
            let others = (0..6).filter(|server| !present.contains(server));
            let kept: &[usize] = if moves { &[] } else { &present };
            let target: Vec<usize> =
                kept.iter().copied().chain(others).take(after.max(before)).collect();
            begin_stream_change(&mut cluster, &target, after);
            cluster.seconds(1);
            let successor = (cluster.meta_leader().expect("a meta leader") + 1) % 6;
            cluster.make_meta_leader(successor);
            let stream = cluster.assignment("S").group;
            let consumer =
                &cluster.assignments().consumer("A", "S", "c").expect("a consumer").group;
            assert!(consumer.peers.iter().all(|peer| stream.has(*peer)), "they would refuse it");
            reply_with_raftz(&mut cluster, leader, "FOLLOWER");
            assert_eq!(cluster.assignment("S").group.desired.is_some(), before > 1);
            reply_with_raftz(&mut cluster, leader, "LEADER");
            assert_nothing_is_lost(&mut cluster);
            let hosts = hosts(&cluster);
            assert!(
                hosts.len() == after && hosts.iter().all(|host| target.contains(host)),
                "{hosts:?}"
            );
            assert_eq!(cluster.hosts("S.c"), hosts);
        }
    }

    #[test]
    fn desired_state_is_rewritten_for_a_consumer_leader_of_an_old_version() {
        let mut cluster = filled(3);
        let leader = cluster.consumer_leader();
        claim_old_version(&mut cluster, &[leader]);
        cluster.drop_messages(".RECONCILE", None);
        let mut consumer =
            (**cluster.assignments().consumer("A", "S", "c").expect("a consumer")).clone();
        let mut config = consumer.consumer.config.clone();
        config.num_replicas = 1;
        consumer.consumer = ProposedConfig::new(config);
        consumer.group = desiring(&consumer.group, &[0, 1, 2], 1);
        cluster.propose_to_meta(&Op::AssignConsumer(consumer));
        reply_with_raftz(&mut cluster, leader, "LEADER");
        assert_nothing_is_lost(&mut cluster);
        assert_eq!(cluster.hosts("S.c").len(), 1);
    }

    /// Version 2.14 has stopped replicating by then, so no other peer has all messages.
    #[test]
    #[ignore = "long"]
    fn a_scale_down_to_one_replica_keeps_the_leader_if_it_runs_go_2_14() {
        let mut cluster = filled(3);
        let leader = cluster.leader_of("S");
        claim_old_version(&mut cluster, &[leader]);
        cluster.drop_messages("STREAM.ASSIGNMENT.RECONCILE", None);
        begin_stream_change(&mut cluster, &[0, 1, 2], 1);
        // The consumer cannot complete its move, and the stream's assignment must stay unchanged
        // meanwhile.
        cluster.drop_messages(".C-R3F-", None);
        let begun = cluster.assignment("S").group;
        reply_with_raftz(&mut cluster, leader, "LEADER");
        assert_eq!(cluster.assignment("S").group, begun);
        cluster.drop_nothing();
        cluster.drop_messages("STREAM.ASSIGNMENT.RECONCILE", None);
        reply_with_raftz(&mut cluster, leader, "LEADER");
        assert_nothing_is_lost(&mut cluster);
        assert_eq!((hosts(&cluster), cluster.hosts("S.c")), (vec![leader], vec![leader]));
    }
}
