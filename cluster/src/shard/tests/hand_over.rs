//! Clients do not notice a planned change of a consumer's leader.

use super::quiescence::{add_consumers, led_by, name};
use super::script::{SECOND, numbers, text};
use super::test_cluster::{Profile, TestCluster};
use cluster_replication::settings::Settings;
use serde_json::json;
use std::time::Duration;

/// Regression test: a leader stepped down with deliveries in flight. Its successor committed them,
/// and their messages arrived only after `ack_wait`. Pulls and acknowledgements during the election
/// were lost.
#[test]
#[ignore = "long"]
fn a_busy_worker_gets_each_message_once_and_in_order_through_step_downs() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({ "ack_wait": 600 * SECOND, "max_ack_pending": 2 }));
    cluster.fill(0..200);
    cluster.transit().delay = Duration::from_millis(4);

    let inbox = cluster.pull_at(0, "c", "worker", json!({ "batch": 3 }));
    let mut payloads = Vec::new();
    for round in 0..3_000 {
        if round % 100 == 10 {
            cluster.publish(0, "$JS.API.CONSUMER.LEADER.STEPDOWN.S.c", "nobody", "", "");
        }
        cluster.run_for(Duration::from_millis(1));
        for message in cluster.take(inbox) {
            assert_eq!(text(&message.header), "");
            payloads.push(text(&message.payload));
            cluster.publish(0, &text(&message.reply), "", "", "+ACK");
            cluster.publish(0, "$JS.API.CONSUMER.MSG.NEXT.S.c", "worker", "", "1");
        }
    }
    assert_eq!(payloads, numbers(0..200));
    assert_eq!(cluster.progress("S.c"), [200, 200, 0]);
    assert_eq!(cluster.info_of("S.c")["num_waiting"], 3);
}

#[test]
fn pull_request_keeps_its_remaining_batch_and_expiry_across_a_step_down() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({}));
    let inbox = cluster.pull("c", json!({ "batch": 5, "expires": 4 * SECOND }));
    cluster.fill(0..1);
    cluster.step_down("S.c");
    cluster.fill(1..2);
    assert_eq!(cluster.take(inbox).len(), 2);
    cluster.seconds(1);
    let status = text(&cluster.take(inbox).pop().expect("a status").header);
    assert!(status.contains("408 Request Timeout\r\nNats-Pending-Messages: 3\r\n"), "{status}");
}

/// A cluster with the stream `S`, whose last server is a Go server.
pub(super) fn mixed() -> TestCluster {
    let mut profiles = vec![Profile::default(); 3];
    profiles[2].is_like_go = true;
    let mut cluster = TestCluster::of(profiles, Settings::default(), 0);
    cluster.add_stream(json!({}));
    cluster
}

/// Returns a mixed cluster whose first server leads `count` consumers, all of them in use.
pub(crate) fn mixed_with_consumers(count: usize) -> TestCluster {
    let mut cluster = mixed();
    // Wait until the leader balancing after startup has ended, because it would move the leaders
    // away again.
    cluster.seconds(70);
    add_consumers(&mut cluster, 0..count);
    (0..count).for_each(|number| cluster.hand_over(&name(number), 0));
    cluster
}

#[test]
#[ignore = "long"]
fn a_server_in_lame_duck_mode_transfers_consumers_to_a_go_server_only_as_a_last_resort() {
    let mut cluster = mixed_with_consumers(8);
    cluster.drain(0);
    assert_eq!(led_by(&cluster, 1, 8), 8);
    cluster.drain(1);
    assert_eq!(led_by(&cluster, 2, 8), 8);
}

/// Regression test: a nats.js worker stalled for 35 s when the Go server transferred its consumer
/// back.
#[test]
#[ignore = "long"]
fn leader_balancing_transfers_no_consumer_to_a_go_server() {
    let mut cluster = mixed_with_consumers(8);
    cluster.inside(0, "S", |shard, cx| shard.leadership.balance_soon(shard.assets, cx.time));
    cluster.seconds(10);
    assert!(led_by(&cluster, 1, 8) > 0);
    assert_eq!(led_by(&cluster, 2, 8), 0);
}

/// The pull request must continue without a 409 status, because after that status nats-py's `fetch`
/// waits until its timeout.
#[test]
#[ignore = "long"]
fn pull_without_heartbeats_survives_a_leader_change_in_a_mixed_cluster() {
    for successor in [1, 2] {
        let mut cluster = mixed_with_consumers(1);
        let inbox = cluster.pull_at(0, "c0", "worker", json!({ "batch": 2 }));
        cluster.fill(0..1);
        cluster.hand_over("S.c0", successor);
        cluster.fill(1..3);
        cluster.seconds(1);
        let payloads: Vec<_> = cluster.take(inbox).iter().map(|it| text(&it.payload)).collect();
        assert_eq!(payloads, numbers(0..2), "successor {successor}");
    }
}

/// Regression test: a scale-up ended the waiting pulls, and a scale-down dropped the last
/// acknowledgements.
#[test]
#[ignore = "long"]
fn scaling_a_consumer_does_not_interrupt_a_busy_worker() {
    let mut cluster = TestCluster::with_stream(json!({}));
    let settings = json!({ "ack_wait": 600 * SECOND, "max_ack_pending": 4 });
    let mut config = cluster.add_consumer(settings)["config"].clone();
    cluster.fill(0..900);
    cluster.transit().job_time.extend((0..3).map(|server| (server, Duration::from_millis(10))));

    let inbox = cluster.pull_at(0, "c", "worker", json!({ "batch": 1_000 }));
    let mut payloads = Vec::new();
    for round in 0..2_000 {
        if round % 200 == 10 && round < 800 {
            config["num_replicas"] = json!(if round % 400 == 10 { 1 } else { 3 });
            let update = json!({ "stream_name": "S", "config": config }).to_string();
            cluster.publish(0, "$JS.API.CONSUMER.CREATE.S.c", "nobody", "", &update);
        }
        cluster.run_for(Duration::from_millis(5));
        for message in cluster.take(inbox) {
            assert_eq!(text(&message.header), "");
            payloads.push(text(&message.payload));
            cluster.publish(0, &text(&message.reply), "", "", "+ACK");
        }
    }
    assert_eq!(payloads, numbers(0..900));
    assert_eq!(cluster.progress("S.c"), [900, 900, 0]);
    assert_eq!(cluster.info_of("S.c")["config"]["num_replicas"], 3);
}

#[test]
fn followers_are_told_about_frequent_pull_requests_in_batches() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({}));
    let lists = cluster.subscribe_as_system(0, "$JSC.PULLS.*");
    for _ in 0..40 {
        cluster.pull("c", json!({ "batch": 1 }));
        cluster.run_for(Duration::from_millis(3));
    }
    // Each follower gets one list immediately, one after 50 ms and one after 100 ms.
    assert_eq!(cluster.take(lists).len(), 2 * 3);
}

/// Regression test: the server stopped during the election, and no server passed on the purges that
/// arrived during that time.
#[test]
#[ignore = "long"]
fn shutdown_waits_briefly_for_a_new_leader_only_if_an_election_is_possible() {
    let waits = |cluster: &TestCluster| {
        cluster.shards(0).iter().any(|shard| shard.is_handing_over(cluster.now_of(0)))
    };
    for (is_slow, is_alone) in [(false, false), (true, false), (false, true)] {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.hand_over("S", 0);
        if is_slow {
            cluster.mute(&["$NRG.V.S-"]);
        }
        if is_alone {
            (1..3).for_each(|server| cluster.drain(server));
        }

        cluster.drive_all(0, |shard, now, out| _ = shard.enter_lame_duck(now, out));
        cluster.run_for(Duration::from_millis(700));
        assert_eq!(waits(&cluster), is_slow, "alone: {is_alone}");
        cluster.run_for(Duration::from_millis(400));
        assert!(!waits(&cluster));
    }
}

#[test]
fn shutdown_does_not_wait_for_the_answer_of_a_successor_that_stops_too() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.hand_over("S", 0);
    (1..3).for_each(|server| cluster.pause(server));
    cluster.drive_all(0, |shard, now, out| _ = shard.enter_lame_duck(now, out));
    cluster.run_for(Duration::from_millis(10));
    for server in 1..3 {
        let event = format!(r#"{{"name":"s{server}","id":"ID{server}"}}"#);
        let subject = format!("$SYS.SERVER.ID{server}.SHUTDOWN");
        cluster.publish_as_system(0, &subject, "", event.as_bytes());
    }
    cluster.run_for(Duration::from_millis(100));
    assert!(!cluster.shards(0).iter().any(|shard| shard.is_handing_over(cluster.now_of(0))));
}

#[test]
#[ignore = "long"]
fn consumer_step_down_with_a_placement_prefers_successors_that_are_not_go_servers() {
    let mut cluster = mixed_with_consumers(8);
    for number in 0..8 {
        let call = format!("CONSUMER.LEADER.STEPDOWN.{}", name(number));
        cluster.call_ok(&call, json!({ "placement": { "cluster": "C" } }));
    }
    cluster.seconds(1);
    assert_eq!(led_by(&cluster, 1, 8), 8);
}

/// Regression test: the standby client took over while the pinned client was still working.
#[test]
fn a_pin_moves_to_the_next_leader_with_the_waiting_pulls() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({ "priority_policy": "pinned_client", "priority_groups": ["g"] }));
    let pinned = cluster.pull_at(0, "c", "pinned", json!({ "batch": 1, "group": "g" }));
    cluster.fill(0..2);
    let first = cluster.take(pinned).pop().expect("a message");
    let id = jetstream_api::headers::value(&first.header, "Nats-Pin-Id").map(text);
    let standby = cluster.pull_at(0, "c", "standby", json!({ "batch": 1, "group": "g" }));
    cluster.seconds(1);

    cluster.step_down("S.c");
    let again = cluster.pull_at(0, "c", "again", json!({ "batch": 1, "group": "g", "id": id }));
    cluster.seconds(1);
    assert!(cluster.take(standby).is_empty());
    assert_eq!(text(&cluster.take(again).pop().expect("a message").payload), "1");
}

/// Regression test: each moved pull request restarted the full timeout for the pin of a worker that
/// had left.
#[test]
#[ignore = "long"]
fn the_priority_timeout_of_a_pinned_client_is_not_restarted_by_a_step_down() {
    // With a batch size of 2, the pinned client's pull request is still waiting at the step-downs,
    // so it moves to the next leader too.
    for batch in [1, 2] {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.add_consumer(json!({
            "priority_policy": "pinned_client", "priority_groups": ["g"],
            "priority_timeout": 12 * SECOND,
        }));
        cluster.pull_at(0, "c", "pinned", json!({ "batch": batch, "group": "g" }));
        cluster.fill(0..1);
        cluster.pull_at(0, "c", "standby", json!({ "batch": 1, "group": "g" }));
        let unpinned = cluster.subscribe(0, "$JS.EVENT.ADVISORY.CONSUMER.UNPINNED.>");

        for _ in 0..2 {
            cluster.seconds(3);
            cluster.step_down("S.c");
        }
        assert!(cluster.take(unpinned).is_empty(), "{batch}");
        cluster.seconds(6);
        assert_eq!(cluster.take(unpinned).len(), 1, "{batch}");
    }
}

/// Regression test: the next leader accepted any well-formed id as the pin.
#[test]
#[ignore = "long"]
fn pin_survives_a_leader_crash_unless_unpinned_or_timed_out() {
    for (event, timeout) in [("nothing", 600), ("unpin", 600), ("timeout", 2)] {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.add_consumer(json!({
            "priority_policy": "pinned_client", "priority_groups": ["g"],
            "priority_timeout": timeout * SECOND, "ack_wait": 600 * SECOND,
        }));
        cluster.hand_over("S.c", 1);
        let pinned = cluster.pull_at(0, "c", "pinned", json!({ "batch": 1, "group": "g" }));
        cluster.fill(0..2);
        let first = cluster.take(pinned).pop().expect("a message");
        let id = jetstream_api::headers::value(&first.header, "Nats-Pin-Id").map(text);
        cluster.seconds(3);
        if event == "unpin" {
            cluster.api(0, "CONSUMER.UNPIN.S.c", r#"{"group":"g"}"#);
        }

        cluster.kill(1, false);
        cluster.seconds(15);
        let again = cluster.pull_at(0, "c", "again", json!({ "batch": 1, "group": "g", "id": id }));
        cluster.seconds(3);
        let header = text(&cluster.take(again).pop().expect("a reply").header);
        assert_eq!(header.starts_with("NATS/1.0 423"), event != "nothing", "{event}: {header}");
    }
}

/// Regression test: the consumer chose its start position again when its stream's replica had
/// caught up.
#[test]
#[ignore = "long"]
fn memory_consumer_delivers_messages_published_while_its_server_was_down() {
    for (policy, first) in [("new", 3), ("last", 3), ("all", 0)] {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.fill(0..2);
        cluster.add_consumer(
            json!({ "num_replicas": 1, "mem_storage": true, "deliver_policy": policy }),
        );
        cluster.fill(2..3);
        cluster.consume("c", 9);

        let host = cluster.leader("S.c");
        cluster.stop(host);
        cluster.seconds(3);
        cluster.fill(3..5);
        cluster.start(host);
        cluster.seconds(12);
        assert_eq!(cluster.consume("c", 9), numbers(first..5), "{policy}");
    }
}
