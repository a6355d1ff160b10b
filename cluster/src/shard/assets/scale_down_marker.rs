//! The marker file that a stream or consumer writes when it scales down to one replica. The marker
//! names the RAFT log that the asset will stop using.
//!
//! Until the asset's own files are synced, confirmed messages or acknowledgements may exist only in
//! that log. A server that finds the marker at startup replays the log first.
//!
//! Invariant: a power loss undoes neither [`ScaleDownMarker::write`] nor
//! [`ScaleDownMarker::clear`].

use crate::meta::convergence::Asset;
use jetstream::shard::{DirectoryError, Shard};
use jetstream_disk::{Durability, SharedDisk, SideFile, remove_file_if_exists};
use jetstream_store::error::StoreResult;
use jetstream_store::file::disk_error;
use std::path::PathBuf;

pub(crate) struct ScaleDownMarker {
    disk: SharedDisk,
    /// The directory of the stream or consumer. The directory does not exist for an asset in
    /// memory.
    dir: PathBuf,
}

impl ScaleDownMarker {
    pub(crate) fn of(asset: &Asset, engine: &Shard) -> ScaleDownMarker {
        let dir = match &asset.consumer {
            Some(name) => engine.files().consumer_dir(&asset.account, &asset.stream, name),
            None => engine.files().stream_dir(&asset.account, &asset.stream),
        };
        ScaleDownMarker { disk: engine.disk().clone(), dir }
    }

    /// Returns the name of the recorded log, or `None` if there is no marker.
    pub(crate) fn read(&self) -> Result<Option<String>, DirectoryError> {
        let path = SideFile::LastLog.path(&self.dir);
        let file = self
            .disk
            .read_if_exists(&path)
            .map_err(|error| DirectoryError::unreadable(&path, &error))?;
        let Some(file) = file else { return Ok(None) };
        match SideFile::LastLog.decode(&file).map(str::from_utf8) {
            Ok(Ok(log)) => Ok(Some(log.to_owned())),
            _ => Err(DirectoryError::Damaged(format!("{} names no log", path.display()))),
        }
    }

    /// Writes the marker with the name of a log, and syncs it. Does nothing if the asset has no
    /// directory.
    pub(crate) fn write(&self, log: &str) -> StoreResult<()> {
        if !self
            .disk
            .try_exists(&self.dir)
            .map_err(|error| disk_error("read", &self.dir, &error))?
        {
            return Ok(());
        }
        let file = SideFile::LastLog.encode(log.as_bytes());
        let written =
            self.disk.write_atomic(&SideFile::LastLog.path(&self.dir), &file, Durability::Synced);
        written.map_err(|error| disk_error("write to", &self.dir, &error))
    }

    /// Removes the marker without an fsync, which is enough while the log stays in use. Returns
    /// whether a marker existed.
    pub(crate) fn remove(&self) -> StoreResult<bool> {
        let path = SideFile::LastLog.path(&self.dir);
        // Check first, because a read-only file system refuses to remove even a file that does not
        // exist.
        let removed = self
            .disk
            .try_exists(&path)
            .and_then(|exists| Ok(exists && remove_file_if_exists(self.disk.as_ref(), &path)?));
        removed.map_err(|error| disk_error("remove", &path, &error))
    }

    /// Removes the marker, and syncs the directory if a marker existed. If the marker reappeared
    /// after a power loss, the remains of a deleted log would be replayed.
    pub(crate) fn clear(&self) -> StoreResult<()> {
        if self.remove()? {
            self.disk.sync_dir(&self.dir).map_err(|error| disk_error("sync", &self.dir, &error))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use jetstream_disk::SimDisk;
    use std::sync::Arc;

    fn marker(disk: &SimDisk) -> ScaleDownMarker {
        ScaleDownMarker { disk: Arc::new(disk.clone()), dir: "/stream".into() }
    }

    #[test]
    fn writing_and_clearing_the_marker_both_survive_a_power_loss() {
        for seed in 0..20 {
            let disk = SimDisk::new(seed);
            let marker = marker(&disk);
            marker.disk.create_dir_all(&marker.dir).expect("a directory");
            disk.sync_all();
            marker.write("log").expect("a marker");
            disk.power_loss();
            assert_eq!(marker.read().expect("readable").as_deref(), Some("log"));
            disk.deny(&marker.dir);
            assert!(marker.clear().is_err());
            disk.end_outage();
            marker.clear().expect("removed");
            disk.power_loss();
            assert_eq!(marker.read().expect("readable"), None);
        }
    }

    #[test]
    fn memory_asset_gets_no_marker_file() {
        let marker = marker(&SimDisk::new(0));
        marker.write("log").expect("no error");
        assert!(!marker.disk.try_exists(&marker.dir).expect("readable"));
        assert_eq!(marker.remove(), Ok(false));
    }
}
