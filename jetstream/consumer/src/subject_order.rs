//! Order per key: at most N messages of one subject are unacknowledged, while the delivery of other
//! subjects continues (docs/extensions.md).
//!
//! A message whose subject is at the limit is *held*. The Go server's state format cannot represent
//! a skipped message, so a held message is recorded as pending with the delivery time
//! [`NEVER_DELIVERED`]. A held message therefore survives restarts, is replicated, holds back the
//! ack floor, and stays in a work queue. A Go server treats a held message as expired.
//! [`SubjectOrder`] is an index over the pending messages, and is rebuilt from the pending
//! messages. The size of the index does not depend on the number of subjects in the stream.

use super::passes::MAX_CHECKED_PER_TURN;
use super::progress::Progress;
use crate::store::paged_map::PagedMap;
use crate::store::pending_map::{NEVER_DELIVERED, PendingMap};
use ahash::RandomState;
use jetstream_api::config::ConsumerConfig;
use jetstream_api::types::StreamSequence;
use jetstream_store::Store;
use jetstream_store::error::StoreResult;
use jetstream_util::random::Random;
use jetstream_util::work_counter;

/// The hash of a subject. Two subjects with the same hash would share a limit, which still
/// preserves the order of both.
type Key = u64;

/// The pending messages of a consumer by subject.
///
/// Invariant: a key has blocked messages only while all its slots are taken.
pub(super) struct SubjectOrder {
    /// The number of slots for each key, which is `max_ack_pending_per_subject`. `None` if the
    /// setting was removed and held messages remain to be delivered.
    limit: Option<u32>,
    max_held: usize,
    hasher: RandomState,
    /// The key of every pending message.
    keys: PagedMap<StreamSequence, Key>,
    /// For each key, the number of slots that delivered and released messages occupy. No entry is
    /// 0.
    taken: PagedMap<Key, u32>,
    /// Held messages without a slot.
    blocked: PagedMap<(Key, StreamSequence), ()>,
    /// Held messages that have got a slot, and are delivered before new messages.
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
    /// Builds the index, for [`Consumer::take_index`](super::Consumer::take_index).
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

    /// Records a held message. The messages of one key must be recorded in stream order.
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
        // After the limit was lowered, the number of occupied slots may exceed the limit.
        let is_free = self.limit.is_none_or(|limit| taken <= limit);
        let of_key = (key, StreamSequence::ZERO)..=(key, StreamSequence::MAX);
        let next = self.blocked.range(of_key).next().map(|(next, ())| *next);
        match next {
            Some(next) if is_free => {
                self.blocked.remove(&next);
                self.released.insert(next.1, ());
            }
            _ if taken > 1 => self.taken.insert(key, taken - 1),
            _ => drop(self.taken.remove(&key)),
        }
    }
}

/// A consumer's [`SubjectOrder`], and the progress of rebuilding that index.
///
/// Invariant: an index that is [current](IndexState::Current) contains every pending message.
#[derive(Default)]
pub(super) struct SubjectIndex(Option<Box<IndexInUse>>);

/// Exists only while the consumer has an index or waits for an index, so that other consumers stay
/// small.
struct IndexInUse {
    /// `None` if the consumer has no index yet. During a rebuild, this is the previous index.
    order: Option<SubjectOrder>,
    state: IndexState,
}

impl SubjectIndex {
    pub(super) fn state(&self) -> IndexState {
        self.0.as_ref().map_or(IndexState::Current, |index| index.state)
    }

    fn set_state(&mut self, state: IndexState) {
        self.0.get_or_insert_with(|| Box::new(IndexInUse { order: None, state })).state = state;
    }

    pub(super) fn order(&self) -> Option<&SubjectOrder> {
        self.0.as_ref()?.order.as_ref()
    }

    pub(super) fn order_mut(&mut self) -> Option<&mut SubjectOrder> {
        self.0.as_mut()?.order.as_mut()
    }

    /// Whether the consumer has an index, or is waiting for an index to be built.
    pub(super) fn is_in_use(&self) -> bool {
        self.0.is_some()
    }

    /// Drops the index if the consumer certainly needs no index, and otherwise requests a rebuild.
    /// Returns whether a rebuild was requested.
    pub(super) fn invalidate(&mut self, config: &ConsumerConfig, pending: &PendingMap) -> bool {
        let is_few = pending.len() <= MAX_CHECKED_PER_TURN;
        if is_few && config.max_ack_pending_per_subject().is_none() && !has_held(pending) {
            self.0 = None;
            return false;
        }
        self.request_build();
        true
    }

    pub(super) fn request_build(&mut self) {
        self.set_state(IndexState::Wanted);
    }

    /// Starts the requested rebuild, if there is a request.
    pub(super) fn start_build(
        &mut self,
        config: &ConsumerConfig,
        pending: &PendingMap,
        random: &mut Random,
    ) -> Option<Indexing> {
        if self.state() != IndexState::Wanted {
            return None;
        }
        self.set_state(IndexState::Building);
        let [a, b, c, d] = [(); 4].map(|()| random.below(u64::MAX));
        let order = SubjectOrder {
            limit: config.max_ack_pending_per_subject(),
            max_held: usize::try_from(config.max_held_messages()).unwrap_or(usize::MAX),
            hasher: RandomState::with_seeds(a, b, c, d),
            keys: PagedMap::default(),
            taken: PagedMap::default(),
            blocked: PagedMap::default(),
            released: PagedMap::default(),
        };
        Some(Indexing { order, pending: pending.clone() })
    }

    /// Adopts a built index, unless a newer rebuild has been requested since.
    pub(super) fn end_build(&mut self, built: Index) -> StoreResult<()> {
        if self.state() != IndexState::Building {
            return Ok(());
        }
        let order = built.0.inspect_err(|_| self.set_state(IndexState::Failed))?;
        self.0 = order
            .map(|order| Box::new(IndexInUse { order: Some(*order), state: IndexState::Current }));
        Ok(())
    }

    /// Returns the number of pending messages that no client has received yet.
    pub(super) fn num_held(&self) -> usize {
        self.order().map_or(0, |order| order.held())
    }

    /// Whether a message is held: the message is pending, but no client has received it yet.
    pub(super) fn is_held(&self, sequence: StreamSequence, progress: &Progress) -> bool {
        self.is_in_use()
            && progress.pending().get(&sequence).is_some_and(|p| p.timestamp == NEVER_DELIVERED)
    }

    /// Frees the slot of a message that is no longer pending. Returns whether the consumer may now
    /// have something to deliver.
    pub(super) fn remove(&mut self, sequence: StreamSequence) -> bool {
        let Some(index) = &mut self.0 else { return false };
        let Some(order) = &mut index.order else { return false };
        let was_full = !order.can_hold_more();
        order.remove(sequence);
        let may_deliver = was_full || order.next_released().is_some();
        if order.limit.is_none() && order.held() == 0 {
            index.order = None;
            self.0.take_if(|index| index.state == IndexState::Current);
        }
        may_deliver
    }

    /// Panics if an invariant is broken.
    pub(super) fn check_invariants(&self, progress: &Progress) {
        assert_eq!(self.is_in_use(), self.order().is_some() || self.state() != IndexState::Current);
        if let Some(order) = self.order()
            && self.state() == IndexState::Current
        {
            assert_eq!(order.keys.len(), progress.pending().len());
        }
    }
}
