//! The sessions of one account on this server.
//!
//! This is an engine without sockets and threads. Its driver dispatches [`Command`]s of connections
//! ([`Sessions::command`]), answers of JetStream ([`Sessions::replied`]) and the time
//! ([`Sessions::tick`], at [`Sessions::next_deadline`]), and carries out the [`Effect`]s
//! ([`Sessions::poll_effect`]) after each call.
//!
//! Session state is stored in JetStream; the engine tracks only which clients are connected. An
//! offline session therefore takes no memory, and every change begins by loading the record. Jobs
//! for one client id run one at a time. At most [`MAX_REQUESTED`] requests are in flight and the
//! rest are queued, so that thousands of devices can connect at once.
//!
//! Invariants: a connection gets its session only after the previous connection has left; two jobs
//! never work on one session at the same time.

mod budget;
mod commands;
mod context;
mod flow;
mod groups;
mod lost_wills;
mod migration;
mod retained;
mod retained_scan;
mod retirement;
mod roll_call;
mod streams;
mod sweep;
mod takeover;
#[cfg(test)]
mod tests;
mod timers;
mod unowned;
mod walk;
mod watch;
mod withdrawal;

pub use commands::{
    Begun, Command, Connect, Consumer, DelayedWill, Effect, Leave, Level, Outcome, PreparedMessage,
    RequestedFilter, RestoredSubscription, Subscribe, SubscribeOutcome, Work,
};
pub use context::MAX_REQUESTED;
pub use roll_call::RollCall;
pub use sweep::PublishCheck;
pub use takeover::Takeover;
pub use watch::Signal;

use super::api::{ApiResponse, Failure, Request, code};
use super::names::IdHash;
use super::pending_retained::Update;
use super::record::ConsumerSettings;
use super::stored_will::WillId;
use ahash::RandomState;
use context::{Purpose, SessionContext};
use flow::Flow;
use jetstream_api::config::ConsumerConfig;
use jetstream_util::meter::{Charge, Meter};
use jetstream_util::time::DateTime;
use lost_wills::{Chore, LostWills};
use std::collections::{BTreeSet, HashMap, VecDeque};
use streams::Streams;
use sweep::Sweeps;
use timers::Timers;

/// How long after a takeover the next connection with that client id waits, so that two clients with
/// one id do not keep the server busy.
const JAIL_MS: u64 = 1_000;
/// How long a new connection waits for the old connection with the same client id to leave.
const EVICTION_MS: u64 = 5_000;
/// The pause before a [`Chore`] is repeated after a failure.
const RETRY_MS: u64 = 5_000;
/// The memory limit for the delayed wills of an account. A will that does not fit is published
/// immediately.
const MAX_WILL_BYTES: u64 = 32 << 20;
/// The approximate memory overhead of a delayed will, for its session and its timer.
const WILL_OVERHEAD_BYTES: usize = 256;
/// The log text for a connection whose session is taken over by a client on another server.
const REMOTE_TAKEOVER: &str =
    "Closing because a remote connection has started with the same client ID";

/// The configuration of an account's sessions.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The account.
    pub account: String,
    /// The hash of the server's name.
    pub server: String,
    /// The JetStream domain to send requests to, if it is not the server's own.
    pub domain: Option<String>,
    /// The domain token in the subjects of session records, with a trailing dot, or empty.
    pub session_domain: String,
    /// The number of replicas of each stream.
    pub replicas: usize,
    /// Whether the number of replicas is configured.
    pub replicas_configured: bool,
    /// The settings for new consumers.
    pub consumers: ConsumerSettings,
    /// The timeout of JetStream requests.
    pub timeout_ms: u64,
    /// Where the streams are.
    pub hosting: Hosting,
}

/// Where the streams of an account's sessions are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hosting {
    /// On this server, which is in no cluster. A restart loses the consumers with memory storage.
    Alone,
    /// In the JetStream cluster of which this server is a member.
    Cluster,
    /// On other servers, which may be unreachable for a long time while clients stay connected.
    Elsewhere,
}

/// The in-memory state of a session.
#[derive(Default)]
struct Session {
    /// The id of the connection that owns the session.
    connection: Option<u64>,
    /// The stream sequence of the record, while a client is connected.
    sequence: u64,
    /// The id of the current connection, while a new connection waits for it to leave.
    evicting: Option<u64>,
    /// The last CONNECT has stored an expiry interval.
    has_expiry: bool,
    /// The last CONNECT has set [`Record::watched`](super::record::Record::watched).
    is_watched: bool,
    will: Option<Box<PendingWill>>,
    /// The stored copy of the will of `connection`, or of `will`.
    stored_will: Option<WillId>,
    /// The update that [`Task::SaveRetained`] will store, unless a takeover runs first and stores
    /// the update.
    retained: Option<Box<Update>>,
    jobs: VecDeque<Job>,
    flow: Option<Box<Flow>>,
}

/// The will of a client that has left, until its delay has passed.
struct PendingWill {
    messages: Vec<PreparedMessage>,
    _charge: Charge,
}

/// Work that waits for its turn.
struct Job {
    connection: u64,
    work: Task,
}

enum Task {
    Connect(Connect),
    Subscribe(Subscribe),
    Unsubscribe(Vec<String>, Begun),
    /// Serve a [`Work::Forget`].
    Forget(Vec<String>),
    /// Serve a [`Work::Retire`]. Without a connection, also delete the idle consumers of
    /// subscriptions with QoS 0.
    Retire(Vec<String>),
    /// Like [`Task::Retire`], for a session that a sweep has found without a connection, provided
    /// that the record still has this sequence.
    RetireSwept {
        sequence: u64,
    },
    /// Store [`Session::retained`].
    SaveRetained,
    /// Serve a [`Work::AckFloors`].
    AckFloors(BTreeSet<u64>),
    /// Delete the held packet ids with this sequence if their session has no record.
    DropIds {
        sequence: u64,
    },
    /// The connection closed before it got its session.
    Left(Box<Leave>),
    /// Remove the stored state of a session that has ended.
    End {
        has_consumers: bool,
        has_staged: bool,
    },
    /// Start the expiry interval of an offline session, or record that the session no longer
    /// expires.
    Rest {
        expiry: Option<u32>,
    },
    /// End the session of a lost connection or start its expiry, provided that the record still has
    /// this sequence.
    Adopt {
        sequence: u64,
    },
    /// Recreate the consumers with memory storage. `since` is when the record was stored.
    Restore {
        since: Option<DateTime>,
    },
    /// Close the connection if another server has ended or taken its session.
    Confirm,
    /// Serve a [`Takeover::Request`].
    Yield {
        server: String,
        resumes: bool,
    },
    /// The expiry interval has passed.
    Expire,
    /// Publish a will whose connection was lost with its server, unless the client has returned.
    /// `claim` is the sequence of the record in which an earlier attempt found another server's
    /// claim, or 0.
    RecoverWill {
        id: WillId,
        claim: u64,
    },
    /// Delete a will of this process, unless the session still has it.
    DropWill(WillId),
}

/// A timer event.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum TimerEvent {
    /// The wait of a flapping client's connection has ended.
    Jailed(u64),
    /// A session may have expired.
    Expiry(IdHash),
    /// A will is to be published.
    Will(IdHash),
    /// A new connection's wait for the old connection has timed out.
    Eviction(IdHash, u64),
    /// A new connection's wait for the server of the old connection has timed out.
    Takeover(IdHash),
    /// A [`FlowStep::Pause`] has ended.
    Pause(IdHash),
    /// A chore for a session is due.
    Chore(IdHash, Chore),
    /// All servers are to be asked for the client of a lost will.
    RollCall(IdHash, WillId),
    /// The other servers are to be pinged, and failed searches for wills repeated.
    Watch,
    /// The periodic sweeps are due.
    Sweep,
}

/// The engine that manages the MQTT sessions of one account.
pub struct Sessions {
    context: SessionContext,
    streams: Streams,
    /// The remaining steps of the migration from older servers, each with its number of attempts.
    older: VecDeque<(migration::MigrationStep, u8)>,
    sessions: HashMap<IdHash, Box<Session>, RandomState>,
    /// Client ids whose connection was recently taken over, with the time of the takeover.
    flappers: HashMap<IdHash, u64, RandomState>,
    /// Connections of flapping clients, which wait, with their client ids.
    jailed: HashMap<u64, IdHash, RandomState>,
    /// The newest of those connections for each client id, and its request. The others are rejected.
    successors: HashMap<IdHash, (u64, Connect), RandomState>,
    due: Timers<TimerEvent>,
    /// The bytes of all delayed wills.
    wills: Meter,
    sweeps: Sweeps,
    lost_wills: LostWills,
    /// The number of unanswered requests with [`Purpose::Withdrawal`].
    withdrawals: usize,
    /// The streams are being looked up for [`Sessions::wake`], and must not be created.
    is_waking: bool,
    /// See [`Sessions::stop`].
    is_stopping: bool,
}

impl Sessions {
    /// Creates an engine without sessions. `seed` must differ between a server's processes: it
    /// identifies their wills, and seeds the generator of consumer names.
    pub fn new(settings: Settings, seed: u64) -> Sessions {
        Sessions {
            context: SessionContext::new(settings, seed),
            streams: Streams::Unknown,
            older: VecDeque::new(),
            sessions: HashMap::default(),
            flappers: HashMap::default(),
            jailed: HashMap::default(),
            successors: HashMap::default(),
            due: Timers::new(),
            wills: Meter::default(),
            sweeps: Sweeps::default(),
            lost_wills: LostWills::default(),
            withdrawals: 0,
            is_waking: false,
            is_stopping: false,
        }
    }

    /// Sets the settings for consumers created from now on.
    pub(crate) fn set_consumers(&mut self, consumers: ConsumerSettings) {
        self.context.settings.consumers = consumers;
    }

    /// Streams that are created from now on get this many replicas; see [`Settings::replicas`].
    pub fn set_replicas(&mut self, replicas: usize, is_configured: bool) {
        self.context.settings.replicas = replicas;
        self.context.settings.replicas_configured = is_configured;
    }

    /// Takes the next effect.
    pub fn poll_effect(&mut self) -> Option<Effect> {
        self.context.effects.pop_front()
    }

    /// When [`Sessions::tick`] is to be called.
    pub fn next_deadline(&self) -> Option<u64> {
        let due = self.due.next_deadline();
        due.into_iter().chain(self.context.next_deadline()).min()
    }

    /// Prepares for a shutdown: refuses new connections, and publishes wills without their delay.
    pub fn stop(&mut self, now: u64) {
        self.is_stopping = true;
        self.context.now = now;
        self.end_sweeps();
        for (hash, _) in self.sessions.iter().filter(|(_, session)| session.will.is_some()) {
            self.due.set(TimerEvent::Will(*hash), now);
        }
        self.tick(now);
    }

    /// Whether no session has a connection, a will or unfinished work.
    pub(crate) fn is_idle(&self) -> bool {
        self.sessions.is_empty() && self.withdrawals == 0
    }

    /// Handles another server's message about a session.
    pub fn takeover(&mut self, hash: IdHash, message: Takeover, now: u64) {
        self.context.now = now;
        match (message, self.sessions.get_mut(&hash)) {
            (Takeover::Request { server, .. }, None) => {
                return self.context.effect(Effect::Takeover(server, hash, Takeover::Done));
            }
            (Takeover::Request { server, resumes }, Some(session)) => {
                session.jobs.retain(|job| !matches!(job.work, Task::Yield { .. }));
                session
                    .jobs
                    .push_back(Job { connection: 0, work: Task::Yield { server, resumes } });
                session.interrupt_retained();
            }
            (Takeover::Done, session) => {
                self.due.cancel(TimerEvent::Takeover(hash));
                let Some(flow) = session.and_then(|session| session.flow.as_mut()) else { return };
                flow.took_over();
            }
        }
        self.advance(hash);
    }

    /// Handles a command from a connection.
    pub fn command(&mut self, command: Command, now: u64) {
        self.context.now = now;
        let Command { connection, session: hash, work } = command;
        let task = match work {
            Work::Connect(_) if self.is_stopping => {
                let refusal = Outcome::Failed("server is shutting down".to_owned());
                return self.context.notify(connection, refusal);
            }
            Work::Connect(connect) => {
                if let Some(until) = self.jailed_until(hash, now) {
                    self.jailed.insert(connection, hash);
                    self.successors.insert(hash, (connection, connect));
                    self.due.set(TimerEvent::Jailed(connection), until);
                    return;
                }
                self.successors.remove(&hash);
                Task::Connect(connect)
            }
            Work::Subscribe(subscribe) => Task::Subscribe(subscribe),
            Work::Unsubscribe(filters, begun) => Task::Unsubscribe(filters, begun),
            Work::Forget(filters) => Task::Forget(filters),
            Work::Retire(names) => Task::Retire(names),
            Work::AckFloors(consumers) => Task::AckFloors(consumers),
            Work::WithdrawWill => return self.withdraw_will(hash, connection),
            Work::TookRetained => {
                let session = self.sessions.get_mut(&hash);
                if let Some(flow) = session.and_then(|session| session.flow.as_mut()) {
                    flow.took_retained(connection);
                }
                return self.advance(hash);
            }
            Work::AckedRetained(snapshots) => {
                if let Some(update) = self.update_retained(hash, connection) {
                    update.finished.extend(snapshots);
                }
                return self.advance(hash);
            }
            Work::Leave(mut leave) => {
                if let Some(progress) = leave.retained.take()
                    && let Some(update) = self.update_retained(hash, connection)
                {
                    update.progress = Some(progress);
                }
                return self.leave(hash, connection, Box::new(leave));
            }
        };

        let session = self.sessions.entry(hash).or_default();
        if matches!(task, Task::Connect(_)) {
            session.interrupt_retained();
        }
        session.jobs.push_back(Job { connection, work: task });
        self.advance(hash);
    }

    /// Returns the update of a session's retained messages, and queues the job that stores it;
    /// `None` if the connection has lost the session.
    fn update_retained(&mut self, hash: IdHash, connection: u64) -> Option<&mut Update> {
        let session =
            self.sessions.get_mut(&hash).filter(|it| it.connection == Some(connection))?;
        if !session.jobs.iter().any(|job| matches!(job.work, Task::SaveRetained)) {
            session.jobs.push_back(Job { connection: 0, work: Task::SaveRetained });
        }
        Some(session.retained.get_or_insert_default().as_mut())
    }

    /// Returns the end of the wait, if a client id reconnects too soon after a takeover.
    fn jailed_until(&self, hash: IdHash, now: u64) -> Option<u64> {
        self.flappers.get(&hash).map(|at| at + JAIL_MS).filter(|until| *until > now)
    }

    /// Removes and returns the request of a waiting connection, unless a newer one has its client id.
    fn take_successor(&mut self, hash: IdHash, connection: u64) -> Option<Connect> {
        if self.successors.get(&hash)?.0 != connection {
            return None;
        }
        self.successors.remove(&hash).map(|(_, connect)| connect)
    }

    fn leave(&mut self, hash: IdHash, connection: u64, leave: Box<Leave>) {
        if self.jailed.remove(&connection).is_some() {
            // The flapping client disconnected while it waited.
            self.due.cancel(TimerEvent::Jailed(connection));
            self.take_successor(hash, connection);
            return;
        }

        let Some(session) = self.sessions.get_mut(&hash) else { return };
        if session.evicting == Some(connection) {
            // Do not end the session here: the new connection's CONNECT determines whether the
            // session continues.
            session.evicted();
            if leave.has_disconnected {
                // The same client has reconnected quickly; this is not a case of two clients
                // competing for the id.
                self.flappers.remove(&hash);
            }
            self.delay_will(hash, &leave);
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
        self.delay_will(hash, leave);
        let Some(session) = self.sessions.get_mut(&hash) else { return };
        session.connection = None;
        session.interrupt_retained();
        if leave.may_retire && !leave.ends {
            session.jobs.push_front(Job { connection: 0, work: Task::Retire(Vec::new()) });
        }
        let work = if leave.ends {
            Task::End { has_consumers: leave.has_consumers, has_staged: leave.has_staged }
        } else if leave.expiry.is_some() || session.has_expiry {
            Task::Rest { expiry: leave.expiry }
        } else {
            return;
        };
        // Run this job before the jobs of connections that wait for the session.
        session.jobs.push_front(Job { connection, work });
    }

    /// Keeps the delayed will of a connection that has left, until its delay has passed or the
    /// session expires.
    fn delay_will(&mut self, hash: IdHash, leave: &Leave) {
        let (Some(will), Some(session)) = (&leave.will, self.sessions.get_mut(&hash)) else {
            return;
        };
        let messages = will.messages.clone();
        if self.is_stopping {
            return self.context.effect(Effect::Publish(messages));
        }

        let sizes = messages
            .iter()
            .map(|m| m.subject.len() + m.reply.len() + m.header.len() + m.payload.len());
        let charge = self.wills.charge((sizes.sum::<usize>() + WILL_OVERHEAD_BYTES) as u64);
        if self.wills.total() > MAX_WILL_BYTES {
            let account = &self.context.settings.account;
            let text =
                format!("Too many delayed wills in account {account:?}: publishing one early");
            self.context.effect(Effect::Log(Level::Warn, text));
            return self.context.effect(Effect::Publish(messages));
        }

        session.will = Some(Box::new(PendingWill { messages, _charge: charge }));
        let lifetime = leave.expiry.map_or(u64::MAX, |seconds| u64::from(seconds) * 1000);
        self.due.set(
            TimerEvent::Will(hash),
            self.context.now.saturating_add(will.after_ms.min(lifetime)),
        );
    }

    /// Handles JetStream's response to a request.
    pub fn replied(&mut self, id: u64, json: &[u8], now: u64) {
        self.context.now = now;
        if let Some((hash, purpose)) = self.context.replied(id) {
            self.take_response(hash, purpose, ApiResponse::read(json));
        }
    }

    /// Handles JetStream's response to a removal marker that this server has published.
    pub(crate) fn marker_stored(&mut self, json: &[u8], now: u64) {
        self.context.now = now;
        if let Some(sequence) = self.stored_sequence(json) {
            self.context.delete_marker_later(sequence);
        }
    }

    /// Returns the sequence in a publish acknowledgement, unless the acknowledgement is from
    /// another domain: the streams on the other side of a leafnode reply too, with unrelated
    /// sequences.
    fn stored_sequence(&self, json: &[u8]) -> Option<u64> {
        let response = ApiResponse::read(json).ok()?;
        let domain = self.context.settings.session_domain.trim_end_matches('.');
        if response.domain.as_deref().unwrap_or_default() == domain { response.seq } else { None }
    }

    /// Fails a request that had no responders.
    pub fn unheard(&mut self, id: u64, now: u64) {
        self.context.now = now;
        if let Some((hash, purpose)) = self.context.replied(id) {
            let failure = Failure::Other("no responders available for request".to_owned());
            self.take_response(hash, purpose, Err(failure));
        }
    }

    fn take_response(
        &mut self,
        hash: Option<IdHash>,
        purpose: Purpose,
        response: Result<ApiResponse, Failure>,
    ) {
        match hash {
            None if matches!(purpose, Purpose::Stream(..)) => {
                self.streams_replied(purpose, response);
            }
            None if purpose == Purpose::Migration => self.migration_replied(response),
            None => match purpose {
                Purpose::Watch(server) => self.watch_replied(server, response),
                Purpose::Search => self.search_replied(response),
                Purpose::Withdrawal(connection) => self.withdrawal_replied(connection, &response),
                _ => self.swept(response),
            },
            Some(hash) => {
                if response.as_ref().is_err_and(|failure| failure.is(code::STREAM_NOT_FOUND)) {
                    // The stream was deleted: recreate it before the next job.
                    self.streams = Streams::Unknown;
                    self.context.forget_markers();
                }
                let session = self.sessions.get_mut(&hash);
                if let Some(flow) = session.and_then(|session| session.flow.as_mut()) {
                    flow.replied(purpose, response, &mut self.context);
                }
                self.advance(hash);
            }
        }
        // Resume the background work, which may have been waiting for a job that has now finished.
        self.run_chores();
        self.sweep();
    }

    /// Handles the notice that another server has stored a session's record, which means that the
    /// client is connected to that server.
    pub fn noticed(&mut self, hash: IdHash, json: &[u8], now: u64) {
        self.context.now = now;
        let Some(sequence) = self.stored_sequence(json) else { return };
        let Some(session) = self.sessions.get_mut(&hash) else { return };
        if sequence < session.sequence {
            return;
        }
        if let Some(flow) = &mut session.flow {
            flow.noticed(sequence);
        }
        if session.connection.is_some() {
            self.flappers.insert(hash, now);
        }
        session.supersede(&mut self.context);
        self.advance(hash);
    }

    /// Handles the timeouts and timers that are due at `now`.
    pub fn tick(&mut self, now: u64) {
        self.context.now = now;
        while let Some(late) = self.context.next_late() {
            let (hash, purpose, failure) = late;
            self.take_response(hash, purpose, Err(failure));
        }
        while let Some(due) = self.due.pop_due(now) {
            self.come_due(due);
        }
        self.context.delete_due_markers();
        self.flappers.retain(|_, at| now.saturating_sub(*at) < JAIL_MS);
    }

    fn come_due(&mut self, due: TimerEvent) {
        match due {
            TimerEvent::Jailed(connection) => {
                let Some(session) = self.jailed.remove(&connection) else { return };
                let Some(connect) = self.take_successor(session, connection) else {
                    return self.context.effect(Effect::Tell(connection, Outcome::Flapping));
                };
                let command = Command { connection, session, work: Work::Connect(connect) };
                self.command(command, self.context.now);
            }
            TimerEvent::Expiry(hash) => {
                let session = self.sessions.entry(hash).or_default();
                if session.connection.is_none() {
                    session.jobs.push_back(Job { connection: 0, work: Task::Expire });
                }
                self.advance(hash);
            }
            TimerEvent::Will(hash) => {
                if let Some(session) = self.sessions.get_mut(&hash)
                    && let Some(will) = session.will.take()
                {
                    self.context.effect(Effect::Publish(will.messages));
                }
                self.advance(hash);
            }
            TimerEvent::Chore(hash, chore) => self.queue_chore(hash, chore),
            TimerEvent::RollCall(hash, id) => self.ask_for_client(hash, id),
            TimerEvent::Pause(hash) => {
                if let Some(session) = self.sessions.get_mut(&hash) {
                    session.interrupt_retained();
                }
                self.advance(hash);
            }
            TimerEvent::Watch => self.watch_servers(),
            TimerEvent::Sweep => self.sweep_periodically(),
            TimerEvent::Takeover(hash) => self.takeover(hash, Takeover::Done, self.context.now),
            TimerEvent::Eviction(hash, old) => {
                let session = self.sessions.get_mut(&hash);
                if let Some(session) = session.filter(|session| session.evicting == Some(old)) {
                    session.evicted();
                    self.advance(hash);
                }
            }
        }
    }

    fn advance_all(&mut self) {
        let waiting: Vec<IdHash> = self.sessions.keys().copied().collect();
        waiting.into_iter().for_each(|hash| self.advance(hash));
    }

    /// Resumes the work for a session as far as possible.
    fn advance(&mut self, hash: IdHash) {
        let streams_ready = self.streams_ready();
        loop {
            let Some(session) = self.sessions.get_mut(&hash) else { return };
            if !streams_ready && (session.flow.is_some() || !session.jobs.is_empty()) {
                return;
            }

            let mut flow = match session.flow.take() {
                Some(flow) => flow,
                None => match session.jobs.pop_front() {
                    Some(job)
                        if self.sweeps.holds_clients && matches!(job.work, Task::Connect(_)) =>
                    {
                        return session.jobs.push_front(job);
                    }
                    Some(job) => Box::new(Flow::new(hash, job)),
                    None => {
                        if session.connection.is_none() && session.will.is_none() {
                            if let Some(id) = session.stored_will.take() {
                                let work = Task::DropWill(id);
                                session.jobs.push_back(Job { connection: 0, work });
                                continue;
                            }
                            self.sessions.remove(&hash);
                            self.due.cancel(TimerEvent::Will(hash));
                        } else {
                            // Free the queue: thousands of sessions may be idle for hours.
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

            match flow.step(session, &mut self.context) {
                FlowStep::Continue => session.flow = Some(flow),
                FlowStep::Pause(ms) => {
                    session.flow = Some(flow);
                    self.due.set(TimerEvent::Pause(hash), self.context.now + ms);
                }
                FlowStep::Done if session.connection.is_some() => {
                    self.due.cancel(TimerEvent::Will(hash));
                    self.due.cancel(TimerEvent::Expiry(hash));
                }
                FlowStep::Done => {}
                FlowStep::Evict(old, by) => {
                    self.flappers.insert(hash, self.context.now);
                    if let Some(by) = by {
                        self.context.effect(Effect::NotifyReplaced { by, old });
                    }
                    let text = by.is_none().then(|| REMOTE_TAKEOVER.to_owned());
                    self.context.effect(Effect::Expel(old, text));
                    session.flow = Some(flow);
                    self.due.set(TimerEvent::Eviction(hash, old), self.context.now + EVICTION_MS);
                }
                FlowStep::TakesOver => {
                    session.flow = Some(flow);
                    let patience = self.context.settings.timeout_ms / 2;
                    self.due.set(TimerEvent::Takeover(hash), self.context.now + patience);
                }
                FlowStep::Left(connection, leave) => {
                    // A connection that was refused never owned the session.
                    if self.sessions.get(&hash).is_some_and(|s| s.connection == Some(connection)) {
                        self.left(hash, connection, &leave);
                    }
                }
                FlowStep::Later(chore, ms) => {
                    let at = self.context.now.saturating_add(ms);
                    self.due.set(TimerEvent::Chore(hash, chore), at);
                }
                FlowStep::LeavesWill => self.search_own_wills_later(),
                FlowStep::ExpiresIn(ms) => {
                    let at = self.context.now.saturating_add(ms);
                    self.due.set(TimerEvent::Expiry(hash), at);
                }
            }
        }
    }

    /// Panics if the state is inconsistent; only in debug builds.
    pub fn check_invariants(&self) {
        if cfg!(debug_assertions) {
            self.context.check_invariants();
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

/// The result of one step of a flow.
enum FlowStep {
    /// The flow waits, or is to be called again.
    Continue,
    /// The flow is to continue loading retained messages after this many milliseconds.
    Pause(u64),
    /// The flow has done its work.
    Done,
    /// The first connection must close, so that the second connection, or a connection on another
    /// server, can take the session.
    Evict(u64, Option<u64>),
    /// The flow waits for [`Takeover::Done`].
    TakesOver,
    /// The connection has left meanwhile.
    Left(u64, Box<Leave>),
    /// The flow is done, and the session expires after this many milliseconds.
    ExpiresIn(u64),
    /// The flow is done, and is to be repeated as this chore after this many milliseconds.
    Later(Chore, u64),
    /// The flow is done, but could not delete a will.
    LeavesWill,
}

impl Session {
    /// Whether that connection has a CONNECT job queued or running.
    fn is_awaited_by(&self, connection: u64) -> bool {
        let connects =
            |job: &Job| job.connection == connection && matches!(job.work, Task::Connect(_));
        self.flow.as_ref().is_some_and(|flow| connects(&flow.job)) || self.jobs.iter().any(connects)
    }

    /// A new connection cancels the delayed will if it resumes the session. Otherwise the session
    /// has ended, and the will is due.
    fn settle_will(&mut self, resumes: bool, context: &mut SessionContext) {
        let will = self.will.take();
        if !resumes && let Some(will) = will {
            context.effect(Effect::Publish(will.messages));
        }
    }

    /// Drops the connection and its will, because a client on another server already owns the
    /// session.
    fn supersede(&mut self, context: &mut SessionContext) {
        self.will = None;
        if let Some(old) = self.connection.take() {
            self.interrupt_retained();
            context.notify(old, Outcome::Superseded);
            context.effect(Effect::Expel(old, Some(REMOTE_TAKEOVER.to_owned())));
        }
    }

    fn interrupt_retained(&mut self) {
        if let Some(flow) = &mut self.flow {
            flow.interrupt_retained();
        }
    }

    /// Resumes the waiting flow after the old connection has left or the wait has timed out.
    fn evicted(&mut self) {
        self.evicting = None;
        self.connection = None;
        if let Some(flow) = &mut self.flow {
            flow.resume();
        }
    }
}
