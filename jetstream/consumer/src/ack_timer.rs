//! The timer that finds pending messages whose ack wait has expired.
//!
//! A consumer has one timer for all pending messages. When the timer fires, the consumer scans the
//! pending messages in parts, and sets the timer to the earliest expiry that the scan has found.

use super::passes::MAX_CHECKED_PER_TURN;
use super::progress::Progress;
use super::redelivery::RedeliveryQueue;
use crate::store::pending_map::{NEVER_DELIVERED, moved};
use jetstream_api::config::ConsumerConfig;
use jetstream_api::types::StreamSequence;
use jetstream_util::time::{Instant, Timestamp};
use jetstream_util::work_counter;
use std::time::Duration;

/// Ack deadlines are delayed by this much, so that one scan finds many expired messages.
const GRANULARITY: Duration = Duration::from_millis(1);
/// The estimated time to check one pending message. With many pending messages, checks run less
/// often than every millisecond.
const COST_OF_LOOKING: Duration = Duration::from_nanos(100);
/// The time of the next scan for expired messages.
#[derive(Default)]
pub(super) struct AckTimer {
    deadline: Option<Instant>,
}

/// The result of scanning a part of the pending messages.
pub(super) struct ExpiryScan {
    /// The expired messages that are not queued for redelivery yet.
    pub(super) expired: Vec<StreamSequence>,
    /// The earliest expiry among the messages that have not expired.
    pub(super) next_expiry: Option<Timestamp>,
    /// The sequence at which the next part begins, if messages remain.
    pub(super) rest: Option<StreamSequence>,
}

impl AckTimer {
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    pub(super) fn set(&mut self, deadline: Instant) {
        self.deadline = Some(deadline);
    }

    pub(super) fn stop(&mut self) {
        self.deadline = None;
    }

    /// Makes the timer fire no later than `deadline`.
    pub(super) fn fire_by(&mut self, deadline: Instant) {
        self.deadline = self.deadline.into_iter().chain([deadline]).min();
    }

    /// Schedules the check for a message whose ack wait starts at `from`.
    pub(super) fn expect_ack(
        &mut self,
        stream: StreamSequence,
        from: Instant,
        progress: &Progress,
        config: &ConsumerConfig,
    ) {
        if let Some(wait) = progress.ack_wait_of(stream, config) {
            self.fire_by(from.saturating_add(wait).saturating_add(GRANULARITY));
        }
    }

    /// Schedules the next scan after a complete scan of `pending` messages. If the scan has found
    /// no expiry, the next scan follows after `ack_wait`.
    pub(super) fn end_scan(&mut self, pending: usize, ack_wait: Duration, now: Instant) {
        let cost = COST_OF_LOOKING.saturating_mul(u32::try_from(pending).unwrap_or(u32::MAX));
        let earliest = now.saturating_add(GRANULARITY.max(cost));
        let usual = now.saturating_add(ack_wait);
        self.deadline = Some(self.deadline.unwrap_or(usual).max(earliest));
    }
}

impl ExpiryScan {
    /// Scans a part of the pending messages, beginning at `from`. Held messages and dead letters do
    /// not expire.
    pub(super) fn run(
        progress: &Progress,
        queue: &RedeliveryQueue,
        config: &ConsumerConfig,
        from: StreamSequence,
        now: Timestamp,
        is_dead_letter: impl Fn(StreamSequence) -> bool,
    ) -> ExpiryScan {
        let mut rest = None;
        let mut expired = Vec::new();
        let mut next: Option<Timestamp> = None;
        for (checked, (stream, pending)) in progress.pending().range(from..).enumerate() {
            if checked == MAX_CHECKED_PER_TURN {
                rest = Some(*stream);
                break;
            }
            work_counter::count(1);
            if pending.timestamp == NEVER_DELIVERED || is_dead_letter(*stream) {
                continue;
            }
            let wait = progress.ack_wait_of(*stream, config).unwrap_or_default();
            let due = pending.timestamp.saturating_add(wait);
            if due > now {
                next = next.into_iter().chain([due]).min();
            } else if !queue.contains(*stream) {
                expired.push(*stream);
            }
        }

        ExpiryScan { expired, next_expiry: next, rest }
    }

    /// Queues the expired messages for redelivery, and restarts their ack waits. All delivery times
    /// move by the same amount, so the messages keep their order. Returns whether any message has
    /// expired.
    pub(super) fn queue_expired(
        &mut self,
        progress: &mut Progress,
        queue: &mut RedeliveryQueue,
        config: &ConsumerConfig,
        now: Timestamp,
    ) -> bool {
        let Some(first) = self.expired.first() else { return false };
        let first = progress.pending().get(first);
        let offset =
            first.map_or(0, |pending| now.nanos().saturating_sub(pending.timestamp.nanos()));
        for stream in &self.expired {
            queue.push(*stream);
            if let Some(pending) = progress.pending().get(stream) {
                progress.restart_ack_wait(*stream, moved(pending.timestamp, offset));
            }
            let wait = progress.ack_wait_of(*stream, config).unwrap_or_default();
            self.next_expiry = self.next_expiry.into_iter().chain([now.saturating_add(wait)]).min();
        }
        true
    }
}
