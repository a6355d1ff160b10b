use crate::meta::op::Op;
use crate::shard::tests::large_streams::CONSUMERS;
use crate::shard::tests::quiescence::{add_consumers, idle, led_by, quiesce, traffic, unused};
use crate::shard::tests::test_cluster::TestCluster;
use cluster_raft::types::EntryKind;

use serde_json::json;
use std::collections::BTreeSet;
use std::time::Duration;

/// Regression test: a vote is written by a job of its own, and these jobs waited until all logs
/// were open, which took 40 s with 5,000 new consumers.
#[test]
#[ignore = "long"]
fn a_group_elects_a_leader_while_the_logs_of_many_other_groups_are_still_opening() {
    let mut cluster = TestCluster::with_stream(json!({}));
    let (leader, slow) = (cluster.leader("S"), cluster.follower("S"));
    cluster.saturated = Some(slow);
    let requests: Vec<_> = (0..CONSUMERS)
        .map(|number| {
            let config = json!({ "durable_name": format!("c{number}") });
            (
                format!("CONSUMER.CREATE.S.c{number}"),
                json!({ "stream_name": "S", "config": config }),
            )
        })
        .collect();
    cluster.call_at_once(&requests);
    cluster.kill(leader, false);
    for _ in 0..CONSUMERS / 2 {
        cluster.run_one_job(slow);
        cluster.run_for(Duration::from_millis(200));
    }
    assert!(cluster.elected("S").is_some(), "{}", cluster.log());
}

/// Regression test: the job that removed the log of the first membership found the log of the
/// second membership in its place.
#[test]
fn a_peer_can_be_removed_from_a_group_and_added_back_in_one_meta_entry() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.fill(0..3);
    let (follower, with) = (cluster.follower("S"), cluster.assignment("S"));
    let mut without = with.clone();
    without.group.peers.retain(|peer| *peer != cluster.cluster_of(follower).facts.own);
    let ops = [Op::UpdateStream(without), Op::UpdateStream(with)];
    cluster.forge("", EntryKind::Normal, ops.iter().map(|op| op.encode().into()).collect());
    cluster.converge();
    cluster.fill(3..4);
    assert_eq!((cluster.content("S").len(), cluster.stored_logs(follower).len()), (4, 1));
}

#[test]
#[ignore = "long"]
fn idle_groups_send_no_traffic_despite_waiting_pulls_and_monitoring() {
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

/// Guards against the bug in TiKV issue 16429.
#[test]
#[ignore = "long"]
fn a_quiescent_follower_with_the_most_up_to_date_log_is_elected() {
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
#[ignore = "long"]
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
