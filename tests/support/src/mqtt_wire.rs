//! A byte-level MQTT 3.1.1 and 5 client for the tests.

use crate::{DEADLINE, Server};
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};

/// Where the server listens for MQTT clients.
pub fn port_of(server: &Server) -> SocketAddr {
    let line = server.wait_for_log("Listening for MQTT clients on ");
    line.rsplit('/').next().and_then(|at| at.parse().ok()).expect("an address")
}

pub fn open(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).expect("connects");
    stream.set_nodelay(true).expect("nodelay");
    stream.set_read_timeout(Some(DEADLINE)).expect("timeout");
    stream.set_write_timeout(Some(DEADLINE)).expect("timeout");
    stream
}

/// Encodes a string with its length prefix.
pub fn text(bytes: impl AsRef<[u8]>) -> Vec<u8> {
    let bytes = bytes.as_ref();
    [&u16::try_from(bytes.len()).expect("short").to_be_bytes(), bytes].concat()
}

/// Encodes a variable-length integer of one to four bytes.
pub fn variable(mut value: usize) -> Vec<u8> {
    let mut out = Vec::new();
    loop {
        let byte = (value & 0x7f) as u8;
        value >>= 7;
        out.push(if value > 0 { byte | 0x80 } else { byte });
        if value == 0 {
            return out;
        }
    }
}

/// A whole packet.
pub fn packet(first: u8, body: &[u8]) -> Vec<u8> {
    [&[first][..], &variable(body.len()), body].concat()
}

/// What a client says in its CONNECT.
#[derive(Clone, Default)]
pub struct Hello {
    pub id: String,
    pub clean: bool,
    pub keep_alive: u16,
    pub user: Option<(String, String)>,
    /// Topic, payload, QoS, retain.
    pub will: Option<(String, Vec<u8>, u8, bool)>,
    /// Properties of MQTT 5, and those of the will.
    pub v5: Option<(Vec<u8>, Vec<u8>)>,
}

impl Hello {
    pub fn new(id: &str) -> Hello {
        Hello { id: id.to_owned(), ..Hello::default() }
    }

    pub fn clean(id: &str) -> Hello {
        Hello { clean: true, ..Hello::new(id) }
    }

    pub fn v5(id: &str, properties: &[u8]) -> Hello {
        Hello { v5: Some((properties.to_vec(), Vec::new())), ..Hello::new(id) }
    }

    pub fn user(self, name: &str, password: &str) -> Hello {
        Hello { user: Some((name.to_owned(), password.to_owned())), ..self }
    }

    pub fn will(self, topic: &str, payload: &str, qos: u8, retain: bool) -> Hello {
        let will = Some((topic.to_owned(), payload.as_bytes().to_vec(), qos, retain));
        Hello { will, ..self }
    }

    /// MQTT 5, with a session of 1,000 s and a will that is delayed by `seconds`.
    pub fn will_delay(self, seconds: u32) -> Hello {
        let property = |id: u8, value: u32| [&[id][..], &value.to_be_bytes()].concat();
        Hello { v5: Some((property(0x11, 1000), property(0x18, seconds))), ..self }
    }

    pub fn packet(&self) -> Vec<u8> {
        let mut flags = u8::from(self.clean) << 1;
        if let Some((_, _, qos, retain)) = &self.will {
            flags |= 4 | qos << 3 | u8::from(*retain) << 5;
        }
        if self.user.is_some() {
            flags |= 0xc0;
        }
        let level = if self.v5.is_some() { 5 } else { 4 };
        let mut body = [text("MQTT"), vec![level, flags]].concat();
        body.extend(self.keep_alive.to_be_bytes());
        let properties = |bytes: &[u8]| [variable(bytes.len()), bytes.to_vec()].concat();
        if let Some((own, _)) = &self.v5 {
            body.extend(properties(own));
        }
        body.extend(text(&self.id));
        if let Some((topic, payload, ..)) = &self.will {
            if let Some((_, own)) = &self.v5 {
                body.extend(properties(own));
            }
            body.extend(text(topic));
            body.extend(text(payload));
        }
        if let Some((name, password)) = &self.user {
            body.extend([text(name), text(password)].concat());
        }
        packet(0x10, &body)
    }
}

/// A received PUBLISH.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    pub topic: String,
    pub payload: String,
    pub qos: u8,
    pub retain: bool,
    pub dup: bool,
    pub id: u16,
    /// The raw MQTT 5 properties.
    pub properties: Vec<u8>,
}

impl Message {
    /// Topic, payload and QoS.
    pub fn brief(&self) -> (&str, &str, u8) {
        (&self.topic, &self.payload, self.qos)
    }
}

/// The transport of a device.
pub trait Stream: Read + Write + Send {}
impl<T: Read + Write + Send> Stream for T {}

pub struct Device {
    stream: Box<dyn Stream>,
    buffer: Vec<u8>,
    v5: bool,
    next_id: u16,
    /// The Session Present flag of the CONNACK.
    pub present: bool,
    /// The properties of the CONNACK.
    pub properties: Vec<u8>,
}

impl Device {
    /// A connection that has sent nothing.
    pub fn open(server: &Server) -> Device {
        Device::at(port_of(server))
    }

    pub fn at(address: SocketAddr) -> Device {
        Device::over(open(address))
    }

    pub fn over(stream: impl Stream + 'static) -> Device {
        let (buffer, properties) = (Vec::new(), Vec::new());
        let stream = Box::new(stream);
        Device { stream, buffer, v5: false, next_id: 0, present: false, properties }
    }

    /// Sends CONNECT, and returns the reason or return code of the CONNACK.
    pub fn hello(&mut self, hello: &Hello) -> u8 {
        self.v5 = hello.v5.is_some();
        self.send(hello.packet());
        let (first, body) = self.packet().expect("CONNACK");
        assert_eq!(first, 0x20);
        self.present = body[0] == 1;
        self.properties = body.get(3..).unwrap_or_default().to_vec();
        body[1]
    }

    /// A connection that was accepted.
    pub fn connect(server: &Server, hello: &Hello) -> Device {
        let mut device = Device::open(server);
        assert_eq!(device.hello(hello), 0, "{}", hello.id);
        device
    }

    pub fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.stream.write_all(bytes.as_ref()).expect("sends");
        self.stream.flush().expect("sends");
    }

    /// The next packet: first byte and body; `None` at the end of the connection.
    pub fn packet(&mut self) -> Option<(u8, Vec<u8>)> {
        loop {
            if let Some(packet) = self.take() {
                return Some(packet);
            }
            let mut bytes = [0; 64 * 1024];
            match crate::uninterrupted(|| self.stream.read(&mut bytes)) {
                Ok(0) => return None,
                Ok(n) => self.buffer.extend_from_slice(&bytes[..n]),
                Err(e) if is_end(&e) => return None,
                Err(e) => panic!("no packet: {e}"),
            }
        }
    }

    fn take(&mut self) -> Option<(u8, Vec<u8>)> {
        let (mut len, mut at) = (0, 1);
        loop {
            let byte = *self.buffer.get(at)?;
            len |= usize::from(byte & 0x7f) << (7 * (at - 1));
            at += 1;
            if byte & 0x80 == 0 {
                break;
            }
        }
        let body = self.buffer.get(at..at + len)?.to_vec();
        let first = self.buffer[0];
        self.buffer.drain(..at + len);
        Some((first, body))
    }

    /// The next packet, which is of that kind.
    pub fn expect(&mut self, first: u8) -> Vec<u8> {
        let (got, body) = self.packet().expect("a packet");
        assert_eq!(got, first, "{got:#x} {body:?}");
        body
    }

    /// Waits for the end of the connection; nothing else may come.
    pub fn expect_end(&mut self) {
        assert_eq!(self.packet(), None);
    }

    /// Returns the packets that the server has sent so far, using a PINGREQ as the barrier.
    pub fn drain(&mut self) -> Vec<(u8, Vec<u8>)> {
        self.send([0xc0, 0]);
        let mut all = Vec::new();
        loop {
            match self.packet().expect("PINGRESP") {
                (0xd0, _) => return all,
                other => all.push(other),
            }
        }
    }

    /// Asserts that no packet has arrived.
    pub fn expect_nothing(&mut self) {
        assert_eq!(self.drain(), []);
    }

    fn id(&mut self) -> [u8; 2] {
        self.next_id += 1;
        self.next_id.to_be_bytes()
    }

    /// Subscribes, and returns the codes of the SUBACK. Messages that arrive before the SUBACK are
    /// dropped.
    pub fn subscribe(&mut self, filters: &[(&str, u8)]) -> Vec<u8> {
        let id = self.id();
        let mut body = id.to_vec();
        if self.v5 {
            body.push(0);
        }
        for (filter, options) in filters {
            body.extend(text(filter));
            body.push(*options);
        }
        self.send(packet(0x82, &body));
        let body = self.expect(0x90);
        assert_eq!(body[..2], id);
        body[if self.v5 { 3 } else { 2 }..].to_vec()
    }

    /// Subscribes to a new filter with QoS 0, and returns its retained messages.
    pub fn retained(&mut self, filter: &str) -> Vec<Message> {
        self.subscribe(&[(filter, 0)]);
        // The next SUBSCRIBE is answered after all retained messages have been sent.
        let id = self.id();
        let properties: &[u8] = if self.v5 { &[0] } else { &[] };
        self.send(packet(0x82, &[&id, properties, &text("nothing/here"), &[0]].concat()));
        let mut messages = Vec::new();
        loop {
            match self.packet().expect("a packet") {
                (0x90, _) => return messages,
                (first, body) => messages.push(Message::of(first, &body, self.v5)),
            }
        }
    }

    pub fn unsubscribe(&mut self, filters: &[&str]) -> Vec<u8> {
        let id = self.id();
        let mut body = id.to_vec();
        if self.v5 {
            body.push(0);
        }
        filters.iter().for_each(|filter| body.extend(text(filter)));
        self.send(packet(0xa2, &body));
        let body = self.expect(0xb0);
        assert_eq!(body[..2], id);
        body.get(3..).unwrap_or_default().to_vec()
    }

    /// A PUBLISH packet. `flags` are DUP, QoS and RETAIN.
    pub fn publish_packet(
        &self,
        topic: &str,
        flags: u8,
        id: u16,
        properties: &[u8],
        payload: &[u8],
    ) -> Vec<u8> {
        let mut body = text(topic);
        if flags & 6 != 0 {
            body.extend(id.to_be_bytes());
        }
        if self.v5 {
            body.extend([variable(properties.len()), properties.to_vec()].concat());
        }
        body.extend_from_slice(payload);
        packet(0x30 | flags, &body)
    }

    /// Publishes, and waits until the exchange of acknowledgements for that QoS is complete.
    pub fn publish(&mut self, topic: &str, qos: u8, retain: bool, payload: &str) {
        let id = u16::from_be_bytes(self.id());
        let flags = qos << 1 | u8::from(retain);
        self.send(self.publish_packet(topic, flags, id, &[], payload.as_bytes()));
        match qos {
            0 => self.expect_nothing(),
            1 => assert_eq!(self.expect(0x40)[..2], id.to_be_bytes()),
            _ => {
                assert_eq!(self.expect(0x50)[..2], id.to_be_bytes());
                self.send(packet(0x62, &id.to_be_bytes()));
                assert_eq!(self.expect(0x70)[..2], id.to_be_bytes());
            }
        }
    }

    /// The next PUBLISH, not acknowledged.
    pub fn message(&mut self) -> Message {
        let (first, body) = self.packet().expect("a message");
        assert_eq!(first & 0xf0, 0x30, "{first:#x} {body:?}");
        Message::of(first, &body, self.v5)
    }

    /// The next PUBLISH, acknowledged.
    pub fn receive(&mut self) -> Message {
        let message = self.message();
        self.acknowledge(&message);
        message
    }

    pub fn acknowledge(&mut self, message: &Message) {
        let id = message.id.to_be_bytes();
        match message.qos {
            0 => {}
            1 => self.send(packet(0x40, &id)),
            _ => {
                self.send(packet(0x50, &id));
                assert_eq!(self.expect(0x62)[..2], id);
                self.send(packet(0x70, &id));
            }
        }
    }

    /// Sends DISCONNECT, and waits for the connection to close.
    pub fn leave(mut self) {
        self.send([0xe0, 0]);
        while self.packet().is_some() {}
    }
}

/// Receives and acknowledges messages whose payloads are numbers, and asserts that the devices get
/// exactly the `expected` numbers between them. Returns the messages of each device.
#[track_caller]
pub fn take_jobs(
    devices: &mut [Device],
    expected: impl Iterator<Item = usize>,
) -> Vec<Vec<Message>> {
    let expected: Vec<usize> = expected.collect();
    let mut got = vec![Vec::new(); devices.len()];
    crate::wait_until("all jobs", || {
        for (device, got) in devices.iter_mut().zip(&mut got) {
            for (first, body) in device.drain() {
                let message = Message::of(first, &body, device.v5);
                device.acknowledge(&message);
                got.push(message);
            }
        }
        (got.iter().flatten().count() >= expected.len()).then_some(())
    });
    let mut jobs: Vec<usize> =
        got.iter().flatten().map(|it| it.payload.parse().expect("a number")).collect();
    jobs.sort_unstable();
    assert_eq!(jobs, expected);
    got
}

/// Returns whether the connection has closed, cleanly or not.
fn is_end(error: &std::io::Error) -> bool {
    matches!(error.kind(), ErrorKind::ConnectionReset | ErrorKind::UnexpectedEof)
}

impl Message {
    pub fn of(first: u8, body: &[u8], v5: bool) -> Message {
        let topic_len = usize::from(u16::from_be_bytes([body[0], body[1]]));
        let (topic, mut rest) = body[2..].split_at(topic_len);
        let qos = first >> 1 & 3;
        let mut id = 0;
        if qos > 0 {
            id = u16::from_be_bytes([rest[0], rest[1]]);
            rest = &rest[2..];
        }
        let mut properties = Vec::new();
        if v5 {
            // Properties of tests are short.
            let len = usize::from(rest[0]);
            assert!(len < 128);
            properties = rest[1..=len].to_vec();
            rest = &rest[len + 1..];
        }
        Message {
            topic: String::from_utf8(topic.to_vec()).expect("text"),
            payload: String::from_utf8_lossy(rest).into_owned(),
            qos,
            retain: first & 1 != 0,
            dup: first & 8 != 0,
            id,
            properties,
        }
    }
}
