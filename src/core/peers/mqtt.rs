//! The MQTT types that delivery needs: a subscription's receiver, and the QoS and flags of a
//! published message.

use super::ClientShared;
use crate::account::Account;
use crate::delivery::{Fanout, Message, Origin, Share};
use crate::subscription::Subscription;
use eventloop::Stager;
use parser::headers;
use parser::mqtt::{QoS, publish_flags};
use std::any::Any;
use std::sync::Arc;

/// Writes the messages of a subscription as MQTT packets, on the thread that delivers them.
pub trait MqttReceiver: Any + Send + Sync {
    /// The connection that the subscription belongs to, if it belongs to one.
    fn client(&self) -> Option<&Arc<ClientShared>>;

    /// Returns whether the MQTT client itself subscribed to this subscription's subject.
    fn is_live(&self) -> bool;

    /// Whether the subscription's consumer must wait for the device to read.
    fn is_backed_up(&self) -> bool;

    /// Whether a message would have to wait until the device acknowledges another message.
    fn is_full(&self) -> bool;

    /// Delivers a message. Returns whether the receiver accepted the message.
    #[expect(clippy::too_many_arguments)] // The same arguments as for all destinations.
    fn serve(
        &self,
        fanout: &mut Fanout,
        stager: &mut Stager,
        account: &Account,
        sub: &Subscription,
        origin: &Origin<'_>,
        message: &Message<'_>,
        share: Share<'_>,
    ) -> bool;
}

/// The header with the QoS and the flags of a PUBLISH.
pub const PUBLISH: &[u8] = b"Nmqtt-Pub";

/// The start of every message that a server has converted from a PUBLISH.
pub const START: &[u8] = b"NATS/1.0\r\nNmqtt-Pub:";

/// The stream of the messages with QoS 1 and 2.
pub const MESSAGES_STREAM: &str = "$MQTT_msgs";

/// The subject prefix of messages in the stream `$MQTT_msgs`.
pub const MESSAGES_PREFIX: &str = "$MQTT.msgs.";

/// The subject prefix, followed by the client id, of a QoS 2 message that is staged until its
/// PUBREL.
pub const STAGED_PREFIX: &str = "$MQTT.qos2.in.";

/// The subject prefix, followed by the hash of the client id, of a PUBREL that is stored until its
/// PUBCOMP.
pub const RELEASE_PREFIX: &str = "$MQTT.out.pubrel.";

/// The header of a staged message or a stored PUBREL that names the JetStream domain of its
/// session, if the session has a domain.
pub const DOMAIN: &[u8] = b"Nmqtt-Domain";

/// The header of a stored request that has come through a service import. The Response Topic of
/// such a request belongs to another account.
pub const IMPORTED: &[u8] = b"Nmqtt-Imported";

/// The QoS and retain flag with which a client published a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublishFlags {
    /// The QoS with which the message was published.
    pub qos: QoS,
    /// The retain flag was set.
    pub retain: bool,
}

/// Returns the QoS and retain flag of a message, if an MQTT client published it.
#[inline]
pub fn published(header: &[u8]) -> Option<PublishFlags> {
    let value = match header.strip_prefix(START) {
        Some(value) => value,
        None if header.is_empty() => return None,
        None => headers::get(header, PUBLISH)?,
    };
    let qos = QoS::from_number(value.first()?.wrapping_sub(b'0'))?;
    let flags = value.get(1).and_then(|digit| char::from(*digit).to_digit(16)).unwrap_or(0);
    Some(PublishFlags { qos, retain: flags & u32::from(publish_flags::RETAIN) != 0 })
}
