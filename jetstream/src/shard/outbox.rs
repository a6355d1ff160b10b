//! The output of a shard for the cluster layer around it.

use crate::shard::{AssetId, ConsumerId, DecodedState, GroupId, JobId, StreamId, StreamKey};
use jetstream_api::error::ApiError;
use jetstream_consumer::UnservedRequest;
use jetstream_store::ScrubProgress;
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_stream::{ApplyError, OutboundMessage};
use std::collections::{BTreeSet, VecDeque};

/// The result of a committed deletion or purge. The inner result is the number of removed messages,
/// or the error for the client. The outer error is the reason why the entry must be applied again.
pub type RemovalResult = Result<Result<u64, ApiError>, ApplyError>;

/// The result of a job that the cluster has asked for, or a request to the cluster.
pub enum ShardEvent {
    /// A consumer has been inactive for too long. The meta group deletes it.
    Inactive(ConsumerId),
    /// A mirror must be emptied and copy its origin again from the start. The meta group replaces
    /// the mirror.
    StartOver(StreamId),
    /// A request must wait for the next leader of the stream's consumer of that name.
    Unserved(StreamKey, String, Box<UnservedRequest>),
    /// A mark of [`StreamEntry::mark_stream`](crate::shard::StreamEntry::mark_stream), and whether
    /// the stream's files have everything up to it.
    Reached(GroupId, bool),
    /// The outcome of [`StreamEntry::start_scrub`](crate::shard::StreamEntry::start_scrub).
    Scrubbed(StoreResult<Option<ScrubProgress>>),
    /// See [`ShardContext::spawn_encode`](crate::shard::ShardContext::spawn_encode).
    Encoded(GroupId, Vec<u8>),
    /// See [`ShardContext::spawn_decode`](crate::shard::ShardContext::spawn_decode).
    Decoded(JobId, DecodedState),
    /// The consumer with this id could not find its start position; see
    /// [`StreamEntry::lead_consumer`](crate::shard::StreamEntry::lead_consumer).
    NotLed(ConsumerId, StoreError),
    /// A job has verified one block of this group's stream, before the stream's other replicas are
    /// removed.
    Verified(GroupId, StoreResult<Option<ScrubProgress>>),
    /// A job has written the files that an asset needs before it stops using this group's log. The
    /// flag says whether the job has succeeded.
    Saved(GroupId, bool),
    /// A job has ended, and an assignment change of this stream was waiting for that job.
    Ready(StreamKey),
    /// A job for a change of assignments has failed, for the stream or for the consumer of that
    /// name.
    Failed(StreamKey, Option<String>, ApiError),
    /// See [`StreamEffect::SendAfterRead`](jetstream_stream::StreamEffect::SendAfterRead).
    Refused(StreamId, OutboundMessage),
    /// A job has applied a committed deletion or purge.
    Removed(StreamId, RemovalResult),
    /// A job has made a replica follow a snapshot.
    Followed(StreamId, StoreResult<()>),
    /// A job has restored this many lost messages.
    Repaired(StreamId, StoreResult<u64>),
}

/// The events and proposals that the cluster has not taken yet.
///
/// Invariant: each event is taken once, in the order in which the events happened.
#[derive(Default)]
pub struct ClusterOutbox {
    events: VecDeque<ShardEvent>,
    proposers: BTreeSet<AssetId>,
}

impl ClusterOutbox {
    pub(crate) fn is_empty(&self) -> bool {
        self.events.is_empty() && self.proposers.is_empty()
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
