//! Long-running work, done by background tasks.
//!
//! One engine turn serves all clients, so no turn may take long. Work whose cost depends on a client's input or on a
//! stream's size is a [`Task`]: another thread runs it like a disk job while the engine continues.
//!
//! A request that needs such work is handled twice. The first pass asks for the work ([`Shard::read`],
//! [`Shard::on_store`]) and its reply is dropped; the second pass finds the result. While a stream's store is leased
//! to a task, messages for the stream wait here in order ([`StoreQueue`]). So other streams are served, and nothing uses
//! the absent store.

use super::run_queue::{MAX_CONSUMERS_PER_TURN, Progress};
use crate::api::error::ErrorKind;
use crate::config::{ConsumerConfig, RetentionPolicy, StorageType};
use crate::consumer::reset::sequence_of;
use crate::consumer::{Count, Counted, Index};
use crate::disk::DiskJob;
use crate::shard::api::dispatch::{ApiResult, PendingRequest, Request};
use crate::shard::assets::retention::Release;
use crate::shard::commit::group_commit::{Job, Owner};
use crate::shard::exchange::stream_of_request;
use crate::shard::recovery::paths;
use crate::shard::timers::Asset;
use crate::shard::{
    Host, Incoming, Level, NoRequester, Requester, Shard, StreamEntry, Target, TaskEvent, Trace,
};
use crate::store::error::StoreResult;
use crate::store::lease::StoreLease;
use crate::store::{PurgeRequest, Store};
use crate::stream::{LARGE, PurgedStore};
use crate::types::StreamSequence;
use crate::util::time::Timestamp;
use serde_json::Value;
use std::any::Any;
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

/// Request bodies longer than this are decoded by a task.
pub(crate) const LONG_BODY: usize = 16 << 10;
/// The maximum number of tasks that run at once; the other threads stay free to sync streams.
const MAX_TASKS: usize = 2;
/// The maximum number of jobs that start while a task could.
const MAX_AHEAD_OF_TASK: usize = 8;
/// The bytes from which a stream is large, however few messages it has.
const LARGE_BYTES: u64 = 8 << 20;
/// The maximum number of stores that run their maintenance at once.
const MAX_MAINTENANCE: usize = 2;
/// The most waiting messages of a stream that are processed in one turn.
const HANDED_IN: usize = 256;
/// Bytes that may wait for tasks before nothing more is taken from the inbox.
const MAX_WAITING: usize = 64 << 20;
/// What a waiting message takes besides its own bytes.
const OVERHEAD: usize = 256;

/// A task's result; the code that started the task knows its type.
type Done = Box<dyn Any + Send>;
/// A decoded request body, which may be needed more than once.
type Read = Arc<dyn Any + Send + Sync>;

/// A closure that another thread runs once.
pub(crate) struct Task(Mutex<State>);

enum State {
    Waiting(Box<dyn FnOnce() -> Done + Send>),
    Done(Done),
    /// It is running, or its result was taken.
    Empty,
}

impl fmt::Debug for Task {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Task")
    }
}

impl Task {
    pub fn new<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Arc<Task> {
        Arc::new(Task(Mutex::new(State::Waiting(Box::new(move || Box::new(work()))))))
    }

    fn replace(&self, state: State) -> State {
        std::mem::replace(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner), state)
    }

    pub fn run(&self) {
        if let State::Waiting(work) = self.replace(State::Empty) {
            let done = work();
            self.replace(State::Done(done));
        }
    }

    /// Takes the result; later calls return `None`.
    pub fn take<T: 'static>(&self) -> Option<T> {
        match self.replace(State::Empty) {
            State::Done(done) => done.downcast().ok().map(|done| *done),
            _ => None,
        }
    }
}

/// Tasks that no thread has taken yet. Accounts take turns, so that one with much work does not starve the others.
#[derive(Default)]
pub(crate) struct Tasks {
    accounts: VecDeque<(String, VecDeque<Job>)>,
    running: usize,
    /// Jobs that have started since a task could have.
    passed: usize,
}

impl Tasks {
    pub fn push(&mut self, account: &str, owner: Owner, task: Arc<Task>) {
        self.push_job(account, Job::task(owner, task));
    }

    pub fn push_job(&mut self, account: &str, job: Job) {
        match self.accounts.iter_mut().find(|(name, _)| name == account) {
            Some((_, jobs)) => jobs.push_back(job),
            None => self.accounts.push_back((account.to_owned(), VecDeque::from([job]))),
        }
    }

    pub fn has_next(&self) -> bool {
        !self.accounts.is_empty() && self.running < MAX_TASKS
    }

    /// Whether a task of the account waits for a thread.
    pub fn has_queued(&self, account: &str) -> bool {
        self.accounts.iter().any(|(name, _)| name == account)
    }

    /// The next task if it has let enough other jobs pass; otherwise counts one more of those.
    pub fn next_overdue(&mut self) -> Option<Job> {
        self.passed += usize::from(self.has_next());
        if self.passed > MAX_AHEAD_OF_TASK { self.next() } else { None }
    }

    pub fn next(&mut self) -> Option<Job> {
        if !self.has_next() {
            return None;
        }
        self.passed = 0;
        let (account, mut jobs) = self.accounts.pop_front()?;
        let job = jobs.pop_front();
        if !jobs.is_empty() {
            self.accounts.push_back((account, jobs));
        }
        self.running += usize::from(job.is_some());
        job
    }

    pub fn ended(&mut self) {
        self.running = self.running.saturating_sub(1);
    }
}

/// Periodic maintenance of stores. A store is leased only once a thread is free for it; until then its stream keeps
/// running.
#[derive(Default)]
pub(crate) struct Maintenance {
    /// Streams whose maintenance is due, and since when.
    due: VecDeque<(u64, Timestamp)>,
    /// Running maintenance tasks, by stream.
    running: BTreeMap<u64, (Arc<Task>, Arc<StoreLease>)>,
}

impl Maintenance {
    pub fn has_next(&self) -> bool {
        !self.due.is_empty() && self.running.len() < MAX_MAINTENANCE
    }
}

/// The background work that a request asks for, and the results of its earlier passes.
#[derive(Default)]
pub(crate) struct BackgroundWork {
    read: Option<Read>,
    done: RefCell<Option<Done>>,
    requested: RefCell<Option<ReplyTo>>,
}

type StoreWork = Box<dyn FnOnce(&mut dyn Store) -> Done + Send>;

enum ReplyTo {
    Read(Box<dyn FnOnce() -> Read + Send>),
    /// Work on the store of a stream.
    Store(u64, StoreWork, Cost),
}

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

impl BackgroundWork {
    /// The result of `read` if it has already run; otherwise asks for a task that runs it.
    pub fn read<T: Clone + Send + Sync + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        if let Some(done) = self.read.as_ref().and_then(|read| read.downcast_ref::<T>()) {
            return Some(done.clone());
        }
        *self.requested.borrow_mut() = Some(ReplyTo::Read(Box::new(move || Arc::new(read()))));
        None
    }

    /// Whether no work was done for the request yet.
    pub fn is_first_pass(&self) -> bool {
        self.read.is_none() && !self.has_result()
    }

    /// Whether a task on the store has left its result.
    pub fn has_result(&self) -> bool {
        self.done.borrow().is_some()
    }

    /// Takes that result.
    pub fn take_result<T: 'static>(&self) -> Option<T> {
        self.done.borrow_mut().take()?.downcast().ok().map(|done| *done)
    }

    /// What [`Shard::handle_again`] has given the request.
    pub fn kept<T: 'static>(&self) -> Option<&T> {
        self.read.as_ref()?.downcast_ref()
    }

    /// Whether the request has asked for work, in which case its reply is dropped.
    pub fn is_requested(&self) -> bool {
        self.requested.borrow().is_some()
    }
}

/// A task whose result the engine waits for.
pub(crate) struct LongWork {
    account: String,
    task: Arc<Task>,
    /// The stream whose store is leased for it.
    lease: Option<(u64, Arc<StoreLease>)>,
    then: Completion,
    /// It computes little, so it is queued like a sync and does not count towards [`MAX_TASKS`].
    is_short: bool,
}

/// What the engine does when the task has finished.
enum Completion {
    /// The request is handled again.
    Request { message: Incoming, requester: Value, read: Option<Read>, reads: bool },
    /// A rollup has removed the messages that it replaces.
    RolledUp(PurgeRequest),
    /// A replica has applied a committed purge.
    Purged(PurgeRequest),
    /// A store on a full disk was synced.
    Synced,
    /// A part of a replica was checked.
    Scrubbed,
    /// Consumers' pending messages were counted or indexed.
    Counted,
    /// The last message on the subjects that a publisher refers to was looked up.
    FoundLast,
    /// The store of the stream with this name was opened.
    Opened(String),
    /// The files of the stream with this name were closed.
    Closed(String),
    /// A function gets the task's result, after the store has returned.
    Call(Continuation),
}

/// The results of [`Completion::Counted`], by consumer.
type PendingCounts = (Vec<(u64, Counted)>, Vec<(u64, Index)>);

type Continuation = Box<dyn FnOnce(&mut Shard, &Task, Timestamp, &mut dyn Host) + Send>;

/// A client's info, recorded when its message arrived.
pub(crate) struct RequesterInfo(pub Value);

impl Requester for RequesterInfo {
    fn info(&self) -> Value {
        self.0.clone()
    }
}

/// The messages and events that arrived for a stream while its store was lent.
#[derive(Default)]
pub(crate) struct StoreQueue {
    /// A stream that is not running also lags.
    phase: Phase,
    is_leased: bool,
    /// The stream has unfinished work, or its consumers have not yet been told of all changes to messages: see
    /// [`Shard::catch_up`].
    lags: bool,
    waiting: VecDeque<Waiting>,
    /// How many of them, and a turn more, come before the next reader may borrow the store.
    owed: usize,
    /// Disk jobs that have finished.
    ended: Vec<Owner>,
    /// Consumers whose deadline has passed.
    due: Vec<u64>,
    /// Messages that no consumer may need any more.
    releases: VecDeque<Release>,
}

/// Whether a stream runs. One that does not is suspended: it stores, delivers and removes nothing.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Its consumers are being opened, or copied for an archive.
    Starting,
    #[default]
    Running,
    /// It is being deleted or unloaded.
    Ending,
}

/// A message that waits for its stream.
pub(crate) struct Waiting {
    target: Target,
    account: String,
    message: Incoming,
    requester: Value,
    /// The request's decoded body and the result of its store task, if any.
    read: Option<Read>,
    done: Option<Done>,
    trace: Option<Box<Trace>>,
}

impl Waiting {
    fn new(target: Target, account: String, message: Incoming, requester: Value) -> Waiting {
        Waiting { target, account, message, requester, read: None, done: None, trace: None }
    }
}

/// The memory that a waiting message takes.
pub(crate) fn size(message: &Incoming) -> usize {
    let Incoming { subject, reply, header, payload } = message;
    subject.len() + reply.len() + header.len() + payload.len() + OVERHEAD
}

impl StreamEntry {
    /// Whether another thread works on its store.
    pub(crate) fn is_leased(&self) -> bool {
        self.store_queue.as_ref().is_some_and(|store_queue| store_queue.is_leased)
    }

    /// Whether work on the stream must wait: another thread has its store, or its consumers are not up to date.
    pub(crate) fn is_busy(&self) -> bool {
        self.store_queue
            .as_ref()
            .is_some_and(|store_queue| store_queue.is_leased || store_queue.lags)
    }

    /// Lets everything that has waited for a reader's task go before the next such task.
    pub(crate) fn owe_turn(&mut self) {
        if let Some(store_queue) = &mut self.store_queue {
            store_queue.owed = store_queue.waiting.len() + 1;
        }
    }

    /// Whether a reader may have the store lent to a task now.
    pub(crate) fn can_lend_to_reader(&self) -> bool {
        !self.is_busy() && self.store_queue.as_ref().is_none_or(|store_queue| store_queue.owed == 0)
    }

    pub(crate) fn phase(&self) -> Phase {
        self.store_queue.as_ref().map_or(Phase::Running, |store_queue| store_queue.phase)
    }

    /// Whether work on its store may take long.
    pub(crate) fn is_large(&self) -> bool {
        let state = self.stream.state();
        state.messages >= LARGE || state.bytes >= LARGE_BYTES
    }

    /// Whether a purge, an erasure, an update or a snapshot may take long or wait for the disk.
    pub(crate) fn changes_slowly(&self) -> bool {
        self.stream.config().storage == StorageType::File || self.is_large()
    }
}

impl Shard {
    /// Runs `work` on a stream's store for a request. If that may take long, the store is leased to a task: this call
    /// then fails with an error that is never sent, and the request is handled again when the task is done. The stream
    /// does not change in between.
    pub(crate) fn on_store<T: Send + 'static>(
        &mut self,
        request: &Request<'_>,
        id: u64,
        work: impl FnOnce(&mut dyn Store) -> T + Send + 'static,
    ) -> ApiResult<T> {
        self.on_store_at(self.cost_on(id, true, false), request, id, work)
    }

    /// The cost of work on a stream's store that `grows` with it, or `waits` for the disk.
    pub(crate) fn cost_on(&self, id: u64, grows: bool, waits: bool) -> Cost {
        if grows && self.streams.get(&id).is_some_and(StreamEntry::is_large) {
            Cost::Grows
        } else if waits {
            Cost::Waits
        } else {
            Cost::Trivial
        }
    }

    /// Like [`Shard::on_store`], for work that may sync files: a store in files is leased whatever its size.
    pub(crate) fn change_store<T: Send + 'static>(
        &mut self,
        request: &Request<'_>,
        id: u64,
        work: impl FnOnce(&mut dyn Store) -> T + Send + 'static,
    ) -> ApiResult<T> {
        let waits = self.streams.get(&id).is_some_and(StreamEntry::changes_slowly);
        self.on_store_at(self.cost_on(id, true, waits), request, id, work)
    }

    /// Like [`Shard::on_store`], for work of a known cost.
    pub(crate) fn on_store_at<T: Send + 'static>(
        &mut self,
        cost: Cost,
        request: &Request<'_>,
        id: u64,
        work: impl FnOnce(&mut dyn Store) -> T + Send + 'static,
    ) -> ApiResult<T> {
        if let Some(done) = request.background.done.borrow_mut().take() {
            let done = done.downcast().map(|done| *done);
            return done.map_err(|_| ErrorKind::StreamGeneral.with("the stream has changed"));
        }
        let entry = self.streams.get_mut(&id).ok_or(ErrorKind::StreamNotFound)?;
        if cost == Cost::Trivial {
            return Ok(work(entry.stream.store()));
        }
        let work: StoreWork = Box::new(move |store| Box::new(work(store)));
        *request.background.requested.borrow_mut() = Some(ReplyTo::Store(id, work, cost));
        Err(ErrorKind::StreamGeneral.into())
    }

    /// Starts the task that a request has asked for.
    pub(crate) fn defer_request(&mut self, request: &Request<'_>, message: &Incoming) {
        let Some(requested) = request.background.requested.take() else { return };
        let (task, lease, is_short) = match requested {
            ReplyTo::Read(read) => (Task::new(read), None, false),
            ReplyTo::Store(id, work, cost) => {
                let Some(lease) = self.lend(id) else {
                    let message = message.clone();
                    return self.keep_waiting(
                        id,
                        Target::Api,
                        request.account,
                        message,
                        request.requester,
                    );
                };
                let store = lease.clone();
                (Task::new(move || store.with(work)), Some((id, lease)), cost == Cost::Waits)
            }
        };
        self.waiting_bytes += size(message);
        let requester = request.requester.info();
        let (message, read) = (message.clone(), request.background.read.clone());
        let then = Completion::Request { message, requester, read, reads: lease.is_none() };
        let account = request.account.to_owned();
        self.queue_task(LongWork { account, task, lease, then, is_short });
    }

    /// Starts a task that waits for the disk and needs no store; `then` follows it.
    pub(crate) fn start_short_task(
        &mut self,
        account: &str,
        task: Arc<Task>,
        then: impl FnOnce(&mut Shard, Timestamp, &mut dyn Host) + Send + 'static,
    ) {
        let then = Completion::Call(Box::new(|engine, _, now, out| then(engine, now, out)));
        let account = account.to_owned();
        self.queue_task(LongWork { account, task, lease: None, then, is_short: true });
    }

    /// Starts a task that waits for the disk, and whose end nothing waits for.
    pub fn spawn_write(&mut self, write: impl FnOnce() + Send + 'static) {
        self.start_short_task("", Task::new(write), |_, _, _| {});
    }

    /// Starts a task that computes for long and needs no store; `then` gets the result.
    pub(crate) fn compute<T: Send + 'static>(
        &mut self,
        account: String,
        work: impl FnOnce() -> T + Send + 'static,
        then: impl FnOnce(&mut Shard, T) + Send + 'static,
    ) {
        self.run_at(Cost::Grows, account, work, |engine, done, _| then(engine, done));
    }

    /// Like [`Shard::compute`], for work of a known cost.
    pub(crate) fn run_at<T: Send + 'static>(
        &mut self,
        cost: Cost,
        account: String,
        work: impl FnOnce() -> T + Send + 'static,
        then: impl FnOnce(&mut Shard, T, &mut dyn Host) + Send + 'static,
    ) {
        let then = Completion::Call(Box::new(move |engine, task, _, out| {
            if let Some(done) = task.take() {
                then(engine, done, out);
            }
        }));
        let (task, is_short) = (Task::new(work), cost != Cost::Grows);
        self.queue_task(LongWork { account, task, lease: None, then, is_short });
    }

    fn start_task(
        &mut self,
        account: String,
        task: Arc<Task>,
        lease: Option<(u64, Arc<StoreLease>)>,
        then: Completion,
    ) {
        let entry = lease.as_ref().and_then(|(stream, _)| self.streams.get(stream));
        let is_short = entry.is_some_and(|entry| !entry.is_large());
        self.queue_task(LongWork { account, task, lease, then, is_short });
    }

    fn queue_task(&mut self, work: LongWork) {
        let id = self.next_id();
        if work.is_short {
            self.jobs.push_back(Job::short_task(Owner::LongWork(id), work.task.clone()));
        } else {
            self.tasks.push(&work.account, Owner::LongWork(id), work.task.clone());
        }
        self.long_work.insert(id, work);
    }

    /// Starts a task that removes the messages which a rollup has replaced in a large stream.
    pub(crate) fn spawn_rollup(&mut self, id: u64) {
        if self.streams.get(&id).is_some_and(|entry| !entry.is_busy()) {
            self.start_rollup(id);
        }
    }

    /// The same while the stream may lag. Its store must not be lent.
    fn start_rollup(&mut self, id: u64) {
        let Some(entry) = self.streams.get_mut(&id) else { return };
        let Some(purge) = entry.stream.take_rollup() else { return };
        let account = entry.account.clone();
        // A consumer that came back after a power loss would miss the messages that went with it.
        let config = entry.stream.config();
        let consumers = (config.retention == RetentionPolicy::Interest
            && config.storage == StorageType::File
            && purge.filter.is_all())
        .then(|| paths::stream(&self.settings.store_dir, &account, &config.name))
        .map(|dir| (self.disk.clone(), paths::consumers(&dir)));
        let Some(lease) = self.lend_now(id) else { return };
        let (store, request) = (lease.clone(), purge.clone());
        let task = Task::new(move || {
            // The purge meets the error too.
            let _ = consumers.map(|(disk, dir)| disk.sync_dir(&dir));
            store.with(|store| PurgedStore::of(store, &request))
        });
        self.start_task(account, task, Some((id, lease)), Completion::RolledUp(purge));
    }

    /// Starts a task that applies a committed purge. False if the store cannot be lent.
    pub(crate) fn spawn_purge(&mut self, id: u64, purge: &PurgeRequest) -> bool {
        let Some(account) = self.streams.get(&id).map(|entry| entry.account.clone()) else {
            return false;
        };
        let Some(lease) = self.lend(id) else { return false };
        let (store, request) = (lease.clone(), purge.clone());
        let task = Task::new(move || store.with(|store| PurgedStore::of(store, &request)));
        self.start_task(account, task, Some((id, lease)), Completion::Purged(purge.clone()));
        true
    }

    /// Starts a task that reads and checks the part of a stream's store at `from`. False if the store is busy.
    pub fn start_scrub(&mut self, id: u64, from: StreamSequence) -> bool {
        let Some(account) = self.streams.get(&id).map(|entry| entry.account.clone()) else {
            return false;
        };
        let Some(lease) = self.lend(id) else { return false };
        let store = lease.clone();
        let task = Task::new(move || store.with(|store| store.scrub(from)));
        self.start_task(account, task, Some((id, lease)), Completion::Scrubbed);
        true
    }

    /// Starts the task of [`Shard::open_ahead`].
    pub(crate) fn start_opening(&mut self, key: (String, String), task: Arc<Task>) {
        let is_short = self.created_ahead.contains_key(&key);
        self.opening.insert(key.clone(), None);
        let (account, then) = (key.0, Completion::Opened(key.1));
        self.queue_task(LongWork { account, task, lease: None, then, is_short });
    }

    /// Starts a task that closes a stream's files, and returns warnings.
    pub(crate) fn start_closing(&mut self, account: &str, stream: &str, task: Arc<Task>) {
        self.opening.insert((account.to_owned(), stream.to_owned()), None);
        self.start_task(account.to_owned(), task, None, Completion::Closed(stream.to_owned()));
    }

    /// Lends a stream's store to a task that runs `work`; `then` gets the result. Does nothing while the stream rests.
    pub(crate) fn with_leased_store<T: Send + 'static>(
        &mut self,
        id: u64,
        work: impl FnOnce(&mut dyn Store) -> T + Send + 'static,
        then: impl FnOnce(&mut Shard, T, Timestamp, &mut dyn Host) + Send + 'static,
    ) {
        self.with_leased_store_at(self.cost_on(id, true, true), id, work, then);
    }

    /// Like [`Shard::with_leased_store`], for work of a known cost. False while the stream rests.
    pub(crate) fn with_leased_store_at<T: Send + 'static>(
        &mut self,
        cost: Cost,
        id: u64,
        work: impl FnOnce(&mut dyn Store) -> T + Send + 'static,
        then: impl FnOnce(&mut Shard, T, Timestamp, &mut dyn Host) + Send + 'static,
    ) -> bool {
        !self.streams.get(&id).is_none_or(StreamEntry::is_busy)
            && self.lend_to_catch_up(cost, id, work, then)
    }

    /// Like [`Shard::with_leased_store_at`], also while the stream lags. False while the store is leased.
    pub(crate) fn lend_to_catch_up<T: Send + 'static>(
        &mut self,
        cost: Cost,
        id: u64,
        work: impl FnOnce(&mut dyn Store) -> T + Send + 'static,
        then: impl FnOnce(&mut Shard, T, Timestamp, &mut dyn Host) + Send + 'static,
    ) -> bool {
        let Some(account) = self.streams.get(&id).map(|entry| entry.account.clone()) else {
            return false;
        };
        let Some(lease) = self.lend_now(id) else { return false };
        let store = lease.clone();
        let then = Completion::Call(Box::new(move |engine, task, now, out| {
            if let Some(done) = task.take::<Option<T>>().flatten() {
                then(engine, done, now, out);
            }
        }));
        let (task, lease) = (Task::new(move || store.with(work)), Some((id, lease)));
        self.queue_task(LongWork { account, task, lease, then, is_short: cost != Cost::Grows });
        true
    }

    /// Starts a task that does the syncs which the next removal from a stream needs. Does nothing while the stream
    /// rests.
    pub(crate) fn spawn_prepare_removal(&mut self, id: u64) {
        // The removal meets the same error again, and reports it.
        self.with_leased_store_at(
            Cost::Waits,
            id,
            |store| store.prepare_removal(),
            |_, _, _, _| {},
        );
    }

    /// Commits a stream in a task, because its store has to make room first.
    pub(crate) fn commit_on_full_disk(&mut self, id: u64) {
        let Some(account) = self.streams.get(&id).map(|entry| entry.account.clone()) else {
            return;
        };
        let Some(lease) = self.lend(id) else { return };
        let store = lease.clone();
        // The flush keeps the removals, even if an earlier sync still fails.
        let sync = move || store.with(|store| store.flush().and_then(|()| store.sync()));
        let (task, lease) = (Task::new(sync), Some((id, lease)));
        self.queue_task(LongWork {
            account,
            task,
            lease,
            then: Completion::Synced,
            is_short: true,
        });
    }

    fn lend(&mut self, id: u64) -> Option<Arc<StoreLease>> {
        let is_busy = self.streams.get(&id).is_none_or(StreamEntry::is_busy);
        if is_busy { None } else { self.lend_now(id) }
    }

    /// Lends a stream's store even while the stream lags, for work that it needs to catch up.
    fn lend_now(&mut self, id: u64) -> Option<Arc<StoreLease>> {
        let entry = self.streams.get_mut(&id).filter(|entry| !entry.is_leased())?;
        if entry.store_queue.is_none() {
            self.busy += 1;
        }
        entry.store_queue.get_or_insert_default().is_leased = true;
        Some(entry.stream.lend_store())
    }

    /// Handles a finished task.
    pub(crate) fn end_long_work(&mut self, id: u64, now: Timestamp, out: &mut dyn Host) {
        let work = self.long_work.remove(&id);
        if !work.as_ref().is_some_and(|work| work.is_short) {
            self.tasks.ended();
        }
        let Some(LongWork { account, task, lease, then, .. }) = work else { return };
        if let Some((stream, lease)) = &lease {
            // Hand over the results that the stream waits for before it resumes.
            match &then {
                Completion::Counted => self.take_counts(&task),
                Completion::Synced => {
                    if let Some(entry) = self.streams.get_mut(stream)
                        && let Some(synced) = task.take::<Option<_>>().flatten()
                    {
                        // The stream keeps the error.
                        entry.is_new &= entry.stream.synced(synced).is_err();
                        self.release_of_stream(*stream, false, out);
                        self.wake_waiting(*stream);
                    }
                }
                Completion::FoundLast => {
                    if let Some(entry) = self.streams.get_mut(stream)
                        && let Some(last) = task.take::<Option<StreamSequence>>().flatten()
                    {
                        entry.stream.found_last(last);
                    }
                }
                _ => {}
            }
            self.take_back(*stream, lease, now, out);
        }
        match then {
            Completion::Counted | Completion::FoundLast | Completion::Synced => {}
            Completion::Opened(stream) => {
                self.for_cluster.tasks.push_back(TaskEvent::Ready(account.clone(), stream.clone()));
                self.opening.insert((account, stream), Some(task.take().unwrap_or_default()));
            }
            Completion::Closed(stream) => {
                self.opening.remove(&(account, stream));
                for warning in task.take::<Vec<String>>().unwrap_or_default() {
                    out.log(Level::Warn, &warning);
                }
            }
            Completion::Call(call) => call(self, &task, now, out),
            Completion::Request { message, requester, mut read, reads } => {
                self.waiting_bytes = self.waiting_bytes.saturating_sub(size(&message));
                let mut done = None;
                if reads {
                    read = task.take::<Read>();
                } else {
                    // There is no result if the stream was removed with its account.
                    done = task.take::<Option<Done>>().flatten();
                }
                if reads
                    && let Some(stream) = self.busy_stream(Target::Api, &account, &message.subject)
                    && let Some(entry) = self.streams.get_mut(&stream)
                    && let Some(store_queue) = &mut entry.store_queue
                {
                    // The request queues behind the messages that already wait.
                    self.waiting_bytes += size(&message);
                    let waiting = Waiting::new(Target::Api, account, message, requester);
                    let waiting = Waiting { read, done, ..waiting };
                    return store_queue.waiting.push_back(waiting);
                }
                if let Some((stream, _)) = &lease
                    && let Some(entry) = self.streams.get_mut(stream)
                    && let Some(store_queue) = &mut entry.store_queue
                    && store_queue.lags
                {
                    // The request goes first, so that the store stays as the task left it.
                    self.waiting_bytes += size(&message);
                    let waiting = Waiting::new(Target::Api, account, message, requester);
                    let waiting = Waiting { read, done, ..waiting };
                    store_queue.waiting.push_front(waiting);
                    return self.ready.push_back(*stream);
                }
                let background =
                    BackgroundWork { read, done: RefCell::new(done), ..BackgroundWork::default() };
                self.handle_request(
                    &account,
                    &message,
                    &RequesterInfo(requester),
                    background,
                    now,
                    out,
                );
            }
            Completion::Scrubbed => {
                let scrubbed = task.take::<Option<_>>().flatten();
                self.for_cluster.scrubbed = Some(scrubbed.unwrap_or(Ok(None)));
            }
            Completion::Purged(request) => {
                if let Some((stream, _)) = &lease
                    && let Some(purged) = task.take::<Option<_>>().flatten()
                {
                    self.end_committed_purge(*stream, request, purged, now);
                    self.pump_stream(*stream, now, out);
                }
            }
            Completion::RolledUp(request) => {
                if let Some((stream, _)) = &lease
                    && let Some(purged) = task.take::<Option<_>>().flatten()
                    && let Some(entry) = self.streams.get_mut(stream)
                {
                    entry.stream.rolled_up(request, purged, now);
                    self.mark_dirty(*stream);
                    self.pump_stream(*stream, now, out);
                }
            }
        }
        if let Some((stream, _)) = lease {
            self.ready.push_back(stream);
        }
    }

    /// Starts the sync of a staged batch, which is then stored in the stream. Publishers wait for it, so it goes before
    /// all other work.
    pub(crate) fn spawn_commit(&mut self, id: u64, sync: Arc<DiskJob>) {
        if let Some(lease) = self.lend(id) {
            self.committing.insert(id, lease);
            self.jobs.push_back(Job::disk(Owner::Batch(id), sync));
        }
    }

    /// Stores a batch whose sync has finished.
    pub(crate) fn commit_batch(&mut self, id: u64, now: Timestamp, out: &mut dyn Host) {
        let Some(lease) = self.committing.remove(&id) else { return };
        if let Some(entry) = self.streams.get_mut(&id) {
            entry.stream.take_back_store(&lease, now);
            entry.stream.next_step(now);
        }
        self.take_back(id, &lease, now, out);
        self.ready.push_back(id);
    }

    /// Runs a stream's due timers. Store maintenance is deferred if it may wait for the disk or take long. False if there is
    /// nothing to follow up.
    pub(crate) fn tick_stream(&mut self, id: u64, now: Timestamp) -> bool {
        // A stream whose store is leased is checked when the store returns.
        let entry = self.streams.get_mut(&id).filter(|entry| !entry.is_busy());
        let Some(entry) = entry else { return false };
        if let Some(retry) = entry.stream.take_retry(now) {
            self.with_leased_store_at(Cost::Waits, id, retry, move |engine, works, now, out| {
                // If the stream rests again, the next retry finds the store recovered.
                let Some(entry) = engine.streams.get_mut(&id) else { return };
                let goes_on = works && !entry.is_busy();
                entry.stream.retried(goes_on, now);
                if goes_on {
                    engine.mark_dirty(id);
                    engine.pump_stream(id, now, out);
                }
            });
            return false;
        }
        if entry.changes_slowly()
            && !entry.awaits_maintenance
            && entry.stream.is_maintenance_due(now)
        {
            if entry.is_maintenance_overdue && self.maintenance.running.len() < MAX_MAINTENANCE {
                // By the time a thread asks for a job, the next message would have the store lent again.
                entry.is_maintenance_overdue = false;
                let job = self.start_maintenance(id, now);
                self.jobs.extend(job);
                return false;
            }
            entry.awaits_maintenance = true;
            self.maintenance.due.push_back((id, now));
        }
        if entry.awaits_maintenance {
            entry.stream.tick_own(now);
        } else {
            entry.stream.tick(now);
        }
        true
    }

    /// Lends the next store whose maintenance is due, and returns the job.
    pub(crate) fn next_maintenance(&mut self) -> Option<Job> {
        while self.maintenance.has_next() {
            let (id, due) = self.maintenance.due.pop_front()?;
            let Some(entry) = self.streams.get_mut(&id) else { continue };
            entry.awaits_maintenance = false;
            // A store that is already lent is checked when it returns.
            entry.is_maintenance_overdue = entry.is_busy();
            if let Some(job) = self.start_maintenance(id, due) {
                return Some(job);
            }
        }
        None
    }

    /// Lends a store for its maintenance, unless the stream rests.
    fn start_maintenance(&mut self, id: u64, due: Timestamp) -> Option<Job> {
        let lease = self.lend(id)?;
        let store = lease.clone();
        let task = Task::new(move || store.with(|store| store.tick(due)));
        self.maintenance.running.insert(id, (task.clone(), lease));
        Some(Job::task(Owner::Maintenance(id), task))
    }

    /// Handles a store's finished maintenance.
    pub(crate) fn end_maintenance(&mut self, id: u64, now: Timestamp, out: &mut dyn Host) {
        let Some((task, lease)) = self.maintenance.running.remove(&id) else { return };
        if let Some(entry) = self.streams.get_mut(&id)
            && let Some(done) = task.take::<Option<StoreResult<()>>>().flatten()
        {
            entry.stream.end_maintenance(done);
        }
        self.take_back(id, &lease, now, out);
        self.ready.push_back(id);
    }

    /// Returns a leased store to its stream.
    fn take_back(&mut self, id: u64, lease: &StoreLease, now: Timestamp, out: &mut dyn Host) {
        let Some(entry) = self.streams.get_mut(&id) else { return };
        entry.stream.take_back_store(lease, now);
        if let Some(store_queue) = &mut entry.store_queue {
            store_queue.is_leased = false;
            self.catch_up(id, now, out);
        }
    }

    /// Marks a stream whose work or consumer notifications exceed one turn. The rest follows in later turns, and
    /// messages for the stream wait until then.
    pub(crate) fn lag(&mut self, id: u64) {
        let Some(entry) = self.streams.get_mut(&id) else { return };
        if entry.store_queue.is_none() {
            self.busy += 1;
        }
        let store_queue = entry.store_queue.get_or_insert_default();
        if !std::mem::replace(&mut store_queue.lags, true) && !store_queue.is_leased {
            self.ready.push_back(id);
        }
    }

    /// Suspends a stream while consumers come or go. Its messages wait.
    pub(crate) fn suspend(&mut self, id: u64, phase: Phase) {
        let Some(entry) = self.streams.get_mut(&id) else { return };
        if entry.store_queue.is_none() {
            self.busy += 1;
        }
        let store_queue = entry.store_queue.get_or_insert_default();
        (store_queue.phase, store_queue.lags) = (phase, true);
    }

    /// Lets a stream run that was starting.
    pub(crate) fn resume(&mut self, id: u64) {
        let store_queue = self.streams.get_mut(&id).and_then(|entry| entry.store_queue.as_mut());
        if let Some(store_queue) =
            store_queue.filter(|store_queue| store_queue.phase == Phase::Starting)
        {
            store_queue.phase = Phase::Running;
            self.ready.push_back(id);
        }
    }

    /// Does the next step of a stream's unfinished work.
    fn run_unfinished(&mut self, id: u64, now: Timestamp, out: &mut dyn Host) {
        let Some(entry) = self.streams.get_mut(&id) else { return };
        if let Some(filter) = entry.stream.wanted_last() {
            let account = entry.account.clone();
            let Some(lease) = self.lend_now(id) else { return };
            let store = lease.clone();
            let last = move |store: &mut dyn Store| {
                store.load_last(&filter).map_or(StreamSequence::ZERO, |last| last.sequence())
            };
            let task = Task::new(move || store.with(last));
            return self.start_task(account, task, Some((id, lease)), Completion::FoundLast);
        }
        if entry.stream.is_storing_committed() && entry.stream.has_rollup() {
            return self.start_rollup(id);
        }
        if entry.event.is_none()
            && let Some(last) = entry.stream.take_wanted_truncation()
        {
            let cost = self.cost_on(id, true, true);
            // The entry meets an error again.
            let truncate = move |store: &mut dyn Store| _ = store.truncate(last, now);
            self.lend_to_catch_up(cost, id, truncate, |_, (), _, _| {});
            return;
        }
        if let Some(access) = entry.stream.take_wanted_access() {
            let load = move |store: &mut dyn Store| store.prefetch(&access);
            self.lend_to_catch_up(Cost::Waits, id, load, |_, (), _, _| {});
            return;
        }
        // A consumer that checks its pending messages in steps relies on an unchanged stream.
        if entry.stream.has_more() && entry.event.is_none() {
            entry.stream.next_step(now);
            self.mark_dirty(id);
        }
        self.catch_up(id, now, out);
    }

    /// Notifies consumers of a bounded number of changes to messages, and starts counting their pending messages. When
    /// that is done, handles the jobs that finished and the deadlines that passed meanwhile.
    fn catch_up(&mut self, id: u64, now: Timestamp, out: &mut dyn Host) {
        let lags = |engine: &mut Shard, lags: bool| {
            let entry = engine.streams.get_mut(&id);
            if let Some(store_queue) = entry.and_then(|entry| entry.store_queue.as_mut()) {
                store_queue.lags = lags;
            }
        };
        if self.streams.get(&id).is_some_and(|entry| entry.phase() != Phase::Running) {
            return self.wake_waiting(id);
        }
        // While the stream is marked as lagging, it does not add itself to the ready queue.
        lags(self, true);
        self.pump_stream(id, now, out);
        let Some(entry) = self.streams.get_mut(&id) else { return };
        entry.end_trace();
        if entry.is_cut_short
            || entry.stream.has_more()
            || self.spawn_count(id)
            || self.spawn_start(id, now)
        {
            return;
        }
        lags(self, false);
        let Some(entry) = self.streams.get_mut(&id) else { return };
        let Some(store_queue) = &mut entry.store_queue else { return };
        let ended = std::mem::take(&mut store_queue.ended);
        let due = std::mem::take(&mut store_queue.due);
        if entry.dirty && !entry.syncing && !self.dirty.contains(&id) {
            self.dirty.push(id);
        }
        for owner in ended {
            match owner {
                Owner::Stream(id) => self.end_sync(id, now, out),
                Owner::Consumer(id) => self.end_write(id, now, out),
                _ => {}
            }
        }
        self.mark_dirty(id);
        self.pump_stream(id, now, out);
        self.wake_waiting(id);
        for (position, consumer) in due.into_iter().enumerate() {
            if position < MAX_CONSUMERS_PER_TURN {
                self.tick_consumer(consumer, now, out);
            } else {
                self.schedule.arm(Asset::Consumer(consumer), Some(now));
            }
        }
    }

    /// Carries out the effects that streams have left for later turns, because there will be none. They include the
    /// acknowledgements of stored messages.
    pub(crate) fn finish_effects(&mut self, now: Timestamp, out: &mut dyn Host) {
        let can_continue = |entry: &StreamEntry| {
            entry.is_cut_short && !entry.is_leased() && entry.phase() == Phase::Running
        };
        while let Some(id) =
            self.streams.iter().filter(|(_, entry)| can_continue(entry)).map(|(id, _)| *id).min()
        {
            self.catch_up(id, now, out);
            self.commit(now, out);
        }
    }

    /// Starts a task that counts or indexes the pending messages of a stream's consumers, where that takes long. Returns whether
    /// it started one.
    fn spawn_count(&mut self, id: u64) -> bool {
        let Some(entry) = self.streams.get_mut(&id) else { return false };
        if entry.uncounted.is_empty() {
            return false;
        }
        let uncounted = std::mem::take(&mut entry.uncounted);
        let account = entry.account.clone();
        let (mut counts, mut indexes) = (Vec::new(), Vec::new());
        for id in uncounted {
            let Some(found) = entry.consumers.get_mut(&id) else { continue };
            counts.extend(found.consumer.wanted_count().map(|count| (id, count)));
            indexes.extend(found.consumer.take_indexing().map(|indexing| (id, indexing)));
        }
        if counts.is_empty() && indexes.is_empty() {
            return false;
        }
        let Some(lease) = self.lend_now(id) else { return false };
        let store = lease.clone();
        let survey = move |store: &mut dyn Store| -> PendingCounts {
            let counted = Count::all(counts, store);
            (counted, indexes.into_iter().map(|(id, index)| (id, index.run(store))).collect())
        };
        let task = Task::new(move || store.with(survey));
        self.start_task(account, task, Some((id, lease)), Completion::Counted);
        true
    }

    /// Counts a consumer's pending messages for an update that changes its filters.
    pub(crate) fn count_for_update(
        &mut self,
        request: &Request<'_>,
        stream: u64,
        consumer: u64,
        config: &ConsumerConfig,
    ) -> ApiResult<()> {
        let entry = self.streams.consumer(consumer);
        let Some(count) = entry.and_then(|entry| entry.consumer.count_of_update(config)) else {
            return Ok(());
        };
        let counted = self.on_store(request, stream, move |store| count.of(store))?;
        if let Some(entry) = self.streams.consumer_mut(consumer) {
            entry.consumer.prepare_count(Some(counted));
        }
        Ok(())
    }

    /// Starts a task that counts a consumer's pending messages for a reset, if that takes long. Returns whether the
    /// reset request waits for the task.
    pub(crate) fn counts_for_reset(&mut self, id: u64, account: &str, message: &Incoming) -> bool {
        let Some(entry) = self.streams.consumer(id) else { return false };
        let Ok(sequence) = sequence_of(&message.payload) else { return false };
        let (stream, count) = (entry.stream, entry.consumer.count_of_reset(sequence));
        let time = sequence.and(entry.consumer.time_of_reset_check());
        let takes_long = |entry: &mut StreamEntry| {
            count.takes_long(entry.stream.store()) || (time.is_some() && entry.is_large())
        };
        if !self.streams.get_mut(&stream).is_some_and(takes_long) {
            return false;
        }
        let Some(lease) = self.lend(stream) else { return false };
        let store = lease.clone();
        let prepare = move |store: &mut dyn Store| -> Done {
            let counted = count.of(store);
            // The reset repeats this lookup, and finds its block loaded.
            if let Some(time) = time {
                store.sequence_from_time(time);
            }
            Box::new(counted)
        };
        let task = Task::new(move || store.with(prepare));
        self.waiting_bytes += size(message);
        let (message, requester) = (message.clone(), Value::Null);
        let then = Completion::Request { message, requester, read: None, reads: false };
        self.start_task(account.to_owned(), task, Some((stream, lease)), then);
        true
    }

    /// Gives a consumer the count that a task has made for it.
    pub(crate) fn take_prepared(&mut self, id: u64, background: &BackgroundWork) {
        let counted = background.done.borrow_mut().take().and_then(|done| done.downcast().ok());
        if let Some(entry) = self.streams.consumer_mut(id) {
            entry.consumer.prepare_count(counted.map(|counted| *counted));
        }
    }

    /// Drops a prepared count, which is valid only for the request that asked for it.
    pub(crate) fn forget_prepared(&mut self, id: u64) {
        if let Some(entry) = self.streams.consumer_mut(id) {
            entry.consumer.prepare_count(None);
        }
    }

    /// Drops a long request's decoded body in a task, because freeing its memory takes a while.
    pub(crate) fn spawn_drop(&mut self, account: &str, background: BackgroundWork) {
        if let Some(read) = background.read {
            self.spawn_free(account, read);
        }
    }

    /// Has another thread drop a value that holds much memory.
    pub(crate) fn spawn_free(&mut self, account: &str, value: impl Send + 'static) {
        let id = self.next_id();
        self.tasks.push(account, Owner::LongWork(id), Task::new(move || drop(value)));
    }

    fn take_counts(&mut self, task: &Task) {
        let (counts, indexes) = task.take::<Option<PendingCounts>>().flatten().unwrap_or_default();
        for (consumer, counted) in counts {
            if let Some(entry) = self.streams.consumer_mut(consumer) {
                entry.consumer.take_count(counted);
            }
        }
        for (consumer, built) in indexes {
            if let Some(entry) = self.streams.consumer_mut(consumer) {
                entry.consumer.take_index(built);
            }
        }
    }

    /// If a stream's store is leased or the stream lags, records an event for later with `note` and returns true.
    pub(crate) fn put_off(&mut self, stream: u64, record: impl FnOnce(&mut StoreQueue)) -> bool {
        let entry = self.streams.get_mut(&stream);
        let store_queue = entry.and_then(|entry| entry.store_queue.as_mut());
        let Some(store_queue) =
            store_queue.filter(|store_queue| store_queue.is_leased || store_queue.lags)
        else {
            return false;
        };
        record(store_queue);
        true
    }

    /// The stream that a message is for, if that stream's messages must wait.
    pub(crate) fn busy_stream(&self, target: Target, account: &str, subject: &[u8]) -> Option<u64> {
        let id = match target {
            Target::Publish(id)
            | Target::DirectGet(id)
            | Target::DirectGetLast(id)
            | Target::Source(id, _)
            | Target::StreamAck(id) => Some(id),
            Target::Ack(id)
            | Target::FlowControl(id)
            | Target::Next(id)
            | Target::DeadLetter(id) => self.streams.consumer(id).map(|entry| entry.stream),
            Target::Api => self.stream_id(account, stream_of_request(subject)?),
            Target::SnapshotAck(_)
            | Target::Restore(_)
            | Target::Group(_)
            | Target::Cluster
            | Target::Forwarded => None,
        };
        id.filter(|id| self.streams.get(id).is_some_and(|entry| entry.store_queue.is_some()))
    }

    /// Handles a request again, with `kept`, before the other messages that wait for its stream.
    pub(crate) fn handle_again(
        &mut self,
        stream: u64,
        pending: PendingRequest,
        kept: Read,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let PendingRequest { account, message, requester: RequesterInfo(requester) } = pending;
        self.waiting_bytes += size(&message);
        let waiting = Waiting::new(Target::Api, account, message, requester);
        match self.streams.get_mut(&stream).and_then(|entry| entry.store_queue.as_mut()) {
            Some(store_queue) => {
                store_queue.waiting.push_front(Waiting { read: Some(kept), ..waiting })
            }
            None => self.dispatch(waiting, now, out),
        }
    }

    /// Keeps a message for which a stream's store was just lent. It goes before those that already wait.
    pub(crate) fn keep_first(&mut self, stream: u64, target: Target, message: Incoming) {
        self.keep_waiting(stream, target, "", message, &NoRequester);
        let entry = self.streams.get_mut(&stream);
        if let Some(store_queue) = entry.and_then(|entry| entry.store_queue.as_mut()) {
            store_queue.waiting.rotate_right(1);
        }
    }

    /// Keeps a message until its stream can take it.
    pub(crate) fn keep_waiting(
        &mut self,
        stream: u64,
        target: Target,
        account: &str,
        message: Incoming,
        requester: &dyn Requester,
    ) {
        let Some(entry) = self.streams.get_mut(&stream) else { return };
        let Some(store_queue) = &mut entry.store_queue else { return };
        self.waiting_bytes += size(&message);
        let requester = if target == Target::Api { requester.info() } else { Value::Null };
        store_queue.waiting.push_back(Waiting::new(target, account.to_owned(), message, requester));
    }

    /// Keeps a traced message until its stream can take it, before the others if `is_first`.
    pub(crate) fn keep_traced(
        &mut self,
        stream: u64,
        message: Incoming,
        trace: Box<Trace>,
        is_first: bool,
    ) {
        let Some(entry) = self.streams.get_mut(&stream) else { return };
        let Some(store_queue) = &mut entry.store_queue else { return };
        self.waiting_bytes += size(&message);
        let waiting = Waiting::new(Target::Publish(stream), String::new(), message, Value::Null);
        store_queue.waiting.push_back(Waiting { trace: Some(trace), ..waiting });
        store_queue.waiting.rotate_right(usize::from(is_first));
    }

    /// Processes a bounded part of the work that waited for a stream. False if `id` is no stream, or nothing waited.
    pub(crate) fn dispatch_waiting(&mut self, id: u64, now: Timestamp, out: &mut dyn Host) -> bool {
        let entry = self.streams.get(&id);
        if entry.is_some_and(|entry| entry.phase() != Phase::Running) {
            return true;
        }
        if entry.is_some_and(|entry| entry.is_busy() && !entry.is_leased()) {
            self.run_unfinished(id, now, out);
            self.ready.push_back(id);
            return true;
        }
        if !self.change_subjects(id, out) {
            self.ready.push_back(id);
            return true;
        }
        if let Some(release) = self.next_release(id) {
            self.resume_release(id, release, now, out);
            self.ready.push_back(id);
            return true;
        }
        for handed_in in 0..HANDED_IN {
            if handed_in > 0 && out.is_turn_over() {
                break;
            }
            let Some(entry) = self.streams.get_mut(&id) else { return false };
            let Some(store_queue) = &mut entry.store_queue else { return false };
            if store_queue.is_leased {
                // The stream is queued again when its store returns.
                return true;
            }
            if entry.subject_changes.is_some()
                || store_queue.lags
                || !store_queue.releases.is_empty()
            {
                // The last message started work that must finish first.
                break;
            }
            store_queue.owed = store_queue.owed.saturating_sub(1);
            let Some(waiting) = store_queue.waiting.pop_front() else {
                entry.store_queue = None;
                self.busy = self.busy.saturating_sub(1);
                self.spawn_rollup(id);
                return true;
            };
            self.dispatch(waiting, now, out);
        }
        self.ready.push_back(id);
        true
    }

    fn dispatch(&mut self, waiting: Waiting, now: Timestamp, out: &mut dyn Host) {
        let Waiting { target, account, message, requester, read, done, trace } = waiting;
        self.waiting_bytes = self.waiting_bytes.saturating_sub(size(&message));
        let requester = RequesterInfo(requester);
        if let (Target::Publish(id), Some(trace)) = (target, trace) {
            self.publish_traced(id, message, trace, now, out);
        } else if read.is_some() || done.is_some() {
            let background =
                BackgroundWork { read, done: RefCell::new(done), ..BackgroundWork::default() };
            self.handle_request(&account, &message, &requester, background, now, out);
        } else {
            self.receive(target, &account, message, &requester, now, out);
        }
    }

    /// Keeps the requests that wait for a stream which is about to be deleted, and returns its account and name if there
    /// are any. In a cluster they are dropped: the stream may go on elsewhere.
    pub(crate) fn keep_requests_of(&mut self, id: u64) -> Option<(String, String)> {
        let entry = self.streams.get_mut(&id).filter(|_| self.settings.clustered.is_none())?;
        let waiting = std::mem::take(&mut entry.store_queue.as_mut()?.waiting);
        let name = (entry.account.clone(), entry.name.clone());
        (!waiting.is_empty()).then(|| {
            self.waiting_by_name.entry(name.clone()).or_default().extend(waiting);
            name
        })
    }

    /// Queues a request about a stream that is being created, or behind those that waited for a deleted stream of that
    /// name. Returns it if it need not wait.
    pub(crate) fn queue_by_name(
        &mut self,
        account: &str,
        message: Incoming,
        requester: &dyn Requester,
    ) -> Option<Incoming> {
        let name =
            stream_of_request(&message.subject).map(|name| (account.to_owned(), name.to_owned()));
        let Some(queue) = name.and_then(|name| self.waiting_by_name.get_mut(&name)) else {
            return Some(message);
        };
        self.waiting_bytes += size(&message);
        queue.push_back(Waiting::new(Target::Api, account.to_owned(), message, requester.info()));
        None
    }

    /// Answers the requests that are queued under a stream's name. Once that stream exists, the rest wait for it, before
    /// any message for it.
    pub(crate) fn dispatch_requests(
        &mut self,
        name: (String, String),
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let part = move |engine: &mut Shard, now, out: &mut dyn Host| {
            let Some(mut queue) = engine.waiting_by_name.remove(&name) else {
                return Progress::Done(());
            };
            for handed_in in 0.. {
                if engine.creations.contains_key(&name) {
                    // The end of the creation goes on with them.
                    queue.extend(engine.waiting_by_name.remove(&name).unwrap_or_default());
                    engine.waiting_by_name.insert(name.clone(), queue);
                    return Progress::Done(());
                }
                if queue.is_empty() {
                    return Progress::Done(());
                }
                if let Some(id) = engine.stream_id(&name.0, &name.1) {
                    engine.lag(id);
                    let entry = engine.streams.get_mut(&id);
                    if let Some(store_queue) = entry.and_then(|entry| entry.store_queue.as_mut()) {
                        queue.append(&mut store_queue.waiting);
                        store_queue.waiting = queue;
                    }
                    return Progress::Done(());
                }
                if handed_in == HANDED_IN || (handed_in > 0 && out.is_turn_over()) {
                    break;
                }
                let Some(waiting) = queue.pop_front() else { return Progress::Done(()) };
                // A result of a task is about the old stream. Messages for that find nothing.
                engine.dispatch(Waiting { read: None, done: None, ..waiting }, now, out);
            }
            engine.waiting_by_name.insert(name.clone(), queue);
            Progress::More
        };
        self.in_steps(part, |_, (), _, _| {}, now, out);
    }

    /// Defers the removal of messages that no consumer needs.
    pub(crate) fn release_later(&mut self, id: u64, release: Release) {
        let Some(entry) = self.streams.get_mut(&id) else { return };
        if entry.store_queue.is_none() {
            self.busy += 1;
            self.ready.push_back(id);
        }
        entry.store_queue.get_or_insert_default().releases.push_back(release);
    }

    fn next_release(&mut self, id: u64) -> Option<Release> {
        let store_queue = self.streams.get_mut(&id)?.store_queue.as_mut()?;
        if store_queue.is_leased { None } else { store_queue.releases.pop_front() }
    }

    /// Drops the messages that waited for a removed stream, and wakes the work that did.
    pub(crate) fn forget_waiting(&mut self, entry: &mut StreamEntry) {
        self.ready.extend(entry.waiting.drain(..));
        if let Some(store_queue) = entry.store_queue.take() {
            let bytes: usize =
                store_queue.waiting.iter().map(|waiting| size(&waiting.message)).sum();
            self.waiting_bytes = self.waiting_bytes.saturating_sub(bytes);
            self.busy = self.busy.saturating_sub(1);
        }
    }

    /// Whether so many bytes wait for tasks that the engine must take no more input.
    pub(crate) fn has_too_much_waiting(&self) -> bool {
        self.waiting_bytes > MAX_WAITING
    }
}

impl StoreQueue {
    /// Records a finished disk job.
    pub fn record_end(&mut self, owner: Owner) {
        self.ended.push(owner);
    }

    /// Records that a consumer's deadline has passed.
    pub fn record_due(&mut self, consumer: u64) {
        self.due.push(consumer);
    }
}
