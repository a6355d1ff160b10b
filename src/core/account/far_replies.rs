//! Answers to servers of other clusters, before it is known here that somebody waits for them (spec 05 §7.7).
//!
//! A request that came through a gateway may say how its answer gets back. The application that answers does
//! not see that: the account remembers it for a moment. The other way round, requests that leave say so as long
//! as the other cluster may not have heard of the subscription that waits for the answer.

use super::Account;
use crate::core::delivery::Kind;
use crate::core::peers::Link;
use crate::core::subscription::Subscription;
use ::sublist::Matches;
use cluster::links::gateways::replies::way_back;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// By then, interest has crossed.
const CROSSES_WITHIN: Duration = Duration::from_secs(2);
/// Answers that are remembered for one account; others find their way by interest, or not.
const MAX_REPLIES: usize = 1 << 16;

/// How one answer gets back.
#[derive(Clone)]
pub struct FarReply {
    /// The subject with the way back in front.
    pub subject: Arc<[u8]>,
    /// The connection to the cluster.
    pub link: Arc<Link>,
    until: Instant,
}

/// See the module.
#[derive(Default)]
pub struct FarReplies {
    /// Looked at for every message: whether anything is remembered.
    any: AtomicBool,
    replies: Mutex<HashMap<Box<[u8]>, FarReply>>,
    /// When somebody here has subscribed last, in milliseconds since the epoch.
    subscribed: AtomicU64,
}

fn milliseconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

impl FarReplies {
    /// Whether an answer may be one of these.
    #[inline]
    pub fn any(&self) -> bool {
        self.any.load(Ordering::Relaxed)
    }

    /// Somebody on this server has subscribed.
    pub(super) fn note_subscription(&self) {
        self.subscribed.store(milliseconds(), Ordering::Relaxed);
    }

    /// How an answer with that subject gets back.
    pub fn get(&self, subject: &[u8]) -> Option<FarReply> {
        let now = Instant::now();
        let mut replies = self.replies.lock();
        if let Some(reply) = replies.get(subject).filter(|reply| reply.until > now) {
            return Some(reply.clone());
        }
        if replies.values().all(|reply| reply.until <= now) {
            *replies = HashMap::new();
            self.any.store(false, Ordering::Relaxed);
        }
        None
    }

    fn remember(&self, subject: &[u8], reply: FarReply) {
        let mut replies = self.replies.lock();
        if replies.len() >= MAX_REPLIES {
            let now = Instant::now();
            replies.retain(|_, reply| reply.until > now);
            if replies.len() >= MAX_REPLIES {
                return;
            }
        }
        replies.insert(subject.into(), reply);
        self.any.store(true, Ordering::Relaxed);
    }
}

impl Account {
    /// Takes the way back off a reply subject that has one, and remembers it. Returns the subject that
    /// applications see, and the whole one for other servers of this cluster. `from` is the leafnode connection
    /// that the request came on: a hub knows the rest of the way. `to_cluster` finds the gateway to the cluster
    /// with a hash.
    pub fn take_far_reply<'a>(
        &self,
        to_cluster: impl FnOnce(&[u8]) -> Option<Arc<Link>>,
        reply: &'a [u8],
        from: Option<&Arc<Link>>,
    ) -> (&'a [u8], Option<&'a [u8]>) {
        let Some(way) = way_back(reply) else { return (reply, None) };
        let link = to_cluster(way.cluster).or_else(|| from.cloned());
        if let Some(link) = link {
            let until = Instant::now() + CROSSES_WITHIN;
            self.far.remember(way.subject, FarReply { subject: reply.into(), link, until });
        }
        (way.subject, Some(reply))
    }

    /// Whether other clusters may not know yet that somebody here waits for an answer with that subject.
    pub fn waits_newly(&self, reply: &[u8]) -> bool {
        let since = milliseconds().saturating_sub(self.far.subscribed.load(Ordering::Relaxed));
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
