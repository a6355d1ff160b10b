//! The pings of one connection between servers.
//!
//! The driver calls [`Heartbeat::due`] at each deadline and reports pongs and all other input. Any
//! byte proves that the peer is alive: on a slow link a pong can be stuck behind megabytes.

use jetstream_util::time::Time;
use std::time::Duration;

/// The delay before the first ping.
const FIRST: Duration = Duration::from_secs(1);

/// The action to take when a ping is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Beat {
    /// No ping is due yet.
    Wait,
    /// Send a PING.
    Ping,
    /// The other side does not answer: close the connection.
    Stale,
}

/// Schedules the pings of one connection, detects staleness and measures the round-trip time.
#[derive(Clone, Debug)]
pub struct Heartbeat {
    interval: Duration,
    max_outstanding: u32,
    outstanding: u32,
    next: Time,
    /// The number of pings without a pong. Unlike `outstanding`, this count is not reset by other
    /// input.
    unanswered: u32,
    /// The ping that is being timed: when it was sent, and how many pongs precede its own pong.
    timed: Option<(Time, u32)>,
    round_trip: Option<Duration>,
}

impl Heartbeat {
    /// Starts the heartbeat at `now`. `share` is a random number from 0 to 1, which spreads the
    /// first pings of different connections.
    #[must_use]
    pub fn new(interval: Duration, max_outstanding: u32, share: f64, now: Time) -> Heartbeat {
        let first = interval.min(FIRST);
        Heartbeat {
            interval,
            max_outstanding,
            outstanding: 0,
            next: now + first + first.mul_f64(share.clamp(0.0, 1.0) / 5.0),
            unanswered: 0,
            timed: None,
            round_trip: None,
        }
    }

    /// Returns when [`Heartbeat::due`] must be called next.
    #[must_use]
    pub fn next(&self) -> Time {
        self.next
    }

    /// Checks whether a ping is due, and returns the action to take.
    pub fn due(&mut self, now: Time) -> Beat {
        if now < self.next {
            return Beat::Wait;
        }
        self.next = now + self.interval;
        if self.outstanding >= self.max_outstanding {
            return Beat::Stale;
        }
        self.pinged(now);
        Beat::Ping
    }

    /// Records that a PING was sent, for whatever reason.
    pub fn pinged(&mut self, now: Time) {
        self.outstanding += 1;
        self.timed.get_or_insert((now, self.unanswered));
        self.unanswered = self.unanswered.saturating_add(1);
    }

    /// Records a PING that the [watchdog](super::watchdog) has sent. Such a PING is not used to
    /// measure the round-trip time, and does not count towards the limit of outstanding pings.
    pub fn probed(&mut self) {
        self.unanswered = self.unanswered.saturating_add(1);
    }

    /// Returns the number of PINGs without a PONG.
    #[must_use]
    pub fn unanswered(&self) -> u32 {
        self.unanswered
    }

    /// Records that input has arrived, which shows that the peer is alive.
    pub fn on_message(&mut self) {
        self.outstanding = 0;
    }

    /// Records a PONG. Returns the round-trip time, if its PING was timed.
    pub fn pong(&mut self, now: Time) -> Option<Duration> {
        self.outstanding = 0;
        self.unanswered = self.unanswered.saturating_sub(1);
        match self.timed.take() {
            Some((sent, 0)) => {
                self.round_trip = Some(now.saturating_sub(sent).max(Duration::from_nanos(1)));
                return self.round_trip;
            }
            Some((sent, before)) => self.timed = Some((sent, before - 1)),
            None => {}
        }
        None
    }

    /// The last round-trip time.
    #[must_use]
    pub fn round_trip(&self) -> Option<Duration> {
        self.round_trip
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_silent_peer_is_stale_after_the_allowed_pings() {
        let mut heart = Heartbeat::new(30 * SECOND, 2, 0.5, SECOND);
        assert_eq!(heart.next(), Duration::from_millis(2_100));
        assert_eq!(heart.due(2 * SECOND), Beat::Wait);
        for beat in [Beat::Ping, Beat::Ping, Beat::Stale] {
            assert_eq!(heart.due(heart.next()), beat);
        }
    }

    #[test]
    fn any_input_proves_that_the_peer_is_alive() {
        let mut heart = Heartbeat::new(SECOND, 1, 0.0, Time::ZERO);
        for _ in 0..5 {
            assert_eq!(heart.due(heart.next()), Beat::Ping);
            heart.on_message();
        }
    }

    /// Regression test: each pong was treated as the reply to the latest ping, so a slow link
    /// looked fast.
    #[test]
    fn rtt_is_measured_from_the_matching_ping_when_pings_overlap() {
        let mut heart = Heartbeat::new(SECOND, 9, 0.0, Time::ZERO);
        let (round_trip, at) = (Duration::from_millis(1_010), |n: u32| n * SECOND);
        heart.pinged(at(0));
        for n in 1..6 {
            heart.pinged(at(n));
            heart.pong(at(n - 1) + round_trip);
            assert_eq!(heart.round_trip(), Some(round_trip));
        }
    }
}
