//! Clients over WebSocket (spec 09, part A).
//!
//! * [`upgrade`]: the HTTP request that a connection begins with, judged;
//! * [`origin`]: which pages may connect;
//! * [`opening`]: a connection from the accepted socket to the answer of that request;
//! * [`frames`]: the layer between the socket and the protocol from then on;
//! * [`deflate`]: compression of messages;
//! * [`dialing`]: the other side, for leafnodes that connect to a hub.
//!
//! Behind the upgrade such a connection is a [`Client`](crate::connections::client::Client) like any other.

pub mod deflate;
pub mod dialing;
pub mod frames;
pub mod opening;
pub mod origin;
pub mod upgrade;

use crate::base::advertise::{HostPortError, connect_urls};
use crate::base::closed::ClosedState;
use crate::base::config::options::Options;
use crate::base::process::host;
use crate::base::tls::ServerTls;
use parking_lot::RwLock;
use parser::websocket::close_code as code;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use upgrade::Rules;

/// Time for handshake and upgrade where none is configured. The reference waits for ever, and
/// whoever connects and says nothing keeps a socket of it.
const DEFAULT_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(60);

/// Where the port really listens.
struct Listening {
    address: SocketAddr,
    connect_urls: Vec<String>,
}

/// The server's WebSocket port.
pub struct Port {
    /// The host that it was told to listen on.
    pub host: String,
    advertise: String,
    listening: OnceLock<Listening>,
    rules: Rules,
    handshake_timeout: Duration,
    tls: RwLock<Option<Arc<ServerTls>>>,
    /// Largest compressed message; changes with the largest payload.
    max_message_bytes: AtomicU64,
}

impl Port {
    /// The port that the options ask for, if they do. It does not listen yet.
    pub fn new(o: &Options, tls: Option<Arc<ServerTls>>) -> Option<Arc<Port>> {
        let websocket = &o.websocket;
        if !websocket.port.is_set() {
            return None;
        }
        let timeout = Some(websocket.handshake_timeout).filter(|timeout| !timeout.is_zero());
        let port = Port {
            host: websocket.host.clone(),
            advertise: websocket.advertise.clone(),
            listening: OnceLock::new(),
            rules: Rules::new(o),
            handshake_timeout: timeout.unwrap_or(DEFAULT_HANDSHAKE_TIMEOUT),
            tls: RwLock::new(None),
            max_message_bytes: AtomicU64::new(0),
        };
        port.reconfigure(o, tls);
        Some(Arc::new(port))
    }

    /// It listens there.
    ///
    /// # Errors
    /// When what is to be advertised is no address.
    pub fn listens(&self, address: SocketAddr) -> Result<(), HostPortError> {
        let interfaces = host::interface_addresses();
        let urls = connect_urls(&self.advertise, &self.host, address.port(), &interfaces)?;
        // A port is opened once.
        let _ = self.listening.set(Listening { address, connect_urls: urls.urls });
        Ok(())
    }

    /// Where it listens, once it does.
    pub fn address(&self) -> Option<SocketAddr> {
        self.listening.get().map(|listening| listening.address)
    }

    /// Where clients reach this server over WebSocket, for servers that tell their own clients.
    pub fn connect_urls(&self) -> &[String] {
        self.listening.get().map_or(&[], |listening| &listening.connect_urls)
    }

    /// Takes over what a reload may change, for connections to come.
    pub fn reconfigure(&self, o: &Options, tls: Option<Arc<ServerTls>>) {
        *self.tls.write() = tls;
        let limit = frames::Framing::message_limit(i64::from(o.max_payload));
        self.max_message_bytes.store(limit, Ordering::Relaxed);
    }

    /// TLS for handshakes to come, if the port does TLS.
    pub fn tls(&self) -> Option<Arc<ServerTls>> {
        self.tls.read().clone()
    }
}

/// What the close frame of a connection says that ended for this reason (spec 09 §8).
pub fn close_code(reason: ClosedState) -> u16 {
    match reason {
        ClosedState::ClientClosed => code::NORMAL,
        ClosedState::WriteError
        | ClosedState::ReadError
        | ClosedState::StaleConnection
        | ClosedState::ServerShutdown => code::GOING_AWAY,
        ClosedState::ParseError
        | ClosedState::ProtocolViolation
        | ClosedState::BadClientProtocolVersion => code::PROTOCOL_ERROR,
        ClosedState::AuthenticationTimeout
        | ClosedState::AuthenticationViolation
        | ClosedState::SlowConsumerPendingBytes
        | ClosedState::SlowConsumerWriteDeadline
        | ClosedState::MaxAccountConnectionsExceeded
        | ClosedState::MaxConnectionsExceeded
        | ClosedState::MaxControlLineExceeded
        | ClosedState::MaxSubscriptionsExceeded
        | ClosedState::MissingAccount
        | ClosedState::AuthenticationExpired
        | ClosedState::Revocation => code::POLICY_VIOLATION,
        ClosedState::MaxPayloadExceeded => code::TOO_BIG,
        _ => code::INTERNAL_ERROR,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn close_codes_follow_the_reason() {
        let table = [
            (ClosedState::ClientClosed, 1000),
            (ClosedState::ServerShutdown, 1001),
            (ClosedState::StaleConnection, 1001),
            (ClosedState::ParseError, 1002),
            (ClosedState::ProtocolViolation, 1002),
            (ClosedState::AuthenticationViolation, 1008),
            (ClosedState::MaxConnectionsExceeded, 1008),
            (ClosedState::Revocation, 1008),
            (ClosedState::MaxPayloadExceeded, 1009),
            (ClosedState::Kicked, 1011),
        ];
        for (reason, code) in table {
            assert_eq!(close_code(reason), code, "{}", reason.text());
        }
    }
}
