//! What a shard has for the cluster layer around it.

use crate::shard::{AssetId, ConsumerId, DecodedState, GroupId, JobId, StreamId, StreamKey};
use crate::store::Scrubbed;
use crate::store::error::{StoreError, StoreResult};
use std::collections::{BTreeSet, VecDeque};

/// The result of a job that the cluster has asked for, or a request to the cluster.
pub enum ShardEvent {
    /// A consumer has been inactive for too long. The meta group deletes it.
    Inactive(ConsumerId),
    /// A mark of [`StreamEntry::mark_stream`](crate::shard::StreamEntry::mark_stream), and whether
    /// the stream's files have everything up to it.
    Reached(GroupId, bool),
    /// The outcome of [`StreamEntry::start_scrub`](crate::shard::StreamEntry::start_scrub).
    Scrubbed(StoreResult<Option<Scrubbed>>),
    /// See [`ShardContext::spawn_encode`](crate::shard::ShardContext::spawn_encode).
    Encoded(GroupId, Vec<u8>),
    /// See [`StreamEntry::spawn_state_decoding`](crate::shard::StreamEntry::spawn_state_decoding).
    Decoded(JobId, DecodedState),
    /// The consumer with this id could not find its start: see
    /// [`StreamEntry::lead_consumer`](crate::shard::StreamEntry::lead_consumer).
    NotLed(ConsumerId, StoreError),
    /// Whether the task of [`StreamEntry::save_consumer`](crate::shard::StreamEntry::save_consumer)
    /// or [`StreamEntry::write_for_stream`](crate::shard::StreamEntry::write_for_stream) has
    /// succeeded.
    Saved(GroupId, bool),
    /// A task has ended that a change of the assignments of this account's stream waits for.
    Ready(StreamKey),
}

/// What the cluster has not taken yet.
///
/// Invariant: events leave once, in the order in which they happened.
#[derive(Default)]
pub struct ClusterOutbox {
    events: VecDeque<ShardEvent>,
    proposers: BTreeSet<AssetId>,
    /// Apart from `events`, because the cluster must see the end of a purge before the next entry.
    purged: VecDeque<(StreamId, StoreResult<u64>)>,
}

impl ClusterOutbox {
    pub(crate) fn is_empty(&self) -> bool {
        self.events.is_empty() && self.proposers.is_empty() && self.purged.is_empty()
    }

    pub(crate) fn push(&mut self, event: ShardEvent) {
        self.events.push_back(event);
    }

    /// The next event.
    pub fn poll_event(&mut self) -> Option<ShardEvent> {
        self.events.pop_front()
    }

    pub(crate) fn add_proposer(&mut self, id: impl Into<AssetId>) {
        self.proposers.insert(id.into());
    }

    /// The streams and consumers that have new proposals since the last call.
    pub fn take_proposers(&mut self) -> BTreeSet<AssetId> {
        std::mem::take(&mut self.proposers)
    }

    pub(crate) fn add_purged(&mut self, id: StreamId, purged: StoreResult<u64>) {
        self.purged.push_back((id, purged));
    }

    /// A stream whose [`StreamEntry::purge_committed`](crate::shard::StreamEntry::purge_committed)
    /// has ended, and how many messages that removed.
    pub fn take_purged(&mut self) -> Option<(StreamId, StoreResult<u64>)> {
        self.purged.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_keep_their_order_and_a_proposer_is_listed_once() {
        let (mut outbox, consumer) = (ClusterOutbox::default(), ConsumerId::new(1));
        outbox.push(ShardEvent::Inactive(consumer));
        outbox.push(ShardEvent::Scrubbed(Ok(None)));
        (0..2).for_each(|_| outbox.add_proposer(consumer));
        assert!(matches!(outbox.poll_event(), Some(ShardEvent::Inactive(_))));
        assert!(matches!(outbox.poll_event(), Some(ShardEvent::Scrubbed(_))));
        assert!(!outbox.is_empty() && outbox.take_proposers().len() == 1 && outbox.is_empty());
    }
}
