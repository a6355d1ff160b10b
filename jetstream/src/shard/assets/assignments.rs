//! Streams and consumers that a cluster has assigned to this server. The meta group has already validated and committed
//! their existence and configuration.

use crate::api::error::{ApiError, ErrorKind};
use crate::api::responses::Response;
use crate::api::subjects::{Call, StreamCall};
use crate::config::{ConsumerConfig, StreamConfig};
use crate::consumer::store::ConsumerStore;
use crate::consumer::store::state::ConsumerState;
use crate::consumer::{AlwaysInterested, Consumer, ConsumerInfo};
use crate::headers;
use crate::shard::api::dispatch::{CompletedRequest, Requester};
use crate::shard::api::info::InfoOptions;
use crate::shard::commit::pending_replies::{PendingReply, SyncTarget};
use crate::shard::recovery::files::open_consumer;
use crate::shard::recovery::paths;
use crate::shard::scheduler::store_queue::Phase;
use crate::shard::{AssetId, ConsumerId, Handover, Host, Level, Shard, StreamId, StreamKey};
use crate::store::Store;
use crate::store::error::{StoreError, StoreResult};
use crate::store::limits::{Limits, raises_age};
use crate::stream::Action;
use crate::util::time::{DateTime, Timestamp};
use bytes::Bytes;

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
    /// The accounts and names of the streams that run here.
    pub fn hosted_streams(&self) -> Vec<StreamKey> {
        let of_account = |(account, state): (&String, &crate::shard::Account)| {
            state.streams.keys().map(|name| StreamKey::new(account, name)).collect::<Vec<_>>()
        };
        self.accounts.iter().flat_map(of_account).collect()
    }

    /// Whether streams of an account run here, or their files are being created.
    pub fn has_streams(&self, account: &str) -> bool {
        self.accounts.get(account).is_some_and(|state| !state.streams.is_empty())
            || self.being_created(account).next().is_some()
    }

    /// Whether a consumer's info must wait for a task that counts its messages.
    pub fn is_counting(&self, id: ConsumerId) -> bool {
        self.streams.consumer(id).is_some_and(|entry| entry.consumer.wanted_count().is_some())
    }

    /// When a consumer was created.
    pub fn consumer_created(&self, id: ConsumerId) -> Option<Timestamp> {
        Some(self.streams.consumer(id)?.consumer.created().to_timestamp())
    }

    /// The id of a stream that this server has.
    pub fn hosted(&self, account: &str, stream: &str) -> Option<StreamId> {
        self.stream_id(account, stream)
    }

    /// The id of a consumer that this server has.
    pub fn hosted_consumer(&self, stream: StreamId, consumer: &str) -> Option<ConsumerId> {
        self.streams.get(&stream)?.consumer_ids.get(consumer).copied()
    }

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
        if self.is_created_ahead(account, &config.name) {
            let opened = self.take_opened(account, &config.name);
            let store = opened.and_then(|mut opened| opened.take_stream(account, &config));
            let (store, at) = (store.unwrap_or(Err(StoreError::Closed)), created.to_timestamp());
            return Ok((
                self.add_new_stream(account, config, at, store, is_replica, now, out)?,
                true,
            ));
        }
        let dir = paths::stream(&self.settings.store_dir, account, &config.name);
        let found = self.disk.exists(&dir).then(|| self.files().find_stream(account, &dir));
        // Files that cannot be read may be this stream's, and must not be replaced.
        let has_messages =
            || self.disk.list(&dir.join("msgs")).is_ok_and(|blocks| !blocks.is_empty());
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
            if self.disk.metadata(&dir).is_ok_and(|found| found.is_dir) {
                self.discard_dir(account, &dir)
                    .map_err(|error| ErrorKind::StreamCreate.with(error))?;
            }
            self.catalog.assignments().assign(account, &config);
            let id = self.open_new_stream(
                account,
                config,
                created.to_timestamp(),
                is_replica,
                now,
                out,
            )?;
            return Ok((id, true));
        };
        let mut opened = self.take_opened(account, &config.name).unwrap_or_default();
        let store = opened.take_stream(account, &config);
        let store = store
            .unwrap_or_else(|| self.files().reopen(account, &found.meta, &config, is_replica, now));
        let store = store.map_err(|error| {
            let text = format!("Error recreating stream '{account} > {}': {error}", config.name);
            out.log(Level::Error, &text);
            ErrorKind::StreamCreate.with(error)
        })?;
        let created = created.to_timestamp();
        let ids = opened.take_ids(account, &config.name);
        let id = self.add_replica(account, config, created, (store, ids), is_replica, now, out);
        if !is_replica {
            self.finish_batches(id, &dir, now, out);
        }
        Ok((id, false))
    }

    /// Suspends an unreplicated stream that was opened from its files until [`Shard::begin_hosted_stream`], so that
    /// its consumers can be opened in several turns.
    pub fn suspend_hosted_stream(&mut self, id: StreamId) {
        self.suspend(id, Phase::Starting);
    }

    /// Whether a stream is suspended in that way.
    pub fn is_starting(&self, id: StreamId) -> bool {
        self.streams.get(&id).is_some_and(|entry| entry.phase() == Phase::Starting)
    }

    /// Lets an unreplicated stream that was opened from its files start its work, once its consumers run: an
    /// interest stream removes what no consumer needs.
    pub fn begin_hosted_stream(&mut self, id: StreamId, now: Timestamp, out: &mut dyn Host) {
        self.begin_stream(id, now, out);
    }

    /// Applies a committed configuration to a stream. A task does that for one that is large or in files: the result
    /// is then `false`, and the call must be repeated once the stream [`can_apply`](Shard::can_apply).
    /// The store of a replica that `stays_replicated` keeps its [`Limits`] until its log changes them.
    ///
    /// # Errors
    /// When its store fails.
    pub fn change_hosted_stream(
        &mut self,
        id: StreamId,
        config: StreamConfig,
        stays_replicated: bool,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Result<bool, ApiError> {
        let entry = self.streams.get_mut(&id).ok_or(ErrorKind::StreamNotFound)?;
        if let Some(error) = entry.failed_update.take() {
            return Err(ErrorKind::StreamUpdate.with(error));
        }
        let old = entry.stream.config();
        let in_force = entry.stream.limits_in_force();
        let follows_log = stays_replicated && entry.stream.is_replicated();
        let limits = if follows_log { in_force } else { Limits::of(&config) };
        if *old == config && limits == in_force {
            return Ok(true);
        }
        let wanted = limits.applied_to(&config);
        let expires_first = follows_log && entry.stream.leads() && raises_age(old, &config);
        let update = move |store: &mut dyn Store| {
            if expires_first {
                // An update expires what is due, which a follower's timer may have done already.
                store.update_config(store.config().clone(), now)?;
            }
            store.update_config(wanted, now)?;
            // A replica may not sync for minutes, and recovery expires by the age that it finds.
            if follows_log { store.sync().map(drop) } else { Ok(()) }
        };
        if !entry.changes_slowly() || entry.is_busy() {
            let updated = update(entry.stream.store());
            self.adopt_config(id, config, now, out);
            return updated.map(|()| true).map_err(|error| ErrorKind::StreamUpdate.with(error));
        }
        self.spawn_on_store(
            id,
            self.cost_by_size(id),
            update,
            move |engine, updated: StoreResult<()>, now, out| {
                engine.adopt_config(id, config, now, out);
                if let Some(entry) = engine.streams.get_mut(&id) {
                    entry.failed_update = updated.err();
                }
            },
        );
        Ok(false)
    }

    /// Creates a consumer, opens the one stored by an earlier run, or updates the running one. A replica stays idle
    /// until the cluster drives it. Returns the consumer's id.
    /// A consumer that has no state on this server yet starts with `initial`. [`Shard::convert_consumer`] must follow
    /// unless the consumer stays in its group.
    ///
    /// A task creates a consumer that must search a large stream: the result is then `None`, and the call must be repeated
    /// once the stream [`can_apply`](Shard::can_apply).
    ///
    /// # Errors
    /// When its files cannot be created or read, or the update is not allowed.
    #[expect(clippy::too_many_arguments, reason = "`now` and `out` come with every call")]
    pub fn host_consumer(
        &mut self,
        stream: StreamId,
        name: &str,
        config: ConsumerConfig,
        created: DateTime,
        is_replica: bool,
        initial: Option<ConsumerState>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Result<Option<ConsumerId>, ApiError> {
        if let Some(id) = self.hosted_consumer(stream, name) {
            if let Some(entry) = self.streams.consumer_mut(id)
                && entry.handover == Handover::Created
            {
                entry.handover = Handover::None;
                self.pump_consumer(id, now, out);
            }
            if self.streams.consumer(id).is_some_and(|entry| *entry.consumer.config() != config) {
                self.change_consumer(id, config, Consumer::follow_config, now, out)?;
                if self.streams.consumer(id).is_some_and(|entry| entry.consumer.is_replica()) {
                    self.store_replica_config(id, now, out);
                }
            }
            return Ok(Some(id));
        }
        let not_found = || ApiError::from(ErrorKind::StreamNotFound);
        let entry = self.streams.get_mut(&stream).ok_or_else(not_found)?;
        if let Some(error) = entry.failed_update.take() {
            return Err(not_created(name, &error, out));
        }
        // A stream that rests is starting, and its consumers are not asked for again.
        let is_slow = !is_replica
            && !entry.is_busy()
            && !Consumer::starts_quickly(&config, entry.stream.store());
        let can_lend = entry.can_lend_to_reader();
        let (account, parent) = (entry.account.clone(), entry.name.clone());
        let storage = entry.stream.config().storage;
        let stored = self.stored_consumer(&account, &parent, name);
        // The reference writes no time for some consumers.
        let is_same = |at: DateTime| at.is_zero() || at.to_timestamp() == created.to_timestamp();
        let is_there = stored.as_ref().is_some_and(|stored| is_same(stored.created));
        if stored.is_some() && !is_there {
            self.remove_stored_consumer(&account, &parent, name, out);
        }
        let directory = self.consumer_directory(stream).ok_or_else(not_found)?;
        let mut found = self.new_consumer(stream, name, created, now).ok_or_else(not_found)?;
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
            self.spawn_on_store(
                stream,
                self.cost_by_size(stream),
                create,
                move |engine, made, now, out| {
                    engine.add_created(stream, made, now, out);
                },
            );
            return Ok(None);
        }
        let open = || open_consumer(&directory, storage, name, created, config.clone());
        // A replica's state is in its log. Any state in its files predates the log.
        let earlier = (is_replica && is_there).then(open).and_then(Result::ok);
        let earlier =
            earlier.filter(ConsumerStore::has_state).and_then(|store| store.state().ok().cloned());
        let opened =
            if is_replica { ConsumerStore::in_memory(name, config.clone()) } else { open() };
        let store = &mut self.streams.get_mut(&stream).ok_or_else(not_found)?.stream;
        // No log has the initial state of a replica, so its files must.
        let saves = is_replica && earlier.is_none() && initial.is_some();
        let made = opened.and_then(|mut own| {
            let mut committed = None;
            if is_replica {
                committed = earlier.or(initial);
            } else if let Some(state) = initial.filter(|_| !own.has_state()) {
                own.force_update(state, now)?;
            }
            let mut made = found.start(store.store(), own, &AlwaysInterested)?;
            committed.map_or(Ok(()), |state| made.restore_committed(state))?;
            Ok(made)
        });
        let added = made.and_then(|made| self.add_consumer(stream, made, now, out));
        let id = added.map_err(|error| not_created(name, &error, out))?;
        if let Some(entry) = self.streams.consumer_mut(id).filter(|_| saves) {
            entry.handover = Handover::Unsaved;
        }
        if is_replica && !saves && stored.is_none_or(|stored| !is_there || stored.config != config)
        {
            self.store_replica_config(id, now, out);
        }
        Ok(Some(id))
    }

    /// Adds the consumer that a task of [`Shard::host_consumer`] has created. That happens at once, so that it misses
    /// no change of its stream.
    fn add_created(
        &mut self,
        stream: StreamId,
        made: StoreResult<Consumer>,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        self.notify_ready(stream);
        if self.streams.get(&stream).is_none_or(|entry| entry.phase() == Phase::Ending) {
            return;
        }
        let added =
            made.and_then(|made| self.add_consumer_as(stream, made, Handover::Created, now, out));
        if let Some(entry) = self.streams.get_mut(&stream) {
            entry.failed_update = added.err();
            entry.owe_turn();
        }
    }

    /// A stream that this server has, as lists show it.
    pub fn listed_stream(&mut self, id: StreamId, now: Timestamp) -> Option<Vec<u8>> {
        let shown = InfoOptions { cluster: true, ..InfoOptions::default() };
        let info = self.stream_info(id, shown, now)?;
        crate::gojson::to_vec(&info).ok()
    }

    /// The same for a consumer.
    pub fn listed_consumer(
        &mut self,
        id: ConsumerId,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Option<Vec<u8>> {
        let info = self.consumer_info(id, false, now, out)?;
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
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let is_new = announcement == Announcement::Created;
        let Some(stream) = self.stream_of(id) else { return };
        let Some(account) = self.streams.get(&stream).map(|entry| entry.account.clone()) else {
            return;
        };
        let (call, json, awaited) = match id {
            AssetId::Stream(id) => {
                let shown = InfoOptions {
                    versions: true,
                    cluster: true,
                    did_create: is_new,
                    ..InfoOptions::default()
                };
                let Some(info) = self.stream_info(id, shown, now) else { return };
                if let Some(replica) =
                    self.replica(id).filter(|stream| is_new && stream.is_replicated())
                {
                    replica.advise(Action::Create, now);
                    self.pump_stream(id, now, out);
                }
                let is_update = announcement == Announcement::Updated;
                let call = if is_update { StreamCall::Update } else { StreamCall::Create };
                let call = Call::Stream { stream: "", call };
                (
                    call,
                    Response { kind: call.response_type(), error: None, body: info }.to_json(),
                    SyncTarget::Stream(id),
                )
            }
            AssetId::Consumer(id) => {
                self.with_consumer(id, now, out, |entry, turn| {
                    entry.consumer.reset_for_source(turn)
                });
                let Some(mut info) = self.consumer_info(id, true, now, out) else { return };
                // A replicated consumer has begun to deliver by now. Clients count on `num_pending` from before that.
                let unsent = self.streams.consumer_mut(id).and_then(|entry| entry.unsent.as_mut());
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
        let ((subject, requester), account) = (request, account.as_str());
        let replied = CompletedRequest {
            account,
            subject,
            request: b"",
            response: &json,
            is_error: false,
            requester,
        };
        self.record_response(&replied, now, out);
        let mut header = Vec::new();
        // A source learns which stream of this name it reads.
        let is_sourcing = id
            .consumer()
            .and_then(|id| self.streams.consumer(id))
            .is_some_and(|c| c.consumer.config().sourcing);
        if let Some(origin) = self.stream(stream).filter(|_| is_sourcing) {
            headers::append(&mut header, headers::STREAM_IDENTITY, &origin.identity());
        }
        self.hold(awaited, requested.respond(&call, json).with_header(header), out);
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
        let announce = move |engine: &mut Shard, deleted, _, out: &mut dyn Host| {
            let requested = requested.as_ref().map(|(account, reply)| ReplyTo { account, reply });
            let call = Call::Stream { stream: "", call: StreamCall::Delete };
            engine.announce_removal(&call, deleted, requested, out);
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
        let place = id.and_then(|id| self.place_of_consumer(id));
        id.into_iter().for_each(|id| self.remove_consumer(id, now, out));
        let awaited = place.map(|(account, stream, name)| {
            // A replica may have files from the time when it was unreplicated.
            self.remove_stored_consumer(&account, &stream, &name, out);
            let dir = paths::stream(&self.settings.store_dir, &account, &stream);
            self.keep_removed(&account, paths::consumers(&dir))
        });
        let call = crate::api::subjects::ConsumerCall::Delete;
        let call = Call::Consumer { stream: "", consumer: "", call };
        self.announce_removal(&call, Ok(awaited), requested, out);
    }

    fn announce_removal(
        &mut self,
        call: &Call<'_>,
        removed: Result<Option<SyncTarget>, ApiError>,
        requested: Option<ReplyTo<'_>>,
        out: &mut dyn Host,
    ) {
        let Some(requested) = requested else { return };
        let error = removed.as_ref().err().cloned();
        let body = crate::api::responses::Success { success: error.is_none() };
        let json = Response { kind: call.response_type(), error, body }.to_json();
        match removed.ok().flatten() {
            Some(awaited) => self.hold(awaited, requested.respond(call, json), out),
            None => {
                let message = crate::shard::Outgoing::plain(requested.reply.as_bytes(), &json);
                out.send(requested.account, crate::shard::ClientId::API, message);
            }
        }
    }
}
