//! Quick reads: lookups that give up instead of holding their shard for long.
//!
//! A lookup may have to load blocks, or search millions of messages. A shard therefore first tries
//! the lookup with [`quickly`], and repeats it in a job if the quick read gives up. An operation
//! that changes the store cannot give up halfway, so it announces its reads in advance instead
//! ([`crate::Access`]).

use crate::Store;
use crate::error::{StoreError, StoreResult};
use crate::filter::{BYTES_OF_A_MATCH, SubjectFilter};
use std::cell::Cell;
use sublist::stree::SubjectTree;

/// The cost that the quick reads of one turn may spend. The unit is the time needed to load one
/// byte of a block.
pub const ALLOWANCE: u64 = 4 << 20;
/// The cost that a short job may spend on a lookup, which is enough for a few blocks.
const BRIEF_ALLOWANCE: u64 = 32 << 20;
/// The cost of looking at one subject of a tree, or one message in memory.
pub(crate) const COST_OF_VISIT: u64 = 128;
/// The maximum number of ordinary subjects that a quick read visits, or of records that it indexes.
pub const MAX_VISITED: usize = 16_384;

/// Tracks the remaining allowance of the quick read that is running on a store.
#[derive(Debug, Default)]
pub struct ReadMeter(Cell<Limit>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Limit {
    /// Reads take as long as they need.
    #[default]
    None,
    /// This much may still be spent, and no block may be loaded.
    Quick(u64),
    /// This much may still be spent, and blocks may be loaded.
    Brief(u64),
    /// The read has given up. Its result may be wrong, and must not be cached.
    Exceeded,
}

impl ReadMeter {
    /// Runs `read`, and subtracts its cost from `allowance`. Returns `None` if the read gave up.
    #[inline(always)]
    pub(crate) fn run<S: Store + ?Sized, T>(
        store: &mut S,
        allowance: &mut u64,
        read: impl FnOnce(&mut S) -> T,
    ) -> Option<T> {
        store.meter().0.set(Limit::Quick(*allowance));
        let found = read(store);
        let Limit::Quick(left) = store.meter().0.take() else { return None };
        *allowance = left;
        Some(found)
    }

    /// Charges for work that is too slow for any quick read. A quick read gives up, and a brief
    /// read pays `cost`.
    pub(crate) fn spend_slowly(&self, cost: u64) -> StoreResult<()> {
        if matches!(self.0.get(), Limit::Quick(_)) { self.give_up() } else { self.spend(cost) }
    }

    fn give_up(&self) -> StoreResult<()> {
        self.0.set(Limit::Exceeded);
        Err(StoreError::WouldBlock)
    }

    /// Charges `cost` for work that is about to begin. The read gives up only if no allowance is
    /// left.
    #[inline]
    pub(crate) fn spend(&self, cost: u64) -> StoreResult<()> {
        match self.0.get() {
            Limit::None => {}
            Limit::Quick(left @ 1..) => self.0.set(Limit::Quick(left.saturating_sub(cost))),
            Limit::Brief(left @ 1..) => self.0.set(Limit::Brief(left.saturating_sub(cost))),
            _ => return self.give_up(),
        }
        Ok(())
    }

    /// Matches one subject of a scan, and charges the cost that exceeds an ordinary match. Returns
    /// `false` if the read gives up. The result of the read is then discarded, so the store must
    /// check [`ReadMeter::is_exceeded`] before caching anything that follows from a mismatch.
    #[inline]
    pub(crate) fn matches(&self, filter: &SubjectFilter, subject: &[u8]) -> bool {
        let extra = filter.cost() - 1 + subject.len() / BYTES_OF_A_MATCH;
        (extra == 0 || self.spend(extra as u64 * COST_OF_VISIT).is_ok()) && filter.matches(subject)
    }

    /// Charges for a search of `tree` that is about to begin.
    pub(crate) fn walk<V>(&self, filter: &SubjectFilter, tree: &SubjectTree<V>) -> StoreResult<()> {
        if self.can_walk(filter, tree) { Ok(()) } else { self.give_up() }
    }

    /// Charges for a search of `tree`, unless the search is too long. A wildcard may visit every
    /// subject with its literal prefix.
    pub(crate) fn can_walk<V>(&self, filter: &SubjectFilter, tree: &SubjectTree<V>) -> bool {
        if self.0.get() == Limit::None || matches!(filter, SubjectFilter::Literal(_)) {
            return true;
        }

        let cost = |subject_len: usize| filter.cost() + subject_len / BYTES_OF_A_MATCH;
        let mut visited = tree.len().saturating_mul(cost(tree.mean_subject_len()));
        let is_narrow = visited <= MAX_VISITED || {
            visited = 0;
            filter.parts().into_iter().all(|part| {
                visited += 1;
                let prefix = part.literal_prefix();
                matches!(part, SubjectFilter::Literal(_))
                    || (!prefix.is_empty()
                        && tree.match_until(&[prefix, b">"].concat(), |subject, _| {
                            visited += cost(subject.len());
                            visited <= MAX_VISITED
                        }))
            })
        };
        self.spend(visited as u64 * COST_OF_VISIT / 4).is_ok() && is_narrow
    }

    /// Whether a quick read has given up.
    pub fn is_exceeded(&self) -> bool {
        self.0.get() == Limit::Exceeded
    }
}

/// Runs `read`, which must change nothing, and subtracts its cost from `allowance`. Returns `None`
/// if the read would load a block or exceed the allowance.
#[inline(always)]
pub fn quickly<T>(
    store: &mut dyn Store,
    allowance: &mut u64,
    read: impl FnOnce(&mut dyn Store) -> T,
) -> Option<T> {
    ReadMeter::run(store, allowance, |store| read(store))
}

/// Runs `read`, which must change nothing, in a short job. Returns `None` if the read needs more
/// than a few blocks.
pub fn briefly<T>(store: &mut dyn Store, read: impl FnOnce(&mut dyn Store) -> T) -> Option<T> {
    store.meter().0.set(Limit::Brief(BRIEF_ALLOWANCE));
    let found = read(store);
    (store.meter().0.take() != Limit::Exceeded).then_some(found)
}
