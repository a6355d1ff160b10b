//! Jobs on a stream's store. The store is leased to the job, and the stream's input waits
//! meanwhile. A job can be started only with a [`StoreHandle`], which a caller gets by matching on
//! [`StreamEntry::store_state`]. Each caller must therefore decide what happens to its work when
//! the store is not free.
//!
//! Invariant: a store has at most one lease, and returns to its stream when that job is finished.

use crate::shard::scheduler::job::{Job, JobClass};
use crate::shard::scheduler::job_queue::JobQueue;
use crate::shard::scheduler::run_queue::{MAX_CONSUMERS_PER_TURN, RunnableTask};
use crate::shard::scheduler::store_queue::{Backlog, Phase, StoreState};
use crate::shard::timers::Asset;
use crate::shard::{ShardContext, ShardEvent, StreamEntry};
use jetstream_api::config::{RetentionPolicy, StorageType};
use jetstream_api::types::StreamSequence;
use jetstream_disk::DiskJob;
use jetstream_store::filter::SubjectFilter;
use jetstream_store::lease::StoreLease;
use jetstream_store::{Access, PurgeRequest, Store};
use jetstream_stream::{PurgedStore, count_expired};
use jetstream_util::time::Now;
use std::sync::Arc;

/// The cost of a piece of work on a store.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cost {
    /// The work is negligible.
    Trivial,
    /// The work may wait for the disk, but computes little.
    Waits,
    /// The work grows with the stream.
    Grows,
}

impl Cost {
    pub(crate) fn class(self) -> JobClass {
        if self == Cost::Grows { JobClass::Long } else { JobClass::Short }
    }
}

/// Whether a purge fits into a turn, however large the stream is: it removes a few messages of one
/// subject, and the store finds them without loading a block.
pub(crate) fn is_quick_purge(store: &mut dyn Store, request: &PurgeRequest) -> bool {
    !store.has_unfinished_purge() && store.is_cached(&Access::Purge(request.clone()))
}

/// Returns the cost of a purge, given what the store has cached.
pub(crate) fn cost_of_purge(entry: &mut StreamEntry, request: &PurgeRequest) -> Cost {
    if let StoreState::Free(mut store) = entry.store_state()
        && is_quick_purge(store.get(), request)
    {
        return Cost::Trivial;
    }
    entry.cost_of_change()
}

/// Whether a purge that is not quick may become so when a short job has loaded a few blocks.
pub(crate) fn may_become_quick(entry: &StreamEntry, request: &PurgeRequest) -> bool {
    entry.is_large()
        && entry.stream.config().storage == StorageType::File
        && matches!(request.filter, SubjectFilter::Literal(_))
}

/// When the result of a job is handled, after the store has returned.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Moment {
    /// Before consumers are notified of changes: the stream itself waits for the result.
    BeforeConsumers,
    /// After the first round of notifications to consumers. The stream may be busy again by then.
    AfterFirstRound,
}

/// The state of a store's periodic maintenance, for stores whose maintenance needs a job.
#[derive(Default)]
pub(crate) struct Maintenance {
    is_queued: bool,
    /// The maintenance was skipped because another job had the store.
    is_overdue: bool,
}

impl Maintenance {
    /// Whether the maintenance is due and waits in the [`JobQueue`].
    pub(crate) fn is_queued(&self) -> bool {
        self.is_queued
    }
}

/// A stream whose store is not leased. Starting a job consumes the handle.
pub(crate) struct StoreHandle<'a> {
    entry: &'a mut StreamEntry,
}

impl StoreHandle<'_> {
    /// The stream with its consumers.
    pub(crate) fn entry(&self) -> &StreamEntry {
        self.entry
    }

    /// The store, for work that fits into a turn.
    pub(crate) fn get(&mut self) -> &mut dyn Store {
        self.entry.stream.store().free().expect("a handle exists only without a lease")
    }

    /// Queues a job on the store. `done` gets the result at [`Moment::AfterFirstRound`], unless the
    /// stream was closed before the job ran.
    pub(crate) fn spawn<T: Send + 'static>(
        self,
        cost: Cost,
        work: impl FnOnce(&mut dyn Store) -> T + Send + 'static,
        cx: &mut ShardContext<'_>,
        done: impl FnOnce(&mut StreamEntry, T, &mut ShardContext<'_>) + Send + 'static,
    ) {
        self.spawn_at(cost, Moment::AfterFirstRound, work, cx, done);
    }

    /// Like [`StoreHandle::spawn`], with the `moment` at which `done` gets the result.
    pub(crate) fn spawn_at<T: Send + 'static>(
        self,
        cost: Cost,
        moment: Moment,
        work: impl FnOnce(&mut dyn Store) -> T + Send + 'static,
        cx: &mut ShardContext<'_>,
        done: impl FnOnce(&mut StreamEntry, T, &mut ShardContext<'_>) + Send + 'static,
    ) {
        let StoreHandle { entry } = self;
        let store = StoreHandle { entry: &mut *entry };
        let job = store.into_job(cost.class(), moment, cx.backlog, work, |entry, result, cx| {
            if let Some((entry, result)) = entry.zip(result) {
                done(entry, result, cx);
            }
        });
        cx.jobs.push(&entry.account, job);
    }

    /// Leases the store to a new job, which the caller must queue. `done` gets no result if the
    /// stream was closed before the job ran, and gets no entry if the stream no longer exists.
    #[must_use]
    pub(crate) fn into_job<T: Send + 'static>(
        mut self,
        class: JobClass,
        moment: Moment,
        backlog: &Backlog,
        work: impl FnOnce(&mut dyn Store) -> T + Send + 'static,
        done: impl FnOnce(Option<&mut StreamEntry>, Option<T>, &mut ShardContext<'_>) + Send + 'static,
    ) -> Job {
        let lease = self.lease(backlog);
        let run = move || (lease.with(work), lease);
        Job::for_stream(self.entry.id, class, run, move |entry, (result, lease), cx| {
            let Some(entry) = entry else { return done(None, result, cx) };
            if moment == Moment::BeforeConsumers {
                done(Some(entry), result, cx);
                entry.take_back(&lease, cx);
            } else {
                entry.take_back(&lease, cx);
                done(Some(entry), result, cx);
            }
            cx.ready.push(RunnableTask::Stream(entry.id));
        })
    }

    /// Does the next step of a stream's unfinished work, or starts the job that it needs.
    pub(crate) fn run_unfinished(self, cx: &mut ShardContext<'_>) {
        let cost = self.entry.cost_by_size();
        let now = cx.now;
        if let Some(filter) = self.entry.stream.wanted_last() {
            let last =
                move |store: &mut dyn Store| jetstream_stream::last_sequence_of(store, &filter);
            self.spawn_at(cost, Moment::BeforeConsumers, last, cx, move |entry, last, _| {
                entry.stream.found_last(last);
            });
        } else if !self.entry.notifications.has_removal()
            && let Some(last) = self.entry.stream.take_wanted_truncation()
        {
            // The error can be ignored here, because the log entry gets the same error when it is
            // applied again.
            let truncate = move |store: &mut dyn Store| _ = store.truncate(last, now);
            self.spawn(cost, truncate, cx, |_, (), _| {});
        } else if self.entry.stream.has_more()
            && self.entry.stream.has_rollup()
            && !self.entry.notifications.has_removal()
        {
            self.start_rollup(cx);
        } else if let Some(access) = self.entry.stream.take_wanted_access() {
            let load = move |store: &mut dyn Store| store.prefetch(&access);
            self.spawn(Cost::Waits, load, cx, |_, (), _| {});
        } else {
            // Do not change the stream while consumers are still checking their pending messages
            // against a removal, because that check relies on an unchanged stream.
            if self.entry.stream.has_more() && !self.entry.notifications.has_removal() {
                self.entry.stream.next_step(cx.now);
                self.entry.mark_dirty(cx);
            }
            self.entry.catch_up(cx);
        }
    }

    /// Starts a job that removes the messages which a rollup has replaced, if there are any.
    fn start_rollup(self, cx: &mut ShardContext<'_>) {
        let Some(purge) = self.entry.stream.take_rollup() else { return };
        // Sync the consumers' directory first. A deleted consumer that reappeared after a power
        // loss would miss the messages that were purged because of its deletion.
        let config = self.entry.stream.config();
        let consumers = (config.retention == RetentionPolicy::Interest
            && config.storage == StorageType::File
            && purge.filter.is_all())
        .then(|| {
            (
                cx.files.disk().clone(),
                cx.settings.paths().consumers(&self.entry.account, &self.entry.name),
            )
        });

        let remove = move |store: &mut dyn Store| {
            // The error can be ignored here, because the purge gets the same error.
            let _ = consumers.map(|(disk, dir)| disk.sync_dir(&dir));
            (PurgedStore::of(store, &purge), purge)
        };
        let done = move |entry: &mut StreamEntry, (purged, purge), cx: &mut ShardContext<'_>| {
            entry.write_stream(cx, |entry, cx| entry.stream.rolled_up(purge, purged, cx.now));
        };
        let cost = self.entry.cost_by_size();
        self.spawn(cost, remove, cx, done);
    }

    /// Commits a stream in a job, because its store has to make room first.
    pub(crate) fn commit_on_full_disk(self, cx: &mut ShardContext<'_>) {
        // The flush writes the removals to the files, even if an earlier sync still fails.
        let sync = |store: &mut dyn Store| store.flush().and_then(|()| store.sync());
        let done = move |entry: &mut StreamEntry, synced, cx: &mut ShardContext<'_>| {
            // The stream remembers any error.
            entry.is_new &= entry.stream.synced(synced).is_err();
            entry.release_of_stream(false, cx);
            entry.wake_waiting(cx);
        };
        self.spawn_at(Cost::Waits, Moment::BeforeConsumers, sync, cx, done);
    }

    /// Starts the sync of a staged batch, which is then stored in the stream. The lease is taken
    /// only to keep other input away from the store during the sync.
    pub(crate) fn spawn_commit(mut self, sync: Arc<DiskJob>, cx: &mut ShardContext<'_>) {
        let lease = self.lease(cx.backlog);
        // The batch reads any failure from the disk job.
        let run = move || drop(sync.run());
        let job = Job::for_stream(self.entry.id, JobClass::Sync, run, move |entry, (), cx| {
            let Some(entry) = entry else { return };
            entry.stream.take_back_store(&lease, cx.now);
            entry.stream.next_step(cx.now);
            entry.take_back(&lease, cx);
            cx.ready.push(RunnableTask::Stream(entry.id));
        });
        cx.jobs.push(&self.entry.account, job);
    }

    fn lease(&mut self, backlog: &Backlog) -> Arc<StoreLease> {
        self.entry.sync.flush_order.before_lease(&mut self.entry.stream);
        self.entry.queue.begin_lease(backlog);
        self.entry.stream.lend_store()
    }
}

impl StreamEntry {
    /// Returns the cost of work that grows with the size of a stream. For a small stream, the cost
    /// is `if_small`.
    pub(crate) fn cost_of_scan(&self, if_small: Cost) -> Cost {
        if self.is_large() { Cost::Grows } else { if_small }
    }

    /// The cost of work that grows with a stream and is always a job.
    pub(crate) fn cost_by_size(&self) -> Cost {
        self.cost_of_scan(Cost::Waits)
    }

    /// Returns the cost of a change that grows with a stream, and needs a sync if the stream is in
    /// files.
    pub(crate) fn cost_of_change(&self) -> Cost {
        self.cost_of_scan(if self.changes_slowly() { Cost::Waits } else { Cost::Trivial })
    }

    /// Returns the cost of an erasure. In a file stream, an erasure waits for a checkpoint, whose
    /// cost grows with the whole server. If erasures were short jobs, one account could occupy all
    /// threads with them. In memory, it overwrites one message.
    pub(crate) fn cost_of_erasure(&self) -> Cost {
        let in_files = self.stream.config().storage == StorageType::File;
        if in_files { Cost::Grows } else { Cost::Trivial }
    }

    /// Returns the state of the store, with a handle unless the store is leased.
    pub(crate) fn store_state(&mut self) -> StoreState<StoreHandle<'_>> {
        match self.queue.state() {
            StoreState::Free(()) => StoreState::Free(StoreHandle { entry: self }),
            StoreState::Lagging(()) => StoreState::Lagging(StoreHandle { entry: self }),
            StoreState::Leased => StoreState::Leased,
        }
    }

    /// Returns a leased store to its stream.
    fn take_back(&mut self, lease: &StoreLease, cx: &mut ShardContext<'_>) {
        self.stream.take_back_store(lease, cx.now);
        self.queue.end_lease();
        self.catch_up(cx);
    }

    /// Notifies consumers of a bounded number of changes to messages, and starts counting their
    /// pending messages. Once all consumers are notified, handles the writes that finished and the
    /// deadlines that passed meanwhile.
    pub(crate) fn catch_up(&mut self, cx: &mut ShardContext<'_>) {
        if self.queue.phase() != Phase::Running {
            return self.wake_waiting(cx);
        }

        // Mark the stream as lagging first, so that the calls below do not add the stream to the
        // run queue.
        self.queue.keep_lagging(cx.backlog);
        self.pump_stream(cx);
        self.tracer.report(&mut self.stream);
        if self.is_cut_short
            || self.stream.has_more()
            || self.spawn_count(cx)
            || self.spawn_start(cx)
        {
            return;
        }

        let Some((flushed, due)) = self.queue.end_lag() else { return };
        cx.commits.requeue(self.id, &self.sync);
        self.write_stream(cx, |entry, cx| {
            for flush in flushed {
                entry.apply_flush(flush, cx);
            }
        });
        self.wake_waiting(cx);

        for (position, consumer) in due.into_iter().enumerate() {
            if position < MAX_CONSUMERS_PER_TURN {
                self.tick_consumer(consumer, cx);
            } else {
                cx.schedule.arm(Asset::Consumer(consumer), Some(cx.now.steady));
            }
        }
    }

    /// Starts a job that removes the messages which a rollup has replaced in a large stream.
    pub(crate) fn spawn_rollup(&mut self, cx: &mut ShardContext<'_>) {
        if let StoreState::Free(store) = self.store_state() {
            store.start_rollup(cx);
        }
    }

    /// Starts a job that reads and checks the part of a stream's store at `from`. Returns false if
    /// the stream is busy.
    pub fn start_scrub(&mut self, from: StreamSequence, cx: &mut ShardContext<'_>) -> bool {
        let class = self.cost_by_size().class();
        let StoreState::Free(store) = self.store_state() else { return false };
        let scrub = move |store: &mut dyn Store| store.scrub(from);
        let job =
            store.into_job(class, Moment::AfterFirstRound, cx.backlog, scrub, |_, scrubbed, cx| {
                cx.for_cluster.push(ShardEvent::Scrubbed(scrubbed.unwrap_or(Ok(None))));
            });
        cx.jobs.push(&self.account, job);
        true
    }

    /// Starts a job that counts or indexes the pending messages of a stream's consumers, if that
    /// work is slow. Returns whether a job was started.
    fn spawn_count(&mut self, cx: &mut ShardContext<'_>) -> bool {
        let (StoreState::Free(store) | StoreState::Lagging(store)) = self.store_state() else {
            return false;
        };
        let Some(count) = store.entry.consumers.take_counting() else { return false };
        let cost = store.entry.cost_by_size();
        store.spawn_at(cost, Moment::BeforeConsumers, count, cx, |entry, counts, _| {
            entry.consumers.end_counting(counts);
        });
        true
    }

    /// Runs a stream's due timers. Its store's maintenance is deferred if that may wait for the
    /// disk or take long.
    pub(crate) fn tick_stream(&mut self, cx: &mut ShardContext<'_>) {
        // A stream whose store is leased is checked when the store returns.
        let StoreState::Free(store) = self.store_state() else { return };
        if let Some(retry) = store.entry.stream.take_retry(cx.now) {
            store.spawn(Cost::Waits, retry, cx, move |entry, works, cx| {
                // If the stream is busy again, treat the retry as failed. The next retry will find
                // that the store has recovered.
                let continues = works && matches!(entry.store_state(), StoreState::Free(_));
                if continues {
                    entry.write_stream(cx, |entry, cx| entry.stream.retried(true, cx.now));
                } else {
                    entry.stream.retried(false, cx.now);
                }
            });
            return;
        }

        if self.changes_slowly()
            && !self.maintenance.is_queued
            && self.stream.is_maintenance_due(cx.now)
        {
            if self.maintenance.is_overdue && cx.jobs.can_maintain() {
                // Create the overdue job now. If it were created only when a thread asks for a job,
                // the next message would have leased the store again by then.
                if let Some(job) = self.maintenance_job(cx.now, cx.backlog, cx.jobs) {
                    cx.jobs.push(&self.account, job);
                }
                return;
            }
            self.maintenance.is_queued = true;
            cx.jobs.push_maintenance(self.id, cx.now);
        }

        self.write_stream(cx, |entry, cx| {
            if entry.maintenance.is_queued {
                entry.stream.tick_own(cx.now);
            } else {
                entry.stream.tick(cx.now);
            }
        });
    }

    /// Leases the store for its maintenance. A busy stream is checked again when it has caught up.
    pub(crate) fn maintenance_job(
        &mut self,
        due: Now,
        backlog: &Backlog,
        jobs: &mut JobQueue,
    ) -> Option<Job> {
        self.maintenance = Maintenance::default();
        let StoreState::Free(store) = self.store_state() else {
            self.maintenance.is_overdue = true;
            return None;
        };
        store.entry.stream.expect_expiry();
        jobs.begin_maintenance();
        let class = JobClass::Maintenance;
        let tick = move |store: &mut dyn Store| count_expired(store, |store| store.tick(due));
        Some(store.into_job(class, Moment::BeforeConsumers, backlog, tick, |entry, result, _| {
            if let Some((entry, result)) = entry.zip(result) {
                entry.stream.end_maintenance(result);
            }
        }))
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::scheduler::job::JobClass;
    use crate::shard::tests::*;

    /// A stream of 1,200 messages on 600 subjects, with its first job taken and not run.
    fn lease(request: &str, body: &str) -> (Bench, Job) {
        let mut bench = Bench::new();
        bench.create("other", "");
        bench.create("s", r#","subjects":["s.*"],"allow_direct":true,"allow_rollup_hdrs":true"#);
        for number in 0..1_200 {
            bench.publish_in("$G", &format!("s.{}", number % 600), "", "", "x");
        }
        bench.settle();
        bench.publish_in("$G", &format!("$JS.API.{request}"), "answer", "", body);
        let job = take_job(&mut bench).expect("the work is a task");
        (bench, job)
    }

    /// Commits, and takes the job that is not a sync.
    fn take_job(bench: &mut Bench) -> Option<Job> {
        let Bench { engine, world, now, .. } = bench;
        engine.start_commit(*now, world);
        while let Some(job) = engine.next_job() {
            if matches!(job.class(), JobClass::Short | JobClass::Long) {
                return Some(job);
            }
            job.run();
            engine.finish(&job, *now, world);
        }
        None
    }

    #[test]
    fn other_streams_are_served_while_a_stream_is_purged() {
        let (mut bench, job) = lease("STREAM.PURGE.s", r#"{"filter":"*.7"}"#);
        bench.publish_in("$G", "other", "served", "", "x");
        bench.publish_in("$G", "s.7", "stored", "", "new");
        bench.publish_in("$G", "$JS.API.DIRECT.GET.s.s.7", "got", "", "");
        bench.publish_in("$G", "$JS.API.STREAM.INFO.s", "shown", "", "");
        assert!(take_job(&mut bench).is_none(), "one task at a time for a stream");
        assert_eq!(bench.sent_to("served"), [r#"{"stream":"other","seq":1}"#]);
        for waits in ["answer", "stored", "got", "shown"] {
            assert!(bench.sent_to(waits).is_empty(), "{waits}");
        }
        let streams = bench.api("STREAM.LIST", "");
        assert_eq!(streams["streams"][1]["state"]["messages"], 1_200, "as it was");
        bench.end(&job);
        let response: Value = serde_json::from_str(&bench.sent_to("answer")[0]).expect("JSON");
        assert_eq!(response["purged"], 2, "{response}");
        // The later input is handled in the order of its arrival.
        assert_eq!(bench.sent_to("stored"), [r#"{"stream":"s","seq":1201}"#]);
        assert_eq!(bench.sent_to("got"), ["new"]);
        let shown: Value = serde_json::from_str(&bench.sent_to("shown")[0]).expect("JSON");
        assert_eq!(shown["state"]["messages"], 1_199);
        bench.engine.streams.values().for_each(|entry| entry.stream.check_invariants());
    }

    #[test]
    fn rollup_is_acknowledged_only_after_the_replaced_messages_are_removed() {
        let (mut bench, job) = lease("STREAM.PURGE.s", r#"{"filter":"*.1"}"#);
        bench.end(&job);
        (0..200).for_each(|_| bench.publish_in("$G", "s.2", "", "", "x"));
        bench.settle();
        let header = "NATS/1.0\r\nNats-Rollup: sub\r\n\r\n";
        bench.publish_in("$G", "s.2", "rolled", header, "new");
        bench.publish_in("$G", "s.2", "later", "", "newer");
        let job = take_job(&mut bench).expect("the others are removed by a task");
        assert!(bench.sent_to("rolled").is_empty());
        bench.end(&job);
        assert_eq!(bench.sent_to("rolled"), [r#"{"stream":"s","seq":1401}"#]);
        assert_eq!(bench.sent_to("later"), [r#"{"stream":"s","seq":1402}"#]);
        let info = bench.api("STREAM.INFO.s", r#"{"subjects_filter":"s.2"}"#);
        assert_eq!(info["state"]["subjects"]["s.2"], 2, "what came after it stays");
    }

    #[test]
    fn consumers_resume_when_the_leased_store_is_returned() {
        let (mut bench, job) = lease(
            "CONSUMER.CREATE.s.last",
            r#"{"stream_name":"s","config":{"name":"last","ack_policy":"explicit","deliver_policy":"last_per_subject","filter_subject":"s.*"}}"#,
        );
        bench.end(&job);
        let created: Value = serde_json::from_str(&bench.sent_to("answer")[0]).expect("JSON");
        assert_eq!(created["num_pending"], 600, "{created}");
        bench.world.listeners.push("to".to_owned());
        bench.publish_in("$G", "$JS.API.STREAM.PURGE.s", "purged", "", r#"{"filter":"*.0"}"#);
        bench.publish_in("$G", "$JS.API.CONSUMER.MSG.NEXT.s.last", "to", "", "2");
        let job = take_job(&mut bench).expect("the work is a task");
        assert!(bench.sent_to("to").is_empty());
        bench.after(3);
        bench.end(&job);
        let delivered =
            bench.world.sent.iter().filter(|(to, ..)| to == "s.1" || to == "to").count();
        assert_eq!(delivered, 2);
    }

    #[test]
    fn account_can_be_purged_while_a_store_is_leased() {
        let (mut bench, job) = lease("STREAM.PURGE.s", r#"{"filter":"*.7"}"#);
        bench.publish_in("$G", "s.7", "stored", "", "new");
        bench.engine.remove_account("$G", bench.now, &mut bench.world);
        bench.end(&job);
        assert!(bench.sent_to("stored").is_empty());
        assert_eq!(bench.engine.backlog.queue_count(), 0);
        assert_eq!(bench.engine.backlog.bytes(), 0);
    }

    #[test]
    fn stream_with_many_subjects_subscribes_to_all_before_replying() {
        let mut bench = Bench::new();
        let subjects =
            |name: &str| -> Vec<String> { (0..2_000).map(|n| format!("{name}.{n}")).collect() };
        let config =
            |name: &str| serde_json::json!({"name": "s", "subjects": subjects(name)}).to_string();
        bench.publish_in("$G", "$JS.API.STREAM.CREATE.s", "answer", "", config("a"));
        let count = |bench: &Bench| {
            let is_of_stream =
                |(_, _, target): &&(String, String, Target)| matches!(target, Target::Publish(_));
            bench.world.subscriptions.iter().filter(is_of_stream).count()
        };
        let mut parts = 0;
        while bench.sent_to("answer").is_empty() {
            parts += 1;
            assert!(parts < 100, "it is answered");
            bench.engine.commit(bench.now, &mut bench.world);
            bench.engine.work(bench.now, &mut bench.world);
        }
        assert!(parts > 2, "not all in one turn");
        assert_eq!(count(&bench), 2_000);
        assert_eq!(bench.request("a.1999", "x"), r#"{"stream":"s","seq":1}"#);
        let changed = bench.api("STREAM.UPDATE.s", &config("b"));
        assert_eq!(code(&changed), 0, "{changed}");
        assert_eq!(bench.request("b.7", "x"), r#"{"stream":"s","seq":2}"#);
        assert_eq!(count(&bench), 2_000);
        assert_eq!(bench.api("STREAM.DELETE.s", "")["success"], true);
        let again = bench.api("STREAM.CREATE.s", &config("b"));
        assert_eq!(code(&again), 0, "{again}");
    }

    #[test]
    fn update_delayed_by_a_purge_subscribes_to_all_new_subjects() {
        let (mut bench, job) = lease("STREAM.PURGE.s", r#"{"filter":"*.7"}"#);
        let subjects: Vec<String> = (0..2_000).map(|n| format!("new.{n}")).collect();
        let config = serde_json::json!({"name": "s", "subjects": subjects, "allow_direct": true});
        bench.publish_in("$G", "$JS.API.STREAM.UPDATE.s", "updated", "", config.to_string());
        bench.publish_in("$G", "s.1", "stored", "", "x");
        bench.end(&job);
        assert_eq!(bench.sent_to("updated").len(), 1);
        assert_eq!(bench.request("new.1999", "x"), r#"{"stream":"s","seq":1202}"#);
    }

    #[test]
    fn a_queued_maintenance_job_blocks_publishes_only_once_a_thread_starts_running_it() {
        let mut bench = Bench::new();
        bench.create("s", r#","subjects":["s"],"max_age":60000000000"#);
        bench.publish_in("$G", "s", "", "", "old");
        bench.settle();
        bench.now = bench.now.saturating_add(Duration::from_secs(61));
        let Bench { engine, world, now, .. } = &mut bench;
        engine.tick(*now, world);
        assert!(engine.next_deadline().is_none_or(|at| at > now.steady), "nothing else is due");
        bench.publish_in("$G", "s", "before", "", "x");
        let Bench { engine, .. } = &mut bench;
        let maintenance = std::iter::from_fn(|| engine.next_job())
            .find(|job| job.class() == JobClass::Maintenance)
            .expect("the upkeep is a job");
        bench.publish_in("$G", "s", "meanwhile", "", "x");
        assert!(bench.sent_to("meanwhile").is_empty());
        bench.end(&maintenance);
        assert_eq!(bench.sent_to("before"), [r#"{"stream":"s","seq":2}"#]);
        assert_eq!(bench.sent_to("meanwhile"), [r#"{"stream":"s","seq":3}"#]);
        assert_eq!(bench.api("STREAM.INFO.s", "")["state"]["messages"], 2);
    }

    #[test]
    fn other_streams_are_served_while_a_large_batch_is_synced() {
        let mut bench = Bench::new();
        bench.create("other", "");
        bench.create("s", r#","subjects":["s"],"allow_atomic":true"#);
        for (number, commit) in [(1, ""), (2, "Nats-Batch-Commit: 1\r\n")] {
            let header = format!(
                "NATS/1.0\r\nNats-Batch-Id: b\r\nNats-Batch-Sequence: {number}\r\n{commit}\r\n"
            );
            bench.publish_in("$G", "s", "committed", &header, "x".repeat(100_000));
        }
        bench.publish_in("$G", "s", "later", "", "x");
        bench.publish_in("$G", "other", "served", "", "x");
        let Bench { engine, .. } = &mut bench;
        let sync = engine.next_job().expect("the batch is synced by a job");
        assert_eq!(sync.class(), JobClass::Sync);
        while take_job(&mut bench).is_some() {}
        assert_eq!(bench.sent_to("served"), [r#"{"stream":"other","seq":1}"#]);
        assert!(bench.sent_to("later").is_empty());
        bench.end(&sync);
        let committed = bench.sent_to("committed");
        assert_eq!(
            committed.last().map(String::as_str),
            Some(r#"{"stream":"s","seq":2,"batch":"b","count":2}"#)
        );
        assert_eq!(bench.sent_to("later"), [r#"{"stream":"s","seq":3}"#]);
    }
}
