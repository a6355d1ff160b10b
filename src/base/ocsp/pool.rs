//! The threads on which handshakes wait for responders, so that no reactor does.
//!
//! A handshake has at most one step here at a time, so there are at most as many as connections.
//! Threads come when there is nobody to take a step, up to [`MAX_THREADS`], and leave when there is
//! nothing to do: most servers never have one.

use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// Threads; each may wait for a responder that does not answer, and the others must go on.
const MAX_THREADS: usize = 64;
/// How long a thread waits for something to do.
const IDLE: Duration = Duration::from_secs(10);

/// Something to do.
pub type Job = Box<dyn FnOnce() + Send>;

#[derive(Default)]
struct State {
    jobs: VecDeque<Job>,
    threads: usize,
    idle: usize,
    ended: bool,
}

/// The threads.
#[derive(Default)]
pub struct Pool {
    state: Mutex<State>,
    changed: Condvar,
}

impl std::fmt::Debug for Pool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let state = self.state.lock();
        write!(f, "Pool({} jobs, {} threads)", state.jobs.len(), state.threads)
    }
}

impl Pool {
    /// Has something done.
    ///
    /// # Errors
    /// When there is no thread for it and the system has none to give; it is not done then.
    pub fn run(self: &Arc<Pool>, job: Job) -> io::Result<()> {
        let mut state = self.state.lock();
        if state.ended {
            return Ok(());
        }
        state.jobs.push_back(job);
        if state.idle >= state.jobs.len() || state.threads >= MAX_THREADS {
            drop(state);
            self.changed.notify_one();
            return Ok(());
        }
        let pool = self.clone();
        let thread = std::thread::Builder::new().name("ocsp".to_owned());
        match thread.spawn(move || pool.work()) {
            Ok(_) => state.threads += 1,
            // The threads that are there take it, if there are any.
            Err(_) if state.threads > 0 => {}
            Err(e) => {
                state.jobs.pop_back();
                return Err(e);
            }
        }
        Ok(())
    }

    /// Ends the threads after what they are at. They are not waited for.
    pub fn stop(&self) {
        let mut state = self.state.lock();
        state.ended = true;
        state.jobs.clear();
        self.changed.notify_all();
    }

    fn work(&self) {
        while let Some(job) = self.next() {
            job();
        }
    }

    /// The next job; without one for a while, the thread is counted off.
    fn next(&self) -> Option<Job> {
        let mut state = self.state.lock();
        loop {
            if let Some(job) = state.jobs.pop_front() {
                return Some(job);
            }
            if state.ended {
                state.threads -= 1;
                return None;
            }
            state.idle += 1;
            let waited = self.changed.wait_for(&mut state, IDLE);
            state.idle -= 1;
            if waited.timed_out() && state.jobs.is_empty() {
                state.threads -= 1;
                return None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    #[test]
    fn jobs_that_wait_for_each_other_have_threads_of_their_own() {
        let pool = Arc::new(Pool::default());
        let (sender, receiver) = mpsc::channel::<()>();
        let (done, all_done) = mpsc::channel();
        let ends = done.clone();
        pool.run(Box::new(move || ends.send(receiver.recv().is_ok()).unwrap())).unwrap();
        pool.run(Box::new(move || {
            sender.send(()).unwrap();
            done.send(true).unwrap();
        }))
        .unwrap();
        assert_eq!(all_done.iter().take(2).collect::<Vec<_>>(), [true, true]);
        pool.stop();
    }

    #[test]
    fn nothing_is_done_after_the_end() {
        let pool = Arc::new(Pool::default());
        pool.stop();
        let (sender, receiver) = mpsc::channel();
        pool.run(Box::new(move || sender.send(()).unwrap())).unwrap();
        assert!(receiver.recv().is_err());
    }
}
