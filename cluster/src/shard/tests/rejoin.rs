//! Servers that rejoin the cluster after they have missed changes or lost data.

use super::inspection::LOGS;
use super::script::{SECOND, numbers, text};
use super::test_cluster::TestCluster;
use cluster_raft::types::EntryKind;
use jetstream_disk::remove_dir_if_exists;
use serde_json::json;
use std::path::Path;
use std::time::Duration;

pub(crate) fn remove(cluster: &TestCluster, server: usize, dir: &str) {
    assert!(cluster.disk(server).exists(Path::new(dir)), "{dir}");
    remove_dir_if_exists(cluster.disk(server), Path::new(dir)).expect("removed");
}

#[test]
#[ignore = "long"]
fn a_stream_survives_a_power_loss_right_after_its_creation() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.restart_all(true);
    cluster.fill(0..1);
    assert_eq!(cluster.content("S"), ["0"]);
}

#[test]
#[ignore = "long"]
fn creating_a_stream_again_while_its_only_server_is_away_keeps_its_messages() {
    let mut cluster = TestCluster::with_stream(json!({ "num_replicas": 1 }));
    cluster.fill(0..10);
    let host = cluster.leading("S");
    cluster.hand_over("", (host + 1) % 3);
    cluster.stop(host);
    let config = cluster.edited("S", json!({})).to_string();
    assert_eq!(cluster.ask(cluster.any(), "$JS.API.STREAM.CREATE.S", &config), None);
    cluster.outdate_log("");
    cluster.start(host);
    cluster.converge();
    assert_eq!(cluster.content("S"), numbers(0..10));
}

#[test]
#[ignore = "long"]
fn a_server_that_cannot_write_keeps_its_term_vote_and_logs() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.fill(0..3);
    let (server, vote) = (cluster.followers("S")[0], format!("{LOGS}/_meta_/tav.idx"));
    let logs = cluster.stored_logs(server);
    cluster.disk(server).set_read_only(true);
    cluster.begin_edit(json!({ "description": "updated" }));
    cluster.fill(3..6);
    cluster.seconds(15);
    assert!(cluster.health_problem(server).is_some());
    cluster.disk(server).set_read_only(false);
    cluster.stop(server);
    assert!(cluster.disk(server).exists(Path::new(&vote)) && cluster.stored_logs(server) == logs);
    cluster.start(server);
    cluster.converge();
    assert_eq!(cluster.content("S"), numbers(0..6));
}

#[test]
#[ignore = "long"]
fn a_replica_that_cannot_apply_an_update_keeps_its_log_and_messages() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.fill(0..10);
    let (logs, good) = (
        cluster.stored_logs(0),
        cluster.meta_of(0).facts.assignments.stream("A", "S").expect("a stream").assignment.clone(),
    );
    let mut bad = good.with_group(good.group.clone());
    let storage = jetstream_api::config::StorageType::Memory;
    bad.stream =
        crate::meta::assignment::ProposedConfig::new(jetstream_api::config::StreamConfig {
            storage,
            ..bad.stream.config
        });
    for assignment in [bad, good.with_group(good.group.clone())] {
        cluster.forge(
            "",
            EntryKind::Normal,
            vec![crate::meta::op::Op::UpdateStream(assignment).encode().into()],
        );
        cluster.seconds(2);
        assert!((0..3).all(|server| cluster.stored_logs(server) == logs));
    }
    cluster.converge();
    cluster.fill(10..11);
    cluster.restart_all(true);
    assert_eq!(cluster.content("S"), numbers(0..11));
}

#[test]
#[ignore = "long"]
fn an_emptied_interest_stream_keeps_its_sequences_when_disks_and_stores_are_lost() {
    let mut cluster = TestCluster::with_stream(json!({ "retention": "interest" }));
    cluster.api(0, "STREAM.PURGE.S", r#"{"seq":100000000}"#);
    cluster.add_consumer(json!({}));
    cluster.fill(0..20);
    assert_eq!(cluster.consume("c", 10), numbers(0..10));
    cluster.stop(1);
    cluster.seconds(2);
    assert_eq!(cluster.consume("c", 10), numbers(10..20));
    remove(&cluster, 1, "/js/A/streams/S/msgs");
    cluster.start(1);
    assert_eq!(cluster.extent("S"), [0, 100_000_020, 100_000_019]);
    for server in 0..3 {
        cluster.wipe(server);
        cluster.start(server);
        cluster.converge();
        assert_eq!(cluster.extent("S"), [0, 100_000_020, 100_000_019]);
    }
}

/// Returns a cluster and a follower that has received its leader's snapshot, but none of the ten
/// messages that the snapshot covers.
pub(crate) fn catching_up() -> (TestCluster, usize) {
    let mut cluster = TestCluster::with_stream(json!({}));
    let away = cluster.followers("S")[0];
    cluster.stop(away);
    cluster.fill(0..10);
    cluster.outdate_log("S");
    cluster.mute(&["$JSC.SYNC."]);
    cluster.start(away);
    cluster.wait_until("a catch-up", |cluster| {
        cluster.health_problem(away).is_some_and(|why| why.contains("stream catching up"))
    });
    (cluster, away)
}

#[test]
#[ignore = "long"]
fn a_replica_that_lacks_messages_does_not_serve_as_leader() {
    let (mut cluster, away) = catching_up();
    let request = json!({ "placement": { "preferred": format!("s{away}") } }).to_string();
    cluster.api(0, "STREAM.LEADER.STEPDOWN.S", &request);
    cluster.seconds(15);
    assert_ne!(cluster.leading("S"), away);
    cluster.fill(10..11);
    cluster.mute(&[]);
    assert_eq!(cluster.content("S"), numbers(0..11));
}

/// Two servers are left. One is out of date, and the other has lost its store but keeps its logs.
#[test]
#[ignore = "long"]
fn an_outdated_replica_never_wins_an_election_against_a_replica_that_has_the_log() {
    let mut cluster = TestCluster::with_stream(json!({}));
    cluster.add_consumer(json!({}));
    cluster.fill(0..1);
    assert_eq!(cluster.consume("c", 1), ["0"]);
    cluster.kill(0, false);
    cluster.seconds(3);
    cluster.fill(1..3);
    assert_eq!(cluster.consume("c", 1), ["1"]);
    (1..3).for_each(|server| cluster.kill(server, false));
    remove(&cluster, 1, "/js/A/streams/S/msgs");
    (0..2).for_each(|server| cluster.start(server));
    cluster.converge();
    assert_eq!(cluster.consume("c", 3), ["2"]);
    cluster.start(2);
    assert_eq!(cluster.content("S"), numbers(0..3));
}

#[test]
#[ignore = "long"]
fn clean_stop_under_load_snapshots_only_applied_entries() {
    let mut cluster = TestCluster::with_stream(json!({ "retention": "workqueue" }));
    cluster.add_consumer(json!({ "ack_wait": 5 * SECOND }));
    cluster.transit().delay = Duration::from_millis(6);
    for (round, server) in [0, 1, 2, 0, 1, 2].into_iter().enumerate() {
        cluster.converge();
        cluster.fill(round * 2..round * 2 + 2);
        for message in cluster.fetch("c", 2) {
            cluster.publish(server, &text(&message.reply), "", "", "+ACK");
        }
        cluster.run_for(Duration::from_millis(1 + 2 * round as u64));
        cluster.stop(server);
        cluster.start(server);
    }
    cluster.converge();
    cluster.seconds(6);
    cluster.consume("c", 20);
    assert_eq!(cluster.extent("S"), [0, 13, 12]);
}

#[test]
fn the_meta_log_is_replaced_by_a_snapshot_soon_after_each_change() {
    let mut cluster = TestCluster::new(3);
    for n in 0..3 {
        cluster.add_stream(json!({ "name": format!("T{n}"), "num_replicas": 1 }));
        let pending = |cluster: &TestCluster, server: usize| {
            json!(cluster.meta_shard(server).meta_report(cluster.true_now()))["snapshot"]["pending_entries"]
                .as_u64()
        };
        assert!(pending(&cluster, 0) > Some(0));
        cluster.seconds(4);
        assert!((0..3).all(|server| pending(&cluster, server) == Some(0)));
    }
}

#[test]
#[ignore = "long"]
fn new_kv_watchers_get_their_initial_values_while_a_server_is_down() {
    let mut cluster = TestCluster::with_stream(json!({ "max_msgs_per_subject": 1 }));
    cluster.fill(0..2);
    cluster.stop(2);
    cluster.seconds(15);
    let inbox = cluster.subscribe(0, "watch.*");
    for n in 0..20 {
        cluster.add_consumer(json!({
            "name": format!("w{n}"), "deliver_subject": format!("watch.{n}"), "ack_policy": "none",
            "deliver_policy": "last_per_subject", "filter_subject": "s.a", "num_replicas": 1, "mem_storage": true,
        }));
    }
    assert_eq!(cluster.take(inbox).iter().filter(|message| message.payload == "1").count(), 20);
}
