//! The state that all MQTT connections share: the port, and the `mqtt` thread, which runs one
//! [`Sessions`] engine for each account with MQTT clients or stored sessions.
//!
//! A connection queues a [`Command`] without blocking, and is not read until a
//! [`ReactorMessage::Mqtt`] brings the outcome. That bounds the queue to one command per
//! connection. Accounts take turns by the time that their commands and messages have used.

use super::api::delete_message;
use super::connection::Event;
use super::deliveries::AccountQueues;
use super::input::{Input, MessageKind};
use super::message::MessageProperties;
use super::names::{RETAINED, RETAINED_PREFIX, SESSIONS_PREFIX, request_info};
use super::receiver::Receiver;
use super::record::ConsumerSettings;
use super::releases::Releases;
use super::replies::Replies;
use super::retained::RetainedMetadata;
use super::retained_writes::RetainedWrites;
use super::sessions::{
    Command, Effect, Hosting, Level, PreparedMessage, PublishCheck, RollCall, Sessions, Settings,
    Signal, Takeover,
};
use crate::reactors::Reactors;
use crate::worker::ReactorMessage;
use ::sublist::{Matches, Subscription as _};
use jetstream_api::admission::Cause;
use jetstream_util::base62::short_hash;
use nats_base::closed::ClosedState;
use nats_base::config::options::Options;
use nats_base::logging;
use nats_base::progress::Progress;
use nats_base::tls::ServerTls;
use nats_core::account::{Account, Mapped};
use nats_core::delivery::Kind;
use nats_core::internal::{
    self, Client, CommandQueue, Context, Inbox, Interest, OutgoingMessage, ReceivedMessage,
    TenantQueues, Wake,
};
use nats_core::server::ServerCore;
use nats_core::subscription::{Destination, Subscription};
use parking_lot::{Mutex, RwLock};
use parser::mqtt::QoS;
use parser::mqtt::topic::from_subject;
use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Defaults of the Go server.
const ACK_WAIT: Duration = Duration::from_secs(30);
const MAX_ACK_PENDING: u16 = 1024;
const API_TIMEOUT: Duration = Duration::from_secs(5);

/// The delay before the first search for accounts with stored sessions, and the longest interval
/// between later searches.
const FIRST_SEARCH_MS: u64 = 10_000;
const MAX_SEARCH_INTERVAL_MS: u64 = 15 * 60 * 1000;
/// The delay before the first search for stored sessions if a restart loses the sessions'
/// consumers. The consumers must be recreated soon, because a leafnode may publish before any
/// client connects.
const URGENT_SEARCH_MS: u64 = 100;

/// How long the thread serves accounts before it looks for new messages, commands and timers.
const TURN: Duration = Duration::from_millis(2);
/// The maximum bytes of queued messages per account. One response may list 100,000 retained
/// subjects.
const MAX_QUEUED_BYTES: usize = 128 * 1024 * 1024;

/// A task for the `mqtt` thread.
enum Task {
    /// A command from a connection of that account.
    Command(Arc<Account>, Command),
    /// The configuration has changed.
    Consumers(ConsumerSettings),
    /// User permissions have changed.
    Review,
    /// The server shuts down; see [`MqttService::stop`].
    Stop(mpsc::SyncSender<()>),
}

/// The subject prefixes that an account's connections use for JetStream requests.
pub(crate) struct Names {
    /// The account's reply subjects.
    pub replies: Arc<Replies>,
    /// The prefix of API subjects.
    pub api: String,
    /// The domain that the sessions are stored in, or empty.
    pub domain: String,
}

/// The MQTT port's settings and the handle to the `mqtt` thread.
pub struct MqttService {
    /// The reactors, which pass messages to connections.
    pub reactors: Arc<Reactors>,
    /// The hash of the server's name.
    pub server_hash: String,
    /// QoS 2 messages that were released recently.
    pub(super) releases: Releases,
    /// How long JetStream may take to answer, in milliseconds.
    pub api_timeout_ms: u64,
    /// Publishes with QoS 2 are rejected.
    pub reject_qos2_publish: bool,
    /// Subscriptions with QoS 2 get QoS 1.
    pub downgrade_qos2_subscribe: bool,
    tls: RwLock<Option<Arc<ServerTls>>>,
    mail: CommandQueue<Task>,
    /// The settings for new consumers.
    consumers: Mutex<ConsumerSettings>,
    names: Mutex<HashMap<u32, Arc<Names>>>,
    queues: Mutex<HashMap<u32, AccountQueues>>,
    /// The unconfirmed writes of retained messages, by account id.
    retained_writes: Mutex<HashMap<u32, Arc<RetainedWrites>>>,
    progress: Progress,
}

fn consumers(o: &Options) -> ConsumerSettings {
    let m = &o.mqtt;
    let ack_wait = match m.ack_wait.as_nanos() {
        0 => i64::try_from(ACK_WAIT.as_nanos()).unwrap_or(i64::MAX),
        nanos => nanos,
    };
    ConsumerSettings {
        ack_wait,
        max_ack_pending: if m.max_ack_pending == 0 { MAX_ACK_PENDING } else { m.max_ack_pending },
        memory: m.consumer_memory_storage,
        inactive_threshold: i64::try_from(m.consumer_inactive_threshold.as_nanos())
            .unwrap_or(i64::MAX),
    }
}

impl MqttService {
    /// Creates the service, or returns `None` if no MQTT port is configured. `name` is the server's
    /// name.
    pub fn new(
        o: &Options,
        name: &str,
        tls: Option<Arc<ServerTls>>,
        reactors: Arc<Reactors>,
    ) -> Option<Arc<MqttService>> {
        let m = &o.mqtt;
        if !m.port.is_set() {
            return None;
        }
        let timeout = u64::try_from(m.js_api_timeout.as_nanos() / 1_000_000).unwrap_or(0);
        Some(Arc::new(MqttService {
            reactors,
            server_hash: short_hash(name),
            releases: Releases::default(),
            api_timeout_ms: if timeout == 0 { API_TIMEOUT.as_millis() as u64 } else { timeout },
            reject_qos2_publish: m.reject_qos2_publish,
            downgrade_qos2_subscribe: m.downgrade_qos2_subscribe,
            tls: RwLock::new(tls),
            mail: CommandQueue::new(Inbox::new()),
            consumers: Mutex::new(consumers(o)),
            names: Mutex::default(),
            queues: Mutex::default(),
            retained_writes: Mutex::default(),
            progress: Progress::new(Instant::now()),
        }))
    }

    /// Starts the thread.
    pub fn start(self: &Arc<MqttService>, server: &Arc<ServerCore>) -> std::io::Result<()> {
        let service = self.clone();
        let inbox = self.mail.inbox().clone();
        internal::spawn(server, "mqtt", inbox, move |context| Driver::new(service, context).run())?;
        Ok(())
    }

    /// Returns whether the thread has spent too long on one task.
    pub fn is_stuck(&self, now: Instant) -> bool {
        self.progress.is_stuck(now)
    }

    /// The TLS configuration for new handshakes, if the port uses TLS.
    pub fn tls(&self) -> Option<Arc<ServerTls>> {
        self.tls.read().clone()
    }

    /// Applies the reloadable options.
    pub fn reconfigure(&self, o: &Options, tls: Option<Arc<ServerTls>>) {
        *self.tls.write() = tls;
        let consumers = consumers(o);
        *self.consumers.lock() = consumers;
        // Sending fails only if the thread has stopped, and a stopped thread creates no more
        // consumers.
        let _ = self.mail.send(Task::Consumers(consumers));
    }

    /// Asks the thread to recheck retained messages after user permissions have changed.
    pub fn review(&self) {
        // Sending fails only if the thread has stopped, and a stopped thread sends no more retained
        // messages.
        let _ = self.mail.send(Task::Review);
    }

    /// Begins a shutdown. The receiver returns once all connections have left and their wills are
    /// published.
    pub fn stop(&self) -> mpsc::Receiver<()> {
        let (idle, receiver) = mpsc::sync_channel(1);
        // This fails only if the thread has stopped, and then the receiver returns at once.
        let _ = self.mail.send(Task::Stop(idle));
        receiver
    }

    /// The limit of unacknowledged messages per session.
    pub fn max_ack_pending(&self) -> u16 {
        self.consumers.lock().max_ack_pending
    }

    /// The `ack_wait` of new consumers.
    pub(super) fn ack_wait_ms(&self) -> u64 {
        self.consumers.lock().ack_wait.unsigned_abs() / 1_000_000
    }

    /// Queues a connection's command for the thread. Returns `false` if the thread has stopped.
    pub(crate) fn command(&self, account: &Arc<Account>, command: Command) -> bool {
        self.mail.send(Task::Command(account.clone(), command)).is_ok()
    }

    /// Returns the subject prefixes for an account's JetStream requests.
    pub(crate) fn names(&self, options: &Options, account: &Account) -> Arc<Names> {
        let mut names = self.names.lock();
        let make = || {
            let api = match domain(options, &account.name) {
                Some(domain) => format!("$JS.{domain}.API."),
                None => "$JS.API.".to_owned(),
            };
            let replies = Arc::new(Replies::new(&self.server_hash));
            Arc::new(Names { replies, api, domain: session_domain(options, &account.name) })
        };
        names.entry(account.id).or_insert_with(make).clone()
    }

    /// Returns the counter of the bytes that an account's connections have queued while their
    /// windows are full.
    pub(crate) fn queues(&self, account: &Account) -> AccountQueues {
        self.queues.lock().entry(account.id).or_default().clone()
    }

    /// The account's retained messages that are being stored.
    pub(super) fn retained_writes(&self, account: &Account) -> Arc<RetainedWrites> {
        self.retained_writes.lock().entry(account.id).or_default().clone()
    }
}

/// The domain that an account's sessions are in, if it is configured.
fn domain(o: &Options, account: &str) -> Option<String> {
    let own = o.default_js_domain.get(account).filter(|domain| !domain.is_empty());
    let domain = own.unwrap_or(&o.mqtt.js_domain);
    (!domain.is_empty()).then(|| domain.clone())
}

/// Returns the domain of an account's sessions: the configured domain, otherwise this server's
/// domain, otherwise an empty string.
fn session_domain(o: &Options, account: &str) -> String {
    let own = (!o.default_js_domain.contains_key(account)).then(|| o.jetstream.domain.clone());
    domain(o, account).or(own).unwrap_or_default()
}

/// See [`Settings::session_domain`].
fn domain_token(o: &Options, account: &str) -> String {
    let domain = session_domain(o, account);
    if domain.is_empty() { domain } else { domain + "." }
}

/// Returns the replica count of the session streams: the configured count, or else one for each
/// server of the cluster, up to three. One configured route may resolve to many servers, so the
/// connected servers are counted too.
fn stream_replicas(o: &Options, server: &ServerCore) -> usize {
    match usize::try_from(o.mqtt.stream_replicas) {
        Ok(configured @ 1..) => configured,
        _ if !o.jetstream.enabled || domain_is_elsewhere(o) => 1,
        _ => {
            let routes = server.links.of_kind(Kind::Router);
            let peers: BTreeSet<&str> =
                routes.iter().map(|route| &*route.shown.server_name).collect();
            let connected = 1 + peers.len();
            connected.max(o.routes.len()).min(3)
        }
    }
}

fn domain_is_elsewhere(o: &Options) -> bool {
    !o.mqtt.js_domain.is_empty() && o.mqtt.js_domain != o.jetstream.domain
}

fn hosting(o: &Options, account: &str) -> Hosting {
    let is_redirected = domain_is_elsewhere(o) || o.default_js_domain.contains_key(account);
    if !o.jetstream.enabled || is_redirected || o.may_extend_domain() {
        Hosting::Elsewhere
    } else if o.is_clustered() {
        Hosting::Cluster
    } else {
        Hosting::Alone
    }
}

/// Whether any server has a subscription whose subject begins with `prefix`, and which matches
/// `prefix` followed by `rest`. A wider wildcard subscription, such as `>`, does not count.
fn is_served(account: &Account, prefix: &str, rest: &str) -> bool {
    let mut matches = Matches::new();
    account.sublist().match_into(format!("{prefix}{rest}").as_bytes(), &mut matches);
    matches.plain().iter().any(|found| found.subject().starts_with(prefix.as_bytes()))
}

/// An account with its sessions.
struct AccountEntry {
    account: Arc<Account>,
    sessions: Sessions,
    client: Arc<Client>,
    names: Arc<Names>,
    /// The header of requests.
    info: Vec<u8>,
    /// Subscriptions that live as long as the thread.
    _interests: Vec<Interest>,
    has_had_client: bool,
}

impl AccountEntry {
    fn update_replicas(&mut self, server: &ServerCore) {
        let options = server.options();
        let is_configured = options.mqtt.stream_replicas > 0;
        self.sessions.set_replicas(stream_replicas(&options, server), is_configured);
    }
}

/// The state of the `mqtt` thread.
struct Driver {
    service: Arc<MqttService>,
    context: Context,
    accounts: HashMap<u32, AccountEntry>,
    inputs: TenantQueues<Input>,
    started: Instant,
    /// The start time in milliseconds since the epoch. The engines' clock advances monotonically
    /// from it.
    from: u64,
    /// When [`Driver::search_accounts`] is due.
    search_at: u64,
    /// Set during a shutdown, which waits until all sessions are idle.
    stopping: Option<mpsc::SyncSender<()>>,
}

impl Driver {
    fn new(service: Arc<MqttService>, context: Context) -> Driver {
        let from = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let from = u64::try_from(from.as_millis()).unwrap_or(0);
        let options = context.server().options();
        let is_urgent = options.mqtt.consumer_memory_storage && !options.is_clustered();
        let first_search = if is_urgent { URGENT_SEARCH_MS } else { FIRST_SEARCH_MS };
        Driver {
            service,
            context,
            accounts: HashMap::new(),
            inputs: TenantQueues::new(MAX_QUEUED_BYTES),
            started: Instant::now(),
            from,
            search_at: from + first_search,
            stopping: None,
        }
    }

    fn now(&self) -> u64 {
        self.from + u64::try_from(self.started.elapsed().as_millis()).unwrap_or(0)
    }

    fn run(mut self) {
        loop {
            let due = self.accounts.values().filter_map(|entry| entry.sessions.next_deadline());
            let deadline = due
                .chain([self.search_at])
                .min()
                .map(|at| self.started + Duration::from_millis(at.saturating_sub(self.from)));
            let before = Instant::now();
            let turn = self.inputs.due_in(before).map(|wait| before + wait);
            self.service.progress.idle();
            if self.context.wait(turn.or(deadline)) == Wake::Closed && turn.is_none() {
                return;
            }

            let woken = Instant::now();
            self.service.progress.begin(woken);
            let now = self.now();
            while let Some(batch) = self.context.next_batch() {
                for message in batch.iter() {
                    self.received(&message, woken);
                }
                self.context.settle(batch);
            }

            for task in self.service.mail.take() {
                match task {
                    Task::Command(account, command) => {
                        let server = self.context.server().clone();
                        if let Some(entry) = self.entry(&account) {
                            // Recompute the replica count for the account's first client. The
                            // cluster may have grown since `search_accounts` created the account's
                            // entry.
                            if !std::mem::replace(&mut entry.has_had_client, true) {
                                entry.update_replicas(&server);
                            }
                            self.inputs.push_uncounted(account.id, Input::Command(command), woken);
                        }
                    }
                    Task::Review => self.review(now),
                    Task::Stop(idle) => {
                        self.stopping = Some(idle);
                        self.accounts.values_mut().for_each(|entry| entry.sessions.stop(now));
                        self.carry_out_all();
                    }
                    Task::Consumers(consumers) => {
                        let server = self.context.server();
                        for entry in self.accounts.values_mut() {
                            entry.sessions.set_consumers(consumers);
                            entry.update_replicas(server);
                        }
                    }
                }
            }

            self.serve_accounts(now);
            if self.search_at <= now {
                self.search_accounts(now);
            }

            let is_due =
                |entry: &AccountEntry| entry.sessions.next_deadline().is_some_and(|at| at <= now);
            let due: Vec<u32> =
                self.accounts.iter().filter(|(_, e)| is_due(e)).map(|(id, _)| *id).collect();
            for id in due {
                if let Some(entry) = self.accounts.get_mut(&id) {
                    entry.sessions.tick(now);
                }
                self.carry_out(id);
            }

            if let Some(idle) = &self.stopping
                && self.accounts.values().all(|entry| entry.sessions.is_idle())
            {
                self.context.publisher.hand_over();
                // The shutdown may already have stopped waiting.
                let _ = idle.try_send(());
            }
        }
    }

    /// Dispatches waiting inputs for one [`TURN`].
    fn serve_accounts(&mut self, now: u64) {
        let mut began = Instant::now();
        let until = began + TURN;
        while began < until
            && let Some((id, input)) = self.inputs.pop(began)
        {
            if let Some(entry) = self.accounts.get_mut(&id) {
                input.dispatch(&mut entry.sessions, now);
            }
            self.carry_out(id);

            let ended = Instant::now();
            self.inputs.charge(id, ended - began, 0, ended);
            began = ended;
        }
    }

    /// Starts sweeps for the accounts that have a stream of sessions, because their clients may
    /// never reconnect to this server. The search is repeated at doubling intervals, because a
    /// stream becomes visible only once it has a leader. A leafnode searches its hub's streams too,
    /// because no other server publishes its wills.
    fn search_accounts(&mut self, now: u64) {
        self.search_at = now + (now - self.from).min(MAX_SEARCH_INTERVAL_MS);
        let server = self.context.server().clone();
        let options = server.options();
        for account in server.accounts() {
            let prefix = format!("{SESSIONS_PREFIX}{}", domain_token(&options, &account.name));
            if is_served(&account, &prefix, "any")
                && let Some(entry) = self.entry(&account)
            {
                entry.sessions.wake(now);
                self.carry_out(account.id);
            }
        }
    }

    /// Removes retained messages whose publishers no longer have permission to publish them. Only
    /// users in the configuration can be looked up by name; others are not checked.
    fn review(&mut self, now: u64) {
        let authenticator = self.context.server().authenticator();
        if !authenticator.has_users() || authenticator.operators().is_some() {
            return;
        }
        for entry in self.accounts.values_mut() {
            let authenticator = authenticator.clone();
            let may_publish: PublishCheck = Box::new(move |user, subject| {
                authenticator.may_user_publish(user, subject.as_bytes())
            });
            entry.sessions.review_retained(may_publish, now);
        }
        self.carry_out_all();
    }

    fn carry_out_all(&mut self) {
        let accounts: Vec<u32> = self.accounts.keys().copied().collect();
        accounts.into_iter().for_each(|id| self.carry_out(id));
    }

    /// Returns the sessions of an account, creating them at the first call.
    fn entry(&mut self, account: &Arc<Account>) -> Option<&mut AccountEntry> {
        if !self.accounts.contains_key(&account.id) {
            let mut entry = self.open(account)?;
            if self.stopping.is_some() {
                entry.sessions.stop(self.now());
            }
            self.accounts.insert(account.id, entry);
        }
        self.accounts.get_mut(&account.id)
    }

    fn open(&mut self, account: &Arc<Account>) -> Option<AccountEntry> {
        let server = self.context.server().clone();
        let options = server.options();
        let service = &self.service;
        let client = Client::new(&server, Kind::Account, account, self.context.inbox());
        let own = format!("$MQTT.JSA.{}", service.server_hash);
        let mut interests = Vec::new();
        for subject in [&format!("{own}.*.*"), "$MQTT.JSA.*.SP.*.*", RollCall::SUBJECT] {
            // The subjects are valid, so subscribing can fail only if the sublist is full.
            interests.push(client.subscribe(subject.as_bytes(), None, 0).ok()?);
        }

        let names = service.names(&options, account);
        let responses = Receiver::Answers(names.replies.clone(), service.retained_writes(account));
        let subject = format!("{own}.MS.*.*");
        let to = Destination::Mqtt(Box::new(responses));
        let subscription = Subscription::new(subject.as_bytes(), None, b"mqtt", to);
        account.subscribe(&Arc::new(subscription)).ok()?;

        let domain = domain(&options, &account.name);
        let replicas = options.mqtt.stream_replicas;
        let settings = Settings {
            account: account.name.clone(),
            server: service.server_hash.clone(),
            domain,
            session_domain: domain_token(&options, &account.name),
            replicas: stream_replicas(&options, &server),
            replicas_configured: replicas > 0,
            consumers: *service.consumers.lock(),
            timeout_ms: service.api_timeout_ms,
            hosting: hosting(&options, &account.name),
        };
        let mut sessions = Sessions::new(settings, server.random_below(u64::MAX));
        let owner = account.clone();
        sessions.set_will_check(Box::new(move |will| will.admit(&server, &owner)));
        Some(AccountEntry {
            account: account.clone(),
            sessions,
            client,
            names,
            info: request_info(&account.name),
            _interests: interests,
            has_had_client: false,
        })
    }

    /// Queues a message for the turn of the account in which it was delivered.
    fn received(&mut self, message: &ReceivedMessage<'_>, now: Instant) {
        let Some(id) = message.account().map(|account| account.id) else { return };
        let Some(entry) = self.accounts.get(&id) else { return };
        let ReceivedMessage { subject, body, .. } = *message;
        let (replies, own) = (&entry.names.replies, &self.service.server_hash);
        let Some(kind) = MessageKind::of(replies, own, subject, body.len()) else { return };
        if kind == MessageKind::MarkerStored {
            self.service.retained_writes(&entry.account).confirm(subject);
        }

        if !self.inputs.push(id, Input::Message(kind, body.into()), body.len(), now) {
            let (log, name) = (&self.context.server().log, &entry.account.name);
            let text = "Dropping replies to the MQTT sessions of account";
            log.limited(logging::Level::Warn, now, format_args!("{text} {name:?}: too many wait"));
        }
    }

    fn carry_out(&mut self, id: u32) {
        let now = self.now();
        let server = self.context.server().clone();
        let Some(entry) = self.accounts.get_mut(&id) else { return };
        while let Some(effect) = entry.sessions.poll_effect() {
            match effect {
                Effect::Ask(number, request) => {
                    let parts = match request.session {
                        Some(hash) => format!("SP.{hash}.{number}"),
                        None => format!("{}.{number}", request.kind),
                    };
                    let reply = entry.names.replies.subject(&[parts.as_bytes()]);
                    let prefix =
                        if request.subject.starts_with('$') { "" } else { &entry.names.api };
                    let subject = format!("{prefix}{}", request.subject);
                    let header = request.header_with(&entry.info);
                    let sent =
                        publish(&mut self.context, entry, &subject, &reply, &header, &request.body);
                    if !sent {
                        entry.sessions.unheard(number, now);
                    }
                }
                Effect::Tell(connection, outcome) => {
                    let Some(client) = server.client(connection) else { continue };
                    let event = Box::new(Event::Outcome(outcome));
                    self.service
                        .reactors
                        .send_to(client.reactor, ReactorMessage::Mqtt(client.token(), event));
                }
                Effect::Expel(connection, text) => {
                    let Some(client) = server.client(connection) else { continue };
                    if let Some(text) = text {
                        let id = client.with_details(|details| details.mqtt_client.clone());
                        log_warn!(client, "{text}: {id:?}");
                    }
                    server.close_client(&client, ClosedState::DuplicateClientId);
                }
                Effect::NotifyReplaced { by, old } => {
                    let Some(client) = server.client(by) else { continue };
                    let id = client.with_details(|details| details.mqtt_client.clone());
                    log_warn!(
                        client,
                        "Replacing old client \"mid:{old}\" since both have the same client ID {id:?}"
                    );
                }
                Effect::Forget(subject) => {
                    let mut header = Vec::new();
                    let topic = from_subject(&subject);
                    let qos = QoS::AtMostOnce;
                    let extra = MessageProperties::default();
                    let origin = &self.service.server_hash;
                    let new = RetainedMetadata { topic: &topic, qos, origin, source: "", extra };
                    new.put_header(&mut header, true);
                    let reply = entry.names.replies.removal();
                    let subject = format!("{RETAINED_PREFIX}{subject}");
                    publish(&mut self.context, entry, &subject, &reply, &header, b"");
                }
                Effect::DeleteMarker(sequence) => {
                    let request = delete_message(RETAINED, sequence);
                    let subject = format!("{}{}", entry.names.api, request.subject);
                    publish(&mut self.context, entry, &subject, b"", &entry.info, &request.body);
                }
                Effect::Publish(messages) => {
                    for PreparedMessage { subject, reply, header, payload } in &messages {
                        // Do not apply the account's mappings here; the connection has already
                        // applied them.
                        let (subject, reply) = (subject.as_bytes(), reply.as_bytes());
                        let message = OutgoingMessage { subject, reply, header, body: payload };
                        self.context.publisher.publish(&entry.client, Cause::Publish, &message);
                    }
                    // Hand the will over before the client's next connection is allowed to proceed.
                    self.context.publisher.hand_over();
                }
                Effect::Takeover(to, hash, message) => {
                    // Serialising a plain structure into memory cannot fail.
                    let body = serde_json::to_vec(&message).unwrap_or_default();
                    let is_sent = Takeover::subject(&to, hash).is_some_and(|subject| {
                        publish(&mut self.context, entry, &subject, b"", b"", &body)
                    });
                    if !is_sent && message != Takeover::Done {
                        entry.sessions.takeover(hash, Takeover::Done, now);
                    }
                }
                Effect::Signal(to, signal) => {
                    let own = &self.service.server_hash;
                    let subject = format!("$MQTT.JSA.{to}.{}.{own}", Signal::KIND);
                    publish(&mut self.context, entry, &subject, b"", b"", signal.body());
                }
                Effect::RollCall(call) => {
                    let body = call.body();
                    publish(&mut self.context, entry, RollCall::SUBJECT, b"", b"", body.as_bytes());
                }
                Effect::Probe(other) => {
                    let replies = format!("$MQTT.JSA.{other}.");
                    entry.sessions.probed(other, is_served(&entry.account, &replies, "ML.0"));
                }
                Effect::Log(Level::Notice, text) => log_notice!(server.log, "{text}"),
                Effect::Log(Level::Warn, text) => {
                    if server.log.charge(&entry.account.trace_label(), &text) {
                        log_warn!(server.log, "{text}");
                    }
                }
            }
        }
    }
}

/// Publishes in the account. Returns whether any subscriber received the message.
fn publish(
    context: &mut Context,
    entry: &AccountEntry,
    subject: &str,
    reply: &[u8],
    header: &[u8],
    body: &[u8],
) -> bool {
    let mut mapped = Vec::new();
    let subject = match entry.account.mappings() {
        Some(mappings) => {
            let bits = context.publisher.random_bits();
            match mappings.map_into(subject.as_bytes(), || bits, &mut mapped) {
                Mapped::Unchanged => subject.as_bytes(),
                Mapped::Changed | Mapped::Dropped => &mapped,
            }
        }
        None => subject.as_bytes(),
    };
    let message = OutgoingMessage { subject, reply, header, body };
    context.publisher.publish(&entry.client, Cause::Request, &message)
}
