//! An engine with simulated clients. Messages that the engine sends are routed to its own
//! subscriptions and to those of the test, as in the accounts of a server. Only the test advances
//! the clock.

use super::*;
use crate::shard::{StreamEntry, Watcher};
use std::time::Duration;

/// A message as a client sees it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Message {
    pub subject: String,
    pub reply: String,
    pub header: String,
    pub body: String,
}

impl Message {
    /// The value of a header field, or empty.
    pub(crate) fn field(&self, name: &str) -> &str {
        let start = format!("{name}: ");
        self.header.lines().find_map(|line| line.strip_prefix(&start)).unwrap_or_default()
    }

    /// Returns the status of a message without payload, which is the text after the version.
    pub(crate) fn status(&self) -> &str {
        self.header.lines().next().unwrap_or_default().trim_start_matches("NATS/1.0").trim()
    }

    /// Returns the numbers in an acknowledgement subject: the delivery count, the stream sequence,
    /// the consumer sequence, the time and the pending count.
    fn numbers(&self) -> [u64; 5] {
        let tail: Vec<u64> =
            self.reply.rsplit('.').take(5).filter_map(|t| t.parse().ok()).collect();
        let [pending, time, consumer, stream, deliveries] =
            <[u64; 5]>::try_from(tail).unwrap_or_else(|_| panic!("not delivered: {self:?}"));
        [deliveries, stream, consumer, time, pending]
    }

    pub(crate) fn deliveries(&self) -> u64 {
        self.numbers()[0]
    }

    pub(crate) fn stream_sequence(&self) -> u64 {
        self.numbers()[1]
    }

    pub(crate) fn consumer_sequence(&self) -> u64 {
        self.numbers()[2]
    }

    pub(crate) fn stored_at(&self) -> u64 {
        self.numbers()[3]
    }

    pub(crate) fn pending(&self) -> u64 {
        self.numbers()[4]
    }
}

/// A subscription of the test.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Inbox(usize);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Subscriber {
    Engine(Target),
    Client(usize),
}

struct Subscription {
    account: String,
    subject: String,
    queue: Option<String>,
    to: Subscriber,
}

/// The deliver subject of a consumer, and whether the consumer knows of a subscriber.
struct WatchedSubject {
    account: String,
    subject: String,
    queue: Option<String>,
    known: bool,
}

/// The subscriptions, and the messages on their way.
#[derive(Default)]
struct Router {
    subscriptions: Vec<Subscription>,
    /// Each entry has the account, the subject by which the message is routed, and the message.
    queue: VecDeque<(String, String, Message)>,
    /// The deliver subjects that consumers watch.
    watched: BTreeMap<Watcher, WatchedSubject>,
    arrived: Vec<VecDeque<Message>>,
    turn: usize,
    /// The log lines that report damaged message blocks.
    damage: Vec<String>,
}

impl Router {
    fn listens(&self, account: &str, subject: &str) -> bool {
        self.subscriptions.iter().any(|s| {
            s.account == account && match_literal(subject.as_bytes(), s.subject.as_bytes())
        })
    }

    /// Whether a watched deliver subject has a subscriber, in the deliver group if there is one.
    fn is_wanted(&self, watched: &WatchedSubject) -> bool {
        self.subscriptions.iter().any(|s| {
            s.account == watched.account
                && (watched.queue.is_none() || s.queue == watched.queue)
                && watched.subject == s.subject
        })
    }

    /// Returns the receivers of a message: all plain subscriptions, and one member of each queue
    /// group.
    fn receivers(&mut self, account: &str, subject: &str) -> Vec<Subscriber> {
        self.turn += 1;
        let mut plain = Vec::new();
        let mut groups: BTreeMap<&str, Vec<Subscriber>> = BTreeMap::new();
        for s in &self.subscriptions {
            if s.account != account || !match_literal(subject.as_bytes(), s.subject.as_bytes()) {
                continue;
            }
            match &s.queue {
                None => plain.push(s.to),
                Some(queue) => groups.entry(queue).or_default().push(s.to),
            }
        }
        plain.extend(groups.values().map(|members| members[self.turn % members.len()]));
        plain
    }
}

/// Header fields with their values.
pub(crate) type Fields<'a> = &'a [(&'static str, &'static str)];

/// A header block of these fields.
fn header(fields: &[(&str, &str)]) -> String {
    if fields.is_empty() {
        return String::new();
    }
    let fields: String =
        fields.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    format!("NATS/1.0\r\n{fields}\r\n")
}

/// Whether a log line says that a store has found corruption.
pub(super) fn reports_damage(line: &str) -> bool {
    line.contains(".blk is damaged") || line.contains("Recovery could not read")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

impl Host for Router {
    fn send(&mut self, account: &str, _: ClientId, message: Outgoing<'_>) -> bool {
        let is_seen = self.listens(account, &text(message.to));
        let sent = Message {
            subject: text(message.subject),
            reply: text(message.reply),
            header: text(message.header),
            body: text(message.payload),
        };
        self.queue.push_back((account.to_owned(), text(message.to), sent));
        is_seen
    }

    fn send_system(&mut self, subject: &str, payload: &[u8]) {
        let sent =
            Message { subject: subject.to_owned(), body: text(payload), ..Message::default() };
        self.queue.push_back(("$SYS".to_owned(), subject.to_owned(), sent));
    }

    fn has_interest(&self, account: &str, subject: &[u8]) -> bool {
        self.listens(account, &text(subject))
    }

    fn subscribe(
        &mut self,
        account: &str,
        _: ClientId,
        subject: &str,
        queue: Option<&str>,
        target: Target,
    ) {
        self.subscriptions.push(Subscription {
            account: account.to_owned(),
            subject: subject.to_owned(),
            queue: queue.map(str::to_owned),
            to: Subscriber::Engine(target),
        });
    }

    fn unsubscribe(&mut self, account: &str, subject: &str, target: Target) {
        self.subscriptions.retain(|s| {
            s.account != account || s.subject != subject || s.to != Subscriber::Engine(target)
        });
    }

    fn unsubscribe_all(&mut self, target: Target) {
        self.subscriptions.retain(|s| s.to != Subscriber::Engine(target));
    }

    fn watch(&mut self, account: &str, delivery: Option<Delivery<'_>>, consumer: Watcher) -> bool {
        self.watched.remove(&consumer);
        let Some(Delivery { subject, queue }) = delivery else { return false };
        let mut watched = WatchedSubject {
            account: account.to_owned(),
            subject: subject.to_owned(),
            queue: queue.map(str::to_owned),
            known: false,
        };
        watched.known = self.is_wanted(&watched);
        let known = watched.known;
        self.watched.insert(consumer, watched);
        known
    }

    fn log(&mut self, _: Level, text: &str) {
        if reports_damage(text) {
            self.damage.push(text.to_owned());
        }
    }
}

/// An engine with simulated clients. Unless a method's name says otherwise, everything happens in
/// the account `$G`.
pub(crate) struct TestServer {
    pub engine: Shard,
    router: Router,
    pub now: Now,
    /// The seed of the next startup. With the same seed, an engine repeats its random subjects.
    pub seed: u64,
    disk: Arc<SimDisk>,
    settings: Settings,
    accounts: Vec<(String, Option<Tiers>)>,
    requests: u64,
}

impl TestServer {
    pub(crate) fn new() -> TestServer {
        TestServer::with(settings(), &[("$G", tiers(AccountLimits::UNLIMITED))])
    }

    pub(crate) fn limited(limits: AccountLimits) -> TestServer {
        TestServer::with(settings(), &[("$G", tiers(limits))])
    }

    pub(crate) fn with(settings: Settings, accounts: &[(&str, Option<Tiers>)]) -> TestServer {
        TestServer::on(SimDisk::new(1), settings, accounts)
    }

    /// Starts with what is stored on `disk`.
    pub(crate) fn on(
        disk: SimDisk,
        settings: Settings,
        accounts: &[(&str, Option<Tiers>)],
    ) -> TestServer {
        let disk = Arc::new(disk);
        let accounts =
            accounts.iter().map(|(name, tiers)| ((*name).to_owned(), tiers.clone())).collect();
        let now = Now::from_seconds(1_700_000_000);
        let seed = 7;
        let mut server = TestServer {
            engine: engine(&settings, &disk, seed),
            router: Router::default(),
            now,
            seed,
            disk,
            settings,
            accounts,
            requests: 0,
        };
        server.add_accounts();
        server
    }

    fn add_accounts(&mut self) {
        for (name, limits) in self.accounts.clone() {
            let spec = AccountSpec {
                name,
                limits,
                is_system: false,
                asks_elsewhere: false,
                owns_cluster_traffic: false,
            };
            let added = self.engine.set_account(spec, self.now, &mut self.router);
            added.expect("the server has room");
        }
        self.run();
    }

    fn revive(&mut self) {
        self.router.subscriptions.retain(|s| matches!(s.to, Subscriber::Client(_)));
        self.router.watched.clear();
        self.router.queue.clear();
        self.engine = engine(&self.settings, &self.disk, self.seed);
        self.add_accounts();
    }

    /// Stops and starts again; clients stay.
    pub(crate) fn restart(&mut self) {
        self.down(Duration::ZERO);
    }

    /// Stops, and starts again when that time has passed.
    pub(crate) fn down(&mut self, time: Duration) {
        self.engine.stop(self.now, &mut self.router);
        self.run();
        self.now = self.now.saturating_add(time);
        self.revive();
    }

    /// Simulates a power loss and a restart. The clients stay subscribed.
    pub(crate) fn crash(&mut self) {
        self.disk.power_loss();
        let was_sound = self.router.damage.is_empty() && !self.disk.may_look_damaged();
        self.revive();
        assert!(!was_sound || self.router.damage.is_empty(), "{:?}", self.router.damage);
    }

    /// Restarts the server with other settings.
    pub(crate) fn restart_with(&mut self, settings: Settings) {
        self.settings = settings;
        self.restart();
    }

    /// Stops the server, applies `change` to the disk, and starts the server again.
    pub(crate) fn down_while(&mut self, change: impl FnOnce(&SimDisk)) {
        self.engine.stop(self.now, &mut self.router);
        self.run();
        change(&self.disk);
        self.revive();
    }

    /// Makes a stream skip `count` sequences.
    pub(crate) fn skip(&mut self, stream: &str, count: u64) {
        let id = self.engine.hosted("$G", stream).expect("a stream");
        let entry = self.engine.streams.get_mut(id).expect("a stream");
        let next = entry.stream.last_sequence().next();
        entry
            .stream
            .store()
            .with(|store| store.skip_many(next, count, self.now))
            .expect("they are skipped");
        notice_changes(&mut entry.stream, self.now);
        self.run();
    }

    /// Stores a message that came from a source of the stream.
    pub(crate) fn store_sourced(&mut self, stream: &str, subject: &str, value: &str) {
        let id = self.engine.hosted("$G", stream).expect("a stream");
        let entry = self.engine.streams.get_mut(id).expect("a stream");
        let message = jetstream_stream::InboundMessage {
            subject: Bytes::copy_from_slice(subject.as_bytes()),
            header: header(&[("Nats-Stream-Source", value)]).into(),
            from: jetstream_stream::Origin::Source,
            ..jetstream_stream::InboundMessage::default()
        };
        let mut stored = entry.stream.start_publish(message, self.now);
        while entry.stream.awaited().is_some() || entry.stream.has_more() {
            stored = entry.stream.next_step(self.now).unwrap_or(stored);
        }
        assert!(matches!(stored, jetstream_stream::PublishOutcome::Stored(_)), "{stored:?}");
        self.engine
            .with_stream(id, self.now, &mut self.router, StreamEntry::mark_dirty)
            .expect("it runs");
        self.run();
    }

    /// Puts empty messages into a stream's store, which is much quicker than publishing them.
    pub(crate) fn store_directly(&mut self, stream: &str, subjects: impl Iterator<Item = String>) {
        self.store_with_payload(stream, subjects, b"");
    }

    /// Does [`TestServer::store_directly`] with messages that have this payload.
    pub(crate) fn store_with_payload(
        &mut self,
        stream: &str,
        subjects: impl Iterator<Item = String>,
        payload: &[u8],
    ) {
        let id = self.engine.hosted("$G", stream).expect("a stream");
        let stream = &mut self.engine.streams.get_mut(id).expect("a stream").stream;
        for subject in subjects {
            let subject = subject.as_bytes();
            let message = jetstream_store::NewMessage { subject, payload, ..Default::default() };
            stream.store().with(|store| store.store_message(message, self.now)).expect("room");
        }
        notice_changes(stream, self.now);
    }

    pub(crate) fn disk(&self) -> &SimDisk {
        &self.disk
    }

    /// Runs all work that is currently pending.
    pub(crate) fn run(&mut self) {
        loop {
            while let Some((account, to, message)) = self.router.queue.pop_front() {
                for receiver in self.router.receivers(&account, &to) {
                    match receiver {
                        Subscriber::Client(inbox) => {
                            self.router.arrived[inbox].push_back(message.clone())
                        }
                        Subscriber::Engine(target) => {
                            let incoming = Incoming {
                                subject: message.subject.clone().into_bytes().into(),
                                reply: message.reply.clone().into_bytes().into(),
                                header: message.header.clone().into_bytes().into(),
                                payload: message.body.clone().into_bytes().into(),
                            };
                            let (now, router) = (self.now, &mut self.router);
                            self.engine.received(
                                target,
                                &account,
                                incoming,
                                &NoRequester,
                                now,
                                router,
                            );
                        }
                    }
                }
            }
            let router = &self.router;
            let changed: Vec<(Watcher, bool)> = router
                .watched
                .iter()
                .map(|(consumer, watched)| (*consumer, router.is_wanted(watched), watched.known))
                .filter(|(_, is, known)| is != known)
                .map(|(consumer, is, _)| (consumer, is))
                .collect();
            for (consumer, interest) in changed {
                if let Some(watched) = self.router.watched.get_mut(&consumer) {
                    watched.known = interest;
                }
                self.engine.interest_changed(consumer, interest, self.now, &mut self.router);
            }
            self.engine.commit(self.now, &mut self.router);
            if self.router.queue.is_empty() {
                if !self.engine.has_work() {
                    return;
                }
                self.engine.work(self.now, &mut self.router);
            }
        }
    }

    /// Advances the clock, and runs each timer at its deadline.
    pub(crate) fn after(&mut self, time: Duration) {
        let end = self.now.steady.saturating_add(time);
        for _ in 0..100_000 {
            let Some(at) = self.engine.next_deadline().filter(|at| *at <= end) else {
                self.now = self.now.advanced_to(end);
                return;
            };
            self.now = self.now.advanced_to(at);
            self.engine.tick(self.now, &mut self.router);
            self.run();
        }
        panic!("what is due is never done");
    }

    pub(crate) fn seconds(&mut self, seconds: u64) {
        self.after(Duration::from_secs(seconds));
    }

    pub(crate) fn millis(&mut self, millis: u64) {
        self.after(Duration::from_millis(millis));
    }

    pub(crate) fn subscribe(&mut self, subject: &str) -> Inbox {
        self.subscribe_in("$G", subject, None)
    }

    pub(crate) fn subscribe_in(
        &mut self,
        account: &str,
        subject: &str,
        queue: Option<&str>,
    ) -> Inbox {
        let inbox = self.router.arrived.len();
        self.router.arrived.push(VecDeque::new());
        self.router.subscriptions.push(Subscription {
            account: account.to_owned(),
            subject: subject.to_owned(),
            queue: queue.map(str::to_owned),
            to: Subscriber::Client(inbox),
        });
        self.run();
        Inbox(inbox)
    }

    pub(crate) fn unsubscribe(&mut self, inbox: Inbox) {
        self.router.subscriptions.retain(|s| s.to != Subscriber::Client(inbox.0));
        self.run();
    }

    /// How many messages wait in an inbox.
    pub(crate) fn waiting(&self, inbox: Inbox) -> usize {
        self.router.arrived[inbox.0].len()
    }

    /// Takes what waits in an inbox.
    pub(crate) fn take(&mut self, inbox: Inbox) -> Vec<Message> {
        self.router.arrived[inbox.0].drain(..).collect()
    }

    /// Takes the next message.
    pub(crate) fn next(&mut self, inbox: Inbox) -> Message {
        self.router.arrived[inbox.0].pop_front().expect("a message")
    }

    pub(crate) fn send_in(&mut self, account: &str, message: Message) {
        self.router.queue.push_back((account.to_owned(), message.subject.clone(), message));
        self.run();
    }

    /// Publishes without a reply subject.
    pub(crate) fn send(&mut self, subject: &str, body: &str) {
        let message = Message { subject: subject.into(), body: body.into(), ..Message::default() };
        self.send_in("$G", message);
    }

    /// All answers to a request.
    pub(crate) fn replies_in(
        &mut self,
        account: &str,
        subject: &str,
        fields: &[(&str, &str)],
        body: &str,
    ) -> Vec<Message> {
        self.requests += 1;
        let reply = format!("_R.{}", self.requests);
        let inbox = self.subscribe_in(account, &reply, None);
        let header = header(fields);
        let (subject, body) = (subject.to_owned(), body.to_owned());
        self.send_in(account, Message { subject, reply, header, body });
        self.unsubscribe(inbox);
        self.take(inbox)
    }

    pub(crate) fn responses(&mut self, subject: &str, body: &str) -> Vec<Message> {
        self.replies_in("$G", subject, &[], body)
    }

    pub(crate) fn request_with(
        &mut self,
        subject: &str,
        fields: &[(&str, &str)],
        body: &str,
    ) -> Message {
        let mut responses = self.replies_in("$G", subject, fields, body);
        assert_eq!(responses.len(), 1, "{subject}: {responses:?}");
        responses.remove(0)
    }

    pub(crate) fn request(&mut self, subject: &str, body: &str) -> Message {
        self.request_with(subject, &[], body)
    }

    /// Publishes a message, and returns the acknowledgement.
    pub(crate) fn publish_with(
        &mut self,
        subject: &str,
        fields: &[(&str, &str)],
        body: &str,
    ) -> Value {
        let response = self.request_with(subject, fields, body).body;
        serde_json::from_str(&response).unwrap_or_else(|e| panic!("{e}: {response}"))
    }

    /// Publishes a message that must be stored, and returns its sequence.
    pub(crate) fn publish(&mut self, subject: &str, body: &str) -> u64 {
        let ack = self.publish_with(subject, &[], body);
        assert!(ack["error"].is_null(), "{subject}: {ack}");
        ack["seq"].as_u64().expect("a sequence")
    }

    /// Publishes `count` messages.
    pub(crate) fn publish_many(&mut self, subject: &str, count: u64) {
        for n in 1..=count {
            self.publish(subject, &n.to_string());
        }
    }

    /// Publishes a message that must be refused, and returns the error text.
    pub(crate) fn refusal(&mut self, subject: &str, body: &str) -> String {
        let ack = self.publish_with(subject, &[], body);
        ack["error"]["description"].as_str().unwrap_or_else(|| panic!("{ack}")).to_owned()
    }

    pub(crate) fn ack(&mut self, message: &Message) {
        self.reply(message, "");
    }

    pub(crate) fn reply(&mut self, message: &Message, body: &str) {
        assert_ne!(message.reply, "", "there is where to acknowledge");
        self.send(&message.reply.clone(), body);
    }

    pub(crate) fn api_in(&mut self, account: &str, call: &str, body: impl ToString) -> Value {
        let subject = format!("$JS.API.{call}");
        let mut responses = self.replies_in(account, &subject, &[], &body.to_string());
        assert_eq!(responses.len(), 1, "{subject}: {responses:?}");
        serde_json::from_str(&responses.remove(0).body).expect("JSON")
    }

    /// Sends a request without a body that asks for the lag, the missed messages and the disk use.
    pub(crate) fn measured(&mut self, call: &str) -> Value {
        self.publish_with(&format!("$JS.API.{call}"), &[("Nats-Measures", "true")], "")
    }

    pub(crate) fn api(&mut self, call: &str, body: impl ToString) -> Value {
        self.api_in("$G", call, body)
    }

    /// Requests the creation of a stream, and returns the response.
    pub(crate) fn create(&mut self, config: Value) -> Value {
        let name = config["name"].as_str().expect("a name").to_owned();
        self.api(&format!("STREAM.CREATE.{name}"), config)
    }

    /// Creates a stream, which must succeed.
    pub(crate) fn stream(&mut self, config: Value) -> Value {
        let created = self.create(config);
        assert!(created["error"].is_null(), "{created}");
        created
    }

    /// Requests the update of a stream, and returns the response.
    pub(crate) fn update(&mut self, config: Value) -> Value {
        let name = config["name"].as_str().expect("a name").to_owned();
        self.api(&format!("STREAM.UPDATE.{name}"), config)
    }

    /// Updates these fields of a stream and keeps the others. The update must succeed.
    pub(crate) fn change(&mut self, stream: &str, fields: &Value) {
        let updated = self.try_change(stream, fields);
        assert!(updated["error"].is_null(), "{updated}");
    }

    pub(crate) fn try_change(&mut self, stream: &str, fields: &Value) -> Value {
        let mut config = self.info(stream)["config"].clone();
        for (name, value) in fields.as_object().expect("fields") {
            config[name] = value.clone();
        }
        self.update(config)
    }

    /// Requests the creation of a consumer, and returns the response.
    pub(crate) fn create_consumer(&mut self, stream: &str, config: Value) -> Value {
        let name = [&config["name"], &config["durable_name"]].into_iter().find_map(Value::as_str);
        let call = match name {
            Some(name) => format!("CONSUMER.CREATE.{stream}.{name}"),
            None => format!("CONSUMER.CREATE.{stream}"),
        };
        self.api(&call, serde_json::json!({"stream_name": stream, "config": config}))
    }

    /// Creates a consumer, which must succeed, and returns its name.
    pub(crate) fn consumer(&mut self, stream: &str, config: Value) -> String {
        let created = self.create_consumer(stream, config);
        assert!(created["error"].is_null(), "{created}");
        created["name"].as_str().expect("a name").to_owned()
    }

    pub(crate) fn delete_consumer(&mut self, stream: &str, name: &str) {
        let deleted = self.api(&format!("CONSUMER.DELETE.{stream}.{name}"), "");
        assert_eq!(deleted["success"], true, "{deleted}");
    }

    pub(crate) fn consumer_info(&mut self, stream: &str, name: &str) -> Value {
        let info = self.measured(&format!("CONSUMER.INFO.{stream}.{name}"));
        assert!(info["error"].is_null(), "{info}");
        info
    }

    pub(crate) fn info(&mut self, stream: &str) -> Value {
        let info = self.api(&format!("STREAM.INFO.{stream}"), "");
        assert!(info["error"].is_null(), "{info}");
        info
    }

    pub(crate) fn state(&mut self, stream: &str) -> Value {
        self.info(stream)["state"].clone()
    }

    pub(crate) fn messages(&mut self, stream: &str) -> u64 {
        self.state(stream)["messages"].as_u64().expect("a number")
    }

    pub(crate) fn purge(&mut self, stream: &str, body: impl ToString) -> u64 {
        let purged = self.api(&format!("STREAM.PURGE.{stream}"), body);
        assert_eq!(purged["success"], true, "{purged}");
        purged["purged"].as_u64().expect("a number")
    }

    pub(crate) fn delete_message(&mut self, stream: &str, sequence: u64) {
        let body = serde_json::json!({"seq": sequence, "no_erase": true});
        let deleted = self.api(&format!("STREAM.MSG.DELETE.{stream}"), body);
        assert_eq!(deleted["success"], true, "{deleted}");
    }

    /// Sends a pull request, and returns the immediate replies.
    pub(crate) fn pull(
        &mut self,
        stream: &str,
        consumer: &str,
        body: impl ToString,
    ) -> Vec<Message> {
        self.responses(&format!("$JS.API.CONSUMER.MSG.NEXT.{stream}.{consumer}"), &body.to_string())
    }

    /// Pulls one message, which must be there.
    pub(crate) fn pull_one(&mut self, stream: &str, consumer: &str) -> Message {
        let mut got = self.pull(stream, consumer, "");
        assert_eq!(got.len(), 1, "{got:?}");
        let message = got.remove(0);
        assert_ne!(message.reply, "", "no message: {message:?}");
        message
    }

    /// A pull request whose replies go to a subject that somebody listens on.
    pub(crate) fn ask(&mut self, stream: &str, consumer: &str, reply: &str, body: impl ToString) {
        let subject = format!("$JS.API.CONSUMER.MSG.NEXT.{stream}.{consumer}");
        let (reply, body) = (reply.to_owned(), body.to_string());
        self.send_in("$G", Message { subject, reply, header: String::new(), body });
    }
}

fn engine(settings: &Settings, disk: &Arc<SimDisk>, seed: u64) -> Shard {
    let secrets: Secrets = Arc::new(|| Box::new(CountingSource(0)));
    Shard::new(settings.clone(), disk.clone(), secrets, seed)
}

/// Runs a test with streams in memory and with streams in files.
pub(crate) fn both(test: impl Fn(&mut TestServer, &str)) {
    for storage in ["memory", "file"] {
        test(&mut TestServer::new(), storage);
    }
}

/// Tells a stream that its store was changed directly.
fn notice_changes(stream: &mut jetstream_stream::Stream, now: Now) {
    let lease = stream.lend_store();
    stream.take_back_store(&lease, now);
}
