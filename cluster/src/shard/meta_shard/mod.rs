//! The shard that runs the meta group, receives all API requests, and tracks the other servers.
//!
//! [`MetaShard`] only decides which of its parts gets a message, an event or a turn, and in which
//! order.
//!
//! Invariant: the meta shard has no stream, and no RAFT group but the meta group.

mod log;
mod membership;
mod messages;
mod provisional;

use crate::meta::Change;
use crate::shard::api::router::{Handlers, Router};
use crate::shard::assets::lame_duck::awaits_successor;
use crate::shard::assets::migration;
use crate::shard::cluster_log::ClusterLog;
use crate::shard::commands::StreamCommand;
use crate::shard::driver_call::{DriverCall, MAX_APPLIED_PER_TURN};
use crate::shard::join_error::JoinError;
use crate::shard::meta::cluster_time::ClusterTime;
use crate::shard::meta::context::{LeaderContext, MembershipContext};
use crate::shard::meta::disk_reserve::DiskReserve;
use crate::shard::meta::foreign_cluster::ForeignPeers;
use crate::shard::meta::identity::FormerSystemAccounts;
use crate::shard::meta::leadership::{self, MetaLeadership};
use crate::shard::meta::legacy_leaders::LegacyLeaders;
use crate::shard::meta::membership::Servers;
use crate::shard::meta::move_queue;
use crate::shard::meta::orphan_sweeper::OrphanSweeper;
use crate::shard::meta::provisional::leader::{propose_due, report_unsettled};
use crate::shard::meta::reconcile::Reconciler;
use crate::shard::meta::results::FailedCreations;
use crate::shard::meta::snapshots::MetaSnapshots;
use crate::shard::meta::state::Meta;
use crate::shard::meta::stream_shards::StreamShards;
use crate::shard::monitor::usage::Usage;
use crate::shard::requests::held_requests::{HeldRequests, Scope, StartFallback};
use crate::shard::timers::Timers;
use cluster_raft::{Effects, Notice, Raft};
use cluster_replication::changes::Origin;
use cluster_replication::context::LocalContext;
use cluster_replication::facts::ClusterFacts;
use cluster_replication::groups::{GroupEvent, Groups};
use jetstream::shard::{GroupId, Shard, ShardEvent};
use jetstream_util::random::Random;
use jetstream_util::time::Time;

/// The state of the meta shard.
pub(crate) struct MetaShard {
    pub services: MetaServices,
    pub router: Router,
    timers: Timers,
    held_requests: HeldRequests,
    pub start_fallback: StartFallback,
    pub leadership: MetaLeadership,
    /// The prefix of the subjects on which other servers reply to the meta leader's questions.
    inbox: String,
    reconciler: Reconciler,
    legacy_leaders: LegacyLeaders,
    failed_creations: FailedCreations,
    pub meta_snapshots: MetaSnapshots,
    pub servers: Servers,
    pub cluster_time: ClusterTime,
    pub foreign_peers: ForeignPeers,
    former_system_accounts: FormerSystemAccounts,
    pub orphan_sweeper: OrphanSweeper,
    pub usage: Usage,
    /// `None` after the server has begun to stop.
    disk_reserve: Option<DiskReserve>,
    /// Whether the meta group must restart as soon as its old log has been deleted.
    restarts_meta: bool,
}

/// The state from which [`MetaShard`] lends each part the context that the part needs.
pub(crate) struct MetaServices {
    pub facts: ClusterFacts,
    pub meta: Meta,
    pub groups: Groups,
    pub shards: StreamShards,
    random: Random,
}

impl MetaServices {
    pub(crate) fn local<'a>(&'a self, call: &'a mut DriverCall<'_>) -> LocalContext<'a> {
        call.local(&self.facts, &self.groups)
    }

    pub(crate) fn leader<'a>(&'a mut self, call: &'a mut DriverCall<'_>) -> LeaderContext<'a> {
        let MetaServices { facts, meta, groups, random, .. } = self;
        let DriverCall { engine, now, time, out } = call;
        LeaderContext {
            facts,
            now: *now,
            time: *time,
            meta,
            groups,
            engine,
            random,
            out: &mut **out,
        }
    }

    pub(crate) fn membership<'a>(
        &'a mut self,
        call: &'a mut DriverCall<'_>,
    ) -> MembershipContext<'a> {
        let MetaServices { facts, meta, groups, shards, random } = self;
        let DriverCall { engine, now, time, out } = call;
        MembershipContext {
            facts,
            now: *now,
            time: *time,
            meta,
            groups,
            shards,
            engine,
            random,
            out: &mut **out,
        }
    }

    /// Calls the RAFT engine of the meta group, if its log is open.
    fn with_raft(
        &mut self,
        call: &mut DriverCall<'_>,
        f: impl FnOnce(&mut Raft, Time, &mut Effects),
    ) {
        self.groups.with_raft(self.meta.id(), call.time, call.out, f);
    }

    /// Sends assignment changes to the stream shards. If `origin` is not the log, `changes` is the
    /// complete state.
    fn distribute(&mut self, now: Time, changes: &[Change], origin: Origin) {
        if !changes.is_empty() || origin != Origin::Log {
            // Send the meta state first, because the current leader and the set of online servers
            // determine which server replies for a change.
            self.shards.share(&mut self.facts, &self.meta, &mut self.groups, now);
            self.shards.distribute(changes, origin);
        }
    }

    /// Records on all shards that this server has left the cluster's JetStream.
    fn disable(&mut self, reason: String) {
        self.facts.disabled = Some(reason.clone());
        self.shards.command_all(&StreamCommand::Disable(reason));
    }
}

impl MetaShard {
    /// Panics if a part is inconsistent.
    pub(crate) fn check_invariants(&self) {
        let MetaServices { facts, meta, groups, .. } = &self.services;
        assert!(groups.awake().all(|id| id == meta.id()), "the meta shard runs another group");
        groups.check_invariants();
        meta.check_invariants();
        meta.provisional.check_invariants(&facts.assignments);
        facts.assignments.check_invariants();
    }

    pub(crate) fn new(facts: ClusterFacts, groups: Groups, mut random: Random) -> MetaShard {
        MetaShard {
            router: Router::new(&facts.settings, &mut random),
            timers: Timers::default(),
            held_requests: HeldRequests::new(Scope::Any),
            start_fallback: StartFallback::default(),
            leadership: MetaLeadership::new(facts.settings.is_observer),
            inbox: migration::new_inbox(&mut random),
            reconciler: Reconciler::default(),
            legacy_leaders: LegacyLeaders::default(),
            failed_creations: FailedCreations::default(),
            meta_snapshots: MetaSnapshots::default(),
            servers: Servers::default(),
            cluster_time: ClusterTime::default(),
            foreign_peers: ForeignPeers::default(),
            former_system_accounts: FormerSystemAccounts::default(),
            orphan_sweeper: OrphanSweeper::default(),
            usage: Usage::default(),
            disk_reserve: None,
            restarts_meta: false,
            services: MetaServices {
                meta: Meta::new(GroupId::default()),
                shards: StreamShards::new(facts.shard),
                facts,
                groups,
                random,
            },
        }
    }

    /// Checks the store directory, and joins the meta group.
    pub(crate) fn start(&mut self, call: &mut DriverCall<'_>) -> Result<(), JoinError> {
        call.subscribe(&self.subjects(), &self.services.facts);
        self.check_identity(call)?;
        self.prepare_adoption(call)?;

        let (facts, disk) = (&self.services.facts, call.engine.disk().clone());
        self.disk_reserve =
            Some(DiskReserve::new(disk, &facts.logs_dir(), facts.settings.disk_reserve_bytes));
        self.start_meta(call);
        self.start_membership(call);
        self.start_fallback.follow_accounts(&mut self.services.local(call));
        Ok(())
    }

    /// Handles the meta group's events, and applies a bounded number of committed entries.
    pub(crate) fn resume(&mut self, call: &mut DriverCall<'_>) {
        let mut left = MAX_APPLIED_PER_TURN;
        loop {
            while let Some((id, event)) = self.services.groups.take_event() {
                debug_assert_eq!(id, self.services.meta.id(), "the meta shard has one group");
                self.on_event(event, call);
            }

            self.hold_offers(call);

            let id = self.services.meta.id();
            if left == 0 || !self.has_committed() {
                break;
            }
            while left > 0
                && let Some(record) = self.services.groups.take_committed(id)
            {
                left = left.saturating_sub(record.entry.entries.len().max(1));
                self.apply_meta(&record, call);
                self.hold_offers(call);
                if call.out.is_turn_over() {
                    left = 0;
                }
            }
            self.services.groups.applied(id, call.time, call.out);
        }
    }

    fn has_committed(&self) -> bool {
        self.services.groups.ready(GroupId::default()).next().is_some()
    }

    fn on_event(&mut self, event: GroupEvent, call: &mut DriverCall<'_>) {
        let GroupEvent::Notice(group, notice) = &event else {
            return self.on_meta_event(event, call);
        };
        ClusterLog::new(&self.services.facts.nodes, call.out).notice(group, None, notice);
        match *notice {
            Notice::StalledDisk => leadership::step_down(None, &mut self.services.leader(call)),
            Notice::Unreached { successor, .. } => {
                leadership::step_down(Some(successor), &mut self.services.leader(call))
            }
            _ => {}
        }
    }

    /// Does the work that is deferred until all input of the turn has been received.
    pub(crate) fn end_turn(&mut self, call: &mut DriverCall<'_>) {
        self.end_tasks(call);
        self.resume(call);
        self.check_recovered(call);
        self.reconciler.run_tasks(&mut self.services.leader(call));
        self.start_fallback.check(&mut self.services.local(call));
        self.services.membership(call).share_meta_state();
    }

    /// Passes the result of the engine's job to the snapshot that waits for it.
    fn end_tasks(&mut self, call: &mut DriverCall<'_>) {
        while let Some(event) = call.engine.outbox().poll_event() {
            // The snapshot of an earlier meta group is void, and all other events concern streams.
            if let ShardEvent::Encoded(id, state) = event
                && id == self.services.meta.id()
            {
                self.meta_snapshots.encoded(state, &mut self.services.leader(call));
            }
        }
    }

    pub(crate) fn tick(&mut self, call: &mut DriverCall<'_>) {
        // Propose first: a new entry tells followers the commit index, which saves a heartbeat.
        propose_due(&mut self.services.leader(call));
        self.end_turn(call);
        self.services.groups.tick(
            &self.services.facts.settings.raft,
            call.time,
            call.now,
            call.out,
        );
        self.resume(call);

        if self.timers.take_retry(call.time) {
            let (router, mut handlers, mut cx) = self.api(call);
            router.serve_waiting_requests(&mut handlers, &mut cx);
        }
        if self.timers.take_tick(call.time) {
            self.run_checks(call);
        }

        self.tick_meta(call);
        let (router, mut handlers, mut cx) = self.api(call);
        router.tick(&mut handlers, &mut cx);
        self.held_requests.tick(&mut self.services.local(call));
    }

    /// Runs the periodic checks.
    fn run_checks(&mut self, call: &mut DriverCall<'_>) {
        let is_full = self
            .disk_reserve
            .as_mut()
            .is_some_and(|reserve| reserve.tick(&mut self.services.local(call)));
        call.share_unwritable(is_full, &self.services.facts, &self.services.groups);
        self.services.groups.reopen_due(call.time, call.now, call.out);
        self.tick_membership(is_full, call);

        let cx = &mut self.services.leader(call);
        self.legacy_leaders.tick(&self.inbox, &mut self.reconciler, cx);
        self.router.tick_balance(&mut self.reconciler, cx);
        self.router.tick_recalls(cx);
        report_unsettled(cx);
        move_queue::start_due(&self.inbox, &mut self.reconciler, cx);

        self.orphan_sweeper.sweep(&mut self.services.membership(call));
        self.usage.tick(&mut self.services.leader(call));
    }

    /// Returns the router, the parts to which the router passes requests, and the router's context.
    fn api<'a>(
        &'a mut self,
        call: &'a mut DriverCall<'_>,
    ) -> (&'a mut Router, Handlers<'a>, LeaderContext<'a>) {
        let MetaShard { router, reconciler, usage, services, .. } = self;
        (router, Handlers { reconciler, usage }, services.leader(call))
    }

    pub(crate) fn has_work(&self, engine: &Shard) -> bool {
        self.services.groups.has_events()
            || self.reconciler.has_work(&self.services.meta)
            || engine.has_events_for_cluster()
            || self.has_committed()
    }

    /// Returns when [`MetaShard::tick`] must be called next, apart from the deadlines of the log.
    pub(crate) fn deadline(&self) -> Time {
        let others = [
            self.services.groups.deadline(),
            self.services.meta.offers.deadline(),
            self.router.deadline(),
            self.held_requests.deadline(),
        ];
        others
            .into_iter()
            .flatten()
            .fold(self.timers.deadline(self.router.waiting() > 0), Time::min)
    }

    /// Transfers the leadership of the meta group, and stays out of its elections.
    pub(crate) fn enter_lame_duck(&mut self, call: &mut DriverCall<'_>) {
        let facts = &mut self.services.facts;
        self.leadership.lame_duck.begin(call.time);
        facts.nodes.gone(&facts.settings.server_name, call.time);
        self.leadership.apply_observer_rules(&mut self.services.leader(call));
    }

    /// Returns whether requests are waiting, or a successor does not lead yet.
    pub(crate) fn is_handing_over(&self, now: Time) -> bool {
        let MetaServices { facts, groups, .. } = &self.services;
        self.held_requests.deadline().is_some()
            || (self.leadership.lame_duck.expects_successors(facts, now)
                && (self.router.waiting() > 0 || awaits_successor(groups, facts)))
    }

    /// Transfers the leadership, and takes a snapshot.
    pub(crate) fn stop(&mut self, call: &mut DriverCall<'_>) {
        if let Some(mut reserve) = self.disk_reserve.take() {
            reserve.release();
        }
        self.enter_lame_duck(call);
        self.resume(call);

        self.meta_snapshots.take(&mut self.services.leader(call));
        call.engine.commit(call.now, call.out);
        self.end_tasks(call);
        self.held_requests.stop(&mut self.services.local(call));
    }
}
