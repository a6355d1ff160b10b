//! The peer table: the servers of JetStream's domain, each with its implementation, its
//! reachability and its health. The meta shard writes the table, and the stream shards have copies.
//!
//! Invariant: an entry describes one process. When another process takes the server's name, the
//! entry is replaced as a whole, so information about a Go server is never applied to one of our
//! servers that replaces it.

use super::DecodeError;
use super::group::Group;
use super::status::{self, Status};
use cluster_raft::types::PeerId;
use jetstream_api::config::StorageType;
use jetstream_util::base62;
use jetstream_util::time::DateTime;
use jetstream_util::time::{Time, Timestamp};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A server that is silent for this long counts as offline.
const SILENT: Duration = Duration::from_secs(150);
/// How long a server's report that it is in another meta group stays valid.
const FOREIGN_FOR: Duration = Duration::from_secs(2);
/// The precision with which a server's clock can be estimated from its statistics, which take time
/// to arrive.
const CLOCK_PRECISION: Duration = Duration::from_millis(500);
/// The maximum time that statistics may be in transit. The sender's clock appears to be behind by
/// the transit time.
pub const MAX_STATSZ_DELAY: Duration = Duration::from_secs(30);

/// The version of the protocol between our servers (docs/internals/peer-protocol.md).
pub const PROTOCOL: u32 = 2;
/// The version that has added the reopened messages of consumers, and the settings for keys.
pub const REOPENING_PROTOCOL: u32 = 2;
/// The version that has added remote blocks. An earlier server keeps a marked stream offline.
pub const REMOTE_PROTOCOL: u32 = 2;
/// The version that has added provisional consumers.
pub const PROVISIONAL_PROTOCOL: u32 = 2;

/// The id that a server of that name has in every group.
pub fn peer_id(server_name: &str) -> PeerId {
    PeerId(base62::hash_digits(server_name.as_bytes()))
}

/// The subject on which a process takes requests for its statistics. Without a reply subject, the
/// process broadcasts them.
pub fn statsz_subject(server_id: &str) -> String {
    format!("$SYS.REQ.SERVER.{server_id}.STATSZ")
}

/// The storage capacity of a server, in bytes. Zero means no capacity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Capacity {
    /// In memory.
    pub max_memory: i64,
    /// In files.
    pub max_storage: i64,
}

/// The resources that a server uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Usage {
    /// Bytes in memory.
    pub memory: u64,
    /// Bytes in files.
    pub storage: u64,
    /// Bytes reserved by memory streams.
    pub reserved_memory: u64,
    /// Bytes reserved by file streams.
    pub reserved_storage: u64,
    /// The number of RAFT groups that the server is in.
    pub ha_assets: usize,
}

/// Which program a server runs, as its statistics say.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Implementation {
    /// No statistics have arrived since this server started.
    #[default]
    Unknown,
    /// The server reports no protocol version: it is a Go server, or has no clustered JetStream.
    Go,
    /// Our server, with its [`PROTOCOL`].
    Ours(u32),
}

impl Implementation {
    /// Whether the server is known to speak only the Go server's protocol, or a version of ours before
    /// `protocol`.
    pub fn is_before(self, protocol: u32) -> bool {
        match self {
            Implementation::Unknown => false,
            Implementation::Go => true,
            Implementation::Ours(own) => own < protocol,
        }
    }
}

/// A kind of link that leads to a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Link {
    /// A route to this exact process.
    Route,
    /// A gateway or leafnode connection, which may begin at another server of this cluster.
    Indirect,
}

/// A server.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Node {
    /// The server's name.
    pub name: String,
    /// The server's id, which changes with every start.
    pub server_id: String,
    /// The server's version.
    pub version: String,
    /// The cluster it is in.
    pub cluster: String,
    /// The server's tags, in lower case.
    pub tags: Vec<String>,
    /// Whether JetStream runs there.
    pub jetstream: bool,
    /// The server's statistics say that it cannot follow `cluster_traffic: owner`.
    pub needs_system_account: bool,
    /// The program that the server runs.
    pub implementation: Implementation,
    /// The server's statistics say that it has `remote_storage`.
    pub has_remote_storage: bool,
    /// The server's capacity and usage, once it has reported them.
    pub room: Option<(Capacity, Usage)>,
    /// The kind of link over which this process was last reachable; `None` if no link has been
    /// found yet.
    pub link: Option<Link>,
    /// Whether a responsive link leads to this process. A server in lame duck mode is reachable.
    pub is_reachable: bool,
    /// Whether the server is reachable, responds, and has not announced that it is leaving.
    pub online: bool,
    /// The time when the server last went offline, or announced that it is leaving.
    pub offline_since: Time,
    /// The time when the server was last heard from.
    pub seen: Time,
    /// The server's JetStream domain.
    pub domain: String,
    /// When its process started.
    pub started: Timestamp,
    /// The time that this node's clock showed when the local server started, estimated from the
    /// node's last statistics.
    pub clock_origin: Option<Timestamp>,
    /// The last statistics appeared to be delayed, so `clock_origin` comes from the previous
    /// statistics.
    pub was_late: bool,
    /// How often this process has published its statistics.
    pub reports: u32,
    /// The server has announced its shutdown or lame duck mode.
    pub has_left: bool,
    /// The health status that the server reports.
    pub status: Status,
    /// When `status` arrived.
    pub status_at: Time,
    /// Another server [reports](Status::cut_off) that this server has no route to a running server.
    pub is_cut_off: bool,
    /// The server is held responsible for a route that keeps stalling.
    pub has_stalling_route: bool,
    /// The time when the server last reported that it is in another meta group, if the report is
    /// recent.
    pub foreign_at: Option<Time>,
}

impl Node {
    /// A server as its statistics describe it (`$SYS.SERVER.<id>.STATSZ`).
    ///
    /// # Errors
    /// The JSON is malformed.
    pub fn from_statsz(statistics: &[u8], now: Time) -> Result<Node, DecodeError> {
        let Heartbeat { server, statsz } =
            serde_json::from_slice(statistics).map_err(|error| DecodeError(error.to_string()))?;
        let running = statsz.jetstream.unwrap_or_default();

        Ok(Node {
            // A single leafnode is a cluster of its own.
            cluster: if server.cluster.is_empty() { server.name.clone() } else { server.cluster },
            name: server.name,
            server_id: server.id,
            version: server.ver,
            domain: server.domain,
            tags: server.tags.into_iter().flatten().map(|tag| tag.to_lowercase()).collect(),
            jetstream: server.jetstream || server.flags & RUNS_JETSTREAM != 0,
            needs_system_account: server.flags & FOLLOWS_CLUSTER_TRAFFIC == 0,
            implementation: statsz.peer_protocol.map_or(Implementation::Go, Implementation::Ours),
            has_remote_storage: statsz.remote_storage,
            room: running.config.zip(running.stats),
            link: None,
            is_reachable: true,
            online: true,
            offline_since: Time::ZERO,
            seen: now,
            started: statsz.start.map(DateTime::to_timestamp).unwrap_or_default(),
            clock_origin: server.time.map(|time| time.saturating_sub(now)),
            was_late: false,
            reports: 1,
            has_left: false,
            status: Status::default(),
            status_at: now,
            is_cut_off: false,
            has_stalling_route: false,
            foreign_at: None,
        })
    }

    /// Whether the server is known to speak only the Go server's protocol.
    pub fn is_go(&self) -> bool {
        self.implementation == Implementation::Go
    }

    /// Whether the server speaks our protocol.
    pub fn is_ours(&self) -> bool {
        matches!(self.implementation, Implementation::Ours(_))
    }

    /// Keeps the clock estimate of `known` if these statistics may merely be delayed. The next
    /// statistics distinguish a delay from a clock that was set back.
    fn discount_delay(&mut self, known: &Node) {
        let Some((before, after)) = known.clock_origin.zip(self.clock_origin) else { return };
        let delay = before.saturating_since(after);
        self.was_late = !known.was_late && (CLOCK_PRECISION..=MAX_STATSZ_DELAY).contains(&delay);
        if self.was_late {
            self.clock_origin = known.clock_origin;
        }
    }

    /// The bytes available for another stream, given that `assigned` bytes are reserved by
    /// assignments.
    pub fn available(&self, storage: StorageType, assigned: u64) -> u64 {
        let Some((capacity, usage)) = self.room else { return 0 };
        let (max, used, reserved) = match storage {
            StorageType::File => (capacity.max_storage, usage.storage, usage.reserved_storage),
            StorageType::Memory => (capacity.max_memory, usage.memory, usage.reserved_memory),
        };
        u64::try_from(max).unwrap_or(0).saturating_sub(used.max(reserved).max(assigned))
    }

    /// See [`statsz_subject`].
    pub fn statsz_subject(&self) -> String {
        statsz_subject(&self.server_id)
    }

    /// Returns whether the server runs `version` or later. An unknown version counts as the latest.
    pub fn is_at_least(&self, version: (u64, u64)) -> bool {
        let mut parts = self.version.trim_start_matches('v').split('.').map(str::parse::<u64>);
        let mut next = || parts.next().and_then(Result::ok).unwrap_or(0);
        self.version.is_empty() || (next(), next()) >= version
    }
}

/// The known servers, including this server.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Nodes {
    nodes: BTreeMap<PeerId, Node>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Heartbeat {
    server: Server,
    statsz: Statistics,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Server {
    name: String,
    id: String,
    cluster: String,
    domain: String,
    ver: String,
    tags: Option<Vec<String>>,
    jetstream: bool,
    flags: u64,
    time: Option<Timestamp>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Statistics {
    start: Option<DateTime>,
    jetstream: Option<Running>,
    peer_protocol: Option<u32>,
    remote_storage: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Running {
    config: Option<Capacity>,
    stats: Option<Usage>,
}

/// The bit of `flags` that says that JetStream runs.
const RUNS_JETSTREAM: u64 = 1;
/// The bit that says that the server can replicate in the account of a stream.
const FOLLOWS_CLUSTER_TRAFFIC: u64 = 4;

impl Nodes {
    /// A server.
    pub fn get(&self, peer: PeerId) -> Option<&Node> {
        self.nodes.get(&peer)
    }

    /// All servers.
    pub fn iter(&self) -> impl Iterator<Item = (PeerId, &Node)> {
        self.nodes.iter().map(|(peer, node)| (*peer, node))
    }

    /// The display name of a server.
    pub fn name(&self, peer: PeerId) -> String {
        match self.get(peer) {
            Some(node) => node.name.clone(),
            None => format!("Server name unknown at this time (peerID: {peer})"),
        }
    }

    /// Whether a server is known to run a version before 2.15, which has no desired states.
    pub fn is_old(&self, peer: PeerId) -> bool {
        self.get(peer).is_some_and(|node| !node.is_at_least((2, 15)))
    }

    /// Whether a server before version 2.15 has or will get a replica of the group.
    pub fn has_old_peer(&self, group: &Group) -> bool {
        group.peers.iter().chain(group.target(0)).any(|peer| self.is_old(*peer))
    }

    /// The Go servers that run JetStream.
    pub fn go_servers(&self) -> BTreeSet<PeerId> {
        let found = self.iter().filter(|(_, node)| node.is_go() && node.jetstream);
        found.map(|(peer, _)| peer).collect()
    }

    /// The servers whose running processes are known to speak our protocol.
    pub fn our_servers(&self) -> BTreeSet<PeerId> {
        let found = self.iter().filter(|(_, node)| node.is_ours() && node.is_reachable);
        found.map(|(peer, _)| peer).collect()
    }

    /// Whether a server is known to speak only the Go server's protocol.
    pub fn is_go(&self, peer: PeerId) -> bool {
        self.get(peer).is_some_and(Node::is_go)
    }

    /// Whether a Go server with JetStream is online under this id.
    pub fn is_online_go_server(&self, peer: PeerId) -> bool {
        self.get(peer).is_some_and(|node| node.online && node.is_go() && node.jetstream)
    }

    /// Returns how far the clocks of the JetStream servers may be apart, or zero if they appear
    /// synchronized. Offline servers are included, because their timestamps are still in use.
    pub fn clock_skew(&self) -> Duration {
        let origins =
            || self.nodes.values().filter(|it| it.jetstream).filter_map(|it| it.clock_origin);
        let spread =
            origins().max().zip(origins().min()).map(|(max, min)| max.saturating_since(min));
        spread.filter(|it| *it > CLOCK_PRECISION).map_or(Duration::ZERO, |it| it + CLOCK_PRECISION)
    }

    /// Whether a server is online.
    pub fn is_online(&self, peer: PeerId) -> bool {
        self.get(peer).is_some_and(|node| node.online)
    }

    /// Returns whether new work should go to other servers, because this server's disk hangs or
    /// fails the reads of many streams, or because it lacks a healthy route to a running server.
    pub fn is_impaired(&self, peer: PeerId) -> bool {
        self.get(peer).is_some_and(|node| {
            node.status.has_failing_disk || node.is_cut_off || node.has_stalling_route
        })
    }

    /// Whether a server is online and not impaired.
    pub fn takes_work(&self, peer: PeerId) -> bool {
        self.is_online(peer) && !self.is_impaired(peer)
    }

    /// Returns whether a server is the last choice for new streams and consumers. Unlike an
    /// impaired server, a server that is only unable to write keeps its readers.
    pub(crate) fn is_avoided(&self, peer: PeerId) -> bool {
        self.is_impaired(peer) || self.has_unreadable(peer) || self.is_unwritable(peer)
    }

    /// Returns whether a server's disk refuses writes, or a disk error has stopped one of its
    /// replicas.
    pub fn is_unwritable(&self, peer: PeerId) -> bool {
        self.get(peer).is_some_and(|node| node.status.is_unwritable)
    }

    /// Whether a server cannot read a block of the stream with this group.
    pub fn cannot_read(&self, peer: PeerId, stream: &Group) -> bool {
        let mut unreadable = self.get(peer).into_iter().flat_map(|node| &node.status.unreadable);
        unreadable.any(|it| it.group == stream.name)
    }

    /// Whether a server cannot read a block of some stream.
    pub fn has_unreadable(&self, peer: PeerId) -> bool {
        self.get(peer).is_some_and(|node| !node.status.unreadable.is_empty())
    }

    /// Whether a server has released its disk reserve.
    pub fn is_full(&self, peer: PeerId) -> bool {
        self.get(peer).is_some_and(|node| node.status.is_full)
    }

    /// Returns whether a group needs a member with a full disk for its quorum, because the other
    /// online members are not a majority.
    pub fn needs_full_server(&self, members: &[PeerId]) -> bool {
        let others = members.iter().filter(|peer| !self.is_full(**peer) && self.is_online(**peer));
        members.iter().any(|peer| self.is_full(*peer)) && others.count() <= members.len() / 2
    }

    /// Returns whether a replica on a server is fetching messages, so that a consumer on that
    /// server might have to wait.
    pub fn is_refilling(&self, peer: PeerId) -> bool {
        self.get(peer).is_some_and(|node| node.status.is_refilling)
    }

    /// Records the health status that a server reports.
    pub fn set_status(&mut self, peer: PeerId, status: Status, now: Time) {
        let Some(node) = self.nodes.get_mut(&peer) else { return };
        // Do not update the time for a healthy status. The table then stays unchanged, and need not
        // be copied to the stream shards.
        if status != Status::default() {
            node.status_at = now;
        }
        if node.status != status {
            node.status = status;
            self.assess_routes();
        }
    }

    /// Derives from all statuses which servers are impaired by their routes.
    ///
    /// If one end of a stalling route has fewer stalling routes than the other end, the end with
    /// fewer stalling routes is not impaired. Otherwise one server with a bad network would impair
    /// all servers, and no leadership could move.
    fn assess_routes(&mut self) {
        let mut cut_off: BTreeSet<PeerId> = BTreeSet::new();
        let mut stalling: BTreeMap<PeerId, BTreeSet<PeerId>> = BTreeMap::new();
        for (peer, node) in self.iter() {
            cut_off.extend(&node.status.cut_off);
            for other in &node.status.stalling {
                stalling.entry(peer).or_default().insert(*other);
                stalling.entry(*other).or_default().insert(peer);
            }
        }

        let count = |peer: &PeerId| stalling.get(peer).map_or(0, BTreeSet::len);
        for (peer, node) in &mut self.nodes {
            let mut other_ends = stalling.get(peer).into_iter().flatten();
            node.is_cut_off = cut_off.contains(peer);
            node.has_stalling_route = other_ends.any(|other| count(other) <= count(peer));
        }
    }

    /// Records which kind of responsive link leads to a server now. Returns whether the server has
    /// just become unreachable.
    pub fn set_link(&mut self, peer: PeerId, found: Option<Link>, now: Time) -> bool {
        let Some(node) = self.nodes.get_mut(&peer) else { return false };
        let is_reachable = match found {
            Some(Link::Route) => true,
            Some(Link::Indirect) => node.link != Some(Link::Route),
            // A server to which no link was ever found counts as reachable while its statistics
            // arrive, because the permissions of a link can hide the server.
            None => node.link.is_none() && node.reports > 0 && now < node.seen + SILENT,
        };
        if is_reachable {
            node.link = found;
        } else if std::mem::take(&mut node.online) {
            node.offline_since = now;
        }
        std::mem::replace(&mut node.is_reachable, is_reachable) && !is_reachable
    }

    /// Whether a server is online, but without JetStream or in another meta group.
    pub fn runs_without_voting(&self, peer: PeerId) -> bool {
        self.get(peer).is_some_and(|node| {
            // A server that has disabled JetStream still sets the JetStream flag, but reports no
            // capacity.
            let is_disabled = node.reports > 0 && node.room.is_none();
            node.online && (is_disabled || node.foreign_at.is_some())
        })
    }

    /// Records a server's report that it is in another meta group.
    pub fn mark_foreign(&mut self, peer: PeerId, now: Time) {
        if let Some(node) = self.nodes.get_mut(&peer) {
            node.foreign_at = Some(now);
        }
    }

    /// Adds or replaces a server: the local server, or a routed server that has not sent statistics
    /// yet.
    pub fn insert(&mut self, node: Node) {
        self.nodes.insert(peer_id(&node.name), node);
    }

    /// The names of servers, for the log.
    pub fn names(&self, peers: &[PeerId]) -> String {
        let name =
            |peer: &PeerId| self.get(*peer).map_or(peer.to_string(), |node| node.name.clone());
        peers.iter().map(name).collect::<Vec<_>>().join(", ")
    }

    /// The clusters that have servers with JetStream, sorted.
    pub fn clusters(&self) -> Vec<String> {
        let with_jetstream = self.nodes.values().filter(|node| node.jetstream);
        let names: BTreeSet<&String> = with_jetstream.map(|node| &node.cluster).collect();
        names.into_iter().cloned().collect()
    }

    /// Returns the current name of the cluster that an assignment has `recorded` for these peers.
    /// If no online server is in a cluster of that name, the name is taken from the peers: their
    /// cluster may have been renamed, and old versions recorded no name.
    pub fn cluster_of<'a>(&'a self, recorded: &'a str, peers: &[PeerId]) -> &'a str {
        if self.nodes.values().any(|node| node.online && node.cluster == recorded) {
            return recorded;
        }
        let known = peers.iter().filter_map(|peer| self.get(*peer));
        let named = known.filter(|node| !node.cluster.is_empty());
        named.min_by_key(|node| !node.online).map_or(recorded, |node| node.cluster.as_str())
    }

    /// Adds a server that is known only by its name from an earlier run.
    pub fn remember(&mut self, name: &str) {
        let node = || Node { name: name.to_owned(), has_left: true, ..Node::default() };
        self.nodes.entry(peer_id(name)).or_insert_with(node);
    }

    /// Records a server's statistics. Returns `false` and ignores them if they come from a second
    /// server with the same name that has no JetStream or is in another cluster. The caller must
    /// then call [`Nodes::set_link`], unless this process was already known as reachable.
    pub fn update(&mut self, mut node: Node) -> bool {
        let peer = peer_id(&node.name);
        if let Some(known) = self.nodes.get(&peer) {
            if known.server_id == node.server_id {
                node.status.clone_from(&known.status);
                node.status_at = known.status_at;
                node.is_cut_off = known.is_cut_off;
                node.has_stalling_route = known.has_stalling_route;
                // Statistics that arrive while the route is down have come over another link.
                node.link =
                    known.link.map(|link| if known.is_reachable { link } else { Link::Indirect });
                node.foreign_at = known.foreign_at;
                node.reports = known.reports.saturating_add(1);
                node.has_left = known.has_left;
                node.offline_since = known.offline_since;
                node.online = !known.has_left;
                node.discount_delay(known);
            } else if known.online
                && known.jetstream
                && (!node.jetstream || node.cluster != known.cluster)
            {
                return false;
            }
        }

        self.nodes.insert(peer, node);
        true
    }

    /// Handles a `SHUTDOWN` or `LAMEDUCK` event.
    ///
    /// # Errors
    /// The JSON is malformed.
    pub fn on_shutdown_event(&mut self, event: &[u8], now: Time) -> Result<(), DecodeError> {
        let server: Server =
            serde_json::from_slice(event).map_err(|error| DecodeError(error.to_string()))?;
        if self.get(peer_id(&server.name)).is_some_and(|node| node.server_id == server.id) {
            self.gone(&server.name, now);
        }
        Ok(())
    }

    /// Marks a server as offline until it restarts.
    pub fn gone(&mut self, server_name: &str, now: Time) {
        if let Some(node) = self.nodes.get_mut(&peer_id(server_name)) {
            node.online = false;
            node.offline_since = now;
            node.has_left = true;
        }
    }

    /// Expires old reports, and decides which of the other servers are online. A server is online
    /// if it is reachable, has published statistics recently, and `responds` accepts it.
    pub fn check(&mut self, own: PeerId, now: Time, responds: impl Fn(PeerId, &Node) -> bool) {
        for node in self.nodes.values_mut() {
            node.foreign_at.take_if(|at| *at + FOREIGN_FOR <= now);
            if node.status_at + status::VALID_FOR <= now {
                node.status = Status::default();
            }
        }
        self.assess_routes();

        for (peer, node) in self.nodes.iter_mut().filter(|(peer, _)| **peer != own) {
            let is_online = !node.has_left
                && now.saturating_sub(node.seen) < SILENT
                && node.is_reachable
                && responds(*peer, node);
            if node.online && !is_online {
                node.offline_since = now;
            }
            node.online = is_online;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_those_of_the_go_server() {
        for (name, id) in [
            ("nats-0", "S1Nunr6R"),
            ("nats-1", "yrzKKRBu"),
            ("nats-2", "cnrtt3eg"),
            ("S-1", "esFhDys3"),
        ] {
            assert_eq!(peer_id(name).to_string(), id);
        }
    }

    #[test]
    fn a_server_stays_online_while_its_statistics_arrive() {
        let mut nodes = Nodes::default();
        let statistics = br#"{"server":{"name":"a","host":"h","id":"I","cluster":"C","ver":"2.15.0-dev","tags":["Az:1"],"flags":7,"seq":1},"statsz":{"jetstream":{"config":{"max_memory":10,"max_storage":100},"stats":{"memory":1,"storage":30,"reserved_storage":40,"ha_assets":3,"api":{}}}}}"#;
        let at = |now| Node::from_statsz(statistics, now).expect("statistics");
        let peer = peer_id("a");
        assert!(nodes.update(at(Duration::ZERO)));
        let node = nodes.get(peer).expect("known");
        assert_eq!(
            (node.available(StorageType::File, 0), node.available(StorageType::Memory, 0)),
            (60, 9)
        );
        assert!(
            node.online
                && node.jetstream
                && node.is_at_least((2, 15))
                && !node.is_at_least((2, 16))
        );
        assert_eq!(node.tags, ["az:1"]);
        nodes.check(PeerId([0; 8]), SILENT, |_, _| true);
        assert!(!nodes.is_online(peer));
        nodes.update(at(SILENT));
        assert!(nodes.is_online(peer));
        nodes.on_shutdown_event(br#"{"name":"a","id":"I"}"#, Time::ZERO).expect("an event");
        // A server in lame duck mode goes on publishing statistics.
        nodes.update(at(SILENT));
        assert!(!nodes.is_online(peer));
    }

    fn reported(name: &str, id: &str) -> Node {
        let statistics = serde_json::json!({ "server": { "name": name, "id": id, "flags": 7 } });
        Node::from_statsz(statistics.to_string().as_bytes(), Time::ZERO).expect("statistics")
    }

    #[test]
    fn a_server_is_reachable_only_while_the_most_direct_kind_of_link_seen_to_it_is_up() {
        let (route, indirect) = (Some(Link::Route), Some(Link::Indirect));
        for steps in [
            &[(None, true), (indirect, true), (None, false), (indirect, true)],
            &[(route, true), (indirect, false), (None, false), (route, true)],
        ] {
            let (mut nodes, peer) = (Nodes::default(), peer_id("a"));
            nodes.update(reported("a", "1"));
            let mut was_reachable = true;
            for (link, is_reachable) in *steps {
                assert_eq!(nodes.set_link(peer, link, Time::ZERO), was_reachable && !is_reachable);
                assert_eq!(nodes.get(peer).expect("known").is_reachable, is_reachable, "{steps:?}");
                was_reachable = is_reachable;
            }
        }
    }

    #[test]
    fn a_status_is_cleared_when_its_server_restarts_or_it_expires() {
        let members = ["a", "b", "c"].map(peer_id);
        let full = Status { is_full: true, ..Status::default() };
        let mut nodes = Nodes::default();
        ["a", "b", "c"].into_iter().for_each(|name| _ = nodes.update(reported(name, "1")));
        nodes.set_status(members[0], full.clone(), Time::ZERO);
        assert!(!nodes.needs_full_server(&members));
        nodes.gone("b", Time::ZERO);
        nodes.update(reported("a", "1"));
        assert!(nodes.needs_full_server(&members));

        nodes.check(members[2], status::VALID_FOR, |_, _| true);
        assert!(!nodes.is_full(members[0]));
        nodes.set_status(members[0], full, status::VALID_FOR);
        nodes.update(reported("a", "2"));
        assert!(!nodes.is_full(members[0]));
    }

    #[test]
    fn one_delayed_report_is_not_treated_as_clock_skew() {
        let node = |name: &str, origin: i64| Node {
            name: name.to_owned(),
            jetstream: true,
            clock_origin: Some(Timestamp::from_seconds(origin)),
            ..Node::default()
        };
        let mut nodes = Nodes::default();
        nodes.update(node("a", 100));
        for (origin, skew) in [(100, 0), (95, 0), (100, 0), (95, 0), (95, 5), (103, 3), (40, 60)] {
            nodes.update(node("b", origin));
            assert_eq!(nodes.clock_skew().as_secs(), skew, "{origin}");
        }
    }

    #[test]
    fn a_group_keeps_its_cluster_name_while_a_server_with_that_cluster_name_is_online() {
        let mut nodes = Nodes::default();
        for (name, cluster) in [("a", "old"), ("b", "new")] {
            let (name, cluster) = (name.to_owned(), cluster.to_owned());
            nodes.insert(Node { name, cluster, online: true, ..Node::default() });
        }
        nodes.remember("c");
        let [a, b, c] = ["a", "b", "c"].map(peer_id);
        assert_eq!(nodes.cluster_of("old", &[b]), "old");
        nodes.gone("a", Time::ZERO);
        assert_eq!(nodes.cluster_of("old", &[c, a, b]), "new");
        assert_eq!(nodes.cluster_of("old", &[c]), "old");
        assert_eq!(nodes.cluster_of("", &[a]), "old");
    }
}
