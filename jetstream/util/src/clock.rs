//! Steps of the wall clock.
//!
//! An operator or NTP may step the wall clock. Timers are [`Instant`]s and do not notice that. But
//! an engine also keeps some [`Timestamp`]s that it compares with the current time, because they are
//! stored, replicated or reported. So the driver compares the two clocks ([`WallClock`]), and tells
//! the engine of each step ([`ClockStep`]).

use crate::time::{Instant, Now, Timestamp};
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

/// Smaller differences are drift between the two clocks, which is reported once it adds up to this.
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
    const ORIGIN: Instant = Instant::from_nanos(0);

    /// Records the time on which most servers agree, if any, at the monotonic time `steady`.
    pub fn set_agreed(&self, agreed: Option<Timestamp>, steady: Instant) {
        let origin = agreed
            .map_or(Self::UNKNOWN, |wall| Now { wall, steady }.timestamp_of(Self::ORIGIN).nanos());
        self.agreed_origin.store(origin, Ordering::Relaxed);
    }

    /// Returns the time to use while the server's clocks show `now`.
    pub fn apply(&self, now: Now) -> Now {
        let Now { wall, steady } = now;
        let moved = |offset: i64| Timestamp::from_nanos(wall.nanos().saturating_add(offset));
        let origin = self.agreed_origin.load(Ordering::Relaxed);
        let before = self.offset.load(Ordering::Relaxed);
        let agreed =
            Now { wall: Timestamp::from_nanos(origin), steady: Self::ORIGIN }.timestamp_of(steady);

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
        Now { wall: moved(offset), steady }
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
    /// Shifts times by the size of the clock step. Use this for timestamps whose distance from the
    /// current time must not change, such as the time of a consumer's last delivery.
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

    /// Returns how far the clock was set forward, in nanoseconds, or back if negative.
    pub fn nanos(self) -> i64 {
        self.nanos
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

impl Now {
    /// Sets the wall clock of a simulation to `wall`, and returns the step for its engines.
    pub fn set_wall(&mut self, wall: Timestamp) -> ClockStep {
        let nanos = wall.nanos().saturating_sub(self.wall.nanos());
        self.wall = wall;
        ClockStep { nanos, now: wall }
    }
}

/// Detects steps of the wall clock.
#[derive(Clone, Copy, Debug)]
pub struct WallClock {
    last: Now,
    /// The sum of the differences that were too small to report, in nanoseconds.
    drift: i64,
}

impl WallClock {
    /// Starts from the current time.
    pub fn new(now: Now) -> WallClock {
        WallClock { last: now, drift: 0 }
    }

    /// Takes the current time. Returns the step since the last call, if any.
    ///
    /// Drift that has added up is also returned as a step. Otherwise, a timer for a distant
    /// timestamp, such as a message's expiry, would be late by all the drift until then.
    pub fn look(&mut self, now: Now) -> Option<ClockStep> {
        let is_step = |nanos: i64| u128::from(nanos.unsigned_abs()) >= SMALLEST_STEP.as_nanos();
        let expected = self.last.timestamp_of(now.steady);
        self.last = now;

        let mut nanos = now.wall.nanos().saturating_sub(expected.nanos());
        if !is_step(nanos) {
            self.drift += nanos;
            if !is_step(self.drift) {
                return None;
            }
            nanos = std::mem::take(&mut self.drift);
        }
        Some(ClockStep { nanos, now: now.wall })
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
            let steady = Instant::from_seconds(7);
            correction.set_agreed(agreed.map(Timestamp::from_seconds), steady);
            let time = correction.apply(Now { wall: Timestamp::from_seconds(wall), steady }).wall;
            assert_eq!(time, Timestamp::from_seconds(used), "{agreed:?}, {wall}");
        }
    }

    fn step(seconds: i64, to: i64) -> ClockStep {
        ClockStep { nanos: seconds * 1_000_000_000, now: Timestamp::from_seconds(to) }
    }

    fn at(wall_seconds: i64, steady_millis: i64) -> Now {
        let steady = Instant::from_nanos(steady_millis * 1_000_000);
        Now { wall: Timestamp::from_seconds(wall_seconds), steady }
    }

    #[test]
    fn drift_is_reported_once_it_adds_up_to_a_step() {
        let mut clock = WallClock::new(at(1000, 0));
        assert_eq!(clock.look(at(1001, 900)), None);
        assert_eq!(clock.look(at(1002, 1_800)), None);
        assert_eq!(clock.look(at(1003, 2_700)).map(ClockStep::nanos), Some(300_000_000));
        assert_eq!(clock.look(at(1004, 3_600)), None);
    }

    #[test]
    fn a_clock_step_is_distinguished_from_elapsed_time() {
        let mut clock = WallClock::new(at(1000, 5_000));
        assert_eq!(clock.look(at(1002, 7_100)), None, "it runs a little slower");
        assert_eq!(clock.look(at(-2598, 7_100)), Some(step(-3_600, -2598)));
        assert_eq!(clock.look(at(-2597, 8_100)), None);
        assert_eq!(clock.look(at(-2000, 8_100)), Some(step(597, -2000)));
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
