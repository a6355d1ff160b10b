//! Delays deliveries for a rate limit, or for a replay at the original pace.
//!
//! Both delay one message at a time. The delay is computed, and the rate tokens are taken, when the
//! message is first considered; after that, the message only waits for its time.

use super::Turn;
use jetstream_api::config::{ConsumerConfig, StreamConfig};
use jetstream_api::consumer::subjects::ConsumerContext;
use jetstream_api::types::StreamSequence;
use jetstream_store::message::StoredMessage;
use jetstream_util::time::{Instant, Timestamp};
use std::time::Duration;

/// Shorter waits between replayed messages are skipped.
const MIN_REPLAY_DELAY: Duration = Duration::from_millis(1);

/// The pacing state of a consumer with a rate limit or replay at the original pace.
#[derive(Clone, PartialEq, Debug, Default)]
struct Pacing {
    rate: Option<TokenBucket>,
    replay: Option<Replay>,
    /// The message that is held back, and until when.
    held: Option<(StreamSequence, Instant)>,
}

/// Replays at the pace at which messages were stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Replay {
    /// Messages up to here are replayed.
    until: StreamSequence,
    /// When the message delivered last was stored.
    previous: Option<Timestamp>,
}

/// A token bucket that holds the number of bytes that may be sent.
#[derive(Clone, Copy, PartialEq, Debug)]
struct TokenBucket {
    bytes_per_second: f64,
    burst: f64,
    tokens: f64,
    filled: Instant,
}

impl TokenBucket {
    /// Takes the tokens for `bytes`. Returns how long the message must wait until the tokens are
    /// available.
    fn take(&mut self, bytes: u64, now: Instant) -> Duration {
        let elapsed = now.saturating_since(self.filled).as_secs_f64();
        self.filled = self.filled.max(now);
        self.tokens = (self.tokens + elapsed * self.bytes_per_second).min(self.burst);
        // A message larger than the burst costs only one full burst. Otherwise, the message could
        // never be sent.
        self.tokens -= as_f64(bytes).min(self.burst.max(1.0));
        if self.tokens >= 0.0 {
            return Duration::ZERO;
        }
        Duration::try_from_secs_f64(-self.tokens / self.bytes_per_second).unwrap_or(Duration::MAX)
    }
}

/// Converts to a float. Sizes and rates are either small enough to be exact, or need not be exact.
#[expect(clippy::cast_precision_loss, reason = "a rate need not be exact above 2^53")]
fn as_f64(number: u64) -> f64 {
    number as f64
}

impl Pacing {
    /// Sets or removes the limit, in bits per second; `burst` is in bytes.
    fn set_rate(&mut self, bits_per_second: u64, burst: u64, now: Instant) {
        let burst = as_f64(burst);
        self.rate = (bits_per_second > 0).then_some(TokenBucket {
            bytes_per_second: as_f64((bits_per_second / 8).max(1)),
            burst,
            tokens: burst,
            filled: now,
        });
    }

    /// Replays messages up to `until`.
    fn replay_until(&mut self, until: StreamSequence) {
        self.replay = Some(Replay { until, previous: None });
    }

    /// Records that there is nothing to deliver before `next`.
    fn caught_up(&mut self, next: StreamSequence) {
        if self.replay.is_some_and(|replay| next > replay.until) {
            self.replay = None;
        }
    }

    /// Whether neither a rate limit nor a replay is active.
    fn is_done(&self) -> bool {
        self.rate.is_none() && self.replay.is_none()
    }

    /// When the message that is held back may go out.
    fn deadline(&self) -> Option<Instant> {
        self.held.map(|(_, until)| until)
    }

    /// Returns whether a message with the timestamp `stored` may be sent now. If not, the message
    /// is held back.
    fn admit(
        &mut self,
        sequence: StreamSequence,
        stored: Timestamp,
        bytes: u64,
        now: Instant,
    ) -> bool {
        let until = match self.held {
            Some((held, until)) if held == sequence => until,
            _ => now.saturating_add(self.delay(stored, bytes, now)),
        };
        if until > now {
            self.held = Some((sequence, until));
            return false;
        }
        self.held = None;
        if let Some(replay) = &mut self.replay {
            replay.previous = Some(stored);
        }
        true
    }

    fn delay(&mut self, stored: Timestamp, bytes: u64, now: Instant) -> Duration {
        let previous = self.replay.and_then(|replay| replay.previous);
        let replay = previous
            .map(|previous| stored.saturating_since(previous))
            .filter(|delay| *delay > MIN_REPLAY_DELAY)
            .unwrap_or_default();
        let rate = self.rate.as_mut().map(|rate| rate.take(bytes, now)).unwrap_or_default();
        replay.max(rate)
    }
}

/// The [`Pacing`] of a consumer. Empty unless a rate limit or a replay is active.
#[derive(Default)]
pub(super) struct Pacer(Option<Box<Pacing>>);

impl Pacer {
    /// Applies the rate limit of `config`.
    pub(super) fn set_rate_limit(
        &mut self,
        config: &ConsumerConfig,
        context: &ConsumerContext,
        turn: &Turn<'_>,
    ) {
        let bits = config.rate_limit_bps;
        if bits > 0 || self.0.is_some() {
            let burst = burst(turn.store.config(), context);
            self.0.get_or_insert_default().set_rate(bits, burst, turn.now.steady);
        }
        self.0.take_if(|pacing| pacing.is_done());
    }

    /// Replays the messages up to `last` at their original pace.
    pub(super) fn replay_until(&mut self, last: StreamSequence) {
        self.0.get_or_insert_default().replay_until(last);
    }

    /// See [`Pacing::admit`].
    #[inline]
    pub(super) fn admit(&mut self, message: &StoredMessage, bytes: u64, now: Instant) -> bool {
        self.0
            .as_mut()
            .is_none_or(|it| it.admit(message.sequence(), message.timestamp(), bytes, now))
    }

    /// Returns when the delayed message may be sent.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.0.as_ref()?.deadline()
    }

    /// Forgets the delayed message, because the message was removed or has no receiver.
    pub(super) fn clear_held(&mut self) {
        if let Some(pacing) = &mut self.0 {
            pacing.held = None;
        }
    }

    /// Records that delivery has stopped at `next` for a reason other than pacing.
    pub(super) fn stalled_at(&mut self, next: StreamSequence) {
        let Some(pacing) = &mut self.0 else { return };
        pacing.held = None;
        pacing.caught_up(next);
        self.0.take_if(|pacing| pacing.is_done());
    }
}

/// Returns the burst size of a rate limit, in bytes.
fn burst(stream: &StreamConfig, context: &ConsumerContext) -> u64 {
    const DEFAULT_MAX_PAYLOAD: u64 = 1 << 20;
    match u64::try_from(stream.max_msg_size) {
        Ok(max) if max > 0 => max,
        _ if context.max_payload > 0 => context.max_payload,
        _ => DEFAULT_MAX_PAYLOAD,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use jetstream_util::time::Now;

    const NOW: Now = Now::from_seconds(1_700_000_000);

    fn after(millis: u64) -> Now {
        NOW.saturating_add(Duration::from_millis(millis))
    }

    #[test]
    fn rate_limit_allows_a_burst_and_then_the_configured_bytes_per_second() {
        let mut pacing = Pacing::default();
        // 1,000 bytes a second.
        pacing.set_rate(8_000, 500, NOW.steady);
        assert!(pacing.admit(1.into(), NOW.wall, 500, NOW.steady));
        assert!(!pacing.admit(2.into(), NOW.wall, 250, NOW.steady));
        assert_eq!(pacing.deadline(), Some(after(250).steady));
        assert!(!pacing.admit(2.into(), NOW.wall, 250, after(249).steady));
        assert!(pacing.admit(2.into(), NOW.wall, 250, after(250).steady));
        assert_eq!(pacing.deadline(), None);
        // After an idle period, the burst is available again, but not more than the burst.
        assert!(pacing.admit(3.into(), NOW.wall, 500, after(10_000).steady));
        assert!(!pacing.admit(4.into(), NOW.wall, 1, after(10_000).steady));
        pacing.set_rate(0, 0, NOW.steady);
        assert!(pacing.is_done());
    }

    #[test]
    fn message_larger_than_the_burst_is_sent() {
        let mut pacing = Pacing::default();
        pacing.set_rate(8_000, 100, NOW.steady);
        assert!(pacing.admit(1.into(), NOW.wall, 5_000, NOW.steady));
        assert!(!pacing.admit(2.into(), NOW.wall, 5_000, NOW.steady));
        assert!(pacing.admit(2.into(), NOW.wall, 5_000, after(100).steady));
    }

    #[test]
    fn original_replay_preserves_the_intervals_between_messages() {
        let mut pacing = Pacing::default();
        pacing.replay_until(3.into());
        assert!(pacing.admit(1.into(), after(0).wall, 1, after(50_000).steady));
        assert!(!pacing.admit(2.into(), after(30).wall, 1, after(50_000).steady));
        assert_eq!(pacing.deadline(), Some(after(50_030).steady));
        assert!(pacing.admit(2.into(), after(30).wall, 1, after(50_030).steady));
        assert!(pacing.admit(3.into(), after(31).wall, 1, after(50_030).steady));
        pacing.caught_up(3.into());
        assert!(!pacing.is_done());
        pacing.caught_up(4.into());
        assert!(pacing.is_done());
        assert!(pacing.admit(4.into(), after(90_000).wall, 1, after(50_031).steady));
    }
}
