//! Removing the bytes of absent messages: those that a snapshot of the stream lacks, and those
//! whose erasure a crash has interrupted.
//!
//! A snapshot does not say why a message is gone. It may have been erased, so every block that
//! loses a message is rewritten. After a crash, the replica installs the snapshot again, but cannot
//! tell which blocks have lost messages. A side file therefore exists from before the first removal
//! until the last rewrite, and makes it rewrite all blocks with dead bytes.

use crate::deletes::DeleteBlock;
use crate::error::StoreResult;
use crate::file::FileStore;
use crate::file::block::Block;
use crate::file::format::files::disk_error;
use crate::file::format::record::RecordKind;
use jetstream_disk::{SideFile, remove_file_if_exists, write_new};

impl FileStore {
    /// See [`Store::erase_absent`](crate::Store::erase_absent).
    pub(in crate::file) fn erase_absent_messages(
        &mut self,
        first: u64,
        deleted: &[DeleteBlock],
    ) -> StoreResult<()> {
        self.removable()?;
        // A bucket refuses erasures, and most of its blocks can lose a message.
        let is_bucket = self.config.deny_delete && self.config.max_msgs_per_subject > 0;
        let marker = SideFile::Erasing.path(&self.files.paths().dir);
        let resumes = !is_bucket && self.files.has_file(&marker)?;
        let before = Vec::from_iter(self.blocks.iter().map(|it| (it.index(), it.messages())));
        let messages = self.totals.messages;

        let mut needs_marker = !is_bucket && !resumes;
        let mut announce = |store: &mut FileStore| {
            let is_due = store.totals.messages > 0 && std::mem::take(&mut needs_marker);
            if is_due { store.write_erasing_marker() } else { Ok(()) }
        };
        if self.totals.first.seq.max(1) < first {
            announce(self)?;
            self.compact_to(first)?;
        }
        self.remove_deleted(deleted, &mut announce)?;
        if is_bucket || (self.totals.messages == messages && !resumes) || self.failed.is_some() {
            return Ok(());
        }

        let has_changed = |block: &Block, messages: u64| {
            block.messages() < messages || (resumes && block.file().raw_len() > block.bytes())
        };
        match self.rewrite_changed(&before, has_changed) {
            // On a full disk, the blocks stay marked for the maintenance.
            Err(error) if error.is_passing() && self.failed.is_none() => Ok(()),
            Err(error) => Err(error),
            Ok(()) => remove_file_if_exists(self.files.disk().as_ref(), &marker)
                .map(drop)
                .map_err(|error| disk_error("remove", &marker, &error)),
        }
    }

    /// Removes the record of a message that is already gone. A crash after an erasure's tombstone
    /// leaves that record, and the client or the replica's log then repeats the erasure.
    pub(in crate::file) fn erase_remains(&mut self, seq: u64) -> StoreResult<()> {
        self.removable()?;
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

    /// A full disk is no error, because the removals may be what frees it.
    fn write_erasing_marker(&self) -> StoreResult<()> {
        let (disk, dir) = (self.files.disk(), &self.files.paths().dir);
        let path = SideFile::Erasing.path(dir);
        let written = write_new(disk.as_ref(), &path, &SideFile::Erasing.encode(&[]))
            .and_then(|()| disk.sync_dir(dir));
        match written.map_err(|error| disk_error("write", &path, &error)) {
            Err(error) if error.is_passing() => Ok(()),
            written => written,
        }
    }

    /// Rewrites the blocks that have changed. `before` has the index and the former number of
    /// messages of each block.
    fn rewrite_changed(
        &mut self,
        before: &[(u32, u64)],
        has_changed: impl Fn(&Block, u64) -> bool,
    ) -> StoreResult<()> {
        for &(index, messages) in before {
            if let Some(position) = self.blocks.position_of_block(index)
                && has_changed(&self.blocks[position], messages)
                && !self.plan_remote_erasure(position)?
                && !self.keys.is_encrypted()
            {
                self.maintenance.erase.insert(index);
                self.index.mark_stale();
            }
        }
        self.finish_rewrites()
    }

    /// Durably rewrites the marked blocks, and removes the journal's copies of their messages.
    fn finish_rewrites(&mut self) -> StoreResult<()> {
        self.sync_now()?;
        self.rewrite_marked_blocks()?;
        self.sync_directories()?;
        self.maintenance.scrub_journal(&self.files, &self.totals, self.totals.last.seq)
    }
}
