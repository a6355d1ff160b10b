//! Telling a steady flow of writes from occasional ones.
//!
//! Work that no client waits for can share the next log entry or sync. That pays only if one
//! follows soon, so such work is deferred only during a steady flow.

use super::clock::ClockStep;
use super::time::Timestamp;
use std::time::Duration;

/// The pause that ends a flow, and so the longest wait for its next write.
const MAX_PAUSE: Duration = Duration::from_millis(250);
/// How long a flow must have lasted to be steady.
const STEADY_AFTER: Duration = Duration::from_secs(1);

/// The times of the first and the last write of the current run of writes, if there is one.
#[derive(Clone, Copy, Debug, Default)]
pub struct Flow(Option<(Timestamp, Timestamp)>);

impl Flow {
    /// Records a write. After a pause, it begins a new flow.
    pub fn record(&mut self, now: Timestamp) {
        let first = match self.0 {
            Some((first, last)) if now.saturating_since(last) < MAX_PAUSE => first.min(now),
            _ => now,
        };
        self.0 = Some((first, now));
    }

    /// Whether the flow was steady at its last write.
    pub fn is_steady(&self) -> bool {
        self.0.is_some_and(|(first, last)| last.saturating_since(first) >= STEADY_AFTER)
    }

    /// When a steady flow ends unless another write comes. Deferred work is due then.
    pub(crate) fn deadline(&self) -> Option<Timestamp> {
        let (_, last) = self.0?;
        self.is_steady().then(|| last.saturating_add(MAX_PAUSE))
    }

    /// Shifts the times after a step of the wall clock.
    pub(crate) fn clock_stepped(&mut self, step: ClockStep) {
        if let Some((first, last)) = &mut self.0 {
            step.shift([first, last]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flow_is_steady_after_a_second_without_a_pause() {
        let at = |millis: i64| Timestamp::from_nanos(millis * 1_000_000);
        let mut flow = Flow::default();
        for millis in [100, 300, 500, 700, 900, 1_099] {
            flow.record(at(millis));
            assert_eq!(flow.deadline(), None);
        }

        flow.record(at(1_100));
        assert_eq!(flow.deadline(), Some(at(1_350)));
        flow.record(at(1_350));
        assert_eq!(flow.deadline(), None);
    }
}
