//! Loads accounts, and the accounts that they import from, without blocking.
//!
//! A [`Load`] is the loading of one requested account. Each account that the load needs has at most
//! one [`LookUp`] at a time, which all loads share. Local resolvers answer immediately, a URL
//! resolver answers through [`Fetches`](crate::operator::resolver::fetches::Fetches), and other
//! NATS servers answer with messages. When a load has all its claims, the claims are applied,
//! exporters first.

use super::requests;
use super::{AccountLoader, BOOTSTRAP_INTERVAL, Command, FetchCallback, SLOW_FETCH, unix_now};
use crate::jetstream::account_spec;
use crate::operator::claims::{exporters, has_expired, verify};
use crate::operator::resolver::FetchError;
use crate::operator::updates::UpdateOutcome;
use crate::reply_subject;
use jetstream::shard::AccountSpec;
use jetstream_api::admission::Cause;
use nats_base::jwt::AccountClaims;
use nats_base::nkey::{self, KeyType};
use nats_core::account::Account;
use nats_core::auth::jwt_user::{AccountFetchError, FetchResult};
use nats_core::internal::{Interest, OutgoingMessage, ReceivedMessage};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

/// The maximum number of failed account lookups that are remembered. Any client can cause a failed
/// lookup by trying to log in.
const MAX_MISSING: usize = 16_384;

/// The action to take when a load has finished.
pub(super) enum OnLoaded {
    /// Report whether the account was loaded.
    Notify(FetchCallback),
    /// Report whether an expired account was renewed.
    NotifyRenewed(FetchCallback),
    /// Answer a request on this reply subject.
    Answer(requests::ReplyTo, UpdateOutcome),
    /// Finish an attempt to fetch the system account at startup.
    Bootstrapped,
}

/// The loading of one account and its exporters.
#[derive(Default)]
struct Load {
    name: String,
    /// For pushed claims, the number of the update; only the latest update is applied.
    update: Option<u64>,
    /// The verified claims collected so far.
    fetched: Vec<(AccountClaims, String)>,
    /// The accounts that are still being looked up for this load.
    wanted: BTreeSet<String>,
    /// Accounts whose lookup failed.
    failed: BTreeSet<String>,
    then: Vec<OnLoaded>,
}

/// An account that is being looked up.
struct LookUp {
    begun: Instant,
    /// The numbers of the loads that need the account.
    loads: Vec<u64>,
    /// The pending request to other servers, if any.
    requested: Option<PendingLookup>,
}

struct PendingLookup {
    reply: Vec<u8>,
    interest: Interest,
    deadline: Instant,
}

/// The result of a lookup: the account's claims and their JWT.
type LookupResult = Result<(AccountClaims, String), AccountFetchError>;

/// All loads and lookups. The number of loads is bounded by waiting connections and pushed claims.
#[derive(Default)]
pub(super) struct LoadTable {
    loads: BTreeMap<u64, Load>,
    look_ups: BTreeMap<String, LookUp>,
    /// Lookup results that are not yet passed to the loads.
    found: VecDeque<(String, LookupResult)>,
    /// The accounts whose last lookup failed. Streams or imports may wait for them.
    missing: BTreeSet<String>,
    /// The number of the latest pushed update of each account, while it is loading.
    updates: BTreeMap<String, u64>,
    /// Finished loads that wait for JetStream to apply their accounts.
    settling: BTreeMap<u64, (Vec<OnLoaded>, FetchResult)>,
    /// The new accounts of the loads in `settling`, by name.
    pub(super) opening: BTreeMap<String, OpeningAccount>,
    last: u64,
    pub(super) bootstrapping: bool,
}

/// A new account whose stored streams JetStream is opening. The account's logins wait, because the
/// clients would otherwise find no streams.
pub(super) struct OpeningAccount {
    load: u64,
    account: Arc<Account>,
    pub(super) waiters: Vec<FetchCallback>,
}

impl LoadTable {
    /// The earliest deadline of a request to other servers.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.look_ups
            .values()
            .filter_map(|l| l.requested.as_ref().map(|requested| requested.deadline))
            .min()
    }

    fn record_missing(&mut self, name: &str) {
        if nkey::is_public(KeyType::Account, name) {
            if self.missing.len() >= MAX_MISSING {
                self.missing.pop_first();
            }
            self.missing.insert(name.to_owned());
        }
    }

    /// Returns whether a load has failed to get the account, is still looking it up, or is about to
    /// apply claims that it found earlier.
    fn awaits(&self, name: &str) -> bool {
        let mut fetched = self.loads.values().flat_map(|load| &load.fetched);
        self.missing.contains(name)
            || self.look_ups.contains_key(name)
            || fetched.any(|(claims, _)| claims.base.subject == name)
    }

    fn next_number(&mut self) -> u64 {
        self.last += 1;
        self.last
    }
}

impl AccountLoader {
    /// Starts loading an account, or joins a load in progress.
    pub(super) fn load(&mut self, name: &str, then: OnLoaded) {
        let same = |load: &&mut Load| load.update.is_none() && load.name == name;
        if let Some(load) = self.loading.loads.values_mut().find(same) {
            return load.then.push(then);
        }
        let number = self.loading.next_number();
        let load = Load { name: name.to_owned(), then: vec![then], ..Load::default() };
        self.loading.loads.insert(number, load);
        self.require_account(number, name);
        self.report_loads();
    }

    /// Loads an account whose claims were just stored, if the account has been requested. Other
    /// accounts are loaded on demand, and errors in their claims are reported only then.
    pub(super) fn load_if_awaited(&mut self, name: &str) {
        if self.loading.awaits(name)
            && let Ok(token) = self.resolver.fetch(name, unix_now())
            && self.deleted.get(name) != Some(&token)
            && let Ok(claims) = verify(&self.operators, name, &token, unix_now())
        {
            self.load_claims(claims, token, None);
        }
    }

    /// Loads the exporters of verified claims, then applies the claims.
    pub(super) fn load_claims(
        &mut self,
        claims: AccountClaims,
        token: String,
        then: Option<OnLoaded>,
    ) {
        let number = self.loading.next_number();
        let name = claims.base.subject.clone();
        self.loading.updates.insert(name.clone(), number);
        let then = then.into_iter().collect();
        let load = Load { name, update: Some(number), then, ..Load::default() };
        self.loading.loads.insert(number, load);
        self.add_claims(number, claims, token);
        self.finish_if_complete(number);
        self.report_loads();
    }

    /// Adds an account to a load, and starts its lookup unless one is running.
    fn require_account(&mut self, number: u64, name: &str) {
        let Some(load) = self.loading.loads.get_mut(&number) else { return };
        load.wanted.insert(name.to_owned());
        if let Some(look_up) = self.loading.look_ups.get_mut(name) {
            return look_up.loads.push(number);
        }

        let look_up = LookUp { begun: Instant::now(), loads: vec![number], requested: None };
        self.loading.look_ups.insert(name.to_owned(), look_up);
        if !nkey::is_public(KeyType::Account, name) {
            let text = "will only fetch valid account keys";
            let refused = Err(AccountFetchError::Lookup(text.to_owned()));
            return self.loading.found.push_back((name.to_owned(), refused));
        }

        match &self.fetches {
            Some(fetches) => {
                if let Err(error) = fetches.fetch(name) {
                    self.finish_lookup(
                        name,
                        Err(AccountFetchError::Unavailable(error.to_string())),
                    );
                }
            }
            None => match self.resolver.fetch(name, unix_now()) {
                Ok(token) => self.finish_lookup(name, Ok(token)),
                Err(error @ (FetchError::UnknownAccount | FetchError::Url(_))) => {
                    self.finish_lookup(name, Err(AccountFetchError::Lookup(error.to_string())));
                }
                Err(FetchError::NotHere) => {
                    if let Err(error) = self.query_others(name) {
                        self.finish_lookup(name, Err(AccountFetchError::Lookup(error)));
                    }
                }
            },
        }
    }

    /// Asks the other servers for the claims of an account.
    fn query_others(&mut self, name: &str) -> Result<(), String> {
        let Some(system) = self.system.clone() else {
            return Err("eventing shut down".to_owned());
        };
        let reply = reply_subject(self.server.core()).into_bytes();
        let subject = format!("$SYS.REQ.ACCOUNT.{name}.CLAIMS.LOOKUP");
        let interest =
            system.subscribe(&reply, None, requests::LOOKUP_REPLY).map_err(|e| e.to_string())?;
        let request = OutgoingMessage {
            subject: subject.as_bytes(),
            reply: &reply,
            ..OutgoingMessage::default()
        };
        if !self.context.publisher.publish(&system, Cause::Request, &request) {
            interest.end();
            return Err("account jwt not found".to_owned());
        }

        if let Some(look_up) = self.loading.look_ups.get_mut(name) {
            let deadline = Instant::now() + self.resolver.timeout();
            look_up.requested = Some(PendingLookup { reply, interest, deadline });
        }
        Ok(())
    }

    /// Handles another server's response to a lookup. An empty response is ignored, since other
    /// servers may have the claims.
    pub(super) fn lookup_response(&mut self, message: &ReceivedMessage<'_>) {
        if message.body.is_empty() {
            return;
        }
        let requested = |look_up: &LookUp| {
            look_up.requested.as_ref().is_some_and(|requested| requested.reply == message.subject)
        };
        let found = self.loading.look_ups.iter().find(|(_, look_up)| requested(look_up));
        let Some(name) = found.map(|(name, _)| name.clone()) else { return };

        let token = String::from_utf8(message.body.to_vec());
        let token = token.map_err(|_| "account jwt not found".to_owned());
        let stored = token.and_then(|token| {
            self.resolver.store(&name, &token, unix_now())?;
            Ok(token)
        });
        self.finish_lookup(&name, stored.map_err(AccountFetchError::Lookup));
        self.report_loads();
    }

    /// Handles the URL resolver's result or timeout.
    pub(super) fn fetched(&mut self, name: &str, fetched: Result<String, AccountFetchError>) {
        self.finish_lookup(name, fetched);
        self.report_loads();
    }

    /// Fails the lookups whose requests to other servers have timed out.
    pub(super) fn give_up_late(&mut self, now: Instant) {
        let is_late =
            |l: &LookUp| l.requested.as_ref().is_some_and(|requested| requested.deadline <= now);
        let late = self.loading.look_ups.iter().filter(|(_, look_up)| is_late(look_up));
        let late: Vec<String> = late.map(|(name, _)| name.clone()).collect();
        for name in late {
            // Servers that lack the account do not answer, so a timeout is no outage.
            let error = AccountFetchError::Lookup("fetching jwt timed out".to_owned());
            self.finish_lookup(&name, Err(error));
        }
        self.report_loads();
    }

    /// Fails all lookups at shutdown.
    pub(super) fn give_up(&mut self) {
        let all: Vec<String> = self.loading.look_ups.keys().cloned().collect();
        for name in all {
            let text = "fetching jwt failed due to shutdown".to_owned();
            self.finish_lookup(&name, Err(AccountFetchError::Unavailable(text)));
        }
        self.report_loads();
        while let Some(number) = self.loading.settling.keys().next().copied() {
            self.settled(number);
        }
    }

    /// Logs and verifies the result of a lookup, and queues it for the loads.
    fn finish_lookup(&mut self, name: &str, fetched: Result<String, AccountFetchError>) {
        let Some(look_up) = self.loading.look_ups.get_mut(name) else { return };
        let took = look_up.begun.elapsed();
        if let Some(requested) = look_up.requested.take() {
            requested.interest.end();
        }

        let log = &self.server.core().log;
        let line =
            format!("Account [{name}] fetch took {}", parser::compat::duration::GoDuration(took));
        if took > SLOW_FETCH {
            log_warn!(log, "{line}");
        } else {
            log_debug!(log, "{line}");
        }

        // The health check must distinguish the streams of an expired account from streams that are
        // lost.
        let is_expired = |token: &String| has_expired(&self.operators, name, token, unix_now());
        if self.server.jetstream().is_some()
            && !self.is_loaded(name)
            && fetched.as_ref().is_ok_and(is_expired)
        {
            self.server.core().account_registry().get_or_make(name).set_expired(true);
        }

        if let Err(error) = &fetched {
            log_warn!(log, "Account fetch failed: {error}");
        }

        let expired = self.server.core().account(name).filter(|account| account.is_expired());
        let before = expired.and_then(|account| account.trust());
        let verified = fetched.and_then(|token| {
            if before.is_some_and(|trust| trust.token == token)
                || self.deleted.get(name) == Some(&token)
            {
                return Err(AccountFetchError::SameClaims);
            }
            let claims = verify(&self.operators, name, &token, unix_now());
            Ok((claims.map_err(|error| AccountFetchError::Lookup(error.to_string()))?, token))
        });
        self.loading.found.push_back((name.to_owned(), verified));
    }

    /// Passes lookup results to the loads. The loads may then start further lookups, which may
    /// complete immediately.
    fn report_loads(&mut self) {
        while let Some((name, found)) = self.loading.found.pop_front() {
            let Some(look_up) = self.loading.look_ups.remove(&name) else { continue };
            if found.is_err() && !self.is_loaded(&name) {
                self.loading.record_missing(&name);
            }
            for number in look_up.loads {
                let Some(load) = self.loading.loads.get_mut(&number) else { continue };
                load.wanted.remove(&name);
                match &found {
                    Ok((claims, token)) => self.add_claims(number, claims.clone(), token.clone()),
                    Err(error) if load.name == name && load.fetched.is_empty() => {
                        let error = error.clone();
                        self.finish(number, Err(error));
                        continue;
                    }
                    Err(_) => _ = load.failed.insert(name.clone()),
                }
                self.finish_if_complete(number);
            }
        }
    }

    /// Adds claims to a load, and looks up the accounts that they import from.
    fn add_claims(&mut self, number: u64, claims: AccountClaims, token: String) {
        let mut wanted: Vec<String> = exporters(&claims).map(str::to_owned).collect();
        wanted.retain(|name| !self.is_loaded(name));
        let Some(load) = self.loading.loads.get_mut(&number) else { return };
        load.fetched.push((claims, token));
        let is_known = |name: &String| {
            load.failed.contains(name)
                || load.wanted.contains(name)
                || load.fetched.iter().any(|(claims, _)| claims.base.subject == *name)
        };
        wanted.retain(|name| !is_known(name));
        wanted.sort_unstable();
        wanted.dedup();
        for name in wanted {
            self.require_account(number, &name);
        }
    }

    fn finish_if_complete(&mut self, number: u64) {
        if self.loading.loads.get(&number).is_some_and(|load| load.wanted.is_empty()) {
            self.finish(number, Ok(()));
        }
    }

    fn finish(&mut self, number: u64, result: FetchResult) {
        let Some(load) = self.loading.loads.remove(&number) else { return };
        let Load { name: wanted, update, fetched, then, .. } = load;

        let mut stored = Vec::new();
        for (claims, token) in exporters_first(fetched) {
            let name = &claims.base.subject;
            let should_apply = if update.is_some() && *name == wanted {
                // A later update may have finished first.
                self.loading.updates.get(name).copied() == update
            } else {
                // Another load may have applied this account already.
                let present = self.server.core().account(name).filter(|a| a.trust().is_some());
                // Reapplying the same claims would not renew an expired account.
                present.is_none_or(|account| {
                    let before = account.trust().map(|trust| trust.token.clone());
                    let before = before.unwrap_or_default();
                    before.is_empty() || (account.is_expired() && before != token)
                })
            };
            if should_apply {
                // Make the account's logins wait before applying the claims. Otherwise a login
                // could see the claims and proceed before JetStream is ready.
                if !self.is_loaded(name) {
                    self.hold_logins(name, number);
                }
                self.apply(&claims, &token);
                self.loading.missing.remove(name);
                stored.extend(self.jetstream_spec(name));
            }
        }

        if self.loading.updates.get(&wanted).copied() == update {
            self.loading.updates.remove(&wanted);
        }
        let result = result.and_then(|()| match self.server.core().account(&wanted) {
            Some(account) if update.is_none() && account.is_expired() => {
                Err(AccountFetchError::Expired)
            }
            _ => Ok(()),
        });

        // Wait for JetStream, so that a client that logs in next finds the new limits.
        let handle = if stored.is_empty() { None } else { self.server.jetstream() };
        self.loading.settling.insert(number, (then, result));
        let commands = self.commands.clone();
        let settled = move || {
            // This fails only if the account loader has stopped, and then it has completed all
            // loads.
            let _ = commands.send(Command::Settled(number));
        };
        if !handle.is_some_and(|handle| handle.set_accounts(stored, settled)) {
            self.settled(number);
        }
    }

    /// Makes the logins of a new account wait until its load has completed, so that JetStream is
    /// ready for its requests.
    fn hold_logins(&mut self, name: &str, load: u64) {
        if self.server.jetstream().is_some() {
            let account = self.server.core().account_registry().get_or_make(name);
            account.is_opening.store(true, Ordering::Relaxed);
            let before = self.loading.opening.remove(name);
            let waiters = before.map(|before| before.waiters).unwrap_or_default();
            self.loading.opening.insert(name.to_owned(), OpeningAccount { load, account, waiters });
        }
    }

    /// Returns JetStream's description of an account whose claims have been applied.
    fn jetstream_spec(&self, name: &str) -> Option<AccountSpec> {
        let account = self.server.core().account(name)?;
        if self.server.core().is_system_account(&account) {
            return None;
        }
        let limits = account.trust()?.jetstream.clone();
        Some(account_spec(&account, &self.server.core().options(), limits, false))
    }

    /// Completes a load by reporting its result to everything that waits for it.
    pub(super) fn settled(&mut self, number: u64) {
        let Some((then, result)) = self.loading.settling.remove(&number) else { return };
        self.loading.opening.retain(|_, opening| {
            if opening.load == number {
                opening.account.is_opening.store(false, Ordering::Relaxed);
                opening.waiters.drain(..).for_each(|done| done(Ok(())));
            }
            opening.load != number
        });

        for then in then {
            match then {
                OnLoaded::Notify(done) => done(result.clone()),
                OnLoaded::NotifyRenewed(done) => {
                    done(result.clone().map_err(|error| match error {
                        AccountFetchError::SameClaims | AccountFetchError::Unavailable(_) => error,
                        _ => AccountFetchError::Expired,
                    }))
                }
                OnLoaded::Answer(reply, outcome) => self.respond(&reply, outcome),
                OnLoaded::Bootstrapped => self.finish_bootstrap(result.is_ok()),
            }
        }
    }

    fn finish_bootstrap(&mut self, done: bool) {
        self.loading.bootstrapping = false;
        if done {
            self.next_bootstrap = None;
            log_notice!(self.server.core().log, "System account fetched and updated");
        } else {
            self.next_bootstrap = Some(Instant::now() + BOOTSTRAP_INTERVAL);
        }
    }
}

/// Sorts claims so that exporters come before their importers, as far as cycles allow.
fn exporters_first(all: Vec<(AccountClaims, String)>) -> Vec<(AccountClaims, String)> {
    let at: BTreeMap<String, usize> =
        all.iter().enumerate().map(|(at, (c, _))| (c.base.subject.clone(), at)).collect();
    let wanted: Vec<Vec<usize>> = all
        .iter()
        .map(|(claims, _)| exporters(claims).filter_map(|name| at.get(name).copied()).collect())
        .collect();

    let mut all: Vec<Option<(AccountClaims, String)>> = all.into_iter().map(Some).collect();
    let mut begun = vec![false; all.len()];
    let mut ordered = Vec::with_capacity(all.len());
    for start in 0..all.len() {
        // The search stack: each entry with the number of its exporters already visited.
        let mut path: Vec<(usize, usize)> = Vec::new();
        if let Some(begun @ false) = begun.get_mut(start) {
            *begun = true;
            path.push((start, 0));
        }
        while let Some((index, looked_at)) = path.last_mut() {
            let next = wanted.get(*index).and_then(|wanted| wanted.get(*looked_at)).copied();
            *looked_at += 1;
            match next {
                Some(next) => {
                    if let Some(begun @ false) = begun.get_mut(next) {
                        *begun = true;
                        path.push((next, 0));
                    }
                }
                None => {
                    ordered.extend(all.get_mut(*index).and_then(Option::take));
                    path.pop();
                }
            }
        }
    }
    ordered
}

#[cfg(test)]
mod tests {
    use super::*;
    use nats_base::jwt::ExportKind;
    use nats_base::jwt::import_export::Import;

    fn command(accounts: &[(&str, &str)]) -> String {
        let all = accounts.iter().map(|(name, imports)| {
            let mut claims = AccountClaims::new(name);
            let import = |from: char| Import {
                account: from.to_string(),
                share: ExportKind::Service,
                ..Import::default()
            };
            claims.account.imports = imports.chars().map(import).collect();
            (claims, String::new())
        });
        exporters_first(all.collect()).into_iter().map(|(c, _)| c.base.subject).collect()
    }

    #[test]
    fn accounts_are_sorted_after_their_exporters() {
        assert_eq!(command(&[("A", "B"), ("B", "C"), ("C", "")]), "CBA");
        assert_eq!(command(&[("A", "CB"), ("C", ""), ("B", "C")]), "CBA");
        assert_eq!(command(&[("A", "BC"), ("B", ""), ("C", "D"), ("D", "B")]), "BDCA");
        assert_eq!(command(&[("A", "X"), ("B", "")]), "AB");
        // If a cycle prevents such an order, each account still appears once.
        assert_eq!(command(&[("A", "B"), ("B", "CA"), ("C", "A")]), "CBA");
        assert_eq!(command(&[("A", "A")]), "A");
    }
}
