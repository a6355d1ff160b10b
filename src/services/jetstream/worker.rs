//! The threads that drive the shards.
//!
//! Each shard is an engine with its own inbox, lock, subscriptions and threads. A thread serves one
//! shard and never takes another shard's lock: shards communicate only through message queues.
//!
//! A few threads take turns with a shard's engine, and no thread holds the engine's lock while it
//! waits for the disk. In a pass, a thread passes messages to the engine, starts the commits, lets
//! consumers deliver, and hands the output over. The thread then unlocks the engine, runs one of
//! the engine's jobs (usually a sync), locks the engine again, and reports the job's result.
//! Meanwhile, another thread serves newly arrived messages. As a result, a single publish is
//! acknowledged by the thread that received it, a slow sync delays only its own stream, and all
//! messages that are published during a sync share the next sync.
//!
//! RAFT messages and other traffic between servers have a priority inbox. Every pass reads the
//! priority inbox first, even while the engine is congested and accepts no messages from clients.
//!
//! Invariants: only the thread that holds the engine takes batches and hands output over, which
//! preserves ordering; at least one thread is not running a job; the timer thread never runs a job.
//!
//! When a client reads its messages too slowly, the shard briefly stops reading from the stores,
//! because the messages would only move from disk into memory.

use super::backlog::{Backlog, COST_BETWEEN_CHECKS};
use super::clock::{self, Clock};
use super::driver::{Driver, Subscriptions, watcher_of};
use super::interests::ShardInterests;
use super::requester::Sender;
use super::routing::ApiRouter;
use super::settings::{self, StartError, accounts, encryption_name};
use super::steps::{StepStart, StepTimer};
use super::store_lock::StoreLock;
use super::timed_disk::{DiskTimes, TimedDisk};
use super::{Counts, Handle, ShardCall};
use crate::server::ServerServices;
use cluster::recover_store;
use cluster::shard::{ServerShard, SharedState, Work};
use cluster_raft::storage::StoredLogs;
use cluster_raft::types::PeerId;
use eventloop::{Egress, HOLD_UNTIL_BYTES, Waits};
use jetstream::shard::{Host, Settings, Shard, Target, Trace};
use jetstream_api::level::API_LEVEL;
use jetstream_api::message::Incoming;
use jetstream_disk::{JournaledDisk, SharedDisk};
use jetstream_store::RandomSource;
use jetstream_store::keys::Secrets;
use jetstream_util::cpu_yield::paced;
use jetstream_util::time::{self, Now};
use nats_base::process::banner;
use nats_base::process::scheduling::in_background;
use nats_core::delivery::Kind;
use nats_core::internal::{Client, Inbox, Publisher, ReceivedMessage, Turn, spawn_owner};
use nats_core::message_trace::Tracer;
use nats_core::server::ServerCore;
use parking_lot::{Mutex, MutexGuard};
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak, mpsc};
use std::thread::Scope;
use std::time::{Duration, Instant};

/// The time that a pass spends on each of three kinds of work: priority messages, other messages
/// and deliveries. Timers get half of this time. Finishing a job and committing get a quarter of
/// this time.
const SLICE: Duration = Duration::from_millis(2);
/// How long queries wait for the end of a round. One account's flood must not make probes fail.
const MAX_QUESTION_WAIT: Duration = Duration::from_millis(500);
/// How often a clustered server looks for shards that hang on a stalled disk, and how long it waits
/// for the lock of each.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);
const HUNG_AFTER: Duration = Duration::from_millis(200);
/// The fixed cost of dispatching a message, in addition to its size.
const COST_OF_MESSAGE: usize = 256;
/// The maximum time that deliveries wait for one slow client.
const HOLD: Duration = Duration::from_millis(10);
/// How often slow clients are checked during that time.
const HOLD_CHECK: Duration = Duration::from_millis(1);
/// How long a shard that stops goes on sending deferred messages.
const MAX_DRAIN: Duration = Duration::from_secs(1);
/// The maximum number of worker threads of one shard. All threads but one can wait for the disk at
/// the same time, and syncs of different streams share the journal's commit. A shard starts with
/// one thread, and gets another whenever its last free thread takes a job. The engine runs at most
/// nine jobs at once, not counting syncs and short jobs.
const THREADS: usize = 12;
/// The number of a shard's worker threads that never exit: one serves while the other syncs.
const KEPT_THREADS: usize = 2;
/// Additional threads exit after being idle for this long, which frees their stacks and allocator
/// caches.
const MAX_IDLE: Duration = Duration::from_secs(5);

/// The operating system's random number generator.
pub(super) struct SystemRandom;

impl RandomSource for SystemRandom {
    fn fill(&mut self, buffer: &mut [u8]) {
        // Startup has verified that randomness is available. Without it, erasing would overwrite
        // data with the same data, and nonces would repeat, so stopping is safer.
        if let Err(error) = getrandom::fill(buffer) {
            panic!("no randomness from the system: {error}");
        }
    }
}

/// Runs `call` for each number below `count`, on the calling thread and on up to `idle` additional
/// threads. Nested calls share these additional threads. The threads spend more time waiting for
/// the disk than computing.
fn parallel_for(idle: &AtomicUsize, count: usize, call: &(dyn Fn(usize) + Sync)) {
    let next = AtomicUsize::new(0);
    std::thread::scope(|scope| take_part(scope, idle, &next, count, call));
}

fn take_part<'scope>(
    scope: &'scope Scope<'scope, '_>,
    idle: &'scope AtomicUsize,
    next: &'scope AtomicUsize,
    count: usize,
    call: &'scope (dyn Fn(usize) + Sync),
) {
    while let number = next.fetch_add(1, Ordering::Relaxed)
        && number < count
    {
        let one_less = |idle: usize| idle.checked_sub(1);
        if number + 1 < count
            && idle.try_update(Ordering::Relaxed, Ordering::Relaxed, one_less).is_ok()
        {
            let help = move || {
                take_part(scope, idle, next, count, call);
                idle.fetch_add(1, Ordering::Relaxed);
            };
            // If a thread cannot be spawned, the other threads do its share.
            if std::thread::Builder::new().spawn_scoped(scope, help).is_err() {
                idle.fetch_add(1, Ordering::Relaxed);
            }
        }
        call(number);
    }
}

/// The state shared by the threads of one shard.
struct WorkerPool {
    worker: Mutex<Worker>,
    inbox: Arc<Inbox>,
    /// The number of threads that have finished a job and are waiting for the engine to report the
    /// result.
    returning: AtomicUsize,
}

/// A shard's engine, and the state of the threads that drive it.
struct Worker {
    engine: ServerShard,
    clock: Clock,
    subscriptions: Subscriptions,
    publisher: Publisher,
    handle: Arc<Handle>,
    /// The number of the shard.
    shard: usize,
    /// The backlog of traffic between servers. All other messages are in `backlog`.
    priority: Backlog,
    backlog: Backlog,
    /// Queries that arrived with the backlog's current round, and are answered after that round.
    questions: Vec<ShardCall>,
    round_began: Instant,
    /// The inbox was not read because the engine was congested.
    is_deferring: bool,
    /// The number of rounds of the memory budget at the last call of [`Worker::release_pages`].
    memory_round: u64,
    slow: Vec<(Arc<Egress>, Instant)>,
    changed: Vec<(u64, bool)>,
    /// Threads that have not ended.
    threads: usize,
    /// The current number of worker threads, not counting the timer thread.
    turn_takers: usize,
    /// Threads that are running a job.
    in_jobs: usize,
    /// The time at which the timer thread will be woken.
    armed: Option<time::Instant>,
    /// The traces that the engine has completed.
    traces: (mpsc::Sender<Box<Tracer>>, mpsc::Receiver<Box<Tracer>>),
    /// When the report of the meta group was last published, and its fingerprint then.
    meta_published: Option<(Instant, MetaFingerprint)>,
}

/// See [`ServerShard::meta_fingerprint`].
type MetaFingerprint = (Option<PeerId>, bool, usize);

/// How often the report of the meta group is refreshed while its leader and the number of groups
/// stay the same.
const META_REPORT_INTERVAL: Duration = Duration::from_millis(200);

/// Recovers everything that is stored, then starts the threads.
pub(super) fn start(
    server: &Arc<ServerServices>,
    settings: Settings,
    lock: Option<StoreLock>,
) -> Result<Arc<Handle>, StartError> {
    let began = Instant::now();
    log_notice!(server.core().log, "Starting JetStream");
    log_banner(server, &settings);
    nats_base::process::allocator::give_way();

    let secrets: Secrets = Arc::new(|| Box::new(SystemRandom));
    let seed = server.core().random_below(u64::MAX);
    let times = Arc::new(DiskTimes::new());
    let store_dir = settings.store_dir.clone();
    let mut disk: SharedDisk = Arc::new(TimedDisk::new(&times, settings.guarantees.commit));
    let ignores_case = jetstream_disk::ignores_case(&*disk, &store_dir)
        .map_err(|error| StartError(format!("could not read storage directory - {error}")))?;
    if ignores_case {
        disk = Arc::new(jetstream_disk::ExactNamesDisk::new(disk, store_dir.clone()));
    }
    let disk = Arc::new(jetstream_remote::DeletionDisk::new(disk, store_dir.clone()));
    let disk: SharedDisk = Arc::new(JournaledDisk::new(disk, store_dir.clone()));
    let logs = StoredLogs {
        disk: disk.clone(),
        store_dir,
        keys: settings.keys.clone(),
        secrets: secrets.clone(),
    };
    let recovered = recover_store(&logs)
        .map_err(|error| StartError(format!("could not recover storage directory - {error}")))?;
    if let Some(journal) = disk.journal() {
        let mut secret = [0; 8];
        secrets().fill(&mut secret);
        journal.set_secret(u64::from_le_bytes(secret));
        journal.open();
    }
    if settings.guarantees.commit.interval().is_some() && disk.cache_id(&logs.store_dir).is_none() {
        log_notice!(
            server.core().log,
            "A crash of this server will count as a power loss: telling them apart needs ext4 or \
             XFS, /sys and /proc/sys"
        );
    }

    let clustered = settings.clustered.is_some();
    let engines =
        Shard::shards(settings::shards(&server.core().options()), &settings, &disk, &secrets, seed);
    let router = ApiRouter::new(engines.len(), clustered);
    let inboxes = router.inboxes();
    let (Some(first), Some(first_inbox)) = (engines.first(), inboxes.first()) else {
        return Err(StartError("JetStream needs a shard".to_owned()));
    };
    let handle = Arc::new(Handle::new(settings, first.usage().clone(), inboxes, times, lock));

    let system = server.core().system_account();
    let system =
        system.map(|account| Client::new(server.core(), Kind::System, account, first_inbox));
    let idle = Arc::new(AtomicUsize::new(THREADS - 1));
    let clock = Clock::start();
    let worker = |(mut engine, inbox): (Shard, &Arc<Inbox>)| {
        let idle = idle.clone();
        engine.set_parallel_for(Arc::new(move |count, call| parallel_for(&idle, count, call)));
        Worker {
            shard: engine.shard().index,
            engine: ServerShard::alone(engine),
            clock: clock.clone(),
            subscriptions: Subscriptions::new(
                server.core(),
                &router,
                inbox,
                system.clone(),
                clustered,
                handle.disk_times.clone(),
            ),
            publisher: Publisher::new(server.core().clone()),
            handle: handle.clone(),
            priority: Backlog::new(inbox.priority().clone()),
            backlog: Backlog::fair(inbox.clone(), server.core().clone()),
            questions: Vec::new(),
            round_began: Instant::now(),
            is_deferring: false,
            memory_round: 0,
            slow: Vec::new(),
            changed: Vec::new(),
            threads: 0,
            turn_takers: 0,
            in_jobs: 0,
            armed: None,
            traces: mpsc::channel(),
            meta_published: None,
        }
    };
    let mut workers: Vec<Worker> = engines.into_iter().zip(inboxes).map(worker).collect();

    if let Some(first) = workers.first_mut() {
        first.drive(|_, _, out| recovered.iter().for_each(|(level, text)| out.log(*level, text)));
    }
    recover(server, &mut workers).map_err(StartError)?;

    if let Some(remote) = &handle.settings.remote {
        remote.start().map_err(|error| StartError(format!("remote_storage: {error}")))?;
    }

    let mut shards = Vec::new();
    for (worker, inbox) in workers.into_iter().zip(inboxes) {
        let interests = worker.subscriptions.held.clone();
        let pool = Arc::new(WorkerPool {
            worker: Mutex::new(worker),
            inbox: inbox.clone(),
            returning: AtomicUsize::new(0),
        });
        pool.start().map_err(|error| StartError(error.to_string()))?;
        shards.push((Arc::downgrade(&pool), interests));
    }

    if clustered {
        let core = server.core().clone();
        let times = handle.disk_times.clone();
        let timer = Inbox::new();
        spawn_owner(server.core(), "jetstream-watch", timer.clone(), move || {
            watch(&shards, &times, &timer, &core)
        })
        .map_err(|error| StartError(error.to_string()))?;
    }

    let opener = handle.clone();
    let commands = handle.account_commands.inbox().clone();
    spawn_owner(server.core(), "jetstream-open", commands, move || opener.change_accounts())
        .map_err(|error| StartError(error.to_string()))?;

    log_notice!(
        server.core().log,
        "Took {} to start JetStream",
        parser::compat::duration::GoDuration(began.elapsed())
    );
    Ok(handle)
}

/// The thread `jetstream-watch`. It suspends the subscriptions of shards while they hang on the
/// disk, and runs until the shards have ended.
fn watch(
    shards: &[(Weak<WorkerPool>, Arc<ShardInterests>)],
    disk: &DiskTimes,
    timer: &Inbox,
    server: &ServerCore,
) {
    timer.set_deadline(Instant::now() + WATCH_INTERVAL);
    while timer.wait_for_deadline() {
        for (pool, interests) in shards {
            let Some(pool) = pool.upgrade() else { return };
            if disk.is_stalled(Instant::now()) && pool.worker.try_lock_for(HUNG_AFTER).is_none() {
                interests.suspend();
            } else if let Err(error) = interests.resume() {
                log_error!(server.log, "JetStream could not subscribe again: {error}");
            }
        }
        timer.set_deadline(Instant::now() + WATCH_INTERVAL);
    }
}

/// Recovers the stored data, account by account.
fn recover(server: &ServerServices, workers: &mut [Worker]) -> Result<(), String> {
    if let Some(first) = workers.first_mut() {
        first.drive(|engine, _, out| engine.engine().files().remove_hidden(out));
    }

    for account in accounts(server.core(), &server.core().options()) {
        if let Some(first) = workers.first_mut() {
            let admitted = first
                .drive(|engine, time, out| engine.engine_mut().admit_account(&account, time, out));
            admitted.map_err(|error| error.to_string())?;
        }
        for worker in &mut *workers {
            worker.drive(|engine, time, out| {
                engine.engine_mut().apply_account(account.clone(), true, time, out)
            });
        }
    }

    if let Some(first) = workers.first_mut() {
        first.drive(|engine, _, out| engine.engine().report_previous_keys(out));
    }

    if let Some(settings) = settings::of_cluster(server.core(), &server.core().options()) {
        let shared = SharedState::new(workers.len());
        for worker in &mut *workers {
            let settings = settings.clone();
            let shared = shared.clone();
            let seed = server.core().random_below(u64::MAX);
            worker.drive(|engine, time, out| {
                let joined = engine.join_cluster(settings, shared, seed, time, out);
                joined.map_err(|error| error.to_string())
            })?;
        }
    }

    for worker in workers {
        worker.drive(|engine, time, out| engine.commit(time, out));
        worker.publisher.hand_over();
        worker.publish_counts();
    }
    Ok(())
}

fn log_banner(server: &ServerServices, settings: &Settings) {
    let dir = settings.store_dir.display().to_string();
    let options = server.core().options();
    let tpm = &options.jetstream.tpm;
    let facts = banner::JetStreamFacts {
        no_art: false,
        strict: settings.strict,
        max_memory: settings.max_memory,
        max_store: settings.max_store,
        store_dir: &dir,
        domain: settings.domain.as_deref(),
        encryption: encryption_name(settings),
        tpm: tpm.is_enabled().then(|| (tpm.keys_file.as_str(), tpm.effective_pcr())),
        api_level: API_LEVEL,
        sync_interval: settings.guarantees.commit.interval(),
    };
    server.core().log.lines(banner::jetstream(&facts));
}

impl WorkerPool {
    /// Starts the timer thread and the first worker thread.
    fn start(self: &Arc<WorkerPool>) -> io::Result<()> {
        let mut worker = self.worker.lock();
        worker.publisher.server().lifetime.add_inbox(self.inbox.clone());
        let pool = self.clone();
        worker.spawn(move || pool.keep_time())?;
        self.add_turn_taker(&mut worker)?;
        // Run the work that recovery has left pending.
        self.inbox.wake();
        Ok(())
    }

    fn add_turn_taker(self: &Arc<WorkerPool>, worker: &mut Worker) -> io::Result<()> {
        let pool = self.clone();
        let max_idle = (worker.turn_takers >= KEPT_THREADS).then_some(MAX_IDLE);
        worker.spawn(move || pool.take_turns(max_idle))?;
        worker.turn_takers += 1;
        Ok(())
    }

    /// Runs a worker thread, which serves the shard and runs its jobs.
    fn take_turns(self: &Arc<WorkerPool>, max_idle: Option<Duration>) {
        let mut waits = Waits::default();
        loop {
            match self.inbox.wait_for_turn(&mut waits, max_idle) {
                Turn::Taken => self.turn(self.worker.lock()),
                Turn::Idle => {
                    let mut worker = self.worker.lock();
                    let is_another_free = worker.turn_takers > worker.in_jobs + 1;
                    if is_another_free && !self.inbox.is_closed() {
                        worker.turn_takers -= 1;
                        break;
                    }
                }
                Turn::Closed => break,
            }
        }
        self.end();
    }

    /// Runs the timer thread. This thread leaves jobs to the other threads, so that timers are
    /// never late.
    fn keep_time(&self) {
        while self.inbox.wait_for_deadline() {
            let mut worker = self.worker.lock();
            worker.armed = None;
            let mut more = loop {
                let locked = worker.steps().start();
                let more = worker.pass(&self.inbox, locked);
                if !more || worker.can_run_job() {
                    break more;
                }
                MutexGuard::bump(&mut worker);
            };

            more |= worker.can_run_job();
            drop(worker);
            self.inbox.end_turn(more);
        }
        self.end();
    }

    fn turn<'a>(self: &'a Arc<WorkerPool>, mut worker: MutexGuard<'a, Worker>) {
        let mut locked = worker.steps().start();
        loop {
            let more = worker.pass(&self.inbox, locked);
            if worker.can_run_job()
                && !self.has_next_pass()
                && let Some(mut job) = worker.next_job()
            {
                worker.in_jobs += 1;
                if worker.in_jobs == worker.turn_takers {
                    // If no thread can be spawned, the shard is served when a job finishes.
                    let _ = self.add_turn_taker(&mut worker);
                }
                let more = more || worker.can_run_job();
                drop(worker);
                self.inbox.end_turn(more);

                if job.computes() {
                    in_background(|| paced(|| job.run()));
                } else {
                    job.run();
                }

                self.returning.fetch_add(1, Ordering::Relaxed);
                worker = self.worker.lock();
                self.returning.fetch_sub(1, Ordering::Relaxed);
                locked = worker.steps().start();
                worker.in_jobs -= 1;
                worker.report_slow_syncs();
                worker.drive(|engine, time, out| {
                    out.turn_ends = Some(locked.wall + SLICE / 4);
                    engine.finish(job, time, out);
                });
                if self.has_next_pass() {
                    worker.steps().stop(locked);
                    return;
                }
            } else if more || !self.inbox.leave() {
                // Before the next pass, yield the lock to waiting threads. A thread that has just
                // finished a disk job has acknowledgements to send.
                MutexGuard::bump(&mut worker);
                locked = worker.steps().start();
            } else {
                return;
            }
        }
    }

    /// Whether another thread is about to report a job. Jobs that share a sync end together, and
    /// the last of their threads makes a single pass for all of them, which causes only one write
    /// to each peer and one follow-up job.
    fn has_next_pass(&self) -> bool {
        self.returning.load(Ordering::Relaxed) > 0
    }

    /// Records a thread's exit. The last thread to exit stops the engine, because no job is running
    /// then.
    fn end(&self) {
        let mut worker = self.worker.lock();
        worker.threads -= 1;
        if worker.threads == 0 {
            worker.drive(|engine, time, out| {
                engine.commit(time, out);
                engine.stop(time, out);
                let until = Instant::now() + MAX_DRAIN;
                while out.subscriptions.budget.has_deferred() && Instant::now() < until {
                    out.subscriptions.budget.end_pass(out.publisher);
                }
            });
            worker.publisher.hand_over();
            worker.sum_up_warnings(None);
            worker.handle.record_end();
        }
    }
}

impl Worker {
    /// Calls the engine.
    fn drive<T>(&mut self, call: impl FnOnce(&mut ServerShard, Now, &mut Driver<'_>) -> T) -> T {
        let Worker { engine, clock, subscriptions, publisher, .. } = self;
        let time = clock.notify(engine);
        let result = call(engine, time, &mut Driver::new(subscriptions, publisher));
        engine.debug_check();
        result
    }

    /// Starts a thread of this shard; shutdown waits for it.
    fn spawn(&mut self, run: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let name = format!("jetstream-{}.{}", self.shard, self.threads);
        self.publisher.server().lifetime.spawn(&name, run)?;
        self.threads += 1;
        Ok(())
    }

    fn steps(&self) -> &StepTimer {
        &self.handle.shards[self.shard].steps
    }

    fn report_slow_syncs(&self) {
        if let Some(mean) = self.handle.slow_syncs.check(self.handle.disk_times.syncs()) {
            log_notice!(
                self.publisher.server().log,
                "A sync of the store's disk takes {} ms on average, and a publish that is acknowledged \
                 durably waits for one. Publish asynchronously or use a faster disk; \
                 `sync_interval: \"2m\"`, for the server or as a stream's metadata, acknowledges sooner \
                 and syncs later",
                mean.as_millis()
            );
        }
    }

    /// Logs the number of suppressed warnings if a summary is due at `now`. At shutdown, `now` is
    /// `None` and the summary is always logged.
    fn sum_up_warnings(&mut self, now: Option<Instant>) {
        let warnings = &mut self.subscriptions.warnings;
        if warnings.deadline().is_some_and(|due| now.is_none_or(|now| due <= now)) {
            let log = &self.publisher.server().log;
            warnings.take_summaries().for_each(|text| log_warn!(log, "{text}"));
        }
    }

    fn next_job(&mut self) -> Option<Work> {
        let time = self.clock.notify(&mut self.engine);
        self.engine.next_job(time)
    }

    /// Whether a job is waiting and the calling thread may run it: another thread must be left to
    /// serve the shard.
    fn can_run_job(&self) -> bool {
        self.engine.has_jobs() && self.in_jobs + 1 < THREADS
    }

    /// Dispatches a bounded part of the input, and performs a bounded part of the resulting work.
    /// Returns whether more work is ready to run. `locked` is the time when the shard was locked.
    fn pass(&mut self, inbox: &Arc<Inbox>, locked: StepStart) -> bool {
        if self.backlog.is_round_over() {
            self.round_began = locked.wall;
        }
        let time = self.dispatch(inbox);

        inbox.take_changed(&mut self.changed);
        let Worker { engine, subscriptions, publisher, changed, .. } = self;
        let mut out = Driver::new(subscriptions, publisher);
        for (tag, active) in changed.drain(..) {
            engine.engine_mut().interest_changed(watcher_of(tag), active, time, &mut out);
        }

        // A stopping shard receives nothing from its peers. Its timers would start elections, and
        // keep it busy forever.
        let is_due = |engine: &ServerShard| {
            !inbox.is_closed()
                && engine.next_deadline().is_some_and(|deadline| deadline <= time.steady)
        };
        if is_due(engine) {
            out.turn_ends = Some(Instant::now() + SLICE / 2);
            engine.tick(time, &mut out);
        }

        out.turn_ends = Some(Instant::now() + SLICE / 4);
        engine.start_commit(time, &mut out);
        // Send the commands before the hand-over, which may forward requests that depend on them.
        self.send_commands();
        self.release_pages();

        if self.may_deliver() {
            let Worker { engine, subscriptions, publisher, .. } = self;
            let turn_ends = Some(Instant::now() + SLICE);
            engine.work(time, &mut Driver { subscriptions, publisher, turn_ends });
            self.publisher.hand_over();
            let since = Instant::now();
            let heavy = self.publisher.take_heavy();
            self.slow.extend(heavy.into_iter().map(|egress| (egress, since)));
        }

        let is_long_round = locked.wall >= self.round_began + MAX_QUESTION_WAIT;
        if is_long_round {
            self.questions.extend(self.handle.shards[self.shard].questions.take());
        }
        if self.backlog.is_round_over() || is_long_round {
            let Worker { engine, subscriptions, publisher, questions, .. } = self;
            for question in questions.drain(..) {
                question(&mut *engine, time, &mut Driver::new(subscriptions, publisher));
            }
        }

        for tracer in self.traces.1.try_iter() {
            self.subscriptions.budget.send_trace(&mut self.publisher, tracer);
        }
        self.subscriptions.budget.end_pass(&mut self.publisher);
        self.sum_up_warnings(Some(locked.wall));
        self.engine.debug_check();
        self.publish_counts();
        self.publisher.hand_over();
        self.send_shard_messages();
        self.send_commands();

        // Check for queries again, because draining the inbox may have consumed the wake-up of a
        // query that arrived just before.
        let is_requested = !self.handle.shards[self.shard].questions.is_empty();
        let has_subscriptions_to_end = self.subscriptions.end_some();
        let delivers = self.engine.has_work() && self.slow.is_empty();
        let has_messages = !self.backlog.is_round_over()
            || (!self.backlog.is_empty() && !self.is_deferring)
            || !self.priority.is_empty()
            || inbox.priority().pending_bytes() > 0
            || (self.is_deferring && !self.engine.engine().is_congested());
        self.steps().stop(locked);

        if is_requested
            || has_subscriptions_to_end
            || delivers
            || (self.subscriptions.budget.has_deferred() && !inbox.is_closed())
            || is_due(&self.engine)
            || has_messages
            || self.engine.engine().has_uncommitted()
        {
            return true;
        }

        self.set_clock(inbox);
        false
    }

    /// Returns unused pages to the operating system after a round of the memory budget, so that the
    /// allocator does not keep the memory that the round has freed.
    fn release_pages(&mut self) {
        /// Below this amount, unused pages are kept: they are reused soon, and faulting them in
        /// again costs time.
        const MIN_UNUSED_BYTES: u64 = 16 << 20;
        let budget = &self.engine.engine().settings().memory_budget;
        let round = budget.rounds();
        if std::mem::replace(&mut self.memory_round, round) != round {
            let max_bytes = (budget.limit() / 2).max(MIN_UNUSED_BYTES);
            nats_base::process::allocator::release_unused(max_bytes);
        }
    }

    /// Passes messages to the engine: first traffic between servers for one time slice, then other
    /// messages for one time slice. Returns the engine's time.
    fn dispatch(&mut self, inbox: &Arc<Inbox>) -> Now {
        let is_new_round = self.backlog.is_round_over();
        if is_new_round {
            // Take the queries before the inbox, so that a reply reflects every message that was
            // handed over before the query.
            self.questions = self.handle.shards[self.shard].questions.take();
        }

        self.is_deferring = self.engine.engine().is_congested();
        if self.is_deferring {
            inbox.defer();
        } else {
            self.backlog.refill();
        }
        // Check the priority inbox after the main inbox. Reading the main inbox consumes the
        // wake-up for both, so the other order could miss a priority message.
        if self.priority.is_empty() && inbox.priority().pending_bytes() > 0 {
            self.priority.refill();
        }

        let time = self.clock.notify(&mut self.engine);
        let Worker {
            engine,
            subscriptions,
            publisher,
            traces: (traces, _),
            priority,
            backlog,
            handle,
            shard,
            ..
        } = self;
        if is_new_round {
            engine.engine_mut().set_backlog(Some(time.steady));
        }

        let mut out = Driver::new(subscriptions, publisher);
        // Commands are taken after the messages and executed before them: an interest stream must
        // know of a new consumer before it gets that consumer's first message.
        for command in handle.shards[*shard].commands.take() {
            engine.carry_out(command, time, &mut out);
        }

        // Do not throttle if other accounts, or a shutdown, would have to wait for the throttled
        // account.
        let may_throttle =
            out.subscriptions.budget.has_deferred() && !backlog.has_barrier() && !inbox.is_closed();
        for (messages, throttles) in [(priority, false), (&mut *backlog, may_throttle)] {
            if messages.is_round_over() {
                continue;
            }
            let end = Instant::now() + SLICE;
            out.turn_ends = Some(end);
            let dispatch = |message: ReceivedMessage<'_>| {
                let mut cost = 0;
                if throttles
                    && let Some(account) = message.account()
                    && out.subscriptions.budget.throttle(out.publisher, account)
                {
                    cost = COST_BETWEEN_CHECKS;
                    // Throttling can make the round long, so restart the engine's backlog.
                    // Otherwise all requests that other accounts send during the round would count
                    // together against the queue limits.
                    engine.engine_mut().set_backlog(Some(time.steady));
                }
                cost + receive(engine, message, traces, time, &mut out)
            };
            messages.serve(|| Instant::now() >= end, dispatch);
        }

        if backlog.is_round_over() {
            engine.engine_mut().set_backlog(None);
        }
        time
    }

    /// Delivers the engine's messages for other shards.
    fn send_shard_messages(&mut self) {
        for (to, message) in self.engine.engine_mut().take_shard_messages() {
            let question: ShardCall = Box::new(move |engine, now, out| {
                engine.engine_mut().shard_message(message, now, out)
            });
            // A shard that has ended needs no message: the server is stopping.
            let _ = self.handle.shards[to].questions.send(question);
        }
    }

    fn send_commands(&mut self) {
        for (to, command) in self.engine.take_commands() {
            // A shard that has ended needs no command: the server is stopping.
            let _ = self.handle.shards[to].commands.send(command);
        }
    }

    /// Arms the timer for the engine's next deadline, or for the next check of slow clients.
    fn set_clock(&mut self, inbox: &Inbox) {
        let now = clock::steady;
        let look = (!self.slow.is_empty()).then(|| now().saturating_add(HOLD_CHECK));
        let summary = self
            .subscriptions
            .warnings
            .deadline()
            .map(|at| now().saturating_add(at.saturating_duration_since(Instant::now())));
        let Some(due) = [self.engine.next_deadline(), look, summary].into_iter().flatten().min()
        else {
            return;
        };
        if self.armed.is_none_or(|armed| due < armed) {
            self.armed = Some(due);
            inbox.set_deadline(Instant::now() + due.saturating_since(now()));
        }
    }

    /// Whether the engine has deliveries to make, and no slow client holds them up.
    fn may_deliver(&mut self) -> bool {
        self.slow.retain(|(egress, since)| {
            egress.pending_bytes() > HOLD_UNTIL_BYTES
                && !egress.is_closed()
                && since.elapsed() < HOLD
        });
        self.slow.is_empty() && self.engine.has_work()
    }

    /// Publishes the meta group's report for `/varz` and `STATSZ`, which must not wait for the
    /// engine.
    fn publish_meta(&mut self) {
        let Some(fingerprint) = self.engine.meta_fingerprint() else { return };
        let is_fresh = |(at, published): (Instant, _)| {
            published == fingerprint && at.elapsed() < META_REPORT_INTERVAL
        };
        if !self.meta_published.is_some_and(is_fresh) {
            self.meta_published = Some((Instant::now(), fingerprint));
            let time = self.clock.notify(&mut self.engine);
            *self.handle.meta.lock() = self.engine.meta_report(time);
            let is_needed = self.engine.needs_own_meta_group();
            self.handle.needs_own_meta_group.store(is_needed, Ordering::Relaxed);
        }
    }

    fn publish_counts(&mut self) {
        self.publish_meta();
        if let Some(accounts) = self.engine.engine_mut().changed_accounts() {
            self.handle.publish_accounts(self.shard, accounts);
        }

        let Counts { api_total, api_errors } = &self.handle.shards[self.shard].counts;
        let (total, errors) = self.engine.engine().accounts().api_counts();
        api_total.store(total, Ordering::Relaxed);
        api_errors.store(errors, Ordering::Relaxed);
        let needs_restart = &self.handle.shards[self.shard].needs_restart;
        needs_restart.store(self.engine.needs_restart(), Ordering::Relaxed);

        if self.handle.is_enabled()
            && let Some(error) = self.engine.disabled_reason()
            && self.handle.disable(error)
        {
            let server = self.publisher.server();
            log_error!(server.log, "JetStream is shut down: {error}");
            server.change_info(|info| info.jetstream = false);
        }
    }
}

/// Hands one message to the engine. Returns its cost for [`Backlog::serve`].
fn receive(
    engine: &mut ServerShard,
    message: ReceivedMessage<'_>,
    traces: &mpsc::Sender<Box<Tracer>>,
    time: Now,
    out: &mut Driver<'_>,
) -> usize {
    let (Some(target), Some(account)) =
        (out.subscriptions.target(message.tag()), message.account())
    else {
        return COST_OF_MESSAGE;
    };

    let incoming = Incoming {
        subject: message.subject_bytes(),
        reply: message.reply_bytes(),
        header: message.header_bytes(),
        payload: message.body_bytes(),
    };
    // A direct get with wildcards may use up the budget of a whole turn. A backslash counts as a
    // wildcard, because JSON may escape the wildcard characters.
    let has_wildcard = |text: &[u8]| memchr::memchr3(b'*', b'>', b'\\', text).is_some();
    let cost = match target {
        // One such message can create files or apply many RAFT entries, so it has the cost that
        // makes the backlog check the clock.
        Target::Api | Target::Forwarded | Target::Group(_) | Target::Cluster => COST_BETWEEN_CHECKS,
        Target::DirectGet(_) if has_wildcard(&incoming.payload) => COST_BETWEEN_CHECKS,
        Target::DirectGetLast(_) if has_wildcard(&incoming.subject) => COST_BETWEEN_CHECKS,
        _ => COST_OF_MESSAGE + incoming.subject.len() + incoming.header.len() + message.body.len(),
    };

    if let Some(storage) = message.trace {
        let (storage, traces) = (storage.clone(), traces.clone());
        let trace = Trace::new(storage.only(), move |stream, traced| {
            // A shard that has ended sends no traces: the server is stopping.
            if let Some(tracer) = storage.notify(stream, traced) {
                let _ = traces.send(tracer);
            }
        });
        engine.received_traced(target, incoming, trace, time, out);
    } else {
        engine.received(target, &account.name, incoming, &Sender(message), time, out);
    }
    cost
}
