//! Making appended data durable, and then unlinking the files that are no longer needed.
//!
//! A sync has three phases, so that another thread can run the only blocking one while the store
//! keeps working. [`FileStore::start_sync`] flushes everything to the operating system and lists
//! what to sync. The [`DiskJob`] syncs it, and then unlinks the blocks dropped before the start.
//! [`FileStore::end_sync`] records the result. [`FileStore::sync_now`] does all three in one call.
//!
//! Invariants: at most one sync is in progress. The data it covers is no longer marked as unsynced,
//! although it is not durable yet, so any code that relies on durability, or replaces or removes
//! files, first calls [`FileStore::settle_sync`]. Files of blocks dropped during a sync wait for
//! the next one.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::FileStore;
use super::files::disk_error;
use crate::disk::{DiskJob, remove_file_if_exists};
use crate::store::error::StoreResult;

/// The entries of the message directory that are not durable.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum Names {
    #[default]
    Synced,
    /// Only those of new blocks, with these indexes.
    Added(RangeInclusive<u32>),
    Changed,
}

impl Names {
    pub(super) fn add_block(&mut self, index: u32) {
        *self = match self {
            Names::Synced => Names::Added(index..=index),
            Names::Added(added) if added.end().checked_add(1) == Some(index) => {
                Names::Added(*added.start()..=index)
            }
            _ => Names::Changed,
        };
    }
}

/// A sync in progress.
#[derive(Debug)]
pub(super) struct InFlightSync {
    pub job: Arc<DiskJob>,
    /// The last sequence it makes durable.
    last: u64,
    /// Whether it ends by unlinking the index file and dropped blocks.
    unlinks: bool,
    /// How many of the oldest index files can no longer reappear after a crash once this sync is
    /// done.
    indexes_gone: usize,
    /// Whether it renames staged meta files into place.
    pub changes_meta: bool,
    /// Whether it includes a purge. If so, the message directory is not in place until it is done.
    purges: bool,
}

impl FileStore {
    /// Makes everything appended so far durable, then unlinks what is not needed any more.
    pub(super) fn sync_now(&mut self) -> StoreResult<u64> {
        self.settle_sync()?;
        if self.start_sync()?.is_some() {
            self.settle_sync()?;
        }
        // A dropped block leaves no tombstones, so its unlinking must be durable too.
        self.sync_names()?;
        Ok(self.durable)
    }

    /// Starts making everything appended so far durable. Returns `None` if it already is. Otherwise
    /// the caller must run the job, on any thread, and then call [`FileStore::end_sync`]. If a sync
    /// is in progress, returns its job.
    pub(super) fn start_sync(&mut self) -> StoreResult<Option<Arc<DiskJob>>> {
        self.mark_removed()?;
        self.writable()?;
        if let Some(under_way) = &self.under_way {
            return Ok(Some(under_way.job.clone()));
        }
        if !self.doomed.is_empty() {
            self.send_last()?;
        }
        self.flush_last()?;
        let mut job = std::mem::take(&mut self.first);
        for index in std::mem::take(&mut self.unsynced) {
            if let Some(position) = self.position_of_block(index) {
                self.add_block(&mut job, position);
                self.blocks[position].file = None;
            }
        }
        if let Some(last) = self.blocks.len().checked_sub(1)
            && self.blocks[last].is_unsynced()
        {
            self.add_block(&mut job, last);
        }
        for (file, path) in std::mem::take(&mut self.doomed_unsynced) {
            // A crash may bring the file back, and a torn file would look like data loss.
            match file {
                Some(file) => job.sync_file(file, path),
                None => job.sync_named(self.disk.clone(), path),
            }
        }
        let mut indexes_gone = 0;
        match std::mem::take(&mut self.names) {
            Names::Synced => {}
            Names::Added(indexes) => {
                let key = |index| self.encryption.as_ref().map(|_| self.paths.block_key(index));
                let files = indexes.flat_map(|index| [key(index), Some(self.paths.block(index))]);
                job.sync_added(
                    self.disk.clone(),
                    self.paths.msgs.clone(),
                    files.flatten().collect(),
                );
            }
            Names::Changed => {
                job.sync_dir(self.disk.clone(), self.paths.msgs.clone());
                indexes_gone = self.index.replaced();
            }
        }
        self.save_sources(&mut job);
        let last = self.totals.last.seq;
        if job.is_empty() && self.doomed.is_empty() {
            self.durable = last;
            return Ok(None);
        }
        let unlinks = !self.doomed.is_empty();
        if unlinks && self.index.is_on_disk() {
            // A block that the index lists but that is missing would look like data loss.
            job.remove_file(self.disk.clone(), self.paths.index_db());
        }
        for path in std::mem::take(&mut self.doomed) {
            job.remove_file(self.disk.clone(), path);
        }
        let job = Arc::new(job);
        self.under_way = Some(InFlightSync {
            job: job.clone(),
            last,
            unlinks,
            indexes_gone,
            changes_meta: std::mem::take(&mut self.meta_staged),
            purges: false,
        });
        Ok(Some(job))
    }

    /// Starts a purge: `swap` replaces the message directory with a new one. Pending and running
    /// sync work runs first.
    pub(super) fn start_purge(&mut self, swap: DiskJob, last: u64) {
        let (mut job, mut changes_meta) = (DiskJob::default(), false);
        if let Some(under_way) = self.under_way.take() {
            changes_meta = under_way.changes_meta;
            job.after(under_way.job);
        }
        job.after(Arc::new(std::mem::take(&mut self.first)));
        job.after(Arc::new(swap));
        self.under_way = Some(InFlightSync {
            job: Arc::new(job),
            last,
            unlinks: false,
            indexes_gone: 0,
            changes_meta: std::mem::take(&mut self.meta_staged) || changes_meta,
            purges: true,
        });
    }

    /// Completes a purge in progress. Call this before accessing a message file by path.
    pub(super) fn settle_purge(&mut self) -> StoreResult<()> {
        if self.under_way.as_ref().is_some_and(|under_way| under_way.purges) {
            self.settle_sync()?;
        }
        Ok(())
    }

    fn add_block(&mut self, job: &mut DiskJob, position: usize) {
        let block = &mut self.blocks[position];
        let path = self.paths.block(block.index);
        let written = block.unsynced_from.take().unwrap_or(0)..block.written;
        job.sync_written(self.disk.clone(), path, block.file.clone(), written);
    }

    /// Records the result of a sync whose job has run, and returns the last durable sequence. Does
    /// nothing if no sync is in progress, or if an unfinished purge has absorbed the sync.
    pub(super) fn end_sync(&mut self) -> StoreResult<u64> {
        let is_other = |under_way: &InFlightSync| under_way.purges && !under_way.job.is_done();
        if !self.under_way.as_ref().is_some_and(is_other) {
            self.settle_sync()?;
        }
        Ok(self.durable)
    }

    /// Completes the sync in progress, if any: runs its job, or waits for the thread that is
    /// running it.
    pub(super) fn settle_sync(&mut self) -> StoreResult<()> {
        let Some(under_way) = self.under_way.take() else { return Ok(()) };
        if let Err(failure) = under_way.job.run() {
            let error = disk_error("sync", &failure.path, &failure.error());
            if !failure.can_be_repeated {
                return Err(self.fail(error));
            }
            self.under_way = Some(under_way);
            return Err(self.fail_for_now(error));
        }
        let InFlightSync { last, unlinks, indexes_gone, purges, .. } = under_way;
        self.durable = self.durable.max(last);
        self.index.forget(indexes_gone);
        if purges {
            self.maintenance.trash = true;
            // The journal knows an open file by the name under which it was opened. Through the
            // temporary one, it would miss a truncation or an erasure, and replay would undo that.
            self.blocks.iter_mut().for_each(|block| block.file = None);
        }
        // Files kept open for the sync are closed once they are idle.
        self.maintenance.record_cache_use(self.now, self.cache_expire);
        if unlinks {
            self.index.removed();
            self.record_unlinked();
        }
        Ok(())
    }

    /// Whether [`FileStore::start_sync`] has anything to make durable.
    pub(super) fn has_unsynced(&self) -> bool {
        self.names != Names::Synced
            || self.sources_unsaved
            || !self.first.is_empty()
            || self.under_way.is_some()
            || !self.doomed.is_empty()
            || !self.unsynced.is_empty()
            || self.blocks.back().is_some_and(|block| block.is_unsynced() || block.pending() > 0)
    }

    /// Syncs the message directory if its entries changed.
    pub(super) fn sync_names(&mut self) -> StoreResult<()> {
        if self.names != Names::Synced {
            if let Err(error) = self.disk.sync_dir(&self.paths.msgs) {
                let error = disk_error("sync", &self.paths.msgs, &error);
                return Err(self.fail_for_now(error));
            }
            self.names = Names::Synced;
            self.index.forget(self.index.replaced());
        }
        Ok(())
    }

    /// Unlinks the files of dropped blocks at once, to make room on a full disk. Removes the index
    /// file first, as a sync does.
    pub(super) fn unlink(&mut self, doomed: Vec<PathBuf>) -> StoreResult<()> {
        if doomed.is_empty() {
            return Ok(());
        }
        self.drop_index_file()?;
        for path in doomed {
            self.remove_file(&path)?;
        }
        self.record_unlinked();
        Ok(())
    }

    /// Removes a file if it is there. An error fails the store.
    pub(super) fn remove_file(&mut self, path: &Path) -> StoreResult<()> {
        let removed = remove_file_if_exists(self.disk.as_ref(), path);
        removed.map(drop).map_err(|error| self.fail(disk_error("remove", path, &error)))
    }

    fn record_unlinked(&mut self) {
        self.names = Names::Changed;
        if self.doomed.is_empty() {
            self.maintenance.doomed_displaced = false;
        }
    }
}
