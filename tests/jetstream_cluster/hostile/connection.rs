//! Connections of the tenant. The server may refuse, ignore or close them at any time.

use super::values::bytes;
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use support::harness::{Message, TIMEOUT};

/// How long the tenant waits for a reply that may never come. No test result depends on it.
const SILENCE: Duration = Duration::from_millis(1_500);

/// A socket on which errors and silence look like the end of the input.
pub struct Socket(TcpStream);

impl Socket {
    pub fn open(address: SocketAddr) -> Socket {
        let stream = support::mqtt_wire::open(address);
        stream.set_read_timeout(Some(SILENCE)).expect("timeout");
        Socket(stream)
    }
}

impl Read for Socket {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        support::uninterrupted(|| self.0.read(buffer)).or(Ok(0))
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.write(bytes).or(Ok(bytes.len()))
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// A client, or a leafnode that the test plays.
pub struct Connection {
    socket: BufReader<Socket>,
    is_leaf: bool,
    inbox: String,
    requests: u64,
}

impl Connection {
    pub fn login(address: SocketAddr, user: &str) -> Connection {
        let connect = json!({ "user": user, "pass": "p", "headers": true, "verbose": false });
        Connection::client(address, &connect)
    }

    pub fn client(address: SocketAddr, connect: &Value) -> Connection {
        let mut client = Connection::open(address, connect, false);
        client.send_line(&format!("SUB {}.> 0", client.inbox));
        client
    }

    pub fn leaf(address: SocketAddr, connect: &Value) -> Connection {
        let mut leaf = Connection::open(address, connect, true);
        leaf.flush();
        leaf
    }

    fn open(address: SocketAddr, connect: &Value, is_leaf: bool) -> Connection {
        static OPENED: AtomicU64 = AtomicU64::new(0);
        let inbox = format!("hostile.{}", OPENED.fetch_add(1, Ordering::Relaxed));
        let socket = BufReader::new(Socket::open(address));
        let mut connection = Connection { socket, is_leaf, inbox, requests: 0 };
        connection.send_line(&format!("CONNECT {connect}"));
        connection
    }

    /// Makes reads outlast a stall of the machine, for a test that depends on the replies.
    pub fn with_long_timeout(self) -> Connection {
        self.socket.get_ref().0.set_read_timeout(Some(TIMEOUT)).expect("timeout");
        self
    }

    /// From now on, reads wait until something comes or the connection ends.
    pub fn wait_forever(&mut self) {
        self.socket.get_ref().0.set_read_timeout(None).expect("timeout");
    }

    pub fn send_line(&mut self, line: &str) {
        self.write(&[&bytes(line), b"\r\n"]);
    }

    fn write(&mut self, parts: &[&[u8]]) {
        self.socket.get_mut().write_all(&parts.concat()).expect("errors are ignored");
    }

    /// `reply` and `header`, a whole header block, may be empty.
    pub fn publish(&mut self, subject: &str, reply: &str, header: &str, payload: &[u8]) {
        let header = bytes(header);
        let size = header.len() + payload.len();
        let (plain, with_header) = if self.is_leaf { ("LMSG", "HMSG") } else { ("PUB", "HPUB") };
        let line = match header.len() {
            0 => format!("{plain} {subject} {reply} {size}\r\n"),
            length => format!("{with_header} {subject} {reply} {length} {size}\r\n"),
        };
        self.write(&[&bytes(&line), &header, payload, b"\r\n"]);
    }

    /// A new subject to which a client subscribes.
    pub fn inbox(&mut self) -> String {
        self.requests += 1;
        format!("{}.{}", self.inbox, self.requests)
    }

    pub fn request(&mut self, subject: &str, header: &str, payload: &[u8]) -> Option<Message> {
        let reply = self.inbox();
        self.publish(subject, &reply, header, payload);
        self.find(|message| message.subject == reply)
    }

    /// Waits until the server has read everything.
    pub fn flush(&mut self) {
        self.send_line("PING");
        self.find(|message| message.subject == "PONG");
    }

    /// Returns the next message that `is` accepts. Gives up if too many other messages arrive.
    pub fn find(&mut self, is: impl Fn(&Message) -> bool) -> Option<Message> {
        std::iter::from_fn(|| self.read()).take(200).find(is)
    }

    /// The next message for a client. A PONG counts as a message with that subject.
    pub fn read(&mut self) -> Option<Message> {
        loop {
            let mut line = Vec::new();
            self.socket.read_until(b'\n', &mut line).ok().filter(|count| *count > 0)?;
            let line = String::from_utf8_lossy(&line);
            let mut words: Vec<&str> = line.trim_end().split(' ').collect();
            match words[0] {
                "PING" => self.send_line("PONG"),
                "PONG" => return Some(Message { subject: "PONG".into(), ..Message::default() }),
                verb @ ("MSG" | "HMSG") if !self.is_leaf => {
                    let mut size = || words.pop()?.parse::<usize>().ok();
                    let Some(total) = size() else { continue };
                    let header = if verb == "HMSG" { size().unwrap_or(0).min(total) } else { 0 };
                    let mut payload = vec![0; total];
                    self.socket.read_exact(&mut payload).ok()?;
                    let word = |at: usize| words.get(at).copied().unwrap_or_default().to_owned();
                    return Some(Message {
                        subject: word(1),
                        reply: word(3),
                        header: String::from_utf8_lossy(&payload[..header]).into_owned(),
                        payload: payload.split_off(header),
                    });
                }
                _ => {}
            }
        }
    }
}
