//! Disk space that keeps RAFT groups working when disks are full (docs/clustering.md).
//!
//! Reading a replicated stream needs a leader, and purging the stream needs a log entry, so both
//! operations need disk space. Each server therefore allocates a file, and deletes the file when
//! its disk is nearly full ([`DiskReserve`]). Until the server can allocate the file again, the
//! server's status reports a full disk. A leader rejects messages if it needs servers with full
//! disks for a quorum. This leaves the freed space for elections, acknowledgements and removals.
//!
//! The same check tells the RAFT logs and the journal how much space is free. Both shrink as the
//! free space shrinks, so that they do not fill a disk that has room for the messages.
//!
//! Invariant: the file is allocated only while the disk has free space in addition to the file.

use cluster_replication::context::LocalContext;
use jetstream_disk::{Disk, OpenMode, SharedDisk, remove_file_if_exists};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

/// The name of the reserve file, next to the directories of the RAFT logs. The file's length stays
/// 0.
const FILE: &str = "reserve";

/// Removes the reserve file from a directory of RAFT logs. Returns `true` if the file was removed
/// or did not exist.
pub(crate) fn remove_file(disk: &dyn Disk, dir: &Path) -> bool {
    remove_file_if_exists(disk, &dir.join(FILE)).is_ok()
}

/// The reserve of this server.
pub(crate) struct DiskReserve {
    disk: SharedDisk,
    dir: PathBuf,
    bytes: u64,
    is_allocated: bool,
}

impl DiskReserve {
    /// Creates a reserve of `bytes` in `dir`. The file is allocated after the first log has created
    /// `dir`.
    pub(crate) fn new(disk: SharedDisk, dir: &Path, bytes: u64) -> DiskReserve {
        DiskReserve { disk, dir: dir.to_owned(), bytes, is_allocated: false }
    }

    /// Checks the free space, and tells the engine whether the disk is full. Returns `true` if the
    /// disk is full.
    pub(crate) fn tick(&mut self, cx: &mut LocalContext<'_>) -> bool {
        let free = self.disk.free_bytes(&self.dir).unwrap_or(u64::MAX);
        cx.facts.shared.free_disk_bytes.store(free, Ordering::Relaxed);
        if let Some(journal) = self.disk.journal() {
            journal.fit_to_free_space(free);
        }

        let is_full = self.check(free);
        cx.engine_context().set_disk_full(is_full);
        is_full
    }

    /// Allocates or releases the file as the free space demands. Returns whether the disk is full.
    fn check(&mut self, free: u64) -> bool {
        if self.bytes == 0 {
            return false;
        }
        // The two thresholds differ, so that freeing a small amount of space does not end the full
        // state.
        let needed = if self.is_allocated { self.bytes / 4 } else { self.bytes / 2 * 3 };
        let is_full = free < needed;
        if is_full && self.is_allocated {
            self.release();
        } else if !is_full && !self.is_allocated {
            self.allocate();
        }
        is_full
    }

    fn allocate(&mut self) {
        let Ok(file) = self.disk.open(&self.dir.join(FILE), OpenMode::Create) else { return };
        self.is_allocated = true;
        if file.reserve(0, self.bytes).is_err() {
            // Part of the space may have been allocated. The next check tries again.
            self.release();
        }
    }

    /// Deletes the reserve file, even if an earlier process created the file.
    pub(crate) fn release(&mut self) {
        if self.bytes > 0 && remove_file(&*self.disk, &self.dir) {
            self.is_allocated = false;
        }
    }
}
