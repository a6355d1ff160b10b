//! The service that runs on a reactor: the connections of all kinds, and the thread's delivery
//! context.

use crate::client::{Client, TIMER_PULLS};
use crate::http;
use crate::links::gateway::connection::Gateway;
use crate::links::gateway::manager::DialedGateway;
use crate::links::leafnode::connection::{Leaf, UpgradedConnection};
use crate::links::leafnode::manager::DialedLeaf;
use crate::links::route::connection::Route;
use crate::links::route::manager::DialedRoute;
use crate::links::state::LinkState;
use crate::mqtt::{self, ReactorContext};
use crate::server::{Listener, ReloadDetails, ServerConnections};
use crate::websocket::frames::Frames;
use crate::websocket::pre_connect::PreConnect;
use crate::websocket::upgrade::{Protocol, Upgrade};
use eventloop::{
    Cause, Core, DeadlineAction, Egress, Handshake, Input, Io, Limits, ListenerId, Recovery,
    Service, Stall, Taken, TcpStream, Token,
};
use nats_base::closed::ClosedState;
use nats_base::config::options::auth::ConnectionType;
use nats_base::logging::{ConnectionKind, ConnectionLabel, Level};
use nats_base::tls::verifier::{self, Refusal};
use nats_core::account::TrafficBatch;
use nats_core::delivery::Fanout;
use nats_core::peers::ClientShared;
use nats_core::server::{Notice, ServerCore, millis};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

/// Input of at least this size is timed.
const TIMED_INPUT_BYTES: usize = 4 * 1024;
/// Input that takes this long to process is logged.
const SLOW_INPUT: Duration = Duration::from_secs(2);

/// The messages that other threads send to a reactor.
pub enum ReactorMessage {
    /// Take over a socket that was accepted or dialed.
    Adopt(ConnectionOrigin, TcpStream, SocketAddr),
    /// The cluster has commands for a route.
    RunCommands(Token),
    /// A link has interest changes to send.
    SendInterest(Token),
    /// The server's INFO for clients has changed.
    InfoChanged,
    /// Servers have joined or left the cluster.
    PeersChanged,
    /// Accounts were added or removed.
    AccountsChanged,
    /// A notice for one connection of any kind.
    Notice(Token, Notice),
    /// The result of a TLS handshake step run on another thread, with any certificate refusal.
    HandshakeStepped(Token, Handshake, Refusal),
    /// The options have changed.
    Reloaded(Arc<ReloadDetails>),
    /// The reactor drops the sender, which shows that it has handled all earlier messages.
    Barrier(mpsc::Sender<()>),
    /// An event for an MQTT connection.
    Mqtt(Token, Box<mqtt::Event>),
    /// Announce lame duck mode to one client.
    AnnounceLameDuck(Token),
    /// Stop accepting clients, and announce lame duck mode to the connected ones.
    LameDuck,
    /// Stop accepting gateways, and close the inbound ones.
    CloseInboundGateways,
    /// End the pull requests that would be lost with their connections.
    EndPulls,
    /// Close all connections and stop the reactor.
    Shutdown,
}

/// A connection of any kind.
pub enum Connection {
    /// A client.
    Client(Box<Client>),
    /// A client that speaks MQTT.
    Mqtt(Box<mqtt::Connection>),
    /// A client that speaks HTTP.
    Http(Box<http::Connection>),
    /// A WebSocket connection before its upgrade.
    Opening(Box<PreConnect>),
    /// A server of the same cluster.
    Route(Box<Route>),
    /// A leafnode, or a hub of which this server is a leafnode.
    Leaf(Box<Leaf>),
    /// A server of another cluster.
    Gateway(Box<Gateway>),
}

impl Connection {
    /// Runs `act` on the connection's `Client`, if it has one.
    fn with_client(&mut self, io: &mut Io<'_>, act: impl FnOnce(&mut Client, &mut Io<'_>)) {
        match self {
            Connection::Client(client) => act(client, io),
            Connection::Mqtt(connection) => connection.with_client(io, act),
            Connection::Http(connection) => connection.with_client(io, act),
            Connection::Opening(_)
            | Connection::Route(_)
            | Connection::Leaf(_)
            | Connection::Gateway(_) => {}
        }
    }

    /// Returns the connection's `Client`, if it has one. Unlike `with_client`, this gives an MQTT
    /// or HTTP connection no chance to react to what the caller does.
    fn client(&mut self) -> Option<&mut Client> {
        match self {
            Connection::Client(client) => Some(client),
            Connection::Mqtt(connection) => Some(connection.client()),
            Connection::Http(connection) => Some(connection.client()),
            Connection::Opening(_)
            | Connection::Route(_)
            | Connection::Leaf(_)
            | Connection::Gateway(_) => None,
        }
    }

    /// Returns the connection's `LinkState`, if it leads to another server.
    fn link(&mut self) -> Option<&mut LinkState> {
        match self {
            Connection::Route(route) => Some(&mut route.link_state),
            Connection::Leaf(leaf) => Some(&mut leaf.link_state),
            Connection::Gateway(gateway) => Some(&mut gateway.link_state),
            Connection::Client(_)
            | Connection::Mqtt(_)
            | Connection::Http(_)
            | Connection::Opening(_) => None,
        }
    }

    /// Handles a notice from another thread.
    fn notice(&mut self, io: &mut Io<'_>, notice: Notice) {
        match (self, notice) {
            (Connection::Route(route), Notice::PasswordChecked(matches)) => {
                route.password_checked(io, matches)
            }
            (Connection::Gateway(gateway), Notice::PasswordChecked(matches)) => {
                gateway.password_checked(io, matches)
            }
            (Connection::Mqtt(connection), Notice::Close(ClosedState::DuplicateClientId)) => {
                connection.close_for_takeover(io)
            }
            (Connection::Leaf(leaf), notice) => leaf.notice(io, notice),
            (client, notice) => client.with_client(io, |c, io| c.notice(io, notice)),
        }
    }
}

/// The source of a new connection. For a link, `Some` means that this server dialed it, and `None`
/// that this server accepted it.
pub enum ConnectionOrigin {
    /// A client, accepted by one of the client listeners.
    Client(Listener),
    /// A server of the same cluster.
    Route(Option<Box<DialedRoute>>),
    /// A leafnode, or a hub of which this server is a leafnode.
    Leaf(Option<Box<DialedLeaf>>),
    /// A server of another cluster.
    Gateway(Option<Box<DialedGateway>>),
}

impl ConnectionOrigin {
    /// Returns the origin of a connection that `listener` has accepted.
    pub(super) fn of(listener: Listener) -> ConnectionOrigin {
        match listener {
            Listener::Route => ConnectionOrigin::Route(None),
            Listener::Leaf => ConnectionOrigin::Leaf(None),
            Listener::Gateway => ConnectionOrigin::Gateway(None),
            Listener::Client
            | Listener::WebSocket
            | Listener::Mqtt
            | Listener::Http
            | Listener::Unix
            | Listener::InProcess => ConnectionOrigin::Client(listener),
        }
    }
}

/// Creates the state machine of a new connection.
type ConnectionFactory = Box<dyn FnOnce(&mut Io<'_>) -> Connection>;

fn accept_client(
    server: Arc<ServerConnections>,
    listener: Listener,
    index: usize,
    peer: SocketAddr,
    io: &mut Io<'_>,
) -> Connection {
    if listener == Listener::WebSocket
        && let Some(port) = server.websocket().cloned()
    {
        return Connection::Opening(Box::new(PreConnect::accepted(server, port, index, peer, io)));
    }

    let service = if listener == Listener::Mqtt { server.mqtt().cloned() } else { None };
    let kind = if service.is_some() { ConnectionKind::Mqtt } else { ConnectionKind::Client };
    let cid = server.core().next_cid();
    let settings = server.core().settings();
    let label = ConnectionLabel::new(kind, peer, None, cid);
    let shared =
        ClientShared::new(server.core().clone(), cid, peer, io.egress().clone(), index, label);
    let shared = Arc::new(match listener {
        _ if service.is_some() => shared.connected_by(ConnectionType::Mqtt),
        Listener::Http => shared.connected_by(ConnectionType::Http),
        Listener::InProcess => shared.connected_by(ConnectionType::InProcess),
        _ => shared,
    });

    let room = server.core().client_opened(&shared);
    if let Some(service) = service {
        Connection::Mqtt(Box::new(mqtt::Connection::accepted(
            server, service, shared, &settings, room, io,
        )))
    } else if listener == Listener::Http {
        Connection::Http(Box::new(http::Connection::accepted(server, shared, &settings, room, io)))
    } else {
        Connection::Client(Box::new(Client::accepted(server, shared, &settings, room, None, io)))
    }
}

/// Returns the output limits for a link; a peer that falls further behind is disconnected. `own` is
/// the write deadline from the link's configuration block; zero selects the server's write
/// deadline.
fn link_limits(server: &ServerCore, own: Duration) -> Limits {
    const MAX_PENDING_BYTES: usize = 256 * 1024 * 1024;
    let deadline = if own.is_zero() { server.options().write_deadline } else { own };
    Limits { max_pending_bytes: MAX_PENDING_BYTES, write_deadline_ms: millis(deadline) }
}

/// A reactor's part of the server.
pub struct Worker {
    server: Arc<ServerConnections>,
    index: usize,
    fanout: Fanout,
    traffic: TrafficBatch,
    /// The buffer for an MQTT client's message during delivery.
    message: Vec<u8>,
}

/// A buffer for messages that has grown larger than this is not kept.
const KEPT_MESSAGE_BYTES: usize = 64 * 1024;

impl Worker {
    /// The worker of reactor `index`.
    pub fn new(server: Arc<ServerConnections>, index: usize) -> Worker {
        let drop_when_gated = server.core().settings().drop_when_gated;
        let seed = server.core().random_below(u64::MAX);
        Worker {
            server,
            index,
            fanout: Fanout::new(seed, drop_when_gated),
            traffic: TrafficBatch::default(),
            message: Vec::new(),
        }
    }

    /// Returns the resources that an MQTT connection borrows.
    fn reactor_context(&mut self) -> ReactorContext<'_> {
        if self.message.capacity() > KEPT_MESSAGE_BYTES {
            self.message = Vec::new();
        }
        let Worker { fanout, traffic, message, .. } = self;
        ReactorContext { fanout, traffic, message }
    }

    /// Takes over a socket, and starts the kind of connection that `origin` specifies.
    fn adopt(
        &self,
        core: &mut Core<Worker>,
        origin: ConnectionOrigin,
        stream: TcpStream,
        peer: SocketAddr,
    ) {
        let peer = SocketAddr::new(peer.ip().to_canonical(), peer.port());
        let Some((limits, make)) = self.prepare(origin, peer) else {
            return self.server.reactors.release(self.index);
        };
        // Disable Nagle's algorithm; a failure is no reason to refuse the connection.
        let _ = stream.set_nodelay(true);
        if let Err(e) = core.adopt(stream, limits, make) {
            self.server.reactors.release(self.index);
            log_error!(
                self.server.core().log,
                "Connection from {peer} could not be registered: {e}"
            );
        }
    }

    /// Returns the output limits of a new connection, and the function that creates its state
    /// machine. Returns `None` if the server no longer accepts such connections.
    pub(super) fn prepare(
        &self,
        origin: ConnectionOrigin,
        peer: SocketAddr,
    ) -> Option<(Limits, ConnectionFactory)> {
        let server = self.server.clone();
        let index = self.index;
        let options = server.core().options();
        if server.core().is_shutting_down() {
            return None;
        }

        let link_limits = |write_deadline| link_limits(self.server.core(), write_deadline);
        Some(match origin {
            ConnectionOrigin::Route(dialed) => {
                let cluster = server.cluster()?.clone();
                let make = move |io: &mut Io<'_>| {
                    let route = Route::new(server, cluster, index, peer, dialed, io);
                    Connection::Route(Box::new(route))
                };
                (link_limits(options.cluster.write_deadline), Box::new(make))
            }
            ConnectionOrigin::Leaf(dialed) => {
                let leafnodes = server.leafnodes()?.clone();
                let make = move |io: &mut Io<'_>| {
                    let leaf = Leaf::new(server, leafnodes, index, peer, dialed, None, io);
                    Connection::Leaf(Box::new(leaf))
                };
                (link_limits(options.leafnode.write_deadline), Box::new(make))
            }
            ConnectionOrigin::Gateway(dialed) => {
                let gateways = server.gateways()?.clone();
                let make = move |io: &mut Io<'_>| {
                    let gateway = Gateway::new(server, gateways, index, peer, dialed, io);
                    Connection::Gateway(Box::new(gateway))
                };
                (link_limits(options.gateway.write_deadline), Box::new(make))
            }
            ConnectionOrigin::Client(listener) => {
                let settings = server.core().settings();
                let limits = Limits {
                    max_pending_bytes: settings.max_pending_bytes,
                    write_deadline_ms: settings.write_deadline_ms,
                };
                let make = move |io: &mut Io<'_>| accept_client(server, listener, index, peer, io);
                (limits, Box::new(make))
            }
        })
    }

    /// Stops accepting clients.
    fn stop_listening(&self, core: &mut Core<Worker>) {
        for listener in Listener::ALL {
            if matches!(ConnectionOrigin::of(listener), ConnectionOrigin::Client(_)) {
                core.unlisten(listener.id());
            }
        }
    }

    /// Creates the client or leafnode connection for an accepted WebSocket upgrade.
    fn upgraded(&self, opening: &mut PreConnect, io: &mut Io<'_>, upgrade: Upgrade) -> Connection {
        let server = self.server.clone();
        io.add_layer(Box::new(Frames::new(upgrade.framing, upgrade.response)));

        if upgrade.protocol == Protocol::Leafnode
            && let Some(leafnodes) = server.leafnodes().cloned()
        {
            io.egress().set_limits(link_limits(
                server.core(),
                server.core().options().leafnode.write_deadline,
            ));
            let upgraded = UpgradedConnection {
                deflates: upgrade.framing.deflate,
                tls: opening.tls.take(),
                proxied: opening.proxied,
            };
            let leaf =
                Leaf::new(server, leafnodes, self.index, opening.peer, None, Some(upgraded), io);
            return Connection::Leaf(Box::new(leaf));
        }

        // Let delivering threads frame the output themselves. This is not done for leafnodes,
        // because they may add a compression layer below the frames.
        if let Some(framer) = upgrade.framing.framer() {
            io.set_framer(framer);
        }

        let cid = server.core().next_cid();
        let peer = opening.peer;
        let service =
            if upgrade.protocol == Protocol::Mqtt { server.mqtt().cloned() } else { None };
        let (kind, connected_by) = match service {
            Some(_) => (ConnectionKind::MqttWebSocket, ConnectionType::MqttWs),
            None => (ConnectionKind::WebSocket, ConnectionType::Websocket),
        };
        let label = ConnectionLabel::new(kind, peer, upgrade.forwarded_for, cid);
        let egress = io.egress().clone();
        let shared = ClientShared::new(server.core().clone(), cid, peer, egress, self.index, label);
        let shared = Arc::new(shared.connected_by(connected_by));
        if let Some(address) = opening.proxied {
            shared.set_proxied(address);
        }
        if let Some(tls) = opening.tls.take() {
            shared.set_tls(tls);
        }

        let room = server.core().client_opened(&shared);
        let settings = server.core().settings();
        if let Some(service) = service {
            let made =
                mqtt::Connection::accepted(server.clone(), service, shared, &settings, room, io);
            return Connection::Mqtt(Box::new(made));
        }
        let client = Client::accepted(server.clone(), shared, &settings, room, upgrade.cookies, io);
        Connection::Client(Box::new(client))
    }
}

impl Service for Worker {
    type Conn = Connection;
    type Message = ReactorMessage;

    fn accepted(
        &mut self,
        core: &mut Core<Worker>,
        listener: ListenerId,
        stream: TcpStream,
        peer: SocketAddr,
    ) {
        let Some(origin) = Listener::of(listener).map(ConnectionOrigin::of) else { return };
        let index = self.server.reactors.choose();
        if index == self.index {
            return self.adopt(core, origin, stream, peer);
        }
        match self.server.reactors.get(index) {
            Some(reactor) => reactor.send(ReactorMessage::Adopt(origin, stream, peer)),
            None => self.server.reactors.release(index),
        }
    }

    fn accept_failed(&mut self, listener: ListenerId, error: &io::Error, pause: Duration) {
        let websocket =
            if listener == Listener::WebSocket.id() { self.server.websocket() } else { None };
        let address = websocket.map_or(self.server.core().address(), |port| port.address());
        let address = address.map(|a| a.to_string()).unwrap_or_default();
        let text = nats_base::process::errno::error_text(error);
        if websocket.is_some() {
            return log_error!(
                self.server.core().log,
                "websocket: Accept error: accept tcp {address}: accept4: {text}; retrying in {}ms",
                pause.as_millis()
            );
        }
        log_error!(
            self.server.core().log,
            "Temporary Client Accept Error(accept tcp {address}: accept4: {text}), sleeping {}ms",
            pause.as_millis()
        );
    }

    fn input(&mut self, conn: &mut Connection, io: &mut Io<'_>, input: &mut Input<'_>) -> Taken {
        let taken = match conn {
            Connection::Client(c) => {
                // Small input is never slow, and reading the clock costs more than a small command.
                let long = input.bytes().len() >= TIMED_INPUT_BYTES;
                let began = long.then(Instant::now);
                let taken = c.input(&mut self.fanout, &mut self.traffic, io, input);
                if let Some(took) = began.map(|began| began.elapsed())
                    && took >= SLOW_INPUT
                {
                    c.slow_read(took);
                }
                taken
            }
            Connection::Route(route) => route.input(&mut self.fanout, io, input),
            Connection::Leaf(leaf) => leaf.input(&mut self.fanout, io, input),
            Connection::Gateway(gateway) => gateway.input(&mut self.fanout, io, input),
            Connection::Mqtt(connection) => {
                connection.input(&mut self.reactor_context(), io, input)
            }
            Connection::Http(connection) => {
                connection.input(&mut self.fanout, &mut self.traffic, io, input.bytes())
            }
            Connection::Opening(opening) => {
                let (taken, upgrade) = opening.input(io, input.bytes());
                if let Some(upgrade) = upgrade {
                    let client = self.upgraded(opening, io, upgrade);
                    *conn = client;
                }
                taken
            }
        };
        // Count now instead of at the end of the pass: a publisher that has received its PONG must
        // find its messages in its account's counters.
        self.fanout.count_forwarded();
        taken
    }

    fn handshake(&mut self, token: Token, handshake: Handshake) {
        let server = self.server.clone();
        let index = self.index;
        let stepped = self.server.ocsp.step_handshake(handshake, move |handshake, refusal| {
            server
                .reactors
                .send_to(index, ReactorMessage::HandshakeStepped(token, handshake, refusal));
        });
        if let Err(e) = stepped {
            log_error!(self.server.core().log, "No thread for handshakes: {e}");
        }
    }

    fn secured(
        &mut self,
        conn: &mut Connection,
        io: &mut Io<'_>,
        session: &eventloop::rustls::CommonState,
    ) {
        match conn {
            Connection::Client(c) => c.secured(io, session),
            Connection::Mqtt(connection) => {
                connection.with_client(io, |client, io| client.secured(io, session));
            }
            Connection::Http(connection) => connection.client().secured(io, session),
            Connection::Opening(opening) => opening.secured(session),
            Connection::Route(route) => route.secured(io, session),
            Connection::Leaf(leaf) => leaf.secured(io, session),
            Connection::Gateway(gateway) => gateway.secured(io, session),
        }
    }

    fn timer(&mut self, conn: &mut Connection, io: &mut Io<'_>, kind: u8) {
        match conn {
            Connection::Client(c) if kind == TIMER_PULLS => {
                c.pulls_timer(&mut self.fanout, &mut self.traffic, io);
            }
            Connection::Client(c) => c.timer(io, kind),
            Connection::Mqtt(connection) => connection.timer(&mut self.reactor_context(), io, kind),
            Connection::Http(connection) => connection.timer(io, kind),
            Connection::Opening(opening) => opening.timer(io, kind),
            Connection::Route(route) => route.timer(io, kind),
            Connection::Leaf(leaf) => leaf.timer(io, kind),
            Connection::Gateway(gateway) => gateway.timer(io, kind),
        }
    }

    fn hung_up(&mut self, conn: &mut Connection, io: &mut Io<'_>, left: &[u8], gone: bool) {
        match conn {
            Connection::Client(c) => c.hung_up(io, left, gone),
            Connection::Mqtt(connection) => connection.hung_up(io, left),
            Connection::Http(connection) => connection.client().hung_up(io, left, gone),
            // Only logins pause a connection, and this connection has not reached its login yet.
            Connection::Opening(_) => {}
            Connection::Route(_) | Connection::Leaf(_) | Connection::Gateway(_) => {}
        }
    }

    fn reads_after_reset(&self, conn: &Connection) -> bool {
        // Read the remaining input of these connections even after a reset. An MQTT client's last
        // packet decides whether its will is published. A server that stops sends its last
        // messages, such as `409 Server Shutdown`, right before it closes its links.
        matches!(
            conn,
            Connection::Mqtt(_)
                | Connection::Route(_)
                | Connection::Leaf(_)
                | Connection::Gateway(_)
        )
    }

    fn write_deadline(
        &mut self,
        conn: &mut Connection,
        bytes: usize,
        chunks: usize,
        progress: bool,
    ) -> DeadlineAction {
        if let Some(link) = conn.link() {
            return link.write_deadline(bytes, chunks, progress);
        }
        conn.client().map_or(DeadlineAction::Close, |c| c.write_deadline(bytes, chunks, progress))
    }

    fn stalled(&mut self, conn: &mut Connection, _destination: &Arc<Egress>) {
        if let Some(c) = conn.client() {
            c.stalled();
        }
    }

    fn unstalled(&mut self, conn: &mut Connection, stall: Stall) {
        if let Some(c) = conn.client() {
            c.unstalled(stall);
        }
    }

    fn recovered(&mut self, conn: &mut Connection, recovery: Recovery) {
        if let Some(link) = conn.link() {
            link.recovered(recovery);
        } else if let Some(c) = conn.client() {
            c.recovered(recovery);
        }
    }

    fn holds_producer(&self, conn: &Connection) -> bool {
        // Never pause a link for a slow consumer, because a link carries the traffic of many
        // clients.
        !self.fanout.drop_when_gated
            && !matches!(conn, Connection::Route(_) | Connection::Leaf(_) | Connection::Gateway(_))
    }

    fn is_shared(&self, conn: &Connection) -> bool {
        // Routes and gateways carry many accounts, so `Inbox::takes` bounds their input by refusing
        // messages. A leafnode carries one account, and is paused like a client.
        matches!(conn, Connection::Route(_) | Connection::Gateway(_))
    }

    fn closed(&mut self, conn: Connection, io: &mut Io<'_>, cause: Cause) {
        match conn {
            Connection::Client(c) => c.closed(io, &cause),
            Connection::Mqtt(connection) => {
                connection.closed(&mut self.reactor_context(), io, &cause)
            }
            Connection::Http(connection) => connection.closed(io, &cause),
            Connection::Opening(opening) => opening.closed(io, &cause),
            Connection::Route(route) => route.closed(io, &cause),
            Connection::Leaf(leaf) => leaf.closed(io, &cause),
            Connection::Gateway(gateway) => gateway.closed(io, &cause),
        }
    }

    fn message(&mut self, core: &mut Core<Worker>, message: ReactorMessage) {
        match message {
            ReactorMessage::Adopt(origin, stream, peer) => self.adopt(core, origin, stream, peer),
            ReactorMessage::RunCommands(token) => core.with(self, token, |_, conn, io| {
                if let Connection::Route(route) = conn {
                    route.run_commands(io);
                }
            }),
            ReactorMessage::SendInterest(token) => {
                core.with(self, token, |_, conn, io| match conn {
                    Connection::Route(route) => route.notify(io),
                    Connection::Leaf(leaf) => leaf.notify(io),
                    Connection::Gateway(gateway) => gateway.notify(io),
                    Connection::Client(_)
                    | Connection::Mqtt(_)
                    | Connection::Http(_)
                    | Connection::Opening(_) => {}
                });
            }
            // A stopping server loses its routes, but its clients, leafnodes and gateways need the
            // addresses of those peers to fail over.
            ReactorMessage::InfoChanged | ReactorMessage::PeersChanged
                if self.server.core().is_shutting_down() => {}
            ReactorMessage::InfoChanged => core.for_each(self, |_, conn, io| {
                if let Connection::Client(c) = conn {
                    c.info_changed(io);
                }
            }),
            ReactorMessage::PeersChanged => core.for_each(self, |_, conn, io| match conn {
                Connection::Gateway(gateway) => gateway.peers_changed(io),
                Connection::Leaf(leaf) => leaf.peers_changed(io),
                Connection::Client(_)
                | Connection::Mqtt(_)
                | Connection::Http(_)
                | Connection::Opening(_)
                | Connection::Route(_) => {}
            }),
            ReactorMessage::AccountsChanged => {
                // Clear the flag first, so that any later change sends a new message.
                self.server.accounts_reported.store(false, Ordering::Release);
                core.for_each(self, |_, conn, io| match conn {
                    Connection::Route(route) => route.accounts_changed(io),
                    Connection::Leaf(leaf) => leaf.accounts_changed(io),
                    Connection::Gateway(gateway) => gateway.accounts_changed(io),
                    Connection::Client(_)
                    | Connection::Mqtt(_)
                    | Connection::Http(_)
                    | Connection::Opening(_) => {}
                });
            }
            ReactorMessage::Notice(token, notice) => {
                core.with(self, token, |_, conn, io| conn.notice(io, notice));
            }
            ReactorMessage::HandshakeStepped(token, handshake, refusal) => {
                verifier::set_refusal(refusal);
                core.resume_handshake(self, token, handshake);
            }
            ReactorMessage::AnnounceLameDuck(token) => {
                core.with(self, token, |_, conn, io| {
                    if let Connection::Client(client) = conn {
                        client.lame_duck(io);
                    }
                });
            }
            ReactorMessage::Reloaded(reloaded) => {
                self.fanout.drop_when_gated = self.server.core().settings().drop_when_gated;
                core.for_each(self, |_, conn, io| match conn {
                    Connection::Client(c) => c.reloaded(io, &reloaded),
                    Connection::Mqtt(connection) => connection.reloaded(io, &reloaded),
                    Connection::Http(connection) => {
                        connection.with_client(io, |c, io| c.reloaded(io, &reloaded))
                    }
                    Connection::Leaf(leaf) => leaf.reloaded(io),
                    Connection::Route(route) => route.reloaded(io),
                    Connection::Gateway(gateway) => gateway.reloaded(io),
                    Connection::Opening(_) => {}
                });
            }
            ReactorMessage::Barrier(done) => drop(done),
            ReactorMessage::Mqtt(token, event) => core.with(self, token, |worker, conn, io| {
                if let Connection::Mqtt(connection) = conn {
                    connection.event(&mut worker.reactor_context(), io, *event);
                }
            }),
            ReactorMessage::LameDuck => {
                self.stop_listening(core);
                core.for_each(self, |_, conn, io| match conn {
                    Connection::Client(c) => c.lame_duck(io),
                    Connection::Mqtt(_) | Connection::Http(_) => {}
                    Connection::Opening(_) => io.close(false),
                    Connection::Route(_) | Connection::Leaf(_) | Connection::Gateway(_) => {}
                });
            }
            ReactorMessage::CloseInboundGateways => {
                core.unlisten(Listener::Gateway.id());
                core.for_each(self, |_, conn, io| {
                    if let Connection::Gateway(gateway) = conn
                        && gateway.is_inbound()
                    {
                        gateway.link_state.close(io, ClosedState::ServerShutdown);
                    }
                });
            }
            ReactorMessage::EndPulls => {
                core.for_each(self, |_, conn, io| {
                    if let Connection::Client(client) = conn {
                        client.end_unsent_pulls(io);
                    }
                });
            }
            ReactorMessage::Shutdown => {
                for listener in Listener::ALL {
                    core.unlisten(listener.id());
                }
                let reason = ClosedState::ServerShutdown;
                core.for_each(self, |_, conn, io| {
                    if let Some(link) = conn.link() {
                        link.close(io, reason);
                    } else if let Connection::Opening(_) = conn {
                        io.close(false);
                    } else {
                        conn.with_client(io, |c, io| c.close(io, reason));
                    }
                });
                core.stop_when_drained();
            }
        }
    }

    fn trim(&mut self) {
        self.fanout.clear_caches();
    }

    fn pass_began(&mut self, now: Instant) {
        self.server.reactors.begin_pass(self.index, now);
    }

    fn pass_ended(&mut self, took: Duration) {
        self.fanout.expire_caches(self.server.core().ticks());

        let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        self.server.reactors.record_pass(self.index, nanos);
        // Add this pass's forwarded and client traffic to the server's counters.
        self.server.core().stats.link_traffic.add(&self.fanout.take_forwarded());
        let t = std::mem::take(&mut self.traffic);
        self.server.core().stats.client_traffic.add(&t);
        if self.fanout.take_dropped_from_links() {
            let text = "Dropping messages from routes or gateways: an internal queue is full";
            self.server.core().log.limited(Level::Warn, Instant::now(), format_args!("{text}"));
        }
    }
}
