//! Applies the committed entries of a stream's group to this server's replica.
//!
//! An entry that cannot be applied yet remains the next entry to apply ([`Progress::unfinished`]).
//! This happens when the store is leased to another thread, a purge is running, earlier messages
//! are being fetched, the disk is full, or the turn is over. Such a replica is *stalled*, and is
//! checked again in every turn.
//!
//! Invariant: entries are applied in order, and each entry only after the previous entry has
//! finished.

use super::StreamReplica;
use super::absences::Absences;
use super::dispute::Dispute;
use super::leader_wait::LeaderWait;
use super::state::{Fault, Installation, Lead, Phase};
use crate::context::send_response;
use crate::entries::stream::{ClientRequest, Deletion, Marker, Purge, StreamOp};
use crate::request::audit_logged;
use crate::stream::digest::ReplicaDigest;
use crate::turn::ReplicaTurn;
use cluster_raft::State;
use cluster_raft::types::{Entry, EntryKind, Index, Position, Record, Term};
use jetstream::shard::{Level, ShardEvent, StreamEntry};
use jetstream_api::error::ApiError;
use jetstream_api::responses::{PurgeResponse, Response, Success};
use jetstream_api::subjects::{Call, StreamCall};
use jetstream_api::types::StreamSequence;
use jetstream_store::deletes::ReplicatedState;
use jetstream_store::error::StoreError;
use jetstream_store::limits::Limits;
use jetstream_stream::{ApplyError, ReplicatedMessage};
use jetstream_util::time::Time;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

/// A new leader acknowledges its predecessor's messages up to this age. No publisher is waiting for
/// older messages.
const REPLY_WITHIN: Duration = Duration::from_secs(10);

/// A replica that is catching up from the log ends its turn after this many bytes of a record.
const MAX_REFILLED_BYTES: usize = 256 << 10;

/// A stream replica's progress in applying its log.
#[derive(Default)]
pub(super) struct Progress {
    /// The log's last entry when the log was opened. The publishers of entries up to this index
    /// have been answered or have given up.
    pub replayed_through: Index,
    /// Whether replay has ended. Until then, the store may be truncated, or may hold messages that
    /// were removed long ago.
    pub is_replayed: bool,
    /// The commit index of the peer from whose store messages were last fetched. Until that entry
    /// is applied, a key may lack both its old value and its new value.
    pub fetched_at: Index,
    /// The last entry that was committed while this server led. The server replies for the entries
    /// up to this index even after it has stepped down.
    pub led_through: Index,
    /// The messages of the last snapshot that the store lacks for a reason that is not known yet.
    pub absences: Option<Absences>,
    /// A record that is not fully applied, and the position of its next entry.
    pub unfinished: Option<(Arc<Record>, usize)>,
    /// The running job whose completion the next entry waits for.
    pub job: Option<StoreJob>,
    /// The last sequence of the last catch-up. This server's log does not contain the messages up
    /// to this sequence, so only a sync of the store makes them durable.
    pub fetched: StreamSequence,
    /// The bytes of the entries applied since the last snapshot. Messages count with their
    /// uncompressed size, because a replica that catches up from the log stores them without a rate
    /// limit.
    pub bytes: usize,
    /// Like `bytes`, but counted since the replica started.
    pub total_bytes: u64,
    /// Whether the store is being synced so that the log can be deleted. No entry is applied until
    /// the sync has finished.
    pub is_frozen: bool,
    /// When the replica was last known to be up to date with a leader. For an idle replica, the
    /// time may be up to a second in the future.
    pub current_at: Option<Time>,
    /// What the comparisons of digests have shown about this replica.
    pub dispute: Dispute,
    /// Whether the replica takes direct gets while it is not current.
    pub leader_wait: LeaderWait,
    /// Whether the stream's reads were eventual at some time since the replica started.
    pub had_eventual_reads: bool,
    /// Whether the replica has led without a quorum, and has not been up to date since.
    pub is_isolated: bool,
    /// When the replica last became current after a replay, a catch-up or a repair.
    pub whole_since: Time,
    pub digest: ReplicaDigest,
    /// When the meta leader was last known to have no newer configuration.
    pub confirmed_at: Option<Time>,
    /// Whether the configuration has changed. Under a Go leader, a snapshot is then due.
    pub is_updated: bool,
}

impl Progress {
    /// Returns whether a record is part of a catch-up from the log. This is the case if the replica
    /// received the record after startup and has not been current yet.
    fn is_refilled_by(&self, record: &Record) -> bool {
        self.current_at.is_none() && record.entry.position().index > self.replayed_through
    }
}

/// The purpose of a running job on a replica's store.
pub(super) enum StoreJob {
    /// A purge or a deletion, with its request.
    Removal(StreamCall, ClientRequest),
    /// The job makes the store match the snapshot that is being installed.
    Snapshot,
    /// The job repairs the store, or works on a snapshot that a newer snapshot has replaced.
    Other,
}

/// The outcome of applying one entry.
enum EntryOutcome {
    Done,
    /// The entry is applied, and has started work that the next entry must wait for.
    Began,
    /// The entry must be applied again later.
    Stalled,
}

/// Returns whether a replica must wait for a job that loads blocks before it stores `message`.
pub(super) fn awaits_blocks(message: &ReplicatedMessage, cx: &mut ReplicaTurn<'_>) -> bool {
    let ReplicatedMessage { subject, header, payload, .. } = message;
    let access = cx.entry.stream().access_of(subject, header, payload);
    access.is_some_and(|access| cx.entry.awaits_prefetch(access, &mut cx.engine))
}

/// Returns whether a replica may lack the epochs or message ids up to `last`, and can expect a peer
/// to send them. Without a leader, a crash has interrupted the installation of a peer's snapshot.
fn can_fetch_records(last: StreamSequence, cx: &ReplicaTurn<'_>) -> bool {
    let leader = cx.group.raft().and_then(|raft| raft.leader());
    let can_send = |leader| leader != cx.facts.own && cx.facts.has_extensions(leader);
    cx.entry.stream().last_sequence() < last && leader.is_none_or(can_send)
}

impl StreamReplica {
    /// Returns whether the next record can be applied.
    pub(crate) fn can_apply(&self, entry: &StreamEntry) -> bool {
        self.failure().is_none() && self.is_idle() && !self.progress.is_frozen && entry.can_apply()
    }

    /// Queues a snapshot for the replica to install, and drops the replica's unfinished record and
    /// catch-up.
    pub(super) fn restore(&mut self, snapshot: &[u8], cx: &mut ReplicaTurn<'_>) {
        self.end_transfer(cx);
        self.progress.unfinished = None;
        self.await_snapshot(snapshot, false, cx);
    }

    /// Forgets the stream's epochs if the queued snapshot, which a leader has sent, passes messages
    /// whose entries the replica has not replayed, and no catch-up will bring the epochs. After a
    /// crash, the store can have those messages without their epochs.
    pub(super) fn forget_unreplayed_epochs(&self, cx: &mut ReplicaTurn<'_>) {
        let replica = cx.entry.stream_mut();
        if let Some(snapshot) = self.phase.snapshot()
            && replica.position() < snapshot.last
            && snapshot.last <= replica.last_sequence()
        {
            replica.forget_epochs();
        }
    }

    fn await_snapshot(&mut self, snapshot: &[u8], is_entry: bool, cx: &mut ReplicaTurn<'_>) {
        match ReplicatedState::decode(snapshot) {
            Ok(state) => {
                self.record_missing_files(&state, cx);
                self.expect_messages(&state, is_entry, cx);
                self.phase.enter(Phase::Installing(
                    Installation { snapshot: state, followed: None }.into(),
                ));
                if let Some(job @ StoreJob::Snapshot) = &mut self.progress.job {
                    *job = StoreJob::Other;
                }
                cx.work.stalled.insert(self.id);
                self.update_status(cx);
            }
            Err(error) => self.fail(format!("bad stream snapshot: {error}"), cx),
        }
    }

    /// Stops applying entries to a replica after an error, because later entries may depend on the
    /// failed entry.
    pub(super) fn fail(&mut self, error: String, cx: &mut ReplicaTurn<'_>) {
        let error = match std::mem::take(&mut self.fault) {
            Fault::Stopped { error: first, .. } => first,
            Fault::Retrying { error: known } if known == error => error,
            Fault::None | Fault::Retrying { .. } => {
                let text =
                    format!("JetStream stream {} critical write error: {error}", self.label());
                cx.engine.out.log(Level::Error, &text);
                error
            }
        };
        self.fault = Fault::Stopped { error, is_transient: false };
        cx.step_down(None);
        self.update_status(cx);
    }

    /// Fails a replica after a store error. If the disk is only full, the replica resumes when
    /// space is free.
    pub(super) fn store_failed(&mut self, error: &StoreError, cx: &mut ReplicaTurn<'_>) {
        self.fail(error.to_string(), cx);
        if let Fault::Stopped { is_transient, .. } = &mut self.fault {
            *is_transient = error.is_passing();
        }
        if error.needs_restart() {
            cx.group.set_broken();
        }
    }

    /// Returns whether [`StreamReplica::resume`] would make progress.
    pub(crate) fn can_resume(&self, entry: &StreamEntry) -> bool {
        self.failure().is_none()
            && self.progress.job.is_none()
            && !self.progress.is_frozen
            && !self.phase.awaits_peer()
            && entry.can_apply()
    }

    /// Does the work that is due after [`StreamReplica::resume`].
    pub(crate) fn resumed(&mut self, cx: &mut ReplicaTurn<'_>) {
        if self.is_idle() {
            cx.group.applied(cx.time, cx.engine.out);
            if let Some(Lead { term, must_skip: true, .. }) = self.lead {
                self.start_leading(term, cx);
            }
            self.resolve_absences(cx);
            self.recover_from_loss(cx);
            self.compact_if_long(cx);
            self.update_status(cx);
        } else {
            cx.work.stalled.insert(self.id);
        }
    }

    /// Continues the work on which the replica has stalled.
    pub(crate) fn resume(&mut self, cx: &mut ReplicaTurn<'_>) {
        if self.compare_with_snapshot(cx) {
            return;
        }

        match self.phase {
            Phase::Opening => {}
            Phase::Installing(_) => self.install(cx),
            Phase::CatchingUp(_) => self.store_caught_up(cx),
            Phase::Repairing(_) => self.store_repairs(cx),
            Phase::Applying => {
                if let Some((record, from)) = self.progress.unfinished.take() {
                    self.apply(&record, from, cx);
                }
            }
        }
    }

    /// Makes the store match the snapshot, and then starts to fetch the messages that the store
    /// lacks.
    fn install(&mut self, cx: &mut ReplicaTurn<'_>) {
        let Phase::Installing(installation) = &mut self.phase else { return };
        let Installation { snapshot, followed } = &mut **installation;
        if can_fetch_records(snapshot.last, cx) {
            // Leave at least one sequence to fetch, even if the stream is empty, because the epochs
            // and message ids arrive only with a catch-up.
            snapshot.first = snapshot.first.min(snapshot.last);
        }

        let followed = followed.take().map(Poll::Ready);
        let followed =
            followed.unwrap_or_else(|| cx.entry.follow_snapshot(snapshot, &mut cx.engine));
        let Poll::Ready(followed) = followed else {
            self.progress.job = Some(StoreJob::Snapshot);
            return;
        };

        let last = snapshot.last;
        let lacks_messages = cx.entry.stream().last_sequence() < last;
        cx.entry.end_applying(&mut cx.engine);
        if let Err(error) = followed {
            return self.store_failed(&error, cx);
        }
        self.phase.enter(Phase::Applying);
        if lacks_messages {
            self.start_catch_up(last, cx);
        }
    }

    /// Applies a record's entries to a replica, starting at `from`. Returns whether all entries
    /// were applied.
    pub(crate) fn apply(
        &mut self,
        record: &Arc<Record>,
        from: usize,
        cx: &mut ReplicaTurn<'_>,
    ) -> bool {
        assert!(self.is_idle(), "an entry must not overtake earlier work of {}", self.label());
        let stream = self.stream;
        let entries = record.entry.entries.get(from..).unwrap_or_default();
        let role = match cx.group.raft().map(|raft| raft.state()) {
            _ if self.leads() => Role::Leader,
            Some(State::Leader)
                if record.entry.position().index > self.progress.replayed_through =>
            {
                Role::Successor
            }
            _ if record.entry.position().index <= self.progress.led_through => Role::Successor,
            _ => Role::Follower,
        };

        let refills = matches!(role, Role::Follower) && self.progress.is_refilled_by(record);
        let mut message_bytes = 0;
        let next = (from..).zip(entries).find_map(|(at, entry)| {
            if refills && cx.work.write_back.holds_back(stream) {
                return Some(at);
            }
            if cx.engine.out.is_turn_over_after(at - from)
                || (refills && message_bytes >= MAX_REFILLED_BYTES)
            {
                cx.work.cut.insert(self.id);
                return Some(at);
            }
            match self.apply_entry(entry, role, refills, &mut message_bytes, cx) {
                EntryOutcome::Done => None,
                EntryOutcome::Began => Some(at + 1),
                EntryOutcome::Stalled => Some(at),
            }
        });
        cx.entry.end_applying(&mut cx.engine);
        if refills {
            cx.work.write_back.advance_soon();
        }

        let applied = entries.iter().take(next.map_or(usize::MAX, |next| next - from));
        let bytes = applied.map(|entry| entry.data.len()).sum::<usize>().max(message_bytes);
        self.progress.bytes += bytes;
        self.progress.total_bytes += bytes as u64;
        if let Some(next) = next {
            self.progress.unfinished = Some((record.clone(), next));
            cx.work.stalled.insert(self.id);
        }
        next.is_none()
    }

    /// Applies one entry, and adds the uncompressed size of the entry's message to `message_bytes`.
    /// If `refills` is set, the entry is part of a catch-up and needs room in the write budget.
    fn apply_entry(
        &mut self,
        entry: &Entry,
        role: Role,
        refills: bool,
        message_bytes: &mut usize,
        cx: &mut ReplicaTurn<'_>,
    ) -> EntryOutcome {
        if self.awaits_tail(cx) {
            return EntryOutcome::Stalled;
        }

        let now = cx.now;
        let replica = cx.entry.stream_mut();
        match entry.kind {
            EntryKind::Normal => {}
            EntryKind::Snapshot => {
                self.await_snapshot(&entry.data, true, cx);
                self.forget_unreplayed_epochs(cx);
                return EntryOutcome::Began;
            }
            _ => {
                replica.abandon_batch();
                return EntryOutcome::Done;
            }
        }

        let replies = |message: &ReplicatedMessage| match role {
            Role::Leader => true,
            Role::Successor => now.wall.saturating_since(message.timestamp) < REPLY_WITHIN,
            Role::Follower => false,
        };
        let mut op = StreamOp::decode(&entry.data);
        if let (Some(absences), Ok(op)) = (&mut self.progress.absences, &op) {
            absences.record(op);
        }
        // A follower must not reply to the client. Clear the reply subject now, because this server
        // may have become the leader by the time the store's job ends.
        if role == Role::Follower
            && let Ok(
                StreamOp::Delete(Deletion { requested, .. })
                | StreamOp::Purge(Purge { requested, .. }),
            ) = &mut op
        {
            requested.reply.clear();
        }

        if let Ok(StreamOp::Message(message) | StreamOp::Batched(_, message)) = &op {
            let bytes = entry.data.len().max(message.header.len() + message.payload.len());
            if awaits_blocks(message, cx) || (refills && !cx.reserve_write(bytes)) {
                return EntryOutcome::Stalled;
            }
            *message_bytes += bytes;
        }

        let replica = cx.entry.stream_mut();
        let applied = match op {
            Ok(StreamOp::Message(message)) => {
                replica.apply_committed(&message, replies(&message), now)
            }
            Ok(StreamOp::Batched(batch_position, message)) => {
                replica.apply_batched(&batch_position, &message, replies(&message), now)
            }
            Ok(StreamOp::LossNotice) => replica.cut_tail(now).map(|()| {
                self.loss.open(cx.time);
                self.update_status(cx);
            }),
            Ok(StreamOp::Epochs(changes)) => {
                replica.apply_epochs(&changes);
                Ok(())
            }
            Ok(StreamOp::Gap { first, count }) => replica.apply_gap(first, count, now),
            Ok(StreamOp::Delete(delete)) => {
                let sequence = StreamSequence::new(delete.sequence);
                let erase = !delete.no_erase;
                if erase {
                    cx.group.mark_erased();
                }
                if delete.is_expired {
                    cx.entry.stream_mut().expect_expiry_of(sequence);
                }
                let removed = cx.entry.remove_committed(sequence, erase, &mut cx.engine);
                let call = StreamCall::MessageDelete;
                match removed {
                    Poll::Ready(removed) => {
                        removed.map(|it| Self::reply(call, &delete.requested, it, cx))
                    }
                    Poll::Pending => {
                        self.progress.job = Some(StoreJob::Removal(call, delete.requested));
                        return EntryOutcome::Began;
                    }
                }
            }
            Ok(StreamOp::Expiry(expired)) => {
                match cx.entry.expire_committed(expired, &mut cx.engine) {
                    Poll::Ready(removed) => removed.map(drop),
                    Poll::Pending => {
                        let nobody = ClientRequest::default();
                        self.progress.job = Some(StoreJob::Removal(StreamCall::Purge, nobody));
                        return EntryOutcome::Began;
                    }
                }
            }
            // The purge may lend the store to another thread, so earlier entries must be finished
            // first.
            Ok(StreamOp::Purge(purge)) => return self.begin_purge(purge, cx),
            Ok(StreamOp::Marker(marker)) => return self.apply_marker(marker, cx),
            Err(error) => {
                self.fail(error.to_string(), cx);
                return EntryOutcome::Stalled;
            }
        };

        match applied {
            // The roll-up must finish before the next message is applied, regardless of where this
            // replica's turn ends.
            Ok(()) if cx.entry.stream().has_rollup() => EntryOutcome::Began,
            Ok(()) => EntryOutcome::Done,
            Err(why) => self.not_applied(why, cx),
        }
    }

    fn not_applied(&mut self, why: ApplyError, cx: &mut ReplicaTurn<'_>) -> EntryOutcome {
        match why {
            ApplyError::Missing(last) if self.phase.is_applying() => self.start_catch_up(last, cx),
            // A snapshot or a repair began during the entry's job, and takes precedence.
            ApplyError::Missing(_) => {}
            ApplyError::Failed(error) => self.store_failed(&error, cx),
            ApplyError::Limits(limits) => self.enforce_limits(limits, cx),
            ApplyError::Busy => {}
        }
        EntryOutcome::Stalled
    }

    /// Starts to enforce new limits on a replica's store.
    pub(super) fn enforce_limits(&mut self, limits: Limits, cx: &mut ReplicaTurn<'_>) {
        if let Err(error) = cx.entry.enforce_limits(limits, &mut cx.engine) {
            self.store_failed(&error, cx);
        }
    }

    fn apply_marker(&mut self, marker: Marker, cx: &mut ReplicaTurn<'_>) -> EntryOutcome {
        cx.entry.end_applying(&mut cx.engine);
        if !cx.entry.can_apply() {
            return EntryOutcome::Stalled;
        }
        let replica = cx.entry.stream_mut();
        replica.abandon_batch();

        match marker {
            Marker::Limits { limits, first } => {
                // Like a purge, lowered limits must be applied to the store as it was at this
                // entry.
                if let Err(why) = replica.begin_purge(cx.now) {
                    return self.not_applied(why, cx);
                }
                if replica.limits_in_force() != limits {
                    return self.not_applied(ApplyError::Limits(limits), cx);
                }
                replica.limits_applied();
                let expired = Purge::of_expired(first, replica);
                expired.map_or(EntryOutcome::Done, |purge| self.begin_purge(purge, cx))
            }
            Marker::Digest { id: part, from, since } => {
                // A follower computes no digest until shortly after a replay, catch-up or repair,
                // because until then its store may lack messages that only later entries remove.
                let settled_at = self.progress.whole_since + 2 * cx.facts.settings.raft.heartbeat;
                let is_settled = replica.replica_status().is_current && settled_at <= cx.time;
                if !(is_settled || self.leads()) || !replica.matches_log() {
                    return EntryOutcome::Done;
                }

                let read = self.progress.digest.begin(part, from, since, cx.now);
                let read = move |store: &mut dyn jetstream_store::Store| {
                    read(store);
                    None
                };
                cx.entry.spawn_job(read, &mut cx.engine);
                EntryOutcome::Began
            }
            Marker::Compare { id: part, hash } => {
                self.compare_digest(part, hash, cx);
                EntryOutcome::Done
            }
            Marker::Fence { term, index } => {
                self.apply_fence(Position { term: Term(term), index: Index(index) }, cx);
                EntryOutcome::Done
            }
        }
    }

    fn begin_purge(&mut self, purge: Purge, cx: &mut ReplicaTurn<'_>) -> EntryOutcome {
        cx.entry.end_applying(&mut cx.engine);
        if !cx.entry.can_apply() {
            return EntryOutcome::Stalled;
        }

        let request = purge.for_store();
        match cx.entry.purge_committed(request, &mut cx.engine) {
            Poll::Ready(Ok(purged)) => {
                cx.entry.end_applying(&mut cx.engine);
                Self::reply(StreamCall::Purge, &purge.requested, purged, cx);
            }
            Poll::Ready(Err(why)) => return self.not_applied(why, cx),
            Poll::Pending => {
                self.progress.job = Some(StoreJob::Removal(StreamCall::Purge, purge.requested))
            }
        }
        EntryOutcome::Began
    }

    /// Handles the result of a job on the store. A failed purge or deletion is applied again.
    pub(crate) fn end_job(&mut self, event: ShardEvent, cx: &mut ReplicaTurn<'_>) {
        match (self.progress.job.take(), event) {
            (Some(StoreJob::Removal(call, requested)), ShardEvent::Removed(_, Ok(removed))) => {
                Self::reply(call, &requested, removed, cx)
            }
            (Some(StoreJob::Removal(..)), ShardEvent::Removed(_, Err(why))) => {
                if let Some((_, next)) = &mut self.progress.unfinished {
                    *next = next.saturating_sub(1);
                }
                self.not_applied(why, cx);
            }
            (Some(StoreJob::Snapshot), ShardEvent::Followed(_, followed)) => {
                if let Phase::Installing(installation) = &mut self.phase {
                    installation.followed = Some(followed);
                }
            }
            (_, ShardEvent::Repaired(_, restored)) => self.end_transfer_job(restored, cx),
            _ => {}
        }
    }

    /// Replies to the client that requested a purge or a deletion, if any.
    fn reply(
        call: StreamCall,
        requested: &ClientRequest,
        removed: Result<u64, ApiError>,
        cx: &mut ReplicaTurn<'_>,
    ) {
        if requested.reply.is_empty() {
            return;
        }

        let kind = Call::Stream { stream: "", call }.response_type();
        let success = removed.is_ok();
        let error = removed.clone().err();
        let json = match (call, removed) {
            (StreamCall::Purge, Ok(purged)) => {
                Response { kind, error, body: PurgeResponse { success, purged } }.to_json()
            }
            _ => Response { kind, error, body: Success { success } }.to_json(),
        };
        audit_logged(&requested.client, &requested.subject, &json, !success, &mut cx.engine);
        send_response(requested.reply.as_bytes(), &json, cx.facts, cx.engine.out);
    }
}

/// This server's role for the entries that it applies.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    /// The leader that proposed the entries.
    Leader,
    /// A newly elected leader that commits the former leader's last entries, or the former leader
    /// itself.
    Successor,
    Follower,
}
