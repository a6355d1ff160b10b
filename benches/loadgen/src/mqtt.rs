//! A client of MQTT 3.1.1, and its scenario: one publisher, and subscribers that acknowledge what they get.

use crate::load::{Arguments, Fallible, Load, payload, pipeline};
use crate::transport::Transport;

const CONNECT: u8 = 0x10;
const CONNACK: u8 = 0x20;
const PUBLISH: u8 = 0x30;
const PUBACK: u8 = 0x40;
const SUBSCRIBE: u8 = 0x82;
const SUBACK: u8 = 0x90;
const PINGREQ: u8 = 0xc0;
const PINGRESP: u8 = 0xd0;
/// The flag of a redelivered `PUBLISH`.
const DUP: u8 = 0x08;
/// The topic, with its length prefix.
const TOPIC: &[u8] = b"\0\x04load";

fn packet(first: u8, parts: &[&[u8]]) -> Vec<u8> {
    let body = parts.concat();
    let (mut out, mut len) = (vec![first], body.len());
    while len >= 128 {
        out.push(len as u8 | 128);
        len >>= 7;
    }
    out.push(len as u8);
    out.extend(body);
    out
}

/// The session that a device asks for, and expects.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Session {
    /// A session that ends with the connection.
    Clean,
    /// A persistent session that the server does not have yet.
    New,
    /// A persistent session that the server must have.
    Resumed,
}

/// A blocking MQTT connection.
pub struct Device(Transport);

impl Device {
    /// Logs in without keep-alive. The client id is `number`, with eight digits.
    pub fn connect(transport: Transport, number: usize, session: Session) -> Fallible<Device> {
        let (mut device, id) = (Device(transport), format!("{number:08}"));
        let flags = u8::from(session == Session::Clean) << 1;
        device
            .0
            .send(packet(CONNECT, &[b"\0\x04MQTT\x04", &[flags, 0, 0, 0, 8], id.as_bytes()]))?;
        device.expect(CONNACK, &[u8::from(session == Session::Resumed), 0])?;
        Ok(device)
    }

    /// Subscribes, and fails unless the server grants this QoS.
    pub fn subscribe(&mut self, filter: &str, qos: u8) -> Fallible<()> {
        let length = u16::try_from(filter.len())?.to_be_bytes();
        self.0.send(packet(SUBSCRIBE, &[&[0, 1], &length, filter.as_bytes(), &[qos]]))?;
        self.expect(SUBACK, &[0, 1, qos])
    }

    /// The first byte and the body of the next packet.
    fn packet(&mut self) -> Fallible<(u8, &[u8])> {
        let (first, mut len) = (self.0.consume(1)?[0], 0);
        for shift in [0, 7, 14, 21] {
            let byte = self.0.consume(1)?[0];
            len |= usize::from(byte & 127) << shift;
            if byte < 128 {
                break;
            }
        }
        Ok((first, self.0.consume(len)?))
    }

    fn expect(&mut self, first: u8, body: &[u8]) -> Fallible<()> {
        match self.packet()? {
            packet if packet == (first, body) => Ok(()),
            packet => Err(format!("expected {:02x?}, got {packet:02x?}", (first, body)).into()),
        }
    }

    fn receive(&mut self, qos: u8, mut missing: usize) -> Fallible<()> {
        let mut acks = Vec::new();
        while missing > 0 {
            let (first, body) = self.packet()?;
            if first & !DUP != PUBLISH | qos << 1 {
                return Err(format!("expected a PUBLISH, got {first:#x}").into());
            }
            missing -= usize::from(first & DUP == 0);
            if qos > 0 {
                acks.extend([PUBACK, 2]);
                acks.extend(body.get(TOPIC.len()..TOPIC.len() + 2).ok_or("no packet id")?);
                if self.0.received().is_empty() || missing == 0 {
                    self.0.send(acks.drain(..))?;
                }
            }
        }
        Ok(())
    }
}

/// An operation is a delivery, or a publish if there are no subscribers.
pub fn flow(arguments: &Arguments) -> Fallible<Load> {
    let (subscribers, qos) = (arguments.take("subs", 1)?, arguments.take("qos", 0_u8)?);
    let (count, window) = (arguments.count("msgs", 500_000)?, arguments.count("inflight", 512)?);
    if qos > 1 {
        return Err("qos is 0 or 1".into());
    }
    let mut load = Load::new(count * usize::max(subscribers, 1));
    let connect =
        |number| Device::connect(Transport::connect(&arguments.address)?, number, Session::Clean);
    for number in 1..=subscribers {
        let mut subscriber = connect(number)?;
        subscriber.subscribe(str::from_utf8(&TOPIC[2..])?, qos)?;
        load.add(move || subscriber.receive(qos, count));
    }
    let mut publisher = connect(0)?;
    let payload = payload(arguments.take("size", 16)?);
    if qos == 0 {
        load.add(move || {
            publisher.0.flood(&packet(PUBLISH, &[TOPIC, &payload]), count)?;
            publisher.0.send([PINGREQ, 0])?;
            publisher.expect(PINGRESP, &[])
        });
        return Ok(load);
    }
    load.add_timed(move || {
        let id = |number: usize| ((number % usize::from(u16::MAX) + 1) as u16).to_be_bytes();
        let publish = |number| packet(PUBLISH | 2, &[TOPIC, &id(number), &payload]);
        // A server acknowledges in the order of the publishes.
        let mut acknowledged = 0;
        pipeline(
            &mut publisher,
            (count, window),
            |device, numbers| device.0.send(numbers.flat_map(publish).collect::<Vec<_>>()),
            |device| {
                device.expect(PUBACK, &id(acknowledged))?;
                acknowledged += 1;
                Ok(acknowledged - 1)
            },
        )
    });
    Ok(load)
}
