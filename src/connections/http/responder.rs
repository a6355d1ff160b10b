//! Translates the server's NATS output for a client into HTTP responses.
//!
//! The [`Responder`] is an engine. The connection tells the responder which request is being
//! served, and the [`Encoder`] layer passes the connection's NATS protocol output to the responder.
//! The connection ends each request's commands with a PING. The PONG confirms that the server has
//! sent all errors about those commands.

use super::request::{Failure, HEADER_PREFIX, strip_prefix};
use data_encoding::BASE64;
use eventloop::{Chunk, CloseReason, Decoded, Layer, LayerError, Staged};
use jetstream_api::error::{ApiError, ErrorKind};
use parking_lot::Mutex;
use parser::headers;
use serde::ser::SerializeMap;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::{Value, json};
use std::borrow::Cow;
use std::sync::Arc;

const NOT_JETSTREAM: &str = "not a reply of JetStream";

/// The event that completes a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AwaitedEvent {
    /// Nothing has been published yet, so only an error can arrive.
    Commands,
    /// The PONG.
    Published,
    /// A reply.
    Reply,
    /// A stream's acknowledgement.
    Stored,
    /// The reply to a direct get.
    DirectGet,
    /// The reply to a message get.
    MessageGet,
    /// An unbounded stream of messages; `true` once the response's head is written.
    Events(bool),
}

/// The engine that writes the HTTP responses of one connection.
#[derive(Default)]
pub struct Responder {
    /// The event that the current request waits for, or `None` once the request is answered.
    awaited: Option<AwaitedEvent>,
    awaits_pong: bool,
    /// The subscription id of this request. Subscriptions of earlier requests may still get late
    /// messages.
    sid: u64,
    keep_alive: bool,
    /// The request's method is `HEAD`.
    omits_body: bool,
    /// The origin of the web page that may read the response.
    origin: Option<String>,
    /// Buffered NATS output that is not a complete operation yet.
    input: Vec<u8>,
    /// HTTP output that the layer has not taken yet.
    output: Vec<u8>,
}

impl Responder {
    /// Starts a new request.
    pub fn begin(&mut self, keep_alive: bool, origin: Option<String>) {
        self.awaited = Some(AwaitedEvent::Commands);
        self.keep_alive = keep_alive;
        self.origin = origin;
    }

    /// Sets whether the next response answers a `HEAD`, and therefore has no body.
    pub(crate) fn omit_body(&mut self, omits_body: bool) {
        self.omits_body = omits_body;
    }

    /// Sets the event that the request waits for. Called when the request's commands are passed to
    /// the client.
    pub fn expect(&mut self, awaited: AwaitedEvent, sid: u64) {
        self.awaited = Some(awaited);
        self.awaits_pong = true;
        self.sid = sid;
    }

    /// Whether the request is complete: its response was handed over and its PONG has arrived.
    pub(crate) fn is_idle(&self) -> bool {
        self.awaited.is_none() && !self.awaits_pong && self.output.is_empty()
    }

    /// Tells the client to send its body.
    pub(crate) fn invite_body(&mut self) {
        self.output.extend_from_slice(b"HTTP/1.1 100 Continue\r\n\r\n");
    }

    /// Answers a CORS preflight.
    pub fn allow(&mut self, headers: &str) {
        let fields = format!(
            "Access-Control-Allow-Methods: GET, POST, PUT, DELETE\r\n\
             Access-Control-Allow-Headers: {headers}\r\n\
             Access-Control-Max-Age: 600\r\n"
        );
        self.respond(204, fields.as_bytes(), b"");
    }

    /// Responds with an error, unless the request is already answered. If `closes` is set, the
    /// connection closes after the response.
    pub fn fail(&mut self, failure: &Failure, closes: bool) {
        self.keep_alive &= !closes;
        let json = json!({"error": {"code": failure.status, "description": failure.text}});
        let extra = match failure.status {
            401 => "WWW-Authenticate: Basic realm=\"nats\", Bearer\r\n",
            405 => "Allow: GET, HEAD, POST, PUT, DELETE\r\n",
            _ => "",
        };
        match self.awaited {
            None => {}
            Some(AwaitedEvent::Events(true)) => {
                self.output.extend_from_slice(format!("event: error\ndata: {json}\n\n").as_bytes());
                self.awaited = None;
            }
            Some(_) => {
                let fields = format!("Content-Type: application/json\r\n{extra}");
                self.respond(failure.status, fields.as_bytes(), format!("{json}\n").as_bytes());
            }
        }
    }

    /// Responds to a request whose reply has timed out. A plain publish expects no reply and does
    /// not time out: the PONG confirms the publish, however late the PONG arrives.
    pub(crate) fn time_out(&mut self) {
        if matches!(
            self.awaited,
            Some(
                AwaitedEvent::Reply
                    | AwaitedEvent::Stored
                    | AwaitedEvent::DirectGet
                    | AwaitedEvent::MessageGet
            )
        ) {
            self.fail(&Failure::new(504, "no reply in time"), false);
        }
    }

    /// Consumes the server's NATS output.
    pub fn feed(&mut self, bytes: &[u8]) {
        let mut input = std::mem::take(&mut self.input);
        input.extend_from_slice(bytes);
        let mut rest = &input[..];
        while let Some(after) = self.operation(rest) {
            rest = after;
        }
        if !rest.is_empty() {
            input.drain(..input.len() - rest.len());
            self.input = input;
        }
    }

    /// Takes the pending HTTP output.
    pub fn take_output(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.output)
    }

    /// Handles the operation at the front of `bytes`; returns the rest, or `None` if it is
    /// incomplete.
    fn operation<'a>(&mut self, bytes: &'a [u8]) -> Option<&'a [u8]> {
        let (line, mut rest) = bytes.split_at_checked(memchr::memchr(b'\n', bytes)? + 1)?;
        let line = line.strip_suffix(b"\r\n").unwrap_or(line);
        let words: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
        let number = |digits: &[u8]| std::str::from_utf8(digits).ok()?.parse::<usize>().ok();
        let (subject, sid, reply, header_len, size) = match words[..] {
            [b"MSG", subject, sid, ref reply @ .., size] => (subject, sid, reply, None, size),
            [b"HMSG", subject, sid, ref reply @ .., header, size] => {
                (subject, sid, reply, number(header), size)
            }
            _ => {
                self.control(line);
                return Some(rest);
            }
        };

        let size = number(size).unwrap_or(0);
        let payload = rest.split_off(..size.saturating_add(2))?.get(..size)?;
        let (header, body) = payload.split_at_checked(header_len.unwrap_or(0)).unwrap_or_default();
        if number(sid).is_some_and(|sid| sid as u64 == self.sid) {
            self.message(subject, reply.first().copied().unwrap_or_default(), header, body);
        }
        Some(rest)
    }

    fn control(&mut self, line: &[u8]) {
        match (line, self.awaited) {
            (b"PONG", awaited) => {
                self.awaits_pong = false;
                match awaited {
                    Some(AwaitedEvent::Published) => self.respond(204, b"", b""),
                    Some(AwaitedEvent::Events(false)) => self.begin_events(),
                    _ => {}
                }
            }
            // A comment, which keeps proxies from closing an idle stream.
            (b"PING", Some(AwaitedEvent::Events(true))) => self.output.extend_from_slice(b":\n\n"),
            _ => {
                let Some(text) = line.strip_prefix(b"-ERR ") else { return };
                let text = String::from_utf8_lossy(text);
                let text = text.trim_matches('\'');
                let (status, closes) = match text {
                    _ if text.starts_with("Permissions Violation") => (403, false),
                    _ if text.contains("Authorization") || text.contains("Authentication") => {
                        (401, true)
                    }
                    _ if text.contains("Payload") => (413, true),
                    _ if text.contains("control line") => (414, true),
                    _ => (503, true),
                };
                self.fail(&Failure::new(status, text), closes);
            }
        }
    }

    fn message(&mut self, subject: &[u8], reply: &[u8], header: &[u8], body: &[u8]) {
        let status = headers::status(header).filter(|status| status.code >= 400 && body.is_empty());
        let failure = status.map(|status| match status.code {
            503 => Failure::new(503, "no responders"),
            code => {
                let text = String::from_utf8_lossy(status.description);
                Failure::new(if code == 404 { 404 } else { 502 }, format!("{code} {text}"))
            }
        });

        match (self.awaited, failure) {
            (Some(AwaitedEvent::Events(_)), _) => self.event(subject, reply, header, body),
            (None | Some(AwaitedEvent::Commands | AwaitedEvent::Published), _) => {}
            (Some(_), Some(failure)) => self.fail(&failure, false),
            (Some(AwaitedEvent::Reply), None) => match acknowledgement(body) {
                Some(Err(refusal)) => self.fail(&refusal, false),
                Some(Ok(_)) | None => self.reply(None, header, body),
            },
            (Some(AwaitedEvent::Stored), None) => match acknowledgement(body) {
                Some(Ok(revision)) => self.respond(204, etag(revision).as_bytes(), b""),
                Some(Err(refusal)) => self.fail(&refusal, false),
                None => self.fail(&Failure::new(502, NOT_JETSTREAM), false),
            },
            (Some(AwaitedEvent::DirectGet), None) => self.value(header, body),
            (Some(AwaitedEvent::MessageGet), None) => match stored_message(body) {
                Ok((header, body)) => self.value(&header, &body),
                Err(failure) => self.fail(&failure, false),
            },
        }
    }

    /// Responds with the last message of a key, or with 404 if that is a delete marker.
    fn value(&mut self, header: &[u8], body: &[u8]) {
        let markers = [jetstream_api::headers::KV_OPERATION, jetstream_api::headers::MARKER_REASON];
        let is_marker =
            |name: &&str| headers::get(header, name.as_bytes()).is_some_and(|v| v != b"PUT");
        if markers.iter().any(is_marker) {
            return self.fail(&Failure::new(404, "key was deleted"), false);
        }
        let sequence = headers::get(header, jetstream_api::headers::SEQUENCE.as_bytes());
        let revision = sequence.and_then(|digits| std::str::from_utf8(digits).ok()?.parse().ok());
        self.reply(revision, header, body);
    }

    /// Responds with a message. Publishers control its header and body, so header names get a
    /// prefix that no browser or proxy acts on, and the body is never served as a web page.
    fn reply(&mut self, revision: Option<u64>, header: &[u8], body: &[u8]) {
        let mut fields = b"Content-Type: application/octet-stream\r\n".to_vec();
        if let Some(revision) = revision {
            fields.extend_from_slice(etag(revision).as_bytes());
        }
        let is_of_name = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_.".contains(byte);
        for (name, value) in headers::fields(header) {
            if name.iter().all(is_of_name) && !value.iter().any(u8::is_ascii_control) {
                if strip_prefix(&String::from_utf8_lossy(name), "Nats-").is_none() {
                    fields.extend_from_slice(HEADER_PREFIX.as_bytes());
                }
                fields.extend_from_slice(&[name, b": ", value, b"\r\n"].concat());
            }
        }
        self.respond(200, &fields, body);
    }

    fn begin_events(&mut self) {
        // The stream has no length: it ends with the connection.
        self.keep_alive = false;
        self.head(200, b"Content-Type: text/event-stream\r\nX-Accel-Buffering: no\r\n");
        self.output.extend_from_slice(b"\r\n");
        self.awaited = Some(AwaitedEvent::Events(true));
    }

    /// Writes a message as one line of JSON, so that no payload can end the event or forge another
    /// one.
    fn event(&mut self, subject: &[u8], reply: &[u8], header: &[u8], body: &[u8]) {
        if self.awaited == Some(AwaitedEvent::Events(false)) {
            self.begin_events();
        }

        self.output.extend_from_slice(b"data: ");
        // Writing to memory does not fail.
        let _ = serde_json::to_writer(&mut self.output, &Event { subject, reply, header, body });
        self.output.extend_from_slice(b"\n\n");
    }

    fn respond(&mut self, status: u16, fields: &[u8], body: &[u8]) {
        self.head(status, fields);
        if status != 204 {
            self.output.extend_from_slice(format!("Content-Length: {}\r\n", body.len()).as_bytes());
        }
        self.output.extend_from_slice(b"\r\n");
        if !self.omits_body {
            self.output.extend_from_slice(body);
        }
        self.awaited = None;
    }

    fn head(&mut self, status: u16, fields: &[u8]) {
        let reason = match status {
            200 => "OK",
            204 => "No Content",
            400 => "Bad Request",
            401 => "Unauthorized",
            403 => "Forbidden",
            404 => "Not Found",
            405 => "Method Not Allowed",
            408 => "Request Timeout",
            412 => "Precondition Failed",
            413 => "Content Too Large",
            414 => "URI Too Long",
            429 => "Too Many Requests",
            431 => "Request Header Fields Too Large",
            502 => "Bad Gateway",
            504 => "Gateway Timeout",
            _ => "Service Unavailable",
        };

        let mut head = format!(
            "HTTP/1.1 {status} {reason}\r\nCache-Control: no-store\r\nX-Content-Type-Options: nosniff\r\n"
        );
        if !self.keep_alive {
            head.push_str("Connection: close\r\n");
        }
        if let Some(origin) = &self.origin {
            head.push_str(&format!(
                "Access-Control-Allow-Origin: {origin}\r\nAccess-Control-Expose-Headers: *\r\n"
            ));
        }
        self.output.extend_from_slice(head.as_bytes());
        self.output.extend_from_slice(fields);
    }
}

/// A message in the form of a server-sent event. Nothing is allocated per header field, because a
/// message may have a hundred thousand fields.
struct Event<'a> {
    subject: &'a [u8],
    reply: &'a [u8],
    header: &'a [u8],
    body: &'a [u8],
}

/// The name and the value of a header field.
type Field<'a> = (Cow<'a, str>, &'a [u8]);

/// Fields that are sorted by name, written as a map from each name to its values.
struct FieldMap<'a>(&'a [Field<'a>]);

/// Fields of one name, written as the list of their values.
struct FieldValues<'a>(&'a [Field<'a>]);

impl Serialize for Event<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut fields: Vec<Field<'_>> = headers::fields(self.header)
            .map(|(name, value)| (String::from_utf8_lossy(name), value))
            .collect();
        // The sort is stable, so that the values of a name keep their order.
        fields.sort_by(|(one, _), (other, _)| one.cmp(other));

        let mut event = serializer.serialize_map(None)?;
        match std::str::from_utf8(self.body) {
            Ok(data) => event.serialize_entry("data", data)?,
            Err(_) => event.serialize_entry("data_base64", &BASE64.encode(self.body))?,
        }
        if !fields.is_empty() {
            event.serialize_entry("headers", &FieldMap(&fields))?;
        }
        if !self.reply.is_empty() {
            event.serialize_entry("reply", &String::from_utf8_lossy(self.reply))?;
        }
        event.serialize_entry("subject", &String::from_utf8_lossy(self.subject))?;
        event.end()
    }
}

impl Serialize for FieldMap<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let runs = self.0.chunk_by(|one, next| one.0 == next.0);
        serializer.collect_map(runs.filter_map(|run| Some((&run.first()?.0, FieldValues(run)))))
    }
}

impl Serialize for FieldValues<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.iter().map(|field| String::from_utf8_lossy(field.1)))
    }
}

fn etag(revision: u64) -> String {
    format!("ETag: \"{revision}\"\r\n")
}

/// Parses a publish acknowledgement into the stored sequence or the stream's error. Returns `None`
/// for any other reply.
fn acknowledgement(json: &[u8]) -> Option<Result<u64, Failure>> {
    #[derive(Deserialize)]
    struct PubAck {
        stream: String,
        seq: u64,
        error: Option<ApiError>,
    }

    let ack = serde_json::from_slice::<PubAck>(json).ok().filter(|ack| !ack.stream.is_empty())?;
    let Some(refusal) = ack.error else { return Some(Ok(ack.seq)) };
    let status = match refusal.kind() {
        Some(
            ErrorKind::StreamWrongLastSequence
            | ErrorKind::StreamWrongLastSequenceConstant
            | ErrorKind::StreamWrongLastMsgId,
        ) => 412,
        Some(ErrorKind::StreamMessageExceedsMaximum) => 413,
        _ if matches!(refusal.code, 400 | 429 | 503) => refusal.code,
        _ => 502,
    };
    Some(Err(Failure::new(status, refusal.description)))
}

/// Extracts header and payload from a message get response, adding the fields that a direct get
/// would have.
fn stored_message(json: &[u8]) -> Result<(Vec<u8>, Vec<u8>), Failure> {
    let response: Value = serde_json::from_slice(json).unwrap_or_default();
    let (error, message) = (&response["error"], &response["message"]);
    if !message.is_object() {
        let text = error["description"].as_str().unwrap_or(NOT_JETSTREAM);
        let status = match error["code"].as_u64() {
            Some(404) => 404,
            Some(503) => 503,
            _ => 502,
        };
        return Err(Failure::new(status, text));
    }

    let text = |name: &str| message[name].as_str().unwrap_or_default();
    let decoded = |name| BASE64.decode(text(name).as_bytes()).unwrap_or_default();
    let mut header = decoded("hdrs");
    jetstream_api::headers::set(
        &mut header,
        jetstream_api::headers::SEQUENCE,
        &message["seq"].to_string(),
    );
    jetstream_api::headers::set(&mut header, jetstream_api::headers::TIME_STAMP, text("time"));
    Ok((header, decoded("data")))
}

/// The layer that puts a [`Responder`] between a connection's output and its socket. Only the
/// connection's reactor takes the lock.
pub(super) struct Encoder(pub Arc<Mutex<Responder>>);

impl Layer for Encoder {
    fn decode(&mut self, _: &mut [u8], received: usize) -> Result<Decoded, LayerError> {
        Ok(Decoded { filled: received, ..Decoded::default() })
    }

    fn encode(&mut self, chunks: &mut Staged, recycle: &mut dyn FnMut(Vec<u8>)) {
        let mut responder = self.0.lock();
        for chunk in chunks.drain(..) {
            responder.feed(chunk.bytes());
            chunk.recycle(recycle);
        }
        let output = responder.take_output();
        if !output.is_empty() {
            chunks.push(Chunk::Shared(output.into()));
        }
    }

    fn close(&mut self, close_reason: &CloseReason, chunks: &mut Staged) {
        self.0.lock().fail(&Failure::new(503, close_reason.reason), true);
        self.encode(chunks, &mut drop);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_lists_the_values_of_each_header_in_their_order() {
        let header = b"NATS/1.0\r\nb: 2\r\na: \"\r\nb: 1\r\n\r\n";
        let event = Event { subject: b"s", reply: b"r", header, body: b"\n" };
        assert_eq!(
            serde_json::to_string(&event).expect("JSON"),
            r#"{"data":"\n","headers":{"a":["\""],"b":["2","1"]},"reply":"r","subject":"s"}"#
        );
    }

    #[test]
    fn jetstream_errors_404_and_503_keep_their_status_and_others_become_502() {
        let statuses = [404, 503, 400].map(|code| {
            let json = format!(r#"{{"error":{{"code":{code}}}}}"#);
            stored_message(json.as_bytes()).err().map(|failure| failure.status)
        });
        assert_eq!(statuses, [404, 503, 502].map(Some));
    }
}
