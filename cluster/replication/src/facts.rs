//! What a shard knows about its cluster.
//!
//! Invariant: only the meta shard learns new facts. A stream shard has a copy, which it changes
//! only on the meta shard's command, and which its parts only read.

use crate::changes::ChangeQueue;
use crate::settings::Settings;
use crate::shared::SharedState;
use crate::start_time::StartTime;
use cluster_meta::Assignments;
use cluster_meta::assignment::{ConsumerAssignment, StreamAssignment};
use cluster_meta::convergence::Asset;
use cluster_meta::group::Group;
use cluster_meta::nodes::{Nodes, peer_id};
use cluster_meta::planner::consumer_replicas;
use cluster_raft::types::{PeerId, Position};
use jetstream::shard::{Shard, ShardId};
use jetstream_disk::FileName;
use jetstream_util::time::{Instant, Now, Time, Timestamp};
use std::path::PathBuf;
use std::sync::Arc;

/// The settings, the servers and the assignments, as one shard knows them.
pub struct ClusterFacts {
    /// The settings of this server.
    pub settings: Settings,
    /// The peer id of this server.
    pub own: PeerId,
    /// The hash of this server's id, which distinguishes its subjects from those of an earlier process.
    pub process: PeerId,
    /// The place of this shard among the server's shards.
    pub shard: ShardId,
    /// When this server started, which is the zero of its monotonic time.
    pub since: Instant,
    /// The known servers, including this server.
    pub nodes: Nodes,
    /// The committed assignments. A stream shard has the assignments of all streams, and of its own
    /// consumers.
    pub assignments: Assignments,
    /// How much of the meta log `assignments` contains.
    pub progress: MetaProgress,
    /// The state of the meta group that the meta shard last sent to the stream shards.
    pub view: MetaView,
    /// The reason why this server has left the cluster's JetStream. A server that has left still
    /// relays the requests of its clients.
    pub disabled: Option<String>,
    /// Whether the meta group has received a message with another cluster id.
    pub has_met_foreign_group: bool,
    /// The counters and budgets of the whole server.
    pub shared: Arc<SharedState>,
    logs_dir: PathBuf,
}

/// The state of the meta group that stream shards need to know.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MetaView {
    /// The meta leader, if one is known.
    pub leader: Option<PeerId>,
    /// The members of the meta group.
    pub members: Vec<PeerId>,
    /// Whether this server is the meta leader and is ready to serve.
    pub is_led_here: bool,
    /// Whether the meta group is leaderless, as the meta shard judges it.
    pub is_leaderless: bool,
    /// Whether this server has applied every assignment that a client may know about. Also true
    /// while there is no meta leader, because no new assignments can be made then.
    pub is_current: bool,
}

/// How much of the meta log a shard has received. An entry may hold several changes.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct MetaProgress {
    /// The shard has received no change from an entry after this position.
    pub begun: Position,
    /// The shard has received all changes up to this position.
    pub completed: Position,
}

impl ClusterFacts {
    /// Returns what the shard of `engine` knows when its server starts at `now`.
    pub fn new(
        settings: Settings,
        engine: &Shard,
        shared: Arc<SharedState>,
        now: Now,
    ) -> ClusterFacts {
        let mut nodes = Nodes::default();
        nodes.insert(settings.own_node());
        ClusterFacts {
            own: peer_id(&settings.server_name),
            process: peer_id(&settings.server_id),
            shard: engine.shard(),
            since: now.steady,
            nodes,
            assignments: Assignments::recovering(),
            progress: MetaProgress::default(),
            view: MetaView::default(),
            disabled: None,
            has_met_foreign_group: false,
            shared,
            logs_dir: settings.logs_dir(engine),
            settings,
        }
    }

    /// Forgets all that the meta log has said, because the meta group starts again.
    pub fn forget_meta_log(&mut self) {
        self.assignments = Assignments::recovering();
        self.progress = MetaProgress::default();
        self.has_met_foreign_group = false;
    }

    /// Returns the monotonic time at `now`.
    pub fn uptime(&self, now: Now) -> Time {
        now.steady.saturating_since(self.since)
    }

    /// Returns whether this server has left the cluster's JetStream.
    pub fn is_disabled(&self) -> bool {
        self.disabled.is_some()
    }

    /// Returns whether this server started after `created`, the creation time of an asset.
    pub fn started_after(&self, created: Timestamp, now: Now) -> bool {
        let since = now.timestamp_of(self.since);
        let uptime = now.steady.saturating_since(self.since);
        let leader = self.view.leader.filter(|leader| *leader != self.own);
        StartTime { since, uptime, nodes: &self.nodes, leader }.is_after(created)
    }

    /// Returns whether a peer is reachable, speaks our peer protocol, and has reported that its
    /// JetStream is running.
    pub fn has_extensions(&self, peer: PeerId) -> bool {
        self.nodes.get(peer).is_some_and(|node| {
            node.is_reachable && node.is_ours() && (node.room.is_some() || peer == self.own)
        })
    }

    /// Returns the directory of a group's log. The group name is escaped, because it may come from
    /// a peer.
    pub fn log_dir(&self, group: &str) -> PathBuf {
        self.logs_dir().join(FileName::of(group))
    }

    /// Returns the directory of the RAFT logs.
    pub fn logs_dir(&self) -> PathBuf {
        self.logs_dir.clone()
    }

    /// Returns whether this shard has carried out every assignment that a client may know about.
    /// `is_settling` means that the shard is looking for orphans, or is changing which groups it may
    /// lead.
    pub fn trusts_assignments(&self, is_settling: bool, changes: &ChangeQueue) -> bool {
        self.view.is_current
            && !self.assignments.is_recovering()
            && !changes.has_queued()
            && !is_settling
    }

    /// Returns the assigned group of an asset and the number of replicas that the asset should
    /// have, or `None` if the asset is not assigned.
    pub fn assigned_group(&self, asset: &Asset) -> Option<(&Group, usize)> {
        let stream = self.assignments.stream(&asset.account, &asset.stream)?;
        let parent = &stream.assignment;
        let Some(name) = &asset.consumer else { return Some((&parent.group, parent.replicas())) };
        let consumer = stream.consumers.get(name)?;
        // While the stream is changing its peers, a consumer keeps its current number of replicas
        // until the meta leader assigns its new peers.
        let waits = parent.group.desired.is_some()
            && consumer.group.desired.is_none()
            && !self.follows_in_the_old_way(consumer, parent);
        let replicas = consumer_replicas(&consumer.consumer.config, &parent.stream.config);
        Some((&consumer.group, if waits { consumer.group.peers.len() } else { replicas }))
    }

    /// Returns whether a consumer is moving to its stream's target peers without a desired state,
    /// because the stream has a peer of version 2.14. The stream itself can still have a desired
    /// state, because a Go leader of version 2.15 requests it.
    pub fn follows_in_the_old_way(
        &self,
        consumer: &ConsumerAssignment,
        stream: &StreamAssignment,
    ) -> bool {
        let group = &consumer.group;
        let replicas = consumer_replicas(&consumer.consumer.config, &stream.stream.config);
        group.desired.is_none()
            && group.peers.len() > replicas
            && self.nodes.has_old_peer(&stream.group)
            && !stream.group.desired.as_ref().is_some_and(|desired| desired.scale_down)
            && group.peers.iter().all(|peer| stream.group.has(*peer))
            && group.target(replicas).iter().all(|peer| stream.target_peers().contains(peer))
    }
}
