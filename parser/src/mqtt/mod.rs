//! MQTT 3.1.1 and 5: decoding clients' packets and encoding the server's.
//!
//! The socket's owner calls [`frame`] to find a complete packet, and [`decode`] to decode it.
//! Decoded packets borrow from the read buffer. This module has no session state: the connection's
//! owner decides whether a packet is allowed at this point.
//!
//! Error texts match the Go server's, where the Go server has a text; each error also carries the
//! reason code that the standards ask for.

mod ack;
mod connect;
mod decode;
pub mod encode;
mod error;
mod fields;
mod frame;
mod property;
mod publish;
mod subscribe;
pub mod topic;

#[cfg(test)]
mod tests;

pub use ack::{Ack, Auth, Disconnect};
pub use connect::{Connect, Will};
pub use decode::{Packet, decode, decode_connect, expect_connect};
pub use error::{PacketError, Reason};
pub use frame::{Frame, FrameError, Framing, MAX_REMAINING_LENGTH, frame};
pub use property::{Properties, Property, UserProperties};
pub use publish::{Publish, PublishProperties};
pub use subscribe::{Filter, Filters, RetainHandling, Subscribe, Unsubscribe};

use std::num::NonZeroU16;

/// The protocol version that a client has asked for in its CONNECT.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Version {
    /// Protocol level 4.
    V311,
    /// Protocol level 5.
    V5,
}

/// The quality of service of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum QoS {
    /// Sent once, not confirmed.
    AtMostOnce = 0,
    /// Sent again until it is confirmed.
    AtLeastOnce = 1,
    /// Delivered exactly once.
    ExactlyOnce = 2,
}

impl QoS {
    /// The quality of service with this number, if there is one.
    #[must_use]
    pub const fn from_number(number: u8) -> Option<QoS> {
        match number {
            0 => Some(QoS::AtMostOnce),
            1 => Some(QoS::AtLeastOnce),
            2 => Some(QoS::ExactlyOnce),
            _ => None,
        }
    }
}

/// Identifies a packet until it is acknowledged; never 0.
pub type PacketId = NonZeroU16;

/// Types of packets: the high nibble of a packet's first byte.
pub mod packet_type {
    #![allow(missing_docs)] // The names are those of the standards.
    pub const CONNECT: u8 = 0x10;
    pub const CONNACK: u8 = 0x20;
    pub const PUBLISH: u8 = 0x30;
    pub const PUBACK: u8 = 0x40;
    pub const PUBREC: u8 = 0x50;
    pub const PUBREL: u8 = 0x60;
    pub const PUBCOMP: u8 = 0x70;
    pub const SUBSCRIBE: u8 = 0x80;
    pub const SUBACK: u8 = 0x90;
    pub const UNSUBSCRIBE: u8 = 0xa0;
    pub const UNSUBACK: u8 = 0xb0;
    pub const PINGREQ: u8 = 0xc0;
    pub const PINGRESP: u8 = 0xd0;
    pub const DISCONNECT: u8 = 0xe0;
    pub const AUTH: u8 = 0xf0;
}

/// Flags in the low nibble of a PUBLISH packet's first byte.
pub mod publish_flags {
    /// The packet was sent before.
    pub const DUP: u8 = 0b1000;
    /// The message is to be retained for later subscribers.
    pub const RETAIN: u8 = 0b0001;
}
