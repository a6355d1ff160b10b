//! The consumer of a mirror or source, after a change of its stream's retention or epoch.
//!
//! A limits stream gives such a reader a direct consumer, and any other stream gives it a durable
//! consumer. Only the reader knows what it has stored, so after a change of retention it must
//! request the other kind itself:
//!
//! * A direct consumer stops delivering, retains its messages, and makes its reader repeat the
//!   request.
//! * A durable consumer serves its reader until the reader repeats its request for any reason.
//!
//! Both expire once their reader has left.

use super::Consumer;
use super::inactivity::InactivityTimer;
use super::mode::Mode;
use jetstream_api::config::{AckPolicy, ConsumerConfig, RetentionPolicy};
use jetstream_store::epochs::EpochId;
use jetstream_util::time::Timestamp;
use std::time::Duration;

/// How long a consumer of the outdated kind outlives its reader's subscription. This covers twice
/// the reader's longest wait between requests.
pub const OUTDATED_THRESHOLD: Duration = Duration::from_secs(300);

impl Consumer {
    /// Records that the reader is told the stream's epochs, up to `newest`.
    pub fn tell_epoch(&mut self, newest: EpochId) {
        if let Mode::Push(push) = &mut self.mode {
            push.tell_epoch(newest);
        }
    }

    /// Compares the stream's `newest` epoch with the epoch that a mirror or source was told. While
    /// they differ, the consumer marks everything that it sends, which makes a reader on one of our
    /// servers repeat its request. A single notice could be lost, and a Go server would store an
    /// extra header with the message. A delivery is therefore marked by a leading zero in its
    /// delivery count, which all other readers ignore.
    pub fn follow_epoch(&mut self, newest: impl FnOnce() -> EpochId) {
        let config = self.config();
        let serves_copy = config.sourcing || config.ack_policy == AckPolicy::FlowControl;
        if serves_copy && let Mode::Push(push) = &mut self.mode {
            push.compare_epoch(newest(), self.outbox.role());
        }
    }

    /// Whether this direct consumer only holds messages for the durable that will replace it.
    pub(super) fn awaits_durable(&self) -> bool {
        self.retention != RetentionPolicy::Limits && self.config().is_source_direct()
    }

    /// The name of the durable for which this direct consumer holds messages, if it does.
    pub fn awaited_durable(&self) -> Option<&str> {
        let (durable, _) = self.name().rsplit_once('-')?;
        self.awaits_durable().then_some(durable)
    }

    /// Whether this is a direct consumer whose reader has moved on to the `durable`.
    pub fn is_replaced_by(&self, durable: &str) -> bool {
        self.name().strip_prefix(durable).is_some_and(|suffix| suffix.starts_with('-'))
            && (self.awaits_durable() || !self.is_active())
    }

    /// Adapts the consumer of a mirror or source to its stream's new retention policy.
    pub fn review_kind(&mut self, retention: RetentionPolicy, now: Timestamp) {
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
            self.restart_inactivity(now);
        } else if self.awaits_durable() {
            self.send_push_heartbeat(now);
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
            .then_some(OUTDATED_THRESHOLD)
    } else if retention == RetentionPolicy::Limits {
        Some(OUTDATED_THRESHOLD)
    } else {
        // A Go server or version 0.1 may have given it the threshold of its stream.
        Some(Duration::ZERO)
    }
}
