//! Finishing an erasure that a crash has interrupted.
//!
//! An erasure writes its tombstone before it rewrites the block, so a crash can leave the bytes of a
//! message that is gone. The client or the replica's log then repeats the erasure, unless the
//! replica catches up from a snapshot. For that case, a marker names the message during its erasure.
//! A marker without a sequence stands for [all blocks](super::absent).

use crate::RandomSource;
use crate::error::StoreResult;
use crate::file::FileStore;
use crate::file::format::files::disk_error;
use crate::file::format::record::RecordKind;
use jetstream_disk::{SideFile, remove_file_if_exists, write_new};
use std::path::PathBuf;

impl FileStore {
    /// See [`Store::erase`](crate::Store::erase).
    pub(in crate::file) fn erase_with_marker(
        &mut self,
        seq: u64,
        random: &mut dyn RandomSource,
    ) -> StoreResult<bool> {
        self.removable()?;
        let is_covered = self.resume_erasure()?;
        self.erase_remains(seq)?;
        if self.maintenance.remote.is_some()
            && let Some(is_removed) = self.erase_later(seq)?
        {
            return Ok(is_removed);
        }

        let rewrites = self.blocks.position_of(seq).is_some() && !self.keys.is_encrypted();
        if is_covered || !rewrites || self.failed.is_some() {
            return self.erase_message(seq, random);
        }
        self.write_erasing_marker(Some(seq))?;
        let is_removed = self.erase_message(seq, random)?;
        self.remove_erasing_marker()?;
        Ok(is_removed)
    }

    /// Finishes the erasure that the marker names. Returns whether a marker for all blocks exists.
    pub(super) fn resume_erasure(&mut self) -> StoreResult<bool> {
        let path = self.erasing_marker();
        let file = self.files.disk().read_if_exists(&path);
        let Some(file) = file.map_err(|error| disk_error("read", &path, &error))? else {
            return Ok(false);
        };
        let Ok(Ok(seq)) = SideFile::Erasing.decode(&file).map(<[u8; 8]>::try_from) else {
            return Ok(true);
        };
        self.erase_remains(u64::from_le_bytes(seq))?;
        self.remove_erasing_marker()?;
        Ok(false)
    }

    /// Removes the record of a message that is already gone.
    fn erase_remains(&mut self, seq: u64) -> StoreResult<()> {
        let position = self.blocks.position_at_or_after(seq);
        let Some(block) = self.blocks.get(position) else { return Ok(()) };
        let index = block.index();
        // A remote block has its erasures in `remote.db` before their tombstones are written.
        let may_remain = block.file().first_seq() <= seq
            && !block.is_live(seq)
            && !self.is_remote(position)
            && !self.keys.is_encrypted();
        if !may_remain || self.failed.is_some() {
            return Ok(());
        }

        let mut remains = false;
        self.visit_records(position, |record, _| {
            remains |= record.kind == RecordKind::Message && record.seq == seq;
        })?;
        if !remains {
            return Ok(());
        }
        self.maintenance.erase.insert(index);
        self.index.mark_stale();
        match self.finish_rewrites() {
            // On a full disk, the block stays marked for the maintenance.
            Err(error) if error.is_passing() && self.failed.is_none() => Ok(()),
            finished => finished,
        }
    }

    pub(in crate::file) fn erasing_marker(&self) -> PathBuf {
        SideFile::Erasing.path(&self.files.paths().dir)
    }

    /// A full disk is no error, because the removals may be what frees it. The marker of a single
    /// message is not synced, because that would slow every erasure.
    pub(super) fn write_erasing_marker(&self, seq: Option<u64>) -> StoreResult<()> {
        let (disk, path) = (self.files.disk(), self.erasing_marker());
        let content = Vec::from_iter(seq.into_iter().flat_map(u64::to_le_bytes));
        let mut written = write_new(disk.as_ref(), &path, &SideFile::Erasing.encode(&content));
        if seq.is_none() {
            written = written.and_then(|()| disk.sync_dir(&self.files.paths().dir));
        }
        match written.map_err(|error| disk_error("write", &path, &error)) {
            Err(error) if error.is_passing() => Ok(()),
            written => written,
        }
    }

    pub(super) fn remove_erasing_marker(&self) -> StoreResult<()> {
        let path = self.erasing_marker();
        let removed = remove_file_if_exists(self.files.disk().as_ref(), &path);
        removed.map(drop).map_err(|error| disk_error("remove", &path, &error))
    }

    /// Durably rewrites the marked blocks, and removes the journal's copies of their messages.
    pub(super) fn finish_rewrites(&mut self) -> StoreResult<()> {
        self.sync_now()?;
        self.rewrite_marked_blocks()?;
        self.sync_directories()?;
        self.maintenance.scrub_journal(&self.files, &self.totals, self.totals.last.seq)
    }
}
