//! Limits of accounts that change while the server runs.

use super::account::AccountSpec;
use crate::api::error::ApiError;
use crate::shard::{AccountOpener, Closing, Host, OpenedAccount, Shard, StreamKey};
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
        let verdict = self.admit_account(&facts, now, out);
        self.apply_account(facts, verdict.is_ok(), now, out);
        verdict
    }

    /// The part of [`Shard::set_account`] that one shard does for all: it asks control whether the server can cover
    /// the account's limits. Reservations change at any time, so shards that decided separately could disagree.
    ///
    /// # Errors
    /// When the limits exceed what a single server has.
    pub fn admit_account(
        &mut self,
        facts: &AccountSpec,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Result<(), ApiError> {
        let Some(limits) = &facts.limits else { return Ok(()) };
        // In a cluster, an account's limits count for all servers together.
        if self.settings().clustered.is_none() {
            self.catalog.check_promise(&facts.name, limits)?;
        }
        if self.accounts.get(&facts.name).is_none() {
            self.context(now, out).remove_unpacked(&facts.name);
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
        if !is_admitted {
            return self.accounts.refuse(name, out);
        }
        let recovers = self.recovers(&facts);
        if self.accounts.set(&facts, out) {
            self.count_usage(name);
        }
        if recovers {
            self.recover_account(name, opened, now, out);
        }
    }

    /// Removes an account and stops its streams, which waits for the disk. File streams are recovered if the account
    /// is added again.
    pub fn remove_account(&mut self, name: &str, now: Timestamp, out: &mut dyn Host) {
        while let Some(closing) = self.remove_account_step(name, now, out) {
            closing.run_now(&mut self.context(now, out));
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
        self.accounts.disable(name)?;
        let mut closing = Closing::default();
        let unfinished = self.creations.of_account(name).next().cloned();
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
        self.offline.remove_account(name, &self.catalog);
        self.accounts.remove(name, out);
        Some(closing)
    }

    /// Whether these facts make a single server bring back the account's stored streams.
    fn recovers(&self, facts: &AccountSpec) -> bool {
        let is_running = self.accounts.get(&facts.name).is_some_and(|known| known.enabled)
            || self.has_streams(&facts.name);
        facts.limits.is_some() && !is_running && self.settings().clustered.is_none()
    }

    /// Recounts the bytes of an account's streams on this shard, after its tiers have changed.
    fn count_usage(&self, account: &str) {
        let Some(state) = self.accounts.get(account) else { return };
        state.usage.tiers().iter().for_each(|tier| tier.used.clear_on(self.shard));
        for entry in self.streams.of_account(state) {
            self.accounts.add_usage(account, entry.stream.config(), entry.used_bytes);
        }
    }

    /// Whether streams of an account run here, or their files are being created.
    pub fn has_streams(&self, account: &str) -> bool {
        self.accounts.get(account).is_some_and(|state| !state.streams.is_empty())
            || self.creations.of_account(account).next().is_some()
    }

    /// What opens this shard's streams of an account, if these facts would make it bring them back. In a cluster
    /// the assignments decide that instead.
    pub fn account_opener(&self, facts: &AccountSpec) -> Option<AccountOpener> {
        let (name, limits) = (&facts.name, facts.limits.as_ref()?);
        let opens = self.recovers(facts) && self.catalog.check_promise(name, limits).is_ok();
        opens.then(|| AccountOpener::new(&self.catalog, &self.files, name, self.shard))?
    }
}
