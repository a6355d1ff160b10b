//! Ranks the members that could lead a group next. Every voluntary leadership transfer uses this
//! ranking: a step-down, lame duck mode, balancing, a move, or a leader that cannot serve.

use super::ClusterContext;
use crate::meta::group::Group;
use cluster_raft::Replica;
use cluster_raft::types::PeerId;
use jetstream::shard::{AssetId, GroupId};
use xxhash_rust::xxh64::xxh64;

/// The number of entries by which a healthy follower of a busy group may lag.
const USUAL_LAG: u64 = 8;

/// A member that could lead next. A member that sorts lower is a better successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Successor {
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
    pub peer: PeerId,
}

impl Successor {
    /// Returns `true` unless there is a known reason why the member could not serve.
    pub(crate) fn can_serve(&self) -> bool {
        !self.is_absent && !self.is_unfit
    }

    /// Returns whether a leadership transfer to the member is expected to go unnoticed by clients.
    pub(crate) fn is_seamless(&self) -> bool {
        self.can_serve() && !self.is_second_choice && self.lag == 0
    }
}

/// Returns the other members of a group that this server leads, best successor first. `asset` is
/// the group's stream or consumer. `is_fetching` tells whether a member is catching up from this
/// server.
pub(crate) fn rank(
    id: GroupId,
    asset: Option<AssetId>,
    is_fetching: impl Fn(PeerId) -> bool,
    cx: &ClusterContext<'_>,
) -> Vec<Successor> {
    let Some(raft) = cx.groups.raft(id) else { return Vec::new() };
    let nodes = &*cx.nodes;
    let seed =
        u64::from(cx.time.subsec_nanos()) ^ cx.time.as_secs() << 32 ^ id.get().rotate_right(16);
    let cannot_read = |peer| {
        nodes.has_unreadable(peer)
            && stream_group(asset, cx).is_some_and(|stream| nodes.cannot_read(peer, stream))
    };
    let successor = |Replica { peer, lag, last_seen }| Successor {
        is_absent: !nodes.is_online(peer) || last_seen + cx.settings.raft.silence() <= cx.time,
        is_far: nodes.get(peer).is_none_or(|node| node.cluster != cx.settings.cluster),
        is_unfit: nodes.is_impaired(peer)
            || nodes.is_unwritable(peer)
            || cannot_read(peer)
            || is_fetching(peer),
        is_second_choice: lag > USUAL_LAG || (asset.is_some() && nodes.is_go(peer)),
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
pub(crate) fn ready(
    id: GroupId,
    asset: AssetId,
    serves: bool,
    is_retry: bool,
    cx: &ClusterContext<'_>,
) -> Option<PeerId> {
    let raft = cx.groups.raft(id)?;
    if !serves && raft.progress().0 != raft.last().index {
        return None;
    }
    let mut ready = rank(id, Some(asset), |_| false, cx).into_iter().filter(|it| it.lag == 0);
    let chosen =
        if is_retry { ready.min_by_key(|it| (it.is_absent, it.lot)) } else { ready.next() };
    chosen.map(|it| it.peer)
}

/// Returns the assigned group of the stream to which an asset belongs.
fn stream_group<'a>(asset: Option<AssetId>, cx: &'a ClusterContext<'_>) -> Option<&'a Group> {
    let stream = cx.engine.entry(asset?)?.key();
    Some(&cx.meta.assignments().stream(&stream.account, &stream.name)?.assignment.group)
}

#[cfg(test)]
mod tests {
    use crate::meta::nodes::peer_id;
    use crate::shard::tests::hand_over::mixed_with_consumers;
    use std::collections::BTreeSet;
    use std::time::Duration;

    #[test]
    fn failing_leader_considers_a_go_server_as_successor_only_on_a_retry() {
        let mut cluster = mixed_with_consumers(1);
        cluster.seconds(1);
        let id = cluster.group_id(0, "S.c0").expect("a group");
        for (is_retry, names) in [(false, &["s1"][..]), (true, &["s1", "s2"])] {
            let mut chosen = BTreeSet::new();
            for _ in 0..32 {
                cluster.run_for(Duration::from_millis(1));
                chosen.extend(cluster.inside(0, "S", |shard, cx| {
                    let consumer = shard.assets.replicas().consumer(id)?.consumer();
                    super::ready(id, consumer.into(), true, is_retry, cx)
                }));
            }
            assert_eq!(chosen, names.iter().map(|name| peer_id(name)).collect());
        }
    }
}
