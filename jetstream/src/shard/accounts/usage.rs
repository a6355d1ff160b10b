//! Usage, limits and reservations of accounts and the server.
//!
//! Every stored message changes these numbers and is checked against them, on all shards
//! concurrently. Each shard therefore counts in its own cache line, and takes a *lease*: it adds
//! somewhat more than the bytes that it holds to a shared sum. While the sum of the leases is
//! within a limit, a check reads only that sum, which changes once every [`LEASE_BYTES`]. Close to
//! the limit, a check adds up the exact counts. Shards that store at the same moment can exceed a
//! limit by one message each.
//!
//! Other servers report their usage with a delay, so a check also counts the bytes that the other
//! replicas of this server's streams must hold.
//!
//! Invariant: a shard's lease is never less than the bytes that the shard holds.

use crate::shard::ShardId;
use jetstream_api::config::{StorageType, StreamConfig};
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::responses::AccountLimits;
use jetstream_api::responses::Tiers;
use jetstream_stream::context::{Allowance, Resources};
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, OnceLock};

/// The name of the limits of an account without tiers.
pub const UNTIERED: &str = "";

/// How many bytes a shard leases beyond its usage, and also by how much its usage must change
/// before it renews the lease.
pub const LEASE_BYTES: i64 = 256 << 10;

/// One number for memory and one for files.
#[derive(Debug, Default)]
struct StorageCounters {
    memory: AtomicI64,
    files: AtomicI64,
}

impl StorageCounters {
    fn of(&self, storage: StorageType) -> &AtomicI64 {
        match storage {
            StorageType::Memory => &self.memory,
            StorageType::File => &self.files,
        }
    }

    fn get(&self, storage: StorageType) -> i64 {
        self.of(storage).load(Ordering::Relaxed)
    }

    fn add(&self, storage: StorageType, delta: i64) {
        self.of(storage).fetch_add(delta, Ordering::Relaxed);
    }

    fn set(&self, memory: i64, files: i64) {
        self.memory.store(memory, Ordering::Relaxed);
        self.files.store(files, Ordering::Relaxed);
    }
}

/// The counters of one shard, which only that shard writes. Processors fetch cache lines in pairs.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Share {
    held: StorageCounters,
    /// The bytes that the other replicas of the shard's streams hold once they have caught up.
    copies: StorageCounters,
    /// The shard's lease, which is at least the sum of `held` and `copies`.
    leased: StorageCounters,
}

/// Bytes in memory and in files. Every shard reads this value for every message, so the value has
/// its own cache lines.
#[derive(Debug, Default)]
#[repr(align(128))]
pub struct Bytes {
    /// Bytes that belong to no shard: reservations, and archives that are being restored.
    common: StorageCounters,
    /// The counters of each shard. A shard that has stored nothing here has no counters.
    shares: Box<[OnceLock<Box<Share>>]>,
    /// The sum of the shards' leases.
    leased: StorageCounters,
    /// The bytes on the other servers of a cluster.
    remote: StorageCounters,
}

/// An account's usage of one tier on one server.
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
    /// The usage of each tier; there is at least one.
    pub tiers: Vec<TierBytes>,
    /// Replies of the API.
    pub api_total: u64,
    /// Replies of the API that were errors.
    pub api_errors: u64,
}

impl Bytes {
    /// Zero bytes on each of `count` shards.
    pub fn for_shards(count: usize) -> Bytes {
        Bytes { shares: (0..count).map(|_| OnceLock::new()).collect(), ..Bytes::default() }
    }

    /// The bytes on this server.
    pub fn get(&self, storage: StorageType) -> i64 {
        let shares = self.shares.iter().filter_map(OnceLock::get);
        shares
            .map(|share| share.held.get(storage))
            .fold(self.common.get(storage), i64::saturating_add)
    }

    /// The bytes on all servers.
    pub fn everywhere(&self, storage: StorageType) -> i64 {
        self.get(storage).saturating_add(self.remote.get(storage))
    }

    /// Whether all servers together hold more than `limit`.
    fn exceed(&self, storage: StorageType, limit: i64) -> bool {
        let parts = [&self.common, &self.leased, &self.remote];
        let at_most = parts.iter().map(|part| part.get(storage)).fold(0, i64::saturating_add);
        if at_most <= limit {
            return false;
        }

        self.after_growth(storage, 0, 1) > limit
    }

    /// The bytes on all servers after each of the `replicas` of a local stream has grown by `bytes`.
    fn after_growth(&self, storage: StorageType, bytes: i64, replicas: i64) -> i64 {
        let shares = self.shares.iter().filter_map(OnceLock::get);
        let copied = bytes.saturating_mul(replicas.max(1) - 1);
        let copies = shares.map(|it| it.copies.get(storage)).fold(copied, i64::saturating_add);
        self.get(storage).saturating_add(bytes).saturating_add(copies.max(self.remote.get(storage)))
    }

    /// Sets the bytes on the other servers.
    pub fn set_remote(&self, memory: i64, files: i64) {
        self.remote.set(memory, files);
    }

    /// Adds or subtracts bytes that belong to no shard.
    pub fn add(&self, storage: StorageType, delta: i64) {
        self.common.add(storage, delta);
    }

    /// Adds or subtracts bytes on the calling shard.
    pub(crate) fn add_on(&self, shard: ShardId, storage: StorageType, delta: i64) {
        self.add_with_copies(shard, storage, delta, 0);
    }

    /// Adds or subtracts bytes of a stream with the given number of `replicas` on the calling
    /// shard.
    pub(crate) fn add_replicated(
        &self,
        shard: ShardId,
        storage: StorageType,
        delta: i64,
        replicas: i64,
    ) {
        self.add_with_copies(shard, storage, delta, delta.saturating_mul(replicas.max(1) - 1));
    }

    fn add_with_copies(&self, shard: ShardId, storage: StorageType, delta: i64, copied: i64) {
        let Some(share) = self.shares.get(shard.index) else { return self.add(storage, delta) };
        let share = share.get_or_init(Box::default);
        let held = share.held.get(storage).saturating_add(delta);
        let copies = share.copies.get(storage).saturating_add(copied);

        let needed = held.saturating_add(copies);
        let leased = share.leased.get(storage);
        if needed > leased || leased.saturating_sub(needed) > 2 * LEASE_BYTES {
            let change = needed.saturating_add(LEASE_BYTES).saturating_sub(leased);
            self.leased.add(storage, change);
            share.leased.add(storage, change);
        }

        share.held.of(storage).store(held, Ordering::Relaxed);
        share.copies.of(storage).store(copies, Ordering::Relaxed);
    }

    /// Panics unless the calling shard's lease covers its bytes. This matters because limit checks
    /// rely on the leases.
    pub(crate) fn check_invariants(&self, shard: ShardId) {
        let Some(share) = self.shares.get(shard.index).and_then(OnceLock::get) else { return };
        for storage in [StorageType::Memory, StorageType::File] {
            let needed = share.held.get(storage).saturating_add(share.copies.get(storage));
            assert!(needed <= share.leased.get(storage), "a shard holds more than it has leased");
        }
    }

    /// Resets the calling shard's bytes to zero.
    pub(crate) fn clear_on(&self, shard: ShardId) {
        let Some(share) = self.shares.get(shard.index).and_then(OnceLock::get) else { return };
        share.copies.set(0, 0);
        for storage in [StorageType::Memory, StorageType::File] {
            self.add_on(shard, storage, share.held.get(storage).saturating_neg());
        }
    }
}

/// The server's usage and limits.
#[derive(Debug, Default)]
pub struct ServerUsage {
    /// Bytes in use.
    pub used: Bytes,
    /// Bytes reserved by streams.
    pub reserved: Bytes,
    /// The byte limits.
    max: StorageCounters,
    /// The default consumer limit, for streams without another limit.
    max_consumers: AtomicI64,
    /// See [`Resources::is_disk_full`].
    pub(crate) is_disk_full: AtomicBool,
}

impl ServerUsage {
    /// An empty server with these byte limits and this shard count.
    pub fn new(max_memory: i64, max_store: i64, shards: usize) -> ServerUsage {
        let usage = ServerUsage { used: Bytes::for_shards(shards), ..ServerUsage::default() };
        usage.set_max(max_memory, max_store);
        usage
    }

    /// The server's byte limit.
    pub fn max(&self, storage: StorageType) -> i64 {
        self.max.get(storage)
    }

    /// Returns the default consumer limit for streams without another limit. Zero or less means no
    /// limit.
    pub fn max_consumers(&self) -> i64 {
        self.max_consumers.load(Ordering::Relaxed)
    }

    /// Sets the default consumer limit for streams without another limit.
    pub fn set_max_consumers(&self, count: i64) {
        self.max_consumers.store(count, Ordering::Relaxed);
    }

    /// Sets the server's byte limits.
    pub fn set_max(&self, memory: i64, store: i64) {
        self.max.set(memory, store);
    }
}

/// An account's usage and limits, by tier. The limits may change while its streams read them. Each
/// shard has its own instance, because even taking the read lock writes to the lock's cache line;
/// the shards share the tiers' [`Bytes`].
#[derive(Debug, Default)]
#[repr(align(128))]
pub struct AccountUsage {
    tiers: RwLock<BTreeMap<String, (AccountLimits, Arc<Bytes>)>>,
}

/// A tier of an account.
#[derive(Debug)]
pub struct Tier {
    /// The tier's name; [`UNTIERED`] in an account without tiers.
    pub name: String,
    /// The tier's limits.
    pub limits: AccountLimits,
    /// The tier's usage.
    pub used: Arc<Bytes>,
}

impl AccountUsage {
    /// Replaces the limits. `used` returns the named tier's byte counter, which all shards share.
    pub fn set_limits(&self, limits: &Tiers, used: impl Fn(&str) -> Arc<Bytes>) {
        let tiers = limits.iter().map(|(name, limits)| (name.clone(), (*limits, used(name))));
        let tiers = tiers.collect();
        *self.tiers.write() = tiers;
    }

    /// The tier for streams with this replica count.
    pub fn tier(&self, replicas: i64) -> Option<Tier> {
        self.with_tier(replicas, |name, limits, used| Tier {
            name: name.to_owned(),
            limits: *limits,
            used: used.clone(),
        })
    }

    /// Calls `look` with the tier for this replica count. This is for the message path, where a
    /// clone would write to a reference count that shards share.
    pub(crate) fn with_tier<T>(
        &self,
        replicas: i64,
        look: impl FnOnce(&str, &AccountLimits, &Arc<Bytes>) -> T,
    ) -> Option<T> {
        let tiers = self.tiers.read();
        let found = tiers.get_key_value(UNTIERED);
        let (name, (limits, used)) = found.or_else(|| tiers.get_key_value(&tier_name(replicas)))?;
        Some(look(name, limits, used))
    }

    /// Whether there are tiers.
    pub fn is_tiered(&self) -> bool {
        !self.tiers.read().contains_key(UNTIERED)
    }

    /// Whether any shard holds bytes of the account.
    pub fn has_bytes(&self) -> bool {
        let has_bytes =
            |used: &Bytes| used.get(StorageType::Memory) + used.get(StorageType::File) > 0;
        self.tiers.read().values().any(|(_, used)| has_bytes(used))
    }

    /// All tiers.
    pub fn tiers(&self) -> Vec<Tier> {
        let tier = |(name, (limits, used)): (&String, &(AccountLimits, Arc<Bytes>))| Tier {
            name: name.clone(),
            limits: *limits,
            used: used.clone(),
        };
        self.tiers.read().iter().map(tier).collect()
    }
}

/// The name of the tier for this replica count.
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

/// The bytes that an account may store in memory and in files, in all its tiers together; `None`
/// if any of these limits is not set.
pub fn combined_limit(tiers: &Tiers) -> Option<u64> {
    let mut limits = tiers.values().flat_map(|limits| [limits.max_memory, limits.max_storage]);
    limits.try_fold(0_u64, |sum, limit| Some(sum.saturating_add(u64::try_from(limit).ok()?)))
}

/// The bytes that an account may store in files, in all its tiers together; `None` if any of these
/// limits is not set.
pub fn file_limit(tiers: &Tiers) -> Option<u64> {
    let mut limits = tiers.values().map(|limits| limits.max_storage);
    limits.try_fold(0_u64, |sum, limit| Some(sum.saturating_add(u64::try_from(limit).ok()?)))
}

/// The limit of a tier for all replicas together; negative if there is none.
fn total_limit(tier: &str, limits: &AccountLimits, storage: StorageType, replicas: i64) -> i64 {
    let limit = storage_limit(limits, storage);
    if tier == UNTIERED { limit } else { limit.saturating_mul(replicas.max(1)) }
}

/// The error for a kind of storage that has no room.
pub fn exceeded(storage: StorageType) -> ApiError {
    match storage {
        StorageType::Memory => ErrorKind::MemoryResourcesExceeded.into(),
        StorageType::File => ErrorKind::StorageResourcesExceeded.into(),
    }
}

/// Bytes that count as used before their stream exists. Dropping the claim releases them.
#[derive(Debug)]
pub struct Claim {
    server: Arc<ServerUsage>,
    /// The account's limit and usage.
    account: Option<(i64, Arc<Bytes>)>,
    storage: StorageType,
    replicas: i64,
    bytes: i64,
}

impl Claim {
    /// An empty claim for a stream of this configuration.
    pub fn new(server: Arc<ServerUsage>, account: &AccountUsage, config: &StreamConfig) -> Claim {
        let storage = config.storage;
        let replicas = config.num_replicas.max(1);
        let tier = account.tier(replicas);
        let account =
            tier.map(|tier| (total_limit(&tier.name, &tier.limits, storage, replicas), tier.used));
        Claim { server, account, storage, replicas, bytes: 0 }
    }

    /// Raises the claim to `bytes`, if it is lower.
    ///
    /// # Errors
    /// The server or the account lacks room. The claim is then unchanged, so that the refused bytes
    /// do not prevent others from storing.
    pub fn raise(&mut self, bytes: u64) -> Result<(), ApiError> {
        let bytes = i64::try_from(bytes).map_err(|_| exceeded(self.storage))?;
        let more = bytes.saturating_sub(self.bytes).max(0);
        // The account also needs room for the other replicas, which hold nothing yet.
        let with_copies = more.saturating_add(bytes.saturating_mul(self.replicas - 1));
        let is_over = |limit: i64, held: &Bytes, added: i64| {
            limit >= 0 && held.exceed(self.storage, limit - added)
        };
        if is_over(self.server.max(self.storage), &self.server.used, more)
            || self.account.as_ref().is_some_and(|(limit, used)| is_over(*limit, used, with_copies))
        {
            return Err(exceeded(self.storage));
        }
        self.add(more);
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

/// The usage and limits that a stream checks for room.
#[derive(Debug)]
pub struct StreamResources {
    /// The server's part.
    pub server: Arc<ServerUsage>,
    /// The account's part.
    pub account: Arc<AccountUsage>,
}

impl Resources for StreamResources {
    fn is_disk_full(&self) -> bool {
        self.server.is_disk_full.load(Ordering::Relaxed)
    }

    fn server_exhausted(&self, storage: StorageType) -> bool {
        self.server_exceeds(storage, 0)
    }

    fn account_allows(
        &self,
        storage: StorageType,
        replicas: i64,
        bytes: u64,
    ) -> Result<(), ApiError> {
        self.check_account(storage, replicas, bytes, 0)
    }

    fn allows_growth(&self, storage: StorageType, replicas: i64, bytes: i64) -> bool {
        let allows = |name: &str, limits: &AccountLimits, used: &Arc<Bytes>| {
            let limit = total_limit(name, limits, storage, replicas);
            limit < 0 || used.after_growth(storage, bytes, replicas) <= limit
        };
        self.account.with_tier(replicas, allows) == Some(true)
    }

    fn allows_excess(&self, allowance: Allowance, replicas: i64, bytes: u64) -> bool {
        !self.server_exceeds(StorageType::File, allowance.server_bytes)
            && self
                .check_account(StorageType::File, replicas, bytes, allowance.account_bytes)
                .is_ok()
    }
}

impl StreamResources {
    fn server_exceeds(&self, storage: StorageType, allowance: i64) -> bool {
        let max = self.server.max(storage);
        max >= 0 && self.server.used.exceed(storage, max.saturating_add(allowance))
    }

    fn check_account(
        &self,
        storage: StorageType,
        replicas: i64,
        bytes: u64,
        allowance: i64,
    ) -> Result<(), ApiError> {
        let exceeds = |name: &str, limits: &AccountLimits, used: &Arc<Bytes>| {
            let limit = total_limit(name, limits, storage, replicas);
            if limit < 0 {
                return false;
            }
            let copies = replicas.max(1);
            let bytes = i64::try_from(bytes).unwrap_or(i64::MAX).saturating_sub(allowance);
            used.exceed(storage, limit.saturating_sub(bytes.saturating_mul(copies)))
        };
        match self.account.with_tier(replicas, exceeds) {
            None => Err(ErrorKind::NoLimits.into()),
            Some(true) => Err(ErrorKind::AccountResourcesExceeded.into()),
            Some(false) => Ok(()),
        }
    }
}

/// Returns the bytes that a stream reserves in its account. The reservation covers one replica if
/// the account has tiers, and all replicas otherwise.
pub fn account_reservation(config: &StreamConfig, tiered: bool) -> i64 {
    // A stream without a limit still needs at least one byte.
    let reserved = jetstream_api::remote::reserved_bytes(config);
    let bytes = if reserved < 0 { 1 } else { reserved };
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
        let account = Arc::new(AccountUsage::default());
        account.set_limits(&tiers, |_| Arc::new(Bytes::for_shards(1)));
        StreamResources { server: Arc::new(ServerUsage::new(100, 1_000, 1)), account }
    }

    #[test]
    fn limits_are_exact_although_shards_seldom_write_the_shared_counters() {
        let (bytes, storage) = (Bytes::for_shards(3), StorageType::File);
        let (mut total, mut shared_writes) = (0, 0);
        for step in 0..60_000 {
            let delta = if step < 30_000 { 128 } else { -128 };
            let before = bytes.leased.get(storage);
            bytes.add_on(ShardId { index: step % 3, count: 3, first: 0 }, storage, delta);
            shared_writes += i64::from(bytes.leased.get(storage) != before);
            total += delta;
            assert_eq!(bytes.get(storage), total);
            assert!(bytes.exceed(storage, total - 1) && !bytes.exceed(storage, total));
        }
        assert!(shared_writes <= 60_000 * 128 / LEASE_BYTES + 3, "{shared_writes}");
    }

    #[test]
    fn usage_counts_every_replica_unless_the_account_has_tiers() {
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
    fn an_allowance_lets_usage_exceed_the_account_and_server_limits_by_a_bounded_amount() {
        let all = resources(&[(UNTIERED, limits(90))]);
        let allowance = Allowance { account_bytes: 10, server_bytes: 20 };
        all.server.used.add(StorageType::File, 1_020);
        for (replicas, room) in [(1, 100), (3, 40)] {
            assert!(all.allows_excess(allowance, replicas, room));
            assert!(!all.allows_excess(allowance, replicas, room + 1));
        }
        all.server.used.add(StorageType::File, 1);
        assert!(!all.allows_excess(allowance, 1, 0));
    }

    #[test]
    fn restore_is_subject_to_the_same_storage_limit_as_a_publish() {
        let storage = StorageType::File;
        for (tier, num_replicas, room) in [(UNTIERED, 1, 60), (UNTIERED, 3, 20), ("R3", 3, 80)] {
            let all = resources(&[(tier, limits(90))]);
            all.account.tier(num_replicas).expect("a tier").used.set_remote(0, 30);
            let config = StreamConfig { storage, num_replicas, ..StreamConfig::default() };
            for (bytes, fits) in [(room, true), (room + 1, false)] {
                assert_eq!(all.account_allows(storage, num_replicas, bytes).is_ok(), fits);
                let mut claim = Claim::new(all.server.clone(), &all.account, &config);
                claim.raise(10).expect("room");
                assert_eq!(claim.raise(bytes).is_ok(), fits, "{tier} {num_replicas} {bytes}");
            }
        }
    }

    #[test]
    fn reservation_counts_every_replica_unless_the_account_has_tiers() {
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
    fn server_is_exhausted_once_its_usage_exceeds_its_limit() {
        let resources = resources(&[]);
        resources.server.used.add(StorageType::Memory, 100);
        assert!(!resources.server_exhausted(StorageType::Memory));
        resources.server.used.add(StorageType::Memory, 1);
        assert!(resources.server_exhausted(StorageType::Memory));
        assert!(!resources.server_exhausted(StorageType::File));
    }
}
