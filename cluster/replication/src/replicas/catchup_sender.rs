//! The catch-ups and repairs that this shard serves from its stores; see
//! [`crate::stream::catchup`].
//!
//! Invariant: each peer has at most one sender for a group, and the bytes in flight to the peer
//! exceed the sender's window by at most one message. Each sender is limited to an equal share of
//! `max_catchup_rate`, unless readers or a quorum are waiting for the catch-up. The bytes that are
//! published to the stream during the catch-up are added to that share, so that the replica's lag
//! always shrinks. All senders to one peer also share that peer's
//! [window](crate::peer_windows).

use crate::context::LocalContext;
use crate::context::ReplicationContext;
use crate::entries::stream::StreamOp;
use crate::facts::ClusterFacts;
use crate::peer_windows::Offset;
use crate::peer_windows::POLL_INTERVAL;
use crate::peer_windows::Place;
use crate::settings::Settings;
use crate::shared::SharedState;
use crate::stream::StreamReplica;
use crate::stream::StreamReplicas;
use crate::stream::repair;
use crate::stream::transfer::COMMIT_INDEX;
use crate::stream::transfer::EPOCHS;
use crate::stream::transfer::LOST_SUBJECTS;
use crate::stream::transfer::MAX_BYTES_PER_TURN;
use crate::stream::transfer::MAX_REPAIR_BYTES_PER_TURN;
use crate::stream::transfer::OVERHEAD;
use crate::stream::transfer::REMOVED_IDS;
use crate::stream::transfer::SOURCE_POSITIONS;
use crate::stream::transfer::SyncRequest;
use crate::stream::transfer::weight;
use crate::turn::ReplicaTurn;
use crate::work::Worklists;
use bytes::Bytes;
use cluster_meta::group::peer_of;
use cluster_meta::planner;
use cluster_raft::types::PeerId;
use jetstream::shard::{ClientId, GroupId, Level, Shard, Target};
use jetstream_api::headers;
use jetstream_api::message::{Incoming, Outgoing};
use jetstream_api::types::StreamSequence;
use jetstream_store::error::StoreError;
use jetstream_store::filter::SubjectFilter;
use jetstream_store::limits::Limits;
use jetstream_store::message::StoredMessage;
use jetstream_store::{Access, Lookup};
use jetstream_stream::{ReplicatedMessage, StoreRules, Stream};
use jetstream_util::time::Time;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// How long the leader waits for the next acknowledgement.
const SILENT_FOR: Time = Time::from_secs(30);
/// Bytes that may be in flight to one replica, and the default limit for all replicas together.
const WINDOW_BYTES: usize = 8 << 20;
const ALL_WINDOWS_BYTES: usize = 32 << 20;
/// The bytes of the peer's window that are reserved for a waiting sender.
const RESERVED_BYTES: usize = 16 << 10;
/// The size at which a [`Run`] ends, unless the sender's turn ends first.
const RUN_BYTES: usize = 8 << 10;
/// The maximum number of catch-ups that one shard serves at a time.
const MAX_SERVED: usize = 128;
/// How far a sender may get ahead of its rate limit in one turn. This is also the most time that a
/// sender may make up for after a late wakeup.
const MAX_CREDIT: Time = Time::from_millis(5);
/// The longest pause that the rate limit may cause. A replica restarts its catch-up if it receives
/// nothing for much longer than this.
const MAX_PAUSE: Time = Time::from_secs(2);
/// A follower that has been silent for this long does not count towards a quorum.
const ABSENT_AFTER: Time = Time::from_secs(3);

/// The catch-up of a replica on another server.
struct CatchupSender {
    group: GroupId,
    peer: PeerId,
    inbox: Bytes,
    next: StreamSequence,
    last: StreamSequence,
    /// The replica understands entries for runs of deleted sequences.
    takes_ranges: bool,
    takes_headers: bool,
    /// The positions of the message ids that have not been checked for the [`REMOVED_IDS`] header
    /// yet.
    ids: Range<u64>,
    kind: RequestKind,
    phase: Phase,
    in_flight: usize,
    /// The offset in the peer's window at which the last sent message ends.
    sent_through: Offset,
    last_seen: Time,
    /// The value of [`StreamReplica::applied_bytes`] up to which the stream's growth has already
    /// been added to the sender's rate allowance.
    matched_bytes: u64,
    /// The time up to which the sender has used up its share of the rate.
    spent_until: Time,
}

/// The kind of request that a sender serves.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RequestKind {
    /// A catch-up that this server serves only while it leads. The catch-up is urgent if readers
    /// wait for the messages.
    ToLeader { is_urgent: bool },
    /// A catch-up that the replica has addressed to this server, whether or not this server leads.
    Direct,
    /// A repair, which is also addressed to this server. The replica is told which messages are
    /// lost on this server too.
    Repair,
}

impl RequestKind {
    fn of(subject: &str, request: &SyncRequest) -> RequestKind {
        if !subject.starts_with(repair::PREFIX) {
            RequestKind::ToLeader { is_urgent: request.urgent }
        } else if request.is_repair() {
            RequestKind::Repair
        } else {
            RequestKind::Direct
        }
    }

    /// Returns whether the replica has addressed the request to this server.
    fn is_direct(self) -> bool {
        matches!(self, RequestKind::Direct | RequestKind::Repair)
    }

    /// Returns whether the request is exempt from the rate limit.
    fn is_urgent(self) -> bool {
        match self {
            RequestKind::ToLeader { is_urgent } => is_urgent,
            RequestKind::Direct | RequestKind::Repair => true,
        }
    }
}

/// What a sender waits for, apart from acknowledgements and its store.
///
/// ```text
///          the peer's window is full         the rate is used up
///        <---------------------------       --------------------->
/// Queued                              Active                       Paused
///        --------------------------->       <---------------------
///           the sender's next turn            `spent_until` passes
/// ```
///
/// A sender starts as `Active`, unless it inherits the place of the sender that it replaces.
enum Phase {
    /// The sender sends in its next turn.
    Active,
    /// The sender waits at this place in the queue for its peer's window.
    Queued(Place),
    /// The sender sends nothing before `spent_until`.
    Paused,
}

impl Phase {
    fn is_paused(&self) -> bool {
        matches!(self, Phase::Paused)
    }

    fn place(&self) -> Option<&Place> {
        let Phase::Queued(place) = self else { return None };
        Some(place)
    }

    /// Makes a queued sender active, and returns its place. Dropping the place leaves the queue.
    fn take_place(&mut self) -> Option<Place> {
        match std::mem::replace(self, Phase::Active) {
            Phase::Queued(place) => Some(place),
            unchanged => {
                *self = unchanged;
                None
            }
        }
    }
}

/// Consecutive messages that share one acknowledgement. Only the last message has a reply subject,
/// because a reply subject adds a quarter to the size of a small message.
#[derive(Default)]
struct Run {
    /// The bytes that count in the sender's window.
    size: usize,
    /// The bytes that count in the peer's window.
    on_link: usize,
}

/// Converts a stored message to the operation that a catch-up sends.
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

/// An operation's entry, and its [`weight`].
fn encode(op: &StreamOp) -> Result<(Bytes, usize), StoreError> {
    let entry = op.encode().map_err(|error| StoreError::Other(error.to_string()))?;
    let bytes = weight(op, &entry);
    Ok((entry, bytes))
}

/// The senders, by the subjects of their acknowledgements.
#[derive(Default)]
pub(crate) struct CatchupSenders {
    senders: BTreeMap<String, CatchupSender>,
    /// When the senders that wait for a window poll it again, unless an acknowledgement comes
    /// first.
    poll_at: Option<Time>,
}

impl CatchupSenders {
    /// Handles another replica's request for a catch-up or a repair.
    pub(super) fn start(
        &mut self,
        subject: &str,
        message: &Incoming,
        streams: &mut StreamReplicas,
        work: &mut Worklists,
        cx: &mut ReplicationContext<'_>,
    ) {
        let Ok(request) = serde_json::from_slice::<SyncRequest>(&message.payload) else { return };
        let kind = RequestKind::of(subject, &request);
        let found = streams.iter_mut().find(|(_, replica)| replica.serves(subject, &request.group));
        let Some((&group, replica)) = found else { return };
        if message.reply.is_empty() {
            return;
        }

        let Some(mut turn) = ReplicaTurn::begin(replica.stream(), group, None, work, cx) else {
            return;
        };
        if request.state_only {
            return replica.send_state(&request, &message.reply, &mut turn);
        }
        // Ignore the request while this replica does not know whether messages in the range were
        // removed or lost, because it will soon find out. Do not wait for that if this replica is
        // itself waiting for a peer.
        if !replica.is_catching_up()
            && replica.next_absent(request.first_seq).is_some_and(|it| it <= request.last_seq)
        {
            return;
        }

        let stream = turn.entry.stream();
        let stored = stream.position().min(stream.last_sequence());
        let ids = if request.removed_ids { stream.id_positions() } else { 0..0 };
        let applied = turn.group.raft().map_or(0, |raft| raft.progress().1.0);
        let wanted = StreamSequence::new(request.last_seq);
        let mut last = (stored >= wanted && applied >= request.min_applied).then_some(wanted);
        if kind == RequestKind::Direct {
            let is_fit = replica.is_fit_to_copy(stream);
            last =
                if is_fit { last.or_else(|| replica.fetched_part(&request, &turn)) } else { None };
        } else if kind == RequestKind::Repair && replica.recovers_from_loss() {
            // Send the messages that this replica already has. The repair cannot wait for this
            // replica's own catch-up, because the damaged peer may be unfit as a source for that
            // catch-up.
            last = last.or_else(|| replica.fetched_part(&request, &turn));
        }
        // This replica cannot serve the request yet. The requesting replica will retry.
        let Some(last) = last else {
            if kind.is_direct() {
                replica.decline(&request, &message.reply, &mut turn);
            }
            return;
        };

        // Requests without a valid id share a window.
        let peer = peer_of(&request.peer).unwrap_or(PeerId([0; 8]));
        let is_earlier = |served: &CatchupSender| served.group == group && served.peer == peer;
        // A repeated request inherits the queue position of the earlier request, so that it does
        // not go to the back of a long queue for the peer's window.
        let earlier = self.senders.values_mut().find(|served| is_earlier(served));
        let place = earlier.and_then(|served| served.phase.take_place());
        self.stop(is_earlier, &mut cx.local());
        if self.senders.len() >= MAX_SERVED {
            return;
        }

        let mut acks = "$JSC.ACK.".to_owned();
        cx.random.append_name(8, &mut acks);
        let system = &cx.facts.settings.system_account;
        cx.out.subscribe(system, group.client(), &format!("{acks}.*"), None, Target::Cluster);
        let served = CatchupSender {
            group,
            peer,
            inbox: message.reply.clone(),
            next: StreamSequence::new(request.first_seq.max(1)),
            last,
            takes_ranges: request.delete_ranges,
            takes_headers: request.state_headers,
            ids,
            kind,
            phase: place.map_or(Phase::Active, Phase::Queued),
            in_flight: 0,
            sent_through: 0,
            last_seen: cx.time,
            matched_bytes: replica.applied_bytes(),
            spent_until: cx.time,
        };
        self.senders.insert(acks, served);
        cx.facts.shared.catch_ups.set(cx.facts.shard.index, self.senders.len());
    }

    /// Handles the acknowledgement of a [`Run`].
    pub(super) fn acknowledged(
        &mut self,
        subject: &str,
        message: &Incoming,
        cx: &mut LocalContext<'_>,
    ) {
        let Some((acks, sizes)) = subject.rsplit_once('.') else { return };
        let mut sizes = sizes.split('-').map(str::parse::<u64>);
        let (Some(Ok(size)), Some(Ok(on_link)), Some(Ok(offset))) =
            (sizes.next(), sizes.next(), sizes.next())
        else {
            return;
        };
        let Some(served) = self.senders.get_mut(acks) else { return };
        served.last_seen = cx.time;
        served.in_flight = served.in_flight.saturating_sub(size as usize);
        cx.groups.windows().acknowledge(served.peer, offset, on_link as usize, cx.time);
        self.poll_at = None;
        if !message.payload.is_empty() {
            // The replica reports an error.
            let inbox = served.inbox.clone();
            self.stop(|served| served.inbox == inbox, cx);
        }
    }

    /// Returns how many sequences a replica on another server still has to fetch from this server.
    pub(super) fn lag(&self, group: GroupId, peer: PeerId) -> Option<u64> {
        let mut served = self.senders.values();
        let served = served.find(|served| served.group == group && served.peer == peer)?;
        Some(served.last.next().get().saturating_sub(served.next.get()).max(1))
    }

    fn stop(&mut self, is_over: impl Fn(&CatchupSender) -> bool, cx: &mut LocalContext<'_>) {
        let system = &cx.facts.settings.system_account;
        self.senders.retain(|acks, served| {
            if is_over(served) {
                cx.out.unsubscribe(system, &format!("{acks}.*"), Target::Cluster);
                cx.groups.windows().abandon(served.peer, served.sent_through);
            }
            !is_over(served)
        });
        cx.facts.shared.catch_ups.set(cx.facts.shard.index, self.senders.len());
    }

    /// Panics if a replica has two senders, whose messages it would get out of order.
    pub(super) fn check_invariants(&self) {
        let served: BTreeSet<_> = self.senders.values().map(|it| (it.group, it.peer)).collect();
        assert_eq!(served.len(), self.senders.len(), "the senders of one replica");
    }

    /// When the first pause ends.
    #[inline]
    pub(super) fn deadline(&self) -> Option<Time> {
        let pauses =
            self.senders.values().filter(|it| it.phase.is_paused()).map(|it| it.spent_until);
        pauses.chain(self.poll_at).min()
    }

    pub(super) fn end_pauses(&mut self, now: Time) {
        self.poll_at.take_if(|at| *at <= now);
        for served in self.senders.values_mut() {
            if served.phase.is_paused() && served.spent_until <= now {
                served.phase = Phase::Active;
            }
        }
    }

    /// Whether [`CatchupSenders::send`] has something to send.
    pub(super) fn can_send(
        &self,
        streams: &StreamReplicas,
        facts: &ClusterFacts,
        engine: &Shard,
    ) -> bool {
        if self.senders.is_empty() {
            return false;
        }
        let window = window(&facts.settings, &facts.shared);
        self.senders.values().any(|served| {
            let replica = streams.get(&served.group);
            served.is_ready(window)
                && (served.phase.place().is_none() || self.poll_at.is_none())
                && replica.is_some_and(|replica| {
                    served.may_use(replica) && engine.can_apply(replica.stream())
                })
        })
    }

    /// Sends a bounded batch of the messages that other replicas have requested.
    pub(super) fn send(&mut self, streams: &StreamReplicas, cx: &mut ReplicationContext<'_>) {
        if self.senders.is_empty() {
            return;
        }
        let window = window(&cx.facts.settings, &cx.facts.shared);
        let system = &cx.facts.settings.system_account;
        let ready = self.senders.values().filter(|it| it.is_ready(window));
        let rates: Vec<Option<usize>> = ready.map(|it| self.rate_of(it, streams, cx)).collect();

        let mut failed = Vec::new();
        let ready = self.senders.iter_mut().filter(|(_, it)| it.is_ready(window));
        let mut ready: Vec<_> = ready.zip(&rates).collect();
        ready.sort_by_key(|((_, served), _)| served.phase.place().map_or(u64::MAX, Place::ticket));
        for ((acks, served), rate) in ready {
            let replica = streams.get(&served.group).filter(|replica| served.may_use(replica));
            let Some(replica) = replica.filter(|replica| cx.engine.can_apply(replica.stream()))
            else {
                served.phase = Phase::Active;
                continue;
            };

            let windows = cx.groups.windows().clone();
            let place = served.phase.take_place();
            let place = place.unwrap_or_else(|| windows.enqueue(served.peer, RESERVED_BYTES));
            let mut room = windows.room(&place, cx.time);
            if room == 0 {
                served.phase = Phase::Queued(place);
                if served.in_flight == 0 {
                    served.last_seen = cx.time;
                }
                self.poll_at.get_or_insert(cx.time + POLL_INTERVAL);
                continue;
            }

            let turn = if served.kind.is_urgent() {
                MAX_REPAIR_BYTES_PER_TURN
            } else {
                MAX_BYTES_PER_TURN
            };
            let until = served.in_flight + (turn / rates.len()).min(window / 2);
            let mut sent = 0;
            let mut run = Run::default();
            let mut continues = served.can_read_next(replica, &mut cx.local());
            while continues {
                let Some(stream) = cx.engine.replica(replica.stream()) else { break };
                let mut header = Vec::new();
                let absent = replica.next_absent(served.next.get());
                let (entry, bytes) = match served.next_with_ids(stream, absent, &mut header) {
                    Ok(weighed) => weighed,
                    Err(error) => {
                        let text =
                            format!("Catchup for stream {} failed: {error}", replica.label());
                        cx.out.log(Level::Warn, &text);
                        failed.push(served.inbox.clone());
                        break;
                    }
                };

                let size = bytes + OVERHEAD;
                if served.takes_headers && served.next > served.last {
                    append_state(stream, &mut header);
                    let commit = cx.groups.raft(served.group).map_or(0, |raft| raft.progress().0.0);
                    headers::append(&mut header, COMMIT_INDEX, &commit.to_string());
                }
                let on_link = entry.len() + header.len() + OVERHEAD;
                room = room.saturating_sub(on_link);
                served.sent_through = windows.send(served.peer, on_link, cx.time);
                served.in_flight += size;
                sent += 1;
                if let Some(rate) = rate {
                    let charged = served.beyond_growth(bytes, replica.applied_bytes());
                    served.spend(charged, *rate, cx.time);
                }
                continues = room > 0
                    && served.in_flight <= until
                    && !cx.out.is_turn_over_after(sent)
                    && served.can_read_next(replica, &mut cx.local());

                run.size += size;
                run.on_link += on_link;
                let mut reply = String::new();
                if !continues || run.size >= RUN_BYTES {
                    let Run { size, on_link } = std::mem::take(&mut run);
                    reply = format!("{acks}.{size}-{on_link}-{}", served.sent_through);
                }
                let message = Outgoing {
                    reply: reply.as_bytes(),
                    header: &header,
                    ..Outgoing::to_peer(&served.inbox, &entry)
                };
                if !cx.out.send(system, ClientId::API, message) {
                    windows.abandon(served.peer, served.sent_through);
                }
            }

            if served.spent_until > cx.time {
                served.phase = Phase::Paused;
            }
            if served.next > served.last {
                cx.out.send(system, ClientId::API, Outgoing::to_peer(&served.inbox, b""));
            }
        }
        self.stop(|served| failed.contains(&served.inbox), &mut cx.local());
    }

    /// Returns the bytes per second that a sender may send, or `None` if there is no limit.
    fn rate_of(
        &self,
        served: &CatchupSender,
        streams: &StreamReplicas,
        cx: &ReplicationContext<'_>,
    ) -> Option<usize> {
        let rate = cx.facts.settings.max_catch_up_rate;
        if rate == 0 || served.kind.is_urgent() {
            return None;
        }

        let raft = cx.groups.raft(served.group)?;
        let followers = raft.replicas();
        let complete = followers.iter().filter(|it| {
            raft.members().peers.contains(&it.peer)
                && cx.facts.nodes.is_online(it.peer)
                && cx.time < it.last_seen + ABSENT_AFTER
                && self.lag(served.group, it.peer).is_none()
        });
        // Compute the quorum from the configured replica count, because a move temporarily adds a
        // member without increasing the number of copies that the stream needs.
        let stream = cx.engine.stream(streams.get(&served.group)?.stream())?;
        let has_quorum = 1 + complete.count() > planner::count(stream.config().num_replicas) / 2;
        has_quorum.then(|| rate.div_ceil(cx.facts.shared.catch_ups.get().max(1)))
    }

    /// Stops the senders that have finished, get no acknowledgements, or are no longer allowed to
    /// send.
    pub(super) fn stop_finished(&mut self, streams: &StreamReplicas, cx: &mut LocalContext<'_>) {
        let now = cx.time;
        let is_over = |served: &CatchupSender| {
            let is_done = served.next > served.last && served.in_flight == 0;
            is_done
                || served.last_seen + SILENT_FOR <= now
                || !(served.kind.is_direct()
                    || streams.get(&served.group).is_some_and(StreamReplica::leads))
        };
        self.stop(is_over, cx);

        // Remove senders that cannot send now from the queue for their peer's window, so that they
        // do not block the senders behind them.
        let window = window(&cx.facts.settings, &cx.facts.shared);
        for served in self.senders.values_mut().filter(|it| it.phase.place().is_some()) {
            let is_free = |it: &StreamReplica| cx.engine.can_apply(it.stream());
            if !served.is_ready(window) || !streams.get(&served.group).is_some_and(is_free) {
                served.phase = Phase::Active;
            }
        }
    }
}

/// Adds what a replica cannot derive from the stream's messages to the `header` of the last entry.
fn append_state(stream: &mut Stream, header: &mut Vec<u8>) {
    let positions = stream.store().with(|store| store.source_positions()).export();
    headers::append(header, SOURCE_POSITIONS, &serde_json::json!(positions).to_string());
    headers::append(header, EPOCHS, &serde_json::json!(stream.export_epochs()).to_string());

    let lost = stream.store().with(|store| store.lost_subjects());
    if !lost.is_empty() {
        headers::append(header, LOST_SUBJECTS, &serde_json::json!(lost).to_string());
    }
}

/// The bytes that may be in flight to each replica.
fn window(settings: &Settings, shared: &SharedState) -> usize {
    let all = match settings.max_catch_up_bytes {
        0 => ALL_WINDOWS_BYTES,
        configured => configured,
    };
    WINDOW_BYTES.min(all / shared.catch_ups.get().max(1))
}

impl CatchupSender {
    /// Returns whether the sender has more to send, and its window and its rate allow sending.
    fn is_ready(&self, window: usize) -> bool {
        self.next <= self.last && self.in_flight <= window / 2 && !self.phase.is_paused()
    }

    /// Returns whether a next message exists, is within the rate, and can be read in this turn.
    /// Starts a job to load the message's block if that is the only obstacle.
    fn can_read_next(&mut self, replica: &StreamReplica, cx: &mut LocalContext<'_>) -> bool {
        let next = Access::Read(self.next);
        self.next <= self.last
            && self.spent_until <= cx.time + MAX_CREDIT
            && cx.with_stream(replica.stream(), |it, cx| it.awaits_prefetch(next, cx))
                == Some(false)
            && !self.awaits_download(replica, cx)
    }

    /// Pauses the sender if the next message is in remote storage, and cannot be read yet.
    fn awaits_download(&mut self, replica: &StreamReplica, cx: &mut LocalContext<'_>) -> bool {
        let Some(stream) = cx.engine.replica(replica.stream()) else { return false };
        let error = stream.store().with(|store| store.remote_obstacle(self.next));
        let Some(error) = error else { return false };
        self.spent_until = cx.time + error.pause();
        true
    }

    /// Returns the part of the sent `bytes` that exceeds the amount by which the stream has grown
    /// in the meantime. `applied` is the total number of bytes that the replica has applied.
    fn beyond_growth(&mut self, bytes: usize, applied: u64) -> usize {
        let growth = applied.saturating_sub(self.matched_bytes).min(WINDOW_BYTES as u64);
        let matched = growth.min(bytes as u64);
        self.matched_bytes = applied - (growth - matched);
        bytes - matched as usize
    }

    /// Charges the sent bytes against the rate limit `rate`, which must not be zero.
    fn spend(&mut self, bytes: usize, rate: usize, now: Time) {
        let cost = Time::from_nanos((bytes as u64).saturating_mul(1_000_000_000) / rate as u64);
        let from = self.spent_until.max(now.saturating_sub(MAX_CREDIT));
        self.spent_until = from + cost.min(MAX_PAUSE);
    }

    /// Whether this server's replica may still serve as the source of this catch-up.
    fn may_use(&self, replica: &StreamReplica) -> bool {
        replica.leads() || self.kind.is_direct()
    }

    /// Like [`CatchupSender::next_entry`], but delays the last entry until it can be sent with the
    /// last page of [`REMOVED_IDS`]. The ids are sent last because further messages may be removed
    /// during a catch-up.
    fn next_with_ids(
        &mut self,
        stream: &mut Stream,
        absent: Option<u64>,
        header: &mut Vec<u8>,
    ) -> Result<(Bytes, usize), StoreError> {
        let carries_ids = !self.ids.is_empty()
            && (self.next == self.last
                || stream
                    .store()
                    .with(|store| store.next_sequence_from(self.next))
                    .is_none_or(|it| it > self.last));
        if !carries_ids {
            return self.next_entry(stream, absent);
        }

        let ids = stream.removed_ids(&mut self.ids, self.last);
        if !ids.is_empty() {
            headers::append(header, REMOVED_IDS, &serde_json::json!(ids).to_string());
        }
        let (entry, bytes) = if self.ids.is_empty() {
            self.next_entry(stream, absent)?
        } else {
            // Send the page even if it is empty. Otherwise the replica would mistake a long search
            // for a stalled catch-up.
            encode(&StreamOp::Gap { first: self.next.get(), count: 0 })?
        };
        Ok((entry, bytes + header.len()))
    }

    /// Returns the next message, or the gap before it, with its [`weight`]. A repair reports the
    /// next [`absent`](StreamReplica::next_absent) message, which this replica should have but
    /// lacks, as lost and never as part of a gap.
    fn next_entry(
        &mut self,
        stream: &mut Stream,
        absent: Option<u64>,
    ) -> Result<(Bytes, usize), StoreError> {
        let is_repair = self.kind == RequestKind::Repair;
        let absent = if is_repair { absent.map(StreamSequence::new) } else { None };
        if absent == Some(self.next) {
            let reply = repair::also_lost(self.next);
            self.next = self.next.next();
            return Ok((reply, 0));
        }

        let found =
            match stream.store().with(|store| store.load_next(&SubjectFilter::All, self.next)) {
                Err(StoreError::CorruptMessage { .. }) if is_repair => {
                    let sequence = self.next;
                    self.next = sequence.next();
                    if stream.is_lost(sequence) {
                        return Ok((repair::also_lost(sequence), 0));
                    }
                    // The search stopped at a lost message further on, so this sequence has no
                    // message and is sent as a gap.
                    let gap = StreamOp::Gap { first: sequence.get(), count: 1 };
                    return encode(&gap);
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
                let end = absent.map_or(end, |absent| absent.min(end));
                let count = end.min(self.last.next()).get().saturating_sub(first).max(1);
                (StreamOp::Gap { first, count }, count)
            }
        };
        self.next = StreamSequence::new(first.saturating_add(count));
        encode(&op)
    }
}
