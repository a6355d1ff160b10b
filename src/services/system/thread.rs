//! The system account's thread. It publishes events in the order queued, responses in request
//! order, and statistics when they are due. Work for other accounts has lower priority, and is done
//! in [turns](TenantQueues).

use super::events::{
    ACCOUNT_AUTH_ERROR_SUBJECT, ConnectEvent, ConnectionsEvent, DisconnectEvent, EndedConnection,
    LeafnodeEvent, auth_error_subject, connect_subject, connections_subjects, disconnect_subject,
    leafnode_subject, server_subject,
};
use super::heartbeat::Heartbeat;
use super::outgoing::{self, OutgoingRequests};
use super::remote_servers::RemoteServers;
use super::services::{self, Requester};
use super::stats::{Schedule, StatszMessage};
use super::status::StatusRequests;
use super::tracing;
use super::{Command, ProfileResult, System};
use crate::monitor::accstatz::AccountStat;
use crate::profile::CpuProfile;
use crate::reply_subject;
use crate::server::ServerServices;
use jetstream_api::admission::Cause;
use nats_base::identity::nuid::Nuid;
use nats_base::logging::Level;
use nats_core::account::Account;
use nats_core::delivery::{Kind, Origin};
use nats_core::events::{Events, ServerInfo};
use nats_core::internal::{
    Batch, Context, Interest, OutgoingMessage, ReceivedMessage, TenantQueues, Wake,
};
use nats_core::latency::{LatencyReport, PartialLatency};
use parser::compat::json_write;
use serde::Serialize;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// How long the thread works for other accounts before it looks at its inbox again.
const TENANTS_TURN: Duration = Duration::from_millis(2);
/// The maximum size of the requests and events queued for one account.
const MAX_TENANT_BYTES: usize = 32 * 1024 * 1024;

/// Work whose cost depends on the state of an account.
enum TenantWork {
    /// One request.
    Request(Box<Batch>),
    Latency(Box<LatencyReport>),
    AuthError(Box<EndedConnection>, Arc<Account>),
}

/// The state of the system account's thread.
pub(super) struct SystemThread<'a> {
    server: &'a Arc<ServerServices>,
    context: &'a mut Context,
    system: &'a Arc<System>,
    ids: Nuid,
    /// When statistics are due.
    pub schedule: Schedule,
    /// The state of the other servers.
    pub others: RemoteServers,
    /// The requests of other threads that wait for replies.
    pub requests: OutgoingRequests,
    /// The requests for the document of the status page.
    pub status: StatusRequests,
    tenants: TenantQueues<TenantWork>,
    /// The bytes of all bodies that were published in the system account.
    sent_bytes: u64,
    /// This server has announced lame duck mode or its shutdown.
    leaving: bool,
}

impl SystemThread<'_> {
    /// The server.
    pub(super) fn server(&self) -> &Arc<ServerServices> {
        self.server
    }

    /// The `server` block of the next message.
    pub(super) fn stamp(&mut self) -> ServerInfo {
        ServerInfo::stamp(self.context.server(), self.system.next_seq())
    }

    /// The id of the next event.
    pub(super) fn next_id(&mut self) -> String {
        self.ids.next_id()
    }

    /// The system account as other threads see it.
    pub(super) fn system(&self) -> Arc<System> {
        self.system.clone()
    }

    /// Publishes in the system account, with a reply subject and a header unless they are empty.
    pub(super) fn publish(
        &mut self,
        cause: Cause,
        subject: &[u8],
        reply: &[u8],
        header: &[u8],
        body: &[u8],
    ) {
        tracing::sent(self.context.server(), subject, header, body);
        self.sent_bytes += body.len() as u64;
        let message = OutgoingMessage { subject, reply, header, body };
        self.context.publisher.publish(self.system.client(), cause, &message);
    }

    /// Responds in the system account.
    pub(super) fn answer(&mut self, reply: &[u8], body: &[u8]) {
        self.publish(Cause::Answer, reply, b"", b"", body);
    }

    /// Publishes in any account.
    fn send_in(
        &mut self,
        account: &Arc<Account>,
        origin: &Origin<'_>,
        subject: &[u8],
        body: &[u8],
    ) {
        let message = OutgoingMessage { subject, body, ..OutgoingMessage::default() };
        self.context.publisher.publish_in(account, origin, &message);
    }

    /// Publishes JSON in the system account.
    pub(super) fn send_json(&mut self, cause: Cause, subject: &[u8], value: &impl Serialize) {
        // Plain structures in memory always serialise.
        let body = json_write::to_vec(value).unwrap_or_default();
        self.publish(cause, subject, b"", b"", &body);
    }

    fn event(&mut self, subject: impl AsRef<[u8]>, event: &impl Serialize) {
        self.send_json(Cause::Event, subject.as_ref(), event);
    }

    /// Sends the statistics to that subject.
    pub(super) fn send_stats(&mut self, cause: Cause, subject: &[u8]) {
        let message = StatszMessage::of(self.server, self.stamp());
        self.send_json(cause, subject, &message);
    }

    /// Broadcasts the statistics, unless they were broadcast very recently.
    pub(super) fn broadcast_stats(&mut self) {
        if self.leaving || !self.schedule.admits(Instant::now()) {
            return;
        }
        let subject = server_subject(&self.server().core().info().server_id, "STATSZ");
        if self.system.is_seen(&subject) {
            self.send_stats(Cause::Event, subject.as_bytes());
        }
    }

    fn notify_connections(&mut self, stat: AccountStat) {
        let name = stat.acc.clone();
        let mut event = ConnectionsEvent::new(self.next_id(), self.stamp(), stat);
        for (at, subject) in connections_subjects(&name).iter().enumerate() {
            if at > 0 {
                event = event.stamped(self.stamp());
            }
            self.event(subject, &event);
        }
    }

    /// Starts a CPU profile. The reply is sent after `duration`.
    ///
    /// # Errors
    /// The system cannot create a thread.
    pub(super) fn profile(
        &mut self,
        message: &ReceivedMessage<'_>,
        duration: Duration,
    ) -> io::Result<()> {
        let reply = message.reply.to_vec();
        let header = message.header.to_vec();
        let system = self.system.clone();
        let make = move || match CpuProfile::start() {
            Err(text) => Err(format!("Failed to start CPU profile: {text}")),
            Ok(profile) => {
                std::thread::sleep(duration);
                profile.finish()
            }
        };
        let thread = std::thread::Builder::new().name("profile".to_owned());
        thread.spawn(move || {
            let done = ProfileResult { reply, header, outcome: make() };
            system.enqueue(Command::Profiled(Box::new(done)));
        })?;
        Ok(())
    }

    /// Publishes a latency measurement in the service's account, during that account's turn.
    pub(super) fn publish_latency(&mut self, report: LatencyReport) {
        let (account, bytes) = (report.account.clone(), report.text_bytes());
        self.defer(&account, TenantWork::Latency(Box::new(report)), bytes);
    }

    fn defer(&mut self, account: &Account, work: TenantWork, bytes: usize) {
        let now = Instant::now();
        if !self.tenants.push(account.id, work, bytes, now) {
            self.system.dropped.fetch_add(1, Ordering::Relaxed);
            let (log, name) = (&self.system.log, &account.name);
            let text = "Dropping system requests and events of account";
            log.limited(Level::Warn, now, format_args!("{text} {name:?}: too many wait"));
        }
    }

    fn serve_tenants(&mut self) {
        let mut now = Instant::now();
        let until = now + TENANTS_TURN;
        self.system.progress.begin(now);
        while now < until
            && let Some((account, work)) = self.tenants.pop(now)
        {
            let (began, sent_before) = (now, self.sent_bytes);
            self.serve_tenant(work);
            now = Instant::now();
            self.tenants.charge(account, now - began, self.sent_bytes - sent_before, now);
        }
    }

    fn serve_tenant(&mut self, work: TenantWork) {
        match work {
            TenantWork::Request(batch) => {
                for message in batch.iter() {
                    services::serve(self, &message, Requester::Tenant);
                }
            }
            TenantWork::Latency(report) => {
                let account = report.account.clone();
                let subject = report.subject.clone();
                let body = report.into_json(self.next_id());
                let origin = Origin::internal(Kind::Account, 0, Cause::Event);
                self.send_in(&account, &origin, subject.as_bytes(), &body);
            }
            TenantWork::AuthError(ended, account) => {
                let event = DisconnectEvent::refused(self.next_id(), self.stamp(), *ended);
                // Plain structures in memory always serialise.
                let body = json_write::to_vec(&event).unwrap_or_default();
                let subject = ACCOUNT_AUTH_ERROR_SUBJECT.as_bytes();
                let origin = self.system.client().origin(Cause::Event);
                self.send_in(&account, &origin, subject, &body);
            }
        }
    }

    fn handle_command(&mut self, command: Command) {
        match command {
            Command::Connected(client) => {
                let subject = connect_subject(client.account());
                let event = ConnectEvent::new(self.next_id(), self.stamp(), *client);
                self.event(&subject, &event);
            }
            Command::Disconnected(ended) => {
                let subject = disconnect_subject(ended.client.account());
                let event = DisconnectEvent::ended(self.next_id(), self.stamp(), *ended);
                self.event(&subject, &event);
            }
            Command::AuthError(ended) => {
                let subject = auth_error_subject(&self.server().core().info().server_id);
                let event = DisconnectEvent::refused(self.next_id(), self.stamp(), *ended);
                self.event(&subject, &event);
            }
            Command::AccountAuthError(ended, account) => {
                let bytes = ended.client.text_bytes();
                let work = TenantWork::AuthError(ended, account.clone());
                if self.server.core().is_system_account(&account) {
                    // Publish now instead of deferring, so that the event stays in order with the
                    // system account's other events.
                    self.serve_tenant(work);
                } else {
                    self.defer(&account, work, bytes);
                }
            }
            Command::Latency(report) => self.publish_latency(*report),
            Command::HalfLatency(half) => match *half {
                PartialLatency::Ours(report, reply) => {
                    if let Some(report) = self.others.halves.ours(report, reply, Instant::now()) {
                        self.publish_latency(report);
                    }
                }
                PartialLatency::Theirs(theirs) => {
                    let id = self.next_id();
                    self.publish(Cause::Event, &theirs.subject(), b"", b"", &theirs.into_json(id));
                }
            },
            Command::LeafnodeConnected(account) => {
                let event = LeafnodeEvent { server: self.stamp(), acc: &account };
                self.event(leafnode_subject(&account), &event);
            }
            Command::AccountUsed(account) => self.request_connections(&account),
            Command::Connections(stat) => {
                if !self.leaving {
                    self.notify_connections(*stat);
                }
            }
            Command::Ocsp(event) => {
                let subject =
                    server_subject(&self.server().core().info().server_id, event.subject());
                if self.system.is_seen(&subject) {
                    let id = self.next_id();
                    let stamp = self.stamp();
                    self.event(&subject, &event.stamped(id, stamp));
                }
            }
            Command::Statsz => self.broadcast_stats(),
            Command::RestartStatsz => {
                self.schedule = Schedule::new(Instant::now());
                self.broadcast_stats();
            }
            Command::Profiled(done) => services::reply_with_profile(self, &done),
            Command::Status(done) => {
                self.status.answered();
                services::reply_with_status(self, *done);
            }
            Command::Request(request) => {
                let inbox = reply_subject(self.server.core());
                let (subject, body) = (request.subject.as_bytes(), request.body.as_bytes());
                self.publish(Cause::Request, subject, inbox.as_bytes(), outgoing::HEADER, body);
                self.requests.add(inbox, *request, Instant::now());
            }
            Command::LameDuck => {
                self.announce("LAMEDUCK");
                self.leaving = true;
            }
            Command::Shutdown(done) => {
                self.announce("SHUTDOWN");
                // Statistics after this event would make the other servers consider this server
                // available again.
                self.leaving = true;
                self.context.publisher.hand_over();
                drop(done);
            }
        }
    }

    fn announce(&mut self, what: &str) {
        let subject = server_subject(&self.server().core().info().server_id, what);
        let stamp = self.stamp();
        self.event(&subject, &stamp);
    }

    fn serve_requests(&mut self) {
        while let Some(batch) = self.context.next_batch() {
            for message in batch.iter() {
                self.system.progress.begin(Instant::now());
                match services::tenant_of(self.server.core(), &message) {
                    Some(account) => {
                        let copy = Box::new(Batch::copy_of(&message));
                        let bytes = copy.bytes();
                        self.defer(&account, TenantWork::Request(copy), bytes);
                    }
                    None => services::serve(self, &message, Requester::Operator),
                }
            }
            self.context.settle(batch);
        }
    }
}

/// Runs the system account's thread until shutdown. `interests` are its subscriptions.
pub(super) fn run(
    server: &Arc<ServerServices>,
    mut context: Context,
    system: &Arc<System>,
    interests: Vec<Interest>,
) {
    let random = |bytes: &mut [u8]| {
        // Event ids need not be secret. Without randomness they are still unique on this server.
        let _ = getrandom::fill(bytes);
    };
    let now = Instant::now();
    let mut thread = SystemThread {
        server,
        context: &mut context,
        system,
        ids: Nuid::new(Box::new(random)),
        schedule: Schedule::new(now),
        others: RemoteServers::new(now),
        requests: OutgoingRequests::default(),
        status: StatusRequests::new(server.clone(), system.clone()),
        tenants: TenantQueues::new(MAX_TENANT_BYTES),
        sent_bytes: 0,
        leaving: false,
    };
    let mut heartbeat = Heartbeat::new(now);

    loop {
        let deadline = thread.schedule.next().min(heartbeat.next()).min(thread.others.deadline());
        let now = Instant::now();
        let deadline = thread.tenants.due_in(now).map_or(deadline, |wait| deadline.min(now + wait));
        system.progress.idle();
        let wake = thread.context.wait(Some(deadline));
        system.progress.begin(Instant::now());

        // Publish events before answering requests, so that responses do not overtake them.
        for command in system.take() {
            thread.handle_command(command);
            system.progress.begin(Instant::now());
        }
        thread.serve_requests();
        thread.serve_tenants();
        if wake == Wake::Closed {
            break;
        }

        let now = Instant::now();
        if now >= thread.schedule.next() {
            thread.schedule.beat(now);
            thread.broadcast_stats();
        }
        thread.expire_remote_state(now);
        for account in heartbeat.due(now, thread.server().core()) {
            system.connections_changed(&account);
        }
    }

    thread.context.publisher.hand_over();
    for interest in interests {
        interest.end();
    }
}
