//! What concerns all logs of a store directory at once, while no group runs.

use std::io;
use std::path::{Path, PathBuf};

use jetstream::config::StorageType;
use jetstream::disk::{Disk, SharedDisk};
use jetstream::metadata::Metadata;
use jetstream::shard::{Keys, Secrets};
use jetstream::store::error::StoreResult;
use jetstream::store::file::disk_error;
use jetstream::util::time::Timestamp;

use super::LogOptions;
use super::group::GroupFiles;
use crate::raft::types::Condition;

/// The directory of the groups' directories, in that of the system account.
pub const LOGS_DIR: &str = "_js_";

/// The logs in a store directory, whichever account is the system account.
#[derive(Clone)]
pub struct StoredLogs {
    /// The disk.
    pub disk: SharedDisk,
    /// The store directory.
    pub store_dir: PathBuf,
    /// Encryption at rest, as the logs have it.
    pub keys: Option<Keys>,
    /// Randomness for keys and nonces.
    pub secrets: Secrets,
}

/// The directories in `dir` that are not hidden, also linked ones; none if it is missing.
fn subdirectories(disk: &dyn Disk, dir: &Path) -> StoreResult<Vec<String>> {
    match disk.list(dir) {
        Ok(entries) => {
            // No log can be opened behind a link that cannot be followed.
            let leads_to_dir =
                |name: &str| disk.metadata(&dir.join(name)).is_ok_and(|it| it.is_dir);
            let shown = entries.into_iter().filter(|it| !it.name.starts_with('.'));
            let dirs = shown.filter(|it| it.is_dir || leads_to_dir(&it.name));
            Ok(dirs.map(|it| it.name).collect())
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(disk_error("read", dir, &error)),
    }
}

impl StoredLogs {
    /// Where each account would have its [`LOGS_DIR`].
    ///
    /// # Errors
    /// The store directory cannot be listed.
    pub fn dirs(&self) -> StoreResult<Vec<PathBuf>> {
        let accounts = subdirectories(&*self.disk, &self.store_dir)?;
        Ok(accounts.iter().map(|account| self.store_dir.join(account).join(LOGS_DIR)).collect())
    }

    /// How to open each log without knowing its assignment.
    fn all(&self) -> StoreResult<Vec<LogOptions>> {
        let mut all = Vec::new();
        for logs in self.dirs()? {
            for group in subdirectories(&*self.disk, &logs)? {
                let dir = logs.join(&group);
                // Not `msgs`, which is away for a moment when a log is emptied.
                let is_in_files = self
                    .disk
                    .try_exists(&dir.join("meta.inf"))
                    .map_err(|error| disk_error("read", &dir, &error))?;
                all.push(LogOptions {
                    disk: self.disk.clone(),
                    dir,
                    group,
                    storage: if is_in_files { StorageType::File } else { StorageType::Memory },
                    keys: self.keys.clone(),
                    metadata: Metadata::default(),
                    secrets: self.secrets.clone(),
                    bootstrap: None,
                    was_member: false,
                });
            }
        }
        Ok(all)
    }

    /// Records durably in every log that it may lack entries and votes.
    ///
    /// # Errors
    /// A file cannot be read or written.
    pub fn mark_damaged(&self) -> StoreResult<()> {
        self.all()?.into_iter().try_for_each(GroupFiles::mark_damaged)
    }

    /// Verifies all logs in files. Returns the names of the damaged ones, and adds to `warnings`.
    ///
    /// # Errors
    /// A log cannot be read or written.
    pub fn verify(&self, now: Timestamp, warnings: &mut Vec<String>) -> StoreResult<Vec<String>> {
        let mut damaged = Vec::new();
        for log in self.all()?.into_iter().filter(|log| log.storage == StorageType::File) {
            let group = log.group.clone();
            let (mut files, recovered, _) = GroupFiles::open(log, now)?;
            warnings.extend(files.take_warnings());
            if recovered.condition != Condition::Sound {
                damaged.push(group);
            }
        }
        Ok(damaged)
    }
}
