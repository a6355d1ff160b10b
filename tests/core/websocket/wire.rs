//! A WebSocket client for the tests.

use eventloop::rustls::StreamOwned;
use parser::websocket::{BINARY, CLOSE, Decoder, Event, FINAL, write_frame};
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use support::tls_wire::Setup;
use support::{DEADLINE, Server};

const KEY: [u8; 4] = [0x5a, 0xa5, 0x0f, 0xf1];

trait Stream: Read + Write + Send {}
impl<T: Read + Write + Send> Stream for T {}

/// Where the server listens for WebSocket clients.
pub fn port_of(server: &Server) -> SocketAddr {
    let line = server.wait_for_log("Listening for websocket clients on ");
    line.rsplit('/').next().and_then(|at| at.parse().ok()).expect("an address")
}

/// The request of a client, with more header lines.
pub fn request(headers: &str) -> String {
    format!(
        "GET / HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
         Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n{headers}\r\n"
    )
}

pub fn open(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).expect("connects");
    stream.set_nodelay(true).expect("nodelay");
    stream.set_read_timeout(Some(DEADLINE)).expect("timeout");
    stream.set_write_timeout(Some(DEADLINE)).expect("timeout");
    stream
}

/// Everything that the server answers before it closes.
pub fn response(mut stream: impl Read) -> String {
    let mut all = Vec::new();
    match stream.read_to_end(&mut all) {
        Err(e) if e.kind() != ErrorKind::ConnectionReset => panic!("{e}"),
        _ => String::from_utf8_lossy(&all).into_owned(),
    }
}

/// A connection over WebSocket.
pub struct Client {
    stream: Box<dyn Stream>,
    decoder: Decoder,
    /// Received payload that the test has not consumed yet.
    payload: Vec<u8>,
    /// The lengths of the frames with messages that came so far.
    pub frames: Vec<usize>,
    /// Whether any message arrived compressed.
    pub compressed: bool,
    deflated: Vec<u8>,
    /// The close frame: code and reason.
    pub goodbye: Option<(u16, String)>,
    /// The reply to the upgrade.
    pub response: String,
    pub info: serde_json::Value,
}

impl Client {
    /// Upgrades a connection and reads INFO.
    pub fn over(mut stream: impl Read + Write + Send + 'static, headers: &str) -> Client {
        stream.write_all(request(headers).as_bytes()).expect("sends");
        let mut response = Vec::new();
        while !response.ends_with(b"\r\n\r\n") {
            let mut byte = [0];
            let n = support::uninterrupted(|| stream.read(&mut byte)).expect("an answer");
            assert_eq!(n, 1, "closed after {:?}", String::from_utf8_lossy(&response));
            response.push(byte[0]);
        }
        let response = String::from_utf8(response).expect("text");
        assert!(response.starts_with("HTTP/1.1 101 "), "{response}");
        let mut client = Client {
            stream: Box::new(stream),
            decoder: Decoder::new(false, response.contains("permessage-deflate")),
            payload: Vec::new(),
            frames: Vec::new(),
            compressed: false,
            deflated: Vec::new(),
            goodbye: None,
            response,
            info: serde_json::Value::Null,
        };
        client.info = client.next_info();
        client
    }

    /// Connects without TLS.
    pub fn connect(server: &Server, headers: &str) -> Client {
        Client::over(open(port_of(server)), headers)
    }

    /// Connects over TLS.
    pub fn secure(server: &Server, setup: &Setup) -> Client {
        let stream = StreamOwned::new(setup.session(), open(port_of(server)));
        Client::over(stream, "")
    }

    /// Connects, sends CONNECT and waits for the PONG.
    pub fn greeted(server: &Server, headers: &str, options: &str) -> Client {
        let mut client = Client::connect(server, headers);
        client.greet(options);
        client
    }

    /// Sends CONNECT and waits for the PONG.
    pub fn greet(&mut self, options: &str) {
        self.send(support::connect_line(options));
        self.until_pong();
    }

    /// Sends a message in one frame.
    pub fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.send_frame(FINAL | BINARY, bytes.as_ref());
    }

    /// Sends a frame; `first` is its first byte.
    pub fn send_frame(&mut self, first: u8, payload: &[u8]) {
        let mut frame = Vec::new();
        write_frame(&mut frame, first, payload, Some(KEY));
        self.send_raw(&frame);
    }

    /// Sends bytes as they are.
    pub fn send_raw(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).expect("sends");
        self.stream.flush().expect("sends");
    }

    /// Sends a close frame.
    pub fn close(&mut self, code: u16, reason: &str) {
        self.send_frame(FINAL | CLOSE, &parser::websocket::close_payload(code, reason));
    }

    /// Reads more; `false` at the end.
    fn fill(&mut self) -> bool {
        let mut chunk = vec![0; 64 * 1024];
        let n = match support::uninterrupted(|| self.stream.read(&mut chunk)) {
            Ok(n) => n,
            Err(e) if e.kind() == ErrorKind::ConnectionReset => 0,
            Err(e) if e.kind() == ErrorKind::UnexpectedEof => 0,
            Err(e) => panic!("read failed: {e}"),
        };
        chunk.truncate(n);
        let mut pos = 0;
        loop {
            let at = pos;
            match self.decoder.next(&mut chunk, &mut pos, at).expect("valid frames") {
                None => return n > 0,
                Some(Event::Data { len, compressed, last }) => {
                    assert!(self.goodbye.is_none(), "nothing follows a close frame");
                    self.frames.push(len);
                    self.compressed |= compressed;
                    let data = &chunk[at..at + len];
                    if !compressed {
                        self.payload.extend_from_slice(data);
                        continue;
                    }
                    self.deflated.extend_from_slice(data);
                    if last {
                        self.deflated.extend_from_slice(&[0, 0, 0xff, 0xff, 1, 0, 0, 0xff, 0xff]);
                        let message = std::mem::take(&mut self.deflated);
                        let mut inflated = flate2::read::DeflateDecoder::new(&message[..]);
                        inflated.read_to_end(&mut self.payload).expect("compressed data");
                    }
                }
                // The server sends WebSocket control frames only in reply, and never a ping.
                Some(Event::Ping(_)) => panic!("a ping from the server"),
                Some(Event::Close(payload)) => {
                    let (code, reason) = payload.split_at(payload.len().min(2));
                    let code = code.try_into().map_or(1005, u16::from_be_bytes);
                    let reason = String::from_utf8(reason.to_vec()).expect("text");
                    assert_eq!(self.goodbye.replace((code, reason)), None, "one close frame");
                }
            }
        }
    }

    /// The next line of the protocol, without its end, or nothing at the end.
    pub fn try_line(&mut self) -> Option<String> {
        loop {
            if let Some(at) = self.payload.iter().position(|b| *b == b'\n') {
                let line: Vec<u8> = self.payload.drain(..=at).collect();
                return Some(String::from_utf8_lossy(&line).trim_end().to_owned());
            }
            if !self.fill() {
                return None;
            }
        }
    }

    pub fn line(&mut self) -> String {
        self.try_line().expect("a line before the end")
    }

    /// The next INFO line, which must be what comes next.
    pub fn next_info(&mut self) -> serde_json::Value {
        let line = self.line();
        let json = line.strip_prefix("INFO ").unwrap_or_else(|| panic!("no INFO: {line:?}"));
        serde_json::from_str(json).expect("INFO is JSON")
    }

    /// All lines up to a PONG, without the server's PINGs.
    pub fn until_pong(&mut self) -> Vec<String> {
        let mut lines = Vec::new();
        loop {
            match self.line() {
                line if line == "PONG" => return lines,
                line if line == "PING" => self.send("PONG\r\n"),
                line => lines.push(line),
            }
        }
    }

    /// Waits until everything sent has been processed, and returns the lines received.
    pub fn sync(&mut self) -> Vec<String> {
        self.send("PING\r\n");
        self.until_pong()
    }

    /// Returns the payload of the next message, whose control line must equal `line`.
    pub fn expect_message(&mut self, line: &str) -> Vec<u8> {
        let got = self.line();
        if got == "PING" {
            self.send("PONG\r\n");
            return self.expect_message(line);
        }
        assert_eq!(got, line);
        let size: usize = line.rsplit(' ').next().and_then(|n| n.parse().ok()).expect("a size");
        while self.payload.len() < size + 2 {
            assert!(self.fill(), "closed in the middle of a message");
        }
        let mut payload: Vec<u8> = self.payload.drain(..size + 2).collect();
        payload.truncate(size);
        payload
    }

    /// Reads to the end: the lines that still came, and the close frame.
    pub fn end(&mut self) -> (Vec<String>, Option<(u16, String)>) {
        let lines = std::iter::from_fn(|| self.try_line()).collect();
        (lines, self.goodbye.take())
    }

    /// Waits for the next pong of WebSocket, which no message may precede.
    pub fn expect_pong(&mut self, payload: &[u8]) {
        let mut frame = Vec::new();
        write_frame(&mut frame, FINAL | parser::websocket::PONG, payload, None);
        let mut got = vec![0; frame.len()];
        self.stream.read_exact(&mut got).expect("a pong");
        assert_eq!(got, frame);
    }
}
