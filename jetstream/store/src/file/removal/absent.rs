//! Removing the messages that a snapshot of the stream lacks.
//!
//! A snapshot does not say why a message is gone. It may have been erased, so every block that
//! loses a message is rewritten.

use crate::deletes::DeleteBlock;
use crate::error::StoreResult;
use crate::file::FileStore;

impl FileStore {
    /// See [`Store::erase_absent`](crate::Store::erase_absent).
    pub(in crate::file) fn erase_absent_messages(
        &mut self,
        first: u64,
        deleted: &[DeleteBlock],
    ) -> StoreResult<()> {
        let before = Vec::from_iter(self.blocks.iter().map(|it| (it.index(), it.messages())));
        let messages = self.totals.messages;
        if self.totals.first.seq.max(1) < first {
            self.compact_to(first)?;
        }
        self.remove_deleted(deleted)?;

        // A bucket refuses erasures, and most of its blocks can lose a message.
        let is_bucket = self.config.deny_delete && self.config.max_msgs_per_subject > 0;
        if is_bucket || self.totals.messages == messages || self.failed.is_some() {
            return Ok(());
        }
        match self.rewrite_changed(&before) {
            // On a full disk, the blocks stay marked for the maintenance.
            Err(error) if error.is_passing() && self.failed.is_none() => Ok(()),
            rewritten => rewritten,
        }
    }

    /// Rewrites the blocks that have fewer messages than `before`, which lists them by index.
    fn rewrite_changed(&mut self, before: &[(u32, u64)]) -> StoreResult<()> {
        for &(index, messages) in before {
            if let Some(position) = self.blocks.position_of_block(index)
                && self.blocks[position].messages() < messages
                && !self.plan_remote_erasure(position)?
                && !self.keys.is_encrypted()
            {
                self.maintenance.erase.insert(index);
                self.index.mark_stale();
            }
        }
        self.sync_now()?;
        self.rewrite_marked_blocks()?;
        self.maintenance.scrub_journal(&self.files, &self.totals, self.totals.last.seq)
    }
}
