//! Selecting the records that survive the compaction of a block.

use crate::file::block::Mark;
use crate::file::contents::block_list::BlockList;
use crate::file::format::record::{DEPENDENT_TIME, NewRecord, RecordKind};
use crate::file::format::scan::each_record;
use crate::file::pending::reclaimer::{Reclaimer, Tombstones};
use jetstream_util::work_counter;

/// The new content of a block: its live messages, the tombstones that are still needed, and the
/// records that mark the end of the block or of the stream.
#[derive(Default)]
pub(super) struct KeptRecords {
    content: Vec<u8>,
    tombstones: Tombstones,
    ends_in_skip: bool,
    is_everything: bool,
}

impl KeptRecords {
    /// Selects the records to keep from `content`, the records of the block at `position`. `last`
    /// is the stream's last sequence with its timestamp.
    pub(super) fn select(
        blocks: &BlockList,
        reclaimer: &Reclaimer,
        position: usize,
        content: &[u8],
        last: Mark,
    ) -> KeptRecords {
        let block = &blocks[position];

        let mut kept = KeptRecords::default();

        let mut previous = 0;
        let mut had_last = false;
        let mut keeps_last = false;
        each_record(content, block.file().hash(), |raw, bytes| {
            work_counter::count(1);
            had_last |= raw.seq == last.seq;
            // A Go server does not take the last sequence from a tombstone, and would reuse it.
            let is_dead_end = raw.seq == last.seq && raw.seq > previous && !block.is_live(raw.seq);
            let kind = match raw.kind {
                RecordKind::Message if is_dead_end => RecordKind::Erased,
                kind => kind,
            };
            // Tombstones and skips are re-encoded, because a record that has overwritten a message
            // is as long as that message.
            match kind {
                RecordKind::Message => {
                    let is_repeated = raw.seq <= previous;
                    previous = previous.max(raw.seq);
                    if is_repeated || !block.is_live(raw.seq) {
                        return;
                    }
                    kept.content.extend_from_slice(bytes);
                    keeps_last |= raw.seq == last.seq;
                }
                RecordKind::Tombstone => {
                    let Some(target) = blocks.earlier_block_of(raw.seq, position) else { return };
                    if !reclaimer.is_pinned_by(block.index(), target) {
                        return;
                    }
                    *kept.tombstones.entry(target.index()).or_default() += 1;
                    // The message on which the tombstone depended is durable now. Corruption of the
                    // record that precedes the tombstone in the new file must not void it.
                    let is_dependent = raw.timestamp == DEPENDENT_TIME;
                    let time = if is_dependent { target.last().timestamp } else { raw.timestamp };
                    let tombstone = NewRecord::tombstone(raw.seq, time);
                    tombstone.encode(&mut kept.content, block.file().hash());
                    keeps_last |= raw.seq == last.seq;
                }
                RecordKind::Erased if raw.seq == block.last().seq && !block.is_live(raw.seq) => {
                    NewRecord::skip(raw.seq, raw.timestamp)
                        .encode(&mut kept.content, block.file().hash());
                    kept.ends_in_skip = true;
                    keeps_last |= raw.seq == last.seq && raw.timestamp == last.timestamp;
                }
                RecordKind::Erased => {}
            }
        });

        if had_last && !keeps_last {
            // Otherwise the stream might reuse its last sequence after a restart.
            NewRecord::tombstone(last.seq, last.timestamp)
                .encode(&mut kept.content, block.file().hash());
        }
        kept.is_everything = kept.content == content;
        kept
    }

    /// Returns the numbers of kept tombstones, by the block that holds their dead records.
    pub(super) fn tombstones(&self) -> &Tombstones {
        &self.tombstones
    }

    /// Whether a skip record marks where the block ends.
    pub(super) fn ends_in_skip(&self) -> bool {
        self.ends_in_skip
    }

    /// Whether the block has no other records, so that a rewrite would remove nothing.
    pub(super) fn is_everything(&self) -> bool {
        self.is_everything
    }

    pub(super) fn into_content(self) -> Vec<u8> {
        self.content
    }
}
