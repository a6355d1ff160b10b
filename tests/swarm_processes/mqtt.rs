//! The connections of MQTT devices, and their packets as bytes.

use crate::socket::Socket;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use support::mqtt_wire::{Hello, Message, packet, text};
use swarm::mqtt::{Connection, Login, MqttPorts, Packet, Publication};

const SESSION_EXPIRY: u8 = 0x11;
const RECEIVE_MAXIMUM: u8 = 0x21;

pub struct Devices {
    /// The MQTT port of each server.
    addresses: Vec<SocketAddr>,
    /// Each socket with whether its device speaks MQTT 5.
    sockets: BTreeMap<Connection, (Socket, bool)>,
    opened: usize,
}

impl Devices {
    pub fn new(addresses: Vec<SocketAddr>) -> Devices {
        Devices { addresses, sockets: BTreeMap::new(), opened: 0 }
    }

    pub fn sockets(&self) -> impl Iterator<Item = &Socket> {
        self.sockets.values().map(|(socket, _)| socket)
    }

    pub fn exchange(&mut self) {
        self.sockets.values_mut().for_each(|(socket, _)| socket.exchange());
    }
}

impl MqttPorts for Devices {
    fn open(&mut self, server: usize, login: &Login) -> Option<Connection> {
        let mut hello = Hello { clean: login.is_clean, ..Hello::new(&login.client_id) };
        if login.is_version_5 {
            let seconds: u32 = if login.is_clean { 0 } else { 86_400 };
            let mut properties = [&[SESSION_EXPIRY][..], &seconds.to_be_bytes()].concat();
            if login.window > 0 {
                properties.push(RECEIVE_MAXIMUM);
                properties.extend(login.window.to_be_bytes());
            }
            hello.v5 = Some((properties, Vec::new()));
        }

        let mut socket = Socket::open(self.addresses[server])?;
        socket.send(&hello.user("device", "p").packet());
        self.opened += 1;
        self.sockets.insert(Connection(self.opened), (socket, login.is_version_5));
        Some(Connection(self.opened))
    }

    fn send(&mut self, connection: Connection, packet: &Packet) {
        let (socket, is_version_5) = self.sockets.get_mut(&connection).expect("not closed");
        socket.send(&encode(packet, *is_version_5));
    }

    fn take(&mut self, connection: Connection) -> Option<Vec<Packet>> {
        let (socket, is_version_5) = self.sockets.get_mut(&connection).expect("not closed");
        let packets = std::iter::from_fn(|| take_packet(&mut socket.input));
        let packets: Vec<_> =
            packets.map(|(first, body)| decode(first, &body, *is_version_5)).collect();
        (!packets.is_empty() || !socket.has_ended).then_some(packets)
    }

    fn close(&mut self, connection: Connection) {
        self.sockets.remove(&connection);
    }
}

fn encode(outgoing: &Packet, is_version_5: bool) -> Vec<u8> {
    let properties: &[u8] = if is_version_5 { &[0] } else { &[] };
    match outgoing {
        Packet::Publish(Publication { topic, payload, qos, retain, is_repeated, id }) => {
            let first = 0x30 | u8::from(*is_repeated) << 3 | qos << 1 | u8::from(*retain);
            let id = &id.to_be_bytes()[..if *qos > 0 { 2 } else { 0 }];
            packet(first, &[&text(topic), id, properties, payload.as_bytes()].concat())
        }
        Packet::PubAck { id, code: 0 } => packet(0x40, &id.to_be_bytes()),
        Packet::PubRec { id, code: 0 } => packet(0x50, &id.to_be_bytes()),
        Packet::PubRel { id } => packet(0x62, &id.to_be_bytes()),
        Packet::PubComp { id } => packet(0x70, &id.to_be_bytes()),
        Packet::Subscribe { id, filter, qos } => {
            packet(0x82, &[&id.to_be_bytes(), properties, &text(filter), &[*qos]].concat())
        }
        Packet::Unsubscribe { id, filter } => {
            packet(0xa2, &[&id.to_be_bytes(), properties, &text(filter)].concat())
        }
        Packet::Disconnect => packet(0xe0, &[]),
        _ => panic!("no device sends {outgoing:?}"),
    }
}

fn decode(first: u8, body: &[u8], is_version_5: bool) -> Packet {
    let id = || u16::from_be_bytes([body[0], body[1]]);
    let code = body.get(2).copied().unwrap_or(0);
    // The code of the only filter follows the properties. An UNSUBACK of 3.1.1 has no code.
    let last_code = if body.len() > 2 { body[body.len() - 1] } else { 0 };
    match first >> 4 {
        2 => Packet::ConnAck { code: body[1], has_session: body[0] == 1 },
        3 => {
            let Message { topic, payload, qos, retain, dup, id, .. } =
                Message::of(first, body, is_version_5);
            Packet::Publish(Publication { topic, payload, qos, retain, is_repeated: dup, id })
        }
        4 => Packet::PubAck { id: id(), code },
        5 => Packet::PubRec { id: id(), code },
        6 => Packet::PubRel { id: id() },
        7 => Packet::PubComp { id: id() },
        9 => Packet::SubAck { id: id(), code: last_code },
        11 => Packet::UnsubAck { id: id(), code: last_code },
        14 => Packet::Disconnect,
        _ => panic!("a server has sent the packet {first:#x} {body:?}"),
    }
}

/// Takes a complete packet from the input: the first byte and the body.
fn take_packet(input: &mut Vec<u8>) -> Option<(u8, Vec<u8>)> {
    let start = 2 + input.iter().skip(1).position(|byte| byte & 0x80 == 0)?;
    let size = input[1..start].iter().rfold(0, |size, byte| size << 7 | usize::from(byte & 0x7f));
    let taken = (input[0], input.get(start..start + size)?.to_vec());
    input.drain(..start + size);
    Some(taken)
}
