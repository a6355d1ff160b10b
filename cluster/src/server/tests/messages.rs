//! What streams in a cluster do with messages: limits, rollups, markers, schedules, mirrors and sources.

use super::net::{Net, Profile};
use super::operator::{assert_has, assert_refused, durable, header_of, payloads};
use super::script::{SECOND, error_code, numbers, text};
use jetstream::server::Incoming;
use serde_json::{Value, json};
use std::time::Duration;

/// Runs a test on a stream with this configuration, with one and three replicas, in files and in memory.
fn on_each_kind_of_stream(config: Value, test: impl Fn(&mut Net)) {
    let mut net = Net::new(3);
    for (replicas, storage) in [(1, "file"), (1, "memory"), (3, "file"), (3, "memory")] {
        let mut config = config.clone();
        (config["num_replicas"], config["storage"]) = (replicas.into(), storage.into());
        net.add_stream(config);
        test(&mut net);
        net.call_ok("STREAM.DELETE.S", Value::Null);
    }
}

/// The response to a direct get of a subject's last message.
fn last_on(net: &mut Net, subject: &str) -> Incoming {
    let inbox = net.subscribe(0, "got");
    net.publish(
        0,
        "$JS.API.DIRECT.GET.S",
        "got",
        "",
        &json!({ "last_by_subj": subject }).to_string(),
    );
    net.run_for(Duration::from_millis(10));
    net.unsubscribe(inbox);
    net.take(inbox).pop().expect("a response")
}

#[test]
fn a_replicated_stream_enforces_its_limits() {
    let mut net = Net::with_stream(
        json!({ "discard": "new", "max_msg_size": 40, "max_msgs": 2, "max_age": 9 * SECOND }),
    );
    assert_refused(&net.try_stream(json!({ "name": "T", "num_replicas": 5 })), 10005, "");
    assert_refused(&net.send("s.a", "", &"x".repeat(41)), 10054, "");
    assert_has!(net.send("s.a", "Nats-Msg-Id: 1", "0"), { "seq": 1 });
    assert_has!(net.send("s.a", "Nats-Msg-Id: 1", "0"), { "seq": 1, "duplicate": true });
    assert_has!(net.send("s.a", "Nats-Msg-Id: 2", "1"), { "seq": 2 });
    assert_refused(&net.send("s.a", "", "x"), 10077, "maximum messages");
    net.seconds(9);
    assert_has!(net.send("s.a", "", "2"), { "seq": 3 });

    net.update("S", json!({ "max_msg_size": -1 }));
    assert_refused(&net.send("s.a", &format!("Large: {}", "x".repeat(80_000)), "x"), 10097, "");
    assert_eq!(net.content("S"), ["2"]);
}

#[test]
fn a_message_too_large_for_a_file_store_never_reaches_the_log() {
    let configure = |settings: &mut jetstream::server::Settings| settings.max_payload = 64 << 20;
    let mut net = Net::three_of(Profile { configure, ..Profile::default() });
    net.add_stream(json!({}));
    let large = "x".repeat((32 << 20) + 1_024);
    assert_refused(&net.send("s.a", "", &large), 10077, "too large");
    assert_has!(net.send("s.a", "", "0"), { "seq": 1 });

    net.add_stream(json!({ "name": "MEMORY", "storage": "memory", "num_replicas": 1 }));
    net.add_stream(json!({ "name": "M", "mirror": { "name": "MEMORY" } }));
    assert_has!(net.send("MEMORY", "", &large), { "seq": 1 });
    assert!(net.content("M").is_empty());
    assert_eq!([0, 1, 2].map(|server| net.health_problem(server)), [None, None, None]);
}

#[test]
fn a_purge_of_a_subject_stops_at_its_sequence() {
    on_each_kind_of_stream(json!({ "max_msgs_per_subject": 5 }), |net| {
        net.fill(1..21);
        net.send("s.b", "", "other");
        assert_has!(net.call("STREAM.PURGE.S", json!({ "filter": "s.a", "seq": 18 })), { "purged": 2 });
        assert_eq!(net.content("S"), ["18", "19", "20", "other"]);
    });
}

#[test]
fn a_rollup_replaces_earlier_messages_and_watchers_miss_nothing() {
    let mut net = Net::with_stream(json!({ "allow_rollup_hdrs": true, "num_replicas": 2 }));
    let inbox = net.subscribe(0, "watch");
    net.add_consumer(json!({ "deliver_subject": "watch" }));
    for (subject, lines, body, content) in [
        ("s.a", "Nats-Rollup: sub", "0", &["0"][..]),
        ("s.b", "", "1", &["0", "1"]),
        ("s.a", "", "2", &["0", "1", "2"]),
        ("s.a", "Nats-Rollup: sub", "3", &["1", "3"]),
        ("s.a", "Nats-Rollup: all", "4", &["4"]),
    ] {
        net.send(subject, lines, body);
        assert_eq!(net.content("S"), content);
    }
    assert_eq!(payloads(&net.take(inbox)), numbers(0..5));
}

#[test]
fn republished_messages_and_direct_gets_describe_the_stored_message() {
    let mut net = Net::with_stream(json!({ "storage": "memory", "allow_direct": true }));
    let inbox = net.subscribe(0, "again.>");
    net.fill(0..1);
    net.update("S", json!({ "republish": { "src": "s.>", "dest": "again.>" } }));
    net.send_all(&[("s.b", "", "1"), ("s.a", "", "2"), ("s.b", "", "3")]);
    net.update("S", json!({ "republish": null }));
    net.send("s.c", "", "4");
    let republished = net.take(inbox);
    let places = republished
        .iter()
        .map(|m| ["Nats-Stream", "Nats-Sequence", "Nats-Last-Sequence"].map(|h| header_of(m, h)));
    assert_eq!(places.collect::<Vec<_>>(), [["S", "2", "0"], ["S", "3", "1"], ["S", "4", "2"]]);

    let stored = net.call("STREAM.MSG.GET.S", json!({ "seq": 4 }));
    for message in [&republished[2], &last_on(&mut net, "s.b")] {
        assert_eq!(text(&message.payload), "3");
        assert_eq!(
            ["Nats-Stream", "Nats-Subject", "Nats-Sequence"].map(|h| header_of(message, h)),
            ["S", "s.b", "4"]
        );
        assert_eq!(stored["message"]["time"], header_of(message, "Nats-Time-Stamp"));
    }
}

#[test]
fn a_marker_follows_a_subjects_last_message_and_expires_itself() {
    for (max_age, ttl, expires_after) in [(3, "", 3), (3, "20s", 3), (0, "3s", 3), (60, "3s", 3)] {
        let config = json!({
            "max_age": max_age * SECOND, "allow_msg_ttl": true, "allow_rollup_hdrs": true, "allow_direct": true,
            "subject_delete_marker_ttl": 2 * SECOND,
        });
        on_each_kind_of_stream(config, |net| {
            for round in 1..=2 {
                let lines =
                    if ttl.is_empty() { String::new() } else { format!("\r\nNats-TTL: {ttl}") };
                net.send_all(&[
                    ("s.a", "", "old"),
                    ("s.a", &format!("Nats-Rollup: sub{lines}"), "last"),
                ]);
                net.run_for(Duration::from_millis(expires_after * 1_000 - 1_100));
                assert_has!(net.info("S")["state"], { "messages": 1, "first_seq": round * 3 - 1 });
                net.seconds(1);
                let marker = last_on(net, "s.a");
                assert_eq!(
                    ["Nats-Marker-Reason", "Nats-TTL"].map(|h| header_of(&marker, h)),
                    ["MaxAge", "2s"]
                );
                net.seconds(2);
                assert_has!(net.info("S")["state"], { "messages": 0, "last_seq": round * 3 });
                assert!(net.content("S").is_empty());
            }
        });
    }
}

fn with_schedules(test: impl Fn(&mut Net)) {
    on_each_kind_of_stream(json!({ "allow_msg_schedules": true, "allow_direct": true }), test);
}

/// The header lines of a schedule that is due at once. A header whose name has the schedule's as a prefix is first.
const DUE: &str = "Nats-Schedule-Target: s.target\r\nNats-Schedule: @at 1970-01-01T00:00:00Z";

#[test]
fn a_schedule_publishes_the_last_message_of_its_source_or_else_its_own() {
    with_schedules(|net| {
        for source in ["s.plan", "s.target", "s.*", "s.>", "elsewhere"] {
            assert_refused(
                &net.send("s.plan", &format!("{DUE}\r\nNats-Schedule-Source: {source}"), ""),
                10203,
                "",
            );
        }
        assert_refused(
            &net.send("s.plan", &format!("{DUE}\r\nNats-Schedule-Rollup: invalid"), ""),
            10192,
            "",
        );
        let sourced = format!("{DUE}\r\nNats-Schedule-Source: s.data\r\nFrom: schedule");
        let headers = |net: &mut Net| {
            let message = last_on(net, "s.target");
            ["From", "Nats-Scheduler", "Nats-Schedule-Next", "Nats-Rollup"]
                .map(|name| header_of(&message, name))
        };
        net.send("s.plan", &sourced, "own");
        assert_eq!(net.content("S"), ["own"]);
        assert_eq!(headers(net), ["schedule", "s.plan", "purge", ""]);

        net.send("s.data", "From: source", "data");
        net.send("s.plan", &format!("{sourced}\r\nNats-Schedule-Rollup: sub"), "own");
        assert_eq!(net.content("S"), ["data", "data"]);
        assert_eq!(headers(net), ["source", "s.plan", "purge", "sub"]);
    });
}

#[test]
fn a_schedule_repeats_until_it_is_deleted() {
    with_schedules(|net| {
        // These headers of the source must not reach the published messages, where they would name another schedule.
        net.send("s.data", "Nats-Schedule-Next: purge\r\nNats-Scheduler: s.other", "data");
        let lines = "Nats-Schedule: @every 2s\r\nNats-Schedule-Target: s.target\r\nNats-Schedule-Source: s.data";
        net.send("s.plan", lines, "");
        net.seconds(6);
        net.call_ok("STREAM.MSG.DELETE.S", json!({ "seq": 2 }));
        net.seconds(6);
        assert_eq!(net.content("S"), ["data"; 4]);
    });
}

#[test]
fn a_publisher_can_cancel_a_schedule_and_nothing_else() {
    let cancel =
        |scheduler: &str| format!("Nats-Schedule-Next: purge\r\nNats-Scheduler: {scheduler}");
    with_schedules(|net| {
        net.send("s.plain", "", "plain");
        net.send("s.plan", "Nats-Schedule: @every 1h\r\nNats-Schedule-Target: s.target", "never");
        let at = net.now.saturating_add(Duration::from_secs(3));
        net.send(
            "s.soon",
            &format!("Nats-Schedule: @at {at}\r\nNats-Schedule-Target: s.target"),
            "fired",
        );
        let acks = net.send_all(&[
            ("s.a", "Nats-Schedule-Next: purge", ""),
            ("s.a", &cancel("s.*"), ""),
            ("s.plan", &cancel("s.plan"), ""),
            ("s.a", &cancel("s.plain"), ""),
            ("s.a", "Nats-Scheduler: s.soon", ""),
            ("s.a", "Nats-Schedule-Next: 2099-01-01T00:00:00Z\r\nNats-Scheduler: s.soon", ""),
        ]);
        assert_eq!(acks.iter().map(error_code).collect::<Vec<_>>(), [10212; 6]);
        net.seconds(2);
        net.send("s.a", &cancel("s.plan"), "cancelled");
        net.send("s.a", &cancel("s.none"), "no effect");
        let expects = "Nats-Expected-Last-Subject-Sequence: 1\r\nNats-Expected-Last-Subject-Sequence-Subject: s.none";
        assert_refused(
            &net.send("s.a", &format!("{}\r\n{expects}", cancel("s.none")), ""),
            10071,
            ": 0",
        );
        assert_eq!(net.content("S"), ["plain", "fired", "cancelled", "no effect"]);
    });
    on_each_kind_of_stream(json!({}), |net| {
        assert_refused(&net.send("s.a", &cancel("s.plain"), ""), 10188, "")
    });
}

/// Adds the mirror `M` and the stream `SOURCED`, which both read `origin` and have these further fields.
fn add_mirror_and_source(net: &mut Net, origin: Value, mut config: Value) {
    let mut mirror = config.clone();
    (mirror["name"], mirror["mirror"]) = ("M".into(), origin.clone());
    (config["name"], config["sources"]) = ("SOURCED".into(), json!([origin]));
    net.add_stream(mirror);
    net.add_stream(config);
    net.seconds(2);
}

#[track_caller]
fn assert_copied(net: &mut Net, expected: &[String]) {
    assert_eq!([net.content("M"), net.content("SOURCED")], [expected, expected]);
}

#[test]
fn mirrors_and_sources_resume_with_their_filters_after_a_restart_of_all_servers() {
    for (filter, step) in [("", 1), ("s.a", 2)] {
        let mut net = Net::new(5);
        net.add_stream(json!({ "num_replicas": 2 }));
        add_mirror_and_source(
            &mut net,
            json!({ "name": "S", "filter_subject": filter }),
            json!({ "num_replicas": 2 }),
        );
        for round in 0..3 {
            net.send_all(&[
                ("s.a", "", &(round * 2).to_string()),
                ("s.b", "", &(round * 2 + 1).to_string()),
            ]);
            net.restart_all(round == 1);
            net.seconds(10);
            assert_copied(
                &mut net,
                &numbers(0..round * 2 + 2).into_iter().step_by(step).collect::<Vec<_>>(),
            );
        }
        let mirrored = net.agreed_content("M").expect("equal replicas");
        assert!(mirrored.into_keys().eq((1..=6).step_by(step)), "a mirror keeps the sequences");
    }
}

#[test]
fn a_source_follows_its_filters_and_copies_nothing_twice() {
    let mut net = Net::with_stream(json!({ "num_replicas": 2 }));
    let sources = |filters: &[&str]| -> Value {
        filters.iter().map(|filter| json!({ "name": "S", "filter_subject": filter })).collect()
    };
    net.add_stream(json!({ "name": "M", "sources": sources(&["s.a"]), "num_replicas": 2 }));
    let publish = |net: &mut Net, n: u8| {
        net.send_all(&[("s.a", "", &format!("a{n}")), ("s.b", "", &format!("b{n}"))])
    };
    publish(&mut net, 1);
    assert_eq!(net.content("M"), ["a1"]);
    net.update("M", json!({ "sources": sources(&["s.b"]) }));
    publish(&mut net, 2);
    assert_eq!(net.content("M"), ["a1", "b1", "b2"]);
    net.update("M", json!({ "sources": sources(&["s.b", "s.a"]) }));
    net.seconds(2);
    assert_eq!(net.content("M"), ["a1", "b1", "b2", "a2"]);

    // The origin no longer has the subject of one filter.
    net.update("S", json!({ "subjects": ["s.b"] }));
    net.restart_all(false);
    assert_eq!(publish(&mut net, 3).len(), 1);
    net.seconds(10);
    assert_eq!(net.content("M"), ["a1", "b1", "b2", "a2", "b3"]);

    net.call_ok("STREAM.PURGE.M", Value::Null);
    net.step_down("M");
    net.seconds(10);
    assert_eq!(net.content("M"), [""; 0], "after a change of leader");
    net.compact_logs();
    net.restart_all(false);
    net.seconds(10);
    assert_eq!(net.content("M"), [""; 0], "after a restart");
}

#[test]
fn mirrors_and_sources_whose_messages_have_expired_do_not_start_over() {
    let mut net = Net::with_stream(json!({ "num_replicas": 1 }));
    add_mirror_and_source(
        &mut net,
        json!({ "name": "S" }),
        json!({ "num_replicas": 2, "max_age": 40 * SECOND }),
    );
    net.fill(0..5);
    assert_copied(&mut net, &numbers(0..5));
    net.seconds(40);
    assert_copied(&mut net, &[]);
    let origin = net.leader("S");
    net.stop(origin);
    net.start(origin);
    net.fill(5..10);
    net.seconds(30);
    assert_copied(&mut net, &numbers(5..10));
}

#[test]
fn mirrors_and_sources_consume_work_queues_and_interest_streams() {
    for retention in ["workqueue", "interest"] {
        let mut net = Net::with_stream(json!({ "retention": retention }));
        add_mirror_and_source(&mut net, json!({ "name": "S" }), json!({ "num_replicas": 2 }));
        net.fill(0..1);
        net.seconds(3);
        assert_copied(&mut net, &numbers(0..1));
        assert_eq!(net.content("S"), [""; 0], "{retention}");
        if retention == "interest" {
            net.add_consumer(json!({}));
            net.fill(1..2);
            assert_copied(&mut net, &numbers(0..2));
            assert_eq!(net.content("S"), ["1"]);
        }
    }
}

#[test]
fn a_mirror_inherits_direct_gets_and_copies_messages_with_the_same_id() {
    let mut net = Net::with_stream(json!({ "duplicate_window": SECOND / 2, "allow_direct": true }));
    net.send("s.a", "Nats-Msg-Id: x", "0");
    net.send("s.a", "Nats-Msg-Id: x", "1");
    let config = json!({ "name": "M", "num_replicas": 3, "mirror": { "name": "S" }, "duplicate_window": 120 * SECOND });
    assert_has!(net.try_stream(config), { "config": { "mirror_direct": true }, "mirror": { "active": -1 } });
    net.send("s.a", "Nats-Msg-Id: y", "2");
    assert_eq!(net.content("M"), numbers(0..3));
}

#[test]
fn consumers_of_mirrors_and_sources_take_any_valid_filter_and_outlive_the_origin() {
    let mut net = Net::with_stream(json!({}));
    add_mirror_and_source(&mut net, json!({ "name": "S" }), json!({}));
    net.add_stream(
        json!({ "name": "FAR", "sources": [{ "name": "X", "external": { "api": "other.API" } }] }),
    );
    for stream in ["M", "SOURCED", "FAR"] {
        for (n, filter) in ["s.a", "*", ">", "elsewhere", ".", ">.a"].into_iter().enumerate() {
            let response = net.try_consumer(
                stream,
                durable(&format!("c{n}"), json!({ "filter_subject": filter })),
            );
            assert_eq!(error_code(&response) == 0, n < 4, "{stream}: {response}");
        }
    }
    net.fill(0..3);
    net.call_ok("STREAM.DELETE.S", Value::Null);
    net.restart_all(false);
    assert_eq!(net.settled("SOURCED.c0"), [0, 1, 2]);
    assert_has!(net.info("SOURCED.c0"), { "num_pending": 3 });
}

#[test]
fn mirrors_sources_and_pull_requests_leave_no_consumers_or_subscriptions_behind() {
    let mut net = Net::super_cluster(&[3, 2]);
    let at_start = net.server_subscriptions();
    net.add_stream(json!({}));
    net.add_consumer(json!({}));
    net.fill(0..4);
    let with_origin = net.server_subscriptions();
    assert_eq!([net.consume("c", 2), net.consume("c", 2)].concat(), numbers(0..4));
    assert_eq!(net.server_subscriptions(), with_origin);

    let consumers = |net: &mut Net| {
        let leader = net.leader("S");
        net.jsz(leader)["stream_detail"][0]["direct_consumer_detail"].as_array().map_or(0, Vec::len)
    };
    let elsewhere = json!({ "num_replicas": 2, "placement": { "cluster": "C1" } });
    add_mirror_and_source(&mut net, json!({ "name": "S" }), elsewhere);
    ["M", "SOURCED", "M", "SOURCED"].into_iter().for_each(|stream| net.step_down(stream));
    net.seconds(30);
    assert_eq!(consumers(&mut net), 2);
    net.call_ok("STREAM.DELETE.M", Value::Null);
    net.call_ok("STREAM.DELETE.SOURCED", Value::Null);
    net.seconds(30);
    assert_eq!(consumers(&mut net), 0);
    net.call_ok("STREAM.DELETE.S", Value::Null);
    net.seconds(1);
    assert_eq!(net.server_subscriptions(), at_start);
}

#[test]
fn a_source_in_another_cluster_fetches_what_a_broken_link_has_lost() {
    let mut net = Net::super_cluster(&[1, 1]);
    net.add_stream(json!({ "num_replicas": 1 }));
    add_mirror_and_source(
        &mut net,
        json!({ "name": "S" }),
        json!({ "num_replicas": 1, "placement": { "cluster": "C1" } }),
    );
    // First the last messages are lost, then some in the middle.
    for (lost, later) in [(0..5, 5..5), (5..10, 10..15)] {
        net.drop_messages("$JS.", Some(1));
        net.fill(lost);
        net.drop_nothing();
        net.fill(later.clone());
        net.seconds(30);
        assert_copied(&mut net, &numbers(0..later.end));
    }
}
