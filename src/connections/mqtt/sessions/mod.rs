//! The sessions of one account on this server (spec 09 §15, §16, §19, §20).
//!
//! An engine without sockets and threads. Its driver hands in [`Order`]s of connections
//! ([`Sessions::order`]), answers of JetStream ([`Sessions::answered`]) and the time ([`Sessions::tick`],
//! at [`Sessions::next_deadline`]), and carries out the [`Effect`]s ([`Sessions::poll_effect`]) after each
//! call.
//!
//! What a session consists of is in JetStream; here is only who is connected. So a session without a
//! connection takes no memory, and every change begins with loading the record. The work for one client id is
//! done one job at a time. At most [`MAX_ASKED`] requests are unanswered; the others wait for their turn, so
//! that thousands of devices that connect at once are all served.
//!
//! Invariants: a connection is told that it is connected only when the one before has left; a session is
//! never worked on by two jobs.

mod desk;
mod flow;
mod older;
mod retaining;
mod streams;
mod sweeping;
#[cfg(test)]
mod tests;

pub use desk::MAX_ASKED;
pub use sweeping::Judge;

use super::api::{Answer, Failure, Request, code};
use super::names::IdHash;
use super::record::{ConsumerSettings, StoredOptions};
use super::retained::Retained;
use ahash::RandomState;
use desk::{Desk, Purpose};
use flow::Flow;
use jetstream::config::ConsumerConfig;
use std::collections::{BTreeSet, HashMap, VecDeque};
use streams::Streams;
use sweeping::Sweep;

/// How long a client waits that comes back right after it was thrown out by another of the same id, and for
/// how long that is remembered.
const JAIL_MS: u64 = 1_000;
/// How long a new connection waits for the old one of the same client id to leave.
const EVICTION_MS: u64 = 5_000;

/// What the configuration says.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The account.
    pub account: String,
    /// The hash of the server's name.
    pub server: String,
    /// The domain in which JetStream is asked, if it is another than its own.
    pub domain: Option<String>,
    /// The domain that is a part of the subjects of session records, with a dot behind it, or nothing.
    pub session_domain: String,
    /// Servers that have a copy of each stream.
    pub replicas: usize,
    /// Whether that number is configured.
    pub replicas_configured: bool,
    /// How consumers are made.
    pub consumers: ConsumerSettings,
    /// How long an answer may take.
    pub timeout_ms: u64,
}

/// What a connection asks for.
#[derive(Clone, Debug)]
pub struct Order {
    /// Who asks: the connection's id.
    pub connection: u64,
    /// Its session.
    pub session: IdHash,
    /// What it wants.
    pub work: Work,
}

/// See [`Order`].
#[derive(Clone, Debug)]
pub enum Work {
    /// A client that was let in wants its session. Answered by [`Outcome::Connected`] or a refusal.
    Connect(Connect),
    /// It subscribes. Answered by [`Outcome::Subscribed`], then [`Outcome::Retained`] if that was wanted.
    Subscribe(Subscribe),
    /// It unsubscribes from these filters. Answered by [`Outcome::Unsubscribed`].
    Unsubscribe(Vec<String>),
    /// It has taken a part of the retained messages, and wants more.
    TookRetained,
    /// The connection has ended. Not answered.
    Leave(Leave),
}

/// A CONNECT.
#[derive(Clone, Debug)]
pub struct Connect {
    /// The client id.
    pub client_id: Box<str>,
    /// What was before does not count.
    pub start_clean: bool,
    /// The session ends with the connection.
    pub ends: bool,
    /// Seconds for which it lasts otherwise; `None` for ever.
    pub expiry: Option<u32>,
}

/// A SUBSCRIBE.
#[derive(Clone, Debug)]
pub struct Subscribe {
    /// What it is about.
    pub filters: Vec<Wanted>,
    /// Whether the record has to know: not if the session ends with its connection and has no consumers.
    pub recorded: bool,
}

/// A filter of a SUBSCRIBE, as a subject.
#[derive(Clone, Debug)]
pub struct Wanted {
    /// The filter.
    pub filter: String,
    /// 0, 1 or 2.
    pub qos: u8,
    /// Options of MQTT 5.
    pub options: StoredOptions,
    /// Whether retained messages are wanted.
    pub retained: bool,
    /// The members of this group share the messages.
    pub group: Option<String>,
}

/// The end of a connection.
#[derive(Clone, Debug, Default)]
pub struct Leave {
    /// The session ends with it.
    pub ends: bool,
    /// Seconds for which it lasts otherwise; `None` for ever.
    pub expiry: Option<u32>,
    /// The session has consumers, or may have.
    pub has_consumers: bool,
    /// There may be messages with QoS 2 that were not released.
    pub has_staged: bool,
    /// To be published unless the client comes back in time.
    pub will: Option<DelayedWill>,
}

/// A will that waits.
#[derive(Clone, Debug)]
pub struct DelayedWill {
    /// For how long.
    pub after_ms: u64,
    /// What is to be published then, in this order.
    pub messages: Vec<Prepared>,
}

/// A message that can be published as it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prepared {
    /// Its subject.
    pub subject: String,
    /// Its header.
    pub header: Vec<u8>,
    /// Its payload.
    pub payload: Vec<u8>,
}

/// What a connection is told.
#[derive(Clone, Debug)]
pub enum Outcome {
    /// The session is the client's.
    Connected {
        /// There was one before, whose subscriptions go on.
        present: bool,
        /// These subscriptions.
        restored: Vec<Restored>,
    },
    /// The session of another client id has the same hash.
    Collision(String),
    /// It cannot be connected, or a subscription cannot be stored: the connection ends.
    Failed(String),
    /// The client comes and goes: the connection ends.
    Flapping,
    /// One for each filter, in order. `more` says that retained messages follow.
    Subscribed {
        /// What came of each filter.
        granted: Vec<Granted>,
        /// Whether [`Outcome::Retained`] follows.
        more: bool,
    },
    /// Retained messages for the filters of the last SUBSCRIBE.
    Retained {
        /// The filter's number, the subject, and the message.
        messages: Vec<(usize, String, Retained)>,
        /// No more follow.
        done: bool,
    },
    /// Whether there was a subscription, for each filter in order.
    Unsubscribed(Vec<bool>),
}

/// A subscription that is there again.
#[derive(Clone, Debug)]
pub struct Restored {
    /// The filter.
    pub filter: String,
    /// 0, 1 or 2.
    pub qos: u8,
    /// Options of MQTT 5.
    pub options: StoredOptions,
    /// Its consumers.
    pub consumers: Vec<Consumer>,
}

/// What came of a filter.
#[derive(Clone, Debug, Default)]
pub struct Granted {
    /// Why it was refused.
    pub refused: Option<String>,
    /// Its consumers; those that were there before too.
    pub consumers: Vec<Consumer>,
}

/// A consumer for a subscription with QoS 1 or 2.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Consumer {
    /// Its name.
    pub name: String,
    /// Where it delivers.
    pub delivery: String,
}

impl Consumer {
    fn of(config: &ConsumerConfig) -> Consumer {
        Consumer { name: config.durable_name.clone(), delivery: config.deliver_subject.clone() }
    }
}

/// How much a line of the log matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// As usual.
    Notice,
    /// To be looked at.
    Warn,
}

/// What the driver has to do.
#[derive(Clone, Debug)]
pub enum Effect {
    /// Ask JetStream; the number comes back with the answer.
    Ask(u64, Request),
    /// Tell a connection.
    Tell(u64, Outcome),
    /// End a connection: another one has its client id. The text is for the log of the old connection, if
    /// the new one is on another server.
    Expel(u64, Option<String>),
    /// Write to the log of a connection that it takes over from another one.
    TellReplaced {
        /// The new connection.
        by: u64,
        /// The old one.
        old: u64,
    },
    /// Remove the retained message of a subject.
    Forget(String),
    /// Publish a will whose time has come.
    Publish(Vec<Prepared>),
    /// Write to the log.
    Log(Level, String),
}

/// What is known of a session.
#[derive(Default)]
struct Session {
    /// Who has it.
    connection: Option<u64>,
    /// Sequence of the record while somebody is connected.
    sequence: u64,
    /// A new connection waits for this one to leave.
    evicting: Option<u64>,
    will: Option<Vec<Prepared>>,
    jobs: VecDeque<Job>,
    flow: Option<Box<Flow>>,
}

/// Work that waits for its turn.
struct Job {
    connection: u64,
    work: Task,
}

enum Task {
    Connect(Connect),
    Subscribe(Subscribe),
    Unsubscribe(Vec<String>),
    /// The connection has left, which came before it had its session.
    Left(Box<Leave>),
    /// What is left of a session that has ended is to be removed.
    End {
        has_consumers: bool,
        has_staged: bool,
    },
    /// The session lasts for a while.
    Rest {
        expiry: u32,
    },
    /// That while is over.
    Expire,
}

/// What comes due at some time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Due {
    /// A flapping client is told.
    Jailed(u64),
    /// A session may have expired.
    Expiry(IdHash),
    /// A will is to be published.
    Will(IdHash),
    /// A new connection does not wait for the old one any longer.
    Eviction(IdHash, u64),
}

/// See the module.
pub struct Sessions {
    desk: Desk,
    streams: Streams,
    /// What is to be taken over from older servers, and how often the first step was tried.
    older: VecDeque<(older::Step, u8)>,
    sessions: HashMap<IdHash, Box<Session>, RandomState>,
    /// Clients that were thrown out by another one of their id, and when.
    flappers: HashMap<IdHash, u64, RandomState>,
    due: BTreeSet<(u64, Due)>,
    /// What is looked through, one after the other.
    sweeps: VecDeque<Sweep>,
}

impl Sessions {
    /// No sessions yet. `seed` makes names.
    pub fn new(settings: Settings, seed: u64) -> Sessions {
        Sessions {
            desk: Desk::new(settings, seed),
            streams: Streams::Unknown,
            older: VecDeque::new(),
            sessions: HashMap::default(),
            flappers: HashMap::default(),
            due: BTreeSet::new(),
            sweeps: VecDeque::new(),
        }
    }

    /// What the configuration says now: for consumers to come.
    pub fn set_consumers(&mut self, consumers: ConsumerSettings) {
        self.desk.settings.consumers = consumers;
    }

    /// Streams that are created from now on get this many replicas; see [`Settings::replicas`].
    pub fn set_replicas(&mut self, replicas: usize, is_configured: bool) {
        self.desk.settings.replicas = replicas;
        self.desk.settings.replicas_configured = is_configured;
    }

    /// The settings in force.
    pub fn settings(&self) -> &Settings {
        &self.desk.settings
    }

    /// What is to be done next.
    pub fn poll_effect(&mut self) -> Option<Effect> {
        self.desk.effects.pop_front()
    }

    /// When [`Sessions::tick`] is to be called.
    pub fn next_deadline(&self) -> Option<u64> {
        let due = self.due.first().map(|(at, _)| *at);
        due.into_iter().chain(self.desk.next_deadline()).min()
    }

    /// A connection wants something.
    pub fn order(&mut self, order: Order, now: u64) {
        self.desk.now = now;
        let Order { connection, session: hash, work } = order;
        let task = match work {
            Work::Connect(connect) => {
                if self.is_jailed(hash, now) {
                    self.due.insert((now + JAIL_MS, Due::Jailed(connection)));
                    return;
                }
                Task::Connect(connect)
            }
            Work::Subscribe(subscribe) => Task::Subscribe(subscribe),
            Work::Unsubscribe(filters) => Task::Unsubscribe(filters),
            Work::TookRetained => {
                let session = self.sessions.get_mut(&hash);
                if let Some(flow) = session.and_then(|session| session.flow.as_mut()) {
                    flow.took_retained(connection);
                }
                return self.advance(hash);
            }
            Work::Leave(leave) => return self.leave(hash, connection, Box::new(leave)),
        };
        let session = self.sessions.entry(hash).or_default();
        session.jobs.push_back(Job { connection, work: task });
        self.advance(hash);
    }

    /// Whether a client came back too soon after it was thrown out.
    fn is_jailed(&mut self, hash: IdHash, now: u64) -> bool {
        let recent = self.flappers.get(&hash).is_some_and(|at| now.saturating_sub(*at) < JAIL_MS);
        if !recent {
            self.flappers.remove(&hash);
        }
        recent
    }

    fn leave(&mut self, hash: IdHash, connection: u64, leave: Box<Leave>) {
        let jailed = self.due.iter().find(|(_, due)| *due == Due::Jailed(connection)).copied();
        if let Some(jailed) = jailed {
            // It has not waited for its end.
            self.due.remove(&jailed);
            return;
        }
        let Some(session) = self.sessions.get_mut(&hash) else { return };
        if session.evicting == Some(connection) {
            // The new connection sees to what becomes of the session.
            session.will = leave.will.map(|will| will.messages);
            session.evicted();
        } else if session.connection == Some(connection) {
            self.flappers.remove(&hash);
            self.left(hash, connection, &leave);
        } else if session.is_awaited_by(connection) {
            let work = Task::Left(leave);
            session.jobs.push_back(Job { connection, work });
        }
        self.advance(hash);
    }

    /// The connection of a session has ended.
    fn left(&mut self, hash: IdHash, connection: u64, leave: &Leave) {
        let now = self.desk.now;
        let Some(session) = self.sessions.get_mut(&hash) else { return };
        session.connection = None;
        if let Some(will) = &leave.will {
            session.will = Some(will.messages.clone());
            self.due.insert((now + will.after_ms, Due::Will(hash)));
        }
        let work = if leave.ends {
            Task::End { has_consumers: leave.has_consumers, has_staged: leave.has_staged }
        } else if let Some(expiry) = leave.expiry {
            Task::Rest { expiry }
        } else {
            return;
        };
        // Before those who wait for the session.
        session.jobs.push_front(Job { connection, work });
    }

    /// JetStream has answered a request.
    pub fn answered(&mut self, id: u64, json: &[u8], now: u64) {
        self.desk.now = now;
        if let Some((hash, purpose)) = self.desk.answered(id) {
            self.take_answer(hash, purpose, Answer::read(json));
        }
    }

    /// A request has reached nobody.
    pub fn unheard(&mut self, id: u64, now: u64) {
        self.desk.now = now;
        if let Some((hash, purpose)) = self.desk.answered(id) {
            let failure = Failure::Other("no responders available for request".to_owned());
            self.take_answer(hash, purpose, Err(failure));
        }
    }

    fn take_answer(
        &mut self,
        hash: Option<IdHash>,
        purpose: Purpose,
        answer: Result<Answer, Failure>,
    ) {
        match hash {
            None if matches!(purpose, Purpose::Stream(..)) => {
                self.streams_answered(purpose, answer);
            }
            None if purpose == Purpose::TakeOver => self.took_over(answer),
            None => self.swept(purpose, answer),
            Some(hash) => {
                if answer.as_ref().is_err_and(|failure| failure.is(code::STREAM_NOT_FOUND)) {
                    // Somebody has deleted it: it is created again before the next job.
                    self.streams = Streams::Unknown;
                }
                let session = self.sessions.get_mut(&hash);
                if let Some(flow) = session.and_then(|session| session.flow.as_mut()) {
                    flow.answered(purpose, answer, &mut self.desk);
                }
                self.advance(hash);
            }
        }
    }

    /// Another server has stored the record of a session: a client of that id is connected there.
    pub fn noticed(&mut self, hash: IdHash, json: &[u8], now: u64) {
        self.desk.now = now;
        let Ok(answer) = Answer::read(json) else { return };
        let Some(sequence) = answer.seq else { return };
        let domain = self.desk.settings.session_domain.trim_end_matches('.');
        if answer.domain.as_deref().unwrap_or_default() != domain {
            return;
        }
        let Some(session) = self.sessions.get_mut(&hash) else { return };
        if sequence < session.sequence {
            return;
        }
        if let Some(old) = session.connection.take() {
            self.flappers.insert(hash, now);
            let text = "Closing because a remote connection has started with the same client ID";
            self.desk.effect(Effect::Expel(old, Some(text.to_owned())));
        }
        self.advance(hash);
    }

    /// Time has passed.
    pub fn tick(&mut self, now: u64) {
        self.desk.now = now;
        while let Some(late) = self.desk.next_late() {
            let (hash, purpose, failure) = late;
            self.take_answer(hash, purpose, Err(failure));
        }
        while let Some((at, due)) = self.due.first().copied()
            && at <= now
        {
            self.due.remove(&(at, due));
            self.come_due(due);
        }
        self.flappers.retain(|_, at| now.saturating_sub(*at) < JAIL_MS);
    }

    fn come_due(&mut self, due: Due) {
        match due {
            Due::Jailed(connection) => {
                self.desk.effect(Effect::Tell(connection, Outcome::Flapping));
            }
            Due::Expiry(hash) => {
                let session = self.sessions.entry(hash).or_default();
                if session.connection.is_none() {
                    session.jobs.push_back(Job { connection: 0, work: Task::Expire });
                }
                self.advance(hash);
            }
            Due::Will(hash) => {
                if let Some(will) = self.sessions.get_mut(&hash).and_then(|s| s.will.take()) {
                    self.desk.effect(Effect::Publish(will));
                }
                self.advance(hash);
            }
            Due::Eviction(hash, old) => {
                let session = self.sessions.get_mut(&hash);
                if let Some(session) = session.filter(|session| session.evicting == Some(old)) {
                    session.evicted();
                    self.advance(hash);
                }
            }
        }
    }

    /// Goes on with the work for a session as far as possible.
    fn advance(&mut self, hash: IdHash) {
        if !self.streams_ready() {
            return;
        }
        loop {
            let Some(session) = self.sessions.get_mut(&hash) else { return };
            let mut flow = match session.flow.take() {
                Some(flow) => flow,
                None => match session.jobs.pop_front() {
                    Some(job) => Box::new(Flow::new(job)),
                    None => {
                        if session.connection.is_none() && session.will.is_none() {
                            self.sessions.remove(&hash);
                        } else {
                            // Thousands have nothing to do for hours.
                            session.jobs = VecDeque::new();
                        }
                        return;
                    }
                },
            };
            if flow.waits() {
                session.flow = Some(flow);
                return;
            }
            match flow.step(hash, session, &mut self.desk) {
                Step::Goes => session.flow = Some(flow),
                Step::Done => {}
                Step::Evict(old, by) => {
                    self.flappers.insert(hash, self.desk.now);
                    self.desk.effect(Effect::TellReplaced { by, old });
                    self.desk.effect(Effect::Expel(old, None));
                    session.flow = Some(flow);
                    self.due.insert((self.desk.now + EVICTION_MS, Due::Eviction(hash, old)));
                }
                Step::Left(connection, leave) => {
                    // Unless it was refused.
                    if self.sessions.get(&hash).is_some_and(|s| s.connection == Some(connection)) {
                        self.left(hash, connection, &leave);
                    }
                }
                Step::Rests(ms) => {
                    let at = self.desk.now.saturating_add(ms);
                    self.due.insert((at, Due::Expiry(hash)));
                }
            }
        }
    }

    /// Panics if the state makes no sense; only in debug builds.
    pub fn check_invariants(&self) {
        if cfg!(debug_assertions) {
            self.desk.check_invariants();
            for session in self.sessions.values() {
                assert!(
                    session.connection.is_some()
                        || session.will.is_some()
                        || session.flow.is_some()
                        || !session.jobs.is_empty(),
                    "a session that nobody needs is kept"
                );
            }
        }
    }
}

/// How a flow goes on.
enum Step {
    /// It waits, or is to be called again.
    Goes,
    /// It has done its work.
    Done,
    /// The first connection has to leave for the second one.
    Evict(u64, u64),
    /// The connection has left meanwhile.
    Left(u64, Box<Leave>),
    /// It is done, and the session lasts this many milliseconds.
    Rests(u64),
}

impl Session {
    /// Whether there is work for that connection, which has the session afterwards.
    fn is_awaited_by(&self, connection: u64) -> bool {
        let connects =
            |job: &Job| job.connection == connection && matches!(job.work, Task::Connect(_));
        self.flow.as_ref().is_some_and(|flow| connects(&flow.job)) || self.jobs.iter().any(connects)
    }

    /// The connection that had it has left, or is not waited for any longer.
    fn evicted(&mut self) {
        self.evicting = None;
        self.connection = None;
        if let Some(flow) = &mut self.flow {
            flow.go_on();
        }
    }
}
