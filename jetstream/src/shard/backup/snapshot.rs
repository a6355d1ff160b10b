//! Sending snapshots to clients.
//!
//! A snapshot contains what the stream held when it was requested. Messages that are removed while it is sent are kept
//! until it ends, up to their account's storage limit.
//!
//! The archive is read while it is sent. Each chunk takes a slot, there are as many slots as chunks fit the window, and
//! each acknowledgement frees a slot. Reading is slow, because whole blocks are read and compressed, so a
//! [`Job`](crate::shard::Job) reads a bounded part at a time while the engine serves other clients.

use crate::api::error::ErrorKind;
use crate::api::requests::SnapshotRequest;
use crate::api::responses::SnapshotStarted;
use crate::backup::{BackupWriter, ConsumerBackup};
use crate::config::{StorageType, StreamConfig};
use crate::consumer::Consumer;
use crate::consumer::store::codec;
use crate::consumer::store::files::encode_meta;
use crate::consumer::store::state::ConsumerState;
use crate::disk::DiskJob;
use crate::shard::accounts::usage;
use crate::shard::advisory::TransferEvent;
use crate::shard::api::dispatch::{ApiResult, PendingRequest, Request, Served};
use crate::shard::assets::offline::STREAM_CLOSED;
use crate::shard::catalog::AccountCounters;
use crate::shard::recovery::paths;
use crate::shard::scheduler::job::JobClass;
use crate::shard::scheduler::run_queue::{Progress, Runnable};
use crate::shard::scheduler::store_queue;
use crate::shard::timers::Asset;
use crate::shard::{Delivery, Host, Level, Outgoing, Shard, SnapshotId, StreamId, Target, Watcher};
use crate::store;
use crate::store::Store;
use crate::store::error::StoreResult;
use crate::text::friendly_bytes;
use crate::types::StreamState;
use crate::util::clock::ClockStep;
use crate::util::time::{DateTime, Timestamp};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fmt;
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

const DEFAULT_CHUNK_BYTES: i64 = 128 << 10;
const MAX_CHUNK_BYTES: i64 = 1 << 20;
const DEFAULT_WINDOW_BYTES: i64 = 8 << 20;
const MAX_WINDOW_BYTES: i64 = 32 << 20;
const MIN_BYTES: i64 = 1 << 10;
/// The most concurrent snapshots of one account: each keeps a record of the messages it must read.
const MAX_PER_ACCOUNT: usize = 16;
/// How long the receiver may take to subscribe.
const INTEREST_WAIT: Duration = Duration::from_secs(2);
/// How long the receiver may leave all slots taken.
const ACK_WAIT: Duration = Duration::from_secs(5);
/// Bytes read by one job, and sent after it.
const TURN_BYTES: usize = 1 << 20;

/// A snapshot's share of its account's snapshot limits across all shards. Dropping it releases the share.
struct Allowance {
    counters: Arc<AccountCounters>,
    kept_bytes: i64,
}

impl Allowance {
    /// `None` if the account has [`MAX_PER_ACCOUNT`] snapshots.
    fn take(counters: &Arc<AccountCounters>) -> Option<Allowance> {
        let one_more = |count| (count < MAX_PER_ACCOUNT).then_some(count + 1);
        counters.snapshots.fetch_update(Ordering::Relaxed, Ordering::Relaxed, one_more).ok()?;
        Some(Allowance { counters: counters.clone(), kept_bytes: 0 })
    }

    /// Sets the bytes of removed messages that the snapshot keeps.
    fn keep(&mut self, bytes: i64) {
        let more = bytes - std::mem::replace(&mut self.kept_bytes, bytes);
        if more != 0 {
            self.counters.kept_bytes.fetch_add(more, Ordering::Relaxed);
        }
    }
}

impl Drop for Allowance {
    fn drop(&mut self) {
        self.keep(0);
        self.counters.snapshots.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A snapshot that was taken and is still to be sent.
struct Taken {
    allowance: Allowance,
    config: StreamConfig,
    /// The directory in which a backup keeps removed messages.
    dir: Option<PathBuf>,
    archive: StoreResult<store::Snapshot>,
}

/// What a snapshot waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    /// Its first turn, in which it is announced.
    Start,
    /// The receiver's subscription, or the end of the wait for it.
    Interest,
    /// Slots.
    Sending,
}

/// How a snapshot ends.
#[derive(Clone, Copy)]
enum End<'a> {
    Complete,
    NoInterest,
    NoFlowResponse,
    Failed(&'a str),
}

impl<'a> End<'a> {
    /// The error text for advisories.
    fn error(self) -> Option<&'a str> {
        match self {
            End::Complete => None,
            End::NoInterest => Some("no interest"),
            End::NoFlowResponse => Some("no flow response"),
            End::Failed(error) => Some(error),
        }
    }

    /// The header of the final message to the receiver.
    fn header(self) -> String {
        match self {
            End::Complete => "NATS/1.0 204\r\n\r\n".to_owned(),
            End::NoInterest => "NATS/1.0 408 No Interest\r\n\r\n".to_owned(),
            End::NoFlowResponse => "NATS/1.0 408 No Flow Response\r\n\r\n".to_owned(),
            End::Failed(error) => {
                format!("NATS/1.0 500 {}\r\n\r\n", error.replace(['\r', '\n'], " "))
            }
        }
    }
}

/// A snapshot being sent.
pub(crate) struct Snapshot {
    stream: StreamId,
    /// Where removed messages are kept; `None` if they are not.
    dir: Option<PathBuf>,
    /// The stream's count of removed bytes when the snapshot began.
    removed_before: u64,
    allowance: Allowance,
    account: String,
    name: String,
    archive: Arc<Archive>,
    /// A job is reading the archive.
    reading: bool,
    state: StreamState,
    /// Bytes that the stream held.
    bytes: u64,
    deliver_subject: String,
    /// What the subjects of acknowledgements start with.
    ack_prefix: String,
    chunk_bytes: usize,
    free_slots: usize,
    /// Chunks sent with a reply subject.
    chunks: u64,
    phase: Phase,
    /// When waiting ends.
    deadline: Option<Timestamp>,
    queued: bool,
    client: Value,
    started: Timestamp,
}

impl Snapshot {
    /// Follows a step of the wall clock.
    pub(crate) fn clock_stepped(&mut self, step: ClockStep) {
        step.shift([&mut self.started].into_iter().chain(&mut self.deadline));
    }
}

/// Bytes of a chunk, and how many chunks may be unacknowledged.
fn sizes(request: &SnapshotRequest) -> (usize, usize) {
    let or_default =
        |requested: i64, default: i64| if requested == 0 { default } else { requested };
    let chunk = or_default(request.chunk_size, DEFAULT_CHUNK_BYTES);
    let chunk = chunk.clamp(MIN_BYTES, MAX_CHUNK_BYTES);
    let window = or_default(request.window_size, DEFAULT_WINDOW_BYTES);
    let window = window.clamp(MIN_BYTES, MAX_WINDOW_BYTES).max(chunk);
    (usize::try_from(chunk).unwrap_or(1), usize::try_from(window / chunk).unwrap_or(1))
}

/// An archive that jobs read. The engine locks it only between two jobs, so the lock is never contended.
pub(crate) struct Archive {
    chunk_bytes: usize,
    parts: Mutex<Parts>,
}

/// The unread rest of an archive, and the chunks read from it.
struct Parts {
    rest: Box<dyn Read + Send>,
    /// Chunks to be read by the next job.
    wanted: usize,
    /// The chunks read; only the archive's last chunk is shorter than the others.
    chunks: Vec<Vec<u8>>,
    error: Option<io::Error>,
}

impl fmt::Debug for Archive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Archive").field("chunk_bytes", &self.chunk_bytes).finish_non_exhaustive()
    }
}

impl Archive {
    fn parts(&self) -> MutexGuard<'_, Parts> {
        // A reader that panicked has read less than was wanted, which ends the snapshot.
        self.parts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads the chunks that are wanted.
    pub(crate) fn read(&self) {
        let parts = &mut *self.parts();
        for _ in 0..std::mem::take(&mut parts.wanted) {
            let mut chunk = Vec::with_capacity(self.chunk_bytes);
            let limit = self.chunk_bytes as u64;
            if let Err(error) = (&mut parts.rest).take(limit).read_to_end(&mut chunk) {
                parts.error = Some(error);
                return;
            }
            let is_last = chunk.len() < self.chunk_bytes;
            parts.chunks.push(chunk);
            if is_last {
                return;
            }
        }
    }
}

/// The maximum number of consumers whose states are copied in one turn.
const MAX_CAPTURED_PER_TURN: usize = 256;

/// Copies of consumers for an archive.
enum Captured {
    Tar(Vec<TarEntry>),
    Backup(Vec<StoreResult<ConsumerBackup>>),
}

impl Captured {
    fn new(is_tar: bool) -> Captured {
        if is_tar { Captured::Tar(Vec::new()) } else { Captured::Backup(Vec::new()) }
    }

    /// Adds a consumer, unless it serves a mirror or source: those recreate theirs.
    fn add(&mut self, consumer: &Consumer) {
        match self {
            _ if consumer.config().direct => {}
            Captured::Tar(entries) => entries.extend(TarEntry::of(consumer)),
            Captured::Backup(backups) => backups.push(consumer.store().state().map(|own| {
                // A follower has only the state that its group has committed.
                let state = consumer.committed_state().unwrap_or(own).clone();
                let (name, created) = (consumer.name().to_owned(), Some(consumer.created()));
                ConsumerBackup { name, created, config: consumer.config().clone(), state }
            })),
        }
    }

    /// Adds consumers that other servers lead, in place of their replicas here.
    fn add_remote(&mut self, remote: &[ConsumerBackup]) {
        let names: BTreeSet<&String> = remote.iter().map(|consumer| &consumer.name).collect();
        match self {
            Captured::Tar(entries) => {
                entries.retain(|entry| !names.contains(&entry.name));
                entries.extend(remote.iter().filter_map(TarEntry::of_remote));
            }
            Captured::Backup(backups) => {
                backups.retain(|own| !own.as_ref().is_ok_and(|own| names.contains(&own.name)));
                backups.extend(remote.iter().cloned().map(Ok));
            }
        }
    }
}

/// A consumer's entry in a tar backup, with a state that is not encoded yet: that can take long.
struct TarEntry {
    name: String,
    meta: Vec<u8>,
    state: StoreResult<ConsumerState>,
}

impl TarEntry {
    /// `None` for a consumer in memory. A replica has its state in its RAFT log, and no files.
    fn of(consumer: &Consumer) -> Option<TarEntry> {
        let (name, config, own) = (consumer.name(), consumer.config(), consumer.store());
        if !own.is_in_files() && (!consumer.is_replica() || config.mem_storage) {
            return None;
        }
        let state = consumer.agreement().unwrap_or(own).state().cloned();
        let meta = encode_meta(name, consumer.created(), config).ok()?;
        Some(TarEntry { name: name.to_owned(), meta, state })
    }

    /// `None` for a consumer in memory.
    fn of_remote(consumer: &ConsumerBackup) -> Option<TarEntry> {
        let ConsumerBackup { name, created, config, state } = consumer.clone();
        let meta = encode_meta(&name, created.unwrap_or(DateTime::ZERO), &config).ok()?;
        (!config.mem_storage).then_some(TarEntry { name, meta, state: Ok(state) })
    }

    fn encode(self, now: Timestamp) -> store::ConsumerSnapshot {
        let state = self.state.map(|state| codec::encode(&state, now).into());
        let state = state.map_err(|error| error.to_string());
        store::ConsumerSnapshot { name: self.name, meta: self.meta.into(), state }
    }
}

impl Shard {
    /// Says whether the cluster has servers before 2.15. A restore may be placed on one of them, so backups are
    /// written in the tar format then, which every version reads.
    pub fn set_old_peers(&mut self, has_old_peers: bool) {
        self.has_old_peers = has_old_peers;
    }

    /// Sets the consumers that the next backups of a stream take from other servers.
    pub fn set_remote_consumers(&mut self, stream: StreamId, consumers: Vec<ConsumerBackup>) {
        if let Some(entry) = self.streams.get_mut(&stream) {
            entry.remote_consumers = consumers;
        }
    }

    fn check_snapshot(
        &self,
        request: &Request<'_>,
        body: ApiResult<SnapshotRequest>,
    ) -> ApiResult<(StreamId, SnapshotRequest, Allowance)> {
        if self.is_offline(request.account, request.call.stream()) {
            return Err(ErrorKind::StreamSnapshot.with(STREAM_CLOSED));
        }
        let stream = self.find_stream(request, request.call.stream())?;
        let requested = body?;
        let account = self.accounts.get(request.account).ok_or(ErrorKind::NotEnabledForAccount)?;
        let too_many = || ErrorKind::StreamSnapshot.with("too many snapshots in progress");
        Ok((stream, requested, Allowance::take(&account.counters).ok_or_else(too_many)?))
    }

    /// Starts a snapshot: copies the states of the consumers, and then takes the archive. Many consumers
    /// are copied in steps. The stream is suspended meanwhile, so that no acknowledgement changes them.
    pub(crate) fn snapshot_request(
        &mut self,
        request: &Request<'_>,
        body: ApiResult<SnapshotRequest>,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Served {
        let (id, requested, allowance) = self.check_snapshot(request, body)?;
        let entry = self.streams.get(&id).ok_or(ErrorKind::StreamNotFound)?;
        let mut captured = Captured::new(self.is_tar(entry.stream.config()));
        if requested.no_consumers || entry.consumers.len() <= MAX_CAPTURED_PER_TURN {
            entry
                .public_consumers()
                .filter(|_| !requested.no_consumers)
                .for_each(|it| captured.add(it));
            return self.take_archive(request, id, requested, (allowance, captured), now, out);
        }
        let mut left = entry.consumer_ids.values().copied().collect::<Vec<_>>().into_iter();
        let mut captured = Some(captured);
        self.suspend(id, store_queue::Phase::Starting);
        let step = move |shard: &mut Shard, _, _: &mut dyn Host| {
            let ids = left.by_ref().take(MAX_CAPTURED_PER_TURN);
            if let Some(captured) = &mut captured {
                ids.filter_map(|id| shard.streams.consumer(id))
                    .for_each(|entry| captured.add(&entry.consumer));
            }
            captured.take_if(|_| left.len() == 0).map_or(Progress::More, Progress::Done)
        };
        let pending = PendingRequest::new(request);
        let then = move |shard: &mut Shard, captured, now, out: &mut dyn Host| {
            shard.resume(id);
            let rest = pending.then(move |shard, request, now, out| {
                shard.take_archive(request, id, requested, (allowance, captured), now, out)
            });
            shard.resume_first(id, rest, now, out);
        };
        self.in_steps(step, then, now, out);
        Ok(None)
    }

    /// Takes the archive of a stream as it is now, with the consumers that were copied from it.
    fn take_archive(
        &mut self,
        request: &Request<'_>,
        id: StreamId,
        requested: SnapshotRequest,
        (allowance, mut consumers): (Allowance, Captured),
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Served {
        let Some(entry) = self.streams.get(&id) else {
            return Err(self.stream_gone(request));
        };
        if !requested.no_consumers {
            consumers.add_remote(&entry.remote_consumers);
        }
        let (config, created) = (entry.stream.config().clone(), entry.stream.created());
        let dir = paths::snapshots(&self.settings.store_dir, request.account)
            .join(format!("backup-{}", self.random.id()));
        let check_messages = requested.check_messages;
        let take = move |store: &mut dyn Store| match consumers {
            Captured::Tar(entries) => {
                let consumers = entries.into_iter().map(|entry| entry.encode(now)).collect();
                let wanted = store::SnapshotRequest { check_messages, consumers, now };
                Taken { allowance, config, dir: None, archive: store.snapshot(wanted) }
            }
            Captured::Backup(backups) => {
                let archive =
                    backups.into_iter().collect::<StoreResult<Vec<_>>>().and_then(|consumers| {
                        let frozen = store.freeze(&dir)?;
                        let state = StreamState {
                            consumers: consumers.len() as u64,
                            ..frozen.state.clone()
                        };
                        let archive = Box::new(BackupWriter::new(frozen, consumers, created, now));
                        Ok(store::Snapshot { state, archive })
                    });
                Taken { allowance, config, dir: Some(dir), archive }
            }
        };
        self.serve_on_store(
            request,
            id,
            self.cost_of_change(id),
            take,
            move |shard, request, taken, now, out| {
                let started = taken
                    .and_then(|taken| shard.add_snapshot(request, id, requested, taken, now, out));
                Ok(Some(request.response(started?)))
            },
            now,
            out,
        )
    }

    /// Queues the first turn of a snapshot, which follows the reply.
    fn add_snapshot(
        &mut self,
        request: &Request<'_>,
        stream: StreamId,
        requested: SnapshotRequest,
        taken: Taken,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> ApiResult<SnapshotStarted> {
        let (Taken { allowance, config, dir, archive: taken }, name) =
            (taken, request.call.stream());
        let label = format!("'{} > {name}'", request.account);
        out.log(Level::Info, &format!("Starting snapshot for stream {label}"));
        // The check may have found damaged messages, which the stream has to account for.
        self.mark_dirty(stream);
        self.pump_stream(stream, now, out);
        if let (Err(_), Some(dir)) = (&taken, &dir) {
            self.stop_keeping(request.account, dir.clone());
        }
        let taken = taken.map_err(|error| {
            out.log(Level::Warn, &format!("Snapshot of stream {label} failed: {error}"));
            ErrorKind::StreamSnapshot.with(error)
        })?;
        let id = self.next_id(SnapshotId::new);
        let (chunk_bytes, free_slots) = sizes(&requested);
        let ack_prefix = format!("$JS.SNAPSHOT.ACK.{name}.{}", self.random.id());
        let acks = format!("{ack_prefix}.>");
        out.subscribe(request.account, stream.client(), &acks, None, Target::SnapshotAck(id));
        let removed_before =
            self.streams.get(&stream).map_or(0, |entry| entry.stream.removed_bytes());
        let snapshot = Snapshot {
            stream,
            dir,
            removed_before,
            allowance,
            account: request.account.to_owned(),
            name: name.to_owned(),
            archive: Arc::new(Archive {
                chunk_bytes,
                parts: Mutex::new(Parts {
                    rest: taken.archive,
                    wanted: 0,
                    chunks: Vec::new(),
                    error: None,
                }),
            }),
            reading: false,
            bytes: taken.state.bytes,
            state: taken.state.clone(),
            deliver_subject: requested.deliver_subject,
            ack_prefix,
            chunk_bytes,
            free_slots,
            chunks: 0,
            phase: Phase::Start,
            deadline: None,
            queued: true,
            client: request.requester.info(),
            started: now,
        };
        self.snapshots.insert(id, snapshot);
        self.ready.push(Runnable::Snapshot(id));
        Ok(SnapshotStarted { config, state: taken.state })
    }

    /// Whether a stream's archive is in the form of servers before 2.15. That cannot hold a stream in memory.
    fn is_tar(&self, config: &StreamConfig) -> bool {
        self.settings.tar_backups || (self.has_old_peers && config.storage == StorageType::File)
    }

    /// Runs one turn of a snapshot.
    pub(crate) fn send_snapshot(&mut self, id: SnapshotId, now: Timestamp, out: &mut dyn Host) {
        let Some(snapshot) = self.snapshots.get_mut(&id) else { return };
        snapshot.queued = false;
        match snapshot.phase {
            Phase::Start => self.announce_snapshot(id, now, out),
            Phase::Interest => {}
            Phase::Sending => self.read_chunks(id),
        }
    }

    fn announce_snapshot(&mut self, id: SnapshotId, now: Timestamp, out: &mut dyn Host) {
        let Some(snapshot) = self.snapshots.get_mut(&id) else { return };
        let state = std::mem::take(&mut snapshot.state);
        let (account, name) = (snapshot.account.clone(), snapshot.name.clone());
        let (client, subject) = (snapshot.client.clone(), snapshot.deliver_subject.clone());
        let event = TransferEvent::SnapshotCreate(&state);
        self.advise_transfer(&account, &name, event, &client, now, out);
        let to = Delivery { subject: &subject, queue: None };
        // Wait for a subscription to exactly this subject: clients with a wildcard subscription for all their replies
        // add a literal one after the response to their request arrives.
        if out.watch(&account, Some(to), Watcher::Snapshot(id)) {
            self.start_sending(id, now);
        } else if let Some(snapshot) = self.snapshots.get_mut(&id) {
            snapshot.phase = Phase::Interest;
            snapshot.deadline = Some(now.saturating_add(INTEREST_WAIT));
            self.schedule.arm(Asset::Snapshot(id), snapshot.deadline);
        }
    }

    fn start_sending(&mut self, id: SnapshotId, now: Timestamp) {
        let Some(snapshot) = self.snapshots.get_mut(&id) else { return };
        snapshot.phase = Phase::Sending;
        snapshot.deadline = Some(now.saturating_add(ACK_WAIT));
        self.schedule.arm(Asset::Snapshot(id), snapshot.deadline);
        self.queue_snapshot(id);
    }

    fn queue_snapshot(&mut self, id: SnapshotId) {
        if let Some(snapshot) = self.snapshots.get_mut(&id)
            && snapshot.phase == Phase::Sending
            && snapshot.free_slots > 0
            && !snapshot.queued
            && !snapshot.reading
        {
            snapshot.queued = true;
            self.ready.push(Runnable::Snapshot(id));
        }
    }

    /// Queues a job that reads chunks for the free slots.
    fn read_chunks(&mut self, id: SnapshotId) {
        let Some(snapshot) = self.snapshots.get_mut(&id) else { return };
        snapshot.reading = true;
        let at_once = (TURN_BYTES / snapshot.chunk_bytes).max(1);
        snapshot.archive.parts().wanted = snapshot.free_slots.min(at_once);
        let archive = snapshot.archive.clone();
        self.spawn(
            JobClass::ArchiveRead,
            "",
            move || archive.read(),
            move |shard, (), now, out| shard.send_chunks(id, now, out),
        );
    }

    /// Sends the chunks that were read.
    fn send_chunks(&mut self, id: SnapshotId, now: Timestamp, out: &mut dyn Host) {
        let Some(snapshot) = self.snapshots.get_mut(&id) else { return };
        snapshot.reading = false;
        let (chunks, error) = {
            let mut parts = snapshot.archive.parts();
            (std::mem::take(&mut parts.chunks), parts.error.take())
        };
        let to = snapshot.deliver_subject.as_bytes();
        let from = snapshot.stream.client();
        let mut is_last = false;
        for chunk in &chunks {
            let message = Outgoing::plain(to, chunk);
            if chunk.len() < snapshot.chunk_bytes {
                is_last = true;
                if !chunk.is_empty() {
                    out.send(&snapshot.account, from, message);
                }
                break;
            }
            snapshot.free_slots = snapshot.free_slots.saturating_sub(1);
            snapshot.chunks += 1;
            let reply = format!("{}.{}.{}", snapshot.ack_prefix, chunk.len(), snapshot.chunks);
            out.send(&snapshot.account, from, Outgoing { reply: reply.as_bytes(), ..message });
        }
        if let Some(error) = error {
            return self.end_snapshot(id, End::Failed(&error.to_string()), now, out);
        }
        if is_last {
            return self.end_snapshot(id, End::Complete, now, out);
        }
        snapshot.deadline = Some(now.saturating_add(ACK_WAIT));
        self.schedule.arm(Asset::Snapshot(id), snapshot.deadline);
        self.queue_snapshot(id);
    }

    /// Frees a slot after a chunk was acknowledged.
    pub(crate) fn snapshot_acked(&mut self, id: SnapshotId) {
        if let Some(snapshot) = self.snapshots.get_mut(&id) {
            snapshot.free_slots = snapshot.free_slots.saturating_add(1);
            self.queue_snapshot(id);
        }
    }

    /// Handles a change of interest in the deliver subject.
    pub(crate) fn snapshot_interest(
        &mut self,
        id: SnapshotId,
        active: bool,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let Some(snapshot) = self.snapshots.get(&id) else { return };
        match snapshot.phase {
            Phase::Interest if active => self.start_sending(id, now),
            Phase::Sending if !active => {
                let subject = snapshot.deliver_subject.as_bytes();
                if !out.has_interest(&snapshot.account, subject) {
                    self.end_snapshot(id, End::NoInterest, now, out);
                }
            }
            _ => {}
        }
    }

    /// Handles a snapshot's deadline.
    pub(crate) fn tick_snapshot(&mut self, id: SnapshotId, now: Timestamp, out: &mut dyn Host) {
        let Some(snapshot) = self.snapshots.get_mut(&id) else { return };
        if snapshot.deadline.is_none_or(|deadline| deadline > now) {
            return self.schedule.arm(Asset::Snapshot(id), snapshot.deadline);
        }
        match snapshot.phase {
            Phase::Start => {}
            Phase::Interest => self.start_sending(id, now),
            Phase::Sending if snapshot.free_slots == 0 => {
                self.end_snapshot(id, End::NoFlowResponse, now, out);
            }
            // Slots are free, so the delay is this server's.
            Phase::Sending => {
                snapshot.deadline = Some(now.saturating_add(ACK_WAIT));
                self.schedule.arm(Asset::Snapshot(id), snapshot.deadline);
            }
        }
    }

    /// Aborts the snapshots of a removed stream.
    pub(crate) fn abort_snapshots_of(
        &mut self,
        stream: StreamId,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let of_stream = self.snapshots.iter().filter(|(_, snapshot)| snapshot.stream == stream);
        for id in of_stream.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.end_snapshot(id, End::Failed("stream closed"), now, out);
        }
    }

    /// Limits the removed messages that an account's snapshots keep to its storage limit: a slow client must not fill
    /// the disk. Over the limit, ends the snapshot on this shard that keeps the most.
    pub(crate) fn bound_kept_messages(
        &mut self,
        stream: StreamId,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let Some(entry) = self.streams.get(&stream) else { return };
        let Some(state) = self.accounts.get(&entry.account) else { return };
        let config = entry.stream.config();
        let server = self.usage.max(config.storage);
        let limit = state.usage.with_tier(config.num_replicas, |_, limits, _| {
            usage::storage_limit(limits, config.storage)
        });
        let limit = limit.filter(|limit| *limit >= 0).map_or(server, |limit| limit.min(server));
        let of_account =
            self.snapshots.iter_mut().filter(|(_, other)| other.account == entry.account);
        let kept = of_account.filter_map(|(id, snapshot)| {
            snapshot.dir.as_ref()?;
            let removed = self.streams.get(&snapshot.stream)?.stream.removed_bytes();
            // A snapshot keeps at most what the stream held.
            let kept = removed.saturating_sub(snapshot.removed_before).min(snapshot.bytes);
            snapshot.allowance.keep(i64::try_from(kept).unwrap_or(i64::MAX));
            (kept > 0).then_some((kept, *id))
        });
        if let Some((_, id)) = kept.max()
            && state.counters.kept_bytes.load(Ordering::Relaxed) > limit
        {
            let error = "more was removed from the stream meanwhile than can be kept";
            self.end_snapshot(id, End::Failed(error), now, out);
        }
    }

    /// Deletes the removed messages that were kept for a snapshot.
    fn stop_keeping(&mut self, account: &str, dir: PathBuf) {
        if self.disk.exists(&dir) {
            let mut removal = DiskJob::default();
            removal.remove_dir(self.disk.clone(), dir);
            self.start_removal(account, Arc::new(removal));
        }
    }

    /// Ends a snapshot with an empty message that carries the status.
    fn end_snapshot(&mut self, id: SnapshotId, end: End<'_>, now: Timestamp, out: &mut dyn Host) {
        let Some(snapshot) = self.snapshots.remove(&id) else { return };
        self.schedule.forget(Asset::Snapshot(id));
        out.unsubscribe_all(Target::SnapshotAck(id));
        out.watch(&snapshot.account, None, Watcher::Snapshot(id));
        // A receiver that got no whole chunk expects no status.
        let is_small = matches!(end, End::Complete) && snapshot.chunks == 0;
        let header = if is_small { String::new() } else { end.header() };
        let to = snapshot.deliver_subject.as_bytes();
        let message = Outgoing { header: header.as_bytes(), ..Outgoing::plain(to, b"") };
        out.send(&snapshot.account, snapshot.stream.client(), message);
        let Snapshot { account, name, dir, bytes, started, client, .. } = snapshot;
        if let Some(dir) = dir {
            self.stop_keeping(&account, dir);
        }
        let event = TransferEvent::SnapshotComplete(started, end.error());
        self.advise_transfer(&account, &name, event, &client, now, out);
        let size = friendly_bytes(i64::try_from(bytes).unwrap_or(i64::MAX));
        let took = crate::shard::elapsed(started, now);
        let label = format!("'{account} > {name}'");
        match end.error() {
            None => {
                let text = format!("Completed snapshot of {size} for stream {label} in {took}");
                out.log(Level::Info, &text);
            }
            Some(error) => {
                let text = format!("Snapshot of stream {label} failed after {took}: {error}");
                out.log(Level::Warn, &text);
            }
        }
    }
}
