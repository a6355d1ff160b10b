//! Requests that other threads send to the services of other servers. The system account's thread
//! publishes them, and passes the replies on without decoding them.

use nats_core::internal::ReceivedMessage;
use parser::headers;
use std::collections::HashMap;
use std::io::Read;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Instant;

/// Requests a compressed reply, because a large reply shares its route with RAFT traffic.
pub(super) const HEADER: &[u8] = b"NATS/1.0\r\nAccept-Encoding: snappy\r\n\r\n";
/// The largest reply, after decompression.
const MAX_REPLY_BYTES: u64 = 64 << 20;

/// A request that has not been answered.
pub(crate) struct OutgoingRequest {
    pub subject: String,
    pub body: String,
    deadline: Instant,
    sender: SyncSender<Reply>,
}

struct Reply {
    is_compressed: bool,
    body: Vec<u8>,
}

/// The requester's end of a request.
pub struct PendingReply {
    deadline: Instant,
    receiver: Receiver<Reply>,
}

/// The published requests, by reply subject.
#[derive(Default)]
pub(super) struct OutgoingRequests(HashMap<Vec<u8>, OutgoingRequest>);

impl OutgoingRequest {
    pub(super) fn new(
        subject: String,
        body: String,
        deadline: Instant,
    ) -> (OutgoingRequest, PendingReply) {
        let (sender, receiver) = sync_channel(1);
        (OutgoingRequest { subject, body, deadline, sender }, PendingReply { deadline, receiver })
    }
}

impl PendingReply {
    /// Waits for the body of the reply. Returns `None` if the reply does not arrive by the
    /// deadline, cannot be decompressed or is larger than 64 MiB, or if this server shuts down.
    pub fn wait(self) -> Option<Vec<u8>> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        let Reply { is_compressed, mut body } = self.receiver.recv_timeout(left).ok()?;
        if is_compressed {
            let compressed = std::mem::take(&mut body);
            let decoder = snap::read::FrameDecoder::new(compressed.as_slice());
            decoder.take(MAX_REPLY_BYTES + 1).read_to_end(&mut body).ok()?;
        }
        (body.len() as u64 <= MAX_REPLY_BYTES).then_some(body)
    }
}

impl OutgoingRequests {
    /// Records a published request, and forgets those whose deadlines have passed.
    pub(super) fn add(&mut self, inbox: String, request: OutgoingRequest, now: Instant) {
        self.0.retain(|_, earlier| now < earlier.deadline);
        self.0.insert(inbox.into_bytes(), request);
    }

    /// Passes a message to the waiting thread if the message is the reply to a pending request.
    pub(super) fn handle_reply(&mut self, message: &ReceivedMessage<'_>) {
        let Some(request) = self.0.remove(message.subject) else { return };
        let encoding = headers::get(message.header, b"Content-Encoding");
        let is_compressed = encoding.is_some_and(|name| name == b"snappy");
        // The requester may have given up.
        let _ = request.sender.try_send(Reply { is_compressed, body: message.body.to_vec() });
    }
}
