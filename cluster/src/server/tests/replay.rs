//! Nothing reads a replica before its replay has ended, and replay gives the same state.

use super::net::Net;
use super::script::{SECOND, merged, numbers, text};
use serde_json::{Value, json};
use std::time::Duration;

fn update(net: &mut Net, fields: Value) -> Value {
    let config = merged(json!({ "name": "S", "subjects": ["s.>"], "num_replicas": 3 }), fields);
    net.api(net.any(), "STREAM.UPDATE.S", &config.to_string())
}

/// Publishes 10 messages under `before` and 5 under `after`, with each kind of crash.
fn check_update(before: &Value, after: &Value, expected: &[String]) {
    for crash in ["one", "all", "power", "one misses the update"] {
        let mut net = Net::with_stream(before.clone());
        let follower = (net.leader_of("S") + 1) % 3;
        if crash == "one misses the update" {
            net.kill(follower, false);
            net.seconds(12);
        }
        net.fill(0..10);
        net.seconds(3);
        update(&mut net, after.clone());
        net.fill(10..15);
        if crash.starts_with("one") {
            net.kill(follower, false);
            net.start(follower);
        } else {
            net.restart_all(crash == "power");
        }
        assert_eq!(net.content("S"), expected, "{after}, {crash}");
    }
}

#[test]
fn raised_limits_bring_no_message_back() {
    for limit in ["max_msgs", "max_msgs_per_subject"] {
        check_update(&json!({ limit: 3 }), &json!({ limit: 100 }), &numbers(7..15));
    }
}

#[test]
fn a_raised_age_brings_no_message_back() {
    let age = |seconds: i64| json!({ "max_age": seconds * SECOND });
    check_update(&age(2), &age(3_600), &numbers(10..15));
}

#[test]
fn a_replica_that_was_down_while_the_age_was_raised_keeps_its_messages() {
    let mut net = Net::with_stream(json!({ "max_age": 30 * SECOND }));
    net.fill(0..10);
    net.stop(2);
    net.seconds(12);
    update(&mut net, json!({}));
    net.seconds(30);
    net.start(2);
    assert_eq!(net.content("S"), numbers(0..10));
}

#[test]
fn a_changed_transform_leaves_earlier_subjects_alone() {
    let to = |dest: &str| json!({ "max_msgs_per_subject": 5, "subject_transform": { "src": "s.>", "dest": dest } });
    check_update(&to("old.>"), &to("new.>"), &numbers(5..15));
}

#[test]
fn a_random_transform_gives_all_replicas_the_same_subject() {
    let transform = json!({ "src": "s.*", "dest": "t.{{random(100)}}" });
    let mut net = Net::with_stream(json!({ "subject_transform": transform }));
    net.fill(0..10);
    assert_eq!(net.content("S"), numbers(0..10));
}

#[test]
fn a_rollup_is_replayed_after_rollups_were_forbidden() {
    let mut net = Net::with_stream(json!({ "allow_rollup_hdrs": true }));
    net.fill(0..3);
    net.send("s.a", "Nats-Rollup: sub", "sum");
    update(&mut net, json!({}));
    net.restart_all(false);
    assert_eq!(net.content("S"), ["sum"]);
}

#[test]
fn a_raised_limit_brings_no_message_back_to_an_unreplicated_stream() {
    let mut net = Net::with_stream(json!({ "num_replicas": 1, "max_msgs": 3 }));
    net.fill(0..10);
    update(&mut net, json!({ "num_replicas": 1 }));
    net.restart_all(false);
    assert_eq!(net.content("S"), numbers(7..10));
}

#[test]
fn the_reply_to_an_update_shows_the_lowered_limit_enforced() {
    let mut net = Net::with_stream(json!({}));
    net.fill(0..10);
    assert_eq!(update(&mut net, json!({ "max_msgs": 2 }))["state"]["messages"], 2);
    assert_eq!(net.content("S"), numbers(8..10));
}

#[test]
fn a_watcher_gets_no_replaced_value_after_a_restart() {
    let mut net = Net::with_stream(json!({ "max_msgs_per_subject": 2 }));
    (0..5).for_each(|n| net.fill(n..n + 1));
    let inbox = net.subscribe(0, "watch");
    net.add_consumer(json!({
        "deliver_subject": "watch", "deliver_policy": "last_per_subject", "filter_subject": "s.>",
        "ack_policy": "none", "num_replicas": 1, "mem_storage": true,
    }));
    net.restart_all(true);
    let values: Vec<String> = net.take(inbox).iter().map(|it| text(&it.payload)).collect();
    assert_eq!(values, ["4", "4"]);
}

#[test]
fn order_per_key_holds_while_the_stream_is_replayed() {
    for replicas in [1, 3] {
        let mut net = Net::with_stream(json!({}));
        net.add_consumer(json!({
            "num_replicas": replicas, "ack_wait": 600 * SECOND,
            "metadata": { "max_ack_pending_per_subject": "1" },
        }));
        net.fill(0..10);
        let first = net.fetch("c", 10);
        net.run_for(Duration::from_millis(500));
        // The consumer elects its leader first.
        net.mute(&["$NRG.V.S-"]);
        net.restart_all(true);
        net.mute(&[]);
        net.seconds(20);
        assert_eq!(net.fetch("c", 10).len(), 0, "R{replicas}");
        net.ask(0, &text(&first[0].reply), "+ACK").expect("a confirmation");
        assert_eq!(net.consume("c", 10), ["1"]);
    }
}
