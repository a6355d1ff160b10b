//! The timers of a shard's periodic work.
//!
//! Invariant: the periodic work runs at most once per [`TICK`], no matter how often the shard's
//! tick is called.

use jetstream_util::time::Time;

/// Interval of the periodic checks.
const TICK: Time = Time::from_millis(250);

/// How often waiting requests and changes check whether their account or stream is ready, and how
/// often catch-ups check whether another shard has made room in the write budget.
const RETRY: Time = Time::from_millis(10);

/// Tracks when the periodic checks and the retries are due.
#[derive(Default)]
pub(super) struct Timers {
    next_tick: Time,
    last_retry: Time,
}

impl Timers {
    /// Returns the time of the next check. Pass `true` for `waits` if any work is waiting for a
    /// retry.
    pub(super) fn deadline(&self, waits: bool) -> Time {
        if waits { self.next_tick.min(self.last_retry + RETRY) } else { self.next_tick }
    }

    pub(super) fn take_retry(&mut self, now: Time) -> bool {
        let is_due = self.last_retry + RETRY <= now;
        if is_due {
            self.last_retry = now;
        }
        is_due
    }

    pub(super) fn take_tick(&mut self, now: Time) -> bool {
        let is_due = self.next_tick <= now;
        if is_due {
            self.next_tick = now + TICK;
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_retry_interval_sets_the_timer_deadline_only_while_work_is_waiting() {
        let (mut timers, now) = (Timers::default(), Time::from_secs(1));
        assert!(timers.take_tick(now) && timers.take_retry(now));
        assert!(!timers.take_tick(now + RETRY) && !timers.take_retry(now));
        assert_eq!((timers.deadline(false), timers.deadline(true)), (now + TICK, now + RETRY));
    }
}
