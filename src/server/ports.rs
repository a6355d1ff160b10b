//! Opening the ports for WebSocket, MQTT, HTTP and other servers, and starting the threads of
//! links.

use super::{Server, StartError};
use eventloop::{LocalListener, TcpListener};
use nats_base::config::options::Options;
use nats_base::listen::{self, listen};
use nats_base::process::banner;
use nats_connections::links::tls::LinkTls;
use nats_connections::links::{Cluster, Gateways, Leafnodes, route};
use nats_connections::websocket::console;
use std::io;
use std::sync::Arc;

impl Server {
    /// Opens the WebSocket port, if there is one.
    pub(super) fn open_websocket(
        &self,
        options: &Options,
    ) -> Result<Option<TcpListener>, StartError> {
        let Some(port) = self.connections().websocket() else { return Ok(None) };
        let (listener, address) = listen(&port.host, options.websocket.port)
            .map_err(|e| StartError::ListenForClients("websocket connections", e))?;

        let tls = port.tls().is_some();
        let on = listen::host_port(&port.host, address.port());
        self.core().log.lines(banner::websocket_listener(tls, &on));
        if options.websocket.console {
            if cfg!(feature = "console") {
                let scheme = if tls { "https" } else { "http" };
                log_notice!(self.core().log, "The console is at {scheme}://{on}/console");
            } else {
                log_warn!(self.core().log, "{}", console::NOT_BUILT);
            }
        }

        port.listens(address).map_err(StartError::WebsocketAdvertise)?;
        Ok(Some(TcpListener::from_std(listener)))
    }

    /// Opens the Unix socket for clients, if there is one.
    pub(super) fn open_unix_socket(
        &self,
        options: &Options,
    ) -> Result<Option<LocalListener>, StartError> {
        let path = &options.unix_socket;
        if path.is_empty() {
            return Ok(None);
        }
        let listener = LocalListener::bind(path.as_ref())
            .map_err(|e| StartError::UnixSocket(path.clone(), e))?;
        log_notice!(self.core().log, "Listening for clients on Unix socket {path}");
        Ok(Some(listener))
    }

    /// Opens the MQTT port, if there is one.
    pub(super) fn open_mqtt(
        self: &Arc<Server>,
        options: &Options,
    ) -> Result<Option<TcpListener>, StartError> {
        let Some(hub) = self.connections().mqtt() else { return Ok(None) };
        hub.start(self.core())?;
        let host = &options.mqtt.host;
        let (listener, address) = listen(host, options.mqtt.port)
            .map_err(|e| StartError::ListenForClients("MQTT connections", e))?;
        let tls = hub.tls().is_some();
        self.announce_port(banner::Listener::Mqtt { tls }, host, address.port());
        Ok(Some(TcpListener::from_std(listener)))
    }

    /// Opens the port of the HTTP gateway, if there is one.
    pub(super) fn open_http_gateway(
        &self,
        options: &Options,
    ) -> Result<Option<TcpListener>, StartError> {
        let gateway = &options.http_gateway;
        if !gateway.port.is_set() {
            return Ok(None);
        }
        let host = gateway.host_or(&options.host);
        let (listener, address) = listen(host, gateway.port)
            .map_err(|e| StartError::ListenForClients("HTTP clients", e))?;
        let scheme = if gateway.tls.is_some() { "https" } else { "http" };
        let on = listen::host_port(host, address.port());
        log_notice!(self.core().log, "Listening for HTTP clients on {scheme}://{on}");
        Ok(Some(TcpListener::from_std(listener)))
    }

    /// Opens the port for routes, if there is one.
    pub(super) fn open_cluster(
        &self,
        options: &Options,
    ) -> Result<Option<TcpListener>, StartError> {
        let cluster = &options.cluster;
        if !cluster.port.is_set() {
            return Ok(None);
        }

        let (listener, address) = listen(&cluster.host, cluster.port)
            .map_err(|e| StartError::ListenForLinks("router", cluster.port, e))?;

        if options.cluster.name.is_empty() {
            let name = self.core().random_text(22);
            self.core().change_info(|info| info.cluster = name);
        }

        let tls = cluster
            .tls
            .as_ref()
            .map(|tls| LinkTls::new(self.connections(), "Router", tls, options, &options.routes));
        let tls = tls.transpose()?.map(Arc::new);

        let text = &cluster.advertise;
        if !text.is_empty()
            && let Err(e) = nats_base::advertise::parse_host_port(text, address.port())
        {
            return Err(StartError::ClusterAdvertise(text.clone(), e));
        }

        let settings = route::manager::settings(self.connections(), options, address);
        let seed = self.core().random_below(u64::MAX);
        let _ =
            self.connections().cluster.set(Arc::new(Cluster::new(settings, tls, address, seed)));
        Ok(Some(TcpListener::from_std(listener)))
    }

    /// Connects to the other servers of the cluster, if there is one.
    pub(super) fn start_cluster(self: &Arc<Server>) -> io::Result<()> {
        let Some(cluster) = self.connections().cluster.get().cloned() else { return Ok(()) };
        let log = &self.core().log;
        let options = self.core().options();
        log_notice!(log, "Cluster name is {}", self.core().info().cluster);
        if options.cluster.name.is_empty() {
            log_warn!(log, "Cluster name was dynamically generated, consider setting one");
        }
        let port = cluster.address().port();
        self.announce_port(banner::Listener::Route, &options.cluster.host, port);
        let tls = options.cluster.tls.as_ref();
        self.warn_of_insecure_links("routes", tls.is_some_and(|tls| tls.insecure));
        let server = self.clone();
        self.core().lifetime.spawn("cluster", move || cluster.run_timers(server.connections()))
    }

    /// Opens the port for gateways, if there is one.
    pub(super) fn open_gateways(
        &self,
        options: &Options,
    ) -> Result<Option<TcpListener>, StartError> {
        let configured = &options.gateway;
        if !configured.port.is_set() {
            return Ok(None);
        }
        let (listener, address) = listen(&configured.host, configured.port)
            .map_err(|e| StartError::ListenForLinks("gateway", configured.port, e))?;
        let gateways = Gateways::new(self.connections(), options, address)?;
        let _ = self.connections().gateways.set(Arc::new(gateways));
        Ok(Some(TcpListener::from_std(listener)))
    }

    /// Connects to the other clusters.
    pub(super) fn start_gateways(self: &Arc<Server>) -> io::Result<()> {
        let Some(gateways) = self.connections().gateways.get().cloned() else { return Ok(()) };
        let configured = &self.core().options().gateway;
        let name = &gateways.name;
        let url = gateways.url();
        log_notice!(self.core().log, "Gateway name is {name}");
        self.announce_port(banner::Listener::Gateway, &configured.host, gateways.address.port());
        log_notice!(self.core().log, "Address for gateway \"{name}\" is {url}");
        let remotes = configured.remotes.iter().map(|remote| remote.tls.as_ref());
        let insecure = remotes.chain([configured.tls.as_ref()]).flatten().any(|tls| tls.insecure);
        self.warn_of_insecure_links("gateways", insecure);
        let server = self.clone();
        self.core().lifetime.spawn("gateways", move || gateways.run_timers(server.connections()))
    }

    /// Opens the port for leafnodes, if there is one.
    pub(super) fn open_leafnodes(
        &self,
        options: &Options,
    ) -> Result<Option<TcpListener>, StartError> {
        let configured = &options.leafnode;
        let opened = configured.port.is_set().then(|| listen(&configured.host, configured.port));
        let opened = opened
            .transpose()
            .map_err(|e| StartError::ListenForLinks("leafnode", configured.port, e))?;
        let address = opened.as_ref().map(|(_, address)| *address);
        if let Some(leafnodes) = Leafnodes::new(self.connections(), options, address)? {
            let _ = self.connections().leafnodes.set(Arc::new(leafnodes));
        }
        Ok(opened.map(|(listener, _)| TcpListener::from_std(listener)))
    }

    /// Connects to the hubs of this server's leafnode remotes.
    pub(super) fn start_leafnodes(self: &Arc<Server>) -> io::Result<()> {
        let Some(leafnodes) = self.connections().leafnodes.get().cloned() else { return Ok(()) };
        let options = self.core().options();
        if let Some(acceptor) = &leafnodes.acceptor {
            let (host, port) = (&options.leafnode.host, acceptor.address.port());
            self.announce_port(banner::Listener::Leafnode, host, port);
        }
        let remotes = options.leafnode.remotes.iter().filter_map(|remote| remote.tls.as_ref());
        let mut remotes = remotes.chain(&options.leafnode.tls);
        self.warn_of_insecure_links("leafnodes", remotes.any(|tls| tls.insecure));
        let server = self.clone();
        self.core().lifetime.spawn("leafnodes", move || leafnodes.run_timers(server.connections()))
    }

    /// Starts leafnode support when a reload configures the first remotes.
    ///
    /// # Errors
    /// TLS cannot be used as configured, or a thread cannot be started.
    pub fn become_leafnode(self: &Arc<Server>, options: &Options) -> Result<(), StartError> {
        if let Some(leafnodes) = Leafnodes::new(self.connections(), options, None)? {
            let _ = self.connections().leafnodes.set(Arc::new(leafnodes));
            self.start_leafnodes()?;
        }
        Ok(())
    }

    /// Logs that a port is open.
    pub(super) fn announce_port(&self, listener: banner::Listener, host: &str, port: u16) {
        self.core().log.lines([banner::listening(listener, &listen::host_port(host, port))]);
    }

    /// Warns that certificate verification is disabled for this kind of link.
    pub(super) fn warn_of_insecure_links(&self, what: &str, insecure: bool) {
        if insecure {
            log_warn!(
                self.core().log,
                "TLS certificate chain and hostname of solicited {what} will not be verified. DO NOT USE IN \
                 PRODUCTION!"
            );
        }
    }
}
