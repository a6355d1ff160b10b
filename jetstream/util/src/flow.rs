//! Distinguishing a steady flow of writes from occasional writes.
//!
//! Work that no client waits for can share the next log entry or sync. Sharing helps only if a
//! write follows soon, so such work is deferred only during a steady flow. Writes arrive at random
//! intervals. A pause that exceeds the waiting time of deferred work therefore does not end the
//! flow.

use super::time::Instant;
use std::time::Duration;

/// How long deferred work waits for the next write, counted from the previous write.
const MAX_WAIT: Duration = Duration::from_millis(250);
/// A flow of writes counts as steady once it has lasted this long. A pause of the same length ends
/// the flow.
const STEADY_AFTER: Duration = Duration::from_secs(1);

/// The current run of writes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Flow {
    first: Instant,
    last: Instant,
    is_steady: bool,
}

impl Flow {
    /// Records a write. After a pause of a second, the write begins a new flow.
    pub fn record(&mut self, now: Instant) {
        let continues = now.saturating_since(self.last) < STEADY_AFTER;
        self.first = if continues { self.first.min(now) } else { now };
        self.last = now;
        self.is_steady = now.saturating_since(self.first) >= STEADY_AFTER;
    }

    /// Returns whether work may wait for the next write.
    pub fn is_steady(&self) -> bool {
        self.is_steady
    }

    /// Returns when deferred work is due unless another write comes; `None` if no work may wait.
    pub fn deadline(&self) -> Option<Instant> {
        self.is_steady.then(|| self.last.saturating_add(MAX_WAIT))
    }

    /// Stops deferring work until the next write is recorded. Call this at the [`Flow::deadline`].
    pub fn pause(&mut self) {
        self.is_steady = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traffic_counts_as_steady_after_one_second_and_stays_steady_across_a_short_pause() {
        let at = |millis: i64| Instant::from_nanos((60_000 + millis) * 1_000_000);
        let mut flow = Flow::default();
        for millis in [100, 300, 900, 1_099] {
            flow.record(at(millis));
            assert_eq!(flow.deadline(), None);
        }
        flow.record(at(1_100));
        assert_eq!(flow.deadline(), Some(at(1_350)));

        flow.pause();
        assert_eq!(flow.deadline(), None);
        flow.record(at(2_000));
        assert_eq!(flow.deadline(), Some(at(2_250)));
        flow.record(at(3_000));
        assert_eq!(flow.deadline(), None);
    }
}
