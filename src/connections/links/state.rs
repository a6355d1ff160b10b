//! Code that routes, gateways and leafnodes share: logging, TLS, pings, compression and closing.

use super::s2::{Compression, InputBudget};
use super::tls::LinkTls;
use crate::server::ServerConnections;
use cluster_links::Reason;
use cluster_links::compression::{AutoLevel, Mode};
use cluster_links::heartbeat::{Beat, Heartbeat};
use cluster_links::watchdog::{self, Health, Traffic, Watchdog};
use eventloop::rustls::CommonState;
use eventloop::{Cause, DeadlineAction, Io, Recovery};
use nats_base::closed::ClosedState;
use nats_base::config::options::defaults::{
    GATEWAY_MAX_PING_INTERVAL, PING_INTERVAL, PING_MAX, ROUTE_MAX_PING_INTERVAL,
};
use nats_base::config::options::listen::WriteTimeout;
use nats_base::logging::{ConnectionKind, ConnectionLabel, Level};
use nats_base::process::errno::error_text;
use nats_base::tls::TlsState;
use nats_base::tls::failure::Failure;
use nats_core::account::{Account, TrafficBatch};
use nats_core::auth::password::Check;
use nats_core::delivery::{Fanout, Kind};
use nats_core::peers::filter::Filter;
use nats_core::peers::link::{Link, LinkDetails, SharedHealth};
use nats_core::peers::{LinkLimits, LinkLog, compression};
use nats_core::server::millis;
use parser::encode;
use parser::line::link_control_line_limit;
use parser::link::{LinkKind, ParseError, Parser, Rules};
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// A ping may be due.
pub(crate) const TIMER_PING: u8 = 1;
/// The handshake has timed out.
pub(crate) const TIMER_HANDSHAKE: u8 = 2;
/// More interest can be sent to the peer.
pub(crate) const TIMER_SEND_INTEREST: u8 = 3;

/// The TLS handshake has timed out.
pub(crate) const TIMER_TLS: u8 = 7;
/// The watchdog is due.
pub(crate) const TIMER_WATCHDOG: u8 = 8;

/// Timeout of the whole handshake, unless another one is configured.
pub(crate) const HANDSHAKE: Duration = Duration::from_secs(10);

/// Accumulates the traffic of one account during a read, to avoid updating shared counters for each
/// message.
#[derive(Default)]
pub(crate) struct AccountTraffic {
    account: Option<(Arc<Account>, TrafficBatch)>,
    /// Deliveries to clients of all accounts.
    delivered: TrafficBatch,
}

impl AccountTraffic {
    /// Counts a message of `bytes` bytes. Call it before the delivery, because the delivery is
    /// counted for the same account.
    #[inline]
    pub(crate) fn add(
        &mut self,
        fanout: &mut Fanout,
        link: &LinkState,
        account: &Arc<Account>,
        bytes: usize,
    ) {
        if !self.account.as_ref().is_some_and(|(last, _)| Arc::ptr_eq(last, account)) {
            self.settle_account(fanout, link);
            self.account = Some((account.clone(), TrafficBatch::default()));
        }
        if let Some((_, batch)) = &mut self.account {
            batch.in_messages += 1;
            batch.in_bytes += bytes as i64;
        }
    }

    /// Adds the accumulated traffic to the shared counters, at the end of a read.
    pub(crate) fn settle(&mut self, fanout: &mut Fanout, link: &LinkState) {
        self.settle_account(fanout, link);
        link.server.core().stats.client_traffic.add(&std::mem::take(&mut self.delivered));
    }

    fn settle_account(&mut self, fanout: &mut Fanout, link: &LinkState) {
        if let Some((account, mut batch)) = self.account.take() {
            account.link_traffic.of(link.kind).add(&batch);
            let (delivered, elsewhere) = fanout.take_traffic();
            batch.add(&delivered);
            account.traffic.add(&batch);
            self.delivered.add(&delivered);
            self.delivered.add(&elsewhere);
        }
    }
}

/// Returns the login timeout for a configured value. The Go server's default values are replaced,
/// because they are too short when all peers reconnect at once.
pub(crate) fn login_time(configured: Duration) -> Duration {
    const DEFAULTS: [Duration; 3] =
        [Duration::ZERO, Duration::from_secs(2), Duration::from_secs(3)];
    if DEFAULTS.contains(&configured) { HANDSHAKE } else { configured }
}

/// The state that every kind of connection to another server has.
pub struct LinkState {
    /// The server.
    pub server: Arc<ServerConnections>,
    /// The index of the reactor that owns the connection.
    pub reactor: usize,
    /// The connection's id.
    pub id: u64,
    /// The other end of the socket.
    pub peer: SocketAddr,
    kind: Kind,
    /// See [`Link::knows_shares`]. Set by the handshake, before the link is created.
    pub(super) knows_shares: bool,
    pub(super) parser: Parser,
    /// The parser rules that currently apply to the peer's input.
    pub rules: Rules,
    /// Writes the connection's lines to the log.
    pub log: LinkLog,
    /// The host and port that were dialed, as the configuration or a peer names them.
    pub host: Option<String>,
    heartbeat: Heartbeat,
    /// Detects a silent peer early. `None` if the operator has configured how long the peer may be
    /// silent.
    watchdog: Option<Watchdog>,
    /// The reactor's tick of the latest input that the watchdog knows of.
    input_at: u64,
    /// The total number of input bytes parsed so far.
    pub(super) parsed_bytes: u64,
    /// The start of the heartbeat's clock. The reactor's clock is too coarse for round-trip times.
    started: Instant,
    /// The peer is stale after this long without a response.
    stale_after: Duration,
    auto: Option<AutoLevel>,
    is_websocket: bool,
    /// A write deadline has passed, and the peer has not caught up since.
    is_slow: bool,
    /// The level of compression, if there is any.
    pub level: Option<compression::CompressionLevel>,
    /// Limits how many bytes may be decompressed until the link is registered.
    pub input_budget: InputBudget,
    /// Output was pending when the last PING was sent, so the PONG overstates the round-trip time.
    pinged_busy: bool,
    /// The TLS configuration, once the handshake has begun.
    tls: Option<Arc<LinkTls>>,
    /// The result of the TLS handshake.
    pub secured: Option<TlsState>,
    /// The connection as other threads see it, once it is registered.
    pub link: Option<Arc<Link>>,
    /// The close reason, set when closing begins.
    pub reason: Option<ClosedState>,
}

/// Maps an engine's close reason to a `ClosedState`.
pub(crate) fn closed_state(reason: Reason) -> ClosedState {
    match reason {
        Reason::DuplicateRoute => ClosedState::DuplicateRoute,
        Reason::WrongPort => ClosedState::WrongPort,
        Reason::WrongGateway => ClosedState::WrongGateway,
        Reason::ClusterNameConflict => ClosedState::ClusterNameConflict,
        Reason::ProtocolViolation => ClosedState::ProtocolViolation,
        Reason::AuthenticationViolation => ClosedState::AuthenticationViolation,
        Reason::DuplicateServerName => ClosedState::DuplicateServerName,
        Reason::RouteRemoved => ClosedState::RouteRemoved,
        Reason::ClusterNamesIdentical => ClosedState::ClusterNamesIdentical,
        Reason::MinimumVersionRequired => ClosedState::MinimumVersionRequired,
    }
}

impl LinkState {
    /// Creates the state of an accepted or dialed connection. It sends a PING every `interval` and
    /// allows `max` unanswered ones.
    pub fn new(
        server: Arc<ServerConnections>,
        reactor: usize,
        peer: SocketAddr,
        kind: Kind,
        (interval, max): (Duration, i64),
        is_accepted: bool,
    ) -> LinkState {
        let id = server.core().next_cid();
        let (named, syntax) = match kind {
            Kind::Gateway => (ConnectionKind::Gateway, LinkKind::Gateway),
            Kind::Leaf => (ConnectionKind::Leaf, LinkKind::Leaf),
            _ => (ConnectionKind::Router, LinkKind::Route),
        };
        let line = u32::try_from(server.core().options().max_control_line).unwrap_or(0);
        let rules = Rules::new(syntax, link_control_line_limit(line));
        let share = server.core().random_below(1000) as f64 / 1000.0;

        // The watchdog probes routes even while they are idle. Otherwise each connection of a route
        // pool would notice a dead peer only after losing seconds of messages. Idle leafnodes are
        // not probed: there are many, and their traffic may be metered.
        let has_defaults = (interval, max) == (PING_INTERVAL, PING_MAX);
        let watchdog = has_defaults.then(|| Watchdog::new(kind == Kind::Router));
        let interval = match kind {
            Kind::Gateway => interval.min(GATEWAY_MAX_PING_INTERVAL),
            Kind::Leaf => interval,
            _ => interval.min(ROUTE_MAX_PING_INTERVAL),
        };
        let max = u32::try_from(max).unwrap_or(0);

        LinkState {
            log: LinkLog::new(server.core().clone(), ConnectionLabel::new(named, peer, None, id)),
            server,
            reactor,
            id,
            peer,
            kind,
            knows_shares: false,
            parser: Parser::new(),
            rules: Rules { connect_pending: is_accepted, ..rules },
            host: None,
            heartbeat: Heartbeat::new(interval, max, share, Duration::ZERO),
            watchdog,
            input_at: 0,
            parsed_bytes: 0,
            started: Instant::now(),
            stale_after: interval.saturating_mul(max.saturating_add(1)),
            auto: None,
            is_websocket: false,
            is_slow: false,
            level: None,
            input_budget: InputBudget::unlimited(),
            pinged_busy: false,
            tls: None,
            secured: None,
            link: None,
            reason: None,
        }
    }

    /// Marks the connection as a leafnode over WebSocket.
    pub(crate) fn set_websocket(&mut self) {
        self.is_websocket = true;
        let label = ConnectionLabel::new(ConnectionKind::LeafWebSocket, self.peer, None, self.id);
        self.log = LinkLog::new(self.server.core().clone(), label);
    }

    /// The kind of connection.
    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// The kind of connection in lower case, for the log.
    fn kind_name(&self) -> &'static str {
        match self.kind {
            Kind::Gateway => "gateway",
            Kind::Leaf => "leafnode",
            _ => "route",
        }
    }

    /// The kind of connection, capitalized, for the log.
    fn title(&self) -> &'static str {
        match self.kind {
            Kind::Gateway => "Gateway",
            Kind::Leaf => "Leafnode",
            _ => "Router",
        }
    }

    /// Writes a line about the connection to the log.
    pub fn at_level(&self, level: Level, message: fmt::Arguments<'_>) {
        self.log.at_level(level, message);
    }

    /// Logs an error that an account can trigger at will, within the account's log budget.
    pub(crate) fn account_error(&self, account: &Account, message: fmt::Arguments<'_>) {
        self.log.for_account(Some(account.trace_label().as_str()), Level::Error, message);
    }

    /// Logs that the connection was created, with the host if it was dialed.
    pub(crate) fn log_created(&self, message: fmt::Arguments<'_>) {
        let host = self.host.as_ref().map(|host| format!(" ({host})")).unwrap_or_default();
        log_notice!(self, "{message}{host}");
    }

    /// Sends and traces control lines.
    pub fn send(&self, io: &mut Io<'_>, lines: &[u8]) {
        self.log.sent(lines);
        io.reply().extend_from_slice(lines);
    }

    /// Sends and traces an `-ERR`.
    pub(crate) fn send_error(&self, io: &mut Io<'_>, text: &str) {
        let mut line = Vec::new();
        encode::error_line(&mut line, text.as_bytes());
        self.send(io, &line);
    }

    // ---- TLS ----

    /// Starts the TLS handshake: as the client of the server named `dialed`, otherwise as the
    /// server.
    pub fn start_tls(&mut self, io: &mut Io<'_>, tls: Arc<LinkTls>, dialed: Option<&str>) {
        let (side, begun) = match dialed {
            Some(name) => ("client", tls.connect(io, name)),
            None => ("server", tls.accept(io)),
        };
        let kind = self.kind_name();
        log_debug!(self, "Starting TLS {kind} {side} handshake");
        io.arm(TIMER_TLS, millis(login_time(tls.timeout)));
        self.tls = Some(tls);
        if let Err(error) = begun {
            self.tls_failed(io, &error);
        }
    }

    /// Whether a TLS handshake has begun and is not complete.
    pub(crate) fn is_in_tls_handshake(&self) -> bool {
        self.tls.is_some() && self.secured.is_none()
    }

    fn log_tls_failure(&self, error: &str) {
        let kind = self.kind_name();
        log_error!(self, "TLS {kind} handshake error: {error}");
    }

    fn tls_failed(&mut self, io: &mut Io<'_>, error: &str) {
        self.log_tls_failure(error);
        self.close(io, ClosedState::TlsHandshakeError);
    }

    /// Checks the peer after a completed TLS handshake. Closes the connection and returns `false`
    /// if it is rejected.
    pub(crate) fn tls_ended(&mut self, io: &mut Io<'_>, session: &CommonState) -> bool {
        let Some(tls) = &self.tls else { return false };
        match tls.secured(session) {
            Ok(state) => {
                log_debug!(self, "TLS handshake complete");
                self.secured = Some(state);
                true
            }
            Err(error) => {
                self.tls_failed(io, &error.to_string());
                false
            }
        }
    }

    /// Closes the connection if `tls` pins keys and the peer's key is not among them.
    pub fn check_pins(&mut self, io: &mut Io<'_>, tls: Option<Arc<LinkTls>>) {
        if tls.zip(self.secured.as_ref()).is_some_and(|(tls, state)| !tls.accepts_key(state)) {
            self.close(io, ClosedState::TlsHandshakeError);
        }
    }

    // ---- the handshake ----

    /// Arms the handshake timer of a route or gateway. `login` is the configured timeout for an
    /// accepted peer; a dialed peer times out like any other peer that does not respond.
    pub(crate) fn limit_handshake(&self, io: &mut Io<'_>, login: Option<Duration>) {
        io.arm(TIMER_HANDSHAKE, millis(login.map_or(self.stale_after.min(HANDSHAKE), login_time)));
    }

    /// Creates the [`Link`] that other threads see, without the settings that each kind of link
    /// negotiates.
    pub(crate) fn new_link(&self, io: &Io<'_>, shown: LinkDetails) -> Link {
        Link {
            log: self.log.clone(),
            limits: LinkLimits::new(self.server.core()),
            kind: self.kind,
            id: self.id,
            reactor: self.reactor,
            egress: io.egress().clone(),
            health: SharedHealth::default(),
            headers: false,
            traces: false,
            one_account: false,
            takes_origins: false,
            has_extensions: false,
            knows_shares: self.knows_shares,
            hub: false,
            cluster: Box::default(),
            reply_prefix: Box::default(),
            filter: Filter::default(),
            name_hash: String::new(),
            peer: None,
            responses: None,
            responses_to_hub: None,
            shown,
        }
    }

    /// Handles the expiry of a timer that is common to all kinds of link.
    pub fn timer(&mut self, io: &mut Io<'_>, kind: u8) {
        match kind {
            TIMER_HANDSHAKE if self.link.is_none() => self.handshake_overdue(io),
            TIMER_TLS if self.secured.is_none() => self.tls_failed(io, &Failure::timeout().text),
            TIMER_PING if self.link.is_some() => self.beat(io),
            TIMER_WATCHDOG => self.check_silence(io),
            _ => {}
        }
    }

    /// Registers the link with the server and starts pinging.
    pub fn register(&mut self, io: &mut Io<'_>, link: &Arc<Link>) {
        // The handshake took about one round trip, which is the only estimate available until the
        // first PONG.
        link.shown.set_round_trip(self.heartbeat.round_trip().unwrap_or(self.started.elapsed()));
        self.server.core().links.add(link.clone());
        self.server.core().synchronise_claims(link);
        self.link = Some(link.clone());
        self.input_budget.set(u64::MAX);
        self.start_pings(io);
        // Start the watchdog only after the first ping, whose round-trip time determines the
        // compression level.
        io.arm(TIMER_WATCHDOG, millis(2 * watchdog::INTERVAL));
    }

    /// Closes a connection whose handshake timed out.
    fn handshake_overdue(&mut self, io: &mut Io<'_>) {
        if self.is_in_tls_handshake() {
            return self.tls_failed(io, &Failure::timeout().text);
        }
        let (text, reason) = if self.rules.connect_pending {
            ("Authentication Timeout", ClosedState::AuthenticationTimeout)
        } else {
            ("Stale Connection", ClosedState::StaleConnection)
        };
        self.send_error(io, text);
        self.close(io, reason);
    }

    // ---- compression ----

    /// Compresses both directions from now on. With `thresholds`, the level follows the round-trip
    /// time.
    pub fn compress(&mut self, io: &mut Io<'_>, mode: Mode, thresholds: Option<Vec<Duration>>) {
        let level = compression::CompressionLevel::new(self.choose_level(mode, thresholds));
        if self.is_websocket {
            // Compression wraps the WebSocket frames, not their payload.
            let has_spoken = !io.reply().is_empty();
            let layer = Compression::below(level.clone(), has_spoken);
            io.add_layer_below(Box::new(layer.within(self.input_budget.clone())));
        } else {
            // Output written so far must stay uncompressed, and may still be waiting for TLS.
            let first = std::mem::take(io.reply());
            let layer = Compression::new(level.clone(), first);
            io.add_layer(Box::new(layer.within(self.input_budget.clone())));
        }
        self.level = Some(level);
    }

    /// Changes the compression level. With `thresholds`, the level depends on the round-trip time.
    pub(crate) fn change_level(&mut self, mode: Mode, thresholds: Option<Vec<Duration>>) {
        let mode = self.choose_level(mode, thresholds);
        if let Some(level) = &self.level {
            level.set(mode);
        }
    }

    fn choose_level(&mut self, mode: Mode, thresholds: Option<Vec<Duration>>) -> Mode {
        let round_trip = self.heartbeat.round_trip().unwrap_or_default();
        self.auto = thresholds.map(|thresholds| AutoLevel::new(thresholds, round_trip));
        self.auto.as_ref().map_or(mode, AutoLevel::level)
    }

    // ---- pings ----

    /// Arms the ping timer.
    fn start_pings(&self, io: &mut Io<'_>) {
        let now = self.started.elapsed();
        io.arm(TIMER_PING, millis(self.heartbeat.next().saturating_sub(now)) + 1);
    }

    /// Sends a PING.
    pub fn ping(&mut self, io: &mut Io<'_>) {
        self.heartbeat.pinged(self.started.elapsed());
        self.pinged_busy = io.egress().pending_bytes() > 0;
        self.send(io, encode::PING);
    }

    /// Handles the ping timer: sends a PING if one is due, or closes a stale connection.
    pub fn beat(&mut self, io: &mut Io<'_>) {
        let title = self.title();
        match self.heartbeat.due(self.started.elapsed()) {
            Beat::Wait => {}
            Beat::Ping => {
                log_debug!(self, "{title} Ping Timer");
                self.pinged_busy = io.egress().pending_bytes() > 0;
                self.send(io, encode::PING);
            }
            Beat::Stale => return self.close_stale(io),
        }
        self.start_pings(io);
    }

    /// Handles the watchdog's timer: sends a probe, and publishes the link's health.
    fn check_silence(&mut self, io: &mut Io<'_>) {
        let Some(watchdog) = &mut self.watchdog else { return };
        let traffic = Traffic {
            sent_bytes: io.egress().total_bytes(),
            parsed_bytes: self.parsed_bytes,
            has_input: io.input_at > self.input_at,
            unanswered: self.heartbeat.unanswered(),
        };
        self.input_at = io.input_at;

        let needs_ping = watchdog.check(traffic);
        let health = watchdog.health();
        if needs_ping {
            self.heartbeat.probed();
            self.send(io, encode::PING);
        }
        self.set_health(health);

        if health == Health::Suspect
            && self.kind == Kind::Router
            && self.link.as_ref().is_some_and(|route| self.server.core().links.has_successor(route))
        {
            return self.close_stale(io);
        }
        io.arm(TIMER_WATCHDOG, millis(watchdog::INTERVAL));
    }

    /// Whether the peer has fallen silent.
    pub(super) fn is_suspect(&self) -> bool {
        self.link.as_ref().is_some_and(|link| link.health.is_suspect())
    }

    /// Publishes the link's health, and logs when the link becomes suspect or recovers.
    fn set_health(&self, health: Health) {
        let Some(link) = &self.link else { return };
        if !self.server.core().links.set_health(link, health) {
            return;
        }

        let title = self.title();
        let name = link.shown.name_or_id();
        if health == Health::Suspect {
            log_warn!(self, "{title} connection is suspect: {name} does not respond");
        } else {
            log_notice!(self, "{title} connection has recovered: {name} responds again");
        }
    }

    /// Closes the connection as stale.
    pub(super) fn close_stale(&mut self, io: &mut Io<'_>) {
        self.server.core().stats.stale_connections.count(self.kind);
        log_debug!(self, "Stale Client Connection - Closing");
        self.send_error(io, "Stale Connection");
        self.close(io, ClosedState::StaleConnection);
    }

    /// Answers a PING.
    pub(super) fn answer_ping(&mut self, io: &mut Io<'_>) {
        if let Some(watchdog) = &mut self.watchdog {
            watchdog.ping();
        }
        self.send(io, encode::PONG);
    }

    /// Handles a PONG: updates the round-trip time and the automatic compression level.
    pub fn pong(&mut self) {
        if let Some(watchdog) = &mut self.watchdog {
            watchdog.pong();
        }
        let Some(time) = self.heartbeat.pong(self.started.elapsed()) else { return };
        if let Some(link) = &self.link {
            link.shown.set_round_trip(time);
        }
        if let (Some(auto), Some(level)) = (&mut self.auto, &self.level)
            && let Some(mode) = auto.measured(time, !self.pinged_busy)
        {
            level.set(mode);
        }
    }

    // ---- passwords ----

    /// Returns whether a peer's credentials match, or `None` if its password has to be hashed
    /// first. The connection then pauses until `Notice::PasswordChecked` arrives.
    pub(crate) fn finish_check(&self, io: &mut Io<'_>, check: Check) -> Option<bool> {
        let hashed = match check {
            Check::Done(matches) => return Some(matches),
            Check::Slow(hashed) => hashed,
        };
        let server = self.server.clone();
        let reactor = self.reactor;
        let token = io.egress().token();
        let notify = move |notice| server.core().notify(reactor, token, notice);
        let address = self.peer.ip();
        let egress = io.egress().clone();
        self.server.core().hash_pool.check_peer(address, self.id, egress, hashed, notify);
        io.pause();
        None
    }

    // ---- input ----

    /// Records that the peer sent data.
    pub fn on_message(&mut self) {
        self.heartbeat.on_message();
        if self.is_suspect() {
            self.set_health(Health::Unproven);
        }
    }

    /// Counts the traffic of one read and records the peer's current number of subscriptions.
    pub fn count(&self, received: &TrafficBatch, subscriptions: usize) {
        self.server.core().stats.link_traffic.add(received);
        if let Some(link) = &self.link {
            let shown = &link.shown;
            shown.active();
            shown.subscriptions.store(subscriptions, Ordering::Relaxed);
            shown.received[0].fetch_add(received.in_messages, Ordering::Relaxed);
            shown.received[1].fetch_add(received.in_bytes, Ordering::Relaxed);
        }
    }

    /// Reports a parse error and closes the connection.
    pub(crate) fn parse_failed(&mut self, io: &mut Io<'_>, error: &ParseError) {
        if let Some(text) = error.wire_error() {
            self.send_error(io, text);
        }
        log_error!(self, "{error}");
        let reason = match error {
            ParseError::ConnectRequired => ClosedState::AuthenticationViolation,
            ParseError::MaxControlLine => ClosedState::MaxControlLineExceeded,
            ParseError::MaxPayload { .. } => ClosedState::MaxPayloadExceeded,
            _ => ClosedState::ProtocolViolation,
        };
        self.close(io, reason);
    }

    /// Logs invalid JSON from the peer and closes the connection.
    pub(crate) fn bad_json(&mut self, io: &mut Io<'_>, error: &dyn fmt::Display) {
        log_error!(self, "{error}");
        self.close(io, ClosedState::ProtocolViolation);
    }

    // ---- closing ----

    /// Logs an error, sends it to the peer and closes the connection.
    pub fn refuse(&mut self, io: &mut Io<'_>, text: &str, reason: ClosedState) {
        log_error!(self, "{text}");
        self.send_error(io, text);
        self.close(io, reason);
    }

    /// Closes the connection. The first reason given is kept.
    pub fn close(&mut self, io: &mut Io<'_>, reason: ClosedState) {
        let reason = *self.reason.get_or_insert(reason);
        io.close(!reason.skips_flush());
    }

    /// Logs a slow consumer whose write deadline passed, and decides whether to retry or close.
    pub fn write_deadline(
        &mut self,
        bytes: usize,
        chunks: usize,
        progress: bool,
    ) -> DeadlineAction {
        let options = self.server.core().options();
        let configured = match self.kind {
            Kind::Gateway => options.gateway.write_timeout,
            Kind::Leaf => options.leafnode.write_timeout,
            _ => options.cluster.write_timeout,
        };

        let state = if std::mem::replace(&mut self.is_slow, true) {
            "State"
        } else {
            self.server.core().stats.slow_consumers.count(self.kind);
            "Detected"
        };
        log_notice!(
            self,
            "Slow Consumer {state}: WriteDeadline exceeded with {chunks} chunks of {bytes} \
                 total bytes."
        );

        let goes_on = progress && configured != WriteTimeout::Close;
        if goes_on { DeadlineAction::Retry } else { DeadlineAction::Close }
    }

    /// Logs that a slow consumer has caught up.
    pub fn recovered(&mut self, recovery: Recovery) {
        self.is_slow = false;
        let Recovery { took_ms, chunks, bytes } = recovery;
        let (seconds, rest) = (took_ms / 1000, took_ms % 1000);
        log_notice!(
            self,
            "Slow Consumer Recovered: Flush took {seconds}.{rest:03}s with {chunks} chunks of \
                 {bytes} total bytes."
        );
    }

    /// Logs and unregisters the closed connection. Returns the close reason.
    pub fn ended(&mut self, cause: &Cause) -> ClosedState {
        let reason = self.reason.unwrap_or_else(|| match cause {
            Cause::Tls { error, greeted } => {
                self.log_tls_failure(&Failure::session(error, *greeted).text);
                ClosedState::TlsHandshakeError
            }
            // An EOF during the TLS handshake occurs when this hub has `handshake_first`, but the
            // leafnode waits for an INFO instead and gives up.
            Cause::Eof if matches!(self.kind, Kind::Leaf) && self.is_in_tls_handshake() => {
                self.log_tls_failure("EOF");
                ClosedState::ClientClosed
            }
            Cause::Eof | Cause::Requested => ClosedState::ClientClosed,
            Cause::Read(_) => ClosedState::ReadError,
            Cause::Layer(error) => {
                log_error!(self, "read error: {error}");
                ClosedState::ReadError
            }
            Cause::Write(error) => {
                log_debug!(self, "Error flushing: {}", error_text(error));
                ClosedState::WriteError
            }
            Cause::SlowConsumerPending => ClosedState::SlowConsumerPendingBytes,
            Cause::SlowConsumerDeadline { .. } => ClosedState::SlowConsumerWriteDeadline,
        });

        self.server.core().hash_pool.forget(self.peer.ip(), self.id);
        let link = self.link.take();
        let name = link.as_ref().map_or("", |link| &link.shown.server_name);
        let remote = match (name, &self.host) {
            ("", _) => String::new(),
            (_, None) => format!(" - Remote: {name}"),
            (_, Some(host)) => format!(" - Remote: {name}, Host: {host}"),
        };
        let title = self.title();
        let text = reason.text();
        log_notice!(self, "{title} connection closed: {text}{remote}");

        if let Some(link) = link {
            self.server.core().links.remove(link.id);
        }
        self.server.reactors.release(self.reactor);
        reason
    }
}
