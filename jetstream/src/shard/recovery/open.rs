//! Opening the stored streams of an account that comes while the server runs, without holding the shard.
//!
//! A store without an index is read from end to end, which takes seconds. So the driver asks each shard for an
//! [`AccountOpener`], runs it on a thread that holds no lock, and gives the result to
//! [`Shard::apply_opened_account`]. Then it calls [`Shard::recover_account_step`] until the streams run, and
//! [`Shard::end_recovery`] once they do on all shards. It must change no account in between.
//!
//! In a cluster, streams are opened one by one as they are assigned: see [`Shard::open_ahead`].

use super::files::{Files, FoundStream, Opened};
use super::paths;
use crate::config::{StorageType, StreamConfig, StreamMeta};
use crate::disk::{SharedDisk, remove_dir_if_exists};
use crate::shard::catalog::Catalog;
use crate::shard::scheduler::job::JobClass;
use crate::shard::{
    AccountSpec, Level, ParallelFor, Secrets, Settings, Shard, ShardId, StreamKey, TaskEvent,
};
use crate::util::time::{DateTime, Timestamp};
use std::path::PathBuf;
use std::sync::Arc;

/// Everything that opening one shard's streams of an account needs.
pub struct AccountOpener {
    claim: OpeningClaim,
    files: OwnedFiles,
}

/// What another thread needs to open files while the server runs.
pub(crate) struct OwnedFiles {
    disk: SharedDisk,
    settings: Settings,
    secrets: Secrets,
    parallel_for: ParallelFor,
}

impl OwnedFiles {
    pub fn of(engine: &Shard) -> OwnedFiles {
        OwnedFiles {
            disk: engine.disk.clone(),
            settings: engine.settings.clone(),
            secrets: engine.secrets.clone(),
            parallel_for: engine.parallel_for.clone(),
        }
    }

    pub fn as_files(&self) -> Files<'_> {
        let OwnedFiles { disk, settings, secrets, parallel_for } = self;
        Files { disk, settings, secrets, parallel_for, is_serving: true }
    }
}

/// One shard's streams of an account, open but not yet running.
pub struct OpenedAccount {
    pub(crate) dirs: StreamDirs,
    /// What each of the directories holds.
    pub(crate) found: Vec<Result<FoundStream, String>>,
    pub(crate) opened: Opened,
    pub(crate) claim: OpeningClaim,
}

impl OpenedAccount {
    /// Whether nothing is stored for this shard, and nothing is to be logged.
    pub fn is_empty(&self) -> bool {
        self.dirs.paths.is_empty() && self.dirs.warnings.is_empty()
    }
}

/// Keeps an account purge away from the directories until it is dropped.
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
}

impl Files<'_> {
    /// Lists a shard's streams of an account, and removes those whose deletion was cut short.
    pub fn stream_dirs(&self, account: &str, shard: ShardId) -> StreamDirs {
        let dir = paths::streams(&self.settings.store_dir, account);
        let mut dirs = StreamDirs::default();
        for entry in self.disk.list(&dir).unwrap_or_default() {
            let deleted = entry.name.strip_prefix('.');
            if !entry.is_dir || !shard.holds(account, deleted.unwrap_or(&entry.name)) {
                continue;
            }
            let path = dir.join(&entry.name);
            if deleted.is_none() {
                dirs.paths.push(path);
            } else if let Err(error) = remove_dir_if_exists(self.disk.as_ref(), &path) {
                dirs.warnings.push(format!("Could not remove {}: {error}", path.display()));
            }
        }
        dirs
    }
}

impl AccountOpener {
    /// Opens the streams and their consumers. It waits for the disk.
    pub fn open(self, now: Timestamp) -> OpenedAccount {
        let (claim, files) = (self.claim, self.files.as_files());
        claim.catalog.await_directory_removal();
        let dirs = files.stream_dirs(&claim.account, claim.shard);
        let (found, opened) = files.open_together(&claim.account, &dirs.paths, now);
        OpenedAccount { dirs, found, opened, claim }
    }
}

impl Shard {
    /// Has a task open or create the files of an assigned stream, for [`Shard::host_stream`]. Returns whether the
    /// caller must wait for it ([`Shard::is_opening`]), and then call again.
    pub fn open_ahead(
        &mut self,
        account: &str,
        config: &StreamConfig,
        created: DateTime,
        is_replica: bool,
        now: Timestamp,
    ) -> bool {
        let key = StreamKey::new(account, &config.name);
        let dir = self.stream_dir(account, &config.name);
        // A reset of the meta state forgets the change for which the files were created.
        let is_stale = |meta: &StreamMeta| meta.created != created || meta.config != *config;
        if self.created_ahead.get(&key).is_some_and(is_stale) {
            self.close_opened(account, &config.name);
        }
        if let Some(opened) = self.opening.get(&key) {
            return opened.is_none();
        }
        if config.storage == StorageType::Memory || self.hosted(account, &config.name).is_some() {
            return false;
        }
        let (owner, wanted) = (account.to_owned(), config.clone());
        if !self.disk.exists(&dir) {
            self.catalog.assignments().assign(account, config);
            let create =
                self.store_creator(account, config, created.to_timestamp(), is_replica, now);
            self.created_ahead.insert(key.clone(), StreamMeta { created, config: config.clone() });
            self.start_opening(JobClass::Short, key, move || {
                Opened::stream(&owner, wanted, create(), now)
            });
            return true;
        }
        let files = OwnedFiles::of(self);
        self.start_opening(JobClass::Long, key, move || {
            let files = files.as_files();
            let found = files.find_stream(&owner, &dir).ok().map(|found| found.meta);
            // `host_stream` deals with files that are unreadable, or belong to another stream of this name.
            let Some(meta) =
                found.filter(|meta| meta.created.to_timestamp() == created.to_timestamp())
            else {
                return Opened::default();
            };
            let store = files.reopen(&owner, &meta, &wanted, is_replica, now);
            Opened::stream(&owner, wanted, store, now)
        });
        true
    }

    fn start_opening(
        &mut self,
        class: JobClass,
        key: StreamKey,
        open: impl FnOnce() -> Opened + Send + 'static,
    ) {
        self.opening.insert(key.clone(), None);
        self.spawn(class, &key.account.clone(), open, |shard, opened, _, _| {
            shard.for_cluster.tasks.push_back(TaskEvent::Ready(key.clone()));
            shard.opening.insert(key, Some(opened));
        });
    }

    /// Starts a job that closes a stream's files, and returns warnings for the log.
    pub(crate) fn start_closing(
        &mut self,
        account: &str,
        stream: &str,
        close: impl FnOnce() -> Vec<String> + Send + 'static,
    ) {
        let key = StreamKey::new(account, stream);
        self.opening.insert(key.clone(), None);
        self.spawn(JobClass::Long, account, close, move |shard, warnings, _, out| {
            shard.opening.remove(&key);
            warnings.iter().for_each(|warning| out.log(Level::Warn, warning));
        });
    }

    /// Whether [`Shard::open_ahead`] is creating a stream that is not hosted yet.
    pub fn is_created_ahead(&self, account: &str, stream: &str) -> bool {
        self.created_ahead.contains_key(&StreamKey::new(account, stream))
    }

    /// Whether a task has the files of a stream that does not run: it opens or closes them.
    pub fn is_opening(&self, account: &str, stream: &str) -> bool {
        self.opening.get(&StreamKey::new(account, stream)).is_some_and(Option::is_none)
    }

    /// Takes what [`Shard::open_ahead`] has opened.
    pub(crate) fn take_opened(&mut self, account: &str, stream: &str) -> Option<Opened> {
        let key = StreamKey::new(account, stream);
        self.opening.get(&key)?.as_ref()?;
        self.created_ahead.remove(&key);
        self.opening.remove(&key)?
    }

    /// Drops what tasks have prepared for a change of a stream's assignment, if the change has not used it.
    pub fn close_opened(&mut self, account: &str, stream: &str) {
        let is_new = self.is_created_ahead(account, stream);
        if self.take_opened(account, stream).is_some() && is_new {
            // If this fails, the directory is an orphan.
            let _ = self.discard_dir(account, &self.stream_dir(account, stream));
            self.catalog.assignments().unassign(account, stream);
        }
        if let Some(entry) = self.hosted(account, stream).and_then(|id| self.streams.get_mut(&id)) {
            entry.saving.forget_result();
        }
    }

    /// What opens this shard's streams of an account, if these facts would make it bring them back. In a cluster
    /// the assignments decide that instead.
    pub fn account_opener(&self, facts: &AccountSpec) -> Option<AccountOpener> {
        let (name, limits) = (&facts.name, facts.limits.as_ref()?);
        let recovers =
            self.accounts.get(name).is_none_or(|known| !known.enabled && !self.has_streams(name));
        let opens = recovers
            && self.settings.clustered.is_none()
            && self.catalog.check_promise(name, limits).is_ok()
            && self.catalog.begin_opening(name, self.shard.index);
        opens.then(|| AccountOpener {
            claim: OpeningClaim {
                catalog: self.catalog.clone(),
                account: name.clone(),
                shard: self.shard,
            },
            files: OwnedFiles::of(self),
        })
    }
}
