//! Messages that may be sent only after the state they promise is durable.
//!
//! Votes and confirmations must survive a power loss. They can be built only from a [`Durable`]
//! value, which only [`LogView`](super::log_view::LogView) creates, from writes that the log has
//! reported as synced.

use super::types::{AppendEntryResponse, HardState, PeerId, Position, Term, VoteResponse};

/// A value that is on the disk.
#[derive(Clone, Copy, Debug)]
pub(super) struct Durable<T>(T);

impl<T: Copy> Durable<T> {
    /// Wraps a value that the log has reported as synced. Only `LogView` may call this.
    pub(super) fn reported(value: T) -> Durable<T> {
        Durable(value)
    }

    pub(super) fn get(self) -> T {
        self.0
    }
}

impl Durable<HardState> {
    /// Builds a response that grants the vote.
    pub(super) fn grant(self, voter: PeerId, empty: bool) -> VoteResponse {
        debug_assert!(self.0.vote.is_some());
        VoteResponse { term: self.0.term, voter, granted: true, empty }
    }
}

impl Durable<Position> {
    /// Confirms everything up to this position.
    pub(super) fn confirm(self, peer: PeerId) -> AppendEntryResponse {
        AppendEntryResponse { position: self.0, peer, success: true }
    }
}

/// Builds a response that refuses a vote. The response promises nothing, so it needs no durable
/// state.
pub(super) fn refuse(term: Term, voter: PeerId, empty: bool) -> VoteResponse {
    VoteResponse { term, voter, granted: false, empty }
}

/// Builds an unsuccessful append response. The response promises nothing, so it needs no durable
/// state.
pub(super) fn decline(position: Position, peer: PeerId) -> AppendEntryResponse {
    AppendEntryResponse { position, peer, success: false }
}
