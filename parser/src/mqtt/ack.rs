//! Acknowledgements, and the end of a connection.

use super::error::{PacketError, Reason};
use super::fields::{Fields, check_end, check_flags, check_len};
use super::property::{PacketTypes, Properties};
use super::{PacketId, Version};

/// PUBACK, PUBREC, PUBREL or PUBCOMP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ack<'a> {
    /// The packet that is acknowledged.
    pub packet_id: PacketId,
    /// The reason code; 0 in 3.1.1. Codes from 0x80 up mean that the packet was refused.
    pub reason: u8,
    /// Properties; none in 3.1.1.
    pub properties: Properties<'a>,
}

impl<'a> Ack<'a> {
    /// `flags` are the flags that the packet's first byte must have.
    pub(super) fn read(
        first: u8,
        body: &'a [u8],
        flags: u8,
        version: Version,
    ) -> Result<Ack<'a>, PacketError> {
        check_flags(first, flags)?;
        if version == Version::V311 {
            check_len(first, body, 2)?;
        }
        let mut fields = Fields::new(body);
        let packet_id = fields.packet_id()?;
        let (reason, properties) = reason_and_properties(fields.rest(), PacketTypes::ACK, version)?;
        Ok(Ack { packet_id, reason, properties })
    }

    /// Whether the client has refused the packet.
    pub fn is_refusal(&self) -> bool {
        self.reason >= 0x80
    }
}

/// DISCONNECT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Disconnect<'a> {
    /// The reason code; 0 in 3.1.1. Code 4 asks the server to send the will.
    pub reason: u8,
    /// Properties; none in 3.1.1.
    pub properties: Properties<'a>,
}

impl<'a> Disconnect<'a> {
    pub(super) fn read(
        first: u8,
        body: &'a [u8],
        version: Version,
    ) -> Result<Disconnect<'a>, PacketError> {
        check_flags(first, 0)?;
        if version == Version::V311 {
            check_len(first, body, 0)?;
        }
        let (reason, properties) = reason_and_properties(body, PacketTypes::DISCONNECT, version)?;
        Ok(Disconnect { reason, properties })
    }

    /// Whether the client wants its will to be sent although it disconnects.
    pub fn sends_will(&self) -> bool {
        self.reason != Reason::Success as u8
    }
}

/// AUTH, only in MQTT 5.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Auth<'a> {
    /// Reason code.
    pub reason: u8,
    /// Properties, including the authentication method and data.
    pub properties: Properties<'a>,
}

impl<'a> Auth<'a> {
    pub(super) fn read(first: u8, body: &'a [u8]) -> Result<Auth<'a>, PacketError> {
        check_flags(first, 0)?;
        let (reason, properties) = reason_and_properties(body, PacketTypes::AUTH, Version::V5)?;
        Ok(Auth { reason, properties })
    }
}

fn reason_and_properties(
    body: &[u8],
    packet: PacketTypes,
    version: Version,
) -> Result<(u8, Properties<'_>), PacketError> {
    let mut fields = Fields::new(body);
    if fields.is_empty() {
        return Ok((0, Properties::NONE));
    }
    let reason = fields.byte("reason code")?;
    if fields.is_empty() {
        return Ok((reason, Properties::NONE));
    }
    let properties = Properties::read(&mut fields, packet)?;
    check_end(fields, version)?;
    Ok((reason, properties))
}
