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
use super::catchup::CatchUp;
use super::state::{Fault, Installation, Lead, Phase};
use crate::entries::stream::{ClientRequest, Deletion, Marker, Purge, StreamOp};
use crate::shard::replica::digests::ReplicaDigest;
use crate::shard::replica::write_back;
use crate::shard::requests::request::audit_logged;
use crate::shard::{ClusterContext, is_over_after};
use cluster_raft::State;
use cluster_raft::types::{Entry, EntryKind, Index, Position, Record, Term};
use jetstream::shard::{GroupId, Level, Shard, ShardEvent, StreamEntry, StreamId};
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::responses::{PurgeResponse, Response, Success};
use jetstream_api::subjects::{Call, StreamCall};
use jetstream_api::types::StreamSequence;
use jetstream_store::deletes::ReplicatedState;
use jetstream_store::error::StoreError;
use jetstream_store::limits::Limits;
use jetstream_stream::{ApplyError, ReplicatedMessage, Stream};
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
pub(super) fn awaits_blocks(
    stream: StreamId,
    message: &ReplicatedMessage,
    cx: &mut ClusterContext<'_>,
) -> bool {
    let ReplicatedMessage { subject, header, payload, .. } = message;
    let access = cx.engine.stream(stream).and_then(|to| to.access_of(subject, header, payload));
    access.is_some_and(|access| {
        cx.with_stream(stream, |it, cx| it.awaits_prefetch(access, cx)).unwrap_or(false)
    })
}

/// Returns whether a replica may lack the epochs or message ids up to `last`, and has a leader that
/// can send them.
fn can_fetch_records(
    group: GroupId,
    stream: StreamId,
    last: StreamSequence,
    cx: &ClusterContext<'_>,
) -> bool {
    let leader = cx.groups.raft(group).and_then(|raft| raft.leader());
    cx.engine.stream(stream).is_some_and(|it| it.last_sequence() < last)
        && leader.is_some_and(|leader| leader != cx.own && cx.has_extensions(leader))
}

impl StreamReplica {
    /// Returns whether the next record can be applied.
    pub(in crate::shard::replica) fn can_apply(&self, engine: &Shard) -> bool {
        self.failure().is_none()
            && self.is_idle()
            && !self.progress.is_frozen
            && engine.can_apply(self.stream)
    }

    /// Queues a snapshot for the replica to install, and drops the replica's unfinished record and
    /// catch-up.
    pub(super) fn restore(&mut self, snapshot: &[u8], cx: &mut ClusterContext<'_>) {
        self.end_catch_up(cx);
        self.progress.unfinished = None;
        self.await_snapshot(snapshot, false, cx);
    }

    /// Forgets the stream's epochs if the queued snapshot, which a leader has sent, passes messages
    /// whose entries the replica has not replayed, and no catch-up will bring the epochs. After a
    /// crash, the store can have those messages without their epochs.
    pub(super) fn forget_unreplayed_epochs(&self, cx: &mut ClusterContext<'_>) {
        if let Some(snapshot) = self.phase.snapshot()
            && let Some(replica) = cx.engine.replica(self.stream)
            && replica.position() < snapshot.last
            && snapshot.last <= replica.last_sequence()
        {
            replica.forget_epochs();
        }
    }

    fn await_snapshot(&mut self, snapshot: &[u8], is_entry: bool, cx: &mut ClusterContext<'_>) {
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
    pub(super) fn fail(&mut self, error: String, cx: &mut ClusterContext<'_>) {
        let error = match std::mem::take(&mut self.fault) {
            Fault::Stopped { error: first, .. } => first,
            Fault::Retrying { error: known } if known == error => error,
            Fault::None | Fault::Retrying { .. } => {
                let text =
                    format!("JetStream stream {} critical write error: {error}", self.label());
                cx.out.log(Level::Error, &text);
                error
            }
        };
        self.fault = Fault::Stopped { error, is_transient: false };
        cx.step_down(self.id, None);
        self.update_status(cx);
    }

    /// Fails a replica after a store error. If the disk is only full, the replica resumes when
    /// space is free.
    pub(super) fn store_failed(&mut self, error: &StoreError, cx: &mut ClusterContext<'_>) {
        self.fail(error.to_string(), cx);
        if let Fault::Stopped { is_transient, .. } = &mut self.fault {
            *is_transient = error.is_passing();
        }
        if error.needs_restart() {
            cx.groups.set_broken(self.id);
        }
    }

    /// Returns whether [`StreamReplica::resume`] would make progress.
    pub(in crate::shard::replica) fn can_resume(&self, engine: &Shard) -> bool {
        self.failure().is_none()
            && self.progress.job.is_none()
            && !self.progress.is_frozen
            && self.phase.catch_up().is_none_or(CatchUp::has_work)
            && engine.can_apply(self.stream)
    }

    /// Continues the work on which the replica has stalled.
    pub(in crate::shard::replica) fn resume(&mut self, cx: &mut ClusterContext<'_>) {
        self.resume_step(cx);
        if self.is_idle() {
            cx.groups.applied(self.id, cx.time, cx.out);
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

    fn resume_step(&mut self, cx: &mut ClusterContext<'_>) {
        if self.compare_with_snapshot(cx) {
            return;
        }

        match self.phase {
            Phase::Opening => {}
            Phase::Installing(_) => self.install(cx),
            Phase::Fetching(_) => self.store_caught_up(cx),
            Phase::Applying => {
                if let Some((record, from)) = self.progress.unfinished.take() {
                    self.apply(&record, from, cx);
                }
            }
        }
    }

    /// Makes the store match the snapshot, and then starts to fetch the messages that the store
    /// lacks.
    fn install(&mut self, cx: &mut ClusterContext<'_>) {
        let Phase::Installing(installation) = &mut self.phase else { return };
        let Installation { snapshot, followed } = &mut **installation;
        let stream = self.stream;
        if can_fetch_records(self.id, stream, snapshot.last, cx) {
            // Leave at least one sequence to fetch, even if the stream is empty, because the epochs
            // and message ids arrive only with a catch-up.
            snapshot.first = snapshot.first.min(snapshot.last);
        }

        let followed = followed.take().map(Poll::Ready);
        let followed =
            followed.or_else(|| cx.with_stream(stream, |it, cx| it.follow_snapshot(snapshot, cx)));
        let Poll::Ready(followed) = followed.unwrap_or(Poll::Ready(Err(StoreError::Closed))) else {
            self.progress.job = Some(StoreJob::Snapshot);
            return;
        };

        let last = snapshot.last;
        let lacks_messages = cx.engine.stream(stream).is_some_and(|it| it.last_sequence() < last);
        cx.with_stream(stream, StreamEntry::end_applying);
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
    pub(in crate::shard::replica) fn apply(
        &mut self,
        record: &Arc<Record>,
        from: usize,
        cx: &mut ClusterContext<'_>,
    ) -> bool {
        assert!(self.is_idle(), "an entry must not overtake earlier work of {}", self.label());
        let stream = self.stream;
        let entries = record.entry.entries.get(from..).unwrap_or_default();
        let role = match cx.groups.raft(self.id).map(|raft| raft.state()) {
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
            if is_over_after(at - from, cx.out) || (refills && message_bytes >= MAX_REFILLED_BYTES)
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
        cx.with_stream(stream, StreamEntry::end_applying);
        if refills {
            write_back::advance(cx);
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
        cx: &mut ClusterContext<'_>,
    ) -> EntryOutcome {
        if self.awaits_tail(cx) {
            return EntryOutcome::Stalled;
        }

        let now = cx.now;
        let Some(replica) = cx.engine.replica(self.stream) else { return EntryOutcome::Done };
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
            Role::Successor => now.saturating_since(message.timestamp) < REPLY_WITHIN,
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
            if awaits_blocks(self.stream, message, cx)
                || (refills && !write_back::reserve(self.stream, bytes, cx))
            {
                return EntryOutcome::Stalled;
            }
            *message_bytes += bytes;
        }

        let Some(replica) = cx.engine.replica(self.stream) else { return EntryOutcome::Done };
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
                    cx.groups.mark_erased(self.id);
                }
                let removed =
                    cx.with_stream(self.stream, |it, cx| it.remove_committed(sequence, erase, cx));
                let call = StreamCall::MessageDelete;
                match removed.unwrap_or(Poll::Ready(Ok(Err(ErrorKind::StreamNotFound.into())))) {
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
                match cx.with_stream(self.stream, |it, cx| it.expire_committed(expired, cx)) {
                    None => Ok(()),
                    Some(Poll::Ready(removed)) => removed.map(drop),
                    Some(Poll::Pending) => {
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
            Ok(()) if cx.engine.stream(self.stream).is_some_and(Stream::has_rollup) => {
                EntryOutcome::Began
            }
            Ok(()) => EntryOutcome::Done,
            Err(why) => self.not_applied(why, cx),
        }
    }

    fn not_applied(&mut self, why: ApplyError, cx: &mut ClusterContext<'_>) -> EntryOutcome {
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
    pub(super) fn enforce_limits(&mut self, limits: Limits, cx: &mut ClusterContext<'_>) {
        if let Err(error) =
            cx.with_stream(self.stream, |it, cx| it.enforce_limits(limits, cx)).unwrap_or(Ok(()))
        {
            self.store_failed(&error, cx);
        }
    }

    fn apply_marker(&mut self, marker: Marker, cx: &mut ClusterContext<'_>) -> EntryOutcome {
        cx.with_stream(self.stream, StreamEntry::end_applying);
        if !cx.engine.can_apply(self.stream) {
            return EntryOutcome::Stalled;
        }
        let Some(replica) = cx.engine.replica(self.stream) else { return EntryOutcome::Done };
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
                let settled_at = self.progress.whole_since + 2 * cx.settings.raft.heartbeat;
                let is_settled = replica.replica_status().is_current && settled_at <= cx.time;
                if !(is_settled || self.leads()) || !replica.matches_log() {
                    return EntryOutcome::Done;
                }

                let read = self.progress.digest.begin(part, from, since, cx.now);
                let read = move |store: &mut dyn jetstream_store::Store| {
                    read(store);
                    None
                };
                cx.with_stream(self.stream, |it, cx| it.spawn_job(read, cx));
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

    fn begin_purge(&mut self, purge: Purge, cx: &mut ClusterContext<'_>) -> EntryOutcome {
        cx.with_stream(self.stream, StreamEntry::end_applying);
        if !cx.engine.can_apply(self.stream) {
            return EntryOutcome::Stalled;
        }

        let request = purge.for_store();
        match cx.with_stream(self.stream, |it, cx| it.purge_committed(request, cx)) {
            Some(Poll::Ready(Ok(purged))) => {
                cx.with_stream(self.stream, StreamEntry::end_applying);
                Self::reply(StreamCall::Purge, &purge.requested, purged, cx);
            }
            Some(Poll::Ready(Err(why))) => return self.not_applied(why, cx),
            Some(Poll::Pending) | None => {
                self.progress.job = Some(StoreJob::Removal(StreamCall::Purge, purge.requested))
            }
        }
        EntryOutcome::Began
    }

    /// Handles the result of a job on the store. A failed purge or deletion is applied again.
    pub(in crate::shard::replica) fn end_job(
        &mut self,
        event: ShardEvent,
        cx: &mut ClusterContext<'_>,
    ) {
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
            (_, ShardEvent::Repaired(_, restored)) => self.end_repair_job(restored, cx),
            _ => {}
        }
    }

    /// Replies to the client that requested a purge or a deletion, if any.
    fn reply(
        call: StreamCall,
        requested: &ClientRequest,
        removed: Result<u64, ApiError>,
        cx: &mut ClusterContext<'_>,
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
        audit_logged(&requested.client, &requested.subject, &json, !success, cx);
        cx.send_response(requested.reply.as_bytes(), &json);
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

#[cfg(test)]
mod tests {
    use crate::entries::stream::StreamOp;
    use crate::shard::tests::script::header;
    use crate::shard::tests::test_cluster::TestCluster;
    use bytes::Bytes;
    use cluster_raft::types::EntryKind;

    use jetstream_stream::{BatchPosition, ReplicatedMessage};
    use serde_json::json;
    use std::time::Duration;

    /// Commits entries whose operations are written as `m` (a message), `a2` (the second message of
    /// batch `a`) or `a2!` (which commits the batch), separated by spaces. Each payload is that
    /// text, followed by `padding` dots.
    fn forge(cluster: &mut TestCluster, entries: &[&str], padding: usize) {
        let mut after = cluster.extent("S")[2];
        for entry in entries {
            let mut operation = |name: &str| {
                let payload = format!("{name}{}", ".".repeat(padding)).into();
                let message = ReplicatedMessage {
                    after,
                    timestamp: cluster.now,
                    subject: "s.a".into(),
                    payload,
                    ..ReplicatedMessage::default()
                };
                after += 1;
                let Some(sequence) = name.get(1..2).and_then(|digit| digit.parse().ok()) else {
                    return StreamOp::Message(message);
                };
                let id = Bytes::copy_from_slice(&name.as_bytes()[..1]);
                StreamOp::Batched(
                    BatchPosition { id, sequence, commits: name.ends_with('!') },
                    message,
                )
            };
            let operations =
                entry.split(' ').map(|name| operation(name).encode().expect("short")).collect();
            cluster.forge("S", EntryKind::Normal, operations);
        }
    }

    fn names(cluster: &mut TestCluster) -> String {
        cluster
            .content("S")
            .iter()
            .map(|payload| payload.trim_end_matches('.'))
            .collect::<Vec<_>>()
            .join(" ")
    }

    /// Regression test: the replica continued with the next entry, and kept the rolled-up messages
    /// permanently.
    #[test]
    fn a_rollup_that_fails_temporarily_is_retried() {
        let mut cluster = TestCluster::with_stream(
            json!({ "max_msgs_per_subject": 5, "allow_rollup_hdrs": true }),
        );
        cluster.fill(0..5);
        // Lower the limit first. The messages that this removes get no tombstones, which forces the
        // roll-up to run as a job that syncs the store.
        cluster.edit("S", json!({ "max_msgs_per_subject": 3 }));
        let (leader, follower) = (cluster.leader_of("S"), cluster.followers("S")[0]);
        let id = cluster.running(follower).engine().hosted("A", "S").expect("a replica");
        cluster.transit().job_time = [(follower, Duration::from_millis(50))].into();
        cluster.publish(leader, "s.a", "", &header("Nats-Rollup: sub"), "new");
        cluster.wait_until("the roll-up's task", |cluster| {
            !cluster.running(follower).engine().can_apply(id)
        });
        cluster.disk(follower).fill_up();
        cluster.disk(follower).set_descriptors(Some(0));
        cluster.wait_until("its failure", |cluster| cluster.log().contains("failed to store"));
        cluster.disk(follower).set_capacity(None);
        cluster.disk(follower).set_descriptors(None);
        cluster.send("s.b", "", "later");
        cluster.seconds(5);
        assert_eq!(cluster.content("S"), ["new", "later"]);
    }

    #[test]
    #[ignore = "long"]
    fn replicas_store_only_complete_batches_however_they_are_split_across_entries() {
        for (n, (entries, expected)) in [
            (&["a1 a2!"][..], "a1 a2!"),
            (&["m a1 a2! m"], "m a1 a2! m"),
            (&["a1", "a2", "a3!"], "a1 a2 a3!"),
            (&["m a1", "a2", "a3! m"], "m a1 a2 a3! m"),
            (&["m a1", "a2", "m"], "m m"),
            (&["a2 a3!"], ""),
            (&["a1 a3!"], ""),
            (&["a1 a2"], ""),
            (&["a1 b1"], ""),
            (&["a1 b1!"], "b1!"),
            (&["a1 b1 b2!"], "b1 b2!"),
            (&["a1 a1 a2!"], "a1 a2!"),
            (&["a1", "a2 a3! b1", "b2"], "a1 a2 a3!"),
        ]
        .into_iter()
        .enumerate()
        {
            let mut cluster = TestCluster::with_stream(json!({ "allow_atomic": true }));
            // Long messages are compressed.
            forge(&mut cluster, entries, n % 2 * 20_000);
            cluster.step_down("S");
            let sequence = cluster.send("s.a", "", "next")["seq"].take();
            let expected = format!("{expected} next");
            assert_eq!(sequence, expected.split_whitespace().count(), "{entries:?}");
            for _ in 0..2 {
                assert_eq!(names(&mut cluster), expected.trim(), "{entries:?}");
                cluster.restart_all(n % 3 == 0);
            }
        }
    }

    #[test]
    #[ignore = "long"]
    fn replica_restarted_in_the_middle_of_a_batch_stores_the_whole_batch() {
        for is_half_stored in [false, true] {
            let mut cluster = TestCluster::with_stream(json!({ "allow_atomic": true }));
            cluster.fill(0..1);
            let follower = cluster.followers("S")[0];
            forge(&mut cluster, &["a1", "a2"], 0);
            cluster.seconds(2);
            if !is_half_stored {
                cluster.stop(follower);
            }
            let end = ReplicatedMessage {
                after: 3,
                timestamp: cluster.now,
                subject: "s.a".into(),
                payload: "a3!".into(),
                ..ReplicatedMessage::default()
            };
            let end = StreamOp::Batched(
                BatchPosition { id: "a".into(), sequence: 3, commits: true },
                end,
            );
            cluster.forge("S", EntryKind::Normal, vec![end.encode().expect("short")]);
            if is_half_stored {
                cluster.seconds(2);
                let (now, member) = (cluster.now, cluster.member(follower));
                let replica = member
                    .engine()
                    .hosted("A", "S")
                    .and_then(|id| member.engine_mut().replica(id))
                    .expect("a replica");
                replica.store().with(|store| store.truncate(2.into(), now)).expect("cut");
                replica.sync().expect("synced");
                cluster.kill(follower, false);
            }
            cluster.start(follower);
            assert_eq!(names(&mut cluster), "0 a1 a2 a3!");
        }
    }

    #[test]
    #[ignore = "long"]
    fn gap_entry_skips_only_sequences_above_the_last_sequence() {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.fill(0..1);
        for (first, count, last) in
            [(2, 999, 1_000), (100, 401, 1_000), (1_001, 1_000, 2_000), (1_501, 1_000, 2_500)]
        {
            cluster.forge(
                "S",
                EntryKind::Normal,
                vec![StreamOp::Gap { first, count }.encode().expect("short")],
            );
            assert_eq!(cluster.extent("S"), [1, 1, last]);
        }
    }
}
