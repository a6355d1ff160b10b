//! Moves work away from a route that carries the system account, but keeps stalling for others.
//!
//! RAFT and [`broken_routes`](super::broken_routes) see only the system account. So an end that
//! notices the stalls reports them, and each server marks the same ends as impaired.
//!
//! ```text
//! $JSC.STALLING:  peer id of the sender · the peer ids to which its routes stall
//! ```
//!
//! Invariant: of the two ends of such a route, one that has fewer of them is not impaired by it.
//! Otherwise one server with a bad network would impair all, and no leader could move.

use crate::raft::Time;
use crate::raft::types::PeerId;
use crate::shard::ClusterContext;
use std::collections::{BTreeMap, BTreeSet};

pub(crate) const SUBJECT: &str = "$JSC.STALLING";
/// The time between two reports of a server.
const INTERVAL: Time = Time::from_secs(1);
/// How long a report counts. It outlasts a stall of the connection that brings the next.
const VALID_FOR: Time = Time::from_secs(15);

/// The routes between known servers that keep stalling.
#[derive(Default)]
pub(crate) struct StallingRoutes {
    due: Time,
    /// When each was last reported, by its ends, the lower one first.
    reports: BTreeMap<(PeerId, PeerId), Time>,
}

impl StallingRoutes {
    /// Reports this server's routes, and marks the impaired servers.
    pub(super) fn tick(&mut self, cx: &mut ClusterContext<'_>) {
        self.reports.retain(|_, at| cx.time < *at + VALID_FOR);
        if self.due <= cx.time {
            self.due = cx.time + INTERVAL;
            self.report(cx);
        }

        let impaired = self.impaired();
        cx.shards.shared().stalling.set(cx.shard.index, usize::from(impaired.contains(&cx.own)));
        for peer in impaired {
            cx.nodes.mark_impaired(peer, cx.time);
        }
    }

    /// Takes a report. Only what it says of known servers counts.
    pub(crate) fn received(&mut self, report: &[u8], cx: &ClusterContext<'_>) {
        let is_known = |peer: &PeerId| cx.nodes.get(*peer).is_some();
        let mut peers = report.as_chunks().0.iter().copied().map(PeerId);
        let Some(sender) = peers.next().filter(is_known) else { return };
        for other in peers.filter(is_known) {
            self.reports.insert((sender.min(other), sender.max(other)), cx.time);
        }
    }

    fn report(&mut self, cx: &mut ClusterContext<'_>) {
        let others = cx.nodes.iter().filter(|(_, it)| cx.out.has_stalling_route(&it.server_id));
        let others: Vec<PeerId> = others.map(|(peer, _)| peer).collect();
        if !others.is_empty() {
            let report: Vec<u8> = [cx.own].iter().chain(&others).flat_map(|peer| peer.0).collect();
            self.received(&report, cx);
            cx.out.send_system(SUBJECT, &report);
        }
    }

    fn impaired(&self) -> BTreeSet<PeerId> {
        let ends = || self.reports.keys().flat_map(|&(one, other)| [(one, other), (other, one)]);
        let mut counts: BTreeMap<PeerId, usize> = BTreeMap::new();
        for (end, _) in ends() {
            *counts.entry(end).or_default() += 1;
        }
        ends().filter(|(end, other)| counts.get(end) >= counts.get(other)).map(|it| it.0).collect()
    }
}

#[cfg(test)]
mod tests {
    use crate::meta::nodes::peer_id;
    use crate::shard::tests::test_cluster::TestCluster;
    use serde_json::json;

    fn impaired(cluster: &TestCluster) -> [bool; 3] {
        ["s0", "s1", "s2"].map(|name| cluster.meta_of(1).nodes.is_impaired(peer_id(name)))
    }

    #[test]
    fn a_server_whose_routes_all_stall_is_the_only_one_that_gives_up_its_work() {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.hand_over("S", 0);
        cluster.transit().stalls.extend([(0, 1), (2, 0)]);
        cluster.seconds(10);
        assert_eq!(impaired(&cluster), [true, false, false]);
        assert_ne!(cluster.leading("S"), 0);

        cluster.transit().stalls.clear();
        cluster.seconds(20);
        assert_eq!(impaired(&cluster), [false; 3]);
    }
}
