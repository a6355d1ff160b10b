//! The objects of one stream on this server.
//!
//! Invariant: while a folder is open, it lists every object that a stub names or may name after a
//! crash. A sweep deletes the other objects of the folder.

use crate::name::{FolderId, ObjectName};
use crate::storage::RemoteStorage;
use jetstream_util::time::Instant;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// What the server knows about a folder. It outlives the stream's store, because the objects of a
/// closed store still count against the account's limit.
pub(crate) struct FolderState {
    pub account: Arc<str>,
    /// The number of the [`Folder`] that has the folder open.
    pub opened_by: Option<u64>,
    /// The length of each object that has a stub.
    pub kept: BTreeMap<ObjectName, u64>,
    pub uploading: BTreeMap<ObjectName, u64>,
    /// The objects that wait for their deletion.
    pub released: BTreeMap<ObjectName, u64>,
    /// The sum of the lengths in these three lists.
    pub bytes: u64,
    /// Objects with a stub that a sweep has not found.
    pub missing: BTreeSet<ObjectName>,
    /// The number of backups that may still read released objects.
    pub pins: usize,
    pub sweep_at: Instant,
}

/// A store's handle for its objects. Dropping the handle closes the folder.
pub struct Folder {
    pub(crate) storage: Arc<RemoteStorage>,
    pub(crate) account: Arc<str>,
    pub(crate) id: FolderId,
    number: u64,
}

/// Delays the deletion of a folder's objects until it is dropped.
pub struct FolderPin {
    storage: Arc<RemoteStorage>,
    id: FolderId,
}

impl RemoteStorage {
    /// Opens the folder of a stream. `kept` has the name and the length of each object with a stub,
    /// and the directory that has the stubs must be durable.
    pub fn open_folder(
        self: &Arc<Self>,
        account: &Arc<str>,
        id: FolderId,
        kept: BTreeMap<ObjectName, u64>,
    ) -> Folder {
        let number = self.random();
        let mut folders = self.folders.lock();
        let state = FolderState {
            account: account.clone(),
            opened_by: Some(number),
            bytes: kept.values().sum(),
            kept,
            uploading: BTreeMap::new(),
            released: BTreeMap::new(),
            missing: BTreeSet::new(),
            pins: folders.get(&id).map_or(0, |earlier| earlier.pins),
            sweep_at: Instant::EARLIEST,
        };
        folders.insert(id, state);
        Folder { storage: self.clone(), account: account.clone(), id, number }
    }

    /// Changes the state of a folder, if the server knows the folder.
    pub(crate) fn with_folder<T>(
        &self,
        id: FolderId,
        change: impl FnOnce(&mut FolderState) -> T,
    ) -> Option<T> {
        self.folders.lock().get_mut(&id).map(change)
    }
}

impl Folder {
    /// Gives up an object. The removal of its stub must be durable.
    pub fn release(&self, name: ObjectName) {
        self.storage.with_folder(self.id, |state| {
            state.missing.remove(&name);
            if let Some(len) = state.kept.remove(&name) {
                state.released.insert(name, len);
            }
        });
    }

    /// Takes the objects that the bucket has not listed. Only reading an object proves its loss.
    pub fn take_missing(&self) -> BTreeSet<ObjectName> {
        let missing = self.storage.with_folder(self.id, |state| std::mem::take(&mut state.missing));
        missing.unwrap_or_default()
    }

    /// Keeps all objects for a backup, which has its own links to their stubs.
    pub fn pin(&self) -> FolderPin {
        self.storage.with_folder(self.id, |state| state.pins += 1);
        FolderPin { storage: self.storage.clone(), id: self.id }
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        // A store that is opened again may precede the drop of its predecessor.
        self.storage.with_folder(self.id, |state| state.opened_by.take_if(|it| *it == self.number));
    }
}

impl Drop for FolderPin {
    fn drop(&mut self) {
        self.storage.with_folder(self.id, |state| state.pins -= 1);
    }
}
