//! One program on one side: its connections, and what they observe.
//!
//! The observation of a step is a JSON object:
//!
//! | Field | Has |
//! |---|---|
//! | `reply` | the messages that answer the step |
//! | `messages` | other messages, in their order, by user and subscription |
//! | `events` | advisories, by subject |
//! | `state`, `neighbour` | the streams and consumers of the two accounts |

use super::inspection::{self, list, text};
use super::requests::{Answer, Requests};
use super::servers::Servers;
use super::wire::{Message, Wire};
use super::{Pace, backup};
use crate::comparison::Normaliser;
use crate::programs::{Action, Program, Step, User};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io;
use std::time::Instant;

/// Call [`Session::begin`] for each step, then [`Session::await_reply`], then [`Session::observe`]
/// as often as needed.
pub struct Session<'a> {
    servers: &'a mut Servers,
    tenant: usize,
    clients: Clients,
    requests: Requests,
    normaliser: Normaliser,
    /// The number of the current step, from 1.
    number: usize,
    /// The reply subject of the current step, and the kind of response expected.
    awaited: Option<(String, Answer)>,
    /// The messages of the current step so far.
    received: Value,
    /// The servers' time at the latest observation.
    now: String,
}

/// The connections, which a restart replaces.
struct Clients {
    users: BTreeMap<User, Wire>,
    /// Each subscription's sid: its subject, and its queue group after a slash.
    subscriptions: Vec<(User, String)>,
    /// Gets the advisories of the owner's account.
    observer: Wire,
    system: Wire,
}

impl<'a> Session<'a> {
    /// Connects the users of a program to accounts that no program has used.
    pub fn open(
        servers: &'a mut Servers,
        tenant: usize,
        normaliser: Normaliser,
        program: &Program,
    ) -> io::Result<Self> {
        let users = program.steps.iter().map(|step| step.by).chain([User::Owner]).collect();
        let mut session = Session {
            clients: Clients::connect(servers, tenant, users)?,
            servers,
            tenant,
            requests: Requests::default(),
            normaliser,
            number: 0,
            awaited: None,
            received: json!({}),
            now: String::new(),
        };
        session.observe()?;
        Ok(session)
    }

    /// Takes a step, without waiting for its effects.
    pub fn begin(&mut self, step: &Step) -> io::Result<()> {
        self.number += 1;
        self.normaliser.begin_step(&self.now);
        self.awaited = None;
        self.received = json!({});

        let clients = &mut self.clients;
        let mut body = match &step.action {
            Action::Subscribe(subject) => return clients.subscribe(step.by, subject),
            Action::Unsubscribe(prefix, after) => return clients.unsubscribe(prefix, *after),
            Action::Restart => return self.restart(),
            Action::Backup { on, body } => backup::round_trip(&mut clients.observer, on, body)?,
            Action::Connections => {
                inspection::connections(&mut clients.system, &format!("OWNER_{}", self.tenant))?
            }
            Action::ReadAll => {
                clients.owners().map(inspection::contents).collect::<io::Result<_>>()?
            }
            _ => return self.send(step),
        };
        self.normaliser.value("", &mut body);
        self.received["reply"] = json!([{"body": body}]);
        Ok(())
    }

    /// Waits for the first reply to a step that began at `start`. Returns whether a reply came.
    pub fn await_reply(&mut self, step: &Step, start: Instant, pace: Pace) -> io::Result<bool> {
        let wire = self.clients.of(step.by);
        let (reply, timeout) = match &self.awaited {
            Some((reply, Answer::Certain)) => (reply, 3 * pace.patience),
            Some((reply, Answer::Likely)) => (reply, pace.patience / 3),
            Some((_, Answer::Deliveries)) | None => return wire.barrier().map(|()| false),
        };
        let is_reply = |message: &Message| message.subject == *reply || message.sid == "-ERR";
        Ok(wire.wait_for(is_reply, start + timeout)?.is_some())
    }

    /// Returns what a client reads through the API now, by call.
    pub fn read_as_client(&mut self) -> io::Result<Value> {
        let mut replies = json!({});
        for (call, mut reply) in inspection::client_reads(&mut self.clients.observer)? {
            // Ignore the reply's subject, because each request uses a different inbox.
            reply.subject.clear();
            replies[call] = self.normaliser.message(&reply, reply.body());
        }
        Ok(replies)
    }

    /// Returns the messages of the current step that have been read.
    pub fn received(&self) -> &Value {
        &self.received
    }

    /// Returns the messages of the current step, and the present state.
    pub fn observe(&mut self) -> io::Result<Value> {
        let state = self.state("OWNER")?;
        self.read_messages()?;
        self.read_events()?;

        let mut observation = self.received.clone();
        observation["state"] = state;
        if self.clients.users.contains_key(&User::Neighbour) {
            observation["neighbour"] = self.state("GUEST")?;
        }
        Ok(observation)
    }

    /// Keeps later steps from using the deliveries of a deleted consumer, which may have differed.
    pub fn forget(&mut self, consumer: &str) {
        self.requests.forget(consumer);
    }

    /// Deletes the program's streams, so that they do not slow down later programs.
    pub fn close(mut self) -> io::Result<()> {
        for wire in self.clients.owners() {
            for stream in list(&wire.request("$JS.API.STREAM.NAMES", "")?["streams"]) {
                wire.request(&format!("$JS.API.STREAM.DELETE.{}", text(stream)), "")?;
            }
        }
        Ok(())
    }

    fn send(&mut self, step: &Step) -> io::Result<()> {
        let Some(request) = self.requests.of(step, self.servers.side()) else { return Ok(()) };
        let mut reply = format!("inbox.{:?}.{}", step.by, self.number);
        if let Action::Publish { fast, .. } = &step.action {
            reply += fast;
        }
        if request.answer == Answer::Deliveries {
            reply = format!("pull.{}", self.number);
            self.clients.subscribe(step.by, &reply)?;
        }

        let subject = request.subject.replace("@account", &format!("OWNER_{}", self.tenant));
        let payload =
            request.payload.replace("@recently", self.normaliser.start_of_earlier_step(5));
        self.clients.of(step.by).publish(&subject, &reply, &request.headers, payload.as_bytes())?;
        self.awaited = Some((reply, request.answer));
        Ok(())
    }

    fn restart(&mut self) -> io::Result<()> {
        self.servers.restart()?;
        let users = self.clients.users.keys().copied().collect();
        self.clients = Clients::connect(self.servers, self.tenant, users)?;
        Ok(())
    }

    fn state(&mut self, account: &str) -> io::Result<Value> {
        let name = format!("{account}_{}", self.tenant);
        let account =
            inspection::account(&mut self.clients.system, self.servers.side().servers, &name)?;
        self.now = account.now;
        Ok(self.normaliser.assets(account.assets))
    }

    fn read_messages(&mut self) -> io::Result<()> {
        for (user, wire) in &mut self.clients.users {
            for message in wire.drain()? {
                let body = message.body();
                self.requests.learn(self.number, &message, &body);

                let target = if message.sid == "inbox" { &message.subject } else { &message.sid };
                let is_awaited = self.awaited.as_ref().is_some_and(|(reply, _)| reply == target);
                let place = if is_awaited || target == "-ERR" {
                    &mut self.received["reply"]
                } else {
                    &mut self.received["messages"][format!("{user:?} {target}")]
                };
                as_list(place).push(self.normaliser.message(&message, body));
            }
        }
        Ok(())
    }

    fn read_events(&mut self) -> io::Result<()> {
        for message in self.clients.observer.drain()? {
            if let Some((subject, event)) = self.normaliser.event(&message) {
                // Sort the advisories, because their order depends on threads and hash maps in the
                // server.
                let events = as_list(&mut self.received["events"][subject]);
                events.push(event);
                events.sort_by_cached_key(Value::to_string);
            }
        }
        Ok(())
    }
}

impl Clients {
    fn connect(servers: &Servers, tenant: usize, mut names: Vec<User>) -> io::Result<Clients> {
        let mut observer = servers.connect(&format!("Owner_{tenant}"), "observer")?;
        observer.send("SUB $JS.EVENT.> events")?;
        observer.barrier()?;

        names.sort_unstable();
        names.dedup();
        let mut users = BTreeMap::new();
        for user in names {
            let name = format!("{user:?}");
            let login =
                if user == User::System { name.clone() } else { format!("{name}_{tenant}") };
            users.insert(user, servers.connect(&login, &name)?);
        }
        let system = servers.connect("System", &format!("monitor{tenant}"))?;
        Ok(Clients { users, subscriptions: Vec::new(), observer, system })
    }

    fn of(&mut self, user: User) -> &mut Wire {
        self.users.get_mut(&user).expect("all users of the program are connected")
    }

    /// Returns a connection for each account that may have streams.
    fn owners(&mut self) -> impl Iterator<Item = &mut Wire> {
        [&mut self.observer].into_iter().chain(self.users.get_mut(&User::Neighbour))
    }

    fn subscribe(&mut self, user: User, subject: &str) -> io::Result<()> {
        let sid = subject.replace(' ', "/");
        // Never add a second member to a queue group, because each server would choose among the
        // members at random.
        if sid.contains('/') && self.subscriptions.iter().any(|(_, other)| *other == sid) {
            return Ok(());
        }
        self.of(user).send(&format!("SUB {subject} {sid}"))?;
        self.subscriptions.push((user, sid));
        Ok(())
    }

    fn unsubscribe(&mut self, prefix: &str, after: Option<u64>) -> io::Result<()> {
        let ended = self.subscriptions.extract_if(.., |(_, sid)| sid.starts_with(prefix));
        for (user, sid) in ended.collect::<Vec<_>>() {
            let count = after.map_or(String::new(), |count| format!(" {count}"));
            self.of(user).send(&format!("UNSUB {sid}{count}"))?;
        }
        Ok(())
    }
}

/// Returns the list at a place in an observation, creating it if the place is empty.
fn as_list(place: &mut Value) -> &mut Vec<Value> {
    if place.is_null() {
        *place = json!([]);
    }
    place.as_array_mut().expect("messages are kept in lists")
}
