//! The control side of a cluster: everything that follows from the meta group's assignments (spec 08b, spec 10a).
//!
//! On the meta leader:
//! - [`stream_requests`], [`consumer_requests`], [`admin`]: requests become proposals;
//! - [`reconciling`]: changes of peers, and healing;
//! - [`chores`]: work on many assignments, in parts;
//! - [`old_leaders`]: changes of peers that wait for a group leader of version 2.14;
//! - [`results`]: assignments that a server could not carry out.
//!
//! On every server:
//! - [`hosting`]: starts, changes and removes the local streams and consumers;
//! - [`assets`]: the state of their RAFT groups, and the replies that wait for a leader;
//! - [`confirming`]: the reply for a consumer of an interest stream, which also waits for the stream's leader;
//! - [`migration`]: a group leader's steps towards the desired peers;
//! - [`orphans`]: stored streams without an assignment;
//! - [`servers`]: the other servers, and this server's membership;
//! - [`leadership`]: step-downs, lame duck mode, observers, balancing;
//! - [`health`], [`reports`]: what monitoring shows;
//! - [`info`], [`advisories`], [`usage`]: what clients and other servers are told.

mod admin;
mod advisories;
mod assets;
mod chores;
mod confirming;
mod consumer_requests;
mod health;
mod hosting;
mod info;
mod last_log;
mod leadership;
mod migration;
mod old_leaders;
mod orphans;
mod reconciling;
mod reports;
mod restoring;
mod results;
mod servers;
mod stream_requests;
mod usage;

pub use health::HealthCheck;
pub(super) use hosting::Origin;
pub use reports::{DegradedStream, GroupReport, MetaReport, PeerReport};

use super::requests::WaitingRequest;
use super::{Cluster, Settings, Turn};
use crate::meta::convergence::{Asset, Reconcile};
use crate::raft::Time;
use crate::raft::types::PeerId;
use assets::Assets;

use confirming::Confirmations;
use hosting::Changes;
use jetstream::random::Random;
use jetstream::server::Incoming;
use leadership::Leadership;
use migration::Migrations;
use orphans::Orphans;
use servers::Servers;
use std::collections::BTreeMap;
use usage::Usage;

/// Interval of the periodic checks.
const TICK: Time = Time::from_millis(250);
/// How often waiting requests and changes check whether their account or stream is ready.
const RETRY: Time = Time::from_millis(10);

/// The state of the control side; see the module documentation.
pub(super) struct Control {
    changes: Changes,
    assets: Assets,
    chores: chores::Chores,
    confirmations: Confirmations,
    migrations: Migrations,
    /// Why assignments could not be carried out on this server, for `/healthz`.
    failures: BTreeMap<Asset, String>,
    old_leaders: old_leaders::OldLeaders,
    orphans: Orphans,
    servers: Servers,
    restores: Vec<restoring::Restore>,
    leadership: Leadership,
    pub usage: Usage,
    pub requests: Vec<WaitingRequest>,
    /// The removal of a server that this leader has proposed.
    server_removal: Option<admin::ServerRemoval>,
    next_tick: Time,
    last_retry: Time,
}

/// A stream, or one of its consumers.
pub(super) fn asset(account: &str, stream: &str, consumer: Option<&str>) -> Asset {
    let (account, stream) = (account.to_owned(), stream.to_owned());
    Asset { account, stream, consumer: consumer.map(str::to_owned) }
}

impl Control {
    pub fn new(settings: &Settings, random: &mut Random) -> Control {
        Control {
            changes: Changes::default(),
            assets: Assets::default(),
            chores: chores::Chores::default(),
            confirmations: Confirmations::default(),
            migrations: Migrations::new(random),
            failures: BTreeMap::new(),
            old_leaders: old_leaders::OldLeaders::default(),
            orphans: Orphans::default(),
            servers: Servers::default(),
            restores: Vec::new(),
            leadership: Leadership::new(settings),
            usage: Usage::default(),
            requests: Vec::new(),
            server_removal: None,
            next_tick: Time::ZERO,
            last_retry: Time::ZERO,
        }
    }

    /// The subjects of the system account that [`Cluster::control_message`] handles.
    pub fn subjects(&self, is_meta_shard: bool, own: PeerId) -> Vec<String> {
        if !is_meta_shard {
            return [&self.migrations.subjects(own)[..], &[confirming::subjects(own)]].concat();
        }
        let events =
            ["STATSZ", "SHUTDOWN", "LAMEDUCK"].map(|event| format!("$SYS.SERVER.*.{event}"));
        let mut subjects = events.to_vec();
        subjects.push(format!("{}>", usage::PREFIX));
        subjects.push(self.migrations.answers());
        subjects
    }

    /// Whether this server has left the cluster's JetStream. It still relays the requests of its clients.
    pub fn is_disabled(&self) -> bool {
        self.servers.disabled.is_some()
    }

    /// Whether [`Cluster::run_control`] has something to do.
    pub fn has_work(&self) -> bool {
        self.changes.has_queued()
            || self.orphans.is_checking()
            || !self.leadership.unchecked.is_empty()
    }

    /// Whether changes of a stream or of its consumers wait for its store.
    pub fn is_blocked(&self, account: &str, stream: &str) -> bool {
        self.changes.is_blocked(account, stream)
    }

    /// Retries the consumers that wait for a stream's replica to become readable.
    pub fn resume_deferred(&mut self, account: &str, stream: &str) {
        self.changes.resume_deferred(&asset(account, stream, None));
    }

    /// When [`Cluster::tick_control`] has something to do.
    pub fn deadline(&self) -> Time {
        let waits =
            !self.requests.is_empty() || self.changes.has_blocked() || self.confirmations.waits();
        let retry = waits.then_some(self.last_retry + RETRY);
        [retry, self.migrations.deadline()].into_iter().flatten().fold(self.next_tick, Time::min)
    }
}

impl Cluster {
    /// Handles a message in the system account; `false` if its subject belongs to another module.
    pub(super) fn control_message(
        &mut self,
        subject: &str,
        message: &Incoming,
        turn: &mut Turn<'_>,
    ) -> bool {
        if subject.starts_with("$SYS.SERVER.") {
            self.server_event(subject, &message.payload, turn);
        } else if let Some(source) = subject.strip_prefix(usage::PREFIX) {
            self.remote_usage(source, &message.payload, turn);
        } else if subject.starts_with(confirming::PREFIX) {
            self.confirmation_message(subject, message, turn);
        } else if !subject.starts_with("$SYS.JSC.") {
            return self.migration_message(subject, message, turn);
        } else if subject.ends_with(".RESULT") {
            self.assignment_failed(&message.payload, turn);
        } else if let Ok((asset, request)) = Reconcile::decode(&message.payload) {
            self.reconcile(&asset, &request, turn);
        }
        true
    }

    /// Follows up on what the groups have applied. Cheap when nothing has happened.
    pub(super) fn run_control(&mut self, turn: &mut Turn<'_>) {
        self.check_recovered(turn);
        self.do_chores(turn);
        self.check_observed(turn);
        self.follow_restores(turn);
        self.host_queued(turn);
        // A stream whose deletion is queued would look like an orphan.
        if !self.control.changes.has_queued() {
            self.go_on_checking_orphans(turn);
        }
        self.send_replies(turn);
    }

    pub(super) fn tick_control(&mut self, turn: &mut Turn<'_>) {
        if self.control.last_retry + RETRY <= turn.time {
            self.control.last_retry = turn.time;
            self.serve_waiting_requests(turn);
            self.retry_blocked(turn);
            self.retry_confirmations(turn);
        }
        self.tick_migrations(turn);
        if self.control.next_tick > turn.time {
            return;
        }
        self.control.next_tick = turn.time + TICK;
        if self.is_meta_shard() {
            self.groups.notice_lost_leaders(turn.time, turn.out);
            self.groups.reopen_due(turn.time, turn.now, turn.out);
            self.check_disk_reserve(turn);
            self.tick_servers(turn);
            self.tick_old_leaders(turn);
            self.sweep_orphans(turn);
            self.tick_usage(turn);
        } else {
            self.tick_accounts(turn);
            self.retry_failures(turn);
            self.tick_leaderless(turn);
            self.tick_orphans(turn);
            self.tick_observers(turn);
            self.tick_balance(turn);
        }
    }
}
