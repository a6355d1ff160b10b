//! Dead letters and per-key ordering of a replicated consumer, across changes of its leader.

mod missed;

use super::consumers::{consumer_leader, next};
use super::test_cluster::{Profile, TestCluster};
use cluster_replication::settings::Settings;
use serde_json::{Value, json};
use std::time::Duration;

/// A work queue `S` with three replicas, these messages on `s.<first letter>`, and a consumer `c`.
fn work_queue(consumer: &Value, bodies: &[&str]) -> TestCluster {
    let mut cluster = TestCluster::new(3);
    let stream =
        json!({"name": "S", "subjects": ["s.>"], "num_replicas": 3, "retention": "workqueue"});
    cluster.api(0, "STREAM.CREATE.S", &stream.to_string());
    let request = json!({"stream_name": "S", "config": consumer});
    cluster.api(1, "CONSUMER.DURABLE.CREATE.S.c", &request.to_string());
    for body in bodies {
        cluster.ask(0, &format!("s.{}", &body[..1]), body).expect("an acknowledgement");
    }
    cluster
}

/// Kills the consumer's leader and waits for the next one; returns a server that runs.
fn fail_over(cluster: &mut TestCluster) -> usize {
    let leader = consumer_leader(cluster);
    cluster.kill(leader, true);
    cluster.run_for(Duration::from_secs(15));
    (leader + 1) % 3
}

#[test]
#[ignore = "long"]
fn dead_letter_is_stored_after_a_leader_change() {
    let consumer = json!({
        "durable_name": "c", "ack_policy": "explicit", "max_deliver": 1,
        "ack_wait": 1_000_000_000, "metadata": {"dead_letter_subject": "DEAD"},
    });
    let mut cluster = work_queue(&consumer, &["poison"]);
    next(&mut cluster, 0).expect("a message");
    cluster.run_for(Duration::from_secs(3));
    assert_eq!(cluster.api(0, "CONSUMER.INFO.S.c", "")["dead_letters"]["waiting"], 1);
    let client = fail_over(&mut cluster);
    assert_eq!(cluster.api(client, "STREAM.INFO.S", "")["state"]["messages"], 1);
    // Restart the killed server, because the new stream may be placed on it.
    cluster.start((client + 2) % 3);
    cluster.run_for(Duration::from_secs(5));
    cluster.api(client, "STREAM.CREATE.DEAD", r#"{"name":"DEAD","num_replicas":2}"#);
    cluster.run_for(Duration::from_secs(10));
    assert_eq!(cluster.api(client, "STREAM.INFO.DEAD", "")["state"]["messages"], 1);
    assert_eq!(cluster.api(client, "STREAM.INFO.S", "")["state"]["messages"], 0);
    assert_eq!(next(&mut cluster, client), None);
}

#[test]
fn per_subject_delivery_order_survives_a_leader_change() {
    let consumer = json!({
        "durable_name": "c", "ack_policy": "explicit", "ack_wait": 600_000_000_000_i64,
        "metadata": {"max_ack_pending_per_subject": "1"},
    });
    let mut cluster = work_queue(&consumer, &["a1", "a2", "a3", "b1"]);
    let (first, mut ack) = next(&mut cluster, 0).expect("a message");
    let (second, _) = next(&mut cluster, 0).expect("a message");
    assert_eq!([first, second], ["a1", "b1"]);
    let client = fail_over(&mut cluster);
    for expected in ["a2", "a3"] {
        assert_eq!(next(&mut cluster, client), None);
        cluster.ask(client, &ack, "+ACK").expect("a confirmation");
        let body;
        (body, ack) = next(&mut cluster, client).expect("a message");
        assert_eq!(body, expected);
        assert!(ack.starts_with("$JS.ACK.S.c.1."), "its first delivery: {ack}");
    }
}

#[test]
fn requested_redelivery_survives_a_leader_change() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({"ack_policy": "explicit"}));
    cluster.fill(0..1);
    let (body, ack) = next(&mut cluster, 0).expect("a message");
    cluster.ask(0, &ack, "+ACK").expect("a confirmation");
    let reply = cluster.api(0, "CONSUMER.REDELIVER.S.c", r#"{"seqs":[1,2]}"#);
    let expected = json!([{"seq": 1, "result": "queued"}, {"seq": 2, "result": "not_found"}]);
    assert_eq!(reply["messages"], expected);

    let client = fail_over(&mut cluster);
    let (again, ack) = next(&mut cluster, client).expect("a message");
    assert!(again == body && ack.starts_with("$JS.ACK.S.c.1.1."), "{ack}");
    cluster.ask(client, &ack, "+ACK").expect("a confirmation");
    assert_eq!(cluster.api(client, "CONSUMER.UNACKED.S.c", "")["messages"], json!([]));
}

#[test]
fn redelivery_and_keys_are_refused_while_a_replica_has_an_earlier_version() {
    let mut profiles = vec![Profile::default(); 3];
    profiles[2].protocol = 1;
    let mut cluster = TestCluster::of(profiles, Settings::default(), 0);
    cluster.add_stream(json!({}));
    cluster.add_consumer(json!({"ack_policy": "explicit"}));
    let create = |metadata: Value| {
        let config = json!({"durable_name": "k", "ack_policy": "explicit", "metadata": metadata});
        ("CONSUMER.CREATE.S.k", json!({"stream_name": "S", "config": config}))
    };
    for (call, body) in [
        ("CONSUMER.REDELIVER.S.c", json!({"seqs": [1]})),
        create(json!({"key_affinity": "true"})),
        create(json!({"key_tokens": "2", "max_ack_pending_per_subject": "1"})),
    ] {
        let reply = cluster.ask(0, &format!("$JS.API.{call}"), &body.to_string());
        let error = reply.expect("a reply")["error"].to_string();
        assert!(error.contains("needs version 0.5 on all replicas"), "{error}");
    }
}

#[test]
fn a_later_replica_that_ignores_the_settings_for_keys_is_a_problem() {
    let mut cluster = TestCluster::new(3);
    cluster.add_stream(json!({}));
    cluster.add_consumer(json!({"ack_policy": "explicit", "metadata": {"key_affinity": "true"}}));
    let differs = |it: &mut TestCluster| {
        it.findings(0).contains(&jetstream_api::problem::Kind::PoliciesDiffer)
    };
    assert!(!differs(&mut cluster));

    cluster.stop(2);
    cluster.profiles[2].protocol = 1;
    cluster.start(2);
    cluster.run_for(Duration::from_secs(12));
    assert!(differs(&mut cluster));
}

#[test]
#[ignore = "long"]
fn busy_key_is_deferred_only_if_every_replica_knows_of_that() {
    for (protocol, deferred) in [(1, Value::Null), (2, json!(4))] {
        let mut profiles = vec![Profile::default(); 3];
        profiles[2].protocol = protocol;
        let mut cluster = TestCluster::of(profiles, Settings::default(), 0);
        cluster.add_stream(json!({}));
        let metadata = json!({"max_ack_pending_per_subject": "1", "max_held_messages": "2"});
        cluster.add_consumer(json!({"ack_policy": "explicit", "metadata": metadata}));
        cluster.make_leader("S.c", 0);
        for _ in 0..6 {
            cluster.ask(0, "s.a", "job").expect("an acknowledgement");
        }
        assert!(next(&mut cluster, 0).is_some() && next(&mut cluster, 0).is_none());
        assert_eq!(cluster.api(0, "CONSUMER.INFO.S.c", "")["num_deferred"], deferred);
    }
}
