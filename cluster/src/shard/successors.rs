//! Ranks the members that could lead a group next. Every voluntary transfer of leadership chooses
//! from this ranking: a step-down, lame duck mode, balancing, a move, a leader that cannot serve.

use super::ClusterContext;
use crate::meta::group::Group;
use crate::raft::Replica;
use crate::raft::types::PeerId;
use jetstream::shard::{AssetId, GroupId};
use xxhash_rust::xxh64::xxh64;

/// The entries by which a healthy follower of a busy group may be behind.
const USUAL_LAG: u64 = 8;

/// A member that could lead next. Of two members, the smaller one is the better successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Successor {
    /// The server is offline, or the member has not answered lately.
    pub is_absent: bool,
    /// The server is in another cluster. Leafnodes that extend the domain only observe the meta
    /// group.
    is_far: bool,
    /// The member may be unable to serve, even if its log is current.
    is_unfit: bool,
    /// The member lags unusually, or is a Go server in the group of a stream or consumer. Clients
    /// notice a transfer to a Go server, and the next one from it.
    is_second_choice: bool,
    /// The committed entries that the member lacks.
    pub lag: u64,
    /// Decides between equal members, differently for each group and moment.
    lot: u64,
    pub peer: PeerId,
}

impl Successor {
    /// Whether nothing is known that would keep the member from serving.
    pub(crate) fn can_serve(&self) -> bool {
        !self.is_absent && !self.is_unfit
    }

    /// Whether a transfer to the member is expected to go unnoticed by clients.
    pub(crate) fn is_seamless(&self) -> bool {
        self.can_serve() && !self.is_second_choice && self.lag == 0
    }
}

/// Returns the other members of a group that this server leads, the best successor first. `asset` is
/// the group's stream or consumer. `is_fetching` tells whether a member catches up from this server.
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

    // A new peer follows the log before it is added. A step-down for it would name no successor.
    let members = raft.replicas().into_iter().filter(|it| raft.members().peers.contains(&it.peer));
    let mut ranked: Vec<Successor> = members.map(successor).collect();
    ranked.sort_unstable();
    ranked
}

/// For a leader that cannot serve: a member that has this server's whole log, once there is one. A
/// leader that still `serves` does not wait until its log is committed.
///
/// With `is_retry`, the best member may be unable to serve too, for a reason that its status does not
/// show. The choice is then random, so that every member gets its turn.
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

/// The assigned group of the stream that an asset belongs to.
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
    fn a_leader_that_cannot_serve_tries_a_go_successor_only_in_a_retry() {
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
