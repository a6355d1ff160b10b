//! Clients over WebSocket.
//!
//! * [`upgrade`]: validation of the HTTP upgrade request;
//! * [`origin`]: which pages may connect;
//! * [`pre_connect`]: a connection from accept to the upgrade response;
//! * [`console`]: the files of the console;
//! * [`frames`]: the layer between the socket and the protocol after the upgrade;
//! * [`deflate`]: compression of messages;
//! * [`dial`]: the client side, for leafnodes that connect to a hub.
//!
//! After the upgrade, the connection is a [`Client`](crate::client::Client) like any
//! other.

pub mod console;
pub(crate) mod deflate;
pub(crate) mod dial;
pub mod frames;
pub(crate) mod origin;
pub(crate) mod pre_connect;
pub(crate) mod upgrade;

use nats_base::advertise::{HostPortError, connect_urls};
use nats_base::closed::ClosedState;
use nats_base::config::options::Options;
use nats_base::process::host;
use nats_base::tls::ServerTls;
use parking_lot::RwLock;
use parser::websocket::close_code as code;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use upgrade::Rules;

/// The default timeout for handshake and upgrade, so that a silent peer cannot hold a socket.
const DEFAULT_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(60);

/// The bound address of the port, and its connect URLs.
struct PortAddresses {
    address: SocketAddr,
    connect_urls: Vec<String>,
}

/// The server's WebSocket port.
pub struct WebsocketPort {
    /// The configured listen host.
    pub host: String,
    advertise: String,
    listening: OnceLock<PortAddresses>,
    rules: Rules,
    serves_console: bool,
    /// The port was opened by `--console`, so it is not advertised to the clients of other servers.
    is_local: bool,
    handshake_timeout: Duration,
    tls: RwLock<Option<Arc<ServerTls>>>,
    /// The size limit of a compressed message, which follows the maximum payload.
    max_message_bytes: AtomicU64,
}

impl WebsocketPort {
    /// Creates the port, or returns `None` if none is configured. It does not listen yet.
    pub fn new(o: &Options, tls: Option<Arc<ServerTls>>) -> Option<Arc<WebsocketPort>> {
        let websocket = &o.websocket;
        if !websocket.port.is_set() {
            return None;
        }
        let timeout = Some(websocket.handshake_timeout).filter(|timeout| !timeout.is_zero());
        let port = WebsocketPort {
            host: websocket.host.clone(),
            advertise: websocket.advertise.clone(),
            listening: OnceLock::new(),
            rules: Rules::new(o),
            serves_console: websocket.console,
            is_local: websocket.is_local,
            handshake_timeout: timeout.unwrap_or(DEFAULT_HANDSHAKE_TIMEOUT),
            tls: RwLock::new(None),
            max_message_bytes: AtomicU64::new(0),
        };
        port.reconfigure(o, tls);
        Some(Arc::new(port))
    }

    /// Records the address that the port listens on.
    ///
    /// # Errors
    /// The advertised address is invalid.
    pub fn listens(&self, address: SocketAddr) -> Result<(), HostPortError> {
        let interfaces = host::interface_addresses();
        let urls = connect_urls(&self.advertise, &self.host, address.port(), &interfaces)?;
        // The port is opened only once, so this cannot fail.
        let _ = self.listening.set(PortAddresses { address, connect_urls: urls.urls });
        Ok(())
    }

    /// Returns the port's address, once it listens.
    pub fn address(&self) -> Option<SocketAddr> {
        self.listening.get().map(|listening| listening.address)
    }

    /// This server's WebSocket URLs, which other servers pass on to their clients.
    pub fn connect_urls(&self) -> &[String] {
        if self.is_local {
            return &[];
        }
        self.listening.get().map_or(&[], |listening| &listening.connect_urls)
    }

    /// Applies the reloadable options to new connections.
    pub fn reconfigure(&self, o: &Options, tls: Option<Arc<ServerTls>>) {
        *self.tls.write() = tls;
        let limit = frames::Framing::message_limit(i64::from(o.max_payload));
        self.max_message_bytes.store(limit, Ordering::Relaxed);
    }

    /// The TLS configuration for new handshakes, if the port uses TLS.
    pub fn tls(&self) -> Option<Arc<ServerTls>> {
        self.tls.read().clone()
    }
}

/// Maps a close reason to the status code of the close frame.
pub(crate) fn close_code(reason: ClosedState) -> u16 {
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
    fn each_close_reason_maps_to_a_websocket_close_code() {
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
