//! The pull requests that a client connection [owns](PullOwner).
//!
//! The connection's reactor adds and resends requests (`connections/client/pulls.rs`). The threads
//! that deliver to the connection count the messages (`delivery/pulls.rs`).

use crate::core::account::Account;
use crate::core::subscription::{Destination, Subscription};
use ::sublist::{Matches, Subscription as _};
use ahash::AHashMap;
use jetstream::consumer::{PullOwner, RECEIVERS_INTERVAL, ReceiverChange};
use smallvec::SmallVec;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// The open requests of one connection: 8 MiB at most. Further requests have no owner.
const MAX_OPEN_REQUESTS: usize = 8_192;

/// The owners of one connection, one for each subscription that has had a pull request.
pub(crate) struct OwnedPulls {
    /// The instant from which the owners count their time.
    epoch: Instant,
    /// By the address of the subscription.
    inboxes: AHashMap<usize, PullInbox>,
    open_requests: usize,
    /// The reactor's tick for which the connection's timer is armed.
    pub(crate) timer_tick: Option<u64>,
}

/// A subscription that gets the messages of pull requests.
pub(crate) struct PullInbox {
    pub(crate) subscription: Arc<Subscription>,
    pub(crate) owner: PullOwner,
    receivers: Receivers,
    /// When `receivers` is looked up next.
    lookup_due: Duration,
}

/// The subscriptions through which a pull request leaves for its consumer.
#[derive(Default)]
pub(crate) struct Receivers {
    /// The subscriptions to exactly the request's subject, as a consumer's leader makes them.
    leaders: SmallVec<[Weak<Subscription>; 1]>,
    /// The wildcards of other servers, such as that for a hub's domain.
    links: SmallVec<[Weak<Subscription>; 2]>,
    /// The subject belongs to this server's JetStream.
    pub(crate) is_local: bool,
}

impl OwnedPulls {
    pub(super) fn new() -> OwnedPulls {
        let inboxes = AHashMap::new();
        OwnedPulls { epoch: Instant::now(), inboxes, open_requests: 0, timer_tick: None }
    }

    /// The time of the owners.
    pub(crate) fn now(&self) -> Duration {
        self.epoch.elapsed()
    }

    /// Whether the connection may own another request.
    pub(crate) fn has_room(&self) -> bool {
        self.open_requests < MAX_OPEN_REQUESTS
    }

    /// Gives a subscription the owner that `create` returns, unless the subscription has an owner.
    pub(crate) fn add(
        &mut self,
        subscription: &Arc<Subscription>,
        create: impl FnOnce() -> PullOwner,
    ) {
        self.inboxes.entry(Arc::as_ptr(subscription).addr()).or_insert_with(|| PullInbox {
            subscription: subscription.clone(),
            owner: create(),
            receivers: Receivers::default(),
            lookup_due: Duration::ZERO,
        });
    }

    /// Forgets the requests of a subscription that has ended.
    pub(crate) fn remove(&mut self, subscription: &Arc<Subscription>) {
        if let Some(inbox) = self.inboxes.remove(&Arc::as_ptr(subscription).addr()) {
            self.open_requests -= inbox.owner.open_requests();
        }
    }

    /// Calls `change` with a subscription's inbox and the time. Returns `None` if the subscription
    /// has had no pull request.
    pub(crate) fn change<R>(
        &mut self,
        subscription: &Arc<Subscription>,
        change: impl FnOnce(&mut PullInbox, Duration) -> R,
    ) -> Option<R> {
        let inbox = self.inboxes.get_mut(&Arc::as_ptr(subscription).addr())?;
        self.open_requests -= inbox.owner.open_requests();
        let result = change(inbox, self.epoch.elapsed());
        self.open_requests += inbox.owner.open_requests();
        Some(result)
    }

    /// The inboxes that have open requests.
    pub(crate) fn open(&self) -> impl Iterator<Item = &PullInbox> {
        self.inboxes.values().filter(|inbox| inbox.owner.open_requests() > 0)
    }
}

impl PullInbox {
    /// When the owner is due, or the next lookup of the receivers.
    pub(crate) fn deadline(&self) -> Duration {
        self.owner.deadline().map_or(self.lookup_due, |due| due.min(self.lookup_due))
    }

    /// Records the current receivers, and tells the owner if open requests may be lost.
    pub(crate) fn set_receivers(&mut self, receivers: Receivers, now: Duration) {
        if let Some(change) = receivers.change_since(&self.receivers) {
            self.owner.receivers_changed(change, now);
        }
        self.receivers = receivers;

        // All inboxes of a connection are due together, so that one timer serves them.
        let late_nanos = now.as_nanos() % RECEIVERS_INTERVAL.as_nanos();
        self.lookup_due = now + RECEIVERS_INTERVAL - Duration::from_nanos(late_nanos as u64);
    }
}

impl Receivers {
    /// Looks up the receivers of a request in `account`, also behind one service import.
    pub(crate) fn of(account: &Account, subject: &[u8]) -> Receivers {
        let mut receivers = Receivers::default();
        receivers.collect(account, subject, true);
        receivers
    }

    fn collect(&mut self, account: &Account, subject: &[u8], follows_imports: bool) {
        let mut matches: Matches<Arc<Subscription>> = Matches::new();
        account.sublist().match_into(subject, &mut matches);
        for found in matches.plain() {
            match &found.to {
                Destination::Internal(_) | Destination::Link(_) if found.subject() == subject => {
                    self.leaders.push(Arc::downgrade(found));
                }
                Destination::Internal(_) => self.is_local |= found.subject() == b"$JS.API.>",
                // A subscription to everything is that of an observer.
                Destination::Link(_) if found.subject() != b">" => {
                    self.links.push(Arc::downgrade(found));
                }
                Destination::Service(import) if follows_imports && !import.automatic => {
                    self.collect(&import.exporter, &import.target(subject), false);
                }
                _ => {}
            }
        }
    }

    fn change_since(&self, before: &Receivers) -> Option<ReceiverChange> {
        // Wildcards count only where no leader's subscription is visible.
        let has_leader = !self.leaders.is_empty() || !before.leaders.is_empty();
        let (now, before): (&[_], &[_]) = if has_leader {
            (&self.leaders, &before.leaders)
        } else {
            (&self.links, &before.links)
        };
        let has_other = |some: &[Weak<Subscription>], others: &[Weak<Subscription>]| {
            some.iter().any(|one| !others.iter().any(|other| other.ptr_eq(one)))
        };

        // A further wildcard beside all earlier wildcards is that of an observer.
        let may_be_lost = has_leader || before.is_empty() || has_other(before, now);
        if may_be_lost && has_other(now, before) {
            Some(ReceiverChange::Appeared)
        } else if now.is_empty() && !before.is_empty() {
            Some(ReceiverChange::Gone)
        } else {
            None
        }
    }
}
