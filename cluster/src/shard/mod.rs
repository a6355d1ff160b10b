//! JetStream on one server, standalone or in a cluster.
//!
//! [`ServerShard`] wraps the [`Shard`] engine of one shard, and is driven in the same way as the
//! engine. In a cluster, the wrapper connects the engine to the other servers: the meta group
//! decides which streams and consumers exist and which servers host them, and each server runs the
//! streams and consumers that are assigned to it.
//!
//! [`ClusterState`] owns the following parts, and decides when each part runs:
//!
//! - [`api`]: the [`Router`] picks the server and the shard that serve a request;
//! - [`monitor`]: health and reports;
//! - [`meta`]: the meta group, the other servers, and the meta leader's [`Reconciler`];
//! - [`assets`]: [`Hosting`] carries out assignments on the [`Assets`] of a shard;
//! - [`replica`]: the replicas of the assets propose, apply, compact, catch up and repair;
//! - [`requests`]: requests and replies on their way between servers.
//!
//! A part uses only the parts after it in this list. All parts share the services in [`context`],
//! which include the RAFT [`groups`] and the [`exchange`] of commands with the other shards.
//!
//! Servers communicate only by NATS messages. This module has no threads or sockets, so a whole
//! cluster can run in a single test.
//!
//! Invariant: a server without a `cluster` block in its configuration has no [`ClusterState`], and
//! every call goes directly to the engine.

mod api;
pub(crate) mod assets;
mod cluster_log;
mod context;
mod control;
mod exchange;
mod groups;
mod join_error;
mod meta;
mod meta_state;
mod monitor;
mod peer_windows;
mod replica;
mod requests;
mod settings;
mod successors;
#[cfg(any(test, debug_assertions))]
#[cfg_attr(not(test), expect(dead_code, reason = "only the unit tests use the private methods"))]
pub mod test_cluster;
#[cfg(test)]
mod tests;
mod write_budget;

use api::lists;
use api::router::{Handlers, Router};
use assets::Assets;
use assets::assignments::Hosting;
use assets::held_requests::HeldRequests;
use assets::info::ClusterView;
use assets::leadership::{Leadership, awaits_successor};
use assets::orphan_sweeper::OrphanSweeper;
pub(crate) use assets::orphans::{CONFLICTS_DIR, ESCAPED_SLASH, ORPHANS_DIR};
use assets::watchers::LeavingWatchers;
use cluster_log::ClusterLog;
use cluster_raft::Notice;
use cluster_raft::types::Record;
use context::{ClusterContext, Services};
use control::Timers;
pub use exchange::{ShardCommand, SharedState};
use groups::job::Kind;
pub use groups::job::Work;
use groups::{GroupEvent, Groups};
use jetstream::shard::{
    ClientId, ClosingAssets, GroupId, Host, Requester, Shard, ShardEvent, Target, Trace,
};
use jetstream_api::message::Incoming;
use jetstream_api::rate_limit::MIN_CREDITED_BYTES;
use jetstream_stream::sourcing::Withdrawal;
use jetstream_util::clock::{ClockCorrection, ClockStep};
use jetstream_util::random::Random;
use jetstream_util::time::Time;
use jetstream_util::time::Timestamp;
pub use join_error::JoinError;
use meta::cluster_time::ClusterTime;
use meta::foreign_cluster::{ForeignPeers, Verdict};
use meta::identity::FormerSystemAccounts;
use meta::legacy_leaders::LegacyLeaders;
use meta::membership::Servers;
use meta::reconcile::Reconciler;
use meta::results::FailedCreations;
pub use meta::snapshots::MetaCompaction;
use meta::snapshots::MetaSnapshots;
pub use monitor::findings::Availability;
pub use monitor::health::HealthCheck;
pub use monitor::reports::{DegradedStream, GroupReport, MetaReport, PeerReport};
use monitor::usage::Usage;
pub use replica::compaction::Compaction;
use replica::disk_reserve::DiskReserve;
pub(crate) use replica::disk_reserve::remove_file as remove_disk_reserve;
use replica::publish_credit::{self, OwedCredit};
use replica::reads::{Read, is_strong};
pub use replica::scrub::Scrub;
pub use replica::streams::repair::RepairCounts;
pub use settings::Settings;
use std::sync::Arc;

/// One shard of a server's JetStream: the [`Shard`] engine and, in a cluster, the state that
/// connects the engine to the other servers.
pub struct ServerShard {
    engine: Shard,
    cluster: Option<Box<Cluster>>,
}

/// The state that a shard of a clustered server keeps in addition to its engine.
struct Cluster {
    state: ClusterState,
    services: Services,
}

impl Cluster {
    fn view<'a>(&'a self, engine: &'a Shard, now: Timestamp) -> ClusterView<'a> {
        ClusterView::new(&self.state.assets, &self.services, engine, now)
    }
}

/// Owns the parts of a clustered shard. This type only decides which part gets a message, an event
/// or a turn, and in which order. A part can access `ClusterState` only through a [`ShardCommand`].
pub(crate) struct ClusterState {
    router: Router,
    timers: Timers,
    held_requests: HeldRequests,

    // The following parts run on stream shards.
    assets: Assets,
    hosting: Hosting,
    leadership: Leadership,
    owed_credit: OwedCredit,
    watchers: LeavingWatchers,
    /// The group at which the search for committed entries resumes, so that groups take turns.
    next_to_apply: GroupId,

    // The following parts run on the meta shard.
    reconciler: Reconciler,
    legacy_leaders: LegacyLeaders,
    failed_creations: FailedCreations,
    meta_snapshots: MetaSnapshots,
    servers: Servers,
    cluster_time: ClusterTime,
    foreign_peers: ForeignPeers,
    former_system_accounts: FormerSystemAccounts,
    orphan_sweeper: OrphanSweeper,
    usage: Usage,
    disk_reserve: Option<DiskReserve>,
    /// Whether the meta group must restart as soon as its old log has been deleted.
    restarts_meta: bool,
}

/// The maximum number of committed operations to apply in one turn.
const MAX_APPLIED_PER_TURN: usize = 2_048;

/// Returns whether a loop that has processed `served` entries or groups must leave the rest for the
/// next turn. The clock is read only at intervals, so the loop always makes some progress, even if
/// the turn is already over.
fn is_over_after(served: usize, out: &dyn Host) -> bool {
    const SERVED_PER_CLOCK_READ: usize = if cfg!(test) { 2 } else { 64 };
    served > 0 && served.is_multiple_of(SERVED_PER_CLOCK_READ) && out.is_turn_over()
}

impl ServerShard {
    /// Creates a shard of a standalone server.
    pub fn alone(engine: Shard) -> ServerShard {
        ServerShard { engine, cluster: None }
    }

    /// Returns the engine, which holds the streams and consumers of this shard.
    pub fn engine(&self) -> &Shard {
        &self.engine
    }

    /// Returns the engine, for calls that this type does not offer. Prefer the methods of this
    /// type, because they also drive the cluster.
    pub fn engine_mut(&mut self) -> &mut Shard {
        &mut self.engine
    }

    /// Makes this shard join the cluster. The engine must already know its accounts, and the meta
    /// shard must join before the stream shards.
    ///
    /// # Errors
    /// Fails if joining would lose stored streams. The server must not start in that case.
    pub fn join_cluster(
        &mut self,
        settings: Settings,
        shared: Arc<SharedState>,
        seed: u64,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Result<(), JoinError> {
        let mut services = Services::new(settings, self.engine.shard(), shared, seed, now);
        let state = ClusterState::new(&services.settings, &mut services.random);
        self.cluster = Some(Box::new(Cluster { state, services }));
        if let Some((cluster, mut cx)) = self.split(now, out) {
            cluster.start(&mut cx)?;
        }
        Ok(())
    }

    /// Updates the cluster state after a change to the engine's accounts, and must be called after
    /// every such change. Otherwise, an account that is removed and added again between two ticks
    /// would keep RAFT groups whose streams are closed.
    pub fn accounts_changed(&mut self, now: Timestamp, out: &mut dyn Host) {
        if let Some((cluster, mut cx)) = self.split(now, out) {
            cluster.hosting.tick_accounts(&mut cluster.assets, &mut cx);
            cluster.held_requests.start.follow_accounts(&mut cx);
            cx.work.review_traffic_accounts();
        }
    }

    /// Like [`Shard::remove_account_step`], but stops the account's RAFT groups before its streams.
    pub fn remove_account_step(
        &mut self,
        name: &str,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Option<ClosingAssets> {
        if let Some((cluster, mut cx)) = self.split(now, out)
            && cluster.assets.leave_account_groups(name, &mut cx)
        {
            return Some(ClosingAssets::default());
        }
        let closing = self.engine.remove_account_step(name, now, out);
        if closing.is_none() {
            self.accounts_changed(now, out);
        }
        closing
    }

    /// Transfers the leadership of all groups, for a shutdown or lame duck mode. The replicas keep
    /// running. Returns `true` if some groups remain to be handled in later turns or further calls.
    pub fn enter_lame_duck(&mut self, now: Timestamp, out: &mut dyn Host) -> bool {
        self.split(now, out).is_some_and(|(cluster, mut cx)| {
            if !cluster.leadership.is_lame_duck() {
                cluster.watchers.begin(&cx);
            }
            cluster.leadership.enter_lame_duck(&mut cluster.assets, &mut cx)
        })
    }

    /// Returns whether clients would notice if the server stopped now: a leader has not stepped
    /// down yet, a watcher has not moved yet, a successor does not lead yet, or requests are
    /// waiting on this shard.
    pub fn is_handing_over(&self, now: Timestamp) -> bool {
        self.cluster.as_deref().is_some_and(|cluster| {
            let time = now.saturating_since(cluster.services.since);
            cluster.services.work.has_draining()
                || cluster.state.assets.has_delayed_transfers()
                || cluster.services.groups.has_events()
                || self.engine.has_events_for_cluster()
                || cluster.state.held_requests.deadline().is_some()
                || cluster.state.watchers.deadline().is_some()
                || (cluster.state.leadership.expects_successors(&cluster.services, time)
                    && (cluster.state.router.waiting() > 0
                        || awaits_successor(&cluster.services)
                        || cluster.state.assets.replicas().holds_confirmations(&self.engine)))
        })
    }

    /// Sets whether this server extends the JetStream domain of its hub, which the server learns
    /// from a leafnode connection of the system account. Call this on the meta shard.
    pub fn set_extends_domain(&mut self, extends: bool, now: Timestamp, out: &mut dyn Host) {
        if let Some((cluster, mut cx)) = self.split(now, out) {
            cluster.observe_meta(extends, &mut cx);
        }
    }

    /// Sets the name of this server's cluster after a configuration reload.
    pub fn set_cluster_name(&mut self, name: String) {
        if let Some(cluster) = &mut self.cluster {
            cluster.services.settings.cluster = name;
        }
    }

    /// Stops this server from leading the streams and consumers of an account, starting after
    /// `delay`. A `delay` of `None` allows the server to lead them again.
    pub fn observe_account(
        &mut self,
        account: &str,
        delay: Option<Time>,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        if let Some((cluster, mut cx)) = self.split(now, out) {
            cluster.leadership.observe_account(account, delay, &mut cluster.assets, &mut cx);
        }
    }

    /// Returns the reason why this server has left the cluster's JetStream: the server was removed,
    /// or another server has the same name. Returns `None` if the server has not left.
    pub fn disabled_reason(&self) -> Option<&str> {
        self.cluster.as_ref()?.services.shards.disabled_reason()
    }

    /// Returns whether a disk error has stopped a stream or a RAFT log until the server restarts.
    pub fn needs_restart(&self) -> bool {
        self.engine().needs_restart()
            || self.cluster.as_ref().is_some_and(|it| it.services.groups.needs_restart())
    }

    /// Returns the cluster state if this is the meta shard.
    fn meta_shard(&self) -> Option<&Cluster> {
        self.cluster.as_deref().filter(|cluster| cluster.services.shards.is_meta_shard())
    }

    fn split<'a>(
        &'a mut self,
        now: Timestamp,
        out: &'a mut dyn Host,
    ) -> Option<(&'a mut ClusterState, ClusterContext<'a>)> {
        let cluster = self.cluster.as_deref_mut()?;
        Some((&mut cluster.state, cluster.services.context(&mut self.engine, now, out)))
    }

    /// Handles an incoming message, like [`Shard::received`].
    pub fn received(
        &mut self,
        target: Target,
        account: &str,
        message: Incoming,
        requester: &dyn Requester,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let Some((cluster, mut cx)) = self.split(now, out) else {
            return self.engine.received(target, account, message, requester, now, out);
        };

        if let (Target::Publish(stream), bytes @ MIN_CREDITED_BYTES..) =
            (target, message.header.len() + message.payload.len())
        {
            cluster.owed_credit.received(stream, bytes, cx.time);
        }

        match target {
            Target::Group(id) => {
                let Incoming { subject, reply, payload, .. } = &message;
                let extends_hub = cluster.leadership.is_meta_observer();
                if !cluster.assets.replicas().refuses_forwarded(id, &message, &mut cx) {
                    match cluster.foreign_peers.judge(id, &message, extends_hub, &mut cx) {
                        Verdict::Take => {
                            cx.groups.received(id, subject, reply, payload, cx.time, cx.out)
                        }
                        Verdict::Ignore => {}
                        Verdict::JoinHub => cluster.join_hub(&mut cx),
                    }
                }
            }
            Target::Cluster => cluster.on_message(&message, &mut cx),
            Target::Api => {
                let (router, mut handlers) = cluster.api();
                router.request(account, message, requester, &mut handlers, &mut cx);
            }
            Target::Forwarded => {
                let (router, mut handlers) = cluster.api();
                router.forwarded(&message, &mut handlers, &mut cx);
            }
            Target::Fallback => return cluster.held_requests.received(account, &message, &mut cx),
            Target::DirectGet(id) | Target::DirectGetLast(id) if is_strong(id, cx.engine) => {
                let read = Read::DirectGet(target, message);
                return cluster.assets.replicas().read(id, read, &mut cx);
            }
            // Never store RAFT traffic. A stream on `$NRG.>` would store its own replication
            // messages, and replicate those again in an endless loop.
            Target::Publish(_) if message.subject.starts_with(b"$NRG.") => return,
            // Changes caused by these messages are proposed at the end of the turn.
            Target::Publish(stream) => {
                let Some(message) = replica::standby::admit(stream, message, &mut cx) else {
                    return;
                };
                return cx.engine.received(target, account, message, requester, now, cx.out);
            }
            _ => return cx.engine.received(target, account, message, requester, now, cx.out),
        }

        cluster.resume(&mut cx);
    }

    /// Handles a traced message, like [`Shard::received_traced`]. If a leadership transfer holds a
    /// publish back, the trace of the publish ends here.
    pub fn received_traced(
        &mut self,
        target: Target,
        mut message: Incoming,
        trace: Box<Trace>,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        if let Target::Publish(stream) = target
            && !trace.is_trace_only()
            && let Some((_, mut cx)) = self.split(now, out)
        {
            trace.exclude_deliveries(&mut message);
            let Some(admitted) = replica::standby::admit(stream, message, &mut cx) else { return };
            message = admitted;
        }
        self.engine.received_traced(target, message, trace, now, out);
    }

    /// Ends the turn and starts a commit, like [`Shard::start_commit`].
    pub fn start_commit(&mut self, now: Timestamp, out: &mut dyn Host) {
        if let Some((cluster, mut cx)) = self.split(now, out) {
            cluster.end_turn(&mut cx);
        }
        self.engine.start_commit(now, out);
        if let Some(cluster) = &mut self.cluster {
            cluster.services.groups.release_memory(&self.engine.settings().memory_budget);
        }
    }

    /// Returns the counters of repairs and of the scrub, or `None` on a standalone server.
    pub fn repair_counts(&self) -> Option<RepairCounts> {
        self.cluster.as_ref().map(|cluster| cluster.services.work.repair_counts())
    }

    /// Like [`Shard::debug_check`], but also checks the invariants of the shard's replicas.
    pub fn debug_check(&self) {
        self.engine.debug_check_with(|| {
            if let Some(cluster) = &self.cluster {
                cluster
                    .state
                    .assets
                    .replicas()
                    .check_invariants(&cluster.services.work, &self.engine);
            }
        });
    }

    /// Like [`Shard::has_work`], but includes the cluster's work.
    pub fn has_work(&self) -> bool {
        let has_events =
            |cluster: &Cluster| cluster.state.has_work(&cluster.services, &self.engine);
        self.engine.has_work() || self.cluster.as_deref().is_some_and(has_events)
    }

    /// Like [`Shard::work`], but also does the cluster's work.
    pub fn work(&mut self, now: Timestamp, out: &mut dyn Host) {
        self.engine.work(now, out);
        if let Some((cluster, mut cx)) = self.split(now, out) {
            cluster.assets.replicas_mut().work(&mut cx);
            cluster.end_turn(&mut cx);
        }
    }

    /// Like [`Shard::next_deadline`], but includes the cluster's deadlines.
    pub fn next_deadline(&self) -> Option<Timestamp> {
        let own = self.engine.next_deadline();
        let of_cluster =
            self.cluster.as_deref().and_then(|it| it.state.next_deadline(&it.services));
        [own, of_cluster].into_iter().flatten().min()
    }

    /// Like [`Shard::tick`], but also runs the cluster's timers.
    pub fn tick(&mut self, now: Timestamp, out: &mut dyn Host) {
        self.engine.tick(now, out);
        if let Some((cluster, mut cx)) = self.split(now, out) {
            cluster.tick(&mut cx);
        }
    }

    /// Returns whether [`ServerShard::next_job`] has a job to hand out.
    pub fn has_jobs(&self) -> bool {
        let has_work = |cluster: &Cluster| cluster.services.groups.work().has_work();
        self.engine.has_jobs() || self.cluster.as_deref().is_some_and(has_work)
    }

    /// Takes the next job, if any. The caller runs the job on any thread, and then passes it to
    /// [`ServerShard::finish`].
    pub fn next_job(&mut self, now: Timestamp) -> Option<Work> {
        // RAFT jobs normally go first, because quorums wait for them. An engine job goes first only
        // when the groups give way, which keeps the engine's jobs from starving.
        if self.engine.has_jobs()
            && self.cluster.as_deref_mut().is_some_and(|it| it.services.groups.gives_way())
            && let Some(job) = self.engine.next_job()
        {
            return Some(Work(Kind::Streams(job)));
        }

        let groups = self.cluster.as_deref_mut().and_then(|it| it.services.groups.next_work(now));
        let groups = groups.map(|work| Work(Kind::Groups(work)));
        groups.or_else(|| Some(Work(Kind::Streams(self.engine.next_job()?))))
    }

    /// Handles the result of a job that has run.
    pub fn finish(&mut self, work: Work, now: Timestamp, out: &mut dyn Host) {
        match work.0 {
            Kind::Streams(job) => self.engine.finish(&job, now, out),
            Kind::Groups(work) => {
                if let Some((_, cx)) = self.split(now, out) {
                    cx.groups.finish(work, cx.time, cx.out);
                }
            }
        }
        if let Some((cluster, mut cx)) = self.split(now, out) {
            cluster.resume(&mut cx);
        }
    }

    /// Runs all pending disk jobs, like [`Shard::commit`].
    pub fn commit(&mut self, now: Timestamp, out: &mut dyn Host) {
        self.engine.commit(now, out);
        while let Some((_, cx)) = self.split(now, out)
            && let Some(mut work) = cx.groups.next_work(cx.now)
        {
            work.run();
            self.finish(Work(Kind::Groups(work)), now, out);
        }
    }

    /// Makes `correction` follow the time on which most servers agree, if this is the meta shard.
    /// `steady` is the driver's monotonic time at `now`.
    pub fn share_time(&self, correction: &ClockCorrection, now: Timestamp, steady: Time) {
        if let Some(cluster) = self.meta_shard() {
            let uptime = now.saturating_since(cluster.services.since);
            correction.set_agreed(cluster.state.cluster_time.agreed(uptime), steady);
        }
    }

    /// Adjusts to a step of the wall clock, like [`Shard::clock_stepped`].
    pub fn clock_stepped(&mut self, step: ClockStep) {
        self.engine.clock_stepped(step);
        if let Some(cluster) = &mut self.cluster {
            step.shift([&mut cluster.services.since]);
        }
    }

    /// Like [`Shard::stop`], but first transfers leadership and stops the RAFT groups.
    pub fn stop(&mut self, now: Timestamp, out: &mut dyn Host) {
        if let Some((cluster, mut cx)) = self.split(now, out) {
            if let Some(mut reserve) = cluster.disk_reserve.take() {
                reserve.release();
            }
            cluster.assets.replicas_mut().resume_cut(&mut cx);
            while cluster.leadership.enter_lame_duck(&mut cluster.assets, &mut cx) {}
            cluster.assets.resume_transfers(Time::MAX, &mut cx);
            cluster.assets.replicas_mut().end_hand_overs(&mut cx);
            // Handle the step-downs, so that former leaders end their pull requests and reject
            // queued work.
            cluster.resume(&mut cx);

            // With these snapshots, the next startup need not replay entries that the streams'
            // files already hold.
            cluster.compact_all(&mut cx);
            cx.engine.commit(now, cx.out);
            cluster.end_tasks(&mut cx);
            cluster.held_requests.stop(&mut cx);
            cx.groups.stop(now, cx.engine.files().parallel_for());
        }
        self.engine.stop(now, out);
    }
}

impl ClusterState {
    fn new(settings: &Settings, random: &mut Random) -> ClusterState {
        ClusterState {
            router: Router::new(settings, random),
            timers: Timers::default(),
            assets: Assets::new(random),
            hosting: Hosting::default(),
            leadership: Leadership::new(settings),
            owed_credit: OwedCredit::default(),
            held_requests: HeldRequests::default(),
            watchers: LeavingWatchers::default(),
            next_to_apply: GroupId::default(),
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
        }
    }

    fn start(&mut self, cx: &mut ClusterContext<'_>) -> Result<(), JoinError> {
        let mut subjects = self.control_subjects(cx);
        let [relay, lists] = self.router.subjects();
        if cx.shards.is_meta_shard() {
            subjects.extend([relay, lists, publish_credit::SUBJECT].map(str::to_owned));
        } else {
            subjects.extend(["$JSC.SI.>", "$JSC.CI.>", lists].map(str::to_owned));
            subjects.extend([
                cx.groups.heartbeat_subject(),
                replica::pull_requests::WAKE_SUBJECT.to_owned(),
                replica::pull_requests::subject(cx.own),
                replica::streams::repair::subject(cx.own),
                replica::standby::subject(cx.own),
                Withdrawal::SUBJECT.to_owned(),
            ]);
        }

        // A client never receives its own messages, but this server must reply to its own clients'
        // requests, so the subscriptions use a separate client id.
        let (system, client) = (&cx.settings.system_account, cx.engine.next_id(ClientId));
        for subject in &subjects {
            cx.out.subscribe(system, client, subject, None, Target::Cluster);
        }
        let forwarded = cx.shards.subject(cx.shard.index);
        cx.out.subscribe(system, client, &forwarded, None, Target::Forwarded);

        if cx.shards.is_meta_shard() {
            self.check_identity(cx)?;
            self.prepare_adoption(cx)?;
            self.disk_reserve = Some(cx.settings.disk_reserve(cx.engine));
            self.start_meta(cx);
            self.start_membership(cx);
            self.held_requests.start.follow_accounts(cx);
        }
        Ok(())
    }

    /// Handles the groups' events, and applies a bounded number of committed entries.
    fn resume(&mut self, cx: &mut ClusterContext<'_>) {
        let mut left = MAX_APPLIED_PER_TURN;
        loop {
            while let Some((id, event)) = cx.groups.take_event() {
                self.on_event(id, event, cx);
            }
            self.assets.replicas_mut().resume_cut(cx);

            if left == 0 {
                break;
            }
            let Some(id) = self.next_ready(cx.groups, cx.engine) else { break };
            self.next_to_apply = id.next();
            let mut is_whole = true;
            while left > 0
                && self.assets.replicas().can_apply(id, cx.engine)
                && let Some(record) = cx.groups.take_committed(id)
            {
                left = left.saturating_sub(record.entry.entries.len().max(1));
                is_whole = self.apply(id, &record, cx);
                if cx.out.is_turn_over() {
                    left = 0;
                }
            }

            if is_whole {
                cx.groups.applied(id, cx.time, cx.out);
                self.assets.replicas_mut().applied(id, cx);
            }
            self.assets.forget_sent_replies(id, cx);
        }

        if cx.work.take_new_fence() {
            self.assets.retry_confirmations(cx);
        }
        self.follow_assignments(cx);
    }

    /// Does the work that is deferred until all input of the turn has been received.
    fn end_turn(&mut self, cx: &mut ClusterContext<'_>) {
        self.end_tasks(cx);
        self.resume(cx);
        self.resume_stalled(cx);
        self.assets.replicas().serve_reads(cx);
        self.run_control(cx);
        self.assets.propose_changes(cx);
        self.owed_credit.grant(cx);
        cx.shards.shared().groups.set(cx.shard.index, self.assets.replicas().count());
        if cx.shards.is_meta_shard() {
            cx.share_meta_state();
        }
    }

    fn tick(&mut self, cx: &mut ClusterContext<'_>) {
        // Propose first: a new entry tells followers the commit index, which saves a heartbeat.
        self.end_turn(cx);
        cx.groups.tick(&cx.settings.raft, cx.time, cx.now, cx.out);
        self.resume(cx);
        self.tick_control(cx);

        if cx.shards.is_meta_shard() {
            self.tick_meta(cx);
            let (router, mut handlers) = self.api();
            router.tick(&mut handlers, cx);
        } else {
            let is_settling = self.is_settling();
            self.assets.replicas_mut().check(is_settling, cx);
            self.watchers.tick(cx);
            self.assets.replicas_mut().end_pauses(cx.time);
        }
        self.held_requests.tick(cx);
    }

    /// Returns the router, and the parts to which the router passes requests.
    fn api(&mut self) -> (&mut Router, Handlers<'_>) {
        let ClusterState { router, assets, reconciler, usage, hosting, .. } = self;
        (router, Handlers { assets, failures: hosting.failures(), reconciler, usage })
    }

    fn on_event(&mut self, id: GroupId, event: GroupEvent, cx: &mut ClusterContext<'_>) {
        if let GroupEvent::Notice(group, notice) = &event {
            let asset = self.assets.registry().get(id).map(|running| &running.asset);
            ClusterLog::new(cx.nodes, cx.out).notice(group, asset, notice);
            match *notice {
                Notice::StalledDisk => self.assets.transfer(id, None, cx),
                Notice::Unreached { successor, .. } => {
                    self.assets.transfer(id, Some(successor), cx)
                }
                _ => {}
            }
            return;
        }

        if id == cx.meta.id() {
            return self.on_meta_event(event, cx);
        }
        self.assets.on_event(id, &event, cx);
        if matches!(event, GroupEvent::Opened(_)) {
            self.leadership.apply_observer_rules(id, &mut self.assets, cx);
        }
    }

    /// Applies a group's committed record. Returns whether the whole record was applied.
    fn apply(&mut self, id: GroupId, record: &Arc<Record>, cx: &mut ClusterContext<'_>) -> bool {
        if id == cx.meta.id() {
            self.apply_meta(record, cx);
            return true;
        }
        self.assets.replicas_mut().apply(id, record, cx)
    }

    fn next_ready(&self, groups: &Groups, engine: &Shard) -> Option<GroupId> {
        groups.ready(self.next_to_apply).find(|id| self.assets.replicas().can_apply(*id, engine))
    }

    fn follow_assignments(&mut self, cx: &mut ClusterContext<'_>) {
        let is_settling = self.is_settling();
        self.assets.replicas_mut().follow_assignments(is_settling, cx);
    }

    /// Resumes the stalled replicas and logs that are ready.
    fn resume_stalled(&mut self, cx: &mut ClusterContext<'_>) {
        // Assignment changes go first. Otherwise, if every entry in a backlog passed the replica's
        // store to a job, the store would never be free for those changes.
        if self.assets.replicas().delays_changes(cx) {
            self.hosting.retry_blocked(cx);
            self.hosting.host_queued(self.is_settling(), &mut self.assets, cx);
        }
        self.assets.replicas_mut().resume_stalled(cx);
        cx.groups.resume_refills();
    }

    /// Passes the results of the engine's jobs to the parts that wait for them.
    fn end_tasks(&mut self, cx: &mut ClusterContext<'_>) {
        while let Some(event) = cx.engine.outbox().poll_event() {
            let replicas = self.assets.replicas_mut();
            match event {
                ShardEvent::Encoded(id, state) if id == cx.meta.id() => {
                    self.meta_snapshots.encoded(state, cx);
                }
                ShardEvent::Encoded(id, state) => {
                    if let Some(replica) = replicas.consumer_mut(id) {
                        replica.encoded(state.into(), cx);
                    }
                }
                ShardEvent::Decoded(mark, state) => {
                    if let Some(id) = replicas.decoded(mark, state, cx) {
                        self.assets.forget_sent_replies(id, cx);
                    }
                }
                ShardEvent::Inactive(id) => cx.request_deletion(id),
                ShardEvent::StartOver(id) => assets::start_over::request(id, cx),
                ShardEvent::Unserved(stream, name, request) => {
                    let consumer = control::asset(&stream.account, &stream.name, Some(&name));
                    self.held_requests.hold(consumer, *request, cx);
                }
                ShardEvent::Reached(id, is_synced) => {
                    if let Some(replica) = replicas.stream_mut(id) {
                        replica.end_snapshot(is_synced, cx);
                    }
                }
                ShardEvent::Removed(id, _)
                | ShardEvent::Followed(id, _)
                | ShardEvent::Repaired(id, _) => replicas.end_store_job(id, event, cx),
                ShardEvent::Refused(id, reply) => replicas.send_refusal(id, reply, cx),
                ShardEvent::Scrubbed(scrubbed) => replicas.scrubbed(scrubbed),
                ShardEvent::NotLed(id, error) => {
                    if let Some(replica) =
                        replicas.group_id(id).and_then(|id| replicas.consumer_mut(id))
                    {
                        replica.store_failed(&error, cx);
                    }
                }
                ShardEvent::Verified(id, outcome) => {
                    self.assets.migrations_mut().end_verifying(id, outcome, cx.time);
                }
                ShardEvent::Saved(id, is_saved) => {
                    self.assets.migrations_mut().end_preparing(id, is_saved, cx.time);
                }
                ShardEvent::Ready(key) => self.hosting.retry_stream(&key.account, &key.name, cx),
                ShardEvent::Failed(key, consumer, error) => {
                    self.hosting.job_failed(&key, consumer.as_deref(), error, cx)
                }
            }
        }
    }

    /// Takes a snapshot of the meta group, and of every stream and consumer for which a snapshot is
    /// worthwhile.
    fn compact_all(&mut self, cx: &mut ClusterContext<'_>) {
        self.meta_snapshots.take(cx);
        let replicas = self.assets.replicas_mut();
        replicas.groups().into_iter().for_each(|id| replicas.compact_if_worthwhile(id, cx));
    }

    fn has_work(&self, services: &Services, engine: &Shard) -> bool {
        services.groups.has_events()
            || services.changes.has_queued()
            || self.is_settling()
            || self.reconciler.has_work(&services.meta)
            || engine.has_events_for_cluster()
            || self.next_ready(&services.groups, engine).is_some()
            || self.assets.replicas().has_work(services, engine)
    }

    fn next_deadline(&self, services: &Services) -> Option<Timestamp> {
        let waits = self.router.waiting() > 0
            || services.changes.has_blocked()
            || services.groups.awaits_budget()
            || services.work.awaits_budget()
            || self.assets.awaits_confirmations()
            || (self.hosting.startup_interest().waits()
                && !services.meta.assignments().is_recovering());
        let steady = [
            services.groups.deadline(),
            self.assets.migrations().deadline(),
            self.assets.replicas().pause_deadline(),
            self.router.deadline(),
            (!services.shards.is_meta_shard()).then(|| services.work.deadline()),
            self.held_requests.deadline(),
            self.watchers.deadline(),
        ];
        let steady = steady.into_iter().flatten().fold(self.timers.deadline(waits), Time::min);
        let steady = Some(services.since.saturating_add(steady));
        [steady, services.groups.log_deadline()].into_iter().flatten().min()
    }

    /// Dispatches an event, a request or a response from another server.
    fn on_message(&mut self, message: &Incoming, cx: &mut ClusterContext<'_>) {
        let Ok(subject) = std::str::from_utf8(&message.subject) else { return };
        if self.router.on_reply(subject, message, cx) || self.control_message(subject, message, cx)
        {
            return;
        }
        if subject == publish_credit::SUBJECT {
            publish_credit::received(&message.payload, cx);
        } else if subject.starts_with(groups::partners::PREFIX) {
            cx.groups.heartbeat_received(&message.payload, cx.time);
        } else if !self.assets.replicas_mut().on_message(subject, message, cx) {
            lists::info_requested(subject, message, &self.assets, cx);
        }
    }
}
