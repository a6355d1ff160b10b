//! MQTT devices: their steps, their packets, and the ledger of their messages.
//!
//! Each device has one persistent session for the whole run, and behaves like a client library: the
//! device reconnects, and repeats every packet that has had no acknowledgement. The devices have an
//! account of their own, so their streams do not appear in the ledger of JetStream.

mod ledger;
#[cfg(test)]
mod tests;

pub(crate) use ledger::{Exposure, MqttLedger};

use serde::{Deserialize, Serialize};

/// What a device does. A step of a device that has never connected does nothing.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum MqttStep {
    /// Connects. An earlier connection stays open but is no longer read, so the server must take
    /// the session over.
    Connect {
        device: String,
        server: usize,
        /// 4 for MQTT 3.1.1, or 5. A device keeps the version of its first connection.
        version: u8,
        /// The Receive Maximum of MQTT 5; 0 for the default.
        window: u16,
        /// If not 0, the device drops its connection after this many packets, and does so three
        /// times.
        drops_after: u64,
        /// A publish takes the lowest free packet id instead of the next id.
        reuses_ids: bool,
    },
    /// Stays away until the next `connect` or check.
    Disconnect {
        device: String,
        is_abrupt: bool,
    },
    /// Subscribes to a filter. A filter that the device already has keeps its QoS.
    Subscribe {
        device: String,
        filter: String,
        qos: u8,
    },
    Unsubscribe {
        device: String,
        filter: String,
    },
    /// Publishes in the background, with `every` milliseconds between two messages.
    Publish {
        device: String,
        topic: String,
        qos: u8,
        retain: bool,
        count: u64,
        every: u64,
    },
    /// Clears a retained message.
    Clear {
        device: String,
        topic: String,
        qos: u8,
    },
}

/// The content of a CONNECT packet.
#[derive(Clone, Debug, Default)]
pub struct Login {
    /// The client id.
    pub client_id: String,
    /// MQTT 5 instead of 3.1.1.
    pub is_version_5: bool,
    /// The session ends with the connection. Otherwise the session outlasts the run.
    pub is_clean: bool,
    /// The Receive Maximum of MQTT 5; 0 for the default.
    pub window: u16,
}

/// The content of a PUBLISH packet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Publication {
    /// The topic.
    pub topic: String,
    /// The payload: the message's position in the ledger, or empty to clear a retained message.
    pub payload: String,
    /// The quality of service.
    pub qos: u8,
    /// The RETAIN flag.
    pub retain: bool,
    /// The DUP flag.
    pub is_repeated: bool,
    /// The packet id; 0 with QoS 0.
    pub id: u16,
}

/// A packet after CONNECT. `id` is the packet id, and a `code` from 0x80 on is a refusal.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names are those of the MQTT standard")]
pub enum Packet {
    ConnAck { code: u8, has_session: bool },
    Publish(Publication),
    PubAck { id: u16, code: u8 },
    PubRec { id: u16, code: u8 },
    PubRel { id: u16 },
    PubComp { id: u16 },
    Subscribe { id: u16, filter: String, qos: u8 },
    SubAck { id: u16, code: u8 },
    Unsubscribe { id: u16, filter: String },
    UnsubAck { id: u16, code: u8 },
    Disconnect,
}

/// Identifies a connection of a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Connection(pub usize);

/// The MQTT ports of a [`Deployment`](crate::Deployment). All servers share their sessions.
pub trait MqttPorts {
    /// Connects and sends CONNECT. Returns `None` if the server does not listen.
    fn open(&mut self, server: usize, login: &Login) -> Option<Connection>;
    /// Sends a packet, which is lost if the connection has ended.
    fn send(&mut self, connection: Connection, packet: &Packet);
    /// Takes the packets that have arrived. Returns `None` once the connection has ended.
    fn take(&mut self, connection: Connection) -> Option<Vec<Packet>>;
    /// Closes a connection without another packet.
    fn close(&mut self, connection: Connection);
}
