//! A start on a full disk, after a crash.

use crate::shard::tests::test_cluster::TestCluster;
use jetstream_disk::{Disk, OpenMode, SimDisk};
use serde_json::json;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

const LOGS: &str = "/js/$SYS/_js_";

fn children(disk: &SimDisk, dir: &Path) -> Vec<PathBuf> {
    disk.list(dir).unwrap_or_default().iter().map(|entry| dir.join(&entry.name)).collect()
}

/// Regression test: logs were opened without the entries that only the journal had.
#[test]
#[ignore = "long"]
fn a_server_does_not_start_before_it_has_room_to_replay_its_journal() {
    let mut cluster = TestCluster::new(3);
    for name in ["S", "T"] {
        let config = json!({ "name": name, "num_replicas": 3 });
        cluster.api(0, &format!("STREAM.CREATE.{name}"), &config.to_string());
    }
    cluster.run_for(Duration::from_secs(20));
    let mut synced = Vec::new();
    for disk in [0, 1, 2].map(|server| cluster.disk(server).clone()) {
        for group in children(&disk, Path::new(LOGS)) {
            let block = disk.open(&group.join("msgs/1.blk"), OpenMode::ReadWrite).ok();
            synced.extend(block.map(|block| (block.len().expect("a length"), block)));
        }
    }
    for name in ["S", "T"] {
        cluster.publish(0, name, "nobody", "", "kept");
    }
    cluster.run_for(Duration::from_millis(10));
    (0..3).for_each(|server| cluster.kill(server, false));
    synced.iter().for_each(|(len, block)| block.set_len(*len).expect("cut"));
    for server in 0..3 {
        cluster.disk(server).fill_up();
        cluster.start(server);
        assert!(!cluster.runs(server));
        cluster.disk(server).set_capacity(None);
        cluster.start(server);
    }
    assert!(cluster.log().contains("from the journal"), "{}", cluster.log());
    cluster.run_for(Duration::from_secs(30));
    for name in ["S", "T"] {
        assert_eq!(cluster.common_content(name), Ok(BTreeMap::from([(1, "kept".to_owned())])));
    }
}
