//! The file that names the log which a stream or consumer gives up as it scales down to one
//! replica.
//!
//! Until its own files are synced, confirmed messages or acknowledgements may be only in that log.
//! A server that finds the file at its start replays the log first.
//!
//! Invariant: a power loss undoes neither [`ScaleDownMarker::write`] nor
//! [`ScaleDownMarker::clear`].

use crate::meta::convergence::Asset;
use jetstream::disk::{Durability, SharedDisk, SideFile, remove_file_if_exists};
use jetstream::shard::{Shard, Unusable};
use jetstream::store::error::StoreResult;
use jetstream::store::file::disk_error;
use std::path::PathBuf;

pub(crate) struct ScaleDownMarker {
    disk: SharedDisk,
    /// The directory of the stream or consumer; one in memory has none.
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

    /// The name of the log, if one is recorded.
    pub(crate) fn read(&self) -> Result<Option<String>, Unusable> {
        let path = SideFile::LastLog.path(&self.dir);
        let file =
            self.disk.read_if_exists(&path).map_err(|error| Unusable::unreadable(&path, &error))?;
        let Some(file) = file else { return Ok(None) };
        match SideFile::LastLog.decode(&file).map(str::from_utf8) {
            Ok(Ok(log)) => Ok(Some(log.to_owned())),
            _ => Err(Unusable::Damaged(format!("{} names no log", path.display()))),
        }
    }

    /// Records a log, and waits for the disk.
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

    /// Removes the record without waiting for the disk, which is enough while its log stays in use.
    /// Returns whether there was one.
    pub(crate) fn remove(&self) -> StoreResult<bool> {
        let path = SideFile::LastLog.path(&self.dir);
        // A read-only file system refuses to remove even a file that it does not have.
        let removed = self
            .disk
            .try_exists(&path)
            .and_then(|exists| Ok(exists && remove_file_if_exists(self.disk.as_ref(), &path)?));
        removed.map_err(|error| disk_error("remove", &path, &error))
    }

    /// Removes the record, and waits for the disk if there was one: if it reappeared after a power
    /// loss, the remains of a deleted log would be replayed.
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
    use jetstream::disk::SimDisk;
    use std::sync::Arc;

    fn marker(disk: &SimDisk) -> ScaleDownMarker {
        ScaleDownMarker { disk: Arc::new(disk.clone()), dir: "/stream".into() }
    }

    #[test]
    fn a_power_loss_undoes_neither_a_write_nor_a_clear() {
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
    fn an_asset_in_memory_gets_no_file() {
        let marker = marker(&SimDisk::new(0));
        marker.write("log").expect("no error");
        assert!(!marker.disk.try_exists(&marker.dir).expect("readable"));
        assert_eq!(marker.remove(), Ok(false));
    }
}
