//! Nothing reads a replica before its replay has ended, and replay gives the same state.

use super::script::{SECOND, merged, numbers};
use super::test_cluster::TestCluster;
use serde_json::{Value, json};

fn update(cluster: &mut TestCluster, fields: Value) -> Value {
    let config = merged(json!({ "name": "S", "subjects": ["s.>"], "num_replicas": 3 }), fields);
    cluster.api(cluster.any(), "STREAM.UPDATE.S", &config.to_string())
}

/// Publishes 10 messages under `before` and 5 under `after`, with each kind of crash.
fn check_update(before: &Value, after: &Value, expected: &[String]) {
    for crash in ["one", "all", "power", "one misses the update"] {
        let mut cluster = TestCluster::with_stream(before.clone());
        let follower = (cluster.leader_of("S") + 1) % 3;
        if crash == "one misses the update" {
            cluster.kill(follower, false);
            cluster.seconds(12);
        }
        cluster.fill(0..10);
        cluster.seconds(3);
        update(&mut cluster, after.clone());
        cluster.fill(10..15);
        if crash.starts_with("one") {
            cluster.kill(follower, false);
            cluster.start(follower);
        } else {
            cluster.restart_all(crash == "power");
        }
        assert_eq!(cluster.content("S"), expected, "{after}, {crash}");
    }
}

#[test]
#[ignore = "long"]
fn raised_limits_do_not_restore_removed_messages_in_a_replay() {
    for limit in ["max_msgs", "max_msgs_per_subject"] {
        check_update(&json!({ limit: 3 }), &json!({ limit: 100 }), &numbers(7..15));
    }
}

#[test]
#[ignore = "long"]
fn a_raised_max_age_does_not_restore_expired_messages_in_a_replay() {
    let age = |seconds: i64| json!({ "max_age": seconds * SECOND });
    check_update(&age(2), &age(3_600), &numbers(10..15));
}

#[test]
#[ignore = "long"]
fn a_replica_that_was_down_while_max_age_was_raised_keeps_its_messages() {
    let mut cluster = TestCluster::with_stream(json!({ "max_age": 30 * SECOND }));
    cluster.fill(0..10);
    cluster.stop(2);
    cluster.seconds(12);
    update(&mut cluster, json!({}));
    cluster.seconds(30);
    cluster.start(2);
    assert_eq!(cluster.content("S"), numbers(0..10));
}

#[test]
#[ignore = "long"]
fn a_replica_that_is_unaware_of_a_raised_max_age_keeps_its_messages() {
    for (storage, fault) in [
        ("file", "cut off"),
        ("memory", "cut off"),
        ("file", "leader"),
        ("file", "meta"),
        ("file", "restart"),
    ] {
        let mut cluster =
            TestCluster::with_stream(json!({ "storage": storage, "max_age": 30 * SECOND }));
        cluster.hand_over("", 0);
        cluster.hand_over("S", if fault == "leader" { 2 } else { 0 });
        cluster.fill(0..10);
        match fault {
            "meta" => cluster.drop_messages("_meta_", Some(2)),
            _ => cluster.cut_off(2, true),
        }
        // After a longer wait, a server that hears no meta leader would refuse the update.
        cluster.seconds(if fault == "meta" { 0 } else { 12 });
        update(&mut cluster, json!({ "storage": storage }));
        cluster.seconds(55);
        if fault == "restart" {
            cluster.stop(2);
            cluster.start(2);
            cluster.seconds(15);
        }

        cluster.drop_nothing();
        cluster.cut_off(2, false);
        assert_eq!(cluster.content("S"), numbers(0..10), "{storage}, {fault}");
    }
}

#[test]
#[ignore = "long"]
fn messages_expire_by_the_clock_of_the_leader_and_without_a_meta_leader() {
    for storage in ["file", "memory"] {
        let config = json!({ "storage": storage, "max_age": 30 * SECOND, "allow_msg_ttl": true });
        let mut cluster = TestCluster::with_stream(config);
        let ahead = cluster.followers("S")[0];
        cluster.clocks_ahead.insert(ahead, std::time::Duration::from_secs(5));
        cluster.send("s.a", "Nats-TTL: never", "stays");
        cluster.drop_messages("_meta_", None);
        cluster.publish(0, "s.a", "", "", "expires");
        for (seconds, messages) in [(29, 2), (2, 1)] {
            cluster.seconds(seconds);
            assert_eq!(cluster.common_content("S").map(|it| it.len()), Ok(messages), "{storage}");
        }
    }
}

#[test]
fn a_replica_that_missed_a_limits_and_transform_update_still_stores_the_same_messages() {
    let mut cluster = TestCluster::with_stream(json!({ "max_msgs": 3 }));
    cluster.hand_over("", 0);
    cluster.hand_over("S", 0);
    cluster.fill(0..10);
    cluster.drop_messages("_meta_", Some(2));
    update(
        &mut cluster,
        json!({ "max_msgs": 6, "subject_transform": { "src": "s.>", "dest": "t.>" } }),
    );
    cluster.fill(10..15);
    cluster.seconds(2);
    let content = cluster.common_content("S").expect("equal replicas");
    assert_eq!(Vec::from_iter(content.into_values()), numbers(9..15));
}

#[test]
#[ignore = "long"]
fn changing_the_subject_transform_does_not_affect_earlier_messages_in_a_replay() {
    let to = |dest: &str| json!({ "max_msgs_per_subject": 5, "subject_transform": { "src": "s.>", "dest": dest } });
    check_update(&to("old.>"), &to("new.>"), &numbers(5..15));
}

#[test]
fn a_random_transform_gives_all_replicas_the_same_subject() {
    let transform = json!({ "src": "s.*", "dest": "t.{{random(100)}}" });
    let mut cluster = TestCluster::with_stream(json!({ "subject_transform": transform }));
    cluster.fill(0..10);
    assert_eq!(cluster.content("S"), numbers(0..10));
}

#[test]
#[ignore = "long"]
fn a_rollup_is_replayed_after_rollups_were_forbidden() {
    let mut cluster = TestCluster::with_stream(json!({ "allow_rollup_hdrs": true }));
    cluster.fill(0..3);
    cluster.send("s.a", "Nats-Rollup: sub", "sum");
    update(&mut cluster, json!({}));
    cluster.restart_all(false);
    assert_eq!(cluster.content("S"), ["sum"]);
}

#[test]
fn a_raised_limit_does_not_restore_removed_messages_of_an_unreplicated_stream() {
    let mut cluster = TestCluster::with_stream(json!({ "num_replicas": 1, "max_msgs": 3 }));
    cluster.fill(0..10);
    update(&mut cluster, json!({ "num_replicas": 1 }));
    cluster.restart_all(false);
    assert_eq!(cluster.content("S"), numbers(7..10));
}

#[test]
fn update_reply_shows_the_state_after_enforcing_a_lowered_limit() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.fill(0..10);
    assert_eq!(update(&mut cluster, json!({ "max_msgs": 2 }))["state"]["messages"], 2);
    assert_eq!(cluster.content("S"), numbers(8..10));
}
