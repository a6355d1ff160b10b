//! The state of a block's file: its key, its length, its form, and how much of it is written and
//! durable. It owns the handle of the open file.
//!
//! ```text
//! 0             unsynced_from     written           raw_len
//! |   durable   |   in the file   |   only in memory   |
//! ```
//! The offsets count the bytes of records, also in a compressed file. Bytes that a running sync
//! covers no longer count as unsynced.
//!
//! Invariant ([`BlockFile::check_invariants`]): `written <= raw_len`.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use super::records::LoadedRecords;
use crate::file::format::encryption::AssetKey;
use crate::file::format::length_sums::{LengthSums, Shape};
use crate::file::format::record::{Checksum, NamedHash, trailing_checksum};
use jetstream_disk::{Disk, DiskFile, OpenMode};

/// What a store knows about the file of one block without reading the file.
#[derive(Debug)]
pub(in crate::file) struct BlockFile {
    hash: NamedHash,
    key: Option<AssetKey>,
    handle: Option<Arc<dyn DiskFile>>,
    raw_len: u64,
    written: u64,
    /// The offset of the first byte that is not durable, if there is such a byte.
    unsynced_from: Option<u64>,
    last_checksum: Checksum,
    written_sums: LengthSums,
    /// Like `written_sums`, with the buffered records.
    all_sums: LengthSums,
    first_seq: u64,
    highest_seq: u64,
    is_sealed: bool,
    is_packed: bool,
    is_remote: bool,
}

/// The facts about a file that its summary records.
#[derive(Debug, Clone, Copy)]
pub(in crate::file) struct FileFacts {
    pub raw_len: u64,
    pub last_checksum: Checksum,
    pub first_seq: u64,
    pub highest_seq: u64,
    pub is_sealed: bool,
}

impl BlockFile {
    /// Creates the state of an empty file whose sequences will begin at `first_seq` or later.
    pub(super) fn new(hash: NamedHash, key: Option<AssetKey>, first_seq: u64) -> BlockFile {
        BlockFile {
            hash,
            key,
            handle: None,
            raw_len: 0,
            written: 0,
            unsynced_from: None,
            last_checksum: [0; 8],
            written_sums: LengthSums::default(),
            all_sums: LengthSums::default(),
            first_seq,
            highest_seq: 0,
            is_sealed: false,
            is_packed: false,
            is_remote: false,
        }
    }

    /// The hash for the checksums of the records.
    #[inline]
    pub(in crate::file) fn hash(&self) -> &NamedHash {
        &self.hash
    }

    /// The key of an encrypted file.
    #[inline]
    pub(in crate::file) fn key(&self) -> Option<&AssetKey> {
        self.key.as_ref()
    }

    /// The file, if it is open.
    #[inline]
    pub(in crate::file) fn handle(&self) -> Option<&Arc<dyn DiskFile>> {
        self.handle.as_ref()
    }

    /// The total length of all records, including dead and buffered records.
    #[inline]
    pub(in crate::file) fn raw_len(&self) -> u64 {
        self.raw_len
    }

    /// The length of the records that are written to the file.
    #[inline]
    pub(in crate::file) fn written(&self) -> u64 {
        self.written
    }

    /// The number of buffered bytes that have not been written yet.
    #[inline]
    pub(in crate::file) fn pending(&self) -> u64 {
        self.raw_len - self.written
    }

    /// Whether the file has bytes that are not durable.
    #[inline]
    pub(in crate::file) fn is_unsynced(&self) -> bool {
        self.unsynced_from.is_some()
    }

    /// The checksum of the last record.
    pub(in crate::file) fn last_checksum(&self) -> Checksum {
        self.last_checksum
    }

    /// The sums of the lengths of the written records, as far as they are known.
    #[inline]
    pub(in crate::file) fn length_sums(&self) -> LengthSums {
        self.written_sums
    }

    /// Records the sums of the lengths in the file. No records may be buffered.
    pub(in crate::file) fn learn_length_sums(&mut self, sums: LengthSums) {
        debug_assert_eq!(self.pending(), 0, "the sums would lack the buffered records");
        self.written_sums = sums;
        self.all_sums = sums;
    }

    /// The first sequence that the file holds or ever held. Tombstones in other blocks may be
    /// needed for this sequence and later sequences.
    #[inline]
    pub(in crate::file) fn first_seq(&self) -> u64 {
        self.first_seq
    }

    /// The highest sequence known to be in a record, tombstones included: a lower bound on the
    /// stream's last sequence that the file alone proves. May be too low, never too high.
    #[inline]
    pub(in crate::file) fn highest_seq(&self) -> u64 {
        self.highest_seq
    }

    /// Whether nothing can be appended any more, because the file is compressed or corrupt.
    #[inline]
    pub(in crate::file) fn is_sealed(&self) -> bool {
        self.is_sealed
    }

    /// Whether the file is known to be compressed, in which case the marks cannot locate records in
    /// the file.
    #[inline]
    pub(in crate::file) fn is_packed(&self) -> bool {
        self.is_packed
    }

    /// Whether the file is a stub, whose bytes are in remote storage.
    #[inline]
    pub(in crate::file) fn is_remote(&self) -> bool {
        self.is_remote
    }

    /// Records whether the file is a stub, after it was found or replaced.
    pub(in crate::file) fn learn_remote(&mut self, is_remote: bool) {
        self.is_remote = is_remote;
    }

    /// Creates the file at `path`, which replaces any earlier file, and keeps it open.
    pub(in crate::file) fn create(&mut self, disk: &dyn Disk, path: &Path) -> io::Result<()> {
        debug_assert_eq!(self.written, 0, "written records would be lost");
        self.handle = Some(Arc::from(disk.open(path, OpenMode::CreateTruncate)?));
        Ok(())
    }

    /// Opens the file for appending, unless it is open. Creates the file if nothing is written yet.
    pub(in crate::file) fn open(&mut self, disk: &dyn Disk, path: &Path) -> io::Result<()> {
        let mode = if self.written == 0 { OpenMode::Create } else { OpenMode::ReadWrite };
        self.open_as(disk, path, mode)
    }

    /// Closes the file. The next write opens it again.
    pub(in crate::file) fn close(&mut self) {
        self.handle = None;
    }

    /// Closes the file if the disk does not let it stay open between writes.
    pub(in crate::file) fn close_if_transient(&mut self) {
        self.handle.take_if(|file| !file.may_stay_open());
    }

    /// Durably cuts the file at `path` to `len` bytes. The caller must then describe the remaining
    /// records with [`Block::truncate`](super::Block::truncate).
    pub(in crate::file) fn cut(
        &mut self,
        disk: &dyn Disk,
        path: &Path,
        len: u64,
    ) -> io::Result<()> {
        self.open_as(disk, path, OpenMode::ReadWrite)?;
        if let Some(file) = &self.handle {
            file.set_len(len)?;
            file.sync_data()?;
        }
        Ok(())
    }

    /// Passes the responsibility for syncing the written bytes to the caller. Returns the range
    /// that may not be durable.
    pub(in crate::file) fn take_unsynced(&mut self) -> Range<u64> {
        self.unsynced_from.take().unwrap_or(0)..self.written
    }

    /// Forbids appending, because the file has corrupt bytes that could not be removed.
    pub(in crate::file) fn seal(&mut self) {
        self.is_sealed = true;
    }

    /// Records whether the file is compressed, after it was read or replaced.
    pub(in crate::file) fn learn_packed(&mut self, is_packed: bool) {
        self.is_packed = is_packed;
    }

    /// Records the first sequence of the file, or a lower bound of it.
    pub(in crate::file) fn learn_first_seq(&mut self, seq: u64) {
        self.first_seq = seq;
    }

    /// Records the highest sequence in the file's records, after the file was read or replaced.
    pub(in crate::file) fn learn_highest_seq(&mut self, seq: u64) {
        self.highest_seq = seq;
    }

    /// Records the checksum of the last record, after it was read or changed in place.
    pub(in crate::file) fn learn_last_checksum(&mut self, checksum: Checksum) {
        self.last_checksum = checksum;
    }

    /// Records the length of a file that recovery has found, and whether the file is sealed.
    pub(in crate::file) fn learn_length(&mut self, raw_len: u64, is_sealed: bool) {
        debug_assert_eq!(self.pending(), 0, "buffered records would be forgotten");
        self.set_len(raw_len);
        self.is_sealed = is_sealed;
    }

    /// Records the key with which the file is encrypted.
    pub(in crate::file) fn learn_key(&mut self, key: Option<AssetKey>) {
        self.key = key;
    }

    /// Adopts what the file's summary records.
    pub(super) fn adopt(&mut self, facts: FileFacts) {
        self.learn_length(facts.raw_len, facts.is_sealed);
        self.last_checksum = facts.last_checksum;
        self.first_seq = facts.first_seq;
        self.highest_seq = facts.highest_seq;
    }

    /// Accounts for a record that was buffered.
    #[inline]
    pub(super) fn add_record(&mut self, record: Shape, checksum: Checksum) {
        self.last_checksum = checksum;
        self.all_sums.add(self.raw_len as u32, record);
        self.raw_len += u64::from(record.len);
        self.raise_highest_seq(record.seq);
    }

    /// Records that the file has a record with the sequence `seq`.
    #[inline]
    pub(super) fn raise_highest_seq(&mut self, seq: u64) {
        self.highest_seq = self.highest_seq.max(seq);
    }

    /// Records that the file may have records from `seq` on.
    #[inline]
    pub(super) fn lower_first_seq(&mut self, seq: u64) {
        self.first_seq = self.first_seq.min(seq);
    }

    /// Records that the file has `len` bytes of records, and that none are buffered.
    pub(super) fn set_len(&mut self, len: u64) {
        self.raw_len = len;
        self.written = len;
        self.all_sums = self.written_sums;
    }

    /// Records that the file holds `content`, and that no bytes are buffered.
    pub(super) fn set_content(&mut self, content: &[u8]) {
        self.set_len(content.len() as u64);
        self.last_checksum = trailing_checksum(content).unwrap_or_default();
        self.learn_length_sums(LengthSums::of(content));
    }

    /// Records that the file was durably replaced or cut, and now holds `content`.
    pub(super) fn set_durable_content(&mut self, content: &[u8], is_packed: bool) {
        self.set_content(content);
        self.unsynced_from = None;
        self.is_packed = is_packed;
        self.is_remote = false;
    }

    /// Allows or forbids appending.
    pub(super) fn set_sealed(&mut self, is_sealed: bool) {
        self.is_sealed = is_sealed;
    }

    /// Writes the buffered bytes of `loaded` to the open file. A partial write is truncated, so
    /// that smaller records can use its space.
    pub(super) fn write(&mut self, loaded: &mut LoadedRecords) -> io::Result<()> {
        let Some(file) = &self.handle else { return Ok(()) };

        loaded.seal_tail();
        let from = self.written as usize;
        for (start, bytes) in loaded.segments_from(from) {
            let skip = from.saturating_sub(start);
            let at = (start + skip) as u64;
            let written = match &self.key {
                None => file.write_at(&bytes[skip..], at),
                Some(key) => {
                    let mut sealed = bytes[skip..].to_vec();
                    key.apply_keystream(&mut sealed, at);
                    file.write_at(&sealed, at)
                }
            };
            self.unsynced_from = Some(self.unsynced_from.map_or(at, |from| from.min(at)));
            if let Err(error) = written {
                // If this fails too, the remainder is overwritten later or cut off at the next
                // open.
                let _ = file.set_len(self.written);
                return Err(error);
            }
            self.written = at + (bytes.len() - skip) as u64;
        }
        self.written_sums = self.all_sums;
        Ok(())
    }

    /// Panics unless the invariant in the module documentation holds for the block `index`.
    pub(super) fn check_invariants(&self, index: u32) {
        assert!(self.written <= self.raw_len, "block {index} has written more than its records");
    }

    fn open_as(&mut self, disk: &dyn Disk, path: &Path, mode: OpenMode) -> io::Result<()> {
        if self.handle.is_none() {
            self.handle = Some(Arc::from(disk.open(path, mode)?));
        }
        Ok(())
    }
}
