//! Catch-up from store to store: a replica fetches from its leader the messages that are no longer
//! in any log.
//!
//! The replica asks on the assignment's sync subject. The leader sends messages and gaps in order,
//! and the replica acknowledges each stored message that has a reply subject, which bounds the bytes
//! in flight. The replica applies no log entries meanwhile. Stored messages survive a restart, after
//! which the replica asks for the rest.
//!
//! The leader's side is [`crate::shard::replica::catchup_sender`]. Without a leader, see
//! [`super::unserved`].
//!
//! Invariants:
//! * A replica has at most one open request, and takes messages only from that request's inbox.
//! * The leader's positions in the stream's sources are made durable before the catch-up's last
//!   entry is stored. A replica that restarts after storing that entry does not ask again, and the
//!   messages from which the positions could be derived may no longer be in any store or log.

use super::StreamReplica;
use super::apply::{StoreJob, awaits_blocks};
use super::repair::{self, Repair, UnfetchedRange};
use super::state::Phase;
use super::unserved::UnservedCatchUp;
use crate::entries::stream::StreamOp;
use crate::shard::replica::write_back;
use crate::shard::{ClusterContext, is_over_after};
use cluster_raft::types::{Index, PeerId};
use jetstream::shard::{Level, StreamEntry, Target};
use jetstream_api::headers;
use jetstream_api::message::{Incoming, Outgoing};
use jetstream_api::types::StreamSequence;
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_store::file::MAX_BLOCK_SIZE;
use jetstream_store::source_positions::ExportedPositions;
use jetstream_stream::{Repairs, Stream};
use jetstream_util::time::Time;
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
/// How often the progress of a long catch-up is logged.
const REPORT_EVERY: Time = Time::from_secs(10);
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
/// A header on the last entry of a catch-up that contains the sender's commit index. The sender's
/// store lacks the messages that entries up to that index have replaced, so the replica must not be
/// read before it has applied those entries.
pub(crate) const COMMIT_INDEX: &str = "Nats-Commit-Index";
/// The header with the ids of removed messages that are still in the duplicate window, as JSON. The
/// last entry carries the last page of ids, and zero-length gaps before it carry the earlier pages.
pub(crate) const REMOVED_IDS: &str = "Nats-Removed-Ids";

/// Returns the number of bytes that an entry counts for in the limit per turn, the windows, the
/// rate limit and the count of unsynced bytes. A large message is sent compressed, but is read and
/// stored at its full size.
pub(crate) fn weight(op: &StreamOp, entry: &[u8]) -> usize {
    let StreamOp::Message(message) = op else { return entry.len() };
    entry.len().max(message.subject.len() + message.header.len() + message.payload.len())
}

/// The catch-up of a replica on this server.
#[derive(Default)]
pub(crate) struct CatchUp {
    request: RequestPhase,
    /// The last sequence that the replica needs. In a repair, the value is 0 if replay restores the
    /// messages after the replica's position.
    pub(super) last: StreamSequence,
    /// Set if the replica fetches lost messages rather than the messages after its last message.
    repair: Option<Repair>,
    /// A peer that has asked for a repair since the last request. This peer gets the next request
    /// if the group has no leader.
    pub(super) damaged_peer: Option<PeerId>,
    /// Set while all peers are reachable, and none of them serves as the leader.
    pub(super) unserved: Option<UnservedCatchUp>,
    /// Messages received but not yet stored.
    messages: VecDeque<Incoming>,
    bytes: usize,
    /// Whether a job is applying [`Repairs`], or the replica has not resumed since the job ended.
    has_job: bool,
    /// Whether the [`SOURCE_POSITIONS`] of the open request have been passed to a job that saves
    /// them.
    has_positions: bool,
    /// The open request is [urgent](SyncRequest::urgent).
    is_urgent: bool,
    /// When to ask again.
    due: Time,
    /// How long a Go server may be silent. The value doubles with each request to the same leader,
    /// and is [`GO_STALLED_AFTER`] once messages have arrived.
    go_timeout: Time,
    reported: Time,
}

/// Whether a catch-up has a request open. Each new request first closes the previous request.
///
/// ```text
///       a repair has no peer to ask          a request is sent
///      <----------------------------        ------------------->
/// Alone                              Closed                      Open
///      ---------------------------->        <-------------------
///       the repair takes its step            the inbox is closed
/// ```
#[derive(Default)]
enum RequestPhase {
    /// No request is open. The next request is sent when it is due.
    #[default]
    Closed,
    /// The repair has no peer to ask, and continues without a reply.
    Alone,
    /// A request was sent, and messages may arrive.
    Open {
        /// The subject on which the messages arrive.
        inbox: String,
        /// The peer to which the request was sent. `None` if there is no such peer, or if a
        /// catch-up request had no subscriber.
        source: Option<PeerId>,
        /// Whether a Go server has sent messages for the request.
        has_go_transfer: bool,
    },
}

impl RequestPhase {
    /// Closes an open request and returns its inbox. The other phases do not change.
    fn close(&mut self) -> Option<String> {
        let RequestPhase::Open { inbox, .. } = self else { return None };
        let inbox = std::mem::take(inbox);
        *self = RequestPhase::Closed;
        Some(inbox)
    }

    fn is_open(&self) -> bool {
        matches!(self, RequestPhase::Open { .. })
    }

    /// Returns the peer to which the open request was sent.
    fn source(&self) -> Option<PeerId> {
        let RequestPhase::Open { source, .. } = self else { return None };
        *source
    }
}

/// Returns whether `peer` is a known server that does not run this implementation.
fn is_go_server(peer: PeerId, cx: &ClusterContext<'_>) -> bool {
    cx.nodes.get(peer).is_some_and(|node| !node.is_ours())
}

impl CatchUp {
    /// Whether messages were received that do not count as stored yet.
    pub(crate) fn has_messages(&self) -> bool {
        !self.messages.is_empty() || self.has_job
    }

    /// Like [`CatchUp::has_messages`], but ignores the empty message that marks the end of a reply.
    pub(super) fn has_entries(&self) -> bool {
        self.messages.iter().any(|it| !it.payload.is_empty()) || self.has_job
    }

    /// Returns whether the catch-up can continue without hearing from a peer.
    pub(super) fn has_work(&self) -> bool {
        self.has_messages() || matches!(self.request, RequestPhase::Alone)
    }

    /// Whether a request is open, so that messages may arrive.
    pub(super) fn has_request(&self) -> bool {
        self.request.is_open()
    }

    pub(super) fn is_repair(&self) -> bool {
        self.repair.is_some()
    }

    /// Returns the peer to which the next request is sent if no leader accepts requests.
    fn next_source(&mut self, now: Time) -> Option<PeerId> {
        let damaged = self.damaged_peer.take();
        self.unserved.as_mut().map_or(damaged, |it| it.ask_next(damaged, now))
    }

    /// Returns the leader's source positions if the next message, which decodes to `op`, is the
    /// last message of the catch-up, and the stream has sources on this server or on the leader.
    /// The replica adopts the leader's epochs at that point, and one job saves both the positions
    /// and the epochs.
    fn positions_to_save(&self, op: &StreamOp, replica: &mut Stream) -> Option<Repairs> {
        let end = match op {
            StreamOp::Message(committed) => committed.after,
            StreamOp::Gap { first, count } => first.saturating_add(*count).saturating_sub(1),
            _ => return None,
        };
        if end < self.last.get() || self.has_positions || self.repair.is_some() {
            return None;
        }
        let header = &self.messages.front()?.header;
        let epochs = headers::value(header, EPOCHS).and_then(|it| serde_json::from_slice(it).ok());
        let has_new_epochs = replica.import_epochs(epochs);

        let json = headers::value(header, SOURCE_POSITIONS);
        let sent: Option<ExportedPositions> = json.and_then(|it| serde_json::from_slice(it).ok());
        let has_sources =
            !replica.config().sources.is_empty() || sent.as_ref().is_some_and(|it| !it.is_empty());
        (has_sources || has_new_epochs)
            .then(|| Repairs { positions: Some(sent), ..Repairs::default() })
    }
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
    /// Our extension: the replica asks for [`SOURCE_POSITIONS`], [`EPOCHS`] and [`COMMIT_INDEX`].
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
    /// Whether a direct request, which only our servers send, is for a repair.
    pub(crate) fn is_repair(&self) -> bool {
        !self.removed_ids
    }
}

impl StreamReplica {
    /// Starts fetching the messages after a replica's last message, up to `last`.
    pub(super) fn start_catch_up(&mut self, last: StreamSequence, cx: &mut ClusterContext<'_>) {
        self.start_fetching(last, None, cx);
        self.report_catch_up(cx);
    }

    /// Starts a catch-up or a repair.
    pub(super) fn start_fetching(
        &mut self,
        last: StreamSequence,
        repair: Option<Repair>,
        cx: &mut ClusterContext<'_>,
    ) {
        // The only member of a group keeps leading during a repair. It has no successor, and new
        // peers need its log before they can reply to repair requests.
        let keeps_lead = repair.is_some() && cx.groups.peers(self.id) == [cx.own];
        let catch_up =
            CatchUp { last, repair, due: cx.time, reported: cx.time, ..CatchUp::default() };
        self.phase.enter(Phase::Fetching(catch_up.into()));
        if self.leads() && !keeps_lead {
            cx.step_down(self.id, None);
        }
        cx.work.stalled.insert(self.id);
        self.update_status(cx);
        self.request_catch_up(cx);
    }

    fn report_catch_up(&self, cx: &mut ClusterContext<'_>) {
        let Some(catch_up) = self.phase.catch_up().filter(|c| c.repair.is_none()) else {
            return;
        };
        let stored = cx.engine.stream(self.stream).map(Stream::last_sequence).unwrap_or_default();
        let (label, last) = (self.label(), catch_up.last);
        let text = format!("Catchup for stream {label} is at sequence {stored} of {last}");
        cx.out.log(Level::Info, &text);
    }

    /// Returns whether the catch-up blocks readers that no other replica can serve: readers of lost
    /// messages, or a consumer that is only on this server.
    fn is_catch_up_urgent(&self, cx: &ClusterContext<'_>) -> bool {
        let Some(catch_up) = self.phase.catch_up() else { return false };
        let assigned = cx.meta.assignments().stream(&self.account, &self.name);
        let mut consumers = assigned.into_iter().flat_map(|stream| stream.consumers.values());
        catch_up.repair.is_some() || consumers.any(|it| it.group.peers == [cx.own])
    }

    /// Returns whether another server leads and accepts catch-up requests. A server that is elected
    /// while it lacks messages does not subscribe to the requests.
    pub(super) fn is_served(&self, cx: &ClusterContext<'_>) -> bool {
        self.leader.is_some_and(|leader| leader != cx.own)
            && cx.out.has_literal_interest(&cx.settings.system_account, self.sync.as_bytes())
    }

    /// Asks the leader for the messages that are still missing. Each request uses a new inbox,
    /// because late messages from an earlier request would arrive out of order.
    pub(super) fn request_catch_up(&mut self, cx: &mut ClusterContext<'_>) {
        self.close_inbox(cx);
        let is_urgent = self.is_catch_up_urgent(cx);
        let is_served = self.is_served(cx);
        let others = self.repair_peers(cx);
        let is_alone = others.as_ref().is_some_and(Vec::is_empty);
        let has_stopped = self.failure().is_some();
        let Some(catch_up) = self.phase.catch_up_mut() else { return };
        catch_up.is_urgent = is_urgent;
        catch_up.request = if is_alone { RequestPhase::Alone } else { RequestPhase::Closed };
        let Some((stream, raft)) = cx.engine.stream(self.stream).zip(cx.groups.raft(self.id))
        else {
            return;
        };
        if is_alone || has_stopped || cx.work.inboxes.len() >= MAX_REQUESTED {
            return;
        }

        let mut request = SyncRequest {
            peer: cx.own.to_string(),
            first_seq: stream.last_sequence().next().get(),
            last_seq: catch_up.last.get(),
            delete_ranges: true,
            min_applied: raft.log_start().index.0,
            group: String::new(),
            state_headers: true,
            removed_ids: catch_up.repair.is_none(),
            urgent: is_urgent,
            state_only: false,
        };

        let system = &cx.settings.system_account;
        let has_leader = self.leader.is_some_and(|leader| leader != cx.own);
        let mut subject = self.sync.clone();
        let mut source = self.leader;
        if let Some(repair) = &mut catch_up.repair {
            let Some((first, last)) = repair::wanted(stream, !catch_up.last.is_zero()) else {
                return;
            };
            repair.asked_from = first;
            request.first_seq = first.get();
            request.last_seq = last.get();
            request.min_applied = cx.groups.handed_over(self.id).0;
            // A Go server answers only while it leads. Each request to a Go follower would wait for
            // its timeout.
            let mut peers = raft.members().peers.clone();
            peers.extend(others.into_iter().flatten());
            peers.retain(|peer| {
                *peer != cx.own && (Some(*peer) == self.leader || cx.has_extensions(*peer))
            });

            // The leader is asked first, then the peers in the order of their ids.
            let next = repair::next_peer(&peers, repair.peer);
            let leader = self.leader.filter(|leader| *leader != cx.own && repair.peer.is_none());
            repair.ask(leader.or(next));
            if repair.peer.is_none() && self.lead.is_some() {
                return;
            }
            if let Some(peer) = repair.peer
                && (Some(peer) != self.leader || (!is_served && cx.has_extensions(peer)))
            {
                subject = repair::subject(peer);
                request.group = self.group.clone();
                source = Some(peer);
            }
        } else if let Some(peer) = catch_up.next_source(cx.time)
            && !is_served
        {
            subject = repair::subject(peer);
            request.group = self.group.clone();
            source = Some(peer);
        } else if !has_leader {
            return;
        }

        // If the request has no subscriber yet, repeat it at the next check. A Go leader subscribes
        // a moment after its election, and a 2.14 leader that moves a single replica leads for only
        // half a second at a time.
        let is_seen =
            catch_up.repair.is_some() || cx.out.has_literal_interest(system, subject.as_bytes());
        catch_up.due = if is_seen { cx.time + STALLED_AFTER } else { cx.time };
        let source = if is_seen { source } else { None };
        if source.is_some_and(|peer| is_go_server(peer, cx)) {
            catch_up.go_timeout = (catch_up.go_timeout * 2).clamp(STALLED_AFTER, GO_STALLED_AFTER);
            catch_up.due = cx.time + catch_up.go_timeout;
        }

        let mut inbox = "$JSC.R.".to_owned();
        cx.random.append_name(8, &mut inbox);
        cx.work.inboxes.insert(inbox.clone(), self.id);
        cx.out.subscribe(system, self.id.client(), &inbox, None, Target::Cluster);
        // Serializing a plain struct cannot fail.
        let json = serde_json::to_vec(&request).unwrap_or_default();
        cx.out.send(system, self.id.client(), Outgoing::request(&subject, &inbox, &json));
        catch_up.request = RequestPhase::Open { inbox, source, has_go_transfer: false };
    }

    /// Asks a new leader for the missing messages. A Go server keeps sending after it has lost the
    /// leadership, so its transfer is given [`STALLED_AFTER`] to continue.
    pub(super) fn catch_up_from(&mut self, leader: PeerId, cx: &mut ClusterContext<'_>) {
        let Some(catch_up) = self.phase.catch_up_mut() else { return };
        catch_up.go_timeout = Time::ZERO;
        let may_continue = match catch_up.request {
            RequestPhase::Open { source: Some(peer), has_go_transfer: true, .. } => {
                is_go_server(peer, cx) && (peer == leader || cx.nodes.is_online(peer))
            }
            _ => false,
        };
        catch_up.due = catch_up.due.min(cx.time + STALLED_AFTER);
        if !may_continue && leader != cx.own {
            self.request_catch_up(cx);
        }
    }

    /// Buffers a message of the catch-up until it can be stored, unless the buffer is full.
    pub(crate) fn catch_up_received(&mut self, message: &Incoming, cx: &mut ClusterContext<'_>) {
        let now = cx.time;
        if let Some(catch_up) = self.phase.catch_up_mut().filter(|it| it.bytes < MAX_KEPT_BYTES) {
            catch_up.due = now + STALLED_AFTER;
            if !message.reply.is_empty() {
                cx.groups.windows().record_received(now);
                if let RequestPhase::Open { source: Some(peer), has_go_transfer, .. } =
                    &mut catch_up.request
                    && is_go_server(*peer, cx)
                {
                    *has_go_transfer = true;
                    catch_up.go_timeout = GO_STALLED_AFTER;
                    catch_up.due = now + GO_STALLED_AFTER;
                }
                if let Some(source) = catch_up.request.source() {
                    cx.with_raft(self.id, |raft, now, _| raft.record_fetched_from(source, now));
                }
            }
            if !catch_up.is_repair()
                && let Some(unfetched) = UnfetchedRange::decode(&message.payload, now)
            {
                if let Some(unserved) = &mut catch_up.unserved {
                    unserved.declined(unfetched);
                }
                return;
            }
            catch_up.bytes += message.payload.len() + OVERHEAD;
            catch_up.messages.push_back(message.clone());
        }
    }

    /// Ends the current request of a catch-up. The next request is sent soon afterwards.
    pub(super) fn close_inbox(&mut self, cx: &mut ClusterContext<'_>) {
        let Some(catch_up) = self.phase.catch_up_mut() else { return };
        catch_up.messages = VecDeque::new();
        catch_up.bytes = 0;
        catch_up.has_positions = false;
        catch_up.due = cx.time + RETRY_INTERVAL;
        if let Some(inbox) = catch_up.request.close()
            && cx.work.inboxes.remove(&inbox).is_some()
        {
            cx.out.unsubscribe(&cx.settings.system_account, &inbox, Target::Cluster);
        }
    }

    /// Ends the catch-up of a replica, if it has one.
    pub(super) fn end_catch_up(&mut self, cx: &mut ClusterContext<'_>) {
        if self.is_catching_up() {
            self.close_inbox(cx);
            self.phase.enter(Phase::Applying);
        }
    }

    /// Stores a bounded batch of the messages that a replica has received.
    pub(super) fn store_caught_up(&mut self, cx: &mut ClusterContext<'_>) {
        if !cx.work.write_back.holds_back(self.stream) && self.reserve_for_repair(cx) {
            self.store_batch(cx);
            write_back::advance(cx);
        }
    }

    /// Reserves the write budget for the next job of a repair, which rewrites and syncs one block at
    /// a time. Returns `false` if the repair must wait.
    fn reserve_for_repair(&self, cx: &mut ClusterContext<'_>) -> bool {
        let catch_up = self.phase.catch_up();
        let Some(catch_up) = catch_up.filter(|it| it.repair.is_some() && !it.has_job) else {
            return true;
        };
        let stored = cx.engine.stream(self.stream).map_or(0, |it| it.state().bytes);
        let block = MAX_BLOCK_SIZE.min(stored.saturating_add(catch_up.bytes as u64));
        write_back::reserve(self.stream, block as usize, cx)
    }

    /// Stores the messages of one turn, as far as the write budget allows.
    fn store_batch(&mut self, cx: &mut ClusterContext<'_>) {
        // Treat the set of peers as unknown while the assignments are being recovered, because an
        // outdated assignment may omit a peer that has the messages.
        let others =
            if cx.meta.assignments().is_recovering() { None } else { self.repair_peers(cx) };
        let Some(catch_up) = self.phase.catch_up_mut() else { return };
        if let RequestPhase::Alone = catch_up.request {
            catch_up.request = RequestPhase::Closed;
        }
        let system = &cx.settings.system_account;
        let mut left = match catch_up.repair {
            Some(_) => MAX_REPAIR_BYTES_PER_TURN,
            None => MAX_BYTES_PER_TURN,
        };

        let mut is_over = false;
        let mut failure = None;
        let mut for_repair = Vec::new();
        let mut is_garbled = false;
        if std::mem::take(&mut catch_up.has_job) {
            left = 0;
        }

        let waiting = catch_up.messages.len();
        while left > 0
            && !is_over
            && !is_over_after(waiting - catch_up.messages.len(), cx.out)
            && let Some(op) = catch_up.messages.front().map(|next| StreamOp::decode(&next.payload))
        {
            if let Ok(StreamOp::Message(committed)) = &op
                && catch_up.repair.is_none()
            {
                let replica = cx.engine.stream(self.stream);
                if let Some(limits) = replica.and_then(|it| it.limits_needed_for(committed)) {
                    failure = cx
                        .with_stream(self.stream, |it, cx| it.enforce_limits(limits, cx))
                        .unwrap_or(Ok(()))
                        .err();
                    break;
                }
                if awaits_blocks(self.stream, committed, cx) {
                    break;
                }
            }

            if let Some((op, replica)) = op.as_ref().ok().zip(cx.engine.replica(self.stream))
                && let Some(positions) = catch_up.positions_to_save(op, replica)
            {
                cx.with_stream(self.stream, StreamEntry::end_applying);
                if cx.engine.can_apply(self.stream)
                    && cx.with_stream(self.stream, |it, cx| it.spawn_repair(positions, cx))
                        == Some(true)
                {
                    catch_up.has_job = true;
                    catch_up.has_positions = true;
                    self.progress.job = Some(StoreJob::Other);
                }
                return;
            }

            let Some(Incoming { payload, .. }) = catch_up.messages.front() else { break };
            let size = op.as_ref().map_or(payload.len(), |op| weight(op, payload)) + OVERHEAD;
            let appends = catch_up.repair.is_none() && matches!(op, Ok(StreamOp::Message(_)));
            if appends && !write_back::reserve(self.stream, size, cx) {
                break;
            }

            let Some(Incoming { reply, header, payload, .. }) = catch_up.messages.pop_front()
            else {
                break;
            };
            let Some(replica) = cx.engine.replica(self.stream) else { return };
            catch_up.bytes = catch_up.bytes.saturating_sub(payload.len() + OVERHEAD);
            left = left.saturating_sub(size + header.len());

            let stored = match op {
                _ if payload.is_empty() => {
                    is_over = true;
                    Ok(())
                }
                _ if catch_up.repair.is_some() => {
                    for_repair.push(payload.clone());
                    Ok(())
                }
                Ok(StreamOp::Message(committed)) => replica.fill(&committed, cx.now),
                Ok(StreamOp::Gap { first, count }) => replica.fill_gap(first, count, cx.now),
                _ => {
                    is_garbled = true;
                    Err(StoreError::Other("bad catchup msg".to_owned()))
                }
            };

            if let Some(ids) = headers::value(&header, REMOVED_IDS)
                .and_then(|json| serde_json::from_slice(json).ok())
            {
                replica.import_ids(ids);
            }
            if let Some(commit) = headers::value(&header, COMMIT_INDEX)
                .and_then(|text| serde_json::from_slice(text).ok())
            {
                self.progress.fetched_at = self.progress.fetched_at.max(Index(commit));
            }

            let error = stored.as_ref().err().map(ToString::to_string).unwrap_or_default();
            if !reply.is_empty() {
                cx.out.send(system, self.id.client(), Outgoing::to_peer(&reply, error.as_bytes()));
            }
            is_over |= stored.is_err();
            // If a message was lost or garbled in transit, the next request fetches it again.
            failure =
                stored.err().filter(|error| *error != StoreError::SequenceMismatch && !is_garbled);
        }

        let Some(replica) = cx.engine.replica(self.stream) else { return };
        let mut is_complete = replica.last_sequence() >= catch_up.last;
        let mut wants_next_part = false;
        if let Some(repair) = &mut catch_up.repair {
            let is_up_to_date = !catch_up.last.is_zero();
            let repairs =
                repair.read(replica, &for_repair, others.as_deref(), is_up_to_date, cx.time);
            catch_up.has_job = !repairs.is_empty();
            let wanted = repair::wanted(replica, is_up_to_date);
            is_complete = !catch_up.has_job && wanted.is_none();
            wants_next_part = !catch_up.has_job
                && (is_over || !catch_up.request.is_open())
                && wanted.is_some_and(|(first, _)| {
                    std::mem::replace(&mut repair.asked_from, first) < first
                });
            if catch_up.has_job
                && cx.with_stream(self.stream, |it, cx| it.spawn_repair(repairs, cx)) == Some(true)
            {
                self.progress.job = Some(StoreJob::Other);
            }
        }
        cx.with_stream(self.stream, StreamEntry::end_applying);

        if is_complete && failure.is_none() {
            self.progress.fetched = self.progress.fetched.max(catch_up.last);
            cx.with_stream(self.stream, |it, cx| it.sync_through(self.progress.fetched, cx));
            match catch_up.repair.take() {
                Some(repair) => self.report_repair(&repair, cx),
                None => {
                    let text = format!("Catchup for stream {} complete", self.label());
                    cx.out.log(Level::Info, &text);
                    self.forget_missing_files(cx);
                }
            }
            self.end_catch_up(cx);
        } else if wants_next_part && failure.is_none() {
            self.request_catch_up(cx);
        } else if is_over {
            if is_garbled {
                let text =
                    format!("Catchup for stream {} received an invalid message", self.label());
                cx.out.log(Level::Warn, &text);
            }
            self.close_inbox(cx);
        }

        if let Some(error) = failure {
            self.store_failed(&error, cx);
        }
    }

    /// Handles the outcome of the job that has restored lost messages, or saved the positions in
    /// the stream's sources.
    pub(super) fn end_repair_job(
        &mut self,
        restored: StoreResult<u64>,
        cx: &mut ClusterContext<'_>,
    ) {
        let Some(catch_up) = self.phase.catch_up_mut() else { return };
        match restored {
            Ok(restored) => {
                if let Some(repair) = &mut catch_up.repair {
                    repair.restored += restored;
                }
            }
            Err(error) => {
                catch_up.has_positions = false;
                self.store_failed(&error, cx);
            }
        }
    }

    /// Logs the progress of a long catch-up. Repeats the request if the catch-up has stalled or its
    /// urgency has changed.
    pub(in crate::shard::replica) fn check_catch_up(&mut self, cx: &mut ClusterContext<'_>) {
        let returns_to_leader = self.check_unserved(cx);
        let is_urgent = self.is_catch_up_urgent(cx);
        let Some(catch_up) = self.phase.catch_up_mut() else { return };
        // Repeat the request if a different rate limit now applies. That is unnecessary with a Go
        // leader, which applies no rate limit.
        let changes_pace = (returns_to_leader || is_urgent != catch_up.is_urgent)
            && !catch_up.has_job
            && self.leader.is_some_and(|leader| cx.has_extensions(leader));
        // Do not repeat the request while transfers to this server are still arriving. The request
        // may only be queued at its source, and a new request would discard the messages in flight.
        let awaits_turn = catch_up.request.source().is_some_and(|source| {
            cx.nodes.is_online(source)
                && cx.time < cx.groups.windows().received_at() + STALLED_AFTER
                && cx.time < catch_up.due + cx.settings.raft.catch_up_turn
        });
        let is_due =
            changes_pace || (catch_up.due <= cx.time && !catch_up.has_messages() && !awaits_turn);
        if catch_up.reported + REPORT_EVERY <= cx.time {
            catch_up.reported = cx.time;
            self.report_catch_up(cx);
        }
        if is_due {
            self.request_catch_up(cx);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::entries::stream::StreamOp;
    use crate::shard::tests::operator::assert_has;
    use crate::shard::tests::rejoin::catching_up;
    use crate::shard::tests::script::{SECOND, numbers, text};
    use crate::shard::tests::test_cluster::{Profile, TestCluster};

    use serde_json::json;

    #[test]
    #[ignore = "long"]
    fn a_replica_refuses_a_catch_up_entry_that_is_out_of_order() {
        use jetstream_stream::ReplicatedMessage;
        for storage in ["file", "memory"] {
            let mut cluster = TestCluster::with_stream(json!({ "storage": storage }));
            cluster.take_down(2);
            cluster.fill(0..1);
            cluster.discard_log(Some("S"));
            let (leader, sync) = (cluster.leader("S"), cluster.assignment("S").sync);
            cluster.drop_messages(&sync, Some(leader));
            let requests = cluster.subscribe_as_system(2, &sync);
            cluster.start(2);
            cluster.seconds(5);
            let inbox = crate::shard::tests::script::text(
                &cluster.take(requests).pop().expect("a request").reply,
            );
            let skip =
                StreamOp::Message(ReplicatedMessage { after: 10, ..ReplicatedMessage::default() })
                    .encode()
                    .expect("an entry");
            let errors = cluster.subscribe_as_system(2, "errors");
            cluster.publish_as_system(2, &inbox, "errors", &skip);
            cluster.seconds(1);
            assert!(!cluster.take(errors).pop().expect("an answer").payload.is_empty());
            cluster.drop_nothing();
            assert_has!(cluster.send("s.a", "", "1"), { "seq": 2 });
            assert_eq!(cluster.content("S"), numbers(0..2));
        }
    }

    #[test]
    #[ignore = "long"]
    fn replica_catches_up_although_the_missed_messages_have_expired() {
        let mut cluster = TestCluster::with_stream(json!({ "max_age": 100 * SECOND }));
        cluster.fill(0..5);
        let away = cluster.followers("S")[0];
        cluster.stop(away);
        cluster.fill(5..10);
        cluster.outdate_log("S");
        cluster.fill(10..15);
        cluster.start(away);
        assert_eq!(cluster.extent("S"), [5, 11, 15]);
        assert!(!cluster.log().contains("critical"), "{}", cluster.log());
    }

    #[test]
    #[ignore = "long"]
    fn replica_restarted_during_a_catch_up_stays_unhealthy_until_caught_up() {
        let (mut cluster, away) = catching_up();
        cluster.fill(10..12);
        for _ in 0..2 {
            (0..3).filter(|server| *server != away).for_each(|server| cluster.stop(server));
            cluster.stop(away);
            cluster.start(away);
            cluster.seconds(20);
            assert!(cluster.health_problem(away).is_some());
        }
        (0..3).filter(|server| *server != away).for_each(|server| cluster.start(server));
        cluster.mute(&[]);
        assert_eq!(cluster.content("S"), numbers(0..12));
    }

    #[test]
    #[ignore = "long"]
    fn a_catch_up_that_ends_early_or_delivers_garbage_is_requested_again() {
        let (mut cluster, away) = catching_up();
        let requests = cluster.subscribe_as_system(away, "$JSC.SYNC.>");
        for response in [&b""[..], b"\x0e\x80", b"\x05{}"] {
            cluster.seconds(4);
            let request = cluster
                .take(requests)
                .pop()
                .unwrap_or_else(|| panic!("no request\n{}", cluster.log()));
            cluster.publish_as_system(away, &text(&request.reply), "", response);
        }
        cluster.mute(&[]);
        assert_eq!(cluster.content("S"), numbers(0..10));
    }

    #[test]
    #[ignore = "long"]
    fn a_follower_keeps_its_leader_while_catch_up_messages_arrive_even_without_heartbeats() {
        let (mut cluster, away) = catching_up();
        let has_leader = |cluster: &TestCluster| {
            let shard = cluster.cluster_of(away);
            let id = shard.work.stalled.first().expect("a catch-up");
            shard.groups.raft(*id).expect("its group").leader().is_some()
        };
        let requests = cluster.subscribe_as_system(away, "$JSC.SYNC.>");
        cluster.fill(10..11);
        cluster.seconds(4);
        let inbox = text(&cluster.take(requests).pop().expect("a request").reply);
        let group = cluster.assignment("S").group.name;
        cluster.drop_messages(&format!("$NRG.AE.{group}"), Some(away));

        for first in 1..10 {
            let gap = StreamOp::Gap { first, count: 1 }.encode().expect("an entry");
            cluster.publish_as_system(away, &inbox, "acknowledgements", &gap);
            cluster.seconds(2);
            assert!(has_leader(&cluster), "after {first} messages");
        }
        assert!(cluster.take(requests).is_empty());
        cluster.wait_until("a silent leader is given up", |cluster| !has_leader(cluster));
    }

    #[test]
    #[ignore = "long"]
    fn a_transfer_from_a_go_server_survives_a_pause_and_a_change_of_leader() {
        let mut profiles = vec![Profile { is_like_go: true, ..Profile::default() }; 3];
        profiles[2].is_like_go = false;
        let mut cluster = TestCluster::of(profiles, Default::default(), 1);
        cluster.add_stream(json!({}));
        cluster.take_down(2);
        cluster.fill(0..10);
        cluster.outdate_log("S");
        cluster.mute(&["$JSC.SYNC."]);
        let requests = cluster.subscribe_as_system(0, "$JSC.SYNC.>");
        cluster.start(2);

        // Unanswered requests are repeated after 3, 6 and 10 s.
        cluster.seconds(13);
        let inbox = text(&cluster.take(requests).pop().expect("a request").reply);
        let send = |cluster: &mut TestCluster, first| {
            let gap = StreamOp::Gap { first, count: 1 }.encode().expect("an entry");
            cluster.publish_as_system(2, &inbox, "acknowledgements", &gap);
        };
        let requests_within = |cluster: &mut TestCluster, seconds| {
            cluster.seconds(seconds);
            cluster.take(requests).len()
        };
        assert_eq!(requests_within(&mut cluster, 4), 0);

        send(&mut cluster, 1);
        assert_eq!(requests_within(&mut cluster, 8), 0, "a pause");
        let source = cluster.leader("S");
        cluster.make_leader("S", 1 - source);
        send(&mut cluster, 2);
        assert_eq!(requests_within(&mut cluster, 8), 0, "the former leader sends");
        assert_eq!(requests_within(&mut cluster, 4), 1, "the transfer has stopped");
        cluster.make_leader("S", source);
        // The replica asks at the election, and again when the new leader has subscribed.
        assert_eq!(requests_within(&mut cluster, 1), 2, "the former leader is silent");
    }

    #[test]
    #[ignore = "long"]
    fn stream_deleted_during_a_catch_up_stays_deleted() {
        let (mut cluster, away) = catching_up();
        cluster.api(0, "STREAM.DELETE.S", "");
        cluster.mute(&[]);
        cluster.seconds(10);
        assert!(
            cluster.running(away).engine().hosted("A", "S").is_none()
                && cluster.stored_logs(away).is_empty()
        );
        assert!(
            cluster.cluster_of(away).work.open_catch_ups() == 0
                && cluster.health_problem(away).is_none()
        );
    }

    #[test]
    fn replica_with_a_full_disk_completes_its_catch_up_once_space_is_freed() {
        let (mut cluster, away) = catching_up();
        cluster.synced_disk(away).fill_up();
        // Publish more than fits into the last block of the replica's files.
        cluster.send_all(&[("s.a", "", "x".repeat(100_000).as_str()); 3]);
        cluster.mute(&[]);
        cluster.seconds(15);
        assert!(cluster.health_problem(away).is_some() && cluster.common_content("S").is_err());
        cluster.disk(away).set_capacity(None);
        assert_eq!(cluster.extent("S"), [13, 1, 13]);
    }

    /// Regression test: a publish that was repeated after a scale-up and a step-down was stored
    /// again.
    #[test]
    #[ignore = "long"]
    fn a_catch_up_transfers_the_ids_of_removed_messages() {
        // These ids need several pages, and the longer ids are sent as digests.
        let headers: Vec<String> =
            (1..=150).map(|n| format!("Nats-Msg-Id: {}", "é".repeat(n))).collect();
        let messages: Vec<_> = headers.iter().map(|it| ("s.a", it.as_str(), "")).collect();
        for (storage, keep) in [("file", 0_u64), ("file", 100), ("memory", 0)] {
            let config =
                json!({ "num_replicas": 1, "storage": storage, "duplicate_window": 600 * SECOND });
            let mut cluster = TestCluster::with_stream(config);
            let first = cluster.leader("S");
            cluster.send_all(&messages);
            cluster.call_ok("STREAM.PURGE.S", json!({ "keep": keep }));
            cluster.update("S", json!({ "num_replicas": 3 }));
            cluster.settled("S");
            assert_eq!(cluster.extent("S"), [keep, 151 - keep, 150]);

            cluster.make_leader("S", (first + 1) % 3);
            let acks = cluster.send_all(&messages);
            let duplicates = acks.iter().filter(|ack| ack["duplicate"] == true).count();
            assert_eq!(duplicates, 150, "{storage}, {keep} kept");
        }
    }
}
