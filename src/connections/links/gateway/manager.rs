//! All gateways of this server: the listening port, the thread that dials other clusters, and the
//! routing of replies back to the requesting server.

use crate::links::SetupError;
use crate::links::dial::{DIAL_TIMEOUT, advertised, dial, endpoint, hand_over, is_reported};
use crate::links::tls::LinkTls;
use crate::server::ServerConnections;
use crate::worker::ConnectionOrigin;
use cluster_links::gateways::interest::ANNOUNCES_GATEWAY;
use cluster_links::gateways::replies::{self, HASH_LENGTH};
use cluster_links::gateways::{Dial, Gateways as Engine, Settings};
use nats_base::advertise::join_host_port;
use nats_base::config::options::Options;
use nats_base::identity::name_hash;
use nats_base::info::VERSION;
use nats_base::logging::Level;
use nats_base::tls::TlsError;
use nats_core::delivery::Kind;
use nats_core::peers::link::Link;
use nats_core::server::ServerCore;
use parking_lot::{Condvar, Mutex, RwLock};
use parser::link::Info;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A connection that was dialed, on its way to a reactor.
pub struct DialedGateway {
    /// The engine's dial request.
    pub dial: Dial,
    /// TLS, if it is configured.
    pub tls: Option<Arc<LinkTls>>,
}

struct GatewaysState {
    engine: Engine,
    /// The registered outbound connections, by cluster name.
    outbound: HashMap<String, Arc<Link>>,
    stopped: bool,
}

/// The gateway state that all gateway connections of this server share.
pub struct Gateways {
    state: Mutex<GatewaysState>,
    changed: Condvar,
    started: Instant,
    /// The name of this cluster.
    pub name: String,
    /// Where this server listens for gateways.
    pub address: SocketAddr,
    /// The advertised host and port.
    pub reported_at: (String, i64),
    tls: RwLock<Arc<GatewayTls>>,
    /// See [`replies::prefix`].
    pub reply_prefix: Vec<u8>,
    cluster_hash: String,
    server_hash: String,
}

/// The TLS configurations of the gateway port and of its remotes.
pub struct GatewayTls {
    /// The configuration for inbound connections, and for dialing discovered clusters.
    pub own: Option<Arc<LinkTls>>,
    remotes: HashMap<String, Arc<LinkTls>>,
}

impl GatewayTls {
    /// Builds the TLS configurations from the options.
    ///
    /// # Errors
    /// TLS cannot be used as configured.
    pub fn new(server: &ServerConnections, options: &Options) -> Result<GatewayTls, TlsError> {
        let configured = &options.gateway;
        // `own` is also used to dial discovered clusters, so it must not carry a configured host
        // name.
        let own = configured.tls.as_ref();
        let own = own.map(|tls| LinkTls::new(server, "Gateway", tls, options, &[])).transpose()?;
        let mut remotes = HashMap::new();
        for remote in &configured.remotes {
            // Each remote cluster gets its own TLS configuration, so that a server that is dialed
            // by IP address is verified against a host name of its own cluster.
            if let Some(tls) = remote.tls.as_ref().or(configured.tls.as_ref()) {
                let needs_staple = own.as_ref().is_some_and(LinkTls::staples).then_some("Gateway");
                let tls = LinkTls::connecting(server, Some(tls), &remote.urls, needs_staple)?;
                remotes.insert(remote.name.clone(), Arc::new(tls));
            }
        }
        Ok(GatewayTls { own: own.map(Arc::new), remotes })
    }

    /// Returns the TLS configuration for dialing the cluster `name`.
    pub fn to(&self, name: &str) -> Option<Arc<LinkTls>> {
        self.remotes.get(name).or(self.own.as_ref()).cloned()
    }
}

/// The destination of a routed reply subject (`_GR_.`).
pub enum ReplyRoute<'a> {
    /// The reply is for this server. Holds the original reply subject.
    Here(&'a [u8]),
    /// The reply is for another server of this cluster, which this route leads to.
    There(Arc<Link>),
    /// The reply is for no known server of this cluster.
    Nowhere,
}

impl Gateways {
    /// Creates the gateway state from the options. The port listens at `address`.
    ///
    /// # Errors
    /// TLS cannot be used as configured, or the advertised address is invalid.
    pub fn new(
        server: &ServerConnections,
        options: &Options,
        address: SocketAddr,
    ) -> Result<Gateways, SetupError> {
        let configured = &options.gateway;
        let remotes = configured.remotes.iter();
        let remotes = remotes.map(|r| (r.name.clone(), r.urls.iter().map(endpoint).collect()));
        let remotes = remotes.collect();
        let reported_at = advertised("Gateway", &configured.advertise, &configured.host, address)?;
        let settings = Settings {
            name: configured.name.clone(),
            remotes,
            connect_retries: u32::try_from(configured.connect_retries).unwrap_or(0),
            connect_backoff: configured.connect_backoff,
            reject_unknown: configured.reject_unknown,
        };

        let cluster_hash = name_hash(&configured.name, HASH_LENGTH);
        let server_hash = name_hash(&server.core().info().server_id, HASH_LENGTH);
        let state = GatewaysState {
            engine: Engine::new(settings, server.core().random_below(u64::MAX)),
            outbound: HashMap::new(),
            stopped: false,
        };
        Ok(Gateways {
            state: Mutex::new(state),
            changed: Condvar::new(),
            started: Instant::now(),
            name: configured.name.clone(),
            address,
            reported_at,
            tls: RwLock::new(Arc::new(GatewayTls::new(server, options)?)),
            reply_prefix: replies::prefix(&cluster_hash, &server_hash),
            cluster_hash,
            server_hash,
        })
    }

    /// The TLS configurations for new handshakes.
    pub fn tls(&self) -> Arc<GatewayTls> {
        self.tls.read().clone()
    }

    /// Replaces the TLS configurations for new handshakes.
    pub fn set_tls(&self, tls: GatewayTls) {
        *self.tls.write() = Arc::new(tls);
    }

    /// The advertised `host:port`.
    pub fn url(&self) -> String {
        join_host_port(&self.reported_at.0, self.reported_at.1)
    }

    /// Builds the INFO that this server sends to other clusters.
    pub fn own_info(&self, server: &ServerConnections) -> Info {
        let own = server.core().info();
        let options = server.core().options();
        let peers = server.cluster().map(|cluster| cluster.peers()).unwrap_or_default();
        let mut urls: Vec<String> = peers.into_iter().map(|peer| peer.gateway_url).collect();
        urls.push(self.url());
        urls.retain(|url| !url.is_empty());
        urls.sort();
        urls.dedup();

        let tls = self.tls().own.is_some();
        Info {
            server_id: own.server_id.clone(),
            server_name: options.server_name.clone(),
            version: VERSION.to_owned(),
            proto: crate::links::route::manager::LINK_PROTOCOL,
            host: self.reported_at.0.clone(),
            port: self.reported_at.1,
            headers: own.headers,
            auth_required: !options.gateway.username.is_empty(),
            tls_required: tls,
            tls_verify: tls,
            max_payload: options.max_payload,
            gateway: self.name.clone(),
            gateway_urls: urls,
            gateway_url: self.url(),
            gateway_nrp: true,
            gateway_iom: true,
            link_extensions: true,
            mqtt_shares: true,
            ..Info::default()
        }
    }

    /// Calls the engine that decides which clusters to dial, then wakes the timer thread.
    pub fn with<R>(&self, call: impl FnOnce(&mut Engine, Duration) -> R) -> R {
        let result = call(&mut self.state.lock().engine, self.started.elapsed());
        self.changed.notify_one();
        result
    }

    /// Registers an outbound connection. Returns `false` if the cluster already has an outbound
    /// connection.
    pub fn connected(&self, name: &str, link: &Arc<Link>) -> bool {
        let mut state = self.state.lock();
        if state.outbound.contains_key(name) {
            return false;
        }
        state.outbound.insert(name.to_owned(), link.clone());
        state.engine.connected(name);
        true
    }

    /// Whether the outbound connection to that cluster exists and is not suspect.
    pub fn is_responsive(&self, name: &str) -> bool {
        self.state.lock().outbound.get(name).is_some_and(|link| !link.health.is_suspect())
    }

    /// Reports a closed outbound connection to the engine.
    pub fn ended(&self, name: &str, id: u64) {
        let now = self.started.elapsed();
        let mut state = self.state.lock();
        if state.outbound.get(name).is_some_and(|link| link.id == id) {
            state.outbound.remove(name);
            state.engine.ended(name, now);
        } else if !state.outbound.contains_key(name) {
            state.engine.failed(name, now);
        }
        drop(state);
        self.changed.notify_one();
    }

    /// Returns the outbound connection to the cluster with this name hash.
    pub fn to_cluster(&self, hash: &[u8]) -> Option<Arc<Link>> {
        let state = self.state.lock();
        state.outbound.values().find(|link| link.name_hash.as_bytes() == hash).cloned()
    }

    /// Resolves the destination of a routed reply subject.
    pub(crate) fn route_reply<'a>(&self, server: &ServerCore, subject: &'a [u8]) -> ReplyRoute<'a> {
        let Some(way) = replies::routed_reply(subject) else { return ReplyRoute::Nowhere };
        if way.cluster != self.cluster_hash.as_bytes() {
            return ReplyRoute::Nowhere;
        }
        if way.server == self.server_hash.as_bytes() {
            return ReplyRoute::Here(way.subject);
        }
        let is_it =
            |link: &&Arc<Link>| !link.one_account && link.name_hash.as_bytes() == way.server;
        let routes = server.links.of_kind(Kind::Router);
        routes
            .iter()
            .find(is_it)
            .map_or(ReplyRoute::Nowhere, |link| ReplyRoute::There(link.clone()))
    }

    /// Builds one INFO for each known remote cluster, to send to routes and to other gateways.
    pub fn gossip(&self, server: &ServerCore) -> Vec<Info> {
        let own = server.info().server_id.clone();
        let state = self.state.lock();
        let others = state.engine.others().filter(|(_, urls)| !urls.is_empty());
        others
            .map(|(name, gateway_urls)| Info {
                // A server without gateway support interprets this id as the id of a server that
                // needs no new connection.
                server_id: format!("GW{own}"),
                gateway: name.clone(),
                gateway_urls,
                gateway_cmd: ANNOUNCES_GATEWAY,
                ..Info::default()
            })
            .collect()
    }

    /// The other clusters, each with its known URLs.
    pub fn known(&self) -> Vec<(String, Vec<String>)> {
        self.state.lock().engine.others().map(|(name, urls)| (name.clone(), urls)).collect()
    }

    /// Passes the cluster name and gateway URLs of a received INFO to the engine.
    pub fn told_of(&self, info: &Info, all: bool) -> bool {
        self.with(|engine, now| engine.told_of(&info.gateway, &info.gateway_urls, all, now))
    }

    /// Dials clusters as they become due, until [`Gateways::stop`].
    pub fn run_timers(&self, server: &Arc<ServerConnections>) {
        let mut state = self.state.lock();
        while !state.stopped {
            let due = state.engine.due(self.started.elapsed());
            if !due.is_empty() {
                drop(state);
                due.into_iter().for_each(|due| self.dial_in_thread(server, due));
                state = self.state.lock();
                continue;
            }
            match state.engine.deadline() {
                None => self.changed.wait(&mut state),
                Some(at) => {
                    let until = self.started + at + Duration::from_millis(1);
                    let _timed_out = self.changed.wait_until(&mut state, until);
                }
            }
        }
    }

    /// Stops dialing and ends the timer thread.
    pub fn stop(&self) {
        let mut state = self.state.lock();
        state.engine.stop();
        state.stopped = true;
        drop(state);
        self.changed.notify_all();
    }

    fn dial_in_thread(&self, server: &Arc<ServerConnections>, due: Dial) {
        let own = server.clone();
        let name = due.name.clone();
        let thread = std::thread::Builder::new().name("dial".to_owned());
        let started = thread.spawn(move || {
            if let Some(gateways) = own.gateways() {
                gateways.dial(&own, due);
            }
        });
        if let Err(e) = started {
            log_error!(server.core().log, "No thread to connect to a gateway: {e}");
            self.with(|engine, now| engine.failed(&name, now));
        }
    }

    fn dial(&self, server: &Arc<ServerConnections>, due: Dial) {
        let at = &due.endpoint.address;
        let name = &due.name;
        let kind = if due.explicit { "explicit" } else { "implicit" };
        let attempt = due.attempt;
        let what = format!("{kind} gateway \"{name}\" ({at}) at {at} (attempt {attempt})");
        let reported = is_reported(&server.core().options(), attempt, due.again);
        let log = &server.core().log;
        let if_reported = |level| if reported { level } else { Level::Debug };

        log.at_level(if_reported(Level::Notice), format_args!("Connecting to {what}"));
        match dial(at, server.core().random_below(u64::MAX), DIAL_TIMEOUT) {
            Ok(socket) => {
                let dialed = DialedGateway { tls: self.tls().to(name), dial: due };
                hand_over(server, ConnectionOrigin::Gateway(Some(Box::new(dialed))), socket);
            }
            Err(error) => {
                log.at_level(
                    if_reported(Level::Error),
                    format_args!("Error connecting to {what}: {error}"),
                );
                self.with(|engine, now| engine.failed(name, now));
            }
        }
    }
}
