//! The rules by which the space of removed messages is reclaimed.
//!
//! A removed message stays in its block's file as a *dead record* until that file is rewritten or
//! unlinked. Until then it *pins* its tombstone, which may lie in a later block: without the
//! tombstone, recovery would bring the message back. [`Reclaimer`] counts these pins. The reclaimer
//! decides which blocks may be unlinked, which are worth a rewrite, and when; `compaction` does the
//! work.
//!
//! Invariants:
//! * A pinned tombstone is counted, unless its block is *unread*. Counts may be too high.
//! * No block with a pinned tombstone is dropped, and no unread block is rewritten.
//! * A rewrite frees at least half as many bytes as it writes.

use jetstream_util::time::Instant;
use std::collections::BTreeMap;
use std::time::Duration;

use crate::file::block::Block;
use crate::file::contents::block_list::BlockList;
use crate::file::contents::block_size::{BlockSize, MIN_BLOCK_SIZE};
use crate::file::format::record::EMPTY_RECORD_LEN;

const TOMBSTONE_BYTES: u64 = EMPTY_RECORD_LEN as u64;
/// This many reclaimable bytes are freed without waiting for the periodic pass.
pub(in crate::file) const URGENT_BYTES: u64 = 1 << 20;
/// The pause after a pass. Most blocks of a busy queue become empty during the pause, and then need
/// no rewrite.
const PAUSE: Duration = Duration::from_secs(1);
/// The pause after a pass that has failed, for example for lack of disk space.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Which blocks a pass rewrites.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::file) enum Scope {
    /// Blocks whose rewrite frees [`URGENT_BYTES`], and empty blocks, because each empty block
    /// keeps the next block on the disk.
    Urgent,
    /// All blocks that are worth a rewrite.
    All,
}

/// Tombstone counts, keyed by the block that holds their dead records.
pub(in crate::file) type Tombstones = BTreeMap<u32, u64>;

/// The accounting for the content of a block's file other than live messages.
#[derive(Debug, Default)]
struct Ledger {
    /// The block comes from an index file, which does not list tombstones.
    is_unread: bool,
    /// The pinned tombstones in this file.
    tombstones: Tombstones,
    /// The bytes of `tombstones`.
    held_bytes: u64,
    /// The bytes of the tombstones that this file pins in later files.
    pinned_bytes: u64,
    /// The [`overhead`] that the file had when it was last known to contain no dead record.
    clean_overhead: u64,
    /// The part of `clean_overhead` that marks the end of the block or of the stream.
    marker_bytes: u64,
}

/// Decides when block files are rewritten or unlinked. The module documentation gives its rules.
#[derive(Debug, Default)]
pub(in crate::file) struct Reclaimer {
    /// The ledgers by block number. A block without an entry has the default ledger.
    ledgers: BTreeMap<u32, Ledger>,
    wanted: Option<Scope>,
    paused_until: Option<Instant>,
    /// The last block for which the current pass has failed.
    failed_through: Option<u32>,
    /// The bytes of the blocks dropped since the last pass.
    dropped_bytes: u64,
}

/// The bytes of a block's records that are not live messages.
fn overhead(block: &Block) -> u64 {
    block.file().raw_len().saturating_sub(block.bytes())
}

impl Reclaimer {
    /// Records tombstones in block `holder` for dead records in the earlier block `target`.
    pub(in crate::file) fn pin(&mut self, holder: u32, target: u32, count: u64) {
        assert!(target < holder, "block {target} cannot pin tombstones in block {holder}");
        let ledger = self.ledgers.entry(holder).or_default();
        *ledger.tombstones.entry(target).or_default() += count;
        ledger.held_bytes += count * TOMBSTONE_BYTES;
        self.ledgers.entry(target).or_default().pinned_bytes += count * TOMBSTONE_BYTES;
    }

    /// Records that the tombstones and dead records in a block's file are not known.
    pub(in crate::file) fn mark_unread(&mut self, block: &Block) {
        self.clear_tombstones(block.index());
        let ledger = self.ledgers.entry(block.index()).or_default();
        // If the file's length equals the size of its live messages, the file contains nothing
        // else.
        ledger.is_unread = block.file().raw_len() != block.bytes();
        ledger.clean_overhead = 0;
        ledger.marker_bytes = 0;
    }

    /// Records all tombstones in a block's file for which [`Reclaimer::is_pinned_by`] holds.
    pub(in crate::file) fn record_read(&mut self, holder: u32, tombstones: &Tombstones) {
        self.clear_tombstones(holder);
        self.ledgers.entry(holder).or_default().is_unread = false;
        for (target, count) in tombstones {
            self.pin(holder, *target, *count);
        }
    }

    /// Records that a block's file has only what a rewrite keeps.
    pub(in crate::file) fn record_clean(&mut self, block: &Block) {
        self.unpin(block.index());
        let ledger = self.ledgers.entry(block.index()).or_default();
        assert!(!ledger.is_unread, "block {} was rewritten unread", block.index());
        ledger.clean_overhead = overhead(block);
        ledger.marker_bytes = overhead(block).saturating_sub(ledger.held_bytes);
    }

    /// Records that the next sync unlinks a block, before any block that is dropped later.
    pub(in crate::file) fn record_dropped(&mut self, block: &Block) {
        let held_bytes = self.ledgers.get(&block.index()).map_or(0, |ledger| ledger.held_bytes);
        assert!(block.is_empty() && held_bytes == 0, "block {} is still needed", block.index());
        self.forget(block.index());

        // Dropped blocks are unlinked only by a sync, and a replica may not sync for minutes. A
        // pass includes a sync.
        self.dropped_bytes += block.file().raw_len();
        if self.dropped_bytes >= URGENT_BYTES {
            self.request(Scope::Urgent);
        }
    }

    /// Forgets a block that a purge or a truncation removes.
    pub(in crate::file) fn forget(&mut self, index: u32) {
        self.clear_tombstones(index);
        self.unpin(index);
        self.ledgers.remove(&index);
    }

    /// Whether the tombstones in block `holder` for sequences of the earlier `target` must stay.
    pub(in crate::file) fn is_pinned_by(&self, holder: u32, target: &Block) -> bool {
        let Some(ledger) = self.ledgers.get(&holder) else { return false };
        if !ledger.is_unread {
            return ledger.tombstones.contains_key(&target.index());
        }
        let clean = self.ledgers.get(&target.index()).map_or(0, |ledger| ledger.clean_overhead);
        target.file().raw_len() != target.bytes() + clean
    }

    /// Whether block `holder` may have tombstones that the `earlier` blocks pin.
    pub(super) fn is_pinned<'a>(
        &self,
        holder: u32,
        mut earlier: impl Iterator<Item = &'a Block>,
    ) -> bool {
        let Some(ledger) = self.ledgers.get(&holder) else { return false };
        ledger.held_bytes > 0
            || (ledger.is_unread && earlier.any(|target| self.is_pinned_by(holder, target)))
    }

    /// Whether a pass of this scope rewrites a block. Reading the block may change the answer.
    pub(in crate::file) fn is_worth_rewriting(&self, block: &Block, scope: Scope) -> bool {
        let is_urgent = block.is_empty() || overhead(block) >= block.bytes().max(URGENT_BYTES);
        if scope == Scope::Urgent && !is_urgent {
            return false;
        }

        let unlisted = Ledger::default();
        let ledger = self.ledgers.get(&block.index()).unwrap_or(&unlisted);
        let garbage = overhead(block).saturating_sub(ledger.held_bytes + ledger.marker_bytes);
        // The tombstones that the block must keep count only by half. Otherwise a chain of blocks,
        // each of which holds as many tombstones as it pins, would never be rewritten.
        garbage + ledger.pinned_bytes > block.bytes() + ledger.held_bytes / 2
    }

    /// Whether the last block is worth closing early, so that it can be rewritten. Less than
    /// `tolerated` bytes of garbage are never worth it.
    pub(super) fn is_worth_closing(&self, last: &Block, tolerated: u64) -> bool {
        overhead(last) >= tolerated.max(last.bytes()) && self.is_worth_rewriting(last, Scope::All)
    }

    /// Requests a pass if `block` urgently needs a rewrite. `block` must not be the last block.
    pub(in crate::file) fn consider(&mut self, block: &Block) {
        if self.wanted.is_none()
            && !block.file().is_remote()
            && self.is_worth_rewriting(block, Scope::Urgent)
        {
            self.request(Scope::Urgent);
        }
    }

    /// Requests a pass of at least this scope.
    pub(super) fn request(&mut self, scope: Scope) {
        self.wanted = self.wanted.max(Some(scope));
    }

    /// When the requested pass is due, and its scope.
    pub(in crate::file) fn next_pass(&self, now: Instant) -> Option<(Instant, Scope)> {
        Some((self.paused_until.unwrap_or(now), self.wanted?))
    }

    /// Makes the current pass continue after a block that could not be rewritten.
    pub(in crate::file) fn pass_over(&mut self, index: u32) {
        self.failed_through = self.failed_through.max(Some(index));
    }

    /// The lowest number of a block that the current pass may still rewrite.
    pub(in crate::file) fn lowest_untried(&self) -> u32 {
        self.failed_through.map_or(0, |index| index.saturating_add(1))
    }

    /// Records that a pass has ended. The pass is repeated if it has skipped a block.
    pub(in crate::file) fn end_pass(&mut self, now: Instant) {
        if self.failed_through.is_some() {
            return self.postpone_pass(now);
        }
        self.wanted = None;
        self.dropped_bytes = 0;
        self.paused_until = Some(now.saturating_add(PAUSE));
    }

    /// Records a pass that has failed, and is to be repeated.
    pub(in crate::file) fn postpone_pass(&mut self, now: Instant) {
        self.failed_through = None;
        self.paused_until = Some(now.saturating_add(RETRY_INTERVAL));
    }

    /// Panics unless the sums agree with the pins, and only blocks that exist have a ledger.
    pub(in crate::file) fn check_invariants(&self, exists: impl Fn(u32) -> bool) {
        let mut pinned = Tombstones::new();
        for (index, ledger) in self.ledgers.iter().rev() {
            assert!(exists(*index), "block {index} is gone");
            assert_eq!(
                ledger.held_bytes,
                ledger.tombstones.values().sum::<u64>() * TOMBSTONE_BYTES
            );
            assert_eq!(ledger.pinned_bytes, pinned.remove(index).unwrap_or(0) * TOMBSTONE_BYTES);
            for (target, count) in &ledger.tombstones {
                *pinned.entry(*target).or_default() += count;
            }
        }
        assert!(pinned.is_empty(), "blocks that are gone pin tombstones: {pinned:?}");
    }

    /// Stops counting the tombstones in block `holder`.
    fn clear_tombstones(&mut self, holder: u32) {
        let Some(ledger) = self.ledgers.get_mut(&holder) else { return };
        ledger.held_bytes = 0;
        for (target, count) in std::mem::take(&mut ledger.tombstones) {
            let target = self.ledgers.get_mut(&target).expect("a block that pins has a ledger");
            target.pinned_bytes -= count * TOMBSTONE_BYTES;
        }
    }

    /// Stops counting the tombstones that block `target` pins.
    fn unpin(&mut self, target: u32) {
        let Some(ledger) = self.ledgers.get_mut(&target) else { return };
        let mut left = std::mem::take(&mut ledger.pinned_bytes);
        for (_, holder) in self.ledgers.range_mut(target..) {
            if left == 0 {
                break;
            }
            let bytes = holder.tombstones.remove(&target).unwrap_or(0) * TOMBSTONE_BYTES;
            holder.held_bytes -= bytes;
            left -= bytes;
        }
    }

    /// Requests a compaction pass if any block is worth a rewrite.
    pub(in crate::file) fn look_for_garbage(
        &mut self,
        blocks: &BlockList,
        block_size: &BlockSize,
        now: Instant,
    ) {
        if self.is_last_worth_closing(blocks, block_size, now)
            || self.next_to_compact(blocks, 0, Scope::All).is_some()
        {
            self.request(Scope::All);
        }
    }

    /// Whether the last block has so much garbage that it should be closed early and rewritten.
    pub(in crate::file) fn is_last_worth_closing(
        &self,
        blocks: &BlockList,
        block_size: &BlockSize,
        now: Instant,
    ) -> bool {
        let tolerated =
            if block_size.has_oversized_block(blocks, now) { MIN_BLOCK_SIZE } else { URGENT_BYTES };
        blocks.back().is_some_and(|last| self.is_worth_closing(last, tolerated))
    }

    /// The position of the first local block from number `lowest` on that is worth a rewrite.
    pub(in crate::file) fn next_to_compact(
        &self,
        blocks: &BlockList,
        lowest: u32,
        scope: Scope,
    ) -> Option<usize> {
        let start = blocks.partition_point(|block| block.index() < lowest);
        (start..blocks.len().saturating_sub(1))
            .filter(|position| !blocks[*position].file().is_remote())
            .find(|position| self.is_worth_rewriting(&blocks[*position], scope))
    }

    /// Whether a block may hold tombstones for messages in the files of blocks before it.
    pub(in crate::file) fn has_needed_tombstones(
        &self,
        blocks: &BlockList,
        position: usize,
    ) -> bool {
        self.is_pinned(blocks[position].index(), blocks.range(..position))
    }
}
