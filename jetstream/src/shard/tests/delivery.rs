//! Consumers as clients see them: push and pull, filters, and the pending count.

use super::test_server::{Fields, Inbox, Message, TestServer, both};
use serde_json::json;

/// Checks messages of one subject: the bodies count up from `first_body`, and the consumer
/// sequences from `first_sequence`.
fn check(messages: &[Message], subject: &str, first_body: u64, first_sequence: u64) {
    for (n, message) in (0..).zip(messages) {
        assert_eq!(message.subject, subject);
        assert_eq!(message.body, (first_body + n).to_string());
        assert_eq!(message.consumer_sequence(), first_sequence + n);
    }
}

#[test]
fn push_consumer_delivers_from_its_start_under_the_original_subjects() {
    both(|server, storage| {
        server.stream(json!({"name": "TIDES", "subjects": ["tide.*"], "storage": storage}));
        server.publish_many("tide.high", 70);
        let inbox = server.subscribe("d");
        let name = server.consumer("TIDES", json!({"deliver_subject": "d"}));
        assert_eq!(server.waiting(inbox), 70);
        check(&server.take(inbox), "tide.high", 1, 1);
        for n in 71..=140 {
            server.publish("tide.high", &n.to_string());
        }
        assert_eq!(server.waiting(inbox), 70);
        check(&server.take(inbox), "tide.high", 71, 71);
        server.delete_consumer("TIDES", &name);

        let last = json!({"deliver_subject": "d", "deliver_policy": "last"});
        let name = server.consumer("TIDES", last);
        let got = server.take(inbox);
        assert_eq!(got.len(), 1);
        check(&got, "tide.high", 140, 1);
        server.delete_consumer("TIDES", &name);

        let from = json!({
            "deliver_subject": "d", "deliver_policy": "by_start_sequence", "opt_start_seq": 71
        });
        let name = server.consumer("TIDES", from);
        assert_eq!(server.waiting(inbox), 70);
        check(&server.take(inbox), "tide.high", 71, 1);
        server.delete_consumer("TIDES", &name);

        let new = json!({"deliver_subject": "d", "deliver_policy": "new"});
        let name = server.consumer("TIDES", new);
        assert_eq!(server.waiting(inbox), 0);
        server.delete_consumer("TIDES", &name);

        let member = server.subscribe_in("$G", "shared", Some("crew"));
        server.consumer("TIDES", json!({"deliver_subject": "shared", "deliver_group": "crew"}));
        assert_eq!(server.waiting(member), 140);
        check(&server.take(member), "tide.high", 1, 1);
    });
}

#[test]
fn delivery_starts_as_soon_as_a_subscriber_appears() {
    both(|server, storage| {
        server.stream(json!({"name": "ADS", "subjects": ["foo.*"], "storage": storage}));
        server.publish_many("foo.22", 100);
        server.consumer("ADS", json!({"durable_name": "to", "deliver_subject": "d"}));
        let inbox = server.subscribe("d");
        assert_eq!(server.waiting(inbox), 100);
    });
}

#[test]
fn ephemeral_is_deleted_some_time_after_its_subscriber_leaves() {
    both(|server, storage| {
        server.stream(json!({"name": "EP", "subjects": ["foo.*"], "storage": storage}));
        let inbox = server.subscribe("d");
        let config = json!({"deliver_subject": "d", "inactive_threshold": 100_000_000});
        let name = server.consumer("EP", config);
        assert_eq!(server.consumer_info("EP", &name)["push_bound"], true);
        server.publish("foo.22", "");
        assert_eq!(server.waiting(inbox), 1);
        server.unsubscribe(inbox);
        assert!(server.consumer_info("EP", &name)["push_bound"].is_null());
        assert_eq!(server.state("EP")["consumer_count"], 1);
        server.millis(1200);
        assert_eq!(server.state("EP")["consumer_count"], 0);
    });
}

#[test]
fn pull_requests_get_stored_messages_and_wait_for_new_ones() {
    both(|server, storage| {
        server.stream(json!({"name": "Q", "subjects": ["foo", "bar"], "storage": storage}));
        server.consumer("Q", json!({"durable_name": "WQ", "ack_policy": "explicit"}));
        server.publish_many("bar", 100);
        for n in 1..=100 {
            let message = server.pull_one("Q", "WQ");
            assert_eq!((message.subject.as_str(), message.consumer_sequence()), ("bar", n));
        }
        let inbox = server.subscribe("waiting");
        for n in 101..=150 {
            server.ask("Q", "WQ", "waiting", "");
            assert_eq!(server.waiting(inbox), 0);
            server.millis(50);
            server.publish("bar", &n.to_string());
            assert_eq!(server.next(inbox).consumer_sequence(), n);
        }
    });
}

#[test]
fn num_waiting_stays_correct_while_the_ring_of_waiting_pulls_wraps_around() {
    both(|server, storage| {
        server.stream(json!({"name": "Q", "subjects": ["foo", "bar"], "storage": storage}));
        let config = json!({"durable_name": "W", "ack_policy": "explicit", "max_waiting": 8});
        server.consumer("Q", config);
        let inbox = server.subscribe("req.*");
        let waiting = |server: &mut TestServer, expected: u64| {
            assert_eq!(server.consumer_info("Q", "W")["num_waiting"], expected);
        };
        for n in 0..8 {
            server.ask("Q", "W", &format!("req.{n}"), "");
        }
        waiting(server, 8);
        server.publish_many("foo", 4);
        waiting(server, 4);
        for n in 8..10 {
            server.ask("Q", "W", &format!("req.{n}"), "");
        }
        waiting(server, 6);
        server.publish_many("bar", 6);
        waiting(server, 0);
        assert_eq!(server.waiting(inbox), 10);
    });
}

#[test]
fn pull_batches_end_with_the_available_messages_or_at_their_expiry() {
    both(|server, storage| {
        server.stream(json!({"name": "Q", "subjects": ["foo", "bar"], "storage": storage}));
        server.consumer("Q", json!({"durable_name": "W", "ack_policy": "explicit"}));
        server.publish_many("bar", 25);
        let inbox = server.subscribe("reply");
        server.ask("Q", "W", "reply", json!({"batch": 25}));
        assert_eq!(server.take(inbox).len(), 25);
        let none = server.pull("Q", "W", json!({"batch": 1, "no_wait": true}));
        assert_eq!(none[0].status(), "404 No Messages");
        server.publish_many("foo", 25);
        server.ask("Q", "W", "reply", json!({"batch": 35, "no_wait": true}));
        let got = server.take(inbox);
        assert_eq!(got.len(), 26, "what is there, then the end");
        assert!(got[25].status().starts_with("404"), "{:?}", got[25]);
        server.purge("Q", "");
        server.ask("Q", "W", "reply", json!({"batch": 1, "expires": 100_000_000}));
        server.millis(200);
        server.publish("foo", "late");
        server.publish("bar", "late");
        let got = server.take(inbox);
        assert_eq!(got.len(), 1);
        assert!(got[0].status().starts_with("408"), "{:?}", got[0]);
        server.ask("Q", "W", "reply", json!({"batch": 1, "expires": 100_000_000}));
        assert_eq!(server.next(inbox).body, "late");
        assert_eq!(server.waiting(inbox), 0);
    });
}

#[test]
fn consumer_gets_only_messages_that_match_its_filter() {
    both(|server, storage| {
        server.stream(json!({"name": "TIDES", "subjects": ["tide.*"], "storage": storage}));
        for _ in 0..35 {
            server.publish("tide.low", "a");
            server.publish("tide.high", "b");
        }
        let inbox = server.subscribe("d");
        server.consumer("TIDES", json!({"deliver_subject": "d", "filter_subject": "tide.high"}));
        let got = server.take(inbox);
        assert_eq!(got.len(), 35);
        for (n, message) in (1..).zip(&got) {
            assert_eq!((message.subject.as_str(), message.consumer_sequence()), ("tide.high", n));
        }
        let pull = json!({
            "durable_name": "ebb", "filter_subject": "tide.low", "ack_policy": "explicit"
        });
        server.consumer("TIDES", pull);
        for n in 1..=35 {
            let message = server.pull_one("TIDES", "ebb");
            assert_eq!((message.subject.as_str(), message.consumer_sequence()), ("tide.low", n));
            server.ack(&message);
        }
        let none = server.pull("TIDES", "ebb", json!({"no_wait": true}));
        assert!(none[0].status().starts_with("404"), "{none:?}");
    });
}

#[test]
fn filters_may_have_wildcards_in_any_place() {
    both(|server, storage| {
        server.stream(json!({"name": "FLIGHTS", "subjects": ["flight.*.*"], "storage": storage}));
        for n in 1..=60 {
            server.publish(&format!("flight.{n}.planned"), "on time");
        }
        for n in 1..=18 {
            server.publish(&format!("flight.{}.late", n * 3), "fog");
        }
        assert_eq!(server.messages("FLIGHTS"), 78);
        let inbox = server.subscribe("d");
        for (filter, count) in
            [("flight.*.late", 18), ("flight.*.planned", 60), ("flight.30.*", 2), ("flight.>", 78)]
        {
            server.consumer("FLIGHTS", json!({"deliver_subject": "d", "filter_subject": filter}));
            assert_eq!(server.take(inbox).len(), count, "{filter}");
        }
    });
}

#[test]
fn filter_may_be_wider_than_the_stream_subjects() {
    both(|server, storage| {
        server.stream(json!({
            "name": "TEST", "subjects": ["foo", "bar", "baz", "N.*"], "storage": storage
        }));
        let filters = [("*", 3), (">", 5), ("foo", 1), ("N.*", 2), ("*.1", 1)];
        for (subject, _) in [("foo", 1), ("bar", 1), ("baz", 1), ("N.1", 1), ("N.2", 1)] {
            server.publish(subject, "OK");
        }
        let inbox = server.subscribe("d");
        for (filter, count) in filters {
            server.consumer("TEST", json!({"deliver_subject": "d", "filter_subject": filter}));
            assert_eq!(server.take(inbox).len(), count, "{filter}");
        }
    });
}

#[test]
#[ignore = "long"]
fn pending_count_in_ack_subjects_and_info_reflects_every_removal() {
    both(|server, storage| {
        server.stream(json!({
            "name": "JOBS", "subjects": ["job.*"], "storage": storage, "retention": "workqueue",
            "max_age": 1_000_000_000
        }));
        let expect = |server: &mut TestServer, consumer: &str, pending: u64| {
            assert_eq!(server.consumer_info("JOBS", consumer)["num_pending"], pending + 1);
            assert_eq!(server.pull_one("JOBS", consumer).pending(), pending);
        };
        server.publish_many("job.cut", 100);
        server.consumer("JOBS", json!({"durable_name": "all", "ack_policy": "explicit"}));
        expect(server, "all", 99);
        server.publish_many("job.cut", 100);
        expect(server, "all", 198);
        server.purge("JOBS", "");
        server.publish("job.cut", "x");
        expect(server, "all", 0);
        server.publish_many("job.sew", 100);
        expect(server, "all", 99); // 202
        // Removing a delivered message does not change the count; removing an undelivered message
        // does.
        server.delete_message("JOBS", 201);
        expect(server, "all", 98); // 203
        server.delete_message("JOBS", 250);
        expect(server, "all", 96); // 204
        server.purge("JOBS", "");
        server.publish_many("job.cut", 100);
        server.seconds(3);
        assert_eq!(server.messages("JOBS"), 0);
        server.publish("job.dye", "x");
        expect(server, "all", 0);

        server.delete_consumer("JOBS", "all");
        server.consumer(
            "JOBS",
            json!({
                "durable_name": "F", "ack_policy": "explicit", "filter_subject": "job.sew"
            }),
        );
        server.publish_many("job.dye", 100);
        assert_eq!(server.consumer_info("JOBS", "F")["num_pending"], 0);
        server.publish("job.sew", "x");
        expect(server, "F", 0);
        let last = (0..4).map(|_| server.publish("job.sew", "x")).last().expect("four");
        expect(server, "F", 3);
        server.delete_message("JOBS", last - 1);
        expect(server, "F", 1);
        server.publish_many("job.sew", 100);
        expect(server, "F", 100);
        server.purge("JOBS", "");
        server.publish("job.sew", "x");
        expect(server, "F", 0);
    });
}

#[test]
#[ignore = "long"]
fn delivery_moves_messages_from_num_pending_to_num_ack_pending() {
    both(|server, storage| {
        server.stream(json!({"name": "S", "subjects": ["foo", "bar", "baz"], "storage": storage}));
        for _ in 0..200 {
            for subject in ["foo", "bar", "baz"] {
                server.publish(subject, "Hello!");
            }
        }
        server.consumer(
            "S",
            json!({
                "durable_name": "D-1", "ack_policy": "explicit", "filter_subject": "foo",
                "deliver_subject": "_d_"
            }),
        );
        assert_eq!(server.consumer_info("S", "D-1")["num_pending"], 200);
        let inbox = server.subscribe("_d_");
        assert_eq!(server.waiting(inbox), 200);
        let info = server.consumer_info("S", "D-1");
        assert_eq!(info["num_pending"], 0);
        assert_eq!(info["num_ack_pending"], 200);
    });
}

#[test]
fn acknowledgement_subjects_describe_the_stored_message() {
    both(|server, storage| {
        server.stream(json!({"name": "DC", "retention": "workqueue", "storage": storage}));
        for _ in 0..10 {
            server.publish("DC", "OK!");
            server.millis(1);
        }
        server.consumer("DC", json!({"durable_name": "WQ", "ack_policy": "explicit"}));
        for n in 1..=10 {
            let message = server.pull_one("DC", "WQ");
            assert_eq!(message.stream_sequence(), n);
            assert_eq!(message.consumer_sequence(), n);
            assert_eq!(message.deliveries(), 1);
            assert_eq!(message.stored_at(), 1_700_000_000_000_000_000 + (n - 1) * 1_000_000);
            let stored = server.api("STREAM.MSG.GET.DC", json!({"seq": n}));
            let millis = if n == 1 { String::new() } else { format!(".{:03}", n - 1) };
            let time = format!("2023-11-14T22:13:20{}Z", millis.trim_end_matches('0'));
            assert_eq!(stored["message"]["time"], time);
            server.reply(&message, "+ACK");
        }
        let gone = server.api("STREAM.MSG.GET.DC", json!({"seq": 1}));
        assert_eq!(gone["error"]["code"], 404);
        assert_eq!(gone["error"]["description"], "no message found");
    });
}

#[test]
fn unacknowledged_messages_are_redelivered_to_a_later_pull_request() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "CALLS", "subjects": ["call.*"], "storage": "memory"}));
    server.consumer(
        "CALLS",
        json!({
            "durable_name": "desk", "ack_policy": "explicit", "filter_subject": "call.missed",
            "ack_wait": 100_000_000
        }),
    );
    for round in 0..3 {
        server.publish("call.missed", "ring");
        server.publish("call.missed", "ring again");
        for _ in 0..2 {
            let message = server.pull_one("CALLS", "desk");
            assert!(message.stream_sequence() <= 2 * (round + 1));
        }
        server.millis(200);
    }
}

#[test]
fn unacknowledged_messages_of_a_push_consumer_are_redelivered_after_a_restart() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "MYQ"}));
    server.publish_many("MYQ", 25);
    let inbox = server.subscribe("d");
    server.consumer(
        "MYQ",
        json!({
            "durable_name": "TO", "deliver_subject": "d", "ack_policy": "explicit",
            "ack_wait": 100_000_000
        }),
    );
    assert_eq!(server.take(inbox).len(), 25);
    server.restart();
    server.seconds(1);
    let again = server.take(inbox);
    let first: Vec<u64> = again.iter().take(25).map(Message::stream_sequence).collect();
    assert_eq!(first, (1..=25).collect::<Vec<_>>());
    assert!(again.iter().all(|message| message.deliveries() > 1));
}

/// A removal is reported only to the consumers whose filters match its subject, and to those that
/// may have received the message under an earlier filter.
#[test]
fn deleting_a_message_delivered_under_an_earlier_filter_lowers_num_ack_pending() {
    both(|server, storage| {
        server.stream(json!({"name": "S", "subjects": ["foo.*"], "storage": storage}));
        let consumer = |filter: &str| json!({"durable_name": "C", "filter_subject": filter, "ack_policy": "explicit"});
        server.consumer("S", consumer("foo.a"));
        server.publish_many("foo.a", 3);
        for _ in 0..3 {
            server.pull_one("S", "C");
        }
        server.consumer("S", consumer("foo.b"));
        let pending =
            |server: &mut TestServer| server.consumer_info("S", "C")["num_ack_pending"].clone();
        server.delete_message("S", 1);
        assert_eq!(pending(server), 2);
        if storage == "file" {
            server.restart();
        }
        server.delete_message("S", 2);
        assert_eq!(pending(server), 1);
    });
}

#[test]
fn purge_removes_unacknowledged_messages() {
    both(|server, storage| {
        server.stream(json!({"name": "DC", "storage": storage}));
        server.publish_many("DC", 100);
        server.consumer("DC", json!({"durable_name": "WQ", "ack_policy": "explicit"}));
        for _ in 0..50 {
            let message = server.pull_one("DC", "WQ");
            server.ack(&message);
        }
        for _ in 0..25 {
            server.pull_one("DC", "WQ");
        }
        let info = server.consumer_info("DC", "WQ");
        assert_eq!(info["ack_floor"]["consumer_seq"], 50);
        assert_eq!(info["num_ack_pending"], 25);
        assert_eq!(server.purge("DC", ""), 100);
        let info = server.consumer_info("DC", "WQ");
        assert_eq!(info["num_ack_pending"], 0);
        assert_eq!(info["delivered"]["stream_seq"], 100);
        assert_eq!(info["ack_floor"]["stream_seq"], 100);
        assert_eq!(info["ack_floor"]["consumer_seq"], 75);
        server.publish("DC", "OK-22");
        assert_eq!(server.pull_one("DC", "WQ").body, "OK-22");
    });
}

#[test]
fn purge_removes_messages_that_wait_for_redelivery() {
    both(|server, storage| {
        server.stream(json!({"name": "DC", "storage": storage}));
        server.publish_many("DC", 100);
        server.consumer(
            "DC",
            json!({
                "durable_name": "WQ", "ack_policy": "explicit", "ack_wait": 20_000_000
            }),
        );
        for _ in 0..50 {
            server.pull_one("DC", "WQ");
        }
        server.millis(40);
        server.purge("DC", "");
        let info = server.consumer_info("DC", "WQ");
        assert_eq!(info["num_ack_pending"], 0);
        assert_eq!(info["num_redelivered"], 0);
        assert_eq!(info["delivered"]["stream_seq"], 100);
        assert_eq!(info["ack_floor"]["stream_seq"], 100);
        assert_eq!(info["ack_floor"]["consumer_seq"], 50);
        server.publish("DC", "OK-22");
        assert_eq!(server.pull_one("DC", "WQ").body, "OK-22");
        assert_eq!(
            server.pull("DC", "WQ", json!({"no_wait": true}))[0].status(),
            "404 No Messages"
        );
    });
}

#[test]
fn durable_moves_to_another_deliver_subject_after_a_restart() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "MY_STREAM", "subjects": ["foo.>"], "retention": "interest"}));
    let durable = |subject: &str| {
        json!({
            "durable_name": "dur", "deliver_subject": subject, "deliver_policy": "new",
            "ack_policy": "explicit"
        })
    };
    server.consumer("MY_STREAM", durable("one"));
    let inbox = server.subscribe("one");
    server.publish("foo.bar", "msg1");
    let message = server.next(inbox);
    server.ack(&message);
    server.unsubscribe(inbox);
    server.restart();
    server.consumer("MY_STREAM", durable("two"));
    server.publish("foo.bar", "msg2");
    let inbox = server.subscribe("two");
    assert_eq!(server.next(inbox).body, "msg2");
}

#[test]
fn last_per_subject_with_a_wildcard_counts_only_matching_subjects() {
    both(|server, storage| {
        server.stream(json!({
            "name": "KV_home", "subjects": ["$KV.home.>"], "max_msgs_per_subject": 5, "storage": storage
        }));
        server.publish("$KV.home.hall.lamp.7", "on");
        server.publish("$KV.home.mode", "on");
        let inbox = server.subscribe("d");
        server.consumer(
            "KV_home",
            json!({
                "deliver_subject": "d", "filter_subject": "$KV.home.hall.>",
                "deliver_policy": "last_per_subject"
            }),
        );
        let got = server.take(inbox);
        assert_eq!(got.len(), 1);
        assert_eq!(got[0].subject, "$KV.home.hall.lamp.7");
        assert_eq!(got[0].pending(), 0);
    });
}

#[test]
fn purge_of_a_subject_does_not_affect_consumers_of_other_subjects() {
    both(|server, storage| {
        server.stream(json!({"name": "S", "subjects": ["door.*"], "storage": storage}));
        for _ in 0..7 {
            server.publish("door.back", "shut");
            server.publish("door.front", "open");
        }
        for name in ["back", "front"] {
            let filter = format!("door.{name}");
            server.consumer(
                "S",
                json!({
                    "durable_name": name, "ack_policy": "explicit", "filter_subject": filter
                }),
            );
            assert_eq!(server.consumer_info("S", name)["num_pending"], 7);
        }
        server.consumer("S", json!({"durable_name": "all", "ack_policy": "explicit"}));
        assert_eq!(server.purge("S", json!({"filter": "door.back"})), 7);
        assert_eq!(server.messages("S"), 7);
        for (name, pending) in [("front", 7), ("back", 0), ("all", 7)] {
            assert_eq!(server.consumer_info("S", name)["num_pending"], pending, "{name}");
        }
        assert_eq!(server.consumer_info("S", "back")["ack_floor"]["stream_seq"], 14);
    });
}

#[test]
fn no_wait_requests_keep_an_ephemeral_consumer_alive() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "ECIT", "storage": "memory"}));
    let config = json!({"ack_policy": "explicit", "inactive_threshold": 100_000_000});
    let name = server.consumer("ECIT", config);
    for _ in 0..10 {
        server.pull("ECIT", &name, json!({"batch": 10, "no_wait": true}));
        server.millis(25);
    }
    server.consumer_info("ECIT", &name);
    server.seconds(1);
    assert_eq!(server.state("ECIT")["consumer_count"], 0);
}

#[test]
fn headers_only_consumer_does_not_affect_a_consumer_of_full_messages() {
    both(|server, storage| {
        server.stream(json!({
            "name": "KV_bucket", "subjects": ["$KV.bucket.>"], "storage": storage,
            "max_msgs_per_subject": 1, "allow_rollup_hdrs": true, "discard": "new"
        }));
        let whole = server.subscribe("whole");
        let headers = server.subscribe("headers");
        server.consumer("KV_bucket", json!({"deliver_subject": "whole"}));
        server.consumer("KV_bucket", json!({"deliver_subject": "headers", "headers_only": true}));
        let delete = [("KV-Operation", "DEL")];
        let purge = [("KV-Operation", "PURGE"), ("Nats-Rollup", "sub")];
        let steps: [(&str, Fields<'_>, &str); 12] = [
            ("door", &[], "open"),
            ("door", &delete, ""),
            ("lamp", &[], "on"),
            ("door", &[], "locked"),
            ("lamp", &[], "dimmed"),
            ("lamp", &purge, ""),
            ("lamp", &[], "off"),
            ("door", &delete, ""),
            ("door", &delete, ""),
            ("door", &purge, ""),
            ("fan", &purge, ""),
            ("lamp", &delete, ""),
        ];
        for (key, fields, value) in steps {
            let ack = server.publish_with(&format!("$KV.bucket.{key}"), fields, value);
            assert!(ack["error"].is_null(), "{ack}");
        }
        let (whole, headers) = (server.take(whole), server.take(headers));
        assert_eq!((whole.len(), headers.len()), (12, 12));
        for ((key, fields, value), (all, head)) in steps.iter().zip(whole.iter().zip(&headers)) {
            assert_eq!(all.subject, format!("$KV.bucket.{key}"));
            assert_eq!(all.body, *value);
            assert_eq!((head.subject.as_str(), head.body.as_str()), (all.subject.as_str(), ""));
            assert_eq!(head.field("Nats-Msg-Size"), value.len().to_string());
            for (name, value) in *fields {
                assert_eq!((all.field(name), head.field(name)), (*value, *value));
            }
        }
    });
}

#[test]
fn several_filters_deliver_in_the_order_of_the_stream() {
    both(|server, storage| {
        let subjects = json!(["paid", "placed", "viewed"]);
        server.stream(json!({"name": "deliver", "subjects": subjects, "storage": storage}));
        let inbox = server.subscribe("push");
        server.consumer(
            "deliver",
            json!({
                "durable_name": "push", "filter_subjects": ["paid", "placed"],
                "deliver_subject": "push"
            }),
        );
        server.consumer(
            "deliver",
            json!({
                "durable_name": "pull", "filter_subjects": ["paid", "placed"], "ack_policy": "none"
            }),
        );
        for (subject, body) in [
            ("placed", "0"),
            ("placed", "1"),
            ("viewed", "-"),
            ("paid", "2"),
            ("viewed", "-"),
            ("placed", "3"),
            ("paid", "4"),
            ("paid", "5"),
        ] {
            server.publish(subject, body);
        }
        let expected = ["0", "1", "2", "3", "4", "5"];
        let pushed: Vec<String> = server.take(inbox).into_iter().map(|m| m.body).collect();
        assert_eq!(pushed, expected);
        let pulled = server.pull("deliver", "pull", json!({"batch": 6}));
        let pulled: Vec<String> = pulled.into_iter().map(|m| m.body).collect();
        assert_eq!(pulled, expected);
        for name in ["push", "pull"] {
            let info = server.consumer_info("deliver", name);
            assert_eq!(info["ack_floor"]["consumer_seq"], 6);
            assert_eq!(info["ack_floor"]["stream_seq"], 8);
        }
    });
}

#[test]
fn watcher_gets_the_last_value_or_delete_marker_of_each_key_once() {
    both(|server, storage| {
        server.stream(json!({
            "name": "KV_d", "subjects": ["$KV.d.>"], "storage": storage,
            "max_msgs_per_subject": 10
        }));
        for (key, count) in [("db", 4), ("db.host", 3), ("db.port", 3), ("db.port.tls", 4)] {
            server.publish_many(&format!("$KV.d.{key}"), count);
        }
        let watch =
            |server: &mut TestServer, filter: &str| {
                let inbox = server.subscribe("watcher");
                let name = server.consumer("KV_d", json!({
                "filter_subject": filter, "deliver_policy": "last_per_subject",
                "deliver_subject": "watcher", "max_deliver": 1, "ack_policy": "none",
                "mem_storage": true, "flow_control": true, "idle_heartbeat": 5_000_000_000_u64
            }));
                let got = server.take(inbox);
                server.delete_consumer("KV_d", &name);
                server.unsubscribe(inbox);
                got
            };
        let got = watch(server, "$KV.d.>");
        let seen: Vec<(&str, &str)> =
            got.iter().map(|m| (m.subject.as_str(), m.body.as_str())).collect();
        let all = [
            ("$KV.d.db", "4"),
            ("$KV.d.db.host", "3"),
            ("$KV.d.db.port", "3"),
            ("$KV.d.db.port.tls", "4"),
        ];
        assert_eq!(seen, all);
        let got = watch(server, "$KV.d.db.*");
        assert_eq!(got.len(), 2);
        assert_eq!((got[0].pending(), got[1].pending()), (1, 0));
        for key in ["db.host", "db.port"] {
            server.publish_with(&format!("$KV.d.{key}"), &[("KV-Operation", "DEL")], "");
        }
        let got = watch(server, "$KV.d.>");
        assert_eq!(got.len(), 4);
        assert_eq!(got.iter().filter(|m| m.field("KV-Operation") == "DEL").count(), 2);
    });
}

#[test]
fn purge_counts_redelivered_messages_as_acknowledged() {
    both(|server, storage| {
        server.stream(json!({"name": "TEST", "subjects": ["foo"], "storage": storage}));
        server.publish_many("foo", 100);
        server.consumer(
            "TEST",
            json!({
                "durable_name": "tap", "ack_policy": "explicit", "ack_wait": 1_000_000_000
            }),
        );
        for _ in 0..2 {
            assert_eq!(server.pull("TEST", "tap", json!({"batch": 100})).len(), 100);
            server.seconds(2);
        }
        server.purge("TEST", "");
        let info = server.consumer_info("TEST", "tap");
        for position in ["delivered", "ack_floor"] {
            assert_eq!(info[position]["consumer_seq"], 200);
            assert_eq!(info[position]["stream_seq"], 100);
        }
        for count in ["num_ack_pending", "num_pending", "num_redelivered"] {
            assert_eq!(info[count], 0, "{count}");
        }
    });
}

#[test]
fn consumer_deleted_after_an_ack_leaves_nothing_behind() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "TEST", "subjects": ["foo"]}));
    server.publish("foo", "msg");
    server.consumer("TEST", json!({
        "durable_name": "tap", "ack_policy": "explicit", "inactive_threshold": 10_000_000_000_u64
    }));
    let message = server.pull_one("TEST", "tap");
    server.ack(&message);
    server.delete_consumer("TEST", "tap");
    server.ack(&message);
    server.seconds(30);
    assert_eq!(server.messages("TEST"), 1);
    assert_eq!(server.state("TEST")["consumer_count"], 0);
}

#[test]
fn new_consumers_get_only_the_messages_left_after_max_msgs_per_subject_is_lowered() {
    both(|server, storage| {
        server.stream(json!({
            "name": "TEST", "subjects": ["one.>"], "storage": storage, "max_msgs_per_subject": 5
        }));
        server.publish_many("one.data", 10);
        let expect = |server: &mut TestServer, count: usize| {
            let inbox = server.subscribe("d");
            let name = server.consumer("TEST", json!({"deliver_subject": "d"}));
            assert_eq!(server.take(inbox).len(), count);
            server.delete_consumer("TEST", &name);
            server.unsubscribe(inbox);
        };
        expect(server, 5);
        server.change("TEST", &json!({"max_msgs_per_subject": 3}));
        assert_eq!(server.info("TEST")["config"]["max_msgs_per_subject"], 3);
        assert_eq!(server.messages("TEST"), 3);
        expect(server, 3);
        server.publish_many("one.data", 10);
        expect(server, 3);
    });
}

#[test]
fn ack_all_finishes_with_a_huge_first_sequence() {
    for retention in ["limits", "interest"] {
        both(|server, storage| {
            server.stream(json!({
                "name": "TEST", "subjects": ["foo.>"], "storage": storage, "retention": retention
            }));
            server.purge("TEST", json!({"seq": 10_000_000_000_u64}));
            let names = if retention == "limits" { &["C1", "C2"][..] } else { &["C1"] };
            for name in names {
                server.consumer("TEST", json!({"durable_name": name, "ack_policy": "all"}));
            }
            for _ in 0..100 {
                server.publish("foo.bar", "hello");
            }
            // One consumer acknowledges the last of ten messages, and the other a message in the
            // middle.
            for (name, acked) in names.iter().rev().zip([5, 9]) {
                let got = server.pull("TEST", name, json!({"batch": 10}));
                assert_eq!(got.len(), 10);
                server.ack(&got[acked]);
                let info = server.consumer_info("TEST", name);
                let floor = 10_000_000_000 + acked as u64;
                assert_eq!(info["ack_floor"]["stream_seq"], floor);
                assert_eq!(info["num_ack_pending"], 9 - acked);
                assert_eq!(server.pull("TEST", name, json!({"batch": 10})).len(), 10);
                let held = if retention == "limits" { 100 } else { 100 - acked as u64 - 1 };
                assert_eq!(server.messages("TEST"), held);
            }
        });
    }
}

#[test]
#[ignore = "long"]
fn last_per_subject_continues_after_its_initial_messages() {
    both(|server, storage| {
        server.stream(json!({
            "name": "test", "subjects": ["foo.>", "bar.>"], "storage": storage,
            "max_msgs_per_subject": 5
        }));
        // A scattered order leaves gaps where the per-subject limit has removed messages.
        let mut last = std::collections::BTreeMap::new();
        for n in 0..1000_u64 {
            let subject = format!("foo.{}", n * n * 7 % 101);
            let sequence = server.publish(&subject, "x");
            last.insert(subject, sequence);
        }
        for n in 0..50 {
            server.publish(&format!("bar.{}", n % 7), "x");
        }
        let name = server.consumer(
            "test",
            json!({
                "durable_name": "c", "filter_subjects": ["foo.>"],
                "deliver_policy": "last_per_subject", "ack_policy": "explicit"
            }),
        );
        let mut expected: Vec<u64> = last.into_values().collect();
        expected.sort_unstable();
        assert_eq!(server.consumer_info("test", &name)["num_pending"], expected.len());
        let mut got = Vec::new();
        for _ in 0..expected.len() {
            let message = server.pull_one("test", "c");
            got.push(message.stream_sequence());
            server.ack(&message);
        }
        assert_eq!(got, expected);
        server.publish("bar.1", "x");
        let next = server.publish("foo.new", "x");
        assert_eq!(server.pull_one("test", "c").stream_sequence(), next);
    });
}

#[test]
fn a_filtered_deliver_last_durable_numbers_deliveries_and_redeliveries_consecutively() {
    both(|server, storage| {
        server.stream(json!({"name": "STEPS", "subjects": ["step.*"], "storage": storage}));
        let publish = |server: &mut TestServer| {
            for n in 0..50 {
                server.publish(if n % 2 == 0 { "step.left" } else { "step.right" }, "tap");
            }
        };
        publish(server);
        let inbox = server.subscribe("d");
        server.consumer(
            "STEPS",
            json!({
                "durable_name": "walker", "deliver_subject": "d", "filter_subject": "step.left",
                "deliver_policy": "last", "ack_policy": "explicit", "ack_wait": 100_000_000
            }),
        );
        let mut next = 1;
        let mut expect = |messages: &[Message], first: u64, deliveries: u64, step: u64| {
            for (n, message) in (0..).zip(messages) {
                assert_eq!(message.consumer_sequence(), next);
                assert_eq!(message.stream_sequence(), first + n * step);
                assert_eq!(message.deliveries(), deliveries);
                next += 1;
            }
        };
        let got = server.take(inbox);
        assert_eq!(got.len(), 1);
        expect(&got, 49, 1, 2);
        server.ack(&got[0]);
        publish(server);
        let got = server.take(inbox);
        assert_eq!(got.len(), 25);
        expect(&got, 51, 1, 2);
        for message in got.iter().step_by(2) {
            server.ack(message);
        }
        server.millis(150);
        let again = server.take(inbox);
        assert_eq!(again.len(), 12);
        expect(&again, 53, 2, 4);
        again.iter().for_each(|message| server.ack(message));
        publish(server);
        let got = server.take(inbox);
        assert_eq!(got.len(), 25);
        expect(&got, 101, 1, 2);
    });
}

#[test]
#[ignore = "long"]
fn many_pulling_clients_get_every_message_once() {
    let mut server = TestServer::new();
    let subjects = ["one", "two", "three", "four"];
    server.stream(json!({"name": "TEST", "subjects": subjects, "max_age": 90_000_000_000_u64}));
    server.consumer(
        "TEST",
        json!({
            "durable_name": "c", "filter_subjects": ["one", "two", "three"],
            "ack_policy": "explicit"
        }),
    );
    let inboxes: Vec<Inbox> = (0..10).map(|n| server.subscribe(&format!("inbox.{n}"))).collect();
    let mut sequences = Vec::new();
    for round in 0..30 {
        for n in 0..10 {
            server.ask(
                "TEST",
                "c",
                &format!("inbox.{n}"),
                json!({"batch": 3, "expires": 1_000_000}),
            );
            for subject in subjects.iter().skip(round % 2) {
                server.publish(subject, "data");
            }
        }
        server.millis(2);
        for inbox in &inboxes {
            for message in server.take(*inbox).iter().filter(|message| !message.reply.is_empty()) {
                sequences.push(message.consumer_sequence());
                server.ack(message);
            }
        }
    }
    for message in server.pull("TEST", "c", json!({"batch": 900, "no_wait": true})) {
        if !message.reply.is_empty() {
            sequences.push(message.consumer_sequence());
        }
    }
    sequences.sort_unstable();
    assert_eq!(sequences, (1..=750).collect::<Vec<u64>>());
}

/// Regression test: messages that were replaced while they waited for redelivery stayed
/// unacknowledged.
#[test]
#[ignore = "long"]
fn replaced_messages_no_longer_count_as_unacknowledged() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "WORK", "subjects": ["work.*"], "max_msgs_per_subject": 1}));
    server.consumer(
        "WORK",
        json!({
            "durable_name": "c", "ack_policy": "explicit", "max_ack_pending": -1,
            "max_waiting": 20_000, "ack_wait": 15_000_000_000_u64
        }),
    );
    let inbox = server.subscribe("inbox");
    let mut put_back = 0;
    for n in 0..200 {
        for wait in [30, 3] {
            server.publish(&format!("work.{n}"), &wait.to_string());
            if n % 3 == 0 || wait == 3 {
                server.ask("WORK", "c", "inbox", json!({"batch": 10, "expires": 1_000_000}));
            }
            for message in server.take(inbox).iter().filter(|message| !message.reply.is_empty()) {
                put_back += 1;
                let delay = format!(r#"-NAK {{"delay":{}000000000}}"#, message.body);
                server.reply(message, &delay);
            }
        }
    }
    assert!(put_back > 200, "{put_back}");
    server.seconds(35);
    for _ in 0..30 {
        for message in server.pull("WORK", "c", json!({"batch": 50, "no_wait": true})) {
            if !message.reply.is_empty() {
                server.ack(&message);
            }
        }
    }
    let info = server.consumer_info("WORK", "c");
    assert_eq!((&info["num_ack_pending"], &info["num_pending"]), (&json!(0), &json!(0)), "{info}");
}

#[test]
fn durable_keeps_its_delivery_counts_when_its_deliver_subject_changes() {
    both(|server, storage| {
        server.stream(json!({
            "name": "S", "subjects": ["foo.>"], "storage": storage, "retention": "interest"
        }));
        let durable = |deliver: &str| {
            json!({
                "durable_name": "dur22", "deliver_subject": deliver, "filter_subject": "foo.bar",
                "ack_policy": "explicit", "ack_wait": 500_000_000, "max_deliver": 3
            })
        };
        let first = server.subscribe("d.1");
        server.consumer("S", durable("d.1"));
        server.publish_many("foo.bar", 20);
        let got = server.take(first);
        assert_eq!(got.len(), 20);
        got.iter().filter(|m| m.stream_sequence() % 4 == 0).for_each(|m| server.ack(m));
        server.unsubscribe(first);
        server.publish_many("foo.bar", 20);
        let second = server.subscribe("d.2");
        server.consumer("S", durable("d.2"));
        let again = |messages: &[Message], deliveries: u64| {
            let sequences: Vec<u64> = messages.iter().map(Message::stream_sequence).collect();
            let expected: Vec<u64> = (1..=20).filter(|sequence| sequence % 4 != 0).collect();
            assert_eq!(sequences, expected);
            assert!(messages.iter().all(|message| message.deliveries() == deliveries));
        };
        let got = server.take(second);
        again(&got[..15], 2);
        let new: Vec<u64> = got[15..].iter().map(Message::stream_sequence).collect();
        assert_eq!(new, (21..=40).collect::<Vec<_>>());
        got[15..].iter().for_each(|message| server.ack(message));
        server.seconds(1);
        again(&server.take(second), 3);
    });
}

#[test]
fn deliver_last_consumer_on_an_empty_subject_gets_the_first_new_message() {
    both(|server, storage| {
        server.stream(json!({"name": "S", "subjects": ["foo.>"], "storage": storage}));
        let config = json!({
            "durable_name": "d", "deliver_policy": "last", "filter_subject": "foo.22",
            "ack_policy": "explicit"
        });
        server.consumer("S", config);
        if storage == "file" {
            server.restart();
        }
        server.publish("foo.22", "first");
        assert_eq!(server.pull_one("S", "d").body, "first");
    });
}

#[test]
fn acknowledgement_skips_a_huge_sequence_gap_at_once() {
    both(|server, storage| {
        for retention in ["interest", "workqueue"] {
            let name = retention.to_uppercase();
            server.stream(json!({
                "name": name, "subjects": [retention], "storage": storage, "retention": retention
            }));
            let policy = if retention == "interest" { "all" } else { "explicit" };
            server.consumer(&name, json!({"durable_name": "c", "ack_policy": policy}));
            server.publish_many(retention, 2);
            server.skip(&name, 10_000_000_000);
            server.publish_many(retention, 2);
            let got = server.pull(&name, "c", json!({"batch": 4}));
            assert_eq!(got.len(), 4);
            server.ack(&got[2]);
            let left = if policy == "all" { 1 } else { 3 };
            assert_eq!(server.messages(&name), left);
            if storage == "file" {
                server.restart();
                assert_eq!(server.messages(&name), left);
            }
        }
    });
}

/// Regression test: a subscriber to all subjects of an account made all idle consumers deliver,
/// although they had no real receiver.
#[test]
fn wildcard_subscriber_does_not_activate_a_push_consumer() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "S"}));
    server.publish_many("S", 3);
    server.subscribe(">");
    server.consumer("S", json!({"durable_name": "c", "deliver_subject": "d.c"}));
    server.publish("S", "4");
    let info = server.consumer_info("S", "c");
    assert_eq!((&info["num_pending"], &info["push_bound"]), (&json!(4), &json!(null)));
    let inbox = server.subscribe("d.c");
    assert_eq!(server.take(inbox).len(), 4);
}

#[test]
#[ignore = "long"]
fn the_subjects_of_a_stream_come_in_pages_of_a_hundred_thousand() {
    let mut server = TestServer::new();
    server.restart_with(crate::shard::Settings::new("/js", 1 << 30, 1 << 30));
    server.stream(json!({"name": "S", "subjects": ["s.*"], "storage": "memory"}));
    server.store_directly("S", (0..=100_000).map(|n| format!("s.{n}")));
    for (offset, count) in [(0, 100_000), (100_000, 1)] {
        let info = server.api("STREAM.INFO.S", json!({"subjects_filter": ">", "offset": offset}));
        assert_eq!(info["total"], 100_001);
        assert_eq!(info["state"]["subjects"].as_object().map(serde_json::Map::len), Some(count));
    }
}

#[test]
#[ignore = "long"]
fn a_key_keeps_its_revision_while_the_blocks_of_its_bucket_are_compacted() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "KV", "subjects": ["kv.*"], "max_msgs_per_subject": 1}));
    let (mut revisions, value) = ([0_u64; 3], "x".repeat(50_000));
    for round in 0..200 {
        // One key seldom changes, so its message stays in a block whose other messages have all
        // been replaced.
        let key = if round % 90 == 0 { 2 } else { round % 2 };
        let expected = revisions[key].to_string();
        let ack = server.publish_with(
            &format!("kv.{key}"),
            &[("Nats-Expected-Last-Subject-Sequence", &expected)],
            &value,
        );
        assert!(ack["error"].is_null(), "{ack}");
        revisions[key] = ack["seq"].as_u64().expect("a sequence");
        server.seconds(1);
    }
    assert_eq!(server.messages("KV"), 3);
    assert!(server.disk().used() < 6_000_000, "{}", server.disk().used());
}

#[test]
fn a_purge_drops_unacknowledged_messages_without_advisories() {
    for (purge, left) in
        [(json!({}), 0), (json!({"keep": 1}), 1), (json!({"filter": "S", "seq": 3}), 1)]
    {
        both(|server, storage| {
            server.stream(json!({"name": "S", "storage": storage}));
            server.publish_many("S", 3);
            server.consumer("S", json!({"durable_name": "c", "ack_policy": "explicit"}));
            assert_eq!(server.pull("S", "c", 3).len(), 3);
            let advisories = server.subscribe("$JS.EVENT.ADVISORY.CONSUMER.MSG_TERMINATED.S.c");

            server.purge("S", &purge);
            assert_eq!(server.waiting(advisories), 0, "{purge}");
            let info = server.consumer_info("S", "c");
            assert_eq!(info["num_ack_pending"], left, "{purge}");
            assert!(info["ack_floor"]["last_active"].is_string(), "{purge}");
        });
    }
}

/// Regression test: the time of the skipped sequence was rounded down to a tenth of a second, and
/// so preceded the stored message.
#[test]
fn get_by_start_time_finds_a_message_although_the_next_sequence_was_skipped() {
    both(|server, storage| {
        server.stream(
            json!({"name": "S", "subjects": ["s.*"], "retention": "interest", "storage": storage}),
        );
        server.consumer(
            "S",
            json!({"durable_name": "c", "ack_policy": "explicit", "filter_subject": "s.a"}),
        );
        server.millis(37);
        server.publish("s.a", "kept");
        server.publish("s.b", "skipped");

        let time = server.state("S")["first_ts"].clone();
        let found = server.api("STREAM.MSG.GET.S", json!({"start_time": time}));
        assert_eq!(found["message"]["seq"], 1, "{found}");
    });
}

#[test]
fn a_filter_change_removes_interest_messages_even_after_a_reset_past_the_last_sequence() {
    both(|server, storage| {
        server.stream(
            json!({"name": "S", "subjects": ["s.*"], "retention": "interest", "storage": storage}),
        );
        server.consumer("S", json!({"durable_name": "c", "ack_policy": "explicit"}));
        server.publish("s.a", "");
        assert_eq!(server.api("CONSUMER.RESET.S.c", json!({"seq": 50}))["reset_seq"], 50);

        server.consumer(
            "S",
            json!({"durable_name": "c", "ack_policy": "explicit", "filter_subject": "s.b"}),
        );
        assert_eq!(server.messages("S"), 0);
    });
}
