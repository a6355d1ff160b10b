//! Damaged replicas.

use super::script::{error_code, text};
use super::test_cluster::TestCluster;
use jetstream::disk::Disk;
use serde_json::{Value, json};
use std::path::Path;

const BLOCK: &str = "/js/A/streams/S/msgs/1.blk";

fn payloads() -> Vec<String> {
    (0..20).map(|n| format!("payload {n:02}")).collect()
}

/// A stream whose messages are only in the stores: snapshots have replaced the logs.
fn at_rest(config: Value) -> TestCluster {
    let mut cluster = TestCluster::with_stream(config);
    for (n, payload) in payloads().iter().enumerate() {
        cluster.ask(0, &format!("s.{n}"), payload).expect("an acknowledgement");
    }
    cluster.seconds(130);
    cluster
}

fn damage(cluster: &TestCluster, server: usize, number: usize) {
    let content = cluster.disk(server).read(Path::new(BLOCK)).expect("a block");
    let wanted = format!("payload {number:02}");
    let at = content.windows(wanted.len()).position(|bytes| bytes == wanted.as_bytes());
    cluster.disk(server).flip_bit(Path::new(BLOCK), at.expect("the message"), 0);
}

/// The messages that each server has got back, and those that it has given up.
fn counts(cluster: &mut TestCluster) -> Vec<(u64, u64)> {
    let counts = (0..3).filter_map(|server| cluster.running(server).repair_counts());
    counts.map(|counts| (counts.restored, counts.unrecoverable)).collect()
}

#[test]
fn the_scrub_finds_damage_and_just_those_messages_are_fetched() {
    let mut cluster = at_rest(json!({}));
    let advisories = cluster.subscribe(0, "$JS.EVENT.ADVISORY.STREAM.*.S");
    [0, 7, 19].into_iter().for_each(|number| damage(&cluster, 1, number));
    cluster.seconds(500);
    assert_eq!(counts(&mut cluster), [(0, 0), (3, 0), (0, 0)], "{}", cluster.log());
    let told = cluster.take(advisories).into_iter().map(|advisory| text(&advisory.subject));
    let told: Vec<String> = told.filter(|subject| subject.contains("REPLICA")).collect();
    assert_eq!(
        told,
        ["DAMAGED", "REPAIRED"].map(|kind| format!("$JS.EVENT.ADVISORY.STREAM.REPLICA_{kind}.S"))
    );
    assert_eq!(cluster.content("S"), payloads());
    // The files have them too.
    cluster.kill(1, true);
    cluster.disk(1).remove_file(Path::new("/js/A/streams/S/msgs/index.db")).ok();
    cluster.start(1);
    assert_eq!(cluster.content("S"), payloads());
    assert_eq!(counts(&mut cluster), [(0, 0); 3]);
}

#[test]
fn a_consumer_does_not_pass_a_damaged_message() {
    let mut cluster = at_rest(json!({}));
    cluster.add_consumer(json!({}));
    let leader = cluster.consumer_leader();
    damage(&cluster, leader, 5);
    let mut seen = Vec::new();
    for _ in 0..6 {
        seen.extend(cluster.consume("c", 20));
    }
    assert_eq!(seen, payloads());
    assert_eq!(counts(&mut cluster)[leader], (1, 0));
}

#[test]
fn a_damaged_leader_does_not_take_a_lost_key_for_a_missing_one() {
    let mut cluster = at_rest(json!({}));
    let leader = cluster.leader_of("S");
    damage(&cluster, leader, 5);
    for _ in 0..3 {
        let response = cluster.send("s.5", "Nats-Expected-Last-Subject-Sequence: 0", "created");
        assert!(matches!(error_code(&response), 10008 | 10071), "{response}");
    }
    assert_eq!(cluster.content("S"), payloads());
}

#[test]
fn replicas_mend_each_other_and_give_up_only_what_none_has() {
    let mut cluster = at_rest(json!({}));
    for server in 0..3 {
        cluster.stop(server);
        [server, (server + 1) % 3, 10]
            .into_iter()
            .for_each(|number| damage(&cluster, server, number));
    }
    (0..3).for_each(|server| cluster.start(server));
    cluster.seconds(620);
    let mut expected = payloads();
    expected.remove(10);
    assert_eq!(cluster.content("S"), expected);
    assert!(counts(&mut cluster).iter().all(|(restored, _)| *restored == 2), "{}", cluster.log());
    assert!(cluster.log().contains("has lost 1 messages on all its replicas"));
}

#[test]
fn damage_is_remembered_while_no_peer_can_help() {
    let mut cluster = at_rest(json!({}));
    damage(&cluster, 2, 4);
    cluster.cut_off(2, true);
    cluster.seconds(500);
    assert!(cluster.log().contains("is damaged on this server between sequences 5 and 5"));
    cluster.stop(2);
    cluster.cut_off(2, false);
    cluster.start(2);
    assert_eq!(cluster.content("S"), payloads());
}

#[test]
fn a_missing_block_comes_back() {
    let mut cluster = TestCluster::with_stream(json!({ "max_bytes": 100_000 }));
    let body = "x".repeat(1_000);
    assert_eq!(cluster.send_all(&vec![("s.a", "", body.as_str()); 90]).len(), 90);
    cluster.stop(1);
    cluster.disk(1).remove_file(Path::new("/js/A/streams/S/msgs/2.blk")).expect("a second block");
    cluster.start(1);
    cluster.seconds(620);
    assert_eq!(cluster.content("S").len(), 90);
    assert!(counts(&mut cluster)[1].0 > 0);
}

#[test]
fn a_replica_is_unhealthy_from_the_moment_it_finds_damage_until_it_is_repaired() {
    let mut cluster = at_rest(json!({}));
    let follower = cluster.followers("S")[0];
    damage(&cluster, follower, 4);
    cluster.mute(&["$JSC.R."]);
    let member = cluster.member(follower);
    let replica = member
        .engine()
        .hosted("A", "S")
        .and_then(|id| member.engine_mut().replica(id))
        .expect("a replica");
    assert!(replica.is_lost(5.into()));
    for _ in 0..2 {
        let problem = cluster.health_problem(follower).expect("a problem");
        assert!(problem.contains("awaits the repair of messages between 5 and 5"), "{problem}");
        cluster.seconds(10);
    }
    cluster.mute(&[]);
    cluster.converge();
    assert_eq!(cluster.content("S"), payloads());
}

/// Every second request went to the Go follower, and waited three seconds for it.
#[test]
fn a_long_repair_does_not_wait_for_a_follower_that_serves_none() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.ask(0, "s.a", "payload 00").expect("an acknowledgement");
    cluster.fill(0..4_100);
    cluster.ask(0, "s.a", "payload 01").expect("an acknowledgement");
    cluster.ask(0, "s.a", "last").expect("an acknowledgement");
    cluster.seconds(1);
    cluster.compact_logs();
    let follower = cluster.followers("S")[0];
    cluster.kill(follower, false);
    (0..2).for_each(|number| damage(&cluster, follower, number));
    cluster.disk(follower).remove_file(Path::new("/js/A/streams/S/msgs/index.db")).ok();
    cluster.without_subscriptions("$JSC.REPAIR.", |cluster| {
        cluster.start(follower);
        cluster.wait_until("the repair", |cluster| {
            cluster.log().contains("is damaged on this server")
        });
        cluster.seconds(2);
    });
    assert_eq!(counts(&mut cluster)[follower], (2, 0), "{}", cluster.log());
}
