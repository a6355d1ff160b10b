//! The durable log of a RAFT group.
//!
//! A [`GroupLog`] belongs to the engine's thread and never waits for the disk. It queues the
//! engine's writes and reads. [`GroupLog::begin`] moves them and the group's files into a
//! [`LogJob`], which any thread can run; [`GroupLog::finish`] takes the files back and reports what
//! is durable. A leader can therefore send an entry while the entry is being synced, and writes
//! that arrive during a sync share the next sync.
//!
//! When the jobs of many groups wait, [`LogJob::run_together`] lets them share a sync of the
//! store's [journal](jetstream_disk::Journal).
//!
//! With a [sync interval](GroupLog::set_sync_interval), ordinary entries are reported as soon as
//! they are written. Before the first such entry is written, `checked.idx` records that the log has
//! unsynced entries, and the record stays until the next sync. A log that is opened in that state
//! counts as damaged, unless the page cache has survived.
//!
//! A group's directory has the following files. A Go server can take over the directory, and our
//! server can take it back.
//!
//! | File | Content | Whose |
//! |---|---|---|
//! | `msgs/`, `meta.*` | the entries, in a file store | the Go server's |
//! | `tav.idx`, `peers.idx` | term and vote, members | the Go server's |
//! | `snapshots/snap.<term>.<index>` | the replicated state | the Go server's |
//! | `checked.idx` | term, vote, members and condition, with a checksum | ours |
//! | `mark.idx` | up to where the log was synced | ours |
//! | `cache.idx` | the page cache that holds unsynced entries | ours |
//!
//! We assume that synced data either survives a crash or is detectably damaged. Checksums on
//! entries, snapshots and our own files detect damage. A member marks its votes as empty if its log
//! ends below the position in `mark.idx`, or at an unreadable entry. Only a final write that is cut
//! short, or ends in zeros, counts as torn, and therefore as never confirmed.

mod audit;
mod cache;
mod entries;
mod group;
mod location;
mod mark;
mod reader;
mod recovery;
mod snapshots;
#[cfg(test)]
mod tests;
mod votes;

use std::collections::VecDeque;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use jetstream_api::config::StorageType;
use jetstream_api::metadata::Metadata;
use jetstream_api::types::StreamState;
use jetstream_disk::{DiskJob, MAX_JOB_BYTES, SharedDisk};
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_store::file::encryption::{Cipher, EncryptionConfig};
use jetstream_store::keys::{Keys, Secrets};
use jetstream_store::memory_budget::MemoryBudget;
use jetstream_util::time::{Instant, Now, Timestamp};

use self::group::{GroupFiles, Rest};
use super::types::{
    EntryKind, LogEvent, LogRead, LogReadOutcome, LogWrite, PeerState, Record, RecoveredState,
    Snapshot, WriteId,
};

pub use self::audit::check_file;
pub use self::reader::LogReader;
pub use self::recovery::{LOGS_DIR, StoredLogs};

/// The maximum number of operations that a log confirms without a sync, regardless of its interval.
/// A stream skips this many sequences after a power loss, so no later version may allow more.
pub const MAX_UNSYNCED_OPERATIONS: u64 = 65_536;
/// How long the mark may lag behind the last durable entry.
const SETTLE_WITHIN: Duration = Duration::from_secs(1);
/// Maintenance deadlines are rounded to multiples of this interval, so that a thousand logs do not
/// wake the server a thousand times a second.
const MAINTENANCE_TICK: Duration = Duration::from_millis(50);
/// How long an idle log keeps its store open. A server may have ten thousand logs.
const CLOSE_AFTER: Duration = Duration::from_secs(60);

/// How a group's log is opened.
#[derive(Clone)]
pub struct LogOptions {
    /// The disk.
    pub disk: SharedDisk,
    /// The group's directory: `<store_dir>/<system account>/_js_/<group>`.
    pub dir: PathBuf,
    /// The group's name.
    pub group: String,
    /// Where entries are kept. Entries in memory are lost in a restart, after which the member
    /// counts as damaged.
    pub storage: StorageType,
    /// Encryption at rest.
    pub keys: Option<Keys>,
    /// Labels that tell an operator what the group is for, as the Go server writes them.
    pub metadata: Metadata,
    /// Randomness for keys and nonces.
    pub secrets: Secrets,
    /// The initial members, used if the directory names none.
    pub bootstrap: Option<PeerState>,
    /// Whether the group has run with this member before, so that an empty directory means a loss.
    /// Always `true` for `_meta_`, where this cannot be known.
    pub was_member: bool,
    /// The budget for what the log caches.
    pub memory: MemoryBudget,
}

impl fmt::Debug for LogOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogOptions").field("dir", &self.dir).finish_non_exhaustive()
    }
}

/// The Go server always encrypts logs with ChaCha, whatever is configured, and derives their keys
/// from the group's name.
fn encryption(keys: Option<&Keys>, group: &str) -> Option<EncryptionConfig> {
    let keys = keys?;
    let config = EncryptionConfig::new(&keys.current, group, Cipher::ChaCha);
    Some(match keys.previous.as_str() {
        "" => config,
        previous => config.with_previous_key(previous),
    })
}

/// What a log has appended since its last sync.
#[derive(Debug, Default)]
struct UnsyncedAppends {
    operations: u64,
    /// Whether the next job must sync its entries, even if the interval would allow leaving them
    /// unsynced.
    must_sync: bool,
}

impl UnsyncedAppends {
    /// Counts `writes`, and returns whether they may stay unsynced too.
    fn admits(&mut self, writes: &[LogWrite]) -> bool {
        for write in writes {
            if let LogWrite::Append(record) = write {
                self.operations += record.entry.entries.len() as u64;
            }
        }
        !self.must_sync && self.operations <= MAX_UNSYNCED_OPERATIONS
    }
}

/// The log of one group. Queues writes and reads, which run in jobs between `begin` and `finish`.
#[derive(Debug)]
pub struct GroupLog {
    /// The group's files; `None` while a job has them, and after a failure.
    files: Option<Box<GroupFiles>>,
    writes: Vec<LogWrite>,
    reads: Vec<LogRead>,
    /// The id of the last queued write.
    taken: WriteId,
    settle_at: Option<Instant>,
    is_in_files: bool,
    sync_interval: Option<Duration>,
    unsynced: UnsyncedAppends,
    failure: Option<StoreError>,
    /// See [`GroupLog::kept_entries`].
    kept: Option<Arc<[Record]>>,
    warnings: Vec<String>,
    state: StreamState,
    last_snapshot: Timestamp,
    /// See [`GroupLog::mark_erased`]; the next job passes the flag to the group's files.
    has_erased: bool,
}

impl GroupLog {
    /// Opens a log, or creates it. Blocks on the disk.
    ///
    /// # Errors
    /// The directory is unusable or the keys do not decrypt it. Damage is not an error: `RecoveredState`
    /// reports it.
    pub fn open(options: LogOptions, now: Now) -> StoreResult<(GroupLog, RecoveredState)> {
        GroupLog::open_with_snapshot(options, None, now).map(|(log, recovered, _)| (log, recovered))
    }

    /// Like [`GroupLog::open`], but also returns the snapshot that the log's entries follow. `kept`
    /// has the [`GroupLog::kept_entries`] of a log that is reopened.
    pub fn open_with_snapshot(
        options: LogOptions,
        kept: Option<&[Record]>,
        now: Now,
    ) -> StoreResult<(GroupLog, RecoveredState, Option<Snapshot>)> {
        let is_in_files = options.storage == StorageType::File;
        let (mut files, recovered, snapshot) = GroupFiles::open_with(options, kept, now)?;
        let warnings = files.take_warnings();
        let log = GroupLog {
            settle_at: settle_at(&files, None, None, now.steady),
            is_in_files,
            sync_interval: None,
            unsynced: UnsyncedAppends::default(),
            state: files.state().unwrap_or_default(),
            last_snapshot: Timestamp::default(),
            has_erased: false,
            files: Some(Box::new(files)),
            writes: Vec::new(),
            reads: Vec::new(),
            taken: WriteId(0),
            failure: None,
            kept: None,
            warnings,
        };
        Ok((log, recovered, snapshot))
    }

    /// Sets how long ordinary entries may wait for their sync. With `None`, entries are synced
    /// before they are reported. Votes and changes of members are always synced. Returns whether
    /// the interval changed.
    pub fn set_sync_interval(&mut self, interval: Option<Duration>, now: Now) -> bool {
        let before = std::mem::replace(&mut self.sync_interval, interval);
        if before.is_some() && before != interval {
            self.settle_at = self.settle_at.map(|due| due.min(now.steady));
        }
        before != interval
    }

    /// Queues a write for the next job. Writes run in order.
    pub fn write(&mut self, write: LogWrite) -> WriteId {
        self.taken.0 += 1;
        if self.failure.is_none() {
            self.writes.push(write);
        }
        self.taken
    }

    /// Records that an entry may hold a message that has been erased from its stream. Snapshots
    /// then remove the entries that they cover, even if there are only a few.
    pub fn mark_erased(&mut self) {
        self.has_erased = true;
    }

    /// Queues a read. The next job runs it after its writes.
    pub fn read(&mut self, read: LogRead) {
        if self.failure.is_none() {
            self.reads.push(read);
        }
    }

    /// Whether writes or reads are queued.
    pub fn has_work(&self) -> bool {
        !self.writes.is_empty() || !self.reads.is_empty()
    }

    /// Whether the log syncs its entries before it reports them.
    pub fn syncs_entries(&self) -> bool {
        self.is_in_files && self.sync_interval.is_none()
    }

    /// Whether the queued work consists of small writes that wait for a sync.
    pub fn awaits_shared_sync(&self) -> bool {
        let is_small = !self.writes.is_empty() && fit(&self.writes, MAX_JOB_BYTES);
        self.syncs_entries() && self.reads.is_empty() && is_small
    }

    /// When to call [`GroupLog::begin`] for maintenance, even if nothing is queued.
    pub fn next_deadline(&self) -> Option<Instant> {
        self.files.as_ref().and(self.settle_at)
    }

    /// Moves the queued work into a job, which the caller must run and pass to
    /// [`GroupLog::finish`]. Returns `None` if there is no work, a job is running, or the log has
    /// failed.
    pub fn begin(&mut self, now: Now) -> Option<LogJob> {
        self.begin_with(now, self.settle_at.is_some_and(|due| due <= now.steady))
    }

    /// Like [`GroupLog::begin`], but the job takes only the first `max_bytes` of the queued
    /// entries, and at least one entry. The job counts as part of a catch-up, and syncs its entries
    /// despite a sync interval.
    pub fn begin_part(&mut self, max_bytes: usize, now: Now) -> Option<LogJob> {
        let (count, _) = self.part(max_bytes);
        let later_writes = self.writes.split_off(count);
        // A read must see the writes that were queued before it.
        let must_wait = |read: &mut LogRead| {
            later_writes.iter().any(|write| match write {
                LogWrite::Append(record) => record.entry.position().index <= read.through,
                _ => true,
            })
        };
        let later_reads: Vec<LogRead> = self.reads.extract_if(.., must_wait).collect();

        self.unsynced.must_sync = self.sync_interval.is_some();
        let mut job = self.begin(now).map(|job| LogJob { is_refill: true, ..job });
        if let Some(through) = job.as_mut().and_then(|job| job.through.as_mut()) {
            through.0 -= later_writes.len() as u64;
        }
        self.writes.extend(later_writes);
        self.reads.extend(later_reads);
        job
    }

    /// The bytes of the entries that [`GroupLog::begin_part`] would take.
    pub fn part_bytes(&self, max_bytes: usize) -> usize {
        self.part(max_bytes).1
    }

    /// The number and the bytes of the queued writes before the entry that exceeds `max_bytes`.
    fn part(&self, max_bytes: usize) -> (usize, usize) {
        let mut bytes = 0;
        for (count, write) in self.writes.iter().enumerate() {
            let LogWrite::Append(record) = write else { continue };
            let size = record.weight();
            if bytes > 0 && bytes + size > max_bytes {
                return (count, bytes);
            }
            bytes += size;
        }
        (self.writes.len(), bytes)
    }

    /// As [`GroupLog::begin`], for the last job before a clean stop, which also writes the mark.
    pub fn begin_last(&mut self, now: Now) -> Option<LogJob> {
        self.begin_with(now, self.settle_at.is_some() || !self.writes.is_empty())
    }

    /// Returns whether the last job would only close the store. Closing saves the next startup from
    /// scanning a log that has several blocks.
    pub fn only_closes(&self) -> bool {
        !self.has_work() && self.files.as_ref().is_some_and(|files| files.rest() == Rest::Open)
    }

    fn begin_with(&mut self, now: Now, settles: bool) -> Option<LogJob> {
        if self.writes.is_empty() && self.reads.is_empty() && !settles {
            return None;
        }

        let mut files = self.files.take()?;
        if std::mem::take(&mut self.has_erased) {
            files.mark_erased();
        }
        let is_snapshot =
            |write: &LogWrite| matches!(write, LogWrite::Install(_) | LogWrite::Compact(_));
        if self.writes.iter().any(is_snapshot) {
            self.last_snapshot = now.wall;
        }

        let is_unsynced = files.rest() == Rest::Unsynced;
        let is_ordinary = |write: &LogWrite| match write {
            LogWrite::Append(record) => {
                record.entry.entries.iter().all(|entry| entry.kind == EntryKind::Normal)
            }
            LogWrite::Compact(_) => is_unsynced,
            _ => false,
        };
        let may_wait =
            self.sync_interval.is_some() && !settles && self.writes.iter().all(is_ordinary);
        let is_full = may_wait && !self.unsynced.admits(&self.writes);
        if is_full || settles {
            self.unsynced = UnsyncedAppends::default();
        }

        Some(LogJob {
            files,
            lazy: may_wait && !is_full,
            is_refill: false,
            awaits_shared_sync: self.awaits_shared_sync(),
            through: (!self.writes.is_empty()).then_some(self.taken),
            writes: std::mem::take(&mut self.writes).into(),
            reads: std::mem::take(&mut self.reads),
            now,
            settles,
            written: Ok(()),
            kept: None,
            events: Vec::new(),
        })
    }

    /// Takes the files back from a completed job and returns its events.
    pub fn finish(&mut self, job: LogJob) -> Vec<LogEvent> {
        let LogJob { mut files, written, kept, events, settles, now, .. } = job;
        self.warnings.extend(files.take_warnings());
        match written {
            Ok(()) => {
                let before = if settles { None } else { self.settle_at };
                self.settle_at = settle_at(&files, before, self.sync_interval, now.steady);
                if let Some(state) = files.state() {
                    self.state = state;
                }
                self.files = Some(files);
            }
            Err(error) => {
                self.settle_at = None;
                self.failure = Some(error);
                self.kept = kept;
            }
        }
        events
    }

    /// Frees what the log caches, unless a job has its files.
    pub fn release_memory(&mut self) {
        if let Some(files) = &mut self.files {
            files.release_memory();
        }
    }

    /// The state of the entries' store as of the last job, for monitoring.
    pub fn state(&self) -> &StreamState {
        &self.state
    }

    /// When the last snapshot was written; zero if no snapshot has been written since the log was
    /// opened.
    pub fn last_snapshot(&self) -> Timestamp {
        self.last_snapshot
    }

    /// The error that stopped the log, if any.
    pub fn failure(&self) -> Option<&StoreError> {
        self.failure.as_ref()
    }

    /// Returns the entries of a log in memory after a transient failure to write its votes or its
    /// snapshot. The log must be reopened with those entries, because the replica that applies the
    /// log keeps its state.
    pub fn kept_entries(&self) -> Option<Arc<[Record]>> {
        self.kept.clone()
    }

    /// Takes the warnings collected since the last call.
    pub fn take_warnings(&mut self) -> Vec<String> {
        std::mem::take(&mut self.warnings)
    }
}

/// Returns whether the journal can take `writes` in `room` bytes.
fn fit<'a>(writes: impl IntoIterator<Item = &'a LogWrite>, room: u64) -> bool {
    let bytes = |write: &LogWrite| match write {
        LogWrite::Append(record) => {
            Some(record.entry.entries.iter().map(|entry| entry.data.len() as u64).sum())
        }
        LogWrite::HardState(_) | LogWrite::Peers(_) | LogWrite::Condition(_) => Some(0),
        LogWrite::Truncate(_) | LogWrite::Install(_) | LogWrite::Compact(_) => None,
    };
    // Entry data may fill only half of the room. The other half is reserved for the headers of
    // entries and records.
    writes.into_iter().map(bytes).sum::<Option<u64>>().is_some_and(|total| total <= room / 2)
}

/// When the next maintenance job is due.
fn settle_at(
    files: &GroupFiles,
    before: Option<Instant>,
    sync_interval: Option<Duration>,
    now: Instant,
) -> Option<Instant> {
    let within = match files.rest() {
        Rest::Unsynced => sync_interval.unwrap_or(SETTLE_WITHIN),
        Rest::Unsettled => SETTLE_WITHIN,
        Rest::Open => CLOSE_AFTER,
        Rest::Closed => return None,
    };
    let due = now.saturating_add(files.staggered(within)).rounded_down(MAINTENANCE_TICK);
    Some(before.map_or(due, |before| before.min(due)))
}

/// Writes and reads of one group, with its files. Waits for the disk when run.
#[derive(Debug)]
pub struct LogJob {
    files: Box<GroupFiles>,
    /// The writes that are still to be done.
    writes: VecDeque<LogWrite>,
    reads: Vec<LogRead>,
    /// The job's last write, if it has any.
    through: Option<WriteId>,
    now: Now,
    /// The job also writes the mark, or closes an idle log.
    settles: bool,
    /// The job's entries need no sync.
    lazy: bool,
    /// The job's entries have come in a catch-up.
    is_refill: bool,
    /// See [`GroupLog::awaits_shared_sync`].
    awaits_shared_sync: bool,
    written: StoreResult<()>,
    /// See [`GroupLog::kept_entries`].
    kept: Option<Arc<[Record]>>,
    events: Vec<LogEvent>,
}

impl LogJob {
    /// Returns whether the job should run together with other jobs, because it writes little and so
    /// would not delay them.
    pub fn shares_syncs(&self) -> bool {
        let appends = self.writes.iter().any(|write| matches!(write, LogWrite::Append(_)));
        let reopens = appends && self.files.opens_slowly();
        let is_slow = reopens || (self.settles && self.files.rest() != Rest::Unsettled);
        let only_reads = self.writes.is_empty() && !self.reads.is_empty();
        let room = if self.is_refill { self.files.room_for_refill() } else { MAX_JOB_BYTES };
        fit(&self.writes, room) && !is_slow && !only_reads
    }

    /// Returns the number of writes that are still to be done.
    pub fn write_count(&self) -> usize {
        self.writes.len()
    }

    /// Returns when the job began, if it takes about as long as a sync of the journal.
    pub fn shared_sync_since(&self) -> Option<Instant> {
        self.awaits_shared_sync.then_some(self.now.steady)
    }

    /// Runs the job.
    pub fn run(&mut self) {
        LogJob::run_together(&mut [self]);
    }

    /// Runs jobs so that they share their syncs. One sync is needed, or two if an entry follows a
    /// vote.
    pub fn run_together(jobs: &mut [&mut LogJob]) {
        while jobs.iter().any(|job| job.has_writes()) {
            let mut syncs = Vec::new();
            for job in jobs.iter_mut().filter(|job| job.has_writes()) {
                match job.files.write(&mut job.writes, job.lazy, job.is_refill, job.now) {
                    Ok(sync) => syncs.push((job, sync)),
                    Err(error) => job.written = Err(error),
                }
            }
            DiskJob::run_together(&syncs.iter().flat_map(|(_, it)| it.jobs()).collect::<Vec<_>>());
            for (job, sync) in syncs {
                job.written = job.files.end_sync(sync, job.now);
            }
        }
        jobs.iter_mut().for_each(|job| job.conclude());
    }

    fn has_writes(&self) -> bool {
        self.written.is_ok() && !self.writes.is_empty()
    }

    /// Runs the log's maintenance if it is due, reports the sync or failure, and runs the reads.
    fn conclude(&mut self) {
        if self.settles && self.written.is_ok() {
            self.written = self.files.settle(self.now);
        }
        if let Err(error) = &self.written {
            if error.is_passing() {
                self.kept = self.files.entries_in_memory(self.now);
            } else {
                self.files.distrust_cache();
            }
            self.events.push(LogEvent::Failed(error.to_string()));
            return;
        }

        if let Some(write) = self.through {
            self.events.push(LogEvent::Synced(write));
        }
        // Release memory here, because the memory budget cannot release the caches of a busy log:
        // such a log's files are always held by a job.
        if self.files.is_memory_tight() {
            self.files.release_memory();
        }
        for read in std::mem::take(&mut self.reads) {
            let found = self.files.read(&read, self.now);
            self.events.push(LogEvent::Read(LogReadOutcome { read, found }));
        }
    }
}
