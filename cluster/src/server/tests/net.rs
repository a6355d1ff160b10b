//! A whole cluster in one thread: real engines on simulated disks, and a network that delivers what they say
//! to each other. Time goes on only when told, and when nothing else is left to do.

use crate::server::{Member, Settings};
use bytes::Bytes;
use jetstream::disk::SimDisk;
use jetstream::random::Random;
use jetstream::server::{
    AccountFacts, ClientId, Delivery, Incoming, JetStream, Level, NoRequester, Outgoing, Outside,
    Requester, Target,
};
use jetstream::store::RandomSource;
use jetstream::time::Timestamp;
use serde_json::{Value, json};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use sublist::subject::match_literal;

const SYSTEM: &str = "$SYS";
const ACCOUNT: &str = "A";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum To {
    Engine(ClientId, Target),
    Client(usize),
}

struct Subscription {
    server: usize,
    account: String,
    subject: String,
    queue: Option<String>,
    to: To,
}

struct Sent {
    server: usize,
    from: Option<ClientId>,
    account: String,
    /// The subject by which it is routed.
    to: String,
    message: Incoming,
}

#[derive(Default)]
struct Router {
    subscriptions: Vec<Subscription>,
    queue: VecDeque<Sent>,
    arrived: BTreeMap<usize, VecDeque<Incoming>>,
    /// Where consumers deliver, and whether they know of somebody there.
    watched: BTreeMap<(usize, u64), (String, String, bool)>,
    log: Vec<String>,
    turn: usize,
    /// Servers that nobody reaches.
    cut_off: Vec<usize>,
}

impl Router {
    fn reaches(&self, from: usize, to: usize) -> bool {
        from == to || !(self.cut_off.contains(&from) || self.cut_off.contains(&to))
    }

    /// Who gets a message: all plain subscriptions, and one of each queue group.
    fn receivers(&mut self, sent: &Sent) -> Vec<(usize, To)> {
        self.turn += 1;
        let mut plain = Vec::new();
        let mut groups: BTreeMap<&str, Vec<(usize, To)>> = BTreeMap::new();
        for s in &self.subscriptions {
            let is_api = matches!(s.to, To::Engine(_, Target::Api)) && s.account != SYSTEM;
            let is_own = matches!(s.to, To::Engine(id, _) if Some(id) == sent.from);
            if s.account != sent.account
                || !match_literal(sent.to.as_bytes(), s.subject.as_bytes())
                || !self.reaches(sent.server, s.server)
                || (is_api && (s.server != sent.server || sent.to.contains("MSG.NEXT")))
                || (is_own && s.server == sent.server)
            {
                continue;
            }
            match &s.queue {
                None => plain.push((s.server, s.to)),
                Some(queue) => groups.entry(queue).or_default().push((s.server, s.to)),
            }
        }
        plain.extend(groups.values().map(|members| members[self.turn % members.len()]));
        plain
    }
}

/// The router, as one server sees it.
struct Port<'a> {
    router: &'a mut Router,
    server: usize,
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

impl Outside for Port<'_> {
    fn send(&mut self, account: &str, from: ClientId, message: Outgoing<'_>) -> bool {
        let copy = Bytes::copy_from_slice;
        let incoming = Incoming {
            subject: copy(message.subject),
            reply: copy(message.reply),
            header: copy(message.header),
            payload: copy(message.payload),
        };
        let is_heard = self.has_interest(account, message.to);
        self.router.queue.push_back(Sent {
            server: self.server,
            from: Some(from),
            account: account.to_owned(),
            to: text(message.to),
            message: incoming,
        });
        is_heard
    }

    fn send_system(&mut self, subject: &str, payload: &[u8]) {
        self.send(SYSTEM, ClientId(u64::MAX), Outgoing::plain(subject.as_bytes(), payload));
    }

    fn has_interest(&self, account: &str, subject: &[u8]) -> bool {
        self.router.subscriptions.iter().any(|s| {
            s.account == account
                && self.router.reaches(self.server, s.server)
                && match_literal(subject, s.subject.as_bytes())
        })
    }

    fn subscribe(
        &mut self,
        account: &str,
        from: ClientId,
        subject: &str,
        queue: Option<&str>,
        target: Target,
    ) {
        self.router.subscriptions.push(Subscription {
            server: self.server,
            account: account.to_owned(),
            subject: subject.to_owned(),
            queue: queue.map(str::to_owned),
            to: To::Engine(from, target),
        });
    }

    fn unsubscribe(&mut self, account: &str, subject: &str, target: Target) {
        let server = self.server;
        self.router.subscriptions.retain(|s| {
            s.server != server
                || s.account != account
                || s.subject != subject
                || !matches!(s.to, To::Engine(_, own) if own == target)
        });
    }

    fn unsubscribe_all(&mut self, target: Target) {
        let server = self.server;
        self.router
            .subscriptions
            .retain(|s| s.server != server || !matches!(s.to, To::Engine(_, own) if own == target));
    }

    fn watch(&mut self, account: &str, delivery: Option<Delivery<'_>>, id: u64) -> bool {
        self.router.watched.remove(&(self.server, id));
        let Some(Delivery { subject, .. }) = delivery else { return false };
        let known = self.has_interest(account, subject.as_bytes());
        let watched = (account.to_owned(), subject.to_owned(), known);
        self.router.watched.insert((self.server, id), watched);
        known
    }

    fn log(&mut self, _: Level, text: &str) {
        self.router.log.push(format!("[{}] {text}", self.server));
    }
}

struct Numbers(Random);

impl RandomSource for Numbers {
    fn fill(&mut self, buffer: &mut [u8]) {
        buffer.iter_mut().for_each(|byte| *byte = self.0.next() as u8);
    }
}

/// A client of the account.
struct Client;

impl Requester for Client {
    fn info(&self) -> Value {
        json!({ "acc": ACCOUNT, "server": "s" })
    }
}

pub(super) struct Net {
    members: Vec<Option<Member>>,
    disks: Vec<SimDisk>,
    router: Router,
    pub now: Timestamp,
    clients: usize,
    starts: u64,
    told: Timestamp,
}

fn name(server: usize) -> String {
    format!("s{server}")
}

impl Net {
    /// So many servers, with their leader.
    pub fn new(servers: usize) -> Net {
        let now = Timestamp::from_seconds(1_700_000_000);
        let mut net = Net {
            members: (0..servers).map(|_| None).collect(),
            disks: (0..servers).map(|n| SimDisk::new(n as u64)).collect(),
            router: Router::default(),
            now,
            clients: 0,
            starts: 0,
            told: now,
        };
        (0..servers).for_each(|server| net.start(server));
        net.tell();
        net.wait_until("a meta leader", |net| net.meta_leader().is_some());
        net.run_for(Duration::from_secs(2));
        net
    }

    pub fn start(&mut self, server: usize) {
        self.starts += 1;
        let seed = self.starts;
        let mut settings = jetstream::server::Settings::new("/js", 1 << 30, 1 << 40);
        settings.server_name = name(server);
        settings.cluster = "C".to_owned();
        settings.clustered = Some(SYSTEM.into());
        let disk = Arc::new(self.disks[server].clone());
        let secrets: jetstream::server::Secrets =
            Arc::new(move || Box::new(Numbers(Random::new(seed))));
        let mut engine = JetStream::new(settings, disk, secrets, seed);
        let mut port = Port { router: &mut self.router, server };
        let limits = jetstream::server::Tiers::from([(
            String::new(),
            jetstream::api::responses::AccountLimits::UNLIMITED,
        )]);
        for (name, limits, is_system) in [(SYSTEM, None, true), (ACCOUNT, Some(limits), false)] {
            let name = name.to_owned();
            let facts = AccountFacts { name, limits, is_system, asks_elsewhere: false };
            engine.add_account(facts, self.now, &mut port).expect("there is room");
        }
        let settings = Settings {
            server_name: name(server),
            server_id: format!("ID{server}"),
            version: "2.15.0".to_owned(),
            cluster: "C".to_owned(),
            system_account: SYSTEM.to_owned(),
            expected_servers: self.members.len() as u32,
            ..Settings::default()
        };
        let mut member = Member::alone(engine);
        member.join_cluster(settings, seed, self.now, &mut port).expect("the disk works");
        self.members[server] = Some(member);
        // Servers tell of themselves when they start.
        self.told = Timestamp::from_seconds(0);
    }

    /// Ends a server without a word. What it had not synced is there, unless the power went.
    pub fn kill(&mut self, server: usize, power: bool) {
        self.members[server] = None;
        self.router.subscriptions.retain(|s| s.server != server || matches!(s.to, To::Client(_)));
        self.router.watched.retain(|(other, _), _| *other != server);
        if power {
            self.disks[server].power_loss();
        } else {
            self.disks[server].sync_all();
        }
    }

    /// Nobody reaches the server, and it reaches nobody.
    pub fn cut_off(&mut self, server: usize, is_cut_off: bool) {
        self.router.cut_off.retain(|other| *other != server);
        if is_cut_off {
            self.router.cut_off.push(server);
        }
    }

    pub fn member(&mut self, server: usize) -> &mut Member {
        self.members[server].as_mut().expect("it runs")
    }

    /// Whether the server delivers for a consumer.
    pub fn leads_consumer(&self, server: usize) -> bool {
        let cluster = self.members[server].as_ref().and_then(|member| member.cluster.as_ref());
        cluster.is_some_and(|c| c.consumers.values().any(|copy| copy.leads.is_some()))
    }

    pub fn meta_leader(&self) -> Option<usize> {
        let leads = |member: &Option<Member>| {
            member.as_ref().and_then(|m| m.cluster.as_ref()).is_some_and(|c| c.meta.leads.is_some())
        };
        let mut leaders = (0..self.members.len()).filter(|at| leads(&self.members[*at]));
        leaders.find(|at| !self.router.cut_off.contains(at))
    }

    /// Servers publish their statistics.
    fn tell(&mut self) {
        self.told = self.now;
        for server in (0..self.members.len()).filter(|at| self.members[*at].is_some()) {
            let statistics = json!({
                "server": { "name": name(server), "id": format!("ID{server}"), "cluster": "C",
                            "ver": "2.15.0", "flags": 7 },
                "statsz": { "jetstream": {
                    "config": { "max_memory": 1_i64 << 30, "max_storage": 1_i64 << 40 },
                    "stats": { "memory": 0, "storage": 0 } } },
            });
            let subject = format!("$SYS.SERVER.ID{server}.STATSZ");
            let mut port = Port { router: &mut self.router, server };
            port.send_system(&subject, statistics.to_string().as_bytes());
        }
    }

    /// Does everything there is to do now.
    fn settle(&mut self) {
        loop {
            let mut idle = true;
            while let Some(sent) = self.router.queue.pop_front() {
                idle = false;
                for (server, to) in self.router.receivers(&sent) {
                    match to {
                        To::Client(id) => {
                            self.router
                                .arrived
                                .entry(id)
                                .or_default()
                                .push_back(sent.message.clone());
                        }
                        To::Engine(_, target) => {
                            let Some(member) = &mut self.members[server] else { continue };
                            let mut port = Port { router: &mut self.router, server };
                            let is_client = sent.from.is_none();
                            let sender: &dyn Requester =
                                if is_client { &Client } else { &NoRequester };
                            let message = sent.message.clone();
                            member.received(
                                target,
                                &sent.account,
                                message,
                                sender,
                                self.now,
                                &mut port,
                            );
                        }
                    }
                }
            }
            self.tell_interest();
            for server in 0..self.members.len() {
                let Some(member) = &mut self.members[server] else { continue };
                let mut port = Port { router: &mut self.router, server };
                member.start_commit(self.now, &mut port);
                while let Some(mut work) = member.next_job(self.now) {
                    idle = false;
                    work.run();
                    member.finish(work, self.now, &mut port);
                }
                for _ in 0..100 {
                    if !member.has_work() {
                        break;
                    }
                    idle = false;
                    member.work(self.now, &mut port);
                }
            }
            if idle && self.router.queue.is_empty() {
                return;
            }
        }
    }

    /// Tells consumers whether anybody listens where they deliver.
    fn tell_interest(&mut self) {
        for ((server, id), (account, subject, known)) in self.router.watched.clone() {
            let port = Port { router: &mut self.router, server };
            let is_there = port.has_interest(&account, subject.as_bytes());
            if is_there != known
                && let Some(member) = &mut self.members[server]
            {
                self.router.watched.insert((server, id), (account, subject, is_there));
                let mut port = Port { router: &mut self.router, server };
                member.interest_changed(id, is_there, self.now, &mut port);
            }
        }
    }

    fn tick(&mut self) {
        for server in 0..self.members.len() {
            let Some(member) = &mut self.members[server] else { continue };
            if member.next_deadline().is_some_and(|at| at <= self.now) {
                member.tick(self.now, &mut Port { router: &mut self.router, server });
            }
        }
        if self.now.saturating_since(self.told) > Duration::from_secs(10) {
            self.tell();
        }
    }

    /// Lets time go on.
    pub fn run_for(&mut self, time: Duration) {
        let end = self.now.saturating_add(time);
        self.settle();
        while self.now < end {
            let deadlines =
                self.members.iter().flatten().filter_map(|member| member.next_deadline());
            let next = deadlines.min().unwrap_or(end).min(end);
            let least = self.now.saturating_add(Duration::from_micros(100));
            self.now = next.max(least);
            self.tick();
            self.settle();
        }
    }

    pub fn wait_until(&mut self, what: &str, is_so: impl Fn(&Net) -> bool) {
        for _ in 0..6_000 {
            if is_so(self) {
                return;
            }
            self.run_for(Duration::from_millis(10));
        }
        let log = &self.router.log;
        let last = log.get(log.len().saturating_sub(40)..).unwrap_or_default();
        panic!("waited in vain for {what}\n{}", last.join("\n"));
    }

    /// A subscription of a client of that server.
    pub fn subscribe(&mut self, server: usize, subject: &str) -> usize {
        self.clients += 1;
        self.router.subscriptions.push(Subscription {
            server,
            account: ACCOUNT.to_owned(),
            subject: subject.to_owned(),
            queue: None,
            to: To::Client(self.clients),
        });
        self.clients
    }

    /// What came for it.
    pub fn take(&mut self, client: usize) -> Vec<Incoming> {
        self.router.arrived.remove(&client).unwrap_or_default().into()
    }

    pub fn publish(&mut self, server: usize, subject: &str, reply: &str, header: &str, body: &str) {
        let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
        self.router.queue.push_back(Sent {
            server,
            from: None,
            account: ACCOUNT.to_owned(),
            to: subject.to_owned(),
            message: Incoming {
                subject: bytes(subject),
                reply: bytes(reply),
                header: bytes(header),
                payload: bytes(body),
            },
        });
    }

    /// The answer to a request of a client of that server, if one comes within five seconds.
    pub fn ask(&mut self, server: usize, subject: &str, body: &str) -> Option<Value> {
        let inbox = format!("_INBOX.{}", self.clients + 1);
        let client = self.subscribe(server, &inbox);
        self.publish(server, subject, &inbox, "", body);
        for _ in 0..500 {
            self.run_for(Duration::from_millis(10));
            if let Some(answer) = self.take(client).into_iter().next() {
                return Some(serde_json::from_slice(&answer.payload).unwrap_or(Value::Null));
            }
        }
        None
    }

    /// The answer to a request to the API, which is no error.
    pub fn api(&mut self, server: usize, subject: &str, body: &str) -> Value {
        let answer = self.ask(server, &format!("$JS.API.{subject}"), body);
        let answer = answer.unwrap_or_else(|| panic!("no answer to {subject}\n{}", self.log()));
        assert!(answer.get("error").is_none(), "{subject}: {answer}\n{}", self.log());
        answer
    }

    pub fn log(&self) -> String {
        self.router.log.join("\n")
    }
}
