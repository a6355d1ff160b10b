//! Clusters whose disks fill up.

use super::script::error_code;
use super::test_cluster::TestCluster;
use cluster_replication::settings::Settings;
use jetstream::shard::Inspection;
use jetstream_api::problem::Kind;
use jetstream_util::random::Random;
use serde_json::json;
use std::time::Duration;

const STORE_FAILED: u64 = 10077;

fn with_reserve() -> TestCluster {
    let mut cluster =
        TestCluster::with(3, Settings { disk_reserve_bytes: 400_000, ..Settings::default() }, 0);
    (0..3).for_each(|server| cluster.disk(server).set_reports_room(true));
    // The disks allocate space only from this point on.
    cluster.restart_all(false);
    cluster.add_stream(json!({}));
    cluster.add_consumer(json!({}));
    cluster
}

fn leave_free(cluster: &TestCluster, server: usize, bytes: u64) {
    let disk = cluster.synced_disk(server);
    disk.set_capacity(Some(disk.used() + bytes));
}

/// Publishes a message of 50 kB each second; returns how many were acknowledged.
fn publish(cluster: &mut TestCluster, subject: &str, count: usize) -> usize {
    let acks = (0..count).flat_map(|_| cluster.send_all(&[(subject, "", &"x".repeat(50_000))]));
    acks.filter(|ack| error_code(ack) == 0).count()
}

/// Regression test: no log could accept an entry, so there was no leader, and no way to free space.
#[test]
#[ignore = "long"]
fn a_stream_is_read_and_purged_when_a_majority_of_disks_is_full() {
    let cases = [[0, 0, 0], [900_000; 3], [90_000_000, 200_000, 1_500_000]];
    for (free, restarts) in cases.into_iter().flat_map(|free| [(free, false), (free, true)]) {
        let mut cluster = with_reserve();
        cluster.hand_over("S", 0);
        let mut stored = publish(&mut cluster, "s.a", 20);
        (0..3).for_each(|server| leave_free(&cluster, server, free[server]));
        stored += publish(&mut cluster, "s.a", 30);
        if restarts {
            cluster.restart_all(false);
        }
        assert_eq!(error_code(&cluster.send("s.a", "", "more")), STORE_FAILED, "{free:?}");
        cluster.api(0, "STREAM.MSG.GET.S", &json!({ "seq": stored }).to_string());
        cluster.seconds(15);
        assert_eq!(
            cluster.consume("c", 100).get(..stored).map(<[_]>::len),
            Some(stored),
            "{free:?}"
        );
        cluster.api(0, "STREAM.PURGE.S", "");
        cluster.seconds(10);
        assert_eq!(publish(&mut cluster, "s.a", 2), 2, "{free:?}\n{}", cluster.log());
    }
}

/// Whether a server reports that `S` lacks space.
fn reports_stream(cluster: &mut TestCluster, server: usize) -> bool {
    let mut inspection = Inspection::default();
    cluster.drive_all(server, |shard, now, _| shard.inspect(&mut inspection, now));
    let (findings, _) = inspection.finish();
    findings.iter().any(|it| it.kind == Kind::DiskFull && it.place.stream == "S")
}

/// Regression test: a leader that had stepped down logged the end of the problem while the stream
/// still refused messages.
#[test]
fn every_replica_with_a_full_disk_reports_a_problem_until_a_majority_has_space_again() {
    let mut cluster = with_reserve();
    (0..3).for_each(|server| leave_free(&cluster, server, 0));
    cluster.seconds(5);
    assert_eq!([0, 1, 2].map(|server| reports_stream(&mut cluster, server)), [true; 3]);

    // With room on a majority, the stream takes messages again.
    (0..2).for_each(|server| cluster.disk(server).set_capacity(None));
    cluster.seconds(10);
    assert_eq!([0, 1, 2].map(|server| reports_stream(&mut cluster, server)), [false; 3]);
}

#[test]
#[ignore = "long"]
fn unreplicated_streams_do_not_use_the_disk_reserve() {
    let mut cluster = with_reserve();
    cluster.add_stream(json!({ "name": "ONE", "num_replicas": 1 }));
    cluster.add_stream(json!({ "name": "MEMORY", "storage": "memory" }));
    (0..3).for_each(|server| cluster.disk(server).fill_up());
    cluster.seconds(2);
    assert_eq!((publish(&mut cluster, "ONE", 3), publish(&mut cluster, "MEMORY", 3)), (0, 3));
    cluster.api(0, "STREAM.DELETE.S", "");
    (0..3).for_each(|server| cluster.disk(server).set_capacity(None));
    cluster.seconds(2);
    assert_eq!(publish(&mut cluster, "ONE", 3), 3);
}

#[test]
#[ignore = "long"]
fn mirrors_and_sources_later_copy_the_messages_that_they_refused_on_full_disks() {
    for replicas in [1, 3] {
        let mut cluster = with_reserve();
        cluster.add_stream(json!({ "name": "O", "storage": "memory", "subjects": ["o.*"] }));
        let origin = json!({ "name": "O", "filter_subject": "o.a" });
        cluster.add_stream(json!({ "name": "M", "mirror": origin, "num_replicas": replicas }));
        cluster.add_stream(json!({ "name": "C", "sources": [origin], "num_replicas": replicas }));
        cluster.seconds(3);
        (0..3).for_each(|server| cluster.disk(server).fill_up());
        cluster.seconds(2);
        cluster.send_all(&[("o.a", "", "1"), ("o.b", "", "2"), ("o.a", "", "3")]);
        (0..3).for_each(|server| cluster.disk(server).set_capacity(None));
        cluster.seconds(60);
        for replica in ["M", "C"] {
            assert_eq!(
                cluster.info(replica)["state"]["messages"],
                2,
                "{replica}, {replicas} replicas"
            );
        }
    }
}

/// Regression test: every retry logged that the replica had recovered, and then that it had failed.
#[test]
#[ignore = "long"]
fn a_disk_that_stays_full_is_not_reported_at_every_retry() {
    // The three amounts of free space are: too little for anything, enough to open the log, and
    // enough for the log entry but not for the stored message.
    for free in [0, 20_000, 80_000] {
        let mut cluster = TestCluster::with_stream(json!({}));
        let full = cluster.follower("S");
        cluster.disk(full).set_reports_room(true);
        leave_free(&cluster, full, free);
        publish(&mut cluster, "s.a", 1);
        cluster.seconds(10);
        let before = cluster.log().len();
        cluster.seconds(30);
        let log = cluster.log();
        let reports = log[before..].trim().lines();
        assert!(reports.count() <= 3, "{free}: {}", &log[before..]);
        cluster.disk(full).set_capacity(None);
        assert_eq!(cluster.content("S").len(), 1);
    }
}

#[test]
#[ignore = "long"]
fn a_stream_that_is_scaled_up_on_a_full_disk_gets_its_replicas_when_there_is_room() {
    for free in [0, 4_000, 20_000] {
        let mut cluster = TestCluster::with_stream(json!({ "num_replicas": 1 }));
        let full = cluster.leading("S");
        cluster.fill(0..1);
        leave_free(&cluster, full, free);
        publish(&mut cluster, "s.a", 1);
        cluster.begin_edit(json!({ "num_replicas": 3 }));
        cluster.seconds(5);
        cluster.disk(full).set_capacity(None);
        cluster.converge();
        cluster.fill(1..2);
        // The message that did not fit may have been written since.
        assert!(cluster.peers("S").len() == 3 && cluster.content("S").len() >= 2, "{free}");
    }
}

/// Regression test: the server stayed broken, and no health probe caused a restart.
#[test]
#[ignore = "long"]
fn a_server_whose_disk_failed_temporarily_reports_that_it_needs_a_restart() {
    let mut cluster = with_reserve();
    let needs_restart = |cluster: &TestCluster| {
        [0, 1, 2].map(|server| cluster.shards(server).iter().any(|shard| shard.needs_restart()))
    };
    cluster.hand_over("S", 0);
    cluster.disk(1).set_fault(cluster.disk(1).calls(), jetstream_disk::Fault::FailFromNow);
    assert_eq!(publish(&mut cluster, "s.a", 3), 3);
    cluster.disk(1).clear_faults();
    assert_eq!(needs_restart(&cluster), [false, true, false]);

    cluster.restart_all(false);
    assert_eq!(publish(&mut cluster, "s.a", 1), 1);
    assert_eq!(needs_restart(&cluster), [false; 3]);
}

/// Regression test: the server had the fewest streams, so it was chosen again and again.
#[test]
#[ignore = "long"]
fn new_streams_avoid_a_server_that_cannot_write() {
    for fault in ["full", "failed", "no directories"] {
        let mut cluster = with_reserve();
        cluster.make_meta_leader(0);
        let disk = cluster.disk(1);
        match fault {
            "full" => disk.fill_up(),
            "failed" => disk.set_fault(disk.calls(), jetstream_disk::Fault::FailFromNow),
            _ => disk.deny("/js/A/streams/FIRST/msgs"),
        }
        // A server may learn of its fault only from a write.
        let first = json!({ "name": "FIRST", "placement": { "tags": ["s1"] } });
        cluster.ask(0, "$JS.API.STREAM.CREATE.FIRST", &first.to_string());
        cluster.seconds(1);

        for name in ["T", "U", "V", "W", "X", "Y"] {
            cluster.api(0, &format!("STREAM.CREATE.{name}"), &json!({ "name": name }).to_string());
            assert_ne!(cluster.leading(name), 1, "{fault}");
        }
    }
}

/// Returns three servers whose disks have `bytes` bytes, with the reserve that a real server would
/// choose.
fn with_small_disks(bytes: u64) -> TestCluster {
    let settings = Settings { disk_reserve_bytes: bytes / 16, ..Settings::default() };
    let mut cluster = TestCluster::with(3, settings, 0);
    for server in 0..3 {
        cluster.disk(server).set_reports_room(true);
        cluster.disk(server).set_capacity(Some(bytes));
    }
    cluster.restart_all(false);
    cluster
}

/// Publishes incompressible messages of 16 KiB at 4 MiB a second. Asserts that all are stored.
fn publish_mebibytes(cluster: &mut TestCluster, subject: &str, mebibytes: usize) {
    let mut random = Random::new(1);
    let acks = cluster.subscribe(0, "ack");
    for number in 0..mebibytes * 64 {
        let payload: Vec<u8> = (0..2_048).flat_map(|_| random.next().to_le_bytes()).collect();
        cluster.publish_bytes(0, subject, "ack", payload.into());
        cluster.run_for(Duration::from_millis(4));
        let codes: Vec<u64> = cluster.take_json(acks).iter().map(error_code).collect();
        assert_eq!(codes, [0], "message {number}\n{}", cluster.log());
    }
    cluster.unsubscribe(acks);
}

/// Regression test: the RAFT log grew to 32 MiB and the journal to 64 MiB, so publishes failed for
/// over a minute.
#[test]
#[ignore = "long"]
fn a_stream_that_fits_a_small_disk_accepts_messages_without_a_pause() {
    let mut cluster = with_small_disks(40 << 20);
    cluster.add_stream(json!({ "max_bytes": 20 << 20 }));
    publish_mebibytes(&mut cluster, "s.a", 45);
}

#[test]
#[ignore = "long"]
fn the_log_of_an_idle_stream_is_compacted_when_the_disk_fills() {
    let mut cluster = with_small_disks(256 << 20);
    cluster.add_stream(json!({}));
    publish_mebibytes(&mut cluster, "s.a", 6);
    assert!(cluster.log_bytes(0) > 6 << 20);
    leave_free(&cluster, 0, 20 << 20);
    cluster.seconds(3);
    assert!(cluster.log_bytes(0) < 1 << 20);
    assert!(cluster.log_bytes(1) > 6 << 20);
}
