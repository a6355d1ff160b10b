//! Which account carries the RAFT messages of a stream or consumer.
//!
//! The system account does, unless the asset's account has `cluster_traffic: owner` and all members of the group can
//! follow that. Each member decides for itself, by the same rule as a Go server. Members that disagree do not hear
//! each other, as in a partition.

use crate::shard::{ClusterContext, ClusterState};
use bytes::Bytes;
use jetstream::shard::GroupId;

impl ClusterState {
    /// Moves the group of a stream or consumer to the account that it belongs in now. Returns whether it moved.
    pub(crate) fn choose_traffic_account(
        &mut self,
        id: GroupId,
        cx: &mut ClusterContext<'_>,
    ) -> bool {
        let of_stream = self.stream_replicas.get(&id).map(|replica| &replica.account);
        let Some(owner) = of_stream.or_else(|| Some(&self.consumers.get(&id)?.account)) else {
            return false;
        };
        // A member that has not been heard from does not count: it may never come back.
        let objects = |peer| self.nodes.get(peer).is_some_and(|node| node.needs_system_account);
        let is_owned = cx.engine.accounts().owns_cluster_traffic(owner)
            && !self.groups.peers(id).iter().copied().filter(|peer| *peer != self.own).any(objects);
        let account = if is_owned { owner } else { &self.settings.system_account };
        let moves = self.groups.traffic_account(id) != account;
        if moves {
            self.groups.move_traffic(id, account, cx.time, cx.out);
        }
        moves
    }

    /// Shows a stream's account what it sends to the followers through the system account. The routes count what goes
    /// through the account itself.
    pub(crate) fn count_replicated(
        &self,
        id: GroupId,
        messages: usize,
        entries: &[Bytes],
        cx: &mut ClusterContext<'_>,
    ) {
        if messages > 0
            && self.groups.traffic_account(id) == self.settings.system_account
            && let Some(replica) = self.stream_replicas.get(&id)
        {
            let followers = self.groups.peers(id).len().saturating_sub(1);
            let bytes: usize = entries.iter().map(Bytes::len).sum();
            cx.out.count_replicated(&replica.account, messages * followers, bytes * followers);
        }
    }
}
