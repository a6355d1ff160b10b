//! Writes of consumer states that are deferred until the next sync of their work queue, so that
//! they can share that sync.
//!
//! Invariant: a write is deferred only once. If no sync occurs in time, the consumer's timer starts
//! the write.

use crate::shard::ConsumerId;
use jetstream_consumer::Consumer;
use jetstream_util::time::{Instant, Now};

/// The maximum number of writes that share one sync. The number is limited because a publisher is
/// waiting for that sync.
const MAX_WRITES: usize = 4;
/// The maximum number of entries in a consumer state whose write shares a sync.
const MAX_ENTRIES: usize = 1_024;

/// The consumers of one stream whose writes wait for its next sync.
#[derive(Default, Debug)]
pub(crate) struct DeferredWrites(Vec<ConsumerId>);

impl DeferredWrites {
    /// Defers a consumer's write until `until` at the latest, if the write is due and small, and no
    /// reply waits for it.
    pub(crate) fn offer(
        &mut self,
        id: ConsumerId,
        consumer: &mut Consumer,
        until: Instant,
        now: Now,
    ) {
        let store = consumer.store();
        let is_due = store.next_deadline().is_some_and(|deadline| deadline <= now.steady);
        let is_small = store.state().is_ok_and(|state| state.entries() <= MAX_ENTRIES);
        let can_join = self.0.len() < MAX_WRITES && !self.0.contains(&id);
        if is_due && is_small && can_join && !store.is_hurried() {
            consumer.postpone_write(until);
            self.0.push(id);
        }
    }

    /// Takes the waiting consumers when a sync starts. Some of the consumers may have been written
    /// or deleted in the meantime.
    pub(super) fn take(&mut self) -> Vec<ConsumerId> {
        std::mem::take(&mut self.0)
    }
}
