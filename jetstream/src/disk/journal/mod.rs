//! The journal: one redo log for a whole store directory, so that small changes of any number of
//! streams, consumers and RAFT groups share one sync.
//!
//! A change is written to its own file, unsynced, and to the journal, which is synced. A Go server
//! therefore finds everything after a kill or a stop. After a power loss, [`Journal::recover`]
//! restores what the files lack. Records hold the bytes of the files, so those of an encrypted
//! store are encrypted.
//!
//! A **checkpoint** begins a new segment, syncs all files that the old ones have records of, and
//! removes those segments. To **settle** a path is the same for that path alone: its files are
//! synced, and a record voids its earlier ones. [`JournaledDisk`] does that before any call after
//! which a record would no longer be true. So callers get the guarantees of [`Disk`](super::Disk),
//! whichever way their changes took.

mod commit;
mod format;
mod guard;
mod live;
mod replay;
#[cfg(test)]
mod tests;
mod writer;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError, RwLock};

pub(super) use self::commit::Commit;
use self::format::{Kind, put_record};
pub use self::guard::JournaledDisk;
use self::live::{LivePaths, Unsynced};
pub use self::replay::Replayed;
use self::writer::{Segment, Writer};
use super::{OpenMode, SharedDisk, is_exhausted, is_full, remove_file_if_exists, sync_store_dir};

/// The directory of the segments, in the store directory. Their names are their numbers.
pub const JOURNAL_DIR: &str = ".journal";
/// A Go server removes this directory at every start, and with it our [`WITNESS`].
const WITNESS_DIR: &str = ".snap-staging";
/// Exists as long as no Go server has changed the files behind the journal's back.
const WITNESS: &str = "journal-is-current";

/// The most bytes of a job that go through the journal. More are not worth writing twice.
pub const MAX_JOB_BYTES: u64 = 128 << 10;
/// The length of a segment, and the number of live paths, from which on a checkpoint is urgent.
const CHECKPOINT_BYTES: u64 = 32 << 20;
const CHECKPOINT_PATHS: usize = 50_000;
/// If checkpoints fall behind by this factor, jobs sync their own files.
const MAX_CHECKPOINT_LAG: u64 = 2;
/// The most files and directories that a checkpoint syncs one after the other, which leaves the
/// disk to others. With more, it syncs the file system.
const MAX_SINGLE_SYNCS: usize = 1_024;
/// The same for a checkpoint that a client waits for.
const MAX_AWAITED_SYNCS: usize = 64;

/// How soon the journal needs a [`Journal::checkpoint`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CheckpointNeed {
    None,
    Later,
    Now,
}

/// See the module. Any thread may call it; all calls but those that say otherwise may wait for the
/// disk.
#[derive(Debug)]
pub struct Journal {
    /// The disk below the journal.
    disk: SharedDisk,
    root: PathBuf,
    writer: Writer,
    live: Mutex<LivePaths>,
    /// Shared by commits; exclusive to end an epoch. Taken before `live`.
    epoch: RwLock<()>,
    /// Held by the checkpoint that runs. Taken before `epoch`.
    checkpointing: Mutex<()>,
    is_open: AtomicBool,
    /// The number of the last segment.
    segment: AtomicU64,
    /// A [`CheckpointNeed`].
    need: AtomicU8,
    is_checkpoint_claimed: AtomicBool,
    /// The sync of a live file has failed. A second one would succeed without the data, so from
    /// then on no record is dropped until the next start has replayed it.
    failure: OnceLock<String>,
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
            disk,
            root,
            writer: Writer::default(),
            live: Mutex::default(),
            epoch: RwLock::default(),
            checkpointing: Mutex::default(),
            is_open: false.into(),
            segment: 0.into(),
            need: (CheckpointNeed::None as u8).into(),
            is_checkpoint_claimed: false.into(),
            failure: OnceLock::new(),
        }
    }

    /// Replays what an earlier process has left, makes the whole store directory durable, and
    /// removes the old journal. If that is damaged, `on_damage` must first record this durably
    /// wherever it matters. Call this before anything reads the directory.
    ///
    /// # Errors
    /// The journal cannot be read, or a file cannot be restored. The journal stays for another try.
    pub fn recover(&self, on_damage: impl FnOnce() -> io::Result<()>) -> io::Result<Replayed> {
        let segments = self.segments()?;
        self.segment.store(segments.last().map_or(0, |(number, _)| *number), Ordering::Relaxed);
        for (_, path) in &segments {
            writer::Segment::release_room(&*self.disk, path)?;
        }
        let replayed = match self.disk.metadata(&self.root.join(WITNESS_DIR).join(WITNESS)) {
            Ok(_) => replay::replay(&*self.disk, &self.root, &segments)?,
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Err(_) => Replayed { was_stale: !segments.is_empty(), ..Replayed::default() },
        };
        sync_store_dir(&*self.disk, &self.root)?;
        if replayed.is_damaged {
            on_damage()?;
        }
        self.remove_segments(segments)?;
        Ok(replayed)
    }

    /// Lets jobs use the journal, after [`Journal::recover`]. While the disk has no room for it,
    /// they sync their own files.
    pub fn open(&self) {
        self.is_open.store(true, Ordering::Relaxed);
        self.writer.switch_to(self.create_segment().ok());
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
    /// A file cannot be synced. Its records stay.
    pub fn checkpoint(&self) -> io::Result<()> {
        self.checkpoint_with(MAX_SINGLE_SYNCS)
    }

    /// A quicker [`Journal::checkpoint`], for a client that waits until some bytes are in no
    /// segment.
    ///
    /// # Errors
    /// As [`Journal::checkpoint`].
    pub fn scrub(&self) -> io::Result<()> {
        self.checkpoint_with(MAX_AWAITED_SYNCS)
    }

    fn checkpoint_with(&self, max_single: usize) -> io::Result<()> {
        let _only = self.checkpointing.lock().unwrap_or_else(PoisonError::into_inner);
        let done = self.check_failure().and_then(|()| self.run_checkpoint(max_single));
        if self.failure.get().is_some() {
            self.need.store(CheckpointNeed::None as u8, Ordering::Relaxed);
        } else if done.is_err() {
            self.need.store(CheckpointNeed::Later as u8, Ordering::Relaxed);
        }
        self.is_checkpoint_claimed.store(false, Ordering::Relaxed);
        done
    }

    fn run_checkpoint(&self, max_single: usize) -> io::Result<()> {
        let old = self.segments()?;
        let next = self.is_open.load(Ordering::Relaxed).then(|| self.create_segment().ok());
        let mut unsynced = Unsynced::default();
        let (epoch, removals) = {
            let _no_commits = self.epoch.write().unwrap_or_else(PoisonError::into_inner);
            self.writer.switch_to(next.flatten());
            self.need.store(CheckpointNeed::None as u8, Ordering::Relaxed);
            let mut live = self.live();
            live.add_unsynced(&self.root, &mut unsynced);
            (live.end_epoch(), live.removals_below(&self.root))
        };
        unsynced.dirs.extend(removals.iter().filter_map(|(path, _)| Some(path.parent()?.into())));
        self.sync(unsynced, max_single)?;
        self.remove_segments(old)?;
        let mut live = self.live();
        live.forget(&self.root, epoch);
        live.end_removals(removals);
        Ok(())
    }

    /// How soon a checkpoint is needed, and a number that each checkpoint changes. Does not wait.
    pub(crate) fn checkpoint_need(&self) -> (CheckpointNeed, u64) {
        let needs = [CheckpointNeed::None, CheckpointNeed::Later, CheckpointNeed::Now];
        let need = needs[usize::from(self.need.load(Ordering::Relaxed))];
        (need, self.segment.load(Ordering::Relaxed))
    }

    /// Whether the caller is the one to run the next checkpoint. Does not wait.
    pub(crate) fn claim_checkpoint(&self) -> bool {
        !self.is_checkpoint_claimed.swap(true, Ordering::Relaxed)
    }

    fn raise_need(&self, need: CheckpointNeed) {
        // All shards read this in every pass, so it is written only when it changes.
        if self.need.load(Ordering::Relaxed) < need as u8 && self.failure.get().is_none() {
            self.need.fetch_max(need as u8, Ordering::Relaxed);
        }
    }

    /// Begins a commit; `None` if jobs have to sync their own files for now.
    pub(super) fn begin(&self) -> Option<Commit<'_>> {
        let epoch = self.epoch.read().unwrap_or_else(PoisonError::into_inner);
        let Some(len) = self.writer.len() else {
            if self.is_open.load(Ordering::Relaxed) {
                self.raise_need(CheckpointNeed::Later);
            }
            return None;
        };
        let lag = (len / CHECKPOINT_BYTES).max((self.live().len() / CHECKPOINT_PATHS) as u64);
        self.raise_need(if lag > 0 { CheckpointNeed::Now } else { CheckpointNeed::Later });
        (lag < MAX_CHECKPOINT_LAG && self.failure.get().is_none()).then(|| Commit::new(self, epoch))
    }

    /// Makes records durable. The caller shares the epoch's lock.
    fn write(&self, records: &[u8]) -> bool {
        let is_durable = self.writer.commit(records);
        // A checkpoint also frees the journal's room on a full disk.
        self.raise_need(if is_durable { CheckpointNeed::Later } else { CheckpointNeed::Now });
        is_durable
    }

    /// Passes a result through. If it tells of a full disk, asks for a checkpoint to free the
    /// journal's room.
    fn making_room(&self, result: io::Result<()>) -> io::Result<()> {
        if result.as_ref().is_err_and(is_full) && self.writer.len() > Some(0) {
            self.raise_need(CheckpointNeed::Now);
        }
        result
    }

    fn live(&self) -> MutexGuard<'_, LivePaths> {
        self.live.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add_removal(&self, path: &Path) {
        if self.is_open.load(Ordering::Relaxed) || self.live().covers(path) {
            self.live().add_removal(path);
            self.raise_need(CheckpointNeed::Later);
        }
    }

    fn settle_if(&self, path: &Path, is_needed: impl FnOnce(&LivePaths) -> bool) -> io::Result<()> {
        let is_needed = is_needed(&self.live());
        if is_needed { self.settle(&[path], None) } else { Ok(()) }
    }

    /// Syncs all that is live at and below `paths`, `dir`, and the young directories around
    /// them. Then voids those records.
    fn settle(&self, paths: &[&Path], dir: Option<&Path>) -> io::Result<()> {
        if paths.is_empty() && dir.is_none() {
            return Ok(());
        }
        self.check_failure()?;
        let mut unsynced = Unsynced::default();
        unsynced.dirs.extend(dir.map(Path::to_owned));
        let (epoch, around) = {
            let _no_commits = self.epoch.write().unwrap_or_else(PoisonError::into_inner);
            let mut live = self.live();
            paths.iter().for_each(|path| live.add_unsynced(path, &mut unsynced));
            let roots: BTreeSet<&Path> =
                paths.iter().chain(&dir).flat_map(|path| live.young_roots(path)).collect();
            let around: Vec<PathBuf> =
                roots.iter().flat_map(|root| live.add_creation(root, &mut unsynced)).collect();
            (live.end_epoch(), around)
        };
        self.sync(unsynced, MAX_SINGLE_SYNCS)?;
        let (mut records, mut is_inside) = (Vec::new(), true);
        let voided = paths.iter().map(|path| (Kind::Forget, *path));
        for (kind, path) in voided.chain(around.iter().map(|it| (Kind::ForgetOne, it.as_path()))) {
            match path.strip_prefix(&self.root) {
                Ok(relative) => put_record(&mut records, (kind, epoch, 0), relative, &[]),
                Err(_) => is_inside = false,
            }
        }
        let shared = self.epoch.read().unwrap_or_else(PoisonError::into_inner);
        let is_void = is_inside && (records.is_empty() || self.write(&records));
        drop(shared);
        if !is_void {
            return self.checkpoint();
        }
        let mut live = self.live();
        paths.iter().for_each(|path| live.forget(path, epoch));
        around.iter().for_each(|path| live.forget_one(path, epoch));
        Ok(())
    }

    /// Syncs files and directories. Of one that is gone, it makes the removal durable.
    fn sync(&self, Unsynced { files, mut dirs }: Unsynced, max_single: usize) -> io::Result<()> {
        let checked = |path: &Path, synced: io::Result<()>| match synced {
            Err(error) if is_gone(&error) => Ok(path.parent().map(Path::to_owned)),
            // These two come from opening it.
            Err(error)
                if !is_exhausted(&error) && error.kind() != io::ErrorKind::PermissionDenied =>
            {
                Err(self.fail(path, &error))
            }
            synced => synced.map(|()| None),
        };
        if files.len() + dirs.len() > max_single {
            return checked(&self.root, self.disk.sync_file_system(&self.root)).map(drop);
        }
        for path in files {
            let synced = self.disk.open(&path, OpenMode::Read).and_then(|file| file.sync_data());
            dirs.extend(checked(&path, synced)?);
        }
        while let Some(dir) = dirs.pop_last() {
            dirs.extend(checked(&dir, self.disk.sync_dir(&dir))?);
        }
        // Another thread may have been told of an error in one of these files.
        self.check_failure()
    }

    fn fail(&self, path: &Path, error: &io::Error) -> io::Error {
        let text = format!("sync {}: {error}; a restart restores it", path.display());
        io::Error::other(self.failure.get_or_init(|| text).clone())
    }

    fn check_failure(&self) -> io::Result<()> {
        self.failure.get().map_or(Ok(()), |text| Err(io::Error::other(text.clone())))
    }

    /// The segments on the disk, the oldest first.
    fn segments(&self) -> io::Result<Vec<(u64, PathBuf)>> {
        let dir = self.root.join(JOURNAL_DIR);
        let entries = match self.disk.list(&dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            entries => entries?,
        };
        let numbered = entries.iter().filter_map(|it| Some((it.name.parse().ok()?, &it.name)));
        let mut segments: Vec<_> = numbered.map(|(it, name)| (it, dir.join(name))).collect();
        segments.sort_unstable();
        Ok(segments)
    }

    /// In order and durably: a segment must not outlive a later one that voids its records.
    fn remove_segments(&self, segments: Vec<(u64, PathBuf)>) -> io::Result<()> {
        for (_, path) in segments {
            remove_file_if_exists(&*self.disk, &path)?;
            self.disk.sync_dir(&self.root.join(JOURNAL_DIR))?;
        }
        Ok(())
    }

    fn create_segment(&self) -> io::Result<Segment> {
        let (dir, witness_dir) = (self.root.join(JOURNAL_DIR), self.root.join(WITNESS_DIR));
        let number = self.segment.fetch_add(1, Ordering::Relaxed).wrapping_add(1);
        if !self.disk.exists(&dir) || !self.disk.exists(&witness_dir.join(WITNESS)) {
            let missing = self.root.ancestors().take_while(|it| !self.disk.exists(it)).count();
            self.disk.create_dir_all(&witness_dir)?;
            self.disk.create_dir_all(&dir)?;
            let witness = witness_dir.join(WITNESS);
            self.disk.open(&witness, OpenMode::Create)?;
            let changed = witness_dir.ancestors().take(missing + 2);
            let mut changed = changed.filter(|it| !it.as_os_str().is_empty());
            // If it stayed, the next attempt would take it for durable.
            let undo = |_: &io::Error| _ = self.disk.remove_file(&witness);
            changed.try_for_each(|it| self.disk.sync_dir(it)).inspect_err(undo)?;
        }
        let file = self.disk.open(&dir.join(number.to_string()), OpenMode::CreateTruncate)?;
        self.disk.sync_dir(&dir)?;
        Ok(Segment::new(number, file))
    }
}
