//! The server's remote storage, in an S3 bucket or a directory (docs/remote.md).

use super::clock::steady;
use super::settings::StartError;
use jetstream_disk::{RealDisk, SideFile};
use jetstream_remote::{
    AccountLimits, DirectoryObjects, ObjectStore, RemoteOptions, RemoteStorage, STATE_DIR,
};
use jetstream_store::RandomSource;
use nats_base::config::options::remote_storage::RemoteStorageOptions;
use nats_s3::{Bucket, Location, SetupError};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The longest time for one request, which may carry a whole block.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The longest marker object that is read.
const MAX_MARKER_BYTES: usize = 4 << 10;

/// Prepares the remote storage of the store directory `store_dir`. Sends no request.
///
/// # Errors
/// The URL or the `AWS_*` variables are unusable.
pub fn open(
    options: &RemoteStorageOptions,
    store_dir: &Path,
    warn: impl Fn(&str) + Send + Sync + 'static,
) -> Result<Arc<RemoteStorage>, StartError> {
    let invalid = |text: &dyn std::fmt::Display| StartError(format!("remote_storage: {text}"));
    let objects: Box<dyn ObjectStore> = match options.url.strip_prefix("s3://") {
        Some(location) => Box::new(S3Objects::open(location).map_err(|error| invalid(&error))?),
        None => {
            let inside = std::path::absolute(store_dir).map_err(|error| invalid(&error))?;
            if Path::new(&options.url).starts_with(inside) {
                return Err(invalid(&"the directory must be outside the store directory"));
            }
            Box::new(DirectoryObjects::new(Arc::new(RealDisk), options.url.clone().into()))
        }
    };
    Ok(RemoteStorage::new(RemoteOptions {
        objects,
        location: options.url.clone(),
        disk: Arc::new(RealDisk),
        store_dir: store_dir.to_owned(),
        cache_bytes: options.cache_bytes,
        limits: AccountLimits { named: options.accounts.clone(), others: options.max_per_account },
        clock: Box::new(steady),
        fill_random: Box::new(|bytes| super::worker::SystemRandom.fill(bytes)),
        warn: Box::new(warn),
    }))
}

/// Refuses to add encryption to a store directory in which a stream has unencrypted remote blocks.
/// That stream could not open, and the files that the start had encrypted would need the key.
///
/// # Errors
/// There is such a stream.
pub(super) fn check_encryption(store_dir: &Path) -> Result<(), StartError> {
    if !store_dir.join(STATE_DIR).exists() {
        return Ok(());
    }
    // Recovery reports the directories that cannot be read.
    let entries = |dir: &Path| std::fs::read_dir(dir).into_iter().flatten().flatten();
    let accounts = entries(store_dir);
    let mut streams =
        accounts.flat_map(|it| entries(&it.path().join("streams"))).map(|it| it.path());
    let is_plain = |dir: &PathBuf| {
        SideFile::Remote.path(dir).exists()
            && matches!(dir.join("meta.key").try_exists(), Ok(false))
    };
    match streams.find(is_plain) {
        Some(dir) => Err(StartError(format!(
            "the stream in {dir:?} has remote blocks, which cannot be encrypted; start without the \
             encryption key, and recall them with remote_after=never first"
        ))),
        None => Ok(()),
    }
}

/// The objects below a prefix of a bucket.
struct S3Objects {
    bucket: Bucket,
    prefix: String,
}

impl S3Objects {
    fn open(location: &str) -> Result<S3Objects, SetupError> {
        let Location { bucket, prefix } = Location::parse(location)?;
        // The storage repeats failed work itself, and reports each failure at once.
        let bucket = Bucket::open(bucket, &nats_s3::process_variable, TIMEOUT)?.without_retries();
        Ok(S3Objects { bucket, prefix })
    }

    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }
}

impl ObjectStore for S3Objects {
    fn put(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.bucket.put(&self.key(name), bytes).map_err(io::Error::other)
    }

    fn get(&self, name: &str, range: Range<u64>) -> io::Result<Option<Vec<u8>>> {
        self.bucket.get_range(&self.key(name), range).map_err(io::Error::other)
    }

    fn contains(&self, name: &str) -> io::Result<bool> {
        let found = self.bucket.get(&self.key(name), MAX_MARKER_BYTES);
        found.map(|object| object.is_some()).map_err(io::Error::other)
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.bucket.delete(&self.key(name)).map(drop).map_err(io::Error::other)
    }

    fn list(&self, folder: &str) -> io::Result<Vec<String>> {
        self.bucket.list(&(self.key(folder) + "/")).map_err(io::Error::other)
    }
}
