//! The memory that JetStream uses for one account on this server, besides the stored messages
//! (docs/limits.md, "Working memory").
//!
//! Every owner of such memory keeps a [`Charge`] beside the memory, and asks
//! [`WorkingMemory::admits`] before it accepts more work. An owner that applies a log entry or
//! recovers from files charges without asking, because all replicas must reach the same state.
//!
//! Invariant: an owner whose charge is zero is always admitted. Charges are rounded down, so every
//! stream and consumer can do a little work, and can therefore free its memory.

use jetstream_util::meter::{Charge, Meter};
use serde::Serialize;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU64, Ordering};

/// The default limit of an account with small storage limits. It has room for two million message
/// ids, whose number depends on the publish rate and not on the storage limit.
pub const DEFAULT_MIN_BYTES: u64 = 256 << 20;
/// A [`Use`] whose total is below the limit divided by this value is admitted even if the other
/// uses have filled the meter. For example, a full duplicate window must not stop the account's
/// consumers.
const RESERVE_DIVISOR: u64 = 16;

/// What the memory is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Use {
    /// The ids in duplicate windows.
    MessageIds,
    /// The messages of open atomic batches.
    Batches,
    /// The messages that the leaders of replicated streams have accepted and not stored yet.
    Proposals,
    /// The deliveries that wait for the quorum of a replicated consumer.
    Deliveries,
    /// The pull requests that wait at consumers.
    Pulls,
    /// The records of unacknowledged messages, and of messages that per-key ordering holds back.
    Pending,
    /// Strong reads and confirmations of acknowledgements that wait for a stream's quorum.
    Replies,
    /// The pull requests that the connections of clients keep in order to send them again.
    OwnedPulls,
}

impl Use {
    /// All uses, in the order of their discriminants.
    pub const ALL: [Use; 8] = [
        Use::MessageIds,
        Use::Batches,
        Use::Proposals,
        Use::Deliveries,
        Use::Pulls,
        Use::Pending,
        Use::Replies,
        Use::OwnedPulls,
    ];

    /// The name in `/jsz` and in the label of the metric.
    pub fn name(self) -> &'static str {
        match self {
            Use::MessageIds => "message_ids",
            Use::Batches => "batches",
            Use::Proposals => "proposals",
            Use::Deliveries => "deliveries",
            Use::Pulls => "pulls",
            Use::Pending => "pending",
            Use::Replies => "replies",
            Use::OwnedPulls => "owned_pulls",
        }
    }

    /// Returns the bytes of `limit` that this use may take. Readers get a quarter for each use, so
    /// that one kind of reader cannot stop the account's publishers.
    fn share_of(self, limit: u64) -> u64 {
        match self {
            Use::MessageIds | Use::Batches | Use::Proposals => limit,
            Use::Deliveries | Use::Pulls | Use::Pending | Use::Replies | Use::OwnedPulls => {
                limit / 4
            }
        }
    }
}

/// The meter of one account. All shards and connections of a server share it.
#[derive(Debug)]
pub struct WorkingMemory {
    limit: AtomicU64,
    by_use: [Meter; Use::ALL.len()],
}

/// The figures of a [`WorkingMemory`], as `/jsz` shows them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct WorkingMemoryReport {
    /// The bytes of all uses.
    pub used: u64,
    /// The account's limit in bytes.
    pub limit: u64,
    /// The bytes of each use, by [`Use::name`].
    pub uses: BTreeMap<&'static str, u64>,
}

impl Default for WorkingMemory {
    /// A meter without a limit.
    fn default() -> Self {
        WorkingMemory::with_limit(u64::MAX)
    }
}

impl WorkingMemory {
    /// A meter with a limit in bytes.
    pub fn with_limit(limit: u64) -> WorkingMemory {
        WorkingMemory { limit: AtomicU64::new(limit), by_use: Default::default() }
    }

    /// Sets the limit to the account's storage limit, kept within the server's `bounds`.
    /// `storage_limit` is `None` if the account may store any amount in memory or in files.
    pub fn set_limit(&self, storage_limit: Option<u64>, bounds: &RangeInclusive<u64>) {
        let limit = storage_limit.unwrap_or(u64::MAX).max(*bounds.start()).min(*bounds.end());
        self.limit.store(limit, Ordering::Relaxed);
    }

    /// Returns an empty charge for a new owner.
    pub fn charge(&self, purpose: Use) -> Charge {
        self.meter(purpose).charge(0)
    }

    /// Returns whether an owner that has the charge `own` may accept more work.
    #[inline]
    pub fn admits(&self, purpose: Use, own: &Charge) -> bool {
        own.is_zero() || self.has_room_for(purpose)
    }

    fn has_room_for(&self, purpose: Use) -> bool {
        let limit = self.limit.load(Ordering::Relaxed);
        let used = self.meter(purpose).total();
        used < limit / RESERVE_DIVISOR || (used < purpose.share_of(limit) && self.total() < limit)
    }

    fn total(&self) -> u64 {
        self.by_use.iter().map(Meter::total).fold(0, u64::saturating_add)
    }

    fn meter(&self, purpose: Use) -> &Meter {
        &self.by_use[purpose as usize]
    }

    /// Returns the current figures.
    pub fn report(&self) -> WorkingMemoryReport {
        let uses = BTreeMap::from(Use::ALL.map(|it| (it.name(), self.meter(it).total())));
        let used = uses.values().copied().fold(0, u64::saturating_add);
        WorkingMemoryReport { used, limit: self.limit.load(Ordering::Relaxed), uses }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Lets a new owner grow until it is refused, and returns its charge and its size in MiB.
    fn fill(memory: &WorkingMemory, purpose: Use) -> (Charge, u64) {
        let mut charge = memory.charge(purpose);
        let mut size = 0;
        while memory.admits(purpose, &charge) {
            size += 1;
            charge.set_rounded(size * MIB);
        }
        (charge, size)
    }

    #[test]
    fn each_category_of_working_memory_has_a_cap_and_a_guaranteed_minimum() {
        let memory = WorkingMemory::default();
        memory.set_limit(Some(64 * MIB), &(0..=u64::MAX));
        assert_eq!(Use::ALL.map(|it| fill(&memory, it).1), [64, 64, 64, 16, 16, 16, 16, 16]);
        assert_eq!(memory.report().used, 0);

        let together = Use::ALL.map(|it| fill(&memory, it));
        assert_eq!(together.each_ref().map(|(_, size)| *size), [64, 4, 4, 4, 4, 4, 4, 4]);
        assert_eq!(fill(&memory, Use::Pulls).1, 1, "a new owner can make progress");
        let report = memory.report();
        assert_eq!((report.used, report.uses["pulls"]), (92 * MIB, 4 * MIB));
    }

    #[test]
    fn working_memory_limit_is_the_storage_limit_clamped_to_the_server_bounds() {
        let memory = WorkingMemory::default();
        for (storage, bounds, limit) in [
            (Some(8), 256..=4_000, 256),
            (Some(1_000), 256..=4_000, 1_000),
            (Some(9_000), 256..=4_000, 4_000),
            (None, 256..=4_000, 4_000),
        ] {
            memory.set_limit(storage, &bounds);
            assert_eq!(memory.report().limit, limit, "{storage:?} {bounds:?}");
        }
    }
}
