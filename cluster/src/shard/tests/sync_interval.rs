//! Replicated streams that acknowledge before they sync.

use super::script::{numbers, text};
use super::test_cluster::TestCluster;
use crate::shard::HealthCheck;
use jetstream_disk::{Disk, OpenMode};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

impl TestCluster {
    /// Makes the stores of `streams` on a server flush their buffers, and makes the server's
    /// operating system write the `chosen` files and directories back to the disk.
    pub(crate) fn write_back(
        &mut self,
        server: usize,
        streams: &[&str],
        mut chosen: impl FnMut(&str) -> bool,
    ) {
        let disk = self.disk(server).clone();
        self.drive_all(server, |shard, _, _| {
            for name in streams {
                let id = shard.engine().hosted("A", name);
                let stream = id.and_then(|id| shard.engine_mut().replica(id));
                if let Some(store) = stream.and_then(|it| it.store().free()) {
                    store.flush().expect("the disk works");
                }
            }
        });

        let mut is_chosen = |path: &Path| chosen(&path.to_string_lossy());
        let mut dirs = vec![PathBuf::from("/js")];
        while let Some(dir) = dirs.pop() {
            for entry in disk.list(&dir).expect("a directory") {
                let path = dir.join(entry.name);
                if entry.is_dir {
                    dirs.push(path);
                } else if is_chosen(&path) {
                    disk.open(&path, OpenMode::Read).and_then(|it| it.sync_data()).expect("a file");
                }
            }
            if is_chosen(&dir) {
                disk.sync_dir(&dir).expect("a directory");
            }
        }
    }
}

fn config(interval: &str) -> Value {
    json!({ "metadata": { "sync_interval": interval } })
}

fn with_consumer(interval: &str) -> TestCluster {
    let mut cluster = TestCluster::with_stream(config(interval));
    cluster.add_consumer(json!({}));
    // Let the logs write their marks, which they do after the elections.
    cluster.seconds(2);
    cluster.fill(0..1);
    cluster.consume("c", 1);
    cluster
}

/// The syncs of one server for a publish, and for its delivery and acknowledgement.
fn syncs_of_a_message(cluster: &mut TestCluster) -> [u64; 2] {
    let syncs = |cluster: &TestCluster| cluster.disk(0).sync_counts().files;
    let before = syncs(cluster);
    cluster.fill(1..2);
    let published = syncs(cluster);
    assert_eq!(cluster.consume("c", 1).len(), 1);
    [published - before, syncs(cluster) - published]
}

#[test]
#[ignore = "long"]
fn the_logs_of_a_stream_and_its_consumers_follow_its_sync_interval() {
    let mut cluster = with_consumer("2m");
    assert_eq!(syncs_of_a_message(&mut cluster), [0, 0]);
    assert_eq!(cluster.api(0, "STREAM.INFO.S", "")["guarantees"]["sync_interval"], "2m0s");
    cluster.edit("S", config("always"));
    cluster.seconds(2);
    assert!(syncs_of_a_message(&mut cluster).iter().all(|syncs| *syncs > 0));
    cluster.restart_all(true);
    assert_eq!(cluster.content("S").len(), 3);
}

#[test]
#[ignore = "long"]
fn a_member_starts_as_damaged_only_if_it_may_have_lost_entries() {
    for (seconds, is_clean, is_damaged) in [(0, false, true), (0, true, false), (21, false, false)]
    {
        let mut cluster = with_consumer("20s");
        cluster.seconds(seconds);
        if is_clean {
            cluster.stop(0)
        } else {
            cluster.kill(0, true)
        }
        cluster.cut_off(0, true);
        cluster.start(0);
        cluster.seconds(1);
        cluster.cut_off(0, false);
        cluster.wait_until("health", |cluster| cluster.health_problem(0).is_none());
        assert_eq!(cluster.log().contains("the log may lack confirmed entries"), is_damaged);
        assert_eq!(cluster.content("S").len(), 1);
    }
}

#[test]
#[ignore = "long"]
fn two_members_that_lost_entries_elect_no_leader_until_the_intact_member_returns() {
    let mut cluster = with_consumer("2m");
    cluster.fill(1..3);
    cluster.cut_off(2, true);
    for server in [0, 1] {
        cluster.kill(server, true);
    }
    [0, 1].into_iter().for_each(|server| cluster.start(server));
    cluster.seconds(30);
    assert!(cluster.raft_of(0, "S").is_some_and(|raft| raft.leader().is_none()));
    cluster.cut_off(2, false);
    cluster.wait_until("health", |cluster| (0..3).all(|it| cluster.health_problem(it).is_none()));
    assert_eq!(cluster.content("S").len(), 3);
}

#[test]
#[ignore = "long"]
fn after_a_total_power_loss_replicas_agree_and_keep_messages_older_than_the_interval() {
    let mut cluster = with_consumer("20s");
    cluster.seconds(21);
    cluster.fill(1..5);
    cluster.restart_all(true);
    cluster.wait_until("health", |cluster| (0..3).all(|it| cluster.health_problem(it).is_none()));
    cluster.fill(5..6);
    assert!(cluster.content("S").len() >= 2);
}

#[test]
#[ignore = "long"]
fn after_a_total_power_loss_a_leader_is_elected_soon_after_the_last_member_starts() {
    let mut cluster = with_consumer("2m");
    (0..3).for_each(|server| cluster.kill(server, true));
    [0, 1].into_iter().for_each(|server| cluster.start(server));
    cluster.seconds(2);
    cluster.start(2);
    let at = cluster.now;
    cluster.wait_until("health", |cluster| (0..3).all(|it| cluster.health_problem(it).is_none()));
    assert!(cluster.now.saturating_since(at).as_secs() < 8, "before the inquiries are repeated");
}

#[test]
#[ignore = "long"]
fn a_member_restarted_after_a_process_kill_loses_no_entries_and_counts_towards_the_quorum() {
    let mut cluster = with_consumer("2m");
    let (leader, away) = (cluster.leading("S"), cluster.followers("S")[0]);
    cluster.stop(away);
    cluster.fill(1..2);
    cluster.kill(leader, false);
    cluster.start(leader);
    cluster.leader_of("S");
    assert_eq!(cluster.send("s.a", "", "2")["seq"], 3);
}

#[test]
#[ignore = "long"]
fn consumer_ahead_of_its_stream_after_a_power_loss_gets_every_new_message() {
    for retention in ["limits", "workqueue"] {
        let mut stream = config("10m");
        stream["retention"] = json!(retention);
        let mut cluster = TestCluster::with_stream(stream);
        cluster.add_consumer(json!({}));
        (0..3).for_each(|server| cluster.write_back(server, &[], |_| true));
        (0..20).for_each(|n| cluster.fill(n..n + 1));
        assert_eq!(cluster.consume("c", 20).len(), 20);
        (0..3).for_each(|server| cluster.write_back(server, &[], |path| path.contains("/C-R")));
        cluster.restart_all(true);
        cluster.fill(20..25);
        assert_eq!(cluster.consume("c", 25), numbers(20..25), "{retention}");
    }
}

#[test]
#[ignore = "long"]
fn no_synced_key_is_lost_if_a_power_loss_leaves_stream_stores_ahead_of_their_raft_logs() {
    for ahead in [0..1, 1..2, 2..3, 0..3] {
        let mut stream = config("10m");
        stream["max_msgs_per_subject"] = json!(1);
        let mut cluster = TestCluster::with_stream(stream);
        let put_all = |cluster: &mut TestCluster, value| {
            (0..20).for_each(|key| drop(cluster.ask(0, &format!("s.{key}"), value)));
        };
        put_all(&mut cluster, "old");
        cluster.compact_logs();
        put_all(&mut cluster, "new");
        for server in ahead.clone() {
            cluster.write_back(server, &["S"], |path| path.contains("/streams/"));
        }

        // Restart twice, so that the second startup reads the files that the repair has written.
        for _ in 0..2 {
            cluster.restart_all(true);
            cluster.fill(0..1);
            assert_eq!(cluster.content("S").len(), 21, "{ahead:?}");
        }
    }
}

/// Returns servers that are starting after a power loss. 20 keys have new values that survived only
/// in the stores.
fn with_overwritten_keys() -> TestCluster {
    let mut stream = config("10m");
    stream["max_msgs_per_subject"] = json!(1);
    let mut cluster = TestCluster::with_stream(stream);
    (0..20).for_each(|key| drop(cluster.ask(0, &format!("s.{key}"), "old")));
    cluster.compact_logs();
    (0..20).for_each(|key| drop(cluster.ask(0, &format!("s.{key}"), "new")));
    for server in 0..3 {
        // Include the parent directories, or the power loss could remove the whole store.
        cluster.write_back(server, &["S"], |path| path == "/js" || path.starts_with("/js/A"));
        cluster.kill(server, true);
    }
    (0..3).for_each(|server| cluster.start(server));
    cluster
}

/// Returns whether a server has truncated its store, and has not fetched the new values again.
fn lacks_keys(cluster: &TestCluster, server: usize) -> bool {
    let engine = cluster.running(server).engine();
    let stream = engine.hosted("A", "S").and_then(|id| engine.stream(id));
    stream.is_some_and(|it| it.last_sequence().get() < 40)
}

#[test]
#[ignore = "long"]
fn a_second_crash_after_the_stores_were_truncated_loses_no_key() {
    for (rounds, power) in [(0, false), (0, true), (1, true), (2, true), (4, true), (8, true)] {
        let mut cluster = with_overwritten_keys();
        cluster.run_until(|cluster| (0..3).any(|server| lacks_keys(cluster, server)));
        (0..rounds).for_each(|_| _ = cluster.run_round());
        for server in 0..3 {
            cluster.write_back(server, &["S"], |path| path.contains("/S/msgs"));
        }
        cluster.restart_all(power);
        cluster.converge();
        assert_eq!(cluster.content("S"), ["new"; 20], "{rounds} {power}");
        cluster.seconds(2);
        let saved = Path::new("/js/A/streams/S/batches/tail");
        assert!((0..3).all(|server| !cluster.disk(server).exists(saved)));
    }
}

#[test]
#[ignore = "long"]
fn a_replica_is_not_healthy_before_it_has_recovered_from_a_power_loss() {
    let mut cluster = with_overwritten_keys();
    let is_healthy = |cluster: &TestCluster, server| {
        let (shard, mut check) = (cluster.running(server), HealthCheck::default());
        shard.check_assets(["A", "S", ""], &Default::default(), &mut check, cluster.true_now());
        assert!(!(check.problems.is_empty() && lacks_keys(cluster, server)));
        check.problems.is_empty()
    };
    cluster.run_until(|cluster| (0..3).any(|server| lacks_keys(cluster, server)));
    cluster.run_until(|cluster| (0..3).filter(|server| is_healthy(cluster, *server)).count() == 3);
}

#[test]
fn a_power_loss_on_one_of_two_replicas_causes_no_gap_in_stream_sequences() {
    let mut stream = config("2m");
    stream["num_replicas"] = json!(2);
    let mut cluster = TestCluster::with_stream(stream);
    cluster.fill(0..3);
    let leader = cluster.leading("S");
    cluster.kill(leader, true);
    cluster.start(leader);
    cluster.converge();
    assert_eq!(cluster.send("s.a", "", "3")["seq"], 4);
}

#[test]
fn unreplicated_consumer_keeps_confirmed_acks_after_a_kill() {
    let mut stream = config("2m");
    stream["num_replicas"] = json!(1);
    let mut cluster = TestCluster::with_stream(stream);
    cluster.add_consumer(json!({}));
    cluster.fill(0..2);
    let (server, inbox) = (cluster.leading("S"), cluster.subscribe(0, "confirmed"));
    for message in cluster.fetch("c", 2) {
        cluster.publish(0, &text(&message.reply), "confirmed", "", "+ACK");
        cluster.run_for(std::time::Duration::from_millis(5));
    }
    assert_eq!(cluster.take(inbox).len(), 2);
    cluster.kill(server, false);
    cluster.start(server);
    cluster.converge();
    assert_eq!(cluster.info_of("S.c")["ack_floor"]["stream_seq"], 2);
}
