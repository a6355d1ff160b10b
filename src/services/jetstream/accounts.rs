//! Applies account changes while the server runs: after a reload, or when claims are fetched or
//! updated.
//!
//! Adding or removing an account may start or stop many stored streams, and a store without an
//! index takes seconds to open. The thread `jetstream-open` therefore applies the changes one at a
//! time. It opens and closes the stores while the shards keep running, and has each shard start or
//! stop the streams in bounded steps. In a cluster, the assignments decide which stores are opened.

use super::Handle;
use super::clock::now;
use cluster::shard::ServerShard;
use jetstream::shard::{AccountSpec, Host, Level, OpenedAccount};
use jetstream_util::cpu_yield::paced;
use jetstream_util::time::Now;
use nats_base::process::scheduling::in_background;
use nats_core::internal::Wake;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// How often the thread checks whether JetStream has stopped while it waits for a shard.
const STOP_CHECK: Duration = Duration::from_millis(50);

/// A queued account change.
pub(super) type AccountCommand = Box<dyn FnOnce(&Handle) + Send>;

/// Opened streams by shard, and by the position of their account in the change.
type OpenedAccounts = BTreeMap<(usize, usize), OpenedAccount>;

/// New account limits to be applied on all shards.
struct AccountChanges {
    /// The accounts, and whether each is admitted. The first shard to process an account decides
    /// for all shards.
    accounts: Vec<(AccountSpec, OnceLock<bool>)>,
    opened: Mutex<OpenedAccounts>,
}

impl AccountChanges {
    fn apply(&self, engine: &mut ServerShard, now: Now, out: &mut dyn Host) {
        for (position, (spec, verdict)) in self.accounts.iter().enumerate() {
            let is_admitted = *verdict.get_or_init(|| {
                let Err(error) = engine.engine_mut().admit_account(spec, now, out) else {
                    return true;
                };
                let name = &spec.name;
                let text = format!("Error configuring jetstream for account [{name}]: {error}");
                out.log(Level::Error, &text);
                false
            });

            // Leave the stores of a refused account in `opened`, so that the thread that opened
            // them also frees them.
            let key = (engine.engine().shard().index, position);
            let opened = if is_admitted { self.opened.lock().remove(&key) } else { None };
            engine.engine_mut().apply_opened_account(spec.clone(), is_admitted, opened, now, out);
        }
        engine.accounts_changed(now, out);
    }
}

impl Handle {
    /// Sends the accounts' new limits to all shards. `done` is called when the shards have applied
    /// them, or when JetStream stops. Returns `false` if JetStream had already stopped.
    pub fn set_accounts(
        &self,
        accounts: Vec<AccountSpec>,
        done: impl FnOnce() + Send + 'static,
    ) -> bool {
        self.enqueue_change(move |handle| {
            handle.apply_accounts(accounts);
            done();
        })
    }

    /// Tells all shards that an account is deleted.
    pub fn remove_account(&self, name: String) {
        // A worker that has ended has nothing to remove.
        self.enqueue_change(move |handle| _ = handle.unload_account(&name));
    }

    /// Tells all shards that only these accounts are left.
    pub(super) fn keep_accounts(&self, names: Vec<String>) {
        self.enqueue_change(move |handle| {
            let known =
                handle.on_shard(0, |engine, _, _| engine.engine().accounts().account_names());
            let kept: BTreeSet<String> = names.into_iter().collect();
            for name in known.iter().flatten().filter(|name| !kept.contains(*name)) {
                handle.unload_account(name);
            }
        });
    }

    /// Queues a change for the thread `jetstream-open`. Returns `false` if JetStream has stopped.
    fn enqueue_change(&self, change: impl FnOnce(&Handle) + Send + 'static) -> bool {
        self.account_commands.send(Box::new(change)).is_ok()
    }

    /// Runs the thread `jetstream-open` until JetStream stops.
    pub(super) fn change_accounts(&self) {
        loop {
            let wake = self.account_commands.inbox().receive(&mut VecDeque::new(), None);
            self.account_commands.take().into_iter().for_each(|change| change(self));
            if wake == Wake::Closed {
                return self.record_end();
            }
        }
    }

    /// Passes the accounts to all shards, and starts the accounts' stored streams. Returns `None`
    /// if JetStream stops.
    fn apply_accounts(&self, accounts: Vec<AccountSpec>) -> Option<()> {
        let opened = self.open_stored(&accounts)?;
        let names = opened.keys().filter_map(|(_, position)| accounts.get(*position));
        let recovering: BTreeSet<String> = names.map(|spec| spec.name.clone()).collect();
        let changes = Arc::new(AccountChanges {
            opened: Mutex::new(opened),
            accounts: accounts.into_iter().map(|spec| (spec, OnceLock::new())).collect(),
        });

        let shared = changes.clone();
        self.on_all_shards(move |engine, now, out| shared.apply(engine, now, out))?;

        for name in recovering {
            loop {
                let name = name.clone();
                let has_more = self.on_all_shards(move |engine, now, out| {
                    engine.engine_mut().recover_account_step(&name, now, out)
                })?;
                if !has_more.contains(&true) {
                    break;
                }
            }
            self.on_all_shards(move |engine, _, _| engine.engine_mut().end_recovery(&name))?;
        }
        Some(())
    }

    /// Opens the stored streams of these accounts. Returns `None` if JetStream stops.
    fn open_stored(&self, accounts: &[AccountSpec]) -> Option<OpenedAccounts> {
        let mut opened = OpenedAccounts::new();
        if self.settings.clustered.is_some() {
            return Some(opened);
        }

        let accounts: Arc<[AccountSpec]> = accounts.into();
        let openers = self.on_all_shards(move |engine, _, _| {
            accounts.iter().map(|spec| engine.engine().account_opener(spec)).collect::<Vec<_>>()
        })?;
        for (shard, openers) in openers.into_iter().enumerate() {
            for (position, opener) in openers.into_iter().enumerate() {
                if let Some(opener) = opener {
                    let found = in_background(|| paced(|| opener.open(now())));
                    opened.insert((shard, position), found);
                }
            }
        }

        // Most accounts have no stored data, and can be served immediately.
        let stored = opened.iter().filter(|(_, found)| !found.is_empty());
        let stored: BTreeSet<usize> = stored.map(|((_, position), _)| *position).collect();
        opened.retain(|(_, position), _| stored.contains(position));
        Some(opened)
    }

    /// Stops the streams of an account, closes their files, and removes the account. Returns `None`
    /// if JetStream stops.
    fn unload_account(&self, name: &str) -> Option<()> {
        let parallel_for =
            self.on_shard(0, |engine, _, _| engine.engine().files().parallel_for().clone())?;
        // The first shard holds the account's API subscription, so it is unloaded first to stop
        // requests early.
        for shard in 0..self.shards.len() {
            let mut warnings: Vec<String> = Vec::new();
            loop {
                let name = name.to_owned();
                let part = self.on_shard(shard, move |engine, now, out| {
                    warnings.iter().for_each(|warning| out.log(Level::Warn, warning));
                    engine.remove_account_step(&name, now, out)
                });
                let Some(closing) = part? else { break };
                warnings = in_background(|| closing.run(&parallel_for, now()));
            }
        }
        Some(())
    }

    /// Asks one shard, and waits for the reply as long as JetStream runs.
    fn on_shard<T: Send + 'static>(
        &self,
        shard: usize,
        question: impl FnOnce(&mut ServerShard, Now, &mut dyn Host) -> T + Send + 'static,
    ) -> Option<T> {
        self.wait_for(&self.shards.get(shard)?.post(question)?)
    }

    /// Asks all shards at once, and waits for their replies as long as JetStream runs.
    fn on_all_shards<T: Send + 'static>(
        &self,
        question: impl FnOnce(&mut ServerShard, Now, &mut dyn Host) -> T + Clone + Send + 'static,
    ) -> Option<Vec<T>> {
        self.broadcast(question)?.iter().map(|response| self.wait_for(response)).collect()
    }

    /// Waits for a shard's reply.
    fn wait_for<T>(&self, response: &Receiver<T>) -> Option<T> {
        loop {
            match response.recv_timeout(STOP_CHECK) {
                Err(RecvTimeoutError::Timeout) if self.has_workers() => {}
                Err(_) => return response.try_recv().ok(),
                Ok(response) => return Some(response),
            }
        }
    }

    /// Returns whether a shard may still reply. A reply may contain files that must be closed, so
    /// callers keep waiting as long as this is true.
    fn has_workers(&self) -> bool {
        *self.running.lock() > 1
    }
}
