//! Disk work that needs no access to the engine that requested it: syncs, replacing small files, renaming and
//! removing directories. Any thread may run a job; its owner then collects the result.
//!
//! A job runs once. A second caller blocks until the first finishes, so an owner that needs the result calls
//! [`DiskJob::run`] itself, whether or not another thread has started the job.
//!
//! A transient error, such as a lack of descriptors or disk space, also stops the job, but the owner can resume it
//! later with [`DiskJob::try_again`]. A failed file sync is never retried: the operating system may have dropped
//! the unwritten data.

use super::gate::Gate;
use super::{
    Disk, DiskFile, Durability, OpenMode, SharedDisk, is_exhausted, is_full, lacks_descriptor,
    remove_dir_if_exists, remove_file_if_exists, replace_together, staging_path,
};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError, Weak};

/// One operation of a job.
#[derive(Debug)]
enum Step {
    SyncFile(Arc<dyn DiskFile>, PathBuf),
    SyncNamed(SharedDisk, PathBuf),
    SyncDir(SharedDisk, PathBuf),
    Replace(SharedDisk, PathBuf, Vec<u8>, Durability),
    ReplaceIfRoom(SharedDisk, PathBuf, Vec<u8>),
    ReplaceWith(SharedDisk, PathBuf, Content, Durability),
    ReplaceTogether(SharedDisk, PathBuf, Vec<(PathBuf, Vec<u8>)>),
    Rename(SharedDisk, PathBuf, PathBuf),
    RemoveFile(SharedDisk, PathBuf),
    RemoveDir(SharedDisk, PathBuf),
    After(Arc<DiskJob>),
}

/// Makes the content of a file, on the job's thread.
struct Content(Box<dyn Fn() -> Vec<u8> + Send>);

impl std::fmt::Debug for Content {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Content")
    }
}

impl Step {
    fn run(&self, gate: &Gate) -> Result<(), JobError> {
        let (path, done) = match self {
            Step::SyncFile(file, path) => (path, file.sync_data()),
            Step::SyncNamed(disk, path) => {
                let file = gate.on(disk).open(path, OpenMode::ReadWrite);
                (path, file.and_then(|file| file.sync_data()))
            }
            Step::SyncDir(disk, path) => (path, disk.sync_dir(path)),
            Step::Replace(disk, path, content, durability) => {
                (path, gate.on(disk).write_atomic(path, content, *durability))
            }
            Step::ReplaceIfRoom(disk, path, content) => {
                let written = gate.on(disk).write_atomic(path, content, Durability::Synced);
                (path, written.or_else(|error| if is_full(&error) { Ok(()) } else { Err(error) }))
            }
            Step::ReplaceWith(disk, path, Content(content), durability) => {
                (path, gate.on(disk).write_atomic(path, &content(), *durability))
            }
            Step::ReplaceTogether(disk, dir, files) => {
                (dir, replace_together(&gate.on(disk), dir, files))
            }
            Step::Rename(disk, from, to) => (from, gate.on(disk).rename(from, to)),
            Step::RemoveFile(disk, path) => {
                (path, remove_file_if_exists(&gate.on(disk), path).map(drop))
            }
            Step::RemoveDir(disk, path) => {
                (path, remove_dir_if_exists(&gate.on(disk), path).map(|_| ()))
            }
            Step::After(job) => return job.run(),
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
            Step::SyncFile(..) | Step::SyncNamed(..) | Step::SyncDir(..) => lacks_descriptor(error),
            _ => is_full(error) || is_exhausted(error),
        }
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
    Waiting(Vec<Step>),
    Done(Result<(), JobError>),
    /// The first of these steps failed and may be retried.
    Stuck(Vec<Step>, JobError),
}

/// A list of disk operations that runs once, in order, on any thread.
#[derive(Debug)]
pub struct DiskJob {
    state: Mutex<State>,
    /// Closed when the job is abandoned.
    gate: Gate,
    /// The jobs of its [`Step::After`] steps, which are abandoned with it.
    earlier: Vec<Weak<DiskJob>>,
}

impl Default for DiskJob {
    /// An empty job.
    fn default() -> Self {
        DiskJob {
            state: Mutex::new(State::Waiting(Vec::new())),
            gate: Gate::default(),
            earlier: Vec::new(),
        }
    }
}

impl DiskJob {
    fn add(&mut self, step: Step) {
        if let State::Waiting(steps) = self.state.get_mut().unwrap_or_else(PoisonError::into_inner)
        {
            steps.push(step);
        }
    }

    /// Adds a sync of a file; the path is for the error.
    pub fn sync_file(&mut self, file: Arc<dyn DiskFile>, path: PathBuf) {
        self.add(Step::SyncFile(file, path));
    }

    /// Adds a sync of a file by path, so that the file need not stay open until the job runs.
    pub fn sync_named(&mut self, disk: SharedDisk, path: PathBuf) {
        self.add(Step::SyncNamed(disk, path));
    }

    /// Adds a sync of a directory.
    pub fn sync_dir(&mut self, disk: SharedDisk, path: PathBuf) {
        self.add(Step::SyncDir(disk, path));
    }

    /// Adds the replacement of a small file, as [`super::Disk::write_atomic`] does it.
    pub fn replace(
        &mut self,
        disk: SharedDisk,
        path: PathBuf,
        content: Vec<u8>,
        durability: Durability,
    ) {
        self.add(Step::Replace(disk, path, content, durability));
    }

    /// Like a synced [`DiskJob::replace`], but on a full disk the old file stays and the job goes on:
    /// its later steps may be what makes room.
    pub fn replace_if_room(&mut self, disk: SharedDisk, path: PathBuf, content: Vec<u8>) {
        self.add(Step::ReplaceIfRoom(disk, path, content));
    }

    /// Like [`DiskJob::replace`], for content that is made when the job runs.
    pub fn replace_with(
        &mut self,
        disk: SharedDisk,
        path: PathBuf,
        content: impl Fn() -> Vec<u8> + Send + 'static,
        durability: Durability,
    ) {
        self.add(Step::ReplaceWith(disk, path, Content(Box::new(content)), durability));
    }

    /// Adds the replacement of small files of one directory, as [`replace_together`] does it.
    pub fn replace_together(
        &mut self,
        disk: SharedDisk,
        dir: PathBuf,
        files: Vec<(PathBuf, Vec<u8>)>,
    ) {
        self.add(Step::ReplaceTogether(disk, dir, files));
    }

    /// Adds the syncs and renames that put files written by [`super::stage_together`] in place.
    pub fn name_together(&mut self, disk: SharedDisk, dir: PathBuf, paths: Vec<PathBuf>) {
        for path in &paths {
            self.sync_named(disk.clone(), staging_path(path));
        }
        for path in paths {
            self.rename(disk.clone(), staging_path(&path), path);
        }
        self.sync_dir(disk, dir);
    }

    /// Adds a rename of a file or directory.
    pub fn rename(&mut self, disk: SharedDisk, from: PathBuf, to: PathBuf) {
        self.add(Step::Rename(disk, from, to));
    }

    /// Adds the removal of a file, if it exists.
    pub fn remove_file(&mut self, disk: SharedDisk, path: PathBuf) {
        self.add(Step::RemoveFile(disk, path));
    }

    /// Adds the recursive removal of a directory, if it exists.
    pub fn remove_dir(&mut self, disk: SharedDisk, path: PathBuf) {
        self.add(Step::RemoveDir(disk, path));
    }

    /// Adds a step that runs `job`, unless it has already run.
    pub fn after(&mut self, job: Arc<DiskJob>) {
        self.earlier.push(Arc::downgrade(&job));
        self.add(Step::After(job));
    }

    /// Takes the removals of directories off the end of a job that has not started, and returns them as a job.
    pub fn split_off_removals(&self) -> DiskJob {
        let mut removals = DiskJob::default();
        if let State::Waiting(steps) =
            &mut *self.state.lock().unwrap_or_else(PoisonError::into_inner)
        {
            let last_other = steps.iter().rposition(|step| !matches!(step, Step::RemoveDir(..)));
            steps.drain(last_other.map_or(0, |at| at + 1)..).for_each(|step| removals.add(step));
        }
        removals
    }

    /// Whether the job has no steps. Meaningful only before the job runs.
    pub fn is_empty(&self) -> bool {
        let state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        matches!(&*state, State::Waiting(steps) if steps.is_empty())
    }

    /// Cancels the job and those that it comes [after](DiskJob::after): from now on they change no file by path, and
    /// count as done. If a thread is running one, this waits for a call that names a file, but not for a sync.
    pub fn abandon(&self) {
        self.gate.close();
        self.earlier.iter().filter_map(Weak::upgrade).for_each(|job| job.abandon());
        if let Ok(mut state) = self.state.try_lock() {
            *state = State::Done(Ok(()));
        }
    }

    /// Whether the job has finished or failed. False while a thread is running it.
    pub fn is_done(&self) -> bool {
        self.state.try_lock().is_ok_and(|state| !matches!(&*state, State::Waiting(_)))
    }

    /// Runs the steps in order, up to the first error. If another thread is running the job, waits for it. If the
    /// job has already run, returns its result.
    ///
    /// # Errors
    /// The first error.
    pub fn run(&self) -> Result<(), JobError> {
        // Poisoning is harmless: a panic here comes from a disk call and leaves the steps intact.
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let steps = match &mut *state {
            State::Done(result) => return result.clone(),
            State::Stuck(_, error) => return Err(error.clone()),
            State::Waiting(steps) => steps,
        };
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
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if let State::Stuck(steps, _) = &mut *state {
            let steps = std::mem::take(steps);
            for step in &steps {
                if let Step::After(job) = step {
                    job.try_again();
                }
            }
            *state = State::Waiting(steps);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{Fault, OpenMode, SimDisk};
    use std::path::Path;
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
    fn a_job_is_done_once_and_survives_a_power_loss() {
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
    fn a_job_that_lacked_a_descriptor_goes_on_where_it_stopped() {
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
    fn a_job_is_abandoned_without_waiting_for_its_sync_and_then_changes_nothing() {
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
    fn no_step_changes_a_file_behind_a_closed_gate() {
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
        let State::Waiting(steps) = &*job.state.lock().expect("a lock") else { panic!("it ran") };
        for step in steps {
            assert!(step.run(&job.gate).is_err(), "{step:?}");
        }
        assert_eq!(sim.read(Path::new("/d/a")).expect("there"), b"kept");
    }

    /// It may be queued on its own, as a sync is that a purge takes over.
    #[test]
    fn an_earlier_job_is_abandoned_too() {
        let disk = SimDisk::new(3);
        disk.create_dir_all(Path::new("/d")).expect("made");
        let (earlier, mut outer) = (Arc::new(job(&disk)), DiskJob::default());
        outer.after(earlier.clone());
        outer.abandon();
        assert_eq!(earlier.run(), Ok(()));
        assert!(!disk.exists(Path::new("/d/b")));
    }

    #[test]
    fn the_first_error_ends_a_job_and_is_told_to_all_who_ask() {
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
