//! Messages with a time to live, and the markers of subjects that expired.

use super::test_server::{TestServer, both};
use super::*;
use jetstream_disk::Disk as _;
use serde_json::json;
use std::path::Path;

fn check(server: &mut TestServer, messages: u64, first: u64, last: u64) {
    let state = server.state("TEST");
    for (field, value) in [("messages", messages), ("first_seq", first), ("last_seq", last)] {
        assert_eq!(state[field], value, "{field}: {state}");
    }
}

#[test]
fn messages_expire_by_their_ttl_across_restarts() {
    both(|server, storage| {
        for way in ["run on", "restart", "without the wheel"] {
            server.stream(json!({
                "name": "TEST", "subjects": ["test"], "storage": storage, "allow_msg_ttl": true
            }));
            for _ in 0..10 {
                server.publish_with("test", &[("Nats-TTL", "1s")], "");
            }
            check(server, 10, 1, 10);
            if storage == "file" && way != "run on" {
                server.down_while(|disk| {
                    if way == "without the wheel" {
                        let wheel = Path::new("/js/$G/streams/TEST/msgs/thw.db");
                        disk.remove_file(wheel).expect("it is there");
                    }
                });
                check(server, 10, 1, 10);
            }
            server.seconds(2);
            check(server, 0, 11, 10);
            server.api("STREAM.DELETE.TEST", "");
        }
    });
}

#[test]
fn message_that_never_expires_outlives_max_age() {
    both(|server, storage| {
        server.stream(json!({
            "name": "TEST", "subjects": ["test"], "storage": storage, "allow_msg_ttl": true,
            "max_age": 1_000_000_000, "duplicate_window": 1_000_000_000
        }));
        server.publish_with("test", &[("Nats-TTL", "never")], "");
        for _ in 0..10 {
            server.publish("test", "");
        }
        check(server, 11, 1, 11);
        server.seconds(2);
        check(server, 1, 1, 11);
    });
}

#[test]
fn a_subject_expired_by_max_age_gets_a_delete_marker_even_after_a_restart() {
    both(|server, storage| {
        server.stream(json!({
            "name": "TEST", "subjects": ["test"], "storage": storage, "allow_msg_ttl": true,
            "max_age": 1_000_000_000, "duplicate_window": 1_000_000_000,
            "subject_transform": {"src": ">", "dest": "eu.>"},
            "subject_delete_marker_ttl": 1_000_000_000
        }));
        server.consumer("TEST", json!({"durable_name": "c", "ack_policy": "explicit"}));
        for _ in 0..3 {
            server.publish("test", "");
        }
        if storage == "file" {
            server.restart();
        }
        for _ in 0..3 {
            let message = server.pull_one("TEST", "c");
            server.ack(&message);
        }
        server.millis(1600);
        let marker = server.pull_one("TEST", "c");
        assert_eq!(marker.field("Nats-Marker-Reason"), "MaxAge");
        assert_eq!(marker.field("Nats-TTL"), "1s");
        server.seconds(3);
        assert_eq!(server.messages("TEST"), 0, "the marker leaves none of its own");
    });
}

#[test]
fn an_expired_rollup_message_with_a_ttl_leaves_a_delete_marker() {
    // The message expires first by the stream's `max_age`, or first by its own TTL.
    for (age, time) in [(1_000_000_000_u64, "2s"), (0, "1s")] {
        both(|server, storage| {
            server.stream(json!({
                "name": "TEST", "subjects": ["test"], "storage": storage, "allow_msg_ttl": true,
                "allow_rollup_hdrs": true, "max_age": age,
                "subject_delete_marker_ttl": 1_000_000_000
            }));
            let inbox = server.subscribe("d");
            server.consumer("TEST", json!({"deliver_subject": "d", "ack_policy": "explicit"}));
            for _ in 0..3 {
                server.publish("test", "");
            }
            for message in server.take(inbox) {
                server.ack(&message);
            }
            server.publish_with("test", &[("Nats-TTL", time), ("Nats-Rollup", "sub")], "");
            check(server, 1, 4, 4);
            let rollup = server.next(inbox);
            assert_eq!(rollup.field("Nats-Rollup"), "sub");
            assert_eq!(rollup.field("Nats-TTL"), time);
            server.ack(&rollup);
            server.millis(1600);
            let marker = server.next(inbox);
            assert_eq!(marker.field("Nats-Marker-Reason"), "MaxAge");
            assert_eq!(marker.field("Nats-TTL"), "1s");
            server.ack(&marker);
            server.seconds(3);
            check(server, 0, 6, 5);
        });
    }
}

#[test]
fn mirror_with_delete_markers_is_refused() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "Origin", "subjects": ["test"], "max_age": 1_000_000_000}));
    let refused = server.create(json!({
        "name": "Mirror", "allow_msg_ttl": true, "subject_delete_marker_ttl": 1_000_000_000,
        "mirror": {"name": "Origin"}
    }));
    assert_eq!(code(&refused), 10052, "{refused}");
}

#[test]
fn marker_is_the_last_message_of_its_subject() {
    both(|server, storage| {
        server.stream(json!({
            "name": "TEST", "subjects": ["test"], "storage": storage, "allow_msg_ttl": true,
            "allow_direct": true, "subject_delete_marker_ttl": 1_000_000_000
        }));
        server.publish_with("test", &[("Nats-TTL", "1s")], "");
        let last = |server: &mut TestServer| server.request("$JS.API.DIRECT.GET.TEST.test", "");
        assert_eq!(last(server).field("Nats-Sequence"), "1");
        server.millis(1500);
        assert_eq!(last(server).field("Nats-Sequence"), "2");
    });
}

#[test]
fn an_expired_kv_purge_marker_is_not_replaced_by_a_delete_marker() {
    both(|server, storage| {
        server.stream(json!({
            "name": "TEST", "subjects": ["$KV.bucket.>"], "storage": storage,
            "max_msgs_per_subject": 1, "allow_rollup_hdrs": true, "allow_msg_ttl": true,
            "discard": "new", "max_age": 2_000_000_000, "duplicate_window": 2_000_000_000,
            "subject_delete_marker_ttl": 60_000_000_000_u64
        }));
        let purge = [("KV-Operation", "PURGE"), ("Nats-Rollup", "sub")];
        server.publish_with("$KV.bucket.key", &purge, "");
        check(server, 1, 1, 1);
        server.millis(2500);
        check(server, 0, 2, 1);
        let purge = [("KV-Operation", "PURGE"), ("Nats-Rollup", "sub"), ("Nats-TTL", "1s")];
        server.publish_with("$KV.bucket.key", &purge, "");
        check(server, 1, 2, 2);
        server.millis(1500);
        check(server, 0, 3, 2);
    });
}

#[test]
fn message_with_a_short_ttl_expires_on_time_among_long_ttls() {
    both(|server, storage| {
        server.stream(json!({
            "name": "TEST", "subjects": ["foo"], "storage": storage, "allow_msg_ttl": true
        }));
        server.publish_with("foo", &[("Nats-TTL", "1h")], "");
        server.publish_with("foo", &[("Nats-TTL", "1s")], "");
        for _ in 0..25 {
            server.publish_with("foo", &[("Nats-TTL", "1h")], "");
            server.millis(100);
        }
        assert_eq!(code(&server.api("STREAM.MSG.GET.TEST", json!({"seq": 2}))), 10037);
        check(server, 26, 1, 27);
    });
}

/// A moment some milliseconds after the start of a test.
fn at(millis: u64) -> String {
    format!("@at 2023-11-14T22:13:{:02}.{:03}Z", 20 + millis / 1000, millis % 1000)
}

fn schedule(server: &mut TestServer, subject: &str, when: &str, target: &str) -> u64 {
    let fields = [("Nats-Schedule", when), ("Nats-Schedule-Target", target)];
    let ack = server.publish_with(subject, &fields, "");
    ack["seq"].as_u64().unwrap_or_else(|| panic!("{ack}"))
}

fn scheduling(server: &mut TestServer, storage: &str) {
    server.stream(json!({
        "name": "TEST", "subjects": ["foo.>"], "storage": storage, "allow_msg_schedules": true
    }));
}

/// Whether a subject has a message.
fn has(server: &mut TestServer, subject: &str) -> bool {
    server.api("STREAM.MSG.GET.TEST", json!({"last_by_subj": subject}))["error"].is_null()
}

#[test]
fn early_schedule_fires_on_time_among_late_schedules() {
    both(|server, storage| {
        scheduling(server, storage);
        let late = "@at 2023-11-14T23:13:20Z";
        schedule(server, "foo.schedule.hourly", late, "foo.late");
        schedule(server, "foo.schedule.soon", &at(1000), "foo.early");
        let sequence = schedule(server, "foo.schedule.soon", &at(1000), "foo.early");
        for n in 0..25 {
            schedule(server, &format!("foo.schedule.{n}"), late, "foo.late");
            server.millis(100);
        }
        assert_eq!(code(&server.api("STREAM.MSG.GET.TEST", json!({"seq": sequence}))), 10037);
        assert!(has(server, "foo.early") && !has(server, "foo.late"));
    });
}

#[test]
fn schedule_that_was_replaced_by_a_plain_message_does_not_fire() {
    both(|server, storage| {
        scheduling(server, storage);
        schedule(server, "foo.schedule", &at(1000), "foo.msg1");
        server.seconds(2);
        assert!(has(server, "foo.msg1"));
        schedule(server, "foo.schedule", &at(3000), "foo.msg2");
        server.publish("foo.schedule", "");
        server.seconds(3);
        assert!(!has(server, "foo.msg2"));
    });
}

#[test]
fn a_schedule_is_not_cancelled_when_another_schedule_publishes_to_its_subject() {
    both(|server, storage| {
        scheduling(server, storage);
        schedule(server, "foo.A", &at(500), "foo.B");
        schedule(server, "foo.B", &at(2000), "foo.C");
        server.millis(1500);
        assert!(has(server, "foo.B") && !has(server, "foo.C"));
        server.seconds(2);
        assert!(has(server, "foo.C"));
    });
}
