//! Fetches claims from a URL resolver on threads that start on demand and end when idle, so that
//! the loader never waits. A slow response delays only its own account. When fetches queue up, the
//! newest is served first, so a flood of requests for unknown accounts delays others by at most one
//! fetch.

use nats_base::thread_pool::{Order, ThreadPool};
use nats_core::auth::jwt_user::AccountFetchError;
use std::io;
use std::sync::Arc;

/// The maximum number of concurrent fetches. Each fetch occupies a thread for at most 1.9 s.
const MAX_THREADS: usize = 1024;
/// The maximum number of queued fetches. Beyond this number the oldest fetch fails, because
/// connections wait only a few seconds anyway.
const MAX_WAITING: usize = 4096;

/// Receives an account's name and the result of its fetch.
type ResultHandler = dyn Fn(String, Result<String, AccountFetchError>) + Send + Sync;

/// The fetch threads of a URL resolver. They end when this is dropped.
pub(crate) struct Fetches {
    pool: ThreadPool<String>,
    deliver: Arc<ResultHandler>,
}

impl Fetches {
    /// Creates a pool that calls `fetch`, and passes each result to `deliver`.
    pub(crate) fn new(
        fetch: impl Fn(&str) -> Result<String, AccountFetchError> + Send + Sync + 'static,
        deliver: impl Fn(String, Result<String, AccountFetchError>) + Send + Sync + 'static,
    ) -> Fetches {
        let deliver = Arc::new(deliver);
        let done = deliver.clone();
        let work = move |account: String| {
            let fetched = fetch(&account);
            done(account, fetched);
        };
        let pool = ThreadPool::new("fetch", MAX_THREADS, Order::NewestFirst(MAX_WAITING), work);
        Fetches { pool, deliver }
    }

    /// Queues a fetch. The caller must not have two fetches of one account pending.
    ///
    /// # Errors
    /// No thread is running and the system cannot create one.
    pub(crate) fn fetch(&self, account: &str) -> io::Result<()> {
        if let Some(late) = self.pool.submit(account.to_owned())? {
            (self.deliver)(
                late,
                Err(AccountFetchError::Unavailable("fetching jwt timed out".to_owned())),
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;
    use std::sync::mpsc;

    /// Regression test: any client could make the server look up nonexistent accounts, and 32 such
    /// lookups blocked all others.
    #[test]
    fn slow_fetches_do_not_delay_other_accounts() {
        let (release, blocked) = mpsc::channel::<()>();
        let blocked = Mutex::new(blocked);
        let (done, results) = mpsc::channel();
        let done = Mutex::new(done);
        let fetch = move |account: &str| {
            if account != "there" {
                // Block until the test releases the fetch.
                let _ = blocked.lock().recv();
            }
            Ok(String::new())
        };
        let fetches = Fetches::new(fetch, move |account, fetched| {
            let _ = done.lock().send((account, fetched));
        });
        for n in 0..100 {
            fetches.fetch(&format!("missing {n}")).unwrap();
        }
        fetches.fetch("there").unwrap();
        assert_eq!(results.recv().unwrap(), ("there".to_owned(), Ok(String::new())));
        // If too many fetches are queued, the oldest fails.
        for n in 100..MAX_THREADS + MAX_WAITING + 1 {
            fetches.fetch(&format!("missing {n}")).unwrap();
        }
        assert!(results.recv().unwrap().1.is_err());
        drop(release);
    }
}
