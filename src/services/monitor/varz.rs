//! `/varz`: general information about the server.
//!
//! Every request builds the document from the current options and counters. The Go server instead
//! keeps its first document and updates parts of it. The only visible difference is that in the Go
//! server, fields that no reload updates keep their startup values.

use super::jetstream::{JetStream, running};
use crate::server::ServerServices;
use jetstream_store::memory_budget::MemoryReport;
use nats_base::config;
use nats_base::config::options::Options;
use nats_base::config::options::gateway::RemoteGatewayOptions;
use nats_base::config::options::leafnode::RemoteLeafOptions;
use nats_base::config::options::listen::WriteTimeout;
use nats_base::config::options::tls::TlsOptions;
use nats_base::config::url::Url;
use nats_base::format::{Time, is_default, nanos, uptime};
use nats_base::jwt::{OperatorClaims, decode_operator};
use nats_connections::server::ServerConnections;
use nats_connections::websocket::WebsocketPort;
use nats_core::account::Traffic;
use nats_core::auth::oidc::OidcStats;
use nats_core::delivery::Kind;
use nats_core::events::feature_flags;
use nats_core::server::KindCounters;
use nats_core::server::failures::RefusedConnections;
use serde::Serialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Instant, SystemTime};

/// Defines a document, or a part of one, and its constructor. The fields are listed in JSON order,
/// each with the expression that computes it.
macro_rules! document {
    (
        $(#[$meta:meta])*
        $vis:vis struct $name:ident($($arg:ident: $arg_type:ty),*) $(with { $($before:tt)* })? {
            $($(#[$attribute:meta])* $field:ident: $type:ty = $value:expr,)*
        }
    ) => {
        $(#[$meta])*
        #[derive(Clone, Debug, Serialize)]
        $vis struct $name {
            $($(#[$attribute])* $field: $type,)*
        }

        impl $name {
            fn of($($arg: $arg_type),*) -> $name {
                $($($before)*)?
                $name { $($field: $value,)* }
            }
        }
    };
}

document! {
    /// The document at `/varz`.
    pub struct Varz(server: &ServerServices) with {
        let info = server.core().info();
        let o = server.core().options();
        let used = server.monitor.usage.look(Instant::now());
        let stats = &server.core().stats;
        let slow = ByKind::of(&stats.slow_consumers);
        let stale = ByKind::of(&stats.stale_connections);
        let (all, clients) = totals(server);
        let now = SystemTime::now();
        let subscriptions =
            server.core().accounts().iter().fold(0_u64, |n, a| n.saturating_add(a.subscription_count()));
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
    } {
        server_id: String = info.server_id.clone(),
        server_name: String = info.server_name.clone(),
        version: &'static str = info.version,
        proto: i32 = info.proto,
        #[serde(skip_serializing_if = "str::is_empty")]
        git_commit: &'static str = info.git_commit,
        go: &'static str = info.go,
        // Only this server has this field. It tells the two implementations apart, because both
        // report the same `version`.
        implementation_version: String = nats_base::info::own_version(),
        host: String = info.host.clone(),
        port: i64 = info.port,
        #[serde(skip_serializing_if = "is_default")]
        auth_required: bool = info.auth_required,
        #[serde(skip_serializing_if = "is_default")]
        tls_required: bool = info.tls_required,
        #[serde(skip_serializing_if = "is_default")]
        tls_verify: bool = info.tls_verify,
        #[serde(skip_serializing_if = "is_default")]
        tls_ocsp_peer_verify: bool = info.tls_required && verifies_ocsp(o.tls.as_ref()),
        #[serde(skip_serializing_if = "Vec::is_empty")]
        connect_urls: Vec<String> = info.connect_urls.clone(),
        #[serde(skip_serializing_if = "Vec::is_empty")]
        ws_connect_urls: Vec<String> = server.connections().websocket_urls(),
        max_connections: i64 = o.max_connections.number(),
        #[serde(skip_serializing_if = "is_default")]
        max_subscriptions: i64 = o.max_subscriptions,
        ping_interval: i64 = nanos(o.ping_interval),
        ping_max: i64 = o.ping_max,
        http_host: String = o.http_host.clone(),
        http_port: i64 = o.http_port.configured(),
        http_base_path: String = o.http_base_path.clone(),
        https_port: i64 = o.https_port.configured(),
        auth_timeout: f64 = o.auth_timeout.as_secs_f64(),
        max_control_line: i32 = o.max_control_line,
        max_payload: i32 = o.max_payload,
        max_pending: i64 = o.max_pending,
        cluster: Cluster = Cluster::of(&o, &info.cluster, server),
        gateway: Gateway = Gateway::of(&o, server),
        leaf: Leaf = Leaf::of(&o, server),
        mqtt: Mqtt = Mqtt::of(&o, server),
        websocket: Websocket = Websocket::of(&o, server.connections().websocket().map(|port| &**port)),
        jetstream: JetStream = JetStream::of(server),
        tls_timeout: f64 = o.tls_timeout.as_secs_f64(),
        write_deadline: i64 = nanos(o.write_deadline),
        #[serde(skip_serializing_if = "str::is_empty")]
        write_timeout: &'static str = write_timeout(o.write_timeout),
        start: Time = Time::utc(server.core().start),
        now: Time = Time::utc(now),
        uptime: String = uptime(server.core().started.elapsed()),
        mem: u64 = used.resident_bytes,
        cores: usize = cores,
        gomaxprocs: usize = server.connections().reactors.count(),
        cpu: f64 = used.cpu_percent,
        connections: usize = server.core().client_count(),
        total_connections: u64 = stats.total_connections.load(Ordering::Relaxed),
        routes: usize = server.core().links.count(Kind::Router),
        remotes: usize = server.connections().cluster().map_or(0, |cluster| cluster.peers().len()),
        leafnodes: usize = server.core().links.count(Kind::Leaf),
        in_msgs: i64 = all[0],
        in_bytes: i64 = all[1],
        in_client_msgs: i64 = clients[0],
        in_client_bytes: i64 = clients[1],
        out_msgs: i64 = all[2],
        out_bytes: i64 = all[3],
        out_client_msgs: i64 = clients[2],
        out_client_bytes: i64 = clients[3],
        slow_consumers: u64 = slow.sum(),
        stale_connections: u64 = stale.sum(),
        stalled_clients: i64 = stats.stalled.load(Ordering::Relaxed),
        subscriptions: u32 = u32::try_from(subscriptions).unwrap_or(u32::MAX),
        http_req_stats: BTreeMap<&'static str, u64> = server.monitor.requests(),
        config_load_time: Time = Time::utc(server.core().configured()),
        config_digest: String = o.config_digest.clone(),
        #[serde(skip_serializing_if = "Vec::is_empty")]
        tags: Vec<String> = o.server_tags.clone(),
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        metadata: BTreeMap<String, String> = o.server_metadata.clone(),
        feature_flags: BTreeMap<&'static str, bool> = feature_flags(&o),
        #[serde(skip_serializing_if = "Vec::is_empty")]
        trusted_operators_jwt: Vec<String> = o.operators.iter().map(|o| o.jwt.clone()).collect(),
        #[serde(skip_serializing_if = "Vec::is_empty")]
        trusted_operators_claim: Vec<OperatorClaims> = o
            .operators
            .iter()
            // Decoding cannot fail here: the JWTs were already decoded when the configuration was
            // loaded.
            .filter_map(|operator| decode_operator(&operator.jwt).ok())
            .collect(),
        #[serde(skip_serializing_if = "String::is_empty")]
        system_account: String = server.core().system_account_name(),
        #[serde(skip_serializing_if = "is_default")]
        pinned_account_fails: u64 = stats.pinned_account_fails.load(Ordering::Relaxed),
        #[serde(skip_serializing_if = "Option::is_none")]
        ocsp_peer_cache: Option<OcspPeerCache> = OcspPeerCache::of(server.connections()),
        slow_consumer_stats: ByKind = slow,
        stale_connection_stats: ByKind = stale,
        disk_io_wait_stats: DiskIoWait = DiskIoWait::default(),
        #[serde(skip_serializing_if = "Option::is_none")]
        proxies: Option<Proxies> = o.proxies.as_ref().map(|p| Proxies {
            trusted: p.trusted.iter().map(|key| Proxy { key: key.clone() }).collect(),
        }),
        #[serde(skip_serializing_if = "Option::is_none")]
        tls_cert_not_after: Option<Time> =
            server.connections().tls().and_then(|tls| tls.not_after).map(Time::utc),
        #[serde(flatten)]
        extensions: Extensions = Extensions::of(server, &o),
    }
}

document! {
    /// Fields that the Go server does not have (docs/extensions.md). Each is shown only if its
    /// feature is in use.
    struct Extensions(server: &ServerServices, o: &Options) with {
        let stats = &server.core().stats;
        let [violations, delays, requests] =
            [&stats.read_violations, &stats.rate_limit_delays, &stats.http_gateway_requests]
                .map(|counter| counter.load(Ordering::Relaxed));
        let port = o.http_gateway.port;
    } {
        #[serde(skip_serializing_if = "Option::is_none")]
        read_permissions: Option<Value> =
            o.read_permissions.then(|| json!({"violations": violations})),
        #[serde(skip_serializing_if = "Option::is_none")]
        rate_limits: Option<Value> = (delays > 0).then(|| json!({"delays": delays})),
        #[serde(skip_serializing_if = "Option::is_none")]
        refused_connections: Option<RefusedConnections> = stats.failures.refused_connections(),
        #[serde(skip_serializing_if = "Option::is_none")]
        oidc: Option<OidcStats> = server.core().authenticator().oidc().stats(),
        #[serde(skip_serializing_if = "Option::is_none")]
        http_gateway: Option<Value> =
            port.is_set().then(|| json!({"port": port.configured(), "requests": requests})),
        #[serde(skip_serializing_if = "Option::is_none")]
        cache_memory: Option<MemoryReport> =
            running(server).map(|handle| handle.settings().memory_budget.report()),
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        interventions: BTreeMap<&'static str, u64> = {
            let counts = server.core().account_registry().interventions().counts();
            counts.filter(|(_, count)| *count > 0).collect()
        },
    }
}

/// The counters of the OCSP peer cache.
#[derive(Clone, Debug, Default, Serialize)]
struct OcspPeerCache {
    cache_type: &'static str,
    #[serde(skip_serializing_if = "is_default")]
    cache_hits: i64,
    #[serde(skip_serializing_if = "is_default")]
    cache_misses: i64,
    #[serde(skip_serializing_if = "is_default")]
    cached_responses: i64,
    #[serde(skip_serializing_if = "is_default")]
    cached_revoked_responses: i64,
    #[serde(skip_serializing_if = "is_default")]
    cached_good_responses: i64,
    #[serde(skip_serializing_if = "is_default")]
    cached_unknown_responses: i64,
}

impl OcspPeerCache {
    fn of(server: &ServerConnections) -> Option<OcspPeerCache> {
        let cache = server.ocsp.cache()?;
        let stats = cache.stats()?;
        Some(OcspPeerCache {
            cache_type: cache.kind(),
            cache_hits: stats.hits,
            cache_misses: stats.misses,
            cached_responses: stats.responses,
            cached_revoked_responses: stats.revoked,
            cached_good_responses: stats.good,
            cached_unknown_responses: stats.unknown,
        })
    }
}

/// A counter for each kind of connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ByKind {
    clients: u64,
    routes: u64,
    gateways: u64,
    leafs: u64,
}

impl ByKind {
    /// The counters now.
    pub fn of(counters: &KindCounters) -> ByKind {
        ByKind {
            clients: counters.clients.load(Ordering::Relaxed),
            routes: counters.routes.load(Ordering::Relaxed),
            gateways: counters.gateways.load(Ordering::Relaxed),
            leafs: counters.leafs.load(Ordering::Relaxed),
        }
    }

    /// The sum over all kinds.
    pub fn sum(self) -> u64 {
        [self.routes, self.gateways, self.leafs]
            .iter()
            .fold(self.clients, |a, b| a.saturating_add(*b))
    }
}

/// The Go server's statistics on waiting for its limit of concurrent disk operations. This server
/// has no such limit, so all values are 0.
#[derive(Clone, Copy, Debug, Default, Serialize)]
struct DiskIoWait {
    waiters: i64,
    waits: u64,
    wait_time: u64,
    max_wait_time: u64,
}

document! {
    struct Cluster(o: &Options, name: &str, server: &ServerServices) with {
        let c = &o.cluster;
        let open = server.connections().cluster();
    } {
        #[serde(skip_serializing_if = "String::is_empty")]
        name: String = name.to_owned(),
        #[serde(skip_serializing_if = "String::is_empty")]
        addr: String = c.host.clone(),
        #[serde(skip_serializing_if = "is_default")]
        cluster_port: i64 = listening(c.port, open.map(|open| open.address())),
        #[serde(skip_serializing_if = "is_default")]
        auth_timeout: f64 = c.auth_timeout.as_secs_f64(),
        #[serde(skip_serializing_if = "Vec::is_empty")]
        urls: Vec<String> = hosts(&o.routes),
        #[serde(skip_serializing_if = "is_default")]
        tls_timeout: f64 = c.tls_timeout.as_secs_f64(),
        #[serde(skip_serializing_if = "is_default")]
        tls_required: bool = c.tls.is_some(),
        #[serde(skip_serializing_if = "is_default")]
        tls_verify: bool = c.tls.is_some(),
        #[serde(skip_serializing_if = "is_default")]
        pool_size: i64 = c.pool_size.number(),
        #[serde(skip_serializing_if = "is_default")]
        write_deadline: i64 = nanos(c.write_deadline),
        #[serde(skip_serializing_if = "str::is_empty")]
        write_timeout: &'static str = write_timeout(c.write_timeout),
        #[serde(skip_serializing_if = "Option::is_none")]
        tls_cert_not_after: Option<Time> =
            open.and_then(|open| open.tls()?.not_after()).map(Time::utc),
    }
}

document! {
    struct Gateway(o: &Options, server: &ServerServices) with {
        let g = &o.gateway;
        let open = server.connections().gateways();
    } {
        #[serde(skip_serializing_if = "String::is_empty")]
        name: String = g.name.clone(),
        #[serde(skip_serializing_if = "String::is_empty")]
        host: String = g.host.clone(),
        #[serde(skip_serializing_if = "is_default")]
        port: i64 = listening(g.port, open.map(|open| open.address)),
        #[serde(skip_serializing_if = "is_default")]
        auth_timeout: f64 = g.auth_timeout.as_secs_f64(),
        #[serde(skip_serializing_if = "is_default")]
        tls_timeout: f64 = g.tls_timeout.as_secs_f64(),
        #[serde(skip_serializing_if = "is_default")]
        tls_required: bool = g.tls.is_some(),
        #[serde(skip_serializing_if = "is_default")]
        tls_verify: bool = g.tls.is_some(),
        #[serde(skip_serializing_if = "String::is_empty")]
        advertise: String = g.advertise.clone(),
        #[serde(skip_serializing_if = "is_default")]
        connect_retries: i64 = g.connect_retries,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        gateways: Vec<RemoteGateway> = RemoteGateway::all(o, server.connections()),
        #[serde(skip_serializing_if = "is_default")]
        reject_unknown: bool = g.reject_unknown,
        #[serde(skip_serializing_if = "is_default")]
        // As in the Go server, these two fields show the write settings of the `cluster` block.
        write_deadline: i64 = nanos(o.cluster.write_deadline),
        #[serde(skip_serializing_if = "str::is_empty")]
        write_timeout: &'static str = write_timeout(o.cluster.write_timeout),
        #[serde(skip_serializing_if = "Option::is_none")]
        tls_cert_not_after: Option<Time> =
            open.and_then(|open| open.tls().own.as_ref()?.not_after()).map(Time::utc),
    }
}

document! {
    struct RemoteGateway(r: &RemoteGatewayOptions) {
        name: String = r.name.clone(),
        #[serde(skip_serializing_if = "is_default")]
        tls_timeout: f64 = r.tls_timeout.as_secs_f64(),
        #[serde(skip_serializing_if = "Vec::is_empty")]
        urls: Vec<String> = hosts(&r.urls),
    }
}

document! {
    struct Leaf(o: &Options, server: &ServerServices) with {
        let l = &o.leafnode;
        let acceptor = server.connections().leafnodes().and_then(|leafnodes| leafnodes.acceptor.as_ref());
    } {
        #[serde(skip_serializing_if = "String::is_empty")]
        host: String = l.host.clone(),
        #[serde(skip_serializing_if = "is_default")]
        port: i64 = listening(l.port, acceptor.map(|acceptor| acceptor.address)),
        #[serde(skip_serializing_if = "is_default")]
        auth_timeout: f64 = l.auth_timeout.as_secs_f64(),
        #[serde(skip_serializing_if = "is_default")]
        tls_timeout: f64 = l.tls_timeout.as_secs_f64(),
        #[serde(skip_serializing_if = "is_default")]
        tls_required: bool = l.tls.is_some(),
        #[serde(skip_serializing_if = "is_default")]
        tls_verify: bool = l.tls.as_ref().is_some_and(|t| t.verify),
        #[serde(skip_serializing_if = "Vec::is_empty")]
        remotes: Vec<RemoteLeaf> = l.remotes.iter().map(RemoteLeaf::of).collect(),
        #[serde(skip_serializing_if = "is_default")]
        tls_ocsp_peer_verify: bool = verifies_ocsp(l.tls.as_ref()),
        #[serde(skip_serializing_if = "is_default")]
        // As in the Go server, these two fields show the write settings of the `cluster` block.
        write_deadline: i64 = nanos(o.cluster.write_deadline),
        #[serde(skip_serializing_if = "str::is_empty")]
        write_timeout: &'static str = write_timeout(o.cluster.write_timeout),
        #[serde(skip_serializing_if = "Option::is_none")]
        tls_cert_not_after: Option<Time> = acceptor
            .and_then(|_| server.connections().leafnodes()?.tls().accepted.as_ref()?.not_after())
            .map(Time::utc),
    }
}

document! {
    struct RemoteLeaf(r: &RemoteLeafOptions) with {
        let denies = !r.deny_exports.is_empty() || !r.deny_imports.is_empty();
    } {
        #[serde(skip_serializing_if = "String::is_empty")]
        local_account: String = r.local_account.clone(),
        #[serde(skip_serializing_if = "is_default")]
        tls_timeout: f64 = r.tls_timeout.as_secs_f64(),
        #[serde(skip_serializing_if = "Vec::is_empty")]
        urls: Vec<String> = hosts(&r.urls),
        #[serde(skip_serializing_if = "Option::is_none")]
        deny: Option<DeniedSubjects> = denies
                .then(|| DeniedSubjects { exports: r.deny_exports.clone(), imports: r.deny_imports.clone() }),
        #[serde(skip_serializing_if = "is_default")]
        tls_ocsp_peer_verify: bool = verifies_ocsp(r.tls.as_ref()),
    }
}

#[derive(Clone, Debug, Default, Serialize)]
struct DeniedSubjects {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    exports: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    imports: Vec<String>,
}

document! {
    struct Mqtt(o: &Options, server: &ServerServices) with {
        let m = &o.mqtt;
    } {
        #[serde(skip_serializing_if = "String::is_empty")]
        host: String = m.host.clone(),
        #[serde(skip_serializing_if = "is_default")]
        port: i64 = m.port.configured(),
        #[serde(skip_serializing_if = "String::is_empty")]
        no_auth_user: String = m.no_auth_user.clone(),
        #[serde(skip_serializing_if = "is_default")]
        auth_timeout: f64 = m.auth_timeout.as_secs_f64(),
        #[serde(skip_serializing_if = "is_default")]
        tls_map: bool = maps(m.tls.as_ref()),
        #[serde(skip_serializing_if = "is_default")]
        tls_timeout: f64 = m.tls_timeout.as_secs_f64(),
        #[serde(skip_serializing_if = "Vec::is_empty")]
        tls_pinned_certs: Vec<String> = pinned(m.tls.as_ref()),
        #[serde(skip_serializing_if = "String::is_empty")]
        js_domain: String = m.js_domain.clone(),
        #[serde(skip_serializing_if = "is_default")]
        ack_wait: i64 = m.ack_wait.as_nanos(),
        #[serde(skip_serializing_if = "is_default")]
        max_ack_pending: u16 = m.max_ack_pending,
        #[serde(skip_serializing_if = "is_default")]
        tls_ocsp_peer_verify: bool = verifies_ocsp(m.tls.as_ref()),
        #[serde(skip_serializing_if = "Option::is_none")]
        tls_cert_not_after: Option<Time> =
            server.connections().mqtt().and_then(|hub| hub.tls()?.not_after).map(Time::utc),
    }
}

document! {
    struct Websocket(o: &Options, open: Option<&WebsocketPort>) with {
        let w = &o.websocket;
        let address = open.and_then(WebsocketPort::address);
    } {
        #[serde(skip_serializing_if = "String::is_empty")]
        host: String = w.host.clone(),
        #[serde(skip_serializing_if = "is_default")]
        port: i64 = address.map_or(w.port.configured(), |address| address.port().into()),
        #[serde(skip_serializing_if = "String::is_empty")]
        advertise: String = w.advertise.clone(),
        #[serde(skip_serializing_if = "String::is_empty")]
        no_auth_user: String = w.no_auth_user.clone(),
        #[serde(skip_serializing_if = "String::is_empty")]
        jwt_cookie: String = w.jwt_cookie.clone(),
        #[serde(skip_serializing_if = "is_default")]
        handshake_timeout: i64 = nanos(w.handshake_timeout),
        #[serde(skip_serializing_if = "is_default")]
        auth_timeout: f64 = w.auth_timeout.as_secs_f64(),
        #[serde(skip_serializing_if = "is_default")]
        no_tls: bool = w.no_tls,
        #[serde(skip_serializing_if = "is_default")]
        tls_map: bool = maps(w.tls.as_ref()),
        #[serde(skip_serializing_if = "Vec::is_empty")]
        tls_pinned_certs: Vec<String> = pinned(w.tls.as_ref()),
        #[serde(skip_serializing_if = "is_default")]
        same_origin: bool = w.same_origin,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        allowed_origins: Vec<String> = w.allowed_origins.clone(),
        #[serde(skip_serializing_if = "is_default")]
        compression: bool = w.compression,
        #[serde(skip_serializing_if = "is_default")]
        tls_ocsp_peer_verify: bool = verifies_ocsp(w.tls.as_ref()),
        #[serde(skip_serializing_if = "Option::is_none")]
        tls_cert_not_after: Option<Time> =
            open.and_then(WebsocketPort::tls).and_then(|tls| tls.not_after).map(Time::utc),
    }
}

#[derive(Clone, Debug, Serialize)]
struct Proxies {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    trusted: Vec<Proxy>,
}

#[derive(Clone, Debug, Serialize)]
struct Proxy {
    key: String,
}

impl RemoteGateway {
    /// The configured gateways with their currently known URLs.
    fn all(o: &Options, server: &ServerConnections) -> Vec<RemoteGateway> {
        let mut all: Vec<RemoteGateway> = o.gateway.remotes.iter().map(RemoteGateway::of).collect();
        let known = server.gateways().map(|gateways| gateways.known()).unwrap_or_default();
        for (name, urls) in known {
            if let Some(remote) = all.iter_mut().find(|remote| remote.name == name) {
                remote.urls = urls;
            }
        }
        all
    }
}

/// Returns the bound port if a random port was configured, and otherwise the configured port.
fn listening(port: config::options::listen::Port, address: Option<SocketAddr>) -> i64 {
    match address {
        Some(address) if port.is_random() => address.port().into(),
        _ => port.configured(),
    }
}

fn hosts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(|url| url.host.clone()).collect()
}

fn maps(tls: Option<&TlsOptions>) -> bool {
    tls.is_some_and(|t| t.verify_and_map)
}

fn pinned(tls: Option<&TlsOptions>) -> Vec<String> {
    tls.map_or_else(Vec::new, |t| t.pinned_certs.iter().cloned().collect())
}

fn verifies_ocsp(tls: Option<&TlsOptions>) -> bool {
    tls.and_then(|t| t.ocsp_peer.as_ref()).is_some_and(|peer| peer.verify)
}

fn write_timeout(policy: WriteTimeout) -> &'static str {
    match policy {
        WriteTimeout::Default => "",
        WriteTimeout::Close => "close",
        WriteTimeout::Retry => "retry",
    }
}

/// Messages and bytes received and delivered.
fn traffic(t: &Traffic) -> [i64; 4] {
    let load = |n: &AtomicI64| n.load(Ordering::Relaxed);
    [load(&t.in_messages), load(&t.in_bytes), load(&t.out_messages), load(&t.out_bytes)]
}

/// Returns the messages and bytes received and delivered: in total, and for clients only.
pub fn totals(server: &ServerServices) -> ([i64; 4], [i64; 4]) {
    let stats = &server.core().stats;
    let clients = traffic(&stats.client_traffic);
    let links = traffic(&stats.link_traffic);
    let all = [0, 1, 2, 3].map(|n: usize| clients[n].saturating_add(links[n]));
    (all, clients)
}

/// Takes the snapshot.
pub fn varz(server: &ServerServices) -> Varz {
    Varz::of(server)
}
