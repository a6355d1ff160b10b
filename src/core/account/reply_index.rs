//! The responses that an account's connections await from services of other accounts, indexed by
//! reply subject. A response is dropped when its reply subject has no interest left.
//!
//! Entries are added and removed together with the corresponding entries in the responding
//! account's table; see [`super::responses`]. The two locks are never held at the same time.

use super::Account;
use super::responses::{MAX_HOPS, REPLY_PREFIX, Response};
use crate::latency::MissingReply;
use ::sublist::subject::{is_subset_match, subject_has_wildcard};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// The maximum number of responses checked inline when a subscription ends. If there are more
/// responses, the expiry thread checks them, so that no connection is delayed.
const MAX_EXAMINED_PER_TURN: usize = 256;
/// The expiry thread also takes over after this much time, because each check is a sublist match,
/// and a closing connection ends all its subscriptions at once.
const MAX_INLINE_TIME: Duration = Duration::from_millis(10);
/// The maximum number of responses that the expiry thread checks under one lock.
const STEP: usize = 4096;

/// A response: the original reply subject, and the subject that the responder publishes it to.
type AwaitedReply = (Arc<[u8]>, Box<[u8]>);

/// The awaited responses, each with the responding account and its [bytes](Response::bytes).
#[derive(Default)]
pub(super) struct ReplyIndex {
    responses: Mutex<BTreeMap<AwaitedReply, (Arc<Account>, usize)>>,
    count: AtomicUsize,
    bytes: AtomicUsize,
}

impl ReplyIndex {
    /// Adds an awaited response.
    pub(super) fn add(&self, response: &Response, subject: &[u8]) {
        let reply = (response.reply.clone(), subject.into());
        let mut responses = self.responses.lock();
        let bytes = response.bytes();
        let replaced = responses.insert(reply, (response.responder.clone(), bytes));
        let freed = replaced.map_or(0, |(_, bytes)| bytes);
        self.bytes.store(self.bytes() + bytes - freed, Ordering::Relaxed);
        self.count.store(responses.len(), Ordering::Relaxed);
    }

    /// Removes an awaited response.
    pub(super) fn remove(&self, response: &Response, subject: Box<[u8]>) {
        let mut responses = self.responses.lock();
        if let Some((_, freed)) = responses.remove(&(response.reply.clone(), subject)) {
            self.bytes.store(self.bytes() - freed, Ordering::Relaxed);
        }
        self.count.store(responses.len(), Ordering::Relaxed);
    }

    /// The number of awaited responses.
    pub(super) fn len(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    /// The bytes of the awaited responses.
    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Scans at most `limit` entries after `after` for reply subjects that match `subject`. Returns
    /// the matches, and the entry to continue after if the scan is incomplete.
    fn matching(
        &self,
        subject: &[u8],
        after: Option<AwaitedReply>,
        limit: usize,
    ) -> (Vec<(AwaitedReply, Arc<Account>)>, Option<AwaitedReply>) {
        let is_literal = !subject_has_wildcard(subject);
        let prefix = literal_prefix(subject);
        let from = match after {
            Some(last) => Bound::Excluded(last),
            None => Bound::Included((prefix.into(), Box::default())),
        };

        let responses = self.responses.lock();
        let mut found = Vec::new();
        let mut last: Option<&AwaitedReply> = None;
        for (looked_at, (response, (by, _))) in
            responses.range((from, Bound::Unbounded)).enumerate()
        {
            let reply = &*response.0;
            let is_behind = if is_literal { reply != subject } else { !reply.starts_with(prefix) };
            if is_behind {
                break;
            }
            if looked_at == limit {
                return (found, last.cloned());
            }
            last = Some(response);
            if is_subset_match(reply, subject) {
                found.push((response.clone(), by.clone()));
            }
        }
        (found, None)
    }
}

/// Returns the part of a subject before its first wildcard.
fn literal_prefix(subject: &[u8]) -> &[u8] {
    let is_wildcard = |token: &[u8]| matches!(token, b"*" | b">");
    let mut end = 0;
    for token in subject.split(|b| *b == b'.') {
        if is_wildcard(token) {
            break;
        }
        end += token.len() + 1;
    }
    subject.get(..end.min(subject.len())).unwrap_or_default()
}

impl Account {
    /// After subscriptions to `subjects` have ended, drops the awaited responses that have no
    /// interest left.
    #[inline]
    pub(super) fn interest_ended<'a>(&self, subjects: impl IntoIterator<Item = &'a [u8]>) {
        if self.reply_index.len() > 0 {
            let deadline = Instant::now() + MAX_INLINE_TIME;
            for subject in subjects {
                self.prune_awaited(subject, deadline);
            }
        }
    }

    /// Like `interest_ended`, but leaves all interest checks to the expiry thread (`responses`).
    pub(super) fn interest_ended_later(&self, subject: &[u8]) {
        if self.reply_index.len() > 0 {
            self.prune_awaited(subject, Instant::now());
        }
    }

    #[cold]
    fn prune_awaited(&self, subject: &[u8], deadline: Instant) {
        // Skip a reply subject that itself stands for a pending response. Such responses are
        // forwarded to a third account, and expire only by their timeout.
        if subject.starts_with(REPLY_PREFIX) {
            return;
        }
        // After the deadline, finding one response is enough to know that the expiry thread has
        // work.
        let limit = if Instant::now() < deadline { MAX_EXAMINED_PER_TURN } else { 1 };
        let (found, more) = self.reply_index.matching(subject, None, limit);
        if more.is_some() || !self.forget_without_interest(found, deadline) {
            self.expiry.queue_check(self.id, subject);
        }
    }

    /// Like `interest_ended`, for any number of responses. Responses that have not been checked by
    /// `deadline` remain until they time out.
    pub(super) fn prune_all_awaited(&self, subject: &[u8], deadline: Instant) {
        let mut last = None;
        while Instant::now() < deadline {
            let (found, more) = self.reply_index.matching(subject, last, STEP);
            self.forget_without_interest(found, deadline);
            last = more;
            if last.is_none() {
                return;
            }
        }
    }

    /// Follows the imports that a request has crossed after it got the reply subject `reply` in this
    /// account, and withdraws the pull requests that it has become. Call this when `reply` no longer
    /// leads to the client.
    pub(crate) fn end_pulls_behind(&self, reply: &[u8]) {
        let behind = |account: &Account, reply: &[u8]| match account.reply_index.len() {
            0 => Vec::new(),
            _ => account.reply_index.matching(reply, None, MAX_HOPS).0,
        };
        let mut open = behind(self, reply);
        for _ in 0..MAX_HOPS {
            let Some(((_, subject), by)) = open.pop() else { break };
            if let Some(responses) = by.existing_responses() {
                responses.forget_pull(&subject);
            }
            open.extend(behind(&by, &subject));
        }
    }

    /// Returns whether all `replies` were checked by `deadline`.
    fn forget_without_interest(
        &self,
        replies: Vec<(AwaitedReply, Arc<Account>)>,
        deadline: Instant,
    ) -> bool {
        for ((reply, subject), by) in replies {
            if Instant::now() >= deadline {
                return false;
            }
            if self.sublist().has_interest(&reply) {
                continue;
            }
            let Some(responses) = by.existing_responses() else { continue };
            if let Some(response) = responses.forget(&subject) {
                response.failed(MissingReply::InterestLost);
                by.end_pulls_behind(&subject);
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_literal_prefix_ends_before_the_first_wildcard() {
        for (subject, prefix) in [
            ("a.b.*", "a.b."),
            ("a.*.c", "a."),
            (">", ""),
            ("*.a", ""),
            ("a.b", "a.b"),
            ("a.b*.>", "a.b*."),
        ] {
            assert_eq!(literal_prefix(subject.as_bytes()), prefix.as_bytes(), "{subject}");
        }
    }
}
