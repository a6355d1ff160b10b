//! Idle groups, and servers that return: the pre-vote.

use super::test_cluster::{Profile, TestCluster};
use crate::raft::State;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;

fn name(consumer: usize) -> String {
    format!("S.c{consumer}")
}

fn quiesce(cluster: &mut TestCluster) {
    cluster.wait_until("quiescence", |cluster| cluster.awake_members() == 0);
}

fn add_consumers(cluster: &mut TestCluster, numbers: std::ops::Range<usize>) {
    for name in numbers.map(|number| format!("c{number}")) {
        cluster.add_consumer(json!({ "name": name, "durable_name": name }));
    }
}

/// The stream `S` with so many consumers, all quiescent.
fn idle(consumers: usize) -> TestCluster {
    let mut cluster = TestCluster::with_stream(json!({}));
    add_consumers(&mut cluster, 0..consumers);
    quiesce(&mut cluster);
    cluster
}

/// The messages of streams' and consumers' groups, and the heartbeats of shards, in ten seconds.
fn traffic(cluster: &mut TestCluster) -> (usize, usize) {
    let taps =
        ["$NRG.AE.*", "$NRG.V.*", "$JSC.BEAT.*"].map(|it| cluster.subscribe_as_system(0, it));
    cluster.seconds(10);
    let [entries, votes, heartbeats] = taps.map(|tap| {
        let messages = cluster.take(tap);
        cluster.unsubscribe(tap);
        messages.iter().filter(|it| !it.subject.ends_with(b"_meta_")).count()
    });
    (entries + votes, heartbeats)
}

fn term(cluster: &TestCluster, server: usize, name: &str) -> u64 {
    cluster.raft_of(server, name).expect("a member").hard_state().term.0
}

#[test]
fn idle_traffic_does_not_grow_with_the_groups_and_neither_pulls_nor_monitoring_wake_them() {
    let mut cluster = idle(10);
    for consumers in [10, 30] {
        add_consumers(&mut cluster, 10..consumers);
        quiesce(&mut cluster);
        cluster.pull("c0", json!({ "batch": 1, "expires": 60_000_000_000_u64 }));
        let info = cluster.api(0, "STREAM.INFO.S", "");
        let replicas = info["cluster"]["replicas"].as_array().expect("replicas");
        assert!(replicas.len() == 2 && replicas.iter().all(|it| it["current"] == true), "{info}");
        let (of_groups, heartbeats) = traffic(&mut cluster);
        assert!(of_groups == 0 && (1..=66).contains(&heartbeats), "{of_groups}, {heartbeats}");
        assert!((0..3).all(|server| cluster.health_problem(server).is_none()));
    }
    cluster.fill(0..1);
    assert_eq!(cluster.consume("c29", 1).len(), 1);
}

#[test]
fn a_group_with_a_go_member_keeps_its_heartbeats() {
    let mut profiles = vec![Profile::default(); 3];
    profiles[2].is_like_go = true;
    let mut cluster = TestCluster::of(profiles, Default::default(), 1);
    cluster.add_stream(json!({}));
    cluster.hand_over("S", 0);
    cluster.seconds(10);
    assert!(matches!(traffic(&mut cluster), (9.., 0)));
}

#[test]
fn groups_wake_when_a_go_server_takes_the_place_of_a_member() {
    let mut cluster = idle(2);
    cluster.stop(2);
    quiesce(&mut cluster);
    cluster.profiles[2].is_like_go = true;
    cluster.start(2);
    cluster.seconds(15);
    assert_eq!(cluster.awake_members(), 9);
}

/// cockroach #9446, tikv #6596.
#[test]
fn a_dead_member_keeps_nobody_awake_and_finds_its_leaders_when_it_restarts() {
    let mut cluster = idle(6);
    let killed = cluster.leading("S");
    cluster.kill(killed, false);
    let (at, alive) = (cluster.now, (killed + 1) % 3);
    cluster.leading("S");
    (0..6).for_each(|consumer| _ = cluster.leading(&name(consumer)));
    assert!(cluster.now.saturating_since(at) < Duration::from_secs(2), "as soon as when awake");
    cluster.fill(0..1);
    quiesce(&mut cluster);
    let before = term(&cluster, alive, "S");
    cluster.start(killed);
    cluster.wait_until("health", |cluster| cluster.health_problem(killed).is_none());
    assert_eq!(term(&cluster, alive, "S"), before, "it has deposed nobody");
    assert_eq!(cluster.content("S").len(), 1);
}

#[test]
fn a_leader_that_is_killed_right_after_it_has_woken_is_replaced_as_soon() {
    let mut cluster = idle(0);
    let leader = cluster.leading("S");
    cluster.seconds(5);
    cluster.publish(leader, "s.a", "", "", "");
    cluster.run_for(Duration::from_millis(1));
    cluster.kill(leader, false);
    let at = cluster.now;
    cluster.leading("S");
    assert!(cluster.now.saturating_since(at) < Duration::from_secs(2));
}

/// cockroach #51894.
#[test]
fn a_short_silence_wakes_nothing_and_a_long_one_elects() {
    let mut cluster = idle(3);
    let leader = cluster.leading("S");
    cluster.drop_messages("$JSC.BEAT.", None);
    cluster.run_for(Duration::from_millis(1_500));
    cluster.drop_nothing();
    assert_eq!((cluster.awake_members(), traffic(&mut cluster).0), (0, 0));

    // A server that hangs keeps its connections (tikv #16368).
    cluster
        .transit()
        .cuts
        .extend([(0, 1), (0, 2), (1, 2)].into_iter().filter(|(a, b)| [*a, *b].contains(&leader)));
    let other = (leader + 1) % 3;
    let before = term(&cluster, other, "S");
    cluster.wait_until("an election", |cluster| term(cluster, other, "S") > before);
}

#[test]
fn a_member_that_has_missed_the_waking_of_its_group_catches_up() {
    // The consumers keep the shards' heartbeats going.
    let mut cluster = idle(12);
    let follower = cluster.followers("S")[0];
    cluster.drop_messages("$NRG.AE.S-", Some(follower));
    cluster.drop_messages("$NRG.V.S-", Some(follower));
    cluster.fill(0..1);
    cluster.seconds(1);
    assert!(cluster.raft_of(follower, "S").is_some_and(|raft| raft.is_quiescent()));
    cluster.seconds(10);
    assert!(cluster.raft_of(follower, "S").is_some_and(|raft| !raft.is_quiescent()));
    cluster.drop_nothing();
    quiesce(&mut cluster);
    assert_eq!(cluster.content("S").len(), 1);
}

/// tikv #16429.
#[test]
fn a_quiescent_follower_with_the_best_log_is_elected() {
    let mut cluster = idle(0);
    let (leader, [best, behind]) =
        (cluster.leading("S"), cluster.followers("S")[..].try_into().expect("two"));
    cluster.kill(behind, false);
    cluster.fill(0..1);
    quiesce(&mut cluster);
    cluster.kill(leader, false);
    cluster.start(behind);
    assert_eq!(cluster.leading("S"), best);
}

#[test]
fn a_server_that_returns_from_a_partition_deposes_no_leader() {
    for (is_like_go, deposes) in [(false, false), (true, true)] {
        let mut profiles = vec![Profile::default(); 3];
        profiles[1].is_like_go = is_like_go;
        let mut cluster = TestCluster::of(profiles, Default::default(), 1);
        cluster.add_stream(json!({}));
        ["", "S"].into_iter().for_each(|name| cluster.hand_over(name, 0));
        let terms = |cluster: &TestCluster| ["", "S"].map(|name| term(cluster, 0, name));
        let before = terms(&cluster);
        cluster.cut_off(2, true);
        cluster.seconds(25);
        cluster.cut_off(2, false);
        cluster.seconds(10);
        let is_deposed: Vec<_> = terms(&cluster).iter().zip(before).map(|(a, b)| *a > b).collect();
        assert_eq!(is_deposed, [deposes; 2], "with a Go member: {is_like_go}");
    }
}

/// Consumers that nobody has used for long, all led by server 0.
fn unused(consumers: usize) -> TestCluster {
    let mut cluster = idle(consumers);
    // Balancing would take the leaders away again.
    cluster.seconds(65);
    (0..consumers).for_each(|consumer| cluster.hand_over(&name(consumer), 0));
    quiesce(&mut cluster);
    cluster
}

fn led_by(cluster: &TestCluster, server: usize, consumers: usize) -> usize {
    let rafts = (0..consumers).filter_map(|consumer| cluster.raft_of(server, &name(consumer)));
    rafts.filter(|raft| raft.state() == State::Leader).count()
}

#[test]
fn lame_duck_mode_transfers_quiescent_groups_a_few_at_a_time_and_those_in_use_first() {
    let mut cluster = unused(30);
    cluster.pull("c29", json!({ "batch": 1, "expires": 60_000_000_000_u64 }));
    cluster.seconds(1);
    cluster.drain(0);
    assert!((10..=16).contains(&led_by(&cluster, 0, 30)), "{}", led_by(&cluster, 0, 30));
    assert_ne!(cluster.leading(&name(29)), 0);
    cluster.wait_until("all transfers", |cluster| led_by(cluster, 0, 30) == 0);
}

#[test]
fn the_groups_that_a_stop_leaves_behind_elect_their_leaders() {
    let mut cluster = unused(30);
    cluster.stop(0);
    cluster.wait_until("leaders", |cluster| led_by(cluster, 1, 30) + led_by(cluster, 2, 30) == 30);
}

#[test]
fn a_server_without_a_quorum_campaigns_in_a_few_groups_at_a_time_and_all_recover() {
    let mut cluster = unused(30);
    [0, 1].into_iter().for_each(|server| cluster.kill(server, false));
    cluster.seconds(60);
    let tap = cluster.subscribe_as_system(2, "$NRG.V.*");
    cluster.seconds(2);
    let groups: BTreeSet<_> = cluster.take(tap).into_iter().map(|it| it.subject).collect();
    assert!((1..=12).contains(&groups.len()), "{groups:?}");
    cluster.start(1);
    cluster.wait_until("leaders", |cluster| led_by(cluster, 1, 30) + led_by(cluster, 2, 30) == 30);
}

/// Its followers' last replies are then newer than the silence of their shards.
#[test]
fn a_leader_that_is_cut_off_as_it_becomes_quiescent_does_not_lead_for_ever() {
    let mut cluster = TestCluster::with_stream(json!({}));
    let leader = cluster.leading("S");
    while !cluster.raft_of(leader, "S").is_some_and(|raft| raft.is_quiescent()) {
        cluster.run_for(Duration::from_millis(10));
    }
    cluster.cut_off(leader, true);
    cluster.seconds(30);
    assert!(cluster.raft_of(leader, "S").is_some_and(|raft| raft.state() != State::Leader));
}

#[test]
fn only_consumers_in_use_are_handed_to_a_server_that_has_returned() {
    let mut cluster = unused(24);
    cluster.stop(2);
    // A real server comes back with a new id, which starts the balancing.
    let earlier = json!({ "server": { "name": "s2", "id": "OLD", "cluster": "C", "flags": 1 } });
    cluster.publish_as_system(0, "$SYS.SERVER.OLD.STATSZ", "", earlier.to_string().as_bytes());
    cluster.seconds(12);
    cluster.fill(0..1);
    (0..12).for_each(|number| assert_eq!(cluster.consume(&format!("c{number}"), 1).len(), 1));
    cluster.start(2);
    cluster.seconds(30);
    assert!(led_by(&cluster, 2, 12) >= 2);
    assert_eq!(led_by(&cluster, 0, 24) - led_by(&cluster, 0, 12), 12);
}
