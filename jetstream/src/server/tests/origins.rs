//! Which stream a source means, and how far it has come: origins that are made anew, positions that outlive
//! their messages.

use super::net::{Net, both};
use super::*;
use serde_json::json;

/// A consumer that was provided delivers to the same subject again when it is made anew with its stream: its
/// messages were passed over, and acknowledged.
#[test]
fn a_provided_consumer_that_counts_anew_loses_nothing() {
    let mut net = Net::new();
    let origin = |net: &mut Net| {
        net.stream(json!({"name": "O", "subjects": ["foo"], "retention": "workqueue"}));
        net.publish_many("foo", 3);
        net.consumer(
            "O",
            json!({
                "durable_name": "C", "deliver_subject": "deliver", "ack_policy": "flow_control",
                "idle_heartbeat": 1_000_000_000
            }),
        );
    };
    origin(&mut net);
    let consumer = json!({"name": "C", "deliver_subject": "deliver"});
    net.stream(json!({"name": "S", "sources": [{"name": "O", "consumer": consumer}]}));
    net.seconds(1);
    net.publish_many("foo", 7);
    net.api("STREAM.DELETE.O", "");
    origin(&mut net);
    for _ in 0..30 {
        // There is always something to deliver, and no heartbeat.
        net.publish("foo", "");
        net.millis(200);
    }
    net.seconds(3);
    let expected: Vec<u64> = (1..=10).chain(1..=33).collect();
    assert_eq!(origins(&mut net, "S"), expected);
}

/// The sequences that a stream's messages had in their origins.
fn origins(net: &mut Net, stream: &str) -> Vec<u64> {
    let last = net.state(stream)["last_seq"].as_u64().unwrap_or(0);
    let mut found = Vec::new();
    for sequence in 1..=last {
        let got = net.api(&format!("STREAM.MSG.GET.{stream}"), json!({"seq": sequence}));
        let Some(header) = got["message"]["hdrs"].as_str() else { continue };
        let header = data_encoding::BASE64.decode(header.as_bytes()).expect("base 64");
        let value = crate::headers::value(&header, "Nats-Stream-Source").expect("it is sourced");
        let field = value.split(|byte| *byte == b' ').nth(1).expect("a sequence");
        found.push(String::from_utf8_lossy(field).parse().expect("a number"));
    }
    found
}

/// A stream that sourced another one ignored all messages after that one was made anew, until it had got as
/// far as the one before.
#[test]
fn an_origin_that_is_made_anew_is_taken_from_its_start() {
    for retention in ["limits", "interest", "workqueue"] {
        for is_provided in [false, true] {
            let mut net = Net::new();
            let origin = |net: &mut Net| {
                net.stream(json!({"name": "O", "subjects": ["foo"], "retention": retention}));
                if is_provided {
                    net.consumer(
                        "O",
                        json!({
                            "durable_name": "C", "deliver_subject": "deliver",
                            "ack_policy": "flow_control", "idle_heartbeat": 1_000_000_000
                        }),
                    );
                }
            };
            origin(&mut net);
            let mut source = json!({"name": "O"});
            if is_provided {
                source["consumer"] = json!({"name": "C", "deliver_subject": "deliver"});
            }
            net.stream(json!({"name": "S", "sources": [source]}));
            net.seconds(1);
            net.publish_many("foo", 10);
            net.seconds(1);
            assert_eq!(net.messages("S"), 10, "{retention} {is_provided}");
            net.api("STREAM.DELETE.O", "");
            net.seconds(1);
            origin(&mut net);
            // It notices that the consumer is silent, and asks for it.
            net.seconds(60);
            net.publish_many("foo", 5);
            net.seconds(1);
            assert_eq!(net.messages("S"), 15, "{retention} {is_provided}");
            let expected: Vec<u64> = (1..=10).chain(1..=5).collect();
            assert_eq!(origins(&mut net, "S"), expected);
            let consumers = net.info("O")["state"]["consumer_count"].clone();
            let expected = u64::from(is_provided || retention != "limits");
            assert_eq!(consumers, expected, "{retention} {is_provided}");
        }
    }
}

#[test]
fn the_start_that_is_asked_for_counts_for_an_origin_that_is_made_anew() {
    let mut net = Net::new();
    net.stream(json!({"name": "O", "subjects": ["foo"]}));
    let start = json!({"name": "O", "opt_start_seq": 6});
    net.stream(json!({"name": "S", "sources": [start]}));
    net.seconds(1);
    net.publish_many("foo", 10);
    net.seconds(1);
    assert_eq!(origins(&mut net, "S"), [6, 7, 8, 9, 10]);
    net.api("STREAM.DELETE.O", "");
    net.seconds(1);
    net.stream(json!({"name": "O", "subjects": ["foo"]}));
    net.seconds(30);
    net.publish_many("foo", 10);
    net.seconds(1);
    assert_eq!(origins(&mut net, "S"), [6, 7, 8, 9, 10, 6, 7, 8, 9, 10]);
}

#[test]
fn a_stream_tells_who_sources_it_which_one_it_is() {
    let mut net = Net::new();
    net.stream(json!({"name": "O", "subjects": ["foo"]}));
    let created = net.info("O")["created"].as_str().expect("a time").to_owned();
    let identity = crate::stream::sourcing::names::short_hash(&created);
    // As the reference makes it of that time.
    let known = crate::stream::sourcing::names::short_hash("2026-08-21T10:00:00.123456789Z");
    assert_eq!(known, "b8CXINeR");
    let ask = |net: &mut Net, call: &str, config: Value, fields: &[(&str, &str)]| {
        let body = json!({"stream_name": "O", "config": config}).to_string();
        net.request_with(&format!("$JS.API.{call}"), fields, &body)
    };
    let direct = json!({"deliver_subject": "d", "direct": true, "ack_policy": "none"});
    let field = "Nats-Stream-Identity";
    for meant in [&[][..], &[(field, "")], &[(field, &identity)]] {
        let answer = ask(&mut net, "CONSUMER.CREATE.O", direct.clone(), meant);
        assert!(answer.body.contains("\"created\""), "{answer:?}");
        assert_eq!(answer.field(field), identity);
    }
    let refused = ask(&mut net, "CONSUMER.CREATE.O", direct, &[(field, "other")]);
    let error: Value = serde_json::from_str(&refused.body).expect("JSON");
    assert_eq!(code(&error), 10225);
    let text = format!("consumer's stream identity does not match: {identity}");
    assert_eq!(error["error"]["description"], text);
    assert_eq!(refused.field(field), "");
    // Other consumers have nothing to do with it.
    let durable = json!({"durable_name": "C"});
    let answer = ask(&mut net, "CONSUMER.CREATE.O.C", durable, &[(field, "other")]);
    assert!(answer.body.contains("\"created\"") && answer.header.is_empty(), "{answer:?}");
    let reset = "$JS.API.CONSUMER.RESET.O.C";
    assert_eq!(net.request(reset, "").field(field), "");
    for meant in ["", "other"] {
        let answer = net.request_with(reset, &[(field, meant)], "");
        assert!(answer.body.contains("\"reset_seq\":1"), "{answer:?}");
        assert_eq!(answer.field(field), identity);
    }
}

/// Before 2.15 the reference did not answer, because a direct consumer has no store.
#[test]
fn a_direct_consumer_can_be_reset() {
    let mut net = Net::new();
    net.stream(json!({"name": "O", "subjects": ["foo"]}));
    net.publish_many("foo", 3);
    let inbox = net.subscribe("d");
    let direct = json!({"name": "C", "deliver_subject": "d", "direct": true, "ack_policy": "none"});
    let created = net.api("CONSUMER.CREATE.O.C", json!({"stream_name": "O", "config": direct}));
    assert_eq!(code(&created), 0, "{created}");
    assert_eq!(net.take(inbox).len(), 3);
    assert_eq!(net.api("CONSUMER.RESET.O.C", json!({"seq": 2}))["reset_seq"], 2);
    let again: Vec<u64> = net.take(inbox).iter().map(|it| it.stream_sequence()).collect();
    assert_eq!(again, [2, 3]);
}

/// After a purge and a restart, sourcing began again from a time, or from the beginning.
#[test]
fn positions_of_sources_outlive_their_messages() {
    both(|net, storage| {
        net.stream(json!({"name": "O", "subjects": ["foo"], "storage": "file"}));
        net.stream(json!({"name": "S", "sources": [{"name": "O"}], "storage": storage}));
        net.seconds(1);
        net.publish_many("foo", 5);
        net.seconds(1);
        assert_eq!(net.info("S")["sources"][0]["seq"], 5);
        assert_eq!(net.purge("S", ""), 5);
        if storage == "file" {
            net.restart();
            net.seconds(1);
        }
        net.change("S", &json!({"description": "changed"}));
        net.publish_many("foo", 2);
        net.seconds(1);
        assert_eq!(origins(net, "S"), [6, 7]);
        // A source that is removed is forgotten.
        net.purge("S", "");
        net.change("S", &json!({"sources": null, "subjects": ["own"]}));
        net.change("S", &json!({"sources": [{"name": "O", "opt_start_seq": 1}]}));
        net.seconds(1);
        assert_eq!(origins(net, "S"), [1, 2, 3, 4, 5, 6, 7]);
    });
}

/// What was stored after the file was written is read again, even if it was removed since.
#[test]
fn positions_are_found_after_a_crash() {
    let mut net = Net::new();
    net.stream(json!({"name": "O", "subjects": ["foo"]}));
    let queue = json!({"name": "S", "sources": [{"name": "O"}], "retention": "workqueue"});
    net.stream(queue);
    net.consumer("S", json!({"durable_name": "C", "ack_policy": "explicit"}));
    net.seconds(1);
    net.publish_many("foo", 3);
    // The index is written now and then, and what tells of the sources with it.
    net.seconds(300);
    net.publish_many("foo", 4);
    net.seconds(1);
    for message in net.pull("S", "C", json!({"batch": 7})) {
        net.ack(&message);
    }
    net.seconds(1);
    assert_eq!(net.messages("S"), 0);
    net.crash();
    net.seconds(1);
    assert_eq!(net.info("S")["sources"][0]["seq"], 7);
    net.publish_many("foo", 1);
    net.seconds(1);
    let left: Vec<String> = net
        .pull("S", "C", json!({"batch": 9, "no_wait": true}))
        .iter()
        .filter(|message| !message.reply.is_empty())
        .map(|message| message.field("Nats-Stream-Source").to_owned())
        .collect();
    assert_eq!(left.len(), 1, "{left:?}");
    assert!(left[0].starts_with("O 8 "), "{left:?}");
}

/// Clients could say that a message came from a source, and so mislead the stream about how far it has come.
#[test]
fn only_sources_say_where_messages_come_from() {
    let mut net = Net::new();
    net.stream(json!({
        "name": "S", "subjects": ["foo"], "allow_atomic": true, "allow_batched": true
    }));
    let field = ("Nats-Stream-Source", "bar");
    let refused = net.publish_with("foo", &[field], "");
    assert_eq!(refused["error"]["err_code"], 10227);
    assert_eq!(refused["error"]["description"], "message stream source header is not allowed");
    // Without a value it says nothing.
    assert_eq!(net.publish_with("foo", &[("Nats-Stream-Source", "")], "")["seq"], 1);
    let batch = [("Nats-Batch-Id", "b"), ("Nats-Batch-Sequence", "1"), ("Nats-Batch-Commit", "1")];
    let [id, sequence, commit] = batch;
    let refused = net.publish_with("foo", &[id, sequence, commit, field], "");
    assert_eq!(refused["error"]["err_code"], 10227);
    assert_eq!(net.messages("S"), 1);
}
