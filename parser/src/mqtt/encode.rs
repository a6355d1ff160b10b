//! Packets to clients. Everything is appended to a buffer that the caller owns and reuses.

use super::{PacketId, Property, QoS, Version, packet_type, publish_flags};
use bytes::BufMut;

/// A PINGRESP packet.
pub const PINGRESP: [u8; 2] = [packet_type::PINGRESP, 0];

/// The CONNACK of 3.1.1. A session can only be present where `return_code` is 0.
#[must_use]
pub const fn connack_v311(session_present: bool, return_code: u8) -> [u8; 4] {
    let present = session_present && return_code == 0;
    [packet_type::CONNACK, 2, present as u8, return_code]
}

/// Appends the CONNACK of MQTT 5.
pub fn connack(out: &mut Vec<u8>, session_present: bool, reason: u8, properties: &[Property<'_>]) {
    out.push(packet_type::CONNACK);
    with_length(out, |out| {
        out.push(u8::from(session_present && reason == 0));
        out.push(reason);
        put_properties(out, properties);
    });
}

/// Appends an acknowledgement; `kind` is PUBACK, PUBREC, PUBREL or PUBCOMP. A reason of 0 without
/// properties is left out, as it always is in 3.1.1.
pub fn ack(out: &mut Vec<u8>, kind: u8, id: PacketId, reason: u8, properties: &[Property<'_>]) {
    let flags = if kind == packet_type::PUBREL { 0b0010 } else { 0 };
    out.push(kind | flags);
    if reason == 0 && properties.is_empty() {
        out.push(2);
        out.put_u16(id.get());
        return;
    }
    with_length(out, |out| {
        out.put_u16(id.get());
        out.push(reason);
        put_properties(out, properties);
    });
}

/// Appends a SUBACK, or an UNSUBACK of MQTT 5: one reason for each filter.
pub fn subscription_ack(
    out: &mut Vec<u8>,
    kind: u8,
    id: PacketId,
    version: Version,
    reasons: &[u8],
) {
    out.push(kind);
    with_length(out, |out| {
        out.put_u16(id.get());
        if version == Version::V5 {
            out.push(0);
        }
        if version == Version::V5 || kind != packet_type::UNSUBACK {
            out.extend_from_slice(reasons);
        }
    });
}

/// Appends the DISCONNECT that the server sends to an MQTT 5 client.
pub fn disconnect(out: &mut Vec<u8>, reason: u8, properties: &[Property<'_>]) {
    out.push(packet_type::DISCONNECT);
    with_length(out, |out| {
        out.push(reason);
        put_properties(out, properties);
    });
}

/// The part of a PUBLISH packet that precedes the payload.
#[derive(Debug, Clone, Copy)]
pub struct PublishHead<'a> {
    /// The topic, of at most 65,535 bytes.
    pub topic: &'a [u8],
    /// The quality of service.
    pub qos: QoS,
    /// Whether the message is a retained message.
    pub retain: bool,
    /// Whether the packet was sent before.
    pub dup: bool,
    /// The packet id, required unless the QoS is 0.
    pub packet_id: Option<PacketId>,
    /// `None` in MQTT 3.1.1. In MQTT 5, the bytes that [`put_properties`] has written.
    pub properties: Option<&'a [u8]>,
}

impl PublishHead<'_> {
    /// Appends the head of a packet whose payload of `payload_len` bytes follows. Returns `false`
    /// and appends nothing if the packet would be too long for the protocol.
    #[inline]
    #[must_use]
    pub fn put(&self, out: &mut Vec<u8>, payload_len: usize) -> bool {
        let id_len = if self.packet_id.is_some() { 2 } else { 0 };
        let properties = self.properties.unwrap_or_default();
        let Ok(topic_len) = u16::try_from(self.topic.len()) else { return false };
        let remaining = 2 + self.topic.len() + id_len + properties.len() + payload_len;
        if remaining > super::MAX_REMAINING_LENGTH {
            return false;
        }

        let mut first = packet_type::PUBLISH | ((self.qos as u8) << 1);
        if self.retain {
            first |= publish_flags::RETAIN;
        }
        if self.dup {
            first |= publish_flags::DUP;
        }

        out.push(first);
        put_variable(out, remaining);
        out.put_u16(topic_len);
        out.extend_from_slice(self.topic);
        if let Some(id) = self.packet_id {
            out.put_u16(id.get());
        }
        out.extend_from_slice(properties);
        true
    }
}

/// Appends properties with their length in front.
pub fn put_properties(out: &mut Vec<u8>, properties: &[Property<'_>]) {
    let start = out.len();
    properties.iter().for_each(|property| put_property(out, property));
    insert_length(out, start);
}

fn put_property(out: &mut Vec<u8>, property: &Property<'_>) {
    let flag = |out: &mut Vec<u8>, id: u8, value: bool| out.extend([id, u8::from(value)]);
    let u16 = |out: &mut Vec<u8>, id: u8, value: u16| {
        out.push(id);
        out.put_u16(value);
    };
    let u32 = |out: &mut Vec<u8>, id: u8, value: u32| {
        out.push(id);
        out.put_u32(value);
    };
    let bytes = |out: &mut Vec<u8>, id: u8, value: &[u8]| {
        out.push(id);
        put_bytes(out, value);
    };

    match *property {
        Property::PayloadFormatIndicator(value) => flag(out, 0x01, value),
        Property::MessageExpiryInterval(value) => u32(out, 0x02, value),
        Property::ContentType(value) => bytes(out, 0x03, value.as_bytes()),
        Property::ResponseTopic(value) => bytes(out, 0x08, value.as_bytes()),
        Property::CorrelationData(value) => bytes(out, 0x09, value),
        Property::SubscriptionIdentifier(value) => {
            out.push(0x0b);
            put_variable(out, value as usize);
        }
        Property::SessionExpiryInterval(value) => u32(out, 0x11, value),
        Property::AssignedClientIdentifier(value) => bytes(out, 0x12, value.as_bytes()),
        Property::ServerKeepAlive(value) => u16(out, 0x13, value),
        Property::AuthenticationMethod(value) => bytes(out, 0x15, value.as_bytes()),
        Property::AuthenticationData(value) => bytes(out, 0x16, value),
        Property::RequestProblemInformation(value) => flag(out, 0x17, value),
        Property::WillDelayInterval(value) => u32(out, 0x18, value),
        Property::RequestResponseInformation(value) => flag(out, 0x19, value),
        Property::ResponseInformation(value) => bytes(out, 0x1a, value.as_bytes()),
        Property::ServerReference(value) => bytes(out, 0x1c, value.as_bytes()),
        Property::ReasonString(value) => bytes(out, 0x1f, value.as_bytes()),
        Property::ReceiveMaximum(value) => u16(out, 0x21, value),
        Property::TopicAliasMaximum(value) => u16(out, 0x22, value),
        Property::TopicAlias(value) => u16(out, 0x23, value),
        Property::MaximumQoS(value) => out.extend([0x24, value]),
        Property::RetainAvailable(value) => flag(out, 0x25, value),
        Property::UserProperty(name, value) => {
            bytes(out, 0x26, name.as_bytes());
            put_bytes(out, value.as_bytes());
        }
        Property::MaximumPacketSize(value) => u32(out, 0x27, value),
        Property::WildcardSubscriptionAvailable(value) => flag(out, 0x28, value),
        Property::SubscriptionIdentifierAvailable(value) => flag(out, 0x29, value),
        Property::SharedSubscriptionAvailable(value) => flag(out, 0x2a, value),
    }
}

/// Appends a length and at most 65,535 of the bytes: no field can be longer.
fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    let len = u16::try_from(bytes.len()).unwrap_or(u16::MAX);
    out.put_u16(len);
    out.extend_from_slice(bytes.get(..usize::from(len)).unwrap_or(bytes));
}

/// Appends the bytes that `body` writes, preceded by their length.
fn with_length(out: &mut Vec<u8>, body: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    body(out);
    insert_length(out, start);
}

/// Inserts at `start` the length of everything from `start` on.
fn insert_length(out: &mut Vec<u8>, start: usize) {
    let len = out.len() - start;
    let end = out.len();
    put_variable(out, len);
    let length_len = out.len() - end;
    if let Some(written) = out.get_mut(start..) {
        written.rotate_right(length_len);
    }
}

/// Appends a variable-length integer of one to four bytes. Larger numbers do not occur in valid
/// packets.
pub fn put_variable(out: &mut Vec<u8>, value: usize) {
    let mut rest = value.min(super::MAX_REMAINING_LENGTH);
    loop {
        let byte = (rest & 0x7f) as u8;
        rest >>= 7;
        out.push(if rest == 0 { byte } else { byte | 0x80 });
        if rest == 0 {
            return;
        }
    }
}
