//! The assets in the store directory, whether they run or not. A clustered server compares them with its assignments.

use super::paths;
use crate::config::ConsumerMeta;
use crate::disk::remove_dir_if_exists;
use crate::shard::{Files, Host, Level, ShardContext, StreamKey};
use std::path::{Path, PathBuf};

impl Files {
    /// The directory of a stream.
    pub fn stream_dir(&self, account: &str, stream: &str) -> PathBuf {
        paths::stream(&self.settings().store_dir, account, stream)
    }

    /// The directory of a consumer, whether it exists or not.
    pub fn consumer_dir(&self, account: &str, stream: &str, consumer: &str) -> PathBuf {
        paths::consumers(&self.stream_dir(account, stream)).join(consumer)
    }

    /// Names that begin with a dot are those of deletions that were cut short.
    pub(crate) fn subdirectories(&self, dir: &Path) -> impl Iterator<Item = String> + use<> {
        let entries = self.disk().list(dir).unwrap_or_default().into_iter();
        entries.filter(|entry| entry.is_dir && !entry.name.starts_with('.')).map(|entry| entry.name)
    }

    /// The accounts and names of the streams that have a directory.
    pub fn stored_stream_names(&self) -> Vec<StreamKey> {
        let store = &self.settings().store_dir;
        let of_account = |account: String| {
            let streams = self.subdirectories(&paths::streams(store, &account));
            streams.map(move |stream| StreamKey::new(&account, &stream))
        };
        self.subdirectories(store).flat_map(of_account).collect()
    }

    /// Removes what deletions that were cut short have left of purged accounts, and in a cluster of streams. It waits
    /// for the disk, so it is for the start.
    pub fn remove_hidden(&self, out: &mut dyn Host) {
        let store = &self.settings().store_dir;
        let hidden_in = |dir: PathBuf, label: &str| {
            let entries = self.disk().list(&dir).unwrap_or_default().into_iter();
            let is_hidden =
                |name: &str| name.strip_prefix('.').is_some_and(|n| n.starts_with(label));
            let entries = entries.filter(|entry| entry.is_dir && is_hidden(&entry.name));
            entries.map(|entry| dir.join(entry.name)).collect::<Vec<_>>()
        };
        let mut hidden = hidden_in(store.clone(), paths::PURGED);
        // A single server finds its hidden streams when it opens their account.
        for account in self.subdirectories(store).filter(|_| self.settings().clustered.is_some()) {
            hidden.extend(hidden_in(paths::streams(store, &account), ""));
        }
        for dir in hidden {
            if let Err(error) = remove_dir_if_exists(self.disk().as_ref(), &dir) {
                out.log(Level::Warn, &format!("Could not remove {}: {error}", dir.display()));
            }
        }
    }

    /// The stored configuration of a consumer, if it can be read.
    pub fn stored_consumer(&self, account: &str, stream: &str, name: &str) -> Option<ConsumerMeta> {
        let dir = paths::consumers(&self.stream_dir(account, stream)).join(name);
        let dir = Some(dir).filter(|dir| self.disk().exists(dir))?;
        Some(self.find_consumer(account, stream, &dir).ok()?.meta)
    }

    /// Deletes the files of a consumer that does not run.
    pub fn remove_stored_consumer(
        &self,
        account: &str,
        stream: &str,
        name: &str,
        out: &mut dyn Host,
    ) {
        let dir = paths::consumers(&self.stream_dir(account, stream)).join(name);
        if let Err(error) = remove_dir_if_exists(self.disk().as_ref(), &dir) {
            out.log(Level::Warn, &format!("Could not remove {}: {error}", dir.display()));
        }
    }

    /// Removes an account's empty directories. That needs no sync: if they come back they are empty,
    /// and the account's next stream syncs the new ones.
    pub(crate) fn remove_empty_dirs(&self, account: &str, out: &mut dyn Host) {
        let streams = paths::streams(&self.settings().store_dir, account);
        let is_empty =
            |dir: &std::path::Path| self.disk().list(dir).is_ok_and(|entries| entries.is_empty());
        let own = paths::account(&self.settings().store_dir, account);
        for dir in [streams, own] {
            if !is_empty(&dir) {
                return;
            }
            if let Err(error) = self.disk().remove_dir_all(&dir) {
                let text = format!("Could not remove directory {}: {error}", dir.display());
                return out.log(Level::Warn, &text);
            }
        }
    }
}

impl ShardContext<'_> {
    /// Deletes the files of a stream that does not run.
    pub fn remove_stored_stream(&mut self, account: &str, stream: &str) {
        let dir = self.files.stream_dir(account, stream);
        if let Err(error) = self.discard_dir(account, &dir) {
            self.out.log(Level::Warn, &format!("Could not remove {}: {error}", dir.display()));
        }
    }
}
