//! Background maintenance: compressing and compacting blocks, dropping cached blocks, writing the
//! index file, emptying the trash.

use std::collections::BTreeSet;
use std::time::Duration;

use super::block::Block;
use super::block_list::BlockList;
use super::effects::Effects;
use super::encryption::AssetKey;
use super::files::{disk_error, replace_block};
use super::index_state::IndexState;
use super::repair::SuspectBlocks;
use super::store_files::StoreFiles;
use super::store_keys::StoreKeys;
use super::summaries::Summaries;
use super::summary_upkeep::ROOM_TO_WRITE;
use super::totals::Totals;
use super::{FileStore, compression};
use crate::StoreEffect;
use crate::error::StoreResult;
use jetstream_disk::{
    Journal, OpenMode, read_full_at, remove_dir_if_exists, remove_file_if_exists,
};
use jetstream_util::clock::ClockStep;
use jetstream_util::time::Timestamp;

/// How often the index file is written while the stream changes.
const INDEX_INTERVAL: Duration = Duration::from_secs(120);
/// Above this many subjects or deletes, the periodic write of the index file is skipped.
const MAX_OPTIONAL_ENTRIES: u64 = 1_000_000;
/// A periodic write of the index file is skipped if it would first have to write more than this
/// many tombstones for displaced messages.
const MAX_BURIED: u64 = 100_000;
/// An empty last block larger than this is replaced with a new one.
const IDLE_EMPTY_BLOCK: u64 = 64 << 10;
/// Purged files removed per maintenance pass.
const TRASH_BATCH: usize = 64;

/// The key of a block that does not exist yet. The key file is written in advance, because writing
/// it requires a sync. Recovery ignores a key file without a block.
#[derive(Debug)]
pub(super) struct NextKey {
    pub index: u32,
    /// `None` if the file could not be written.
    pub key: Option<AssetKey>,
}

/// Pending maintenance work.
#[derive(Debug, Default)]
pub(super) struct Maintenance {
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
    index_deadline: Option<i64>,
}

impl Maintenance {
    /// Creates the state without pending work. `next_block_index` is the number of the first block.
    pub(super) fn new(next_block_index: u32, summaries: Summaries) -> Maintenance {
        Maintenance { next_block_index, summaries, ..Maintenance::default() }
    }

    pub(super) fn forget_block(&mut self, index: u32) {
        self.erase.remove(&index);
        self.compress.remove(&index);
        self.displaced.remove(&index);
        self.summaries.forget_block(index);
    }

    /// Forgets the pending work of all blocks. `last` is the number of the block that remains.
    pub(super) fn forget_all_blocks(&mut self, last: u32) {
        self.erase.clear();
        self.compress.clear();
        self.displaced.clear();
        self.summaries.forget_all_blocks();
        self.next_key = None;
        self.emptied = false;
        self.next_block_index = last.saturating_add(1);
    }

    /// Shifts the deadline after a step of the wall clock.
    pub(super) fn clock_stepped(&mut self, step: ClockStep) {
        step.shift_nanos(&mut self.index_deadline);
        self.summaries.clock_stepped(step);
    }

    fn has_work(&self) -> bool {
        !self.compress.is_empty() || self.trash
    }

    /// Removes one batch of purged files. After an error, the rest is retried when the store is
    /// next opened.
    pub(super) fn empty_trash(&mut self, files: &StoreFiles) {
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
    pub(super) fn missing_key(&self, keys: &StoreKeys, blocks: &BlockList) -> Option<u32> {
        keys.encryption()?;
        let index = blocks.back()?.index.checked_add(1)?;
        self.next_key.as_ref().is_none_or(|next| next.index != index).then_some(index)
    }

    /// Schedules the rewrite of a block whose corruption affects no live message. Recovery would
    /// rewrite such a block, but does not scan a block that has a summary.
    pub(super) fn plan_mending(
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
    pub(super) fn scrub_journal(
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

fn nanos(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}

impl FileStore {
    pub(super) fn maintenance_deadline(&self) -> Option<i64> {
        if self.closed || self.failed.is_some() {
            return None;
        }
        if self.maintenance.has_work()
            || self.wanted_key().is_some()
            || !self.maintenance.suspects.is_empty()
        {
            return Some(self.now);
        }
        let index = if self.index.is_stale() {
            Some(self.maintenance.index_deadline.unwrap_or(self.now))
        } else {
            None
        };
        let pass = self.reclaimer.next_pass(self.now).map(|(due, _)| due);
        let summary = self
            .maintenance
            .summaries
            .next_due(&self.blocks, &self.syncs, &self.index, &self.maintenance.compress, self.now)
            .map(|(due, _)| due);
        [self.cache.deadline(), index, pass, summary, self.next_room_check()]
            .into_iter()
            .flatten()
            .min()
    }

    /// Runs the maintenance that is due. A transient error, such as a full disk, only postpones the
    /// maintenance, because the old files are intact.
    pub(super) fn run_maintenance(&mut self, now: Timestamp) -> StoreResult<()> {
        match self.maintain_files(now) {
            Err(error) if error.is_passing() && self.failed.is_none() => Ok(()),
            done => done,
        }
    }

    fn maintain_files(&mut self, now: Timestamp) -> StoreResult<()> {
        let now = now.nanos();
        let is_leaving = |last: &Block| last.loaded.is_some() && self.cache.has_expired(last, now);
        if self.blocks.back().is_some_and(is_leaving) {
            self.cold().index_last_block();
        }
        self.cache.expire(&mut self.blocks, now);
        self.scrub_suspect();
        if self.failed.is_some() {
            return Ok(());
        }

        self.yield_summaries()?;
        if let Some(index) = self.wanted_key() {
            self.write_key_ahead(index)?;
        }
        if self.effects.iter().any(|effect| matches!(effect, StoreEffect::ProposeRemoval { .. })) {
            // The stream removes these expired messages next, on a thread that must not wait for
            // the disk.
            self.prepare_request()?;
        }

        if self.maintenance.trash {
            self.maintenance.empty_trash(&self.files);
        }
        match self.retire_empty_last_block() {
            // If no new block can be created, the old one stays in use.
            Err(error) if error.is_passing() && self.failed.is_none() => {}
            retired => retired?,
        }

        if self.index.is_stale() && self.maintenance.index_deadline.is_some_and(|due| due <= now) {
            // This comes before writing the index file, because a rewrite removes the index file.
            self.reclaimer.look_for_garbage(&self.blocks, &self.block_size, self.now);
            if self.files.has_free_bytes(ROOM_TO_WRITE) {
                self.maintenance.summaries.retry();
            }
        }
        self.reclaim(now)?;

        if self.maintenance.has_work() {
            // A block's file is replaced only when all data appended to the file is durable.
            self.sync_now()?;
        }
        if let Some(index) = self.maintenance.compress.pop_first() {
            self.compress_block(index)?;
        }
        self.write_summaries();

        if self.index.is_stale() {
            match self.maintenance.index_deadline {
                None => {
                    self.maintenance.index_deadline =
                        Some(now.saturating_add(nanos(INDEX_INTERVAL)))
                }
                Some(due) if due <= now => {
                    self.maintenance.index_deadline =
                        Some(now.saturating_add(nanos(INDEX_INTERVAL)));
                    while let Some(index) = self.maintenance.erase.first().copied() {
                        if let Some(position) = self.blocks.position_of_block(index) {
                            self.rewrite_live(position)?;
                        }
                        self.maintenance.erase.remove(&index);
                    }
                    self.write_index_if_small()?;
                    // The tombstones that were written for the index may make a rewrite worthwhile.
                    self.reclaimer.look_for_garbage(&self.blocks, &self.block_size, self.now);
                }
                Some(_) => {}
            }
        }
        Ok(())
    }

    /// Returns the number of the block whose key should be written in advance. That is the next
    /// block, once the last block is a quarter full and growing.
    fn wanted_key(&self) -> Option<u32> {
        let is_due = |last: &Block| !last.is_empty() && last.raw_len >= self.block_size.get() / 4;
        let index = self.maintenance.missing_key(&self.keys, &self.blocks)?;
        (self.index.is_stale() && self.blocks.back().is_some_and(is_due)).then_some(index)
    }

    pub(super) fn write_key_ahead(&mut self, index: u32) -> StoreResult<()> {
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

    fn write_index_if_small(&mut self) -> StoreResult<()> {
        let deletes: u64 = self.blocks.iter().map(|block| block.deleted.len()).sum();
        let displaced: u64 = self.blocks.iter().map(|block| block.displaced.len()).sum();
        if self.subjects.len() as u64 > MAX_OPTIONAL_ENTRIES
            || deletes > MAX_OPTIONAL_ENTRIES
            || displaced > MAX_BURIED
        {
            // Without an index file, recovery after a crash reads the blocks. Recovery is then
            // slower, but loses no data.
            return if self.syncs.has_dropped() { self.sync_now().map(drop) } else { Ok(()) };
        }
        self.write_index()
    }

    /// Replaces an empty last block that holds many dead bytes. Otherwise the block would keep
    /// those bytes until it is full.
    fn retire_empty_last_block(&mut self) -> StoreResult<()> {
        let idle = self
            .blocks
            .back()
            .is_some_and(|block| block.is_empty() && block.raw_len > IDLE_EMPTY_BLOCK);
        if idle {
            self.shrink_if_empty_and_full()?;
            self.roll()?;
            self.index.mark_stale();
            self.maintenance.emptied = true;
            self.tidy()?;
        }
        Ok(())
    }

    fn compress_block(&mut self, index: u32) -> StoreResult<()> {
        self.settle_sync()?;
        let Some(position) = self.blocks.position_of_block(index) else { return Ok(()) };
        if position + 1 == self.blocks.len() || self.blocks[position].raw_len < 8 {
            return Ok(());
        }

        let was_loaded = self.blocks[position].is_loaded();
        self.load_block(position)?;
        let block = &mut self.blocks[position];
        let content = block.content()?;
        let Ok(packed) = compression::compress_block(&content) else { return Ok(()) };
        if packed.len() as u64 >= block.raw_len {
            return Ok(());
        }

        self.discard_summaries(&[index])?;
        let path = self.files.paths().block(index);
        let block = &mut self.blocks[position];
        block.file = None;
        let replaced = replace_block(self.files.disk().as_ref(), &path, block.key.as_ref(), packed);
        if let Err(error) = replaced {
            let error = disk_error("write", &path, &error);
            return Err(if error.is_passing() { error } else { self.fail(error) });
        }

        self.syncs.names_changed();
        self.blocks[position].packed = true;
        if !was_loaded {
            self.blocks[position].unload();
        }
        Ok(())
    }
}

/// Whether a block's file starts like a compressed one.
pub(super) fn file_is_compressed(files: &StoreFiles, block: &Block) -> std::io::Result<bool> {
    let path = files.paths().block(block.index);
    let file = files.disk().open(&path, OpenMode::Read)?;
    let mut start = [0u8; 5];
    if read_full_at(file.as_ref(), &mut start, 0)? < start.len() {
        return Ok(false);
    }
    if let Some(key) = &block.key {
        key.apply_keystream(&mut start, 0);
    }
    Ok(compression::is_compressed(&start))
}
