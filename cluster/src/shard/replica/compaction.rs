//! Snapshots that replace the logs of streams and consumers.
//!
//! The log makes a replica durable. A stream's snapshot holds only counts and deleted sequences, so
//! the stream's store is synced before the snapshot replaces the log. A consumer's snapshot holds
//! the consumer's whole state.
//!
//! Invariant: a stream's snapshot is installed only after a successful sync that began after the
//! snapshot was taken.

use crate::shard::ClusterContext;
use bytes::Bytes;
use cluster_raft::types::Index;
use jetstream_util::time::Time;
use std::sync::atomic::Ordering;

/// A stream's log may use the free disk space divided by this number. Some space then remains free,
/// no matter how many logs there are.
const FREE_SPACE_SHARES: u64 = 8;
/// Low disk space triggers no snapshot for a log smaller than this, because each snapshot syncs the
/// store.
const MIN_STREAM_BYTES: usize = 1 << 20;

/// The thresholds at which snapshots replace the logs of streams and consumers.
#[derive(Clone, Copy, Debug)]
pub struct Compaction {
    /// The number of entries in a stream's log that triggers a snapshot.
    pub stream_entries: u64,
    /// The uncompressed size of a stream's log on disk that triggers a snapshot. For a log in
    /// memory, the threshold is a quarter of this size.
    pub stream_bytes: usize,
    /// The number of operations in a consumer's log that triggers a snapshot.
    pub consumer_operations: usize,
    /// How often every log that has entries is replaced by a snapshot, regardless of its length.
    pub interval: Time,
}

impl Default for Compaction {
    fn default() -> Compaction {
        Compaction {
            stream_entries: 65_536,
            stream_bytes: 32 << 20,
            consumer_operations: 65_536,
            interval: Time::from_secs(120),
        }
    }
}

impl Compaction {
    /// Returns whether a stream's log with the given entries and bytes is due for a snapshot.
    pub(super) fn is_stream_log_long(
        self,
        entries: Option<u64>,
        bytes: usize,
        in_memory: bool,
    ) -> bool {
        let max_bytes = if in_memory { self.stream_bytes / 4 } else { self.stream_bytes };
        bytes >= max_bytes || entries.is_some_and(|entries| entries >= self.stream_entries)
    }
}

/// Returns whether a stream's log of size `bytes` uses too much of the free disk space.
pub(super) fn crowds_disk(bytes: usize, cx: &ClusterContext<'_>) -> bool {
    let free = cx.shards.shared().free_disk_bytes.load(Ordering::Relaxed);
    bytes >= MIN_STREAM_BYTES && bytes as u64 >= free / FREE_SPACE_SHARES
}

/// A stream's snapshot that is waiting for the sync of the store, with the index of its last entry.
#[derive(Default)]
pub(super) struct PendingSnapshot(Option<(Index, Bytes)>);

impl PendingSnapshot {
    pub(super) fn is_waiting(&self) -> bool {
        self.0.is_some()
    }

    pub(super) fn begin(&mut self, index: Index, state: Bytes) {
        self.0 = Some((index, state));
    }

    /// Returns the snapshot to install, if the sync has succeeded.
    pub(super) fn end(&mut self, is_synced: bool) -> Option<(Index, Bytes)> {
        let snapshot = self.0.take();
        if is_synced { snapshot } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::Settings;
    use crate::shard::tests::test_cluster::TestCluster;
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
    fn a_log_in_memory_is_compacted_at_a_quarter_of_the_byte_threshold() {
        let limits = Compaction { stream_entries: 10, stream_bytes: 400, ..Compaction::default() };
        assert!(!limits.is_stream_log_long(Some(9), 399, false));
        assert!(
            limits.is_stream_log_long(Some(10), 0, false)
                && limits.is_stream_log_long(None, 100, true)
        );
    }

    #[test]
    fn a_snapshot_is_dropped_when_its_sync_fails() {
        let mut pending = PendingSnapshot::default();
        pending.begin(Index(1), Bytes::new());
        assert_eq!((pending.end(false), pending.is_waiting()), (None, false));
        pending.begin(Index(2), Bytes::new());
        assert_eq!(pending.end(true), Some((Index(2), Bytes::new())));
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
}
