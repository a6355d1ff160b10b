//! The one budget of a server for what JetStream keeps in memory of its files
//! (docs/internals/storage.md, "The memory budget").
//!
//! Every store and RAFT group charges the budget, and nothing is ever refused. When the budget is
//! nearly used up, a *round* begins. In a round every shard has its stores release memory, because
//! only a store's own shard may touch the store.
//!
//! The [working memory](crate::working_memory) of an account is a separate limit. Working memory
//! has no copy on the disk, so a full meter must refuse work instead of evicting.

use crate::util::meter::{Charge, Meter};
use crate::util::time::Timestamp;
use parking_lot::Mutex;
use serde::Serialize;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The limit if the size of the machine is unknown.
pub const DEFAULT_LIMIT_BYTES: u64 = 512 << 20;
/// After a round that could not free enough, the next round waits this long, unless the use grows.
const ROUND_INTERVAL_NANOS: u64 = 100_000_000;

/// What the memory is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The records of closed blocks of streams.
    Blocks,
    /// The last block of each stream with its index, and spare buffers for new records.
    WriteBuffers,
    /// The parts of blocks that sequential readers use.
    ReadWindows,
    /// The indexes of closed blocks.
    BlockIndexes,
    /// Everything that the stores of RAFT logs cache.
    RaftLogs,
    /// The RAFT entries that are not written or not applied yet.
    RaftEntries,
}

impl Purpose {
    /// All purposes, in the order of their discriminants.
    pub const ALL: [Purpose; 6] = [
        Purpose::Blocks,
        Purpose::WriteBuffers,
        Purpose::ReadWindows,
        Purpose::BlockIndexes,
        Purpose::RaftLogs,
        Purpose::RaftEntries,
    ];

    /// The name in `/varz` and in the label of the metric.
    pub fn name(self) -> &'static str {
        match self {
            Purpose::Blocks => "blocks",
            Purpose::WriteBuffers => "write_buffers",
            Purpose::ReadWindows => "read_windows",
            Purpose::BlockIndexes => "block_indexes",
            Purpose::RaftLogs => "raft_logs",
            Purpose::RaftEntries => "raft_entries",
        }
    }
}

/// The budget that all shards of a server share. A clone is the same budget.
#[derive(Clone, Debug)]
pub struct MemoryBudget(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    limit: u64,
    by_purpose: [Meter; Purpose::ALL.len()],
    /// The number of stores that hold any memory.
    holders: Meter,
    rounds: AtomicU64,
    last_round: Mutex<Option<Round>>,
}

#[derive(Clone, Copy, Debug)]
struct Round {
    began: Timestamp,
    /// The lowest use that a shard has seen since the round began.
    lowest_bytes: u64,
}

/// The figures of a [`MemoryBudget`], as `/varz` shows them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct MemoryReport {
    /// The bytes of all purposes.
    pub used: u64,
    /// The limit in bytes.
    pub limit: u64,
    /// The bytes of each purpose, by [`Purpose::name`].
    pub uses: BTreeMap<&'static str, u64>,
    /// How often the stores had to release memory.
    pub evictions: u64,
}

impl Default for MemoryBudget {
    fn default() -> Self {
        MemoryBudget::new(DEFAULT_LIMIT_BYTES)
    }
}

impl MemoryBudget {
    /// An unused budget of `limit` bytes.
    pub fn new(limit: u64) -> MemoryBudget {
        MemoryBudget(Arc::new(Shared {
            limit,
            by_purpose: Default::default(),
            holders: Meter::default(),
            rounds: AtomicU64::new(0),
            last_round: Mutex::new(None),
        }))
    }

    /// The limit in bytes.
    pub fn limit(&self) -> u64 {
        self.0.limit
    }

    /// The bytes of all purposes.
    pub fn used(&self) -> u64 {
        self.0.by_purpose.iter().map(Meter::total).fold(0, u64::saturating_add)
    }

    /// The bytes of one purpose.
    pub fn used_for(&self, purpose: Purpose) -> u64 {
        self.0.by_purpose[purpose as usize].total()
    }

    /// Returns an empty charge for a new owner.
    pub fn charge(&self, purpose: Purpose) -> Charge {
        self.0.by_purpose[purpose as usize].charge(0)
    }

    /// Returns an empty charge that a store sets to 1 while the store holds any memory.
    pub(crate) fn holder(&self) -> Charge {
        self.0.holders.charge(0)
    }

    /// Whether more than seven eighths of the limit are used, so that a round is needed.
    pub fn is_tight(&self) -> bool {
        self.used() > self.0.limit - self.0.limit / 8
    }

    /// The bytes that a store with `held` bytes may keep if the use is to fall to `goal`. No store
    /// has to go below an equal share of the goal.
    pub(crate) fn allowance(&self, held: u64, goal: u64) -> u64 {
        let excess = self.used().saturating_sub(goal);
        held.saturating_sub(excess).max(goal / self.0.holders.total().max(1))
    }

    /// The use at which a round has freed enough: three quarters of the limit.
    pub(crate) fn goal_of_round(&self) -> u64 {
        self.0.limit - self.0.limit / 4
    }

    /// The number of rounds that have begun.
    pub fn rounds(&self) -> u64 {
        self.0.rounds.load(Ordering::Relaxed)
    }

    /// Begins a round if one is due. If it returns `true`, the caller must wake the other shards.
    pub(crate) fn begin_round(&self, now: Timestamp) -> bool {
        if !self.is_tight() {
            return false;
        }

        let used = self.used();
        let mut last_round = self.0.last_round.lock();
        let is_due = last_round.is_none_or(|last| {
            used.saturating_sub(last.lowest_bytes) > self.0.limit / 16
                || now.nanos().abs_diff(last.began.nanos()) >= ROUND_INTERVAL_NANOS
        });
        if is_due {
            *last_round = Some(Round { began: now, lowest_bytes: used });
            self.0.rounds.fetch_add(1, Ordering::Relaxed);
        }
        is_due
    }

    /// Records that a shard has released memory, so that growth is measured from the present use.
    pub fn record_release(&self) {
        if let Some(round) = self.0.last_round.lock().as_mut() {
            round.lowest_bytes = round.lowest_bytes.min(self.used());
        }
    }

    /// Returns the current figures.
    pub fn report(&self) -> MemoryReport {
        let uses = BTreeMap::from(Purpose::ALL.map(|it| (it.name(), self.used_for(it))));
        let used = uses.values().copied().fold(0, u64::saturating_add);
        MemoryReport { used, limit: self.0.limit, uses, evictions: self.rounds() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_that_frees_nothing_is_repeated_only_after_growth_or_a_pause() {
        let at = |milliseconds: i64| Timestamp::from_nanos(milliseconds * 1_000_000);
        let budget = MemoryBudget::new(1_600);
        let mut charge = budget.charge(Purpose::Blocks);
        let steps = [
            (1_400, 0, false),
            (1_401, 0, true),
            (1_501, 99, false),
            (1_502, 99, true),
            (1_502, 198, false),
            (1_502, 199, true),
            (1_200, 199, false),
            (1_401, 199, true),
        ];
        for (bytes, time, begins) in steps {
            charge.set(bytes);
            budget.record_release();
            assert_eq!(budget.begin_round(at(time)), begins, "{bytes} bytes at {time} ms");
        }
        assert_eq!(budget.report().evictions, 4);
    }

    #[test]
    fn a_store_gives_up_the_excess_but_keeps_an_equal_share() {
        let budget = MemoryBudget::new(1_000);
        let mut holders = [budget.holder(), budget.holder(), budget.holder()];
        holders.iter_mut().for_each(|holder| holder.set(1));
        let mut charge = budget.charge(Purpose::Blocks);
        charge.set(1_000);
        assert_eq!([800, 400, 100].map(|held| budget.allowance(held, 750)), [550, 250, 250]);
    }
}
