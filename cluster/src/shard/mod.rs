//! JetStream on one server, standalone or in a cluster.
//!
//! [`ServerShard`] wraps the [`Shard`] engine of one shard, and is driven in the same way as the
//! engine. In a cluster, the wrapper connects the engine to the other servers: the meta group
//! decides which streams and consumers exist and which servers host them, and each server runs the
//! streams and consumers that are assigned to it.
//!
//! A clustered shard is either the [`MetaShard`] or a [`StreamShard`]; see [`commands`]. Those two
//! types own the following parts, each of which uses only the parts after it:
//!
//! - [`api`]: picks the server and the shard that serve a request;
//! - [`monitor`]: health and reports;
//! - [`meta`]: the meta group, the other servers, and the meta leader's work;
//! - [`assets`]: carries out assignments on the streams and consumers of a shard;
//! - [`requests`]: requests and replies on their way between servers;
//! - [`cluster_replication`]: the replicas of the assets, and the RAFT groups.
//!
//! Servers communicate only by NATS messages. This module has no threads or sockets, so a whole
//! cluster can run in a single test.
//!
//! Invariant: on a server without a `cluster` block in its configuration, every call goes directly
//! to the engine.

mod api;
pub(crate) mod assets;
mod cluster_log;
mod commands;
mod driver_call;
mod join_error;
mod meta;
mod meta_shard;
mod monitor;
mod monitoring;
mod requests;
mod role;
mod stream_shard;
#[cfg(any(test, debug_assertions))]
#[cfg_attr(not(test), expect(dead_code, reason = "only the unit tests use the private methods"))]
pub mod test_cluster;
#[cfg(test)]
mod tests;
mod timers;

pub(crate) use assets::orphans::{CONFLICTS_DIR, ESCAPED_SLASH, ORPHANS_DIR};
use cluster_replication::facts::ClusterFacts;
use cluster_replication::groups::Groups;
use cluster_replication::groups::job;
pub use cluster_replication::groups::job::Work;
pub use cluster_replication::settings::{Compaction, MetaCompaction, Scrub, Settings};
pub use cluster_replication::shared::SharedState;
pub use cluster_replication::work::RepairCounts;
pub use commands::ShardCommand;
use commands::{Command, META_SHARD};
use jetstream::shard::{CatalogView, ClosingAssets, Host, Requester, Shard, Target, Trace};
use jetstream_api::error::ApiError;
use jetstream_api::message::Incoming;
use jetstream_api::policy::declared::DeclaredStream;
use jetstream_util::clock::ClockCorrection;
use jetstream_util::random::Random;
use jetstream_util::time::{Instant, Now, Time};
pub use join_error::JoinError;
pub(crate) use meta::disk_reserve::remove_file as remove_disk_reserve;
use meta::foreign_cluster;
use meta_shard::MetaShard;
pub use monitor::findings::Availability;
pub use monitor::health::HealthCheck;
pub use monitor::reports::{DegradedStream, GroupReport, MetaReport, PeerReport};
use role::{Active, Role};
use std::sync::Arc;
use stream_shard::StreamShard;

/// One shard of a server's JetStream: the [`Shard`] engine and, in a cluster, the state that
/// connects the engine to the other servers.
pub struct ServerShard {
    engine: Shard,
    role: Role,
}

impl ServerShard {
    /// Creates a shard of a standalone server.
    pub fn alone(engine: Shard) -> ServerShard {
        ServerShard { engine, role: Role::Alone }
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
        now: Now,
        out: &mut dyn Host,
    ) -> Result<(), JoinError> {
        let facts = ClusterFacts::new(settings, &self.engine, shared, now);
        let (groups, random) = (Groups::new(&facts, Random::new(!seed).next()), Random::new(seed));
        self.role = match facts.shard.index {
            META_SHARD => Role::Meta(MetaShard::new(facts, groups, random).into()),
            _ => Role::Streams(StreamShard::new(facts, groups, random).into()),
        };
        match self.role.split(&mut self.engine, now, out) {
            Active::Alone => {}
            Active::Meta(shard, mut call) => shard.start(&mut call)?,
            Active::Streams(shard, mut call) => shard.start(&mut call),
        }
        Ok(())
    }

    /// Updates the cluster state after a change to the engine's accounts, and must be called after
    /// every such change. Otherwise, an account that is removed and added again between two ticks
    /// would keep RAFT groups whose streams are closed.
    pub fn accounts_changed(&mut self, now: Now, out: &mut dyn Host) {
        match self.role.split(&mut self.engine, now, out) {
            Active::Alone => {}
            Active::Meta(shard, mut call) => {
                shard.start_fallback.follow_accounts(&mut shard.services.local(&mut call))
            }
            Active::Streams(shard, mut call) => shard.accounts_changed(&mut call),
        }
    }

    /// Like [`Shard::remove_account_step`], but stops the account's RAFT groups before its streams.
    pub fn remove_account_step(
        &mut self,
        name: &str,
        now: Now,
        out: &mut dyn Host,
    ) -> Option<ClosingAssets> {
        if let Active::Streams(shard, mut call) = self.role.split(&mut self.engine, now, out)
            && shard.leave_account_groups(name, &mut call)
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
    pub fn enter_lame_duck(&mut self, now: Now, out: &mut dyn Host) -> bool {
        match self.role.split(&mut self.engine, now, out) {
            Active::Alone => {}
            Active::Meta(shard, mut call) => shard.enter_lame_duck(&mut call),
            Active::Streams(shard, mut call) => return shard.enter_lame_duck(&mut call),
        }
        false
    }

    /// Returns whether clients would notice if the server stopped now: a leader has not stepped
    /// down yet, a watcher has not moved yet, a successor does not lead yet, or requests are
    /// waiting on this shard.
    pub fn is_handing_over(&self, now: Now) -> bool {
        let is_busy = match &self.role {
            Role::Alone => return false,
            Role::Meta(shard) => shard.is_handing_over(shard.services.facts.uptime(now)),
            Role::Streams(shard) => {
                shard.is_handing_over(&self.engine, shard.services.facts.uptime(now))
            }
        };
        is_busy
            || self.role.groups().is_some_and(Groups::has_events)
            || self.engine.has_events_for_cluster()
    }

    /// Sets whether this server extends the JetStream domain of its hub, which the server learns
    /// from a leafnode connection of the system account. Call this on the meta shard.
    pub fn set_extends_domain(&mut self, extends: bool, now: Now, out: &mut dyn Host) {
        if let Active::Meta(shard, mut call) = self.role.split(&mut self.engine, now, out) {
            shard.observe_meta(extends, &mut call);
        }
    }

    /// Returns whether this server would lose streams by extending a hub's domain. Always `false`
    /// on a shard other than the meta shard.
    pub fn needs_own_meta_group(&self) -> bool {
        self.role.meta().is_some_and(|shard| {
            shard.servers.has_own_group()
                && !foreign_cluster::are_adoptable(&shard.services.facts.assignments)
        })
    }

    /// Stops waiting for the hub after [`ServerShard::needs_own_meta_group`] has prevented this
    /// server from extending the hub's domain. After the next startup, the server waits for the hub
    /// again.
    pub fn keep_own_meta_group(&mut self, now: Now, out: &mut dyn Host) {
        if let Active::Meta(shard, mut call) = self.role.split(&mut self.engine, now, out)
            && shard.leadership.set_observer(false)
        {
            shard.stop_observing_meta(&mut call);
        }
    }

    /// Sets the name of this server's cluster after a configuration reload.
    pub fn set_cluster_name(&mut self, name: String) {
        if let Some(facts) = self.role.facts_mut() {
            facts.settings.cluster = name;
        }
    }

    /// Sets the compaction thresholds of the meta log after a configuration reload. Call this on
    /// the meta shard. Does nothing on a standalone server, which has no meta log.
    pub fn set_meta_compaction(&mut self, thresholds: MetaCompaction) {
        if let Role::Meta(shard) = &mut self.role {
            shard.services.facts.settings.meta_compaction = thresholds;
            shard.meta_snapshots.check_now();
        }
    }

    /// Compares streams with their declarations; see
    /// [`ShardContext::compare_declared`](jetstream::shard::ShardContext::compare_declared). Call this
    /// on the first shard. Returns `None` in a cluster, unless this server is the meta leader.
    pub fn compare_declared(
        &mut self,
        streams: &[Arc<DeclaredStream>],
        now: Now,
        out: &mut dyn Host,
    ) -> Option<Vec<Result<Vec<String>, ApiError>>> {
        let view: Option<&dyn CatalogView> = match &self.role {
            Role::Alone => None,
            Role::Meta(shard) if shard.services.meta.leads() => {
                Some(&shard.services.facts.assignments)
            }
            Role::Meta(_) | Role::Streams(_) => return None,
        };
        let cx = self.engine.context(now, out);
        Some(streams.iter().map(|stream| cx.compare_declared(view, stream)).collect())
    }

    /// Returns whether this server may still have streams from before it joined the cluster, which it
    /// has yet to propose. This looks for a file.
    pub fn is_adopting(&self) -> bool {
        self.role.facts().is_some_and(|facts| {
            self.engine.files().exists(&assets::orphans::adoption_file(facts)) != Ok(false)
        })
    }

    /// Returns whether this server is the meta leader, and may not have heard from all running
    /// servers yet.
    pub fn expects_servers(&mut self, now: Now, out: &mut dyn Host) -> bool {
        let Active::Meta(shard, mut call) = self.role.split(&mut self.engine, now, out) else {
            return false;
        };
        meta::membership::expects_servers(&shard.services.leader(&mut call))
    }

    /// Stops this server from leading the streams and consumers of an account, starting after
    /// `delay`. A `delay` of `None` allows the server to lead them again.
    pub fn observe_account(
        &mut self,
        account: &str,
        delay: Option<Time>,
        now: Now,
        out: &mut dyn Host,
    ) {
        if let Active::Streams(shard, mut call) = self.role.split(&mut self.engine, now, out) {
            let cx = &mut shard.services.replication(&mut call);
            shard.leadership.observe_account(account, delay, &mut shard.assets, cx);
        }
    }

    /// Returns the reason why this server has left the cluster's JetStream: the server was removed,
    /// or another server has the same name. Returns `None` if the server has not left.
    pub fn disabled_reason(&self) -> Option<&str> {
        self.role.facts()?.disabled.as_deref()
    }

    /// Returns whether a disk error has stopped a stream or a RAFT log until the server restarts.
    pub fn needs_restart(&self) -> bool {
        self.engine.needs_restart() || self.role.groups().is_some_and(Groups::needs_restart)
    }

    /// Handles an incoming message, like [`Shard::received`].
    pub fn received(
        &mut self,
        target: Target,
        account: &str,
        message: Incoming,
        requester: &dyn Requester,
        now: Now,
        out: &mut dyn Host,
    ) {
        match self.role.split(&mut self.engine, now, out) {
            Active::Alone => self.engine.received(target, account, message, requester, now, out),
            Active::Meta(shard, mut call) => {
                shard.received(target, account, message, requester, &mut call)
            }
            Active::Streams(shard, mut call) => {
                shard.received(target, account, message, requester, &mut call)
            }
        }
    }

    /// Handles a traced message, like [`Shard::received_traced`]. If a leadership transfer holds a
    /// publish back, the trace of the publish ends here.
    pub fn received_traced(
        &mut self,
        target: Target,
        mut message: Incoming,
        trace: Box<Trace>,
        now: Now,
        out: &mut dyn Host,
    ) {
        if let Target::Publish(stream) = target
            && !trace.is_trace_only()
            && let Active::Streams(shard, mut call) = self.role.split(&mut self.engine, now, out)
        {
            trace.exclude_deliveries(&mut message);
            let cx = &mut shard.services.local(&mut call);
            let Some(admitted) = shard.assets.replicas_mut().admit(stream, message, cx) else {
                return;
            };
            message = admitted;
        }
        self.engine.received_traced(target, message, trace, now, out);
    }

    /// Takes the commands for other shards, with the numbers of the receiving shards.
    #[inline]
    pub fn take_commands(&mut self) -> Vec<(usize, ShardCommand)> {
        match &mut self.role {
            Role::Alone => Vec::new(),
            Role::Meta(shard) => shard.services.shards.take_commands(),
            Role::Streams(shard) => shard.take_commands(),
        }
    }

    /// Carries out a command from another shard.
    pub fn carry_out(&mut self, command: ShardCommand, now: Now, out: &mut dyn Host) {
        match (*command.0, self.role.split(&mut self.engine, now, out)) {
            (Command::ToStreams(command), Active::Streams(shard, mut call)) => {
                shard.carry_out(command, &mut call)
            }
            (Command::OrphansChecked { shard, running }, Active::Meta(meta, mut call)) => {
                meta.orphan_sweeper.checked(
                    shard,
                    running,
                    &mut meta.services.membership(&mut call),
                );
            }
            (_, Active::Alone) => {}
            _ => debug_assert!(false, "a command goes to the other kind of shard"),
        }
    }

    /// Ends the turn and starts a commit, like [`Shard::start_commit`].
    pub fn start_commit(&mut self, now: Now, out: &mut dyn Host) {
        match self.role.split(&mut self.engine, now, out) {
            Active::Alone => {}
            Active::Meta(shard, mut call) => shard.end_turn(&mut call),
            Active::Streams(shard, mut call) => shard.end_turn(&mut call),
        }
        self.engine.start_commit(now, out);
        if let Some(groups) = self.role.groups_mut() {
            groups.release_memory(&self.engine.settings().memory_budget);
            groups.gather(now.steady);
        }
    }

    /// Like [`Shard::debug_check`], but also checks the invariants of the cluster's parts.
    pub fn debug_check(&self) {
        self.engine.debug_check_with(|| {
            if let Some(shard) = self.role.streams() {
                shard.check_invariants(&self.engine);
            }
            if let Some(shard) = self.role.meta() {
                shard.check_invariants();
            }
        });
    }

    /// Like [`Shard::has_work`], but includes the cluster's work.
    pub fn has_work(&self) -> bool {
        self.engine.has_work()
            || match &self.role {
                Role::Alone => false,
                Role::Meta(shard) => shard.has_work(&self.engine),
                Role::Streams(shard) => shard.has_work(&self.engine),
            }
    }

    /// Like [`Shard::work`], but also does the cluster's work.
    pub fn work(&mut self, now: Now, out: &mut dyn Host) {
        self.engine.work(now, out);
        match self.role.split(&mut self.engine, now, out) {
            Active::Alone => {}
            Active::Meta(shard, mut call) => shard.end_turn(&mut call),
            Active::Streams(shard, mut call) => {
                shard.assets.replicas_mut().work(&mut shard.services.replication(&mut call));
                shard.end_turn(&mut call);
            }
        }
        if let Some(groups) = self.role.groups_mut() {
            groups.gather(now.steady);
        }
    }

    /// Like [`Shard::next_deadline`], but includes the cluster's deadlines.
    pub fn next_deadline(&self) -> Option<Instant> {
        let steady = match &self.role {
            Role::Alone => None,
            Role::Meta(shard) => Some(shard.deadline()),
            Role::Streams(shard) => Some(shard.deadline()),
        };
        let of_cluster =
            steady.zip(self.role.facts()).map(|(at, facts)| facts.since.saturating_add(at));
        let of_logs = self.role.groups().and_then(Groups::log_deadline);
        [self.engine.next_deadline(), of_cluster, of_logs].into_iter().flatten().min()
    }

    /// Like [`Shard::tick`], but also runs the cluster's timers.
    pub fn tick(&mut self, now: Now, out: &mut dyn Host) {
        self.engine.tick(now, out);
        match self.role.split(&mut self.engine, now, out) {
            Active::Alone => {}
            Active::Meta(shard, mut call) => shard.tick(&mut call),
            Active::Streams(shard, mut call) => shard.tick(&mut call),
        }
    }

    /// Returns whether [`ServerShard::next_job`] has a job to hand out.
    pub fn has_jobs(&self) -> bool {
        self.engine.has_jobs() || self.role.groups().is_some_and(|it| it.work().has_work())
    }

    /// Takes the next job, if any. The caller runs the job on any thread, and then passes it to
    /// [`ServerShard::finish`].
    pub fn next_job(&mut self, now: Now) -> Option<Work> {
        job::next(&mut self.engine, self.role.groups_mut(), now)
    }

    /// Handles the result of a job that has run.
    pub fn finish(&mut self, work: Work, now: Now, out: &mut dyn Host) {
        let time = self.role.facts().map(|facts| facts.uptime(now));
        job::finish(work, &mut self.engine, self.role.groups_mut().zip(time), now, out);
        match self.role.split(&mut self.engine, now, out) {
            Active::Alone => {}
            Active::Meta(shard, mut call) => shard.resume(&mut call),
            Active::Streams(shard, mut call) => shard.resume(&mut call),
        }
    }

    /// Runs all pending disk jobs, like [`Shard::commit`].
    pub fn commit(&mut self, now: Now, out: &mut dyn Host) {
        self.engine.commit(now, out);
        while let Some(groups) = self.role.groups_mut() {
            groups.release_held();
            let Some(mut work) = job::next_of_groups(groups, now) else { break };
            work.run();
            self.finish(work, now, out);
        }
    }

    /// Makes `correction` follow the time on which most servers agree, if this is the meta shard.
    pub fn share_time(&self, correction: &ClockCorrection, now: Now) {
        if let Some(cluster) = self.role.meta() {
            let uptime = now.steady.saturating_since(cluster.services.facts.since);
            correction.set_agreed(cluster.cluster_time.agreed(uptime), now.steady);
        }
    }

    /// Like [`Shard::stop`], but first transfers leadership and stops the RAFT groups.
    pub fn stop(&mut self, now: Now, out: &mut dyn Host) {
        match self.role.split(&mut self.engine, now, out) {
            Active::Alone => {}
            Active::Meta(shard, mut call) => shard.stop(&mut call),
            Active::Streams(shard, mut call) => shard.stop(&mut call),
        }
        if let Some(groups) = self.role.groups_mut() {
            groups.stop(now, self.engine.files().parallel_for());
        }
        self.engine.stop(now, out);
    }
}
