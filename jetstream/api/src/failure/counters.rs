//! The failure counts of one consumer, stream, account or server, and the decision whether they are
//! a problem.
//!
//! Invariant: there is at most one counter for each [`Failure`], and no counter outlasts its rule's
//! time. To prevent flapping, a problem begins at a higher share of failures than the share at
//! which it ends, and ends only after a whole period of mostly successes.

use super::Failure;
use crate::error::{ApiError, ErrorKind};
use crate::problem::Finding;
use jetstream_util::time::Instant;
use std::time::Duration;

/// A problem begins when this share of the recent attempts has failed. A worker that postpones each
/// job once with a NAK has a share of one half.
const BEGINS_AT_SHARE: f64 = 0.75;
/// A problem ends when the share is lower at the end of a period.
const ENDS_BELOW_SHARE: f64 = 0.5;
const PERIOD: Duration = Duration::from_secs(30);
/// All earlier periods together have the weight of this number of attempts. The share of failures
/// therefore adapts to a busy consumer within one period, and still rests on several attempts for a
/// consumer that gets one job a minute.
const WEIGHT_OF_HISTORY: f64 = 8.0;
/// Failures count as lasting if they span this time and this number of checks. A leader election is
/// shorter than this time, and a single burst of failures can span two checks.
const LASTING_TIME: Duration = Duration::from_secs(10);
const LASTING_CHECKS: u32 = 3;
/// How long a problem outlasts its last failure after [`Counters::relieve`].
const KEPT_AFTER_RELIEF: Duration = Duration::from_secs(30);

/// The recent failures of one consumer, stream, account or server. Without failures, the vector is
/// empty.
#[derive(Debug, Default)]
pub struct Counters(Vec<Counter>);

#[derive(Debug)]
struct Counter {
    failure: Failure,
    /// The failures and successes since the last check.
    new_failures: u64,
    new_successes: u64,
    /// The failures since the counter was made, or since its last problem ended.
    total: u64,
    last_error: Option<ErrorKind>,
    /// The weights of the failures and successes of the current period and its history.
    failed: f64,
    succeeded: f64,
    period_start: Option<Instant>,
    /// The last check that found new failures.
    last_failure: Instant,
    /// The current series of checks that found new failures while the share stayed high: the time
    /// of the first check, and the number of checks.
    streak: Option<(Instant, u32)>,
    is_relieved: bool,
    is_problem: bool,
}

impl Counters {
    /// Whether nothing has failed recently.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether `failure` has happened recently.
    pub fn has(&self, failure: Failure) -> bool {
        self.0.iter().any(|counter| counter.failure == failure)
    }

    /// Counts failures.
    pub fn add(&mut self, failure: Failure, count: u64) {
        self.record(failure, count, None);
    }

    /// Counts a failure that was reported to a client as `error`.
    pub fn add_error(&mut self, failure: Failure, error: &ApiError) {
        self.record(failure, 1, error.kind());
    }

    /// Counts attempts that have not ended in `failure`. Successes are counted only if such a
    /// failure has happened recently.
    #[inline]
    pub fn add_successes(&mut self, failure: Failure, count: u64) {
        if let Some(counter) = self.get_mut(failure) {
            counter.new_successes = counter.new_successes.saturating_add(count);
        }
    }

    /// Records that the cause may be gone: the problem ends soon, unless another failure follows.
    #[inline]
    pub fn relieve(&mut self, failure: Failure) {
        if let Some(counter) = self.get_mut(failure) {
            counter.is_relieved = true;
        }
    }

    /// Ends the problem at once, because somebody has dealt with its cause.
    pub fn forget(&mut self, failure: Failure) {
        self.0.retain(|counter| counter.failure != failure);
    }

    /// Evaluates the counts, and returns the problems without their location. The caller must call
    /// this every few seconds, because a failure gets the time of the next check.
    pub fn check(&mut self, now: Instant) -> Vec<Finding> {
        self.0.retain_mut(|counter| counter.check(now));
        self.0.iter().filter(|counter| counter.is_problem).map(Counter::finding).collect()
    }

    #[inline]
    fn get_mut(&mut self, failure: Failure) -> Option<&mut Counter> {
        self.0.iter_mut().find(|counter| counter.failure == failure)
    }

    fn record(&mut self, failure: Failure, count: u64, error: Option<ErrorKind>) {
        if count == 0 {
            return;
        }
        if !self.has(failure) {
            self.0.reserve_exact(1);
            self.0.push(Counter::new(failure));
        }
        if let Some(counter) = self.get_mut(failure) {
            counter.new_failures = counter.new_failures.saturating_add(count);
            counter.last_error = error;
            counter.is_relieved = false;
        }
    }
}

impl Counter {
    fn new(failure: Failure) -> Counter {
        Counter {
            failure,
            new_failures: 0,
            new_successes: 0,
            total: 0,
            last_error: None,
            failed: 0.0,
            succeeded: 0.0,
            period_start: None,
            last_failure: Instant::EARLIEST,
            streak: None,
            is_relieved: false,
            is_problem: false,
        }
    }

    /// Incorporates the new counts. Returns `false` if the last failure is too long ago to matter.
    fn check(&mut self, now: Instant) -> bool {
        let (_, rule, _) = self.failure.description();
        let new_failures = std::mem::take(&mut self.new_failures);
        self.total = self.total.saturating_add(new_failures);
        self.failed += new_failures as f64;
        self.succeeded += std::mem::take(&mut self.new_successes) as f64;

        // The clock may have been set back.
        if new_failures > 0 {
            self.last_failure = now;
        }
        let kept = if self.is_relieved { KEPT_AFTER_RELIEF } else { rule.kept };
        if now.saturating_since(self.last_failure) >= kept {
            return false;
        }

        if self.share() < BEGINS_AT_SHARE {
            self.streak = None;
        } else if new_failures > 0 {
            let (since, checks) = self.streak.unwrap_or((now, 0));
            let checks = checks.saturating_add(1);
            self.streak = Some((since, checks));
            let lasts = checks >= LASTING_CHECKS && now.saturating_since(since) >= LASTING_TIME;
            self.is_problem |=
                self.failed >= f64::from(rule.min_count) && (lasts || !rule.must_last);
        }

        let period_start = self.period_start.unwrap_or(now);
        self.period_start = Some(period_start);
        if now.saturating_since(period_start) >= PERIOD {
            self.end_period(now);
        }
        true
    }

    fn end_period(&mut self, now: Instant) {
        if self.share() < ENDS_BELOW_SHARE {
            self.is_problem = false;
            self.total = 0;
        }

        let scale = (WEIGHT_OF_HISTORY / (self.failed + self.succeeded)).min(1.0);
        self.failed *= scale;
        self.succeeded *= scale;
        self.period_start = Some(now);
    }

    /// The share of the recent attempts that have failed. A counter begins with a failure, so there
    /// is at least one attempt.
    fn share(&self) -> f64 {
        self.failed / (self.failed + self.succeeded)
    }

    fn finding(&self) -> Finding {
        let (kind, _, label) = self.failure.description();
        let mut cause = format!("{label}: {}.", self.total);
        if self.succeeded > 0.0 {
            cause += &format!(" Share of the recent attempts: {:.0}%.", 100.0 * self.share());
        }
        // Show only the error code if the description has placeholders, because their values may
        // contain file paths or the subjects of another user.
        match self.last_error.map(|error| (error.err_code(), error.description())) {
            Some((code, text)) if text.contains('{') => cause += &format!(" Last error: {code}."),
            Some((code, text)) => cause += &format!(" Last error: {code}, {text}."),
            None => {}
        }
        Finding::new(kind, cause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks every two seconds for ten minutes. `load` gives the failures and successes before the
    /// check at a second. Returns the seconds at which the problem begins or ends.
    fn changes(failure: Failure, load: impl Fn(i64) -> (u64, u64)) -> Vec<i64> {
        let (mut counters, mut changes) = (Counters::default(), Vec::new());
        for second in (0..600).step_by(2) {
            let (failures, successes) = load(second);
            counters.add(failure, failures);
            counters.add_successes(failure, successes);
            let is_listed = !counters.check(Instant::from_seconds(second)).is_empty();
            if is_listed != (changes.len() % 2 == 1) {
                changes.push(second);
            }
        }
        changes
    }

    #[test]
    fn a_problem_is_raised_and_cleared_according_to_the_rate_and_share_of_failures() {
        use Failure::{MessageGivenUp, Redelivery, RequestRefused};
        type Load = fn(i64) -> (u64, u64);
        let cases: [(&str, Failure, Load, &[i64]); 11] = [
            ("all fail", Redelivery, |_| (5, 0), &[10]),
            ("one slow job fails", Redelivery, |at| (u64::from(at % 60 == 0), 0), &[120]),
            ("each job is postponed once", Redelivery, |_| (5, 5), &[]),
            ("one in ten fails", MessageGivenUp, |_| (1, 9), &[]),
            ("a worker has crashed", Redelivery, |at| if at < 4 { (500, 0) } else { (0, 1) }, &[]),
            ("nine in ten", MessageGivenUp, |at| if at % 20 == 18 { (0, 9) } else { (9, 0) }, &[0]),
            ("around the threshold", MessageGivenUp, |at| (9, if at < 60 { 0 } else { 4 }), &[0]),
            ("fixed", MessageGivenUp, |at| if at < 40 { (900, 0) } else { (0, 1) }, &[0, 90]),
            ("broken", MessageGivenUp, |at| if at < 40 { (1, 9000) } else { (9, 0) }, &[66]),
            ("elections", RequestRefused, |at| (if at % 100 < 8 { 50 } else { 0 }, 0), &[]),
            ("an outage", RequestRefused, |at| (u64::from(at <= 20), 0), &[10, 80]),
        ];
        for (name, failure, load, expected) in cases {
            assert_eq!(changes(failure, load), expected, "{name}");
        }
    }

    #[test]
    fn a_problem_clears_early_after_a_success_unless_another_failure_follows() {
        for (fails_again, listed) in [(false, 0), (true, 1)] {
            let mut counters = Counters::default();
            counters.add(Failure::StreamLimit, 1);
            counters.relieve(Failure::StreamLimit);
            counters.add(Failure::StreamLimit, fails_again.into());
            assert_eq!(counters.check(Instant::EARLIEST).len(), 1);
            let later = Instant::EARLIEST.saturating_add(KEPT_AFTER_RELIEF);
            assert_eq!(counters.check(later).len(), listed);
        }
    }

    #[test]
    fn the_cause_of_a_problem_omits_the_variable_parts_of_an_error() {
        for (error, end) in [
            (ErrorKind::StreamStoreFailed.with("/secret"), ": 1. Last error: 10077."),
            (ErrorKind::BadRequest.because("/secret"), ": 1. Last error: 10003, bad request."),
        ] {
            let mut counters = Counters::default();
            counters.add_error(Failure::StreamLimit, &error);
            let findings = counters.check(Instant::EARLIEST);
            assert!(findings[0].cause.ends_with(end), "{findings:?}");
        }
    }
}
