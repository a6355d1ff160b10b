//! Catch-up from store to store: a replica fetches from its leader the messages that are no longer in any log.
//!
//! The replica asks on the assignment's sync subject. The leader sends messages and gaps in order, and the replica
//! acknowledges each message once stored, which bounds the bytes in flight. The replica applies no log entries
//! meanwhile. Stored messages survive a restart, after which the replica asks for the rest.

use super::apply::awaits_blocks;
use super::repair::{self, Repair};
use super::streams::StreamReplica;
use crate::entries::stream::StreamOp;
use crate::raft::Time;
use crate::raft::types::Index;
use crate::shard::{ClusterContext, ClusterState, is_over_after};
use bytes::Bytes;
use jetstream::headers;
use jetstream::shard::{ClientId, GroupId, Incoming, Level, Outgoing, StreamEntry, Target};
use jetstream::store::error::StoreError;
use jetstream::store::filter::SubjectFilter;
use jetstream::store::limits::Limits;
use jetstream::store::message::StoredMessage;
use jetstream::store::{Access, Lookup};
use jetstream::stream::{ReplicatedMessage, StoreRules, Stream};
use jetstream::types::StreamSequence;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// How long a replica waits for the next message before it asks again.
const STALLED_AFTER: Time = Time::from_secs(3);
/// How long it waits before it asks again when a catch-up has ended early.
const RETRY_INTERVAL: Time = Time::from_millis(250);
/// How long the leader waits for the next acknowledgement.
const SILENT_FOR: Time = Time::from_secs(30);
/// How often the progress of a long catch-up is logged.
const REPORT_EVERY: Time = Time::from_secs(10);
/// Bytes that may be in flight to one replica, and the default limit for all replicas together.
const WINDOW_BYTES: usize = 8 << 20;
const ALL_WINDOWS_BYTES: usize = 32 << 20;
/// Bytes that the leader sends, or a replica stores, in one turn.
const MAX_BYTES_PER_TURN: usize = 1 << 20;
/// Bytes charged per message in addition to its size.
const OVERHEAD: usize = 256;
/// Bytes that a replica buffers while its store is busy. A reference leader keeps 64 MiB in flight.
const MAX_KEPT_BYTES: usize = 160 << 20;
/// The most catch-ups that one server requests at a time, and the most that it serves.
const MAX_REQUESTED: usize = 32;
const MAX_SERVED: usize = 128;

/// The header of the last entry in which a leader of ours sends its positions in its sources, as
/// JSON. The messages that showed them may be removed. They may be ahead of that entry, but cover
/// only committed messages, which the replica applies before it leads.
const SOURCE_POSITIONS: &str = "Nats-Source-Positions";
/// The header of that entry with the sender's commit index. Its store lacks the messages that entries
/// up to there have replaced, so the replica must not be read before it has applied those.
const COMMIT_INDEX: &str = "Nats-Commit-Index";

/// The catch-up of a replica on this server.
pub(crate) struct CatchUp {
    /// The subject on which the messages arrive; empty between two requests.
    inbox: String,
    /// The last sequence that the replica needs. In a repair: 0 if replay restores the messages after its position.
    last: StreamSequence,
    /// Set if the replica fetches lost messages rather than those after its last one.
    repair: Option<Repair>,
    /// Messages received but not yet stored.
    messages: VecDeque<Incoming>,
    bytes: usize,
    /// When to ask again.
    due: Time,
    reported: Time,
}

impl CatchUp {
    /// Whether messages were received that do not count as stored yet.
    pub fn has_messages(&self) -> bool {
        !self.messages.is_empty() || self.repair.as_ref().is_some_and(|repair| repair.has_task)
    }
}

/// The catch-up of a replica on another server.
pub(crate) struct CatchupSender {
    group: GroupId,
    peer: String,
    inbox: Bytes,
    next: StreamSequence,
    last: StreamSequence,
    /// The replica understands entries for runs of deleted sequences.
    takes_ranges: bool,
    takes_headers: bool,
    /// The replica has asked this server for a repair, leader or not.
    is_repair: bool,
    under_way: usize,
    last_seen: Time,
}

#[derive(Serialize, Deserialize)]
struct SyncRequest {
    #[serde(default)]
    peer: String,
    first_seq: u64,
    last_seq: u64,
    #[serde(default)]
    delete_ranges: bool,
    #[serde(default)]
    min_applied: u64,
    /// Our extension: the group's name, in a request to a follower.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    group: String,
    /// Our extension: the replica asks for [`SOURCE_POSITIONS`] and [`COMMIT_INDEX`].
    #[serde(default)]
    state_headers: bool,
}

/// A stored message as a catch-up carries it.
fn entry_of(message: &StoredMessage, limits: Limits) -> StreamOp {
    StreamOp::Message(ReplicatedMessage {
        after: message.sequence().get(),
        timestamp: message.timestamp(),
        subject: message.subject_bytes(),
        header: message.header_bytes(),
        payload: message.payload_bytes(),
        rules: Some(StoreRules { limits, ..StoreRules::default() }),
        ..ReplicatedMessage::default()
    })
}

impl ClusterState {
    /// Starts fetching the messages after a replica's last one, up to `last`.
    pub(crate) fn start_catch_up(
        &mut self,
        id: GroupId,
        last: StreamSequence,
        cx: &mut ClusterContext<'_>,
    ) {
        self.start_fetching(id, last, None, cx);
        self.report_catch_up(id, cx);
    }

    /// Starts a catch-up or a repair.
    pub(crate) fn start_fetching(
        &mut self,
        id: GroupId,
        last: StreamSequence,
        repair: Option<Repair>,
        cx: &mut ClusterContext<'_>,
    ) {
        let Some(replica) = self.stream_replicas.get_mut(&id) else { return };
        let (inbox, messages, time) = (String::new(), VecDeque::new(), cx.time);
        replica.progress.catch_up =
            Some(CatchUp { inbox, last, repair, messages, bytes: 0, due: time, reported: time });
        if replica.leads.is_some() {
            self.give_up_leadership(id, cx);
        }
        self.replication.stalled.insert(id);
        self.update_replica_status(id, cx);
        self.request_catch_up(id, cx);
    }

    fn report_catch_up(&self, id: GroupId, cx: &mut ClusterContext<'_>) {
        let Some(replica) = self.stream_replicas.get(&id) else { return };
        let Some(catch_up) = replica.progress.catch_up.as_ref().filter(|c| c.repair.is_none())
        else {
            return;
        };
        let stored =
            cx.engine.stream(replica.stream).map(Stream::last_sequence).unwrap_or_default();
        let (label, last) = (replica.label(), catch_up.last);
        let text = format!("Catchup for stream {label} is at sequence {stored} of {last}");
        cx.out.log(Level::Info, &text);
    }

    /// Asks the leader for what is still missing, with a new inbox: late messages of an earlier request would be
    /// out of order.
    pub(crate) fn request_catch_up(&mut self, id: GroupId, cx: &mut ClusterContext<'_>) {
        self.close_inbox(id, cx);
        let Some(replica) = self.stream_replicas.get_mut(&id) else { return };
        let Some(catch_up) = &mut replica.progress.catch_up else { return };
        let Some((stream, raft)) = cx.engine.stream(replica.stream).zip(self.groups.raft(id))
        else {
            return;
        };
        if replica.failure.is_some() || self.replication.inboxes.len() >= MAX_REQUESTED {
            return;
        }
        let mut request = SyncRequest {
            peer: self.own.to_string(),
            first_seq: stream.last_sequence().next().get(),
            last_seq: catch_up.last.get(),
            delete_ranges: true,
            min_applied: raft.log_start().index.0,
            group: String::new(),
            state_headers: true,
        };
        let mut subject = replica.sync.clone();
        if let Some(repair) = &mut catch_up.repair {
            let Some((first, last)) = repair::wanted(stream, !catch_up.last.is_zero()) else {
                return;
            };
            (request.first_seq, request.last_seq) = (first.get(), last.get());
            request.min_applied = self.groups.handed_over(id).0;
            // A Go server answers only while it leads. Each request to a Go follower would wait for its timeout.
            let system = &self.settings.system_account;
            let mut peers = raft.members().peers.clone();
            peers.retain(|peer| {
                *peer != self.own
                    && (Some(*peer) == replica.leader
                        || cx.out.has_interest(system, repair::subject(*peer).as_bytes()))
            });
            let peers = || peers.iter().copied();
            let next = peers().filter(|peer| Some(*peer) > repair.peer).min().or(peers().min());
            let leader =
                replica.leader.filter(|leader| *leader != self.own && repair.peer.is_none());
            repair.peer = leader.or(next);
            if let Some(follower) = repair.peer.filter(|peer| Some(*peer) != replica.leader) {
                (subject, request.group) = (repair::subject(follower), replica.group.clone());
            }
        } else if replica.leader.is_none_or(|leader| leader == self.own) {
            return;
        }
        // A Go leader subscribes a moment after its election. One of version 2.14 that moves a single replica leads
        // for only half a second at a time, so the next check must ask again.
        let system = &self.settings.system_account;
        let is_seen = catch_up.repair.is_some() || cx.out.has_interest(system, subject.as_bytes());
        catch_up.due = if is_seen { cx.time + STALLED_AFTER } else { cx.time };
        catch_up.inbox.push_str("$JSC.R.");
        self.random.append_name(8, &mut catch_up.inbox);
        self.replication.inboxes.insert(catch_up.inbox.clone(), id);
        cx.out.subscribe(system, id.client(), &catch_up.inbox, None, Target::Cluster);
        // Serializing a plain struct cannot fail.
        let json = serde_json::to_vec(&request).unwrap_or_default();
        let reply = catch_up.inbox.as_bytes();
        let message = Outgoing { reply, ..Outgoing::plain(subject.as_bytes(), &json) };
        cx.out.send(system, id.client(), message);
    }

    /// Ends the current request of a catch-up; the next one follows soon.
    fn close_inbox(&mut self, id: GroupId, cx: &mut ClusterContext<'_>) {
        let catch_up = self
            .stream_replicas
            .get_mut(&id)
            .and_then(|replica| replica.progress.catch_up.as_mut());
        let Some(catch_up) = catch_up else { return };
        (catch_up.messages, catch_up.bytes) = (VecDeque::new(), 0);
        catch_up.due = cx.time + RETRY_INTERVAL;
        let inbox = std::mem::take(&mut catch_up.inbox);
        if self.replication.inboxes.remove(&inbox).is_some() {
            cx.out.unsubscribe(&self.settings.system_account, &inbox, Target::Cluster);
        }
    }

    /// Ends the catch-up of a replica, if it has one.
    pub(crate) fn end_catch_up(&mut self, id: GroupId, cx: &mut ClusterContext<'_>) {
        self.close_inbox(id, cx);
        if let Some(replica) = self.stream_replicas.get_mut(&id) {
            replica.progress.catch_up = None;
        }
    }

    /// Handles a message on `$JSC.`; `false` if it is not part of a catch-up.
    pub(crate) fn catch_up_message(
        &mut self,
        subject: &str,
        message: &Incoming,
        cx: &mut ClusterContext<'_>,
    ) -> bool {
        if let Some(id) = self.replication.inboxes.get(subject) {
            let replica = self.stream_replicas.get_mut(id);
            if let Some(catch_up) = replica.and_then(|replica| replica.progress.catch_up.as_mut())
                && catch_up.bytes < MAX_KEPT_BYTES
            {
                catch_up.due = cx.time + STALLED_AFTER;
                catch_up.bytes += message.payload.len() + OVERHEAD;
                catch_up.messages.push_back(message.clone());
            }
        } else if subject.starts_with("$JSC.SYNC.") || subject.starts_with(repair::PREFIX) {
            self.serve_catch_up(subject, message, cx);
        } else if subject.starts_with("$JSC.ACK.") {
            self.catch_up_acknowledged(subject, message, cx);
        } else {
            return subject.starts_with("$JSC.R.");
        }
        true
    }

    /// Stores a bounded batch of the messages that a replica has received.
    pub(crate) fn store_caught_up(&mut self, id: GroupId, cx: &mut ClusterContext<'_>) {
        let Some(local) = self.stream_replicas.get_mut(&id) else { return };
        let Some(catch_up) = &mut local.progress.catch_up else { return };
        let system = &self.settings.system_account;
        let (mut left, mut is_over, mut failure) = (MAX_BYTES_PER_TURN, false, None);
        let (mut for_repair, mut is_garbled) = (Vec::new(), false);
        if let Some(repair) = catch_up.repair.as_mut().filter(|repair| repair.has_task) {
            let restored =
                cx.engine.entry_mut(local.stream).map_or(Ok(0), StreamEntry::take_repaired);
            failure = restored.map(|restored| repair.restored += restored).err();
            (repair.has_task, left) = (false, 0);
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
                let replica = cx.engine.stream(local.stream);
                if let Some(limits) = replica.and_then(|it| it.limits_needed_for(committed)) {
                    failure = cx
                        .with_stream(local.stream, |it, cx| it.enforce_limits(limits, cx))
                        .unwrap_or(Ok(()))
                        .err();
                    break;
                }
                if awaits_blocks(local.stream, committed, cx) {
                    break;
                }
            }
            let Some(Incoming { reply, header, payload, .. }) = catch_up.messages.pop_front()
            else {
                break;
            };
            let Some(replica) = cx.engine.replica(local.stream) else { return };
            catch_up.bytes = catch_up.bytes.saturating_sub(payload.len() + OVERHEAD);
            left = left.saturating_sub(payload.len() + OVERHEAD);
            let was_behind = replica.last_sequence() < catch_up.last;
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
            if was_behind && replica.last_sequence() >= catch_up.last {
                let json = headers::value(&header, SOURCE_POSITIONS).unwrap_or_default();
                replica.store().import_source_positions(serde_json::from_slice(json).ok());
            }
            if let Some(commit) = headers::value(&header, COMMIT_INDEX)
                .and_then(|text| serde_json::from_slice(text).ok())
            {
                local.progress.fetched_at = local.progress.fetched_at.max(Index(commit));
            }
            let error = stored.as_ref().err().map(ToString::to_string).unwrap_or_default();
            if !reply.is_empty() {
                cx.out.send(system, id.client(), Outgoing::plain(&reply, error.as_bytes()));
            }
            is_over |= stored.is_err();
            // A message was lost or garbled on the way: the next request brings it.
            failure =
                stored.err().filter(|error| *error != StoreError::SequenceMismatch && !is_garbled);
        }
        let Some(replica) = cx.engine.replica(local.stream) else { return };
        let mut is_complete = replica.last_sequence() >= catch_up.last;
        if let Some(repair) = &mut catch_up.repair {
            let members =
                self.groups.raft(id).map_or(usize::MAX, |raft| raft.members().peers.len());
            let repairs = repair.read(replica, &for_repair, members.saturating_sub(1));
            repair.has_task = !repairs.is_empty();
            is_complete =
                !repair.has_task && repair::wanted(replica, !catch_up.last.is_zero()).is_none();
            if repair.has_task {
                cx.with_stream(local.stream, |it, cx| it.spawn_repair(repairs, cx));
            }
        }
        cx.with_stream(local.stream, StreamEntry::end_applying);
        if is_complete && failure.is_none() {
            local.progress.fetched = local.progress.fetched.max(catch_up.last);
            cx.with_stream(local.stream, |it, cx| it.sync_through(local.progress.fetched, cx));
            match catch_up.repair.take() {
                Some(repair) => self.report_repair(id, &repair, cx),
                None => cx
                    .out
                    .log(Level::Info, &format!("Catchup for stream {} complete", local.label())),
            }
            self.end_catch_up(id, cx);
        } else if is_over {
            if is_garbled {
                let text = format!("Catchup for stream {} got a bad message", local.label());
                cx.out.log(Level::Warn, &text);
            }
            self.close_inbox(id, cx);
        }
        if let Some(error) = failure {
            self.store_failed(id, &error, cx);
        }
    }

    /// Handles another replica's request for a catch-up or a repair.
    fn serve_catch_up(&mut self, subject: &str, message: &Incoming, cx: &mut ClusterContext<'_>) {
        let Ok(request) = serde_json::from_slice::<SyncRequest>(&message.payload) else { return };
        let is_repair = subject.starts_with(repair::PREFIX);
        let is_requested = |replica: &StreamReplica| match is_repair {
            true => {
                replica.group == request.group
                    && replica.progress.is_open
                    && replica.progress.snapshot.is_none()
            }
            false => replica.sync == subject && replica.leads.is_some(),
        };
        let Some((&group, replica)) =
            self.stream_replicas.iter().find(|(_, replica)| is_requested(replica))
        else {
            return;
        };
        let stream = cx.engine.stream(replica.stream);
        let stored = stream.map(|stream| stream.position().min(stream.last_sequence()));
        let applied = self.groups.raft(group).map_or(0, |raft| raft.progress().1.0);
        // The replica asks again.
        if stored < Some(request.last_seq.into())
            || applied < request.min_applied
            || message.reply.is_empty()
        {
            return;
        }
        let is_earlier =
            |served: &CatchupSender| served.group == group && served.peer == request.peer;
        self.stop_serving(is_earlier, cx);
        if self.replication.served.len() >= MAX_SERVED {
            return;
        }
        let mut acks = "$JSC.ACK.".to_owned();
        self.random.append_name(8, &mut acks);
        let system = &self.settings.system_account;
        cx.out.subscribe(system, group.client(), &format!("{acks}.*"), None, Target::Cluster);
        let served = CatchupSender {
            group,
            peer: request.peer,
            inbox: message.reply.clone(),
            next: StreamSequence::new(request.first_seq.max(1)),
            last: StreamSequence::new(request.last_seq),
            takes_ranges: request.delete_ranges,
            takes_headers: request.state_headers,
            is_repair,
            under_way: 0,
            last_seen: cx.time,
        };
        self.replication.served.insert(acks, served);
        self.shards.shared.catch_ups.set(self.shard.index, self.replication.served.len());
    }

    fn catch_up_acknowledged(
        &mut self,
        subject: &str,
        message: &Incoming,
        cx: &mut ClusterContext<'_>,
    ) {
        let Some((acks, size)) = subject.rsplit_once('.') else { return };
        let Some(served) = self.replication.served.get_mut(acks) else { return };
        served.last_seen = cx.time;
        served.under_way = served.under_way.saturating_sub(size.parse().unwrap_or(0));
        if !message.payload.is_empty() {
            // The replica reports an error.
            let inbox = served.inbox.clone();
            self.stop_serving(|served| served.inbox == inbox, cx);
        }
    }

    /// How many sequences a replica on another server still has to fetch from this one.
    pub(crate) fn catch_up_lag(&self, group: GroupId, peer: &str) -> Option<u64> {
        let mut served = self.replication.served.values();
        let served = served.find(|served| served.group == group && served.peer == peer)?;
        Some(served.last.next().get().saturating_sub(served.next.get()).max(1))
    }

    fn stop_serving(
        &mut self,
        is_over: impl Fn(&CatchupSender) -> bool,
        cx: &mut ClusterContext<'_>,
    ) {
        let system = &self.settings.system_account;
        self.replication.served.retain(|acks, served| {
            if is_over(served) {
                cx.out.unsubscribe(system, &format!("{acks}.*"), Target::Cluster);
            }
            !is_over(served)
        });
        self.shards.shared.catch_ups.set(self.shard.index, self.replication.served.len());
    }

    /// The bytes that may be in flight to each replica.
    fn catch_up_window(&self) -> usize {
        let all = match self.settings.max_catch_up_bytes {
            0 => ALL_WINDOWS_BYTES,
            configured => configured,
        };
        WINDOW_BYTES.min(all / self.shards.shared.catch_ups.get().max(1))
    }

    /// Whether [`ClusterState::send_catch_ups`] has something to send.
    pub(crate) fn can_send_catch_ups(&self, engine: &jetstream::shard::Shard) -> bool {
        if self.replication.served.is_empty() {
            return false;
        }
        let window = self.catch_up_window();
        self.replication.served.values().any(|served| {
            let replica = self.stream_replicas.get(&served.group);
            served.next <= served.last
                && served.under_way <= window / 2
                && replica.is_some_and(|replica| {
                    served.may_use(replica) && engine.can_apply(replica.stream)
                })
        })
    }

    /// Sends a bounded batch of the messages that other replicas have requested.
    pub(crate) fn send_catch_ups(&mut self, cx: &mut ClusterContext<'_>) {
        if self.replication.served.is_empty() {
            return;
        }
        let (window, system) = (self.catch_up_window(), &self.settings.system_account);
        let share = MAX_BYTES_PER_TURN / self.replication.served.len();
        let mut failed = Vec::new();
        for (acks, served) in &mut self.replication.served {
            let replica =
                self.stream_replicas.get(&served.group).filter(|replica| served.may_use(replica));
            let Some(replica) = replica.filter(|replica| cx.engine.can_apply(replica.stream))
            else {
                continue;
            };
            if served.next > served.last || served.under_way > window / 2 {
                continue;
            }
            let until = served.under_way + share.min(window / 2);
            let mut sent = 0;
            while served.next <= served.last
                && served.under_way <= until
                && !is_over_after(sent, cx.out)
            {
                let next = Access::Read(served.next);
                if cx
                    .with_stream(replica.stream, |it, cx| it.awaits_prefetch(next, cx))
                    .unwrap_or(false)
                {
                    break;
                }
                let Some(stream) = cx.engine.replica(replica.stream) else { break };
                let entry = match served.next_entry(stream) {
                    Ok(entry) => entry,
                    Err(error) => {
                        let text =
                            format!("Catchup for stream {} failed: {error}", replica.label());
                        cx.out.log(Level::Warn, &text);
                        failed.push(served.inbox.clone());
                        break;
                    }
                };
                let size = entry.len() + OVERHEAD;
                let reply = format!("{acks}.{size}");
                let mut header = Vec::new();
                if served.takes_headers && served.next > served.last {
                    let positions = serde_json::json!(stream.store().source_positions().export());
                    headers::append(&mut header, SOURCE_POSITIONS, &positions.to_string());
                    let commit =
                        self.groups.raft(served.group).map_or(0, |raft| raft.progress().0.0);
                    headers::append(&mut header, COMMIT_INDEX, &commit.to_string());
                }
                let message = Outgoing {
                    reply: reply.as_bytes(),
                    header: &header,
                    ..Outgoing::plain(&served.inbox, &entry)
                };
                cx.out.send(system, ClientId::API, message);
                served.under_way += size;
                sent += 1;
            }
            if served.next > served.last {
                cx.out.send(system, ClientId::API, Outgoing::plain(&served.inbox, b""));
            }
        }
        self.stop_serving(|served| failed.contains(&served.inbox), cx);
    }

    /// Repeats the requests of stalled catch-ups, and stops serving those that are over.
    pub(crate) fn check_catch_ups(&mut self, cx: &mut ClusterContext<'_>) {
        for id in self.replication.stalled.clone() {
            let replica = self.stream_replicas.get_mut(&id);
            let Some(catch_up) = replica.and_then(|replica| replica.progress.catch_up.as_mut())
            else {
                continue;
            };
            let is_due = catch_up.due <= cx.time && !catch_up.has_messages();
            if catch_up.reported + REPORT_EVERY <= cx.time {
                catch_up.reported = cx.time;
                self.report_catch_up(id, cx);
            }
            if is_due {
                self.request_catch_up(id, cx);
            }
        }
        let served = self.replication.served.values().map(|served| served.group);
        let is_led = |id: &GroupId| {
            self.stream_replicas.get(id).is_some_and(|replica| replica.leads.is_some())
        };
        let led: Vec<GroupId> = served.filter(is_led).collect();
        let now = cx.time;
        let is_over = |served: &CatchupSender| {
            let is_done = served.next > served.last && served.under_way == 0;
            is_done
                || served.last_seen + SILENT_FOR <= now
                || !(served.is_repair || led.contains(&served.group))
        };
        self.stop_serving(is_over, cx);
    }
}

impl CatchupSender {
    /// Whether this server's replica may still be the source.
    fn may_use(&self, replica: &StreamReplica) -> bool {
        replica.leads.is_some() || self.is_repair
    }

    /// The next message, or the gap before it.
    fn next_entry(&mut self, stream: &mut Stream) -> Result<Bytes, StoreError> {
        let found = match stream.store().load_next(&SubjectFilter::All, self.next) {
            Err(StoreError::CorruptMessage { .. }) if self.is_repair => {
                let sequence = self.next;
                self.next = sequence.next();
                if stream.is_lost(sequence) {
                    return Ok(repair::also_lost(sequence));
                }
                // The search found no message before a lost one.
                let gap = StreamOp::Gap { first: sequence.get(), count: 1 };
                return gap.encode().map_err(|error| StoreError::Other(error.to_string()));
            }
            found => found?,
        };
        let first = self.next.get();
        let (op, count) = match found {
            Lookup::Found(message) if message.sequence() == self.next => {
                (entry_of(&message, stream.limits_in_force()), 1)
            }
            _ if !self.takes_ranges => (
                StreamOp::Message(ReplicatedMessage {
                    after: first,
                    ..ReplicatedMessage::default()
                }),
                1,
            ),
            found => {
                let end = found.found().map_or(self.last.next(), |message| message.sequence());
                let count = end.min(self.last.next()).get().saturating_sub(first).max(1);
                (StreamOp::Gap { first, count }, count)
            }
        };
        self.next = StreamSequence::new(first.saturating_add(count));
        op.encode().map_err(|error| StoreError::Other(error.to_string()))
    }
}
