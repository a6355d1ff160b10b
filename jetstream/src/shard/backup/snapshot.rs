//! Sending snapshots to clients.
//!
//! A snapshot contains what the stream held when it was requested. Messages that are removed while
//! the snapshot is being sent are kept until the snapshot ends, as long as their size stays within
//! the account's storage limit.
//!
//! The archive is read while it is sent. The window has a fixed number of *slots*. Each chunk that
//! is sent takes a slot, and each acknowledgement frees a slot. Reading is slow, because whole
//! blocks are read and compressed, so a [`Job`](crate::shard::Job) reads a bounded part at a time
//! while the engine serves other clients.

use crate::backup::{BackupWriter, ConsumerBackup, History};
use crate::shard::accounts::usage;
use crate::shard::advisory::TransferEvent;
use crate::shard::api::request::{ApiResult, HandlerResult, PendingRequest, Request};
use crate::shard::catalog::AccountCounters;
use crate::shard::scheduler::job::JobClass;
use crate::shard::scheduler::run_queue::{Progress, RunnableTask, steps};
use crate::shard::timers::Asset;
use crate::shard::{
    Delivery, Host, Level, Shard, ShardContext, SnapshotId, StreamEntry, StreamId, Target, Watcher,
};
use jetstream_api::config::{DELIVER_ACCOUNT, StorageType, StreamConfig};
use jetstream_api::error::ErrorKind;
use jetstream_api::headers;
use jetstream_api::message::Outgoing;
use jetstream_api::requests::SnapshotRequest;
use jetstream_api::responses::SnapshotStarted;
use jetstream_api::types::StreamState;
use jetstream_consumer::Consumer;
use jetstream_consumer::store::codec;
use jetstream_consumer::store::files::encode_meta;
use jetstream_consumer::store::state::ConsumerState;
use jetstream_store::Store;
use jetstream_store::error::StoreResult;
use jetstream_util::text::friendly_bytes;
use jetstream_util::time::{DateTime, Instant, Now};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

const DEFAULT_CHUNK_BYTES: i64 = 128 << 10;
const MAX_CHUNK_BYTES: i64 = 1 << 20;
const DEFAULT_WINDOW_BYTES: i64 = 8 << 20;
const MAX_WINDOW_BYTES: i64 = 32 << 20;
const MIN_BYTES: i64 = 1 << 10;
/// The maximum number of concurrent snapshots per account. The number is limited because each
/// snapshot keeps a record of the messages that it must read.
const MAX_PER_ACCOUNT: usize = 16;
/// How long the receiver may take to subscribe.
const INTEREST_WAIT: Duration = Duration::from_secs(2);
/// How long a snapshot waits for an acknowledgement while all slots are taken.
const ACK_WAIT: Duration = Duration::from_secs(5);
/// How often a snapshot looks for a block that is being downloaded.
const DOWNLOAD_WAIT: Duration = Duration::from_millis(10);
/// The number of bytes that one job reads. The bytes are sent when the job ends.
const TURN_BYTES: usize = 1 << 20;

/// A snapshot's share of its account's snapshot limits across all shards. Dropping it releases the
/// share.
struct Allowance {
    counters: Arc<AccountCounters>,
    kept_bytes: i64,
}

impl Allowance {
    /// `None` if the account has [`MAX_PER_ACCOUNT`] snapshots.
    fn take(counters: &Arc<AccountCounters>) -> Option<Allowance> {
        let one_more = |count| (count < MAX_PER_ACCOUNT).then_some(count + 1);
        counters.snapshots.try_update(Ordering::Relaxed, Ordering::Relaxed, one_more).ok()?;
        Some(Allowance { counters: counters.clone(), kept_bytes: 0 })
    }

    /// Sets the size of the removed messages that the snapshot keeps.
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
struct TakenSnapshot {
    allowance: Allowance,
    config: StreamConfig,
    /// The directory in which a backup keeps removed messages.
    dir: Option<PathBuf>,
    archive: StoreResult<jetstream_store::Snapshot>,
}

/// What a snapshot waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SnapshotPhase {
    /// The snapshot's first turn, in which it is announced.
    Start,
    /// The snapshot waits until the receiver subscribes or the wait times out.
    Interest,
    /// A free slot for the next chunk.
    Sending,
    /// The download of the next block from remote storage.
    Download,
    /// The snapshot has ended, and waits for nothing.
    Ended,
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

/// The snapshots that a shard sends.
///
/// Invariant: a snapshot is removed only by [`Snapshot::end`], which notifies its receiver and
/// frees its subscription, timer and files.
#[derive(Default)]
pub(crate) struct Snapshots {
    by_id: BTreeMap<SnapshotId, Box<Snapshot>>,
    /// See [`ShardContext::set_old_peers`].
    has_old_peers: bool,
}

impl Snapshots {
    pub(crate) fn targets(&self) -> impl Iterator<Item = Target> {
        self.by_id.keys().copied().map(Target::SnapshotAck)
    }
}

/// A snapshot being sent.
pub(crate) struct Snapshot {
    id: SnapshotId,
    stream: StreamId,
    /// Where removed messages are kept; `None` if they are not.
    dir: Option<PathBuf>,
    /// The stream's count of removed bytes when the snapshot began.
    removed_before: u64,
    allowance: Allowance,
    account: String,
    name: String,
    /// The unread rest of the archive, unless a job is reading it.
    archive: Option<Box<dyn Read + Send>>,
    /// The start of the next chunk, whose rest waits for a download.
    begun: Vec<u8>,
    state: StreamState,
    /// Bytes that the stream held.
    bytes: u64,
    deliver_subject: String,
    /// The prefix of the acknowledgement subjects.
    ack_prefix: String,
    chunk_bytes: usize,
    free_slots: usize,
    /// Chunks sent with a reply subject.
    chunks: u64,
    phase: SnapshotPhase,
    /// When waiting ends.
    deadline: Option<Instant>,
    queued: bool,
    client: Value,
    started: Instant,
}

impl Snapshot {
    /// Runs one turn of a snapshot.
    pub(crate) fn step(&mut self, cx: &mut ShardContext<'_>) {
        self.queued = false;
        match self.phase {
            SnapshotPhase::Start => self.announce(cx),
            SnapshotPhase::Interest | SnapshotPhase::Download | SnapshotPhase::Ended => {}
            SnapshotPhase::Sending => self.read_chunks(cx),
        }
    }

    fn announce(&mut self, cx: &mut ShardContext<'_>) {
        let state = std::mem::take(&mut self.state);
        let event = TransferEvent::SnapshotCreate(&state);
        cx.advise_transfer(&self.account, &self.name, event, &self.client);
        let to = Delivery { subject: &self.deliver_subject, queue: None };
        // Wait for a subscription to exactly this subject. Clients that have a wildcard
        // subscription for all their replies add a literal subscription only after the response to
        // their request arrives.
        if cx.out.watch(&self.account, Some(to), Watcher::Snapshot(self.id)) {
            self.start_sending(cx);
        } else {
            self.phase = SnapshotPhase::Interest;
            self.wait(INTEREST_WAIT, cx);
        }
    }

    fn start_sending(&mut self, cx: &mut ShardContext<'_>) {
        self.phase = SnapshotPhase::Sending;
        self.wait(ACK_WAIT, cx);
        self.queue(cx);
    }

    fn wait(&mut self, time: Duration, cx: &mut ShardContext<'_>) {
        self.deadline = Some(cx.now.steady.saturating_add(time));
        cx.schedule.arm(Asset::Snapshot(self.id), self.deadline);
    }

    fn queue(&mut self, cx: &mut ShardContext<'_>) {
        if self.phase == SnapshotPhase::Sending
            && self.free_slots > 0
            && !self.queued
            && self.archive.is_some()
        {
            self.queued = true;
            cx.ready.push(RunnableTask::Snapshot(self.id));
        }
    }

    /// Queues a job that reads chunks for the free slots.
    fn read_chunks(&mut self, cx: &mut ShardContext<'_>) {
        let Some(mut archive) = self.archive.take() else { return };
        let id = self.id;
        let bytes = self.chunk_bytes;
        let wanted = self.free_slots.min((TURN_BYTES / bytes).max(1));
        let mut begun = std::mem::take(&mut self.begun);
        let read = move || (read_archive(&mut archive, &mut begun, wanted, bytes), archive, begun);
        cx.jobs.spawn(
            JobClass::ArchiveRead,
            "",
            read,
            move |shard, (chunks, rest, begun), now, out| {
                shard.context(now, out).with_snapshot(id, |snapshot, cx| {
                    snapshot.archive = Some(rest);
                    snapshot.begun = begun;
                    snapshot.send_chunks(chunks, cx);
                });
            },
        );
    }

    /// Sends the chunks that were read.
    fn send_chunks(&mut self, (chunks, error): Chunks, cx: &mut ShardContext<'_>) {
        let to = self.deliver_subject.as_bytes();
        let from = self.stream.client();
        let importer = self.client[DELIVER_ACCOUNT].as_str();
        let mut is_last = false;
        for chunk in &chunks {
            let message = Outgoing::answer(to, chunk);
            if chunk.len() < self.chunk_bytes {
                is_last = true;
                if !chunk.is_empty() {
                    cx.out.send_for(&self.account, from, importer, message);
                }
                break;
            }
            self.free_slots = self.free_slots.saturating_sub(1);
            self.chunks += 1;
            let reply = format!("{}.{}.{}", self.ack_prefix, chunk.len(), self.chunks);
            let message = Outgoing { reply: reply.as_bytes(), ..message };
            cx.out.send_for(&self.account, from, importer, message);
        }

        if error.as_ref().is_some_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            self.phase = SnapshotPhase::Download;
            return self.wait(DOWNLOAD_WAIT, cx);
        }
        if error.is_some() || is_last {
            // If reading the archive has found corruption, the store's maintenance is now due.
            cx.schedule.arm(Asset::Stream(self.stream), Some(cx.now.steady));
        }
        if let Some(error) = error {
            return self.end(End::Failed(&error.to_string()), cx);
        }
        if is_last {
            return self.end(End::Complete, cx);
        }
        self.wait(ACK_WAIT, cx);
        self.queue(cx);
    }

    /// Frees a slot after a chunk was acknowledged.
    pub(crate) fn acknowledged(&mut self, cx: &mut ShardContext<'_>) {
        self.free_slots = self.free_slots.saturating_add(1);
        self.queue(cx);
    }

    /// Handles a change of interest in the deliver subject.
    pub(crate) fn interest_changed(&mut self, active: bool, cx: &mut ShardContext<'_>) {
        match self.phase {
            SnapshotPhase::Interest if active => self.start_sending(cx),
            SnapshotPhase::Sending | SnapshotPhase::Download if !active => {
                let subject = self.deliver_subject.as_bytes();
                if !cx.out.has_interest(&self.account, subject) {
                    self.end(End::NoInterest, cx);
                }
            }
            _ => {}
        }
    }

    /// Handles a snapshot's deadline.
    pub(crate) fn tick(&mut self, cx: &mut ShardContext<'_>) {
        if self.deadline.is_none_or(|deadline| deadline > cx.now.steady) {
            return cx.schedule.arm(Asset::Snapshot(self.id), self.deadline);
        }
        match self.phase {
            SnapshotPhase::Start | SnapshotPhase::Ended => {}
            SnapshotPhase::Interest | SnapshotPhase::Download => self.start_sending(cx),
            SnapshotPhase::Sending if self.free_slots == 0 => {
                self.end(End::NoFlowResponse, cx);
            }
            // Slots are free, so the delay is caused by this server and not by the receiver. Keep
            // waiting.
            SnapshotPhase::Sending => self.wait(ACK_WAIT, cx),
        }
    }

    /// Ends a snapshot with an empty message that carries the status.
    fn end(&mut self, end: End<'_>, cx: &mut ShardContext<'_>) {
        self.phase = SnapshotPhase::Ended;
        cx.schedule.forget(Asset::Snapshot(self.id));
        cx.out.unsubscribe_all(Target::SnapshotAck(self.id));
        cx.out.watch(&self.account, None, Watcher::Snapshot(self.id));

        // If the archive was smaller than one chunk, the receiver expects a final message without a
        // status.
        let is_small = matches!(end, End::Complete) && self.chunks == 0;
        let header = if is_small { String::new() } else { end.header() };
        let to = self.deliver_subject.as_bytes();
        let message = Outgoing { header: header.as_bytes(), ..Outgoing::answer(to, b"") };
        let importer = self.client[DELIVER_ACCOUNT].as_str();
        cx.out.send_for(&self.account, self.stream.client(), importer, message);

        let Snapshot { ref account, ref name, bytes, started, .. } = *self;
        if let Some(dir) = self.dir.take() {
            cx.remove_temporary(account, dir);
        }
        let event = TransferEvent::SnapshotComplete(cx.now.timestamp_of(started), end.error());
        cx.advise_transfer(&self.account, &self.name, event, &self.client);

        let size = friendly_bytes(i64::try_from(bytes).unwrap_or(i64::MAX));
        let took = crate::shard::elapsed(started, cx.now.steady);
        let label = format!("'{account} > {name}'");
        match end.error() {
            None => {
                let text = format!("Completed snapshot of {size} for stream {label} in {took}");
                cx.out.log(Level::Info, &text);
            }
            Some(error) => {
                let text = format!("Snapshot of stream {label} failed after {took}: {error}");
                cx.out.log(Level::Warn, &text);
            }
        }
    }
}

/// Returns the chunk size in bytes, and the number of chunks that may be unacknowledged.
fn sizes(request: &SnapshotRequest) -> (usize, usize) {
    let or_default =
        |requested: i64, default: i64| if requested == 0 { default } else { requested };
    let chunk = or_default(request.chunk_size, DEFAULT_CHUNK_BYTES);
    let chunk = chunk.clamp(MIN_BYTES, MAX_CHUNK_BYTES);
    let window = or_default(request.window_size, DEFAULT_WINDOW_BYTES);
    let window = window.clamp(MIN_BYTES, MAX_WINDOW_BYTES).max(chunk);
    (usize::try_from(chunk).unwrap_or(1), usize::try_from(window / chunk).unwrap_or(1))
}

/// The maximum number of consumers whose states are copied in one turn.
const MAX_CAPTURED_PER_TURN: usize = 256;

/// Copies of consumers for an archive.
enum CapturedConsumers {
    Tar(Vec<TarEntry>),
    Backup(Vec<StoreResult<ConsumerBackup>>),
}

impl CapturedConsumers {
    fn new(is_tar: bool) -> CapturedConsumers {
        if is_tar {
            CapturedConsumers::Tar(Vec::new())
        } else {
            CapturedConsumers::Backup(Vec::new())
        }
    }

    /// Adds a consumer, unless it serves a mirror or source, which recreates its consumer itself.
    fn add(&mut self, consumer: &Consumer) {
        match self {
            _ if consumer.config().direct => {}
            CapturedConsumers::Tar(entries) => entries.extend(TarEntry::of(consumer)),
            CapturedConsumers::Backup(backups) => {
                backups.push(consumer.store().state().map(|own| {
                    // A follower has only the state that its group has committed.
                    let state =
                        consumer.with_latest_misses(consumer.committed_state().unwrap_or(own));
                    let name = consumer.name().to_owned();
                    let created = Some(consumer.created());
                    ConsumerBackup {
                        name,
                        created,
                        config: consumer.config().clone(),
                        state,
                        exporter: None,
                    }
                }))
            }
        }
    }

    /// Adds consumers that other servers lead, in place of their replicas here.
    fn add_remote(&mut self, remote: &[ConsumerBackup]) {
        let names: BTreeSet<&String> = remote.iter().map(|consumer| &consumer.name).collect();
        match self {
            CapturedConsumers::Tar(entries) => {
                entries.retain(|entry| !names.contains(&entry.name));
                entries.extend(remote.iter().filter_map(TarEntry::of_remote));
            }
            CapturedConsumers::Backup(backups) => {
                backups.retain(|own| !own.as_ref().is_ok_and(|own| names.contains(&own.name)));
                backups.extend(remote.iter().cloned().map(Ok));
            }
        }
    }
}

/// A consumer's entry in a tar backup, with a state that is not encoded yet, because encoding can
/// take a long time.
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
        let state = consumer.committed_store().unwrap_or(own).state();
        let state = state.map(|state| consumer.with_latest_misses(state));
        let meta = encode_meta(name, consumer.created(), config).ok()?;
        Some(TarEntry { name: name.to_owned(), meta, state })
    }

    /// `None` for a consumer in memory.
    fn of_remote(consumer: &ConsumerBackup) -> Option<TarEntry> {
        let ConsumerBackup { name, created, config, state, .. } = consumer.clone();
        let meta = encode_meta(&name, created.unwrap_or(DateTime::ZERO), &config).ok()?;
        (!config.mem_storage).then_some(TarEntry { name, meta, state: Ok(state) })
    }

    fn encode(self, now: Now) -> jetstream_store::ConsumerSnapshot {
        let state = self.state.map(|state| codec::encode(&state, now.wall).into());
        jetstream_store::ConsumerSnapshot { name: self.name, meta: self.meta.into(), state }
    }
}

impl ShardContext<'_> {
    /// Sets whether the cluster has servers older than 2.15. A restore may be placed on such a
    /// server, so backups are then written in the tar format, which every version reads.
    pub fn set_old_peers(&mut self, has_old_peers: bool) {
        self.snapshots.has_old_peers = has_old_peers;
    }

    /// Calls `f` with a snapshot, unless it has ended.
    pub(crate) fn with_snapshot(
        &mut self,
        id: SnapshotId,
        f: impl FnOnce(&mut Snapshot, &mut Self),
    ) {
        let Some(mut snapshot) = self.snapshots.by_id.remove(&id) else { return };
        f(&mut snapshot, self);
        if snapshot.phase != SnapshotPhase::Ended {
            self.snapshots.by_id.insert(id, snapshot);
        }
    }

    /// Aborts the snapshots of a removed stream.
    pub(crate) fn abort_snapshots_of(&mut self, stream: StreamId) {
        let of_stream = self.snapshots.by_id.values().filter(|snapshot| snapshot.stream == stream);
        for id in of_stream.map(|snapshot| snapshot.id).collect::<Vec<_>>() {
            self.with_snapshot(id, |it, cx| it.end(End::Failed("stream closed"), cx));
        }
    }

    /// Ensures that the removed messages which an account's snapshots keep stay within the
    /// account's storage limit, so that a slow client cannot fill the disk. If the limit is
    /// exceeded, ends the snapshot that keeps the most bytes on this shard.
    pub(crate) fn bound_kept_messages(&mut self, entry: &StreamEntry) {
        let keeping = self
            .snapshots
            .by_id
            .values_mut()
            .filter(|it| it.account == entry.account && it.dir.is_some());
        let kept = keeping.map(|snapshot| {
            if snapshot.stream == entry.id {
                // A snapshot keeps only messages that existed when it began, so cap the count at
                // the stream's size at that time.
                let removed = entry.stream.removed_bytes().saturating_sub(snapshot.removed_before);
                snapshot.allowance.keep(removed.min(snapshot.bytes).try_into().unwrap_or(i64::MAX));
            }
            (snapshot.allowance.kept_bytes, snapshot.id)
        });
        let Some((1.., id)) = kept.max() else { return };

        let Some(state) = self.accounts.get(&entry.account) else { return };
        let config = entry.stream.config();
        let server = self.catalog.usage.max(config.storage);
        let limit = state.usage.with_tier(config.num_replicas, |_, limits, _| {
            usage::storage_limit(limits, config.storage)
        });
        let limit = limit.filter(|limit| *limit >= 0).map_or(server, |limit| limit.min(server));
        if state.counters.kept_bytes.load(Ordering::Relaxed) > limit {
            let error = "more was removed from the stream meanwhile than can be kept";
            self.with_snapshot(id, |it, cx| it.end(End::Failed(error), cx));
        }
    }
}

/// Starts a snapshot: copies the states of the consumers, and then takes the archive. If there are
/// many consumers, they are copied in several steps. The stream is suspended meanwhile, so that no
/// acknowledgement changes their states.
pub(crate) fn start(
    entry: &mut StreamEntry,
    request: &Request<'_>,
    requested: SnapshotRequest,
    cx: &mut ShardContext<'_>,
) -> HandlerResult {
    let account = cx.accounts.get(request.account).ok_or(ErrorKind::NotEnabledForAccount)?;
    let too_many = || ErrorKind::StreamSnapshot.with("too many snapshots in progress");
    let allowance = Allowance::take(&account.counters).ok_or_else(too_many)?;

    // The format of servers before 2.15 cannot represent a memory stream.
    let in_files = entry.stream.config().storage == StorageType::File;
    let mut captured =
        CapturedConsumers::new(cx.settings.tar_backups || (cx.snapshots.has_old_peers && in_files));
    if requested.no_consumers || entry.consumers.len() <= MAX_CAPTURED_PER_TURN {
        if !requested.no_consumers {
            entry.consumers.public().for_each(|it| captured.add(it));
        }
        return take_archive(entry, request, requested, (allowance, captured), cx);
    }

    let mut left = entry.consumers.ids().collect::<Vec<_>>().into_iter();
    let mut captured = Some(captured);
    entry.suspend(cx);
    let step = move |shard: &mut Shard, _, _: &mut dyn Host| {
        let ids = left.by_ref().take(MAX_CAPTURED_PER_TURN);
        if let Some(captured) = &mut captured {
            ids.filter_map(|id| shard.consumer(id)).for_each(|entry| captured.add(&entry.consumer));
        }
        captured.take_if(|_| left.len() == 0).map_or(Progress::More, Progress::Done)
    };

    let id = entry.id;
    let pending = PendingRequest::new(request);
    cx.ready.push(RunnableTask::Step(steps(step, move |shard, captured, now, out| {
        shard.with_stream(id, now, out, |it, cx| it.queue.resume(cx.ready));
        let (entry, mut cx) = shard.split(Some(id), now, out);
        pending.resume(entry, &mut cx, |entry, request, cx| {
            take_archive(entry, request, requested, (allowance, captured), cx)
        });
    })));
    Ok(None)
}

/// Takes the archive of a stream as it is now, with the consumers that were copied from it.
fn take_archive(
    entry: &mut StreamEntry,
    request: &Request<'_>,
    requested: SnapshotRequest,
    (allowance, mut consumers): (Allowance, CapturedConsumers),
    cx: &mut ShardContext<'_>,
) -> HandlerResult {
    let now = cx.now;
    if !requested.no_consumers {
        consumers.add_remote(entry.consumers.remote());
    }
    let config = entry.stream.config().clone();
    let created = entry.stream.created();
    let dir =
        cx.settings.paths().snapshots(request.account).join(format!("backup-{}", cx.random.id()));
    let check_messages = requested.check_messages;
    let saved = headers::value(request.header, headers::BACKUP_AFTER).map(<[u8]>::to_vec);
    let stream_epochs = entry.stream.export_epochs().own.clone();
    let account = request.account.to_owned();

    let take = move |store: &mut dyn Store| match consumers {
        CapturedConsumers::Tar(entries) => {
            let consumers = entries.into_iter().map(|entry| entry.encode(now)).collect();
            let wanted =
                jetstream_store::SnapshotRequest { check_messages, consumers, now: now.wall };
            TakenSnapshot { allowance, config, dir: None, archive: store.snapshot(wanted) }
        }
        CapturedConsumers::Backup(backups) => {
            let archive =
                backups.into_iter().collect::<StoreResult<Vec<_>>>().and_then(|consumers| {
                    // On a standalone server, the store has no record of the stream's first epoch,
                    // so fall back to the epochs that the stream knows.
                    let stored = store.epochs();
                    let epochs = stored.as_ref().map_or(&stream_epochs, |record| &record.own);
                    let last = store.fast_state().last_seq.get();
                    let history = History { created, epochs, last };
                    let after = saved.as_ref().and_then(|saved| history.confirm(saved));

                    let frozen = store.freeze_after(&dir, after.unwrap_or(0))?;
                    // Freezing may find damage, which can change the epochs or the last sequence.
                    // `history` is then out of date, so the backup gets no position.
                    let is_same = frozen.epochs == stored && frozen.state.last_seq.get() == last;
                    let position = if saved.is_some() && is_same { history.end() } else { None };
                    let state =
                        StreamState { consumers: consumers.len() as u64, ..frozen.state.clone() };
                    let writer = BackupWriter::new(frozen, consumers, created, now.wall)
                        .with_import_records(&account, &config);
                    let archive = Box::new(writer.incremental(position, after));
                    Ok(jetstream_store::Snapshot { state, archive })
                });
            TakenSnapshot { allowance, config, dir: Some(dir), archive }
        }
    };

    let cost = entry.cost_of_change();
    request.on_store(entry, cost, take, cx, |entry, request, taken, cx| {
        Ok(Some(request.response(add_snapshot(entry, request, requested, taken, cx)?)))
    })
}

/// Queues the first turn of a snapshot, which follows the reply.
fn add_snapshot(
    entry: &mut StreamEntry,
    request: &Request<'_>,
    requested: SnapshotRequest,
    taken: TakenSnapshot,
    cx: &mut ShardContext<'_>,
) -> ApiResult<SnapshotStarted> {
    let TakenSnapshot { allowance, config, dir, archive: taken } = taken;
    let name = request.call.stream();
    let label = format!("'{} > {name}'", request.account);
    cx.out.log(Level::Info, &format!("Starting snapshot for stream {label}"));

    // Taking the archive may have found damaged messages. This empty change makes the stream
    // process the resulting effects.
    entry.write_stream(cx, |_, _| {});
    if let (Err(_), Some(dir)) = (&taken, &dir) {
        cx.remove_temporary(request.account, dir.clone());
    }
    let taken = taken.map_err(|error| {
        cx.out.log(Level::Warn, &format!("Snapshot of stream {label} failed: {error}"));
        ErrorKind::StreamSnapshot.with(error)
    })?;

    let id = cx.ids.next(SnapshotId::new);
    let (chunk_bytes, free_slots) = sizes(&requested);
    let ack_prefix = format!("$JS.SNAPSHOT.ACK.{name}.{}", cx.random.id());
    let acks = format!("{ack_prefix}.>");
    cx.out.subscribe(request.account, entry.id.client(), &acks, None, Target::SnapshotAck(id));
    let snapshot = Snapshot {
        id,
        stream: entry.id,
        dir,
        removed_before: entry.stream.removed_bytes(),
        allowance,
        account: request.account.to_owned(),
        name: name.to_owned(),
        archive: Some(taken.archive),
        begun: Vec::new(),
        bytes: taken.state.bytes,
        state: taken.state.clone(),
        deliver_subject: requested.deliver_subject,
        ack_prefix,
        chunk_bytes,
        free_slots,
        chunks: 0,
        phase: SnapshotPhase::Start,
        deadline: None,
        queued: true,
        client: request.requester.info(),
        started: cx.now.steady,
    };

    cx.snapshots.by_id.insert(id, Box::new(snapshot));
    cx.ready.push(RunnableTask::Snapshot(id));
    Ok(SnapshotStarted { config: jetstream_api::remote::for_backup(config), state: taken.state })
}

/// Chunks of an archive, and the error that ended the reading, if any.
type Chunks = (Vec<Vec<u8>>, Option<io::Error>);

/// Reads up to `wanted` chunks. Only the archive's last chunk is shorter than `bytes`. `begun` has
/// the start of a chunk that an error has interrupted.
fn read_archive(
    archive: &mut impl Read,
    begun: &mut Vec<u8>,
    wanted: usize,
    bytes: usize,
) -> Chunks {
    let mut chunks: Vec<Vec<u8>> = Vec::new();
    while chunks.len() < wanted && chunks.last().is_none_or(|last| last.len() == bytes) {
        let missing = bytes - begun.len();
        begun.reserve_exact(missing);
        if let Err(error) = archive.take(missing as u64).read_to_end(begun) {
            return (chunks, Some(error));
        }
        chunks.push(std::mem::take(begun));
    }
    (chunks, None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_chunk_of_an_archive_is_short() {
        for (length, expected) in [(3, &[3][..]), (4, &[4, 0]), (9, &[4, 4, 1]), (20, &[4, 4, 4])] {
            let (chunks, error) =
                read_archive(&mut io::repeat(0).take(length), &mut Vec::new(), 3, 4);
            assert_eq!(chunks.iter().map(Vec::len).collect::<Vec<_>>(), expected);
            assert!(error.is_none());
        }
    }
}
