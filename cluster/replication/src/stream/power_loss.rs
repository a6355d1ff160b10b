//! Recovers a stream with a `sync_interval` after all its logs may have lost committed entries.
//!
//! The effects of the lost entries survive elsewhere: consumers, copies of the stream and clients
//! know the sequences of those entries, and each store may contain any part of the entries'
//! changes. The leader therefore appends the following to the log:
//!
//! 1. A [loss notice](cluster_raft::Raft::set_loss_notice), at which replicas truncate their stores.
//! 2. The leader's [`StoreTail`], and a gap over every sequence that may have been assigned.
//! 3. The leader's state. Followers remove the messages that the state lacks, and
//!    [repair](super::repair) the rest.
//!
//! Invariant: between the notice and the state, a replica serves no client and takes no snapshot. A
//! leader that is elected in between therefore finds the notice, and begins with step 2. If a
//! store's tail may not be in any log, the tail is [saved](SavedTail) before the store is
//! truncated.

use super::StreamReplica;
use super::state::Lead;
use crate::entries::stream::{LOSS_NOTICE, StreamOp, encode_all};
use crate::turn::ReplicaTurn;
use cluster_raft::Raft;
use cluster_raft::storage::MAX_UNSYNCED_OPERATIONS;
use cluster_raft::types::Term;
use jetstream::shard::{Level, SavedTail};
use jetstream_api::config::StorageType;
use jetstream_api::problem::Kind;
use jetstream_store::Store;
use jetstream_store::deletes::ReplicatedState;
use jetstream_store::error::StoreResult;
use jetstream_stream::{StoreTail, Stream};
use jetstream_util::time::Time;
use std::sync::{Arc, OnceLock};

/// How long a follower that has a leader waits for the leader's state. A Go server sends no state.
const MAX_WAIT: Time = Time::from_secs(20);
/// The maximum size of a store's tail. The value is more than a stream stores between two
/// snapshots. The store is synced at each snapshot.
const MAX_TAIL_BYTES: usize = 48 << 20;

/// A replica's progress in recovering from a power loss.
#[derive(Default)]
pub(super) struct LossRecovery {
    phase: Phase,
    /// Whether the tail must be read before replay changes the store.
    wants_tail: bool,
    /// The store's tail, which a job reads. The tail is kept until the replica is current.
    tail: Option<Arc<OnceLock<StoreResult<StoreTail>>>>,
    /// Whether the log was corrupt at this startup, or at an earlier startup that saved a tail, and
    /// the replica has not been current since.
    is_suspect: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
enum Phase {
    #[default]
    Idle,
    /// The loss notice has been applied.
    Open {
        /// When the wait for the present leader's state began.
        since: Time,
        /// The term in which this server has proposed the gap.
        skipped_in: Option<Term>,
    },
    /// The leader's state has been applied. A snapshot is due, so that no replay truncates the
    /// store again.
    Closed,
}

impl LossRecovery {
    /// Returns whether the replica has applied the loss notice but not yet the leader's state.
    pub(super) fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Open { .. })
    }

    /// Returns whether the recovery is in progress or may still begin.
    pub(super) fn is_pending(&self) -> bool {
        self.is_suspect || self.phase != Phase::Idle
    }

    /// Records that a loss notice has been applied.
    pub(super) fn open(&mut self, now: Time) {
        self.phase = Phase::Open { since: now, skipped_in: None };
    }

    /// Ends the recovery because a leader's snapshot has arrived. The snapshot may have replaced
    /// the entries of all three recovery steps.
    pub(super) fn log_replaced(&mut self) {
        self.phase = Phase::Idle;
    }

    /// Records that `stream` installs a snapshot. Returns whether the snapshot is the leader's
    /// state from step 3 of the recovery.
    pub(super) fn close_with(&mut self, snapshot: &ReplicatedState, stream: &Stream) -> bool {
        let closes = self.is_open() && snapshot.last == stream.position();
        if closes {
            self.phase = Phase::Closed;
        }
        closes
    }
}

/// Returns whether a stream acknowledges messages before they are synced, so that a power loss can
/// remove them from its files.
fn syncs_late(stream: &Stream) -> bool {
    stream.config().storage == StorageType::File && stream.guarantees().commit.interval().is_some()
}

impl StreamReplica {
    /// Returns whether a power loss may have left the replica different from its leader.
    pub fn recovers_from_loss(&self) -> bool {
        self.loss.is_pending()
    }

    /// Returns whether a peer may catch up from this replica while the replica does not lead. After
    /// a power loss, the peer's copy would lack both the store's tail and the messages that the
    /// tail has replaced, so the peer must normally wait. The exception is a replica under repair
    /// whose stream never replaces messages. That replica must serve the peer, because the replica
    /// cannot lead and is waiting for that peer.
    pub(crate) fn is_fit_to_copy(&self, stream: &Stream) -> bool {
        let awaits_repair = self.phase.repair().is_some();
        !self.recovers_from_loss() || (awaits_repair && !stream.replaces_messages())
    }

    /// Reports that the leader's log has replaced committed entries. With a `sync_interval`, a power
    /// loss explains that, and the recovery reports what it cannot restore.
    pub(super) fn report_dropped(&self, cx: &mut ReplicaTurn<'_>) {
        if !syncs_late(cx.entry.stream()) {
            let cause = "Its leader was elected by servers that had lost acknowledged changes.";
            cx.entry.stream_mut().record_damage(Kind::MessagesLost, cause.to_owned());
        }
    }

    fn saved_tail(&self, cx: &ReplicaTurn<'_>) -> SavedTail {
        SavedTail::of(cx.engine.files, &self.account, &self.name, cx.now)
    }

    /// Prepares for a possible power loss recovery. Call this when the log is open, before any
    /// election or replay.
    pub(super) fn prepare_for_loss(&mut self, cx: &mut ReplicaTurn<'_>) {
        let stream = cx.entry.stream();
        if syncs_late(stream) {
            self.loss.wants_tail = stream.replaces_messages();
            self.loss.is_suspect =
                cx.group.raft().is_some_and(Raft::damaged) || self.saved_tail(cx).may_exist();
            cx.group.set_loss_notice(Some(LOSS_NOTICE));
        }
    }

    /// Returns whether the next entry must wait until a job has read the store's tail.
    pub(super) fn awaits_tail(&mut self, cx: &mut ReplicaTurn<'_>) -> bool {
        if !self.loss.wants_tail {
            return false;
        }

        let saved = self.loss.is_suspect.then(|| self.saved_tail(cx));
        let has_tail =
            |it: &&Stream| it.is_ahead_of_log() || saved.as_ref().is_some_and(SavedTail::may_exist);
        let stream = Some(cx.entry.stream()).filter(has_tail);
        match (stream, self.loss.tail.as_ref().and_then(|tail| tail.get())) {
            (None, _) | (_, Some(Ok(_))) => self.loss.wants_tail = false,
            (_, Some(Err(error))) => {
                let error = error.clone();
                self.loss.tail = None;
                self.store_failed(&error, cx);
            }
            (Some(stream), None) => {
                let synced = stream.last_sequence().get().saturating_sub(MAX_UNSYNCED_OPERATIONS);
                let position = stream.position().get().max(synced);
                let tail = self.loss.tail.insert(Arc::default()).clone();
                let read = move |store: &mut dyn Store| {
                    tail.get_or_init(|| {
                        // Remote messages are worth a download only if the log may lack them.
                        let remote = store.remote().filter(|_| saved.is_none());
                        let position = position.max(remote.map_or(0, |it| it.last_seq));
                        let found = StoreTail::read(store, position, MAX_TAIL_BYTES)?;
                        let Some(saved) = saved else { return Ok(found) };
                        saved.merge(found, store.config().mirror.is_some())
                    });
                    None
                };
                cx.entry.spawn_job(read, &mut cx.engine);
            }
        }
        self.loss.wants_tail
    }

    /// Runs the periodic check: follows changes of the configuration, and ends a recovery that is
    /// no longer needed or has timed out.
    pub(super) fn check_loss(&mut self, cx: &mut ReplicaTurn<'_>) {
        let is_exposed = syncs_late(cx.entry.stream());
        cx.group.set_loss_notice(is_exposed.then_some(LOSS_NOTICE));

        let follows =
            self.leader.is_some_and(|leader| leader != cx.facts.own) && !self.is_catching_up();
        let is_past_election = |raft: &Raft| raft.is_of_current_term(raft.progress().1);
        let is_idle = self.is_idle();
        match &mut self.loss.phase {
            Phase::Open { since, .. } if !follows => *since = cx.time,
            Phase::Open { since, .. } if *since + MAX_WAIT < cx.time => {
                self.loss.phase = Phase::Idle;
                let text = format!(
                    "JetStream stream {} may differ from its leader, which has sent no state \
                     since a power loss",
                    self.label()
                );
                cx.engine.out.log(Level::Warn, &text);
            }
            Phase::Idle
                if self.progress.current_at.is_some()
                    && is_idle
                    && cx.group.raft().is_some_and(is_past_election) =>
            {
                self.end_loss_recovery(cx);
            }
            _ => {}
        }
        self.recover_from_loss(cx);
    }

    /// Forgets the tail of a replica that is current. Does nothing if the store is busy.
    fn end_loss_recovery(&mut self, cx: &mut ReplicaTurn<'_>) {
        let saved = self.loss.is_suspect.then(|| self.saved_tail(cx));
        if let Some(saved) = saved.filter(SavedTail::may_exist) {
            let retire = move |store: &mut dyn Store| {
                // The store records its own error, and the next startup removes a saved tail that
                // is left over.
                let _ = saved.retire(store);
                None
            };
            if !cx.entry.spawn_job(retire, &mut cx.engine) {
                return;
            }
        }
        self.loss = LossRecovery::default();
    }

    /// Takes the next step of the recovery, if the replica has applied the previous step.
    pub(super) fn recover_from_loss(&mut self, cx: &mut ReplicaTurn<'_>) {
        let awaits_absences = self.loss.phase == Phase::Closed && self.has_absences();
        if self.loss.phase == Phase::Idle || awaits_absences || !self.can_apply(cx.entry) {
            return;
        }
        let stream = cx.entry.stream();
        if stream.lost().is_some() {
            return self.repair_if_damaged(cx);
        }

        let Phase::Open { skipped_in, .. } = &mut self.loss.phase else {
            self.loss.phase = Phase::Idle;
            self.compact(cx);
            if let Some(term) = self.term() {
                self.start_leading(term, cx);
            }
            return;
        };

        let raft = cx.group.raft();
        let has_applied_all = raft.is_some_and(|raft| raft.progress().1 == raft.last().index);
        if !has_applied_all {
            return;
        }
        let Some(Lead { term, .. }) = self.lead else { return };
        // If the store predates its log, propose the store's state first, as would happen without a
        // loss.
        if stream.is_ahead_of_log() || *skipped_in == Some(term) {
            return self.propose_state(term, cx);
        }
        *skipped_in = Some(term);

        let tail = self.loss.tail.as_ref().and_then(|tail| tail.get()?.as_ref().ok());
        let changes = stream
            .changes_after_loss(tail.unwrap_or(&StoreTail::default()), MAX_UNSYNCED_OPERATIONS);
        let text = format!(
            "JetStream stream {} may have lost unsynced messages after sequence {} on all replicas",
            self.label(),
            stream.position()
        );
        cx.engine.out.log(Level::Warn, &text);
        match encode_all(changes.into_iter().map(|change| StreamOp::of(change, &self.name))) {
            Ok(entries) if entries.is_empty() => self.propose_state(term, cx),
            Ok(entries) => cx.propose(self.term(), entries),
            Err(error) => self.fail(error.to_string(), cx),
        }
    }
}
