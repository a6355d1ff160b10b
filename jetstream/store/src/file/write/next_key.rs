//! Writing the key of the next block before a publish needs the key.

use crate::error::StoreResult;
use crate::file::FileStore;
use crate::file::block::Block;
use crate::file::pending::maintenance_plan::NextKey;

impl FileStore {
    /// Writes the key of the next block, if a record of that length would start the block.
    pub(in crate::file) fn prepare_key(&mut self, bytes: u64) -> StoreResult<()> {
        if let Some(index) = self.maintenance.missing_key(&self.keys, &self.blocks)
            && self.failed.is_none()
            && !self.last_block_takes(bytes)
        {
            self.meter.spend_slowly(0)?;
            self.write_key_ahead(index)?;
        }
        Ok(())
    }

    /// Returns the number of the block whose key should be written in advance. That is the next
    /// block, once the last block is a quarter full and growing.
    pub(in crate::file) fn wanted_key(&self) -> Option<u32> {
        let is_due =
            |last: &Block| !last.is_empty() && last.file().raw_len() >= self.block_size.get() / 4;
        let index = self.maintenance.missing_key(&self.keys, &self.blocks)?;
        (self.index.is_stale() && self.blocks.back().is_some_and(is_due)).then_some(index)
    }

    pub(in crate::file) fn write_key_ahead(&mut self, index: u32) -> StoreResult<()> {
        self.settle_purge()?;
        // After an error, creating the block retries the write and reports the error.
        let key = self
            .keys
            .create_key_in(
                &self.files,
                &mut self.syncs,
                &self.config.name,
                &self.files.paths().msgs.clone(),
                index,
            )
            .unwrap_or_default();
        self.maintenance.next_key = Some(NextKey { index, key });
        Ok(())
    }
}
