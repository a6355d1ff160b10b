//! The errors of requests to a group. Users of the API see their texts.

/// The reason why a request was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RaftError {
    /// This member is not the leader, or is not the leader in the term that the request names.
    #[error("raft: not leader")]
    NotLeader,
    /// The engine is closed.
    #[error("raft: node is closed")]
    Closed,
    /// Another change of members is not committed yet.
    #[error("raft: membership change in progress")]
    MembershipChange,
    /// The peer to remove is not a member.
    #[error("raft: peer not found")]
    PeerNotFound,
    /// The last member cannot be removed.
    #[error("raft: cannot remove the last peer")]
    LastPeer,
    /// The index of a snapshot is not applied yet, or is already covered by a snapshot.
    #[error("raft: no snapshot available")]
    NoSnapshot,
    /// A rescue can only lower the quorum.
    #[error("raft: rescue quorum must be between 1 and current quorum")]
    RescueQuorum,
    /// A rescue needs a group without a leader.
    #[error("raft: leader is known")]
    LeaderKnown,
    /// A rescue needs a voter.
    #[error("raft: not a voting member")]
    NotVoting,
    /// A rescue needs a member with data.
    #[error("raft: log is empty")]
    EmptyLog,
    /// Members of `_meta_` are removed through its log.
    #[error("raft: group membership is not managed")]
    NotManaged,
    /// A group with a leader removes members through its log.
    #[error("raft: group is not leaderless")]
    NotLeaderless,
    /// The other remaining members could reach a quorum without this member.
    #[error("raft: remaining peers could still reach quorum")]
    QuorumPossible,
}
