//! Disk work that needs no access to the engine that requested it: syncs, replacing small files,
//! renaming and removing directories. Any thread may run a job; its owner then collects the result.
//!
//! A job runs once. A second caller blocks until the first finishes, so an owner that needs the
//! result calls [`DiskJob::run`] itself, whether or not another thread has started the job.
//!
//! A transient error, such as a lack of descriptors or disk space, also stops the job, but the
//! owner can resume it later with [`DiskJob::try_again`]. A failed file sync is never retried: the
//! operating system may have dropped the unwritten data.
//!
//! On a disk with a [journal](super::Journal), a small job makes its changes durable in the
//! journal, with one sync that other jobs share. If that is not possible, the job runs its steps
//! one by one.

use super::gate::Gate;
use super::journal::{Commit, MAX_JOB_BYTES};
use super::{
    Disk, DiskFile, Durability, OpenMode, SharedDisk, is_exhausted, is_full, lacks_descriptor,
    remove_dir_if_exists, remove_file_if_exists, replace_together, settle_together, staging_path,
};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

/// The maximum size of an append that uses the journal even if no other job shares the commit. A
/// longer append would make the journal's file grow just like the target file, so syncing the
/// journal would cost as much as syncing the target file.
const MAX_LONE_APPEND_BYTES: u64 = 32 << 10;

/// One operation of a job.
#[derive(Debug)]
enum DiskStep {
    SyncFile(Arc<dyn DiskFile>, PathBuf),
    SyncNamed(SharedDisk, PathBuf),
    SyncWritten(SharedDisk, PathBuf, Option<Arc<dyn DiskFile>>, Range<u64>),
    SyncDir(SharedDisk, PathBuf),
    SyncAdded(SharedDisk, PathBuf, Vec<PathBuf>),
    SyncRemovals(SharedDisk, PathBuf),
    Replace(SharedDisk, PathBuf, Vec<u8>, Durability),
    ReplaceIfRoom(SharedDisk, PathBuf, Vec<u8>),
    ReplaceWith(SharedDisk, PathBuf, Content, Durability),
    ReplaceTogether(SharedDisk, PathBuf, Vec<(PathBuf, Vec<u8>)>),
    ReplaceOptional(SharedDisk, PathBuf, Arc<dyn OptionalFile>),
    /// The journal performs this step as a whole. Otherwise it is [expanded](DiskStep::expand).
    NameTogether(SharedDisk, PathBuf, Vec<PathBuf>),
    SettleTogether(SharedDisk, PathBuf, Vec<PathBuf>),
    Rename(SharedDisk, PathBuf, PathBuf),
    RenameOrRemove(SharedDisk, PathBuf, PathBuf),
    RemoveFile(SharedDisk, PathBuf),
    RemoveDir(SharedDisk, PathBuf),
    After(Arc<DiskJob>),
}

/// Produces the content of a file on the job's thread.
struct Content {
    make: Box<dyn Fn() -> Vec<u8> + Send>,
    estimated_len: u64,
}

impl std::fmt::Debug for Content {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Content")
    }
}

/// A file whose content is gathered on the job's thread, and which must not stop the job on a full
/// disk.
pub trait OptionalFile: std::fmt::Debug + Send + Sync {
    /// The approximate length of the content.
    fn estimated_len(&self) -> u64;

    /// Returns the content, or `None` if there is nothing to write. May be called more than once.
    fn content(&self) -> io::Result<Option<Vec<u8>>>;

    /// Records that the disk was full, so that the old file has stayed.
    fn lacked_room(&self);
}

fn replace_optional(disk: &dyn Disk, path: &Path, file: &dyn OptionalFile) -> io::Result<()> {
    let Some(content) = file.content()? else { return Ok(()) };
    match disk.write_atomic(path, &content, Durability::Synced) {
        Err(error) if is_full(&error) => {
            file.lacked_room();
            Ok(())
        }
        written => written,
    }
}

impl DiskStep {
    /// Returns the steps that do this step's work without the journal. A job can resume at each of
    /// them, but the journal takes none of them, because it would not record the earlier ones.
    fn expand(self) -> Vec<DiskStep> {
        let DiskStep::NameTogether(disk, dir, paths) = self else { return vec![self] };
        let sync = |path: &PathBuf| DiskStep::SyncNamed(disk.clone(), staging_path(path));
        let rename = |path: PathBuf| DiskStep::Rename(disk.clone(), staging_path(&path), path);

        let mut steps: Vec<DiskStep> = paths.iter().map(sync).collect();
        steps.push(DiskStep::SettleTogether(disk.clone(), dir.clone(), paths.clone()));
        steps.extend(paths.into_iter().map(rename));
        steps.push(DiskStep::SyncDir(disk, dir));
        steps
    }

    fn run(&self, gate: &Gate) -> Result<(), JobError> {
        let (path, done) = match self {
            DiskStep::SyncFile(file, path) | DiskStep::SyncWritten(_, path, Some(file), _) => {
                (path, file.sync_data())
            }
            DiskStep::SyncNamed(disk, path) | DiskStep::SyncWritten(disk, path, None, _) => {
                let file = gate.on(disk).open(path, OpenMode::ReadWrite);
                (path, file.and_then(|file| file.sync_data()))
            }
            DiskStep::SyncDir(disk, path) | DiskStep::SyncAdded(disk, path, _) => {
                (path, disk.sync_dir(path))
            }
            DiskStep::SyncRemovals(disk, dir) => (dir, disk.sync_removals(dir)),
            DiskStep::Replace(disk, path, content, durability) => {
                (path, gate.on(disk).write_atomic(path, content, *durability))
            }
            DiskStep::ReplaceIfRoom(disk, path, content) => {
                let written = gate.on(disk).write_atomic(path, content, Durability::Synced);
                (path, written.or_else(|error| if is_full(&error) { Ok(()) } else { Err(error) }))
            }
            DiskStep::ReplaceWith(disk, path, content, durability) => {
                (path, gate.on(disk).write_atomic(path, &(content.make)(), *durability))
            }
            DiskStep::ReplaceTogether(disk, dir, files) => {
                (dir, replace_together(&gate.on(disk), dir, files))
            }
            DiskStep::ReplaceOptional(disk, path, file) => {
                (path, replace_optional(&gate.on(disk), path, file.as_ref()))
            }
            DiskStep::NameTogether(..) => unreachable!("a job expands this step before it runs"),
            DiskStep::SettleTogether(disk, dir, paths) => {
                (dir, settle_together(disk.as_ref(), paths))
            }
            DiskStep::Rename(disk, from, to) => (from, gate.on(disk).rename(from, to)),
            DiskStep::RenameOrRemove(disk, dir, to) => match gate.on(disk).rename(dir, to) {
                Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
                    (dir, gate.on(disk).remove_dir_all(dir))
                }
                renamed => (dir, renamed),
            },
            DiskStep::RemoveFile(disk, path) => {
                (path, remove_file_if_exists(&gate.on(disk), path).map(drop))
            }
            DiskStep::RemoveDir(disk, path) => {
                (path, remove_dir_if_exists(&gate.on(disk), path).map(|_| ()))
            }
            DiskStep::After(job) => return job.run(),
        };

        done.map_err(|error| JobError {
            path: path.clone(),
            kind: error.kind(),
            code: error.raw_os_error(),
            text: error.to_string(),
            can_be_repeated: self.can_be_repeated(&error),
        })
    }

    /// Whether the step may be retried after `error`.
    fn can_be_repeated(&self, error: &io::Error) -> bool {
        match self {
            // A descriptor error comes from the open, so the sync itself has not failed.
            DiskStep::SyncFile(..)
            | DiskStep::SyncNamed(..)
            | DiskStep::SyncWritten(..)
            | DiskStep::SyncDir(..)
            | DiskStep::SyncAdded(..)
            | DiskStep::SyncRemovals(..) => lacks_descriptor(error),
            _ => is_full(error) || is_exhausted(error),
        }
    }

    /// Returns the step's disk, and the approximate number of bytes that the step would add to the
    /// journal. Returns `None` if the journal cannot replace the step.
    fn journal_bytes(&self, job: &DiskJob) -> Option<(&SharedDisk, u64)> {
        let new_dir = job.new_dir.as_deref();
        let is_new = |path: &Path| new_dir.is_some_and(|dir| path.starts_with(dir));
        match self {
            DiskStep::SyncWritten(disk, _, _, range) => {
                Some((disk, range.end.checked_sub(range.start)?))
            }
            DiskStep::SyncAdded(disk, ..) => Some((disk, 0)),
            DiskStep::ReplaceWith(disk, _, content, _) => Some((disk, content.estimated_len)),
            DiskStep::ReplaceOptional(disk, _, file) => Some((disk, file.estimated_len())),
            DiskStep::ReplaceTogether(disk, _, files) => {
                Some((disk, files.iter().map(|(_, content)| content.len() as u64).sum()))
            }
            DiskStep::SyncNamed(disk, path) if is_new(path) => Some((disk, 0)),
            DiskStep::SyncDir(disk, dir) if new_dir?.starts_with(dir) => Some((disk, 0)),
            DiskStep::NameTogether(disk, ..) if job.journals_staged => Some((disk, 0)),
            _ => None,
        }
    }

    /// Adds the records of a step that has [`DiskStep::journal_bytes`] to `commit`, and the files
    /// that the step has staged to `staged`.
    fn add_records(&self, commit: &mut Commit<'_>, staged: &mut Vec<PathBuf>) -> io::Result<()> {
        match self {
            DiskStep::SyncWritten(_, path, file, range) => {
                commit.add_written(path, file.as_deref(), range.clone())?;
            }
            DiskStep::SyncAdded(_, _, files) => {
                files.iter().try_for_each(|it| commit.add_new_file(it))?
            }
            DiskStep::ReplaceWith(_, path, content, _) => {
                commit.add_replacement(path, &(content.make)())?;
                staged.push(path.clone());
            }
            DiskStep::ReplaceTogether(_, _, files) => {
                for (path, content) in files {
                    commit.add_replacement(path, content)?;
                    staged.push(path.clone());
                }
            }
            DiskStep::ReplaceOptional(_, path, file) => {
                if let Some(content) = file.content()? {
                    commit.add_replacement(path, &content)?;
                    staged.push(path.clone());
                }
            }
            DiskStep::NameTogether(_, _, paths) => {
                paths.iter().try_for_each(|path| commit.add_staged(path))?;
                staged.extend_from_slice(paths);
            }
            // The remaining steps need no records of their own, because the records of the new
            // directory cover them.
            _ => {}
        }
        Ok(())
    }
}

/// The error that stopped a job.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct JobError {
    /// The file or directory of the failed step.
    pub path: PathBuf,
    kind: io::ErrorKind,
    code: Option<i32>,
    text: String,
    /// Whether [`DiskJob::try_again`] can help.
    pub can_be_repeated: bool,
}

impl JobError {
    /// The error of the operating system.
    pub fn error(&self) -> io::Error {
        match self.code {
            Some(code) => io::Error::from_raw_os_error(code),
            None => io::Error::new(self.kind, self.text.clone()),
        }
    }
}

#[derive(Debug)]
enum State {
    Waiting(Vec<DiskStep>),
    Done(Result<(), JobError>),
    /// The job has stopped with these steps left. The first step has failed and may be retried.
    Stuck(Vec<DiskStep>, JobError),
}

impl Default for State {
    fn default() -> Self {
        State::Waiting(Vec::new())
    }
}

/// A list of disk operations that runs once, in order, on any thread.
#[derive(Debug, Default)]
pub struct DiskJob {
    state: Mutex<State>,
    /// Closed when the job is abandoned.
    gate: Gate,
    /// The jobs of this job's [`DiskStep::After`] steps. Abandoning this job abandons them too.
    earlier: Vec<Weak<DiskJob>>,
    /// See [`DiskJob::creates`].
    new_dir: Option<PathBuf>,
    /// See [`DiskJob::journal_staged`].
    journals_staged: bool,
    /// See [`DiskJob::mark_refill`].
    is_refill: bool,
}

impl DiskJob {
    fn add(&mut self, step: DiskStep) {
        if let State::Waiting(steps) = self.state.get_mut() {
            steps.push(step);
        }
    }

    /// Adds a sync of an open file. The path is used only to report an error.
    pub fn sync_file(&mut self, file: Arc<dyn DiskFile>, path: PathBuf) {
        self.add(DiskStep::SyncFile(file, path));
    }

    /// Adds a sync of a file by path, so that the file need not stay open until the job runs.
    pub fn sync_named(&mut self, disk: SharedDisk, path: PathBuf) {
        self.add(DiskStep::SyncNamed(disk, path));
    }

    /// Adds a sync of a file that is durable except for `range`, which is at the file's end. If
    /// `file` is `None`, the file is opened by path.
    pub fn sync_written(
        &mut self,
        disk: SharedDisk,
        path: PathBuf,
        file: Option<Arc<dyn DiskFile>>,
        range: Range<u64>,
    ) {
        self.add(DiskStep::SyncWritten(disk, path, file, range));
    }

    /// Adds a sync of a directory whose only unsynced changes are the new `files`.
    pub fn sync_added(&mut self, disk: SharedDisk, dir: PathBuf, files: Vec<PathBuf>) {
        self.add(DiskStep::SyncAdded(disk, dir, files));
    }

    /// Declares that this job is the first to make any part of the new directory `dir` durable. The
    /// journal then records the whole directory with its subdirectories, which replaces the job's
    /// syncs in that directory.
    pub fn creates(&mut self, dir: PathBuf) {
        self.new_dir = Some(dir);
    }

    /// Lets the journal record the staged files of [`DiskJob::name_together`], which replaces their
    /// syncs. That pays for small files that a client waits for.
    pub fn journal_staged(&mut self) {
        self.journals_staged = true;
    }

    /// Declares that the job syncs data that a catch-up has written. Such data should reach its own
    /// files soon, instead of accumulating for the next checkpoint. The journal therefore accepts
    /// only [a limited amount](super::MAX_JOURNALED_REFILL_BYTES).
    pub fn mark_refill(&mut self) {
        self.is_refill = true;
    }

    /// Adds a sync of a directory.
    pub fn sync_dir(&mut self, disk: SharedDisk, path: PathBuf) {
        self.add(DiskStep::SyncDir(disk, path));
    }

    /// Adds a sync of the removals from a directory, as [`super::Disk::sync_removals`] does it.
    pub fn sync_removals(&mut self, disk: SharedDisk, dir: PathBuf) {
        self.add(DiskStep::SyncRemovals(disk, dir));
    }

    /// Adds the replacement of a small file, as [`super::Disk::write_atomic`] does it.
    pub fn replace(
        &mut self,
        disk: SharedDisk,
        path: PathBuf,
        content: Vec<u8>,
        durability: Durability,
    ) {
        self.add(DiskStep::Replace(disk, path, content, durability));
    }

    /// Like a synced [`DiskJob::replace`], but on a full disk the old file stays and the job
    /// continues, because the job's later steps may free space.
    pub fn replace_if_room(&mut self, disk: SharedDisk, path: PathBuf, content: Vec<u8>) {
        self.add(DiskStep::ReplaceIfRoom(disk, path, content));
    }

    /// Like [`DiskJob::replace`], for content of about `estimated_len` bytes that is made when the
    /// job runs.
    pub fn replace_with(
        &mut self,
        disk: SharedDisk,
        path: PathBuf,
        estimated_len: u64,
        content: impl Fn() -> Vec<u8> + Send + 'static,
        durability: Durability,
    ) {
        let content = Content { make: Box::new(content), estimated_len };
        self.add(DiskStep::ReplaceWith(disk, path, content, durability));
    }

    /// Adds the synced replacement of a file that is skipped on a full disk.
    pub fn replace_optional(
        &mut self,
        disk: SharedDisk,
        path: PathBuf,
        file: Arc<dyn OptionalFile>,
    ) {
        self.add(DiskStep::ReplaceOptional(disk, path, file));
    }

    /// Adds the replacement of small files of one directory, as [`replace_together`] does it.
    pub fn replace_together(
        &mut self,
        disk: SharedDisk,
        dir: PathBuf,
        files: Vec<(PathBuf, Vec<u8>)>,
    ) {
        self.add(DiskStep::ReplaceTogether(disk, dir, files));
    }

    /// Adds the syncs and renames that put files written by [`super::stage_together`] in place.
    pub fn name_together(&mut self, disk: SharedDisk, dir: PathBuf, paths: Vec<PathBuf>) {
        self.add(DiskStep::NameTogether(disk, dir, paths));
    }

    /// Adds a rename of a file or directory.
    pub fn rename(&mut self, disk: SharedDisk, from: PathBuf, to: PathBuf) {
        self.add(DiskStep::Rename(disk, from, to));
    }

    /// Adds the rename of a directory that is no longer needed. If the directory cannot be renamed,
    /// for example in a lower layer of overlayfs, it is removed instead.
    pub fn rename_or_remove(&mut self, disk: SharedDisk, dir: PathBuf, to: PathBuf) {
        self.add(DiskStep::RenameOrRemove(disk, dir, to));
    }

    /// Adds the removal of a file, if it exists.
    pub fn remove_file(&mut self, disk: SharedDisk, path: PathBuf) {
        self.add(DiskStep::RemoveFile(disk, path));
    }

    /// Adds the recursive removal of a directory, if it exists.
    pub fn remove_dir(&mut self, disk: SharedDisk, path: PathBuf) {
        self.add(DiskStep::RemoveDir(disk, path));
    }

    /// Adds a step that runs `job`, unless it has already run.
    pub fn after(&mut self, job: Arc<DiskJob>) {
        self.earlier.push(Arc::downgrade(&job));
        self.add(DiskStep::After(job));
    }

    /// Takes the removals of directories off the end of a job that has not started, and returns
    /// those directories.
    pub fn split_off_removals(&self) -> Vec<PathBuf> {
        let State::Waiting(steps) = &mut *self.state.lock() else { return Vec::new() };
        let last_other = steps.iter().rposition(|step| !matches!(step, DiskStep::RemoveDir(..)));
        let removals = steps.drain(last_other.map_or(0, |at| at + 1)..);
        removals
            .filter_map(
                |step| if let DiskStep::RemoveDir(_, dir) = step { Some(dir) } else { None },
            )
            .collect()
    }

    /// Whether the job has no steps. Meaningful only before the job runs.
    pub fn is_empty(&self) -> bool {
        let state = self.state.lock();
        matches!(&*state, State::Waiting(steps) if steps.is_empty())
    }

    /// Cancels the job and the jobs that it runs [after](DiskJob::after). From now on, these jobs
    /// change no file by path, and count as done. If a thread is running one of the jobs, this
    /// waits for a current call that names a file. This method does not wait for a sync, unless the
    /// journal must sync the file before that call.
    pub fn abandon(&self) {
        self.gate.close();
        self.earlier.iter().filter_map(Weak::upgrade).for_each(|job| job.abandon());
        if let Some(mut state) = self.state.try_lock() {
            *state = State::Done(Ok(()));
        }
    }

    /// Whether the job has finished or failed. False while a thread is running it.
    pub fn is_done(&self) -> bool {
        self.state.try_lock().is_some_and(|state| !matches!(&*state, State::Waiting(_)))
    }

    /// Runs the steps in order, up to the first error. If another thread is running the job, waits
    /// for it. If the job has already run, returns its result.
    ///
    /// # Errors
    /// The first error.
    pub fn run(&self) -> Result<(), JobError> {
        let mut state = self.state.lock();
        commit_to_journal(&mut [(self, &mut state)]);
        self.run_steps(&mut state)
    }

    /// Runs the jobs so that all jobs that [share syncs](DiskJob::shares_syncs) need only one sync.
    /// The jobs' owners get the results from [`DiskJob::run`].
    pub fn run_together(jobs: &[&DiskJob]) {
        // If a job is locked, another thread is already running the job.
        let mut locked: Vec<(&DiskJob, MutexGuard<'_, State>)> =
            jobs.iter().filter_map(|job| Some((*job, job.state.try_lock()?))).collect();
        commit_to_journal(
            &mut locked.iter_mut().map(|(job, state)| (*job, &mut **state)).collect::<Vec<_>>(),
        );
        locked.into_iter().for_each(|(job, mut state)| _ = job.run_steps(&mut state));
        // `run` also waits for the jobs that other threads are running.
        jobs.iter().for_each(|job| _ = job.run());
    }

    /// Returns whether the journal can perform the whole job, so that the job would not delay other
    /// jobs that run with it.
    pub fn shares_syncs(&self) -> bool {
        self.state.try_lock().is_some_and(|state| {
            matches!(&*state, State::Waiting(steps)
                if self.journal_steps(steps).is_some_and(|(_, count)| count == steps.len()))
        })
    }

    /// Returns the journal's disk, and the number of leading steps that the journal performs. These
    /// are all steps except the trailing file removals. If the journal cannot take all of those, it
    /// still takes a first step that puts staged files in place, which saves several syncs.
    fn journal_steps<'a>(&self, steps: &'a [DiskStep]) -> Option<(&'a SharedDisk, usize)> {
        let count = steps.iter().rposition(|step| !matches!(step, DiskStep::RemoveFile(..)))? + 1;
        if let Some(disk) = self.journal_of(&steps[..count]) {
            return Some((disk, count));
        }
        // The records of a new directory would include the files of the later steps.
        match steps {
            [DiskStep::NameTogether(..), ..] if self.new_dir.is_none() => {
                Some((self.journal_of(&steps[..1])?, 1))
            }
            _ => None,
        }
    }

    /// Returns the journal's disk, if the journal can perform all of `steps`.
    fn journal_of<'a>(&self, steps: &'a [DiskStep]) -> Option<&'a SharedDisk> {
        let mut journaled = None;
        let mut total = 0_u64;
        for step in steps {
            let (disk, bytes) = step.journal_bytes(self)?;
            journaled = disk.journal().map(|_| disk);
            total = total.saturating_add(bytes);
        }
        let disk = journaled?;
        let room = if self.is_refill { disk.journal()?.room_for_refill() } else { MAX_JOB_BYTES };
        (total <= room).then_some(disk)
    }

    /// Syncs the ancestor directories that were created for the new directory. Other assets share
    /// these directories, so the journal does not record them.
    fn sync_outer_dirs(&self, steps: &[DiskStep]) -> bool {
        let is_outer = |step: &&DiskStep| {
            let outermost = self.new_dir.as_deref().and_then(Path::parent).and_then(Path::parent);
            matches!(step, DiskStep::SyncDir(_, dir)
                if outermost.is_some_and(|it| it.starts_with(dir)))
        };
        steps.iter().filter(is_outer).all(|step| step.run(&self.gate).is_ok())
    }

    /// Adds the journal records of `steps` to the commit. Returns the files that the steps have
    /// staged.
    fn add_records(&self, steps: &[DiskStep], commit: &mut Commit<'_>) -> io::Result<Vec<PathBuf>> {
        if self.is_refill {
            let sizes = steps.iter().filter_map(|step| step.journal_bytes(self));
            commit.count_refill(sizes.map(|(_, bytes)| bytes).sum())?;
        }

        let mut staged = Vec::new();
        self.gate.pass(|| {
            self.new_dir.iter().try_for_each(|dir| commit.add_new_dir(dir))?;
            steps.iter().try_for_each(|step| step.add_records(commit, &mut staged))
        })?;
        // A file that was staged twice has its last content.
        let mut seen = BTreeSet::new();
        staged.retain(|path| seen.insert(path.clone()));
        Ok(staged)
    }

    fn run_steps(&self, state: &mut State) -> Result<(), JobError> {
        let steps = match &mut *state {
            State::Done(result) => return result.clone(),
            State::Stuck(_, error) => return Err(error.clone()),
            State::Waiting(steps) => steps,
        };

        if steps.iter().any(|step| matches!(step, DiskStep::NameTogether(..))) {
            *steps = std::mem::take(steps).into_iter().flat_map(DiskStep::expand).collect();
        }

        let mut result = Ok(());
        let mut done = 0;
        for step in &*steps {
            result = step.run(&self.gate);
            if self.gate.is_closed() {
                result = Ok(());
                break;
            }
            if result.is_err() {
                break;
            }
            done += 1;
        }

        *state = match &result {
            Err(error) if error.can_be_repeated => {
                State::Stuck(steps.split_off(done), error.clone())
            }
            _ => State::Done(result.clone()),
        };
        result
    }

    /// Makes the next [`DiskJob::run`] resume at the failed step, if that step can be retried.
    pub fn try_again(&self) {
        let mut state = self.state.lock();
        if let State::Stuck(steps, _) = &mut *state {
            let steps = std::mem::take(steps);
            for step in &steps {
                if let DiskStep::After(job) = step {
                    job.try_again();
                }
            }
            *state = State::Waiting(steps);
        }
    }
}

/// Performs in one commit the steps that the journal can perform, and removes those steps from
/// their jobs. Skips a long append that would be alone in the commit.
fn commit_to_journal(jobs: &mut [(&DiskJob, &mut State)]) {
    let mut shared: Option<SharedDisk> = None;
    let mut taken = Vec::new();
    for (job, state) in jobs {
        if let State::Waiting(steps) = &mut **state
            && let Some((disk, count)) = job.journal_steps(steps)
            && Arc::ptr_eq(shared.get_or_insert_with(|| disk.clone()), disk)
            && job.sync_outer_dirs(steps)
        {
            taken.push((*job, steps, count, None));
        }
    }

    if let [(_, steps, 1, _)] = taken.as_slice()
        && let Some(DiskStep::SyncWritten(.., range)) = steps.first()
        && range.end.saturating_sub(range.start) > MAX_LONE_APPEND_BYTES
    {
        return;
    }

    let Some(mut commit) = shared.as_ref().and_then(|disk| disk.journal()?.begin()) else { return };
    for (job, steps, count, staged) in &mut taken {
        *staged = commit.all_or_none(|commit| job.add_records(&steps[..*count], commit));
    }
    if !commit.sync() {
        // The jobs keep their steps, and run them one by one.
        return;
    }

    for (job, steps, count, staged) in taken {
        let Some(staged) = staged else { continue };
        let mut renamed = 0;
        let rename = |path: &PathBuf| commit.rename_staged(path).inspect(|()| renamed += 1);
        if job.gate.pass(|| staged.iter().try_for_each(rename)).is_ok() {
            steps.drain(..count);
            continue;
        }

        // The job runs its steps one by one, but the renamed files are no longer staged.
        for step in &mut steps[..count] {
            if let DiskStep::NameTogether(_, _, paths) = step {
                paths.retain(|path| !staged[..renamed].contains(path));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Fault, OpenMode, SimDisk};
    use std::sync::Barrier;

    fn job(disk: &SimDisk) -> DiskJob {
        let mut job = DiskJob::default();
        let file = disk.open(Path::new("/d/a"), OpenMode::Create).expect("made");
        file.write_at(b"data", 0).expect("written");
        job.sync_file(Arc::from(file), "/d/a".into());
        let shared: SharedDisk = Arc::new(disk.clone());
        job.replace(shared.clone(), "/d/b".into(), b"new".to_vec(), Durability::Lazy);
        job.sync_dir(shared, "/d".into());
        job
    }

    #[test]
    fn job_runs_only_once_and_its_writes_survive_a_power_loss() {
        let disk = SimDisk::new(3);
        disk.create_dir_all(Path::new("/d")).expect("made");
        disk.sync_dir(Path::new("/")).expect("synced");
        let job = job(&disk);
        assert_eq!(job.run(), Ok(()));
        let calls = disk.calls();
        assert_eq!(job.run(), Ok(()));
        assert_eq!(disk.calls(), calls, "not done again");
        disk.power_loss();
        assert_eq!(disk.read(Path::new("/d/a")).expect("there"), b"data");
        assert_eq!(disk.read(Path::new("/d/b")).expect("there"), b"new");
    }

    #[test]
    fn a_job_that_ran_out_of_file_descriptors_resumes_at_the_failed_step() {
        let disk = SimDisk::new(3);
        disk.create_dir_all(Path::new("/d")).expect("made");
        disk.sync_dir(Path::new("/")).expect("synced");
        let mut outer = DiskJob::default();
        outer.after(Arc::new(job(&disk)));
        disk.set_descriptors(Some(disk.open_files()));
        let failed = outer.run().expect_err("the new file cannot be opened");
        assert!(failed.can_be_repeated && is_exhausted(&failed.error()), "{failed:?}");
        disk.set_descriptors(None);
        assert_eq!(outer.run(), Err(failed), "not before it is told to");
        outer.try_again();
        let synced = disk.sync_counts().files;
        assert_eq!(outer.run(), Ok(()));
        assert_eq!(disk.sync_counts().files, synced + 1, "the first file is not synced again");
        disk.power_loss();
        assert_eq!(disk.read(Path::new("/d/a")).expect("there"), b"data");
        assert_eq!(disk.read(Path::new("/d/b")).expect("there"), b"new");
    }

    /// A file whose sync lasts until the test ends it.
    #[derive(Debug)]
    struct SlowFile(Barrier);

    impl DiskFile for SlowFile {
        fn read_at(&self, _: &mut [u8], _: u64) -> io::Result<usize> {
            Ok(0)
        }

        fn write_at(&self, _: &[u8], _: u64) -> io::Result<()> {
            Ok(())
        }

        fn set_len(&self, _: u64) -> io::Result<()> {
            Ok(())
        }

        fn len(&self) -> io::Result<u64> {
            Ok(0)
        }

        fn sync_data(&self) -> io::Result<()> {
            self.0.wait();
            self.0.wait();
            Ok(())
        }
    }

    #[test]
    fn abandoning_a_job_during_its_sync_does_not_block_and_skips_later_steps() {
        let disk = SimDisk::new(3);
        disk.create_dir_all(Path::new("/d")).expect("made");
        let (file, mut job) = (Arc::new(SlowFile(Barrier::new(2))), DiskJob::default());
        job.sync_file(file.clone(), "/d/a".into());
        job.replace(Arc::new(disk.clone()), "/d/b".into(), b"new".to_vec(), Durability::Lazy);
        std::thread::scope(|scope| {
            let running = scope.spawn(|| job.run());
            file.0.wait();
            job.abandon();
            file.0.wait();
            assert_eq!(running.join().expect("ends"), Ok(()));
        });
        assert_eq!(disk.list(Path::new("/d")).expect("there"), []);
    }

    #[test]
    fn every_step_fails_without_changing_files_once_the_gate_is_closed() {
        let sim = SimDisk::new(3);
        sim.create_dir_all(Path::new("/d")).expect("made");
        sim.write_atomic(Path::new("/d/a"), b"kept", Durability::Lazy).expect("written");
        let (disk, mut job): (SharedDisk, _) = (Arc::new(sim.clone()), DiskJob::default());
        job.replace(disk.clone(), "/d/a".into(), Vec::new(), Durability::Lazy);
        job.replace_together(disk.clone(), "/d".into(), vec![("/d/a".into(), Vec::new())]);
        job.rename(disk.clone(), "/d/a".into(), "/d/b".into());
        job.remove_file(disk.clone(), "/d/a".into());
        job.remove_dir(disk, "/d".into());
        job.gate.close();
        let State::Waiting(steps) = &*job.state.lock() else { panic!("it ran") };
        for step in steps {
            assert!(step.run(&job.gate).is_err(), "{step:?}");
        }
        assert_eq!(sim.read(Path::new("/d/a")).expect("there"), b"kept");
    }

    /// The earlier job may also be queued on its own, and must then do nothing either. An example
    /// is a sync that a purge has taken over.
    #[test]
    fn abandoning_a_job_also_abandons_the_job_it_depends_on() {
        let disk = SimDisk::new(3);
        disk.create_dir_all(Path::new("/d")).expect("made");
        let (earlier, mut outer) = (Arc::new(job(&disk)), DiskJob::default());
        outer.after(earlier.clone());
        outer.abandon();
        assert_eq!(earlier.run(), Ok(()));
        assert!(!disk.exists(Path::new("/d/b")));
    }

    #[test]
    fn the_first_error_ends_a_job_and_is_returned_to_every_caller() {
        let disk = SimDisk::new(3);
        disk.create_dir_all(Path::new("/d")).expect("made");
        let job = job(&disk);
        disk.set_fault(disk.calls(), Fault::Fail);
        let failed = job.run().expect_err("the sync fails");
        assert_eq!(failed.path, Path::new("/d/a"));
        assert_eq!(job.run(), Err(failed));
        assert!(!disk.exists(Path::new("/d/b")), "what follows is not done");
    }
}
