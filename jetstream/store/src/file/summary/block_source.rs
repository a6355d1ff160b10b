//! Read-only access to the files of a store's blocks: their keys, their summaries and their
//! records.

use std::io;
use std::ops::RangeInclusive;

use super::Summary;
use super::summaries::Summaries;
use crate::error::StoreResult;
use crate::file::block::block_scan::{BlockScan, Findings, Tombstone};
use crate::file::block::message_table::MessageTable;
use crate::file::block::summary_file::Part;
use crate::file::block::{Block, Mark, summary_file};
use crate::file::contents::block_list::BlockList;
use crate::file::contents::subject_totals::SubjectTotals;
use crate::file::directory::lost::LostMessages;
use crate::file::directory::store_files::{BlockKey, StoreFiles};
use crate::file::directory::store_keys::StoreKeys;
use crate::file::format::encryption::{AssetKey, EncryptionConfig};
use crate::file::format::files::{disk_error, read_block};
use crate::file::format::index_db::IndexedSubjects;
use crate::file::format::length_sums::{LengthCheck, LengthSums};
use crate::file::format::record::NamedHash;
use crate::file::format::scan::scan_verified;
use jetstream_disk::{if_exists, staging_path};

/// A block that was read in parallel, with its stream-wide findings.
pub(in crate::file) struct ScannedBlock {
    pub block: Block,
    pub findings: Findings,
    pub is_from_summary: bool,
}

impl ScannedBlock {
    /// Returns the first sequence that the block's file assigns, or `None` if the file has only
    /// tombstones.
    pub(in crate::file) fn first(&self) -> Option<u64> {
        (self.block.last().seq > 0).then_some(self.block.file().first_seq())
    }
}

/// The parts of a store that are needed to read a block or its summary. The threads of a recovery
/// share this value.
#[derive(Clone, Copy)]
pub(in crate::file) struct BlockSource<'a> {
    files: &'a StoreFiles,
    encryption: Option<&'a EncryptionConfig>,
    stream: &'a str,
    summaries: &'a Summaries,
}

impl<'a> BlockSource<'a> {
    pub(in crate::file) fn new(
        files: &'a StoreFiles,
        keys: &'a StoreKeys,
        stream: &'a str,
        summaries: &'a Summaries,
    ) -> Self {
        BlockSource { files, encryption: keys.encryption(), stream, summaries }
    }

    pub(in crate::file) fn files(&self) -> &'a StoreFiles {
        self.files
    }

    pub(in crate::file) fn hash_for_block(&self, index: u32) -> NamedHash {
        NamedHash::for_block(self.stream, index)
    }

    /// See [`StoreFiles::block_key`].
    pub(in crate::file) fn block_key(&self, index: u32) -> StoreResult<Option<BlockKey>> {
        self.files.block_key(self.encryption, self.stream, index)
    }

    /// Reads a block or its summary, and counts its subjects. Returns `None` if reading fails, or
    /// if the block needs more than a plain scan, for example a repair or a new key. `sums` are
    /// the saved sums of the block's lengths.
    pub(in crate::file) fn read_ordinary(
        &self,
        number: u32,
        sums: LengthSums,
        totals: &SubjectTotals,
    ) -> Option<ScannedBlock> {
        let path = self.files.paths().block(number);
        let BlockKey { key, convert: false } = self.block_key(number).ok()?? else { return None };
        if self.files.disk().try_exists(&staging_path(&path)).ok()? {
            return None;
        }

        if let Some(summary) = self.summary_of(number, key.as_ref()) {
            totals.add_counts(summary.subjects(), number);
            let (mut block, findings) = summary.into_parts();
            block.file_mut().learn_length_sums(sums);
            return Some(ScannedBlock { block, findings, is_from_summary: true });
        }

        let hash = NamedHash::for_block(self.stream, number);
        let mut content =
            read_block(self.files.disk().as_ref(), &path, key.as_ref(), &hash).ok()?;
        if let LengthCheck::Restored(_) = sums.restore(&mut content, &hash).ok()? {
            return None;
        }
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
        scan.block.describe(&content, key);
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

    /// Reads a summary file without looking at its block. Returns `None` if it is not valid.
    pub(in crate::file) fn read_summary(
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
        if let Some(packed) = self.summaries.cached(block.index(), part) {
            return Ok(summary_file::decompress(&packed));
        }

        let path = self.files.paths().summary(block.index());
        let Some(packed) = summary_file::read(self.files.disk().as_ref(), &path, part, block)?
        else {
            return Ok(None);
        };
        if let Some(cache) = self.summaries.cache() {
            cache.insert(block.index(), part, &packed);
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
        summary
            .describes(self.files.disk().as_ref(), &self.files.paths().block(number))
            .ok()?
            .then_some(summary)
    }

    /// Whether a block's summary file has an intact head, table and index, and agrees with the block.
    pub(in crate::file) fn has_complete_summary(&self, block: &Block) -> bool {
        let path = self.files.paths().summary(block.index());
        let summary = self.summary_of(block.index(), block.file().key());
        summary.is_some_and(|summary| self.read_table(&summary, block).is_some())
            && matches!(
                summary_file::read_directory(self.files.disk().as_ref(), &path, block),
                Ok(Some(_))
            )
    }

    /// Returns the live messages of a block by subject, if the block's summary makes loading the
    /// block unnecessary.
    pub(in crate::file) fn listed_subjects(&self, block: &Block) -> Option<IndexedSubjects> {
        if let Some(table) = block.cached().table() {
            return Some(table.live_subjects(block));
        }
        let summary = self.summary_unless_loaded(block)?;
        if summary.block().messages() == block.messages() {
            return Some(summary.into_subjects());
        }
        Some(self.read_table(&summary, block)?.live_subjects(block))
    }

    /// Returns the table of a block's valid summary. If there is no table, or after an error, the
    /// caller reads the block itself.
    pub(in crate::file) fn read_table(
        &self,
        summary: &Summary,
        block: &Block,
    ) -> Option<MessageTable> {
        let content = self.read_part(Part::Table, block).ok()??;
        summary.decode_table(&content).filter(|table| table.covers(block))
    }

    /// The valid summary of a block that is not in memory.
    pub(in crate::file) fn summary_unless_loaded(&self, block: &Block) -> Option<Summary> {
        if block.is_loaded() {
            return None;
        }
        self.summary_of(block.index(), block.file().key())
    }

    /// The tombstones in the summary of a block; none without a valid summary.
    pub(in crate::file) fn listed_tombstones(&self, block: &Block) -> StoreResult<Vec<Tombstone>> {
        let index = block.index();
        let read = if_exists(self.read_summary(index, block.file().key().cloned()));
        let read =
            read.map_err(|error| disk_error("read", &self.files.paths().summary(index), &error))?;
        let parts = read.flatten().map(Summary::into_parts);
        Ok(parts.map_or_else(Vec::new, |(_, findings)| findings.tombstones))
    }

    /// Returns the sequence range, up to `start`, of the last block that may have a message from a
    /// wanted source.
    pub(in crate::file) fn previous_block_from_source(
        &self,
        blocks: &BlockList,
        lost: &LostMessages,
        start: u64,
        is_wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Option<RangeInclusive<u64>> {
        if lost.awaiting_repair().is_some() {
            // Skip no block, because the caller's search must fail when it reaches a lost message
            // that awaits its repair.
            return Some(0..=start);
        }

        let may_have = |block: &Block| {
            let summary = self.summary_of(block.index(), block.file().key());
            let table = summary.and_then(|summary| self.read_table(&summary, block));
            table.is_none_or(|table| table.outlines(0).any(|it| is_wanted(it.header)))
        };
        let block =
            blocks.iter().rfind(|it| !it.is_empty() && it.first().seq <= start && may_have(it))?;
        Some(block.first().seq..=block.last().seq.min(start))
    }

    /// Whether the block or its summary shows that none of its records has a message id.
    pub(in crate::file) fn is_without_ids(&self, block: &Block) -> bool {
        let summary = || self.summary_of(block.index(), block.file().key());
        block.is_without_ids() || summary().is_some_and(|summary| summary.block().is_without_ids())
    }

    /// Returns the sequence range, from `start` on, of the first block that may have a message with
    /// an id. The ids of a remote block have left the duplicate window for good.
    pub(in crate::file) fn next_block_with_ids(
        &self,
        blocks: &BlockList,
        start: u64,
    ) -> Option<RangeInclusive<u64>> {
        let has_none = |block: &Block| {
            block.is_empty() || block.file().is_remote() || self.is_without_ids(block)
        };
        let block = blocks.range(blocks.position_at_or_after(start)..).find(|it| !has_none(it))?;
        Some(block.first().seq.max(start)..=block.last().seq)
    }
}
