use crate::shard::tests::script::{error_code, header, text};
use crate::shard::tests::test_cluster::{Profile, TestCluster};
use cluster_replication::settings::Settings;
use jetstream::shard::{NoRequester, Target};
use jetstream_api::message::Incoming;
use serde_json::json;
use std::time::Duration;

#[test]
#[ignore = "long"]
fn a_step_down_waits_until_all_servers_answer_its_drain_probe_or_a_timeout_passes() {
    for (muted, waits) in
        [(&[][..], false), (&[cluster_replication::work::drains::PREFIX][..], true)]
    {
        let mut cluster = TestCluster::with_stream(json!({}));
        let leader = cluster.leader_of("S");
        // The group becomes quiescent.
        cluster.seconds(10);
        cluster.mute(muted);
        cluster.publish(0, "$JS.API.STREAM.LEADER.STEPDOWN.S", "nobody", "", "");
        for still_leads in [waits, false] {
            // The leader waits a second for its successor's answer.
            cluster.run_for(Duration::from_millis(1_200));
            assert_eq!(cluster.leader_of("S") == leader, still_leads, "{muted:?}");
        }
    }
}

#[test]
#[ignore = "long"]
fn late_publish_is_refused_after_a_transfer_unless_the_new_leader_also_received_it() {
    assert_eq!(replies_to_late_publish(&[]), [0; 0]);
    assert_eq!(replies_to_late_publish(&[0, 1, 2]), [10008]);
}

/// Returns the error codes that a former leader sends for a publish that it did not read before
/// stepping down.
fn replies_to_late_publish(go_servers: &[usize]) -> Vec<u64> {
    let profile =
        |server| Profile { is_like_go: go_servers.contains(&server), ..Profile::default() };
    let mut cluster = TestCluster::of((0..3).map(profile).collect(), Settings::default(), 0);
    cluster.add_stream(json!({}));
    let leader = cluster.leader_of("S");
    let acks = cluster.subscribe(leader, "acks");
    cluster.step_down("S");
    cluster.drive_all(leader, |shard, now, out| {
        let Some(stream) = shard.engine().hosted("A", "S") else { return };
        let message =
            Incoming { subject: "s.a".into(), reply: "acks".into(), ..Incoming::default() };
        shard.received(Target::Publish(stream), "A", message, &NoRequester, now, out);
    });
    cluster.seconds(1);
    cluster.take_json(acks).iter().map(error_code).collect()
}

#[test]
fn leader_stores_all_accepted_publishes_before_stepping_down() {
    let mut cluster = TestCluster::with_stream(json!({}));
    let leader = cluster.leader_of("S");
    cluster.transit().delay = Duration::from_millis(4);
    let acks = cluster.subscribe(leader, "acks");
    for last in 0..10 {
        let expects = header(&format!("Nats-Expected-Last-Subject-Sequence: {last}"));
        cluster.publish(leader, "s.a", "acks", &expects, "");
    }
    cluster.step_down("S");

    let acks: Vec<_> = cluster.take(acks).iter().map(|it| text(&it.payload)).collect();
    assert_eq!(acks.iter().filter(|it| !it.contains("error")).count(), 10, "{acks:?}");
    assert_ne!(cluster.leader_of("S"), leader);
}
