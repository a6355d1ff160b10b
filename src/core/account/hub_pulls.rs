//! Pull requests that a leafnode parks until its hub is back.
//!
//! Neither "no responders" nor `409 Server Shutdown` makes nats.go or nats.js pull again, and their
//! own connection stays up. The hub has never seen the first kind of request, and has forgotten the
//! second, so only this server can end them.
//!
//! Invariant: only requests that are known to wait at no consumer are parked. A client that is told
//! of the end of any other would keep one request too many open from then on.
//!
//! Invariant: a client may name any reply subject, so the end of its request goes only to its own
//! subscription. It is published only where the hub has published a status before.

use super::Account;
use crate::core::subscription::Subscription;
use ::sublist::Matches;
use bytes::Bytes;
use jetstream::consumer::{OpenPull, Wanted};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// By then the client has missed its heartbeats.
const MAX_WAIT: Duration = Duration::from_secs(60);
/// The reply subjects of one account: about a megabyte at most.
const MAX_PARKED: usize = 4_096;
/// Longer than the inboxes of client libraries.
const MAX_REPLY_BYTES: usize = 256;
/// The least time between two searches for requests that nobody waits for.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);

/// The parked requests of one account; see the module.
#[derive(Default)]
pub(super) struct HubPulls {
    /// Spares pull requests the lock while none is parked.
    has_any: AtomicBool,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    by_reply: BTreeMap<Bytes, Parked>,
    next_sweep: Option<Instant>,
}

struct Parked {
    wanted: Wanted,
    /// It ends when a `fetch` gives up, or when the client reconnects and so pulls by itself.
    inbox: Weak<Subscription>,
    /// Other subscriptions to the reply subject must get nothing.
    is_private: bool,
    until: Instant,
}

impl Parked {
    fn is_awaited(&self, now: Instant) -> bool {
        now < self.until && self.inbox.upgrade().is_some_and(|inbox| !inbox.is_closed())
    }
}

impl HubPulls {
    fn change<T>(&self, now: Instant, call: impl FnOnce(&mut BTreeMap<Bytes, Parked>) -> T) -> T {
        let mut table = self.table.lock();
        if table.next_sweep.is_none_or(|due| due <= now) {
            table.next_sweep = Some(now + SWEEP_INTERVAL);
            table.by_reply.retain(|_, parked| parked.is_awaited(now));
        }
        let result = call(&mut table.by_reply);
        self.has_any.store(!table.by_reply.is_empty(), Ordering::Relaxed);
        result
    }
}

impl Account {
    /// Whether any pull request waits for a hub.
    pub(crate) fn has_hub_pulls(&self) -> bool {
        self.hub_pulls.has_any.load(Ordering::Relaxed)
    }

    /// Parks a request. If there is no room, its client has to miss its heartbeats. `own` is the
    /// requester's subscription, which only the status of a hub does not tell.
    pub(crate) fn park_hub_pull(
        &self,
        reply: &[u8],
        own: Option<&Arc<Subscription>>,
        wanted: Wanted,
        now: Instant,
    ) {
        if reply.len() > MAX_REPLY_BYTES {
            return;
        }
        let nearest = || {
            let mut matches: Matches<Arc<Subscription>> = Matches::new();
            self.sublist().match_into(reply, &mut matches);
            // A wildcard of the hub may match too, and ends with its connection.
            matches.plain().iter().min_by_key(|it| it.link().is_some()).map(Arc::downgrade)
        };
        let Some(inbox) = own.map(Arc::downgrade).or_else(nearest) else { return };

        self.hub_pulls.change(now, |all| {
            if let Some(parked) = all.get_mut(reply).filter(|it| it.is_awaited(now)) {
                parked.wanted.include(wanted);
            } else if all.len() < MAX_PARKED {
                let parked =
                    Parked { wanted, inbox, is_private: own.is_some(), until: now + MAX_WAIT };
                all.insert(Bytes::copy_from_slice(reply), parked);
            }
        });
    }

    /// Forgets the requests of a client that pulls again.
    pub(crate) fn forget_hub_pulls(&self, reply: &[u8], now: Instant) {
        self.hub_pulls.change(now, |all| all.remove(reply));
    }

    /// Follows a message without a body that a hub has sent to `subject`.
    pub(crate) fn follow_hub_status(&self, subject: &[u8], header: &[u8]) {
        if header.starts_with(b"NATS/1.0 409 Server Shutdown") {
            // The status itself tells the client what was left.
            self.park_hub_pull(subject, None, Wanted::default(), Instant::now());
        } else if header.starts_with(b"NATS/1.0 409 Leadership Change") {
            self.forget_hub_pulls(subject, Instant::now());
        }
    }

    /// Takes the requests whose clients still wait. The caller must end them: on the subscription
    /// that comes with one, or else on its reply subject.
    pub(crate) fn take_hub_pulls(
        &self,
        now: Instant,
    ) -> Vec<(OpenPull, Option<Arc<Subscription>>)> {
        let all = self.hub_pulls.change(now, std::mem::take);
        let awaited = all.into_iter().filter(|(_, parked)| parked.is_awaited(now));
        let pulls = awaited.filter_map(|(reply, parked)| {
            let inbox = parked.inbox.upgrade()?;
            let pull = OpenPull { reply, wanted: Some(parked.wanted) };
            Some((pull, parked.is_private.then_some(inbox)))
        });
        pulls.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::account::{AccountLimits, Responses};
    use crate::core::subscription::Destination;

    const ONE: Wanted = Wanted { messages: 1, bytes: 10 };

    fn subscribe(account: &Account, subject: &str) -> Arc<Subscription> {
        let to = Destination::Responses(Arc::new(Responses::new(1, Arc::default())));
        let inbox = Arc::new(Subscription::new(subject.as_bytes(), None, b"1", to));
        account.subscribe(&inbox).expect("room");
        inbox
    }

    #[test]
    fn only_the_requests_that_a_client_still_counts_on_are_ended() {
        let account = Account::new("A", AccountLimits::default(), false);
        let now = Instant::now();
        subscribe(&account, "r.*");
        let fetch = subscribe(&account, "fetch");
        for reply in ["r.twice", "r.twice", "r.pulls", "r.told", "fetch", "nobody"] {
            account.park_hub_pull(reply.as_bytes(), None, ONE, now);
        }
        fetch.close();
        account.forget_hub_pulls(b"r.pulls", now);
        account.follow_hub_status(b"r.told", b"NATS/1.0 409 Leadership Change\r\n\r\n");
        account.follow_hub_status(b"r.stopped", ONE.shutdown_status().as_bytes());

        let expected = [
            OpenPull { reply: "r.stopped".into(), wanted: Some(Wanted::default()) },
            OpenPull { reply: "r.twice".into(), wanted: Some(Wanted { messages: 2, bytes: 20 }) },
        ];
        let taken: Vec<OpenPull> = account.take_hub_pulls(now).into_iter().map(|it| it.0).collect();
        assert_eq!(taken, expected);
        assert!(!account.has_hub_pulls());
    }

    #[test]
    fn parked_requests_are_bounded_in_number_and_in_time() {
        for (away, expected) in [(MAX_WAIT / 2, MAX_PARKED), (MAX_WAIT, 0)] {
            let account = Account::new("A", AccountLimits::default(), false);
            let now = Instant::now();
            subscribe(&account, "r.*");
            for number in 0..=MAX_PARKED {
                account.park_hub_pull(format!("r.{number}").as_bytes(), None, ONE, now);
            }
            assert_eq!(account.take_hub_pulls(now + away).len(), expected);
        }
    }
}
