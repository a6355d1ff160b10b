//! The summary of a block, which stores the result of scanning the block's file so that recovery
//! need not repeat the scan.
//!
//! ```text
//! u8 version | u8 flags: 1 compressed, 2 no message has an id
//! uvarint length of the file | uvarint length of its records | uvarint lowest sequence
//! uvarint highest sequence, tombstones included | varint its time
//! uvarint tombstones { varint sequence - previous | varint time - previous }
//! uvarint marks { uvarint offset - previous | uvarint sequence - previous }
//! the content of an index file for this block alone
//! ```
//! This is the head of the summary file (`summary_file`). A [`MessageTable`] and a [`BlockIndex`]
//! follow the head.
//!
//! A summary describes the file, not the stream: it also counts messages that were removed since.
//! The `summaries` module defines when a block has a summary.

pub(super) mod block_source;
pub(super) mod summaries;
mod summary_cache;
pub(super) mod suspect_blocks;

use std::io;
use std::path::Path;

use self::summary_cache::SummaryCache;
use crate::RandomSource;
use crate::file::block::block_file::FileFacts;
use crate::file::block::block_index::{BlockIndex, EncodedIndex, Pages, SubjectGroups};
use crate::file::block::block_scan::{BlockScan, Findings, Tombstone};
use crate::file::block::marks::Marks;
use crate::file::block::message_table::MessageTable;
use crate::file::block::summary_file::Part;
use crate::file::block::{Block, Mark, summary_file};
use crate::file::format::encryption::AssetKey;
use crate::file::format::files::MAX_BLOCK_CONTENT;
use crate::file::format::index_db::{IndexFile, IndexedBlock, IndexedSubject, IndexedSubjects};
use crate::file::format::record::{CHECKSUM_LEN, Checksum};
use jetstream_api::types::MAX_SEQUENCE;
use jetstream_disk::{Disk, OpenMode, read_full_at};
use jetstream_util::s2;
use jetstream_util::varint::{put_uvarint, put_varint, take_uvarint, take_varint};

const VERSION: u8 = 4;
const COMPRESSED: u8 = 1;
const WITHOUT_IDS: u8 = 2;

/// The result of scanning a block that is intact and does not depend on earlier blocks.
pub(super) struct Summary {
    file_len: u64,
    block: Block,
    findings: Findings,
    subjects: IndexedSubjects,
    marks: Marks,
    /// The encoded table of a summary that is yet to be written.
    table: Option<Vec<u8>>,
}

impl Summary {
    /// Creates the summary of a finished scan. The scanned block must have the key, lengths and
    /// checksum of its file.
    pub(super) fn new(scan: BlockScan<'_>, findings: Findings, file_len: u64) -> Summary {
        let groups = SubjectGroups::of(&scan.subjects);
        Summary::with_groups(scan, &groups, findings, file_len)
    }

    /// The content of the summary file for a finished scan, with the directory of its index.
    /// Returns `None` if the summary is too long to be worth writing.
    pub(super) fn file_of(
        scan: BlockScan<'_>,
        findings: Findings,
        file_len: u64,
        random: &mut dyn RandomSource,
    ) -> Option<(Vec<u8>, Option<BlockIndex>)> {
        let groups = SubjectGroups::of(&scan.subjects);
        let sequences = scan.outlines.as_ref().map(|outlines| {
            let block = &scan.block;
            let live = std::iter::successors(block.next_live(0), |seq| block.next_live(seq + 1));
            let with_subject = live.zip(outlines).filter(|(_, it)| !it.subject.is_empty());
            Vec::from_iter(with_subject.map(|(seq, _)| seq))
        });

        let summary = Summary::with_groups(scan, &groups, findings, file_len);
        let Summary { block, marks, table, .. } = &summary;
        let mut file =
            summary_file::build(&summary.encode_head(), table.as_deref(), block, random)?;
        let index = sequences.and_then(|sequences| {
            let seal = &mut |content: &[u8]| summary_file::seal(content, block, random);
            let index = EncodedIndex::new(block, file_len, &groups, &sequences, marks, seal)?;
            let pages = summary_file::append_index(&mut file, &index, block, random)?;
            BlockIndex::decode(&index.directory, Pages::File(pages), block)
        });
        Some((file, index))
    }

    fn with_groups(
        scan: BlockScan<'_>,
        groups: &SubjectGroups<'_>,
        findings: Findings,
        file_len: u64,
    ) -> Summary {
        let outlines = scan.outlines.as_deref();
        let table = outlines.and_then(|outlines| MessageTable::encode(outlines, &groups.places));

        let mut subjects = IndexedSubjects::default();
        for &(subject, total) in &groups.counts {
            subjects.push(IndexedSubject { subject, total, first_block: 0, last_block: 0 });
        }
        // A compressed file can only be read as a whole.
        let marks = if scan.block.file().is_sealed() { Marks::default() } else { scan.marks };
        Summary { file_len, block: scan.block, findings, subjects, marks, table }
    }

    /// The block as it is before any tombstone or limit is applied.
    pub(super) fn block(&self) -> &Block {
        &self.block
    }

    /// Each subject of the block, with the number of its messages.
    pub(super) fn subjects(&self) -> impl Iterator<Item = (&[u8], u64)> {
        self.subjects.iter().map(|it| (it.subject, it.total))
    }

    /// Returns the list over which [`Summary::subjects`] iterates.
    pub(super) fn into_subjects(self) -> IndexedSubjects {
        self.subjects
    }

    /// Decodes the table that follows this head in its file.
    pub(super) fn decode_table(&self, content: &[u8]) -> Option<MessageTable> {
        MessageTable::decode(content, &self.block, &self.subjects)
    }

    /// Returns the block and its stream-wide findings.
    pub(super) fn into_parts(self) -> (Block, Findings) {
        (self.block, self.findings)
    }

    /// Returns the marks, which say where some records begin in the block's file.
    pub(super) fn into_marks(self) -> Marks {
        self.marks
    }

    /// Returns whether the block file at `path` has the length and the last checksum that the
    /// summary records.
    pub(super) fn describes(&self, disk: &dyn Disk, path: &Path) -> io::Result<bool> {
        let end = (self.file_len, self.block.file().last_checksum());
        file_ends_with(disk, path, self.block.file().key(), end)
    }

    /// Puts a new summary into `cache` instead of a file.
    pub(super) fn keep_in(&self, cache: &SummaryCache) {
        let Some(table) = &self.table else { return };
        // The head is inserted last, so that a full cache never has a head without its table.
        cache.insert(self.block.index(), Part::Table, &s2::encode_block(table));
        cache.insert(self.block.index(), Part::Head, &s2::encode_block(&self.encode_head()));
    }

    fn encode_head(&self) -> Vec<u8> {
        let Summary { file_len, block, findings, subjects, marks, .. } = self;
        let compressed = if block.file().is_sealed() { COMPRESSED } else { 0 };
        let without_ids = if block.is_without_ids() { WITHOUT_IDS } else { 0 };
        let mut out = vec![VERSION, compressed | without_ids];
        for number in
            [*file_len, block.file().raw_len(), block.file().first_seq(), findings.last.seq]
        {
            put_uvarint(&mut out, number);
        }
        put_varint(&mut out, findings.last.timestamp);

        put_uvarint(&mut out, findings.tombstones.len() as u64);
        let mut previous = Mark::default();
        for &Tombstone { seq, timestamp, .. } in &findings.tombstones {
            put_varint(&mut out, seq.wrapping_sub(previous.seq) as i64);
            put_varint(&mut out, timestamp.wrapping_sub(previous.timestamp));
            previous = Mark { seq, timestamp };
        }
        marks.encode(&mut out);
        out.extend(index_of(block, subjects.clone()).encode());
        out
    }

    /// Decodes the head of a summary file into a new `block`. Returns `None` if the head has a
    /// different version or is invalid.
    pub(super) fn decode(content: &[u8], mut block: Block) -> Option<Summary> {
        let (&[VERSION, flags], mut rest) = content.split_first_chunk::<2>()? else { return None };
        let input = &mut rest;
        let file_len = take_uvarint(input)?;
        let raw_len = take_uvarint(input)?;
        let first_seq = take_uvarint(input)?;
        let highest_seq = take_uvarint(input)?;
        let last = Mark { seq: highest_seq, timestamp: take_varint(input)? };

        let mut findings = Findings { last, ..Findings::default() };
        let mut tombstone = Tombstone { seq: 0, timestamp: 0, block: block.index() };
        for _ in 0..take_uvarint(input)? {
            tombstone.seq = tombstone.seq.checked_add_signed(take_varint(input)?)?;
            tombstone.timestamp = tombstone.timestamp.wrapping_add(take_varint(input)?);
            findings.tombstones.push(tombstone);
        }
        let marks = Marks::decode(input, raw_len)?;

        let mut index = IndexFile::decode_within(input, 1).ok()?;
        index.check().ok()?;
        let listed = index.blocks.pop()?;
        let is_sealed = flags & COMPRESSED != 0;
        let last_checksum = index.last_checksum;
        let facts = FileFacts { raw_len, last_checksum, first_seq, highest_seq, is_sealed };
        block.adopt_summary(listed, index.messages, flags & WITHOUT_IDS != 0, facts);

        let is_possible = (1..=block.first().seq).contains(&block.file().first_seq())
            && (block.last().seq..=MAX_SEQUENCE).contains(&block.file().highest_seq())
            && (block.bytes()..=MAX_BLOCK_CONTENT).contains(&block.file().raw_len())
            && !block.deleted().contains(block.first().seq)
            && findings.tombstones.iter().all(|it| it.seq <= block.file().highest_seq())
            && index.subjects.iter().all(|it| it.total > 0);
        is_possible.then_some(Summary {
            file_len,
            block,
            findings,
            subjects: index.subjects,
            marks,
            table: None,
        })
    }
}

/// Whether a block file has this length and this last checksum.
pub(super) fn file_ends_with(
    disk: &dyn Disk,
    path: &Path,
    key: Option<&AssetKey>,
    (len, last_checksum): (u64, Checksum),
) -> io::Result<bool> {
    let file = disk.open(path, OpenMode::Read)?;
    let at = len.saturating_sub(CHECKSUM_LEN as u64);
    let mut checksum = [0; CHECKSUM_LEN];
    if file.len()? != len || read_full_at(&*file, &mut checksum, at)? < CHECKSUM_LEN {
        return Ok(false);
    }
    if let Some(key) = key {
        key.apply_keystream(&mut checksum, at);
    }
    Ok(checksum == last_checksum)
}

/// The index of a stream that has only this block.
fn index_of(block: &Block, subjects: IndexedSubjects) -> IndexFile {
    let listed = IndexedBlock {
        index: block.index(),
        bytes: block.bytes(),
        first_seq: block.first().seq,
        first_time: block.first().timestamp,
        last_seq: block.last().seq,
        last_time: block.last().timestamp,
        deleted: block.deleted().clone(),
        ttls: block.ttls(),
        schedules: block.schedules(),
    };
    IndexFile {
        messages: block.messages(),
        bytes: block.bytes(),
        first_seq: block.first().seq,
        first_time: block.first().timestamp,
        last_seq: block.last().seq,
        last_time: block.last().timestamp,
        subjects,
        blocks: vec![listed],
        last_block: block.index(),
        last_checksum: block.file().last_checksum(),
        has_all_tombstones: false,
    }
}
