//! Adding and updating streams.

use crate::api::error::{ApiError, ErrorKind};
use crate::config::{RetentionPolicy, StorageType, StreamConfig};
use crate::consumer::FilterIndex;
use crate::disk::SharedDisk;
use crate::shard::accounts::usage::StreamResources;
use crate::shard::api::overload::Burst;
use crate::shard::catalog::Scope;
use crate::shard::recovery::paths;
use crate::shard::scheduler::run_queue::{Progress, Runnable};
use crate::shard::scheduler::slow_read::ReaderQueue;
use crate::shard::{
    ById, Closing, ConsumerId, GlobalStreamId, Host, Incoming, Shard, StreamEntry, StreamId, Target,
};
use crate::store::error::StoreResult;
use crate::store::file::encryption::EncryptionConfig;
use crate::store::file::{FileStore, FileStoreOptions, MAX_BLOCK_SIZE};
use crate::store::{RandomSource, Store};
use crate::stream::context::{MemoryStaging, StagingArea};
use crate::stream::{Inbound, Origin, RecentIds, Stream, StreamContext, SubscriptionId};
use crate::types::StreamSequence;
use crate::util::time::Timestamp;
use crate::util::work_counter;
use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The queue group of the servers that answer direct gets.
const DIRECT_QUEUE: &str = "_sys_";

/// The maximum number of subjects that are subscribed or unsubscribed in one turn.
const MAX_SUBSCRIBED_PER_TURN: usize = 100;
/// The cost of a subscription, in subject comparisons.
const STEPS_OF_A_SUBSCRIPTION: usize = 20;

/// Where the batches of a stream in files wait: one store each, in a directory of its own.
struct FileStaging {
    disk: SharedDisk,
    dir: PathBuf,
    encryption: Option<EncryptionConfig>,
    secrets: crate::shard::Secrets,
    now: Timestamp,
}

impl StagingArea for FileStaging {
    fn open(&mut self, hash: &str) -> StoreResult<Box<dyn Store>> {
        let (encryption, random) = (self.encryption.clone(), (self.secrets)());
        open_stage(&self.disk, &self.dir, encryption, random, hash, self.now)
    }
}

/// Opens the store of one batch.
pub(crate) fn open_stage(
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
    let created = crate::util::time::DateTime::ZERO;
    let mut options = FileStoreOptions::new(disk.clone(), dir.join(hash), created, random);
    options.block_size = MAX_BLOCK_SIZE;
    options.encryption = encryption;
    options.is_temporary = true;
    let store = FileStore::open(options, config, now).map_err(|error| error.0)?;
    Ok(Box::new(store))
}

/// The subjects that a stream must still subscribe to or unsubscribe from.
#[derive(Default)]
pub(crate) struct SubjectChanges {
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

impl Shard {
    /// Adds a stream with its open store and, if they were read with it, its recent message ids. Subscribes for it.
    pub(crate) fn add_stream(
        &mut self,
        account: &str,
        config: StreamConfig,
        created: Timestamp,
        store: (Box<dyn Store>, Option<Box<RecentIds>>),
        now: Timestamp,
        out: &mut dyn Host,
    ) -> StreamId {
        self.add_replica(account, config, created, store, false, now, out)
    }

    /// The same for a stream that may be a replica. A replica subscribes once it leads.
    #[expect(clippy::too_many_arguments)] // All of them are what a stream is made of.
    pub(crate) fn add_replica(
        &mut self,
        account: &str,
        config: StreamConfig,
        created: Timestamp,
        (store, ids): (Box<dyn Store>, Option<Box<RecentIds>>),
        is_replica: bool,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> StreamId {
        let id = self.next_id(StreamId::new);
        let staging: Box<dyn StagingArea> = match config.storage {
            StorageType::Memory => Box::new(MemoryStaging),
            StorageType::File => Box::new(FileStaging {
                disk: self.disk.clone(),
                dir: paths::batches(&paths::stream(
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
        let overhead = self.accounts.get(account).map(|state| state.counters.overhead.clone());
        let context = StreamContext {
            account: account.to_owned(),
            domain: self.settings.domain.clone(),
            max_payload: self.settings.max_payload,
            max_pending: self.settings.max_pending,
            batches: self.settings.batches,
            batch_count: self.catalog.batch_count.clone(),
            resources: Arc::new(StreamResources { server: self.usage.clone(), account: usage }),
            overhead: overhead.unwrap_or_default(),
            staging,
            api_reply_v2: self.settings.api_reply_v2,
            is_encrypted: self.settings.keys.is_some(),
            seed: self.random.next(),
        };
        self.catalog.assignments().start(account, &config, GlobalStreamId::new(self.shard, id));
        let name = config.name.clone();
        let mut stream = Stream::new(config, created, store, context);
        stream.set_recent_ids(ids);
        if is_replica {
            stream.replicate(self.queue_limits(), now);
        }
        let entry = StreamEntry {
            account: account.to_owned(),
            name: name.clone(),
            stream,
            consumers: ById::default(),
            consumer_ids: BTreeMap::new(),
            takes_acks: false,
            consumer_directory: None,
            direct_consumers: Default::default(),
            filters: FilterIndex::new(),
            last_needed_by: ConsumerId::default(),
            refiltered: BTreeSet::new(),
            subjects: Arc::default(),
            sync: Default::default(),
            burst: Burst::default(),
            awaits_maintenance: false,
            is_maintenance_overdue: false,

            is_new: false,
            responses: Default::default(),
            held: 0,
            parked: Vec::new(),
            sources: BTreeSet::new(),
            direct: Vec::new(),
            store_queue: None,
            subject_changes: None,
            is_cut_short: false,
            event: None,
            uncounted: BTreeSet::new(),
            cluster: None,
            closing: Closing::default(),
            trace: None,
            saving: Default::default(),
            remote_consumers: Vec::new(),
            failed_update: None,
            unaware: Vec::new(),
            unstarted: Default::default(),
            changed: None,
            readers: ReaderQueue::default(),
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
    pub(crate) fn update_subscriptions(&mut self, id: StreamId, out: &mut dyn Host) {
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
            if let Some(entry) = self.streams.get_mut(&id) {
                self.backlog.open(&mut entry.store_queue);
            }
            self.ready.push(Runnable::Stream(id));
        }
    }

    /// Applies a bounded number of subscription changes. Returns whether all are done.
    pub(crate) fn change_subjects(&mut self, id: StreamId, out: &mut dyn Host) -> bool {
        let Some(entry) = self.streams.get_mut(&id) else { return true };
        let Some(changes) = &mut entry.subject_changes else { return true };
        let (owner, target) = (&entry.account, Target::Publish(id));
        let key = GlobalStreamId::new(self.shard, id);
        for _ in 0..MAX_SUBSCRIBED_PER_TURN {
            work_counter::count(STEPS_OF_A_SUBSCRIPTION);
            if let Some(subject) = changes.dropped.pop_front() {
                out.unsubscribe(owner, &subject, target);
                self.catalog.assignments().forget_subjects(owner, key, &[subject]);
            } else if let Some(subject) = changes.added.pop_front() {
                out.subscribe(owner, id.client(), &subject, None, target);
                self.catalog.assignments().index_subject(owner, key, &subject);
            } else {
                self.catalog.assignments().mark_indexed(owner, &entry.name, &entry.subjects);
                entry.subject_changes = None;
                if !entry.responses.is_empty() {
                    // These replies waited for the subscriptions.
                    self.mark_dirty(id);
                }
                return true;
            }
        }
        false
    }

    /// Subscribes to direct gets as the configuration says. A replica answers them only while it is current.
    pub(crate) fn update_direct_subscriptions(&mut self, id: StreamId, out: &mut dyn Host) {
        let Some(entry) = self.streams.get_mut(&id) else { return };
        let config = entry.stream.config();
        let is_current = entry.stream.replica_status().is_current;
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
                out.subscribe(&entry.account, id.client(), subject, queue, *target);
            }
        }
        entry.direct = direct;
    }

    /// Lets a mirror that has caught up answer direct gets for its origin too.
    pub(crate) fn serve_origin_gets(&mut self, id: StreamId, out: &mut dyn Host) {
        let Some(entry) = self.streams.get_mut(&id) else { return };
        let config = entry.stream.config();
        let Some(mirror) = config.mirror.as_ref().filter(|m| m.external.is_none()) else { return };
        if !config.mirror_direct {
            return;
        }
        for (subject, target) in direct_subjects(&mirror.name, id) {
            if !entry.direct.iter().any(|(present, _)| *present == subject) {
                let queue = Some(DIRECT_QUEUE);
                out.subscribe(&entry.account, id.client(), &subject, queue, target);
                entry.direct.push((subject, target));
            }
        }
    }

    /// Validates the update of a stream, and records it in the catalog. Returns the stream and its new configuration.
    pub(crate) fn plan_update(
        &self,
        account: &str,
        name: &str,
        requested: &StreamConfig,
        pedantic: bool,
    ) -> Result<(StreamId, StreamConfig), ApiError> {
        let planner = self.catalog.planner(account);
        let found = self.stream_id(account, name).filter(|_| name == requested.name);
        let Some((id, old)) = found.and_then(|id| Some((id, self.stream(id)?.config()))) else {
            let assignments = self.catalog.assignments();
            planner.validate_update(Scope::Server(&assignments), name, requested, pedantic)?;
            self.check_online(account, &requested.name)?;
            return Err(ErrorKind::StreamNotFound.into());
        };
        Ok((id, planner.assign_update(old, self.consumer_configs(id), requested, pedantic)?))
    }

    /// Applies a configuration that the stream's store already has.
    pub(crate) fn adopt_config(
        &mut self,
        id: StreamId,
        config: StreamConfig,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let Some(entry) = self.streams.get(&id) else { return };
        let (account, old) = (entry.account.clone(), entry.stream.config().clone());
        self.catalog.assignments().assign(&account, &config);
        let changes_tier = old.num_replicas != config.num_replicas;
        let changes_retention = old.retention != config.retention;
        let becomes_interest = changes_retention && config.retention == RetentionPolicy::Interest;
        if let Some(entry) = self.streams.get_mut(&id) {
            entry.stream.adopt_config(config, now);
        }
        self.update_subscriptions(id, out);
        if changes_retention {
            self.adopt_retention(id);
            self.pump_stream(id, now, out);
        }
        if becomes_interest {
            self.release_from(id, StreamSequence::ZERO, now, out);
        }
        self.pump_stream(id, now, out);
        if changes_tier {
            self.count_usage(&account);
        }
    }

    /// Removes the subjects of a deleted stream from the index, in steps.
    pub(crate) fn forget_subjects(
        &mut self,
        id: StreamId,
        entry: &StreamEntry,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let (account, subjects) = (entry.account.clone(), entry.subjects.clone());
        let mut left = subjects.len();
        let step = move |shard: &mut Shard, _, _: &mut dyn Host| {
            let end = left;
            left = left.saturating_sub(MAX_SUBSCRIBED_PER_TURN);
            let gone = subjects.get(left..end).unwrap_or_default();
            work_counter::count(gone.len());
            shard.catalog.assignments().forget_subjects(
                &account,
                GlobalStreamId::new(shard.shard, id),
                gone,
            );
            if left == 0 { Progress::Done(()) } else { Progress::More }
        };
        self.in_steps(step, |_, (), _, _| {}, now, out);
    }

    /// Handles a message on one of a stream's subjects.
    pub(crate) fn publish(
        &mut self,
        id: StreamId,
        message: Incoming,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let Some(message) = self.unless_prefetching(id, Target::Publish(id), message) else {
            return;
        };
        let Some(entry) = self.streams.get_mut(&id) else { return };
        if entry.takes(&message, &self.settings, self.requests.arrival(now)) {
            entry.stream.start_publish(inbound(message, Origin::Client), now);
            if let Some(job) = entry.stream.awaited() {
                return self.spawn_commit(id, job);
            }
            self.mark_dirty(id);
        }
        self.pump_stream(id, now, out);
    }

    /// A message or a reply for a mirror or source.
    pub(crate) fn source_message(
        &mut self,
        id: StreamId,
        source: SubscriptionId,
        message: Incoming,
        now: Timestamp,
        out: &mut dyn Host,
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
pub(crate) fn inbound(message: Incoming, from: Origin) -> Inbound {
    let Incoming { subject, reply, header, payload } = message;
    Inbound { subject, reply, header, payload, from }
}

/// The subjects for direct gets from a stream of that name.
fn direct_subjects(name: &str, id: StreamId) -> Vec<(String, Target)> {
    vec![
        (format!("$JS.API.DIRECT.GET.{name}"), Target::DirectGet(id)),
        (format!("$JS.API.DIRECT.GET.{name}.>"), Target::DirectGetLast(id)),
    ]
}
