//! Dead letters and order per key of a replicated consumer, over changes of its leader.

use super::consuming::{consumer_leader, next};
use super::net::Net;
use serde_json::{Value, json};
use std::time::Duration;

/// A work queue `S` with three replicas, these messages on `s.<first letter>`, and a consumer `c`.
fn work_queue(consumer: &Value, bodies: &[&str]) -> Net {
    let mut net = Net::new(3);
    let stream =
        json!({"name": "S", "subjects": ["s.>"], "num_replicas": 3, "retention": "workqueue"});
    net.api(0, "STREAM.CREATE.S", &stream.to_string());
    let request = json!({"stream_name": "S", "config": consumer});
    net.api(1, "CONSUMER.DURABLE.CREATE.S.c", &request.to_string());
    for body in bodies {
        net.ask(0, &format!("s.{}", &body[..1]), body).expect("an acknowledgement");
    }
    net
}

/// Kills the consumer's leader and waits for the next one; returns a server that runs.
fn fail_over(net: &mut Net) -> usize {
    let leader = consumer_leader(net);
    net.kill(leader, true);
    net.run_for(Duration::from_secs(15));
    (leader + 1) % 3
}

#[test]
fn the_next_leader_stores_the_dead_letter() {
    let consumer = json!({
        "durable_name": "c", "ack_policy": "explicit", "max_deliver": 1,
        "ack_wait": 1_000_000_000, "metadata": {"dead_letter_subject": "DEAD"},
    });
    let mut net = work_queue(&consumer, &["poison"]);
    next(&mut net, 0).expect("a message");
    net.run_for(Duration::from_secs(3));
    assert_eq!(net.api(0, "CONSUMER.INFO.S.c", "")["dead_letters"]["waiting"], 1);
    let client = fail_over(&mut net);
    assert_eq!(net.api(client, "STREAM.INFO.S", "")["state"]["messages"], 1);
    // The server that was killed may be chosen for the new stream.
    net.start((client + 2) % 3);
    net.run_for(Duration::from_secs(5));
    net.api(client, "STREAM.CREATE.DEAD", r#"{"name":"DEAD","num_replicas":2}"#);
    net.run_for(Duration::from_secs(10));
    assert_eq!(net.api(client, "STREAM.INFO.DEAD", "")["state"]["messages"], 1);
    assert_eq!(net.api(client, "STREAM.INFO.S", "")["state"]["messages"], 0);
    assert_eq!(next(&mut net, client), None);
}

#[test]
fn the_next_leader_keeps_subjects_in_order() {
    let consumer = json!({
        "durable_name": "c", "ack_policy": "explicit", "ack_wait": 600_000_000_000_i64,
        "metadata": {"max_ack_pending_per_subject": "1"},
    });
    let mut net = work_queue(&consumer, &["a1", "a2", "a3", "b1"]);
    let (first, mut ack) = next(&mut net, 0).expect("a message");
    let (second, _) = next(&mut net, 0).expect("a message");
    assert_eq!([first, second], ["a1", "b1"]);
    let client = fail_over(&mut net);
    for expected in ["a2", "a3"] {
        assert_eq!(next(&mut net, client), None);
        net.ask(client, &ack, "+ACK").expect("a confirmation");
        let body;
        (body, ack) = next(&mut net, client).expect("a message");
        assert_eq!(body, expected);
        assert!(ack.starts_with("$JS.ACK.S.c.1."), "its first delivery: {ack}");
    }
}
