//! Properties of MQTT 5 packets (its §2.2.2).

use super::error::{PacketError, Reason};
use super::fields::{Fields, text};
use std::fmt;

/// One property.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs)] // The names are those of the standard.
pub enum Property<'a> {
    /// Whether the payload is text.
    PayloadFormatIndicator(bool),
    /// Seconds.
    MessageExpiryInterval(u32),
    ContentType(&'a str),
    ResponseTopic(&'a str),
    CorrelationData(&'a [u8]),
    SubscriptionIdentifier(u32),
    /// In seconds; `u32::MAX` means that the session never expires.
    SessionExpiryInterval(u32),
    AssignedClientIdentifier(&'a str),
    /// Seconds.
    ServerKeepAlive(u16),
    AuthenticationMethod(&'a str),
    AuthenticationData(&'a [u8]),
    RequestProblemInformation(bool),
    /// Seconds.
    WillDelayInterval(u32),
    RequestResponseInformation(bool),
    ResponseInformation(&'a str),
    ServerReference(&'a str),
    ReasonString(&'a str),
    ReceiveMaximum(u16),
    TopicAliasMaximum(u16),
    TopicAlias(u16),
    /// 0 or 1.
    MaximumQoS(u8),
    RetainAvailable(bool),
    UserProperty(&'a str, &'a str),
    /// Bytes.
    MaximumPacketSize(u32),
    WildcardSubscriptionAvailable(bool),
    SubscriptionIdentifierAvailable(bool),
    SharedSubscriptionAvailable(bool),
}

/// The identifier of user properties, which are the only properties that a client may repeat.
const USER_PROPERTY: u8 = 0x26;

/// A bit set of the packet types in which a property is allowed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PacketTypes(u8);

impl PacketTypes {
    pub(super) const CONNECT: PacketTypes = PacketTypes(1);
    pub(super) const WILL: PacketTypes = PacketTypes(1 << 1);
    pub(super) const PUBLISH: PacketTypes = PacketTypes(1 << 2);
    pub(super) const SUBSCRIBE: PacketTypes = PacketTypes(1 << 3);
    pub(super) const UNSUBSCRIBE: PacketTypes = PacketTypes(1 << 4);
    pub(super) const ACK: PacketTypes = PacketTypes(1 << 5);
    pub(super) const DISCONNECT: PacketTypes = PacketTypes(1 << 6);
    pub(super) const AUTH: PacketTypes = PacketTypes(1 << 7);

    const fn or(self, other: PacketTypes) -> PacketTypes {
        PacketTypes(self.0 | other.0)
    }

    const fn has(self, one: PacketTypes) -> bool {
        self.0 & one.0 != 0
    }
}

impl<'a> Property<'a> {
    fn read(id: u8, fields: &mut Fields<'a>) -> Result<Property<'a>, PacketError> {
        Ok(match id {
            0x01 => Property::PayloadFormatIndicator(flag(fields, "payload format indicator")?),
            0x02 => Property::MessageExpiryInterval(fields.u32("message expiry interval")?),
            0x03 => Property::ContentType(fields.text("content type")?),
            0x08 => Property::ResponseTopic(fields.text("response topic")?),
            0x09 => Property::CorrelationData(fields.bytes("correlation data")?),
            0x0b => {
                let id = fields.variable("subscription identifier")?;
                Property::SubscriptionIdentifier(not_zero(id, "subscription identifier")?)
            }
            0x11 => Property::SessionExpiryInterval(fields.u32("session expiry interval")?),
            0x12 => Property::AssignedClientIdentifier(fields.text("assigned client identifier")?),
            0x13 => Property::ServerKeepAlive(fields.u16("server keep alive")?),
            0x15 => Property::AuthenticationMethod(fields.text("authentication method")?),
            0x16 => Property::AuthenticationData(fields.bytes("authentication data")?),
            0x17 => {
                Property::RequestProblemInformation(flag(fields, "request problem information")?)
            }
            0x18 => Property::WillDelayInterval(fields.u32("will delay interval")?),
            0x19 => {
                Property::RequestResponseInformation(flag(fields, "request response information")?)
            }
            0x1a => Property::ResponseInformation(fields.text("response information")?),
            0x1c => Property::ServerReference(fields.text("server reference")?),
            0x1f => Property::ReasonString(fields.text("reason string")?),
            0x21 => Property::ReceiveMaximum(not_zero(
                fields.u16("receive maximum")?,
                "receive maximum",
            )?),
            0x22 => Property::TopicAliasMaximum(fields.u16("topic alias maximum")?),
            0x23 => Property::TopicAlias(match fields.u16("topic alias")? {
                0 => {
                    let text = "topic alias cannot be 0";
                    return Err(PacketError::new(Reason::TopicAliasInvalid, text));
                }
                alias => alias,
            }),
            0x24 => match fields.byte("maximum QoS")? {
                qos @ (0 | 1) => Property::MaximumQoS(qos),
                qos => return Err(PacketError::protocol(format!("invalid maximum QoS {qos}"))),
            },
            0x25 => Property::RetainAvailable(flag(fields, "retain available")?),
            USER_PROPERTY => {
                let name = fields.text("user property name")?;
                Property::UserProperty(name, fields.text("user property value")?)
            }
            0x27 => {
                let size = fields.u32("maximum packet size")?;
                Property::MaximumPacketSize(not_zero(size, "maximum packet size")?)
            }
            0x28 => Property::WildcardSubscriptionAvailable(flag(fields, "wildcards available")?),
            0x29 => {
                Property::SubscriptionIdentifierAvailable(flag(fields, "identifiers available")?)
            }
            0x2a => Property::SharedSubscriptionAvailable(flag(fields, "sharing available")?),
            id => return Err(PacketError::malformed(format!("unknown property {id}"))),
        })
    }

    /// The client packets that may have the property.
    fn allowed_in(&self) -> PacketTypes {
        use Property::*;
        match self {
            PayloadFormatIndicator(_)
            | MessageExpiryInterval(_)
            | ContentType(_)
            | ResponseTopic(_)
            | CorrelationData(_) => PacketTypes::PUBLISH.or(PacketTypes::WILL),
            TopicAlias(_) => PacketTypes::PUBLISH,
            WillDelayInterval(_) => PacketTypes::WILL,
            SubscriptionIdentifier(_) => PacketTypes::SUBSCRIBE,
            SessionExpiryInterval(_) => PacketTypes::CONNECT.or(PacketTypes::DISCONNECT),
            AuthenticationMethod(_) | AuthenticationData(_) => {
                PacketTypes::CONNECT.or(PacketTypes::AUTH)
            }
            ReasonString(_) => PacketTypes::ACK.or(PacketTypes::DISCONNECT).or(PacketTypes::AUTH),
            RequestProblemInformation(_)
            | RequestResponseInformation(_)
            | ReceiveMaximum(_)
            | TopicAliasMaximum(_)
            | MaximumPacketSize(_) => PacketTypes::CONNECT,
            UserProperty(..) => PacketTypes(u8::MAX),
            // Only servers send these.
            AssignedClientIdentifier(_)
            | ServerKeepAlive(_)
            | ResponseInformation(_)
            | ServerReference(_)
            | MaximumQoS(_)
            | RetainAvailable(_)
            | WildcardSubscriptionAvailable(_)
            | SubscriptionIdentifierAvailable(_)
            | SharedSubscriptionAvailable(_) => PacketTypes(0),
        }
    }
}

fn flag(fields: &mut Fields<'_>, field: &str) -> Result<bool, PacketError> {
    match fields.byte(field)? {
        0 => Ok(false),
        1 => Ok(true),
        other => Err(PacketError::protocol(format!("{field} must be 0 or 1, got {other}"))),
    }
}

fn not_zero<T: Default + PartialEq>(value: T, field: &str) -> Result<T, PacketError> {
    if value == T::default() {
        return Err(PacketError::protocol(format!("{field} cannot be 0")));
    }
    Ok(value)
}

/// The properties of a packet, checked.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct Properties<'a> {
    checked: &'a [u8],
}

impl<'a> Properties<'a> {
    /// The empty list of properties.
    pub const NONE: Properties<'static> = Properties { checked: &[] };

    /// Takes the length and the properties from the front of `fields`. A property may occur only
    /// once, except for user properties, and only in the packet types that allow it.
    pub(super) fn read(
        fields: &mut Fields<'a>,
        packet: PacketTypes,
    ) -> Result<Properties<'a>, PacketError> {
        let len = fields.variable("properties")? as usize;
        let checked = fields
            .take(len)
            .ok_or_else(|| PacketError::malformed("error reading properties: unexpected EOF"))?;

        let mut seen = 0_u64;
        let mut rest = Fields::new(checked);
        while !rest.is_empty() {
            let id = rest.byte("property")?;
            let property = Property::read(id, &mut rest)?;
            if !property.allowed_in().has(packet) {
                let text = format!("property {id} is not allowed in this packet");
                return Err(PacketError::protocol(text));
            }
            // Identifiers are below 64, because unknown identifiers have already been refused.
            let bit = 1 << (id & 63);
            if seen & bit != 0 && id != USER_PROPERTY {
                return Err(PacketError::protocol(format!("property {id} is there twice")));
            }
            seen |= bit;
        }
        Ok(Properties { checked })
    }

    /// The properties one by one, in the order in which the client has sent them.
    pub fn iter(&self) -> impl Iterator<Item = Property<'a>> + use<'a> {
        let mut rest = Fields::new(self.checked);
        std::iter::from_fn(move || {
            // Stop before a read fails: building the error text costs more than the rest of the
            // message.
            if rest.is_empty() {
                return None;
            }
            let id = rest.byte("property").ok()?;
            Property::read(id, &mut rest).ok()
        })
    }

    /// The user properties.
    pub fn user(&self) -> UserProperties<'a> {
        UserProperties(*self)
    }

    /// Returns whether there are no properties.
    pub fn is_empty(&self) -> bool {
        self.checked.is_empty()
    }
}

impl fmt::Debug for Properties<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

/// Names and values that the client's application has added; a name may be there several times.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct UserProperties<'a>(Properties<'a>);

impl<'a> UserProperties<'a> {
    /// Names and values in order.
    pub fn iter(&self) -> impl Iterator<Item = (&'a str, &'a str)> + use<'a> {
        self.0.iter().filter_map(|property| match property {
            Property::UserProperty(name, value) => Some((name, value)),
            _ => None,
        })
    }
}

/// Validates a response topic, which must name one topic.
pub(super) fn check_response_topic(topic: &str) -> Result<(), PacketError> {
    text(topic.as_bytes(), "response topic")?;
    if topic.is_empty() || topic.contains(['+', '#']) {
        return Err(PacketError::protocol("invalid response topic"));
    }
    Ok(())
}
