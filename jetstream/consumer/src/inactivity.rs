//! The timer after which a consumer that is not used is deleted.
//!
//! Invariant: the timer runs only if there is a threshold.

use jetstream_util::clock::ClockStep;
use jetstream_util::time::Timestamp;
use std::time::Duration;

/// The timer after which an unused consumer is deleted.
#[derive(Default)]
pub(super) struct InactivityTimer {
    /// The threshold including jitter, or zero if there is none. A `Duration` would be one word
    /// larger.
    threshold_nanos: u64,
    deadline: Option<Timestamp>,
}

impl InactivityTimer {
    /// A timer that does not run yet.
    pub(super) fn new(threshold: Duration) -> InactivityTimer {
        let threshold_nanos = u64::try_from(threshold.as_nanos()).unwrap_or(u64::MAX);
        InactivityTimer { threshold_nanos, deadline: None }
    }

    pub(super) fn threshold(&self) -> Duration {
        Duration::from_nanos(self.threshold_nanos)
    }

    /// Returns the time of the next check whether the consumer is still in use.
    pub(super) fn deadline(&self) -> Option<Timestamp> {
        self.deadline
    }

    pub(super) fn set_deadline(&mut self, deadline: Option<Timestamp>) {
        self.deadline = if self.threshold_nanos > 0 { deadline } else { None };
    }

    pub(super) fn restart(&mut self, now: Timestamp) {
        self.set_deadline(Some(now.saturating_add(self.threshold())));
    }

    pub(super) fn clock_stepped(&mut self, step: ClockStep) {
        step.shift(&mut self.deadline);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timer_runs_only_with_a_threshold() {
        for (seconds, expected) in [(0, None), (5, Some(Timestamp::from_seconds(6)))] {
            let mut timer = InactivityTimer::new(Duration::from_secs(seconds));
            timer.restart(Timestamp::from_seconds(1));
            assert_eq!(timer.deadline(), expected);
        }
    }
}
