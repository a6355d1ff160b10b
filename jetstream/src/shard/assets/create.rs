//! Creating streams.
//!
//! Creating a file waits for the file system's journal, which is slow while other streams sync. A
//! job therefore creates the files of a new stream. Meanwhile the catalog reserves the stream's
//! name and subjects, and requests about the stream wait. For a cluster, see
//! [`Shard::host_stream`].

use crate::shard::DirectoryError;
use crate::shard::accounts::usage::StreamResources;
use crate::shard::api::info::InfoOptions;
use crate::shard::api::request::{ApiResult, HandlerResult, PendingRequest, Request};
use crate::shard::assets::offline::OfflineStream;
use crate::shard::assets::staging::FileStaging;
use crate::shard::catalog::ExistingStream;
use crate::shard::catalog::validate::PlannedStream;
use crate::shard::commit::pending_replies::SyncTarget;
use crate::shard::ids::GlobalStreamId;
use crate::shard::recovery::paths;
use crate::shard::scheduler::job::JobClass;
use crate::shard::scheduler::store_queue::{Input, Phase};
use crate::shard::{Host, Level, Shard, ShardContext, StreamEntry, StreamId, StreamKey, Target};
use jetstream_api::config::{StorageType, StreamConfig};
use jetstream_api::error::ErrorKind;
use jetstream_store::Store;
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_store::file::disk_error;
use jetstream_stream::context::{MemoryStaging, StagingArea};
use jetstream_stream::{Action, RecentIds, Stream, StreamContext};
use jetstream_util::meter::Charge;
use jetstream_util::time::{Now, Timestamp};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

type NewStore = StoreResult<Box<dyn Store>>;

/// The streams of a standalone server whose files are being created by a job.
///
/// Invariant: the catalog has each of these streams, and requests that name such a stream wait in
/// the backlog.
#[derive(Default)]
pub(crate) struct Creations(BTreeMap<StreamKey, Creation>);

impl Creations {
    pub(crate) fn contains(&self, name: &StreamKey) -> bool {
        self.0.contains_key(name)
    }

    /// The names of an account's streams.
    pub(crate) fn of_account<'a>(&'a self, account: &'a str) -> impl Iterator<Item = &'a String> {
        let later = self.0.range(StreamKey::new(account, "")..);
        later.map_while(move |(key, _)| (key.account == account).then_some(&key.name))
    }
}

/// The properties of a new stream, besides its store.
pub(crate) struct NewStream<'a> {
    pub account: &'a str,
    pub config: StreamConfig,
    pub created: Timestamp,
    /// A replica subscribes once it leads.
    pub is_replica: bool,
}

/// A stream whose files are being created.
struct Creation {
    config: StreamConfig,
    created: Timestamp,
    /// The request to answer. `None` if the server itself is recreating a mirror, which then copies
    /// its origin from the start.
    requester: Option<PendingRequest>,
    store: Arc<PendingStore>,
    /// The offline stream, which has lost its metadata, whose files the new stream takes over.
    replaced: Option<OfflineStream>,
    _charge: Charge,
}

/// A store that is created by the first thread that needs it, and then taken once.
type PendingStore =
    LazyLock<Mutex<Option<NewStore>>, Box<dyn FnOnce() -> Mutex<Option<NewStore>> + Send>>;

impl Shard {
    /// Creates a stream, or finds an identical existing one.
    pub(crate) fn create_stream(
        &mut self,
        request: &Request<'_>,
        requested: &StreamConfig,
        pedantic: bool,
        now: Now,
        out: &mut dyn Host,
    ) -> HandlerResult {
        let account = request.account;
        let name = StreamKey::new(account, &requested.name);
        if self.creations.contains(&name) {
            // Wait for the creation of the same name that is in progress. Most requests are held
            // back earlier, but a request with a long body gets here directly from the job that
            // decoded the body.
            let input =
                Input::message(Target::Api, account, request.message.clone(), request.requester);
            self.backlog.push_by_name(name, self.backlog.admit(input));
            return Ok(None);
        }

        let replaced = self.offline.take_for_creation(account, requested, &self.catalog);
        let running = self.hosted(account, &requested.name);
        let existing = match running.and_then(|id| self.stream(id)) {
            Some(stream) => ExistingStream::Running(stream.config()),
            None if self.is_taken(account, &requested.name) => ExistingStream::Unavailable,
            None => ExistingStream::Nothing,
        };
        let planned = self.catalog.planner(account).assign_new(existing, requested, pedantic);
        let config = match planned {
            Ok(PlannedStream::New(config)) => config,
            Ok(PlannedStream::There(_)) => {
                return self.creation_response(request, running, now, out);
            }
            Err(error) => {
                if let Some(replaced) = replaced {
                    self.offline.insert(account, replaced, &self.catalog);
                }
                return Err(error);
            }
        };

        match self.begin_creation(account, config, Some(request), replaced, now, out)? {
            Some(id) => self.creation_response(request, Some(id), now, out),
            None => Ok(None),
        }
    }

    /// Deletes a mirror of a single server with its consumers, and creates the mirror again.
    pub(crate) fn start_over(&mut self, id: StreamId, now: Now, out: &mut dyn Host) {
        let Some(entry) = self.streams.get(id) else { return };
        if !entry.stream.config().starts_over() || entry.queue.phase() == Phase::Ending {
            return;
        }
        let (account, config) = (entry.account.clone(), entry.stream.config().clone());
        let label = entry.label();
        let text =
            format!("JetStream mirror {label} starts over, without its messages and consumers");
        out.log(Level::Warn, &text);

        let create = move |shard: &mut Shard, deleted: ApiResult<_>, now, out: &mut dyn Host| {
            let created = deleted.and_then(|_| {
                shard.catalog.assignments().assign(&account, &config);
                shard.begin_creation(&account, config, None, None, now, out)
            });
            if let Err(error) = created {
                out.log(
                    Level::Error,
                    &format!("JetStream mirror {label} cannot start over: {error}"),
                );
            }
        };
        self.delete_stream(id, create, now, out);
    }

    /// Creates a stream that the catalog has recorded. Returns the id of a stream in memory. For a
    /// stream in files, [`Shard::end_creation`] follows, and answers the `request`.
    fn begin_creation(
        &mut self,
        account: &str,
        config: StreamConfig,
        request: Option<&Request<'_>>,
        replaced: Option<OfflineStream>,
        now: Now,
        out: &mut dyn Host,
    ) -> ApiResult<Option<StreamId>> {
        let name = StreamKey::new(account, &config.name);
        let new = NewStream { account, config, created: now.wall, is_replica: false };
        let create = self.store_creator(&new, now);
        if new.config.storage == StorageType::Memory {
            return self.add_new_stream(new, create(), now, out).map(Some);
        }

        let store = Arc::new(PendingStore::new(Box::new(|| Mutex::new(Some(create())))));
        let requester = request.map(PendingRequest::new);
        let _charge = self.backlog.charge(requester.as_ref().map_or(0, PendingRequest::bytes));
        let creation = Creation {
            config: new.config,
            created: now.wall,
            requester,
            store: store.clone(),
            replaced,
            _charge,
        };
        self.creations.0.insert(name.clone(), creation);
        self.backlog.block_name(name.clone(), Default::default());

        let create = move || _ = LazyLock::force(&store);
        self.jobs.spawn(JobClass::Short, account, create, |shard, (), now, out| {
            shard.end_creation(name, now, out)
        });
        Ok(None)
    }

    /// Adds a stream whose files a job is creating, and answers the request. Waits for the files if
    /// the job has not finished.
    pub(crate) fn end_creation(&mut self, name: StreamKey, now: Now, out: &mut dyn Host) {
        let Some(Creation { config, created, requester, store, replaced, .. }) =
            self.creations.0.remove(&name)
        else {
            return;
        };
        let store = store.lock().take();
        let store = store.unwrap_or(Err(StoreError::Closed));
        let new = NewStream { account: &name.account, config, created, is_replica: false };
        let added = self.add_new_stream(new, store, now, out);
        if let Some(replaced) = replaced
            && added.is_err()
        {
            self.offline.insert(&name.account, replaced, &self.catalog);
        }

        if let Some(request) = requester.as_ref().map(PendingRequest::request) {
            let id = added.as_ref().ok().copied();
            let served = added.and_then(|_| self.creation_response(&request, id, now, out));
            let (entry, mut cx) = self.split(id, now, out);
            request.reply(served, entry, &mut cx);
        }
        self.dispatch_requests(name, now, out);
    }

    /// Returns the reply to a stream's creation, which is sent once the creation is durable.
    fn creation_response(
        &mut self,
        request: &Request<'_>,
        id: Option<StreamId>,
        now: Now,
        out: &mut dyn Host,
    ) -> HandlerResult {
        let (entry, cx) = self.split(id, now, out);
        let info = entry.ok_or(ErrorKind::StreamNotFound)?.stream_info(InfoOptions::CREATED, &cx);
        Ok(Some(request.response(info).once_durable(Some(SyncTarget::Stream))))
    }

    /// A function that creates the store of a stream that the catalog has recorded, on any thread.
    ///
    /// A replica's store is synced immediately, because its next sync may be minutes away. Until a
    /// sync, the store's metadata does not have the file name that a Go server reads, and a power
    /// loss may remove the store's directory, including the only copy of its unreplicated
    /// consumers.
    pub(crate) fn store_creator(
        &self,
        new: &NewStream<'_>,
        now: Now,
    ) -> impl FnOnce() -> NewStore + Send + use<> {
        let NewStream { account, ref config, created, is_replica } = *new;
        let mut siblings =
            self.accounts.get(account).into_iter().flat_map(|it| self.streams.of_account(it));
        let has_durable_sibling = siblings
            .any(|entry| !entry.is_new && entry.stream.config().storage == StorageType::File);
        let files = self.files.while_serving();
        let catalog = self.catalog.clone();
        let (account, config, created) =
            (account.to_owned(), config.clone(), created.to_date_time());

        move || {
            let dir = files.stream_dir(&account, &config.name);
            let has_leftovers = config.storage == StorageType::File && {
                catalog.await_directory_removal();
                files.disk().try_exists(&dir).map_err(|error| disk_error("stat", &dir, &error))?
            };
            let mut store =
                files.create_store(&account, &config, created, has_durable_sibling, now)?;
            if has_leftovers {
                // Write the configuration again. The leftover files of another stream, or of an
                // interrupted creation, have a different configuration or none.
                store.update_config(config, now)?;
            } else if config.storage == StorageType::File && config.allow_atomic && !is_replica {
                // The stream's first sync covers this directory, so that the first batch need not
                // sync the new stream's files. After an error, the first batch creates it.
                let _ = files.disk().create_dir_all(&paths::batches(&dir));
            }
            if is_replica {
                store.sync()?;
            }
            Ok(store)
        }
    }

    /// Starts a new stream with its store. If the store could not be created, the catalog forgets
    /// the stream.
    pub(crate) fn add_new_stream(
        &mut self,
        new: NewStream<'_>,
        store: NewStore,
        now: Now,
        out: &mut dyn Host,
    ) -> ApiResult<StreamId> {
        let (account, name, is_replica) = (new.account, &new.config.name, new.is_replica);
        let store = store.and_then(|store| {
            // A new store can already have messages and consumers, if the stream has lost its
            // metadata and is being created again in the same directory.
            let was_used =
                new.config.storage == StorageType::File && store.fast_state().messages > 0;
            let dir = self.settings().paths().consumers(account, name);
            let consumers = if was_used { self.files.subdirectories(&dir) } else { Ok(Vec::new()) };
            Ok((store, consumers.map_err(|error| StoreError::Io(error.to_string()))?))
        });
        let (store, consumers) = store.map_err(|error| {
            let text = format!("Error creating store for stream '{account} > {name}': {error}");
            out.log(Level::Error, &text);
            self.catalog.assignments().unassign(account, name);
            match error {
                StoreError::NameConflict => ErrorKind::StreamCreate.with(error),
                _ => ErrorKind::StreamCreate.with("error creating store for stream"),
            }
        })?;

        Ok(self.add_stream(new, (store, None), now, out, |entry, cx| {
            for name in consumers {
                let reason =
                    DirectoryError::Unreadable("it is opened at the next start".to_owned());
                entry.set_consumer_offline(&name, Some(reason), cx);
            }
            // The messages belong to a former stream whose consumers are unknown, so keep the
            // messages.
            entry.sync.kept.through = entry.stream.last_sequence();
            entry.is_new = !is_replica && entry.stream.config().storage == StorageType::File;
            entry.write_stream(cx, |entry, cx| {
                if !is_replica {
                    entry.stream.advise(Action::Create, now.wall);
                    entry.stream.start(now);
                }
                if cx.settings.clustered.is_none() {
                    entry.stream.keep_first_epoch();
                }
            });
        }))
    }

    /// Adds a stream with its open store, and with its recent message ids if the ids were read
    /// together with the store. Creates the stream's subscriptions, and then calls `start`. Every
    /// stream enters the shard through this function.
    pub(crate) fn add_stream(
        &mut self,
        NewStream { account, config, created, is_replica }: NewStream<'_>,
        (store, ids): (Box<dyn Store>, Option<Box<RecentIds>>),
        now: Now,
        out: &mut dyn Host,
        start: impl FnOnce(&mut StreamEntry, &mut ShardContext<'_>),
    ) -> StreamId {
        let id = self.ids.next(StreamId::new);
        let settings = self.files.settings();
        let staging: Box<dyn StagingArea> = match config.storage {
            StorageType::Memory => Box::new(MemoryStaging),
            StorageType::File => {
                let dir = self.files.stream_dir(account, &config.name);
                Box::new(FileStaging::new(&self.files, account, &dir, now))
            }
        };

        let state = self.accounts.get(account);
        let usage = state.map(|state| state.usage.clone()).unwrap_or_default();
        let context = StreamContext {
            account: account.to_owned(),
            domain: settings.domain.clone(),
            max_payload: settings.max_payload,
            max_pending: settings.max_pending,
            batches: settings.batches,
            batch_count: self.catalog.batch_count.clone(),
            resources: Arc::new(StreamResources { server: self.usage().clone(), account: usage }),
            proposed: state.map(|state| state.counters.proposed.clone()).unwrap_or_default(),
            memory: state.map(|state| state.counters.memory.clone()).unwrap_or_default(),
            staging,
            guarantees: settings.guarantees,
            api_reply_v2: settings.api_reply_v2,
            is_encrypted: settings.keys.is_some(),
            is_clustered: settings.clustered.is_some(),
            seed: self.random.next(),
        };

        self.catalog.assignments().start(account, &config, GlobalStreamId::new(self.shard, id));
        self.accounts.set_stream(account, &config.name, Some(id));
        let mut stream = Stream::new(config, created, store, context);
        stream.set_recent_ids(ids);
        stream.take_opening_effects();
        if is_replica {
            stream.replicate(settings.queue_limits(), now);
        }
        self.streams.insert(StreamEntry::new(id, account, stream));
        self.with_stream(id, now, out, |entry, cx| {
            entry.update_subscriptions(cx);
            start(entry, cx);
        });
        id
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::disk_jobs::WatchedBench;
    use crate::shard::tests::durable_changes::bench;
    use crate::shard::tests::sharding::{SHARDS, Server, names};
    use crate::shard::tests::*;

    #[test]
    fn stream_and_consumer_creation_makes_no_disk_call_under_the_shard_lock() {
        let mut watched = WatchedBench::new();
        let consumer = r#"{"stream_name":"S","config":{"durable_name":"c"}}"#;
        for (call, body) in
            [("STREAM.CREATE.S", r#"{"name":"S"}"#), ("CONSUMER.CREATE.S.c", consumer)]
        {
            let work = watched.under_lock(|watched| watched.ask(call, body));
            assert_eq!(work.calls, 0, "{call}");
        }
        assert!(!watched.bench.got("answer").concat().contains("error"));
        assert!(watched.disk.exists("/js/$G/streams/S/obs/c/meta.inf".as_ref()));
    }

    #[test]
    fn requests_about_a_stream_wait_in_order_while_its_files_are_created() {
        let mut watched = WatchedBench::new();
        let long =
            format!(r#"{{"name":"S"{}}}"#, " ".repeat(crate::shard::api::dispatch::LONG_BODY));
        let requests = [
            ("STREAM.CREATE.S", long.as_str(), 0),
            ("STREAM.CREATE.S", long.as_str(), 0),
            ("STREAM.CREATE.T", r#"{"name":"T"}"#, 0),
            ("STREAM.CREATE.U", r#"{"name":"U","subjects":["T"]}"#, 10065),
            ("STREAM.CREATE.T", r#"{"name":"T"}"#, 0),
            ("STREAM.CREATE.T", r#"{"name":"T","max_msgs":1}"#, 10058),
            ("STREAM.DELETE.T", "", 0),
            ("STREAM.INFO.T", "", 10059),
            ("STREAM.CREATE.T", r#"{"name":"T","max_msgs":2}"#, 0),
            ("STREAM.UPDATE.T", r#"{"name":"T","max_msgs":3}"#, 0),
        ];
        for (n, (call, body, _)) in requests.iter().enumerate() {
            watched.bench.publish_in("$G", &format!("$JS.API.{call}"), &format!("r{n}"), "", body);
        }
        watched.settle();
        for (n, (call, _, expected)) in requests.iter().enumerate() {
            let responses = watched.bench.got(&format!("r{n}"));
            let codes =
                responses.iter().map(|json| code(&serde_json::from_str(json).expect("JSON")));
            assert_eq!(codes.collect::<Vec<_>>(), [*expected], "{n}: {call}");
        }
        assert_eq!(watched.bench.api("STREAM.INFO.T", "")["config"]["max_msgs"], 3);
        assert_eq!(watched.bench.engine.backlog.bytes(), 0);
        assert!(!watched.bench.engine.backlog.has_names());
    }

    /// Loses power at every disk call of a creation. Whatever files remain, the same asset can be
    /// created afterwards, and survives the next power loss.
    #[test]
    #[ignore = "long"]
    fn creation_interrupted_by_a_crash_can_be_repeated() {
        let create = |bench: &mut Bench| {
            let stream = bench.create("N", r#","subjects":["n"]"#);
            let consumer = bench.consumer("N", "d", r#","deliver_policy":"new""#);
            [stream, consumer].iter().all(|response| response["error"].is_null())
        };
        for number in 0.. {
            let disk = Arc::new(SimDisk::new(number));
            let mut bench = bench(&disk);
            disk.set_fault(disk.calls() + number, jetstream_disk::Fault::Crash);
            bench.publish_in("$G", "$JS.API.STREAM.CREATE.N", "", "", r#"{"name":"N"}"#);
            bench.settle();
            let body = r#"{"stream_name":"N","config":{"durable_name":"d"}}"#;
            bench.publish_in("$G", "$JS.API.CONSUMER.CREATE.N.d", "", "", body);
            bench.settle();
            let is_over = !disk.is_crashed();
            drop(bench);
            disk.power_loss();
            let mut bench = Bench::on(disk.clone());
            if bench.api("STREAM.INFO.N", "")["error"].is_null() {
                bench.api("STREAM.DELETE.N", "");
            }
            assert!(create(&mut bench), "call {number}: {:?}", bench.world.log);
            drop(bench);
            disk.power_loss();
            let mut bench = Bench::on(disk);
            let found = bench.api("STREAM.INFO.N", "");
            assert_eq!(found["config"]["subjects"][0], "n", "call {number}: {found}");
            assert_eq!(bench.api("CONSUMER.INFO.N.d", "")["name"], "d", "call {number}");
            if is_over {
                assert!(number > 10, "nothing is written");
                return;
            }
        }
    }

    #[test]
    fn a_creation_that_fails_frees_its_subjects_and_its_reservation() {
        let disk = Arc::new(SimDisk::new(1));
        let mut server = Server::with(SHARDS, disk.clone(), &settings(), AccountLimits::UNLIMITED);
        let [a, b, _] = names();
        let streams = std::path::Path::new("/js/$G/streams");
        disk.create_dir_all(streams).expect("a directory");
        let in_the_way =
            disk.write_atomic(&streams.join(&a), b"", jetstream_disk::Durability::Synced);
        in_the_way.expect("a file");
        let rest = r#","subjects":["x"],"max_bytes":1000"#;
        assert_eq!(server.create(&a, rest), 10049);
        assert_eq!(server.reserved(), 0);
        assert_eq!(server.create(&b, rest), 0);
    }
}
