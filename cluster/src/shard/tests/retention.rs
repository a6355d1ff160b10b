//! The content of a work queue or interest stream depends only on what its clients did, and not on
//! the number of replicas, elections, restarts or scaling.

use super::script::{SECOND, merged, text};
use super::test_cluster::TestCluster;
use serde_json::{Value, json};

/// Checks that `history` leaves the `expected` payloads, and that no later retention scan changes
/// the result.
fn check(retention: &str, expected: &[&str], history: impl Fn(&mut TestCluster)) {
    for replicas in [1, 3] {
        let config = json!({ "retention": retention, "num_replicas": replicas });
        let mut cluster = TestCluster::with_stream(config);
        history(&mut cluster);
        assert_eq!(cluster.content("S"), expected, "R{replicas}");

        cluster.restart_all(false);
        assert_eq!(cluster.content("S"), expected, "R{replicas}, replayed");
        cluster.compact_logs();
        cluster.restart_all(false);
        assert_eq!(cluster.content("S"), expected, "R{replicas}, from snapshots");
        cluster.edit("S", json!({ "num_replicas": 4 - replicas }));
        assert_eq!(cluster.content("S"), expected, "R{replicas}, scaled");
    }
}

/// Creates or updates the consumer `c`, which delivers each message once.
fn add_impatient(cluster: &mut TestCluster, config: Value) {
    cluster.add_consumer(merged(json!({ "max_deliver": 1, "ack_wait": 5 * SECOND }), config));
}

/// Lets the messages "0" to "2" reach `max_deliver`, and returns their ack subjects.
fn exhaust(cluster: &mut TestCluster, config: Value) -> Vec<String> {
    add_impatient(cluster, config);
    cluster.fill(0..3);
    let acks = cluster.fetch("c", 3).iter().map(|message| text(&message.reply)).collect();
    cluster.seconds(6);
    acks
}

#[test]
#[ignore = "long"]
fn a_late_ack_all_removes_the_exhausted_messages_up_to_its_sequence() {
    for restarts in [false, true] {
        check("interest", &["2"], |cluster| {
            let acks = exhaust(cluster, json!({ "ack_policy": "all" }));
            if restarts {
                cluster.restart_all(false);
            }
            cluster.ask(0, &acks[1], "+ACK").expect("a confirmation");
        });
    }
}

#[test]
#[ignore = "long"]
fn deleting_a_message_does_not_acknowledge_earlier_exhausted_messages() {
    check("interest", &["0", "1"], |cluster| {
        exhaust(cluster, json!({ "ack_policy": "all" }));
        cluster.fill(3..4);
        assert_eq!(cluster.fetch("c", 1).len(), 1);
        for sequence in [4, 3] {
            cluster.call_ok("STREAM.MSG.DELETE.S", json!({ "seq": sequence }));
        }
    });
}

#[test]
#[ignore = "long"]
fn a_filter_change_removes_max_deliver_messages_below_the_floor_from_an_interest_stream() {
    check("interest", &[], |cluster| {
        exhaust(cluster, json!({ "filter_subject": "s.a" }));
        cluster.fill(3..4);
        assert_eq!(cluster.consume("c", 1), ["3"]);
        add_impatient(cluster, json!({ "filter_subject": "s.b" }));
    });
}

#[test]
#[ignore = "long"]
fn last_per_subject_consumer_does_not_retain_the_messages_that_it_skips() {
    for policy in ["explicit", "all"] {
        check("interest", &["b", "2"], |cluster| {
            cluster.add_consumer(json!({}));
            cluster.send("s.b", "", "b");
            cluster.fill(0..3);
            cluster.add_consumer(json!({
                "name": "d", "durable_name": "d", "ack_policy": policy,
                "deliver_policy": "last_per_subject", "filter_subject": "s.*",
            }));
            assert_eq!(cluster.consume("c", 4).len(), 4);
            assert_eq!(cluster.fetch("d", 4).len(), 2);
        });
    }
}

#[test]
#[ignore = "long"]
fn jobs_that_a_narrower_filter_skipped_stay_in_the_queue() {
    for goes_on in [false, true] {
        check("workqueue", &["skipped"], |cluster| {
            for (n, filter) in [(0, "s.*"), (1, "s.a")] {
                cluster.add_consumer(json!({ "filter_subject": filter }));
                if filter == "s.a" {
                    cluster.send("s.b", "", "skipped");
                }
                cluster.fill(n..n + 1);
                assert_eq!(cluster.consume("c", 1), [n.to_string()]);
            }
            cluster.add_consumer(json!({ "filter_subject": "s.*" }));
            if goes_on {
                cluster.fill(2..3);
                assert_eq!(cluster.consume("c", 1), ["2"]);
            }
        });
    }
}

#[test]
#[ignore = "long"]
fn messages_skipped_by_a_reset_stay_in_the_work_queue_and_late_acks_are_confirmed() {
    check("workqueue", &["0", "1"], |cluster| {
        cluster.add_consumer(json!({}));
        cluster.fill(0..3);
        let ack = text(&cluster.fetch("c", 1)[0].reply);
        cluster.api(0, "CONSUMER.RESET.S.c", r#"{"seq":3}"#);
        assert_eq!(cluster.consume("c", 1), ["2"]);
        cluster.ask(0, &ack, "+ACK").expect("a confirmation");
    });
}

#[test]
#[ignore = "long"]
fn messages_past_max_deliver_stay_in_the_work_queue_after_a_reset_to_the_ack_floor() {
    check("workqueue", &["0", "1", "2"], |cluster| {
        exhaust(cluster, json!({}));
        cluster.fill(3..4);
        assert_eq!(cluster.consume("c", 1), ["3"]);
        cluster.api(0, "CONSUMER.RESET.S.c", "");
    });
}

#[test]
#[ignore = "long"]
fn purging_a_consumers_new_filter_subject_keeps_unacked_messages_on_other_subjects() {
    check("workqueue", &["b"], |cluster| {
        cluster.add_consumer(json!({}));
        cluster.send("s.b", "", "b");
        cluster.fill(0..1);
        assert_eq!(cluster.fetch("c", 2).len(), 2);
        cluster.add_consumer(json!({ "filter_subject": "s.a" }));
        cluster.call_ok("STREAM.PURGE.S", json!({ "filter": "s.a" }));
    });
}

/// Regression test: the replicas still had the recorded run of acknowledgements for the first
/// filter, and treated the forgotten jobs as acknowledged.
#[test]
#[ignore = "long"]
fn unacked_jobs_stay_queued_when_the_filter_is_changed_purged_and_changed_back() {
    for (max_deliver, seconds) in [(-1, 0), (1, 6)] {
        check("workqueue", &["0", "1", "2"], |cluster| {
            let config =
                |filter: &str| json!({ "filter_subject": filter, "max_deliver": max_deliver });
            add_impatient(cluster, config("s.a"));
            cluster.fill(0..3);
            cluster.send("s.b", "", "b");
            assert_eq!(cluster.fetch("c", 3).len(), 3);
            cluster.seconds(seconds);

            add_impatient(cluster, config("s.b"));
            cluster.call_ok("STREAM.PURGE.S", json!({ "filter": "s.b" }));
            cluster.seconds(1);
            add_impatient(cluster, config("s.a"));
        });
    }
}
