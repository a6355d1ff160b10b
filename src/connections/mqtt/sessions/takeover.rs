//! The messages that two servers exchange when a client moves from one server to the other.
//!
//! If the old server holds an MQTT 5 will, it must cancel the will, or publish the will before the
//! new connection publishes anything: a retained "offline" must not replace the new "online". So
//! the new server sends a [`Takeover::Request`] and delays its CONNACK until [`Takeover::Done`]. If
//! that reply does not arrive in time, the new server stores the session's record anyway, and the
//! old server drops the will when it sees the new record.
//!
//! A session with consumers waits in the same way. The consumers resend unacknowledged messages
//! when their interest returns, so the subscriptions of the two connections must not overlap.

use super::IdHash;
use serde::{Deserialize, Serialize};

/// A message on `$MQTT.JSA.<receiving server>.TO.<session>`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Takeover {
    /// Close the session's connection, and publish or cancel its will.
    Request {
        /// The hash of the new server.
        server: String,
        /// The session is resumed, which cancels a delayed will.
        resumes: bool,
    },
    /// The connection has ended, and no will is published after this message.
    Done,
}

impl Takeover {
    /// The token that marks these messages.
    pub const KIND: &str = "TO";

    /// Returns the subject for a server, or `None` if `server` is not a valid hash. The check is
    /// needed because clients can forge records and requests.
    pub fn subject(server: &str, session: IdHash) -> Option<String> {
        let server = IdHash::parse(server.as_bytes())?;
        Some(format!("$MQTT.JSA.{server}.{}.{session}", Takeover::KIND))
    }
}
