use crate::shard::tests::test_cluster::TestCluster;
use cluster_replication::settings::Compaction;
use cluster_replication::settings::Settings;
use jetstream_disk::Disk;
use std::path::{Path, PathBuf};

fn files_with(disk: &dyn Disk, path: &Path, text: &str) -> Vec<PathBuf> {
    if let Ok(entries) = disk.list(path) {
        let paths = entries.iter().map(|entry| path.join(&entry.name));
        return paths.flat_map(|path| files_with(disk, &path, text)).collect();
    }
    let content = disk.read(path).expect("a file");
    let has_text = String::from_utf8_lossy(&content).contains(text);
    if has_text { vec![path.to_owned()] } else { Vec::new() }
}

#[test]
#[ignore = "long"]
fn an_erased_message_is_removed_from_all_files_by_the_next_snapshot() {
    for (no_erase, stays) in [(true, true), (false, false)] {
        let mut cluster = TestCluster::with_stream(serde_json::json!({}));
        cluster.send_all(&[("s.a", "", "kept"), ("s.a", "", "hunter2"), ("s.a", "", "kept")]);
        cluster.api(0, "STREAM.MSG.DELETE.S", &format!(r#"{{"seq":2,"no_erase":{no_erase}}}"#));
        cluster.seconds(Compaction::default().interval.as_secs() + 40);

        for server in 0..3 {
            let found = files_with(cluster.disk(server), Path::new("/js"), "hunter2");
            assert_eq!(!found.is_empty(), stays, "{found:?}");
        }
        cluster.restart_all(true);
        assert_eq!(cluster.extent("S"), [2, 1, 3]);
    }
}

#[test]
fn a_replica_that_has_missed_an_erasure_erases_the_message_when_it_gets_a_snapshot() {
    let compaction = Compaction { stream_bytes: 1 << 20, ..Compaction::default() };
    let mut cluster = TestCluster::with(3, Settings { compaction, ..Settings::default() }, 0);
    cluster.add_stream(serde_json::json!({}));
    let bodies = ["hunter2", "kept", "hunter2", "kept"];
    cluster.send_all(&bodies.map(|body| ("s.a", "", body)));
    cluster.seconds(1);
    cluster.take_down(2);
    for sequence in [1, 3] {
        cluster.api(0, "STREAM.MSG.DELETE.S", &format!(r#"{{"seq":{sequence}}}"#));
    }
    for _ in 0..4 {
        cluster.send("s.a", "", &"x".repeat(400_000));
    }

    cluster.start(2);
    assert_eq!(cluster.content("S").len(), 6);
    assert!(cluster.log().contains("Catchup for stream 'A > S' complete"), "{}", cluster.log());
    assert_eq!(files_with(cluster.disk(2), Path::new("/js"), "hunter2"), Vec::<PathBuf>::new());
}

/// Regression test: compressible messages neither triggered a snapshot nor were removed from
/// the log's files by a snapshot, so no rate limit applied to them.
#[test]
#[ignore = "long"]
fn compressible_messages_reach_a_returning_replica_by_a_catch_up() {
    let compaction = Compaction { stream_bytes: 1 << 20, ..Compaction::default() };
    let mut cluster = TestCluster::with(3, Settings { compaction, ..Settings::default() }, 0);
    cluster.add_stream(serde_json::json!({}));
    cluster.take_down(2);
    let body = "x".repeat(400_000);
    for _ in 0..10 {
        cluster.send("s.a", "", &body);
    }

    cluster.start(2);
    assert_eq!(cluster.content("S").len(), 10);
    assert!(cluster.log().contains("Catchup for stream 'A > S' complete"), "{}", cluster.log());
}
