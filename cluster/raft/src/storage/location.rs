//! The settings that all files of one group share: their location, and how they are stored.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use jetstream_api::config::StorageType;
use jetstream_disk::SharedDisk;
use jetstream_store::keys::{Keys, Secrets};
use jetstream_store::memory_budget::MemoryBudget;
use xxhash_rust::xxh64::xxh64;

use super::LogOptions;

/// The location and storage settings of a group. Kept small, because even idle groups have one.
pub(super) struct LogLocation {
    pub disk: SharedDisk,
    /// The group's directory.
    pub dir: PathBuf,
    pub group: String,
    pub storage: StorageType,
    pub keys: Option<Keys>,
    pub secrets: Secrets,
    pub memory: MemoryBudget,
}

impl fmt::Debug for LogLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogLocation").field("dir", &self.dir).finish_non_exhaustive()
    }
}

impl LogLocation {
    pub(super) fn new(options: &LogOptions) -> Arc<LogLocation> {
        let LogOptions { disk, dir, group, storage, keys, secrets, memory, .. } = options.clone();
        Arc::new(LogLocation { disk, dir, group, storage, keys, secrets, memory })
    }

    /// Returns a checksum seed that differs between groups, so that no file is mistaken for another
    /// group's file.
    pub(super) fn seed(&self) -> u64 {
        seed_of(&self.group)
    }
}

/// The [`LogLocation::seed`] of a group.
pub(super) fn seed_of(group: &str) -> u64 {
    xxh64(group.as_bytes(), 0)
}
