//! The rules for writing and removing the [`Summary`] of a block.
//!
//! Invariant: an intact summary file matches a scan of its block, unless the block is corrupt.
//! * A summary is written once its block is closed and durable. No fsync is needed: a torn summary
//!   fails its checksum, and the block is scanned.
//! * A summary is durably removed before its block changes ([`FileStore::discard_summaries`]). Only
//!   recovery removes a summary after the change, because its repairs change a block's length or
//!   key, which invalidates the summary.
//! * A summary is unlinked before its block, so a summary without a block proves data loss.
//! * The file name ends in `.fss`. The Go server and our version 0.1.0 know none of these rules,
//!   and remove such files when they open a stream.

use std::collections::BTreeSet;
use std::io;
use std::ops::RangeInclusive;

use bytes::Bytes;

use super::FileStore;
use super::block::{Block, Mark};
use super::block_index::BlockIndex;
use super::block_scan::{BlockScan, Findings, Tombstone};
use super::encryption::AssetKey;
use super::files::{SUMMARY_SUFFIX, disk_error, numbers_of, read_block_into};
use super::index_db::IndexedSubjects;
use super::lookup::LOADED_DISCOUNT;
use super::message_table::MessageTable;
use super::rebuild::Source;
use super::record::{NamedHash, trailing_checksum};
use super::summary::Summary;
use super::summary_cache::SummaryCache;
use super::summary_file::{self, Part};
use crate::error::{StoreError, StoreResult};
use jetstream_disk::{DirEntry, if_exists, remove_file_if_exists, write_new};
use jetstream_util::clock::ClockStep;

/// The maximum number of blocks that one tick summarises before the store is returned to the
/// stream.
const BLOCKS_PER_TICK: usize = 4;
/// The pause after each block of the backlog. During the pause, clients can use the disk and the
/// store.
const BACKLOG_PAUSE_NANOS: i64 = 100_000_000;
/// With less free disk space, summaries are removed. A clustered server needs 96 MiB for its reserve.
const ROOM_TO_KEEP: u64 = 128 << 20;
/// With less free disk space, no summary is written. The margin prevents a removed summary from
/// being written again immediately.
const ROOM_TO_WRITE: u64 = ROOM_TO_KEEP + (64 << 20);
/// How often an idle store checks the free disk space, which other streams may use up.
const ROOM_CHECK_NANOS: i64 = 10_000_000_000;
/// The summary of a smaller block is not removed for lack of disk space, because removing it frees
/// too little.
const MIN_YIELDING_BLOCK_BYTES: u64 = 1 << 20;
/// The maximum numbers of summaries that are removed per fsync and per tick.
const REMOVALS_PER_SYNC: usize = 8;
const REMOVALS_PER_TICK: usize = 256;

/// The pause between blocks of the backlog. A store has no clock, so only the next tick tells the
/// store when the work on a block has ended. If the pause started together with the work, a slow
/// disk would leave no time for clients.
#[derive(Debug, Default, Clone, Copy)]
enum BacklogPause {
    #[default]
    None,
    FromNextTick,
    Until(i64),
}

/// Tracks which blocks have a summary file and which blocks still need one. The module doc gives
/// the rules.
#[derive(Debug, Default)]
pub(super) struct Summaries {
    /// See [`FileStoreOptions::summaries_from`](super::FileStoreOptions::summaries_from).
    min_blocks: usize,
    /// The blocks that may have a summary file, complete or not.
    on_disk: BTreeSet<u32>,
    /// Blocks that have just been filled or compacted. Their summaries must keep up with the writer.
    closed: BTreeSet<u32>,
    /// Blocks that were found without a summary, or have changed.
    backlog: BTreeSet<u32>,
    backlog_pause: BacklogPause,
    /// A search has found a closed block without an index.
    is_backlog_wanted: bool,
    /// Blocks whose summaries could not be written.
    postponed: BTreeSet<u32>,
    /// The cache exists only while the store is being opened.
    cache: Option<Box<SummaryCache>>,
}

impl Summaries {
    /// Creates the state without summaries. Summaries are written while the store has at least
    /// `min_blocks` blocks.
    pub(super) fn new(min_blocks: usize) -> Summaries {
        Summaries { min_blocks, ..Summaries::default() }
    }

    /// Whether a block may have a summary file.
    pub(super) fn has(&self, index: u32) -> bool {
        self.on_disk.contains(&index)
    }

    /// Whether a block may have a summary, in a file or in memory.
    pub(super) fn is_available(&self, index: u32) -> bool {
        self.has(index) || self.cached(index, Part::Head).is_some()
    }

    /// Returns the cache, if it should receive a summary of this block when the block is scanned.
    pub(super) fn cache_for_scan(&self, index: u32) -> Option<&SummaryCache> {
        self.cache.as_deref().filter(|cache| !self.has(index) && cache.wants_scans())
    }

    /// Removes a block's summary from the cache.
    pub(super) fn evict(&self, index: u32) {
        if let Some(cache) = &self.cache {
            cache.remove(index);
        }
    }

    fn cached(&self, index: u32, part: Part) -> Option<Bytes> {
        self.cache.as_ref()?.get(index, part)
    }

    /// The blocks that may have a summary file, ascending.
    pub(super) fn blocks(&self) -> impl Iterator<Item = u32> {
        self.on_disk.iter().copied()
    }

    /// Records that a block is no longer the last one, or was compacted.
    pub(super) fn close_block(&mut self, index: u32) {
        self.closed.insert(index);
    }

    /// Plans to replace the summary of a block, because it has no valid index.
    pub(super) fn plan_again(&mut self, index: u32) {
        if self.has(index) {
            self.backlog.insert(index);
        }
    }

    /// Requests that the backlog be processed even if the stream does not change.
    pub(super) fn want_backlog(&mut self) {
        self.is_backlog_wanted = true;
    }

    /// Forgets a block whose files the caller removes.
    pub(super) fn forget_block(&mut self, index: u32) {
        self.evict(index);
        self.on_disk.remove(&index);
        self.closed.remove(&index);
        self.backlog.remove(&index);
        self.postponed.remove(&index);
    }

    /// Reschedules the summaries that were postponed by an error or a lack of disk space.
    pub(super) fn retry(&mut self) {
        self.backlog.append(&mut self.postponed);
    }

    /// Forgets all blocks, whose files the caller removes.
    pub(super) fn forget_all_blocks(&mut self) {
        *self = Summaries::new(self.min_blocks);
    }

    /// Shifts the pause after a step of the wall clock.
    pub(super) fn clock_stepped(&mut self, step: ClockStep) {
        if let BacklogPause::Until(end) = &mut self.backlog_pause {
            step.shift_nanos([end]);
        }
    }
}

impl Source<'_> {
    /// Reads a summary file without looking at its block. Returns `None` if it is not valid.
    pub(super) fn read_summary(
        &self,
        number: u32,
        key: Option<AssetKey>,
    ) -> io::Result<Option<Summary>> {
        let hash = NamedHash::for_block(self.stream, number);
        let block = Block::new(number, hash, key, Mark::default());
        let head = self.read_part(Part::Head, &block)?;
        Ok(head.and_then(|head| Summary::decode(&head, block)))
    }

    /// The content of a part of a block's summary. Returns `None` if it is not valid.
    fn read_part(&self, part: Part, block: &Block) -> io::Result<Option<Vec<u8>>> {
        if let Some(packed) = self.summaries.cached(block.index, part) {
            return Ok(summary_file::decompress(&packed));
        }

        let path = self.paths.summary(block.index);
        let Some(packed) = summary_file::read(self.disk, &path, part, block)? else {
            return Ok(None);
        };
        if let Some(cache) = &self.summaries.cache {
            cache.insert(block.index, part, &packed);
        }
        Ok(summary_file::decompress(&packed))
    }

    /// The summary of a block, if it has one that agrees with its file. In any other case, errors
    /// included, the caller reads the block itself.
    pub(super) fn summary_of(&self, number: u32, key: Option<&AssetKey>) -> Option<Summary> {
        if !self.summaries.is_available(number) {
            return None;
        }
        let summary = self.read_summary(number, key.cloned()).ok()??;
        summary.describes(self.disk, &self.paths.block(number)).ok()?.then_some(summary)
    }
}

impl FileStore {
    /// Starts keeping summaries in memory for the recovery of a store with `blocks` blocks. Does
    /// nothing for a small store, which stays loaded instead, or for a log, which has no tables.
    pub(super) fn start_caching_summaries(&mut self, blocks: usize) {
        if !self.is_log && blocks >= self.maintenance.summaries.min_blocks {
            let cache = SummaryCache::new(&self.config, self.cache.configured_bytes());
            self.maintenance.summaries.cache = Some(Box::new(cache));
        }
    }

    /// Frees the cached summaries and all message tables. The last block's table would lack new
    /// messages.
    pub(super) fn stop_caching_summaries(&mut self) {
        self.maintenance.summaries.cache = None;
        for block in &mut self.blocks {
            block.table = None;
        }
    }

    /// Ensures that [`Block::outline`] works for all live messages of a block. Loads the block
    /// itself only if the block has no valid table.
    pub(super) fn load_outlines(&mut self, position: usize) -> StoreResult<()> {
        let block = self.blocks.get(position).ok_or(StoreError::NoMessageBlock)?;
        if block.table.is_none() {
            if block.is_loaded() || !self.maintenance.summaries.is_available(block.index) {
                return self.load_block(position);
            }
            self.meter.spend_slowly(block.raw_len / LOADED_DISCOUNT)?;
            let summary = self.summary_unless_loaded(block);
            let table = summary.as_ref().and_then(|summary| self.read_table(summary, block));
            let Some((summary, table)) = summary.zip(table) else {
                return self.load_block(position);
            };

            let block = &mut self.blocks[position];
            block.table = Some(Box::new(table));
            block.marks = summary.into_marks();
            self.cache.arm(self.now);
            self.cache.shrink(&mut self.blocks, position, self.now);
        }
        self.cache.record_read(&mut self.blocks[position], self.now);
        Ok(())
    }

    /// Returns the live messages of a block by subject, if the block's summary makes loading the
    /// block unnecessary.
    pub(super) fn listed_subjects(&self, block: &Block) -> Option<IndexedSubjects> {
        if let Some(table) = &block.table {
            return Some(table.live_subjects(block));
        }
        let summary = self.summary_unless_loaded(block)?;
        if summary.block().messages == block.messages {
            return Some(summary.into_subjects());
        }
        Some(self.read_table(&summary, block)?.live_subjects(block))
    }

    /// Returns the table of a block's valid summary. If there is no table, or after an error, the
    /// caller reads the block itself.
    fn read_table(&self, summary: &Summary, block: &Block) -> Option<MessageTable> {
        let content = self.source().read_part(Part::Table, block).ok()??;
        summary.decode_table(&content).filter(|table| table.covers(block))
    }

    /// The valid summary of a block that is not in memory.
    pub(super) fn summary_unless_loaded(&self, block: &Block) -> Option<Summary> {
        if block.is_loaded() {
            return None;
        }
        self.source().summary_of(block.index, block.key.as_ref())
    }

    /// Notes the summary files in the message directory, and returns the numbers of its blocks.
    pub(super) fn find_blocks_and_summaries(&mut self) -> StoreResult<Vec<u32>> {
        let entries = self.list_files(&self.paths.msgs)?;
        Ok(self.record_listing(&entries))
    }

    /// Like [`FileStore::find_blocks_and_summaries`], with a directory listing that the caller
    /// already has.
    pub(super) fn record_listing(&mut self, entries: &[DirEntry]) -> Vec<u32> {
        self.maintenance.summaries.on_disk.extend(numbers_of(entries, SUMMARY_SUFFIX));
        numbers_of(entries, ".blk")
    }

    /// Removes the summaries that recovery has not used. They may be the only evidence of a loss or a
    /// removal, so this comes after `lost.db` is written, and syncs the new tombstones first.
    pub(super) fn discard_unused_summaries(&mut self, unused: &[u32]) -> StoreResult<()> {
        if unused.is_empty() {
            return Ok(());
        }
        if let Err(error) = self.sync_now()
            && !error.is_passing()
        {
            return Err(error);
        }

        self.discard_summaries(unused)?;
        for index in unused {
            if self.position_of_block(*index).is_none() {
                self.remove_file(&self.paths.block_key(*index))?;
            }
        }
        Ok(())
    }

    /// Schedules the rewrite of a block whose corruption affects no live message. Recovery would
    /// rewrite such a block, but does not scan a block that has a summary.
    pub(super) fn plan_mending(&mut self, index: u32) {
        if self.maintenance.summaries.has(index) && self.maintenance.erase.insert(index) {
            self.warn(format!("Message block {index}.blk is damaged, but has lost no message"));
            self.index.mark_stale();
        }
    }

    /// Removes the summary of a block that has lost messages, so that recovery detects the
    /// corruption. A summary that lists tombstones may hold their only copy, and stays until the
    /// block is rewritten.
    pub(super) fn retire_summary(&mut self, position: usize) -> StoreResult<()> {
        let index = self.blocks[position].index;
        if self.maintenance.summaries.has(index) && !self.listed_tombstones(position)?.is_empty() {
            self.maintenance.erase.insert(index);
            return Ok(());
        }
        self.discard_summaries(&[index])
    }

    /// The tombstones in the summary of a block; none without a valid summary.
    fn listed_tombstones(&self, position: usize) -> StoreResult<Vec<Tombstone>> {
        let Block { index, key, .. } = &self.blocks[position];
        let read = if_exists(self.source().read_summary(*index, key.clone()));
        let read = read.map_err(|error| disk_error("read", &self.paths.summary(*index), &error))?;
        let parts = read.flatten().map(Summary::into_parts);
        Ok(parts.map_or_else(Vec::new, |(_, findings)| findings.tombstones))
    }

    /// Durably writes new copies of the tombstones for earlier blocks that a block's summary lists.
    pub(super) fn repeat_tombstones(&mut self, position: usize) -> StoreResult<()> {
        let tombstones = self.listed_tombstones(position)?;
        if tombstones.is_empty() {
            return Ok(());
        }

        for Tombstone { seq, timestamp, .. } in tombstones {
            if self.earlier_block_of(seq, position).is_some_and(|block| !block.is_live(seq)) {
                self.append_tombstone(seq, timestamp)?;
            }
        }
        self.sync_now().map(drop)
    }

    /// Plans summaries for the recovered blocks that have none.
    pub(super) fn plan_summaries(&mut self) {
        let summaries = &mut self.maintenance.summaries;
        let closed = self.blocks.iter().rev().skip(1).map(|block| block.index);
        summaries.backlog = closed.filter(|index| !summaries.has(*index)).collect();
    }

    /// Durably removes the summaries of these blocks. Call this before their files change.
    pub(super) fn discard_summaries(&mut self, blocks: &[u32]) -> StoreResult<()> {
        for &index in blocks {
            self.maintenance.summaries.evict(index);
            if let Some(position) = self.position_of_block(index) {
                self.blocks[position].table = None;
                self.blocks[position].search.reset();
            }
        }

        let summaries = &self.maintenance.summaries;
        let present = Vec::from_iter(blocks.iter().copied().filter(|index| summaries.has(*index)));
        if present.is_empty() {
            return Ok(());
        }

        let remove = |index: &u32| remove_file_if_exists(&*self.disk, &self.paths.summary(*index));
        let removed = present.iter().try_for_each(|index| remove(index).map(drop));
        if let Err(error) = removed.and_then(|()| self.disk.sync_dir(&self.paths.msgs)) {
            let error = disk_error("remove a summary from", &self.paths.msgs, &error);
            return Err(if error.is_passing() { error } else { self.fail(error) });
        }

        for index in present {
            self.maintenance.summaries.on_disk.remove(&index);
            self.maintenance.summaries.backlog.insert(index);
        }
        Ok(())
    }

    /// Whether the disk has room for new summaries.
    pub(super) fn has_room_for_summaries(&self) -> bool {
        self.has_free_bytes(ROOM_TO_WRITE)
    }

    /// Returns the deadline for the next call of [`FileStore::yield_summaries`], if the store has
    /// summaries that could be removed.
    pub(super) fn next_room_check(&self) -> Option<i64> {
        let can_yield = !self.is_log
            && self.block_size >= MIN_YIELDING_BLOCK_BYTES
            && !self.maintenance.summaries.on_disk.is_empty();
        can_yield.then(|| self.now.saturating_add(ROOM_CHECK_NANOS))
    }

    /// Removes the oldest summaries while the disk is nearly full. No storage limit counts
    /// summaries, so they must not take the space that the limits leave to messages.
    pub(super) fn yield_summaries(&mut self) -> StoreResult<()> {
        let maintenance = &self.maintenance;
        // A summary may be the only evidence of what a corrupt block has lost.
        let may_be_corrupt = !maintenance.suspects.is_empty()
            || !maintenance.erase.is_empty()
            || self.lost_range().is_some();
        if maintenance.summaries.on_disk.is_empty()
            || may_be_corrupt
            || self.has_free_bytes(ROOM_TO_KEEP)
        {
            return Ok(());
        }

        let large = self.blocks.iter().filter(|block| block.raw_len >= MIN_YIELDING_BLOCK_BYTES);
        let present = large.map(|block| block.index).filter(|it| maintenance.summaries.has(*it));
        let oldest = Vec::from_iter(present.take(REMOVALS_PER_TICK));
        for blocks in oldest.chunks(REMOVALS_PER_SYNC) {
            self.discard_summaries(blocks)?;
            if self.has_free_bytes(ROOM_TO_KEEP) {
                break;
            }
        }
        Ok(())
    }

    /// When the next summary is due, and the position of its block.
    pub(super) fn next_summary(&self) -> Option<(i64, usize)> {
        let summaries = &self.maintenance.summaries;
        if self.blocks.len() < summaries.min_blocks {
            return None;
        }
        let first_if_ready = |blocks: &BTreeSet<u32>| {
            let index = *blocks.first()?;
            let position = self.position_of_block(index)?;
            let is_ready = position + 1 < self.blocks.len()
                && self.syncs.is_durable(&self.blocks[position])
                && !self.maintenance.compress.contains(&index);
            is_ready.then_some(position)
        };
        if let Some(position) = first_if_ready(&summaries.closed) {
            return Some((self.now, position));
        }

        // A stream that does not change is recovered from its index file, and needs summaries only
        // for searches.
        if !self.index.is_stale() && !summaries.is_backlog_wanted {
            return None;
        }
        let position = first_if_ready(&summaries.backlog)?;
        match summaries.backlog_pause {
            BacklogPause::None | BacklogPause::FromNextTick => Some((self.now, position)),
            BacklogPause::Until(end) => Some((end, position)),
        }
    }

    /// Writes the summaries that are due. The next recovery scans any block that gets no summary.
    pub(super) fn write_summaries(&mut self) {
        let pause = &mut self.maintenance.summaries.backlog_pause;
        if matches!(pause, BacklogPause::FromNextTick) {
            *pause = BacklogPause::Until(self.now.saturating_add(BACKLOG_PAUSE_NANOS));
        }

        let mut buffer = Vec::new();
        for _ in 0..BLOCKS_PER_TICK {
            let due = self.next_summary().filter(|(due, _)| *due <= self.now);
            if self.failed.is_some() {
                return;
            }
            let Some((_, position)) = due else { return };

            let index = self.blocks[position].index;
            let summaries = &mut self.maintenance.summaries;
            let is_of_backlog = !summaries.closed.remove(&index);
            summaries.postponed.remove(&index);
            summaries.backlog.remove(&index);

            // The last free disk space is reserved for messages.
            if !self.has_room_for_summaries() {
                self.maintenance.summaries.postponed.insert(index);
            } else if let Err(error) = self.write_summary(position, &mut buffer) {
                self.maintenance.summaries.postponed.insert(index);
                self.warn(format!("Could not write the summary of block {index}: {error}"));
            }

            if is_of_backlog {
                self.maintenance.summaries.backlog_pause = BacklogPause::FromNextTick;
                return;
            }
        }
    }

    fn write_summary(&mut self, position: usize, buffer: &mut Vec<u8>) -> io::Result<()> {
        let block = &self.blocks[position];
        let number = block.index;
        let path = self.paths.block(number);
        if self.maintenance.summaries.has(number)
            && let Some(Some(old)) =
                if_exists(self.source().read_summary(number, block.key.clone()))?
            && !old.describes(&*self.disk, &path)?
        {
            // The old summary is the evidence of what the block has lost.
            self.maintenance.suspects.report(number);
            return Ok(());
        }

        let file_len = self.disk.metadata(&path)?.len;
        let Some((file, index)) = self.sum_up(position, file_len, buffer)? else { return Ok(()) };

        // Even a write that fails may leave the file.
        self.maintenance.summaries.on_disk.insert(number);
        write_new(self.disk.as_ref(), &self.paths.summary(number), &file)?;
        if let Some(index) = index {
            self.blocks[position].search.reset();
            if !self.cache.fits(&self.blocks) {
                self.keep_index(position, index);
            }
        }
        Ok(())
    }

    /// Scans a closed block, in memory if it is loaded, for [`Summary::file_of`]. Returns `None`
    /// unless the block is ordinary. `buffer` passes the memory of one read on to the next call.
    fn sum_up(
        &mut self,
        position: usize,
        file_len: u64,
        buffer: &mut Vec<u8>,
    ) -> io::Result<Option<(Vec<u8>, Option<BlockIndex>)>> {
        let block = &self.blocks[position];
        let (mut pieces, is_compressed): (Vec<Bytes>, bool) = match &block.loaded {
            Some(loaded) if block.is_loaded() => {
                (loaded.segments_from(0).map(|(_, bytes)| bytes.clone()).collect(), block.packed)
            }
            _ => {
                let path = self.paths.block(block.index);
                let (buffer, key) = (std::mem::take(buffer), block.key.as_ref());
                let content = read_block_into(buffer, &*self.disk, &path, key, &block.hash)
                    .inspect_err(|_| self.maintenance.suspects.report(block.index))?;
                if content.damage.is_some() {
                    self.maintenance.suspects.report(block.index);
                    return Ok(None);
                }
                (vec![content.data], content.compressed)
            }
        };

        let mut findings = Findings::default();
        let mut scan = BlockScan::new(&[], block.index, block.hash.clone(), Mark::default());
        // A log has no subjects or timers, and loses entries only at its ends.
        scan.outlines = (!self.is_log).then(Vec::new);
        for piece in &pieces {
            scan.take_all(piece, &mut findings);
        }
        scan.finish(&mut findings);
        if scan.damaged_bytes > 0 {
            self.maintenance.suspects.report(block.index);
        }

        let last_checksum = pieces.last().and_then(|piece| trailing_checksum(piece));
        if !scan.is_ordinary() {
            return Ok(None);
        }
        let Some(last_checksum) = last_checksum else { return Ok(None) };

        scan.block.key.clone_from(&block.key);
        scan.block.raw_len = pieces.iter().map(|piece| piece.len() as u64).sum();
        scan.block.last_checksum = last_checksum;
        scan.block.sealed = is_compressed;
        let file = Summary::file_of(scan, findings, file_len, self.random.as_mut());

        // The pieces of a loaded block are shared with the block.
        if let Some(Ok(read)) = pieces.pop().map(Bytes::try_into_mut) {
            *buffer = read.into();
        }
        Ok(file)
    }

    /// Returns the sequence range, up to `start`, of the last block that may have a message from a
    /// wanted source.
    pub(super) fn previous_block_from_source(
        &self,
        start: u64,
        is_wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Option<RangeInclusive<u64>> {
        if self.lost_range().is_some() {
            // The search must fail at a message that awaits its repair.
            return Some(0..=start);
        }

        let may_have = |block: &Block| {
            let summary = self.source().summary_of(block.index, block.key.as_ref());
            let table = summary.and_then(|summary| self.read_table(&summary, block));
            table.is_none_or(|table| table.outlines(0).any(|it| is_wanted(it.header)))
        };
        let block = self
            .blocks
            .iter()
            .rfind(|it| !it.is_empty() && it.first.seq <= start && may_have(it))?;
        Some(block.first.seq..=block.last.seq.min(start))
    }

    /// Returns the sequence range, from `start` on, of the first block that may have a message with
    /// an id.
    pub(super) fn next_block_with_ids(&self, start: u64) -> Option<RangeInclusive<u64>> {
        let has_none = |block: &Block| {
            let summary = || self.source().summary_of(block.index, block.key.as_ref());
            block.is_empty()
                || block.is_without_ids
                || summary().is_some_and(|summary| summary.block().is_without_ids)
        };
        let block =
            self.blocks.range(self.position_at_or_after(start)..).find(|it| !has_none(it))?;
        Some(block.first.seq.max(start)..=block.last.seq)
    }
}
