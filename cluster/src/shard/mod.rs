//! JetStream of one server, alone or in a cluster.
//!
//! [`ServerShard`] wraps one shard's [`Shard`] engine, and is driven the same way. In a cluster it connects that engine
//! to the other servers: the meta group decides which streams and consumers exist and which servers host them, and
//! this server runs those assigned to it.
//!
//! - [`exchange`]: one shard runs the meta group, the others the streams;
//! - [`groups`]: the RAFT groups that the server is in;
//! - [`groups::traffic_account`]: the account that carries their messages;
//! - [`meta`]: the meta group, which agrees on the assignments;
//! - [`meta::foreign_cluster`]: the meta group of another cluster behind a wrong route;
//! - [`control`]: requests that change assignments, and how each server carries out the changes;
//! - [`replica::streams`]: replicated streams;
//! - [`replica::consumers`]: replicated consumers;
//! - [`replica::propose`], [`replica::apply`]: how their changes enter the log, and how committed entries are applied;
//! - [`replica::compaction`]: snapshots that replace those logs;
//! - [`replica::catchup`]: messages that a replica fetches from its leader's store;
//! - [`replica::repair`]: messages that a replica has lost, and the scrub that finds them;
//! - [`replica::digests`]: the background comparison of replicas;
//! - [`replica::pull_requests`]: pull requests across a leader change;
//! - [`replica::checks`]: periodic checks of all replicas;
//! - [`replica::disk_reserve`]: space for reading and purging when disks are full;
//! - [`api::router`]: which server answers which request;
//! - [`api::relay`]: how requests of clients reach the other servers, and answers come back;
//! - [`api::lists`]: gathering info from other servers for stream and consumer lists.
//! - [`api::remote_consumers`]: the same for the consumers in a backup.
//!
//! Servers communicate only by NATS messages. Nothing here has a thread or a socket: a whole cluster
//! runs in one test.

mod api;
pub(crate) mod assets;
mod control;
mod exchange;
mod groups;
mod meta;
mod monitor;
mod replica;
mod settings;
#[cfg(test)]
mod tests;

pub use control::{DegradedStream, GroupReport, HealthCheck, MetaReport, PeerReport};
pub use exchange::{ShardCommand, Shared};
pub use groups::job::Work;
pub use meta::MetaCompaction;
pub use replica::compaction::Compaction;
pub use replica::repair::{RepairCounts, Scrub};
pub use settings::Settings;

use crate::meta::nodes::{Nodes, peer_id};
use crate::raft::Time;
use crate::raft::types::PeerId;
use api::large_requests::LargeRequests;
use api::lists::Lists;
use api::relay::Relay;
use control::Control;
use exchange::Shards;
use groups::Groups;
use groups::job::Kind;
use jetstream::shard::{
    AssetId, ClientId, Closing, ConsumerId, GroupId, Host, Incoming, Requester, Shard,
    ShardContext, ShardId, StreamEntry, Target,
};
use jetstream::store::error::{StoreError, StoreResult};
use jetstream::util::clock::ClockStep;
use jetstream::util::random::Random;
use jetstream::util::time::Timestamp;
use meta::Meta;
use replica::checks::Replication;
use replica::consumers::ConsumerReplica;
use replica::disk_reserve::{DiskReserve, FULL_SUBJECT, FullServers};
use replica::streams::StreamReplica;
use std::collections::BTreeMap;
use std::sync::Arc;

/// One shard of a server's JetStream. See the module.
pub struct ServerShard {
    engine: Shard,
    cluster: Option<Box<ClusterState>>,
}

/// The state that a shard of a clustered server keeps besides its engine.
struct ClusterState {
    settings: Settings,
    shard: ShardId,
    shards: Shards,
    own: PeerId,
    /// The wall-clock time at which the monotonic clock was zero.
    since: Timestamp,
    random: Random,
    groups: Groups,
    meta: Meta,
    control: Control,
    nodes: Nodes,
    foreign_peers: meta::foreign_cluster::ForeignPeers,
    relay: Relay,
    lists: Lists,
    /// The budgets of accounts for what they send to this meta leader.
    large_requests: LargeRequests,
    /// The same for what this server's clients ask to see.
    large_replies: LargeRequests,
    /// The local replicas of streams, by group id.
    stream_replicas: BTreeMap<GroupId, StreamReplica>,
    /// The same for consumers.
    consumers: BTreeMap<GroupId, ConsumerReplica>,
    /// Group ids, by the engine's id of the stream or consumer.
    groups_of: BTreeMap<AssetId, GroupId>,
    replication: Replication,
    /// Only the meta shard has it.
    disk_reserve: Option<DiskReserve>,
    full_servers: FullServers,
    /// The group from which on entries are applied next, so that groups take turns.
    next_to_apply: GroupId,
    /// Inactive consumers, and when to request their deletion again.
    unused: BTreeMap<ConsumerId, Time>,
}

/// The context of one call from the driver.
struct ClusterContext<'a> {
    engine: &'a mut Shard,
    now: Timestamp,
    /// Monotonic time.
    time: Time,
    out: &'a mut dyn Host,
}

impl ClusterContext<'_> {
    /// As [`Shard::with_stream`].
    fn with_stream<R>(
        &mut self,
        id: impl Into<AssetId>,
        f: impl FnOnce(&mut StreamEntry, &mut ShardContext<'_>) -> R,
    ) -> Option<R> {
        self.engine.with_stream(id, self.now, self.out, f)
    }

    /// The same for a call that can fail. A stream that is gone counts as closed.
    fn try_with_stream<T>(
        &mut self,
        id: impl Into<AssetId>,
        f: impl FnOnce(&mut StreamEntry, &mut ShardContext<'_>) -> StoreResult<T>,
    ) -> StoreResult<T> {
        self.with_stream(id, f).ok_or(StoreError::Closed)?
    }

    /// As [`Shard::context`].
    fn services(&mut self) -> ShardContext<'_> {
        self.engine.context(self.now, self.out)
    }
}

/// Operations that are applied in one turn.
const MAX_APPLIED_PER_TURN: usize = 2_048;

/// Whether a loop that has served so many entries or groups must leave the rest for the next turn. It serves some
/// however late it is, and seldom reads the clock.
fn is_over_after(served: usize, out: &dyn Host) -> bool {
    const BETWEEN_LOOKS: usize = if cfg!(test) { 2 } else { 64 };
    served > 0 && served.is_multiple_of(BETWEEN_LOOKS) && out.is_turn_over()
}

impl ServerShard {
    /// A standalone server.
    pub fn alone(engine: Shard) -> ServerShard {
        ServerShard { engine, cluster: None }
    }

    /// The streams and consumers of this shard.
    pub fn engine(&self) -> &Shard {
        &self.engine
    }

    /// The same, for calls that this type does not have. Those that it has also drive the cluster.
    pub fn engine_mut(&mut self) -> &mut Shard {
        &mut self.engine
    }

    /// Makes this shard part of a cluster member. The engine must already know its accounts, and the meta shard must
    /// join first.
    pub fn join_cluster(
        &mut self,
        settings: Settings,
        shared: Arc<Shared>,
        seed: u64,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        let (own, shard) = (peer_id(&settings.server_name), self.engine.shard());
        let mut random = Random::new(seed);
        let groups = Groups::new(&settings.system_account, shared.journal.clone());
        let relay = Relay::new(&settings, &mut random);
        let lists = Lists::new(&mut random);
        let control = Control::new(&settings, &mut random);
        let mut nodes = Nodes::default();
        nodes.insert(settings.own_node());
        let cluster = ClusterState {
            shard,
            shards: Shards::new(shared, &settings),
            settings,
            own,
            since: now,
            random,
            groups,
            meta: Meta::default(),
            control,
            nodes,
            foreign_peers: meta::foreign_cluster::ForeignPeers::default(),
            relay,
            lists,
            large_requests: LargeRequests::default(),
            large_replies: LargeRequests::default(),
            stream_replicas: BTreeMap::new(),
            consumers: BTreeMap::new(),
            groups_of: BTreeMap::new(),
            replication: Replication::default(),
            disk_reserve: None,
            full_servers: FullServers::default(),
            next_to_apply: GroupId::default(),
            unused: BTreeMap::new(),
        };
        self.cluster = Some(Box::new(cluster));
        if let Some((cluster, mut cx)) = self.split(now, out) {
            cluster.start(&mut cx);
        }
    }

    /// Call after each change to the engine's accounts. Otherwise an account that is removed and added again between
    /// two ticks would keep groups whose streams are closed.
    pub fn accounts_changed(&mut self, now: Timestamp, out: &mut dyn Host) {
        if let Some((cluster, mut cx)) = self.split(now, out) {
            cluster.tick_accounts(&mut cx);
        }
    }

    /// As [`Shard::remove_account_step`]. The account's groups stop before its streams.
    pub fn remove_account_step(
        &mut self,
        name: &str,
        now: Timestamp,
        out: &mut dyn Host,
    ) -> Option<Closing> {
        if let Some((cluster, mut cx)) = self.split(now, out)
            && cluster.leave_account_groups(name, &mut cx)
        {
            return Some(Closing::default());
        }
        let closing = self.engine.remove_account_step(name, now, out);
        if closing.is_none() {
            self.accounts_changed(now, out);
        }
        closing
    }

    /// Transfers leadership of all groups, for a shutdown or lame duck mode. The replicas keep running. Returns whether
    /// some groups are left, for later turns or further calls.
    pub fn enter_lame_duck(&mut self, now: Timestamp, out: &mut dyn Host) -> bool {
        self.split(now, out).is_some_and(|(cluster, mut cx)| cluster.enter_lame_duck(&mut cx))
    }

    /// Sets whether this server extends its hub's domain, as a leafnode connection of the system account has shown.
    /// For the meta shard.
    pub fn set_extends_domain(&mut self, extends: bool, now: Timestamp, out: &mut dyn Host) {
        if let Some((cluster, mut cx)) = self.split(now, out) {
            cluster.observe_meta(extends, &mut cx);
        }
    }

    /// Keeps this server from leading the streams and consumers of an account, after a delay. `None` lets it
    /// lead them again.
    pub fn observe_account(
        &mut self,
        account: &str,
        delay: Option<Time>,
        now: Timestamp,
        out: &mut dyn Host,
    ) {
        if let Some((cluster, mut cx)) = self.split(now, out) {
            cluster.observe_account(account, delay, &mut cx);
        }
    }

    /// Why this server has left the cluster's JetStream: it was removed, or another one has its name.
    pub fn disabled_reason(&self) -> Option<&str> {
        self.cluster.as_ref()?.disabled_reason()
    }

    /// The cluster's state, if this is the meta shard.
    fn meta_shard(&self) -> Option<&ClusterState> {
        self.cluster.as_deref().filter(|cluster| cluster.is_meta_shard())
    }

    fn split<'a>(
        &'a mut self,
        now: Timestamp,
        out: &'a mut dyn Host,
    ) -> Option<(&'a mut ClusterState, ClusterContext<'a>)> {
        let cluster = self.cluster.as_deref_mut()?;
        let time = now.saturating_since(cluster.since);
        Some((cluster, ClusterContext { engine: &mut self.engine, now, time, out }))
    }

    /// As [`Shard::received`].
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
        match target {
            Target::Group(id) => {
                let Incoming { subject, reply, payload, .. } = &message;
                if !cluster.refuses_forwarded(id, &message, &mut cx)
                    && !cluster.ignores_foreign_peer(id, &message, &mut cx)
                {
                    cluster.groups.received(id, subject, reply, payload, cx.time, cx.out);
                }
            }
            Target::Cluster => cluster.on_message(&message, &mut cx),
            Target::Api => cluster.request(account, message, requester, &mut cx),
            Target::Forwarded => cluster.forwarded(&message, &mut cx),
            // A stream on `$NRG.>` would store its own replication, and replicate that again without end.
            Target::Publish(_) if message.subject.starts_with(b"$NRG.") => return,
            // Changes caused by these messages are proposed at the end of the turn.
            _ => return cx.engine.received(target, account, message, requester, now, cx.out),
        }
        cluster.resume(&mut cx);
    }

    /// As [`Shard::start_commit`].
    pub fn start_commit(&mut self, now: Timestamp, out: &mut dyn Host) {
        if let Some((cluster, mut cx)) = self.split(now, out) {
            cluster.end_turn(&mut cx);
        }
        self.engine.start_commit(now, out);
    }

    /// Counters of repairs and the scrub; `None` on a single server.
    pub fn repair_counts(&self) -> Option<RepairCounts> {
        self.cluster.as_ref().map(|cluster| cluster.replication.repairs)
    }

    /// As [`Shard::debug_check`], with the invariants of the shard's replicas.
    pub fn debug_check(&self) {
        self.engine.debug_check_with(|| {
            self.cluster.iter().for_each(|cluster| cluster.check_invariants(&self.engine));
        });
    }

    /// As [`Shard::has_work`].
    pub fn has_work(&self) -> bool {
        let has_events = |cluster: &ClusterState| cluster.has_events(&self.engine);
        self.engine.has_work() || self.cluster.as_deref().is_some_and(has_events)
    }

    /// As [`Shard::work`].
    pub fn work(&mut self, now: Timestamp, out: &mut dyn Host) {
        self.engine.work(now, out);
        if let Some((cluster, mut cx)) = self.split(now, out) {
            cluster.review_streams(&mut cx);
            cluster.send_catch_ups(&mut cx);
            cluster.end_turn(&mut cx);
        }
    }

    /// As [`Shard::next_deadline`].
    pub fn next_deadline(&self) -> Option<Timestamp> {
        let own = self.engine.next_deadline();
        let of_cluster = self.cluster.as_deref().and_then(ClusterState::next_deadline);
        [own, of_cluster].into_iter().flatten().min()
    }

    /// As [`Shard::tick`].
    pub fn tick(&mut self, now: Timestamp, out: &mut dyn Host) {
        self.engine.tick(now, out);
        if let Some((cluster, mut cx)) = self.split(now, out) {
            cluster.tick(&mut cx);
        }
    }

    /// Whether [`ServerShard::next_job`] has a job.
    pub fn has_jobs(&self) -> bool {
        let has_work = |cluster: &ClusterState| cluster.groups.has_work();
        self.engine.has_jobs() || self.cluster.as_deref().is_some_and(has_work)
    }

    /// The next job. The caller runs it on any thread, then passes it to [`ServerShard::finish`].
    pub fn next_job(&mut self, now: Timestamp) -> Option<Work> {
        // RAFT jobs go first, because quorums wait for them.
        if self.engine.has_jobs()
            && self.cluster.as_deref_mut().is_some_and(|cluster| cluster.groups.gives_way())
            && let Some(job) = self.engine.next_job()
        {
            return Some(Work(Kind::Streams(job)));
        }
        let groups = self.cluster.as_deref_mut().and_then(|cluster| cluster.groups.next_work(now));
        let groups = groups.map(|work| Work(Kind::Groups(work)));
        groups.or_else(|| Some(Work(Kind::Streams(self.engine.next_job()?))))
    }

    /// Handles the result of a job that has run.
    pub fn finish(&mut self, work: Work, now: Timestamp, out: &mut dyn Host) {
        match work.0 {
            Kind::Streams(job) => self.engine.finish(&job, now, out),
            Kind::Groups(work) => {
                if let Some((cluster, cx)) = self.split(now, out) {
                    cluster.groups.finish(work, cx.time, cx.out);
                }
            }
        }
        if let Some((cluster, mut cx)) = self.split(now, out) {
            cluster.resume(&mut cx);
        }
    }

    /// As [`Shard::commit`]: runs all pending disk jobs.
    pub fn commit(&mut self, now: Timestamp, out: &mut dyn Host) {
        self.engine.commit(now, out);
        while let Some((cluster, cx)) = self.split(now, out)
            && let Some(mut work) = cluster.groups.next_work(cx.now)
        {
            work.run();
            self.finish(Work(Kind::Groups(work)), now, out);
        }
    }

    /// As [`Shard::clock_stepped`].
    pub fn clock_stepped(&mut self, step: ClockStep) {
        self.engine.clock_stepped(step);
        if let Some(cluster) = &mut self.cluster {
            step.shift([&mut cluster.since]);
        }
    }

    /// As [`Shard::stop`].
    pub fn stop(&mut self, now: Timestamp, out: &mut dyn Host) {
        if let Some((cluster, mut cx)) = self.split(now, out) {
            cluster.disk_reserve.take().iter_mut().for_each(DiskReserve::release);
            cluster.resume_cut(&mut cx);
            while cluster.enter_lame_duck(&mut cx) {}
            // Former leaders end their pull requests and reject queued work.
            cluster.resume(&mut cx);
            cluster.snapshot_meta(&mut cx);
            // Snapshots spare the next start from replaying entries that the streams' files already hold.
            cluster.compact_all(&mut cx);
            cx.engine.commit(now, cx.out);
            cluster.end_tasks(&mut cx);
            cluster.groups.stop(now, cx.engine.files().parallel_for());
        }
        self.engine.stop(now, out);
    }
}

impl ClusterState {
    fn start(&mut self, cx: &mut ClusterContext<'_>) {
        let mut subjects = self.control.subjects(self.is_meta_shard(), self.own);
        if self.is_meta_shard() {
            subjects.extend([self.relay.subject(), self.lists.subject()].map(str::to_owned));
        } else {
            subjects.extend(
                ["$JSC.SI.>", "$JSC.CI.>", FULL_SUBJECT, self.lists.subject()].map(str::to_owned),
            );
            subjects.extend([
                replica::pull_requests::subject(self.own),
                replica::repair::subject(self.own),
            ]);
        }
        // A client never receives its own messages, yet this server answers its own clients: use a separate client id.
        let (system, client) = (&self.settings.system_account, cx.engine.next_id(ClientId));
        for subject in &subjects {
            cx.out.subscribe(system, client, subject, None, Target::Cluster);
        }
        cx.out.subscribe(
            system,
            client,
            &self.shards.subject(self.shard.index),
            None,
            Target::Forwarded,
        );
        if self.is_meta_shard() {
            self.disk_reserve = Some(self.settings.disk_reserve(cx.engine));
            self.start_meta(cx);
            self.start_control(cx);
        }
    }

    /// Handles the groups' events, and applies a bounded number of committed entries.
    fn resume(&mut self, cx: &mut ClusterContext<'_>) {
        let mut left = MAX_APPLIED_PER_TURN;
        loop {
            while let Some((id, events)) = self.groups.take_event() {
                self.events(id, events, cx);
            }
            self.resume_cut(cx);
            let next = self.next_ready(cx.engine).filter(|_| left > 0);
            let Some(id) = next else { break };
            self.next_to_apply = id.next();
            let mut is_whole = true;
            while left > 0
                && self.can_apply(id, cx.engine)
                && let Some(record) = self.groups.take_committed(id)
            {
                left = left.saturating_sub(record.entry.entries.len().max(1));
                is_whole = self.apply(id, &record, cx);
                if cx.out.is_turn_over() {
                    left = 0;
                }
            }
            if is_whole {
                self.groups.applied(id, cx.time, cx.out);
                self.compact_if_long(id, cx);
                if self
                    .stream_replicas
                    .get(&id)
                    .is_some_and(|replica| replica.progress.current_at.is_none())
                {
                    // Readers wait for this.
                    self.update_replica_status(id, cx);
                }
            }
            self.forget_sent_replies(id, cx.engine);
        }
        self.follow_assignments(cx);
    }

    /// Does the work that is deferred until all input of the turn has been received.
    fn end_turn(&mut self, cx: &mut ClusterContext<'_>) {
        self.end_tasks(cx);
        self.resume(cx);
        self.resume_stalled(cx);
        self.run_control(cx);
        self.propose_changes(cx);
        self.shards
            .shared
            .groups
            .set(self.shard.index, self.stream_replicas.len() + self.consumers.len());
        if self.is_meta_shard() {
            self.share_meta_state(cx);
        }
    }

    fn next_ready(&self, engine: &Shard) -> Option<GroupId> {
        self.groups.ready(self.next_to_apply).find(|id| self.can_apply(*id, engine))
    }

    /// Checks that replicas, their groups and the engine's streams agree with each other.
    fn check_invariants(&self, engine: &Shard) {
        let streams = self
            .stream_replicas
            .iter()
            .map(|(group, replica)| (group, AssetId::Stream(replica.stream)));
        let consumers =
            self.consumers.iter().map(|(group, replica)| (group, replica.consumer.into()));
        for (group, asset) in streams.chain(consumers) {
            assert_eq!(self.groups_of.get(&asset), Some(group), "the group of a replica");
        }
        assert_eq!(
            self.groups_of.len(),
            self.stream_replicas.len() + self.consumers.len(),
            "replicas"
        );
        for (group, replica) in &self.stream_replicas {
            assert!(engine.stream(replica.stream).is_some(), "{} has no stream", replica.label());
            let is_resumed = replica.progress.is_idle() || self.replication.stalled.contains(group);
            assert!(
                is_resumed || replica.failure.is_some(),
                "{} is never resumed",
                replica.label()
            );
        }
    }

    fn has_events(&self, engine: &Shard) -> bool {
        self.groups.has_events()
            || self.control.has_work()
            || self.has_leader_task()
            || engine.has_events_for_cluster()
            || self.can_review(engine)
            || self.next_ready(engine).is_some()
            || self.can_resume(engine)
            || self.can_send_catch_ups(engine)
    }

    fn next_deadline(&self) -> Option<Timestamp> {
        let steady = [
            self.groups.deadline(),
            Some(self.control.deadline()),
            self.relay.deadline(),
            self.lists.deadline(),
            (!self.is_meta_shard()).then(|| self.replication.deadline()),
            self.unused.values().min().copied(),
        ];
        let steady = steady.into_iter().flatten().min();
        let steady = steady.map(|time| self.since.saturating_add(time));
        [steady, self.groups.log_deadline()].into_iter().flatten().min()
    }

    fn tick(&mut self, cx: &mut ClusterContext<'_>) {
        // A new entry tells followers what is committed, and saves a heartbeat.
        self.end_turn(cx);
        self.groups.tick(cx.time, cx.now, cx.out);
        self.resume(cx);
        self.tick_control(cx);
        if self.is_meta_shard() {
            self.tick_meta(cx);
            self.tick_lists(cx);
            self.relay.tick(cx.time, cx.out);
        } else {
            self.watch_replicas(cx);
            self.tick_unused(cx);
        }
    }

    /// Dispatches an event, a request or a response from another server.
    fn on_message(&mut self, message: &Incoming, cx: &mut ClusterContext<'_>) {
        let Ok(subject) = std::str::from_utf8(&message.subject) else { return };
        if self.relay.forward_reply(message, cx.time, cx.out)
            || self.control_message(subject, message, cx)
        {
            return;
        }
        if subject == FULL_SUBJECT {
            return self.record_full_server(&message.payload, cx);
        }
        if self.lists.is_for(subject) {
            self.control.requests.iter_mut().for_each(|it| it.received(subject, &message.payload));
            return self.listed(message, cx);
        }
        if subject.starts_with(replica::pull_requests::PREFIX) {
            return self.requests_shared(&message.payload);
        }
        if !self.catch_up_message(subject, message, cx) {
            self.info_requested(subject, message, cx);
        }
    }
}
