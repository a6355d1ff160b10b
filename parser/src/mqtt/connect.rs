//! CONNECT.

use super::error::{PacketError, Reason};
use super::fields::{Fields, check_end, check_flags, text};
use super::property::{PacketTypes, Properties, Property, check_response_topic};
use super::{QoS, Version};
use crate::compat::quote::quote_bytes;

/// Return codes of the CONNACK of 3.1.1.
mod connack {
    pub(super) const UNACCEPTABLE_PROTOCOL_VERSION: u8 = 1;
    pub(super) const IDENTIFIER_REJECTED: u8 = 2;
    pub(super) const BAD_USER_NAME_OR_PASSWORD: u8 = 4;
    /// Not in the standard: the Go server's code for a will with QoS 2 if QoS 2 is disabled.
    pub(super) const QOS2_WILL_REJECTED: u8 = 0x10;
}

/// Bits of the connect flags.
mod flags {
    pub(super) const RESERVED: u8 = 0x01;
    pub(super) const CLEAN: u8 = 0x02;
    pub(super) const WILL: u8 = 0x04;
    pub(super) const WILL_RETAIN: u8 = 0x20;
    pub(super) const PASSWORD: u8 = 0x40;
    pub(super) const USER_NAME: u8 = 0x80;
}

/// A client's CONNECT packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Connect<'a> {
    /// The protocol version that the client speaks from now on.
    pub version: Version,
    /// The client is another broker, which sets the high bit of the protocol level of 3.1.1 as
    /// Mosquitto does.
    pub is_bridge: bool,
    /// Clean session of 3.1.1, clean start of 5.
    pub clean: bool,
    /// The keep-alive interval in seconds; 0 for none.
    pub keep_alive: u16,
    /// The client id; empty if the server must assign an id.
    pub client_id: &'a str,
    /// The message to publish if the connection ends without a DISCONNECT.
    pub will: Option<Will<'a>>,
    /// The user name, which is not empty in 3.1.1.
    pub user_name: Option<&'a str>,
    /// The password, which may be any bytes.
    pub password: Option<&'a [u8]>,
    /// The connection's properties; none in 3.1.1.
    pub properties: Properties<'a>,
}

/// A client's will.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Will<'a> {
    /// The will's topic: not empty, and UTF-8 without NUL; otherwise unchecked.
    pub topic: &'a str,
    /// The payload.
    pub message: &'a [u8],
    /// The quality of service.
    pub qos: QoS,
    /// Whether the message is to be retained.
    pub retain: bool,
    /// The will's properties; none in 3.1.1.
    pub properties: Properties<'a>,
}

impl<'a> Connect<'a> {
    /// `reject_qos2` is the server's option `reject_qos2_publish`.
    pub(super) fn read(
        first: u8,
        body: &'a [u8],
        reject_qos2: bool,
    ) -> Result<Connect<'a>, PacketError> {
        check_flags(first, 0)?;
        let mut fields = Fields::new(body);
        let (version, is_bridge) = protocol(&mut fields)?;

        let flags = fields.byte("flags")?;
        if flags & flags::RESERVED != 0 {
            return Err(PacketError::malformed("connect flags reserved bit not set to 0"));
        }
        let will_qos = will_qos(flags, reject_qos2)?;
        let has_user_name = flags & flags::USER_NAME != 0;
        let has_password = flags & flags::PASSWORD != 0;
        if has_password && !has_user_name && version == Version::V311 {
            return Err(PacketError::protocol("password flag set but username flag is not"));
        }

        let keep_alive = fields.u16("keep alive")?;
        let properties = read_properties(&mut fields, PacketTypes::CONNECT, version)?;
        let clean = flags & flags::CLEAN != 0;
        let client_id = client_id(fields.bytes("client ID")?, clean, version)?;

        let will = match will_qos {
            Some(qos) => Some(will(&mut fields, qos, flags & flags::WILL_RETAIN != 0, version)?),
            None => None,
        };
        let user_name = if has_user_name {
            Some(user_name(fields.bytes("user name")?, version)?)
        } else {
            None
        };
        let password = if has_password { Some(fields.bytes("password")?) } else { None };
        check_end(fields, version)?;

        Ok(Connect {
            version,
            is_bridge,
            clean,
            keep_alive,
            client_id,
            will,
            user_name,
            password,
            properties,
        })
    }
}

/// Returns the version, and whether the client is a bridge.
fn protocol(fields: &mut Fields<'_>) -> Result<(Version, bool), PacketError> {
    match fields.bytes("protocol name")? {
        b"MQTT" => {}
        b"MQIsdp" => {
            let text = "older protocol \"MQIsdp\" not supported";
            return Err(PacketError::new(Reason::UnsupportedProtocolVersion, text));
        }
        name => {
            let name = quote_bytes(name);
            let text = format!("expected connect packet with protocol name \"MQTT\", got {name}");
            return Err(PacketError::new(Reason::UnsupportedProtocolVersion, text));
        }
    }
    match fields.byte("protocol level")? {
        4 => Ok((Version::V311, false)),
        0x84 => Ok((Version::V311, true)),
        5 => Ok((Version::V5, false)),
        level => {
            let text = format!("unacceptable protocol version of {level}");
            Err(PacketError::new(Reason::UnsupportedProtocolVersion, text)
                .with_connack(connack::UNACCEPTABLE_PROTOCOL_VERSION))
        }
    }
}

/// Reads the will's QoS from the connect flags; `None` if there is no will.
fn will_qos(flags: u8, reject_qos2: bool) -> Result<Option<QoS>, PacketError> {
    let number = (flags >> 3) & 3;
    if flags & flags::WILL == 0 {
        if number != 0 {
            return Err(PacketError::malformed(format!(
                "if Will flag is set to 0, Will QoS must be 0 too, got {number}"
            )));
        }
        if flags & flags::WILL_RETAIN != 0 {
            let text = "if Will flag is set to 0, Will Retain flag must be 0 too";
            return Err(PacketError::malformed(text));
        }
        return Ok(None);
    }

    let Some(qos) = QoS::from_number(number) else {
        return Err(PacketError::malformed(format!(
            "if Will flag is set to 1, Will QoS can be 0, 1 or 2, got {number}"
        )));
    };
    if qos == QoS::ExactlyOnce && reject_qos2 {
        let text = "server does not accept QoS2 for Will messages";
        return Err(PacketError::new(Reason::QoSNotSupported, text)
            .with_connack(connack::QOS2_WILL_REJECTED));
    }
    Ok(Some(qos))
}

/// Validates a client id. Blanks, dots and wildcards are allowed, unlike in the Go server: users
/// have devices with such ids.
fn client_id(id: &[u8], clean: bool, version: Version) -> Result<&str, PacketError> {
    let rejected = |error: PacketError| PacketError {
        reason: Reason::ClientIdentifierNotValid,
        connack: Some(connack::IDENTIFIER_REJECTED),
        ..error
    };
    if id.is_empty() && !clean && version == Version::V311 {
        let text = "when client ID is empty, clean session flag must be set to 1";
        return Err(rejected(PacketError::protocol(text)));
    }
    text(id, "client ID").map_err(rejected)
}

fn will<'a>(
    fields: &mut Fields<'a>,
    qos: QoS,
    retain: bool,
    version: Version,
) -> Result<Will<'a>, PacketError> {
    let properties = read_properties(fields, PacketTypes::WILL, version)?;
    let topic = fields.bytes("Will topic")?;
    if topic.is_empty() {
        return Err(PacketError::new(Reason::TopicNameInvalid, "empty Will topic not allowed"));
    }
    let topic = text(topic, "Will topic")?;
    let message = fields.bytes("Will message")?;
    Ok(Will { topic, message, qos, retain, properties })
}

fn user_name(name: &[u8], version: Version) -> Result<&str, PacketError> {
    let rejected = |error: PacketError| PacketError {
        reason: Reason::BadUserNameOrPassword,
        connack: Some(connack::BAD_USER_NAME_OR_PASSWORD),
        ..error
    };
    if name.is_empty() && version == Version::V311 {
        return Err(rejected(PacketError::protocol("empty user name not allowed")));
    }
    text(name, "user name").map_err(rejected)
}

fn read_properties<'a>(
    fields: &mut Fields<'a>,
    packet: PacketTypes,
    version: Version,
) -> Result<Properties<'a>, PacketError> {
    if version == Version::V311 {
        return Ok(Properties::NONE);
    }
    let properties = Properties::read(fields, packet)?;
    let mut method = false;
    let mut data = false;
    for property in properties.iter() {
        match property {
            Property::ResponseTopic(topic) => check_response_topic(topic)?,
            Property::AuthenticationMethod(_) => method = true,
            Property::AuthenticationData(_) => data = true,
            _ => {}
        }
    }
    if data && !method {
        return Err(PacketError::protocol("authentication data without a method"));
    }
    Ok(properties)
}
