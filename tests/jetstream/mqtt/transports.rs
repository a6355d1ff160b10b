//! MQTT over TLS and over WebSocket.

use eventloop::rustls::StreamOwned;
use parser::websocket::{BINARY, Decoder, Event, FINAL, write_frame};
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use support::Server;
use support::certificates::Authority;
use support::mqtt_wire::{Device, Hello, Stream, open, port_of};
use support::tls_wire::Setup;

const JETSTREAM: &str =
    "server_name: mqtt-test\njetstream { store_dir: store, max_file_store: 1GB }\n";

/// A stream adapter that wraps writes in WebSocket frames, and unwraps reads.
struct Framed {
    stream: Box<dyn Stream>,
    decoder: Decoder,
    payload: Vec<u8>,
    /// A close frame has come.
    ended: bool,
}

fn websocket_port(server: &Server) -> SocketAddr {
    let line = server.wait_for_log("Listening for websocket clients on ");
    line.rsplit('/').next().and_then(|at| at.parse().ok()).expect("an address")
}

impl Framed {
    fn over(mut stream: impl Stream + 'static) -> Framed {
        let request = "GET /mqtt HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\n\
            Connection: Upgrade\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\
            Sec-WebSocket-Protocol: mqtt\r\nSec-WebSocket-Version: 13\r\n\r\n";
        stream.write_all(request.as_bytes()).expect("sends");
        stream.flush().expect("sends");
        let mut response = Vec::new();
        while !response.ends_with(b"\r\n\r\n") {
            let mut byte = [0];
            stream.read_exact(&mut byte).expect("an answer");
            response.push(byte[0]);
        }
        let response = String::from_utf8(response).expect("text");
        assert!(response.starts_with("HTTP/1.1 101 "), "{response}");
        assert!(response.to_lowercase().contains("sec-websocket-protocol: mqtt\r\n"), "{response}");
        let decoder = Decoder::new(false, false);
        Framed { stream: Box::new(stream), decoder, payload: Vec::new(), ended: false }
    }
}

impl Read for Framed {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.payload.is_empty() && !self.ended {
            let mut chunk = vec![0; 64 * 1024];
            let n = support::uninterrupted(|| self.stream.read(&mut chunk))?;
            if n == 0 {
                return Ok(0);
            }
            chunk.truncate(n);
            let mut pos = 0;
            loop {
                let at = pos;
                match self.decoder.next(&mut chunk, &mut pos, at).expect("valid frames") {
                    None => break,
                    Some(Event::Data { len, .. }) => {
                        self.payload.extend_from_slice(&chunk[at..at + len]);
                    }
                    Some(Event::Ping(_)) => panic!("a ping from the server"),
                    Some(Event::Close(_)) => self.ended = true,
                }
            }
        }
        let n = self.payload.len().min(buffer.len());
        buffer[..n].copy_from_slice(&self.payload[..n]);
        self.payload.drain(..n);
        Ok(n)
    }
}

impl Write for Framed {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // Packets may be cut anywhere [MQTT-6.0.0-2].
        let n = bytes.len().min(1000);
        let mut frame = Vec::new();
        write_frame(&mut frame, FINAL | BINARY, &bytes[..n], Some([0x5a, 0xa5, 0x0f, 0xf1]));
        self.stream.write_all(&frame)?;
        Ok(n)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}

/// Sends and receives messages of all kinds.
fn exercise(mut device: Device, v5: bool) {
    let hello = if v5 { Hello::v5("device", &[]) } else { Hello::new("device") };
    assert_eq!(device.hello(&Hello { clean: true, ..hello }), 0);
    assert_eq!(device.subscribe(&[("t", 1)]), [1]);
    let large = "x".repeat(200_000);
    device.send(device.publish_packet("t", 0, 0, &[], large.as_bytes()));
    assert!(device.message().payload == large);
    device.send(device.publish_packet("t", 2, 7, &[], b"one"));
    // Acknowledgement and message come in any order.
    let mut got = [device.packet().expect("a packet"), device.packet().expect("a packet")];
    got.sort();
    assert_eq!((got[0].0, got[1].0), (0x32, 0x40));
    device.leave();
}

#[test]
fn devices_are_served_over_tls() {
    let authority = Authority::new();
    let server = Server::start(&format!(
        "{JETSTREAM}debug: true\nhttp: \"127.0.0.1:-1\"\nmqtt {{ listen: \"127.0.0.1:-1\", tls {{ {} }} }}",
        authority.server_config()
    ));
    let setup = Setup::new(&authority);
    for v5 in [false, true] {
        exercise(Device::over(StreamOwned::new(setup.session(), open(port_of(&server)))), v5);
    }
    let closed = server.monitor("/connz?state=closed");
    assert_eq!(closed["connections"][0]["tls_version"], "1.3", "{closed}");
    // Without TLS there is no reply to a CONNECT.
    let mut plain = Device::open(&server);
    plain.send(Hello::clean("a").packet());
    while plain.packet().is_some() {}
    server.wait_for_log("TLS handshake error");
    server.client("").sync();
}

#[test]
fn certificates_are_mapped_to_users() {
    let authority = Authority::new();
    let (files, ca) = (authority.server_config(), authority.ca_config());
    let server = Server::start(&format!(
        "{JETSTREAM}debug: true\nmqtt {{ listen: \"127.0.0.1:-1\", tls {{ {files}, {ca}, verify_and_map: true }} }}\n\
         websocket {{ listen: \"127.0.0.1:-1\", tls {{ {files}, {ca}, verify: true }} }}\n\
         authorization {{ users: [{{ user: \"O=Sawmill,CN=jim\", permissions: {{ publish: ok }} }}] }}"
    ));
    let setup = Setup::new(&authority).with_certificate(&authority.client("jim"));
    let connect =
        |setup: &Setup| Device::over(StreamOwned::new(setup.session(), open(port_of(&server))));
    let mut jim = connect(&setup);
    assert_eq!(jim.hello(&Hello::clean("jim")), 0);
    jim.subscribe(&[("ok", 0), ("no", 0)]);
    jim.send(jim.publish_packet("no", 0, 0, &[], b""));
    jim.send(jim.publish_packet("ok", 0, 0, &[], b"hello"));
    assert_eq!(jim.message().brief(), ("ok", "hello", 0));
    let stranger = Setup::new(&authority).with_certificate(&authority.client("joe"));
    assert_eq!(connect(&stranger).hello(&Hello::clean("joe")), 5);
    // The certificate is the only credential. The same applies to devices that connect over
    // WebSocket, which use the users of the MQTT block.
    let framed = |setup: &Setup| {
        let stream = StreamOwned::new(setup.session(), open(websocket_port(&server)));
        Device::over(Framed::over(stream))
    };
    assert_eq!(framed(&setup).hello(&Hello::clean("web")), 0);
    let name = "O=Sawmill,CN=jim";
    assert_eq!(framed(&stranger).hello(&Hello::clean("joe").user(name, "")), 5);
}

#[test]
#[ignore = "long"]
fn devices_are_served_over_websocket() {
    let authority = Authority::new();
    let plain = Server::start(&format!(
        "{JETSTREAM}mqtt {{ listen: \"127.0.0.1:-1\" }}\nhttp: \"127.0.0.1:-1\"\n\
         websocket {{ listen: \"127.0.0.1:-1\", no_tls: true }}"
    ));
    let secure = Server::start(&format!(
        "{JETSTREAM}mqtt {{ listen: \"127.0.0.1:-1\" }}\n\
         websocket {{ listen: \"127.0.0.1:-1\", tls {{ {} }} }}",
        authority.server_config()
    ));
    for v5 in [false, true] {
        exercise(Device::over(Framed::over(open(websocket_port(&plain)))), v5);
        let session = Setup::new(&authority).session();
        let stream = StreamOwned::new(session, open(websocket_port(&secure)));
        exercise(Device::over(Framed::over(stream)), v5);
    }
    let closed = plain.monitor("/connz?state=closed");
    assert_eq!(closed["connections"][0]["type"], "mqtt", "{closed}");
}

#[test]
fn a_session_can_be_resumed_over_another_transport() {
    let server = Server::start(&format!(
        "{JETSTREAM}mqtt {{ listen: \"127.0.0.1:-1\" }}\n\
         websocket {{ listen: \"127.0.0.1:-1\", no_tls: true }}"
    ));
    let mut device = Device::connect(&server, &Hello::new("device"));
    device.subscribe(&[("t", 1)]);
    device.leave();
    Device::connect(&server, &Hello::clean("publisher")).publish("t", 1, false, "waits");
    let mut device = Device::over(Framed::over(open(websocket_port(&server))));
    assert_eq!(device.hello(&Hello::new("device")), 0);
    assert!(device.present);
    assert_eq!(device.receive().brief(), ("t", "waits", 1));
}
