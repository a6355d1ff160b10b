//! Jobs: work that runs off the shard's lock, on any thread.
//!
//! Invariant: a job's work runs at most once. Its result is bound to the closure that handles it,
//! which runs at most once too, in [`Shard::finish`].

use crate::disk::DiskJob;
use crate::shard::{ConsumerId, Host, Shard, StreamId};
use crate::util::time::Timestamp;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

/// The rest of some work, which runs under the shard's lock.
pub(crate) type Continuation = Box<dyn FnOnce(&mut Shard, Timestamp, &mut dyn Host) + Send>;

/// Decides a job's queue and priority: see [`JobQueue`](super::job_queue::JobQueue).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum JobClass {
    /// A sync of a stream, a batch or a directory.
    Sync,
    /// Other work that waits for the disk, but computes little.
    Short,
    /// The write of a consumer's state.
    StateWrite,
    /// The read of a snapshot's next chunks.
    ArchiveRead,
    /// The periodic maintenance of a store.
    Maintenance,
    /// Work that grows with a client's input or with a stream.
    Long,
    /// Unlinking the files of a deleted stream.
    Unlink,
}

/// A write of which a stream or consumer has at most one in flight, and keeps the result itself.
/// These are on the message path, so they have no closure.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Flush {
    Stream(StreamId),
    Consumer(ConsumerId),
}

enum Work {
    Flush(Flush, Arc<DiskJob>),
    Closure(Mutex<State>),
}

enum State {
    Waiting(Box<dyn FnOnce() -> Continuation + Send>),
    Done(Continuation),
    /// It is running, or has been finished.
    Empty,
}

fn replace(state: &Mutex<State>, new: State) -> State {
    std::mem::replace(&mut *state.lock().unwrap_or_else(PoisonError::into_inner), new)
}

/// Work that the shard does not wait for. The driver calls [`Job::run`] on any thread, and then
/// passes the job to [`Shard::finish`].
pub struct Job {
    class: JobClass,
    work: Work,
}

impl fmt::Debug for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Job").field("class", &self.class).finish_non_exhaustive()
    }
}

impl Job {
    pub(crate) fn new<T: Send + 'static>(
        class: JobClass,
        work: impl FnOnce() -> T + Send + 'static,
        done: impl FnOnce(&mut Shard, T, Timestamp, &mut dyn Host) + Send + 'static,
    ) -> Job {
        let run = move || -> Continuation {
            let result = work();
            Box::new(move |shard, now, out| done(shard, result, now, out))
        };
        Job { class, work: Work::Closure(Mutex::new(State::Waiting(Box::new(run)))) }
    }

    pub(crate) fn flush(flush: Flush, disk: Arc<DiskJob>) -> Job {
        let class = match flush {
            Flush::Stream(_) => JobClass::Sync,
            Flush::Consumer(_) => JobClass::StateWrite,
        };
        Job { class, work: Work::Flush(flush, disk) }
    }

    pub(crate) fn class(&self) -> JobClass {
        self.class
    }

    /// Runs the job. A second call does nothing.
    pub fn run(&self) {
        match &self.work {
            // The stream or consumer gets a failure from the disk job.
            Work::Flush(_, disk) => drop(disk.run()),
            Work::Closure(state) => {
                let next = match replace(state, State::Empty) {
                    State::Waiting(work) => State::Done(work()),
                    other => other,
                };
                replace(state, next);
            }
        }
    }

    /// Whether the job may compute for long, and does not only wait for the disk.
    pub fn computes(&self) -> bool {
        !matches!(self.class, JobClass::Sync | JobClass::Short | JobClass::StateWrite)
    }
}

impl Shard {
    /// Queues a job on behalf of an account. `done` gets the result of `work`.
    pub(crate) fn spawn<T: Send + 'static>(
        &mut self,
        class: JobClass,
        account: &str,
        work: impl FnOnce() -> T + Send + 'static,
        done: impl FnOnce(&mut Shard, T, Timestamp, &mut dyn Host) + Send + 'static,
    ) {
        self.jobs.push(account, Job::new(class, work, done));
    }

    /// Queues a job that waits for the disk, and whose end nothing waits for.
    pub fn spawn_write(&mut self, write: impl FnOnce() + Send + 'static) {
        self.spawn(JobClass::Short, "", write, |_, (), _, _| {});
    }

    /// Queues a job that drops a value which holds much memory.
    pub(crate) fn spawn_free(&mut self, account: &str, value: impl Send + 'static) {
        self.spawn(JobClass::Long, account, move || drop(value), |_, (), _, _| {});
    }

    /// The next job that no thread has taken yet.
    pub fn next_job(&mut self) -> Option<Job> {
        self.jobs.pop_urgent().or_else(|| self.next_maintenance()).or_else(|| self.jobs.pop_long())
    }

    /// Whether [`Shard::next_job`] has a job.
    pub fn has_jobs(&self) -> bool {
        self.jobs.has_next()
    }

    /// Handles the result of a job that has run.
    pub fn finish(&mut self, job: &Job, now: Timestamp, out: &mut dyn Host) {
        self.debug_check();
        self.jobs.finished(job.class);
        match &job.work {
            Work::Flush(flush, _) => self.end_flush(*flush, now, out),
            Work::Closure(state) => match replace(state, State::Empty) {
                State::Done(done) => done(self, now, out),
                _ => debug_assert!(false, "a job is finished once, after it has run"),
            },
        }
    }
}
