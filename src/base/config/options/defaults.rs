//! The default values of the options.

use super::Options;
use super::account::DEFAULT_SYSTEM_ACCOUNT;
use super::compression::{CompressionMode, CompressionOptions};
use super::limits::{ConnectionLimit, PoolSize};
use super::listen::Port;
use std::time::Duration;

/// Host of every listener.
pub(crate) const HOST: &str = "0.0.0.0";
/// Port for clients.
pub(crate) const PORT: u16 = 4222;
/// Port of a leafnode remote whose URL has none.
pub(crate) const LEAFNODE_PORT: u16 = 7422;
/// Longest control line in bytes.
pub(crate) const MAX_CONTROL_LINE: i32 = 4096;
/// Largest message in bytes.
pub(crate) const MAX_PAYLOAD: i32 = 1024 * 1024;
/// Bytes pending per connection.
pub(crate) const MAX_PENDING: i64 = 64 * 1024 * 1024;
/// Client connections.
pub(crate) const MAX_CONNECTIONS: i64 = 64 * 1024;
/// The number of closed connections that are remembered.
pub(crate) const MAX_CLOSED_CLIENTS: i64 = 10_000;
/// Time between pings.
pub const PING_INTERVAL: Duration = Duration::from_secs(120);
/// Unanswered pings.
pub const PING_MAX: i64 = 2;
/// Largest ping interval of routes.
pub const ROUTE_MAX_PING_INTERVAL: Duration = Duration::from_secs(30);
/// Largest ping interval of gateways.
pub const GATEWAY_MAX_PING_INTERVAL: Duration = Duration::from_secs(15);
/// Timeout of a TLS handshake.
pub(crate) const TLS_TIMEOUT: Duration = Duration::from_secs(2);
/// The authentication timeout without TLS. With TLS, it is the handshake timeout plus one second.
pub(crate) const AUTH_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for a TLS handshake with `handshake_first: auto`.
pub(crate) const HANDSHAKE_FIRST_FALLBACK: Duration = Duration::from_millis(50);
/// Timeout of a write to a connection.
pub(crate) const WRITE_DEADLINE: Duration = Duration::from_secs(10);
/// Time in which lame duck mode closes all clients.
pub(crate) const LAME_DUCK_DURATION: Duration = Duration::from_secs(120);
/// Time before lame duck mode closes the first client.
pub(crate) const LAME_DUCK_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Connections per route.
pub(crate) const ROUTE_POOL_SIZE: i64 = 3;
/// Time between attempts to reach a leafnode remote.
pub(crate) const LEAFNODE_RECONNECT: Duration = Duration::from_secs(1);
/// The timeout of the TLS handshake with a leafnode remote.
pub(crate) const LEAFNODE_TLS_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for the first INFO of a leafnode remote.
pub(crate) const LEAFNODE_INFO_WAIT: Duration = Duration::from_secs(1);
/// The number of failed initial connection attempts between two log reports.
pub(crate) const CONNECT_ERROR_REPORTS: i64 = 3600;
/// The number of failed reconnection attempts between two log reports.
pub(crate) const RECONNECT_ERROR_REPORTS: i64 = 1;
/// Timeout of an account lookup.
pub(crate) const ACCOUNT_FETCH_TIMEOUT: Duration = Duration::from_millis(1900);
/// The sync interval of stores if none is configured, and the value shown with
/// `sync_interval: always`.
pub(crate) const SYNC_INTERVAL: Duration = Duration::from_secs(120);
/// The maximum number of queued JetStream API requests.
pub(crate) const JETSTREAM_REQUEST_QUEUE_LIMIT: i64 = 10_000;
/// The maximum number of concurrent disk operations.
pub(crate) const JETSTREAM_CONCURRENT_IO: i64 = 4096;

fn default_to<T: PartialEq + Default>(option: &mut T, value: impl Into<T>) {
    if *option == T::default() {
        *option = value.into();
    }
}

fn default_mode(compression: &mut CompressionOptions, mode: CompressionMode) {
    if matches!(&compression.mode, CompressionMode::Unset)
        || matches!(&compression.mode, CompressionMode::Named(name) if name.is_empty())
    {
        compression.mode = mode;
    }
}

/// Returns the default authentication timeout, which includes the handshake if TLS is used.
fn default_auth_timeout(tls: bool, tls_timeout: Duration) -> Duration {
    if tls { tls_timeout.saturating_add(Duration::from_secs(1)) } else { AUTH_TIMEOUT }
}

impl Options {
    /// Returns a link's ping interval and maximum of unanswered pings: from its own block if set,
    /// and otherwise from the server.
    #[must_use]
    pub fn link_pings(&self, interval: Duration, max: i64) -> (Duration, i64) {
        let interval = if interval.is_zero() { self.ping_interval } else { interval };
        (interval, if max > 0 { max } else { self.ping_max })
    }

    /// Sets the default of every option that is not configured. Ports are left unchanged, except
    /// that the client port defaults to 4222.
    pub fn apply_defaults(&mut self) {
        default_to(&mut self.host, HOST);
        let host = self.host.clone();
        default_to(&mut self.http_host, host);
        default_to(&mut self.port, Port::from(PORT));
        default_to(&mut self.max_connections, ConnectionLimit::new(MAX_CONNECTIONS));
        default_to(&mut self.ping_interval, PING_INTERVAL);
        default_to(&mut self.ping_max, PING_MAX);
        default_to(&mut self.tls_timeout, TLS_TIMEOUT);
        let auth_timeout = default_auth_timeout(self.tls.is_some(), self.tls_timeout);
        default_to(&mut self.auth_timeout, auth_timeout);

        self.apply_cluster_defaults();
        self.apply_leafnode_defaults();

        default_to(&mut self.max_control_line, MAX_CONTROL_LINE);
        default_to(&mut self.max_payload, MAX_PAYLOAD);
        default_to(&mut self.max_pending, MAX_PENDING);
        default_to(&mut self.write_deadline, WRITE_DEADLINE);
        default_to(&mut self.max_closed_clients, MAX_CLOSED_CLIENTS);
        default_to(&mut self.lame_duck_duration, LAME_DUCK_DURATION);
        default_to(&mut self.lame_duck_grace_period, LAME_DUCK_GRACE_PERIOD);

        let gateway = &mut self.gateway;
        if gateway.port.is_set() {
            default_to(&mut gateway.host, HOST);
            default_to(&mut gateway.tls_timeout, TLS_TIMEOUT);
            let timeout = default_auth_timeout(gateway.tls.is_some(), gateway.tls_timeout);
            default_to(&mut gateway.auth_timeout, timeout);
        }

        default_to(&mut self.connect_error_reports, CONNECT_ERROR_REPORTS);
        default_to(&mut self.reconnect_error_reports, RECONNECT_ERROR_REPORTS);
        if self.websocket.port.is_set() {
            default_to(&mut self.websocket.host, HOST);
        }
        if self.mqtt.port.is_set() {
            default_to(&mut self.mqtt.host, HOST);
            default_to(&mut self.mqtt.tls_timeout, TLS_TIMEOUT);
        }

        self.apply_jetstream_defaults();
    }

    fn apply_cluster_defaults(&mut self) {
        let cluster = &mut self.cluster;
        if !cluster.port.is_set() && cluster.listen_text.is_empty() {
            return;
        }

        default_to(&mut cluster.host, HOST);
        default_to(&mut cluster.tls_timeout, TLS_TIMEOUT);
        let timeout = default_auth_timeout(cluster.tls.is_some(), cluster.tls_timeout);
        default_to(&mut cluster.auth_timeout, timeout);
        default_to(&mut cluster.pool_size, PoolSize::new(ROUTE_POOL_SIZE));

        if cluster.pool_size.connections().is_some() {
            // The system account gets a route of its own, so that its traffic never queues behind
            // the traffic of other accounts.
            let system = match self.system_account.as_str() {
                "" if self.no_system_account => None,
                "" => Some(DEFAULT_SYSTEM_ACCOUNT),
                name => Some(name),
            };
            if let Some(system) = system
                && !cluster.pinned_accounts.iter().any(|account| account == system)
            {
                cluster.pinned_accounts.push(system.to_owned());
            }
        }

        default_mode(&mut cluster.compression, CompressionMode::Accept);
    }

    fn apply_leafnode_defaults(&mut self) {
        let leafnode = &mut self.leafnode;
        if leafnode.port.is_set() {
            default_to(&mut leafnode.host, HOST);
            default_to(&mut leafnode.tls_timeout, TLS_TIMEOUT);
            let timeout = default_auth_timeout(leafnode.tls.is_some(), leafnode.tls_timeout);
            default_to(&mut leafnode.auth_timeout, timeout);
            default_mode(&mut leafnode.compression, CompressionMode::S2Auto);
        }
        for remote in &mut leafnode.remotes {
            for url in &mut remote.urls {
                url.set_default_port(LEAFNODE_PORT);
            }
            default_mode(&mut remote.compression, CompressionMode::S2Auto);
            default_to(&mut remote.first_info_timeout, LEAFNODE_INFO_WAIT);
        }
        default_to(&mut leafnode.reconnect_interval, LEAFNODE_RECONNECT);
    }

    fn apply_jetstream_defaults(&mut self) {
        let jetstream = &mut self.jetstream;
        if jetstream.request_queue_limit <= 0 {
            jetstream.request_queue_limit = JETSTREAM_REQUEST_QUEUE_LIMIT;
        }
        if jetstream.info_queue_limit <= 0 {
            jetstream.info_queue_limit = jetstream.request_queue_limit;
        }
        if jetstream.max_concurrent_io <= 0 {
            jetstream.max_concurrent_io = JETSTREAM_CONCURRENT_IO;
        }
    }
}
