//! A connection's requests to JetStream that found no responder, as between two leaders of a
//! stream. Nobody has received them, so a repetition stores nothing twice.
//!
//! Invariant: requests leave in the order in which they came.

use std::collections::VecDeque;

/// A request that JetStream has yet to receive.
pub(super) struct HeldRequest {
    pub subject: Box<[u8]>,
    pub reply: Box<[u8]>,
    /// The header, the payload and the line end.
    pub message: Box<[u8]>,
    pub header_len: usize,
}

/// The held requests of one connection. It handles no packets meanwhile, which bounds them.
pub(super) struct HeldRequests {
    queue: VecDeque<HeldRequest>,
    /// The tick at which the connection gives up.
    deadline: u64,
}

/// The outcome of [`HeldRequests::retry`].
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Retried {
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

    /// Sends requests until `send` returns that one has found no responder.
    pub(super) fn retry(
        &mut self,
        now: u64,
        mut send: impl FnMut(&HeldRequest) -> bool,
    ) -> Retried {
        while let Some(request) = self.queue.front() {
            if !send(request) {
                return if now < self.deadline { Retried::Waiting } else { Retried::TimedOut };
            }
            self.queue.pop_front();
        }
        Retried::AllSent
    }
}
