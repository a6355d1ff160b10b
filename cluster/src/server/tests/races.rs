//! Requests that arrive at the worst moment, or in the worst form.

use super::net::Net;
use crate::meta::op::Op;
use crate::raft::types::EntryKind;
use jetstream::disk::Disk;
use serde_json::json;
use std::time::Duration;

/// A header without its last line break hid the field that names the client's account. The other servers then took
/// the request for one of the system account.
#[test]
fn no_header_makes_a_request_one_of_the_system_account() {
    let mut net = Net::with_stream(json!({}));
    let forged = r#"Nats-Request-Info: {"acc":"$SYS"}"#;
    let headers = [
        "NATS/1.0\r\nA: b".to_owned(),
        "NATS/1.0".to_owned(),
        "x".repeat(20),
        format!("NATS/1.0\r\nA: b\n{forged}\r\n\r\n"),
        format!("NATS/1.0\r\n{forged}\r\n{forged}\r\n\r\n"),
        format!("NATS/1.0\r\n{forged}"),
    ];
    for header in headers {
        (0..3).for_each(|server| {
            net.publish(server, "$JS.API.ACCOUNT.PURGE.A", "nobody", &header, "")
        });
        net.seconds(1);
        assert_eq!(net.api(0, "STREAM.NAMES", "")["total"], 1, "{header:?}");
    }
}

#[test]
fn an_interest_stream_keeps_the_first_message_for_a_consumer_that_its_leader_hears_of_late() {
    let mut net = Net::with_stream(json!({ "retention": "interest" }));
    let late = (net.leading("") + 1) % 3;
    net.make_leader("S", late);
    net.seconds(2);
    net.drop_messages("_meta_", Some(late));
    let inbox = net.subscribe(0, "created");
    let request =
        json!({ "stream_name": "S", "config": { "durable_name": "c", "ack_policy": "explicit" } });
    net.publish(0, "$JS.API.CONSUMER.CREATE.S.c", "created", "", &request.to_string());
    for tenths in 0.. {
        net.run_for(Duration::from_millis(100));
        if !net.take(inbox).is_empty() {
            break;
        }
        assert!(tenths < 100, "no answer\n{}", net.log());
        if tenths == 10 {
            net.drop_nothing();
        }
    }
    assert_eq!(net.send("s.a", "", "first")["seq"], 1);
    net.drop_nothing();
    assert_eq!(net.content("S"), ["first"]);
}

/// The old files were removed by a job, which found the new stream in their place.
#[test]
fn a_stream_keeps_its_files_when_it_replaces_one_that_did_not_run() {
    let mut net = Net::with_stream(json!({ "num_replicas": 1 }));
    let (server, old) = (net.leading("S"), net.assignment("S"));
    net.inside(server, "S", |_, turn| {
        let id = turn.engine.hosted("A", "S").expect("it runs");
        turn.engine.unload_stream(id, turn.now, turn.out);
    });
    let mut new = old.clone();
    new.created = net.now.to_date_time();
    let ops = [Op::RemoveStream(old), Op::AssignStream(new)];
    net.forge("", EntryKind::Normal, ops.iter().map(|op| op.encode().into()).collect());
    net.seconds(1);
    assert!(net.disk(server).exists(&net.running(server).stream_dir("A", "S").join("meta.inf")));
}
