//! All routes of this server: the route engine behind a lock, and the thread that runs its timers.
//!
//! Connections call [`Cluster::with`] during the handshake and when they close, never for a
//! message. The engine's commands for other connections are carried out by their reactors
//! ([`ReactorMessage::RunCommands`]).

use crate::links::dial::{
    DIAL_TIMEOUT, DialError, connect_to_any, endpoint, hand_over, is_reported, resolve,
};
use crate::links::gateway::manager::Gateways;
use crate::links::tls::LinkTls;
use crate::server::ServerConnections;
use crate::worker::{ConnectionOrigin, ReactorMessage};
use cluster_links::compression::{DEFAULT_THRESHOLDS, Mode};
use cluster_links::gateways::interest::ANNOUNCES_GATEWAY;
use cluster_links::routes::{Command, Dial, Effect, Peer, Routes, Settings};
use cluster_links::{ConnectionId, Endpoint};
use eventloop::Token;
use nats_base::advertise::connect_urls;
use nats_base::config::options::Options;
use nats_base::config::options::auth::SubjectPermission;
use nats_base::config::options::compression::{CompressionMode, CompressionOptions};
use nats_base::info::{RUNTIME, VERSION};
use nats_base::logging::Level;
use nats_base::process::host::interface_addresses;
use nats_core::server::ServerCore;
use parking_lot::{Condvar, Mutex, RwLock};
use parser::compat::json_read::SubjectLists;
use parser::link::Info;
use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The protocol level that this server announces to peers: it supports accounts and message
/// tracing.
pub(crate) const LINK_PROTOCOL: i64 = 3;

/// The first protocol level with message tracing.
pub(crate) const TRACES_SINCE: i64 = 3;

struct Engine {
    routes: Routes,
    /// The reactor index and token of each connection.
    places: HashMap<ConnectionId, (usize, Token)>,
    /// When the timer thread next wakes up.
    wakes_at: Option<Duration>,
    stopped: bool,
}

/// The route state that all route connections of this server share.
pub struct Cluster {
    engine: Mutex<Engine>,
    changed: Condvar,
    started: Instant,
    /// Where this server listens for routes.
    address: SocketAddr,
    /// The client URLs of the other servers: for the client port, and for WebSocket.
    peer_urls: Mutex<[BTreeSet<String>; 2]>,
    /// Whether another server has ever announced a WebSocket URL.
    had_websocket_peers: AtomicBool,
    settings: RwLock<Arc<Settings>>,
    tls: RwLock<Option<Arc<LinkTls>>>,
}

/// A route that was dialed, on its way to a reactor.
pub struct DialedRoute {
    /// The engine's dial request.
    pub dial: Dial,
    /// The name that was dialed.
    pub name: String,
}

/// Returns the configured compression mode, or `unset` if there is none.
pub(crate) fn mode(options: &CompressionOptions, unset: Mode) -> Mode {
    match options.mode {
        CompressionMode::Unset | CompressionMode::Named(_) => unset,
        CompressionMode::NotSupported => Mode::NotSupported,
        CompressionMode::Off => Mode::Off,
        CompressionMode::Accept => Mode::Accept,
        CompressionMode::S2Auto => Mode::Auto,
        CompressionMode::S2Uncompressed => Mode::Uncompressed,
        CompressionMode::S2Fast => Mode::Fast,
        CompressionMode::S2Better => Mode::Better,
        CompressionMode::S2Best => Mode::Best,
    }
}

/// Returns the round-trip time thresholds for `s2_auto`, configured or default.
pub(crate) fn thresholds(options: &CompressionOptions) -> Vec<Duration> {
    let nanos = options.rtt_thresholds.iter().map(|t| u64::try_from(t.as_nanos()).unwrap_or(0));
    let configured: Vec<Duration> = nanos.map(Duration::from_nanos).collect();
    if configured.is_empty() { DEFAULT_THRESHOLDS.to_vec() } else { configured }
}

/// Converts a permission to the allow and deny lists of an INFO.
pub(crate) fn lists(permission: Option<&SubjectPermission>) -> Option<SubjectLists> {
    permission.map(|permission| SubjectLists {
        allow: permission.allow.clone().unwrap_or_default(),
        deny: permission.deny.clone(),
    })
}

/// Returns the URLs at which clients can connect to this server.
fn own_connect_urls(server: &ServerCore, options: &Options) -> Vec<String> {
    if options.no_client_port {
        return Vec::new();
    }
    let port = server.address().map_or(0, |address| address.port());
    let interfaces = interface_addresses();
    // The advertised address was validated at startup.
    let Ok(found) = connect_urls(&options.client_advertise, &options.host, port, &interfaces)
    else {
        return Vec::new();
    };
    if found.is_unresolved {
        log_error!(server.log, "Address {:?} can not be resolved properly", options.host);
    }
    found.urls
}

/// Builds the route engine's settings from the options.
pub fn settings(server: &ServerConnections, options: &Options, address: SocketAddr) -> Settings {
    let own = server.core().info();
    let cluster = &options.cluster;
    let mut host = cluster.host.clone();
    let mut port = i64::from(address.port());
    let mut ip = String::new();
    if !cluster.advertise.is_empty()
        && let Ok(advertised) =
            nats_base::advertise::parse_host_port(&cluster.advertise, address.port())
    {
        (host, port) = advertised;
        ip = format!("nats-route://{}/", nats_base::advertise::join_host_port(&host, port));
    }

    let permissions = cluster.permissions.as_ref();
    let tls = cluster.tls.is_some();
    // Peers pass these URLs on to their clients, so `no_advertise` withholds them.
    let connect_urls =
        if cluster.no_advertise { Vec::new() } else { own_connect_urls(server.core(), options) };
    let info = Info {
        server_id: own.server_id.clone(),
        server_name: own.server_name.clone(),
        version: VERSION.to_owned(),
        proto: LINK_PROTOCOL,
        go: RUNTIME.to_owned(),
        host,
        port,
        headers: own.headers,
        auth_required: !cluster.username.is_empty(),
        tls_required: tls,
        tls_verify: tls,
        max_payload: options.max_payload,
        jetstream: own.jetstream,
        ip,
        cluster: if cluster.name.is_empty() { &own.cluster } else { &cluster.name }.clone(),
        cluster_dynamic: options.cluster.name.is_empty(),
        domain: own.domain.clone(),
        leafnode_urls: match server.leafnodes().and_then(|it| it.acceptor.as_ref()) {
            Some(acceptor) if !options.leafnode.no_advertise => vec![acceptor.url()],
            _ => Vec::new(),
        },
        connect_urls,
        ws_connect_urls: match server.websocket() {
            Some(port) if !cluster.no_advertise => port.connect_urls().to_vec(),
            _ => Vec::new(),
        },
        gateway_url: server.gateways().map(|gateways| gateways.url()).unwrap_or_default(),
        import: lists(permissions.and_then(|p| p.import.as_ref())),
        export: lists(permissions.and_then(|p| p.export.as_ref())),
        lnoc: true,
        lnocu: true,
        ln: true,
        link_extensions: true,
        mqtt_shares: true,
        route_pool_size: cluster.pool_size.connections().unwrap_or(0),
        ..Info::default()
    };

    let mut pinned_accounts = cluster.pinned_accounts.clone();
    let system = server.core().system_account_name();
    if cluster.pool_size.connections().is_some()
        && !system.is_empty()
        && !pinned_accounts.contains(&system)
    {
        pinned_accounts.push(system);
    }
    let user = (!cluster.username.is_empty())
        .then(|| (cluster.username.clone(), cluster.password.expose().to_owned()));
    Settings {
        info,
        pool_size: cluster.pool_size.number(),
        pinned_accounts,
        routes: options.routes.iter().map(endpoint).collect(),
        user,
        connect_retries: u32::try_from(cluster.connect_retries).unwrap_or(0),
        connect_backoff: cluster.connect_backoff,
        compression: mode(&cluster.compression, Mode::Accept),
        thresholds: thresholds(&cluster.compression),
    }
}

impl Cluster {
    /// Creates the route state of a server that listens for routes at `address`.
    pub fn new(
        settings: Settings,
        tls: Option<Arc<LinkTls>>,
        address: SocketAddr,
        seed: u64,
    ) -> Cluster {
        let engine = Engine {
            routes: Routes::new(settings.clone(), seed),
            places: HashMap::new(),
            wakes_at: None,
            stopped: false,
        };
        Cluster {
            engine: Mutex::new(engine),
            changed: Condvar::new(),
            started: Instant::now(),
            address,
            peer_urls: Mutex::default(),
            had_websocket_peers: AtomicBool::new(false),
            settings: RwLock::new(Arc::new(settings)),
            tls: RwLock::new(tls),
        }
    }

    /// Where this server listens for routes.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Calls the engine under its lock, then carries out the resulting effects.
    pub fn with<R>(
        &self,
        server: &Arc<ServerConnections>,
        call: impl FnOnce(&mut Routes, Duration) -> R,
    ) -> R {
        let now = self.started.elapsed();
        let (result, effects, woken) = {
            let mut engine = self.engine.lock();
            let result = call(&mut engine.routes, now);
            let effects = engine.routes.take_effects();
            let deadline = engine.routes.deadline();
            if deadline.is_some_and(|at| engine.wakes_at.is_none_or(|wakes| at < wakes)) {
                self.changed.notify_one();
            }
            let place = |effect: &Effect| match effect {
                Effect::Wake(id) => engine.places.get(id).copied(),
                _ => None,
            };
            let woken: Vec<(usize, Token)> = effects.iter().filter_map(place).collect();
            (result, effects, woken)
        };

        for (reactor, token) in woken {
            server.reactors.send_to(reactor, ReactorMessage::RunCommands(token));
        }
        for effect in effects {
            match effect {
                Effect::Wake(_) => {}
                Effect::Dial(dial, endpoint) => dial_in_thread(server, dial, endpoint),
                Effect::Joined(_) => {
                    self.peers_changed(server);
                    if let Some(gateways) = server.gateways() {
                        self.announce_gateways(server, gateways);
                    }
                }
                Effect::Left(_) | Effect::Leaving(_) => self.peers_changed(server),
                Effect::Named(name) => {
                    log_notice!(server.core().log, "Cluster name updated to {name}");
                    server.core().change_info(|info| info.cluster = name);
                    if let Some(leafnodes) = server.leafnodes() {
                        // Reconnect to the hubs, because they have recorded this server's interest
                        // under the old cluster name.
                        leafnodes.reconnect_all(server);
                    }
                }
                Effect::Gateway(info) => match server.gateways() {
                    Some(_) if info.gateway_cmd != ANNOUNCES_GATEWAY => {
                        log_error!(
                            server.core().log,
                            "Unknown command {} from server {}",
                            info.gateway_cmd,
                            info.server_id
                        )
                    }
                    Some(gateways) => {
                        gateways.told_of(&info, false);
                    }
                    None => log_error!(
                        server.core().log,
                        "Received information about gateway {:?} from a route, but gateway is not \
                         configured",
                        info.gateway
                    ),
                },
            }
        }
        result
    }

    /// Sends the known gateways to the other servers of the cluster.
    pub(crate) fn announce_gateways(&self, server: &Arc<ServerConnections>, gateways: &Gateways) {
        let mut lines = Vec::new();
        for info in gateways.gossip(server.core()) {
            parser::link::encode::info_line(&mut lines, &info.encode());
        }
        if !lines.is_empty() {
            self.with(server, |routes, _| routes.notify_all(&lines));
        }
    }

    /// Sends updated connect URLs to clients, gateways and leafnodes after a server joined or left.
    fn peers_changed(&self, server: &Arc<ServerConnections>) {
        if server.gateways().is_some() || server.leafnodes().is_some() {
            server.reactors.notify_all(|| ReactorMessage::PeersChanged);
        }

        let options = server.core().options();
        // Hold the lock to the end, so that the INFO for clients is built from the latest list.
        let mut known = self.peer_urls.lock();
        let mut urls: [BTreeSet<String>; 2] = Default::default();
        if !options.cluster.no_advertise {
            for peer in self.peers() {
                urls[0].extend(peer.connect_urls);
                urls[1].extend(peer.ws_connect_urls);
            }
        }

        if urls != *known {
            self.had_websocket_peers.fetch_or(!urls[1].is_empty(), Ordering::Relaxed);
            let own = own_connect_urls(server.core(), &options);
            let others: Vec<String> =
                urls[0].iter().filter(|url| !own.contains(url)).cloned().collect();
            server.core().change_info(|info| info.connect_urls = [own, others].concat());
            server.reactors.notify_all(|| ReactorMessage::InfoChanged);
            *known = urls;
        }
    }

    /// Returns the client URLs of the other servers, for WebSocket or for the client port.
    pub(crate) fn peer_urls(&self, websocket: bool) -> Vec<String> {
        let [plain, over_websocket] = &*self.peer_urls.lock();
        let urls = if websocket { over_websocket } else { plain };
        urls.iter().cloned().collect()
    }

    /// Whether another server has ever announced a WebSocket URL.
    pub(crate) fn had_websocket_peers(&self) -> bool {
        self.had_websocket_peers.load(Ordering::Relaxed)
    }

    /// Records the reactor and token of a connection.
    pub(crate) fn record_connection(&self, id: ConnectionId, reactor: usize, token: Token) {
        self.engine.lock().places.insert(id, (reactor, token));
    }

    /// Removes a closed connection from the engine.
    pub fn closed(&self, server: &Arc<ServerConnections>, id: ConnectionId) {
        self.engine.lock().places.remove(&id);
        let foreign = server.core().links.foreign_servers();
        self.with(server, |routes, now| {
            routes.set_foreign(foreign);
            routes.closed(id, now);
        });
    }

    /// The current route settings.
    pub fn settings(&self) -> Arc<Settings> {
        self.settings.read().clone()
    }

    /// The TLS configuration for new handshakes, if routes use TLS.
    pub fn tls(&self) -> Option<Arc<LinkTls>> {
        self.tls.read().clone()
    }

    /// Applies reloaded options.
    pub fn reconfigure(
        &self,
        server: &Arc<ServerConnections>,
        options: &Options,
        tls: Option<Arc<LinkTls>>,
    ) {
        let settings = settings(server, options, self.address);
        *self.tls.write() = tls;
        *self.settings.write() = Arc::new(settings.clone());
        self.with(server, |routes, now| routes.reconfigure(settings, now));
        self.peers_changed(server);
    }

    /// Takes the engine's pending commands for a connection.
    pub fn take_commands(&self, id: ConnectionId) -> Vec<Command> {
        self.engine.lock().routes.take_commands(id)
    }

    /// Returns whether this server solicits the connection's peer, and whether that route is
    /// configured.
    pub fn is_solicited(&self, id: u64) -> (bool, bool) {
        self.engine.lock().routes.is_solicited(ConnectionId(id))
    }

    /// Returns the information that a server of the cluster has announced about itself.
    pub fn peer(&self, server_id: &str) -> Option<Peer> {
        self.engine.lock().routes.peer(server_id).cloned()
    }

    /// Announces lame duck mode to the other servers.
    pub fn lame_duck(&self, server: &Arc<ServerConnections>) {
        self.with(server, |routes, _| routes.lame_duck());
    }

    /// The servers of the cluster that this server has routes to.
    pub fn peers(&self) -> Vec<Peer> {
        self.engine.lock().routes.peers().cloned().collect()
    }

    /// The addresses of the configured routes that are down.
    pub fn unconnected(&self) -> Vec<String> {
        self.engine.lock().routes.unconnected()
    }

    /// Runs the engine's timers until [`Cluster::stop`].
    pub fn run_timers(&self, server: &Arc<ServerConnections>) {
        loop {
            self.with(server, |routes, now| routes.tick(now));
            let mut engine = self.engine.lock();
            if engine.stopped {
                return;
            }
            engine.wakes_at = engine.routes.deadline();
            match engine.wakes_at {
                None => self.changed.wait(&mut engine),
                Some(at) => {
                    let until = self.started + at + Duration::from_millis(1);
                    let _timed_out = self.changed.wait_until(&mut engine, until);
                }
            }
            engine.wakes_at = Some(Duration::ZERO);
        }
    }

    /// Stops dialing and ends the timer thread.
    pub fn stop(&self) {
        let mut engine = self.engine.lock();
        engine.routes.stop();
        engine.stopped = true;
        drop(engine);
        self.changed.notify_all();
    }
}

/// Dials another server on a new thread.
fn dial_in_thread(server: &Arc<ServerConnections>, dialed: Dial, endpoint: Endpoint) {
    let own = server.clone();
    let again = dialed.clone();
    let thread = std::thread::Builder::new().name("dial".to_owned());
    let started = thread.spawn(move || dial_route(&own, dialed, &endpoint));
    if let Err(e) = started
        && let Some(cluster) = server.cluster()
    {
        log_error!(server.core().log, "No thread to connect to a route: {e}");
        cluster.with(server, |routes, now| routes.dial_failed(&again, now));
    }
}

fn dial_route(server: &Arc<ServerConnections>, wanted: Dial, endpoint: &Endpoint) {
    let Some(cluster) = server.cluster() else { return };
    let name = &endpoint.address;
    log_debug!(server.core().log, "Trying to connect to route on {name}");
    let port = cluster.address.port();
    let own = interface_addresses();
    let is_own =
        |address: &SocketAddr| address.port() == port && own.contains(&address.ip().to_canonical());

    let random = server.core().random_below(u64::MAX);
    let connected = resolve(name, is_own).and_then(|found| {
        let socket = connect_to_any(found.clone(), random, DIAL_TIMEOUT);
        socket.map(|socket| (socket, found)).map_err(DialError::Connect)
    });
    match connected {
        Ok((socket, mut others)) => {
            // Report the name's other addresses to the engine. Leave out those of the other IP
            // version, which lead to the same servers.
            others.retain(|other| *other != socket.1 && other.is_ipv4() == socket.1.is_ipv4());
            if !others.is_empty() {
                let others: Vec<String> = others.iter().map(SocketAddr::to_string).collect();
                cluster.with(server, |routes, now| routes.resolved(&wanted, others, now));
            }
            let dialed = DialedRoute { dial: wanted, name: name.clone() };
            hand_over(server, ConnectionOrigin::Route(Some(Box::new(dialed))), socket);
        }
        Err(error) => {
            let attempt = wanted.attempt;
            let text =
                format_args!("Error trying to connect to route (attempt {attempt}): {error}");
            // A name that resolves only to this server is logged at debug level, because it is
            // normal for a server to be listed in its own routes. The name may resolve to more
            // addresses later.
            let reported = error != DialError::OnlyItself
                && is_reported(&server.core().options(), attempt, wanted.again);
            server.core().log.at_level(if reported { Level::Error } else { Level::Debug }, text);
            cluster.with(server, |routes, now| match error {
                DialError::OnlyItself => routes.dial_found_itself(&wanted, now),
                _ => routes.dial_failed(&wanted, now),
            });
        }
    }
}
