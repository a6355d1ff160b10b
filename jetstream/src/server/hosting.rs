//! Streams and consumers that a cluster has assigned to this server: it was judged and agreed on elsewhere
//! that there are to be, and how they are configured.

use super::api::Answer;
use super::files::open_consumer;
use super::held::{Awaited, HeldAnswer};
use super::info::Shown;
use super::{JetStream, Level, Outside, layout};
use crate::api::responses::Response;
use crate::api::subjects::{Call, StreamCall};
use crate::api_error::{ApiError, ErrorKind};
use crate::config::{ConsumerConfig, StorageType, StreamConfig};
use crate::consumer::ConsumerStore;
use crate::consumers::AlwaysInterested;
use crate::disk::remove_dir_if_exists;
use crate::error::StoreError;
use crate::time::{DateTime, Timestamp};
use bytes::Bytes;

/// Who is to be told that something was made.
#[derive(Clone, Copy, Debug)]
pub struct Asked<'a> {
    /// The account in which the answer is sent.
    pub account: &'a str,
    /// Where.
    pub reply: &'a str,
}

impl JetStream {
    /// The id of a stream that this server has.
    pub fn hosted(&self, account: &str, stream: &str) -> Option<u64> {
        self.stream_id(account, stream)
    }

    /// The id of a consumer that this server has.
    pub fn hosted_consumer(&self, stream: u64, consumer: &str) -> Option<u64> {
        self.streams.get(&stream)?.consumers.get(consumer).copied()
    }

    /// Makes a stream, or opens the one that is there from an earlier start. Its consumers follow by
    /// themselves. One of several copies does nothing before it is told to. Returns its id, and whether it is
    /// new.
    ///
    /// # Errors
    /// When its files cannot be made or read.
    pub fn host_stream(
        &mut self,
        account: &str,
        config: StreamConfig,
        created: DateTime,
        is_copy: bool,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> Result<(u64, bool), ApiError> {
        let dir = layout::stream(&self.settings.store_dir, account, &config.name);
        let path = [dir.clone()];
        let found = if config.storage == StorageType::File && self.disk.exists(&dir) {
            let (mut found, _) = self.files().open_together(account, &path, now);
            found.pop().and_then(Result::ok)
        } else {
            None
        };
        let is_same = |meta: &crate::config::StreamMeta| {
            meta.created.to_timestamp() == created.to_timestamp()
                && meta.config.storage == config.storage
        };
        let Some(found) = found.filter(|found| is_same(&found.meta)) else {
            // What is left of another stream of that name is no part of this one.
            if let Err(error) = remove_dir_if_exists(self.disk.as_ref(), &dir) {
                return Err(ErrorKind::StreamCreate.with(error));
            }
            let created = created.to_timestamp();
            let id = self.open_new_stream(account, config, created, is_copy, now, out)?;
            return Ok((id, true));
        };
        let store = self.files().open_store(account, &found.meta.config, found.meta.created, now);
        let store = store.and_then(|mut store| {
            if found.meta.config != config {
                store.update_config(config.clone(), now)?;
            }
            Ok(store)
        });
        let store = store.map_err(|error| {
            let text = format!("Error recreating stream '{account} > {}': {error}", config.name);
            out.log(Level::Error, &text);
            ErrorKind::StreamCreate.with(error)
        })?;
        let created = created.to_timestamp();
        let id = self.add_copy(account, config, created, store, is_copy, now, out);
        if !is_copy {
            self.begin_stream(id, now, out);
        }
        Ok((id, false))
    }

    /// Changes a stream as it was decided.
    ///
    /// # Errors
    /// Those of its store.
    pub fn change_hosted_stream(
        &mut self,
        id: u64,
        config: StreamConfig,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> Result<(), ApiError> {
        let entry = self.streams.get_mut(&id).ok_or(ErrorKind::StreamNotFound)?;
        if *entry.stream.config() == config {
            return Ok(());
        }
        let updated = entry.stream.store().update_config(config.clone(), now);
        self.adopt_config(id, config, now, out);
        updated.map_err(|error| ErrorKind::StreamUpdate.with(error))
    }

    /// Makes a consumer, opens the one that is there from an earlier start, or changes the one that runs. One
    /// whose state other servers have too does nothing before it is told to. Returns its id, and whether it is
    /// new.
    ///
    /// # Errors
    /// When its files cannot be made or read, or it cannot be changed so.
    #[expect(clippy::too_many_arguments, reason = "`now` and `out` come with every call")]
    pub fn host_consumer(
        &mut self,
        stream: u64,
        name: &str,
        config: ConsumerConfig,
        created: DateTime,
        is_copy: bool,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> Result<(u64, bool), ApiError> {
        if let Some(id) = self.hosted_consumer(stream, name) {
            self.change_consumer(id, config, now, out)?;
            return Ok((id, false));
        }
        let not_found = || ApiError::from(ErrorKind::StreamNotFound);
        let storage = self.streams.get(&stream).ok_or_else(not_found)?.stream.config().storage;
        let directory = self.consumer_directory(stream).ok_or_else(not_found)?;
        let is_there = !is_copy && self.disk.exists(&directory.path.join(name));
        let mut found = self.new_consumer(stream, name, created, now).ok_or_else(not_found)?;
        (found.recovering, found.asleep) = (is_there, is_copy);
        let store = &mut self.streams.get_mut(&stream).ok_or_else(not_found)?.stream;
        let opened = if is_copy {
            // The log that the servers share has its state.
            ConsumerStore::in_memory(name, config)
        } else {
            open_consumer(&directory, storage, name, created, config)
        };
        let made = opened
            .and_then(|own| found.start(store.store(), own, &AlwaysInterested))
            .and_then(|made| self.add_consumer(stream, made, now, out));
        let id = made.map_err(|error: StoreError| {
            out.log(Level::Error, &format!("Error creating consumer '{name}': {error}"));
            ErrorKind::ConsumerCreate.with("error creating store for consumer")
        })?;
        Ok((id, !is_there))
    }

    /// A stream that this server has, as lists show it.
    pub fn listed_stream(&mut self, id: u64, now: Timestamp) -> Option<Vec<u8>> {
        let shown = Shown { cluster: true, ..Shown::default() };
        let info = self.stream_info(id, shown, now)?;
        crate::gojson::to_vec(&info).ok()
    }

    /// The same for a consumer.
    pub fn listed_consumer(
        &mut self,
        id: u64,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> Option<Vec<u8>> {
        let info = self.consumer_info(id, false, now, out)?;
        crate::gojson::to_vec(&info).ok()
    }

    /// Tells who asked for a stream that there is one, once that survives a power loss.
    pub fn announce_stream(
        &mut self,
        id: u64,
        asked: Asked<'_>,
        is_update: bool,
        now: Timestamp,
        out: &mut dyn Outside,
    ) {
        let shown = Shown { versions: true, did_create: !is_update, ..Shown::default() };
        let Some(info) = self.stream_info(id, shown, now) else { return };
        let name = info.config.name.clone();
        let call = if is_update { StreamCall::Update } else { StreamCall::Create };
        let call = Call::Stream { stream: &name, call };
        let json = Response { kind: call.response_type(), error: None, body: info }.to_json();
        self.hold_answer(Awaited::Stream(id), &call, asked, json, out);
    }

    /// The same for a consumer.
    pub fn announce_consumer(
        &mut self,
        id: u64,
        asked: Asked<'_>,
        is_new: bool,
        now: Timestamp,
        out: &mut dyn Outside,
    ) {
        let Some(info) = self.consumer_info(id, true, now, out) else { return };
        let call = Call::ConsumerCreate { stream: "" };
        let json = Response { kind: call.response_type(), error: None, body: info }.to_json();
        let awaited = if is_new { Awaited::Creation(id) } else { Awaited::Consumer(id) };
        self.hold_answer(awaited, &call, asked, json, out);
    }

    fn hold_answer(
        &mut self,
        awaited: Awaited,
        call: &Call<'_>,
        asked: Asked<'_>,
        json: Vec<u8>,
        out: &mut dyn Outside,
    ) {
        let reply = Bytes::copy_from_slice(asked.reply.as_bytes());
        let answer = HeldAnswer::new(call, asked.account, reply, Answer::new(json).json);
        self.hold(awaited, answer, out);
    }

    /// Deletes a stream with its consumers; who asked for that is told once it is durable.
    pub fn remove_hosted_stream(
        &mut self,
        id: u64,
        asked: Option<Asked<'_>>,
        now: Timestamp,
        out: &mut dyn Outside,
    ) {
        let deleted = self.delete_stream(id, now, out);
        let call = Call::Stream { stream: "", call: StreamCall::Delete };
        self.announce_removal(&call, deleted, asked, out);
    }

    /// Deletes a consumer; who asked for that is told once it is durable.
    pub fn remove_hosted_consumer(
        &mut self,
        id: u64,
        asked: Option<Asked<'_>>,
        now: Timestamp,
        out: &mut dyn Outside,
    ) {
        let Some(entry) = self.consumers.get(&id) else { return };
        let stream = self.streams.get(&entry.stream);
        let place = stream.map(|stream| (stream.account.clone(), stream.name.clone()));
        self.remove_consumer(id, now, out);
        let awaited = place.map(|(account, stream)| {
            let dir = layout::stream(&self.settings.store_dir, &account, &stream);
            self.keep_removed(&account, layout::consumers(&dir))
        });
        let call = crate::api::subjects::ConsumerCall::Delete;
        let call = Call::Consumer { stream: "", consumer: "", call };
        self.announce_removal(&call, Ok(awaited), asked, out);
    }

    fn announce_removal(
        &mut self,
        call: &Call<'_>,
        removed: Result<Option<Awaited>, ApiError>,
        asked: Option<Asked<'_>>,
        out: &mut dyn Outside,
    ) {
        let Some(asked) = asked else { return };
        let error = removed.as_ref().err().cloned();
        let body = crate::api::responses::Success { success: error.is_none() };
        let json = Response { kind: call.response_type(), error, body }.to_json();
        match removed.ok().flatten() {
            Some(awaited) => self.hold_answer(awaited, call, asked, json, out),
            None => {
                let message = super::Outgoing::plain(asked.reply.as_bytes(), &json);
                out.send(asked.account, super::ClientId::API, message);
            }
        }
    }
}
