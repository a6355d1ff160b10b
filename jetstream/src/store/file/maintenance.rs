//! Background maintenance: compressing and compacting blocks, dropping cached blocks, writing the
//! index file, emptying the trash.

use std::collections::BTreeSet;
use std::time::Duration;

use super::block::{Block, Loaded, PriorTombstones};
use super::compression;
use super::encryption::AssetKey;
use super::files::{disk_error, replace_block};
use super::purge::each_record;
use super::record::RecordKind;
use super::sync::Names;
use super::{FIRST_SHARE, FileStore};
use crate::disk::{OpenMode, read_full_at, remove_dir_if_exists, remove_file_if_exists};
use crate::store::StoreEffect;
use crate::store::error::StoreResult;
use crate::store::seqset::SequenceSet;
use crate::util::clock::ClockStep;
use crate::util::time::Timestamp;
use crate::util::work_counter;

/// How often the index file is written while the stream changes.
const INDEX_INTERVAL: Duration = Duration::from_secs(120);
/// Above this many subjects or deletes, the periodic write of the index file is skipped.
const MAX_OPTIONAL_ENTRIES: u64 = 1_000_000;
/// The maximum number of tombstones for displaced messages that a periodic write of the index file
/// may cost.
const MAX_BURIED: u64 = 100_000;
/// An empty last block larger than this is replaced with a new one.
const IDLE_EMPTY_BLOCK: u64 = 64 << 10;
/// Purged files removed per maintenance pass.
const TRASH_BATCH: usize = 64;

/// Sequences that are deleted, but that some blocks may still hold as records.
#[derive(Default)]
struct RemovedElsewhere {
    /// Deleted sequences between live messages.
    between: SequenceSet,
    /// Ranges (first, last) before a block's first live message, ascending. They may span any
    /// number of skipped sequences, so they are not stored in a set.
    beside: Vec<(u64, u64)>,
}

impl RemovedElsewhere {
    fn contains(&self, seq: u64) -> bool {
        let below = self.beside.partition_point(|(first, _)| *first <= seq);
        let range = below.checked_sub(1).and_then(|at| self.beside.get(at));
        range.is_some_and(|(_, last)| seq <= *last) || self.between.contains(seq)
    }
}

/// The key of a block that does not exist yet. Its file is written ahead, because that takes a
/// sync. Recovery ignores a key file without a block.
#[derive(Debug)]
pub(super) struct NextKey {
    pub index: u32,
    /// `None` if the file could not be written.
    pub key: Option<AssetKey>,
}

/// Pending maintenance work.
#[derive(Debug, Default)]
pub(super) struct Maintenance {
    /// A block became empty; the block list is to be tidied.
    pub emptied: bool,
    /// Blocks with erased messages that could not be overwritten for lack of disk space.
    pub erase: BTreeSet<u32>,
    /// Blocks to be compressed.
    pub compress: BTreeSet<u32>,
    /// Blocks that may be mostly dead.
    pub compact: BTreeSet<u32>,
    /// Blocks that may hold displaced messages without tombstones.
    pub displaced: BTreeSet<u32>,
    /// A dropped block whose file is not unlinked yet holds such messages.
    pub doomed_displaced: bool,
    /// A purge left a directory behind.
    pub trash: bool,
    /// The number the first block gets when there is none.
    pub next_block_index: u32,
    pub next_key: Option<NextKey>,
    cache_deadline: Option<i64>,
    index_deadline: Option<i64>,
}

impl Maintenance {
    /// No pending work. `next_block_index` is the number of the first block.
    pub(super) fn new(next_block_index: u32) -> Maintenance {
        Maintenance { next_block_index, ..Maintenance::default() }
    }

    pub(super) fn forget_block(&mut self, index: u32) {
        self.erase.remove(&index);
        self.compress.remove(&index);
        self.compact.remove(&index);
        self.displaced.remove(&index);
    }

    /// Forgets all blocks; `last` is the one that stays.
    pub(super) fn forget_all_blocks(&mut self, last: u32) {
        self.erase.clear();
        self.compress.clear();
        self.compact.clear();
        self.displaced.clear();
        self.next_key = None;
        self.emptied = false;
        self.doomed_displaced = false;
        self.next_block_index = last.saturating_add(1);
    }

    pub(super) fn record_cache_use(&mut self, now: i64, expire: Duration) {
        let due = now.saturating_add(nanos(expire));
        if self.cache_deadline.is_none() {
            self.cache_deadline = Some(due);
        }
    }

    /// Shifts the deadlines after a step of the wall clock.
    pub(super) fn clock_stepped(&mut self, step: ClockStep) {
        step.shift_nanos(self.cache_deadline.iter_mut().chain(&mut self.index_deadline));
    }

    fn has_work(&self) -> bool {
        !self.compress.is_empty() || !self.compact.is_empty() || self.trash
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
        if self.maintenance.has_work() || self.wanted_key().is_some() {
            return Some(self.now);
        }
        let index = if self.index.is_stale() {
            Some(self.maintenance.index_deadline.unwrap_or(self.now))
        } else {
            None
        };
        [self.maintenance.cache_deadline, index].into_iter().flatten().min()
    }

    /// Runs the maintenance that is due. A transient error, such as a full disk, only postpones it:
    /// the old files are intact.
    pub(super) fn run_maintenance(&mut self, now: Timestamp) -> StoreResult<()> {
        match self.look_after_files(now) {
            Err(error) if error.is_passing() && self.failed.is_none() => Ok(()),
            done => done,
        }
    }

    fn look_after_files(&mut self, now: Timestamp) -> StoreResult<()> {
        let now = now.nanos();
        self.expire_cache(now);
        if self.failed.is_some() {
            return Ok(());
        }
        if let Some(index) = self.wanted_key() {
            self.write_key_ahead(index)?;
        }
        if self.effects.iter().any(|effect| matches!(effect, StoreEffect::ProposeRemoval { .. })) {
            // The stream removes these expired messages next, on a thread that must not wait for
            // the disk.
            self.bury_displaced()?;
        }
        if self.maintenance.trash {
            self.empty_trash();
        }
        match self.retire_empty_last_block() {
            // If no new block can be created, the old one stays in use.
            Err(error) if error.is_passing() && self.failed.is_none() => {}
            retired => retired?,
        }
        if self.maintenance.has_work() {
            // Rewriting drops the records of displaced messages, so the messages that displaced
            // them must be durable first.
            self.sync_now()?;
        }
        while let Some(index) = self.maintenance.compact.pop_first() {
            self.compact_if_worth(index)?;
        }
        if let Some(index) = self.maintenance.compress.pop_first() {
            self.compress_block(index)?;
        }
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
                        if let Some(position) = self.position_of_block(index) {
                            self.rewrite_live(position)?;
                        }
                        self.maintenance.erase.remove(&index);
                    }
                    self.find_compactable();
                    if !self.maintenance.compact.is_empty() {
                        self.sync_now()?;
                    }
                    while let Some(index) = self.maintenance.compact.pop_first() {
                        self.compact_if_worth(index)?;
                    }
                    self.write_index_if_small()?;
                }
                Some(_) => {}
            }
        }
        Ok(())
    }

    /// The block whose key is to be written ahead: the next one, once the last block is a quarter
    /// full and growing.
    fn wanted_key(&self) -> Option<u32> {
        let is_due = |last: &Block| !last.is_empty() && last.raw_len >= self.block_size / 4;
        self.missing_key()
            .filter(|_| self.index.is_stale() && self.blocks.back().is_some_and(is_due))
    }

    /// The next block, if it needs a key that is not written yet.
    pub(super) fn missing_key(&self) -> Option<u32> {
        self.encryption.as_ref()?;
        let index = self.blocks.back()?.index.checked_add(1)?;
        self.maintenance.next_key.as_ref().is_none_or(|next| next.index != index).then_some(index)
    }

    pub(super) fn write_key_ahead(&mut self, index: u32) -> StoreResult<()> {
        self.settle_purge()?;
        // After an error, the creation of the block tries again and reports it.
        let key = self.create_key_in(&self.paths.msgs.clone(), index).unwrap_or_default();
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
            // Opening after a crash reads the blocks instead, which costs time, not data.
            return Ok(());
        }
        self.write_index()
    }

    fn expire_cache(&mut self, now: i64) {
        if self.maintenance.cache_deadline.is_none_or(|due| due > now) {
            return;
        }
        let expire = nanos(self.cache_expire);
        let oldest = self.windows.expire(now.saturating_sub(expire));
        let mut next = oldest.map(|used| used.saturating_add(expire));
        for block in &mut self.blocks {
            if block.loaded.is_none() && block.file.is_none() {
                continue;
            }
            let due = block.used_at.saturating_add(expire);
            if due <= now {
                block.unload();
                if !block.is_unsynced() && block.pending() == 0 {
                    // A server may have more streams than it may have open files.
                    block.file = None;
                }
            }
            let closes_later = block.file.is_some() && !block.is_unsynced();
            if (block.loaded.is_some() || closes_later) && block.pending() == 0 {
                next = Some(next.map_or(due, |next: i64| next.min(due)));
            }
        }
        if next.is_none() {
            self.cache_room = self.cache_bytes / FIRST_SHARE;
            self.spare.clear();
        }
        self.maintenance.cache_deadline = next;
    }

    /// Removes one batch of purged files. After an error, the rest is retried when the store is
    /// next opened.
    fn empty_trash(&mut self) {
        let trash = self.paths.purged();
        let Ok(entries) = self.disk.list(&trash) else {
            self.maintenance.trash = false;
            return;
        };
        let left = entries.len();
        for entry in entries.into_iter().take(TRASH_BATCH) {
            let path = trash.join(entry.name);
            let removed = if entry.is_dir {
                remove_dir_if_exists(self.disk.as_ref(), &path)
            } else {
                remove_file_if_exists(self.disk.as_ref(), &path)
            };
            if removed.is_err() {
                self.maintenance.trash = false;
                return;
            }
        }
        if left <= TRASH_BATCH {
            let _ = remove_dir_if_exists(self.disk.as_ref(), &trash);
            self.maintenance.trash = false;
        }
    }

    /// Replaces an empty last block that holds many dead bytes. It would otherwise keep them until
    /// it fills up.
    fn retire_empty_last_block(&mut self) -> StoreResult<()> {
        let idle = self
            .blocks
            .back()
            .is_some_and(|block| block.is_empty() && block.raw_len > IDLE_EMPTY_BLOCK);
        if idle {
            self.roll()?;
            self.maintenance.emptied = true;
            self.tidy()?;
        }
        Ok(())
    }

    /// Schedules all blocks that are mostly dead for compaction, as the sync interval does.
    pub(super) fn find_compactable(&mut self) {
        let last = self.blocks.len().saturating_sub(1);
        for block in self.blocks.iter().take(last) {
            let worth = !block.is_empty() && block.bytes * 2 < block.raw_len;
            if worth && block.compacted_at != Some(block.bytes) {
                self.maintenance.compact.insert(block.index);
            }
        }
    }

    fn compact_if_worth(&mut self, index: u32) -> StoreResult<()> {
        let Some(position) = self.position_of_block(index) else { return Ok(()) };
        let block = &self.blocks[position];
        let is_last = position + 1 == self.blocks.len();
        if is_last || block.is_empty() || block.bytes * 2 >= block.raw_len {
            return Ok(());
        }
        if block.compacted_at.is_some_and(|at| block.bytes * 2 >= at) {
            return Ok(());
        }
        self.load_block(position)?;
        if let Err(error) = self.rewrite_live(position) {
            if let Some(block) = self.blocks.get_mut(position).filter(|_| error.is_passing()) {
                // Do not retry until more of the block is dead.
                block.compacted_at = Some(block.bytes);
            }
            return Err(error);
        }
        self.sync_names()
    }

    /// Rewrites a block, keeping only live messages and the tombstones that are still needed.
    pub(super) fn rewrite_live(&mut self, position: usize) -> StoreResult<()> {
        let last = self.totals.last;
        if !self.blocks[position].is_live(last.seq) && !self.last_is_reported(Some(position)) {
            // The rewrite may drop the only record of the stream's last sequence.
            self.append_tombstone(last.seq, last.timestamp)?;
            self.sync_now()?;
        }
        self.flush_last()?;
        self.load_block(position)?;
        let removed_elsewhere = self.removed_in_other_blocks(position);
        let block = &mut self.blocks[position];
        let Some(loaded) = &mut block.loaded else { return Ok(()) };
        let content = loaded.contiguous();
        let mut kept = Vec::with_capacity(block.bytes as usize);
        let mut prior = PriorTombstones::None;
        let mut previous = 0u64;
        let mut trailing_kept = false;
        let (first, last) = (block.first.seq, block.last.seq);
        each_record(&content, &block.hash, |raw, bytes| {
            work_counter::count(1);
            let keep = match raw.kind {
                RecordKind::Message => {
                    let fresh = raw.seq > previous;
                    previous = previous.max(raw.seq);
                    fresh && block.is_live(raw.seq)
                }
                RecordKind::Tombstone => {
                    // Keep it even below the stream's first sequence: without it, recovery from the
                    // blocks alone would resurrect the message.
                    let needed = raw.seq < first && removed_elsewhere.contains(raw.seq);
                    if needed {
                        prior.add(raw.seq);
                    }
                    needed || raw.seq == self.totals.last.seq
                }
                RecordKind::Erased => {
                    // Keep only the final skip record, which marks where the block ends.
                    let ends = raw.seq == last && !block.is_live(last);
                    trailing_kept |= ends;
                    ends
                }
            };
            if keep {
                kept.extend_from_slice(bytes);
            }
        });
        let is_last = position + 1 == self.blocks.len();
        let block = &mut self.blocks[position];
        let ends = (block.last, block.deleted.clone());
        if !is_last && !trailing_kept && !block.is_live(last) {
            self.pull_back_last(position);
        }
        let may_compress = !is_last;
        if let Err(error) = self.rewrite_block(position, kept, may_compress) {
            let block = &mut self.blocks[position];
            (block.last, block.deleted) = ends;
            return Err(error);
        }
        let block = &mut self.blocks[position];
        block.prior_tombstones = prior;
        block.file_first = first;
        block.displaced.clear();
        block.compacted_at = Some(block.bytes);
        self.drop_index_file()?;
        self.index.mark_stale();
        Ok(())
    }

    /// Moves a block's end back to its last live message; the deleted sequences after it become a
    /// gap between blocks.
    fn pull_back_last(&mut self, position: usize) {
        let block = &mut self.blocks[position];
        let mut last = block.last.seq;
        while last > block.first.seq && block.deleted.contains(last) {
            last -= 1;
        }
        let timestamp = block.timestamp(last).unwrap_or(block.last.timestamp);
        block.deleted.remove_above(last);
        block.last = super::block::Mark { seq: last, timestamp };
    }

    /// The deleted sequences whose records other blocks may still hold.
    fn removed_in_other_blocks(&self, position: usize) -> RemovedElsewhere {
        let mut removed = RemovedElsewhere::default();
        for (_, block) in self.blocks.iter().enumerate().filter(|(at, _)| *at != position) {
            removed.between.union_with(&block.deleted);
            let end = block.first.seq.saturating_sub(1);
            if block.file_first <= end {
                removed.beside.push((block.file_first, end));
            }
        }
        removed.beside.sort_unstable();
        // Ranges may overlap. Give each the highest end so far, so that a lookup needs only the
        // last range that starts at or before the sequence.
        let mut highest = 0;
        for (_, end) in &mut removed.beside {
            highest = highest.max(*end);
            *end = highest;
        }
        removed
    }

    fn compress_block(&mut self, index: u32) -> StoreResult<()> {
        self.settle_sync()?;
        let Some(position) = self.position_of_block(index) else { return Ok(()) };
        if position + 1 == self.blocks.len() || self.blocks[position].raw_len < 8 {
            return Ok(());
        }
        let was_loaded = self.blocks[position].is_loaded();
        self.load_block(position)?;
        let block = &mut self.blocks[position];
        let content = block.loaded.as_mut().map(Loaded::contiguous).unwrap_or_default();
        let Ok(packed) = compression::compress_block(&content) else { return Ok(()) };
        if packed.len() as u64 >= block.raw_len {
            return Ok(());
        }
        let path = self.paths.block(index);
        block.file = None;
        let replaced = replace_block(self.disk.as_ref(), &path, block.key.as_ref(), packed);
        if let Err(error) = replaced {
            let error = disk_error("write", &path, &error);
            return Err(if error.is_passing() { error } else { self.fail(error) });
        }
        self.names = Names::Changed;
        self.blocks[position].packed = true;
        if !was_loaded {
            self.blocks[position].unload();
        }
        Ok(())
    }
}

/// Whether a block's file starts like a compressed one.
pub(super) fn file_is_compressed(store: &FileStore, block: &Block) -> bool {
    let path = store.paths.block(block.index);
    let Ok(file) = store.disk.open(&path, OpenMode::Read) else { return false };
    let mut start = [0u8; 5];
    if read_full_at(file.as_ref(), &mut start, 0).unwrap_or(0) < start.len() {
        return false;
    }
    if let Some(key) = &block.key {
        key.apply_keystream(&mut start, 0);
    }
    compression::is_compressed(&start)
}
