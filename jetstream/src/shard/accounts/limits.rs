//! Limits of accounts that change while the server runs.
//!
//! Invariant: an account whose new limits are refused keeps its previous limits, and an account
//! that is removed keeps its files.

use super::account::AccountSpec;
use crate::shard::{AccountOpener, ClosingAssets, Host, OpenedAccount, Shard, StreamKey};
use jetstream_api::error::ApiError;
use jetstream_util::time::Now;

impl Shard {
    /// Sets an account's limits on a single-shard server. An unknown account is added, and its
    /// stored streams are recovered. An account that loses JetStream keeps its streams, which
    /// accept and deliver nothing until it is enabled again.
    ///
    /// # Errors
    /// The limits exceed the server's capacity. The account keeps its previous limits. An account
    /// that had no limits gets no API here, because another server may have room for it.
    pub fn set_account(
        &mut self,
        spec: AccountSpec,
        now: Now,
        out: &mut dyn Host,
    ) -> Result<(), ApiError> {
        let verdict = self.admit_account(&spec, now, out);
        self.apply_account(spec, verdict.is_ok(), now, out);
        verdict
    }

    /// The part of [`Shard::set_account`] that one shard runs on behalf of all shards. The function
    /// asks the catalog whether the server can cover the account's limits. Reservations can change
    /// at any time, so shards that decided separately could disagree.
    ///
    /// # Errors
    /// The limits exceed the capacity of a standalone server.
    pub fn admit_account(
        &mut self,
        spec: &AccountSpec,
        now: Now,
        out: &mut dyn Host,
    ) -> Result<(), ApiError> {
        let Some(limits) = &spec.limits else { return Ok(()) };
        // In a cluster, an account's limits count for all servers together.
        if self.settings().clustered.is_none() {
            self.catalog.check_promise(&spec.name, limits)?;
        }
        if self.accounts.get(&spec.name).is_none() {
            self.context(now, out).remove_unpacked(&spec.name);
        }
        Ok(())
    }

    /// The part of [`Shard::set_account`] that every shard does, with the verdict of
    /// [`Shard::admit_account`].
    pub fn apply_account(
        &mut self,
        spec: AccountSpec,
        is_admitted: bool,
        now: Now,
        out: &mut dyn Host,
    ) {
        self.apply_opened_account(spec, is_admitted, None, now, out);
    }

    /// Like [`Shard::apply_account`], with the streams that [`Shard::account_opener`] has opened.
    /// These streams are started by [`Shard::recover_account_step`].
    pub fn apply_opened_account(
        &mut self,
        spec: AccountSpec,
        is_admitted: bool,
        opened: Option<OpenedAccount>,
        now: Now,
        out: &mut dyn Host,
    ) {
        let name = &spec.name;
        if !is_admitted {
            return self.accounts.refuse(name, out);
        }
        let recovers = self.recovers(&spec);
        if self.accounts.set(&spec, out) {
            self.count_usage(name);
        }
        if recovers {
            self.recover_account(name, opened, now, out);
        }
    }

    /// Removes an account and stops its streams, which waits for the disk. File streams are
    /// recovered if the account is added again.
    pub fn remove_account(&mut self, name: &str, now: Now, out: &mut dyn Host) {
        while let Some(closing) = self.remove_account_step(name, now, out) {
            closing.run_now(&mut self.context(now, out));
        }
    }

    /// Runs a bounded part of [`Shard::remove_account`]. The caller closes the returned files, on
    /// any thread, and calls again. Returns `None` when the account is gone.
    pub fn remove_account_step(
        &mut self,
        name: &str,
        now: Now,
        out: &mut dyn Host,
    ) -> Option<ClosingAssets> {
        self.accounts.disable(name)?;
        let mut closing = ClosingAssets::default();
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

        // Reset this shard's usage of the account. Another shard may keep the shared counters alive
        // until the account is added again, and they must not have stale bytes then.
        self.count_usage(name);
        let offline: Vec<_> =
            self.offline.of_account(name).map(|it| it.config.name.clone()).collect();
        offline.iter().for_each(|stream| self.context(now, out).forget_stream_name(name, stream));
        self.offline.remove_account(name, &self.catalog);
        self.accounts.remove(name, out);
        Some(closing)
    }

    /// Whether applying `spec` makes a standalone server recover the account's stored streams.
    fn recovers(&self, spec: &AccountSpec) -> bool {
        let is_running = self.accounts.get(&spec.name).is_some_and(|known| known.enabled)
            || self.has_streams(&spec.name);
        spec.limits.is_some() && !is_running && self.settings().clustered.is_none()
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

    /// Returns the opener of this shard's streams of an account, if applying `spec` would recover
    /// them. In a cluster, the assignments decide which streams are opened instead.
    pub fn account_opener(&self, spec: &AccountSpec) -> Option<AccountOpener> {
        let (name, limits) = (&spec.name, spec.limits.as_ref()?);
        let opens = self.recovers(spec) && self.catalog.check_promise(name, limits).is_ok();
        if !opens {
            return None;
        }
        AccountOpener::new(&self.catalog, &self.files, name, self.shard)
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::deletion::{CONSUMERS, MAX_STEPS, crowded, global};
    use crate::shard::tests::disk_jobs::WatchedBench;

    use crate::shard::tests::*;
    use jetstream_util::work_counter;

    #[test]
    fn removing_an_account_also_removes_a_stream_whose_files_are_being_created() {
        let mut watched = WatchedBench::new();
        watched.ask("STREAM.CREATE.S", r#"{"name":"S"}"#);
        watched.ask("STREAM.CREATE.S", r#"{"name":"S"}"#);
        let jobs = watched.bench.start_commit();
        let Bench { engine, world, now, .. } = &mut watched.bench;
        engine.remove_account("$G", *now, world);
        watched.bench.finish(&jobs);
        watched.settle();
        let engine = &watched.bench.engine;
        assert!(engine.streams.values().next().is_none() && !engine.catalog.is_assigned("$G", "S"));
        assert_eq!(engine.backlog.bytes(), 0);
    }

    #[test]
    #[ignore = "long"]
    fn account_is_removed_and_recovered_in_short_turns() {
        let disk = Arc::new(SimDisk::new(1));
        let mut bench = crowded(&disk);
        for number in 0..100 {
            bench.create(&format!("t{number}"), "");
        }
        // This acknowledgement is not written yet when the account is removed.
        assert_eq!(bench.request_in("$G", "$JS.API.CONSUMER.MSG.NEXT.s.c000", "", "1"), ["x"]);
        let ack = bench.world.sent.iter().rfind(|(_, reply, ..)| reply.starts_with("$JS.ACK."));
        let ack = ack.expect("a delivery").1.clone();
        bench.publish_in("$G", &ack, "", "", "+ACK");
        let Bench { engine, world, now, .. } = &mut bench;
        while let (taken, Some(closing)) =
            work_counter::of(|| engine.remove_account_step("$G", *now, world))
        {
            assert!(taken <= MAX_STEPS, "{taken} steps to stop");
            assert_eq!(closing.run(engine.files().parallel_for(), *now), [] as [String; 0]);
        }
        assert!(world.subscriptions.is_empty(), "{:?}", world.subscriptions);
        assert_eq!(engine.usage().used.get(StorageType::File), 0);
        let opened = engine.account_opener(&global()).expect("it is gone").open(*now);
        engine.apply_opened_account(global(), true, Some(opened), *now, world);
        loop {
            // The stream has not been recovered yet, so its name is not taken, but the creation
            // must still be refused.
            assert_eq!(code(&bench.create("t99", r#","subjects":["other"]"#)), 10039);
            let (engine, world) = (&mut bench.engine, &mut bench.world);
            let (taken, has_more) =
                work_counter::of(|| engine.recover_account_step("$G", bench.now, world));
            assert!(taken <= MAX_STEPS, "{taken} steps to start");
            if !has_more {
                break;
            }
        }
        bench.engine.end_recovery("$G");
        assert_eq!(bench.api("STREAM.NAMES", "")["total"], 101);
        let state = &bench.api("STREAM.INFO.s", "")["state"];
        assert_eq!((&state["messages"], &state["consumer_count"]), (&1.into(), &CONSUMERS.into()));
        assert_eq!(bench.api("CONSUMER.INFO.s.c000", "")["ack_floor"]["stream_seq"], 1);
    }

    #[test]
    fn accounts_have_limits_of_their_own() {
        let limits = AccountLimits {
            max_storage: 200,
            max_streams: 1,
            max_consumers: 1,
            ..AccountLimits::UNLIMITED
        };
        let accounts = [("A", tiers(limits)), ("B", None)];
        let mut bench = Bench::with(Arc::new(SimDisk::new(1)), settings(), &accounts);
        let mut api = |account: &str, call: &str, body: &str| -> Value {
            let responses = bench.request_in(account, &format!("$JS.API.{call}"), "", body);
            serde_json::from_str(&responses[0]).expect("JSON")
        };
        assert_eq!(code(&api("A", "STREAM.CREATE.S", r#"{"name":"S","max_bytes":300}"#)), 10047);
        assert_eq!(code(&api("A", "STREAM.CREATE.S", r#"{"name":"S"}"#)), 0);
        assert_eq!(code(&api("A", "STREAM.CREATE.T", r#"{"name":"T"}"#)), 10027);
        let consumer = |name: &str| {
            format!(
                r#"{{"stream_name":"S","config":{{"durable_name":"{name}","ack_policy":"explicit"}}}}"#
            )
        };
        assert_eq!(code(&api("A", "CONSUMER.CREATE.S.a", &consumer("a"))), 0);
        assert_eq!(code(&api("A", "CONSUMER.CREATE.S.b", &consumer("b"))), 10026);
        assert_eq!(code(&api("B", "STREAM.CREATE.S", r#"{"name":"S"}"#)), 10039);
        let payload = "x".repeat(100);
        let ack = bench.request_in("A", "S", "", &payload);
        assert_eq!(ack, [r#"{"stream":"S","seq":1}"#]);
        let refused = bench.request_in("A", "S", "", &payload);
        assert!(refused[0].contains("\"err_code\":10002"), "{refused:?}");
    }

    #[test]
    fn account_is_refused_when_the_server_cannot_cover_its_limits() {
        let secrets: Secrets = Arc::new(|| Box::new(CountingSource(0)));
        let mut engine = Shard::new(settings(), Arc::new(SimDisk::new(1)), secrets, 7);
        let limits = AccountLimits { max_memory: 1 << 19, ..AccountLimits::UNLIMITED };
        let mut add = |name: &str| {
            let spec = AccountSpec {
                name: name.to_owned(),
                limits: tiers(limits),
                is_system: false,
                asks_elsewhere: false,
                owns_cluster_traffic: false,
            };
            engine.set_account(spec, Now::from_seconds(1), &mut World::default())
        };
        assert!(add("A").is_ok() && add("B").is_ok());
        assert!(add("C").is_err_and(|error| error.err_code == 10028));
    }
}
