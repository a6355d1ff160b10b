//! Unused consumers that put off their election while their leader's server is away.
//!
//! The followers of a **dormant** consumer simply stay quiescent. They still vote and follow, so
//! any one of them can end that for all. A request wakes them at once; all other reasons are found
//! by a review that goes round. A server that holds a pull request need not be a member, and says:
//!
//! ```text
//! $JSC.WAKE:  group name
//! ```
//!
//! Invariant: a consumer stays dormant for at most one round of the review after [`can_wait`] has
//! ceased to hold. In particular, none stays so once all servers are back.

use super::consumers::{ConsumerReplica, IN_USE_FOR};
use super::pull_requests;
use crate::raft::types::PeerId;
use crate::raft::{Raft, State, Time};
use crate::shard::ClusterContext;
use crate::shard::groups::MAX_ELECTION;
use crate::shard::groups::partners::Suspicion;
use jetstream::shard::GroupId;
use std::collections::BTreeMap;

/// The subject on which the members of a consumer hear that a client waits for its leader.
pub(crate) const WAKE_SUBJECT: &str = "$JSC.WAKE";
/// The consumers that one step of the review visits.
const MAX_REVIEWED: usize = 256;

/// The dormant consumers of one shard; see the module.
#[derive(Default)]
pub(super) struct Dormant {
    /// Each with the time of its waking, after which it stays for the length of an election.
    groups: BTreeMap<GroupId, Option<Time>>,
    /// The review goes on with this group.
    next: GroupId,
}

impl Dormant {
    /// Whether a consumer is dormant, or has just been woken.
    pub(super) fn contains(&self, id: GroupId, now: Time) -> bool {
        self.groups.get(&id).is_some_and(|woken| woken.is_none_or(|at| now < at + MAX_ELECTION))
    }

    /// Makes a consumer dormant if it needs no leader yet. Returns whether it did.
    pub(super) fn admit(
        &mut self,
        id: GroupId,
        replica: &ConsumerReplica,
        cx: &mut ClusterContext<'_>,
    ) -> bool {
        let admits = can_wait(id, replica, cx);
        if admits {
            self.groups.insert(id, None);
        }
        admits
    }

    /// Starts the election of a dormant consumer. Returns whether this server is the member that
    /// campaigns first.
    pub(super) fn wake(&mut self, id: GroupId, cx: &mut ClusterContext<'_>) -> bool {
        let Some(woken) = self.groups.get_mut(&id) else { return false };
        woken.get_or_insert(cx.time);
        cx.groups.wake(id, Suspicion::Orphaned, cx.time, cx.out);

        // All members get the request, and would split their votes if all hurried.
        let Some(raft) = cx.groups.raft(id) else { return false };
        let is_first = raft.leader().is_none() && reachable(raft, cx).min() == Some(cx.own);
        if is_first && raft.hard_state().term == raft.last().term {
            cx.with_raft(id, |raft, now, _| raft.campaign_now(now));
        }
        is_first
    }

    /// Visits the next consumers, and queues the elections of those that need a leader now.
    pub(super) fn review(
        &mut self,
        consumers: &BTreeMap<GroupId, ConsumerReplica>,
        cx: &mut ClusterContext<'_>,
    ) {
        let round = self.groups.range(self.next..).chain(self.groups.range(..self.next));
        let visited: Vec<_> = round.take(MAX_REVIEWED).map(|(id, woken)| (*id, *woken)).collect();
        for (id, woken) in visited {
            self.next = id.next();
            let Some(replica) = consumers.get(&id).filter(|_| self.contains(id, cx.time)) else {
                self.groups.remove(&id);
                continue;
            };
            if woken.is_none() && !can_wait(id, replica, cx) {
                self.groups.insert(id, Some(cx.time));
                cx.work.wakeups.extend(vec![(id, Suspicion::Orphaned)]);
            }
        }
    }
}

/// The members of a group that this server can reach, itself included.
fn reachable(raft: &Raft, cx: &ClusterContext<'_>) -> impl Iterator<Item = PeerId> {
    let peers = raft.members().peers.iter().copied();
    peers.filter(move |peer| *peer == cx.own || cx.has_extensions(*peer))
}

/// Whether a quiescent follower has lost its leader, could elect another, and has no use for one.
fn can_wait(id: GroupId, replica: &ConsumerReplica, cx: &mut ClusterContext<'_>) -> bool {
    // A server that has just started does not know which consumers are in use.
    let is_unused = IN_USE_FOR <= cx.time && !replica.has_clients(cx.time);
    if !is_unused || !is_leader_away(id, cx) || !has_settled_peers(id, replica, cx) {
        return false;
    }

    let consumer = replica.consumer();
    let now = cx.now;
    // A busy store is asked again in the next round.
    cx.with_stream(consumer, |it, _| it.is_consumer_idle(consumer, now) != Some(false))
        == Some(true)
}

/// Whether a quiescent follower has no route to its leader, and any server's request would get it
/// another.
fn is_leader_away(id: GroupId, cx: &ClusterContext<'_>) -> bool {
    let Some(raft) = cx.groups.raft(id) else { return false };
    raft.state() == State::Follower
        && raft.partners().any(|shard| shard.last_seen().is_none())
        && raft.leader().is_some_and(|leader| !cx.has_extensions(leader))
        && reachable(raft, cx).count() >= raft.quorum()
        && cx.groups.go_server_in(id).is_none()
        && pull_requests::all_hold_pulls(cx)
}

/// Whether a consumer's members are the assigned peers. Only a leader can change them.
fn has_settled_peers(id: GroupId, replica: &ConsumerReplica, cx: &ClusterContext<'_>) -> bool {
    let local = cx.engine.entry(replica.consumer()).zip(cx.engine.consumer(replica.consumer()));
    let Some((entry, consumer)) = local else { return false };
    let stream = entry.key();
    let assigned = cx.meta.assignments().consumer(&stream.account, &stream.name, consumer.name());

    let members = cx.groups.peers(id);
    assigned.is_some_and(|it| {
        it.group.desired.is_none()
            && it.group.peers.len() == members.len()
            && members.iter().all(|peer| it.group.has(*peer))
    })
}
