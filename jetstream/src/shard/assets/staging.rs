//! The stores in which the atomic batches of a stream in files wait for their commit.

use crate::config::{StorageType, StreamConfig};
use crate::disk::remove_dir_if_exists;
use crate::shard::recovery::paths;
use crate::shard::{Files, Host, Level};
use crate::store::Store;
use crate::store::error::StoreResult;
use crate::store::file::{FileStore, FileStoreOptions, MAX_BLOCK_SIZE};
use crate::stream::Stream;
use crate::stream::context::StagingArea;
use crate::util::time::{DateTime, Timestamp};
use std::path::{Path, PathBuf};

/// One store for each batch, in a directory of its own. It is encrypted like its stream.
pub(crate) struct FileStaging {
    files: Files,
    account: String,
    dir: PathBuf,
    now: Timestamp,
}

impl FileStaging {
    pub fn new(files: &Files, account: &str, stream_dir: &Path, now: Timestamp) -> FileStaging {
        let dir = paths::batches(stream_dir);
        FileStaging { files: files.clone(), account: account.to_owned(), dir, now }
    }

    /// Completes the batch that a stream was committing when the server stopped, and drops other ones.
    pub fn recover(mut self, stream: &mut Stream, out: &mut dyn Host) {
        let finished = stream.unfinished_batch().map_or(Ok(()), |(hash, stored)| {
            stream.recover_batch(&mut *self.open(&hash)?, stored, self.now).map(drop)
        });
        if let Err(error) = finished {
            // The stage is kept: the next start may be able to read it to its end.
            let label = format!("'{} > {}'", self.account, stream.config().name);
            out.log(Level::Warn, &format!("  Error recovering a batch of stream {label}: {error}"));
        } else if let Err(error) = remove_dir_if_exists(self.files.disk().as_ref(), &self.dir) {
            out.log(Level::Warn, &format!("Could not remove {}: {error}", self.dir.display()));
        }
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
