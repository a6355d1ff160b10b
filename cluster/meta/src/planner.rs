//! The meta leader's decisions about peers: where a new asset is placed, and how an assignment
//! changes when a stream is scaled, is moved or loses a peer.
//!
//! Peers are never changed in a single step. The planner records the target as the group's *desired
//! state*, and [`convergence`](super::convergence) reaches it step by step.

use super::assignment::{ConsumerAssignment, ProposedConfig, StreamAssignment};
use super::assignments::Stream;
use super::group::{DesiredState, Group, Origin};
use super::op::Op;
use super::placement::{Choice, ChosenPeers, PlacementError, Requirements, shuffle};
use cluster_raft::types::PeerId;
use jetstream_api::config::{ConsumerConfig, RetentionPolicy, StorageType, StreamConfig};
use jetstream_api::error::{ApiError, ErrorKind};
use jetstream_api::remote;
use jetstream_util::random::Random;

/// Computes new assignments for the meta leader.
pub struct Planner<'a> {
    /// The servers to choose from.
    pub choice: Choice<'a>,
    /// Used to break ties, and to generate names and ids.
    pub random: &'a mut Random,
}

/// How a peer leaves a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Departure {
    /// The peer leaves immediately, and the other peers may continue without it.
    Remove,
    /// The peer leaves after its replacement has the data.
    Evacuate,
}

/// `num_replicas` as a count of peers.
pub fn count(replicas: i64) -> usize {
    usize::try_from(replicas).unwrap_or(1).max(1)
}

/// A new group name; `kind` is `S` for streams and `C` for consumers.
pub fn group_name(kind: char, peers: usize, storage: StorageType, random: &mut Random) -> String {
    let letter = match storage {
        StorageType::File => 'F',
        StorageType::Memory => 'M',
    };
    let mut name = format!("{kind}-R{peers}{letter}-");
    random.append_name(8, &mut name);
    name
}

/// Returns the number of replicas that a consumer needs. With interest or work-queue retention, the
/// consumer must be on every peer of the stream.
pub fn consumer_replicas(config: &ConsumerConfig, stream: &StreamConfig) -> usize {
    match stream.retention {
        RetentionPolicy::Limits => count(config.replicas(stream)),
        _ => count(stream.num_replicas),
    }
}

impl StreamAssignment {
    /// The configured number of replicas.
    pub fn replicas(&self) -> usize {
        count(self.stream.config.num_replicas)
    }

    /// The peers that the stream has when its current change is complete.
    pub fn target_peers(&self) -> &[PeerId] {
        self.group.target(self.replicas())
    }

    /// Returns whether the stream is moving, either through a desired state or, as in version 2.14,
    /// by listing more peers than replicas.
    pub fn is_moving(&self) -> bool {
        match &self.group.desired {
            Some(desired) => desired.is_move,
            None => self.group.peers.len() > self.replicas(),
        }
    }

    /// Whether a change of peers of any kind is under way.
    pub fn is_changing(&self) -> bool {
        self.group.desired.is_some() || self.is_moving()
    }

    /// Whether the change in progress is known to add a replica on the server `peer`.
    pub fn is_joining(&self, peer: PeerId) -> bool {
        self.group.desired.as_ref().is_some_and(|desired| {
            let before = desired.origin.as_ref().map_or(&self.group.peers, |origin| &origin.peers);
            let is_destination = desired.paced_move.is_some_and(|it| it.to == Some(peer));
            is_destination || (desired.peers.contains(&peer) && !before.contains(&peer))
        })
    }

    /// Returns whether the assignment shows that `group`, which belongs to this stream or to one of
    /// its consumers, has no quorum without its `offline` peers. A changing group continues without
    /// a new peer that is offline, so such a peer is not counted. Whether the group has actually
    /// stalled on that new peer is known only to the group's members.
    pub fn lacks_quorum(&self, group: &Group, offline: &[PeerId]) -> bool {
        let online = group.peers.iter().filter(|peer| !offline.contains(peer));
        // An evacuation records no origin. However, if the group had only one peer, `preferred`
        // names that peer, so all other peers are new.
        let is_new = |peer: PeerId| {
            group.desired.as_ref().is_some_and(|desired| {
                self.is_joining(peer) || desired.preferred.is_some_and(|only| only != peer)
            })
        };
        let missing = offline.iter().filter(|peer| !is_new(**peer));
        missing.count() >= online.count()
    }

    /// Returns the configuration that replicas run with. A new placement or retention policy takes
    /// effect only when the peers satisfy it.
    pub fn running_config(&self) -> StreamConfig {
        let mut config = self.stream.config.clone();
        if let Some(origin) = self.group.desired.as_ref().and_then(|d| d.origin.as_ref()) {
            config.placement = origin.placement.clone().or(config.placement);
            config.retention = origin.retention.unwrap_or(config.retention);
        }
        config
    }

    /// Returns the state to revert to if a change that begins now is cancelled.
    fn as_origin(&self) -> Origin {
        let (config, group) = (&self.stream.config, &self.group);
        let (peers, cluster) = match &group.desired {
            Some(desired) => (desired.peers.clone(), &desired.cluster),
            None => (group.peers.iter().copied().take(self.replicas()).collect(), &group.cluster),
        };
        Origin {
            peers,
            cluster: cluster.clone(),
            replicas: config.num_replicas,
            placement: config.placement.clone(),
            ..Origin::default()
        }
    }
}

impl Planner<'_> {
    fn place(
        &mut self,
        config: &StreamConfig,
        replicas: usize,
        clusters: &[String],
        (present, ignored): (&[PeerId], &[PeerId]),
    ) -> Result<ChosenPeers, PlacementError> {
        let wanted = Requirements {
            replicas,
            clusters,
            storage: config.storage,
            max_bytes: u64::try_from(remote::reserved_bytes(config)).unwrap_or(0),
            is_remote: remote::is_marked(config),
            tags: config.placement.as_ref().map_or(&[], |placement| &placement.tags),
            present,
            ignored,
        };
        self.choice.place(&wanted, self.random)
    }

    /// Chooses new peers for all replicas of a stream. The peers are in the cluster that the
    /// stream's placement names, or otherwise in the first cluster of `nearest` that has room.
    fn place_anew(
        &mut self,
        config: &StreamConfig,
        nearest: &[String],
    ) -> Result<ChosenPeers, ApiError> {
        let named = config.placement.as_ref().map(|placement| &placement.cluster);
        let named = named.filter(|cluster| !cluster.is_empty()).map(std::slice::from_ref);
        let replicas = count(config.num_replicas);
        self.place(config, replicas, named.unwrap_or(nearest), (&[], &[])).map_err(no_peers)
    }

    /// Creates the group of a new stream. `nearest` lists the client's cluster and its alternates.
    ///
    /// # Errors
    /// No cluster has enough suitable servers.
    pub fn stream_group(
        &mut self,
        config: &StreamConfig,
        nearest: &[String],
    ) -> Result<Group, ApiError> {
        let ChosenPeers { peers, cluster, preferred } = self.place_anew(config, nearest)?;
        let name = group_name('S', peers.len(), config.storage, self.random);
        Ok(Group { name, peers, storage: config.storage, cluster, preferred, ..Group::default() })
    }

    /// Returns the target cluster of a group.
    fn cluster_of(&self, group: &Group) -> String {
        let peers = group.target(group.peers.len());
        self.choice.nodes.cluster_of(group.target_cluster(), peers).to_owned()
    }

    /// Returns the peers in random order, except that online peers come first, starting with the
    /// peers that can serve immediately.
    fn online_first(&mut self, peers: &[PeerId]) -> Vec<PeerId> {
        let mut peers = peers.to_vec();
        shuffle(&mut peers, self.random);
        let nodes = self.choice.nodes;
        peers.sort_by_key(|peer| {
            (!nodes.is_online(*peer), nodes.is_avoided(*peer), nodes.is_refilling(*peer))
        });
        peers
    }

    /// As [`Planner::online_first`], for a consumer: the peers that can read its stream come first.
    fn readers_first(&mut self, stream: &StreamAssignment, peers: &[PeerId]) -> Vec<PeerId> {
        let mut peers = self.online_first(peers);
        let nodes = self.choice.nodes;
        peers
            .sort_by_key(|peer| (!nodes.is_online(*peer), nodes.cannot_read(*peer, &stream.group)));
        peers
    }

    /// The group of a new consumer, among the peers of its stream.
    ///
    /// # Errors
    /// Too few of the stream's peers are online, or a peer has reached `max_ha_assets`.
    pub fn consumer_group(
        &mut self,
        stream: &StreamAssignment,
        config: &ConsumerConfig,
    ) -> Result<Group, ApiError> {
        let replicas = consumer_replicas(config, &stream.stream.config);
        // While the stream is changing its peers, the consumer starts on the peers that already
        // have the messages, and moves to the new peers later.
        let origin = stream.group.desired.as_ref().and_then(|desired| desired.origin.as_ref());
        let mut peers = self.readers_first(stream, &stream.group.peers);
        let is_new = |peer: &PeerId| {
            stream.is_joining(*peer) || origin.is_some_and(|it| !it.peers.contains(peer))
        };
        let leaves = |peer: &PeerId| !stream.target_peers().contains(peer);
        peers.sort_by_key(|peer| (!self.choice.nodes.is_online(*peer), is_new(peer), leaves(peer)));
        peers.truncate(replicas);

        let online = peers.iter().filter(|peer| self.choice.nodes.is_online(**peer)).count();
        let is_full = peers.len() > 1 && peers.iter().any(|peer| self.choice.is_full(*peer));
        if online <= peers.len() / 2 || is_full {
            return Err(ErrorKind::InsufficientResources.into());
        }

        let storage = if config.mem_storage { StorageType::Memory } else { stream.group.storage };
        Ok(Group {
            name: group_name('C', peers.len(), storage, self.random),
            storage,
            preferred: peers.first().copied(),
            peers,
            cluster: stream.group.cluster.clone(),
            ..Group::default()
        })
    }

    /// Returns `group` with `peers` as its desired state, and keeps the other fields of an
    /// unfinished change's desired state.
    fn retarget(&mut self, kind: char, group: &Group, peers: Vec<PeerId>, cluster: &str) -> Group {
        let mut next = group.clone();
        let before = next.desired.take();
        if before.is_none() {
            next.scale_up = false;
            next.preferred = None;
            if group.peers.len() == 1 && peers.len() > 1 {
                // A single replica has no log. The new name prevents an old log from being reused.
                next.name = group_name(kind, peers.len(), group.storage, self.random);
            }
        }

        let mut desired = before.unwrap_or_default();
        desired.id = self.random.id();
        desired.created = None;
        desired.paced_move = if desired.peers == peers { desired.paced_move } else { None };
        desired.scale_down = false;
        desired.preferred = if let [only] = group.peers[..] { Some(only) } else { None };
        // A removed peer cannot vote until it is assigned again, which requires a leader. The group
        // must therefore remain able to evict the peer, even if the peer is among the desired
        // `peers`.
        desired.removed.retain(|peer| !group.has(*peer));
        desired.peers = peers;
        cluster.clone_into(&mut desired.cluster);
        next.desired = Some(desired);
        next
    }

    /// Returns the new group of a stream whose configuration changes to `config`. `destination` is
    /// set if the request is a move.
    ///
    /// # Errors
    /// The change conflicts with a change in progress, or no suitable servers exist.
    pub fn update_stream(
        &mut self,
        old: &StreamAssignment,
        config: &StreamConfig,
        nearest: &[String],
        destination: Option<ChosenPeers>,
    ) -> Result<Group, ApiError> {
        let before = &old.stream.config;
        let moves = destination.is_some()
            || (config.placement.is_some() && config.placement != before.placement);
        let scales = config.num_replicas != before.num_replicas;
        if moves && scales {
            return Err(ErrorKind::StreamMoveAndScale.into());
        }
        if (moves || scales) && old.is_moving() {
            return Err(ErrorKind::StreamMoveInProgress.into());
        }
        if moves && old.group.desired.is_some() {
            return Err(ErrorKind::StreamReconfigureInProgress.into());
        }

        let target = old.target_peers();
        let cluster = &*self.cluster_of(&old.group);
        let replicas = count(config.num_replicas);
        let changes_retention = config.retention != before.retention;
        let mut group = if moves {
            let place = destination.map_or_else(|| self.place_anew(config, nearest), Ok)?;
            let mut group = self.retarget('S', &old.group, place.peers, &place.cluster);
            group.name.clone_from(&old.group.name);
            group
        } else if scales && replicas > target.len() {
            let clusters = [cluster.to_owned()];
            let place = self.place(config, replicas, &clusters, (target, &old.group.excluded));
            self.retarget('S', &old.group, place.map_err(no_peers)?.peers, cluster)
        } else if (scales || changes_retention) && old.group.is_replicated() {
            self.retarget('S', &old.group, target.to_vec(), cluster)
        } else {
            return Ok(Group { preferred: None, ..old.group.clone() });
        };

        if let Some(desired) = &mut group.desired {
            desired.is_move = moves || old.is_moving();
            desired.scale_down = desired.peers.len() > replicas;
            let origin = desired.origin.get_or_insert_with(|| old.as_origin());
            if config.retention == RetentionPolicy::Limits {
                origin.retention = None;
            } else if changes_retention {
                // Keep the old retention policy in force until the change is complete, because
                // messages may be removed for lack of interest only when every peer has every
                // consumer.
                origin.retention.get_or_insert(before.retention);
            }
        }
        Ok(group)
    }

    /// Chooses the destination of a stream that moves away from `source` (or from its first peer).
    /// The stream gets another server of its cluster if possible, and otherwise moves as a whole to
    /// another cluster. `tags` are required in addition to the tags of the stream's placement.
    ///
    /// # Errors
    /// `source` is not a peer of the stream, or no suitable servers exist.
    pub fn destination(
        &mut self,
        stream: &StreamAssignment,
        source: Option<PeerId>,
        tags: Vec<String>,
    ) -> Result<ChosenPeers, ApiError> {
        let mut config = stream.stream.config.clone();
        config.placement.get_or_insert_default().tags.extend(tags);
        let peers = stream.target_peers();
        let cluster = &*self.cluster_of(&stream.group);
        let source = source.or(peers.first().copied()).filter(|source| peers.contains(source));
        let source = source.ok_or(ErrorKind::ClusterPeerNotMember)?;
        let kept: Vec<PeerId> = peers.iter().copied().filter(|peer| *peer != source).collect();
        let replicas = stream.replicas();

        let nearby = self.place(&config, replicas, &[cluster.to_owned()], (&kept, &[source]));
        let mut others = self.choice.nodes.clusters();
        others.retain(|other| other != cluster);
        nearby
            .or_else(|here| {
                let elsewhere = self.place(&config, replicas, &others, (&[], &[]));
                elsewhere.map_err(|there| here.and(there))
            })
            .map_err(no_peers)
    }

    /// Returns the assignment that reverts the stream's change in progress, or `None` if there is
    /// no state to revert to.
    pub fn cancel(&mut self, old: &StreamAssignment) -> Option<StreamAssignment> {
        let origin = match &old.group.desired {
            Some(desired) => desired.origin.clone()?,
            None if old.is_moving() => old.as_origin(),
            None => return None,
        };

        let mut config = old.stream.config.clone();
        config.num_replicas = origin.replicas;
        config.placement.clone_from(&origin.placement);
        config.retention = origin.retention.unwrap_or(config.retention);
        // Leave out the servers that have left the cluster meanwhile, because they would never join
        // the group.
        let mut peers = origin.peers.clone();
        peers.retain(|peer| self.choice.members.contains(peer));
        if peers.is_empty() {
            return None;
        }

        let mut group = self.retarget('S', &old.group, peers, &origin.cluster);
        if let Some(desired) = &mut group.desired {
            desired.is_move = old.is_moving();
            desired.origin = Some(origin);
        }
        Some(StreamAssignment { stream: ProposedConfig::new(config), group, ..old.clone() })
    }

    /// Returns the stream's group without the peers in `leaving`. As many missing replicas as
    /// possible are placed on servers that are not in `ignored`. Returns `None` if the group would
    /// be unchanged or would have no peer.
    pub fn replace_peers(
        &mut self,
        old: &StreamAssignment,
        leaving: &[PeerId],
        departure: Departure,
        ignored: &[PeerId],
    ) -> Option<Group> {
        let target = old.target_peers();
        let mut cluster = self.cluster_of(&old.group);
        let kept: Vec<PeerId> = target.iter().copied().filter(|p| !leaving.contains(p)).collect();
        let mut excluded = old.group.excluded.clone();
        excluded.retain(|peer| self.choice.members.contains(peer));
        let skipped = [leaving, ignored, &excluded].concat();
        let clusters = [cluster.clone()];
        let replicas = old.replicas();
        let placed = (kept.len() + 1..=replicas).rev().find_map(|size| {
            self.place(&old.stream.config, size, &clusters, (&kept, &skipped)).ok()
        });
        let mut peers = placed.map_or(kept, |place| place.peers);
        if peers.is_empty() && departure == Departure::Remove {
            // A move has lost its last possible destination, so the stream stays where it is.
            peers.extend(old.group.peers.iter().copied().filter(|peer| !leaving.contains(peer)));
            cluster.clone_from(&old.group.cluster);
        }

        let drops = departure == Departure::Remove && leaving.iter().any(|p| old.group.has(*p));
        if peers.is_empty() || (peers == target && !drops) {
            return None;
        }

        let mut group = self.retarget('S', &old.group, peers, &cluster);
        if let Some(desired) = &mut group.desired {
            desired.is_move = old.is_moving();
            desired.scale_down = desired.peers.len() > replicas;
            group.excluded = if desired.peers.len() < replicas { excluded } else { Vec::new() };
        }
        if departure == Departure::Remove {
            self.drop_peers('S', &mut group, leaving);
        }
        Some(group)
    }

    /// Immediately removes peers from a group, if the group has a desired state. If no peer is
    /// left, a new group starts on the desired peers.
    fn drop_peers(&mut self, kind: char, group: &mut Group, dropped: &[PeerId]) {
        let Some(desired) = &mut group.desired else { return };
        group.peers.retain(|peer| !dropped.contains(peer));
        desired.preferred = desired.preferred.filter(|peer| !dropped.contains(peer));
        desired.removed.retain(|peer| !dropped.contains(peer));
        desired.removed.extend(dropped);
        if group.peers.is_empty() {
            *group = Group {
                name: group_name(kind, desired.peers.len(), group.storage, self.random),
                peers: desired.peers.clone(),
                storage: group.storage,
                cluster: desired.cluster.clone(),
                ..Group::default()
            };
        }
    }

    /// Returns a consumer's group resized to `replicas` peers, excluding the peer `leaving`.
    ///
    /// # Errors
    /// The consumer's stream has too few other peers.
    pub fn resize_consumer(
        &mut self,
        stream: &StreamAssignment,
        group: &Group,
        replicas: usize,
        leaving: Option<PeerId>,
    ) -> Result<Group, ApiError> {
        let mut peers = group.target(group.peers.len()).to_vec();
        peers.retain(|peer| Some(*peer) != leaving);
        let mut others = self.readers_first(stream, stream.target_peers());
        others.retain(|peer| !peers.contains(peer) && Some(*peer) != leaving);
        peers.extend(others.into_iter().take(replicas.saturating_sub(peers.len())));
        if peers.len() < replicas {
            return Err(ErrorKind::ConsumerReplicasExceedsStream.into());
        }
        let mut next = self.retarget('C', group, peers, group.target_cluster());
        if let Some(desired) = &mut next.desired {
            desired.scale_down = desired.peers.len() > replicas;
        }
        Ok(next)
    }

    /// Returns a consumer's group with the peer `leaving` replaced by another peer of the stream.
    ///
    /// # Errors
    /// The consumer's stream has no other peer.
    pub fn replace_consumer_peer(
        &mut self,
        stream: &StreamAssignment,
        old: &ConsumerAssignment,
        leaving: PeerId,
        departure: Departure,
    ) -> Result<Group, ApiError> {
        let replicas = consumer_replicas(&old.consumer.config, &stream.stream.config);
        let mut group = self.resize_consumer(stream, &old.group, replicas, Some(leaving))?;
        if departure == Departure::Remove {
            self.drop_peers('C', &mut group, &[leaving]);
        }
        Ok(group)
    }

    /// Returns the operation that moves a consumer onto the target peers of its stream, if a move
    /// is needed.
    pub fn remap_consumer(
        &mut self,
        old: &ConsumerAssignment,
        stream: &StreamAssignment,
    ) -> Option<Op> {
        if old.consumer.unsupported().is_some() {
            return None;
        }

        let group = &old.group;
        let hosts = stream.target_peers();
        let wanted = consumer_replicas(&old.consumer.config, &stream.stream.config);
        let current = group.target(group.peers.len());
        let dropped: Vec<PeerId> =
            group.peers.iter().copied().filter(|peer| !stream.group.has(*peer)).collect();
        // The consumers have no target until the stream has chosen which peers stay.
        let is_choosing = |group: &Group| group.desired.as_ref().is_some_and(|d| d.scale_down);
        let fits = current.iter().all(|peer| hosts.contains(peer))
            && (current.len() == wanted.min(hosts.len()) || is_choosing(group));
        if dropped.is_empty() && (fits || is_choosing(&stream.group)) {
            return None;
        }

        let mut peers = self.readers_first(stream, hosts);
        peers.sort_by_key(|peer| !current.contains(peer));
        peers.truncate(wanted);
        let mut config = old.consumer.config.clone();
        let mut next = ConsumerAssignment { reply: String::new(), state: None, ..old.clone() };
        if dropped.len() == group.peers.len() && !config.is_durable() {
            return Some(Op::RemoveConsumer(next));
        }

        next.group = self.retarget('C', group, peers, stream.group.target_cluster());
        self.drop_peers('C', &mut next.group, &dropped);
        let replicas = i64::try_from(wanted).unwrap_or(i64::MAX);
        if config.num_replicas != 0 && config.num_replicas != replicas {
            config.num_replicas = replicas;
            next.consumer = ProposedConfig::new(config);
        }
        Some(Op::AssignConsumer(next))
    }

    /// Removes the servers of version 2.14 from `group`, the new group of a `stream` that is
    /// scaling down to one replica. Such a server stops replicating as soon as the configuration
    /// has one replica, while the other peers still rely on it. The remaining peers then scale down
    /// step by step.
    ///
    /// # Errors
    /// The 2.14 servers form a quorum of the stream or of a durable consumer, so they may have the
    /// only copies of acknowledged data. Also fails if a remaining peer is offline or another
    /// change is in progress.
    pub fn drop_old_peers(&mut self, stream: &Stream, group: &mut Group) -> Result<(), ApiError> {
        let nodes = self.choice.nodes;
        let before = &stream.assignment.group;
        let can_do_without = |group: &Group| {
            let others = group.peers.iter().filter(|peer| !nodes.is_old(**peer));
            let online = others.clone().filter(|peer| nodes.is_online(**peer)).count();
            group.desired.is_none() && online == others.count() && 2 * online >= group.peers.len()
        };
        let refuse = |what: &str| {
            Err(ErrorKind::StreamUpdate.with(format!(
                "scaling to a single replica needs version 2.15 on half of the peers of {what}, all of them online"
            )))
        };

        if !can_do_without(before) {
            return refuse("the stream");
        }
        let mut durables = stream.consumers.values().filter(|c| c.consumer.config.is_durable());
        if let Some(consumer) = durables.find(|consumer| !can_do_without(&consumer.group)) {
            return refuse(&format!("consumer {:?}", consumer.name));
        }

        let old: Vec<PeerId> = before.peers.iter().copied().filter(|p| nodes.is_old(*p)).collect();
        if let Some(desired) = &mut group.desired {
            desired.peers.retain(|peer| !old.contains(peer));
            desired.scale_down = desired.peers.len() > 1;
        }
        self.drop_peers('S', group, &old);
        Ok(())
    }

    /// Rewrites a desired state for servers of version 2.14, which do not support desired states.
    /// New peers are listed immediately, and the peers that leave are listed before the peers that
    /// stay.
    pub fn without_desired_state(&mut self, group: &mut Group, replicas: usize) {
        let Some(desired) = group.desired.take() else { return };
        let DesiredState { mut peers, cluster, preferred, scale_down, .. } = *desired;
        if scale_down {
            peers = self.online_first(&peers);
            let nodes = self.choice.nodes;
            peers.sort_by_key(|peer| (!nodes.is_online(*peer), nodes.is_old(*peer)));
            peers.truncate(replicas);
        }
        group.scale_up = peers.iter().any(|peer| !group.has(*peer));
        group.preferred = preferred;
        let is_complete = peers.len() >= replicas;
        group.peers.retain(|peer| is_complete && !peers.contains(peer));
        if group.peers.is_empty() {
            group.cluster = cluster;
        }
        group.peers.extend(peers);
    }
}

fn no_peers(reasons: PlacementError) -> ApiError {
    ErrorKind::ClusterNoPeers.with(reasons)
}

#[cfg(test)]
mod tests;
