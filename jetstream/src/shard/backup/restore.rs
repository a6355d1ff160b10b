//! Restores: turning a client's archive into a stream.
//!
//! The stream is built as the archive arrives, in a directory beside the account's streams. Once
//! complete, the stream is moved into place and added like a stream that is recovered at startup.
//! After any failure, the stream is removed. The client gets the error after it has sent
//! everything.
//!
//! Jobs do all work whose cost depends on the archive ([`Unpacker`]): the engine only handles a
//! job's result, and starts the next.

use super::builder::{CompleteStream, Contents, PlacedStream, Plan, failed};
use super::unpack::{Budget, FREE_MEMORY, FREE_MEMORY_OF_OTHERS, Unpacker};
use crate::shard::accounts::usage::Claim;
use crate::shard::advisory::TransferEvent;
use crate::shard::api::info::InfoOptions;
use crate::shard::api::request::{ApiResult, HandlerResult, Request};
use crate::shard::assets::create::NewStream;
use crate::shard::catalog::{Assignments, DirectoryHold, Scope, check_replicas};
use crate::shard::recovery::opened::OpenedStores;
use crate::shard::scheduler::job::JobClass;
use crate::shard::scheduler::run_queue::{MAX_CONSUMERS_PER_TURN, Progress, steps};
use crate::shard::timers::Asset;
use crate::shard::{
    ClientId, Host, Level, RestoreId, Shard, ShardContext, StreamEntry, StreamId, Target,
};
use bytes::Bytes;
use jetstream_api::config::StreamConfig;
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::message::{Incoming, Outgoing};
use jetstream_api::responses::{EmptyBody, Response, RestoreStarted, StreamInfo};
use jetstream_api::subjects::{Call, StreamCall};
use jetstream_store::Store;
use jetstream_stream::sourcing::StreamSourceInfo;
use jetstream_stream::{Action, RecentIds};
use jetstream_util::text::friendly_bytes;
use jetstream_util::time::{DateTime, Instant, Now};
use serde_json::Value;
use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::task::Poll;
use std::time::Duration;

/// How long the client may take for a chunk.
const CHUNK_WAIT: Duration = Duration::from_secs(5);
/// The maximum number of concurrent restores of one account on a shard. On a standalone server, a
/// restore counts towards the account's streams only when it ends.
const MAX_RESTORES: usize = 64;
/// The maximum total size of the chunks that wait to be unpacked. Clients wait for an
/// acknowledgement after each chunk, or after every few chunks.
const MAX_WAITING: usize = 32 << 20;
/// The placeholder for a chunk that is discarded after a failure.
const DISCARDED_CHUNK: &[u8] = b"-";

/// The restores of a shard.
///
/// Invariant: a restore is removed only by [`ActiveRestore::close`], which frees its subscription,
/// timer and unpacked files.
#[derive(Default)]
pub(crate) struct Restores {
    running: BTreeMap<RestoreId, Box<ActiveRestore>>,
    /// The last replies of a cluster's restores, until [`Shard::poll_restore`] takes them.
    replies: BTreeMap<RestoreId, LastReply>,
}

/// The subject and payload of the reply that tells a client that its stream is restored.
type LastReply = (Bytes, Vec<u8>);

impl Restores {
    /// Whether a restored stream of that name is being moved into place.
    pub(crate) fn is_being_placed(&self, account: &str, name: &str) -> bool {
        self.running
            .values()
            .any(|it| it.placing.is_some() && it.account == account && it.config.name == name)
    }

    fn of(&self, account: &str) -> impl Iterator<Item = &ActiveRestore> {
        self.running.values().map(Box::as_ref).filter(move |it| it.account == account)
    }

    pub(crate) fn targets(&self) -> impl Iterator<Item = Target> {
        self.running.keys().copied().map(Target::Restore)
    }
}

/// An archive being unpacked.
pub(crate) struct ActiveRestore {
    id: RestoreId,
    is_ended: bool,
    /// The reply that the cluster sends, once the stream has a leader.
    held_reply: Option<LastReply>,
    account: String,
    /// The stream's configuration.
    config: StreamConfig,
    /// In a cluster, the time of the stream's assignment. This time overrides the creation time in
    /// the archive.
    created: Option<DateTime>,
    /// Where the archive is unpacked.
    dir: PathBuf,
    /// The unpacker, unless a job has it.
    unpacker: Option<Unpacker>,
    /// See [`Budget::free_memory`].
    free_memory: u64,
    has_job: bool,
    /// The chunks with their reply subjects. The first chunk is being unpacked. An empty chunk
    /// marks the end.
    chunks: VecDeque<(Bytes, Bytes)>,
    waiting_bytes: usize,
    /// The reason why the restore has failed. The client gets the error after it has sent
    /// everything.
    failed: Option<ApiError>,
    /// Present from the start of the stream's move into place until its assignment. The stream's
    /// name is reserved meanwhile.
    placing: Option<DirectoryHold>,
    received_bytes: u64,
    deadline: Instant,
    client: Value,
    started: Instant,
}

impl ActiveRestore {
    fn label(&self) -> String {
        format!("'{} > {}'", self.account, self.config.name)
    }

    /// Handles a chunk; an empty one ends the archive.
    pub(crate) fn receive_chunk(&mut self, message: &Incoming, cx: &mut ShardContext<'_>) {
        self.deadline = cx.now.steady.saturating_add(CHUNK_WAIT);
        self.received_bytes += message.payload.len() as u64;
        if message.reply.is_empty() {
            let label = self.label();
            let text = format!("restore for stream {label} requires reply subject for each chunk");
            cx.out.log(Level::Warn, &text);
            // Queue the empty chunk that marks the end of the archive. It has no reply subject, so
            // the client gets no error.
            self.chunks.push_back((Bytes::new(), Bytes::new()));
            return self.fail(failed(text), cx);
        }

        let is_discarded = self.failed.is_some() && !message.payload.is_empty();
        let chunk = if is_discarded {
            Bytes::from_static(DISCARDED_CHUNK)
        } else {
            message.payload.clone()
        };
        self.waiting_bytes += chunk.len();
        self.chunks.push_back((message.reply.clone(), chunk));
        if self.waiting_bytes > MAX_WAITING && self.failed.is_none() {
            let error = failed("more chunks than can wait to be unpacked");
            return self.fail(error, cx);
        }
        self.resume(cx);
    }

    /// Fails a restore. The unpacked files are removed once no job is running for it.
    fn fail(&mut self, error: ApiError, cx: &mut ShardContext<'_>) {
        self.failed.get_or_insert(error);
        for (_, chunk) in self.chunks.iter_mut().filter(|(_, chunk)| !chunk.is_empty()) {
            *chunk = Bytes::from_static(DISCARDED_CHUNK);
        }
        self.waiting_bytes = self.chunks.iter().map(|(_, chunk)| chunk.len()).sum();
        if !self.has_job {
            self.placing = None;
            self.discard_unpacked(cx);
        }
        self.resume(cx);
    }

    /// Starts a job that unpacks the first waiting chunk, unless one is running.
    fn resume(&mut self, cx: &mut ShardContext<'_>) {
        if self.has_job {
            return;
        }
        if self.failed.is_some() {
            while let Some((reply, chunk)) = self.chunks.pop_front() {
                if chunk.is_empty() {
                    let error = self.failed.take().unwrap_or_default();
                    return self.end(&reply, Err(error), cx);
                }
                self.waiting_bytes -= chunk.len();
                cx.out.send(&self.account, ClientId::API, Outgoing::answer(&reply, b""));
            }
            return;
        }

        let Some((_, chunk)) = self.chunks.front().cloned() else { return };
        let Some(mut unpacker) = self.unpacker.take() else { return };
        let now = cx.now;
        self.spawn(cx, move || {
            if chunk.is_empty() {
                return RestoreProgress::Complete(unpacker.finish(now).map(Box::new));
            }
            unpacker.feed(&chunk);
            let more = unpacker.unpack(now);
            RestoreProgress::Unpacked(Box::new(unpacker), more)
        });
    }

    fn spawn(
        &mut self,
        cx: &mut ShardContext<'_>,
        work: impl FnOnce() -> RestoreProgress + Send + 'static,
    ) {
        self.has_job = true;
        let id = self.id;
        cx.jobs.spawn(JobClass::Long, &self.account, work, move |shard, step, now, out| {
            shard.end_restore_job(id, step, now, out);
        });
    }

    /// Handles the result of a job. Returns the result to the caller if the next step needs the
    /// whole shard.
    fn end_job(
        &mut self,
        step: RestoreProgress,
        cx: &mut ShardContext<'_>,
    ) -> Option<RestoreProgress> {
        let now = cx.now;
        self.has_job = false;
        self.deadline = now.steady.saturating_add(CHUNK_WAIT);
        if let Some(error) = self.failed.clone() {
            match step {
                RestoreProgress::Placed(Ok((placed, _))) => {
                    cx.discard_store(&self.account, placed.store)
                }
                other => cx.jobs.spawn_free(&self.account, other),
            }
            self.fail(error, cx);
            return None;
        }

        match step {
            RestoreProgress::Unpacked(mut unpacker, Ok(true)) => self.spawn(cx, move || {
                let more = unpacker.unpack(now);
                RestoreProgress::Unpacked(unpacker, more)
            }),
            RestoreProgress::Unpacked(unpacker, Ok(false)) => {
                self.unpacker = Some(*unpacker);
                if let Some((reply, chunk)) = self.chunks.pop_front() {
                    self.waiting_bytes -= chunk.len();
                    cx.out.send(&self.account, ClientId::API, Outgoing::answer(&reply, b""));
                }
                self.resume(cx);
            }
            RestoreProgress::Unpacked(unpacker, Err(error)) => {
                self.unpacker = Some(*unpacker);
                self.fail(error, cx);
            }
            RestoreProgress::Complete(_) | RestoreProgress::Placed(_) => return Some(step),
        }
        None
    }

    /// Ends a restore whose client has stopped sending chunks.
    pub(crate) fn tick(&mut self, cx: &mut ShardContext<'_>) {
        if self.deadline > cx.now.steady || !self.chunks.is_empty() {
            // While chunks wait to be unpacked, the client is not responsible for the delay.
            let deadline = self.deadline.max(cx.now.steady.saturating_add(CHUNK_WAIT));
            return cx.schedule.arm(Asset::Restore(self.id), Some(deadline));
        }
        let text = format!("restore for stream {} is stalled", self.label());
        cx.out.log(Level::Warn, &text);
        self.close(cx);
    }

    /// Ends a restore: publishes the advisory, and answers the client if there is a reply subject.
    fn end(
        &mut self,
        reply: &[u8],
        info: ApiResult<Option<StreamInfo<StreamSourceInfo>>>,
        cx: &mut ShardContext<'_>,
    ) {
        self.close(cx);
        let ActiveRestore { account, config, received_bytes, client, started, .. } = &*self;
        let event = TransferEvent::RestoreComplete(cx.now.timestamp_of(*started), *received_bytes);
        cx.advise_transfer(account, &config.name, event, client);

        let call = Call::Stream { stream: &config.name, call: StreamCall::Create };
        let kind = call.response_type();
        let size = friendly_bytes(i64::try_from(*received_bytes).unwrap_or(i64::MAX));
        let label = self.label();
        let took = crate::shard::elapsed(*started, cx.now.steady);
        let is_held = info.is_ok() && self.created.is_some();
        let json = match info {
            Ok(body) => {
                let text = format!("Completed restore of {size} for stream {label} in {took}");
                cx.out.log(Level::Info, &text);
                Response { kind, error: None, body }.to_json()
            }
            Err(error) => {
                let why = &error.description;
                let text = format!("Restore failed for {size} for stream {label} in {took}: {why}");
                cx.out.log(Level::Warn, &text);
                Response { kind, error: Some(error), body: EmptyBody {} }.to_json()
            }
        };

        if is_held {
            self.held_reply = Some((Bytes::copy_from_slice(reply), json));
        } else if !reply.is_empty() {
            cx.out.send(account, ClientId::API, Outgoing::answer(reply, &json));
        }
    }

    /// Unsubscribes a restore, and removes its unpacked files unless they were moved into place.
    fn close(&mut self, cx: &mut ShardContext<'_>) {
        self.is_ended = true;
        cx.schedule.forget(Asset::Restore(self.id));
        cx.out.unsubscribe_all(Target::Restore(self.id));
        self.discard_unpacked(cx);
    }

    /// Frees the unpacked data on other threads. No other restore reuses the directory's name.
    fn discard_unpacked(&mut self, cx: &mut ShardContext<'_>) {
        if let Some(unpacker) = self.unpacker.take() {
            cx.jobs.spawn_free(&self.account, unpacker);
        }
        cx.remove_temporary(&self.account, self.dir.clone());
    }
}

/// The result of a restore job.
enum RestoreProgress {
    /// A part was unpacked; `true` if more received data remains.
    Unpacked(Box<Unpacker>, Result<bool, ApiError>),
    /// The whole archive was unpacked.
    Complete(Result<Box<CompleteStream>, ApiError>),
    /// The stream is in its final directory, and open.
    Placed(Result<(Box<PlacedStream>, Option<Box<RecentIds>>), ApiError>),
}

impl Shard {
    /// Starts a restore.
    pub(crate) fn restore_request(
        &mut self,
        request: &Request<'_>,
        config: &StreamConfig,
        now: Now,
        out: &mut dyn Host,
    ) -> HandlerResult {
        let (account, name) = (request.account, request.call.stream());
        let planner = self.catalog.planner(account);
        let config = planner.restore(&self.catalog.assignments(), config)?;
        if self.is_taken(account, name) {
            return Err(ErrorKind::StreamNameExistRestoreFailed.into());
        }
        let (_, started) =
            self.start_restore(account, config, None, request.requester.info(), now, out)?;
        Ok(Some(request.response(started)))
    }

    /// Starts receiving the archive of a validated stream. In a cluster, `created` is the time of
    /// the stream's assignment. Returns the id of the restore, and the reply for the client.
    ///
    /// # Errors
    /// The account has too many restores.
    pub fn start_restore(
        &mut self,
        account: &str,
        config: StreamConfig,
        created: Option<DateTime>,
        client: Value,
        now: Now,
        out: &mut dyn Host,
    ) -> Result<(RestoreId, RestoreStarted), ApiError> {
        if self.restores.of(account).count() >= MAX_RESTORES {
            let reason = "the account has too many restores in progress";
            return Err(ErrorKind::StreamTooManyRequests.because(reason));
        }

        let name = &config.name.clone();
        out.log(Level::Info, &format!("Starting restore for stream '{account} > {name}'"));
        self.context(now, out).advise_transfer(
            account,
            name,
            TransferEvent::RestoreCreate,
            &client,
        );

        let id = self.next_id(RestoreId::new);
        let unique = self.random.id();
        let dir = self.settings().paths().snapshots(account).join(format!("snap-{unique}"));
        let is_taken = self.restores.of(account).any(|other| other.free_memory == FREE_MEMORY);
        let free_memory = if is_taken { FREE_MEMORY_OF_OTHERS } else { FREE_MEMORY };
        let unpacker = Some(self.context(now, out).unpacker(account, &config, &dir, free_memory));

        let deliver_subject = format!("$JS.SNAPSHOT.RESTORE.{name}.{unique}");
        out.subscribe(account, ClientId::API, &deliver_subject, None, Target::Restore(id));
        let deadline = now.steady.saturating_add(CHUNK_WAIT);
        let restoring = ActiveRestore {
            id,
            is_ended: false,
            held_reply: None,
            account: account.to_owned(),
            config,
            created,
            unpacker,
            free_memory,
            has_job: false,
            chunks: VecDeque::new(),
            waiting_bytes: 0,
            failed: None,
            placing: None,
            dir,
            received_bytes: 0,
            deadline,
            client,
            started: now.steady,
        };
        self.restores.running.insert(id, Box::new(restoring));
        self.schedule.arm(Asset::Restore(id), Some(deadline));
        Ok((id, RestoreStarted { deliver_subject }))
    }

    /// Returns `Ready` once a restore has ended. If the restore has succeeded, the caller gets the
    /// subject and payload of the client's last reply, and must send it.
    pub fn poll_restore(&mut self, id: RestoreId) -> Poll<Option<LastReply>> {
        if self.restores.running.contains_key(&id) {
            return Poll::Pending;
        }
        Poll::Ready(self.restores.replies.remove(&id))
    }

    /// Calls `f` with a restore, unless it has ended.
    pub(crate) fn with_restore<R>(
        &mut self,
        id: RestoreId,
        now: Now,
        out: &mut dyn Host,
        f: impl FnOnce(&mut ActiveRestore, &mut ShardContext<'_>) -> R,
    ) -> Option<R> {
        let mut restoring = self.restores.running.remove(&id)?;
        let result = f(&mut restoring, &mut self.context(now, out));
        if !restoring.is_ended {
            self.restores.running.insert(id, restoring);
        } else if let Some(reply) = restoring.held_reply {
            self.restores.replies.insert(id, reply);
        }
        Some(result)
    }

    fn end_restore_job(
        &mut self,
        id: RestoreId,
        step: RestoreProgress,
        now: Now,
        out: &mut dyn Host,
    ) {
        let outcome = match self.with_restore(id, now, out, |it, cx| it.end_job(step, cx)).flatten()
        {
            Some(RestoreProgress::Complete(it)) => {
                it.and_then(|it| self.place_restored(id, it, now, out))
            }
            Some(RestoreProgress::Placed(it)) => {
                it.and_then(|(it, ids)| self.add_restored_stream(id, *it, ids, now, out))
            }
            Some(RestoreProgress::Unpacked(..)) | None => Ok(()),
        };
        if let Err(error) = outcome {
            self.with_restore(id, now, out, |it, cx| it.fail(error, cx));
        }
    }

    /// Starts a job that moves a complete stream into place and opens it.
    fn place_restored(
        &mut self,
        id: RestoreId,
        complete: Box<CompleteStream>,
        now: Now,
        out: &mut dyn Host,
    ) -> Result<(), ApiError> {
        let Some(restoring) = self.restores.running.get(&id) else {
            return Err(ErrorKind::StreamNotFound.into());
        };
        // The checks made at the start of the restore may no longer hold.
        let config = self.check_restored(
            &self.catalog.assignments(),
            &restoring.account,
            &restoring.config,
        )?;

        let created = restoring.created;
        let checked = config.clone();
        let hold = self.catalog.hold_directories(&restoring.account);
        let catalog = self.catalog.clone();
        let task = move || {
            catalog.await_directory_removal();
            RestoreProgress::Placed(complete.place(&config, created, now).map(|mut placed| {
                let ids = RecentIds::of(&mut *placed.store, now.wall);
                (Box::new(placed), ids)
            }))
        };
        self.with_restore(id, now, out, |restoring, cx| {
            restoring.placing = Some(hold);
            restoring.config = checked;
            restoring.spawn(cx, task);
        });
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
        if self.settings().clustered.is_none() {
            check_replicas(&config)?;
        }
        planner.check_subjects(Scope::Server(assignments), &config)?;
        Ok(config)
    }

    /// Adds a placed stream to the engine, then its consumers in steps, and ends the restore.
    fn add_restored_stream(
        &mut self,
        restore: RestoreId,
        placed: PlacedStream,
        ids: Option<Box<RecentIds>>,
        now: Now,
        out: &mut dyn Host,
    ) -> Result<(), ApiError> {
        let PlacedStream { store, contents } = placed;
        let Contents {
            created,
            kept_through,
            is_updated,
            former_subjects,
            consumers,
            consumers_in_memory,
            warnings,
            claim,
        } = contents;
        let Some(restoring) = self.restores.running.get_mut(&restore) else {
            return Err(ErrorKind::StreamNotFound.into());
        };
        let hold = restoring.placing.take();
        for warning in warnings {
            out.log(Level::Warn, &format!("Backup of stream {}: {warning}", restoring.label()));
        }

        let created = restoring.created.unwrap_or(created).to_timestamp();
        let account = restoring.account.clone();
        let config = StreamConfig { former_subjects, ..restoring.config.clone() };
        let account = account.as_str();
        // Other streams may have been created meanwhile.
        let assigned = {
            let mut assignments = self.catalog.assignments();
            let checked = self.check_restored(&assignments, account, &config);
            checked.map(|_| assignments.assign(account, &config))
        };
        drop(hold);
        if let Err(error) = assigned {
            self.context(now, out).discard_store(account, store);
            return Err(error);
        }

        // From here on, the stream counts its own bytes.
        drop(claim);
        let new = NewStream { account, config: config.clone(), created, is_replica: false };
        let id = self.add_stream(new, (store, ids), now, out, |entry, cx| {
            entry.sync.kept.through = kept_through;
            entry.stream.advise(Action::Create, now.wall);
            entry.suspend(cx);
        });

        let mut opened = OpenedStores::consumers(account, &config, consumers_in_memory);
        let mut consumers = consumers.into_iter();
        let part = move |shard: &mut Shard, now, out: &mut dyn Host| {
            let (entry, mut cx) = shard.split(Some(id), now, out);
            let Some(entry) = entry.filter(|entry| entry.is_starting()) else {
                return Progress::Done(Err(failed("the stream was removed")));
            };
            let recovered = consumers
                .by_ref()
                .take(MAX_CONSUMERS_PER_TURN)
                .try_for_each(|consumer| entry.recover_consumer(consumer, &mut opened, &mut cx));
            if recovered.is_ok() && consumers.len() > 0 {
                return Progress::More;
            }
            Progress::Done(
                recovered.map_err(|error| failed(format!("error restoring consumer: {error}"))),
            )
        };

        let end = move |shard: &mut Shard, recovered: ApiResult<()>, now, out: &mut dyn Host| {
            let is_updated = recovered.is_ok() && is_updated;
            if let Some(entry) = shard.streams.get_mut(id)
                && is_updated
            {
                // The store already has the new configuration. This call is needed only to publish
                // the update advisory.
                entry.stream.adopt_config(config, now);
            }
            shard.begin_restored(restore, id, recovered, now, out);
        };
        self.run_step(steps(part, end), now, out);
        Ok(())
    }

    /// Starts a restored stream and answers, or deletes it again if the restore has failed.
    fn begin_restored(
        &mut self,
        restore: RestoreId,
        stream: StreamId,
        outcome: ApiResult<()>,
        now: Now,
        out: &mut dyn Host,
    ) {
        let restoring = self.restores.running.get_mut(&restore);
        if let Some(restoring) = restoring.filter(|found| found.failed.is_none() && outcome.is_ok())
        {
            let reply = restoring.chunks.pop_front().map(|(reply, _)| reply).unwrap_or_default();
            let info = self.with_stream(stream, now, out, |entry, cx| {
                entry.begin_stream(cx);
                entry.stream_info(InfoOptions::RESTORED, cx)
            });
            self.with_restore(restore, now, out, |it, cx| it.end(&reply, Ok(info), cx));
            return;
        }

        // Report only the first error.
        let fail = move |shard: &mut Shard, _, now, out: &mut dyn Host| {
            let error = outcome.err().unwrap_or_default();
            shard.with_restore(restore, now, out, |it, cx| it.fail(error, cx));
        };
        if self.entry(stream).is_some_and(StreamEntry::is_starting) {
            self.delete_stream(stream, fail, now, out);
        } else {
            fail(self, Ok(None), now, out);
        }
    }
}

impl ShardContext<'_> {
    /// Deletes the store of a stream whose restore has failed after the stream was moved into
    /// place.
    fn discard_store(&mut self, account: &str, mut store: Box<dyn Store>) {
        // Report only the first error.
        if let Ok(Some(removal)) = store.start_delete() {
            self.start_removal(account, removal);
        }
        self.jobs.spawn_free(account, store);
    }

    /// Removes the leftovers of an account's interrupted restores.
    pub(crate) fn remove_unpacked(&mut self, account: &str) {
        let dir = self.settings.paths().snapshots(account);
        let entries = match self.files.list(&dir) {
            Ok(entries) => entries,
            Err(error) => return self.out.log(Level::Warn, &error.to_string()),
        };
        for entry in entries {
            self.remove_temporary(account, dir.join(entry.name));
        }
    }

    /// The unpacker that builds a restored stream in `dir`.
    fn unpacker(
        &self,
        account: &str,
        config: &StreamConfig,
        dir: &Path,
        free_memory: u64,
    ) -> Unpacker {
        let plan = Plan {
            files: self.files.while_serving(),
            account: account.to_owned(),
            config: config.clone(),
            dir: dir.to_owned(),
            consumer_limits: self.accounts.consumer_limits(account, config.num_replicas),
        };

        let usage = self.accounts.get(account).map(|state| state.usage.clone()).unwrap_or_default();
        let unreserved = self.catalog.planner(account).room_for_archive(config);
        let budget = Budget {
            storage: config.storage,
            // The stream may also use its own reservation.
            room: unreserved.saturating_add(
                u64::try_from(jetstream_api::remote::reserved_bytes(config)).unwrap_or(0),
            ),
            free_memory,
            claim: Claim::new(self.catalog.usage.clone(), &usage, config),
        };
        Unpacker::new(plan, budget)
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::transfers::leftovers;
    use crate::shard::tests::*;

    #[test]
    fn restore_requests_are_checked() {
        let mut bench = Bench::new();
        bench.create("S", "");
        for (stream, body, expected) in [
            ("R", "", 10003),
            ("R", "{", 10025),
            ("R", r#"{"config":{"name":"X"}}"#, 10056),
            ("R/x", r#"{"config":{"name":"R/x"}}"#, 10128),
            ("R", r#"{"config":{"name":"R","max_age":-1}}"#, 10052),
            ("R", r#"{"config":{"name":"R","num_replicas":6}}"#, 10052),
            ("S", r#"{"config":{"name":"S"}}"#, 10130),
            ("R", r#"{"config":{"name":"R"},"state":{"messages":-1}}"#, 10025),
            ("R", r#"{"config":{"name":"R"},"state":{"subjects":{"a":"b"}}}"#, 10025),
        ] {
            let response = bench.api(&format!("STREAM.RESTORE.{stream}"), body);
            assert_eq!(code(&response), expected, "{stream} {body}: {response}");
            assert_eq!(response["deliver_subject"], "");
        }
        let state =
            r#"{"messages":1,"first_ts":"2024-01-01T00:00:00Z","subjects":{"a":1},"lost":null}"#;
        bench.start_restore("R", &format!(r#"{{"config":{{}},"state":{state}}}"#));
    }

    #[test]
    #[ignore = "long"]
    fn interrupted_restore_leaves_no_files_and_no_stream() {
        let disk = Arc::new(SimDisk::new(1));
        let mut bench = Bench::on(disk.clone());
        bench.with_data();
        let (_, archive) = bench.snapshot("S", "");
        bench.api("STREAM.DELETE.S", "");
        let config = r#"{"config":{"name":"S"}}"#;
        // The client stops sending after enough chunks that a part of the archive is unpacked.
        bench.create("L", "");
        let mut random = 1u64;
        for _ in 0..300 {
            let mut body = String::new();
            while body.len() < 8_000 {
                random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                body.push_str(&format!("{:x}", random >> 16));
            }
            bench.request("L", &body);
        }
        let (_, large) = bench.snapshot("L", "");
        bench.api("STREAM.DELETE.L", "");
        let to = bench.start_restore("L", r#"{"config":{"name":"L"}}"#);
        assert_eq!(bench.chunk(&to, &large[..large.len() - 1]), "");
        assert_eq!(leftovers(&disk), 1);
        assert!(bench.engine.check_health("", "", "").is_ok(), "it is no stream yet");
        bench.after(6);
        assert_eq!(leftovers(&disk), 0);
        let log = "restore for stream '$G > L' is stalled";
        assert!(bench.world.log.iter().any(|line| line == log));
        // A chunk without a reply subject.
        let to = bench.start_restore("S", config);
        bench.chunk(&to, &archive[..2000]);
        bench.publish_in("$G", &to, "", "", &archive[2000..]);
        assert_eq!(leftovers(&disk), 0);
        // The archive ends too early.
        let to = bench.start_restore("S", config);
        bench.chunk(&to, &archive[..2000]);
        let response = bench.chunk(&to, b"");
        assert!(response.contains("\"err_code\":10062"), "{response}");
        // The archive is corrupt.
        let mut damaged = archive.clone();
        damaged[30] ^= 0x55;
        let response = bench.restore("S", config, &damaged);
        assert_eq!(code(&response), 10062, "{response}");
        assert_eq!(leftovers(&disk), 0);
        // The server stops.
        let to = bench.start_restore("L", r#"{"config":{"name":"L"}}"#);
        bench.chunk(&to, &large[..large.len() - 1]);
        assert_eq!(leftovers(&disk), 1);
        drop(bench);
        let mut bench = Bench::on(disk.clone());
        assert_eq!(leftovers(&disk), 0);
        assert_eq!(bench.api("STREAM.NAMES", "")["total"], 0);
        assert_eq!(code(&bench.restore("S", config, &archive)), 0);
    }

    #[test]
    fn restored_streams_keep_to_the_limits_of_their_account() {
        let limits =
            AccountLimits { max_storage: 3000, max_streams: 1, ..AccountLimits::UNLIMITED };
        let mut source = Bench::new();
        source.with_data();
        let (_, archive) = source.snapshot("S", "");
        let disk = Arc::new(SimDisk::new(1));
        let mut bench = Bench::with(disk.clone(), settings(), &[("$G", tiers(limits))]);
        let response = bench.restore("S", r#"{"config":{"name":"S"}}"#, &archive);
        assert_eq!(code(&response), 10047, "{response}");
        assert_eq!(leftovers(&disk), 0);
        let response = bench.api("STREAM.RESTORE.S", r#"{"config":{"name":"S","max_bytes":4000}}"#);
        assert_eq!(code(&response), 10047);
        bench.create("T", "");
        assert_eq!(code(&bench.api("STREAM.RESTORE.S", r#"{"config":{"name":"S"}}"#)), 10027);
    }

    #[test]
    fn restore_does_not_displace_a_stream_that_was_created_meanwhile() {
        let mut bench = Bench::new();
        bench.with_data();
        let (_, archive) = bench.snapshot("S", "");
        bench.api("STREAM.DELETE.S", "");
        let to = bench.start_restore("S", r#"{"config":{"name":"S","subjects":["s.*"]}}"#);
        bench.chunk(&to, &archive);
        bench.create("S", "");
        let response: Value = serde_json::from_str(&bench.chunk(&to, b"")).expect("JSON");
        assert_eq!(code(&response), 10130);
        assert_eq!(bench.api("STREAM.INFO.S", "")["state"]["messages"], 0);
        bench.api("STREAM.DELETE.S", "");
        let to = bench.start_restore("S", r#"{"config":{"name":"S","subjects":["s.*"]}}"#);
        bench.chunk(&to, &archive);
        bench.create("T", r#","subjects":["s.1"]"#);
        let response: Value = serde_json::from_str(&bench.chunk(&to, b"")).expect("JSON");
        assert_eq!(code(&response), 10065);
        assert_eq!(bench.api("STREAM.NAMES", "")["streams"], serde_json::json!(["T"]));
    }
}
