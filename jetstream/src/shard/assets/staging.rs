//! The stores in which the atomic batches of a stream in files wait for their commit.

use crate::config::{StorageType, StreamConfig};
use crate::shard::Files;
use crate::store::Store;
use crate::store::error::StoreResult;
use crate::store::file::{FileStore, FileStoreOptions, MAX_BLOCK_SIZE};
use crate::stream::context::StagingArea;
use crate::util::time::{DateTime, Timestamp};
use std::path::PathBuf;

/// One store for each batch, in a directory of its own. It is encrypted like its stream.
pub(crate) struct FileStaging {
    files: Files,
    account: String,
    dir: PathBuf,
    now: Timestamp,
}

impl FileStaging {
    pub fn new(files: &Files, account: &str, dir: PathBuf, now: Timestamp) -> FileStaging {
        FileStaging { files: files.clone(), account: account.to_owned(), dir, now }
    }
}

impl StagingArea for FileStaging {
    fn open(&mut self, hash: &str) -> StoreResult<Box<dyn Store>> {
        let (name, storage) = (hash.to_owned(), StorageType::File);
        let config = StreamConfig { name, storage, ..StreamConfig::default() };
        let (disk, random) = (self.files.disk().clone(), self.files.secrets()());
        let mut options = FileStoreOptions::new(disk, self.dir.join(hash), DateTime::ZERO, random);
        options.block_size = MAX_BLOCK_SIZE;
        options.encryption = self.files.settings().encryption(&self.account);
        options.is_temporary = true;
        Ok(Box::new(FileStore::open(options, config, self.now).map_err(|error| error.0)?))
    }
}
