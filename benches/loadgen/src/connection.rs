//! A client of the NATS protocol.

use crate::load::{Fallible, Latencies, pipeline};
use crate::transport::{TIMEOUT, Transport};
use std::io::{ErrorKind, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

pub struct Connection {
    pub transport: Transport,
}

pub struct Message {
    pub subject: String,
    pub reply: String,
    pub header: Vec<u8>,
    pub payload: Vec<u8>,
}

impl Message {
    /// The code of a status message, such as `503` for no responders.
    pub fn status(&self) -> Option<&[u8]> {
        self.header.strip_prefix(b"NATS/1.0 ")?.get(..3)
    }

    /// Whether this reply is a status, or an error of the JetStream API.
    pub fn is_error(&self) -> bool {
        self.status().is_some() || self.payload.starts_with(br#"{"error""#)
    }

    /// Returns the message's text for use as an error.
    pub fn to_error(&self) -> String {
        String::from_utf8_lossy(&[self.header.as_slice(), &self.payload].concat()).into_owned()
    }
}

/// Appends a `PUB`. `to` is the subject, optionally followed by the reply subject.
pub fn write_publish(out: &mut Vec<u8>, to: impl std::fmt::Display, payload: &[u8]) {
    write!(out, "PUB {to} {}\r\n", payload.len()).expect("a vector takes every write");
    out.extend_from_slice(payload);
    out.extend_from_slice(b"\r\n");
}

/// A subject that no other client uses.
pub fn new_inbox() -> String {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    format!("_INBOX.{}.{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed))
}

impl Connection {
    pub fn open(address: &str) -> Fallible<Connection> {
        let mut connection = Connection { transport: Transport::connect(address)? };
        connection.line()?;
        let options = r#"{"verbose":false,"protocol":1,"headers":true,"no_responders":true}"#;
        connection.transport.send(format!("CONNECT {options}\r\n"))?;
        connection.flush()?;
        Ok(connection)
    }

    /// Connects and subscribes with the id 1. `subject` may be followed by a queue group.
    pub fn subscribed(address: &str, subject: &str) -> Fallible<Connection> {
        let mut connection = Connection::open(address)?;
        connection.transport.send(format!("SUB {subject} 1\r\n"))?;
        connection.flush()?;
        Ok(connection)
    }

    /// Waits until the server has processed all that was sent.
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

    /// Sends `count` requests with `window` in flight. The connection must be subscribed to
    /// `<inbox>.*`. A status or an error of the JetStream API ends the run.
    pub fn requests(
        &mut self,
        inbox: &str,
        (count, window): (usize, usize),
        subjects: &[String],
        payload: &[u8],
    ) -> Fallible<Latencies> {
        let mut out = Vec::new();
        let send = |connection: &mut Connection, numbers: std::ops::Range<usize>| {
            out.clear();
            for number in numbers {
                let subject = &subjects[number % subjects.len()];
                write_publish(&mut out, format_args!("{subject} {inbox}.{number}"), payload);
            }
            connection.transport.send(&out)
        };
        pipeline(self, (count, window), send, |connection| {
            let reply = connection.message()?;
            if reply.is_error() {
                return Err(reply.to_error().into());
            }
            Ok(reply.subject.rsplit('.').next().unwrap_or_default().parse()?)
        })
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
