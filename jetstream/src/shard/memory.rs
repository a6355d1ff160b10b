//! Releases a shard's memory during the rounds of the [memory
//! budget](jetstream_store::memory_budget).
//!
//! Invariant: the order in which stores release memory does not depend on a hash table.

use super::{Host, Shard, StreamId};
use jetstream_util::time::Now;

/// The minimum number of stores that release memory in one turn, even if the turn is over, so that
/// a round keeps up with publishers.
const MIN_STORES_PER_TURN: usize = 32;

/// The stores of a shard that still have to release memory.
#[derive(Default)]
pub(super) struct Evictions {
    /// The last round for which the stores were listed.
    round: u64,
    /// The streams whose stores still have to release memory. The next stream is the last element.
    pending: Vec<StreamId>,
}

impl Evictions {
    /// Whether [`evict`] has to be called again.
    pub(super) fn is_pending(&self) -> bool {
        !self.pending.is_empty()
    }
}

/// Begins a round if the budget needs one, and does a turn's part of the current round.
pub(super) fn evict(shard: &mut Shard, now: Now, out: &mut dyn Host) {
    let Shard { shard: id, files, exchange, streams, evictions, .. } = shard;
    let budget = &files.settings().memory_budget;
    if budget.begin_round(now.steady) {
        // Notify the other shards, because an idle shard has no turn in which it could notice the
        // round.
        for other in (0..id.count).filter(|other| *other != id.index) {
            exchange.send(other, evict);
        }
    }

    if evictions.pending.is_empty() {
        if evictions.round == budget.rounds() {
            return;
        }
        evictions.round = budget.rounds();
        // A store that is leased to a job is left to the next round.
        let mut ranked: Vec<_> = streams
            .values_mut()
            .filter_map(|entry| {
                Some((entry.stream.store().free()?.eviction_rank(now.steady)?, entry.id()))
            })
            .collect();
        ranked.sort_unstable();
        evictions.pending = ranked.into_iter().rev().map(|(_, id)| id).collect();
    }

    let mut served = 0;
    while (served < MIN_STORES_PER_TURN || !out.is_turn_over())
        && let Some(id) = evictions.pending.pop()
    {
        served += 1;
        if let Some(store) = streams.get_mut(id).and_then(|entry| entry.stream.store().free()) {
            store.release_memory();
        }
    }
    budget.record_release();
}
