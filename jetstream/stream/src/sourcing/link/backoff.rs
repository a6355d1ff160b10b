//! When a link may send its next request.

use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_util::time::Instant;
use std::time::Duration;

/// The minimum time between two requests.
const MIN_INTERVAL: Duration = Duration::from_secs(2);
/// How much longer the wait for the next attempt gets with each failure.
const BACKOFF: Duration = Duration::from_secs(10);
pub(in crate::sourcing) const MAX_BACKOFF: Duration = Duration::from_secs(120);
/// Each attempt is delayed by this much, plus a random part of it, to spread the requests of many
/// streams.
pub(super) const JITTER: Duration = Duration::from_millis(100);
/// The number of requests in a row that may follow a request at once. A copy at the end of a chain
/// of mirrors can hear of several new epochs.
const MAX_PROMPT: u8 = 4;

/// The recent attempts of a link, which delay its next attempt.
#[derive(Debug, Default)]
pub(super) struct Backoff {
    last_request: Option<Instant>,
    /// The number of consecutive attempts that have failed.
    failures: u32,
    /// The number of consecutive requests that have come sooner than [`MIN_INTERVAL`] allows.
    prompt: u8,
}

impl Backoff {
    /// Returns the time of the next attempt; `jitter` is shorter than [`JITTER`].
    pub(super) fn next_attempt(&self, jitter: Duration, now: Instant) -> Instant {
        let since = self.last_request.map(|last| now.saturating_since(last));
        let throttle = since.map_or(Duration::ZERO, |since| MIN_INTERVAL.saturating_sub(since));
        let backoff = BACKOFF.saturating_mul(self.failures).min(MAX_BACKOFF);
        now.saturating_add(throttle + backoff + JITTER + jitter)
    }

    /// Whether the origin may have a request repeated without the usual interval. Each such request
    /// counts, so that a faulty origin cannot cause a loop.
    pub(super) fn allows_prompt(&self, now: Instant) -> bool {
        self.prompt < MAX_PROMPT || self.throttled_until().is_none_or(|until| until <= now)
    }

    pub(super) fn last_request(&self) -> Option<Instant> {
        self.last_request
    }

    /// Returns the time before which no request may follow the last request.
    pub(super) fn throttled_until(&self) -> Option<Instant> {
        self.last_request.map(|last| last.saturating_add(MIN_INTERVAL))
    }

    pub(super) fn record_request(&mut self, now: Instant) {
        let is_prompt = self.throttled_until().is_some_and(|until| now < until);
        self.prompt = if is_prompt { self.prompt.saturating_add(1) } else { 0 };
        self.last_request = Some(now);
    }

    /// Records that an attempt has failed, with the error if there is one.
    pub(super) fn record_failure(&mut self, error: Option<&ApiError>) {
        // Do not back off if the origin is only unavailable, because it may be back at any moment.
        let outages =
            [ErrorKind::ClusterNotAvail, ErrorKind::StreamOffline, ErrorKind::ConsumerOffline];
        let is_outage = error.is_some_and(|error| outages.iter().any(|kind| error.is(*kind)));
        self.failures = if is_outage { 0 } else { self.failures.saturating_add(1) };
    }

    /// Forgets the failures, so that they do not delay the next attempt.
    pub(super) fn reset(&mut self) {
        self.failures = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_few_requests_in_a_row_skip_the_interval() {
        let now = Instant::from_seconds(1000);
        let mut backoff = Backoff::default();
        for _ in 0..=MAX_PROMPT {
            assert!(backoff.allows_prompt(now));
            backoff.record_request(now);
        }
        assert!(!backoff.allows_prompt(now));

        let later = now.saturating_add(MIN_INTERVAL);
        backoff.record_request(later);
        assert!(backoff.allows_prompt(later));
    }

    #[test]
    fn attempts_are_spaced_and_back_off() {
        let now = Instant::from_seconds(1000);
        let mut backoff = Backoff::default();
        let waits = |backoff: &Backoff, now: Instant| {
            backoff.next_attempt(Duration::from_millis(50), now).saturating_since(now).as_millis()
        };
        assert_eq!(waits(&backoff, now), 150);
        backoff.record_request(now);
        assert_eq!(waits(&backoff, now), 2150);
        assert_eq!(waits(&backoff, now.saturating_add(Duration::from_secs(1))), 1150);
        assert_eq!(waits(&backoff, now.saturating_add(Duration::from_secs(9))), 150);
        backoff.record_failure(None);
        assert_eq!(waits(&backoff, now), 12_150);
        for _ in 0..50 {
            backoff.record_failure(None);
        }
        assert_eq!(waits(&backoff, now), 122_150);
    }
}
