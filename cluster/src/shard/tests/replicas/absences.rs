use crate::shard::tests::lost_peers::{reports, stored_on};
use crate::shard::tests::repair::counts;
use crate::shard::tests::script::merged;
use crate::shard::tests::test_cluster::{Profile, TestCluster};
use cluster_replication::settings::Settings;
use jetstream_api::problem::Kind;
use jetstream_disk::{Disk, OpenMode};
use serde_json::{Value, json};
use std::path::Path;

const BLOCKS: &str = "/js/A/streams/S/msgs";
const DAMAGED: &str = "is damaged on this server";

fn bucket() -> Value {
    json!({ "max_msgs_per_subject": 1 })
}

fn put(cluster: &mut TestCluster, keys: impl Iterator<Item = usize>) {
    let (subjects, body): (Vec<_>, _) =
        (keys.map(|key| format!("s.{key}")).collect(), "x".repeat(1_000));
    let messages: Vec<_> = subjects.iter().map(|it| (it.as_str(), "", body.as_str())).collect();
    assert_eq!(cluster.send_all(&messages).len(), messages.len(), "{}", cluster.log());
}

/// Adds a stream with 90 keys in three blocks. Only the last ten puts are in the log, and these
/// puts repeat keys of the first block.
fn fill(cluster: &mut TestCluster, config: Value) {
    cluster.add_stream(merged(json!({ "max_bytes": 120_000 }), config));
    put(cluster, 0..90);
    cluster.discard_log(Some("S"));
    put(cluster, 5..15);
}

fn filled(config: Value) -> TestCluster {
    let mut cluster = TestCluster::new(3);
    fill(&mut cluster, config);
    cluster
}

fn kill(cluster: &mut TestCluster, server: usize) {
    cluster.synced_disk(server);
    cluster.kill(server, false);
}

/// Removes a block from a stopped server, together with the index that would reveal the loss.
fn lose_block(cluster: &TestCluster, server: usize, number: usize, keeps_file: bool) {
    let (disk, block) = (cluster.disk(server), format!("{BLOCKS}/{number}.blk"));
    disk.remove_file(Path::new(&block)).expect("a block");
    if keeps_file {
        disk.open(Path::new(&block), OpenMode::Create).expect("an empty file");
    }
    for name in ["index.db".to_owned(), format!("{number}.summary.fss")] {
        disk.remove_file(&Path::new(BLOCKS).join(name)).ok();
    }
}

/// Regression test: the follower was healthy without the messages, and when it became the
/// leader it removed them from the other replicas.
#[test]
#[ignore = "long"]
fn a_follower_fetches_a_block_that_has_vanished() {
    for (config, messages) in [(json!({}), 100), (bucket(), 90)] {
        for (block, keeps_file) in [(1, false), (2, false), (2, true)] {
            let mut cluster = filled(config.clone());
            let follower = cluster.follower("S");
            kill(&mut cluster, follower);
            lose_block(&cluster, follower, block, keeps_file);
            cluster.start(follower);
            cluster.converge();
            assert_eq!(cluster.content("S").len(), messages, "{config}, block {block}");
            assert!(counts(&mut cluster)[follower].0 >= 20, "{}", cluster.log());
        }
    }
}

#[test]
#[ignore = "long"]
fn missing_block_on_one_replica_is_not_propagated_to_the_other_replicas() {
    for damaged in 0..2 {
        let mut cluster = filled(bucket());
        (0..3).for_each(|server| kill(&mut cluster, server));
        lose_block(&cluster, damaged, 2, false);
        cluster.wipe(2);
        (0..3).for_each(|server| cluster.start(server));
        cluster.converge();
        assert_eq!(cluster.content("S").len(), 90, "{}", cluster.log());
    }
}

#[test]
#[ignore = "long"]
fn a_block_that_has_vanished_everywhere_is_reported() {
    for is_idle_bucket in [false, true] {
        let mut cluster = filled(if is_idle_bucket { bucket() } else { json!({}) });
        if is_idle_bucket {
            cluster.compact_logs();
        }
        for server in 0..3 {
            kill(&mut cluster, server);
            lose_block(&cluster, server, 2, false);
        }
        (0..3).for_each(|server| cluster.start(server));
        cluster.converge();
        assert!(reports(&mut cluster, Kind::MessagesLost), "{}", cluster.log());
        assert_eq!(cluster.send("s.a", "", "next")["seq"], 101);
        assert!(cluster.content("S").len() < 80);
    }
}

#[test]
#[ignore = "long"]
fn a_leader_with_a_missing_block_answers_no_request_until_it_knows_what_was_lost() {
    let mut cluster = filled(json!({}));
    for server in 0..3 {
        kill(&mut cluster, server);
        lose_block(&cluster, server, 2, false);
    }
    cluster.mute(&["$JSC.HELD."]);
    (0..3).for_each(|server| cluster.start(server));
    cluster.run_until(|cluster| cluster.elected("S").is_some());
    let leader = cluster.elected("S").expect("a leader");
    let replies = cluster.subscribe(leader, "reply");
    for (call, request) in [
        ("SNAPSHOT", json!({ "deliver_subject": "backup", "no_consumers": true })),
        ("MSG.GET", json!({ "seq": 1 })),
        ("PURGE", json!({ "keep": 99 })),
        ("INFO", json!({})),
    ] {
        let subject = format!("$JS.API.STREAM.{call}.S");
        cluster.publish(leader, &subject, "reply", "", &request.to_string());
    }
    cluster.seconds(1);
    assert_eq!(cluster.take_json(replies), Vec::<serde_json::Value>::new());
}

#[test]
fn a_follower_of_go_servers_fetches_a_block_that_has_vanished() {
    let profile = |n: usize| Profile { is_like_go: n > 0, ..Profile::default() };
    let mut cluster = TestCluster::of((0..3).map(profile).collect(), Settings::default(), 0);
    fill(&mut cluster, json!({}));
    kill(&mut cluster, 0);
    lose_block(&cluster, 0, 2, false);
    cluster.leader_of("S");
    cluster.start(0);
    cluster.converge();
    assert_eq!(cluster.content("S").len(), 100);
}

#[test]
#[ignore = "long"]
fn replaced_keys_are_not_reported_as_damage_after_all_servers_crash() {
    let mut cluster = filled(bucket());
    (0..3).for_each(|server| kill(&mut cluster, server));
    (0..2).for_each(|server| cluster.start(server));
    cluster.leader_of("S");
    put(&mut cluster, 0..1);
    cluster.start(2);
    cluster.converge();
    assert_eq!(cluster.content("S").len(), 90);
    assert!(!cluster.log().contains(DAMAGED), "{}", cluster.log());
}

/// Regression test: the replica mistook the keys that its leader had replaced meanwhile for
/// corruption.
#[test]
#[ignore = "long"]
fn a_restart_during_the_rebuild_of_a_busy_bucket_is_not_reported_as_damage() {
    let settings = Settings { max_catch_up_rate: 10_000, ..Settings::default() };
    let mut cluster = TestCluster::with(3, settings, 0);
    fill(&mut cluster, bucket());
    let follower = cluster.follower("S");
    cluster.stop(follower);
    cluster.wipe(follower);
    cluster.start(follower);
    cluster.wait_until("a gap", |cluster| stored_on(cluster, follower) > 20);
    assert!(stored_on(&cluster, follower) < 80);

    cluster.stop(follower);
    cluster.start(follower);
    cluster.converge();
    assert_eq!(cluster.content("S").len(), 90);
    assert!(!cluster.log().contains(DAMAGED), "{}", cluster.log());
}
