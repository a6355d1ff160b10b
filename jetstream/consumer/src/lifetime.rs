//! A consumer's inactivity timeout, pausing, stopping and deletion.

use super::advisory::{Event, is_after};
use super::inactivity::InactivityTimer;
use super::pending_scan::{MAX_CHECKED_PER_TURN, Pass};
use super::pull::ended;
use super::update::pause_of;
use super::{Consumer, ConsumerEffect, Mode, Turn};
use jetstream_api::types::StreamSequence;
use jetstream_disk::DiskJob;
use jetstream_store::error::StoreResult;
use jetstream_util::time::Timestamp;
use jetstream_util::work_counter;
use std::sync::Arc;
use std::time::Duration;

/// The default inactive threshold of a consumer without a durable name.
const DEFAULT_THRESHOLD: Duration = Duration::from_secs(5);
const DEFAULT_THRESHOLD_NANOS: i64 = 5_000_000_000;
const MIN_JITTER_MILLIS: u64 = 100;
const JITTER_MILLIS: u64 = 900;
/// The time after which a consumer checks its inactivity again if its requested deletion has not
/// happened.
const DELETION_RETRY: Duration = Duration::from_secs(30);

/// Where a consumer is in its life on this server. The phases follow each other in this order.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Running,
    /// Still running, but about to continue on other servers. See [`Consumer::set_moved`].
    Moved,
    /// Stopped or deleted.
    Closed,
}

impl Consumer {
    /// Computes how long the consumer may stay unused before it is deleted.
    pub(super) fn set_inactive_threshold(&mut self) {
        let millis = MIN_JITTER_MILLIS + self.random.below(JITTER_MILLIS);
        let jitter = Duration::from_millis(millis);
        let given = u64::try_from(self.config().inactive_threshold).unwrap_or(0);
        let threshold = if let Some(threshold) = self.threshold_of_source() {
            threshold
        } else if given > 0 {
            let given = Duration::from_nanos(given);
            if self.config().is_push() { given } else { given.saturating_add(jitter) }
        } else if self.config().is_durable() {
            Duration::ZERO
        } else {
            // The consumer shows the default, without jitter.
            self.store.amend_config(|config| config.inactive_threshold = DEFAULT_THRESHOLD_NANOS);
            DEFAULT_THRESHOLD.saturating_add(jitter)
        };
        self.inactivity = InactivityTimer::new(threshold);
    }

    /// Restarts the inactivity timer, if there is a threshold.
    pub(super) fn restart_inactivity(&mut self, now: Timestamp) {
        self.passes.retain(|pass| !matches!(pass, Pass::FindActivity { .. }));
        self.inactivity.restart(now);
    }

    /// Records that the consumer is in use, because a client has answered a message.
    pub(super) fn record_use(&mut self, now: Timestamp) {
        if let Mode::Pull(pull) = &mut self.mode {
            pull.last_used = now;
        }
        if self.inactivity.deadline().is_some() {
            self.restart_inactivity(now);
        }
    }

    /// Requests deletion if the consumer has been inactive for too long.
    pub(super) fn check_inactivity(&mut self, turn: &mut Turn<'_>) {
        self.check_inactivity_from(turn, StreamSequence::ZERO, Timestamp::ZERO);
    }

    /// A part of [`Pass::FindActivity`].
    pub(super) fn check_inactivity_from(
        &mut self,
        turn: &mut Turn<'_>,
        from: StreamSequence,
        mut latest: Timestamp,
    ) {
        self.inactivity.set_deadline(None);
        let threshold = self.inactivity.threshold();
        let last_used = match &self.mode {
            _ if threshold.is_zero() => return,
            Mode::Push(push) if push.active => return,
            Mode::Push(_) => return self.request_deletion(turn.now),
            Mode::Pull(pull) => pull.last_used,
        };
        if let Some(until) = self.in_use_until(turn, last_used) {
            return self.inactivity.set_deadline(Some(until));
        }

        // A client may still be processing a message, so count inactivity from the end of its ack
        // wait.
        for (checked, (stream, pending)) in self.progress.pending.range(from..).enumerate() {
            if checked == MAX_CHECKED_PER_TURN {
                return self.passes.push(Pass::FindActivity { from: *stream, latest });
            }
            work_counter::count(1);
            if !self.redelivery.contains(*stream) {
                let wait = self.ack_wait_of(*stream).unwrap_or_default().saturating_add(threshold);
                latest = latest.max(pending.timestamp.saturating_add(wait));
            }
        }

        if latest > turn.now {
            self.inactivity.set_deadline(Some(latest));
        } else {
            self.request_deletion(turn.now);
        }
    }

    /// Requests the consumer's deletion and schedules another check. In a cluster, the request may
    /// be lost, and a client may return before it is repeated.
    fn request_deletion(&mut self, now: Timestamp) {
        self.effect(ConsumerEffect::Delete);
        self.inactivity.set_deadline(Some(now.saturating_add(DELETION_RETRY)));
    }

    /// Returns the time of the next inactivity check for a pull consumer with recent requests, or
    /// `None` if it has had none.
    fn in_use_until(&mut self, turn: &mut Turn<'_>, last_used: Timestamp) -> Option<Timestamp> {
        let threshold = self.inactivity.threshold();
        let due = last_used.saturating_add(threshold);
        if due > turn.now {
            return Some(due);
        }
        self.check_waiting(turn.interest, turn.now, true);
        let has_requests = matches!(&self.mode, Mode::Pull(pull) if !pull.waiting.is_empty());
        has_requests.then(|| turn.now.saturating_add(threshold))
    }

    /// Starts or ends the pause, according to the configuration.
    pub(super) fn apply_pause(&mut self, now: Timestamp) {
        let is_paused = self.pause_remaining(now).is_some();
        self.ready |= self.is_paused && !is_paused;
        self.is_paused = is_paused;
    }

    /// When the current pause ends.
    pub(super) fn pause_deadline(&self) -> Option<Timestamp> {
        self.is_paused.then(|| pause_of(self.config()))
    }

    /// The remaining pause; `None` if not paused.
    pub fn pause_remaining(&self, now: Timestamp) -> Option<Duration> {
        let until = self.config().pause_until.filter(|until| is_after(*until, now))?;
        Some(until.to_timestamp().saturating_since(now))
    }

    /// Publishes the pause advisory after a create or update, if the consumer is paused.
    pub(super) fn advise_if_paused(&mut self, now: Timestamp) {
        if self.pause_remaining(now).is_some() {
            self.advise(Event::pause(self.config(), now), now);
        }
    }

    /// Ends the pull requests because the server is shutting down. A replicated consumer continues
    /// elsewhere, so its requests are left alone.
    pub fn announce_shutdown(&mut self) {
        if !self.is_replica() && self.config().num_replicas <= 1 && !self.is_closed() {
            self.end_all_requests(|request| ended(request, "409 Server Shutdown"));
        }
    }

    /// Stops the consumer and writes any unwritten state.
    ///
    /// # Errors
    /// The write failed; the consumer is stopped regardless.
    pub fn stop(&mut self, now: Timestamp) -> StoreResult<()> {
        self.phase = Phase::Closed;
        self.store.stop(now)
    }

    /// The asynchronous form of [`Consumer::stop`]. Returns a job for any remaining write.
    pub fn start_stop(&mut self, now: Timestamp) -> Option<Arc<DiskJob>> {
        self.phase = Phase::Closed;
        self.store.start_stop(now)
    }

    /// Records that the consumer continues on other servers. When it is deleted here, its clients
    /// are told of a change of leader, after which they pull again.
    pub fn set_moved(&mut self) {
        if self.phase == Phase::Running {
            self.phase = Phase::Moved;
        }
    }

    /// Deletes the consumer and its state.
    ///
    /// # Errors
    /// Its files could not be removed; the consumer is deleted regardless.
    pub fn delete(&mut self, now: Timestamp) -> StoreResult<()> {
        if self.announce_deletion(now) { self.store.delete() } else { Ok(()) }
    }

    /// Deletes the consumer of a stream that is being deleted. The stream's deletion removes the
    /// consumer's files.
    pub fn delete_with_stream(&mut self, now: Timestamp) {
        self.announce_deletion(now);
        self.store.stream_deleted();
    }

    /// Closes the consumer, and tells its clients that it is deleted. Returns `false` if it was
    /// already closed.
    fn announce_deletion(&mut self, now: Timestamp) -> bool {
        match std::mem::replace(&mut self.phase, Phase::Closed) {
            Phase::Closed => return false,
            Phase::Moved => self.interrupt_requests(now),
            Phase::Running => {
                self.advise(Event::Deleted, now);
                self.end_all_requests(|_| "NATS/1.0 409 Consumer Deleted\r\n\r\n".to_owned());
            }
        }
        true
    }

    /// Whether the consumer was stopped or deleted.
    pub fn is_closed(&self) -> bool {
        self.phase == Phase::Closed
    }
}
