//! Turning requests to create, update or restore a stream into assignments.
//!
//! The rules are the same on a standalone server and in a cluster. A standalone server records the
//! assignment before it releases the catalog's lock. A cluster proposes the assignment to the meta
//! group.
//!
//! Invariant: a request that is refused leaves the assignments and reservations as they were.

use super::{Assignments, Catalog, check_overlap_with};
use crate::shard::accounts::usage;
use crate::shard::accounts::usage::UNTIERED;
use crate::shard::catalog::validate::{CatalogView, PlannedStream};
use jetstream_api::config::{ConsumerConfig, StreamConfig};
use jetstream_api::consumer::config::extensions;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::level;
use jetstream_api::policy::{Policies, STREAM_POLICY_KEYS, keep_omitted};
use jetstream_api::remote::{self, reserved_bytes};
use jetstream_api::responses::AccountLimits;
use jetstream_api::responses::Tiers;
use jetstream_api::stream::config::{
    ConfigContext, StreamLookup, check_consumer_limits, check_lengths, check_update, plan_restored,
    validate,
};
use std::sync::Arc;
use sublist::subject::is_valid_subject;

/// Where existing streams are looked up.
#[derive(Clone, Copy)]
pub(in crate::shard) enum Scope<'a> {
    /// On the shards of this standalone server.
    Server(&'a Assignments),
    /// On any server.
    Cluster(&'a dyn CatalogView),
}

/// The stream that exists under the name in a request, if any.
pub(in crate::shard) enum ExistingStream<'a> {
    Nothing,
    Running(&'a StreamConfig),
    /// The stream is offline, or a restored stream is being moved into place.
    Unavailable,
}

/// Plans the streams of one account. It has no access to any shard.
pub(in crate::shard) struct Planner<'a> {
    catalog: &'a Catalog,
    account: &'a str,
    /// `None` if the server does not have the account.
    limits: Option<Arc<Tiers>>,
    policies: Policies,
}

/// The streams of one account that a configuration can refer to.
struct VisibleStreams<'a> {
    scope: Scope<'a>,
    account: &'a str,
}

impl<'a> VisibleStreams<'a> {
    fn all(&self) -> Box<dyn Iterator<Item = &'a StreamConfig> + 'a> {
        match self.scope {
            Scope::Server(assignments) => Box::new(assignments.configs(self.account)),
            Scope::Cluster(view) => view.streams(self.account),
        }
    }

    fn check_overlap(&self, config: &StreamConfig) -> Result<(), ApiError> {
        match self.scope {
            Scope::Server(assignments) => assignments.check_overlap(self.account, config),
            Scope::Cluster(_) => check_overlap_with(config, self.all()),
        }
    }
}

impl StreamLookup for VisibleStreams<'_> {
    fn config(&self, name: &str) -> Option<&StreamConfig> {
        match self.scope {
            Scope::Server(assignments) => assignments.config(self.account, name),
            Scope::Cluster(view) => view.stream(self.account, name),
        }
    }
}

impl Catalog {
    /// The planner for an account.
    pub(in crate::shard) fn planner<'a>(&'a self, account: &'a str) -> Planner<'a> {
        Planner { catalog: self, account, limits: self.limits(account), policies: self.policies() }
    }
}

impl Planner<'_> {
    /// Returns a planner for a restore, which keeps the configuration of the backup.
    pub(crate) fn without_policies(self) -> Self {
        Planner { policies: Policies::default(), ..self }
    }

    /// Plans a create request on a single server, and records the assignment of a new stream.
    pub(crate) fn assign_new(
        &self,
        existing: ExistingStream<'_>,
        requested: &StreamConfig,
        pedantic: bool,
    ) -> Result<PlannedStream, ApiError> {
        let mut assignments = self.catalog.assignments();
        let planned = self.create(Scope::Server(&assignments), existing, requested, pedantic)?;
        if let PlannedStream::New(config) = &planned {
            assignments.assign(self.account, config);
        }
        Ok(planned)
    }

    /// Plans an update of a running stream on a single server, and records the assignment. Updating
    /// the store may take long, and no other stream may take the subjects or bytes in the meantime.
    pub(crate) fn assign_update<'c>(
        &self,
        old: &StreamConfig,
        consumers: impl Iterator<Item = (&'c str, &'c ConsumerConfig)>,
        requested: &StreamConfig,
        pedantic: bool,
    ) -> Result<StreamConfig, ApiError> {
        let mut assignments = self.catalog.assignments();
        let planned = self.update(Scope::Server(&assignments), old, consumers, requested, pedantic);
        // If a request had to wait for the store and now fails, this releases the subjects and
        // bytes that its first attempt has reserved.
        assignments.assign(self.account, planned.as_ref().unwrap_or(old));
        planned
    }

    /// Plans a create request: returns the configuration of a new stream, or the configuration of
    /// an identical existing stream. The checks come in the Go server's order.
    pub(crate) fn create(
        &self,
        scope: Scope<'_>,
        existing: ExistingStream<'_>,
        requested: &StreamConfig,
        pedantic: bool,
    ) -> Result<PlannedStream, ApiError> {
        let invalid = |text: &str| Err(ErrorKind::StreamInvalidConfig.with(text));
        if requested.sealed {
            return invalid("stream configuration for create can not be sealed");
        }
        if requested.mirror_direct && requested.mirror.is_none() {
            return invalid("stream has no mirror but does have mirror direct");
        }
        // Check the lengths of the lists before the configuration is cloned, because long lists are
        // slow to copy.
        self.with_context(scope, requested, pedantic, |context| {
            check_lengths(requested, context.subjects)
        })?;

        let mut requested = with_level(requested);
        // Check the limits before the configuration, as far as possible.
        if !matches!(existing, ExistingStream::Running(_)) {
            let replicas = requested.num_replicas;
            requested.num_replicas = replicas.max(1);
            self.check_limits(scope, &requested, reserved_bytes(&requested).max(0), true)?;
            requested.num_replicas = replicas;
        }

        let mut config = self.validate(scope, &requested, pedantic)?;
        if matches!(scope, Scope::Server(_)) {
            check_replicas(&config)?;
        }
        match existing {
            ExistingStream::Nothing => {}
            ExistingStream::Unavailable => return Err(ErrorKind::StreamNameExist.into()),
            ExistingStream::Running(stored) => {
                level::copy_required(&stored.metadata, &mut config.metadata);
                keep_omitted(&stored.metadata, &mut config.metadata, STREAM_POLICY_KEYS);
                remote::keep_setting(stored, &mut config);
                config.former_subjects.clone_from(&stored.former_subjects);
                if *stored != config {
                    return Err(ErrorKind::StreamNameExist.into());
                }
                return Ok(PlannedStream::There(config));
            }
        }

        // Check again: the defaults may have added or removed a limit.
        self.check_limits(scope, &config, reserved_bytes(&config).max(0), true)?;
        self.check_subjects(scope, &config)?;
        self.check_remote_storage(scope, &config)?;
        self.policies.complete_stream(self.account, &mut config);
        Ok(PlannedStream::New(config))
    }

    /// Plans an update of the stream with the configuration `old`, and returns the new
    /// configuration.
    pub(crate) fn update<'c>(
        &self,
        scope: Scope<'_>,
        old: &StreamConfig,
        consumers: impl Iterator<Item = (&'c str, &'c ConsumerConfig)>,
        requested: &StreamConfig,
        pedantic: bool,
    ) -> Result<StreamConfig, ApiError> {
        let mut requested = requested.clone();
        remote::keep_setting(old, &mut requested);
        let requested = with_level(&requested);
        let mut config = self.with_context(scope, &requested, pedantic, |context| {
            check_update(old, &requested, context)
        })?;
        if remote::age(old).is_none() {
            self.check_remote_storage(scope, &config)?;
        }
        // An assignment keeps its mark until all replicas have recalled their blocks. On a single
        // server, the store keeps the mark in its own files.
        if remote::is_marked(old) && matches!(scope, Scope::Cluster(_)) {
            remote::set_mark(&mut config, true);
        }
        if config.num_replicas != old.num_replicas && matches!(scope, Scope::Server(_)) {
            // A stream taken over from a cluster keeps its replica count until an update changes
            // it.
            check_replicas(&config)?;
        }

        // If a request is handled a second time, its bytes were already reserved the first time.
        let streams = VisibleStreams { scope, account: self.account };
        let reserved = reserved_bytes(streams.config(&old.name).unwrap_or(old));
        let added = reserved_bytes(&config).max(0).saturating_sub(reserved.max(0)).max(0);
        // If its number of replicas changes, a stream may count as new in its tier.
        let is_new = config.num_replicas > old.num_replicas
            || (self.is_tiered() && config.num_replicas < old.num_replicas);
        self.check_limits(scope, &config, added, is_new)?;

        let consumers: Vec<_> = consumers.collect();
        let limits = consumers
            .iter()
            .filter(|(_, own)| !own.is_exempt_from_limits())
            .map(|&(name, own)| (name, own.inactive_threshold, own.max_ack_pending));
        check_consumer_limits(old, &config, limits)?;
        streams.check_overlap(&config)?;
        extensions::check_stream_update(old, &config, &consumers)?;
        self.policies.complete_stream(self.account, &mut config);
        Ok(config)
    }

    /// Checks an update of the stream `name` in the cases where that stream does not exist or the
    /// configuration has a different name. Errors in the configuration take precedence.
    pub(crate) fn validate_update(
        &self,
        scope: Scope<'_>,
        name: &str,
        requested: &StreamConfig,
        pedantic: bool,
    ) -> Result<(), ApiError> {
        self.validate(scope, &with_level(requested), pedantic)?;
        if requested.name == name { Ok(()) } else { Err(ErrorKind::StreamMismatch.into()) }
    }

    /// Checks the configuration of an archive against the rules and limits. Returns the
    /// configuration with defaults applied.
    pub(crate) fn restore(
        &self,
        assignments: &Assignments,
        requested: &StreamConfig,
    ) -> Result<StreamConfig, ApiError> {
        let scope = Scope::Server(assignments);
        let mut config = plan_restored(requested.clone(), |it| self.validate(scope, it, false))?;
        remote::mark_restored(&mut config);
        self.check_limits(scope, &config, reserved_bytes(&config).max(0), true)?;
        Ok(config)
    }

    /// Checks a configuration by itself and against the streams that it names. Returns the
    /// configuration with defaults applied.
    pub(crate) fn validate(
        &self,
        scope: Scope<'_>,
        requested: &StreamConfig,
        pedantic: bool,
    ) -> Result<StreamConfig, ApiError> {
        self.with_context(scope, requested, pedantic, |context| validate(requested, context))
    }

    /// Runs the last checks of a new stream: the filters of its origins must be valid subjects, and
    /// its own subjects must not overlap with those of another stream.
    pub(crate) fn check_subjects(
        &self,
        scope: Scope<'_>,
        config: &StreamConfig,
    ) -> Result<(), ApiError> {
        let mirror = config.mirror.iter().map(|origin| (origin, "the mirror"));
        let sources = config.sources.iter().map(|origin| (origin, "the source:"));
        for (origin, whose) in mirror.chain(sources) {
            let filter = &origin.filter_subject;
            if !filter.is_empty() && !is_valid_subject(filter.as_bytes()) {
                let text = format!("subject filter '{filter}' for {whose} invalid subject");
                return Err(ErrorKind::StreamCreate.with(text));
            }
        }
        VisibleStreams { scope, account: self.account }.check_overlap(config)
    }

    /// The bytes that an archive for a stream of this configuration may unpack to, beyond the
    /// stream's reservation.
    pub(crate) fn room_for_archive(&self, config: &StreamConfig) -> u64 {
        let (storage, usage) = (config.storage, &self.catalog.usage);
        let mut room = usage.max(storage).saturating_sub(usage.reserved.get(storage));
        let limit = self.tier(config).map(|limits| usage::storage_limit(limits, storage));
        if let Some(limit @ 0..) = limit {
            let assignments = self.catalog.assignments();
            let reserved = self.reserved_by_others(Scope::Server(&assignments), config);
            room = room.min(limit.saturating_sub(reserved));
        }
        u64::try_from(room.saturating_sub(reserved_bytes(config).max(0))).unwrap_or(0)
    }

    /// Calls `f` with the context that a configuration is validated against.
    fn with_context<T>(
        &self,
        scope: Scope<'_>,
        requested: &StreamConfig,
        pedantic: bool,
        f: impl FnOnce(&ConfigContext<'_>) -> T,
    ) -> T {
        let streams = VisibleStreams { scope, account: self.account };
        let limits = self.tier(requested);
        f(&ConfigContext {
            pedantic,
            max_duplicate_window: self.catalog.max_duplicate_window,
            max_bytes_required: limits.is_some_and(|l| l.max_bytes_required),
            memory_max_stream_bytes: limits.map_or(0, |l| l.memory_max_stream_bytes),
            file_max_stream_bytes: limits.map_or(0, |l| l.storage_max_stream_bytes),
            subjects: streams.config(&requested.name).map_or(0, |config| config.subjects.len()),
            streams: &streams,
        })
    }

    /// Refuses a stream that asks a single server for remote storage which the server lacks.
    fn check_remote_storage(
        &self,
        scope: Scope<'_>,
        config: &StreamConfig,
    ) -> Result<(), ApiError> {
        let is_missing = matches!(scope, Scope::Server(_)) && !self.catalog.has_remote_storage;
        if is_missing && remote::is_requested(config) {
            let text =
                format!("metadata {} needs remote_storage on the server", remote::REMOTE_AFTER);
            return Err(ErrorKind::StreamInvalidConfig.with(text));
        }
        Ok(())
    }

    fn is_tiered(&self) -> bool {
        self.limits.as_ref().is_some_and(|limits| !limits.contains_key(UNTIERED))
    }

    /// The limits that apply to a stream.
    fn tier(&self, config: &StreamConfig) -> Option<&AccountLimits> {
        let limits = self.limits.as_ref()?;
        limits.get(UNTIERED).or_else(|| limits.get(&usage::tier_name(config.num_replicas)))
    }

    /// Returns the account's streams in the tier of `config`, except the stream that `config`
    /// names.
    fn others_in_tier<'s>(
        &'s self,
        scope: Scope<'s>,
        config: &'s StreamConfig,
    ) -> impl Iterator<Item = &'s StreamConfig> {
        let is_tiered = self.is_tiered();
        let replicas = config.num_replicas.max(1);
        VisibleStreams { scope, account: self.account }.all().filter(move |other| {
            other.name != config.name && (!is_tiered || other.num_replicas.max(1) == replicas)
        })
    }

    /// The bytes that the account's other streams reserve in the same storage and tier.
    fn reserved_by_others(&self, scope: Scope<'_>, config: &StreamConfig) -> i64 {
        self.others_in_tier(scope, config)
            .filter(|other| other.storage == config.storage && reserved_bytes(other) > 0)
            .map(|other| usage::account_reservation(other, self.is_tiered()))
            .fold(0, i64::saturating_add)
    }

    /// Checks a stream's needs against the account's and the server's limits. `added` is the number
    /// of bytes that it newly reserves on the server. In a cluster, placement checks the servers'
    /// capacity instead.
    fn check_limits(
        &self,
        scope: Scope<'_>,
        config: &StreamConfig,
        added: i64,
        is_new: bool,
    ) -> Result<(), ApiError> {
        if self.limits.is_none() {
            return Err(ErrorKind::NotEnabledForAccount.into());
        }
        let limits = self.tier(config).ok_or(ErrorKind::NoLimits)?;

        if is_new && limits.max_streams > 0 {
            let streams = self.others_in_tier(scope, config).count();
            if i64::try_from(streams).unwrap_or(i64::MAX) >= limits.max_streams {
                return Err(ErrorKind::MaximumStreamsLimit.into());
            }
        }
        if limits.max_consumers > 0 && config.max_consumers > limits.max_consumers {
            return Err(ErrorKind::MaximumConsumersLimit.into());
        }

        let storage = config.storage;
        let server = &self.catalog.usage;
        let limit = usage::storage_limit(limits, storage);
        let exceeds_account = limit >= 0
            && usage::account_reservation(config, self.is_tiered())
                > limit - self.reserved_by_others(scope, config);
        let exceeds_server = matches!(scope, Scope::Server(_))
            && server.reserved.get(storage).saturating_add(added) > server.max(storage);
        if exceeds_account || exceeds_server {
            return Err(usage::exceeded(storage));
        }
        Ok(())
    }
}

/// Returns a copy of a configuration whose metadata records the API level that the configuration
/// requires.
fn with_level(requested: &StreamConfig) -> StreamConfig {
    let mut config = requested.clone();
    level::set_required(&mut config.metadata, level::required_by_stream(requested));
    config
}

/// Refuses more than one replica, which a single server does not support.
pub(in crate::shard) fn check_replicas(config: &StreamConfig) -> Result<(), ApiError> {
    if config.num_replicas > 1 {
        return Err(ErrorKind::StreamReplicasNotSupported.into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::damage::reconfigure;
    use crate::shard::tests::sharding::{Server, names};
    use crate::shard::tests::test_server::TestServer;
    use crate::shard::tests::*;
    use serde_json::json;

    #[test]
    fn updates_stay_possible_when_the_limits_are_used_up() {
        for storage in ["memory", "file"] {
            let limits = AccountLimits {
                max_memory: 128,
                max_storage: 128,
                max_streams: 1,
                ..AccountLimits::UNLIMITED
            };
            let mut server = TestServer::limited(limits);
            let config =
                json!({"name": "TEST", "subjects": ["foo"], "storage": storage, "max_bytes": 32});
            server.stream(config.clone());
            server.stream(config);
            server.change("TEST", &json!({"max_bytes": 16}));
        }
    }

    /// Regression test: after an update had set three replicas, the Go server could not open the
    /// stream.
    #[test]
    fn standalone_server_refuses_an_update_to_several_replicas() {
        let mut server = TestServer::new();
        server.stream(json!({"name": "TEST"}));
        server.publish("TEST", "message");
        let update = |server: &mut TestServer, replicas: i64| {
            let config = json!({"name": "TEST", "num_replicas": replicas});
            let response = server.api("STREAM.UPDATE.TEST", config);
            response["error"]["err_code"].as_u64().unwrap_or(0)
        };
        assert_eq!(update(&mut server, 3), 10074);
        assert_eq!(server.info("TEST")["config"]["num_replicas"], 1);
        server.down_while(|disk| reconfigure(disk, &json!({"num_replicas": 3})));
        assert_eq!(server.messages("TEST"), 1);
        assert_eq!(update(&mut server, 5), 10074);
        assert_eq!(update(&mut server, 1), 0);
        assert_eq!(server.info("TEST")["config"]["num_replicas"], 1);
        assert_eq!(update(&mut server, 3), 10074);
    }

    #[test]
    fn reservations_stop_at_the_limits_of_server_and_account() {
        for storage in ["file", "memory"] {
            for (of_account, create, update, fits) in [
                (-1, 682, 683, true),
                (-1, 1024, 1025, false),
                (-1, 1023, 1024, true),
                (512, 341, 342, true),
                (512, 512, 513, false),
                (512, 511, 512, true),
            ] {
                let limits = AccountLimits {
                    max_memory: of_account,
                    max_storage: of_account,
                    ..AccountLimits::UNLIMITED
                };
                let settings = Settings { max_memory: 1024, max_store: 1024, ..settings() };
                let mut server = TestServer::with(settings, &[("$G", tiers(limits))]);
                let kind = if storage == "file" { StorageType::File } else { StorageType::Memory };
                server.stream(json!({"name": "TEST", "storage": storage, "max_bytes": create}));
                assert_eq!(server.engine.usage().reserved.get(kind), create);
                let updated = server.try_change("TEST", &json!({"max_bytes": update}));
                assert_eq!(updated["error"].is_null(), fits, "{storage} {update}: {updated}");
                let reserved = if fits { update } else { create };
                assert_eq!(server.engine.usage().reserved.get(kind), reserved);
                server.api("STREAM.DELETE.TEST", "");
                assert_eq!(server.engine.usage().reserved.get(kind), 0);
            }
        }
    }

    #[test]
    fn huge_reservations_are_refused_and_do_not_overflow() {
        for limit in [1024, -1] {
            let limits =
                AccountLimits { max_memory: limit, max_storage: limit, ..AccountLimits::UNLIMITED };
            let mut server = TestServer::limited(limits);
            for (storage, expected) in [("file", 10047), ("memory", 10028)] {
                server.stream(json!({"name": storage, "storage": storage, "max_bytes": 512}));
                let huge = json!({"name": "HUGE", "storage": storage, "max_bytes": i64::MAX});
                assert_eq!(code(&server.create(huge)), expected, "{storage} {limit}");
                let updated = server.try_change(storage, &json!({"max_bytes": i64::MAX}));
                assert_eq!(code(&updated), expected, "{storage} {limit}");
            }
        }
    }

    #[test]
    fn streams_and_reservations_of_all_shards_count_against_limits() {
        let limits =
            AccountLimits { max_streams: 2, max_storage: 1000, ..AccountLimits::UNLIMITED };
        let (mut server, [a, b, c]) = (Server::limited(limits), names());
        assert_eq!(server.create(&a, r#","max_bytes":600"#), 0);
        assert_eq!(server.create(&b, r#","max_bytes":600"#), 10047);
        assert_eq!(server.create(&b, r#","max_bytes":400"#), 0);
        assert_eq!(server.create(&c, r#","storage":"memory""#), 10027);
        assert_eq!(server.update(&a, r#","max_bytes":601"#), 10047);
        assert_eq!(server.reserved(), 1000);
        server.delete(&b);
        assert_eq!(server.update(&a, r#","max_bytes":700"#), 0);
        assert_eq!(server.create(&c, r#","storage":"memory""#), 0);
        assert_eq!(server.reserved(), 700);
    }

    #[test]
    fn repeated_creation_succeeds_only_with_an_identical_configuration() {
        let mut bench = Bench::new();
        bench.create("S", r#","subjects":["a"]"#);
        assert_eq!(code(&bench.create("S", r#","subjects":["a"]"#)), 0);
        assert_eq!(code(&bench.create("S", r#","subjects":["b"]"#)), 10058);
        assert_eq!(code(&bench.create("T", r#","subjects":["a"]"#)), 10065);
        assert_eq!(code(&bench.create("R", r#","num_replicas":3"#)), 10074);
        assert_eq!(code(&bench.api("STREAM.CREATE.X", r#"{"name":"Y"}"#)), 10056);
        assert_eq!(code(&bench.api("STREAM.CREATE.X", r#"{"name":"X","sealed":true}"#)), 10052);
        assert_eq!(code(&bench.api("STREAM.UPDATE.X", r#"{"name":"X"}"#)), 10059);
    }
}
