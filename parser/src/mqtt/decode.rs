//! Decoding of complete packets.

use super::ack::{Ack, Auth, Disconnect};
use super::connect::Connect;
use super::error::PacketError;
use super::fields::{check_flags, check_len};
use super::frame::Frame;
use super::publish::Publish;
use super::subscribe::{Subscribe, Unsubscribe};
use super::{Version, packet_type};

/// A packet that a client sends after its CONNECT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Packet<'a> {
    /// A message.
    Publish(Publish<'a>),
    /// A message with QoS 1 has arrived.
    PubAck(Ack<'a>),
    /// A message with QoS 2 has arrived.
    PubRec(Ack<'a>),
    /// The client will not send its message with QoS 2 again.
    PubRel(Ack<'a>),
    /// The client has released the id of a message with QoS 2.
    PubComp(Ack<'a>),
    /// New subscriptions.
    Subscribe(Subscribe<'a>),
    /// Subscriptions that end.
    Unsubscribe(Unsubscribe<'a>),
    /// A keep-alive request.
    PingReq,
    /// The client disconnects.
    Disconnect(Disconnect<'a>),
    /// A step of an extended authentication.
    Auth(Auth<'a>),
}

/// Checks that a connection's first bytes start a CONNECT, before the whole packet has arrived.
///
/// # Errors
/// See [`PacketError`].
pub fn expect_connect(bytes: &[u8]) -> Result<(), PacketError> {
    let Some(first) = bytes.first() else { return Ok(()) };
    let kind = first & 0xf0;
    if kind == packet_type::CONNECT {
        return check_flags(*first, 0);
    }
    if bytes.starts_with(b"GET ") {
        let text =
            "MQTT clients over websocket must connect to the Websocket port, not the MQTT port";
        return Err(PacketError::protocol(text));
    }
    let text = format!("the first packet should be a CONNECT (16), got {kind}");
    Err(PacketError::protocol(text))
}

/// Reads the first packet of a connection, which must be a CONNECT. `reject_qos2` is the server's
/// option `reject_qos2_publish`.
///
/// # Errors
/// See [`PacketError`].
pub fn decode_connect(frame: Frame<'_>, reject_qos2: bool) -> Result<Connect<'_>, PacketError> {
    expect_connect(&[frame.first])?;
    Connect::read(frame.first, frame.body, reject_qos2)
}

/// Reads any later packet.
///
/// # Errors
/// See [`PacketError`].
pub fn decode(
    frame: Frame<'_>,
    version: Version,
    reject_qos2: bool,
) -> Result<Packet<'_>, PacketError> {
    let Frame { first, body, .. } = frame;
    Ok(match first & 0xf0 {
        packet_type::PUBLISH => Packet::Publish(Publish::read(first, body, version, reject_qos2)?),
        packet_type::PUBACK => Packet::PubAck(Ack::read(first, body, 0, version)?),
        packet_type::PUBREC => Packet::PubRec(Ack::read(first, body, 0, version)?),
        packet_type::PUBREL => Packet::PubRel(Ack::read(first, body, 0b0010, version)?),
        packet_type::PUBCOMP => Packet::PubComp(Ack::read(first, body, 0, version)?),
        packet_type::SUBSCRIBE => Packet::Subscribe(Subscribe::read(first, body, version)?),
        packet_type::UNSUBSCRIBE => Packet::Unsubscribe(Unsubscribe::read(first, body, version)?),
        packet_type::PINGREQ => {
            check_flags(first, 0)?;
            check_len(first, body, 0)?;
            Packet::PingReq
        }
        packet_type::DISCONNECT => Packet::Disconnect(Disconnect::read(first, body, version)?),
        packet_type::AUTH if version == Version::V5 => Packet::Auth(Auth::read(first, body)?),
        packet_type::CONNECT => {
            return Err(PacketError::protocol("received a second CONNECT packet"));
        }
        kind => {
            let text = format!("received unknown packet type {}", kind >> 4);
            return Err(PacketError::protocol(text));
        }
    })
}
