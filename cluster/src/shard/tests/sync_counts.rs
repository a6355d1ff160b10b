//! The number of syncs in a row for which a small request waits. In a cluster, a change of an
//! assignment first takes one sync of the meta group's log.

use super::script::{merged, text};
use super::test_cluster::TestCluster;
use serde_json::{Value, json};
use std::time::Duration;

/// Long enough that the timers on a request's way add up to less than one sync.
const SYNC_TIME: Duration = Duration::from_millis(50);

/// Sends a request to the API, and returns the number of syncs in a row until the reply.
fn syncs_until_reply(cluster: &mut TestCluster, call: &str, body: &str) -> u32 {
    let reply = format!("reply.{}", cluster.now.nanos());
    let inbox = cluster.subscribe(0, &reply);
    cluster.transit().sync_time = SYNC_TIME;
    let start = cluster.now;
    cluster.publish(0, &format!("$JS.API.{call}"), &reply, "", body);

    let response = (0..1_000).find_map(|_| {
        cluster.run_for(SYNC_TIME / 10);
        cluster.take(inbox).pop()
    });
    let response = text(&response.expect("a reply").payload);
    assert!(!response.contains("\"error\""), "{response}");
    let waited = cluster.now.saturating_since(start);

    // The replicas that the reply has not waited for finish too.
    cluster.run_for(4 * SYNC_TIME);
    cluster.transit().sync_time = Duration::ZERO;
    waited.div_duration_f64(SYNC_TIME) as u32
}

fn update(cluster: &mut TestCluster, replicas: u32, changes: Value) -> u32 {
    let config = json!({ "name": "S", "subjects": ["s.>"], "num_replicas": replicas });
    syncs_until_reply(cluster, "STREAM.UPDATE.S", &merged(config, changes).to_string())
}

#[test]
fn a_stream_update_waits_for_the_meta_log_and_one_more_sync() {
    for replicas in [1, 3] {
        let mut cluster = TestCluster::with_stream(json!({ "num_replicas": replicas }));
        cluster.fill(0..3);
        for description in ["first", "second"] {
            let changes = json!({ "description": description });
            assert_eq!(update(&mut cluster, replicas, changes), 2, "R{replicas}, {description}");
        }
    }
}

/// The limits take an entry of the stream's log, and then a sync of the store.
#[test]
fn lowering_the_limits_of_a_replicated_stream_waits_for_three_syncs() {
    let mut cluster = TestCluster::with_stream(json!({ "max_msgs": 9 }));
    cluster.fill(0..3);
    assert_eq!(update(&mut cluster, 3, json!({ "max_msgs": 2 })), 3);
    cluster.restart_all(true);
    assert_eq!(cluster.content("S"), ["1", "2"]);
}

#[test]
fn a_deletion_waits_for_at_most_three_syncs() {
    for (replicas, expected) in [(1, 3), (3, 2)] {
        let mut cluster = TestCluster::with_stream(json!({ "num_replicas": replicas }));
        cluster.add_consumer(json!({}));
        assert_eq!(syncs_until_reply(&mut cluster, "CONSUMER.DELETE.S.c", ""), expected);
        assert_eq!(syncs_until_reply(&mut cluster, "STREAM.DELETE.S", ""), 3);
    }
}

#[test]
fn a_consumer_update_waits_for_at_most_two_syncs() {
    for (replicas, expected) in [(1, 2), (3, 1)] {
        let mut cluster = TestCluster::with_stream(json!({ "num_replicas": replicas }));
        cluster.add_consumer(json!({}));
        let config = json!({ "durable_name": "c", "ack_policy": "explicit", "description": "new" });
        let body = json!({ "stream_name": "S", "config": config }).to_string();
        assert_eq!(syncs_until_reply(&mut cluster, "CONSUMER.CREATE.S.c", &body), expected);
    }
}

/// The meta log and the store take one sync each. A replicated stream adds its election and its
/// first entry, without which a restart would take the stream for one that has lost all its files.
#[test]
fn a_stream_creation_waits_for_at_most_four_syncs() {
    for (replicas, expected) in [(1, 2), (3, 4)] {
        let mut cluster = TestCluster::with_stream(json!({}));
        let body = json!({ "name": "T", "num_replicas": replicas }).to_string();
        assert_eq!(syncs_until_reply(&mut cluster, "STREAM.CREATE.T", &body), expected);
    }
}

#[test]
#[ignore = "long"]
fn a_power_loss_directly_after_a_stream_creation_reports_no_loss() {
    for seed in 0..4 {
        let mut cluster = TestCluster::with(3, Default::default(), seed);
        let inbox = cluster.subscribe(0, "created");
        cluster.transit().sync_time = SYNC_TIME;
        cluster.transit().job_time.extend((0..3).map(|server| (server, SYNC_TIME)));
        let body = json!({ "name": "S", "subjects": ["s.>"], "num_replicas": 3 }).to_string();
        cluster.publish(0, "$JS.API.STREAM.CREATE.S", "created", "", &body);
        let replied = (0..5_000).any(|_| {
            cluster.run_for(Duration::from_millis(1));
            !cluster.take(inbox).is_empty()
        });
        assert!(replied);

        cluster.transit().sync_time = Duration::ZERO;
        cluster.transit().job_time.clear();
        cluster.restart_all(true);
        cluster.fill(0..3);
        assert_eq!(cluster.content("S"), ["0", "1", "2"]);
        assert!(!cluster.log().contains("starts empty"), "{}", cluster.log());
    }
}

/// A replicated consumer's vote takes one sync, and its start position shares the next with the
/// leader's first entry.
#[test]
#[ignore = "long"]
fn a_consumer_creation_waits_for_at_most_three_syncs() {
    for (stream, expected) in [
        (json!({ "num_replicas": 1 }), 2),
        (json!({}), 3),
        (json!({ "retention": "workqueue" }), 3),
        (json!({ "metadata": { "read_consistency": "linearizable" } }), 3),
    ] {
        let mut cluster = TestCluster::with_stream(stream.clone());
        cluster.fill(0..3);
        // The messages of one pass arrive together, as they do on a route.
        cluster.transit().delay = Duration::from_micros(100);
        let config = json!({ "durable_name": "c", "ack_policy": "explicit" });
        let body = json!({ "stream_name": "S", "config": config }).to_string();
        assert_eq!(
            syncs_until_reply(&mut cluster, "CONSUMER.CREATE.S.c", &body),
            expected,
            "{stream}"
        );
        cluster.restart_all(true);
        assert_eq!(cluster.consume("c", 3), ["0", "1", "2"]);
    }
}
