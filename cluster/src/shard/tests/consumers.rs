//! Consumers of streams with three replicas.

use super::test_cluster::TestCluster;
use serde_json::{Value, json};
use std::time::Duration;

fn with_messages(retention: &str, count: usize) -> TestCluster {
    let mut cluster = TestCluster::new(3);
    let config = json!({
        "name": "S", "subjects": ["s.>"], "num_replicas": 3, "retention": retention,
    });
    cluster.api(0, "STREAM.CREATE.S", &config.to_string());
    let requested = r#"{"stream_name":"S","config":{"durable_name":"c","ack_policy":"explicit","ack_wait":2000000000}}"#;
    cluster.api(1, "CONSUMER.DURABLE.CREATE.S.c", requested);
    for n in 0..count {
        cluster.ask(n % 3, "s.a", &n.to_string()).expect("an acknowledgement");
    }
    cluster
}

/// Fetches the next message. Returns its payload and its acknowledgement subject.
pub(crate) fn next(cluster: &mut TestCluster, server: usize) -> Option<(String, String)> {
    let inbox = cluster.subscribe(server, "next");
    let request = r#"{"batch":1,"expires":3000000000}"#;
    cluster.publish(server, "$JS.API.CONSUMER.MSG.NEXT.S.c", "next", "", request);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    for _ in 0..400 {
        cluster.run_for(Duration::from_millis(10));
        let messages = cluster.take(inbox);
        if let Some(message) = messages.iter().find(|message| !message.payload.is_empty()) {
            return Some((text(&message.payload), text(&message.reply)));
        }
    }
    None
}

pub(crate) fn consumer_leader(cluster: &mut TestCluster) -> usize {
    let leads = |cluster: &mut TestCluster, server| cluster.leads_consumer(server);
    (0..3).find(|server| leads(cluster, *server)).expect("a leader")
}

#[test]
#[ignore = "long"]
fn each_message_is_delivered_and_acknowledged_wherever_the_client_is() {
    let mut cluster = with_messages("limits", 9);
    for n in 0..9 {
        let (body, reply) = next(&mut cluster, n % 3).expect("a message");
        assert_eq!(body, n.to_string());
        cluster.ask((n + 1) % 3, &reply, "+ACK").expect("a confirmation");
    }
    let info = cluster.api(2, "CONSUMER.INFO.S.c", "");
    assert_eq!(info["ack_floor"]["stream_seq"], 9, "{info}");
    assert_eq!((&info["num_ack_pending"], &info["num_pending"]), (&json!(0), &json!(0)));
}

#[test]
#[ignore = "long"]
fn a_new_consumer_leader_continues_where_the_old_leader_stopped() {
    let mut cluster = with_messages("limits", 8);
    let mut seen: Vec<String> = Vec::new();
    for _ in 0..4 {
        let (body, reply) = next(&mut cluster, 0).expect("a message");
        cluster.ask(0, &reply, "+ACK").expect("a confirmation");
        seen.push(body);
    }
    let (unacknowledged, _) = next(&mut cluster, 0).expect("a message");
    let leader = consumer_leader(&mut cluster);
    cluster.kill(leader, true);
    cluster.run_for(Duration::from_secs(12));
    let client = (leader + 1) % 3;
    let mut again = Vec::new();
    while let Some((body, reply)) = next(&mut cluster, client) {
        cluster.ask(client, &reply, "+ACK").expect("a confirmation");
        again.push(body);
    }
    assert!(again.contains(&unacknowledged));
    seen.extend(again);
    seen.sort();
    let all: Vec<String> = (0..8).map(|n| n.to_string()).collect();
    assert_eq!(seen, all, "each is acknowledged once");
}

#[test]
#[ignore = "long"]
fn acknowledged_messages_of_a_work_queue_are_removed_from_all_replicas() {
    let mut cluster = with_messages("workqueue", 6);
    for _ in 0..4 {
        let (_, reply) = next(&mut cluster, 2).expect("a message");
        cluster.ask(2, &reply, "+ACK").expect("a confirmation");
    }
    cluster.run_for(Duration::from_secs(3));
    for server in 0..3 {
        let id = cluster.member(server).engine().hosted("A", "S").expect("it has a copy");
        let state =
            cluster.member(server).engine().stream(id).map(|it| it.state()).expect("it is there");
        assert_eq!((state.messages, state.first_seq.get()), (2, 5), "server {server}");
    }
}

#[test]
fn push_consumers_deliver_to_clients_of_other_servers() {
    let mut cluster = with_messages("limits", 3);
    let inbox = cluster.subscribe(2, "deliver");
    let requested = r#"{"stream_name":"S","config":{"durable_name":"p","ack_policy":"none","deliver_subject":"deliver"}}"#;
    cluster.api(0, "CONSUMER.DURABLE.CREATE.S.p", requested);
    cluster.run_for(Duration::from_secs(1));
    let bodies: Vec<Value> = cluster
        .take(inbox)
        .iter()
        .map(|m| serde_json::from_slice(&m.payload).expect("JSON"))
        .collect();
    assert_eq!(bodies, [0, 1, 2]);
}

#[test]
#[ignore = "long"]
fn an_inactive_consumer_is_deleted_on_all_servers() {
    let mut cluster = with_messages("limits", 1);
    let requested = r#"{"stream_name":"S","config":{"name":"e","ack_policy":"explicit","inactive_threshold":2000000000}}"#;
    cluster.api(2, "CONSUMER.CREATE.S.e", requested);
    assert_eq!(cluster.api(0, "CONSUMER.NAMES.S", "")["consumers"], json!(["c", "e"]));
    cluster.run_for(Duration::from_secs(10));
    assert_eq!(cluster.api(0, "CONSUMER.NAMES.S", "")["consumers"], json!(["c"]));
}

#[test]
#[ignore = "long"]
fn a_consumer_stays_paused_after_a_change_of_leader() {
    let mut cluster = with_messages("limits", 3);
    let until = "2099-01-01T00:00:00Z";
    let paused = cluster.api(0, "CONSUMER.PAUSE.S.c", &format!(r#"{{"pause_until":"{until}"}}"#));
    assert_eq!(paused["paused"], true);
    cluster.run_for(Duration::from_secs(1));
    assert!(next(&mut cluster, 0).is_none());
    cluster.api(1, "CONSUMER.LEADER.STEPDOWN.S.c", "");
    cluster.run_for(Duration::from_secs(1));
    assert!(next(&mut cluster, 1).is_none());
    cluster.api(2, "CONSUMER.PAUSE.S.c", "");
    cluster.run_for(Duration::from_secs(1));
    assert_eq!(next(&mut cluster, 2).expect("a message").0, "0");
}

/// The consumer waits for a ReadIndex round of its stream, during which the other requests arrive.
#[test]
fn each_of_several_identical_creations_of_an_unreplicated_consumer_gets_its_reply() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.fill(0..3);
    cluster.transit().delay = std::time::Duration::from_millis(2);
    let inbox = cluster.subscribe(0, "created");
    for round in 0..5 {
        let name = format!("c{round}");
        let config = json!({ "durable_name": name, "ack_policy": "explicit", "num_replicas": 1 });
        let body = json!({ "stream_name": "S", "config": config }).to_string();
        for _ in 0..3 {
            cluster.publish(0, &format!("$JS.API.CONSUMER.CREATE.S.{name}"), "created", "", &body);
        }
        cluster.seconds(1);
        let replies = cluster.take(inbox).into_iter().map(|it| serde_json::from_slice(&it.payload));
        let pending: Vec<_> = replies
            .map(|it: serde_json::Result<serde_json::Value>| {
                it.expect("JSON")["num_pending"].clone()
            })
            .collect();
        assert_eq!(pending, [3; 3], "round {round}");
    }
}

#[test]
#[ignore = "long"]
fn a_waiting_creation_gets_an_error_if_its_consumer_is_deleted_or_too_many_wait() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.transit().delay = std::time::Duration::from_millis(2);
    let inbox = cluster.subscribe(0, "created");
    for (round, requests) in [1, 1, 1, 3, 300].into_iter().enumerate() {
        let name = format!("c{round}");
        let config = json!({ "durable_name": name, "ack_policy": "explicit", "num_replicas": 1 });
        let body = json!({ "stream_name": "S", "config": config }).to_string();
        for _ in 0..requests {
            cluster.publish(0, &format!("$JS.API.CONSUMER.CREATE.S.{name}"), "created", "", &body);
        }
        cluster.publish(0, &format!("$JS.API.CONSUMER.DELETE.S.{name}"), "deleted", "", "");
        cluster.seconds(1);

        let replies = cluster.take(inbox);
        assert_eq!(replies.len(), requests, "round {round}");
        for reply in replies {
            let reply: serde_json::Value = serde_json::from_slice(&reply.payload).expect("JSON");
            let code = &reply["error"]["err_code"];
            let is_refused = code == 10012 || (code == 10008 && requests > 256);
            assert!(reply["name"] == name || is_refused, "{reply}");
        }
        let info = cluster.ask(0, &format!("$JS.API.CONSUMER.INFO.S.{name}"), "");
        assert_eq!(info.expect("a reply")["error"]["err_code"], 10014);
    }
}
