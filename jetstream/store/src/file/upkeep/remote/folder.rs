//! A store's claim to its objects: `remote.db`, the mark in `meta.inf`, and the folder in the
//! remote storage. An object is released only when its stub is durably gone.

use std::path::Path;

use crate::error::StoreResult;
use crate::file::FileStore;
use crate::file::format::files::disk_error;
use jetstream_api::remote;
use jetstream_disk::{Durability, OpenMode, SideFile, remove_file_if_exists};
use jetstream_remote::{FolderId, FolderRecord, cancel_deletion, record_deletion};

impl FileStore {
    /// Makes `remote.db` and the mark in `meta.inf` durable, and opens the folder.
    pub(super) fn prepare_folder(&mut self) -> StoreResult<()> {
        if self.remote_state().record.is_none() {
            let record = self.new_record(None);
            self.write_record(record)?;
            self.open_folder();
        }
        if !self.remote_state().is_marked && self.failed.is_none() {
            self.keep_folder()?;
            self.change_meta()?;
            self.sync_now()?;
            self.sync_meta_files()?;
            self.remote_state().is_marked = true;
        }
        // A stub shows that an earlier run has made the mark durable.
        let remote = self.remote_state();
        if remote.is_marked || !remote.blocks.is_empty() { Ok(()) } else { self.writable() }
    }

    /// Makes the meta files themselves durable. The servers that the mark keeps away do not read the
    /// journal.
    fn sync_meta_files(&mut self) -> StoreResult<()> {
        let (disk, paths) = (self.files.disk(), self.files.paths());
        let sync = |path: &Path| disk.open(path, OpenMode::ReadWrite)?.sync_data();
        let synced = sync(&paths.meta()).and_then(|()| sync(&paths.meta_sum()));
        let synced = synced.and_then(|()| disk.sync_dir(&paths.dir));
        synced.map_err(|error| disk_error("sync", &paths.meta(), &error))
    }

    /// Cancels a deletion of the folder that a crash or an error has interrupted.
    pub(in crate::file) fn keep_folder(&mut self) -> StoreResult<()> {
        let folder = self.remote_state().record.as_ref().map(|record| record.folder);
        let Some((access, folder)) = self.remote_access.as_ref().zip(folder) else { return Ok(()) };
        let store_dir = access.storage.store_dir();
        cancel_deletion(self.files.disk(), store_dir, folder)
            .map_err(|error| disk_error("write to", store_dir, &error))
    }

    /// A record for this directory, with `folder` or else a new folder.
    pub(in crate::file) fn new_record(&mut self, folder: Option<FolderId>) -> FolderRecord {
        let mut random = [0; 8];
        self.keys.random().fill(&mut random);
        let (dir, access) = (&self.files.paths().dir, self.remote_access.as_ref());
        let account = access.map_or("", |access| &access.account);
        let home =
            access.and_then(|it| dir.strip_prefix(it.storage.store_dir()).ok()).unwrap_or(dir);
        let new = || FolderId::new(account, &self.config.name, u64::from_le_bytes(random));
        FolderRecord { folder: folder.unwrap_or_else(new), home: home.to_owned(), erase: [].into() }
    }

    /// Durably replaces `remote.db`.
    pub(in crate::file) fn write_record(&mut self, record: FolderRecord) -> StoreResult<()> {
        let path = SideFile::Remote.path(&self.files.paths().dir);
        let write =
            |file: Vec<u8>| self.files.disk().write_atomic(&path, &file, Durability::Synced);
        record.encode().and_then(write).map_err(|error| disk_error("write", &path, &error))?;
        self.remote_state().record = Some(record);
        Ok(())
    }

    /// Applies `change`, which returns whether it has changed anything, to `remote.db`.
    pub(super) fn change_record(
        &mut self,
        change: impl FnOnce(&mut FolderRecord) -> bool,
    ) -> StoreResult<()> {
        let Some(mut record) = self.remote_state().record.clone() else { return Ok(()) };
        if change(&mut record) { self.write_record(record) } else { Ok(()) }
    }

    /// Tells the remote storage which objects the store has. The storage deletes all others.
    pub(in crate::file) fn open_folder(&mut self) {
        let (Some(access), Some(remote)) = (&self.remote_access, &mut self.maintenance.remote)
        else {
            return;
        };
        if let Some(record) = remote.record.as_ref().filter(|_| !access.is_offline) {
            let kept = remote.blocks.values().map(|it| (it.name, it.object_bytes)).collect();
            remote.folder = Some(access.storage.open_folder(&access.account, record.folder, kept));
        }
    }

    pub(super) fn release_objects(&mut self) -> StoreResult<()> {
        if self.remote_state().released.is_empty() {
            return Ok(());
        }
        self.sync_directories()?;
        while let Some(&(index, name)) = self.remote_state().released.last() {
            // An object is all that there is of its messages, so the file has the last word.
            let path = self.files.paths().block(index);
            let remote = self.remote_state();
            let stub =
                remote.disk.stub(&path).map_err(|error| disk_error("read", &path, &error))?;
            if let Some(folder) =
                remote.folder.as_ref().filter(|_| stub.is_none_or(|it| it.name() != name))
            {
                folder.release(name);
            }
            remote.released.pop();
        }
        Ok(())
    }

    /// Completes all unlinks and purges, and makes them durable.
    pub(in crate::file) fn sync_directories(&mut self) -> StoreResult<()> {
        self.sync_now()?;
        let msgs = &self.files.paths().msgs;
        let synced =
            self.files.disk().sync_dir(msgs).map_err(|error| disk_error("sync", msgs, &error));
        synced.map_err(|error| if error.is_passing() { error } else { self.fail(error) })
    }

    /// Removes the mark and `remote.db` of a stream that has recalled all its blocks.
    pub(super) fn leave_remote_storage(&mut self) -> StoreResult<()> {
        let stays = remote::age(&self.config).is_some();
        let remote = self.remote_state();
        if stays
            || remote.record.is_none()
            || !remote.blocks.is_empty()
            || !remote.released.is_empty()
        {
            return Ok(());
        }
        remote.uploads.clear();
        let Some(record) = remote.record.take() else { return Ok(()) };
        remote.is_marked = false;

        let left = self.unmark(&record);
        let remote = self.remote_state();
        match left {
            Ok(()) => remote.folder = None,
            Err(_) => remote.record = Some(record),
        }
        left
    }

    fn unmark(&mut self, record: &FolderRecord) -> StoreResult<()> {
        self.change_meta()?;
        self.sync_now()?;
        let (disk, dir) = (self.files.disk(), &self.files.paths().dir);
        let path = SideFile::Remote.path(dir);
        let remove = || {
            if let Some(access) = &self.remote_access {
                record_deletion(disk, access.storage.store_dir(), record)?;
            }
            remove_file_if_exists(disk.as_ref(), &path)?;
            disk.sync_dir(dir)
        };
        remove().map_err(|error| disk_error("remove", &path, &error))
    }
}
