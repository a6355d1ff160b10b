//! Reply inboxes: subjects such as `_INBOX.abc.17`. Clients use a new reply subject for every
//! request.
//!
//! A cache by subject never hits for reply subjects. However, a client has one subscription,
//! `_INBOX.abc.*`, for all its reply subjects. One match result is therefore valid for the whole
//! inbox, unless a subscription has a literal last token
//! ([`Sublist::match_inbox`](crate::Sublist::match_inbox)).

use hashbrown::HashTable;
use hashbrown::hash_table::Entry;

/// The maximum number of custom inboxes whose literal subscriptions are counted.
const MAX_CUSTOM: usize = 1_024;

/// The inbox of a reply subject: everything but its last token, without the dot.
#[inline]
pub fn inbox_of(subject: &[u8]) -> Option<&[u8]> {
    let dot = subject.iter().rposition(|byte| *byte == b'.')?;
    if dot + 1 < subject.len() { subject.get(..dot) } else { None }
}

/// Which inboxes have literal subscriptions.
///
/// The default inboxes of all client libraries begin with `_`, and are always tracked. Any other
/// subject may be in a custom inbox, but there may be millions of those subjects. So beyond
/// [`MAX_CUSTOM`] inboxes, every custom inbox is assumed to have literal subscriptions, until no
/// such subscription is left.
#[derive(Debug, Default)]
pub(crate) struct LiteralInboxes {
    default: Counts,
    /// The custom inboxes; empty while there are too many to track.
    custom: Counts,
    custom_subscriptions: u64,
}

impl LiteralInboxes {
    fn is_overfull(&self) -> bool {
        self.custom_subscriptions > 0 && self.custom.0.is_empty()
    }

    pub(crate) fn may_contain(&self, inbox: &[u8], hash: impl Fn(&[u8]) -> u64) -> bool {
        if inbox.starts_with(b"_") {
            self.default.contains(hash(inbox))
        } else {
            self.is_overfull() || self.custom.contains(hash(inbox))
        }
    }

    /// Counts a subscription to the literal `subject`.
    pub(crate) fn add(&mut self, subject: &[u8], hash: impl Fn(&[u8]) -> u64) {
        let Some(inbox) = inbox_of(subject) else { return };
        if inbox.starts_with(b"_") {
            return self.default.add(hash(inbox));
        }
        if !self.is_overfull() {
            self.custom.add(hash(inbox));
            if self.custom.0.len() > MAX_CUSTOM {
                self.custom = Counts::default();
            }
        }
        self.custom_subscriptions += 1;
    }

    pub(crate) fn remove(&mut self, subject: &[u8], hash: impl Fn(&[u8]) -> u64) {
        let Some(inbox) = inbox_of(subject) else { return };
        if inbox.starts_with(b"_") {
            return self.default.remove(hash(inbox));
        }
        if !self.is_overfull() {
            self.custom.remove(hash(inbox));
        }
        self.custom_subscriptions = self.custom_subscriptions.saturating_sub(1);
    }
}

/// The number of literal subscriptions in each inbox, by the hash of the inbox.
#[derive(Debug, Default)]
struct Counts(HashTable<(u64, u64)>);

impl Counts {
    fn contains(&self, hash: u64) -> bool {
        self.0.find(hash, |(known, _)| *known == hash).is_some()
    }

    fn add(&mut self, hash: u64) {
        match self.0.entry(hash, |(known, _)| *known == hash, |(known, _)| *known) {
            Entry::Occupied(mut entry) => entry.get_mut().1 += 1,
            Entry::Vacant(entry) => _ = entry.insert((hash, 1)),
        }
    }

    fn remove(&mut self, hash: u64) {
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

    struct Plain(String);

    fn plain(subject: &str) -> Arc<Plain> {
        Arc::new(Plain(subject.to_owned()))
    }

    impl Subscription for Plain {
        fn subject(&self) -> &[u8] {
            self.0.as_bytes()
        }

        fn queue(&self) -> Option<&[u8]> {
            None
        }
    }

    #[test]
    fn the_inbox_prefix_is_the_subject_without_its_last_token() {
        assert_eq!(inbox_of(b"_INBOX.a.1"), Some(&b"_INBOX.a"[..]));
        assert_eq!(inbox_of(b"custom.1"), Some(&b"custom"[..]));
        for subject in ["", "_INBOX", "_INBOX.a."] {
            assert_eq!(inbox_of(subject.as_bytes()), None, "{subject}");
        }
    }

    /// Regression test: because of stale cached results, the first chunk of a backup went only to
    /// the client's wildcard subscription, and a backup continued after its receiver had closed the
    /// connection.
    #[test]
    fn cached_results_are_invalidated_before_a_listener_is_notified_of_a_change() {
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
        let subscription = plain("_I.a.1");
        list.insert(subscription.clone()).expect("valid");
        assert!(listener.1.load(Ordering::Relaxed) > before);
        let before = list.generation();
        list.remove_batch([&subscription]).expect("it is there");
        assert!(listener.1.load(Ordering::Relaxed) > before);
    }

    #[test]
    fn prefix_matching_stops_for_all_custom_inboxes_while_too_many_have_literal_subscriptions() {
        let list = Sublist::with_cache();
        let is_uniform = |subject: &str| list.match_inbox(subject.as_bytes(), &mut Matches::new());
        let all: Vec<_> = (0..=MAX_CUSTOM).map(|n| plain(&format!("c{n}.x"))).collect();
        for subscription in &all {
            assert!(is_uniform(&subscription.0));
            list.insert(subscription.clone()).expect("valid");
            assert!(!is_uniform(&subscription.0.replace('x', "y")));
        }
        assert!(!is_uniform("other.1") && is_uniform("_I.1"));
        for subscription in &all {
            assert!(!is_uniform(&subscription.0));
            list.remove(subscription).expect("there");
        }
        assert!(is_uniform("c0.x"));
    }

    #[test]
    fn one_match_covers_all_subjects_of_an_inbox_unless_a_subscription_names_a_last_token() {
        let list = Sublist::with_cache();
        list.insert(plain("_I.a.*")).expect("valid");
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
            let twins = [plain(subject), plain(subject)];
            list.insert(twins[0].clone()).expect("valid");
            list.insert(twins[1].clone()).expect("valid");
            list.remove(&twins[0]).expect("there");
            assert_eq!(matched(), expected, "{subject}");
            list.remove(&twins[1]).expect("there");
            assert_eq!(matched(), Some(1), "after {subject}");
        }
    }
}
