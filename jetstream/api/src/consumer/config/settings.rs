//! The timeouts and limits of a consumer's configuration, converted from the signed integers of the
//! JSON form.

use crate::config::ConsumerConfig;
use jetstream_util::time::Timestamp;
use std::time::Duration;

impl ConsumerConfig {
    /// Returns `ack_wait`, or `None` if the consumer waits forever for an acknowledgement.
    pub fn ack_timeout(&self) -> Option<Duration> {
        positive(self.ack_wait).map(Duration::from_nanos)
    }

    /// Like [`ConsumerConfig::ack_timeout`], but applies `backoff` for a message that has been
    /// redelivered the given number of times.
    pub fn ack_timeout_after(&self, redeliveries: impl FnOnce() -> u64) -> Option<Duration> {
        let wait = self.ack_timeout()?;
        let Some(last) = self.backoff.len().checked_sub(1) else { return Some(wait) };
        let before = usize::try_from(redeliveries()).unwrap_or(last);
        let nanos = self.backoff.get(before.min(last)).copied().unwrap_or(0);
        Some(Duration::from_nanos(u64::try_from(nanos).unwrap_or(0)))
    }

    /// Returns `max_deliver`, or `None` if the number of deliveries is unlimited.
    pub fn delivery_limit(&self) -> Option<u64> {
        positive(self.max_deliver)
    }

    /// Returns `max_ack_pending`, or `None` if the number of pending messages is unlimited.
    pub fn ack_pending_limit(&self) -> Option<usize> {
        usize::try_from(self.max_ack_pending).ok().filter(|max| *max > 0)
    }

    /// Returns `idle_heartbeat`, or `None` if the consumer sends no heartbeats.
    pub fn heartbeat_interval(&self) -> Option<Duration> {
        positive(self.idle_heartbeat).map(Duration::from_nanos)
    }

    /// Returns `priority_timeout`: how long a client stays pinned without sending a request.
    pub fn pin_timeout(&self) -> Duration {
        Duration::from_nanos(u64::try_from(self.priority_timeout).unwrap_or(0))
    }

    /// Returns `pause_until`, or the default timestamp if no pause is configured.
    pub fn pause_end(&self) -> Timestamp {
        self.pause_until.map(|until| until.to_timestamp()).unwrap_or_default()
    }
}

fn positive(value: i64) -> Option<u64> {
    u64::try_from(value).ok().filter(|value| *value > 0)
}
