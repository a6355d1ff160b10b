//! The control side of a cluster: everything that follows from the meta group's assignments.
//!
//! On the meta leader:
//! - [`super::api::stream`], [`super::api::consumer`], [`super::api::admin`]: requests become proposals;
//! - [`super::meta::reconcile`]: changes of peers, and healing;
//! - [`super::meta::leader_queue`]: work on many assignments, in steps;
//! - [`super::meta::legacy_leaders`]: changes of peers that wait for a group leader of version 2.14;
//! - [`super::meta::results`]: assignments that a server could not carry out.
//!
//! On every server:
//! - [`super::assets::assignments`]: starts, changes and removes the local streams and consumers;
//! - [`super::assets`]: the state of their RAFT groups, and the replies that wait for a leader;
//! - [`super::assets::consumer_barrier`]: the reply for a consumer of an interest stream, which also waits for the stream's leader;
//! - [`super::assets::migration`]: a group leader's steps towards the desired peers;
//! - [`super::assets::orphans`]: stored streams without an assignment;
//! - [`super::meta::membership`]: the other servers, and this server's membership;
//! - [`super::assets::leadership`]: step-downs, lame duck mode, observers, balancing;
//! - [`super::monitor::health`], [`super::monitor::reports`]: what monitoring shows;
//! - [`super::monitor::info`], [`super::monitor::advisories`], [`super::monitor::usage`]: what clients and other servers are told.

pub(super) use super::assets::assignments::Origin;
pub use super::monitor::health::HealthCheck;
pub use super::monitor::reports::{DegradedStream, GroupReport, MetaReport, PeerReport};

use super::api::router::WaitingRequest;
use super::assets::Assets;
use super::{ClusterContext, ClusterState, Settings};
use crate::meta::Malformed;
use crate::meta::consumer_request::ConsumerRequest;
use crate::meta::convergence::{Asset, Reconcile};
use crate::raft::Time;
use crate::raft::types::PeerId;

use super::assets::assignments::Changes;
use super::assets::consumer_barrier::Confirmations;
use super::assets::leadership::Leadership;
use super::assets::migration::Migrations;
use super::assets::orphans::Orphans;
use super::meta::membership::Servers;
use super::monitor::usage::Usage;
use jetstream::shard::Incoming;
use jetstream::util::random::Random;
use std::collections::BTreeMap;

/// Interval of the periodic checks.
const TICK: Time = Time::from_millis(250);
/// How often waiting requests and changes check whether their account or stream is ready.
const RETRY: Time = Time::from_millis(10);

/// The state of the control side; see the module documentation.
pub(super) struct Control {
    pub changes: Changes,
    pub assets: Assets,
    pub leader_queue: super::meta::leader_queue::LeaderQueue,
    pub confirmations: Confirmations,
    pub migrations: Migrations,
    /// Why assignments could not be carried out on this server, for `/healthz`.
    pub failures: BTreeMap<Asset, String>,
    pub legacy_leaders: super::meta::legacy_leaders::LegacyLeaders,
    pub orphans: Orphans,
    pub servers: Servers,
    pub restores: Vec<super::assets::restore::Restore>,
    pub leadership: Leadership,
    pub usage: Usage,
    pub requests: Vec<WaitingRequest>,
    /// The removal of a server that this leader has proposed.
    pub server_removal: Option<super::api::admin::ServerRemoval>,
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
            leader_queue: super::meta::leader_queue::LeaderQueue::default(),
            confirmations: Confirmations::default(),
            migrations: Migrations::new(random),
            failures: BTreeMap::new(),
            legacy_leaders: super::meta::legacy_leaders::LegacyLeaders::default(),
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

    /// The subjects of the system account that [`ClusterState::control_message`] handles.
    pub fn subjects(&self, is_meta_shard: bool, own: PeerId) -> Vec<String> {
        if !is_meta_shard {
            return [
                &self.migrations.subjects(own)[..],
                &[super::assets::consumer_barrier::subjects(own)],
            ]
            .concat();
        }
        let events =
            ["STATSZ", "SHUTDOWN", "LAMEDUCK"].map(|event| format!("$SYS.SERVER.*.{event}"));
        let mut subjects = events.to_vec();
        subjects.push(format!("{}>", super::monitor::usage::PREFIX));
        subjects.push(self.migrations.responses());
        subjects
    }

    /// Whether this server has left the cluster's JetStream. It still relays the requests of its clients.
    pub fn is_disabled(&self) -> bool {
        self.servers.disabled.is_some()
    }

    /// Whether [`ClusterState::run_control`] has something to do.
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

    /// When [`ClusterState::tick_control`] has something to do.
    pub fn deadline(&self) -> Time {
        let waits =
            !self.requests.is_empty() || self.changes.has_blocked() || self.confirmations.waits();
        let retry = waits.then_some(self.last_retry + RETRY);
        [retry, self.migrations.deadline()].into_iter().flatten().fold(self.next_tick, Time::min)
    }
}

impl ClusterState {
    /// Handles a message in the system account; `false` if its subject belongs to another module.
    pub(super) fn control_message(
        &mut self,
        subject: &str,
        message: &Incoming,
        cx: &mut ClusterContext<'_>,
    ) -> bool {
        if subject.starts_with("$SYS.SERVER.") {
            self.server_event(subject, &message.payload, cx);
        } else if let Some(source) = subject.strip_prefix(super::monitor::usage::PREFIX) {
            self.remote_usage(source, &message.payload, cx);
        } else if subject.starts_with(super::assets::consumer_barrier::PREFIX) {
            self.confirmation_message(subject, message, cx);
        } else if !subject.starts_with("$SYS.JSC.") {
            return self.migration_message(subject, message, cx);
        } else if let Err(error) = self.assignment_message(subject, &message.payload, cx) {
            let text = format!("JetStream cluster cannot handle a message on {subject}: {error}");
            cx.out.warn_rate_limited(&text);
        }
        true
    }

    /// Handles what another server asks of the meta leader, or reports to it.
    fn assignment_message(
        &mut self,
        subject: &str,
        payload: &[u8],
        cx: &mut ClusterContext<'_>,
    ) -> Result<(), Malformed> {
        match subject.rsplit_once('.').unwrap_or_default() {
            (_, "RESULT") => self.assignment_failed(payload, cx),
            (_, "RECONCILE") => {
                let (asset, request) = Reconcile::decode(payload)?;
                self.reconcile(&asset, &request, cx);
            }
            ("$SYS.JSC.CONSUMER.ASSIGNMENT", "CREATE") => {
                self.assign_restored_consumer(ConsumerRequest::decode(payload)?, cx);
            }
            ("$SYS.JSC.CONSUMER.ASSIGNMENT", "DELETE") => {
                self.remove_inactive_consumer(&ConsumerRequest::decode(payload)?, cx);
            }
            _ => return Err(Malformed("unknown subject".to_owned())),
        }
        Ok(())
    }

    /// Follows up on what the groups have applied. Cheap when nothing has happened.
    pub(super) fn run_control(&mut self, cx: &mut ClusterContext<'_>) {
        self.check_recovered(cx);
        self.run_leader_tasks(cx);
        self.check_observed(cx);
        self.follow_restores(cx);
        self.host_queued(cx);
        // A stream whose deletion is queued would look like an orphan.
        if !self.control.changes.has_queued() {
            self.resume_orphan_check(cx);
        }
        self.send_replies(cx);
    }

    pub(super) fn tick_control(&mut self, cx: &mut ClusterContext<'_>) {
        if self.control.last_retry + RETRY <= cx.time {
            self.control.last_retry = cx.time;
            self.serve_waiting_requests(cx);
            self.retry_blocked(cx);
            self.retry_confirmations(cx);
        }
        self.tick_migrations(cx);
        if self.control.next_tick > cx.time {
            return;
        }
        self.control.next_tick = cx.time + TICK;
        if self.is_meta_shard() {
            self.groups.notice_lost_leaders(cx.time, cx.out);
            self.groups.reopen_due(cx.time, cx.now, cx.out);
            self.check_disk_reserve(cx);
            self.tick_servers(cx);
            self.tick_legacy_leaders(cx);
            self.sweep_orphans(cx);
            self.tick_usage(cx);
        } else {
            self.owed_credit.forget_idle(cx.time);
            self.tick_accounts(cx);
            self.retry_failures(cx);
            self.tick_leaderless(cx);
            self.tick_orphans(cx);
            self.tick_observers(cx);
            self.tick_balance(cx);
        }
    }
}
