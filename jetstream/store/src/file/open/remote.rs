//! Opening a store that has remote blocks.
//!
//! Recovery needs only their stubs and summaries. If one of those is damaged, recovery reads the
//! block, and waits for the bucket: no stream runs yet, and an error leaves the files as they are.

use std::io;

use crate::error::{StoreError, StoreResult};
use crate::file::FileStore;
use crate::file::directory::store_files::BlockKey;
use crate::file::format::compression::MAX_HEADER_LEN;
use crate::file::format::files::{DROPPED_SUFFIX, disk_error, numbers_of};
use crate::file::pending::remote_blocks::RemoteBlock;
use jetstream_api::remote::{self, REMOTE_AFTER};
use jetstream_disk::{DirEntry, Durability, SideFile, staging_path};
use jetstream_remote::{FolderRecord, HEAD_BYTES};

// The check of the index file reads the header of each block.
const _: () = assert!(MAX_HEADER_LEN <= HEAD_BYTES);

impl FileStore {
    /// Completes the unlinks of remote blocks that a crash has interrupted. `entries` lists the
    /// message directory. Returns whether the directory has changed.
    pub(super) fn finish_dropping(&mut self, entries: &[DirEntry]) -> StoreResult<bool> {
        let dropped = numbers_of(entries, DROPPED_SUFFIX);
        for &index in &dropped {
            let paths = self.files.paths().clone();
            // The summary goes first, and only after the block's removal is certain.
            if !self.files.has_file(&paths.summary(index))? {
                paths.files_of(index).iter().try_for_each(|path| self.remove_file(path))?;
            }
            self.remove_file(&paths.dropped(index))?;
            self.syncs.names_changed();
        }
        Ok(!dropped.is_empty())
    }

    /// Reads the stubs among the block files `numbers`, if the store may have any.
    pub(super) fn find_stubs(&mut self, numbers: &[u32]) -> StoreResult<()> {
        if self.is_log {
            return Ok(());
        }
        let path = SideFile::Remote.path(&self.files.paths().dir);
        let is_set =
            self.config.metadata.get(REMOTE_AFTER).is_some() || remote::is_marked(&self.config);
        if !is_set && !self.files.has_file(&path)? {
            return Ok(());
        }
        self.enable_remote();
        let disk = self.remote_state().disk.clone();
        disk.set_waiting(true);

        for &index in numbers {
            let path = self.files.paths().block(index);
            let Some(stub) = disk.stub(&path).map_err(|error| disk_error("read", &path, &error))?
            else {
                continue;
            };
            // Recovery would read the block of an interrupted recall.
            self.remove_file(&staging_path(&path))?;
            self.convert_remote_key(index)?;
            if Some(&index) == numbers.last() {
                // The later blocks are lost, and the store must be able to append to its last one.
                let recalled = disk.recall(stub).map_err(StoreError::Remote)?;
                let written =
                    self.files.disk().write_atomic(&path, &recalled.bytes, Durability::Synced);
                written.map_err(|error| disk_error("write", &path, &error))?;
                continue;
            }
            let summary_bytes = self.files.file_len(&self.files.paths().summary(index))?;
            let block = RemoteBlock::new(
                stub.name(),
                stub.block_bytes(),
                summary_bytes + stub.file_bytes(),
            );
            self.remote_state().blocks.insert(index, block);
        }
        self.recover_record()
    }

    /// Tells the recovered blocks which of them are remote. With `checks`, recovery may have
    /// replaced some stubs with repaired blocks.
    pub(super) fn mark_remote_blocks(&mut self, checks: bool) -> StoreResult<()> {
        let Some(remote) = &self.maintenance.remote else { return Ok(()) };
        for block in self.blocks.iter_mut().filter(|it| remote.blocks.contains_key(&it.index())) {
            let path = self.files.paths().block(block.index());
            let is_stub = !checks
                || remote
                    .disk
                    .stub(&path)
                    .map_err(|error| disk_error("read", &path, &error))?
                    .is_some();
            block.file_mut().learn_remote(is_stub);
        }
        Ok(())
    }

    /// Ends the recovery of the remote blocks.
    pub(super) fn resume_remote(&mut self) {
        let is_offline = self.remote_access.as_ref().is_some_and(|access| access.is_offline);
        if let Some(remote) = &self.maintenance.remote {
            remote.disk.set_waiting(is_offline);
            self.survey_remote();
        }
    }

    /// Reads `remote.db`, or replaces it if it is missing, damaged or another stream's.
    fn recover_record(&mut self) -> StoreResult<()> {
        let path = SideFile::Remote.path(&self.files.paths().dir);
        let stored = match FolderRecord::read(self.files.disk().as_ref(), &self.files.paths().dir) {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                self.effects.warn(format!("remote.db is damaged: {error}"));
                None
            }
            read => read.map_err(|error| disk_error("read", &path, &error))?,
        };
        let Some(access) = self.remote_access.clone().filter(|access| !access.is_offline) else {
            self.remote_state().record = stored;
            return Ok(());
        };
        if stored.is_none() && self.remote_state().blocks.is_empty() {
            return Ok(());
        }

        let name = self.config.name.clone();
        let of_stubs = self.remote_state().blocks.values().rev().map(|it| it.name.folder());
        let mut folders = stored.iter().map(|record| record.folder).chain(of_stubs);
        let folder = folders.find(|folder| folder.is_of(&access.account, &name));
        let mut record = self.new_record(folder);
        record.erase = stored.as_ref().map(|stored| stored.erase.clone()).unwrap_or_default();
        if stored.as_ref() != Some(&record) {
            self.write_record(record.clone())?;
        }
        self.remote_state().record = Some(record);

        // A power loss must not bring back a stub whose object the folder's sweep has deleted.
        for dir in [&self.files.paths().msgs, &self.files.paths().dir] {
            self.files.disk().sync_dir(dir).map_err(|error| disk_error("sync", dir, &error))?;
        }
        self.keep_folder()?;
        self.open_folder();
        Ok(())
    }

    /// Seals the key of a remote block with the current main key, which leaves the block's bytes as
    /// they are. Any other change of the encryption would have to rewrite all blocks.
    fn convert_remote_key(&mut self, index: u32) -> StoreResult<()> {
        let Some(BlockKey { key, convert: true }) = self.source().block_key(index)? else {
            return Ok(());
        };
        let cipher = self.keys.encryption().map(|encryption| encryption.cipher());
        let Some(key) = key.filter(|key| Some(key.cipher()) == cipher) else {
            return Err(StoreError::Other(format!(
                "its remote blocks cannot be encrypted or get another cipher; start with the \
                 earlier settings, and recall the blocks with {REMOTE_AFTER}=never first"
            )));
        };

        let context = format!("{}:{index}", self.config.name);
        let Some((_, file)) = self.keys.renew_key(&context, Some(&key)) else { return Ok(()) };
        let path = self.files.paths().block_key(index);
        let written = self.files.disk().write_atomic(&path, &file, Durability::Lazy);
        written.map_err(|error| disk_error("convert", &path, &error))
    }
}
