//! The leafnode connections of this server as a whole: the port that accepts them, and a thread that connects
//! to the servers that this one is a leafnode of (spec 05 §8.2).

use super::dialing::{DIAL_TIMEOUT, dial};
use super::proxy::dial_through;
use super::tls::LinkTls;
use crate::base::advertise::{join_host_port, parse_host_port};
use crate::base::closed::ClosedState;
use crate::base::config::options::Options;
use crate::base::config::options::leafnode::RemoteLeafOptions;
use crate::base::config::url::Url;
use crate::connections::server::{HubEvent, ServerConnections};
use crate::connections::worker::Message;
use crate::core::account::Account;
use crate::core::server::Notice;
use cluster::links::Endpoint;
use cluster::links::leafnodes::LOOP_MARK;
use cluster::links::leafnodes::remotes::{Dial, Place, Remotes};
use eventloop::{TcpStream, Token};
use parking_lot::{Condvar, Mutex, RwLock};
use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Letters and digits behind [`LOOP_MARK`].
const MARK_LENGTH: usize = 22;

/// The port for leafnodes.
pub struct Acceptor {
    /// Where it listens.
    pub address: SocketAddr,
    /// The host that it is told to be at.
    pub host: String,
    /// The port that it is told to be at.
    pub port: i64,
}

/// TLS as it is configured.
pub struct LeafTls {
    /// For connections that are accepted.
    pub accepted: Option<Arc<LinkTls>>,
    /// For those to each remote, in the order of the configuration.
    remotes: Vec<Option<Arc<LinkTls>>>,
}

impl LeafTls {
    /// What the options ask for.
    ///
    /// # Errors
    /// The text for the operator.
    pub fn new(server: &ServerConnections, options: &Options) -> Result<LeafTls, String> {
        let configured = &options.leafnode;
        let accepted = configured.tls.as_ref().filter(|_| configured.port.is_set());
        let accepted = accepted.map(|tls| LinkTls::accepting(server, tls, options)).transpose()?;
        let mut remotes = Vec::new();
        for remote in &configured.remotes {
            let tls = remote.tls.as_ref();
            let is_secure = remote.urls.iter().any(|url| url.scheme == "wss");
            let connecting = || LinkTls::connecting(tls, &remote.urls);
            let tls = (tls.is_some() || is_secure).then(connecting).transpose()?;
            remotes.push(tls.map(Arc::new));
        }
        Ok(LeafTls { accepted: accepted.map(Arc::new), remotes })
    }
}

impl Acceptor {
    /// `host:port`, for others.
    pub fn url(&self) -> String {
        join_host_port(&self.host, self.port)
    }
}

/// A place in the configuration that this server connects to.
pub struct Remote {
    /// Its number, which stays the same when others come or go.
    pub place: usize,
    /// Its block.
    pub options: RemoteLeafOptions,
    /// TLS, if it is configured.
    tls: Option<Arc<LinkTls>>,
}

/// What makes a remote the same one in another configuration.
fn identity(options: &RemoteLeafOptions) -> (Vec<String>, &str, &str, &str) {
    let mut urls: Vec<String> = options.urls.iter().map(Url::to_string).collect();
    urls.sort();
    (urls, &options.local_account, &options.credentials, options.nkey.expose())
}

/// Whether a connection can stay although the block has changed: certificates are for handshakes to come.
fn keeps_connection(old: &RemoteLeafOptions, new: &RemoteLeafOptions) -> bool {
    let apart = |options: &RemoteLeafOptions| RemoteLeafOptions {
        tls: None,
        tls_timeout: Duration::ZERO,
        urls: Vec::new(),
        ..options.clone()
    };
    apart(old) == apart(new)
}

fn reconnect_interval(options: &Options) -> Duration {
    let configured = options.leafnode.reconnect_interval;
    if configured.is_zero() { Duration::from_secs(1) } else { configured }
}

fn place(options: &RemoteLeafOptions) -> Place {
    Place {
        urls: options.urls.iter().map(endpoint).collect(),
        keeps_order: options.no_randomize,
        discovers: !options.ignore_discovered_servers,
        disabled: options.disabled,
    }
}

impl Remote {
    /// Its first URL, if it is reached over WebSocket; all of them are then.
    pub fn websocket(&self) -> Option<&Url> {
        self.options.urls.first().filter(|url| url.is_websocket())
    }
}

/// A connection that was dialed, on its way to a reactor.
pub struct DialedLeaf {
    /// What it is for.
    pub remote: Arc<Remote>,
    /// The server that was dialed.
    pub endpoint: Endpoint,
    /// TLS, if it is configured.
    pub tls: Option<Arc<LinkTls>>,
}

struct Engine {
    remotes: Remotes,
    stopped: bool,
}

/// See the module.
pub struct Leafnodes {
    engine: Mutex<Engine>,
    changed: Condvar,
    started: Instant,
    remotes: RwLock<Vec<Arc<Remote>>>,
    /// Which reactor has the connection to a place, and under which name.
    connections: Mutex<HashMap<usize, (usize, Token)>>,
    tls: RwLock<Arc<LeafTls>>,
    /// The port for leafnodes, if there is one.
    pub acceptor: Option<Acceptor>,
    /// By which this server knows, in each account, that a connection leads back to it.
    marks: Mutex<HashMap<u32, Arc<[u8]>>>,
}

fn endpoint(url: &Url) -> Endpoint {
    let user = url.user.as_ref().map(|user| {
        let password = user.password.as_ref().map_or("", |password| password.expose());
        (user.name.clone(), password.to_owned())
    });
    Endpoint { address: url.host.clone(), user }
}

impl Leafnodes {
    /// What the options ask for, if they do. `address` is where the port listens.
    ///
    /// # Errors
    /// TLS cannot be used as configured.
    pub fn new(
        server: &ServerConnections,
        options: &Options,
        address: Option<SocketAddr>,
    ) -> Result<Option<Leafnodes>, String> {
        let configured = &options.leafnode;
        if address.is_none() && configured.remotes.is_empty() {
            return Ok(None);
        }
        let acceptor = match address {
            None => None,
            Some(address) => {
                let (mut host, mut port) = (configured.host.clone(), i64::from(address.port()));
                if !configured.advertise.is_empty() {
                    let text = &configured.advertise;
                    (host, port) = parse_host_port(text, address.port())
                        .map_err(|e| format!("invalid leafnode advertise value {text}: {e}"))?;
                }
                Some(Acceptor { address, host, port })
            }
        };
        let tls = LeafTls::new(server, options)?;
        let (mut remotes, mut places) = (Vec::new(), Vec::new());
        for (at, (remote, tls)) in configured.remotes.iter().zip(&tls.remotes).enumerate() {
            places.push(place(remote));
            let (options, tls) = (remote.clone(), tls.clone());
            remotes.push(Arc::new(Remote { place: at, options, tls }));
        }
        let reconnect = reconnect_interval(options);
        let seed = server.random_below(u64::MAX);
        let engine = Engine { remotes: Remotes::new(places, reconnect, seed), stopped: false };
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

    /// TLS for handshakes to come.
    pub fn tls(&self) -> Arc<LeafTls> {
        self.tls.read().clone()
    }

    /// Other options hold from now on: remotes come and go, and those that have changed are connected anew.
    pub fn reconfigure(&self, server: &ServerConnections, options: &Options, tls: LeafTls) {
        let mut closed = Vec::new();
        let now = self.started.elapsed();
        {
            let mut remotes = self.remotes.write();
            let mut engine = self.engine.lock();
            engine.remotes.set_reconnect(reconnect_interval(options));
            let mut next = 1 + remotes.iter().map(|remote| remote.place).max().unwrap_or(0);
            next = next.max(engine.remotes.places());
            let before = std::mem::take(&mut *remotes);
            let mut left: Vec<Arc<Remote>> = before;
            for (options, tls) in options.leafnode.remotes.iter().zip(&tls.remotes) {
                let is_it = |old: &Arc<Remote>| identity(&old.options) == identity(options);
                let known = left.iter().position(is_it).map(|at| left.swap_remove(at));
                let number = known.as_ref().map_or(next, |known| known.place);
                next += usize::from(known.is_none());
                let stays = known.is_some_and(|old| keeps_connection(&old.options, options));
                if !stays {
                    engine.remotes.set(number, place(options), now);
                    closed.push(number);
                }
                let (options, tls) = (options.clone(), tls.clone());
                remotes.push(Arc::new(Remote { place: number, options, tls }));
            }
            for gone in left {
                engine.remotes.remove(gone.place);
                if gone.options.jetstream_cluster_migrate {
                    server.hub_event(HubEvent::Up(gone.options.local_account.clone()));
                }
                closed.push(gone.place);
            }
        }
        *self.tls.write() = Arc::new(tls);
        self.changed.notify_all();
        let connections = self.connections.lock();
        for (reactor, token) in closed.iter().filter_map(|place| connections.get(place)) {
            if let Some(reactor) = server.reactors.get(*reactor) {
                reactor.send(Message::Notice(*token, Notice::Close(ClosedState::ClientClosed)));
            }
        }
    }

    /// A connection to that place is in the hands of that reactor. `false` if nobody wants it any more.
    pub fn place(&self, remote: &Remote, reactor: usize, token: Token) -> bool {
        self.connections.lock().insert(remote.place, (reactor, token));
        let remotes = self.remotes.read();
        let now = remotes.iter().find(|now| now.place == remote.place);
        now.is_some_and(|now| keeps_connection(&now.options, &remote.options))
    }

    /// It has ended.
    pub fn displace(&self, place: usize, token: Token) {
        let mut connections = self.connections.lock();
        if connections.get(&place).is_some_and(|(_, known)| *known == token) {
            connections.remove(&place);
        }
    }

    /// Calls the engine of the servers to connect to.
    pub fn with<R>(&self, call: impl FnOnce(&mut Remotes, Duration) -> R) -> R {
        let result = call(&mut self.engine.lock().remotes, self.started.elapsed());
        self.changed.notify_one();
        result
    }

    /// Where leafnodes can connect: here, and to other servers of the cluster.
    pub fn urls(&self, server: &ServerConnections) -> Vec<String> {
        let own = self.acceptor.as_ref().map(Acceptor::url);
        let own = own.filter(|_| !server.options().leafnode.no_advertise);
        let peers = server.cluster().map(|cluster| cluster.peers()).unwrap_or_default();
        let mut urls: Vec<String> =
            own.into_iter().chain(peers.into_iter().flat_map(|peer| peer.leafnode_urls)).collect();
        urls.sort();
        urls.dedup();
        urls
    }

    /// By which this server knows that a connection of the account leads back to it.
    pub fn mark(&self, server: &ServerConnections, account: &Account) -> Arc<[u8]> {
        let mut marks = self.marks.lock();
        let make = || [LOOP_MARK, server.random_text(MARK_LENGTH).as_bytes()].concat().into();
        marks.entry(account.id).or_insert_with(make).clone()
    }

    /// Connects when it is time, until [`Leafnodes::stop`].
    pub fn keep_time(&self, server: &Arc<ServerConnections>) {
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

    /// Connects to nobody any more.
    pub fn stop(&self) {
        let mut engine = self.engine.lock();
        engine.remotes.stop();
        engine.stopped = true;
        drop(engine);
        self.changed.notify_all();
    }

    fn dial_in_thread(&self, server: &Arc<ServerConnections>, due: Dial) {
        let (own, place) = (server.clone(), due.place);
        let thread = std::thread::Builder::new().name("dial".to_owned());
        let started = thread.spawn(move || {
            if let Some(leafnodes) = own.leafnodes() {
                leafnodes.dial(&own, due);
            }
        });
        if let Err(e) = started {
            server.log.errorf(format_args!("No thread to connect as a leafnode: {e}"));
            self.with(|remotes, now| remotes.failed(place, now));
        }
    }

    fn dial(&self, server: &Arc<ServerConnections>, due: Dial) {
        let found = self.remotes.read().iter().find(|remote| remote.place == due.place).cloned();
        let Some(remote) = found else { return };
        if remote.options.jetstream_cluster_migrate && due.attempt > 1 {
            let (account, delay) = (
                remote.options.local_account.clone(),
                remote.options.jetstream_cluster_migrate_delay,
            );
            server.hub_event(HubEvent::Down(account, delay));
        }
        let (name, options) = (&due.endpoint.address, server.options());
        let configured = [remote.options.dial_timeout, options.leafnode.dial_timeout];
        let timeout = configured.into_iter().find(|time| !time.is_zero()).unwrap_or(DIAL_TIMEOUT);
        server
            .log
            .debugf(format_args!("Trying to connect as leafnode to remote server on \"{name}\""));
        let (proxy, random) = (&remote.options.proxy, server.random_below(u64::MAX));
        let dialed = if proxy.url.is_empty() {
            dial(name, random, timeout, |_| false)
        } else {
            dial_through(proxy, name, random, timeout)
        };
        match dialed {
            Ok((stream, address)) => {
                let (endpoint, tls) = (due.endpoint, remote.tls.clone());
                let dialed = DialedLeaf { remote, endpoint, tls };
                let index = server.reactors.choose();
                match server.reactors.get(index) {
                    Some(reactor) if !server.is_shutting_down() => {
                        let stream = TcpStream::from_std(stream);
                        reactor.send(Message::AdoptLeaf(Box::new(dialed), stream, address));
                    }
                    _ => server.reactors.release(index),
                }
            }
            Err(error) => {
                let attempt = due.attempt;
                let text = format_args!(
                    "Error trying to connect as leafnode to remote server \"{name}\" (attempt \
                     {attempt}): {error}"
                );
                let every = u32::try_from(options.connect_error_reports).unwrap_or(1).max(1);
                if attempt == 1 || attempt.is_multiple_of(every) {
                    server.log.errorf(text);
                } else {
                    server.log.debugf(text);
                }
                self.with(|remotes, now| remotes.failed(due.place, now));
            }
        }
    }
}
