//! The calls by which a cluster drives the replicas of streams on this server.
//!
//! The cluster takes a leader's proposals
//! ([`ClusterOutbox::take_proposers`](crate::shard::ClusterOutbox::take_proposers)), and applies
//! committed entries to [`Shard::replica`](crate::shard::Shard::replica) while
//! [`Shard::can_apply`](crate::shard::Shard::can_apply), with [`StreamEntry::end_applying`] after
//! each run.

use crate::api::error::ApiError;
use crate::api::subjects::{Call, StreamCall};
use crate::config::StorageType;
use crate::shard::commit::pending_replies::{PendingReply, SyncTarget};
use crate::shard::scheduler::store_jobs::Cost;
use crate::shard::{GroupId, ShardContext, ShardEvent, StreamEntry, StreamKey};
use crate::store::deletes::ReplicatedState;
use crate::store::error::{StoreError, StoreResult};
use crate::store::limits::Limits;
use crate::store::{Access, PurgeRequest, Store};
use crate::stream::{Demand, NotApplied, PurgedStore, Repairs, ReplicaStatus, Stream};
use crate::types::StreamSequence;
use bytes::Bytes;

/// The result of a task that has changed a replica.
pub(crate) enum Changed {
    /// A committed removal was applied.
    Message(StreamSequence, StoreResult<bool>),
    /// The messages that a snapshot does not have were removed.
    Absent(ReplicatedState, StoreResult<()>),
    /// So many lost messages were put back.
    Repaired(StoreResult<u64>),
}

/// Removes the messages that a snapshot does not have.
fn remove_absent(store: &mut dyn Store, state: &ReplicatedState) -> StoreResult<()> {
    let own = store.fast_state();
    // The positions of sources come with a catch-up, so one sequence must be left to fetch.
    let needs_positions = own.last_seq < state.last && !store.config().sources.is_empty();
    let first = if needs_positions { state.first.min(state.last) } else { state.first };
    if own.first_seq.max(StreamSequence::new(1)) < first {
        store.compact(first)?;
    }
    store.sync_deleted(&state.deleted)
}

impl StreamEntry {
    /// Tells the cluster that it can repeat the change of a stream's assignment, or of one of its consumers.
    pub(crate) fn notify_ready(&mut self, cx: &mut ShardContext<'_>) {
        cx.for_cluster.push(ShardEvent::Ready(StreamKey::new(&self.account, &self.name)));
    }

    /// Starts or stops serving the publishers of a stream.
    pub fn lead_stream(&mut self, leads: bool, cx: &mut ShardContext<'_>) {
        if self.stream.leads() == leads {
            return;
        }
        self.stream.set_leads(leads, cx.now);
        if leads {
            // The last leader may have stopped before it removed the messages that consumers had acknowledged.
            let last = self.stream.last_sequence();
            self.stream.request_review(StreamSequence::ZERO, last);
        } else {
            // Mirrors and sources ask the next leader for new consumers.
            for consumer in self.consumers.direct().clone() {
                self.remove_consumer(consumer, cx);
            }
        }
        self.update_subscriptions(cx);
        self.pump_stream(cx);
    }

    /// Makes an unreplicated stream a replica that does not lead yet. Does nothing to a replica.
    ///
    /// # Errors
    /// When syncing its store fails.
    pub fn replicate_stream(&mut self, cx: &mut ShardContext<'_>) -> StoreResult<()> {
        let limits = cx.settings.queue_limits();
        if self.stream.is_replicated() {
            return Ok(());
        }
        // No log has these messages, and their acknowledgements may still wait for the disk.
        self.stream.sync()?;
        self.stream.replicate(limits, cx.now);
        self.update_subscriptions(cx);
        self.pump_stream(cx);
        Ok(())
    }

    /// Makes a replica that has left its group forget its position in that log. Its next log then begins
    /// with the state of its store, which tells new peers what to fetch.
    pub fn restart_replica(&mut self, cx: &mut ShardContext<'_>) {
        if self.stream.is_replicated() {
            self.stream.replicate(cx.settings.queue_limits(), cx.now);
        }
    }

    /// Starts a task that syncs an unreplicated stream in files, which becomes a replica as soon as that is done. Returns
    /// whether it did; [`ShardEvent::Ready`] then follows. An error shows in [`StreamEntry::replicate_stream`].
    pub fn spawn_replicate(&mut self, cx: &mut ShardContext<'_>) -> bool {
        let must_sync = |stream: &Stream| {
            !stream.is_replicated()
                && stream.config().storage == StorageType::File
                && stream.write_error().is_none()
        };
        let replicate = move |entry: &mut StreamEntry, _, cx: &mut ShardContext<'_>| {
            let _ = entry.replicate_stream(cx);
            entry.notify_ready(cx);
        };
        must_sync(&self.stream)
            && self.spawn_on_store(Cost::Waits, |store| store.sync(), cx, replicate)
    }

    /// Starts a task that syncs a stream in files and, if that succeeds, runs `then`. Returns whether it did;
    /// [`ShardEvent::Ready`] then follows. The store keeps an error.
    pub fn spawn_sync(
        &mut self,
        then: impl FnOnce() + Send + 'static,
        cx: &mut ShardContext<'_>,
    ) -> bool {
        let sync = move |store: &mut dyn Store| _ = store.sync().map(|_| then());
        self.stream.config().storage == StorageType::File
            && self.spawn_on_store(Cost::Waits, sync, cx, move |entry, (), cx| {
                entry.notify_ready(cx);
            })
    }

    /// Starts a task that writes to a stream's directory; [`ShardEvent::Saved`] follows with `mark` and its result. False
    /// while the store is busy.
    pub fn write_for_stream(
        &mut self,
        mark: GroupId,
        write: impl FnOnce() -> bool + Send + 'static,
        cx: &mut ShardContext<'_>,
    ) -> bool {
        self.spawn_on_store(
            Cost::Waits,
            |_| write(),
            cx,
            move |_, is_written, cx| {
                cx.for_cluster.push(ShardEvent::Saved(mark, is_written));
            },
        )
    }

    /// Starts a task that repairs a replica; [`StreamEntry::take_repaired`] has the result once the
    /// stream [`can_apply`](crate::shard::Shard::can_apply). Must be called only while it can.
    pub fn spawn_repair(&mut self, repairs: Repairs, cx: &mut ShardContext<'_>) {
        let repair = move |store: &mut dyn Store| (repairs.apply_to(store), repairs);
        self.spawn_on_store(self.cost_by_size(), repair, cx, move |entry, (result, repairs), _| {
            entry.stream.repaired(&repairs, &result);
            entry.changed = Some(Box::new(Changed::Repaired(result)));
        });
    }

    /// How many messages the task of [`StreamEntry::spawn_repair`] has put back.
    ///
    /// # Errors
    /// Those of the store.
    pub fn take_repaired(&mut self) -> StoreResult<u64> {
        match self.changed.take().map(|done| *done) {
            Some(Changed::Repaired(result)) => result,
            _ => Ok(0),
        }
    }

    /// Makes a replica an unreplicated stream.
    pub fn release_replica(&mut self, cx: &mut ShardContext<'_>) {
        self.stream.stand_alone();
        self.stream.start(cx.now);
        self.mark_dirty(cx);
        self.update_subscriptions(cx);
        self.wake_waiting(cx);
        self.pump_stream(cx);
        // The removals that were proposed or left to a review have ended with the log.
        self.release_opened(cx);
    }

    /// Sets a replica's standing, which pauses or resumes its consumers and direct gets.
    pub fn set_replica_status(&mut self, replica_status: ReplicaStatus, cx: &mut ShardContext<'_>) {
        let before = self.stream.replica_status();
        self.stream.set_replica_status(replica_status);
        if before.is_current != replica_status.is_current {
            self.update_direct_subscriptions(cx);
        }
        if replica_status.is_consistent && !before.is_consistent {
            self.wake_waiting(cx);
        }
    }

    /// Whether committed entries can be applied to a stream now. They cannot while another thread has its store,
    /// or while work that an earlier entry began is unfinished.
    pub fn can_apply(&self) -> bool {
        !(self.is_busy() || self.stream.has_more() || self.stream.has_rollup())
    }

    /// Carries out the effects of the entries applied to a stream: acknowledgements, deliveries, proposals.
    pub fn end_applying(&mut self, cx: &mut ShardContext<'_>) {
        if self.is_leased() {
            return;
        }
        self.stream.end_applying(cx.now);
        self.pump_stream(cx);
        self.wake_waiting(cx);
    }

    /// Applies a committed removal, which overwrites the message if `erase` is set. Returns the
    /// reply for the client that asked for it. A removal that waits for the disk is left to a task:
    /// the result is then `None`, and the call must be repeated once the stream
    /// [`can_apply`](crate::shard::Shard::can_apply).
    ///
    /// # Errors
    /// When the store fails.
    pub fn remove_committed(
        &mut self,
        sequence: StreamSequence,
        erase: bool,
        cx: &mut ShardContext<'_>,
    ) -> Result<Option<Result<(), ApiError>>, NotApplied> {
        if !erase && self.awaits_prefetch(Access::Remove(sequence), cx) {
            return Ok(None);
        }
        let stream = &mut self.stream;
        let in_files = stream.config().storage == StorageType::File;
        let waits = in_files && (erase || stream.store().removal_waits());
        let removed = match (stream.begin_removal(sequence), self.changed.take().map(|done| *done))
        {
            (false, _) => Err(StoreError::Eof),
            (true, Some(Changed::Message(done, removed))) if done == sequence => removed,
            (true, _) if waits => {
                self.spawn_remove(sequence, erase, cx);
                return Ok(None);
            }
            (true, _) if erase => stream.store().erase(sequence, &mut *cx.files.secrets()()),
            (true, _) => stream.store().remove(sequence),
        };
        match removed {
            Err(error) if error.is_passing() || matches!(error, StoreError::Io(_)) => {
                Err(stream.removal_failed(error))
            }
            removed => Ok(Some(stream.end_delete(sequence, removed, cx.now))),
        }
    }

    /// Starts the task of [`StreamEntry::remove_committed`], unless work of earlier entries is unfinished.
    fn spawn_remove(&mut self, sequence: StreamSequence, erase: bool, cx: &mut ShardContext<'_>) {
        self.end_applying(cx);
        if !self.can_apply() {
            return;
        }
        let mut random = erase.then(|| cx.files.secrets()());
        self.remove_in_task(cx, move |store| {
            let removed = match &mut random {
                Some(random) => store.erase(sequence, &mut **random),
                None => store.remove(sequence),
            };
            Changed::Message(sequence, removed)
        });
    }

    fn remove_in_task(
        &mut self,
        cx: &mut ShardContext<'_>,
        remove: impl FnOnce(&mut dyn Store) -> Changed + Send + 'static,
    ) {
        self.spawn_on_store(self.cost_by_size(), remove, cx, move |entry, removed, _| {
            entry.changed = Some(Box::new(removed));
        });
    }

    /// Has a replica take over a snapshot, see [`Stream::follow_snapshot`]. Slow removals are left
    /// to a task: the result is then `None`, and the call must be repeated. Must be called only
    /// while [`Shard::can_apply`](crate::shard::Shard::can_apply).
    pub fn follow_snapshot(
        &mut self,
        state: &ReplicatedState,
        cx: &mut ShardContext<'_>,
    ) -> Option<StoreResult<()>> {
        let first = self.stream.state().first_seq.max(StreamSequence::new(1));
        let may_remove = first < state.first || !state.deleted.is_empty();
        let removed = match self.changed.take().map(|done| *done) {
            Some(Changed::Absent(done, removed)) if done == *state => removed,
            _ if may_remove && self.changes_slowly() => {
                let state = state.clone();
                self.remove_in_task(cx, move |store| {
                    let removed = remove_absent(store, &state);
                    Changed::Absent(state, removed)
                });
                return None;
            }
            _ => remove_absent(self.stream.store(), state),
        };
        Some(removed.map(|()| self.stream.follow_snapshot(state, cx.now)))
    }

    /// Has a stream's leader propose the limits of its configuration, unless the log has them.
    pub fn propose_limits(&mut self, cx: &mut ShardContext<'_>) {
        if self.stream.propose_limits() {
            cx.for_cluster.add_proposer(self.id);
        }
    }

    /// Starts a task that gives a replica's store other limits, unless the stream is busy. The
    /// caller checks [`Stream::limits_in_force`] once the stream
    /// [`can_apply`](crate::shard::Shard::can_apply).
    ///
    /// # Errors
    /// The stream's write error, which is how a failure of the task shows.
    pub fn enforce_limits(&mut self, limits: Limits, cx: &mut ShardContext<'_>) -> StoreResult<()> {
        self.end_applying(cx);
        let (stream, now) = (&self.stream, cx.now);
        if !self.can_apply() {
            return Ok(());
        }
        if let Some(error) = stream.write_error() {
            return Err(error.clone());
        }
        let config = limits.applied_to(stream.config());
        // Recovery enforces the limits that it finds, so they must be durable before later messages.
        let update = move |store: &mut dyn Store| {
            store.update_config(config, now)?;
            store.sync()
        };
        self.spawn_on_store(self.cost_by_size(), update, cx, move |entry, updated, cx| {
            if let Err(error) = updated {
                entry.stream.limits_failed(error, cx.now);
            }
            entry.end_applying(cx);
        });
        Ok(())
    }

    /// Starts a task that reads a replica, which applies nothing meanwhile. Must be called only
    /// while the stream [`can_apply`](crate::shard::Shard::can_apply).
    pub fn read_in_task(
        &mut self,
        read: impl FnOnce(&mut dyn Store) + Send + 'static,
        cx: &mut ShardContext<'_>,
    ) {
        self.spawn_on_store(Cost::Waits, read, cx, |_, (), _| {});
    }

    /// Begins to apply a committed purge; another thread does it if the stream is large or in
    /// files. [`ClusterOutbox::take_purged`](crate::shard::ClusterOutbox::take_purged) reports its
    /// end. Must be called only while [`Shard::can_apply`](crate::shard::Shard::can_apply).
    ///
    /// # Errors
    /// When the store fails.
    pub fn purge_committed(
        &mut self,
        request: PurgeRequest,
        cx: &mut ShardContext<'_>,
    ) -> Result<(), NotApplied> {
        self.stream.begin_purge(cx.now)?;
        if self.changes_slowly() && self.spawn_purge(&request, cx) {
            return Ok(());
        }
        let purged = PurgedStore::of(self.stream.store(), &request);
        self.end_committed_purge(request, purged, cx);
        Ok(())
    }

    pub(crate) fn end_committed_purge(
        &mut self,
        request: PurgeRequest,
        purged: PurgedStore,
        cx: &mut ShardContext<'_>,
    ) {
        let purged = self.stream.purge_applied(request, purged, cx.now);
        cx.for_cluster.add_purged(self.id, purged);
    }

    /// Returns the state of a stream for a snapshot, and starts a sync of its store. The snapshot may replace the
    /// log once [`ShardEvent::Reached`] reports `mark`.
    ///
    /// # Errors
    /// When its store fails.
    pub fn mark_stream(
        &mut self,
        mark: GroupId,
        cx: &mut ShardContext<'_>,
    ) -> StoreResult<Vec<u8>> {
        let state = self.stream.committed_state(cx.settings.snapshot_sources)?;
        self.hold_mark(mark, cx);
        Ok(state)
    }

    /// Whether a replica's messages up to `last` would survive a power loss without its log. If not, starts a sync.
    pub fn sync_through(&mut self, last: StreamSequence, cx: &mut ShardContext<'_>) -> bool {
        if self.is_busy() {
            return false;
        }
        let last = last.min(self.stream.last_sequence());
        if self.stream.config().storage == StorageType::Memory
            || last.is_zero()
            || (!self.is_new && self.stream.store().durable_sequence() >= last)
        {
            return true;
        }
        if self.responses.is_empty() {
            // No group has the id 0, so nobody waits for this mark.
            self.hold_mark(GroupId::default(), cx);
        }
        false
    }

    fn hold_mark(&mut self, mark: GroupId, cx: &mut ShardContext<'_>) {
        let call = Call::Stream { stream: "", call: StreamCall::Purge };
        let response = PendingReply::new(&call, "", Bytes::new(), Vec::new()).into_mark(mark);
        self.hold(SyncTarget::Stream, response, cx);
    }

    /// Runs one step of an interest or work-queue stream's review. Returns whether the next step can follow at once.
    pub fn retention_scan_step(&mut self, cx: &mut ShardContext<'_>) -> bool {
        if !self.can_apply() {
            return false;
        }
        let next = self.stream.review_position();
        if next.is_some_and(|next| self.awaits_prefetch(Access::Read(next), cx)) {
            return true;
        }
        let has_consumers = !self.consumers.is_empty();
        let demand = |sequence, subject: &[u8]| {
            let mut demand = Demand::default();
            self.consumers.matching(subject, |entry| {
                demand.is_taken = true;
                demand.is_needed |= entry.consumer.needs(sequence, subject);
            });
            demand
        };
        let goes_on = self.stream.retention_scan_step(has_consumers, demand, cx.now);
        self.pump_stream(cx);
        goes_on
    }
}
