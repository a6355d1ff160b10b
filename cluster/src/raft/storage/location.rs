//! What all files of one group share: where they are, and how they are kept.

use std::fmt;
use std::path::PathBuf;

use jetstream::config::StorageType;
use jetstream::disk::SharedDisk;
use jetstream::shard::{Keys, Secrets};
use xxhash_rust::xxh64::xxh64;

/// The location and storage settings of a group. Kept small, because even idle groups have one.
pub(super) struct LogLocation {
    pub disk: SharedDisk,
    /// The group's directory.
    pub dir: PathBuf,
    pub group: String,
    pub storage: StorageType,
    pub keys: Option<Keys>,
    pub secrets: Secrets,
}

impl fmt::Debug for LogLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Home").field("dir", &self.dir).finish_non_exhaustive()
    }
}

impl LogLocation {
    /// Keeps the checksums of different groups apart, so that no file is taken for another group's.
    pub fn seed(&self) -> u64 {
        xxh64(self.group.as_bytes(), 0)
    }
}
