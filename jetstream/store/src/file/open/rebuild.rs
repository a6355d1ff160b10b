//! Recovers a store from its blocks when there is no valid index file.
//!
//! Ordinary blocks do not depend on earlier ones, so they are read in parallel, which is most of
//! the work. The results are then merged in order. Unusual blocks (corrupt, needing a key change,
//! or with repeated sequences) are read again during the merge. An ordinary block with a summary is
//! not read at all.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::error::StoreResult;
use crate::file::FileStore;
use crate::file::block::Mark;
use crate::file::block::block_scan::{Findings, Tombstone};
use crate::file::contents::subject_totals::SubjectTotals;
use crate::file::directory::length_file::SavedSums;
use crate::file::directory::store_files::BlockKey;
use crate::file::format::files::{disk_error, numbers_of};
use crate::file::format::index_db::IndexFile;
use crate::file::removal::remove::Removal;
use crate::file::summary::Summary;
use jetstream_api::config::PersistMode;
use jetstream_disk::DirEntry;
use jetstream_util::parallel::{ParallelFor, all_computed};

/// The maximum number of sequences that a skip may cover within a block. A longer skip gets its own
/// block.
const MAX_TRAILING_GAP: u64 = 64 << 10;

/// How many blocks are read ahead.
const AHEAD: usize = 4;

impl FileStore {
    /// Reads every block or its summary, on the threads of `parallel_for`. Returns the numbers of
    /// the blocks whose summaries were not used, for [`FileStore::discard_unused_summaries`].
    /// `entries` lists the message directory.
    pub(super) fn recover_from_blocks(
        &mut self,
        entries: &[DirEntry],
        prior: Option<&IndexFile>,
        sums: &SavedSums,
        parallel_for: &ParallelFor,
    ) -> StoreResult<Vec<u32>> {
        self.drop_index_file()?;
        let numbers = numbers_of(entries, ".blk");
        let mut damaged_unit = None;
        if self.config.resumes_from_last_message() && self.config.allow_atomic {
            damaged_unit = self.cut_unfinished_unit(&numbers, prior)?;
        }

        let totals = SubjectTotals::default();
        let (source, summaries) = (self.source(), &self.maintenance.summaries);
        let places: Vec<usize> = (0..numbers.len()).collect();
        let ordinary = all_computed(parallel_for, &places, |at| {
            if let Some(later) = numbers.get(at + AHEAD).filter(|it| !summaries.has(**it)) {
                self.files.disk().read_ahead(&self.files.paths().block(*later));
            }
            source.read_ordinary(numbers[*at], sums.of(numbers[*at]), &totals)
        });
        let mut unused = BTreeSet::from_iter(summaries.blocks());

        let mut findings = Findings::default();
        let mut before = Mark::default();
        let mut miscounted = false;
        for (number, ordinary) in numbers.iter().zip(ordinary) {
            let is_last = numbers.last() == Some(number);
            match ordinary {
                Some(mut read) if read.first().is_none_or(|first| first > before.seq) => {
                    if read.is_from_summary && !is_last {
                        unused.remove(number);
                    }
                    let first = read.first();
                    if first.is_none() {
                        read.block.restart_after(before);
                    }
                    findings.append(read.findings, first);
                    self.blocks.push_back(read.block);
                }
                read => {
                    miscounted |= read.is_some();
                    self.maintenance.summaries.evict(*number);
                    if is_last && self.config.resumes_from_last_message() {
                        self.block_repair().cut_at_unwritten(*number, before.seq, prior)?;
                    }
                    let block = self.block_repair().recover_block(
                        *number,
                        is_last,
                        before,
                        sums.of(*number),
                        &mut findings,
                        &totals,
                    )?;
                    self.blocks.extend(block);
                }
            }
            if let Some(block) = self.blocks.back()
                && block.last().seq >= before.seq
            {
                before = block.last();
            }
        }
        self.mark_remote_blocks(true)?;
        let unused = Vec::from_iter(unused);
        let former = self.read_unused_summaries(&unused)?;

        totals.move_to(&mut self.subjects);
        self.maintenance.next_block_index = numbers.last().map_or(1, |last| last.saturating_add(1));
        self.block_repair().remove_orphan_keys(entries, &numbers);
        let mut last = findings.last;
        self.totals.messages = self.blocks.iter().map(|block| block.messages()).sum();
        self.totals.bytes = self.blocks.iter().map(|block| block.bytes()).sum();

        let mut restore_last = false;
        let rolls_back =
            self.config.num_replicas > 1 || self.config.persist_mode == PersistMode::Async;
        if let Some(prior) = prior {
            if prior.last_seq > last.seq && !rolls_back {
                last = Mark { seq: prior.last_seq, timestamp: prior.last_time };
                restore_last = true;
            }
            self.loss_check().compare_with_index(prior, &numbers, restore_last, &mut findings);
        }
        for block in former.iter().map(Summary::block) {
            if block.last().seq > last.seq && !rolls_back {
                last = block.last();
                restore_last = true;
            }
        }
        if let Some(end) = damaged_unit.filter(|end| end.seq > last.seq) {
            // The tombstone for the restored sequence also keeps a later start from cutting the unit.
            findings.lost_ranges.push((last.seq + 1, end.seq));
            (last, restore_last) = (end, true);
        }
        self.loss_check().compare_with_summaries(former, last.seq, &mut findings);

        self.totals.last = last;
        self.settle_last_block(last)?;
        self.totals.select_first(&self.blocks);
        if miscounted {
            self.rebuild_subjects();
        }
        if last.seq == 0 && self.totals.messages == 0 {
            self.totals.first = Mark::default();
        }
        if restore_last {
            self.append_tombstone(last.seq, last.timestamp)?;
        }

        self.lost.add_findings(&self.blocks, &findings, prior);
        self.apply_tombstones(&mut findings.tombstones)?;
        self.record_lost_subjects(&findings, prior);
        self.lost.report_findings(&mut self.effects, &self.config, &findings);
        if let Some(last_block) = numbers.last() {
            self.lost.report_missing_end(
                &mut self.effects,
                *last_block,
                self.maintenance.summaries.has(*last_block),
                prior,
            );
        }

        for repeated in &findings.repeated {
            let block = self.blocks.position_of(repeated.seq).and_then(|at| self.blocks.get(at));
            if !block.is_some_and(|block| block.is_live(repeated.seq)) {
                // Without a tombstone, the duplicate would count as a message once the earlier
                // block is gone.
                self.append_tombstone(repeated.seq, repeated.timestamp)?;
            }
        }

        self.index.mark_stale();
        Ok(unused)
    }

    /// Remembers the subjects of the corrupt messages that were not removed anyway.
    fn record_lost_subjects(&mut self, findings: &Findings, prior: Option<&IndexFile>) {
        if self.is_log {
            return;
        }
        let last = self.totals.last.seq;
        for (seq, subject) in &findings.damaged {
            let is_at_end = *seq > last && prior.is_none_or(|prior| prior.last_seq < *seq);
            if is_at_end || self.lost.sequences().contains(seq) {
                self.record_lost_subject(subject, *seq);
            }
        }
    }

    /// Remembers the subjects that have fewer messages than the `prior` index lists, if the block of
    /// their last message has lost anything. A record that is cut off or zeroed shows no subject.
    pub(super) fn record_subjects_missing_from(&mut self, prior: &IndexFile) {
        if self.is_log || self.lost.sequences().is_empty() {
            return;
        }
        // A message that a lost message had displaced is back, and must not make up for the loss.
        let mut revived: BTreeMap<Vec<u8>, u64> = BTreeMap::new();
        for seq in self.live_despite(prior) {
            // A message that cannot be read is not counted for its subject either.
            if let Some(Ok(message)) =
                self.blocks.position_of(seq).map(|at| self.read_message(seq, at))
            {
                *revived.entry(message.subject().to_vec()).or_default() += 1;
            }
        }
        for listed in prior.subjects.iter() {
            let expected = listed.total + revived.get(listed.subject).unwrap_or(&0);
            if self.subjects.find(listed.subject).is_some_and(|now| now.total >= expected) {
                continue;
            }
            let at = prior.blocks.binary_search_by_key(&listed.last_block, |block| block.index);
            let Ok(block) = at.map(|at| &prior.blocks[at]) else { continue };
            let lost = self.lost.sequences().range(..=block.last_seq).next_back();
            if let Some(lost) = lost.filter(|lost| **lost >= block.first_seq) {
                self.record_lost_subject(listed.subject, *lost);
            }
        }
    }

    /// Returns the live messages that the `prior` index lists as removed.
    pub(super) fn live_despite(&self, prior: &IndexFile) -> Vec<u64> {
        let mut found = Vec::new();
        for listed in &prior.blocks {
            let Some(position) = self.blocks.position_of_block(listed.index) else { continue };
            let block = &self.blocks[position];
            let live = std::iter::successors(block.next_live(0), |seq| block.next_live(seq + 1));
            let known = live.take_while(|seq| *seq <= listed.last_seq);
            found.extend(
                known.filter(|seq| *seq < listed.first_seq || listed.deleted.contains(*seq)),
            );
        }
        found
    }

    /// Reads the summaries that recovery has not used, except summaries whose blocks have their
    /// full length. These summaries show what a missing or truncated file contained.
    fn read_unused_summaries(&mut self, unused: &[u32]) -> StoreResult<Vec<Summary>> {
        let mut found = Vec::new();
        for &number in unused {
            let Some(BlockKey { key, .. }) = self.source().block_key(number)? else { continue };
            let len =
                self.blocks.position_of_block(number).map(|at| self.blocks[at].file().raw_len());
            match self.source().read_summary(number, key) {
                Ok(read) => found.extend(read.filter(|it| len < Some(it.block().file().raw_len()))),
                Err(error) if len.is_some() => {
                    self.effects
                        .warn(format!("Could not read the summary of block {number}: {error}"));
                }
                Err(error) => {
                    return Err(disk_error("read", &self.files.paths().summary(number), &error));
                }
            }
        }
        Ok(found)
    }

    /// Makes the last block end at the stream's last sequence.
    fn settle_last_block(&mut self, last: Mark) -> StoreResult<()> {
        let mut previous = Mark::default();
        for block in self.blocks.iter_mut() {
            if block.is_empty() {
                block.empty_at(if block.last().seq > previous.seq {
                    block.last()
                } else {
                    previous
                });
            }
            previous = block.last();
        }

        let Some(block) = self.blocks.back_mut() else { return Ok(()) };
        if block.last().seq >= last.seq {
            return Ok(());
        }
        if block.is_empty() || last.seq - block.last().seq <= MAX_TRAILING_GAP {
            block.extend_to(last);
        } else {
            self.roll()?;
        }
        Ok(())
    }

    fn apply_tombstones(&mut self, tombstones: &mut Vec<Tombstone>) -> StoreResult<()> {
        // Of several tombstones for a sequence, keep the one in the last block.
        tombstones.sort_unstable_by_key(|tombstone| (tombstone.seq, Reverse(tombstone.block)));
        tombstones.dedup_by_key(|tombstone| tombstone.seq);

        for tombstone in tombstones.iter() {
            let position = self.blocks.position_of(tombstone.seq);
            let block = position.and_then(|at| self.blocks.get(at));
            let precedes = block.is_some_and(|block| block.index() > tombstone.block);
            if let Some(target) =
                block.map(|block| block.index()).filter(|it| *it < tombstone.block)
            {
                self.reclaimer.pin(tombstone.block, target, 1);
            }
            if let Some(position) = position {
                self.load_outlines(position)?;
            }
            let removed = self.take_out(tombstone.seq, Removal::Replay)?;
            self.lost.remove(tombstone.seq);
            // A tombstone is kept only while an earlier block holds its message. If the message is
            // in a later block instead, the message would reappear once the tombstone's block is
            // removed, so the tombstone is written again. No store writes such files.
            if precedes && removed.is_some() {
                self.append_tombstone(tombstone.seq, tombstone.timestamp)?;
            }
        }
        Ok(())
    }
}
