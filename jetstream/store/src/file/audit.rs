//! Checks the block files of a store on the disk, before any recovery.
//!
//! A store reports only the live messages that it has lost. The audit finds other corruption:
//! corrupt tombstones, corrupt dead records, and blocks that are missing without a trace.

use std::io;
use std::ops::RangeInclusive;
use std::path::Path;

use super::encryption::{AssetKey, EncryptionConfig, EncryptionError};
use super::files::{Paths, numbered, read_block};
use super::index_db::IndexFile;
use super::record::{NamedHash, RecordKind};
use super::scan::{ScanItem, scan_verified};
use jetstream_disk::SharedDisk;

/// A check of all block files of one store, in their order.
pub struct BlockAudit {
    disk: SharedDisk,
    paths: Paths,
    name: String,
    encryption: Option<EncryptionConfig>,
    left: std::vec::IntoIter<u32>,
    /// The number of the last block, and the highest sequence so far.
    previous: Option<(u32, u64)>,
    /// The sequences of missing blocks for which no tombstone was seen, ascending.
    gaps: Vec<RangeInclusive<u64>>,
}

/// What the check of one block file has found.
pub struct AuditedBlock {
    /// The number in the file's name.
    pub number: u32,
    /// The highest sequence of a message in the block, or 0.
    pub last: u64,
    /// The bytes that belong to no record with a valid checksum.
    pub damaged_bytes: u64,
    /// Why the block's key file cannot be decrypted. The block itself is then not read.
    pub key_error: Option<EncryptionError>,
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

        let name = name.to_owned();
        let left = numbers.into_iter();
        // Blocks and sequences both begin with 1.
        let previous = Some((0, 0));
        Ok(BlockAudit { disk, paths, name, encryption, left, previous, gaps: Vec::new() })
    }

    /// Checks the next block; `None` after the last.
    ///
    /// # Errors
    /// The block's file cannot be read.
    pub fn next_block(&mut self) -> io::Result<Option<AuditedBlock>> {
        let Some(number) = self.left.next() else { return Ok(None) };
        let mut block = AuditedBlock { number, last: 0, damaged_bytes: 0, key_error: None };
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
        let content = read_block(&*self.disk, &self.paths.block(number), key.as_ref(), &hash)?;

        // Whether the end of the last block is torn or damaged is for recovery to say.
        let open_end = (self.left.len() == 0).then_some(content.data.len());
        let before_gap = self.previous.filter(|(previous, _)| number - previous > 1);
        let mut gap_from = before_gap.map(|(_, last)| last + 1);
        block.damaged_bytes = content.missing;
        scan_verified(&content.data, &hash, &mut |item| match item {
            ScanItem::Damage(range) if Some(range.end) == open_end => {}
            ScanItem::Damage(range) => block.damaged_bytes += range.len() as u64,
            ScanItem::Record(_, record) if record.kind == RecordKind::Tombstone => {
                gap_from.take_if(|from| *from <= record.seq);
                let at = self.gaps.partition_point(|gap| *gap.end() < record.seq);
                if self.gaps.get(at).is_some_and(|gap| gap.contains(&record.seq)) {
                    self.gaps.remove(at);
                }
            }
            ScanItem::Record(_, record) => {
                if let Some(from) = gap_from.take().filter(|from| *from < record.seq) {
                    self.gaps.push(from..=record.seq - 1);
                }
                block.last = block.last.max(record.seq);
            }
        });
        self.previous = (block.last > 0).then_some((number, block.last));
        Ok(Some(block))
    }

    /// The sequences of missing blocks that neither a tombstone nor the index file accounts for.
    ///
    /// # Errors
    /// The index file cannot be read, or the key file of the store does not open.
    pub fn unexplained_gaps(mut self) -> io::Result<Vec<RangeInclusive<u64>>> {
        if !self.gaps.is_empty()
            && let Some(file) = self.disk.read_if_exists(&self.paths.index_db())?
        {
            let key = self.key(&self.paths.meta_key(), &self.name)?.map_err(io::Error::other)?;
            if let Ok(index) = IndexFile::open(&file, &NamedHash::new(&self.name), key.as_ref()) {
                self.gaps.retain(|gap| *gap.end() > index.last_seq);
            }
        }
        Ok(self.gaps)
    }

    /// Reads and opens a key file; `None` if its file is not encrypted.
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
