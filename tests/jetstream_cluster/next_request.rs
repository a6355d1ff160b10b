//! Checks that the next request succeeds as soon as a server has confirmed an operation or has
//! reported that it is healthy. The request must succeed at the first attempt, and through another
//! server.

use serde_json::{Value, json};
use std::time::Duration;
use support::harness::{Client, Cluster, Layout, Message, error_code};

/// One client for each server. Each request uses the next client in turn, and no request is
/// retried.
struct Clients {
    all: Vec<Client>,
    turn: usize,
}

impl Clients {
    fn of(cluster: &Cluster, turn: usize) -> Clients {
        Clients { all: (0..3).map(|n| cluster.client(n)).collect(), turn }
    }

    fn next_client(&mut self) -> &mut Client {
        self.turn += 1;
        &mut self.all[self.turn % 3]
    }

    #[track_caller]
    fn request(&mut self, subject: &str, payload: &str) -> Message {
        let reply = self.next_client().try_request(
            subject,
            &[],
            payload.as_bytes(),
            Duration::from_secs(20),
        );
        let Some(reply) = reply else { panic!("no reply to {subject}") };
        assert_eq!(reply.status(), None, "{subject}");
        reply
    }

    #[track_caller]
    fn api(&mut self, call: &str, body: &Value) -> Value {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        self.request(&format!("$JS.API.{call}"), &body).json()
    }

    #[track_caller]
    fn ok(&mut self, call: &str, body: &Value) -> Value {
        let response = self.api(call, body);
        assert_eq!(error_code(&response), 0, "{call}: {response}");
        response
    }

    #[track_caller]
    fn publish(&mut self, subject: &str, sequence: u64) {
        let ack = self.request(subject, &sequence.to_string()).json();
        assert_eq!(ack["seq"], sequence, "{ack}");
    }

    #[track_caller]
    fn consume(&mut self, sequence: u64) {
        let client = self.next_client();
        client.pull("S", "c", json!({ "batch": 1 }));
        let message = client.next_message();
        assert_eq!(message.text(), sequence.to_string(), "{message:?}");
        self.request(&message.reply, "+ACK");
    }
}

#[test]
#[ignore = "long"]
fn a_get_returns_the_confirmed_put_or_names_the_missing_quorum() {
    const GET: &str = "$JS.API.DIRECT.GET.S.a";
    let mut cluster = Cluster::start(3);
    let mut clients = Clients::of(&cluster, 0);
    let stream = json!({ "name": "S", "subjects": ["a"], "num_replicas": 2, "allow_direct": true });
    clients.ok("STREAM.CREATE.S", &stream);
    // After a step-down, both replicas answer gets.
    clients.ok("STREAM.LEADER.STEPDOWN.S", &Value::Null);
    for sequence in 1..=300 {
        clients.publish("a", sequence);
        assert_eq!(clients.request(GET, "").text(), sequence.to_string());
    }

    let peers = cluster.settled_peers("S", 2);
    cluster.kill(peers[0]);
    let mut client = cluster.client(peers[1]);
    assert_eq!(client.request(GET, "").header.trim_end(), "NATS/1.0 503 No Quorum");
}

#[test]
#[ignore = "long"]
fn every_operation_has_taken_effect_when_it_is_confirmed() {
    let cluster = Cluster::start(3);
    let none = &Value::Null;
    for (turn, replicas) in [3, 1, 3, 1, 3, 1].into_iter().enumerate() {
        let mut clients = Clients::of(&cluster, turn);
        let mut stream = json!({ "name": "S", "subjects": ["a"], "num_replicas": replicas });
        clients.ok("STREAM.CREATE.S", &stream);
        clients.publish("a", 1);
        assert_eq!(clients.ok("STREAM.NAMES", none)["streams"], json!(["S"]));
        stream["subjects"] = json!(["b", "a"]);
        clients.ok("STREAM.UPDATE.S", &stream);
        clients.publish("b", 2);
        clients.ok("STREAM.MSG.GET.S", &json!({ "seq": 2 }));
        stream["allow_direct"] = json!(true);
        clients.ok("STREAM.UPDATE.S", &stream);
        assert_eq!(clients.request("$JS.API.DIRECT.GET.S.a", "").text(), "1");
        clients.ok("STREAM.LEADER.STEPDOWN.S", none);
        clients.publish("a", 3);
        cluster.system(turn % 3).api_ok("META.LEADER.STEPDOWN", Value::Null);

        let config = json!({ "durable_name": "c", "ack_policy": "explicit" });
        let mut consumer = json!({ "stream_name": "S", "config": config });
        clients.ok("CONSUMER.CREATE.S.c", &consumer);
        clients.consume(1);
        assert_eq!(clients.ok("CONSUMER.INFO.S.c", none)["num_ack_pending"], 0);
        consumer["config"]["filter_subject"] = json!("a");
        clients.ok("CONSUMER.CREATE.S.c", &consumer);
        clients.consume(3);
        clients.ok("CONSUMER.RESET.S.c", &json!({ "seq": 1 }));
        clients.consume(1);
        clients.ok("CONSUMER.PAUSE.S.c", &json!({ "pause_until": "2200-01-01T00:00:00Z" }));
        assert_eq!(clients.ok("CONSUMER.INFO.S.c", none)["paused"], true);
        clients.ok("CONSUMER.PAUSE.S.c", none);
        clients.ok("CONSUMER.LEADER.STEPDOWN.S.c", none);
        clients.consume(3);
        clients.ok("CONSUMER.DELETE.S.c", none);
        assert_eq!(error_code(&clients.api("CONSUMER.INFO.S.c", none)), 10014);

        clients.ok("STREAM.MSG.DELETE.S", &json!({ "seq": 2 }));
        assert_eq!(error_code(&clients.api("STREAM.MSG.GET.S", &json!({ "seq": 2 }))), 10037);
        clients.ok("STREAM.PURGE.S", none);
        assert_eq!(clients.ok("STREAM.INFO.S", none)["state"]["messages"], 0);
        stream["num_replicas"] = json!(4 - replicas);
        clients.ok("STREAM.UPDATE.S", &stream);
        clients.publish("a", 4);
        cluster.settled_peers("S", 4 - replicas);
        clients.ok("STREAM.DELETE.S", none);
        assert_eq!(error_code(&clients.api("STREAM.INFO.S", none)), 10059);
    }
}

#[test]
fn r1_streams_and_consumers_are_reachable_as_soon_as_their_server_is_healthy() {
    // Delay the routes, so that `/healthz` would be seen to pass if it did not wait for the
    // server's subscriptions to reach the other servers.
    let route_delay = Duration::from_millis(100);
    let mut cluster = Cluster::start_with(Layout { proxied: true, route_delay, ..Layout::of(3) });
    cluster.client(0).create_stream(json!({ "name": "S" }));
    cluster
        .client(0)
        .create_consumer("S", json!({ "durable_name": "c", "ack_policy": "explicit" }));
    let host = cluster.stream_leader("S");
    for sequence in 1..=2 {
        cluster.stop(host);
        cluster.launch(host);
        let mut clients = Clients::of(&cluster, host);
        cluster.wait_for_monitor(host, "/healthz", json!({ "status": "ok" }));
        clients.publish("S", sequence);
        clients.consume(sequence);
    }
}

/// nats-py finds no keys in a bucket if the info of its watcher overtakes the first delivery.
#[test]
#[ignore = "long"]
fn an_info_without_pending_messages_arrives_after_the_deliveries() {
    let cluster = Cluster::start(3);
    let mut clients = Clients::of(&cluster, 0);
    clients.ok("STREAM.CREATE.S", &json!({ "name": "S", "subjects": ["a"] }));
    clients.request("a", &"x".repeat(900_000));
    for round in 0..90 {
        let (client, name) = (clients.next_client(), format!("c{round}"));
        client.subscribe(&name);
        let config = json!({
            "name": name, "deliver_subject": name, "ack_policy": "none", "mem_storage": true,
        });
        client.create_consumer("S", config);
        client.api_until(&format!("CONSUMER.INFO.S.{name}"), |info| info["num_pending"] == 0);
        assert!(client.try_next_message(Duration::ZERO).is_some(), "round {round}");
    }
}
