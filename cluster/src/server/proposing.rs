//! Handing the proposals of stream and consumer leaders to their RAFT groups (spec 08b §6.3, §6.5, §10).
//!
//! Proposals accumulate in the engine during a turn, and are sent together at its end. While a group has entries in
//! flight they keep accumulating, so that a busy stream pays for one entry and one sync per round trip.
//! Acknowledgements that nobody waits for linger a moment, so that they share the entry of the next deliveries.

use super::requests::Request;
use super::{Cluster, Turn};
use crate::meta::op::Op;
use crate::raft::Time;
use crate::replica::consumer;
use crate::replica::stream::{Asked, Delete, Purge, PurgeRequest, StreamOp, encode_all};
use bytes::Bytes;
use jetstream::api::requests::{self, MessageDeleteRequest};
use jetstream::api::responses::{Purged, Success};
use jetstream::api::shapes;
use jetstream::api::subjects::{Call, StreamCall};
use jetstream::api_error::{ApiError, ErrorKind};
use jetstream::consumers::ConsumerOp;
use jetstream::error::StoreError;
use jetstream::filestore::record::MAX_SEQUENCE;
use jetstream::filter::SubjectFilter;
use jetstream::server::{Incoming, Level};
use jetstream::store;
use jetstream::stream::{Change, Stream};
use jetstream::types::StreamSequence;

/// With this many uncommitted entries in a group, small proposals wait for the next commit.
const ENTRIES_IN_FLIGHT: u64 = 2;
/// Proposals of this size gain nothing by waiting for more.
const FULL_ENTRY_BYTES: u64 = 128 << 10;
/// The longest that acknowledgements linger. If the leader dies meanwhile, their messages are delivered again.
const LINGER: Time = Time::from_millis(5);

impl Cluster {
    /// Proposes what the leaders on this server have gathered, as far as their groups have room.
    pub(super) fn propose_changes(&mut self, turn: &mut Turn<'_>) {
        while let Some(consumer) = turn.engine.take_unused() {
            self.delete_unused(consumer, turn);
        }
        let mut proposers = turn.engine.take_proposers();
        proposers.append(&mut self.replication.held_back);
        let may_linger =
            self.replication.lingering.is_empty() || turn.time < self.replication.linger_until;
        if !may_linger {
            proposers.append(&mut self.replication.lingering);
        }
        for asset in proposers {
            let Some(id) = self.groups_of.get(&asset).copied() else { continue };
            if turn.engine.take_new_requests(asset) {
                self.note_new_requests(id, turn);
            }
            let bytes = turn.engine.stream(asset).and_then(Stream::proposed_bytes).unwrap_or(0);
            let is_busy = self.groups.uncommitted(id) >= ENTRIES_IN_FLIGHT;
            if (is_busy && bytes < FULL_ENTRY_BYTES) || self.groups.is_congested(id) {
                self.replication.held_back.insert(asset);
            } else if !self.consumers.contains_key(&id) {
                self.propose_for_stream(id, asset, None, turn);
            } else if may_linger && turn.engine.proposals_can_wait(asset) {
                if self.replication.lingering.is_empty() {
                    self.replication.linger_until = turn.time + LINGER;
                }
                self.replication.lingering.insert(asset);
            } else {
                self.propose_for_consumer(id, asset, turn);
            }
        }
    }

    /// Proposes all operations that a consumer has gathered.
    pub(super) fn propose_for_consumer(&mut self, id: u64, asset: u64, turn: &mut Turn<'_>) {
        self.replication.lingering.remove(&asset);
        let ops = turn.engine.take_consumer_proposals(asset);
        self.propose_all(id, consumer::encode_all(&ops), turn);
    }

    /// Proposes all changes that a stream has gathered, and then `last`.
    fn propose_for_stream(
        &mut self,
        id: u64,
        stream: u64,
        last: Option<StreamOp>,
        turn: &mut Turn<'_>,
    ) {
        let changes = turn.engine.replica(stream).map(Stream::take_proposals).unwrap_or_default();
        let name = self.copies.get(&id).map_or("", |copy| &copy.name);
        let is_message =
            |change: &&Change| matches!(change, Change::Message(_) | Change::Batched(..));
        let messages = changes.iter().filter(is_message).count();
        let ops = changes.into_iter().map(|change| StreamOp::of(change, name));
        match encode_all(ops.chain(last)) {
            Ok(entries) => {
                self.count_replicated(id, messages, &entries, turn);
                self.propose_all(id, entries, turn);
            }
            // The stream counts them as in flight until it stops leading.
            Err(_) => self.give_up_leadership(id, turn),
        }
    }

    fn propose_all(&mut self, id: u64, entries: Vec<Bytes>, turn: &mut Turn<'_>) {
        let of_stream = self.copies.get(&id).and_then(|copy| copy.leads);
        let term = of_stream.or_else(|| self.consumers.get(&id)?.leads);
        if let Some(term) = term.filter(|_| !entries.is_empty()) {
            // A refusal means that the leadership has ended. The event for that follows, and drops the proposals in
            // flight.
            let _refused = self.groups.propose(id, term, entries, turn.time, turn.out);
        }
    }

    /// Whether a message for a group is a forwarded proposal that must not get into its log. Every member would stop
    /// at an entry that it cannot read, also after a restart. And a leader counts the messages and deliveries that
    /// are in flight, so only it may propose those.
    pub(super) fn refuses_forwarded(
        &self,
        id: u64,
        message: &Incoming,
        turn: &mut Turn<'_>,
    ) -> bool {
        if !message.subject.starts_with(b"$NRG.P.") {
            return false;
        }
        let data = &message.payload;
        let is_sound = if id == self.meta.id {
            Op::decode(data).is_ok()
        } else if self.consumers.contains_key(&id) {
            matches!(consumer::decode(data), Ok(ConsumerOp::Asked(_) | ConsumerOp::Served(_)))
        } else {
            matches!(StreamOp::decode(data), Ok(StreamOp::Delete(_)))
        };
        if !is_sound {
            let subject = String::from_utf8_lossy(&message.subject);
            turn.out.log(Level::Warn, &format!("Ignored a bad forwarded proposal on {subject}"));
        }
        !is_sound
    }

    /// Proposes a client's purge or deletion, if the request is one and this server leads the stream's replicas.
    pub(super) fn change_stream(
        &mut self,
        stream: &str,
        call: &Call<'_>,
        request: &Request<'_>,
        turn: &mut Turn<'_>,
    ) -> bool {
        let Some(id) = turn.engine.hosted(&request.account, stream) else { return false };
        let Some(group) = self.groups_of.get(&id).copied() else { return false };
        let asked = || Asked {
            client: request.client.clone(),
            stream: stream.to_owned(),
            subject: request.subject.to_owned(),
            reply: String::from_utf8_lossy(&request.message.reply).into_owned(),
        };
        let op = match call {
            Call::Stream { call: StreamCall::Purge, .. } => {
                let purge = purge_of(id, asked(), request, turn).map(StreamOp::Purge);
                purge.map_err(|error| {
                    self.answer(call, request, Err(error), Purged::default(), turn)
                })
            }
            Call::Stream { call: StreamCall::MessageDelete, .. } => {
                let delete = delete_of(id, asked(), request, turn).map(StreamOp::Delete);
                delete.map_err(|error| {
                    self.answer(call, request, Err(error), Success::default(), turn)
                })
            }
            _ => return false,
        };
        if let Ok(op) = op {
            if let (StreamOp::Purge(_), Some(stream)) = (&op, turn.engine.replica(id)) {
                stream.purge_proposed();
            }
            self.propose_for_stream(group, id, Some(op), turn);
        }
        true
    }
}

fn purge_of(
    id: u64,
    asked: Asked,
    request: &Request<'_>,
    turn: &mut Turn<'_>,
) -> Result<Purge, ApiError> {
    turn.engine.admit_request(&request.account, &request.message.header)?;
    let body = &request.message.payload;
    let last = turn.engine.stream(id).map_or(0, Stream::expected_last);
    let mut wanted = None;
    if !body.trim_ascii().is_empty() {
        let shape = &shapes::STREAM_PURGE_REQUEST;
        let read: requests::PurgeRequest =
            turn.engine.read_request(request.subject, body, shape, turn.out)?;
        let requests::PurgeRequest { mut sequence, keep, filter } = read;
        // A reference server that replays a filtered purge would also purge later messages. And all
        // replicas must continue at the same sequence, which must be one that they can store.
        if (!filter.is_empty() && filter != ">") || sequence > MAX_SEQUENCE {
            sequence = sequence.min(last.saturating_add(1));
        }
        wanted = Some(PurgeRequest { sequence, keep, filter });
    }
    let PurgeRequest { sequence, keep, .. } = wanted.clone().unwrap_or_default();
    let (filter, below) = (SubjectFilter::All, StreamSequence::new(sequence));
    turn.engine.check_removal(id, Some(&store::PurgeRequest { filter, below, keep }))?;
    Ok(Purge { asked, last, request: wanted })
}

fn delete_of(
    id: u64,
    asked: Asked,
    request: &Request<'_>,
    turn: &mut Turn<'_>,
) -> Result<Delete, ApiError> {
    turn.engine.admit_request(&request.account, &request.message.header)?;
    let body = &request.message.payload;
    if body.trim_ascii().is_empty() {
        return Err(ErrorKind::BadRequest.into());
    }
    let shape = &shapes::MSG_DELETE_REQUEST;
    let read: MessageDeleteRequest =
        turn.engine.read_request(request.subject, body, shape, turn.out)?;
    turn.engine.check_removal(id, None)?;
    // A reference server that replays the entry would delete the message that gets this sequence later.
    if read.sequence > turn.engine.stream(id).map_or(0, Stream::expected_last) {
        return Err(ErrorKind::StreamMsgDeleteFailed.with(StoreError::Eof));
    }
    Ok(Delete { asked, sequence: read.sequence, no_erase: read.no_erase })
}
