//! The server's threads, and its state: running, in lame duck mode, or stopping.

use crate::internal::Inbox;
use parking_lot::{Condvar, Mutex};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The server's threads and its shutdown state.
#[derive(Default)]
pub struct Lifetime {
    threads: Mutex<Vec<JoinHandle<()>>>,
    /// Inboxes of the server's own parts, closed at shutdown.
    inboxes: Mutex<Vec<Arc<Inbox>>>,
    shutting_down: AtomicBool,
    lame_duck: AtomicBool,
    /// Becomes true when shutdown is complete.
    stopped: Mutex<bool>,
    stopped_signal: Condvar,
}

impl Lifetime {
    /// Starts a thread that shutdown waits for.
    ///
    /// # Errors
    /// The system cannot create a thread.
    pub fn spawn(&self, name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<()> {
        self.add_thread(std::thread::Builder::new().name(name.to_owned()).spawn(run)?);
        Ok(())
    }

    /// Makes shutdown wait for a thread.
    pub fn add_thread(&self, thread: JoinHandle<()>) {
        let mut threads = self.threads.lock();
        // Drop the handles of finished threads, because a handle keeps the thread's stack
        // allocated.
        threads.retain(|thread| !thread.is_finished());
        threads.push(thread);
    }

    /// Makes shutdown close an inbox.
    pub fn add_inbox(&self, inbox: Arc<Inbox>) {
        self.inboxes.lock().push(inbox.clone());
        if self.is_shutting_down() {
            // Shutdown may have closed the inboxes before this one was added.
            inbox.close();
        }
    }

    /// Whether shutdown has begun.
    pub fn is_shutting_down(&self) -> bool {
        self.shutting_down.load(Ordering::Relaxed)
    }

    /// Whether the server is in lame duck mode.
    pub fn is_lame_duck(&self) -> bool {
        self.lame_duck.load(Ordering::Relaxed)
    }

    /// Waits until shutdown is complete.
    pub fn wait_for_shutdown(&self) {
        let mut stopped = self.stopped.lock();
        while !*stopped {
            self.stopped_signal.wait(&mut stopped);
        }
    }

    /// Sleeps for `time`. Returns `true` if shutdown began in the meantime.
    pub fn sleep_unless_stopped(&self, time: Duration) -> bool {
        let until = Instant::now() + time;
        let mut stopped = self.stopped.lock();
        while !self.is_shutting_down() {
            if self.stopped_signal.wait_until(&mut stopped, until).timed_out() {
                return self.is_shutting_down();
            }
        }
        true
    }

    /// Enters lame duck mode. Returns `false` if the server is already in that mode, or is shutting
    /// down.
    pub fn begin_lame_duck(&self) -> bool {
        !self.is_shutting_down() && !self.lame_duck.swap(true, Ordering::SeqCst)
    }

    /// Begins the shutdown and wakes sleeping threads. Returns `false` if the shutdown had already
    /// begun.
    pub fn begin_shutdown(&self) -> bool {
        if self.shutting_down.swap(true, Ordering::SeqCst) {
            return false;
        }
        // Take the lock once, so that no thread misses the notification. A thread holds this lock
        // from its check of the flag until it goes to sleep.
        drop(self.stopped.lock());
        self.stopped_signal.notify_all();
        true
    }

    /// Closes the inboxes, which ends the threads that own them.
    pub fn close_inboxes(&self) {
        for inbox in std::mem::take(&mut *self.inboxes.lock()) {
            inbox.close();
        }
    }

    /// Waits for all threads to end, including threads that are started in the meantime, because a
    /// shard's last thread closes the shard's stores.
    pub fn join_threads(&self) {
        loop {
            let Some(thread) = self.threads.lock().pop() else { return };
            // A panic has already been printed; keep joining the other threads.
            let _ = thread.join();
        }
    }

    /// Completes the shutdown: [`Lifetime::wait_for_shutdown`] returns.
    pub fn end_shutdown(&self) {
        *self.stopped.lock() = true;
        self.stopped_signal.notify_all();
    }
}
