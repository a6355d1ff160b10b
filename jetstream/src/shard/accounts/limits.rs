//! Limits of accounts that change while the server runs.

use super::account::{AccountSpec, api_subject};
use crate::api::error::ApiError;
use crate::shard::{Closing, Host, OpenedAccount, Shard, StreamKey, Target};
use crate::util::time::Timestamp;

impl Shard {
    /// Sets an account's limits on a single-shard server. An unknown account is added, and its stored streams are
    /// recovered. An account that loses JetStream keeps its streams, which accept and deliver nothing until it is
    /// enabled again.
    ///
    /// # Errors
    /// When the limits exceed what the server has; the account keeps its previous limits. An account that had none gets
    /// no API here: another server may have the room.
    pub fn set_account(
        &mut self,
        facts: AccountSpec,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Result<(), ApiError> {
        let verdict = self.admit_account(&facts);
        self.apply_account(facts, verdict.is_ok(), now, out);
        verdict
    }

    /// The part of [`Shard::set_account`] that one shard does for all: it asks control whether the server can cover
    /// the account's limits. Reservations change at any time, so shards that decided separately could disagree.
    ///
    /// # Errors
    /// When the limits exceed what a single server has.
    pub fn admit_account(&mut self, facts: &AccountSpec) -> Result<(), ApiError> {
        let Some(limits) = &facts.limits else { return Ok(()) };
        // In a cluster, an account's limits count for all servers together.
        if self.settings.clustered.is_none() {
            self.catalog.check_promise(&facts.name, limits)?;
        }
        if !self.accounts.contains_key(&facts.name) {
            self.remove_unpacked(&facts.name);
        }
        Ok(())
    }

    /// The part of [`Shard::set_account`] that every shard does, with the verdict of
    /// [`Shard::admit_account`].
    pub fn apply_account(
        &mut self,
        facts: AccountSpec,
        is_admitted: bool,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        self.apply_opened_account(facts, is_admitted, None, now, out);
    }

    /// Like [`Shard::apply_account`], with the streams that [`Shard::account_opener`] has opened. They are
    /// started by [`Shard::recover_account_step`].
    pub fn apply_opened_account(
        &mut self,
        facts: AccountSpec,
        is_admitted: bool,
        opened: Option<OpenedAccount>,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let name = &facts.name;
        let has_streams = self.has_streams(name);
        let Some(account) = self.accounts.get_mut(name) else {
            if is_admitted {
                self.insert_account(facts, opened, now, out);
            }
            return;
        };
        if !is_admitted {
            if !account.enabled {
                self.set_api(name, false, out);
            }
            return;
        }
        let enabled = facts.limits.is_some();
        let limits = self.catalog.set_account(name, facts.limits.unwrap_or_default(), self.shard);
        let same_tiers = account.limits.keys().eq(limits.keys());
        let recovers = enabled && !account.enabled && !has_streams;
        account.enabled = enabled;
        account.owns_cluster_traffic = facts.owns_cluster_traffic;
        self.accounts_changed = true;
        account.set_limits(limits, self.shard.count);
        self.set_api(name, enabled || !facts.asks_elsewhere, out);
        if !same_tiers {
            self.count_usage(name);
        }
        if recovers && self.settings.clustered.is_none() {
            self.recover_account(name, opened, now, out);
        }
    }

    /// Removes an account and stops its streams, which waits for the disk. File streams are recovered if the account
    /// is added again.
    pub fn remove_account(&mut self, name: &str, now: Timestamp, out: &mut dyn Host) {
        while let Some(closing) = self.remove_account_step(name, now, out) {
            self.close_now(closing, now, out);
        }
    }

    /// A bounded part of [`Shard::remove_account`]. The caller closes what it returns, on any thread, and calls
    /// again. `None` when the account is gone.
    pub fn remove_account_step(
        &mut self,
        name: &str,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Option<Closing> {
        self.accounts.get_mut(name)?.enabled = false;
        let mut closing = Closing::default();
        let unfinished = self.being_created(name).next().cloned();
        if let Some(stream) = unfinished {
            self.end_creation(StreamKey::new(name, &stream), now, out);
            return Some(closing);
        }
        while let Some(&stream) = self.accounts.get(name)?.streams.values().next() {
            if !self.unload_step(stream, &mut closing, now, out) || closing.is_full() {
                return Some(closing);
            }
        }
        // Another shard may keep the counters alive until the account is added again.
        self.count_usage(name);
        let offline = self.accounts.remove(name).map(|account| account.offline);
        for stream in offline.unwrap_or_default().keys() {
            self.catalog.assignments().unassign(name, stream);
        }
        self.accounts_changed = true;
        self.catalog.forget_account(name, self.shard);
        out.unsubscribe(name, &api_subject(), Target::Api);
        Some(closing)
    }

    /// The names of all accounts.
    pub fn account_names(&self) -> Vec<String> {
        self.accounts.keys().cloned().collect()
    }

    /// Recounts the bytes of an account's streams on this shard, after its tiers or a stream's tier have changed. This
    /// server holds one replica, whatever the configured replica count.
    pub(crate) fn count_usage(&mut self, account: &str) {
        let Some(state) = self.accounts.get(account) else { return };
        for tier in state.usage.tiers() {
            tier.used.clear_on(self.shard);
        }
        for id in state.streams.values() {
            let Some(entry) = self.streams.get_mut(id) else { continue };
            let config = entry.stream.config();
            let (storage, tier) = (config.storage, state.usage.tier(config.num_replicas));
            let bytes = entry.stream.store().fast_state().bytes;
            if let Some(tier) = tier {
                tier.used.add_on(self.shard, storage, i64::try_from(bytes).unwrap_or(i64::MAX));
            }
        }
    }
}
