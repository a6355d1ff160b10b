//! The threads that drive the shards.
//!
//! Each shard is an engine with its own inbox, lock, subscriptions and threads. A thread serves one shard and never
//! takes the lock of another: what shards tell each other goes through their mail.
//!
//! A shard's engine goes from hand to hand: a few threads own it together, one at a time, and none of them
//! keeps it while it waits for the disk. A turn takes everything that has come, hands it to the
//! engine, starts the commits, delivers, hands over; then the thread puts the engine down and runs
//! one of the jobs the engine has for the disk (a sync, mostly), takes it up again and tells of the
//! end. What arrives meanwhile is another thread's turn. So a publish that is alone costs no change of
//! threads between its arrival and its acknowledgement, a slow sync delays nobody but those who wait
//! for it, and what is published while a sync runs shares the next one.
//!
//! Invariants: batches are taken, and what the engine says is handed over, only by the thread that
//! holds the engine, so everything keeps its order; one thread at least is never in a job; the thread
//! that looks after the time never is.
//!
//! While a client that is sent messages takes them too slowly, no more are read from the stores for a
//! moment: they would only move from the disk into memory.

use super::driver::{Driver, Subscriptions};
use super::measured::MeasuredDisk;
use super::requester::Sender;
use super::routing::ApiRouter;
use super::settings::{self, StartError, accounts, encryption_name};
use super::store_lock::StoreLock;
use super::{Counts, Handle, Question};
use crate::base::histogram::FIRST_NANOS;
use crate::base::histogram::Histogram;
use crate::base::process::banner;
use crate::core::delivery::Kind;
use crate::core::internal::{Batch, Client, Inbox, Publisher};
use crate::core::message_trace::{self, Tracer};
use crate::services::server::ServerServices;
use cluster::raft::types::PeerId;
use cluster::server::{Member, Work};
use eventloop::{Egress, HOLD_UNTIL_BYTES};
use jetstream::api_level::API_LEVEL;
use jetstream::clock::WallClock;
use jetstream::disk::SharedDisk;
use jetstream::server::{Commit, Incoming, JetStream, Secrets, Settings};
use jetstream::store::RandomSource;
use jetstream::time::Timestamp;
use parking_lot::{Mutex, MutexGuard};
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::Scope;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Longest that deliveries wait for one slow client.
const HOLD: Duration = Duration::from_millis(10);
/// How often slow clients are looked at meanwhile.
const HOLD_CHECK: Duration = Duration::from_millis(1);
/// Most threads that take turns at one shard. All but one can wait for the disk at the same time: syncs of
/// different streams share the journal's commit. A shard starts with one, and gets another whenever its last free
/// thread takes a job.
const THREADS: usize = 10;

/// Randomness of the system.
struct SystemRandom;

impl RandomSource for SystemRandom {
    fn fill(&mut self, buffer: &mut [u8]) {
        // The start has shown that there is some; without it, what is erased is overwritten with
        // what was there, and nonces would repeat: better to stop.
        if let Err(error) = getrandom::fill(buffer) {
            panic!("no randomness from the system: {error}");
        }
    }
}

fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp::from_nanos(i64::try_from(since.as_nanos()).unwrap_or(i64::MAX))
}

/// Notices when the wall clock is set.
struct Clock {
    started: Instant,
    wall: WallClock,
}

impl Clock {
    fn start() -> Clock {
        Clock { started: Instant::now(), wall: WallClock::new(now(), Duration::ZERO) }
    }

    /// The time for the engine, which hears of it first if the clock was set.
    fn tell(&mut self, engine: &mut Member) -> Timestamp {
        let now = now();
        if let Some(step) = self.wall.look(now, self.started.elapsed()) {
            engine.clock_stepped(step);
        }
        now
    }
}

/// Does independent work at the start with several threads, which wait for the disk more than they
/// compute. Work that is part of such work has those that are idle.
fn spread(idle: &AtomicUsize, count: usize, call: &(dyn Fn(usize) + Sync)) {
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
            && idle.fetch_update(Ordering::Relaxed, Ordering::Relaxed, one_less).is_ok()
        {
            let help = move || {
                take_part(scope, idle, next, count, call);
                idle.fetch_add(1, Ordering::Relaxed);
            };
            // Where the system gives no thread, the others do its part.
            if std::thread::Builder::new().spawn_scoped(scope, help).is_err() {
                idle.fetch_add(1, Ordering::Relaxed);
            }
        }
        call(number);
    }
}

/// What the threads of one shard own together.
struct Crew {
    worker: Mutex<Worker>,
    inbox: Arc<Inbox>,
}

/// The engine with what it is driven by.
struct Worker {
    engine: Member,
    clock: Clock,
    subscriptions: Subscriptions,
    publisher: Publisher,
    handle: Arc<Handle>,
    /// The number of the shard.
    shard: usize,
    batches: VecDeque<Box<Batch>>,
    slow: Vec<(Arc<Egress>, Instant)>,
    changed: Vec<(u64, bool)>,
    /// Threads that have not ended.
    threads: usize,
    /// Threads that were started to take turns.
    turn_takers: usize,
    /// Those of them that run a job.
    in_jobs: usize,
    /// When the thread that looks after the time is woken.
    armed: Option<Timestamp>,
    /// Traces of messages that were stored in this pass.
    traces: Vec<Tracer>,
    /// When the report of the meta group was last published, and its fingerprint then.
    meta_published: Option<(Instant, MetaFingerprint)>,
}

/// See [`Member::meta_fingerprint`].
type MetaFingerprint = (Option<PeerId>, bool, usize);

/// How often the report of the meta group is renewed while its leader and the number of groups stay the same.
const META_REPORT_INTERVAL: Duration = Duration::from_millis(200);

/// Starts the threads when everything stored is back.
pub(super) fn start(
    server: &Arc<ServerServices>,
    settings: Settings,
    lock: Option<StoreLock>,
) -> Result<Arc<Handle>, StartError> {
    let began = Instant::now();
    server.log.noticef(format_args!("Starting JetStream"));
    announce(server, &settings);
    let secrets: Secrets = Arc::new(|| Box::new(SystemRandom));
    let seed = server.random_below(u64::MAX);
    let syncs = Arc::new(Histogram::new(FIRST_NANOS));
    let disk: SharedDisk = Arc::new(MeasuredDisk::new(&syncs));
    let clustered = settings.clustered.is_some();
    let router = ApiRouter::new(settings::shards(&server.options()));
    let inboxes = router.inboxes();
    let engines = JetStream::shards(inboxes.len(), &settings, &disk, &secrets, seed);
    let (Some(first), Some(first_inbox)) = (engines.first(), inboxes.first()) else {
        return Err(StartError("JetStream needs a shard".to_owned()));
    };
    let handle = Arc::new(Handle::new(settings, first.usage().clone(), inboxes, syncs, lock));
    let system = server.system_account();
    let system = system.map(|account| Client::new(server, Kind::System, account, first_inbox));
    let idle = Arc::new(AtomicUsize::new(THREADS - 1));
    let worker = |(mut engine, inbox): (JetStream, &Arc<Inbox>)| {
        let idle = idle.clone();
        engine.set_spread(Arc::new(move |count, call| spread(&idle, count, call)));
        Worker {
            shard: engine.shard().index,
            engine: Member::alone(engine),
            clock: Clock::start(),
            subscriptions: Subscriptions::new(server, &router, inbox, system.clone(), clustered),
            publisher: Publisher::new(server.core().clone()),
            handle: handle.clone(),
            batches: VecDeque::new(),
            slow: Vec::new(),
            changed: Vec::new(),
            threads: 0,
            turn_takers: 0,
            in_jobs: 0,
            armed: None,
            traces: Vec::new(),
            meta_published: None,
        }
    };
    let mut workers: Vec<Worker> = engines.into_iter().zip(inboxes).map(worker).collect();
    recover(server, &mut workers).map_err(StartError)?;
    for (worker, inbox) in workers.into_iter().zip(inboxes) {
        let crew = Arc::new(Crew { worker: Mutex::new(worker), inbox: inbox.clone() });
        crew.start().map_err(|error| StartError(error.to_string()))?;
    }
    server.log.noticef(format_args!(
        "Took {} to start JetStream",
        crate::base::format::GoDuration(began.elapsed())
    ));
    Ok(handle)
}

/// Brings back what is stored, account by account.
fn recover(server: &ServerServices, workers: &mut [Worker]) -> Result<(), String> {
    for account in accounts(server, &server.options()) {
        if let Some(first) = workers.first_mut() {
            let admitted = first.drive(|engine, _, out| engine.admit_account(&account, out));
            admitted.map_err(|error| error.to_string())?;
        }
        for worker in &mut *workers {
            worker
                .drive(|engine, time, out| engine.apply_account(account.clone(), true, time, out));
        }
    }
    if let Some(settings) = settings::of_cluster(server, &server.options())
        && let [only] = workers
    {
        let seed = server.random_below(u64::MAX);
        let joined = only.drive(|engine, time, out| engine.join_cluster(settings, seed, time, out));
        joined.map_err(|error| error.to_string())?;
    }
    for worker in workers {
        worker.drive(|engine, time, out| engine.commit(time, out));
        worker.publisher.hand_over();
        worker.publish_counts();
    }
    Ok(())
}

fn announce(server: &ServerServices, settings: &Settings) {
    let dir = settings.store_dir.display().to_string();
    let facts = banner::JetStreamFacts {
        no_art: false,
        strict: settings.strict,
        max_memory: settings.max_memory,
        max_store: settings.max_store,
        store_dir: &dir,
        domain: settings.domain.as_deref(),
        encryption: encryption_name(settings),
        api_level: API_LEVEL,
        durable: settings.commit == Commit::Durable,
    };
    for (level, line) in banner::jetstream(&facts) {
        server.log.at_level(level, format_args!("{line}"));
    }
}

impl Crew {
    /// Starts the thread that looks after the time, and the first one that takes turns.
    fn start(self: &Arc<Crew>) -> io::Result<()> {
        let mut worker = self.worker.lock();
        worker.publisher.server().lifetime.add_inbox(self.inbox.clone());
        let crew = self.clone();
        worker.spawn(move || crew.keep_time())?;
        self.add_turn_taker(&mut worker)?;
        // What the recovery left to do.
        self.inbox.wake();
        Ok(())
    }

    fn add_turn_taker(self: &Arc<Crew>, worker: &mut Worker) -> io::Result<()> {
        let crew = self.clone();
        worker.spawn(move || crew.take_turns())?;
        worker.turn_takers += 1;
        Ok(())
    }

    /// A thread that serves and syncs.
    fn take_turns(self: &Arc<Crew>) {
        while self.inbox.wait_for_turn() {
            self.turn(self.worker.lock());
        }
        self.end();
    }

    /// The thread that looks after the time. It leaves jobs to the others, so that it is never late.
    fn keep_time(&self) {
        while self.inbox.wait_for_deadline() {
            let mut worker = self.worker.lock();
            worker.armed = None;
            let mut more = worker.pass(&self.inbox);
            while more && !worker.can_run_job() {
                MutexGuard::bump(&mut worker);
                more = worker.pass(&self.inbox);
            }
            more |= worker.can_run_job();
            drop(worker);
            self.inbox.pass_on(more);
        }
        self.end();
    }

    fn turn<'a>(self: &'a Arc<Crew>, mut worker: MutexGuard<'a, Worker>) {
        loop {
            let more = worker.pass(&self.inbox);
            if worker.can_run_job()
                && let Some(mut job) = worker.next_job()
            {
                worker.in_jobs += 1;
                if worker.in_jobs == worker.turn_takers {
                    // Where the system gives no thread, the shard is served when a job has ended.
                    let _ = self.add_turn_taker(&mut worker);
                }
                let more = more || worker.can_run_job();
                drop(worker);
                self.inbox.pass_on(more);
                job.run();
                worker = self.worker.lock();
                worker.in_jobs -= 1;
                worker.drive(|engine, time, out| engine.finish(job, time, out));
            } else if more {
                // Who comes back from the disk has acknowledgements to send.
                MutexGuard::bump(&mut worker);
            } else if worker.engine.is_congested() || self.inbox.leave() {
                // With the inbox full of what cannot be taken, nobody is to be woken for it: who is
                // in a job now goes on.
                return;
            }
        }
    }

    /// The last thread to end stops the engine: no job is under way then.
    fn end(&self) {
        let mut worker = self.worker.lock();
        worker.threads -= 1;
        if worker.threads == 0 {
            worker.drive(|engine, time, out| {
                engine.commit(time, out);
                engine.stop(time, out);
            });
            worker.publisher.hand_over();
            worker.handle.note_end();
        }
    }
}

impl Worker {
    /// Calls the engine.
    fn drive<T>(&mut self, call: impl FnOnce(&mut Member, Timestamp, &mut Driver<'_>) -> T) -> T {
        let Worker { engine, clock, subscriptions, publisher, .. } = self;
        let time = clock.tell(engine);
        call(engine, time, &mut Driver { subscriptions, publisher })
    }

    /// Starts a thread of this shard; shutdown waits for it.
    fn spawn(&mut self, run: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let name = format!("jetstream-{}.{}", self.shard, self.threads);
        self.publisher.server().lifetime.spawn(&name, run)?;
        self.threads += 1;
        Ok(())
    }

    fn next_job(&mut self) -> Option<Work> {
        let time = self.clock.tell(&mut self.engine);
        self.engine.next_job(time)
    }

    /// Whether the calling thread may put the engine down for a job that waits: another one must be
    /// left to take it up.
    fn can_run_job(&self) -> bool {
        self.engine.has_jobs() && self.in_jobs + 1 < THREADS
    }

    /// Hands in everything that has come, and carries out a bounded part of what follows. Whether
    /// there is more to do that need not wait for anything.
    fn pass(&mut self, inbox: &Inbox) -> bool {
        // Before the inbox: an answer then counts every message that was handed over before the question was asked.
        let questions = self.handle.shards[self.shard].questions.take();
        if !self.engine.is_congested() {
            inbox.take(&mut self.batches);
        }
        let time = self.clock.tell(&mut self.engine);
        while let Some(batch) = self.batches.pop_front() {
            self.take(&batch, time);
            inbox.settle(batch);
        }
        inbox.take_changed(&mut self.changed);
        let Worker { engine, subscriptions, publisher, changed, .. } = self;
        let mut out = Driver { subscriptions, publisher };
        for (consumer, active) in changed.drain(..) {
            engine.interest_changed(consumer, active, time, &mut out);
        }
        if engine.next_deadline().is_some_and(|deadline| deadline <= time) {
            engine.tick(time, &mut out);
        }
        engine.start_commit(time, &mut out);
        for tracer in self.traces.drain(..) {
            message_trace::publish(&mut self.publisher, tracer);
        }
        if self.may_deliver() {
            let Worker { engine, subscriptions, publisher, .. } = self;
            engine.work(time, &mut Driver { subscriptions, publisher });
            self.publisher.hand_over();
            let since = Instant::now();
            let heavy = self.publisher.take_heavy();
            self.slow.extend(heavy.into_iter().map(|egress| (egress, since)));
        }
        for question in questions {
            let Worker { engine, subscriptions, publisher, .. } = self;
            question(&mut *engine, time, &mut Driver { subscriptions, publisher });
        }
        self.publish_counts();
        self.publisher.hand_over();
        self.send_shard_messages();
        // Taking the inbox has consumed the wake-up for a question that came just before.
        let is_asked = !self.handle.shards[self.shard].questions.is_empty();
        let ends = self.subscriptions.end_some();
        let delivers = self.engine.has_work() && self.slow.is_empty();
        let is_due = self.engine.next_deadline().is_some_and(|deadline| deadline <= time);
        if is_asked || ends || delivers || is_due || self.engine.has_uncommitted() {
            return true;
        }
        self.set_clock(inbox);
        false
    }

    /// Delivers what the engine has for other shards.
    fn send_shard_messages(&mut self) {
        for (to, message) in self.engine.take_shard_messages() {
            let question: Question =
                Box::new(move |engine, now, out| engine.shard_message(message, now, out));
            // A shard that has ended needs no message: the server is stopping.
            let _ = self.handle.shards[to].questions.send(question);
        }
    }

    fn take(&mut self, batch: &Batch, time: Timestamp) {
        let Worker { engine, subscriptions, publisher, traces, .. } = self;
        for message in batch.iter() {
            let Some(target) = subscriptions.target(message.tag()) else { continue };
            let Some(account) = message.account() else { continue };
            let incoming = Incoming {
                subject: message.subject_bytes(),
                reply: message.reply_bytes(),
                header: message.header_bytes(),
                payload: message.body_bytes(),
            };
            let mut out = Driver { subscriptions, publisher };
            if let Some(storage) = message.trace {
                let only = storage.only();
                let traced = engine.publish_traced(target, incoming, only, time, &mut out);
                let (stream, traced) = traced.unwrap_or_default();
                traces.extend(storage.tell(&stream, &traced).map(|tracer| *tracer));
                continue;
            }
            let sender = Sender(message);
            engine.received(target, &account.name, incoming, &sender, time, &mut out);
        }
    }

    /// Has the clock wake when the engine is due, or slow clients are to be looked at.
    fn set_clock(&mut self, inbox: &Inbox) {
        let look = (!self.slow.is_empty()).then(|| now().saturating_add(HOLD_CHECK));
        let Some(due) = self.engine.next_deadline().into_iter().chain(look).min() else { return };
        if self.armed.is_none_or(|armed| due < armed) {
            self.armed = Some(due);
            inbox.set_deadline(Instant::now() + due.saturating_since(now()));
        }
    }

    /// Whether no client is waited for.
    fn may_deliver(&mut self) -> bool {
        self.slow.retain(|(egress, since)| {
            egress.pending_bytes() > HOLD_UNTIL_BYTES
                && !egress.is_closed()
                && since.elapsed() < HOLD
        });
        self.slow.is_empty() && self.engine.has_work()
    }

    /// Leaves the report of the meta group for `/varz` and `STATSZ`, which must not wait for the engine.
    fn publish_meta(&mut self) {
        let Some(fingerprint) = self.engine.meta_fingerprint() else { return };
        let is_fresh = |(at, published): (Instant, _)| {
            published == fingerprint && at.elapsed() < META_REPORT_INTERVAL
        };
        if !self.meta_published.is_some_and(is_fresh) {
            self.meta_published = Some((Instant::now(), fingerprint));
            let time = self.clock.tell(&mut self.engine);
            *self.handle.meta.lock() = self.engine.meta_report(time);
        }
    }

    fn publish_counts(&mut self) {
        self.publish_meta();
        if let Some(accounts) = self.engine.changed_accounts() {
            self.handle.publish_accounts(self.shard, accounts);
        }
        let Counts { api_total, api_errors } = &self.handle.shards[self.shard].counts;
        let (total, errors) = self.engine.api_counts();
        api_total.store(total, Ordering::Relaxed);
        api_errors.store(errors, Ordering::Relaxed);
        if self.handle.is_enabled()
            && let Some(error) = self.engine.failed().or(self.engine.disabled_reason())
            && self.handle.disable(error)
        {
            let server = self.publisher.server();
            server.log.errorf(format_args!("JetStream is shut down: {error}"));
            server.change_info(|info| info.jetstream = false);
        }
    }
}
