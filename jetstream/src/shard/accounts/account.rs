//! An account, with its limits and its streams by name.

use super::usage::{self, AccountUsage, LocalUsage, Tier, TierBytes};
use crate::shard::catalog::validate::CatalogView;
use crate::shard::catalog::{AccountCounters, Catalog};
use crate::shard::recovery::Recovery;
use crate::shard::{AccountsInUse, ClientId, Host, Settings, ShardId, StreamId, StreamKey, Target};
use jetstream_api::config::{StorageType, StreamConfig};
use jetstream_api::consumer::config::ConsumerLimits;
use jetstream_api::consumer::subjects::ConsumerContext;
use jetstream_api::error::ApiError;
use jetstream_api::failure::{Failure, exemptions};
use jetstream_api::level::API_LEVEL;
use jetstream_api::responses::Tiers;
use jetstream_api::responses::{AccountInfo, AccountLimits, ApiUsage, TierUsage};
use jetstream_api::subjects::PREFIX;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The properties of an account, as the driver supplies them.
#[derive(Clone, Debug)]
pub struct AccountSpec {
    /// The account's name.
    pub name: String,
    /// The account's limits; `None` if it may not use JetStream.
    pub limits: Option<Tiers>,
    /// Whether this is the system account.
    pub is_system: bool,
    /// The account imports another account's API, or has a `default_js_domain`. This server does
    /// not serve the API in such an account, unless the account has JetStream enabled itself.
    pub asks_elsewhere: bool,
    /// `cluster_traffic: owner`: the account's streams and consumers replicate in this account, not
    /// in the system account.
    pub owns_cluster_traffic: bool,
}

/// An account of the server, with the streams that this shard holds.
pub(crate) struct Account {
    /// The account's limits, shared with the catalog.
    pub limits: Arc<Tiers>,
    pub enabled: bool,
    pub is_system: bool,
    owns_cluster_traffic: bool,
    /// The shard is subscribed to the API in this account.
    has_api: bool,
    pub streams: BTreeMap<String, StreamId>,
    pub usage: Arc<AccountUsage>,
    pub context: Arc<ConsumerContext>,
    pub counters: Arc<AccountCounters>,
    /// Set until all stored streams of the account run. Requests are refused meanwhile.
    recovery: Option<Box<Recovery>>,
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
    pub(crate) fn of<'a>(streams: impl Iterator<Item = (&'a StreamConfig, usize)>) -> StreamSums {
        let mut sums = StreamSums::default();
        for (config, consumers) in streams {
            let sum = sums.0.entry(config.num_replicas).or_default();
            sum.streams += 1;
            sum.consumers += consumers;
            let reserved = match config.storage {
                StorageType::Memory => &mut sum.reserved_memory,
                StorageType::File => &mut sum.reserved_storage,
            };
            *reserved =
                reserved.saturating_add(positive(jetstream_api::remote::reserved_bytes(config)));
        }
        sums
    }
}

/// The wildcard subject of all API requests.
fn api_subject() -> String {
    format!("{PREFIX}>")
}

impl Account {
    /// The number of API responses on all shards, and how many were errors.
    pub(crate) fn api_counts(&self) -> (u64, u64) {
        let AccountCounters { api_total, api_errors, .. } = &*self.counters;
        (api_total.load(Ordering::Relaxed), api_errors.load(Ordering::Relaxed))
    }
}

/// The accounts of a shard. Other modules can only read an [`Account`].
///
/// Invariant: the catalog and the host's API subscriptions agree with these accounts, and every
/// change of [`AccountsInUse`] is reported.
pub struct Accounts {
    by_name: BTreeMap<String, Account>,
    /// An account has gained or lost JetStream, gained its first stream, or lost its last stream.
    is_changed: bool,
    api_counts: Cell<(u64, u64)>,
    shard: ShardId,
    catalog: Arc<Catalog>,
    settings: Arc<Settings>,
}

impl Accounts {
    pub(crate) fn new(shard: ShardId, catalog: Arc<Catalog>, settings: Arc<Settings>) -> Accounts {
        let (by_name, api_counts) = Default::default();
        Accounts { by_name, is_changed: false, api_counts, shard, catalog, settings }
    }

    /// Adds or updates an admitted account. Returns whether its tiers have changed.
    pub(crate) fn set(&mut self, spec: &AccountSpec, out: &mut dyn Host) -> bool {
        let name = &spec.name;
        let settings = &self.settings;
        let enabled = spec.limits.is_some();
        let counters = self.catalog.counters(name, &out.working_memory(name).unwrap_or_default());
        let account = self.by_name.entry(name.clone()).or_insert_with(|| Account {
            usage: Arc::default(),
            limits: Arc::default(),
            enabled,
            is_system: spec.is_system,
            owns_cluster_traffic: false,
            has_api: false,
            streams: BTreeMap::new(),
            context: Arc::new(ConsumerContext {
                account: name.clone(),
                domain: settings.domain.clone(),
                ack_format: settings.ack_format,
                max_payload: settings.max_payload,
                memory: counters.memory.clone(),
            }),
            counters,
            recovery: None,
        });

        let limits =
            self.catalog.set_account(name, spec.limits.clone().unwrap_or_default(), self.shard);
        let changes_tiers = !account.limits.keys().eq(limits.keys());
        account.usage.set_limits(&limits, |tier| account.counters.tier(tier, self.shard.count));
        account.counters.memory.set_limit(usage::combined_limit(&limits), &settings.working_memory);
        if let Some(remote) = &settings.remote {
            remote.set_file_limit(name, usage::file_limit(&limits));
        }
        account.limits = limits;
        account.enabled = enabled;
        account.owns_cluster_traffic = spec.owns_cluster_traffic;

        self.is_changed = true;
        self.set_api(name, enabled || !spec.asks_elsewhere, out);
        changes_tiers
    }

    /// Removes the API of an account whose initial limits are refused. Another server may have room
    /// for the account.
    pub(crate) fn refuse(&mut self, name: &str, out: &mut dyn Host) {
        if self.get(name).is_some_and(|account| !account.enabled) {
            self.set_api(name, false, out);
        }
    }

    /// Refuses the requests of an account that is being removed. `None` if it is unknown.
    pub(crate) fn disable(&mut self, name: &str) -> Option<()> {
        self.by_name.get_mut(name).map(|account| account.enabled = false)
    }

    /// Removes an account that has no streams.
    pub(crate) fn remove(&mut self, name: &str, out: &mut dyn Host) {
        self.by_name.remove(name);
        self.is_changed = true;
        self.catalog.forget_account(name, self.shard);
        out.unsubscribe(name, &api_subject(), Target::Api);
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Account> {
        self.by_name.get(name)
    }

    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = (&String, &Account)> {
        self.by_name.iter()
    }

    /// The names of all accounts.
    pub fn account_names(&self) -> Vec<String> {
        self.by_name.keys().cloned().collect()
    }

    /// Whether an account is known and may use JetStream.
    pub fn is_enabled(&self, account: &str) -> bool {
        self.get(account).is_some_and(|account| account.enabled && account.recovery.is_none())
    }

    /// Replaces an account's recovery state, and returns the previous state.
    pub(crate) fn replace_recovery(
        &mut self,
        name: &str,
        new: Option<Box<Recovery>>,
    ) -> Option<Box<Recovery>> {
        std::mem::replace(&mut self.by_name.get_mut(name)?.recovery, new)
    }

    /// Records the stream that runs under a name. `None` records that no stream runs under that
    /// name.
    pub(crate) fn set_stream(&mut self, account: &str, name: &str, id: Option<StreamId>) {
        let Some(Account { streams, .. }) = self.by_name.get_mut(account) else { return };
        let was_empty = streams.is_empty();
        match id {
            Some(id) => streams.insert(name.to_owned(), id),
            None => streams.remove(name),
        };
        self.is_changed |= was_empty != streams.is_empty();
    }

    pub(crate) fn stream_id(&self, account: &str, name: &str) -> Option<StreamId> {
        self.get(account)?.streams.get(name).copied()
    }

    /// The streams that run, by account and name.
    pub(crate) fn stream_ids(&self) -> Vec<StreamId> {
        self.by_name.values().flat_map(|account| account.streams.values().copied()).collect()
    }

    /// The names of the streams that run.
    pub fn hosted_streams(&self) -> Vec<StreamKey> {
        let keys =
            self.iter().flat_map(|(name, it)| it.streams.keys().map(|s| StreamKey::new(name, s)));
        keys.collect()
    }

    /// Which accounts use JetStream, if that has changed since the last call.
    pub(crate) fn take_changed(&mut self) -> Option<AccountsInUse> {
        let is_changed = std::mem::take(&mut self.is_changed);
        let with_streams = self.iter().filter(|(_, account)| !account.streams.is_empty());
        is_changed.then(|| AccountsInUse {
            enabled: self.iter().filter(|(_, account)| account.enabled).count(),
            with_streams: with_streams.map(|(name, _)| name.clone()).collect(),
        })
    }

    /// Adds bytes to the tier of a stream.
    pub(crate) fn add_usage(&self, account: &str, config: &StreamConfig, delta: i64) {
        if let Some(state) = self.get(account) {
            state.usage.with_tier(config.num_replicas, |_, _, used| {
                used.add_replicated(self.shard, config.storage, delta, config.num_replicas);
            });
        }
    }

    /// Counts an API response, unless its account has no JetStream.
    pub(crate) fn count_response(&self, name: &str, is_error: bool) {
        if !self.is_enabled(name) {
            return;
        }
        let Some(account) = self.get(name) else { return };
        let (total, errors) = self.api_counts.get();
        self.api_counts.set((total + 1, errors + u64::from(is_error)));
        account.counters.api_total.fetch_add(1, Ordering::Relaxed);
        account.counters.api_errors.fetch_add(u64::from(is_error), Ordering::Relaxed);
    }

    /// Counts the error in an encoded API response towards the account's problems.
    pub(crate) fn count_refusal(&self, name: &str, response: &[u8]) {
        #[derive(serde::Deserialize)]
        struct Refusal {
            error: ApiError,
        }
        if let Some(account) = self.get(name)
            && let Ok(Refusal { error }) = serde_json::from_slice(response)
            && exemptions::of_error(&error).is_none()
        {
            account.counters.failures.lock().add_error(Failure::RequestRefused, &error);
        }
    }

    /// Counts a request that was dropped at a queue limit towards the account's problems.
    pub(crate) fn count_dropped_request(&self, name: &str) {
        if let Some(account) = self.get(name) {
            account.counters.failures.lock().add(Failure::RequestRefused, 1);
        }
    }

    /// The number of this shard's API responses, and how many were errors.
    pub fn api_counts(&self) -> (u64, u64) {
        self.api_counts.get()
    }

    /// Whether an account has JetStream and asks to carry its own replication traffic.
    pub fn owns_cluster_traffic(&self, account: &str) -> bool {
        self.by_name.get(account).is_some_and(|found| found.enabled && found.owns_cluster_traffic)
    }

    /// Subscribes to the API in an account, or unsubscribes.
    fn set_api(&mut self, name: &str, has_api: bool, out: &mut dyn Host) {
        let Some(account) = self.by_name.get_mut(name) else { return };
        if std::mem::replace(&mut account.has_api, has_api) == has_api {
            return;
        }
        if has_api {
            out.subscribe(name, ClientId::API, &api_subject(), None, Target::Api);
        } else {
            out.unsubscribe(name, &api_subject(), Target::Api);
        }
    }

    /// Usage and limits of an account whose streams may be on other servers.
    pub fn account_info_of(&self, view: &dyn CatalogView, account: &str) -> Option<AccountInfo> {
        let count = |name: &str| view.consumers(account, name).count();
        let streams = view.streams(account).map(|config| (config, count(&config.name)));
        self.account_info_with(account, &[StreamSums::of(streams)])
    }

    /// Usage and limits of an account. `streams` must cover all its streams.
    pub(crate) fn account_info_with(
        &self,
        account: &str,
        streams: &[StreamSums],
    ) -> Option<AccountInfo> {
        let state = self.by_name.get(account)?;
        let mut tiers = BTreeMap::new();
        // Also list the tiers that new account claims have removed, because the streams of such a
        // tier keep running.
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

    /// This server's usage for the accounts that have used JetStream here, and for the accounts for
    /// which `also` returns `true`.
    pub fn local_usage(&self, also: impl Fn(&str) -> bool) -> Vec<(&str, LocalUsage)> {
        let in_use = self.by_name.iter().filter(|(name, account)| {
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
        for tier in self.by_name.get(account).into_iter().flat_map(|found| found.usage.tiers()) {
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

    pub(crate) fn consumer_limits(&self, account: &str, replicas: i64) -> ConsumerLimits {
        let limits = self
            .by_name
            .get(account)
            .and_then(|state| state.usage.tier(replicas).map(|tier| tier.limits));
        ConsumerLimits {
            server_max_ack_pending: self.settings.max_ack_pending,
            server_max_request_batch: self.settings.max_request_batch,
            server_max_consumers: self.catalog.usage.max_consumers(),
            account_max_ack_pending: limits.map_or(0, |l| l.max_ack_pending),
            account_max_consumers: limits.map_or(0, |l| l.max_consumers),
        }
    }
}

fn positive(n: i64) -> u64 {
    u64::try_from(n).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::tests::World;

    #[test]
    fn account_changes_are_reported_once_and_disabled_accounts_count_no_api_calls() {
        let (settings, mut world) = (Arc::new(Settings::new("/js", 1, 1)), World::default());
        let mut accounts =
            Accounts::new(ShardId::ONLY, Arc::new(Catalog::new(&settings, 1)), settings);
        let spec = AccountSpec {
            name: "A".to_owned(),
            limits: Some([(String::new(), AccountLimits::UNLIMITED)].into()),
            is_system: false,
            asks_elsewhere: true,
            owns_cluster_traffic: false,
        };
        assert!(accounts.set(&spec, &mut world) && !accounts.set(&spec, &mut world));
        assert_eq!(world.subscriptions.len(), 1);
        assert_eq!(accounts.take_changed().map(|it| it.enabled), Some(1));
        for (name, runs, reported) in
            [("S", true, Some(1)), ("T", true, None), ("S", false, None), ("T", false, Some(0))]
        {
            accounts.set_stream("A", name, runs.then(StreamId::default));
            assert_eq!(accounts.take_changed().map(|it| it.with_streams.len()), reported);
        }
        accounts.count_response("A", true);
        accounts.set(&AccountSpec { limits: None, ..spec }, &mut world);
        accounts.count_response("A", true);
        assert_eq!((accounts.api_counts(), world.subscriptions.len()), ((1, 1), 0));
    }
}
