//! Decides which reader may lease a stream's store next.

use crate::shard::scheduler::run_queue::{RunQueue, RunnableTask};
use crate::shard::scheduler::store_queue::StoreQueue;
use jetstream_store::Access;
use jetstream_store::lease::StoreRef;

/// How many accesses are remembered as prefetched. The value is more than the number of accesses
/// that can wait for one stream at the same time.
const MAX_PREFETCHED: usize = 16;

/// The kind of reader that needs a job.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reader {
    /// The incoming message that the stream is currently handling.
    Message,
    /// A consumer, or the rest of a direct get. It waits in the [`RunQueue`].
    Queued,
    /// The cluster layer, which works on the replica after each turn of the engine: it applies
    /// entries, searches for unneeded messages, or copies messages.
    Replica,
}

/// The order in which readers may lease a stream's store.
///
/// Invariant: a reader that was refused the store gets its turn before the replica's next turn, and
/// a refused replica gets its turn before the next reader.
#[derive(Default)]
pub(crate) struct Readers {
    /// Accesses whose blocks a job has loaded, and that were not repeated yet.
    prefetched: Vec<Access<'static>>,
    /// Set if the replica has leased the store since the last reader. The replica then yields to
    /// the refused readers until the engine has served this many entries of its run queue.
    readers_first_until: Option<u64>,
    /// The replica was refused, and has not tried again with a free store since.
    is_replica_refused: bool,
}

impl Readers {
    /// Whether a job should load blocks before `access`. Returns `false` right after such a job, so
    /// that a block that cannot be loaded, or is evicted again, does not block the access forever.
    pub(super) fn needs_prefetch(&mut self, access: &Access<'_>, store: StoreRef<'_>) -> bool {
        let known = self.prefetched.iter().position(|known| known == access);
        if let Some(position) = known {
            self.prefetched.remove(position);
            return false;
        }
        // A leased store needs no prefetch now. The caller waits for the lease to end, and asks
        // again.
        store.free().is_some_and(|store| !store.is_cached(access))
    }

    pub(super) fn record_prefetch(&mut self, access: Access<'static>) {
        self.prefetched.truncate(MAX_PREFETCHED - 1);
        self.prefetched.insert(0, access);
    }

    /// Decides who may lease the store after a job of `reader`.
    pub(super) fn end_lease(&mut self, reader: Reader, queue: &mut StoreQueue) {
        if reader != Reader::Message {
            queue.owe_turn();
            self.readers_first_until = (reader == Reader::Replica).then_some(0);
        }
    }

    /// Queues a reader that may still need a job.
    pub(super) fn push(&mut self, reader: RunnableTask, queue: &StoreQueue, ready: &mut RunQueue) {
        ready.push(reader);
        if !queue.can_lend_to_reader()
            && let Some(until) = &mut self.readers_first_until
        {
            *until = ready.queued();
        }
    }

    /// Whether the replica may lease the store. `is_free` says whether the store is available.
    pub(super) fn admits_replica(&mut self, is_free: bool, ready: &RunQueue) -> bool {
        self.is_replica_refused = !is_free || self.readers_first_until > Some(ready.served());
        !self.is_replica_refused
    }

    /// Whether the engine's turn must end, so that the next reader does not take the store before a
    /// refused replica.
    pub(super) fn yields_to_replica(&mut self, queue: &StoreQueue) -> bool {
        queue.can_lend_to_reader() && std::mem::take(&mut self.is_replica_refused)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::scheduler::store_queue::Backlog;
    use crate::shard::{ConsumerId, StreamId};

    #[test]
    fn a_consumer_and_a_replica_take_turns_at_exclusive_access_to_the_store() {
        let (mut readers, mut ready) = (Readers::default(), RunQueue::default());
        let mut queue = StoreQueue::new(StreamId::new(1));
        assert!(readers.admits_replica(true, &ready));
        queue.begin_lease(&Backlog::default());
        queue.end_lease();
        readers.end_lease(Reader::Replica, &mut queue);
        readers.push(RunnableTask::Consumer(ConsumerId::new(2)), &queue, &mut ready);
        assert!(queue.pop().is_none());
        assert!(!readers.admits_replica(true, &ready), "the consumer is first");
        assert!(readers.yields_to_replica(&queue) && !readers.yields_to_replica(&queue));
        ready.pop();
        assert!(readers.admits_replica(true, &ready));
    }
}
