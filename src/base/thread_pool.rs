//! A thread pool for work that blocks on the network. A thread is started when no thread is free
//! for a job, and exits when idle, so most servers never start such a thread.

use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

/// A thread exits after it has been idle for this long.
const IDLE: Duration = Duration::from_secs(10);

/// Which of the waiting jobs a free thread takes.
#[derive(Clone, Copy, Debug)]
pub enum Order {
    /// The oldest job. The caller must limit the number of waiting jobs.
    OldestFirst,
    /// The newest job. If more than this many jobs are queued, the oldest job is dropped.
    NewestFirst(usize),
}

/// A pool that passes jobs of type `J` to one function. Dropping the pool stops it.
pub struct ThreadPool<J>(Arc<SharedPool<J>>);

struct SharedPool<J> {
    name: &'static str,
    max_threads: usize,
    order: Order,
    work: Box<dyn Fn(J) + Send + Sync>,
    state: Mutex<PoolState<J>>,
    changed: Condvar,
}

struct PoolState<J> {
    jobs: VecDeque<J>,
    threads: usize,
    idle: usize,
    stopped: bool,
}

impl<J: Send + 'static> ThreadPool<J> {
    /// A pool of up to `max_threads` threads called `name`, none of which runs yet.
    pub fn new(
        name: &'static str,
        max_threads: usize,
        order: Order,
        work: impl Fn(J) + Send + Sync + 'static,
    ) -> Self {
        let state = PoolState { jobs: VecDeque::new(), threads: 0, idle: 0, stopped: false };
        ThreadPool(Arc::new(SharedPool {
            name,
            max_threads,
            order,
            work: Box::new(work),
            state: Mutex::new(state),
            changed: Condvar::new(),
        }))
    }

    /// Queues a job, or drops it if the pool has stopped. Returns the job that was evicted to make
    /// room, if any.
    ///
    /// # Errors
    /// No thread is running and the system cannot create one; the job is dropped.
    pub fn submit(&self, job: J) -> io::Result<Option<J>> {
        let mut state = self.0.state.lock();
        if state.stopped {
            return Ok(None);
        }

        if state.idle <= state.jobs.len() && state.threads < self.0.max_threads {
            let shared = self.0.clone();
            let thread = std::thread::Builder::new().name(shared.name.to_owned());
            match thread.spawn(move || shared.run()) {
                Ok(_) => state.threads += 1,
                // The existing threads will run the job.
                Err(_) if state.threads > 0 => {}
                Err(error) => return Err(error),
            }
        }

        state.jobs.push_back(job);
        self.0.changed.notify_one();
        let overflows = matches!(self.0.order, Order::NewestFirst(max) if state.jobs.len() > max);
        Ok(if overflows { state.jobs.pop_front() } else { None })
    }
}

impl<J> ThreadPool<J> {
    /// Drops the waiting jobs. The threads exit after their current jobs, and this call does not
    /// wait for them.
    pub(crate) fn stop(&self) {
        let mut state = self.0.state.lock();
        state.stopped = true;
        state.jobs.clear();
        self.0.changed.notify_all();
    }
}

impl<J> Drop for ThreadPool<J> {
    fn drop(&mut self) {
        self.stop();
    }
}

impl<J> fmt::Debug for ThreadPool<J> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ThreadPool({})", self.0.name)
    }
}

impl<J> SharedPool<J> {
    fn run(&self) {
        while let Some(job) = self.next() {
            (self.work)(job);
        }
    }

    /// Returns the next job. A thread that gets no job is removed from the count under the same
    /// lock, so that [`ThreadPool::submit`] never relies on an exiting thread.
    fn next(&self) -> Option<J> {
        let mut state = self.state.lock();
        let mut timed_out = false;
        while state.jobs.is_empty() {
            if state.stopped || timed_out {
                state.threads -= 1;
                return None;
            }
            state.idle += 1;
            timed_out = self.changed.wait_for(&mut state, IDLE).timed_out();
            state.idle -= 1;
        }
        match self.order {
            Order::OldestFirst => state.jobs.pop_front(),
            Order::NewestFirst(_) => state.jobs.pop_back(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    fn pool() -> ThreadPool<Box<dyn FnOnce() + Send>> {
        ThreadPool::new("test", 2, Order::OldestFirst, |job: Box<dyn FnOnce() + Send>| job())
    }

    #[test]
    fn jobs_that_wait_for_each_other_have_threads_of_their_own() {
        let pool = pool();
        let (sender, receiver) = mpsc::channel::<()>();
        let (done, all_done) = mpsc::channel();
        let ends = done.clone();
        pool.submit(Box::new(move || ends.send(receiver.recv().is_ok()).unwrap())).unwrap();
        pool.submit(Box::new(move || {
            sender.send(()).unwrap();
            done.send(true).unwrap();
        }))
        .unwrap();
        assert_eq!(all_done.iter().take(2).collect::<Vec<_>>(), [true, true]);
        pool.stop();
    }

    #[test]
    fn no_job_runs_after_the_pool_stops() {
        let pool = pool();
        pool.stop();
        let (sender, receiver) = mpsc::channel();
        pool.submit(Box::new(move || sender.send(()).unwrap())).unwrap();
        assert!(receiver.recv().is_err());
    }
}
