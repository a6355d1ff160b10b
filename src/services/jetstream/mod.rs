//! JetStream of this server: from its configuration to its thread (spec 07a §A1).
//!
//! The engine ([`jetstream::server::JetStream`]) belongs to one worker thread. What streams and
//! consumers subscribe to arrives in the worker's inbox; it hands all of it to the engine, commits
//! once, and sends what the engine says: one sync a stream for everything that was queued.
//! Others ask the worker by [`Handle::ask`], and read counters that it keeps.

mod domain;
mod driver;
mod measured;
mod relocation;
mod requester;
mod settings;
mod store_lock;
pub mod survey;
mod worker;

pub use settings::{StartError, check as check_options};
pub(crate) use settings::{facts, report_cluster_traffic};

use crate::base::config::options::jetstream::JetStreamOptions;
use crate::base::histogram::{Histogram, Snapshot};
use crate::base::nkey::{self, KeyType};
use crate::connections::server::HubEvent;
use crate::core::internal::{Inbox, Mail};
use crate::services::server::ServerServices;
use cluster::server::{Member, MetaReport};
use jetstream::server::usage::ServerUsage;
use jetstream::server::{AccountFacts, AccountsInUse, Level, Outside, Settings};
use jetstream::time::Timestamp;
use parking_lot::{Condvar, Mutex};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;
use store_lock::StoreLock;

/// How long monitoring waits for the worker.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Why an account does not get it.
pub const NOT_FOR_SYSTEM: &str = "Not allowed to enable JetStream on the system account";

/// What the worker is asked to do with the engine.
type Question = Box<dyn FnOnce(&mut Member, Timestamp, &mut dyn Outside) + Send>;

/// JetStream as other threads see it.
pub struct Handle {
    settings: Settings,
    usage: Arc<ServerUsage>,
    questions: Mail<Question>,
    /// Streams, consumers and answers of the API, as of the last pass of the worker.
    counts: Counts,
    /// The same for accounts.
    accounts: Mutex<Arc<AccountsInUse>>,
    /// The same for the meta group of a cluster.
    meta: Mutex<Option<MetaReport>>,
    failed: Mutex<Option<String>>,
    disabled: AtomicBool,
    syncs: Arc<Histogram>,
    /// Held until the worker has ended.
    lock: Mutex<Option<StoreLock>>,
    /// Whether the worker has ended.
    ended: Mutex<bool>,
    end: Condvar,
}

/// Numbers that monitoring shows.
#[derive(Default)]
pub struct Counts {
    /// Answers of the API.
    pub api_total: AtomicU64,
    /// Those that were errors.
    pub api_errors: AtomicU64,
}

impl Handle {
    fn new(
        settings: Settings,
        usage: Arc<ServerUsage>,
        inbox: Arc<Inbox>,
        syncs: Arc<Histogram>,
        lock: Option<StoreLock>,
    ) -> Handle {
        Handle {
            settings,
            usage,
            questions: Mail::new(inbox),
            counts: Counts::default(),
            accounts: Mutex::default(),
            meta: Mutex::new(None),
            failed: Mutex::new(None),
            disabled: AtomicBool::new(false),
            syncs,
            lock: Mutex::new(lock),
            ended: Mutex::new(false),
            end: Condvar::new(),
        }
    }

    /// How it is configured.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// What the server holds and promised.
    pub fn usage(&self) -> &ServerUsage {
        &self.usage
    }

    /// Messages and requests that wait for the worker.
    pub fn waiting(&self) -> usize {
        self.questions.inbox().waiting()
    }

    /// How long the disk took to make something durable, each time.
    pub fn sync_durations(&self) -> Snapshot {
        self.syncs.snapshot()
    }

    /// Answers of the API, and how many of them were errors.
    pub fn api_counts(&self) -> (u64, u64) {
        let load = |n: &AtomicU64| n.load(Ordering::Relaxed);
        (load(&self.counts.api_total), load(&self.counts.api_errors))
    }

    /// Which accounts use it, or may.
    pub fn accounts(&self) -> Arc<AccountsInUse> {
        self.accounts.lock().clone()
    }

    /// The meta group as the worker last published it, a fraction of a second ago; `None` on a single server.
    pub fn meta(&self) -> Option<MetaReport> {
        self.meta.lock().clone()
    }

    /// Why it takes nothing any more, if that is so.
    pub fn failed(&self) -> Option<String> {
        self.failed.lock().clone()
    }

    /// Whether it works.
    pub fn is_enabled(&self) -> bool {
        !self.disabled.load(Ordering::Relaxed)
    }

    /// Has the worker look at the engine between two passes. `None` if it does not come to it in
    /// time, or has ended.
    pub fn ask<T: Send + 'static>(
        &self,
        question: impl FnOnce(&mut Member, Timestamp, &mut dyn Outside) -> T + Send + 'static,
    ) -> Option<T> {
        let (answer, answered): (SyncSender<T>, _) = sync_channel(1);
        let question: Question = Box::new(move |engine, now, out| {
            // Whoever asked may have given up.
            let _ = answer.send(question(engine, now, out));
        });
        self.questions.send(question).ok()?;
        answered.recv_timeout(ANSWER_TIMEOUT).ok()
    }

    /// Tells the worker what an account may do from now on. When it knows, it calls `done`; `false`
    /// if it has ended.
    pub fn set_accounts(
        &self,
        accounts: Vec<AccountFacts>,
        done: impl FnOnce() + Send + 'static,
    ) -> bool {
        let question: Question = Box::new(move |engine, now, out| {
            for facts in accounts {
                let name = facts.name.clone();
                if let Err(error) = engine.set_account(facts, now, out) {
                    let text = format!("Error configuring jetstream for account [{name}]: {error}");
                    out.log(Level::Error, &text);
                }
            }
            engine.accounts_changed(now, out);
            done();
        });
        self.questions.send(question).is_ok()
    }

    /// In a cluster, hands over everything that this server leads. Returns when the successors have been told.
    pub fn hand_over_leadership(&self) {
        if self.settings.clustered.is_some() {
            self.ask(|member, now, out| member.enter_lame_duck(now, out));
        }
    }

    /// Tells the worker about a leafnode connection to a hub.
    pub fn hub_event(&self, event: HubEvent) {
        // A worker that has ended leads nothing.
        let _ = self.questions.send(Box::new(move |member, now, out| match event {
            HubEvent::SharesDomain(shares) => member.set_extends_domain(shares, now, out),
            HubEvent::Down(account, delay) => {
                member.observe_account(&account, Some(delay), now, out)
            }
            HubEvent::Up(account) => member.observe_account(&account, None, now, out),
        }));
    }

    /// Tells the worker that an account is deleted.
    pub fn remove_account(&self, name: String) {
        // A worker that has ended has nothing to remove.
        let _ = self.questions.send(Box::new(move |engine, now, out| {
            engine.remove_account(&name, now, out);
            engine.accounts_changed(now, out);
        }));
    }

    /// Ends it: everything is stored, and nothing subscribed to, when this returns.
    pub fn stop(&self) {
        self.disabled.store(true, Ordering::Relaxed);
        self.questions.inbox().close();
        let mut ended = self.ended.lock();
        while !*ended {
            self.end.wait(&mut ended);
        }
    }

    /// The worker has ended.
    fn note_end(&self) {
        *self.lock.lock() = None;
        *self.ended.lock() = true;
        self.end.notify_all();
    }

    /// It takes nothing any more, for this reason.
    pub fn disable(&self, error: &str) {
        *self.failed.lock() = Some(error.to_owned());
        self.disabled.store(true, Ordering::Relaxed);
    }
}

/// Whether an account may use JetStream on this server.
pub fn is_enabled_for(server: &ServerServices, account: &str) -> bool {
    let enabled = server.jetstream().is_some_and(|handle| handle.is_enabled());
    enabled
        && settings::accounts(server, &server.options())
            .iter()
            .any(|facts| facts.name == account && facts.limits.is_some())
}

/// The accounts that something is stored for, whether they are known or not.
pub fn stored_accounts(handle: &Handle) -> Vec<String> {
    // Without the directory nothing is stored.
    let entries = std::fs::read_dir(&handle.settings().store_dir).into_iter().flatten().flatten();
    let directories = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    let names = directories.filter_map(|entry| entry.file_name().into_string().ok());
    names.filter(|name| !name.starts_with('.')).collect()
}

/// Lets accounts do what the configuration says of them now. Returns when that is so. With operators,
/// claims say it.
pub fn follow_accounts(server: &ServerServices) {
    let Some(handle) = server.jetstream() else { return };
    if server.authenticator().operators().is_some() {
        return;
    }
    let mut accounts = settings::accounts(server, &server.options());
    // What some give up may be promised to others.
    accounts.sort_by_key(|facts| facts.limits.is_some());
    let names: Vec<String> = accounts.iter().map(|facts| facts.name.clone()).collect();
    handle.ask(move |engine, now, out| {
        engine.keep_accounts(&names, now, out);
        engine.accounts_changed(now, out);
    });
    let (done, is_done) = sync_channel(1);
    // Whoever reloads does not wait for a worker that hangs.
    if handle.set_accounts(accounts, move || {
        // Whoever waited may have given up.
        let _ = done.send(());
    }) {
        let _ = is_done.recv_timeout(ANSWER_TIMEOUT);
    }
}

/// Gives the meta group the thresholds of a reloaded configuration.
pub fn follow_meta_compaction(server: &ServerServices, options: &JetStreamOptions) {
    let (Some(handle), thresholds) = (server.jetstream(), settings::meta_compaction(options))
    else {
        return;
    };
    handle.ask(move |member, _, _| member.set_meta_compaction(thresholds));
}

/// Has the claims of accounts fetched that something is stored for, so that their streams are there
/// before anybody of theirs is.
pub fn fetch_stored_accounts(server: &ServerServices) {
    let Some(handle) = server.jetstream() else { return };
    for name in stored_accounts(&handle) {
        let loaded = server.account(&name).is_some_and(|account| account.trust().is_some());
        if !loaded && nkey::is_public(KeyType::Account, &name) {
            // Whether there are any is the log's business.
            server.fetch_account_then(name, Box::new(|_| {}));
        }
    }
}

/// Starts JetStream where it is configured. Returns when everything stored is back.
///
/// # Errors
/// What keeps it from starting, as the reference words it.
pub fn start(server: &Arc<ServerServices>) -> Result<Option<Arc<Handle>>, StartError> {
    let options = server.options();
    if !options.jetstream.enabled {
        return Ok(None);
    }
    settings::check_cluster(server, &options)?;
    let settings = settings::of(server, &options)?;
    if let Some(domain) = &settings.domain {
        server.map_domain(domain::of_system(domain), domain::mappings(domain));
    }
    let lock = store_lock::take(server, &settings.store_dir)?;
    worker::start(server, settings, lock).map(Some)
}
