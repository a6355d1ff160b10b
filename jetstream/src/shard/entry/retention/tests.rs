use crate::shard::tests::test_server::{TestServer, both};
use crate::shard::tests::*;
use serde_json::json;

#[test]
fn work_queue_refuses_consumers_with_overlapping_filters() {
    both(|server, storage| {
        server.stream(json!({
            "name": "JOBS", "subjects": ["jobs.>"], "storage": storage,
            "retention": "workqueue"
        }));
        let explicit = |name: &str, filter: &str| json!({"durable_name": name, "ack_policy": "explicit", "filter_subject": filter});
        let last = json!({"durable_name": "L", "ack_policy": "explicit", "deliver_policy": "last"});
        assert_eq!(code(&server.create_consumer("JOBS", last)), 10101);
        server.consumer("JOBS", json!({"durable_name": "P1", "ack_policy": "explicit"}));
        let second = json!({"durable_name": "P2", "ack_policy": "explicit"});
        assert_eq!(code(&server.create_consumer("JOBS", second)), 10099);
        server.delete_consumer("JOBS", "P1");
        assert_eq!(server.state("JOBS")["consumer_count"], 0);

        server.consumer("JOBS", explicit("A", "jobs.cut"));
        server.consumer("JOBS", explicit("B", "jobs.sew"));
        for taken in ["jobs.cut", "jobs.sew"] {
            assert_eq!(
                code(&server.create_consumer("JOBS", explicit("X", taken))),
                10100,
                "{taken}"
            );
        }
        server.consumer("JOBS", explicit("C", "jobs.pack"));
        for name in ["A", "B", "C"] {
            server.delete_consumer("JOBS", name);
        }
        for (first, second) in [("jobs.>", "jobs.*.rush"), ("jobs.*.rush", "jobs.>")] {
            server.consumer("JOBS", explicit("A", first));
            assert_eq!(code(&server.create_consumer("JOBS", explicit("B", second))), 10100);
            server.delete_consumer("JOBS", "A");
        }
        // Also check push consumers, durable or not.
        let push = json!({
            "durable_name": "pushed", "deliver_subject": "floor", "ack_policy": "explicit"
        });
        server.consumer("JOBS", push);
        let _inbox = server.subscribe("d");
        let ephemeral = json!({"deliver_subject": "d", "ack_policy": "explicit"});
        assert_eq!(code(&server.create_consumer("JOBS", ephemeral.clone())), 10099);
        server.delete_consumer("JOBS", "pushed");
        server.consumer("JOBS", ephemeral);
    });
}

#[test]
#[ignore = "long"]
fn message_is_removed_only_when_consumers_of_every_ack_policy_are_done_with_it() {
    both(|server, storage| {
        server.stream(json!({"name": "DC", "storage": storage, "retention": "interest"}));
        server.publish_many("DC", 100);
        assert_eq!(server.messages("DC"), 0, "nobody needs them");
        let inboxes = ["explicit", "all", "none"].map(|policy| {
            let inbox = server.subscribe(policy);
            server.consumer("DC", json!({"deliver_subject": policy, "ack_policy": policy}));
            inbox
        });
        server.publish_many("DC", 100);
        assert_eq!(server.messages("DC"), 100);
        let [explicit, all, none] = inboxes.map(|inbox| server.take(inbox));
        assert_eq!((explicit.len(), all.len(), none.len()), (100, 100, 100));
        for message in explicit.iter().skip(1).step_by(2) {
            server.ack(message);
        }
        assert_eq!(server.messages("DC"), 100);
        server.ack(&all[0]);
        assert_eq!(server.messages("DC"), 100, "the first is still needed by one");
        server.ack(&all[1]);
        assert_eq!(server.messages("DC"), 99);
        server.ack(&all[2]);
        assert_eq!(server.messages("DC"), 99);
        for message in explicit.iter().step_by(2) {
            server.ack(message);
        }
        assert_eq!(server.messages("DC"), 97);
        server.ack(&all[99]);
        assert_eq!(server.messages("DC"), 0);
    });
}

#[test]
fn message_is_removed_once_the_consumers_with_matching_filters_have_acked() {
    both(|server, storage| {
        server.stream(json!({
            "name": "DC", "subjects": ["*"], "storage": storage, "retention": "interest"
        }));
        let inboxes =
            ["foo", "bar"].map(|subject| {
                let deliver = format!("d.{subject}");
                let inbox = server.subscribe(&deliver);
                server.consumer("DC", json!({
                "deliver_subject": deliver, "filter_subject": subject, "ack_policy": "explicit"
            }));
                inbox
            });
        let ack = |server: &mut TestServer, which: usize| {
            let message = server.next(inboxes[which]);
            server.ack(&message);
        };
        server.publish("foo", "FILTERED");
        assert_eq!(server.messages("DC"), 1);
        ack(server, 0);
        assert_eq!(server.messages("DC"), 0);
        server.publish("bar", "FILTERED");
        server.publish("foo", "FILTERED");
        assert_eq!(server.messages("DC"), 2);
        ack(server, 1);
        assert_eq!(server.messages("DC"), 1);
        ack(server, 0);
        assert_eq!(server.messages("DC"), 0);
    });
}

#[test]
fn message_that_matches_no_filter_gets_a_sequence_but_is_not_kept() {
    both(|server, storage| {
        server.stream(json!({
            "name": "DCWC", "subjects": ["foo.*"], "storage": storage, "retention": "interest"
        }));
        server.publish_many("foo.bar", 10);
        assert_eq!(server.messages("DCWC"), 0);
        server.consumer(
            "DCWC",
            json!({
                "durable_name": "ddd", "filter_subject": "foo.bar", "ack_policy": "explicit"
            }),
        );
        assert_eq!(server.publish("foo.bar", "x"), 11);
        let state = server.state("DCWC");
        assert_eq!((&state["messages"], &state["first_seq"]), (&json!(1), &json!(11)));
        assert_eq!(server.publish("foo.baz", "x"), 12);
        let state = server.state("DCWC");
        assert_eq!((&state["messages"], &state["last_seq"]), (&json!(1), &json!(12)));
    });
}

#[test]
fn durable_without_a_subscriber_retains_messages_until_the_durable_is_deleted() {
    both(|server, storage| {
        server.stream(json!({"name": "KEPT", "storage": storage, "retention": "interest"}));
        let durable = |name: &str, deliver: &str, ack: &str| {
            json!({
                "durable_name": name, "deliver_policy": "new", "deliver_subject": deliver,
                "ack_policy": ack
            })
        };
        let inbox = server.subscribe("a");
        server.consumer("KEPT", durable("early", "a", "none"));
        server.publish("KEPT", "M1");
        server.publish("KEPT", "M2");
        assert_eq!(server.take(inbox).len(), 2);
        assert_eq!(server.messages("KEPT"), 0);
        server.unsubscribe(inbox);
        server.publish("KEPT", "M3");
        server.publish("KEPT", "M4");
        assert_eq!(server.messages("KEPT"), 2);
        // The durable continues on another deliver subject.
        let inbox = server.subscribe("b");
        server.consumer("KEPT", durable("early", "b", "none"));
        let bodies: Vec<String> = server.take(inbox).into_iter().map(|m| m.body).collect();
        assert_eq!(bodies, ["M3", "M4"]);
        assert_eq!(server.messages("KEPT"), 0);
        server.unsubscribe(inbox);
        server.delete_consumer("KEPT", "early");
        let inbox = server.subscribe("c");
        server.consumer("KEPT", durable("early", "c", "explicit"));
        assert_eq!(server.waiting(inbox), 0);
        server.publish_many("KEPT", 10);
        assert_eq!((server.messages("KEPT"), server.waiting(inbox)), (10, 10));
        let second = server.subscribe("d");
        server.consumer("KEPT", durable("late", "d", "explicit"));
        server.publish_many("KEPT", 10);
        assert_eq!((server.messages("KEPT"), server.waiting(inbox)), (20, 20));
        assert_eq!(server.waiting(second), 10);
        server.delete_consumer("KEPT", "early");
        assert_eq!(server.messages("KEPT"), 10);
        server.delete_consumer("KEPT", "late");
        assert_eq!(server.messages("KEPT"), 0);
    });
}

#[test]
fn messages_are_kept_for_a_durable_that_later_moves_to_another_deliver_subject() {
    both(|server, storage| {
        server.stream(json!({
            "name": "NEWS", "subjects": ["news.*"], "storage": storage,
            "retention": "interest"
        }));
        let durable = |name: &str, deliver: &str| {
            json!({
                "durable_name": name, "deliver_subject": deliver, "filter_subject": "news.local",
                "ack_policy": "explicit", "ack_wait": 100_000_000
            })
        };
        let first = server.subscribe("one");
        let second = server.subscribe("two");
        server.consumer("NEWS", durable("stays", "one"));
        server.consumer("NEWS", durable("moves", "two"));
        server.publish_many("news.local", 14);
        assert_eq!(server.messages("NEWS"), 14);
        for inbox in [first, second] {
            let got = server.take(inbox);
            let sequences: Vec<u64> = got.iter().map(|m| m.stream_sequence()).collect();
            assert_eq!(sequences, (1..=14).collect::<Vec<_>>());
            for message in &got {
                server.ack(message);
            }
        }
        assert_eq!(server.messages("NEWS"), 0);
        server.unsubscribe(second);
        server.publish_many("news.local", 14);
        for message in server.take(first) {
            server.ack(&message);
        }
        assert_eq!(server.messages("NEWS"), 14, "the second one has not had them");
        let third = server.subscribe("three");
        server.consumer("NEWS", durable("moves", "three"));
        let got = server.take(third);
        let sequences: Vec<u64> = got.iter().map(|m| m.stream_sequence()).collect();
        assert_eq!(sequences, (15..=28).collect::<Vec<_>>());
        for message in &got {
            server.ack(message);
        }
        assert_eq!(server.messages("NEWS"), 0);
    });
}

#[test]
#[ignore = "long"]
fn interest_stream_keeps_working_at_its_limit() {
    both(|server, storage| {
        server.stream(json!({
            "name": "TEST", "subjects": ["foo.*"], "storage": storage, "max_msgs": 10,
            "retention": "interest"
        }));
        let inbox = server.subscribe("d");
        server.consumer("TEST", json!({"deliver_subject": "d", "ack_policy": "explicit"}));
        for _ in 0..500 {
            server.publish("foo.bar", "HELLO");
        }
        assert_eq!(server.messages("TEST"), 10);
        assert_eq!(server.waiting(inbox), 500);
        for message in server.take(inbox) {
            server.ack(&message);
        }
        assert_eq!(server.messages("TEST"), 0);
    });
}

#[test]
fn adding_a_filtered_consumer_keeps_the_messages_of_an_existing_consumer() {
    both(|server, storage| {
        server.stream(json!({
            "name": "TEST", "subjects": ["foo.>"], "storage": storage, "retention": "interest"
        }));
        server.consumer("TEST", json!({"durable_name": "c1", "ack_policy": "explicit"}));
        for count in [1, 2] {
            server.publish("foo.bar", "");
            let state = server.state("TEST");
            assert_eq!((&state["first_seq"], &state["messages"]), (&json!(1), &json!(count)));
            server.consumer(
                "TEST",
                json!({
                    "durable_name": "c2", "filter_subject": "foo.foo", "ack_policy": "explicit"
                }),
            );
        }
    });
}

#[test]
fn narrowed_filter_releases_the_messages_that_it_no_longer_matches() {
    both(|server, storage| {
        server.stream(json!({
            "name": "GATES", "subjects": ["gate.>"], "storage": storage,
            "retention": "interest"
        }));
        let consumer = |filter: &str| json!({"durable_name": "C0", "filter_subject": filter, "ack_policy": "explicit"});
        server.consumer("GATES", consumer("gate.>"));
        for n in 0..10 {
            server.publish(&format!("gate.{n}"), "x");
        }
        assert_eq!(server.messages("GATES"), 10);
        server.consumer("GATES", consumer("gate.6"));
        assert_eq!(server.messages("GATES"), 1);
    });
}

#[test]
fn consumer_with_several_filters_needs_messages_that_match_any_of_them() {
    both(|server, storage| {
        server.stream(json!({
            "name": "GATES", "subjects": ["gate.>"], "storage": storage,
            "retention": "interest"
        }));
        server.consumer(
            "GATES",
            json!({
                "durable_name": "C", "filter_subjects": ["gate.a", "gate.b"],
                "ack_policy": "explicit"
            }),
        );
        for subject in ["gate.a", "gate.b", "gate.c"] {
            server.publish(subject, "");
        }
        assert_eq!(server.messages("GATES"), 2);
    });
}

#[test]
fn message_without_interest_is_still_deduplicated_by_its_id() {
    both(|server, storage| {
        server.stream(json!({"name": "I", "storage": storage, "retention": "interest"}));
        for duplicate in [false, true] {
            let ack = server.publish_with("I", &[("Nats-Msg-Id", "dedupe")], "");
            assert_eq!((&ack["seq"], ack["duplicate"] == true), (&json!(1), duplicate), "{ack}");
        }
    });
}

#[test]
fn exhausted_message_stays_in_an_interest_stream() {
    for nak in [false, true] {
        let mut server = TestServer::new();
        server.stream(json!({"name": "TEST", "subjects": ["test"], "retention": "interest"}));
        let consumer = |name: &str, deliveries: i64| {
            json!({
                "durable_name": name, "ack_policy": "explicit", "ack_wait": 1_000_000_000,
                "max_deliver": deliveries
            })
        };
        server.consumer("TEST", consumer("consumer", 1));
        server.publish("test", "hello");
        let message = server.pull_one("TEST", "consumer");
        if nak {
            server.reply(&message, "-NAK");
        }
        assert_eq!(server.consumer_info("TEST", "consumer")["num_ack_pending"], 1);
        server.seconds(2);
        for _ in 0..2 {
            let none = server.pull("TEST", "consumer", json!({"no_wait": true}));
            assert_eq!(none[0].status(), "404 No Messages");
        }
        assert_eq!(server.consumer_info("TEST", "consumer")["num_ack_pending"], 0);
        assert_eq!(server.messages("TEST"), 1);
        server.consumer("TEST", consumer("consumer2", -1));
        let message = server.pull_one("TEST", "consumer2");
        server.ack(&message);
        assert_eq!(server.messages("TEST"), 1, "the first consumer never acknowledged it");
    }
}

/// Regression test: messages on subjects without a consumer were removed at the next startup, up to
/// the position of the consumers of other subjects.
#[test]
fn work_queue_keeps_jobs_without_a_consumer_across_a_restart() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "TEST", "subjects": ["a", "b"], "retention": "workqueue"}));
    server.publish("b", "waits");
    server.publish("a", "done");
    let consumer =
        |of: &str| json!({"durable_name": of, "ack_policy": "explicit", "filter_subject": of});
    server.consumer("TEST", consumer("a"));
    let message = server.pull_one("TEST", "a");
    server.ack(&message);
    assert_eq!(server.messages("TEST"), 1);
    server.restart();
    assert_eq!(server.messages("TEST"), 1);
    server.consumer("TEST", consumer("b"));
    assert_eq!(server.pull_one("TEST", "b").stream_sequence(), 1);
}

#[test]
fn exhausted_messages_stay_in_a_work_queue() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "TEST", "subjects": ["foo"], "retention": "workqueue"}));
    server.publish_many("foo", 3);
    server.consumer(
        "TEST",
        json!({
            "durable_name": "C", "ack_policy": "explicit", "max_deliver": 2, "ack_wait": 200_000_000
        }),
    );
    for _ in 0..2 {
        assert_eq!(server.pull("TEST", "C", json!({"batch": 3})).len(), 3);
        server.seconds(1);
    }
    let none = server.pull("TEST", "C", json!({"no_wait": true}));
    assert_eq!(none[0].status(), "404 No Messages");
    server.publish("foo", "");
    let message = server.pull_one("TEST", "C");
    assert_eq!(message.stream_sequence(), 4);
    server.ack(&message);
    for _ in 0..2 {
        let info = server.consumer_info("TEST", "C");
        assert_eq!(info["num_ack_pending"], 0);
        assert_eq!(info["num_redelivered"], 3);
        assert_eq!(info["ack_floor"]["consumer_seq"], 7);
        assert_eq!(info["ack_floor"]["stream_seq"], 4);
        assert_eq!(server.messages("TEST"), 3);
        assert_eq!(
            server.api("STREAM.MSG.GET.TEST", json!({"seq": 1}))["message"]["subject"],
            "foo"
        );
        server.restart();
    }
}

#[test]
fn consumers_follow_a_changed_retention() {
    for (from, to) in [("limits", "interest"), ("interest", "limits")] {
        let mut server = TestServer::new();
        server.stream(json!({"name": "S", "retention": from}));
        server.consumer("S", json!({"durable_name": "c", "ack_policy": "explicit"}));
        server.publish_many("S", 3);
        let first = server.pull_one("S", "c");
        server.ack(&first);
        assert_eq!(server.messages("S"), if from == "limits" { 3 } else { 2 });
        server.change("S", &json!({"retention": to}));
        assert_eq!(server.info("S")["config"]["retention"], to);
        assert_eq!(server.messages("S"), 2);
        let second = server.pull_one("S", "c");
        server.ack(&second);
        assert_eq!(server.messages("S"), if to == "interest" { 1 } else { 2 });
    }
}

#[test]
#[ignore = "long"]
fn deleting_a_consumer_releases_many_messages() {
    both(|server, storage| {
        server.stream(json!({
            "name": "TEST", "subjects": ["a", "b"], "storage": storage, "retention": "interest"
        }));
        for (name, filter) in [("A", "a"), ("B", "b")] {
            server.consumer(
                "TEST",
                json!({
                    "durable_name": name, "filter_subject": filter, "ack_policy": "explicit"
                }),
            );
            server.publish_many(filter, 3000);
        }
        assert_eq!(server.messages("TEST"), 6000);
        server.delete_consumer("TEST", "A");
        assert_eq!(server.messages("TEST"), 3000);
    });
}

#[test]
fn messages_without_interest_still_update_the_streams_last_timestamp() {
    both(|server, storage| {
        server.stream(json!({
            "name": "TEST", "subjects": ["foo"], "storage": storage, "retention": "interest"
        }));
        for (sequence, time) in [(1, "2023-11-14T22:13:20Z"), (2, "2023-11-14T22:13:21Z")] {
            assert_eq!(server.publish("foo", "x"), sequence);
            let state = server.state("TEST");
            assert_eq!(state["messages"], 0);
            assert_eq!(state["last_seq"], sequence);
            assert_eq!(state["last_ts"], time);
            server.seconds(1);
        }
    });
}

#[test]
fn unacked_messages_are_readable_after_cache_eviction() {
    let mut server = TestServer::new();
    server.stream(json!({"name": "MY_STREAM", "subjects": ["foo.>"], "retention": "interest"}));
    let inbox = server.subscribe("d");
    server.consumer(
        "MY_STREAM",
        json!({
            "durable_name": "dur", "deliver_subject": "d", "filter_subject": "foo.bar",
            "deliver_policy": "new", "ack_policy": "explicit"
        }),
    );
    server.publish("foo.bar", "msg1");
    assert_eq!(server.next(inbox).body, "msg1");
    server.unsubscribe(inbox);
    let get = |server: &mut TestServer, sequence: u64| {
        let got = server.api("STREAM.MSG.GET.MY_STREAM", json!({"seq": sequence}));
        assert_eq!(got["message"]["seq"], sequence, "{got}");
    };
    get(&mut server, 1);
    server.seconds(60);
    server.publish("foo.bar", "msg2");
    server.publish("foo.bar", "msg3");
    for sequence in 1..=3 {
        get(&mut server, sequence);
    }
}

/// In the Go server, a stream that sourced one subject of a work queue also emptied the other
/// subjects, because a source acknowledges everything up to a message.
#[test]
fn filtered_source_removes_only_matching_messages_from_a_work_queue() {
    both(|server, storage| {
        let queue =
            json!({"name": "Q", "subjects": ["x.*"], "retention": "workqueue", "storage": storage});
        server.stream(queue);
        for subject in ["x.mine", "x.other", "x.other", "x.mine", "x.other", "x.mine"] {
            server.publish(subject, "");
        }
        let source = json!({"name": "Q", "filter_subject": "x.mine"});
        server.stream(json!({"name": "S", "sources": [source]}));
        server.seconds(5);
        assert_eq!((server.messages("S"), server.messages("Q")), (3, 3));
        let subjects = server.api("STREAM.INFO.Q", json!({"subjects_filter": ">"}));
        assert_eq!(subjects["state"]["subjects"], json!({"x.other": 3}));
    });
}

/// Messages that a consumer received before its filter was narrowed still belong to that consumer.
#[test]
fn messages_delivered_before_a_filter_change_can_be_acknowledged() {
    for policy in ["explicit", "all"] {
        let mut server = TestServer::new();
        let retention = if policy == "all" { "interest" } else { "workqueue" };
        let stream = json!({"name": "Q", "subjects": ["a", "b"], "retention": retention});
        server.stream(stream);
        let consumer = |filters: Value| json!({"durable_name": "C", "ack_policy": policy, "filter_subjects": filters});
        server.consumer("Q", consumer(json!(["a", "b"])));
        server.publish("a", "");
        server.publish("b", "");
        let got = server.pull("Q", "C", json!({"batch": 2}));
        server.consumer("Q", consumer(json!(["b"])));
        got.iter().for_each(|message| server.ack(message));
        server.seconds(1);
        assert_eq!(server.messages("Q"), 0, "{policy}");
    }
}

#[test]
fn a_restart_keeps_the_messages_of_a_durable_whatever_its_storage() {
    for retention in ["limits", "interest", "workqueue"] {
        for in_memory in [false, true] {
            let mut server = TestServer::new();
            server.stream(json!({"name": "S", "retention": retention}));
            let config =
                json!({"durable_name": "c", "ack_policy": "explicit", "mem_storage": in_memory});
            server.consumer("S", config.clone());
            server.publish_many("S", 3);
            server.restart();
            assert_eq!(server.messages("S"), 3, "{retention}, in memory: {in_memory}");
            server.consumer("S", config);
            assert_eq!(server.pull_one("S", "c").stream_sequence(), 1);
        }
    }
}
