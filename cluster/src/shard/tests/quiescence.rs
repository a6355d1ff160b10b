//! Tests of quiescent groups, and of the pre-vote of servers that return.

use super::test_cluster::{Profile, TestCluster};
use cluster_raft::State;
use serde_json::json;
use std::time::Duration;

pub(crate) fn name(consumer: usize) -> String {
    format!("S.c{consumer}")
}

pub(crate) fn quiesce(cluster: &mut TestCluster) {
    cluster.wait_until("quiescence", |cluster| cluster.awake_members() == 0);
}

pub(crate) fn add_consumers(cluster: &mut TestCluster, numbers: std::ops::Range<usize>) {
    for name in numbers.map(|number| format!("c{number}")) {
        cluster.add_consumer(json!({ "name": name, "durable_name": name }));
    }
}

/// Returns a cluster with the stream `S` and this many consumers, all quiescent.
pub(crate) fn idle(consumers: usize) -> TestCluster {
    let mut cluster = TestCluster::with_stream(json!({}));
    add_consumers(&mut cluster, 0..consumers);
    quiesce(&mut cluster);
    cluster
}

/// The messages of streams' and consumers' groups, and the heartbeats of shards, in ten seconds.
pub(crate) fn traffic(cluster: &mut TestCluster) -> (usize, usize) {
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
#[ignore = "long"]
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
#[ignore = "long"]
fn groups_wake_when_a_go_server_takes_the_place_of_a_member() {
    let mut cluster = idle(2);
    cluster.stop(2);
    quiesce(&mut cluster);
    cluster.profiles[2].is_like_go = true;
    cluster.start(2);
    cluster.seconds(15);
    assert_eq!(cluster.awake_members(), 9);
}

/// Guards against the bugs in CockroachDB issue 9446 and TiKV issue 6596.
#[test]
#[ignore = "long"]
fn groups_quiesce_despite_a_dead_member_and_the_members_restart_causes_no_election() {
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
fn a_leader_that_is_killed_right_after_waking_is_replaced_within_two_seconds() {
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

#[test]
#[ignore = "long"]
fn pull_request_wakes_its_consumer_ahead_of_idle_consumers_after_a_leader_crash() {
    const CONSUMERS: usize = 32;
    let mut cluster = idle(CONSUMERS);
    cluster.seconds(65);
    (0..CONSUMERS).for_each(|number| cluster.hand_over(&name(number), 0));
    quiesce(&mut cluster);
    let queued = |cluster: &TestCluster| -> Vec<usize> {
        let is_queued = |number: &usize| {
            let members = [1, 2].map(|at| cluster.raft_of(at, &name(*number)).expect("a member"));
            members.iter().all(|raft| raft.is_quiescent())
        };
        (0..CONSUMERS).filter(is_queued).collect()
    };

    cluster.kill(0, false);
    cluster.run_for(Duration::from_millis(1_500));
    let waiting = queued(&cluster);
    assert!(waiting.len() > 8, "each server wakes four a second: {waiting:?}");

    for number in waiting {
        cluster.pull(&format!("c{number}"), json!({ "batch": 1 }));
    }
    cluster.run_for(Duration::from_millis(500));
    assert_eq!(queued(&cluster), [0_usize; 0]);
}

/// Guards against the bug in CockroachDB issue 51894.
#[test]
#[ignore = "long"]
fn a_short_silence_wakes_no_group_and_a_long_silence_causes_an_election() {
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
#[ignore = "long"]
fn quiescent_member_that_missed_the_wake_up_of_its_group_catches_up() {
    // Add consumers, whose quiescent groups keep the heartbeats between the shards going.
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

#[test]
#[ignore = "long"]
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
pub(crate) fn unused(consumers: usize) -> TestCluster {
    let mut cluster = idle(consumers);
    // Wait until the leader balancing after startup has ended, because it would move the leaders
    // away again.
    cluster.seconds(65);
    (0..consumers).for_each(|consumer| cluster.hand_over(&name(consumer), 0));
    quiesce(&mut cluster);
    cluster
}

pub(crate) fn led_by(cluster: &TestCluster, server: usize, consumers: usize) -> usize {
    let rafts = (0..consumers).filter_map(|consumer| cluster.raft_of(server, &name(consumer)));
    rafts.filter(|raft| raft.state() == State::Leader).count()
}

/// The leader is cut off just as it becomes quiescent, so the followers' last RAFT replies are
/// newer than the last heartbeats from their shards.
#[test]
#[ignore = "long"]
fn a_leader_that_is_cut_off_as_it_becomes_quiescent_eventually_steps_down() {
    let mut cluster = TestCluster::with_stream(json!({}));
    let leader = cluster.leading("S");
    while !cluster.raft_of(leader, "S").is_some_and(|raft| raft.is_quiescent()) {
        cluster.run_for(Duration::from_millis(10));
    }
    cluster.cut_off(leader, true);
    cluster.seconds(30);
    assert!(cluster.raft_of(leader, "S").is_some_and(|raft| raft.state() != State::Leader));
}
