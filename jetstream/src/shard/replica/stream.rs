//! The calls by which a cluster drives the replicas of streams on this server.
//!
//! The cluster takes a leader's proposals ([`Shard::take_proposers`]), and applies committed entries to
//! [`Shard::replica`] while [`Shard::can_apply`], with [`Shard::end_applying`] after each run.

use crate::api::error::{ApiError, ErrorKind};
use crate::api::subjects::{Call, StreamCall};
use crate::config::StorageType;
use crate::shard::commit::pending_replies::{PendingReply, SyncTarget};
use crate::shard::scheduler::store_jobs::Cost;
use crate::shard::{
    AssetId, ConsumerId, GroupId, Host, Shard, StreamEntry, StreamId, StreamKey, TaskEvent,
};
use crate::store::deletes::ReplicatedState;
use crate::store::error::{StoreError, StoreResult};
use crate::store::limits::Limits;
use crate::store::{Access, PurgeRequest, Scrubbed, Store};
use crate::stream::{Demand, NotApplied, PurgedStore, QueueLimits, Repairs, ReplicaStatus, Stream};
use crate::types::{StreamSequence, StreamState};
use crate::util::time::Timestamp;
use bytes::Bytes;
use std::collections::{BTreeSet, VecDeque};

/// The engine's pending output for the cluster layer.
#[derive(Default)]
pub(crate) struct ClusterOutbox {
    /// Streams and consumers with proposals.
    pub proposers: BTreeSet<AssetId>,
    /// Inactive consumers.
    pub unused: VecDeque<ConsumerId>,
    /// Marks of streams, and whether the stream's files are durable up to the mark.
    pub marks: VecDeque<(GroupId, bool)>,
    /// Streams whose committed purge has ended, and how many messages it removed.
    pub purged: VecDeque<(StreamId, StoreResult<u64>)>,
    /// The results of other tasks.
    pub tasks: VecDeque<TaskEvent>,
    /// The outcome of [`Shard::start_scrub`].
    pub scrubbed: Option<StoreResult<Option<Scrubbed>>>,
}

/// The result of a task that has changed a replica.
pub(crate) enum Changed {
    /// A committed removal was applied.
    Message(StreamSequence, StoreResult<bool>),
    /// The messages that a snapshot does not have were removed.
    Absent(ReplicatedState, StoreResult<()>),
    /// So many lost messages were put back.
    Repaired(StoreResult<u64>),
}

impl Shard {
    /// Whether there are proposers, inactive consumers, marks, finished purges or results of tasks to take.
    pub fn has_events_for_cluster(&self) -> bool {
        let ClusterOutbox { proposers, unused, marks, purged, tasks, .. } = &self.for_cluster;
        !(proposers.is_empty()
            && unused.is_empty()
            && marks.is_empty()
            && purged.is_empty()
            && tasks.is_empty())
    }

    /// The streams and consumers that have new proposals since the last call.
    pub fn take_proposers(&mut self) -> BTreeSet<AssetId> {
        std::mem::take(&mut self.for_cluster.proposers)
    }

    /// A consumer that has been inactive for too long. The meta group deletes it.
    pub fn take_unused(&mut self) -> Option<ConsumerId> {
        self.for_cluster.unused.pop_front()
    }

    /// A mark of [`Shard::mark_stream`], and whether the stream's files have everything up to it.
    pub fn take_reached(&mut self) -> Option<(GroupId, bool)> {
        self.for_cluster.marks.pop_front()
    }

    /// A stream whose [`Shard::purge_committed`] has ended, and how many messages that removed.
    pub fn take_purged(&mut self) -> Option<(StreamId, StoreResult<u64>)> {
        self.for_cluster.purged.pop_front()
    }

    /// The outcome of [`Shard::start_scrub`], once.
    pub fn take_scrubbed(&mut self) -> Option<StoreResult<Option<Scrubbed>>> {
        self.for_cluster.scrubbed.take()
    }

    /// Tells the cluster that it can repeat the change of a stream's assignment, or of one of its consumers.
    pub(crate) fn notify_ready(&mut self, stream: StreamId) {
        if let Some(StreamEntry { account, name, .. }) = self.streams.get(&stream) {
            self.for_cluster.tasks.push_back(TaskEvent::Ready(StreamKey::new(account, name)));
        }
    }

    /// A stream, to read its state.
    pub fn stream(&self, id: StreamId) -> Option<&Stream> {
        self.streams.get(&id).map(|entry| &entry.stream)
    }

    /// A stream, to take its proposals or to apply committed entries.
    pub fn replica(&mut self, id: StreamId) -> Option<&mut Stream> {
        self.streams.get_mut(&id).map(|entry| &mut entry.stream)
    }

    /// Starts or stops serving the publishers of a stream.
    pub fn lead_stream(&mut self, id: StreamId, leads: bool, now: Timestamp, out: &mut dyn Host) {
        let Some(entry) = self.streams.get_mut(&id) else { return };
        if entry.stream.leads() == leads {
            return;
        }
        entry.stream.set_leads(leads, now);
        if leads {
            // The last leader may have stopped before it removed the messages that consumers had acknowledged.
            let last = entry.stream.last_sequence();
            entry.stream.request_review(StreamSequence::ZERO, last);
        } else {
            // Mirrors and sources ask the next leader for new consumers.
            for consumer in entry.direct_consumers.clone() {
                self.remove_consumer(consumer, now, out);
            }
        }
        self.update_subscriptions(id, out);
        self.pump_stream(id, now, out);
    }

    /// Whether this server serves the publishers of a stream.
    pub fn leads_stream(&self, id: StreamId) -> bool {
        self.streams.get(&id).is_some_and(|entry| entry.stream.leads())
    }

    /// The queue limits of a stream's leader: the operator's settings, or else the defaults.
    pub(crate) fn queue_limits(&self) -> QueueLimits {
        let (usual, settings) = (QueueLimits::default(), &self.settings);
        let or = |set: u64, usual: u64| if set == 0 { usual } else { set };
        QueueLimits {
            messages: or(settings.max_buffered_messages, usual.messages),
            bytes: or(settings.max_buffered_bytes, usual.bytes),
        }
    }

    /// Makes an unreplicated stream a replica that does not lead yet. Does nothing to a replica.
    ///
    /// # Errors
    /// When syncing its store fails.
    pub fn replicate_stream(
        &mut self,
        id: StreamId,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> StoreResult<()> {
        let limits = self.queue_limits();
        let entry = self.streams.get_mut(&id).ok_or(StoreError::Closed)?;
        if entry.stream.is_replicated() {
            return Ok(());
        }
        // No log has these messages, and their acknowledgements may still wait for the disk.
        entry.stream.sync()?;
        entry.stream.replicate(limits, now);
        self.update_subscriptions(id, out);
        self.pump_stream(id, now, out);
        Ok(())
    }

    /// Makes a replica that has left its group forget its position in that log. Its next log then begins
    /// with the state of its store, which tells new peers what to fetch.
    pub fn restart_replica(&mut self, id: StreamId, now: Timestamp) {
        let limits = self.queue_limits();
        if let Some(entry) = self.streams.get_mut(&id).filter(|it| it.stream.is_replicated()) {
            entry.stream.replicate(limits, now);
        }
    }

    /// Starts a task that syncs an unreplicated stream in files, which becomes a replica as soon as that is done. Returns
    /// whether it did; [`TaskEvent::Ready`] then follows. An error shows in [`Shard::replicate_stream`].
    pub fn spawn_replicate(&mut self, id: StreamId) -> bool {
        let must_sync = |stream: &Stream| {
            !stream.is_replicated()
                && stream.config().storage == StorageType::File
                && stream.write_error().is_none()
        };
        let replicate = move |engine: &mut Shard, _, now, out: &mut dyn Host| {
            let _ = engine.replicate_stream(id, now, out);
            engine.notify_ready(id);
        };
        self.stream(id).is_some_and(must_sync)
            && self.spawn_on_store(id, Cost::Waits, |store| store.sync(), replicate)
    }

    /// Starts a task that syncs a stream in files and, if that succeeds, runs `then`. Returns whether it did;
    /// [`TaskEvent::Ready`] then follows. The store keeps an error.
    pub fn spawn_sync(&mut self, id: StreamId, then: impl FnOnce() + Send + 'static) -> bool {
        let sync = move |store: &mut dyn Store| _ = store.sync().map(|_| then());
        self.stream(id).is_some_and(|stream| stream.config().storage == StorageType::File)
            && self.spawn_on_store(id, Cost::Waits, sync, move |engine, (), _, _| {
                engine.notify_ready(id);
            })
    }

    /// Starts a task that writes to a stream's directory; [`TaskEvent::Saved`] follows with `mark` and its result. False
    /// while the store is busy.
    pub fn write_for_stream(
        &mut self,
        id: StreamId,
        mark: GroupId,
        write: impl FnOnce() -> bool + Send + 'static,
    ) -> bool {
        self.spawn_on_store(
            id,
            Cost::Waits,
            |_| write(),
            move |engine, is_written, _, _| {
                engine.for_cluster.tasks.push_back(TaskEvent::Saved(mark, is_written));
            },
        )
    }

    /// Starts a task that repairs a replica; [`Shard::take_repaired`] has the result once the stream
    /// [`can_apply`](Shard::can_apply). Must be called only while it can.
    pub fn spawn_repair(&mut self, id: StreamId, repairs: Repairs) {
        let repair = move |store: &mut dyn Store| (repairs.apply_to(store), repairs);
        self.spawn_on_store(
            id,
            self.cost_by_size(id),
            repair,
            move |engine, (result, repairs), _, _| {
                if let Some(entry) = engine.streams.get_mut(&id) {
                    entry.stream.repaired(&repairs, &result);
                    entry.changed = Some(Box::new(Changed::Repaired(result)));
                }
            },
        );
    }

    /// How many messages the task of [`Shard::spawn_repair`] has put back.
    ///
    /// # Errors
    /// Those of the store.
    pub fn take_repaired(&mut self, id: StreamId) -> StoreResult<u64> {
        match self.streams.get_mut(&id).and_then(|entry| entry.changed.take()).map(|done| *done) {
            Some(Changed::Repaired(result)) => result,
            _ => Ok(0),
        }
    }

    /// Makes a replica an unreplicated stream.
    pub fn release_replica(&mut self, id: StreamId, now: Timestamp, out: &mut dyn Host) {
        if let Some(entry) = self.streams.get_mut(&id) {
            entry.stream.stand_alone();
            entry.stream.start(now);
            self.mark_dirty(id);
            self.update_subscriptions(id, out);
            self.wake_waiting(id);
            self.pump_stream(id, now, out);
            // The removals that were proposed or left to a review have ended with the log.
            self.release_opened(id, now, out);
        }
    }

    /// Sets a replica's standing, which pauses or resumes its consumers and direct gets.
    pub fn set_replica_status(
        &mut self,
        id: StreamId,
        replica_status: ReplicaStatus,
        out: &mut dyn Host,
    ) {
        let Some(entry) = self.streams.get_mut(&id) else { return };
        let before = entry.stream.replica_status();
        entry.stream.set_replica_status(replica_status);
        if before.is_current != replica_status.is_current {
            self.update_direct_subscriptions(id, out);
        }
        if replica_status.is_consistent && !before.is_consistent {
            self.wake_waiting(id);
        }
    }

    /// The number of consumers of a stream on this server, without those that mirrors and sources read with.
    pub fn hosted_consumers(&self, id: StreamId) -> usize {
        self.streams.get(&id).map_or(0, StreamEntry::public_count)
    }

    /// Whether committed entries can be applied to a stream now. They cannot while another thread has its store,
    /// or while work that an earlier entry began is unfinished.
    pub fn can_apply(&self, id: StreamId) -> bool {
        let is_busy = |entry: &StreamEntry| {
            entry.is_busy() || entry.stream.has_more() || entry.stream.has_rollup()
        };
        !self.streams.get(&id).is_some_and(is_busy)
    }

    /// Carries out the effects of the entries applied to a stream: acknowledgements, deliveries, proposals.
    pub fn end_applying(&mut self, id: StreamId, now: Timestamp, out: &mut dyn Host) {
        let Some(entry) = self.streams.get_mut(&id).filter(|entry| !entry.is_leased()) else {
            return;
        };
        entry.stream.end_applying(now);
        self.pump_stream(id, now, out);
        self.wake_waiting(id);
    }

    /// Applies a committed removal, which overwrites the message if `erase` is set. Returns the reply for the
    /// client that asked for it. A removal that waits for the disk is left to a task: the result is then `None`, and
    /// the call must be repeated once the stream [`can_apply`](Shard::can_apply).
    ///
    /// # Errors
    /// When the store fails.
    pub fn remove_committed(
        &mut self,
        id: StreamId,
        sequence: StreamSequence,
        erase: bool,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Result<Option<Result<(), ApiError>>, NotApplied> {
        if !erase && self.awaits_prefetch(id, Access::Remove(sequence), now, out) {
            return Ok(None);
        }
        let Some(entry) = self.streams.get_mut(&id) else {
            return Ok(Some(Err(ErrorKind::StreamNotFound.into())));
        };
        let stream = &mut entry.stream;
        let in_files = stream.config().storage == StorageType::File;
        let waits = in_files && (erase || stream.store().removal_waits());
        let removed = match (stream.begin_removal(sequence), entry.changed.take().map(|done| *done))
        {
            (false, _) => Err(StoreError::Eof),
            (true, Some(Changed::Message(done, removed))) if done == sequence => removed,
            (true, _) if waits => {
                self.spawn_remove(id, sequence, erase, now, out);
                return Ok(None);
            }
            (true, _) if erase => stream.store().erase(sequence, &mut *(self.secrets)()),
            (true, _) => stream.store().remove(sequence),
        };
        match removed {
            Err(error) if error.is_passing() || matches!(error, StoreError::Io(_)) => {
                Err(stream.removal_failed(error))
            }
            removed => Ok(Some(stream.end_delete(sequence, removed, now))),
        }
    }

    /// Starts the task of [`Shard::remove_committed`], unless work of earlier entries is unfinished.
    fn spawn_remove(
        &mut self,
        id: StreamId,
        sequence: StreamSequence,
        erase: bool,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        self.end_applying(id, now, out);
        if !self.can_apply(id) {
            return;
        }
        let mut random = erase.then(|| (self.secrets)());
        self.remove_in_task(id, move |store| {
            let removed = match &mut random {
                Some(random) => store.erase(sequence, &mut **random),
                None => store.remove(sequence),
            };
            Changed::Message(sequence, removed)
        });
    }

    fn remove_in_task(
        &mut self,
        id: StreamId,
        remove: impl FnOnce(&mut dyn Store) -> Changed + Send + 'static,
    ) {
        self.spawn_on_store(id, self.cost_by_size(id), remove, move |engine, removed, _, _| {
            if let Some(entry) = engine.streams.get_mut(&id) {
                entry.changed = Some(Box::new(removed));
            }
        });
    }

    /// Has a replica take over a snapshot, see [`Stream::follow_snapshot`]. Slow removals are left to a task: the
    /// result is then `None`, and the call must be repeated. Must be called only while [`Shard::can_apply`].
    pub fn follow_snapshot(
        &mut self,
        id: StreamId,
        state: &ReplicatedState,
        now: Timestamp,
    ) -> Option<StoreResult<()>> {
        let Some(entry) = self.streams.get_mut(&id) else { return Some(Err(StoreError::Closed)) };
        let first = entry.stream.state().first_seq.max(StreamSequence::new(1));
        let may_remove = first < state.first || !state.deleted.is_empty();
        let removed = match entry.changed.take().map(|done| *done) {
            Some(Changed::Absent(done, removed)) if done == *state => removed,
            _ if may_remove && entry.changes_slowly() => {
                let state = state.clone();
                self.remove_in_task(id, move |store| {
                    let removed = remove_absent(store, &state);
                    Changed::Absent(state, removed)
                });
                return None;
            }
            _ => remove_absent(entry.stream.store(), state),
        };
        Some(removed.map(|()| entry.stream.follow_snapshot(state, now)))
    }

    /// Has a stream's leader propose the limits of its configuration, unless the log has them.
    pub fn propose_limits(&mut self, id: StreamId) {
        if self.replica(id).is_some_and(Stream::propose_limits) {
            self.for_cluster.proposers.insert(id.into());
        }
    }

    /// Starts a task that gives a replica's store other limits, unless the stream is busy. The caller
    /// checks [`Stream::limits_in_force`] once the stream [`can_apply`](Shard::can_apply).
    ///
    /// # Errors
    /// The stream's write error, which is how a failure of the task shows.
    pub fn enforce_limits(
        &mut self,
        id: StreamId,
        limits: Limits,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> StoreResult<()> {
        self.end_applying(id, now, out);
        let Some(stream) = self.stream(id).filter(|_| self.can_apply(id)) else { return Ok(()) };
        if let Some(error) = stream.write_error() {
            return Err(error.clone());
        }
        let config = limits.applied_to(stream.config());
        // Recovery enforces the limits that it finds, so they must be durable before later messages.
        let update = move |store: &mut dyn Store| {
            store.update_config(config, now)?;
            store.sync()
        };
        self.spawn_on_store(id, self.cost_by_size(id), update, move |engine, updated, now, out| {
            if let Some((stream, error)) = engine.replica(id).zip(updated.err()) {
                stream.limits_failed(error, now);
            }
            engine.end_applying(id, now, out);
        });
        Ok(())
    }

    /// Starts a task that reads a replica, which applies nothing meanwhile. Must be called only while
    /// the stream [`can_apply`](Shard::can_apply).
    pub fn read_in_task(
        &mut self,
        id: StreamId,
        read: impl FnOnce(&mut dyn Store) + Send + 'static,
    ) {
        self.spawn_on_store(id, Cost::Waits, read, |_, (), _, _| {});
    }

    /// Begins to apply a committed purge; another thread does it if the stream is large or in files.
    /// [`Shard::take_purged`] reports its end. Must be called only while [`Shard::can_apply`].
    ///
    /// # Errors
    /// When the store fails.
    pub fn purge_committed(
        &mut self,
        id: StreamId,
        request: PurgeRequest,
        now: Timestamp,
    ) -> Result<(), NotApplied> {
        let Some(entry) = self.streams.get_mut(&id) else { return Ok(()) };
        entry.stream.begin_purge(now)?;
        if entry.changes_slowly() && self.spawn_purge(id, &request) {
            return Ok(());
        }
        if let Some(entry) = self.streams.get_mut(&id) {
            let purged = PurgedStore::of(entry.stream.store(), &request);
            self.end_committed_purge(id, request, purged, now);
        }
        Ok(())
    }

    pub(crate) fn end_committed_purge(
        &mut self,
        id: StreamId,
        request: PurgeRequest,
        purged: PurgedStore,
        now: Timestamp,
    ) {
        if let Some(entry) = self.streams.get_mut(&id) {
            let purged = entry.stream.purge_applied(request, purged, now);
            self.for_cluster.purged.push_back((id, purged));
        }
    }

    /// Returns the state of a stream for a snapshot, and starts a sync of its store. The snapshot may replace the
    /// log once [`Shard::take_reached`] reports `mark`.
    ///
    /// # Errors
    /// When its store fails.
    pub fn mark_stream(
        &mut self,
        id: StreamId,
        mark: GroupId,
        out: &mut dyn Host,
    ) -> StoreResult<Vec<u8>> {
        let entry = self.streams.get_mut(&id).ok_or(StoreError::Closed)?;
        let state = entry.stream.committed_state(self.settings.snapshot_sources)?;
        self.hold_mark(id, mark, out);
        Ok(state)
    }

    /// Whether a replica's messages up to `last` would survive a power loss without its log. If not, starts a sync.
    pub fn sync_through(&mut self, id: StreamId, last: StreamSequence, out: &mut dyn Host) -> bool {
        let Some(entry) = self.streams.get_mut(&id).filter(|entry| !entry.is_busy()) else {
            return false;
        };
        let last = last.min(entry.stream.last_sequence());
        if entry.stream.config().storage == StorageType::Memory
            || last.is_zero()
            || (!entry.is_new && entry.stream.store().durable_sequence() >= last)
        {
            return true;
        }
        if entry.responses.is_empty() {
            // No group has the id 0, so nobody waits for this mark.
            self.hold_mark(id, GroupId::default(), out);
        }
        false
    }

    fn hold_mark(&mut self, id: StreamId, mark: GroupId, out: &mut dyn Host) {
        let call = Call::Stream { stream: "", call: StreamCall::Purge };
        let response = PendingReply::new(&call, "", Bytes::new(), Vec::new()).into_mark(mark);
        self.hold(SyncTarget::Stream(id), response, out);
    }

    /// Runs one step of an interest or work-queue stream's review. Returns whether the next step can follow at once.
    pub fn retention_scan_step(
        &mut self,
        id: StreamId,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> bool {
        if !self.can_apply(id) {
            return false;
        }
        let next = self.stream(id).and_then(Stream::review_position);
        if next.is_some_and(|next| self.awaits_prefetch(id, Access::Read(next), now, out)) {
            return true;
        }
        let Some(StreamEntry { stream, filters, consumers, .. }) = self.streams.get_mut(&id) else {
            return false;
        };
        let demand = |sequence, subject: &[u8]| {
            let mut demand = Demand::default();
            filters.matching(subject, |consumer| {
                let entry = consumers.get(&consumer);
                demand.is_taken = true;
                demand.is_needed |=
                    entry.is_some_and(|entry| entry.consumer.needs(sequence, subject));
            });
            demand
        };
        let goes_on = stream.retention_scan_step(!consumers.is_empty(), demand, now);
        self.pump_stream(id, now, out);
        goes_on
    }

    /// A stream's state.
    pub fn state_of_stream(&self, id: StreamId) -> Option<StreamState> {
        self.streams.get(&id).map(|entry| entry.stream.state())
    }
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
