//! The directory of a consumer: `meta.inf`, `meta.sum`, `meta.key`, `o.dat`, and the
//! [log](super::change_log) of the changes that `o.dat` lacks.
//!
//! Every file except the log is replaced as a whole. With encryption, `meta.inf`, `o.dat` and the
//! log's records are encrypted with the consumer's seed, which is stored encrypted in `meta.key`.
//!
//! Opening a new consumer does not wait for the disk: its files are created, and
//! [`ConsumerFiles::job`] syncs them. An ephemeral consumer's files need not be durable before the
//! API responds; they are synced with its first state.
//!
//! Invariant: `meta.sum` is empty until the other files are durable. This distinguishes files that
//! a power loss has torn from corrupt files. A Go server only requires that `meta.sum` exists.

use super::change_log::{self, ChangeLog};
use super::codec;
use super::state::ConsumerState;
use jetstream_api::config::{ConsumerConfig, ConsumerMeta};
use jetstream_api::gojson;
use jetstream_api::guarantees::Commit;
use jetstream_api::types::StreamSequence;
use jetstream_disk::{Disk, DiskJob, Durability, SharedDisk};
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_store::file::disk_error;
use jetstream_store::file::encryption::{AssetKey, EncryptionConfig, EncryptionError};
use jetstream_store::file::record::NamedHash;
use jetstream_util::time::{DateTime, Instant, Now, Timestamp};
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const META: &str = "meta.inf";
const META_SUM: &str = "meta.sum";
const META_KEY: &str = "meta.key";
const STATE: &str = "o.dat";
/// Holds the state while keys are being changed.
const STATE_SIDE: &str = "o.dat.new";
/// The approximate size of a pending or redelivered message in an encoded state.
const BYTES_PER_MESSAGE: u64 = 8;
/// While changes are appended to the log, the write of `o.dat` is delayed by one second for each
/// `STATE_BYTES_PER_SECOND` of its size, within the limits below. Only a Go server that takes over
/// after a crash notices the delay.
const STATE_BYTES_PER_SECOND: u64 = 32 << 10;
const MIN_STATE_DELAY: Duration = Duration::from_secs(1);
const MAX_STATE_DELAY: Duration = Duration::from_secs(30);

/// Fills a buffer with randomness.
pub type RandomSource = Box<dyn Fn(&mut [u8]) + Send + Sync>;

/// The location and settings of the files of a stream's consumers, shared because there may be
/// many.
pub struct ConsumerDirectory {
    /// The file system.
    pub disk: SharedDisk,
    /// The stream's `obs` directory, which has a subdirectory for each consumer.
    pub path: PathBuf,
    /// The stream's name.
    pub stream: String,
    /// When changes must survive a power loss.
    pub commit: Commit,
    /// The operator's keys, if files are to be encrypted.
    pub encryption: Option<EncryptionConfig>,
    /// Where nonces and seeds come from.
    pub random: RandomSource,
}

impl ConsumerDirectory {
    fn durability(&self) -> Durability {
        match self.commit {
            Commit::Durable => Durability::Synced,
            Commit::Lazy(_) => Durability::Lazy,
        }
    }
}

impl fmt::Debug for ConsumerDirectory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConsumerDirectory").field("path", &self.path).finish_non_exhaustive()
    }
}

/// The opened directory of a consumer.
#[derive(Debug)]
pub struct ConsumerFiles {
    directory: Arc<ConsumerDirectory>,
    name: Box<str>,
    created: DateTime,
    key: Option<Box<AssetKey>>,
    first: Option<Box<FirstWrites>>,
    /// The [`codec::encoded_at`] of the state that was read, until its times are converted.
    pub(super) written: Option<Timestamp>,
    /// The write that is in progress.
    pub(super) under_way: Option<Arc<DiskJob>>,
    /// Whether files that were torn before their first sync were replaced when the directory was
    /// opened.
    pub(super) was_torn: bool,
    /// Whether corrupt or missing log records were found when the directory was opened.
    pub(super) has_lost_changes: bool,
    pub(super) log: ChangeLog,
}

/// The writes that the next job performs first.
#[derive(Debug, Default)]
struct FirstWrites {
    job: DiskJob,
    /// Whether a response waits for that job.
    is_awaited: bool,
    /// No job has started since the consumer was created, so its files can be written in place.
    is_fresh: bool,
    /// The content of `meta.sum`, while that file is empty.
    sum: Option<Vec<u8>>,
    /// The files of a changed configuration.
    meta: Vec<(PathBuf, Vec<u8>)>,
}

impl ConsumerFiles {
    /// Opens a consumer's directory, creates any missing files, and reads the state if there is
    /// one.
    ///
    /// Unencrypted files are encrypted if keys are now configured. Files that use another cipher or
    /// the previous key are rewritten. If the files of a directory cannot be created, the directory
    /// is removed again.
    pub(super) fn open(
        directory: Arc<ConsumerDirectory>,
        name: &str,
        created: DateTime,
        config: &ConsumerConfig,
    ) -> StoreResult<(Self, Option<ConsumerState>)> {
        let mut files = ConsumerFiles::new(directory, name, created);
        let is_new = !files.exists(META)?;
        let is_empty = is_new && !files.exists(STATE)?;
        if is_new {
            files
                .directory
                .disk
                .create_dir_all(&files.path())
                .map_err(|error| disk_error("create", &files.path(), &error))?;
        }

        let opened = if is_empty {
            files.create(config).map(|()| None)
        } else {
            files.recover(config, is_new)
        };
        if opened.is_err() && is_empty {
            // An error of the removal is ignored, so that the original error is reported.
            let _ = files.remove();
        }
        opened.map(|state| (files, state))
    }

    fn new(directory: Arc<ConsumerDirectory>, name: &str, created: DateTime) -> ConsumerFiles {
        ConsumerFiles {
            directory,
            name: name.into(),
            created,
            key: None,
            first: None,
            written: None,
            under_way: None,
            was_torn: false,
            has_lost_changes: false,
            log: ChangeLog::new(),
        }
    }

    /// Whether a confirmation must wait for a sync.
    pub(super) fn is_synced(&self) -> bool {
        self.directory.commit == Commit::Durable
    }

    pub(super) fn set_directory(&mut self, directory: Arc<ConsumerDirectory>) {
        if directory.commit < self.directory.commit {
            // A synced record must not depend on earlier writes that are not durable.
            self.log.require_state();
            self.log.state_due = self.log.state_due.map(|_| Instant::EARLIEST);
        }
        self.directory = directory;
    }

    /// Makes the files of a new consumer.
    fn create(&mut self, config: &ConsumerConfig) -> StoreResult<()> {
        self.remove_log()?;
        self.first.get_or_insert_default().is_fresh = true;
        jetstream_disk::write_new(self.directory.disk.as_ref(), &self.path().join(META_SUM), &[])
            .map_err(|error| self.error(META_SUM, &error))?;
        if let Some(encryption) = self.directory.encryption.clone() {
            let (key, file) = encryption.generate(&self.context(), &mut self.random());
            self.key = Some(Box::new(key));
            self.write_new(META_KEY, &file)?;
        }
        let [(_, meta), (_, sum)] = self.meta_files(config)?;
        self.write_new(META, &meta)?;
        self.queue_first_sync(sum, config);
        Ok(())
    }

    /// Makes the next job sync the directory, and write `sum` to `meta.sum`.
    fn queue_first_sync(&mut self, sum: Vec<u8>, config: &ConsumerConfig) {
        let is_awaited = self.is_synced() && config.is_durable();
        let path = self.path();
        let first = self.first.get_or_insert_default();
        first.job.creates(path);
        first.sum = Some(sum);
        first.is_awaited = is_awaited;
    }

    fn write_new(&mut self, file: &str, content: &[u8]) -> StoreResult<()> {
        let disk = self.directory.disk.clone();
        let path = self.path().join(file);
        jetstream_disk::write_new(disk.as_ref(), &path, content)
            .map_err(|error| self.error(file, &error))?;
        self.first.get_or_insert_default().job.sync_named(disk, path);
        Ok(())
    }

    /// Opens existing files. If they were never synced, the next job syncs them, and torn files are
    /// created again.
    fn recover(
        &mut self,
        config: &ConsumerConfig,
        is_new: bool,
    ) -> StoreResult<Option<ConsumerState>> {
        let opened = self.open_files(config, is_new);
        let disk = self.directory.disk.clone();
        let path = self.path();
        if !was_never_synced(disk.as_ref(), &path).map_err(|error| self.error(META_SUM, &error))? {
            return opened;
        }

        match opened {
            Ok(state) => {
                for file in [META_KEY, META, STATE] {
                    if self.exists(file)? {
                        let job = &mut self.first.get_or_insert_default().job;
                        job.sync_named(disk.clone(), path.join(file));
                    }
                }
                let sum = self.checksum(&self.read(META)?.unwrap_or_default());
                self.queue_first_sync(sum, config);
                Ok(state)
            }
            Err(
                StoreError::CorruptState
                | StoreError::EncryptionBadKeySize
                | StoreError::UnableToRecoverKeys
                | StoreError::Other(_),
            ) => {
                self.was_torn = true;
                self.log = ChangeLog::new();
                self.write_new(STATE, &[])?;
                self.create(config).map(|()| None)
            }
            Err(error) => Err(error),
        }
    }

    fn open_files(
        &mut self,
        config: &ConsumerConfig,
        is_new: bool,
    ) -> StoreResult<Option<ConsumerState>> {
        let rewrite = self.open_key()?;
        let state = self.read_state_and_log()?;
        if rewrite {
            let plain = state.as_ref().map(|state| self.encode_as_read(state));
            self.change_key(config, plain)?;
            self.remove_log()?;
        } else if is_new {
            self.write_meta(config)?;
        }
        Ok(state)
    }

    /// Reads `o.dat`, and applies the log. Returns `None` if neither has a state.
    fn read_state_and_log(&mut self) -> StoreResult<Option<ConsumerState>> {
        let plain = self.read_state()?;
        let (mut state, version) = match plain.as_deref().map(codec::decode_file).transpose()? {
            Some((state, version)) => (Some(state), version),
            None => (None, Some(0)),
        };

        let [first, second] = change_log::FILES.map(|file| self.read(file));
        let key = self.key.as_deref();
        let (log, replayed) = ChangeLog::replay(&mut state, version, &[first?, second?], key);
        self.log = log;
        self.has_lost_changes = replayed.has_lost;
        self.written = replayed.encoded_at.or_else(|| codec::encoded_at(plain.as_deref()?));
        if state.is_none() && self.log.has_files() {
            // Remove the log files, because there is no state from which to write an `o.dat` that
            // would supersede their records.
            self.remove_log()?;
            self.log = ChangeLog::new();
        }
        Ok(state)
    }

    /// Encodes the state that was read as the next version, which the caller must write at once.
    fn encode_as_read(&mut self, state: &ConsumerState) -> Vec<u8> {
        let version = self.log.begin_state(state);
        self.log.end_write(true);
        // `codec::encoded_at` has subtracted one second from the stored base time, so add that
        // second again.
        let base = self.written.map(|written| written.saturating_add(Duration::from_secs(1)));
        codec::encode_file(state, version, base.unwrap_or(Timestamp::ZERO))
    }

    /// Durably removes the log's files, if there are any.
    fn remove_log(&mut self) -> StoreResult<()> {
        self.log.take_obsolete(true);
        let (disk, dir) = (self.directory.disk.as_ref(), self.path());
        for file in change_log::FILES {
            jetstream_disk::remove_file_if_exists(disk, &dir.join(file))
                .and_then(|existed| if existed { disk.sync_dir(&dir) } else { Ok(()) })
                .map_err(|error| self.error(file, &error))?;
        }
        Ok(())
    }

    /// Writes all files under a new key. The state goes to a side file first: key and state cannot
    /// be replaced at once, and a state without its key would be lost.
    fn change_key(&mut self, config: &ConsumerConfig, plain: Option<Vec<u8>>) -> StoreResult<()> {
        let Some(encryption) = self.directory.encryption.clone() else { return Ok(()) };
        let (key, file) = encryption.generate(&self.context(), &mut self.random());
        self.key = Some(Box::new(key));
        if let Some(plain) = &plain {
            let sealed = self.seal(plain.clone());
            self.replace(STATE_SIDE, &sealed)?;
        }

        let dir = self.path();
        let meta = self.meta_files(config)?.map(|(name, content)| (dir.join(name), content));
        let key_path = dir.join(META_KEY);
        jetstream_disk::replace_with_key(
            self.directory.disk.as_ref(),
            &dir,
            &key_path,
            &file,
            &meta,
        )
        .map_err(|error| self.error(META_KEY, &error))?;

        if let Some(plain) = plain {
            self.write_state(&plain)?;
            let side = self.path().join(STATE_SIDE);
            jetstream_disk::remove_file_if_exists(self.directory.disk.as_ref(), &side)
                .map_err(|error| self.error(STATE_SIDE, &error))?;
        }
        Ok(())
    }

    /// Opens `meta.key`. Returns `true` if the key and the files must be rewritten.
    fn open_key(&mut self) -> StoreResult<bool> {
        let Some(encryption) = &self.directory.encryption else {
            let encrypted = self.exists(META_KEY)?;
            return if encrypted { Err(StoreError::NoMainKey) } else { Ok(false) };
        };
        let Some(file) = self.read(META_KEY)? else { return Ok(true) };
        let (key, outdated) =
            encryption.open_key_file(&self.context(), &file).map_err(|error| match error {
                EncryptionError::BadKeySize => StoreError::EncryptionBadKeySize,
                _ => StoreError::UnableToRecoverKeys,
            })?;
        self.key = Some(Box::new(key));
        Ok(outdated)
    }

    /// The consumer's own directory.
    fn path(&self) -> PathBuf {
        self.directory.path.join(jetstream_disk::FileName::of(&self.name))
    }

    fn random(&self) -> impl FnMut(&mut [u8]) {
        |bytes| (self.directory.random)(bytes)
    }

    /// The name under which the consumer's key is derived.
    fn context(&self) -> String {
        format!("{}.{}", self.directory.stream, self.name)
    }

    /// Returns the decrypted stored state, or `None` if there is none.
    fn read_state(&self) -> StoreResult<Option<Vec<u8>>> {
        let Some(stored) = self.read(STATE)?.filter(|bytes| !bytes.is_empty()) else {
            return Ok(None);
        };
        let Some(key) = &self.key else { return Ok(Some(stored)) };
        key.open(&stored).map(Some).or_else(|error| {
            // A change of keys may have been interrupted after the key was replaced.
            let side = self.read(STATE_SIDE)?.and_then(|side| key.open(&side).ok());
            let plain = side.ok_or_else(|| StoreError::Other(error.to_string()))?;

            // Complete the interrupted change, because the next change overwrites the side file.
            let (disk, dir) = (&self.directory.disk, self.path());
            disk.rename(&dir.join(STATE_SIDE), &dir.join(STATE))
                .and_then(|()| disk.sync_dir(&dir))
                .map_err(|error| self.error(STATE, &error))?;
            Ok(Some(plain))
        })
    }

    /// `meta.inf` as it is stored, and its checksum.
    fn meta_files(&mut self, config: &ConsumerConfig) -> StoreResult<[(&'static str, Vec<u8>); 2]> {
        let json = encode_meta(&self.name, self.created, config)?;
        let bytes = self.seal(json);
        let sum = self.checksum(&bytes);
        Ok([(META, bytes), (META_SUM, sum)])
    }

    /// Returns the content of `meta.sum` for a stored `meta.inf`.
    fn checksum(&self, meta: &[u8]) -> Vec<u8> {
        let hash = NamedHash::new(&format!("{}/{}", self.directory.stream, self.name));
        format!("{:016x}", u64::from_be_bytes(hash.sum(meta))).into_bytes()
    }

    /// Writes `meta.inf` and its checksum.
    fn write_meta(&mut self, config: &ConsumerConfig) -> StoreResult<()> {
        let files = self.meta_files(config)?;
        files.iter().try_for_each(|(file, content)| self.replace(file, content))
    }

    /// Queues `meta.inf` and its checksum for the next job.
    pub(super) fn change_meta(&mut self, config: &ConsumerConfig) -> StoreResult<()> {
        let files = self.meta_files(config)?;
        let path = self.path();
        let first = self.first.get_or_insert_default();
        first.meta = files.into_iter().map(|(file, content)| (path.join(file), content)).collect();
        first.is_awaited = true;
        Ok(())
    }

    /// Writes the first state of a new consumer along with its other files. Returns false, without
    /// writing, if the consumer is not new.
    pub(super) fn write_first_state(
        &mut self,
        state: &ConsumerState,
        now: Timestamp,
    ) -> StoreResult<bool> {
        let is_fresh = self.first.as_ref().is_some_and(|first| first.is_fresh);
        if is_fresh {
            let version = self.log.begin_state(state);
            let bytes = self.seal(codec::encode_file(state, version, now));
            let written = self.write_new(STATE, &bytes);
            self.log.end_write(written.is_ok());
            written?;
        }
        Ok(is_fresh)
    }

    /// Writes an encoded state.
    fn write_state(&mut self, encoded: &[u8]) -> StoreResult<()> {
        let bytes = self.seal(encoded.to_vec());
        self.replace(STATE, &bytes)
    }

    /// Whether a response waits for files that are not yet durable.
    pub(super) fn is_awaited(&self) -> bool {
        self.first.as_ref().is_some_and(|first| first.is_awaited)
    }

    /// Whether other files than `o.dat` and the log wait for the next job.
    pub(super) fn has_first_writes(&self) -> bool {
        self.first.is_some()
    }

    /// Writes the changes that have resulted in `state` to the log, without a sync. Returns `false`
    /// if a [job](ConsumerFiles::job) must write the state instead. That job also reports a lasting
    /// error of the disk.
    pub(super) fn append(
        &mut self,
        state: &ConsumerState,
        durable: Option<StreamSequence>,
        now: Now,
    ) -> bool {
        let Some((from, changes)) = self.log.take_changes() else { return false };
        let Some(plain) = changes.encode(state, durable, now.wall) else { return false };
        if let Some(first) = &mut self.first {
            // The record depends on `o.dat`, which therefore must not be written in place again.
            first.is_fresh = false;
        }
        let (body, dir) = (self.seal(plain), self.path());
        if self.log.append((&self.directory.disk, &dir), (from, &body), state).is_err() {
            return false;
        }

        let due = now.steady.saturating_add(self.state_delay(state));
        self.log.state_due = Some(self.log.state_due.map_or(due, |known| known.min(due)));
        true
    }

    /// Returns how long `o.dat` may lack a record that is written now.
    fn state_delay(&self, state: &ConsumerState) -> Duration {
        let bytes = estimated_len(state);
        let delay = Duration::from_secs(bytes / STATE_BYTES_PER_SECOND);
        let delay = delay.clamp(MIN_STATE_DELAY, MAX_STATE_DELAY);
        match self.directory.commit {
            _ if self.log.is_long(bytes) => Duration::ZERO,
            Commit::Durable => delay,
            // The log is never synced, so `o.dat` must be written within the interval.
            Commit::Lazy(interval) => delay.min(interval.max(super::WRITE_INTERVAL)),
        }
    }

    /// Returns the job that makes the log durable.
    pub(super) fn log_job(&mut self) -> DiskJob {
        let dir = self.path();
        self.log.sync_job(&self.directory.disk, &dir)
    }

    /// Returns the job for all queued writes, including `state` if there is a new state. The job
    /// encodes the state, which can take long. The `is_final` job leaves no log.
    pub(super) fn job(
        &mut self,
        state: Option<&ConsumerState>,
        durable: Option<StreamSequence>,
        is_final: bool,
        now: Timestamp,
    ) -> DiskJob {
        let mut job = self.first.take().map(|first| self.first_job(*first)).unwrap_or_default();
        let (disk, dir) = (self.directory.disk.clone(), self.path());

        if let Some(state) = state {
            let version = self.log.begin_state(state);
            let (delivered, ack_floor) = state.positions_through(durable);
            let state = ConsumerState { delivered, ack_floor, ..state.clone() };
            let key = self.key.clone();
            let directory = self.directory.clone();
            let len = estimated_len(&state);
            let content = move || match (codec::encode_file(&state, version, now), &key) {
                (plain, Some(key)) => key.seal(&plain, &mut |bytes| (directory.random)(bytes)),
                (plain, None) => plain,
            };
            let durability = self.directory.durability();
            job.replace_with(disk.clone(), dir.join(STATE), len, content, durability);
        }

        if state.is_some() || is_final {
            let obsolete = self.log.take_obsolete(is_final);
            obsolete.iter().for_each(|file| job.remove_file(disk.clone(), dir.join(file)));
            if !obsolete.is_empty() && !is_final {
                // Sync the directory in the job. Otherwise, the file system's journal would do the
                // sync when the shard creates the file again.
                job.sync_dir(disk, dir);
            }
        }
        job
    }

    /// Returns the job of `first`, which writes `meta.sum` after it has synced the new files.
    fn first_job(&self, first: FirstWrites) -> DiskJob {
        let FirstWrites { mut job, sum, meta, .. } = first;
        let disk = &self.directory.disk;
        let path = self.path();
        let is_new = sum.is_some();

        if !meta.is_empty() {
            job.replace_together(disk.clone(), path.clone(), meta);
        } else if let Some(sum) = sum {
            let len = sum.len() as u64;
            let content = move || sum.clone();
            job.replace_with(disk.clone(), path.join(META_SUM), len, content, Durability::Lazy);
        }
        if is_new && self.is_synced() {
            for changed in path.ancestors().take(2) {
                job.sync_dir(disk.clone(), changed.to_path_buf());
            }
        }
        job
    }

    /// Converts an I/O error of the state file.
    pub(super) fn state_error(&self, error: &io::Error) -> StoreError {
        self.error(STATE, error)
    }

    fn seal(&mut self, plain: Vec<u8>) -> Vec<u8> {
        match &self.key {
            Some(key) => key.seal(&plain, &mut self.random()),
            None => plain,
        }
    }

    /// Removes the directory, `meta.inf` first, so that anything left by a crash is not recovered
    /// as a consumer.
    pub(super) fn remove(&mut self) -> StoreResult<()> {
        let disk = self.directory.disk.as_ref();
        jetstream_disk::remove_file_if_exists(disk, &self.path().join(META))
            .and_then(|_| jetstream_disk::remove_dir_if_exists(disk, &self.path()))
            .map(|_| ())
            .map_err(|error| self.error("", &error))
    }

    fn exists(&self, file: &str) -> StoreResult<bool> {
        let found = self.directory.disk.try_exists(&self.path().join(file));
        found.map_err(|error| self.error(file, &error))
    }

    /// The contents of a file; `None` when it is not there.
    fn read(&self, file: &str) -> StoreResult<Option<Vec<u8>>> {
        match self.directory.disk.read(&self.path().join(file)) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(self.error(file, &error)),
        }
    }

    fn replace(&self, file: &str, bytes: &[u8]) -> StoreResult<()> {
        let durability = self.directory.durability();
        self.directory
            .disk
            .write_atomic(&self.path().join(file), bytes, durability)
            .map_err(|error| self.error(file, &error))
    }

    fn error(&self, file: &str, error: &io::Error) -> StoreError {
        let text =
            format!("{}: {error}", jetstream_disk::shown_path(&self.path().join(file)).display());
        match error.kind() {
            _ if jetstream_disk::is_full(error) => StoreError::NoSpace(text),
            _ if jetstream_disk::is_exhausted(error) => StoreError::Exhausted(text),
            io::ErrorKind::PermissionDenied => StoreError::PermissionDenied(text),
            _ => StoreError::Io(text),
        }
    }
}

/// Returns the approximate length of a state's `o.dat`.
fn estimated_len(state: &ConsumerState) -> u64 {
    BYTES_PER_MESSAGE * state.entries() as u64
}

/// Moves the changes in the log of a stopped consumer into `o.dat`, where a Go server finds them.
/// Changes no key. Returns `false` if records were corrupt or missing.
///
/// # Errors
/// The files cannot be read, decoded or written.
pub fn merge_log(directory: Arc<ConsumerDirectory>, name: &str) -> StoreResult<bool> {
    let mut files = ConsumerFiles::new(directory, name, Timestamp::ZERO.to_date_time());
    let [first, second] = change_log::FILES;
    if !files.exists(first)? && !files.exists(second)? {
        return Ok(true);
    }

    files.open_key()?;
    if let Some(state) = files.read_state_and_log()? {
        let plain = files.encode_as_read(&state);
        files.write_state(&plain)?;
    }
    files.remove_log()?;
    Ok(!files.has_lost_changes)
}

/// Returns whether the consumer in `dir` has yet to complete its first sync.
pub fn was_never_synced(disk: &dyn Disk, dir: &Path) -> io::Result<bool> {
    Ok(disk.read_if_exists(&dir.join(META_SUM))?.is_some_and(|sum| sum.is_empty()))
}

/// The content of `meta.inf`, before encryption.
pub fn encode_meta(name: &str, created: DateTime, config: &ConsumerConfig) -> StoreResult<Vec<u8>> {
    let meta = ConsumerMeta { created, name: name.to_owned(), config: config.clone() };
    gojson::to_vec(&meta).map_err(|error| StoreError::Other(error.to_string()))
}
