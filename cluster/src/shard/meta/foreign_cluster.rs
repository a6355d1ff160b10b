//! Keeps the meta group apart from that of another cluster, which a wrong route has brought within
//! reach.
//!
//! All meta groups have one name, and RAFT's messages do not say which cluster they belong to. A
//! member that followed the other leader would take its assignments, and give up its own streams.
//! So a member ignores leaders and candidates that are not in its group while its own leader lives.
//! It cannot ignore them for good: it may have missed the entry that added them.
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

impl ForeignPeers {
    /// Whether a message for a group is one that the meta group must not see.
    pub(crate) fn ignores(
        &mut self,
        id: GroupId,
        message: &Incoming,
        cx: &mut ClusterContext<'_>,
    ) -> bool {
        if id != cx.meta.id() {
            return false;
        }
        let (Some(raft), Some((peer, leads))) = (cx.groups.raft(id), claimant(message)) else {
            return false;
        };
        let members = raft.members();
        if members.peers.contains(&peer) || raft.leader() == Some(peer) {
            self.since = self.since.filter(|_| !leads);
            return false;
        }
        // A server that has never been in a whole group follows whoever leads.
        if raft.last().index == Index(0) || members.peers.len() < members.cluster_size as usize {
            return false;
        }
        if raft.state() == State::Leader {
            self.since = None;
        }
        if cx.time >= *self.since.get_or_insert(cx.time) + cx.settings.raft.heartbeat * TIMEOUT {
            return false;
        }
        self.ignored = (self.ignored + u32::from(leads)) % (10 * REPORT_AFTER);
        if leads && self.ignored == REPORT_AFTER {
            let text = format!(
                "JetStream ignores the metadata leader {}, which is not in this meta group: \
                 remove the routes between the two clusters",
                cx.nodes.names(&[peer]),
            );
            cx.out.log(Level::Error, &text);
        }
        true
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
