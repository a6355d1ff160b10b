//! Steps of the wall clock.
//!
//! Messages carry wall-clock timestamps, so the engine uses the wall clock. An operator or NTP may
//! step that clock, but timers must keep their duration. So the driver compares it with a monotonic
//! clock ([`WallClock`]) and shifts all running timers after a step ([`ClockStep`]).

use crate::time::Timestamp;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

/// Smaller differences are drift between the two clocks, too small to affect deadlines.
const SMALLEST_STEP: Duration = Duration::from_millis(250);

/// The difference up to which two clocks of a cluster count as agreeing. A server's clock can seem
/// to be behind by half of this, because its reports take time to arrive.
pub const TOLERANCE: Duration = Duration::from_secs(60);

/// Returns how far two times are apart.
pub fn distance(one: Timestamp, other: Timestamp) -> Duration {
    one.max(other).saturating_since(one.min(other))
}

/// Replaces a server's wall clock with the time that most servers of its cluster show, while the two
/// differ by more than [`TOLERANCE`]. All shards of the server share one value.
///
/// The correction is a fixed offset, so the corrected clock runs as evenly as the wall clock. The
/// shards notice a change of the offset as a [`ClockStep`].
#[derive(Debug)]
pub struct ClockCorrection {
    /// The agreed time at the zero of the monotonic clock, in nanoseconds, or [`Self::UNKNOWN`].
    agreed_origin: AtomicI64,
    /// The nanoseconds that are added to the wall clock.
    offset: AtomicI64,
}

impl Default for ClockCorrection {
    fn default() -> ClockCorrection {
        ClockCorrection { agreed_origin: AtomicI64::new(Self::UNKNOWN), offset: AtomicI64::new(0) }
    }
}

impl ClockCorrection {
    const UNKNOWN: i64 = i64::MIN;

    /// Records the time on which most servers agree, if any, at the monotonic time `steady`.
    pub fn set_agreed(&self, agreed: Option<Timestamp>, steady: Duration) {
        let origin = agreed.map_or(Self::UNKNOWN, |time| time.saturating_sub(steady).nanos());
        self.agreed_origin.store(origin, Ordering::Relaxed);
    }

    /// Returns the time to use while the wall clock shows `wall`, at the monotonic time `steady`.
    pub fn apply(&self, wall: Timestamp, steady: Duration) -> Timestamp {
        let moved = |offset: i64| Timestamp::from_nanos(wall.nanos().saturating_add(offset));
        let origin = self.agreed_origin.load(Ordering::Relaxed);
        let before = self.offset.load(Ordering::Relaxed);
        let agreed = Timestamp::from_nanos(origin).saturating_add(steady);

        // A correction ends at a smaller difference than it begins, so that a clock near the limit
        // does not step back and forth.
        let tolerance = if before == 0 { TOLERANCE } else { TOLERANCE / 2 };
        let offset = if origin == Self::UNKNOWN || distance(wall, agreed) <= tolerance {
            0
        } else if distance(moved(before), agreed) <= TOLERANCE / 2 {
            before
        } else {
            agreed.nanos().saturating_sub(wall.nanos())
        };
        if offset != before {
            self.offset.store(offset, Ordering::Relaxed);
        }
        moved(offset)
    }
}

/// Returns the offset in nanoseconds that converts the times of another clock to the times of the
/// local clock. `shown` is a time that the other clock has already reached, and `now` is the local
/// time. The offset is never positive: a clock that is ahead can be detected, but a clock that is
/// behind cannot be distinguished from elapsed time.
pub fn offset_from(shown: Timestamp, now: Timestamp) -> i64 {
    now.nanos().saturating_sub(shown.nanos()).min(0)
}

/// A step of the wall clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClockStep {
    /// How far the clock was set forward, or back if negative.
    nanos: i64,
    /// The clock's time after the step.
    now: Timestamp,
}

impl ClockStep {
    /// Shifts times by the size of the clock step. Use this for times that matter only relative to
    /// the current time, such as the start or the end of a timeout.
    pub fn shift<'a>(self, times: impl IntoIterator<Item = &'a mut Timestamp>) {
        for time in times {
            *time = Timestamp::from_nanos(time.nanos().saturating_add(self.nanos));
        }
    }

    /// Like [`ClockStep::shift`], for the timestamps of stored messages, but never advances a
    /// timestamp beyond the current time. The server may have started with a clock that was behind,
    /// and the messages stored before that start already have correct timestamps.
    pub fn shift_stored<'a>(self, times: impl IntoIterator<Item = &'a mut Timestamp>) {
        for time in times {
            let shifted = Timestamp::from_nanos(time.nanos().saturating_add(self.nanos));
            *time = shifted.min(self.now.max(*time));
        }
    }

    /// Like [`ClockStep::shift`], for times in nanoseconds.
    pub fn shift_nanos<'a>(self, times: impl IntoIterator<Item = &'a mut i64>) {
        for time in times {
            *time = time.saturating_add(self.nanos);
        }
    }

    /// Shifts deadlines if the clock was set back, and leaves them unchanged if it was set forward.
    /// Use this for deadlines that may depend on absolute time, such as message expiry. Firing
    /// early is harmless, because the handler checks again.
    pub fn hasten<'a>(self, deadlines: impl IntoIterator<Item = &'a mut Timestamp>) {
        if self.nanos < 0 {
            self.shift(deadlines);
        }
    }
}

/// Detects steps of the wall clock.
#[derive(Clone, Copy, Debug)]
pub struct WallClock {
    wall: Timestamp,
    steady: Duration,
}

impl WallClock {
    /// Starts from the current wall and monotonic times.
    pub fn new(wall: Timestamp, steady: Duration) -> WallClock {
        WallClock { wall, steady }
    }

    /// Takes the current wall and monotonic times. Returns the step since the last call, if any.
    pub fn look(&mut self, wall: Timestamp, steady: Duration) -> Option<ClockStep> {
        let expected = self.wall.saturating_add(steady.saturating_sub(self.steady));
        *self = WallClock { wall, steady };
        let step = wall.nanos().saturating_sub(expected.nanos());
        let is_step = u128::from(step.unsigned_abs()) >= SMALLEST_STEP.as_nanos();
        is_step.then_some(ClockStep { nanos: step, now: wall })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_is_corrected_only_while_it_is_far_from_the_agreed_time() {
        let correction = ClockCorrection::default();
        for (agreed, wall, used) in [
            (None, 8_200, 8_200),
            (Some(1_000), 1_060, 1_060),
            (Some(1_000), 8_200, 1_000),
            // Late reports do not move the corrected clock.
            (Some(980), 8_200, 1_000),
            (Some(1_000), 1_045, 1_000),
            (Some(1_000), 1_030, 1_030),
            (Some(1_000), 100, 1_000),
            (None, 100, 100),
        ] {
            let steady = Duration::from_secs(7);
            correction.set_agreed(agreed.map(Timestamp::from_seconds), steady);
            let time = correction.apply(Timestamp::from_seconds(wall), steady);
            assert_eq!(time, Timestamp::from_seconds(used), "{agreed:?}, {wall}");
        }
    }

    fn step(seconds: i64, to: i64) -> ClockStep {
        ClockStep { nanos: seconds * 1_000_000_000, now: Timestamp::from_seconds(to) }
    }

    #[test]
    fn a_clock_step_is_distinguished_from_elapsed_time() {
        let (wall, ms) = (Timestamp::from_seconds, Duration::from_millis);
        let mut clock = WallClock::new(wall(1000), ms(5_000));
        assert_eq!(clock.look(wall(1002), ms(7_100)), None, "it runs a little slower");
        assert_eq!(clock.look(wall(-2598), ms(7_100)), Some(step(-3_600, -2598)));
        assert_eq!(clock.look(wall(-2597), ms(8_100)), None);
        assert_eq!(clock.look(wall(-2000), ms(8_100)), Some(step(597, -2000)));
    }

    #[test]
    fn shift_moves_a_deadline_with_any_clock_step_but_hasten_only_moves_it_earlier() {
        let mut time = Some(Timestamp::from_seconds(100));
        step(-60, 0).shift(&mut time);
        assert_eq!(time, Some(Timestamp::from_seconds(40)));
        step(20, 20).hasten(&mut time);
        assert_eq!(time, Some(Timestamp::from_seconds(40)));
        step(-20, 0).hasten(&mut time);
        assert_eq!(time, Some(Timestamp::from_seconds(20)));
    }
}
