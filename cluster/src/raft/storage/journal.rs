//! A journal shared by many groups, so that concurrent writes need only one sync.
//!
//! A [`Journal`] runs the jobs of many logs together: their entries, terms and votes go to the
//! logs, unsynced, and to the journal, which is synced once. When the journal has begun a new part,
//! or after 8 to 16 seconds, each log syncs its own files ([`super::GroupLog::next_deadline`]) and
//! returns its [`Lease`]; a part without leases is removed.
//!
//! After a crash, [`Journal::open`] replays missing records into the logs before any group is opened; a clean stop
//! leaves nothing to replay. A Go server does not read the journal. After a kill it needs none, but
//! after a power loss the journal must be replayed first.
//!
//! A frame is synced before the next one is written, so only the last one of a part can be torn. Any
//! other bad frame is damage. It may have held entries and votes of any group, so all count as damaged.
//!
//! ```text
//! <number>   0 u64 number · 8 u32 length of key file · 12 key file · XXH64 of what is before
//!            then frames: 0 u32 length of body · 4 XXH64 of the body, with the number as seed · 12 body
//! body       records: 0 u8 kind · 1 u16 length of group · 3 u32 length of data · 7 group · data
//! ```
//!
//! The last record of a frame is an end marker. Zeros at the end of a part therefore never belong to a
//! whole frame, and recovery can take them for a write that did not reach the disk.
//!
//! With encryption the key file holds the part's own key, and everything behind it is encrypted.
//!
//! Replay must allow for logs that were truncated and rewritten. The last record for an index wins and discards
//! earlier records with higher indexes. The log's own entries are at least as new, because truncation goes to its
//! files at once. An entry is appended only if the log ends exactly at its previous position: two logs that agree
//! at one position agree at all earlier ones.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use bytes::{Buf, BufMut, Bytes};
use jetstream::config::StorageType;
use jetstream::disk::{
    DiskFile, Durability, OpenMode, SharedDisk, remove_dir_if_exists, remove_file_if_exists,
    written_len,
};
use jetstream::metadata::Metadata;
use jetstream::shard::{Keys, ParallelFor, Secrets};
use jetstream::store::RandomSource;
use jetstream::store::error::{StoreError, StoreResult};
use jetstream::store::file::disk_error;
use jetstream::store::file::encryption::{AssetKey, EncryptionConfig};
use jetstream::util::time::Timestamp;
use xxhash_rust::xxh64::{Xxh64, xxh64};

use super::group::GroupFiles;
use super::{LogJob, LogOptions, encryption};
use crate::raft::types::{Condition, HardState, Position, Record};

/// A part that has grown to this is followed by a new one.
const PART_LEN: u64 = 16 << 20;
/// Bytes before a frame's body.
const FRAME_HEAD: usize = 12;
/// Bytes before a record's group.
const RECORD_HEAD: usize = 7;
/// The directory beside those of the groups, whose names begin with `S-`, `C-` or `_meta_`.
pub const DIR: &str = "_journal_";

const ENTRY: u8 = 1;
const HARD_STATE: u8 = 2;
const END: u8 = 3;

/// Counts the logs that depend on a part of the journal.
#[derive(Debug, Default)]
pub(super) struct Lease {
    holders: AtomicUsize,
    is_recalled: AtomicBool,
}

impl Lease {
    pub fn take(&self) {
        self.holders.fetch_add(1, Ordering::Relaxed);
    }

    /// Call once the log's own files are synced. Otherwise the part is kept for the next start.
    pub fn give_back(&self) {
        self.holders.fetch_sub(1, Ordering::Release);
    }

    /// Whether the journal has ended this part and waits to remove it.
    pub fn is_recalled(&self) -> bool {
        self.is_recalled.load(Ordering::Relaxed)
    }

    fn is_free(&self) -> bool {
        self.holders.load(Ordering::Acquire) == 0
    }
}

/// The records of one journal write, preceded by space for the frame header.
#[derive(Debug)]
pub(super) struct Frame(Vec<u8>);

impl Frame {
    fn new() -> Frame {
        Frame(vec![0; FRAME_HEAD])
    }

    fn is_empty(&self) -> bool {
        self.0.len() == FRAME_HEAD
    }

    /// The frame as it stands in a part.
    fn finish(mut self, number: u64) -> StoreResult<Vec<u8>> {
        self.add(END, "", &[0xff])?;
        let (head, body) = self.0.split_at_mut(FRAME_HEAD);
        let len = u32::try_from(body.len()).map_err(|_| StoreError::MessageTooLarge)?;
        head[..4].copy_from_slice(&len.to_le_bytes());
        head[4..].copy_from_slice(&xxh64(body, number).to_le_bytes());
        Ok(self.0)
    }

    fn add(&mut self, kind: u8, group: &str, data: &[u8]) -> StoreResult<()> {
        let (Ok(group_len), Ok(data_len)) = (u16::try_from(group.len()), u32::try_from(data.len()))
        else {
            return Err(StoreError::MessageTooLarge);
        };
        self.0.put_u8(kind);
        self.0.put_u16_le(group_len);
        self.0.put_u32_le(data_len);
        self.0.put_slice(group.as_bytes());
        self.0.put_slice(data);
        Ok(())
    }

    pub fn add_entry(&mut self, group: &str, record: &Record) -> StoreResult<()> {
        let bytes = record.bytes().map_err(|error| StoreError::Other(error.to_string()))?;
        self.add(ENTRY, group, bytes)
    }

    pub fn add_hard_state(&mut self, group: &str, state: &HardState) -> StoreResult<()> {
        self.add(HARD_STATE, group, &state.encode())
    }
}

/// How a journal is opened.
#[derive(Clone)]
pub struct JournalOptions {
    /// The disk.
    pub disk: SharedDisk,
    /// The directory of the groups' directories: `<store_dir>/<system account>/_js_`.
    pub dir: PathBuf,
    /// Encryption at rest, as the logs have it.
    pub keys: Option<Keys>,
    /// Randomness for keys and nonces.
    pub secrets: Secrets,
    /// The threads that replay the journal after a crash.
    pub spread: ParallelFor,
}

impl JournalOptions {
    /// How to open an existing log without knowing its assignment.
    fn of_log(&self, group: &str) -> LogOptions {
        let dir = self.dir.join(group);
        // Not `msgs`, which is away for a moment when a log is emptied.
        let is_in_files = self.disk.exists(&dir.join("meta.inf"));
        LogOptions {
            disk: self.disk.clone(),
            dir,
            group: group.to_owned(),
            storage: if is_in_files { StorageType::File } else { StorageType::Memory },
            keys: self.keys.clone(),
            metadata: Metadata::default(),
            secrets: self.secrets.clone(),
            bootstrap: None,
            was_member: false,
        }
    }
}

impl fmt::Debug for JournalOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JournalOptions").field("dir", &self.dir).finish_non_exhaustive()
    }
}

/// The journal of one server: syncs the writes of many groups at once.
#[derive(Debug)]
pub struct Journal {
    parts: Mutex<Parts>,
    /// Groups whose replay failed.
    behind: BTreeMap<String, StoreError>,
}

struct Parts {
    disk: SharedDisk,
    dir: PathBuf,
    encryption: Option<EncryptionConfig>,
    random: Box<dyn RandomSource + Send>,
    next_number: u64,
    /// The part that is written to.
    current: Option<Part>,
    /// Retired parts that wait for their leases to be returned.
    full: Vec<Part>,
}

impl fmt::Debug for Parts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Parts").field("current", &self.current).finish_non_exhaustive()
    }
}

#[derive(Debug)]
struct Part {
    number: u64,
    path: PathBuf,
    file: Box<dyn DiskFile>,
    key: Option<AssetKey>,
    len: u64,
    lease: Arc<Lease>,
}

impl Part {
    fn write(&mut self, frame: Frame) -> StoreResult<()> {
        let mut frame = frame.finish(self.number)?;
        if let Some(key) = &self.key {
            key.apply_keystream(&mut frame, self.len);
        }
        self.file
            .write_at(&frame, self.len)
            .and_then(|()| self.file.sync_data())
            .map_err(|error| disk_error("write", &self.path, &error))?;
        self.len += frame.len() as u64;
        Ok(())
    }
}

impl Journal {
    /// Replays the journal left by a crash into the groups' logs, then starts a new one. Call before opening any
    /// group. Also returns warnings to log.
    ///
    /// A group that cannot be opened does not keep the others from starting: see
    /// [`Journal::is_behind`].
    ///
    /// # Errors
    /// A journal that cannot be read now. It stays for another try.
    pub fn open(options: JournalOptions, now: Timestamp) -> StoreResult<(Journal, Vec<String>)> {
        let JournalOptions { disk, dir: groups, keys, secrets, spread } = options.clone();
        let dir = groups.join(DIR);
        let mut parts = Parts::new(disk, dir, keys.as_ref(), &secrets);
        let found = parts.listed()?;
        parts.next_number = found.last().map_or(1, |(number, _)| number.saturating_add(1));
        let records = parts.read(&found, |_| true)?;
        let is_name = |group: &str| !group.contains('/') && !group.starts_with('.');
        let records: Vec<(String, Recorded)> =
            records.into_iter().filter(|(group, _)| is_name(group)).collect();
        let taken: Vec<OnceLock<StoreResult<usize>>> = vec![OnceLock::new(); records.len()];
        spread(records.len(), &|at| {
            let (group, recorded) = &records[at];
            let options = options.of_log(group);
            // A group that is gone, or of which nothing was durable yet.
            let is_there = options.disk.exists(&options.dir);
            let count =
                if is_there { GroupFiles::take_over(options, recorded, now) } else { Ok(0) };
            taken[at].get_or_init(|| count);
        });
        let (mut warnings, mut behind) = (Vec::new(), BTreeMap::new());
        if records.iter().any(|(_, recorded)| recorded.is_damaged) {
            warnings.push(
                "The RAFT journal is damaged: each group needs its peers to repair it".into(),
            );
        }
        for ((group, _), taken) in records.into_iter().zip(taken) {
            match taken.into_inner().expect("all calls were made") {
                Ok(0) => {}
                Ok(taken) => {
                    warnings
                        .push(format!("Took over {taken} entries of '{group}' from the journal"));
                }
                Err(error) => {
                    warnings
                        .push(format!("Could not take over '{group}' from the journal: {error}"));
                    behind.insert(group, error);
                }
            }
        }
        if behind.is_empty() && parts.disk.exists(&parts.dir) {
            remove_dir_if_exists(parts.disk.as_ref(), &parts.dir)
                .and_then(|_| parts.disk.sync_dir(&groups))
                .map_err(|error| disk_error("remove", &parts.dir, &error))?;
        }
        Ok((Journal { parts: Mutex::new(parts), behind }, warnings))
    }

    /// Replays and removes the journal of a stopped server, and verifies all logs in files. Returns
    /// the names of the damaged ones, and adds to `warnings`.
    ///
    /// # Errors
    /// The journal or a log cannot be read or written. What is not replayed stays in the journal.
    pub fn recover_logs(
        options: &JournalOptions,
        now: Timestamp,
        warnings: &mut Vec<String>,
    ) -> StoreResult<Vec<String>> {
        let (journal, replayed) = Journal::open(options.clone(), now)?;
        warnings.extend(replayed);
        if let Some(error) = journal.behind.into_values().next() {
            return Err(error);
        }
        let JournalOptions { disk, dir, .. } = options;
        let mut damaged = Vec::new();
        for group in disk.list(dir).map_err(|error| disk_error("read", dir, &error))? {
            let log = options.of_log(&group.name);
            if log.storage == StorageType::File && !group.name.starts_with('.') {
                let (mut files, recovered) = GroupFiles::open(log, now)?;
                warnings.extend(files.take_warnings());
                if recovered.condition != Condition::Sound {
                    damaged.push(group.name);
                }
            }
        }
        Ok(damaged)
    }

    /// Replays the journal into one log that has failed, before it is opened again. Such a log has kept its leases,
    /// so the entries and votes that it has confirmed but not written are still there. Reads the whole journal,
    /// without holding up its writers.
    ///
    /// # Errors
    /// The journal cannot be read, or the log cannot be written.
    pub fn replay_into(log: &LogOptions, now: Timestamp) -> StoreResult<()> {
        if !log.disk.exists(&log.dir) {
            return Ok(());
        }
        // Thousands of logs may come here every few seconds while the disk is full.
        check_room(log)?;
        let dir = log.dir.with_file_name(DIR);
        let parts = Parts::new(log.disk.clone(), dir, log.keys.as_ref(), &log.secrets);
        let records = parts.read(&parts.listed()?, |group| group == log.group)?;
        if let Some(recorded) = records.get(&log.group) {
            let options = LogOptions { bootstrap: None, was_member: false, ..log.clone() };
            GroupFiles::take_over(options, recorded, now)?;
        }
        Ok(())
    }

    /// The replay error of a group, if any. Such a group needs [`Journal::replay_into`] before it is
    /// opened: it lacks confirmed entries or votes that only the journal has.
    pub fn is_behind(&self, group: &str) -> Option<&StoreError> {
        self.behind.get(group)
    }

    /// Runs jobs together, with one sync for those that [share syncs](LogJob::shares_syncs). The
    /// others are run as well, each by itself; they are better given to other threads.
    pub fn run(&self, jobs: &mut [LogJob]) {
        let mut frame = Frame::new();
        for job in jobs.iter_mut() {
            if job.shares_syncs() {
                job.write_shared(&mut frame);
            } else {
                job.run();
            }
        }
        if frame.is_empty() {
            return;
        }
        // One thread at a time: whoever waits here would have waited for the disk.
        let mut parts = self.parts.lock().unwrap_or_else(PoisonError::into_inner);
        let lease = parts.write(frame).ok();
        // Take the leases before another thread can remove the part as unused.
        jobs.iter_mut().for_each(|job| job.lean_on(lease.as_ref()));
        drop(parts);
        let shared = jobs.iter_mut().filter(|job| job.is_shared);
        shared.for_each(|job| job.conclude_shared(lease.is_some()));
    }

    /// Removes the parts that no log depends on. At a clean stop each shard calls this when its logs have settled, and
    /// the last call leaves nothing.
    pub fn close(&self) {
        let mut parts = self.parts.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(current) = parts.current.take() {
            parts.retire(current);
        }
        parts.remove_free();
    }
}

impl Parts {
    fn new(disk: SharedDisk, dir: PathBuf, keys: Option<&Keys>, secrets: &Secrets) -> Parts {
        let (encryption, random) = (encryption(keys, DIR), secrets());
        Parts { disk, dir, encryption, random, next_number: 1, current: None, full: Vec::new() }
    }

    /// Writes and syncs a frame. Returns the lease of the part that holds it.
    fn write(&mut self, frame: Frame) -> StoreResult<Arc<Lease>> {
        let is_full = self.current.as_ref().is_some_and(|part| part.len >= PART_LEN);
        if is_full && let Some(part) = self.current.take() {
            self.retire(part);
        }
        self.remove_free();
        let mut part = match self.current.take() {
            Some(part) => part,
            None => self.start()?,
        };
        let written = part.write(frame);
        // After an error nothing is known of this part any more: the next frame goes to a new one.
        if let Err(error) = written {
            self.retire(part);
            return Err(error);
        }
        Ok(self.current.insert(part).lease.clone())
    }

    /// Ends a part. Its logs sync their own files at their next deadline.
    fn retire(&mut self, part: Part) {
        part.lease.is_recalled.store(true, Ordering::Relaxed);
        self.full.push(part);
    }

    /// Starts a part.
    fn start(&mut self) -> StoreResult<Part> {
        let number = self.next_number;
        let path = self.dir.join(number.to_string());
        let mut head = number.to_le_bytes().to_vec();
        let random = &mut self.random;
        let made = self.encryption.as_ref().map(|encryption| {
            encryption.generate(&context(number), &mut |bytes| random.fill(bytes))
        });
        let (key, key_file) = made.unzip();
        let key_file = key_file.unwrap_or_default();
        head.put_u32_le(key_file.len() as u32);
        head.put_slice(&key_file);
        head.put_u64_le(xxh64(&head, number));
        let made = (|| {
            self.disk.create_dir_all(&self.dir)?;
            self.dir.parent().map_or(Ok(()), |above| self.disk.sync_dir(above))?;
            // Atomically, so that a bad head is always damage.
            self.disk.write_atomic(&path, &head, Durability::Synced)?;
            self.disk.open(&path, OpenMode::ReadWrite)
        })();
        let file = made.map_err(|error| disk_error("create", &path, &error))?;
        self.next_number += 1;
        let (len, lease) = (head.len() as u64, Arc::default());
        Ok(Part { number, path, file, key, len, lease })
    }

    /// Removes the parts without leases. A part that cannot be removed only slows the next start.
    fn remove_free(&mut self) {
        let disk = &self.disk;
        self.full.retain(|part| {
            !part.lease.is_free() || remove_file_if_exists(disk.as_ref(), &part.path).is_err()
        });
    }

    /// The parts there are, the oldest first.
    fn listed(&self) -> StoreResult<Vec<(u64, PathBuf)>> {
        let entries = match self.disk.list(&self.dir) {
            Ok(entries) => entries,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err(disk_error("read", &self.dir, &error)),
        };
        let mut listed: Vec<(u64, PathBuf)> = entries
            .iter()
            .filter_map(|entry| Some((entry.name.parse().ok()?, self.dir.join(&entry.name))))
            .collect();
        listed.sort_unstable();
        Ok(listed)
    }

    /// Reads the records of the wanted groups from the listed parts.
    fn read(
        &self,
        listed: &[(u64, PathBuf)],
        is_wanted: impl Fn(&str) -> bool,
    ) -> StoreResult<BTreeMap<String, Recorded>> {
        let (mut records, mut is_intact) = (BTreeMap::new(), true);
        for (number, path) in listed {
            match self.disk.read(path) {
                Ok(content) => {
                    is_intact &= self.collect(*number, content, &is_wanted, &mut records)?
                }
                // It was removed meanwhile, because no log depended on it.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                Err(error) => return Err(disk_error("read", path, &error)),
            }
        }
        if !is_intact && let Some(groups) = self.dir.parent() {
            let groups =
                self.disk.list(groups).map_err(|error| disk_error("read", groups, &error))?;
            for group in groups {
                if group.is_dir && group.name != DIR && is_wanted(&group.name) {
                    records.entry(group.name).or_default().is_damaged = true;
                }
            }
        }
        Ok(records)
    }

    /// Adds the records of a part to those of the parts before it. Returns false if it is damaged.
    fn collect(
        &self,
        number: u64,
        content: Vec<u8>,
        is_wanted: impl Fn(&str) -> bool,
        records: &mut BTreeMap<String, Recorded>,
    ) -> StoreResult<bool> {
        let Some((head, key_file)) = read_head(&content, number) else { return Ok(false) };
        let unwritten = content.len() - written_len(&content);
        let key = match (&self.encryption, key_file) {
            (_, []) => None,
            (None, _) => return Err(StoreError::NoMainKey),
            (Some(encryption), key_file) => {
                let opened = encryption.open_key_file(&context(number), key_file);
                Some(opened.map_err(|_| StoreError::UnableToRecoverKeys)?.0)
            }
        };
        let mut frames = content;
        let mut rest = frames.split_off(head);
        if let Some(key) = &key {
            key.apply_keystream(&mut rest, head as u64);
        }
        let mut rest = Bytes::from(rest);
        while let Some(body) = take_frame(&mut rest, number) {
            let mut body = body;
            while let Some((kind, group, data)) = take_record(&mut body) {
                if kind != END && is_wanted(&group) {
                    records.entry(group).or_default().add(kind, data);
                }
            }
        }
        rest.truncate(rest.len().saturating_sub(unwritten));
        Ok(is_torn(rest, number))
    }
}

/// Writes and removes a small file in a log's directory. The free space that a file system reports is no substitute:
/// it leaves out quotas, and the reserve of root.
fn check_room(log: &LogOptions) -> StoreResult<()> {
    let path = log.dir.join("room.tmp");
    let file = log.disk.open(&path, OpenMode::CreateTruncate);
    let written = file.and_then(|file| file.write_at(&[0; 4096], 0));
    let removed = remove_file_if_exists(log.disk.as_ref(), &path);
    written.and(removed).map(drop).map_err(|error| disk_error("write", &path, &error))
}

/// The context of a part's key.
fn context(number: u64) -> String {
    format!("{DIR}:{number}")
}

/// The length of a part's head, and its key file.
fn read_head(content: &[u8], number: u64) -> Option<(usize, &[u8])> {
    let key_len = usize::try_from(u32::from_le_bytes(*content.get(8..)?.first_chunk()?)).ok()?;
    let end = key_len.checked_add(12)?;
    let (head, rest) = content.split_at_checked(end)?;
    let is_sound = xxh64(head, number) == u64::from_le_bytes(*rest.first_chunk()?);
    is_sound.then_some((end + 8, &head[12..]))
}

fn take_frame(rest: &mut Bytes, number: u64) -> Option<Bytes> {
    let (len, behind) = rest.split_first_chunk()?;
    let (sum, behind) = behind.split_first_chunk()?;
    let len = usize::try_from(u32::from_le_bytes(*len)).ok()?;
    let body = rest.slice_ref(behind.get(..len)?);
    if len == 0 || xxh64(&body, number) != u64::from_le_bytes(*sum) {
        return None;
    }
    rest.advance(FRAME_HEAD + len);
    Some(body)
}

/// Whether the bytes behind the last valid frame are at most the start of one more.
fn is_torn(mut tail: Bytes, number: u64) -> bool {
    if tail.len() <= FRAME_HEAD {
        return true;
    }
    let (len, sum) = (tail.get_u32_le(), tail.get_u64_le());
    if u64::from(len) <= tail.len() as u64 || !matches!(tail.first(), Some(&(ENTRY | HARD_STATE))) {
        return false;
    }
    // A whole frame with a damaged length seems to end early too, but its records match its sum.
    let (mut hash, mut rest) = (Xxh64::new(number), tail.clone());
    while take_record(&mut rest).is_some() {
        hash.update(&tail.split_to(tail.len() - rest.len()));
        if hash.digest() == sum {
            return false;
        }
    }
    true
}

fn take_record(body: &mut Bytes) -> Option<(u8, String, Bytes)> {
    if body.len() < RECORD_HEAD {
        return None;
    }
    let (kind, group_len, data_len) = (body.get_u8(), body.get_u16_le(), body.get_u32_le());
    let (group_len, data_len) = (usize::from(group_len), usize::try_from(data_len).ok()?);
    if body.len() < group_len.checked_add(data_len)? {
        return None;
    }
    let group = String::from_utf8(body.split_to(group_len).to_vec()).ok()?;
    Some((kind, group, body.split_to(data_len)))
}

/// The journal's records for one group.
#[derive(Debug, Default)]
pub(super) struct Recorded {
    /// The last term and vote.
    pub hard_state: Option<HardState>,
    /// Entries with ascending indexes.
    pub entries: Vec<Arc<Record>>,
    /// The journal is damaged, so entries and votes may be missing.
    pub is_damaged: bool,
}

impl Recorded {
    /// The entry that continues a log which ends at `end`.
    pub fn entry_after(&self, end: Position) -> Option<&Arc<Record>> {
        let at = self.entries.partition_point(|held| held.entry.previous.index < end.index);
        self.entries.get(at).filter(|record| record.entry.previous == end)
    }

    fn add(&mut self, kind: u8, data: Bytes) {
        match kind {
            ENTRY => {
                let Ok(record) = Record::decode(data) else { return };
                let index = record.entry.position().index;
                let kept = self.entries.partition_point(|held| held.entry.position().index < index);
                self.entries.truncate(kept);
                self.entries.push(Arc::new(record));
            }
            HARD_STATE => self.hard_state = HardState::decode(&data).or(self.hard_state),
            _ => {}
        }
    }
}
