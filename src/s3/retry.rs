//! When a failed request is repeated.

use jiff::Timestamp;
use std::time::Duration;

/// The longest pause after the first failure, which then doubles.
const FIRST_PAUSE: Duration = Duration::from_millis(200);
const MAX_PAUSE: Duration = Duration::from_secs(10);
/// The attempts that are made even if the budget is spent, as it is after one timeout.
const MIN_ATTEMPTS: u32 = 3;

/// The retries of one request.
pub(crate) struct Retries {
    budget: Duration,
    failures: u32,
}

impl Retries {
    pub(crate) fn new(budget: Duration) -> Retries {
        Retries { budget, failures: 0 }
    }

    /// Counts a failure, and returns the pause before the next attempt, or `None` to give up.
    /// `elapsed` counts from the first attempt, and `requested` is the service's `Retry-After`.
    /// `random` spreads the retries of clients that have failed together.
    pub(crate) fn pause(
        &mut self,
        elapsed: Duration,
        requested: Duration,
        random: u16,
    ) -> Option<Duration> {
        let longest =
            FIRST_PAUSE.saturating_mul(2_u32.saturating_pow(self.failures)).min(MAX_PAUSE);
        self.failures += 1;
        let own = longest / 2 + longest / 2 * u32::from(random) / u32::from(u16::MAX);
        let pause = requested.saturating_add(own);
        let is_within_budget = elapsed.saturating_add(pause) <= self.budget;
        let is_early = self.failures < MIN_ATTEMPTS && requested <= self.budget;
        (is_within_budget || is_early).then_some(pause)
    }
}

/// Reads `Retry-After`, which has seconds or a date (RFC 9110, 10.2.3).
pub(crate) fn requested_pause(header: &str, now: Timestamp) -> Option<Duration> {
    header.parse().ok().map(Duration::from_secs).or_else(|| {
        let date = jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(header).ok()?;
        date.duration_since(now).try_into().ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    /// The pauses in milliseconds, if each attempt takes `attempt` and fails.
    fn pauses(attempt: Duration, requested: Duration, random: u16) -> Vec<u128> {
        let (mut retries, mut elapsed) = (Retries::new(MINUTE), attempt);
        let next = || {
            let pause = retries.pause(elapsed, requested, random)?;
            elapsed += pause + attempt;
            Some(pause.as_millis())
        };
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn pauses_grow_with_jitter_until_the_budget_is_spent() {
        let none = Duration::ZERO;
        let longest = [200, 400, 800, 1600, 3200, 6400, 10_000, 10_000, 10_000, 10_000];
        assert_eq!(pauses(none, none, u16::MAX), longest);
        assert_eq!(pauses(none, none, 0)[..10], longest.map(|it| it / 2));
        assert_eq!(pauses(MINUTE, none, 0), [100, 200]);
    }

    #[test]
    fn a_requested_pause_is_kept_or_ends_the_retries() {
        assert_eq!(pauses(Duration::ZERO, MINUTE / 4, 0), [15_100, 15_200, 15_400]);
        assert_eq!(pauses(Duration::ZERO, Duration::MAX, 0), [0; 0]);

        let now = "2026-01-01T00:00:00Z".parse().unwrap();
        assert_eq!(requested_pause("60", now), Some(MINUTE));
        assert_eq!(requested_pause("Thu, 01 Jan 2026 00:01:00 GMT", now), Some(MINUTE));
        for unusable in ["Wed, 31 Dec 2025 00:00:00 GMT", "-1", "soon"] {
            assert_eq!(requested_pause(unusable, now), None);
        }
    }
}
