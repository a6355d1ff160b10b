//! The assets in the store directory, whether they run or not. A clustered server compares them with its assignments.

use super::paths;
use crate::config::{ConsumerMeta, StreamMeta};
use crate::disk::remove_dir_if_exists;
use crate::shard::{Host, Level, Shard, StreamEntry, StreamKey};
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

impl Shard {
    /// The directory of a stream.
    pub fn stream_dir(&self, account: &str, stream: &str) -> PathBuf {
        paths::stream(&self.settings.store_dir, account, stream)
    }

    /// The directory of a consumer, whether it exists or not.
    pub fn consumer_dir(&self, account: &str, stream: &str, consumer: &str) -> PathBuf {
        paths::consumers(&self.stream_dir(account, stream)).join(consumer)
    }

    /// Names that begin with a dot are those of deletions that were cut short.
    fn subdirectories(&self, dir: &Path) -> impl Iterator<Item = String> + use<> {
        let entries = self.disk.list(dir).unwrap_or_default().into_iter();
        entries.filter(|entry| entry.is_dir && !entry.name.starts_with('.')).map(|entry| entry.name)
    }

    /// The accounts and names of the streams that have a directory.
    pub fn stored_stream_names(&self) -> Vec<StreamKey> {
        let store = &self.settings.store_dir;
        let of_account = |account: String| {
            let streams = self.subdirectories(&paths::streams(store, &account));
            streams.map(move |stream| StreamKey::new(&account, &stream))
        };
        self.subdirectories(store).flat_map(of_account).collect()
    }

    /// Removes what deletions that were cut short have left of purged accounts, and in a cluster of streams. It waits
    /// for the disk, so it is for the start.
    pub fn remove_hidden(&self, out: &mut dyn Host) {
        let store = &self.settings.store_dir;
        let hidden_in = |dir: PathBuf, label: &str| {
            let entries = self.disk.list(&dir).unwrap_or_default().into_iter();
            let is_hidden =
                |name: &str| name.strip_prefix('.').is_some_and(|n| n.starts_with(label));
            let entries = entries.filter(|entry| entry.is_dir && is_hidden(&entry.name));
            entries.map(|entry| dir.join(entry.name)).collect::<Vec<_>>()
        };
        let mut hidden = hidden_in(store.clone(), paths::PURGED);
        // A single server finds its hidden streams when it opens their account.
        for account in self.subdirectories(store).filter(|_| self.settings.clustered.is_some()) {
            hidden.extend(hidden_in(paths::streams(store, &account), ""));
        }
        for dir in hidden {
            if let Err(error) = remove_dir_if_exists(self.disk.as_ref(), &dir) {
                out.log(Level::Warn, &format!("Could not remove {}: {error}", dir.display()));
            }
        }
    }

    /// The stored configuration of a stream, if it can be read.
    pub fn stored_stream(&self, account: &str, stream: &str) -> Option<StreamMeta> {
        if let Some(meta) = self.created_ahead.get(&StreamKey::new(account, stream)) {
            return Some(meta.clone());
        }
        let dir = Some(self.stream_dir(account, stream)).filter(|dir| self.disk.exists(dir))?;
        Some(self.files().find_stream(account, &dir).ok()?.meta)
    }

    /// The consumers of a stream that are stored or run here, without those of mirrors and sources.
    pub fn consumer_names_of(&self, account: &str, stream: &str) -> BTreeSet<String> {
        let running = self.stream_id(account, stream).and_then(|id| self.streams.get(&id));
        let running = running.into_iter().flat_map(StreamEntry::public_consumers);
        let running = running.map(|consumer| consumer.name().to_owned());
        let dir = paths::consumers(&self.stream_dir(account, stream));
        self.subdirectories(&dir).chain(running).collect()
    }

    /// The stored configuration of a consumer, if it can be read.
    pub fn stored_consumer(&self, account: &str, stream: &str, name: &str) -> Option<ConsumerMeta> {
        let dir = paths::consumers(&self.stream_dir(account, stream)).join(name);
        let dir = Some(dir).filter(|dir| self.disk.exists(dir))?;
        Some(self.files().find_consumer(account, stream, &dir).ok()?.meta)
    }

    /// Deletes the files of a stream that does not run.
    pub fn remove_stored_stream(&mut self, account: &str, stream: &str, out: &mut dyn Host) {
        let dir = self.stream_dir(account, stream);
        if let Err(error) = self.discard_dir(account, &dir) {
            out.log(Level::Warn, &format!("Could not remove {}: {error}", dir.display()));
        }
    }

    /// Moves the directory of a stream that does not run to `to`. The stream [is opening](Shard::is_opening) until a
    /// task has made that durable: a power loss must not undo the move when another stream has taken its place.
    ///
    /// # Errors
    /// When it cannot be renamed. A failure of the task is logged.
    pub fn move_stored_stream(&mut self, account: &str, stream: &str, to: &Path) -> io::Result<()> {
        let (disk, parent) = (self.disk.clone(), to.parent().unwrap_or(to).to_owned());
        disk.create_dir_all(&parent)?;
        disk.rename(&self.stream_dir(account, stream), to)?;
        self.close_opened(account, stream);
        let sync = move || {
            let failed = disk.sync_dir(&parent).err();
            Vec::from_iter(failed.map(|e| format!("Could not sync {}: {e}", parent.display())))
        };
        self.start_closing(account, stream, sync);
        Ok(())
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
        if let Err(error) = remove_dir_if_exists(self.disk.as_ref(), &dir) {
            out.log(Level::Warn, &format!("Could not remove {}: {error}", dir.display()));
        }
    }
}
