//! Replicas leave slow work on their stores to jobs, and still agree. [`TestCluster`] itself checks
//! that no shard of a healthy server waits for a sync.

use super::operator::assert_has;
use super::script::{error_code, header, numbers, text};
use super::test_cluster::TestCluster;
use serde_json::json;
use std::time::Duration;

/// The header lines of a batch's message.
fn in_batch(number: usize, last: usize, lines: &str) -> String {
    let commit = if number == last { "\r\nNats-Batch-Commit: 1" } else { "" };
    format!("Nats-Batch-Id: b\r\nNats-Batch-Sequence: {number}{commit}{lines}")
}

/// Regression test: a large stream's roll-up waited for the end of the replica's turn. The messages
/// applied until then displaced old messages, and their number differed between replicas.
#[test]
#[ignore = "long"]
fn messages_after_a_rollup_can_use_the_space_freed_by_the_rollup() {
    for (storage, is_batch) in [("file", false), ("memory", false), ("file", true)] {
        let mut cluster = TestCluster::with_stream(json!({
            "storage": storage, "max_msgs": 1_200, "allow_rollup_hdrs": true, "allow_atomic": true,
        }));
        cluster.fill(0..1_000);
        cluster.send_all(&[("s.key", "", "old"); 200]);
        let lines = |number, lines: &str| match is_batch {
            true => in_batch(number, 21, &format!("\r\n{lines}")),
            false => lines.to_owned(),
        };
        let (rollup, rest): (_, Vec<_>) =
            (lines(1, "Nats-Rollup: sub"), (2..=21).map(|n| lines(n, "A: b")).collect());
        let mut messages = vec![("s.key", &*rollup, "new")];
        messages.extend(rest.iter().map(|lines| ("s.a", &**lines, "behind")));
        assert!(cluster.send_all(&messages).iter().all(|response| error_code(response) == 0));
        assert_eq!(cluster.extent("S"), [1_020, 2, 1_221], "{storage}, in a batch: {is_batch}");
    }
}

#[test]
fn rollup_in_a_small_full_bucket_does_not_sync_on_the_shard_thread() {
    let mut cluster =
        TestCluster::with_stream(json!({ "max_msgs_per_subject": 3, "allow_rollup_hdrs": true }));
    cluster.fill(0..5);
    assert_has!(cluster.send("s.a", "Nats-Rollup: sub", "new"), { "seq": 6 });
    assert_eq!((cluster.content("S"), cluster.syncs_in_steps), (vec!["new".to_owned()], 0));
}

/// If each rollup needed a background job, the last acknowledgement would have to wait for all
/// those jobs in turn.
#[test]
#[ignore = "long"]
fn small_rollups_in_a_large_stream_need_no_background_job() {
    const JOB_TIME: Duration = Duration::from_millis(20);
    let mut cluster = TestCluster::with_stream(json!({ "allow_rollup_hdrs": true }));
    cluster.fill(0..1_100);
    let leader = cluster.leader_of("S");
    cluster.transit().job_time = [0, 1, 2].map(|server| (server, JOB_TIME)).into();
    let inbox = cluster.subscribe(leader, "answer");
    for _ in 0..100 {
        cluster.publish(leader, "s.key", "answer", &header("Nats-Rollup: sub"), "new");
    }
    cluster.run_for(20 * JOB_TIME);
    assert_eq!(cluster.take(inbox).len(), 100);
    cluster.transit().job_time.clear();
    assert_eq!(cluster.extent("S"), [1_101, 1, 1_200]);
}

/// During replay, a message that the per-subject limit has removed appears to be missing. The
/// replica then truncates its store, and stores all messages from that point again.
#[test]
#[ignore = "long"]
fn replica_is_truncated_for_log_replay_without_a_sync_on_the_shard_thread() {
    for is_batch in [false, true] {
        let mut cluster =
            TestCluster::with_stream(json!({ "max_msgs_per_subject": 2, "allow_atomic": true }));
        let lines: Vec<_> =
            (1..=5).map(|n| if is_batch { in_batch(n, 5, "") } else { String::new() }).collect();
        let (subjects, bodies) = (["s.b", "s.a", "s.a", "s.a", "s.a"], numbers(0..5));
        let messages: Vec<_> = (0..5).map(|n| (subjects[n], &*lines[n], &*bodies[n])).collect();
        cluster.send_all(&messages);
        let follower = cluster.followers("S")[0];
        let member = cluster.member(follower);
        let id = member.engine().hosted("A", "S").expect("a replica");
        member.engine_mut().replica(id).expect("a replica").sync().expect("synced");
        cluster.kill(follower, false);
        cluster.start(follower);
        assert_eq!(cluster.content("S"), ["0", "3", "4"]);
        let member = cluster.running(follower);
        let replica = member
            .engine()
            .hosted("A", "S")
            .and_then(|id| member.engine().stream(id))
            .expect("a replica");
        assert!(replica.removed_bytes() > 0, "nothing was truncated");
        assert_eq!(cluster.syncs_in_steps, 0, "in a batch: {is_batch}");
    }
}

#[test]
#[ignore = "long"]
fn a_large_batch_is_stored_in_parts_but_becomes_visible_atomically() {
    let mut cluster = TestCluster::with_stream(json!({ "allow_atomic": true }));
    let inbox = cluster.subscribe(0, "watch");
    cluster.add_consumer(json!({ "deliver_subject": "watch", "ack_policy": "none" }));
    let (leader, body) = (cluster.leader_of("S"), "x".repeat(60_000));
    for number in 1..=600 {
        cluster.publish(
            leader,
            "s.a",
            "",
            &header(&in_batch(number, 600, "")),
            &body[..number * 100],
        );
    }
    let stored = |cluster: &TestCluster| {
        let member = cluster.running(leader);
        let stream = member
            .engine()
            .hosted("A", "S")
            .and_then(|id| member.engine().stream(id))
            .expect("a replica");
        (stream.last_sequence().get(), stream.committed_sequence().get())
    };
    cluster.settle_until(|cluster| stored(cluster).0 > 0);
    let (last, visible) = stored(&cluster);
    assert!((1..600).contains(&last) && visible == 0, "{last} stored, {visible} visible");
    cluster.run_for(Duration::from_secs(1));
    assert_eq!((cluster.extent("S"), cluster.take(inbox).len()), (vec![600, 1, 600], 600));
}

#[test]
#[ignore = "long"]
fn all_publishes_are_acknowledged_during_a_scale_up_with_slow_syncs() {
    let mut cluster = TestCluster::with_stream(json!({ "num_replicas": 1 }));
    let leader = cluster.leader_of("S");
    cluster.transit().job_time = [(leader, Duration::from_millis(20))].into();
    let inbox = cluster.subscribe(leader, "answer");
    cluster.begin_edit(json!({ "num_replicas": 3 }));
    for _ in 0..200 {
        cluster.publish(leader, "s.a", "answer", "", "x");
        cluster.run_for(Duration::from_millis(5));
    }
    assert!(cluster.raft_of(leader, "S").is_some(), "the stream has no log yet");
    cluster.converge();
    let responses = cluster.take(inbox);
    assert!(responses.iter().all(|response| !text(&response.payload).contains("error")));
    assert_eq!((responses.len(), cluster.content("S").len()), (200, 200));
}
