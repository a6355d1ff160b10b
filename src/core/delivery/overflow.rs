//! Reports messages of routes and gateways that a full inbox has refused.

use super::{Fanout, OwnedMessage};
use crate::internal::Endpoint;
use eventloop::Stager;
use jetstream_api::admission::Cause;

/// The reply of a stream whose queue is full.
const TOO_MANY_HEADER: &[u8] = b"NATS/1.0 429 Too Many Requests\r\n\r\n";
/// Unlike the stream's own reply, this reply names no stream, because only the shard knows the
/// name.
const TOO_MANY_BODY: &[u8] =
    br#"{"error":{"code":429,"err_code":10167,"description":"too many requests"},"stream":"","seq":0}"#;

impl Fanout {
    /// Records the loss for the log. A publisher that waits for a stream's acknowledgement gets
    /// status 429.
    #[cold]
    pub(super) fn report_full_inbox(
        &mut self,
        stager: &mut Stager,
        endpoint: &Endpoint,
        reply: &[u8],
    ) {
        self.dropped_from_links = true;
        if reply.is_empty() || !endpoint.stores() {
            return;
        }
        let owned = OwnedMessage::new(TOO_MANY_HEADER, TOO_MANY_BODY);
        let response = owned.message(reply, b"");
        let stream = &endpoint.client;
        // The reply is not part of the refused message's trace.
        let tracer = self.tracer.take();
        self.deliver(
            stager,
            stream.account(),
            &stream.origin(Cause::Answer),
            &response,
            &mut || owned.payload(),
        );
        self.tracer = tracer;
    }

    /// Whether a message of a route or gateway was refused since the last call.
    pub fn take_dropped_from_links(&mut self) -> bool {
        std::mem::take(&mut self.dropped_from_links)
    }
}
