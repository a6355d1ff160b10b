//! Damaged replicas (CLUSTER.md §3).

use super::net::Net;
use super::script::{error_code, text};
use jetstream::disk::Disk;
use serde_json::{Value, json};
use std::path::Path;

const BLOCK: &str = "/js/A/streams/S/msgs/1.blk";

fn payloads() -> Vec<String> {
    (0..20).map(|n| format!("payload {n:02}")).collect()
}

/// A stream whose messages are only in the stores: snapshots have replaced the logs.
fn at_rest(config: Value) -> Net {
    let mut net = Net::with_stream(config);
    for (n, payload) in payloads().iter().enumerate() {
        net.ask(0, &format!("s.{n}"), payload).expect("an acknowledgement");
    }
    net.seconds(130);
    net
}

fn damage(net: &Net, server: usize, number: usize) {
    let content = net.disk(server).read(Path::new(BLOCK)).expect("a block");
    let wanted = format!("payload {number:02}");
    let at = content.windows(wanted.len()).position(|bytes| bytes == wanted.as_bytes());
    net.disk(server).flip_bit(Path::new(BLOCK), at.expect("the message"), 0);
}

/// The messages that each server has got back, and those that it has given up.
fn counts(net: &mut Net) -> Vec<(u64, u64)> {
    let counts = (0..3).filter_map(|server| net.running(server).repair_counts());
    counts.map(|counts| (counts.restored, counts.unrecoverable)).collect()
}

#[test]
fn the_scrub_finds_damage_and_just_those_messages_are_fetched() {
    let mut net = at_rest(json!({}));
    let advisories = net.subscribe(0, "$JS.EVENT.ADVISORY.STREAM.*.S");
    [0, 7, 19].into_iter().for_each(|number| damage(&net, 1, number));
    net.seconds(500);
    assert_eq!(counts(&mut net), [(0, 0), (3, 0), (0, 0)], "{}", net.log());
    let told = net.take(advisories).into_iter().map(|advisory| text(&advisory.subject));
    let told: Vec<String> = told.filter(|subject| subject.contains("REPLICA")).collect();
    assert_eq!(
        told,
        ["DAMAGED", "REPAIRED"].map(|kind| format!("$JS.EVENT.ADVISORY.STREAM.REPLICA_{kind}.S"))
    );
    assert_eq!(net.content("S"), payloads());
    // The files have them too.
    net.kill(1, true);
    net.disk(1).remove_file(Path::new("/js/A/streams/S/msgs/index.db")).ok();
    net.start(1);
    assert_eq!(net.content("S"), payloads());
    assert_eq!(counts(&mut net), [(0, 0); 3]);
}

#[test]
fn a_consumer_does_not_pass_a_damaged_message() {
    let mut net = at_rest(json!({}));
    net.add_consumer(json!({}));
    let leader = net.consumer_leader();
    damage(&net, leader, 5);
    let mut seen = Vec::new();
    for _ in 0..6 {
        seen.extend(net.consume("c", 20));
    }
    assert_eq!(seen, payloads());
    assert_eq!(counts(&mut net)[leader], (1, 0));
}

#[test]
fn a_damaged_leader_does_not_take_a_lost_key_for_a_missing_one() {
    let mut net = at_rest(json!({}));
    let leader = net.leader_of("S");
    damage(&net, leader, 5);
    for _ in 0..3 {
        let answer = net.send("s.5", "Nats-Expected-Last-Subject-Sequence: 0", "created");
        assert!(matches!(error_code(&answer), 10008 | 10071), "{answer}");
    }
    assert_eq!(net.content("S"), payloads());
}

#[test]
fn replicas_mend_each_other_and_give_up_only_what_none_has() {
    let mut net = at_rest(json!({}));
    for server in 0..3 {
        net.stop(server);
        [server, (server + 1) % 3, 10].into_iter().for_each(|number| damage(&net, server, number));
    }
    (0..3).for_each(|server| net.start(server));
    net.seconds(620);
    let mut expected = payloads();
    expected.remove(10);
    assert_eq!(net.content("S"), expected);
    assert!(counts(&mut net).iter().all(|(restored, _)| *restored == 2), "{}", net.log());
    assert!(net.log().contains("has lost 1 messages on all its replicas"));
}

#[test]
fn damage_is_remembered_while_no_peer_can_help() {
    let mut net = at_rest(json!({}));
    damage(&net, 2, 4);
    net.cut_off(2, true);
    net.seconds(500);
    assert!(net.log().contains("is damaged on this server between sequences 5 and 5"));
    net.stop(2);
    net.cut_off(2, false);
    net.start(2);
    assert_eq!(net.content("S"), payloads());
}

#[test]
fn a_missing_block_comes_back() {
    let mut net = Net::with_stream(json!({ "max_bytes": 100_000 }));
    let body = "x".repeat(1_000);
    assert_eq!(net.send_all(&vec![("s.a", "", body.as_str()); 90]).len(), 90);
    net.stop(1);
    net.disk(1).remove_file(Path::new("/js/A/streams/S/msgs/2.blk")).expect("a second block");
    net.start(1);
    net.seconds(620);
    assert_eq!(net.content("S").len(), 90);
    assert!(counts(&mut net)[1].0 > 0);
}

#[test]
fn a_replica_is_unhealthy_from_the_moment_it_finds_damage_until_it_is_repaired() {
    let mut net = at_rest(json!({}));
    let follower = net.followers("S")[0];
    damage(&net, follower, 4);
    net.mute(&["$JSC.R."]);
    let member = net.member(follower);
    let replica = member.hosted("A", "S").and_then(|id| member.replica(id)).expect("a replica");
    assert!(replica.is_lost(5.into()));
    for _ in 0..2 {
        let problem = net.health_problem(follower).expect("a problem");
        assert!(problem.contains("awaits the repair of messages between 5 and 5"), "{problem}");
        net.seconds(10);
    }
    net.mute(&[]);
    net.converge();
    assert_eq!(net.content("S"), payloads());
}

/// Every second request went to the Go follower, and waited three seconds for it.
#[test]
fn a_long_repair_does_not_wait_for_a_follower_that_serves_none() {
    let mut net = Net::with_stream(json!({}));
    net.ask(0, "s.a", "payload 00").expect("an acknowledgement");
    net.fill(0..4_100);
    net.ask(0, "s.a", "payload 01").expect("an acknowledgement");
    net.ask(0, "s.a", "last").expect("an acknowledgement");
    net.seconds(1);
    net.compact_logs();
    let follower = net.followers("S")[0];
    net.kill(follower, false);
    (0..2).for_each(|number| damage(&net, follower, number));
    net.disk(follower).remove_file(Path::new("/js/A/streams/S/msgs/index.db")).ok();
    net.without_subscriptions("$JSC.REPAIR.", |net| {
        net.start(follower);
        net.wait_until("the repair", |net| net.log().contains("is damaged on this server"));
        net.seconds(2);
    });
    assert_eq!(counts(&mut net)[follower], (2, 0), "{}", net.log());
}
