//! Keeps a stream's consumers away from a replica that cannot read one of its blocks.
//!
//! The status of the replica's server names the stream. Replicated consumers then change their
//! leader, and watchers move on their own. The meta leader evacuates the remaining consumers, which
//! have no second replica.
//!
//! Invariant: an unreadable stream moves no consumer of another stream, and no consumer moves
//! without its state.

use super::reconcile::propose_consumer_change;
use crate::meta::assignment::{ConsumerAssignment, StreamAssignment};
use crate::meta::planner::Departure;
use crate::shard::assets::watchers::{destinations, is_watcher_on};
use crate::shard::meta::context::LeaderContext;
use cluster_raft::types::PeerId;

/// The maximum number of consumers that leave one replica at a time. Each consumer has a RAFT group
/// while it moves.
const MAX_EVACUATING: usize = 32;

/// Evacuates the next consumers of each unreadable replica, if this server is the meta leader.
pub(crate) fn tick(cx: &mut LeaderContext<'_>) {
    if !cx.meta.leads() {
        return;
    }
    let mut replicas = Vec::new();
    for (peer, node) in cx.facts.nodes.iter() {
        replicas.extend(node.status.unreadable.iter().map(|stream| (peer, stream.clone())));
    }

    for (peer, unreadable) in replicas {
        if let Ok(stream) = cx.planned_stream(&unreadable.account, &unreadable.stream)
            && stream.group.name == unreadable.group
            && stream.group.has(peer)
        {
            evacuate(&stream, peer, cx);
        }
    }
}

/// Begins to move the next consumers whose only replica is on `peer`.
fn evacuate(stream: &StreamAssignment, peer: PeerId, cx: &mut LeaderContext<'_>) {
    let sound = destinations(&stream.group, peer, cx.facts);
    let planned = cx.planned().stream(stream.account(), stream.name());
    if sound.is_empty() {
        return;
    }
    let Some(planned) = planned else { return };

    let hosted = || planned.consumers.values().filter(|it| it.group.has(peer));
    let moving = hosted().filter(|it| it.group.desired.is_some()).count();
    let stranded = hosted().filter(|it| {
        !it.group.is_replicated() && !is_watcher_on(peer, it) && it.consumer.unsupported().is_none()
    });
    let next = stranded.take(MAX_EVACUATING.saturating_sub(moving));
    let names: Vec<String> = next.map(|it| it.name.clone()).collect();

    for name in names {
        let Ok(old) = cx.planned_consumer(stream.account(), stream.name(), &name) else {
            continue;
        };
        let group = cx.plan_without_loads(|planner| {
            planner.replace_consumer_peer(stream, &old, peer, Departure::Evacuate)
        });
        // The planner may choose a Go server, which is not a valid destination. In that case, the
        // next tick tries again.
        if let Ok(group) = group
            && group.target(1).iter().all(|it| sound.contains(it))
        {
            propose_consumer_change(ConsumerAssignment { group, ..old }, cx);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::operator::payloads;
    use crate::shard::tests::script::{SECOND, merged, numbers};
    use crate::shard::tests::test_cluster::TestCluster;
    use jetstream_api::types::StreamSequence;
    use jetstream_store::Store;
    use serde_json::{Value, json};

    /// Creates a consumer of `S` with one replica, on the first server.
    fn add_on_first(cluster: &mut TestCluster, name: &str, config: Value) {
        let usual =
            json!({ "name": name, "num_replicas": 1, "inactive_threshold": 3_600 * SECOND });
        let config = merged(usual, config);
        for _ in 0..50 {
            cluster.add_consumer(config.clone());
            if cluster.leader(&format!("S.{name}")) == 0 {
                return;
            }
            cluster.api(0, &format!("CONSUMER.DELETE.S.{name}"), "");
        }
        panic!("{name} is never placed on the first server");
    }

    /// Makes the block of a stream unreadable on a server, and lets the replica notice that.
    fn break_block(cluster: &mut TestCluster, server: usize, stream: &str) {
        cluster.synced_disk(server).deny(format!("/js/A/streams/{stream}/msgs/1.blk"));
        let read = |store: &mut dyn Store| {
            assert!(store.scrub(StreamSequence::ZERO).is_err());
            None
        };
        let has_job = cluster.inside(server, stream, |_, cx| {
            let id = cx.engine.hosted("A", stream).expect("a replica");
            cx.with_stream(id, |it, cx| it.spawn_job(read, cx))
        });
        assert_eq!(has_job, Some(true));
    }

    /// Regression test: only watchers and replicated consumers moved away. The other consumers
    /// stalled.
    #[test]
    #[ignore = "long"]
    fn each_kind_of_unreplicated_consumer_moves_off_an_unreadable_replica_with_its_state() {
        let kinds = [
            ("ephemeral", json!({})),
            ("durable", json!({ "durable_name": "durable" })),
            ("memory", json!({ "mem_storage": true })),
            ("filtered", json!({ "filter_subject": "s.a" })),
        ];
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.fill(0..6);
        for (name, config) in &kinds {
            add_on_first(&mut cluster, name, config.clone());
            assert_eq!(cluster.consume(name, 2), numbers(0..2), "{name}");
        }
        cluster.seconds(130);

        break_block(&mut cluster, 0, "S");
        cluster.seconds(30);
        for (name, _) in kinds {
            let peers = cluster.peers(&format!("S.{name}"));
            assert!(peers == [1] || peers == [2], "{name}: {peers:?}\n{}", cluster.log());
            assert_eq!(cluster.consume(name, 9), numbers(2..6), "{name}");
        }
    }

    /// Regression test: one bad block impaired its whole server, so that no server was left for a
    /// watcher.
    #[test]
    fn bad_block_in_one_stream_does_not_move_the_watchers_of_another_stream() {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.add_stream(json!({ "name": "T" }));
        cluster.fill(0..6);
        cluster.send("T", "", "other");
        add_on_first(&mut cluster, "w", json!({ "ack_policy": "none" }));
        cluster.seconds(130);

        break_block(&mut cluster, 0, "T");
        cluster.seconds(10);
        assert_eq!(cluster.peers("S.w"), [0]);

        for (server, stream) in [(1, "T"), (2, "T"), (0, "S")] {
            break_block(&mut cluster, server, stream);
            cluster.seconds(10);
        }
        assert_ne!(cluster.peers("S.w"), [0]);
        assert_eq!(payloads(&cluster.fetch("w", 9)), numbers(0..6));
    }
}
