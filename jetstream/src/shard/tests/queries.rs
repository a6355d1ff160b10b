//! Queries for the messages, subjects and state of streams.

use super::test_server::{TestServer, both};
use super::*;
use serde_json::json;

#[test]
fn last_message_of_a_subject_is_found_also_by_wildcards() {
    both(|server, storage| {
        server.stream(json!({
            "name": "RATES", "subjects": ["rate.>"], "storage": storage, "max_msgs_per_subject": 7
        }));
        for n in 1..=30 {
            for subject in ["rate.chf", "rate.nok", "rate.yen"] {
                server.publish(subject, &format!("day {n}"));
            }
        }
        let both =
            server.api("STREAM.MSG.GET.RATES", json!({"last_by_subj": "rate.chf", "seq": 88}));
        assert_eq!(both["error"]["code"], 400);
        for (filter, sequence, subject) in [
            ("rate.chf", 88, "rate.chf"),
            ("rate.nok", 89, "rate.nok"),
            ("rate.yen", 90, "rate.yen"),
            ("rate.*", 90, "rate.yen"),
            (">", 90, "rate.yen"),
        ] {
            let got = server.api("STREAM.MSG.GET.RATES", json!({"last_by_subj": filter}));
            let message = &got["message"];
            assert_eq!(message["seq"], sequence, "{filter}");
            assert_eq!(message["subject"], subject);
            assert_eq!(message["data"], "ZGF5IDMw");
        }
    });
}

#[test]
fn last_by_subj_finds_messages_on_subjects_added_by_a_stream_update() {
    both(|server, storage| {
        server.stream(json!({"name": "TEST", "subjects": ["foo"], "storage": storage}));
        server.change("TEST", &json!({"subjects": ["foo", "bar", "baz"]}));
        for subject in ["foo", "bar", "foo", "bar"] {
            server.publish(subject, "OK");
        }
        for (subject, sequence) in [("foo", 3), ("bar", 4)] {
            let got = server.api("STREAM.MSG.GET.TEST", json!({"last_by_subj": subject}));
            assert_eq!(got["message"]["seq"], sequence);
            assert_eq!(got["message"]["subject"], subject);
        }
    });
}

/// The subjects of a stream with the number of their messages.
pub(crate) fn subjects(server: &mut TestServer, filter: &str) -> Value {
    let info = server.api("STREAM.INFO.TEST", json!({"subjects_filter": filter}));
    info["state"]["subjects"].clone()
}

#[test]
fn contradictory_get_is_refused_before_its_stream_is_looked_up() {
    let mut server = TestServer::new();
    let both_ways = json!({"seq": 1, "last_by_subj": "foo"});
    assert_eq!(code(&server.api("STREAM.MSG.GET.NONE", both_ways)), 10003);
    assert_eq!(code(&server.api("STREAM.MSG.GET.NONE", json!({"seq": 1}))), 10059);
}

#[test]
fn message_get_publishes_no_advisory() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "foo"}));
    server.publish_many("foo", 10);
    let advisories = server.subscribe("$JS.EVENT.ADVISORY.>");
    assert_eq!(server.api("STREAM.MSG.GET.foo", json!({"seq": 1}))["message"]["seq"], 1);
    assert_eq!(server.waiting(advisories), 0);
}

#[test]
fn a_direct_get_returns_the_message_with_metadata_headers_or_an_error_status() {
    both(|server, storage| {
        server.stream(json!({
            "name": "DSMG", "subjects": ["foo", "bar", "baz"], "storage": storage,
            "max_msgs_per_subject": 1, "allow_direct": true
        }));
        for subject in ["foo", "bar", "baz"] {
            server.publish(subject, subject);
        }
        let get =
            |server: &mut TestServer, body: &str| server.request("$JS.API.DIRECT.GET.DSMG", body);
        for (n, subject) in (1..).zip(["foo", "bar", "baz"]) {
            let got = get(server, &json!({"last_by_subj": subject}).to_string());
            assert_eq!(got.body, subject);
            assert_eq!(got.field("Nats-Stream"), "DSMG");
            assert_eq!(got.field("Nats-Sequence"), n.to_string());
            assert_eq!(got.field("Nats-Subject"), subject);
            let fraction = ["", ".000000001", ".000000002"][n - 1];
            assert_eq!(got.field("Nats-Time-Stamp"), format!("2023-11-14T22:13:20{fraction}Z"));
            assert_ne!(got.subject, subject);
        }
        for (body, status) in [
            ("", "408 Empty Request"),
            ("{}", "408 Empty Request"),
            (r#"{"seq":1,"last_by_subj":"foo"}"#, "408 Bad Request"),
            (r#"{"last_by_subj":"foobar"}"#, "404 Message Not Found"),
            (r#"{"seq":22}"#, "404 Message Not Found"),
        ] {
            let got = get(server, body);
            assert_eq!((got.status(), got.body.as_str()), (status, ""), "{body}");
        }
    });
}

#[test]
fn next_by_subj_returns_the_first_match_at_or_after_seq() {
    both(|server, storage| {
        server.stream(json!({
            "name": "DSMG", "subjects": ["foo", "bar", "baz"], "storage": storage,
            "allow_direct": true
        }));
        for (subject, count) in [("foo", 1), ("bar", 10), ("baz", 10), ("foo", 1)] {
            server.publish_many(subject, count);
        }
        for (from, subject, sequence) in [
            (0, "foo", "1"),
            (1, "foo", "1"),
            (2, "foo", "22"),
            (2, "bar", "2"),
            (5, "baz", "12"),
            (14, "baz", "14"),
        ] {
            let body = json!({"seq": from, "next_by_subj": subject}).to_string();
            let got = server.request("$JS.API.DIRECT.GET.DSMG", &body);
            assert_eq!(got.field("Nats-Sequence"), sequence, "{from} {subject}");
            assert_eq!(got.field("Nats-Subject"), subject);
        }
    });
}

#[test]
fn direct_gets_are_switched_on_and_off() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "TEST", "subjects": ["*"]}));
    server.publish("foo", "msg");
    let ask = |server: &mut TestServer| server.responses("$JS.API.DIRECT.GET.TEST.foo", "").len();
    assert_eq!(ask(&mut server), 0);
    for (allowed, responses) in [(true, 1), (false, 0)] {
        server.change("TEST", &json!({"allow_direct": allowed}));
        assert_eq!(server.info("TEST")["config"]["allow_direct"], allowed);
        assert_eq!(ask(&mut server), responses);
    }
}

/// Requests several messages, and checks their sequences, their pending counts and the end-of-batch
/// marker. `left` is the number of matching messages before the first is sent.
fn check_batch(server: &mut TestServer, body: Value, mut left: u64, expected: &[u64]) {
    let got = server.responses("$JS.API.DIRECT.GET.TEST", &body.to_string());
    assert_eq!(got.len(), expected.len() + 1, "{body}");
    let mut last = "0".to_owned();
    for (message, sequence) in got.iter().zip(expected) {
        left -= 1;
        assert_eq!(message.field("Nats-Sequence"), sequence.to_string(), "{body}");
        assert_eq!(message.field("Nats-Num-Pending"), left.to_string(), "{body}");
        assert_eq!(message.field("Nats-Last-Sequence"), last, "{body}");
        assert_ne!(message.body, "");
        last = sequence.to_string();
    }
    let end = &got[expected.len()];
    assert_eq!((end.status(), end.body.as_str()), ("204 EOB", ""));
    assert_eq!(end.field("Nats-Num-Pending"), left.to_string(), "{body}");
    assert_eq!(end.field("Nats-Last-Sequence"), last, "{body}");
}

#[test]
fn a_get_with_nats_get_following_also_returns_a_bounded_list_of_later_matches() {
    both(|server, storage| {
        server.stream(json!({
            "name": "Q", "subjects": ["q.*"], "storage": storage, "retention": "workqueue"
        }));
        for subject in ["q.a", "q.b", "q.a", "q.a", "q.b"] {
            server.publish(subject, "job");
        }
        for _ in 0..3 {
            server.publish("q.large", &"x".repeat(200_000));
        }
        let mut get = |count: &str, body: Value| -> Value {
            let fields = [("Nats-Get-Following", count)];
            let reply = server.request_with("$JS.API.STREAM.MSG.GET.Q", &fields, &body.to_string());
            serde_json::from_str(&reply.body).unwrap()
        };
        for (count, filter, up_to, following, through) in [
            ("9", "q.a", 0, &[3, 4][..], 8),
            ("1", "q.a", 0, &[3], 3),
            ("9", "q.*", 3, &[2, 3], 3),
            ("9", "q.large", 0, &[7], 7),
        ] {
            let reply = get(count, json!({"seq": 1, "next_by_subj": filter, "up_to_seq": up_to}));
            let found = reply["following"].as_array().unwrap().iter();
            let found: Vec<u64> = found.map(|it| it["seq"].as_u64().unwrap()).collect();
            assert_eq!((&found[..], reply["through"].as_u64()), (following, Some(through)));
        }

        // A get by `last_by_subj` may not return following messages, because permissions were
        // checked only for the subject of the request.
        assert_eq!(code(&get("9", json!({"last_by_subj": "q.a"}))), 10003);
        assert_eq!(code(&get("many", json!({"next_by_subj": "q.a"}))), 10003);
        assert_eq!(server.messages("Q"), 8);
    });
}

#[test]
#[ignore = "long"]
fn direct_get_batches_report_the_pending_count() {
    both(|server, storage| {
        server.stream(json!({"name": "TEST", "subjects": ["foo.*"], "storage": storage}));
        let three = |server: &mut TestServer| {
            for subject in ["foo.foo", "foo.bar", "foo.baz"] {
                server.publish(subject, "HELLO");
            }
        };
        (0..333).for_each(|_| three(server));
        let refused = server.api("STREAM.MSG.GET.TEST", json!({"seq": 1, "batch": 10}));
        assert_eq!(refused["error"]["code"], 400);
        server.change("TEST", &json!({"allow_direct": true}));
        check_batch(server, json!({"seq": 1, "batch": 2}), 999, &[1, 2]);
        check_batch(server, json!({"seq": 1, "batch": 3}), 999, &[1, 2, 3]);
        let next = |from: u64, batch: u64, filter: &str| json!({"seq": from, "batch": batch, "next_by_subj": filter});
        check_batch(server, next(1, 3, "foo.*"), 999, &[1, 2, 3]);
        check_batch(server, next(1, 3, "foo.baz"), 333, &[3, 6, 9]);
        check_batch(server, next(997, 10, "foo.*"), 3, &[997, 998, 999]);
        server.purge("TEST", "");
        three(server);
        check_batch(server, json!({"seq": 1, "batch": 10}), 3, &[1000, 1001, 1002]);
        let gone = server.request("$JS.API.DIRECT.GET.TEST", r#"{"seq":1}"#);
        assert_eq!(gone.status(), "404 Message Not Found");
    });
}

#[test]
fn message_can_be_fetched_by_time() {
    both(|server, storage| {
        server.stream(json!({
            "name": "TEST", "subjects": ["foo.*"], "storage": storage, "allow_direct": true
        }));
        let check = |server: &mut TestServer, body: Value, expected: Result<u64, (u64, &str)>| {
            let got = server.api("STREAM.MSG.GET.TEST", &body);
            let direct = server.request("$JS.API.DIRECT.GET.TEST", &body.to_string());
            match expected {
                Ok(sequence) => {
                    assert_eq!(got["message"]["seq"], sequence, "{body}: {got}");
                    assert_eq!(direct.field("Nats-Sequence"), sequence.to_string());
                }
                Err((code, status)) => {
                    assert_eq!(got["error"]["code"], code, "{body}: {got}");
                    assert_eq!(direct.status(), status);
                }
            }
        };
        let at = |second: u64| format!("2023-11-14T22:13:{:02}Z", 20 + second);
        let bad = Err((400, "408 Bad Request"));
        let none = Err((404, "404 Message Not Found"));
        check(server, json!({"start_time": at(0), "last_by_subj": "foo.1"}), bad);
        check(server, json!({"start_time": at(0), "seq": 1}), bad);
        check(server, json!({"start_time": at(0)}), none);
        server.seconds(1);
        server.publish("foo.1", "x");
        check(server, json!({"start_time": at(0)}), Ok(1));
        server.seconds(2);
        server.publish("foo.2", "x");
        check(server, json!({"start_time": at(0)}), Ok(1));
        check(server, json!({"start_time": at(0), "next_by_subj": "foo.2"}), Ok(2));
        check(server, json!({"start_time": at(2)}), Ok(2));
        check(server, json!({"start_time": at(4)}), none);
    });
}

#[test]
fn direct_get_returns_the_last_messages_of_several_subjects() {
    both(|server, storage| {
        server.stream(json!({
            "name": "TEST", "subjects": ["foo.*"], "storage": storage, "allow_direct": true
        }));
        for n in 0..33 {
            for subject in ["foo.foo", "foo.bar", "foo.baz"] {
                server.publish(subject, &n.to_string());
            }
            server.seconds(1);
        }
        check_batch(server, json!({"multi_last": ["foo.*"]}), 3, &[97, 98, 99]);
        check_batch(server, json!({"multi_last": ["foo.*"], "up_to_seq": 3}), 3, &[1, 2, 3]);
        check_batch(server, json!({"multi_last": ["foo.foo", "foo.baz"]}), 2, &[97, 99]);
        for body in [r#"{"multi_last":["bar.*"]}"#, r#"{"multi_last":[""]}"#] {
            let none = server.responses("$JS.API.DIRECT.GET.TEST", body);
            assert_eq!(none.len(), 1);
            assert_eq!((none[0].status(), none[0].body.as_str()), ("404 No Results", ""));
        }
        let at = |second: u64| format!("2023-11-14T22:13:{:02}.5Z", 20 + second);
        let until = |time: String| json!({"seq": 1, "multi_last": ["foo.*"], "up_to_time": time});
        check_batch(server, until(at(0)), 3, &[1, 2, 3]);
        check_batch(server, until(at(1)), 3, &[4, 5, 6]);
        check_batch(server, until(at(32)), 3, &[97, 98, 99]);
        let mut two = until(at(0));
        two["up_to_seq"] = 3.into();
        let refused = server.responses("$JS.API.DIRECT.GET.TEST", &two.to_string());
        assert_eq!(refused.len(), 1);
        assert_eq!(refused[0].status(), "408 Bad Request");
    });
}

#[test]
#[ignore = "long"]
fn direct_get_returns_many_last_messages_in_pages() {
    let settings = Settings { max_pending: 8 << 20, max_memory: 1 << 30, ..settings() };
    let mut server = TestServer::with(settings, &[("$G", tiers(AccountLimits::UNLIMITED))]);
    server.stream(json!({
        "name": "TEST", "subjects": ["foo.*"], "storage": "memory", "allow_direct": true
    }));
    let body = "Z".repeat(64 << 10);
    for n in 1..=500 {
        server.publish(&format!("foo.{n}"), &body);
    }
    for (batch, pages) in [(0, vec![128, 128, 128, 116]), (100, vec![100; 5])] {
        let (mut from, mut left) = (1, 500);
        for page in pages {
            let sequences: Vec<u64> = (from..from + page).collect();
            let mut request = json!({"seq": from, "multi_last": ["foo.*"]});
            if batch > 0 {
                request["batch"] = batch.into();
            }
            // The server keeps no state between pages, so only `seq` tells it which messages were
            // already sent.
            let got = server.responses("$JS.API.DIRECT.GET.TEST", &request.to_string());
            assert_eq!(got.len() as u64, page + 1, "{request}");
            for (message, sequence) in got.iter().zip(&sequences) {
                left -= 1;
                assert_eq!(message.field("Nats-Sequence"), sequence.to_string());
                assert_eq!(message.field("Nats-Num-Pending"), left.to_string());
            }
            let end = &got[sequences.len()];
            assert_eq!(end.status(), "204 EOB");
            assert_eq!(end.field("Nats-Num-Pending"), left.to_string());
            assert_eq!(end.field("Nats-Last-Sequence"), (from + page - 1).to_string());
            assert_eq!(end.field("Nats-UpTo-Sequence"), "500");
            from += page;
        }
    }
}

#[test]
fn direct_get_returns_the_last_message_before_a_time() {
    both(|server, storage| {
        server.stream(json!({
            "name": "TICKS", "subjects": ["clock"], "storage": storage, "allow_direct": true
        }));
        for n in 1..=8 {
            server.publish("clock", &format!("tick {n}"));
            server.seconds(1);
        }
        for (time, expected) in [
            ("0001-01-01T00:00:00Z", None),
            ("2262-04-11T23:47:16.854775807Z", Some("tick 8")),
            ("2023-11-14T22:13:20Z", None),
            ("2023-11-14T22:13:26Z", Some("tick 6")),
        ] {
            let body = json!({"multi_last": ["clock"], "up_to_time": time}).to_string();
            let got = server.responses("$JS.API.DIRECT.GET.TICKS", &body);
            match expected {
                Some(expected) => {
                    assert_eq!(got.len(), 2, "{time}");
                    assert_eq!(got[0].body, expected, "{time}");
                    assert_eq!(got[1].status(), "204 EOB");
                }
                None => {
                    assert_eq!(got.len(), 1, "{time}");
                    assert!(got[0].status().starts_with("404"), "{time}: {:?}", got[0]);
                }
            }
        }
    });
}

#[test]
fn a_message_get_or_direct_get_with_no_hdr_omits_the_headers() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "TEST", "subjects": ["foo"], "allow_direct": true}));
    server.publish_with("foo", &[("test", "something")], "12345");
    for without in [false, true] {
        let got = server.api("STREAM.MSG.GET.TEST", json!({"seq": 1, "no_hdr": without}));
        assert_eq!(got["message"]["data"], "MTIzNDU=");
        assert_eq!(got["message"]["hdrs"].is_null(), without);
        for (subject, body) in [
            ("$JS.API.DIRECT.GET.TEST", json!({"seq": 1, "no_hdr": without})),
            ("$JS.API.DIRECT.GET.TEST.foo", json!({"no_hdr": without})),
        ] {
            let got = server.request(subject, &body.to_string());
            assert_eq!(got.body, "12345");
            assert_eq!(got.header.is_empty(), without, "{subject} {body}");
            assert_eq!(got.field("test") == "something", !without);
        }
    }
}

#[test]
fn the_last_message_of_all_subjects_is_the_last_one_that_was_not_deleted() {
    both(|server, storage| {
        server.stream(json!({"name": "S", "subjects": ["s.*"], "storage": storage}));
        server.publish_many("s.a", 3);
        for last in [3, 2, 1] {
            let found = server.api("STREAM.MSG.GET.S", json!({"last_by_subj": ">"}));
            assert_eq!(found["message"]["seq"], last, "{found}");
            server.delete_message("S", last);
        }
        let found = server.api("STREAM.MSG.GET.S", json!({"last_by_subj": ">"}));
        assert_eq!(found["error"]["err_code"], 10037);
    });
}
