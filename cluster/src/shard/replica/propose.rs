//! Handing the proposals of stream and consumer leaders to their RAFT groups.
//!
//! Proposals accumulate in the engine during a turn, and are sent together at its end. While a group has entries in
//! flight they keep accumulating, so that a busy stream pays for one entry and one sync per round trip.
//! Acknowledgements that nobody waits for linger a moment, so that they share the entry of the next deliveries.

use crate::entries::consumer;
use crate::entries::stream::{ClientRequest, Delete, Purge, PurgeRequest, StreamOp, encode_all};
use crate::meta::op::Op;
use crate::raft::Time;
use crate::shard::api::router::Request;
use crate::shard::{ClusterContext, ClusterState};
use bytes::Bytes;
use jetstream::api::command::Command;
use jetstream::api::error::{ApiError, ErrorKind};
use jetstream::api::requests::{self, MessageDeleteRequest};
use jetstream::api::subjects::{Call, StreamCall};
use jetstream::consumer::ConsumerOp;
use jetstream::shard::{AssetId, ConsumerEntry, ConsumerId, GroupId, Incoming, Level, StreamId};
use jetstream::store;
use jetstream::store::error::StoreError;
use jetstream::store::file::record::MAX_SEQUENCE;
use jetstream::store::filter::SubjectFilter;
use jetstream::stream::{Change, Stream};
use jetstream::types::StreamSequence;

/// With this many uncommitted entries in a group, small proposals wait for the next commit.
const ENTRIES_IN_FLIGHT: u64 = 2;
/// Proposals of this size gain nothing by waiting for more.
const FULL_ENTRY_BYTES: u64 = 128 << 10;
/// The longest that acknowledgements linger. If the leader dies meanwhile, their messages are delivered again.
const LINGER: Time = Time::from_millis(5);

impl ClusterState {
    /// Proposes what the leaders on this server have gathered, as far as their groups have room.
    pub(crate) fn propose_changes(&mut self, cx: &mut ClusterContext<'_>) {
        let mut proposers = cx.engine.outbox().take_proposers();
        proposers.append(&mut self.replication.held_back);
        let may_linger =
            self.replication.lingering.is_empty() || cx.time < self.replication.linger_until;
        if !may_linger {
            proposers.append(&mut self.replication.lingering);
        }
        for asset in proposers {
            let Some(id) = self.groups_of.get(&asset).copied() else { continue };
            if asset.consumer().is_some_and(|it| {
                cx.engine.consumer_mut(it).is_some_and(ConsumerEntry::take_new_requests)
            }) {
                self.record_new_requests(id, cx);
            }
            let bytes =
                asset.stream().and_then(|it| cx.engine.stream(it)?.proposed_bytes()).unwrap_or(0);
            let is_busy = self.groups.uncommitted(id) >= ENTRIES_IN_FLIGHT;
            if (is_busy && bytes < FULL_ENTRY_BYTES) || self.groups.is_congested(id) {
                self.replication.held_back.insert(asset);
                continue;
            }
            match asset {
                AssetId::Stream(stream) => self.propose_for_stream(id, stream, None, cx),
                AssetId::Consumer(it)
                    if may_linger
                        && cx
                            .engine
                            .entry(it)
                            .is_some_and(|entry| entry.proposals_can_wait(it)) =>
                {
                    if self.replication.lingering.is_empty() {
                        self.replication.linger_until = cx.time + LINGER;
                    }
                    self.replication.lingering.insert(asset);
                }
                AssetId::Consumer(consumer) => self.propose_for_consumer(id, consumer, cx),
            }
        }
    }

    /// Proposes all operations that a consumer has gathered.
    pub(crate) fn propose_for_consumer(
        &mut self,
        id: GroupId,
        asset: ConsumerId,
        cx: &mut ClusterContext<'_>,
    ) {
        self.replication.lingering.remove(&asset.into());
        let ops =
            cx.engine.consumer_mut(asset).map(ConsumerEntry::take_proposals).unwrap_or_default();
        self.propose_all(id, consumer::encode_all(&ops), cx);
    }

    /// Proposes all changes that a stream has gathered, and then `last`.
    pub(crate) fn propose_for_stream(
        &mut self,
        id: GroupId,
        stream: StreamId,
        last: Option<StreamOp>,
        cx: &mut ClusterContext<'_>,
    ) {
        let changes = cx.engine.replica(stream).map(Stream::take_proposals).unwrap_or_default();
        let name = self.stream_replicas.get(&id).map_or("", |replica| &replica.name);
        let is_message =
            |change: &&Change| matches!(change, Change::Message(_) | Change::Batched(..));
        let messages = changes.iter().filter(is_message).count();
        let ops = changes.into_iter().map(|change| StreamOp::of(change, name));
        match encode_all(ops.chain(last)) {
            Ok(entries) => {
                self.count_replicated(id, messages, &entries, cx);
                self.propose_all(id, entries, cx);
            }
            // The stream counts them as in flight until it stops leading.
            Err(_) => self.give_up_leadership(id, cx),
        }
    }

    fn propose_all(&mut self, id: GroupId, entries: Vec<Bytes>, cx: &mut ClusterContext<'_>) {
        let of_stream = self.stream_replicas.get(&id).and_then(|replica| replica.leads);
        let term = of_stream.or_else(|| self.consumers.get(&id)?.leads);
        if let Some(term) = term.filter(|_| !entries.is_empty()) {
            // A refusal means that the leadership has ended. The event for that follows, and drops the proposals in
            // flight.
            let _refused = self.groups.propose(id, term, entries, cx.time, cx.out);
        }
    }

    /// Whether a message for a group is a forwarded proposal that must not get into its log. Every member would stop
    /// at an entry that it cannot read, also after a restart. And a leader counts the messages and deliveries that
    /// are in flight, so only it may propose those.
    pub(crate) fn refuses_forwarded(
        &self,
        id: GroupId,
        message: &Incoming,
        cx: &mut ClusterContext<'_>,
    ) -> bool {
        if !message.subject.starts_with(b"$NRG.P.") {
            return false;
        }
        let data = &message.payload;
        let is_sound = if id == self.meta.id {
            Op::decode(data).is_ok()
        } else if self.consumers.contains_key(&id) {
            matches!(
                consumer::decode(data),
                Ok(ConsumerOp::PullAdded(_) | ConsumerOp::PullRemoved(_))
            )
        } else {
            matches!(StreamOp::decode(data), Ok(StreamOp::Delete(_)))
        };
        if !is_sound {
            let subject = String::from_utf8_lossy(&message.subject);
            cx.out.log(Level::Warn, &format!("Ignored a bad forwarded proposal on {subject}"));
        }
        !is_sound
    }

    /// Proposes a client's purge or deletion, if the request is one and this server leads the stream's replicas.
    pub(crate) fn change_stream(
        &mut self,
        stream: &str,
        call: &Call<'_>,
        request: &Request<'_>,
        cx: &mut ClusterContext<'_>,
    ) -> bool {
        let Some(id) = cx.engine.hosted(&request.account, stream) else { return false };
        let Some(group) = self.groups_of.get(&id.into()).copied() else { return false };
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
        let command = request.parse(call, cx);
        let Some(stream) = cx.engine.replica(id) else { return false };
        let op = match command {
            Ok(Command::PurgeStream(body)) => purge_of(stream, requested(), body)
                .map(StreamOp::Purge)
                .inspect(|_| stream.purge_proposed()),
            Ok(Command::DeleteMessage(body)) => {
                delete_of(stream, requested(), &body).map(StreamOp::Delete)
            }
            Ok(_) => return false,
            Err(error) => Err(error),
        };
        match op {
            Ok(op) => self.propose_for_stream(group, id, Some(op), cx),
            Err(error) => self.refuse(call, request, error, cx),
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
        // A reference server that replays a filtered purge would also purge later messages. And all
        // replicas must continue at the same sequence, which must be one that they can store.
        if (!filter.is_empty() && filter != ">") || sequence > MAX_SEQUENCE {
            sequence = sequence.min(last.saturating_add(1));
        }
        wanted = Some(PurgeRequest { sequence, keep, filter });
    }
    let PurgeRequest { sequence, keep, .. } = wanted.clone().unwrap_or_default();
    let (filter, below) = (SubjectFilter::All, StreamSequence::new(sequence));
    stream.check_purge(&store::PurgeRequest { filter, below, keep })?;
    Ok(Purge { requested, last, request: wanted })
}

fn delete_of(
    stream: &Stream,
    requested: ClientRequest,
    read: &MessageDeleteRequest,
) -> Result<Delete, ApiError> {
    stream.check_delete()?;
    // A reference server that replays the entry would delete the message that gets this sequence later.
    if read.sequence > stream.expected_last() {
        return Err(ErrorKind::StreamMsgDeleteFailed.with(StoreError::Eof));
    }
    Ok(Delete { requested, sequence: read.sequence, no_erase: read.no_erase })
}
