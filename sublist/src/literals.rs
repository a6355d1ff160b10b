//! Subscriptions to subjects without wildcards: one hash table keyed by the whole subject.
//!
//! Most subscriptions are of this kind. Keeping them out of the trie reduces matching them to one
//! hash probe regardless of the number of tokens, and avoids storing the subject: an entry uses the
//! subject of the subscription it holds.

use hashbrown::HashTable;
use std::ops::Range;

use crate::interest::{Added, Interest, Removed};
use crate::subscription::Subscriber;

/// Invariant: no two entries have the same subject, and every subject is a valid literal one.
#[derive(Debug)]
pub(crate) struct Literals<S> {
    table: HashTable<Entry<S>>,
    /// How often the table may have been rehashed.
    rehashes: u64,
}

#[derive(Debug)]
struct Entry<S> {
    hash: u64,
    interest: Interest<S>,
}

/// Below this capacity a table is not worth shrinking.
const SHRINK_FLOOR: usize = 1024;

impl<S: Subscriber> Literals<S> {
    pub(crate) fn new() -> Self {
        Self { table: HashTable::new(), rehashes: 0 }
    }

    /// The subscriptions to `subject`, whose hash by the sublist's hasher is `hash`.
    pub(crate) fn get(&self, hash: u64, subject: &[u8]) -> Option<&Interest<S>> {
        self.table
            .find(hash, |e| e.hash == hash && e.interest.subject() == subject)
            .map(|e| &e.interest)
    }

    pub(crate) fn insert(&mut self, hash: u64, subscriber: S) -> Added {
        let subject = subscriber.subject();
        match self.table.find_mut(hash, |e| e.hash == hash && e.interest.subject() == subject) {
            Some(entry) => entry.interest.add(subscriber),
            None => {
                let entry = Entry { hash, interest: Interest::One(subscriber) };
                if self.table.len() == self.table.capacity() {
                    self.rehashes += 1;
                }
                self.table.insert_unique(hash, entry, |e| e.hash);
                Added::First
            }
        }
    }

    pub(crate) fn remove(&mut self, hash: u64, subscriber: &S) -> Removed {
        let subject = subscriber.subject();
        let Ok(mut entry) =
            self.table.find_entry(hash, |e| e.hash == hash && e.interest.subject() == subject)
        else {
            return Removed::NotFound;
        };
        if !entry.get().interest.is_only(subscriber) {
            return entry.get_mut().interest.remove(subscriber);
        }
        entry.remove();
        let (len, capacity) = (self.table.len(), self.table.capacity());
        if capacity > SHRINK_FLOOR && len < capacity / 8 {
            self.rehashes += 1;
            self.table.shrink_to(len.saturating_mul(2), |e| e.hash);
        }
        Removed::Last
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Interest<S>> {
        self.table.iter().map(|e| &e.interest)
    }

    /// A counter that changes whenever entries may have moved to other buckets.
    pub(crate) fn rehashes(&self) -> u64 {
        self.rehashes
    }

    /// The number of buckets.
    pub(crate) fn slot_count(&self) -> usize {
        self.table.num_buckets()
    }

    /// The interests in the given buckets.
    pub(crate) fn at(&self, slots: Range<usize>) -> impl Iterator<Item = &Interest<S>> {
        slots.filter_map(|place| self.table.get_bucket(place)).map(|e| &e.interest)
    }

    /// Panics when an invariant does not hold. For tests and fuzzing.
    pub(crate) fn check_invariants(&self, hash: impl Fn(&[u8]) -> u64) {
        for entry in &self.table {
            let subject = entry.interest.subject();
            assert!(crate::subject::is_valid_literal_subject(subject));
            assert_eq!(entry.hash, hash(subject));
            assert!(
                self.get(entry.hash, subject).is_some_and(|i| std::ptr::eq(i, &entry.interest)),
                "an entry is found under its subject"
            );
            entry.interest.check_invariants();
        }
    }
}
