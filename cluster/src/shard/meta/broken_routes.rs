//! Detects pairs of running servers that have no route to each other.
//!
//! Neither server can distinguish a broken route from a crash of the other server. Each server's
//! status therefore lists the servers that it cannot reach as *missing*. A third server that hears
//! from both servers reports that the two are *cut off*. Work then goes to servers that every
//! client can reach.
//!
//! A server without JetStream sends no status, but has clients too. The third server asks such a
//! server for its statistics, which prove that the server is running.
//!
//! Invariant: a server that is merely down does not make any other server count as impaired.

use super::membership::is_missing;
use crate::meta::nodes::{Node, peer_id};
use crate::meta::status::VALID_FOR;
use crate::shard::meta::context::MembershipContext;
use cluster_raft::types::PeerId;
use jetstream_api::route::Route;
use jetstream_util::time::Time;
use std::collections::{BTreeMap, BTreeSet};

/// How long a server must be unreachable before it is reported as missing, because routes do not
/// all connect at the same time.
const MISSED_AFTER: Time = Time::from_millis(1_500);
/// A server without JetStream is reported as missing for at most this long after its last
/// statistics, unless other servers can reach it. The limit is needed because nothing announces
/// that such a server has left permanently.
const MISSED_FOR: Time = Time::from_secs(300);

/// Finds pairs of running servers that have no route to each other.
#[derive(Default)]
pub(crate) struct BrokenRoutes {
    /// The time since which each server has been unreachable.
    unreached_since: BTreeMap<PeerId, Time>,
    /// For each server without JetStream, the time since which another server has reported it as
    /// missing.
    doubted_since: BTreeMap<PeerId, Time>,
}

impl BrokenRoutes {
    /// Returns [`Status::missing`](crate::meta::status::Status::missing).
    pub(crate) fn missing(
        &mut self,
        routes: &[Route],
        cx: &MembershipContext<'_>,
    ) -> BTreeSet<PeerId> {
        let members = cx.meta_members().iter().copied().filter(|peer| is_missing(*peer, cx.facts));
        let members =
            members.filter(|peer| !cx.facts.nodes.get(*peer).is_some_and(lacks_jetstream));
        let mut unreached: BTreeSet<PeerId> = members.chain(missed_without_jetstream(cx)).collect();
        // A server with a responsive route is not missing even if it still counts as offline,
        // because the route to a restarted server connects before that server's statistics arrive.
        for route in routes.iter().filter(|route| route.is_responsive) {
            unreached.remove(&peer_id(&route.server_name));
        }

        keep_first_times(&mut self.unreached_since, &unreached, cx.time);
        let lasting = self.unreached_since.iter().filter(|(_, at)| **at + MISSED_AFTER <= cx.time);
        lasting.map(|(peer, _)| *peer).collect()
    }

    /// Returns [`Status::cut_off`](crate::meta::status::Status::cut_off). Only reports from other
    /// members of the meta group count, and only if they concern another member or the servers
    /// without JetStream in the reporting member's cluster.
    pub(crate) fn cut_off(&mut self, cx: &mut MembershipContext<'_>) -> BTreeSet<PeerId> {
        let members = cx.meta.members(cx.groups);
        let is_other_member = |peer: PeerId| peer != cx.facts.own && members.contains(&peer);
        let mut cut_off = BTreeSet::new();
        let mut doubted = BTreeSet::new();
        for (peer, node) in cx.facts.nodes.iter().filter(|(peer, _)| is_other_member(*peer)) {
            for missed in node.status.missing.iter().copied() {
                let Some(other) = cx.facts.nodes.get(missed).filter(|it| it.is_reachable) else {
                    continue;
                };
                let runs = if !lacks_jetstream(other) {
                    is_other_member(missed) && other.status.missing.contains(&peer)
                } else if other.online && other.cluster == node.cluster {
                    doubted.insert(missed);
                    self.doubted_since.get(&missed).is_some_and(|since| *since <= other.seen)
                        && cx.time < other.seen + VALID_FOR
                } else {
                    false
                };
                if runs {
                    cut_off.insert(peer);
                }
            }
        }

        keep_first_times(&mut self.doubted_since, &doubted, cx.time);
        // Ask the doubted servers for their statistics on every tick. This is cheap, because a
        // server sends its statistics once a second at most, however often it is asked.
        for node in doubted.iter().filter_map(|peer| cx.facts.nodes.get(*peer)) {
            cx.out.send_system(&node.statsz_subject(), b"");
        }
        cut_off
    }
}

/// Updates `since` so that it holds, for each of the `peers`, the time since which the peer has
/// been in the set continuously.
fn keep_first_times(since: &mut BTreeMap<PeerId, Time>, peers: &BTreeSet<PeerId>, now: Time) {
    since.retain(|peer, _| peers.contains(peer));
    for peer in peers {
        since.entry(*peer).or_insert(now);
    }
}

/// Returns whether a server's statistics say that it has no JetStream. The server may still be a
/// member of the meta group.
fn lacks_jetstream(node: &Node) -> bool {
    node.reports > 0 && !node.jetstream
}

/// Returns the servers of this cluster that have no JetStream and whose route has closed.
fn missed_without_jetstream(cx: &MembershipContext<'_>) -> Vec<PeerId> {
    let missed = cx.facts.nodes.iter().filter(|(_, node)| {
        lacks_jetstream(node)
            && node.cluster == cx.facts.settings.cluster
            && (cx.time < node.seen + MISSED_FOR || cx.facts.nodes.is_impaired(cx.facts.own))
            && !node.is_reachable
    });
    missed.map(|(peer, _)| peer).collect()
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::script::{SECOND, text};
    use crate::shard::tests::test_cluster::TestCluster;
    use serde_json::json;
    use std::time::Duration;

    /// Regression test: a third of the watchers were placed where their clients could not reach
    /// them.
    #[test]
    fn watchers_move_to_and_are_placed_on_the_server_reachable_by_all() {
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

    /// Regression test: the consumer's former server kept the pull request until the route was
    /// restored.
    #[test]
    #[ignore = "long"]
    fn an_ordered_consumer_that_moves_off_a_broken_route_keeps_its_pull_request() {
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
    #[ignore = "long"]
    fn leaders_move_off_a_server_that_a_pulling_clients_server_cannot_reach() {
        let mut cluster = TestCluster::new(4);
        cluster.add_stream(json!({}));
        cluster.add_consumer(json!({}));
        let peers = cluster.peers("S");
        let outsider = (0..4).find(|server| !peers.contains(server)).expect("a fourth server");
        let unreached = peers[0];
        cluster.hand_over("S", unreached);
        cluster.hand_over("S.c", unreached);
        let inbox = cluster.pull_at(
            outsider,
            "c",
            "worker",
            json!({ "batch": 9, "expires": 600 * SECOND }),
        );
        cluster.seconds(70);
        assert_eq!(["S", "S.c"].map(|asset| cluster.leading(asset)), [unreached; 2]);

        cluster.transit().cuts.insert((outsider.min(unreached), outsider.max(unreached)));
        // The leader drops the pull request as soon as it has a message to deliver.
        cluster.publish(unreached, "s.a", "", "", "1");
        cluster.seconds(10);
        let leaders = ["S", "S.c"].map(|asset| cluster.leading(asset));
        assert!(!leaders.contains(&unreached), "{leaders:?}");
        let payloads: Vec<_> = cluster.take(inbox).iter().map(|it| text(&it.payload)).collect();
        assert_eq!(payloads, ["1"]);

        cluster.seconds(20);
        assert_eq!(["S", "S.c"].map(|asset| cluster.leading(asset)), leaders);
    }

    /// Regression test: the leader dropped the pull request when it lost interest, and the worker
    /// waited for heartbeats.
    #[test]
    #[ignore = "long"]
    fn a_pull_request_cut_off_by_a_broken_route_is_served_by_the_next_consumer_leader() {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.add_consumer(json!({}));
        cluster.hand_over("S", 1);
        cluster.hand_over("S.c", 2);
        let inbox =
            cluster.pull_at(0, "c", "worker", json!({ "batch": 9, "expires": 600 * SECOND }));
        cluster.seconds(1);
        cluster.transit().cuts.insert((0, 2));
        cluster.fill(0..1);
        cluster.seconds(10);
        let payloads: Vec<_> = cluster.take(inbox).iter().map(|it| text(&it.payload)).collect();
        assert_eq!(payloads, ["0"]);
    }

    #[test]
    #[ignore = "long"]
    fn leaders_move_off_a_server_whose_route_to_a_live_non_jetstream_server_is_broken() {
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
            let inbox = cluster.pull_at(
                PLAIN,
                "c",
                "worker",
                json!({ "batch": 9, "expires": 600 * SECOND }),
            );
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
            let is_served = cluster.take(inbox).iter().any(|it| it.payload == "1");
            assert_eq!(is_served, is_alive);
        }
    }
}
