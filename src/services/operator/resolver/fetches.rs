//! Fetches claims from a URL resolver on threads that start on demand and end when idle, so that the loader never
//! waits. A slow response delays only its own account. When fetches queue up, the newest is served first, so a
//! flood of requests for unknown accounts delays others by at most one fetch.

use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// The most concurrent fetches; each takes a thread for at most 1.9 s.
const MAX_THREADS: usize = 1024;
/// The most queued fetches; beyond that the oldest one fails. Connections wait only a few seconds anyway.
const MAX_WAITING: usize = 4096;
/// A thread that had nothing to do for this long ends.
const IDLE: Duration = Duration::from_secs(10);

/// Fetches the claims of an account.
type Fetch = dyn Fn(&str) -> Result<String, String> + Send + Sync;
/// Receives the result of a fetch. Returns `false` if the receiver is gone.
type Deliver = dyn Fn(String, Result<String, String>) -> bool + Send + Sync;

struct State {
    waiting: VecDeque<String>,
    threads: usize,
    idle: usize,
    ended: bool,
}

struct Shared {
    fetch: Box<Fetch>,
    deliver: Box<Deliver>,
    state: Mutex<State>,
    more: Condvar,
}

/// The threads. They end when this is dropped.
pub struct Fetches {
    shared: Arc<Shared>,
}

impl Fetches {
    /// Fetches with `fetch`, and gives what comes of it to `deliver`.
    pub fn new(
        fetch: impl Fn(&str) -> Result<String, String> + Send + Sync + 'static,
        deliver: impl Fn(String, Result<String, String>) -> bool + Send + Sync + 'static,
    ) -> Fetches {
        let state = State { waiting: VecDeque::new(), threads: 0, idle: 0, ended: false };
        Fetches {
            shared: Arc::new(Shared {
                fetch: Box::new(fetch),
                deliver: Box::new(deliver),
                state: Mutex::new(state),
                more: Condvar::new(),
            }),
        }
    }

    /// Queues a fetch. The caller must not have two fetches of one account pending.
    ///
    /// # Errors
    /// No thread is running and the system cannot create one.
    pub fn fetch(&self, account: &str) -> io::Result<()> {
        let mut state = self.shared.state.lock();
        if state.idle <= state.waiting.len() && state.threads < MAX_THREADS {
            let shared = self.shared.clone();
            let thread = std::thread::Builder::new().name("fetch".to_owned());
            match thread.spawn(move || shared.run()) {
                Ok(_) => state.threads += 1,
                // The existing threads will get to it.
                Err(_) if state.threads > 0 => {}
                Err(error) => return Err(error),
            }
        }
        state.waiting.push_back(account.to_owned());
        let late = if state.waiting.len() > MAX_WAITING { state.waiting.pop_front() } else { None };
        self.shared.more.notify_one();
        drop(state);
        if let Some(late) = late {
            // This fails only at shutdown.
            let _ = (self.shared.deliver)(late, Err("fetching jwt timed out".to_owned()));
        }
        Ok(())
    }
}

impl Drop for Fetches {
    fn drop(&mut self) {
        self.shared.state.lock().ended = true;
        self.shared.more.notify_all();
    }
}

impl Shared {
    fn run(&self) {
        while let Some(account) = self.next() {
            let fetched = (self.fetch)(&account);
            if !(self.deliver)(account, fetched) {
                break;
            }
        }
        self.state.lock().threads -= 1;
    }

    fn next(&self) -> Option<String> {
        let mut state = self.state.lock();
        loop {
            if state.ended {
                return None;
            }
            if let Some(account) = state.waiting.pop_back() {
                return Some(account);
            }
            state.idle += 1;
            let timed_out = self.more.wait_for(&mut state, IDLE).timed_out();
            state.idle -= 1;
            if timed_out && state.waiting.is_empty() {
                return None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    /// Anybody could make the server ask for accounts that are not there, and 32 of them kept the
    /// others waiting.
    #[test]
    fn accounts_that_take_long_hold_up_no_others() {
        let (release, blocked) = mpsc::channel::<()>();
        let blocked = Mutex::new(blocked);
        let (done, results) = mpsc::channel();
        let done = Mutex::new(done);
        let fetch = move |account: &str| {
            if account != "there" {
                // Returns when the test has seen what it wants to.
                let _ = blocked.lock().recv();
            }
            Ok(String::new())
        };
        let fetches = Fetches::new(fetch, move |account, fetched| {
            done.lock().send((account, fetched)).is_ok()
        });
        for n in 0..100 {
            fetches.fetch(&format!("missing {n}")).unwrap();
        }
        fetches.fetch("there").unwrap();
        assert_eq!(results.recv().unwrap(), ("there".to_owned(), Ok(String::new())));
        // Where too many wait, the first of them is given up.
        for n in 100..MAX_THREADS + MAX_WAITING + 1 {
            fetches.fetch(&format!("missing {n}")).unwrap();
        }
        assert!(results.recv().unwrap().1.is_err());
        drop(release);
    }
}
