//! The server's counters.

use super::failures::Failures;
use crate::account::Traffic;
use crate::delivery::Kind;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

/// A counter for each kind of connection.
#[derive(Default)]
pub struct KindCounters {
    /// Clients.
    pub clients: AtomicU64,
    /// Routes.
    pub routes: AtomicU64,
    /// Gateways.
    pub gateways: AtomicU64,
    /// Leafnodes.
    pub leafs: AtomicU64,
}

impl KindCounters {
    /// Increments the counter of that kind; internal clients are not counted.
    pub fn count(&self, kind: Kind) {
        let counter = match kind {
            Kind::Client => &self.clients,
            Kind::Router => &self.routes,
            Kind::Gateway => &self.gateways,
            Kind::Leaf => &self.leafs,
            Kind::System | Kind::JetStream | Kind::Account => return,
        };
        counter.fetch_add(1, Ordering::Relaxed);
    }
}

/// The server's counters since startup.
#[derive(Default)]
pub struct Stats {
    /// Messages and bytes of clients.
    pub client_traffic: Traffic,
    /// Messages and bytes of routes, gateways and leafnodes.
    pub link_traffic: Traffic,
    /// Client connections accepted.
    pub total_connections: AtomicU64,
    /// Refused logins, connections and commands.
    pub failures: Failures,
    /// Connections that were too slow.
    pub slow_consumers: KindCounters,
    /// Connections that did not answer PINGs.
    pub stale_connections: KindCounters,
    /// The number of times that a producer was stalled because of a slow consumer.
    pub stalled: AtomicI64,
    /// Logins that failed because the issuing account is not one of the pinned ones.
    pub pinned_account_fails: AtomicU64,
    /// JetStream requests that were refused because they would read, or make the server publish to,
    /// a forbidden subject.
    pub read_violations: AtomicU64,
    /// Times a message waited for a rate limit.
    pub rate_limit_delays: AtomicU64,
    /// Requests to the HTTP gateway.
    pub http_gateway_requests: AtomicU64,
}
