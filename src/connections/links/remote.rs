//! The subscriptions of a peer, tracked by its connection.
//!
//! Subscriptions are added to an account in batches, so that a read takes the sublist's lock
//! rarely.

use ::sublist::Subscription as _;
use ::sublist::subject::subject_has_wildcard;
use ahash::RandomState;
use cluster_links::leafnodes::LOOP_MARK;
use hashbrown::HashTable;
use nats_core::account::Account;
use nats_core::delivery::Kind;
use nats_core::peers::link::{Link, Remote};
use nats_core::server::ServerCore;
use nats_core::subscription::{Destination, Subscription};
use parking_lot::Mutex;
use parser::link::Interest;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Minimum interval between attempts to fetch an account.
const FETCH_AGAIN: Duration = Duration::from_secs(1);

/// The maximum number of subscriptions of a closed link that its reactor removes itself: a few
/// milliseconds of work.
const MAX_FORGOTTEN_IN_A_TURN: usize = 8192;
/// The maximum number of wildcard subscriptions in a batch. Each subscription is compared with
/// every cached subject, and a turn cannot end within a batch.
const MAX_BATCHED_WILDCARDS: usize = 32;

/// An account that the peer has named.
struct KnownAccount {
    name: Box<str>,
    /// `None` while the account does not exist here. The peer's subscriptions take effect as soon
    /// as the account exists.
    account: Option<Arc<Account>>,
    /// When the last fetch of the account was started.
    fetched: Option<Instant>,
}

/// An index into `RemoteInterest::accounts`.
type AccountAt = u32;

/// The subscriptions that one peer has sent, by account.
#[derive(Default)]
pub(crate) struct RemoteInterest {
    hasher: RandomState,
    accounts: Vec<KnownAccount>,
    by_name: HashMap<Box<str>, AccountAt>,
    table: HashTable<HashedSubscription>,
    /// The peer omits the origin cluster when it unsubscribes, so the origin is not part of a
    /// subscription's key.
    ignores_origins: bool,
    /// New subscriptions of one account, to be added in one batch.
    waiting: Vec<Arc<Subscription>>,
    waiting_for: AccountAt,
    /// The account that was named last; the next line is likely to name it too.
    last: AccountAt,
}

/// A subscription with its account and its hash. Storing the hash lets the table grow without
/// reading subscriptions.
type HashedSubscription = (AccountAt, Arc<Subscription>, u32);

/// Repeats a 32-bit hash in both halves, because the table uses both the high and the low bits.
fn widened(hash: u32) -> u64 {
    u64::from(hash) << 32 | u64::from(hash)
}

type SubscriptionKey<'a> = (AccountAt, &'a [u8], &'a [u8], Option<&'a [u8]>);

fn key(entry: &HashedSubscription, ignores_origins: bool) -> SubscriptionKey<'_> {
    let origin = if ignores_origins { &[] } else { entry.1.sid() };
    (entry.0, origin, entry.1.subject(), entry.1.queue())
}

/// Returns whether the subscriber is a leafnode. Imports are applied where a message enters the
/// cluster, so only leafnodes get imported streams.
fn is_leafnode(subscription: &Arc<Subscription>) -> bool {
    subscription.link().is_some_and(|link| link.kind == Kind::Leaf)
}

/// Returns a fresh copy of a remote subscription.
fn renewed(subscription: &Arc<Subscription>) -> Arc<Subscription> {
    // Every subscription in the table has a link as its destination.
    let Destination::Link(remote) = &subscription.to else { return subscription.clone() };
    let to = Remote::new(remote.link.clone(), remote.weight());
    let (subject, queue) = (subscription.subject(), subscription.queue());
    Arc::new(Subscription::new(subject, queue, subscription.sid(), Destination::Link(to)))
}

impl RemoteInterest {
    /// Stops using the origin cluster as part of a subscription's key.
    pub(crate) fn ignore_origins(&mut self) {
        self.ignores_origins = true;
    }

    fn origin<'a>(&self, origin: &'a [u8]) -> &'a [u8] {
        if self.ignores_origins { &[] } else { origin }
    }

    #[inline]
    fn find(&mut self, name: &[u8]) -> Option<AccountAt> {
        if self.accounts.get(self.last as usize).is_none_or(|last| last.name.as_bytes() != name) {
            self.last = *self.by_name.get(std::str::from_utf8(name).ok()?)?;
        }
        Some(self.last)
    }

    fn at(&mut self, server: &ServerCore, name: &[u8]) -> AccountAt {
        if let Some(at) = self.find(name) {
            return at;
        }
        let name = std::str::from_utf8(name).unwrap_or_default();
        // Peers subscribe only in accounts that exist on some server, so the number of accounts in
        // the cluster limits the size of this table.
        let next = self.accounts.len() as AccountAt;
        *self.by_name.entry(name.into()).or_insert_with(|| {
            let account = server.account(name);
            self.accounts.push(KnownAccount { name: name.into(), account, fetched: None });
            next
        })
    }

    /// Returns the account of that name, if it exists. An unknown name adds no entry.
    #[inline]
    pub(crate) fn account(&mut self, server: &ServerCore, name: &[u8]) -> Option<&Arc<Account>> {
        let at = match self.find(name) {
            Some(at) => at,
            None => {
                server.account(std::str::from_utf8(name).ok()?)?;
                self.at(server, name)
            }
        };
        self.account_at(at)
    }

    #[inline]
    fn account_at(&self, at: AccountAt) -> Option<&Arc<Account>> {
        self.accounts.get(at as usize)?.account.as_ref()
    }

    /// Asks the account resolver, if there is one, for an account that the peer has subscribed in.
    pub(crate) fn fetch_account(&mut self, server: &ServerCore, name: &[u8]) {
        let known = self.find(name).and_then(|at| self.accounts.get_mut(at as usize));
        if let Some(known) = known.filter(|k| k.fetched.is_none_or(|at| at.elapsed() > FETCH_AGAIN))
        {
            known.fetched = Some(Instant::now());
            server.fetch_account_then(known.name.to_string(), Box::new(|_| {}));
        }
    }

    /// Whether the peer has a queue subscription in that account.
    pub(crate) fn has_queue_group(&mut self, account: &[u8]) -> bool {
        let at = self.find(account);
        self.table
            .iter()
            .any(|(of, subscription, _)| Some(*of) == at && subscription.queue().is_some())
    }

    /// Returns the number of subscriptions.
    pub(crate) fn count(&self) -> usize {
        self.table.len()
    }

    /// Returns the peer's weight for a subscription: 0 if it has none, 1 for a plain subscription.
    /// Only for connections that carry one account.
    pub(crate) fn weight(&self, subject: &[u8], queue: Option<&[u8]>, origin: &[u8]) -> u32 {
        let ignores = self.ignores_origins;
        let wanted: SubscriptionKey<'_> = (0, self.origin(origin), subject, queue);
        let found = self.table.find(widened(self.hasher.hash_one(wanted) as u32), |entry| {
            key(entry, ignores) == wanted
        });
        found.map_or(0, |(_, subscription, _)| match &subscription.to {
            Destination::Link(remote) if queue.is_some() => remote.weight(),
            _ => 1,
        })
    }

    /// Adds a subscription of the peer in `account`, or updates the weight of a queue group.
    /// Returns `false` if the subscription is new and the account is unknown here.
    pub(crate) fn subscribe(
        &mut self,
        server: &ServerCore,
        link: &Arc<Link>,
        account: &[u8],
        what: &Interest<'_>,
    ) -> bool {
        let at = self.at(server, account);
        let ignores = self.ignores_origins;
        let wanted: SubscriptionKey<'_> = (at, self.origin(what.origin), what.subject, what.queue);
        let hash = widened(self.hasher.hash_one(wanted) as u32);
        if let Some((_, known, _)) = self.table.find(hash, |entry| key(entry, ignores) == wanted) {
            if what.queue.is_some()
                && let Destination::Link(remote) = &known.to
                && remote.weight() != what.weight
            {
                let known = known.clone();
                self.flush();
                if let Destination::Link(remote) = &known.to {
                    remote.set_weight(what.weight);
                }
                if let Some(account) = self.account_at(at) {
                    account.weight_changed(&known);
                }
            }
            return true;
        }

        let to = Destination::Link(Remote::new(link.clone(), what.weight));
        let subscription = Arc::new(Subscription::new(what.subject, what.queue, what.origin, to));
        self.table
            .insert_unique(hash, (at, subscription.clone(), hash as u32), |entry| widened(entry.2));
        if self.waiting_for != at {
            self.flush();
            self.waiting_for = at;
        }
        self.waiting.push(subscription);
        if self.waiting.len() >= MAX_BATCHED_WILDCARDS && subject_has_wildcard(what.subject) {
            self.flush();
        }
        self.account_at(at).is_some()
    }

    /// Removes a subscription of the peer. An unknown subscription is ignored.
    pub(crate) fn unsubscribe(&mut self, account: &[u8], what: &Interest<'_>) {
        let Some(at) = self.find(account) else { return };
        let ignores = self.ignores_origins;
        let wanted: SubscriptionKey<'_> = (at, self.origin(what.origin), what.subject, what.queue);
        let hash = widened(self.hasher.hash_one(wanted) as u32);
        let Ok(found) = self.table.find_entry(hash, |entry| key(entry, ignores) == wanted) else {
            return;
        };

        let ((_, subscription, _), _) = found.remove();
        self.flush();
        subscription.close();
        if let Some(account) = self.account_at(at) {
            account.unsubscribe(&subscription);
            if is_leafnode(&subscription) {
                account.remove_shadows(&[subscription]);
            }
        }
    }

    /// Adds the batched subscriptions to their account. Call it at the end of a read and before
    /// delivering a message.
    pub(crate) fn flush(&mut self) {
        if self.waiting.is_empty() {
            return;
        }
        if let Some(account) = self.account_at(self.waiting_for) {
            // An invalid subject is ignored; the peer keeps its connection.
            let _refused = account.subscribe_many(&self.waiting);
            if self.waiting.first().is_some_and(is_leafnode) {
                account.add_shadows(&self.waiting);
            }
        }
        self.waiting.clear();
        self.waiting.shrink_to(64);
    }

    /// Moves the peer's subscriptions into or out of accounts that were added, replaced or removed.
    pub(crate) fn accounts_changed(&mut self, server: &ServerCore) {
        self.flush();
        let mut changed = HashMap::new();
        for (at, known) in self.accounts.iter_mut().enumerate() {
            let now = server.account(&known.name);
            if now.as_ref().map(Arc::as_ptr) != known.account.as_ref().map(Arc::as_ptr) {
                let before = std::mem::replace(&mut known.account, now.clone());
                changed.insert(at as AccountAt, (before, now, Vec::new(), Vec::new()));
            }
        }
        if changed.is_empty() {
            return;
        }

        for (at, subscription, _) in &mut self.table {
            let Some((before, _, ended, current)) = changed.get_mut(at) else { continue };
            if before.is_some() {
                // The subscription is about to be closed in the old account, and cannot be reused
                // after that. Put a fresh copy into the table.
                let renewed = renewed(subscription);
                ended.push(std::mem::replace(subscription, renewed));
            }
            current.push(subscription.clone());
        }

        for (before, now, ended, current) in changed.into_values() {
            if let Some(before) = before {
                for subscription in &ended {
                    subscription.close();
                }
                before.unsubscribe_many(&ended);
            }
            if let Some(now) = now {
                // As in `flush`, an invalid subject is ignored.
                let _refused = now.subscribe_many(&current);
            }
        }
    }

    /// Removes all subscriptions of one account.
    pub(crate) fn forget_account(&mut self, name: &str) {
        self.flush();
        let Some(at) = self.by_name.get(name).copied() else { return };
        let gone: Vec<_> =
            self.table.extract_if(|entry| entry.0 == at).map(|(_, s, _)| s).collect();
        self.end(at, &gone);
    }

    /// Removes all subscriptions after the connection has closed. A large number of subscriptions
    /// is removed on a separate thread, so that the reactor's other connections do not wait. No
    /// messages are sent to the closed link in the meantime.
    pub(crate) fn forget_all(&mut self) {
        if self.table.len() <= MAX_FORGOTTEN_IN_A_TURN {
            return self.forget(|_| true);
        }

        let interest = Arc::new(Mutex::new(std::mem::take(self)));
        let forget = move || {
            let mut interest = interest.lock();
            // Remove the loop detection subjects first. If the leafnode reconnects while its old
            // subject is still subscribed, it would receive that subject and report a loop.
            interest.forget(|subject| subject.starts_with(LOOP_MARK));
            interest.forget(|_| true);
        };
        let thread = std::thread::Builder::new().name("forget-interest".to_owned());
        if thread.spawn(forget.clone()).is_err() {
            forget();
        }
    }

    /// Removes the subscriptions whose subject is `unwanted`.
    pub(crate) fn forget(&mut self, unwanted: impl Fn(&[u8]) -> bool) {
        self.flush();
        let mut by_account: HashMap<AccountAt, Vec<Arc<Subscription>>> = HashMap::new();
        for (at, subscription, _) in self.table.extract_if(|entry| unwanted(entry.1.subject())) {
            by_account.entry(at).or_default().push(subscription);
        }
        for (at, gone) in by_account {
            self.end(at, &gone);
        }
    }

    fn end(&self, at: AccountAt, gone: &[Arc<Subscription>]) {
        for subscription in gone {
            subscription.close();
        }
        if let Some(account) = self.account_at(at) {
            account.unsubscribe_many(gone);
            if gone.first().is_some_and(is_leafnode) {
                // Remove in chunks, because subscribers of the account wait for the same lock.
                gone.chunks(1024).for_each(|some| account.remove_shadows(some));
            }
        }
    }
}
