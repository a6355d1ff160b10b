//! The disk of a store with a journal. This wrapper keeps every journal record consistent with its
//! file.
//!
//! | Call | Risk | Action of the wrapper |
//! |---|---|---|
//! | overwrite, truncate or rename a live file | replay would write old bytes into other content | settles the file first |
//! | sync a young path | replay would recreate the path without the synced data | settles the path first |
//! | remove a file that is younger than its directory | replay would bring back only that file | settles the file first |
//! | remove any other path | none: replay skips the path, or undoes the whole removal | records the removal |
//! | sync a directory after a removal | replay would undo the removal | settles the removed path |
//! | sync only the removals from a young directory | none: replay would recreate the directory without them | settles only the removed paths |
//! | create a path that was removed | replay would mix old and new content | settles the removed path first |
//! | use or remove a path that replay could not restore | the path lacks confirmed changes | fails |

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::failures::{Subtrees, earlier_failure};
use super::open_files::FileId;
use super::{CheckpointNeed, Journal, Scope, is_staged};
use crate::{DirEntry, Disk, DiskFile, Metadata, OpenMode, SharedDisk};

/// A disk whose small [`DiskJob`](crate::DiskJob)s share the syncs of a [`Journal`], once the
/// journal is [open](Journal::open).
#[derive(Debug)]
pub struct JournaledDisk(Arc<Journal>);

impl JournaledDisk {
    /// Wraps `disk` for the store directory `root`. Touches no file.
    pub fn new(disk: SharedDisk, root: PathBuf) -> JournaledDisk {
        JournaledDisk(Arc::new(Journal::new(disk, root)))
    }

    /// Fails if a call on `path` affects a path that replay could not restore. `touches` decides
    /// whether the call affects such a path.
    fn check_restored(&self, path: &Path, touches: fn(&Subtrees, &Path) -> bool) -> io::Result<()> {
        if self.0.unrestored.get().is_some_and(|unrestored| touches(unrestored, path)) {
            return Err(io::Error::other("not restored from the journal; a restart tries again"));
        }
        Ok(())
    }

    /// Passes on the result of a call that removes or replaces `path`.
    fn after_removing(&self, path: &Path, result: io::Result<()>) -> io::Result<()> {
        result.inspect(|()| self.0.live().failures.removed(path))
    }

    fn before_creating(&self, path: &Path) -> io::Result<()> {
        self.check_restored(path, Subtrees::contains)?;
        self.0.settle(&self.0.unsettled_removals(path), None, Scope::Content)
    }

    /// Syncs a directory, and settles the paths that were removed from it.
    fn sync_entries(&self, dir: &Path, scope: Scope) -> io::Result<()> {
        let live = self.0.live();
        let (own, mut nested): (Vec<_>, Vec<_>) =
            live.removals_below(dir).into_iter().partition(|(path, _)| path.parent() == Some(dir));
        let (mut with_records, mut removals): (Vec<_>, Vec<_>) =
            own.into_iter().partition(|(path, _)| live.covers(path));
        let needs_creation = scope == Scope::Content && live.is_young(dir);
        drop(live);

        // If a path still exists, its removal has failed. Such a path is left to the next
        // checkpoint, so that its errors do not affect other paths. If it is unknown whether a path
        // exists, the path is settled, because replay must not undo a removal.
        with_records.retain(|(path, _)| self.0.disk.metadata(path).is_err());
        let paths: Vec<&Path> = with_records.iter().map(|(path, _)| path.as_path()).collect();
        if paths.is_empty() && !needs_creation {
            self.0.disk.sync_dir(dir)?;
        } else {
            self.0.settle(&paths, Some(dir), scope)?;
        }

        // The removals inside a settled path end with it. They would otherwise keep the files of a
        // successor out of the journal.
        let settled: BTreeSet<&Path> = paths.into_iter().collect();
        nested.retain(|(path, _)| path.ancestors().any(|above| settled.contains(above)));
        removals.append(&mut nested);
        removals.append(&mut with_records);
        self.0.live().end_removals(removals);
        Ok(())
    }
}

impl Disk for JournaledDisk {
    fn journal(&self) -> Option<&Journal> {
        Some(&self.0)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        self.check_restored(path, Subtrees::contains)?;
        match mode {
            OpenMode::Read => return self.0.disk.open(path, mode),
            OpenMode::ReadWrite => {}
            OpenMode::Create => self.before_creating(path)?,
            OpenMode::CreateTruncate => {
                self.before_creating(path)?;
                self.0.settle_if(path, |live| live.covers(path))?;
            }
        }
        let file = self.0.disk.open(path, mode)?;
        let journal = self.0.clone();
        let id = journal.open_files().open(path);
        Ok(Box::new(GuardedFile { file, journal, id, end: u64::MAX.into() }))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.before_creating(path)?;
        self.0.disk.create_dir_all(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        self.check_restored(dir, Subtrees::has_entry_of)?;
        self.0.disk.list(dir)
    }

    fn metadata(&self, path: &Path) -> io::Result<Metadata> {
        self.check_restored(path, Subtrees::contains)?;
        self.0.disk.metadata(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.check_restored(from, Subtrees::overlaps)?;
        self.before_creating(to)?;
        for path in [from, to] {
            self.0.settle_if(path, |live| live.covers(path))?;
        }
        let renamed = self.0.rename(from, to);
        if !is_staged(from) {
            self.0.add_removal(from);
        }
        self.after_removing(to, self.after_removing(from, renamed))
    }

    fn discard(&self, dir: &Path, to: &Path) -> io::Result<()> {
        self.check_restored(dir, Subtrees::overlaps)?;
        let renamed =
            self.0.disk.discard(dir, to).inspect(|()| self.0.open_files().renamed(dir, to));
        self.0.add_removal(dir);
        self.after_removing(dir, renamed)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.check_restored(from, Subtrees::contains)?;
        self.before_creating(to)?;
        self.0.disk.hard_link(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.check_restored(path, Subtrees::contains)?;
        self.0.settle_if(path, |live| live.is_younger_than_its_dir(path))?;
        let removed = self.0.disk.remove_file(path);
        if self.0.live().covers(path) {
            self.0.add_removal(path);
        }
        self.after_removing(path, removed)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.check_restored(path, Subtrees::overlaps)?;
        let removed = self.0.disk.remove_dir_all(path);
        if removed.as_ref().err().is_none_or(|error| error.kind() != io::ErrorKind::NotFound) {
            self.0.add_removal(path);
        }
        self.after_removing(path, removed)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.sync_entries(dir, Scope::Content)
    }

    fn sync_removals(&self, dir: &Path) -> io::Result<()> {
        self.sync_entries(dir, Scope::Absence)
    }

    fn file_id(&self, path: &Path) -> io::Result<Option<(u64, u64)>> {
        self.0.disk.file_id(path)
    }

    fn is_mount_point(&self, path: &Path) -> io::Result<bool> {
        self.0.disk.is_mount_point(path)
    }

    fn sync_file_system(&self, dir: &Path) -> io::Result<()> {
        self.0.checkpoint()?;
        self.0.disk.sync_file_system(dir)
    }

    fn cache_id(&self, dir: &Path) -> Option<String> {
        self.0.disk.cache_id(dir)
    }

    fn free_bytes(&self, path: &Path) -> Option<u64> {
        self.0.disk.free_bytes(path)
    }

    fn evict(&self, path: &Path) {
        self.0.disk.evict(path);
    }

    fn read_ahead(&self, path: &Path) {
        self.0.disk.read_ahead(path);
    }
}

#[derive(Debug)]
struct GuardedFile {
    file: Box<dyn DiskFile>,
    journal: Arc<Journal>,
    id: FileId,
    /// The offset at which the last write ended. A write that continues at this offset takes no
    /// lock.
    end: AtomicU64,
}

impl GuardedFile {
    /// The name that the file has now.
    fn path(&self) -> Arc<Path> {
        self.journal.open_files().path(self.id)
    }

    fn before_changing(&self, offset: u64) -> io::Result<()> {
        let path = self.path();
        self.journal.settle_if(&path, |live| live.has_bytes_from(&path, offset))
    }
}

impl Drop for GuardedFile {
    fn drop(&mut self) {
        self.journal.open_files().close(self.id);
    }
}

impl DiskFile for GuardedFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buf, offset)
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        if self.end.load(Ordering::Relaxed) != offset {
            self.before_changing(offset)?;
        }
        // Only a write at the end of the file is guaranteed not to overlap bytes that the journal
        // records later.
        let is_at_end = self.end.load(Ordering::Relaxed) == offset || self.file.len()? <= offset;
        let end = if is_at_end { offset.saturating_add(data.len() as u64) } else { u64::MAX };
        self.end.store(end, Ordering::Relaxed);
        self.journal.making_room(self.file.write_at(data, offset))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.before_changing(len)?;
        self.end.store(u64::MAX, Ordering::Relaxed);
        self.file.set_len(len)
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn sync_data(&self) -> io::Result<()> {
        let (journal, path) = (&self.journal, &*self.path());
        journal.settle_if(path, |live| live.is_young(path) || live.failures.is_suspect(path))?;
        let synced = self.file.sync_data();

        let mut live = journal.live();
        if synced.is_err() && live.covers(path) {
            live.failures.add_suspect(path, 0);
            journal.raise_need(CheckpointNeed::Now);
        }
        // The operating system reports a write error only once, so a checkpoint's sync may have
        // received the error in place of this call. Report that error here.
        let has_lost = live.failures.take_unreported(path) || live.failures.may_have_lost(path);
        if has_lost { synced.and(Err(earlier_failure())) } else { synced }
    }

    fn reserve(&self, offset: u64, len: u64) -> io::Result<()> {
        self.journal.making_room(self.file.reserve(offset, len))
    }

    fn is_unlinked(&self) -> bool {
        self.file.is_unlinked()
    }

    fn may_stay_open(&self) -> bool {
        self.file.may_stay_open()
    }
}
