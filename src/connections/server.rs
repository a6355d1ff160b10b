//! The server state that connections use: the core, the reactors, the ports and the links.

use super::links::{Cluster, Gateways, Leafnodes};
use super::reactors::Reactors;
use super::worker::ReactorMessage;
use super::{mqtt, websocket};
use eventloop::ListenerId;
use nats_base::config::options::auth::ConnectionType;
use nats_base::config::options::tls::TlsOptions;
use nats_base::info::Info;
use nats_base::ocsp::Ocsp;
use nats_base::tls::TlsError;
use nats_base::tls::{RateLimit, ServerTls};
use nats_core::peers::{ClientShared, Link};
use nats_core::server::ServerCore;
use parking_lot::RwLock;
use parser::compat::json_write;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, mpsc};

/// A port on which the reactors accept connections. The port determines the kind of connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Listener {
    /// For clients.
    Client,
    /// For clients and leafnodes over WebSocket.
    WebSocket,
    /// For servers of the same cluster.
    Route,
    /// For leafnodes.
    Leaf,
    /// For gateways.
    Gateway,
    /// For clients of MQTT.
    Mqtt,
    /// For clients of the HTTP gateway.
    Http,
    /// For clients on the Unix socket.
    Unix,
    /// For clients in a program that embeds the server; there is no listening socket.
    InProcess,
}

impl Listener {
    /// All listeners.
    pub const ALL: [Listener; 9] = [
        Listener::Client,
        Listener::WebSocket,
        Listener::Route,
        Listener::Leaf,
        Listener::Gateway,
        Listener::Mqtt,
        Listener::Http,
        Listener::Unix,
        Listener::InProcess,
    ];

    /// Returns the id by which a reactor knows the listener.
    pub fn id(self) -> ListenerId {
        ListenerId(self as u16)
    }

    /// The listener with that id.
    pub fn of(id: ListenerId) -> Option<Listener> {
        Listener::ALL.into_iter().find(|listener| listener.id() == id)
    }
}

/// The details of a reload that connections need.
pub struct ReloadDetails {
    /// The keys of proxies that are trusted no longer.
    pub untrusted_proxies: Vec<String>,
}

/// An event of a dialed leafnode connection that JetStream needs to know about.
pub enum HubEvent {
    /// The system account is connected. The flag says whether the hub has the same JetStream domain
    /// as this server.
    SharesDomain(bool),
    /// The hub has the same JetStream domain, but this server does not join the hub's meta group,
    /// because streams would be lost.
    ExtensionRefused,
    /// The remote of an account with `jetstream_cluster_migrate` is down. Leadership is transferred
    /// away after this delay.
    Down(String, std::time::Duration),
    /// The account's remote is connected again, or no longer configured.
    Up(String),
}

/// A handler for [`HubEvent`]; it must not block.
pub(crate) type OnHubEvent = Box<dyn Fn(HubEvent) + Send + Sync>;

/// Whether the account of that name has JetStream on this server.
pub(crate) type HasJetStream = Box<dyn Fn(&str) -> bool + Send + Sync>;

/// Whether extending a hub's JetStream domain would lose streams.
pub(crate) type NeedsOwnMetaGroup = Box<dyn Fn() -> bool + Send + Sync>;

/// The connections layer of the server.
pub struct ServerConnections {
    core: Arc<ServerCore>,
    /// The threads that run the connections.
    pub reactors: Arc<Reactors>,
    /// The OCSP status of certificates.
    pub ocsp: Arc<Ocsp>,
    /// An `AccountsChanged` message is pending, so further changes need not send another.
    pub accounts_reported: AtomicBool,
    /// TLS for clients and monitoring.
    tls: RwLock<Option<Arc<ServerTls>>>,
    tls_rate: Option<RateLimit>,
    /// TLS of the HTTP gateway.
    pub http_tls: RwLock<Option<Arc<ServerTls>>>,
    /// The port for clients over WebSocket, if there is one.
    websocket: Option<Arc<websocket::WebsocketPort>>,
    /// The MQTT service, if there is an MQTT port.
    mqtt: Option<Arc<mqtt::MqttService>>,
    /// Routes to other servers, where there is a cluster.
    pub cluster: OnceLock<Arc<Cluster>>,
    /// Leafnode connections, where there are any.
    pub leafnodes: OnceLock<Arc<Leafnodes>>,
    /// Connections to other clusters, where there are gateways.
    pub gateways: OnceLock<Arc<Gateways>>,
    /// Set by the services layer. A leafnode uses it to tell its hub whether an account has
    /// JetStream.
    pub has_jetstream: OnceLock<HasJetStream>,
    /// Set by the services layer.
    pub on_hub_event: OnceLock<OnHubEvent>,
    /// Set by the services layer.
    pub needs_own_meta_group: OnceLock<NeedsOwnMetaGroup>,
}

impl ServerConnections {
    /// Tells JetStream about a leafnode connection to a hub.
    pub(crate) fn hub_event(&self, event: HubEvent) {
        if let Some(on_hub_event) = self.on_hub_event.get() {
            on_hub_event(event);
        }
    }

    /// Prepares the state of the ports, without opening them.
    ///
    /// # Errors
    /// Certificates are unusable.
    pub fn new(core: Arc<ServerCore>) -> Result<Arc<ServerConnections>, TlsError> {
        let options = core.options();
        let ocsp = Ocsp::new(core.log.clone());
        let make_tls = |tls: &Option<TlsOptions>| {
            let Some(tls) = tls else { return Ok(None) };
            let made = ServerTls::new(tls, &options, &ocsp)?;
            match made.staple_error {
                Some(error) => Err(TlsError::Staple(error)),
                None => Ok(Some(Arc::new(made))),
            }
        };

        let tls = make_tls(&options.tls)?;
        let websocket_tls = Some(&options.websocket).filter(|w| w.port.is_set()).map(|w| &w.tls);
        let websocket_tls = websocket_tls.map(make_tls).transpose()?.flatten();
        let websocket = websocket::WebsocketPort::new(&options, websocket_tls);
        let mqtt_tls = Some(&options.mqtt).filter(|m| m.port.is_set()).map(|m| &m.tls);
        let mqtt_tls = mqtt_tls.map(make_tls).transpose()?.flatten();
        let http_tls = RwLock::new(make_tls(&options.http_gateway.tls)?);
        let rate = options.tls.as_ref().map_or(0, |tls| tls.connection_rate_limit);

        let reactors = Arc::new(Reactors::new());
        let _ = core.hooks.notices.set(reactors.clone());
        let server = ServerConnections {
            reactors: reactors.clone(),
            ocsp,
            accounts_reported: AtomicBool::new(false),
            tls: RwLock::new(None),
            tls_rate: RateLimit::new(rate),
            http_tls,
            websocket,
            mqtt: mqtt::MqttService::new(&options, &core.info().server_name, mqtt_tls, reactors),
            cluster: OnceLock::new(),
            leafnodes: OnceLock::new(),
            gateways: OnceLock::new(),
            has_jetstream: OnceLock::new(),
            on_hub_event: OnceLock::new(),
            needs_own_meta_group: OnceLock::new(),
            core,
        };
        server.replace_tls(tls);
        Ok(Arc::new(server))
    }

    /// The layer below.
    pub fn core(&self) -> &Arc<ServerCore> {
        &self.core
    }

    /// Routes to other servers, where there is a cluster.
    pub fn cluster(&self) -> Option<&Arc<Cluster>> {
        self.cluster.get()
    }

    /// Connections to other clusters, where there are gateways.
    pub fn gateways(&self) -> Option<&Arc<Gateways>> {
        self.gateways.get()
    }

    /// The outbound gateway connection to the cluster with that hash.
    pub(crate) fn gateway_to(&self, cluster_hash: &[u8]) -> Option<Arc<Link>> {
        self.gateways()?.to_cluster(cluster_hash)
    }

    /// Leafnode connections, where there are any.
    pub fn leafnodes(&self) -> Option<&Arc<Leafnodes>> {
        self.leafnodes.get()
    }

    /// The port for clients over WebSocket, if there is one.
    pub fn websocket(&self) -> Option<&Arc<websocket::WebsocketPort>> {
        self.websocket.as_ref()
    }

    /// The MQTT service, if there is an MQTT port.
    pub fn mqtt(&self) -> Option<&Arc<mqtt::MqttService>> {
        self.mqtt.as_ref()
    }

    /// TLS for clients and monitoring, where it is configured.
    pub fn tls(&self) -> Option<Arc<ServerTls>> {
        self.tls.read().clone()
    }

    /// Returns the TLS configuration for clients of this connection type.
    pub fn tls_for(&self, kind: ConnectionType) -> Option<Arc<ServerTls>> {
        match kind {
            ConnectionType::Mqtt => self.mqtt.as_ref()?.tls(),
            ConnectionType::Http => self.http_tls.read().clone(),
            _ => self.tls(),
        }
    }

    /// Returns the TLS configurations of all ports that use TLS.
    pub fn all_tls(&self) -> Vec<Arc<ServerTls>> {
        let websocket = self.websocket.as_ref().and_then(|port| port.tls());
        let mqtt = self.mqtt.as_ref().and_then(|hub| hub.tls());
        let links = [
            self.cluster().and_then(|cluster| cluster.tls()),
            self.gateways().and_then(|gateways| gateways.tls().own.clone()),
            self.leafnodes().and_then(|leafnodes| leafnodes.tls().accepted.clone()),
        ];
        let links = links.into_iter().flatten().filter_map(|tls| tls.accepts());
        self.tls()
            .into_iter()
            .chain(websocket)
            .chain(mqtt)
            .chain(links)
            .chain(self.tls_for(ConnectionType::Http))
            .collect()
    }

    /// The limit of TLS handshakes per second, where one is configured.
    pub fn tls_rate(&self) -> Option<&RateLimit> {
        self.tls_rate.as_ref()
    }

    /// Replaces or removes the TLS configuration for new handshakes; established sessions are not
    /// affected.
    pub fn replace_tls(&self, tls: Option<Arc<ServerTls>>) {
        let allow_non_tls = self.core().settings().allow_non_tls;
        self.core().change_info(|info| {
            info.tls_required = tls.is_some() && !allow_non_tls;
            info.tls_verify = tls.as_ref().is_some_and(|tls| tls.verify);
            info.tls_available = tls.is_some() && allow_non_tls;
        });
        *self.tls.write() = tls;
    }

    /// Restarts the cache of the OCSP status of peer certificates.
    pub fn restart_ocsp_cache(&self) {
        let verifies = self.all_tls().iter().any(|tls| tls.verifies_status)
            || self.leafnodes().is_some_and(|leafnodes| leafnodes.tls().verifies_status());
        self.ocsp.restart_cache(&self.core().options(), verifies);
    }

    /// Appends the INFO line for a client; `edit` can modify its fields first.
    pub(crate) fn write_info(
        &self,
        out: &mut Vec<u8>,
        client: &ClientShared,
        edit: &mut dyn FnMut(&mut Info),
    ) {
        let mut info = Info::clone(&self.core().info());
        info.client_id = client.cid;
        info.client_ip = client.peer().ip().to_canonical().to_string();

        if let Some(port) = self.websocket.as_ref()
            && client.is_websocket()
        {
            let tls = port.tls().is_some();
            info.tls_required = tls;
            info.tls_available = tls;
            info.host.clone_from(&port.host);
            info.port = port.address().map_or(0, |address| address.port().into());
            // By default, INFO lists the URLs of the plain client port.
            info.connect_urls = self.websocket_urls();
        }
        if client.kind == ConnectionType::InProcess {
            info.tls_available |= info.tls_required;
            info.tls_required = false;
        }
        if self.core().lifetime.is_lame_duck() {
            // List only the other servers, so that clients move there.
            info.connect_urls =
                self.cluster().map(|c| c.peer_urls(client.is_websocket())).unwrap_or_default();
        }

        edit(&mut info);
        // Serialising a plain structure into memory cannot fail.
        let json = json_write::to_vec(&info).unwrap_or_default();
        parser::encode::info_line(out, &json);
    }

    /// The `connect_urls` for WebSocket clients; empty until another server announces WebSocket
    /// URLs.
    pub fn websocket_urls(&self) -> Vec<String> {
        let others = match self.cluster() {
            Some(_) if !self.core().options().cluster.no_advertise => {
                self.websocket_urls_of_others()
            }
            _ => return Vec::new(),
        };
        // After the last peer has left, still list this server's own URLs. Clients ignore an empty
        // list, and would keep the address of that peer.
        let had_others = self.cluster().is_some_and(|cluster| cluster.had_websocket_peers());
        let own = match &self.websocket {
            Some(port) if had_others || !others.is_empty() => port.connect_urls().to_vec(),
            _ => Vec::new(),
        };
        own.into_iter().chain(others).collect()
    }

    /// Returns the WebSocket URLs of the other servers in the cluster.
    pub(crate) fn websocket_urls_of_others(&self) -> Vec<String> {
        let peers = self.cluster().map(|cluster| cluster.peers()).unwrap_or_default();
        let mut urls: Vec<String> =
            peers.into_iter().flat_map(|peer| peer.ws_connect_urls).collect();
        urls.sort();
        urls.dedup();
        urls
    }

    /// Arranges for links to be notified whenever accounts are added or removed.
    pub fn follow_accounts(self: &Arc<Self>) {
        let server = Arc::downgrade(self);
        self.core().account_registry().on_change(Box::new(move || {
            if let Some(server) = server.upgrade()
                && !server.accounts_reported.swap(true, Ordering::AcqRel)
            {
                server.reactors.notify_all(|| ReactorMessage::AccountsChanged);
            }
        }));
    }

    /// Applies the new options to every connection, and blocks until all reactors are done.
    pub fn reload_connections(&self, reloaded: ReloadDetails) {
        let reloaded = Arc::new(reloaded);
        self.reactors.notify_all(|| ReactorMessage::Reloaded(reloaded.clone()));
        self.await_notices();
    }

    /// Blocks until every reactor has handled the notices and messages that were sent to it so far,
    /// or until the server shuts down. A reactor must not call this method.
    pub fn await_notices(&self) {
        let (done, all_done) = mpsc::channel();
        self.reactors.notify_all(|| ReactorMessage::Barrier(done.clone()));
        drop(done);
        // Each reactor drops its sender when it is done. A reactor that has stopped never does, so
        // check periodically for a shutdown.
        let look_again = std::time::Duration::from_millis(100);
        while all_done.recv_timeout(look_again) != Err(mpsc::RecvTimeoutError::Disconnected)
            && !self.core().lifetime.is_shutting_down()
        {}
    }
}
