//! Streams and consumers that a cluster has assigned to this server. The meta group has already validated and committed
//! their existence and configuration.

use crate::api::error::{ApiError, ErrorKind};
use crate::api::responses::Response;
use crate::api::subjects::{Call, StreamCall, is_cancel_move};
use crate::config::{ConsumerConfig, StorageType, StreamConfig, StreamMeta};
use crate::consumer::store::ConsumerStore;
use crate::consumer::store::state::ConsumerState;
use crate::consumer::{AlwaysInterested, Consumer, ConsumerInfo};
use crate::headers;
use crate::shard::api::info::InfoOptions;
use crate::shard::api::request::{CompletedRequest, Requester};
use crate::shard::assets::create::NewStream;
use crate::shard::commit::pending_replies::{PendingReplies, PendingReply, SyncTarget};
use crate::shard::recovery::files::{Opened, open_consumer};
use crate::shard::recovery::paths;
use crate::shard::scheduler::store_queue::Phase;
use crate::shard::{
    AssetId, ConsumerId, Handover, Host, Level, Shard, ShardContext, StreamEntry, StreamId,
    StreamKey,
};
use crate::store::Store;
use crate::store::error::{StoreError, StoreResult};
use crate::store::limits::{Limits, raises_age};
use crate::stream::Action;
use crate::util::time::{DateTime, Timestamp};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::io;
use std::path::Path;

/// Where to send the reply to a request.
#[derive(Clone, Copy, Debug)]
pub struct ReplyTo<'a> {
    /// The account in which the reply is sent.
    pub account: &'a str,
    /// The reply subject.
    pub reply: &'a str,
}

impl ReplyTo<'_> {
    fn respond(self, call: &Call<'_>, json: Vec<u8>) -> PendingReply {
        let reply = Bytes::copy_from_slice(self.reply.as_bytes());
        PendingReply::new(call, self.account, reply, json)
    }
}

/// What the reply to a request for a stream or consumer says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Announcement {
    /// It was created.
    Created,
    /// It already existed as requested.
    Exists,
    /// It was updated.
    Updated,
}

/// Logs why a consumer was not created, and returns the error for its client.
pub(crate) fn not_created(name: &str, error: &StoreError, out: &mut dyn Host) -> ApiError {
    out.log(Level::Error, &format!("Error creating consumer '{name}': {error}"));
    ErrorKind::ConsumerCreate.with("error creating store for consumer")
}

impl Shard {
    /// Creates a stream, or opens the one stored by an earlier run. Its consumers are hosted separately. A replica
    /// stays idle until the cluster drives it. Returns the stream's id, and whether it is new.
    ///
    /// # Errors
    /// When its files cannot be created or read.
    pub fn host_stream(
        &mut self,
        account: &str,
        config: StreamConfig,
        created: DateTime,
        is_replica: bool,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Result<(StreamId, bool), ApiError> {
        let at = created.to_timestamp();
        let new = |config| NewStream { account, config, created: at, is_replica };
        let key = StreamKey::new(account, &config.name);
        if self.openings.created(&key).is_some() {
            let store =
                self.openings.take(&key).and_then(|mut it| it.take_stream(account, &config));
            let store = store.unwrap_or(Err(StoreError::Closed));
            return Ok((self.add_new_stream(new(config), store, now, out)?, true));
        }
        let dir = self.files.stream_dir(account, &config.name);
        let found = self.files.disk().exists(&dir).then(|| self.files.find_stream(account, &dir));
        // Files that cannot be read may be this stream's, and must not be replaced.
        let has_messages =
            || self.files.disk().list(&dir.join("msgs")).is_ok_and(|blocks| !blocks.is_empty());
        let found = match found {
            Some(Err(error)) if has_messages() => {
                return Err(ErrorKind::StreamCreate.with(error.trim()));
            }
            found => found.and_then(Result::ok),
        };
        let is_same = |meta: &crate::config::StreamMeta| {
            meta.created.to_timestamp() == created.to_timestamp()
                && meta.config.storage == config.storage
        };
        let Some(found) = found.filter(|found| is_same(&found.meta)) else {
            // Remove the leftovers of another stream of that name.
            if self.files.disk().metadata(&dir).is_ok_and(|found| found.is_dir) {
                self.context(now, out)
                    .discard_dir(account, &dir)
                    .map_err(|error| ErrorKind::StreamCreate.with(error))?;
            }
            self.catalog.assignments().assign(account, &config);
            let new = new(config);
            let store = self.store_creator(&new, now)();
            return Ok((self.add_new_stream(new, store, now, out)?, true));
        };
        let mut opened = self.openings.take(&key).unwrap_or_default();
        let store = opened.take_stream(account, &config);
        let store = store
            .unwrap_or_else(|| self.files.reopen(account, &found.meta, &config, is_replica, now));
        let store = store.map_err(|error| {
            let text = format!("Error recreating stream '{account} > {}': {error}", config.name);
            out.log(Level::Error, &text);
            ErrorKind::StreamCreate.with(error)
        })?;
        let ids = opened.take_ids(account, &config.name);
        let id = self.add_stream(new(config), (store, ids), now, out, |entry, cx| {
            if !is_replica {
                entry.finish_batches(&dir, cx);
            }
        });
        Ok((id, false))
    }

    /// Deletes a stream with its consumers, if it runs here, and answers `requested` once that is durable. Many
    /// consumers take several turns; the stream cannot apply anything meanwhile.
    pub fn remove_hosted_stream(
        &mut self,
        id: Option<StreamId>,
        requested: Option<ReplyTo<'_>>,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let requested =
            requested.map(|requested| (requested.account.to_owned(), requested.reply.to_owned()));
        let announce = move |shard: &mut Shard, deleted, _, out: &mut dyn Host| {
            let requested = requested.as_ref().map(|(account, reply)| ReplyTo { account, reply });
            let call = Call::Stream { stream: "", call: StreamCall::Delete };
            announce_removal(&call, deleted, requested, &mut shard.replies, out);
        };
        match id {
            Some(id) => self.delete_stream(id, announce, now, out),
            None => announce(self, Ok(None), now, out),
        }
    }

    /// Deletes a consumer, if it runs here, and answers `requested` once that is durable.
    pub fn remove_hosted_consumer(
        &mut self,
        id: Option<ConsumerId>,
        requested: Option<ReplyTo<'_>>,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let (entry, mut cx) = self.split(id, now, out);
        let awaited = entry.zip(id).and_then(|(entry, id)| {
            let name = entry.consumers.get(id)?.consumer.name().to_owned();
            entry.remove_consumer(id, &mut cx);
            // A replica may have files from the time when it was unreplicated.
            cx.files.remove_stored_consumer(&entry.account, &entry.name, &name, cx.out);
            let dir = cx.files.stream_dir(&entry.account, &entry.name);
            Some(cx.keep_removed(&entry.account, paths::consumers(&dir)))
        });
        let call = crate::api::subjects::ConsumerCall::Delete;
        let call = Call::Consumer { stream: "", consumer: "", call };
        announce_removal(&call, Ok(awaited), requested, &mut self.replies, out);
    }

    /// Has a task open or create the files of an assigned stream, for [`Shard::host_stream`].
    /// Returns whether the caller must wait for it
    /// ([`Openings::is_opening`](crate::shard::Openings::is_opening)), and then call again.
    pub fn open_ahead(
        &mut self,
        account: &str,
        config: &StreamConfig,
        created: DateTime,
        is_replica: bool,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> bool {
        let key = StreamKey::new(account, &config.name);
        let dir = self.files.stream_dir(account, &config.name);
        // A reset of the meta state forgets the change for which the files were created.
        let is_stale = |meta: &StreamMeta| meta.created != created || meta.config != *config;
        if self.openings.created(&key).is_some_and(is_stale) {
            self.close_opened(account, &config.name, now, out);
        }
        if self.openings.contains(&key) {
            return self.openings.is_opening(account, &config.name);
        }
        if config.storage == StorageType::Memory || self.hosted(account, &config.name).is_some() {
            return false;
        }
        let (owner, wanted) = (account.to_owned(), config.clone());
        if !self.files.disk().exists(&dir) {
            self.catalog.assignments().assign(account, config);
            let meta = StreamMeta { created, config: config.clone() };
            let (config, created) = (config.clone(), created.to_timestamp());
            let create =
                self.store_creator(&NewStream { account, config, created, is_replica }, now);
            self.openings.open(key, Some(meta), &mut self.jobs, move || {
                Opened::stream(&owner, wanted, create(), now)
            });
            return true;
        }
        let files = self.files.while_serving();
        self.openings.open(key, None, &mut self.jobs, move || {
            let found = files.find_stream(&owner, &dir).ok().map(|found| found.meta);
            // `host_stream` deals with files that are unreadable, or belong to another stream of this name.
            let Some(meta) =
                found.filter(|meta| meta.created.to_timestamp() == created.to_timestamp())
            else {
                return Opened::default();
            };
            let store = files.reopen(&owner, &meta, &wanted, is_replica, now);
            Opened::stream(&owner, wanted, store, now)
        });
        true
    }

    /// Drops what tasks have prepared for a change of a stream's assignment, if the change has not used it.
    pub fn close_opened(
        &mut self,
        account: &str,
        stream: &str,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let is_new = self.openings.is_created_ahead(account, stream);
        if self.openings.take(&StreamKey::new(account, stream)).is_some() && is_new {
            // If this fails, the directory is an orphan.
            let dir = self.files.stream_dir(account, stream);
            let _ = self.context(now, out).discard_dir(account, &dir);
            self.catalog.assignments().unassign(account, stream);
        }
        if let Some(entry) = self.hosted(account, stream).and_then(|id| self.streams.get_mut(id)) {
            entry.saving.forget_result();
        }
    }

    /// The stored configuration of a stream, if it can be read.
    pub fn stored_stream(&self, account: &str, stream: &str) -> Option<StreamMeta> {
        if let Some(meta) = self.openings.created(&StreamKey::new(account, stream)) {
            return Some(meta.clone());
        }
        let dir = Some(self.files.stream_dir(account, stream))
            .filter(|dir| self.files.disk().exists(dir))?;
        Some(self.files.find_stream(account, &dir).ok()?.meta)
    }

    /// The consumers of a stream that are stored or run here, without those of mirrors and sources.
    pub fn consumer_names_of(&self, account: &str, stream: &str) -> BTreeSet<String> {
        let running = self.hosted(account, stream).and_then(|id| self.streams.get(id));
        let running = running.into_iter().flat_map(|entry| entry.consumers.public());
        let running = running.map(|consumer| consumer.name().to_owned());
        let dir = paths::consumers(&self.files.stream_dir(account, stream));
        self.files.subdirectories(&dir).chain(running).collect()
    }

    /// Moves the directory of a stream that does not run to `to`. The stream [is
    /// opening](crate::shard::Openings::is_opening) until a task has made that durable: a power
    /// loss must not undo the move when another stream has taken its place.
    ///
    /// # Errors
    /// When it cannot be renamed. A failure of the task is logged.
    pub fn move_stored_stream(
        &mut self,
        account: &str,
        stream: &str,
        to: &Path,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> io::Result<()> {
        let (disk, parent) = (self.files.disk().clone(), to.parent().unwrap_or(to).to_owned());
        disk.create_dir_all(&parent)?;
        disk.rename(&self.files.stream_dir(account, stream), to)?;
        self.close_opened(account, stream, now, out);
        let sync = move || {
            let failed = disk.sync_dir(&parent).err();
            Vec::from_iter(failed.map(|e| format!("Could not sync {}: {e}", parent.display())))
        };
        self.openings.close(StreamKey::new(account, stream), &mut self.jobs, sync);
        Ok(())
    }
}

impl StreamEntry {
    /// Applies a committed configuration to a stream. A task does that for one that is large or in files: the result
    /// is then `false`, and the call must be repeated once the stream [`can_apply`](Shard::can_apply).
    /// The store of a replica that `stays_replicated` keeps its [`Limits`] until its log changes them.
    ///
    /// # Errors
    /// When its store fails.
    pub fn change_hosted_stream(
        &mut self,
        config: StreamConfig,
        stays_replicated: bool,
        cx: &mut ShardContext<'_>,
    ) -> Result<bool, ApiError> {
        if let Some(error) = self.failed_update.take() {
            return Err(ErrorKind::StreamUpdate.with(error));
        }
        let old = self.stream.config();
        let in_force = self.stream.limits_in_force();
        let follows_log = stays_replicated && self.stream.is_replicated();
        let limits = if follows_log { in_force } else { Limits::of(&config) };
        if *old == config && limits == in_force {
            return Ok(true);
        }
        let wanted = limits.applied_to(&config);
        let expires_first = follows_log && self.stream.leads() && raises_age(old, &config);
        let now = cx.now;
        let update = move |store: &mut dyn Store| {
            if expires_first {
                // An update expires what is due, which a follower's timer may have done already.
                store.update_config(store.config().clone(), now)?;
            }
            store.update_config(wanted, now)?;
            // A replica may not sync for minutes, and recovery expires by the age that it finds.
            if follows_log { store.sync().map(drop) } else { Ok(()) }
        };
        if !self.changes_slowly() || self.is_busy() {
            let updated = update(self.stream.store());
            self.adopt_config(config, cx);
            return updated.map(|()| true).map_err(|error| ErrorKind::StreamUpdate.with(error));
        }
        self.spawn_on_store(
            self.cost_by_size(),
            update,
            cx,
            move |entry, updated: StoreResult<()>, cx| {
                entry.adopt_config(config, cx);
                entry.failed_update = updated.err();
            },
        );
        Ok(false)
    }

    /// Creates a consumer, opens the one stored by an earlier run, or updates the running one. A replica stays idle
    /// until the cluster drives it. Returns the consumer's id.
    /// A consumer that has no state on this server yet starts with `initial`. [`StreamEntry::convert_consumer`] must follow
    /// unless the consumer stays in its group.
    ///
    /// A task creates a consumer that must search a large stream: the result is then `None`, and the call must be repeated
    /// once the stream [`can_apply`](Shard::can_apply).
    ///
    /// # Errors
    /// When its files cannot be created or read, or the update is not allowed.
    pub fn host_consumer(
        &mut self,
        name: &str,
        config: ConsumerConfig,
        created: DateTime,
        is_replica: bool,
        initial: Option<ConsumerState>,
        cx: &mut ShardContext<'_>,
    ) -> Result<Option<ConsumerId>, ApiError> {
        if let Some(id) = self.consumers.id_of(name) {
            if let Some(entry) = self.consumers.get_mut(id)
                && entry.handover == Handover::Created
            {
                entry.handover = Handover::None;
                self.pump_consumer(id, cx);
            }
            if self.consumers.get(id).is_some_and(|entry| *entry.consumer.config() != config) {
                self.change_consumer(id, config, Consumer::follow_config, cx)?;
                if self.consumers.get(id).is_some_and(|entry| entry.consumer.is_replica()) {
                    self.store_replica_config(id, cx);
                }
            }
            return Ok(Some(id));
        }
        if let Some(error) = self.failed_update.take() {
            return Err(not_created(name, &error, cx.out));
        }
        // A stream that rests is starting, and its consumers are not asked for again.
        let is_slow = !is_replica
            && !self.is_busy()
            && !Consumer::starts_quickly(&config, self.stream.store());
        let can_lend = self.can_lend_to_reader();
        let storage = self.stream.config().storage;
        let stored = cx.files.stored_consumer(&self.account, &self.name, name);
        // The reference writes no time for some consumers.
        let is_same = |at: DateTime| at.is_zero() || at.to_timestamp() == created.to_timestamp();
        let is_there = stored.as_ref().is_some_and(|stored| is_same(stored.created));
        if stored.is_some() && !is_there {
            cx.files.remove_stored_consumer(&self.account, &self.name, name, cx.out);
        }
        let directory = self.consumer_directory(cx);
        let mut found = self.new_consumer(name, created, cx).ok_or(ErrorKind::StreamNotFound)?;
        (found.recovering, found.asleep) = (is_there && !is_replica, is_replica);
        if is_slow && !is_there && initial.is_none() {
            if !can_lend {
                return Ok(None);
            }
            let name = name.to_owned();
            let create = move |store: &mut dyn Store| {
                let own = open_consumer(&directory, storage, &name, created, config)?;
                found.start(store, own, &AlwaysInterested)
            };
            self.spawn_on_store(self.cost_by_size(), create, cx, StreamEntry::add_created);
            return Ok(None);
        }
        let open = || open_consumer(&directory, storage, name, created, config.clone());
        // A replica's state is in its log. Any state in its files predates the log.
        let earlier = (is_replica && is_there).then(open).and_then(Result::ok);
        let earlier =
            earlier.filter(ConsumerStore::has_state).and_then(|store| store.state().ok().cloned());
        let opened =
            if is_replica { ConsumerStore::in_memory(name, config.clone()) } else { open() };
        // No log has the initial state of a replica, so its files must.
        let saves = is_replica && earlier.is_none() && initial.is_some();
        let made = opened.and_then(|mut own| {
            let mut committed = None;
            if is_replica {
                committed = earlier.or(initial);
            } else if let Some(state) = initial.filter(|_| !own.has_state()) {
                own.force_update(state, cx.now)?;
            }
            let mut made = found.start(self.stream.store(), own, &AlwaysInterested)?;
            committed.map_or(Ok(()), |state| made.restore_committed(state))?;
            Ok(made)
        });
        let added = made.map(|made| self.add_consumer(made, Handover::None, cx));
        let id = added.map_err(|error| not_created(name, &error, cx.out))?;
        if let Some(entry) = self.consumers.get_mut(id).filter(|_| saves) {
            entry.handover = Handover::Unsaved;
        }
        if is_replica && !saves && stored.is_none_or(|stored| !is_there || stored.config != config)
        {
            self.store_replica_config(id, cx);
        }
        Ok(Some(id))
    }

    /// Adds the consumer that a task of [`StreamEntry::host_consumer`] has created. That happens at once, so that it misses
    /// no change of its stream.
    fn add_created(&mut self, made: StoreResult<Consumer>, cx: &mut ShardContext<'_>) {
        self.notify_ready(cx);
        if self.phase() == Phase::Ending {
            return;
        }
        let added = made.map(|made| self.add_consumer(made, Handover::Created, cx));
        self.failed_update = added.err();
        self.owe_turn();
    }

    /// A stream that this server has, as lists show it.
    pub fn listed_stream(&mut self, cx: &mut ShardContext<'_>) -> Option<Vec<u8>> {
        let shown = InfoOptions { cluster: true, ..InfoOptions::default() };
        let info = self.stream_info(shown, cx);
        crate::gojson::to_vec(&info).ok()
    }

    /// The same for a consumer.
    pub fn listed_consumer(
        &mut self,
        id: ConsumerId,
        cx: &mut ShardContext<'_>,
    ) -> Option<Vec<u8>> {
        let info = self.consumer_info(id, false, cx)?;
        crate::gojson::to_vec(&info).ok()
    }

    /// Answers the request for a stream or consumer with its info, once that survives a power loss. `request` is
    /// the subject and the client of the request.
    pub fn announce(
        &mut self,
        id: AssetId,
        requested: ReplyTo<'_>,
        announcement: Announcement,
        request: (&str, &dyn Requester),
        cx: &mut ShardContext<'_>,
    ) {
        let is_new = announcement == Announcement::Created;
        let (call, json, awaited) = match id {
            AssetId::Stream(_) => {
                let shown = InfoOptions {
                    versions: true,
                    cluster: true,
                    did_create: is_new,
                    ..InfoOptions::default()
                };
                let info = self.stream_info(shown, cx);
                if is_new && self.stream.is_replicated() {
                    self.stream.advise(Action::Create, cx.now);
                    self.pump_stream(cx);
                }
                let call = match announcement {
                    Announcement::Updated if is_cancel_move(request.0) => StreamCall::CancelMove,
                    Announcement::Updated => StreamCall::Update,
                    _ => StreamCall::Create,
                };
                let call = Call::Stream { stream: "", call };
                (
                    call,
                    Response { kind: call.response_type(), error: None, body: info }.to_json(),
                    SyncTarget::Stream,
                )
            }
            AssetId::Consumer(id) => {
                self.with_consumer(id, cx, |entry, turn| entry.consumer.reset_for_source(turn));
                let Some(mut info) = self.consumer_info(id, true, cx) else { return };
                // A replicated consumer has begun to deliver by now. Clients count on `num_pending` from before that.
                let unsent = self.consumers.get_mut(id).and_then(|entry| entry.unsent.as_mut());
                if let Some(first) =
                    unsent.and_then(|unsent| unsent.first_info.take()).filter(|_| is_new)
                {
                    info = ConsumerInfo {
                        cluster: info.cluster,
                        push_bound: info.push_bound,
                        ..*first
                    };
                }
                let call = Call::ConsumerCreate { stream: "" };
                let awaited =
                    if is_new { SyncTarget::Creation(id) } else { SyncTarget::Consumer(id) };
                (
                    call,
                    Response { kind: call.response_type(), error: None, body: info }.to_json(),
                    awaited,
                )
            }
        };
        let ((subject, requester), account) = (request, self.account.as_str());
        let replied = CompletedRequest {
            account,
            subject,
            request: b"",
            response: &json,
            is_error: false,
            requester,
        };
        cx.record_response(&replied);
        let mut header = Vec::new();
        // A source learns which stream of this name it reads.
        let is_sourcing = id
            .consumer()
            .and_then(|id| self.consumers.get(id))
            .is_some_and(|c| c.consumer.config().sourcing);
        if is_sourcing {
            headers::append(&mut header, headers::STREAM_IDENTITY, &self.stream.identity());
        }
        self.hold(awaited, requested.respond(&call, json).with_header(header), cx);
    }

    /// Suspends an unreplicated stream that was opened from its files until [`StreamEntry::begin_stream`], so that
    /// its consumers can be opened in several turns.
    pub fn suspend_hosted_stream(&mut self, cx: &mut ShardContext<'_>) {
        self.suspend(Phase::Starting, cx);
    }

    /// Whether a stream is suspended in that way.
    pub fn is_starting(&self) -> bool {
        self.phase() == Phase::Starting
    }
}

fn announce_removal(
    call: &Call<'_>,
    removed: Result<Option<SyncTarget>, ApiError>,
    requested: Option<ReplyTo<'_>>,
    replies: &mut PendingReplies,
    out: &mut dyn Host,
) {
    let Some(requested) = requested else { return };
    let error = removed.as_ref().err().cloned();
    let body = crate::api::responses::Success { success: error.is_none() };
    let json = Response { kind: call.response_type(), error, body }.to_json();
    replies.hold(removed.ok().flatten(), requested.respond(call, json), out);
}
