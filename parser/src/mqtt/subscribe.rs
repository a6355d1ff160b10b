//! SUBSCRIBE and UNSUBSCRIBE.

use super::error::{PacketError, Reason};
use super::fields::{Fields, check_end, check_flags, text};
use super::property::{PacketTypes, Properties, Property};
use super::{PacketId, QoS, Version};

/// When a subscription gets the retained messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetainHandling {
    /// With every SUBSCRIBE.
    Always,
    /// Only if the filter was not subscribed to.
    IfNew,
    /// Never.
    Never,
}

/// A topic filter and how its messages are to be delivered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Filter<'a> {
    /// The topic filter: not empty, UTF-8 without NUL; otherwise unchecked.
    pub topic: &'a str,
    /// The highest QoS that the client wants; always [`QoS::AtMostOnce`] in UNSUBSCRIBE.
    pub qos: QoS,
    /// Whether the client's own messages are withheld from it.
    pub no_local: bool,
    /// Whether messages keep the retain flag with which they were published.
    pub retain_as_published: bool,
    /// When the client wants retained messages.
    pub retain_handling: RetainHandling,
}

/// The filters of a packet, checked: at least one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Filters<'a> {
    checked: &'a [u8],
    has_options: bool,
    version: Version,
}

/// SUBSCRIBE.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Subscribe<'a> {
    /// To be echoed in the SUBACK.
    pub packet_id: PacketId,
    /// Comes with every message of these subscriptions; only in MQTT 5.
    pub identifier: Option<u32>,
    /// The topic filters to subscribe to.
    pub filters: Filters<'a>,
}

/// UNSUBSCRIBE.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unsubscribe<'a> {
    /// To be echoed in the UNSUBACK.
    pub packet_id: PacketId,
    /// The topic filters to unsubscribe from.
    pub filters: Filters<'a>,
}

impl<'a> Subscribe<'a> {
    pub(super) fn read(
        first: u8,
        body: &'a [u8],
        version: Version,
    ) -> Result<Subscribe<'a>, PacketError> {
        check_flags(first, 0b0010)?;
        let mut fields = Fields::new(body);
        let packet_id = fields.packet_id()?;
        let properties = match version {
            Version::V311 => Properties::NONE,
            Version::V5 => Properties::read(&mut fields, PacketTypes::SUBSCRIBE)?,
        };
        let identifier = properties.iter().find_map(|property| match property {
            Property::SubscriptionIdentifier(identifier) => Some(identifier),
            _ => None,
        });
        let filters = Filters::read(fields, true, version)?;
        Ok(Subscribe { packet_id, identifier, filters })
    }
}

impl<'a> Unsubscribe<'a> {
    pub(super) fn read(
        first: u8,
        body: &'a [u8],
        version: Version,
    ) -> Result<Unsubscribe<'a>, PacketError> {
        check_flags(first, 0b0010)?;
        let mut fields = Fields::new(body);
        let packet_id = fields.packet_id()?;
        if version == Version::V5 {
            Properties::read(&mut fields, PacketTypes::UNSUBSCRIBE)?;
        }
        Ok(Unsubscribe { packet_id, filters: Filters::read(fields, false, version)? })
    }
}

impl<'a> Filters<'a> {
    fn read(
        fields: Fields<'a>,
        has_options: bool,
        version: Version,
    ) -> Result<Filters<'a>, PacketError> {
        let filters = Filters { checked: fields.rest(), has_options, version };
        if fields.is_empty() {
            let action = if has_options { "" } else { "un" };
            let text = format!("{action}subscribe protocol must contain at least 1 topic filter");
            return Err(PacketError::protocol(text));
        }
        let mut rest = fields;
        while !rest.is_empty() {
            filters.take(&mut rest)?;
        }
        check_end(rest, version)?;
        Ok(filters)
    }

    fn take(&self, fields: &mut Fields<'a>) -> Result<Filter<'a>, PacketError> {
        let topic = fields.bytes("topic filter")?;
        if topic.is_empty() {
            let text = "topic filter cannot be empty";
            return Err(PacketError::new(Reason::TopicFilterInvalid, text));
        }
        let topic = text(topic, "topic filter")?;

        let options = if self.has_options { fields.byte("QoS")? } else { 0 };
        let number = match self.version {
            Version::V311 => options,
            Version::V5 => options & 0b11,
        };
        let qos = QoS::from_number(number).ok_or_else(|| {
            let text = format!("subscribe QoS value must be 0, 1 or 2, got {number}");
            PacketError::protocol(text)
        })?;
        let retain_handling = match (options >> 4) & 0b11 {
            0 => RetainHandling::Always,
            1 => RetainHandling::IfNew,
            2 => RetainHandling::Never,
            _ => return Err(PacketError::protocol("retain handling must be 0, 1 or 2, got 3")),
        };
        if options & 0b1100_0000 != 0 {
            return Err(PacketError::malformed("reserved subscription options must be 0"));
        }

        Ok(Filter {
            topic,
            qos,
            no_local: options & 0b0100 != 0,
            retain_as_published: options & 0b1000 != 0,
            retain_handling,
        })
    }

    /// The filters in order.
    pub fn iter(&self) -> impl Iterator<Item = Filter<'a>> + use<'a> {
        let filters = *self;
        let mut rest = Fields::new(self.checked);
        std::iter::from_fn(move || filters.take(&mut rest).ok())
    }
}
