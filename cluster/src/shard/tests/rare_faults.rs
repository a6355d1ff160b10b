//! Rare faults of a whole cluster: a majority of full disks, a long absence, and a route between
//! two clusters.

use super::script::{SECOND, error_code, numbers};
use super::test_cluster::TestCluster;
use serde_json::json;
use std::time::Duration;

#[test]
#[ignore = "long"]
fn acknowledged_messages_are_not_lost_when_a_majority_of_disks_is_full() {
    for spared in 0..2 {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.add_consumer(json!({}));
        cluster.fill(0..10);
        let spared = (cluster.leading("S") + spared) % 3;
        let full = [(spared + 1) % 3, (spared + 2) % 3];
        full.iter().for_each(|server| cluster.synced_disk(*server).fill_up());
        let (mut acknowledged, mut last_round) = (numbers(0..10), 0);
        for round in 1..=40 {
            let body = format!("{round}{}", "x".repeat(50_000));
            if cluster.send_all(&[("s.a", "", &body)]).iter().any(|ack| error_code(ack) == 0) {
                acknowledged.push(body);
                last_round = round;
            }
        }
        assert!(last_round < 30, "the room that files had reserved is used up");
        // After this wipe, only the servers with full disks can still have the acknowledged
        // messages.
        cluster.wipe(spared);
        full.iter().for_each(|server| cluster.disk(*server).set_capacity(None));
        cluster.start(spared);
        cluster.converge();
        cluster.fill(10..11);
        let content = cluster.content("S");
        assert!(acknowledged.iter().all(|body| content.contains(body)), "{}", cluster.log());
        assert_eq!(cluster.consume("c", 10), numbers(0..10));
    }
}

#[test]
#[ignore = "long"]
fn a_member_that_returns_after_a_week_catches_up_with_all_changes() {
    const DAY: i64 = 24 * 3_600;
    let mut cluster = TestCluster::with_stream(json!({ "max_age": (2 * DAY + 3_600) * SECOND }));
    cluster.add_consumer(json!({}));
    cluster.add_stream(json!({ "name": "GONE" }));
    cluster.add_stream(json!({ "name": "AGAIN" }));
    cluster.send("AGAIN", "", "old");
    cluster.fill(0..5);
    let away = cluster.leading("S");
    cluster.kill(away, true);
    cluster.seconds(10);
    cluster.call_ok("STREAM.DELETE.GONE", json!(null));
    cluster.call_ok("STREAM.DELETE.AGAIN", json!(null));
    cluster.add_stream(json!({ "name": "AGAIN" }));
    cluster.send("AGAIN", "", "new");
    assert_eq!(cluster.consume("c", 5), numbers(0..5));
    for day in 5..12 {
        cluster.now = cluster.now.saturating_add(Duration::from_secs(DAY.unsigned_abs()));
        cluster.converge();
        cluster.fill(day..day + 1);
        assert_eq!(cluster.consume("c", 5), numbers(day..day + 1));
    }
    cluster.discard_log(Some("S"));
    cluster.discard_log(None);
    cluster.start(away);
    cluster.converge();
    assert_eq!(
        (cluster.content("S"), cluster.content("AGAIN")),
        (numbers(9..12), vec!["new".to_owned()])
    );
    assert_eq!((cluster.hosts("GONE"), cluster.meta_size()), (vec![], 3));
    ["", "S", "S.c"].into_iter().for_each(|asset| cluster.hand_over(asset, away));
    cluster.fill(12..13);
    assert_eq!(cluster.consume("c", 20), numbers(12..13));
}

/// Regression test (seed 5360): the meta log's directory could not be created, and that counted as
/// a permanent error.
#[test]
fn a_server_that_starts_on_an_empty_full_disk_joins_when_there_is_room() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.fill(0..3);
    let server = cluster.follower("S");
    cluster.wipe(server);
    cluster.start(server);
    cluster.disk(server).fill_up();
    cluster.seconds(2);
    cluster.disk(server).set_capacity(None);
    cluster.converge();
    assert_eq!(cluster.health_problem(server), None, "{}", cluster.log());
    assert_eq!((cluster.hosts("S").len(), cluster.content("S").len()), (3, 3));
}
