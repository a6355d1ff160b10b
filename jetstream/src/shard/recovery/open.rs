//! Opens the stored streams of an account that is added while the server runs, without holding the
//! shard's lock.
//!
//! A store without an index is read from end to end, which takes seconds. The driver therefore asks
//! each shard for an [`AccountOpener`], runs the opener on a thread that holds no lock, and gives
//! the result to [`Shard::apply_opened_account`](crate::shard::Shard::apply_opened_account). The
//! driver then calls [`Shard::recover_account_step`](crate::shard::Shard::recover_account_step)
//! until the streams run, and [`Shard::end_recovery`](crate::shard::Shard::end_recovery) once the
//! streams run on all shards. The driver must not change any account in between.
//!
//! In a cluster, streams are opened one by one as they are assigned: see
//! [`Shard::host_stream`](crate::shard::Shard::host_stream).

use super::files::{DirectoryError, Files, FoundStream};
use super::opened::OpenedStores;
use crate::shard::catalog::Catalog;
use crate::shard::scheduler::job::JobClass;
use crate::shard::scheduler::job_queue::JobQueue;
use crate::shard::{Level, ShardEvent, ShardId, StreamKey};
use jetstream_api::config::StreamMeta;
use jetstream_util::time::Now;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

/// Everything that is needed to open an account's streams for one shard.
pub struct AccountOpener {
    claim: OpeningClaim,
    files: Files,
}

/// One shard's streams of an account, open but not yet running.
pub struct OpenedAccount {
    pub(crate) dirs: StreamDirs,
    /// What each of the directories holds.
    pub(crate) found: Vec<Result<FoundStream, DirectoryError>>,
    pub(crate) opened: OpenedStores,
    pub(crate) claim: OpeningClaim,
}

impl OpenedAccount {
    /// Whether nothing is stored for this shard, and nothing is to be logged.
    pub fn is_empty(&self) -> bool {
        self.dirs.paths.is_empty() && self.dirs.warnings.is_empty() && self.dirs.error.is_none()
    }
}

/// Prevents an account purge from removing the directories until this value is dropped.
pub(crate) struct OpeningClaim {
    catalog: Arc<Catalog>,
    account: String,
    shard: ShardId,
}

impl Drop for OpeningClaim {
    fn drop(&mut self) {
        self.catalog.end_opening(&self.account, self.shard.index);
    }
}

/// The directories of one shard's streams of an account.
#[derive(Default)]
pub(crate) struct StreamDirs {
    pub paths: Vec<PathBuf>,
    pub warnings: Vec<String>,
    /// The reason why the directories could not be listed.
    pub error: Option<DirectoryError>,
}

impl Files {
    /// Lists a shard's streams of an account, and removes those whose deletion was cut short.
    pub(crate) fn stream_dirs(&self, account: &str, shard: ShardId) -> StreamDirs {
        let dir = self.settings().paths().streams(account);
        let mut dirs = StreamDirs::default();
        let entries = match self.list(&dir) {
            Ok(entries) => entries,
            Err(error) => return StreamDirs { error: Some(error), ..dirs },
        };
        for entry in entries {
            let deleted = entry.name.strip_prefix('.');
            if !shard.holds(account, deleted.unwrap_or(&entry.name))
                || !entry.may_hold_asset(self.disk().as_ref(), &dir)
            {
                continue;
            }
            let path = dir.join(&entry.name);
            if deleted.is_none() {
                dirs.paths.push(path);
            } else if let Err(warning) = self.remove_deleted_stream(&path) {
                dirs.warnings.push(warning);
            }
        }
        dirs
    }
}

impl AccountOpener {
    /// Opens the streams and their consumers. This function blocks on the disk.
    pub fn open(self, now: Now) -> OpenedAccount {
        let (claim, files) = (self.claim, self.files);
        claim.catalog.await_directory_removal();
        let dirs = files.stream_dirs(&claim.account, claim.shard);
        let (found, opened) = OpenedStores::together(&files, &claim.account, &dirs.paths, now);
        OpenedAccount { dirs, found, opened, claim }
    }

    /// `None` if the account is being opened for that shard already.
    pub(crate) fn new(
        catalog: &Arc<Catalog>,
        files: &Files,
        account: &str,
        shard: ShardId,
    ) -> Option<AccountOpener> {
        catalog.begin_opening(account, shard.index).then(|| AccountOpener {
            claim: OpeningClaim { catalog: catalog.clone(), account: account.to_owned(), shard },
            files: files.while_serving(),
        })
    }
}

/// The assigned streams that are not running, and whose files a job is opening, is closing or has
/// already opened.
///
/// Invariant: a store is handed out once, and not while a job has its files.
#[derive(Default)]
pub struct Openings {
    /// `None` while the job runs.
    stores: BTreeMap<StreamKey, Option<OpenedStores>>,
    /// The new streams. Their directories must not be read, because the metadata files get their
    /// final names only at the first sync.
    created: BTreeMap<StreamKey, StreamMeta>,
}

impl Openings {
    /// Starts a job that opens a stream's files, or creates the files if `new` is given.
    pub(crate) fn open(
        &mut self,
        key: StreamKey,
        new: Option<StreamMeta>,
        jobs: &mut JobQueue,
        open: impl FnOnce() -> OpenedStores + Send + 'static,
    ) {
        let class = if new.is_some() { JobClass::Short } else { JobClass::Long };
        if let Some(meta) = new {
            self.created.insert(key.clone(), meta);
        }
        self.stores.insert(key.clone(), None);
        jobs.spawn(class, &key.account.clone(), open, |shard, opened, _, _| {
            shard.for_cluster.push(ShardEvent::Ready(key.clone()));
            shard.openings.stores.insert(key, Some(opened));
        });
    }

    /// Starts a job that closes a stream's files, and returns warnings for the log.
    pub(crate) fn close(
        &mut self,
        key: StreamKey,
        jobs: &mut JobQueue,
        close: impl FnOnce() -> Vec<String> + Send + 'static,
    ) {
        self.stores.insert(key.clone(), None);
        jobs.spawn(JobClass::Long, &key.account.clone(), close, move |shard, warnings, _, out| {
            shard.openings.stores.remove(&key);
            warnings.iter().for_each(|warning| out.log(Level::Warn, warning));
        });
    }

    pub(crate) fn contains(&self, key: &StreamKey) -> bool {
        self.stores.contains_key(key)
    }

    pub(crate) fn created(&self, key: &StreamKey) -> Option<&StreamMeta> {
        self.created.get(key)
    }

    /// Whether [`Shard::host_stream`](crate::shard::Shard::host_stream) is creating a stream that
    /// is not hosted yet.
    pub fn is_created_ahead(&self, account: &str, stream: &str) -> bool {
        self.created(&StreamKey::new(account, stream)).is_some()
    }

    /// Whether a job has the files of a stream.
    pub fn is_opening(&self, account: &str, stream: &str) -> bool {
        self.stores.get(&StreamKey::new(account, stream)).is_some_and(Option::is_none)
    }

    /// Takes what a job has opened.
    pub(crate) fn take(&mut self, key: &StreamKey) -> Option<OpenedStores> {
        // Nothing is taken while the job runs.
        self.stores.get(key)?.as_ref()?;
        self.created.remove(key);
        self.stores.remove(key)?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn opened_store_can_be_taken_once_and_only_after_its_open_job_ends() {
        let (mut openings, key) = (Openings::default(), StreamKey::new("A", "S"));
        let meta = StreamMeta {
            created: jetstream_util::time::DateTime::ZERO,
            config: Default::default(),
        };
        openings.open(key.clone(), Some(meta), &mut JobQueue::default(), OpenedStores::default);
        assert!(openings.take(&key).is_none());
        assert!(openings.is_opening("A", "S") && openings.is_created_ahead("A", "S"));
        openings.stores.insert(key.clone(), Some(OpenedStores::default()));
        assert!(!openings.is_opening("A", "S") && openings.take(&key).is_some());
        assert!(!openings.contains(&key) && !openings.is_created_ahead("A", "S"));
    }
}
