//! All leafnode connections of this server: the listening port, and the thread that dials the
//! configured remotes.

use super::credentials::log_restrictions;
use crate::links::SetupError;
use crate::links::dial::{DIAL_TIMEOUT, advertised, dial, endpoint, hand_over, is_reported};
use crate::links::proxy::dial_through;
use crate::links::tls::LinkTls;
use crate::server::{HubEvent, ServerConnections};
use crate::worker::ConnectionOrigin;
use cluster_links::Endpoint;
use cluster_links::leafnodes::LOOP_MARK;
use cluster_links::leafnodes::remotes::{Dial, RemoteSettings, Remotes};
use eventloop::Token;
use nats_base::advertise::join_host_port;
use nats_base::closed::ClosedState;
use nats_base::config::options::Options;
use nats_base::config::options::leafnode::RemoteLeafOptions;
use nats_base::config::url::Url;
use nats_base::logging::Level;
use nats_base::tls::TlsError;
use nats_core::account::Account;
use nats_core::server::{Notice, ServerCore};
use parking_lot::{Condvar, Mutex, RwLock};
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The number of random characters after [`LOOP_MARK`].
const MARK_LENGTH: usize = 22;

/// The port for leafnodes.
pub struct Acceptor {
    /// The listen address.
    pub address: SocketAddr,
    /// The advertised host.
    pub host: String,
    /// The advertised port.
    pub port: i64,
}

/// The TLS configurations of the leafnode port and of the remotes.
pub struct LeafTls {
    /// The configuration for accepted connections.
    pub accepted: Option<Arc<LinkTls>>,
    /// The configuration of each remote, in the order of the options.
    remotes: Vec<Option<Arc<LinkTls>>>,
}

impl LeafTls {
    /// Builds the TLS configurations from the options.
    ///
    /// # Errors
    /// TLS cannot be used as configured.
    pub fn new(server: &ServerConnections, options: &Options) -> Result<LeafTls, TlsError> {
        let configured = &options.leafnode;
        let accepted = if configured.port.is_set() { configured.tls.as_ref() } else { None };
        // Stapling does not apply to leafnodes.
        let accepting =
            |tls| LinkTls::accepting(server, tls, &Options { ocsp: None, ..options.clone() });
        let accepted = accepted.map(accepting).transpose()?;

        let mut remotes = Vec::new();
        for remote in &configured.remotes {
            let tls = remote.tls.as_ref();
            let is_secure = remote.urls.iter().any(|url| url.scheme == "wss");
            let connecting = || LinkTls::connecting(server, tls, &remote.urls, None);
            let tls = (tls.is_some() || is_secure).then(connecting).transpose()?;
            remotes.push(tls.map(Arc::new));
        }
        Ok(LeafTls { accepted: accepted.map(Arc::new), remotes })
    }

    /// Whether any remote checks the OCSP status of its hub's certificate.
    pub fn verifies_status(&self) -> bool {
        self.remotes.iter().flatten().any(|tls| tls.verifies_status())
    }
}

impl Acceptor {
    /// The advertised `host:port`.
    pub fn url(&self) -> String {
        join_host_port(&self.host, self.port)
    }
}

/// One configured leafnode remote.
pub struct Remote {
    /// The remote's id, which stays the same when other remotes are added or removed.
    pub id: usize,
    /// The remote's configuration block.
    pub options: RemoteLeafOptions,
    /// TLS, if it is configured.
    pub tls: Option<Arc<LinkTls>>,
}

/// The fields that identify a remote across reloads.
fn identity(options: &RemoteLeafOptions) -> (Vec<String>, &str, &str, &str) {
    let mut urls: Vec<String> = options.urls.iter().map(Url::to_string).collect();
    urls.sort();
    (urls, &options.local_account, &options.credentials, options.nkey.expose())
}

/// Returns whether a connection can stay open after its remote's configuration has changed. TLS
/// changes affect only new handshakes, and the connection handles compression changes itself.
fn keeps_connection(old: &RemoteLeafOptions, new: &RemoteLeafOptions) -> bool {
    let apart = |options: &RemoteLeafOptions| RemoteLeafOptions {
        tls: None,
        tls_timeout: Duration::ZERO,
        urls: Vec::new(),
        compression: Default::default(),
        ..options.clone()
    };
    apart(old) == apart(new)
}

fn reconnect_interval(options: &Options) -> Duration {
    let configured = options.leafnode.reconnect_interval;
    if configured.is_zero() { Duration::from_secs(1) } else { configured }
}

fn settings_of(options: &RemoteLeafOptions) -> RemoteSettings {
    RemoteSettings {
        urls: options.urls.iter().map(endpoint).collect(),
        keeps_order: options.no_randomize,
        discovers: !options.ignore_discovered_servers,
        disabled: options.disabled,
    }
}

impl Remote {
    /// Returns the remote's first URL if that URL is a WebSocket URL. All URLs of the remote are
    /// then WebSocket URLs.
    pub fn websocket(&self) -> Option<&Url> {
        self.options.urls.first().filter(|url| url.is_websocket())
    }
}

/// A connection that was dialed, on its way to a reactor.
pub struct DialedLeaf {
    /// The remote that was dialed.
    pub remote: Arc<Remote>,
    /// The server that was dialed.
    pub endpoint: Endpoint,
    /// See [`Dial::is_probe`].
    pub is_probe: bool,
}

struct Engine {
    remotes: Remotes,
    stopped: bool,
}

/// The state that all leafnode connections of this server share.
pub struct Leafnodes {
    engine: Mutex<Engine>,
    changed: Condvar,
    started: Instant,
    remotes: RwLock<Vec<Arc<Remote>>>,
    /// The reactor index and token of each remote's connection.
    connections: Mutex<HashMap<usize, (usize, Token)>>,
    tls: RwLock<Arc<LeafTls>>,
    /// The port for leafnodes, if there is one.
    pub acceptor: Option<Acceptor>,
    /// This server's loop detection subject for each account.
    marks: Mutex<HashMap<u32, Arc<[u8]>>>,
}

impl Leafnodes {
    /// Creates the leafnode state, or returns `None` if no leafnodes are configured. The port
    /// listens at `address`.
    ///
    /// # Errors
    /// TLS cannot be used as configured.
    pub fn new(
        server: &ServerConnections,
        options: &Options,
        address: Option<SocketAddr>,
    ) -> Result<Option<Leafnodes>, SetupError> {
        let configured = &options.leafnode;
        if address.is_none() && configured.remotes.is_empty() {
            return Ok(None);
        }

        let acceptor = match address {
            None => None,
            Some(address) => {
                let (host, port) =
                    advertised("LeafNode", &configured.advertise, &configured.host, address)?;
                Some(Acceptor { address, host, port })
            }
        };

        let tls = LeafTls::new(server, options)?;
        let mut remotes = Vec::new();
        let mut settings = Vec::new();
        for (at, (remote, tls)) in configured.remotes.iter().zip(&tls.remotes).enumerate() {
            log_restrictions(server.core(), remote);
            settings.push(settings_of(remote));
            remotes.push(Arc::new(Remote { id: at, options: remote.clone(), tls: tls.clone() }));
        }

        let reconnect = reconnect_interval(options);
        let seed = server.core().random_below(u64::MAX);
        let engine = Engine { remotes: Remotes::new(settings, reconnect, seed), stopped: false };
        Ok(Some(Leafnodes {
            engine: Mutex::new(engine),
            changed: Condvar::new(),
            started: Instant::now(),
            remotes: RwLock::new(remotes),
            connections: Mutex::default(),
            tls: RwLock::new(Arc::new(tls)),
            acceptor,
            marks: Mutex::default(),
        }))
    }

    /// The TLS configurations for new handshakes.
    pub fn tls(&self) -> Arc<LeafTls> {
        self.tls.read().clone()
    }

    /// Applies reloaded options: adds and removes remotes, and reconnects those that changed.
    pub fn reconfigure(&self, server: &ServerConnections, options: &Options, tls: LeafTls) {
        let mut closed = Vec::new();
        let now = self.started.elapsed();
        {
            let mut remotes = self.remotes.write();
            let mut engine = self.engine.lock();
            engine.remotes.set_reconnect(reconnect_interval(options));
            let mut next = engine.remotes.next_id();
            let mut left = std::mem::take(&mut *remotes);
            for (options, tls) in options.leafnode.remotes.iter().zip(&tls.remotes) {
                let is_it = |old: &Arc<Remote>| identity(&old.options) == identity(options);
                let known = left.iter().position(is_it).map(|at| left.swap_remove(at));
                let number = known.as_ref().map_or(next, |known| known.id);
                let is_new = known.is_none();
                next += usize::from(is_new);
                let migrated =
                    known.as_ref().is_some_and(|old| old.options.jetstream_cluster_migrate);
                if migrated && !options.jetstream_cluster_migrate {
                    server.hub_event(HubEvent::Up(options.local_account.clone()));
                }

                let stays = known.is_some_and(|old| keeps_connection(&old.options, options));
                if !stays {
                    log_restrictions(server.core(), options);
                    engine.remotes.set(number, settings_of(options), now);
                    // Never close the connection of a new remote. It has no old connection, and may
                    // already be connected when the listed remotes are closed below.
                    if !is_new {
                        closed.push(number);
                    }
                }
                let options = options.clone();
                let tls = tls.clone();
                remotes.push(Arc::new(Remote { id: number, options, tls }));
            }

            for gone in left {
                engine.remotes.remove(gone.id);
                if gone.options.jetstream_cluster_migrate {
                    server.hub_event(HubEvent::Up(gone.options.local_account.clone()));
                }
                closed.push(gone.id);
            }
        }

        *self.tls.write() = Arc::new(tls);
        self.changed.notify_all();
        self.close(server, ClosedState::ClientClosed, |remote_id| closed.contains(&remote_id));
    }

    /// Closes all dialed connections so that they reconnect.
    pub(crate) fn reconnect_all(&self, server: &ServerConnections) {
        self.close(server, ClosedState::ClusterNameConflict, |_| true);
    }

    fn close(
        &self,
        server: &ServerConnections,
        reason: ClosedState,
        closes: impl Fn(usize) -> bool,
    ) {
        for (_, (reactor, token)) in self.connections.lock().iter().filter(|(at, _)| closes(**at)) {
            server.core().notify(*reactor, *token, Notice::Close(reason));
        }
    }

    /// The remote with that number, as it is configured now.
    pub fn remote(&self, remote_id: usize) -> Option<Arc<Remote>> {
        self.remotes.read().iter().find(|remote| remote.id == remote_id).cloned()
    }

    /// Returns the enabled remotes whose connection is missing or suspect.
    pub fn unconnected(&self) -> Vec<Arc<Remote>> {
        let mut remotes = self.remotes.read().clone();
        let engine = self.engine.lock();
        remotes.retain(|it| !it.options.disabled && !engine.remotes.is_connected(it.id));
        remotes
    }

    /// Records the reactor and token of a remote's connection. Returns `false` if a reload has
    /// removed or changed the remote.
    pub(crate) fn record_connection(&self, remote: &Remote, reactor: usize, token: Token) -> bool {
        self.connections.lock().insert(remote.id, (reactor, token));
        self.remote(remote.id).is_some_and(|now| keeps_connection(&now.options, &remote.options))
    }

    /// Forgets the reactor and token of a closed connection.
    pub(crate) fn forget_connection(&self, remote_id: usize, token: Token) {
        let mut connections = self.connections.lock();
        if connections.get(&remote_id).is_some_and(|(_, known)| *known == token) {
            connections.remove(&remote_id);
        }
    }

    /// Calls the engine that decides which remotes to dial, then wakes the timer thread.
    pub fn with<R>(&self, call: impl FnOnce(&mut Remotes, Duration) -> R) -> R {
        let result = call(&mut self.engine.lock().remotes, self.started.elapsed());
        self.changed.notify_one();
        result
    }

    /// See [`Remotes::review`]. A responsive connection does not wake the timer thread.
    pub(super) fn review(&self, remote_id: usize, is_suspect: bool) -> bool {
        let now = self.started.elapsed();
        let is_replaced = self.engine.lock().remotes.review(remote_id, is_suspect, now);
        if is_suspect {
            self.changed.notify_one();
        }
        is_replaced
    }

    /// Returns the URLs at which leafnodes can connect to this server and to other servers of the
    /// cluster.
    pub fn urls(&self, server: &ServerConnections) -> Vec<String> {
        let is_advertised = !server.core().options().leafnode.no_advertise;
        let own = if is_advertised { self.acceptor.as_ref().map(Acceptor::url) } else { None };
        let peers = server.cluster().map(|cluster| cluster.peers()).unwrap_or_default();
        let mut urls: Vec<String> =
            own.into_iter().chain(peers.into_iter().flat_map(|peer| peer.leafnode_urls)).collect();
        urls.sort();
        urls.dedup();
        urls
    }

    /// Returns this server's loop detection subject for the account, creating it on first use.
    pub fn mark(&self, server: &ServerCore, account: &Account) -> Arc<[u8]> {
        let mut marks = self.marks.lock();
        let make = || [LOOP_MARK, server.random_text(MARK_LENGTH).as_bytes()].concat().into();
        marks.entry(account.id).or_insert_with(make).clone()
    }

    /// Dials remotes as they become due, until [`Leafnodes::stop`].
    pub fn run_timers(&self, server: &Arc<ServerConnections>) {
        let mut engine = self.engine.lock();
        while !engine.stopped {
            let due = engine.remotes.due(self.started.elapsed());
            if !due.is_empty() {
                drop(engine);
                due.into_iter().for_each(|due| self.dial_in_thread(server, due));
                engine = self.engine.lock();
                continue;
            }
            match engine.remotes.deadline() {
                None => self.changed.wait(&mut engine),
                Some(at) => {
                    let until = self.started + at + Duration::from_millis(1);
                    let _timed_out = self.changed.wait_until(&mut engine, until);
                }
            }
        }
    }

    /// Stops dialing and ends the timer thread.
    pub fn stop(&self) {
        let mut engine = self.engine.lock();
        engine.remotes.stop();
        engine.stopped = true;
        drop(engine);
        self.changed.notify_all();
    }

    fn dial_in_thread(&self, server: &Arc<ServerConnections>, due: Dial) {
        let own = server.clone();
        let Dial { remote_id, is_probe, .. } = due;
        let thread = std::thread::Builder::new().name("dial".to_owned());
        let started = thread.spawn(move || {
            if let Some(leafnodes) = own.leafnodes() {
                leafnodes.dial(&own, due);
            }
        });
        if let Err(e) = started {
            log_error!(server.core().log, "No thread to connect as a leafnode: {e}");
            self.dial_failed(remote_id, is_probe);
        }
    }

    fn dial_failed(&self, remote_id: usize, is_probe: bool) {
        if is_probe {
            self.with(|remotes, now| remotes.probed(remote_id, false, now));
        } else {
            self.with(|remotes, now| remotes.failed(remote_id, now));
        }
    }

    /// Returns a remote that is to be dialed, and tells JetStream that the remote is down.
    fn begin_dial(&self, server: &ServerConnections, remote_id: usize) -> Option<Arc<Remote>> {
        // Hold the lock until `HubEvent::Down` is sent. Otherwise the `HubEvent::Up` of a
        // concurrent reload could arrive first, and this server would never again become a
        // JetStream leader for the account.
        let remotes = self.remotes.read();
        let remote = remotes.iter().find(|remote| remote.id == remote_id)?;
        if remote.options.jetstream_cluster_migrate {
            let delay = remote.options.jetstream_cluster_migrate_delay;
            server.hub_event(HubEvent::Down(remote.options.local_account.clone(), delay));
        }
        Some(remote.clone())
    }

    fn dial(&self, server: &Arc<ServerConnections>, due: Dial) {
        let remote = if due.is_probe {
            self.remote(due.remote_id)
        } else {
            self.begin_dial(server, due.remote_id)
        };
        let Some(remote) = remote else { return };

        let name = &due.endpoint.address;
        let options = server.core().options();
        let timeout = dial_timeout(&options, &remote.options);
        let log = &server.core().log;
        log_debug!(log, "Trying to connect as leafnode to remote server on \"{name}\"");
        let proxy = &remote.options.proxy;
        let random = server.core().random_below(u64::MAX);
        let dialed = if proxy.url.is_empty() {
            dial(name, random, timeout).map_err(|error| error.to_string())
        } else {
            dial_through(proxy, name, random, timeout)
        };

        match dialed {
            Ok(socket) => {
                let dialed = DialedLeaf { remote, endpoint: due.endpoint, is_probe: due.is_probe };
                hand_over(server, ConnectionOrigin::Leaf(Some(Box::new(dialed))), socket);
            }
            Err(error) => {
                let attempt = due.attempt;
                let text = format_args!(
                    "Error trying to connect as leafnode to remote server \"{name}\" (attempt \
                     {attempt}): {error}"
                );
                let reported = !due.is_probe && is_reported(&options, attempt, due.again);
                log.at_level(if reported { Level::Error } else { Level::Debug }, text);
                self.dial_failed(due.remote_id, due.is_probe);
            }
        }
    }
}

/// Returns the connect timeout of a remote: the remote's own setting, otherwise the setting of the
/// `leafnodes` block, otherwise the default.
fn dial_timeout(options: &Options, remote: &RemoteLeafOptions) -> Duration {
    let configured = [remote.dial_timeout, options.leafnode.dial_timeout];
    configured.into_iter().find(|time| !time.is_zero()).unwrap_or(DIAL_TIMEOUT)
}

#[cfg(test)]
mod tests {
    use super::*;
    use nats_base::logging::Logger;

    #[test]
    fn a_reload_that_disables_cluster_migration_is_not_undone_by_a_concurrent_dial() {
        let with_remote = |jetstream_cluster_migrate| {
            let mut options = Options::default();
            let remote =
                RemoteLeafOptions { jetstream_cluster_migrate, ..RemoteLeafOptions::default() };
            options.leafnode.remotes.push(remote);
            options
        };
        for reloaded in [with_remote(false), Options::default()] {
            let options = Arc::new(Options { no_system_account: true, ..Options::with_defaults() });
            let core = ServerCore::new(options, Arc::new(Logger::new())).expect("a server");
            let server = ServerConnections::new(core).expect("no certificates");
            let leafnodes = Leafnodes::new(&server, &with_remote(true), None).expect("no TLS");
            let leafnodes = Arc::new(leafnodes.expect("a remote"));

            let (sender, events) = std::sync::mpsc::channel();
            let watched = leafnodes.clone();
            let _ = server.on_hub_event.set(Box::new(move |event: HubEvent| {
                assert!(watched.remotes.is_locked(), "a reload could overtake the event");
                let state = if matches!(event, HubEvent::Up(_)) { "up" } else { "down" };
                sender.send(state).expect("a receiver");
            }));

            leafnodes.begin_dial(&server, 0);
            let tls = LeafTls::new(&server, &reloaded).expect("no TLS");
            leafnodes.reconfigure(&server, &reloaded, tls);
            leafnodes.begin_dial(&server, 0);
            assert_eq!(events.try_iter().collect::<Vec<_>>(), ["down", "up"]);
        }
    }

    #[test]
    fn the_dial_timeout_of_a_remote_overrides_the_leafnode_default() {
        for (block, own, seconds) in [(0, 0, 1), (3, 0, 3), (0, 4, 4), (3, 4, 4)] {
            let (mut options, mut remote) = (Options::default(), RemoteLeafOptions::default());
            options.leafnode.dial_timeout = Duration::from_secs(block);
            remote.dial_timeout = Duration::from_secs(own);
            assert_eq!(dial_timeout(&options, &remote), Duration::from_secs(seconds));
        }
    }
}
