//! The consequences of disk errors, tracked by path.
//!
//! After a failed sync, the operating system may still show a file's new bytes but never write
//! them, and a second sync succeeds without writing them. Such a file is *suspect* until the
//! journal has written its records to the file again.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};

/// Errors, each with its file or directory.
pub(super) type PathErrors = BTreeMap<PathBuf, io::Error>;

/// Returns the error for a path that has failed in an earlier call. The error names no path,
/// because clients may see it.
pub(super) fn earlier_failure() -> io::Error {
    io::Error::other("the disk has failed to store an earlier change")
}

/// A set of paths, each of which includes everything below it.
#[derive(Debug, Default)]
pub(super) struct Subtrees(BTreeSet<PathBuf>);

impl FromIterator<PathBuf> for Subtrees {
    fn from_iter<T: IntoIterator<Item = PathBuf>>(roots: T) -> Subtrees {
        Subtrees(roots.into_iter().collect())
    }
}

impl Subtrees {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn contains(&self, path: &Path) -> bool {
        !self.is_empty() && path.ancestors().any(|above| self.0.contains(above))
    }

    fn roots_below<'a>(&'a self, path: &'a Path) -> impl Iterator<Item = &'a PathBuf> {
        let from = self.0.range::<Path, _>((Bound::Included(path), Bound::Unbounded));
        from.take_while(move |root| root.starts_with(path))
    }

    /// Returns whether the set contains `path`, or anything below `path`.
    pub(super) fn overlaps(&self, path: &Path) -> bool {
        self.contains(path) || self.roots_below(path).next().is_some()
    }

    /// Returns whether the set contains an entry of the directory `dir`.
    pub(super) fn has_entry_of(&self, dir: &Path) -> bool {
        self.contains(dir) || self.roots_below(dir).any(|root| root.parent() == Some(dir))
    }
}

/// The paths that disk errors have affected.
///
/// Invariant: none of these paths gets new records, so a failing file cannot fill the journal.
#[derive(Debug, Default)]
pub(super) struct Failures {
    /// The suspect files, each with the length up to which the file's owner assumes that the file
    /// is intact.
    suspect: BTreeMap<PathBuf, u64>,
    /// Files that may have lost bytes of which the journal has no record.
    unreported: BTreeSet<PathBuf>,
    /// The paths that the last checkpoint could not sync.
    unsynced: BTreeSet<PathBuf>,
    /// The paths whose records the last checkpoint has kept, because a sync failed.
    held: Subtrees,
}

impl Failures {
    /// Whether any path has failed, so that a checkpoint must expect errors.
    pub(super) fn any(&self) -> bool {
        !self.suspect.is_empty() || !self.held.is_empty()
    }

    /// Returns whether the journal refuses records for `path`. A job must then sync the path
    /// itself, and thereby sees the path's errors.
    pub(super) fn refuses(&self, path: &Path) -> bool {
        self.is_suspect(path)
            || self.unreported.contains(path)
            || self.held.contains(path)
            || (self.any() && path.parent().is_some_and(|dir| self.is_lasting(dir)))
    }

    pub(super) fn add_suspect(&mut self, path: &Path, len: u64) {
        let known = self.suspect.entry(path.to_owned()).or_default();
        *known = len.max(*known);
    }

    pub(super) fn is_suspect(&self, path: &Path) -> bool {
        self.suspect.contains_key(path)
    }

    /// Returns whether a file may have lost bytes without its owner's knowledge.
    pub(super) fn may_have_lost(&self, path: &Path) -> bool {
        self.suspect.get(path).is_some_and(|len| *len > 0)
    }

    pub(super) fn suspects(&self) -> BTreeSet<PathBuf> {
        self.suspect.keys().cloned().collect()
    }

    /// Records that a suspect file was written again from its records, which end at `end`.
    pub(super) fn rewritten(&mut self, path: &Path, end: u64) {
        if self.suspect.remove(path).is_some_and(|len| len > end) {
            self.unreported.insert(path.to_owned());
        }
    }

    /// Returns whether the owner of a file must be notified of lost bytes, and clears that state.
    pub(super) fn take_unreported(&mut self, path: &Path) -> bool {
        self.unreported.remove(path)
    }

    /// Records that the files at and below `path` were removed, so their lost bytes need not be
    /// reported.
    pub(super) fn removed(&mut self, path: &Path) {
        self.unreported.retain(|file| !file.starts_with(path));
        let gone = self.suspect.iter_mut().filter(|(file, _)| file.starts_with(path));
        gone.for_each(|(_, len)| *len = 0);
    }

    /// Records that nothing at and below `path` relies on the journal any more.
    pub(super) fn settled(&mut self, path: &Path) {
        self.suspect.retain(|file, _| !file.starts_with(path));
        self.unsynced.retain(|it| !it.starts_with(path));
        self.held.0.retain(|it| !it.starts_with(path));
    }

    /// Records the outcome of a checkpoint.
    pub(super) fn set_held(&mut self, held: Subtrees, errors: &PathErrors) {
        self.held = held;
        self.unsynced = errors.keys().cloned().collect();
    }

    pub(super) fn held(&self) -> &Subtrees {
        &self.held
    }

    /// Returns whether the last checkpoint failed to sync `path`.
    pub(super) fn is_lasting(&self, path: &Path) -> bool {
        self.unsynced.contains(path)
    }
}
