//! A stored message, read without copying it out of the store.

use bytes::Bytes;
use jetstream_api::types::StreamSequence;
use jetstream_util::time::Timestamp;
use std::fmt;

/// A message as a store holds it.
///
/// All parts are slices of one shared buffer: reading one costs a reference count, and its bytes
/// stay readable after the store has dropped the message.
#[derive(Clone)]
pub struct StoredMessage {
    buffer: Bytes,
    layout: MessageLayout,
    sequence: StreamSequence,
    timestamp: Timestamp,
}

/// The properties of a message that retention needs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MessageMetadata {
    /// The stream sequence of the message.
    pub sequence: StreamSequence,
    /// When the message was stored.
    pub timestamp: Timestamp,
    /// The subject of the message.
    pub subject: Bytes,
}

impl From<StoredMessage> for MessageMetadata {
    fn from(message: StoredMessage) -> MessageMetadata {
        let subject = message.subject_bytes();
        MessageMetadata { sequence: message.sequence, timestamp: message.timestamp, subject }
    }
}

/// Where the parts of a message lie in its buffer. Gaps between parts are allowed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MessageLayout {
    /// Offset of the first byte of the subject.
    pub subject_start: u32,
    /// Length of the subject.
    pub subject_len: u16,
    /// Offset of the first byte of the header block.
    pub header_start: u32,
    /// Length of the header block, 0 when there is none.
    pub header_len: u32,
    /// Offset of the first byte of the payload, which reaches to the end of the buffer.
    pub payload_start: u32,
}

impl StoredMessage {
    /// A message over `buffer`, or `None` when a part of `layout` reaches past its end.
    pub fn new(
        buffer: Bytes,
        layout: MessageLayout,
        sequence: StreamSequence,
        timestamp: Timestamp,
    ) -> Option<Self> {
        let len = buffer.len() as u64;
        let subject_end = u64::from(layout.subject_start) + u64::from(layout.subject_len);
        let header_end = u64::from(layout.header_start) + u64::from(layout.header_len);
        if subject_end > len || header_end > len || u64::from(layout.payload_start) > len {
            return None;
        }
        Some(StoredMessage { buffer, layout, sequence, timestamp })
    }

    /// Creates a message with its own buffer by copying the parts.
    pub fn from_parts(
        subject: &[u8],
        header: &[u8],
        payload: &[u8],
        sequence: StreamSequence,
        timestamp: Timestamp,
    ) -> Option<Self> {
        let mut buffer = Vec::with_capacity(subject.len() + header.len() + payload.len());
        buffer.extend_from_slice(subject);
        buffer.extend_from_slice(header);
        buffer.extend_from_slice(payload);
        let layout = MessageLayout {
            subject_start: 0,
            subject_len: u16::try_from(subject.len()).ok()?,
            header_start: u32::try_from(subject.len()).ok()?,
            header_len: u32::try_from(header.len()).ok()?,
            payload_start: u32::try_from(subject.len().checked_add(header.len())?).ok()?,
        };
        Self::new(Bytes::from(buffer), layout, sequence, timestamp)
    }

    fn subject_range(&self) -> std::ops::Range<usize> {
        let start = self.layout.subject_start as usize;
        start..start + usize::from(self.layout.subject_len)
    }

    fn header_range(&self) -> std::ops::Range<usize> {
        let start = self.layout.header_start as usize;
        start..start + self.layout.header_len as usize
    }

    fn payload_range(&self) -> std::ops::Range<usize> {
        self.layout.payload_start as usize..self.buffer.len()
    }

    /// The subject the message was published to, as bytes.
    pub fn subject(&self) -> &[u8] {
        &self.buffer[self.subject_range()]
    }

    /// The whole header block starting with its `NATS/1.0` line; empty when there is none.
    pub fn header(&self) -> &[u8] {
        &self.buffer[self.header_range()]
    }

    /// The payload.
    pub fn payload(&self) -> &[u8] {
        &self.buffer[self.payload_range()]
    }

    /// The subject as a shared slice.
    pub fn subject_bytes(&self) -> Bytes {
        self.buffer.slice(self.subject_range())
    }

    /// The header block as a shared slice.
    pub fn header_bytes(&self) -> Bytes {
        self.buffer.slice(self.header_range())
    }

    /// The payload as a shared slice.
    pub fn payload_bytes(&self) -> Bytes {
        self.buffer.slice(self.payload_range())
    }

    /// The stream sequence.
    pub fn sequence(&self) -> StreamSequence {
        self.sequence
    }

    /// When the message was stored.
    pub fn timestamp(&self) -> Timestamp {
        self.timestamp
    }
}

/// Messages are equal if their parts are equal, regardless of the buffer layout.
impl PartialEq for StoredMessage {
    fn eq(&self, other: &Self) -> bool {
        self.sequence == other.sequence
            && self.timestamp == other.timestamp
            && self.subject() == other.subject()
            && self.header() == other.header()
            && self.payload() == other.payload()
    }
}

impl Eq for StoredMessage {}

impl fmt::Debug for StoredMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoredMessage")
            .field("sequence", &self.sequence)
            .field("timestamp", &self.timestamp)
            .field("subject", &String::from_utf8_lossy(self.subject()))
            .field("header", &String::from_utf8_lossy(self.header()))
            .field("payload", &String::from_utf8_lossy(self.payload()))
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_built_from_parts_returns_the_same_parts() {
        let message = StoredMessage::from_parts(
            b"foo",
            b"NATS/1.0\r\n\r\n",
            b"hello",
            StreamSequence::new(7),
            Timestamp::from_nanos(9),
        )
        .expect("small parts");
        assert_eq!(message.subject(), b"foo");
        assert_eq!(message.header(), b"NATS/1.0\r\n\r\n");
        assert_eq!(message.payload(), b"hello");
        assert_eq!(message.payload_bytes().as_ref(), b"hello");
        assert_eq!(message.sequence().get(), 7);
    }

    #[test]
    fn layout_that_exceeds_the_buffer_is_refused() {
        let layout = MessageLayout {
            subject_start: 0,
            subject_len: 4,
            header_start: 4,
            header_len: u32::MAX,
            payload_start: 4,
        };
        let built = StoredMessage::new(
            Bytes::from_static(b"foo."),
            layout,
            StreamSequence::new(1),
            Timestamp::ZERO,
        );
        assert_eq!(built, None);
    }
}
