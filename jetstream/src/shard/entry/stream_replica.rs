//! The calls by which a cluster drives the replicas of streams on this server.
//!
//! The cluster takes a leader's proposals
//! ([`ClusterOutbox::take_proposers`](crate::shard::ClusterOutbox::take_proposers)). It applies
//! committed entries to [`Shard::replica`](crate::shard::Shard::replica) as long as
//! [`Shard::can_apply`](crate::shard::Shard::can_apply) returns `true`, and calls
//! [`StreamEntry::end_applying`] after each batch of entries.
//!
//! Invariant: nothing is applied while a job has the store, or while the work of an earlier entry
//! is unfinished.

use super::store_jobs::{Cost, cost_of_purge, may_become_quick};
use crate::shard::assets::update::StreamUpdate;
use crate::shard::commit::pending_replies::{PendingReply, SyncTarget};
use crate::shard::scheduler::store_queue::StoreState;
use crate::shard::{GroupId, RemovalResult, ShardContext, ShardEvent, StreamEntry, StreamId};
use bytes::Bytes;
use jetstream_api::config::{StorageType, StreamConfig};
use jetstream_api::error::ApiError;
use jetstream_api::subjects::{Call, StreamCall};
use jetstream_api::types::StreamSequence;
use jetstream_store::age::ExpiredRange;
use jetstream_store::deletes::ReplicatedState;
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_store::limits::Limits;
use jetstream_store::{Access, PurgeRequest, Store};
use jetstream_stream::{
    ApplyError, PurgedStore, Repairs, ReplicaStatus, Standby, Stream, count_expired,
};
use jetstream_util::time::Now;
use std::task::Poll;

/// Removes the messages that a snapshot does not have.
///
/// # Errors
/// The store fails.
pub fn remove_absent(store: &mut dyn Store, state: &ReplicatedState) -> StoreResult<()> {
    let own = store.fast_state();
    // If the stream has sources, leave at least one sequence for a catch-up to fetch, because the
    // positions of the sources arrive only with a catch-up.
    let needs_positions = own.last_seq < state.last && !store.config().sources.is_empty();
    let first = if needs_positions { state.first.min(state.last) } else { state.first };
    store.erase_absent(first, &state.deleted)
}

/// Applies the leader's [`Withdrawal`](jetstream_stream::sourcing::Withdrawal) to the replica of a
/// mirror.
pub fn withdraw_mirror(entry: &mut StreamEntry, is_stopped: bool, cx: &mut ShardContext<'_>) {
    entry.stream.withdraw(is_stopped, cx.now);
    // A busy stream carries out its effects when it resumes.
    if let StoreState::Free(_) = entry.store_state() {
        entry.pump_stream(cx);
    }
}

/// Whether two configurations are equal in all fields that [`Limits::applied_to`] leaves alone.
fn differ_only_in_limits(stored: &StreamConfig, wanted: &StreamConfig) -> bool {
    let StreamConfig { discard, max_msgs, max_bytes, max_msgs_per_subject, .. } = *stored;
    *stored == StreamConfig { discard, max_msgs, max_bytes, max_msgs_per_subject, ..wanted.clone() }
}

impl StreamEntry {
    /// Applies a committed configuration to a stream. If `stays_replicated` is set, a replica's
    /// store keeps its [`Limits`] until an entry in the log changes them.
    ///
    /// For a stream that is large or in files, a job applies the configuration, and reports any
    /// error with [`ShardEvent::Failed`]. The job has ended once
    /// [`can_apply`](StreamEntry::can_apply) returns `true`.
    ///
    /// # Errors
    /// The stream's store fails.
    pub fn change_hosted_stream(
        &mut self,
        config: StreamConfig,
        stays_replicated: bool,
        cx: &mut ShardContext<'_>,
    ) -> Poll<Result<(), ApiError>> {
        let follows_log = stays_replicated && self.stream.is_replicated();
        let has_limits = follows_log || Limits::of(&config) == self.stream.limits_in_force();
        // After a failed update, the stream has the configuration but its store does not.
        let is_stored = differ_only_in_limits(self.stream.store().config(), &config);
        if *self.stream.config() == config && has_limits && is_stored {
            return Poll::Ready(Ok(()));
        }

        self.stream.expect_limits(&config);
        let update = StreamUpdate::new(&self.stream, config, follows_log);
        let now = cx.now;
        let update = move |store: &mut dyn Store| update.store(store, now);
        let is_slow = self.changes_slowly();
        let cost = self.cost_by_size();
        let (true, StoreState::Free(store)) = (is_slow, self.store_state()) else {
            let updated = self.stream.store().with(update);
            return Poll::Ready(self.adopt_config(updated, cx));
        };
        store.spawn(cost, update, cx, |entry, updated, cx| {
            if let Err(error) = entry.adopt_config(updated, cx) {
                cx.for_cluster.push(ShardEvent::Failed(entry.key(), None, error));
            }
        });
        Poll::Pending
    }

    /// Starts or stops serving the publishers of a stream.
    pub fn lead_stream(&mut self, leads: bool, cx: &mut ShardContext<'_>) {
        if self.stream.leads() == leads {
            return;
        }
        self.change_stream(cx, |entry, cx| {
            entry.stream.set_leads(leads, cx.now);
            if leads {
                // The last leader may have stopped before it removed the messages that consumers
                // had acknowledged.
                entry.stream.request_full_review();
            } else {
                // Mirrors and sources ask the next leader for new consumers.
                for consumer in entry.consumers.direct().clone() {
                    entry.with_consumer(consumer, cx, |it, _| it.consumer.announce_step_down());
                    // A failure is logged, and no request waits for this.
                    let _ = entry.remove_consumer(consumer, cx);
                }
            }
            entry.update_subscriptions(cx);
        });
    }

    /// Sets whether a follower subscribes to the stream's subjects ahead of its election. The
    /// follower then has the same subscriptions as the leader. The caller must hold the publishes
    /// until the election.
    pub fn stand_by(&mut self, standby: Option<Standby>, cx: &mut ShardContext<'_>) {
        self.stream.set_standby(standby);
        if self.stream.leads() {
            self.subscriptions.update_direct(&self.stream, cx);
        } else {
            self.update_subscriptions(cx);
        }
    }

    /// Ends or restores a leader's subscriptions for publishes.
    pub fn take_publishes(&mut self, takes: bool, cx: &mut ShardContext<'_>) {
        if takes {
            return self.update_subscriptions(cx);
        }
        self.stream.record_hand_over();
        self.subscriptions.clear_subjects();
        if !self.change_subjects(cx) {
            self.queue.hold_input(cx.backlog, cx.ready);
        }
    }

    /// Makes an unreplicated stream a replica that does not lead yet. Does nothing to a replica.
    ///
    /// # Errors
    /// The sync of the stream's store fails.
    pub fn replicate_stream(&mut self, cx: &mut ShardContext<'_>) -> StoreResult<()> {
        let limits = cx.settings.queue_limits();
        if self.stream.is_replicated() {
            return Ok(());
        }
        // Sync the stored messages first. No RAFT log has them, and their publish acknowledgements
        // may still wait for the disk.
        self.stream.sync()?;
        self.change_stream(cx, |entry, cx| {
            entry.stream.replicate(limits, cx.now);
            entry.update_subscriptions(cx);
        });
        Ok(())
    }

    /// Makes a replica that has left its group forget its position in that group's log. The
    /// replica's next log then begins with the state of the store, which tells new peers which
    /// messages to fetch.
    pub fn restart_replica(&mut self, cx: &mut ShardContext<'_>) {
        if self.stream.is_replicated() {
            self.stream.replicate(cx.settings.queue_limits(), cx.now);
        }
    }

    /// Starts a job that syncs an unreplicated file stream, which becomes a replica as soon as the
    /// sync is done. Returns whether a job was started; [`ShardEvent::Ready`] then follows.
    /// [`StreamEntry::replicate_stream`] reports any error.
    pub fn spawn_replicate(&mut self, cx: &mut ShardContext<'_>) -> bool {
        let must_sync = |stream: &Stream| {
            !stream.is_replicated()
                && stream.config().storage == StorageType::File
                && stream.write_error().is_none()
        };
        let replicate = move |entry: &mut StreamEntry, _, cx: &mut ShardContext<'_>| {
            let _ = entry.replicate_stream(cx);
            cx.for_cluster.push(ShardEvent::Ready(entry.key()));
        };
        if !must_sync(&self.stream) {
            return false;
        }
        let StoreState::Free(store) = self.store_state() else { return false };
        store.spawn(Cost::Waits, |store| store.sync(), cx, replicate);
        true
    }

    /// Starts a job that waits for the disk and has exclusive use of the store, so the replica
    /// applies nothing meanwhile. The event that the job returns is emitted afterwards. Returns
    /// `false` while the stream is busy.
    pub fn spawn_job(
        &mut self,
        work: impl FnOnce(&mut dyn Store) -> Option<ShardEvent> + Send + 'static,
        cx: &mut ShardContext<'_>,
    ) -> bool {
        let StoreState::Free(store) = self.store_state() else { return false };
        store.spawn(Cost::Waits, work, cx, |_, event, cx| {
            if let Some(event) = event {
                cx.for_cluster.push(event);
            }
        });
        true
    }

    /// Starts a job that repairs a replica; [`ShardEvent::Repaired`] follows. Returns `false` while
    /// the stream is busy.
    pub fn spawn_repair(&mut self, repairs: Repairs, cx: &mut ShardContext<'_>) -> bool {
        let repair = move |store: &mut dyn Store| (repairs.apply_to(store), repairs);
        let cost = self.cost_by_size();
        let StoreState::Free(store) = self.store_state() else { return false };
        store.spawn(cost, repair, cx, |entry, (result, repairs), cx| {
            entry.stream.repaired(&repairs, &result);
            cx.for_cluster.push(ShardEvent::Repaired(entry.id, result));
        });
        true
    }

    /// Makes a replica an unreplicated stream.
    pub fn release_replica(&mut self, cx: &mut ShardContext<'_>) {
        self.change_stream(cx, |entry, cx| {
            entry.stream.stand_alone();
            entry.stream.start(cx.now);
            entry.mark_dirty(cx);
            entry.update_subscriptions(cx);
            entry.wake_waiting(cx);
        });
        // Check again for unneeded messages. Removals that were only proposed, or left to a
        // retention scan, were dropped together with the log.
        self.release_opened(cx);
    }

    /// Sets a replica's status, which pauses or resumes its consumers and direct gets.
    pub fn set_replica_status(&mut self, replica_status: ReplicaStatus, cx: &mut ShardContext<'_>) {
        let before = self.stream.replica_status();
        self.stream.set_replica_status(replica_status);
        if before.is_current != replica_status.is_current
            || before.holds_gets != replica_status.holds_gets
            || before.avoids_gets != replica_status.avoids_gets
        {
            self.subscriptions.update_direct(&self.stream, cx);
        }
        if replica_status.age_rule != before.age_rule
            && (self.stream.config().max_age > 0 || self.stream.config().allow_msg_ttl)
            && let StoreState::Free(_) = self.store_state()
        {
            // The store's deadline may have changed.
            self.pump_stream(cx);
        }
        if replica_status.is_consistent && !before.is_consistent {
            self.wake_waiting(cx);
        }
    }

    /// Returns the stream.
    pub fn stream(&self) -> &Stream {
        &self.stream
    }

    /// Returns the stream, so that a replica can apply its log.
    pub fn stream_mut(&mut self) -> &mut Stream {
        &mut self.stream
    }

    /// Whether committed entries can be applied to a stream now. Entries cannot be applied while
    /// another thread has the stream's store, or while work that an earlier entry began is
    /// unfinished.
    pub fn can_apply(&self) -> bool {
        match self.queue.state() {
            StoreState::Free(()) => !self.stream.has_more() && !self.stream.has_rollup(),
            StoreState::Lagging(()) | StoreState::Leased => false,
        }
    }

    /// Carries out the effects of the entries applied to a stream: acknowledgements, deliveries,
    /// proposals.
    pub fn end_applying(&mut self, cx: &mut ShardContext<'_>) {
        if let StoreState::Leased = self.store_state() {
            return;
        }
        self.change_stream(cx, |entry, cx| entry.stream.end_applying(cx.now));
        self.wake_waiting(cx);
    }

    /// Runs `work` on a replica's store, and then calls `finish` on the stream. `work` runs in a
    /// job if `is_slow` is set, and immediately otherwise. The job reports its result with `event`.
    fn change_store<T: Send + 'static, R: 'static>(
        &mut self,
        (is_slow, cost): (bool, Cost),
        work: impl FnOnce(&mut dyn Store) -> T + Send + 'static,
        finish: impl FnOnce(&mut Stream, T, Now) -> R + Send + 'static,
        event: fn(StreamId, R) -> ShardEvent,
        cx: &mut ShardContext<'_>,
    ) -> Poll<R> {
        let (true, StoreState::Free(store)) = (is_slow, self.store_state()) else {
            let changed = self.stream.store().with(work);
            return Poll::Ready(finish(&mut self.stream, changed, cx.now));
        };
        store.spawn(cost, work, cx, move |entry, changed, cx| {
            entry.change_stream(cx, |entry, cx| {
                cx.for_cluster.push(event(entry.id, finish(&mut entry.stream, changed, cx.now)))
            });
        });
        Poll::Pending
    }

    /// Applies a committed removal, which overwrites the message if `erase` is set. A removal that
    /// waits for the disk runs in a job; [`ShardEvent::Removed`] then follows.
    pub fn remove_committed(
        &mut self,
        sequence: StreamSequence,
        erase: bool,
        cx: &mut ShardContext<'_>,
    ) -> Poll<RemovalResult> {
        let erase = erase && self.stream.erases();
        if !erase && self.awaits_prefetch(Access::Remove(sequence), cx) {
            return Poll::Ready(Err(ApplyError::Busy));
        }

        let in_files = self.stream.config().storage == StorageType::File;
        let waits = in_files && (erase || self.stream.store().with(|store| store.removal_waits()));
        let is_stored = self.stream.begin_removal(sequence);
        if is_stored && waits {
            // Earlier entries must be finished before the store is leased.
            self.end_applying(cx);
            if !self.can_apply() {
                return Poll::Ready(Err(ApplyError::Busy));
            }
        }

        let random = erase.then(|| cx.files.secrets()());
        let remove = move |store: &mut dyn Store| match random {
            _ if !is_stored => Err(StoreError::Eof),
            Some(mut random) => store.erase(sequence, &mut *random),
            None => store.remove(sequence),
        };
        let finish = move |stream: &mut Stream, removed: StoreResult<bool>, now| match removed {
            Err(error) if error.is_passing() || matches!(error, StoreError::Io(_)) => {
                Err(stream.removal_failed(error))
            }
            removed => {
                stream.end_removal(sequence);
                Ok(stream.end_delete(sequence, removed, now).map(|()| 1))
            }
        };

        let cost = if erase { self.cost_of_erasure() } else { self.cost_by_size() };
        self.change_store((is_stored && waits, cost), remove, finish, ShardEvent::Removed, cx)
    }

    /// Applies a committed expiry. The expiry runs in a job if the stream is large or in files;
    /// [`ShardEvent::Removed`] then follows.
    pub fn expire_committed(
        &mut self,
        expired: ExpiredRange,
        cx: &mut ShardContext<'_>,
    ) -> Poll<RemovalResult> {
        // Earlier entries must be finished before the store is leased.
        self.end_applying(cx);
        if !self.can_apply() {
            return Poll::Ready(Err(ApplyError::Busy));
        }

        self.stream.abandon_batch();
        let expired = expired.up_to(self.stream.position());
        let is_slow = self.changes_slowly() && self.stream.state().first_seq <= expired.last;
        let expire = move |store: &mut dyn Store| {
            count_expired(store, |store| store.expire_through(expired))
        };
        let finish = |stream: &mut Stream, expired: StoreResult<u64>, now| {
            stream.end_applying(now);
            let messages = expired.map_err(|error| stream.removal_failed(error))?;
            stream.record_discarded(messages);
            Ok(Ok(0))
        };
        self.stream.expect_expiry();
        self.change_store((is_slow, Cost::Waits), expire, finish, ShardEvent::Removed, cx)
    }

    /// Makes a replica adopt a snapshot; see [`Stream::follow_snapshot`]. Slow removals run in a
    /// job; [`ShardEvent::Followed`] then follows. Must be called only while
    /// [`StreamEntry::can_apply`] returns `true`.
    pub fn follow_snapshot(
        &mut self,
        state: &ReplicatedState,
        cx: &mut ShardContext<'_>,
    ) -> Poll<StoreResult<()>> {
        self.stream.expect_snapshot(state);
        // After a crash, no log entry before the snapshot would repeat a change of the epochs.
        if self.stream.store().with(|store| store.has_unsaved_epochs()) {
            self.hold_mark(GroupId::default(), cx);
        }
        let first = self.stream.state().first_seq.max(StreamSequence::new(1));
        let removes = first < state.first || !state.deleted.is_empty();
        let is_slow = (removes && self.changes_slowly())
            || self.stream.store().with(|store| store.has_unfinished_erasure());
        let state = state.clone();
        let remove = move |store: &mut dyn Store| remove_absent(store, &state).map(|()| state);
        let finish = |stream: &mut Stream, state: StoreResult<_>, now| {
            let state = state.inspect_err(|error| stream.change_failed(error.clone(), now));
            state.map(|state| stream.follow_snapshot(&state, now))
        };
        self.change_store((is_slow, self.cost_by_size()), remove, finish, ShardEvent::Followed, cx)
    }

    /// Makes a stream's leader propose the limits of its configuration, unless the log already has
    /// them.
    pub fn propose_limits(&mut self, cx: &mut ShardContext<'_>) {
        if self.stream.propose_limits() {
            cx.for_cluster.add_proposer(self.id);
        }
    }

    /// Starts a job that applies new limits to a replica's store, unless the stream is busy. The
    /// caller checks [`Stream::limits_in_force`] once [`can_apply`](crate::shard::Shard::can_apply)
    /// returns `true`.
    ///
    /// # Errors
    /// Returns the stream's write error, if it has one. A failure of the job is also reported as a
    /// write error.
    pub fn enforce_limits(&mut self, limits: Limits, cx: &mut ShardContext<'_>) -> StoreResult<()> {
        self.end_applying(cx);
        let stream = &self.stream;
        let now = cx.now;
        if !self.can_apply() {
            return Ok(());
        }
        if let Some(error) = stream.write_error() {
            return Err(error.clone());
        }

        let config = limits.applied_to(stream.config());
        self.stream.expect_limits(&config);
        // Recovery enforces the limits that it finds, so they must be durable before later
        // messages.
        let update = move |store: &mut dyn Store| {
            store.update_config(config, now)?;
            store.sync()
        };

        let cost = self.cost_by_size();
        let StoreState::Free(store) = self.store_state() else { return Ok(()) };
        store.spawn(cost, update, cx, move |entry, updated, cx| {
            if let Err(error) = updated {
                entry.stream.change_failed(error, cx.now);
            }
            entry.end_applying(cx);
        });
        Ok(())
    }

    /// Applies a committed purge. A purge that does not fit into a turn runs in a job;
    /// [`ShardEvent::Removed`] then follows. Must be called only while [`StreamEntry::can_apply`]
    /// returns `true`.
    pub fn purge_committed(
        &mut self,
        request: PurgeRequest,
        cx: &mut ShardContext<'_>,
    ) -> Poll<RemovalResult> {
        if may_become_quick(self, &request)
            && self.awaits_prefetch(Access::Purge(request.clone()), cx)
        {
            return Poll::Ready(Err(ApplyError::Busy));
        }

        self.stream.begin_purge(cx.now)?;
        let cost = cost_of_purge(self, &request);
        let purge = move |store: &mut dyn Store| (PurgedStore::of(store, &request), request);
        let finish = |stream: &mut Stream, (purged, request), now| {
            stream.purge_applied(request, purged, now).map(Ok).map_err(ApplyError::Failed)
        };
        self.change_store((cost != Cost::Trivial, cost), purge, finish, ShardEvent::Removed, cx)
    }

    /// Returns the state of a stream for a snapshot, and starts a sync of its store. The snapshot
    /// may replace the log once [`ShardEvent::Reached`] reports `mark`.
    ///
    /// # Errors
    /// The stream's store fails.
    pub fn mark_stream(
        &mut self,
        mark: GroupId,
        cx: &mut ShardContext<'_>,
    ) -> StoreResult<Vec<u8>> {
        let state = self.stream.committed_state(cx.settings.snapshot_sources)?;
        self.hold_mark(mark, cx);
        Ok(state)
    }

    /// Whether a replica's messages up to `last` would survive a power loss without its log. If
    /// not, starts the sync of a [refill](Store::mark_refill).
    pub fn sync_through(&mut self, last: StreamSequence, cx: &mut ShardContext<'_>) -> bool {
        let StoreState::Free(mut store) = self.store_state() else { return false };
        let durable = store.get().durable_sequence();
        let last = last.min(self.stream.last_sequence());
        if self.stream.config().storage == StorageType::Memory
            || last.is_zero()
            || (!self.is_new && durable >= last)
        {
            return true;
        }
        if self.responses.is_empty() {
            self.stream.store().notify(|store| store.mark_refill());
            // Holding a mark causes a sync. No group has the id 0, so nobody waits for this mark.
            self.hold_mark(GroupId::default(), cx);
        }
        false
    }

    fn hold_mark(&mut self, mark: GroupId, cx: &mut ShardContext<'_>) {
        let call = Call::Stream { stream: "", call: StreamCall::Purge };
        let response = PendingReply::new(&call, "", Bytes::new(), Vec::new()).into_mark(mark);
        self.hold(SyncTarget::Stream, response, cx);
    }

    /// Runs one step of an interest or work-queue stream's retention scan (the search for messages
    /// that no consumer needs). Returns whether the next step can follow at once.
    pub fn retention_scan_step(&mut self, cx: &mut ShardContext<'_>) -> bool {
        if !self.can_apply() {
            return false;
        }
        self.stream.bound_review(|| self.consumers.furthest_position());
        let next = self.stream.review_position();
        if next.is_some_and(|next| self.awaits_prefetch(Access::Metadata(next), cx)) {
            return true;
        }

        self.change_stream(cx, |entry, cx| {
            let has_consumers = !entry.consumers.is_empty();
            let demand = |sequence, subject: &[u8]| entry.consumers.demand(sequence, subject);
            entry.stream.retention_scan_step(has_consumers, demand, cx.now)
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::StreamEntry;
    use crate::shard::tests::disk_jobs::WatchedBench;
    use crate::shard::tests::*;

    #[test]
    fn a_stream_keeps_its_message_ids_when_it_gains_and_loses_replicas() {
        let mut watched = WatchedBench::new();
        watched.bench.create("S", r#","max_bytes":100000"#);
        let header = |id: u32| format!("NATS/1.0\r\nNats-Msg-Id: {id}\r\n\r\n");
        for id in 0..4 {
            watched.bench.request_in("$G", "S", &header(id), &"x".repeat(20_000));
        }
        watched.bench.after(30);
        let before = watched.disk.bytes_read();
        let Bench { engine, world, now, .. } = &mut watched.bench;
        let id = engine.hosted("$G", "S").expect("the stream");
        engine
            .with_stream(id, *now, world, StreamEntry::replicate_stream)
            .expect("it runs")
            .expect("synced");
        engine.with_stream(id, *now, world, StreamEntry::release_replica).expect("it runs");
        let read = watched.disk.bytes_read() - before;
        assert!(read < 50_000, "{read} bytes");
        let response = watched.bench.request_in("$G", "S", &header(0), "x");
        assert_eq!(response, [r#"{"stream":"S","seq":1,"duplicate": true}"#]);
    }

    #[test]
    fn a_replica_applies_removals_without_syncing_outside_jobs() {
        use crate::shard::{ShardContext, ShardEvent};
        use jetstream_api::types::StreamSequence;
        use jetstream_store::PurgeRequest;
        use jetstream_store::deletes::ReplicatedState;
        use jetstream_store::filter::SubjectFilter;
        use std::task::Poll;

        /// Applies a change. Returns whether the change was applied, or `Pending` if a job has
        /// begun.
        type Change = fn(&mut StreamEntry, &mut ShardContext<'_>) -> Poll<bool>;
        const FOURTH: StreamSequence = StreamSequence::new(4);
        let changes: [Change; 4] = [
            |it, cx| it.remove_committed(FOURTH, true, cx).map(|removed| removed == Ok(Ok(1))),
            |it, cx| it.remove_committed(FOURTH, false, cx).map(|removed| removed == Ok(Ok(1))),
            |it, cx| {
                let purge = PurgeRequest { filter: SubjectFilter::All, below: FOURTH, keep: 0 };
                it.purge_committed(purge, cx).map(|removed| removed == Ok(Ok(1)))
            },
            |it, cx| {
                let state =
                    ReplicatedState { first: FOURTH, last: FOURTH.next(), ..Default::default() };
                it.follow_snapshot(&state, cx).map(|followed| followed.is_ok())
            },
        ];
        for (number, change) in changes.into_iter().enumerate() {
            let mut watched = WatchedBench::new();
            watched.bench.create("S", r#","max_msgs":3"#);
            (0..5).for_each(|_| drop(watched.bench.request("S", "x")));
            let Bench { engine, world, now, .. } = &mut watched.bench;
            let id = engine.hosted("$G", "S").expect("the stream");
            engine
                .with_stream(id, *now, world, StreamEntry::replicate_stream)
                .expect("it runs")
                .expect("synced");
            engine
                .with_stream(id, *now, world, |it, cx| it.lead_stream(true, cx))
                .expect("it runs");
            let work = watched.under_lock(|watched| {
                watched.settle();
                let Bench { engine, world, now, .. } = &mut watched.bench;
                let applied = engine.with_stream(id, *now, world, change).expect("it runs");
                watched.settle();
                let is_applied = match (applied, watched.bench.engine.outbox().poll_event()) {
                    (Poll::Ready(is_applied), None) => is_applied,
                    (Poll::Pending, Some(ShardEvent::Removed(_, removed))) => removed == Ok(Ok(1)),
                    (Poll::Pending, Some(ShardEvent::Followed(_, followed))) => followed.is_ok(),
                    _ => false,
                };
                assert!(is_applied, "change {number}");
            });
            assert_eq!(work.syncs, 0, "change {number}");
            let state = watched.bench.engine.stream(id).map(|it| it.state()).expect("the stream");
            assert_eq!(state.messages, 2, "change {number}");
        }
    }

    #[test]
    #[ignore = "long"]
    fn new_leader_scans_a_work_queue_only_up_to_the_last_delivered_or_finished_job() {
        // One step checks 250 messages.
        for (delivered, finished, steps) in [(1, 1_u64, 1), (300, 1, 2), (1, 600, 3)] {
            let mut bench = Bench::new();
            bench.create("S", r#","storage":"memory","retention":"workqueue""#);
            bench.consumer("S", "c", "");
            (0..900).for_each(|_| drop(bench.request("S", "x")));
            let pull = format!(r#"{{"batch":{delivered}}}"#);
            let jobs = bench.request_in("$G", "$JS.API.CONSUMER.MSG.NEXT.S.c", "", &pull);
            assert_eq!(jobs.len(), delivered);

            let Bench { engine, world, now, .. } = &mut bench;
            let id = engine.hosted("$G", "S").expect("the stream");
            let taken = engine.with_stream(id, *now, world, |entry, cx| {
                entry.replicate_stream(cx).expect("synced");
                entry.stream.record_finished(&[finished.into()]);
                entry.lead_stream(true, cx);
                let mut status = entry.stream.replica_status();
                status.is_consistent = true;
                status.knows_consumers = true;
                entry.set_replica_status(status, cx);
                (1..10).find(|_| !entry.retention_scan_step(cx) && !entry.stream.has_review())
            });
            assert_eq!(taken, Some(Some(steps)), "{delivered} delivered, {finished} finished");
        }
    }

    /// If the scan did not wait, it would treat the messages of a consumer that does not run here
    /// yet as unwanted.
    #[test]
    fn retention_scan_waits_until_the_replica_is_consistent_and_knows_all_consumers() {
        for (is_consistent, knows_consumers) in [(true, false), (false, true), (true, true)] {
            let mut bench = Bench::new();
            bench.create("S", r#","storage":"memory","retention":"interest""#);
            bench.consumer("S", "c", "");
            bench.request("S", "x");

            let Bench { engine, world, now, .. } = &mut bench;
            let id = engine.hosted("$G", "S").expect("the stream");
            let reviewed = engine.with_stream(id, *now, world, |entry, cx| {
                entry.replicate_stream(cx).expect("synced");
                entry.lead_stream(true, cx);
                let mut status = entry.stream.replica_status();
                status.is_consistent = is_consistent;
                status.knows_consumers = knows_consumers;
                entry.set_replica_status(status, cx);

                let mut is_reviewed = false;
                let demand = |sequence, subject: &[u8]| {
                    is_reviewed = true;
                    entry.consumers.demand(sequence, subject)
                };
                entry.stream.retention_scan_step(true, demand, cx.now);
                is_reviewed
            });
            assert_eq!(reviewed, Some(is_consistent && knows_consumers));
        }
    }

    /// Regression test: a schedule that fired during a scale-down never fired again.
    #[test]
    fn schedules_and_delete_markers_left_uncommitted_by_a_scale_down_fire_afterwards() {
        let timers = [
            (
                r#""allow_msg_schedules":true"#,
                "Nats-Schedule: @every 1s\r\nNats-Schedule-Target: b",
            ),
            (r#""allow_msg_ttl":true,"subject_delete_marker_ttl":1000000000"#, "Nats-TTL: 1s"),
        ];
        for (config, lines) in timers {
            for storage in ["file", "memory"] {
                let mut bench = Bench::new();
                bench.create("S", &format!(r#","subjects":["a","b"],"storage":"{storage}","allow_rollup_hdrs":true,{config}"#));
                bench.request_in("$G", "a", &format!("NATS/1.0\r\n{lines}\r\n\r\n"), "");
                let id = bench.engine.hosted("$G", "S").expect("the stream");
                let last =
                    |bench: &Bench| bench.engine.stream(id).expect("it runs").last_sequence().get();

                let Bench { engine, world, now, .. } = &mut bench;
                engine
                    .with_stream(id, *now, world, StreamEntry::replicate_stream)
                    .expect("it runs")
                    .expect("synced");
                bench.after(2);
                assert_eq!(last(&bench), 1, "{storage}: {lines}");

                let Bench { engine, world, now, .. } = &mut bench;
                engine.with_stream(id, *now, world, StreamEntry::release_replica).expect("it runs");
                (0..3).for_each(|_| bench.after(1));
                assert!(last(&bench) > 1, "{storage}: {lines}");
            }
        }
    }
}
