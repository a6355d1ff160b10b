//! Limits how much this server's clients and push consumers may send to a stream before the
//! stream's leader grants more credit (docs/cluster-reference.md).

use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// Large enough for full throughput, and small enough that several servers together do not overflow
/// a stream's queue.
const WINDOW_BYTES: u64 = 16 << 20;
/// The window stops limiting publishers after this long without a grant, because the leader is then
/// either gone or a Go server.
const EXPIRY: Duration = Duration::from_secs(3);

/// The large payloads that were sent to a stream, and for which its leader has not granted credit.
pub struct PublishWindow(Mutex<WindowState>);

struct WindowState {
    in_flight: u64,
    granted_at: Instant,
}

impl WindowState {
    fn has_expired(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.granted_at) >= EXPIRY
    }
}

impl PublishWindow {
    pub(super) fn new(now: Instant) -> PublishWindow {
        PublishWindow(Mutex::new(WindowState { in_flight: 0, granted_at: now }))
    }

    pub(super) fn grant(&self, bytes: u64, now: Instant) {
        let mut state = self.0.lock();
        // Credit for bytes that were sent to a former leader will never be granted.
        let in_flight = if state.has_expired(now) { 0 } else { state.in_flight };
        *state = WindowState { in_flight: in_flight.saturating_sub(bytes), granted_at: now };
    }

    /// Records a payload that was sent.
    pub fn record(&self, bytes: usize) {
        let mut state = self.0.lock();
        state.in_flight = state.in_flight.saturating_add(bytes as u64);
    }

    /// Whether publishers must wait for credit.
    pub fn is_full(&self, now: Instant) -> bool {
        let state = self.0.lock();
        state.in_flight >= WINDOW_BYTES && !state.has_expired(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_window_opens_when_credit_is_granted_or_the_window_expires() {
        let now = Instant::now();
        let window = PublishWindow::new(now);
        window.grant(u64::MAX, now);
        window.record(WINDOW_BYTES as usize);
        assert!(window.is_full(now), "credit is not saved up");
        window.grant(1, now);
        assert!(!window.is_full(now));
        window.record(1 << 30);
        assert!(window.is_full(now) && !window.is_full(now + EXPIRY));
        window.grant(1, now + EXPIRY);
        assert!(!window.is_full(now + EXPIRY));
    }
}
