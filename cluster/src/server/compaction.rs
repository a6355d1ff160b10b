//! Snapshots that replace the logs of streams and consumers (spec 08b §8, §10; CLUSTER.md §3).
//!
//! The log is what makes a replica durable. A stream's snapshot has only counts and deleted sequences, so the
//! stream's store is synced before the snapshot replaces the log. A consumer's snapshot has its whole state.

use super::{Cluster, Turn};
use crate::raft::Time;
use crate::raft::types::Index;
use bytes::Bytes;
use jetstream::config::StorageType;
use jetstream::server::Level;

/// When snapshots replace logs.
#[derive(Clone, Copy, Debug)]
pub struct Compaction {
    /// Entries of a stream's log.
    pub stream_entries: u64,
    /// Bytes of a stream's log on disk; a quarter of it for a log in memory.
    pub stream_bytes: usize,
    /// Operations in a consumer's log.
    pub consumer_operations: usize,
    /// How often every log that has entries is replaced, however short it is.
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

/// A snapshot of a stream that waits for the sync of its store.
pub(super) struct PendingSnapshot {
    index: Index,
    state: Bytes,
}

impl Cluster {
    /// Takes a snapshot of a stream or consumer if its log is long.
    pub(super) fn compact_if_long(&mut self, id: u64, turn: &mut Turn<'_>) {
        let limits = self.settings.compaction;
        let is_long = if let Some(copy) = self.copies.get(&id) {
            let stream = turn.engine.stream(copy.stream);
            let in_memory =
                stream.is_some_and(|stream| stream.config().storage == StorageType::Memory);
            copy.progress.bytes >= limits.stream_bytes / if in_memory { 4 } else { 1 }
                || self
                    .groups
                    .compactable(id)
                    .is_some_and(|(_, entries)| entries >= limits.stream_entries)
        } else {
            self.consumers
                .get(&id)
                .is_some_and(|copy| copy.operations >= limits.consumer_operations)
        };
        if is_long {
            self.compact(id, turn);
        }
    }

    /// Takes a snapshot of every stream and consumer, so that the next start has nothing to replay.
    pub(super) fn compact_all(&mut self, turn: &mut Turn<'_>) {
        self.replica_groups().into_iter().for_each(|id| self.compact(id, turn));
    }

    /// Takes a snapshot of a stream or consumer, if its log has entries and all of them are applied.
    pub(super) fn compact(&mut self, id: u64, turn: &mut Turn<'_>) {
        let Some((index, _)) = self.groups.compactable(id) else { return };
        if let Some(copy) = self.consumers.get_mut(&id) {
            if copy.failure.is_some() || copy.encoding.is_some() || copy.decoding.is_some() {
                return;
            }
            if turn.engine.encodes_state_beside(copy.consumer, id, turn.now) {
                (copy.operations, copy.encoding) = (0, Some(index));
            } else if let Some(state) = turn.engine.state_of_consumer(copy.consumer, turn.now) {
                copy.operations = 0;
                self.install_snapshot(id, index, state, turn);
            }
            return;
        }
        if self.replication.snapshots.contains_key(&id) || !self.can_apply(id, turn.engine) {
            return;
        }
        let Some(copy) = self.copies.get_mut(&id) else { return };
        if !turn.engine.stream(copy.stream).is_some_and(|stream| stream.matches_log()) {
            return;
        }
        copy.progress.bytes = 0;
        match turn.engine.mark_stream(copy.stream, id, turn.out) {
            Ok(state) => {
                self.replication
                    .snapshots
                    .insert(id, PendingSnapshot { index, state: state.into() });
            }
            Err(error) => {
                let text = format!("Failed to take a snapshot of stream {}: {error}", copy.label());
                turn.out.log(Level::Warn, &text);
            }
        }
    }

    /// Installs the snapshots of streams whose stores are synced, and those of consumers that are encoded.
    pub(super) fn end_snapshots(&mut self, turn: &mut Turn<'_>) {
        self.end_tasks(turn);
        while let Some((id, is_synced)) = turn.engine.take_reached() {
            let pending = self.replication.snapshots.remove(&id);
            if let Some(PendingSnapshot { index, state }) = pending.filter(|_| is_synced) {
                self.install_snapshot(id, index, state, turn);
            }
        }
    }

    pub(super) fn install_snapshot(
        &mut self,
        id: u64,
        index: Index,
        state: Bytes,
        turn: &mut Turn<'_>,
    ) {
        self.groups.call(id, turn.time, turn.out, |raft, effects| {
            // A newer snapshot from the leader may have arrived meanwhile.
            let _refused = raft.snapshot(index, state, effects);
        });
    }
}
