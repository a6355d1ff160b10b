//! The server-wide budget for the file data that JetStream caches in memory
//! (docs/internals/storage.md, "The memory budget").
//!
//! Every store and RAFT group charges the budget, and no charge is ever refused. When the budget is
//! nearly used up, an eviction *round* begins. In a round, every shard makes its stores release
//! memory, because only a store's own shard may access the store.
//!
//! The [working memory](jetstream_api::working_memory) of an account is a separate limit. Working
//! memory has no copy on the disk, so a full meter must refuse work instead of evicting.

use jetstream_util::meter::{Charge, Meter};
use jetstream_util::time::Instant;
use parking_lot::{Condvar, Mutex};
use serde::Serialize;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The limit if the size of the machine is unknown.
pub const DEFAULT_LIMIT_BYTES: u64 = 512 << 20;
/// After a round that could not free enough memory, the next round waits this long, unless the
/// usage grows.
const ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// Index directories may use this much memory even with the smallest budget.
const MIN_DIRECTORY_BYTES: u64 = 1 << 20;

/// What the memory is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The records of closed blocks of streams.
    Blocks,
    /// The last block of each stream with its index, and spare buffers for new records.
    WriteBuffers,
    /// The parts of blocks that sequential readers use.
    ReadWindows,
    /// The indexes of loaded closed blocks, the tables of blocks, and the matches of searches.
    BlockIndexes,
    /// The index directories, which let a search skip blocks without reading them.
    IndexDirectories,
    /// Everything that the stores of RAFT logs cache.
    RaftLogs,
    /// The RAFT entries that are not written or not applied yet.
    RaftEntries,
}

impl Purpose {
    /// All purposes, in the order of their discriminants.
    pub const ALL: [Purpose; 7] = [
        Purpose::Blocks,
        Purpose::WriteBuffers,
        Purpose::ReadWindows,
        Purpose::BlockIndexes,
        Purpose::IndexDirectories,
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
            Purpose::IndexDirectories => "index_directories",
            Purpose::RaftLogs => "raft_logs",
            Purpose::RaftEntries => "raft_entries",
        }
    }
}

/// The budget that all shards of a server share. A clone is the same budget.
#[derive(Clone, Debug)]
pub struct MemoryBudget(Arc<BudgetState>);

#[derive(Debug)]
struct BudgetState {
    limit: u64,
    by_purpose: [Meter; Purpose::ALL.len()],
    /// The number of stores that hold any memory.
    holders: Meter,
    rounds: AtomicU64,
    last_round: Mutex<Option<Round>>,
    /// The bytes of the blocks that are being loaded, which no store has charged yet.
    loading_bytes: Mutex<u64>,
    load_ended: Condvar,
}

/// The permission to load a block. See [`MemoryBudget::begin_load`].
#[derive(Debug)]
pub(crate) struct Load {
    budget: MemoryBudget,
    bytes: u64,
}

impl Drop for Load {
    fn drop(&mut self) {
        *self.budget.0.loading_bytes.lock() -= self.bytes;
        self.budget.0.load_ended.notify_all();
    }
}

#[derive(Clone, Copy, Debug)]
struct Round {
    began: Instant,
    /// The lowest usage that a shard has seen since the round began.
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
        MemoryBudget(Arc::new(BudgetState {
            limit,
            by_purpose: Default::default(),
            holders: Meter::default(),
            rounds: AtomicU64::new(0),
            last_round: Mutex::new(None),
            loading_bytes: Mutex::new(0),
            load_ended: Condvar::new(),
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

    /// Returns the bytes that a store with `held` bytes may keep if the usage must fall to `goal`.
    /// Every store may keep an equal share of the part of `goal` that directories and RAFT entries
    /// do not use.
    pub(crate) fn allowance(&self, held: u64, goal: u64) -> u64 {
        let excess = self.used().saturating_sub(goal);
        let shared = goal
            .saturating_sub(self.used_for(Purpose::IndexDirectories))
            .saturating_sub(self.used_for(Purpose::RaftEntries));
        held.saturating_sub(excess).max(shared / self.0.holders.total().max(1))
    }

    /// Returns how many bytes of index directories all stores together may keep in an eviction
    /// round, which is half of the limit.
    pub(crate) fn directory_limit(&self) -> u64 {
        (self.0.limit / 2).max(MIN_DIRECTORY_BYTES)
    }

    /// Returns whether a store that has `held` bytes of directories may keep another directory. All
    /// stores together may fill the budget with directories, so that a round then evicts the
    /// directories of idle stores.
    pub(crate) fn admits_directory(&self, held: u64) -> bool {
        let limit = self.directory_limit();
        held < limit && self.used_for(Purpose::IndexDirectories) / 2 < limit
    }

    /// Returns the usage at which a round has freed enough, which is three quarters of the limit.
    pub(crate) fn goal_of_round(&self) -> u64 {
        self.0.limit - self.0.limit / 4
    }

    /// Waits until the running loads and a load of `bytes` fit into a quarter of the limit, or no
    /// load runs. Every thread of every shard could otherwise load a block at the same time.
    ///
    /// The caller must drop the result before it begins another load.
    pub(crate) fn begin_load(&self, bytes: u64) -> Load {
        let mut loading = self.0.loading_bytes.lock();
        while *loading > 0 && loading.saturating_add(bytes) > self.0.limit / 4 {
            self.0.load_ended.wait(&mut loading);
        }
        *loading += bytes;
        Load { budget: self.clone(), bytes }
    }

    /// The number of rounds that have begun.
    pub fn rounds(&self) -> u64 {
        self.0.rounds.load(Ordering::Relaxed)
    }

    /// Begins a round if one is due. If it returns `true`, the caller must wake the other shards.
    pub fn begin_round(&self, now: Instant) -> bool {
        if !self.is_tight() {
            return false;
        }

        let used = self.used();
        let mut last_round = self.0.last_round.lock();
        let is_due = last_round.is_none_or(|last| {
            used.saturating_sub(last.lowest_bytes) > self.0.limit / 16
                || now.saturating_since(last.began) >= ROUND_INTERVAL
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
    fn an_eviction_round_that_freed_too_little_is_repeated_only_after_more_growth_or_a_pause() {
        let at = |milliseconds: i64| Instant::from_nanos(milliseconds * 1_000_000);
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
    fn concurrent_block_loads_use_at_most_a_quarter_of_the_budget_but_a_lone_load_may_use_more() {
        let budget = MemoryBudget::new(400);
        drop([budget.begin_load(50), budget.begin_load(50)]);

        let running = AtomicU64::new(0);
        let load_often = |bytes: u64| {
            for _ in 0..50 {
                let _load = budget.begin_load(bytes);
                let others = running.fetch_add(bytes, Ordering::SeqCst);
                std::thread::yield_now();
                running.fetch_sub(bytes, Ordering::SeqCst);
                assert!(others == 0 || others + bytes <= 100, "{bytes} beside {others}");
            }
        };
        std::thread::scope(|scope| {
            for bytes in [40, 40, 40, 1_000] {
                scope.spawn(move || load_often(bytes));
            }
        });
    }

    #[test]
    fn store_releases_excess_memory_only_down_to_its_equal_share() {
        let budget = MemoryBudget::new(1_000);
        let mut holders = [budget.holder(), budget.holder(), budget.holder()];
        holders.iter_mut().for_each(|holder| holder.set(1));
        let mut charge = budget.charge(Purpose::Blocks);
        charge.set(1_000);
        assert_eq!([800, 400, 100].map(|held| budget.allowance(held, 750)), [550, 250, 250]);

        charge.set(700);
        let mut directories = budget.charge(Purpose::IndexDirectories);
        directories.set(300);
        assert_eq!([500, 150, 50].map(|held| budget.allowance(held, 750)), [250, 150, 150]);
    }
}
