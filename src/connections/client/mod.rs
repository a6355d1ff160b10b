//! A client connection: the state machine between the parser and the delivery path.
//!
//! One reactor owns the connection; other threads see only [`ClientShared`].

mod adapter;
pub(crate) mod changes;
pub(crate) mod login;
mod pre_connect;
pub(crate) mod pulls;
mod read_permissions;
mod reload;
mod throttle;
mod traced;

pub(crate) use adapter::{LoginState, SubscribeError};
pub(crate) use pre_connect::{PROXY_TIMEOUT_MS, ticks};

use crate::in_turn;
use crate::server::ServerConnections;
use crate::websocket::close_code;
use crate::websocket::upgrade::Cookies;
use ::sublist::Subscription as _;
use ::sublist::subject::is_valid_literal_subject;
use bytes::Bytes;
use eventloop::{Cause, CloseReason, DeadlineAction, Input, Io, Recovery, Stall, Taken};
use jetstream_api::consumer::subjects::{is_pull_by_ack, is_pull_with_any_prefix};
use jetstream_api::intervention::Intervention;
use jetstream_api::rate_limit::MIN_CREDITED_BYTES;
use jetstream_api::reserved::Sender;
use nats_base::closed::ClosedState;
use nats_base::info::validate_client_info;
use nats_base::logging::trace::Direction;
use nats_base::process::errno::{connection_error, error_text};
use nats_core::account::imports::shadows;
use nats_core::account::publish_window::PublishWindow;
use nats_core::account::{Account, Mapped, Mappings, StreamImport, TrafficBatch};
use nats_core::auth::login::Login;
use nats_core::auth::permission_cache::PermissionCache;
use nats_core::auth::permissions::Permissions;
use nats_core::auth::read_permissions::{PublishedMessage, confine_to_bucket};
use nats_core::delivery::{CachedMatch, Fanout, Kind, Message, Origin, RoutedSubject};
use nats_core::message_trace::trigger::may_request;
use nats_core::peers::ClientShared;
use nats_core::server::Settings;
use nats_core::subscription::{Destination, Subscription, is_too_deep};
use parser::client::{Limits, Op, ParseError, Parser, Pub};
use parser::compat::duration::GoDuration;
use parser::compat::quote::{quote, quote_bytes};
use parser::encode;
use parser::redact::redact_connect;
use pre_connect::PreConnect;
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use throttle::Throttle;

/// Timer kinds.
pub(crate) const TIMER_PING: u8 = 1;
pub(crate) const TIMER_AUTH: u8 = 2;
const TIMER_OPENING: u8 = 3;
const TIMER_SUBSCRIPTIONS: u8 = 4;
const TIMER_EXPIRY: u8 = 5;
const TIMER_THROTTLE: u8 = 6;
pub(crate) const TIMER_PULLS: u8 = 7;
const TIMER_LEAVE: u8 = 8;

/// The longest base delay between CONNECT and the first PING.
const FIRST_PING_MS: u64 = 2_000;
/// A round-trip time older than this is measured again.
const RTT_REFRESH: Duration = Duration::from_secs(3600);

/// A stall is logged if the connection was stalled for this long in total during one read.
const STALL_REPORTED: Duration = Duration::from_millis(5);

/// The reason why a publish was refused. The client has already been sent the error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PublishRefusal {
    /// The message's subject is not allowed.
    Subject,
    /// The message's reply subject is not allowed.
    Reply,
}

/// The permission checks that apply when a connection publishes.
struct PublishCheck {
    permissions: Arc<Permissions>,
    verdicts: PermissionCache,
    /// JetStream requests require subscribe permission for the subjects that they read.
    checks_reads: bool,
}

/// The number of cached publish permission results.
const PUBLISH_CACHED: usize = 128;

/// A client connection.
pub struct Client {
    server: Arc<ServerConnections>,
    shared: Arc<ClientShared>,
    account: Arc<Account>,
    parser: Parser,
    limits: Limits,
    login: Login,
    max_subscriptions: i64,
    /// Tick of the next PING, unless activity postpones it.
    ping_due: u64,
    /// Tick of the last PUB, SUB, UNSUB or PING.
    last_inbound: u64,
    /// This read batch had a CONNECT, SUB or UNSUB.
    active: bool,
    /// The client has sent a CONNECT, or the login of another protocol.
    has_connect: bool,
    accepted: Instant,
    /// The last subject published to, with its matches: most publishers stay on one subject.
    memo: Option<Arc<CachedMatch>>,
    /// The user's permissions, or `None` if the user is unrestricted.
    permissions: Option<Box<PublishCheck>>,
    /// `None` if no rate limit applies.
    throttle: Option<Box<Throttle>>,
    /// The publish window of a stream, if that window is full. The connection is paused until the
    /// stream's leader grants more credit.
    full_window: Option<Arc<PublishWindow>>,
    /// The generation of the account's rate limits that `throttle` was made from.
    rate_generation: u64,
    /// The tick at which the user expires.
    expires_at: Option<u64>,
    /// The account's subject mappings, looked up for every read.
    mappings: Option<Arc<Mappings>>,
    /// A write deadline has passed, and the connection has not caught up since.
    slow_consumer: bool,
    /// Credentials that the browser sent with the upgrade to WebSocket.
    cookies: Option<Box<Cookies>>,
    /// Set until the connection is ready to accept commands.
    opening: Option<Box<PreConnect>>,
    reason: Option<ClosedState>,
}

impl PublishCheck {
    fn new(permissions: Arc<Permissions>, checks_reads: bool) -> PublishCheck {
        PublishCheck { permissions, verdicts: PermissionCache::new(PUBLISH_CACHED), checks_reads }
    }

    /// Whether the user may publish to that subject, by its allow and deny lists or by a response
    /// permission.
    fn allows(&mut self, shared: &ClientShared, subject: &[u8]) -> bool {
        let permissions = &self.permissions;
        self.verdicts.get(subject, b"", || permissions.may_publish(subject))
            || (permissions.responses().is_some() && shared.takes_reply(subject))
    }
}

impl Client {
    /// Creates a client for an accepted connection. If `room` is `false`, the connection limit has
    /// been reached and the client is refused.
    pub fn accepted(
        server: Arc<ServerConnections>,
        shared: Arc<ClientShared>,
        settings: &Settings,
        room: bool,
        cookies: Option<Box<Cookies>>,
        io: &mut Io<'_>,
    ) -> Client {
        let account = server.core().global_account().clone();
        log_debug!(shared, "Client connection created");
        shared.update_details(|d| d.account.clone_from(&account.name));
        // A full account is not an error yet, because authentication determines the client's
        // account.
        let _ = account.add_client(shared.cid);

        let authenticator = server.core().authenticator();
        let nonce = if authenticator.needs_nonce() { server.core().nonce() } else { String::new() };
        let mut client = Client {
            server,
            limits: Limits {
                max_control_line: settings.max_control_line,
                max_payload: effective_limit(settings.max_payload, account.limits().max_payload),
                headers: false,
                auth_pending: authenticator.needs_login(shared.kind),
                announce: true,
            },
            max_subscriptions: effective_limit(
                settings.max_subscriptions,
                account.limits().max_subscriptions,
            ),
            shared,
            account,
            parser: Parser::new(),
            login: Login::new(nonce),
            ping_due: 0,
            last_inbound: io.now,
            active: false,
            has_connect: false,
            accepted: Instant::now(),
            memo: None,
            permissions: None,
            throttle: None,
            full_window: None,
            rate_generation: 0,
            expires_at: None,
            mappings: None,
            slow_consumer: false,
            cookies,
            opening: None,
            reason: None,
        };
        client.open(settings, room, io);
        client
    }

    fn start_timers(&mut self, settings: &Settings, io: &mut Io<'_>) {
        if self.limits.auth_pending {
            io.arm(TIMER_AUTH, settings.auth_timeout_of(self.shared.kind));
        }
        if self.shared.speaks_nats() {
            self.arm_ping(io, settings.ping_interval_of(self.shared.kind));
        }
    }

    /// Sends the maximum connections error and closes the connection.
    pub(crate) fn refuse_over_limit(&mut self, io: &mut Io<'_>) {
        self.shared.server.stats.failures.count_over_limit(None);
        self.send_error(io, "maximum connections exceeded");
        log_error!(self.shared, "maximum connections exceeded");
        self.close(io, ClosedState::MaxConnectionsExceeded);
    }

    /// Announces lame duck mode, if the client accepts asynchronous INFO.
    pub fn lame_duck(&self, io: &mut Io<'_>) {
        if self.takes_async_info() {
            self.server.write_info(io.reply(), &self.shared, &mut |info| info.ldm = true);
        }
    }

    /// Sends the server's changed INFO, if the client accepts asynchronous INFO.
    pub(crate) fn info_changed(&self, io: &mut Io<'_>) {
        if self.takes_async_info() {
            self.server.write_info(io.reply(), &self.shared, &mut |_| {});
        }
    }

    /// The state that other threads see.
    pub fn shared(&self) -> &Arc<ClientShared> {
        &self.shared
    }

    /// Returns whether the client receives asynchronous INFO messages. It does if its CONNECT
    /// requested them and the server has sent the first PONG.
    pub fn takes_async_info(&self) -> bool {
        self.login.options.protocol >= 1 && self.shared.had_first_pong()
    }

    /// Closes the connection. The first reason given is kept.
    pub fn close(&mut self, io: &mut Io<'_>, reason: ClosedState) {
        let first = self.reason.is_none();
        if first && reason == ClosedState::ServerShutdown && self.end_unsent_pulls(io) {
            return io.arm(TIMER_LEAVE, pulls::LAST_STATUS_PAUSE.as_millis() as u64);
        }
        let reason = *self.reason.get_or_insert(reason);
        if first {
            self.notify_closed(reason);
        }
        io.close(!reason.skips_flush());
    }

    fn notify_closed(&self, reason: ClosedState) {
        log_debug!(self.shared, "Client connection closed: {}", reason.text());
    }

    fn send_error(&self, io: &mut Io<'_>, text: &str) {
        if !self.shared.speaks_nats() {
            return;
        }
        if self.shared.server.log.trace_enabled() {
            self.shared.trace_op(Direction::Outbound, "-ERR", Some(text.as_bytes()));
        }
        encode::error_line(io.reply(), text.as_bytes());
    }

    fn send_ok(&self, io: &mut Io<'_>) {
        debug_assert!(self.shared.speaks_nats());
        if self.shared.server.log.trace_enabled() {
            self.shared.trace_op(Direction::Outbound, "OK", None);
        }
        io.reply().extend_from_slice(encode::OK);
    }

    /// Parses and handles the commands in the received bytes.
    pub fn input(
        &mut self,
        fanout: &mut Fanout,
        batch: &mut TrafficBatch,
        io: &mut Io<'_>,
        input: &mut Input<'_>,
    ) -> Taken {
        let bytes = input.bytes();
        if self.reason.is_some() {
            // The connection is closing; drop its input.
            return Taken { used: bytes.len(), wanted: 1, more: false, secure: false };
        }

        let trace = self.shared.server.log.trace_enabled();
        fanout.trace = trace;
        self.limits.announce = self.login.options.pedantic || trace;
        self.mappings = self.account.mappings();
        let mut own = TrafficBatch::default();
        let mut pos = 0;
        let mut more = false;

        if self.opening.is_some() && !self.opening_input(io, bytes, &mut pos) {
            let wanted = bytes.len().saturating_sub(pos) + 1;
            let secure = io.is_starting_tls();
            return Taken { used: pos, wanted, more: false, secure };
        }

        self.prepare_throttle();
        loop {
            let before = self.throttle.is_some().then(|| (self.parser.clone(), pos));
            match self.parser.next(bytes, &mut pos, &self.limits) {
                // Pass the message by reference: copying data that the parser has just written
                // stalls the processor.
                Ok(Some(Op::Pub(ref publication))) => {
                    if let Some(before) = before
                        && !self.within_rate(io, publication.subject, publication.payload.len())
                    {
                        // Rewind: the message is parsed again when the rate limit allows it.
                        (self.parser, pos) = before;
                        more = true;
                        break;
                    }
                    match self.mappings.clone() {
                        None => self.publish(fanout, &mut own, io, input, publication, trace),
                        Some(m) => {
                            self.publish_mapped(
                                &m,
                                fanout,
                                &mut own,
                                io,
                                input,
                                publication,
                                trace,
                            );
                        }
                    }
                    if !io.within_budget() || self.full_window.is_some() {
                        more = true;
                        break;
                    }
                }
                Ok(Some(op)) => {
                    self.operation(&mut own, io, op, trace);
                    if !io.is_closing() && !self.login.waits() && !io.within_budget_after_control()
                    {
                        more = true;
                        break;
                    }
                }
                Ok(None) => break,
                Err(error) => {
                    if let ParseError::MaxPayload { is_hpub: true, .. } = &error {
                        self.trace_oversized(fanout, io, bytes, &error);
                    }
                    self.parse_error(io, &error, trace);
                }
            }
            if io.is_closing() || self.login.waits() {
                break;
            }
        }

        self.count_traffic(fanout, &own, batch, io.stager.wall_nanos);
        // PING and PONG do not count as activity, because idle clients send them too.
        if std::mem::take(&mut self.active) {
            self.shared.touch(io.stager.wall_nanos);
        }
        Taken { used: pos, wanted: self.parser.wanted(), more, secure: false }
    }

    fn operation(&mut self, own: &mut TrafficBatch, io: &mut Io<'_>, op: Op<'_>, trace: bool) {
        let inbound = |verb: &str, arg: Option<&[u8]>| {
            if trace {
                self.shared.trace_op(Direction::Inbound, verb, arg);
            }
        };
        match op {
            Op::Pub(_) => {}
            Op::PubLine(line) => {
                inbound(if line.is_hpub { "HPUB" } else { "PUB" }, Some(line.arg));
                if self.login.options.pedantic && !is_valid_literal_subject(line.subject) {
                    self.send_error(io, "Invalid Publish Subject");
                    if line.repeated {
                        // Send the error a second time, because the Go server checks a publish
                        // twice if it is split across reads.
                        self.send_error(io, "Invalid Publish Subject");
                    }
                }
            }
            Op::Sub { subject, queue, sid, arg } => {
                inbound("SUB", Some(arg));
                self.last_inbound = io.now;
                self.active = true;
                self.subscribe(io, subject, queue, sid);
            }
            Op::Unsub { sid, max, arg } => {
                inbound("UNSUB", Some(arg));
                self.last_inbound = io.now;
                self.active = true;
                self.unsubscribe(io, sid, max);
            }
            Op::Ping => {
                inbound("PING", None);
                self.last_inbound = io.now;
                self.ping(io);
            }
            Op::Pong => {
                inbound("PONG", None);
                self.shared.pong();
            }
            Op::Ok => {}
            Op::Err(text) => {
                log_error!(self.shared, "Client Error {}", String::from_utf8_lossy(text));
                self.close(io, ClosedState::ParseError);
            }
            Op::Connect(json) => {
                if trace {
                    let shown = redact_connect(json);
                    self.shared.trace_op(Direction::Inbound, "CONNECT", Some(&shown));
                }
                self.active = true;
                self.connect(io, json);
            }
            Op::Info(json) => {
                if let Err(e) = validate_client_info(json) {
                    log_error!(self.shared, "{e}");
                    self.close(io, ClosedState::ProtocolViolation);
                }
            }
            Op::EmptyHmsg => {
                own.in_messages += 1;
                if let Some(check) = &mut self.permissions
                    && !check.allows(&self.shared, b"")
                {
                    return self.publish_violation(io, b"");
                }
                if self.login.options.verbose {
                    self.send_ok(io);
                }
            }
        }
    }

    #[cold]
    fn parse_error(&mut self, io: &mut Io<'_>, error: &ParseError, trace: bool) {
        if trace && let Some((verb, arg)) = error.traced_op() {
            self.shared.trace_op(Direction::Inbound, verb, Some(arg));
        }
        if matches!(error, ParseError::AuthRequired) {
            return self.login_without_connect(io);
        }

        let shared = self.shared.clone();
        let log = || log_error!(shared, "{error}");
        let text = error.wire_error().unwrap_or_default();
        // Send, log and close in the same order as the Go server.
        match error {
            ParseError::MaxPayload { .. } => {
                log();
                self.send_error(io, text);
                self.close(io, ClosedState::MaxPayloadExceeded);
            }
            ParseError::MaxControlLine => {
                self.send_error(io, text);
                self.close(io, ClosedState::MaxControlLineExceeded);
                log();
            }
            _ => {
                if !text.is_empty() {
                    self.send_error(io, text);
                }
                log();
                self.close(io, ClosedState::ProtocolViolation);
            }
        }
    }

    // ---- PING and PONG ----

    fn ping(&mut self, io: &mut Io<'_>) {
        if self.shared.server.log.trace_enabled() {
            self.shared.trace_op(Direction::Outbound, "PONG", None);
        }
        // The PONG promises that everything published earlier has been handed over.
        io.hand_over_others();
        io.reply().extend_from_slice(encode::PONG);

        if self.login.has_begun() && !self.shared.had_first_pong() {
            self.shared.set_had_first_pong();
            if self.login.options.protocol >= 1 {
                self.shared.set_takes_async_info();
                let server = self.server.clone();
                let account = &self.account;
                let max_payload = self.limits.max_payload;
                server.write_info(io.reply(), &self.shared, &mut |info| {
                    info.connect_info = true;
                    info.remote_account.clone_from(&account.name);
                    info.acc_is_sys = server.core().is_system_account(account);
                    info.max_payload = i32::try_from(max_payload).unwrap_or(-1);
                });
            }
        }
    }

    /// Handles an expired timer.
    pub fn timer(&mut self, io: &mut Io<'_>, kind: u8) {
        let server = self.shared.server.clone();
        let settings = server.settings();
        match kind {
            TIMER_AUTH if self.limits.auth_pending && !self.login.waits() => {
                self.dismiss(io, ClosedState::AuthenticationTimeout, "Authentication Timeout");
            }
            TIMER_OPENING => self.opening_timer(&settings, io),
            TIMER_PING => self.ping_timer(io, &settings),
            TIMER_SUBSCRIPTIONS => self.close(io, ClosedState::MaxSubscriptionsExceeded),
            TIMER_EXPIRY => self.expiry_timer(io),
            TIMER_THROTTLE => self.throttle_timer(io),
            TIMER_LEAVE => self.close(io, ClosedState::ServerShutdown),
            _ => {}
        }
    }

    fn arm_ping(&mut self, io: &mut Io<'_>, after_ms: u64) {
        self.ping_due = io.now + after_ms;
        io.arm(TIMER_PING, after_ms);
    }

    fn ping_timer(&mut self, io: &mut Io<'_>, settings: &Settings) {
        if io.now < self.ping_due {
            // CONNECT postponed the PING after this timer was armed.
            return io.arm(TIMER_PING, self.ping_due - io.now);
        }

        log_debug!(self.shared, "Client Ping Timer");
        let interval_ms = settings.ping_interval_of(self.shared.kind);
        if self.take_was_throttled() {
            return self.arm_ping(io, interval_ms);
        }

        let idle = io.now - self.last_inbound;
        let measured = self.shared.since_ping().is_some_and(|ago| ago <= RTT_REFRESH);
        if idle < interval_ms && self.shared.traits().knows_rtt() && measured {
            let ago = GoDuration(Duration::from_secs((idle + 500) / 1000));
            log_debug!(self.shared, "Delaying PING due to remote client data or ping {ago} ago");
        } else {
            if self.shared.pings_outstanding() + 1 > settings.ping_max {
                self.shared.server.stats.stale_connections.count(Kind::Client);
                log_debug!(self.shared, "Stale Client Connection - Closing");
                encode::error_line(io.reply(), b"Stale Connection");
                return self.close(io, ClosedState::StaleConnection);
            }
            self.shared.ping(io.reply());
        }
        self.arm_ping(io, interval_ms);
    }

    // ---- SUB and UNSUB ----

    fn subscribe(&mut self, io: &mut Io<'_>, subject: &[u8], queue: Option<&[u8]>, sid: &[u8]) {
        if !in_turn(io, || self.may_subscribe(subject, queue)) {
            return self.subscribe_violation(io, subject, queue, sid);
        }
        if self.has_too_many_tokens(subject) {
            let s = quote_bytes(subject);
            let sid = String::from_utf8_lossy(sid);
            let text = format!("Permissions Violation for Subscription to {s}, too many tokens");
            self.send_error(io, &text);
            let violation = "Subscription Violation Too Many Tokens";
            return log_error!(self.shared, "{violation} - Subject {s}, SID {sid}");
        }
        if self.is_at_subscription_limit() {
            return self.too_many_subscriptions(io);
        }

        if self.shared.subscription(sid).is_none() {
            let to = Destination::Client(self.shared.clone());
            if !self.insert(&Arc::new(Subscription::new(subject, queue, sid, to))) {
                return self.send_error(io, "Invalid Subject");
            }
        }
        if self.login.options.verbose {
            self.send_ok(io);
        }
    }

    fn has_too_many_tokens(&self, subject: &[u8]) -> bool {
        let max = self.shared.server.settings().max_subscription_tokens;
        (max > 0 && memchr::memchr_iter(b'.', subject).count() >= max) || is_too_deep(subject)
    }

    fn is_at_subscription_limit(&self) -> bool {
        usize::try_from(self.max_subscriptions)
            .is_ok_and(|max| self.shared.subscription_count() >= max)
    }

    /// Adds a subscription to the account. Returns `false` if its subject is invalid.
    fn insert(&self, sub: &Arc<Subscription>) -> bool {
        self.shared.remember(sub);
        if self.account.subscribe(sub).is_err() {
            self.shared.forget(sub);
            return false;
        }
        if self.account.has_stream_imports() {
            self.add_shadows(sub, &self.account.stream_imports());
        }
        true
    }

    /// Adds shadow subscriptions in the accounts from which the client's account imports streams.
    #[cold]
    fn add_shadows(&self, sub: &Arc<Subscription>, imports: &[Arc<StreamImport>]) {
        for (exporter, shadow) in shadows(&self.account, sub, imports) {
            log_debug!(
                self.shared,
                "Creating import subscription on {} from account {}",
                quote_bytes(shadow.subject()),
                quote(&exporter.name)
            );
            if exporter.subscribe(&shadow).is_ok() {
                self.shared.remember_shadow(sub, shadow);
            } else {
                log_error!(
                    self.shared,
                    "Could not add shadow import subscription for account {}",
                    quote(&exporter.name)
                );
            }
        }
    }

    /// Updates shadow subscriptions after the account's stream imports changed. The shadow
    /// subscriptions of unchanged imports are kept.
    pub(super) fn renew_shadows(&self) {
        let imports = self.account.stream_imports();
        for sub in self.shared.subscriptions() {
            let present = self.shared.retain_shadows(&sub, &imports);
            let present: HashSet<_> = present.iter().map(Arc::as_ptr).collect();
            let is_new = |import: &&Arc<StreamImport>| !present.contains(&Arc::as_ptr(import));
            let new: Vec<_> = imports.iter().filter(is_new).cloned().collect();
            self.add_shadows(&sub, &new);
        }
    }

    fn may_subscribe(&self, subject: &[u8], queue: Option<&[u8]>) -> bool {
        if queue == Some(b"_sys_") {
            return false;
        }
        let Some(check) = &self.permissions else { return true };
        if !check.permissions.may_subscribe(subject, queue.unwrap_or_default()) {
            return false;
        }
        if check.permissions.reaches_denied(subject, queue.is_some_and(|q| !q.is_empty())) {
            self.shared.hold_denied();
        }
        true
    }

    #[cold]
    fn subscribe_violation(&self, io: &mut Io<'_>, raw: &[u8], queue: Option<&[u8]>, sid: &[u8]) {
        let subject = quote_bytes(raw);
        let sid = String::from_utf8_lossy(sid);
        let (using, of_queue) = match queue.map(quote_bytes) {
            Some(queue) => (format!(" using queue {queue}"), format!(", Queue: {queue}")),
            None => Default::default(),
        };
        self.send_error(io, &format!("Permissions Violation for Subscription to {subject}{using}"));
        self.shared.server.stats.failures.count_client_error("Subscription Violation");
        let line = format_args!("Subscription Violation - Subject {subject}{of_queue}, SID {sid}");
        self.shared.error_about(raw, line);
    }

    fn too_many_subscriptions(&self, io: &mut Io<'_>) {
        if self.account.logs_subscription_limit(Instant::now()) {
            log_error!(self.shared, "maximum subscriptions exceeded");
        }
        self.send_error(io, "maximum subscriptions exceeded");
        self.shared
            .server
            .stats
            .failures
            .count_client_error(ClosedState::MaxSubscriptionsExceeded.text());
    }

    fn unsubscribe(&mut self, io: &mut Io<'_>, sid: &[u8], max: Option<i64>) {
        let sub = self.shared.subscription(sid);
        if self.login.options.verbose {
            self.send_ok(io);
        }
        let Some(sub) = sub else { return };
        let max = max.unwrap_or(0);
        if max > 0 && max > sub.delivered() {
            sub.set_max(max);
        } else {
            sub.set_max(0);
            self.remove(&sub);
        }
    }

    fn remove(&mut self, sub: &Arc<Subscription>) {
        if self.shared.server.log.trace_enabled() {
            self.shared.trace_removal(sub);
        }
        sub.close();
        self.shared.forget(sub);
        self.account.unsubscribe(sub);
    }

    fn drop_subscriptions(&mut self) {
        let subs = self.shared.forget_all();
        // Do not trace each removal during shutdown.
        let log = &self.shared.server.log;
        let trace = log.trace_enabled() && !self.shared.server.is_shutting_down();
        for sub in &subs {
            sub.close();
            if trace {
                self.shared.trace_removal(sub);
            }
        }
        self.account.unsubscribe_many(&subs);
        self.memo = None;
    }

    // ---- PUB ----

    /// Applies the account's subject mappings to a message, and publishes it under the resulting
    /// subject.
    #[expect(clippy::too_many_arguments)] // The arguments of `publish`, plus the mappings.
    #[cold]
    fn publish_mapped(
        &mut self,
        mappings: &Mappings,
        fanout: &mut Fanout,
        own: &mut TrafficBatch,
        io: &mut Io<'_>,
        input: &mut Input<'_>,
        p: &Pub<'_>,
        trace: bool,
    ) {
        if !p.announced {
            self.publish_line(io, p, trace);
        }

        let mut subject = Vec::new();
        let mapped = match mappings.map_into(p.subject, || fanout.random_bits(), &mut subject) {
            Mapped::Unchanged => Pub { announced: true, ..*p },
            // A dropped message gets an empty subject, which matches no subscription.
            Mapped::Changed | Mapped::Dropped => Pub { subject: &subject, announced: true, ..*p },
        };
        if trace && mapped.subject != p.subject {
            let change = [p.subject, b" -> ", mapped.subject].concat();
            self.shared.trace_op(Direction::Inbound, "MAPPING", Some(&change));
        }

        if may_request(p.header()) {
            return self.publish_traced(p.subject, fanout, own, io, input, &mapped, trace);
        }
        self.publish_untraced(fanout, own, io, input, &mapped, trace);
    }

    #[inline]
    fn publish(
        &mut self,
        fanout: &mut Fanout,
        own: &mut TrafficBatch,
        io: &mut Io<'_>,
        input: &mut Input<'_>,
        p: &Pub<'_>,
        trace: bool,
    ) {
        if p.header_len > 0 && may_request(p.header()) {
            return self.publish_traced(p.subject, fanout, own, io, input, p, trace);
        }
        self.publish_untraced(fanout, own, io, input, p, trace);
    }

    /// Counts a published message, and checks whether it may be delivered.
    #[inline(always)]
    fn admit(
        &mut self,
        own: &mut TrafficBatch,
        io: &mut Io<'_>,
        p: &Pub<'_>,
        trace: bool,
    ) -> Result<(), PublishRefusal> {
        own.in_messages += 1;
        own.in_bytes += p.payload.len() as i64;
        self.last_inbound = io.now;
        if !p.announced && self.limits.announce {
            self.publish_line(io, p, trace);
        }
        if trace {
            self.shared.trace_payload(Direction::Inbound, p.payload, p.header_len as usize);
        }

        if self.is_reserved_subject(p.subject) {
            self.publish_violation(io, p.subject);
            return Err(PublishRefusal::Subject);
        }
        if let Some(check) = &mut self.permissions
            && !in_turn(io, || check.allows(&self.shared, p.subject))
        {
            self.publish_violation(io, p.subject);
            return Err(PublishRefusal::Subject);
        }
        if self.permissions.is_some()
            && let Err(refusal) = in_turn(io, || {
                self.check_request(PublishedMessage {
                    subject: p.subject,
                    reply: p.reply,
                    header: p.header(),
                    body: p.body(),
                })
            })
        {
            self.refuse_request(io, p.subject, p.reply, &refusal);
            return Err(PublishRefusal::Subject);
        }
        if self.is_reserved_reply(p.reply) {
            self.reply_violation(io, p.reply);
            return Err(PublishRefusal::Reply);
        }

        if self.login.options.verbose {
            self.send_ok(io);
        }
        Ok(())
    }

    #[inline]
    fn publish_untraced(
        &mut self,
        fanout: &mut Fanout,
        own: &mut TrafficBatch,
        io: &mut Io<'_>,
        input: &mut Input<'_>,
        p: &Pub<'_>,
        trace: bool,
    ) {
        if let Some(check) = self.permissions.as_ref().filter(|check| check.checks_reads)
            && let Some(body) = confine_to_bucket(&check.permissions, p.subject, p.body())
        {
            return self.publish_confined(fanout, own, io, p, &body, trace);
        }
        if self.admit(own, io, p, trace).is_err() {
            return;
        }

        let memo = self.memo.take().filter(|memo| memo.is_for(&self.account, p.subject));
        if !p.reply.is_empty()
            && (memo.as_ref().map_or_else(|| is_pull_with_any_prefix(p.subject), |it| it.is_pull)
                || is_pull_by_ack(p.subject, p.body()))
            && self.publish_pull(fanout, io, p)
        {
            return;
        }
        // If no subscription matches, the message needs further work only if it has a reply
        // subject, or is a reply that must be routed back over a link.
        if memo.as_ref().is_some_and(|memo| memo.matches().is_empty())
            && p.reply.is_empty()
            && !self.account.gateway_replies.any()
        {
            self.memo = memo;
            return;
        }

        let message = Message {
            routed: RoutedSubject(p.subject),
            shown: None,
            reply: p.reply,
            far_reply: None,
            header_len: p.header_len as usize,
            digits: Some(p.into()),
            payload_crlf: p.payload_crlf,
            tail: tail(input.bytes(), p),
        };
        let origin = Origin {
            client: Some(&self.shared),
            ..Origin::client(self.shared.cid, self.login.options.echo)
        };
        let (start, len) = (p.payload_start, p.payload_crlf.len());
        let mut share = || -> Bytes { input.slice(start, len) };

        let memo = match memo {
            Some(memo) => Ok(memo),
            None => {
                io.stager.charge(p.subject.len());
                fanout.matches(&self.account, p.subject)
            }
        };
        let delivered = match &memo {
            Ok(memo) => fanout.deliver_to(
                io.stager,
                &self.account,
                memo.matches(),
                &origin,
                &message,
                &mut share,
            ),
            Err(hash) => {
                let account = &self.account;
                fanout.deliver_uncached(io.stager, account, *hash, &origin, &message, &mut share)
            }
        };
        self.memo = memo.ok();

        if p.payload.len() >= MIN_CREDITED_BYTES && delivered.any {
            self.use_credit(io, p.subject, p.payload.len());
        }
        if !delivered.any && !p.reply.is_empty() && self.login.options.no_responders {
            self.no_responders(io, p);
        }
    }

    /// Traces a publish's control line and applies the pedantic subject check.
    #[cold]
    fn publish_line(&self, io: &mut Io<'_>, p: &Pub<'_>, trace: bool) {
        if trace {
            let verb = if p.is_hpub { "HPUB" } else { "PUB" };
            self.shared.trace_op(Direction::Inbound, verb, Some(p.arg));
        }
        if self.login.options.pedantic && !is_valid_literal_subject(p.subject) {
            self.send_error(io, "Invalid Publish Subject");
        }
    }

    #[cold]
    fn reply_violation(&self, io: &mut Io<'_>, reply: &[u8]) {
        let reply = quote_bytes(reply);
        self.send_error(io, &format!("Permissions Violation for Publish with Reply of {reply}"));
        self.shared.server.stats.failures.count_client_error("Publish Violation");
        log_error!(self.shared, "Publish Violation - Reply {reply}");
    }

    /// Whether this is an internal subject that the client may not publish to. Records a refusal.
    #[inline(always)]
    fn is_reserved_subject(&self, subject: &[u8]) -> bool {
        !Sender::Client.may_publish(subject) && self.refuses(subject, Sender::may_publish)
    }

    /// Whether this is an internal subject that the client may not use as a reply subject. Records a
    /// refusal.
    #[inline(always)]
    pub(super) fn is_reserved_reply(&self, reply: &[u8]) -> bool {
        !Sender::Client.may_use_reply(reply) && self.refuses(reply, Sender::may_use_reply)
    }

    /// Returns whether to refuse a subject that ordinary clients may not use. Clients of the system
    /// account may be allowed to use it.
    #[cold]
    fn refuses(&self, subject: &[u8], allows: fn(Sender, &[u8]) -> bool) -> bool {
        let is_refused = !allows(self.shared.server.client_sender(&self.account), subject);
        if is_refused {
            self.account.intervene(Intervention::ReservedSubject, subject);
        }
        is_refused
    }

    #[cold]
    fn publish_violation(&self, io: &mut Io<'_>, raw: &[u8]) {
        let subject = quote_bytes(raw);
        self.send_error(io, &format!("Permissions Violation for Publish to {subject}"));
        self.shared.server.stats.failures.count_client_error("Publish Violation");
        self.shared.error_about(raw, format_args!("Publish Violation - Subject {subject}"));
    }

    /// Sends the publisher a no-responders status.
    #[cold]
    fn no_responders(&self, io: &mut Io<'_>, p: &Pub<'_>) {
        io.stager.charge(p.reply.len());
        if let Some(sub) = self.own_subscription(p.reply) {
            encode::no_responders(io.reply(), p.reply, sub.sid(), p.subject);
        }
    }

    /// A subscription of this connection that matches a reply subject.
    fn own_subscription(&self, reply: &[u8]) -> Option<Arc<Subscription>> {
        let mut matches = ::sublist::Matches::new();
        self.account.sublist().match_into(reply, &mut matches);
        matches.plain().iter().find(|sub| self.has_made(sub)).cloned()
    }

    fn has_made(&self, sub: &Subscription) -> bool {
        matches!(&sub.to, Destination::Client(client) if client.cid == self.shared.cid)
    }

    // ---- closing ----

    /// Logs a slow consumer whose write deadline passed, and decides whether to retry or close.
    pub fn write_deadline(
        &mut self,
        bytes: usize,
        chunks: usize,
        progress: bool,
    ) -> DeadlineAction {
        let server = self.shared.server.clone();
        let settings = server.settings();
        if self.limits.auth_pending {
            return DeadlineAction::Close;
        }

        let state = if self.slow_consumer { "State" } else { "Detected" };
        log_notice!(
            self.shared,
            "Slow Consumer {state}: WriteDeadline of {} exceeded with {chunks} chunks of {bytes} total bytes.",
            GoDuration(Duration::from_millis(settings.write_deadline_ms))
        );
        server.stats.slow_consumers.count(Kind::Client);
        self.account.slow_consumers.fetch_add(1, Ordering::Relaxed);

        if settings.retry_writes && progress {
            self.slow_consumer = true;
            DeadlineAction::Retry
        } else {
            DeadlineAction::Close
        }
    }

    /// Counts a stall: this client's messages have nearly filled a destination's queue.
    pub fn stalled(&self) {
        self.shared.server.stats.stalled.fetch_add(1, Ordering::Relaxed);
    }

    /// Logs a stall after it has ended.
    pub(crate) fn unstalled(&self, stall: Stall) {
        if let Some(limit) = stall.timed_out {
            let limit = GoDuration(limit);
            log_debug!(self.shared, "Timed out of fast producer stall ({limit})");
        }
        if stall.lasted >= STALL_REPORTED {
            let lasted = GoDuration(to_millis(stall.lasted));
            self.shared.limited_warn(
                "Producer was stalled for a total of %v",
                format_args!("Producer was stalled for a total of {lasted}"),
            );
        }
    }

    /// Logs that a slow consumer has caught up.
    pub fn recovered(&mut self, recovery: Recovery) {
        self.slow_consumer = false;
        let Recovery { took_ms, chunks, bytes } = recovery;
        log_notice!(
            self.shared,
            "Slow Consumer Recovered: Flush took {}.{:03}s with {chunks} chunks of {bytes} total bytes.",
            took_ms / 1000,
            took_ms % 1000
        );
    }

    /// Logs that processing one read took too long.
    pub fn slow_read(&self, took: Duration) {
        log_warn!(self.shared, "Readloop processing time: {}", GoDuration(took));
    }

    fn report_write_error(&self, io: &Io<'_>, error: &std::io::Error) {
        // With TLS, bytes are written one buffer at a time.
        let call = if self.shared.tls().is_some() { "write" } else { "writev" };
        let outcome = format!("{call}: {}", error_text(error));
        let peer = self.shared.socket_peer;
        let text = connection_error(call, io.local_address(), peer, &outcome);
        log_debug!(self.shared, "Error flushing: {text}");
    }

    /// Cleans up after the connection has closed.
    pub fn closed(mut self, io: &mut Io<'_>, cause: &Cause) {
        let server = self.shared.server.clone();
        let is_logged = self.reason.is_some();
        self.opening_closed(io, cause);
        let reason = self.reason.or(self.shared.wanted_end()).unwrap_or_else(|| match cause {
            Cause::Eof | Cause::Requested => ClosedState::ClientClosed,
            // A TLS error after the handshake counts as a read error.
            Cause::Read(_) | Cause::Tls { .. } => ClosedState::ReadError,
            Cause::Layer(error) => {
                log_error!(self.shared, "read error: {error}");
                ClosedState::ReadError
            }
            Cause::Write(error) => {
                self.report_write_error(io, error);
                ClosedState::WriteError
            }
            Cause::SlowConsumerPending => {
                log_notice!(
                    self.shared,
                    "Slow Consumer Detected: MaxPending of {} Exceeded",
                    server.settings().max_pending_bytes
                );
                server.stats.slow_consumers.count(Kind::Client);
                self.account.slow_consumers.fetch_add(1, Ordering::Relaxed);
                ClosedState::SlowConsumerPendingBytes
            }
            Cause::SlowConsumerDeadline { .. } => ClosedState::SlowConsumerWriteDeadline,
        });
        io.set_close_reason(CloseReason { code: close_code(reason), reason: reason.text() });
        if !is_logged {
            self.notify_closed(reason);
        }

        if self.login.is_hashing() {
            server.hash_pool.forget(self.shared.peer().ip(), self.shared.cid);
        }
        let subscriptions = self.shared.subscriptions();
        self.drop_subscriptions();
        self.account.remove_client(self.shared.cid);
        if let Some(events) = server.events() {
            events.disconnected(&self.shared, &self.account, reason);
            events.connections_changed(&self.account);
        }

        // Hand over staged output first, so that the final counters include it.
        io.hand_over_now();
        self.server.reactors.release(self.shared.reactor);
        server.client_closed(&self.shared, reason, &subscriptions, self.has_connect);
        // Delivery caches may keep `ClientShared` alive for a long time, so free the permissions,
        // which can be large.
        self.shared.forget_permissions();
    }
}

/// Returns the smaller of two limits, where a negative limit means unlimited.
fn effective_limit(a: i64, b: i64) -> i64 {
    match (a < 0, b < 0) {
        (true, _) => b,
        (_, true) => a,
        _ => a.min(b),
    }
}

/// Returns the part of `MSG` after the subscription id, if the input contains that part
/// contiguously and exactly as it is sent: reply, sizes, line end, payload, line end, with single
/// spaces as separators.
fn tail<'a>(input: &'a [u8], p: &Pub<'a>) -> Option<&'a [u8]> {
    let header_digits = if p.header_len > 0 { p.hdr_digits } else { &[] };
    let payload = p.payload_start..p.payload_start + p.payload_crlf.len();
    parser::line::tail(input, p.reply, header_digits, p.size_digits, payload)
}

/// Rounds a duration to the nearest millisecond.
fn to_millis(time: Duration) -> Duration {
    let millis = (time + Duration::from_micros(500)).as_millis();
    Duration::from_millis(u64::try_from(millis).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::effective_limit;

    #[test]
    fn the_smallest_limit_of_user_account_and_server_applies() {
        for (user, account, server, expected) in [
            (1, 1, 1, 1),
            (-1, -1, -1, -1),
            (1, -1, -1, 1),
            (-1, 1, -1, 1),
            (-1, -1, 1, 1),
            (1, 2, 3, 1),
            (2, 3, 1, 1),
            (3, 1, 2, 1),
            (0, 1, 2, 0),
        ] {
            let own = effective_limit(user, account);
            assert_eq!(effective_limit(server, own), expected, "{user} {account} {server}");
        }
    }
}
