//! Protocol traces of MQTT, with the same wording as in the Go server.

use nats_base::logging::trace::Direction;
use nats_core::peers::ClientShared;
use parser::mqtt::topic::from_subject;
use parser::mqtt::{Connect, Filters, PacketId, Publish, QoS, topic};

/// Traces a sent packet that carries a packet id.
#[cold]
pub(super) fn sent(client: &ClientShared, packet: &str, id: u16) {
    client.trace_op(Direction::Outbound, packet, Some(format!("pi={id}").as_bytes()));
}

/// Traces a received packet that carries a packet id.
#[cold]
pub(super) fn received(client: &ClientShared, packet: &str, id: PacketId) {
    client.trace_op(Direction::Inbound, packet, Some(format!("pi={id}").as_bytes()));
}

/// Traces a CONNECT.
#[cold]
pub(super) fn connect(client: &ClientShared, connect: &Connect<'_>, client_id: &str) {
    let mut text = format!("clientID={client_id}");
    if connect.keep_alive > 0 {
        let seconds = f64::from(connect.keep_alive) * 1.5;
        text += &format!(" keepAlive={seconds}s");
    }
    if let Some(will) = &connect.will {
        let (topic, qos, retain) = (will.topic, will.qos as u8, will.retain);
        text += &format!(" will=(topic={topic} QoS={qos} retain={retain})");
    }
    if connect.clean {
        text += " clean";
    }
    if let Some(user) = connect.user_name {
        text += &format!(" username={user}");
    }
    if connect.password.is_some() {
        text += " password=****";
    }
    client.trace_op(Direction::Inbound, "CONNECT", Some(text.as_bytes()));
}

/// Traces a CONNACK.
#[cold]
pub(super) fn connack(client: &ClientShared, present: bool, code: u8) {
    let text = format!("sp={present} rc={code}");
    client.trace_op(Direction::Outbound, "CONNACK", Some(text.as_bytes()));
}

/// Traces a PUBLISH from the client.
#[cold]
pub(super) fn publish(client: &ClientShared, packet: &Publish<'_>, topic: &str) {
    let id = packet.packet_id.map_or(0, PacketId::get);
    let text = publication(topic, packet.dup, packet.qos, packet.retain, packet.payload.len(), id);
    client.trace_op(Direction::Inbound, "PUBLISH", Some(text.as_bytes()));
    client.trace_payload(Direction::Inbound, packet.payload, 0);
}

/// Traces a PUBLISH to the client.
#[cold]
pub(super) fn delivered(
    client: &ClientShared,
    subject: &[u8],
    qos: QoS,
    dup: bool,
    retain: bool,
    id: Option<PacketId>,
    payload: &[u8],
) {
    let subject = String::from_utf8_lossy(subject);
    let id = id.map_or(0, PacketId::get);
    let text = publication(&from_subject(&subject), dup, qos, retain, payload.len(), id);
    client.trace_op(Direction::Outbound, "PUBLISH", Some(text.as_bytes()));
}

fn publication(topic: &str, dup: bool, qos: QoS, retain: bool, size: usize, id: u16) -> String {
    let mut text = format!("{topic} dup={dup} QoS={} retain={retain} size={size}", qos as u8);
    if id > 0 {
        text += &format!(" pi={id}");
    }
    text
}

/// Traces a SUBSCRIBE or UNSUBSCRIBE.
#[cold]
pub(super) fn filters(client: &ClientShared, packet: &str, filters: Filters<'_>, id: PacketId) {
    let shown: Vec<String> = filters
        .iter()
        .map(|filter| {
            let subject = topic::filter_to_subject(filter.topic).unwrap_or_default();
            let qos = match packet {
                "SUBSCRIBE" => format!(" QoS={}", filter.qos as u8),
                _ => String::new(),
            };
            format!("{} ({subject}){qos}", filter.topic)
        })
        .collect();
    let text = format!("[{}] pi={id}", shown.join(", "));
    client.trace_op(Direction::Inbound, packet, Some(text.as_bytes()));
}
