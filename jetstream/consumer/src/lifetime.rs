//! A consumer's inactivity timeout, pausing, stopping and deletion.

use super::advisory::Event;
use super::mode::Mode;
use super::passes::{MAX_CHECKED_PER_TURN, Pass};
use super::pull_state::ended;
use super::unserved::CONSUMER_DELETED;
use super::{Consumer, Turn};
use jetstream_api::types::{StreamSequence, StreamState};
use jetstream_disk::DiskJob;
use jetstream_store::error::StoreResult;
use jetstream_util::time::{Instant, Now};
use jetstream_util::work_counter;
use std::sync::Arc;
use std::time::Duration;

/// The lifecycle phase of a consumer on this server. The phases follow each other in this order.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Running,
    /// Still running, but about to continue on other servers. See [`Consumer::set_moved`].
    Moved,
    /// Stopped or deleted.
    Closed,
}

impl Consumer {
    /// Restarts the inactivity timer, if there is a threshold.
    pub(super) fn restart_inactivity(&mut self, now: Instant) {
        self.passes.cancel_activity_search();
        self.inactivity.restart(now);
    }

    /// Records that the consumer is in use, because a client has sent some kind of acknowledgement.
    pub(super) fn record_use(&mut self, now: Instant) {
        if let Mode::Pull(pull) = &mut self.mode {
            pull.record_use(now);
        }
        if self.inactivity.deadline().is_some() {
            self.restart_inactivity(now);
        }
    }

    /// Returns for how long the consumer has been unused. Unacknowledged messages do not count as use.
    pub fn idle_time(&self, now: Instant) -> Duration {
        let Some(deadline) = self.inactivity.deadline() else { return Duration::ZERO };
        match &self.mode {
            Mode::Pull(_) if self.has_waiting_requests() => Duration::ZERO,
            Mode::Pull(pull) => now.saturating_since(pull.last_used()),
            Mode::Push(_) => {
                self.inactivity.threshold().saturating_sub(deadline.saturating_since(now))
            }
        }
    }

    /// Continues the [`Consumer::idle_time`] that another server has reported.
    pub fn continue_idle(&mut self, idle: Duration, now: Instant) {
        self.record_use(now.saturating_sub(idle));
    }

    /// Requests deletion if the consumer has been inactive for too long. `from` and `latest` are
    /// zero, unless the call continues a [`Pass::FindActivity`].
    pub(super) fn check_inactivity(
        &mut self,
        turn: &mut Turn<'_>,
        from: StreamSequence,
        mut latest: Instant,
    ) {
        self.inactivity.set_deadline(None);
        let threshold = self.inactivity.threshold();
        let last_used = match &self.mode {
            _ if threshold.is_zero() => return,
            Mode::Push(push) if push.is_active() => return,
            Mode::Push(_) => {
                return self.inactivity.request_deletion(turn.now.steady, &mut self.outbox);
            }
            Mode::Pull(pull) => pull.last_used(),
        };
        if let Some(until) = self.in_use_until(turn, last_used) {
            return self.inactivity.set_deadline(Some(until));
        }

        // A client may still be processing a message, so count inactivity from the end of its ack
        // wait.
        for (checked, (stream, pending)) in self.progress.pending().range(from..).enumerate() {
            if checked == MAX_CHECKED_PER_TURN {
                return self.passes.push(Pass::FindActivity { from: *stream, latest });
            }
            work_counter::count(1);
            if !self.redelivery.contains(*stream) {
                let wait = self
                    .progress
                    .ack_wait_of(*stream, self.config())
                    .unwrap_or_default()
                    .saturating_add(threshold);
                latest = latest.max(turn.now.instant_of(pending.timestamp.saturating_add(wait)));
            }
        }

        if latest > turn.now.steady {
            self.inactivity.set_deadline(Some(latest));
        } else {
            self.inactivity.request_deletion(turn.now.steady, &mut self.outbox);
        }
    }

    /// Returns the time of the next inactivity check for a pull consumer with recent requests, or
    /// `None` if the consumer has had no recent request.
    fn in_use_until(&mut self, turn: &mut Turn<'_>, last_used: Instant) -> Option<Instant> {
        let threshold = self.inactivity.threshold();
        let due = last_used.saturating_add(threshold);
        if due > turn.now.steady {
            return Some(due);
        }
        let is_used = self.has_waiting_requests();
        self.check_waiting(turn.interest, turn.now.steady, true);
        is_used.then(|| turn.now.steady.saturating_add(threshold))
    }

    /// The remaining pause; `None` if not paused.
    pub fn pause_remaining(&self, now: Now) -> Option<Duration> {
        super::pause::remaining(self.config(), now.wall)
    }

    /// Publishes the pause advisory after a create or update, if the consumer is paused.
    pub(super) fn advise_if_paused(&mut self, now: Now) {
        if self.pause_remaining(now).is_some() {
            self.outbox.advise(Event::pause(self.config(), now.wall), now.wall);
        }
    }

    /// Ends the pull requests because the server is shutting down. A replicated consumer continues
    /// elsewhere, so its requests are left alone.
    pub fn announce_shutdown(&mut self) {
        if !self.is_replica()
            && self.config().num_replicas <= 1
            && !self.is_closed()
            && let Some(pull) = self.mode.pull_mut()
        {
            pull.end_all(|request| ended(request, "409 Server Shutdown"), &mut self.outbox);
        }
    }

    /// Stops the consumer and writes any unwritten state.
    ///
    /// # Errors
    /// The write failed; the consumer is stopped regardless.
    pub fn stop(&mut self, now: Now) -> StoreResult<()> {
        self.save_missed(&StreamState::default(), now);
        self.phase = Phase::Closed;
        self.recorder.store_mut().stop(now.wall)
    }

    /// The asynchronous form of [`Consumer::stop`]. Returns a job for any remaining write.
    pub fn start_stop(&mut self, now: Now) -> Option<Arc<DiskJob>> {
        self.save_missed(&StreamState::default(), now);
        self.phase = Phase::Closed;
        self.recorder.store_mut().start_stop(now.wall)
    }

    /// Records that the consumer continues on other servers. When the consumer is then deleted on
    /// this server, its clients receive a leadership change instead of a deletion, and pull again.
    pub fn set_moved(&mut self) {
        if self.phase == Phase::Running {
            self.phase = Phase::Moved;
        }
    }

    /// Deletes the consumer and its state.
    ///
    /// # Errors
    /// Its files could not be removed; the consumer is deleted regardless.
    pub fn delete(&mut self, now: Now) -> StoreResult<()> {
        if self.announce_deletion(now) { self.recorder.store_mut().delete() } else { Ok(()) }
    }

    /// Deletes the consumer of a stream that is being deleted. The stream's deletion removes the
    /// consumer's files.
    pub fn delete_with_stream(&mut self, now: Now) {
        self.announce_deletion(now);
        self.recorder.store_mut().stream_deleted();
    }

    /// Closes the consumer, and tells its clients that it is deleted. Returns `false` if the
    /// consumer was already closed.
    fn announce_deletion(&mut self, now: Now) -> bool {
        match std::mem::replace(&mut self.phase, Phase::Closed) {
            Phase::Closed => return false,
            Phase::Moved => {
                if let Some(pull) = self.mode.pull_mut() {
                    pull.interrupt(now.steady, &mut self.outbox);
                }
            }
            Phase::Running => {
                self.outbox.advise(Event::Deleted, now.wall);
                if let Some(pull) = self.mode.pull_mut() {
                    pull.end_all(|_| CONSUMER_DELETED.to_owned(), &mut self.outbox);
                }
            }
        }
        true
    }

    /// Whether the consumer was stopped or deleted.
    pub fn is_closed(&self) -> bool {
        self.phase == Phase::Closed
    }
}
