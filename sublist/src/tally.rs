//! The interest to propagate to other servers: subscription counts by kind, and the changes since
//! each reader last read them.
//!
//! Subscriptions share an entry if their subject, queue group and leaf cluster are the same. A
//! [`Tally`] has no lock and no thread; every connection to another server reads it with its own
//! [`Reader`]. A reader that lags sees each changed entry once, in its current state, and never
//! sees entries added and removed in between. The reader decides which changes are sent to its
//! peer.

use crate::subscription::Subscriber;
use ahash::RandomState;
use hashbrown::HashTable;
use slab::Slab;
use std::collections::BTreeMap;
use std::ops::Bound;

/// The subject, queue group and origin of an ordinary subscription are together shorter than this.
const ORDINARY_BYTES: usize = 256;

/// Returns the cost of this subscription in a batch, measured in ordinary subscriptions. The cost
/// grows with the length of the subscription's names, because counting hashes the names and sending
/// copies them.
pub fn cost(subscription: &impl Subscriber) -> usize {
    let queue = subscription.queue().unwrap_or_default();
    1 + (subscription.subject().len() + queue.len() + subscription.origin().len()) / ORDINARY_BYTES
}

/// Subscriptions of one subject, queue group and leaf cluster; members of a queue group count by
/// weight.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// On this server.
    pub own: u32,
    /// On leafnodes whose hub is this server.
    pub leafs: u32,
    /// On other servers of the cluster.
    pub routed: u32,
    /// On hubs of which this server is a leafnode, and in other clusters.
    pub above: u32,
}

impl Counts {
    /// The count propagated to the other servers of the cluster.
    pub fn here(self) -> u32 {
        self.own.saturating_add(self.leafs)
    }

    /// The sum of all four counts.
    pub fn total(self) -> u32 {
        self.here().saturating_add(self.routed).saturating_add(self.above)
    }

    fn part(&mut self, part: Part) -> &mut u32 {
        match part {
            Part::Own => &mut self.own,
            Part::Leafs => &mut self.leafs,
            Part::Routed => &mut self.routed,
            Part::Above => &mut self.above,
        }
    }

    /// The counts capped at 2, which is all that readers need for plain subscriptions: a peer that
    /// holds such a subscription itself only needs to know whether others exist.
    fn capped(self) -> [u32; 4] {
        [self.own, self.leafs, self.routed, self.above].map(|count| count.min(2))
    }
}

/// Which of the [`Counts`] a subscription is in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// See [`Counts::own`].
    Own,
    /// See [`Counts::leafs`].
    Leafs,
    /// See [`Counts::routed`].
    Routed,
    /// See [`Counts::above`].
    Above,
}

/// An entry that changed since the reader last read it.
pub struct Change<'a, S> {
    /// A representative subscription of the entry; it may have been removed since.
    pub like: &'a S,
    /// The current counts.
    pub counts: Counts,
    /// Whether the reader's peer knows of this interest, as the reader last reported.
    pub known: bool,
}

/// A handle for one reader of a tally.
#[derive(Debug, PartialEq, Eq)]
pub struct Reader(usize);

struct ReaderState {
    /// The number of the last change read.
    read_to: u64,
    /// One bit for each entry, set if the reader's peer knows of the entry.
    knows: Vec<u64>,
}

impl ReaderState {
    fn knows(&self, entry: usize) -> bool {
        self.knows.get(entry / 64).is_some_and(|word| word >> (entry % 64) & 1 == 1)
    }

    fn set(&mut self, entry: usize, known: bool) {
        if self.knows.len() <= entry / 64 {
            if !known {
                return;
            }
            self.knows.resize(entry / 64 + 1, 0);
        }
        let bit = 1 << (entry % 64);
        if let Some(word) = self.knows.get_mut(entry / 64) {
            *word = if known { *word | bit } else { *word & !bit };
        }
    }
}

struct Entry<S> {
    like: S,
    counts: Counts,
    /// The number of readers whose peers know of this entry. The entry is kept until all of them
    /// have read its removal.
    known_by: u32,
    /// The number of the entry's last change, which is its key in `order`.
    changed: u64,
}

/// Subscription counts to propagate to other servers.
pub struct Tally<S> {
    hasher: RandomState,
    /// Keys of `entries` with their hashes, so that the table can grow without reading the
    /// subscriptions.
    index: HashTable<(usize, u64)>,
    entries: Slab<Entry<S>>,
    /// The entries by their last change.
    order: BTreeMap<u64, usize>,
    last: u64,
    readers: Slab<ReaderState>,
}

impl<S> Default for Tally<S> {
    fn default() -> Self {
        Tally {
            hasher: RandomState::new(),
            index: HashTable::new(),
            entries: Slab::new(),
            order: BTreeMap::new(),
            last: 0,
            readers: Slab::new(),
        }
    }
}

impl<S: Subscriber> Tally<S> {
    fn hash(&self, s: &S) -> u64 {
        self.hasher.hash_one((s.subject(), s.queue(), s.origin()))
    }

    /// Makes room for that many more entries, so that adding them never rehashes a large table.
    pub fn reserve(&mut self, entries: usize) {
        self.index.reserve(entries, |&(_, hash)| hash);
        self.entries.reserve(entries);
    }

    /// Changes a subscription's contribution from `from` to `to`; zero means absent. Returns
    /// whether readers have a new change to read.
    pub fn change(&mut self, subscription: &S, part: Part, from: u32, to: u32) -> bool {
        let hash = self.hash(subscription);
        let entries = &self.entries;
        let known = self.index.find(hash, |&(at, other)| {
            other == hash
                && entries.get(at).is_some_and(|entry| is_alike(&entry.like, subscription))
        });
        let at = match known {
            Some(&(at, _)) => at,
            None if to == 0 => return false,
            None => {
                let entry = Entry {
                    like: subscription.clone(),
                    counts: Counts::default(),
                    known_by: 0,
                    changed: 0,
                };
                let at = self.entries.insert(entry);
                self.index.insert_unique(hash, (at, hash), |&(_, hash)| hash);
                at
            }
        };

        let Some(entry) = self.entries.get_mut(at) else { return false };
        let before = entry.counts;
        let count = entry.counts.part(part);
        *count = count.saturating_sub(from).saturating_add(to);
        let counts = entry.counts;
        if counts.total() == 0 && entry.known_by == 0 {
            self.forget(at);
            return false;
        }

        let is_reported = match subscription.queue() {
            Some(_) => before != counts,
            None => before.capped() != counts.capped(),
        };
        if is_reported {
            if entry.changed != 0 {
                self.order.remove(&entry.changed);
            }
            self.last += 1;
            entry.changed = self.last;
            self.order.insert(self.last, at);
        }
        is_reported && !self.readers.is_empty()
    }

    fn forget(&mut self, at: usize) {
        let Some(entry) = self.entries.try_remove(at) else { return };
        self.order.remove(&entry.changed);
        if let Ok(found) = self.index.find_entry(self.hash(&entry.like), |&(other, _)| other == at)
        {
            found.remove();
        }
    }

    /// A new reader, whose peer knows nothing yet.
    pub fn add_reader(&mut self) -> Reader {
        Reader(self.readers.insert(ReaderState { read_to: 0, knows: Vec::new() }))
    }

    /// Removes a reader.
    pub fn remove_reader(&mut self, reader: Reader) {
        let Some(reader) = self.readers.try_remove(reader.0) else { return };
        for (word_at, mut word) in reader.knows.into_iter().enumerate() {
            while word != 0 {
                let at = word_at * 64 + word.trailing_zeros() as usize;
                word &= word - 1;
                self.release(at);
            }
        }
    }

    fn release(&mut self, at: usize) {
        let Some(entry) = self.entries.get_mut(at) else { return };
        entry.known_by -= 1;
        if entry.known_by == 0 && entry.counts.total() == 0 {
            self.forget(at);
        }
    }

    /// Calls `notify` for unread changes, oldest first, until their [`cost`] reaches `max`.
    /// `notify` returns whether the peer knows of the interest from now on. Returns whether more
    /// changes remain.
    pub fn read(
        &mut self,
        reader: &Reader,
        max: usize,
        mut notify: impl FnMut(Change<'_, S>) -> bool,
    ) -> bool {
        let Some(state) = self.readers.get_mut(reader.0) else { return false };
        let mut ended = Vec::new();
        let unread = self.order.range((Bound::Excluded(state.read_to), Bound::Unbounded));
        let mut spent = 0;
        for (&changed, &at) in unread {
            if spent >= max {
                break;
            }
            state.read_to = changed;
            let Some(entry) = self.entries.get_mut(at) else { continue };
            spent += cost(&entry.like);
            let known = state.knows(at);
            let exists = entry.counts.total() > 0;
            if !known && !exists {
                continue;
            }

            let knows = notify(Change { like: &entry.like, counts: entry.counts, known }) && exists;
            if knows != known {
                state.set(at, knows);
                if knows {
                    entry.known_by += 1;
                } else {
                    ended.push(at);
                }
            }
        }

        let more = self.order.last_key_value().is_some_and(|(&last, _)| last > state.read_to);
        for at in ended {
            self.release(at);
        }
        more
    }

    /// Makes the reader read every entry again. Used after a change of the rules that select the
    /// interest for the reader's peer.
    pub fn read_again(&mut self, reader: &Reader) {
        if let Some(state) = self.readers.get_mut(reader.0) {
            state.read_to = 0;
        }
    }

    /// The number of entries, including removed ones that a reader has not read yet.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Panics when an invariant does not hold: for tests, simulation and fuzzing.
    pub fn check_invariants(&self) {
        assert_eq!(self.index.len(), self.entries.len(), "each entry is found");
        assert_eq!(self.order.len(), self.entries.len(), "each entry has a place in the order");
        for (at, entry) in &self.entries {
            assert_eq!(self.order.get(&entry.changed), Some(&at), "the place is its own");
            let knowing = self.readers.iter().filter(|(_, reader)| reader.knows(at)).count();
            assert_eq!(entry.known_by as usize, knowing, "readers that know are counted");
            assert!(knowing > 0 || entry.counts.total() > 0, "nothing is kept for nobody");
        }
    }
}

fn is_alike<S: Subscriber>(a: &S, b: &S) -> bool {
    a.subject() == b.subject() && a.queue() == b.queue() && a.origin() == b.origin()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Subscription;
    use proptest::prelude::*;
    use std::collections::HashMap;
    use std::sync::Arc;

    #[derive(Debug)]
    struct Sub(&'static str, Option<&'static str>, &'static str);

    impl Subscription for Sub {
        fn subject(&self) -> &[u8] {
            self.0.as_bytes()
        }

        fn queue(&self) -> Option<&[u8]> {
            self.1.map(str::as_bytes)
        }

        fn origin(&self) -> &[u8] {
            self.2.as_bytes()
        }
    }

    fn plain(subject: &'static str) -> Arc<Sub> {
        Arc::new(Sub(subject, None, ""))
    }

    /// Reads all changes, for a peer that is told about the total count.
    fn read(tally: &mut Tally<Arc<Sub>>, reader: &Reader) -> Vec<(String, u32, bool)> {
        let mut seen = Vec::new();
        while tally.read(reader, 2, |change| {
            let name = String::from_utf8(change.like.subject().to_vec()).unwrap();
            seen.push((name, change.counts.total(), change.known));
            change.counts.total() > 0
        }) {}
        tally.check_invariants();
        seen
    }

    #[test]
    fn a_reader_sees_each_changed_entry_once_in_its_current_state() {
        let mut tally = Tally::default();
        let (a, b) = (plain("a"), plain("b"));
        tally.change(&a, Part::Own, 0, 1);
        let reader = tally.add_reader();
        assert!(tally.change(&b, Part::Routed, 0, 1));
        assert_eq!(read(&mut tally, &reader), [("a".into(), 1, false), ("b".into(), 1, false)]);
        assert_eq!(read(&mut tally, &reader), []);
        // A count that grows from 1 to 2 is a change for readers, because the peer that holds the
        // first subscription must learn that another exists. Growing from 2 to 3 is not.
        assert!(tally.change(&plain("a"), Part::Own, 0, 1));
        assert!(!tally.change(&plain("a"), Part::Own, 0, 1));
        assert!(tally.change(&b, Part::Routed, 1, 0));
        assert_eq!(read(&mut tally, &reader), [("a".into(), 3, true), ("b".into(), 0, true)]);
        assert_eq!(tally.len(), 1);
    }

    #[test]
    fn an_entry_added_and_removed_between_two_reads_is_never_reported() {
        let mut tally = Tally::default();
        let reader = tally.add_reader();
        let a = plain("a");
        tally.change(&a, Part::Own, 0, 1);
        assert!(!tally.change(&a, Part::Own, 1, 0));
        assert!(tally.is_empty());
        assert_eq!(read(&mut tally, &reader), []);
    }

    #[test]
    fn a_removed_entry_is_kept_until_every_reader_has_seen_the_removal_or_unregistered() {
        let mut tally = Tally::default();
        let (here, away) = (tally.add_reader(), tally.add_reader());
        let a = plain("a");
        tally.change(&a, Part::Own, 0, 1);
        read(&mut tally, &here);
        read(&mut tally, &away);
        tally.change(&a, Part::Own, 1, 0);
        assert_eq!(read(&mut tally, &here), [("a".into(), 0, true)]);
        assert_eq!(tally.len(), 1);
        tally.remove_reader(away);
        assert!(tally.is_empty());
        tally.check_invariants();
    }

    #[test]
    fn queue_groups_and_leaf_clusters_are_counted_separately_and_weight_changes_are_reported() {
        let mut tally = Tally::default();
        let reader = tally.add_reader();
        let group = Arc::new(Sub("a", Some("q"), ""));
        for sub in [plain("a"), group.clone(), Arc::new(Sub("a", None, "leaf"))] {
            tally.change(&sub, Part::Own, 0, 1);
        }
        assert_eq!(read(&mut tally, &reader).len(), 3);
        assert!(tally.change(&group, Part::Own, 1, 5));
        assert!(tally.change(&group, Part::Own, 5, 6));
        assert_eq!(read(&mut tally, &reader), [("a".into(), 6, true)]);
    }

    #[test]
    fn read_again_makes_a_reader_see_all_entries_again() {
        let mut tally = Tally::default();
        let reader = tally.add_reader();
        tally.change(&plain("a"), Part::Own, 0, 1);
        tally.read(&reader, 10, |_| false);
        assert_eq!(read(&mut tally, &reader), []);
        tally.read_again(&reader);
        assert_eq!(read(&mut tally, &reader), [("a".into(), 1, false)]);
    }

    proptest! {
        #[test]
        fn peers_always_converge_on_the_current_interest(
            steps in prop::collection::vec((0_usize..6, 0_usize..4, 0_u32..4), 1..200),
        ) {
            let subjects = ["a", "b", "c", "d"];
            let mut tally = Tally::default();
            let mut weights = [0_u32; 4];
            let readers = [tally.add_reader(), tally.add_reader()];
            let mut peers = [HashMap::new(), HashMap::new()];
            let mut notify = |tally: &mut Tally<Arc<Sub>>, n: usize, max: usize| {
                let peer = &mut peers[n];
                let more = tally.read(&readers[n], max, |change| {
                    let subject = change.like.subject().to_vec();
                    assert_eq!(peer.contains_key(&subject), change.known);
                    match change.counts.total() {
                        0 => peer.remove(&subject),
                        total => peer.insert(subject, total),
                    };
                    change.counts.total() > 0
                });
                (more, peer.clone())
            };
            for (what, at, weight) in steps {
                match what {
                    0..4 => {
                        let sub = Arc::new(Sub(subjects[at], Some("q"), ""));
                        let before = std::mem::replace(&mut weights[at], weight);
                        tally.change(&sub, Part::Own, before, weight);
                    }
                    reader => {
                        notify(&mut tally, reader - 4, at + 1);
                    }
                }
                tally.check_invariants();
            }
            let there: HashMap<_, _> = (0..4)
                .filter(|&at| weights[at] > 0)
                .map(|at| (subjects[at].as_bytes().to_vec(), weights[at]))
                .collect();
            for n in 0..2 {
                while notify(&mut tally, n, 3).0 {}
                prop_assert_eq!(&notify(&mut tally, n, 3).1, &there);
            }
            tally.check_invariants();
        }
    }
}
