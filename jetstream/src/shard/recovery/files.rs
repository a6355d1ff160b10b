//! Opening stored streams and consumers. This needs no engine state, so that at start-up the
//! driver's threads can open many streams at once.
//!
//! Invariant: a stream's metadata is used only if its checksum matches, and a name that is read
//! from a file is used only if it is a valid file name.

use super::paths;
use crate::shard::Settings;
use crate::shard::assets::offline;
use crate::shard::assets::offline::StoredConsumer;
use jetstream_api::config::{ConsumerConfig, ConsumerMeta, StorageType, StreamConfig, StreamMeta};
use jetstream_consumer::store::ConsumerStore;
use jetstream_consumer::store::files::ConsumerDirectory;
use jetstream_disk::{SharedDisk, shown_path, staging_path};
use jetstream_store::Store;
use jetstream_store::age::AgeRule;
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_store::file::encryption::{AssetKey, EncryptionError};
use jetstream_store::file::record::NamedHash;
use jetstream_store::file::{FileStore, FileStoreOptions};
use jetstream_store::keys::Secrets;
use jetstream_store::limits::{Limits, raises_age};
use jetstream_store::memory::MemoryStore;
use jetstream_util::parallel::{ParallelFor, on_half};
use jetstream_util::time::{DateTime, Now};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

const META: &str = "meta.inf";
const META_SUM: &str = "meta.sum";
const META_KEY: &str = "meta.key";
const CONSUMER_STATE: &str = "o.dat";

/// The reason why the directory of a stream or consumer cannot be used. The text names the file, in
/// a form that clients may see.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DirectoryError {
    /// The metadata is missing, as after an interrupted creation or deletion.
    #[error("{0}")]
    Incomplete(String),
    /// A file was read, and its content is wrong.
    #[error("{0}")]
    Damaged(String),
    /// A file cannot be read or decrypted now. The files may all be intact, so nothing may change
    /// them.
    #[error("{0}")]
    Unreadable(String),
}

impl DirectoryError {
    /// The error for a failed call of the disk.
    pub fn unreadable(path: &Path, error: &io::Error) -> DirectoryError {
        DirectoryError::Unreadable(format!(
            "Could not read {}: {error}",
            shown_path(path).display()
        ))
    }

    /// The error for a consumer whose store cannot be opened.
    pub(crate) fn of_consumer(name: &str, error: &StoreError) -> DirectoryError {
        let text = format!("Error restoring consumer '{name}' state: {error}");
        if *error == StoreError::CorruptState {
            DirectoryError::Damaged(text)
        } else {
            DirectoryError::Unreadable(text)
        }
    }
}

/// A stored consumer, or the name of its directory and the reason why the directory cannot be used.
pub(crate) type FoundConsumer = Result<StoredConsumer, (String, DirectoryError)>;

/// A shard's store directory, and everything that is needed to open the files in it. Any thread may
/// use a clone.
#[derive(Clone)]
pub struct Files {
    disk: SharedDisk,
    settings: Arc<Settings>,
    secrets: Secrets,
    parallel_for: ParallelFor,
    /// Clients are being served, so reading a store must leave processors free for them.
    is_serving: bool,
    /// The rule with which stores are opened.
    age_rule: AgeRule,
    /// The assignments date from before startup, and no meta leader has confirmed them.
    has_stale_assignments: bool,
    /// Whether the store may contain the state of a cluster. Determining this visits every account.
    is_of_cluster: Arc<OnceLock<bool>>,
}

/// The contents of a stream's directory.
pub(crate) struct FoundStream {
    pub meta: StreamMeta,
    /// The reason why the stream cannot run on this server, if any.
    pub offline: Option<String>,
    /// The stream's consumers, or the errors of reading them.
    pub consumers: Vec<FoundConsumer>,
}

impl FoundStream {
    /// Whether the stream and all consumers in `dir` are readable, supported and correctly named.
    pub(crate) fn can_run(&self, dir: &Path) -> bool {
        let is_fine = |found: &FoundConsumer| {
            found.as_ref().is_ok_and(|consumer| {
                consumer.offline.is_none() && consumer.name == consumer.meta.name
            })
        };
        self.offline.is_none()
            && dir.file_name().is_some_and(|name| name == self.meta.config.name.as_str())
            && self.consumers.iter().all(is_fine)
    }
}

impl Files {
    pub(crate) fn new(settings: Settings, disk: SharedDisk, secrets: Secrets) -> Files {
        let parallel_for = jetstream_util::parallel::in_turn();
        Files {
            disk,
            settings: Arc::new(settings),
            secrets,
            parallel_for,
            is_serving: false,
            age_rule: AgeRule::Remove,
            has_stale_assignments: false,
            is_of_cluster: Arc::default(),
        }
    }

    /// A clone for a job that runs while clients are served.
    pub(crate) fn while_serving(&self) -> Files {
        Files { is_serving: true, ..self.clone() }
    }

    /// A clone that opens the stores of replicas.
    fn for_replica(&self) -> Files {
        Files { age_rule: AgeRule::Keep, ..self.clone() }
    }

    pub(crate) fn set_stale_assignments(&mut self, are_stale: bool) {
        self.has_stale_assignments = are_stale;
    }

    /// Whether a cluster's assignments name all consumers, including consumers without files.
    pub(crate) fn has_confirmed_assignments(&self) -> bool {
        self.settings.clustered.is_some() && !self.has_stale_assignments
    }

    pub(crate) fn set_parallel_for(&mut self, parallel_for: ParallelFor) {
        self.parallel_for = parallel_for;
    }

    /// How work is spread over threads at the start.
    pub fn parallel_for(&self) -> &ParallelFor {
        &self.parallel_for
    }

    /// Creates cryptographically secure random sources.
    pub fn secrets(&self) -> &Secrets {
        &self.secrets
    }

    /// Returns the disk of the store directory.
    pub fn disk(&self) -> &SharedDisk {
        &self.disk
    }

    pub(crate) fn settings(&self) -> &Arc<Settings> {
        &self.settings
    }

    /// Whether a stored stream is a replica that may return to its group. A standalone server must
    /// not open such a stream, because the group would never learn of any change, including the
    /// expiry of messages.
    pub(super) fn is_replica(&self, config: &StreamConfig) -> bool {
        config.num_replicas > 1
            && *self.is_of_cluster.get_or_init(|| self.account_with_meta_log() != Ok(None))
    }

    /// Opens the store of a stream.
    pub(crate) fn open_store(
        &self,
        account: &str,
        config: &StreamConfig,
        created: DateTime,
        now: Now,
    ) -> StoreResult<Box<dyn Store>> {
        self.create_store(account, config, created, true, now)
    }

    /// Opens the store of a stream whose stored metadata is `stored`, and gives it the
    /// configuration `wanted`.
    pub(crate) fn reopen(
        &self,
        account: &str,
        stored: &StreamMeta,
        wanted: &StreamConfig,
        is_replica: bool,
        now: Now,
    ) -> StoreResult<Box<dyn Store>> {
        let (mut first, mut wanted) = (stored.config.clone(), wanted.clone());
        if is_replica {
            // A replica keeps its stored limits for now. Its log records where the limits changed,
            // and which messages had expired by then.
            wanted = Limits::of(&first).applied_to(&wanted);
            if raises_age(&first, &wanted) {
                first.max_age = wanted.max_age;
            }
        }
        let files = if is_replica { &self.for_replica() } else { self };
        let mut store = files.open_store(account, &first, stored.created, now)?;
        if stored.config != wanted {
            store.update_config(wanted, now)?;
        }
        Ok(store)
    }

    /// Opens the store of a stream whose metadata is corrupt, and rewrites the metadata.
    pub(crate) fn reopen_damaged(
        &self,
        account: &str,
        config: &StreamConfig,
        created: DateTime,
        now: Now,
    ) -> StoreResult<Box<dyn Store>> {
        let mut store = self.for_replica().open_store(account, config, created, now)?;
        store.update_config(config.clone(), now)?;
        store.sync()?;
        Ok(store)
    }

    /// Opens the store of a new stream. If `are_parents_durable` is false, the store's first sync
    /// also covers the account's directories. This is needed because another stream may have
    /// created those directories without syncing them, and a replica does not sync for minutes.
    pub(crate) fn create_store(
        &self,
        account: &str,
        config: &StreamConfig,
        created: DateTime,
        are_parents_durable: bool,
        now: Now,
    ) -> StoreResult<Box<dyn Store>> {
        if config.storage == StorageType::Memory {
            return Ok(Box::new(self.memory_store(config.clone())?));
        }
        let dir = self.settings.paths().stream(account, &config.name);
        let mut options = self.options(account, dir, created);
        // The two parents are the account's directory and its `streams` subdirectory.
        options.unsynced_parents = if are_parents_durable { 0 } else { 2 };
        Ok(Box::new(FileStore::open(options, config.clone(), now)?))
    }

    /// Creates the store of a stream in memory.
    pub(crate) fn memory_store(&self, config: StreamConfig) -> StoreResult<MemoryStore> {
        Ok(MemoryStore::new(config)?.with_expiry_limit(self.settings.expiry_limit.clone()))
    }

    /// Opens the store of a stream in that directory.
    pub(crate) fn open_files(
        &self,
        account: &str,
        config: &StreamConfig,
        dir: PathBuf,
        created: DateTime,
        now: Now,
    ) -> StoreResult<FileStore> {
        FileStore::open(self.options(account, dir, created), config.clone(), now)
    }

    fn options(&self, account: &str, dir: PathBuf, created: DateTime) -> FileStoreOptions {
        let mut options = FileStoreOptions::new(self.disk.clone(), dir, created, (self.secrets)());
        options.encryption = self.settings.encryption(account);
        options.memory = self.settings.memory_budget.clone();
        options.remote = self.settings.remote_access(account, false);
        options.age_rule = self.age_rule;
        options.expiry_limit = self.settings.expiry_limit.clone();
        options.parallel_for =
            if self.is_serving { on_half(&self.parallel_for) } else { self.parallel_for.clone() };
        options
    }

    /// Where the consumers of a stream keep their files.
    pub(crate) fn consumer_directory(
        &self,
        account: &str,
        stream: &StreamConfig,
    ) -> Arc<ConsumerDirectory> {
        let dir = self.settings.paths().stream(account, &stream.name);
        self.consumer_directory_in(&dir, account, stream)
    }

    /// Where the consumers of the stream in `dir` keep their files.
    pub(crate) fn consumer_directory_in(
        &self,
        dir: &Path,
        account: &str,
        stream: &StreamConfig,
    ) -> Arc<ConsumerDirectory> {
        let secrets = self.secrets.clone();
        Arc::new(ConsumerDirectory {
            disk: self.disk.clone(),
            path: paths::consumers(dir),
            stream: stream.name.clone(),
            commit: self.settings.guarantees.of_stream(stream).commit,
            encryption: self.settings.encryption(account),
            random: Box::new(move |bytes| secrets().fill(bytes)),
        })
    }

    /// Reads a stream's directory, except its consumers.
    pub(crate) fn find_stream(
        &self,
        account: &str,
        dir: &Path,
    ) -> Result<FoundStream, DirectoryError> {
        let name = name_of(dir);
        let content = self.read_meta(account, dir, &name, true)?;
        let meta: StreamMeta = serde_json::from_slice(&content).map_err(|error| {
            DirectoryError::Damaged(format!(
                "Error unmarshalling stream metafile {:?}: {error}",
                shown_path(&dir.join(META))
            ))
        })?;
        if !jetstream_disk::is_file_name(&meta.config.name) {
            return Err(DirectoryError::Damaged(format!(
                "Invalid stream name in metafile {:?}",
                shown_path(&dir.join(META))
            )));
        }
        let offline = offline::stream_reason(&content, &meta.config);
        Ok(FoundStream { meta, offline, consumers: Vec::new() })
    }

    /// Whether a stream may still need `prev_encryption_key`. A stream's key changes only when the
    /// stream is opened.
    pub(crate) fn needs_previous_key(&self, account: &str, name: &str) -> bool {
        let encryption = self.settings.encryption(account);
        if !self.settings.has_previous_key() {
            return false;
        }
        let Some(encryption) = encryption else { return false };
        match self.disk.read_if_exists(&self.stream_dir(account, name).join(META_KEY)) {
            Ok(file) => file.is_some_and(|file| encryption.needs_previous_key(name, &file)),
            Err(_) => true,
        }
    }

    /// Whether a configured key opens a stored stream. Returns `None` if no key is configured, or
    /// the stream has no key file to check against.
    ///
    /// # Errors
    /// The key file is unreadable.
    pub fn has_key_for(&self, account: &str, name: &str) -> Result<Option<bool>, DirectoryError> {
        let Some(encryption) = self.settings.encryption(account) else { return Ok(None) };
        let path = self.stream_dir(account, name).join(META_KEY);
        let file =
            self.disk.read_if_exists(&path).map_err(|it| DirectoryError::unreadable(&path, &it))?;
        Ok(file.and_then(|file| match encryption.open_key_file(name, &file) {
            Ok(_) => Some(true),
            Err(EncryptionError::BadKeySize) => None,
            Err(_) => file.iter().any(|byte| *byte != 0).then_some(false),
        }))
    }

    /// The metadata of a stream that was set aside in `dir`. The metadata's checksum depends on the
    /// name of the directory, so the checksum is verified only when the stream is back in its
    /// place.
    ///
    /// # Errors
    /// The metadata is missing, damaged or unreadable.
    pub fn meta_of_set_aside(
        &self,
        account: &str,
        name: &str,
        dir: &Path,
    ) -> Result<StreamMeta, DirectoryError> {
        let content = self.read_meta(account, dir, name, false)?;
        serde_json::from_slice(&content).map_err(|error| DirectoryError::Damaged(error.to_string()))
    }

    /// The directories of a stream's consumers.
    pub(crate) fn consumer_dirs(&self, stream: &Path) -> Result<Vec<PathBuf>, DirectoryError> {
        let dir = paths::consumers(stream);
        let entries = self.list(&dir)?.into_iter();
        let dirs = entries.filter(|entry| entry.may_hold_asset(self.disk.as_ref(), &dir));
        Ok(dirs.map(|entry| dir.join(entry.name)).collect())
    }

    pub(crate) fn find_consumer(
        &self,
        account: &str,
        stream: &str,
        dir: &Path,
    ) -> Result<StoredConsumer, DirectoryError> {
        let name = name_of(dir);
        let content = self.read_meta(account, dir, &format!("{stream}.{name}"), false)?;
        let meta: ConsumerMeta = serde_json::from_slice(&content).map_err(|error| {
            DirectoryError::Damaged(format!(
                "Error unmarshalling consumer metafile {:?}: {error}",
                shown_path(&dir.join(META))
            ))
        })?;

        let offline = offline::consumer_reason(&content, &meta);
        let name = if meta.name.is_empty() { name } else { meta.name.clone() };
        // Validate the name, because it determines which directory a deletion of the consumer
        // removes.
        if !jetstream_disk::is_file_name(&name) {
            return Err(DirectoryError::Damaged(format!(
                "Invalid consumer name in metafile {:?}",
                shown_path(&dir.join(META))
            )));
        }
        Ok(StoredConsumer { name, meta, offline })
    }

    /// Completes an interrupted metadata change. `meta.inf` and `meta.sum` are staged, then renamed
    /// one after the other. If the server was killed in between, the file that is still staged
    /// matches the file that was already renamed, and this function renames the staged file too.
    /// Does nothing if `meta.inf` and `meta.sum` already match, or if no pair of files matches.
    fn finish_meta_change(&self, dir: &Path) -> io::Result<()> {
        let (meta, sum) = (dir.join(META), dir.join(META_SUM));
        let (staged_meta, staged_sum) = (staging_path(&meta), staging_path(&sum));
        let fit = |meta: &Path, sum: &Path| -> io::Result<bool> {
            let pair = self.disk.read_if_exists(meta)?.zip(self.disk.read_if_exists(sum)?);
            Ok(pair.is_some_and(|(meta, sum)| sum == expected_sum(dir, &meta).as_bytes()))
        };

        if fit(&meta, &sum)? {
            return Ok(());
        }
        let staged: &[_] = if fit(&meta, &staged_sum)? {
            &[(&staged_sum, &sum)]
        } else if fit(&staged_meta, &sum)? {
            &[(&staged_meta, &meta)]
        } else if fit(&staged_meta, &staged_sum)? {
            &[(&staged_meta, &meta), (&staged_sum, &sum)]
        } else {
            return Ok(());
        };

        for (from, to) in staged {
            // The killed server may not have synced the file, and a power loss would leave it
            // empty.
            self.disk.open(from, jetstream_disk::OpenMode::ReadWrite)?.sync_data()?;
            self.disk.rename(from, to)?;
        }
        self.disk.sync_dir(dir)
    }

    /// Completes a change of keys that was interrupted after `meta.key` was replaced, and returns
    /// the metadata in the clear. Does nothing unless `key` opens a staged `meta.inf`.
    fn finish_key_change(&self, dir: &Path, key: &AssetKey) -> io::Result<Option<Vec<u8>>> {
        let (meta, sum) = (dir.join(META), dir.join(META_SUM));
        let staged = self.disk.read_if_exists(&staging_path(&meta))?;
        let Some(plain) = staged.and_then(|sealed| key.open(&sealed).ok()) else { return Ok(None) };

        // The killed server may not have made the rename of the key file durable.
        self.disk.sync_dir(dir)?;
        if self.disk.try_exists(&staging_path(&sum))? {
            self.disk.rename(&staging_path(&sum), &sum)?;
        }
        self.disk.rename(&staging_path(&meta), &meta)?;
        self.disk.sync_dir(dir)?;
        Ok(Some(plain))
    }

    /// The verified content of an asset's `meta.inf`; its key is derived from `name`. A consumer's
    /// checksum file must exist, but is not compared.
    pub(crate) fn read_meta(
        &self,
        account: &str,
        path: &Path,
        name: &str,
        is_stream: bool,
    ) -> Result<Vec<u8>, DirectoryError> {
        let kind = if is_stream { "stream" } else { "consumer" };
        if is_stream {
            self.finish_meta_change(path)
                .map_err(|error| DirectoryError::unreadable(path, &error))?;
        }
        let read = |path: &Path| {
            self.disk.read_if_exists(path).map_err(|error| DirectoryError::unreadable(path, &error))
        };

        // A new consumer's files are written in place, so a power loss may leave them blank.
        let is_blank = |content: &[u8]| !is_stream && content.iter().all(|byte| *byte == 0);
        let meta_path = path.join(META);
        let Some(content) = read(&meta_path)?.filter(|content| !is_blank(content)) else {
            return Err(DirectoryError::Incomplete(format!(
                "Missing {kind} metafile for {:?}",
                shown_path(&meta_path)
            )));
        };

        let sum_path = path.join(META_SUM);
        let Some(sum) = read(&sum_path)? else {
            let text = format!("Missing {kind} checksum file {:?}", shown_path(&sum_path));
            let was_complete = is_stream || self.exists(&path.join(CONSUMER_STATE))?;
            return Err(if was_complete {
                DirectoryError::Damaged(text)
            } else {
                DirectoryError::Incomplete(text)
            });
        };
        let expected = expected_sum(path, &content);
        if is_stream && sum != expected.as_bytes() {
            return Err(DirectoryError::Damaged(format!(
                "Stream metafile {:?}: checksums do not match {:?} vs {expected:?}",
                shown_path(&meta_path),
                String::from_utf8_lossy(&sum)
            )));
        }

        let Some(key) = read(&path.join(META_KEY))? else { return Ok(content) };
        let Some(encryption) = self.settings.encryption(account) else {
            return Err(DirectoryError::Unreadable(format!(
                "{kind} metafile is encrypted, but there is no key for it"
            )));
        };
        let text = |error| format!("Error decrypting our {kind} metafile: {error}");
        match encryption.open_key_file(name, &key) {
            Ok((key, _)) => key.open(&content).or_else(|error| {
                self.finish_key_change(path, &key)
                    .map_err(|error| DirectoryError::unreadable(path, &error))?
                    .ok_or_else(|| DirectoryError::Damaged(text(error)))
            }),
            // A consumer with an empty checksum was never synced, so its key may be torn.
            Err(error) if is_blank(&key) || sum.is_empty() => {
                Err(DirectoryError::Incomplete(text(error)))
            }
            Err(error @ EncryptionError::BadKeySize) => Err(DirectoryError::Damaged(text(error))),
            // The file does not count as damaged, because another of the operator's keys may be
            // able to open it.
            Err(error) => Err(DirectoryError::Unreadable(text(error))),
        }
    }
}

/// The last component of a path.
pub(crate) fn name_of(dir: &Path) -> String {
    dir.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
}

/// The expected `meta.sum` for a `meta.inf` in `dir`.
pub(super) fn expected_sum(dir: &Path, content: &[u8]) -> String {
    let hashed = name_of(dir);
    NamedHash::new(&hashed).sum(content).iter().map(|b| format!("{b:02x}")).collect()
}

/// Whether a consumer keeps its state in files; `storage` is that of its stream.
pub(crate) fn has_files(storage: StorageType, config: &ConsumerConfig) -> bool {
    !config.direct && !config.mem_storage && storage == StorageType::File
}

/// Opens the store of a consumer; `storage` is that of its stream.
pub(crate) fn open_consumer(
    directory: &Arc<ConsumerDirectory>,
    storage: StorageType,
    name: &str,
    created: DateTime,
    config: ConsumerConfig,
) -> StoreResult<ConsumerStore> {
    if !has_files(storage, &config) {
        return ConsumerStore::in_memory(name, config);
    }
    ConsumerStore::in_files(directory.clone(), name, created, config)
}

/// Repairs a configuration that earlier versions stored but that this version does not accept.
pub(crate) fn repaired(mut config: StreamConfig) -> StreamConfig {
    if config.subjects.iter().any(|subject| subject.trim() != subject) {
        config.subjects = config.subjects.iter().map(|s| s.trim().to_owned()).collect();
    }
    if config.mirror.is_some() {
        config.subjects = [].into();
        config.duplicate_window = 0;
    }
    config
}

#[cfg(test)]
mod tests {

    use crate::shard::tests::crash_points::interrupt_everywhere;
    use crate::shard::tests::damage::{reconfigure, write};
    use crate::shard::tests::test_server::TestServer;
    use serde_json::json;

    /// Regression test: after some kills during updates, `meta.inf` was new and `meta.sum` was old,
    /// and the stream was no longer found.
    #[test]
    #[ignore = "long"]
    fn stream_is_recovered_wherever_its_update_is_interrupted() {
        let update = r#"{"name":"S","subjects":["s.*"],"description":"new"}"#;
        interrupt_everywhere("STREAM.UPDATE.S", update, |bench, response, context| {
            let info = bench.api("STREAM.INFO.S", "");
            assert_eq!(info["state"]["messages"], 2, "{context}: {info}");
            let is_new = info["config"]["description"] == "new";
            assert!(is_new || response.is_none(), "{context}: {info}");
            assert_eq!(bench.api("CONSUMER.INFO.S.c", "")["name"], "c", "{context}");
        });
    }

    #[test]
    fn stream_without_meta_files_is_reported_and_keeps_its_messages_when_recreated() {
        let mut server = TestServer::new();
        server.stream(json!({"name": "TEST", "subjects": ["foo"]}));
        server.publish_many("foo", 10);
        server.down_while(|disk| {
            write(disk, "meta.inf", b"");
            write(disk, "meta.sum", b"");
        });
        assert!(server.api("STREAM.LIST", "")["offline"]["TEST"].is_string());
        let broken = "JetStream stream '$G > TEST' could not be recovered".to_owned();
        let unhealthy = server.engine.check_health("", "", "").expect_err("a stream is missing");
        assert_eq!(unhealthy.iter().map(|u| u.error.as_str()).collect::<Vec<_>>(), [broken]);
        assert!(!unhealthy[0].missing);
        server.stream(json!({"name": "TEST", "subjects": ["foo"]}));
        assert_eq!(server.messages("TEST"), 10);
        server.restart();
        assert_eq!(server.messages("TEST"), 10);
        assert_eq!(server.engine.check_health("", "", ""), Ok(()));
    }

    #[test]
    fn stored_configurations_that_would_be_refused_are_repaired() {
        let mut server = TestServer::new();
        server.stream(json!({"name": "TEST", "subjects": ["foo"]}));
        server.down_while(|disk| reconfigure(disk, &json!({"subjects": ["foo", "bar", " baz "]})));
        assert_eq!(server.info("TEST")["config"]["subjects"].as_array().map(Vec::len), Some(3));
        server.api("STREAM.DELETE.TEST", "");

        server.stream(json!({"name": "S", "subjects": ["foo"]}));
        server.stream(json!({"name": "TEST", "mirror": {"name": "S"}}));
        server.down_while(|disk| reconfigure(disk, &json!({"subjects": ["foo", "bar", "baz"]})));
        let info = server.info("TEST");
        assert_eq!(info["config"]["mirror"]["name"], "S");
        assert!(info["config"]["subjects"].as_array().is_none_or(Vec::is_empty), "{info}");
    }
}
