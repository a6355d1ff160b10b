//! Sends replies to other clusters before the interest in the reply subjects has propagated.
//!
//! A request that arrives through a gateway may have a routed reply subject, whose prefix names the
//! requesting server. The responder sees only the plain reply subject; the account remembers the
//! routed subject and its gateway for a short time. Conversely, outgoing requests get the prefix
//! while the other cluster may not yet know the subscription for the reply.
//! `delivery::routed_replies` decides which messages are sent to a remembered gateway.

use super::Account;
use crate::delivery::Kind;
use crate::peers::Link;
use crate::subscription::Subscription;
use ::sublist::subject::match_literal;
use ::sublist::{Matches, Subscription as _};
use cluster_links::gateways::replies::routed_reply;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// The time within which interest is assumed to reach other clusters.
const CROSSES_WITHIN: Duration = Duration::from_secs(2);
/// The maximum number of routed replies remembered per account; further replies are delivered only
/// if their interest is already known.
const MAX_REPLIES: usize = 1 << 16;
/// The length of the longest routed reply subject, and request subject, that is remembered.
const MAX_REPLY_BYTES: usize = 512;
/// The maximum table size at which the table is searched for matching replies when a wildcard inbox
/// subscription ends.
const MAX_SEARCHED: usize = 1024;

/// The gateway and the routed subject by which one reply returns to its requester.
#[derive(Clone)]
pub struct GatewayReply {
    /// The reply subject with its routing prefix.
    pub subject: Arc<[u8]>,
    /// The connection to the cluster.
    pub link: Arc<Link>,
    /// The subject of the request, whose subscribers are the responders. If the subject is `None`,
    /// a message is sent to `link` only if there is known interest in the message.
    pub request: Option<Arc<[u8]>>,
    until: Instant,
    /// The requester has unsubscribed. The entry is kept, because the unsubscribe arrives on
    /// another connection and may be older than the request.
    has_left: bool,
}

#[derive(Default)]
struct Table {
    replies: HashMap<Box<[u8]>, GatewayReply>,
    /// When the last reply expires.
    until: Option<Instant>,
}

/// An account's recent routed replies, by plain reply subject.
#[derive(Default)]
pub struct GatewayReplyMap {
    /// Whether `table` has entries; checked for every message.
    any: AtomicBool,
    table: Mutex<Table>,
    /// When the last local subscription was made, in milliseconds since the epoch.
    subscribed: AtomicU64,
}

fn milliseconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

/// Drops the expired entries of a full table, so that the table's size depends on the rate of
/// requests and not on their total number.
fn expire_before_growth<T>(table: &mut HashMap<Box<[u8]>, T>, until: impl Fn(&T) -> Instant) {
    if table.len() < table.capacity() {
        return;
    }

    let now = Instant::now();
    table.retain(|_, entry| until(entry) > now);
    // Leave room for the table to double, so that this scan is rare.
    table.reserve(table.len());
}

impl GatewayReplyMap {
    /// Whether any routed reply is remembered.
    #[inline]
    pub fn any(&self) -> bool {
        self.any.load(Ordering::Relaxed)
    }

    /// Records the time of a new local subscription.
    pub(super) fn record_subscription(&self) {
        self.subscribed.store(milliseconds(), Ordering::Relaxed);
    }

    /// Returns the remembered gateway and routed subject for a reply with that plain subject.
    pub fn get(&self, subject: &[u8]) -> Option<GatewayReply> {
        let now = Instant::now();
        let mut table = self.table.lock();
        if let Some(reply) = table.replies.get(subject).filter(|reply| reply.until > now) {
            return Some(reply.clone());
        }
        if table.until.is_none_or(|until| until <= now) {
            *table = Table::default();
            self.any.store(false, Ordering::Relaxed);
        }
        None
    }

    /// Returns whether the subscription to a recent request's reply subject may not have reached
    /// this server yet.
    pub fn expects_interest(&self, subject: &[u8]) -> bool {
        self.any()
            && self.get(subject).is_some_and(|it| !it.has_left && !it.link.egress.is_closed())
    }

    /// Records the end of a subscription. If the subscription belonged to a requester, its end
    /// proves that the requester's interest had reached this server.
    pub(super) fn unsubscribed(&self, subscription: &Subscription) {
        let Some(link) = subscription.link() else { return };
        if !self.any() {
            return;
        }
        let subject = subscription.subject();
        let mut table = self.table.lock();
        if subject.ends_with(b".*") && table.replies.capacity() <= MAX_SEARCHED {
            for (plain, reply) in &mut table.replies {
                reply.has_left |= reply.link.id == link.id && match_literal(plain, subject);
            }
        } else if let Some(reply) = table.replies.get_mut(subject) {
            reply.has_left |= reply.link.id == link.id;
        }
    }

    /// Remembers that the routed reply subject `routed` leads over `link`. For `request`, see
    /// [`GatewayReply::request`].
    pub fn remember(&self, routed: &[u8], link: Arc<Link>, request: Option<&[u8]>) {
        if routed.len() > MAX_REPLY_BYTES {
            return;
        }
        let Some(way) = routed_reply(routed) else { return };
        // Strip a routing prefix from the request's subject too. The request may be a consumer's
        // delivery, which is itself the routed reply to a pull request.
        let request = request
            .map(|subject| routed_reply(subject).map_or(subject, |way| way.subject))
            .filter(|subject| subject.len() <= MAX_REPLY_BYTES)
            .map(Arc::<[u8]>::from);
        let until = Instant::now() + CROSSES_WITHIN;
        let reply = GatewayReply { subject: routed.into(), link, request, until, has_left: false };

        let mut table = self.table.lock();
        table.until = table.until.max(Some(reply.until));
        let replies = &mut table.replies;
        if replies.len() >= MAX_REPLIES {
            // Most replies arrive within milliseconds, so old entries can be dropped. Freeing half
            // of the table keeps this scan rare.
            let recent = Instant::now() + CROSSES_WITHIN * 7 / 8;
            replies.retain(|_, reply| reply.until > recent);
            if replies.len() > MAX_REPLIES / 2 {
                replies.clear();
            }
        }
        expire_before_growth(replies, |reply| reply.until);
        replies.insert(way.subject.into(), reply);
        self.any.store(true, Ordering::Relaxed);
    }
}

impl Account {
    /// Strips the routing prefix from a reply subject, if it has one, and remembers which gateway
    /// the reply must take. Returns the subject that applications see, and the full subject for
    /// other servers of this cluster. `request` is the subject of the message, which arrived over a
    /// route or gateway. `to_cluster` finds a gateway by cluster hash.
    pub fn take_gateway_reply<'a>(
        &self,
        to_cluster: impl FnOnce(&[u8]) -> Option<Arc<Link>>,
        reply: &'a [u8],
        request: &[u8],
    ) -> (&'a [u8], Option<&'a [u8]>) {
        let Some(way) = routed_reply(reply) else { return (reply, None) };
        if let Some(link) = to_cluster(way.cluster) {
            self.gateway_replies.remember(reply, link, Some(request));
        }
        (way.subject, Some(reply))
    }

    /// Whether this cluster has interest in `reply` that may be too recent for other clusters to
    /// know.
    pub(crate) fn has_recent_interest(&self, reply: &[u8]) -> bool {
        let since =
            milliseconds().saturating_sub(self.gateway_replies.subscribed.load(Ordering::Relaxed));
        if u128::from(since) > CROSSES_WITHIN.as_millis() {
            return false;
        }
        let mut matches: Matches<Arc<Subscription>> = Matches::new();
        self.sublist().match_into(reply, &mut matches);
        let members = matches.queues().iter().flat_map(|group| group.members());
        let is_in_cluster =
            |s: &Arc<Subscription>| s.link().is_none_or(|l| l.kind != Kind::Gateway);
        matches.plain().iter().chain(members).any(is_in_cluster)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expired_replies_are_removed_even_while_a_recent_reply_is_pending() {
        let began = Instant::now();
        let mut table: HashMap<Box<[u8]>, Instant> = HashMap::new();
        table.insert(b"recent".as_slice().into(), began + Duration::from_secs(86_400));

        for number in 0..1_000_u32 {
            expire_before_growth(&mut table, |until| *until);
            table.insert(number.to_be_bytes().as_slice().into(), began);
        }
        assert!(table.capacity() < 32, "room for {}", table.capacity());
        assert!(table.contains_key(b"recent".as_slice()));
    }
}
