//! How much this server's clients and push consumers may send to a stream ahead of its leader
//! (docs/cluster-reference.md).

use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// Enough for a full pipe, while several servers together stay below what a stream queues.
const WINDOW_BYTES: u64 = 16 << 20;
/// Without a grant for this long the window limits nobody: the leader is gone, or a Go server.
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
        // What was sent to a former leader is never granted.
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
    fn a_full_window_opens_by_a_grant_or_by_its_expiry() {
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
