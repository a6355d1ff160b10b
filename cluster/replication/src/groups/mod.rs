//! The RAFT groups of which this server is a member: their messages, their logs, and their
//! committed entries.
//!
//! [`Groups`] runs each group's engine, and passes the engine's effects to the group's
//! [`Transport`], log and owner. The *owner* is the replica or meta state that applies the group's
//! entries. Other threads write the logs ([`WorkQueue`]).
//!
//! Invariant: every open group is scheduled for its engine's deadline, unless the group is waiting
//! for its turn to hold an election.

pub mod cluster_id;
mod effects;
mod event;
mod failed_logs;
mod group;
pub mod handle;
mod held_logs;
pub mod job;
mod lifecycle;
mod log_jobs;
mod log_senders;
mod messages;
pub mod partners;
pub mod successors;
pub mod transport;
mod unapplied;
mod work_queue;

use crate::facts::ClusterFacts;
use crate::peer_windows::PeerWindows;
use crate::write_budget::Ticket;
use crate::write_budget::WriteBudget;
use bytes::Bytes;
use cluster_id::ClusterId;
use cluster_meta::nodes::Nodes;
use cluster_raft::Parameters;
use cluster_raft::storage::GroupLog;
use cluster_raft::types::{Entry, EntryKind, Index, LogRead, PeerId, Record, Term};
use cluster_raft::{Input, Raft, RaftError};
pub use event::GroupEvent;
use failed_logs::FailedLogs;
use group::{Group, MAX_BYTES_OVER_BUDGET, UnopenedGroup};
use held_logs::HeldLogs;
use jetstream::shard::{GroupId, Host};
use jetstream_store::memory_budget::MemoryBudget;
use jetstream_util::time::{Instant, Now, Time};
pub use lifecycle::Files;
use log_senders::LogSenders;
use partners::{Partners, Suspicion};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use work_queue::WorkQueue;

/// The limit on the bytes of a group's unwritten entries. Above the limit, a follower drops new
/// entries and a leader proposes nothing, until the log has caught up.
const MAX_UNWRITTEN_BYTES: usize = 32 << 20;
/// The maximum bytes to read from a log at once.
const READ_BYTES: usize = 1 << 20;
/// How long a group's turn to hold an election lasts. A group without a quorum must not keep all
/// other groups waiting.
pub(super) const MAX_ELECTION: Time = Time::from_secs(5);
/// The placeholder peer id for log reads that this server makes for itself.
const SELF: PeerId = PeerId([0; 8]);

/// The RAFT groups of one shard, with their engines, logs and transports.
#[derive(Default)]
pub struct Groups {
    /// The system account.
    account: Arc<str>,
    groups: BTreeMap<GroupId, Group>,
    opening: BTreeMap<GroupId, UnopenedGroup>,
    due: BTreeSet<(Time, GroupId)>,
    logs_due: BTreeSet<(Instant, GroupId)>,
    failed: FailedLogs,
    /// See [`Groups::take_active`].
    active: BTreeSet<GroupId>,
    work: WorkQueue,
    held: HeldLogs,
    budget: Arc<WriteBudget>,
    /// The groups whose logs are waiting for the write budget, in the order in which the budget
    /// will be granted.
    awaiting_budget: VecDeque<(Ticket, GroupId)>,
    senders: LogSenders,
    events: VecDeque<(GroupId, GroupEvent)>,
    /// The groups with committed entries that have not been handed to their owners.
    ready: BTreeSet<GroupId>,

    partners: Partners,
    /// Groups whose timers have stopped since the last call to [`Groups::take_suspects`].
    leaderless: Vec<GroupId>,
    /// See [`Groups::distrust_logs`].
    is_old_copy: bool,
    /// The Go servers.
    go_servers: BTreeSet<PeerId>,
    /// See [`Nodes::our_servers`].
    our_servers: BTreeSet<PeerId>,

    cluster_id: Option<ClusterId>,
    /// The last round of the memory budget in which the logs have released their caches.
    memory_round: u64,
    /// See [`Thresholds`](crate::settings::Thresholds).
    large_record_bytes: usize,
}

impl Groups {
    /// Creates the groups of the shard that `facts` describes. `shard` identifies the shard to its peers.
    pub fn new(facts: &ClusterFacts, shard: u64) -> Groups {
        Groups {
            account: facts.settings.system_account.as_str().into(),
            partners: Partners::new(shard),
            budget: facts.shared.write_budget.clone(),
            senders: LogSenders::new(PeerWindows::new(facts.shared.windows.clone(), facts.since)),
            large_record_bytes: facts.settings.thresholds.large_record_bytes,
            ..Groups::default()
        }
    }

    /// Panics unless the queues agree with the groups.
    pub fn check_invariants(&self) {
        for (id, group) in &self.groups {
            let is_scheduled = self.due.contains(&(group.deadline, *id));
            assert!(is_scheduled || group.deadline == Time::MAX, "{id:?} has no timer");
            let is_log_scheduled = |at| self.logs_due.contains(&(at, *id));
            assert!(group.log_deadline.is_none_or(is_log_scheduled), "{id:?} has no log timer");
            group.unapplied.check_invariants();
        }
        self.failed.check_invariants();
        self.work.check_invariants();
        for id in &self.ready {
            assert!(self.groups.contains_key(id), "{id:?} has committed entries, but is gone");
        }
    }

    /// Returns whether a group is open, or its log is being opened.
    pub fn contains(&self, id: GroupId) -> bool {
        self.groups.contains_key(&id) || self.opening.contains_key(&id)
    }

    /// Returns the flow control windows, which log catch-ups share with store catch-ups.
    pub fn windows(&self) -> &PeerWindows {
        self.senders.windows()
    }

    /// Records that a disk error has stopped the replica that applies a group's log.
    pub(crate) fn set_broken(&mut self, id: GroupId) {
        self.failed.set_broken(id);
    }

    /// Returns whether a disk error has stopped a group until the server restarts.
    pub fn needs_restart(&self) -> bool {
        self.failed.has_broken()
    }

    /// Returns whether the log of any group has failed.
    pub fn has_failed_logs(&self) -> bool {
        !self.failed.is_empty()
    }

    /// Returns whether a group's log has failed. This server then cannot tell whether the other
    /// members have a leader.
    pub fn has_failed_log(&self, id: GroupId) -> bool {
        self.failed.contains(id)
    }

    /// See [`Raft::is_isolated_leader`].
    pub fn is_isolated_leader(&self, id: GroupId, now: Time) -> bool {
        self.raft(id).is_some_and(|raft| raft.is_isolated_leader(now))
    }

    /// Takes the groups that have had any activity other than heartbeats since the last call.
    pub(crate) fn take_active(&mut self) -> BTreeSet<GroupId> {
        std::mem::take(&mut self.active)
    }

    /// Lets the groups that follow `server` campaign, because `server` has become unreachable.
    pub fn server_lost(&mut self, server: PeerId, now: Time, out: &mut dyn Host) {
        self.partners.server_lost(server);
        let follows = |id: &GroupId| self.raft(*id).and_then(Raft::leader) == Some(server);
        for id in self.awake().filter(follows).collect::<Vec<_>>() {
            self.step(id, Input::Unreachable(server), now, out);
        }
    }

    /// Returns the groups that have running timers: every group that is open, not quiescent, and
    /// not waiting for its turn to hold an election.
    pub fn awake(&self) -> impl Iterator<Item = GroupId> {
        self.due.iter().map(|(_, id)| *id)
    }

    /// Updates the groups after a change to the known servers. From now on, groups with a Go server
    /// use no protocol extensions.
    pub fn follow_servers(&mut self, nodes: &Nodes) {
        self.our_servers = nodes.our_servers();
        let go_servers = nodes.go_servers();
        if !go_servers.is_subset(&self.go_servers) {
            self.partners.suspect_all();
        }
        self.go_servers = go_servers;
    }

    /// Returns the cluster id of the meta group. Returns `None` before the group has an id, and on
    /// a stream shard.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.cluster_id
    }

    /// Returns whether this server belongs to a cluster with another id than `id`.
    pub fn is_foreign(&self, id: ClusterId) -> bool {
        self.cluster_id.is_some_and(|own| own != id)
    }

    /// Sets the cluster id that the meta group's requests carry. Call this only on the meta shard.
    pub fn set_cluster_id(&mut self, id: Option<ClusterId>) {
        self.cluster_id = id;
        self.groups.values_mut().for_each(|group| group.transport.set_cluster_id(id));
    }

    /// Returns a Go server that is a member of a group or is assigned to the group, if any.
    pub fn go_server_in(&self, id: GroupId) -> Option<PeerId> {
        let assigned = self.groups.get(&id).map_or(&[][..], |group| &group.origin.0.assigned);
        self.peers(id).iter().chain(assigned).copied().find(|peer| self.go_servers.contains(peer))
    }

    /// Returns the subject on which other shards send heartbeats for
    /// [`Groups::heartbeat_received`].
    pub fn heartbeat_subject(&self) -> String {
        self.partners.subject()
    }

    /// Handles a message on the [`Groups::heartbeat_subject`].
    pub fn heartbeat_received(&mut self, payload: &[u8], now: Time) {
        self.partners.received(payload, now);
    }

    /// Takes the groups that were found since the last call and may need to be woken. These are
    /// quiescent groups and groups without a leader.
    pub(crate) fn take_suspects(&mut self) -> Vec<(GroupId, Suspicion)> {
        let mut suspects = self.partners.take_suspects();
        suspects.extend(self.leaderless.drain(..).map(|id| (id, Suspicion::Orphaned)));
        suspects
    }

    /// Wakes a quiescent group if the suspicion `why` proves true. If the group was woken or has no
    /// live leader, it may hold elections for [`MAX_ELECTION`]. Returns whether the group may hold
    /// elections.
    pub fn wake(&mut self, id: GroupId, why: Suspicion, now: Time, out: &mut dyn Host) -> bool {
        let elects = self.call(id, now, out, |raft, effects| {
            let wakes = raft.is_orphaned(now) || (why == Suspicion::Differs && raft.is_quiescent());
            if wakes {
                raft.wake(now, effects);
            }
            wakes || !raft.has_live_leader(now)
        });
        if elects != Some(true) {
            return false;
        }

        let Some(group) = self.groups.get_mut(&id) else { return false };
        group.elects_until = now + MAX_ELECTION;
        true
    }

    /// Sets the sync interval of a group's log; see [`GroupLog::set_sync_interval`]. Returns
    /// whether the interval changed.
    pub(crate) fn set_sync_interval(
        &mut self,
        id: GroupId,
        interval: Option<Time>,
        now: Now,
    ) -> bool {
        let Some(group) = self.groups.get_mut(&id) else { return false };
        let is_change = group.log.set_sync_interval(interval, now);
        if is_change {
            group.record_log_deadline(id, &mut self.logs_due);
        }
        is_change
    }

    /// See [`Raft::set_loss_notice`].
    pub(crate) fn set_loss_notice(&mut self, id: GroupId, operation: Option<&'static [u8]>) {
        if let Some(group) = self.groups.get_mut(&id) {
            group.raft.set_loss_notice(operation);
        }
    }

    /// See [`Raft::set_unfit`].
    pub(crate) fn set_unfit(&mut self, id: GroupId, is_unfit: bool) {
        if let Some(group) = self.groups.get_mut(&id) {
            group.raft.set_unfit(is_unfit);
        }
    }

    /// Returns the number of a group's entries that are not committed yet.
    pub(crate) fn uncommitted(&self, id: GroupId) -> u64 {
        self.raft(id).map_or(0, |raft| raft.last().index.0.saturating_sub(raft.progress().0.0))
    }

    /// Returns the index of the last entry that was handed to the group's owner.
    pub fn handed_over(&self, id: GroupId) -> Index {
        self.groups.get(&id).map(|group| group.unapplied.handed_over()).unwrap_or_default()
    }

    /// Returns whether a group's log has too many unwritten entries to accept more.
    pub(crate) fn is_congested(&self, id: GroupId) -> bool {
        self.groups.get(&id).is_some_and(|group| {
            group.unwritten_bytes > MAX_UNWRITTEN_BYTES
                || (group.unwritten_bytes > MAX_BYTES_OVER_BUDGET && group.is_over_budget())
        })
    }

    /// Frees the caches of the open logs, once in each round of the memory budget.
    #[inline]
    pub fn release_memory(&mut self, memory: &MemoryBudget) {
        let round = memory.rounds();
        if std::mem::replace(&mut self.memory_round, round) == round {
            return;
        }
        // Only logs with a deadline are visited, because a log without a deadline has closed its
        // store.
        for (_, id) in &self.logs_due {
            if let Some(group) = self.groups.get_mut(id) {
                group.log.release_memory();
            }
        }
        memory.record_release();
    }

    /// Returns a group's last applied index, and the number of log entries that a snapshot at that
    /// index would replace. Returns `None` if there are no such entries, or if the owner has not
    /// applied all entries that it was handed.
    pub(crate) fn compactable(&self, id: GroupId) -> Option<(Index, u64)> {
        let group = self.groups.get(&id)?;
        let applied = group.raft.progress().1;
        let start = group.raft.log_start().index;
        let is_exact = applied == group.unapplied.handed_over();
        (is_exact && applied > start).then(|| (applied, applied.0 - start.0))
    }

    /// See [`GroupLog::mark_erased`].
    pub(crate) fn mark_erased(&mut self, id: GroupId) {
        if let Some(group) = self.groups.get_mut(&id) {
            group.log.mark_erased();
        }
    }

    /// Returns the account that carries a group's messages.
    pub fn traffic_account(&self, id: GroupId) -> &str {
        let unopened = self.opening.get(&id).map(|unopened| &unopened.account);
        unopened
            .or_else(|| Some(self.groups.get(&id)?.transport.account()))
            .unwrap_or(&self.account)
    }

    /// Returns the members of a group or, until the group's log is open, the assigned peers.
    pub fn peers(&self, id: GroupId) -> &[PeerId] {
        match self.raft(id) {
            Some(raft) => &raft.members().peers,
            None => self.opening.get(&id).map_or(&[], |unopened| &unopened.config.assigned),
        }
    }

    /// Moves the messages of a group to another account.
    pub(crate) fn move_traffic(
        &mut self,
        id: GroupId,
        account: &str,
        now: Time,
        out: &mut dyn Host,
    ) {
        if let Some(unopened) = self.opening.get_mut(&id) {
            unopened.account = account.into();
        } else if let Some(group) = self.groups.get_mut(&id) {
            group.transport.move_to(account, out);
            self.call(id, now, out, |raft, effects| raft.transport_changed(now, effects));
        }
    }

    /// Returns a group's engine, or `None` while the group's log is not open.
    pub fn raft(&self, id: GroupId) -> Option<&Raft> {
        self.groups.get(&id).map(|group| &group.raft)
    }

    /// Returns a group's log, or `None` while the log is not open.
    pub fn log(&self, id: GroupId) -> Option<&GroupLog> {
        self.groups.get(&id).map(|group| &group.log)
    }

    /// Takes the next event for a group's owner, if any.
    #[inline]
    pub fn take_event(&mut self) -> Option<(GroupId, GroupEvent)> {
        self.events.pop_front()
    }

    /// Returns whether [`Groups::ready`] has any group. This is much cheaper than that search.
    #[inline]
    pub fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Returns the groups with entries to apply, in id order, starting at `first` and wrapping
    /// around.
    pub fn ready(&self, first: GroupId) -> impl Iterator<Item = GroupId> {
        self.ready.range(first..).chain(self.ready.range(..first)).copied()
    }

    /// Returns whether [`Groups::take_event`] has an event.
    #[inline]
    pub fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// Takes a group's next committed entry, or returns `None` if no entry is available in memory.
    /// The owner must apply the entry before taking the next.
    pub fn take_committed(&mut self, id: GroupId) -> Option<Arc<Record>> {
        let group = self.groups.get_mut(&id)?;
        let record = group.unapplied.take();
        group.count_memory();
        if record.is_none() {
            self.ready.remove(&id);
            if let Some((from, through)) = group.unapplied.missing()
                && !group.reads
            {
                group.log.read(LogRead { peer: SELF, from, through, max_bytes: READ_BYTES });
                group.reads = true;
                self.record_work(id);
            }
        }
        record
    }

    /// Tells a group that its owner has applied all entries that were handed over.
    pub fn applied(&mut self, id: GroupId, now: Time, out: &mut dyn Host) {
        if let Some(group) = self.groups.get(&id) {
            let index = group.unapplied.handed_over();
            self.step(id, Input::Applied(index), now, out);
        }
    }

    /// Tells a group which peers its assignment names.
    pub fn assign(&mut self, id: GroupId, peers: &[PeerId], now: Time, out: &mut dyn Host) {
        if let Some(unopened) = self.opening.get_mut(&id) {
            unopened.config.assigned = peers.to_vec();
        }

        let assigned = self.groups.get_mut(&id).map(|group| &mut group.origin.0.assigned);
        let is_change = assigned.is_some_and(|it| std::mem::replace(it, peers.to_vec()) != peers);
        self.call(id, now, out, |raft, effects| {
            raft.assign(peers.to_vec(), now, effects);
            if is_change {
                raft.wake(now, effects);
            }
        });
    }

    /// Proposes operations to a group that this server leads.
    ///
    /// # Errors
    /// Fails if this server does not lead the group in `term`.
    pub fn propose(
        &mut self,
        id: GroupId,
        term: Term,
        operations: Vec<Bytes>,
        now: Time,
        out: &mut dyn Host,
    ) -> Result<(), RaftError> {
        let entries = operations.into_iter().map(|data| Entry { kind: EntryKind::Normal, data });
        let proposed = self.call(id, now, out, |raft, effects| {
            raft.propose(term, entries.collect::<Vec<_>>(), now, effects)
        });
        proposed.unwrap_or(Err(RaftError::Closed))
    }

    /// Returns when [`Groups::tick`] must be called next, if at all.
    #[inline]
    pub fn deadline(&self) -> Option<Time> {
        let due = self.due.first().map(|(at, _)| *at);
        [due, self.partners.deadline(), self.senders.deadline()].into_iter().flatten().min()
    }

    /// Returns the earliest time at which a log needs a job even without new writes or reads.
    #[inline]
    pub fn log_deadline(&self) -> Option<Instant> {
        let due = self.logs_due.first().map(|(at, _)| *at);
        due.into_iter().chain(self.held.gathering.deadline()).min()
    }

    /// Runs the timers that are due.
    pub fn tick(&mut self, parameters: &Parameters, now: Time, clocks: Now, out: &mut dyn Host) {
        self.partners.tick(&self.account, parameters, now, out);
        self.senders.stop_silent(now);
        self.send_admitted(now, out);

        let mut served = 0;
        while let Some((at, id)) = self.due.first().copied()
            && at <= now
            && !out.is_turn_over_after(served)
        {
            served += 1;
            if let Some(group) = self.groups.get_mut(&id).filter(|it| it.awaits_election(now)) {
                group.deadline = Time::MAX;
                self.due.pop_first();
                self.leaderless.push(id);
                continue;
            }

            self.step(id, Input::Time, now, out);
            if self.due.contains(&(at, id)) {
                // The group asks to be called again immediately. Let the other groups run first.
                self.due.remove(&(at, id));
                let later = now + Time::from_millis(1);
                self.due.insert((later, id));
                if let Some(group) = self.groups.get_mut(&id) {
                    group.deadline = later;
                }
            }
        }

        while let Some((at, id)) = self.logs_due.first().copied()
            && at <= clocks.steady
        {
            self.logs_due.pop_first();
            if let Some(group) = self.groups.get_mut(&id) {
                group.log_deadline = None;
            }
            self.record_work(id);
        }
    }
}
