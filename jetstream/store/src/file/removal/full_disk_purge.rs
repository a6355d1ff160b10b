//! Freeing whole blocks on a full disk. The `full_disk` module gives the order of the steps.

use std::io;
use std::path::{Path, PathBuf};

use super::remove::Removal;
use crate::error::StoreResult;
use crate::file::FileStore;
use crate::file::block::Mark;
use crate::file::format::files::{disk_error, read_block};
use crate::file::format::record::{EMPTY_RECORD_LEN, NamedHash, NewRecord, Record, erase_in_place};
use crate::file::format::scan::highest;
use crate::file::write::full_disk::ROOM_FOR_NEW_BLOCK;
use jetstream_disk::{Disk, OpenMode};

impl FileStore {
    /// Frees space for a purge. Removes all blocks before the block that records the last durable
    /// sequence, and truncates that block to a tombstone.
    pub(in crate::file) fn purge_first_blocks(&mut self) -> StoreResult<()> {
        let Some(reporting) =
            self.blocks.iter().rposition(|block| self.files.records_durable(&self.syncs, block))
        else {
            return Ok(());
        };

        let (mut messages, mut bytes) = (0, 0);
        for position in 0..=reporting {
            let (gone, size) = self.empty_block(position, Removal::Request)?;
            messages += gone;
            bytes += size;
        }
        self.effects.report_many(messages, bytes);

        for block in self.blocks.drain(..reporting) {
            self.reclaimer.forget(block.index());
        }
        // Include the files of blocks that were dropped earlier and are not unlinked yet.
        let first = self.blocks[0].index();
        let gone = self.files.block_numbers()?.into_iter().filter(|index| *index < first);
        let files: Vec<PathBuf> =
            gone.flat_map(|index| self.files.paths().files_of(index)).collect();
        self.syncs.forget_dropped();
        self.unlink(files)?;
        self.sync_names()?;
        self.cut_first_block()
    }

    /// Truncates the only block of an empty store to a tombstone, if the disk is full. The block
    /// cannot be removed, because it records the last sequence and there is no space for a new
    /// block to record the sequence instead.
    pub(in crate::file) fn shrink_if_empty_and_full(&mut self) -> StoreResult<()> {
        let is_full = |free| free < ROOM_FOR_NEW_BLOCK;
        if self.totals.messages > 0
            || !self.files.disk().free_bytes(&self.files.paths().dir).is_some_and(is_full)
        {
            return Ok(());
        }

        // The truncation drops all tombstones, so the files of earlier blocks must be durably
        // removed first.
        self.unlink_unneeded()?;
        self.sync_with_sources()?;
        if self.blocks.len() != 1 {
            return Ok(());
        }

        self.drop_index_file()?;
        self.sync_names()?;
        self.cache.forget_windows_of(self.blocks[0].index());
        self.keep_ids_of_all_blocks();
        self.rescue_ids();
        self.cut_first_block()?;

        // The removed messages held the source positions, and there may have been no space to save
        // the positions until now.
        self.sync_with_sources()
    }

    fn sync_with_sources(&mut self) -> StoreResult<()> {
        self.sources.mark_unsaved();
        self.sync_now().map(drop)
    }

    /// Reduces the first block's file to a tombstone for the last durable sequence, if that is
    /// possible in place.
    fn cut_first_block(&mut self) -> StoreResult<()> {
        let last = Mark { seq: self.syncs.durable(), timestamp: self.totals.last.timestamp };
        if self.is_remote(0) {
            return Ok(());
        }
        self.discard_summaries(&[self.blocks[0].index()])?;
        let block = &mut self.blocks[0];
        if block.file().key().is_some() {
            // Reusing the keystream for different bytes would reveal both plaintexts.
            return Ok(());
        }
        let path = self.files.paths().block(block.index());
        match cut_to_tombstone(self.files.disk().as_ref(), &path, block.file().hash(), last) {
            Ok(None) => Ok(()),
            Ok(Some(len)) => {
                block.set_cut_to_tombstone(len);
                Ok(())
            }
            Err(error) => Err(self.fail(disk_error("truncate", &path, &error))),
        }
    }
}

/// Writes a tombstone over the first records of a block's file, and truncates the rest once the
/// tombstone is durable. Returns the new length. Returns `None` if the file is compressed, or if
/// only its first records hold the last sequence.
fn cut_to_tombstone(
    disk: &dyn Disk,
    path: &Path,
    hash: &NamedHash,
    last: Mark,
) -> io::Result<Option<u64>> {
    let content = read_block(disk, path, None, hash)?;
    if content.compressed {
        return Ok(None);
    }
    let Some(front) = tombstone_over(&content.data, hash, last) else { return Ok(None) };
    let file = disk.open(path, OpenMode::ReadWrite)?;
    if !front.is_empty() {
        // The overwrite may be torn, so first sync the later record that preserves the last
        // sequence.
        file.sync_data()?;
        file.write_at(&front, 0)?;
        file.sync_data()?;
    }

    let len = front.len().min(EMPTY_RECORD_LEN) as u64;
    file.set_len(len)?;
    file.sync_data()?;
    Ok(Some(len))
}

/// A tombstone and an erased filler record that together exactly cover the first few records.
fn tombstone_over(content: &[u8], hash: &NamedHash, last: Mark) -> Option<Vec<u8>> {
    let mut front = Vec::new();
    if last.seq == 0 {
        return Some(front);
    }

    let mut room = 0;
    let mut covers_last = false;
    while room < 2 * EMPTY_RECORD_LEN {
        let record = Record::read(content.get(room..)?, hash).ok()?;
        covers_last |= record.seq >= last.seq;
        room += record.len;
    }
    // A power loss may tear the overwritten records. If they hold the last sequence, overwrite them
    // only if a later record holds that sequence too.
    if covers_last && highest(content.get(room..)?, hash) < last.seq {
        return None;
    }

    NewRecord::tombstone(last.seq, last.timestamp).encode(&mut front, hash)?;
    let filler = front.len();
    front.resize(room, 0);
    erase_in_place(&mut front[filler..], room - filler, 0, hash, &mut |bytes| bytes.fill(0));
    Some(front)
}
