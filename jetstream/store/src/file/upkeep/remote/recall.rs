//! Bringing a block back to the disk, and erasing messages in remote blocks.
//!
//! A remote block never changes. Whatever must change or check a block first *recalls* it: renames
//! its bytes over the stub.

use crate::error::{StoreError, StoreResult};
use crate::file::FileStore;
use crate::file::format::files::disk_error;
use crate::file::read::remote::BLOCKS_AHEAD;
use jetstream_api::remote;
use jetstream_disk::Durability;

/// A recall leaves this much disk space to the publishers.
pub const ROOM_AFTER_RECALL: u64 = 64 << 20;
/// The most recalled blocks that wait to leave again. A purge can make every block worth a rewrite,
/// and downloads are faster than uploads.
const MAX_VISITING: usize = 16;

impl FileStore {
    /// Removes a message from a block that is or will be remote, and records that the block must be
    /// rewritten. A replica cannot wait for the bucket here, because it is applying its log.
    /// Returns `None` if the erasure needs nothing of that.
    pub(in crate::file) fn erase_later(&mut self, seq: u64) -> StoreResult<Option<bool>> {
        let Some(position) = self.blocks.position_of(seq) else { return Ok(None) };
        if !self.plan_remote_erasure(position)? {
            return Ok(None);
        }
        self.sources.save_with_next_sync();
        let is_removed = self.remove_message(seq)?;
        if self.failed.is_none() {
            self.sync_now()?;
            self.maintenance.scrub_journal(&self.files, &self.totals, seq)?;
        }
        Ok(Some(is_removed))
    }

    /// Records that a block must be rewritten, if it is or will be remote. Returns whether it is.
    pub(in crate::file) fn plan_remote_erasure(&mut self, position: usize) -> StoreResult<bool> {
        // An encrypted block is not overwritten, and would take the record into the bucket.
        let keeps_record = self.keys.is_encrypted() && remote::age(&self.config).is_some();
        let is_due = self.is_remote(position) || (keeps_record && self.remote_access.is_some());
        if !is_due || self.maintenance.remote.is_none() {
            return Ok(false);
        }

        let index = self.blocks[position].index();
        self.prepare_folder()?;
        self.change_record(|record| record.erase.insert(index))?;
        self.remote_state().block_changes(index);
        Ok(true)
    }

    /// Recalls the first wanted block that is in the cache, and requests the next few.
    pub(super) fn recall_next(&mut self) -> StoreResult<()> {
        let stays = remote::age(&self.config).is_some();
        let remote = self.remote_state();
        if stays && remote.visiting >= MAX_VISITING {
            return Ok(());
        }
        // A damaged or erased block does not wait for the recall of a whole stream.
        let erase = remote.record.iter().flat_map(|record| &record.erase);
        let urgent = remote.suspects.iter().chain(erase).filter(|it| remote.wanted.contains(it));
        let next = Vec::from_iter(urgent.chain(&remote.wanted).copied().take(BLOCKS_AHEAD));

        let mut outcome = Ok(());
        for index in next {
            match self.recall_block(index) {
                Ok(()) => {
                    self.remote_state().error = None;
                    break;
                }
                Err(StoreError::Remote(error)) if error.is_downloading() => {}
                Err(error) => outcome = outcome.and(Err(error)),
            }
        }
        outcome
    }

    /// Replaces a stub with the bytes of its block, or requests their download.
    fn recall_block(&mut self, index: u32) -> StoreResult<()> {
        let path = self.files.paths().block(index);
        let disk = self.remote_state().disk.clone();
        let mut is_damaged = true;
        if let Some(stub) = disk.stub(&path).map_err(|error| disk_error("read", &path, &error))? {
            if !self.files.has_free_bytes(stub.block_bytes() + ROOM_AFTER_RECALL) {
                return Err(StoreError::NoSpace("the disk has no room to recall a block".into()));
            }
            let name = stub.name();
            let recalled = disk.recall(stub).map_err(StoreError::Remote)?;
            let written = self.files.disk().write_atomic(&path, &recalled.bytes, Durability::Lazy);
            written.map_err(|error| disk_error("write", &path, &error))?;
            self.syncs.names_changed();
            disk.pass(name);
            is_damaged = recalled.is_damaged;
            if is_damaged {
                self.effects
                    .warn(format!("The object {name} of block {index}.blk is missing or altered"));
            }
        }

        let remote = self.remote_state();
        let was_suspect = remote.suspects.remove(&index);
        remote.wanted.remove(&index);
        remote.is_changed = true;
        let Some(position) = self.blocks.position_of_block(index) else { return Ok(()) };
        self.blocks[position].file_mut().learn_remote(false);
        self.survey_remote();

        if is_damaged || was_suspect {
            self.cache.forget_windows_of(index);
            self.maintenance.suspects.report(index);
            self.scrub_suspect();
            self.maintenance.summaries.plan_again(index);
        }
        self.reclaimer.look_for_garbage(&self.blocks, &self.block_size, self.now.steady);
        Ok(())
    }

    /// Rewrites the closed local blocks that have erased messages.
    pub(super) fn finish_erasures(&mut self) -> StoreResult<()> {
        let record = self.remote_state().record.as_ref();
        for index in record.map(|record| record.erase.clone()).unwrap_or_default() {
            match self.blocks.position_of_block(index) {
                Some(position) if self.is_remote(position) || position + 1 == self.blocks.len() => {
                    continue;
                }
                Some(position) => self.rewrite_live(position)?,
                // The removal of the block's file must be durable.
                None => self.sync_directories()?,
            }
            self.change_record(|record| record.erase.remove(&index))?;
        }
        Ok(())
    }
}
