//! Lets a leafnode that extends its hub's domain lead the meta group while no server of the hub can
//! be elected.
//!
//! Such leafnodes are observers, but they vote. If only the leafnodes have the newest entries, for
//! example after the hub has lost its disks, they reject every candidate. One leafnode then wins an
//! ordinary election, and transfers the leadership when the other members have caught up.
//!
//! Invariant: a leafnode campaigns only after it has rejected a candidate, and never merely because
//! its hub is unreachable.

use super::foreign_cluster::{is_local_group, is_local_peer};
use super::leadership::{self, MetaLeadership};
use crate::shard::meta::context::LeaderContext;
use jetstream::shard::Level;

/// On a server that extends a hub's domain, switches from observer to candidate or back when
/// needed.
pub(crate) fn tick(leadership: &MetaLeadership, cx: &mut LeaderContext<'_>) {
    if !leadership.is_observer() || leadership.lame_duck.has_begun() || cx.meta.failure().is_some()
    {
        return;
    }
    let id = cx.meta.id();
    let Some(raft) = cx.groups.raft(id) else { return };

    if raft.is_observer() {
        // A group that consists only of leafnodes must stay without a leader, so that the leafnodes
        // join the hub.
        if raft.blocks_elections()
            && !is_local_group(cx.groups.raft(cx.meta.id()), cx.facts, cx.out)
        {
            let text = "JetStream is campaigning for meta leader, because the meta log of its \
                        leafnode hub is behind";
            cx.out.log(Level::Warn, text);
            cx.with_raft(id, |raft, time, _| {
                raft.set_observer(false, time);
                raft.campaign(time);
            });
        }
    } else if cx.meta.leads() {
        let mut followers = leadership::ranked_successors(cx);
        followers.retain(|it| !it.is_absent);
        if !followers.is_empty() && followers.iter().all(|it| it.lag == 0) {
            // If the successor is a leafnode of another cluster, it declines the leadership, and
            // the hub's servers then campaign.
            let successor =
                followers.iter().find(|it| is_local_peer(it.peer, cx.facts, cx.out) == Some(false));
            leadership::step_down(successor.map(|it| it.peer), cx);
            leadership.apply_observer_rules(cx);
        }
    } else if raft.leader().is_some_and(|leader| leader != cx.facts.own) {
        leadership.apply_observer_rules(cx);
    }
}
