//! Chooses the servers for a stream.

use super::nodes::{Node, Nodes, REMOTE_PROTOCOL};
use cluster_raft::types::PeerId;
use jetstream_api::config::{StorageType, StreamConfig};
use jetstream_api::remote::reserved_bytes;
use jetstream_util::random::Random;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The tag that excludes a server from placement.
const EXCLUDED: &str = "!jetstream";

/// The requirements that a stream has for its servers.
#[derive(Clone, Debug, Default)]
pub struct Requirements<'a> {
    /// The number of servers to choose.
    pub replicas: usize,
    /// The acceptable clusters, in order of preference. All peers are chosen from the same one.
    pub clusters: &'a [String],
    /// The stream's storage type.
    pub storage: StorageType,
    /// The bytes that the stream needs on each server; 0 if it reserves none.
    pub max_bytes: u64,
    /// Whether the stream is [marked](jetstream_api::remote::is_marked) for remote storage.
    pub is_remote: bool,
    /// Tags that the servers must have. A tag with the prefix `!` names a tag that the servers must
    /// not have.
    pub tags: &'a [String],
    /// The stream's current servers, which remain its peers.
    pub present: &'a [PeerId],
    /// Servers that must not be chosen.
    pub ignored: &'a [PeerId],
}

/// The placement rules in this server's configuration.
#[derive(Clone, Debug, Default)]
pub struct Rules {
    /// No two peers of a stream may share a tag with this prefix. Empty disables the rule.
    pub unique_tag: String,
    /// The maximum number of RAFT groups per server; 0 for no limit.
    pub max_ha_assets: usize,
}

/// The load that is assigned to one server. Unlike the server's statistics, it is never out of
/// date.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// The number of streams on the server.
    pub streams: usize,
    /// The number of replicated streams on the server.
    pub replicated: usize,
    /// The number of the server's RAFT groups, without the meta group.
    pub groups: usize,
    /// The sum of `max_bytes` of the server's streams in memory.
    pub reserved_memory: u64,
    /// The sum of the bytes that the server's streams in files reserve.
    pub reserved_storage: u64,
}

/// The load of each server.
pub type Loads = BTreeMap<PeerId, Load>;

impl Load {
    pub(super) fn add_stream(&mut self, config: &StreamConfig, is_replicated: bool) {
        self.streams += 1;
        self.replicated += usize::from(is_replicated);
        self.groups += usize::from(is_replicated);
        let reserved = match config.storage {
            StorageType::File => &mut self.reserved_storage,
            StorageType::Memory => &mut self.reserved_memory,
        };
        *reserved = reserved.saturating_add(u64::try_from(reserved_bytes(config)).unwrap_or(0));
    }
}

/// The reasons why placement failed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlacementError {
    offline: bool,
    excluded: bool,
    storage: bool,
    not_unique: bool,
    other: bool,
    no_jetstream: bool,
    missing_tags: Vec<String>,
    excluded_tags: Vec<String>,
    /// The names of the servers that cannot run a stream with remote blocks.
    without_remote: Vec<String>,
}

impl PlacementError {
    /// Merges the reasons of two attempts.
    #[must_use]
    pub fn and(mut self, other: PlacementError) -> PlacementError {
        self.offline |= other.offline;
        self.excluded |= other.excluded;
        self.storage |= other.storage;
        self.not_unique |= other.not_unique;
        self.other |= other.other;
        self.no_jetstream |= other.no_jetstream;
        for (own, others) in [
            (&mut self.missing_tags, other.missing_tags),
            (&mut self.excluded_tags, other.excluded_tags),
            (&mut self.without_remote, other.without_remote),
        ] {
            own.extend(others);
            own.sort_unstable();
            own.dedup();
        }
        self
    }
}

impl fmt::Display for PlacementError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("no suitable peers for placement")?;
        for (holds, text) in [
            (self.offline, "peer offline"),
            (self.excluded, "exclude tag set"),
            (self.storage, "insufficient storage"),
            (self.not_unique, "server tag not unique"),
            (self.other, "miscellaneous issue"),
            (self.no_jetstream, "jetstream not enabled in cluster"),
        ] {
            if holds {
                write!(f, ", {text}")?;
            }
        }
        for (names, text) in [
            (&self.missing_tags, "tags not matched"),
            (&self.excluded_tags, "tags excluded"),
            (&self.without_remote, "no remote_storage on"),
        ] {
            if !names.is_empty() {
                let names: Vec<String> = names.iter().map(|name| format!("'{name}'")).collect();
                write!(f, ", {text} [{}]", names.join(", "))?;
            }
        }
        Ok(())
    }
}

impl std::error::Error for PlacementError {}

/// The servers that were chosen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChosenPeers {
    /// The peers, existing ones first.
    pub peers: Vec<PeerId>,
    /// The cluster of the peers.
    pub cluster: String,
    /// The preferred first leader.
    pub preferred: Option<PeerId>,
}

/// The inputs of placement.
pub struct Choice<'a> {
    /// The members of the meta group.
    pub members: &'a [PeerId],
    /// The peer table.
    pub nodes: &'a Nodes,
    /// See [`Assignments::loads`](super::assignments::Assignments::loads).
    pub loads: &'a Loads,
    /// The configured placement rules.
    pub rules: &'a Rules,
}

impl Choice<'_> {
    /// The servers for a stream.
    ///
    /// # Errors
    /// No cluster has enough suitable servers. The error lists every reason for which a server was
    /// rejected.
    pub fn place(
        &self,
        wanted: &Requirements<'_>,
        random: &mut Random,
    ) -> Result<ChosenPeers, PlacementError> {
        let mut reasons = PlacementError::default();
        for cluster in wanted.clusters {
            if let Some(peers) = self.within(cluster, wanted, random, &mut reasons) {
                let preferred = self.preferred(&peers, random);
                return Ok(ChosenPeers { peers, cluster: cluster.clone(), preferred });
            }
        }
        Err(reasons)
    }

    fn within(
        &self,
        cluster: &str,
        wanted: &Requirements<'_>,
        random: &mut Random,
        reasons: &mut PlacementError,
    ) -> Option<Vec<PeerId>> {
        let mut members = self.members.to_vec();
        shuffle(&mut members, random);
        let mut found: Vec<(PeerId, &Node)> = Vec::new();
        for peer in members {
            let Some(node) = self.nodes.get(peer) else {
                reasons.other = true;
                continue;
            };
            if node.cluster != cluster
                || wanted.ignored.contains(&peer)
                || wanted.present.contains(&peer)
            {
                continue;
            }
            if self.fits((peer, node), wanted, reasons) {
                found.push((peer, node));
            }
        }

        let room = |(peer, node): &(PeerId, &Node)| self.available(*peer, node, wanted.storage);
        // Servers whose free space differs by a few percent count as equal; otherwise one of them
        // would get every stream.
        let max = found.iter().map(room).max().unwrap_or(0);
        found.sort_by_key(|found @ (peer, node)| {
            (!node.online, (max - room(found)) / (max / 32).max(1), self.load(*peer).streams)
        });
        // The sorts are stable, so each sort takes precedence over the previous sorts.
        if wanted.replicas > 1 {
            found.sort_by_key(|(peer, node)| (!node.online, self.load(*peer).replicated));
        }
        found.sort_by_key(|(peer, node)| (!node.online, self.nodes.is_avoided(*peer)));
        self.keep_unique(&mut found, wanted, reasons);

        let missing = wanted.replicas.saturating_sub(wanted.present.len());
        let online = found.iter().filter(|(_, node)| node.online).count() + wanted.present.len();
        let lacks_quorum = online < wanted.replicas / 2 + 1;
        if found.len() < missing || lacks_quorum {
            let is_in_cluster =
                |peer: &PeerId| self.nodes.get(*peer).is_some_and(|n| n.cluster == cluster);
            let has_servers = self.nodes.iter().any(|(_, node)| node.cluster == cluster);
            reasons.no_jetstream |= has_servers && !self.members.iter().any(is_in_cluster);
            reasons.offline |= found.len() >= missing;
            return None;
        }

        let new = found.into_iter().map(|(peer, _)| peer).take(missing);
        Some(wanted.present.iter().copied().chain(new).collect())
    }

    /// Whether a server is online and may join the present peers of a stream.
    pub(super) fn accepts(&self, peer: PeerId, wanted: &Requirements<'_>) -> bool {
        let Some(node) = self.nodes.get(peer).filter(|node| node.online) else { return false };
        let reasons = &mut PlacementError::default();
        let is_near = self.members.contains(&peer) && wanted.clusters.contains(&node.cluster);
        if !is_near || !self.fits((peer, node), wanted, reasons) {
            return false;
        }

        let mut found = vec![(peer, node)];
        self.keep_unique(&mut found, wanted, reasons);
        !found.is_empty()
    }

    pub(super) fn load(&self, peer: PeerId) -> Load {
        self.loads.get(&peer).copied().unwrap_or_default()
    }

    /// Returns the number of bytes that are available for another stream on a server.
    fn available(&self, peer: PeerId, node: &Node, storage: StorageType) -> u64 {
        let reserved = match storage {
            StorageType::File => self.load(peer).reserved_storage,
            StorageType::Memory => self.load(peer).reserved_memory,
        };
        node.available(storage, reserved)
    }

    /// Whether a server has as many replicated streams and consumers as `max_ha_assets` allows.
    pub fn is_full(&self, peer: PeerId) -> bool {
        self.rules.max_ha_assets > 0 && self.load(peer).groups >= self.rules.max_ha_assets
    }

    /// The prefix of tags that the stream's peers must not share. Returns `None` if the stream's
    /// placement explicitly requires a tag with that prefix.
    fn unique_prefix(&self, wanted: &Requirements<'_>) -> Option<&str> {
        let prefix = self.rules.unique_tag.as_str();
        let requested = wanted.tags.iter().any(|tag| tag.to_lowercase().starts_with(prefix));
        (!prefix.is_empty() && !requested).then_some(prefix)
    }

    /// Keeps only the first of the servers that share a unique tag. `found` is sorted, so the first
    /// server is the best.
    fn keep_unique(
        &self,
        found: &mut Vec<(PeerId, &Node)>,
        wanted: &Requirements<'_>,
        reasons: &mut PlacementError,
    ) {
        let Some(prefix) = self.unique_prefix(wanted) else { return };
        let present = wanted.present.iter().filter_map(|peer| self.nodes.get(*peer));
        let mut taken: BTreeSet<&str> = present.filter_map(|node| tag_with(node, prefix)).collect();
        found.retain(|(_, node)| {
            let is_unique = tag_with(node, prefix).is_some_and(|tag| taken.insert(tag));
            reasons.not_unique |= !is_unique;
            is_unique
        });
    }

    fn fits(
        &self,
        (peer, node): (PeerId, &Node),
        wanted: &Requirements<'_>,
        reasons: &mut PlacementError,
    ) -> bool {
        if node.room.is_none() {
            reasons.offline = true;
            return false;
        }
        if node.tags.iter().any(|tag| tag == EXCLUDED) {
            reasons.excluded = true;
            return false;
        }

        for tag in wanted.tags {
            let (name, excludes) = tag.strip_prefix('!').map_or((&**tag, false), |t| (t, true));
            let has = node.tags.contains(&name.to_lowercase());
            let list = match (excludes, has) {
                (false, false) => &mut reasons.missing_tags,
                (true, true) => &mut reasons.excluded_tags,
                _ => continue,
            };
            if !list.iter().any(|known| known == name) {
                list.push(name.to_owned());
            }
            return false;
        }

        if wanted.is_remote && !self.takes_remote_streams(node) {
            if let Err(at) = reasons.without_remote.binary_search(&node.name) {
                reasons.without_remote.insert(at, node.name.clone());
            }
            return false;
        }
        if wanted.max_bytes > self.available(peer, node, wanted.storage) {
            reasons.storage = true;
            return false;
        }
        if wanted.replicas > 1 && self.is_full(peer) {
            reasons.other = true;
            return false;
        }
        true
    }

    /// Whether a server may get a replica of a marked stream. Where no server has remote storage, such
    /// a stream was restored from a backup, and keeps its blocks on the disks.
    fn takes_remote_streams(&self, node: &Node) -> bool {
        let mut members = self.members.iter().filter_map(|peer| self.nodes.get(*peer));
        !node.implementation.is_before(REMOTE_PROTOCOL)
            && (node.has_remote_storage || !members.any(|member| member.has_remote_storage))
    }

    /// Picks the first leader at random, preferring online peers.
    pub fn preferred(&self, peers: &[PeerId], random: &mut Random) -> Option<PeerId> {
        let online = peers.iter().copied().filter(|peer| self.nodes.is_online(*peer));
        let online: Vec<PeerId> = online.filter(|peer| !self.nodes.is_avoided(*peer)).collect();
        let among = if online.is_empty() { peers } else { &online };
        let at = random.below(among.len().max(1) as u64);
        among.get(usize::try_from(at).unwrap_or(0)).copied()
    }
}

fn tag_with<'n>(node: &'n Node, prefix: &str) -> Option<&'n str> {
    node.tags.iter().find(|tag| tag.starts_with(prefix)).map(String::as_str)
}

/// The Fisher-Yates shuffle.
pub fn shuffle<T>(items: &mut [T], random: &mut Random) {
    for last in (1..items.len()).rev() {
        let other = usize::try_from(random.below(last as u64 + 1)).unwrap_or(0);
        items.swap(last, other);
    }
}

#[cfg(test)]
mod tests {
    use super::super::nodes::{Capacity, Usage, peer_id};
    use super::*;

    const GIB: i64 = 1 << 30;

    fn node(name: &str, cluster: &str, tags: &[&str], used: u64) -> Node {
        let capacity = Capacity { max_memory: GIB, max_storage: 10 * GIB };
        Node {
            name: name.to_owned(),
            cluster: cluster.to_owned(),
            tags: tags.iter().map(|tag| (*tag).to_owned()).collect(),
            jetstream: true,
            room: Some((capacity, Usage { storage: used, ..Usage::default() })),
            online: true,
            ..Node::default()
        }
    }

    struct Servers {
        nodes: Nodes,
        members: Vec<PeerId>,
        loads: Loads,
        rules: Rules,
        random: Random,
    }

    impl Servers {
        fn new(all: impl IntoIterator<Item = Node>) -> Servers {
            let mut nodes = Nodes::default();
            all.into_iter().for_each(|node| nodes.insert(node));
            let members = nodes.iter().map(|(peer, _)| peer).collect();
            let (loads, rules) = (BTreeMap::new(), Rules::default());
            Servers { nodes, members, loads, rules, random: Random::new(1) }
        }

        fn place(&mut self, wanted: &Requirements<'_>) -> Result<Vec<String>, String> {
            let Servers { nodes, members, loads, rules, random } = self;
            let choice = Choice { members, nodes, loads, rules };
            let place = choice.place(wanted, random).map_err(|error| error.to_string())?;
            assert!(place.peers.contains(&place.preferred.expect("somebody")));
            let mut names: Vec<String> = place.peers.iter().map(|peer| nodes.name(*peer)).collect();
            names.sort();
            Ok(names)
        }
    }

    fn three(replicas: usize) -> Requirements<'static> {
        let clusters: &'static [String] = Box::leak(Box::new(["C".to_owned()]));
        Requirements { replicas, clusters, ..Requirements::default() }
    }

    #[test]
    fn the_least_loaded_online_servers_are_chosen_first() {
        let mut servers = Servers::new([
            node("a", "C", &[], 5 << 30),
            node("b", "C", &[], 1 << 30),
            node("c", "C", &[], 3 << 30),
            Node { online: false, ..node("d", "C", &[], 0) },
            node("e", "other", &[], 0),
        ]);
        assert_eq!(servers.place(&three(1)), Ok(vec!["b".to_owned()]));
        servers.loads.insert(peer_id("b"), Load { streams: 9, replicated: 9, ..Load::default() });
        assert_eq!(servers.place(&three(3)), Ok(vec!["a".into(), "b".into(), "c".into()]));
        // A minority of the chosen servers may be offline.
        assert_eq!(servers.place(&three(4)).map(|all| all.len()), Ok(4));
        let offline = "no suitable peers for placement, peer offline".to_owned();
        servers.nodes.gone("a", jetstream_util::time::Time::ZERO);
        assert_eq!(servers.place(&three(4)), Err(offline));
    }

    #[test]
    fn placement_error_lists_its_reasons_in_the_go_servers_order() {
        let mut servers = Servers::new([
            node("a", "C", &["!jetstream"], 0),
            node("b", "C", &["ssd"], 10 << 30),
            node("c", "C", &[], 0),
            Node { room: None, ..node("d", "C", &[], 0) },
        ]);
        let tags = ["SSD".to_owned()];
        let wanted = Requirements { max_bytes: 1, tags: &tags, ..three(1) };
        let reasons = "no suitable peers for placement, peer offline, exclude tag set, \
                       insufficient storage, tags not matched ['SSD']";
        assert_eq!(servers.place(&wanted), Err(reasons.to_owned()));
        let tags = ["!ssd".to_owned()];
        let wanted = Requirements { max_bytes: 1, tags: &tags, ..three(1) };
        assert_eq!(servers.place(&wanted), Ok(vec!["c".to_owned()]));
    }

    #[test]
    fn servers_of_a_stream_are_in_different_zones() {
        let zones = [("a", "rack:1"), ("b", "rack:1"), ("c", "rack:2"), ("d", "rack:3")];
        let mut servers = Servers::new(zones.map(|(name, zone)| node(name, "C", &[zone], 0)));
        servers.rules.unique_tag = "rack:".to_owned();
        let present = [peer_id("a")];
        let found = servers.place(&Requirements { present: &present, ..three(3) });
        assert_eq!(found, Ok(vec!["a".into(), "c".into(), "d".into()]));
        let error = "no suitable peers for placement, server tag not unique".to_owned();
        assert_eq!(servers.place(&three(4)), Err(error));
    }

    #[test]
    fn the_emptiest_server_of_a_zone_is_chosen() {
        let mut servers =
            Servers::new([node("a", "C", &["az:1"], 5 << 30), node("b", "C", &["az:1"], 0)]);
        servers.rules.unique_tag = "az:".to_owned();
        for _ in 0..20 {
            assert_eq!(servers.place(&three(1)), Ok(vec!["b".into()]));
        }
    }
}
