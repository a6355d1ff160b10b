//! Order per key: at most N messages of one subject are unacknowledged, while other subjects go on
//! (docs/extensions.md).
//!
//! A message whose subject is at the limit is *held*. The Go server's state format cannot represent
//! a skipped message, so a held message is recorded as pending with the delivery time
//! [`NEVER_DELIVERED`]. It thus survives restarts, reaches replicas, keeps the ack floor below it
//! and stays in a work queue; a Go server treats it as expired. [`SubjectOrder`] is an index over
//! the pending messages and is rebuilt from them. Its size depends only on them, not on how many
//! subjects the stream has.

use super::pending_scan::MAX_CHECKED_PER_TURN;
use super::slow_read::Reading;
use super::{Consumer, Turn};
use crate::store::paged_map::PagedMap;
use crate::store::pending_map::{NEVER_DELIVERED, PendingMap};
use ahash::RandomState;
use jetstream_api::types::StreamSequence;
use jetstream_store::Store;
use jetstream_store::error::StoreResult;
use jetstream_store::read_budget::{ALLOWANCE, quickly};
use jetstream_util::work_counter;

/// The hash of a subject. Two subjects with the same hash would share a limit, which still
/// preserves the order of both.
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
    keys: PagedMap<StreamSequence, Key>,
    /// Slots taken by delivered and released messages; never 0.
    taken: PagedMap<Key, u32>,
    /// Held messages without a slot.
    blocked: PagedMap<(Key, StreamSequence), ()>,
    /// Held messages that have got a slot, and are delivered before new ones.
    released: PagedMap<StreamSequence, ()>,
}

/// Whether a consumer's [`SubjectOrder`] matches its configuration.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IndexState {
    Current,
    /// Building the index takes long, and the driver has not taken over that work yet.
    Wanted,
    /// A job is building the index.
    Building,
    /// A pending message could not be read.
    Failed,
}

/// The work of building a consumer's index of subjects, which reads all its pending messages.
pub struct Indexing {
    order: SubjectOrder,
    pending: PendingMap,
}

impl Indexing {
    /// Builds the index, for [`Consumer::take_index`].
    pub fn run(mut self, store: &mut dyn Store) -> Index {
        if !self.is_needed() {
            return Index(Ok(None));
        }
        let mut held = Vec::new();
        for (sequence, pending) in self.pending.iter() {
            work_counter::count(1);
            // A message that is gone blocks no subject, and is given up when it is loaded.
            let subject = match store.subject_for_sequence(*sequence) {
                Ok(subject) => subject,
                Err(error) => return Index(Err(error)),
            };
            let key = subject.map_or(sequence.get(), |subject| self.order.key(&subject));
            if pending.timestamp == NEVER_DELIVERED {
                held.push((*sequence, key));
            } else {
                self.order.delivered(*sequence, key);
            }
        }
        for (sequence, key) in held {
            self.order.hold(sequence, key);
        }
        Index(Ok(Some(Box::new(self.order))))
    }

    fn is_needed(&self) -> bool {
        self.order.limit.is_some() || has_held(&self.pending)
    }
}

/// The result of [`Indexing::run`]; empty if the consumer needs no index.
pub struct Index(StoreResult<Option<Box<SubjectOrder>>>);

fn has_held(pending: &PendingMap) -> bool {
    work_counter::count(pending.len());
    pending.values().any(|pending| pending.timestamp == NEVER_DELIVERED)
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
        self.released.keys().next().copied()
    }

    /// Records the first delivery of a message.
    pub(super) fn delivered(&mut self, sequence: StreamSequence, key: Key) {
        if self.released.remove(&sequence).is_none() {
            self.keys.insert(sequence, key);
            self.take_slot(key);
        }
    }

    fn take_slot(&mut self, key: Key) {
        self.taken.insert(key, self.taken.get(&key).map_or(1, |taken| taken + 1));
    }

    /// Records a held message; those of one key must come in the stream's order.
    pub(super) fn hold(&mut self, sequence: StreamSequence, key: Key) {
        self.keys.insert(sequence, key);
        if self.is_at_limit(key) {
            self.blocked.insert((key, sequence), ());
        } else {
            self.take_slot(key);
            self.released.insert(sequence, ());
        }
    }

    /// Removes a message that is no longer pending. Its slot goes to the next message of its
    /// subject.
    fn remove(&mut self, sequence: StreamSequence) {
        let Some(key) = self.keys.remove(&sequence) else { return };
        if self.blocked.remove(&(key, sequence)).is_some() {
            return;
        }
        self.released.remove(&sequence);
        let Some(&taken) = self.taken.get(&key) else { return };
        // After the limit was lowered, more slots may be taken than there are.
        let is_free = self.limit.is_none_or(|limit| taken <= limit);
        let of_key = (key, StreamSequence::ZERO)..=(key, StreamSequence::MAX);
        let next = self.blocked.range(of_key).next().map(|(next, ())| *next);
        match next.filter(|_| is_free) {
            Some(next) => {
                self.blocked.remove(&next);
                self.released.insert(next.1, ());
            }
            None if taken > 1 => self.taken.insert(key, taken - 1),
            None => drop(self.taken.remove(&key)),
        }
    }

    /// Returns the number of indexed pending messages.
    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }
}

impl Consumer {
    /// Builds the index from the configuration and the pending messages, if an index is needed. If
    /// that would take long, the driver is asked to build it.
    pub(super) fn index_subjects(&mut self, turn: &mut Turn<'_>) {
        let pending = &self.progress.pending;
        let is_few = pending.len() <= MAX_CHECKED_PER_TURN;
        if is_few && self.config().max_ack_pending_per_subject().is_none() && !has_held(pending) {
            self.subject_order = None;
            self.index_state = IndexState::Current;
            return;
        }
        // The driver then gives the consumer a turn as soon as the index is built.
        self.index_state = IndexState::Wanted;
        self.ready = true;
        let is_short = pending.is_empty() || (is_few && !turn.store.is_leased());
        if is_short && let Some(indexing) = self.take_indexing() {
            match turn.store.with(|store| quickly(store, &mut { ALLOWANCE }, |it| indexing.run(it)))
            {
                Some(built) => self.take_index(built),
                None => self.index_state = IndexState::Wanted,
            }
        }
    }

    /// The index that the driver should build, if any.
    pub fn take_indexing(&mut self) -> Option<Indexing> {
        if self.index_state != IndexState::Wanted {
            return None;
        }
        self.index_state = IndexState::Building;
        let [a, b, c, d] = [(); 4].map(|()| self.random.below(u64::MAX));
        let order = SubjectOrder {
            limit: self.config().max_ack_pending_per_subject(),
            max_held: usize::try_from(self.config().max_held_messages()).unwrap_or(usize::MAX),
            hasher: RandomState::with_seeds(a, b, c, d),
            keys: PagedMap::default(),
            taken: PagedMap::default(),
            blocked: PagedMap::default(),
            released: PagedMap::default(),
        };
        Some(Indexing { order, pending: self.progress.pending.clone() })
    }

    /// Applies the result of [`Indexing::run`], unless the consumer now needs a different index.
    pub fn take_index(&mut self, built: Index) {
        if self.index_state != IndexState::Building {
            return;
        }
        match built.0 {
            Ok(order) => {
                self.index_state = IndexState::Current;
                self.subject_order = order;
            }
            Err(error) => {
                self.index_state = IndexState::Failed;
                self.reading = Reading::Failed;
                let label = self.label();
                self.warn(format!(
                    "JetStream consumer '{label}' could not read its pending messages: {error}"
                ));
            }
        }
    }

    /// Returns the number of pending messages that no client has received yet.
    pub(super) fn num_held(&self) -> usize {
        self.subject_order.as_ref().map_or(0, |order| order.held())
    }

    /// Whether a message is pending although no client has got it yet.
    pub(super) fn is_held(&self, sequence: StreamSequence) -> bool {
        let pending = || self.progress.pending.get(&sequence);
        let may_hold = self.subject_order.is_some() || self.index_state != IndexState::Current;
        may_hold && pending().is_some_and(|p| p.timestamp == NEVER_DELIVERED)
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
