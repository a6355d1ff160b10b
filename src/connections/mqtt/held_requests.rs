//! A connection's JetStream requests that found no responder, for example during a leader election
//! of the stream. Nobody has received these requests, so a retry cannot store anything twice.
//!
//! Invariant: requests are sent in the order in which they were queued.

use std::collections::VecDeque;

/// A request that JetStream has yet to receive.
pub(super) struct HeldRequest {
    pub subject: Box<[u8]>,
    pub reply: Box<[u8]>,
    /// The header, the payload and the line end.
    pub message: Box<[u8]>,
    pub header_len: usize,
}

/// The held requests of one connection. The connection handles no packets while it has held
/// requests, which bounds their number.
pub(super) struct HeldRequests {
    queue: VecDeque<HeldRequest>,
    /// The tick at which the connection gives up.
    deadline: u64,
}

/// The outcome of [`HeldRequests::retry`].
#[derive(PartialEq, Eq, Debug)]
pub(super) enum RetryOutcome {
    AllSent,
    Waiting,
    TimedOut,
}

impl HeldRequests {
    pub(super) fn until(deadline: u64) -> HeldRequests {
        HeldRequests { queue: VecDeque::new(), deadline }
    }

    pub(super) fn push(&mut self, request: HeldRequest) {
        self.queue.push_back(request);
    }

    /// Sends the held requests in order, until `send` reports that a request found no responder.
    pub(super) fn retry(
        &mut self,
        now: u64,
        mut send: impl FnMut(&HeldRequest) -> bool,
    ) -> RetryOutcome {
        while let Some(request) = self.queue.front() {
            if !send(request) {
                return if now < self.deadline {
                    RetryOutcome::Waiting
                } else {
                    RetryOutcome::TimedOut
                };
            }
            self.queue.pop_front();
        }
        RetryOutcome::AllSent
    }
}
