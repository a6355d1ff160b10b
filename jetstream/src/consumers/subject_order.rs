//! Order per key: at most N messages of one subject are unacknowledged, while other subjects go on
//! (docs/extensions.md).
//!
//! A message whose subject is at the limit is *held*. The reference's state has no place for a
//! message that was passed over, so a held message is recorded as pending with the delivery time
//! [`NEVER_DELIVERED`]. It thus survives restarts, reaches replicas, keeps the ack floor below it and
//! stays in a work queue; a Go server delivers it as expired. [`SubjectOrder`] is an index over the
//! pending messages and is rebuilt from them. Its size depends on them alone, not on how many
//! subjects the stream has.

use super::{Consumer, Turn};
use crate::time::Timestamp;
use crate::types::StreamSequence;
use ahash::RandomState;
use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};

/// The delivery time of a held message: the epoch, which survives the rounding to seconds in files.
pub(super) const NEVER_DELIVERED: Timestamp = Timestamp::from_nanos(0);

/// The hash of a subject. Two subjects with one hash would share a limit, which keeps the order of both.
type Key = u64;

/// The pending messages of a consumer by subject.
///
/// Invariant: a key has blocked messages only while all its slots are taken.
pub(super) struct SubjectOrder {
    /// Slots of each key; `None` while held messages drain after the setting was removed.
    limit: Option<u32>,
    max_held: usize,
    hasher: RandomState,
    /// The key of every pending message.
    keys: HashMap<StreamSequence, Key, RandomState>,
    /// Slots taken by delivered and released messages; never 0.
    taken: HashMap<Key, u32, RandomState>,
    /// Held messages without a slot.
    blocked: BTreeSet<(Key, StreamSequence)>,
    /// Held messages that have got a slot, and are delivered before new ones.
    released: BTreeSet<StreamSequence>,
}

impl SubjectOrder {
    pub(super) fn key(&self, subject: &[u8]) -> Key {
        self.hasher.hash_one(subject)
    }

    /// Whether a new message with this key has to be held.
    pub(super) fn is_at_limit(&self, key: Key) -> bool {
        self.limit.is_some_and(|limit| self.taken.get(&key).is_some_and(|taken| *taken >= limit))
    }

    pub(super) fn held(&self) -> usize {
        self.blocked.len() + self.released.len()
    }

    pub(super) fn can_hold_more(&self) -> bool {
        self.held() < self.max_held
    }

    /// The held message to deliver next.
    pub(super) fn next_released(&self) -> Option<StreamSequence> {
        self.released.first().copied()
    }

    /// Notes the first delivery of a message.
    pub(super) fn delivered(&mut self, sequence: StreamSequence, key: Key) {
        if !self.released.remove(&sequence) {
            self.keys.insert(sequence, key);
            *self.taken.entry(key).or_default() += 1;
        }
    }

    /// Notes a held message; those of one key must come in the stream's order.
    pub(super) fn hold(&mut self, sequence: StreamSequence, key: Key) {
        self.keys.insert(sequence, key);
        if self.is_at_limit(key) {
            self.blocked.insert((key, sequence));
        } else {
            *self.taken.entry(key).or_default() += 1;
            self.released.insert(sequence);
        }
    }

    /// A message is not pending any more: its slot goes to the next message of its subject.
    fn remove(&mut self, sequence: StreamSequence) {
        let Some(key) = self.keys.remove(&sequence) else { return };
        if self.blocked.remove(&(key, sequence)) {
            return;
        }
        self.released.remove(&sequence);
        let Entry::Occupied(mut taken) = self.taken.entry(key) else { return };
        // After the limit was lowered, more slots may be taken than there are.
        let is_free = self.limit.is_none_or(|limit| *taken.get() <= limit);
        let of_key = (key, StreamSequence::ZERO)..=(key, StreamSequence::MAX);
        match self.blocked.range(of_key).next().copied().filter(|_| is_free) {
            Some(next) => {
                self.blocked.remove(&next);
                self.released.insert(next.1);
            }
            None if *taken.get() > 1 => *taken.get_mut() -= 1,
            None => drop(taken.remove()),
        }
        if self.keys.is_empty() {
            // Gives back the memory of a burst, but spares small tables the allocation.
            self.keys.shrink_to(16);
            self.taken.shrink_to(16);
        }
    }

    /// How many pending messages it knows.
    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }
}

impl Consumer {
    /// Builds the index from the configuration and the pending messages, if it is needed.
    pub(super) fn index_subjects(&mut self, turn: &mut Turn<'_>) {
        let limit = self.config().max_ack_pending_per_subject();
        let is_held = |timestamp: Timestamp| timestamp == NEVER_DELIVERED;
        let pending = &self.progress.pending;
        self.subject_order = None;
        if limit.is_none() && !pending.values().any(|pending| is_held(pending.timestamp)) {
            return;
        }
        let [a, b, c, d] = [(); 4].map(|()| self.random.below(u64::MAX));
        let hasher = RandomState::with_seeds(a, b, c, d);
        let mut order = SubjectOrder {
            limit,
            max_held: usize::try_from(self.config().max_held_messages()).unwrap_or(usize::MAX),
            keys: HashMap::with_hasher(hasher.clone()),
            taken: HashMap::with_hasher(hasher.clone()),
            hasher,
            blocked: BTreeSet::new(),
            released: BTreeSet::new(),
        };
        let mut held = Vec::new();
        for (sequence, pending) in pending.iter() {
            // A message that is gone blocks no subject, and is given up when it is loaded.
            let subject = turn.store.subject_for_sequence(*sequence);
            let key = subject.map_or(sequence.get(), |subject| order.key(&subject));
            if is_held(pending.timestamp) {
                held.push((*sequence, key));
            } else {
                order.delivered(*sequence, key);
            }
        }
        for (sequence, key) in held {
            order.hold(sequence, key);
        }
        self.subject_order = Some(Box::new(order));
        self.ready = true;
    }

    /// Pending messages that no client has got yet.
    pub(super) fn num_held(&self) -> usize {
        self.subject_order.as_ref().map_or(0, |order| order.held())
    }

    /// Whether a message is pending although no client has got it yet.
    pub(super) fn is_held(&self, sequence: StreamSequence) -> bool {
        let pending = || self.progress.pending.get(&sequence);
        self.subject_order.is_some() && pending().is_some_and(|p| p.timestamp == NEVER_DELIVERED)
    }

    /// Frees the slot of a message that is not pending any more.
    pub(super) fn free_subject(&mut self, sequence: StreamSequence) {
        let Some(order) = &mut self.subject_order else { return };
        let was_full = !order.can_hold_more();
        order.remove(sequence);
        self.ready |= was_full || order.next_released().is_some();
        if order.limit.is_none() && order.held() == 0 {
            self.subject_order = None;
        }
    }
}
