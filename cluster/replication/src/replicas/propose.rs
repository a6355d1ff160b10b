//! Passes the proposals of stream and consumer leaders to their RAFT groups.
//!
//! Proposals accumulate in the engine during a turn, and are sent together at the end of the turn.
//! While a group has entries in flight, its proposals keep accumulating, so that a busy stream pays
//! for one entry and one fsync per round trip. Acknowledgements that no client is waiting for
//! *linger* briefly, so that they share the entry of the next deliveries.
//!
//! Invariant: an asset with proposals stays in the set of proposers until its group has received
//! the proposals.

use super::Replicas;
use crate::entries::consumer;
use crate::entries::stream::{ClientRequest, Deletion, Purge, PurgeRequest, StreamOp};
use crate::replicas::ConsumerReplica;
use crate::replicas::ReplicationContext;
use crate::request::Request;
use bytes::Bytes;
use jetstream::shard::{AssetId, ConsumerEntry, ConsumerId, GroupId, Shard};
use jetstream_api::command::Command;
use jetstream_api::config::StorageType;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::requests::{self, MessageDeleteRequest};
use jetstream_api::subjects::{Call, StreamCall};
use jetstream_api::types::MAX_SEQUENCE;
use jetstream_api::types::StreamSequence;
use jetstream_consumer::ConsumerOp;
use jetstream_store::error::StoreError;
use jetstream_store::filter::SubjectFilter;
use jetstream_stream::Stream;

/// With this many uncommitted entries in a group, small proposals wait for the next commit.
const ENTRIES_IN_FLIGHT: u64 = 2;
/// Replaces [`ENTRIES_IN_FLIGHT`] on a slow disk, where a proposal that waits for a commit misses a
/// sync.
const ENTRIES_IN_SLOW_FLIGHT: u64 = 32;
/// Proposals that have reached this size are sent without waiting for further proposals.
const FULL_ENTRY_BYTES: u64 = 128 << 10;

impl Replicas {
    /// Proposes all changes that the stream of the group `id` has gathered, and then `last`.
    pub(super) fn propose(
        &mut self,
        id: GroupId,
        last: Option<StreamOp>,
        cx: &mut ReplicationContext<'_>,
    ) {
        self.with_stream(id, cx, |replica, turn| replica.propose(last, turn));
    }

    /// Proposes the changes that the leaders on this shard have collected, as far as their groups
    /// have room. `delays_start` says which new consumers must not propose their start position
    /// yet.
    pub fn propose_changes(
        &mut self,
        delays_start: impl Fn(ConsumerId, &Shard) -> bool,
        cx: &mut ReplicationContext<'_>,
    ) {
        let new = cx.engine.take_proposers();
        let (proposers, may_linger) = self.work.proposers.take(new, cx.time);
        let max_in_flight =
            if cx.groups.has_slow_syncs() { ENTRIES_IN_SLOW_FLIGHT } else { ENTRIES_IN_FLIGHT };
        for asset in proposers {
            let Some(id) = self.groups_of.get(&asset).copied() else { continue };
            let consumer = asset.consumer().and_then(|it| cx.engine.consumer_mut(it));
            if consumer.is_some_and(ConsumerEntry::take_new_requests) {
                self.with_consumer(id, cx, ConsumerReplica::share_new_requests);
            }

            let bytes =
                asset.stream().and_then(|it| cx.engine.stream(it)?.proposed_bytes()).unwrap_or(0);
            let is_busy = cx.groups.uncommitted(id) >= max_in_flight;
            if (is_busy && bytes < FULL_ENTRY_BYTES) || cx.groups.is_congested(id) {
                self.work.proposers.hold_back(asset);
                continue;
            }

            match asset {
                AssetId::Stream(_) => self.propose(id, None, cx),
                AssetId::Consumer(it) if delays_start(it, &cx.engine) => {
                    self.work.proposers.hold_back(asset);
                }
                AssetId::Consumer(it)
                    if may_linger
                        && cx
                            .engine
                            .entry(it)
                            .is_some_and(|entry| entry.proposals_can_wait(it)) =>
                {
                    self.work.proposers.linger(asset, cx.time);
                }
                AssetId::Consumer(_) => {
                    self.with_consumer(id, cx, ConsumerReplica::propose);
                }
            }
        }
    }

    /// Returns whether a proposal that another member has forwarded may enter the
    /// group's log. Every member would stop at an entry that it cannot decode, even after a
    /// restart. In addition, only the leader may propose messages and deliveries, because the
    /// leader keeps count of the messages and deliveries in flight.
    pub fn accepts_forwarded(&self, id: GroupId, data: &Bytes) -> bool {
        if self.consumers.contains_key(&id) {
            matches!(
                consumer::decode(data),
                Ok(ConsumerOp::PullAdded(_) | ConsumerOp::PullRemoved(_))
            )
        } else {
            // Members forward only removals caused by retention. If the removal had a reply
            // subject, the leader would reply in the system account, and publish an advisory for
            // the client that the proposal names.
            matches!(StreamOp::decode(data), Ok(StreamOp::Delete(it)) if it.requested.reply.is_empty())
        }
    }

    /// Proposes a client's purge or message deletion for a replicated stream that this server
    /// leads, or rejects the request. Returns `false` if the call is of another kind or the stream
    /// is not replicated here, in which case the caller must serve the request.
    pub fn change_stream(
        &mut self,
        stream: &str,
        call: &Call<'_>,
        request: &Request<'_>,
        cx: &mut ReplicationContext<'_>,
    ) -> bool {
        let Some(id) = cx.engine.hosted(&request.account, stream) else { return false };
        let Some(group) = self.group_id(id) else { return false };
        let requested = || ClientRequest {
            client: request.client.clone(),
            stream: stream.to_owned(),
            subject: request.subject.to_owned(),
            reply: String::from_utf8_lossy(&request.message.reply).into_owned(),
        };
        if !matches!(call, Call::Stream { call: StreamCall::Purge | StreamCall::MessageDelete, .. })
        {
            return false;
        }

        let command = request.parse(call, &mut cx.local());
        let Some(stream) = cx.engine.replica(id) else { return false };
        let op = match command {
            Ok(Command::PurgeStream(body)) => purge_of(stream, requested(), body)
                .map(StreamOp::Purge)
                .inspect(|_| stream.purge_proposed()),
            Ok(Command::DeleteMessage(body)) => delete_of(stream, requested(), &body)
                .inspect(|delete| stream.removal_proposed(delete.sequence.into()))
                .map(StreamOp::Delete),
            Ok(_) => return false,
            Err(error) => Err(error),
        };

        match op {
            Ok(op) => self.propose(group, Some(op), cx),
            Err(error) => request.refuse(call, error, &mut cx.local()),
        }
        true
    }
}

fn purge_of(
    stream: &Stream,
    requested: ClientRequest,
    body: Option<requests::PurgeRequest>,
) -> Result<Purge, ApiError> {
    let last = stream.expected_last();
    let mut wanted = None;
    if let Some(requests::PurgeRequest { mut sequence, keep, filter }) = body {
        // Cap the purge's sequence just after the stream's last message. Otherwise a Go server that
        // replays a filtered purge would also purge later messages. The cap also keeps an
        // unfiltered purge from moving the replicas to a sequence that they cannot store.
        if (!filter.is_empty() && filter != ">") || sequence > MAX_SEQUENCE {
            sequence = sequence.min(last.saturating_add(1));
        }
        wanted = Some(PurgeRequest { sequence, keep, filter });
    }

    let PurgeRequest { sequence, keep, .. } = wanted.clone().unwrap_or_default();
    let filter = SubjectFilter::All;
    let below = StreamSequence::new(sequence);
    stream.check_purge(&jetstream_store::PurgeRequest { filter, below, keep })?;
    Ok(Purge { requested, last, request: wanted })
}

fn delete_of(
    stream: &Stream,
    requested: ClientRequest,
    read: &MessageDeleteRequest,
) -> Result<Deletion, ApiError> {
    stream.check_delete()?;
    // Refuse a sequence that does not exist yet. A Go server that replays the entry would otherwise
    // delete the message that gets this sequence later.
    if read.sequence > stream.expected_last() {
        return Err(match stream.config().storage {
            StorageType::Memory => ErrorKind::SequenceNotFound.with(read.sequence),
            StorageType::File => ErrorKind::StreamMsgDeleteFailed.with(StoreError::Eof),
        });
    }
    Ok(Deletion { requested, sequence: read.sequence, no_erase: read.no_erase, is_expired: false })
}
