//! The time on which the servers of a cluster agree.
//!
//! A clock is described by its *origin*: the time that it showed when this server started. The
//! origins come from the servers' statistics, including this server's own.
//!
//! Invariants:
//! * One clock cannot outvote the others. Without a majority, messages expire by the earliest clock.
//! * Statistics that have waited in a queue, as after a pause of this process, move no clock back.

use super::nodes::{MAX_STATSZ_DELAY, Nodes};
use cluster_raft::types::PeerId;
use jetstream_util::clock::{TOLERANCE, distance};
use jetstream_util::time::{Time, Timestamp};
use std::collections::BTreeMap;

/// The least time between two reports that together prove that a clock was set back. Reports from a
/// queue arrive in quick succession.
const CONFIRM_AFTER: Time = Time::from_secs(5);

/// The clocks of the JetStream servers. The clock of an offline server still counts.
#[derive(Debug, Default)]
pub struct Clocks {
    known: BTreeMap<PeerId, Clock>,
}

#[derive(Debug)]
struct Clock {
    server_id: String,
    origin: Timestamp,
    /// An earlier origin that no second report has confirmed, and when it was reported.
    doubted: Option<(Timestamp, Time)>,
}

/// What the known clocks say.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Agreement {
    /// Too few clocks are known yet.
    #[default]
    Awaited,
    /// Most servers agree on this origin.
    Majority(Timestamp),
    /// No majority agrees. This is the earliest origin.
    Earliest(Timestamp),
}

impl Agreement {
    /// Returns the latest time by which messages may expire, if any may. `now` is this server's time
    /// after `uptime`.
    pub fn expiry_limit(self, now: Timestamp, uptime: Time) -> Option<Timestamp> {
        let (Agreement::Majority(origin) | Agreement::Earliest(origin)) = self else { return None };
        let safe = origin.saturating_add(uptime);
        let tolerated = safe.saturating_add(TOLERANCE);
        Some(if now <= tolerated { tolerated } else { safe })
    }
}

impl Clock {
    fn report(&mut self, origin: Timestamp, at: Time) {
        let doubted = self.doubted.filter(|(it, _)| distance(*it, origin) <= MAX_STATSZ_DELAY);
        let is_confirmed = doubted.is_some_and(|(_, since)| since + CONFIRM_AFTER <= at);
        if is_confirmed || self.origin.saturating_since(origin) <= MAX_STATSZ_DELAY {
            self.origin = origin;
            self.doubted = None;
        } else {
            self.doubted = doubted.or(Some((origin, at)));
        }
    }
}

impl Clocks {
    /// Takes the latest reports from `nodes`.
    pub fn follow(&mut self, nodes: &Nodes) {
        self.known.retain(|peer, _| nodes.get(*peer).is_some_and(|node| node.jetstream));
        for (peer, node) in nodes.iter().filter(|(_, node)| node.jetstream) {
            let Some(origin) = node.clock_origin else { continue };
            match self.known.get_mut(&peer) {
                Some(clock) if clock.server_id == node.server_id => clock.report(origin, node.seen),
                _ => {
                    let server_id = node.server_id.clone();
                    self.known.insert(peer, Clock { server_id, origin, doubted: None });
                }
            }
        }
    }

    /// Returns the origin of a server's clock, if the server has reported it.
    pub fn origin(&self, peer: PeerId) -> Option<Timestamp> {
        self.known.get(&peer).map(|clock| clock.origin)
    }
}

/// Compares the `origins` that are known of the clocks of `voters` servers.
pub fn compare(mut origins: Vec<Timestamp>, voters: usize) -> Agreement {
    origins.sort_unstable();
    let (Some(earliest), Some(median)) = (origins.first(), origins.get(origins.len() / 2)) else {
        return Agreement::Awaited;
    };
    let agreeing = origins.iter().filter(|origin| distance(**origin, *median) <= TOLERANCE).count();
    if agreeing > voters / 2 {
        Agreement::Majority(*median)
    } else if origins.len() > voters / 2 {
        Agreement::Earliest(*earliest)
    } else {
        Agreement::Awaited
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_seconds(seconds)
    }

    #[test]
    fn a_majority_decides_the_time_and_otherwise_the_earliest_clock() {
        let cases: [(&[i64], usize, Agreement); 8] = [
            (&[100], 1, Agreement::Majority(at(100))),
            (&[100, 101, 7_300], 3, Agreement::Majority(at(101))),
            (&[100, 7_300, 7_301], 3, Agreement::Majority(at(7_300))),
            (&[100, 130], 3, Agreement::Majority(at(130))),
            (&[7_300, 100], 3, Agreement::Earliest(at(100))),
            (&[7_300, 100], 2, Agreement::Earliest(at(100))),
            (&[100, 7_300, 7_301], 5, Agreement::Earliest(at(100))),
            (&[7_300], 3, Agreement::Awaited),
        ];
        for (origins, voters, expected) in cases {
            let known = origins.iter().copied().map(at).collect();
            assert_eq!(compare(known, voters), expected, "{origins:?}");
        }
    }

    #[test]
    fn reports_from_a_queue_do_not_move_a_clock_back() {
        let mut clock = Clock { server_id: String::new(), origin: at(1_000), doubted: None };
        // After a pause of five minutes, the reports of the first two minutes arrive at once.
        for origin in (700..820).step_by(10) {
            clock.report(at(origin), Time::from_secs(300));
        }
        assert_eq!(clock.origin, at(1_000));

        for (arrival, origin) in [(310, 1_000), (320, 100)] {
            clock.report(at(100), Time::from_secs(arrival));
            assert_eq!(clock.origin, at(origin));
        }
    }
}
