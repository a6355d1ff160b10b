//! A connection to the HTTP gateway. It serves one request at a time: head, login, body, commands,
//! response.
//!
//! The [`Client`] may pause the connection, for a login or a rate limit. The reactor calls a paused
//! connection again only if the connection has unread input, so the last byte of a request stays in
//! the input during the pause.

use super::request::{Action, Credentials, Failure, Head, is_trusted_host};
use super::responder::{AwaitedEvent, Encoder, Responder};
use crate::client::{Client, LoginState, SubscribeError, TIMER_AUTH, TIMER_PING};
use crate::server::ServerConnections;
use bytes::{Buf, Bytes};
use eventloop::{Cause, Input, Io, Taken};
use nats_base::closed::ClosedState;
use nats_base::config::options::auth::ConnectionType;
use nats_base::http::body::Body;
use nats_base::jwt::decode_user;
use nats_core::account::TrafficBatch;
use nats_core::delivery::Fanout;
use nats_core::peers::ClientShared;
use nats_core::server::Settings;
use nats_core::subscription::{Destination, Subscription};
use parking_lot::Mutex;
use parser::encode::PING;
use serde_json::json;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Timer kinds, in addition to those of [`Client`].
const TIMER_DEADLINE: u8 = 20;
const TIMER_POLL: u8 = 21;

/// The timeout for the first request head.
const FIRST_HEAD_MS: u64 = 10_000;
/// The timeout for later heads. A load balancer reports an error if it reuses a connection just as
/// the server closes it, so this exceeds the usual idle times of load balancers, 1 to 10 minutes.
const IDLE_MS: u64 = 620_000;
/// Timeout for the login and the request body.
const BODY_MS: u64 = 60_000;
/// The interval of heartbeat comments on an event stream.
const HEARTBEAT_MS: u64 = 15_000;
/// How long a client that is still sending has to read an error, before the socket is closed and
/// reset.
const LINGER_MS: u64 = 2_000;
/// The maximum interval at which the connection polls for the end of a response. The output layer
/// writes the response but cannot wake the connection. If a pipelined request or the close must
/// directly follow the response, the connection therefore polls at doubling intervals.
const MAX_POLL_MS: u64 = 500;

enum RequestPhase {
    /// Waiting for the request head. Holds the number of bytes that were already searched for the
    /// end of the head.
    Head(usize),
    /// The client is logging in, and the request body is being read.
    Body(Box<Head>, Vec<u8>),
    /// Commands that the `Client` has not consumed yet, and the reply timeout in milliseconds.
    Commands(Bytes, u64),
    /// Waiting for the response.
    Response,
    /// The response is an event stream, which continues until the connection closes.
    Events,
    /// An error was sent, and input is dropped.
    Lingering,
}

/// The state machine of one HTTP gateway connection.
pub struct Connection {
    client: Client,
    responder: Arc<Mutex<Responder>>,
    has_layer: bool,
    stage: RequestPhase,
    /// Tick at which the stage ends.
    deadline: u64,
    poll_ms: u64,
    /// The credentials of the current login.
    credentials: Option<Credentials>,
    subscription: Option<Arc<Subscription>>,
    /// The number of requests, which also serves as the subscription id of the current request.
    requests: u64,
    keep_alive: bool,
    wants_events: bool,
    /// The first byte of the input has been consumed already. The byte was left in the input so
    /// that the reactor calls the connection again.
    holds_byte: bool,
}

impl Connection {
    /// A connection that was just accepted; see [`Client::accepted`].
    pub fn accepted(
        server: Arc<ServerConnections>,
        shared: Arc<ClientShared>,
        settings: &Settings,
        room: bool,
        io: &mut Io<'_>,
    ) -> Connection {
        let responder = Arc::<Mutex<Responder>>::default();
        // With TLS, the layer can be added only after the handshake.
        let has_layer = server.tls_for(shared.kind).is_none();
        if has_layer {
            io.add_layer(Box::new(Encoder(responder.clone())));
        }
        if !room {
            responder.lock().begin(false, None);
        }

        io.arm(TIMER_DEADLINE, FIRST_HEAD_MS);
        Connection {
            client: Client::accepted(server, shared, settings, room, None, io),
            responder,
            has_layer,
            stage: RequestPhase::Head(0),
            deadline: io.now + FIRST_HEAD_MS,
            poll_ms: 0,
            credentials: None,
            subscription: None,
            requests: 0,
            keep_alive: true,
            wants_events: false,
            holds_byte: false,
        }
    }

    /// Returns the state that this connection shares with other kinds of client.
    pub fn client(&mut self) -> &mut Client {
        &mut self.client
    }

    /// Runs `act` on the client. If `act` removes the subscription of an event stream, the stream
    /// is closed.
    pub(crate) fn with_client(
        &mut self,
        io: &mut Io<'_>,
        act: impl FnOnce(&mut Client, &mut Io<'_>),
    ) {
        act(&mut self.client, io);
        if self.wants_events && self.subscription.as_ref().is_some_and(|sub| sub.is_closed()) {
            self.client.close(io, ClosedState::ClientClosed);
        }
    }

    /// Handles received bytes, or continues after a pause.
    pub fn input(
        &mut self,
        fanout: &mut Fanout,
        traffic: &mut TrafficBatch,
        io: &mut Io<'_>,
        bytes: &[u8],
    ) -> Taken {
        let mut pos = usize::from(std::mem::take(&mut self.holds_byte));
        if !self.client.read_preamble(io, bytes, &mut pos) {
            return Taken { used: pos, wanted: 0, more: false, secure: io.is_starting_tls() };
        }
        if !self.has_layer {
            self.has_layer = true;
            io.add_layer(Box::new(Encoder(self.responder.clone())));
        }

        let mut rest = bytes.get(pos..).unwrap_or_default();
        while self.client.login_state() == LoginState::LoggedIn {
            match self.step(fanout, traffic, io, &mut rest) {
                Ok(true) => {}
                Ok(false) => break,
                Err(failure) => self.refuse(io, &failure),
            }
        }

        let used = bytes.len() - rest.len();
        let is_logging_in = self.client.login_state() == LoginState::Pending;
        if is_logging_in {
            io.pause();
        }
        let has_commands = matches!(self.stage, RequestPhase::Commands(..));
        self.holds_byte = used > 0 && (has_commands || is_logging_in);
        let used = used - usize::from(self.holds_byte);
        // Commands may also remain because the turn's budget ran out. The reactor then calls again
        // only if `more` is set.
        Taken { used, wanted: 0, more: has_commands, secure: false }
    }

    /// Advances the current stage; returns whether the next stage can run at once.
    fn step(
        &mut self,
        fanout: &mut Fanout,
        traffic: &mut TrafficBatch,
        io: &mut Io<'_>,
        rest: &mut &[u8],
    ) -> Result<bool, Failure> {
        match &mut self.stage {
            RequestPhase::Head(searched) => {
                // Avoid parsing the head again for each byte when it arrives byte by byte.
                let new = rest.get(*searched..).unwrap_or_default();
                *searched = rest.len();
                let is_head = rest.trim_ascii_start().starts_with(b"HEAD ");
                self.responder.lock().omit_body(is_head);
                if !new.contains(&b'\n') && rest.len() < super::request::MAX_HEAD_BYTES {
                    return Ok(false);
                }
                let Some((head, len)) = Head::parse(rest)? else { return Ok(false) };
                *rest = rest.get(len..).unwrap_or_default();
                self.begin(io, head)?;
            }
            RequestPhase::Body(head, body) => {
                let max = u64::try_from(self.client.max_payload()).unwrap_or(u64::MAX);
                if !head.body.read(rest, body, max.saturating_sub(head.header.len() as u64))? {
                    if std::mem::take(&mut head.expects_continue) {
                        self.responder.lock().invite_body();
                        flush(io);
                    }
                    return Ok(false);
                }
                if let RequestPhase::Body(head, body) =
                    std::mem::replace(&mut self.stage, RequestPhase::Response)
                {
                    self.serve(io, &head, &body)?;
                }
            }
            RequestPhase::Commands(commands, timeout_ms) => {
                let taken = self.client.input(fanout, traffic, io, &mut Input::of(commands));
                commands.advance(taken.used.min(commands.len()));
                if !commands.is_empty() {
                    return Ok(false);
                }
                let timeout_ms = *timeout_ms;
                match self.wants_events {
                    true => self.enter(io, RequestPhase::Events, HEARTBEAT_MS),
                    false => self.await_response(io, timeout_ms),
                }
            }
            RequestPhase::Response if rest.is_empty() => return Ok(false),
            RequestPhase::Response if self.keep_alive && self.responder.lock().is_idle() => {
                self.await_head(io);
            }
            RequestPhase::Response if self.keep_alive => {
                io.pause();
                self.poll(io);
                return Ok(false);
            }
            RequestPhase::Response | RequestPhase::Events | RequestPhase::Lingering => {
                *rest = &[];
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn begin(&mut self, io: &mut Io<'_>, head: Head) -> Result<(), Failure> {
        let server = self.client.shared().server.clone();
        self.requests += 1;
        server.stats.http_gateway_requests.fetch_add(1, Ordering::Relaxed);

        // Without this check, any web page could publish through the browser of a user who can
        // reach the port.
        let options = server.options();
        let gateway = &options.http_gateway;
        if let Some(origin) = &head.origin
            && !gateway.allowed_origins.contains(&origin.to_lowercase())
        {
            return Err(Failure::new(403, "origin not allowed"));
        }
        // Protect against DNS rebinding: a page that points its own host name at this server sends
        // no origin with a GET. Check the `Host` header only without a login and without TLS,
        // because such a page has no valid credentials, and this server has no certificate for the
        // page's host name.
        let has_login = head.credentials != Credentials::default()
            && server.authenticator().needs_login(ConnectionType::Http);
        if !has_login
            && gateway.tls.is_none()
            && !is_trusted_host(&head.host, &gateway.allowed_origins)
        {
            return Err(Failure::new(
                403,
                "host not allowed: log in, or list it in allowed_origins",
            ));
        }
        // Browsers send no credentials with a preflight request, so such a request must not be able
        // to occupy memory or a connection.
        let is_preflight = matches!(head.action, Action::Preflight(_));
        if is_preflight && head.body != Body::Length(0) {
            return Err(Failure::new(400, "OPTIONS takes no body"));
        }

        self.keep_alive = head.keep_alive && !is_preflight;
        self.responder.lock().begin(self.keep_alive, head.origin.clone());
        if !is_preflight && self.credentials.as_ref() != Some(&head.credentials) {
            // A proxy may send the requests of many users over one connection.
            let Credentials { user, password, token } =
                self.credentials.insert(head.credentials.clone());
            let jwt = if decode_user(token).is_ok() { token.as_str() } else { "" };
            let connect = json!({
                "user": user, "pass": password, "auth_token": token, "jwt": jwt, "nkey": "",
                "verbose": false, "pedantic": false, "headers": true, "no_responders": true,
            });
            self.client.connect(io, connect.to_string().as_bytes());
        }

        self.enter(io, RequestPhase::Body(Box::new(head), Vec::new()), BODY_MS);
        Ok(())
    }

    /// Serves a complete request: creates its subscription and prepares its commands.
    fn serve(&mut self, io: &mut Io<'_>, head: &Head, body: &[u8]) -> Result<(), Failure> {
        let mut commands = Vec::new();
        let awaited = match &head.action {
            Action::Preflight(headers) => {
                self.responder.lock().allow(headers);
                flush(io);
                self.await_response(io, 0);
                return Ok(());
            }
            Action::Publish(subject) => {
                publish(&mut commands, subject, "", &head.header, body);
                AwaitedEvent::Published
            }
            Action::Request(subject) => {
                publish(&mut commands, subject, &self.inbox(head)?, &head.header, body);
                AwaitedEvent::Reply
            }
            Action::WriteKey(subject) => {
                publish(&mut commands, subject, &self.inbox(head)?, &head.header, body);
                AwaitedEvent::Stored
            }
            Action::ReadKey { bucket, key } => {
                let inbox = self.inbox(head)?;
                let subject = format!("$KV.{bucket}.{key}");
                // Prefer a message get, which every bucket supports. Fall back to a direct get,
                // which is all that many users are permitted.
                let get = format!("$JS.API.STREAM.MSG.GET.KV_{bucket}");
                if self.client.shared().permissions().is_none_or(|p| p.may_publish(get.as_bytes()))
                {
                    let request = json!({"last_by_subj": subject}).to_string();
                    publish(&mut commands, &get, &inbox, b"", request.as_bytes());
                    AwaitedEvent::MessageGet
                } else {
                    let get = format!("$JS.API.DIRECT.GET.KV_{bucket}.{subject}");
                    publish(&mut commands, &get, &inbox, b"", b"");
                    AwaitedEvent::DirectGet
                }
            }
            Action::Subscribe { subject, queue } => {
                self.subscribe(subject, queue.as_deref())?;
                self.wants_events = true;
                AwaitedEvent::Events(false)
            }
        };

        commands.extend_from_slice(PING);
        self.responder.lock().expect(awaited, self.requests);
        let timeout_ms = u64::try_from(head.timeout.as_millis()).unwrap_or(0);
        self.stage = RequestPhase::Commands(commands.into(), timeout_ms);
        Ok(())
    }

    /// Subscribes to a new reply subject for one message.
    fn inbox(&mut self, head: &Head) -> Result<String, Failure> {
        let inbox =
            format!("{}.{}", head.inbox_prefix, self.client.shared().server.random_text(22));
        self.subscribe(&inbox, None)?.set_max(1);
        Ok(inbox)
    }

    fn subscribe(&mut self, subject: &str, queue: Option<&str>) -> Result<&Subscription, Failure> {
        let sid = self.requests.to_string();
        let shared = self.client.shared().clone();
        let queue = queue.map(str::as_bytes);
        let to = Destination::Client(shared.clone());
        match self.client.add_subscription(subject.as_bytes(), queue, sid.as_bytes(), to, true) {
            Ok(subscription) => Ok(self.subscription.insert(subscription)),
            Err(error) => {
                let (status, text) = match error {
                    SubscribeError::Forbidden(text) => (403, text),
                    SubscribeError::Failed(text) => (503, text),
                };
                log_error!(shared, "{text}");
                Err(Failure::new(status, text))
            }
        }
    }

    fn unsubscribe(&mut self) {
        if let Some(subscription) = self.subscription.take().filter(|sub| !sub.is_closed()) {
            self.client.end_subscription(&subscription);
        }
    }

    fn enter(&mut self, io: &mut Io<'_>, stage: RequestPhase, for_ms: u64) {
        self.stage = stage;
        self.deadline = io.now + for_ms;
        io.arm(TIMER_DEADLINE, for_ms);
    }

    fn await_head(&mut self, io: &mut Io<'_>) {
        self.unsubscribe();
        self.enter(io, RequestPhase::Head(0), IDLE_MS);
        io.resume();
    }

    fn await_response(&mut self, io: &mut Io<'_>, timeout_ms: u64) {
        self.enter(io, RequestPhase::Response, timeout_ms);
        self.poll_ms = 0;
        if !self.keep_alive {
            self.poll(io);
        }
    }

    fn poll(&mut self, io: &mut Io<'_>) {
        self.poll_ms = (self.poll_ms * 2).clamp(1, MAX_POLL_MS);
        io.arm(TIMER_POLL, self.poll_ms);
    }

    /// Responds with an error and discards the rest of the input.
    fn refuse(&mut self, io: &mut Io<'_>, failure: &Failure) {
        let mut responder = self.responder.lock();
        if matches!(self.stage, RequestPhase::Head(_)) {
            responder.begin(false, None);
        }
        responder.fail(failure, true);
        drop(responder);
        flush(io);
        self.enter(io, RequestPhase::Lingering, LINGER_MS);
    }

    /// Cleans up after the connection has closed.
    pub fn closed(self, io: &mut Io<'_>, cause: &Cause) {
        self.client.closed(io, cause);
    }

    /// Handles an expired timer.
    pub fn timer(&mut self, io: &mut Io<'_>, kind: u8) {
        match kind {
            TIMER_DEADLINE if io.now < self.deadline => io.arm(kind, self.deadline - io.now),
            TIMER_DEADLINE => self.deadline_passed(io),
            TIMER_POLL if matches!(self.stage, RequestPhase::Response) => self.poll_response(io),
            // Ignore the client's ping and authentication timers. An HTTP client sends no PONG, and
            // `TIMER_DEADLINE` already limits the time for the login.
            TIMER_POLL | TIMER_PING | TIMER_AUTH => {}
            _ => self.with_client(io, |client, io| client.timer(io, kind)),
        }
    }

    fn poll_response(&mut self, io: &mut Io<'_>) {
        if !self.responder.lock().is_idle() {
            self.poll(io);
        } else if self.keep_alive {
            self.await_head(io);
        } else {
            self.client.close(io, ClosedState::ClientClosed);
        }
    }

    fn deadline_passed(&mut self, io: &mut Io<'_>) {
        match self.stage {
            RequestPhase::Head(_) | RequestPhase::Lingering => {
                self.client.close(io, ClosedState::ClientClosed)
            }
            RequestPhase::Body(..) => {
                self.refuse(io, &Failure::new(408, "request not complete in time"))
            }
            // A request that a rate limit delays does not time out. The reply timeout starts only
            // after the request has passed the rate limits.
            RequestPhase::Commands(..) => {}
            RequestPhase::Response => {
                self.unsubscribe();
                let mut responder = self.responder.lock();
                if !responder.is_idle() {
                    responder.time_out();
                    flush(io);
                }
                drop(responder);
                self.poll_ms = 0;
                self.poll_response(io);
            }
            RequestPhase::Events => {
                flush(io);
                self.enter(io, RequestPhase::Events, HEARTBEAT_MS);
            }
        }
    }
}

/// Flushes the responder's HTTP output by writing a PING, which makes the reactor call the output
/// layer. The responder turns the PING into a heartbeat, or drops it.
fn flush(io: &mut Io<'_>) {
    io.reply().extend_from_slice(PING);
}

fn publish(out: &mut Vec<u8>, subject: &str, reply: &str, header: &[u8], body: &[u8]) {
    let size = header.len() + body.len();
    let line = match header.len() {
        0 => format!("PUB {subject} {reply} {size}\r\n"),
        header_len => format!("HPUB {subject} {reply} {header_len} {size}\r\n"),
    };
    out.reserve(line.len() + size + 2 + PING.len());
    for part in [line.as_bytes(), header, body, b"\r\n"] {
        out.extend_from_slice(part);
    }
}
