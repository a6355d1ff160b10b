//! Measures how long threads hold a shard's lock. Benchmarks and the liveness probe read the
//! measurements; see docs/internals/scheduling.md.

use nix::time::{ClockId, clock_gettime};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// A step that lasts this long is considered stuck. The limit is generous, because steps may wait
/// for the disk, and a restart does not help if the disk is merely slow.
const STUCK_AFTER: Duration = Duration::from_secs(30);

/// The longest step durations by wall clock and by processor time. They may come from different
/// steps.
#[derive(Clone, Copy, Debug, Default)]
pub struct LongestStep {
    /// By the wall clock, which includes waiting for a processor and for the disk.
    pub wall: Duration,
    /// By the processor time of the thread.
    pub processor: Duration,
}

impl LongestStep {
    /// Returns the maximum for each clock.
    #[must_use]
    pub fn max(self, other: LongestStep) -> LongestStep {
        LongestStep {
            wall: self.wall.max(other.wall),
            processor: self.processor.max(other.processor),
        }
    }
}

/// When a thread took the lock.
#[derive(Clone, Copy)]
pub(super) struct StepStart {
    pub wall: Instant,
    processor: Option<Duration>,
}

/// The longest steps of a shard, in nanoseconds.
#[derive(Default)]
pub(super) struct StepTimer {
    wall: AtomicU64,
    processor: AtomicU64,
    /// Reading processor time costs a system call, so it is measured only after the first query.
    is_watched: AtomicBool,
    /// The start time of the current step. Only probes contend for this lock.
    began: Mutex<Option<Instant>>,
}

fn processor_time() -> Option<Duration> {
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).ok().map(Duration::from)
}

impl StepTimer {
    pub fn start(&self) -> StepStart {
        let is_watched = self.is_watched.load(Ordering::Relaxed);
        let processor = if is_watched { processor_time() } else { None };
        let wall = Instant::now();
        *self.began.lock() = Some(wall);
        StepStart { wall, processor }
    }

    /// Whether a step has been under way for [`STUCK_AFTER`].
    pub fn is_stuck(&self, now: Instant) -> bool {
        self.began.lock().is_some_and(|began| now.saturating_duration_since(began) >= STUCK_AFTER)
    }

    /// Must be called on the thread that called `start`.
    pub fn stop(&self, start: StepStart) {
        *self.began.lock() = None;
        let record = |longest: &AtomicU64, took: Duration| {
            longest
                .fetch_max(u64::try_from(took.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
        };
        record(&self.wall, start.wall.elapsed());
        if let Some(before) = start.processor
            && let Some(now) = processor_time()
        {
            record(&self.processor, now.saturating_sub(before));
        }
    }

    pub fn take(&self) -> LongestStep {
        self.is_watched.store(true, Ordering::Relaxed);
        let take = |longest: &AtomicU64| Duration::from_nanos(longest.swap(0, Ordering::Relaxed));
        LongestStep { wall: take(&self.wall), processor: take(&self.processor) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_running_shard_step_is_reported_as_stuck_only_until_it_ends() {
        let steps = StepTimer::default();
        let start = steps.start();
        assert!(!steps.is_stuck(start.wall) && steps.is_stuck(start.wall + STUCK_AFTER));
        steps.stop(start);
        assert!(!steps.is_stuck(start.wall + STUCK_AFTER));
    }
}
