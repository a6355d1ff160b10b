//! Snapshot files: `snapshots/snap.<term>.<index>`.
//!
//! ```text
//! 0 last term · 8 last index · 16 u32 length of members · 20 members · replicated state · checksum
//! ```
//!
//! The checksum is HighwayHash-64 of everything before it, keyed with the group's name. Only one
//! file is kept; a new file is durable before the old file is removed.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use jetstream_disk::{DiskJob, if_exists, remove_file_if_exists};
use jetstream_store::error::StoreResult;
use jetstream_store::file::disk_error;
use jetstream_store::file::record::{CHECKSUM_LEN, NamedHash};

use super::location::LogLocation;
use crate::types::{Position, Snapshot};

/// `EIO`, which means that the disk has lost the requested data. Any other error says nothing about
/// the file.
const BAD_MEDIUM: i32 = 5;

/// The snapshot files of one group.
#[derive(Debug)]
pub(super) struct SnapshotFiles {
    location: Arc<LogLocation>,
    /// The position of the current snapshot; (0, 0) if there is none.
    last: Position,
}

/// What the directory held when it was opened.
#[derive(Debug)]
pub(super) struct FoundSnapshot {
    /// The latest sound snapshot.
    pub snapshot: Option<Snapshot>,
    /// The position in the file name of the latest corrupt snapshot, if that position is later than
    /// `snapshot`.
    pub damaged: Option<Position>,
}

impl SnapshotFiles {
    /// Looks for the latest snapshot.
    ///
    /// # Errors
    /// A directory or file cannot be read at the moment. This does not mean that it is corrupt.
    pub(super) fn open(location: &Arc<LogLocation>) -> StoreResult<(SnapshotFiles, FoundSnapshot)> {
        let mut files = SnapshotFiles { location: location.clone(), last: Position::START };
        let mut found = FoundSnapshot { snapshot: None, damaged: None };
        for position in files.listed()?.into_iter().rev() {
            let path = files.path(position);
            let content = match location.disk.read(&path) {
                Ok(content) => Bytes::from(content),
                Err(error) if error.raw_os_error() == Some(BAD_MEDIUM) => Bytes::new(),
                Err(error) => return Err(disk_error("read", &path, &error)),
            };
            match files.decode(content) {
                // Old Go servers wrote empty snapshots, and the Go server removes them.
                Some(snapshot) if snapshot.last.index.0 > 0 => {
                    files.last = snapshot.last;
                    found.snapshot = Some(snapshot);
                    break;
                }
                Some(_) => {
                    // If the removal fails, the next startup skips the file again.
                    let _ = location.disk.remove_file(&files.path(position));
                }
                None => found.damaged = found.damaged.or(Some(position)),
            }
        }
        Ok((files, found))
    }

    fn dir(&self) -> PathBuf {
        self.location.dir.join("snapshots")
    }

    /// Returns the positions in the names of the existing snapshot files, in ascending order.
    fn listed(&self) -> StoreResult<Vec<Position>> {
        let dir = self.dir();
        match self.location.disk.list(&dir) {
            Ok(entries) => {
                let mut listed: Vec<Position> =
                    entries.iter().filter_map(|entry| position_of(&entry.name)).collect();
                listed.sort_unstable();
                Ok(listed)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(disk_error("read", &dir, &error)),
        }
    }

    fn path(&self, position: Position) -> PathBuf {
        self.dir().join(file_name(position))
    }

    fn hash(&self) -> NamedHash {
        NamedHash::new(&self.location.group)
    }

    /// Reads the content of a file; `None` if it is damaged.
    fn decode(&self, content: Bytes) -> Option<Snapshot> {
        let end = content.len().checked_sub(CHECKSUM_LEN)?;
        let body = content.slice(..end);
        let sum = content.slice(end..);
        if self.hash().sum(&body) != *sum {
            return None;
        }
        Snapshot::decode(&body).ok()
    }

    /// Returns the last entry that the current snapshot covers, or (0, 0) if there is no snapshot.
    pub(super) fn last(&self) -> Position {
        self.last
    }

    /// Reads the current snapshot. Returns `None` if there is no snapshot, or it cannot be read.
    pub(super) fn read(&self) -> Option<Snapshot> {
        let content = self.location.disk.read(&self.path(self.last)).ok()?;
        self.decode(Bytes::from(content)).filter(|snapshot| snapshot.last == self.last)
    }

    /// Writes a snapshot and makes it the current snapshot. The snapshot is durable when this call
    /// returns.
    pub(super) fn write(&mut self, snapshot: &Snapshot) -> StoreResult<()> {
        let head = snapshot.encode_head();
        let mut content = Vec::with_capacity(head.len() + snapshot.data.len() + CHECKSUM_LEN);
        content.extend_from_slice(&head);
        content.extend_from_slice(&snapshot.data);
        content.extend_from_slice(&self.hash().sum(&content));

        let disk = &self.location.disk;
        let dir = self.dir();
        let mut job = DiskJob::default();
        let is_new = !disk.try_exists(&dir).map_err(|error| disk_error("read", &dir, &error))?;
        if is_new {
            disk.create_dir_all(&dir).map_err(|error| disk_error("create", &dir, &error))?;
            job.creates(dir.clone());
        }
        // For the first snapshot, sync the parent even if the snapshot directory already exists,
        // because a failed attempt may have created the directory without syncing it.
        if is_new || self.last == Position::START {
            job.sync_dir(disk.clone(), self.location.dir.clone());
        }
        job.replace_together(disk.clone(), dir, vec![(self.path(snapshot.last), content)]);
        job.run().map_err(|failure| disk_error("write", &failure.path, &failure.error()))?;

        self.last = snapshot.last;
        self.remove_all_but(snapshot.last);
        Ok(())
    }

    /// Removes every snapshot. The removal is durable when this call returns.
    pub(super) fn clear(&mut self) -> StoreResult<()> {
        self.last = Position::START;
        for position in self.listed()? {
            let path = self.path(position);
            remove_file_if_exists(self.location.disk.as_ref(), &path)
                .map_err(|error| disk_error("remove", &path, &error))?;
        }
        let disk = &self.location.disk;
        let dir = self.dir();
        if_exists(disk.sync_dir(&dir)).map(drop).map_err(|error| disk_error("sync", &dir, &error))
    }

    /// Removes all other snapshot files. Failures are harmless, because the latest snapshot wins.
    fn remove_all_but(&self, kept: Position) {
        let disk = &self.location.disk;
        let dir = self.dir();
        let Ok(entries) = disk.list(&dir) else { return };
        for entry in entries {
            if position_of(&entry.name) != Some(kept) {
                let _ = disk.remove_file(&dir.join(entry.name));
            }
        }
    }
}

/// The position in a name like `snap.3.17`.
fn position_of(name: &str) -> Option<Position> {
    let (term, index) = name.strip_prefix("snap.")?.split_once('.')?;
    let position = Position::new(term.parse().ok()?, index.parse().ok()?);
    // Accept only the canonical spelling of the numbers.
    (name == file_name(position)).then_some(position)
}

fn file_name(position: Position) -> String {
    format!("snap.{}.{}", position.term.0, position.index.0)
}
