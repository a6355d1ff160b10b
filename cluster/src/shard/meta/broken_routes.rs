//! Finds two servers that both run, and have no route to each other.
//!
//! Neither can tell that from the other's death. So each reports whom it misses, and a third server
//! that hears both reports them as impaired. Work then goes to servers that every client reaches.
//!
//! A server without JetStream reports nothing, but has clients too. The third server asks it for its
//! statistics, which prove that it runs.
//!
//! ```text
//! $JSC.MISSING:  peer id of the sender · the peer ids that it misses
//! ```
//!
//! Invariant: a server that is merely down impairs no other.

use super::membership::{is_missing, report_impaired};
use crate::meta::nodes::Node;
use crate::raft::Time;
use crate::raft::types::PeerId;
use crate::shard::ClusterContext;
use std::collections::BTreeMap;

pub(crate) const SUBJECT: &str = "$JSC.MISSING";
/// The time between two reports of a server, and for how long each counts.
const INTERVAL: Time = Time::from_secs(1);
const VALID_FOR: Time = Time::from_millis(1_500);
/// For how long after its last statistics a server without JetStream is missed, unless others reach
/// it. Nothing says that such a server has gone for good.
const MISSED_FOR: Time = Time::from_secs(300);

/// Finds pairs of running servers that have no route to each other.
#[derive(Default)]
pub(crate) struct BrokenRoutes {
    due: Time,
    /// The servers that this one missed at its last look.
    missing: Vec<PeerId>,
    /// When a member last said that it misses another server.
    reports: BTreeMap<(PeerId, PeerId), Time>,
}

impl BrokenRoutes {
    /// Reports the servers that were missing twice in a row: routes do not all come up at once.
    pub(super) fn tick(&mut self, cx: &mut ClusterContext<'_>) {
        self.reports.retain(|_, at| cx.time < *at + VALID_FOR);
        if cx.time < self.due {
            return;
        }
        self.due = cx.time + INTERVAL;

        let mut lasting = std::mem::replace(&mut self.missing, missed_servers(cx));
        lasting.retain(|peer| self.missing.contains(peer));
        if !lasting.is_empty() {
            let report: Vec<u8> = [cx.own].iter().chain(&lasting).flat_map(|peer| peer.0).collect();
            cx.out.send_system(SUBJECT, &report);
        }
    }

    /// Takes a report. Only what it says of other members of the meta group counts, and of servers
    /// without JetStream in its sender's cluster.
    pub(crate) fn received(&mut self, report: &[u8], cx: &mut ClusterContext<'_>) {
        let mut peers = report.as_chunks().0.iter().copied().map(PeerId);
        let Some(sender) = peers.next().filter(|peer| is_other_member(*peer, cx)) else { return };

        let mut is_broken = false;
        for missed in peers {
            if let Some(node) = cx.nodes.get(missed).filter(|node| lacks_jetstream(node)) {
                if node.online && cx.nodes.get(sender).is_some_and(|it| it.cluster == node.cluster)
                {
                    let asked = self.reports.insert((sender, missed), cx.time);
                    is_broken |= asked.is_some_and(|at| at <= node.seen);
                    // Without a reply subject, it publishes them as it does by itself.
                    cx.out.send_system(&node.statsz_subject(), b"");
                }
            } else if is_other_member(missed, cx) {
                is_broken |= self.reports.contains_key(&(missed, sender));
                self.reports.insert((sender, missed), cx.time);
            }
        }
        if is_broken {
            report_impaired(sender, cx);
        }
    }
}

fn is_other_member(peer: PeerId, cx: &ClusterContext<'_>) -> bool {
    peer != cx.own && cx.meta_members().contains(&peer)
}

/// Whether a server's statistics say that it has no JetStream. It may still be a member of the meta
/// group.
fn lacks_jetstream(node: &Node) -> bool {
    node.reports > 0 && !node.jetstream
}

/// The servers whose clients cannot reach this one, if they run.
pub(crate) fn missed_servers(cx: &ClusterContext<'_>) -> Vec<PeerId> {
    let mut missed = missed_without_jetstream(cx);
    // One whose interest has never come, as under the permissions of a route, stays online.
    missed.retain(|peer| !cx.nodes.is_online(*peer));
    let members = cx.meta_members().iter().copied().filter(|peer| is_missing(*peer, cx));
    missed.extend(members.filter(|peer| !cx.nodes.get(*peer).is_some_and(lacks_jetstream)));
    missed
}

/// The servers of this cluster that have no JetStream, and to which the route has closed.
pub(crate) fn missed_without_jetstream(cx: &ClusterContext<'_>) -> Vec<PeerId> {
    let system = &cx.settings.system_account;
    let missed = cx.nodes.iter().filter(|(_, node)| {
        lacks_jetstream(node)
            && node.cluster == cx.settings.cluster
            && (cx.time < node.seen + MISSED_FOR || cx.nodes.is_impaired(cx.own))
            && !cx.out.reaches(system, node.statsz_subject().as_bytes())
    });
    missed.map(|(peer, _)| peer).collect()
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::script::{SECOND, text};
    use crate::shard::tests::test_cluster::TestCluster;
    use serde_json::json;
    use std::time::Duration;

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

    /// The former server kept the pull until the route was back.
    #[test]
    fn an_ordered_consumer_that_leaves_a_broken_route_takes_its_pull_along() {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.add_consumer(json!({
            "name": "w", "ack_policy": "none", "num_replicas": 1,
            "inactive_threshold": 600 * SECOND,
        }));
        let host = cluster.leader("S.w");
        let (entry, reached) = ((host + 1) % 3, (host + 2) % 3);
        cluster.hand_over("", reached);
        cluster.hand_over("S", reached);
        let pull = json!({ "batch": 9, "expires": 120 * SECOND, "idle_heartbeat": 60 * SECOND });
        let inbox = cluster.pull_at(entry, "w", "reader", pull);
        cluster.seconds(1);

        cluster.transit().cuts.insert((entry.min(host), entry.max(host)));
        cluster.seconds(10);
        cluster.publish(reached, "s.a", "", "", "next");
        cluster.seconds(1);
        assert!(cluster.take(inbox).iter().any(|it| it.payload == "next"));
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

    #[test]
    fn leaders_leave_a_server_that_one_without_jetstream_cannot_reach_unless_that_is_dead() {
        const PLAIN: usize = 3;
        let statistics = br#"{"server":{"name":"plain","id":"P","cluster":"C"}}"#;
        for is_alive in [true, false] {
            let mut cluster = TestCluster::with_stream(json!({}));
            cluster.add_consumer(json!({}));
            cluster.seconds(70);
            cluster.hand_over("S", 0);
            cluster.hand_over("S.c", 0);
            let requests = cluster.subscribe_as_system(PLAIN, "$SYS.REQ.SERVER.P.STATSZ");
            cluster.publish_as_system(PLAIN, "$SYS.SERVER.P.STATSZ", "", statistics);
            let inbox = cluster.pull_at(PLAIN, "c", "worker", json!({ "batch": 9 }));
            cluster.seconds(1);

            // The routes of a server that dies silently do not all close at once.
            cluster.transit().cuts.insert((0, PLAIN));
            cluster.publish(0, "s.a", "", "", "1");
            for _ in 0..100 {
                cluster.run_for(Duration::from_millis(100));
                if is_alive && !cluster.take(requests).is_empty() {
                    cluster.publish_as_system(PLAIN, "$SYS.SERVER.P.STATSZ", "", statistics);
                }
            }
            assert_eq!(["S", "S.c"].map(|asset| cluster.leading(asset) != 0), [is_alive; 2]);
            let is_told = cluster.take(inbox).iter().any(|it| text(&it.header).contains("409"));
            assert_eq!(is_told, is_alive);
        }
    }
}
