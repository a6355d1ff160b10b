//! A client of the NATS protocol.

use crate::load::{Fallible, Latencies, pipeline};
use crate::transport::{Address, TIMEOUT, Transport};
use serde_json::{Value, json};
use std::fmt::Display;
use std::io::{ErrorKind, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A blocking connection that has logged in.
pub struct Connection {
    /// For commands that the caller encodes itself.
    pub transport: Transport,
    /// A prefix of reply subjects that no other client uses.
    pub inbox: String,
}

/// A message from the server.
pub struct Message {
    /// The subject.
    pub subject: String,
    /// The reply subject, or empty.
    pub reply: String,
    /// The header block, or empty.
    pub header: Vec<u8>,
    /// The payload.
    pub payload: Vec<u8>,
}

impl Message {
    /// The code of a status message, such as `503` for no responders.
    pub fn status(&self) -> Option<&[u8]> {
        self.header.strip_prefix(b"NATS/1.0 ")?.get(..3)
    }

    /// Whether this reply is a status, or an error of the JetStream API.
    pub fn is_error(&self) -> bool {
        // An acknowledgement begins with its error. A response of the API begins with its type.
        let has_error = || self.payload.windows(9).any(|bytes| bytes == br#""error":{"#);
        self.status().is_some()
            || self.payload.starts_with(br#"{"error""#)
            || (self.payload.starts_with(br#"{"type""#) && has_error())
    }

    /// Returns the message's text for use as an error.
    pub fn to_error(&self) -> String {
        String::from_utf8_lossy(&[self.header.as_slice(), &self.payload].concat()).into_owned()
    }
}

/// Appends a `PUB`. `to` is the subject, optionally followed by the reply subject.
pub fn write_publish(out: &mut Vec<u8>, to: impl Display, payload: &[u8]) {
    write!(out, "PUB {to} {}\r\n", payload.len()).expect("a vector takes every write");
    out.extend_from_slice(payload);
    out.extend_from_slice(b"\r\n");
}

/// A subject that no other client uses.
pub(crate) fn new_inbox() -> String {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    format!("_INBOX.{}.{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed))
}

impl Connection {
    /// Connects to an address as the command `loadgen` takes it.
    pub fn open(address: &str) -> Fallible<Connection> {
        let mut options =
            json!({ "verbose": false, "protocol": 1, "headers": true, "no_responders": true });
        if let Some((user, password)) = Address::parse(address).login {
            (options["user"], options["pass"]) = (user.into(), password.into());
        }
        Connection::open_with(address, &options)
    }

    /// Connects with these options in `CONNECT`, for example to the port of leafnodes.
    pub fn open_with(address: &str, options: &Value) -> Fallible<Connection> {
        let mut connection =
            Connection { transport: Transport::connect(address)?, inbox: new_inbox() };
        connection.line()?;
        connection.transport.secure(&Address::parse(address))?;
        connection.execute(format!("CONNECT {options}\r\n"))?;
        Ok(connection)
    }

    /// Connects and subscribes to `<inbox>.*`, as [`Connection::requests`] needs.
    pub fn requester(address: &str) -> Fallible<Connection> {
        let mut connection = Connection::open(address)?;
        connection.execute(format!("SUB {}.* 1\r\n", connection.inbox))?;
        Ok(connection)
    }

    /// Connects and subscribes with the id 1. `subject` may be followed by a queue group.
    pub fn subscribed(address: &str, subject: &str) -> Fallible<Connection> {
        let mut connection = Connection::open(address)?;
        connection.execute(format!("SUB {subject} 1\r\n"))?;
        Ok(connection)
    }

    /// Sends commands, and waits until the server has processed them.
    pub fn execute(&mut self, commands: impl AsRef<[u8]>) -> Fallible<()> {
        self.transport.send(commands)?;
        self.flush()
    }

    /// Waits until the server has processed all that was sent. Drops the messages that arrive
    /// meanwhile.
    pub fn flush(&mut self) -> Fallible<()> {
        self.transport.send("PING\r\n")?;
        while self.line()? != "PONG" {}
        Ok(())
    }

    /// Returns whether the next message has begun to arrive. If not, the caller should send the
    /// replies that it has collected so far.
    pub fn has_message(&self) -> bool {
        let received = self.transport.received();
        received.starts_with(b"MSG ") || received.starts_with(b"HMSG ")
    }

    /// Waits for the next message.
    pub fn message(&mut self) -> Fallible<Message> {
        loop {
            let line = self.line()?;
            let fields: Vec<&str> = line.split_ascii_whitespace().collect();
            let (subject, reply, header, total) = match fields[..] {
                ["MSG", subject, _, total] => (subject, "", "0", total),
                ["MSG", subject, _, reply, total] => (subject, reply, "0", total),
                ["HMSG", subject, _, header, total] => (subject, "", header, total),
                ["HMSG", subject, _, reply, header, total] => (subject, reply, header, total),
                _ => continue,
            };
            let total: usize = total.parse()?;
            let body = &self.transport.consume(total + 2)?[..total];
            let (header, payload) = body.split_at_checked(header.parse()?).ok_or("bad sizes")?;
            let (subject, reply) = (subject.to_owned(), reply.to_owned());
            return Ok(Message { subject, reply, header: header.into(), payload: payload.into() });
        }
    }

    /// `None` if no message comes in time.
    pub fn message_within(&mut self, timeout: Duration) -> Fallible<Option<Message>> {
        self.transport.socket.set_read_timeout(Some(timeout))?;
        let message = self.message();
        self.transport.socket.set_read_timeout(Some(TIMEOUT))?;
        let is_timeout = |error: &std::io::Error| error.kind() == ErrorKind::WouldBlock;
        match message {
            Err(error) if error.downcast_ref().is_some_and(is_timeout) => Ok(None),
            other => other.map(Some),
        }
    }

    /// Sends a request, and returns its reply. A status or an error of the JetStream API is an
    /// error.
    pub fn request(&mut self, subject: &str, body: impl AsRef<[u8]>) -> Fallible<Message> {
        let mut out = Vec::new();
        write_publish(&mut out, format_args!("{subject} {}.0", self.inbox), body.as_ref());
        self.transport.send(out)?;
        self.reply()
    }

    /// Sends requests, each a subject and a body, with at most `window` in flight. A status or an
    /// error of the JetStream API ends the run.
    pub fn requests(
        &mut self,
        window: usize,
        mut requests: impl ExactSizeIterator<Item = (impl Display, impl AsRef<[u8]>)>,
    ) -> Fallible<Latencies> {
        let (count, mut out) = (requests.len(), Vec::new());
        let send = |connection: &mut Connection, numbers: std::ops::Range<usize>| {
            let inbox = &connection.inbox;
            out.clear();
            for (number, (subject, body)) in numbers.zip(&mut requests) {
                write_publish(&mut out, format_args!("{subject} {inbox}.{number}"), body.as_ref());
            }
            connection.transport.send(&out)
        };
        pipeline(self, (count, window), send, |connection| {
            Ok(connection.reply()?.subject.rsplit('.').next().unwrap_or_default().parse()?)
        })
    }

    /// Sends `count` requests with one payload to the subjects in turn.
    pub(crate) fn repeat_requests(
        &mut self,
        (count, window): (usize, usize),
        subjects: &[String],
        payload: &[u8],
    ) -> Fallible<Latencies> {
        self.requests(window, (0..count).map(|n| (&subjects[n % subjects.len()], payload)))
    }

    /// Waits for the next message, which must be neither a status nor an error of the JetStream API.
    pub(crate) fn reply(&mut self) -> Fallible<Message> {
        let reply = self.message()?;
        if reply.is_error() { Err(reply.to_error().into()) } else { Ok(reply) }
    }

    /// Returns the next line that is not a `PING`.
    fn line(&mut self) -> Fallible<String> {
        loop {
            let Some(end) = self.transport.received().iter().position(|b| *b == b'\n') else {
                self.transport.fill()?;
                continue;
            };
            let line = String::from_utf8_lossy(self.transport.consume(end + 1)?.trim_ascii_end());
            match line.into_owned() {
                line if line == "PING" => self.transport.send("PONG\r\n")?,
                line if line.starts_with("-ERR") => return Err(line.into()),
                line => return Ok(line),
            }
        }
    }
}
