//! One entry of a backup:
//! ```text
//! uvarint name length | varint time, unix ns | uvarint sequence, 0 = no message
//!     | uvarint header size | uvarint payload size | name | header | payload
//! ```
//! The end mark is an entry of zeros.

use jetstream_util::varint::{MAX_LEN, put_uvarint, put_varint, take_uvarint, take_varint};
use std::fmt;

/// The first bytes of a backup, once it is decompressed.
pub const MAGIC: &[u8; 8] = b"NATSARC1";
/// The first bytes of a [partial](super::partial) backup. They differ from the first bytes of a
/// complete backup, so that no server restores a partial backup.
pub(super) const PARTIAL_MAGIC: &[u8; 8] = b"NATSINC1";
/// The longest name.
const MAX_NAME_LEN: u64 = 1 << 20;

/// The reason why a backup cannot be read, as a text for the client.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct BackupError(pub String);

impl BackupError {
    /// The error with this text.
    pub fn new(text: impl fmt::Display) -> BackupError {
        BackupError(text.to_string())
    }

    /// The error for a file that does not belong in the tar of a stream.
    pub(crate) fn unexpected_content() -> BackupError {
        BackupError::new("unexpected content")
    }

    /// The error for a malformed entry.
    pub(super) fn invalid() -> BackupError {
        BackupError::new("archive: invalid archive stream")
    }
}

/// The header of an entry, which describes its content.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct EntryHeader {
    /// The subject if the entry is a message, and otherwise the name of the entry.
    pub name: Vec<u8>,
    /// When a message was stored, in nanoseconds since 1970.
    pub timestamp: i64,
    /// The sequence of a message; 0 for everything else.
    pub sequence: u64,
    /// Bytes of a message's header block.
    pub header_len: u64,
    /// The length of the payload, which follows the header block.
    pub payload_len: u64,
}

impl EntryHeader {
    /// Appends the encoded header to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_uvarint(out, self.name.len() as u64);
        put_varint(out, self.timestamp);
        put_uvarint(out, self.sequence);
        put_uvarint(out, self.header_len);
        put_uvarint(out, self.payload_len);
        out.extend_from_slice(&self.name);
    }

    /// Whether this is the end mark.
    pub fn is_end(&self) -> bool {
        *self == EntryHeader::default()
    }

    /// The length of the entry's content: header block and payload.
    pub fn content_len(&self) -> u64 {
        self.header_len.saturating_add(self.payload_len)
    }

    /// Parses a header from the front of `input`. Returns `None` and leaves `input` unchanged if
    /// the header is incomplete.
    ///
    /// # Errors
    /// The header is malformed.
    pub fn take(input: &mut &[u8]) -> Result<Option<EntryHeader>, BackupError> {
        let mut rest = *input;
        let mut fields = [0u64; 4];
        let mut timestamp = 0;
        for number in 0..5 {
            // If the input is long enough for any varint, a failed read means that the varint is
            // malformed.
            let is_whole = rest.len() >= MAX_LEN;
            let read = match number {
                1 => take_varint(&mut rest).map(|time| timestamp = time),
                0 => take_uvarint(&mut rest).map(|len| fields[0] = len),
                _ => take_uvarint(&mut rest).map(|value| fields[number - 1] = value),
            };
            match read {
                Some(()) => {}
                None if is_whole => return Err(BackupError::invalid()),
                None => return Ok(None),
            }
        }

        let [name_len, sequence, header_len, payload_len] = fields;
        let total = header_len.checked_add(payload_len);
        if name_len > MAX_NAME_LEN || total.is_none_or(|total| i64::try_from(total).is_err()) {
            return Err(BackupError::invalid());
        }

        let Some((name, rest)) =
            usize::try_from(name_len).ok().and_then(|len| rest.split_at_checked(len))
        else {
            return Ok(None);
        };
        *input = rest;
        let name = name.to_vec();
        Ok(Some(EntryHeader { name, timestamp, sequence, header_len, payload_len }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_have_the_layout_of_the_go_server() {
        let entry = EntryHeader {
            name: b"foo".to_vec(),
            timestamp: 12345,
            sequence: 99,
            header_len: 18,
            payload_len: 2,
        };
        let mut bytes = Vec::new();
        entry.encode(&mut bytes);
        assert_eq!(bytes, b"\x03\xf2\xc0\x01\x63\x12\x02foo");
        for cut in 0..bytes.len() {
            let mut input = &bytes[..cut];
            assert_eq!(EntryHeader::take(&mut input), Ok(None), "{cut}");
            assert_eq!(input.len(), cut);
        }
        let with_content = [&bytes[..], b"rest"].concat();
        let mut input = &with_content[..];
        assert_eq!(EntryHeader::take(&mut input), Ok(Some(entry)));
        assert_eq!(input, b"rest");
        let mut end = Vec::new();
        EntryHeader::default().encode(&mut end);
        assert_eq!(end, [0; 5]);
    }

    #[test]
    fn malformed_entries_are_refused() {
        let endless = [0xff; 11];
        let long_name = b"\x81\x80\x40\0\0\0\0";
        let sum = b"\0\0\0\x80\x80\x80\x80\x80\x80\x80\x80\x40\x80\x80\x80\x80\x80\x80\x80\x80\x40";
        for bytes in [&endless[..], long_name, sum] {
            assert!(EntryHeader::take(&mut &bytes[..]).is_err(), "{bytes:?}");
        }
    }
}
