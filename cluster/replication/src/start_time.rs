//! Decides whether an asset was created before this server started.
//!
//! An asset's creation time comes from the meta leader's clock. If this server's clock is behind,
//! or if all clocks were set back, an old asset appears to be created in the future. The same
//! happens to a new asset if the leader's clock is ahead. The times in the servers' statistics
//! distinguish the two cases.
//!
//! Invariant: an asset whose creation time is in the future counts as old only if no known clock,
//! including the meta leader's clock, has reached that time since this server started.

use cluster_meta::nodes::MAX_STATSZ_DELAY;
use cluster_meta::nodes::Nodes;
use cluster_raft::types::PeerId;
use jetstream_util::time::{Time, Timestamp};

/// The time of this server's startup, on its own clock and on the clocks of the other servers.
pub struct StartTime<'a> {
    /// The time of startup on this server's clock.
    pub since: Timestamp,
    /// The time since startup.
    pub uptime: Time,
    /// The known servers, with their clocks.
    pub nodes: &'a Nodes,
    /// The meta leader, if another server leads.
    pub leader: Option<PeerId>,
}

impl StartTime<'_> {
    /// Returns whether this server started after `created`, the creation time of an asset.
    pub fn is_after(&self, created: Timestamp) -> bool {
        let mut origins = self.nodes.iter().filter_map(|(_, node)| node.clock_origin);
        created < self.since
            || (self.is_in_future(created)
                && self.knows_leader_clock()
                && !origins.any(|origin| (origin..=self.latest(origin)).contains(&created)))
    }

    /// Returns whether a time is well ahead of this server's clock.
    pub fn is_in_future(&self, time: Timestamp) -> bool {
        self.latest(self.since) < time
    }

    /// Returns `false` while another server leads the meta group and its statistics have not
    /// arrived.
    pub fn knows_leader_clock(&self) -> bool {
        let is_known =
            |peer: PeerId| self.nodes.get(peer).is_some_and(|it| it.clock_origin.is_some());
        self.leader.is_none_or(is_known)
    }

    /// Returns the latest time that a clock can show now, given that the clock showed `origin` at
    /// this server's startup.
    fn latest(&self, origin: Timestamp) -> Timestamp {
        origin.saturating_add(self.uptime + MAX_STATSZ_DELAY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_meta::nodes::Node;
    use cluster_meta::nodes::peer_id;

    #[test]
    fn creation_time_is_compared_with_the_server_start_allowing_for_leader_clock_skew() {
        let at = Timestamp::from_seconds;
        for (leader_origin, created, is_old) in [
            (None, 999, true),
            (None, 5_000, false),
            (Some(1_000), 1_005, false),
            (Some(1_000), 5_000, true),
            (Some(5_000), 1_005, false),
            (Some(5_000), 4_999, true),
            (Some(5_000), 5_005, false),
        ] {
            let mut nodes = Nodes::default();
            let clock_origin = leader_origin.map(at);
            nodes.insert(Node { name: "leader".to_owned(), clock_origin, ..Node::default() });
            let start = StartTime {
                since: at(1_000),
                uptime: Time::from_secs(10),
                nodes: &nodes,
                leader: Some(peer_id("leader")),
            };
            assert_eq!(start.is_after(at(created)), is_old, "{leader_origin:?}, {created}");
        }
    }
}
