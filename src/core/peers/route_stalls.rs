//! Finds the servers to which one connection keeps going stale while others stay up, as when a path
//! drops large packets. The system account may then be sound while another account is cut off.
//!
//! Invariant: a server is known here only while it has a route, so neither its death nor a
//! partition counts.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long a stale connection counts. Pings that an operator has configured take minutes to find
/// the next one.
const REMEMBERED_FOR: Duration = Duration::from_secs(180);

/// The last stale connection of each server, by its id.
#[derive(Default)]
pub(super) struct RouteStalls(BTreeMap<String, Stall>);

struct Stall {
    at: Instant,
    is_repeated: bool,
}

impl RouteStalls {
    /// Records that a connection which was `opened` then has gone stale. Returns whether the route
    /// has only now turned out to keep stalling.
    pub(super) fn record(&mut self, server_id: &str, opened: Instant, now: Instant) -> bool {
        let was_stalling = self.keeps_stalling(server_id, now);
        let last = self.last(server_id, now);
        // The connections that one outage closes count once.
        if last.is_some_and(|it| opened <= it.at) {
            return false;
        }

        let is_repeated = last.is_some();
        self.0.insert(server_id.to_owned(), Stall { at: now, is_repeated });
        is_repeated && !was_stalling
    }

    /// Forgets a server whose last connection has closed.
    pub(super) fn forget(&mut self, server_id: &str) {
        self.0.remove(server_id);
    }

    pub(super) fn keeps_stalling(&self, server_id: &str, now: Instant) -> bool {
        self.last(server_id, now).is_some_and(|it| it.is_repeated)
    }

    fn last(&self, server_id: &str, now: Instant) -> Option<&Stall> {
        self.0.get(server_id).filter(|it| now < it.at + REMEMBERED_FOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_connection_that_was_opened_after_a_stall_repeats_it() {
        let start = Instant::now();
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        let mut stalls = RouteStalls::default();
        assert!(!stalls.record("A", at(0), at(10)));
        assert!(!stalls.record("A", at(0), at(13)), "the same outage");
        assert!(stalls.record("A", at(11), at(20)));
        assert!(!stalls.record("A", at(21), at(30)), "known already");
        assert!(stalls.keeps_stalling("A", at(209)) && !stalls.keeps_stalling("B", at(30)));
        assert!(!stalls.keeps_stalling("A", at(210)));

        assert!(!stalls.record("A", at(31), at(300)), "long after");
        stalls.forget("A");
        assert!(!stalls.record("A", at(301), at(310)), "after a partition");
    }
}
