//! Once the acknowledgement of a work queue's message (a *job*) is confirmed, the message is not
//! delivered again.

use super::script::{SECOND, numbers, text};
use super::test_cluster::TestCluster;
use serde_json::json;
use std::time::Duration;

const MOMENT: Duration = Duration::from_millis(100);

/// A queue of two jobs. Server 0 leads the stream, and server 1 the consumer.
fn queue() -> TestCluster {
    let mut cluster = TestCluster::with_stream(json!({ "retention": "workqueue" }));
    cluster.add_consumer(json!({ "ack_wait": 600 * SECOND }));
    cluster.make_leader("S", 0);
    cluster.make_leader("S.c", 1);
    cluster.fill(0..2);
    cluster
}

/// Regression test: the consumer's deletion overtook the acknowledgement at the stream's leader, or
/// the next consumer read a replica that had not applied the removal.
#[test]
#[ignore = "long"]
fn recreated_consumer_gets_no_job_with_a_confirmed_ack_despite_a_lagging_replica() {
    for (group, lagging, is_confirmed) in
        [("C", 0, false), ("C", 2, true), ("S", 1, false), ("S", 2, true)]
    {
        let mut cluster = queue();
        let ack = text(&cluster.fetch("c", 2)[1].reply);
        let confirmations = cluster.subscribe(1, "confirmed");
        cluster.drop_messages(&format!("$NRG.AE.{group}-"), Some(lagging));
        // The second acknowledgement finds the job already acknowledged, and must still wait.
        for kind in ["+ACK", "+TERM"] {
            cluster.publish(1, &ack, "confirmed", "", kind);
            cluster.run_for(MOMENT);
            assert_eq!(
                cluster.take(confirmations).len(),
                usize::from(is_confirmed),
                "{group} {lagging}"
            );
        }

        cluster.api(1, "CONSUMER.DELETE.S.c", "");
        let config = json!({ "durable_name": "c", "ack_policy": "explicit" });
        for (call, body) in [
            ("CREATE", json!({ "stream_name": "S", "config": config })),
            ("LEADER.STEPDOWN", json!({ "placement": { "preferred": format!("s{lagging}") } })),
        ] {
            cluster.publish(
                1,
                &format!("$JS.API.CONSUMER.{call}.S.c"),
                "reply",
                "",
                &body.to_string(),
            );
            cluster.run_for(3 * MOMENT);
        }
        let worker = cluster.pull_at(1, "c", "worker", json!({ "batch": 2 }));
        cluster.run_for(MOMENT);
        cluster.drop_nothing();
        cluster.seconds(12);

        let mut jobs = cluster.fetch("c", 2);
        jobs.extend(cluster.take(worker));
        let has = |payload: &str| jobs.iter().any(|job| text(&job.payload) == payload);
        let is_confirmed = is_confirmed || !cluster.take(confirmations).is_empty();
        assert!(has("0"), "{group} {lagging}");
        assert!(!(is_confirmed && has("1")), "{group} {lagging}");
    }
}

/// Regression test: whenever its assignments might be outdated, the stream's leader postponed the
/// removal of a job until its next retention scan.
#[test]
#[ignore = "long"]
fn jobs_are_removed_and_confirmed_without_a_meta_leader() {
    let mut cluster = queue();
    cluster.mute(&["$NRG.AE._meta_", "$NRG.V._meta_"]);
    cluster.seconds(25);
    assert_eq!(cluster.consume("c", 2), numbers(0..2));
}

#[test]
fn a_nak_is_confirmed_at_once_but_an_ack_only_when_the_message_is_removed_or_purged() {
    let mut cluster = queue();
    let ack = text(&cluster.fetch("c", 1)[0].reply);
    let confirmations = cluster.subscribe(1, "confirmed");
    cluster.drop_messages("$NRG.AE.C-", Some(0));
    for (kind, confirmed) in [("+WPI", 1), ("-NAK", 1), ("+ACK", 0)] {
        cluster.publish(1, &ack, "confirmed", "", kind);
        cluster.run_for(MOMENT);
        assert_eq!(cluster.take(confirmations).len(), confirmed, "{kind}");
    }
    cluster.api(0, "STREAM.PURGE.S", "");
    cluster.seconds(1);
    assert_eq!(cluster.take(confirmations).len(), 1);
}

/// Regression test: the confirmation waited until the other worker had finished the job too.
#[test]
#[ignore = "long"]
fn ack_is_confirmed_at_once_although_another_consumer_took_over_the_subject() {
    let mut cluster = queue();
    let ack = text(&cluster.fetch("c", 1)[0].reply);
    cluster.add_consumer(json!({ "ack_wait": 600 * SECOND, "filter_subject": "s.b" }));
    cluster.add_consumer(json!({ "name": "d", "durable_name": "d", "filter_subject": "s.a" }));
    cluster.seconds(1);

    let confirmations = cluster.subscribe(1, "confirmed");
    for kind in ["+ACK", "+TERM"] {
        cluster.publish(1, &ack, "confirmed", "", kind);
        cluster.run_for(MOMENT);
        assert_eq!(cluster.take(confirmations).len(), 1, "{kind}");
    }
    assert_eq!(cluster.consume("d", 2), numbers(0..2));
}
