//! Plans the moves that even out the replicas of streams over the servers of each cluster
//! (docs/cluster.md).
//!
//! Invariant: a move takes one replica to a server of the same cluster that has at least two fewer
//! replicas. Every move therefore reduces the imbalance, and no further move is planned after a
//! plan has been carried out.

use super::assignments::{Assignments, Stream};
use super::placement::{Choice, Requirements};
use cluster_raft::types::PeerId;
use jetstream_api::config::StorageType;
use jetstream_api::remote;
use std::collections::BTreeMap;
use xxhash_rust::xxh64::xxh64;

/// Balancing leaves `1 / HEADROOM_PARTS` of a server's capacity free, so that its streams can grow.
const HEADROOM_PARTS: u64 = 10;

/// The sizes of streams in bytes, by group name. A stream without an entry is not moved.
pub type Sizes = BTreeMap<String, u64>;

/// One move of a plan.
pub struct Move<'a> {
    /// The stream to move.
    pub stream: &'a Stream,
    /// The server that gives up its replica.
    pub from: PeerId,
    /// The server that gets a replica.
    pub to: PeerId,
    /// The size of the stream.
    pub bytes: u64,
}

/// The resources that replicas need on the server that they move to.
#[derive(Clone, Copy, Default)]
pub struct Demand {
    memory_bytes: u64,
    file_bytes: u64,
    groups: usize,
}

impl Demand {
    /// Adds a replica of a stream that holds `bytes`.
    pub fn with(mut self, stream: &Stream, bytes: u64) -> Demand {
        let config = &stream.assignment.stream.config;
        let reserved = u64::try_from(remote::reserved_bytes(config)).unwrap_or(0);
        let sum = match config.storage {
            StorageType::File => &mut self.file_bytes,
            StorageType::Memory => &mut self.memory_bytes,
        };
        *sum = sum.saturating_add(bytes.max(reserved));

        if stream.assignment.replicas() > 1 {
            let consumers = stream.consumers.values().filter(|it| it.group.is_replicated());
            self.groups += 1 + consumers.count();
        }
        self
    }
}

/// Returns `peers` with `from` replaced by `to`. Returns `None` if the placement rules forbid the
/// replacement, or if `to` lacks the resources in `demand`.
pub fn replace(
    choice: &Choice<'_>,
    stream: &Stream,
    peers: &[PeerId],
    (from, to): (PeerId, PeerId),
    demand: Demand,
) -> Option<Vec<PeerId>> {
    if !peers.contains(&from) || peers.contains(&to) {
        return None;
    }
    let max_groups = choice.rules.max_ha_assets;
    if max_groups > 0 && peers.len() > 1 && choice.load(to).groups + demand.groups > max_groups {
        return None;
    }

    let config = &stream.assignment.stream.config;
    let (capacity, _) = choice.nodes.get(to)?.room?;
    let (needed, capacity) = match config.storage {
        StorageType::File => (demand.file_bytes, capacity.max_storage),
        StorageType::Memory => (demand.memory_bytes, capacity.max_memory),
    };
    // Require at least one byte, so that even an empty stream moves only to a server that has the
    // stream's storage type.
    let headroom = (u64::try_from(capacity).ok()? / HEADROOM_PARTS).max(1);

    let kept: Vec<PeerId> = peers.iter().copied().filter(|peer| *peer != from).collect();
    let wanted = Requirements {
        replicas: peers.len(),
        clusters: std::slice::from_ref(&choice.nodes.get(from)?.cluster),
        storage: config.storage,
        max_bytes: needed.saturating_add(headroom),
        is_remote: remote::is_marked(config),
        tags: config.placement.as_ref().map_or(&[], |placement| &placement.tags),
        present: &kept,
        ignored: &[],
    };
    choice.accepts(to, &wanted).then(|| [&kept[..], &[to]].concat())
}

/// Plans at most `limit` moves. Peer changes in progress are treated as already complete.
pub fn plan<'a>(
    choice: &Choice<'_>,
    assignments: &'a Assignments,
    sizes: &Sizes,
    limit: usize,
) -> Vec<Move<'a>> {
    let mut layout = Layout::new(choice, assignments, sizes);
    let mut moves = Vec::new();
    loop {
        let before = moves.len();
        moves.extend(std::iter::from_fn(|| layout.make_move(choice)).take(limit - before));
        if moves.len() == before {
            return moves;
        }
        // After a move, a stream that was skipped for a source and destination may have become
        // eligible for that pair.
        layout.passed.clear();
    }
}

/// Where the replicas are after the moves planned so far.
struct Layout<'a> {
    servers: BTreeMap<PeerId, Server>,
    movable: Vec<MovableStream<'a>>,
    /// The number of entries of `movable` that the search has skipped, for each source and
    /// destination.
    passed: BTreeMap<(PeerId, PeerId), usize>,
}

#[derive(Default)]
struct Server {
    replicas: usize,
    /// The demand of the incoming replicas. Outgoing replicas are not subtracted, because they may
    /// be the last to move.
    incoming: Demand,
}

struct MovableStream<'a> {
    stream: &'a Stream,
    peers: Vec<PeerId>,
    bytes: u64,
}

impl<'a> Layout<'a> {
    fn new(choice: &Choice<'_>, assignments: &'a Assignments, sizes: &Sizes) -> Layout<'a> {
        let mut servers: BTreeMap<PeerId, Server> =
            choice.members.iter().map(|peer| (*peer, Server::default())).collect();
        let mut movable = Vec::new();
        for stream in assignments.all() {
            let assignment = &stream.assignment;
            let size = sizes.get(&assignment.group.name).copied();
            for peer in assignment.target_peers() {
                let Some(server) = servers.get_mut(peer) else { continue };
                server.replicas += 1;
                if let Some(bytes) = size
                    && assignment.is_joining(*peer)
                {
                    server.incoming = server.incoming.with(stream, bytes);
                }
            }

            let peers = assignment.group.peers.clone();
            let is_whole = !assignment.is_changing() && peers.len() == assignment.replicas();
            if let Some(bytes) = size
                && is_whole
                && stream.offline_reason().is_none()
            {
                movable.push(MovableStream { stream, peers, bytes });
            }
        }

        // The order is the same for every request, but pseudo-random, so that a new server gets its
        // share of each account, and of large and small streams.
        movable.sort_by_cached_key(|it| xxh64(it.stream.assignment.group.name.as_bytes(), 0));
        Layout { servers, movable, passed: BTreeMap::new() }
    }

    /// Moves a replica from the most loaded server that can give one up to the least loaded server
    /// that can take it.
    fn make_move(&mut self, choice: &Choice<'_>) -> Option<Move<'a>> {
        let mut ranked: Vec<(usize, PeerId)> =
            self.servers.iter().map(|(peer, server)| (server.replicas, *peer)).collect();
        ranked.sort_unstable();

        ranked.iter().rev().find_map(|(more, from)| {
            let mut emptier = ranked.iter().take_while(|(fewer, _)| fewer + 2 <= *more);
            emptier.find_map(|(_, to)| self.move_between(*from, *to, choice))
        })
    }

    fn move_between(&mut self, from: PeerId, to: PeerId, choice: &Choice<'_>) -> Option<Move<'a>> {
        let incoming = self.servers.get(&to)?.incoming;
        let passed = self.passed.entry((from, to)).or_default();
        loop {
            let MovableStream { stream, peers, bytes } = self.movable.get_mut(*passed)?;
            *passed += 1;
            if !peers.contains(&from) {
                continue;
            }
            let demand = incoming.with(stream, *bytes);
            let Some(new) = replace(choice, stream, peers, (from, to), demand) else { continue };

            *peers = new;
            self.servers.get_mut(&from)?.replicas -= 1;
            let destination = self.servers.get_mut(&to)?;
            destination.replicas += 1;
            destination.incoming = demand;
            return Some(Move { stream, from, to, bytes: *bytes });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::assignment::{Requester, StreamAssignment};
    use crate::group::{DesiredState, Group};
    use crate::nodes::{Capacity, Node, Nodes, Usage, peer_id};
    use crate::op::Op;
    use crate::placement::{Rules, shuffle};
    use jetstream_api::config::{Placement, StreamConfig};
    use jetstream_util::random::Random;
    use jetstream_util::time::DateTime;

    #[derive(Default)]
    struct World {
        members: Vec<PeerId>,
        nodes: Nodes,
        rules: Rules,
        assignments: Assignments,
        sizes: Sizes,
    }

    impl World {
        /// Servers with room for 1,000 bytes in files, each given as its cluster and its tags.
        fn of(servers: &[&str]) -> World {
            let mut world = World::default();
            for (number, server) in servers.iter().enumerate() {
                let mut words = server.split(' ').map(str::to_owned);
                world.members.push(peer_id(&number.to_string()));
                world.nodes.insert(Node {
                    name: number.to_string(),
                    cluster: words.next().expect("a cluster"),
                    tags: words.collect(),
                    online: true,
                    room: Some((Capacity { max_memory: 0, max_storage: 1_000 }, Usage::default())),
                    ..Node::default()
                });
            }
            world
        }

        fn add(
            &mut self,
            count: usize,
            on: &[usize],
            change: impl Fn(&mut StreamConfig, &mut Group),
        ) {
            for _ in 0..count {
                let name = format!("S{}", self.sizes.len());
                let peers = on.iter().map(|number| self.members[*number]).collect();
                let mut group = Group { name: name.clone(), peers, ..Group::default() };
                let num_replicas = i64::try_from(on.len()).expect("a few");
                self.sizes.insert(name.clone(), 0);
                let mut config = StreamConfig { name, num_replicas, ..StreamConfig::default() };
                change(&mut config, &mut group);
                let client = Requester::default();
                let new =
                    StreamAssignment::new(client, DateTime::ZERO, config, group, String::new());
                self.assignments.apply(Op::AssignStream(new));
            }
        }

        fn count(&self, peer: PeerId) -> usize {
            self.assignments.all().filter(|it| it.assignment.target_peers().contains(&peer)).count()
        }

        /// Carries a plan out. Returns its length, and the replicas of each server.
        fn balance(&mut self, limit: usize) -> (usize, Vec<usize>) {
            let (before, loads) = (self.assignments.clone(), self.assignments.loads(true));
            let World { members, nodes, rules, sizes, .. } = &*self;
            let moves =
                plan(&Choice { members, nodes, loads: &loads, rules }, &before, sizes, limit);
            for Move { stream, from, to, .. } in &moves {
                assert!(self.count(*from) >= self.count(*to) + 2, "the spread does not lessen");
                let (account, name) = (stream.assignment.account(), stream.assignment.name());
                let old = self.assignments.stream(account, name).expect("it exists");
                let mut new = (*old.assignment).clone();
                assert!(!new.group.has(*to));
                *new.group.peers.iter_mut().find(|peer| *peer == from).expect("a peer") = *to;
                self.assignments.apply(Op::UpdateStream(new));
            }
            (moves.len(), self.members.iter().map(|peer| self.count(*peer)).collect())
        }
    }

    #[test]
    fn three_servers_become_five_with_the_fewest_moves() {
        let mut world = World::of(&["C"; 5]);
        world.add(100, &[0, 1, 2], |_, _| {});
        assert_eq!(world.balance(6), (6, vec![98, 98, 98, 3, 3]));
        assert_eq!(world.balance(usize::MAX), (114, vec![60; 5]));
        assert_eq!(world.balance(usize::MAX).0, 0);
    }

    #[test]
    fn replicas_stay_in_their_cluster_and_on_servers_with_their_tags() {
        let mut world = World::of(&["C ssd", "C ssd", "C", "C ssd !jetstream", "D ssd"]);
        let placement = Placement { tags: vec!["ssd".to_owned()], ..Placement::default() };
        world.add(10, &[0], |config, _| config.placement = Some(placement.clone()));
        assert_eq!(world.balance(usize::MAX).1, [5, 5, 0, 0, 0]);
    }

    #[test]
    fn new_server_takes_replicas_only_from_servers_in_its_own_zone() {
        let mut world = World::of(&["C az:1", "C az:2", "C az:3", "C az:1", "C"]);
        world.rules.unique_tag = "az:".to_owned();
        world.add(10, &[0, 1, 2], |_, _| {});
        assert_eq!(world.balance(usize::MAX).1, [5, 10, 10, 5, 0]);
    }

    #[test]
    fn balancing_respects_the_free_space_and_max_ha_assets_of_the_target() {
        use StorageType::{File, Memory};
        for (storage, max_bytes, bytes, max_ha_assets, moved) in [
            (File, 0, 0, 0, 8),
            (File, 0, 250, 0, 3),
            (File, 400, 10, 0, 2),
            (File, 0, 0, 5, 5),
            (Memory, 0, 0, 0, 0),
        ] {
            let mut world = World::of(&["C"; 3]);
            world.rules.max_ha_assets = max_ha_assets;
            world.add(12, &[0, 1], |config, _| {
                config.storage = storage;
                config.max_bytes = max_bytes;
            });
            world.sizes.values_mut().for_each(|size| *size = bytes);
            assert_eq!(world.balance(usize::MAX).0, moved);
        }
    }

    #[test]
    fn moves_in_progress_are_counted_and_streams_of_unknown_size_are_not_moved() {
        let mut world = World::of(&["C"; 2]);
        let desired = DesiredState { peers: vec![world.members[1]], ..DesiredState::default() };
        world.add(4, &[0], |_, group| group.desired = Some(Box::new(desired.clone())));
        world.add(6, &[0], |_, _| {});

        let sizes = std::mem::take(&mut world.sizes);
        assert_eq!(world.balance(usize::MAX), (0, vec![6, 4]));
        world.sizes = sizes;
        assert_eq!(world.balance(usize::MAX), (1, vec![5, 5]));
    }

    #[test]
    fn one_balance_plan_evens_out_any_random_layout() {
        for seed in 0..50 {
            let (mut world, mut random) = (World::of(&["C"; 7]), Random::new(seed));
            for (count, replicas) in [(9, 1), (4, 2), (11, 3), (7, 3), (3, 5)] {
                let mut servers = [0, 1, 2, 3, 4, 5];
                shuffle(&mut servers, &mut random);
                world.add(count, &servers[..replicas], |_, _| {});
            }
            let (_, counts) = world.balance(usize::MAX);
            assert!(counts.iter().all(|count| (12..=13).contains(count)), "{seed}: {counts:?}");
        }
    }
}
