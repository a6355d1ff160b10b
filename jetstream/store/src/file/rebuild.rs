//! Recovers a store from its blocks when there is no valid index file.
//!
//! Ordinary blocks do not depend on earlier ones, so they are read in parallel, which is most of
//! the work. The results are then merged in order. Unusual blocks (corrupt, needing a key change,
//! or with repeated sequences) are read again during the merge. An ordinary block with a summary is
//! not read at all.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use bytes::Bytes;

use super::FileStore;
use super::block::{Block, MAX_SPAN, Mark};
use super::block_scan::{BlockScan, Findings, Tombstone};
use super::encryption::{AssetKey, EncryptionConfig};
use super::files::{
    BlockContent, Paths, disk_error, numbered, numbers_of, read_block, replace_block,
};
use super::index_db::{IndexFile, IndexedBlock};
use super::purge::each_record;
use super::record::{NamedHash, NewRecord, RecordKind, find_next};
use super::remove::Removal;
use super::scan::{find_unwritten, last_before_damage, scan_verified};
use super::subject_totals::SubjectTotals;
use super::summaries::Summaries;
use super::summary::Summary;
use crate::StoreEffect;
use crate::error::{StoreError, StoreResult};
use jetstream_api::config::{PersistMode, RetentionPolicy};
use jetstream_api::types::MAX_SEQUENCE;
use jetstream_disk::{
    DirEntry, Disk, Durability, OpenMode, if_exists, remove_file_if_exists, staging_path,
    written_len,
};
use jetstream_util::parallel::{ParallelFor, all_computed};

/// The maximum number of sequences that a skip may cover within a block. A longer skip gets its own
/// block.
const MAX_TRAILING_GAP: u64 = 64 << 10;

/// How many blocks are read ahead.
const AHEAD: usize = 4;

/// A block's key, and whether the key must be replaced.
pub(super) struct BlockKey {
    pub key: Option<AssetKey>,
    pub convert: bool,
}

/// The parts of a store that are needed to read a block.
#[derive(Clone, Copy)]
pub(super) struct Source<'a> {
    pub disk: &'a dyn Disk,
    pub paths: &'a Paths,
    encryption: Option<&'a EncryptionConfig>,
    pub stream: &'a str,
    pub summaries: &'a Summaries,
}

/// A block that was read in parallel, with its stream-wide findings.
struct ScannedBlock {
    block: Block,
    findings: Findings,
    is_from_summary: bool,
}

impl ScannedBlock {
    /// Returns the first sequence that the block's file assigns, or `None` if the file has only
    /// tombstones.
    fn first(&self) -> Option<u64> {
        (self.block.last.seq > 0).then_some(self.block.file_first)
    }
}

impl Source<'_> {
    /// Returns the key of a block, or `Ok(None)` if the key file cannot be decrypted.
    /// [`BlockKey::key`] is `None` if the block is not encrypted.
    pub(super) fn block_key(&self, index: u32) -> StoreResult<Option<BlockKey>> {
        let path = self.paths.block_key(index);
        let file = match self.disk.read(&path) {
            Ok(file) => Some(file),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(disk_error("read", &path, &error)),
        };
        match (self.encryption, file) {
            (None, None) => Ok(Some(BlockKey { key: None, convert: false })),
            (None, Some(_)) => Err(StoreError::NoMainKey),
            (Some(_), None) => Ok(Some(BlockKey { key: None, convert: true })),
            (Some(encryption), Some(file)) => {
                let context = format!("{}:{index}", self.stream);
                match encryption.open_key_file(&context, &file) {
                    Ok((key, convert)) => Ok(Some(BlockKey { key: Some(key), convert })),
                    Err(_) => Ok(None),
                }
            }
        }
    }

    /// Reads a block or its summary, and counts its subjects. Returns `None` if the block is
    /// unusual or reading fails.
    fn read_ordinary(&self, number: u32, totals: &SubjectTotals) -> Option<ScannedBlock> {
        let path = self.paths.block(number);
        let BlockKey { key, convert: false } = self.block_key(number).ok()?? else { return None };
        if self.disk.try_exists(&staging_path(&path)).ok()? {
            return None;
        }

        if let Some(summary) = self.summary_of(number, key.as_ref()) {
            totals.add_counts(summary.subjects(), number);
            let (block, findings) = summary.into_parts();
            return Some(ScannedBlock { block, findings, is_from_summary: true });
        }

        let hash = NamedHash::for_block(self.stream, number);
        let content = read_block(self.disk, &path, key.as_ref(), &hash).ok()?;
        let mut findings = Findings::default();
        let mut scan = BlockScan::new(&content.data, number, hash.clone(), Mark::default());
        let cache = self.summaries.cache_for_scan(number);
        scan.outlines = cache.is_some().then(Vec::new);
        scan_verified(&content.data, &hash, &mut |item| scan.take(item, &mut findings));
        scan.finish(&mut findings);
        if !scan.is_ordinary() || content.damage.is_some() {
            return None;
        }

        totals.add(&scan.subjects, number);
        describe(&mut scan.block, &content, key);
        let (block, findings) = match cache {
            Some(cache) => {
                let summary = Summary::new(scan, findings, content.file_len);
                summary.keep_in(cache);
                summary.into_parts()
            }
            None => (scan.block, findings),
        };
        Some(ScannedBlock { block, findings, is_from_summary: false })
    }
}

/// Shortens a file durably.
fn truncate(disk: &dyn Disk, path: &Path, len: usize) -> io::Result<()> {
    let file = disk.open(path, OpenMode::ReadWrite)?;
    file.set_len(len as u64)?;
    file.sync_data()
}

/// Sets a block's key, lengths and checksum from its file.
fn describe(block: &mut Block, content: &BlockContent, key: Option<AssetKey>) {
    block.key = key;
    block.set_written(&content.data);
    block.sealed = content.compressed;
}

impl FileStore {
    pub(super) fn source(&self) -> Source<'_> {
        Source {
            disk: self.disk.as_ref(),
            paths: &self.paths,
            encryption: self.encryption.as_ref(),
            stream: &self.config.name,
            summaries: &self.maintenance.summaries,
        }
    }

    /// Reads every block or its summary, on the threads of `parallel_for`. Returns the blocks
    /// for [`FileStore::discard_unused_summaries`]. `entries` lists the message directory.
    pub(super) fn recover_from_blocks(
        &mut self,
        entries: &[DirEntry],
        prior: Option<&IndexFile>,
        parallel_for: &ParallelFor,
    ) -> StoreResult<Vec<u32>> {
        self.drop_index_file()?;
        let numbers = numbers_of(entries, ".blk");

        let totals = SubjectTotals::default();
        let source = self.source();
        let places: Vec<usize> = (0..numbers.len()).collect();
        let ordinary = all_computed(parallel_for, &places, |at| {
            if let Some(later) = numbers.get(at + AHEAD).filter(|it| !source.summaries.has(**it)) {
                self.disk.read_ahead(&self.paths.block(*later));
            }
            source.read_ordinary(numbers[*at], &totals)
        });
        let mut unused = BTreeSet::from_iter(source.summaries.blocks());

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
                        read.block.last = before;
                        read.block.file_first = before.seq + 1;
                        read.block.set_empty();
                    }
                    findings.append(read.findings, first);
                    self.blocks.push_back(read.block);
                }
                read => {
                    miscounted |= read.is_some();
                    self.maintenance.summaries.evict(*number);
                    if is_last && self.config.resumes_from_last_message() {
                        self.cut_at_unwritten(*number, before.seq, prior)?;
                    }
                    self.recover_block(*number, is_last, before, &mut findings, &totals)?;
                }
            }
            if let Some(block) = self.blocks.back()
                && block.last.seq >= before.seq
            {
                before = block.last;
            }
        }
        let unused = Vec::from_iter(unused);
        let former = self.read_unused_summaries(&unused)?;

        totals.move_to(&mut self.subjects);
        self.maintenance.next_block_index = numbers.last().map_or(1, |last| last.saturating_add(1));
        self.remove_orphan_keys(entries, &numbers);
        let mut last = findings.last;
        self.totals.messages = self.blocks.iter().map(|block| block.messages).sum();
        self.totals.bytes = self.blocks.iter().map(|block| block.bytes).sum();

        let mut restore_last = false;
        let rolls_back =
            self.config.num_replicas > 1 || self.config.persist_mode == PersistMode::Async;
        if let Some(prior) = prior {
            if prior.last_seq > last.seq && !rolls_back {
                last = Mark { seq: prior.last_seq, timestamp: prior.last_time };
                restore_last = true;
            }
            let expected = self.expected_blocks(prior, &numbers, &findings);
            missing_from(expected, &numbers, findings.last.seq, restore_last, &mut findings);
            self.find_shortened(prior, &mut findings);
        }
        for block in former.iter().map(Summary::block) {
            if block.last.seq > last.seq && !rolls_back {
                last = block.last;
                restore_last = true;
            }
        }
        self.compare_with_summaries(former, last.seq, &mut findings);

        self.totals.last = last;
        self.settle_last_block(last)?;
        self.select_first();
        if miscounted {
            self.rebuild_subjects();
        }
        if last.seq == 0 && self.totals.messages == 0 {
            self.totals.first = Mark::default();
        }
        if restore_last {
            self.append_tombstone(last.seq, last.timestamp)?;
        }

        self.record_lost(&findings, prior);
        self.apply_tombstones(&mut findings.tombstones)?;
        self.report_lost(&findings, prior);
        if let Some(last_block) = numbers.last() {
            self.report_missing_end(*last_block, prior);
        }

        for repeated in &findings.repeated {
            let block = self.position_of(repeated.seq).and_then(|at| self.blocks.get(at));
            if !block.is_some_and(|block| block.is_live(repeated.seq)) {
                // Without a tombstone, the duplicate would count as a message once the earlier
                // block is gone.
                self.append_tombstone(repeated.seq, repeated.timestamp)?;
            }
        }

        self.index.mark_stale();
        Ok(unused)
    }

    /// Reads the summaries that recovery has not used, except summaries whose blocks have their
    /// full length. These summaries show what a missing or truncated file contained.
    fn read_unused_summaries(&mut self, unused: &[u32]) -> StoreResult<Vec<Summary>> {
        let mut found = Vec::new();
        for &number in unused {
            let Some(BlockKey { key, .. }) = self.source().block_key(number)? else { continue };
            let len = self.position_of_block(number).map(|at| self.blocks[at].raw_len);
            match self.source().read_summary(number, key) {
                Ok(read) => found.extend(read.filter(|it| len < Some(it.block().raw_len))),
                Err(error) if len.is_some() => {
                    self.warn(format!("Could not read the summary of block {number}: {error}"));
                }
                Err(error) => return Err(disk_error("read", &self.paths.summary(number), &error)),
            }
        }
        Ok(found)
    }

    /// Adds to `findings` the messages up to `last` and the tombstones that these summaries list
    /// but the blocks lack.
    fn compare_with_summaries(&self, summaries: Vec<Summary>, last: u64, findings: &mut Findings) {
        let mut missing_bytes = 0;
        for (listed, of_block) in summaries.into_iter().map(Summary::into_parts) {
            let found = self.position_of_block(listed.index).map_or(0, |at| self.blocks[at].bytes);
            missing_bytes += listed.bytes.saturating_sub(found);

            let live = std::iter::successors(listed.next_live(0), |seq| listed.next_live(seq + 1));
            for seq in live.filter(|seq| *seq <= last && self.position_of(*seq).is_none()) {
                match findings.lost_ranges.last_mut() {
                    Some((_, end)) if *end + 1 == seq => *end = seq,
                    _ => findings.lost_ranges.push((seq, seq)),
                }
            }

            // Block 0 precedes all messages, so the tombstones that no block has are written again.
            let tombstones = of_block.tombstones.into_iter();
            findings.tombstones.extend(tombstones.map(|it| Tombstone { block: 0, ..it }));
        }
        findings.lost_bytes = findings.lost_bytes.max(missing_bytes);
    }

    /// Reports a loss of unknown size if the last block has a summary, which proves that a later
    /// block existed.
    fn report_missing_end(&mut self, last_block: u32, prior: Option<&IndexFile>) {
        let is_listed = prior.is_some_and(|prior| prior.last_block > last_block);
        if self.maintenance.summaries.has(last_block) && !is_listed {
            self.warn(format!("The message blocks after {last_block}.blk are missing"));
            if self.lost.sequences.is_empty() {
                self.report_unreadable();
            }
        }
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

        // The totals still count the messages that have tombstones.
        let config = &self.config;
        let deleted = findings.tombstones.iter().filter(|it| self.position_of(it.seq).is_some());
        let deleted = deleted.count() as u64;
        let reaches = |held: u64, limit: i64| limit > 0 && held >= limit.unsigned_abs();
        let is_full = reaches(self.totals.messages.saturating_sub(deleted), config.max_msgs)
            || (deleted == 0 && reaches(self.totals.bytes, config.max_bytes));

        // A byte limit leaves less free room than the size of the last removed message, and that
        // size is unknown.
        let average = |bytes: u64, messages: u64| bytes / messages.max(1);
        let usual_len = average(self.totals.bytes, self.totals.messages)
            .min(average(prior.bytes, prior.messages));
        let is_nearly_full = deleted == 0
            && reaches(self.totals.bytes + usual_len.saturating_sub(1), config.max_bytes);
        // These removals leave no evidence. A replica need not guess, because it asks its peers.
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
    /// index proves nothing, because the Go server compacts blocks without removing the index.
    fn find_shortened(&self, prior: &IndexFile, findings: &mut Findings) {
        let end = self.blocks.back().map(|block| (block.index, block.last_checksum));
        if end != Some((prior.last_block, prior.last_checksum)) {
            return;
        }

        let mut missing_bytes = 0;
        for listed in &prior.blocks {
            let found = self.position_of_block(listed.index).map(|at| &self.blocks[at]);
            let (len, last) = found.map_or((0, 0), |block| (block.raw_len, block.last.seq));
            let first_missing = listed.first_seq.max(last + 1);
            if len < listed.bytes && first_missing <= listed.last_seq {
                findings.lost_ranges.push((first_missing, listed.last_seq));
                missing_bytes += listed.bytes - len;
            }
        }
        findings.lost_bytes = findings.lost_bytes.max(missing_bytes);
    }

    /// Makes the last block end at the stream's last sequence.
    fn settle_last_block(&mut self, last: Mark) -> StoreResult<()> {
        let mut previous = Mark::default();
        for block in &mut self.blocks {
            if block.is_empty() {
                block.last = if block.last.seq > previous.seq { block.last } else { previous };
                block.set_empty();
            }
            previous = block.last;
        }

        let Some(block) = self.blocks.back_mut() else { return Ok(()) };
        if block.last.seq >= last.seq {
            return Ok(());
        }
        if block.is_empty() {
            block.last = last;
            block.set_empty();
        } else if last.seq - block.last.seq <= MAX_TRAILING_GAP {
            block.deleted.insert_range(block.last.seq + 1..=last.seq);
            block.last = last;
        } else {
            self.roll()?;
        }
        Ok(())
    }

    /// Truncates the last block if a power loss has kept a later write and lost an earlier write.
    /// Otherwise the stream would resume after the gap. `before` is the highest sequence of the
    /// earlier blocks.
    fn cut_at_unwritten(
        &mut self,
        number: u32,
        before: u64,
        prior: Option<&IndexFile>,
    ) -> StoreResult<()> {
        let Some(BlockKey { key, .. }) = self.source().block_key(number)? else { return Ok(()) };
        let (path, hash) = (self.paths.block(number), self.hash_for_block(number));
        let unreadable = |error: io::Error| disk_error("read", &path, &error);
        let content =
            read_block(self.disk.as_ref(), &path, key.as_ref(), &hash).map_err(unreadable)?;
        if content.compressed {
            return Ok(());
        }
        let file = self.disk.read(&path).map_err(unreadable)?;
        let Some((offset, last)) = find_unwritten(&content.data, &file, &hash) else {
            return Ok(());
        };

        // An index lists only synced messages, so zeros among those messages are corruption.
        let last = last.max(before);
        if prior.is_some_and(|prior| prior.last_seq > last) {
            return Ok(());
        }
        self.warn(format!(
            "Message block {number}.blk has an incomplete write after sequence {last}: discarding \
             the last {} bytes",
            file.len() - offset
        ));
        truncate(self.disk.as_ref(), &path, offset)
            .map_err(|error| disk_error("truncate", &path, &error))
    }

    fn recover_block(
        &mut self,
        number: u32,
        is_last: bool,
        before: Mark,
        findings: &mut Findings,
        totals: &SubjectTotals,
    ) -> StoreResult<()> {
        let path = self.paths.block(number);
        let Some(BlockKey { mut key, convert }) = self.source().block_key(number)? else {
            findings.lost_bytes += self.file_len(&path)?;
            return self.set_aside(number, "its key file cannot be opened");
        };

        let hash = self.hash_for_block(number);
        let mut content = read_block(self.disk.as_ref(), &path, key.as_ref(), &hash)
            .map_err(|error| disk_error("read", &path, &error))?;
        let converted = self
            .finish_conversion(number, &content, &key, &hash)
            .map_err(|error| disk_error("convert", &path, &error))?;
        if let Some((staged_key, staged)) = converted {
            content = staged;
            key = staged_key;
        }

        // A block whose key file is missing looks corrupt, but is not.
        let is_readable = !convert || key.is_some() || has_record(&content.data, &hash);
        if self.is_log && is_readable && !content.compressed {
            self.skip_damaged_end(number, key.as_ref(), findings.last.seq, &mut content.data)
                .map_err(|error| disk_error("write", &path, &error))?;
        }

        let known_repeats = findings.repeated.len();
        let mut scan = BlockScan::new(&content.data, number, hash.clone(), before);
        scan_verified(&content.data, &hash, &mut |item| scan.take(item, findings));
        let is_plain = !content.compressed && content.damage.is_none();
        let only_end = is_plain && scan.damaged_bytes > 0 && scan.is_sound_to_its_end();
        let ends_in_torn_record = only_end && is_last && scan.ends_in_torn_record();
        if ends_in_torn_record {
            scan.pass_over_end();
        }
        scan.cut_off(content.missing);
        scan.finish(findings);

        let is_unreadable = !content.data.is_empty() || content.missing > 0;
        if scan.records == 0 && is_unreadable && !ends_in_torn_record {
            return self.set_aside(number, "no record of it can be proved");
        }

        totals.add(&scan.subjects, number);
        let BlockScan { mut block, damaged_bytes, end, .. } = scan;
        describe(&mut block, &content, key);
        let damaged = damaged_bytes > 0 || content.damage.is_some();
        let converts = convert || (self.encryption.is_some() && block.key.is_none());
        if damaged {
            self.warn(format!(
                "Message block {number}.blk is damaged: {damaged_bytes} bytes hold no provable \
                 record"
            ));
        }

        // A repeated sequence would count as a message once the earlier block is gone.
        let drops_repeats = findings.repeated.len() > known_repeats
            && self.keep_copy(number, "it repeats sequences of an earlier block");
        if only_end && !converts && !drops_repeats {
            self.cut_end(&mut block, &content.data, end);
        } else if damaged || converts || drops_repeats {
            let sound =
                sound_records(&content.data, &block.hash, drops_repeats.then_some(before.seq));
            self.replace_recovered(&mut block, sound, converts)?;
        }

        if self.has_file(&staging_path(&path))? {
            // The block is intact, so a failed removal costs only space.
            let _ = remove_file_if_exists(self.disk.as_ref(), &staging_path(&path));
        }
        self.blocks.push_back(block);
        Ok(())
    }

    /// If a block ends in damage, appends a skip of the next sequence to its file and to `data`.
    /// `before` is the highest sequence of the earlier blocks.
    fn skip_damaged_end(
        &self,
        number: u32,
        key: Option<&AssetKey>,
        before: u64,
        data: &mut Bytes,
    ) -> io::Result<()> {
        let path = self.paths.block(number);
        let hash = self.hash_for_block(number);
        let written = written_len(&self.disk.read(&path)?);
        let Some(last) = last_before_damage(data, written, &hash) else { return Ok(()) };

        let mut skip = Vec::new();
        let offset = data.len() as u64;
        let seq = last.max(before).saturating_add(1).min(MAX_SEQUENCE);
        NewRecord::skip(seq, self.now).encode(&mut skip, &hash);
        *data = [&data[..], &skip[..]].concat().into();
        if let Some(key) = key {
            key.apply_keystream(&mut skip, offset);
        }

        let file = self.disk.open(&path, OpenMode::ReadWrite)?;
        file.write_at(&skip, offset)?;
        file.sync_data()
    }

    /// Truncates a block after its last record. Truncating needs no disk space.
    fn cut_end(&mut self, block: &mut Block, content: &Bytes, end: usize) {
        let path = self.paths.block(block.index);
        if let Err(error) = truncate(self.disk.as_ref(), &path, end) {
            // The trailing bytes are skipped whenever the block is read. Nothing can be appended
            // after them.
            block.sealed = true;
            self.warn(format!("Could not cut {}: {error}", path.display()));
            return;
        }
        block.set_written(&content[..end]);
    }

    /// An encryption conversion interrupted between its two renames leaves a key that does not fit
    /// the block. Uses the staged block instead, or reads the block as unencrypted.
    fn finish_conversion(
        &mut self,
        number: u32,
        content: &BlockContent,
        key: &Option<AssetKey>,
        hash: &NamedHash,
    ) -> io::Result<Option<(Option<AssetKey>, BlockContent)>> {
        if key.is_none() || content.data.is_empty() || has_record(&content.data, hash) {
            return Ok(None);
        }
        let path = self.paths.block(number);
        let staged = staging_path(&path);
        if let Some(found) = if_exists(read_block(self.disk.as_ref(), &staged, key.as_ref(), hash))?
            && has_record(&found.data, hash)
        {
            self.disk.rename(&staged, &path)?;
            self.syncs.names_changed();
            return Ok(Some((key.clone(), found)));
        }
        let plain = read_block(self.disk.as_ref(), &path, None, hash)?;
        Ok(has_record(&plain.data, hash).then_some((None, plain)))
    }

    /// Rewrites a block that is corrupt or must be re-encrypted.
    fn replace_recovered(
        &mut self,
        block: &mut Block,
        content: Vec<u8>,
        convert: bool,
    ) -> StoreResult<()> {
        let path = self.paths.block(block.index);
        let mut staged_key = None;
        if convert && let Some(encryption) = &self.encryption {
            let context = format!("{}:{}", self.config.name, block.index);
            let random = &mut self.random;
            let fill = &mut |bytes: &mut [u8]| random.fill(bytes);
            staged_key = Some(match &block.key {
                Some(old) => encryption.reseal(&context, old, fill),
                None => encryption.generate(&context, fill),
            });
        }

        let result = match &staged_key {
            None => replace_block(self.disk.as_ref(), &path, block.key.as_ref(), content.clone()),
            Some((key, file)) => self.convert_files(block.index, key, file, content.clone()),
        };
        self.syncs.names_changed();

        match result {
            Ok(()) => {
                if let Some((key, _)) = staged_key {
                    block.key = Some(key);
                }
                block.sealed = false;
                block.set_written(&content);
                Ok(())
            }
            Err(error) if staged_key.is_some() => Err(disk_error("convert", &path, &error)),
            Err(error) => {
                // The corrupt bytes stay in place and are skipped whenever the block is read.
                // Nothing can be appended after them.
                block.sealed = true;
                self.warn(format!("Could not rewrite {}: {error}", path.display()));
                Ok(())
            }
        }
    }

    /// Installs a new key and the block encrypted with that key. The block is staged before the key
    /// is replaced, so that either the staged block or the old block always matches the key.
    fn convert_files(
        &self,
        index: u32,
        key: &AssetKey,
        key_file: &[u8],
        mut content: Vec<u8>,
    ) -> io::Result<()> {
        let path = self.paths.block(index);
        let staged = staging_path(&path);
        key.apply_keystream(&mut content, 0);
        let file = self.disk.open(&staged, OpenMode::CreateTruncate)?;
        file.write_at(&content, 0)?;
        file.sync_data()?;
        drop(file);
        self.disk.sync_dir(&self.paths.msgs)?;
        self.disk.write_atomic(&self.paths.block_key(index), key_file, Durability::Lazy)?;
        self.disk.rename(&staged, &path)?;
        self.disk.sync_dir(&self.paths.msgs)
    }

    /// Renames an unusable block to `.bad`, so that no server deletes data that an operator might
    /// still recover.
    pub(super) fn set_aside(&mut self, number: u32, reason: &str) -> StoreResult<()> {
        self.warn(format!("Message block {number}.blk is set aside: {reason}"));
        for path in [self.paths.block(number), self.paths.block_key(number)] {
            let mut aside = path.clone().into_os_string();
            aside.push(".bad");
            if_exists(self.disk.rename(&path, Path::new(&aside)))
                .map_err(|error| disk_error("rename", &path, &error))?;
        }
        self.syncs.names_changed();
        Ok(())
    }

    /// Keeps a block's file as `.bad` too, before a rewrite drops valid records. Returns whether
    /// that copy exists.
    fn keep_copy(&mut self, number: u32, reason: &str) -> bool {
        let paths = [self.paths.block(number), self.paths.block_key(number)];
        let kept = paths.iter().try_for_each(|path| {
            let mut aside = path.clone().into_os_string();
            aside.push(".bad");
            remove_file_if_exists(self.disk.as_ref(), Path::new(&aside))?;
            if_exists(self.disk.hard_link(path, Path::new(&aside))).map(drop)
        });
        self.syncs.names_changed();
        self.warn(match &kept {
            Ok(()) => format!("Message block {number}.blk is kept as {number}.blk.bad: {reason}"),
            Err(error) => {
                format!("Could not keep a copy of {number}.blk, although {reason}: {error}")
            }
        });
        kept.is_ok()
    }

    fn remove_orphan_keys(&mut self, entries: &[DirEntry], numbers: &[u32]) {
        for entry in entries {
            if let Some(number) = numbered(&entry.name, ".key")
                && numbers.binary_search(&number).is_err()
                && !self.maintenance.summaries.has(number)
            {
                let path = self.paths.msgs.join(&entry.name);
                let _ = remove_file_if_exists(self.disk.as_ref(), &path);
                self.syncs.names_changed();
            }
        }
    }

    fn record_lost(&mut self, findings: &Findings, prior: Option<&IndexFile>) {
        self.lost.bytes += findings.lost_bytes;
        for (first, last) in &findings.lost_ranges {
            let mut seq = *first;
            while seq <= *last && (self.lost.sequences.len() as u64) < MAX_SPAN {
                if self.position_of(seq).is_none()
                    && prior.is_none_or(|prior| !was_dead(prior, seq))
                {
                    self.lost.sequences.insert(seq);
                }
                seq += 1;
            }
        }
    }

    /// Reports the corruption, unless it is known to affect only removed messages.
    fn report_lost(&mut self, findings: &Findings, prior: Option<&IndexFile>) {
        // Applying a tombstone may have found corruption before all other removals were known.
        self.effects.retain(|effect| !matches!(effect, StoreEffect::Unreadable { .. }));

        let (messages, bytes) = (self.lost.sequences.len(), self.lost.bytes);
        let is_unexplained =
            findings.lost_bytes > 0 && findings.lost_ranges.is_empty() && prior.is_none();
        if messages > 0 || is_unexplained {
            let mut text = format!("Recovery could not read {messages} messages ({bytes} bytes)");
            if self.config.num_replicas > 1 {
                text.push_str("; other replicas may have them, or know that they were removed");
            }
            text.push_str("; if those bytes recorded deletions, the deleted messages may be back");
            self.warn(text);
            self.report_unreadable();
        }
    }

    fn apply_tombstones(&mut self, tombstones: &mut Vec<Tombstone>) -> StoreResult<()> {
        // Of several tombstones for a sequence, keep the one in the last block.
        tombstones.sort_unstable_by_key(|tombstone| (tombstone.seq, Reverse(tombstone.block)));
        tombstones.dedup_by_key(|tombstone| tombstone.seq);

        for tombstone in tombstones.iter() {
            let position = self.position_of(tombstone.seq);
            let block = position.and_then(|at| self.blocks.get(at));
            let precedes = block.is_some_and(|block| block.index > tombstone.block);
            if let Some(target) = block.map(|block| block.index).filter(|it| *it < tombstone.block)
            {
                self.reclaimer.pin(tombstone.block, target, 1);
            }
            if let Some(position) = position {
                self.load_outlines(position)?;
            }
            let removed = self.take_out(tombstone.seq, Removal::Replay)?;
            self.lost.sequences.remove(&tombstone.seq);
            // A tombstone's block is kept only for the sake of earlier blocks. If the message is in
            // a later block, which no store writes, the message would reappear once the tombstone's
            // block is removed.
            if precedes && removed.is_some() {
                self.append_tombstone(tombstone.seq, tombstone.timestamp)?;
            }
        }
        Ok(())
    }
}

/// Whether the index covers `seq` and lists no live message for it.
fn was_dead(prior: &IndexFile, seq: u64) -> bool {
    let live = |block: &IndexedBlock| {
        seq >= block.first_seq && seq <= block.last_seq && !block.deleted.contains(seq)
    };
    seq <= prior.last_seq && !prior.blocks.iter().any(live)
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

fn has_record(data: &Bytes, hash: &NamedHash) -> bool {
    find_next(data, 0, hash, &|_| true).is_some()
}

/// The valid records of a block, concatenated.
/// With `after`, the messages up to that sequence are left out.
fn sound_records(data: &Bytes, hash: &NamedHash, after: Option<u64>) -> Vec<u8> {
    let mut sound = Vec::with_capacity(data.len());
    each_record(data, hash, |record, bytes| {
        if record.kind != RecordKind::Message || Some(record.seq) > after {
            sound.extend_from_slice(bytes);
        }
    });
    sound
}
