//! Tracking the paths for which the journal has records. Such a path is *live*. A live path whose
//! name is durable only through the journal is also *young*.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::path::{Path, PathBuf};

use super::failures::{Failures, Subtrees};
use super::format::Kind;

#[derive(Debug, Default)]
struct LivePath {
    /// The epoch of the path's last record.
    epoch: u64,
    /// The epoch of the record that creates the path, if the path is young.
    created: Option<u64>,
    /// The offset at which the path's recorded bytes end.
    len: u64,
    is_dir: bool,
    /// The path is the outermost directory of a tree that a single job has created.
    is_root: bool,
    /// Another file was renamed over this path.
    is_replaced: bool,
}

/// The files and directories that must be synced before records can be dropped.
#[derive(Debug, Default)]
pub(super) struct UnsyncedPaths {
    pub files: BTreeSet<PathBuf>,
    pub dirs: BTreeSet<PathBuf>,
}

impl UnsyncedPaths {
    fn add(&mut self, path: &Path, live: &LivePath) {
        if live.is_dir {
            self.dirs.insert(path.into());
        } else {
            self.files.insert(path.into());
        }
        if live.is_replaced || live.created.is_some() {
            self.dirs.extend(path.parent().map(Path::to_owned));
        }
    }
}

/// Paths that were removed or renamed, each with the serial number of its removal.
pub(super) type Removals = Vec<(PathBuf, u64)>;

/// Invariant: a path is in `paths` from before its record is written until no replay would apply
/// that record. A path is in `removed` from its removal until the removal is durable.
#[derive(Debug, Default)]
pub(super) struct LivePaths {
    /// The current epoch. Records are dropped by whole epochs, and no commit spans two epochs.
    epoch: u64,
    paths: BTreeMap<PathBuf, LivePath>,
    removed: BTreeMap<PathBuf, u64>,
    removals: u64,
    /// The number of paths whose records the last checkpoint had to keep. These paths do not count
    /// towards the need for another checkpoint.
    held_paths: usize,
    pub failures: Failures,
}

/// Returns the entries at and below `path`. These entries are adjacent in the sorted map.
fn below<'a, T>(
    map: &'a BTreeMap<PathBuf, T>,
    path: &'a Path,
) -> impl Iterator<Item = (&'a PathBuf, &'a T)> {
    let from = map.range::<Path, _>((Bound::Included(path), Bound::Unbounded));
    from.take_while(move |(other, _)| other.starts_with(path))
}

impl LivePaths {
    /// The number of paths that wait for a checkpoint.
    pub(super) fn len(&self) -> usize {
        (self.paths.len() + self.removed.len()).saturating_sub(self.held_paths)
    }

    /// Registers a record that ends at `len`, and returns the record's epoch. Returns `None` if the
    /// path is failing, or if a crash could bring back a removed predecessor at the path, because
    /// replay would then mix the two.
    pub(super) fn add(&mut self, path: &Path, kind: Kind, len: u64) -> Option<u64> {
        if self.removed_above(path).next().is_some() || self.failures.refuses(path) {
            return None;
        }
        let live = match self.paths.get_mut(path) {
            Some(live) => live,
            None => self.paths.entry(path.to_owned()).or_default(),
        };
        live.epoch = self.epoch;
        live.len = live.len.max(len);
        live.is_dir = kind == Kind::Dir;
        live.is_replaced |= matches!(kind, Kind::Put | Kind::Replace);
        if matches!(kind, Kind::Dir | Kind::Create | Kind::Put) {
            live.created.get_or_insert(self.epoch);
        }
        Some(self.epoch)
    }

    /// Marks a directory that was just added as the root of a newly created tree.
    pub(super) fn set_root(&mut self, dir: &Path) {
        if let Some(live) = self.paths.get_mut(dir) {
            live.is_root = true;
        }
    }

    /// Whether anything at or below `path` is live.
    pub(super) fn covers(&self, path: &Path) -> bool {
        below(&self.paths, path).next().is_some()
    }

    /// Whether replay would overwrite a change of the file from `offset` on.
    pub(super) fn has_bytes_from(&self, path: &Path, offset: u64) -> bool {
        self.paths.get(path).is_some_and(|live| offset < live.len || live.is_replaced)
    }

    fn created(&self, path: &Path) -> Option<u64> {
        self.paths.get(path)?.created
    }

    pub(super) fn is_young(&self, path: &Path) -> bool {
        self.created(path).is_some()
    }

    /// Whether the file was created later than its directory. Replay would then recreate the file
    /// even if it did not recreate the directory.
    pub(super) fn is_younger_than_its_dir(&self, path: &Path) -> bool {
        self.is_young(path) && self.created(path) != path.parent().and_then(|dir| self.created(dir))
    }

    /// Returns the roots of the newly created trees that contain `path`, if the trees are durable
    /// only through the journal.
    pub(super) fn young_roots<'a>(&self, path: &'a Path) -> impl Iterator<Item = &'a Path> {
        let is_young_root = |live: &LivePath| live.is_root && live.created.is_some();
        path.ancestors().filter(move |above| self.paths.get(*above).is_some_and(is_young_root))
    }

    /// Whether `path` is the root of a tree that a job of its own has created, and that was removed
    /// since. Until the removal ends, no successor has records there.
    pub(super) fn is_removed_root(&self, path: &Path) -> bool {
        self.removed.contains_key(path) && self.paths.get(path).is_some_and(|live| live.is_root)
    }

    /// Adds a young root and all paths created with it to `unsynced`, and returns those paths.
    /// Replay recreates the root from its records alone, so no part can be forgotten before the
    /// whole. Separate creations inside the root, such as a stream's consumers, are independent.
    pub(super) fn add_creation(&self, root: &Path, unsynced: &mut UnsyncedPaths) -> Vec<PathBuf> {
        let mut paths = Vec::new();
        let mut nested = None;
        for (path, live) in below(&self.paths, root) {
            if nested.is_some_and(|nested| path.starts_with(nested)) {
                continue;
            } else if live.is_root && live.created.is_some() && path != root {
                nested = Some(path);
            } else {
                unsynced.add(path, live);
                paths.push(path.clone());
            }
        }
        paths
    }

    /// Records a removal that is not durable yet.
    pub(super) fn add_removal(&mut self, path: &Path) {
        self.removals += 1;
        self.removed.insert(path.to_owned(), self.removals);
    }

    /// The paths at and above `path` whose removal is not durable yet.
    pub(super) fn removed_above<'a>(&self, path: &'a Path) -> impl Iterator<Item = &'a Path> {
        let depth = if self.removed.is_empty() { 0 } else { usize::MAX };
        path.ancestors().take(depth).filter(|above| self.removed.contains_key(*above))
    }

    /// The removals at and below `path`.
    pub(super) fn removals_below(&self, path: &Path) -> Removals {
        below(&self.removed, path).map(|(path, number)| (path.clone(), *number)).collect()
    }

    /// Records that these removals are durable.
    pub(super) fn end_removals(&mut self, removals: Removals) {
        for (path, number) in removals {
            if self.removed.get(&path) == Some(&number) {
                self.removed.remove(&path);
            }
        }
    }

    /// Ends the epoch, and returns it.
    pub(super) fn end_epoch(&mut self) -> u64 {
        self.epoch += 1;
        self.epoch - 1
    }

    /// Adds to `unsynced` the paths at and below `path` that are durable only through their
    /// records.
    pub(super) fn add_unsynced(&self, path: &Path, unsynced: &mut UnsyncedPaths) {
        below(&self.paths, path).for_each(|(path, live)| unsynced.add(path, live));
    }

    /// Returns the paths whose records must be kept because the paths in `unsynced` could not be
    /// synced.
    pub(super) fn relying_on<'a>(&self, unsynced: impl Iterator<Item = &'a PathBuf>) -> Subtrees {
        let mut relying: Vec<&PathBuf> = Vec::new();
        for failed in unsynced {
            relying.extend(self.paths.get_key_value(failed).map(|(path, _)| path));
            let named = below(&self.paths, failed)
                .filter(|(_, live)| live.is_replaced || live.created.is_some())
                .map(|(path, _)| path);
            let changed = named.chain(below(&self.removed, failed).map(|(path, _)| path));
            relying.extend(changed.filter(|path| path.parent() == Some(failed)));
        }
        // Replay recreates a new directory tree from its records alone, so the records of the whole
        // tree must be kept together.
        relying.into_iter().map(|it| self.young_roots(it).last().unwrap_or(it).to_owned()).collect()
    }

    /// Records that `removals` are durable and all records up to and including `epoch` are gone,
    /// except for the `held` paths.
    pub(super) fn end_checkpoint(&mut self, epoch: u64, mut removals: Removals, held: &Subtrees) {
        let before = self.paths.len() + removals.len();
        let synced: Vec<_> = self.paths.keys().filter(|it| !held.contains(it)).cloned().collect();
        removals.retain(|(path, _)| !held.contains(path));
        self.held_paths = before - synced.len() - removals.len();

        synced.iter().for_each(|path| self.forget_one(path, epoch));
        self.end_removals(removals);
    }

    /// Records that the records at and below `path` are gone, up to and including `epoch`.
    pub(super) fn forget(&mut self, path: &Path, epoch: u64) {
        let affected: Vec<PathBuf> = below(&self.paths, path).map(|(it, _)| it.clone()).collect();
        affected.iter().for_each(|path| self.forget_one(path, epoch));
        self.failures.settled(path);
    }

    /// Records that the records of `path` alone are gone, up to and including `epoch`.
    pub(super) fn forget_one(&mut self, path: &Path, epoch: u64) {
        debug_assert!(epoch < self.epoch, "commits may still add records to this epoch");
        if let Some(live) = self.paths.get_mut(path).filter(|live| live.epoch > epoch) {
            live.created.take_if(|created| *created <= epoch);
        } else {
            self.paths.remove(path);
        }
    }
}
