//! Restores: turning a client's archive into a stream.
//!
//! The stream is built as the archive arrives, in a directory beside the account's streams. Once complete, it is moved
//! into place and added like a stream recovered at start-up; on any failure it is removed. The client gets the error
//! after it has sent everything.
//!
//! Tasks do all work whose cost depends on the archive ([`Unpacker`]): the engine only handles a task's result, and
//! starts the next.

use super::unpack::{Complete, Placed, Plan, Unpacker, failed};
use crate::api::error::{ApiError, ErrorKind};
use crate::api::responses::{EmptyBody, Response, RestoreStarted};
use crate::api::subjects::{Call, StreamCall};
use crate::config::StreamConfig;
use crate::disk::DiskJob;
use crate::shard::accounts::usage::Claim;
use crate::shard::advisory::TransferEvent;
use crate::shard::api::dispatch::{ApiResult, Request, Served};
use crate::shard::api::info::InfoOptions;
use crate::shard::catalog::{Assignments, Scope, check_replicas};
use crate::shard::recovery::files::Opened;
use crate::shard::recovery::paths;
use crate::shard::scheduler::job::JobClass;
use crate::shard::scheduler::run_queue::{MAX_CONSUMERS_PER_TURN, Progress};
use crate::shard::scheduler::store_queue::Phase;
use crate::shard::timers::Asset;
use crate::shard::{ClientId, Host, Incoming, Level, Outgoing, RestoreId, Shard, StreamId, Target};
use crate::store::Store;
use crate::stream::{Action, RecentIds};
use crate::text::friendly_bytes;
use crate::util::clock::ClockStep;
use crate::util::time::{DateTime, Timestamp};
use bytes::Bytes;
use serde_json::Value;
use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// How long the client may take for a chunk.
const CHUNK_WAIT: Duration = Duration::from_secs(5);
/// Restores of one account on a shard. On a single server they count as streams only when they end.
const MAX_RESTORES: usize = 64;
/// Bytes of chunks that may wait to be unpacked. Clients wait for each one to be acknowledged, or for
/// a few together.
const MAX_WAITING: usize = 32 << 20;
/// The placeholder for a chunk that is discarded after a failure.
const PASSED_OVER: &[u8] = b"-";

/// An archive being unpacked.
pub(crate) struct Restoring {
    account: String,
    /// The stream's configuration.
    config: StreamConfig,
    /// The creation time, if it overrides the archive's.
    created: Option<DateTime>,
    /// Where the archive is unpacked.
    dir: PathBuf,
    /// The unpacker, unless a task has it.
    unpacker: Option<Unpacker>,
    has_job: bool,
    /// Chunks with their reply subjects; the first one is being unpacked. An empty one is the end.
    chunks: VecDeque<(Bytes, Bytes)>,
    waiting_bytes: usize,
    /// Why the restore has failed. The client gets the error after it has sent everything.
    failed: Option<ApiError>,
    /// The stream is being moved into place, and its name is reserved.
    is_placed: bool,
    received_bytes: u64,
    deadline: Timestamp,
    client: Value,
    started: Timestamp,
}

impl Restoring {
    /// Follows a step of the wall clock.
    pub(crate) fn clock_stepped(&mut self, step: ClockStep) {
        step.shift([&mut self.deadline, &mut self.started]);
    }

    fn label(&self) -> String {
        format!("'{} > {}'", self.account, self.config.name)
    }
}

/// The result of a restore task.
enum Step {
    /// A part was unpacked; `true` if more received data remains.
    Unpacked(Box<Unpacker>, Result<bool, ApiError>),
    /// The whole archive was unpacked.
    Complete(Result<Box<Complete>, ApiError>),
    /// It is in its place, and open.
    Placed(Result<(Box<Placed>, Option<Box<RecentIds>>), ApiError>),
}

impl Shard {
    /// Starts a restore.
    pub(crate) fn restore_request(
        &mut self,
        request: &Request<'_>,
        config: &StreamConfig,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Served {
        let (account, name) = (request.account, request.call.stream());
        let planner = self.catalog.planner(account);
        let config = planner.restore(&self.catalog.assignments(), config)?;
        if self.is_taken(account, name) {
            return Err(ErrorKind::StreamNameExistRestoreFailed.into());
        }
        if self.restores.values().filter(|other| other.account == account).count() >= MAX_RESTORES {
            let reason = "the account has too many restores in progress";
            return Err(ErrorKind::StreamTooManyRequests.because(reason));
        }
        let (_, started) =
            self.start_restore(account, config, None, request.requester.info(), now, out);
        Ok(Some(request.response(started)))
    }

    /// Starts receiving the archive of a validated stream. In a cluster, `created` is the time of the stream's
    /// assignment. Returns the id of the restore, and the reply for the client.
    pub fn start_restore(
        &mut self,
        account: &str,
        config: StreamConfig,
        created: Option<DateTime>,
        client: Value,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> (RestoreId, RestoreStarted) {
        let name = &config.name.clone();
        out.log(Level::Info, &format!("Starting restore for stream '{account} > {name}'"));
        self.advise_transfer(account, name, TransferEvent::RestoreCreate, &client, now, out);
        let id = self.next_id(RestoreId::new);
        let unique = self.random.id();
        let dir =
            paths::snapshots(&self.settings.store_dir, account).join(format!("snap-{unique}"));
        let unpacker = Some(Unpacker::new(self.plan(account, &config, &dir)));
        let deliver_subject = format!("$JS.SNAPSHOT.RESTORE.{name}.{unique}");
        out.subscribe(account, ClientId::API, &deliver_subject, None, Target::Restore(id));
        let deadline = now.saturating_add(CHUNK_WAIT);
        let restoring = Restoring {
            account: account.to_owned(),
            config,
            created,
            unpacker,
            has_job: false,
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
    pub fn is_restoring(&self, id: RestoreId) -> bool {
        self.restores.contains_key(&id)
    }

    /// The plan for building a restored stream.
    fn plan(&self, account: &str, config: &StreamConfig, dir: &Path) -> Plan {
        let usage = self.accounts.get(account).map(|state| state.usage.clone()).unwrap_or_default();
        let room_for_files = self.catalog.planner(account).room_for_archive(config);
        Plan {
            disk: self.disk.clone(),
            settings: self.settings.clone(),
            secrets: self.secrets.clone(),
            parallel_for: self.parallel_for.clone(),
            account: account.to_owned(),
            config: config.clone(),
            dir: dir.to_owned(),
            consumer_limits: self.consumer_limits(account, config.num_replicas),
            // The stream may also use its own reservation.
            room: room_for_files.saturating_add(u64::try_from(config.max_bytes).unwrap_or(0)),
            room_for_files,
            claim: Claim::new(self.usage.clone(), &usage, config),
        }
    }

    /// Handles a chunk; an empty one ends the archive.
    pub(crate) fn restore_chunk(
        &mut self,
        id: RestoreId,
        message: &Incoming,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let Some(restoring) = self.restores.get_mut(&id) else { return };
        restoring.deadline = now.saturating_add(CHUNK_WAIT);
        restoring.received_bytes += message.payload.len() as u64;
        if message.reply.is_empty() {
            let label = restoring.label();
            let text = format!("restore for stream {label} requires reply subject for each chunk");
            out.log(Level::Warn, &text);
            // The restore ends here, and there is no reply subject for the error.
            restoring.chunks.push_back((Bytes::new(), Bytes::new()));
            return self.fail_restore(id, failed(text), now, out);
        }
        let is_passed_over = restoring.failed.is_some() && !message.payload.is_empty();
        let chunk =
            if is_passed_over { Bytes::from_static(PASSED_OVER) } else { message.payload.clone() };
        restoring.waiting_bytes += chunk.len();
        restoring.chunks.push_back((message.reply.clone(), chunk));
        if restoring.waiting_bytes > MAX_WAITING && restoring.failed.is_none() {
            let error = failed("more chunks than can wait to be unpacked");
            return self.fail_restore(id, error, now, out);
        }
        self.resume_restore(id, now, out);
    }

    /// Fails a restore. The unpacked files are removed once no task is running for it.
    fn fail_restore(&mut self, id: RestoreId, error: ApiError, now: Timestamp, out: &mut dyn Host) {
        let Some(restoring) = self.restores.get_mut(&id) else { return };
        restoring.failed.get_or_insert(error);
        for (_, chunk) in restoring.chunks.iter_mut().filter(|(_, chunk)| !chunk.is_empty()) {
            *chunk = Bytes::from_static(PASSED_OVER);
        }
        restoring.waiting_bytes = restoring.chunks.iter().map(|(_, chunk)| chunk.len()).sum();
        if !restoring.has_job {
            restoring.is_placed = false;
            let (account, dir) = (restoring.account.clone(), restoring.dir.clone());
            let unpacker = restoring.unpacker.take();
            self.discard_unpacked(&account, dir, unpacker);
        }
        self.resume_restore(id, now, out);
    }

    /// Starts a task that unpacks the first waiting chunk, unless one is running.
    fn resume_restore(&mut self, id: RestoreId, now: Timestamp, out: &mut dyn Host) {
        let Some(restoring) = self.restores.get_mut(&id) else { return };
        if restoring.has_job {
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
        self.start_restore_task(id, move || {
            if chunk.is_empty() {
                return Step::Complete(unpacker.finish(now).map(Box::new));
            }
            unpacker.feed(&chunk);
            let more = unpacker.unpack(now);
            Step::Unpacked(Box::new(unpacker), more)
        });
    }

    fn start_restore_task(&mut self, id: RestoreId, work: impl FnOnce() -> Step + Send + 'static) {
        let Some(restoring) = self.restores.get_mut(&id) else { return };
        restoring.has_job = true;
        let account = restoring.account.clone();
        self.spawn(JobClass::Long, &account, work, move |shard, step, now, out| {
            shard.end_restore_task(id, step, now, out)
        });
    }

    /// Handles a finished restore task.
    fn end_restore_task(&mut self, id: RestoreId, step: Step, now: Timestamp, out: &mut dyn Host) {
        let Some(restoring) = self.restores.get_mut(&id) else { return };
        restoring.has_job = false;
        restoring.deadline = now.saturating_add(CHUNK_WAIT);
        if let Some(error) = restoring.failed.clone() {
            let account = restoring.account.clone();
            match step {
                Step::Placed(Ok((placed, _))) => self.discard_store(&account, placed.store),
                other => self.spawn_free(&account, other),
            }
            return self.fail_restore(id, error, now, out);
        }
        let error = match step {
            Step::Unpacked(mut unpacker, Ok(true)) => {
                let task = move || {
                    let more = unpacker.unpack(now);
                    Step::Unpacked(unpacker, more)
                };
                return self.start_restore_task(id, task);
            }
            Step::Unpacked(unpacker, Ok(false)) => {
                restoring.unpacker = Some(*unpacker);
                if let Some((reply, chunk)) = restoring.chunks.pop_front() {
                    restoring.waiting_bytes -= chunk.len();
                    let account = &restoring.account;
                    out.send(account, ClientId::API, Outgoing::plain(&reply, b""));
                }
                return self.resume_restore(id, now, out);
            }
            Step::Complete(Ok(complete)) => match self.place_restored(id, complete, now) {
                Ok(()) => return,
                Err(error) => error,
            },
            Step::Placed(Ok((placed, ids))) => match self.take_in(id, *placed, ids, now, out) {
                Ok(()) => return,
                Err(error) => error,
            },
            Step::Unpacked(unpacker, Err(error)) => {
                restoring.unpacker = Some(*unpacker);
                error
            }
            Step::Complete(Err(error)) | Step::Placed(Err(error)) => error,
        };
        self.fail_restore(id, error, now, out);
    }

    /// Ends a restore whose client has stopped sending chunks.
    pub(crate) fn tick_restore(&mut self, id: RestoreId, now: Timestamp, out: &mut dyn Host) {
        let Some(restoring) = self.restores.get(&id) else { return };
        if restoring.deadline > now || !restoring.chunks.is_empty() {
            // While chunks wait to be unpacked, the delay is not the client's.
            let deadline = restoring.deadline.max(now.saturating_add(CHUNK_WAIT));
            return self.schedule.arm(Asset::Restore(id), Some(deadline));
        }
        let text = format!("restore for stream {} is stalled", restoring.label());
        out.log(Level::Warn, &text);
        self.forget_restore(id, out);
    }

    /// Starts a task that moves a complete stream into place and opens it.
    fn place_restored(
        &mut self,
        id: RestoreId,
        complete: Box<Complete>,
        now: Timestamp,
    ) -> Result<(), ApiError> {
        let Some(restoring) = self.restores.get(&id) else {
            return Err(ErrorKind::StreamNotFound.into());
        };
        // The checks made at the start of the restore may no longer hold.
        let config = self.check_restored(
            &self.catalog.assignments(),
            &restoring.account,
            &restoring.config,
        )?;
        if let Some(restoring) = self.restores.get_mut(&id) {
            restoring.is_placed = true;
            restoring.config = config.clone();
        }
        let created = self.restores.get(&id).and_then(|restoring| restoring.created);
        let task = move || {
            Step::Placed(complete.place(&config, created, now).map(|mut placed| {
                let ids = RecentIds::of(&mut *placed.store, now);
                (Box::new(placed), ids)
            }))
        };
        self.start_restore_task(id, task);
        Ok(())
    }

    /// Checks that the stream may be created now, and returns its configuration.
    fn check_restored(
        &self,
        assignments: &Assignments,
        account: &str,
        requested: &StreamConfig,
    ) -> Result<StreamConfig, ApiError> {
        if self.is_taken(account, &requested.name) {
            return Err(ErrorKind::StreamNameExistRestoreFailed.into());
        }
        let planner = self.catalog.planner(account);
        let config = planner.restore(assignments, requested)?;
        if self.settings.clustered.is_none() {
            check_replicas(&config)?;
        }
        planner.check_subjects(Scope::Server(assignments), &config)?;
        Ok(config)
    }

    /// Whether a restored stream of that name is being moved into place.
    pub(crate) fn is_being_placed(&self, account: &str, name: &str) -> bool {
        self.restores.values().any(|restoring| {
            restoring.is_placed && restoring.account == account && restoring.config.name == name
        })
    }

    /// Adds a placed stream to the engine, then its consumers in steps, and ends the restore.
    fn take_in(
        &mut self,
        restore: RestoreId,
        placed: Placed,
        ids: Option<Box<RecentIds>>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Result<(), ApiError> {
        let Placed { store, meta, consumers, consumers_in_memory, claim } = placed;
        let Some(restoring) = self.restores.get_mut(&restore) else {
            return Err(ErrorKind::StreamNotFound.into());
        };
        restoring.is_placed = false;
        let (account, config) = (restoring.account.clone(), restoring.config.clone());
        let account = account.as_str();
        // Other streams may have been created meanwhile.
        let assigned = {
            let mut assignments = self.catalog.assignments();
            let checked = self.check_restored(&assignments, account, &config);
            checked.map(|_| assignments.assign(account, &config))
        };
        if let Err(error) = assigned {
            self.discard_store(account, store);
            return Err(error);
        }
        let created = if meta.created.is_zero() { now.to_date_time() } else { meta.created };
        let created = created.to_timestamp();
        drop(claim);
        let id = self.add_stream(account, config.clone(), created, (store, ids), now, out);
        if let Some(entry) = self.streams.get_mut(&id) {
            entry.stream.advise(Action::Create, now);
        }
        self.suspend(id, Phase::Starting);
        let mut opened = Opened::consumers(account, &config, consumers_in_memory);
        let mut consumers = consumers.into_iter();
        let part = move |engine: &mut Shard, now, out: &mut dyn Host| {
            if !engine.is_starting(id) {
                return Progress::Done(Err(failed("the stream was removed")));
            }
            let recovered = consumers.by_ref().take(MAX_CONSUMERS_PER_TURN).try_for_each(|found| {
                let consumer = found?;
                match consumer.offline {
                    Some(reason) => Err(format!("consumer {:?}: {reason}", consumer.name)),
                    None => engine.recover_consumer(id, consumer, &mut opened, now, out),
                }
            });
            if recovered.is_ok() && consumers.len() > 0 {
                return Progress::More;
            }
            Progress::Done(recovered.map_err(|error| {
                failed(format!("error restoring consumer: {}", error.trim_start()))
            }))
        };
        let end = move |engine: &mut Shard, recovered: ApiResult<()>, now, out: &mut dyn Host| {
            let is_updated = recovered.is_ok() && meta.config != config;
            if let Some(entry) = engine.streams.get_mut(&id).filter(|_| is_updated) {
                // The store has the configuration already; this publishes the advisory.
                entry.stream.adopt_config(config, now);
            }
            engine.begin_restored(restore, id, recovered, now, out);
        };
        self.in_steps(part, end, now, out);
        Ok(())
    }

    /// Starts a restored stream and answers, or deletes it again if the restore has failed.
    fn begin_restored(
        &mut self,
        restore: RestoreId,
        stream: StreamId,
        outcome: ApiResult<()>,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let restoring = self.restores.get_mut(&restore);
        if let Some(restoring) = restoring.filter(|found| found.failed.is_none() && outcome.is_ok())
        {
            let reply = restoring.chunks.pop_front().map(|(reply, _)| reply).unwrap_or_default();
            self.begin_stream(stream, now, out);
            return self.end_restore(restore, &reply, Ok(stream), now, out);
        }
        // Report only the first error.
        let fail = move |engine: &mut Shard, _, now, out: &mut dyn Host| {
            engine.fail_restore(restore, outcome.err().unwrap_or_default(), now, out);
        };
        if self.is_starting(stream) {
            self.delete_stream(stream, fail, now, out);
        } else {
            fail(self, Ok(None), now, out);
        }
    }

    /// Deletes the store of a stream that was restored in vain.
    fn discard_store(&mut self, account: &str, mut store: Box<dyn Store>) {
        // Report only the first error.
        if let Ok(Some(removal)) = store.start_delete() {
            self.start_removal(account, removal);
        }
        self.spawn_free(account, store);
    }

    /// Ends a restore: publishes the advisory, and answers the client if there is a reply subject.
    fn end_restore(
        &mut self,
        id: RestoreId,
        reply: &[u8],
        outcome: Result<StreamId, ApiError>,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let Some(restoring) = self.forget_restore(id, out) else { return };
        let Restoring { account, config, received_bytes, client, started, .. } = &restoring;
        let event = TransferEvent::RestoreComplete(*started, *received_bytes);
        self.advise_transfer(account, &config.name, event, client, now, out);
        let call = Call::Stream { stream: &config.name, call: StreamCall::Create };
        let kind = call.response_type();
        let size = friendly_bytes(i64::try_from(*received_bytes).unwrap_or(i64::MAX));
        let (label, took) = (restoring.label(), crate::shard::elapsed(*started, now));
        let shown = InfoOptions { versions: true, ..InfoOptions::default() };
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
                Response { kind, error: Some(error), body: EmptyBody {} }.to_json()
            }
        };
        if !reply.is_empty() {
            out.send(account, ClientId::API, Outgoing::plain(reply, &json));
        }
    }

    /// Unsubscribes a restore, and removes its unpacked files unless they were moved into place.
    fn forget_restore(&mut self, id: RestoreId, out: &mut dyn Host) -> Option<Restoring> {
        let mut restoring = self.restores.remove(&id)?;
        self.schedule.forget(Asset::Restore(id));
        out.unsubscribe_all(Target::Restore(id));
        self.discard_unpacked(&restoring.account, restoring.dir.clone(), restoring.unpacker.take());
        Some(restoring)
    }

    /// Removes the leftovers of an account's interrupted restores.
    pub(crate) fn remove_unpacked(&mut self, account: &str) {
        let dir = paths::snapshots(&self.settings.store_dir, account);
        for entry in self.disk.list(&dir).unwrap_or_default() {
            self.discard_unpacked(account, dir.join(entry.name), None);
        }
    }

    /// Has other threads free what was unpacked. No other restore gets the directory's name.
    fn discard_unpacked(&mut self, account: &str, dir: PathBuf, unpacker: Option<Unpacker>) {
        if let Some(unpacker) = unpacker {
            self.spawn_free(account, unpacker);
        }
        if self.disk.exists(&dir) {
            let mut removal = DiskJob::default();
            removal.remove_dir(self.disk.clone(), dir);
            self.start_removal(account, Arc::new(removal));
        }
    }
}
