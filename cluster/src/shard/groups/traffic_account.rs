//! Which account carries the RAFT messages of a stream or consumer.
//!
//! The system account does, unless the asset's account has `cluster_traffic: owner` and all members of the group can
//! follow that. Each member decides for itself, by the same rule as a Go server. Members that disagree do not hear
//! each other, as in a partition.

use crate::shard::ClusterContext;
use jetstream::shard::GroupId;

/// Moves a group of the account `owner` to the account that it belongs in now. Returns whether it moved.
pub(crate) fn choose(id: GroupId, owner: &str, cx: &mut ClusterContext<'_>) -> bool {
    // A member that has not been heard from does not count: it may never come back.
    let objects = |peer| cx.nodes.get(peer).is_some_and(|node| node.needs_system_account);
    let is_owned = cx.engine.accounts().owns_cluster_traffic(owner)
        && !cx.groups.peers(id).iter().copied().filter(|peer| *peer != cx.own).any(objects);
    let account = if is_owned { owner } else { &cx.settings.system_account };
    let moves = cx.groups.traffic_account(id) != account;
    if moves {
        cx.groups.move_traffic(id, account, cx.time, cx.out);
    }
    moves
}
