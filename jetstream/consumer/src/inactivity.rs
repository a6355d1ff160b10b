//! The timer after which a consumer that is not used is deleted.
//!
//! Invariant: the timer runs only if there is a threshold.

use super::ConsumerEffect;
use super::outbox::Outbox;
use super::sourcing::threshold_of_source;
use crate::store::ConsumerStore;
use jetstream_api::config::RetentionPolicy;
use jetstream_util::random::Random;
use jetstream_util::time::Instant;
use std::time::Duration;

/// The default inactive threshold of a consumer without a durable name.
const DEFAULT_THRESHOLD: Duration = Duration::from_secs(5);
const DEFAULT_THRESHOLD_NANOS: i64 = 5_000_000_000;
const MIN_JITTER_MILLIS: u64 = 100;
const JITTER_MILLIS: u64 = 900;
/// If a consumer has requested its deletion and still exists after this time, the consumer checks
/// its inactivity again.
const DELETION_RETRY: Duration = Duration::from_secs(30);

/// The timer after which an unused consumer is deleted.
#[derive(Default)]
pub(super) struct InactivityTimer {
    /// The threshold including jitter, or zero if there is none. A `Duration` would be one word
    /// larger.
    threshold_nanos: u64,
    deadline: Option<Instant>,
}

impl InactivityTimer {
    /// A timer that does not run yet.
    pub(super) fn new(threshold: Duration) -> InactivityTimer {
        let threshold_nanos = u64::try_from(threshold.as_nanos()).unwrap_or(u64::MAX);
        InactivityTimer { threshold_nanos, deadline: None }
    }

    /// Returns a stopped timer with the threshold that applies to a consumer. If the default
    /// threshold applies, the default is written into the configuration in `store`.
    pub(super) fn for_consumer(
        store: &mut ConsumerStore,
        retention: RetentionPolicy,
        random: &mut Random,
    ) -> InactivityTimer {
        let millis = MIN_JITTER_MILLIS + random.below(JITTER_MILLIS);
        let jitter = Duration::from_millis(millis);
        let given = u64::try_from(store.config().inactive_threshold).unwrap_or(0);
        let threshold = if let Some(threshold) = threshold_of_source(store.config(), retention) {
            threshold
        } else if given > 0 {
            let given = Duration::from_nanos(given);
            if store.config().is_push() { given } else { given.saturating_add(jitter) }
        } else if store.config().is_durable() {
            Duration::ZERO
        } else {
            // The consumer's configuration shows the default threshold, without jitter.
            store.amend_config(|config| config.inactive_threshold = DEFAULT_THRESHOLD_NANOS);
            DEFAULT_THRESHOLD.saturating_add(jitter)
        };
        InactivityTimer::new(threshold)
    }

    /// Requests the consumer's deletion and schedules another check. In a cluster, the request may
    /// be lost, and a client may return before the request is repeated.
    pub(super) fn request_deletion(&mut self, now: Instant, outbox: &mut Outbox) {
        outbox.push(ConsumerEffect::Delete);
        self.set_deadline(Some(now.saturating_add(DELETION_RETRY)));
    }

    pub(super) fn threshold(&self) -> Duration {
        Duration::from_nanos(self.threshold_nanos)
    }

    /// Returns when the consumer is next checked for inactivity.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    pub(super) fn set_deadline(&mut self, deadline: Option<Instant>) {
        self.deadline = if self.threshold_nanos > 0 { deadline } else { None };
    }

    pub(super) fn restart(&mut self, now: Instant) {
        self.set_deadline(Some(now.saturating_add(self.threshold())));
    }

    /// Panics if an invariant is broken.
    pub(super) fn check_invariants(&self) {
        assert!(self.threshold_nanos > 0 || self.deadline.is_none());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_inactivity_timer_has_no_deadline_if_the_threshold_is_zero() {
        for (seconds, expected) in [(0, None), (5, Some(Instant::from_seconds(6)))] {
            let mut timer = InactivityTimer::new(Duration::from_secs(seconds));
            timer.restart(Instant::from_seconds(1));
            assert_eq!(timer.deadline(), expected);
        }
    }
}
