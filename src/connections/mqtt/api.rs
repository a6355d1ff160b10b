//! The JetStream API requests and responses that MQTT sessions need.
//!
//! Requests go through the account like those of any client, so that JetStream may be on another
//! server.

use super::names::{IdHash, SESSIONS, SESSIONS_PREFIX};
use data_encoding::BASE64;
use jetstream_api::config::{ConsumerConfig, StreamConfig};
use jetstream_api::error::{MAX_MESSAGES_PER_SUBJECT, MESSAGE_NOT_FOUND, STORE_EOF};
use jetstream_api::headers::GET_FOLLOWING;
use parser::compat::json_write;
use parser::headers::VERSION_LINE;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::borrow::Cow;
use std::collections::BTreeMap;

/// The JetStream error codes that MQTT handles.
pub(crate) mod code {
    /// The stream or the meta group has no leader.
    pub(crate) const UNAVAILABLE: u16 = 10008;
    /// Too many messages wait for the stream.
    pub(crate) const TOO_MANY_REQUESTS: u16 = 10167;
    /// There is no such consumer.
    pub(crate) const CONSUMER_NOT_FOUND: u16 = 10014;
    /// The stream has no message on the requested subject.
    pub(crate) const NO_MESSAGE: u16 = 10037;
    /// The stream has no message with the requested sequence.
    pub(crate) const SEQUENCE_NOT_FOUND: u16 = 10043;
    /// The message could not be deleted. Only the description says whether the message was already
    /// gone.
    pub(super) const DELETE_FAILED: u16 = 10057;
    /// Another stream already has the requested name.
    pub(crate) const STREAM_NAME_IN_USE: u16 = 10058;
    /// There is no such stream.
    pub(crate) const STREAM_NOT_FOUND: u16 = 10059;
    /// The last message of the subject is not the expected one.
    pub(crate) const WRONG_LAST_SEQUENCE: u16 = 10071;
    /// The expected last sequence is wrong while a cluster is storing another message of the
    /// subject.
    pub(crate) const WRONG_LAST_SEQUENCE_PENDING: u16 = 10164;
    /// A stream limit was reached, or a write failed. Only the description distinguishes the two.
    pub(super) const STORE_FAILED: u16 = 10077;
}

/// A request to JetStream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The request type, which becomes a token of the reply subject.
    pub kind: &'static str,
    /// The session whose record is stored. Other servers watch these responses to detect a
    /// takeover.
    pub session: Option<IdHash>,
    /// The subject. The API prefix is added unless it begins with `$`.
    pub subject: String,
    /// The request's own header, or empty.
    pub header: Vec<u8>,
    /// The body.
    pub body: Vec<u8>,
}

impl Request {
    /// Returns the header to send. `info` is the header that names the requesting account, which
    /// every call of the API needs.
    pub(super) fn header_with<'a>(&'a self, info: &'a [u8]) -> Cow<'a, [u8]> {
        match self.header.strip_prefix(VERSION_LINE) {
            None => info.into(),
            Some(_) if self.subject.starts_with('$') => self.header.as_slice().into(),
            Some(fields) => [info.trim_ascii_end(), b"\r\n", fields].concat().into(),
        }
    }
}

fn json<T: Serialize>(value: &T) -> Vec<u8> {
    // Serialising plain structures into memory cannot fail.
    json_write::to_vec(value).unwrap_or_default()
}

fn request(kind: &'static str, subject: String, body: Vec<u8>) -> Request {
    Request { kind, session: None, subject, header: Vec::new(), body }
}

/// Requests a stream's info.
pub(crate) fn stream_info(stream: &str) -> Request {
    request("SL", format!("STREAM.INFO.{stream}"), Vec::new())
}

/// Lists a stream's subjects that match a filter, starting at `offset`.
pub(crate) fn stream_subjects(stream: &str, filter: &str, offset: u64) -> Request {
    let body = json(&json!({"offset": offset, "subjects_filter": filter}));
    request("SL", format!("STREAM.INFO.{stream}"), body)
}

/// Creates a stream.
pub(crate) fn create_stream(config: &StreamConfig) -> Request {
    request("SC", format!("STREAM.CREATE.{}", config.name), json(config))
}

/// Changes a stream.
pub(crate) fn update_stream(stream: &str, config: &serde_json::Value) -> Request {
    request("SU", format!("STREAM.UPDATE.{stream}"), json(config))
}

/// Deletes a stream.
pub(crate) fn delete_stream(stream: &str) -> Request {
    request("SD", format!("STREAM.DELETE.{stream}"), Vec::new())
}

/// Lists stream names, starting at `offset`.
pub(crate) fn stream_names(offset: u64) -> Request {
    request("SN", "STREAM.NAMES".to_owned(), json(&json!({"offset": offset})))
}

/// Stores a message whose subject begins with `$`.
pub(crate) fn store(subject: String, body: Vec<u8>) -> Request {
    request("MS", subject, body)
}

/// Removes the messages of a subject.
pub(crate) fn purge(stream: &str, filter: &str) -> Request {
    request("SU", format!("STREAM.PURGE.{stream}"), json(&json!({"filter": filter})))
}

/// Requests a consumer's info.
pub(crate) fn consumer_info(stream: &str, name: &str) -> Request {
    request("CL", format!("CONSUMER.INFO.{stream}.{name}"), Vec::new())
}

/// Creates a durable consumer, or updates the existing one.
pub(crate) fn create_consumer(stream: &str, config: &ConsumerConfig) -> Request {
    #[derive(Serialize)]
    struct Body<'a> {
        stream_name: &'a str,
        config: &'a ConsumerConfig,
    }
    let subject = format!("CONSUMER.DURABLE.CREATE.{stream}.{}", config.durable_name);
    request("CC", subject, json(&Body { stream_name: stream, config }))
}

/// Deletes a consumer.
pub(crate) fn delete_consumer(stream: &str, name: &str) -> Request {
    request("CD", format!("CONSUMER.DELETE.{stream}.{name}"), Vec::new())
}

/// Lists the names of a stream's consumers, starting at `offset`.
pub(crate) fn consumer_names(stream: &str, offset: u64) -> Request {
    request("CN", format!("CONSUMER.NAMES.{stream}"), json(&json!({"offset": offset})))
}

/// Loads the last message of a subject.
pub(crate) fn load_last(stream: &str, subject: &str) -> Request {
    request("ML", format!("STREAM.MSG.GET.{stream}"), json(&json!({"last_by_subj": subject})))
}

/// Loads the first message on a subject at or after the given sequence.
pub(crate) fn load_next(stream: &str, subject: &str, sequence: u64) -> Request {
    #[derive(Serialize)]
    struct Body<'a> {
        seq: u64,
        next_by_subj: &'a str,
    }
    let body = json(&Body { seq: sequence, next_by_subj: subject });
    request("ML", format!("STREAM.MSG.GET.{stream}"), body)
}

/// Like [`load_next`], and also asks for up to `count` further matches.
pub(crate) fn load_following(stream: &str, subject: &str, sequence: u64, count: usize) -> Request {
    let header = format!("NATS/1.0\r\n{GET_FOLLOWING}:{count}\r\n\r\n").into();
    Request { header, ..load_next(stream, subject, sequence) }
}

/// Deletes a message.
pub(crate) fn delete_message(stream: &str, sequence: u64) -> Request {
    #[derive(Serialize)]
    struct Body {
        seq: u64,
        no_erase: bool,
    }
    let body = json(&Body { seq: sequence, no_erase: true });
    request("MD", format!("STREAM.MSG.DELETE.{stream}"), body)
}

/// Returns the header for a message that may be stored only if `sequence` is the last sequence of
/// its subject; 0 for the first message.
pub(crate) fn expect_last(sequence: u64) -> Vec<u8> {
    format!("NATS/1.0\r\nNats-Expected-Last-Subject-Sequence:{sequence}\r\n\r\n").into()
}

/// Stores the record of a session. A non-zero `expected` must be the sequence of its last record.
pub(crate) fn save_session(
    session: IdHash,
    domain: &str,
    expected: u64,
    record: Vec<u8>,
) -> Request {
    let header = if expected == 0 { Vec::new() } else { expect_last(expected) };
    Request {
        kind: "SP",
        session: Some(session),
        subject: session_subject(session, domain),
        header,
        body: record,
    }
}

/// Loads the record of a session.
pub(crate) fn load_session(session: IdHash, domain: &str) -> Request {
    load_last(SESSIONS, &session_subject(session, domain))
}

fn session_subject(session: IdHash, domain: &str) -> String {
    format!("{SESSIONS_PREFIX}{domain}{session}")
}

/// An error returned by the JetStream API.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, thiserror::Error)]
#[serde(default)]
#[error("{description} ({err_code})")]
pub(crate) struct ApiError {
    /// The JetStream error code.
    pub err_code: u16,
    /// The human-readable description.
    pub description: String,
}

/// The reason why a request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Failure {
    /// JetStream returned an error.
    #[error(transparent)]
    Refused(ApiError),
    /// There was no response, or an invalid one.
    #[error("{0}")]
    Other(String),
}

impl Failure {
    /// Whether this is the JetStream error with that code.
    pub(crate) fn is(&self, code: u16) -> bool {
        matches!(self, Failure::Refused(error) if error.err_code == code)
    }

    /// Returns whether a message was refused because the stream already has a message with its
    /// subject.
    pub(crate) fn is_subject_taken(&self) -> bool {
        self.is_caused_by(code::STORE_FAILED, MAX_MESSAGES_PER_SUBJECT)
    }

    /// Whether a deletion has failed because there was nothing to delete.
    pub(crate) fn is_gone(&self) -> bool {
        self.is(code::STREAM_NOT_FOUND)
            || self.is(code::CONSUMER_NOT_FOUND)
            || self.is(code::SEQUENCE_NOT_FOUND)
            || self.is_caused_by(code::DELETE_FAILED, MESSAGE_NOT_FOUND)
            || self.is_caused_by(code::DELETE_FAILED, STORE_EOF)
    }

    /// Returns whether a retry of the same request may succeed shortly.
    pub(crate) fn is_transient(&self) -> bool {
        self.is(code::UNAVAILABLE)
            || self.is(code::TOO_MANY_REQUESTS)
            || self.is(code::WRONG_LAST_SEQUENCE_PENDING)
    }

    /// Returns whether JetStream has not responded, or may accept the same request shortly.
    pub(crate) fn is_outage(&self) -> bool {
        self.is_transient() || matches!(self, Failure::Other(_))
    }

    fn is_caused_by(&self, code: u16, description: &str) -> bool {
        let Failure::Refused(error) = self else { return false };
        error.err_code == code && error.description == description
    }
}

/// Whether the response to a publish says that the message is stored. The response is not parsed,
/// because JetStream's thread calls this function for every message.
pub(crate) fn is_stored(response: &[u8]) -> bool {
    let has = |key: &[u8]| memchr::memmem::find(response, key).is_some();
    has(b"\"seq\":") && !has(b"\"error\":")
}

/// A stored message, as the JetStream API returns it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct StoredMessage {
    /// The message's subject.
    pub subject: String,
    /// The message's stream sequence.
    pub seq: u64,
    hdrs: Option<String>,
    data: Option<String>,
    /// When the message was stored.
    pub time: String,
}

impl StoredMessage {
    /// The decoded header, or empty.
    pub(crate) fn header(&self) -> Vec<u8> {
        decode(self.hdrs.as_deref())
    }

    /// The decoded payload.
    pub(crate) fn payload(&self) -> Vec<u8> {
        decode(self.data.as_deref())
    }
}

fn decode(text: Option<&str>) -> Vec<u8> {
    // Invalid base64 is treated as empty.
    text.and_then(|text| BASE64.decode(text.as_bytes()).ok()).unwrap_or_default()
}

/// The part of a stream's state that MQTT uses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct StreamState {
    /// The matching subjects, each with its message count.
    pub subjects: Option<BTreeMap<String, u64>>,
    /// The number of messages.
    pub messages: u64,
    /// The last sequence.
    pub last_seq: u64,
}

/// The part of a consumer's ack floor that MQTT uses.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct AckFloor {
    /// The stream sequence up to which all messages are acknowledged.
    pub stream_seq: u64,
}

/// The other replicas of a stream.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Cluster {
    replicas: Option<Vec<serde::de::IgnoredAny>>,
}

/// A JetStream API response. Each request type fills some of the fields.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ApiResponse {
    error: Option<ApiError>,
    /// For a publish: the stream sequence of the message.
    pub seq: Option<u64>,
    /// For a publish or a stream info: the domain of the stream.
    pub domain: Option<String>,
    /// The message that was asked for.
    pub message: Option<StoredMessage>,
    /// For [`load_following`]: the further messages.
    pub following: Vec<StoredMessage>,
    /// For [`load_following`]: the last sequence that was examined; 0 from a Go server.
    pub through: u64,
    /// The configuration of a stream or consumer.
    pub config: Option<serde_json::Value>,
    /// Whether a client is subscribed to the consumer's deliver subject.
    pub push_bound: bool,
    /// The ack floor of a consumer.
    pub ack_floor: Option<AckFloor>,
    /// The number of messages that a consumer has not delivered yet.
    pub num_pending: u64,
    /// The number of a consumer's unacknowledged messages.
    pub num_ack_pending: u64,
    /// When a stream was created or restored.
    pub created: Option<String>,
    /// The state of a stream.
    pub state: Option<StreamState>,
    cluster: Option<Cluster>,
    /// Names of streams.
    pub streams: Option<Vec<String>>,
    /// Names of consumers.
    pub consumers: Option<Vec<String>>,
    /// The number of matching subjects, or of names, across all pages.
    pub total: u64,
}

impl ApiResponse {
    /// Parses a response.
    ///
    /// # Errors
    /// The response is an API error or is malformed.
    pub(crate) fn read(json: &[u8]) -> Result<ApiResponse, Failure> {
        if json.trim_ascii_start().starts_with(b"[") {
            return Err(Failure::Other("answer is no object".to_owned()));
        }
        let response: Option<ApiResponse> =
            serde_json::from_slice(json).map_err(|error| Failure::Other(error.to_string()))?;
        let mut response = response.ok_or_else(|| Failure::Other("empty answer".to_owned()))?;
        match response.error.take() {
            Some(error) => Err(Failure::Refused(error)),
            None => Ok(response),
        }
    }

    /// The number of servers that hold the stream.
    pub(crate) fn replicas(&self) -> usize {
        let others = self.cluster.as_ref().and_then(|cluster| cluster.replicas.as_ref());
        1 + others.map_or(0, Vec::len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_responses_are_failures() {
        for poison in ["null", "", "[]", "5", "{", r#"{"error":5}"#] {
            assert!(
                matches!(ApiResponse::read(poison.as_bytes()), Err(Failure::Other(_))),
                "{poison}"
            );
        }
        let empty = ApiResponse::read(b"{}").unwrap();
        assert_eq!((empty.seq, empty.message, empty.total), (None, None, 0));
        let json = br#"{"error":{"code":404,"err_code":10037,"description":"no message found"}}"#;
        let refused = ApiResponse::read(json).unwrap_err();
        assert!(refused.is(code::NO_MESSAGE));
        assert_eq!(refused.to_string(), "no message found (10037)");
    }

    #[test]
    fn errors_with_the_same_code_are_classified_by_their_description() {
        for (err_code, description, is_taken, is_gone) in [
            (10077, "maximum messages per subject exceeded", true, false),
            (10077, "maximum messages exceeded", false, false),
            (10077, "no space left on device", false, false),
            (10043, "sequence 2 not found", false, true),
            (10057, "no message found", false, true),
            (10057, "stream store EOF", false, true),
            (10057, "no space left on device", false, false),
        ] {
            let failure = Failure::Refused(ApiError { err_code, description: description.into() });
            assert_eq!(
                (failure.is_subject_taken(), failure.is_gone()),
                (is_taken, is_gone),
                "{failure}"
            );
        }
    }

    #[test]
    fn valid_responses_are_parsed() {
        let read = |json: &str| ApiResponse::read(json.as_bytes()).unwrap();
        assert_eq!(read(r#"{"stream":"S","seq":7,"domain":"hub"}"#).seq, Some(7));
        let json =
            r#"{"type":"t","message":{"subject":"a","seq":3,"hdrs":"TkFUUw==","data":"aGk="}}"#;
        let message = read(json).message.unwrap();
        assert_eq!((message.header(), message.payload()), (b"NATS".to_vec(), b"hi".to_vec()));
        let info = r#"{"config":{"name":"S"},"state":{"messages":1,"subjects":{"a.b":1}},"total":1,
            "cluster":{"leader":"x","replicas":[{"name":"y"},{"name":"z"}]}}"#;
        let info = read(info);
        assert_eq!(info.replicas(), 3);
        assert!(info.state.unwrap().subjects.unwrap().contains_key("a.b"));
    }

    #[test]
    fn a_session_is_saved_with_the_expected_subject_and_sequence_header() {
        let hash = IdHash::of("sub");
        let first = save_session(hash, "", 0, b"{}".to_vec());
        assert_eq!((first.kind, first.session), ("SP", Some(hash)));
        assert_eq!(first.subject, format!("$MQTT.sess.{hash}"));
        assert!(first.header.is_empty());
        let next = save_session(hash, "hub.", 5, Vec::new());
        assert_eq!(next.subject, format!("$MQTT.sess.hub.{hash}"));
        let header = b"NATS/1.0\r\nNats-Expected-Last-Subject-Sequence:5\r\n\r\n";
        assert_eq!(next.header, header);
    }
}
