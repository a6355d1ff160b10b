//! The flow control window of a push consumer.
//!
//! Sent bytes are outstanding until the client answers a flow control request. A request is sent
//! when half the window is outstanding, and delivery stalls when the whole window is outstanding.
//! Each reply doubles the window, up to its limit.

use bytes::Bytes;

/// The largest window in bytes.
const LIMIT: u64 = 32 << 20;
/// The first window in bytes.
const FIRST_WINDOW: u64 = LIMIT / 16;

/// The size of the window, and the bytes that the client has not confirmed yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct FlowControl {
    window: u64,
    /// Bytes sent and not confirmed.
    outstanding: u64,
    /// The request that was not answered yet.
    request: Option<Request>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct Request {
    /// Where the reply is sent.
    reply: Bytes,
    /// The number of bytes that the reply confirms.
    bytes: u64,
}

impl FlowControl {
    pub(super) fn new() -> Self {
        FlowControl { window: FIRST_WINDOW, outstanding: 0, request: None }
    }

    /// Whether delivery must stall.
    pub(super) fn is_stalled(&self) -> bool {
        self.outstanding > self.window
    }

    /// The reply subject of the request that was not answered yet.
    pub(super) fn unanswered(&self) -> Option<&Bytes> {
        self.request.as_ref().map(|request| &request.reply)
    }

    /// Counts a message that was sent; returns whether a request is due.
    ///
    /// With `wants_acks`, a request is also due because too many messages are unacknowledged.
    pub(super) fn sent(&mut self, bytes: u64, wants_acks: bool) -> bool {
        self.outstanding = self.outstanding.saturating_add(bytes);
        match &mut self.request {
            None => self.outstanding > self.window / 2 || wants_acks,
            Some(request) => {
                // More than a window has been sent since the request, so the reply confirms this
                // message too.
                if self.outstanding.saturating_sub(request.bytes) >= self.window {
                    request.bytes = request.bytes.saturating_add(bytes);
                }
                false
            }
        }
    }

    /// Records that a request was sent.
    pub(super) fn requested(&mut self, reply: Bytes) {
        self.request = Some(Request { reply, bytes: self.outstanding });
    }

    /// Handles a reply. Returns whether the reply answers the latest request.
    pub(super) fn replied(&mut self, reply: &[u8]) -> bool {
        let Some(request) = self.request.take_if(|request| request.reply == reply) else {
            return false;
        };
        self.window = self.window.saturating_mul(2).min(LIMIT);
        self.outstanding = self.outstanding.saturating_sub(request.bytes);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_flow_control_request_is_due_at_half_the_window_and_delivery_stalls_beyond_the_window() {
        let mut flow = FlowControl::new();
        assert!(!flow.sent(MIB, false));
        assert!(flow.sent(1, false));
        flow.requested(Bytes::from_static(b"r1"));
        assert!(!flow.sent(MIB - 1, false));
        assert!(!flow.is_stalled());
        assert!(!flow.sent(1, false));
        assert!(flow.is_stalled());
        assert!(!flow.replied(b"other"));
        assert!(flow.replied(b"r1"));
        assert!(!flow.is_stalled());
        assert_eq!((flow.window, flow.outstanding), (4 * MIB, MIB));
        assert!(!flow.replied(b"r1"));
    }

    #[test]
    fn window_grows_up_to_its_limit() {
        let mut flow = FlowControl::new();
        for round in 0..8 {
            flow.requested(Bytes::from_static(b"r"));
            assert!(flow.replied(b"r"));
            assert_eq!(flow.window, ((4 * MIB) << round).min(32 * MIB));
        }
    }

    #[test]
    fn flow_control_reply_also_confirms_bytes_sent_beyond_the_window() {
        let mut flow = FlowControl::new();
        assert!(flow.sent(MIB + 1, false));
        flow.requested(Bytes::from_static(b"r"));
        assert!(!flow.sent(3 * MIB, false));
        assert!(flow.replied(b"r"));
        assert_eq!(flow.outstanding, 0);
    }

    #[test]
    fn with_ack_policy_flow_control_a_request_can_be_due_before_half_the_window_is_used() {
        let mut flow = FlowControl::new();
        assert!(flow.sent(1, true));
        flow.requested(Bytes::from_static(b"r"));
        assert!(!flow.sent(1, true));
    }
}
