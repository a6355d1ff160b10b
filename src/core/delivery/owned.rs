//! A message that owns its payload. Used when the message's headers must differ from the received
//! headers.

use super::{Message, Share};
use crate::account::Account;
use crate::message_trace::{DESTINATION, DISABLED};
use bytes::Bytes;
use jetstream_api::intervention::Intervention;
use parser::headers;

/// Headers, body and line end in one buffer.
pub struct OwnedMessage {
    payload_crlf: Bytes,
    header_len: usize,
}

impl OwnedMessage {
    /// Creates a message from headers and a body.
    pub fn new(header: &[u8], body: &[u8]) -> OwnedMessage {
        OwnedMessage::of(header, Bytes::from([header, body, b"\r\n"].concat()))
    }

    /// Creates a message from headers and `rest`, the body with its line end.
    pub fn with_rest(header: &[u8], rest: &[u8]) -> OwnedMessage {
        OwnedMessage::of(header, Bytes::from([header, rest].concat()))
    }

    fn of(header: &[u8], payload_crlf: Bytes) -> OwnedMessage {
        OwnedMessage { header_len: header.len(), payload_crlf }
    }

    /// The message under that subject.
    pub fn message<'a>(&'a self, subject: &'a [u8], reply: &'a [u8]) -> Message<'a> {
        Message {
            reply,
            header_len: self.header_len,
            ..Message::plain(subject, &self.payload_crlf)
        }
    }

    /// Returns `message` with this payload in place of its own.
    pub fn instead_of<'a>(&'a self, message: &Message<'a>) -> Message<'a> {
        Message { shown: message.shown, ..self.message(message.routed_by(), message.reply) }
    }

    /// Headers, body and line end.
    pub fn payload(&self) -> Bytes {
        self.payload_crlf.clone()
    }
}

/// Calls `deliver` with a message that enters `account`, with its trace disabled unless
/// `allow_trace` is set.
///
/// Otherwise the next server would publish a trace to the message's trace destination, in the
/// account that the message has reached by then.
pub(super) fn confine_trace<R>(
    account: &Account,
    allow_trace: bool,
    message: &Message<'_>,
    share: Share<'_>,
    deliver: impl FnOnce(&Message<'_>, Share<'_>) -> R,
) -> R {
    let (header, rest) = message.payload_crlf.split_at(message.header_len);
    if allow_trace || headers::key_index(header, DESTINATION.as_bytes()).is_none() {
        return deliver(message, share);
    }
    if headers::get(header, DESTINATION.as_bytes()) != Some(DISABLED.as_bytes()) {
        account.intervene(Intervention::DisabledTrace, message.routed_by());
    }

    let header = headers::set_unique(header, DESTINATION.as_bytes(), DISABLED.as_bytes());
    let owned = OwnedMessage::with_rest(&header, rest);
    let message = Message { far_reply: message.far_reply, ..owned.instead_of(message) };
    deliver(&message, &mut || owned.payload())
}
