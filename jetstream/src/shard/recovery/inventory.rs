//! The assets in the store directory, whether they run or not. A clustered server compares them
//! with its assignments.
//!
//! Invariant: the directory of a deletion that was cut short never counts as a stream.

use super::paths::{self, StorePaths};
use crate::config::ConsumerMeta;
use crate::disk::Disk;
use crate::disk::remove_dir_if_exists;
use crate::disk::{FileName, SCRATCH_DIR};
use crate::shard::{Files, Host, Level, ShardContext, StreamKey};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The names of the stream directories in a store, by account. Listing thousands takes long, so the
/// thread that asks for a health check does it.
#[derive(Debug, Default)]
pub struct StoredStreams(BTreeMap<String, Vec<String>>);

impl StoredStreams {
    /// Lists the streams of one account; an empty name stands for all. It waits for the disk.
    pub fn list(disk: &dyn Disk, store: &Path, only: &str) -> StoredStreams {
        let entries = |dir: &Path| disk.list(dir).unwrap_or_default().into_iter();
        // The directory of an account may be a link.
        let accounts = entries(store).map(|entry| entry.name);
        let accounts = accounts.filter(|account| only.is_empty() || account == only);
        let with_streams = accounts.map(|account| {
            let streams = entries(&StorePaths::new(store).streams(&account));
            let streams = streams.filter(|entry| entry.is_dir && !entry.name.starts_with('.'));
            (account, streams.map(|entry| entry.name).collect())
        });
        StoredStreams(with_streams.collect())
    }

    pub(crate) fn of(&self, account: &str) -> &[String] {
        self.0.get(account).map_or(&[], Vec::as_slice)
    }
}

impl Files {
    /// The directory of a stream.
    pub fn stream_dir(&self, account: &str, stream: &str) -> PathBuf {
        self.settings().paths().stream(account, stream)
    }

    /// The directory of a consumer, whether it exists or not.
    pub fn consumer_dir(&self, account: &str, stream: &str, consumer: &str) -> PathBuf {
        self.settings().paths().consumers(account, stream).join(FileName::of(consumer))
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
            let streams = self.subdirectories(&self.settings().paths().streams(&account));
            streams.map(move |stream| StreamKey::new(&account, &stream))
        };
        self.subdirectories(store).flat_map(of_account).collect()
    }

    /// Removes what deletions that were cut short have left of purged accounts, and in a cluster of
    /// streams. It waits for the disk, so it is for the start.
    pub fn remove_hidden(&self, out: &mut dyn Host) {
        let store = &self.settings().store_dir;
        let hidden_in = |dir: PathBuf, label: &str| {
            let entries = self.disk().list(&dir).unwrap_or_default().into_iter();
            let is_hidden =
                |name: &str| name.strip_prefix('.').is_some_and(|n| n.starts_with(label));
            let entries = entries.filter(|entry| entry.is_dir && is_hidden(&entry.name));
            entries.map(|entry| dir.join(entry.name)).collect::<Vec<_>>()
        };
        let mut hidden = hidden_in(store.join(SCRATCH_DIR), paths::PURGED);
        // Earlier versions have hidden them among the accounts.
        hidden.extend(hidden_in(store.clone(), paths::PURGED));
        // A single server finds its hidden streams when it opens their account.
        for account in self.subdirectories(store).filter(|_| self.settings().clustered.is_some()) {
            hidden.extend(hidden_in(self.settings().paths().streams(&account), ""));
        }
        hidden.iter().for_each(|dir| self.remove_dir(dir, out));
    }

    /// The stored configuration of a consumer, if it can be read.
    pub fn stored_consumer(&self, account: &str, stream: &str, name: &str) -> Option<ConsumerMeta> {
        let dir =
            Some(self.consumer_dir(account, stream, name)).filter(|dir| self.disk().exists(dir))?;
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
        self.remove_dir(&self.consumer_dir(account, stream, name), out);
    }

    /// Removes a directory if it exists, and logs a failure.
    pub(crate) fn remove_dir(&self, dir: &Path, out: &mut dyn Host) {
        if let Err(error) = remove_dir_if_exists(self.disk().as_ref(), dir) {
            out.log(Level::Warn, &format!("Could not remove {}: {error}", dir.display()));
        }
    }

    /// Removes an account's empty directories. That needs no sync: if they come back they are
    /// empty, and the account's next stream syncs the new ones.
    pub(crate) fn remove_empty_dirs(&self, account: &str, out: &mut dyn Host) {
        let streams = self.settings().paths().streams(account);
        let is_empty = |dir: &Path| self.disk().list(dir).is_ok_and(|entries| entries.is_empty());
        let own = self.settings().paths().account(account);
        for dir in [streams, own] {
            // A mount point, or a link to another disk, is the operator's.
            if !is_empty(&dir) || !matches!(self.disk().is_mount_point(&dir), Ok(false)) {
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

#[cfg(test)]
mod tests {
    use crate::disk::Disk as _;
    use crate::shard::tests::test_server::TestServer;
    use crate::shard::tests::*;
    use serde_json::json;
    use std::path::Path;

    #[test]
    fn what_an_interrupted_purge_has_left_is_removed_at_the_start() {
        let disk = Arc::new(SimDisk::new(1));
        let store = settings().store_dir;
        for dir in [".purged/streams/s", ".purged.1", ".snapshot"] {
            disk.create_dir_all(&store.join(dir)).expect("room");
        }
        let mut bench = Bench::on(disk.clone());
        bench.engine.files().remove_hidden(&mut bench.world);
        let left: Vec<String> =
            disk.list(&store).expect("there").into_iter().map(|e| e.name).collect();
        assert_eq!(left, [".snapshot"]);
    }

    #[test]
    fn staging_of_restores_is_no_stream() {
        let mut server = TestServer::new();
        server.stream(json!({"name": "TEST"}));
        assert_eq!(server.engine.check_health("", "", ""), Ok(()));
        let staging = Path::new("/js/.snap-staging/abc");
        server.disk().create_dir_all(staging).expect("a directory");
        assert_eq!(server.engine.check_health("", "", ""), Ok(()));
        server.restart();
        assert_eq!(server.engine.check_health("", "", ""), Ok(()));
        assert_eq!(server.api("STREAM.NAMES", "")["total"], 1);
    }
}
