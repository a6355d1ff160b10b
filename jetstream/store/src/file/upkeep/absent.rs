//! Removing the messages that a snapshot of the stream lacks.
//!
//! A snapshot does not say why a message is gone. It may have been erased, so every block that
//! loses a message is rewritten. After a crash, the replica installs the snapshot again, but cannot
//! tell which blocks have lost messages. A [marker](super::erasure) therefore exists from before the
//! first removal until the last rewrite, and makes it rewrite all blocks with dead bytes.

use crate::deletes::DeleteBlock;
use crate::error::StoreResult;
use crate::file::FileStore;
use crate::file::block::Block;

impl FileStore {
    /// See [`Store::erase_absent`](crate::Store::erase_absent).
    pub(in crate::file) fn erase_absent_messages(
        &mut self,
        first: u64,
        deleted: &[DeleteBlock],
    ) -> StoreResult<()> {
        self.removable()?;
        // A bucket refuses erasures, and most of its blocks can lose a message.
        let is_bucket = self.config.deny_delete && self.config.max_msgs_per_subject > 0;
        let resumes = self.resume_erasure()?;
        let before = Vec::from_iter(self.blocks.iter().map(|it| (it.index(), it.messages())));
        let messages = self.totals.messages;

        let mut needs_marker = !is_bucket && !resumes;
        let mut announce = |store: &mut FileStore| {
            let is_due = store.totals.messages > 0 && std::mem::take(&mut needs_marker);
            if is_due { store.write_erasing_marker(None) } else { Ok(()) }
        };
        if self.totals.first.seq.max(1) < first {
            announce(self)?;
            self.compact_to(first)?;
        }
        self.remove_deleted(deleted, &mut announce)?;
        let needs_rewrites = resumes || (!is_bucket && self.totals.messages < messages);
        if !needs_rewrites || self.failed.is_some() {
            return Ok(());
        }

        let has_changed = |block: &Block, messages: u64| {
            block.messages() < messages || (resumes && block.file().raw_len() > block.bytes())
        };
        match self.rewrite_changed(&before, has_changed) {
            // On a full disk, the blocks stay marked for the maintenance.
            Err(error) if error.is_passing() && self.failed.is_none() => Ok(()),
            Err(error) => Err(error),
            Ok(()) => self.remove_erasing_marker(),
        }
    }

    /// Rewrites the blocks that have changed. `before` has the index and the former number of
    /// messages of each block.
    fn rewrite_changed(
        &mut self,
        before: &[(u32, u64)],
        has_changed: impl Fn(&Block, u64) -> bool,
    ) -> StoreResult<()> {
        for &(index, messages) in before {
            if let Some(position) = self.blocks.position_of_block(index)
                && has_changed(&self.blocks[position], messages)
                && !self.plan_remote_erasure(position)?
                && !self.keys.is_encrypted()
            {
                self.maintenance.erase.insert(index);
                self.index.mark_stale();
            }
        }
        self.finish_rewrites()
    }
}
