//! What accounts and the server hold, what they may hold, and what they promised (spec 07a §A1.2
//! to §A1.5).

use crate::api::responses::AccountLimits;
use crate::api_error::{ApiError, ErrorKind};
use crate::config::{StorageType, StreamConfig};
use crate::stream::context::Resources;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

/// The name of the limits of an account without tiers.
pub const UNTIERED: &str = "";

/// The limits of an account: under one name without tiers, or one set a tier.
pub type Tiers = BTreeMap<String, AccountLimits>;

/// Bytes in memory and in files.
#[derive(Debug, Default)]
pub struct Bytes {
    memory: AtomicI64,
    files: AtomicI64,
    /// What the other servers of a cluster hold, in memory and in files.
    remote: [AtomicI64; 2],
}

/// What an account holds of one tier on one server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TierBytes {
    /// The tier.
    pub name: String,
    /// Bytes in memory.
    pub memory: i64,
    /// Bytes in files.
    pub storage: i64,
}

/// What an account uses on one server of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalUsage {
    /// Its tiers; at least one.
    pub tiers: Vec<TierBytes>,
    /// Answers of the API.
    pub api_total: u64,
    /// Those that were errors.
    pub api_errors: u64,
}

impl Bytes {
    fn of(&self, storage: StorageType) -> &AtomicI64 {
        match storage {
            StorageType::Memory => &self.memory,
            StorageType::File => &self.files,
        }
    }

    /// How many there are.
    pub fn get(&self, storage: StorageType) -> i64 {
        self.of(storage).load(Ordering::Relaxed)
    }

    /// How many there are on all servers.
    pub fn everywhere(&self, storage: StorageType) -> i64 {
        let [memory, files] = &self.remote;
        let remote = if storage == StorageType::Memory { memory } else { files };
        self.get(storage).saturating_add(remote.load(Ordering::Relaxed))
    }

    /// Sets how many there are on the other servers.
    pub fn set_remote(&self, memory: i64, files: i64) {
        for (remote, bytes) in self.remote.iter().zip([memory, files]) {
            remote.store(bytes, Ordering::Relaxed);
        }
    }

    /// None any more.
    pub fn clear(&self) {
        self.memory.store(0, Ordering::Relaxed);
        self.files.store(0, Ordering::Relaxed);
    }

    /// Adds some, or takes some away.
    pub fn add(&self, storage: StorageType, delta: i64) {
        self.of(storage).fetch_add(delta, Ordering::Relaxed);
    }
}

/// What the whole server holds and may hold.
#[derive(Debug, Default)]
pub struct ServerUsage {
    /// What it holds.
    pub used: Bytes,
    /// What it promised to streams.
    pub reserved: Bytes,
    /// The most it may hold.
    max: Bytes,
    /// Consumers of a stream for which nobody else sets a limit.
    max_consumers: AtomicI64,
}

impl ServerUsage {
    /// Nothing yet, of so many bytes.
    pub fn new(max_memory: i64, max_store: i64) -> ServerUsage {
        let usage = ServerUsage::default();
        usage.set_max(max_memory, max_store);
        usage
    }

    /// The most it may hold.
    pub fn max(&self, storage: StorageType) -> i64 {
        self.max.get(storage)
    }

    /// The most consumers of a stream for which nobody else sets a limit; none if not above zero.
    pub fn max_consumers(&self) -> i64 {
        self.max_consumers.load(Ordering::Relaxed)
    }

    /// Changes how many consumers a stream may have for which nobody else sets a limit.
    pub fn set_max_consumers(&self, count: i64) {
        self.max_consumers.store(count, Ordering::Relaxed);
    }

    /// Changes the most it may hold.
    pub fn set_max(&self, memory: i64, store: i64) {
        self.max.memory.store(memory, Ordering::Relaxed);
        self.max.files.store(store, Ordering::Relaxed);
    }
}

/// What an account holds and may hold, tier by tier. The limits may change while its streams look at
/// them.
#[derive(Debug, Default)]
pub struct AccountUsage {
    tiers: RwLock<BTreeMap<String, (AccountLimits, Arc<Bytes>)>>,
}

/// A tier of an account.
#[derive(Debug)]
pub struct Tier {
    /// Its name, [`UNTIERED`] for that of accounts without tiers.
    pub name: String,
    /// What it may hold.
    pub limits: AccountLimits,
    /// What it holds.
    pub used: Arc<Bytes>,
}

impl AccountUsage {
    /// Nothing yet, within these limits.
    pub fn new(limits: &Tiers) -> AccountUsage {
        let usage = AccountUsage::default();
        usage.set_limits(limits);
        usage
    }

    fn read(&self) -> RwLockReadGuard<'_, BTreeMap<String, (AccountLimits, Arc<Bytes>)>> {
        // Nothing panics while it holds the lock, and the map is whole at all times.
        self.tiers.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the limits. Tiers that stay keep what they hold; others hold nothing yet.
    pub fn set_limits(&self, limits: &Tiers) {
        let mut tiers = self.tiers.write().unwrap_or_else(PoisonError::into_inner);
        let mut before = std::mem::take(&mut *tiers);
        for (name, limits) in limits {
            let used = before.remove(name).map(|(_, used)| used).unwrap_or_default();
            tiers.insert(name.clone(), (*limits, used));
        }
    }

    /// The tier for streams of so many replicas.
    pub fn tier(&self, replicas: i64) -> Option<Tier> {
        let tiers = self.read();
        let named = |name: String| {
            let (limits, used) = tiers.get(&name)?;
            Some(Tier { name, limits: *limits, used: used.clone() })
        };
        named(UNTIERED.to_owned()).or_else(|| named(tier_name(replicas)))
    }

    /// Whether there are tiers.
    pub fn is_tiered(&self) -> bool {
        !self.read().contains_key(UNTIERED)
    }

    /// All tiers.
    pub fn tiers(&self) -> Vec<Tier> {
        let tier = |(name, (limits, used)): (&String, &(AccountLimits, Arc<Bytes>))| Tier {
            name: name.clone(),
            limits: *limits,
            used: used.clone(),
        };
        self.read().iter().map(tier).collect()
    }
}

/// The name of the tier for so many replicas.
pub fn tier_name(replicas: i64) -> String {
    format!("R{}", replicas.max(1))
}

/// The limit of an account for one kind of storage.
pub fn storage_limit(limits: &AccountLimits, storage: StorageType) -> i64 {
    match storage {
        StorageType::Memory => limits.max_memory,
        StorageType::File => limits.max_storage,
    }
}

/// The error for a kind of storage that has no room.
pub fn exceeded(storage: StorageType) -> ApiError {
    match storage {
        StorageType::Memory => ErrorKind::MemoryResourcesExceeded.into(),
        StorageType::File => ErrorKind::StorageResourcesExceeded.into(),
    }
}

/// Bytes that count as held before there is the stream that will hold them. Dropped, they count no more.
#[derive(Debug)]
pub struct Claim {
    server: Arc<ServerUsage>,
    /// The account's limit, and what it holds.
    account: Option<(i64, Arc<Bytes>)>,
    storage: StorageType,
    bytes: i64,
}

impl Claim {
    /// None yet, for a stream of this configuration.
    pub fn new(server: Arc<ServerUsage>, account: &AccountUsage, config: &StreamConfig) -> Claim {
        let storage = config.storage;
        let tier = account.tier(config.num_replicas);
        let account = tier.map(|tier| (storage_limit(&tier.limits, storage), tier.used));
        Claim { server, account, storage, bytes: 0 }
    }

    /// Claims so many bytes in all, if it had less.
    ///
    /// # Errors
    /// That server or account have not so much room.
    pub fn raise(&mut self, bytes: u64) -> Result<(), ApiError> {
        let bytes = i64::try_from(bytes).map_err(|_| exceeded(self.storage))?;
        self.add(bytes.saturating_sub(self.bytes).max(0));
        let is_over = |limit: i64, held: &Bytes| limit >= 0 && held.get(self.storage) > limit;
        if is_over(self.server.max(self.storage), &self.server.used)
            || self.account.as_ref().is_some_and(|(limit, used)| is_over(*limit, used))
        {
            return Err(exceeded(self.storage));
        }
        Ok(())
    }

    fn add(&mut self, bytes: i64) {
        self.bytes += bytes;
        self.server.used.add(self.storage, bytes);
        if let Some((_, used)) = &self.account {
            used.add(self.storage, bytes);
        }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.add(-self.bytes);
    }
}

/// What a stream asks whether there is room.
#[derive(Debug)]
pub struct StreamResources {
    /// The server's part.
    pub server: Arc<ServerUsage>,
    /// The account's part.
    pub account: Arc<AccountUsage>,
}

impl Resources for StreamResources {
    fn server_exhausted(&self, storage: StorageType) -> bool {
        let max = self.server.max(storage);
        max >= 0 && self.server.used.get(storage) > max
    }

    fn account_allows(
        &self,
        storage: StorageType,
        replicas: i64,
        bytes: u64,
    ) -> Result<(), ApiError> {
        let Some(Tier { name, limits, used }) = self.account.tier(replicas) else {
            return Err(ErrorKind::NoLimits.into());
        };
        let limit = storage_limit(&limits, storage);
        if limit < 0 {
            return Ok(());
        }
        let copies = replicas.max(1);
        let bytes = i64::try_from(bytes).unwrap_or(i64::MAX).saturating_mul(copies);
        let limit = if name == UNTIERED { limit } else { limit.saturating_mul(copies) };
        if used.everywhere(storage).saturating_add(bytes) > limit {
            return Err(ErrorKind::AccountResourcesExceeded.into());
        }
        Ok(())
    }
}

/// What a stream reserves of an account: bytes with all copies, or of one.
pub fn account_reservation(config: &StreamConfig, tiered: bool) -> i64 {
    // A stream without a limit still needs something.
    let bytes = if config.max_bytes < 0 { 1 } else { config.max_bytes };
    if tiered { bytes } else { bytes.saturating_mul(config.num_replicas.max(1)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits(max_storage: i64) -> AccountLimits {
        AccountLimits { max_storage, ..AccountLimits::UNLIMITED }
    }

    fn resources(tiers: &[(&str, AccountLimits)]) -> StreamResources {
        let tiers: Tiers = tiers.iter().map(|(name, l)| ((*name).to_owned(), *l)).collect();
        StreamResources {
            server: Arc::new(ServerUsage::new(100, 1_000)),
            account: Arc::new(AccountUsage::new(&tiers)),
        }
    }

    #[test]
    fn accounts_count_all_copies_unless_they_have_tiers() {
        let flat = resources(&[(UNTIERED, limits(100))]);
        assert!(flat.account_allows(StorageType::File, 1, 100).is_ok());
        assert!(flat.account_allows(StorageType::File, 3, 34).is_err());
        assert!(flat.account_allows(StorageType::Memory, 1, 1 << 40).is_ok());
        let tiered = resources(&[("R3", limits(100))]);
        assert!(tiered.account_allows(StorageType::File, 3, 100).is_ok());
        assert!(tiered.account_allows(StorageType::File, 3, 101).is_err());
        let missing = tiered.account_allows(StorageType::File, 1, 1).expect_err("no such tier");
        assert!(missing.is(ErrorKind::NoLimits));
    }

    #[test]
    fn reservations_count_all_copies_unless_the_account_has_tiers() {
        let (max, half) = (i64::MAX, i64::MAX / 2 + 1);
        for (tiered, num_replicas, max_bytes, expected) in [
            (false, 3, 0, 0),
            (false, 1, 100, 100),
            (false, 0, 100, 100),
            (false, 3, 100, 300),
            (false, 5, 100, 500),
            (true, 1, 100, 100),
            (true, 3, 100, 100),
            (false, 3, max, max),
            (false, 2, half, max),
            (true, 3, max, max),
        ] {
            let config = StreamConfig { num_replicas, max_bytes, ..StreamConfig::default() };
            let reserved = account_reservation(&config, tiered);
            assert_eq!(reserved, expected, "{tiered} {num_replicas} {max_bytes}");
        }
    }

    #[test]
    fn a_server_is_exhausted_once_it_holds_more_than_it_may() {
        let resources = resources(&[]);
        resources.server.used.add(StorageType::Memory, 100);
        assert!(!resources.server_exhausted(StorageType::Memory));
        resources.server.used.add(StorageType::Memory, 1);
        assert!(resources.server_exhausted(StorageType::Memory));
        assert!(!resources.server_exhausted(StorageType::File));
    }
}
