//! The fields that packets are made of.

use super::error::PacketError;
use super::{PacketId, Version};
use crate::compat::quote::quote_bytes;

/// Takes fields from the front of a packet's body.
#[derive(Debug, Clone, Copy)]
pub(super) struct Fields<'a> {
    rest: &'a [u8],
}

impl<'a> Fields<'a> {
    pub(super) fn new(body: &'a [u8]) -> Fields<'a> {
        Fields { rest: body }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Takes all remaining bytes.
    pub(super) fn rest(self) -> &'a [u8] {
        self.rest
    }

    pub(super) fn byte(&mut self, field: &str) -> Result<u8, PacketError> {
        let (byte, rest) = self.rest.split_first().ok_or_else(|| missing(field, "EOF"))?;
        self.rest = rest;
        Ok(*byte)
    }

    pub(super) fn u16(&mut self, field: &str) -> Result<u16, PacketError> {
        let (bytes, rest) =
            self.rest.split_first_chunk().ok_or_else(|| missing(field, "unexpected EOF"))?;
        self.rest = rest;
        Ok(u16::from_be_bytes(*bytes))
    }

    pub(super) fn u32(&mut self, field: &str) -> Result<u32, PacketError> {
        let (bytes, rest) =
            self.rest.split_first_chunk().ok_or_else(|| missing(field, "unexpected EOF"))?;
        self.rest = rest;
        Ok(u32::from_be_bytes(*bytes))
    }

    /// A number of one to four bytes.
    pub(super) fn variable(&mut self, field: &str) -> Result<u32, PacketError> {
        let mut value = 0;
        for at in 0..4 {
            let byte = self.byte(field)?;
            value |= u32::from(byte & 0x7f) << (7 * at);
            if byte & 0x80 == 0 {
                return Ok(value);
            }
        }
        Err(PacketError::malformed("malformed variable int"))
    }

    /// A length and that many bytes.
    pub(super) fn bytes(&mut self, field: &str) -> Result<&'a [u8], PacketError> {
        let len = usize::from(self.u16(field)?);
        self.take(len).ok_or_else(|| missing(field, "unexpected EOF"))
    }

    /// The next `len` bytes, if that many remain.
    pub(super) fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.rest.split_at_checked(len)?;
        self.rest = rest;
        Some(taken)
    }

    /// A text without NUL.
    pub(super) fn text(&mut self, field: &str) -> Result<&'a str, PacketError> {
        text(self.bytes(field)?, field)
    }

    pub(super) fn packet_id(&mut self) -> Result<PacketId, PacketError> {
        PacketId::new(self.u16("packet identifier")?)
            .ok_or_else(|| PacketError::protocol("packet identifier cannot be 0"))
    }
}

fn missing(field: &str, what: &str) -> PacketError {
    PacketError::malformed(format!("error reading {field}: {what}"))
}

/// Validates a text: UTF-8 without NUL.
pub(super) fn text<'a>(bytes: &'a [u8], field: &str) -> Result<&'a str, PacketError> {
    let text = std::str::from_utf8(bytes).map_err(|_| {
        PacketError::malformed(format!("invalid utf8 for {field} {}", quote_bytes(bytes)))
    })?;
    if memchr::memchr(0, bytes).is_some() {
        let quoted = quote_bytes(bytes);
        return Err(PacketError::malformed(format!("invalid null character in {field} {quoted}")));
    }
    Ok(text)
}

/// Rejects flags in a packet's first byte that are not valid for its type.
pub(super) fn check_flags(first: u8, expected: u8) -> Result<(), PacketError> {
    let flags = first & 0x0f;
    if flags == expected {
        return Ok(());
    }
    Err(PacketError::malformed(format!(
        "invalid fixed header flags {flags:x} for packet type {:x}",
        first & 0xf0
    )))
}

/// Rejects a body whose length differs from the packet's fixed length in 3.1.1.
pub(super) fn check_len(first: u8, body: &[u8], expected: usize) -> Result<(), PacketError> {
    if body.len() == expected {
        return Ok(());
    }
    Err(PacketError::malformed(format!(
        "invalid remaining length {} for packet type {:x}",
        body.len(),
        first & 0xf0
    )))
}

/// Rejects bytes after the last field of an MQTT 5 packet. In 3.1.1 such bytes are ignored, as in
/// the Go server.
pub(super) fn check_end(fields: Fields<'_>, version: Version) -> Result<(), PacketError> {
    if version == Version::V5 && !fields.is_empty() {
        let left = fields.rest().len();
        return Err(PacketError::malformed(format!("{left} bytes behind the last field")));
    }
    Ok(())
}
