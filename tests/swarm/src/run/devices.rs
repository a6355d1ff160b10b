//! MQTT clients. See [`crate::mqtt`].

use super::{BUSY_TICK, REQUEST_TIMEOUT, Runner};
use crate::mqtt::{
    Connection, Exposure, Login, MqttLedger, MqttPorts, MqttStep, Packet, Publication,
};
use crate::program::Step;
use crate::violation::{Checked, require};
use crate::{Fault, Kind, Program, Time, Violation};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// The pause after a server has refused or closed a connection, or has refused a request.
const RETRY_AFTER: Duration = Duration::from_millis(250);
/// How long a step waits for its acknowledgement. The request then continues in the background.
const STEP_WAITS: Duration = Duration::from_secs(1);
/// The maximum number of unacknowledged publishes, as in most client libraries.
const MAX_IN_FLIGHT: usize = 20;
/// The number of connections that a device with `drops_after` loses.
const DROPS: u64 = 3;
/// The id of every SUBSCRIBE and UNSUBSCRIBE. No run has enough publishes to reach this id.
const REQUEST_ID: u16 = u16::MAX;
const REFUSED: u8 = 0x80;

pub(super) struct Devices {
    ledger: MqttLedger,
    by_name: BTreeMap<String, Device>,
    /// The program has calls that move the streams of all accounts.
    has_moves: bool,
}

impl Devices {
    pub(super) fn new(program: &Program) -> Devices {
        let is_alone = program.setup.servers == 1 && program.setup.edges.is_empty();
        let has_moves = program.steps.iter().any(|step| matches!(step, Step::Admin { .. }));
        Devices { ledger: MqttLedger::new(is_alone), by_name: BTreeMap::new(), has_moves }
    }

    pub(super) fn record_fault(&mut self, fault: Fault) {
        match fault {
            Fault::Stop | Fault::Kill => self.ledger.expose(Exposure::Restart),
            _ => self.ledger.expose(Exposure::Outage),
        }
    }
}

#[derive(Default)]
struct Device {
    login: Login,
    reuses_ids: bool,
    drops_after: u64,
    drops_left: u64,
    is_away: bool,
    /// The server of the next attempt to connect.
    server: usize,
    link: Option<Link>,
    /// A connection that the server must end.
    abandoned: Option<Connection>,
    retry_at: Time,
    /// The queued requests. Only the first request is in flight.
    requests: VecDeque<Request>,
    /// The messages to publish, each with the pause that follows it. They are not recorded in the
    /// ledger yet.
    outbox: VecDeque<(Publication, Duration)>,
    next_publish: Time,
    last_id: u16,
    in_flight: Vec<InFlight>,
    /// The ids of the received messages with QoS 2 that await their PUBREL.
    held_ids: BTreeSet<u16>,
}

struct Link {
    connection: Connection,
    is_accepted: bool,
    has_sent_request: bool,
    packets: u64,
}

struct Request {
    filter: String,
    /// `None` for an UNSUBSCRIBE.
    qos: Option<u8>,
}

struct InFlight {
    /// The position in the ledger.
    message: usize,
    publication: Publication,
    has_pubrec: bool,
}

impl Device {
    fn is_accepted(&self) -> bool {
        self.link.as_ref().is_some_and(|link| link.is_accepted)
    }

    /// What the device still expects from the servers.
    fn unfinished_work(&self) -> Option<String> {
        if !self.is_accepted() {
            Some("a connection".to_owned())
        } else if let Some(request) = self.requests.front() {
            Some(format!("the reply to its request for {}", request.filter))
        } else if let Some(InFlight { message, .. }) = self.in_flight.first() {
            Some(format!("the acknowledgement of message {message}"))
        } else if let Some(id) = self.held_ids.first() {
            Some(format!("the PUBREL of packet {id}"))
        } else {
            self.outbox.front().map(|_| "its turn to publish".to_owned())
        }
    }

    fn free_id(&mut self) -> u16 {
        let first = if self.reuses_ids { 1 } else { self.last_id + 1 };
        let is_free = |id: &u16| self.in_flight.iter().all(|it| it.publication.id != *id);
        self.last_id = (first..REQUEST_ID).find(is_free).expect("a run has few messages");
        self.last_id
    }

    fn finish_publish(&mut self, id: u16) -> Checked<usize> {
        let position = self.in_flight.iter().position(|it| it.publication.id == id);
        let name = &self.login.client_id;
        require!(position.is_some(), WrongDelivery, "MQTT", "{name} has not sent packet {id}");
        Ok(self.in_flight.remove(position.expect("checked")).message)
    }
}

impl Runner<'_> {
    fn ports(&mut self) -> &mut dyn MqttPorts {
        self.deployment.mqtt().expect("only real processes have MQTT")
    }

    pub(super) fn mqtt_step(&mut self, step: &MqttStep) -> Checked {
        let (MqttStep::Connect { device: name, .. }
        | MqttStep::Disconnect { device: name, .. }
        | MqttStep::Subscribe { device: name, .. }
        | MqttStep::Unsubscribe { device: name, .. }
        | MqttStep::Publish { device: name, .. }
        | MqttStep::Clear { device: name, .. }) = step;
        let mut device = match (self.devices.by_name.remove(name), step) {
            (Some(device), _) => device,
            (None, MqttStep::Connect { version, .. }) => {
                let (client_id, is_version_5) = (name.clone(), *version == 5);
                let login = Login { client_id, is_version_5, ..Login::default() };
                Device { login, ..Device::default() }
            }
            (None, _) => return Ok(()),
        };
        if self.devices.has_moves {
            self.devices.ledger.expose(Exposure::Outage);
        }
        self.change_device(&mut device, step.clone());
        self.devices.by_name.insert(name.clone(), device);

        let deadline = self.now() + STEP_WAITS;
        let is_ready = |it: &Device| it.is_away || (it.is_accepted() && it.requests.is_empty());
        self.run_devices()?;
        while !is_ready(&self.devices.by_name[name]) && self.now() < deadline {
            self.tick(STEP_WAITS)?;
        }
        Ok(())
    }

    fn change_device(&mut self, device: &mut Device, step: MqttStep) {
        match step {
            MqttStep::Connect { server, window, drops_after, reuses_ids, .. } => {
                let current = device.link.take().map(|link| link.connection);
                if let Some(older) = std::mem::replace(&mut device.abandoned, current) {
                    self.ports().close(older);
                }
                device.login.window = window;
                device.server = server;
                device.reuses_ids = reuses_ids;
                device.drops_after = drops_after;
                device.drops_left = if drops_after > 0 { DROPS } else { 0 };
                device.is_away = false;
            }
            MqttStep::Disconnect { is_abrupt, .. } => {
                if !is_abrupt {
                    self.send_packet(device, Packet::Disconnect);
                }
                self.close_link(device);
                device.is_away = true;
            }
            MqttStep::Subscribe { filter, qos, .. } => {
                device.requests.push_back(Request { filter, qos: Some(qos) });
            }
            MqttStep::Unsubscribe { filter, .. } => {
                device.requests.push_back(Request { filter, qos: None });
            }
            MqttStep::Publish { topic, qos, retain, count, every, .. } => {
                let payload = "the number follows".to_owned();
                let publication =
                    Publication { topic, payload, qos, retain, ..Publication::default() };
                let entry = (publication, Duration::from_millis(every));
                device.outbox.extend(std::iter::repeat_n(entry, count as usize));
            }
            MqttStep::Clear { topic, qos, .. } => {
                let publication =
                    Publication { topic, qos, retain: true, ..Publication::default() };
                device.outbox.push_back((publication, Duration::ZERO));
            }
        }
    }

    fn send_packet(&mut self, device: &Device, packet: Packet) {
        if let Some(link) = device.link.as_ref().filter(|link| link.is_accepted) {
            self.deployment.note(&format!("  {} sends {packet:?}", device.login.client_id));
            self.ports().send(link.connection, &packet);
            self.tick = BUSY_TICK;
        }
    }

    /// Ends the connection of a device, which then tries the next server.
    fn close_link(&mut self, device: &mut Device) {
        if let Some(link) = device.link.take() {
            self.deployment.note(&format!("  {} is disconnected", device.login.client_id));
            self.ports().close(link.connection);
            device.server += 1;
        }
    }

    pub(super) fn run_devices(&mut self) -> Checked {
        let mut devices = std::mem::take(&mut self.devices.by_name);
        let outcome = devices.values_mut().try_for_each(|device| self.run_device(device));
        self.devices.by_name = devices;
        outcome
    }

    fn run_device(&mut self, device: &mut Device) -> Checked {
        if let Some(link) = &device.link {
            let connection = link.connection;
            let packets = self.ports().take(connection).unwrap_or(vec![Packet::Disconnect]);
            for packet in packets {
                self.take_packet(device, packet)?;
            }
        }
        if device.is_away || self.now() < device.retry_at {
            return Ok(());
        }

        if device.link.is_none() {
            self.open_link(device);
        } else if device.is_accepted() {
            self.send_request(device);
            self.send_publishes(device);
        }
        Ok(())
    }

    fn open_link(&mut self, device: &mut Device) {
        let count = self.servers + self.edges;
        let mut servers = (device.server..device.server + count).map(|server| server % count);
        let Some(server) = servers.find(|it| self.deployment.accepts_clients(*it)) else { return };
        self.deployment.note(&format!("  {} connects to s{server}", device.login.client_id));
        device.server = server;
        device.link = self.ports().open(server, &device.login).map(|connection| Link {
            connection,
            is_accepted: false,
            has_sent_request: false,
            packets: 0,
        });
    }

    fn send_request(&mut self, device: &mut Device) {
        let Some(link) = device.link.as_mut().filter(|link| !link.has_sent_request) else { return };
        let Some(Request { filter, qos }) = device.requests.front() else { return };
        link.has_sent_request = true;

        let (ledger, name) = (&mut self.devices.ledger, &device.login.client_id);
        let packet = if let Some(qos) = qos {
            let qos = ledger.request_subscription(name, filter, *qos);
            Packet::Subscribe { id: REQUEST_ID, filter: filter.clone(), qos }
        } else {
            ledger.request_unsubscription(name, filter);
            Packet::Unsubscribe { id: REQUEST_ID, filter: filter.clone() }
        };
        self.send_packet(device, packet);
    }

    fn send_publishes(&mut self, device: &mut Device) {
        while device.in_flight.len() < MAX_IN_FLIGHT && device.next_publish <= self.now() {
            let Some((mut publication, pause)) = device.outbox.pop_front() else { return };
            let message = self.devices.ledger.next_id();
            if !publication.payload.is_empty() {
                publication.payload = message.to_string();
            }
            if publication.qos > 0 {
                publication.id = device.free_id();
                let publication = publication.clone();
                device.in_flight.push(InFlight { message, publication, has_pubrec: false });
            }
            self.devices.ledger.publish(&device.login.client_id, &publication);
            self.tally.add(format!("mqtt: publish with QoS {}", publication.qos), 1);
            self.send_packet(device, Packet::Publish(publication));
            device.next_publish = self.now() + pause;
        }
    }

    /// Handles a packet, unless the device loses its connection before or after reading the packet.
    fn take_packet(&mut self, device: &mut Device, packet: Packet) -> Checked {
        let Some(link) = &mut device.link else { return Ok(()) };
        link.packets += 1;
        let is_dropped = device.drops_left > 0 && link.packets > device.drops_after;
        if is_dropped {
            device.drops_left -= 1;
            self.tally.add("mqtt: dropped connections", 1);
            self.close_link(device);
            if device.drops_left % 2 == 1 {
                return Ok(());
            }
        }
        self.deployment.note(&format!("  {} gets {packet:?}", device.login.client_id));
        self.handle_packet(device, packet)
    }

    fn handle_packet(&mut self, device: &mut Device, packet: Packet) -> Checked {
        let name = device.login.client_id.clone();
        match packet {
            Packet::ConnAck { code: 0, has_session } => {
                self.devices.ledger.connected(&name, has_session)?;
                self.resume_session(device);
            }
            Packet::ConnAck { .. } | Packet::Disconnect => {
                self.close_link(device);
                device.retry_at = self.now() + RETRY_AFTER;
            }
            Packet::Publish(publication) => {
                let Publication { id, qos, .. } = publication;
                if qos < 2 || device.held_ids.insert(id) {
                    self.devices.ledger.received(&name, &publication)?;
                }
                match qos {
                    0 => {}
                    1 => self.send_packet(device, Packet::PubAck { id, code: 0 }),
                    _ => self.send_packet(device, Packet::PubRec { id, code: 0 }),
                }
            }
            Packet::PubRel { id } => {
                device.held_ids.remove(&id);
                self.send_packet(device, Packet::PubComp { id });
            }
            Packet::PubAck { id, code: REFUSED.. } | Packet::PubRec { id, code: REFUSED.. } => {
                device.finish_publish(id)?;
                self.tally.add("mqtt: refused publishes", 1);
            }
            Packet::PubAck { id, .. } | Packet::PubComp { id } => {
                self.devices.ledger.completed(device.finish_publish(id)?);
            }
            Packet::PubRec { id, .. } => {
                let sent = device.in_flight.iter_mut().filter(|it| it.publication.id == id);
                sent.for_each(|it| it.has_pubrec = true);
                self.send_packet(device, Packet::PubRel { id });
            }
            Packet::SubAck { code, .. } | Packet::UnsubAck { code, .. } => {
                self.request_answered(device, code)?;
            }
            Packet::Subscribe { .. } | Packet::Unsubscribe { .. } => {
                panic!("only a client sends {packet:?}")
            }
        }
        Ok(())
    }

    /// Repeats the unacknowledged packets in their order.
    fn resume_session(&mut self, device: &mut Device) {
        device.link.iter_mut().for_each(|link| link.is_accepted = true);
        for InFlight { message, publication, has_pubrec } in &device.in_flight {
            self.devices.ledger.repeat(*message);
            let packet = if *has_pubrec {
                Packet::PubRel { id: publication.id }
            } else {
                Packet::Publish(Publication { is_repeated: true, ..publication.clone() })
            };
            self.send_packet(device, packet);
        }
    }

    fn request_answered(&mut self, device: &mut Device, code: u8) -> Checked {
        device.link.iter_mut().for_each(|link| link.has_sent_request = false);
        if code >= REFUSED {
            device.retry_at = self.now() + RETRY_AFTER;
            return Ok(());
        }
        let Request { filter, qos } = device.requests.pop_front().expect("a request for the reply");
        let (ledger, name) = (&mut self.devices.ledger, &device.login.client_id);
        if qos.is_some() {
            return ledger.subscribed(name, &filter, code);
        }
        ledger.unsubscribed(name, &filter);
        Ok(())
    }

    /// The part of a check that concerns MQTT. All devices connect and finish their work. They must
    /// then get what they are owed, and each server must have the latest retained messages.
    pub(super) fn check_devices(&mut self) -> Checked {
        if self.devices.by_name.is_empty() {
            return Ok(());
        }
        for device in self.devices.by_name.values_mut() {
            device.is_away = false;
        }
        self.eventually(|runner| {
            for (name, device) in &runner.devices.by_name {
                if let Some(work) = device.unfinished_work() {
                    let text = format!("{name} waits for {work}");
                    return Err(Violation::new(Kind::Stalled, "MQTT", text));
                }
            }
            runner.devices.ledger.verify_deliveries()
        })?;

        for server in 0..self.servers + self.edges {
            self.eventually(|runner| {
                let found = runner.read_retained(server)?;
                runner.devices.ledger.verify_retained(server, &found)
            })?;
        }
        self.devices.ledger.accept(self.tally)
    }

    /// The retained messages that a new session gets from a server.
    fn read_retained(&mut self, server: usize) -> Checked<Vec<Publication>> {
        let failure =
            || Violation::new(Kind::NotHealed, "MQTT", format!("s{server} serves nobody"));
        let login =
            Login { client_id: format!("reader{server}"), is_clean: true, ..Login::default() };
        let connection = self.ports().open(server, &login).ok_or_else(failure)?;
        let subscribe = |id, filter: &str| Packet::Subscribe { id, filter: filter.into(), qos: 0 };

        let (mut found, mut is_complete) = (Vec::new(), false);
        let deadline = self.now() + REQUEST_TIMEOUT;
        while !is_complete && self.now() < deadline {
            self.tick(REQUEST_TIMEOUT)?;
            let ports = self.ports();
            let Some(packets) = ports.take(connection) else { break };
            for packet in packets {
                // The server answers the second SUBSCRIBE after all messages of the first.
                match packet {
                    Packet::ConnAck { code: 0, .. } => ports.send(connection, &subscribe(1, "#")),
                    Packet::SubAck { id: 1, code: 0 } => ports.send(connection, &subscribe(2, "x")),
                    Packet::SubAck { id: 2, code: 0 } => is_complete = true,
                    Packet::Publish(publication) if publication.retain => found.push(publication),
                    _ => {}
                }
            }
        }
        self.ports().close(connection);
        if is_complete { Ok(found) } else { Err(failure()) }
    }
}
