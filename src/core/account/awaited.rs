//! The responses that an account's connections await from services of other accounts, indexed by reply subject
//! (spec 03 §18). A response is dropped when its reply subject has no interest left.
//!
//! Entries are added and removed together with those in the responding account's table, see [`super::responses`].
//! Neither lock is taken under the other.

use super::Account;
use super::responses::{REPLY_PREFIX, Response};
use crate::core::latency::Failure;
use ::sublist::subject::{is_subset_match, subject_has_wildcard};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The most responses checked inline when a subscription ends. With more, the expiry thread checks them, so that no
/// connection is delayed.
const LOOKED_AT_ONCE: usize = 256;
/// The most responses that the expiry thread checks under one lock.
const STEP: usize = 4096;

/// A response: the original reply subject, and the subject that the responder publishes it to.
type Answer = (Arc<[u8]>, Box<[u8]>);

/// The awaited responses, each with the responding account.
#[derive(Default)]
pub(super) struct Awaited {
    answers: Mutex<BTreeMap<Answer, Arc<Account>>>,
    count: AtomicUsize,
}

impl Awaited {
    /// Adds an awaited response.
    pub(super) fn add(&self, response: &Response, subject: &[u8]) {
        let answer = (response.reply.clone(), subject.into());
        let mut answers = self.answers.lock();
        answers.insert(answer, response.responder.clone());
        self.count.store(answers.len(), Ordering::Relaxed);
    }

    /// Removes an awaited response.
    pub(super) fn remove(&self, response: &Response, subject: Box<[u8]>) {
        let mut answers = self.answers.lock();
        answers.remove(&(response.reply.clone(), subject));
        self.count.store(answers.len(), Ordering::Relaxed);
    }

    /// How many there are.
    pub(super) fn len(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    /// Scans at most `limit` entries after `after` for reply subjects that match `subject`. Returns the matches,
    /// and the entry to continue after if the scan is incomplete.
    fn matching(
        &self,
        subject: &[u8],
        after: Option<Answer>,
        limit: usize,
    ) -> (Vec<(Answer, Arc<Account>)>, Option<Answer>) {
        let is_literal = !subject_has_wildcard(subject);
        let prefix = literal_prefix(subject);
        let from = match after {
            Some(last) => Bound::Excluded(last),
            None => Bound::Included((prefix.into(), Box::default())),
        };
        let answers = self.answers.lock();
        let mut found = Vec::new();
        let mut last: Option<&Answer> = None;
        for (looked_at, (answer, by)) in answers.range((from, Bound::Unbounded)).enumerate() {
            let reply = &*answer.0;
            let is_behind = if is_literal { reply != subject } else { !reply.starts_with(prefix) };
            if is_behind {
                break;
            }
            if looked_at == limit {
                return (found, last.cloned());
            }
            last = Some(answer);
            if is_subset_match(reply, subject) {
                found.push((answer.clone(), by.clone()));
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
    /// The number of responses that its connections await from services of other accounts.
    pub fn awaited_answers(&self) -> usize {
        self.awaited.len()
    }

    /// After a subscription to `subject` has ended, drops the awaited responses that have no interest left.
    #[inline]
    pub fn interest_ended(&self, subject: &[u8]) {
        if self.awaited.len() > 0 {
            self.look_at_awaited(subject);
        }
    }

    #[cold]
    fn look_at_awaited(&self, subject: &[u8]) {
        // Responses that are forwarded to a third account expire only by their timeout.
        if subject.starts_with(REPLY_PREFIX) {
            return;
        }
        let (found, more) = self.awaited.matching(subject, None, LOOKED_AT_ONCE);
        if more.is_some() {
            return self.expiry.look_at(self.id, subject);
        }
        self.forget_unheard(found);
    }

    /// Like `interest_ended`, but checks all matching responses however many there are.
    pub(super) fn look_at_all_awaited(&self, subject: &[u8]) {
        let mut last = None;
        loop {
            let (found, more) = self.awaited.matching(subject, last, STEP);
            self.forget_unheard(found);
            last = more;
            if last.is_none() {
                return;
            }
        }
    }

    fn forget_unheard(&self, answers: Vec<(Answer, Arc<Account>)>) {
        for ((reply, subject), by) in answers {
            if self.sublist().has_interest(&reply) {
                continue;
            }
            let Some(responses) = by.existing_responses() else { continue };
            if let Some(response) = responses.forget(&subject) {
                response.failed(Failure::InterestLost);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_prefix_ends_where_subjects_begin_to_differ() {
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
