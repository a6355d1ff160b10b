//! The rules of server-to-server connections: routes within a cluster, gateways between clusters,
//! and leafnodes.
//!
//! ```
//! use cluster_links::heartbeat::{Beat, Heartbeat};
//! use std::time::Duration;
//! // The driver passes the time, so two unanswered pings take no time in a test.
//! let mut heartbeat = Heartbeat::new(Duration::from_secs(30), 2, 0.0, Duration::ZERO);
//! assert_eq!(heartbeat.due(heartbeat.next()), Beat::Ping);
//! assert_eq!(heartbeat.due(heartbeat.next()), Beat::Ping);
//! assert_eq!(heartbeat.due(heartbeat.next()), Beat::Stale);
//! ```
//!
//! Everything here is an engine: it takes received input and the time, and returns effects. It has
//! no sockets, threads or clocks, so whole clusters can run in one thread from one seed.
//! `parser::link` parses and encodes the commands. Start with [`routes`].
//!
//! - [`routes`]: which servers make up the cluster, and the connections between them.
//! - [`gateways`]: connections to other clusters.
//! - [`leafnodes`]: connections that extend one account to a remote server.
//! - [`heartbeat`]: pings of one connection, and when it is stale.
//! - [`compression`]: negotiation of the compression mode.
//! - [`permissions`]: which interest crosses a route.
//! - [`interest`]: propagation of subscriptions to other servers.
//! - [`forwarding`]: which connections a message is forwarded to.

#![forbid(unsafe_code)]
#![warn(unreachable_pub)]

pub mod compression;
pub mod forwarding;
pub mod gateways;
pub mod heartbeat;
pub mod interest;
pub mod leafnodes;
pub mod permissions;
pub mod routes;
#[cfg(any(test, debug_assertions))]
pub mod sim;
pub mod watchdog;

/// Identifies a connection to another server. Assigned by the driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(pub u64);

/// The reason why an engine wants a connection closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The peer is already connected, or is this server.
    DuplicateRoute,
    /// The other side speaks another protocol.
    WrongPort,
    /// The peer is an unexpected gateway.
    WrongGateway,
    /// The clusters have different names.
    ClusterNameConflict,
    /// The peer violated the protocol.
    ProtocolViolation,
    /// The peer's credentials are wrong.
    AuthenticationViolation,
    /// The peer has the name of this server.
    DuplicateServerName,
    /// The configuration has changed.
    RouteRemoved,
    /// A leafnode's cluster has the same name as this server's cluster.
    ClusterNamesIdentical,
    /// A leafnode is too old.
    MinimumVersionRequired,
}

/// The level of a log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// Something failed.
    Error,
    /// For operators.
    Notice,
    /// For debugging.
    Debug,
}

/// Where a server can be reached.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Endpoint {
    /// `host:port`.
    pub address: String,
    /// The user to log in as, with a password.
    pub user: Option<(String, String)>,
}

impl Endpoint {
    /// Whether the endpoint has this address, ignoring case and user.
    #[must_use]
    pub(crate) fn is_at(&self, address: &str) -> bool {
        self.address.eq_ignore_ascii_case(address)
    }
}
