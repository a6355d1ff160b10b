//! A message that owns its payload, for when its headers differ from those it arrived with.

use super::Message;
use bytes::Bytes;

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
            subject,
            route: None,
            reply,
            far_reply: None,
            header_len: self.header_len,
            digits: None,
            payload_crlf: &self.payload_crlf,
            tail: None,
        }
    }

    /// Returns `message` with this payload in place of its own.
    pub fn instead_of<'a>(&'a self, message: &Message<'a>) -> Message<'a> {
        Message { route: message.route, ..self.message(message.subject, message.reply) }
    }

    /// Headers, body and line end.
    pub fn payload(&self) -> Bytes {
        self.payload_crlf.clone()
    }
}
