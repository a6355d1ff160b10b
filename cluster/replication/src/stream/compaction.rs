//! Snapshots that replace the logs of streams and consumers.
//!
//! The log makes a replica durable. A stream's snapshot holds only counts and deleted sequences, so
//! the stream's store is synced before the snapshot replaces the log. A consumer's snapshot holds
//! the consumer's whole state.
//!
//! Invariant: a stream's snapshot is installed only after a successful sync that began after the
//! snapshot was taken.

use crate::facts::ClusterFacts;
use bytes::Bytes;
use cluster_raft::types::Index;
use std::sync::atomic::Ordering;

/// A stream's log may use the free disk space divided by this number. Some space then remains free,
/// no matter how many logs there are.
const FREE_SPACE_SHARES: u64 = 8;
/// Low disk space triggers no snapshot for a log smaller than this, because each snapshot syncs the
/// store.
const MIN_STREAM_BYTES: usize = 1 << 20;

/// Returns whether a stream's log of size `bytes` uses too much of the free disk space.
pub(super) fn crowds_disk(bytes: usize, facts: &ClusterFacts) -> bool {
    let free = facts.shared.free_disk_bytes.load(Ordering::Relaxed);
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

    use crate::settings::Compaction;

    use crate::stream::PendingSnapshot;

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
}
