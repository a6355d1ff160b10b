//! The accounts of a server, and the storage that the server has promised them through their
//! limits.
//!
//! Invariant: the storage that is promised to an account stays promised as long as any shard serves
//! the account.

use super::Catalog;
use crate::shard::ShardId;
use crate::shard::accounts::usage;
use jetstream_api::config::StorageType;
use jetstream_api::error::ApiError;
use jetstream_api::responses::AccountLimits;
use jetstream_api::responses::Tiers;
use std::collections::BTreeSet;
use std::sync::Arc;

/// An account that at least one shard serves.
#[derive(Default)]
pub(super) struct KnownAccount {
    /// The account's limits; empty if the account may not use JetStream.
    limits: Arc<Tiers>,
    shards: BTreeSet<usize>,
}

impl Catalog {
    /// Checks that the server can cover the limits of all accounts if the limits of `account` are
    /// changed to `limits`.
    pub(crate) fn check_promise(&self, account: &str, limits: &Tiers) -> Result<(), ApiError> {
        let accounts = self.accounts.lock();
        for storage in [StorageType::Memory, StorageType::File] {
            let positive = |limits: &AccountLimits| usage::storage_limit(limits, storage).max(0);
            let wanted: i64 = limits.values().map(positive).fold(0, i64::saturating_add);
            if wanted == 0 {
                continue;
            }
            let others = accounts.iter().filter(|(name, _)| *name != account);
            let others = others.flat_map(|(_, other)| other.limits.values());
            let promised = others.map(positive).fold(wanted, i64::saturating_add);
            let max = self.usage.max(storage);
            let reserved = self.usage.reserved.get(storage).saturating_add(wanted);
            if promised > max || reserved > max {
                return Err(usage::exceeded(storage));
            }
        }
        Ok(())
    }

    /// Records that `shard` serves an account with these limits, and returns them for the shard to
    /// keep.
    pub(crate) fn set_account(&self, account: &str, limits: Tiers, shard: ShardId) -> Arc<Tiers> {
        let mut accounts = self.accounts.lock();
        let known = accounts.entry(account.to_owned()).or_default();
        if *known.limits != limits {
            known.limits = Arc::new(limits);
        }
        known.shards.insert(shard.index);
        known.limits.clone()
    }

    /// Records that `shard` has dropped an account. The account's promise ends when the last shard
    /// drops it.
    pub(crate) fn forget_account(&self, account: &str, shard: ShardId) {
        let mut accounts = self.accounts.lock();
        if let Some(known) = accounts.get_mut(account)
            && known.shards.remove(&shard.index)
            && known.shards.is_empty()
        {
            accounts.remove(account);
        }
        drop(accounts);

        let mut counters = self.counters.lock();
        if counters.get(account).is_some_and(|found| found.strong_count() == 0) {
            counters.remove(account);
        }
    }

    /// The limits of an account; `None` if no shard serves it.
    pub(super) fn limits(&self, account: &str) -> Option<Arc<Tiers>> {
        self.accounts.lock().get(account).map(|known| known.limits.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::Settings;

    fn storage(max_storage: i64) -> Tiers {
        [(String::new(), AccountLimits { max_storage, ..AccountLimits::UNLIMITED })].into()
    }

    #[test]
    fn account_storage_limit_stays_reserved_until_the_last_shard_drops_the_account() {
        let catalog = Catalog::new(&Settings::new("/store", 0, 100), 2);
        let shards = [0, 1].map(|index| ShardId { index, count: 2, first: 0 });
        for shard in shards {
            catalog.set_account("A", storage(60), shard);
        }
        let admits = |account, bytes| catalog.check_promise(account, &storage(bytes)).is_ok();
        assert!(admits("B", 40) && admits("B", -1) && !admits("B", 41) && !admits("B", i64::MAX));
        assert!(admits("A", 100), "new limits replace the old ones");
        catalog.forget_account("A", shards[0]);
        assert!(!admits("B", 41));
        catalog.forget_account("A", shards[1]);
        assert!(admits("B", 100));
    }
}
