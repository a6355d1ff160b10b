//! Helpers for the tests of damaged replicas.

use super::test_cluster::TestCluster;
use jetstream_disk::Disk;
use serde_json::Value;
use std::path::Path;

pub(crate) const BLOCK: &str = "/js/A/streams/S/msgs/1.blk";

pub(crate) fn payloads() -> Vec<String> {
    (0..20).map(|n| format!("payload {n:02}")).collect()
}

/// A stream whose messages are only in the stores: snapshots have replaced the logs.
pub(crate) fn at_rest(config: Value) -> TestCluster {
    let mut cluster = TestCluster::with_stream(config);
    put_to_rest(&mut cluster);
    cluster
}

/// Publishes the [`payloads`], and waits until no cache has them.
pub(crate) fn put_to_rest(cluster: &mut TestCluster) {
    for (n, payload) in payloads().iter().enumerate() {
        cluster.ask(0, &format!("s.{n}"), payload).expect("an acknowledgement");
    }
    cluster.seconds(130);
}

pub(crate) fn damage(cluster: &TestCluster, server: usize, number: usize) {
    let content = cluster.disk(server).read(Path::new(BLOCK)).expect("a block");
    let wanted = format!("payload {number:02}");
    let at = content.windows(wanted.len()).position(|bytes| bytes == wanted.as_bytes());
    cluster.disk(server).flip_bit(Path::new(BLOCK), at.expect("the message"), 0);
}

/// Returns, for each server, the number of messages that it has restored and that it has given up.
pub(crate) fn counts(cluster: &mut TestCluster) -> Vec<(u64, u64)> {
    let counts = (0..3).filter_map(|server| cluster.running(server).repair_counts());
    counts.map(|counts| (counts.restored, counts.unrecoverable)).collect()
}
