//! Sending local interest to a peer.
//!
//! A connection watches ("follows") each account whose interest the connection sends. The first
//! change wakes the connection; further changes cause no wake-up until the connection has read
//! them. The connection sends a bounded number of changes at a time and continues when the output
//! has drained, so hundreds of thousands of subscriptions neither fill the output queue nor block
//! the reactor.
//!
//! A message must not overtake earlier subscriptions, or the reply to a request would find no
//! interest. Publishers write to the link directly, so waking the connection also raises a fence in
//! its egress queue ([`Egress::raise_fence`]), and [`InterestSender::notify`] releases their
//! messages after the interest. Messages pass between two batches only after they have waited for
//! [`MAX_HELD_ROUNDS`] batches.

use super::plain_groups::{Announcement, PlainGroups};
use super::state::{LinkState, TIMER_SEND_INTEREST};
use crate::server::ServerConnections;
use crate::worker::ReactorMessage;
use ::sublist::Subscription as _;
use ::sublist::tally::{Change, Counts};
use cluster_links::interest::InterestKey;
use eventloop::{Egress, Io};
use nats_core::account::Account;
use nats_core::account::interest::Follower;
use nats_core::delivery::Kind;
use nats_core::peers::{LinkLimits, LinkLog};
use nats_core::server::ServerCore;
use nats_core::subscription::Subscription;
use parking_lot::Mutex;
use parser::link::encode::InterestLine;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

/// The maximum number of subscriptions sent in one batch. Long subjects count as several
/// ([`::sublist::tally::cost`]), so that a batch has at most about 1 MiB of subjects.
const AT_A_TIME: usize = 4096;
/// No more interest is sent while the connection has more pending output than this.
const PENDING_BYTES: usize = 1024 * 1024;

/// Retry delay when too much output is pending.
const RESEND_MS: u64 = 5;
/// The maximum number of interest batches that messages wait for. Without this limit, subscription
/// churn or a slow peer would delay messages indefinitely.
const MAX_HELD_ROUNDS: u32 = 32;

/// Converts a subscription to the form that the link engines use.
fn subscribed(subscription: &Subscription) -> InterestKey<'_> {
    let (subject, queue) = (subscription.subject(), subscription.queue());
    InterestKey { subject, queue, origin: subscription.origin() }
}

/// Whether a change announces a queue group that has several local members already.
///
/// If a Go server has the subject in its cache, it counts a new queue group as one member until the
/// next weight update. Go peers send an update for each member. This server merges a burst of
/// updates into one line, so it sends that line twice.
fn is_new_group(change: &Announcement<'_>) -> bool {
    !change.known && change.counts.own > 1 && change.what.queue.is_some()
}

/// An account whose interest a connection sends.
struct FollowedAccount {
    account: Arc<Account>,
    follower: Follower,
    /// `None` if the peer knows the extended names of shares.
    plain_groups: Option<PlainGroups>,
}

impl FollowedAccount {
    /// Passes unread changes to `encode`, which returns whether the peer now knows of the interest.
    /// If `ends` is set, all interest counts as ended. Returns whether more changes remain.
    fn read(
        &mut self,
        max: usize,
        ends: bool,
        mut encode: impl FnMut(&Account, Announcement<'_>) -> bool,
    ) -> bool {
        let FollowedAccount { account, follower, plain_groups } = self;
        account.read_interest(follower, max, |Change { like, counts, known }| {
            if ends && !known {
                return false;
            }
            let counts = if ends { Counts::default() } else { counts };
            let change = Announcement { what: subscribed(like), counts, known };
            match plain_groups {
                Some(groups) => groups.announce(change, |change| encode(account, change)),
                None => encode(account, change),
            }
        })
    }

    fn unfollow(self) {
        self.account.unfollow(self.follower);
    }
}

/// The accounts with unread interest changes for one connection.
struct ChangedAccounts {
    accounts: Mutex<Vec<u32>>,
    server: Arc<ServerConnections>,
    reactor: usize,
    egress: Arc<Egress>,
}

impl ChangedAccounts {
    fn add(&self, account: u32) {
        let first = {
            let mut accounts = self.accounts.lock();
            // Raise the fence while holding the lock, so that the reactor cannot take this entry
            // first and leave the fence raised.
            self.egress.raise_fence();
            accounts.push(account);
            accounts.len() == 1
        };
        if first {
            self.resend();
        }
    }

    fn resend(&self) {
        self.server
            .reactors
            .send_to(self.reactor, ReactorMessage::SendInterest(self.egress.token()));
    }
}

/// Tracks which interest one connection has yet to send.
pub(crate) struct InterestSender {
    changed: Arc<ChangedAccounts>,
    limits: LinkLimits,
    log: LinkLog,
    /// Gateways are sent no weights.
    sends_weights: bool,
    knows_shares: bool,
    followed: HashMap<u32, FollowedAccount>,
    /// The accounts whose interest changes have not all been read yet.
    unread: Vec<u32>,
    /// Accounts whose whole interest is being resent.
    repeated: HashSet<u32>,
    /// Accounts whose interest has not been sent completely once.
    initial: HashSet<u32>,
    /// Batches sent since messages last passed the fence.
    held_rounds: u32,
}

impl InterestSender {
    /// Creates the state of a connection that follows no account yet.
    pub(crate) fn new(link: &LinkState, egress: Arc<Egress>) -> InterestSender {
        let server = &link.server;
        let reactor = link.reactor;
        let changed =
            ChangedAccounts { accounts: Mutex::default(), server: server.clone(), reactor, egress };
        InterestSender {
            changed: Arc::new(changed),
            limits: LinkLimits::new(server.core()),
            log: link.log.clone(),
            sends_weights: link.kind() != Kind::Gateway,
            knows_shares: link.knows_shares,
            followed: HashMap::new(),
            unread: Vec::new(),
            repeated: HashSet::new(),
            initial: HashSet::new(),
            held_rounds: 0,
        }
    }

    /// Starts sending the interest of an account. Returns `false` if it is already followed.
    pub(crate) fn follow(&mut self, account: &Arc<Account>) -> bool {
        if !account.definition().service_exports.is_empty() {
            // Create the account's subscription for service responses now. If the first request
            // created it, the request could reach the peer before that subscription.
            account.responses(self.changed.server.core().random_below(u64::MAX));
        }
        if self.followed.contains_key(&account.id) {
            return false;
        }

        let changed = self.changed.clone();
        let id = account.id;
        let follower = account.follow(Arc::new(move || changed.add(id)));
        let plain_groups = (!self.knows_shares).then(PlainGroups::default);
        self.followed
            .insert(id, FollowedAccount { account: account.clone(), follower, plain_groups });
        self.initial.insert(id);
        true
    }

    /// Follows exactly those of the server's accounts that are wanted. Calls `begins` for each
    /// newly followed account.
    pub(crate) fn follow_all(
        &mut self,
        server: &ServerCore,
        wanted: impl Fn(&Account) -> bool,
        mut begins: impl FnMut(&Account),
    ) {
        let stays = |account: &Arc<Account>| {
            wanted(account)
                && server.account(&account.name).is_some_and(|now| Arc::ptr_eq(&now, account))
        };
        for (_, followed) in self.followed.extract_if(|_, it| !stays(&it.account)) {
            followed.unfollow();
        }

        for account in server.accounts() {
            if wanted(&account) && self.follow(&account) {
                begins(&account);
            }
        }
    }

    /// Withdraws all sent interest of the accounts that are not `wanted`, and stops following them.
    /// `encode` appends the line for a change, and returns whether the peer still knows the interest.
    pub(crate) fn retract(
        &mut self,
        wanted: impl Fn(&Account) -> bool,
        mut encode: impl FnMut(&Account, Announcement<'_>) -> bool,
    ) {
        for (_, mut followed) in self.followed.extract_if(|_, it| !wanted(&it.account)) {
            followed.account.read_interest_again(&followed.follower);
            followed.read(usize::MAX, true, &mut encode);
            followed.unfollow();
        }
    }

    /// Schedules all interest to be resent, for a peer that may have rejected some of it.
    pub(crate) fn repeat(&mut self) {
        for (id, FollowedAccount { account, follower, .. }) in &self.followed {
            account.read_interest_again(follower);
            self.repeated.insert(*id);
            self.unread.push(*id);
        }
    }

    /// Sends one batch of interest changes and schedules the rest. `encode` appends the line for a
    /// change and returns whether the peer now knows the subscription. Its last argument is `true`
    /// during a resend, see [`InterestSender::repeat`].
    pub(crate) fn notify(
        &mut self,
        io: &mut Io<'_>,
        mut encode: impl FnMut(&mut Vec<u8>, &Account, Announcement<'_>, bool) -> bool,
    ) {
        let mark = io.egress().fence_mark();
        self.unread.append(&mut self.changed.accounts.lock());
        let mut out = Vec::new();
        let mut more = false;

        while let Some(id) = self.unread.last().copied() {
            if io.egress().pending_bytes() + out.len() > PENDING_BYTES {
                io.arm(TIMER_SEND_INTEREST, RESEND_MS);
                break;
            }
            if let Some(followed) = self.followed.get_mut(&id) {
                let again = self.repeated.contains(&id);
                let is_update = !self.initial.contains(&id);
                let encode = |account: &Account, change: Announcement<'_>| {
                    let InterestKey { subject, queue, origin } = change.what;
                    let line =
                        InterestLine { origin, account: account.name.as_bytes(), subject, queue };
                    if !self.limits.accepts_interest(&account.name, &line) {
                        return false;
                    }
                    let start = out.len();
                    let twice = self.sends_weights && is_update && is_new_group(&change);
                    let is_known = encode(&mut out, account, change, again);
                    if twice {
                        out.extend_from_within(start..);
                    }
                    is_known
                };
                more = followed.read(AT_A_TIME, false, encode);
                if more {
                    // Let other connections run first, and then continue with the other accounts.
                    self.unread.rotate_right(1);
                    break;
                }
                self.repeated.remove(&id);
                self.initial.remove(&id);
            }
            self.unread.pop();
        }
        self.log.sent(&out);

        if !self.unread.is_empty() && self.held_rounds < MAX_HELD_ROUNDS {
            // More interest remains, so keep the fence raised. This batch still passes, because the
            // fence does not hold back the connection's own output.
            self.held_rounds += 1;
            io.reply().append(&mut out);
            io.hand_over_now();
            if more {
                self.changed.resend();
            }
            return;
        }

        self.held_rounds = 0;
        // Output that this connection staged earlier in this turn goes first.
        io.hand_over_now();
        if io.egress().pass_fence(out, mark, io.now) || more {
            self.changed.resend();
        }
    }

    /// Stops following all accounts.
    pub(crate) fn end(self) {
        self.followed.into_values().for_each(FollowedAccount::unfollow);
    }
}
