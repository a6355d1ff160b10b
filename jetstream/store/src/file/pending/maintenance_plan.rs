//! The work that waits for a store's maintenance.

use jetstream_util::time::Instant;
use std::collections::BTreeSet;

use super::remote_blocks::RemoteBlocks;
use crate::error::StoreResult;
use crate::file::contents::block_list::BlockList;
use crate::file::contents::totals::Totals;
use crate::file::directory::effects::Effects;
use crate::file::directory::index_state::IndexState;
use crate::file::directory::store_files::StoreFiles;
use crate::file::directory::store_keys::StoreKeys;
use crate::file::format::encryption::AssetKey;
use crate::file::format::files::disk_error;
use crate::file::summary::summaries::Summaries;
use crate::file::summary::suspect_blocks::SuspectBlocks;
use jetstream_disk::{Journal, remove_dir_if_exists, remove_file_if_exists};

/// Purged files removed per maintenance pass.
const TRASH_BATCH: usize = 64;

/// The key of a block that does not exist yet. The key file is written in advance, because writing
/// it requires a sync. Recovery ignores a key file without a block.
#[derive(Debug)]
pub(in crate::file) struct NextKey {
    pub index: u32,
    /// `None` if the file could not be written.
    pub key: Option<AssetKey>,
}

/// Pending maintenance work.
#[derive(Debug, Default)]
pub(in crate::file) struct Maintenance {
    /// A block has become empty, so the block list needs tidying.
    pub emptied: bool,
    /// Blocks with bytes that a rewrite must remove: corruption, or erased messages that could not
    /// be overwritten for lack of disk space.
    pub erase: BTreeSet<u32>,
    /// Blocks to be compressed.
    pub compress: BTreeSet<u32>,
    /// Blocks that may hold displaced messages without tombstones.
    pub displaced: BTreeSet<u32>,
    /// No message up to this sequence still has a copy in the journal.
    pub scrubbed_through: u64,
    /// A purge left a directory behind.
    pub trash: bool,
    /// The number for the next block if the store has no blocks.
    pub next_block_index: u32,
    pub next_key: Option<NextKey>,
    pub summaries: Summaries,
    pub suspects: SuspectBlocks,
    /// `None` unless the stream has a setting for remote storage, or has had one.
    pub remote: Option<Box<RemoteBlocks>>,
    pub(in crate::file) index_deadline: Option<Instant>,
}

impl Maintenance {
    /// Creates the state without pending work. `next_block_index` is the number of the first block.
    pub(in crate::file) fn new(next_block_index: u32, summaries: Summaries) -> Maintenance {
        Maintenance { next_block_index, summaries, ..Maintenance::default() }
    }

    pub(in crate::file) fn forget_block(&mut self, index: u32) {
        self.erase.remove(&index);
        self.compress.remove(&index);
        self.displaced.remove(&index);
        self.summaries.forget_block(index);
        self.remote.iter_mut().for_each(|remote| remote.block_changes(index));
    }

    /// Forgets the pending work of all blocks. `last` is the number of the block that remains.
    pub(in crate::file) fn forget_all_blocks(&mut self, last: u32) {
        self.erase.clear();
        self.compress.clear();
        self.displaced.clear();
        self.summaries.forget_all_blocks();
        self.remote.iter_mut().for_each(|remote| remote.all_blocks_go());
        self.next_key = None;
        self.emptied = false;
        self.next_block_index = last.saturating_add(1);
    }

    pub(in crate::file) fn has_work(&self) -> bool {
        !self.compress.is_empty() || self.trash
    }

    /// Removes one batch of purged files. After an error, the rest is retried when the store is
    /// next opened.
    pub(in crate::file) fn empty_trash(&mut self, files: &StoreFiles) {
        let trash = files.paths().purged();
        let Ok(entries) = files.disk().list(&trash) else {
            self.trash = false;
            return;
        };

        let left = entries.len();
        for entry in entries.into_iter().take(TRASH_BATCH) {
            let path = trash.join(entry.name);
            let removed = if entry.is_dir {
                remove_dir_if_exists(files.disk().as_ref(), &path)
            } else {
                remove_file_if_exists(files.disk().as_ref(), &path)
            };
            if removed.is_err() {
                self.trash = false;
                return;
            }
        }

        if left <= TRASH_BATCH {
            // After an error, only an empty directory remains.
            let _ = remove_dir_if_exists(files.disk().as_ref(), &trash);
            self.trash = false;
        }
    }

    /// The next block, if it needs a key that is not written yet.
    pub(in crate::file) fn missing_key(&self, keys: &StoreKeys, blocks: &BlockList) -> Option<u32> {
        keys.encryption()?;
        let index = blocks.back()?.index().checked_add(1)?;
        self.next_key.as_ref().is_none_or(|next| next.index != index).then_some(index)
    }

    /// Schedules the rewrite of a block whose corruption affects no live message. Recovery would
    /// rewrite such a block, but does not scan a block that has a summary.
    pub(in crate::file) fn plan_mending(
        &mut self,
        effects: &mut Effects,
        index: &mut IndexState,
        block: u32,
    ) {
        if self.summaries.has(block) && self.erase.insert(block) {
            effects.warn(format!("Message block {block}.blk is damaged, but has lost no message"));
            index.mark_stale();
        }
    }

    /// Removes any copy of a message from the journal. All messages must be durable. This requires
    /// a checkpoint of the server's whole journal, which also removes the copies of all other
    /// messages stored so far.
    pub(in crate::file) fn scrub_journal(
        &mut self,
        files: &StoreFiles,
        totals: &Totals,
        seq: u64,
    ) -> StoreResult<()> {
        if seq > self.scrubbed_through {
            let scrubbed = files.disk().journal().map_or(Ok(true), Journal::scrub);
            if scrubbed.map_err(|error| disk_error("sync", &files.paths().msgs, &error))? {
                self.scrubbed_through = totals.last.seq;
            }
        }
        Ok(())
    }
}
