use crate::entries::stream::StreamOp;
use crate::shard::tests::script::header;
use crate::shard::tests::test_cluster::TestCluster;
use bytes::Bytes;
use cluster_raft::types::EntryKind;
use jetstream_util::time::Now;

use jetstream_stream::{BatchPosition, ReplicatedMessage};
use serde_json::json;
use std::time::Duration;

/// Commits entries whose operations are written as `m` (a message), `a2` (the second message of
/// batch `a`) or `a2!` (which commits the batch), separated by spaces. Each payload is that
/// text, followed by `padding` dots.
fn forge(cluster: &mut TestCluster, entries: &[&str], padding: usize) {
    let mut after = cluster.extent("S")[2];
    for entry in entries {
        let mut operation = |name: &str| {
            let payload = format!("{name}{}", ".".repeat(padding)).into();
            let message = ReplicatedMessage {
                after,
                timestamp: cluster.now,
                subject: "s.a".into(),
                payload,
                ..ReplicatedMessage::default()
            };
            after += 1;
            let Some(sequence) = name.get(1..2).and_then(|digit| digit.parse().ok()) else {
                return StreamOp::Message(message);
            };
            let id = Bytes::copy_from_slice(&name.as_bytes()[..1]);
            StreamOp::Batched(BatchPosition { id, sequence, commits: name.ends_with('!') }, message)
        };
        let operations =
            entry.split(' ').map(|name| operation(name).encode().expect("short")).collect();
        cluster.forge("S", EntryKind::Normal, operations);
    }
}

fn names(cluster: &mut TestCluster) -> String {
    cluster
        .content("S")
        .iter()
        .map(|payload| payload.trim_end_matches('.'))
        .collect::<Vec<_>>()
        .join(" ")
}

/// Regression test: the replica continued with the next entry, and kept the rolled-up messages
/// permanently.
#[test]
fn a_rollup_that_fails_temporarily_is_retried() {
    let mut cluster =
        TestCluster::with_stream(json!({ "max_msgs_per_subject": 5, "allow_rollup_hdrs": true }));
    cluster.fill(0..5);
    // Lower the limit first. The messages that this removes get no tombstones, which forces the
    // roll-up to run as a job that syncs the store.
    cluster.edit("S", json!({ "max_msgs_per_subject": 3 }));
    let (leader, follower) = (cluster.leader_of("S"), cluster.followers("S")[0]);
    let id = cluster.running(follower).engine().hosted("A", "S").expect("a replica");
    cluster.transit().job_time = [(follower, Duration::from_millis(50))].into();
    cluster.publish(leader, "s.a", "", &header("Nats-Rollup: sub"), "new");
    cluster.wait_until("the roll-up's task", |cluster| {
        !cluster.running(follower).engine().can_apply(id)
    });
    cluster.disk(follower).fill_up();
    cluster.disk(follower).set_descriptors(Some(0));
    cluster.wait_until("its failure", |cluster| cluster.log().contains("failed to store"));
    cluster.disk(follower).set_capacity(None);
    cluster.disk(follower).set_descriptors(None);
    cluster.send("s.b", "", "later");
    cluster.seconds(5);
    assert_eq!(cluster.content("S"), ["new", "later"]);
}

#[test]
#[ignore = "long"]
fn replicas_store_only_complete_batches_however_they_are_split_across_entries() {
    for (n, (entries, expected)) in [
        (&["a1 a2!"][..], "a1 a2!"),
        (&["m a1 a2! m"], "m a1 a2! m"),
        (&["a1", "a2", "a3!"], "a1 a2 a3!"),
        (&["m a1", "a2", "a3! m"], "m a1 a2 a3! m"),
        (&["m a1", "a2", "m"], "m m"),
        (&["a2 a3!"], ""),
        (&["a1 a3!"], ""),
        (&["a1 a2"], ""),
        (&["a1 b1"], ""),
        (&["a1 b1!"], "b1!"),
        (&["a1 b1 b2!"], "b1 b2!"),
        (&["a1 a1 a2!"], "a1 a2!"),
        (&["a1", "a2 a3! b1", "b2"], "a1 a2 a3!"),
    ]
    .into_iter()
    .enumerate()
    {
        let mut cluster = TestCluster::with_stream(json!({ "allow_atomic": true }));
        // Long messages are compressed.
        forge(&mut cluster, entries, n % 2 * 20_000);
        cluster.step_down("S");
        let sequence = cluster.send("s.a", "", "next")["seq"].take();
        let expected = format!("{expected} next");
        assert_eq!(sequence, expected.split_whitespace().count(), "{entries:?}");
        for _ in 0..2 {
            assert_eq!(names(&mut cluster), expected.trim(), "{entries:?}");
            cluster.restart_all(n % 3 == 0);
        }
    }
}

#[test]
#[ignore = "long"]
fn replica_restarted_in_the_middle_of_a_batch_stores_the_whole_batch() {
    for is_half_stored in [false, true] {
        let mut cluster = TestCluster::with_stream(json!({ "allow_atomic": true }));
        cluster.fill(0..1);
        let follower = cluster.followers("S")[0];
        forge(&mut cluster, &["a1", "a2"], 0);
        cluster.seconds(2);
        if !is_half_stored {
            cluster.stop(follower);
        }
        let end = ReplicatedMessage {
            after: 3,
            timestamp: cluster.now,
            subject: "s.a".into(),
            payload: "a3!".into(),
            ..ReplicatedMessage::default()
        };
        let end =
            StreamOp::Batched(BatchPosition { id: "a".into(), sequence: 3, commits: true }, end);
        cluster.forge("S", EntryKind::Normal, vec![end.encode().expect("short")]);
        if is_half_stored {
            cluster.seconds(2);
            let (now, member) = (cluster.now, cluster.member(follower));
            let replica = member
                .engine()
                .hosted("A", "S")
                .and_then(|id| member.engine_mut().replica(id))
                .expect("a replica");
            replica
                .store()
                .with(|store| store.truncate(2.into(), Now::from_wall(now)))
                .expect("cut");
            replica.sync().expect("synced");
            cluster.kill(follower, false);
        }
        cluster.start(follower);
        assert_eq!(names(&mut cluster), "0 a1 a2 a3!");
    }
}

#[test]
#[ignore = "long"]
fn gap_entry_skips_only_sequences_above_the_last_sequence() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.fill(0..1);
    for (first, count, last) in
        [(2, 999, 1_000), (100, 401, 1_000), (1_001, 1_000, 2_000), (1_501, 1_000, 2_500)]
    {
        cluster.forge(
            "S",
            EntryKind::Normal,
            vec![StreamOp::Gap { first, count }.encode().expect("short")],
        );
        assert_eq!(cluster.extent("S"), [1, 1, last]);
    }
}
