//! Checks the block files of a store on the disk, before any recovery.
//!
//! A store reports only the live messages that it has lost. The audit finds other corruption:
//! corrupt tombstones, corrupt dead records, and blocks that are missing without a trace. Of a
//! remote block it checks the stub and the summary, and does not read the object.

use std::io;
use std::ops::RangeInclusive;
use std::path::Path;

use crate::file::block::summary_file::{self, Part};
use crate::file::block::{Block, Mark};
use crate::file::directory::length_file::SavedSums;
use crate::file::format::encryption::{AssetKey, EncryptionConfig, EncryptionError};
use crate::file::format::files::{Paths, numbered, read_block};
use crate::file::format::index_db::IndexFile;
use crate::file::format::length_sums::LengthCheck;
use crate::file::format::record::{NamedHash, RecordKind};
use crate::file::format::scan::{ScanItem, scan_verified};
use crate::file::summary::Summary;
use crate::file::write::meta::sum_text;
use jetstream_disk::{SharedDisk, if_exists};
use jetstream_remote::{RemoteDisk, Stub};

/// A check of all block files of one store, in their order.
pub struct BlockAudit {
    disk: SharedDisk,
    paths: Paths,
    name: String,
    encryption: Option<EncryptionConfig>,
    sums: SavedSums,
    left: std::vec::IntoIter<u32>,
    /// The number of the last block, and the highest sequence so far.
    previous: Option<(u32, u64)>,
    /// The sequences of missing blocks for which no tombstone was found, in ascending order.
    gaps: Vec<RangeInclusive<u64>>,
}

/// The result of checking one block file.
#[derive(Default)]
pub struct AuditedBlock {
    /// The number in the file's name.
    pub number: u32,
    /// The highest sequence of a message in the block, or 0.
    pub last: u64,
    /// The bytes that belong to no record with a valid checksum.
    pub damaged_bytes: u64,
    /// The number of bytes after the last valid record of the last block, unless the index file
    /// proves that these bytes are corrupt. A crash can leave such trailing bytes.
    pub doubtful_bytes: u64,
    /// The reason why the block's key file cannot be decrypted. In that case the block itself is
    /// not read.
    pub key_error: Option<EncryptionError>,
    /// The block is remote, and its summary is missing or corrupt.
    pub lacks_summary: bool,
}

/// The result of checking a file that is not a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The file matches its checksum.
    Intact,
    /// The file fails its checksum.
    Corrupt,
    /// The file is not as expected, but the cause may be harmless. The text gives details.
    Doubtful(&'static str),
    /// The file was not checked, for this reason.
    Unchecked(&'static str),
}

impl Verdict {
    /// The verdict on a file that cannot be checked.
    pub const NO_CHECKSUM: Verdict = Verdict::Unchecked("no checksum");

    /// The verdict after a comparison of checksums.
    pub fn of(is_intact: bool) -> Verdict {
        if is_intact { Verdict::Intact } else { Verdict::Corrupt }
    }

    /// Checks a file that ends with its checksum, such as an index file or a RAFT snapshot. `name`
    /// is the name of the stream or the group.
    pub fn of_summed(file: &[u8], name: &str) -> Verdict {
        let parts = file.split_last_chunk();
        Verdict::of(parts.is_some_and(|(content, sum)| NamedHash::new(name).sum(content) == *sum))
    }

    /// Checks the `meta.inf` of the store `name` against its `meta.sum`.
    pub fn of_meta(meta: &[u8], sum: &[u8], name: &str) -> Verdict {
        Verdict::of(sum_text(&NamedHash::new(name).sum(meta)).as_bytes() == sum)
    }
}

impl BlockAudit {
    /// Lists the blocks of the store `name` in `dir`.
    ///
    /// # Errors
    /// The message directory cannot be listed.
    pub fn new(
        disk: SharedDisk,
        dir: &Path,
        name: &str,
        encryption: Option<EncryptionConfig>,
    ) -> io::Result<BlockAudit> {
        let paths = Paths::new(dir);
        let entries = disk.list_if_exists(&paths.msgs)?;
        let mut numbers =
            Vec::from_iter(entries.iter().filter_map(|it| numbered(&it.name, ".blk")));
        numbers.sort_unstable();

        let sums = SavedSums::read(disk.as_ref(), dir, &NamedHash::new(name))?;
        let name = name.to_owned();
        let left = numbers.into_iter();
        // Blocks and sequences both begin with 1.
        let previous = Some((0, 0));
        Ok(BlockAudit { disk, paths, name, encryption, sums, left, previous, gaps: Vec::new() })
    }

    /// Checks the next block; `None` after the last.
    ///
    /// # Errors
    /// The block's file cannot be read.
    pub fn next_block(&mut self) -> io::Result<Option<AuditedBlock>> {
        let Some(number) = self.left.next() else { return Ok(None) };
        let mut block = AuditedBlock { number, ..AuditedBlock::default() };
        let context = format!("{}:{number}", self.name);
        let key = match self.key(&self.paths.block_key(number), &context)? {
            Ok(key) => key,
            Err(error) => {
                self.previous = None;
                block.key_error = Some(error);
                return Ok(Some(block));
            }
        };

        let hash = NamedHash::for_block(&self.name, number);
        let before_gap = self.previous.filter(|(previous, _)| number - previous > 1);
        let mut gap_from = before_gap.map(|(_, last)| last + 1);
        if let Some(stub) = Stub::read(&*self.disk, &self.paths.block(number))? {
            let described = Block::new(number, hash, key, Mark::default());
            self.check_remote(&stub, described, gap_from, &mut block)?;
            self.previous = (block.last > 0).then_some((number, block.last));
            return Ok(Some(block));
        }

        let mut content = read_block(&*self.disk, &self.paths.block(number), key.as_ref(), &hash)?;

        let open_end = (self.left.len() == 0).then_some(content.data.len());
        block.damaged_bytes = content.missing;
        if let Ok(LengthCheck::Restored(_)) | Err(_) =
            self.sums.of(number).restore(&mut content, &hash)
        {
            block.damaged_bytes += 1;
        }
        scan_verified(&content.data, &hash, &mut |item| match item {
            ScanItem::Damage(range) if Some(range.end) == open_end => {
                block.doubtful_bytes = range.len() as u64;
            }
            ScanItem::Damage(range) => block.damaged_bytes += range.len() as u64,
            ScanItem::Record(_, record) if record.kind == RecordKind::Tombstone => {
                gap_from.take_if(|from| *from <= record.seq);
                self.explain_gap(record.seq);
            }
            ScanItem::Record(_, record) => {
                if let Some(from) = gap_from.take().filter(|from| *from < record.seq) {
                    self.gaps.push(from..=record.seq - 1);
                }
                block.last = block.last.max(record.seq);
            }
        });
        if block.doubtful_bytes > 0 && self.lacks_indexed_end(number, &content.data, &hash)? {
            block.damaged_bytes += std::mem::take(&mut block.doubtful_bytes);
        }
        self.previous = (block.last > 0).then_some((number, block.last));
        Ok(Some(block))
    }

    /// The sequences of missing blocks that neither a tombstone nor the index file accounts for.
    ///
    /// # Errors
    /// The index file cannot be read, or the store's key file cannot be decrypted.
    pub fn unexplained_gaps(mut self) -> io::Result<Vec<RangeInclusive<u64>>> {
        if !self.gaps.is_empty()
            && let Some(index) = self.index()?
        {
            self.gaps.retain(|gap| *gap.end() > index.last_seq);
        }
        Ok(self.gaps)
    }

    /// Checks the stub and the summary of a remote block. `gap_from` is the first sequence of any
    /// missing blocks right before it.
    fn check_remote(
        &mut self,
        stub: &Stub,
        described: Block,
        gap_from: Option<u64>,
        block: &mut AuditedBlock,
    ) -> io::Result<()> {
        // A stub is readable while one of its two copies is intact.
        let (file, intact) = (self.disk.read(&self.paths.block(block.number))?, stub.encode());
        let differing = file.iter().zip(&intact).filter(|(found, wanted)| found != wanted).count();
        block.damaged_bytes = (differing + file.len().abs_diff(intact.len())) as u64;

        let summary = match if_exists(self.remote_summary(described)) {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => None,
            read => read?.flatten(),
        };
        let Some((summed, findings)) = summary.map(Summary::into_parts) else {
            block.lacks_summary = true;
            return Ok(());
        };
        block.last = summed.last().seq;
        let first = summed.file().first_seq();
        self.gaps.extend(gap_from.filter(|from| *from < first).map(|from| from..=first - 1));
        findings.tombstones.iter().for_each(|tombstone| self.explain_gap(tombstone.seq));
        Ok(())
    }

    /// Reads the summary of a remote block. Returns `None` unless its head, its table and the
    /// directory of its index are intact, and it agrees with the stub.
    fn remote_summary(&self, described: Block) -> io::Result<Option<Summary>> {
        let (disk, number) = (&*self.disk, described.index());
        let path = self.paths.summary(number);
        let read = |part, block: &Block| -> io::Result<Option<Vec<u8>>> {
            let packed = summary_file::read(disk, &path, part, block)?;
            Ok(packed.and_then(|packed| summary_file::decompress(&packed)))
        };
        let head = read(Part::Head, &described)?;
        let Some(summary) = head.and_then(|head| Summary::decode(&head, described)) else {
            return Ok(None);
        };

        let stubs = RemoteDisk::new(self.disk.clone(), None, Default::default());
        let table = read(Part::Table, summary.block())?;
        let is_intact = table.is_some_and(|table| summary.decode_table(&table).is_some())
            && summary_file::read_directory(disk, &path, summary.block())?.is_some()
            && summary.describes(&stubs, &self.paths.block(number))?;
        Ok(is_intact.then_some(summary))
    }

    /// Forgets the gap that has the sequence of a tombstone.
    fn explain_gap(&mut self, seq: u64) {
        let at = self.gaps.partition_point(|gap| *gap.end() < seq);
        if self.gaps.get(at).is_some_and(|gap| gap.contains(&seq)) {
            self.gaps.remove(at);
        }
    }

    /// Returns whether the record that the index file names as the block's last is missing from the
    /// valid records.
    fn lacks_indexed_end(&self, number: u32, data: &[u8], hash: &NamedHash) -> io::Result<bool> {
        // The index of an empty block has zeros for the checksum.
        let ends_here = |it: &IndexFile| it.last_block == number && it.last_checksum != [0; 8];
        let Some(index) = self.index()?.filter(ends_here) else { return Ok(false) };
        let mut is_found = false;
        scan_verified(data, hash, &mut |item| {
            if let ScanItem::Record(offset, record) = item {
                let through = data.get(..offset + record.len);
                is_found |= through.is_some_and(|bytes| bytes.ends_with(&index.last_checksum));
            }
        });
        Ok(!is_found)
    }

    /// The index file, if there is a valid one.
    fn index(&self) -> io::Result<Option<IndexFile>> {
        let Some(file) = self.disk.read_if_exists(&self.paths.index_db())? else { return Ok(None) };
        let key = self.key(&self.paths.meta_key(), &self.name)?.map_err(io::Error::other)?;
        Ok(IndexFile::open(&file, &NamedHash::new(&self.name), key.as_ref()).ok())
    }

    /// Reads and decrypts a key file. Returns `None` if the file that the key would protect is not
    /// encrypted.
    fn key(
        &self,
        path: &Path,
        context: &str,
    ) -> io::Result<Result<Option<AssetKey>, EncryptionError>> {
        let Some(encryption) = &self.encryption else { return Ok(Ok(None)) };
        let Some(file) = self.disk.read_if_exists(path)? else { return Ok(Ok(None)) };
        Ok(encryption.open_key_file(context, &file).map(|(key, _)| Some(key)))
    }
}
