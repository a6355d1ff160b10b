//! The order in which a store's files are synced and unlinked.
//!
//! [`SyncOrder`] tracks the data that is not durable yet and the files that are no longer needed.
//! Only `SyncOrder` builds the [`DiskJob`] that syncs this data and unlinks these files. The `sync`
//! module decides when a sync starts.
//!
//! Invariants:
//! * At most one sync is in progress. Blocks that are dropped meanwhile wait for the next sync.
//! * A sync unlinks files only after it has synced the blocks that remain. It unlinks the index
//!   file first, then the blocks in the order in which they were dropped.
//! * To free disk space, a dropped block may be unlinked before the next sync, but never if the
//!   block holds displaced messages.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;

use super::index_state::IndexState;
use super::lost::LostMessages;
use super::store_files::StoreFiles;
use crate::file::block::Block;
use crate::file::contents::block_list::BlockList;
use crate::file::contents::totals::Totals;
use crate::file::format::files::Paths;
use crate::file::format::record::DEPENDENT_TIME;
use jetstream_disk::{DiskJob, SharedDisk};

/// The entries of the message directory that are not durable.
#[derive(Debug, Default, PartialEq, Eq)]
enum Names {
    #[default]
    Synced,
    /// Only the entries of the new blocks with these indexes are not durable.
    Added(RangeInclusive<u32>),
    Changed,
}

/// What a sync in progress does after it has made the appended records durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SyncKind {
    /// The message directory stays in place.
    Ordinary {
        /// The sync ends by unlinking the index file and the dropped blocks.
        unlinks: bool,
        /// A purge has emptied blocks without writing tombstones before this sync started.
        follows_purge: bool,
    },
    /// A purge replaces the message directory. The directory is not in place until the sync is
    /// done.
    DirectorySwap,
}

/// The files of dropped blocks, which wait to be unlinked. The flags are independent of each other:
/// each flag describes the content of some dropped block.
#[derive(Default)]
struct DroppedFiles {
    /// The files to unlink once everything appended is durable, in the order of their removal.
    paths: Vec<PathBuf>,
    /// A file in `paths` has unsynced bytes, so the directory must be synced after the unlink.
    has_unsynced: bool,
    /// A dropped block holds displaced messages without tombstones. The flag stays set while the
    /// sync that unlinks the block is in progress.
    has_displaced: bool,
    /// A purge has emptied a block without writing tombstones since the last ordinary sync started.
    has_purged: bool,
}

impl DroppedFiles {
    /// Returns the files, which the caller unlinks or forgets.
    fn take_paths(&mut self) -> Vec<PathBuf> {
        self.has_unsynced = false;
        std::mem::take(&mut self.paths)
    }
}

/// A sync in progress.
struct InFlightSync {
    job: Arc<DiskJob>,
    /// The last sequence that the sync makes durable.
    last: u64,
    /// The sync covers no block with a lower number.
    first_block: u32,
    kind: SyncKind,
    /// How many of the oldest index files can no longer reappear after a crash once this sync is
    /// done.
    indexes_gone: usize,
    /// Whether the sync renames staged meta files into place.
    changes_meta: bool,
}

/// The first part of a sync, from [`SyncOrder::take_unsynced`]: all steps that precede the unlinks.
#[must_use]
pub(in crate::file) struct Syncs {
    job: DiskJob,
    covers_directory: bool,
    first_block: u32,
}

impl Syncs {
    /// The job, for further steps that must precede the unlinks.
    pub(in crate::file) fn job_mut(&mut self) -> &mut DiskJob {
        &mut self.job
    }
}

/// The work of the next sync, and the sync in progress. The module documentation gives the rules.
///
/// The work of the next sync accumulates in every phase. The phase is the [`SyncKind`] of the sync
/// in progress, if there is such a sync:
///
/// ```text
///              start                start_purge
///   no sync ----------> Ordinary -----------------> DirectorySwap
///    ^   |                 |                          ^       |
///    |   +-----------------|------ start_purge -------+       |
///    +---------------------+----- finish or give_up ----------+
/// ```
#[derive(Default)]
pub(in crate::file) struct SyncOrder {
    /// The steps that the next sync runs first.
    first: DiskJob,
    /// `first` includes renaming staged meta files.
    meta_staged: bool,
    /// The next sync covers records of a catch-up.
    has_refill: bool,
    /// The blocks, other than the last block, whose files have unsynced bytes.
    unsynced: Vec<u32>,
    names: Names,
    dropped: DroppedFiles,
    /// The last message that is followed by dependent tombstones.
    last_displacing: u64,
    under_way: Option<InFlightSync>,
    durable: u64,
}

impl SyncOrder {
    /// The last sequence that a completed sync has covered.
    pub(in crate::file) fn durable(&self) -> u64 {
        self.durable
    }

    /// Whether all records of a block are durable.
    pub(in crate::file) fn is_durable(&self, block: &Block) -> bool {
        block.file().pending() == 0
            && !block.file().is_unsynced()
            && self.under_way.as_ref().is_none_or(|sync| block.index() < sync.first_block)
    }

    /// Returns whether a sync is in progress, or the next sync has more to do than syncing the last
    /// block.
    pub(in crate::file) fn has_work(&self) -> bool {
        self.has_unsynced_names()
            || !self.first.is_empty()
            || self.under_way.is_some()
            || self.has_dropped()
            || !self.unsynced.is_empty()
    }

    /// The steps with which the next sync begins.
    pub(in crate::file) fn first_steps(&mut self) -> &mut DiskJob {
        &mut self.first
    }

    /// Makes the next sync rename the staged meta `files` in `dir` into place.
    pub(in crate::file) fn stage_meta(
        &mut self,
        disk: SharedDisk,
        dir: PathBuf,
        files: Vec<PathBuf>,
    ) {
        self.first.name_together(disk, dir, files);
        self.meta_staged = true;
    }

    /// Whether the next or the current sync renames new meta files into place.
    pub(in crate::file) fn has_staged_meta(&self) -> bool {
        self.meta_staged || self.under_way.as_ref().is_some_and(|sync| sync.changes_meta)
    }

    /// Marks the next sync as a [refill](DiskJob::mark_refill).
    pub(in crate::file) fn mark_refill(&mut self) {
        self.has_refill = true;
    }

    /// Records that a block is no longer the last one. Its file closes once it is durable.
    pub(in crate::file) fn close_block(&mut self, block: &mut Block) {
        if block.file().is_unsynced() {
            self.unsynced.push(block.index());
        } else {
            block.file_mut().close();
        }
    }

    /// Records that the files of a new block were created.
    pub(in crate::file) fn add_block(&mut self, index: u32) {
        self.names = match &self.names {
            Names::Synced => Names::Added(index..=index),
            Names::Added(added) if added.end().checked_add(1) == Some(index) => {
                Names::Added(*added.start()..=index)
            }
            _ => Names::Changed,
        };
    }

    /// Records that a file in the message directory was created, replaced or removed.
    pub(in crate::file) fn names_changed(&mut self) {
        self.names = Names::Changed;
    }

    /// Records that the message directory needs no sync.
    pub(in crate::file) fn names_synced(&mut self) {
        self.names = Names::Synced;
    }

    /// Whether the message directory needs a sync.
    pub(in crate::file) fn has_unsynced_names(&self) -> bool {
        self.names != Names::Synced
    }

    /// Makes the next sync unlink the files of an empty block.
    pub(in crate::file) fn drop_block(&mut self, block: Block, paths: &Paths) {
        assert!(block.is_empty(), "block {} has messages", block.index());
        self.dropped.has_displaced |= !block.displaced().is_empty();
        self.dropped.has_unsynced |= block.file().is_unsynced();
        self.drop_files_of(block.index(), paths);
        if block.file().is_remote() {
            self.dropped.paths.push(paths.dropped(block.index()));
        }
    }

    /// Makes the next sync unlink the files of a block that the store does not list.
    pub(super) fn drop_files_of(&mut self, index: u32, paths: &Paths) {
        self.dropped.paths.extend(paths.files_of(index));
    }

    /// Whether the next sync unlinks blocks.
    pub(in crate::file) fn has_dropped(&self) -> bool {
        !self.dropped.paths.is_empty()
    }

    /// Whether a crash could bring back a dropped block with displaced messages.
    pub(in crate::file) fn has_dropped_displaced(&self) -> bool {
        self.dropped.has_displaced
    }

    /// Records that a purge has emptied a block without writing tombstones.
    pub(in crate::file) fn record_purged_block(&mut self) {
        self.dropped.has_purged = true;
    }

    /// Whether a crash of the process would undo a purge, until the current or the next sync ends.
    pub(in crate::file) fn has_unfinished_purge(&self) -> bool {
        (self.dropped.has_purged && self.has_dropped())
            || self.under_way.as_ref().is_some_and(|sync| {
                matches!(
                    sync.kind,
                    SyncKind::DirectorySwap | SyncKind::Ordinary { follows_purge: true, .. }
                )
            })
    }

    /// Records that message `seq` has displaced others, which have dependent tombstones.
    pub(super) fn record_displacement(&mut self, seq: u64) {
        self.last_displacing = seq;
    }

    /// Whether a message that is followed by dependent tombstones is not durable yet.
    pub(in crate::file) fn has_unsynced_displacement(&self) -> bool {
        self.last_displacing > self.durable
    }

    /// Returns whether there are dropped blocks that may be unlinked before their sync.
    pub(in crate::file) fn can_unlink_early(&self) -> bool {
        self.has_dropped() && !self.dropped.has_displaced && !self.has_unsynced_displacement()
    }

    /// Returns the dropped files for the caller to unlink at once, to make room.
    pub(in crate::file) fn take_early(&mut self) -> Vec<PathBuf> {
        assert!(self.can_unlink_early(), "the displacing messages must be durable first");
        assert!(self.under_way.is_none(), "blocks that were dropped earlier go first");
        self.dropped.take_paths()
    }

    /// Returns the dropped files of a RAFT log, whose snapshot has durably replaced them.
    pub(in crate::file) fn take_compacted(&mut self) -> Vec<PathBuf> {
        assert!(self.under_way.is_none(), "blocks that were dropped earlier go first");
        self.dropped.take_paths()
    }

    /// Records that dropped files were unlinked.
    pub(in crate::file) fn record_unlinked(&mut self) {
        self.names_changed();
        self.dropped.has_displaced &= self.has_dropped();
    }

    /// Forgets the dropped files, which a purge removes by itself.
    pub(in crate::file) fn forget_dropped(&mut self) {
        self.dropped.take_paths();
    }

    /// Forgets all blocks, which a purge or a reset removes by itself.
    pub(in crate::file) fn forget_all_blocks(&mut self) {
        self.unsynced.clear();
        self.dropped.take_paths();
        self.dropped.has_displaced = false;
        self.last_displacing = 0;
    }

    /// Lists everything that is not durable, and clears its unsynced marks. The caller must have
    /// flushed the last block, and passes the result to [`SyncOrder::start`].
    pub(in crate::file) fn take_unsynced(
        &mut self,
        blocks: &mut VecDeque<Block>,
        is_encrypted: bool,
        disk: &SharedDisk,
        paths: &Paths,
    ) -> Syncs {
        assert!(
            blocks.back().is_none_or(|last| last.file().pending() == 0),
            "records are not written"
        );
        let mut job = std::mem::take(&mut self.first);

        let mut first_block = u32::MAX;
        let mut sync = |block: &mut Block| {
            first_block = first_block.min(block.index());
            let written = block.file_mut().take_unsynced();
            job.sync_written(
                disk.clone(),
                paths.block(block.index()),
                block.file().handle().cloned(),
                written,
            );
        };
        for index in std::mem::take(&mut self.unsynced) {
            if let Ok(position) = blocks.binary_search_by_key(&index, |block| block.index()) {
                sync(&mut blocks[position]);
                blocks[position].file_mut().close();
            }
        }
        if let Some(last) = blocks.back_mut().filter(|last| last.file().is_unsynced()) {
            sync(last);
        }
        debug_assert!(
            !self.has_dropped() || !blocks.iter().any(|block| block.file().is_unsynced()),
            "an unlink would overtake the sync of a block"
        );
        // `has_refill` may be set before the records of the catch-up are appended, so the flag
        // stays set until a sync covers some records.
        if first_block != u32::MAX && std::mem::take(&mut self.has_refill) {
            job.mark_refill();
        }

        let covers_directory = self.names == Names::Changed;
        match std::mem::take(&mut self.names) {
            Names::Synced => {}
            Names::Added(indexes) => {
                let key = |index| is_encrypted.then(|| paths.block_key(index));
                let files = indexes.flat_map(|index| [key(index), Some(paths.block(index))]);
                job.sync_added(disk.clone(), paths.msgs.clone(), files.flatten().collect());
            }
            Names::Changed => job.sync_dir(disk.clone(), paths.msgs.clone()),
        }
        Syncs { job, covers_directory, first_block }
    }

    /// Starts the sync that makes the sequences up to `last` durable and then unlinks the dropped
    /// files. Returns `None` if it has nothing to do.
    pub(in crate::file) fn start(
        &mut self,
        Syncs { mut job, covers_directory, first_block }: Syncs,
        last: u64,
        index: &IndexState,
        disk: &SharedDisk,
        paths: &Paths,
    ) -> Option<Arc<DiskJob>> {
        assert!(self.under_way.is_none(), "a sync is in progress");
        let unlinks = self.has_dropped();
        if job.is_empty() && !unlinks {
            self.durable = last;
            return None;
        }

        if unlinks && index.is_on_disk() {
            // A block that the index lists but that is missing would look like data loss.
            job.remove_file(disk.clone(), paths.index_db());
        }
        let had_unsynced = self.dropped.has_unsynced;
        for path in self.dropped.take_paths() {
            job.remove_file(disk.clone(), path);
        }
        if had_unsynced {
            // An unlinked file had unsynced bytes. If a crash brought the file back, the file would
            // look corrupt, so the unlink must be durable.
            job.sync_dir(disk.clone(), paths.msgs.clone());
        }

        let job = Arc::new(job);
        self.under_way = Some(InFlightSync {
            job: job.clone(),
            last,
            first_block,
            kind: SyncKind::Ordinary {
                unlinks,
                follows_purge: std::mem::take(&mut self.dropped.has_purged),
            },
            indexes_gone: if covers_directory { index.replaced() } else { 0 },
            changes_meta: std::mem::take(&mut self.meta_staged),
        });
        Some(job)
    }

    /// Starts a purge, in which `swap` replaces the message directory with a new directory. The
    /// sync in progress and the first steps of the next sync run before `swap`.
    pub(in crate::file) fn start_purge(&mut self, swap: DiskJob, last: u64) {
        let changes_meta = self.has_staged_meta();
        let mut job = DiskJob::default();
        if let Some(under_way) = self.under_way.take() {
            job.after(under_way.job);
        }
        job.after(Arc::new(std::mem::take(&mut self.first)));
        job.after(Arc::new(swap));

        self.meta_staged = false;
        self.forget_all_blocks();
        self.names_synced();
        self.under_way = Some(InFlightSync {
            job: Arc::new(job),
            last,
            first_block: 0,
            kind: SyncKind::DirectorySwap,
            indexes_gone: 0,
            changes_meta,
        });
    }

    /// The job of the sync in progress.
    pub(in crate::file) fn job(&self) -> Option<&Arc<DiskJob>> {
        self.under_way.as_ref().map(|sync| &sync.job)
    }

    /// Whether the sync in progress includes a purge.
    pub(in crate::file) fn is_purging(&self) -> bool {
        self.under_way.as_ref().is_some_and(|sync| sync.kind == SyncKind::DirectorySwap)
    }

    /// Records that the job of the sync in progress has succeeded.
    pub(in crate::file) fn finish(&mut self, index: &mut IndexState) {
        let sync = self.under_way.take().expect("the caller has run its job");
        // Syncs end in order, so the sequence decreases only after a truncation.
        self.durable = sync.last;
        index.forget(sync.indexes_gone);
        if let SyncKind::Ordinary { unlinks: true, .. } = sync.kind {
            index.removed();
            self.record_unlinked();
        }
    }

    /// Forgets the sync in progress, which has made nothing durable. Returns whether that sync
    /// would have renamed meta files into place.
    pub(in crate::file) fn give_up(&mut self) -> bool {
        self.under_way.take().is_some_and(|sync| sync.changes_meta)
    }

    /// Prepares for tombstones of the messages that the stream's last message replaces, without
    /// syncing the last message first. If a power loss loses the last message, the tombstones must
    /// be ignored. Returns [`DEPENDENT_TIME`], the timestamp that marks such tombstones. Returns
    /// `None` on a replica, whose RAFT log restores the last message.
    pub(in crate::file) fn depend_on_last_message(
        &mut self,
        lost: &LostMessages,
        totals: &Totals,
    ) -> Option<i64> {
        if lost.expects_repair() {
            return None;
        }
        self.record_displacement(totals.last.seq);
        Some(DEPENDENT_TIME)
    }

    /// Records that the file of a block that was started on a full disk is about to be created.
    pub(in crate::file) fn record_new_file(&mut self, files: &StoreFiles, blocks: &BlockList) {
        // If the check fails, the directory is synced again to be safe.
        let is_new = |block: &Block| {
            block.file().written() == 0
                && files.has_file(&files.paths().block(block.index())) != Ok(true)
        };
        if blocks.back().is_some_and(is_new) {
            self.names_changed();
        }
    }
}
