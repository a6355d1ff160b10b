//! The account loader, the thread `accounts`: it fetches and applies account claims, handles their
//! expiry, and answers requests about them.
//!
//! The loader may block on the disk, but never on another server ([`loading`]). A connection that
//! needs an account sends a [`Command`] and gets `Notice::AccountFetched`.

use super::claims::ClaimsError;
use super::claims::{self, ActivationCheck, definition, next_activation_end, verify};
use super::resolver::FetchError;
use super::resolver::fetches::Fetches;
use super::resolver::{Resolver, warn_of_claims};
use crate::server::ServerServices;
use jiff::Timestamp;
use loading::{LoadTable, OnLoaded};
use nats_base::jwt::AccountClaims;
use nats_base::logging::Logger;
use nats_core::account::resolve_imports::UnlinkedImport;
use nats_core::account::trust::Trust;
use nats_core::account::{Account, AccountLimits, Accounts, Definition};
use nats_core::auth::jwt_user::{AccountFetchError, AccountFetcher, FetchCallback};
use nats_core::auth::operators::Operators;
use nats_core::delivery::Kind;
use nats_core::internal::{self, CommandQueue, Context, Inbox, Wake};
use parser::compat::quote::quote;
use requests::PackRequest;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError, Sender, SyncSender};
use std::time::{Duration, Instant};

mod loading;
mod requests;
mod synchronisation;

/// Claims that were applied this recently are not fetched again.
const REFETCH_AFTER: Duration = Duration::from_secs(1);
/// A fetch that takes longer is logged as a warning.
const SLOW_FETCH: Duration = Duration::from_secs(1);
/// Time between two attempts to fetch the system account.
const BOOTSTRAP_INTERVAL: Duration = Duration::from_secs(1);

/// A command for the account loader.
pub enum Command {
    /// Fetch an account.
    Fetch {
        /// The account's key.
        account: String,
        /// Called when the account is loaded or the fetch has failed.
        done: FetchCallback,
    },
    /// The configuration was reloaded; preloaded claims and the directory's files may have changed.
    Reload {
        /// The claims, by account.
        preloaded: BTreeMap<String, String>,
        /// The new resolver, if it has changed.
        resolver: Option<Resolver>,
        /// Dropped when the reload is done; nothing is sent on it.
        done: Sender<()>,
    },
    /// The URL resolver's result for an account.
    Fetched(String, Result<String, AccountFetchError>),
    /// JetStream has applied the accounts of the load with this number.
    Settled(u64),
    /// A link has opened to a server that may have newer claims.
    Synchronise,
}

/// Applies claims to accounts.
pub struct Applier<'a> {
    /// The accounts.
    pub accounts: &'a Accounts,
    /// The trusted operators.
    pub operators: &'a Operators,
    /// The log.
    pub log: &'a Logger,
    /// The cluster's name, for mappings.
    pub cluster: &'a str,
    /// Seconds since the epoch.
    pub now: i64,
}

impl Applier<'_> {
    /// Applies verified claims. Returns the accounts whose connections must be notified.
    pub(crate) fn apply(
        &self,
        account: &Arc<Account>,
        claims: &AccountClaims,
        token: &str,
    ) -> Vec<Arc<Account>> {
        let check = ActivationCheck { now: self.now, log: self.log };
        log_debug!(self.log, "Updating account claims: {}/{}", account.name, claims.base.name);

        let has_system_account = self.accounts.system().is_some();
        let changes = self.accounts.change(account, &check, |account| {
            account.set_trust(claims::trust(self.operators, claims, token));
            let expires = claims.base.expires;
            account.set_expired(expires != 0 && expires <= self.now);
            account.set_limits(claims::limits(claims));
            account.set_mappings(claims::mappings(claims, self.cluster, |source, error| {
                let name = &account.name;
                log_warn!(
                    self.log,
                    "Ignoring the mapping for {source:?} of account {name}: {error}"
                );
            }));
            account.set_trace_destination(claims::trace_destination(claims));
            definition(claims, has_system_account)
        });

        for unlinked in &changes.unlinked {
            self.report(unlinked);
        }
        changes.affected
    }

    fn report(&self, unlinked: &UnlinkedImport) {
        let UnlinkedImport { importer, exporter, kind, subject, reason, missing } = unlinked;
        let kind = kind.name();
        if *missing {
            log_error!(
                self.log,
                "Can't locate account [{exporter}] for import of [{subject}] {kind} (err={reason})"
            );
        } else {
            log_debug!(self.log, "Error adding {kind} import to account [{importer}]: {reason}");
        }
    }
}

/// The reason why the system account's claims cannot be applied at startup.
#[derive(Debug, thiserror::Error)]
pub enum SystemAccountError {
    /// The resolver has not returned the claims.
    #[error("error resolving system account: {0}")]
    Fetch(#[from] FetchError),
    /// The claims are refused.
    #[error("error resolving system account: {0}")]
    Claims(#[from] ClaimsError),
}

/// Applies the system account's claims at startup. If the claims are missing and the resolver is
/// not a memory resolver, the account trusts only its own key, so that the account's users can push
/// claims. Returns whether the claims still have to be fetched.
///
/// # Errors
/// The claims are missing or invalid, and cannot be pushed later.
pub fn prepare_system_account(
    applier: &Applier<'_>,
    resolver: &mut Resolver,
    single_operator: bool,
) -> Result<bool, SystemAccountError> {
    let Some(system) = applier.accounts.system() else { return Ok(false) };
    let token = resolver.fetch(&system.name, applier.now).map_err(SystemAccountError::Fetch);
    let fetched = token.and_then(|token| {
        Ok((verify(applier.operators, &system.name, &token, applier.now)?, token))
    });
    match fetched {
        Ok((claims, token)) => {
            applier.apply(system, &claims, &token);
            Ok(false)
        }
        Err(_) if single_operator && !matches!(resolver, Resolver::Memory(_)) => {
            log_notice!(applier.log, "Using bootstrapping system account");
            let issuer = applier.operators.trusted.iter().next().cloned().unwrap_or_default();
            system.set_trust(Trust {
                issuer,
                signing_keys: [(system.name.clone(), None)].into(),
                ..Trust::default()
            });
            Ok(true)
        }
        Err(error) => Err(error),
    }
}

struct AccountLoader {
    server: Arc<ServerServices>,
    operators: Operators,
    resolver: Resolver,
    /// The fetch threads of the URL resolver, if there is one.
    fetches: Option<Fetches>,
    /// The fetch threads of the previous resolver, which may still deliver results.
    former_fetches: Option<Fetches>,
    loading: LoadTable,
    context: Context,
    commands: Arc<CommandQueue<Command>>,
    /// The loader's internal client in the system account, if there is one.
    system: Option<Arc<internal::Client>>,
    subscriptions: Vec<internal::Interest>,
    /// The next expiry of each account or of one of its activations, in seconds since the epoch.
    due: BTreeMap<String, i64>,
    /// The last JWT of each deleted account. A peer that missed the deletion still serves that JWT,
    /// so the account is restored only by claims that differ from this JWT.
    deleted: BTreeMap<String, String>,
    next_bootstrap: Option<Instant>,
    next_check: Option<Instant>,
    sync: synchronisation::Schedule,
    /// The sequence number of the last `server` block sent.
    sequence: u64,
    /// The reply subject for synchronisation requests.
    sync_inbox: String,
    packing: VecDeque<PackRequest>,
    /// The confirmations of updates from other servers' clients, in the order in which they are due.
    delayed: VecDeque<requests::DelayedReply>,
}

/// Starts the account loader. The loader is ready for requests when this returns.
///
/// # Errors
/// The system cannot create a thread.
pub fn start(
    server: &Arc<ServerServices>,
    operators: Operators,
    resolver: Resolver,
    bootstraps: bool,
) -> io::Result<()> {
    let inbox = Inbox::new();
    let commands = Arc::new(CommandQueue::new(inbox.clone()));
    let loader_commands = commands.clone();
    let loader_server = server.clone();
    let loader_inbox = inbox.clone();
    let (subscribed, is_subscribed) = mpsc::sync_channel(1);

    internal::spawn(server.core(), "accounts", inbox, move |context| {
        let system = loader_server.core().system_account().map(|account| {
            internal::Client::new(loader_server.core(), Kind::System, account, &loader_inbox)
        });
        let fetches = fetches(&resolver, &loader_commands);
        let loader = AccountLoader {
            server: loader_server,
            operators,
            resolver,
            fetches,
            former_fetches: None,
            loading: LoadTable::default(),
            context,
            commands: loader_commands,
            system,
            subscriptions: Vec::new(),
            due: BTreeMap::new(),
            deleted: BTreeMap::new(),
            next_bootstrap: bootstraps.then(Instant::now),
            next_check: None,
            sync: synchronisation::Schedule::default(),
            sequence: 0,
            sync_inbox: String::new(),
            packing: VecDeque::new(),
            delayed: VecDeque::new(),
        };
        loader.run(&subscribed);
    })?;

    // If the thread has already ended, it has reported why.
    let _ = is_subscribed.recv();
    let _ = server.core().hooks.accounts.set(Arc::new(QueuedFetcher(Arc::clone(&commands))));
    let _ = server.account_loader.set(commands);
    Ok(())
}

/// Creates the fetch threads if the resolver is a URL resolver.
fn fetches(resolver: &Resolver, commands: &Arc<CommandQueue<Command>>) -> Option<Fetches> {
    let Resolver::Url(fetcher) = resolver else { return None };
    let fetcher = fetcher.clone();
    let commands = commands.clone();
    Some(Fetches::new(
        move |account| {
            fetcher.fetch(account).map_err(|error| {
                if error.is_outage() {
                    AccountFetchError::Unavailable(error.to_string())
                } else {
                    AccountFetchError::Lookup(error.to_string())
                }
            })
        },
        // Sending fails only at shutdown.
        move |account, fetched| drop(commands.send(Command::Fetched(account, fetched))),
    ))
}

fn unix_now() -> i64 {
    Timestamp::now().as_second()
}

impl AccountLoader {
    fn run(mut self, subscribed: &SyncSender<()>) {
        for account in self.server.core().accounts() {
            self.schedule_expiry(&account);
        }
        self.subscribe();
        // `start` waits until the subscriptions exist.
        let _ = subscribed.send(());
        self.watch_directory();

        loop {
            let wake = self.context.wait(self.deadline());
            while let Some(batch) = self.context.next_batch() {
                for message in batch.iter() {
                    self.handle_request(&message);
                }
                self.context.settle(batch);
            }

            for command in self.commands.take() {
                self.handle_command(command);
            }

            self.tick();
            self.send_claims_batch();
            if wake == Wake::Closed {
                return self.give_up();
            }
        }
    }

    fn deadline(&self) -> Option<Instant> {
        if !self.packing.is_empty() {
            return Some(Instant::now());
        }
        let now = unix_now();
        let due = self.due.values().min().map(|at| {
            let seconds = u64::try_from(at.saturating_sub(now)).unwrap_or(0);
            Instant::now() + Duration::from_secs(seconds)
        });
        let late = self.loading.deadline();
        let reply = self.delayed.front().map(|reply| reply.due);
        let others = [self.next_bootstrap, self.next_check, self.sync.deadline(), late, reply];
        others.into_iter().flatten().chain(due).min()
    }

    fn tick(&mut self) {
        let now = unix_now();
        let instant = Instant::now();
        let due: Vec<String> =
            self.due.iter().filter(|(_, at)| **at <= now).map(|(name, _)| name.clone()).collect();
        for name in due {
            self.handle_expiry(&name, now);
        }

        let is_due = |at: Option<Instant>| at.is_some_and(|at| at <= instant);
        if is_due(self.next_bootstrap) {
            self.bootstrap(instant);
        }
        if is_due(self.next_check) {
            self.expire_directory(now, instant);
        }
        if is_due(self.sync.deadline()) {
            self.synchronise(instant);
        }
        if is_due(self.loading.deadline()) {
            self.give_up_late(instant);
        }
        self.send_delayed(instant);
    }

    // ---- expiry ----

    /// Schedules the next expiry of the account or of one of its activations.
    fn schedule_expiry(&mut self, account: &Account) {
        let now = unix_now();
        let expires = account.trust().map_or(0, |trust| trust.expires);
        let own = (expires > now).then_some(expires);
        let activation = next_activation_end(&account.definition(), now);
        match own.into_iter().chain(activation).min() {
            Some(at) => _ = self.due.insert(account.name.clone(), at),
            None => _ = self.due.remove(&account.name),
        }
    }

    /// Handles the expiry of an account or of one of its activations.
    fn handle_expiry(&mut self, name: &str, now: i64) {
        self.due.remove(name);
        let Some(account) = self.server.core().account(name) else { return };
        let expires = account.trust().map_or(0, |trust| trust.expires);
        if expires != 0 && expires <= now {
            log_debug!(self.server.core().log, "Account [{name}] has expired");
            account.set_expired(true);
            return self.server.core().notify_account_changed(&account);
        }
        let log = self.server.core().log.clone();
        let check = ActivationCheck { now, log: &log };
        if self.server.core().account_registry().relink(&account, &check) {
            self.server.core().notify_account_changed(&account);
        }
        self.schedule_expiry(&account);
    }

    /// Tries to get the claims of the system account.
    fn bootstrap(&mut self, now: Instant) {
        self.next_bootstrap = Some(now + BOOTSTRAP_INTERVAL);
        let Some(system) = self.server.core().system_account().cloned() else { return };
        if system.trust().is_some_and(|trust| !trust.token.is_empty()) {
            self.next_bootstrap = None;
            let log = &self.server.core().log;
            log_notice!(log, "System account fetched and updated");
        } else if !std::mem::replace(&mut self.loading.bootstrapping, true) {
            self.load(&system.name, OnLoaded::Bootstrapped);
        }
    }

    fn expire_directory(&mut self, now: i64, instant: Instant) {
        let Some(directory) = self.resolver.directory() else { return };
        let check = u64::try_from(directory.check_interval()).unwrap_or(1);
        directory.expire(now);
        self.next_check = Some(instant + Duration::from_secs(check));
    }

    // ---- commands ----

    fn handle_command(&mut self, command: Command) {
        match command {
            Command::Fetch { account, done } => match self.loading.opening.get_mut(&account) {
                Some(opening) => opening.waiters.push(done),
                None => self.fetch(&account, done),
            },
            Command::Fetched(account, fetched) => self.fetched(&account, fetched),
            Command::Settled(load) => self.settled(load),
            Command::Synchronise => self.sync.hurry(Instant::now()),
            Command::Reload { preloaded, resolver, done } => {
                if let Some(resolver) = resolver {
                    self.set_resolver(resolver);
                }
                self.reload(&preloaded);
                drop(done);
            }
        }
    }

    /// Schedules expiry checks and synchronisation for the resolver's directory, if it has one.
    fn watch_directory(&mut self) {
        let now = Instant::now();
        let Some(directory) = self.resolver.directory() else {
            self.next_check = None;
            return;
        };

        let check = u64::try_from(directory.check_interval()).unwrap_or(1);
        self.sync.advance(now, directory.interval);
        self.next_check = Some(now + Duration::from_secs(check));
        self.warn_of_ignored_files();
    }

    fn warn_of_ignored_files(&mut self) {
        let Some(directory) = self.resolver.directory() else { return };
        for file in directory.take_ignored() {
            log_warn!(self.server.core().log, "{file}");
        }
    }

    /// Switches to another resolver.
    fn set_resolver(&mut self, resolver: Resolver) {
        // Keep the old fetch threads, so that fetches in progress still complete.
        let fetches = fetches(&resolver, &self.commands);
        self.former_fetches = std::mem::replace(&mut self.fetches, fetches);
        self.resolver = resolver;
        self.subscriptions.drain(..).for_each(internal::Interest::end);
        self.subscribe();
        self.watch_directory();
        self.sync.hurry(Instant::now());
    }

    fn reload(&mut self, preloaded: &BTreeMap<String, String>) {
        let now = unix_now();
        warn_of_claims(preloaded, &self.server.core().log);
        if let Err(error) = self.resolver.preload(preloaded, now) {
            log_error!(self.server.core().log, "{error}");
        }

        let mut changed = Vec::new();
        if let Resolver::Memory(tokens) = &mut self.resolver {
            tokens.retain(|account, _| preloaded.contains_key(account));
            changed.extend(preloaded.keys().cloned());
            for account in self.server.core().accounts() {
                if account.trust().is_some() && !preloaded.contains_key(&account.name) {
                    self.forget(&account, "removed");
                }
            }
        }
        if let Some(directory) = self.resolver.directory() {
            match directory.reread(now) {
                Ok(accounts) => changed.extend(accounts),
                Err(error) => log_error!(self.server.core().log, "{error}"),
            }
        }
        self.warn_of_ignored_files();

        for name in changed {
            if !self.is_loaded(&name) {
                self.load_if_awaited(&name);
            } else if self.update_from_resolver(&name, None).is_err()
                && let Some(account) = self.server.core().account(&name)
            {
                self.forget(&account, "bad claims");
            }
        }
    }

    /// Removes an account's claims, which disconnects its users until new claims arrive.
    fn forget(&mut self, account: &Arc<Account>, why: &str) {
        let name = quote(&account.name);
        log_notice!(self.server.core().log, "Reloaded: deleting account [{why}]: {name}");
        account.clear_trust();
        self.end_jetstream(account);
        let log = self.server.core().log.clone();
        let check = ActivationCheck { now: unix_now(), log: &log };
        let registry = self.server.core().account_registry();
        let changes = registry.change(account, &check, |_| Definition::default());
        for affected in changes.affected {
            self.server.core().notify_account_changed(&affected);
        }
        self.due.remove(&account.name);
    }

    fn is_loaded(&self, name: &str) -> bool {
        self.server.core().account(name).is_some_and(|account| account.trust().is_some())
    }

    // ---- claims ----

    /// Loads an account, if necessary, for a connection of one of its users.
    fn fetch(&mut self, name: &str, done: FetchCallback) {
        let Some(account) = self.server.core().account(name).filter(|a| a.trust().is_some()) else {
            return self.load(name, OnLoaded::Notify(done));
        };
        if !account.is_expired() {
            return done(Ok(()));
        }
        log_debug!(self.server.core().log, "Requested account [{name}] has expired");
        if account.updated().elapsed().is_ok_and(|age| age < REFETCH_AFTER) {
            return done(Err(AccountFetchError::Expired));
        }
        self.load(name, OnLoaded::NotifyRenewed(done));
    }

    fn apply(&mut self, claims: &AccountClaims, token: &str) {
        let server = self.server.clone();
        let account = server.core().account_registry().get_or_make(&claims.base.subject);
        let cluster = server.core().options().cluster.name.clone();
        let applier = Applier {
            accounts: server.core().account_registry(),
            operators: &self.operators,
            log: &server.core().log,
            cluster: &cluster,
            now: unix_now(),
        };
        for affected in applier.apply(&account, claims, token) {
            server.core().notify_account_changed(&affected);
        }
        self.deleted.remove(&account.name);
        server.core().expel_over_limit(&account);
        self.schedule_expiry(&account);
    }

    /// Applies claims to a loaded account, and runs `then` once they are in force.
    fn update(
        &mut self,
        account: &Arc<Account>,
        token: &str,
        then: Option<OnLoaded>,
    ) -> Result<(), String> {
        if account.trust().is_some_and(|trust| trust.token == token) {
            let name = &account.name;
            log_debug!(
                self.server.core().log,
                "Requested account update for [{name}], same claims detected"
            );
            if let Some(OnLoaded::Answer(reply, outcome)) = then {
                self.respond(&reply, outcome);
            }
            return Ok(());
        }
        let claims = verify(&self.operators, &account.name, token, unix_now())
            .map_err(|error| error.to_string())?;
        self.load_claims(claims, token.to_owned(), then);
        Ok(())
    }

    fn update_from_resolver(&mut self, name: &str, then: Option<OnLoaded>) -> Result<(), String> {
        let Some(account) = self.server.core().account(name) else { return Ok(()) };
        let token = self.resolver.fetch(name, unix_now()).map_err(|error| error.to_string())?;
        self.update(&account, &token, then)
    }

    /// Disables a deleted account and disconnects its users.
    fn disable(&mut self, name: &str) {
        let Some(account) = self.server.core().account(name) else { return };
        log_debug!(self.server.core().log, "Disable account {name} due to remove");
        if let Some(trust) = account.trust() {
            self.deleted.insert(name.to_owned(), trust.token.clone());
        }

        let log = self.server.core().log.clone();
        let check = ActivationCheck { now: unix_now(), log: &log };
        let changes = self.server.core().account_registry().change(&account, &check, |account| {
            account.clear_trust();
            account.set_limits(AccountLimits {
                max_subscriptions: 0,
                max_payload: 0,
                max_connections: 0,
                max_leafnodes: 0,
            });
            account.set_expired(true);
            Definition {
                stream_imports: Vec::new(),
                service_imports: Vec::new(),
                ..Definition::clone(&account.definition())
            }
        });

        for affected in changes.affected {
            self.server.core().notify_account_changed(&affected);
        }
        self.end_jetstream(&account);
        self.due.remove(name);
    }

    /// Removes the account from JetStream.
    fn end_jetstream(&self, account: &Account) {
        if let Some(handle) = self.server.jetstream() {
            handle.remove_account(account.name.clone());
        }
    }
}

/// Forwards the account fetches that logins trigger to the loader's thread.
struct QueuedFetcher(Arc<CommandQueue<Command>>);

impl AccountFetcher for QueuedFetcher {
    fn fetch(&self, account: String, done: FetchCallback) -> bool {
        self.0.send(Command::Fetch { account, done }).is_ok()
    }

    fn synchronise(&self) {
        // Sending fails only at shutdown.
        let _ = self.0.send(Command::Synchronise);
    }
}

impl ServerServices {
    /// Reloads the preloaded claims and the resolver after a configuration reload. Returns when all
    /// affected connections have been notified.
    pub fn reload_claims(&self, preloaded: &BTreeMap<String, String>, resolver: Option<Resolver>) {
        if let Some(commands) = self.account_loader() {
            let (done, wait) = mpsc::channel();
            // Sending fails only at shutdown.
            let _ = commands.send(Command::Reload { preloaded: preloaded.clone(), resolver, done });
            // The loader drops the sender when it is done. If it is stopping, it may never take the
            // command.
            let look_again = Duration::from_secs(1);
            while wait.recv_timeout(look_again) == Err(RecvTimeoutError::Timeout)
                && !commands.inbox().is_closed()
            {}
        }
    }
}
