//! Runs JetStream on this server: its configuration and its threads.
//!
//! The streams are spread over shards. Each shard is an engine ([`jetstream::shard::Shard`]) with
//! an inbox and a worker. Messages for a shard's streams and consumers arrive in its inbox. The
//! worker passes them to the engine, commits once, and sends the engine's output, so the streams
//! share one sync for all queued messages. Other threads query the workers with [`Handle::ask`] and
//! [`Handle::call_all`], and read counters that the workers update.

mod accounts;
mod backlog;
pub(crate) mod clock;
pub mod declared;
pub mod default_store;
mod domain;
mod driver;
pub mod inspection;
mod interests;
mod match_budget;
pub mod recovery;
mod relocation;
pub mod remote;
mod requester;
mod routing;
pub mod settings;
mod steps;
mod store_lock;
pub mod survey;
mod timed_disk;
mod warnings;
mod worker;

pub(crate) use settings::account_spec;
pub use settings::{StartError, check as check_options};
pub use steps::LongestStep;

use crate::operator::claims::ActivationCheck;
use crate::server::ServerServices;
use cluster::shard::{MetaReport, ServerShard, ShardCommand};
use jetstream::shard::accounts::usage::ServerUsage;
use jetstream::shard::{AccountsInUse, Host, Settings};
use jetstream_disk::{RealDisk, may_be_account, subdirectories};
use jetstream_util::time::Now;
use nats_base::config::options::Options;
use nats_base::config::options::jetstream::JetStreamOptions;
use nats_base::histogram::Snapshot;
use nats_base::nkey::{self, KeyType};
use nats_connections::server::HubEvent;
use nats_core::internal::{CommandQueue, Inbox};
use parking_lot::{Condvar, Mutex};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};
use steps::StepTimer;
use store_lock::StoreLock;

/// How long monitoring waits for the worker.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a stopping server waits for its consumers' new leaders, and how often it checks.
const MAX_HAND_OVER: Duration = Duration::from_secs(2);
const HAND_OVER_CHECK: Duration = Duration::from_millis(5);

/// The error text for a system account that is configured with JetStream.
pub const NOT_FOR_SYSTEM: &str = "Not allowed to enable JetStream on the system account";

/// A function that the worker runs on the engine.
type ShardCall = Box<dyn FnOnce(&mut ServerShard, Now, &mut dyn Host) + Send>;

/// The interface to JetStream for other threads.
pub struct Handle {
    settings: Settings,
    usage: Arc<ServerUsage>,
    /// One handle for each shard. Never empty.
    shards: Box<[ShardHandle]>,
    /// Held while a call goes to all shards, so that all shards receive such calls in the same
    /// order.
    broadcasting: Mutex<()>,
    /// Changes of accounts, for the thread `jetstream-open`.
    account_commands: CommandQueue<accounts::AccountCommand>,
    /// The accounts in use as of the last pass of each shard.
    accounts: Mutex<Accounts>,
    /// The meta group of a cluster, as of a recent pass.
    meta: Mutex<Option<MetaReport>>,
    needs_own_meta_group: AtomicBool,
    has_refused_extension: AtomicBool,
    failed: Mutex<Option<String>>,
    disabled: AtomicBool,
    disk_times: Arc<timed_disk::DiskTimes>,
    slow_syncs: timed_disk::SlowSyncs,
    /// Held until all workers have ended.
    lock: Mutex<Option<StoreLock>>,
    /// The shards whose workers have not ended, and the thread `jetstream-open`.
    running: Mutex<usize>,
    end: Condvar,
}

/// The state of a shard that other threads can read. The worker writes it in every pass, so the
/// state has a cache line of its own.
#[repr(align(128))]
struct ShardHandle {
    questions: CommandQueue<ShardCall>,
    /// Commands from the other shards of a clustered server.
    commands: CommandQueue<ShardCommand>,
    /// The API counters as of the shard's last pass.
    counts: Counts,
    needs_restart: AtomicBool,
    steps: StepTimer,
}

/// Which accounts use JetStream, on each shard and on all together.
struct Accounts {
    by_shard: Vec<AccountsInUse>,
    merged: Arc<AccountsInUse>,
}

/// Numbers that monitoring shows.
#[derive(Default)]
pub struct Counts {
    /// The number of API responses.
    pub api_total: AtomicU64,
    /// The number of API responses that were errors.
    pub api_errors: AtomicU64,
}

impl Handle {
    fn new(
        settings: Settings,
        usage: Arc<ServerUsage>,
        inboxes: &[Arc<Inbox>],
        disk_times: Arc<timed_disk::DiskTimes>,
        lock: Option<StoreLock>,
    ) -> Handle {
        let shard = |inbox: &Arc<Inbox>| ShardHandle {
            questions: CommandQueue::new(inbox.clone()),
            commands: CommandQueue::new(inbox.clone()),
            counts: Counts::default(),
            needs_restart: AtomicBool::new(false),
            steps: StepTimer::default(),
        };
        let by_shard = vec![AccountsInUse::default(); inboxes.len()];
        Handle {
            settings,
            usage,
            shards: inboxes.iter().map(shard).collect(),
            broadcasting: Mutex::new(()),
            account_commands: CommandQueue::new(Inbox::new()),
            accounts: Mutex::new(Accounts { by_shard, merged: Arc::default() }),
            meta: Mutex::new(None),
            needs_own_meta_group: AtomicBool::new(false),
            has_refused_extension: AtomicBool::new(false),
            failed: Mutex::new(None),
            disabled: AtomicBool::new(false),
            disk_times,
            slow_syncs: Default::default(),
            lock: Mutex::new(lock),
            running: Mutex::new(inboxes.len() + 1),
            end: Condvar::new(),
        }
    }

    /// The settings that JetStream was started with.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// The memory and storage that the server uses and has reserved.
    pub fn usage(&self) -> &ServerUsage {
        &self.usage
    }

    /// Returns the number of messages and requests queued for the workers.
    pub fn waiting(&self) -> usize {
        self.shards.iter().map(|shard| shard.questions.inbox().waiting()).sum()
    }

    /// Returns the histogram of disk sync durations.
    pub(crate) fn sync_durations(&self) -> Snapshot {
        self.disk_times.syncs().snapshot()
    }

    /// Whether a write or a sync of the store has hung for seconds.
    pub(crate) fn has_stalled_disk(&self) -> bool {
        self.disk_times.is_stalled(Instant::now())
    }

    /// Returns the number of a shard that is stuck in one step, for example in a read that never
    /// returns.
    pub(crate) fn stuck_shard(&self, now: Instant) -> Option<usize> {
        self.shards.iter().position(|shard| shard.steps.is_stuck(now))
    }

    /// The longest time for which a thread has held a shard's lock since the last call. Processor
    /// time is measured from the first call on.
    pub fn take_longest_step(&self) -> LongestStep {
        self.shards
            .iter()
            .map(|shard| shard.steps.take())
            .fold(LongestStep::default(), LongestStep::max)
    }

    /// Returns the number of API responses, and how many of them were errors.
    pub(crate) fn api_counts(&self) -> (u64, u64) {
        let load = |n: &AtomicU64| n.load(Ordering::Relaxed);
        self.shards.iter().fold((0, 0), |(total, errors), ShardHandle { counts, .. }| {
            (total + load(&counts.api_total), errors + load(&counts.api_errors))
        })
    }

    /// The accounts that use JetStream, or may use it.
    pub fn accounts(&self) -> Arc<AccountsInUse> {
        self.accounts.lock().merged.clone()
    }

    /// Records which accounts use JetStream on a shard, and merges that with the other shards.
    fn publish_accounts(&self, shard: usize, in_use: AccountsInUse) {
        let Accounts { by_shard, merged } = &mut *self.accounts.lock();
        by_shard[shard] = in_use;
        *merged = Arc::new(AccountsInUse {
            enabled: by_shard.iter().map(|shard| shard.enabled).max().unwrap_or(0),
            with_streams: by_shard.iter().flat_map(|shard| &shard.with_streams).cloned().collect(),
        });
    }

    /// The meta group as the worker last published it, a fraction of a second ago; `None` on a
    /// single server.
    pub fn meta(&self) -> Option<MetaReport> {
        self.meta.lock().clone()
    }

    /// Whether an error of the disk has stopped a stream or a RAFT log until the next start.
    pub fn needs_restart(&self) -> bool {
        self.shards.iter().any(|shard| shard.needs_restart.load(Ordering::Relaxed))
    }

    /// Returns whether the store directory was deleted, moved or replaced since startup. This
    /// accesses the disk, unless the disk has stalled.
    pub(crate) fn has_lost_store(&self) -> bool {
        let dir = &self.settings.store_dir;
        !self.has_stalled_disk() && self.lock.lock().as_ref().is_some_and(|it| it.is_displaced(dir))
    }

    /// Whether JetStream is neither stopped nor disabled.
    pub fn is_enabled(&self) -> bool {
        !self.disabled.load(Ordering::Relaxed)
    }

    /// Returns the number of shards.
    pub fn shard_count(&self) -> usize {
        self.shards.len()
    }

    /// Queries the first shard. Like every shard, the first shard knows the accounts, and in a
    /// cluster it also runs the meta group. See [`Handle::call_shard`].
    pub fn ask<T: Send + 'static>(
        &self,
        question: impl FnOnce(&mut ServerShard, Now, &mut dyn Host) -> T + Send + 'static,
    ) -> Option<T> {
        self.call_shard(0, question)
    }

    /// Makes a shard's worker run a function on its engine between two passes. Returns `None` on
    /// timeout, or if the worker has stopped.
    pub fn call_shard<T: Send + 'static>(
        &self,
        shard: usize,
        question: impl FnOnce(&mut ServerShard, Now, &mut dyn Host) -> T + Send + 'static,
    ) -> Option<T> {
        self.shards.get(shard)?.post(question)?.recv_timeout(REPLY_TIMEOUT).ok()
    }

    /// Queries all shards at once. Returns the replies by shard, or `None` unless all shards reply
    /// in time.
    pub fn call_all<T: Send + 'static>(
        &self,
        question: impl FnOnce(&mut ServerShard, Now, &mut dyn Host) -> T + Clone + Send + 'static,
    ) -> Option<Vec<T>> {
        let deadline = Instant::now() + REPLY_TIMEOUT;
        let wait = |response: Receiver<T>| {
            response.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok()
        };
        self.broadcast(question)?.into_iter().map(wait).collect()
    }

    /// Queues a call for every shard. Returns `None` if a shard has stopped.
    fn broadcast<T: Send + 'static>(
        &self,
        question: impl FnOnce(&mut ServerShard, Now, &mut dyn Host) -> T + Clone + Send + 'static,
    ) -> Option<Vec<Receiver<T>>> {
        let _in_sequence = self.broadcasting.lock();
        self.shards.iter().map(|shard| shard.post(question.clone())).collect()
    }

    /// In a cluster, transfers all leaderships of this server. Returns when the new leaders have
    /// taken over and have received the waiting requests, or on timeout.
    pub fn hand_over_leadership(&self) {
        if self.settings.clustered.is_none() {
            return;
        }
        let any = |shards: Option<Vec<bool>>| shards.is_some_and(|it| it.contains(&true));
        while any(self.call_all(|member, now, out| member.enter_lame_duck(now, out))) {}
        self.wait_while(ServerShard::is_handing_over);
    }

    /// Waits until no shard `is_busy`, but at most for [`MAX_HAND_OVER`].
    fn wait_while(&self, is_busy: fn(&ServerShard, Now) -> bool) {
        let deadline = Instant::now() + MAX_HAND_OVER;
        while let Some(shards) = self.call_all(move |member, now, _| is_busy(member, now))
            && shards.contains(&true)
            && Instant::now() < deadline
        {
            std::thread::sleep(HAND_OVER_CHECK);
        }
    }

    /// Returns [`ServerShard::needs_own_meta_group`] as last published, like [`Handle::meta`].
    pub fn needs_own_meta_group(&self) -> bool {
        self.needs_own_meta_group.load(Ordering::Relaxed)
    }

    /// Returns whether the system account's last connection to a hub was prevented from extending
    /// the hub's domain.
    pub(crate) fn has_refused_extension(&self) -> bool {
        self.has_refused_extension.load(Ordering::Relaxed)
    }

    /// Tells the shards about a leafnode connection to a hub.
    pub fn hub_event(&self, event: HubEvent) {
        // A stopped worker leads no group, so it need not be told.
        let (account, delay) = match event {
            HubEvent::ExtensionRefused => {
                self.has_refused_extension.store(true, Ordering::Relaxed);
                self.shards[0].post(|member, now, out| member.keep_own_meta_group(now, out));
                return;
            }
            HubEvent::SharesDomain(shares) => {
                self.has_refused_extension.store(false, Ordering::Relaxed);
                self.shards[0]
                    .post(move |member, now, out| member.set_extends_domain(shares, now, out));
                return;
            }
            HubEvent::Down(account, delay) => (account, Some(delay)),
            HubEvent::Up(account) => (account, None),
        };
        self.broadcast(move |member, now, out| member.observe_account(&account, delay, now, out));
    }

    /// Stops JetStream. When this returns, everything is stored and all subscriptions have ended.
    pub fn stop(&self) {
        self.disabled.store(true, Ordering::Relaxed);
        self.shards.iter().for_each(|shard| shard.questions.inbox().close());
        self.account_commands.inbox().close();
        let mut running = self.running.lock();
        while *running > 0 {
            self.end.wait(&mut running);
        }
    }

    /// Records that the workers of a shard, or the thread `jetstream-open`, have ended.
    fn record_end(&self) {
        let mut running = self.running.lock();
        *running -= 1;
        if *running == 0 {
            self.settings.remote.iter().for_each(|remote| remote.stop());
            *self.lock.lock() = None;
            self.end.notify_all();
        }
    }

    /// Marks JetStream as disabled because of `error`. Returns `false` if JetStream was already
    /// disabled.
    pub fn disable(&self, error: &str) -> bool {
        self.failed.lock().get_or_insert_with(|| error.to_owned());
        !self.disabled.swap(true, Ordering::Relaxed)
    }
}

impl ShardHandle {
    /// Queues a call for the worker. Returns the channel for the reply, or `None` if the worker has
    /// stopped.
    fn post<T: Send + 'static>(
        &self,
        question: impl FnOnce(&mut ServerShard, Now, &mut dyn Host) -> T + Send + 'static,
    ) -> Option<Receiver<T>> {
        let (response, replied) = sync_channel(1);
        let question: ShardCall = Box::new(move |engine, now, out| {
            // The caller may have timed out, or may not need a reply.
            let _ = response.send(question(engine, now, out));
        });
        self.questions.send(question).ok().map(|()| replied)
    }
}

/// Whether an account may use JetStream on this server.
pub(crate) fn is_enabled_for(server: &ServerServices, account: &str) -> bool {
    let enabled = server.jetstream().is_some_and(|handle| handle.is_enabled());
    enabled
        && settings::accounts(server.core(), &server.core().options())
            .iter()
            .any(|spec| spec.name == account && spec.limits.is_some())
}

/// Returns the accounts that have stored data, including accounts that the server does not know.
///
/// # Errors
/// The store directory cannot be listed.
pub(crate) fn stored_accounts(handle: &Handle) -> Result<Vec<String>, String> {
    let found = subdirectories(&RealDisk, &handle.settings().store_dir)
        .map_err(|error| format!("JetStream cannot list its store directory: {error}"))?;
    // Include broken symbolic links, because such a link may be the directory of an account with
    // streams.
    let names = found.into_iter().map(|it| it.unwrap_or_else(|link| link.name));
    Ok(names.filter(|name| may_be_account(name)).collect())
}

/// Applies the configured JetStream limits of accounts, and waits for the shards. Does nothing in
/// operator mode, where claims set the limits.
pub fn follow_accounts(server: &ServerServices, options: &Options) {
    let Some(handle) = server.jetstream() else { return };
    if server.core().authenticator().operators().is_some() {
        return;
    }
    let mut accounts = settings::accounts(server.core(), options);
    // Process accounts that lose JetStream first, because other accounts may need their
    // reservations.
    accounts.sort_by_key(|spec| spec.limits.is_some());
    let names: Vec<String> = accounts.iter().map(|spec| spec.name.clone()).collect();
    handle.keep_accounts(names);

    let (done, is_done) = sync_channel(1);
    let is_queued = handle.set_accounts(accounts, move || {
        // The caller may have given up.
        let _ = done.send(());
    });
    if is_queued {
        // A reload does not wait for a worker that hangs.
        let _ = is_done.recv_timeout(REPLY_TIMEOUT);
    }
}

/// Gives the meta group the thresholds of a reloaded configuration.
pub fn follow_meta_compaction(server: &ServerServices, options: &JetStreamOptions) {
    let Some(handle) = server.jetstream() else { return };
    let thresholds = settings::meta_compaction(options);
    handle.ask(move |member, _, _| member.set_meta_compaction(thresholds));
}

/// Tells the shards the name that a reload has given the cluster.
pub fn follow_cluster_name(server: &ServerServices, name: String) {
    if !name.is_empty()
        && let Some(handle) = server.jetstream()
    {
        handle.call_all(move |member, _, _| member.set_cluster_name(name));
    }
}

/// Fetches the claims of accounts that have stored data, so that their streams start before any of
/// their clients connect.
pub fn fetch_stored_accounts(server: &ServerServices) {
    let Some(handle) = server.jetstream() else { return };
    let names = match stored_accounts(&handle) {
        Ok(names) => names,
        Err(error) => {
            log_error!(server.core().log, "{error}");
            return;
        }
    };
    for name in names {
        let loaded = server.core().account(&name).is_some_and(|account| account.trust().is_some());
        if !loaded && nkey::is_public(KeyType::Account, &name) {
            // The account loader logs a failure.
            server.core().fetch_account_then(name, Box::new(|_| {}));
        }
    }
}

/// Routes the accounts' API requests to this server's JetStream if `runs_here`, and otherwise to
/// the servers of its cluster or domain. Call this before JetStream starts and after it has
/// stopped: a request that was routed to both destinations would be served twice.
pub fn route_api(server: &ServerServices, runs_here: bool) {
    let core = server.core();
    let options = core.options();
    let forwards = !runs_here && settings::is_clustered(&options);
    let check = ActivationCheck { now: jiff::Timestamp::now().as_second(), log: &core.log };
    for account in core.account_registry().set_forwards_jetstream(forwards, &check) {
        core.notify_account_changed(&account);
    }

    let domain = &options.jetstream.domain;
    if (runs_here || forwards) && !domain.is_empty() {
        core.map_domain(domain::of_system(domain), domain::mappings(domain));
    }
}

/// Starts JetStream if it is configured. Returns when all stored data has been recovered.
///
/// # Errors
/// Returns the reason why JetStream cannot start, worded as in the Go server.
pub fn start(
    server: &Arc<ServerServices>,
    options: &Options,
) -> Result<Option<Arc<Handle>>, StartError> {
    route_api(server, options.jetstream.enabled);
    if !options.jetstream.enabled {
        return Ok(None);
    }

    settings::check_cluster(server.core(), options)?;
    let settings = settings::of(server.core(), options)?;
    let lock =
        store_lock::take(&settings.store_dir, |text| log_warn!(server.core().log, "{text}"))?;
    worker::start(server, settings, lock).map(Some)
}
