//! Finds two servers that both run, and have no route to each other.
//!
//! Neither can tell that from the other's death. So each reports whom it misses, and a third server
//! that hears both reports them as impaired. Work then goes to servers that every client reaches.
//!
//! ```text
//! $JSC.MISSING:  peer id of the sender · the peer ids that it misses
//! ```
//!
//! Invariant: a server that is merely down impairs no other.

use super::membership::{is_missing, report_impaired};
use crate::raft::Time;
use crate::raft::types::PeerId;
use crate::shard::ClusterContext;
use std::collections::BTreeMap;

pub(crate) const SUBJECT: &str = "$JSC.MISSING";
/// The time between two reports of a server, and for how long each counts.
const INTERVAL: Time = Time::from_secs(1);
const VALID_FOR: Time = Time::from_millis(1_500);

/// Finds pairs of running servers that have no route to each other.
#[derive(Default)]
pub(crate) struct BrokenRoutes {
    due: Time,
    /// The members that this server missed at its last look.
    missing: Vec<PeerId>,
    /// When a member last said that it misses another.
    reports: BTreeMap<(PeerId, PeerId), Time>,
}

impl BrokenRoutes {
    /// Reports the members that were missing twice in a row: routes do not all come up at once.
    pub(super) fn tick(&mut self, cx: &mut ClusterContext<'_>) {
        self.reports.retain(|_, at| cx.time < *at + VALID_FOR);
        if cx.time < self.due {
            return;
        }
        self.due = cx.time + INTERVAL;

        let missing = cx.meta_members().iter().copied().filter(|peer| is_missing(*peer, cx));
        let mut lasting = std::mem::replace(&mut self.missing, missing.collect());
        lasting.retain(|peer| self.missing.contains(peer));
        if !lasting.is_empty() {
            let report: Vec<u8> = [cx.own].iter().chain(&lasting).flat_map(|peer| peer.0).collect();
            cx.out.send_system(SUBJECT, &report);
        }
    }

    /// Takes a report. Only what it says of other members of the meta group counts.
    pub(crate) fn received(&mut self, report: &[u8], cx: &mut ClusterContext<'_>) {
        let is_other = |peer: &PeerId| *peer != cx.own && cx.meta_members().contains(peer);
        let mut peers = report.as_chunks().0.iter().copied().map(PeerId);
        let Some(sender) = peers.next().filter(is_other) else { return };

        let mut is_mutual = false;
        for missed in peers.filter(is_other) {
            is_mutual |= self.reports.contains_key(&(missed, sender));
            self.reports.insert((sender, missed), cx.time);
        }
        if is_mutual {
            report_impaired(sender, cx);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::script::{SECOND, text};
    use crate::shard::tests::test_cluster::TestCluster;
    use serde_json::json;

    /// A third of them were placed where their clients could not reach them.
    #[test]
    fn old_and_new_watchers_go_to_the_server_that_all_reach() {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.hand_over("", 1);
        for n in 0..12 {
            if n == 6 {
                cluster.transit().cuts.insert((0, 2));
                cluster.seconds(10);
            }
            cluster.add_consumer(json!({
                "name": format!("w{n}"), "ack_policy": "none", "num_replicas": 1,
                "inactive_threshold": 600 * SECOND,
            }));
        }
        (0..12).for_each(|n| assert_eq!(cluster.leader(&format!("S.w{n}")), 1));
    }

    #[test]
    fn leaders_leave_a_server_that_one_without_a_replica_cannot_reach() {
        let mut cluster = TestCluster::new(4);
        cluster.add_stream(json!({}));
        cluster.add_consumer(json!({}));
        let peers = cluster.peers("S");
        let outsider = (0..4).find(|server| !peers.contains(server)).expect("a fourth server");
        let unreached = peers[0];
        cluster.hand_over("S", unreached);
        cluster.hand_over("S.c", unreached);
        let inbox = cluster.pull_at(outsider, "c", "worker", json!({ "batch": 9 }));
        cluster.seconds(70);
        assert_eq!(["S", "S.c"].map(|asset| cluster.leading(asset)), [unreached; 2]);

        cluster.transit().cuts.insert((outsider.min(unreached), outsider.max(unreached)));
        // The leader drops the pull when it has a message for it.
        cluster.publish(unreached, "s.a", "", "", "1");
        cluster.seconds(10);
        let leaders = ["S", "S.c"].map(|asset| cluster.leading(asset));
        assert!(!leaders.contains(&unreached), "{leaders:?}");
        let statuses: Vec<_> = cluster.take(inbox).iter().map(|it| text(&it.header)).collect();
        assert_eq!(statuses, ["NATS/1.0 409 Leadership Change\r\n\r\n"]);

        cluster.seconds(20);
        assert_eq!(["S", "S.c"].map(|asset| cluster.leading(asset)), leaders);
    }

    /// The leader dropped the pull when it lost its interest, and the worker waited for heartbeats.
    #[test]
    fn a_worker_behind_the_broken_route_is_told_to_ask_the_next_leader() {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.add_consumer(json!({}));
        cluster.hand_over("S", 1);
        cluster.hand_over("S.c", 2);
        let inbox = cluster.pull_at(0, "c", "worker", json!({ "batch": 9 }));
        cluster.seconds(1);
        cluster.transit().cuts.insert((0, 2));
        cluster.fill(0..1);
        cluster.seconds(10);
        let statuses: Vec<_> = cluster.take(inbox).iter().map(|it| text(&it.header)).collect();
        assert_eq!(statuses, ["NATS/1.0 409 Leadership Change\r\n\r\n"]);
    }
}
