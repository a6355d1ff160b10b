//! Reply inboxes: subjects such as `_INBOX.abc.17`, of which clients use a new one for every request.
//!
//! A cache by subject never hits for them. But a client has one subscription, `_INBOX.abc.*`, for all of them, so
//! one result holds for the whole inbox unless some subscription names a last token
//! ([`Sublist::match_inbox`](crate::Sublist::match_inbox)).

use hashbrown::HashTable;
use hashbrown::hash_table::Entry;

/// The inbox of a reply subject: everything but its last token, without the dot.
///
/// Only subjects that begin with `_` have one, as the default inboxes of all client libraries do. So other literal
/// subscriptions, which may be millions, need not be counted by inbox.
#[inline]
pub fn inbox_of(subject: &[u8]) -> Option<&[u8]> {
    if subject.first() != Some(&b'_') {
        return None;
    }
    let dot = subject.iter().rposition(|byte| *byte == b'.')?;
    subject.get(..dot).filter(|_| dot + 1 < subject.len())
}

/// The number of literal subscriptions in each inbox, by the hash of the inbox.
#[derive(Debug, Default)]
pub(crate) struct LiteralInboxes(HashTable<(u64, u64)>);

impl LiteralInboxes {
    pub(crate) fn contains(&self, hash: u64) -> bool {
        self.0.find(hash, |(known, _)| *known == hash).is_some()
    }

    pub(crate) fn add(&mut self, hash: u64) {
        match self.0.entry(hash, |(known, _)| *known == hash, |(known, _)| *known) {
            Entry::Occupied(mut entry) => entry.get_mut().1 += 1,
            Entry::Vacant(entry) => _ = entry.insert((hash, 1)),
        }
    }

    pub(crate) fn remove(&mut self, hash: u64) {
        let Ok(mut entry) = self.0.find_entry(hash, |(known, _)| *known == hash) else { return };
        entry.get_mut().1 -= 1;
        if entry.get().1 == 0 {
            entry.remove();
            if self.0.len() < self.0.capacity() / 8 {
                self.0.shrink_to(self.0.len() * 2, |(known, _)| *known);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::notify::InterestListener;
    use crate::{Matches, Sublist, Subscription};
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::sync::{Arc, Weak};

    struct Plain(&'static str);

    impl Subscription for Plain {
        fn subject(&self) -> &[u8] {
            self.0.as_bytes()
        }

        fn queue(&self) -> Option<&[u8]> {
            None
        }
    }

    #[test]
    fn only_subjects_with_an_underscore_and_a_last_token_have_an_inbox() {
        assert_eq!(inbox_of(b"_INBOX.a.1"), Some(&b"_INBOX.a"[..]));
        for subject in ["", "_INBOX", "_INBOX.a.", "orders.1"] {
            assert_eq!(inbox_of(subject.as_bytes()), None, "{subject}");
        }
    }

    /// The first chunk of a backup went to the client's wildcard subscription alone, by a cached result.
    #[test]
    fn cached_results_are_stale_before_a_listener_hears_of_new_interest() {
        struct Listener(Weak<Sublist<Arc<Plain>>>, AtomicU64);
        impl InterestListener for Listener {
            fn interest_changed(&self, _: bool) {
                let generation = self.0.upgrade().expect("a list").generation();
                self.1.store(generation, Ordering::Relaxed);
            }
        }
        let list = Arc::new(Sublist::with_cache());
        let listener = Arc::new(Listener(Arc::downgrade(&list), AtomicU64::new(0)));
        list.register_notification(b"_I.a.1", listener.clone()).expect("literal");
        let before = list.generation();
        list.insert(Arc::new(Plain("_I.a.1"))).expect("valid");
        assert!(listener.1.load(Ordering::Relaxed) > before);
    }

    #[test]
    fn a_match_holds_for_an_inbox_unless_a_subscription_names_a_last_token() {
        let list = Sublist::with_cache();
        list.insert(Arc::new(Plain("_I.a.*"))).expect("valid");
        let matched = || {
            let mut matches = Matches::new();
            list.match_inbox(b"_I.a.1", &mut matches).then_some(matches.plain().len())
        };
        for (subject, expected) in [
            (">", Some(2)),
            ("_I.>", Some(2)),
            ("*.*.*", Some(2)),
            ("*.a.>", Some(2)),
            ("_I.a", Some(1)),
            ("_I.b.2", Some(1)),
            ("_I.a.2.3", Some(1)),
            ("*.b.2", Some(1)),
            ("_I.a.1", None),
            ("_I.a.2", None),
            ("_I.*.2", None),
            ("*.*.2", None),
        ] {
            let twins = [Arc::new(Plain(subject)), Arc::new(Plain(subject))];
            list.insert(twins[0].clone()).expect("valid");
            list.insert(twins[1].clone()).expect("valid");
            list.remove(&twins[0]).expect("there");
            assert_eq!(matched(), expected, "{subject}");
            list.remove(&twins[1]).expect("there");
            assert_eq!(matched(), Some(1), "after {subject}");
        }
    }
}
