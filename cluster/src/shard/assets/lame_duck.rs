//! Tracks whether a server that is about to stop still waits for the successors of its leaders.

use cluster_raft::Raft;
use cluster_raft::types::PeerId;
use cluster_replication::facts::ClusterFacts;
use cluster_replication::groups::Groups;
use jetstream_util::time::Time;

/// How long a server in lame duck mode waits for other servers to take over its leadership. The
/// wait is limited because the other members may have stopped unnoticed.
const MAX_SUCCESSION: Time = Time::from_secs(1);

/// When a shard began to give up its leaderships for a shutdown or lame duck mode, if it has.
#[derive(Default)]
pub(crate) struct LameDuck(Option<Time>);

impl LameDuck {
    pub(crate) fn has_begun(&self) -> bool {
        self.0.is_some()
    }

    /// Begins lame duck mode, unless it has begun earlier.
    pub(crate) fn begin(&mut self, now: Time) {
        self.0.get_or_insert(now);
    }

    /// Returns whether this server has just entered lame duck mode and another server is online to
    /// take over.
    pub(crate) fn expects_successors(&self, facts: &ClusterFacts, now: Time) -> bool {
        let own = &facts.settings.server_name;
        self.0.is_some_and(|since| now < since + MAX_SUCCESSION)
            && facts.nodes.iter().any(|(_, it)| it.online && it.jetstream && it.name != *own)
    }
}

/// Returns whether this server has transferred the leadership of a group whose successor can be
/// elected, but has not committed an entry yet. Until that commit, some requests reach the
/// successor only through this server.
pub(crate) fn awaits_successor(groups: &Groups, facts: &ClusterFacts) -> bool {
    let is_between_leaders = |raft: &Raft| {
        let Some(ended) = raft.handed_over_in() else { return false };
        let term = raft.hard_state().term;
        let is_next = term.0 == ended.0.saturating_add(1);
        term == ended || (is_next && !raft.is_of_current_term(raft.progress().0))
    };
    let can_elect = |raft: &Raft| {
        let votes = |peer: &&PeerId| **peer == facts.own || facts.nodes.is_online(**peer);
        raft.members().peers.iter().filter(votes).count() >= raft.quorum()
    };

    let mut awake = groups.awake().filter_map(|id| groups.raft(id));
    awake.any(|raft| is_between_leaders(raft) && can_elect(raft))
}
