//! The RAFT groups of which this server is a member: their messages, their logs, and their
//! committed entries.
//!
//! [`Groups`] runs each group's engine, and passes the engine's effects to the group's
//! [`Transport`], log and owner. The *owner* is the replica or meta state that applies the group's
//! entries. Other threads write the logs ([`WorkQueue`]).
//!
//! Invariant: every open group is scheduled for its engine's deadline, unless the group is waiting
//! for its turn to hold an election.

pub(crate) mod cluster_id;
mod failed_logs;
pub(crate) mod job;
mod log_senders;
pub(crate) mod partners;
pub(crate) mod transport;
mod unapplied;
mod work_queue;

use super::is_over_after;
use super::peer_windows::PeerWindows;
use super::write_budget::{Reservation, Ticket, WriteBudget};
use crate::entries::stream::unpacked_len;
use crate::meta::nodes::Nodes;
use bytes::Bytes;
use cluster_id::ClusterId;
use cluster_raft::storage::{GroupLog, LogJob, LogOptions};
use cluster_raft::types::{
    Entry, EntryKind, Extension, ExtensionKind, Index, LogEvent, LogRead, LogReadOutcome, LogWrite,
    PeerId, PeerState, ReadContent, Record, Snapshot, Term,
};
use cluster_raft::{Config, Effects, Event, Incoming, Input, Notice, Raft, RaftError};
use cluster_raft::{Liveness, Outgoing, Parameters, State};
use failed_logs::FailedLogs;
use jetstream::shard::{GroupId, Host, Level, Target};
use jetstream_api::config::StorageType;
use jetstream_disk::SharedDisk;
use jetstream_store::error::StoreError;
use jetstream_store::memory_budget::{MemoryBudget, Purpose};
use jetstream_util::meter::Charge;
use jetstream_util::parallel::ParallelFor;
use jetstream_util::time::Time;
use jetstream_util::time::Timestamp;
use job::{GroupWork, OpeningJob};
use log_senders::{ACKNOWLEDGED_BYTES, LogSenders};
use parking_lot::Mutex;
use partners::{Partners, Suspicion};
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use transport::Transport;
use unapplied::UnappliedEntries;
use work_queue::WorkQueue;
use xxhash_rust::xxh64::xxh64;

/// The limit on the bytes of a group's unwritten entries. Above the limit, a follower drops new
/// entries and a leader proposes nothing, until the log has caught up.
const MAX_UNWRITTEN_BYTES: usize = 32 << 20;
/// The number of bytes of unwritten entries, and separately of unapplied entries, that each group
/// may still keep when the entries of all groups together exceed the memory budget.
const MAX_BYTES_OVER_BUDGET: usize = 512 << 10;
/// The maximum bytes of a catch-up that one job writes to a log. The rest of the write budget is
/// left for the stores.
const MAX_REFILL_BYTES: usize = super::write_budget::MAX_BYTES / 2;
/// The maximum bytes to read from a log at once.
const READ_BYTES: usize = 1 << 20;
/// The maximum decompressed size of the entries that one read for a member may return from before
/// the log's snapshot. A log keeps one block of such entries, and sending that block takes 16
/// reads.
const MAX_UNPACKED_BYTES: usize = 2 << 20;
/// The maximum number of idle logs to close at shutdown. Closing a log may take two fsyncs, and an
/// idle log is complete even if it is not closed.
const MAX_CLOSED_AT_STOP: usize = 1_024;
/// How long a group's turn to hold an election lasts. A group without a quorum must not keep all
/// other groups waiting.
pub(super) const MAX_ELECTION: Time = Time::from_secs(5);
/// The placeholder peer id for log reads that this server makes for itself.
const SELF: PeerId = PeerId([0; 8]);

/// An event for the owner of a group. Committed entries are delivered separately.
#[derive(Clone, Debug)]
pub(crate) enum GroupEvent {
    /// The group's log is open and the group can be used. Carries the latest snapshot of the
    /// group's state, if any.
    Opened(Option<Arc<Snapshot>>),
    /// The group cannot be used, for the given reason.
    Failed(String),
    /// A snapshot from the leader replaces the owner's state.
    Restore(Arc<Snapshot>),
    /// This server leads the group in the given term.
    Leads(Term),
    /// This server does not lead the group any more.
    Follows,
    /// The known leader has changed; `None` means that no leader is known.
    Leader(Option<PeerId>),
    /// The group has removed this server.
    Removed,
    /// A notice to log about the named group, with `ClusterLog::notice`.
    Notice(String, Notice),
}

struct Group {
    transport: Transport,
    raft: Raft,
    log: GroupLog,
    deadline: Time,
    /// When the log next needs a job even without new writes or reads.
    log_deadline: Option<Timestamp>,
    unapplied: UnappliedEntries,
    /// The size in bytes of the entries that have not been passed to a log job yet.
    unwritten_bytes: usize,
    /// The memory budget's charge for the unapplied and the unwritten entries.
    memory: Charge,
    /// Whether the unwritten entries come from a catch-up, and are therefore written within the
    /// [`WriteBudget`].
    refills: bool,
    /// The bytes of a catch-up whose arrival has not been acknowledged to the leader.
    unacknowledged_bytes: usize,
    /// The part of the write budget that is reserved for the log's running job or, if no job is
    /// running, for the next job.
    reservation: Option<Reservation>,
    /// The settings needed to reopen the log.
    origin: Box<(Config, LogOptions)>,
    /// Whether the log has been asked to read committed entries that are no longer in memory.
    reads: bool,
    /// Whether the group's log is in the [`WorkQueue`].
    has_work: bool,
    /// Whether a job on another thread holds the log's files.
    is_out: bool,
    /// The partner shards under which [`Partners`] has registered this group.
    partners: SmallVec<[u64; 2]>,
    /// The end of the group's last turn to hold an election; see [`Groups::wake`].
    elects_until: Time,
}

impl Group {
    /// Returns whether the group's timers are paused until [`Groups::wake`]. A paused member still
    /// votes, and follows any leader that it hears from.
    fn awaits_election(&self, now: Time) -> bool {
        self.origin.0.managed
            && self.raft.state() != State::Leader
            && !self.raft.has_live_leader(now)
            && self.elects_until <= now
    }

    /// Returns whether the group's catch-ups count against the [`WriteBudget`]. The meta group is
    /// exempt, because no stream may delay it.
    fn uses_budget(&self) -> bool {
        self.origin.0.managed && self.origin.1.storage == StorageType::File
    }

    /// Returns whether the entries of all groups exceed the memory budget by themselves.
    fn is_over_budget(&self) -> bool {
        let memory = &self.origin.1.memory;
        memory.used_for(Purpose::RaftEntries) > memory.limit()
    }

    /// Charges the memory budget for the group's entries. The unapplied entries and the unwritten
    /// entries both lie at the end of the log, so they share the same memory.
    fn count_memory(&mut self) {
        if self.unapplied.bytes() > MAX_BYTES_OVER_BUDGET && self.is_over_budget() {
            self.unapplied.shrink_to(MAX_BYTES_OVER_BUDGET);
        }
        self.memory.set_rounded(self.unapplied.bytes().max(self.unwritten_bytes) as u64);
    }

    /// Updates `partners` to match the engine. Returns whether anything changed.
    fn update_partners(&mut self, id: GroupId, partners: &mut Partners) -> bool {
        if self.raft.partners().map(Liveness::id).eq(self.partners.iter().copied()) {
            return false;
        }
        self.partners.drain(..).for_each(|partner| partners.set(partner, id, None));
        self.partners.extend(self.raft.partners().map(Liveness::id));
        let last = self.raft.last();
        let hash =
            xxh64(self.transport.name().as_bytes(), last.term.0.rotate_left(40) ^ last.index.0);
        self.partners.iter().for_each(|partner| partners.set(*partner, id, Some(hash)));
        true
    }

    /// Updates the group's entry in `due` to match the log's deadline.
    fn record_log_deadline(&mut self, id: GroupId, due: &mut BTreeSet<(Timestamp, GroupId)>) {
        if let Some(before) = std::mem::replace(&mut self.log_deadline, self.log.next_deadline()) {
            due.remove(&(before, id));
        }
        if let Some(at) = self.log_deadline {
            due.insert((at, id));
        }
    }
}

/// A group while its log is being opened.
struct UnopenedGroup {
    name: String,
    account: Arc<str>,
    config: Config,
    options: LogOptions,
}

/// The RAFT groups of one shard, with their engines, logs and transports.
#[derive(Default)]
pub(crate) struct Groups {
    /// The system account.
    account: Arc<str>,
    groups: BTreeMap<GroupId, Group>,
    opening: BTreeMap<GroupId, UnopenedGroup>,
    due: BTreeSet<(Time, GroupId)>,
    logs_due: BTreeSet<(Timestamp, GroupId)>,
    failed: FailedLogs,
    /// See [`Groups::take_active`].
    active: BTreeSet<GroupId>,
    work: WorkQueue,
    budget: Arc<WriteBudget>,
    /// The groups whose logs are waiting for the write budget, in the order in which the budget
    /// will be granted.
    awaiting_budget: VecDeque<(Ticket, GroupId)>,
    senders: LogSenders,
    events: VecDeque<(GroupId, GroupEvent)>,
    /// The groups with committed entries that have not been handed to their owners.
    ready: BTreeSet<GroupId>,
    /// See [`Groups::keep_log`].
    kept: Option<GroupId>,
    partners: Partners,
    /// Groups whose timers have stopped since the last call to [`Groups::take_suspects`].
    leaderless: Vec<GroupId>,
    /// The Go servers.
    go_servers: BTreeSet<PeerId>,
    /// See [`Nodes::our_servers`].
    our_servers: BTreeSet<PeerId>,

    cluster_id: Option<ClusterId>,
    /// The last round of the memory budget in which the logs have released their caches.
    memory_round: u64,
}

/// Returns whether a group may use our protocol extensions. This is the case if none of the
/// `go_servers` is in the group or about to join. `members` is the membership known so far.
fn has_extensions(go_servers: &BTreeSet<PeerId>, config: &Config, members: &PeerState) -> bool {
    let is_known = members.peers.len() >= members.cluster_size as usize;
    let mut peers = members.peers.iter().chain(&config.assigned);
    go_servers.is_empty() || (is_known && !peers.any(|peer| go_servers.contains(peer)))
}

impl Groups {
    /// Creates an empty set of groups. `shard` identifies this shard to its partners and must be
    /// random.
    pub(crate) fn new(
        account: &str,
        shard: u64,
        budget: Arc<WriteBudget>,
        windows: PeerWindows,
    ) -> Groups {
        Groups {
            account: account.into(),
            partners: Partners::new(shard),
            budget,
            senders: LogSenders::new(windows),
            ..Groups::default()
        }
    }

    /// Returns the flow control windows, which log catch-ups share with store catch-ups.
    pub(crate) fn windows(&self) -> &PeerWindows {
        self.senders.windows()
    }

    /// Queues the opening of a group under an unused `id`. [`GroupEvent::Opened`] reports when the
    /// group is open.
    pub(crate) fn open(&mut self, id: GroupId, config: Config, opening: OpeningJob) {
        let name = opening.name().to_owned();
        let options = opening.options().clone();
        let account = self.account.clone();
        self.opening.insert(id, UnopenedGroup { name, account, config, options });
        self.work.push_opening(opening);
    }

    /// Starts the group whose log a job has opened, or records the job's failure.
    fn opened(&mut self, opening: OpeningJob, now: Time, out: &mut dyn Host) {
        let (id, result) = opening.finish();
        let Some(unopened) = self.opening.remove(&id) else { return self.work.returned(id) };
        let (mut log, mut recovered, snapshot) = match result {
            Ok(opened) => opened,
            Err(error) => {
                let text = format!("Could not open the RAFT log '{}': {error}", unopened.name);
                if error.is_io() {
                    self.opening.insert(id, unopened);
                    return self.failed.retry_later(id, &text, now, out);
                }
                out.log(Level::Error, &text);
                self.failed.give_up(id);
                return self.events.push_back((id, GroupEvent::Failed(error.to_string())));
            }
        };

        let UnopenedGroup { name, account, mut config, options } = unopened;
        config.shard = self.partners.own();
        config.has_extensions = has_extensions(&self.go_servers, &config, &recovered.peers);
        for warning in log.take_warnings() {
            out.log(Level::Warn, &warning);
        }
        self.failed.opened(id, now);

        let earlier = self.groups.remove(&id);
        if let Some(earlier) = &earlier {
            earlier.raft.record_losses(&mut recovered);
        }
        let mut transport = Transport::new(id, name, account, out);
        transport.set_cluster_id(self.cluster_id);
        let mut effects = Effects::default();
        let mut raft = Raft::new(config.clone(), &recovered, now, &mut effects);

        let unapplied = match earlier {
            // The owner keeps its state, and gets the entries that follow that state.
            Some(earlier) => {
                // A joining member is already an observer, and must leave the observer state by
                // itself. The flag is therefore set only if it differs.
                if raft.is_observer() != earlier.raft.is_observer() {
                    raft.set_observer(earlier.raft.is_observer(), now);
                }
                raft.set_loss_notice(earlier.raft.loss_notice());
                UnappliedEntries::after(earlier.unapplied.handed_over())
            }
            None => {
                self.events.push_back((id, GroupEvent::Opened(snapshot)));
                UnappliedEntries::after(recovered.snapshot.index)
            }
        };

        let group = Group {
            transport,
            raft,
            log,
            deadline: Time::MAX,
            log_deadline: None,
            unapplied,
            unwritten_bytes: 0,
            memory: options.memory.charge(Purpose::RaftEntries),
            refills: false,
            unacknowledged_bytes: 0,
            reservation: None,
            origin: Box::new((config, options)),
            reads: false,
            has_work: false,
            is_out: false,
            partners: SmallVec::new(),
            elects_until: Time::ZERO,
        };
        self.groups.insert(id, group);
        self.carry_out(id, effects, now, out);
        self.record_log_deadline(id);
    }

    /// Suspends this server's participation in a group after a transient log failure, such as a
    /// full disk, until the log can be reopened.
    fn close_for_now(&mut self, id: GroupId, out: &mut dyn Host) {
        let Some(group) = self.groups.get(&id) else { return };
        let (mut config, mut options) = (*group.origin).clone();
        config.seed = config.seed.wrapping_add(1);
        config.initializing = false;
        options.was_member = true;
        if config.managed {
            config.assigned.clone_from(&group.raft.members().peers);
        }
        let name = group.transport.name().to_owned();
        let account = group.transport.account().clone();
        self.opening.insert(id, UnopenedGroup { name, account, config, options });
        out.unsubscribe_all(Target::Group(id));
        self.events.push_back((id, GroupEvent::Leader(None)));
    }

    /// Records that a disk error has stopped the replica that applies a group's log.
    pub(crate) fn set_broken(&mut self, id: GroupId) {
        self.failed.set_broken(id);
    }

    /// Returns whether a disk error has stopped a group until the server restarts.
    pub(crate) fn needs_restart(&self) -> bool {
        self.failed.has_broken()
    }

    /// Returns whether the log of any group has failed.
    pub(crate) fn has_failed_logs(&self) -> bool {
        !self.failed.is_empty()
    }

    /// Returns whether a group's log has failed. This server then cannot tell whether the other
    /// members have a leader.
    pub(crate) fn has_failed_log(&self, id: GroupId) -> bool {
        self.failed.contains(id)
    }

    /// See [`Raft::is_isolated_leader`].
    pub(crate) fn is_isolated_leader(&self, id: GroupId, now: Time) -> bool {
        self.raft(id).is_some_and(|raft| raft.is_isolated_leader(now))
    }

    /// Retries opening the logs that failed for a transient reason, such as a full disk.
    pub(crate) fn reopen_due(&mut self, now: Time, wall: Timestamp, out: &mut dyn Host) {
        for group in self.failed.take_recovered(now).iter().filter_map(|id| self.groups.get(id)) {
            let name = group.transport.name();
            out.log(Level::Info, &format!("RAFT [{name}] reopened its log"));
        }
        for id in self.failed.take_due(now) {
            if let Some(unopened) = self.opening.get(&id) {
                let kept = self.groups.get(&id).and_then(|group| group.log.kept_entries());
                let opening = OpeningJob::new(id, unopened.options.clone(), wall);
                self.work.push_reopening(opening.with_entries(kept));
            }
        }
    }

    /// Takes the groups that have had any activity other than heartbeats since the last call.
    pub(crate) fn take_active(&mut self) -> BTreeSet<GroupId> {
        std::mem::take(&mut self.active)
    }

    /// Lets the groups that follow `server` campaign, because `server` has become unreachable.
    pub(crate) fn server_lost(&mut self, server: PeerId, now: Time, out: &mut dyn Host) {
        self.partners.server_lost(server);
        let follows = |id: &GroupId| self.raft(*id).and_then(Raft::leader) == Some(server);
        for id in self.awake().filter(follows).collect::<Vec<_>>() {
            self.step(id, Input::Unreachable(server), now, out);
        }
    }

    /// Returns the groups that have running timers: every group that is open, not quiescent, and
    /// not waiting for its turn to hold an election.
    pub(crate) fn awake(&self) -> impl Iterator<Item = GroupId> {
        self.due.iter().map(|(_, id)| *id)
    }

    /// Updates the groups after a change to the known servers. From now on, groups with a Go server
    /// use no protocol extensions.
    pub(crate) fn follow_servers(&mut self, nodes: &Nodes) {
        self.our_servers = nodes.our_servers();
        let go_servers = nodes.go_servers();
        if !go_servers.is_subset(&self.go_servers) {
            self.partners.suspect_all();
        }
        self.go_servers = go_servers;
    }

    /// Returns the cluster id of the meta group. Returns `None` before the group has an id, and on
    /// a stream shard.
    pub(crate) fn cluster_id(&self) -> Option<ClusterId> {
        self.cluster_id
    }

    /// Sets the cluster id that the meta group's requests carry. Call this only on the meta shard.
    pub(crate) fn set_cluster_id(&mut self, id: Option<ClusterId>) {
        self.cluster_id = id;
        self.groups.values_mut().for_each(|group| group.transport.set_cluster_id(id));
    }

    /// Returns a Go server that is a member of a group or is assigned to the group, if any.
    pub(crate) fn go_server_in(&self, id: GroupId) -> Option<PeerId> {
        let assigned = self.groups.get(&id).map_or(&[][..], |group| &group.origin.0.assigned);
        self.peers(id).iter().chain(assigned).copied().find(|peer| self.go_servers.contains(peer))
    }

    /// Returns the subject on which other shards send heartbeats for
    /// [`Groups::heartbeat_received`].
    pub(crate) fn heartbeat_subject(&self) -> String {
        self.partners.subject()
    }

    pub(crate) fn heartbeat_received(&mut self, payload: &[u8], now: Time) {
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
    pub(crate) fn wake(
        &mut self,
        id: GroupId,
        why: Suspicion,
        now: Time,
        out: &mut dyn Host,
    ) -> bool {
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
        now: Timestamp,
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
    pub(crate) fn handed_over(&self, id: GroupId) -> Index {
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
    pub(crate) fn release_memory(&mut self, memory: &MemoryBudget) {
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
    pub(crate) fn traffic_account(&self, id: GroupId) -> &str {
        let unopened = self.opening.get(&id).map(|unopened| &unopened.account);
        unopened
            .or_else(|| Some(self.groups.get(&id)?.transport.account()))
            .unwrap_or(&self.account)
    }

    /// Returns the members of a group or, until the group's log is open, the assigned peers.
    pub(crate) fn peers(&self, id: GroupId) -> &[PeerId] {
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

    /// Makes the next [`Groups::leave`] keep the log on disk, if that call is for the group `id`.
    pub(crate) fn keep_log(&mut self, id: GroupId) {
        self.kept = Some(id);
    }

    /// Queues a directory for removal by another thread.
    pub(crate) fn remove_dir(&mut self, disk: SharedDisk, dir: PathBuf) {
        self.work.remove_dir(disk, dir);
    }

    /// Leaves a group, and removes the directory of its log unless [`Groups::keep_log`] was called
    /// for the group.
    pub(crate) fn leave(
        &mut self,
        id: GroupId,
        disk: SharedDisk,
        dir: PathBuf,
        out: &mut dyn Host,
    ) {
        // Send the held messages before leaving, because the last of them may be a leadership
        // transfer.
        self.send_held(id, out);

        let was_postponed = self.work.cancel_opening(id);
        let awaited_retry = self.failed.forget(id);
        let is_waiting = was_postponed || awaited_retry;
        let is_opening = self.opening.remove(&id).is_some() && !is_waiting;
        let group = self.groups.remove(&id);
        let is_out = group.as_ref().is_some_and(|group| group.is_out) || is_opening;
        if let Some(group) = group {
            self.due.remove(&(group.deadline, id));
            group.partners.into_iter().for_each(|partner| self.partners.set(partner, id, None));
        }
        self.ready.remove(&id);
        self.events.retain(|(other, _)| *other != id);
        out.unsubscribe_all(Target::Group(id));

        let is_kept = self.kept.take() == Some(id);
        match (is_kept, is_out) {
            (true, true) => self.work.keep_dir_until_returned(id, dir),
            (true, false) => {}
            (false, true) => self.work.remove_dir_when_returned(id, disk, dir),
            (false, false) => self.work.remove_dir(disk, dir),
        }
    }

    pub(crate) fn raft(&self, id: GroupId) -> Option<&Raft> {
        self.groups.get(&id).map(|group| &group.raft)
    }

    pub(crate) fn log(&self, id: GroupId) -> Option<&GroupLog> {
        self.groups.get(&id).map(|group| &group.log)
    }

    /// Takes the next event for a group's owner, if any.
    pub(crate) fn take_event(&mut self) -> Option<(GroupId, GroupEvent)> {
        self.events.pop_front()
    }

    /// Returns the groups with entries to apply, in id order, starting at `first` and wrapping
    /// around.
    pub(crate) fn ready(&self, first: GroupId) -> impl Iterator<Item = GroupId> {
        self.ready.range(first..).chain(self.ready.range(..first)).copied()
    }

    /// Returns whether [`Groups::take_event`] has an event.
    pub(crate) fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// Takes a group's next committed entry, or returns `None` if no entry is available in memory.
    /// The owner must apply the entry before taking the next.
    pub(crate) fn take_committed(&mut self, id: GroupId) -> Option<Arc<Record>> {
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
    pub(crate) fn applied(&mut self, id: GroupId, now: Time, out: &mut dyn Host) {
        if let Some(group) = self.groups.get(&id) {
            let index = group.unapplied.handed_over();
            self.step(id, Input::Applied(index), now, out);
        }
    }

    fn step(&mut self, id: GroupId, input: Input, now: Time, out: &mut dyn Host) {
        self.call(id, now, out, |raft, effects| raft.step(input, now, effects));
    }

    /// Calls the engine of a group, and carries out the resulting effects. Returns `None` if the
    /// group is not open.
    pub(crate) fn call<T>(
        &mut self,
        id: GroupId,
        now: Time,
        out: &mut dyn Host,
        call: impl FnOnce(&mut Raft, &mut Effects) -> T,
    ) -> Option<T> {
        let group = self.groups.get_mut(&id)?;
        let extends = has_extensions(&self.go_servers, &group.origin.0, group.raft.members());
        group.raft.set_extensions(extends);
        let mut effects = Effects::default();
        let was_catching_up = group.raft.is_catching_up();
        if was_catching_up && let Some(leader) = group.raft.leader() {
            let received_at = self.senders.windows().received_at();
            group.raft.record_transfers(received_at, !self.go_servers.contains(&leader));
        }
        let result = call(&mut group.raft, &mut effects);
        if was_catching_up && group.uses_budget() {
            group.refills |= effects.writes.iter().any(|it| matches!(it, LogWrite::Append(_)));
        }
        self.carry_out(id, effects, now, out);
        Some(result)
    }

    /// Tells a group which peers its assignment names.
    pub(crate) fn assign(&mut self, id: GroupId, peers: &[PeerId], now: Time, out: &mut dyn Host) {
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
    pub(crate) fn propose(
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

    /// Decodes a message for a group, and passes it to the group's engine.
    pub(crate) fn received(
        &mut self,
        id: GroupId,
        to: &Bytes,
        reply: &Bytes,
        payload: &Bytes,
        now: Time,
        out: &mut dyn Host,
    ) {
        let Some(group) = self.groups.get(&id) else { return };
        let mut message = match group.transport.read(&group.raft, to, reply, payload) {
            Ok(Some(message)) => message,
            Ok(None) => return,
            Err(error) => {
                let name = group.transport.name();
                let text = format!("RAFT [{name}] received a malformed message: {error}");
                return out.log(Level::Warn, &text);
            }
        };

        if let Incoming::Extension { message, shard, .. } = &mut message
            && matches!(message.kind, ExtensionKind::Quiesce | ExtensionKind::Quiesced)
        {
            *shard = self.partners.named(message.id, message.from, now);
        }

        self.follow_catch_up(id, &message, payload.len(), now, out);

        let is_entry = match &message {
            Incoming::AppendEntry { record, .. } => !record.entry.entries.is_empty(),
            _ => false,
        };
        let is_vote_request = matches!(message, Incoming::VoteRequest { .. });
        // A congested member drops the entry, and fetches it again when its disk has caught up.
        if !(is_entry && self.is_congested(id)) {
            self.step(id, Input::Message(message), now, out);
        }

        // A candidate with a less up-to-date log keeps retrying until this member campaigns. This
        // member may therefore hold an election now, without waiting for its own turn.
        let has_refused = |group: &&mut Group| group.raft.hard_state().vote.is_none();
        if is_vote_request && let Some(group) = self.groups.get_mut(&id).filter(has_refused) {
            group.elects_until = now + MAX_ELECTION;
        }
        self.send_admitted(now, out);
    }

    /// Updates catch-up flow control, as sender or as receiver, for a received message of size
    /// `bytes`.
    fn follow_catch_up(
        &mut self,
        id: GroupId,
        message: &Incoming,
        bytes: usize,
        now: Time,
        out: &mut dyn Host,
    ) {
        match message {
            Incoming::AppendEntryResponse { response, reply: Some(inbox) }
                if inbox.0.starts_with(transport::CATCH_UP_PREFIX) =>
            {
                self.senders.restart(id, response.peer);
            }
            // Count a rejection as an acknowledgement too, because a member that has lost its votes
            // sends rejections instead of confirmations.
            Incoming::AppendEntryResponse { response, .. } => {
                self.senders.acknowledge((id, response.peer), response.position.index, true, now);
            }
            Incoming::Extension { message, .. } if message.kind == ExtensionKind::Received => {
                self.senders.acknowledge((id, message.from), message.index, false, now);
            }
            Incoming::AppendEntry { record, reply: Some(to), by: Some(_) } => {
                let Some(group) = self.groups.get_mut(&id) else { return };
                let Some(leader) = group.raft.leader() else { return };
                self.senders.windows().record_received(now);
                group.unacknowledged_bytes += bytes;
                // Acknowledge a snapshot immediately, because the engine does not confirm a
                // snapshot before the next heartbeat.
                let is_snapshot =
                    record.entry.entries.first().is_some_and(|it| it.kind == EntryKind::Snapshot);
                if (group.unacknowledged_bytes < ACKNOWLEDGED_BYTES && !is_snapshot)
                    || !self.our_servers.contains(&leader)
                {
                    return;
                }

                group.unacknowledged_bytes = 0;
                let message = Extension {
                    kind: ExtensionKind::Received,
                    from: group.origin.0.id,
                    term: group.raft.hard_state().term,
                    id: 0,
                    index: record.entry.position().index,
                };
                let reply = group.raft.vote_inbox().clone();
                let message = Outgoing::Extension { to: Some(to.clone()), message, reply };
                self.work.push_record(id, group.transport.send(message, now, out));
            }
            _ => {}
        }
    }

    /// Sends the entries for which their members' windows have room.
    fn send_admitted(&mut self, now: Time, out: &mut dyn Host) {
        while let Some((id, term, outcome)) = self.senders.take_admitted(now) {
            let Some(Group { raft, transport, .. }) = self.groups.get(&id) else { continue };
            let Some(inbox) = raft.inbox_for(&outcome.read) else { continue };
            if raft.hard_state().term != term {
                continue;
            }
            // If the inbox has no interest, the member has ended its catch-up or is gone. The bytes
            // are then not sent over any link, and are not charged to the window.
            if out.has_interest(transport.account(), &inbox.0) {
                self.senders.record_sent(id, &outcome, now);
            }
            self.step(id, Input::Log(LogEvent::Read(outcome)), now, out);
        }
    }

    /// Returns when [`Groups::tick`] must be called next, if at all.
    pub(crate) fn deadline(&self) -> Option<Time> {
        let due = self.due.first().map(|(at, _)| *at);
        [due, self.partners.deadline(), self.senders.deadline()].into_iter().flatten().min()
    }

    /// Returns the earliest time at which a log needs a job even without new writes or reads.
    pub(crate) fn log_deadline(&self) -> Option<Timestamp> {
        self.logs_due.first().map(|(at, _)| *at)
    }

    /// Runs the timers that are due.
    pub(crate) fn tick(
        &mut self,
        parameters: &Parameters,
        now: Time,
        wall: Timestamp,
        out: &mut dyn Host,
    ) {
        self.partners.tick(&self.account, parameters, now, out);
        self.senders.stop_silent(now);
        self.send_admitted(now, out);

        let mut served = 0;
        while let Some((at, id)) = self.due.first().copied()
            && at <= now
            && !is_over_after(served, out)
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
            && at <= wall
        {
            self.logs_due.pop_first();
            if let Some(group) = self.groups.get_mut(&id) {
                group.log_deadline = None;
            }
            self.record_work(id);
        }
    }

    fn record_log_deadline(&mut self, id: GroupId) {
        if let Some(group) = self.groups.get_mut(&id) {
            group.record_log_deadline(id, &mut self.logs_due);
        }
    }

    fn record_work(&mut self, id: GroupId) {
        if let Some(group) = self.groups.get_mut(&id)
            && !std::mem::replace(&mut group.has_work, true)
        {
            self.work.push_log(id);
        }
    }

    /// Returns the queue of work for other threads.
    pub(crate) fn work(&self) -> &WorkQueue {
        &self.work
    }

    /// See [`WorkQueue::gives_way`].
    pub(crate) fn gives_way(&mut self) -> bool {
        self.work.gives_way()
    }

    /// See [`WorkQueue::next`].
    pub(crate) fn next_work(&mut self, now: Timestamp) -> Option<GroupWork> {
        self.work.next(&mut |id| {
            let group = self.groups.get_mut(&id)?;
            group.has_work = false;
            if group.is_out {
                return None;
            }

            if group.refills && group.reservation.is_none() {
                let reservation = self.budget.reserve(group.log.part_bytes(MAX_REFILL_BYTES));
                if !reservation.is_granted() {
                    self.awaiting_budget.push_back((reservation.ticket(), id));
                }
                group.reservation = Some(reservation);
            }
            let job = match &group.reservation {
                Some(reservation) if !reservation.is_granted() => return None,
                Some(reservation) => group.log.begin_part(reservation.bytes(), now),
                None => group.log.begin(now),
            };

            if job.is_some() {
                group.is_out = true;
                group.unwritten_bytes = group.log.part_bytes(usize::MAX);
                group.refills = group.unwritten_bytes > 0;
                group.count_memory();
            } else {
                group.reservation = None;
                group.refills = false;
                group.record_log_deadline(id, &mut self.logs_due);
            }
            job
        })
    }

    /// Returns whether a log waits for [`Groups::resume_refills`].
    pub(crate) fn awaits_budget(&self) -> bool {
        !self.awaiting_budget.is_empty()
    }

    /// Queues the logs that have been granted their part of the budget.
    pub(crate) fn resume_refills(&mut self) {
        while let Some((ticket, id)) = self.awaiting_budget.front().copied()
            && !self.budget.is_waiting(ticket)
        {
            self.awaiting_budget.pop_front();
            self.record_work(id);
        }
    }

    /// Handles the results of work that another thread has done.
    pub(crate) fn finish(&mut self, work: GroupWork, now: Time, out: &mut dyn Host) {
        let jobs = match work {
            GroupWork::Open(opening) => return self.opened(*opening, now, out),
            GroupWork::Logs(jobs) => jobs,
            GroupWork::Remove(_, dir) => return self.work.removed(&dir),
            GroupWork::Encode { id, record, payload_crlf } => {
                let Some(Group { transport, .. }) = self.groups.get_mut(&id) else { return };
                let next = transport.send_encoded(&record, payload_crlf, now, out);
                return self.work.push_record(id, next);
            }
        };

        self.work.end_log_jobs(jobs.len());
        for (id, job) in jobs {
            let Some(group) = self.groups.get_mut(&id) else {
                self.work.returned(id);
                continue;
            };

            group.is_out = false;
            group.reservation = None;
            let events = group.log.finish(job);
            let fails_again = group.log.failure().is_some() && self.failed.contains(id);
            let warnings = group.log.take_warnings();
            if !fails_again {
                for warning in warnings {
                    out.log(Level::Warn, &warning);
                }
            }

            for event in events {
                match event {
                    LogEvent::Read(outcome) if outcome.read.peer == SELF => {
                        self.read_again(id, outcome.found);
                    }
                    LogEvent::Read(outcome) => self.send_read(id, outcome, now, out),
                    event => self.step(id, Input::Log(event), now, out),
                }
            }

            self.record_log_deadline(id);
            if self.groups.get(&id).is_some_and(|group| group.log.has_work()) {
                self.record_work(id);
            }
        }
    }

    /// Sends a group's held messages without waiting for a job.
    fn send_held(&mut self, id: GroupId, out: &mut dyn Host) {
        let Some(group) = self.groups.get_mut(&id) else { return };
        group.transport.send_held(out);
        self.work.cancel_records(id);
    }

    /// Sends a member the entries that were read for it. The few entries that a log keeps from
    /// before its snapshot may decompress to gigabytes. In that case, the member gets the snapshot
    /// instead, and fetches the messages in a paced catch-up.
    fn send_read(&mut self, id: GroupId, outcome: LogReadOutcome, now: Time, out: &mut dyn Host) {
        let Some(group) = self.groups.get_mut(&id) else { return };
        if let ReadContent::Entries(records) = &outcome.found {
            let start = group.raft.log_start().index;
            let covered = records.iter().take_while(|it| it.entry.position().index <= start);
            let entries = covered.flat_map(|record| &record.entry.entries);
            // Send the snapshot instead of entries that contain the member's own removal from the
            // meta group. A Go server that replays its removal disables its JetStream, even if the
            // server has been added again.
            let peer = outcome.read.peer;
            let disables_peer = !group.origin.0.managed
                && !self.our_servers.contains(&peer)
                && entries.clone().any(|entry| is_removal_of(peer, entry));
            let operations = entries.filter(|entry| entry.kind == EntryKind::Normal);
            let lengths = operations.filter_map(|entry| unpacked_len(&entry.data));
            if disables_peer || lengths.fold(0, usize::saturating_add) > MAX_UNPACKED_BYTES {
                // A read with an empty range returns the snapshot.
                let through = outcome.read.from.before();
                return group.log.read(LogRead { through, ..outcome.read });
            }
        }

        // The meta group bypasses flow control, because no stream may delay it.
        if !group.origin.0.managed || self.go_servers.contains(&outcome.read.peer) {
            self.step(id, Input::Log(LogEvent::Read(outcome)), now, out);
        } else if group.raft.inbox_for(&outcome.read).is_some() {
            self.senders.hold(id, group.raft.hard_state().term, outcome);
            self.send_admitted(now, out);
        }
    }

    /// Accepts committed entries that were read back from the log because they were no longer in
    /// memory.
    fn read_again(&mut self, id: GroupId, found: ReadContent) {
        let Some(group) = self.groups.get_mut(&id) else { return };
        group.reads = false;
        match found {
            ReadContent::Entries(entries) => {
                group.unapplied.add_read(entries);
                self.ready.insert(id);
            }
            // A snapshot has replaced the entries, and is handed to the owner separately.
            ReadContent::Snapshot(_) => drop(self.ready.insert(id)),
            ReadContent::Nothing => {
                let text = "failed to read committed entries from the RAFT log".to_owned();
                self.failed.set_broken(id);
                self.events.push_back((id, GroupEvent::Failed(text)));
            }
        }
    }

    fn carry_out(&mut self, id: GroupId, effects: Effects, now: Time, out: &mut dyn Host) {
        let Effects { writes, reads, messages, events } = effects;
        let Some(group) = self.groups.get_mut(&id) else { return };

        // Subscribe first: a reply finds its way back through a gateway only if the request's inbox
        // already has a subscription.
        for event in &events {
            if let Event::Subscribe(inbox) = event {
                group.transport.subscribe(inbox, out);
            }
        }

        let has_work = !writes.is_empty() || !reads.is_empty();
        for write in writes {
            group.unwritten_bytes += group.unapplied.record(&write);
            group.log.write(write);
        }
        group.count_memory();
        for read in reads {
            group.log.read(read);
        }

        let deadline = group.raft.deadline();
        if deadline != group.deadline {
            self.due.remove(&(group.deadline, id));
            group.deadline = deadline;
            if deadline < Time::MAX {
                self.due.insert((deadline, id));
            }
        }

        for message in messages {
            self.work.push_record(id, group.transport.send(message, now, out));
        }
        let has_new_partners = group.update_partners(id, &mut self.partners);
        if group.transport.holds_too_much(now) {
            self.send_held(id, out);
        }

        if has_work {
            self.record_work(id);
        }
        if has_work || has_new_partners || !events.is_empty() {
            self.active.insert(id);
        }
        for event in events {
            self.on_event(id, event, now, out);
        }
    }

    fn on_event(&mut self, id: GroupId, event: Event, now: Time, out: &mut dyn Host) {
        let Some(group) = self.groups.get_mut(&id) else { return };
        let event = match event {
            Event::Committed(index) => {
                group.unapplied.commit(index);
                self.ready.insert(id);
                return;
            }
            Event::Subscribe(_) => return,
            Event::Restore(snapshot) => {
                self.ready.insert(id);
                if !group.unapplied.restore(snapshot.last.index) {
                    return;
                }
                GroupEvent::Restore(snapshot)
            }
            Event::Leading(term) => {
                group.transport.set_leads(true, out);
                GroupEvent::Leads(term)
            }
            Event::NotLeading(_) => {
                group.transport.set_leads(false, out);
                GroupEvent::Follows
            }
            Event::Leader(leader) => GroupEvent::Leader(leader),
            Event::Unsubscribe(inbox) => return group.transport.unsubscribe(&inbox, out),
            Event::Removed => GroupEvent::Removed,
            Event::Notice(notice) => GroupEvent::Notice(group.transport.name().to_owned(), notice),
            Event::Closed(reason) if group.log.failure().is_some_and(StoreError::is_passing) => {
                let name = group.transport.name();
                let text =
                    format!("RAFT [{name}] failed to write its log and will retry: {reason}");
                self.failed.retry_later(id, &text, now, out);
                return self.close_for_now(id, out);
            }
            Event::Closed(reason) => {
                if group.log.failure().is_some_and(StoreError::needs_restart) {
                    self.failed.set_broken(id);
                }
                self.failed.give_up(id);
                GroupEvent::Failed(reason)
            }
        };
        self.events.push_back((id, event));
    }

    /// Finishes the pending work of all logs and syncs them for a clean shutdown. Blocks until the
    /// disk has finished.
    pub(crate) fn stop(&mut self, now: Timestamp, parallel_for: &ParallelFor) {
        let begun = self.work.take_lone_jobs();
        self.run_at_once(begun, parallel_for);

        let mut closed = 0..MAX_CLOSED_AT_STOP;
        let groups = self.groups.iter_mut();
        let groups = groups.filter(|(_, it)| !it.log.only_closes() || closed.next().is_some());
        let last = groups.filter_map(|(id, group)| Some((*id, group.log.begin_last(now)?)));
        let last: Vec<_> = last.collect();
        self.run_at_once(last, parallel_for);
    }

    /// Runs jobs on several threads, and returns the files to their logs. The events of the jobs
    /// are discarded.
    fn run_at_once(
        &mut self,
        jobs: impl IntoIterator<Item = (GroupId, LogJob)>,
        parallel_for: &ParallelFor,
    ) {
        let jobs: Vec<_> = jobs.into_iter().map(|(id, job)| (id, Mutex::new(job))).collect();
        parallel_for(jobs.len(), &|at| jobs[at].1.lock().run());
        for (id, job) in jobs {
            if let Some(group) = self.groups.get_mut(&id) {
                group.log.finish(job.into_inner());
            }
        }
    }
}

fn is_removal_of(peer: PeerId, entry: &Entry) -> bool {
    entry.kind == EntryKind::RemovePeer && entry.data[..] == peer.0[..]
}

#[cfg(test)]
mod tests {
    use super::{
        Config, Entry, GroupId, Groups, OpeningJob, PeerId, Time, Timestamp, is_removal_of,
    };
    use crate::meta::op::Op;
    use crate::shard::tests::fixtures::{Recorder, log_options};
    use crate::shard::tests::large_streams::CONSUMERS;
    use crate::shard::tests::quiescence::{add_consumers, idle, led_by, quiesce, traffic, unused};
    use crate::shard::tests::test_cluster::TestCluster;
    use cluster_raft::types::EntryKind;

    use serde_json::json;
    use std::collections::BTreeSet;
    use std::time::Duration;

    #[test]
    fn only_a_remove_peer_entry_for_the_given_peer_counts_as_its_removal() {
        let entry = |kind: EntryKind| Entry { kind, data: "returned".into() };
        assert!(is_removal_of(PeerId(*b"returned"), &entry(EntryKind::RemovePeer)));
        assert!(!is_removal_of(PeerId(*b"returned"), &entry(EntryKind::AddPeer)));
        assert!(!is_removal_of(PeerId(*b"stranger"), &entry(EntryKind::RemovePeer)));
    }

    /// Regression test: a vote is written by a job of its own, and these jobs waited until all logs
    /// were open, which took 40 s with 5,000 new consumers.
    #[test]
    #[ignore = "long"]
    fn a_group_elects_a_leader_while_the_logs_of_many_other_groups_are_still_opening() {
        let mut cluster = TestCluster::with_stream(json!({}));
        let (leader, slow) = (cluster.leader("S"), cluster.follower("S"));
        cluster.saturated = Some(slow);
        let requests: Vec<_> = (0..CONSUMERS)
            .map(|number| {
                let config = json!({ "durable_name": format!("c{number}") });
                (
                    format!("CONSUMER.CREATE.S.c{number}"),
                    json!({ "stream_name": "S", "config": config }),
                )
            })
            .collect();
        cluster.call_at_once(&requests);
        cluster.kill(leader, false);
        for _ in 0..CONSUMERS / 2 {
            cluster.run_one_job(slow);
            cluster.run_for(Duration::from_millis(200));
        }
        assert!(cluster.elected("S").is_some(), "{}", cluster.log());
    }

    /// Regression test: the job that removed the log of the first membership found the log of the
    /// second membership in its place.
    #[test]
    fn a_peer_can_be_removed_from_a_group_and_added_back_in_one_meta_entry() {
        let mut cluster = TestCluster::with_stream(json!({}));
        cluster.fill(0..3);
        let (follower, with) = (cluster.follower("S"), cluster.assignment("S"));
        let mut without = with.clone();
        without.group.peers.retain(|peer| *peer != cluster.cluster_of(follower).own);
        let ops = [Op::UpdateStream(without), Op::UpdateStream(with)];
        cluster.forge("", EntryKind::Normal, ops.iter().map(|op| op.encode().into()).collect());
        cluster.converge();
        cluster.fill(3..4);
        assert_eq!((cluster.content("S").len(), cluster.stored_logs(follower).len()), (4, 1));
    }

    #[test]
    #[ignore = "long"]
    fn idle_groups_send_no_traffic_despite_waiting_pulls_and_monitoring() {
        let mut cluster = idle(10);
        for consumers in [10, 30] {
            add_consumers(&mut cluster, 10..consumers);
            quiesce(&mut cluster);
            cluster.pull("c0", json!({ "batch": 1, "expires": 60_000_000_000_u64 }));
            let info = cluster.api(0, "STREAM.INFO.S", "");
            let replicas = info["cluster"]["replicas"].as_array().expect("replicas");
            assert!(
                replicas.len() == 2 && replicas.iter().all(|it| it["current"] == true),
                "{info}"
            );
            let (of_groups, heartbeats) = traffic(&mut cluster);
            assert!(of_groups == 0 && (1..=66).contains(&heartbeats), "{of_groups}, {heartbeats}");
            assert!((0..3).all(|server| cluster.health_problem(server).is_none()));
        }
        cluster.fill(0..1);
        assert_eq!(cluster.consume("c29", 1).len(), 1);
    }

    /// Guards against the bug in TiKV issue 16429.
    #[test]
    #[ignore = "long"]
    fn a_quiescent_follower_with_the_most_up_to_date_log_is_elected() {
        let mut cluster = idle(0);
        let (leader, [best, behind]) =
            (cluster.leading("S"), cluster.followers("S")[..].try_into().expect("two"));
        cluster.kill(behind, false);
        cluster.fill(0..1);
        quiesce(&mut cluster);
        cluster.kill(leader, false);
        cluster.start(behind);
        assert_eq!(cluster.leading("S"), best);
    }

    #[test]
    #[ignore = "long"]
    fn a_server_without_a_quorum_campaigns_in_a_few_groups_at_a_time_and_all_recover() {
        let mut cluster = unused(30);
        [0, 1].into_iter().for_each(|server| cluster.kill(server, false));
        cluster.seconds(60);
        let tap = cluster.subscribe_as_system(2, "$NRG.V.*");
        cluster.seconds(2);
        let groups: BTreeSet<_> = cluster.take(tap).into_iter().map(|it| it.subject).collect();
        assert!((1..=12).contains(&groups.len()), "{groups:?}");
        cluster.start(1);
        cluster
            .wait_until("leaders", |cluster| led_by(cluster, 1, 30) + led_by(cluster, 2, 30) == 30);
    }

    #[test]
    fn a_change_of_peers_reaches_a_group_whose_log_is_not_open() {
        let id = GroupId::new(1);
        let peers = [PeerId([1; 8]), PeerId([2; 8])];
        let mut groups = Groups::new("$SYS", 1, Default::default(), Default::default());
        let opening = OpeningJob::new(id, log_options("g"), Timestamp::ZERO);
        groups.open(id, Config::new(peers[0], 1, 1), opening);

        groups.assign(id, &peers, Time::ZERO, &mut Recorder::default());
        assert_eq!(groups.peers(id), peers);
    }
}
