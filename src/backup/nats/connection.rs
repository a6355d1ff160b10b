//! A blocking connection that speaks the client protocol. After an error, the connection cannot be
//! used any more.

use crate::error::{Error, Result};
use jetstream_util::text::shortened;
use std::io::{ErrorKind, Read, Write};
use std::time::{Duration, Instant};

/// How long a transport may block in a read, after which the deadline is checked.
pub(super) const READ_TIMEOUT: Duration = Duration::from_millis(250);
const MAX_LINE_BYTES: usize = 1 << 20;
/// The maximum size of a received message. API replies and snapshot chunks are far smaller.
const MAX_MESSAGE_BYTES: usize = 64 << 20;
const READ_BYTES: usize = 64 << 10;

pub(super) trait Transport: Read + Write {}

impl<T: Read + Write> Transport for T {}

pub(super) struct Message {
    pub subject: String,
    /// The reply subject, or empty if the message has none.
    pub reply: String,
    pub header: Vec<u8>,
    pub payload: Vec<u8>,
}

pub(super) struct Connection {
    transport: Box<dyn Transport>,
    input: Vec<u8>,
    buffer: Vec<u8>,
}

impl Connection {
    pub(super) fn new(transport: Box<dyn Transport>) -> Connection {
        Connection { transport, input: Vec::new(), buffer: vec![0; READ_BYTES] }
    }

    pub(super) fn send(&mut self, bytes: &[u8]) -> Result<()> {
        self.transport.write_all(bytes).and_then(|()| self.transport.flush()).map_err(lost)
    }

    pub(super) fn publish(
        &mut self,
        subject: &str,
        reply: &str,
        header: &[u8],
        payload: &[u8],
    ) -> Result<()> {
        // Validate the subject, because some subjects come from the server or from a repository.
        if subject.is_empty() || !parser::line::has_no_separator(subject.as_bytes()) {
            return Err(Error::Refused(format!("invalid subject {subject:?}")));
        }
        let line = match header.len() {
            0 => format!("PUB {subject} {reply} {}\r\n", payload.len()),
            len => format!("HPUB {subject} {reply} {len} {}\r\n", len + payload.len()),
        };
        self.send(&[line.as_bytes(), header, payload, b"\r\n"].concat())
    }

    /// Returns the next line that is neither a `PING` nor an error.
    pub(super) fn next_line(&mut self, deadline: Instant) -> Result<String> {
        loop {
            let Some(end) = self.input.iter().position(|byte| *byte == b'\n') else {
                if self.input.len() > MAX_LINE_BYTES {
                    return Err(not_nats());
                }
                self.receive(deadline)?;
                continue;
            };
            let line = String::from_utf8_lossy(&self.input[..end]).trim_end().to_owned();
            self.input.drain(..=end);
            match line.strip_prefix("-ERR ") {
                Some(text) => return Err(server_error(text)),
                None if line == "PING" => self.send(b"PONG\r\n")?,
                None => return Ok(line),
            }
        }
    }

    pub(super) fn next_message(&mut self, deadline: Instant) -> Result<Message> {
        loop {
            let line = self.next_line(deadline)?;
            let words: Vec<&str> = line.split_ascii_whitespace().collect();
            let (subject, reply, header_len, len) = match words[..] {
                ["MSG", subject, _, len] => (subject, "", "0", len),
                ["MSG", subject, _, reply, len] => (subject, reply, "0", len),
                ["HMSG", subject, _, header_len, len] => (subject, "", header_len, len),
                ["HMSG", subject, _, reply, header_len, len] => (subject, reply, header_len, len),
                ["INFO" | "PONG" | "+OK", ..] => continue,
                _ => return Err(not_nats()),
            };
            let size = |text: &str, max| text.parse().ok().filter(|size: &usize| *size <= max);
            let len = size(len, MAX_MESSAGE_BYTES).ok_or_else(not_nats)?;
            let header_len = size(header_len, len).ok_or_else(not_nats)?;

            while self.input.len() < len + 2 {
                self.receive(deadline)?;
            }
            let header = self.input[..header_len].to_vec();
            let payload = self.input[header_len..len].to_vec();
            self.input.drain(..len + 2);
            return Ok(Message { subject: subject.into(), reply: reply.into(), header, payload });
        }
    }

    fn receive(&mut self, deadline: Instant) -> Result<()> {
        while Instant::now() < deadline {
            match self.transport.read(&mut self.buffer) {
                Ok(0) => return Err(lost("the server has closed it")),
                Ok(len) => {
                    self.input.extend_from_slice(&self.buffer[..len]);
                    return Ok(());
                }
                Err(error) if is_pause(error.kind()) => {}
                Err(error) => return Err(lost(error)),
            }
        }
        Err(Error::Unavailable("the server did not reply in time".into()))
    }
}

fn is_pause(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted)
}

fn lost(reason: impl std::fmt::Display) -> Error {
    Error::Unavailable(format!("the connection was lost: {reason}"))
}

pub(super) fn not_nats() -> Error {
    Error::Refused("the peer does not speak the NATS client protocol".into())
}

fn server_error(text: &str) -> Error {
    let lower = text.to_lowercase();
    let text = format!("the server reports {}", shortened(text, 500));
    let is_permanent = lower.contains("violation") || lower.contains("required");
    if is_permanent { Error::Refused(text) } else { Error::Unavailable(text) }
}
