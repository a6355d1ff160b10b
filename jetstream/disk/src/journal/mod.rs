//! The journal: one redo log for a whole store directory, so that small changes of any number of
//! streams, consumers and RAFT groups share one sync.
//!
//! A change is written to its own file, unsynced, and to the journal, which is synced. A Go server
//! therefore finds everything after a kill or a stop. After a power loss, [`Journal::recover`]
//! restores what the files lack. Records hold the bytes exactly as they are in the files, so the
//! records of an encrypted store are encrypted too.
//!
//! A **checkpoint** begins a new segment, syncs all files for which the old segments have records,
//! and removes the old segments. To **settle** a path is to do the same for that path alone: its
//! files are synced, and a new record voids the path's earlier records. [`JournaledDisk`] settles a
//! path before any call that would make one of its records wrong. So callers get the guarantees of
//! [`Disk`](super::Disk), whether or not their changes went through the journal.
//!
//! An error affects only its own path. A checkpoint **holds** the records of the paths that it
//! cannot sync, drops all other records, and retries at the next checkpoint. Replay does the same
//! with the paths that it cannot restore.

mod commit;
mod directory;
mod failures;
mod format;
mod guard;
mod live;
mod open_files;
mod replay;
#[cfg(test)]
mod tests;
mod writer;

use parking_lot::{Mutex, MutexGuard, RwLock};
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};

pub(super) use self::commit::Commit;
pub use self::directory::{DAMAGED_JOURNAL_DIR, JOURNAL_DIR, OLD_JOURNAL_DIR};
use self::directory::{Directory, Segments};
use self::failures::{PathErrors, Subtrees, earlier_failure};
use self::format::{FIRST_SECRET_NUMBER, Kind, put_record};
pub use self::guard::JournaledDisk;
use self::live::{LivePaths, UnsyncedPaths};
use self::open_files::OpenFiles;
pub use self::replay::ReplayReport;
use self::writer::Writer;
use super::mounts::mount_points;
use super::{OpenMode, SharedDisk, is_exhausted, is_full, sync_store_dir};

/// The maximum size of a job that goes through the journal. For a larger job, writing the data
/// twice costs more than the shared sync saves.
pub const MAX_JOB_BYTES: u64 = 128 << 10;
/// The maximum number of [refill](super::DiskJob::mark_refill) bytes that are durable only through
/// the journal. The refills' own files stay unsynced until a checkpoint, which writes them in one
/// burst.
pub const MAX_JOURNALED_REFILL_BYTES: u64 = 2 << 20;
/// One refill may use at most the unused part of [`MAX_JOURNALED_REFILL_BYTES`], divided by this
/// value. The limit reserves the space for small refills, because a restart causes thousands of
/// small refills.
const REFILL_SHARES: u64 = 64;
/// The segment length and the number of live paths at which a checkpoint becomes urgent.
const CHECKPOINT_BYTES: u64 = 32 << 20;
const CHECKPOINT_PATHS: usize = 50_000;
/// With little free disk space, a checkpoint becomes urgent when the segment reaches the free space
/// divided by this value. A segment uses twice its length, and can grow by a factor of
/// [`MAX_CHECKPOINT_LAG`].
const FREE_SPACE_SHARES: u64 = 16;
/// The minimum segment length at which a checkpoint becomes urgent, and the number of bytes between
/// two checks of the free space.
const MIN_CHECKPOINT_BYTES: u64 = 512 << 10;
/// If checkpoints fall behind by this factor, jobs sync their own files.
const MAX_CHECKPOINT_LAG: u64 = 2;
/// The maximum number of files and directories that a checkpoint syncs individually, which leaves
/// the disk available for other work. With more paths, the checkpoint syncs the whole file system,
/// if that [is cheaper](super::Disk::has_bulk_sync).
const MAX_SINGLE_SYNCS: usize = 1_024;
/// Replaces [`MAX_SINGLE_SYNCS`] in a checkpoint that a client waits for. Single syncs run one
/// after another, which is slow on a network volume.
const MAX_AWAITED_SYNCS: usize = 8;

/// How soon the journal needs a [`Journal::checkpoint`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CheckpointNeed {
    /// No checkpoint is needed.
    None,
    /// The checkpoint can wait.
    Later,
    /// The checkpoint is due.
    Now,
}

/// How a checkpoint deals with errors.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Attempt {
    /// Expects no error, and drops no record if an error occurs. With more than `max_single` paths,
    /// syncs their file systems instead of the individual paths.
    Plain { max_single: usize },
    /// Rewrites suspect files, syncs each path individually, and holds the records of paths that
    /// still fail.
    Repair,
}

/// What settling must make durable.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    /// The paths as they are. That needs the young directories that contain them too.
    Content,
    /// Only that the paths are gone, which stays true if replay recreates a directory above them.
    Absence,
}

/// The redo log of a store directory. See the module documentation. Any thread may call its
/// methods, which may wait for the disk unless documented otherwise.
#[derive(Debug)]
pub struct Journal {
    /// The disk below the journal.
    disk: SharedDisk,
    root: PathBuf,
    directory: Directory,
    writer: Writer,
    live: Mutex<LivePaths>,
    /// No other lock is taken while this lock is held.
    open_files: Mutex<OpenFiles>,
    /// Commits hold this lock shared, and ending an epoch holds it exclusively. Taken before
    /// `live`.
    epoch: RwLock<()>,
    /// Settling paths holds this lock shared. Rewriting files from their records holds it
    /// exclusively, because the records must stay valid meanwhile. Taken before `epoch`.
    voiding: RwLock<()>,
    /// Held by the checkpoint that runs. Taken before `voiding`.
    checkpointing: Mutex<()>,
    is_open: AtomicBool,
    /// A [`CheckpointNeed`].
    need: AtomicU8,
    is_checkpoint_claimed: AtomicBool,
    /// [`CHECKPOINT_BYTES`], or less after [`Journal::fit_to_free_space`].
    checkpoint_bytes: AtomicU64,
    /// The bytes of refills that no completed checkpoint has covered.
    refill_bytes: AtomicU64,
    /// The paths of [`ReplayReport::unrestored`]. Not set if replay has restored all paths.
    unrestored: OnceLock<Subtrees>,
}

fn is_staged(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "tmp")
}

fn is_gone(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

impl Journal {
    fn new(disk: SharedDisk, root: PathBuf) -> Journal {
        Journal {
            directory: Directory::new(disk.clone(), root.clone()),
            disk,
            root,
            writer: Writer::default(),
            live: Mutex::default(),
            open_files: Mutex::default(),
            epoch: RwLock::default(),
            voiding: RwLock::default(),
            checkpointing: Mutex::default(),
            is_open: false.into(),
            need: (CheckpointNeed::None as u8).into(),
            is_checkpoint_claimed: false.into(),
            checkpoint_bytes: AtomicU64::new(CHECKPOINT_BYTES),
            refill_bytes: AtomicU64::new(0),
            unrestored: OnceLock::new(),
        }
    }

    /// Replays the journal of an earlier process, makes the whole store directory durable, and
    /// removes the old journal. If the old journal is corrupt, `on_damage` is called and must
    /// durably record that data may have been lost. The journal is then set aside. Call this before
    /// anything reads the directory.
    ///
    /// # Errors
    /// The journal cannot be read, or the disk is full or fails. The old journal is kept, so that
    /// the recovery can be repeated.
    pub fn recover(&self, on_damage: impl FnOnce() -> io::Result<()>) -> io::Result<ReplayReport> {
        let was_stale = self.directory.adopt_old()?;
        let segments = self.directory.list()?;
        self.directory.skip_to(segments.last().map_or(0, |(number, _)| *number));
        for (_, path) in &segments {
            writer::Segment::release_room(&*self.disk, path)?;
        }

        let replayed = replay::replay(&*self.disk, &self.root, &self.directory.read(&segments)?)?;
        if !replayed.unrestored.is_empty() {
            let paths = replayed.unrestored.iter().map(|(path, _)| path.clone());
            self.unrestored.get_or_init(|| paths.collect());
        }
        sync_store_dir(&*self.disk, &self.root)?;

        if replayed.is_damaged {
            on_damage()?;
            self.directory.set_aside()?;
        } else {
            self.drop_records(&segments, &Subtrees::default())?;
        }
        Ok(ReplayReport { was_stale, ..replayed })
    }

    /// Returns the removed paths at and above `path` that still have records. Creating `path` syncs
    /// those removals first. This call does not wait for the disk.
    pub fn unsettled_removals<'a>(&self, path: &'a Path) -> Vec<&'a Path> {
        let live = self.live();
        live.removed_above(path).filter(|it| live.covers(it)).collect()
    }

    /// Whether all records were restored, after [`Journal::recover`].
    pub fn is_restored(&self) -> bool {
        self.unrestored.get().is_none()
    }

    /// Makes the checksums of new segments depend on a number that no client can guess. Only then
    /// may a replay search for frames after a corrupt part.
    pub fn set_secret(&self, random: u64) {
        self.directory.skip_to(FIRST_SECRET_NUMBER + random % FIRST_SECRET_NUMBER);
    }

    /// Lets jobs use the journal. Call this after [`Journal::recover`]. While the disk has no space
    /// for the journal, jobs sync their own files.
    pub fn open(&self) {
        self.is_open.store(true, Ordering::Relaxed);
        self.writer.switch_to(self.directory.create_segment().ok());
    }

    /// Makes all files durable and removes the journal. Later jobs sync their own files.
    ///
    /// # Errors
    /// As [`Journal::checkpoint`].
    pub fn close(&self) -> io::Result<()> {
        self.is_open.store(false, Ordering::Relaxed);
        self.checkpoint()
    }

    /// Syncs all files that the journal has records of, and removes those records from the disk.
    ///
    /// # Errors
    /// A file cannot be synced, in which case its records stay. The error names the file, so it is
    /// suitable only for the log.
    pub fn checkpoint(&self) -> io::Result<()> {
        let errors = self.checkpoint_with(MAX_SINGLE_SYNCS)?;
        let Some((path, error)) = errors.first_key_value() else { return Ok(()) };
        let (path, count) = (path.display(), errors.len());
        let text = format!("sync {path}: {error} (failing paths: {count}); their records are kept");
        Err(io::Error::new(error.kind(), text))
    }

    /// A faster [`Journal::checkpoint`], for a client that waits until the bytes that it has
    /// overwritten are gone from all segments. Returns whether all earlier records are gone too.
    ///
    /// # Errors
    /// The journal's own files cannot be changed. Failures of other files do not matter, because a
    /// checkpoint never holds void records.
    pub fn scrub(&self) -> io::Result<bool> {
        self.checkpoint_with(MAX_AWAITED_SYNCS).map(|errors| errors.is_empty())
    }

    /// Runs a checkpoint, and returns the paths that could not be synced.
    fn checkpoint_with(&self, max_single: usize) -> io::Result<PathErrors> {
        let _only = self.checkpointing.lock();
        let is_failing = self.live().failures.any();
        let first = if is_failing { Attempt::Repair } else { Attempt::Plain { max_single } };
        let mut done = self.run_checkpoint(first);
        let may_heal = |path: &PathBuf| !is_failing || self.live().failures.is_suspect(path);
        if done.as_ref().is_ok_and(|errors| errors.keys().any(may_heal)) {
            done = self.run_checkpoint(Attempt::Repair);
        }

        if !done.as_ref().is_ok_and(PathErrors::is_empty) {
            self.need.store(CheckpointNeed::Later as u8, Ordering::Relaxed);
        }
        self.is_checkpoint_claimed.store(false, Ordering::Relaxed);
        done
    }

    fn run_checkpoint(&self, attempt: Attempt) -> io::Result<PathErrors> {
        let old = self.directory.list()?;
        let is_open = self.is_open.load(Ordering::Relaxed);
        let next = is_open.then(|| self.directory.create_segment().ok());

        // Every commit that has added to this count finishes before the epoch ends, so this
        // checkpoint covers the counted bytes.
        let refill_bytes = self.refill_bytes.load(Ordering::Relaxed);
        let no_voiding = (attempt == Attempt::Repair).then(|| self.voiding.write());
        let mut unsynced = UnsyncedPaths::default();
        let (epoch, removals, suspects) = {
            let _no_commits = self.epoch.write();
            self.writer.switch_to(next.flatten());
            self.need.store(CheckpointNeed::None as u8, Ordering::Relaxed);
            let mut live = self.live();
            live.add_unsynced(&self.root, &mut unsynced);
            (live.end_epoch(), live.removals_below(&self.root), live.failures.suspects())
        };
        unsynced.dirs.extend(removals.iter().filter_map(|(path, _)| Some(path.parent()?.into())));

        let errors = if let Attempt::Plain { max_single } = attempt {
            self.sync(unsynced, max_single)?
        } else {
            let unwritten = self.rewrite(&old, &suspects)?;
            drop(no_voiding);
            self.sync(unsynced, usize::MAX)?.into_iter().chain(unwritten).collect()
        };
        if !errors.is_empty() && attempt != Attempt::Repair {
            return Ok(errors);
        }

        let held = self.live().relying_on(errors.keys());
        self.drop_records(&old, &held)?;
        self.refill_bytes.fetch_sub(refill_bytes, Ordering::Relaxed);
        let mut live = self.live();
        live.end_checkpoint(epoch, removals, &held);
        live.failures.set_held(held, &errors);
        Ok(errors)
    }

    /// Rewrites suspect files from their records. Returns the files that stay suspect.
    fn rewrite(&self, segments: &Segments, suspects: &BTreeSet<PathBuf>) -> io::Result<PathErrors> {
        let mut errors = PathErrors::new();
        if suspects.is_empty() {
            return Ok(errors);
        }

        let records = self.directory.records_of(segments, |path| suspects.contains(path))?;
        let folded = replay::fold(&records);
        for path in suspects {
            let changes = path.strip_prefix(&self.root).ok().and_then(|it| folded.get(it));
            match replay::rewrite(&*self.disk, path, changes.map_or(&[], Vec::as_slice)) {
                Ok(end) => self.live().failures.rewritten(path, end),
                Err(error) if is_gone(&error) => self.live().failures.rewritten(path, u64::MAX),
                Err(error) => _ = errors.insert(path.clone(), error),
            }
        }
        Ok(errors)
    }

    /// Removes the segments' records from the disk, except the records of `held` and unrestored
    /// paths.
    fn drop_records(&self, segments: &Segments, held: &Subtrees) -> io::Result<()> {
        if held.is_empty() && self.is_restored() {
            return self.directory.reduce(segments, &[]);
        }
        let is_kept = |path: &Path| {
            held.contains(path) || self.unrestored.get().is_some_and(|it| it.contains(path))
        };
        self.directory.reduce(segments, &self.directory.records_of(segments, is_kept)?)
    }

    /// Returns how soon a checkpoint is needed, and a number that changes with each checkpoint.
    /// Does not block.
    pub fn checkpoint_need(&self) -> (CheckpointNeed, u64) {
        let needs = [CheckpointNeed::None, CheckpointNeed::Later, CheckpointNeed::Now];
        let need = needs[usize::from(self.need.load(Ordering::Relaxed))];
        (need, self.directory.last_number())
    }

    /// Returns the current size limit for a refill, which replaces [`MAX_JOB_BYTES`]. Does not
    /// block.
    pub fn room_for_refill(&self) -> u64 {
        let used = self.refill_bytes.load(Ordering::Relaxed);
        MAX_JOURNALED_REFILL_BYTES.saturating_sub(used) / REFILL_SHARES
    }

    /// Limits the journal to a part of the disk's free bytes, so that the journal does not take the
    /// space of messages. Does not wait.
    pub fn fit_to_free_space(&self, free: u64) {
        let bytes = (free / FREE_SPACE_SHARES).clamp(MIN_CHECKPOINT_BYTES, CHECKPOINT_BYTES);
        self.checkpoint_bytes.store(bytes, Ordering::Relaxed);
        if self.writer.len() >= Some(bytes) {
            self.raise_need(CheckpointNeed::Now);
        }
    }

    /// Claims the next checkpoint, and returns whether the caller must run it. Does not block.
    pub fn claim_checkpoint(&self) -> bool {
        !self.is_checkpoint_claimed.swap(true, Ordering::Relaxed)
    }

    fn raise_need(&self, need: CheckpointNeed) {
        // All shards read `need` in every pass, so the value is written only when it changes.
        if self.need.load(Ordering::Relaxed) < need as u8 {
            self.need.fetch_max(need as u8, Ordering::Relaxed);
        }
    }

    /// Begins a commit. Returns `None` if the journal is currently unavailable, in which case jobs
    /// sync their own files.
    pub(super) fn begin(&self) -> Option<Commit<'_>> {
        let epoch = self.epoch.read();
        let Some(len) = self.writer.len() else {
            if self.is_open.load(Ordering::Relaxed) {
                self.raise_need(CheckpointNeed::Later);
            }
            return None;
        };
        let checkpoint_bytes = self.checkpoint_bytes.load(Ordering::Relaxed);
        let lag = (len / checkpoint_bytes).max((self.live().len() / CHECKPOINT_PATHS) as u64);
        self.raise_need(if lag > 0 { CheckpointNeed::Now } else { CheckpointNeed::Later });
        (lag < MAX_CHECKPOINT_LAG).then(|| Commit::new(self, epoch))
    }

    /// Makes records durable. The caller must hold the epoch's lock in shared mode.
    fn write(&self, records: &[u8]) -> bool {
        let steps = || self.writer.len().map(|len| len / MIN_CHECKPOINT_BYTES);
        let before = steps();
        let is_durable = self.writer.commit(records);
        if steps() != before
            && let Some(free) = self.disk.free_bytes(&self.root)
        {
            self.fit_to_free_space(free);
        }

        // A checkpoint also frees the journal's room on a full disk.
        self.raise_need(if is_durable { CheckpointNeed::Later } else { CheckpointNeed::Now });
        is_durable
    }

    /// Returns `result` unchanged. If the result reports a full disk, requests a checkpoint to free
    /// the journal's space.
    fn making_room(&self, result: io::Result<()>) -> io::Result<()> {
        if result.as_ref().is_err_and(is_full) && self.writer.len() > Some(0) {
            self.raise_need(CheckpointNeed::Now);
        }
        result
    }

    fn live(&self) -> MutexGuard<'_, LivePaths> {
        self.live.lock()
    }

    fn open_files(&self) -> MutexGuard<'_, OpenFiles> {
        self.open_files.lock()
    }

    /// Renames a path on the underlying disk, and updates the names of open files.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.rename(from, to).inspect(|()| self.open_files().renamed(from, to))
    }

    fn add_removal(&self, path: &Path) {
        if self.is_open.load(Ordering::Relaxed) || self.live().covers(path) {
            self.live().add_removal(path);
            self.raise_need(CheckpointNeed::Later);
        }
    }

    fn settle_if(&self, path: &Path, is_needed: impl FnOnce(&LivePaths) -> bool) -> io::Result<()> {
        let is_needed = is_needed(&self.live());
        if is_needed { self.settle(&[path], None, Scope::Content) } else { Ok(()) }
    }

    /// Settles those of `paths` that have records, so that a crash voids all or none.
    pub(super) fn settle_live(&self, paths: &[PathBuf]) -> io::Result<()> {
        let mut paths: Vec<&Path> = paths.iter().map(PathBuf::as_path).collect();
        paths.retain(|path| self.live().covers(path));
        self.settle(&paths, None, Scope::Content)
    }

    /// Syncs all live paths at and below `paths`, the directory `dir`, and the young directories
    /// that `scope` needs. Then voids their records.
    fn settle(&self, paths: &[&Path], dir: Option<&Path>, scope: Scope) -> io::Result<()> {
        if paths.is_empty() && dir.is_none() {
            return Ok(());
        }
        if self.try_settle(paths, dir, scope)? {
            return Ok(());
        }

        self.checkpoint_with(MAX_SINGLE_SYNCS)?;
        let live = self.live();
        let held = live.failures.held();
        if paths.iter().any(|it| held.overlaps(it)) || dir.is_some_and(|it| held.contains(it)) {
            return Err(earlier_failure());
        }
        drop(live);
        match dir.map(|dir| self.disk.sync_dir(dir)) {
            Some(Err(error)) if !is_gone(&error) => Err(error),
            _ => Ok(()),
        }
    }

    /// Implements [`Journal::settle`]. Returns `false` if settling requires a checkpoint.
    fn try_settle(&self, paths: &[&Path], dir: Option<&Path>, scope: Scope) -> io::Result<bool> {
        let _voiding = self.voiding.read();
        let mut unsynced = UnsyncedPaths::default();
        unsynced.dirs.extend(dir.map(Path::to_owned));
        let (epoch, around) = {
            let _no_commits = self.epoch.write();
            let mut live = self.live();
            paths.iter().for_each(|path| live.add_unsynced(path, &mut unsynced));
            let mut dependent = paths.to_vec();
            match scope {
                Scope::Content => dependent.extend(dir),
                Scope::Absence => dependent.retain(|path| !live.is_removed_root(path)),
            }
            let roots: BTreeSet<&Path> =
                dependent.into_iter().flat_map(|path| live.young_roots(path)).collect();
            let around: Vec<PathBuf> =
                roots.iter().flat_map(|root| live.add_creation(root, &mut unsynced)).collect();
            (live.end_epoch(), around)
        };

        let max_single = if self.live().failures.any() { usize::MAX } else { MAX_SINGLE_SYNCS };
        let errors = self.sync(unsynced, max_single)?;
        if !errors.is_empty() {
            // If the last checkpoint has already failed to sync a path, return the error instead of
            // requesting a checkpoint. Otherwise each retry by the path's owner would cause a
            // checkpoint.
            let lasting = errors.into_iter().find(|(it, _)| self.live().failures.is_lasting(it));
            return lasting.map_or(Ok(false), |(_, error)| Err(error));
        }

        let mut records = Vec::new();
        let mut is_inside = true;
        let voided = paths.iter().map(|path| (Kind::Forget, *path));
        for (kind, path) in voided.chain(around.iter().map(|it| (Kind::ForgetOne, it.as_path()))) {
            match path.strip_prefix(&self.root) {
                Ok(relative) => put_record(&mut records, (kind, epoch, 0), relative, &[]),
                Err(_) => is_inside = false,
            }
        }
        let shared = self.epoch.read();
        let is_void = is_inside && (records.is_empty() || self.write(&records));
        drop(shared);
        if !is_void {
            return Ok(false);
        }

        let mut live = self.live();
        paths.iter().for_each(|path| live.forget(path, epoch));
        around.iter().for_each(|path| live.forget_one(path, epoch));
        Ok(true)
    }

    /// Syncs files and directories, and returns those that fail. For a path that no longer exists,
    /// makes the removal durable.
    ///
    /// # Errors
    /// The process lacks descriptors or memory, which is not the fault of a path.
    fn sync(&self, unsynced: UnsyncedPaths, max_single: usize) -> io::Result<PathErrors> {
        if unsynced.files.len() + unsynced.dirs.len() > max_single {
            match self.sync_file_systems(&unsynced) {
                Ok(true) => return Ok(PathErrors::new()),
                Ok(false) => {}
                Err(error) if is_exhausted(&error) => return Err(error),
                Err(error) => {
                    // The error may belong to any of the files.
                    let mut live = self.live();
                    unsynced.files.iter().for_each(|path| live.failures.add_suspect(path, 0));
                    return Ok([(self.root.clone(), error)].into());
                }
            }
        }

        let UnsyncedPaths { mut files, mut dirs } = unsynced;
        let mut errors = PathErrors::new();
        loop {
            let (synced, path) = if let Some(file) = files.pop_first() {
                (self.sync_file(&file), file)
            } else if let Some(dir) = dirs.pop_last() {
                (self.disk.sync_dir(&dir), dir)
            } else {
                return Ok(errors);
            };
            match synced {
                Ok(()) => {}
                Err(error) if is_gone(&error) => dirs.extend(path.parent().map(Path::to_owned)),
                Err(error) if is_exhausted(&error) => return Err(error),
                Err(error) => _ = errors.insert(path, error),
            }
        }
    }

    fn sync_file(&self, path: &Path) -> io::Result<()> {
        let file = self.disk.open(path, OpenMode::Read)?;
        if let Err(error) = file.sync_data() {
            // If the file's length is unknown, assume that any byte may be lost.
            let len = file.len().unwrap_or(u64::MAX);
            self.live().failures.add_suspect(path, len);
            return Err(error);
        }
        // The operating system reports a write error only once, and another thread may have
        // received the error.
        if self.live().failures.is_suspect(path) { Err(earlier_failure()) } else { Ok(()) }
    }

    /// Returns `false`, and syncs nothing, if any of the file systems has no bulk sync.
    fn sync_file_systems(&self, UnsyncedPaths { files, dirs }: &UnsyncedPaths) -> io::Result<bool> {
        let parents = files.iter().filter_map(|file| file.parent());
        let dirs = parents.chain(dirs.iter().map(PathBuf::as_path));
        let mut mounts = vec![self.root.as_path()];
        mounts.extend(mount_points(&*self.disk, &self.root, dirs)?);
        if !mounts.iter().all(|mount| self.disk.has_bulk_sync(mount)) {
            return Ok(false);
        }
        mounts.iter().try_for_each(|mount| self.disk.sync_file_system(mount))?;
        let is_sound = self.live().failures.suspects().is_disjoint(files);
        if is_sound { Ok(true) } else { Err(earlier_failure()) }
    }
}
