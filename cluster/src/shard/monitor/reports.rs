//! The cluster data for monitoring: `meta_cluster`, `/raftz`, the peers in `/jsz`, and the streams
//! that the metrics count as degraded.
//!
//! Every report is this server's view. Only a group's leader knows the progress of the other
//! members.
//!
//! Invariant: a report only reads, and wakes no quiescent group.

use crate::meta::assignment::StreamAssignment;
use crate::meta::convergence::Asset;
use crate::meta::convergence::asset;
use crate::meta::group::Group;
use crate::meta::{self};
use crate::shard::assets::info::ClusterView;
use crate::shard::assets::info::replica_infos;
use crate::shard::assets::registry::ReplicatedAsset;
use crate::shard::meta::state::Meta;
use cluster_raft::types::PeerId;
use cluster_raft::{Raft, State};
use cluster_replication::facts::ClusterFacts;
use cluster_replication::groups::Groups;
use jetstream::shard::{ConsumerRaftGroup, GroupId, StreamDetail};
use jetstream_api::responses::ReplicaInfo;
use jetstream_api::types::StreamState;
use jetstream_util::time::{Time, Timestamp};
use serde::Serialize;
use std::ops::Not;

/// A follower counts as behind when it lacks this many entries, or when it lacks at least one entry
/// and has been silent for this long. A busy follower always lacks a few entries.
const BEHIND: (u64, Time) = (100, Time::from_secs(3));

/// The meta group, as `meta_cluster` in `/jsz` and `meta` in `/varz` and `STATSZ`.
#[derive(Clone, Debug, Serialize)]
pub struct MetaReport {
    /// The name of this server's cluster.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The name of the leader; empty if there is no leader.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub leader: String,
    /// The peer id of the leader.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub peer: String,
    /// The other members, or all members if there is no leader.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub replicas: Vec<ReplicaInfo>,
    /// The number of members.
    pub cluster_size: u32,
    /// How many members must agree.
    pub quorum_needed: usize,
    /// Whether an operator has lowered the quorum.
    #[serde(skip_serializing_if = "Not::not")]
    pub rescue: bool,
    /// The number of API requests that the meta shard's router is holding, for example until an
    /// account has loaded or a reply is due.
    pending: usize,
    pending_requests: usize,
    pending_infos: usize,
    snapshot: SnapshotReport,
    /// Whether this server is the leader.
    #[serde(skip)]
    pub is_leader: bool,
    /// The number of RAFT groups on this server, including the meta group.
    #[serde(skip)]
    pub ha_assets: usize,
}

/// The part of the meta group's log that no snapshot has replaced yet.
#[derive(Clone, Debug, Serialize)]
struct SnapshotReport {
    pending_entries: u64,
    pending_size: u64,
    last_time: Timestamp,
}

impl MetaReport {
    /// Converts the report to the form for `STATSZ`, in which a follower reports the meta group's
    /// name and an empty list of replicas.
    #[must_use]
    pub fn for_statsz(self) -> MetaReport {
        if self.is_leader {
            return self;
        }
        MetaReport { name: meta::NAME.to_owned(), replicas: Vec::new(), ..self }
    }
}

/// The state of this server's member of one RAFT group.
#[derive(Clone, Debug)]
pub struct GroupReport {
    /// The name of the group.
    pub name: String,
    /// The group's stream or consumer. For the meta group, this is the system account with an empty
    /// stream name.
    pub asset: Asset,
    /// The account in which the members communicate.
    pub traffic_account: String,
    /// Whether the traffic account is the system account.
    pub in_system_account: bool,
    /// This server's peer id.
    pub id: PeerId,
    /// The role of the member.
    pub state: State,
    /// The number of members.
    pub size: u32,
    /// How many members must agree.
    pub quorum: usize,
    /// Whether the member is an observer, which never campaigns.
    pub observer: bool,
    /// Whether the member accepts no entries until it has applied more of its log.
    pub overrun: bool,
    /// Whether the member is fetching entries, or its stream is fetching messages.
    pub catching_up: bool,
    /// Whether the log may have lost entries that the member has acknowledged to a leader.
    pub damaged: bool,
    /// The last committed index.
    pub committed: u64,
    /// The last applied index.
    pub applied: u64,
    /// The leader, if one is known.
    pub leader: Option<PeerId>,
    /// When this server became the leader; `None` if it does not lead.
    pub leader_since: Option<Timestamp>,
    /// Whether the member has known a leader since it started.
    pub ever_had_leader: bool,
    /// The current term.
    pub term: u64,
    /// The member's vote in the current term.
    pub vote: Option<PeerId>,
    /// The term of the last entry.
    pub last_term: u64,
    /// The index of the last entry.
    pub last_index: u64,
    /// The state of the log's store, as of the last write.
    pub log: StreamState,
    /// Whether the log has failed and cannot be written.
    pub log_failed: bool,
    /// The other members.
    pub peers: Vec<PeerReport>,
}

/// Another member of a RAFT group.
#[derive(Clone, Debug)]
pub struct PeerReport {
    /// The member's peer id.
    pub id: PeerId,
    /// The name of the member's server.
    pub name: String,
    /// Whether the peer's membership is committed.
    pub known: bool,
    /// Whether the member's server is reachable.
    pub online: bool,
    /// The number of committed entries that the member lacks; `None` unless this server leads.
    pub lag: Option<u64>,
    /// The time since the member's last message, if known. A follower hears only from its leader.
    pub silence: Option<Time>,
}

/// A stream with fewer working replicas than it should have.
#[derive(Clone, Debug, Default, Serialize)]
pub struct DegradedStream {
    /// The stream's account.
    pub account: String,
    /// The stream's name.
    pub name: String,
    /// The configured number of replicas.
    pub replicas: usize,
    /// The name of the stream's leader; empty unless this server has a replica and knows the
    /// leader.
    pub leader: String,
    /// Whether the stream accepts no messages, because it has no leader or too few of its servers
    /// are online to elect a leader.
    pub unavailable: bool,
    /// The names of the stream's servers that are offline.
    pub offline: Vec<String>,
    /// The names of the stream's servers that are catching up.
    pub behind: Vec<String>,
    /// The number of replicas for which no server was found.
    pub unplaced: usize,
}

impl ClusterView<'_> {
    /// Returns the peers of a group whose servers are offline.
    pub(crate) fn offline_peers(&self, group: &Group) -> Vec<PeerId> {
        group.peers.iter().copied().filter(|peer| !self.facts.nodes.is_online(*peer)).collect()
    }

    pub(crate) fn add_details(&self, account: &str, stream: &mut StreamDetail, raft: bool) {
        let name = stream.name.as_str();
        stream.cluster = Some(self.cluster_info(&asset(account, name, None)));
        for consumer in stream.consumer_detail.iter_mut().chain(&mut stream.direct_consumer_detail)
        {
            let info = self.cluster_info(&asset(account, name, Some(&consumer.name)));
            consumer.cluster = Some(Box::new(info));
        }

        let Some(assigned) = self.facts.assignments.stream(account, name) else { return };
        if let Some(config) = &mut stream.config {
            // A stream keeps running with its old configuration during a move, so report the
            // placement and retention from the assignment.
            let requested = &assigned.assignment.stream.config;
            config.placement.clone_from(&requested.placement);
            config.retention = requested.retention;
        }

        if raft {
            stream.stream_raft_group.clone_from(&assigned.assignment.group.name);
            let groups = stream.consumer_detail.iter().filter_map(|consumer| {
                let raft_group = assigned.consumers.get(&consumer.name)?.group.name.clone();
                Some(ConsumerRaftGroup { name: consumer.name.clone(), raft_group })
            });
            stream.consumer_raft_groups = groups.collect();
        }
    }

    fn is_catching_up(&self, id: GroupId, raft: &Raft) -> bool {
        let replica = self.assets.replicas().stream(id);
        raft.is_catching_up() || replica.is_some_and(|replica| replica.is_catching_up())
    }

    pub(crate) fn group_report(
        &self,
        id: GroupId,
        running: &ReplicatedAsset,
    ) -> Option<GroupReport> {
        let report =
            group_report(id, &running.asset, &running.group, self.groups, self.facts, self.time)?;
        Some(GroupReport {
            catching_up: self.is_catching_up(id, self.groups.raft(id)?),
            leader_since: running.leads.map(|(_, since)| since),
            ever_had_leader: report.ever_had_leader || running.has_had_leader,
            ..report
        })
    }

    pub(crate) fn degraded(&self, stream: &StreamAssignment) -> Option<DegradedStream> {
        let (group, replicas) = (&stream.group, stream.replicas());
        let offline = self.offline_peers(group);
        let local = self.engine.hosted(stream.account(), stream.name());
        let id = local.and_then(|local| self.assets.replicas().group_id(local));
        let member = id.and_then(|id| Some((id, self.groups.raft(id)?)));
        let leader = member.and_then(|(_, raft)| raft.leader());
        let unavailable =
            leader.is_none() && (member.is_some() || stream.lacks_quorum(group, &offline));

        let mut behind = member.map(|(id, raft)| self.peers_behind(id, raft)).unwrap_or_default();
        behind.retain(|peer| !offline.contains(peer));
        // A new replica that is still being filled by a move does not make the stream degraded, as
        // long as all old replicas still exist.
        if group.peers.iter().filter(|peer| !stream.is_joining(**peer)).count() >= replicas {
            behind.retain(|peer| !stream.is_joining(*peer));
        }

        let unplaced = replicas.saturating_sub(group.target(replicas).len());
        let names =
            |peers: &[PeerId]| peers.iter().map(|peer| self.facts.nodes.name(*peer)).collect();
        (unavailable || unplaced > 0 || !offline.is_empty() || !behind.is_empty()).then(|| {
            DegradedStream {
                account: stream.account().to_owned(),
                name: stream.name().to_owned(),
                replicas,
                leader: leader.map(|leader| self.facts.nodes.name(leader)).unwrap_or_default(),
                unavailable,
                offline: names(&offline),
                behind: names(&behind),
                unplaced,
            }
        })
    }

    /// Returns the members of a stream's group that this server knows to be behind, including this
    /// server.
    fn peers_behind(&self, id: GroupId, raft: &Raft) -> Vec<PeerId> {
        // A leader also keeps the progress of peers that have left the group.
        let members =
            raft.replicas().into_iter().filter(|it| raft.members().peers.contains(&it.peer));
        let followers = members.filter(|follower| {
            follower.lag >= BEHIND.0
                || (follower.lag > 0 && follower.last_seen + BEHIND.1 < self.time)
                || self.assets.replicas().catch_up_lag(id, follower.peer).is_some()
        });
        let own = self.is_catching_up(id, raft).then_some(self.facts.own);
        followers.map(|follower| follower.peer).chain(own).collect()
    }
}

/// The state that the meta shard's reports read.
#[derive(Clone, Copy)]
pub(crate) struct MetaShardView<'a> {
    pub facts: &'a ClusterFacts,
    pub meta: &'a Meta,
    pub groups: &'a Groups,
    pub time: Time,
}

impl MetaShardView<'_> {
    pub(crate) fn meta_report(&self, pending: usize) -> MetaReport {
        let id = self.meta.id();
        let (raft, log) = (self.groups.raft(id), self.groups.log(id));
        let leader = raft.and_then(Raft::leader);
        let mut replicas = replica_infos(
            raft,
            self.meta.members(self.groups),
            |_| None,
            &self.facts.nodes,
            self.time,
        );
        replicas
            .retain(|replica| leader.is_none() || replica.name != self.facts.settings.server_name);
        let pending_entries = raft.map_or(0, |raft| raft.last().index.0 - raft.log_start().index.0);

        MetaReport {
            name: self.facts.settings.cluster.clone(),
            leader: leader.map(|leader| self.facts.nodes.name(leader)).unwrap_or_default(),
            peer: leader.map(|leader| leader.to_string()).unwrap_or_default(),
            replicas,
            cluster_size: raft.map_or(0, |raft| raft.members().cluster_size),
            quorum_needed: raft.map_or(0, Raft::quorum),
            rescue: raft.is_some_and(Raft::is_rescued),
            pending,
            pending_requests: pending,
            pending_infos: 0,
            snapshot: SnapshotReport {
                pending_entries,
                // The store keeps a few replaced entries until removing them is worth a rewrite.
                pending_size: match log {
                    Some(log) if pending_entries > 0 => log.state().bytes,
                    _ => 0,
                },
                last_time: log.map(|log| log.last_snapshot()).unwrap_or_default(),
            },
            is_leader: self.meta.leads(),
            ha_assets: self.facts.shared.ha_assets(),
        }
    }

    /// Reports the meta group, under the name of the `system` account.
    pub(crate) fn group_report(&self, system: &Asset) -> Option<GroupReport> {
        let report =
            group_report(self.meta.id(), system, meta::NAME, self.groups, self.facts, self.time)?;
        // The recovery of the assignments needs a leader, so the group has had one if that has ended.
        let ever_had_leader = report.ever_had_leader || !self.facts.assignments.is_recovering();
        Some(GroupReport {
            leader_since: self.meta.leader_since().map(|it| it.wall),
            ever_had_leader,
            ..report
        })
    }
}

/// Reports what a group's RAFT engine and log know. The caller adds what the group's owner knows.
fn group_report(
    id: GroupId,
    asset: &Asset,
    name: &str,
    groups: &Groups,
    facts: &ClusterFacts,
    now: Time,
) -> Option<GroupReport> {
    let (raft, log) = (groups.raft(id)?, groups.log(id)?);
    let (committed, applied) = raft.progress();
    let hard_state = raft.hard_state();
    let followers = raft.replicas();
    let known = raft.committed_members();

    let peer = |peer: &PeerId| {
        let follower = followers.iter().find(|follower| follower.peer == *peer);
        let as_leader = if raft.leader() == Some(*peer) { raft.leader_seen() } else { None };
        let last_seen = follower.map(|follower| follower.last_seen).or(as_leader);
        PeerReport {
            id: *peer,
            name: facts.nodes.name(*peer),
            known: known.peers.contains(peer),
            online: facts.nodes.is_online(*peer),
            lag: follower.map(|follower| follower.lag),
            silence: last_seen.map(|last_seen| now.saturating_sub(last_seen)),
        }
    };

    Some(GroupReport {
        name: name.to_owned(),
        asset: asset.clone(),
        traffic_account: groups.traffic_account(id).to_owned(),
        in_system_account: groups.traffic_account(id) == facts.settings.system_account,
        id: facts.own,
        state: raft.state(),
        size: raft.members().cluster_size,
        quorum: raft.quorum(),
        observer: raft.is_observer(),
        overrun: raft.is_overrun(),
        catching_up: raft.is_catching_up(),
        damaged: raft.damaged(),
        committed: committed.0,
        applied: applied.0,
        leader: raft.leader(),
        leader_since: None,
        ever_had_leader: raft.leader().is_some(),
        term: hard_state.term.0,
        vote: hard_state.vote,
        last_term: raft.last().term.0,
        last_index: raft.last().index.0,
        log: log.state().clone(),
        log_failed: log.failure().is_some(),
        peers: raft.members().peers.iter().filter(|peer| **peer != facts.own).map(peer).collect(),
    })
}

#[cfg(test)]
mod tests {
    use crate::shard::tests::test_cluster::TestCluster;
    use serde_json::json;

    #[test]
    fn reports_wake_no_group_and_name_the_offline_peer_of_a_stream() {
        let mut cluster = TestCluster::with_stream(json!({}));
        let (leader, follower) = (cluster.leading("S"), cluster.followers("S")[0]);
        // In the simulation, only the meta leader notices that a server has gone, so move the meta
        // leadership to this server.
        cluster.make_meta_leader(leader);
        cluster.wait_until("quiescence", |cluster| cluster.awake_members() == 0);
        let shard = cluster.running(leader);
        let groups = shard
            .group_reports(|asset, _| asset.stream == "S", cluster.true_now())
            .expect("a cluster");
        assert!(
            matches!(&groups[..], [it] if it.size == 3 && it.leader == Some(it.id)),
            "{groups:?}"
        );
        assert!(shard.degraded_streams(cluster.true_now()).is_empty());
        assert_eq!(cluster.awake_members(), 0);
        cluster.take_down(follower);
        let degraded = cluster.running(leader).degraded_streams(cluster.true_now());
        assert!(
            matches!(&degraded[..], [it] if it.offline.len() == 1 && !it.unavailable),
            "{degraded:?}"
        );
    }
}
