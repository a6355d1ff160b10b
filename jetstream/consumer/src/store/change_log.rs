//! The log of a consumer's latest [changes](super::changes), which `o.dat` does not have yet
//! (docs/internals/storage.md#files-of-a-consumer).
//!
//! Every record and every `o.dat` is a new *version* of the state. A record applies to the versions
//! from `from` up to, but not including, its own version:
//!
//! ```text
//! 0xFF 'C' 'H' 1 | u32 length | uvarint from | uvarint version | changes, sealed like `o.dat` | u64 checksum
//! ```
//!
//! The length covers the three fields after it, and the checksum all preceding bytes. The
//! checksum's last byte is never zero, which distinguishes a torn record from a corrupt record.
//!
//! Invariants:
//! * No record is applied after a missing record, because the consumer would skip the messages that
//!   only the missing record shows as pending.
//! * No version is used twice while a file may still have it.
//! * Records are only appended. A file is removed after an `o.dat` has all its changes, and records
//!   go to the other file meanwhile.

use super::changes::{Changes, DecodedChanges};
use super::state::ConsumerState;
use jetstream_api::types::{MAX_SEQUENCE, StreamSequence};
use jetstream_disk::{DiskFile, DiskJob, OpenMode, SharedDisk};
use jetstream_store::file::audit::Verdict;
use jetstream_store::file::encryption::AssetKey;
use jetstream_store::file::record::NamedHash;
use jetstream_util::time::{Instant, Timestamp};
use jetstream_util::varint::{put_uvarint, take_uvarint};
use std::io;
use std::path::Path;
use std::sync::{Arc, LazyLock};

/// The names of the log's files in a consumer's directory.
pub const FILES: [&str; 2] = ["changes.0", "changes.1"];

const MAGIC: [u8; 4] = [0xFF, b'C', b'H', 1];
const HEADER_LEN: usize = MAGIC.len() + 4;
const CHECKSUM_LEN: usize = 8;
/// The number of bad records after which a file is not searched further. Each bad record costs a
/// checksum computation.
const MAX_BAD_RECORDS: usize = 16;
/// A log file below this size is kept when `o.dat` is written, because removing the file takes
/// several syncs.
const MIN_REMOVED_BYTES: u64 = 64 << 10;
/// When a log file reaches this length, `o.dat` is written, unless `o.dat` is even longer than the
/// log.
const MAX_FILE_BYTES: u64 = 1 << 20;
/// If the disk has less free space than this, the log does not grow by another block. A log
/// occupies its blocks for a long time, whereas a write of `o.dat` needs extra space only briefly,
/// so all consumers can share the remaining space.
const NEEDED_ROOM: u64 = 4 << 20;
/// The usual unit in which a file system allocates space.
const DISK_BLOCK_BYTES: u64 = 4 << 10;

/// The state of a consumer's log.
#[derive(Debug, Default)]
pub(super) struct ChangeLog {
    /// The highest version in use.
    version: u64,
    /// The changes since that version. `None` if only a write of `o.dat` can record them.
    unwritten: Option<Changes>,
    saving: InFlightChanges,
    /// When `o.dat` must be written next, if the log has changes that `o.dat` lacks.
    pub(super) state_due: Option<Instant>,
    /// The position in [`FILES`] of the file that takes records.
    current: usize,
    /// The file that takes records, if the file exists.
    file: Option<Box<LogFile>>,
    /// The contents of the log files are unknown, so the next write of `o.dat` removes both.
    is_spoiled: bool,
}

/// The changes that are in a write of `o.dat` in progress, but not in the log.
#[derive(Debug, Default)]
enum InFlightChanges {
    #[default]
    Nothing,
    /// The next record repeats these changes, so that the record does not depend on that write.
    Known(Box<Changes>),
    /// No record can be written before that write has ended.
    Unknown,
}

#[derive(Debug, Default)]
struct LogFile {
    len: u64,
    /// The length that a job has made durable. Zero if the directory entry of the file is not known
    /// to be durable either.
    synced: u64,
    /// Open until the next write of `o.dat`, so that an idle consumer has no descriptor.
    handle: Option<Arc<dyn DiskFile>>,
}

/// The outcome of [`ChangeLog::replay`].
#[derive(Default)]
pub(super) struct ReplayOutcome {
    /// The latest [time](super::codec::encoded_at) in the applied records.
    pub(super) encoded_at: Option<Timestamp>,
    /// Whether changes may be missing, other than a last record that was cut short.
    pub(super) has_lost: bool,
}

impl ChangeLog {
    /// Returns the log of a consumer that has neither a stored state nor records.
    pub(super) fn new() -> ChangeLog {
        let unwritten = Some(Changes::since(&ConsumerState::default()));
        ChangeLog { unwritten, ..ChangeLog::default() }
    }

    /// Applies the records in `files`, the contents of [`FILES`], to the state from `o.dat`.
    ///
    /// Without an `o.dat`, `version` is 0. `version` is `None` if a Go server or version 0.3 has
    /// written `o.dat`. That server has continued without the records, so the records are ignored.
    pub(super) fn replay(
        state: &mut Option<ConsumerState>,
        mut version: Option<u64>,
        files: &[Option<Vec<u8>>; 2],
        key: Option<&AssetKey>,
    ) -> (ChangeLog, ReplayOutcome) {
        let mut log = ChangeLog::default();
        let mut replayed = ReplayOutcome::default();
        let mut records = Vec::new();
        for (index, content) in files.iter().enumerate() {
            let Some(content) = content else { continue };
            let scan = Scan::of(content);
            log.is_spoiled |= log.file.is_some() || scan.is_torn || scan.is_corrupt;
            log.current = index;
            log.file = Some(Box::new(LogFile { len: content.len() as u64, ..LogFile::default() }));
            replayed.has_lost |= scan.ends_corrupt && version.is_some();
            records.extend(scan.records);
        }
        records.sort_by_key(|record| record.version);
        log.version = records.last().map(|last| last.version).max(version).unwrap_or(0);

        for record in records {
            let Some(current) = &mut version else { break };
            if record.version <= *current {
                continue;
            }
            let changes = if record.from <= *current { record.decode(key) } else { None };
            let Some(changes) = changes else {
                replayed.has_lost = true;
                break;
            };
            replayed.encoded_at = changes.encoded_at.or(replayed.encoded_at);
            changes.apply_to(state.get_or_insert_default());
            *current = record.version;
            log.state_due = Some(Instant::EARLIEST);
        }

        let is_current = version == Some(log.version);
        log.is_spoiled |= log.file.is_some() && !is_current;
        if log.is_spoiled {
            log.state_due = Some(Instant::EARLIEST);
        } else if is_current {
            log.unwritten = Some(Changes::since(state.as_ref().unwrap_or(&Default::default())));
        }
        (log, replayed)
    }

    /// Whether a file of the log may exist.
    pub(super) fn has_files(&self) -> bool {
        self.file.is_some() || self.is_spoiled
    }

    /// See [`Changes::note`].
    pub(super) fn note(&mut self, state: &ConsumerState, message: Option<StreamSequence>) {
        self.unwritten.take_if(|changes| !changes.note(state, message));
    }

    /// Notes a change that no record can express.
    pub(super) fn require_state(&mut self) {
        self.unwritten = None;
    }

    /// Whether one record can express all unwritten changes.
    pub(super) fn can_append(&self) -> bool {
        self.unwritten.is_some() && !matches!(self.saving, InFlightChanges::Unknown)
    }

    /// Whether some changes are only in a write of `o.dat` that is in progress.
    pub(super) fn is_saving(&self) -> bool {
        !matches!(self.saving, InFlightChanges::Nothing)
    }

    /// Takes all changes for [`ChangeLog::append`], with the earliest version that they apply to.
    /// If the caller does not append the changes, only a write of `o.dat` can record them.
    pub(super) fn take_changes(&mut self) -> Option<(u64, Changes)> {
        if !self.can_append() {
            return None;
        }
        let mut changes = self.unwritten.take()?;
        let mut from = self.version;
        if let InFlightChanges::Known(earlier) = std::mem::take(&mut self.saving) {
            changes.prepend(*earlier);
            from = from.saturating_sub(1);
        }
        Some((from, changes))
    }

    /// Writes a record, without a sync. `body` has the changes that have resulted in `state`.
    ///
    /// # Errors
    /// The disk is nearly full, or the write has failed.
    pub(super) fn append(
        &mut self,
        (disk, dir): (&SharedDisk, &Path),
        (from, body): (u64, &[u8]),
        state: &ConsumerState,
    ) -> io::Result<()> {
        let record = Record { from, version: self.version + 1, body }.encode();
        let len = self.file.as_ref().map_or(0, |file| file.len);
        let takes_block = len + record.len() as u64 > len.next_multiple_of(DISK_BLOCK_BYTES);
        if takes_block && disk.free_bytes(dir).is_some_and(|free| free < NEEDED_ROOM) {
            return Err(io::ErrorKind::StorageFull.into());
        }

        self.version += 1;
        let file = self.file.get_or_insert_default();
        file.append(disk, &dir.join(FILES[self.current]), &record)
            .inspect_err(|_| self.is_spoiled = true)?;
        self.unwritten = Some(Changes::since(state));
        Ok(())
    }

    /// Whether the log has grown so much that an `o.dat` of `state_bytes` is to replace it.
    pub(super) fn is_long(&self, state_bytes: u64) -> bool {
        self.file.as_ref().is_some_and(|file| file.len >= MAX_FILE_BYTES.max(state_bytes))
    }

    /// Returns the job that makes all records durable.
    pub(super) fn sync_job(&mut self, disk: &SharedDisk, dir: &Path) -> DiskJob {
        let mut job = DiskJob::default();
        if let Some(file) = &mut self.file {
            let path = dir.join(FILES[self.current]);
            let synced = std::mem::replace(&mut file.synced, file.len);
            job.sync_written(disk.clone(), path.clone(), file.handle.clone(), synced..file.len);
            if synced == 0 {
                job.sync_added(disk.clone(), dir.to_owned(), vec![path]);
            }
        }
        job
    }

    /// Notes that a write of `state` to `o.dat` begins, and returns its version.
    /// [`ChangeLog::end_write`] must follow.
    pub(super) fn begin_state(&mut self, state: &ConsumerState) -> u64 {
        let changes = self.unwritten.replace(Changes::since(state));
        self.saving = changes
            .map_or(InFlightChanges::Unknown, |changes| InFlightChanges::Known(Box::new(changes)));
        self.state_due = None;
        if let Some(file) = &mut self.file {
            file.handle = None;
        }
        self.version += 1;
        self.version
    }

    /// Stops using the log files that are worth removing, or all log files if `is_final` is set.
    /// Returns the names of these files. The caller must remove them after `o.dat` has all their
    /// records.
    pub(super) fn take_obsolete(&mut self, is_final: bool) -> &'static [&'static str] {
        if std::mem::take(&mut self.is_spoiled) {
            self.file = None;
            return &FILES;
        }
        if self.file.take_if(|file| is_final || file.len >= MIN_REMOVED_BYTES).is_none() {
            return &[];
        }
        let obsolete = self.current;
        self.current = 1 - obsolete;
        &FILES[obsolete..=obsolete]
    }

    /// Notes the end of a job. After a failure, it is unknown what the files hold.
    pub(super) fn end_write(&mut self, has_succeeded: bool) {
        self.saving = InFlightChanges::Nothing;
        if !has_succeeded {
            self.unwritten = None;
            self.is_spoiled = true;
        }
    }
}

impl LogFile {
    fn append(&mut self, disk: &SharedDisk, path: &Path, record: &[u8]) -> io::Result<()> {
        let handle = match self.handle.take() {
            Some(handle) => handle,
            None if self.len == 0 => disk.open(path, OpenMode::Create)?.into(),
            None => disk.open(path, OpenMode::ReadWrite)?.into(),
        };
        handle.write_at(record, self.len)?;
        self.len += record.len() as u64;
        self.handle = handle.may_stay_open().then_some(handle);
        Ok(())
    }
}

struct Record<'a> {
    from: u64,
    version: u64,
    body: &'a [u8],
}

impl<'a> Record<'a> {
    fn encode(&self) -> Vec<u8> {
        let mut versions = Vec::new();
        put_uvarint(&mut versions, self.from);
        put_uvarint(&mut versions, self.version);
        let len = u32::try_from(versions.len() + self.body.len());
        let len = len.expect("a record has a bounded number of changes").to_le_bytes();
        let mut record = [&MAGIC[..], &len, &versions, self.body].concat();
        record.extend(checksum(&record));
        record
    }

    /// Returns the length of the record that `bytes` begin with, according to its header.
    fn len(bytes: &[u8]) -> Option<usize> {
        let len = u32::from_le_bytes(*bytes.get(MAGIC.len()..)?.first_chunk()?);
        usize::try_from(len).ok()?.checked_add(HEADER_LEN + CHECKSUM_LEN)
    }

    /// Reads an intact record from the start of `bytes`, and returns it with the remaining bytes.
    fn read(bytes: &'a [u8]) -> Option<(Record<'a>, &'a [u8])> {
        let (record, rest) = bytes.split_at_checked(Record::len(bytes)?)?;
        let (summed, sum) = record.split_last_chunk()?;
        if !summed.starts_with(&MAGIC) || checksum(summed) != *sum {
            return None;
        }
        let mut body = summed.get(HEADER_LEN..)?;
        let from = take_uvarint(&mut body)?;
        let version = take_uvarint(&mut body).filter(|version| *version <= MAX_SEQUENCE)?;
        Some((Record { from, version, body }, rest))
    }

    fn decode(&self, key: Option<&AssetKey>) -> Option<DecodedChanges> {
        match key {
            Some(key) => DecodedChanges::decode(&key.open(self.body).ok()?),
            None => DecodedChanges::decode(self.body),
        }
    }
}

fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_LEN] {
    static HASH: LazyLock<NamedHash> = LazyLock::new(|| NamedHash::new("changes"));
    let mut sum = HASH.sum(bytes);
    sum[CHECKSUM_LEN - 1] |= 1;
    sum
}

/// The intact records of a file. Records after a bad record are included, because `o.dat` may have
/// the changes of the bad record.
#[derive(Default)]
struct Scan<'a> {
    records: Vec<Record<'a>>,
    /// A record ends early or in zeros, as after a power loss.
    is_torn: bool,
    /// A record is invalid for another reason than a torn write.
    is_corrupt: bool,
    /// No intact record follows a corrupt record.
    ends_corrupt: bool,
}

impl<'a> Scan<'a> {
    fn of(mut rest: &'a [u8]) -> Scan<'a> {
        let mut scan = Scan::default();
        let mut bad_records = 0;
        while !rest.is_empty() {
            if let Some((record, after)) = Record::read(rest) {
                scan.records.push(record);
                scan.ends_corrupt = false;
                rest = after;
                continue;
            }

            let next = rest.windows(MAGIC.len()).skip(1).position(|bytes| bytes == MAGIC);
            let (bad, after) = rest.split_at(next.map_or(rest.len(), |skipped| skipped + 1));
            let is_cut = after.is_empty() && Record::len(bad).is_none_or(|len| len > bad.len());
            bad_records += 1;
            if (is_cut || bad.ends_with(&[0])) && bad_records < MAX_BAD_RECORDS {
                scan.is_torn = true;
            } else {
                scan.is_corrupt = true;
                scan.ends_corrupt = true;
            }
            rest = if bad_records < MAX_BAD_RECORDS { after } else { &[] };
        }
        scan
    }
}

/// Checks the content of one of the [`FILES`].
pub fn check(content: &[u8]) -> Verdict {
    match Scan::of(content) {
        Scan { is_corrupt: true, .. } => Verdict::Corrupt,
        Scan { is_torn: true, .. } => Verdict::Doubtful("the writing of a record was cut short"),
        _ => Verdict::Intact,
    }
}
