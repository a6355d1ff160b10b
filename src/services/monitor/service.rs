//! The reactor of the monitoring port, which connects sockets to [`HttpConnection`]s. The reactor
//! has a thread of its own, and the documents are rendered by the [`RenderThreads`].
//!
//! Bounds: at most [`MAX_CONNECTIONS`] connections are open, and the connection that has been idle
//! longest is closed to make room for a new one. Each connection holds at most one response and
//! [`WAITING_BYTES`] of pipelined requests. Unlike the Go server, the server closes a connection
//! whose peer reads nothing for [`WRITE_DEADLINE_MS`].

use super::http::{Event, HttpConnection};
use super::render_threads::{RenderThreads, RenderedResponse};
use crate::server::ServerServices;
use eventloop::{
    Cause, Core, DeadlineAction, Egress, Handshake, Input, Io, Limits, ListenerId, Reactor, Sender,
    Service, Slots, Taken, TcpListener, TcpStream, Token,
};
use nats_base::listen::{ListenError, host_port, listen};
use nats_base::process::banner;
use nats_base::process::errno::error_text;
use nats_base::process::limits;
use nats_base::tls::failure::Failure;
use nats_base::tls::plain_http::{HTTP_VERB_BYTES, NOT_HTTPS, is_plain_http};
use nats_base::tls::verifier::{self, Refusal};
use nats_core::server::ServerCore;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The maximum number of concurrent connections. It prevents misbehaving scrapers from using up the
/// file descriptors that clients need.
const MAX_CONNECTIONS: usize = 1024;
/// A connection's next request waits while more than this many bytes of output are pending.
const PENDING_BYTES: usize = 64 * 1024;
/// The maximum number of bytes of requests that may wait for that output; a peer that sends more
/// without reading is disconnected.
const WAITING_BYTES: usize = 2 << 20;
/// The longest time that a peer may read none of its pending output, in milliseconds.
const WRITE_DEADLINE_MS: u64 = 60_000;
/// The polling interval while waiting for pending output to drain, in milliseconds.
const RESUME_MS: u64 = 5;
/// How long the peer has to read an error response while its further input is dropped, in
/// milliseconds. Closing at once could reset the connection and lose the response.
const LINGER_MS: u64 = 500;

const LISTENER: ListenerId = ListenerId(0);

const TIMER_HEAD: u8 = 1;
const TIMER_RESUME: u8 = 2;
const TIMER_LINGER: u8 = 3;

/// The reason why monitoring could not be started; the text is what the Go server prints.
#[derive(Debug, thiserror::Error)]
pub enum MonitorError {
    /// Both ports are configured.
    #[error("Can't start monitoring: can't specify both HTTP ({0}) and HTTPs ({1}) ports")]
    BothPorts(i64, i64),
    /// HTTPS without a certificate.
    #[error("Can't start monitoring: TLS cert and key required for HTTPS")]
    NoCertificate,
    /// The port could not be listened on.
    #[error("Can't start monitoring: can't listen to the monitor port: {0}")]
    Listen(ListenError),
    /// The system refused a poll or a thread.
    #[error("Can't start monitoring: {0}")]
    System(#[from] io::Error),
}

/// A message to the monitoring thread.
pub(crate) enum MonitorMessage {
    /// The result of a TLS handshake step run on another thread, with any certificate refusal.
    Stepped(Token, Handshake, Refusal),
    /// The rendered response for a connection.
    Answered(Token, RenderedResponse),
    /// Close all connections and stop the reactor.
    Shutdown,
}

/// A monitoring port that is being served.
pub struct MonitorPort {
    /// The address on which the port listens.
    pub address: SocketAddr,
    sender: Sender<MonitorMessage>,
}

impl MonitorPort {
    /// Closes the port and its connections, and ends the thread.
    pub fn close(&self) {
        self.sender.send(MonitorMessage::Shutdown);
    }
}

/// Listens on the configured port and serves it from a new thread; `None` if no port is configured.
///
/// # Errors
/// See [`MonitorError`].
pub fn start(
    server: &Arc<ServerServices>,
) -> Result<Option<(MonitorPort, JoinHandle<()>)>, MonitorError> {
    let options = server.core().options();
    let (http, https) = (options.http_port, options.https_port);
    match (http.is_set(), https.is_set()) {
        (true, true) => {
            return Err(MonitorError::BothPorts(http.configured(), https.configured()));
        }
        (false, true) if server.connections().tls().is_none() => {
            return Err(MonitorError::NoCertificate);
        }
        (false, false) => return Ok(None),
        _ => {}
    }

    let secure = https.is_set();
    let port = if secure { https } else { http };
    let (listener, address) = listen(&options.http_host, port).map_err(MonitorError::Listen)?;
    let at = host_port(&options.http_host, address.port());
    let (level, line) = banner::listening(banner::Listener::Monitor { tls: secure }, &at);
    server.core().log.at_level(level, format_args!("{line}"));

    let mut reactor = Reactor::<MonitorService>::new(Arc::new(Slots::default()))?;
    reactor.core().keep_descriptors(limits::kept_descriptors().1);
    reactor.core().listen(LISTENER, TcpListener::from_std(listener))?;
    let port = MonitorPort { address, sender: reactor.sender() };
    let sender = reactor.sender();
    let render_threads = RenderThreads::start(server)?;
    let eviction_order = EvictionOrder::default();
    let mut service =
        MonitorService { server: server.clone(), secure, sender, render_threads, eviction_order };

    let thread = std::thread::Builder::new().name("monitor".into()).spawn(move || {
        if let Err(e) = reactor.run(&mut service) {
            log_error!(service.server.core().log, "monitoring: {}", error_text(&e));
        }
    })?;
    Ok(Some((port, thread)))
}

/// The phase of a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ConnectionPhase {
    /// Waiting for the first bytes, to check that the peer speaks TLS.
    Sniffing,
    /// The TLS handshake is under way.
    Handshake,
    /// Requests are answered.
    Open,
    /// A render thread is answering a request; nothing is read meanwhile.
    Answering,
    /// The last reply is on its way; then the connection is closed.
    LastAnswer,
    /// Like `LastAnswer`, but the connection lingers afterwards so that the peer can read the
    /// response.
    Refusal,
    /// The last response has been sent; the peer is given time to read it.
    Lingering,
}

/// The connections in the order in which they may be closed to make room.
#[derive(Default)]
struct EvictionOrder {
    last: u64,
    /// Idle connections, longest idle first.
    idle: BTreeMap<u64, Token>,
    /// Connections whose requests are being answered, oldest request first.
    answering: BTreeMap<u64, Token>,
}

impl EvictionOrder {
    /// Moves a connection to the end of the idle or the answering list, and updates its key.
    fn record(&mut self, eviction_key: &mut u64, token: Token, answering: bool) {
        self.remove(*eviction_key);
        self.last += 1;
        *eviction_key = self.last;
        let of_kind = if answering { &mut self.answering } else { &mut self.idle };
        of_kind.insert(*eviction_key, token);
    }

    fn remove(&mut self, eviction_key: u64) {
        self.idle.remove(&eviction_key);
        self.answering.remove(&eviction_key);
    }

    /// The connection to close first.
    fn first(&self) -> Option<Token> {
        self.idle.values().next().or_else(|| self.answering.values().next()).copied()
    }
}

/// A connection to the monitoring port.
pub(crate) struct MonitorConnection {
    address: SocketAddr,
    http: HttpConnection,
    phase: ConnectionPhase,
    /// The bytes of pipelined requests that have arrived since the connection last had no complete
    /// request to answer.
    waiting_bytes: usize,
    /// The connection's key in [`EvictionOrder`].
    eviction_key: u64,
}

impl MonitorConnection {
    /// Detects whether a peer of the HTTPS port speaks TLS or plain HTTP.
    fn sniff(&mut self, server: &ServerServices, io: &mut Io<'_>, bytes: &[u8]) -> Taken {
        let mut taken = Taken { used: 0, wanted: HTTP_VERB_BYTES, more: false, secure: false };
        let Some(is_plain) = is_plain_http(bytes) else { return taken };
        if is_plain {
            self.report(server.core(), "client sent an HTTP request to an HTTPS server");
            io.reply().extend_from_slice(NOT_HTTPS);
            self.phase = ConnectionPhase::Refusal;
            self.end(io);
            taken.used = bytes.len();
            return taken;
        }

        match server.connections().tls().map(|tls| tls.session_for_monitoring()) {
            Some(Ok(made)) => {
                if made.may_wait {
                    io.start_tls_elsewhere(made.session);
                } else {
                    io.start_tls(made.session);
                }
                self.phase = ConnectionPhase::Handshake;
                taken.secure = true;
            }
            Some(Err(e)) => {
                self.report(server.core(), &e.to_string());
                io.close(false);
            }
            // A reload has switched TLS off.
            None => io.close(false),
        }
        taken
    }

    fn report(&self, server: &ServerCore, reason: &str) {
        let at = self.address;
        log_error!(server.log, "monitoring: TLS handshake error from {at}: {reason}");
    }

    /// Answers the pending requests, as fast as the peer reads the responses.
    fn serve(&mut self, service: &mut MonitorService, io: &mut Io<'_>) {
        while self.phase == ConnectionPhase::Open {
            if io.egress().pending_bytes() > PENDING_BYTES {
                return io.arm(TIMER_RESUME, RESUME_MS);
            }
            match self.http.next_event(Instant::now()) {
                None => {
                    self.waiting_bytes = 0;
                    return self.arm_deadline(io);
                }
                Some(Event::Request(request)) => {
                    self.phase = ConnectionPhase::Answering;
                    io.pause();
                    let sender = service.sender.clone();
                    let token = io.egress().token();
                    service.eviction_order.record(&mut self.eviction_key, token, true);
                    let done =
                        move |response| sender.send(MonitorMessage::Answered(token, response));
                    return service.render_threads.respond(request, Box::new(done));
                }
                Some(Event::Reject(bytes)) => {
                    io.reply().extend_from_slice(&bytes);
                    io.hand_over_now();
                    self.phase = ConnectionPhase::Refusal;
                }
            }
        }
        self.end(io);
    }

    fn send_response(
        &mut self,
        service: &mut MonitorService,
        io: &mut Io<'_>,
        response: &RenderedResponse,
    ) {
        io.resume();
        service.eviction_order.record(&mut self.eviction_key, io.egress().token(), false);
        io.reply().extend_from_slice(&response.bytes);
        io.hand_over_now();
        self.phase = match (response.closes, response.lingers) {
            (false, _) => ConnectionPhase::Open,
            (true, false) => ConnectionPhase::LastAnswer,
            (true, true) => ConnectionPhase::Refusal,
        };
        self.serve(service, io);
    }

    /// Closes the connection when its last reply has gone out.
    fn end(&mut self, io: &mut Io<'_>) {
        if self.phase == ConnectionPhase::Lingering {
            return;
        }
        if io.egress().pending_bytes() > 0 {
            return io.arm(TIMER_RESUME, RESUME_MS);
        }
        if self.phase == ConnectionPhase::Refusal {
            self.phase = ConnectionPhase::Lingering;
            io.arm(TIMER_LINGER, LINGER_MS);
        } else {
            io.close(true);
        }
    }

    fn arm_deadline(&self, io: &mut Io<'_>) {
        if let Some(deadline) = self.http.deadline() {
            let left = deadline.saturating_duration_since(Instant::now());
            io.arm(TIMER_HEAD, u64::try_from(left.as_millis()).unwrap_or(0).saturating_add(1));
        }
    }
}

/// The monitoring port's part of the server.
pub(crate) struct MonitorService {
    server: Arc<ServerServices>,
    /// Connections are encrypted.
    secure: bool,
    /// Carries finished handshake steps and responses back to this reactor.
    sender: Sender<MonitorMessage>,
    render_threads: RenderThreads,
    eviction_order: EvictionOrder,
}

impl Service for MonitorService {
    type Conn = MonitorConnection;
    type Message = MonitorMessage;

    fn accepted(
        &mut self,
        core: &mut Core<MonitorService>,
        _listener: ListenerId,
        stream: TcpStream,
        address: SocketAddr,
    ) {
        if core.connections() >= MAX_CONNECTIONS {
            let Some(token) = self.eviction_order.first() else { return };
            core.with(self, token, |_, _, io| io.close(false));
        }

        // A failure to set `TCP_NODELAY` is no reason to reject the connection.
        let _ = stream.set_nodelay(true);
        let limits = Limits { max_pending_bytes: usize::MAX, write_deadline_ms: WRITE_DEADLINE_MS };
        let made = core.adopt(stream, limits, |io| {
            let http = HttpConnection::new(Instant::now());
            let phase = if self.secure { ConnectionPhase::Sniffing } else { ConnectionPhase::Open };
            let address = SocketAddr::new(address.ip().to_canonical(), address.port());
            let mut peer =
                MonitorConnection { address, http, phase, waiting_bytes: 0, eviction_key: 0 };
            self.eviction_order.record(&mut peer.eviction_key, io.egress().token(), false);
            peer.arm_deadline(io);
            peer
        });
        if let Err(e) = made {
            log_error!(self.server.core().log, "monitoring: {}", error_text(&e));
        }
    }

    fn accept_failed(&mut self, _listener: ListenerId, error: &io::Error, pause: Duration) {
        log_error!(
            self.server.core().log,
            "monitoring: Accept error: {}; retrying in {}ms",
            error_text(error),
            pause.as_millis()
        );
    }

    fn input(
        &mut self,
        peer: &mut MonitorConnection,
        io: &mut Io<'_>,
        input: &mut Input<'_>,
    ) -> Taken {
        let bytes = input.bytes();
        if peer.phase == ConnectionPhase::Sniffing {
            return peer.sniff(&self.server, io, bytes);
        }
        if peer.phase == ConnectionPhase::Open {
            peer.http.receive(bytes, Instant::now());
            peer.waiting_bytes = peer.waiting_bytes.saturating_add(bytes.len());
            peer.serve(self, io);
            if peer.phase == ConnectionPhase::Open
                && peer.waiting_bytes > WAITING_BYTES
                && io.egress().pending_bytes() > PENDING_BYTES
            {
                io.close(false);
            }
        }
        Taken { used: bytes.len(), wanted: 0, more: false, secure: false }
    }

    fn handshake(&mut self, token: Token, handshake: Handshake) {
        let sender = self.sender.clone();
        let stepped =
            self.server.connections().ocsp.step_handshake(handshake, move |handshake, refusal| {
                sender.send(MonitorMessage::Stepped(token, handshake, refusal));
            });
        if let Err(e) = stepped {
            log_error!(self.server.core().log, "No thread for handshakes: {e}");
        }
    }

    fn secured(
        &mut self,
        peer: &mut MonitorConnection,
        _io: &mut Io<'_>,
        _session: &eventloop::rustls::CommonState,
    ) {
        peer.phase = ConnectionPhase::Open;
    }

    fn timer(&mut self, peer: &mut MonitorConnection, io: &mut Io<'_>, kind: u8) {
        match (kind, peer.phase) {
            // The handshake counts towards the timeout for the first request.
            (
                TIMER_HEAD,
                ConnectionPhase::Open | ConnectionPhase::Sniffing | ConnectionPhase::Handshake,
            ) => match peer.http.deadline() {
                Some(deadline) if Instant::now() >= deadline => io.close(false),
                _ => peer.arm_deadline(io),
            },
            (
                TIMER_RESUME,
                ConnectionPhase::Sniffing | ConnectionPhase::Handshake | ConnectionPhase::Answering,
            ) => {}
            (TIMER_RESUME, _) => peer.serve(self, io),
            (TIMER_LINGER, ConnectionPhase::Lingering) => io.close(true),
            _ => {}
        }
    }

    fn write_deadline(
        &mut self,
        _peer: &mut MonitorConnection,
        _bytes: usize,
        _chunks: usize,
        progress: bool,
    ) -> DeadlineAction {
        if progress { DeadlineAction::Retry } else { DeadlineAction::Close }
    }

    fn stalled(&mut self, _peer: &mut MonitorConnection, _destination: &Arc<Egress>) {}

    fn holds_producer(&self, _conn: &Self::Conn) -> bool {
        false
    }

    fn closed(&mut self, peer: MonitorConnection, io: &mut Io<'_>, cause: Cause) {
        self.eviction_order.remove(peer.eviction_key);
        if peer.phase == ConnectionPhase::Handshake {
            let failure = match &cause {
                Cause::Tls { error, greeted } => Failure::session(error, *greeted),
                Cause::Eof => Failure::end(),
                Cause::Read(e) => Failure::socket("read", io.local_address(), peer.address, e),
                Cause::Requested if !self.server.core().is_shutting_down() => Failure::timeout(),
                _ => return,
            };
            peer.report(self.server.core(), &failure.text);
        }
    }

    fn message(&mut self, core: &mut Core<MonitorService>, message: MonitorMessage) {
        match message {
            MonitorMessage::Stepped(token, handshake, refusal) => {
                verifier::set_refusal(refusal);
                core.resume_handshake(self, token, handshake);
            }
            MonitorMessage::Answered(token, response) => {
                core.with(self, token, |service, peer, io| {
                    peer.send_response(service, io, &response)
                });
            }
            MonitorMessage::Shutdown => {
                core.unlisten(LISTENER);
                core.for_each(self, |_, _, io| io.close(false));
                core.stop();
            }
        }
    }

    fn pass_ended(&mut self, _took: Duration) {}
}
