//! Pausing a consumer until the `pause_until` of its configuration.

use super::advisory::{Event, is_after};
use super::outbox::Outbox;
use jetstream_api::config::ConsumerConfig;
use jetstream_util::time::Timestamp;
use std::time::Duration;

/// Whether deliveries wait for the configuration's `pause_until`.
#[derive(Default)]
pub(super) struct Pause {
    is_paused: bool,
}

impl Pause {
    pub(super) fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// Starts or ends the pause, according to the configuration. Returns whether a pause has ended.
    pub(super) fn apply(&mut self, config: &ConsumerConfig, now: Timestamp) -> bool {
        let was_paused = self.is_paused;
        self.is_paused = remaining(config, now).is_some();
        was_paused && !self.is_paused
    }

    /// Returns when the current pause ends.
    pub(super) fn deadline(&self, config: &ConsumerConfig) -> Option<Timestamp> {
        self.is_paused.then(|| config.pause_end())
    }

    /// Ends the pause at its deadline, and publishes the advisory.
    pub(super) fn expire(&mut self, config: &ConsumerConfig, now: Timestamp, outbox: &mut Outbox) {
        self.is_paused = false;
        outbox.advise(Event::pause(config, now), now);
    }
}

/// Returns the rest of the configured pause, or `None` if the pause is over.
pub(super) fn remaining(config: &ConsumerConfig, now: Timestamp) -> Option<Duration> {
    let until = config.pause_until.filter(|until| is_after(*until, now))?;
    Some(until.to_timestamp().saturating_since(now))
}
