//! Lets the health check see that a thread is stuck, without asking the thread.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// A thread is considered stuck when one task takes this long. The value is twice the time that a
/// request waits for JetStream.
const STUCK_AFTER: Duration = Duration::from_secs(10);
const IDLE: u64 = u64::MAX;

/// The start time of a thread's current work. Aligned, so that reactors do not write to a shared
/// cache line.
#[repr(align(128))]
pub struct Progress {
    epoch: Instant,
    /// Whole seconds from `epoch` to the start of the work, or [`IDLE`].
    began: AtomicU64,
}

impl Progress {
    /// The progress of a thread that is idle.
    pub fn new(now: Instant) -> Progress {
        Progress { epoch: now, began: AtomicU64::new(IDLE) }
    }

    /// Records that the thread begins a task, which also ends the previous task.
    pub fn begin(&self, now: Instant) {
        self.began.store(self.seconds(now), Ordering::Relaxed);
    }

    /// Records that the thread waits for work.
    pub fn idle(&self) {
        self.began.store(IDLE, Ordering::Relaxed);
    }

    /// Returns whether the thread has been working on one task for too long, or has died during the
    /// task.
    pub fn is_stuck(&self, now: Instant) -> bool {
        self.seconds(now).saturating_sub(self.began.load(Ordering::Relaxed)) > STUCK_AFTER.as_secs()
    }

    fn seconds(&self, now: Instant) -> u64 {
        now.saturating_duration_since(self.epoch).as_secs()
    }
}
