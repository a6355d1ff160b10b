//! The files of one stream, opened as at startup, but without a shard (docs/store.md).
//!
//! Invariant: all writes go to an overlay, except those of [`StreamFiles::merge_consumer_log`],
//! [`StreamFiles::cut_unfinished_batch`] and [`StreamFiles::finish_rollups`], and no message expires.

use super::files::{DirectoryError, Files, name_of, open_consumer, repaired};
use crate::shard::assets::staging::FileStaging;
use crate::shard::{SavedTail, Settings};
use jetstream_api::config::{ConsumerMeta, StorageType, StreamConfig, StreamMeta};
use jetstream_consumer::store::files::merge_log;
use jetstream_consumer::store::state::ConsumerState;
use jetstream_disk::{Disk, OverlayDisk, SharedDisk, SideFile, if_exists, remove_dir_if_exists};
use jetstream_remote::Stub;
use jetstream_store::Store;
use jetstream_store::error::StoreResult;
use jetstream_store::file::audit::BlockAudit;
use jetstream_store::file::encryption::{Cipher, EncryptionConfig};
use jetstream_store::file::record::NamedHash;
use jetstream_store::file::{FileStore, FileStoreOptions};
use jetstream_store::keys::{Keys, Secrets};
use jetstream_store::memory_budget::MemoryBudget;
use jetstream_stream::{Stream, StreamContext};
use jetstream_util::time::Now;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The store is read from one end to the other, so it needs little more than one block.
const CACHE_BYTES: u64 = 8 << 20;

/// The directory of a stream, for reading.
pub struct StreamFiles {
    disk: Arc<OverlayDisk>,
    files: Files,
    account: String,
    name: String,
    dir: PathBuf,
}

impl StreamFiles {
    /// Prepares to read a stream, from its usual place or else from where it was `set_aside`.
    ///
    /// # Errors
    /// Its directory cannot be read.
    pub fn new(
        disk: &Arc<OverlayDisk>,
        mut settings: Settings,
        secrets: Secrets,
        (account, name): (&str, &str),
        set_aside: Option<&Path>,
    ) -> io::Result<StreamFiles> {
        let disk = disk.layer();
        let dir = settings.paths().stream(account, name);
        if let Some(from) = set_aside {
            remove_dir_if_exists(&*disk, &dir)?;
            disk.create_dir_all(&settings.paths().streams(account))?;
            disk.rename(from, &dir)?;
        }

        // Use the key and cipher that the stream already has. With any other, recovery would
        // convert every block.
        if let Some(file) = disk.read_if_exists(&dir.join("meta.key"))? {
            settings.keys = settings.keys.map(|keys| keys_in_use(keys, account, name, &file));
        } else if !disk
            .list_if_exists(&dir.join("msgs"))?
            .iter()
            .any(|it| it.name.ends_with(".key"))
        {
            settings.keys = None;
        }

        let files = Files::new(settings, disk.clone(), secrets);
        Ok(StreamFiles { disk, files, account: account.to_owned(), name: name.to_owned(), dir })
    }

    /// The directory in which the stream appears to be.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Whether the directory has only what a creation writes before the first message.
    pub fn holds_no_data(&self) -> bool {
        self.files.holds_no_data(&self.dir) == Ok(true)
    }

    /// Returns the stream's configuration and, if this server could not run the stream, the reason.
    ///
    /// # Errors
    /// The configuration is missing, damaged or unreadable.
    pub fn meta(&self) -> Result<(StreamMeta, Option<String>), DirectoryError> {
        let found = self.files.find_stream(&self.account, &self.dir)?;
        let meta = StreamMeta { created: found.meta.created, config: repaired(found.meta.config) };
        Ok((meta, found.offline))
    }

    /// Counts the stubs of remote blocks. Returns `None` if the files keep no other server away, which
    /// they do until a recall has finished.
    ///
    /// # Errors
    /// The directory or a block file cannot be read.
    pub fn remote_blocks(&self) -> io::Result<Option<u64>> {
        let is_marked = self.disk.try_exists(&SideFile::Remote.path(&self.dir))?
            || self.meta().is_ok_and(|(meta, _)| jetstream_api::remote::is_marked(&meta.config));
        if !is_marked {
            return Ok(None);
        }

        let msgs = self.dir.join("msgs");
        let mut stubs = 0;
        for file in self.disk.list_if_exists(&msgs)?.iter().filter(|it| it.name.ends_with(".blk")) {
            // A running server may remove a block meanwhile.
            let stub = if_exists(Stub::read(&*self.disk, &msgs.join(&file.name)))?;
            stubs += u64::from(stub.flatten().is_some());
        }
        Ok(Some(stubs))
    }

    /// Recovers the store. Each call starts from the same files.
    ///
    /// # Errors
    /// The files cannot be read or decrypted.
    pub fn open_store(&self, meta: &StreamMeta, now: Now) -> StoreResult<Box<dyn Store>> {
        Ok(Box::new(self.open_store_on(self.disk.layer(), meta, now)?))
    }

    /// Removes from `disk` the beginning of a batch that a crash has interrupted, which a Go server
    /// would keep. Returns whether there was one.
    ///
    /// # Errors
    /// The files cannot be read, decrypted or changed.
    pub fn cut_unfinished_batch(
        &self,
        disk: &dyn Disk,
        meta: &StreamMeta,
        now: Now,
    ) -> StoreResult<bool> {
        if !meta.config.allow_atomic {
            return Ok(false);
        }
        let store = self.open_store_on(self.disk.layer(), meta, now)?;
        store.unit_cut().map_or(Ok(false), |cut| cut.apply(disk).map(|()| true))
    }

    fn open_store_on(
        &self,
        disk: SharedDisk,
        meta: &StreamMeta,
        now: Now,
    ) -> StoreResult<FileStore> {
        let random = self.files.secrets()();
        let mut options = FileStoreOptions::new(disk, &self.dir, meta.created, random);
        options.encryption = self.files.settings().encryption(&self.account);
        options.memory = MemoryBudget::new(CACHE_BYTES);
        options.remote = self.files.settings().remote_access(&self.account, true);
        let timeless = StreamConfig {
            max_age: 0,
            allow_msg_ttl: false,
            allow_msg_schedules: false,
            ..meta.config.clone()
        };
        FileStore::open(options, timeless, now)
    }

    /// Begins to check the block files.
    ///
    /// # Errors
    /// The block files cannot be listed.
    pub fn audit(&self) -> io::Result<BlockAudit> {
        let encryption = self.files.settings().encryption(&self.account);
        BlockAudit::new(self.disk.clone(), &self.dir, &self.name, encryption)
    }

    /// Completes the atomic batch that an unreplicated stream was storing when its server ended.
    ///
    /// # Errors
    /// The rest of the batch cannot be read.
    pub fn finish_batch(&self, stream: &mut Stream, now: Now) -> StoreResult<()> {
        // No consumer is open, so the stream cannot know which messages have interest, and must
        // store all of them.
        stream.restart_interest(false);
        FileStaging::new(&self.files, &self.account, &self.dir, now).finish_batch(stream)
    }

    /// Removes the messages that an interrupted rollup of an unreplicated stream has left, on `disk`
    /// instead of the overlay. Returns their number, and changes nothing if there are none.
    ///
    /// # Errors
    /// The stream's files cannot be read, decrypted or written.
    pub fn finish_rollups(
        &self,
        disk: SharedDisk,
        meta: &StreamMeta,
        now: Now,
    ) -> StoreResult<u64> {
        if !meta.config.allow_rollup_hdrs {
            return Ok(0);
        }
        let (store, created) = (self.open_store(meta, now)?, meta.created.to_timestamp());
        let mut stream = Stream::new(meta.config.clone(), created, store, StreamContext::default());
        stream.recover_rollups();
        let purges = Vec::from_iter(std::iter::from_fn(|| stream.take_rollup()));
        if purges.is_empty() {
            return Ok(0);
        }

        let mut store = self.open_store_on(disk, meta, now)?;
        let mut removed = 0;
        for purge in &purges {
            removed += store.purge_matching(purge)?;
        }
        // The store is not stopped, because it lacks the timers that belong with an index file.
        store.sync().map(|_| removed)
    }

    /// Whether the replica's server stopped during a recovery from a power loss, and left a
    /// [`SavedTail`].
    pub fn has_saved_tail(&self, now: Now) -> bool {
        SavedTail::of(&self.files, &self.account, &self.name, now).may_exist()
    }

    /// The names of the consumers that have a directory.
    ///
    /// # Errors
    /// The consumers' directories cannot be listed.
    pub fn consumer_names(&self) -> Result<Vec<String>, DirectoryError> {
        let names = self.files.consumer_dirs(&self.dir)?.into_iter().map(|dir| name_of(&dir));
        Ok(names.filter(|name| !name.starts_with('.')).collect())
    }

    /// The stored configuration of a consumer; `None` if it has no directory.
    ///
    /// # Errors
    /// The configuration is missing, damaged or unreadable.
    pub fn consumer_meta(&self, name: &str) -> Result<Option<ConsumerMeta>, DirectoryError> {
        self.files.stored_consumer(&self.account, &self.name, name)
    }

    /// Whether a consumer's configuration matches its checksum. Startup does not compare them.
    ///
    /// # Errors
    /// The configuration or the checksum cannot be read.
    pub fn is_consumer_intact(&self, name: &str) -> io::Result<bool> {
        let dir = self.files.consumer_dir(&self.account, &self.name, name);
        let hash = NamedHash::new(&format!("{}/{name}", self.name));
        let sum = u64::from_be_bytes(hash.sum(&self.disk.read(&dir.join("meta.inf"))?));
        let stored = self.disk.read(&dir.join("meta.sum"))?;
        // A consumer gets its checksum with its first sync.
        Ok(stored.is_empty() || stored == format!("{sum:016x}").as_bytes())
    }

    /// The state in a consumer's files.
    ///
    /// # Errors
    /// The state is damaged or unreadable.
    pub fn consumer_state(&self, name: &str, meta: &ConsumerMeta) -> StoreResult<ConsumerState> {
        let stream = StreamConfig { name: self.name.clone(), ..StreamConfig::default() };
        let directory = self.files.consumer_directory(&self.account, &stream);
        let config = meta.config.clone();
        open_consumer(&directory, StorageType::File, name, meta.created, config)?.state().cloned()
    }

    /// Moves the changes in a consumer's log into its `o.dat`, on `disk` instead of the overlay.
    /// Returns `false` if records were corrupt or missing.
    ///
    /// # Errors
    /// The consumer's files cannot be read, decoded or written.
    pub fn merge_consumer_log(&self, disk: SharedDisk, name: &str) -> StoreResult<bool> {
        let settings = Settings::clone(self.files.settings());
        let files = Files::new(settings, disk, self.files.secrets().clone());
        let stream = StreamConfig { name: self.name.clone(), ..StreamConfig::default() };
        merge_log(files.consumer_directory(&self.account, &stream), name)
    }
}

/// Returns `keys`, reordered so that the key and cipher that have sealed a stream's key file come
/// first.
fn keys_in_use(keys: Keys, account: &str, stream: &str, file: &[u8]) -> Keys {
    for (current, previous) in [(&keys.current, &keys.previous), (&keys.previous, &keys.current)] {
        for cipher in [Cipher::ChaCha, Cipher::Aes] {
            let opened =
                EncryptionConfig::new(current, account, cipher).open_key_file(stream, file);
            if opened.is_ok_and(|(_, must_convert)| !must_convert) {
                return Keys { current: current.clone(), previous: previous.clone(), cipher };
            }
        }
    }
    keys
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_is_opened_with_the_key_and_cipher_that_match_its_key_file() {
        let sealing = EncryptionConfig::new("old", "A", Cipher::Aes);
        let (_, file) = sealing.generate("S", &mut |bytes| bytes.fill(7));
        let keys = Keys { current: "new".into(), previous: "old".into(), cipher: Cipher::ChaCha };
        let keys = keys_in_use(keys, "A", "S", &file);
        assert_eq!((&*keys.current, &*keys.previous, keys.cipher), ("old", "new", Cipher::Aes));
    }
}
