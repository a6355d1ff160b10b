//! Retained messages as they are stored.
//!
//! ```text
//! NATS/1.0 CR LF
//! Nmqtt-RTopic:<topic> CR LF
//! Nmqtt-RFlags:[-]<flags in hex> CR LF     `-` marks that the message was removed; there is no payload
//! [Nmqtt-ROrigin:<server> CR LF]
//! [Nmqtt-RSource:<user> CR LF]
//! [properties of MQTT 5, see the module `message`]
//! CR LF
//! ```
//!
//! Older servers stored JSON without any header.

use super::message::{MessageProperties, put, put_extra};
use data_encoding::BASE64;
use parser::headers::{self, VERSION_LINE};
use parser::mqtt::QoS;
use serde::Deserialize;

const TOPIC: &[u8] = b"Nmqtt-RTopic";
const FLAGS: &[u8] = b"Nmqtt-RFlags";
const ORIGIN: &[u8] = b"Nmqtt-ROrigin";
const SOURCE: &[u8] = b"Nmqtt-RSource";

/// Whether this is the header of a stored retained message.
pub(crate) fn is_retained(header: &[u8]) -> bool {
    headers::get(header, FLAGS).is_some()
}

/// The metadata that is stored with the payload.
pub struct RetainedMetadata<'a> {
    /// The topic that the message was published on.
    pub topic: &'a str,
    /// The QoS that the message was published with.
    pub qos: QoS,
    /// The server's hash.
    pub origin: &'a str,
    /// The user that published the message, or empty.
    pub source: &'a str,
    /// Properties of MQTT 5.
    pub extra: MessageProperties<'a>,
}

impl RetainedMetadata<'_> {
    /// Appends the header. A message without payload removes the retained message.
    pub fn put_header(&self, out: &mut Vec<u8>, removes: bool) {
        let flags = b"13579"[usize::from(self.qos as u8).min(2)];
        let (removed, present) = ([b'-', flags], [flags]);
        let flags: &[u8] = if removes { &removed } else { &present };
        out.extend_from_slice(VERSION_LINE);
        for (name, value) in [
            (TOPIC, self.topic.as_bytes()),
            (FLAGS, flags),
            (ORIGIN, self.origin.as_bytes()),
            (SOURCE, self.source.as_bytes()),
        ] {
            // A user name may have line ends.
            if !value.is_empty() && memchr::memchr2(b'\r', b'\n', value).is_none() {
                put(out, name, value);
            }
        }
        if !removes {
            put_extra(out, &self.extra);
        }
        out.extend_from_slice(b"\r\n");
    }
}

/// A retained message that was loaded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetainedMessage {
    /// The QoS that the message was published with.
    pub qos: QoS,
    /// The server that stored the message.
    pub origin: String,
    /// The user that published the message.
    pub source: String,
    /// The stored header.
    pub header: Vec<u8>,
    /// The payload; empty if the retained message was removed.
    pub payload: Vec<u8>,
    /// When the message expires, in milliseconds since the epoch.
    pub expires_at: Option<u64>,
    /// The stream sequence.
    pub sequence: u64,
}

/// The JSON format of older servers.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Legacy {
    origin: Option<String>,
    msg: Option<String>,
    flags: Option<u8>,
    source: Option<String>,
    subject: Option<String>,
}

/// Extracts the subject from a message of an older server, which stored all retained messages under
/// one subject.
pub(crate) fn subject_of_older(payload: &[u8]) -> Option<String> {
    serde_json::from_slice::<Legacy>(payload).ok()?.subject
}

/// The reason why a stored retained message is invalid.
#[derive(Debug, thiserror::Error)]
pub enum RetainedError {
    /// The flags are not a valid number, or name no valid QoS.
    #[error("invalid retained message flags")]
    Flags,
    /// A message in the older JSON format is malformed.
    #[error("{0}")]
    Json(#[from] serde_json::Error),
    /// A message in the older JSON format is `null`.
    #[error("invalid retained message")]
    Null,
    /// The payload of a message in the older JSON format is not valid Base64.
    #[error("{0}")]
    Payload(#[from] data_encoding::DecodeError),
}

impl RetainedMessage {
    /// Reads a stored message.
    ///
    /// # Errors
    /// The stored message is invalid.
    pub fn decode(header: Vec<u8>, payload: Vec<u8>) -> Result<RetainedMessage, RetainedError> {
        let text = |name| String::from_utf8_lossy(headers::get(&header, name).unwrap_or_default());
        let (origin, source) = (text(ORIGIN).into_owned(), text(SOURCE).into_owned());
        let flags = text(FLAGS).into_owned();

        if flags.is_empty() {
            let legacy: Option<Legacy> = serde_json::from_slice(&payload)?;
            let legacy = legacy.ok_or(RetainedError::Null)?;
            let payload = BASE64.decode(legacy.msg.unwrap_or_default().as_bytes());
            return Ok(RetainedMessage {
                qos: qos(legacy.flags.unwrap_or(0)).ok_or(RetainedError::Flags)?,
                origin: legacy.origin.unwrap_or_default(),
                source: legacy.source.unwrap_or_default(),
                header: Vec::new(),
                payload: payload?,
                expires_at: None,
                sequence: 0,
            });
        }

        let digits = flags.strip_prefix('-').filter(|rest| !rest.is_empty()).unwrap_or(&flags);
        let number = u8::from_str_radix(digits, 16).map_err(|_| RetainedError::Flags)?;
        let qos = qos(number).ok_or(RetainedError::Flags)?;
        Ok(RetainedMessage { qos, origin, source, header, payload, expires_at: None, sequence: 0 })
    }
}

fn qos(flags: u8) -> Option<QoS> {
    if flags >= 0x0f { None } else { QoS::from_number((flags >> 1) & 3) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn new(qos: QoS) -> RetainedMetadata<'static> {
        let (topic, origin, source) = ("a/b", "srvhash1", "alice");
        RetainedMetadata { topic, qos, origin, source, extra: MessageProperties::default() }
    }

    #[test]
    fn retained_headers_match_the_go_servers_format() {
        let mut header = Vec::new();
        new(QoS::AtLeastOnce).put_header(&mut header, false);
        assert_eq!(
            String::from_utf8(header.clone()).unwrap(),
            "NATS/1.0\r\nNmqtt-RTopic:a/b\r\nNmqtt-RFlags:3\r\nNmqtt-ROrigin:srvhash1\r\n\
             Nmqtt-RSource:alice\r\n\r\n"
        );
        let retained = RetainedMessage::decode(header, b"x".to_vec()).unwrap();
        assert_eq!((retained.qos, &*retained.payload), (QoS::AtLeastOnce, &b"x"[..]));
        assert_eq!((&*retained.origin, &*retained.source), ("srvhash1", "alice"));
        let mut removal = Vec::new();
        new(QoS::AtMostOnce).put_header(&mut removal, true);
        assert!(String::from_utf8_lossy(&removal).contains("\r\nNmqtt-RFlags:-1\r\n"));
        assert!(RetainedMessage::decode(removal, Vec::new()).unwrap().payload.is_empty());
    }

    #[test]
    fn json_of_older_servers_is_read() {
        let json =
            br#"{"origin":"o","subject":"a","topic":"a","msg":"aGk=","flags":5,"source":"s"}"#;
        let retained = RetainedMessage::decode(Vec::new(), json.to_vec()).unwrap();
        assert_eq!((retained.qos, &*retained.payload), (QoS::ExactlyOnce, &b"hi"[..]));
        assert_eq!((&*retained.origin, &*retained.source), ("o", "s"));
    }

    #[test]
    fn invalid_retained_messages_are_reported_as_errors() {
        for (header, body, error) in [
            ("NATS/1.0\r\nNmqtt-RFlags:f\r\n\r\n", "", "invalid retained message flags"),
            ("NATS/1.0\r\nNmqtt-RFlags:7\r\n\r\n", "", "invalid retained message flags"),
            ("NATS/1.0\r\nNmqtt-RFlags:zz\r\n\r\n", "", "invalid retained message flags"),
            ("NATS/1.0\r\nNmqtt-RFlags:-\r\n\r\n", "", "invalid retained message flags"),
            ("", "null", "invalid retained message"),
            ("", r#"{"flags":15}"#, "invalid retained message flags"),
        ] {
            let got = RetainedMessage::decode(header.into(), body.into());
            assert_eq!(got.unwrap_err().to_string(), error, "{header:?} {body:?}");
        }
        assert!(RetainedMessage::decode(Vec::new(), b"{".to_vec()).is_err());
    }
}
