//! Diagnoses why a consumer's messages are not being processed.

use super::Consumer;
use jetstream_api::problem::{Finding, Kind};
use jetstream_util::time::{Now, Timestamp};
use std::time::Duration;

/// A consumer with at least this many pending messages should deliver a message within
/// [`MAX_IDLE`].
const LARGE_BACKLOG: u64 = 10_000;
const MAX_IDLE: Duration = Duration::from_secs(60);

impl Consumer {
    /// Returns the numbers of pending, unacknowledged and redelivered messages; `None` on a
    /// follower, which does not know these numbers, and for the hidden consumer of a mirror or
    /// source.
    pub fn backlog(&self) -> Option<[u64; 3]> {
        let is_shown = !self.is_silent() && !self.config().direct;
        let redelivered = self.progress.redelivered().len() as u64;
        is_shown.then(|| [self.num_pending(), self.num_ack_pending() as u64, redelivered])
    }

    /// Returns the consumer's problems. The findings do not include the names of the stream and the
    /// consumer.
    pub fn findings(&mut self, now: Now) -> Vec<Finding> {
        let mut findings = self.failures.check(self.backlog(), now.steady);
        findings.extend(self.obstacle(now));
        findings
    }

    /// Returns the first reason why the consumer makes no progress.
    fn obstacle(&self, now: Now) -> Option<Finding> {
        let [pending, unacknowledged, redelivered] = self.backlog()?;
        if let Some(letters) = self.dead_letters.as_ref().filter(|it| it.are_stuck(now.steady)) {
            let info = letters.info();
            let subject = self.config().dead_letter_subject()?;
            let cause = format!(
                "Dead letters for {subject} are not stored: {}. Waiting: {}.",
                info.last_error, info.waiting
            );
            return Some(Finding::new(Kind::DeadLettersStuck, cause));
        }
        if pending == 0 || self.pause_remaining(now).is_some() {
            return None;
        }

        let none_within = |last: Option<Timestamp>, time: Duration| {
            last.is_none_or(|last| now.wall.saturating_since(last) > time)
        };
        if self.is_at_max_ack_pending() {
            // Being at `max_ack_pending` is no problem in itself: a busy consumer is always at that
            // limit, and a client may need all of `ack_wait` to process a message.
            let ack_wait = Duration::from_nanos(self.config().ack_wait.unsigned_abs());
            let is_overdue =
                redelivered > 0 || none_within(self.recorder.last_delivery(), ack_wait);
            return (is_overdue && none_within(self.recorder.last_ack(), ack_wait)).then(|| {
                let cause = format!(
                    "It is at max_ack_pending with {unacknowledged} unacknowledged, and delivers \
                     nothing new. Pending: {pending}."
                );
                Finding::new(Kind::AckPendingFull, cause)
            });
        }

        (pending >= LARGE_BACKLOG && none_within(self.recorder.last_delivery(), MAX_IDLE)).then(
            || {
                let cause = format!("It has {pending} pending messages, and delivers none.");
                Finding::new(Kind::ConsumerBacklog, cause)
            },
        )
    }
}
