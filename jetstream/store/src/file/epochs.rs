//! `epochs.db`: the stream's [`EpochRecord`], as JSON in a [`SideFile`].
//!
//! A changed record is part of the next sync, and goes through the journal with the messages of
//! that sync.

use super::FileStore;
use super::files::disk_error;
use crate::epochs::EpochRecord;
use crate::error::StoreResult;
use jetstream_disk::{Disk, DiskJob, Durability, SideFile};
use std::io;
use std::path::Path;
use std::sync::Arc;

/// With less free space than this, a sync must not depend on writing the file, because the sync
/// itself may be what frees space.
const NEEDED_ROOM: u64 = 1 << 20;

/// The epoch record of a file store, and the progress of saving it.
#[derive(Debug, Default)]
pub(super) struct EpochFile {
    pub(super) record: Option<Arc<EpochRecord>>,
    /// Recovery has found that a Go server has used the store. A Go server does not keep the file
    /// up to date.
    pub(super) is_outdated: bool,
    /// The record has changed, and no sync includes the change yet.
    pub(super) is_changed: bool,
    /// The latest sync includes the record.
    is_in_sync: bool,
    /// The latest sync may have lacked disk space for the record, so the next sync retries.
    lacked_room: bool,
}

fn decode(file: &[u8]) -> io::Result<EpochRecord> {
    Ok(serde_json::from_slice(SideFile::Epochs.decode(file)?)?)
}

fn encode(record: &EpochRecord) -> Vec<u8> {
    SideFile::Epochs.encode(serde_json::json!(record).to_string().as_bytes())
}

/// Durably removes the epochs from the record of the closed store in `dir`. A record that may lack
/// its latest change would assign the latest messages to the wrong epoch.
///
/// # Errors
/// The file cannot be read or written.
pub fn forget_stored_epochs(disk: &dyn Disk, dir: &Path) -> StoreResult<()> {
    let path = SideFile::Epochs.path(dir);
    let file = disk.read_if_exists(&path).map_err(|error| disk_error("read", &path, &error))?;
    // The store reports and ignores a corrupt file when it opens.
    let Some(Ok(record)) = file.as_deref().map(decode) else { return Ok(()) };
    disk.write_atomic(&path, &encode(&record.without_epochs()), Durability::Synced)
        .map_err(|error| disk_error("write", &path, &error))
}

impl FileStore {
    /// Reads the file. The epochs in a corrupt or outdated file are not trusted.
    pub(super) fn recover_epochs(&mut self) -> StoreResult<()> {
        let Some(file) = self.read_file(&SideFile::Epochs.path(&self.paths.dir))? else {
            return Ok(());
        };
        let is_outdated = self.epochs.is_outdated || self.index.was_foreign;
        match decode(&file) {
            Ok(record) if is_outdated && record.has_epochs() => {
                self.change_epochs(Arc::new(record.without_epochs()));
            }
            Ok(record) => self.epochs.record = Some(Arc::new(record)),
            Err(error) => {
                self.warn(format!("Ignoring {}: {error}", SideFile::Epochs.name()));
                self.change_epochs(Arc::default());
            }
        }
        Ok(())
    }

    pub(super) fn change_epochs(&mut self, record: Arc<EpochRecord>) {
        // A rewind begins and ends at a source's current position. After a crash, a rescan finds an
        // older position if the source's last message was dropped for lack of interest.
        self.sources_unsaved |=
            record.has_rewind() || self.epochs.record.as_ref().is_some_and(|it| it.has_rewind());
        self.epochs.record = Some(record);
        self.epochs.is_changed = true;
    }

    /// Returns whether the record still needs a sync, or the sync that saves the record is still
    /// running.
    pub(super) fn awaits_epochs(&self) -> bool {
        self.epochs.is_changed || (self.epochs.is_in_sync && self.syncs.job().is_some())
    }

    /// Adds the file to a sync, if the record has changed.
    pub(super) fn save_epochs(&mut self, job: &mut DiskJob) {
        let epochs = &mut self.epochs;
        epochs.is_in_sync = std::mem::take(&mut epochs.is_changed);
        let Some(record) = &epochs.record else { return };
        if !epochs.is_in_sync && !epochs.lacked_room {
            return;
        }

        let (disk, dir) = (self.disk.clone(), self.paths.dir.clone());
        let file = encode(record);
        let path = SideFile::Epochs.path(&dir);
        let needed = NEEDED_ROOM + file.len() as u64;
        epochs.lacked_room = disk.free_bytes(&dir).is_some_and(|free| free < needed);
        if epochs.lacked_room {
            job.replace_if_room(disk, path, file);
        } else {
            job.replace_together(disk, dir, vec![(path, file)]);
        }
    }
}
