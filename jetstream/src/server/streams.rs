//! Planning, adding and updating streams (spec 07a §A3.1, §A4).

use super::api::Request;
use super::control::{Assignments, check_overlap_with};
use super::ingest::Burst;
use super::planning::{Planned, Scope};
use super::usage::StreamResources;
use super::{
    ById, ClientId, Closing, Incoming, JetStream, NoRequester, Outside, Target, Unit, layout,
};
use crate::api_error::{ApiError, ErrorKind};
use crate::api_level;
use crate::config::{ConsumerConfig, RetentionPolicy, StorageType, StreamConfig};
use crate::consumers::FilterIndex;
use crate::disk::SharedDisk;
use crate::error::StoreResult;
use crate::filestore::encryption::EncryptionConfig;
use crate::filestore::{FileStore, FileStoreOptions, MAX_BLOCK_SIZE};
use crate::steps;
use crate::store::{RandomSource, Store};
use crate::stream::config::{
    ConfigContext, StreamLookup, check_consumer_limits, check_lengths, check_update, validate,
};
use crate::stream::context::{MemoryStaging, StagingArea};
use crate::stream::{Inbound, Origin, RecentIds, Stream, StreamContext, Traced};
use crate::time::Timestamp;
use crate::types::StreamSequence;
use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use sublist::subject::is_valid_subject;

/// The queue group of the servers that answer direct gets.
const DIRECT_QUEUE: &str = "_sys_";
/// The header that asks for traces, and its value where a message is not traced any further.
const TRACE_DESTINATION: &[u8] = b"Nats-Trace-Dest";
const TRACE_DISABLED: &[u8] = b"trace disabled";

/// The most subjects that are subscribed or unsubscribed in one turn.
const SUBSCRIBED_AT_ONCE: usize = 100;
/// The cost of a subscription, in subject comparisons.
const STEPS_OF_A_SUBSCRIPTION: usize = 20;

/// Where the batches of a stream in files wait: one store each, in a directory of its own.
struct FileStaging {
    disk: SharedDisk,
    dir: PathBuf,
    encryption: Option<EncryptionConfig>,
    secrets: super::Secrets,
    now: Timestamp,
}

impl StagingArea for FileStaging {
    fn open(&mut self, hash: &str) -> StoreResult<Box<dyn Store>> {
        let (encryption, random) = (self.encryption.clone(), (self.secrets)());
        open_stage(&self.disk, &self.dir, encryption, random, hash, self.now)
    }
}

/// Opens the store of one batch.
pub(super) fn open_stage(
    disk: &SharedDisk,
    dir: &Path,
    encryption: Option<EncryptionConfig>,
    random: Box<dyn RandomSource + Send>,
    hash: &str,
    now: Timestamp,
) -> StoreResult<Box<dyn Store>> {
    let config = StreamConfig {
        name: hash.to_owned(),
        storage: StorageType::File,
        ..StreamConfig::default()
    };
    let created = crate::time::DateTime::ZERO;
    let mut options = FileStoreOptions::new(disk.clone(), dir.join(hash), created, random);
    options.block_size = MAX_BLOCK_SIZE;
    options.encryption = encryption;
    let store = FileStore::open(options, config, now).map_err(|error| error.0)?;
    Ok(Box::new(store))
}

/// The subjects that a stream must still subscribe to or unsubscribe from.
#[derive(Default)]
pub(super) struct SubjectChanges {
    dropped: VecDeque<String>,
    added: VecDeque<String>,
}

impl SubjectChanges {
    fn between(before: &Arc<[String]>, after: &Arc<[String]>) -> SubjectChanges {
        if Arc::ptr_eq(before, after) {
            return SubjectChanges::default();
        }
        let (had, has): (HashSet<&String>, HashSet<&String>) =
            (before.iter().collect(), after.iter().filter(|_| !before.is_empty()).collect());
        SubjectChanges {
            // Drop the newest first, so that each is found at once.
            dropped: before.iter().rev().filter(|s| !has.contains(s)).cloned().collect(),
            added: after.iter().filter(|s| !had.contains(s)).cloned().collect(),
        }
    }

    fn extend(&mut self, later: SubjectChanges) {
        self.dropped.extend(later.dropped);
        self.added.extend(later.added);
    }
}

/// The streams of one account as configurations refer to them.
struct Visible<'a> {
    scope: Scope<'a>,
    account: &'a str,
}

impl StreamLookup for Visible<'_> {
    fn config(&self, name: &str) -> Option<&StreamConfig> {
        match self.scope {
            Scope::Server(assignments) => assignments.config(self.account, name),
            Scope::Cluster(catalogue) => catalogue.stream(self.account, name),
        }
    }
}

impl JetStream {
    /// Checks a configuration by itself and against the streams that it names. Returns it with its defaults.
    pub(super) fn validate_in(
        &self,
        scope: Scope<'_>,
        account: &str,
        requested: &StreamConfig,
        pedantic: bool,
    ) -> Result<StreamConfig, ApiError> {
        self.with_context_in(scope, account, requested, pedantic, |context| {
            validate(requested, context)
        })
    }

    /// Calls `f` with the context that a configuration is validated against.
    fn with_context_in<T>(
        &self,
        scope: Scope<'_>,
        account: &str,
        requested: &StreamConfig,
        pedantic: bool,
        f: impl FnOnce(&ConfigContext<'_>) -> T,
    ) -> T {
        let streams = Visible { scope, account };
        let limits = self
            .accounts
            .get(account)
            .and_then(|state| state.usage.tier(requested.num_replicas).map(|tier| tier.limits));
        let context = ConfigContext {
            pedantic,
            max_duplicate_window: self.settings.max_duplicate_window,
            max_bytes_required: limits.is_some_and(|l| l.max_bytes_required),
            memory_max_stream_bytes: limits.map_or(0, |l| l.memory_max_stream_bytes),
            file_max_stream_bytes: limits.map_or(0, |l| l.storage_max_stream_bytes),
            subjects: streams.config(&requested.name).map_or(0, |config| config.subjects.len()),
            streams: &streams,
        };
        f(&context)
    }

    /// Plans a create request: returns the configuration of a new stream, or that of an identical existing one (spec
    /// 07a §A3).
    ///
    /// # Errors
    /// The first check that fails, in the reference's order.
    pub fn plan_stream(
        &self,
        scope: Scope<'_>,
        account: &str,
        requested: &StreamConfig,
        pedantic: bool,
    ) -> Result<Planned, ApiError> {
        let invalid = |text: &str| Err(ErrorKind::StreamInvalidConfig.with(text));
        if requested.sealed {
            return invalid("stream configuration for create can not be sealed");
        }
        if requested.mirror_direct && requested.mirror.is_none() {
            return invalid("stream has no mirror but does have mirror direct");
        }
        // Check before cloning, because long lists are slow to copy.
        self.with_context_in(scope, account, requested, pedantic, |context| {
            check_lengths(requested, context.subjects)
        })?;
        let mut requested = requested.clone();
        let level = api_level::required_by_stream(&requested);
        api_level::set_required(&mut requested.metadata, level);
        // Check the limits before the configuration, as far as possible.
        let existing = match scope {
            Scope::Cluster(catalogue) => catalogue.stream(account, &requested.name),
            Scope::Server(_) => {
                let id = self.stream_id(account, &requested.name);
                let entry = id.and_then(|id| self.streams.get(&id));
                entry.map(|entry| entry.stream.config())
            }
        };
        if existing.is_none() {
            let replicas = requested.num_replicas;
            requested.num_replicas = replicas.max(1);
            let added = requested.max_bytes.max(0);
            self.check_limits_in(scope, account, &requested, added, true)?;
            requested.num_replicas = replicas;
        }
        let mut config = self.validate_in(scope, account, &requested, pedantic)?;
        if matches!(scope, Scope::Server(_)) {
            check_replicas(&config)?;
            if self.is_offline(account, &config.name) || self.is_being_placed(account, &config.name)
            {
                return Err(ErrorKind::StreamNameExist.into());
            }
        }
        if let Some(stored) = existing {
            api_level::copy_required(&stored.metadata, &mut config.metadata);
            if *stored == config {
                return Ok(Planned::There(config));
            }
            return Err(ErrorKind::StreamNameExist.into());
        }
        // Check again: the defaults may have added or removed a limit.
        self.check_limits_in(scope, account, &config, config.max_bytes.max(0), true)?;
        check_origin_filters(&config)?;
        check_overlap_in(scope, account, &config)?;
        Ok(Planned::New(config))
    }

    /// The final checks of a new stream (spec 07a §A3.1).
    pub(super) fn check_new_stream(
        &self,
        assignments: &Assignments,
        account: &str,
        config: &StreamConfig,
    ) -> Result<(), ApiError> {
        if self.settings.clustered.is_none() {
            check_replicas(config)?;
        }
        check_origin_filters(config)?;
        assignments.check_overlap(account, config)
    }

    /// Adds a stream with its open store and, if they were read with it, its recent message ids. Subscribes for it.
    pub(super) fn add_stream(
        &mut self,
        account: &str,
        config: StreamConfig,
        created: Timestamp,
        store: (Box<dyn Store>, Option<Box<RecentIds>>),
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> u64 {
        self.add_copy(account, config, created, store, false, now, out)
    }

    /// The same for a stream that may be a replica. A replica subscribes once it leads.
    #[expect(clippy::too_many_arguments)] // All of them are what a stream is made of.
    pub(super) fn add_copy(
        &mut self,
        account: &str,
        config: StreamConfig,
        created: Timestamp,
        (store, ids): (Box<dyn Store>, Option<Box<RecentIds>>),
        is_copy: bool,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> u64 {
        let id = self.next_id();
        let staging: Box<dyn StagingArea> = match config.storage {
            StorageType::Memory => Box::new(MemoryStaging),
            StorageType::File => Box::new(FileStaging {
                disk: self.disk.clone(),
                dir: layout::batches(&layout::stream(
                    &self.settings.store_dir,
                    account,
                    &config.name,
                )),
                encryption: self.settings.encryption(account),
                secrets: self.secrets.clone(),
                now,
            }),
        };
        let usage = self.accounts.get(account).map(|state| state.usage.clone()).unwrap_or_default();
        let context = StreamContext {
            account: account.to_owned(),
            domain: self.settings.domain.clone(),
            max_payload: self.settings.max_payload,
            max_pending: self.settings.max_pending,
            batches: self.settings.batches,
            batch_count: self.control.batch_count.clone(),
            resources: Arc::new(StreamResources { server: self.usage.clone(), account: usage }),
            staging,
            seed: self.random.next(),
        };
        self.control.assignments().start(account, &config, self.shard.stream_key(id));
        let name = config.name.clone();
        let mut stream = Stream::new(config, created, store, context);
        stream.set_recent_ids(ids);
        if is_copy {
            stream.replicate(self.queue_limits(), now);
        }
        let entry = Unit {
            account: account.to_owned(),
            name: name.clone(),
            stream,
            consumers: ById::default(),
            consumer_ids: BTreeMap::new(),
            takes_acks: false,
            consumer_directory: None,
            direct_consumers: 0,
            filters: FilterIndex::new(),
            last_needed_by: 0,
            refiltered: BTreeSet::new(),
            subjects: Arc::default(),
            dirty: false,
            burst: Burst::default(),
            awaits_upkeep: false,
            syncing: false,
            has_sync_job: false,
            is_new: false,
            answers: Vec::new(),
            held: 0,
            waiting: Vec::new(),
            sources: BTreeMap::new(),
            direct: Vec::new(),
            meanwhile: None,
            subject_changes: None,
            is_cut_short: false,
            news: None,
            uncounted: BTreeSet::new(),
            cluster: None,
            closing: Closing::default(),
            failed_update: None,
            removed: None,
            is_prefetched: false,
        };
        self.streams.insert(id, entry);
        if let Some(state) = self.accounts.get_mut(account) {
            state.streams.insert(name, id);
            self.accounts_changed |= state.streams.len() == 1;
        }
        self.update_subscriptions(id, out);
        id
    }

    /// Makes the stream's subscriptions match its configuration. Many changes take several turns, and messages and
    /// requests for the stream wait until then.
    pub(super) fn update_subscriptions(&mut self, id: u64, out: &mut dyn Outside) {
        let Some(entry) = self.streams.get_mut(&id) else { return };
        let config = entry.stream.config();
        // In a cluster, rate limits follow the assignments, which every server has.
        if self.settings.clustered.is_none() {
            out.limit_rate(&entry.account, &entry.name, Some(config));
        }
        // A sealed stream subscribes too, so that publishers get an error.
        let wanted = if entry.stream.leads() { config.subjects.clone() } else { [].into() };
        let changes = SubjectChanges::between(&entry.subjects, &wanted);
        entry.subjects = wanted;
        entry.subject_changes.get_or_insert_default().extend(changes);
        self.update_direct_subscriptions(id, out);
        if !self.change_subjects(id, out) {
            if let Some(entry) = self.streams.get_mut(&id)
                && entry.meanwhile.is_none()
            {
                entry.meanwhile = Some(Box::default());
                self.busy += 1;
            }
            self.ready.push_back(id);
        }
    }

    /// Applies a bounded number of subscription changes. Returns whether all are done.
    pub(super) fn change_subjects(&mut self, id: u64, out: &mut dyn Outside) -> bool {
        let Some(entry) = self.streams.get_mut(&id) else { return true };
        let Some(changes) = &mut entry.subject_changes else { return true };
        let (owner, target) = (&entry.account, Target::Publish(id));
        let key = self.shard.stream_key(id);
        for _ in 0..SUBSCRIBED_AT_ONCE {
            steps::count(STEPS_OF_A_SUBSCRIPTION);
            if let Some(subject) = changes.dropped.pop_front() {
                out.unsubscribe(owner, &subject, target);
                self.control.assignments().forget_subjects(owner, key, &[subject]);
            } else if let Some(subject) = changes.added.pop_front() {
                out.subscribe(owner, ClientId(id), &subject, None, target);
                self.control.assignments().index_subject(owner, key, &subject);
            } else {
                self.control.assignments().mark_indexed(owner, &entry.name, &entry.subjects);
                entry.subject_changes = None;
                if !entry.answers.is_empty() {
                    // These answers waited for the subscriptions.
                    self.mark_dirty(id);
                }
                return true;
            }
        }
        false
    }

    /// Subscribes to direct gets as the configuration says. A replica answers them only while it is current.
    pub(super) fn update_direct_subscriptions(&mut self, id: u64, out: &mut dyn Outside) {
        let Some(entry) = self.streams.get_mut(&id) else { return };
        let config = entry.stream.config();
        let is_current = entry.stream.standing().is_current;
        let mut direct = Vec::new();
        if config.allow_direct && is_current {
            direct = direct_subjects(&entry.name, id);
        }
        // The leader of a mirror waits until it has caught up with the origin.
        let is_follower = is_current && !entry.stream.leads() && config.mirror_direct;
        if let Some(mirror) = config.mirror.as_ref().filter(|m| m.external.is_none() && is_follower)
        {
            direct.extend(direct_subjects(&mirror.name, id));
        }
        for (subject, target) in &entry.direct {
            if !direct.iter().any(|(wanted, _)| wanted == subject) {
                out.unsubscribe(&entry.account, subject, *target);
            }
        }
        for (subject, target) in &direct {
            if !entry.direct.iter().any(|(present, _)| present == subject) {
                let queue = Some(DIRECT_QUEUE);
                out.subscribe(&entry.account, ClientId(id), subject, queue, *target);
            }
        }
        entry.direct = direct;
    }

    /// Lets a mirror that has caught up answer direct gets for its origin too.
    pub(super) fn answer_for_origin(&mut self, id: u64, out: &mut dyn Outside) {
        let Some(entry) = self.streams.get_mut(&id) else { return };
        let config = entry.stream.config();
        let Some(mirror) = config.mirror.as_ref().filter(|m| m.external.is_none()) else { return };
        if !config.mirror_direct {
            return;
        }
        for (subject, target) in direct_subjects(&mirror.name, id) {
            if !entry.direct.iter().any(|(present, _)| *present == subject) {
                let queue = Some(DIRECT_QUEUE);
                out.subscribe(&entry.account, ClientId(id), &subject, queue, target);
                entry.direct.push((subject, target));
            }
        }
    }

    /// Plans a stream update, and returns the new configuration (spec 07a §A4).
    ///
    /// # Errors
    /// The first check that fails, in the reference's order.
    pub fn plan_stream_update(
        &self,
        scope: Scope<'_>,
        account: &str,
        requested: &StreamConfig,
        pedantic: bool,
    ) -> Result<StreamConfig, ApiError> {
        let mut requested = requested.clone();
        let level = api_level::required_by_stream(&requested);
        api_level::set_required(&mut requested.metadata, level);
        let old = match scope {
            Scope::Cluster(catalogue) => catalogue.stream(account, &requested.name),
            Scope::Server(_) => {
                let found = self.stream_id(account, &requested.name);
                let entry = found.and_then(|id| self.streams.get(&id));
                entry.map(|entry| entry.stream.config())
            }
        };
        let Some(old) = old else {
            self.validate_in(scope, account, &requested, pedantic)?;
            self.check_online(account, &requested.name)?;
            return Err(ErrorKind::StreamNotFound.into());
        };
        let config = self.with_context_in(scope, account, &requested, pedantic, |context| {
            check_update(old, &requested, context)
        })?;
        if config.num_replicas != old.num_replicas && matches!(scope, Scope::Server(_)) {
            // A stream taken over from a cluster keeps its replica count until an update changes it.
            check_replicas(&config)?;
        }
        // A request that is handled a second time has reserved its bytes the first time.
        let reserved = Visible { scope, account }.config(&old.name).unwrap_or(old).max_bytes;
        let added = config.max_bytes.max(0).saturating_sub(reserved.max(0)).max(0);
        // With more replicas, a stream is new in its tier.
        let is_new = config.num_replicas > old.num_replicas;
        self.check_limits_in(scope, account, &config, added, is_new)?;
        let limits = |config: &ConsumerConfig| (config.inactive_threshold, config.max_ack_pending);
        let consumers: Vec<_> = match scope {
            Scope::Cluster(catalogue) => {
                let consumers = catalogue.consumers(account, &config.name);
                consumers
                    .map(|(name, config)| (name, limits(config)))
                    .map(|(name, (threshold, pending))| (name, threshold, pending))
                    .collect()
            }
            Scope::Server(_) => {
                let id = self.stream_id(account, &config.name).unwrap_or_default();
                self.consumer_configs(id)
                    .map(|(name, config)| (name, limits(config)))
                    .map(|(name, (threshold, pending))| (name, threshold, pending))
                    .collect()
            }
        };
        check_consumer_limits(old, &config, consumers)?;
        check_overlap_in(scope, account, &config)?;
        Ok(config)
    }

    /// Changes a stream (spec 07a §A4).
    pub(super) fn update_stream(
        &mut self,
        request: &Request<'_>,
        requested: &StreamConfig,
        pedantic: bool,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> Result<u64, ApiError> {
        let account = request.account;
        let found = self.stream_id(account, &requested.name).ok_or(ErrorKind::StreamNotFound);
        // Once the store has the configuration, it is too late to refuse it.
        let (config, updated) = match request.beside.take_result() {
            Some(done) => done,
            None => {
                let mut assignments = self.control.assignments();
                let scope = Scope::Server(&assignments);
                let planned = self.plan_stream_update(scope, account, requested, pedantic);
                // The store may take long to follow, and no other stream must take the subjects or bytes meanwhile.
                // A request that had to wait for the store, and fails now, gives them back.
                let running = found.ok().and_then(|id| self.stream(id)).map(Stream::config);
                if let Some(config) = planned.as_ref().ok().or(running) {
                    assignments.assign(account, config);
                }
                drop(assignments);
                let (config, id) = (planned?, found?);
                self.change_store(request, id, move |store| {
                    (config.clone(), store.update_config(config, now))
                })?
            }
        };
        let id = found?;
        self.adopt_config(id, config, now, out);
        updated.map_err(|error| ErrorKind::StreamUpdate.with(error))?;
        Ok(id)
    }

    /// Applies a configuration that the stream's store already has.
    pub(super) fn adopt_config(
        &mut self,
        id: u64,
        config: StreamConfig,
        now: Timestamp,
        out: &mut dyn Outside,
    ) {
        let Some(entry) = self.streams.get(&id) else { return };
        let (account, old) = (entry.account.clone(), entry.stream.config().clone());
        self.control.assignments().assign(&account, &config);
        let changes_tier = old.num_replicas != config.num_replicas;
        let becomes_interest =
            old.retention != config.retention && config.retention == RetentionPolicy::Interest;
        if let Some(entry) = self.streams.get_mut(&id) {
            entry.stream.adopt_config(config, now);
        }
        self.update_subscriptions(id, out);
        self.adopt_stream_config(id);
        if becomes_interest {
            self.release_from(id, StreamSequence::ZERO, now, out);
        }
        self.pump_stream(id, now, out);
        if changes_tier {
            self.count_usage(&account);
        }
    }

    /// Removes a bounded number of a deleted stream's subjects from the index.
    pub(super) fn forget_subjects(&mut self, id: u64) {
        let Some((account, subjects, left)) = self.gone_subjects.get_mut(&id) else { return };
        let rest = left.saturating_sub(SUBSCRIBED_AT_ONCE);
        let gone = subjects.get(rest..*left).unwrap_or_default();
        *left = rest;
        steps::count(gone.len());
        self.control.assignments().forget_subjects(account, self.shard.stream_key(id), gone);
        if rest == 0 {
            self.gone_subjects.remove(&id);
        } else {
            self.ready.push_back(id);
        }
    }

    /// Handles a message on one of a stream's subjects.
    pub(super) fn publish(
        &mut self,
        id: u64,
        message: Incoming,
        now: Timestamp,
        out: &mut dyn Outside,
    ) {
        let Some(message) = self.unless_prefetching(id, Target::Publish(id), message) else {
            return;
        };
        let Some(entry) = self.streams.get_mut(&id) else { return };
        if entry.takes(&message, &self.settings, self.requests.arrival(now)) {
            entry.stream.start_publish(inbound(message, Origin::Client), now);
            if let Some(job) = entry.stream.awaited() {
                return self.commit_beside(id, job);
            }
            self.mark_dirty(id);
        }
        self.pump_stream(id, now, out);
    }

    /// Handles a traced message for a stream; with `only`, the message is traced but not stored. Returns the stream's
    /// name and the outcome; `None` if `target` is no stream, or the stream is gone.
    pub fn publish_traced(
        &mut self,
        target: Target,
        mut message: Incoming,
        only: bool,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> Option<(String, Traced)> {
        let Target::Publish(id) = target else { return None };
        if self.failed.is_some() {
            return None;
        }
        if self.streams.get(&id).is_some_and(|entry| entry.meanwhile.is_some()) {
            // The outcome is not known yet.
            if !only {
                self.keep_waiting(id, target, "", message, &NoRequester);
            }
            return None;
        }
        let entry = self.streams.get_mut(&id)?;
        if !only {
            // Deliveries of the stored message are not part of this trace.
            let (key, disabled) = (TRACE_DESTINATION, TRACE_DISABLED);
            message.header = parser::headers::set(&message.header, key, disabled).into();
        }
        let message = inbound(message, Origin::Client);
        let traced = (entry.name.clone(), entry.stream.publish_traced(message, only, now));
        self.mark_dirty(id);
        self.pump_stream(id, now, out);
        Some(traced)
    }

    /// A message or an answer for a mirror or source.
    pub(super) fn source_message(
        &mut self,
        id: u64,
        source: u64,
        message: Incoming,
        now: Timestamp,
        out: &mut dyn Outside,
    ) {
        let Some(message) = self.unless_prefetching(id, Target::Source(id, source), message) else {
            return;
        };
        let Some(entry) = self.streams.get_mut(&id) else { return };
        let Some(source) = entry.sources.get(&source).copied() else { return };
        entry.stream.received(source, inbound(message, Origin::Source), now);
        self.mark_dirty(id);
        self.pump_stream(id, now, out);
    }
}

/// A message for the engine of a stream.
fn inbound(message: Incoming, from: Origin) -> Inbound {
    let Incoming { subject, reply, header, payload } = message;
    Inbound { subject, reply, header, payload, from }
}

fn check_overlap_in(
    scope: Scope<'_>,
    account: &str,
    config: &StreamConfig,
) -> Result<(), ApiError> {
    match scope {
        Scope::Server(assignments) => assignments.check_overlap(account, config),
        Scope::Cluster(catalogue) => check_overlap_with(config, catalogue.streams(account)),
    }
}

/// Refuses more than one replica, which a single server cannot hold.
fn check_replicas(config: &StreamConfig) -> Result<(), ApiError> {
    if config.num_replicas > 1 {
        return Err(ErrorKind::StreamReplicasNotSupported.into());
    }
    Ok(())
}

/// Checks that the filters of mirrors and sources are valid subjects.
fn check_origin_filters(config: &StreamConfig) -> Result<(), ApiError> {
    let mirror = config.mirror.iter().map(|origin| (origin, "the mirror"));
    let sources = config.sources.iter().map(|origin| (origin, "the source:"));
    for (origin, whose) in mirror.chain(sources) {
        let filter = &origin.filter_subject;
        if !filter.is_empty() && !is_valid_subject(filter.as_bytes()) {
            let text = format!("subject filter '{filter}' for {whose} invalid subject");
            return Err(ErrorKind::StreamCreate.with(text));
        }
    }
    Ok(())
}

/// The subjects for direct gets from a stream of that name.
fn direct_subjects(name: &str, id: u64) -> Vec<(String, Target)> {
    vec![
        (format!("$JS.API.DIRECT.GET.{name}"), Target::DirectGet(id)),
        (format!("$JS.API.DIRECT.GET.{name}.>"), Target::DirectGetLast(id)),
    ]
}
