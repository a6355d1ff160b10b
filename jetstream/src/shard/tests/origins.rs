//! The identity of a source's origin, and the source's position in it: recreated origins, and
//! positions that outlive their messages.

use super::backups::{backup, state};
use super::test_server::{TestServer, both};
use super::*;
use serde_json::json;

/// A user-provided consumer that is recreated with its stream delivers to the same subject again.
/// In an earlier version, its messages were skipped and acknowledged.
#[test]
fn a_source_loses_no_message_when_its_origin_and_user_provided_consumer_are_recreated() {
    let mut server = TestServer::new();
    let origin = |server: &mut TestServer| {
        server.stream(json!({"name": "O", "subjects": ["foo"], "retention": "workqueue"}));
        server.publish_many("foo", 3);
        server.consumer(
            "O",
            json!({
                "durable_name": "C", "deliver_subject": "deliver", "ack_policy": "flow_control",
                "idle_heartbeat": 1_000_000_000
            }),
        );
    };
    origin(&mut server);
    let consumer = json!({"name": "C", "deliver_subject": "deliver"});
    server.stream(json!({"name": "S", "sources": [{"name": "O", "consumer": consumer}]}));
    server.seconds(1);
    server.publish_many("foo", 7);
    server.api("STREAM.DELETE.O", "");
    origin(&mut server);
    for _ in 0..30 {
        // Publish steadily, so that the consumer is never idle and sends no heartbeat.
        server.publish("foo", "");
        server.millis(200);
    }
    server.seconds(3);
    let expected: Vec<u64> = (1..=10).chain(1..=33).collect();
    assert_eq!(origins(&mut server, "S"), expected);
}

/// The sequences that a stream's messages had in their origins.
fn origins(server: &mut TestServer, stream: &str) -> Vec<u64> {
    let last = server.state(stream)["last_seq"].as_u64().unwrap_or(0);
    let mut found = Vec::new();
    for sequence in 1..=last {
        let got = server.api(&format!("STREAM.MSG.GET.{stream}"), json!({"seq": sequence}));
        let Some(header) = got["message"]["hdrs"].as_str() else { continue };
        let header = data_encoding::BASE64.decode(header.as_bytes()).expect("base 64");
        let value =
            jetstream_api::headers::value(&header, "Nats-Stream-Source").expect("it is sourced");
        let field = value.split(|byte| *byte == b' ').nth(1).expect("a sequence");
        found.push(String::from_utf8_lossy(field).parse().expect("a number"));
    }
    found
}

/// Regression test: after its origin was recreated, a sourcing stream ignored all messages until
/// the new origin had reached the old origin's sequence.
#[test]
#[ignore = "long"]
fn recreated_origin_is_sourced_from_its_beginning() {
    for retention in ["limits", "interest", "workqueue"] {
        for is_provided in [false, true] {
            let mut server = TestServer::new();
            let origin = |server: &mut TestServer| {
                server.stream(json!({"name": "O", "subjects": ["foo"], "retention": retention}));
                if is_provided {
                    server.consumer(
                        "O",
                        json!({
                            "durable_name": "C", "deliver_subject": "deliver",
                            "ack_policy": "flow_control", "idle_heartbeat": 1_000_000_000
                        }),
                    );
                }
            };
            origin(&mut server);
            let mut source = json!({"name": "O"});
            if is_provided {
                source["consumer"] = json!({"name": "C", "deliver_subject": "deliver"});
            }
            server.stream(json!({"name": "S", "sources": [source]}));
            server.seconds(1);
            server.publish_many("foo", 10);
            server.seconds(1);
            assert_eq!(server.messages("S"), 10, "{retention} {is_provided}");
            server.api("STREAM.DELETE.O", "");
            server.seconds(1);
            origin(&mut server);
            // The source notices that the consumer is silent, and requests it again.
            server.seconds(60);
            server.publish_many("foo", 5);
            server.seconds(1);
            assert_eq!(server.messages("S"), 15, "{retention} {is_provided}");
            let expected: Vec<u64> = (1..=10).chain(1..=5).collect();
            assert_eq!(origins(&mut server, "S"), expected);
            let consumers = server.info("O")["state"]["consumer_count"].clone();
            let expected = u64::from(is_provided || retention != "limits");
            assert_eq!(consumers, expected, "{retention} {is_provided}");
        }
    }
}

#[test]
fn configured_start_applies_to_a_recreated_origin() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "O", "subjects": ["foo"]}));
    let start = json!({"name": "O", "opt_start_seq": 6});
    server.stream(json!({"name": "S", "sources": [start]}));
    server.seconds(1);
    server.publish_many("foo", 10);
    server.seconds(1);
    assert_eq!(origins(&mut server, "S"), [6, 7, 8, 9, 10]);
    server.api("STREAM.DELETE.O", "");
    server.seconds(1);
    server.stream(json!({"name": "O", "subjects": ["foo"]}));
    server.seconds(30);
    server.publish_many("foo", 10);
    server.seconds(1);
    assert_eq!(origins(&mut server, "S"), [6, 7, 8, 9, 10, 6, 7, 8, 9, 10]);
}

#[test]
fn consumer_create_and_reset_replies_to_a_source_carry_nats_stream_identity() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "O", "subjects": ["foo"]}));
    let created = server.info("O")["created"].as_str().expect("a time").to_owned();
    let identity = jetstream_util::base62::short_hash(&created);
    // This is the identity that the Go server computes for that time.
    let known = jetstream_util::base62::short_hash("2026-08-21T10:00:00.123456789Z");
    assert_eq!(known, "b8CXINeR");
    let ask = |server: &mut TestServer, call: &str, config: Value, fields: &[(&str, &str)]| {
        let body = json!({"stream_name": "O", "config": config}).to_string();
        server.request_with(&format!("$JS.API.{call}"), fields, &body)
    };
    let direct = json!({"deliver_subject": "d", "direct": true, "ack_policy": "none"});
    let field = "Nats-Stream-Identity";
    for meant in [&[][..], &[(field, "")], &[(field, &identity)]] {
        let response = ask(&mut server, "CONSUMER.CREATE.O", direct.clone(), meant);
        assert!(response.body.contains("\"created\""), "{response:?}");
        assert_eq!(response.field(field), identity);
    }
    let refused = ask(&mut server, "CONSUMER.CREATE.O", direct, &[(field, "other")]);
    let error: Value = serde_json::from_str(&refused.body).expect("JSON");
    assert_eq!(code(&error), 10225);
    let text = format!("consumer's stream identity does not match: {identity}");
    assert_eq!(error["error"]["description"], text);
    assert_eq!(refused.field(field), "");
    // The identity does not apply to other consumers.
    let durable = json!({"durable_name": "C"});
    let response = ask(&mut server, "CONSUMER.CREATE.O.C", durable, &[(field, "other")]);
    assert!(response.body.contains("\"created\"") && response.header.is_empty(), "{response:?}");
    let reset = "$JS.API.CONSUMER.RESET.O.C";
    assert_eq!(server.request(reset, "").field(field), "");
    for meant in ["", "other"] {
        let response = server.request_with(reset, &[(field, meant)], "");
        assert!(response.body.contains("\"reset_seq\":1"), "{response:?}");
        assert_eq!(response.field(field), identity);
    }
}

/// Before 2.15 the Go server did not answer, because a direct consumer has no store.
#[test]
fn a_direct_consumer_can_be_reset() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "O", "subjects": ["foo"]}));
    server.publish_many("foo", 3);
    let inbox = server.subscribe("d");
    let direct = json!({"name": "C", "deliver_subject": "d", "direct": true, "ack_policy": "none"});
    let created = server.api("CONSUMER.CREATE.O.C", json!({"stream_name": "O", "config": direct}));
    assert_eq!(code(&created), 0, "{created}");
    assert_eq!(server.take(inbox).len(), 3);
    assert_eq!(server.api("CONSUMER.RESET.O.C", json!({"seq": 2}))["reset_seq"], 2);
    let again: Vec<u64> = server.take(inbox).iter().map(|it| it.stream_sequence()).collect();
    assert_eq!(again, [2, 3]);
}

/// Regression test: after a purge and a restart, sourcing restarted from a time, or from the
/// beginning.
#[test]
fn source_position_is_kept_after_the_copied_messages_are_purged() {
    both(|server, storage| {
        server.stream(json!({"name": "O", "subjects": ["foo"], "storage": "file"}));
        server.stream(json!({"name": "S", "sources": [{"name": "O"}], "storage": storage}));
        server.seconds(1);
        server.publish_many("foo", 5);
        server.seconds(1);
        assert_eq!(server.info("S")["sources"][0]["seq"], 5);
        assert_eq!(server.purge("S", ""), 5);
        if storage == "file" {
            server.restart();
            server.seconds(1);
        }
        server.change("S", &json!({"description": "changed"}));
        server.publish_many("foo", 2);
        server.seconds(1);
        assert_eq!(origins(server, "S"), [6, 7]);
        // A source that is removed is forgotten.
        server.purge("S", "");
        server.change("S", &json!({"sources": null, "subjects": ["own"]}));
        server.change("S", &json!({"sources": [{"name": "O", "opt_start_seq": 1}]}));
        server.seconds(1);
        assert_eq!(origins(server, "S"), [1, 2, 3, 4, 5, 6, 7]);
    });
}

/// Messages that were stored after the file was written are read again, even if they have been
/// removed since.
#[test]
fn source_position_is_recovered_after_a_crash_of_an_empty_work_queue() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "O", "subjects": ["foo"]}));
    let queue = json!({"name": "S", "sources": [{"name": "O"}], "retention": "workqueue"});
    server.stream(queue);
    server.consumer("S", json!({"durable_name": "C", "ack_policy": "explicit"}));
    server.seconds(1);
    server.publish_many("foo", 3);
    // The index is written periodically, together with the positions of the sources.
    server.seconds(300);
    server.publish_many("foo", 4);
    server.seconds(1);
    for message in server.pull("S", "C", json!({"batch": 7})) {
        server.ack(&message);
    }
    server.seconds(1);
    assert_eq!(server.messages("S"), 0);
    server.crash();
    server.seconds(1);
    assert_eq!(server.info("S")["sources"][0]["seq"], 7);
    server.publish_many("foo", 1);
    server.seconds(1);
    let left: Vec<String> = server
        .pull("S", "C", json!({"batch": 9, "no_wait": true}))
        .iter()
        .filter(|message| !message.reply.is_empty())
        .map(|message| message.field("Nats-Stream-Source").to_owned())
        .collect();
    assert_eq!(left.len(), 1, "{left:?}");
    assert!(left[0].starts_with("O 8 "), "{left:?}");
}

/// Regression test: clients could claim that a message came from a source, and so mislead the
/// stream about its position in that source.
#[test]
fn only_sources_may_set_the_stream_source_header() {
    let mut server = TestServer::new();
    server.stream(json!({
        "name": "S", "subjects": ["foo"], "allow_atomic": true, "allow_batched": true
    }));
    let field = ("Nats-Stream-Source", "bar");
    let refused = server.publish_with("foo", &[field], "");
    assert_eq!(refused["error"]["err_code"], 10227);
    assert_eq!(refused["error"]["description"], "message stream source header is not allowed");
    // The header is harmless without a value.
    assert_eq!(server.publish_with("foo", &[("Nats-Stream-Source", "")], "")["seq"], 1);
    let batch = [("Nats-Batch-Id", "b"), ("Nats-Batch-Sequence", "1"), ("Nats-Batch-Commit", "1")];
    let [id, sequence, commit] = batch;
    let refused = server.publish_with("foo", &[id, sequence, commit, field], "");
    assert_eq!(refused["error"]["err_code"], 10227);
    assert_eq!(server.messages("S"), 1);
}

/// A backup of the Go server does not record the identity of its stream.
#[test]
fn source_starts_over_when_its_origin_is_restored_from_a_go_backup() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "S"}));
    server.stream(json!({"name": "ALL", "sources": [{"name": "S"}]}));
    server.publish_many("S", 3);
    server.seconds(1);
    server.api("STREAM.DELETE.S", "");

    let state = state(2, 1, 2, "");
    let entries = [("state.json", 0, "", &*state), ("S", 1, "", "1"), ("S", 2, "", "2")];
    let (accounts, now) = ([("$G", tiers(AccountLimits::UNLIMITED))], server.now);
    server.down_while(|disk| {
        let mut bench = Bench::started(Arc::new(disk.clone()), settings(), &accounts, now);
        let config = r#"{"config":{"name":"S"}}"#;
        assert_eq!(code(&bench.restore("S", config, &backup(&entries, true))), 0);
        disk.power_loss();
    });
    server.publish("S", "new");
    server.seconds(30);
    assert_eq!(origins(&mut server, "ALL"), [1, 2, 3, 1, 2, 3]);
}

/// Regression test: after a restart, the time of the stream's last message was used instead of the
/// time of the source's last message.
#[test]
fn source_rewinds_only_once_after_its_origin_is_restored() {
    for stop in [TestServer::restart, TestServer::crash] {
        let mut server = TestServer::new();
        server.stream(json!({"name": "S"}));
        server.stream(json!({"name": "ALL", "subjects": ["own"], "sources": [{"name": "S"}]}));
        server.publish_many("S", 5);
        server.seconds(1);
        // Keep the creation time in the backup, because the id of the stream's first epoch is
        // derived from it.
        let created = format!(r#","created":{}"#, server.info("S")["created"]);
        server.api("STREAM.DELETE.S", "");

        let state = state(2, 1, 2, &created);
        let entries = [("state.json", 0, "", &*state), ("S", 1, "", "1"), ("S", 2, "", "2")];
        let (accounts, now) = ([("$G", tiers(AccountLimits::UNLIMITED))], server.now);
        server.down_while(|disk| {
            let mut bench = Bench::started(Arc::new(disk.clone()), settings(), &accounts, now);
            let config = r#"{"config":{"name":"S"}}"#;
            assert_eq!(code(&bench.restore("S", config, &backup(&entries, true))), 0);
            bench.request("own", "");
            disk.power_loss();
        });
        server.publish_many("S", 4);
        server.seconds(30);
        assert_eq!(server.messages("ALL"), 5 + 1 + 4);

        // After this purge, no stored message shows that the source's position refers to the
        // restored origin.
        server.purge("ALL", "");
        stop(&mut server);
        server.publish("S", "");
        server.seconds(30);
        assert_eq!(origins(&mut server, "ALL"), [7]);
    }
}

/// Regression test: the update was accepted, but ignored.
#[test]
fn updating_a_sources_start_takes_effect_if_it_has_not_copied_any_message_yet() {
    for retention in ["limits", "workqueue"] {
        for (source, first) in [
            (json!({"name": "O"}), 1),
            (json!({"name": "O", "opt_start_seq": 2}), 2),
            (json!({"name": "O", "opt_start_time": "2020-01-01T00:00:00Z"}), 1),
        ] {
            let mut server = TestServer::new();
            server.stream(json!({"name": "O", "subjects": ["foo"], "retention": retention}));
            server.publish_many("foo", 3);
            server.stream(json!({"name": "S", "sources": [{"name": "O", "opt_start_seq": 99}]}));
            server.seconds(3);
            server.change("S", &json!({"sources": [source]}));
            server.seconds(3);
            let expected: Vec<u64> = (first..=3).collect();
            assert_eq!(origins(&mut server, "S"), expected, "{retention} {source}");
        }
    }
}
