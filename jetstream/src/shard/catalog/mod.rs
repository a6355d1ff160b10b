//! The catalog: the state and decisions that all shards of one server share.
//!
//! The catalog has the accounts and their limits (`accounts`), and the configuration of every
//! stream ([`Assignments`]). Its `planner` checks a request to create, update or restore a stream
//! against all of these, and records the assignment before it releases the lock. If two requests
//! conflict, exactly one of them therefore succeeds.
//!
//! The catalog has no thread of its own. It runs on the thread of the stream's shard, which then
//! applies the assignment immediately.
//!
//! Publishes, acknowledgements, pulls, direct gets and requests about consumers never take this
//! lock.
//!
//! Invariants: a stream is assigned from before its files are created until its subscriptions have
//! ended. A thread that holds the lock of the assignments never waits for the disk, and takes no
//! other lock except the lock of the accounts.

mod accounts;
pub(super) mod get_names;
mod planner;
pub(super) mod policies;
pub(crate) mod validate;

pub(super) use planner::{ExistingStream, Scope, check_replicas};

use super::accounts::usage::{Bytes, ServerUsage};
use crate::shard::{GlobalStreamId, Settings};
use jetstream_api::config::{StorageType, StreamConfig};
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::failure::Counters;
use jetstream_api::overlaps::have_collision;
use jetstream_api::policy::Policies;
use jetstream_api::working_memory::WorkingMemory;
use jetstream_stream::context::{BatchCount, ProposedBytes};
use jetstream_util::work_counter;
use parking_lot::{Mutex, MutexGuard, RwLock};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicI64, AtomicU64, AtomicUsize};
use std::sync::{Arc, Weak};
use sublist::gsl::GenericSublist;

/// The maximum number of subjects of other streams that an overlap check visits one by one before
/// the check switches to comparing the complete lists of subjects.
const MAX_EXAMINED: usize = 200_000;

/// The state that all shards of a server share.
pub(crate) struct Catalog {
    pub usage: Arc<ServerUsage>,
    pub batch_count: Arc<BatchCount>,
    pub get_names: get_names::GetNames,
    /// The longest duplicate window of a stream in nanoseconds; 0 for any.
    max_duplicate_window: i64,
    has_remote_storage: bool,
    policies: Arc<RwLock<Policies>>,
    accounts: Mutex<BTreeMap<String, accounts::KnownAccount>>,
    assignments: Mutex<Assignments>,
    /// An entry lives as long as some shard has the account.
    counters: Mutex<BTreeMap<String, Weak<AccountCounters>>>,
    directories: Mutex<()>,
    /// The account of each [`DirectoryHold`].
    held_directories: Mutex<Vec<String>>,
    /// Accounts whose stored streams are being opened, each with the shard that they are for.
    opening: Mutex<BTreeSet<(String, usize)>>,
    /// How often [`Catalog::assignments`] was called.
    #[cfg(test)]
    pub times_locked: AtomicUsize,
}

/// One account's counters, shared by all shards.
#[derive(Debug, Default)]
pub(crate) struct AccountCounters {
    /// API responses.
    pub api_total: AtomicU64,
    /// API responses that were errors.
    pub api_errors: AtomicU64,
    /// The recent API errors that may indicate a problem.
    pub failures: Mutex<Counters>,
    /// Snapshots in progress.
    pub snapshots: AtomicUsize,
    /// Bytes of removed messages that these snapshots keep.
    pub kept_bytes: AtomicI64,
    /// Proposals that count towards the storage limits.
    pub proposed: Arc<ProposedBytes>,
    /// The account's memory besides its stored messages.
    pub memory: Arc<WorkingMemory>,
    /// An entry lives as long as some shard has the tier.
    tiers: Mutex<BTreeMap<String, Weak<Bytes>>>,
}

/// The streams of all shards, by account.
pub(crate) struct Assignments {
    usage: Arc<ServerUsage>,
    accounts: BTreeMap<String, AccountStreams>,
}

#[derive(Default)]
struct AccountStreams {
    by_name: BTreeMap<String, Assignment>,
    /// The subjects that streams are subscribed to, with the keys of the streams. Shards add and
    /// remove the subjects in bounded batches, so the index may still contain subjects of a deleted
    /// stream.
    subjects: GenericSublist<GlobalStreamId>,
    /// The keys of the streams that run.
    running: BTreeSet<GlobalStreamId>,
    /// Streams whose configurations have subjects that `subjects` may lack.
    unindexed: BTreeSet<String>,
}

struct Assignment {
    config: StreamConfig,
    /// The stream's key in the subject index, once it runs.
    key: Option<GlobalStreamId>,
    /// The stream is offline, and reserves no bytes on the server.
    is_offline: bool,
}

/// Returns the shared value with this name, or a new value if nobody holds one.
fn shared<T>(all: &Mutex<BTreeMap<String, Weak<T>>>, name: &str, new: impl Fn() -> T) -> Arc<T> {
    let mut all = all.lock();
    all.get(name).and_then(Weak::upgrade).unwrap_or_else(|| {
        let made = Arc::new(new());
        all.insert(name.to_owned(), Arc::downgrade(&made));
        made
    })
}

impl Catalog {
    pub(crate) fn new(settings: &Settings, shards: usize) -> Catalog {
        let usage = Arc::new(ServerUsage::new(settings.max_memory, settings.max_store, shards));
        usage.set_max_consumers(settings.default_max_consumers);
        Catalog {
            assignments: Mutex::new(Assignments {
                usage: usage.clone(),
                accounts: BTreeMap::new(),
            }),
            usage,
            max_duplicate_window: settings.max_duplicate_window,
            has_remote_storage: settings.remote.is_some(),
            policies: settings.policies.clone(),
            accounts: Mutex::default(),
            batch_count: Arc::default(),
            get_names: get_names::GetNames::default(),
            counters: Mutex::default(),
            directories: Mutex::default(),
            held_directories: Mutex::default(),
            opening: Mutex::default(),
            #[cfg(test)]
            times_locked: AtomicUsize::new(0),
        }
    }

    /// Returns the policies in force.
    fn policies(&self) -> Policies {
        self.policies.read().clone()
    }

    /// Locks the assignments.
    pub(crate) fn assignments(&self) -> MutexGuard<'_, Assignments> {
        #[cfg(test)]
        self.times_locked.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        self.assignments.lock()
    }

    /// Whether a stream is assigned; for checks of invariants.
    pub(crate) fn is_assigned(&self, account: &str, name: &str) -> bool {
        self.assignments.lock().config(account, name).is_some()
    }

    /// The counters of an account. New counters use the meter `memory`.
    pub(crate) fn counters(
        &self,
        account: &str,
        memory: &Arc<WorkingMemory>,
    ) -> Arc<AccountCounters> {
        let new = || AccountCounters { memory: memory.clone(), ..AccountCounters::default() };
        shared(&self.counters, account, new)
    }

    /// Runs `remove`, which removes the directories of an account, unless the account has a stream
    /// in files.
    ///
    /// A stream that is assigned during the removal waits for the removal to end before it creates
    /// its files ([`Catalog::await_directory_removal`]).
    pub(crate) fn remove_unused_directories<T>(
        &self,
        account: &str,
        remove: impl FnOnce() -> T,
    ) -> Option<T> {
        // Check the assignments last. An opening or a hold ends only after its streams are assigned,
        // so in this order no stream can be missed by all checks.
        let is_used = || {
            self.is_opening(account)
                || self.held_directories.lock().iter().any(|name| name == account)
                || self
                    .assignments()
                    .configs(account)
                    .any(|found| found.storage == StorageType::File)
        };
        // Most calls end here, without waiting for another account's removal.
        if is_used() {
            return None;
        }
        let _removing = self.directories.lock();
        if is_used() { None } else { Some(remove()) }
    }

    /// Keeps an account's directories from being removed, for a stream that moves into them before
    /// the stream is assigned. The move must follow [`Catalog::await_directory_removal`].
    pub(crate) fn hold_directories(self: &Arc<Self>, account: &str) -> DirectoryHold {
        self.held_directories.lock().push(account.to_owned());
        DirectoryHold { catalog: self.clone(), account: account.to_owned() }
    }

    /// Records that an account's streams are being opened for a shard. Returns `false` if they are
    /// already being opened.
    pub(crate) fn begin_opening(&self, account: &str, shard: usize) -> bool {
        self.opening.lock().insert((account.to_owned(), shard))
    }

    /// Records that the streams that were opened for a shard have been assigned or closed again.
    pub(crate) fn end_opening(&self, account: &str, shard: usize) {
        self.opening.lock().remove(&(account.to_owned(), shard));
    }

    /// Whether an account's streams are being opened for any shard.
    pub(crate) fn is_opening(&self, account: &str) -> bool {
        self.opening.lock().iter().any(|(name, _)| name == account)
    }

    /// Waits for a removal of directories that another shard began before the caller's stream was
    /// assigned.
    pub(crate) fn await_directory_removal(&self) {
        drop(self.directories.lock());
    }
}

/// Keeps an account's directories until it is dropped; see [`Catalog::hold_directories`].
pub(crate) struct DirectoryHold {
    catalog: Arc<Catalog>,
    account: String,
}

impl Drop for DirectoryHold {
    fn drop(&mut self) {
        let mut held = self.catalog.held_directories.lock();
        let position = held.iter().position(|name| *name == self.account);
        held.swap_remove(position.expect("only the hold removes its entry"));
    }
}

impl AccountCounters {
    /// Returns the byte counter of a tier, for a server with `shards` shards.
    pub(crate) fn tier(&self, name: &str, shards: usize) -> Arc<Bytes> {
        shared(&self.tiers, name, || Bytes::for_shards(shards))
    }
}

impl Assignment {
    /// Adds the stream's reservation to the server's total, or with a negative `sign` subtracts it.
    fn reserve(&self, usage: &ServerUsage, sign: i64) {
        let bytes = jetstream_api::remote::reserved_bytes(&self.config);
        if bytes > 0 && !self.is_offline {
            usage.reserved.add(self.config.storage, bytes.saturating_mul(sign));
        }
    }
}

impl Assignments {
    /// The configuration of a stream.
    pub(super) fn config(&self, account: &str, name: &str) -> Option<&StreamConfig> {
        Some(&self.accounts.get(account)?.by_name.get(name)?.config)
    }

    /// The configurations of an account's streams, offline ones included.
    pub(super) fn configs<'a>(
        &'a self,
        account: &str,
    ) -> impl Iterator<Item = &'a StreamConfig> + use<'a> {
        let streams = self.accounts.get(account).into_iter();
        streams.flat_map(|streams| streams.by_name.values()).map(|found| &found.config)
    }

    /// Records a new stream or a new configuration, and reserves its bytes.
    pub(super) fn assign(&mut self, account: &str, config: &StreamConfig) {
        self.insert(account, config, false);
    }

    /// Records an offline stream.
    pub(super) fn assign_offline(&mut self, account: &str, config: &StreamConfig) {
        self.insert(account, config, true);
    }

    fn insert(&mut self, account: &str, config: &StreamConfig, is_offline: bool) {
        let streams = self.accounts.entry(account.to_owned()).or_default();
        let before = streams.by_name.get(&config.name);
        if before.is_none_or(|before| before.config.subjects != config.subjects) {
            streams.unindexed.insert(config.name.clone());
        }
        let key = before.and_then(|before| before.key);
        let assignment = Assignment { config: config.clone(), key, is_offline };
        // Add the new reservation before releasing the old one, so that the total never looks too
        // small.
        assignment.reserve(&self.usage, 1);
        if let Some(before) = streams.by_name.insert(config.name.clone(), assignment) {
            before.reserve(&self.usage, -1);
        }
    }

    /// Records that a shard runs the stream and indexes its subjects under `key`.
    pub(super) fn start(&mut self, account: &str, config: &StreamConfig, key: GlobalStreamId) {
        self.assign(account, config);
        let Some(streams) = self.accounts.get_mut(account) else { return };
        if let Some(assignment) = streams.by_name.get_mut(&config.name) {
            assignment.key = Some(key);
            streams.running.insert(key);
        }
    }

    /// Frees the name, subjects and reservation of a stream.
    pub(super) fn unassign(&mut self, account: &str, name: &str) {
        let Some(streams) = self.accounts.get_mut(account) else { return };
        let Some(assignment) = streams.by_name.remove(name) else { return };
        assignment.reserve(&self.usage, -1);
        streams.unindexed.remove(name);
        if let Some(key) = assignment.key {
            streams.running.remove(&key);
        }
        if streams.by_name.is_empty() && streams.subjects.count() == 0 {
            self.accounts.remove(account);
        }
    }

    /// Indexes a subject that a stream has subscribed to.
    pub(super) fn index_subject(&mut self, account: &str, key: GlobalStreamId, subject: &str) {
        if let Some(streams) = self.accounts.get_mut(account) {
            // Streams subscribe only to subjects that the index accepts.
            let _ = streams.subjects.insert(subject.as_bytes(), key);
        }
    }

    /// Removes subjects from the index that a stream has unsubscribed from.
    pub(super) fn forget_subjects(
        &mut self,
        account: &str,
        key: GlobalStreamId,
        subjects: &[String],
    ) {
        let Some(streams) = self.accounts.get_mut(account) else { return };
        for subject in subjects {
            // A subject that was not indexed needs no removal.
            let _ = streams.subjects.remove(subject.as_bytes(), &key);
        }
        if streams.by_name.is_empty() && streams.subjects.count() == 0 {
            self.accounts.remove(account);
        }
    }

    /// Records that the index has all of a stream's `subjects`.
    pub(super) fn mark_indexed(&mut self, account: &str, name: &str, subjects: &[String]) {
        if let Some(streams) = self.accounts.get_mut(account)
            && streams.by_name.get(name).is_some_and(|found| *found.config.subjects == *subjects)
        {
            streams.unindexed.remove(name);
        }
    }

    /// Checks that the subjects overlap with no other stream of the account.
    fn check_overlap(&self, account: &str, config: &StreamConfig) -> Result<(), ApiError> {
        let Some(streams) = self.accounts.get(account) else { return Ok(()) };
        let own = streams.by_name.get(&config.name).and_then(|found| found.key);
        let is_ignored = |key: &GlobalStreamId| own == Some(*key) || !streams.running.contains(key);
        let mut left = MAX_EXAMINED;
        let is_free = |subject: &String| {
            streams.subjects.overlapping_within(subject.as_bytes(), &mut left, is_ignored)
        };
        let found = config.subjects.iter().map(is_free).find(|free| *free != Some(true));
        work_counter::count(MAX_EXAMINED - left);

        match found {
            Some(Some(_)) => Err(ErrorKind::StreamSubjectOverlap.into()),
            // There are too many subjects to visit one by one, so compare the complete lists.
            Some(None) => check_overlap_with(config, self.configs(account)),
            None => {
                let unindexed = streams.unindexed.iter();
                check_overlap_with(config, unindexed.filter_map(|name| self.config(account, name)))
            }
        }
    }
}

/// Checks that the subjects of `config` overlap with no stream of another name in `streams`.
fn check_overlap_with<'a>(
    config: &'a StreamConfig,
    streams: impl Iterator<Item = &'a StreamConfig>,
) -> Result<(), ApiError> {
    let others = streams.filter(|other| other.name != config.name);
    let others = others.flat_map(|other| other.subjects.iter().map(String::as_bytes));
    let overlaps = have_collision(config.subjects.iter().map(String::as_bytes), others)
        .map_err(|error| ErrorKind::StreamInvalidConfig.with(error))?;
    if overlaps { Err(ErrorKind::StreamSubjectOverlap.into()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::sharding::{Server, incoming, names, stream};
    use crate::shard::tests::*;
    use serde_json::json;

    #[test]
    fn subject_overlap_is_detected_across_shards() {
        let (mut server, [a, b, c]) = (Server::new(), names());
        assert_eq!(server.create(&a, r#","subjects":["x.*"]"#), 0);
        assert_eq!(server.create(&b, r#","subjects":["x.y"]"#), 10065);
        assert_eq!(server.create(&b, r#","subjects":["b"]"#), 0);
        assert_eq!(server.update(&b, r#","subjects":["b","x.y"]"#), 10065);
        assert_eq!(server.update(&a, r#","subjects":["a"]"#), 0);
        assert_eq!(server.update(&b, r#","subjects":["b","x.y"]"#), 0);
        assert_eq!(server.create(&c, r#","subjects":["x.>"]"#), 10065);
        server.delete(&b);
        assert_eq!(server.create(&c, r#","subjects":["x.>"]"#), 0);
        assert_eq!(server.publish("x.y", "")["stream"], c);
    }

    /// A stream subscribes to a hundred subjects in each turn. Regression test: another stream
    /// could take the remaining subjects in the meantime.
    #[test]
    fn subjects_are_reserved_before_their_stream_has_subscribed() {
        let (mut server, [a, b, _]) = (Server::new(), names());
        let subjects: Vec<String> = (0..500).map(|n| format!("s.{n}")).collect();
        let many = stream(&a, &format!(r#","subjects":{}"#, json!(subjects)));
        let first = server.send(&format!("STREAM.CREATE.{a}"), &many);
        let second =
            server.send(&format!("STREAM.CREATE.{b}"), &stream(&b, r#","subjects":["s.499"]"#));
        assert_eq!((code(&server.respond(&first)), code(&server.respond(&second))), (0, 10065));
    }

    /// Each shard runs on its own thread. The assertions hold for every interleaving.
    #[test]
    #[ignore = "long"]
    fn concurrent_creations_never_give_a_subject_to_two_streams() {
        use std::sync::atomic::{AtomicUsize, Ordering};
        let mut server = Server::new();
        let (now, owners, created) = (server.now, AtomicUsize::new(0), AtomicUsize::new(0));
        let race = |engine: &mut Shard, world: &mut World, name: &str| {
            let mut request = |call: &str, body: &str| {
                let message = incoming(&format!("$JS.API.STREAM.{call}.{name}"), "reply", body);
                engine.received(Target::Api, "$G", message, &NoRequester, now, world);
                engine.commit(now, world);
                let (.., response) = world.sent.pop().expect("an answer");
                code(&serde_json::from_slice(&response).expect("JSON"))
            };
            for _ in 0..100 {
                // This also exercises the race in which the deletion of one stream removes the
                // account's directory while another stream is being created in that directory.
                match request("CREATE", &stream(name, r#","subjects":["x"],"max_bytes":1000"#)) {
                    0 => created.fetch_add(1, Ordering::SeqCst),
                    10065 => continue,
                    other => panic!("error {other}"),
                };
                assert_eq!(owners.fetch_add(1, Ordering::SeqCst), 0);
                assert_eq!(request("INFO", ""), 0);
                owners.fetch_sub(1, Ordering::SeqCst);
                assert_eq!(request("DELETE", ""), 0);
            }
        };
        std::thread::scope(|scope| {
            for ((engine, world), name) in server.shards.iter_mut().zip(names()) {
                scope.spawn(move || race(engine, world, &name));
            }
        });
        assert!(created.into_inner() > 0);
        assert_eq!(server.reserved(), 0);
        assert_eq!(server.create("last", r#","subjects":["x"]"#), 0);
    }

    #[test]
    fn publishes_pulls_acknowledgements_and_direct_gets_never_lock_the_catalog() {
        let mut server =
            Server::limited(AccountLimits { max_storage: 1 << 20, ..AccountLimits::UNLIMITED });
        for (shard, name) in names().into_iter().enumerate() {
            assert_eq!(server.create(&name, r#","allow_direct":true,"retention":"workqueue""#), 0);
            let config = json!({"stream_name": name, "config": {"durable_name": "c", "ack_policy": "explicit"}});
            assert_eq!(
                code(&server.api(&format!("CONSUMER.CREATE.{name}.c"), &config.to_string())),
                0
            );
            let catalog = server.shards[shard].0.catalog.clone();
            let times_locked = || catalog.times_locked.load(std::sync::atomic::Ordering::Relaxed);
            let before = times_locked();
            assert_eq!(server.publish(&name, "7")["seq"], 1);
            assert_eq!(server.api(&format!("DIRECT.GET.{name}"), r#"{"seq":1}"#), 7);
            server.shards[shard].1.listeners.push("_INBOX.*".to_owned());
            assert_eq!(server.api(&format!("CONSUMER.MSG.NEXT.{name}.c"), "1"), 7);
            let mut sent = server.shards[shard].1.sent.iter();
            let ack = sent
                .find(|(_, reply, ..)| reply.starts_with("$JS.ACK."))
                .expect("delivered")
                .1
                .clone();
            server.send_in("$G", &ack, "+ACK");
            server.settle();
            assert_eq!(server.shards[shard].0.totals().bytes, 0, "the work queue is empty");
            assert_eq!(times_locked(), before);
        }
    }
}
