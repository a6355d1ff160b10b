//! Keeps the meta group apart from that of another cluster, which a wrong route has brought within
//! reach.
//!
//! All meta groups have one name, and RAFT's messages do not say which cluster they belong to. A
//! member that followed the other leader would take its assignments, and give up its own streams.
//! So a member ignores leaders and candidates that are not in its group while its own leader lives.
//! It cannot ignore them for good: it may have missed the entry that added them.
//!
//! Leafnodes that have a meta group of their own, and then extend their hub's domain one by one,
//! keep that group for as long as it has a leader. Then all give it up together. One that did so
//! earlier would fetch the old log again, and one that never did would splice two unrelated logs.
//!
//! Invariant: a follower ignores foreign peers for no longer than the timeout without a sign of its
//! own leader.

use crate::raft::types::{Index, PeerId, Record, Term, VoteRequest};
use crate::raft::{State, Time};
use crate::shard::ClusterContext;
use jetstream::shard::{GroupId, Incoming, Level};

/// For how many heartbeats a foreign peer is ignored without a sign of the group's own leader. That
/// is less than an election timeout, so a member that is merely behind disturbs nobody.
const TIMEOUT: u32 = 3;
/// After this many ignored entries or heartbeats the log tells of the other cluster, and again
/// after ten times as many.
const REPORT_AFTER: u32 = 10;

/// What this server has heard from outside its meta group.
#[derive(Default)]
pub(crate) struct ForeignPeers {
    /// When the first foreign peer spoke after the last sign of the group's own leader.
    since: Option<Time>,
    ignored: u32,
}

/// The leader or candidate behind a message, and whether it leads. Inquiries and empty candidates
/// do no harm.
fn claimant(message: &Incoming) -> Option<(PeerId, bool)> {
    if message.subject.starts_with(b"$NRG.AE.") {
        let record = Record::decode(message.payload.clone()).ok()?;
        Some((record.entry.leader.filter(|_| record.entry.leader_term() > Term(0))?, true))
    } else if message.subject.starts_with(b"$NRG.V.") {
        let request = VoteRequest::decode(&message.payload).ok()?;
        (request.last.index > Index(0)).then_some((request.candidate, false))
    } else {
        None
    }
}

/// Whether the meta group has run, and has only servers of this server's cluster.
pub(super) fn is_local_group(cx: &ClusterContext<'_>) -> bool {
    let Some(raft) = cx.groups.raft(cx.meta.id()) else { return false };
    let peers = &raft.members().peers;
    // The cluster of a member that has been down since this server's start is unknown.
    let clusters: Vec<&str> = peers.iter().filter_map(|peer| cluster_of(*peer, cx)).collect();
    raft.last().index > Index(0)
        && peers.len() > 1
        && clusters.len() > peers.len() / 2
        && clusters.iter().all(|name| *name == cx.settings.cluster)
}

fn cluster_of<'a>(peer: PeerId, cx: &'a ClusterContext<'_>) -> Option<&'a str> {
    cx.nodes.get(peer).map(|node| node.cluster.as_str()).filter(|name| !name.is_empty())
}

/// What to do with a message for a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Take,
    Ignore,
    /// Give up the meta group for that of the hub, whose leader has sent the message.
    JoinHub,
}

impl ForeignPeers {
    /// Judges a message for a group. `extends_hub`: this server is to be in its hub's meta group.
    pub(crate) fn judge(
        &mut self,
        id: GroupId,
        message: &Incoming,
        extends_hub: bool,
        cx: &mut ClusterContext<'_>,
    ) -> Verdict {
        if id != cx.meta.id() {
            return Verdict::Take;
        }
        let Some(raft) = cx.groups.raft(id) else { return Verdict::Take };
        let Some((peer, leads)) = claimant(message) else {
            // A member that has joined the hub a moment earlier must not learn of the old log.
            let is_leaving = extends_hub && self.since.is_some() && !raft.has_live_leader(cx.time);
            let is_inquiry = message.subject.starts_with(b"$NRG.AE.");
            let ignores = is_leaving && is_inquiry && is_local_group(cx);
            return if ignores { Verdict::Ignore } else { Verdict::Take };
        };

        let members = raft.members();
        if members.peers.contains(&peer) || raft.leader() == Some(peer) {
            if leads {
                self.since = None;
            }
            return Verdict::Take;
        }
        // A server that has never been in a whole group follows whoever leads.
        if raft.last().index == Index(0) || members.peers.len() < members.cluster_size as usize {
            return Verdict::Take;
        }

        if raft.state() == State::Leader {
            self.since = None;
        }
        if cx.time >= *self.since.get_or_insert(cx.time) + cx.settings.raft.heartbeat * TIMEOUT {
            if !(extends_hub && is_local_group(cx)) {
                return Verdict::Take;
            }
            return match cluster_of(peer, cx) {
                Some(name) if name == cx.settings.cluster => Verdict::Take,
                Some(_) if leads => Verdict::JoinHub,
                _ => Verdict::Ignore,
            };
        }

        self.ignored = (self.ignored + u32::from(leads)) % (10 * REPORT_AFTER);
        if leads && self.ignored == REPORT_AFTER {
            let advice = if extends_hub {
                "connect the system account of every server of this cluster to the hub"
            } else {
                "remove the routes between the two clusters"
            };
            let text = format!(
                "JetStream ignores the metadata leader {}, which is not in this meta group: \
                 {advice}",
                cx.nodes.names(&[peer]),
            );
            cx.out.log(Level::Error, &text);
        }
        Verdict::Ignore
    }
}

#[cfg(test)]
mod tests {
    use crate::shard::Settings;
    use crate::shard::tests::test_cluster::TestCluster;
    use serde_json::json;

    /// The two meta groups once became one without a word in the log, with different assignments on
    /// its members, and had no quorum when the route was removed.
    #[test]
    fn two_clusters_of_one_name_stay_apart_when_a_route_joins_them() {
        for (elections, compacts) in [(0, false), (1, false), (3, true)] {
            let mut cluster = TestCluster::with(
                3,
                Settings { expected_servers: 3, ..Settings::default() },
                elections,
            );
            let border = || (0..3).flat_map(|left| (3..6).map(move |right| (left, right)));
            cluster.transit().cuts.extend(border());
            (3..6).for_each(|server| assert_eq!(cluster.add_server(), server));
            cluster.seconds(15);
            let sides = [(0, "LEFT"), (3, "RIGHT")];
            for (server, name) in sides {
                cluster.api(
                    server,
                    &format!("STREAM.CREATE.{name}"),
                    &json!({ "name": name, "num_replicas": 3 }).to_string(),
                );
                assert_eq!(cluster.ask(server, name, "before").expect("an answer")["seq"], 1);
            }
            (0..elections).for_each(|_| drop(cluster.administer("META.LEADER.STEPDOWN", "")));
            if compacts {
                cluster.discard_log(None);
            }
            cluster.transit().cuts.clear();
            cluster.seconds(15);
            assert!(
                cluster.log().contains("remove the routes between the two clusters"),
                "{}",
                cluster.log()
            );
            for server in 0..6 {
                cluster.stop(server);
                cluster.seconds(2);
                cluster.start(server);
                cluster.converge();
            }
            cluster.transit().cuts.extend(border());
            cluster.converge();
            for (server, name) in sides {
                assert_eq!(
                    cluster.api(server, "STREAM.NAMES", "")["streams"],
                    json!([name]),
                    "{}",
                    cluster.log()
                );
                assert_eq!(cluster.ask(server, name, "after").expect("an answer")["seq"], 2);
                assert_eq!(cluster.content(name), ["before", "after"]);
            }
            assert!(
                (0..6).all(|server| cluster.cluster_of(server).shards.view().members.len() == 3)
            );
        }
    }

    #[test]
    fn a_member_follows_a_leader_that_has_joined_in_its_absence() {
        let mut cluster = TestCluster::with_stream(json!({}));
        let away = (cluster.leading("") + 1) % 3;
        cluster.stop(away);
        let new = cluster.add_server();
        cluster.wait_until("four members", |cluster| {
            cluster.meta_leader().is_some() && cluster.meta_size() == 4
        });
        cluster.converge();
        cluster.hand_over("", new);
        cluster.start(away);
        cluster.converge();
        assert_eq!(cluster.cluster_of(away).shards.view().members.len(), 4);
    }
}
