//! The requests and replies by which a [catch-up](super::catchup) or a [repair](super::repair) fetches
//! messages from a peer's store.
//!
//! The peer sends messages and gaps in order, and the replica acknowledges each handled message that
//! has a reply subject, which bounds the bytes in flight. The peer's side is `CatchupSenders`.
//!
//! Invariant: a replica has at most one open request, and takes messages only from that request's
//! inbox.

use super::apply::Progress;
use crate::entries::stream::StreamOp;
use crate::facts::ClusterFacts;
use crate::turn::ReplicaTurn;
use cluster_raft::types::{Index, PeerId};
use jetstream::shard::Target;
use jetstream_api::headers;
use jetstream_api::message::{Incoming, Outgoing};
use jetstream_api::types::StreamSequence;
use jetstream_store::error::StoreResult;
use jetstream_stream::Stream;
use jetstream_util::time::Time;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// How long a replica waits for the next message before it asks again.
const STALLED_AFTER: Time = Time::from_secs(3);

/// Like [`STALLED_AFTER`], but for a Go server that has begun to send; a Go replica waits equally
/// long. Up to 64 MiB may be in transit, and the reply to a new request would wait behind those
/// bytes.
const GO_STALLED_AFTER: Time = Time::from_secs(10);

/// How long a replica waits before it asks again when a catch-up has ended early.
const RETRY_INTERVAL: Time = Time::from_millis(250);

/// The maximum bytes of catch-ups that a shard sends, or a replica stores, in one turn. Clients
/// wait meanwhile.
pub(crate) const MAX_BYTES_PER_TURN: usize = 64 << 10;

/// The maximum bytes of a repair in one turn. Readers are waiting for the repair, and each turn
/// rewrites a block.
pub(crate) const MAX_REPAIR_BYTES_PER_TURN: usize = 1 << 20;

/// Bytes charged per message in addition to its size.
pub(crate) const OVERHEAD: usize = 256;

/// Bytes that a replica buffers while its store is busy. A Go leader keeps 64 MiB in flight.
const MAX_KEPT_BYTES: usize = 160 << 20;

/// The maximum number of catch-ups that one shard requests at a time.
const MAX_REQUESTED: usize = 32;

/// A header on the last entry of a catch-up, sent only by our servers. It contains the leader's
/// positions in the stream's sources, as JSON. The header is needed because the messages from which
/// the positions were derived may have been removed. The positions may be ahead of that entry, but
/// cover only committed messages, which the replica applies before it leads.
pub(crate) const SOURCE_POSITIONS: &str = "Nats-Source-Positions";

/// A header on the last entry of a catch-up that contains the sender's epochs, as JSON.
pub(crate) const EPOCHS: &str = "Nats-Epochs";

/// A header on the last entry of a catch-up that contains the subjects whose latest message is lost,
/// as JSON. The replica would otherwise take the previous message of such a subject for the latest.
pub(crate) const LOST_SUBJECTS: &str = "Nats-Lost-Subjects";

/// A header on the last entry of a catch-up that contains the sender's commit index. The sender's
/// store lacks the messages that entries up to that index have replaced, so the replica must not be
/// read before it has applied those entries.
pub(crate) const COMMIT_INDEX: &str = "Nats-Commit-Index";

/// The header with the ids of removed messages that are still in the duplicate window, as JSON. The
/// last entry carries the last page of ids, and zero-length gaps before it carry the earlier pages.
pub(crate) const REMOVED_IDS: &str = "Nats-Removed-Ids";

/// Adopts the [`REMOVED_IDS`] and [`LOST_SUBJECTS`] in an entry's header.
pub(super) fn adopt_records(header: &[u8], replica: &mut Stream) {
    if let Some(ids) = json_header(header, REMOVED_IDS) {
        replica.import_ids(ids);
    }
    if let Some(subjects) = json_header(header, LOST_SUBJECTS) {
        replica.store().notify(move |store| store.import_lost_subjects(subjects));
    }
}

/// Returns the number of bytes that an entry counts for in the limit per turn, the windows, the
/// rate limit and the count of unsynced bytes. A large message is sent compressed, but is read and
/// stored at its full size.
pub(crate) fn weight(op: &StreamOp, entry: &[u8]) -> usize {
    let StreamOp::Message(message) = op else { return entry.len() };
    entry.len().max(message.subject.len() + message.header.len() + message.payload.len())
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct SyncRequest {
    #[serde(default)]
    pub peer: String,
    pub first_seq: u64,
    pub last_seq: u64,
    #[serde(default)]
    pub delete_ranges: bool,
    #[serde(default)]
    pub min_applied: u64,
    /// Our extension: the group's name, in a request to a follower.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub group: String,
    /// Our extension: the replica asks for [`SOURCE_POSITIONS`], [`EPOCHS`], [`LOST_SUBJECTS`] and
    /// [`COMMIT_INDEX`].
    #[serde(default)]
    pub state_headers: bool,
    /// Our extension: the replica asks for [`REMOVED_IDS`], which a repair never does.
    #[serde(default)]
    pub removed_ids: bool,
    /// Our extension: readers are waiting for these messages, so no rate limit applies.
    #[serde(default)]
    pub urgent: bool,
    /// Our extension: the replica only asks which messages the peer [holds](super::absences).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub state_only: bool,
}

impl SyncRequest {
    /// Returns a request of the replica on the server `own` for the messages from `first` to `last`.
    pub(super) fn new(
        own: PeerId,
        first: StreamSequence,
        last: StreamSequence,
        min_applied: Index,
    ) -> SyncRequest {
        SyncRequest {
            peer: own.to_string(),
            first_seq: first.get(),
            last_seq: last.get(),
            delete_ranges: true,
            min_applied: min_applied.0,
            state_headers: true,
            ..SyncRequest::default()
        }
    }

    /// Whether a direct request, which only our servers send, is for a repair.
    pub(crate) fn is_repair(&self) -> bool {
        !self.removed_ids
    }
}

/// A replica's open request for messages, and the messages that have arrived for it.
#[derive(Default)]
pub(super) struct Transfer {
    request: Option<OpenRequest>,
    /// Messages received but not yet stored.
    messages: VecDeque<Incoming>,
    /// The payloads of `messages`, and [`OVERHEAD`] for each.
    bytes: usize,
    /// Whether a job is applying `Repairs`, or the replica has not resumed since the job ended.
    has_job: bool,
    /// When to ask again.
    due: Time,
    /// How long a Go server may be silent. The value doubles with each request to the same leader,
    /// and is [`GO_STALLED_AFTER`] once messages have arrived.
    go_timeout: Time,
}

/// A request that was sent, and for which messages may arrive.
struct OpenRequest {
    /// The subject on which the messages arrive.
    inbox: String,
    /// The peer to which the request was sent. `None` if there is no such peer, or if a catch-up
    /// request had no subscriber.
    source: Option<PeerId>,
    /// Whether a Go server has sent messages for the request.
    has_go_transfer: bool,
}

/// Returns whether `peer` is a known server that does not run this implementation.
fn is_go_server(peer: PeerId, facts: &ClusterFacts) -> bool {
    facts.nodes.get(peer).is_some_and(|node| !node.is_ours())
}

impl Transfer {
    /// Returns whether the shard may send another request.
    pub(super) fn may_open(cx: &ReplicaTurn<'_>) -> bool {
        cx.work.inboxes.len() < MAX_REQUESTED
    }

    /// Returns the subject on which messages may arrive, or `None` if no request is open.
    pub(super) fn inbox(&self) -> Option<&str> {
        Some(&self.request.as_ref()?.inbox)
    }

    fn source(&self) -> Option<PeerId> {
        self.request.as_ref()?.source
    }

    /// Returns the bytes of the messages that wait to be stored.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether messages were received that do not count as stored yet.
    pub(super) fn has_messages(&self) -> bool {
        !self.messages.is_empty() || self.has_job
    }

    /// Like [`Transfer::has_messages`], but ignores the empty message that marks the end of a reply.
    pub(super) fn has_entries(&self) -> bool {
        self.messages.iter().any(|it| !it.payload.is_empty()) || self.has_job
    }

    pub(super) fn has_job(&self) -> bool {
        self.has_job
    }

    /// Records that a job stores what has arrived.
    pub(super) fn begin_job(&mut self) {
        debug_assert!(!self.has_job, "a transfer has one job at a time");
        self.has_job = true;
    }

    /// Returns whether the replica resumes after a job. It takes no message in that turn.
    pub(super) fn end_job(&mut self) -> bool {
        std::mem::take(&mut self.has_job)
    }

    /// Sends a request to `source` on `subject`. Each request uses a new inbox, because late messages
    /// from an earlier request would arrive out of order.
    pub(super) fn open(
        &mut self,
        subject: &str,
        request: &SyncRequest,
        source: Option<PeerId>,
        cx: &mut ReplicaTurn<'_>,
    ) {
        debug_assert!(self.request.is_none(), "the earlier request is closed first");
        debug_assert!(self.messages.is_empty(), "a new request repeats the unstored messages");
        self.due = cx.time + STALLED_AFTER;
        if source.is_some_and(|peer| is_go_server(peer, cx.facts)) {
            self.go_timeout = (self.go_timeout * 2).clamp(STALLED_AFTER, GO_STALLED_AFTER);
            self.due = cx.time + self.go_timeout;
        }

        let (system, id) = (&cx.facts.settings.system_account, cx.group.id());
        let mut inbox = "$JSC.R.".to_owned();
        cx.random.append_name(8, &mut inbox);
        cx.work.inboxes.insert(inbox.clone(), id);
        cx.engine.out.subscribe(system, id.client(), &inbox, None, Target::Cluster);

        // Serializing a plain struct cannot fail.
        let json = serde_json::to_vec(request).unwrap_or_default();
        cx.engine.out.send(system, id.client(), Outgoing::request(subject, &inbox, &json));
        self.request = Some(OpenRequest { inbox, source, has_go_transfer: false });
    }

    /// Makes the next check repeat the request.
    pub(super) fn repeat_soon(&mut self, now: Time) {
        self.due = now;
    }

    /// Ends the open request, and drops its unstored messages. The next request is due soon.
    pub(super) fn close(&mut self, cx: &mut ReplicaTurn<'_>) {
        self.messages = VecDeque::new();
        self.bytes = 0;
        self.due = cx.time + RETRY_INTERVAL;
        if let Some(OpenRequest { inbox, .. }) = self.request.take() {
            let group = cx.work.inboxes.remove(&inbox);
            debug_assert_eq!(group, Some(cx.group.id()), "the shard knows each open request");
            cx.engine.out.unsubscribe(&cx.facts.settings.system_account, &inbox, Target::Cluster);
        }
    }

    /// Records that the group has a new leader, and returns whether that leader must get a new
    /// request. A Go server keeps sending after it has lost the leadership, so its transfer is given
    /// [`STALLED_AFTER`] to continue.
    pub(super) fn leader_changed(
        &mut self,
        leader: PeerId,
        facts: &ClusterFacts,
        now: Time,
    ) -> bool {
        self.go_timeout = Time::ZERO;
        self.due = self.due.min(now + STALLED_AFTER);
        let may_continue = match self.request {
            Some(OpenRequest { source: Some(peer), has_go_transfer: true, .. }) => {
                is_go_server(peer, facts) && (peer == leader || facts.nodes.is_online(peer))
            }
            _ => false,
        };
        !may_continue && leader != facts.own
    }

    /// Records that a message has arrived. Returns `false` if the buffer is full, in which case the
    /// message must be dropped.
    pub(super) fn admit(&mut self, message: &Incoming, cx: &mut ReplicaTurn<'_>) -> bool {
        if self.bytes >= MAX_KEPT_BYTES {
            return false;
        }
        self.due = cx.time + STALLED_AFTER;
        if message.reply.is_empty() {
            return true;
        }

        cx.group.windows().record_received(cx.time);
        if let Some(OpenRequest { source: Some(peer), has_go_transfer, .. }) = &mut self.request {
            if is_go_server(*peer, cx.facts) {
                *has_go_transfer = true;
                self.go_timeout = GO_STALLED_AFTER;
                self.due = cx.time + GO_STALLED_AFTER;
            }
            cx.with_raft(|raft, now, _| raft.record_fetched_from(*peer, now));
        }
        true
    }

    /// Buffers a message until it can be stored.
    pub(super) fn push(&mut self, message: Incoming) {
        self.bytes += message.payload.len() + OVERHEAD;
        self.messages.push_back(message);
    }

    /// Returns the next message to store.
    pub(super) fn front(&self) -> Option<&Incoming> {
        self.messages.front()
    }

    /// Removes the next message, adopts what its headers say, and tells the peer the `outcome` of
    /// storing the message.
    pub(super) fn acknowledge(
        &mut self,
        outcome: &StoreResult<()>,
        progress: &mut Progress,
        cx: &mut ReplicaTurn<'_>,
    ) {
        let message = self.messages.pop_front().expect("the caller has handled the first message");
        let Incoming { reply, header, payload, .. } = message;
        self.bytes -= payload.len() + OVERHEAD;

        adopt_records(&header, cx.entry.stream_mut());
        if let Some(commit) = json_header(&header, COMMIT_INDEX) {
            progress.fetched_at = progress.fetched_at.max(Index(commit));
        }

        if !reply.is_empty() {
            let error = outcome.as_ref().err().map(ToString::to_string).unwrap_or_default();
            let (system, from) = (&cx.facts.settings.system_account, cx.group.id().client());
            cx.engine.out.send(system, from, Outgoing::to_peer(&reply, error.as_bytes()));
        }
    }

    /// Returns whether the request must be repeated because no message arrives.
    pub(super) fn has_stalled(&self, cx: &ReplicaTurn<'_>) -> bool {
        // Do not repeat the request while transfers to this server are still arriving. The request
        // may only be queued at its source, and a new request would discard the messages in flight.
        let awaits_turn = self.source().is_some_and(|source| {
            cx.facts.nodes.is_online(source)
                && cx.time < cx.group.windows().received_at() + STALLED_AFTER
                && cx.time < self.due + cx.facts.settings.raft.catch_up_turn
        });
        self.due <= cx.time && !self.has_messages() && !awaits_turn
    }

    pub(super) fn check_invariants(&self) {
        let bytes: usize = self.messages.iter().map(|it| it.payload.len() + OVERHEAD).sum();
        assert_eq!(self.bytes, bytes, "the bytes of a transfer's messages");
        assert!(self.go_timeout <= GO_STALLED_AFTER, "the wait for a Go server is bounded");
    }
}

/// Returns the value of a header that contains JSON, or `None` if it is missing or malformed.
pub(super) fn json_header<T: DeserializeOwned>(header: &[u8], name: &str) -> Option<T> {
    serde_json::from_slice(headers::value(header, name)?).ok()
}
