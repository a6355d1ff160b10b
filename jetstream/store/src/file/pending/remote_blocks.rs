//! The state of a store's blocks in remote storage (docs/internals/remote.md). `upkeep/remote`
//! moves the blocks.
//!
//! Invariants:
//! * Every object that a stub names, or may name after a crash, is in `blocks` or in `released`.
//! * `remote.db` and the mark in `meta.inf` are durable before the first stub, and stay until the
//!   last stub is durably gone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::file::block::Block;
use jetstream_remote::{Folder, FolderRecord, ObjectName, RemoteDisk, RemoteStorage, Upload};
use jetstream_util::time::Instant;

/// The server's remote storage, for the store of one stream.
#[derive(Clone, Debug)]
pub struct RemoteAccess {
    /// The storage.
    pub storage: Arc<RemoteStorage>,
    /// The stream's account.
    pub account: Arc<str>,
    /// Whether reads wait for the bucket, and the store moves no block. For offline tools.
    pub is_offline: bool,
}

/// A block whose file is a stub.
#[derive(Debug)]
pub(in crate::file) struct RemoteBlock {
    pub name: ObjectName,
    pub object_bytes: u64,
    /// The bytes of the stub and the summary, which stay on the disk.
    pub local_bytes: u64,
    /// The last sequence that was read, and how many ascending reads have led to it.
    pub last_read: u64,
    pub run: u32,
}

impl RemoteBlock {
    pub(in crate::file) fn new(
        name: ObjectName,
        object_bytes: u64,
        local_bytes: u64,
    ) -> RemoteBlock {
        RemoteBlock { name, object_bytes, local_bytes, last_read: 0, run: 0 }
    }
}

/// The state of a store that has, or may get, remote blocks.
pub(in crate::file) struct RemoteBlocks {
    /// The store's disk.
    pub disk: Arc<RemoteDisk>,
    /// The content of `remote.db`, if the file exists.
    pub record: Option<FolderRecord>,
    /// Open while there is a record and a storage.
    pub folder: Option<Folder>,
    /// Whether `meta.inf` is known to have the mark.
    pub is_marked: bool,

    pub blocks: BTreeMap<u32, RemoteBlock>,
    /// The objects whose stubs were removed or replaced, which may not be durable yet.
    pub released: Vec<(u32, ObjectName)>,
    pub uploads: BTreeMap<u32, Upload>,
    /// The remote blocks that must return to the disk.
    pub wanted: BTreeSet<u32>,
    /// The remote blocks whose objects seem damaged, or whose summaries are unusable.
    pub suspects: BTreeSet<u32>,
    /// The local blocks that cannot be uploaded, and when to try each again.
    pub postponed: BTreeMap<u32, Instant>,

    /// Whether all blocks are to return, so that their messages count against the limits already.
    pub is_recalling: bool,
    /// The highest block that has been remote since the store was opened or last recalled. A local
    /// block up to this number is *visiting*: it was recalled for a while.
    pub last_moved: u32,
    /// The number of visiting blocks.
    pub visiting: usize,
    /// No block below this number is local.
    pub first_local: u32,
    /// The number of the last block at the last step. A new block makes the next step due.
    pub seen_last: u32,
    /// The blocks or the settings have changed, so a survey is due.
    pub is_changed: bool,
    pub survey_at: Instant,
    pub due: Instant,
    /// No transfer begins before this time.
    pub paused_until: Instant,
    /// Why the last transfer has failed.
    pub error: Option<String>,

    /// The sums over the remote blocks, of the live messages and of [`RemoteBlock`]'s bytes.
    pub live_bytes: u64,
    pub object_bytes: u64,
    pub local_bytes: u64,
    pub last_seq: u64,
    /// What the store's effects have added to its usage for the remote blocks.
    reported_bytes: i64,
}

impl std::fmt::Debug for RemoteBlocks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RemoteBlocks").field("blocks", &self.blocks).finish_non_exhaustive()
    }
}

impl RemoteBlocks {
    pub(in crate::file) fn new(disk: Arc<RemoteDisk>) -> RemoteBlocks {
        RemoteBlocks {
            disk,
            record: None,
            folder: None,
            is_marked: false,
            blocks: BTreeMap::new(),
            released: Vec::new(),
            uploads: BTreeMap::new(),
            wanted: BTreeSet::new(),
            suspects: BTreeSet::new(),
            postponed: BTreeMap::new(),
            is_recalling: false,
            last_moved: 0,
            visiting: 0,
            first_local: 0,
            seen_last: 0,
            is_changed: true,
            survey_at: Instant::EARLIEST,
            due: Instant::EARLIEST,
            paused_until: Instant::EARLIEST,
            error: None,
            live_bytes: 0,
            object_bytes: 0,
            local_bytes: 0,
            last_seq: 0,
            reported_bytes: 0,
        }
    }

    /// Records that a block's file is about to change or to go, so an upload of it is outdated.
    pub(in crate::file) fn block_changes(&mut self, index: u32) {
        self.uploads.remove(&index);
        self.postponed.remove(&index);
        self.is_changed = true;
    }

    /// Like [`RemoteBlocks::block_changes`], for all blocks.
    pub(in crate::file) fn all_blocks_go(&mut self) {
        self.uploads.clear();
        self.postponed.clear();
        self.live_bytes = 0;
        self.is_changed = true;
    }

    /// Records that the messages of `block` have lost `bytes`.
    #[inline]
    pub(in crate::file) fn subtract(&mut self, block: &Block, bytes: u64) {
        if block.file().is_remote() {
            self.live_bytes = self.live_bytes.saturating_sub(bytes);
        }
    }

    /// Makes a block return to the disk, where the store can check and repair it.
    pub(in crate::file) fn suspect(&mut self, index: u32) {
        self.is_changed |= self.suspects.insert(index);
    }

    /// Whether a block still has the bytes of an erased message.
    pub(in crate::file) fn must_erase(&self, index: u32) -> bool {
        self.record.as_ref().is_some_and(|record| record.erase.contains(&index))
    }

    /// Returns the change in the store's usage that is not reported yet. Remote messages do not
    /// count against the limits for files until their recall begins, but their stubs and summaries
    /// do. `stored_bytes` are the bytes of all messages, or `None` if the store is closed.
    pub(in crate::file) fn usage_change(&mut self, stored_bytes: Option<u64>) -> Option<i64> {
        let of = |stored: u64| {
            self.local_bytes.cast_signed() - self.live_bytes.min(stored).cast_signed()
        };
        let bytes = stored_bytes.filter(|_| !self.is_recalling).map_or(0, of);
        let change = bytes - std::mem::replace(&mut self.reported_bytes, bytes);
        (change != 0).then_some(change)
    }
}
