//! The cluster data for monitoring: `meta_cluster`, `/raftz`, the peers in `/jsz`, and the streams
//! that the metrics count as degraded.
//!
//! Every report is this server's view. Only a group's leader knows the progress of the other
//! members.
//!
//! Invariant: a report only reads, and wakes no quiescent group.

use crate::meta::assignment::StreamAssignment;
use crate::meta::convergence::Asset;
use crate::meta::group::Group;
use crate::meta::nodes::Nodes;
use crate::meta::{self, Assignments};
use crate::shard::ServerShard;
use crate::shard::assets::info::ClusterView;
use crate::shard::context::Services;
use crate::shard::control::asset;
use cluster_raft::types::PeerId;
use cluster_raft::{Raft, State};
use jetstream::shard::{AccountDetail, ConsumerRaftGroup, GroupId, StreamDetail};
use jetstream_api::responses::ReplicaInfo;
use jetstream_api::types::StreamState;
use jetstream_util::time::Time;
use jetstream_util::time::Timestamp;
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

impl ServerShard {
    /// Returns the report on the meta group, or `None` on a shard other than the meta shard.
    pub fn meta_report(&self, now: Timestamp) -> Option<MetaReport> {
        let cluster = self.meta_shard()?;
        Some(cluster.view(&self.engine, now).meta_report(cluster.state.router.waiting()))
    }

    /// Returns the assignments of the whole cluster, the known servers, and the members of the meta
    /// group. Returns `None` on a shard other than the meta shard. The assignments are shared, not
    /// copied.
    pub fn meta_state(&self) -> Option<(Assignments, Nodes, Vec<PeerId>)> {
        let Services { meta, nodes, groups, shards, .. } = &self.meta_shard()?.services;
        let members = shards.meta_members(meta, groups).to_vec();
        Some((meta.assignments().clone(), nodes.clone(), members))
    }

    /// Returns a value that is cheap to compute and that changes whenever the main fields of
    /// [`ServerShard::meta_report`] change. Returns `None` on a shard other than the meta shard.
    pub fn meta_fingerprint(&self) -> Option<(Option<PeerId>, bool, usize)> {
        let Services { meta, shards, .. } = &self.meta_shard()?.services;
        Some((meta.leader(), meta.leads(), shards.shared().ha_assets()))
    }

    /// Returns the numbers of streams and of consumers that this shard leads. Unreplicated streams
    /// and consumers count as led.
    pub fn leader_counts(&self) -> (usize, usize) {
        let totals = self.engine.totals();
        let Some(cluster) = self.cluster.as_deref() else {
            return (totals.streams, totals.consumers);
        };
        let (streams, consumers) = cluster.state.assets.replicas().follower_counts();
        (totals.streams.saturating_sub(streams), totals.consumers.saturating_sub(consumers))
    }

    /// Adds cluster data to an account's details: the API requests that other servers answered, the
    /// peers of each stream and consumer and, if `raft` is set, the names of their groups. A
    /// standalone server adds nothing.
    pub fn add_cluster_details(&self, account: &mut AccountDetail, raft: bool, now: Timestamp) {
        let Some(cluster) = self.cluster.as_deref() else { return };
        let view = cluster.view(&self.engine, now);
        let (total, errors) = cluster.state.usage.remote_api_counts(&account.id);
        account.api.total = account.api.total.saturating_add(total);
        account.api.errors = account.api.errors.saturating_add(errors);
        for stream in &mut account.stream_detail {
            view.add_details(&account.id, stream, raft);
        }
    }

    /// Returns reports on this shard's RAFT groups that `is_wanted` accepts by asset and group
    /// name. Returns `None` on a standalone server.
    pub fn group_reports(
        &self,
        mut is_wanted: impl FnMut(&Asset, &str) -> bool,
        now: Timestamp,
    ) -> Option<Vec<GroupReport>> {
        let cluster = self.cluster.as_deref()?;
        let view = cluster.view(&self.engine, now);
        let system = asset(&view.settings.system_account, "", None);
        let assets = view.assets.registry().iter();
        let assets = assets.map(|(id, found)| (id, &found.asset, found.group.as_str()));
        let meta = view.shards.is_meta_shard().then_some((view.meta.id(), &system, meta::NAME));
        let all = meta.into_iter().chain(assets);
        let wanted = all.filter(|(_, asset, name)| is_wanted(asset, name));
        Some(wanted.filter_map(|(id, asset, name)| view.group_report(id, asset, name)).collect())
    }

    /// Returns the streams that hash to this shard and have lagging or missing replicas on any
    /// server.
    pub fn degraded_streams(&self, now: Timestamp) -> Vec<DegradedStream> {
        let Some(cluster) = self.cluster.as_deref() else { return Vec::new() };
        let view = cluster.view(&self.engine, now);
        let all = view.meta.assignments().all().map(|stream| &stream.assignment);
        all.filter(|stream| self.engine.shard().holds(stream.account(), stream.name()))
            .filter_map(|stream| view.degraded(stream))
            .collect()
    }
}

impl ClusterView<'_> {
    /// Returns the peers of a group whose servers are offline.
    pub(crate) fn offline_peers(&self, group: &Group) -> Vec<PeerId> {
        group.peers.iter().copied().filter(|peer| !self.nodes.is_online(*peer)).collect()
    }

    fn meta_report(&self, pending: usize) -> MetaReport {
        let id = self.meta.id();
        let (raft, log) = (self.groups.raft(id), self.groups.log(id));
        let leader = raft.and_then(Raft::leader);
        let mut replicas = self.replica_infos(id, self.meta_members());
        replicas.retain(|replica| leader.is_none() || replica.name != self.settings.server_name);
        let pending_entries = raft.map_or(0, |raft| raft.last().index.0 - raft.log_start().index.0);

        MetaReport {
            name: self.settings.cluster.clone(),
            leader: leader.map(|leader| self.nodes.name(leader)).unwrap_or_default(),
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
            ha_assets: self.shards.shared().ha_assets(),
        }
    }

    fn add_details(&self, account: &str, stream: &mut StreamDetail, raft: bool) {
        let name = stream.name.as_str();
        stream.cluster = Some(self.cluster_info(&asset(account, name, None)));
        for consumer in stream.consumer_detail.iter_mut().chain(&mut stream.direct_consumer_detail)
        {
            let info = self.cluster_info(&asset(account, name, Some(&consumer.name)));
            consumer.cluster = Some(Box::new(info));
        }

        let Some(assigned) = self.meta.assignments().stream(account, name) else { return };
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

    fn group_report(&self, id: GroupId, asset: &Asset, name: &str) -> Option<GroupReport> {
        let (raft, log) = (self.groups.raft(id)?, self.groups.log(id)?);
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
                name: self.nodes.name(*peer),
                known: known.peers.contains(peer),
                online: self.nodes.is_online(*peer),
                lag: follower.map(|follower| follower.lag),
                silence: last_seen.map(|last_seen| self.time.saturating_sub(last_seen)),
            }
        };

        let running = self.assets.registry().get(id);
        let leads_meta = if id == self.meta.id() { self.meta.leader_since() } else { None };
        Some(GroupReport {
            name: name.to_owned(),
            asset: asset.clone(),
            traffic_account: self.groups.traffic_account(id).to_owned(),
            in_system_account: self.groups.traffic_account(id) == self.settings.system_account,
            id: self.own,
            state: raft.state(),
            size: raft.members().cluster_size,
            quorum: raft.quorum(),
            observer: raft.is_observer(),
            overrun: raft.is_overrun(),
            catching_up: self.is_catching_up(id, raft),
            damaged: raft.damaged(),
            committed: committed.0,
            applied: applied.0,
            leader: raft.leader(),
            leader_since: running
                .and_then(|group| group.leads)
                .map(|(_, since)| since)
                .or(leads_meta),
            // The meta group has no `has_had_leader` flag. It has had a leader if recovery of the
            // assignments has ended, because that recovery needs a leader.
            ever_had_leader: raft.leader().is_some()
                || running
                    .map_or(!self.meta.assignments().is_recovering(), |group| group.has_had_leader),
            term: hard_state.term.0,
            vote: hard_state.vote,
            last_term: raft.last().term.0,
            last_index: raft.last().index.0,
            log: log.state().clone(),
            log_failed: log.failure().is_some(),
            peers: raft
                .members()
                .peers
                .iter()
                .filter(|peer| **peer != self.own)
                .map(peer)
                .collect(),
        })
    }

    pub(super) fn degraded(&self, stream: &StreamAssignment) -> Option<DegradedStream> {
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
        let names = |peers: &[PeerId]| peers.iter().map(|peer| self.nodes.name(*peer)).collect();
        (unavailable || unplaced > 0 || !offline.is_empty() || !behind.is_empty()).then(|| {
            DegradedStream {
                account: stream.account().to_owned(),
                name: stream.name().to_owned(),
                replicas,
                leader: leader.map(|leader| self.nodes.name(leader)).unwrap_or_default(),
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
        let own = self.is_catching_up(id, raft).then_some(self.own);
        followers.map(|follower| follower.peer).chain(own).collect()
    }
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
        let groups =
            shard.group_reports(|asset, _| asset.stream == "S", cluster.now).expect("a cluster");
        assert!(
            matches!(&groups[..], [it] if it.size == 3 && it.leader == Some(it.id)),
            "{groups:?}"
        );
        assert!(shard.degraded_streams(cluster.now).is_empty());
        assert_eq!(cluster.awake_members(), 0);
        cluster.take_down(follower);
        let degraded = cluster.running(leader).degraded_streams(cluster.now);
        assert!(
            matches!(&degraded[..], [it] if it.offline.len() == 1 && !it.unavailable),
            "{degraded:?}"
        );
    }
}
