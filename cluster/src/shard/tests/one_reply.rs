//! A request gets exactly one correct reply, even while leaders and peers change.

use super::script::{SECOND, error_code, text};
use super::test_cluster::TestCluster;
use serde_json::json;
use std::time::Duration;

#[test]
#[ignore = "long"]
fn a_pull_is_served_once_by_the_next_leader() {
    for (replicas, call) in [
        (3, "CONSUMER.LEADER.STEPDOWN.S.c"),
        (3, "STREAM.PEER.REMOVE.S"),
        (1, "STREAM.PEER.REMOVE.S"),
        (2, "CONSUMER.PEER.REMOVE.S.c"),
        (1, "CONSUMER.PEER.REMOVE.S.c"),
        (1, "CONSUMER.PEER.EVACUATE.S.c"),
    ] {
        let mut cluster = TestCluster::new(4);
        cluster.add_stream(json!({}));
        cluster.add_consumer(json!({ "num_replicas": replicas }));
        let peer = format!("s{}", cluster.leader("S.c"));
        let deletions = cluster.subscribe(0, "$JS.EVENT.ADVISORY.CONSUMER.DELETED.>");
        let pull = cluster.pull("c", json!({ "batch": 1, "expires": 60 * SECOND }));
        cluster.seconds(1);
        let body = if call.contains("PEER") { json!({ "peer": peer }) } else { json!({}) };
        cluster.call_ok(call, body);
        cluster.seconds(12);
        cluster.fill(0..2);
        let replies = cluster.take(pull).into_iter();
        let replies: Vec<_> = replies.map(|it| text(&it.header) + &text(&it.payload)).collect();
        assert_eq!(replies, ["0"], "R{replicas} {call}");
        assert_eq!(cluster.take(deletions).len(), 0, "R{replicas} {call}");
    }
}

/// Regression test: followers left the reply to a leader that had stepped down before it applied
/// the update.
#[test]
#[ignore = "long"]
fn updates_during_a_transfer_of_leadership_get_one_reply_each() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({}));
    cluster.transit().delay = Duration::from_millis(10);
    let inbox = cluster.subscribe(0, "updated");
    let consumer = json!({ "stream_name": "S", "config": cluster.info("S.c")["config"] });
    for (kind, name, call, body) in [
        ("STREAM", "S", "UPDATE", cluster.info("S")["config"].clone()),
        ("CONSUMER", "S.c", "CREATE", consumer),
    ] {
        for round in 0..10 {
            for n in 0..20 {
                let subject = format!("$JS.API.{kind}.{call}.{name}");
                cluster.publish(0, &subject, "updated", "", &body.to_string());
                if n == 10 {
                    let step_down = format!("$JS.API.{kind}.LEADER.STEPDOWN.{name}");
                    cluster.publish(0, &step_down, "nobody", "", "");
                }
                cluster.run_for(Duration::from_millis(3));
            }
            cluster.seconds(3);
            let codes: Vec<_> = cluster.take_json(inbox).iter().map(error_code).collect();
            assert_eq!(codes, [0; 20], "{kind}, round {round}");
        }
    }
}

/// Each reply that a server sends has an audit advisory, including a reply that the client's server
/// drops.
#[test]
#[ignore = "long"]
fn purges_deletions_and_resets_during_a_transfer_of_leadership_are_served_once_each() {
    for (step_down, call) in [
        ("STREAM.LEADER.STEPDOWN.S", "STREAM.MSG.DELETE.S"),
        ("STREAM.LEADER.STEPDOWN.S", "STREAM.PURGE.S"),
        ("CONSUMER.LEADER.STEPDOWN.S.c", "CONSUMER.RESET.S.c"),
    ] {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.add_consumer(json!({}));
        cluster.fill(0..80);
        cluster.transit().delay = Duration::from_millis(8);
        let replies = cluster.subscribe(0, "reply");
        let audits = cluster.subscribe(0, "$JS.EVENT.ADVISORY.API");

        cluster.publish(0, &format!("$JS.API.{step_down}"), "nobody", "", "");
        for sequence in 1..=80 {
            let body = json!({ "seq": sequence }).to_string();
            cluster.publish(0, &format!("$JS.API.{call}"), "reply", "", &body);
            cluster.run_for(Duration::from_millis(2));
        }
        cluster.seconds(3);

        let codes: Vec<_> = cluster.take_json(replies).iter().map(error_code).collect();
        assert_eq!(codes, [0; 80], "{call}");
        if call.starts_with("STREAM") {
            assert_eq!(cluster.take(audits).len(), 1 + 80, "{call}");
        }
    }
}

/// Regression test: no server replied between the successor's election and its first commit.
#[test]
#[ignore = "long"]
fn every_request_during_a_transfer_of_the_meta_leadership_gets_a_reply() {
    for uptime in [1, 10] {
        let mut cluster = TestCluster::new(3);
        cluster.seconds(uptime);
        cluster.transit().job_time.extend((0..3).map(|server| (server, Duration::from_millis(20))));
        let replies = cluster.subscribe(0, "reply");
        cluster.publish_as_system(0, "$JS.API.META.LEADER.STEPDOWN", "nobody", b"");
        let former = cluster.meta_leader();
        for _ in 0..100 {
            cluster.publish(0, "$JS.API.STREAM.NAMES", "reply", "", "");
            cluster.run_for(Duration::from_millis(2));
        }
        cluster.seconds(1);
        assert_ne!(cluster.meta_leader(), former);
        assert_eq!(cluster.take(replies).len(), 100, "after {uptime} s");
    }
}

/// The new leader must reply to the update, but has not proposed the new limits yet when it takes
/// over.
#[test]
#[ignore = "long"]
fn an_update_during_a_leadership_transfer_is_answered_only_after_its_limits_are_applied() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.fill(0..20);
    cluster.transit().delay = Duration::from_millis(10);
    let inbox = cluster.subscribe(0, "updated");
    for step in 0..12 {
        let limit = 19 - step;
        let config = cluster.edited("S", json!({ "max_msgs": limit })).to_string();
        // With each step, the update is sent later. The steps range from before the step-down to
        // after the step-down.
        for at in 0..12 {
            if at == step {
                cluster.publish(0, "$JS.API.STREAM.UPDATE.S", "updated", "", &config);
            }
            if at == 8 {
                cluster.publish(0, "$JS.API.STREAM.LEADER.STEPDOWN.S", "nobody", "", "");
            }
            cluster.run_for(Duration::from_millis(8));
        }
        // A new leader proposes the limits after three heartbeats. Clients wait for 5 s.
        cluster.seconds(4);
        let replies = cluster.take_json(inbox);
        let counts: Vec<_> = replies.iter().map(|it| it["state"]["messages"].as_u64()).collect();
        assert_eq!(counts, [Some(limit)], "{replies:?}");
    }
}

/// A consumer that started on a departing peer would have to move, and would lose the
/// acknowledgements that arrive during the move.
#[test]
fn a_consumer_created_during_a_scale_down_starts_on_a_peer_that_stays() {
    let mut cluster = TestCluster::with_stream(json!({}));
    let stays = format!("s{}", cluster.leading("S"));
    cluster.drop_messages("RECONCILE", None);
    cluster.begin_edit(json!({ "num_replicas": 1 }));
    cluster.run_for(Duration::from_millis(100));
    let inbox = cluster.subscribe(0, "created");
    for n in 0..8 {
        let config = json!({ "durable_name": format!("c{n}"), "deliver_subject": format!("d{n}") });
        let request = json!({ "stream_name": "S", "config": config }).to_string();
        cluster.publish(0, &format!("$JS.API.CONSUMER.CREATE.S.c{n}"), "created", "", &request);
    }
    cluster.run_for(Duration::from_millis(100));
    cluster.drop_nothing();
    cluster.seconds(3);
    let replies = cluster.take_json(inbox);
    let leaders: Vec<_> = replies.iter().map(|it| it["cluster"]["leader"].as_str()).collect();
    assert_eq!(leaders, [Some(&*stays); 8]);
}

/// A Go leader finishes a change of peers only when enough of them have reported their state.
#[test]
fn every_replica_reports_its_state_to_a_go_leader() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.fill(0..3);
    let inbox = cluster.subscribe_as_system(0, "states");
    cluster.publish_as_system(0, "$JSC.SI.A.S", "states", br#"{"state":true}"#);
    cluster.seconds(1);
    let replies = cluster.take_json(inbox);
    assert_eq!(replies.len(), 3);
    for peer in cluster.assigned("S").peers {
        let reply = replies.iter().find(|it| it["peer"] == peer.to_string()).expect("a reply");
        assert_eq!(reply["state"]["last_seq"], 3);
    }
}

/// Regression test: a consumer's leader committed the consumer's start and stepped down before it
/// replied. The followers treated that commit as the sign that the client had its reply.
#[test]
#[ignore = "long"]
fn creation_is_answered_even_if_its_first_leader_steps_down_at_any_time() {
    let mut unanswered = Vec::new();
    for retention in ["limits", "interest"] {
        let mut cluster = TestCluster::with_stream(json!({ "retention": retention }));
        cluster.transit().delay = Duration::from_millis(2);
        cluster.transit().job_time.extend((0..3).map(|server| (server, Duration::from_millis(8))));
        let inbox = cluster.subscribe(0, "created");

        for (kind, millis) in
            ["STREAM", "CONSUMER"].into_iter().flat_map(|kind| (0..15).map(move |n| (kind, 2 * n)))
        {
            let (name, body) = if kind == "STREAM" {
                let name = format!("T{millis}");
                (name.clone(), json!({ "name": name, "num_replicas": 3 }))
            } else {
                let config = json!({ "durable_name": format!("c{millis}") });
                (format!("S.c{millis}"), json!({ "stream_name": "S", "config": config }))
            };
            let subject = format!("$JS.API.{kind}.CREATE.{name}");
            cluster.publish(0, &subject, "created", "", &body.to_string());
            cluster.run_until(|cluster| cluster.elected(&name).is_some());
            cluster.run_for(Duration::from_millis(millis));

            let leader = cluster.elected(&name).expect("a leader");
            let id = cluster.group_id(leader, &name).expect("a group");
            cluster.inside(leader, &name, |shard, cx| shard.assets.transfer(id, None, cx));
            cluster.run_for(Duration::from_millis(900));
            assert_ne!(cluster.elected(&name), Some(leader), "{retention}, {name}");
            if cluster.take_json(inbox).iter().map(error_code).ne([0]) {
                unanswered.push((retention, name));
            }
        }
    }
    assert_eq!(unanswered, []);
}
