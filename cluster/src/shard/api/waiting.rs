//! The API requests that wait on one shard until they can be served.
//!
//! Invariant: both the number of waiting requests and the time that each request waits are bounded.

use cluster_replication::request::{PendingRequest, Request};
use jetstream_util::time::Time;

/// How long a request waits for the claims of its account, or for a leader.
pub(super) const REQUEST_WAIT: Time = Time::from_secs(2);

/// The maximum number of waiting requests. Further requests are served without waiting.
const MAX_WAITING: usize = 1_024;

/// A request that waits for the condition `awaited`.
pub(super) struct WaitingRequest<C> {
    pub awaited: C,
    pub request: PendingRequest,
    /// When the request is served even if the condition does not hold.
    pub until: Time,
}

/// The waiting requests, in their order of arrival.
pub(super) struct WaitingRequests<C>(Vec<WaitingRequest<C>>);

impl<C> WaitingRequests<C> {
    pub(super) fn new() -> WaitingRequests<C> {
        WaitingRequests(Vec::new())
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether another request may wait.
    pub(super) fn has_room(&self) -> bool {
        self.0.len() < MAX_WAITING
    }

    /// Holds a request for up to [`REQUEST_WAIT`].
    pub(super) fn hold(&mut self, request: &Request<'_>, awaited: C, now: Time) {
        let request = PendingRequest::new(request);
        self.push(WaitingRequest { awaited, request, until: now + REQUEST_WAIT });
    }

    pub(super) fn push(&mut self, request: WaitingRequest<C>) {
        self.0.push(request);
    }

    /// Takes all requests. The caller pushes the requests that must keep waiting.
    pub(super) fn take(&mut self) -> Vec<WaitingRequest<C>> {
        std::mem::take(&mut self.0)
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut WaitingRequest<C>> {
        self.0.iter_mut()
    }
}
