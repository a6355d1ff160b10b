//! Why a request to a group is refused. The texts reach users of the API.

use std::fmt;

/// Why a request was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RaftError {
    /// This member does not lead, or not in the term that the request is for.
    NotLeader,
    /// The engine is closed.
    Closed,
    /// Another change of members is not committed yet.
    MembershipChange,
    /// The peer to remove is not a member.
    PeerNotFound,
    /// The last member cannot be removed.
    LastPeer,
    /// The index of a snapshot is not applied yet, or is covered by one already.
    NoSnapshot,
    /// A rescue can only lower the quorum.
    RescueQuorum,
    /// A rescue needs a group without a leader.
    LeaderKnown,
    /// A rescue needs a voter.
    NotVoting,
    /// A rescue needs a member with data.
    EmptyLog,
    /// Members of `_meta_` are removed through its log.
    NotManaged,
    /// A group with a leader removes members through its log.
    NotLeaderless,
    /// The other remaining members could reach a quorum without this one.
    QuorumPossible,
}

impl fmt::Display for RaftError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            RaftError::NotLeader => "raft: not leader",
            RaftError::Closed => "raft: node is closed",
            RaftError::MembershipChange => "raft: membership change in progress",
            RaftError::PeerNotFound => "raft: peer not found",
            RaftError::LastPeer => "raft: cannot remove the last peer",
            RaftError::NoSnapshot => "raft: no snapshot available",
            RaftError::RescueQuorum => "raft: rescue quorum must be between 1 and current quorum",
            RaftError::LeaderKnown => "raft: leader is known",
            RaftError::NotVoting => "raft: not a voting member",
            RaftError::EmptyLog => "raft: log is empty",
            RaftError::NotManaged => "raft: group membership is not managed",
            RaftError::NotLeaderless => "raft: group is not leaderless",
            RaftError::QuorumPossible => "raft: remaining peers could still reach quorum",
        })
    }
}

impl std::error::Error for RaftError {}
