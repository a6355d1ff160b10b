//! Detects messages that have disappeared from a store. A message counts as removed only if the log
//! says so.
//!
//! A store cannot distinguish a removed message from a message whose block file has vanished. A
//! replica therefore compares its store with every snapshot that it installs, including its own
//! snapshot at startup. The comparison reads no block. A message that the snapshot has and the
//! store lacks is *absent*. Replay checks the messages after the snapshot.
//!
//! An entry after the snapshot may have removed an absent message. A deletion names its sequence,
//! but limits and roll-ups do not. The replica therefore applies its log, and then asks a peer that
//! has applied at least as many entries which messages the peer holds:
//!
//! * An absent message that a peer holds is missing, and is [repaired](super::repair).
//! * If a complete peer (a peer that lacks no messages) does not hold the message, the message was
//!   removed.
//! * Without a complete peer, the message counts as missing, unless the stream's [`Removals`] can
//!   explain its absence.
//!
//! Invariant: a replica with absent messages is not consistent, serves no publisher, takes no
//! snapshot or backup, and never tells a peer under repair that an absent message was removed.

use super::StreamReplica;
use super::repair;
use super::runs::{Runs, held, single, without};
use super::transfer::SyncRequest;
use crate::entries::stream::{Marker, StreamOp};
use crate::turn::ReplicaTurn;
use bytes::Bytes;
use cluster_meta::group::peer_of;
use cluster_raft::types::{Index, PeerId, Term};
use cluster_raft::{Raft, State};
use jetstream::shard::{ClientId, GroupId, Target};
use jetstream_api::config::{RetentionPolicy, StorageType};
use jetstream_api::message::Outgoing;
use jetstream_api::types::StreamSequence;
use jetstream_store::Store;
use jetstream_store::deletes::{ReplicatedState, count_deleted};
use jetstream_store::error::StoreResult;
use jetstream_store::limits::Limits;
use jetstream_stream::Stream;
use jetstream_util::time::Time;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

/// The prefix of the subjects on which a replica learns which messages its peers hold. The group
/// id, a random token and the peer id follow the prefix.
pub(crate) const PREFIX: &str = "$JSC.HELD.";
/// The first byte of a reply from a peer that has not applied enough entries yet, or whose store is
/// busy.
const NOT_YET: u8 = 0;
/// The first byte of a reply from a peer that may lack messages itself. The peer's state follows if
/// the peer has applied enough entries.
const INCOMPLETE: u8 = 1;
/// The first byte of a reply from a peer that has all messages. The peer's state follows.
const COMPLETE: u8 = 2;

/// How long a replica that cannot rely on its leader waits for its other peers.
const MAX_WAIT: Time = Time::from_secs(5);
/// How soon a peer is asked again after [`NOT_YET`].
const RETRY_INTERVAL: Time = Time::from_millis(100);
/// The initial and the maximum wait for a silent peer, whose state may take a long time to arrive.
const SILENCE: (Time, Time) = (Time::from_secs(1), Time::from_secs(30));
/// The maximum number of messages to pass to one repair, because the store lists each lost message
/// in memory.
const MAX_MARKED: u64 = 1 << 18;

/// The messages that a replica's snapshot has and its store lacks, and the progress in determining
/// why they are absent.
pub(super) struct Absences {
    runs: Runs,
    removals: Removals,
    /// Whether a message was applied since the snapshot. Limits and roll-ups can have removed
    /// messages only in that case.
    has_messages: bool,
    /// Whether the store ended before the snapshot, which means that no later entry had been
    /// applied to the store.
    was_behind: bool,
    step: Step,
}

enum Step {
    /// The store has not been compared with the pending snapshot yet.
    Due,
    /// A job finds the absent messages.
    Comparing(Arc<OnceLock<StoreResult<Runs>>>),
    /// The replica applies its log.
    Replaying,
    Asking(Inquiry),
    /// A job marks missing messages as lost, and returns the remaining messages if there are more
    /// than [`MAX_MARKED`].
    Marking(Arc<OnceLock<Runs>>),
    /// All absent messages are missing, and wait for the end of the running repair.
    Missing,
}

/// The messages that may have been removed since the snapshot without an entry that names them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Removals {
    None,
    /// The oldest messages, by age, by a limit of the stream, or by a purge of all subjects.
    Oldest,
    Any,
}

impl Removals {
    fn of_limits(limits: Limits) -> Removals {
        match limits {
            Limits { per_subject: 1.., .. } => Removals::Any,
            Limits { messages: 0, bytes: 0, .. } => Removals::None,
            _ => Removals::Oldest,
        }
    }

    /// Returns which messages a replica may remove on its own, because of its own clock or its
    /// consumers, as it does under a Go leader.
    fn without_entries(stream: &Stream) -> Removals {
        let config = stream.config();
        if config.allow_msg_ttl || config.retention != RetentionPolicy::Limits {
            Removals::Any
        } else if config.max_age > 0 {
            Removals::Oldest
        } else {
            Removals::None
        }
    }

    /// Returns which messages a new message may remove under the stream's configuration. The
    /// configuration is used because a Go leader's entries do not include the limits and rules that
    /// applied to them.
    fn of_config(stream: &Stream) -> Removals {
        let config = stream.config();
        if config.allow_rollup_hdrs || config.allow_msg_schedules {
            return Removals::Any;
        }
        Removals::of_limits(Limits::of(config)).max(Removals::of_limits(stream.limits_in_force()))
    }

    /// Returns which messages an entry may remove. The entry's own rules are used, because the
    /// configuration may have changed since the entry was written.
    fn of_entry(op: &StreamOp) -> Removals {
        match op {
            StreamOp::Message(message) | StreamOp::Batched(_, message) => match &message.rules {
                Some(rules) if rules.allows_rollup => Removals::Any,
                Some(rules) => Removals::of_limits(rules.limits),
                None => Removals::None,
            },
            StreamOp::Purge(purge) => match &purge.request {
                Some(request) if !request.filter.is_empty() => Removals::Any,
                _ => Removals::Oldest,
            },
            StreamOp::Expiry(_) => Removals::Oldest,
            StreamOp::Marker(Marker::Limits { limits, .. }) => {
                Removals::of_limits(*limits).max(Removals::Oldest)
            }
            StreamOp::LossNotice => Removals::Any,
            StreamOp::Delete(_)
            | StreamOp::Marker(_)
            | StreamOp::Epochs(_)
            | StreamOp::Gap { .. } => Removals::None,
        }
    }
}

/// A query to the peers about the messages that they hold, within one term.
struct Inquiry {
    term: Term,
    /// The subject of the replies, without the id of the peer.
    inbox: String,
    /// The last entry that may have removed an absent message.
    applied: Index,
    /// The encoded states of the peers that have replied.
    states: BTreeMap<PeerId, Bytes>,
    has_complete_peer: bool,
    /// When to ask again, and how long to wait after that.
    due: Time,
    silence: Time,
    /// The time at which the [`MAX_WAIT`] period ends.
    ends: Time,
}

impl Absences {
    /// Records the removals that an entry may cause while the entry is being applied.
    pub(super) fn record(&mut self, op: &StreamOp) {
        self.removals = self.removals.max(Removals::of_entry(op));
        match op {
            StreamOp::Delete(delete) => self.runs.remove(delete.sequence),
            StreamOp::Message(_) | StreamOp::Batched(..) => self.has_messages = true,
            _ => {}
        }
    }

    /// Returns the sequence at and above which an absent message counts as missing if no peer can
    /// say whether the message was removed.
    fn missing_from(&self, stream: &Stream) -> u64 {
        let unlogged = Removals::without_entries(stream);
        if self.was_behind && unlogged == Removals::None {
            return 0;
        }
        let configured =
            if self.has_messages { Removals::of_config(stream) } else { Removals::None };
        match self.removals.max(unlogged).max(configured) {
            Removals::None => 0,
            Removals::Oldest => stream.state().first_seq.get(),
            Removals::Any => u64::MAX,
        }
    }
}

/// Returns the messages that `snapshot` has and `store` lacks. Messages beyond the store's last
/// sequence, and messages already marked as lost, are left out.
fn find_absent(store: &mut dyn Store, snapshot: &ReplicatedState) -> StoreResult<Runs> {
    let own = ReplicatedState::decode(&store.encoded_state(0)?)?;
    let lost = store.lost_between(0, u64::MAX)?;
    let present = held(&own).chain(std::iter::once(own.last.get().saturating_add(1)..u64::MAX));
    Ok(without(without(held(snapshot), present), lost.into_iter().map(single)).collect())
}

/// Returns the `absent` messages that are in one of the `states`, or are at or above
/// `missing_from`.
fn find_missing(absent: &Runs, states: &[ReplicatedState], missing_from: u64) -> Runs {
    let mut removed: Runs =
        without(absent.iter(), std::iter::once(missing_from..u64::MAX)).collect();
    for state in states {
        removed = without(removed.iter(), held(state)).collect();
    }
    without(absent.iter(), removed.iter()).collect()
}

/// Returns whether a state lists every sequence that has no message. A Go server's state may not.
fn is_exact(state: &ReplicatedState) -> bool {
    let span = state.last.get().saturating_sub(state.first.previous().get());
    span.checked_sub(count_deleted(&state.deleted)) == Some(state.messages)
}

/// Returns the group that a subject with the [`PREFIX`] addresses, or `None` for any other subject.
pub(crate) fn group_of(subject: &str) -> Option<GroupId> {
    subject.strip_prefix(PREFIX)?.split('.').next()?.parse().ok().map(GroupId::new)
}

impl StreamReplica {
    /// Returns whether the replica still has to find out why its store lacks some messages.
    pub(super) fn has_absences(&self) -> bool {
        self.progress.absences.is_some()
    }

    /// Returns the first absent message at or after `sequence`, if any.
    pub(crate) fn next_absent(&self, sequence: u64) -> Option<u64> {
        self.progress.absences.as_ref()?.runs.next_from(sequence)
    }

    /// Stops treating the messages after the store's last sequence as lost, because replay or a
    /// catch-up will restore them. Both append the messages to the store, so a repair would find
    /// the messages present and wait for them forever.
    pub(super) fn forget_lost_tail(&self, cx: &mut ReplicaTurn<'_>) {
        let stream = cx.entry.stream_mut();
        if let Some((_, last_lost)) = stream.lost()
            && last_lost > stream.last_sequence()
        {
            let next = stream.last_sequence().next();
            stream.store().with(|store| store.forget_lost(next, last_lost));
        }
    }

    /// Schedules a comparison of the store with a newly received snapshot. `is_entry` means that
    /// the snapshot is an entry of the log; such a snapshot from a Go leader may be older than the
    /// preceding entries.
    pub(super) fn expect_messages(
        &mut self,
        snapshot: &ReplicatedState,
        is_entry: bool,
        cx: &mut ReplicaTurn<'_>,
    ) {
        let stream = cx.entry.stream();
        // A snapshot entry that a leader applies contains the leader's own state, so no comparison
        // is needed.
        if stream.config().storage != StorageType::File
            || snapshot.last < stream.position()
            || (is_entry && self.leads())
        {
            return;
        }

        // Assume that any message may have been removed, unless both the snapshot and the log are
        // reliable. For example, a corrupt log may have lost the entry that removed a message.
        let is_reliable = !is_entry
            && is_exact(snapshot)
            && !self.loss.is_pending()
            && !cx.group.raft().is_some_and(Raft::damaged);
        let removals = if is_reliable { Removals::None } else { Removals::Any };
        self.drop_absences(cx);
        self.progress.absences = Some(Absences {
            runs: Runs::default(),
            removals,
            has_messages: false,
            was_behind: false,
            step: Step::Due,
        });
    }

    /// Compares the store with the pending snapshot. Returns `true` while the comparison is still
    /// in progress.
    pub(super) fn compare_with_snapshot(&mut self, cx: &mut ReplicaTurn<'_>) -> bool {
        let Some(snapshot) = self.phase.snapshot() else { return false };
        let stream = cx.entry.stream();
        let last = stream.last_sequence();
        // If the snapshot is the leader's state after a loss notice, a message in the snapshot can
        // have been removed only by an entry that all logs have lost.
        let is_final = self.loss.close_with(snapshot, stream) && last <= snapshot.last;
        let Some(absences) = &mut self.progress.absences else { return false };

        match &absences.step {
            Step::Due => {
                let own = stream.state();
                let has_no_gap = own.first_seq <= snapshot.first
                    && own.messages == last.get().saturating_sub(own.first_seq.previous().get());
                if has_no_gap || last.is_zero() || last < snapshot.first || snapshot.messages == 0 {
                    self.progress.absences = None;
                    return false;
                }

                absences.was_behind = last < snapshot.last;
                let found = Arc::new(OnceLock::new());
                let (result, snapshot) = (found.clone(), snapshot.clone());
                let compare = move |store: &mut dyn Store| {
                    if is_final {
                        store.mark_missing(&snapshot);
                    }
                    result.get_or_init(|| find_absent(store, &snapshot));
                    None
                };
                if cx.entry.spawn_job(compare, &mut cx.engine) {
                    absences.step = Step::Comparing(found);
                }
                true
            }
            Step::Comparing(found) => match found.get().cloned() {
                None => true,
                Some(Ok(runs)) if runs.is_empty() => {
                    self.progress.absences = None;
                    false
                }
                Some(Ok(runs)) => {
                    absences.runs = runs;
                    absences.step = Step::Replaying;
                    false
                }
                Some(Err(error)) => {
                    absences.step = Step::Due;
                    self.store_failed(&error, cx);
                    true
                }
            },
            _ => false,
        }
    }

    /// Returns the subject on which the replica waits for the states of its peers, if it does.
    pub(super) fn inquiry_subject(&self) -> Option<String> {
        let Step::Asking(inquiry) = &self.progress.absences.as_ref()?.step else { return None };
        Some(format!("{}.*", inquiry.inbox))
    }

    /// Forgets the absent messages.
    pub(super) fn drop_absences(&mut self, cx: &mut ReplicaTurn<'_>) {
        self.set_step(Step::Replaying, cx);
        self.progress.absences = None;
    }

    fn set_step(&mut self, step: Step, cx: &mut ReplicaTurn<'_>) {
        if let Some(subject) = self.inquiry_subject() {
            cx.engine.out.unsubscribe(&cx.facts.settings.system_account, &subject, Target::Cluster);
        }
        if let Some(absences) = &mut self.progress.absences {
            absences.step = step;
        }
    }

    /// Takes the next step in finding out which absent messages are missing.
    pub(super) fn resolve_absences(&mut self, cx: &mut ReplicaTurn<'_>) {
        // After a loss notice, the leader's state determines which messages must exist.
        if !self.has_absences() || self.loss.is_open() || !self.can_apply(cx.entry) {
            return;
        }
        let Some(raft) = cx.group.raft() else { return };
        let (term, applied) = (raft.hard_state().term, raft.progress().1);
        let has_replayed = self.is_up_to_date(cx) && raft.is_of_current_term(applied);
        let has_lost = cx.entry.stream().lost().is_some();
        let Some(absences) = &mut self.progress.absences else { return };

        match &absences.step {
            Step::Due | Step::Comparing(_) => {}
            Step::Marking(rest) => {
                let Some(rest) = rest.get().cloned() else { return };
                absences.runs = rest;
                absences.step = Step::Missing;
                self.repair_if_damaged(cx);
                if self.next_absent(0).is_none() {
                    self.end_absences(cx);
                }
            }
            _ if absences.runs.is_empty() => self.end_absences(cx),
            Step::Missing if has_lost => {}
            Step::Missing => self.mark_missing(Vec::new(), 0, cx),
            Step::Replaying | Step::Asking(_) if !has_replayed => {}
            Step::Asking(inquiry) if inquiry.term == term => self.inquire(cx),
            Step::Replaying | Step::Asking(_) => {
                let mut inbox = format!("{PREFIX}{}.", self.id.get());
                cx.random.append_name(8, &mut inbox);
                let (system, replies) = (&cx.facts.settings.system_account, format!("{inbox}.*"));
                cx.engine.out.subscribe(system, self.id.client(), &replies, None, Target::Cluster);
                let inquiry = Inquiry {
                    term,
                    inbox,
                    applied,
                    states: BTreeMap::new(),
                    has_complete_peer: false,
                    due: cx.time,
                    silence: SILENCE.0,
                    ends: cx.time + MAX_WAIT,
                };
                self.set_step(Step::Asking(inquiry), cx);
                self.inquire(cx);
            }
        }
    }

    /// Resumes the work that waited until the replica's absences were resolved.
    fn end_absences(&mut self, cx: &mut ReplicaTurn<'_>) {
        self.drop_absences(cx);
        self.recover_from_loss(cx);
        // Check the RAFT role again, because a repair may have made the leader step down.
        let leads = cx.group.raft().is_some_and(|raft| raft.state() == State::Leader);
        if let Some(term) = self.term()
            && leads
            && !cx.entry.stream().leads()
        {
            self.start_leading(term, cx);
        }
        self.update_status(cx);
    }

    /// Queries the peers that have not replied, or acts on the replies.
    fn inquire(&mut self, cx: &mut ReplicaTurn<'_>) {
        // A Go server does not support this request.
        let leader =
            self.leader.filter(|leader| *leader != cx.facts.own && !cx.facts.nodes.is_go(*leader));
        let mut peers = match leader {
            Some(leader) => vec![leader],
            None => {
                let Some(mut peers) = self.other_peers(cx) else { return };
                peers.retain(|it| {
                    cx.facts.nodes.get(*it).is_none_or(|it| it.is_reachable && !it.is_go())
                });
                peers.sort_unstable();
                peers.dedup();
                peers
            }
        };
        let stream = cx.entry.stream();
        let Some(absences) = &mut self.progress.absences else { return };
        let (missing_from, last) = (absences.missing_from(stream), absences.runs.last());
        let Step::Asking(inquiry) = &mut absences.step else { return };

        // While the group has a leader, extend the deadline instead of relying on incomplete peers,
        // because a leader either recovers all its messages or steps down.
        if leader.is_some() {
            inquiry.states.retain(|_, _| inquiry.has_complete_peer);
            inquiry.ends = cx.time + MAX_WAIT;
        }
        // Until the first reply arrives, wait for every peer. Just after startup, a peer that is
        // down cannot be told apart from a peer whose statistics have not arrived yet.
        let has_replies = !inquiry.states.is_empty();
        peers.retain(|peer| !inquiry.states.contains_key(peer));
        let awaits_reply = peers.iter().any(|peer| !has_replies || cx.facts.has_extensions(*peer));
        if inquiry.has_complete_peer || !awaits_reply || inquiry.ends <= cx.time {
            let missing_from = if inquiry.has_complete_peer { u64::MAX } else { missing_from };
            let states = inquiry.states.values().cloned().collect();
            return self.mark_missing(states, missing_from, cx);
        }
        if cx.time < inquiry.due {
            return;
        }

        inquiry.due = cx.time + inquiry.silence;
        inquiry.silence = SILENCE.1.min(2 * inquiry.silence);
        let request = SyncRequest {
            peer: cx.facts.own.to_string(),
            last_seq: last.unwrap_or(0),
            min_applied: inquiry.applied.0,
            group: self.group.clone(),
            state_only: true,
            ..SyncRequest::default()
        };
        // Serializing a plain struct cannot fail.
        let json = serde_json::to_vec(&request).unwrap_or_default();
        for peer in peers {
            let (subject, reply) = (repair::subject(peer), format!("{}.{peer}", inquiry.inbox));
            let request = Outgoing::request(&subject, &reply, &json);
            cx.engine.out.send(&cx.facts.settings.system_account, self.id.client(), request);
        }
    }

    /// Starts a job that hands the missing messages to the repair; see [`find_missing`].
    fn mark_missing(&mut self, states: Vec<Bytes>, missing_from: u64, cx: &mut ReplicaTurn<'_>) {
        let Some(absent) = self.progress.absences.as_ref().map(|it| it.runs.clone()) else {
            return;
        };
        let rest = Arc::new(OnceLock::new());
        let result = rest.clone();
        let mark = move |store: &mut dyn Store| {
            let states = states.iter().filter(|state| !state.is_empty());
            let states: StoreResult<Vec<_>> =
                states.map(|it| ReplicatedState::decode(it)).collect();
            let mut missing = match states {
                Ok(states) => find_missing(&absent, &states, missing_from),
                // Without valid states, treat every absent message as missing; the repair then asks
                // for each message.
                Err(_) => absent,
            };
            if let Some(lowest) = missing.take_lowest(MAX_MARKED) {
                store.mark_missing(&lowest);
            }
            result.get_or_init(|| missing);
            None
        };
        if cx.entry.spawn_job(mark, &mut cx.engine) {
            self.set_step(Step::Marking(rest), cx);
            cx.work.stalled.insert(self.id);
        }
    }

    /// Handles a peer's reply on a subject with the [`PREFIX`].
    pub(crate) fn state_received(
        &mut self,
        subject: &str,
        reply: &Bytes,
        cx: &mut ReplicaTurn<'_>,
    ) {
        let Some(Absences { step: Step::Asking(inquiry), .. }) = &mut self.progress.absences else {
            return;
        };
        let peer = subject.strip_prefix(&inquiry.inbox).and_then(|rest| rest.strip_prefix('.'));
        let Some(peer) = peer.and_then(peer_of) else { return };

        match reply.first() {
            Some(&kind @ (INCOMPLETE | COMPLETE)) => {
                inquiry.states.insert(peer, reply.slice(1..));
                inquiry.has_complete_peer |= kind == COMPLETE;
                self.resolve_absences(cx);
            }
            _ => (inquiry.due, inquiry.silence) = (cx.time + RETRY_INTERVAL, SILENCE.0),
        }
    }

    /// Tells a peer which messages this replica holds.
    pub(crate) fn send_state(&self, request: &SyncRequest, inbox: &[u8], cx: &mut ReplicaTurn<'_>) {
        let applied = cx.group.raft().map_or(0, |raft| raft.progress().1.0);
        let is_stuck = self.failure().is_some() || self.is_catching_up();
        let can_tell = applied >= request.min_applied && cx.entry.can_apply();
        let may_vouch = self.may_vouch(cx);
        let stream = cx.entry.stream_mut();
        let is_complete =
            may_vouch && stream.last_sequence() >= StreamSequence::new(request.last_seq);

        // An incomplete leader sends no state, but an incomplete follower does. A follower can wait
        // for its leader, whereas a leader cannot wait for followers that may be waiting for the
        // leader.
        let reply = if can_tell && (is_complete || !self.leads()) {
            match stream.committed_state(false) {
                Ok(state) => [&[if is_complete { COMPLETE } else { INCOMPLETE }], &*state].concat(),
                Err(_) => vec![INCOMPLETE],
            }
        } else if is_stuck && applied < request.min_applied {
            vec![INCOMPLETE]
        } else {
            vec![NOT_YET]
        };
        cx.engine.out.send(
            &cx.facts.settings.system_account,
            ClientId::API,
            Outgoing::to_peer(inbox, &reply),
        );
    }
}
