//! What streams in a cluster do with messages: limits, rollups, markers, schedules, mirrors and
//! sources.

use super::operator::{assert_has, assert_refused, durable, header_of, payloads};
use super::script::{SECOND, error_code, numbers, text};
use super::test_cluster::{Profile, TestCluster};
use jetstream_api::message::Incoming;
use serde_json::{Value, json};
use std::time::Duration;

/// Runs a test on a stream with this configuration, with one and three replicas, in files and in
/// memory.
fn on_each_kind_of_stream(config: Value, test: impl Fn(&mut TestCluster)) {
    let mut cluster = TestCluster::new(3);
    for (replicas, storage) in [(1, "file"), (1, "memory"), (3, "file"), (3, "memory")] {
        let mut config = config.clone();
        (config["num_replicas"], config["storage"]) = (replicas.into(), storage.into());
        cluster.add_stream(config);
        test(&mut cluster);
        cluster.call_ok("STREAM.DELETE.S", Value::Null);
    }
}

/// The response to a direct get of a subject's last message.
fn last_on(cluster: &mut TestCluster, subject: &str) -> Incoming {
    let inbox = cluster.subscribe(0, "got");
    cluster.publish(
        0,
        "$JS.API.DIRECT.GET.S",
        "got",
        "",
        &json!({ "last_by_subj": subject }).to_string(),
    );
    cluster.run_for(Duration::from_millis(10));
    cluster.unsubscribe(inbox);
    cluster.take(inbox).pop().expect("a response")
}

#[test]
#[ignore = "long"]
fn duplicate_id_takes_precedence_over_a_failed_expectation_on_every_leader() {
    let mut cluster = TestCluster::with_stream(json!({}));
    assert_has!(cluster.send("s.a", "Nats-Msg-Id: 1", "0"), { "seq": 1 });
    for leader in 0..3 {
        cluster.make_leader("S", leader);
        for (last, code) in [("Sequence", 10071), ("Subject-Sequence", 10071), ("Msg-Id", 10070)] {
            let header = |id: u64| format!("Nats-Msg-Id: {id}\r\nNats-Expected-Last-{last}: 0");
            assert_has!(cluster.send("s.a", &header(1), "x"), { "seq": 1, "duplicate": true });
            assert_eq!(error_code(&cluster.send("s.a", &header(2), "x")), code);
        }
    }
    assert_eq!(cluster.content("S"), ["0"]);
}

#[test]
#[ignore = "long"]
fn a_replicated_stream_enforces_its_limits() {
    let mut cluster = TestCluster::with_stream(
        json!({ "discard": "new", "max_msg_size": 40, "max_msgs": 2, "max_age": 9 * SECOND }),
    );
    assert_refused(&cluster.try_stream(json!({ "name": "T", "num_replicas": 5 })), 10005, "");
    assert_refused(&cluster.send("s.a", "", &"x".repeat(41)), 10054, "");
    assert_has!(cluster.send("s.a", "Nats-Msg-Id: 1", "0"), { "seq": 1 });
    assert_has!(cluster.send("s.a", "Nats-Msg-Id: 1", "0"), { "seq": 1, "duplicate": true });
    assert_has!(cluster.send("s.a", "Nats-Msg-Id: 2", "1"), { "seq": 2 });
    assert_refused(&cluster.send("s.a", "", "x"), 10077, "maximum messages");
    cluster.seconds(9);
    assert_has!(cluster.send("s.a", "", "2"), { "seq": 3 });

    cluster.update("S", json!({ "max_msg_size": -1 }));
    assert_refused(&cluster.send("s.a", &format!("Large: {}", "x".repeat(80_000)), "x"), 10097, "");
    assert_eq!(cluster.content("S"), ["2"]);
}

#[test]
#[ignore = "long"]
fn a_message_too_large_for_a_file_store_never_reaches_the_log() {
    let configure = |settings: &mut jetstream::shard::Settings| settings.max_payload = 64 << 20;
    let mut cluster = TestCluster::three_of(Profile { configure, ..Profile::default() });
    cluster.add_stream(json!({}));
    let large = "x".repeat((32 << 20) + 1_024);
    assert_refused(&cluster.send("s.a", "", &large), 10077, "too large");
    assert_has!(cluster.send("s.a", "", "0"), { "seq": 1 });

    cluster.add_stream(json!({ "name": "MEMORY", "storage": "memory", "num_replicas": 1 }));
    cluster.add_stream(json!({ "name": "M", "mirror": { "name": "MEMORY" } }));
    assert_has!(cluster.send("MEMORY", "", &large), { "seq": 1 });
    assert!(cluster.content("M").is_empty());
    assert_eq!([0, 1, 2].map(|server| cluster.health_problem(server)), [None, None, None]);
}

#[test]
#[ignore = "long"]
fn a_purge_with_filter_and_seq_removes_only_matching_messages_below_seq() {
    on_each_kind_of_stream(json!({ "max_msgs_per_subject": 5 }), |cluster| {
        cluster.fill(1..21);
        cluster.send("s.b", "", "other");
        assert_has!(cluster.call("STREAM.PURGE.S", json!({ "filter": "s.a", "seq": 18 })), { "purged": 2 });
        assert_eq!(cluster.content("S"), ["18", "19", "20", "other"]);
    });
}

#[test]
#[ignore = "long"]
fn a_rollup_replaces_earlier_messages_and_watchers_miss_nothing() {
    let mut cluster =
        TestCluster::with_stream(json!({ "allow_rollup_hdrs": true, "num_replicas": 2 }));
    let inbox = cluster.subscribe(0, "watch");
    cluster.add_consumer(json!({ "deliver_subject": "watch" }));
    for (subject, lines, body, content) in [
        ("s.a", "Nats-Rollup: sub", "0", &["0"][..]),
        ("s.b", "", "1", &["0", "1"]),
        ("s.a", "", "2", &["0", "1", "2"]),
        ("s.a", "Nats-Rollup: sub", "3", &["1", "3"]),
        ("s.a", "Nats-Rollup: all", "4", &["4"]),
    ] {
        cluster.send(subject, lines, body);
        assert_eq!(cluster.content("S"), content);
    }
    assert_eq!(payloads(&cluster.take(inbox)), numbers(0..5));
}

#[test]
fn republished_messages_and_direct_gets_describe_the_stored_message() {
    let mut cluster =
        TestCluster::with_stream(json!({ "storage": "memory", "allow_direct": true }));
    let inbox = cluster.subscribe(0, "again.>");
    cluster.fill(0..1);
    cluster.update("S", json!({ "republish": { "src": "s.>", "dest": "again.>" } }));
    cluster.send_all(&[("s.b", "", "1"), ("s.a", "", "2"), ("s.b", "", "3")]);
    cluster.update("S", json!({ "republish": null }));
    cluster.send("s.c", "", "4");
    let republished = cluster.take(inbox);
    let places = republished
        .iter()
        .map(|m| ["Nats-Stream", "Nats-Sequence", "Nats-Last-Sequence"].map(|h| header_of(m, h)));
    assert_eq!(places.collect::<Vec<_>>(), [["S", "2", "0"], ["S", "3", "1"], ["S", "4", "2"]]);

    let stored = cluster.call("STREAM.MSG.GET.S", json!({ "seq": 4 }));
    for message in [&republished[2], &last_on(&mut cluster, "s.b")] {
        assert_eq!(text(&message.payload), "3");
        assert_eq!(
            ["Nats-Stream", "Nats-Subject", "Nats-Sequence"].map(|h| header_of(message, h)),
            ["S", "s.b", "4"]
        );
        assert_eq!(stored["message"]["time"], header_of(message, "Nats-Time-Stamp"));
    }
}

#[test]
#[ignore = "long"]
fn delete_marker_replaces_the_last_expired_message_and_later_expires() {
    for (max_age, ttl, expires_after) in [(3, "", 3), (3, "20s", 3), (0, "3s", 3), (60, "3s", 3)] {
        let config = json!({
            "max_age": max_age * SECOND, "allow_msg_ttl": true, "allow_rollup_hdrs": true, "allow_direct": true,
            "subject_delete_marker_ttl": 2 * SECOND,
        });
        on_each_kind_of_stream(config, |cluster| {
            for round in 1..=2 {
                let lines =
                    if ttl.is_empty() { String::new() } else { format!("\r\nNats-TTL: {ttl}") };
                cluster.send_all(&[
                    ("s.a", "", "old"),
                    ("s.a", &format!("Nats-Rollup: sub{lines}"), "last"),
                ]);
                cluster.run_for(Duration::from_millis(expires_after * 1_000 - 1_100));
                assert_has!(cluster.info("S")["state"], { "messages": 1, "first_seq": round * 3 - 1 });
                cluster.seconds(1);
                let marker = last_on(cluster, "s.a");
                assert_eq!(
                    ["Nats-Marker-Reason", "Nats-TTL"].map(|h| header_of(&marker, h)),
                    ["MaxAge", "2s"]
                );
                cluster.seconds(2);
                assert_has!(cluster.info("S")["state"], { "messages": 0, "last_seq": round * 3 });
                assert!(cluster.content("S").is_empty());
            }
        });
    }
}

fn with_schedules(test: impl Fn(&mut TestCluster)) {
    on_each_kind_of_stream(json!({ "allow_msg_schedules": true, "allow_direct": true }), test);
}

/// The header lines of a schedule that is due immediately. The first header's name has the name of
/// the schedule header as a prefix.
const DUE: &str = "Nats-Schedule-Target: s.target\r\nNats-Schedule: @at 1970-01-01T00:00:00Z";

#[test]
#[ignore = "long"]
fn a_schedule_publishes_the_last_message_of_its_source_or_else_its_own_payload() {
    with_schedules(|cluster| {
        for source in ["s.plan", "s.target", "s.*", "s.>", "elsewhere"] {
            assert_refused(
                &cluster.send("s.plan", &format!("{DUE}\r\nNats-Schedule-Source: {source}"), ""),
                10203,
                "",
            );
        }
        assert_refused(
            &cluster.send("s.plan", &format!("{DUE}\r\nNats-Schedule-Rollup: invalid"), ""),
            10192,
            "",
        );
        let sourced = format!("{DUE}\r\nNats-Schedule-Source: s.data\r\nFrom: schedule");
        let headers = |cluster: &mut TestCluster| {
            let message = last_on(cluster, "s.target");
            ["From", "Nats-Scheduler", "Nats-Schedule-Next", "Nats-Rollup"]
                .map(|name| header_of(&message, name))
        };
        cluster.send("s.plan", &sourced, "own");
        assert_eq!(cluster.content("S"), ["own"]);
        assert_eq!(headers(cluster), ["schedule", "s.plan", "purge", ""]);

        cluster.send("s.data", "From: source", "data");
        cluster.send("s.plan", &format!("{sourced}\r\nNats-Schedule-Rollup: sub"), "own");
        assert_eq!(cluster.content("S"), ["data", "data"]);
        assert_eq!(headers(cluster), ["source", "s.plan", "purge", "sub"]);
    });
}

#[test]
#[ignore = "long"]
fn a_schedule_repeats_until_it_is_deleted() {
    with_schedules(|cluster| {
        // These headers of the source must not reach the published messages, where they would name
        // another schedule.
        cluster.send("s.data", "Nats-Schedule-Next: purge\r\nNats-Scheduler: s.other", "data");
        let lines = "Nats-Schedule: @every 2s\r\nNats-Schedule-Target: s.target\r\nNats-Schedule-Source: s.data";
        cluster.send("s.plan", lines, "");
        cluster.seconds(6);
        cluster.call_ok("STREAM.MSG.DELETE.S", json!({ "seq": 2 }));
        cluster.seconds(6);
        assert_eq!(cluster.content("S"), ["data"; 4]);
    });
}

#[test]
#[ignore = "long"]
fn a_scheduled_message_that_is_refused_is_retried() {
    let config = json!({ "allow_msg_schedules": true, "max_msg_size": 400 });
    on_each_kind_of_stream(config, |cluster| {
        let large = "x".repeat(390);
        cluster.send("s.data", "", &large);
        cluster.send("s.plan", &format!("{DUE}\r\nNats-Schedule-Source: s.data"), "plan");
        assert_eq!(cluster.content("S"), [large.as_str(), "plan"]);

        cluster.send("s.data", "", "small");
        cluster.seconds(17);
        assert_eq!(cluster.content("S"), [large.as_str(), "small", "small"]);
    });
}

#[test]
#[ignore = "long"]
fn a_schedule_continues_after_publishing_messages_that_no_consumer_wants() {
    let config = json!({ "allow_msg_schedules": true, "retention": "interest" });
    on_each_kind_of_stream(config, |cluster| {
        cluster.add_consumer(json!({ "filter_subject": "s.plan" }));
        cluster.send("s.plan", "Nats-Schedule: @every 10s\r\nNats-Schedule-Target: s.target", "");
        cluster.seconds(32);
        assert_eq!(cluster.extent("S"), [1, 1, 4]);
    });
}

#[test]
#[ignore = "long"]
fn a_schedule_that_falls_due_after_a_kill_fires_once() {
    for replicas in [1, 3] {
        let config = json!({ "allow_msg_schedules": true, "num_replicas": replicas });
        let mut cluster = TestCluster::with_stream(config);
        let lines = "Nats-Schedule: @every 100s\r\nNats-Schedule-Target: s.target";
        cluster.send("s.plan", lines, "job");
        (0..3).for_each(|server| cluster.kill(server, false));
        cluster.seconds(110);
        (0..3).for_each(|server| cluster.start(server));
        cluster.seconds(20);
        assert_eq!(cluster.content("S"), ["job"; 2]);

        cluster.restart_all(false);
        assert_eq!(cluster.content("S"), ["job"; 2]);
    }
}

#[test]
#[ignore = "long"]
fn a_publisher_may_use_the_nats_scheduler_header_only_to_cancel_a_schedule() {
    let cancel =
        |scheduler: &str| format!("Nats-Schedule-Next: purge\r\nNats-Scheduler: {scheduler}");
    with_schedules(|cluster| {
        cluster.send("s.plain", "", "plain");
        cluster.send(
            "s.plan",
            "Nats-Schedule: @every 1h\r\nNats-Schedule-Target: s.target",
            "never",
        );
        let at = cluster.now.saturating_add(Duration::from_secs(3));
        cluster.send(
            "s.soon",
            &format!("Nats-Schedule: @at {at}\r\nNats-Schedule-Target: s.target"),
            "fired",
        );
        let acks = cluster.send_all(&[
            ("s.a", "Nats-Schedule-Next: purge", ""),
            ("s.a", &cancel("s.*"), ""),
            ("s.plan", &cancel("s.plan"), ""),
            ("s.a", &cancel("s.plain"), ""),
            ("s.a", "Nats-Scheduler: s.soon", ""),
            ("s.a", "Nats-Schedule-Next: 2099-01-01T00:00:00Z\r\nNats-Scheduler: s.soon", ""),
        ]);
        assert_eq!(acks.iter().map(error_code).collect::<Vec<_>>(), [10212; 6]);
        cluster.seconds(2);
        cluster.send("s.a", &cancel("s.plan"), "cancelled");
        cluster.send("s.a", &cancel("s.none"), "no effect");
        let expects = "Nats-Expected-Last-Subject-Sequence: 1\r\nNats-Expected-Last-Subject-Sequence-Subject: s.none";
        assert_refused(
            &cluster.send("s.a", &format!("{}\r\n{expects}", cancel("s.none")), ""),
            10071,
            ": 0",
        );
        assert_eq!(cluster.content("S"), ["plain", "fired", "cancelled", "no effect"]);
    });
    on_each_kind_of_stream(json!({}), |cluster| {
        assert_refused(&cluster.send("s.a", &cancel("s.plain"), ""), 10188, "")
    });
}

/// Adds the mirror `M` and the stream `SOURCED`, which both read `origin` and have the additional
/// fields in `config`.
fn add_mirror_and_source(cluster: &mut TestCluster, origin: Value, mut config: Value) {
    let mut mirror = config.clone();
    (mirror["name"], mirror["mirror"]) = ("M".into(), origin.clone());
    (config["name"], config["sources"]) = ("SOURCED".into(), json!([origin]));
    cluster.add_stream(mirror);
    cluster.add_stream(config);
    cluster.seconds(2);
}

#[track_caller]
fn assert_copied(cluster: &mut TestCluster, expected: &[String]) {
    assert_eq!([cluster.content("M"), cluster.content("SOURCED")], [expected, expected]);
}

#[test]
#[ignore = "long"]
fn mirrors_and_sources_resume_with_their_filters_after_a_restart_of_all_servers() {
    for (filter, step) in [("", 1), ("s.a", 2)] {
        let mut cluster = TestCluster::new(5);
        cluster.add_stream(json!({ "num_replicas": 2 }));
        add_mirror_and_source(
            &mut cluster,
            json!({ "name": "S", "filter_subject": filter }),
            json!({ "num_replicas": 2 }),
        );
        for round in 0..3 {
            cluster.send_all(&[
                ("s.a", "", &(round * 2).to_string()),
                ("s.b", "", &(round * 2 + 1).to_string()),
            ]);
            cluster.restart_all(round == 1);
            cluster.seconds(10);
            assert_copied(
                &mut cluster,
                &numbers(0..round * 2 + 2).into_iter().step_by(step).collect::<Vec<_>>(),
            );
        }
        let mirrored = cluster.common_content("M").expect("equal replicas");
        assert!(mirrored.into_keys().eq((1..=6).step_by(step)), "a mirror keeps the sequences");
    }
}

#[test]
#[ignore = "long"]
fn source_applies_filter_changes_without_copying_a_message_twice() {
    let mut cluster = TestCluster::with_stream(json!({ "num_replicas": 2 }));
    let sources = |filters: &[&str]| -> Value {
        filters.iter().map(|filter| json!({ "name": "S", "filter_subject": filter })).collect()
    };
    cluster.add_stream(json!({ "name": "M", "sources": sources(&["s.a"]), "num_replicas": 2 }));
    let publish = |cluster: &mut TestCluster, n: u8| {
        cluster.send_all(&[("s.a", "", &format!("a{n}")), ("s.b", "", &format!("b{n}"))])
    };
    publish(&mut cluster, 1);
    assert_eq!(cluster.content("M"), ["a1"]);
    cluster.update("M", json!({ "sources": sources(&["s.b"]) }));
    publish(&mut cluster, 2);
    assert_eq!(cluster.content("M"), ["a1", "b1", "b2"]);
    cluster.update("M", json!({ "sources": sources(&["s.b", "s.a"]) }));
    cluster.seconds(2);
    assert_eq!(cluster.content("M"), ["a1", "b1", "b2", "a2"]);

    // The origin no longer has the subject of one filter.
    cluster.update("S", json!({ "subjects": ["s.b"] }));
    cluster.restart_all(false);
    assert_eq!(publish(&mut cluster, 3).len(), 1);
    cluster.seconds(10);
    assert_eq!(cluster.content("M"), ["a1", "b1", "b2", "a2", "b3"]);

    cluster.call_ok("STREAM.PURGE.M", Value::Null);
    cluster.step_down("M");
    cluster.seconds(10);
    assert_eq!(cluster.content("M"), [""; 0], "after a change of leader");
    cluster.compact_logs();
    cluster.restart_all(false);
    cluster.seconds(10);
    assert_eq!(cluster.content("M"), [""; 0], "after a restart");
}

#[test]
#[ignore = "long"]
fn mirrors_and_sources_do_not_copy_messages_again_after_their_own_copies_expire() {
    let mut cluster = TestCluster::with_stream(json!({ "num_replicas": 1 }));
    add_mirror_and_source(
        &mut cluster,
        json!({ "name": "S" }),
        json!({ "num_replicas": 2, "max_age": 40 * SECOND }),
    );
    cluster.fill(0..5);
    assert_copied(&mut cluster, &numbers(0..5));
    cluster.seconds(40);
    assert_copied(&mut cluster, &[]);
    let origin = cluster.leader("S");
    cluster.stop(origin);
    cluster.start(origin);
    cluster.fill(5..10);
    cluster.seconds(30);
    assert_copied(&mut cluster, &numbers(5..10));
}

#[test]
#[ignore = "long"]
fn mirrors_and_sources_consume_work_queues_and_interest_streams() {
    for retention in ["workqueue", "interest"] {
        let mut cluster = TestCluster::with_stream(json!({ "retention": retention }));
        add_mirror_and_source(&mut cluster, json!({ "name": "S" }), json!({ "num_replicas": 2 }));
        cluster.fill(0..1);
        cluster.seconds(3);
        assert_copied(&mut cluster, &numbers(0..1));
        assert_eq!(cluster.content("S"), [""; 0], "{retention}");
        if retention == "interest" {
            cluster.add_consumer(json!({}));
            cluster.fill(1..2);
            assert_copied(&mut cluster, &numbers(0..2));
            assert_eq!(cluster.content("S"), ["1"]);
        }
    }
}

#[test]
#[ignore = "long"]
fn a_mirror_inherits_mirror_direct_and_does_not_deduplicate_by_message_id() {
    let mut cluster =
        TestCluster::with_stream(json!({ "duplicate_window": SECOND / 2, "allow_direct": true }));
    cluster.send("s.a", "Nats-Msg-Id: x", "0");
    cluster.send("s.a", "Nats-Msg-Id: x", "1");
    let config = json!({ "name": "M", "num_replicas": 3, "mirror": { "name": "S" }, "duplicate_window": 120 * SECOND });
    assert_has!(cluster.try_stream(config), { "config": { "mirror_direct": true }, "mirror": { "active": -1 } });
    cluster.send("s.a", "Nats-Msg-Id: y", "2");
    assert_eq!(cluster.content("M"), numbers(0..3));
}

#[test]
#[ignore = "long"]
fn consumers_of_mirrors_and_sources_accept_any_valid_filter_and_outlive_the_origin() {
    let mut cluster = TestCluster::with_stream(json!({}));
    add_mirror_and_source(&mut cluster, json!({ "name": "S" }), json!({}));
    cluster.add_stream(
        json!({ "name": "FAR", "sources": [{ "name": "X", "external": { "api": "other.API" } }] }),
    );
    for stream in ["M", "SOURCED", "FAR"] {
        for (n, filter) in ["s.a", "*", ">", "elsewhere", ".", ">.a"].into_iter().enumerate() {
            let response = cluster.try_consumer(
                stream,
                durable(&format!("c{n}"), json!({ "filter_subject": filter })),
            );
            assert_eq!(error_code(&response) == 0, n < 4, "{stream}: {response}");
        }
    }
    cluster.fill(0..3);
    cluster.call_ok("STREAM.DELETE.S", Value::Null);
    cluster.restart_all(false);
    assert_eq!(cluster.settled("SOURCED.c0"), [0, 1, 2]);
    assert_has!(cluster.info("SOURCED.c0"), { "num_pending": 3 });
}

#[test]
#[ignore = "long"]
fn mirrors_sources_and_pull_requests_leave_no_consumers_or_subscriptions_behind() {
    let mut cluster = TestCluster::super_cluster(&[3, 2]);
    let at_start = cluster.server_subscriptions();
    cluster.add_stream(json!({}));
    cluster.add_consumer(json!({}));
    cluster.fill(0..4);
    let with_origin = cluster.server_subscriptions();
    assert_eq!([cluster.consume("c", 2), cluster.consume("c", 2)].concat(), numbers(0..4));
    assert_eq!(cluster.server_subscriptions(), with_origin);

    let consumers = |cluster: &mut TestCluster| {
        let leader = cluster.leader("S");
        cluster.jsz(leader)["stream_detail"][0]["direct_consumer_detail"]
            .as_array()
            .map_or(0, Vec::len)
    };
    let elsewhere = json!({ "num_replicas": 2, "placement": { "cluster": "C1" } });
    add_mirror_and_source(&mut cluster, json!({ "name": "S" }), elsewhere);
    ["M", "SOURCED", "M", "SOURCED"].into_iter().for_each(|stream| cluster.step_down(stream));
    cluster.seconds(30);
    assert_eq!(consumers(&mut cluster), 2);
    cluster.call_ok("STREAM.DELETE.M", Value::Null);
    cluster.call_ok("STREAM.DELETE.SOURCED", Value::Null);
    cluster.seconds(30);
    assert_eq!(consumers(&mut cluster), 0);
    cluster.call_ok("STREAM.DELETE.S", Value::Null);
    cluster.seconds(1);
    assert_eq!(cluster.server_subscriptions(), at_start);
}

#[test]
#[ignore = "long"]
fn mirror_and_source_in_another_cluster_recover_messages_lost_on_the_link() {
    let mut cluster = TestCluster::super_cluster(&[1, 1]);
    cluster.add_stream(json!({ "num_replicas": 1 }));
    add_mirror_and_source(
        &mut cluster,
        json!({ "name": "S" }),
        json!({ "num_replicas": 1, "placement": { "cluster": "C1" } }),
    );
    // In the first round the last messages are lost. In the second round, messages in the middle
    // are lost.
    for (lost, later) in [(0..5, 5..5), (5..10, 10..15)] {
        cluster.drop_messages("$JS.", Some(1));
        cluster.fill(lost);
        cluster.drop_nothing();
        cluster.fill(later.clone());
        cluster.seconds(30);
        assert_copied(&mut cluster, &numbers(0..later.end));
    }
}
