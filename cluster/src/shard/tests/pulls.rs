//! A pull request survives the loss of its consumer's leader, and ends at most once.

use super::hand_over::mixed;
use super::script::{SECOND, numbers, text};
use super::test_cluster::TestCluster;
use serde_json::{Value, json};
use std::time::Duration;

const NEXT: &str = "$JS.API.CONSUMER.MSG.NEXT.S.c";

/// Returns a pull request that outlasts each test. Its heartbeat interval is so long that missed
/// heartbeats never cause the request to be repeated.
fn long_pull(batch: u64) -> Value {
    json!({ "batch": batch, "expires": 600 * SECOND, "idle_heartbeat": 300 * SECOND })
}

/// The payloads and status lines that a client has got, without heartbeats.
fn received(cluster: &mut TestCluster, inbox: usize) -> Vec<String> {
    let lines = cluster.take(inbox).into_iter().map(|message| {
        let status = text(&message.header).lines().next().map(|it| it.replace("NATS/1.0 ", ""));
        status.unwrap_or_else(|| text(&message.payload))
    });
    lines.filter(|line| line != "100 Idle Heartbeat").collect()
}

fn restart(cluster: &mut TestCluster, server: usize) {
    cluster.profiles[server].id_suffix = "b";
    cluster.start(server);
}

#[test]
#[ignore = "long"]
fn pull_request_gets_exactly_its_remaining_batch_after_any_kind_of_leader_failure() {
    for replicas in [1, 3] {
        for event in ["stop", "kill", "kill all", "cut", "pause"] {
            let mut cluster = TestCluster::new(5);
            cluster.add_stream(json!({ "num_replicas": 3 }));
            cluster.add_consumer(json!({ "num_replicas": replicas, "ack_wait": 600 * SECOND }));
            let (leader, peers) = (cluster.leader("S.c"), cluster.peers("S"));
            let client = (0..5).find(|server| !peers.contains(server)).expect("a fourth server");
            let inbox = cluster.pull_at(client, "c", "worker", long_pull(5));
            cluster.fill(0..2);
            assert_eq!(received(&mut cluster, inbox), numbers(0..2));

            let victims = if event == "kill all" { peers } else { vec![leader] };
            for &victim in &victims {
                match event {
                    "stop" => cluster.stop(victim),
                    "cut" => cluster.cut_off(victim, true),
                    "pause" => cluster.pause(victim),
                    _ => cluster.kill(victim, false),
                }
            }
            cluster.seconds(25);
            for &victim in &victims {
                match event {
                    "cut" => cluster.cut_off(victim, false),
                    "pause" => cluster.resume(victim),
                    _ => restart(&mut cluster, victim),
                }
            }

            // Once the consumer has a leader, the pull request must be waiting there.
            cluster.settled("S");
            cluster.leading("S.c");
            cluster.seconds(1);
            assert_eq!(cluster.info_of("S.c")["num_waiting"], 1, "R{replicas}, {event}");
            cluster.fill(2..9);
            cluster.seconds(1);
            assert_eq!(received(&mut cluster, inbox), numbers(2..5), "R{replicas}, {event}");
        }
    }
}

#[test]
fn a_request_survives_although_its_leader_is_killed_before_any_follower_knows_of_it() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({}));
    cluster.hand_over("S.c", 0);
    cluster.mute(&["$JSC.PULLS."]);
    let inbox = cluster.pull_at(1, "c", "worker", long_pull(1));
    cluster.run_for(Duration::from_millis(5));

    cluster.kill(0, false);
    cluster.seconds(3);
    cluster.fill(0..2);
    assert_eq!(received(&mut cluster, inbox), ["0"]);
}

/// Regression test: a request got both a 409 and a 408 status. The Java client pulled again for
/// each status, until it had used all slots.
#[test]
#[ignore = "long"]
fn worker_that_keeps_retrying_has_only_one_waiting_pull_after_a_long_outage() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({}));
    let pull = json!({ "batch": 5, "expires": 8 * SECOND, "idle_heartbeat": 2 * SECOND });
    let inbox = cluster.pull_at(0, "c", "worker", pull.clone());
    cluster.seconds(1);
    (1..3).for_each(|server| cluster.kill(server, false));

    let mut silent_for = 0;
    for second in 0..100 {
        if second == 80 {
            (1..3).for_each(|server| restart(&mut cluster, server));
        }
        cluster.seconds(1);
        let statuses = cluster.take(inbox);
        silent_for = if statuses.is_empty() { silent_for + 1 } else { 0 };
        let ended = statuses.iter().filter(|it| !it.header.starts_with(b"NATS/1.0 100")).count();
        let has_missed_heartbeats = silent_for > 0 && silent_for % 4 == 0;
        for _ in 0..ended + usize::from(has_missed_heartbeats) {
            cluster.publish(0, NEXT, "worker", "", &pull.to_string());
        }
    }
    cluster.run_for(Duration::from_millis(10));
    assert_eq!(cluster.info_of("S.c")["num_waiting"], 1);
}

/// The request moves to a new leader while the old leader is paused. When the old leader resumes,
/// it also ends its own expired copy of the request.
#[test]
#[ignore = "long"]
fn pull_request_held_by_two_leaders_gets_only_one_timeout_status() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({}));
    cluster.hand_over("S.c", 1);
    let inbox = cluster.pull_at(0, "c", "worker", json!({ "batch": 5, "expires": 20 * SECOND }));
    cluster.seconds(1);
    cluster.pause(1);
    cluster.seconds(30);
    cluster.resume(1);
    cluster.seconds(10);

    let statuses: Vec<_> = cluster.take(inbox).iter().map(|it| text(&it.header)).collect();
    let counts = "Nats-Pending-Messages: 5\r\nNats-Pending-Bytes: 0\r\n\r\n";
    assert_eq!(statuses, [format!("NATS/1.0 408 Request Timeout\r\n{counts}")]);
}

/// Regression test: the Java client does not pull after a reconnect, and waited 73 s for missed
/// heartbeats.
#[test]
#[ignore = "long"]
fn a_reconnected_client_gets_409_leadership_change_unless_it_sends_a_new_pull() {
    for pulls_again in [false, true] {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.add_consumer(json!({}));
        cluster.hand_over("S.c", 0);
        let former = cluster.pull_at(0, "c", "worker", long_pull(5));
        cluster.seconds(1);
        cluster.kill(0, false);
        cluster.unsubscribe(former);
        cluster.seconds(3);

        let inbox = cluster.subscribe(1, "worker");
        cluster.run_for(Duration::from_millis(200));
        if pulls_again {
            cluster.publish(1, NEXT, "worker", "", &long_pull(5).to_string());
        }
        cluster.seconds(5);
        let expected = Vec::from_iter((!pulls_again).then_some("409 Leadership Change"));
        assert_eq!(received(&mut cluster, inbox), expected);
    }
}

/// Regression test: the heartbeats waited behind the deliveries, so the owner sent the request
/// again.
#[test]
#[ignore = "long"]
fn a_pull_request_is_served_only_once_although_its_deliveries_commit_slowly() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({}));
    cluster.hand_over("S.c", 1);
    cluster.fill(0..9);
    cluster.mute(&["$NRG.AE.C-"]);
    let pull = json!({ "batch": 4, "expires": 20 * SECOND, "idle_heartbeat": SECOND / 10 });
    let inbox = cluster.pull_at(0, "c", "worker", pull);
    cluster.run_for(Duration::from_millis(1_300));
    assert_eq!(received(&mut cluster, inbox), [""; 0]);

    cluster.mute(&[]);
    cluster.seconds(5);
    assert_eq!(received(&mut cluster, inbox), numbers(0..4));
}

/// The status must not be sent before the election ends, because a Go server would answer the
/// client's next pull request with "no responders".
#[test]
#[ignore = "long"]
fn client_of_a_go_server_gets_one_leadership_change_status_after_the_election() {
    for is_killed in [false, true] {
        let mut cluster = mixed();
        cluster.add_consumer(json!({}));
        cluster.hand_over("S.c", 0);
        let inbox = cluster.pull_at(2, "c", "worker", long_pull(5));
        cluster.seconds(1);

        cluster.mute(&["$NRG.V.C-"]);
        if is_killed {
            cluster.kill(0, false);
        } else {
            cluster.step_down("S.c");
        }
        assert!(cluster.take(inbox).is_empty());
        cluster.mute(&[]);
        cluster.seconds(15);
        // Move the consumer to one of our servers, because the simulated Go server does not get the
        // lists of open pull requests and so cannot end them.
        cluster.hand_over("S.c", 1);
        cluster.seconds(1);
        assert_eq!(received(&mut cluster, inbox), ["409 Leadership Change"], "{is_killed}");
    }
}

/// Regression test: a consumer with the settings of nats.js's ordered consumer started over on
/// another server.
#[test]
#[ignore = "long"]
fn unreplicated_ack_none_consumer_redelivers_no_message_after_its_server_is_killed() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({
        "name": "mailer_1", "ack_policy": "none", "num_replicas": 1, "max_deliver": 1,
        "mem_storage": true, "inactive_threshold": 300 * SECOND,
    }));
    let host = cluster.leader("S.mailer_1");
    let inbox = cluster.pull_at((host + 1) % 3, "mailer_1", "worker", long_pull(9));
    cluster.fill(0..2);
    assert_eq!(received(&mut cluster, inbox), numbers(0..2));

    cluster.kill(host, false);
    cluster.seconds(30);
    assert_eq!(received(&mut cluster, inbox), [""; 0]);
}
