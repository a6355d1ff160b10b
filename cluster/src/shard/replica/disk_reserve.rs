//! Disk space that keeps RAFT groups working when disks are full (docs/cluster.md).
//!
//! Reading a replicated stream needs a leader, and purging it needs a log entry, so both need
//! space. Each server allocates a file, and deletes it when its disk is nearly full
//! ([`DiskReserve`]). Until it can allocate the file again, it announces that it is full. A leader
//! refuses messages that it could commit only with the help of such servers ([`FullServers`]),
//! which leaves the freed space to elections, acknowledgements and removals.
//!
//! The same check tells the RAFT logs and the journal how much space is free. Both shrink with the
//! free space, so that they do not fill a disk that has room for the messages.
//!
//! Invariant: the file is allocated only while the disk has room besides it.

use crate::raft::Time;
use crate::raft::types::PeerId;
use crate::shard::ClusterContext;
use jetstream::disk::{Disk, OpenMode, SharedDisk, remove_file_if_exists};
use jetstream::shard::{ClientId, Outgoing};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

/// A full server publishes its peer id here, four times a second. Go servers do not subscribe.
pub(crate) const FULL_SUBJECT: &str = "$JSC.FULL";
/// How long an announcement counts.
const FULL_FOR: Time = Time::from_secs(3);
/// The file's name, beside the directories of the RAFT logs. Its length stays 0.
const FILE: &str = "reserve";

/// Removes the reserve from a directory of RAFT logs. Returns whether it is gone.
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
    /// A reserve of `bytes` in `dir`. It is allocated once the first log has created `dir`.
    pub(crate) fn new(disk: SharedDisk, dir: &Path, bytes: u64) -> DiskReserve {
        DiskReserve { disk, dir: dir.to_owned(), bytes, is_allocated: false }
    }

    /// Tells the engine whether the disk is full, and the other servers while it is. Returns
    /// whether it is.
    pub(crate) fn tick(&mut self, cx: &mut ClusterContext<'_>) -> bool {
        let free = self.disk.free_bytes(&self.dir).unwrap_or(u64::MAX);
        cx.shards.shared().free_disk_bytes.store(free, Ordering::Relaxed);
        if let Some(journal) = self.disk.journal() {
            journal.fit_to_free_space(free);
        }

        let is_full = self.check(free);
        cx.engine_context().set_disk_full(is_full);
        if is_full {
            let message = Outgoing::to_peer(FULL_SUBJECT.as_bytes(), &cx.own.0);
            cx.out.send(&cx.settings.system_account, ClientId::API, message);
        }
        is_full
    }

    /// Allocates or releases the file as the free space demands. Returns whether the disk is full.
    fn check(&mut self, free: u64) -> bool {
        if self.bytes == 0 {
            return false;
        }
        // The gap between the thresholds keeps a small removal from ending the state.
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
            // A part may be allocated. The next check tries again.
            self.release();
        }
    }

    /// Deletes the file, also one that an earlier process has left.
    pub(crate) fn release(&mut self) {
        if self.bytes > 0 && remove_file(&*self.disk, &self.dir) {
            self.is_allocated = false;
        }
    }
}

/// The servers that have announced a full disk, and until when that counts.
#[derive(Default)]
pub(crate) struct FullServers(BTreeMap<PeerId, Time>);

impl FullServers {
    /// Records an announcement. Returns whether the server has not counted as full before.
    pub(crate) fn insert(&mut self, server: PeerId, now: Time) -> bool {
        self.0.retain(|_, until| now < *until);
        self.0.insert(server, now + FULL_FOR).is_none()
    }

    /// Whether a group has a full member, and no majority of others that are online.
    pub(crate) fn are_needed_by(
        &self,
        members: &[PeerId],
        is_online: impl Fn(PeerId) -> bool,
        now: Time,
    ) -> bool {
        let is_full = |peer: &PeerId| self.0.get(peer).is_some_and(|until| now < *until);
        let others = members.iter().filter(|peer| !is_full(peer) && is_online(**peer));
        members.iter().any(is_full) && others.count() <= members.len() / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_lacks_space_only_without_a_majority_of_other_servers() {
        let members = [1, 2, 3].map(|n| PeerId([n; 8]));
        let mut full = FullServers::default();
        assert!(full.insert(members[0], Time::ZERO) && !full.insert(members[0], Time::ZERO));
        assert!(!full.are_needed_by(&members, |_| true, Time::ZERO));
        let is_online = |peer| peer != members[1];
        assert!(full.are_needed_by(&members, is_online, Time::ZERO));
        assert!(!full.are_needed_by(&members, is_online, FULL_FOR));
    }
}
