//! Creating streams.
//!
//! Creating a file waits for the file system's journal, which is slow while other streams sync. So a task creates
//! the files of a new stream. Control has its name and subjects meanwhile, and requests about it wait. For a cluster, see
//! [`Shard::open_ahead`].

use crate::api::error::ErrorKind;
use crate::config::{StorageType, StreamConfig};
use crate::shard::api::dispatch::{ApiResult, PendingRequest, Request, Served};
use crate::shard::api::info::InfoOptions;
use crate::shard::catalog::Existing;
use crate::shard::catalog::validate::Planned;
use crate::shard::commit::pending_replies::SyncTarget;
use crate::shard::recovery::open::OwnedFiles;
use crate::shard::recovery::paths;
use crate::shard::scheduler::job::JobClass;
use crate::shard::{Host, Level, Shard, StreamId, StreamKey};
use crate::store::Store;
use crate::store::error::{StoreError, StoreResult};
use crate::stream::Action;
use crate::util::meter::Charge;
use crate::util::time::Timestamp;
use std::sync::{Arc, Mutex, PoisonError};

type NewStore = StoreResult<Box<dyn Store>>;

/// A stream whose files are being created.
pub(crate) struct Creation {
    config: StreamConfig,
    created: Timestamp,
    requester: PendingRequest,
    store: Arc<Mutex<PendingStore>>,
    _charge: Charge,
}

/// A store that is created by the first thread that needs it.
struct PendingStore {
    create: Option<Box<dyn FnOnce() -> NewStore + Send>>,
    result: Option<NewStore>,
}

impl PendingStore {
    fn get(&mut self) -> &mut Option<NewStore> {
        if let Some(create) = self.create.take() {
            self.result = Some(create());
        }
        &mut self.result
    }
}

impl Shard {
    /// Creates a stream, or finds an identical existing one. `None` if the request is answered later.
    pub(crate) fn create_stream(
        &mut self,
        request: &Request<'_>,
        requested: &StreamConfig,
        pedantic: bool,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> ApiResult<Option<StreamId>> {
        let account = request.account;
        let name = StreamKey::new(account, &requested.name);
        if self.creations.contains_key(&name) {
            // A long request gets here after a task has decoded it.
            self.queue_by_name(account, request.message.clone(), request.requester);
            return Ok(None);
        }
        let existing = self.existing(account, &requested.name);
        let config =
            match self.catalog.planner(account).assign_new(existing, requested, pedantic)? {
                Planned::New(config) => config,
                Planned::There(_) => return self.find_stream(request, &requested.name).map(Some),
            };
        if config.storage == StorageType::Memory {
            return self.open_new_stream(account, config, now, false, now, out).map(Some);
        }
        let create = Box::new(self.store_creator(account, &config, now, false, now));
        let store = Arc::new(Mutex::new(PendingStore { create: Some(create), result: None }));
        let requester = PendingRequest::new(request);
        let _charge = self.backlog.charge(requester.bytes());
        let creation = Creation { config, created: now, requester, store: store.clone(), _charge };
        self.creations.insert(name.clone(), creation);
        self.backlog.block_name(name.clone(), Default::default());
        let create = move || _ = store.lock().unwrap_or_else(PoisonError::into_inner).get();
        self.spawn(JobClass::Short, account, create, |shard, (), now, out| {
            shard.end_creation(name, now, out)
        });
        Ok(None)
    }

    fn existing(&self, account: &str, name: &str) -> Existing<'_> {
        if self.is_offline(account, name) || self.is_being_placed(account, name) {
            return Existing::Unavailable;
        }
        let running = self.stream_id(account, name).and_then(|id| self.stream(id));
        running.map_or(Existing::Nothing, |stream| Existing::Running(stream.config()))
    }

    /// Adds a stream whose files a task was to create, and answers. Waits for the files if the task has not finished.
    pub(crate) fn end_creation(&mut self, name: StreamKey, now: Timestamp, out: &mut dyn Host) {
        let Some(Creation { config, created, requester, store, .. }) = self.creations.remove(&name)
        else {
            return;
        };

        let store = store.lock().unwrap_or_else(PoisonError::into_inner).get().take();
        let store = store.unwrap_or(Err(StoreError::Closed));
        let added = self.add_new_stream(&name.account, config, created, store, false, now, out);
        let request = requester.request();
        let served = added.and_then(|id| self.creation_response(&request, id, now));
        self.reply(&request, served, now, out);
        self.dispatch_requests(name, now, out);
    }

    /// The streams of an account whose files are being created.
    pub(crate) fn being_created<'a>(
        &'a self,
        account: &'a str,
    ) -> impl Iterator<Item = &'a String> {
        let later = self.creations.range(StreamKey::new(account, "")..);
        later.map_while(move |(key, _)| (key.account == account).then_some(&key.name))
    }

    /// The reply to a stream's creation, which is sent when that is durable.
    pub(crate) fn creation_response(
        &mut self,
        request: &Request<'_>,
        id: StreamId,
        now: Timestamp,
    ) -> Served {
        let shown = InfoOptions { versions: true, did_create: true, ..InfoOptions::default() };
        let info = self.stream_info(id, shown, now).ok_or(ErrorKind::StreamNotFound)?;
        Ok(Some(request.response(info).once_durable(Some(SyncTarget::Stream(id)))))
    }

    /// Creates a stream that control has recorded, with the creation time `created`. A failure removes the record.
    pub(crate) fn open_new_stream(
        &mut self,
        account: &str,
        config: StreamConfig,
        created: Timestamp,
        is_replica: bool,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> ApiResult<StreamId> {
        let store = self.store_creator(account, &config, created, is_replica, now)();
        self.add_new_stream(account, config, created, store, is_replica, now, out)
    }

    /// A function that creates the store of a stream that control has recorded, on any thread.
    ///
    /// A replica's store is synced at once, because its next sync may be minutes away. Until then its
    /// metadata has no name that a Go server reads, and a power loss may take its directory, with the
    /// only copy of its unreplicated consumers.
    pub(crate) fn store_creator(
        &self,
        account: &str,
        config: &StreamConfig,
        created: Timestamp,
        is_replica: bool,
        now: Timestamp,
    ) -> impl FnOnce() -> NewStore + Send + use<> {
        let siblings =
            self.accounts.get(account).into_iter().flat_map(|state| state.streams.values());
        let has_durable_sibling = siblings
            .filter_map(|id| self.streams.get(id))
            .any(|entry| !entry.is_new && entry.stream.config().storage == StorageType::File);
        let (files, catalog) = (OwnedFiles::of(self), self.catalog.clone());
        let (account, config, created) =
            (account.to_owned(), config.clone(), created.to_date_time());
        move || {
            let files = files.as_files();
            let dir = paths::stream(&files.settings.store_dir, &account, &config.name);
            let has_leftovers = config.storage == StorageType::File && {
                catalog.await_directory_removal();
                files.disk.exists(&dir)
            };
            let mut store =
                files.create_store(&account, &config, created, has_durable_sibling, now)?;
            if has_leftovers {
                // The leftovers of another stream, or of an interrupted creation, have a different configuration or none.
                store.update_config(config, now)?;
            }
            if is_replica {
                store.sync()?;
            }
            Ok(store)
        }
    }

    /// Starts a new stream with its store. If there is none, control forgets the stream.
    #[expect(clippy::too_many_arguments, reason = "`now` and `out` come with every call")]
    pub(crate) fn add_new_stream(
        &mut self,
        account: &str,
        config: StreamConfig,
        created: Timestamp,
        store: NewStore,
        is_replica: bool,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> ApiResult<StreamId> {
        let store = store.map_err(|error| {
            let text =
                format!("Error creating store for stream '{account} > {}': {error}", config.name);
            out.log(Level::Error, &text);
            self.catalog.assignments().unassign(account, &config.name);
            ErrorKind::StreamCreate.with("error creating store for stream")
        })?;
        let id = self.add_replica(account, config, created, (store, None), is_replica, now, out);
        if let Some(entry) = self.streams.get_mut(&id) {
            entry.is_new = !is_replica && entry.stream.config().storage == StorageType::File;
            if !is_replica {
                entry.stream.advise(Action::Create, now);
                entry.stream.start(now);
            }
        }
        self.mark_dirty(id);
        self.pump_stream(id, now, out);
        Ok(id)
    }
}
