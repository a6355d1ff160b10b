//! Detecting missing and truncated blocks during recovery.
//!
//! A scan finds only the corruption within the files that exist. An earlier index file and the
//! summaries of the blocks also show which messages the files should have contained.

use crate::file::FileStore;
use crate::file::block::block_scan::{Findings, Tombstone};
use crate::file::contents::block_list::BlockList;
use crate::file::contents::totals::Totals;
use crate::file::format::index_db::{IndexFile, IndexedBlock};
use crate::file::summary::Summary;
use jetstream_api::config::{RetentionPolicy, StreamConfig};

/// Compares the recovered blocks with earlier descriptions of the store. It changes only the
/// [`Findings`] that it is given.
pub(super) struct LossCheck<'a> {
    blocks: &'a BlockList,
    totals: &'a Totals,
    config: &'a StreamConfig,
    now: i64,
}

impl FileStore {
    pub(super) fn loss_check(&self) -> LossCheck<'_> {
        LossCheck {
            blocks: &self.blocks,
            totals: &self.totals,
            config: &self.config,
            now: self.now.wall.nanos(),
        }
    }
}

impl LossCheck<'_> {
    /// Adds to `findings` the messages that the `prior` index file lists but the blocks lack.
    /// `numbers` are the numbers of the block files. Messages after the last recovered sequence
    /// count as lost only if `includes_end` is set.
    pub(super) fn compare_with_index(
        &self,
        prior: &IndexFile,
        numbers: &[u32],
        includes_end: bool,
        findings: &mut Findings,
    ) {
        let expected = self.expected_blocks(prior, numbers, findings);
        missing_from(expected, numbers, findings.last.seq, includes_end, findings);
        self.find_shortened(prior, findings);
    }

    /// Adds to `findings` the messages up to `last` and the tombstones that these summaries list
    /// but the blocks lack.
    pub(super) fn compare_with_summaries(
        &self,
        summaries: Vec<Summary>,
        last: u64,
        findings: &mut Findings,
    ) {
        let mut missing_bytes = 0;
        for (listed, of_block) in summaries.into_iter().map(Summary::into_parts) {
            let found = self
                .blocks
                .position_of_block(listed.index())
                .map_or(0, |at| self.blocks[at].bytes());
            missing_bytes += listed.bytes().saturating_sub(found);

            let live = std::iter::successors(listed.next_live(0), |seq| listed.next_live(seq + 1));
            for seq in live.filter(|seq| *seq <= last && self.blocks.position_of(*seq).is_none()) {
                match findings.lost_ranges.last_mut() {
                    Some((_, end)) if *end + 1 == seq => *end = seq,
                    _ => findings.lost_ranges.push((seq, seq)),
                }
            }

            // Assign the summary's tombstones to block 0, which precedes all messages. Recovery
            // then writes a tombstone again if no real block still has it.
            let tombstones = of_block.tombstones.into_iter();
            findings.tombstones.extend(tombstones.map(|it| Tombstone { block: 0, ..it }));
        }
        findings.lost_bytes = findings.lost_bytes.max(missing_bytes);
    }

    /// Returns the blocks of an index whose absence means data loss. The Go server keeps an
    /// outdated index while limits or retention remove the oldest blocks.
    fn expected_blocks<'a>(
        &self,
        prior: &'a IndexFile,
        numbers: &[u32],
        findings: &Findings,
    ) -> &'a [IndexedBlock] {
        let is_outdated = findings.last.seq > prior.last_seq;
        if !is_outdated {
            return &prior.blocks;
        }
        let Some(first) = numbers.first() else { return &prior.blocks };

        // The totals still include the messages that have tombstones, so subtract those messages.
        let config = self.config;
        let deleted =
            findings.tombstones.iter().filter(|it| self.blocks.position_of(it.seq).is_some());
        let deleted = deleted.count() as u64;
        let reaches = |held: u64, limit: i64| limit > 0 && held >= limit.unsigned_abs();
        let is_full = reaches(self.totals.messages.saturating_sub(deleted), config.max_msgs)
            || (deleted == 0 && reaches(self.totals.bytes, config.max_bytes));

        // A stream at `max_bytes` has less free room than the size of the last removed message.
        // That size is unknown, so use the average message size.
        let average = |bytes: u64, messages: u64| bytes / messages.max(1);
        let usual_len = average(self.totals.bytes, self.totals.messages)
            .min(average(prior.bytes, prior.messages));
        let is_nearly_full = deleted == 0
            && reaches(self.totals.bytes + usual_len.saturating_sub(1), config.max_bytes);
        // These kinds of removal leave no evidence in the files, so an unreplicated store assumes
        // that they explain a missing block. A replica reports the block as lost, and asks its
        // peers.
        let may_be_consumed = config.num_replicas <= 1
            && (is_nearly_full
                || config.max_msgs_per_subject > 0
                || config.retention != RetentionPolicy::Limits);

        let was_dropped = |listed: &&IndexedBlock| {
            let age = self.now.saturating_sub(listed.last_time);
            let has_expired = config.max_age > 0 && age >= config.max_age;
            listed.index < *first && (is_full || has_expired || may_be_consumed)
        };
        let dropped = prior.blocks.iter().take_while(was_dropped).count();
        &prior.blocks[dropped..]
    }

    /// Finds blocks that are too short for the messages that an up-to-date index lists. An outdated
    /// index is ignored, because the Go server compacts blocks without removing the index.
    fn find_shortened(&self, prior: &IndexFile, findings: &mut Findings) {
        let end = self.blocks.back().map(|block| (block.index(), block.file().last_checksum()));
        if end != Some((prior.last_block, prior.last_checksum)) {
            return;
        }

        let mut missing_bytes = 0;
        for listed in &prior.blocks {
            let found = self.blocks.position_of_block(listed.index).map(|at| &self.blocks[at]);
            let (len, last) =
                found.map_or((0, 0), |block| (block.file().raw_len(), block.last().seq));
            let first_missing = listed.first_seq.max(last + 1);
            if len < listed.bytes && first_missing <= listed.last_seq {
                findings.lost_ranges.push((first_missing, listed.last_seq));
                missing_bytes += listed.bytes - len;
            }
        }
        findings.lost_bytes = findings.lost_bytes.max(missing_bytes);
    }
}

/// Finds messages that the index lists as live but that no block holds. These are the messages of
/// missing blocks (dropping a block would have removed the index) and, if `behind` is set, the
/// messages after the last sequence found.
fn missing_from(
    expected: &[IndexedBlock],
    numbers: &[u32],
    last: u64,
    behind: bool,
    findings: &mut Findings,
) {
    for listed in expected {
        if listed.messages() == 0 {
            continue;
        }
        let absent = numbers.binary_search(&listed.index).is_err();
        let from = if absent {
            findings.lost_bytes += listed.bytes;
            listed.first_seq
        } else if behind && listed.last_seq > last {
            listed.first_seq.max(last + 1)
        } else {
            continue;
        };
        findings.lost_ranges.push((from, listed.last_seq));
    }
}
