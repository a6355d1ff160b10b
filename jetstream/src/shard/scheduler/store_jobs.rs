//! Jobs on a stream's store. The store is leased to the job, and the stream's input waits meanwhile.
//!
//! Invariant: a store has at most one lease, and returns to its stream when that job is finished.

use super::job::{Job, JobClass};
use super::run_queue::Runnable;
use crate::config::{RetentionPolicy, StorageType};
use crate::consumer::Count;
use crate::disk::DiskJob;
use crate::shard::recovery::paths;
use crate::shard::{Host, Shard, StreamEntry, StreamId};
use crate::store::lease::StoreLease;
use crate::store::{PurgeRequest, Store};
use crate::stream::PurgedStore;
use crate::types::StreamSequence;
use crate::util::time::Timestamp;
use std::sync::Arc;

/// What work on a store costs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cost {
    /// Next to nothing.
    Trivial,
    /// It may wait for the disk, but computes little.
    Waits,
    /// It grows with the stream.
    Grows,
}

impl Cost {
    pub fn class(self) -> JobClass {
        if self == Cost::Grows { JobClass::Long } else { JobClass::Short }
    }
}

/// When the result of a job is handled, after the store has returned.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Moment {
    /// Before consumers are notified of changes: the stream itself waits for the result.
    BeforeConsumers,
    /// After the first round of notifications. The stream may be busy again by then.
    AfterFirstRound,
}

impl Shard {
    /// The cost of work on a stream's store that `grows` with it, or `waits` for the disk.
    pub(crate) fn cost_on(&self, id: StreamId, grows: bool, waits: bool) -> Cost {
        if grows && self.streams.get(&id).is_some_and(StreamEntry::is_large) {
            Cost::Grows
        } else if waits {
            Cost::Waits
        } else {
            Cost::Trivial
        }
    }

    /// The cost of work that grows with a stream and is always a job.
    pub(crate) fn cost_by_size(&self, id: StreamId) -> Cost {
        self.cost_on(id, true, true)
    }

    /// The cost of a change that grows with a stream, and syncs if that is in files.
    pub(crate) fn cost_of_change(&self, id: StreamId) -> Cost {
        self.cost_on(id, true, self.streams.get(&id).is_some_and(StreamEntry::changes_slowly))
    }

    /// Queues a job on a stream's store. `done` gets the result [`Moment::AfterFirstRound`], unless
    /// the stream was closed before the job ran. Returns false, and does nothing, if it is busy.
    pub(crate) fn spawn_on_store<T: Send + 'static>(
        &mut self,
        id: StreamId,
        cost: Cost,
        work: impl FnOnce(&mut dyn Store) -> T + Send + 'static,
        done: impl FnOnce(&mut Shard, T, Timestamp, &mut dyn Host) + Send + 'static,
    ) -> bool {
        !self.is_busy(id) && self.spawn_to_catch_up(id, cost, Moment::AfterFirstRound, work, done)
    }

    /// Like [`Shard::spawn_on_store`], also while the stream lags: for work that it needs to catch
    /// up. Returns false if the store is leased.
    pub(crate) fn spawn_to_catch_up<T: Send + 'static>(
        &mut self,
        id: StreamId,
        cost: Cost,
        moment: Moment,
        work: impl FnOnce(&mut dyn Store) -> T + Send + 'static,
        done: impl FnOnce(&mut Shard, T, Timestamp, &mut dyn Host) + Send + 'static,
    ) -> bool {
        let done = move |shard: &mut Shard, result: Option<T>, now, out: &mut dyn Host| {
            if let Some(result) = result {
                done(shard, result, now, out);
            }
        };
        let job = self.store_job(id, cost.class(), moment, work, done);
        self.queue_store_job(id, job)
    }

    /// Leases a store to a new job, unless it is leased. `done` gets `None` if the stream was closed
    /// before the job ran.
    pub(crate) fn store_job<T: Send + 'static>(
        &mut self,
        id: StreamId,
        class: JobClass,
        moment: Moment,
        work: impl FnOnce(&mut dyn Store) -> T + Send + 'static,
        done: impl FnOnce(&mut Shard, Option<T>, Timestamp, &mut dyn Host) + Send + 'static,
    ) -> Option<Job> {
        let lease = self.lease(id)?;
        let run = move || (lease.with(work), lease);
        Some(Job::new(class, run, move |shard, (result, lease), now, out| {
            if moment == Moment::BeforeConsumers {
                done(shard, result, now, out);
                shard.take_back(id, &lease, now, out);
            } else {
                shard.take_back(id, &lease, now, out);
                done(shard, result, now, out);
            }
            shard.ready.push(Runnable::Stream(id));
        }))
    }

    /// Queues the result of [`Shard::store_job`]. Returns whether there was a job.
    pub(crate) fn queue_store_job(&mut self, id: StreamId, job: Option<Job>) -> bool {
        let Some((entry, job)) = self.streams.get(&id).zip(job) else { return false };
        self.jobs.push(&entry.account, job);
        true
    }

    fn is_busy(&self, id: StreamId) -> bool {
        self.streams.get(&id).is_none_or(StreamEntry::is_busy)
    }

    fn lease(&mut self, id: StreamId) -> Option<Arc<StoreLease>> {
        let entry = self.streams.get_mut(&id).filter(|entry| !entry.is_leased())?;
        self.backlog.open(&mut entry.store_queue).set_leased(true);
        Some(entry.stream.lend_store())
    }

    /// Returns a leased store to its stream.
    fn take_back(&mut self, id: StreamId, lease: &StoreLease, now: Timestamp, out: &mut dyn Host) {
        let Some(entry) = self.streams.get_mut(&id) else { return };
        entry.stream.take_back_store(lease, now);
        if let Some(queue) = &mut entry.store_queue {
            queue.set_leased(false);
            self.catch_up(id, now, out);
        }
    }

    /// Does the next step of a stream's unfinished work, or starts the job that it needs.
    pub(super) fn run_unfinished(&mut self, id: StreamId, now: Timestamp, out: &mut dyn Host) {
        let cost = self.cost_by_size(id);
        let Some(entry) = self.streams.get_mut(&id) else { return };
        if let Some(filter) = entry.stream.wanted_last() {
            let last = move |store: &mut dyn Store| {
                store.load_last(&filter).map_or(StreamSequence::ZERO, |last| last.sequence())
            };
            self.spawn_to_catch_up(
                id,
                cost,
                Moment::BeforeConsumers,
                last,
                move |shard, last, _, _| {
                    if let Some(entry) = shard.streams.get_mut(&id) {
                        entry.stream.found_last(last);
                    }
                },
            );
        } else if entry.stream.is_storing_committed() && entry.stream.has_rollup() {
            self.start_rollup(id);
        } else if entry.event.is_none()
            && let Some(last) = entry.stream.take_wanted_truncation()
        {
            // The entry meets an error again.
            let truncate = move |store: &mut dyn Store| _ = store.truncate(last, now);
            self.spawn_to_catch_up(id, cost, Moment::AfterFirstRound, truncate, |_, (), _, _| {});
        } else if let Some(access) = entry.stream.take_wanted_access() {
            let load = move |store: &mut dyn Store| store.prefetch(&access);
            self.spawn_to_catch_up(
                id,
                Cost::Waits,
                Moment::AfterFirstRound,
                load,
                |_, (), _, _| {},
            );
        } else {
            // A consumer that checks its pending messages in steps relies on an unchanged stream.
            if entry.stream.has_more() && entry.event.is_none() {
                entry.stream.next_step(now);
                self.mark_dirty(id);
            }
            self.catch_up(id, now, out);
        }
    }

    /// Starts a job that removes the messages which a rollup has replaced in a large stream.
    pub(crate) fn spawn_rollup(&mut self, id: StreamId) {
        if !self.is_busy(id) {
            self.start_rollup(id);
        }
    }

    /// The same while the stream may lag. Its store must not be leased.
    fn start_rollup(&mut self, id: StreamId) {
        let Some(entry) = self.streams.get_mut(&id) else { return };
        let Some(purge) = entry.stream.take_rollup() else { return };
        // A consumer that came back after a power loss would miss the messages that went with it.
        let config = entry.stream.config();
        let consumers = (config.retention == RetentionPolicy::Interest
            && config.storage == StorageType::File
            && purge.filter.is_all())
        .then(|| paths::stream(&self.settings.store_dir, &entry.account, &config.name))
        .map(|dir| (self.disk.clone(), paths::consumers(&dir)));
        let remove = move |store: &mut dyn Store| {
            // The purge meets the error too.
            let _ = consumers.map(|(disk, dir)| disk.sync_dir(&dir));
            (PurgedStore::of(store, &purge), purge)
        };
        let done = move |shard: &mut Shard, (purged, purge), now, out: &mut dyn Host| {
            let Some(entry) = shard.streams.get_mut(&id) else { return };
            entry.stream.rolled_up(purge, purged, now);
            shard.mark_dirty(id);
            shard.pump_stream(id, now, out);
        };
        self.spawn_to_catch_up(id, self.cost_by_size(id), Moment::AfterFirstRound, remove, done);
    }

    /// Starts a job that applies a committed purge. Returns false if the stream is busy.
    pub(crate) fn spawn_purge(&mut self, id: StreamId, purge: &PurgeRequest) -> bool {
        let purge = purge.clone();
        let remove = move |store: &mut dyn Store| (PurgedStore::of(store, &purge), purge);
        self.spawn_on_store(
            id,
            self.cost_by_size(id),
            remove,
            move |shard, (purged, purge), now, out| {
                shard.end_committed_purge(id, purge, purged, now);
                shard.pump_stream(id, now, out);
            },
        )
    }

    /// Starts a job that reads and checks the part of a stream's store at `from`. Returns false if
    /// the stream is busy.
    pub fn start_scrub(&mut self, id: StreamId, from: StreamSequence) -> bool {
        if self.is_busy(id) {
            return false;
        }
        let (class, scrub) =
            (self.cost_by_size(id).class(), move |store: &mut dyn Store| store.scrub(from));
        let job =
            self.store_job(id, class, Moment::AfterFirstRound, scrub, |shard, scrubbed, _, _| {
                shard.for_cluster.scrubbed = Some(scrubbed.unwrap_or(Ok(None)));
            });
        self.queue_store_job(id, job)
    }

    /// Starts a job that does the syncs which the next removal from a stream needs. Does nothing if
    /// the stream is busy.
    pub(crate) fn spawn_prepare_removal(&mut self, id: StreamId) {
        // The removal meets the same error again, and reports it.
        self.spawn_on_store(id, Cost::Waits, |store| store.prepare_removal(), |_, _, _, _| {});
    }

    /// Commits a stream that is not busy in a job, because its store has to make room first.
    pub(crate) fn commit_on_full_disk(&mut self, id: StreamId) {
        // The flush keeps the removals, even if an earlier sync still fails.
        let sync = |store: &mut dyn Store| store.flush().and_then(|()| store.sync());
        let done = move |shard: &mut Shard, synced, _, out: &mut dyn Host| {
            let Some(entry) = shard.streams.get_mut(&id) else { return };
            // The stream keeps the error.
            entry.is_new &= entry.stream.synced(synced).is_err();
            shard.release_of_stream(id, false, out);
            shard.wake_waiting(id);
        };
        self.spawn_to_catch_up(id, Cost::Waits, Moment::BeforeConsumers, sync, done);
    }

    /// Starts the sync of a staged batch, which is then stored in the stream. The lease only keeps
    /// other input from the store meanwhile.
    pub(crate) fn spawn_commit(&mut self, id: StreamId, sync: Arc<DiskJob>) {
        let Some(lease) = (!self.is_busy(id)).then(|| self.lease(id)).flatten() else { return };
        // The batch gets a failure from the disk job.
        self.spawn(
            JobClass::Sync,
            "",
            move || drop(sync.run()),
            move |shard, (), now, out| {
                if let Some(entry) = shard.streams.get_mut(&id) {
                    entry.stream.take_back_store(&lease, now);
                    entry.stream.next_step(now);
                }
                shard.take_back(id, &lease, now, out);
                shard.ready.push(Runnable::Stream(id));
            },
        );
    }

    /// Starts a job that counts or indexes the pending messages of a stream's consumers, where that
    /// takes long. Returns whether it started one.
    pub(super) fn spawn_count(&mut self, id: StreamId) -> bool {
        let Some(entry) = self.streams.get_mut(&id) else { return false };
        let (mut counts, mut indexes) = (Vec::new(), Vec::new());
        for id in std::mem::take(&mut entry.uncounted) {
            let Some(found) = entry.consumers.get_mut(&id) else { continue };
            counts.extend(found.consumer.wanted_count().map(|count| (id, count)));
            indexes.extend(found.consumer.take_indexing().map(|indexing| (id, indexing)));
        }
        if counts.is_empty() && indexes.is_empty() {
            return false;
        }
        let count = move |store: &mut dyn Store| {
            let counted = Count::all(counts, store);
            let built = indexes.into_iter().map(|(id, index)| (id, index.run(store)));
            (counted, built.collect::<Vec<_>>())
        };
        let cost = self.cost_by_size(id);
        self.spawn_to_catch_up(
            id,
            cost,
            Moment::BeforeConsumers,
            count,
            |shard, (counts, indexes), _, _| {
                for (consumer, counted) in counts {
                    if let Some(entry) = shard.streams.consumer_mut(consumer) {
                        entry.consumer.take_count(counted);
                    }
                }
                for (consumer, built) in indexes {
                    if let Some(entry) = shard.streams.consumer_mut(consumer) {
                        entry.consumer.take_index(built);
                    }
                }
            },
        )
    }

    /// Runs a stream's due timers. Its store's maintenance is deferred if that may wait for the disk
    /// or take long. Returns false if there is nothing to follow up.
    pub(crate) fn tick_stream(&mut self, id: StreamId, now: Timestamp) -> bool {
        // A stream whose store is leased is checked when the store returns.
        let entry = self.streams.get_mut(&id).filter(|entry| !entry.is_busy());
        let Some(entry) = entry else { return false };
        if let Some(retry) = entry.stream.take_retry(now) {
            self.spawn_on_store(id, Cost::Waits, retry, move |shard, works, now, out| {
                // If the stream is busy again, the next retry finds the store recovered.
                let Some(entry) = shard.streams.get_mut(&id) else { return };
                let continues = works && !entry.is_busy();
                entry.stream.retried(continues, now);
                if continues {
                    shard.mark_dirty(id);
                    shard.pump_stream(id, now, out);
                }
            });
            return false;
        }
        if entry.changes_slowly()
            && !entry.awaits_maintenance
            && entry.stream.is_maintenance_due(now)
        {
            if entry.is_maintenance_overdue && self.jobs.can_maintain() {
                // By the time a thread asks for a job, the next message would have leased the store.
                entry.is_maintenance_overdue = false;
                let job = self.maintenance_job(id, now);
                self.queue_store_job(id, job);
                return false;
            }
            entry.awaits_maintenance = true;
            self.jobs.push_maintenance(id, now);
        }
        if entry.awaits_maintenance {
            entry.stream.tick_own(now);
        } else {
            entry.stream.tick(now);
        }
        true
    }

    /// Leases the next store whose maintenance is due, and returns the job.
    pub(super) fn next_maintenance(&mut self) -> Option<Job> {
        while let Some((id, due)) = self.jobs.pop_maintenance() {
            let Some(entry) = self.streams.get_mut(&id) else { continue };
            entry.awaits_maintenance = false;
            // A busy stream is checked again when it has caught up.
            entry.is_maintenance_overdue = entry.is_busy();
            if !entry.is_busy() {
                return self.maintenance_job(id, due);
            }
        }
        None
    }

    fn maintenance_job(&mut self, id: StreamId, due: Timestamp) -> Option<Job> {
        let tick = move |store: &mut dyn Store| store.tick(due);
        let done = move |shard: &mut Shard, result: Option<_>, _, _: &mut dyn Host| {
            if let Some((entry, result)) = shard.streams.get_mut(&id).zip(result) {
                entry.stream.end_maintenance(result);
            }
        };
        let job = self.store_job(id, JobClass::Maintenance, Moment::BeforeConsumers, tick, done)?;
        self.jobs.begin_maintenance();
        Some(job)
    }
}
