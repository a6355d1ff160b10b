//! Ranks the members that could lead a group next. Every voluntary leadership transfer uses this
//! ranking: a step-down, lame duck mode, balancing, a move, or a leader that cannot serve.

use crate::facts::ClusterFacts;
use cluster_meta::group::Group;
use cluster_raft::Raft;
use cluster_raft::Replica;
use cluster_raft::types::PeerId;
use jetstream::shard::GroupId;
use jetstream::shard::StreamEntry;
use jetstream_util::time::Time;
use xxhash_rust::xxh64::xxh64;

/// The number of entries by which a healthy follower of a busy group may lag.
const USUAL_LAG: u64 = 8;

/// A member that could lead next. A member that sorts lower is a better successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Successor {
    /// Whether the server is offline, or the member has not responded recently.
    pub is_absent: bool,
    /// The server is in another cluster. Leafnodes that extend the domain only observe the meta
    /// group.
    is_far: bool,
    /// The member may be unable to serve, even if its log is current.
    is_unfit: bool,
    /// The member lags more than usual, or is a Go server in the group of a stream or consumer.
    /// Clients notice a leadership transfer to a Go server, and also the next transfer away from
    /// the Go server.
    is_second_choice: bool,
    /// The number of committed entries that the member lacks.
    pub lag: u64,
    /// Breaks ties between equal members. The value varies with the group and the time.
    lot: u64,
    /// The member.
    pub peer: PeerId,
}

impl Successor {
    /// Returns `true` unless there is a known reason why the member could not serve.
    pub fn can_serve(&self) -> bool {
        !self.is_absent && !self.is_unfit
    }

    /// Returns whether a leadership transfer to the member is expected to go unnoticed by clients.
    pub fn is_seamless(&self) -> bool {
        self.can_serve() && !self.is_second_choice && self.lag == 0
    }
}

/// Returns the other members of a group that this server leads, best successor first. `stream` is
/// the entry of the group's stream or consumer, and `None` for the meta group. `is_fetching` tells whether a member is catching up from this
/// server.
pub fn rank(
    id: GroupId,
    raft: &Raft,
    stream: Option<&StreamEntry>,
    is_fetching: impl Fn(PeerId) -> bool,
    facts: &ClusterFacts,
    now: Time,
) -> Vec<Successor> {
    let nodes = &facts.nodes;
    let seed = u64::from(now.subsec_nanos()) ^ now.as_secs() << 32 ^ id.get().rotate_right(16);
    let cannot_read = |peer| {
        nodes.has_unreadable(peer)
            && stream
                .and_then(|it| assigned_group(it, facts))
                .is_some_and(|it| nodes.cannot_read(peer, it))
    };
    let successor = |Replica { peer, lag, last_seen }| Successor {
        is_absent: !nodes.is_online(peer) || last_seen + facts.settings.raft.silence() <= now,
        is_far: nodes.get(peer).is_none_or(|node| node.cluster != facts.settings.cluster),
        is_unfit: nodes.is_impaired(peer)
            || nodes.is_unwritable(peer)
            || cannot_read(peer)
            || is_fetching(peer),
        is_second_choice: lag > USUAL_LAG || (stream.is_some() && nodes.is_go(peer)),
        lag,
        lot: xxh64(&peer.0, seed),
        peer,
    };

    // A new peer follows the log before it becomes a member. A step-down in favour of such a peer
    // would have the same effect as naming no successor.
    let members = raft.replicas().into_iter().filter(|it| raft.members().peers.contains(&it.peer));
    let mut ranked: Vec<Successor> = members.map(successor).collect();
    ranked.sort_unstable();
    ranked
}

/// Chooses a successor for a leader that cannot fully serve. Returns a member that has all
/// committed entries, or `None` if there is no such member yet. If `serves` is false (the leader no
/// longer serves clients), also returns `None` until the leader's whole log is committed.
///
/// `is_retry` means that the best-ranked member may be unable to serve too, for a reason that its
/// status does not show. The choice is then random, so that every member gets a turn.
pub fn ready(
    id: GroupId,
    raft: &Raft,
    stream: &StreamEntry,
    serves: bool,
    is_retry: bool,
    facts: &ClusterFacts,
    now: Time,
) -> Option<PeerId> {
    if !serves && raft.progress().0 != raft.last().index {
        return None;
    }
    let mut ready =
        rank(id, raft, Some(stream), |_| false, facts, now).into_iter().filter(|it| it.lag == 0);
    let chosen =
        if is_retry { ready.min_by_key(|it| (it.is_absent, it.lot)) } else { ready.next() };
    chosen.map(|it| it.peer)
}

/// Returns the assigned group of a stream.
fn assigned_group<'a>(stream: &StreamEntry, facts: &'a ClusterFacts) -> Option<&'a Group> {
    let key = stream.key();
    Some(&facts.assignments.stream(&key.account, &key.name)?.assignment.group)
}
