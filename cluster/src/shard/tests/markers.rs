//! Message TTLs and subject delete markers. Only the leader decides that a message has expired.

use super::script::{SECOND, error_code, header, merged};
use super::test_cluster::{Profile, TestCluster};
use serde_json::{Value, json};
use std::time::Duration;

const MARKER: &str = "Nats-Marker-Reason: MaxAge";

/// Runs a test with a stream in files and a stream in memory, whose markers have a TTL of
/// `seconds`.
fn with_markers(seconds: i64, config: &Value, test: impl Fn(&mut TestCluster)) {
    for storage in ["file", "memory"] {
        let usual = json!({ "storage": storage, "allow_msg_ttl": true, "subject_delete_marker_ttl": seconds * SECOND });
        test(&mut TestCluster::with_stream(merged(usual, config.clone())));
    }
}

fn stored(cluster: &TestCluster, server: usize) -> u64 {
    let member = cluster.running(server);
    member
        .engine()
        .hosted("A", "S")
        .and_then(|id| member.engine().stream(id).map(|it| it.state()))
        .expect("a replica")
        .messages
}

#[test]
#[ignore = "long"]
fn a_replica_without_a_leader_expires_no_message() {
    for (config, lines) in [
        (json!({ "max_age": 8 * SECOND }), ""),
        (json!({ "max_msgs_per_subject": 1 }), "Nats-TTL: 8s"),
    ] {
        with_markers(3_600, &config, |cluster| {
            cluster.send("s.a", lines, "0");
            let away = cluster.followers("S")[0];
            cluster.cut_off(away, true);
            cluster.seconds(9);
            assert_eq!(stored(cluster, away), 1);
            assert!(cluster.header_of("S", 2).contains(MARKER));
            cluster.cut_off(away, false);
            cluster.converge();
            assert!(cluster.extent("S")[1] >= 2);
        });
    }
}

#[test]
fn a_restarted_replica_expires_no_message() {
    let mut cluster = TestCluster::with_stream(
        json!({ "max_age": 3 * SECOND, "subject_delete_marker_ttl": SECOND }),
    );
    cluster.fill(0..1);
    (0..3).for_each(|server| cluster.stop(server));
    cluster.seconds(5);
    cluster.start(0);
    cluster.seconds(8);
    assert_eq!(stored(&cluster, 0), 1);
}

#[test]
#[ignore = "long"]
fn expiry_is_proposed_once_and_leaves_one_marker_however_slow_the_quorum_is() {
    for lifetimes in [["3s", "4s"], ["4s", "3s"]] {
        with_markers(2, &json!({}), |cluster| {
            let lines = lifetimes.map(|lifetime| format!("Nats-TTL: {lifetime}"));
            cluster.send_all(&[("s.a", &lines[0], "0"), ("s.a", &lines[1], "1")]);
            let leader = cluster.leading("S");
            let last = |cluster: &TestCluster| {
                let group = cluster.group_id(leader, "S").expect("a group");
                cluster.cluster_of(leader).groups.raft(group).expect("a member").last().index.0
            };
            let before = last(cluster);
            cluster.mute(&["$NRG.R."]);
            cluster.seconds(4);
            assert!(
                stored(cluster, leader) == 2 && last(cluster) <= before + 2,
                "{} entries",
                last(cluster) - before
            );
            cluster.mute(&[]);
            cluster.seconds(3);
            assert_eq!(cluster.extent("S")[2], 3, "two messages and one marker");
            cluster.seconds(3);
            assert_eq!(cluster.extent("S"), [0, 4, 3]);
        });
    }
}

#[test]
#[ignore = "long"]
fn a_new_leader_writes_no_delete_marker_for_a_subject_that_still_has_a_message() {
    with_markers(1, &json!({ "max_age": 4 * SECOND }), |cluster| {
        cluster.send("s.a", "", "0");
        cluster.send("s.a", "Nats-TTL: never", "1");
        let leader = cluster.leading("S");
        cluster.cut_off(leader, true);
        cluster.seconds(15);
        cluster.cut_off(leader, false);
        assert_eq!(cluster.extent("S"), [1, 2, 2]);
    });
}

#[test]
#[ignore = "long"]
fn a_subject_gets_its_marker_only_when_its_last_message_expires() {
    with_markers(2, &json!({ "max_msgs_per_subject": 3 }), |cluster| {
        // In the second round, the limit removes messages before they expire.
        for (pause, marker) in [(700, 7), (100, 14)] {
            for _ in 0..6 {
                cluster.publish(0, "s.a", "", &header("Nats-TTL: 2s"), "x");
                cluster.run_for(Duration::from_millis(pause));
            }
            cluster.run_for(Duration::from_millis(2_700 - pause));
            assert!(cluster.header_of("S", marker).contains(MARKER));
            cluster.seconds(3);
            assert_eq!(cluster.extent("S"), [0, marker + 1, marker]);
        }
    });
}

#[test]
#[ignore = "long"]
fn a_message_ttl_is_raised_to_the_delete_marker_ttl_unless_max_msgs_per_subject_is_1() {
    for replicas in [1, 3] {
        for (per_subject, lifetime, seconds) in [(0, "Nats-TTL: 6\r", 6), (1, "Nats-TTL: 2s", 2)] {
            with_markers(
                6,
                &json!({ "num_replicas": replicas, "max_msgs_per_subject": per_subject }),
                |cluster| {
                    cluster.send("s.stays", "", "has no time to live");
                    for sequence in [2, 4] {
                        cluster.send("s.a", "Nats-TTL: 2s", "x");
                        assert!(cluster.header_of("S", sequence).contains(lifetime));
                        cluster.seconds(seconds);
                        assert!(cluster.header_of("S", sequence + 1).contains(MARKER));
                    }
                    cluster.seconds(7);
                    assert_eq!(cluster.extent("S"), [1, 1, 5]);
                },
            );
        }
    }
}

#[test]
#[ignore = "long"]
fn a_shorter_max_age_expires_old_messages_immediately() {
    with_markers(
        3_600,
        &json!({ "max_age": 3_600 * SECOND, "duplicate_window": SECOND }),
        |cluster| {
            cluster.fill(0..1);
            cluster.seconds(20);
            cluster.edit("S", json!({ "max_age": 15 * SECOND }));
            assert_eq!(cluster.extent("S"), [1, 2, 2]);
        },
    );
}

#[test]
#[ignore = "long"]
fn a_message_with_a_refused_ttl_uses_up_neither_its_id_nor_a_sequence() {
    for (allows, lifetimes, code) in
        [(false, ["10s", "10s"], 10166), (true, ["soon", "-10s"], 10165)]
    {
        let mut cluster = TestCluster::with_stream(json!({ "allow_msg_ttl": allows }));
        for lifetime in lifetimes {
            assert_eq!(
                error_code(&cluster.send(
                    "s.a",
                    &format!("Nats-Msg-Id: 1\r\nNats-TTL: {lifetime}"),
                    "x"
                )),
                code
            );
        }
        assert_eq!(cluster.send("s.a", "Nats-Msg-Id: 1", "0"), json!({ "stream": "S", "seq": 1 }));
        assert_eq!(cluster.content("S"), ["0"]);
    }
}

/// Writes `s.a`, and keeps that write from being committed until the timers of the next three
/// seconds have run.
fn write_across_the_deadline(cluster: &mut TestCluster, lines: &str) {
    let inbox = cluster.subscribe(0, "ack");
    cluster.mute(&["$NRG.R."]);
    cluster.publish(0, "s.a", "ack", &header(lines), "new");
    cluster.seconds(3);
    cluster.mute(&[]);
    cluster.seconds(3);
    assert_eq!(cluster.take_json(inbox), [json!({ "stream": "S", "seq": 2 })]);
}

#[test]
#[ignore = "long"]
fn delete_marker_does_not_remove_a_newer_write_in_flight() {
    for history in [1, 5] {
        with_markers(3, &json!({ "max_msgs_per_subject": history }), |cluster| {
            cluster.send("s.a", "Nats-TTL: 3s", "old");
            write_across_the_deadline(cluster, "Nats-Expected-Last-Subject-Sequence: 1");
            assert_eq!(cluster.content("S"), ["new"]);
        });
    }
}

#[test]
#[ignore = "long"]
fn a_schedule_that_is_replaced_as_it_falls_due_does_not_fire() {
    with_markers(1, &json!({ "allow_msg_schedules": true }), |cluster| {
        let [soon, late] = [3, 3_600].map(|seconds| {
            let at = cluster.now.saturating_add(Duration::from_secs(seconds));
            format!("Nats-Schedule: @at {at}\r\nNats-Schedule-Target: s.target")
        });
        cluster.send("s.a", &soon, "old");
        write_across_the_deadline(cluster, &late);
        assert_eq!(cluster.content("S"), ["new"]);
    });
}

/// A stream whose transform matches its own output.
fn swapping(replicas: u64) -> Value {
    let swap = json!({ "src": "s.*.*", "dest": "s.{{wildcard(2)}}.{{wildcard(1)}}" });
    json!({ "num_replicas": replicas, "subject_transform": swap })
}

fn expire_beside_the_swapped_subject(cluster: &mut TestCluster) {
    cluster.send("s.b.a", "", "stays");
    cluster.send("s.a.b", "Nats-TTL: 2s", "expires");
    cluster.seconds(10);
    assert_eq!(cluster.content("S"), ["stays"]);
}

#[test]
#[ignore = "long"]
fn the_subject_transform_is_not_applied_again_to_a_delete_marker() {
    for replicas in [1, 3] {
        with_markers(2, &swapping(replicas), |cluster| {
            expire_beside_the_swapped_subject(cluster);
            assert_eq!(cluster.extent("S"), [1, 1, 3]);
        });
    }
}

#[test]
#[ignore = "long"]
fn no_delete_marker_is_written_if_a_go_replica_would_transform_its_subject() {
    let mut profiles = vec![Profile::default(); 3];
    profiles[2].is_like_go = true;
    let mut cluster = TestCluster::of(profiles, Default::default(), 1);
    let markers = json!({ "allow_msg_ttl": true, "subject_delete_marker_ttl": 2 * SECOND });
    cluster.add_stream(merged(swapping(3), markers));
    cluster.hand_over("S", 0);
    cluster.seconds(10);

    expire_beside_the_swapped_subject(&mut cluster);
    assert_eq!(cluster.extent("S"), [1, 1, 2]);
}
