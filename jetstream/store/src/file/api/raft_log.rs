//! Additions to [`crate::Store`] for RAFT logs, of which a server may have thousands.

use crate::error::StoreResult;
use crate::file::block::Block;
use crate::file::contents::totals::Totals;
use crate::file::format::encryption::AssetKey;
use crate::file::{FileStore, FileStoreOptions};
use jetstream_api::config::StreamConfig;
use jetstream_api::types::StreamSequence;
use jetstream_util::time::Now;

/// The state of a closed log with one block, equivalent to the content of an index file.
///
/// Invariant: the whole block is durable, and its directory has no index file.
pub struct SuspendedLog {
    block: Block,
    totals: Totals,
    key: Option<AssetKey>,
}

impl FileStore {
    /// Closes a log of one block without writing an index file, because startup reads that block
    /// anyway. Returns `None` and leaves the store open if the store is not such a log, or has a
    /// current index file.
    ///
    /// # Errors
    /// An earlier index file cannot be removed, or the store cannot be synced.
    pub fn suspend(&mut self) -> StoreResult<Option<SuspendedLog>> {
        if !self.is_log || self.failed.is_some() || !self.subjects.is_empty() {
            return Ok(None);
        }
        self.sync_now()?;
        // Removing an index file requires a sync, and after an upgrade every log has an index file.
        let has_current_index = self.index.is_on_disk() && !self.index.is_stale();
        if self.blocks.len() != 1 || has_current_index {
            return Ok(None);
        }

        self.drop_index_file()?;
        self.sync_names()?;
        self.rest_until_used();
        self.closed = true;
        let totals = std::mem::take(&mut self.totals);
        Ok(self.blocks.pop_back().map(|block| SuspendedLog {
            block,
            totals,
            key: self.keys.replace_stream_key(None),
        }))
    }

    /// Opens a [suspended](FileStore::suspend) log without a call to the disk. The options and the
    /// name must be the same as before.
    ///
    /// # Errors
    /// The configuration is invalid.
    pub fn resume(
        SuspendedLog { mut block, totals, key }: SuspendedLog,
        options: FileStoreOptions,
        config: StreamConfig,
        now: Now,
    ) -> StoreResult<FileStore> {
        let mut store = FileStore::unopened(options, config, now)?;
        store.keys.replace_stream_key(key);
        store.totals = totals;
        store.maintenance.next_block_index = block.index().saturating_add(1);
        store.reclaimer.mark_unread(&block);
        // The block's usage data refers to the previous store's cache.
        *block.cached_mut().usage_mut() = Default::default();
        store.blocks.push_back(block);
        store.index.mark_stale();

        // Nothing needs to be written, so this call only sets the last durable sequence.
        store.sync_now()?;
        Ok(store)
    }

    /// Returns the highest sequence, at most `sequence`, to which
    /// [`compact`](crate::Store::compact) can compact the log by removing only whole files, without
    /// writing tombstones or rewriting a block.
    pub fn start_of_block(&self, sequence: StreamSequence) -> StreamSequence {
        let seq = sequence.get();
        let block = self.blocks.get(self.blocks.position_at_or_after(seq));
        match block {
            Some(block) if !block.is_empty() => StreamSequence::new(block.first().seq.min(seq)),
            _ => sequence,
        }
    }

    /// Unlinks the blocks that a compaction has dropped, without the usual preceding fsync. After a
    /// power loss, any of the blocks may reappear with torn writes. The caller must tolerate such
    /// blocks, and must already have made their replacement durable.
    ///
    /// # Errors
    /// A file cannot be removed.
    pub fn unlink_compacted(&mut self) -> StoreResult<()> {
        if self.syncs.job().is_some() || !self.blocks.last_is_recorded(&self.totals) {
            return Ok(());
        }
        let dropped = self.syncs.take_compacted();
        self.unlink(dropped)
    }

    /// Removes the files that a completed purge has set aside. A stream's timers remove such files,
    /// but a log has no timers.
    pub fn unlink_purged(&mut self) {
        while self.maintenance.trash {
            self.maintenance.empty_trash(&self.files);
        }
    }

    /// Closes the files and frees the memory of all durable data. The next message reopens the
    /// files and allocates the memory again.
    pub fn rest_until_used(&mut self) {
        self.cache.clear(&mut self.blocks);
    }
}
