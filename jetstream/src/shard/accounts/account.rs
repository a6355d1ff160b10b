//! An account: its limits, its streams by name.

use super::usage::{self, AccountUsage, LocalUsage, Tier, TierBytes, Tiers};
use crate::api::error::ApiError;
use crate::api::level::API_LEVEL;
use crate::api::responses::{AccountInfo, AccountLimits, ApiUsage, TierUsage};
use crate::api::subjects::PREFIX;
use crate::config::{StorageType, StreamConfig};
use crate::consumer::ConsumerContext;
use crate::shard::assets::offline::OfflineStream;
use crate::shard::catalog::AccountCounters;
use crate::shard::catalog::validate::CatalogView;
use crate::shard::recovery::Recovery;
use crate::shard::{ClientId, Commit, Host, Level, Shard, StreamId, Target};
use crate::util::time::Timestamp;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The properties of an account, as the driver supplies them.
#[derive(Clone, Debug)]
pub struct AccountSpec {
    /// Its name.
    pub name: String,
    /// Its limits; `None` if it may not use JetStream.
    pub limits: Option<Tiers>,
    /// It is the system account.
    pub is_system: bool,
    /// It imports another account's API, or has a `default_js_domain`. Unless it may use JetStream
    /// itself, this server offers it no API.
    pub asks_elsewhere: bool,
    /// `cluster_traffic: owner`: its streams and consumers replicate in this account, not in the system account.
    pub owns_cluster_traffic: bool,
}

/// An account of the server, with the streams that this shard holds.
pub(crate) struct Account {
    /// As control has them.
    pub limits: Arc<Tiers>,
    pub enabled: bool,
    pub is_system: bool,
    pub owns_cluster_traffic: bool,
    /// The engine is subscribed to the API in this account.
    pub has_api: bool,
    pub streams: BTreeMap<String, StreamId>,
    /// Streams that are stored but cannot run.
    pub offline: BTreeMap<String, OfflineStream>,
    pub usage: Arc<AccountUsage>,
    pub context: Arc<ConsumerContext>,
    pub counters: Arc<AccountCounters>,
    /// Its stored streams do not all run yet, so its requests are refused.
    pub recovery: Option<Box<Recovery>>,
}

/// Totals over some of an account's streams, by replica count, which decides the tier.
#[derive(Default)]
pub(crate) struct StreamSums(BTreeMap<i64, Sum>);

#[derive(Default)]
struct Sum {
    streams: usize,
    consumers: usize,
    reserved_memory: u64,
    reserved_storage: u64,
}

impl StreamSums {
    /// Sums up streams, each given with the number of its consumers.
    fn of<'a>(streams: impl Iterator<Item = (&'a StreamConfig, usize)>) -> StreamSums {
        let mut sums = StreamSums::default();
        for (config, consumers) in streams {
            let sum = sums.0.entry(config.num_replicas).or_default();
            sum.streams += 1;
            sum.consumers += consumers;
            let reserved = match config.storage {
                StorageType::Memory => &mut sum.reserved_memory,
                StorageType::File => &mut sum.reserved_storage,
            };
            *reserved = reserved.saturating_add(positive(config.max_bytes));
        }
        sums
    }
}

/// The wildcard subject of all API requests.
pub(crate) fn api_subject() -> String {
    format!("{PREFIX}>")
}

impl Account {
    /// Replaces the limits. `shards` is the server's shard count.
    pub fn set_limits(&mut self, limits: Arc<Tiers>, shards: usize) {
        self.usage.set_limits(&limits, |tier| self.counters.tier(tier, shards));
        self.limits = limits;
    }

    /// The number of API responses on all shards, and how many were errors.
    pub fn api_counts(&self) -> (u64, u64) {
        let AccountCounters { api_total, api_errors, .. } = &*self.counters;
        (api_total.load(Ordering::Relaxed), api_errors.load(Ordering::Relaxed))
    }
}

impl Shard {
    /// Adds an account to a single-shard server, and recovers its streams.
    ///
    /// # Errors
    /// When the account's limits exceed what the server has.
    pub fn add_account(
        &mut self,
        facts: AccountSpec,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Result<(), ApiError> {
        self.set_account(facts, now, out)
    }

    /// Adds an admitted account, and recovers its streams on this shard.
    pub(crate) fn insert_account(
        &mut self,
        facts: AccountSpec,
        opened: Option<crate::shard::OpenedAccount>,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let AccountSpec { name, limits, is_system, asks_elsewhere, owns_cluster_traffic } = facts;
        let enabled = limits.is_some();
        let context = ConsumerContext {
            account: name.clone(),
            domain: self.settings.domain.clone(),
            ack_format: self.settings.ack_format,
            max_payload: self.settings.max_payload,
            durable: self.settings.commit == Commit::Durable,
        };
        let mut account = Account {
            usage: Arc::default(),
            limits: Arc::default(),
            enabled,
            is_system,
            owns_cluster_traffic,
            has_api: false,
            streams: BTreeMap::new(),
            offline: BTreeMap::new(),
            context: Arc::new(context),
            counters: self.catalog.counters(&name),
            recovery: None,
        };
        let limits = self.catalog.set_account(&name, limits.unwrap_or_default(), self.shard);
        account.set_limits(limits, self.shard.count);
        self.accounts.insert(name.clone(), account);
        self.accounts_changed = true;
        self.set_api(&name, enabled || !asks_elsewhere, out);
        if enabled && self.settings.clustered.is_none() {
            self.recover_account(&name, opened, now, out);
        }
    }

    /// Whether an account has JetStream and asks to carry its own replication traffic.
    pub fn owns_cluster_traffic(&self, account: &str) -> bool {
        self.accounts.get(account).is_some_and(|found| found.enabled && found.owns_cluster_traffic)
    }

    /// Subscribes to the API in an account, or unsubscribes.
    pub(crate) fn set_api(&mut self, name: &str, has_api: bool, out: &mut dyn Host) {
        let Some(account) = self.accounts.get_mut(name) else { return };
        if std::mem::replace(&mut account.has_api, has_api) == has_api {
            return;
        }
        if has_api {
            out.subscribe(name, ClientId::API, &api_subject(), None, Target::Api);
        } else {
            out.unsubscribe(name, &api_subject(), Target::Api);
        }
    }

    /// Totals of an account's streams on this shard.
    pub(crate) fn stream_sums(&self, account: &str) -> StreamSums {
        let Some(state) = self.accounts.get(account) else { return StreamSums::default() };
        let online = state.streams.values().filter_map(|id| self.streams.get(id));
        let online = online.map(|entry| (entry.stream.config(), entry.consumers.len()));
        let offline = state.offline.values().map(|found| (&found.config, found.consumers.len()));
        StreamSums::of(online.chain(offline))
    }

    /// Usage and limits of an account whose streams may be on other servers.
    pub fn account_info_of(
        &self,
        catalogue: &dyn CatalogView,
        account: &str,
    ) -> Option<AccountInfo> {
        let count = |name: &str| catalogue.consumers(account, name).count();
        let streams = catalogue.streams(account).map(|config| (config, count(&config.name)));
        self.account_info_with(account, &[StreamSums::of(streams)])
    }

    /// Usage and limits of an account. `streams` must cover all its streams.
    pub(crate) fn account_info_with(
        &self,
        account: &str,
        streams: &[StreamSums],
    ) -> Option<AccountInfo> {
        let state = self.accounts.get(account)?;
        let mut tiers = BTreeMap::new();
        // Streams outlive a tier that new claims have removed.
        let counts = streams.iter().flat_map(|sums| sums.0.keys().copied());
        let removed = counts.filter(|count| state.usage.tier(*count).is_none()).map(|count| Tier {
            name: usage::tier_name(count),
            limits: AccountLimits::ZERO,
            used: Arc::default(),
        });
        for Tier { name, limits, used } in state.usage.tiers().into_iter().chain(removed) {
            let mut tier = TierUsage {
                memory: positive(used.everywhere(StorageType::Memory)),
                storage: positive(used.everywhere(StorageType::File)),
                reserved_memory: 0,
                reserved_storage: 0,
                streams: 0,
                consumers: 0,
                limits,
            };
            for (replicas, sum) in streams.iter().flat_map(|sums| &sums.0) {
                if name != usage::UNTIERED && usage::tier_name(*replicas) != name {
                    continue;
                }
                tier.streams += sum.streams;
                tier.consumers += sum.consumers;
                tier.reserved_memory = tier.reserved_memory.saturating_add(sum.reserved_memory);
                tier.reserved_storage = tier.reserved_storage.saturating_add(sum.reserved_storage);
            }
            tiers.insert(name, tier);
        }
        let mut total = TierUsage {
            memory: 0,
            storage: 0,
            reserved_memory: 0,
            reserved_storage: 0,
            streams: 0,
            consumers: 0,
            limits: AccountLimits::ZERO,
        };
        for tier in tiers.values() {
            total.memory += tier.memory;
            total.storage += tier.storage;
            total.reserved_memory += tier.reserved_memory;
            total.reserved_storage += tier.reserved_storage;
            total.streams += tier.streams;
            total.consumers += tier.consumers;
        }
        if let Some(flat) = tiers.remove(usage::UNTIERED) {
            total.limits = flat.limits;
        }
        let (api_total, api_errors) = state.api_counts();
        Some(AccountInfo {
            total,
            domain: self.settings.domain.clone(),
            api: ApiUsage { level: API_LEVEL, total: api_total, errors: api_errors, inflight: 0 },
            tiers,
        })
    }

    /// This server's usage for the accounts that have used JetStream here, and for those that `also` accepts.
    pub fn local_usage(&self, also: impl Fn(&str) -> bool) -> Vec<(&str, LocalUsage)> {
        let in_use = self.accounts.iter().filter(|(name, account)| {
            account.enabled
                && (account.api_counts().0 > 0 || also(name) || account.usage.has_bytes())
        });
        let bytes = |Tier { name, used, .. }| TierBytes {
            name,
            memory: used.get(StorageType::Memory),
            storage: used.get(StorageType::File),
        };
        let usage = in_use.map(|(name, account)| {
            let tiers = account.usage.tiers().into_iter().map(bytes).collect();
            let (api_total, api_errors) = account.api_counts();
            (name.as_str(), LocalUsage { tiers, api_total, api_errors })
        });
        usage.filter(|(_, usage)| !usage.tiers.is_empty()).collect()
    }

    /// Sets an account's usage on the other servers, which counts towards its limits.
    pub fn set_remote_usage<'a>(
        &self,
        account: &str,
        servers: impl Iterator<Item = &'a LocalUsage> + Clone,
    ) {
        for tier in self.accounts.get(account).into_iter().flat_map(|found| found.usage.tiers()) {
            let all = servers.clone().flat_map(|server| &server.tiers);
            let same = all.filter(|other| tier.name == usage::UNTIERED || other.name == tier.name);
            let (memory, files) = same.fold((0_i64, 0_i64), |(memory, files), other| {
                (
                    memory.saturating_add(other.memory.max(0)),
                    files.saturating_add(other.storage.max(0)),
                )
            });
            tier.used.set_remote(memory, files);
        }
    }

    /// Removes an account's empty directories. That needs no sync: if they come back they are empty, and the account's
    /// next stream syncs the new ones.
    pub(crate) fn remove_empty_account(&self, account: &str, out: &mut dyn Host) {
        self.catalog.remove_unused_directories(account, || self.remove_empty_dirs(account, out));
    }

    fn remove_empty_dirs(&self, account: &str, out: &mut dyn Host) {
        let streams = crate::shard::recovery::paths::streams(&self.settings.store_dir, account);
        let is_empty =
            |dir: &std::path::Path| self.disk.list(dir).is_ok_and(|entries| entries.is_empty());
        let own = crate::shard::recovery::paths::account(&self.settings.store_dir, account);
        for dir in [streams, own] {
            if !is_empty(&dir) {
                return;
            }
            if let Err(error) = self.disk.remove_dir_all(&dir) {
                let text = format!("Could not remove directory {}: {error}", dir.display());
                return out.log(Level::Warn, &text);
            }
        }
    }
}

fn positive(n: i64) -> u64 {
    u64::try_from(n).unwrap_or(0)
}
