//! Numbers the transmissions of an owner's requests, and tracks which of them have been replaced.

use crate::consumer::pull_tag::PullTag;
use std::ops::Range;

/// The requests and probes that one subscription has sent, identified by their [`PullTag`]s.
pub(super) struct Transmissions {
    /// See [`PullTag::inbox`].
    inbox: u64,
    /// The numbers of the transmissions that no later transmission has replaced.
    current: Range<u64>,
    /// The consumer may hold requests of this subscription that the client no longer expects to be
    /// served.
    must_replace: bool,
    /// A transmission has replaced the requests of the client's former connections.
    has_replaced: bool,
    /// The first number of the last transmission.
    last_sent: u64,
    /// Whether a receiver has accepted the last transmission.
    is_taken: bool,
    /// Whether a status 412 is the answer to a probe rather than to a request of the client.
    has_probed: bool,
}

impl Transmissions {
    pub(super) fn new(inbox: u64, first: u64) -> Transmissions {
        Transmissions {
            inbox,
            current: first..first,
            must_replace: false,
            has_replaced: false,
            last_sent: first,
            is_taken: true,
            has_probed: false,
        }
    }

    /// Returns the number that the next tag will have.
    pub(super) fn next_number(&self) -> u64 {
        self.current.end
    }

    pub(super) fn next_tag(&mut self) -> PullTag {
        let number = self.current.end;
        self.current.end += 1;
        PullTag { inbox: self.inbox, number }
    }

    /// Whether no later transmission has replaced the transmission with `tag`.
    pub(super) fn is_current(&self, tag: PullTag) -> bool {
        self.current.contains(&tag.number)
    }

    /// Whether a transmission has replaced the requests of the client's former connections.
    pub(super) fn has_replaced(&self) -> bool {
        self.has_replaced
    }

    /// Makes all earlier transmissions stale.
    pub(super) fn retire_all(&mut self) {
        self.current.start = self.current.end;
    }

    /// Records that the next transmission replaces all earlier transmissions.
    pub(super) fn record_replacement(&mut self) {
        self.retire_all();
        self.has_replaced = true;
    }

    /// Records that the consumer may hold requests that the client no longer expects to be served.
    pub(super) fn require_replacement(&mut self) {
        self.must_replace = true;
    }

    /// Returns whether a replacement is required, and clears the requirement.
    pub(super) fn take_must_replace(&mut self) -> bool {
        std::mem::take(&mut self.must_replace)
    }

    /// Records the start of a transmission whose first request has this number.
    pub(super) fn begin_at(&mut self, number: u64) {
        self.last_sent = number;
    }

    /// Returns the first number of the last transmission.
    pub(super) fn last_sent(&self) -> u64 {
        self.last_sent
    }

    pub(super) fn is_taken(&self) -> bool {
        self.is_taken
    }

    pub(super) fn set_taken(&mut self, is_taken: bool) {
        self.is_taken = is_taken;
    }

    pub(super) fn has_probed(&self) -> bool {
        self.has_probed
    }

    pub(super) fn set_probed(&mut self, has_probed: bool) {
        self.has_probed = has_probed;
    }
}
