//! Publishing into streams: acknowledgements, limits, headers, ids.

use super::test_server::{Fields, TestServer, both};
use super::*;
use serde_json::json;

#[test]
fn a_stream_without_subjects_listens_on_its_name_until_it_is_deleted() {
    both(|server, storage| {
        server.stream(json!({"name": "foo", "storage": storage, "max_age": 3_600_000_000_000_u64}));
        assert_eq!(server.publish("foo", "Hello World!"), 1);
        let state = server.state("foo");
        assert_eq!(state["messages"], 1);
        assert!(state["bytes"].as_u64() > Some(0));
        assert_eq!(server.publish("foo", "and one more of it"), 2);
        assert_eq!(server.messages("foo"), 2);
        assert_eq!(server.api("STREAM.DELETE.foo", "")["success"], true);
        assert_eq!(server.responses("foo", "").len(), 0);
    });
}

#[test]
fn every_publish_is_acknowledged_with_stream_and_sequence() {
    both(|server, storage| {
        server.stream(json!({"name": "PUBACK", "subjects": ["foo.*"], "storage": storage}));
        for n in 1..=200 {
            let ack = server.publish_with("foo.bar", &[], "HELLO");
            assert_eq!(ack, json!({"stream": "PUBACK", "seq": n}));
        }
        assert_eq!(server.messages("PUBACK"), 200);
    });
}

#[test]
fn discard_new_error_names_the_exceeded_limit() {
    both(|server, storage| {
        server.stream(json!({
            "name": "foo", "storage": storage, "discard": "new", "max_msgs": 10, "max_bytes": 4096
        }));
        server.publish_many("foo", 10);
        let refused = server.publish_with("foo", &[], "discard me");
        assert_eq!(refused["error"]["description"], "maximum messages exceeded");
        assert_eq!(refused["stream"], "foo");
        server.purge("foo", "");
        let refused = server.publish_with("foo", &[], &"x".repeat(8192));
        assert_eq!(refused["error"]["description"], "maximum bytes exceeded");
        assert_eq!(refused["stream"], "foo");
    });
}

#[test]
fn full_stream_that_discards_old_keeps_accepting_messages() {
    both(|server, storage| {
        server.stream(json!({"name": "foo", "storage": storage, "max_msgs": 10}));
        server.publish_many("foo", 100);
        assert_eq!(server.messages("foo"), 10);
        assert_eq!(server.state("foo")["first_seq"], 91);
    });
}

#[test]
fn message_above_max_msg_size_is_refused() {
    both(|server, storage| {
        server.stream(json!({"name": "foo", "storage": storage, "max_msg_size": 22}));
        server.publish("foo", "Hello World!");
        let refusal = server.refusal("foo", "a body that is too long to be stored");
        assert_eq!(refusal, "message size exceeds maximum allowed");
        assert_eq!(server.messages("foo"), 1);
    });
}

#[test]
fn limit_of_a_subject_drops_its_oldest_messages() {
    both(|server, storage| {
        server.stream(json!({
            "name": "TEST", "subjects": ["hall", "room.*"], "storage": storage,
            "max_msgs_per_subject": 3
        }));
        for _ in 0..2 {
            for (subject, count, held) in [
                ("room.1", 2, 2),
                ("hall", 7, 5),
                ("room.1", 1, 6),
                ("room.1", 1, 6),
                ("room.2", 3, 9),
                ("hall", 3, 9),
            ] {
                server.publish_many(subject, count);
                assert_eq!(server.messages("TEST"), held, "{subject} {count}");
            }
            server.purge("TEST", "");
        }
    });
}

#[test]
fn state_reports_the_times_of_the_first_and_last_message() {
    both(|server, storage| {
        server.stream(json!({"name": "foo", "storage": storage}));
        let zero = "0001-01-01T00:00:00Z";
        let state = server.state("foo");
        assert_eq!((&state["first_ts"], &state["last_ts"]), (&zero.into(), &zero.into()));
        server.publish("foo", "Hello World!");
        server.millis(250);
        server.publish("foo", "and one more of it");
        let state = server.state("foo");
        assert_eq!(state["first_ts"], "2023-11-14T22:13:20Z");
        assert_eq!(state["last_ts"], "2023-11-14T22:13:20.25Z");
        // After a purge, the stream has no first message. The next message is both the first and
        // the last message.
        server.purge("foo", "");
        assert_eq!(server.state("foo")["first_ts"], zero);
        server.seconds(1);
        server.publish("foo", "OK!");
        let state = server.state("foo");
        assert_eq!(state["messages"], 1);
        assert_eq!(state["first_ts"], "2023-11-14T22:13:21.25Z");
        assert_eq!(state["last_ts"], state["first_ts"]);
    });
}

#[test]
fn headers_are_stored_and_delivered_as_published() {
    both(|server, storage| {
        server.stream(json!({"name": "foo", "storage": storage}));
        let fields = [("Content-Language", "pt"), ("Shift", "night")];
        server.publish_with("foo", &fields, "boa noite");
        let block = "NATS/1.0\r\nContent-Language: pt\r\nShift: night\r\n\r\n";
        let stored = server.api("STREAM.MSG.GET.foo", json!({"seq": 1}));
        let encoded = "TkFUUy8xLjANCkNvbnRlbnQtTGFuZ3VhZ2U6IHB0DQpTaGlmdDogbmlnaHQNCg0K";
        assert_eq!(stored["message"]["hdrs"], encoded);
        let inbox = server.subscribe("d");
        server.consumer("foo", json!({"deliver_subject": "d"}));
        let delivered = server.next(inbox);
        assert_eq!(delivered.header, block);
        assert_eq!(delivered.body, "boa noite");
    });
}

#[test]
fn duplicate_ids_are_detected_within_the_window_across_restarts_and_purges() {
    let mut server = TestServer::new();
    let hour = 3_600_000_000_000_u64;
    server.stream(json!({"name": "DeDupe", "subjects": ["foo.*"], "max_age": hour}));
    assert_eq!(server.info("DeDupe")["config"]["duplicate_window"], 120_000_000_000_u64);
    for window in [json!(-25_000_000), json!(2 * hour)] {
        let refused = server.try_change("DeDupe", &json!({"duplicate_window": window}));
        assert_eq!(code(&refused), 10052, "{refused}");
    }
    let publish = |server: &mut TestServer, sequence: u64, id: &str, duplicate: bool| {
        let ack = server.publish_with(&format!("foo.{sequence}"), &[("Nats-Msg-Id", id)], "x");
        assert_eq!(ack["seq"], sequence, "{id}: {ack}");
        assert_eq!(ack["duplicate"] == true, duplicate, "{id}: {ack}");
    };
    for duplicate in [false, true] {
        for (n, id) in ["AA", "BB", "CC", "ZZ"].into_iter().enumerate() {
            publish(&mut server, n as u64 + 1, id, duplicate);
        }
        assert_eq!(server.messages("DeDupe"), 4);
    }
    server.change("DeDupe", &json!({"duplicate_window": 100_000_000}));
    server.millis(200);
    publish(&mut server, 5, "AA", false);
    server.change("DeDupe", &json!({"duplicate_window": hour / 2}));
    server.purge("DeDupe", "");
    for duplicate in [false, true] {
        for sequence in 6..11 {
            publish(&mut server, sequence, &format!("id{sequence}"), duplicate);
        }
        server.restart();
        assert_eq!(server.messages("DeDupe"), 5);
    }
    // A purge does not make the stream forget the ids.
    server.purge("DeDupe", "");
    publish(&mut server, 8, "id8", true);
    assert_eq!(server.messages("DeDupe"), 0);
}

#[test]
fn a_255_character_stream_name_works_and_a_longer_one_is_refused() {
    let mut server = TestServer::new();
    let name = "Z".repeat(255);
    server.stream(json!({"name": name, "subjects": ["foo"]}));
    assert_eq!(server.publish_with("foo", &[], "x")["stream"], name);
    let too_long = server.create(json!({"name": "Z".repeat(256)}));
    assert_eq!(code(&too_long), 10052, "{too_long}");
}

#[test]
fn a_publish_is_refused_if_its_expected_last_subject_sequence_does_not_match() {
    both(|server, storage| {
        server.stream(json!({
            "name": "SEATS", "subjects": ["seat.>"], "storage": storage, "max_msgs_per_subject": 1
        }));
        for subject in ["seat.1a", "seat.1b", "seat.1c"] {
            server.publish(subject, "1");
        }
        for (subject, expected, fits) in [
            ("seat.1c", "3", true),
            ("seat.1c", "4", true),
            ("seat.1c", "4", false),
            ("seat.1a", "5", false),
            ("seat.1a", "1", true),
            ("seat.9f", "6", false),
            ("seat.9f", "0", true),
            ("seat.9f", "0", false),
        ] {
            let fields = [("Nats-Expected-Last-Subject-Sequence", expected)];
            let ack = server.publish_with(subject, &fields, "taken");
            assert_eq!(ack["error"].is_null(), fits, "{subject} {expected}: {ack}");
            if !fits {
                assert_eq!(code(&ack), 10071);
            }
        }
        server.purge("SEATS", "");
        let fields = [("Nats-Expected-Last-Subject-Sequence", "0")];
        assert!(server.publish_with("seat.1a", &fields, "again")["error"].is_null());
    });
}

#[test]
fn subject_is_transformed_before_it_is_stored() {
    both(|server, storage| {
        server.stream(json!({
            "name": "T1", "subjects": ["foo"], "storage": storage,
            "subject_transform": {"src": ">", "dest": "transformed.>"}
        }));
        server.publish("foo", "OK");
        let stored = server.api("STREAM.MSG.GET.T1", json!({"seq": 1}));
        assert_eq!(stored["message"]["subject"], "transformed.foo");
    });
}

#[test]
fn a_stream_keeps_exactly_max_msgs_per_subject_messages_of_a_subject() {
    for keep in [1, 10] {
        both(|server, storage| {
            server.stream(json!({
                "name": "TEST", "storage": storage, "max_msgs_per_subject": keep
            }));
            server.publish_many("TEST", 100);
            assert_eq!(server.messages("TEST"), keep);
        });
    }
}

#[test]
fn full_discard_new_stream_accepts_a_message_that_replaces_one_on_its_subject() {
    both(|server, storage| {
        server.stream(json!({
            "name": "TEST", "subjects": ["foo", "bar", "baz", "x"], "storage": storage,
            "discard": "new", "max_msgs_per_subject": 4, "max_msgs": 10, "max_bytes": 500
        }));
        for (subject, count, held) in [
            ("foo", 1, 1),
            ("foo", 4, 4),
            ("bar", 8, 8),
            ("baz", 2, 10),
            ("foo", 1, 10),
            ("bar", 1, 10),
        ] {
            for _ in 0..count {
                server.publish(subject, "TSLA");
            }
            assert_eq!(server.messages("TEST"), held, "{subject} {count}");
        }
        // Replacing a message of `bar` does not free enough bytes, because the new message is
        // larger.
        assert_eq!(server.refusal("bar", &"X".repeat(300)), "maximum bytes exceeded");
        assert_eq!(server.refusal("x", "XX"), "maximum messages exceeded");
    });
}

#[test]
fn messages_that_match_the_republish_source_are_republished() {
    for (subjects, republish, published, listen, expected) in [
        (json!(["shop", "depot"]), json!({"src": "shop", "dest": "feed"}), "shop", "feed", "feed"),
        (json!(["shop", "depot"]), json!({"src": "shop", "dest": "feed"}), "depot", "feed", ""),
        (
            json!(["shop.>", "depot.>"]),
            json!({"src": "shop.till.>", "dest": "feed.live.>"}),
            "shop.till.sale",
            "feed.live.>",
            "feed.live.sale",
        ),
        (
            json!(["shop.>", "depot.>"]),
            json!({"src": "shop.till.>", "dest": "feed.live.>", "headers_only": true}),
            "depot.dock.load",
            "feed.live.>",
            "",
        ),
        (
            json!(["shop.>", "depot.>"]),
            json!({"dest": "feed.live.>"}),
            "shop.till.sale",
            "feed.live.>",
            "feed.live.shop.till.sale",
        ),
        (
            json!(["in.*"]),
            json!({"src": "in.*", "dest": "{{left(1,3)}}"}),
            "in.abcdef",
            "abc",
            "abc",
        ),
        (
            json!(["in.*"]),
            json!({"src": "in.*", "dest": "{{right(1,3)}}"}),
            "in.abcdef",
            "def",
            "def",
        ),
    ] {
        let mut server = TestServer::new();
        server.stream(json!({
            "name": "TRADE", "storage": "memory", "subjects": subjects, "republish": republish
        }));
        let inbox = server.subscribe(listen);
        for n in 1..=20 {
            server.publish(published, &"Z".repeat(n));
        }
        let got = server.take(inbox);
        assert_eq!(got.len(), if expected.is_empty() { 0 } else { 20 }, "{republish}");
        for (n, message) in (1_usize..).zip(&got) {
            assert_eq!((message.subject.as_str(), message.body.len()), (expected, n));
            assert_eq!(message.field("Nats-Stream"), "TRADE");
            assert_eq!(message.field("Nats-Subject"), published);
            assert_eq!(message.field("Nats-Sequence"), n.to_string());
            assert_eq!(message.field("Nats-Last-Sequence"), (n - 1).to_string());
        }
    }
}

/// Regression test: the purge of a large rollup was deferred beyond the next messages of the batch
/// or the next scheduled messages, and those messages displaced the stream's oldest messages.
#[test]
fn messages_after_a_large_rollup_use_the_room_that_the_rollup_frees() {
    for is_scheduled in [false, true] {
        both(|server, storage| {
            server.stream(json!({
                "name": "S", "subjects": ["S.*"], "storage": storage, "max_msgs": 1_510,
                "allow_rollup_hdrs": true, "allow_atomic": true, "allow_msg_schedules": true
            }));
            server.publish("S.oldest", "");
            server.store_directly("S", (0..1_500).map(|_| "S.0".to_owned()));
            for n in 0..if is_scheduled { 8 } else { 12 } {
                let (subject, member) = (format!("S.{n}"), (n + 1).to_string());
                if is_scheduled {
                    let mut fields =
                        vec![("Nats-Schedule", "@every 1m"), ("Nats-Schedule-Target", &subject)];
                    fields.extend((n == 0).then_some(("Nats-Schedule-Rollup", "sub")));
                    server.publish_with(&format!("S.schedule{n}"), &fields, "");
                } else {
                    let mut fields = vec![("Nats-Batch-Id", "b"), ("Nats-Batch-Sequence", &member)];
                    fields.extend((n == 0).then_some(("Nats-Rollup", "sub")));
                    fields.extend((n == 11).then_some(("Nats-Batch-Commit", "1")));
                    server.request_with(&subject, &fields, "");
                }
            }
            server.after(Duration::from_secs(70));
            let state = server.state("S");
            let expected = json!([1, if is_scheduled { 17 } else { 13 }]);
            assert_eq!(json!([state["first_seq"], state["messages"]]), expected, "{is_scheduled}");
        });
    }
}

#[test]
fn rollup_does_not_affect_consumers_of_other_subjects() {
    both(|server, storage| {
        server.stream(json!({
            "name": "S", "subjects": ["S.*"], "storage": storage, "allow_rollup_hdrs": true
        }));
        for n in 1..=6 {
            server.publish("S.sum", &n.to_string());
            server.publish("S.log", &n.to_string());
        }
        assert_eq!(server.messages("S"), 12);
        let pending = |server: &mut TestServer, name: &str| {
            server.consumer_info("S", name)["num_pending"].clone()
        };
        let consumer = |name: &str, filter: &str| json!({"durable_name": name, "filter_subject": filter, "ack_policy": "explicit"});
        server.consumer("S", consumer("rolled", "S.sum"));
        assert_eq!(pending(server, "rolled"), 6);
        server.publish_with("S.sum", &[("Nats-Rollup", "sub")], "");
        assert_eq!(pending(server, "rolled"), 1);
        assert_eq!(server.messages("S"), 7);
        server.consumer("S", consumer("spared", "S.log"));
        assert_eq!(pending(server, "spared"), 6);
    });
}

#[test]
fn a_kv_delete_keeps_the_history_of_a_key_and_a_kv_purge_removes_it() {
    both(|server, storage| {
        server.stream(json!({
            "name": "KV_TEST", "subjects": ["$KV.TEST.>"], "storage": storage,
            "max_msgs_per_subject": 4, "allow_rollup_hdrs": true, "discard": "new"
        }));
        let put = |server: &mut TestServer, value: &str, expected: u64, fits: bool| {
            let expected = expected.to_string();
            let fields = [("Nats-Expected-Last-Subject-Sequence", expected.as_str())];
            let ack = server.publish_with("$KV.TEST.foo", &fields, value);
            assert_eq!(ack["error"].is_null(), fits, "{value}: {ack}");
            ack["seq"].as_u64().unwrap_or(0)
        };
        let mark = |server: &mut TestServer, fields: &[(&str, &str)]| {
            server.publish_with("$KV.TEST.foo", fields, "")["seq"].as_u64().expect("a sequence")
        };
        let delete = [("KV-Operation", "DEL")];
        let purge = [("KV-Operation", "PURGE"), ("Nats-Rollup", "sub")];
        let first = put(server, "a", 0, true);
        put(server, "ab", first, true);
        let deleted = mark(server, &delete);
        put(server, "abc", 0, false);
        put(server, "abc", deleted, true);
        let deleted = mark(server, &delete);
        assert_eq!(server.messages("KV_TEST"), 4);
        put(server, "abcd", deleted, true);
        let purged = mark(server, &purge);
        put(server, "abcde", purged, true);
        mark(server, &purge);
        assert_eq!(server.messages("KV_TEST"), 1);
    });
}

#[test]
fn counters_add_up_and_refuse_messages_that_are_not_increments() {
    let mut server = TestServer::new();
    let config = json!({"name": "TEST", "subjects": ["foo"]});
    server.stream(config.clone());
    server.publish_with("foo", &[("Unit", "litre")], "");
    let disabled = server.publish_with("foo", &[("Nats-Incr", "1")], "");
    assert_eq!(code(&disabled), 10168, "{disabled}");
    let refused = server.try_change("TEST", &json!({"allow_msg_counter": true}));
    let text = "stream configuration update can not change message counter setting";
    assert_eq!(refused["error"]["description"], text);
    server.api("STREAM.DELETE.TEST", "");
    let mut config = config;
    config["allow_msg_counter"] = true.into();
    server.stream(config);
    let cases: [(Fields<'_>, &str, u64); 9] = [
        (&[], "", 10169),
        (&[("Unit", "litre")], "", 10169),
        (&[("Nats-Incr", "1")], "data", 10170),
        (&[("Nats-Incr", "three")], "", 10171),
        (&[("Nats-Incr", "1"), ("Nats-Rollup", "1")], "", 10171),
        (&[("Nats-Incr", "1"), ("Nats-Expected-Last-Sequence", "1")], "", 10171),
        (&[("Nats-Incr", "1"), ("Nats-Expected-Last-Subject-Sequence", "1")], "", 10171),
        (&[("Nats-Incr", "1"), ("Nats-Expected-Last-Subject-Sequence-Subject", "1")], "", 10171),
        (&[("Nats-Incr", "1"), ("Nats-Expected-Last-Msg-Id", "1")], "", 10171),
    ];
    for (fields, body, expected) in cases {
        let refused = server.publish_with("foo", fields, body);
        assert_eq!(code(&refused), expected, "{fields:?}: {refused}");
    }
    for (sequence, increment, value) in
        [(1, "40", "40"), (2, "-15", "25"), (3, "-25", "0"), (4, "9", "9"), (5, "8", "17")]
    {
        let ack = server.publish_with("foo", &[("Nats-Incr", increment)], "");
        assert_eq!((&ack["seq"], &ack["val"]), (&json!(sequence), &json!(value)));
    }
    let fields = [("Nats-Incr", "1"), ("Nats-Msg-Id", "refill")];
    let ack = server.publish_with("foo", &fields, "");
    assert_eq!(ack, json!({"stream": "TEST", "seq": 6, "val": "18"}));
    let ack = server.publish_with("foo", &fields, "");
    assert_eq!(ack, json!({"stream": "TEST", "seq": 6, "duplicate": true}));
    assert_eq!(server.messages("TEST"), 6);
}

#[test]
fn a_counter_increment_is_refused_if_the_result_exceeds_max_payload_or_max_msg_size() {
    let settings = Settings { max_payload: 1024, ..settings() };
    let mut server = TestServer::with(settings, &[("$G", tiers(AccountLimits::UNLIMITED))]);
    server.stream(json!({"name": "TEST", "subjects": ["foo"], "allow_msg_counter": true}));
    let add = |server: &mut TestServer, increment: &str| {
        server.publish_with("foo", &[("Nats-Incr", increment)], "")
    };
    let large = "1".repeat(500);
    assert_eq!(add(&mut server, "1")["val"], "1");
    assert_eq!(code(&add(&mut server, &large)), 10054);
    assert_eq!(add(&mut server, "-2")["val"], "-1");
    assert_eq!(code(&add(&mut server, &format!("-{large}"))), 10054);
    assert_eq!(add(&mut server, "1")["val"], "0");
    // 37 bytes are exactly the size of a counter message whose value has one digit.
    server.change("TEST", &json!({"max_msg_size": 37}));
    assert_eq!(add(&mut server, "1")["val"], "1");
    assert_eq!(code(&add(&mut server, "10")), 10054);
}

#[test]
fn republish_without_src_applies_to_the_output_of_the_subject_transform() {
    let mut server = TestServer::new();
    let config = |subjects: &[&str]| {
        json!({
            "name": "TEST", "subjects": subjects, "subject_transform": {"src": "raw.>", "dest": "fine.>"},
            "republish": {"dest": ">"}
        })
    };
    let cycle = "stream configuration for republish destination forms a cycle";
    let refused = server.create(config(&["raw.>", "side.>"]));
    assert_eq!(refused["error"]["description"], cycle);
    server.stream(config(&["raw.>"]));
    let inbox = server.subscribe("fine.>");
    server.publish("raw.salt", "");
    assert_eq!(server.next(inbox).subject, "fine.salt");
    assert_eq!(server.update(config(&["side.>"]))["error"]["description"], cycle);
}

#[test]
fn asynchronously_persisted_stream_acknowledges_without_a_sync() {
    let mut server = TestServer::new();
    let config = |storage: &str| {
        json!({
            "name": "TEST", "subjects": ["foo"], "storage": storage, "persist_mode": "async"
        })
    };
    let refused = server.create(config("memory"));
    let text = "async persist mode is only supported on file storage";
    assert_eq!(refused["error"]["description"], text);
    let created = server.stream(config("file"));
    assert_eq!(created["config"]["persist_mode"], "async");
    let before = server.disk().sync_counts().files;
    assert_eq!(server.publish("foo", ""), 1);
    assert_eq!(server.disk().sync_counts().files, before);
    let refused = server.try_change("TEST", &json!({"persist_mode": "default"}));
    let text = "stream configuration update can not change persist mode";
    assert_eq!(refused["error"]["description"], text);
}
