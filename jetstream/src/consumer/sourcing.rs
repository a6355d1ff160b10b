//! The consumer of a mirror or source, after a change of its stream's retention.
//!
//! A limits stream gives such a reader a direct consumer, and any other stream a durable. Only the
//! reader knows what it has stored, so it has to ask for the other kind itself:
//!
//! * A direct consumer stops delivering, holds its messages, and has its reader ask again.
//! * A durable serves its reader until that asks again for any reason.
//!
//! Both expire once their reader has left.

use super::Consumer;
use crate::config::RetentionPolicy;
use crate::util::time::Timestamp;
use std::time::Duration;

/// How long a consumer of the former kind outlives its reader's subscription. That covers two of
/// the reader's longest waits between requests.
pub(crate) const OUTDATED_THRESHOLD: Duration = Duration::from_secs(300);

impl Consumer {
    /// Whether this direct consumer only holds messages for the durable that will replace it.
    pub(super) fn awaits_durable(&self) -> bool {
        self.retention != RetentionPolicy::Limits && self.config().is_source_direct()
    }

    /// The name of the durable for which this direct consumer holds messages, if it does.
    pub(crate) fn awaited_durable(&self) -> Option<&str> {
        let (durable, _) = self.name().rsplit_once('-')?;
        self.awaits_durable().then_some(durable)
    }

    /// Whether this is a direct consumer whose reader has moved on to the `durable`.
    pub(crate) fn is_replaced_by(&self, durable: &str) -> bool {
        self.name().strip_prefix(durable).is_some_and(|suffix| suffix.starts_with('-'))
            && (self.awaits_durable() || !self.is_active())
    }

    /// The inactive threshold that applies in place of the configured one, if any; zero for never.
    pub(super) fn threshold_of_source(&self) -> Option<Duration> {
        if !self.config().is_source_durable() {
            self.awaits_durable().then_some(OUTDATED_THRESHOLD)
        } else if self.retention == RetentionPolicy::Limits {
            Some(OUTDATED_THRESHOLD)
        } else {
            // A Go server or version 0.1 may have given it the threshold of its stream.
            Some(Duration::ZERO)
        }
    }

    /// Adapts the consumer of a mirror or source to its stream's new retention policy.
    pub(crate) fn review_kind(&mut self, retention: RetentionPolicy, now: Timestamp) {
        self.follow_retention(retention);
        if self.is_silent() {
            return;
        }

        self.ready = true;
        self.set_inactive_threshold();
        if !self.is_active() {
            self.restart_inactivity(now);
        } else if self.awaits_durable() {
            self.send_push_heartbeat(now);
        }
    }
}
