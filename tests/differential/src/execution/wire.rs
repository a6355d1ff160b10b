//! A client connection without a thread: it reads only when it is asked to.

use serde_json::{Value, json};
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::mem;
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

/// A server that takes longer than this for a PONG, or for the rest of a message, is considered
/// hung.
const HANG: Duration = Duration::from_secs(30);
/// How long [`Wire::request`] waits. It exceeds the waits that servers have for an election.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);

/// A received message. An `-ERR` is also represented as a message, with `-ERR` as its `sid`.
#[derive(Default)]
pub struct Message {
    pub sid: String,
    pub subject: String,
    pub reply: String,
    pub headers: String,
    pub payload: Vec<u8>,
}

impl Message {
    /// Returns the payload as JSON, or else as a string.
    pub fn body(&self) -> Value {
        let text = String::from_utf8_lossy(&self.payload);
        text.parse().ok().filter(Value::is_object).unwrap_or_else(|| text.into())
    }
}

/// A connection, and the messages that it has read but nobody has taken.
pub struct Wire {
    socket: BufReader<TcpStream>,
    unread: Vec<Message>,
    name: String,
    requests: usize,
}

impl Wire {
    /// Logs in, and subscribes to `inbox.NAME.>` with the sid `inbox`.
    pub fn connect(address: SocketAddr, user: &str, name: &str) -> io::Result<Wire> {
        let socket = TcpStream::connect(address)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(HANG))?;
        socket.set_write_timeout(Some(HANG))?;
        let socket = BufReader::new(socket);
        let mut wire = Wire { socket, unread: Vec::new(), name: name.into(), requests: 0 };

        let options = json!({
            "user": user, "pass": "x", "name": name,
            "verbose": false, "pedantic": false, "headers": true, "no_responders": true,
        });
        wire.send(&format!("CONNECT {options}\r\nSUB inbox.{name}.> inbox"))?;
        wire.barrier()?;
        Ok(wire)
    }

    /// Sends a line of the protocol.
    pub fn send(&mut self, line: &str) -> io::Result<()> {
        self.socket.get_mut().write_all(format!("{line}\r\n").as_bytes())
    }

    /// Publishes a message. `headers` is a whole header block, or empty.
    pub fn publish(
        &mut self,
        subject: &str,
        reply: &str,
        headers: &str,
        payload: &[u8],
    ) -> io::Result<()> {
        let head = match headers.len() {
            0 => format!("PUB {subject} {reply} {}\r\n", payload.len()),
            size => format!("HPUB {subject} {reply} {size} {}\r\n{headers}", size + payload.len()),
        };
        self.socket.get_mut().write_all(&[head.as_bytes(), payload, b"\r\n"].concat())
    }

    /// Returns the body of the reply to a request, or null if there is none.
    pub fn request(&mut self, subject: &str, payload: impl AsRef<[u8]>) -> io::Result<Value> {
        Ok(self.gather(subject, payload.as_ref(), 1, REQUEST_TIMEOUT)?.pop().into())
    }

    /// Returns the bodies of up to `count` replies to a request.
    pub fn gather(
        &mut self,
        subject: &str,
        payload: &[u8],
        count: usize,
        timeout: Duration,
    ) -> io::Result<Vec<Value>> {
        let reply = self.send_request(subject, payload)?;
        let deadline = Instant::now() + timeout;
        let mut bodies = Vec::new();
        while bodies.len() < count
            && let Some(message) = self.take(&reply, deadline)?
        {
            bodies.push(message.body());
        }
        Ok(bodies)
    }

    /// Sends a request, and returns its reply subject.
    pub fn send_request(&mut self, subject: &str, payload: &[u8]) -> io::Result<String> {
        self.requests += 1;
        let reply = format!("inbox.{}.request.{}", self.name, self.requests);
        self.publish(subject, &reply, "", payload)?;
        Ok(reply)
    }

    /// Takes the next message on a subject, if one arrives in time.
    pub fn take(&mut self, subject: &str, deadline: Instant) -> io::Result<Option<Message>> {
        let position = self.wait_for(|message| message.subject == subject, deadline)?;
        Ok(position.map(|position| self.unread.remove(position)))
    }

    /// Waits for a message, and returns its position among those not yet taken.
    pub fn wait_for(
        &mut self,
        is_wanted: impl Fn(&Message) -> bool,
        deadline: Instant,
    ) -> io::Result<Option<usize>> {
        loop {
            let position = self.unread.iter().position(&is_wanted);
            if position.is_some() || !self.is_readable(deadline)? {
                return Ok(position);
            }
            self.read_command()?;
        }
    }

    /// Takes all messages that the server has sent so far.
    pub fn drain(&mut self) -> io::Result<Vec<Message>> {
        self.barrier()?;
        Ok(mem::take(&mut self.unread))
    }

    /// Waits until the server has read everything that was sent.
    pub fn barrier(&mut self) -> io::Result<()> {
        self.send("PING")?;
        while self.read_command()? != "PONG\r\n" {}
        Ok(())
    }

    fn is_readable(&mut self, deadline: Instant) -> io::Result<bool> {
        let left = deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Ok(false);
        }

        self.socket.get_ref().set_read_timeout(Some(left))?;
        let result = match self.socket.fill_buf() {
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(false),
            Err(error) if error.kind() == ErrorKind::Interrupted => self.is_readable(deadline),
            result => result.map(|_| true),
        };
        self.socket.get_ref().set_read_timeout(Some(HANG))?;
        result
    }

    /// Handles the server's next command, and returns its first line.
    fn read_command(&mut self) -> io::Result<String> {
        let mut line = String::new();
        self.socket.read_line(&mut line)?;
        match line.split_ascii_whitespace().collect::<Vec<_>>().as_slice() {
            ["MSG", subject, sid, reply @ .., size] => {
                self.read_message(subject, sid, reply, ["0", size])?
            }
            ["HMSG", subject, sid, reply @ .., headers, size] => {
                self.read_message(subject, sid, reply, [headers, size])?
            }
            ["-ERR", text @ ..] => {
                let payload = text.join(" ").into_bytes();
                self.unread.push(Message { sid: "-ERR".into(), payload, ..Message::default() });
            }
            ["PING"] => self.send("PONG")?,
            ["PONG"] | ["INFO", ..] => {}
            [] => return Err(io::Error::other("the server closed the connection")),
            _ => return Err(io::Error::other(format!("the server sent {line:?}"))),
        }
        Ok(line)
    }

    fn read_message(
        &mut self,
        subject: &str,
        sid: &str,
        reply: &[&str],
        sizes: [&str; 2],
    ) -> io::Result<()> {
        let [header_size, size] = sizes.map(|size| size.parse::<usize>().map_err(io::Error::other));
        let mut bytes = vec![0; size?];
        self.socket.read_exact(&mut bytes)?;
        self.socket.read_exact(&mut [0; 2])?;

        let (headers, payload) =
            bytes.split_at_checked(header_size?).ok_or(ErrorKind::InvalidData)?;
        self.unread.push(Message {
            sid: sid.into(),
            subject: subject.into(),
            reply: reply.concat(),
            headers: String::from_utf8_lossy(headers).into(),
            payload: payload.into(),
        });
        Ok(())
    }
}
