//! Changes of accounts while the server runs: a reload, or claims that are fetched or updated.
//!
//! All shards get the same changes in the same order. On a single server an account may bring stored streams, and a
//! store without an index takes seconds to open. So changes pass through the thread `jetstream-open`, which opens
//! the stores while the shards go on, and then hands them over with the change. In a cluster the assignments decide
//! what is opened, and changes go straight to the shards.

use super::Handle;
use super::worker::now;
use crate::base::process::scheduling::in_background;
use crate::core::internal::Wake;
use cluster::server::Member;
use jetstream::server::{AccountFacts, Level, OpenedAccount, Outside};
use jetstream::time::Timestamp;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// How often the thread checks whether JetStream has stopped while it waits for a shard.
const STOP_CHECK: Duration = Duration::from_millis(50);

/// A change that waits for those before it.
pub(super) type AccountOrder = Box<dyn FnOnce(&Handle) + Send>;

/// Opened streams by shard, and by the position of their account in the change.
type OpenedAccounts = BTreeMap<(usize, usize), OpenedAccount>;

/// New limits of accounts, on their way to all shards.
struct AccountChanges<F: FnOnce()> {
    /// Each with whether it is admitted, which the first shard to get there decides for all.
    accounts: Vec<(AccountFacts, OnceLock<bool>)>,
    opened: Mutex<OpenedAccounts>,
    /// Shards that have not applied them yet, and what the last one calls.
    left: Mutex<(usize, Option<F>)>,
}

impl<F: FnOnce()> AccountChanges<F> {
    fn apply(&self, engine: &mut Member, now: Timestamp, out: &mut dyn Outside) {
        for (position, (facts, verdict)) in self.accounts.iter().enumerate() {
            let is_admitted = *verdict.get_or_init(|| {
                let Err(error) = engine.admit_account(facts, out) else { return true };
                let name = &facts.name;
                let text = format!("Error configuring jetstream for account [{name}]: {error}");
                out.log(Level::Error, &text);
                false
            });
            let opened = self.opened.lock().remove(&(engine.shard().index, position));
            engine.apply_opened_account(facts.clone(), is_admitted, opened, now, out);
        }
        engine.accounts_changed(now, out);
        let done = {
            let (left, done) = &mut *self.left.lock();
            *left -= 1;
            done.take_if(|_| *left == 0)
        };
        if let Some(done) = done {
            done();
        }
    }
}

impl Handle {
    /// Tells all shards what accounts may do from now on. `done` is called when they know, or JetStream has
    /// stopped meanwhile. Returns `false` if it had stopped before.
    pub fn set_accounts(
        &self,
        accounts: Vec<AccountFacts>,
        done: impl FnOnce() + Send + 'static,
    ) -> bool {
        self.order(move |handle| {
            let changes = Arc::new(AccountChanges {
                opened: Mutex::new(handle.open_stored(&accounts).unwrap_or_default()),
                accounts: accounts.into_iter().map(|facts| (facts, OnceLock::new())).collect(),
                left: Mutex::new((handle.shards.len(), Some(done))),
            });
            let shared = changes.clone();
            if handle.broadcast(move |engine, now, out| shared.apply(engine, now, out)).is_none() {
                let done = changes.left.lock().1.take();
                done.into_iter().for_each(|done| done());
            }
        })
    }

    /// Tells all shards that an account is deleted.
    pub fn remove_account(&self, name: String) {
        // A worker that has ended has nothing to remove.
        self.order(move |handle| {
            handle.broadcast(move |engine, now, out| {
                engine.remove_account(&name, now, out);
                engine.accounts_changed(now, out);
            });
        });
    }

    /// Tells all shards that only these accounts are left.
    pub(super) fn keep_accounts(&self, names: Vec<String>) {
        self.order(move |handle| {
            handle.broadcast(move |engine, now, out| {
                engine.keep_accounts(&names, now, out);
                engine.accounts_changed(now, out);
            });
        });
    }

    /// Makes a change after those before it. `false` if JetStream has stopped.
    fn order(&self, change: impl FnOnce(&Handle) + Send + 'static) -> bool {
        if self.settings.clustered.is_some() {
            change(self);
            return true;
        }
        self.account_orders.send(Box::new(change)).is_ok()
    }

    /// The thread `jetstream-open`. It runs until JetStream stops.
    pub(super) fn change_accounts(&self) {
        loop {
            let wake = self.account_orders.inbox().receive(&mut VecDeque::new(), None);
            self.account_orders.take().into_iter().for_each(|change| change(self));
            if wake == Wake::Closed {
                return self.note_end();
            }
        }
    }

    /// Opens the streams that these accounts would bring back. `None` in a cluster, or if JetStream stops.
    fn open_stored(&self, accounts: &[AccountFacts]) -> Option<OpenedAccounts> {
        if self.settings.clustered.is_some() {
            return None;
        }
        let accounts: Arc<[AccountFacts]> = accounts.into();
        let answers = self.broadcast(move |engine, _, _| {
            accounts.iter().map(|facts| engine.account_opener(facts)).collect::<Vec<_>>()
        })?;
        // Every shard has applied the earlier changes once it has answered, and so has closed what they stop.
        let openers: Vec<_> =
            answers.iter().map(|answer| self.wait_for(answer)).collect::<Option<_>>()?;
        let mut opened = OpenedAccounts::new();
        for (shard, openers) in openers.into_iter().enumerate() {
            for (position, opener) in openers.into_iter().enumerate() {
                let found = opener.map(|opener| in_background(|| opener.open(now())));
                opened.extend(found.map(|found| ((shard, position), found)));
            }
        }
        Some(opened)
    }

    /// Waits for a shard's answer as long as JetStream runs.
    fn wait_for<T>(&self, answer: &Receiver<T>) -> Option<T> {
        loop {
            match answer.recv_timeout(STOP_CHECK) {
                Err(RecvTimeoutError::Timeout) if !self.account_orders.inbox().is_closed() => {}
                outcome => return outcome.ok(),
            }
        }
    }
}
