//! The consumer of a mirror or source, after a change of its stream's retention or epoch.
//!
//! The mirror or source is called the *reader* here. A reader has a direct consumer on a stream
//! with limits retention, and a durable consumer on any other stream. Only the reader knows which
//! messages it has stored, so after a change of retention the reader itself must request the other
//! kind of consumer:
//!
//! * A direct consumer stops delivering, retains its messages, and makes its reader repeat the
//!   request.
//! * A durable consumer serves its reader until the reader repeats its request for any reason.
//!
//! Both kinds of consumer expire once their reader has left.

use super::Consumer;
use super::inactivity::InactivityTimer;
use super::mode::Mode;
use jetstream_api::config::{AckPolicy, ConsumerConfig, RetentionPolicy};
use jetstream_api::consumer::config::COPY_RETURN_TIMEOUT;
use jetstream_store::epochs::EpochId;
use jetstream_util::time::Now;
use std::time::Duration;

impl Consumer {
    /// Records that the stream's epochs up to `newest` are being reported to the mirror or source.
    pub fn tell_epoch(&mut self, newest: EpochId) {
        if let Mode::Push(push) = &mut self.mode {
            push.tell_epoch(newest);
        }
    }

    /// Compares the stream's `newest` epoch with the epoch that a mirror or source was told. While
    /// the epochs differ, the consumer marks every message that it sends, because a single notice
    /// could be lost. The mark makes a reader on one of our servers repeat its request. A delivery
    /// is marked by a leading zero in the delivery count of its reply subject, which all other
    /// readers ignore. A header is not suitable, because a Go server would store the header with
    /// the message.
    pub fn follow_epoch(&mut self, newest: impl FnOnce() -> EpochId) {
        let config = self.config();
        let serves_copy = config.sourcing || config.ack_policy == AckPolicy::FlowControl;
        if serves_copy && let Mode::Push(push) = &mut self.mode {
            push.compare_epoch(newest(), self.outbox.role());
        }
    }

    /// Whether this is a direct consumer that delivers nothing, and only retains messages for the
    /// durable consumer that will replace it.
    pub(super) fn awaits_durable(&self) -> bool {
        self.retention != RetentionPolicy::Limits && self.config().is_source_direct()
    }

    /// Returns the name of the durable consumer for which this direct consumer retains messages, if
    /// any.
    pub fn awaited_durable(&self) -> Option<&str> {
        self.config().copy_name().filter(|_| self.awaits_durable())
    }

    /// Whether this is a direct consumer whose reader has moved on to the `durable`.
    pub fn is_replaced_by(&self, durable: &str) -> bool {
        self.name().strip_prefix(durable).is_some_and(|suffix| suffix.starts_with('-'))
            && (self.awaits_durable() || !self.is_active())
    }

    /// Adapts the consumer of a mirror or source to its stream's new retention policy.
    pub fn review_kind(&mut self, retention: RetentionPolicy, now: Now) {
        self.follow_retention(retention);
        if self.is_silent() {
            return;
        }

        self.readiness.wake();
        self.inactivity = InactivityTimer::for_consumer(
            self.recorder.store_mut(),
            self.retention,
            &mut self.random,
        );
        if !self.is_active() {
            self.restart_inactivity(now.steady);
        } else if self.awaits_durable() {
            self.send_push_heartbeat(now.steady);
        }
    }
}

/// Returns the inactive threshold that overrides the configured threshold, if any. Zero means
/// never.
pub(super) fn threshold_of_source(
    config: &ConsumerConfig,
    retention: RetentionPolicy,
) -> Option<Duration> {
    if !config.is_source_durable() {
        (retention != RetentionPolicy::Limits && config.is_source_direct())
            .then_some(COPY_RETURN_TIMEOUT)
    } else if retention == RetentionPolicy::Limits {
        Some(COPY_RETURN_TIMEOUT)
    } else {
        // A durable consumer on an interest or work-queue stream must never expire. Override any
        // threshold that a Go server or version 0.1 has copied from the stream to the consumer.
        Some(Duration::ZERO)
    }
}
