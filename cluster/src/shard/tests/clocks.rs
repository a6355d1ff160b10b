//! Streams and consumers while wall clocks are changed. Their logs and snapshots carry the times of
//! the leader's clock.

use super::script::{SECOND, merged, numbers, text};
use super::test_cluster::TestCluster;
use crate::entries::stream::StreamOp;
use cluster_raft::types::EntryKind;
use jetstream_api::problem::Kind;
use jetstream_stream::ReplicatedMessage;
use jetstream_util::clock::{ClockCorrection, distance};
use jetstream_util::time::{Now, Timestamp};
use serde_json::json;
use std::time::Duration;

/// Message 0 is unacknowledged, with an ack wait of 30 s. Message 1 has a NAK with a delay of 100
/// s.
fn with_pending_messages(replicas: usize) -> TestCluster {
    let mut cluster = TestCluster::with_stream(json!({ "num_replicas": replicas }));
    cluster.add_consumer(json!({ "ack_wait": 30 * SECOND }));
    cluster.fill(0..2);
    let messages = cluster.fetch("c", 2);
    cluster.ask(0, &text(&messages[1].reply), "-NAK 100s").expect("a confirmation");
    cluster.seconds(1);
    cluster
}

/// Sets the clocks of all servers. Running servers notice the change.
fn set_clocks(cluster: &mut TestCluster, seconds: i64) {
    cluster.set_clocks(Timestamp::from_nanos(cluster.now.nanos() + seconds * SECOND));
}

/// Asserts that the ack wait and the NAK delay keep their lengths. At most 20 s may have passed
/// since the deliveries.
#[track_caller]
fn assert_waits_keep_their_length(cluster: &mut TestCluster) {
    assert!(cluster.consume("c", 2).is_empty(), "before the ack wait has ended");
    cluster.seconds(35);
    assert_eq!(cluster.consume("c", 2), ["0"], "after the ack wait");
    cluster.seconds(70);
    assert_eq!(cluster.consume("c", 2), ["1"], "after the delay");
}

/// Regression test: only the leader shifted the times of pending messages. Its successor waited
/// until the clock had reached the old time again.
#[test]
#[ignore = "long"]
fn a_new_leader_redelivers_in_time_after_the_clocks_were_set() {
    for seconds in [-1_200, 1_200] {
        let mut cluster = with_pending_messages(3);
        set_clocks(&mut cluster, seconds);
        cluster.step_down("S.c");
        assert_waits_keep_their_length(&mut cluster);
    }
}

/// The servers restart with their clocks set back, so their entries and snapshots have times in the
/// future. A follower whose clock is behind its leader's clock sees the same.
#[test]
#[ignore = "long"]
fn logs_and_snapshots_written_with_a_fast_clock_delay_no_redelivery() {
    for has_snapshot in [false, true] {
        let mut cluster = with_pending_messages(3);
        if has_snapshot {
            cluster.compact_logs();
        }
        (0..3).for_each(|server| cluster.kill(server, false));
        set_clocks(&mut cluster, -1_200);
        (0..3).for_each(|server| cluster.start(server));
        cluster.seconds(12);
        assert_waits_keep_their_length(&mut cluster);
    }
}

/// Regression test: correcting the clock also shifted the times from `o.dat`, which had been right.
#[test]
#[ignore = "long"]
fn a_start_with_a_clock_that_is_behind_delays_no_redelivery() {
    for (replicas, is_corrected) in [(1, false), (1, true), (3, true)] {
        let mut cluster = with_pending_messages(replicas);
        (0..3).for_each(|server| cluster.kill(server, false));
        set_clocks(&mut cluster, -1_200);
        (0..3).for_each(|server| cluster.start(server));
        cluster.seconds(12);
        if is_corrected {
            set_clocks(&mut cluster, 1_200);
        }
        assert_waits_keep_their_length(&mut cluster);
    }
}

#[test]
#[ignore = "long"]
fn a_follower_whose_clock_is_past_max_age_keeps_its_messages() {
    for storage in ["file", "memory"] {
        let mut cluster =
            TestCluster::with_stream(json!({ "storage": storage, "max_age": 3_600 * SECOND }));
        cluster.fill(0..10);
        cluster.take_down(2);
        cluster.clocks_ahead.insert(2, Duration::from_secs(7_200));
        cluster.start(2);
        cluster.seconds(30);
        assert_eq!(cluster.content("S"), numbers(0..10), "{storage}");
    }
}

/// Restarts a server with a clock that is `seconds` ahead.
fn restart_ahead(cluster: &mut TestCluster, server: usize, seconds: u64) {
    cluster.take_down(server);
    cluster.clocks_ahead.insert(server, Duration::from_secs(seconds));
    cluster.start(server);
    cluster.seconds(30);
}

/// The simulated servers do not correct their clocks, so only the limit for expiry protects the
/// messages.
#[test]
#[ignore = "long"]
fn a_server_whose_clock_is_far_ahead_expires_nothing_early() {
    for (storage, replicas) in [("file", 3), ("memory", 3), ("file", 1)] {
        for (limit, ttl) in
            [(json!({ "max_age": 100 * SECOND }), ""), (json!({}), "Nats-TTL: 100s")]
        {
            let tag = if replicas == 1 { "s2" } else { "C" };
            let config = json!({
                "storage": storage, "num_replicas": replicas, "allow_msg_ttl": true,
                "placement": { "tags": [tag] },
            });
            let mut cluster = TestCluster::with_stream(merged(config, limit));
            cluster.send("s.a", ttl, "0");
            restart_ahead(&mut cluster, 2, 7_200);
            cluster.hand_over("S", 2);
            cluster.seconds(10);
            assert_eq!(cluster.content("S"), ["0"], "{storage}, R{replicas}, {ttl}");
            assert!(cluster.log().contains("The clock of s2 is 7200s ahead of most servers"));

            cluster.seconds(70);
            assert_eq!(cluster.content("S"), numbers(0..0), "{storage}, R{replicas}, {ttl}");
        }
    }
}

#[test]
#[ignore = "long"]
fn a_server_that_starts_alone_expires_only_what_is_older_than_its_uptime() {
    let mut cluster = TestCluster::with_stream(json!({
        "num_replicas": 1, "max_age": 200 * SECOND, "placement": { "tags": ["s2"] },
    }));
    cluster.fill(0..1);
    (0..2).for_each(|server| cluster.take_down(server));
    restart_ahead(&mut cluster, 2, 7_200);
    cluster.seconds(30);
    assert_eq!(cluster.content("S"), ["0"]);
    cluster.seconds(150);
    assert_eq!(cluster.content("S"), numbers(0..0));
}

#[test]
#[ignore = "long"]
fn a_server_learns_the_time_of_the_majority_from_a_peer_while_the_third_is_down() {
    let mut cluster = TestCluster::new(3);
    cluster.seconds(30);
    cluster.take_down(1);
    restart_ahead(&mut cluster, 2, 7_200);

    let correction = ClockCorrection::default();
    let shown = Now::from_wall(cluster.now).saturating_add(Duration::from_secs(7_200));
    cluster.drive_all(2, |shard, _, _| shard.share_time(&correction, shown));
    let error = distance(correction.apply(shown).wall, cluster.now);
    assert!(error < Duration::from_secs(1), "{error:?}");
}

#[test]
#[ignore = "long"]
fn two_servers_whose_clocks_differ_expire_by_the_earlier_clock() {
    let mut cluster = TestCluster::new(2);
    cluster.add_stream(json!({ "num_replicas": 2, "max_age": 100 * SECOND }));
    cluster.fill(0..1);
    restart_ahead(&mut cluster, 1, 7_200);
    cluster.hand_over("S", 1);
    cluster.seconds(10);
    assert_eq!(cluster.content("S"), ["0"]);
    cluster.seconds(70);
    assert_eq!(cluster.content("S"), numbers(0..0));
}

#[test]
#[ignore = "long"]
fn message_ttls_expire_by_the_leaders_clock() {
    for storage in ["file", "memory"] {
        for metadata in [json!({}), json!({ "read_consistency": "strong" })] {
            let config = json!({ "storage": storage, "allow_msg_ttl": true, "metadata": metadata });
            let mut cluster = TestCluster::with_stream(config);
            cluster.send("s.a", "Nats-TTL: 1h", "0");
            cluster.send("s.a", "Nats-TTL: 5s", "ends while the follower is down");
            restart_ahead(&mut cluster, 2, 7_200);
            cluster.send("s.a", "Nats-TTL: 20s", "1");
            assert_eq!(cluster.content("S"), numbers(0..2), "{storage}");
            cluster.seconds(20);
            assert_eq!(cluster.content("S"), numbers(0..1), "{storage}");
        }
    }
}

#[test]
#[ignore = "long"]
fn follower_with_a_fast_clock_does_not_expire_a_message_proposed_by_a_go_server() {
    let mut cluster = TestCluster::with_stream(json!({ "max_age": 3_600 * SECOND }));
    restart_ahead(&mut cluster, 2, 7_200);
    let message = ReplicatedMessage {
        timestamp: cluster.now,
        subject: "s.a".into(),
        payload: "0".into(),
        ..ReplicatedMessage::default()
    };
    let entry = StreamOp::Message(message).encode().expect("short");
    cluster.forge("S", EntryKind::Normal, vec![entry]);
    assert_eq!(cluster.content("S"), ["0"]);
}

#[test]
fn a_follower_that_missed_the_update_enabling_ttls_still_expires_messages() {
    for storage in ["file", "memory"] {
        let mut cluster = TestCluster::with_stream(json!({ "storage": storage }));
        cluster.hand_over("", 0);
        cluster.hand_over("S", 0);
        cluster.drop_messages("_meta_", Some(2));
        cluster.update("S", json!({ "allow_msg_ttl": true }));
        assert_eq!(cluster.send("s.a", "Nats-TTL: 1s", "0")["seq"], 1);
        cluster.seconds(2);
        assert!(cluster.content("S").is_empty(), "{storage}");
    }
}

#[test]
#[ignore = "long"]
fn a_wiped_stream_is_reported_as_emptied_even_if_its_server_restarts_with_a_clock_behind() {
    for (are_all_behind, are_statistics_late) in [(true, false), (false, false), (false, true)] {
        let mut cluster = TestCluster::new(3);
        (0..3).for_each(|server| restart_ahead(&mut cluster, server, 3_600));
        cluster.add_stream(json!({ "num_replicas": 1 }));
        cluster.fill(0..1);
        cluster.seconds(10);
        let host = cluster.leader_of("S");
        for other in (0..3).filter(|server| are_all_behind && *server != host) {
            restart_ahead(&mut cluster, other, 0);
        }

        cluster.wipe(host);
        cluster.clocks_ahead.remove(&host);
        cluster.seconds(12);
        if are_statistics_late {
            cluster.drop_messages(".STATSZ", Some(host));
        }
        cluster.start(host);
        cluster.seconds(3);
        cluster.drop_nothing();
        cluster.seconds(20);
        assert!(cluster.findings(host).contains(&Kind::StreamEmptied), "{}", cluster.log());
    }
}

#[test]
#[ignore = "long"]
fn future_timestamps_are_reported_as_a_problem_until_the_clock_reaches_them() {
    let is_reported = |cluster: &mut TestCluster| {
        (0..3).any(|server| cluster.findings(server).contains(&Kind::TimestampsAhead))
    };
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.fill(0..1);
    assert!(!is_reported(&mut cluster));
    set_clocks(&mut cluster, -60);
    assert!(is_reported(&mut cluster));
    cluster.step_down("S");
    cluster.fill(1..2);
    assert!(is_reported(&mut cluster), "by the next leader");
    cluster.seconds(60);
    assert!(!is_reported(&mut cluster));
}

/// The clock of the meta leader is 5 s ahead of that of the first server, which leads the stream.
fn with_meta_leader_ahead(stream: serde_json::Value) -> TestCluster {
    let mut cluster = TestCluster::new(3);
    restart_ahead(&mut cluster, 2, 5);
    cluster.hand_over("", 2);
    cluster.add_stream(stream);
    cluster.hand_over("S", 0);
    cluster
}

/// Regression test: the first messages appeared to be older than the consumer.
#[test]
#[ignore = "long"]
fn a_memory_consumer_keeps_its_backlog_although_the_meta_leaders_clock_is_ahead() {
    for (replicas, tag, policy) in [(1, "s0", "new"), (1, "s0", "last"), (3, "C", "new")] {
        let mut cluster = with_meta_leader_ahead(json!({
            "num_replicas": replicas, "retention": "interest", "placement": { "tags": [tag] },
        }));
        cluster.add_consumer(json!({ "mem_storage": true, "deliver_policy": policy }));
        cluster.fill(0..2);
        cluster.seconds(10);
        cluster.fill(2..4);
        cluster.restart_all(false);
        assert_eq!(cluster.content("S"), numbers(0..4), "R{replicas}, {policy}");
        cluster.leading("S.c");
        assert_eq!(cluster.consume("c", 4), numbers(0..4), "R{replicas}, {policy}");
    }
}

#[test]
#[ignore = "long"]
fn consumer_that_loses_its_only_replica_misses_no_messages_despite_clock_skew() {
    let mut cluster = with_meta_leader_ahead(json!({}));
    cluster.fill(0..2);
    cluster.seconds(10);
    cluster.add_consumer(json!({ "num_replicas": 1, "deliver_policy": "new" }));
    cluster.fill(2..4);

    let host = cluster.leader("S.c");
    cluster.call_ok("CONSUMER.PEER.REMOVE.S.c", json!({ "peer": format!("s{host}") }));
    cluster.seconds(20);
    assert_eq!(cluster.consume("c", 9), numbers(2..4));
}
