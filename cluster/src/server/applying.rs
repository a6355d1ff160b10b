//! Applying the committed entries of a stream's group to this server's replica (spec 08b §6.3, §6.4, §7).
//!
//! An entry that cannot be applied yet stays first in line ([`Progress::unfinished`]): the store is lent to
//! another thread, a purge is running, earlier messages are being fetched, the disk is full, or the turn is over.
//! Such a replica is *stalled*, and is looked at again in every turn.

use super::catching_up::CatchUp;
use super::digests::ReplicaDigest;
use super::{Cluster, Turn, is_over_after};
use crate::raft::types::{Entry, EntryKind, Index, Record};
use crate::raft::{State, Time};
use crate::replica::stream::{Asked, Marker, Purge, PurgeRequest, StreamOp};
use bytes::Bytes;
use jetstream::api::responses::{Purged, Response, Success};
use jetstream::api::subjects::{Call, StreamCall};
use jetstream::api_error::ApiError;
use jetstream::deletes::ReplicatedState;
use jetstream::error::StoreError;
use jetstream::filter::SubjectFilter;
use jetstream::limits::Limits;
use jetstream::server::{JetStream, Level};
use jetstream::store;
use jetstream::stream::{Agreed, NotApplied, Stream};
use jetstream::types::StreamSequence;
use serde::Serialize;
use std::sync::Arc;
use std::time::Duration;

/// A new leader acknowledges messages of its predecessor up to this age: older ones have no publisher waiting.
const ANSWERED_WITHIN: Duration = Duration::from_secs(10);

/// A stream replica's progress in applying its log.
#[derive(Default)]
pub(super) struct Progress {
    /// The group's log is open.
    pub is_open: bool,
    /// The log's last entry when it was opened. Publishers of entries up to it are already answered, or have given up.
    pub replayed_through: Index,
    /// Replay has ended. Until then the store may be truncated, or hold messages removed long ago.
    pub is_replayed: bool,
    /// The last entry that was committed while this server led. It answers those even after it has stepped down.
    pub led_through: Index,
    /// A snapshot that the store must install before anything else.
    pub snapshot: Option<ReplicatedState>,
    /// A record that is not fully applied, and its next entry.
    pub unfinished: Option<(Arc<Record>, usize)>,
    /// The request for the running purge.
    purge: Option<Asked>,
    pub catch_up: Option<CatchUp>,
    /// The end of the last catch-up. No log here has the messages up to it, so only a sync of the store keeps them.
    pub fetched: StreamSequence,
    /// Bytes of entries applied since the last snapshot.
    pub bytes: usize,
    /// The store is being synced so that the log can go. Nothing is applied until that is over.
    pub is_frozen: bool,
    /// The failure ends when the store takes messages again.
    pub retries: bool,
    /// When the replica was last seen up to date with a leader. For an idle one, up to a second in the future.
    pub current_at: Option<Time>,
    /// When `current_at` was last set after a replay, a catch-up or a repair.
    pub whole_since: Time,
    pub digest: ReplicaDigest,
    /// When this server last began to lead.
    pub elected_at: Time,
    /// The configuration has changed: under a reference leader, a snapshot is due.
    pub is_updated: bool,
}

impl Progress {
    /// Whether all entries that the group has handed over are applied.
    pub fn is_idle(&self) -> bool {
        self.snapshot.is_none() && self.unfinished.is_none() && self.catch_up.is_none()
    }
}

/// The outcome of applying one entry.
enum Step {
    Done,
    /// The entry is applied, and has started work that the next entry must wait for.
    Began,
    /// The entry must be applied again later.
    Stalled,
}

/// Whether a replica must wait for a task that loads blocks before it stores `message`.
pub(super) fn awaits_blocks(stream: u64, message: &Agreed, turn: &mut Turn<'_>) -> bool {
    let Agreed { subject, header, payload, .. } = message;
    let access = turn.engine.stream(stream).and_then(|to| to.access_of(subject, header, payload));
    access.is_some_and(|access| turn.engine.awaits_prefetch(stream, access, turn.now, turn.out))
}

impl Cluster {
    /// Whether the next record of a group can be applied.
    pub(super) fn can_apply(&self, id: u64, engine: &JetStream) -> bool {
        let Some(copy) = self.copies.get(&id) else {
            return self.consumers.get(&id).is_none_or(|copy| copy.decoding.is_none());
        };
        copy.failure.is_none()
            && copy.progress.is_idle()
            && !copy.progress.is_frozen
            && engine.can_apply(copy.stream)
    }

    /// Queues a snapshot for a replica to install, and drops its unfinished record and catch-up.
    pub(super) fn restore_stream(&mut self, id: u64, snapshot: &[u8], turn: &mut Turn<'_>) {
        self.end_catch_up(id, turn);
        let Some(copy) = self.copies.get_mut(&id) else { return };
        copy.progress.unfinished = None;
        self.await_snapshot(id, snapshot, turn);
    }

    fn await_snapshot(&mut self, id: u64, snapshot: &[u8], turn: &mut Turn<'_>) {
        let Some(copy) = self.copies.get_mut(&id) else { return };
        match ReplicatedState::decode(snapshot) {
            Ok(state) => {
                copy.progress.snapshot = Some(state);
                self.replication.stalled.insert(id);
                self.update_standing(id, turn);
            }
            Err(error) => self.fail_copy(id, format!("bad stream snapshot: {error}"), turn),
        }
    }

    /// Stops applying entries to a replica: the next ones may build on what is missing.
    pub(super) fn fail_copy(&mut self, id: u64, error: String, turn: &mut Turn<'_>) {
        let Some(copy) = self.copies.get_mut(&id) else { return };
        if copy.failure.is_none() {
            let text = format!("JetStream stream {} critical write error: {error}", copy.label());
            turn.out.log(Level::Error, &text);
            copy.failure = Some(error);
        }
        copy.progress.retries = false;
        self.give_up_leadership(id, turn);
        self.update_standing(id, turn);
    }

    /// Fails a replica after a store error. If the disk is only full, the replica resumes when space is free.
    pub(super) fn store_failed(&mut self, id: u64, error: &StoreError, turn: &mut Turn<'_>) {
        self.fail_copy(id, error.to_string(), turn);
        if let Some(copy) = self.copies.get_mut(&id) {
            copy.progress.retries = error.is_passing();
        }
    }

    /// Whether [`Cluster::resume_stalled`] has something to do.
    pub(super) fn can_resume(&self, engine: &JetStream) -> bool {
        self.replication.stalled.iter().any(|id| self.can_resume_one(*id, engine))
    }

    pub(super) fn can_resume_one(&self, id: u64, engine: &JetStream) -> bool {
        self.copies.get(&id).is_none_or(|copy| {
            copy.failure.is_none()
                && copy.progress.purge.is_none()
                && !copy.progress.is_frozen
                && copy.progress.catch_up.as_ref().is_none_or(CatchUp::has_messages)
                && engine.can_apply(copy.stream)
        })
    }

    /// Resumes the stalled replicas that are ready.
    pub(super) fn resume_stalled(&mut self, turn: &mut Turn<'_>) {
        self.end_purges(turn);
        self.host_before_resuming(turn);
        let stalled = self.replication.stalled.iter().copied();
        let ready: Vec<u64> = stalled.filter(|id| self.can_resume_one(*id, turn.engine)).collect();
        ready.into_iter().for_each(|id| self.resume_one(id, turn));
    }

    /// Goes on with the records that the end of a turn has cut, as long as this turn lasts.
    pub(super) fn resume_cut(&mut self, turn: &mut Turn<'_>) {
        while !self.replication.cut.is_empty()
            && !turn.out.is_turn_over()
            && let Some(id) = self.replication.cut.pop_first()
        {
            if self.replication.stalled.contains(&id) && self.can_resume_one(id, turn.engine) {
                self.resume_one(id, turn);
            }
        }
    }

    fn resume_one(&mut self, id: u64, turn: &mut Turn<'_>) {
        self.replication.stalled.remove(&id);
        self.replication.cut.remove(&id);
        self.resume(id, turn);
        let Some(copy) = self.copies.get(&id) else { return };
        if copy.progress.is_idle() {
            self.groups.applied(id, turn.time, turn.out);
            self.compact_if_long(id, turn);
            self.update_standing(id, turn);
        } else {
            self.replication.stalled.insert(id);
        }
    }

    fn resume(&mut self, id: u64, turn: &mut Turn<'_>) {
        let Some(copy) = self.copies.get_mut(&id) else { return };
        let (stream, progress) = (copy.stream, &mut copy.progress);
        if let Some(state) = progress.snapshot.take() {
            let Some(followed) = turn.engine.follow_snapshot(stream, &state, turn.now) else {
                progress.snapshot = Some(state);
                return;
            };
            let Some(replica) = turn.engine.replica(stream) else { return };
            let lacks_messages = replica.last_sequence() < state.last;
            turn.engine.end_applying(stream, turn.now, turn.out);
            match followed {
                Ok(()) if lacks_messages => self.start_catch_up(id, state.last, turn),
                Ok(()) => {}
                Err(error) => {
                    progress.snapshot = Some(state);
                    self.store_failed(id, &error, turn);
                }
            }
        } else if progress.catch_up.is_some() {
            self.store_caught_up(id, turn);
        } else if let Some((record, from)) = progress.unfinished.take() {
            self.apply_to_stream(id, &record, from, turn);
        }
    }

    /// Applies a record's entries to a replica, starting at `from`. Returns whether all were applied.
    pub(super) fn apply_to_stream(
        &mut self,
        id: u64,
        record: &Arc<Record>,
        from: usize,
        turn: &mut Turn<'_>,
    ) -> bool {
        let Some(copy) = self.copies.get_mut(&id) else { return true };
        let stream = copy.stream;
        let entries = record.entry.entries.get(from..).unwrap_or_default();
        let role = match self.groups.raft(id).map(|raft| raft.state()) {
            _ if copy.leads.is_some() => Role::Leader,
            Some(State::Leader)
                if record.entry.position().index > copy.progress.replayed_through =>
            {
                Role::Successor
            }
            _ if record.entry.position().index <= copy.progress.led_through => Role::Successor,
            _ => Role::Follower,
        };
        let next = (from..).zip(entries).find_map(|(at, entry)| {
            if is_over_after(at - from, turn.out) {
                self.replication.cut.insert(id);
                return Some(at);
            }
            match self.apply_entry(id, stream, entry, role, turn) {
                Step::Done => None,
                Step::Began => Some(at + 1),
                Step::Stalled => Some(at),
            }
        });
        turn.engine.end_applying(stream, turn.now, turn.out);
        if let Some(copy) = self.copies.get_mut(&id) {
            let applied = entries.iter().take(next.map_or(usize::MAX, |next| next - from));
            copy.progress.bytes += applied.map(|entry| entry.data.len()).sum::<usize>();
            if let Some(next) = next {
                copy.progress.unfinished = Some((record.clone(), next));
                self.replication.stalled.insert(id);
            }
        }
        next.is_none()
    }

    fn apply_entry(
        &mut self,
        id: u64,
        stream: u64,
        entry: &Entry,
        role: Role,
        turn: &mut Turn<'_>,
    ) -> Step {
        let now = turn.now;
        let Some(replica) = turn.engine.replica(stream) else { return Step::Done };
        match entry.kind {
            EntryKind::Normal => {}
            EntryKind::Snapshot => {
                self.await_snapshot(id, &entry.data, turn);
                return Step::Began;
            }
            _ => {
                replica.abandon_batch();
                return Step::Done;
            }
        }
        let answers = |message: &Agreed| match role {
            Role::Leader => true,
            Role::Successor => now.saturating_since(message.timestamp) < ANSWERED_WITHIN,
            Role::Follower => false,
        };
        let op = StreamOp::decode(&entry.data);
        if let Ok(StreamOp::Message(message) | StreamOp::Batched(_, message)) = &op
            && awaits_blocks(stream, message, turn)
        {
            return Step::Stalled;
        }
        let Some(replica) = turn.engine.replica(stream) else { return Step::Done };
        let applied = match op {
            Ok(StreamOp::Message(message)) => {
                replica.apply_agreed(&message, answers(&message), now)
            }
            Ok(StreamOp::Batched(place, message)) => {
                replica.apply_batched(&place, &message, answers(&message), now)
            }
            Ok(StreamOp::Gap { first, count }) => replica.apply_gap(first, count, now),
            Ok(StreamOp::Delete(delete)) => {
                let (sequence, erase) = (StreamSequence::new(delete.sequence), !delete.no_erase);
                let removed = turn.engine.remove_agreed(stream, sequence, erase, now, turn.out);
                // A task has the store, and the entry finds its result when it is applied again.
                let Some(removed) = removed.transpose() else { return Step::Stalled };
                removed.map(|removed| {
                    let answer = removed.map(|()| Success { success: true });
                    if role == Role::Leader {
                        self.tell(&delete.asked, StreamCall::MessageDelete, answer, turn);
                    }
                })
            }
            // The purge may lend the store to another thread, so earlier entries must be finished first.
            Ok(StreamOp::Purge(purge)) => return self.begin_purge(id, stream, purge, turn),
            Ok(StreamOp::Marker(marker)) => return self.apply_marker(id, stream, marker, turn),
            Err(error) => {
                self.fail_copy(id, error.to_string(), turn);
                return Step::Stalled;
            }
        };
        match applied {
            // The next message must find the stream as the roll-up leaves it, wherever this replica's turn ends.
            Ok(()) if turn.engine.stream(stream).is_some_and(Stream::has_rollup) => Step::Began,
            Ok(()) => Step::Done,
            Err(why) => self.not_applied(id, why, turn),
        }
    }

    fn not_applied(&mut self, id: u64, why: NotApplied, turn: &mut Turn<'_>) -> Step {
        match why {
            NotApplied::Missing(last) => self.start_catch_up(id, last, turn),
            NotApplied::Failed(error) => self.store_failed(id, &error, turn),
            NotApplied::Limits(limits) => self.enforce_limits(id, limits, turn),
            NotApplied::Busy => {}
        }
        Step::Stalled
    }

    /// Starts to give a replica's store other limits.
    pub(super) fn enforce_limits(&mut self, id: u64, limits: Limits, turn: &mut Turn<'_>) {
        let Some(copy) = self.copies.get(&id) else { return };
        if let Err(error) = turn.engine.enforce_limits(copy.stream, limits, turn.now, turn.out) {
            self.store_failed(id, &error, turn);
        }
    }

    fn apply_marker(&mut self, id: u64, stream: u64, marker: Marker, turn: &mut Turn<'_>) -> Step {
        turn.engine.end_applying(stream, turn.now, turn.out);
        if !turn.engine.can_apply(stream) {
            return Step::Stalled;
        }
        let Some(replica) = turn.engine.replica(stream) else { return Step::Done };
        replica.abandon_batch();
        match marker {
            Marker::Limits { limits, first } => {
                // Like a purge, lower limits must see the store as it was at this entry.
                if let Err(why) = replica.begin_purge(turn.now) {
                    return self.not_applied(id, why, turn);
                }
                if replica.limits_in_force() != limits {
                    return self.not_applied(id, NotApplied::Limits(limits), turn);
                }
                replica.limits_applied();
                let last = first.saturating_sub(1).min(replica.last_sequence().get());
                if last < replica.state().first_seq.get().max(1) {
                    return Step::Done;
                }
                self.begin_purge(id, stream, Purge { last, ..Purge::default() }, turn)
            }
            Marker::Digest { id: part, from, since } => {
                let Some(copy) = self.copies.get_mut(&id) else { return Step::Done };
                // Replay, catch-up and repair leave out messages that later entries remove.
                let settled_at = copy.progress.whole_since + 2 * self.settings.raft.heartbeat;
                let is_settled = replica.standing().is_current && settled_at <= turn.time;
                if !(is_settled || copy.leads.is_some()) || !replica.matches_log() {
                    return Step::Done;
                }
                let work = copy.progress.digest.begin(part, from, since, turn.now);
                turn.engine.read_in_task(stream, work);
                Step::Began
            }
            Marker::Compare { id: part, hash } => {
                self.compare_digest(id, part, hash, turn);
                Step::Done
            }
        }
    }

    fn begin_purge(&mut self, id: u64, stream: u64, purge: Purge, turn: &mut Turn<'_>) -> Step {
        turn.engine.end_applying(stream, turn.now, turn.out);
        if !turn.engine.can_apply(stream) {
            return Step::Stalled;
        }
        let PurgeRequest { sequence, filter, keep } = purge.request.unwrap_or_default();
        // Messages that came after the request stay.
        let below =
            if sequence == 0 && keep == 0 { purge.last.saturating_add(1) } else { sequence };
        let filter =
            if filter.is_empty() { SubjectFilter::All } else { SubjectFilter::any([&*filter]) };
        let request = store::PurgeRequest { filter, below: StreamSequence::new(below), keep };
        if let Err(why) = turn.engine.purge_agreed(stream, request, turn.now) {
            return self.not_applied(id, why, turn);
        }
        if let Some(copy) = self.copies.get_mut(&id) {
            copy.progress.purge = Some(purge.asked);
        }
        Step::Began
    }

    /// Answers the purges that have ended. One that failed is applied again.
    fn end_purges(&mut self, turn: &mut Turn<'_>) {
        while let Some((stream, purged)) = turn.engine.take_purged() {
            let Some(id) = self.groups_of.get(&stream).copied() else { continue };
            let Some(copy) = self.copies.get_mut(&id) else { continue };
            let asked = copy.progress.purge.take().filter(|_| copy.leads.is_some());
            match purged {
                Ok(purged) => {
                    let answer = Ok(Purged { success: true, purged });
                    self.tell(&asked.unwrap_or_default(), StreamCall::Purge, answer, turn);
                }
                Err(error) => {
                    if let Some((_, next)) = &mut copy.progress.unfinished {
                        *next = next.saturating_sub(1);
                    }
                    self.store_failed(id, &error, turn);
                }
            }
        }
    }

    /// Answers the client that asked for a purge or a deletion, if there is one.
    fn tell<T: Serialize + Default>(
        &self,
        asked: &Asked,
        call: StreamCall,
        outcome: Result<T, ApiError>,
        turn: &mut Turn<'_>,
    ) {
        if asked.reply.is_empty() {
            return;
        }
        let (body, error) = match outcome {
            Ok(body) => (body, None),
            Err(error) => (T::default(), Some(error)),
        };
        let kind = Call::Stream { stream: "", call }.response_type();
        let is_error = error.is_some();
        let json = Response { kind, error, body }.to_json();
        Self::audit_logged(&asked.client, &asked.subject, &json, is_error, turn);
        self.send_answer(&Bytes::copy_from_slice(asked.reply.as_bytes()), &json, turn);
    }
}

/// This server's role for the entries that it applies.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    /// The leader that proposed them.
    Leader,
    /// A newly elected leader that commits the former leader's last entries, or that former leader.
    Successor,
    Follower,
}
