//! JetStream of one server, alone or in a cluster (spec 08b, spec 10a; CLUSTER.md).
//!
//! [`Member`] wraps one shard's [`JetStream`] engine, and is driven the same way. In a cluster it connects that engine
//! to the other servers: the meta group decides which streams and consumers exist and which servers host them, and
//! this server runs those assigned to it.
//!
//! - [`shards`]: one shard runs the meta group, the others the streams;
//! - [`groups`]: the RAFT groups that the server is in;
//! - [`traffic`]: the account that carries their messages;
//! - [`meta`]: the meta group, which agrees on the assignments;
//! - [`strangers`]: the meta group of another cluster behind a wrong route;
//! - [`control`]: requests that change assignments, and how each server carries out the changes;
//! - [`streams`]: replicated streams;
//! - [`consumers`]: replicated consumers;
//! - [`proposing`], [`applying`]: how their changes enter the log, and how committed entries are applied;
//! - [`compaction`]: snapshots that replace those logs;
//! - [`catching_up`]: messages that a replica fetches from its leader's store;
//! - [`repair`]: messages that a replica has lost, and the scrub that finds them;
//! - [`pull_requests`]: pull requests across a leader change;
//! - [`watching`]: periodic checks of all replicas;
//! - [`requests`]: which server answers which request;
//! - [`relay`]: how requests of clients reach the other servers, and answers come back;
//! - [`lists`]: gathering info from other servers for stream and consumer lists.
//! - [`remote_consumers`]: the same for the consumers in a backup.
//!
//! Servers communicate only by NATS messages. Nothing here has a thread or a socket: a whole cluster
//! runs in one test.

mod applying;
mod catching_up;
mod compaction;
mod consumers;
mod control;
mod groups;
mod lists;
mod meta;
mod proposing;
mod pull_requests;
mod relay;
mod remote_consumers;
mod repair;
mod requests;
mod settings;
mod shards;
mod strangers;
mod streams;
#[cfg(test)]
mod tests;
mod traffic;
mod unapplied;
mod watching;
mod work;

pub use compaction::Compaction;
pub use control::{DegradedStream, GroupReport, HealthCheck, MetaReport, PeerReport};
pub use meta::MetaCompaction;
pub use repair::{RepairCounts, Scrub};
pub use settings::Settings;
pub use shards::{Order, Shared};
pub use work::Work;

use crate::meta::nodes::{Nodes, peer_id};
use crate::raft::Time;
use crate::raft::types::PeerId;
use consumers::ConsumerCopy;
use control::Control;
use groups::Groups;
use jetstream::clock::ClockStep;
use jetstream::random::Random;
use jetstream::server::{
    ClientId, Closing, Incoming, JetStream, Outside, Requester, Shard, Target,
};
use jetstream::time::Timestamp;
use lists::Lists;
use meta::Meta;
use relay::Relay;
use shards::Shards;
use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use streams::Copy;
use watching::Replication;
use work::Kind;

/// One shard of a server's JetStream. See the module.
pub struct Member {
    engine: JetStream,
    cluster: Option<Box<Cluster>>,
}

/// The state that a shard of a clustered server keeps besides its engine.
struct Cluster {
    settings: Settings,
    shard: Shard,
    shards: Shards,
    own: PeerId,
    /// The wall-clock time at which the monotonic clock was zero.
    since: Timestamp,
    random: Random,
    groups: Groups,
    meta: Meta,
    control: Control,
    nodes: Nodes,
    strangers: strangers::Strangers,
    relay: Relay,
    lists: Lists,
    /// The local replicas of streams, by group id.
    copies: BTreeMap<u64, Copy>,
    /// The same for consumers.
    consumers: BTreeMap<u64, ConsumerCopy>,
    /// Group ids, by the engine's id of the stream or consumer.
    groups_of: BTreeMap<u64, u64>,
    replication: Replication,
    /// The group from which on entries are applied next, so that groups take turns.
    next_to_apply: u64,
    /// Inactive consumers, and when to request their deletion again.
    unused: BTreeMap<u64, Time>,
}

/// The context of one call from the driver.
struct Turn<'a> {
    engine: &'a mut JetStream,
    now: Timestamp,
    /// Monotonic time.
    time: Time,
    out: &'a mut dyn Outside,
}

/// Operations that are applied in one turn.
const APPLIED_AT_ONCE: usize = 2_048;

/// Whether a loop that has served so many entries or groups must leave the rest for the next turn. It serves some
/// however late it is, and seldom reads the clock.
fn is_over_after(served: usize, out: &dyn Outside) -> bool {
    const BETWEEN_LOOKS: usize = if cfg!(test) { 2 } else { 64 };
    served > 0 && served.is_multiple_of(BETWEEN_LOOKS) && out.is_turn_over()
}

impl Deref for Member {
    type Target = JetStream;

    fn deref(&self) -> &JetStream {
        &self.engine
    }
}

impl DerefMut for Member {
    fn deref_mut(&mut self) -> &mut JetStream {
        &mut self.engine
    }
}

impl Member {
    /// A standalone server.
    pub fn alone(engine: JetStream) -> Member {
        Member { engine, cluster: None }
    }

    /// Makes this shard part of a cluster member. The engine must already know its accounts, and the meta shard must
    /// join first.
    pub fn join_cluster(
        &mut self,
        settings: Settings,
        shared: Arc<Shared>,
        seed: u64,
        now: Timestamp,
        out: &mut dyn Outside,
    ) {
        let (own, shard) = (peer_id(&settings.server_name), self.engine.shard());
        let mut random = Random::new(seed);
        let groups = Groups::new(&settings.system_account, shared.journal.clone());
        let relay = Relay::new(&settings, &mut random);
        let lists = Lists::new(&mut random);
        let control = Control::new(&settings, &mut random);
        let mut nodes = Nodes::default();
        nodes.insert(settings.own_node());
        let cluster = Cluster {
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
            strangers: strangers::Strangers::default(),
            relay,
            lists,
            copies: BTreeMap::new(),
            consumers: BTreeMap::new(),
            groups_of: BTreeMap::new(),
            replication: Replication::default(),
            next_to_apply: 0,
            unused: BTreeMap::new(),
        };
        self.cluster = Some(Box::new(cluster));
        if let Some((cluster, mut turn)) = self.split(now, out) {
            cluster.start(&mut turn);
        }
    }

    /// Call after each change to the engine's accounts. Otherwise an account that is removed and added again between
    /// two ticks would keep groups whose streams are closed.
    pub fn accounts_changed(&mut self, now: Timestamp, out: &mut dyn Outside) {
        if let Some((cluster, mut turn)) = self.split(now, out) {
            cluster.tick_accounts(&mut turn);
        }
    }

    /// As [`JetStream::remove_account_part`]. The account's groups stop before its streams.
    pub fn remove_account_part(
        &mut self,
        name: &str,
        now: Timestamp,
        out: &mut dyn Outside,
    ) -> Option<Closing> {
        if let Some((cluster, mut turn)) = self.split(now, out)
            && cluster.leave_account_groups(name, &mut turn)
        {
            return Some(Closing::default());
        }
        let closing = self.engine.remove_account_part(name, now, out);
        if closing.is_none() {
            self.accounts_changed(now, out);
        }
        closing
    }

    /// Transfers leadership of all groups, for a shutdown or lame duck mode. The replicas keep running. Returns whether
    /// some groups are left, for later turns or further calls.
    pub fn enter_lame_duck(&mut self, now: Timestamp, out: &mut dyn Outside) -> bool {
        self.split(now, out).is_some_and(|(cluster, mut turn)| cluster.enter_lame_duck(&mut turn))
    }

    /// Sets whether this server extends its hub's domain, as a leafnode connection of the system account has shown.
    /// For the meta shard.
    pub fn set_extends_domain(&mut self, extends: bool, now: Timestamp, out: &mut dyn Outside) {
        if let Some((cluster, mut turn)) = self.split(now, out) {
            cluster.observe_meta(extends, &mut turn);
        }
    }

    /// Keeps this server from leading the streams and consumers of an account, after a delay. `None` lets it
    /// lead them again.
    pub fn observe_account(
        &mut self,
        account: &str,
        delay: Option<Time>,
        now: Timestamp,
        out: &mut dyn Outside,
    ) {
        if let Some((cluster, mut turn)) = self.split(now, out) {
            cluster.observe_account(account, delay, &mut turn);
        }
    }

    /// Why this server has left the cluster's JetStream: it was removed, or another one has its name.
    pub fn disabled_reason(&self) -> Option<&str> {
        self.cluster.as_ref()?.disabled_reason()
    }

    /// The cluster's state, if this is the meta shard.
    fn meta_shard(&self) -> Option<&Cluster> {
        self.cluster.as_deref().filter(|cluster| cluster.is_meta_shard())
    }

    fn split<'a>(
        &'a mut self,
        now: Timestamp,
        out: &'a mut dyn Outside,
    ) -> Option<(&'a mut Cluster, Turn<'a>)> {
        let cluster = self.cluster.as_deref_mut()?;
        let time = now.saturating_since(cluster.since);
        Some((cluster, Turn { engine: &mut self.engine, now, time, out }))
    }

    /// As [`JetStream::received`].
    pub fn received(
        &mut self,
        target: Target,
        account: &str,
        message: Incoming,
        requester: &dyn Requester,
        now: Timestamp,
        out: &mut dyn Outside,
    ) {
        let Some((cluster, mut turn)) = self.split(now, out) else {
            return self.engine.received(target, account, message, requester, now, out);
        };
        match target {
            Target::Group(id) => {
                let Incoming { subject, reply, payload, .. } = &message;
                if !cluster.refuses_forwarded(id, &message, &mut turn)
                    && !cluster.ignores_stranger(id, &message, &mut turn)
                {
                    cluster.groups.received(id, subject, reply, payload, turn.time, turn.out);
                }
            }
            Target::Cluster => cluster.heard(&message, &mut turn),
            Target::Api => cluster.request(account, message, requester, &mut turn),
            Target::Forwarded => cluster.forwarded(&message, &mut turn),
            // A stream on `$NRG.>` would store its own replication, and replicate that again without end.
            Target::Publish(_) if message.subject.starts_with(b"$NRG.") => return,
            // Changes caused by these messages are proposed at the end of the turn.
            _ => return turn.engine.received(target, account, message, requester, now, turn.out),
        }
        cluster.go_on(&mut turn);
    }

    /// As [`JetStream::start_commit`].
    pub fn start_commit(&mut self, now: Timestamp, out: &mut dyn Outside) {
        if let Some((cluster, mut turn)) = self.split(now, out) {
            cluster.end_turn(&mut turn);
        }
        self.engine.start_commit(now, out);
    }

    /// Counters of repairs and the scrub; `None` on a single server.
    pub fn repair_counts(&self) -> Option<RepairCounts> {
        self.cluster.as_ref().map(|cluster| cluster.replication.repairs)
    }

    /// As [`JetStream::debug_check`], with the invariants of the shard's replicas.
    pub fn debug_check(&self) {
        self.engine.debug_check_with(|| {
            self.cluster.iter().for_each(|cluster| cluster.check_invariants(&self.engine));
        });
    }

    /// As [`JetStream::has_work`].
    pub fn has_work(&self) -> bool {
        let has_news = |cluster: &Cluster| cluster.has_news(&self.engine);
        self.engine.has_work() || self.cluster.as_deref().is_some_and(has_news)
    }

    /// As [`JetStream::work`].
    pub fn work(&mut self, now: Timestamp, out: &mut dyn Outside) {
        self.engine.work(now, out);
        if let Some((cluster, mut turn)) = self.split(now, out) {
            cluster.review_streams(&mut turn);
            cluster.send_catch_ups(&mut turn);
            cluster.end_turn(&mut turn);
        }
    }

    /// As [`JetStream::next_deadline`].
    pub fn next_deadline(&self) -> Option<Timestamp> {
        let own = self.engine.next_deadline();
        let of_cluster = self.cluster.as_deref().and_then(Cluster::next_deadline);
        [own, of_cluster].into_iter().flatten().min()
    }

    /// As [`JetStream::tick`].
    pub fn tick(&mut self, now: Timestamp, out: &mut dyn Outside) {
        self.engine.tick(now, out);
        if let Some((cluster, mut turn)) = self.split(now, out) {
            cluster.tick(&mut turn);
        }
    }

    /// Whether [`Member::next_job`] has a job.
    pub fn has_jobs(&self) -> bool {
        let has_work = |cluster: &Cluster| cluster.groups.has_work();
        self.engine.has_jobs() || self.cluster.as_deref().is_some_and(has_work)
    }

    /// The next job. The caller runs it on any thread, then passes it to [`Member::finish`].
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
    pub fn finish(&mut self, work: Work, now: Timestamp, out: &mut dyn Outside) {
        match work.0 {
            Kind::Streams(job) => self.engine.finish(&job, now, out),
            Kind::Groups(work) => {
                if let Some((cluster, turn)) = self.split(now, out) {
                    cluster.groups.finish(work, turn.time, turn.out);
                }
            }
        }
        if let Some((cluster, mut turn)) = self.split(now, out) {
            cluster.go_on(&mut turn);
        }
    }

    /// As [`JetStream::commit`]: runs all pending disk jobs.
    pub fn commit(&mut self, now: Timestamp, out: &mut dyn Outside) {
        self.engine.commit(now, out);
        while let Some((cluster, turn)) = self.split(now, out)
            && let Some(mut work) = cluster.groups.next_work(turn.now)
        {
            work.run();
            self.finish(Work(Kind::Groups(work)), now, out);
        }
    }

    /// As [`JetStream::clock_stepped`].
    pub fn clock_stepped(&mut self, step: ClockStep) {
        self.engine.clock_stepped(step);
        if let Some(cluster) = &mut self.cluster {
            step.shift([&mut cluster.since]);
        }
    }

    /// As [`JetStream::stop`].
    pub fn stop(&mut self, now: Timestamp, out: &mut dyn Outside) {
        if let Some((cluster, mut turn)) = self.split(now, out) {
            cluster.resume_cut(&mut turn);
            while cluster.enter_lame_duck(&mut turn) {}
            // Former leaders end their pull requests and reject queued work.
            cluster.go_on(&mut turn);
            cluster.snapshot_meta(&mut turn);
            // Snapshots spare the next start from replaying entries that the streams' files already hold.
            cluster.compact_all(&mut turn);
            turn.engine.commit(now, turn.out);
            cluster.end_snapshots(&mut turn);
            cluster.groups.stop(now, &turn.engine.spread());
        }
        self.engine.stop(now, out);
    }
}

impl Cluster {
    fn start(&mut self, turn: &mut Turn<'_>) {
        let mut subjects = self.control.subjects(self.is_meta_shard(), self.own);
        if self.is_meta_shard() {
            subjects.extend([self.relay.subject(), self.lists.subject()].map(str::to_owned));
        } else {
            subjects.extend(["$JSC.SI.>", "$JSC.CI.>", self.lists.subject()].map(str::to_owned));
            subjects.extend([pull_requests::subject(self.own), repair::subject(self.own)]);
        }
        // A client never receives its own messages, yet this server answers its own clients: use a separate client id.
        let (system, client) = (&self.settings.system_account, ClientId(turn.engine.next_id()));
        for subject in &subjects {
            turn.out.subscribe(system, client, subject, None, Target::Cluster);
        }
        turn.out.subscribe(
            system,
            client,
            &self.shards.subject(self.shard.index),
            None,
            Target::Forwarded,
        );
        if self.is_meta_shard() {
            self.start_meta(turn);
            self.start_control(turn);
        }
    }

    /// Handles the groups' events, and applies a bounded number of committed entries.
    fn go_on(&mut self, turn: &mut Turn<'_>) {
        let mut left = APPLIED_AT_ONCE;
        loop {
            while let Some((id, news)) = self.groups.take_news() {
                self.news(id, news, turn);
            }
            self.resume_cut(turn);
            let next = self.next_ready(turn.engine).filter(|_| left > 0);
            let Some(id) = next else { break };
            self.next_to_apply = id + 1;
            let mut is_whole = true;
            while left > 0
                && self.can_apply(id, turn.engine)
                && let Some(record) = self.groups.take_committed(id)
            {
                left = left.saturating_sub(record.entry.entries.len().max(1));
                is_whole = self.apply(id, &record, turn);
                if turn.out.is_turn_over() {
                    left = 0;
                }
            }
            if is_whole {
                self.groups.applied(id, turn.time, turn.out);
                self.compact_if_long(id, turn);
            }
            self.forget_sent_replies(id, turn.engine);
        }
        self.follow_assignments(turn);
    }

    /// Does the work that is deferred until all input of the turn has been received.
    fn end_turn(&mut self, turn: &mut Turn<'_>) {
        self.end_snapshots(turn);
        self.go_on(turn);
        self.resume_stalled(turn);
        self.run_control(turn);
        self.propose_changes(turn);
        self.shards.shared.groups.set(self.shard.index, self.copies.len() + self.consumers.len());
        if self.is_meta_shard() {
            self.share_meta_state(turn);
        }
    }

    fn next_ready(&self, engine: &JetStream) -> Option<u64> {
        self.groups.ready(self.next_to_apply).find(|id| self.can_apply(*id, engine))
    }

    /// Checks that replicas, their groups and the engine's streams agree with each other.
    fn check_invariants(&self, engine: &JetStream) {
        let streams = self.copies.iter().map(|(group, copy)| (group, copy.stream));
        let consumers = self.consumers.iter().map(|(group, copy)| (group, copy.consumer));
        for (group, asset) in streams.chain(consumers) {
            assert_eq!(self.groups_of.get(&asset), Some(group), "the group of a replica");
        }
        assert_eq!(self.groups_of.len(), self.copies.len() + self.consumers.len(), "replicas");
        for (group, copy) in &self.copies {
            assert!(engine.stream(copy.stream).is_some(), "{} has no stream", copy.label());
            let is_resumed = copy.progress.is_idle() || self.replication.stalled.contains(group);
            assert!(is_resumed || copy.failure.is_some(), "{} is never resumed", copy.label());
        }
    }

    fn has_news(&self, engine: &JetStream) -> bool {
        self.groups.has_news()
            || self.control.has_work()
            || self.has_chore_to_do()
            || engine.has_news_for_cluster()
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

    fn tick(&mut self, turn: &mut Turn<'_>) {
        // A new entry tells followers what is committed, and saves a heartbeat.
        self.end_turn(turn);
        self.groups.tick(turn.time, turn.now, turn.out);
        self.go_on(turn);
        self.tick_control(turn);
        if self.is_meta_shard() {
            self.tick_meta(turn);
            self.tick_lists(turn);
            self.relay.tick(turn.time, turn.out);
        } else {
            self.watch_replicas(turn);
            self.tick_unused(turn);
        }
    }

    /// Dispatches an event, a request or a response from another server.
    fn heard(&mut self, message: &Incoming, turn: &mut Turn<'_>) {
        let Ok(subject) = std::str::from_utf8(&message.subject) else { return };
        if self.relay.pass_answer(message, turn.time, turn.out)
            || self.control_message(subject, message, turn)
        {
            return;
        }
        if self.lists.is_for(subject) {
            self.control.requests.iter_mut().for_each(|it| it.received(subject, &message.payload));
            return self.listed(message, turn);
        }
        if subject.starts_with(pull_requests::PREFIX) {
            return self.requests_shared(&message.payload);
        }
        if !self.catch_up_message(subject, message, turn) {
            self.asked_for_info(subject, message, turn);
        }
    }
}
