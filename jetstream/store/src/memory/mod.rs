//! The memory store: one stream's messages, lost when the server stops.
//!
//! [`slots::Slots`] holds the messages by sequence. Each subject's
//! messages form a doubly linked list, and a subject tree holds its ends and count. Per-subject
//! limits, lookups and counts therefore follow links instead of scanning. Deleted sequences are not
//! recorded: they are simply absent.
//!
//! Invariants ([`MemoryStore::check_invariants`]): the links of a subject visit its messages in
//! ascending order, and the tree's entry names the first, the last and their number; `bytes` is
//! the sum of all accounted sizes; `first` is the first message, or one past `last` when there is
//! none (0 in a store that never held anything).

mod append;
mod cursor;
mod expiry;
mod frozen;
mod gaps;
mod limits;
mod lookup;
mod purge;
mod record;
mod remove;
mod slots;
mod store;
mod subjects;

use std::collections::VecDeque;
use std::sync::Arc;

use self::cursor::MatchCursor;
use self::record::Record;
use self::slots::Slots;
use self::subjects::SubjectState;
use crate::StoreEffect;
use crate::age::{AgeExpiry, AgeRule, ExpiryLimit};
use crate::epochs::EpochRecord;
use crate::error::{StoreError, StoreResult};
use crate::markers::MarkerProposals;
use crate::read_budget::ReadMeter;
use crate::schedules::Schedules;
use crate::source_positions::SourcePositions;
use crate::timewheel::TimeWheel;
use jetstream_api::config::{StorageType, StreamConfig};
use jetstream_api::types::MessageTtl;
use jetstream_util::time::Timestamp;
use sublist::stree::SubjectTree;

/// A message store in memory.
///
/// See [`crate`] for how a store is driven.
#[derive(Debug)]
pub struct MemoryStore {
    config: StreamConfig,
    slots: Slots,
    subjects: SubjectTree<SubjectState>,
    bytes: u64,
    /// The first message, or one past `last` when there is none.
    first: u64,
    last: u64,
    last_time: Timestamp,
    consumers: u64,
    sources: SourcePositions,
    epochs: Option<Arc<EpochRecord>>,
    /// Per-message expiry times, if the stream allows message TTLs.
    wheel: Option<TimeWheel>,
    schedules: Option<Schedules>,
    markers: MarkerProposals,
    /// See [`Store::set_proposes_expiry`](crate::Store::set_proposes_expiry).
    proposes_expiry: bool,
    age: AgeExpiry,
    expiry_limit: ExpiryLimit,
    /// All messages below this sequence never expire, so a pass by age starts here.
    age_cursor: u64,
    /// When to look for expired messages next.
    age_deadline: Option<Timestamp>,
    /// Whether a message with a caller-supplied timestamp (a replicated one, for example) was
    /// stored.
    received_any: bool,
    effects: VecDeque<StoreEffect>,
    scratch: Vec<u8>,
    /// The position of the last search with a filter that matches few subjects.
    cursor: Option<MatchCursor>,
    meter: ReadMeter,
    closed: bool,
    /// The messages of a deleted store. Freeing millions of messages is slow, so that work is left
    /// to the code that drops the store.
    discarded: Option<Box<(Slots, SubjectTree<SubjectState>)>>,
}

impl MemoryStore {
    /// An empty store. The configuration must ask for memory storage.
    pub fn new(config: StreamConfig) -> StoreResult<Self> {
        if config.storage != StorageType::Memory {
            return Err(StoreError::MemoryStorageRequired);
        }
        let mut store = MemoryStore {
            slots: Slots::default(),
            subjects: SubjectTree::new(),
            bytes: 0,
            first: 0,
            last: 0,
            last_time: Timestamp::ZERO,
            consumers: 0,
            sources: SourcePositions::of(&config),
            epochs: None,
            wheel: config.allow_msg_ttl.then(TimeWheel::new),
            schedules: config.allow_msg_schedules.then(Schedules::new),
            markers: MarkerProposals::new(),
            age_deadline: None,
            proposes_expiry: false,
            age: AgeExpiry::new(AgeRule::Remove),
            expiry_limit: ExpiryLimit::default(),
            age_cursor: 0,
            received_any: false,
            effects: VecDeque::new(),
            scratch: Vec::new(),
            cursor: None,
            meter: ReadMeter::default(),
            closed: false,
            discarded: None,
            config,
        };

        store.config.max_msgs_per_subject = store.config.max_msgs_per_subject.max(-1);
        if store.config.first_seq > 0 {
            store.purge_to(store.config.first_seq)?;
        }
        Ok(store)
    }

    fn check_open(&self) -> StoreResult<()> {
        if self.closed { Err(StoreError::Closed) } else { Ok(()) }
    }

    /// Panics when an invariant of the store does not hold. Takes time in proportion to the
    /// number of messages.
    pub fn check_invariants(&self) {
        self.slots.check_invariants();
        self.subjects.check_invariants();
        let sizes = self.slots.from(0).map(|(_, slot)| Record(&slot.record).accounted_size());
        assert_eq!(sizes.sum::<u64>(), self.bytes, "bytes are the sum of the messages'");
        match self.slots.next(0) {
            Some((sequence, _)) => assert_eq!(sequence, self.first, "first is the first message"),
            None if self.last == 0 => assert!(self.first <= 1),
            None => assert_eq!(self.first, self.last.saturating_add(1)),
        }
        assert!(self.slots.previous(u64::MAX).is_none_or(|(sequence, _)| sequence <= self.last));
        self.check_subjects();
        if let Some(schedules) = &self.schedules {
            schedules.check_invariants();
        }
    }
}

/// A header's TTL. An invalid TTL counts as none: the stream either rejected it on publish, or
/// ignored it because TTLs were not allowed.
fn ttl_of(header: &[u8]) -> MessageTtl {
    MessageTtl::of_header(header).unwrap_or(MessageTtl::Unset)
}

#[cfg(test)]
mod conformance_tests;
#[cfg(test)]
mod tests;
