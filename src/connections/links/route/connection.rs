//! One route connection on its reactor, from the handshake to message delivery.
//!
//! The engine behind [`Cluster::with`] runs the handshake; this connection carries out its
//! commands. Once the route is registered, the peer's subscriptions are added to the accounts'
//! sublists ([`RemoteInterest`]), local interest is sent to the peer ([`InterestSender`]), and
//! messages are delivered straight from the read buffer, with no lock per message.
//!
//! A route is never stalled for a slow client, because the route carries the traffic of all
//! clients.

use super::manager::{Cluster, DialedRoute, TRACES_SINCE, mode, thresholds};
use crate::links::gateway::manager::ReplyRoute;
use crate::links::input::{self, LinkInput};
use crate::links::interest::InterestSender;
use crate::links::remote::RemoteInterest;
use crate::links::state::{AccountTraffic, LinkState, TIMER_SEND_INTEREST, closed_state};
use crate::links::tls::certificate_decides;
use crate::links::traced::may_be_traced;
use crate::server::ServerConnections;
use cluster_links::compression::Mode;
use cluster_links::forwarding::Detours;
use cluster_links::gateways::replies::HASH_LENGTH;
use cluster_links::interest::RouteInterestEncoder;
use cluster_links::permissions::Permissions;
use cluster_links::routes::{Command, Registration, RouteSlot, Routes};
use cluster_links::{ConnectionId, Level as Importance};
use eventloop::rustls::CommonState;
use eventloop::{Cause, Input, Io, Taken};
use nats_base::closed::ClosedState;
use nats_base::identity::name_hash;
use nats_base::logging::Level;
use nats_core::account::Account;
use nats_core::auth::login::Login;
use nats_core::delivery::{Fanout, Kind, Origin};
use nats_core::peers::filter;
use nats_core::peers::link::{Link, LinkDetails};
use parser::link::{self, Info, Op, PeerConnect};
use smallvec::SmallVec;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// The state of a registered route.
struct EstablishedRoute {
    link: Arc<Link>,
    registration: Registration,
    /// The cluster's import and export permissions.
    permissions: Permissions,
    encoder: RouteInterestEncoder,
    interest_sender: InterestSender,
}

/// The state machine of one accepted or dialed route.
pub struct Route {
    /// The state that all kinds of link have in common.
    pub link_state: LinkState,
    cluster: Arc<Cluster>,
    dialed: Option<Box<DialedRoute>>,
    interest: RemoteInterest,
    traffic: AccountTraffic,
    established: Option<EstablishedRoute>,
    /// The peer's CONNECT, while its password is being checked.
    connecting: Option<Box<PeerConnect>>,
    login: Login,
}

impl Route {
    /// Creates the state of an accepted or dialed connection.
    pub fn new(
        server: Arc<ServerConnections>,
        cluster: Arc<Cluster>,
        reactor: usize,
        peer: SocketAddr,
        dialed: Option<Box<DialedRoute>>,
        io: &mut Io<'_>,
    ) -> Route {
        let options = server.core().options();
        let pings = options.link_pings(options.cluster.ping_interval, options.cluster.ping_max);
        let is_accepted = dialed.is_none();
        let mut link_state =
            LinkState::new(server, reactor, peer, Kind::Router, pings, is_accepted);
        link_state.limit_handshake(io, is_accepted.then_some(options.cluster.auth_timeout));
        link_state.host = dialed.as_ref().map(|dialed| dialed.name.clone());

        let mut route = Route {
            link_state,
            cluster,
            dialed,
            interest: RemoteInterest::default(),
            traffic: AccountTraffic::default(),
            established: None,
            connecting: None,
            login: Login::new(String::new()),
        };

        match route.cluster.tls() {
            None => route.open(io),
            Some(tls) => {
                let name = route.dialed.as_ref().map(|dialed| dialed.name.as_str());
                route.link_state.start_tls(io, tls, name);
            }
        }
        route
    }

    fn id(&self) -> ConnectionId {
        ConnectionId(self.link_state.id)
    }

    /// Continues after a completed TLS handshake.
    pub fn secured(&mut self, io: &mut Io<'_>, session: &CommonState) {
        if self.link_state.tls_ended(io, session) {
            self.open(io);
        }
    }

    /// Hands the connection to the engine, which starts the route handshake.
    fn open(&mut self, io: &mut Io<'_>) {
        let id = self.id();
        let link_state = &self.link_state;
        self.cluster.record_connection(id, link_state.reactor, io.egress().token());
        let peer = link_state.peer.to_string();
        let cluster = &self.cluster;
        let server = &link_state.server;
        match self.dialed.take() {
            Some(dialed) => {
                cluster.with(server, |routes, now| routes.dialed(id, dialed.dial, &peer, now));
                log_debug!(link_state, "Route connect msg sent");
            }
            None => cluster.with(server, |routes, now| routes.accepted(id, &peer, now)),
        }
        link_state.log_created(format_args!("Route connection created"));
        self.run_commands(io);
    }

    /// Carries out the engine's pending commands.
    pub fn run_commands(&mut self, io: &mut Io<'_>) {
        for command in self.cluster.take_commands(self.id()) {
            match command {
                Command::Send(bytes) => io.reply().extend_from_slice(&bytes),
                Command::Ping => self.link_state.ping(io),
                Command::Compress(committed) => {
                    let options = self.link_state.server.core().options();
                    let configured = &options.cluster.compression;
                    let follows = mode(configured, Mode::Accept) == Mode::Auto;
                    let thresholds = follows.then(|| thresholds(configured));
                    self.link_state.compress(io, committed, thresholds);
                }
                Command::Register(registration) => self.register(io, *registration),
                Command::Resend => {
                    if let Some(established) = &mut self.established {
                        established.interest_sender.repeat();
                        self.notify(io);
                    }
                }
                Command::Follow(dedicated) => {
                    if let Some(established) = &mut self.established {
                        established.registration.dedicated = dedicated;
                        self.follow_accounts(io);
                    }
                }
                Command::ApplyPermissions => self.apply_permissions(io),
                Command::ChangeLevel(mode) => {
                    let thresholds = self.cluster.settings().thresholds.clone();
                    self.link_state.change_level(mode, (mode == Mode::Auto).then_some(thresholds));
                }
                Command::ForgetAccount(account) => self.interest.forget_account(&account),
                Command::Log(importance, text) => {
                    let level = match importance {
                        Importance::Error => Level::Error,
                        Importance::Notice => Level::Notice,
                        Importance::Debug => Level::Debug,
                    };
                    self.link_state.at_level(level, format_args!("{text}"));
                }
                Command::Fail(text) => {
                    log_error!(self.link_state, "{text}");
                    self.link_state.send_error(io, &text);
                }
                Command::Close(reason) => self.link_state.close(io, closed_state(reason)),
            }
        }
    }

    fn register(&mut self, io: &mut Io<'_>, registration: Registration) {
        let permissions = self.cluster.settings().permissions();
        self.link_state.rules.one_account = matches!(registration.slot, RouteSlot::Account(_));
        self.link_state.rules.origin_in_unsubscribe = registration.takes_origins_at_the_end;
        if !registration.takes_origins_at_the_end {
            self.interest.ignore_origins();
        }

        let link_state = &mut self.link_state;
        let shown = LinkDetails {
            account: match &registration.slot {
                RouteSlot::Account(account) => account.clone(),
                _ => String::new(),
            },
            tls: link_state.secured.clone(),
            level: link_state.level.clone(),
            uncompressed: registration.compression.name(),
            ..LinkDetails::new(
                link_state.peer,
                registration.server_id.clone(),
                registration.server_name.clone(),
            )
        };
        let link = Arc::new(Link {
            headers: registration.headers,
            traces: registration.protocol >= TRACES_SINCE,
            one_account: link_state.rules.one_account,
            takes_origins: registration.takes_origins,
            has_extensions: registration.has_extensions,
            name_hash: name_hash(&registration.server_id, HASH_LENGTH),
            ..link_state.new_link(io, shown)
        });
        link.filter.set(filter::Rules::Route(permissions.clone()));
        link_state.register(io, &link);

        let encoder = RouteInterestEncoder::new(&registration, permissions.clone());
        let interest_sender = InterestSender::new(link_state, io.egress().clone());
        self.established =
            Some(EstablishedRoute { link, registration, permissions, encoder, interest_sender });
        self.follow_accounts(io);
    }

    /// Applies the current cluster permissions to the interest of both sides.
    fn apply_permissions(&mut self, io: &mut Io<'_>) {
        let Some(established) = &mut self.established else { return };
        let permissions = self.cluster.settings().permissions();
        self.interest.forget(|subject| !permissions.exports(subject));
        established.link.filter.set(filter::Rules::Route(permissions.clone()));
        established.encoder.set_permissions(permissions.clone());
        established.permissions = permissions;
        established.interest_sender.repeat();
        self.notify(io);
    }

    /// After a reload, closes the route if its password or key is no longer accepted.
    pub fn reloaded(&mut self, io: &mut Io<'_>) {
        self.link_state.check_pins(io, self.cluster.tls());
        let options = self.link_state.server.core().options();
        if !self.login.holds_with((&options.cluster.username, &options.cluster.password)) {
            let reason = ClosedState::AuthenticationViolation;
            self.link_state.refuse(io, "Authorization Violation", reason);
        }
    }

    /// Follows the interest of exactly those accounts that this route carries.
    fn follow_accounts(&mut self, io: &mut Io<'_>) {
        let Some(EstablishedRoute { registration, encoder, interest_sender, .. }) =
            &mut self.established
        else {
            return;
        };
        let settings = self.cluster.settings();
        let Registration { slot, dedicated, .. } = registration;
        let wanted = |account: &Account| settings.carries(&account.name, slot, dedicated);

        let mut lines = Vec::new();
        interest_sender.retract(wanted, |account, change| {
            encoder.notify(
                &mut lines,
                &account.name,
                &change.what,
                change.counts.here(),
                change.known,
            )
        });
        self.link_state.send(io, &lines);
        interest_sender.follow_all(self.link_state.server.core(), wanted, |account| {
            encoder.begin(&account.name)
        });
    }

    /// Updates the interest of both sides after accounts were added or removed.
    pub fn accounts_changed(&mut self, io: &mut Io<'_>) {
        self.interest.accounts_changed(self.link_state.server.core());
        self.follow_accounts(io);
    }

    /// Sends pending interest changes to the peer.
    pub fn notify(&mut self, io: &mut Io<'_>) {
        let Some(EstablishedRoute { encoder, interest_sender, .. }) = &mut self.established else {
            return;
        };
        interest_sender.notify(io, |out, account, change, again| {
            let count = change.counts.here();
            let encode =
                if again { RouteInterestEncoder::repeat } else { RouteInterestEncoder::notify };
            encode(encoder, out, &account.name, &change.what, count, change.known)
        });
    }

    /// Handles an expired timer.
    pub fn timer(&mut self, io: &mut Io<'_>, kind: u8) {
        match kind {
            TIMER_SEND_INTEREST => self.notify(io),
            _ => self.link_state.timer(io, kind),
        }
    }

    /// Parses and handles the commands in the received bytes.
    pub fn input(&mut self, fanout: &mut Fanout, io: &mut Io<'_>, input: &mut Input<'_>) -> Taken {
        input::read(self, fanout, io, input).0
    }

    /// Reports an event of this connection to the engine, and carries out the resulting commands.
    fn call_engine(
        &mut self,
        io: &mut Io<'_>,
        call: impl FnOnce(&mut Routes, ConnectionId, Duration),
    ) {
        self.cluster.with(&self.link_state.server, |routes, now| call(routes, self.id(), now));
        self.run_commands(io);
    }

    fn connect(&mut self, io: &mut Io<'_>, connect: PeerConnect) {
        let options = self.link_state.server.core().options();
        let cluster = &options.cluster;
        let (user, password) = (&cluster.username, &cluster.password);
        let tls = cluster.tls.as_ref();
        let secured = self.link_state.secured.as_ref();
        let by_certificate = certificate_decides(tls, secured, user, &options.routes);
        let presented = (&*connect.user, &*connect.pass);
        let check = self.login.begin_simple(presented, (user, password), by_certificate);
        let matches = self.link_state.finish_check(io, check);
        self.connecting = Some(Box::new(connect));
        if let Some(matches) = matches {
            self.password_checked(io, matches);
        }
    }

    /// Continues the handshake with the result of the credentials check.
    pub fn password_checked(&mut self, io: &mut Io<'_>, matches: bool) {
        let Some(connect) = self.connecting.take() else { return };
        self.login.end_simple();
        io.resume();
        self.link_state.rules.connect_pending = false;
        self.call_engine(io, |routes, id, now| routes.connect(id, &connect, matches, now));
    }

    /// Cleans up after the connection has closed.
    pub fn closed(mut self, io: &mut Io<'_>, cause: &Cause) {
        self.interest.forget_all();
        if let Some(established) = self.established.take() {
            established.interest_sender.end();
        }
        io.hand_over_now();
        self.link_state.ended(cause);
        self.cluster.closed(&self.link_state.server, self.id());
        if let Some(dialed) = &self.dialed {
            // The TLS handshake has failed, so the engine does not know this connection.
            self.cluster
                .with(&self.link_state.server, |routes, now| routes.dial_failed(&dialed.dial, now));
        }
    }
}

impl LinkInput for Route {
    fn parts(&mut self) -> (&mut LinkState, &mut RemoteInterest, &mut AccountTraffic) {
        (&mut self.link_state, &mut self.interest, &mut self.traffic)
    }

    fn waits(&self, _io: &Io<'_>) -> bool {
        self.login.waits()
    }

    fn operation(&mut self, io: &mut Io<'_>, op: Op<'_>) {
        match op {
            Op::Subscribe(what) | Op::Unsubscribe(what) => {
                let Some(established) = &self.established else {
                    return self.link_state.close(io, ClosedState::ProtocolViolation);
                };
                let account = match &established.registration.slot {
                    RouteSlot::Account(account) => account.as_bytes(),
                    _ => what.account,
                };
                if matches!(op, Op::Unsubscribe(_)) {
                    return self.interest.unsubscribe(account, &what);
                }
                if !established.permissions.exports(what.subject) {
                    return;
                }
                let server = &self.link_state.server;
                if !self.interest.subscribe(server.core(), &established.link, account, &what) {
                    if server.gateways().is_some() {
                        // Fetch the unknown account. A remote cluster learns the interest of this
                        // whole cluster from the one server that it dials, which may be this
                        // server.
                        self.interest.fetch_account(server.core(), account);
                    }
                    let account = String::from_utf8_lossy(account);
                    let subject = String::from_utf8_lossy(what.subject);
                    log_debug!(
                        self.link_state,
                        "Unknown account \"{account}\" for remote subject \"{subject}\""
                    );
                }
            }
            Op::Pong => {
                self.link_state.pong();
                self.call_engine(io, Routes::pong);
            }
            Op::Err(text) => {
                let text = String::from_utf8_lossy(text);
                log_error!(self.link_state, "Route Error {text}");
                self.link_state.close(io, ClosedState::ParseError);
            }
            Op::Connect(json) => match PeerConnect::decode(json) {
                Ok(connect) => self.connect(io, connect),
                Err(e) => self.link_state.bad_json(io, &e),
            },
            Op::Info(json) => match Info::decode(json) {
                Ok(info) => {
                    // A later INFO may describe another server.
                    if self.established.is_none() {
                        self.link_state.knows_shares = info.mqtt_shares;
                    }
                    self.call_engine(io, |routes, id, now| routes.info(id, info, now));
                }
                Err(e) => self.link_state.bad_json(io, &e),
            },
            // `A+` and `A-` apply only to gateways.
            Op::Ok
            | Op::Ping
            | Op::Message(_)
            | Op::AccountInterest(_)
            | Op::NoAccountInterest(_) => {}
        }
    }

    #[inline]
    fn message(
        &mut self,
        fanout: &mut Fanout,
        io: &mut Io<'_>,
        input: &mut Input<'_>,
        message: &link::Message<'_>,
    ) {
        let Some(established) = &self.established else { return };
        self.interest.flush();
        let account = match &established.registration.slot {
            RouteSlot::Account(account) => account.as_bytes(),
            _ => message.account,
        };
        let state = &self.link_state;
        let server = &state.server;
        let Some(account) = self.interest.account(server.core(), account) else { return };
        self.traffic.add(fanout, state, account, message.payload.len());

        let queues: SmallVec<&[u8], 4> = message.queues.iter().collect();
        let mut origin =
            Origin { cluster: message.origin, ..Origin::link(Kind::Router, state.id, &queues) };
        origin.has_plain_names = !state.knows_shares;
        origin.detours = Detours::take(&mut origin.queues);
        let (start, len) = (message.payload_start, message.payload_crlf.len());
        let mut message =
            input::for_delivery(input.bytes(), message, !queues.is_empty(), |reply| {
                account.take_gateway_reply(|hash| server.gateway_to(hash), reply, message.subject)
            });
        let share = &mut || input.slice(start, len);

        if message.routed_by().starts_with(b"_GR_.") {
            // The reply to a request that a client of this server has sent to another cluster.
            let reply_route =
                server.gateways().map(|own| own.route_reply(server.core(), message.routed_by()));
            let Some(ReplyRoute::Here(subject)) = reply_route else { return };
            message = message.routed_to(subject);
            origin.redirected = true;
        }

        if !established.link.one_account
            && message.routed_by().starts_with(b"_R_.")
            && server.core().is_system_account(account)
        {
            // Another thread relays this API reply, and must not overtake the staged deliveries.
            io.hand_over_now();
        }

        if may_be_traced(&message) {
            let subject = message.shown_as();
            // The route's import permissions apply to the trace destination.
            let allows = |to: &[u8]| established.permissions.imports(to);
            state.deliver_traced(fanout, io, account, &origin, &message, subject, allows, share);
        } else {
            fanout.deliver(io.stager, account, &origin, &message, share);
        }
    }
}
