//! Restores: what a client sends on its way into a stream (spec 07c §C6, spec 10b §4.4).
//!
//! The stream is made of it as it arrives, beside the account's streams. Complete, it is moved to
//! its place and taken in like a stream that is found at start; anything else removes it again. The client
//! is told what went wrong when it has sent everything.
//!
//! All that takes time by what the archive holds is done by tasks ([`Unpacker`]): the engine only looks at
//! what came of one, and starts the next.

use super::advisory::TransferEvent;
use super::api::{Outcome, Request};
use super::beside::Task;
use super::commit::Owner;
use super::files::Opened;
use super::info::Shown;
use super::schedule::Asset;
use super::unpacking::{Complete, Placed, Plan, Unpacker, failed};
use super::usage::Claim;
use super::{
    Assignments, ClientId, Incoming, JetStream, Level, Outgoing, Outside, Scope, Target, layout,
};
use crate::api::decode::is_empty;
use crate::api::requests::RestoreRequest;
use crate::api::responses::{Nothing, Response, RestoreStarted};
use crate::api::shapes;
use crate::api::subjects::{Call, StreamCall};
use crate::api_error::{ApiError, ErrorKind};
use crate::clock::ClockStep;
use crate::config::StreamConfig;
use crate::disk::remove_dir_if_exists;
use crate::stream::{Action, RecentIds};
use crate::text::friendly_bytes;
use crate::time::{DateTime, Timestamp};
use bytes::Bytes;
use serde_json::Value;
use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// How long the client may take for a chunk.
const CHUNK_WAIT: Duration = Duration::from_secs(5);
/// Bytes of chunks that may wait to be unpacked. Clients wait for each one to be acknowledged, or for
/// a few together.
const MOST_WAITING: usize = 32 << 20;
/// Stands for a chunk that is not looked at any more.
const PASSED_OVER: &[u8] = b"-";

/// An archive being unpacked.
pub(super) struct Restoring {
    account: String,
    /// What the stream is to be like.
    config: StreamConfig,
    /// When it counts as created, if not as the archive says.
    created: Option<DateTime>,
    /// Where the archive is unpacked.
    dir: PathBuf,
    /// What does the work, unless a task has it.
    unpacker: Option<Unpacker>,
    task: Option<Arc<Task>>,
    /// Chunks with their reply subjects; the first one is being unpacked. An empty one is the end.
    chunks: VecDeque<(Bytes, Bytes)>,
    waiting_bytes: usize,
    /// Why there will be no stream. The client is told when it has sent everything.
    failed: Option<ApiError>,
    /// The archive is being made a stream, whose name is taken.
    is_placed: bool,
    received_bytes: u64,
    deadline: Timestamp,
    client: Value,
    started: Timestamp,
}

impl Restoring {
    /// The wall clock was set.
    pub(super) fn clock_stepped(&mut self, step: ClockStep) {
        step.shift([&mut self.deadline, &mut self.started]);
    }

    fn label(&self) -> String {
        format!("'{} > {}'", self.account, self.config.name)
    }
}

/// What came of a task.
enum Step {
    /// A part was unpacked; whether there is more of what has arrived.
    Unpacked(Box<Unpacker>, Result<bool, ApiError>),
    /// All of it was.
    Complete(Result<Box<Complete>, ApiError>),
    /// It is in its place, and open.
    Placed(Result<(Box<Placed>, Option<Box<RecentIds>>), ApiError>),
}

impl JetStream {
    /// Starts a restore.
    pub(super) fn restore_request(
        &mut self,
        name: &str,
        request: &Request<'_>,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> Outcome<RestoreStarted> {
        self.admit(request)?;
        if is_empty(request.body) {
            return Err(ErrorKind::BadRequest.into());
        }
        let asked: RestoreRequest = self.read(request, &shapes::RESTORE_REQUEST, out)?;
        let mut config = asked.config;
        if config.name.is_empty() {
            name.clone_into(&mut config.name);
        }
        if config.name != name {
            return Err(ErrorKind::StreamMismatch.into());
        }
        if name.contains(['/', '\\']) {
            return Err(ErrorKind::StreamNameContainsPathSeparators.into());
        }
        let account = request.account;
        let config = {
            let assignments = self.control.assignments();
            let scope = Scope::Server(&assignments);
            let config = self.validate_in(scope, account, &config, false)?;
            self.check_limits_in(scope, account, &config, config.max_bytes.max(0), true)?;
            config
        };
        if self.is_taken(account, name) {
            return Err(ErrorKind::StreamNameExistRestoreFailed.into());
        }
        Ok(self.start_restore(account, config, None, request.requester.info(), now, out).1)
    }

    /// Starts to take the archive of a stream that is decided on. In a cluster the stream gets the time `created` of
    /// its assignment. Returns the id of the restore, and the answer for the client.
    pub fn start_restore(
        &mut self,
        account: &str,
        config: StreamConfig,
        created: Option<DateTime>,
        client: Value,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> (u64, RestoreStarted) {
        let name = &config.name.clone();
        out.log(Level::Info, &format!("Starting restore for stream '{account} > {name}'"));
        self.advise_transfer(account, name, TransferEvent::RestoreCreate, &client, now, out);
        let id = self.next_id();
        let unique = self.random.id();
        let dir =
            layout::snapshots(&self.settings.store_dir, account).join(format!("snap-{unique}"));
        let unpacker = Some(Unpacker::new(self.plan(account, &config, &dir)));
        let deliver_subject = format!("$JS.SNAPSHOT.RESTORE.{name}.{unique}");
        out.subscribe(account, ClientId::API, &deliver_subject, None, Target::Restore(id));
        let deadline = now.saturating_add(CHUNK_WAIT);
        let restoring = Restoring {
            account: account.to_owned(),
            config,
            created,
            unpacker,
            task: None,
            chunks: VecDeque::new(),
            waiting_bytes: 0,
            failed: None,
            is_placed: false,
            dir,
            received_bytes: 0,
            deadline,
            client,
            started: now,
        };
        self.restores.insert(id, restoring);
        self.schedule.arm(Asset::Restore(id), Some(deadline));
        (id, RestoreStarted { deliver_subject })
    }

    /// Whether a restore has not ended yet.
    pub fn is_restoring(&self, id: u64) -> bool {
        self.restores.contains_key(&id)
    }

    /// How a stream is to be made.
    fn plan(&self, account: &str, config: &StreamConfig, dir: &Path) -> Plan {
        let usage = self.accounts.get(account).map(|state| state.usage.clone()).unwrap_or_default();
        let room_for_files = self.room_for_archive(account, config);
        Plan {
            disk: self.disk.clone(),
            settings: self.settings.clone(),
            secrets: self.secrets.clone(),
            spread: self.spread.clone(),
            account: account.to_owned(),
            config: config.clone(),
            dir: dir.to_owned(),
            consumer_limits: self.consumer_limits(account, config.num_replicas),
            // What the stream reserves is there for it.
            room: room_for_files.saturating_add(u64::try_from(config.max_bytes).unwrap_or(0)),
            room_for_files,
            claim: Claim::new(self.usage.clone(), &usage, config),
        }
    }

    /// A chunk arrived, or the end.
    pub(super) fn restore_chunk(
        &mut self,
        id: u64,
        message: &Incoming,
        now: Timestamp,
        out: &mut dyn Outside,
    ) {
        let Some(restoring) = self.restores.get_mut(&id) else { return };
        restoring.deadline = now.saturating_add(CHUNK_WAIT);
        restoring.received_bytes += message.payload.len() as u64;
        if message.reply.is_empty() {
            let label = restoring.label();
            let text = format!("restore for stream {label} requires reply subject for each chunk");
            out.log(Level::Warn, &text);
            // It ends here, and nobody can be told.
            restoring.chunks.push_back((Bytes::new(), Bytes::new()));
            return self.fail_restore(id, failed(text), now, out);
        }
        let is_passed_over = restoring.failed.is_some() && !message.payload.is_empty();
        let chunk =
            if is_passed_over { Bytes::from_static(PASSED_OVER) } else { message.payload.clone() };
        restoring.waiting_bytes += chunk.len();
        restoring.chunks.push_back((message.reply.clone(), chunk));
        if restoring.waiting_bytes > MOST_WAITING && restoring.failed.is_none() {
            let error = failed("more chunks than can wait to be unpacked");
            return self.fail_restore(id, error, now, out);
        }
        self.go_on_restoring(id, now, out);
    }

    /// There will be no stream. What was unpacked is removed, when no task is at work for it any more.
    fn fail_restore(&mut self, id: u64, error: ApiError, now: Timestamp, out: &mut dyn Outside) {
        let Some(restoring) = self.restores.get_mut(&id) else { return };
        restoring.failed.get_or_insert(error);
        for (_, chunk) in restoring.chunks.iter_mut().filter(|(_, chunk)| !chunk.is_empty()) {
            *chunk = Bytes::from_static(PASSED_OVER);
        }
        restoring.waiting_bytes = restoring.chunks.iter().map(|(_, chunk)| chunk.len()).sum();
        if restoring.task.is_none() {
            restoring.is_placed = false;
            restoring.unpacker = None;
            let dir = restoring.dir.clone();
            self.remove_unpacked_dir(&dir, out);
        }
        self.go_on_restoring(id, now, out);
    }

    /// Has the first chunk that waits unpacked, unless a task is at work.
    fn go_on_restoring(&mut self, id: u64, now: Timestamp, out: &mut dyn Outside) {
        let Some(restoring) = self.restores.get_mut(&id) else { return };
        if restoring.task.is_some() {
            return;
        }
        if restoring.failed.is_some() {
            while let Some((reply, chunk)) = restoring.chunks.pop_front() {
                if chunk.is_empty() {
                    let error = restoring.failed.take().unwrap_or_default();
                    return self.end_restore(id, &reply, Err(error), now, out);
                }
                restoring.waiting_bytes -= chunk.len();
                out.send(&restoring.account, ClientId::API, Outgoing::plain(&reply, b""));
            }
            return;
        }
        let Some((_, chunk)) = restoring.chunks.front().cloned() else { return };
        let Some(mut unpacker) = restoring.unpacker.take() else { return };
        let task = if chunk.is_empty() {
            Task::new(move || Step::Complete(unpacker.finish(now).map(Box::new)))
        } else {
            Task::new(move || {
                unpacker.feed(&chunk);
                let more = unpacker.unpack(now);
                Step::Unpacked(Box::new(unpacker), more)
            })
        };
        self.start_restore_task(id, task);
    }

    fn start_restore_task(&mut self, id: u64, task: Arc<Task>) {
        let Some(restoring) = self.restores.get_mut(&id) else { return };
        restoring.task = Some(task.clone());
        self.tasks.push(&restoring.account, Owner::Restore(id), task);
    }

    /// A task of a restore was run.
    pub(super) fn end_restore_task(&mut self, id: u64, now: Timestamp, out: &mut dyn Outside) {
        self.tasks.ended();
        let Some(restoring) = self.restores.get_mut(&id) else { return };
        let Some(step) = restoring.task.take().and_then(|task| task.take::<Step>()) else { return };
        restoring.deadline = now.saturating_add(CHUNK_WAIT);
        if let Some(error) = restoring.failed.clone() {
            if let Step::Placed(Ok((mut placed, _))) = step {
                // The first error is the one to tell.
                let _ = placed.store.delete();
            }
            return self.fail_restore(id, error, now, out);
        }
        let error = match step {
            Step::Unpacked(mut unpacker, Ok(true)) => {
                let task = Task::new(move || {
                    let more = unpacker.unpack(now);
                    Step::Unpacked(unpacker, more)
                });
                return self.start_restore_task(id, task);
            }
            Step::Unpacked(unpacker, Ok(false)) => {
                restoring.unpacker = Some(*unpacker);
                if let Some((reply, chunk)) = restoring.chunks.pop_front() {
                    restoring.waiting_bytes -= chunk.len();
                    let account = &restoring.account;
                    out.send(account, ClientId::API, Outgoing::plain(&reply, b""));
                }
                return self.go_on_restoring(id, now, out);
            }
            Step::Complete(Ok(complete)) => match self.place_restored(id, complete, now) {
                Ok(()) => return,
                Err(error) => error,
            },
            Step::Placed(Ok((placed, ids))) => match self.take_in(id, *placed, ids, now, out) {
                Ok(stream) => {
                    let reply = self.restores.get_mut(&id).and_then(|r| r.chunks.pop_front());
                    let reply = reply.map(|(reply, _)| reply).unwrap_or_default();
                    return self.end_restore(id, &reply, Ok(stream), now, out);
                }
                Err(error) => error,
            },
            Step::Unpacked(_, Err(error))
            | Step::Complete(Err(error))
            | Step::Placed(Err(error)) => error,
        };
        self.fail_restore(id, error, now, out);
    }

    /// The wait for a chunk may be over.
    pub(super) fn tick_restore(&mut self, id: u64, now: Timestamp, out: &mut dyn Outside) {
        let Some(restoring) = self.restores.get(&id) else { return };
        if restoring.deadline > now || !restoring.chunks.is_empty() {
            // While there is something to unpack, it is not the client that is waited for.
            let deadline = restoring.deadline.max(now.saturating_add(CHUNK_WAIT));
            return self.schedule.arm(Asset::Restore(id), Some(deadline));
        }
        let text = format!("restore for stream {} is stalled", restoring.label());
        out.log(Level::Warn, &text);
        self.forget_restore(id, out);
    }

    /// The stream is complete: it is moved to its place and opened there.
    fn place_restored(
        &mut self,
        id: u64,
        mut complete: Box<Complete>,
        now: Timestamp,
    ) -> Result<(), ApiError> {
        let Some(restoring) = self.restores.get(&id) else {
            return Err(ErrorKind::StreamNotFound.into());
        };
        // What was true when it began may not be so any more.
        let config = self.check_restored(
            &self.control.assignments(),
            &restoring.account,
            &restoring.config,
        )?;
        if let Some(restoring) = self.restores.get_mut(&id) {
            restoring.is_placed = true;
            restoring.config = config.clone();
            restoring.created.into_iter().for_each(|created| complete.set_created(created));
        }
        let task = Task::new(move || {
            Step::Placed(complete.place(&config, now).map(|mut placed| {
                let ids = RecentIds::of(&mut *placed.store, now);
                (Box::new(placed), ids)
            }))
        });
        self.start_restore_task(id, task);
        Ok(())
    }

    /// Whether there may be such a stream now; its configuration.
    fn check_restored(
        &self,
        assignments: &Assignments,
        account: &str,
        requested: &StreamConfig,
    ) -> Result<StreamConfig, ApiError> {
        if self.is_taken(account, &requested.name) {
            return Err(ErrorKind::StreamNameExistRestoreFailed.into());
        }
        let scope = Scope::Server(assignments);
        let config = self.validate_in(scope, account, requested, false)?;
        self.check_limits_in(scope, account, &config, config.max_bytes.max(0), true)?;
        self.check_new_stream(assignments, account, &config)?;
        Ok(config)
    }

    /// Whether an archive is being made a stream of that name.
    pub(super) fn is_being_placed(&self, account: &str, name: &str) -> bool {
        self.restores.values().any(|restoring| {
            restoring.is_placed && restoring.account == account && restoring.config.name == name
        })
    }

    /// Takes in what was opened as a stream with its consumers.
    fn take_in(
        &mut self,
        restore: u64,
        placed: Placed,
        ids: Option<Box<RecentIds>>,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> Result<u64, ApiError> {
        let Placed { mut store, meta, consumers, consumers_in_memory, claim } = placed;
        let Some(restoring) = self.restores.get_mut(&restore) else {
            return Err(ErrorKind::StreamNotFound.into());
        };
        restoring.is_placed = false;
        let (account, config) = (restoring.account.clone(), restoring.config.clone());
        let (account, has_other_time) = (account.as_str(), restoring.created.is_some());
        // Other streams may have come meanwhile.
        let assigned = {
            let mut assignments = self.control.assignments();
            let checked = self.check_restored(&assignments, account, &config);
            checked.map(|_| assignments.assign(account, &config))
        };
        if let Err(error) = assigned {
            // The first error is the one to tell.
            let _ = store.delete();
            return Err(error);
        }
        let created = if meta.created.is_zero() { now.to_date_time() } else { meta.created };
        let created = created.to_timestamp();
        drop(claim);
        let id = self.add_stream(account, config.clone(), created, store, now, out);
        if let Some(entry) = self.streams.get_mut(&id) {
            entry.stream.set_recent_ids(ids);
            entry.stream.advise(Action::Create, now);
        }
        self.opened = Opened::consumers(account, &config, consumers_in_memory);
        let recovered = consumers.into_iter().try_for_each(|found| {
            let recovered = found.and_then(|consumer| match consumer.offline {
                Some(reason) => Err(format!("consumer {:?}: {reason}", consumer.name)),
                None => self.recover_consumer(id, consumer, now, out),
            });
            recovered.map_err(|error| {
                failed(format!("error restoring consumer: {}", error.trim_start()))
            })
        });
        self.opened = Opened::default();
        let updated = recovered.and_then(|()| match self.streams.get_mut(&id) {
            Some(entry) if meta.config != config => {
                entry.stream.update_config(config, now).map_err(failed)
            }
            // Only the files change, so there is no advisory of an update.
            Some(entry) if has_other_time => entry
                .stream
                .store()
                .update_config(config, now)
                .map_err(|error| failed(error.to_string())),
            _ => Ok(()),
        });
        if let Err(error) = updated {
            // The first error is the one to tell.
            let _ = self.delete_stream(id, now, out);
            return Err(error);
        }
        self.begin_stream(id, now, out);
        Ok(id)
    }

    /// Ends a restore: who listens is told, and the client, if it can be.
    fn end_restore(
        &mut self,
        id: u64,
        reply: &[u8],
        outcome: Result<u64, ApiError>,
        now: Timestamp,
        out: &mut dyn Outside,
    ) {
        let Some(restoring) = self.forget_restore(id, out) else { return };
        let Restoring { account, config, received_bytes, client, started, .. } = &restoring;
        let event = TransferEvent::RestoreComplete(*started, *received_bytes);
        self.advise_transfer(account, &config.name, event, client, now, out);
        let call = Call::Stream { stream: &config.name, call: StreamCall::Create };
        let kind = call.response_type();
        let size = friendly_bytes(i64::try_from(*received_bytes).unwrap_or(i64::MAX));
        let (label, took) = (restoring.label(), super::elapsed(*started, now));
        let shown = Shown { versions: true, ..Shown::default() };
        let info = outcome.map(|stream| self.stream_info(stream, shown, now));
        let json = match info {
            Ok(body) => {
                let text = format!("Completed restore of {size} for stream {label} in {took}");
                out.log(Level::Info, &text);
                Response { kind, error: None, body }.to_json()
            }
            Err(error) => {
                let why = &error.description;
                let text = format!("Restore failed for {size} for stream {label} in {took}: {why}");
                out.log(Level::Warn, &text);
                Response { kind, error: Some(error), body: Nothing {} }.to_json()
            }
        };
        if !reply.is_empty() {
            out.send(account, ClientId::API, Outgoing::plain(reply, &json));
        }
    }

    /// Takes nothing more for a restore, and removes what was unpacked and not moved.
    fn forget_restore(&mut self, id: u64, out: &mut dyn Outside) -> Option<Restoring> {
        let restoring = self.restores.remove(&id)?;
        self.schedule.forget(Asset::Restore(id));
        out.unsubscribe_all(Target::Restore(id));
        self.remove_unpacked_dir(&restoring.dir, out);
        Some(restoring)
    }

    /// Removes what interrupted restores of an account left.
    pub(super) fn remove_unpacked(&self, account: &str, out: &mut dyn Outside) {
        self.remove_unpacked_dir(&layout::snapshots(&self.settings.store_dir, account), out);
    }

    fn remove_unpacked_dir(&self, dir: &Path, out: &mut dyn Outside) {
        if let Err(error) = remove_dir_if_exists(self.disk.as_ref(), dir) {
            out.log(Level::Warn, &format!("Could not remove {}: {error}", dir.display()));
        }
    }
}
