//! Detects within seconds that a link has fallen silent. The link's regular pings take minutes to
//! do so.
//!
//! After sending output, the watchdog sends a PING as a probe. The link becomes suspect if neither
//! the PONG nor any other byte arrives. A slow link is not mistaken for a silent link, because the
//! wait grows with the output that is ahead of the probe, and because the receiving side keeps
//! sending PINGs. The Go server sends no such PINGs, so the watchdog never assumes that output to a
//! Go server keeps its earlier rate.
//!
//! A suspect link stays open, because a stall looks the same as a vanished peer, and closing would
//! lose the queued messages. Only the [heartbeat](super::heartbeat) declares a link stale.
//!
//! Time is measured in checks, so a server that was itself suspended does not consider its peer
//! silent.

use std::time::Duration;

/// The time between two calls of [`Watchdog::check`].
pub const INTERVAL: Duration = Duration::from_secs(1);
/// The number of checks without any input after which a probe has failed, if no output is ahead of
/// the probe.
const PATIENCE: u64 = 6;
/// The minimum bytes that a link is expected to carry in an interval: 32 kbit/s.
const MIN_RATE: u64 = 4_000;
/// A peer that sends PINGs in this many consecutive intervals has a watchdog too.
const STEADY_PINGS: u8 = 3;
/// The maximum number of checks that output adds to the wait of a route whose peer has a watchdog.
/// Such a peer sends PINGs while any of the output is arriving.
const MAX_ROUTE_ALLOWANCE: u64 = 2;
/// The size of a PING and a PONG. These bytes do not count as traffic, or probes would trigger each
/// other.
const IDLE_BYTES: u64 = 12;

/// The traffic of a link, as the driver reports it at each check.
#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    /// All output so far.
    pub sent_bytes: u64,
    /// All input that was parsed so far.
    pub parsed_bytes: u64,
    /// The socket has had bytes since the last check, parsed or not.
    pub has_input: bool,
    /// The number of PINGs without a PONG.
    pub unanswered: u32,
}

/// The watchdog's assessment of a link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Health {
    /// Neither steady nor suspect: for example new, idle, or silent for a short time.
    #[default]
    Unproven,
    /// Input has arrived in every interval, for at least as long as a probe may take.
    Steady,
    /// A probe has failed, and no input has arrived since.
    Suspect,
}

/// A PING whose PONG shows that the peer has read all earlier output.
#[derive(Clone, Copy, Debug)]
struct Probe {
    sent_bytes: u64,
    /// The number of PONGs that precede the probe's own PONG.
    pongs_ahead: u32,
    /// The number of checks since the probe was sent, and since the last input.
    age: u64,
    silence: u64,
}

/// Watches one link; see the module documentation.
#[derive(Clone, Debug, Default)]
pub struct Watchdog {
    is_route: bool,
    last: Traffic,
    /// Output has been sent since the last probe.
    has_output: bool,
    probe: Option<Probe>,
    /// The output that the peer is known to have read.
    confirmed_bytes: u64,
    /// The bytes per interval that the last probe has confirmed.
    rate: u64,
    /// A PING has come since the last check.
    was_pinged: bool,
    /// The number of consecutive intervals with a PING. The count is kept once it has reached
    /// [`STEADY_PINGS`].
    ping_run: u8,
    /// The intervals in a row with input.
    input_run: u64,
    health: Health,
}

impl Watchdog {
    /// Creates a watchdog. Only a route is probed while it is idle.
    #[must_use]
    pub fn new(is_route: bool) -> Watchdog {
        Watchdog { is_route, ..Watchdog::default() }
    }

    /// The result of the latest check.
    #[must_use]
    pub fn health(&self) -> Health {
        self.health
    }

    /// Updates the link's health after another [`INTERVAL`]. Returns whether to send a PING.
    pub fn check(&mut self, traffic: Traffic) -> bool {
        self.input_run = if traffic.has_input { self.input_run + 1 } else { 0 };
        self.health = if self.input_run >= PATIENCE { Health::Steady } else { Health::Unproven };

        let last = std::mem::replace(&mut self.last, traffic);
        self.has_output |= traffic.sent_bytes.saturating_sub(last.sent_bytes) > IDLE_BYTES;
        let was_pinged = std::mem::take(&mut self.was_pinged);
        if self.ping_run < STEADY_PINGS {
            self.ping_run = if was_pinged { self.ping_run + 1 } else { 0 };
        }
        let peer_has_watchdog = self.ping_run == STEADY_PINGS;
        let expected_rate = if peer_has_watchdog { self.rate / 2 } else { 0 };

        if let Some(probe) = &mut self.probe {
            probe.age += 1;
            probe.silence = if traffic.has_input { 0 } else { probe.silence + 1 };
            let ahead = probe.sent_bytes.saturating_sub(self.confirmed_bytes);
            let mut allowance = ahead / expected_rate.max(MIN_RATE);
            if peer_has_watchdog && self.is_route {
                allowance = allowance.min(MAX_ROUTE_ALLOWANCE);
            }
            if probe.silence >= PATIENCE + allowance {
                self.health = Health::Suspect;
            }
        } else if std::mem::take(&mut self.has_output) || self.is_route {
            let Traffic { sent_bytes, unanswered: pongs_ahead, .. } = traffic;
            self.probe = Some(Probe { sent_bytes, pongs_ahead, age: 0, silence: 0 });
            return true;
        }

        // While data is arriving, send a PING to show the peer that the link is alive. The peer's
        // own probe may be queued far behind that data, so its PONG could come too late.
        let parsed = traffic.parsed_bytes.saturating_sub(last.parsed_bytes);
        traffic.has_input && !(1..=IDLE_BYTES).contains(&parsed)
    }

    /// Records a PING of the peer.
    pub fn ping(&mut self) {
        self.was_pinged = true;
    }

    /// Records a PONG.
    pub fn pong(&mut self) {
        if let Some(probe) = self.probe.take_if(|probe| probe.pongs_ahead == 0) {
            self.rate = probe.sent_bytes.saturating_sub(self.confirmed_bytes) / (probe.age + 1);
            self.confirmed_bytes = probe.sent_bytes;
        } else if let Some(probe) = &mut self.probe {
            probe.pongs_ahead -= 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sent(sent_bytes: u64) -> Traffic {
        Traffic { sent_bytes, ..Traffic::default() }
    }

    fn checks_until_suspect(mut watchdog: Watchdog, traffic: Traffic) -> Option<u64> {
        (1..1_000).find(|_| {
            watchdog.check(traffic);
            watchdog.health() == Health::Suspect
        })
    }

    #[test]
    fn time_until_a_silent_link_is_suspect_grows_with_the_bytes_sent() {
        assert_eq!(checks_until_suspect(Watchdog::new(true), sent(0)), Some(7));
        assert_eq!(checks_until_suspect(Watchdog::new(false), sent(0)), None);
        assert_eq!(checks_until_suspect(Watchdog::new(false), sent(100)), Some(7));
        assert_eq!(checks_until_suspect(Watchdog::new(false), sent(900_000)), Some(232));

        let mut busy = Watchdog::new(false);
        assert!(busy.check(sent(900_000)));
        busy.pong();
        assert_eq!(checks_until_suspect(busy.clone(), sent(1_800_000)), Some(232), "a Go server");
        for _ in 0..STEADY_PINGS {
            busy.ping();
            busy.check(sent(900_000));
        }
        assert_eq!(checks_until_suspect(busy, sent(1_800_000)), Some(9));
    }

    /// Regression test: a burst kept one connection of a dead route open for 26 s, which also
    /// delayed the watchers that used that connection.
    #[test]
    fn a_large_burst_barely_delays_detecting_a_dead_link_if_the_peer_pings_regularly() {
        let mut route = Watchdog::new(true);
        assert_eq!(checks_until_suspect(route.clone(), sent(900_000)), Some(232), "a Go server");
        for _ in 0..STEADY_PINGS {
            route.ping();
            route.check(sent(0));
            route.pong();
        }
        assert_eq!(checks_until_suspect(route, sent(900_000)), Some(9));
    }

    #[test]
    fn a_pong_for_an_earlier_ping_does_not_prove_that_later_output_arrived() {
        let mut watchdog = Watchdog::new(false);
        watchdog.check(Traffic { unanswered: 1, ..sent(100) });
        watchdog.pong();
        assert_eq!(checks_until_suspect(watchdog, sent(100)), Some(6));
    }

    #[test]
    fn watchdog_keeps_sending_pings_while_input_arrives() {
        let mut watchdog = Watchdog::new(true);
        for _ in 0..100 {
            assert!(watchdog.check(Traffic { has_input: true, ..sent(0) }));
        }
    }

    #[test]
    fn a_suspect_link_becomes_unproven_on_any_input_and_steady_on_continuous_input() {
        let mut watchdog = Watchdog::new(true);
        let mut health_after = |checks: u64, has_input| {
            for _ in 0..checks {
                watchdog.check(Traffic { has_input, ..sent(0) });
            }
            watchdog.health()
        };
        assert_eq!(health_after(100, false), Health::Suspect);
        assert_eq!(health_after(1, true), Health::Unproven);
        assert_eq!(health_after(PATIENCE, true), Health::Steady);
        assert_eq!(health_after(1, false), Health::Unproven);
    }

    #[test]
    fn pings_and_pongs_trigger_no_further_probes() {
        let traffic = Traffic { parsed_bytes: 12, has_input: true, ..sent(12) };
        assert!(!Watchdog::new(false).check(traffic));
    }
}
