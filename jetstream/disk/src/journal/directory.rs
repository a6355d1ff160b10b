//! The directory that holds the journal's segments. Each segment is named by its number.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::format::{Record, frame, put_record, read_segment};
use super::replay::retain_in_force;
use super::writer::Segment;
use crate::{
    Durability, OpenMode, SCRATCH_DIR, SharedDisk, remove_dir_if_exists, remove_file_if_exists,
};

/// The journal's path in the store directory. The path is in [`SCRATCH_DIR`], so a Go server
/// removes the journal at startup. That is necessary because a Go server changes the files without
/// updating the journal.
pub const JOURNAL_DIR: &str = ".snap-staging/journal";
/// Where the last damaged journal is kept for the operator.
pub const DAMAGED_JOURNAL_DIR: &str = ".snap-staging/damaged-journal";
/// The journal's path in earlier versions, which create this directory at every startup.
pub const OLD_JOURNAL_DIR: &str = ".journal";
/// A marker file that those earlier versions create. A Go server removes the file, so its presence
/// proves that no Go server has run since.
pub(super) const OLD_WITNESS: &str = ".snap-staging/journal-is-current";

/// Segments by number and path, the oldest first.
pub(super) type Segments = Vec<(u64, PathBuf)>;

/// The contents of a set of segments.
pub(super) struct Contents {
    /// The records that no later record has invalidated, oldest first.
    pub records: Vec<Record>,
    /// Whether no frame is lost. A lost frame may have replaced or voided any other record.
    pub is_intact: bool,
}

/// Invariant: records are removed from the disk durably and by segment, oldest first, so that no
/// record outlives a later record that voids it.
#[derive(Debug)]
pub(super) struct Directory {
    disk: SharedDisk,
    root: PathBuf,
    last_number: AtomicU64,
    /// Whether this process has synced the directory entries on the path to the journal's
    /// directory.
    is_durable: AtomicBool,
}

impl Directory {
    pub(super) fn new(disk: SharedDisk, root: PathBuf) -> Directory {
        Directory { disk, root, last_number: 0.into(), is_durable: false.into() }
    }

    fn path(&self) -> PathBuf {
        self.root.join(JOURNAL_DIR)
    }

    pub(super) fn last_number(&self) -> u64 {
        self.last_number.load(Ordering::Relaxed)
    }

    /// Gives all new segments numbers above `number`.
    pub(super) fn skip_to(&self, number: u64) {
        self.last_number.fetch_max(number, Ordering::Relaxed);
    }

    /// Takes over the journal of an earlier version, if that version was the last to run. Returns
    /// whether segments were discarded because another server has run since they were written.
    pub(super) fn adopt_old(&self) -> io::Result<bool> {
        let (disk, old) = (&*self.disk, self.root.join(OLD_JOURNAL_DIR));
        if !disk.try_exists(&old)? {
            return Ok(false);
        }

        let scratch = self.root.join(SCRATCH_DIR);
        let mut was_stale = !self.list()?.is_empty();
        if remove_dir_if_exists(disk, &self.path())? {
            disk.sync_dir(&scratch)?;
        }

        if disk.try_exists(&self.root.join(OLD_WITNESS))? {
            disk.rename(&old, &self.path())?;
            disk.sync_dir(&scratch)?;
        } else {
            was_stale |= !disk.list(&old)?.is_empty();
            disk.remove_dir_all(&old)?;
        }
        disk.sync_dir(&self.root)?;
        Ok(was_stale)
    }

    pub(super) fn list(&self) -> io::Result<Segments> {
        let dir = self.path();
        let entries = match self.disk.list(&dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            entries => entries?,
        };
        let numbered = entries.iter().filter_map(|it| Some((it.name.parse().ok()?, &it.name)));
        let mut segments: Segments = numbered.map(|(it, name)| (it, dir.join(name))).collect();
        segments.sort_unstable();
        Ok(segments)
    }

    pub(super) fn read(&self, segments: &Segments) -> io::Result<Contents> {
        let mut records = Vec::new();
        let mut is_intact = true;
        for (number, path) in segments {
            is_intact &= read_segment(&self.disk.read(path)?.into(), *number, &mut records)?;
        }
        retain_in_force(&mut records);
        Ok(Contents { records, is_intact })
    }

    /// Returns the records of the wanted paths that are not void. Fails if any record may be
    /// missing.
    pub(super) fn records_of(
        &self,
        segments: &Segments,
        is_wanted: impl Fn(&Path) -> bool,
    ) -> io::Result<Vec<Record>> {
        let Contents { mut records, is_intact } = self.read(segments)?;
        if !is_intact {
            return Err(io::Error::other("the journal is damaged"));
        }
        records.retain(|record| is_wanted(&self.root.join(&record.path)));
        Ok(records)
    }

    /// Removes all records except `kept` from the segments. Also removes the segments that become
    /// empty.
    pub(super) fn reduce(&self, segments: &Segments, kept: &[Record]) -> io::Result<()> {
        for (number, path) in segments {
            let mut body = Vec::new();
            for it in kept.iter().filter(|record| record.segment == *number) {
                put_record(&mut body, (it.kind, it.epoch, it.offset), &it.path, &it.data);
            }
            if body.is_empty() {
                // A crash during an earlier rewrite of this segment may have left a staged file.
                remove_file_if_exists(&*self.disk, &crate::staging_path(path))?;
                remove_file_if_exists(&*self.disk, path)?;
                self.disk.sync_dir(&self.path())?;
            } else {
                self.disk.write_atomic(path, &frame(&body, 0, *number), Durability::Synced)?;
            }
        }
        Ok(())
    }

    /// Atomically moves all segments to [`DAMAGED_JOURNAL_DIR`], replacing its previous content.
    pub(super) fn set_aside(&self) -> io::Result<()> {
        let to = self.root.join(DAMAGED_JOURNAL_DIR);
        remove_dir_if_exists(&*self.disk, &to)?;
        self.disk.rename(&self.path(), &to)?;
        self.disk.sync_dir(&self.root.join(SCRATCH_DIR))
    }

    pub(super) fn create_segment(&self) -> io::Result<Segment> {
        let (disk, dir) = (&*self.disk, self.path());
        let number = self.last_number.fetch_add(1, Ordering::Relaxed).wrapping_add(1);

        if !self.is_durable.load(Ordering::Relaxed) || !disk.try_exists(&dir)? {
            self.is_durable.store(false, Ordering::Relaxed);
            let is_missing = |it: &&Path| matches!(disk.try_exists(it), Ok(false));
            let missing = self.root.ancestors().take_while(is_missing).count();
            disk.create_dir_all(&dir)?;
            let changed = dir.ancestors().skip(1).take(missing + 2);
            changed.filter(|it| !it.as_os_str().is_empty()).try_for_each(|it| disk.sync_dir(it))?;
            self.is_durable.store(true, Ordering::Relaxed);
        }

        let file = disk.open(&dir.join(number.to_string()), OpenMode::CreateTruncate)?;
        disk.sync_dir(&dir)?;
        Ok(Segment::new(number, file))
    }
}
