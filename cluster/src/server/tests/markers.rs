//! Times to live and subject delete markers: only the leader decides that a message has expired.

use super::net::Net;
use super::script::{SECOND, error_code, merged};
use serde_json::{Value, json};
use std::time::Duration;

const MARKER: &str = "Nats-Marker-Reason: MaxAge";

/// Runs a test with a stream in files and one in memory, whose markers live so many seconds.
fn with_markers(seconds: i64, config: &Value, test: impl Fn(&mut Net)) {
    for storage in ["file", "memory"] {
        let usual = json!({ "storage": storage, "allow_msg_ttl": true, "subject_delete_marker_ttl": seconds * SECOND });
        test(&mut Net::with_stream(merged(usual, config.clone())));
    }
}

fn stored(net: &Net, server: usize) -> u64 {
    let member = net.running(server);
    member.hosted("A", "S").and_then(|id| member.state_of_stream(id)).expect("a replica").messages
}

#[test]
fn a_replica_without_a_leader_lets_nothing_expire() {
    for (config, lines) in [
        (json!({ "max_age": 8 * SECOND }), ""),
        (json!({ "max_msgs_per_subject": 1 }), "Nats-TTL: 8s"),
    ] {
        with_markers(3_600, &config, |net| {
            net.send("s.a", lines, "0");
            let away = net.followers("S")[0];
            net.cut_off(away, true);
            net.seconds(9);
            assert_eq!(stored(net, away), 1);
            assert!(net.header_of("S", 2).contains(MARKER));
            net.cut_off(away, false);
            net.converge();
            assert!(net.extent("S")[1] >= 2);
        });
    }
}

#[test]
fn a_restarted_replica_lets_nothing_expire() {
    let mut net =
        Net::with_stream(json!({ "max_age": 3 * SECOND, "subject_delete_marker_ttl": SECOND }));
    net.fill(0..1);
    (0..3).for_each(|server| net.stop(server));
    net.seconds(5);
    net.start(0);
    net.seconds(8);
    assert_eq!(stored(&net, 0), 1);
}

#[test]
fn expiry_is_proposed_once_and_leaves_one_marker_however_slow_the_quorum_is() {
    for lifetimes in [["3s", "4s"], ["4s", "3s"]] {
        with_markers(2, &json!({}), |net| {
            let lines = lifetimes.map(|lifetime| format!("Nats-TTL: {lifetime}"));
            net.send_all(&[("s.a", &lines[0], "0"), ("s.a", &lines[1], "1")]);
            let leader = net.leading("S");
            let last = |net: &Net| {
                let group = net.group_id(leader, "S").expect("a group");
                net.cluster_of(leader).groups.raft(group).expect("a member").last().index.0
            };
            let before = last(net);
            net.mute(&["$NRG.R."]);
            net.seconds(4);
            assert!(
                stored(net, leader) == 2 && last(net) <= before + 2,
                "{} entries",
                last(net) - before
            );
            net.mute(&[]);
            net.seconds(3);
            assert_eq!(net.extent("S")[2], 3, "two messages and one marker");
            net.seconds(3);
            assert_eq!(net.extent("S"), [0, 4, 3]);
        });
    }
}

#[test]
fn the_next_leader_leaves_no_marker_on_a_subject_that_has_got_a_message() {
    with_markers(1, &json!({ "max_age": 4 * SECOND }), |net| {
        net.send("s.a", "", "0");
        net.send("s.a", "Nats-TTL: never", "1");
        let leader = net.leading("S");
        net.cut_off(leader, true);
        net.seconds(15);
        net.cut_off(leader, false);
        assert_eq!(net.extent("S"), [1, 2, 2]);
    });
}

#[test]
fn a_subject_gets_its_marker_only_when_its_last_message_expires() {
    with_markers(2, &json!({ "max_msgs_per_subject": 3 }), |net| {
        // The second time the limit removes messages before they expire.
        for (pause, marker) in [(700, 7), (100, 14)] {
            for _ in 0..6 {
                net.publish(0, "s.a", "", &super::script::header("Nats-TTL: 2s"), "x");
                net.run_for(Duration::from_millis(pause));
            }
            net.run_for(Duration::from_millis(2_700 - pause));
            assert!(net.header_of("S", marker).contains(MARKER));
            net.seconds(3);
            assert_eq!(net.extent("S"), [0, marker + 1, marker]);
        }
    });
}

#[test]
fn the_life_of_markers_is_the_least_time_to_live_unless_a_subject_keeps_one_message() {
    for replicas in [1, 3] {
        for (per_subject, lifetime, seconds) in [(0, "Nats-TTL: 6\r", 6), (1, "Nats-TTL: 2s", 2)] {
            with_markers(
                6,
                &json!({ "num_replicas": replicas, "max_msgs_per_subject": per_subject }),
                |net| {
                    net.send("s.stays", "", "has no time to live");
                    for sequence in [2, 4] {
                        net.send("s.a", "Nats-TTL: 2s", "x");
                        assert!(net.header_of("S", sequence).contains(lifetime));
                        net.seconds(seconds);
                        assert!(net.header_of("S", sequence + 1).contains(MARKER));
                    }
                    net.seconds(7);
                    assert_eq!(net.extent("S"), [1, 1, 5]);
                },
            );
        }
    }
}

#[test]
fn a_shorter_age_expires_old_messages_at_once() {
    with_markers(3_600, &json!({ "max_age": 3_600 * SECOND, "duplicate_window": SECOND }), |net| {
        net.fill(0..1);
        net.seconds(20);
        net.edit("S", json!({ "max_age": 15 * SECOND }));
        assert_eq!(net.extent("S"), [1, 2, 2]);
    });
}

#[test]
fn a_refused_time_to_live_uses_up_neither_id_nor_sequence() {
    for (allows, lifetimes, code) in
        [(false, ["10s", "10s"], 10166), (true, ["soon", "-10s"], 10165)]
    {
        let mut net = Net::with_stream(json!({ "allow_msg_ttl": allows }));
        for lifetime in lifetimes {
            assert_eq!(
                error_code(&net.send(
                    "s.a",
                    &format!("Nats-Msg-Id: 1\r\nNats-TTL: {lifetime}"),
                    "x"
                )),
                code
            );
        }
        assert_eq!(net.send("s.a", "Nats-Msg-Id: 1", "0"), json!({ "stream": "S", "seq": 1 }));
        assert_eq!(net.content("S"), ["0"]);
    }
}
