use crate::shard::tests::repair::{at_rest, counts, damage, payloads};
use crate::shard::tests::test_cluster::{Profile, TestCluster};
use cluster_replication::settings::Settings;
use cluster_replication::write_budget::MAX_BYTES;
use serde_json::json;
use std::time::Duration;

const MESSAGE_BYTES: usize = 256 << 10;
const STREAMS: [&str; 3] = ["S", "T", "U"];

/// The messages that the second server has stored, and how many of them are not durable.
fn stored(cluster: &mut TestCluster) -> (u64, u64) {
    let (mut all, mut unsynced) = (0, 0);
    for name in STREAMS {
        cluster.inside(1, name, |_, cx| {
            let id = cx.engine.hosted("A", name).filter(|id| cx.engine.can_apply(*id));
            if let Some(stream) = id.and_then(|id| cx.engine.replica(id)) {
                all += stream.last_sequence().get();
                unsynced += stream.last_sequence().get()
                    - stream.store().with(|it| it.durable_sequence()).get();
            }
        });
    }
    (all, unsynced)
}

/// Returns a cluster in which the second server catches up `streams` while its disk hangs. The
/// messages compress to a tiny size on the route.
fn with_hung_refills(streams: &[&str]) -> TestCluster {
    let profiles = vec![Profile { shards: 2, ..Profile::default() }; 2];
    let mut cluster = TestCluster::of(profiles, Settings::default(), 0);
    let body = "x".repeat(MESSAGE_BYTES);
    for &name in streams {
        let placement = json!({ "tags": ["s0"] });
        cluster.add_stream(json!({ "name": name, "num_replicas": 1, "placement": placement }));
        cluster.send_all(&[(name, "", body.as_str()); 40]);
        cluster.update(name, json!({ "placement": null }));
    }
    cluster.mute(&["$JSC.SYNC."]);
    for &name in streams {
        cluster.update(name, json!({ "num_replicas": 2 }));
    }
    cluster.seconds(2);

    let until = cluster.now.saturating_add(Duration::from_secs(5));
    cluster.transit().hung_until.insert(1, until);
    cluster.mute(&[]);
    cluster.seconds(4);
    cluster
}

#[test]
#[ignore = "long"]
fn store_with_a_hung_sync_leaves_half_of_the_write_budget_free() {
    let mut cluster = with_hung_refills(&["S"]);
    let budget = cluster.inside(1, "S", |_, cx| cx.facts.shared.write_budget.clone());
    assert!(budget.reserve(MAX_BYTES / 2).is_granted(), "{} are reserved", budget.demand());

    cluster.converge();
    assert_eq!(stored(&mut cluster), (40, 0));
}

/// Regression test: a catch-up synced only at its end.
#[test]
#[ignore = "long"]
fn replica_rebuild_leaves_at_most_16_mib_unsynced() {
    let mut cluster = with_hung_refills(&STREAMS);
    let (_, unsynced) = stored(&mut cluster);
    let bytes = unsynced * MESSAGE_BYTES as u64;
    assert!((4 << 20..=16 << 20).contains(&bytes), "{bytes} bytes are unsynced");

    cluster.converge();
    assert_eq!(stored(&mut cluster), (120, 0));
}

/// Regression test: a sync of the journal released the budget, while the blocks waited for a
/// checkpoint.
#[test]
fn small_replica_rebuild_syncs_its_block_instead_of_relying_on_the_journal() {
    let mut cluster = TestCluster::new(2);
    cluster.add_stream(json!({ "num_replicas": 1 }));
    cluster.send("s.a", "", &"x".repeat(100_000));
    let other = 1 - cluster.leading("S");
    let disk = cluster.synced_disk(other).clone();
    let before = disk.unsynced_bytes();

    cluster.edit("S", json!({ "num_replicas": 2 }));
    assert_eq!(cluster.content("S").len(), 1);
    let unsynced = disk.unsynced_bytes().saturating_sub(before);
    assert!(unsynced < 80_000, "{unsynced} bytes are unsynced");
}

/// Regression test: logs were not counted, and stores were counted only after they had written.
#[test]
#[ignore = "long"]
fn log_and_store_catch_ups_wait_for_the_write_budget() {
    for is_in_log in [true, false] {
        let mut cluster = TestCluster::with_stream(json!({}));
        let follower = cluster.followers("S")[0];
        cluster.take_down(follower);
        // Entries of this size are not compressed.
        cluster.send_all(&[("s.a", "", "x".repeat(8_000).as_str()); 100]);
        if !is_in_log {
            cluster.discard_log(Some("S"));
        }

        cluster.mute(&["$NRG.CR."]);
        cluster.start(follower);
        let budget = cluster.inside(follower, "S", |_, cx| cx.facts.shared.write_budget.clone());
        let others = budget.reserve(MAX_BYTES - 4_000);
        cluster.mute(&[]);
        cluster.seconds(8);
        assert!(budget.demand() > MAX_BYTES, "nothing waits; in the log: {is_in_log}");
        let engine = cluster.running(follower).engine();
        let stream = engine.hosted("A", "S").and_then(|id| engine.stream(id));
        assert!(stream.expect("a replica").last_sequence().is_zero());
        assert!(cluster.log_bytes(follower) < 400_000, "in the log: {is_in_log}");

        drop(others);
        cluster.converge();
        assert_eq!(cluster.content("S").len(), 100);
    }
}

#[test]
#[ignore = "long"]
fn repair_of_a_damaged_message_waits_for_the_write_budget() {
    let mut cluster = at_rest(json!({}));
    let leader = cluster.leader_of("S");
    let others =
        cluster.inside(leader, "S", |_, cx| cx.facts.shared.write_budget.reserve(MAX_BYTES));
    damage(&cluster, leader, 7);
    cluster.ask(leader, "$JS.API.STREAM.MSG.GET.S", r#"{"seq":8}"#);
    cluster.seconds(8);
    assert_eq!(counts(&mut cluster)[leader], (0, 0));

    drop(others);
    assert_eq!(cluster.content("S"), payloads());
    assert_eq!(counts(&mut cluster)[leader], (1, 0));
}

/// Regression test: messages that arrived through the log stayed unsynced in the store and,
/// with a sync interval, also in the log.
#[test]
#[ignore = "long"]
fn replica_rebuild_from_the_log_leaves_at_most_16_mib_unsynced() {
    let mut cluster = TestCluster::with_stream(json!({ "metadata": { "sync_interval": "2m" } }));
    let follower = cluster.followers("S")[0];
    cluster.stop(follower);
    // Entries of this size are not compressed.
    let body = "x".repeat(8_000);
    for _ in 0..24 {
        cluster.send_all(&[("s.a", "", body.as_str()); 100]);
    }

    let disk = cluster.disk(follower).clone();
    let before = disk.bytes_written();
    cluster.start(follower);
    cluster.run_until(|_| {
        assert!(disk.unsynced_bytes() <= 16 << 20, "{} are unsynced", disk.unsynced_bytes());
        disk.bytes_written() - before > 36 << 20
    });
    cluster.converge();
    assert!(disk.unsynced_bytes() <= 4 << 20, "{} stay unsynced", disk.unsynced_bytes());
}
