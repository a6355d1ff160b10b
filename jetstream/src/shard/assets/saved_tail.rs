//! The saved copy of a replica's [`StoreTail`], which survives another crash after the store has
//! been truncated.
//!
//! The copy is kept in a staging store, like an atomic batch. The copy is therefore encrypted like
//! the stream, and is removed when the stream starts unreplicated.
//!
//! Invariant: the copy only grows, until the stream's own store is synced or the disk is full.

use super::staging::FileStaging;
use crate::shard::Files;
use crate::shard::recovery::paths;
use jetstream_disk::remove_dir_if_exists;
use jetstream_store::Store;
use jetstream_store::error::{StoreError, StoreResult};
use jetstream_store::file::disk_error;
use jetstream_stream::StoreTail;
use jetstream_stream::context::StagingArea;
use jetstream_util::time::Now;
use std::path::PathBuf;

/// The name of the staging store. It cannot collide with the name of a batch's store, because those
/// names are longer.
const NAME: &str = "tail";

/// The saved copy of one replica's tail. The copy may not exist on disk. See the module
/// documentation.
pub struct SavedTail {
    files: Files,
    staging: FileStaging,
    dir: PathBuf,
    now: Now,
}

impl SavedTail {
    /// Locates the saved tail of a stream, without touching a file.
    pub fn of(files: &Files, account: &str, stream: &str, now: Now) -> SavedTail {
        let dir = files.stream_dir(account, stream);
        let staging = FileStaging::new(files, account, &dir, now);
        SavedTail { files: files.clone(), staging, dir: paths::batches(&dir).join(NAME), now }
    }

    /// Returns `false` only if there is certainly no copy.
    pub fn may_exist(&self) -> bool {
        self.files.exists(&self.dir) != Ok(false)
    }

    /// Adds `tail` to the copy, and returns the messages of both. This function blocks on the disk.
    ///
    /// # Errors
    /// The disk fails. If the disk is only full, the replica continues without a copy, because a
    /// stopped replica could not free any space.
    pub fn merge(mut self, tail: StoreTail, is_mirror: bool) -> StoreResult<StoreTail> {
        if tail.is_empty() && !self.may_exist() {
            return Ok(tail);
        }

        let mut saved = StoreTail::default();
        let written = self.staging.open(NAME).and_then(|mut copy| {
            saved = StoreTail::load(&mut *copy, is_mirror)?;
            tail.save_missing(&saved, &mut *copy, self.now)
        });
        match written {
            Err(StoreError::NoSpace(_) | StoreError::MessageTooLarge) => self.remove()?,
            written => written?,
        }
        Ok(tail.joined(saved))
    }

    /// Syncs the replica's `store`, which now has all messages that it needs from the copy, and
    /// removes the copy.
    ///
    /// # Errors
    /// The disk fails.
    pub fn retire(self, store: &mut dyn Store) -> StoreResult<()> {
        store.sync()?;
        self.remove()
    }

    fn remove(&self) -> StoreResult<()> {
        let removed = remove_dir_if_exists(self.files.disk().as_ref(), &self.dir);
        removed.map(drop).map_err(|error| disk_error("remove", &self.dir, &error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::tests::test_server::TestServer;
    use serde_json::json;

    #[test]
    fn saved_tail_has_each_message_once_after_merges_and_a_power_loss() {
        let mut server = TestServer::new();
        server.stream(json!({"name": "S"}));
        server.publish_many("S", 5);
        let (files, disk) = (server.engine.files().clone(), server.disk().clone());
        let id = server.engine.hosted("$G", "S").expect("a stream");
        let store =
            server.engine.entry_mut(id).expect("a stream").stream.store().free().expect("no job");
        let [end, all] = [3, 0].map(|it| StoreTail::read(store, it, usize::MAX).expect("readable"));
        let expected = format!("{all:?}");

        let now = Now::from_wall(store.fast_state().last_time);
        let merge = |tail| SavedTail::of(&files, "$G", "S", now).merge(tail, false).expect("room");
        merge(end);
        merge(all);
        disk.power_loss();
        assert_eq!(format!("{:?}", merge(StoreTail::default())), expected);
    }
}
