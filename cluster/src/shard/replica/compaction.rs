//! Snapshots that replace the logs of streams and consumers.
//!
//! The log is what makes a replica durable. A stream's snapshot has only counts and deleted sequences, so the
//! stream's store is synced before the snapshot replaces the log. A consumer's snapshot has its whole state.

use crate::raft::Time;
use crate::raft::types::Index;
use crate::shard::{ClusterContext, ClusterState};
use bytes::Bytes;
use jetstream::config::StorageType;
use jetstream::shard::{GroupId, Level};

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
pub(crate) struct PendingSnapshot {
    index: Index,
    state: Bytes,
}

impl ClusterState {
    /// Takes a snapshot of a stream or consumer if its log is long.
    pub(crate) fn compact_if_long(&mut self, id: GroupId, cx: &mut ClusterContext<'_>) {
        let limits = self.settings.compaction;
        let is_long = if let Some(replica) = self.stream_replicas.get(&id) {
            let stream = cx.engine.stream(replica.stream);
            let in_memory =
                stream.is_some_and(|stream| stream.config().storage == StorageType::Memory);
            replica.progress.bytes >= limits.stream_bytes / if in_memory { 4 } else { 1 }
                || self
                    .groups
                    .compactable(id)
                    .is_some_and(|(_, entries)| entries >= limits.stream_entries)
        } else {
            self.consumers
                .get(&id)
                .is_some_and(|replica| replica.operations >= limits.consumer_operations)
        };
        if is_long {
            self.compact(id, cx);
        }
    }

    /// Takes a snapshot of every stream and consumer, so that the next start has nothing to replay.
    pub(crate) fn compact_all(&mut self, cx: &mut ClusterContext<'_>) {
        self.replica_groups().into_iter().for_each(|id| self.compact(id, cx));
    }

    /// Takes a snapshot of a stream or consumer, if its log has entries and all of them are applied.
    pub(crate) fn compact(&mut self, id: GroupId, cx: &mut ClusterContext<'_>) {
        let Some((index, _)) = self.groups.compactable(id) else { return };
        if let Some(replica) = self.consumers.get_mut(&id) {
            if replica.failure.is_some() || replica.encoding.is_some() || replica.decoding.is_some()
            {
                return;
            }
            if cx
                .with_stream(replica.consumer, |it, cx| {
                    it.spawn_state_encoding(replica.consumer, id, cx)
                })
                .unwrap_or(false)
            {
                (replica.operations, replica.encoding) = (0, Some(index));
            } else if let Some(state) =
                cx.engine.consumer_mut(replica.consumer).and_then(|it| it.encode_state(cx.now))
            {
                replica.operations = 0;
                self.install_snapshot(id, index, state, cx);
            }
            return;
        }
        if self.replication.snapshots.contains_key(&id) || !self.can_apply(id, cx.engine) {
            return;
        }
        let Some(replica) = self.stream_replicas.get_mut(&id) else { return };
        if !cx.engine.stream(replica.stream).is_some_and(|stream| stream.matches_log()) {
            return;
        }
        replica.progress.bytes = 0;
        match cx.try_with_stream(replica.stream, |it, cx| it.mark_stream(id, cx)) {
            Ok(state) => {
                self.replication
                    .snapshots
                    .insert(id, PendingSnapshot { index, state: state.into() });
            }
            Err(error) => {
                let text =
                    format!("Failed to take a snapshot of stream {}: {error}", replica.label());
                cx.out.log(Level::Warn, &text);
            }
        }
    }

    /// Installs the snapshot of a stream, if the sync of its store has succeeded.
    pub(crate) fn end_snapshot(
        &mut self,
        id: GroupId,
        is_synced: bool,
        cx: &mut ClusterContext<'_>,
    ) {
        let pending = self.replication.snapshots.remove(&id);
        if let Some(PendingSnapshot { index, state }) = pending.filter(|_| is_synced) {
            self.install_snapshot(id, index, state, cx);
        }
    }

    pub(crate) fn install_snapshot(
        &mut self,
        id: GroupId,
        index: Index,
        state: Bytes,
        cx: &mut ClusterContext<'_>,
    ) {
        self.groups.call(id, cx.time, cx.out, |raft, effects| {
            // A newer snapshot from the leader may have arrived meanwhile.
            let _refused = raft.snapshot(index, state, effects);
        });
    }
}
