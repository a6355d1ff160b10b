//! PUBLISH.

use super::error::{PacketError, Reason};
use super::fields::{Fields, text};
use super::property::{PacketTypes, Properties, Property, UserProperties, check_response_topic};
use super::{PacketId, QoS, Version, publish_flags};

/// A message of a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Publish<'a> {
    /// The topic: UTF-8 without NUL, otherwise unchecked. Empty only with a topic alias.
    pub topic: &'a str,
    /// The quality of service.
    pub qos: QoS,
    /// Whether the message is to be retained.
    pub retain: bool,
    /// Whether the client has sent this packet before.
    pub dup: bool,
    /// The packet id, present unless the QoS is 0.
    pub packet_id: Option<PacketId>,
    /// The message's properties; none in 3.1.1.
    pub properties: Properties<'a>,
    /// The payload.
    pub payload: &'a [u8],
}

/// The properties of a message, by name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PublishProperties<'a> {
    /// Whether the payload is text.
    pub payload_is_text: bool,
    /// Seconds until the message expires.
    pub expiry_seconds: Option<u32>,
    /// Stands for the topic.
    pub topic_alias: Option<u16>,
    /// Where a reply should go.
    pub response_topic: Option<&'a str>,
    /// To be sent back with the reply.
    pub correlation_data: Option<&'a [u8]>,
    /// The payload's content type.
    pub content_type: Option<&'a str>,
    /// The user properties.
    pub user: UserProperties<'a>,
}

impl<'a> Publish<'a> {
    pub(super) fn read(
        first: u8,
        body: &'a [u8],
        version: Version,
        reject_qos2: bool,
    ) -> Result<Publish<'a>, PacketError> {
        let number = (first >> 1) & 3;
        let qos = QoS::from_number(number)
            .ok_or_else(|| PacketError::malformed(format!("QoS={number} is invalid in MQTT")))?;
        if qos == QoS::ExactlyOnce && reject_qos2 {
            let text = "QoS=2 is disabled for PUBLISH messages";
            return Err(PacketError::new(Reason::QoSNotSupported, text));
        }

        let mut fields = Fields::new(body);
        let topic = fields.bytes("topic")?;
        if topic.is_empty() && version == Version::V311 {
            return Err(PacketError::new(Reason::TopicNameInvalid, "topic cannot be empty"));
        }
        let topic = text(topic, "topic")?;
        let packet_id = match qos {
            QoS::AtMostOnce => None,
            _ => Some(PacketId::new(fields.u16("packet identifier")?).ok_or_else(|| {
                let text = format!("with QoS={number}, packet identifier cannot be 0");
                PacketError::protocol(text)
            })?),
        };

        let properties = match version {
            Version::V311 => Properties::NONE,
            Version::V5 => Properties::read(&mut fields, PacketTypes::PUBLISH)?,
        };
        let mut has_alias = false;
        for property in properties.iter() {
            match property {
                Property::TopicAlias(_) => has_alias = true,
                Property::ResponseTopic(topic) => check_response_topic(topic)?,
                _ => {}
            }
        }
        if topic.is_empty() && !has_alias {
            return Err(PacketError::protocol("neither a topic nor a topic alias"));
        }

        Ok(Publish {
            topic,
            qos,
            retain: first & publish_flags::RETAIN != 0,
            dup: first & publish_flags::DUP != 0,
            packet_id,
            properties,
            payload: fields.rest(),
        })
    }
}

impl<'a> From<Properties<'a>> for PublishProperties<'a> {
    fn from(properties: Properties<'a>) -> PublishProperties<'a> {
        let mut named = PublishProperties { user: properties.user(), ..Default::default() };
        for property in properties.iter() {
            match property {
                Property::PayloadFormatIndicator(is_text) => named.payload_is_text = is_text,
                Property::MessageExpiryInterval(seconds) => named.expiry_seconds = Some(seconds),
                Property::TopicAlias(alias) => named.topic_alias = Some(alias),
                Property::ResponseTopic(topic) => named.response_topic = Some(topic),
                Property::CorrelationData(data) => named.correlation_data = Some(data),
                Property::ContentType(content_type) => named.content_type = Some(content_type),
                _ => {}
            }
        }
        named
    }
}
