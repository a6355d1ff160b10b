//! The consumer that the stream `T` has on its origin `O`, under various settings and updates of
//! both streams.

use super::test_server::TestServer;
use serde_json::{Value, json};

const SECOND: i64 = 1_000_000_000;

fn with_origin(retention: &str) -> TestServer {
    let mut server = TestServer::new();
    server.stream(json!({"name": "O", "subjects": ["o.*"], "retention": retention}));
    server
}

fn sources(filters: &[&str]) -> Value {
    filters.iter().map(|filter| json!({"name": "O", "filter_subject": filter})).collect()
}

/// Returns two configurations of `T`: as a mirror, and with a source.
fn copies() -> [Value; 2] {
    [
        json!({"name": "T", "mirror": {"name": "O"}}),
        json!({"name": "T", "sources": [{"name": "O"}]}),
    ]
}

/// Requests a consumer like a source, but never subscribes to it.
fn ask_and_leave(server: &mut TestServer) {
    let config = json!({
        "name": "JS_SRC_away", "deliver_subject": "nobody", "direct": true, "sourcing": true,
        "flow_control": true, "idle_heartbeat": SECOND, "inactive_threshold": 10 * SECOND
    });
    server.consumer("O", config);
}

#[test]
#[ignore = "long"]
fn an_origin_is_copied_whatever_its_consumer_limits() {
    for retention in ["limits", "interest", "workqueue"] {
        for pending in [-1, 5] {
            for copy in copies() {
                let mut server = with_origin(retention);
                let limit = |server: &mut TestServer, seconds: i64| {
                    let limits =
                        json!({"max_ack_pending": pending, "inactive_threshold": seconds * SECOND});
                    server.change("O", &json!({"consumer_limits": limits}));
                };
                limit(&mut server, 5);
                server.stream(copy);
                server.seconds(1);
                limit(&mut server, 2);
                server.publish_many("o.a", 7);
                server.seconds(5);
                assert_eq!(server.messages("T"), 7, "{retention} {pending}");
            }
        }
    }
}

#[test]
fn direct_and_sourcing_flags_do_not_let_a_client_bypass_consumer_limits() {
    let mut server = with_origin("limits");
    let limits = json!({"max_ack_pending": 5, "inactive_threshold": SECOND});
    server.change("O", &json!({"consumer_limits": limits}));
    for (direct, sourcing) in [(false, false), (false, true), (true, false), (true, true)] {
        for (acks, pending, seconds) in [("none", 0, 3_600), ("explicit", 6, 1)] {
            let config = json!({
                "name": "JS_x", "deliver_subject": "nobody", "direct": direct, "sourcing": sourcing,
                "ack_policy": acks, "max_ack_pending": pending, "inactive_threshold": seconds * SECOND
            });
            let response = server.create_consumer("O", config);
            assert_eq!(response["error"]["code"], 400, "{response}");
        }
    }
    ask_and_leave(&mut server);
}

#[test]
fn a_sourcing_durable_is_exempt_from_the_inactive_threshold_in_consumer_limits() {
    let mut server = with_origin("interest");
    server.change("O", &json!({"consumer_limits": {"inactive_threshold": 10 * SECOND}}));
    ask_and_leave(&mut server);
    // A durable consumer like the one that a Go server leaves behind.
    let inherited = json!({
        "durable_name": "JS_SRC_old", "deliver_subject": "nobody", "sourcing": true,
        "ack_policy": "flow_control", "inactive_threshold": 10 * SECOND
    });
    server.consumer("O", inherited);
    server.publish("o.a", "");
    server.seconds(600);
    assert_eq!(server.state("O")["consumer_count"], 2);
    assert_eq!(server.messages("O"), 1);
}

/// Regression test: only the source's first request was exempt from the rule that consumers of a
/// work queue share no subject.
#[test]
fn filtered_source_resumes_on_a_work_queue_that_also_has_a_worker() {
    let mut server = with_origin("workqueue");
    server.consumer("O", json!({"durable_name": "worker", "ack_policy": "explicit"}));
    server.stream(json!({"name": "T", "sources": sources(&["o.a"])}));
    server.seconds(1);
    server.restart();
    server.publish("o.a", "");
    server.seconds(5);
    assert_eq!(server.messages("T"), 1);
}

/// Regression test: after a change to `interest`, the copy had no durable. After the change back,
/// its next request was mistaken for an update of the durable, and refused.
#[test]
#[ignore = "long"]
fn source_consumer_adapts_to_retention_changes_of_the_origin() {
    for copy in copies() {
        let mut server = with_origin("limits");
        server.stream(copy);
        server.seconds(3);
        let mut published = 0;
        for retention in ["interest", "limits", "interest", "limits"] {
            server.change("O", &json!({"retention": retention}));
            for restarts in [false, true] {
                if restarts {
                    // With the same seed, the copy would subscribe to its former durable's subject
                    // again.
                    server.seed += 1;
                    server.restart();
                }
                published = server.publish("o.a", "");
                server.seconds(6);
                assert_eq!(server.messages("T"), published, "{retention} {restarts}");
                assert_eq!(server.state("O")["consumer_count"], 1, "{retention} {restarts}");
                assert_eq!(server.messages("O") == 0, retention == "interest");
            }
        }

        server.seconds(300);
        assert_eq!(server.state("O")["consumer_count"], 0);
        assert_eq!(server.messages("T"), published);
    }
}

#[test]
fn switching_an_origin_to_interest_keeps_messages_that_a_full_source_has_yet_to_copy() {
    let mut server = with_origin("limits");
    server.stream(json!({"name": "T", "sources": sources(&[""]), "max_msgs": 1, "discard": "new"}));
    server.seconds(3);
    server.publish_many("o.a", 3);
    server.change("O", &json!({"retention": "interest"}));
    server.publish("o.a", "");
    server.seconds(5);
    server.change("T", &json!({"max_msgs": -1}));
    server.seconds(6);
    assert_eq!((server.messages("T"), server.messages("O")), (4, 0));
}

/// Regression test: the copy repeated its request before flow control arrived, so it acknowledged
/// only every 1,000 messages.
#[test]
#[ignore = "long"]
fn origin_removes_only_the_messages_that_a_full_mirror_or_source_has_stored() {
    for (retention, pending) in [("interest", -1), ("workqueue", -1), ("workqueue", 5)] {
        for mut copy in copies() {
            let mut server = with_origin(retention);
            server.change("O", &json!({"consumer_limits": {"max_ack_pending": pending}}));
            copy["max_msgs"] = 1.into();
            copy["discard"] = "new".into();
            server.stream(copy.clone());
            server.seconds(3);
            server.publish_many("o.a", 9);
            for room in [2_u64, 5, 9] {
                server.change("T", &json!({"max_msgs": room}));
                server.seconds(6);
                let held = (server.messages("T"), server.messages("O"));
                assert_eq!(held, (room, 9 - room), "{retention} {pending} {copy}");
            }
        }
    }
}

#[test]
fn switching_an_origin_to_interest_keeps_messages_5_minutes_for_a_disconnected_source() {
    for restarts in [false, true] {
        let mut server = with_origin("limits");
        ask_and_leave(&mut server);
        server.publish("o.a", "");
        server.change("O", &json!({"retention": "interest"}));
        if restarts {
            server.restart();
        }
        server.seconds(290);
        assert_eq!(server.messages("O"), 1, "{restarts}");
        server.seconds(20);
        assert_eq!(server.messages("O"), 0, "{restarts}");
    }
}

/// At the restart, only the direct consumer retains the messages, and that consumer is lost because
/// it is in memory.
#[test]
fn mirror_or_source_survives_an_origin_restart_right_after_a_retention_change() {
    for copy in copies() {
        for crashes in [false, true] {
            let mut server = with_origin("limits");
            server.stream(copy.clone());
            server.seconds(3);
            server.change("O", &json!({"retention": "interest"}));
            server.publish("o.a", "");
            for _ in 0..2 {
                if crashes {
                    server.crash();
                } else {
                    server.restart();
                }
                server.publish("o.a", "");
            }
            server.seconds(6);
            assert_eq!((server.messages("T"), server.messages("O")), (3, 0), "{copy} {crashes}");
        }
    }
}

/// If an origin's name occurs twice, the consumer is renamed. The consumer used to be deleted
/// together with its backlog.
#[test]
#[ignore = "long"]
fn source_keeps_its_backlog_when_other_sources_are_added_and_removed() {
    let own = json!({"name": "O", "filter_subject": "o.a"});
    let far = json!({"name": "O", "external": {"api": "$JS.far.API"}});
    let updates = [
        (json!([own]), sources(&["o.a", "o.b"]), 2),
        (sources(&["o.a", "o.b"]), json!([own]), 1),
        (json!([own]), json!([own, far]), 1),
        (json!([own, far]), json!([own]), 1),
    ];
    for (before, after, consumers) in updates {
        for (retention, restarts) in [("interest", false), ("interest", true), ("workqueue", false)]
        {
            let mut server = with_origin(retention);
            server.stream(json!({"name": "T", "sources": before, "max_msgs": 1, "discard": "new"}));
            server.seconds(3);
            server.publish_many("o.a", 3);
            server.change("T", &json!({"sources": after}));
            if restarts {
                server.restart();
            }
            server.publish("o.a", "");
            server.seconds(3);
            server.change("T", &json!({"max_msgs": -1}));
            server.seconds(8);

            let case = format!("{retention} {restarts}: {before} to {after}");
            assert_eq!(server.messages("T"), 4, "{case}");
            // A restart during the rename leaves the former durable, which holds its messages.
            let expected: u64 = if restarts { consumers + 1 } else { consumers };
            assert_eq!(server.state("O")["consumer_count"], expected, "{case}");
            assert_eq!(server.messages("O") > 0, restarts, "{case}");
        }
    }
}

#[test]
fn deleting_a_stale_source_consumer_removes_the_jobs_that_another_source_has_copied() {
    let mut server = with_origin("workqueue");
    ask_and_leave(&mut server);
    server.publish("o.b", "not copied");
    server.publish_many("o.a", 2);
    server.stream(json!({"name": "T", "sources": sources(&["o.a"])}));
    server.seconds(5);
    assert_eq!(server.messages("O"), 3);
    server.delete_consumer("O", "JS_SRC_away");
    assert_eq!(server.messages("O"), 1);
}

/// Regression test: the durable went back to the start, and redelivered messages that another
/// consumer still retained.
#[test]
fn widening_a_source_filter_causes_no_duplicates() {
    for retention in ["interest", "workqueue"] {
        for restarts in [false, true] {
            let mut server = with_origin(retention);
            server.consumer("O", json!({"durable_name": "slow", "ack_policy": "explicit"}));
            server.publish_many("o.a", 2);
            server.stream(json!({"name": "T", "sources": sources(&["o.a"])}));
            server.seconds(5);
            server.change("T", &json!({"sources": sources(&["o.*"])}));
            server.seconds(3);
            if restarts {
                server.seed += 1;
                server.restart();
            }
            server.publish("o.b", "");
            server.seconds(10);
            assert_eq!(server.messages("T"), 3, "{retention} {restarts}");
        }
    }
}

/// Regression test: the request succeeded, and the durable continued after its ack floor.
#[test]
fn a_source_retries_if_a_read_error_keeps_its_origin_from_resolving_opt_start_time() {
    let mut server = with_origin("workqueue");
    server.publish_many("o.a", 3);
    server.stream(json!({"name": "T", "sources": [{"name": "O", "opt_start_seq": 99}]}));
    // The block leaves the cache.
    server.seconds(30);

    server.disk().deny("/js/$G/streams/O/msgs/1.blk");
    let earlier = json!({"name": "O", "opt_start_time": "2020-01-01T00:00:00Z"});
    server.change("T", &json!({"sources": [earlier]}));
    server.seconds(3);
    assert_eq!(server.messages("T"), 0);

    server.disk().end_outage();
    server.seconds(30);
    assert_eq!((server.messages("T"), server.messages("O")), (3, 0));
}

/// Returns the work queue `T` and its source. `T` has had the jobs on `o.a` and `o.b`, but not the
/// older job on `o.c`.
fn with_finished_jobs() -> (TestServer, Value) {
    let mut server = with_origin("limits");
    for subject in ["o.c", "o.a", "o.b"] {
        server.publish(subject, "");
    }
    let source = json!({"name": "O", "subject_transforms": [{"src": "o.a"}, {"src": "o.b"}]});
    server.stream(json!({"name": "T", "retention": "workqueue", "sources": [source]}));
    server.seconds(3);
    assert_eq!(server.purge("T", ""), 2);
    (server, source)
}

/// Regression test: a source lost its position when its filters changed, and started over.
#[test]
#[ignore = "long"]
fn changing_a_source_does_not_copy_finished_jobs_again() {
    let renaming = json!([{"src": "o.a", "dest": "z"}]);
    for (edited, expected) in [
        (None, 1),
        (Some(json!({"name": "O", "filter_subject": "o.a"})), 1),
        (Some(json!({"name": "O", "subject_transforms": renaming})), 1),
        (Some(json!({"name": "O"})), 2),
        (Some(json!({"name": "O", "opt_start_seq": 1})), 4),
    ] {
        for (pauses, restarts) in [(false, false), (false, true), (true, false), (true, true)] {
            let (mut server, same) = with_finished_jobs();
            let pause = pauses.then_some(Value::Null);
            for sources in pause.into_iter().chain([json!([edited.clone().unwrap_or(same)])]) {
                server.change("T", &json!({"sources": sources}));
                if restarts {
                    server.seed += 1;
                    server.restart();
                }
            }
            server.publish("o.a", "");
            server.seconds(5);
            assert_eq!(server.messages("T"), expected, "{edited:?} {pauses} {restarts}");
        }
    }
}

#[test]
fn source_added_again_copies_all_messages_of_a_recreated_origin() {
    let (mut server, source) = with_finished_jobs();
    server.change("T", &json!({"sources": null}));
    server.api("STREAM.DELETE.O", "");
    server.stream(json!({"name": "O", "subjects": ["o.*"]}));
    server.publish_many("o.a", 4);
    server.change("T", &json!({"sources": [source]}));
    server.seconds(5);
    assert_eq!(server.messages("T"), 4);
}
