//! What the owner of a group learns, apart from the committed entries.

use cluster_raft::Notice;
use cluster_raft::types::{PeerId, Snapshot, Term};
use std::sync::Arc;

/// An event for the owner of a group. Committed entries are delivered separately.
#[derive(Clone, Debug)]
pub enum GroupEvent {
    /// The group's log is open and the group can be used. Carries the latest snapshot of the
    /// group's state, if any.
    Opened(Option<Arc<Snapshot>>),
    /// The group cannot be used, for the given reason.
    Failed(String),
    /// A snapshot from the leader replaces the owner's state.
    Restore(Arc<Snapshot>),
    /// This server leads the group in the given term.
    Leads(Term),
    /// This server does not lead the group any more.
    Follows,
    /// The known leader has changed; `None` means that no leader is known.
    Leader(Option<PeerId>),
    /// The group has removed this server.
    Removed,
    /// A notice to log about the named group, with `ClusterLog::notice`.
    Notice(String, Notice),
}
