//! The RAFT groups that this server is a member of: their messages, their logs, and what they have agreed on.
//!
//! Messages are NATS messages under subjects that name the group, in the account that [`traffic_account`]
//! chooses. What is to be written to the logs is collected and done by other threads ([`Groups::next_work`]); the
//! logs of groups that write at the same time share their syncs.
//!
//! Invariant: no log is opened in a directory that is still to be removed, and the messages of a
//! group leave in their order.

pub(crate) mod job;
pub(crate) mod partners;
pub(crate) mod traffic_account;
pub(crate) mod unapplied;

use super::is_over_after;
use crate::meta::convergence::Asset;
use crate::meta::nodes::Nodes;
use crate::raft::storage::{GroupLog, LogJob, LogOptions};
use crate::raft::types::{
    AppendEntryResponse, Entry, EntryKind, Extension, ExtensionKind, Found, Inbox, Index, LogEvent,
    LogRead, PeerId, PeerState, Record, Snapshot, Term, VoteRequest, VoteResponse,
};
use crate::raft::wire::EXTENSION_LEN;
use crate::raft::{
    Config, Effects, Event, Incoming, Input, Notice, Outgoing, Raft, RaftError, Time,
};
use crate::raft::{Liveness, Parameters, State};
use bytes::Bytes;
use jetstream::disk::{SharedDisk, remove_dir_if_exists};
use jetstream::shard::{GroupId, Host, Level, Outgoing as Message, ParallelFor, Target};
use jetstream::store::error::StoreError;
use jetstream::util::time::Timestamp;
use job::Opening;
use partners::{Partners, Suspicion};
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use unapplied::Unapplied;
use xxhash_rust::xxh64::xxh64;

/// Bytes of entries that wait for the disk from which on a follower drops new ones and a leader proposes none.
/// Both go on when the log has written them.
const MAX_UNWRITTEN_BYTES: usize = 32 << 20;
/// How long a group whose disk was full waits before it opens its log again.
const REOPEN_AFTER: Time = Time::from_secs(2);
/// How long a log that was opened again must work before it counts as recovered. That is enough to
/// hear from a leader, and to fail again at its entries.
const RECOVERED_AFTER: Time = Time::from_secs(3);
/// Bytes that are read from a log at once.
const READ_BYTES: usize = 1 << 20;
/// Bytes of entries from which on a job encodes their append entry. Copying 10 MB to fresh memory takes about 7 ms.
pub(super) const LARGE_RECORD_BYTES: usize = if cfg!(test) { 4 << 10 } else { 2 << 20 };
/// How long messages wait for that job before the group's next step sends them. All threads may be waiting for the disk, and
/// followers that miss heartbeats elect another leader.
const LONGEST_HOLD: Time = Time::from_millis(100);
/// The most large append entries of a group that wait for jobs. A catch-up reads them as fast as it can.
const MAX_HELD_RECORDS: usize = 2;
/// How many jobs of open logs go ahead of each opening. A new group soon needs several such jobs for its election. If logs
/// were opened faster than those are done, the votes of all groups would wait behind thousands of them.
const LONE_JOBS_PER_OPENING: u8 = 15;
/// The most jobs of logs that one thread runs together. It bounds what one commit of the journal holds in memory.
const MAX_SHARED_JOBS: usize = 256;
/// The logs that may wait for the disk before elections and transfers slow down.
const MAX_BACKLOG: usize = 128;
/// The most idle logs that a stop closes. Each takes two syncs, and is complete without.
const MAX_CLOSED_AT_STOP: usize = 1_024;
/// How long a group's turn to hold an election lasts. One that has no quorum must not keep all others waiting.
pub(super) const MAX_ELECTION: Time = Time::from_secs(5);
/// Whom the log is read for when this server wants to know its own entries.
const SELF: PeerId = PeerId([0; 8]);

/// What the owner of a group is told, besides its committed entries.
#[derive(Clone, Debug)]
pub(crate) enum GroupEvent {
    /// The group can be used: its log was opened. With the last snapshot of its state.
    Opened(Option<Arc<Snapshot>>),
    /// It cannot be used.
    Failed(String),
    /// A leader's snapshot takes the place of its state.
    Restore(Arc<Snapshot>),
    /// This server leads the group, in that term.
    Leads(Term),
    /// It does not lead it any more.
    Follows,
    /// Another leader is known, or none.
    Leader(Option<PeerId>),
    /// The group has removed this server.
    Removed,
    /// Something to log about the group of this name, with [`notify`].
    Notice(String, Notice),
}

struct Group {
    name: String,
    /// The account that carries its messages.
    account: Arc<str>,
    /// It is subscribed to the subjects of a leader.
    leads: bool,
    raft: Raft,
    log: GroupLog,
    deadline: Time,
    /// When the log wants a job without having been asked.
    log_deadline: Option<Timestamp>,
    /// Its subject for entries.
    entries_subject: String,
    unapplied: Unapplied,
    /// A large append entry that a job encodes, and the messages that must not overtake it.
    unsent: VecDeque<Outgoing>,
    /// See [`LONGEST_HOLD`].
    held_until: Time,
    /// Bytes of entries that the next job of the log writes.
    unwritten_bytes: usize,
    /// What it takes to open the log again.
    origin: Box<(Config, LogOptions)>,
    /// The log was asked for those that are missing in between.
    reads: bool,
    /// It is in the list of those whose logs have something to do.
    has_work: bool,
    /// Another thread has its files.
    is_out: bool,
    /// The shards with which [`Partners`] has it.
    partners: SmallVec<[u64; 2]>,
    /// The end of its last turn to hold an election; see [`Groups::wake`].
    elects_until: Time,
}

impl Group {
    /// Whether its timers stand still until [`Groups::wake`]. It still votes, and follows a leader that it hears of.
    fn awaits_election(&self, now: Time) -> bool {
        self.origin.0.managed
            && self.raft.state() != State::Leader
            && !self.raft.has_live_leader(now)
            && self.elects_until <= now
    }

    /// Makes `partners` agree with the engine. Returns whether that has changed anything.
    fn update_partners(&mut self, id: GroupId, partners: &mut Partners) -> bool {
        if self.raft.partners().map(Liveness::id).eq(self.partners.iter().copied()) {
            return false;
        }
        self.partners.drain(..).for_each(|partner| partners.set(partner, id, None));
        self.partners.extend(self.raft.partners().map(Liveness::id));
        let last = self.raft.last();
        let hash = xxh64(self.name.as_bytes(), last.term.0.rotate_left(40) ^ last.index.0);
        self.partners.iter().for_each(|partner| partners.set(*partner, id, Some(hash)));
        true
    }

    /// Sends a message, unless it is large or waits behind a large one. Returns a record that a job must encode now.
    fn send_in_order(
        &mut self,
        id: GroupId,
        message: Outgoing,
        now: Time,
        out: &mut dyn Host,
    ) -> Option<Arc<Record>> {
        let mut to_encode = None;
        if self.unsent.is_empty() {
            let Some(record) = large_record(&message) else {
                send(&self.account, id, self, &message, out);
                return None;
            };
            (to_encode, self.held_until) = (Some(record.clone()), now + LONGEST_HOLD);
        }
        self.unsent.push_back(message);
        to_encode
    }

    /// Whether the step must send the held messages itself, because jobs do not keep up.
    fn holds_too_much(&self, now: Time) -> bool {
        !self.unsent.is_empty()
            && (now >= self.held_until
                || self.unsent.iter().filter_map(large_record).count() > MAX_HELD_RECORDS)
    }
}

fn large_record(message: &Outgoing) -> Option<&Arc<Record>> {
    let Outgoing::AppendEntry { record, .. } = message else { return None };
    let size: usize = record.entry.entries.iter().map(|entry| entry.data.len()).sum();
    (size >= LARGE_RECORD_BYTES).then_some(record)
}

/// A group while its log is being opened.
struct Unopened {
    name: String,
    account: Arc<str>,
    config: Config,
    options: LogOptions,
}

/// See the module.
pub(crate) struct Groups {
    /// The system account.
    account: Arc<str>,
    groups: BTreeMap<GroupId, Group>,
    opening: BTreeMap<GroupId, Unopened>,
    due: BTreeSet<(Time, GroupId)>,
    logs_due: BTreeSet<(Timestamp, GroupId)>,
    /// Groups whose logs failed for a full disk, and when to open them again.
    reopening: BTreeMap<GroupId, Time>,
    /// Groups whose logs have failed and not recovered yet; with a time once they are open again.
    failing: BTreeMap<GroupId, Option<Time>>,
    /// Leaders whose inboxes this server has seen interest in, by account, each with one of its groups.
    reachable: BTreeMap<(PeerId, Arc<str>), GroupId>,
    /// A group has changed its leader or its account since `reachable` was made.
    has_new_leader: bool,
    /// See [`Groups::take_active`].
    active: BTreeSet<GroupId>,
    /// Groups whose logs have something to write or read.
    logs: VecDeque<GroupId>,
    /// Jobs that wait for their own files. Each gets a thread, so that shared syncs do not wait behind them.
    lone_jobs: VecDeque<(GroupId, LogJob)>,
    /// The jobs of logs that have begun and not finished.
    open_jobs: usize,
    /// See [`Groups::next_work`].
    shared_first: bool,
    /// See [`LONE_JOBS_PER_OPENING`].
    lone_turn: u8,
    /// See [`Groups::gives_way`].
    jobs_ahead: u8,
    openings: VecDeque<Opening>,
    /// Openings that wait for all others.
    late_openings: VecDeque<Opening>,
    /// The first of each group's unsent messages, until a job takes it.
    large_records: VecDeque<(GroupId, Arc<Record>)>,
    events: VecDeque<(GroupId, GroupEvent)>,
    /// Groups with committed entries that were not handed up.
    ready: BTreeSet<GroupId>,
    /// Directories of groups that were left while another thread had their files.
    leaving: BTreeMap<GroupId, (SharedDisk, PathBuf)>,
    /// See [`Groups::keep_log`].
    kept: Option<GroupId>,
    /// Directories that are to be removed.
    removals: VecDeque<(SharedDisk, PathBuf)>,
    /// Directories that jobs are removing.
    removing: Vec<PathBuf>,
    /// Openings that wait for the removal of an earlier log: a server can leave a group and join it again at once.
    postponed: Vec<Opening>,
    partners: Partners,
    /// Groups whose timers have stopped since [`Groups::take_suspects`].
    leaderless: Vec<GroupId>,
    /// The Go servers.
    references: BTreeSet<PeerId>,
}

/// Whether none of the `references` is, or is about to be, in a group that has the `config` and so far the `members`.
fn has_extensions(references: &BTreeSet<PeerId>, config: &Config, members: &PeerState) -> bool {
    let is_known = members.peers.len() >= members.cluster_size as usize;
    let mut peers = members.peers.iter().chain(&config.assigned);
    references.is_empty() || (is_known && !peers.any(|peer| references.contains(peer)))
}

/// The subjects under which all members of a group are reached.
fn subject(kind: &str, group: &str) -> String {
    format!("$NRG.{kind}.{group}")
}

fn subscribe(account: &str, id: GroupId, subject: &str, out: &mut dyn Host) {
    out.subscribe(account, id.client(), subject, None, Target::Group(id));
}

fn inbox(subject: &Bytes) -> Option<Inbox> {
    (!subject.is_empty()).then(|| Inbox(subject.clone()))
}

impl Groups {
    /// `shard` must be random.
    pub fn new(account: &str, shard: u64) -> Groups {
        Groups {
            account: account.into(),
            groups: BTreeMap::new(),
            opening: BTreeMap::new(),
            due: BTreeSet::new(),
            logs_due: BTreeSet::new(),
            reopening: BTreeMap::new(),
            failing: BTreeMap::new(),
            reachable: BTreeMap::new(),
            has_new_leader: false,
            active: BTreeSet::new(),
            logs: VecDeque::new(),
            lone_jobs: VecDeque::new(),
            open_jobs: 0,
            shared_first: false,
            lone_turn: 0,
            jobs_ahead: 0,
            openings: VecDeque::new(),
            late_openings: VecDeque::new(),
            large_records: VecDeque::new(),
            events: VecDeque::new(),
            ready: BTreeSet::new(),
            leaving: BTreeMap::new(),
            kept: None,
            removals: VecDeque::new(),
            removing: Vec::new(),
            postponed: Vec::new(),
            partners: Partners::new(shard),
            leaderless: Vec::new(),
            references: BTreeSet::new(),
        }
    }

    /// Has a group opened under an id that nobody else has. [`GroupEvent::Opened`] tells when that is done.
    pub fn open(&mut self, id: GroupId, config: Config, opening: Opening) {
        let (name, options) = (opening.name().to_owned(), opening.options().clone());
        let account = self.account.clone();
        self.opening.insert(id, Unopened { name, account, config, options });
        self.queue_opening(opening);
    }

    fn queue_opening(&mut self, opening: Opening) {
        let doomed = self.leaving.values().chain(&self.removals).map(|(_, dir)| dir);
        if doomed.chain(&self.removing).any(|dir| *dir == opening.options().dir) {
            self.postponed.push(opening);
        } else if opening.is_of_restarted_consumer() {
            self.late_openings.push_back(opening);
        } else {
            self.openings.push_back(opening);
        }
    }

    fn removed(&mut self, dir: &Path) {
        if let Some(at) = self.removing.iter().position(|other| other == dir) {
            self.removing.swap_remove(at);
        }
        std::mem::take(&mut self.postponed)
            .into_iter()
            .for_each(|opening| self.queue_opening(opening));
    }

    /// A log was opened.
    pub fn opened(&mut self, opening: Opening, now: Time, out: &mut dyn Host) {
        let (id, result) = opening.finish();
        let Some(unopened) = self.opening.remove(&id) else { return self.returned(id) };
        let (mut log, mut recovered, snapshot) = match result {
            Ok(opened) => opened,
            Err(error) if error.is_passing() => {
                let text = format!("Could not open the RAFT log '{}': {error}", unopened.name);
                self.record_failure(id, &text, out);
                self.opening.insert(id, unopened);
                self.reopening.insert(id, now + REOPEN_AFTER);
                return;
            }
            Err(error) => {
                let text = format!("Could not open the RAFT log '{}': {error}", unopened.name);
                out.log(Level::Error, &text);
                self.failing.insert(id, None);
                return self.events.push_back((id, GroupEvent::Failed(error.to_string())));
            }
        };
        let Unopened { name, account, mut config, options } = unopened;
        config.shard = self.partners.own();
        config.has_extensions = has_extensions(&self.references, &config, &recovered.peers);
        for warning in log.take_warnings() {
            out.log(Level::Warn, &warning);
        }
        self.failing.entry(id).and_modify(|opened| *opened = Some(now));
        let earlier = self.groups.remove(&id);
        if let Some(earlier) = &earlier {
            earlier.raft.record_losses(&mut recovered);
        }
        for kind in ["V", "AE"] {
            subscribe(&account, id, &subject(kind, &name), out);
        }
        let mut effects = Effects::default();
        let mut raft = Raft::new(config.clone(), &recovered, now, &mut effects);
        let unapplied = match earlier {
            // The owner keeps its state, and gets the entries behind it.
            Some(earlier) => {
                // A member that still joins is an observer already, and must stop being one by itself.
                if raft.is_observer() != earlier.raft.is_observer() {
                    raft.set_observer(earlier.raft.is_observer(), now);
                }
                Unapplied::after(earlier.unapplied.handed_over())
            }
            None => {
                self.events.push_back((id, GroupEvent::Opened(snapshot)));
                Unapplied::after(recovered.snapshot.index)
            }
        };
        let group = Group {
            entries_subject: subject("AE", &name),
            name,
            account,
            leads: false,
            raft,
            log,
            deadline: Time::MAX,
            log_deadline: None,
            unapplied,
            unsent: VecDeque::new(),
            held_until: now,
            unwritten_bytes: 0,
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

    /// The log of a group has failed for a full disk: the member is gone until it can open the log again.
    fn close_for_now(&mut self, id: GroupId, now: Time, out: &mut dyn Host) {
        let Some(group) = self.groups.get(&id) else { return };
        let (mut config, mut options) = (*group.origin).clone();
        config.seed = config.seed.wrapping_add(1);
        (config.initializing, options.was_member) = (false, true);
        if config.managed {
            config.assigned.clone_from(&group.raft.members().peers);
        }
        let (name, account) = (group.name.clone(), group.account.clone());
        self.opening.insert(id, Unopened { name, account, config, options });
        self.reopening.insert(id, now + REOPEN_AFTER);
        out.unsubscribe_all(Target::Group(id));
        self.events.push_back((id, GroupEvent::Leader(None)));
    }

    /// Logs the first of a series of failures.
    fn record_failure(&mut self, id: GroupId, text: &str, out: &mut dyn Host) {
        if self.failing.insert(id, None).is_none() {
            out.log(Level::Error, text);
        }
    }

    /// Whether a group's log has failed. Its member cannot tell whether the others have a leader.
    pub fn has_failed_log(&self, id: GroupId) -> bool {
        self.failing.contains_key(&id)
    }

    /// See [`Raft::is_isolated_leader`].
    pub fn is_isolated_leader(&self, id: GroupId, now: Time) -> bool {
        self.raft(id).is_some_and(|raft| raft.is_isolated_leader(now))
    }

    /// Tries again to open the logs that failed for a full disk.
    pub fn reopen_due(&mut self, now: Time, wall: Timestamp, out: &mut dyn Host) {
        self.failing.retain(|id, opened| {
            let has_recovered = opened.is_some_and(|at| at + RECOVERED_AFTER <= now);
            if let Some(group) = self.groups.get(id).filter(|_| has_recovered) {
                out.log(Level::Info, &format!("RAFT [{}] has opened its log again", group.name));
            }
            !has_recovered
        });
        self.reopening.retain(|id, due| {
            if let Some(unopened) = self.opening.get(id).filter(|_| *due <= now) {
                self.openings.push_back(Opening::new(*id, unopened.options.clone(), wall));
            }
            *due > now
        });
    }

    /// Takes the groups in which anything but heartbeats has happened since the last call.
    pub fn take_active(&mut self) -> BTreeSet<GroupId> {
        std::mem::take(&mut self.active)
    }

    /// Whether [`Groups::notice_lost_leaders`] has nothing to do. Looks at one group of each leader.
    pub fn reaches_leaders(&self, out: &dyn Host) -> bool {
        !self.has_new_leader
            && self.reachable.iter().all(|((_, account), id)| {
                let inbox = self.raft(*id).and_then(Raft::leader_inbox);
                inbox.is_some_and(|(_, inbox)| out.has_interest(account, &inbox.0))
            })
    }

    /// Lets the followers of a server campaign whose interest has ended with its last link.
    pub fn notice_lost_leaders(&mut self, now: Time, out: &mut dyn Host) {
        for (id, leader) in self.find_lost_leaders(out) {
            self.leader_lost(id, leader, now, out);
        }
    }

    /// Tells a group that its leader cannot be reached.
    pub fn leader_lost(&mut self, id: GroupId, leader: PeerId, now: Time, out: &mut dyn Host) {
        self.step(id, Input::Unreachable(leader), now, out);
    }

    /// The groups whose leaders were reachable at the last call, and are not now.
    pub fn find_lost_leaders(&mut self, out: &dyn Host) -> Vec<(GroupId, PeerId)> {
        let (mut seen, mut lost) = (BTreeMap::new(), BTreeSet::new());
        self.has_new_leader = false;
        let awake = || self.awake().filter_map(|id| self.groups.get_key_value(&id));
        // A leader whose groups are all quiescent stays known: it may be killed right after one has woken.
        let known = self.reachable.values().filter_map(|id| self.groups.get_key_value(id));
        for (id, group) in known.chain(awake()) {
            let Some((leader, inbox)) = group.raft.leader_inbox() else { continue };
            // Each account counts for itself: a wildcard subscription of a client looks like a leader's inbox.
            let leader = (leader, group.account.clone());
            if seen.contains_key(&leader) {
                continue;
            }
            if out.has_interest(&group.account, &inbox.0) {
                seen.insert(leader, *id);
            } else if self.reachable.contains_key(&leader) {
                lost.insert(leader);
            }
        }
        let mut orphaned = Vec::new();
        for (leader, account) in lost.iter().filter(|leader| !seen.contains_key(leader)) {
            let led = awake().filter(|(_, group)| {
                group.raft.leader() == Some(*leader) && group.account == *account
            });
            orphaned.extend(led.map(|(id, _)| (*id, *leader)));
        }
        self.reachable = seen;
        orphaned
    }

    /// The groups that have timers: all that are open, not quiescent, and not waiting for their turn to hold an election.
    pub fn awake(&self) -> impl Iterator<Item = GroupId> {
        self.due.iter().map(|(_, id)| *id)
    }

    /// Sets which servers are Go servers. Their groups use no extensions from now on.
    pub fn set_references(&mut self, references: BTreeSet<PeerId>) {
        if !references.is_subset(&self.references) {
            self.partners.suspect_all();
        }
        self.references = references;
    }

    /// A Go server that is in a group, or assigned to it.
    pub fn reference_in(&self, id: GroupId) -> Option<PeerId> {
        let assigned = self.groups.get(&id).map_or(&[][..], |group| &group.origin.0.assigned);
        self.peers(id).iter().chain(assigned).copied().find(|peer| self.references.contains(peer))
    }

    /// The subject of the heartbeats of other shards, for [`Groups::heartbeat_received`].
    pub fn heartbeat_subject(&self) -> String {
        self.partners.subject()
    }

    pub fn heartbeat_received(&mut self, payload: &[u8], now: Time) {
        self.partners.received(payload, now);
    }

    /// The groups that may have to be woken, since the last call: quiescent ones, and those without a leader.
    pub fn take_suspects(&mut self) -> Vec<(GroupId, Suspicion)> {
        let mut suspects = self.partners.take_suspects();
        suspects.extend(self.leaderless.drain(..).map(|id| (id, Suspicion::Orphaned)));
        suspects
    }

    /// Wakes a quiescent group if the suspicion holds. If it did, or the group has no leader, the
    /// group may hold elections for [`MAX_ELECTION`]. Returns whether it may.
    pub fn wake(&mut self, id: GroupId, why: Suspicion, now: Time, out: &mut dyn Host) -> bool {
        let elects = self.call(id, now, out, |raft, effects| {
            let wakes = raft.is_orphaned(now) || (why == Suspicion::Differs && raft.is_quiescent());
            if wakes {
                raft.wake(now, effects);
            }
            wakes || !raft.has_live_leader(now)
        });
        let group = self.groups.get_mut(&id).filter(|_| elects == Some(true));
        group.map(|group| group.elects_until = now + MAX_ELECTION).is_some()
    }

    /// See [`GroupLog::set_sync_interval`].
    pub fn set_sync_interval(
        &mut self,
        id: GroupId,
        interval: Option<Time>,
        now: Timestamp,
    ) -> bool {
        let group = self.groups.get_mut(&id);
        let is_change = group.is_some_and(|group| group.log.set_sync_interval(interval, now));
        if is_change {
            self.record_log_deadline(id);
        }
        is_change
    }

    /// The entries of a group that are not committed yet.
    pub fn uncommitted(&self, id: GroupId) -> u64 {
        self.raft(id).map_or(0, |raft| raft.last().index.0.saturating_sub(raft.progress().0.0))
    }

    /// The last entry of a group that its owner has got.
    pub fn handed_over(&self, id: GroupId) -> Index {
        self.groups.get(&id).map(|group| group.unapplied.handed_over()).unwrap_or_default()
    }

    /// Whether a group's log is too far behind to take more entries.
    pub fn is_congested(&self, id: GroupId) -> bool {
        self.groups.get(&id).is_some_and(|group| group.unwritten_bytes > MAX_UNWRITTEN_BYTES)
    }

    /// The last applied entry of a group and the entries up to it, if a snapshot of its owner can replace some.
    pub fn compactable(&self, id: GroupId) -> Option<(Index, u64)> {
        let group = self.groups.get(&id)?;
        let (applied, start) = (group.raft.progress().1, group.raft.log_start().index);
        let is_exact = applied == group.unapplied.handed_over();
        (is_exact && applied > start).then(|| (applied, applied.0 - start.0))
    }

    /// The account that carries the messages of a group.
    pub fn traffic_account(&self, id: GroupId) -> &str {
        let unopened = self.opening.get(&id).map(|unopened| &unopened.account);
        unopened.or_else(|| Some(&self.groups.get(&id)?.account)).unwrap_or(&self.account)
    }

    /// The members of a group, or its assigned peers until its log is open.
    pub fn peers(&self, id: GroupId) -> &[PeerId] {
        match self.raft(id) {
            Some(raft) => &raft.members().peers,
            None => self.opening.get(&id).map_or(&[], |unopened| &unopened.config.assigned),
        }
    }

    /// Moves the messages of a group to another account.
    pub fn move_traffic(&mut self, id: GroupId, account: &str, now: Time, out: &mut dyn Host) {
        if let Some(unopened) = self.opening.get_mut(&id) {
            unopened.account = account.into();
        } else if let Some(group) = self.groups.get_mut(&id) {
            out.unsubscribe_all(Target::Group(id));
            group.account = account.into();
            self.has_new_leader = true;
            let kinds: &[&str] = if group.leads { &["V", "AE", "P", "RP"] } else { &["V", "AE"] };
            for kind in kinds {
                subscribe(account, id, &subject(kind, &group.name), out);
            }
            self.call(id, now, out, |raft, effects| raft.transport_changed(now, effects));
        }
    }

    /// Makes the next [`Groups::leave`] of a group leave its log on the disk.
    pub fn keep_log(&mut self, id: GroupId) {
        self.kept = Some(id);
    }

    /// Has another thread remove a directory.
    pub fn remove_dir(&mut self, disk: SharedDisk, dir: PathBuf) {
        self.removals.push_back((disk, dir));
    }

    /// Leaves a group, and removes the directory of its log.
    pub fn leave(&mut self, id: GroupId, disk: SharedDisk, dir: PathBuf, out: &mut dyn Host) {
        // The last one may hand the leadership over.
        self.send_held(id, out);
        let is_postponed = self.postponed.extract_if(.., |opening| opening.id() == id).count() > 0;
        let is_opening = self.opening.remove(&id).is_some()
            & self.reopening.remove(&id).is_none()
            & !is_postponed;
        let group = self.groups.remove(&id);
        let is_out = group.as_ref().is_some_and(|group| group.is_out) || is_opening;
        if let Some(group) = group {
            self.due.remove(&(group.deadline, id));
            group.partners.into_iter().for_each(|partner| self.partners.set(partner, id, None));
        }
        self.ready.remove(&id);
        self.failing.remove(&id);
        self.events.retain(|(other, _)| *other != id);
        out.unsubscribe_all(Target::Group(id));
        if self.kept.take() == Some(id) {
            return;
        }
        if is_out {
            // Another thread has its files.
            self.leaving.insert(id, (disk, dir));
        } else {
            self.removals.push_back((disk, dir));
        }
    }

    /// What another thread had of a group that was left has come back.
    fn returned(&mut self, id: GroupId) {
        self.removals.extend(self.leaving.remove(&id));
    }

    pub fn raft(&self, id: GroupId) -> Option<&Raft> {
        self.groups.get(&id).map(|group| &group.raft)
    }

    pub fn log(&self, id: GroupId) -> Option<&GroupLog> {
        self.groups.get(&id).map(|group| &group.log)
    }

    /// The next event.
    pub fn take_event(&mut self) -> Option<(GroupId, GroupEvent)> {
        self.events.pop_front()
    }

    /// Groups with entries to apply, in a circle that begins at the id `first`.
    pub fn ready(&self, first: GroupId) -> impl Iterator<Item = GroupId> {
        self.ready.range(first..).chain(self.ready.range(..first)).copied()
    }

    /// Whether [`Groups::take_event`] has something.
    pub fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// The next entry that a group has agreed on. The owner applies it before it asks again.
    pub fn take_committed(&mut self, id: GroupId) -> Option<Arc<Record>> {
        let group = self.groups.get_mut(&id)?;
        let record = group.unapplied.take();
        if record.is_none() {
            self.ready.remove(&id);
            if let Some((from, through)) = group.unapplied.missing().filter(|_| !group.reads) {
                group.log.read(LogRead { peer: SELF, from, through, max_bytes: READ_BYTES });
                group.reads = true;
                self.record_work(id);
            }
        }
        record
    }

    /// Everything that was handed up of a group is applied.
    pub fn applied(&mut self, id: GroupId, now: Time, out: &mut dyn Host) {
        if let Some(group) = self.groups.get(&id) {
            let index = group.unapplied.handed_over();
            self.step(id, Input::Applied(index), now, out);
        }
    }

    fn step(&mut self, id: GroupId, input: Input, now: Time, out: &mut dyn Host) {
        self.call(id, now, out, |raft, effects| raft.step(input, now, effects));
    }

    /// Calls the engine of a group, and carries out what follows.
    pub fn call<T>(
        &mut self,
        id: GroupId,
        now: Time,
        out: &mut dyn Host,
        call: impl FnOnce(&mut Raft, &mut Effects) -> T,
    ) -> Option<T> {
        let group = self.groups.get_mut(&id)?;
        let extends = has_extensions(&self.references, &group.origin.0, group.raft.members());
        group.raft.set_extensions(extends);
        let mut effects = Effects::default();
        let result = call(&mut group.raft, &mut effects);
        self.carry_out(id, effects, now, out);
        Some(result)
    }

    /// Steps down as the leader of a group. Does nothing to a follower.
    pub fn step_down(
        &mut self,
        id: GroupId,
        successor: Option<PeerId>,
        now: Time,
        out: &mut dyn Host,
    ) {
        self.call(id, now, out, |raft, effects| raft.step_down(successor, now, effects));
    }

    /// Replaces a group's log up to `index` by a snapshot.
    pub fn install_snapshot(
        &mut self,
        id: GroupId,
        index: Index,
        state: Bytes,
        now: Time,
        out: &mut dyn Host,
    ) {
        // A newer snapshot from the leader may have arrived meanwhile.
        self.call(id, now, out, |raft, effects| _ = raft.snapshot(index, state, effects));
    }

    /// Tells a group which peers its assignment names.
    pub fn assign(&mut self, id: GroupId, peers: &[PeerId], now: Time, out: &mut dyn Host) {
        let assigned = self.groups.get_mut(&id).map(|group| &mut group.origin.0.assigned);
        let is_change = assigned.is_some_and(|it| std::mem::replace(it, peers.to_vec()) != peers);
        self.call(id, now, out, |raft, effects| {
            raft.assign(peers.to_vec(), now, effects);
            if is_change {
                raft.wake(now, effects);
            }
        });
    }

    /// Sets whether this server refrains from campaigning in a group.
    pub fn set_observer(&mut self, id: GroupId, observes: bool, now: Time, out: &mut dyn Host) {
        self.call(id, now, out, |raft, _| raft.set_observer(observes, now));
    }

    /// Proposes operations to a group that this server leads.
    ///
    /// # Errors
    /// When it does not lead it in that term.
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

    /// A message for a group.
    pub fn received(
        &mut self,
        id: GroupId,
        to: &Bytes,
        reply: &Bytes,
        payload: &Bytes,
        now: Time,
        out: &mut dyn Host,
    ) {
        let Some(group) = self.groups.get(&id) else { return };
        let mut message = match read(group, to, reply, payload) {
            Ok(Some(message)) => message,
            Ok(None) => return,
            Err(error) => {
                let text =
                    format!("RAFT [{}] received a message that is none: {error}", group.name);
                return out.log(Level::Warn, &text);
            }
        };
        if let Incoming::Extension { message, shard, .. } = &mut message
            && matches!(message.kind, ExtensionKind::Quiesce | ExtensionKind::Quiesced)
        {
            *shard = self.partners.named(message.id, now);
        }
        let is_entry = matches!(&message, Incoming::AppendEntry { record, .. } if !record.entry.entries.is_empty());
        let is_vote_request = matches!(message, Incoming::VoteRequest { .. });
        // The member fetches what it has dropped when its disk has caught up.
        if !(is_entry && self.is_congested(id)) {
            self.step(id, Input::Message(message), now, out);
        }
        // A candidate whose log is worse keeps trying until this member campaigns, so they share its turn.
        let has_refused = |group: &&mut Group| group.raft.hard_state().vote.is_none();
        if is_vote_request && let Some(group) = self.groups.get_mut(&id).filter(has_refused) {
            group.elects_until = now + MAX_ELECTION;
        }
    }

    /// When [`Groups::tick`] has something to do.
    pub fn deadline(&self) -> Option<Time> {
        self.due.first().map(|(at, _)| *at).into_iter().chain(self.partners.deadline()).min()
    }

    /// When a log wants to be written to without having been asked.
    pub fn log_deadline(&self) -> Option<Timestamp> {
        self.logs_due.first().map(|(at, _)| *at)
    }

    /// Does what has fallen due.
    pub fn tick(
        &mut self,
        parameters: &Parameters,
        now: Time,
        wall: Timestamp,
        out: &mut dyn Host,
    ) {
        self.partners.tick(&self.account, parameters, now, out);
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
                // It wants to be called at once again: others come first.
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
        let Some(group) = self.groups.get_mut(&id) else { return };
        let due = group.log.next_deadline();
        if let Some(before) = std::mem::replace(&mut group.log_deadline, due) {
            self.logs_due.remove(&(before, id));
        }
        self.logs_due.extend(due.map(|at| (at, id)));
    }

    fn record_work(&mut self, id: GroupId) {
        if let Some(group) = self.groups.get_mut(&id)
            && !std::mem::replace(&mut group.has_work, true)
        {
            self.logs.push_back(id);
        }
    }

    /// Whether so many logs wait for the disk that further elections would only time out.
    pub fn has_backlog(&self) -> bool {
        self.logs.len() + self.open_jobs > MAX_BACKLOG
    }

    /// Whether [`Groups::next_work`] has something.
    pub fn has_work(&self) -> bool {
        !self.logs.is_empty()
            || !self.lone_jobs.is_empty()
            || !self.openings.is_empty()
            || !self.late_openings.is_empty()
            || !self.large_records.is_empty()
            || !self.removals.is_empty()
    }

    /// The next work for another thread. Writes that share a sync take turns with all other work, so that neither
    /// waits for a long queue of the other.
    pub fn next_work(&mut self, now: Timestamp) -> Option<GroupWork> {
        self.shared_first = !self.shared_first;
        if self.shared_first {
            self.shared_work(now).or_else(|| self.lone_work())
        } else {
            self.lone_work().or_else(|| self.shared_work(now)).or_else(|| self.lone_work())
        }
    }

    /// Whether a waiting job of the engine goes ahead of the groups' work, as every fourth one does. A server that is
    /// short of processor time always has a log to write.
    pub fn gives_way(&mut self) -> bool {
        self.jobs_ahead = (self.jobs_ahead + 1) % 4;
        self.jobs_ahead == 0
    }

    fn lone_work(&mut self) -> Option<GroupWork> {
        self.lone_turn = (self.lone_turn + 1) % (LONE_JOBS_PER_OPENING + 1);
        if let Some((id, record)) = self.large_records.pop_front() {
            Some(GroupWork::Encode { id, record, payload_crlf: None })
        } else if (self.lone_turn == 0 || self.lone_jobs.is_empty())
            && let Some(opening) =
                self.openings.pop_front().or_else(|| self.late_openings.pop_front())
        {
            Some(GroupWork::Open(Box::new(opening)))
        } else if let Some(job) = self.lone_jobs.pop_front() {
            Some(GroupWork::Logs(vec![job]))
        } else {
            let (disk, dir) = self.removals.pop_front()?;
            self.removing.push(dir.clone());
            Some(GroupWork::Remove(disk, dir))
        }
    }

    /// Begins the jobs of logs that have work, and returns those that share a sync.
    fn shared_work(&mut self, now: Timestamp) -> Option<GroupWork> {
        let mut jobs = Vec::new();
        while jobs.len() < MAX_SHARED_JOBS
            && let Some(id) = self.logs.pop_front()
        {
            let Some(group) = self.groups.get_mut(&id) else { continue };
            group.has_work = false;
            if let Some(job) = group.log.begin(now) {
                (group.is_out, group.unwritten_bytes) = (true, 0);
                self.open_jobs += 1;
                if job.shares_syncs() {
                    jobs.push((id, job));
                } else {
                    self.lone_jobs.push_back((id, job));
                }
            } else if !group.is_out {
                self.record_log_deadline(id);
            }
        }
        (!jobs.is_empty()).then_some(GroupWork::Logs(jobs))
    }

    /// Work has been done.
    pub fn finish(&mut self, work: GroupWork, now: Time, out: &mut dyn Host) {
        let jobs = match work {
            GroupWork::Open(opening) => return self.opened(*opening, now, out),
            GroupWork::Logs(jobs) => jobs,
            GroupWork::Remove(_, dir) => return self.removed(&dir),
            GroupWork::Encode { id, record, payload_crlf } => {
                return self.send_encoded(id, &record, payload_crlf, now, out);
            }
        };
        self.open_jobs -= jobs.len();
        for (id, job) in jobs {
            let Some(group) = self.groups.get_mut(&id) else {
                self.returned(id);
                continue;
            };
            group.is_out = false;
            let events = group.log.finish(job);
            let fails_again = group.log.failure().is_some() && self.failing.contains_key(&id);
            for warning in group.log.take_warnings().into_iter().filter(|_| !fails_again) {
                out.log(Level::Warn, &warning);
            }
            for event in events {
                match event {
                    LogEvent::Read(outcome) if outcome.read.peer == SELF => {
                        self.read_again(id, outcome.found);
                    }
                    event => self.step(id, Input::Log(event), now, out),
                }
            }
            self.record_log_deadline(id);
            if self.groups.get(&id).is_some_and(|group| group.log.has_work()) {
                self.record_work(id);
            }
        }
    }

    /// Sends a large append entry, and the messages that have waited for it.
    fn send_encoded(
        &mut self,
        id: GroupId,
        record: &Arc<Record>,
        payload_crlf: Option<Bytes>,
        now: Time,
        out: &mut dyn Host,
    ) {
        let Some(group) = self.groups.get_mut(&id) else { return };
        // A step may have sent it meanwhile.
        let Some(Outgoing::AppendEntry { to, record: first, reply }) = group.unsent.front() else {
            return;
        };
        if !Arc::ptr_eq(first, record) {
            return;
        }
        if let Some(payload_crlf) = payload_crlf {
            let to = to.as_ref().map_or(group.entries_subject.as_bytes(), |to| &to.0);
            out.send_shared(&group.account, id.client(), to, &reply.0, &payload_crlf);
        }
        for message in std::mem::take(&mut group.unsent).into_iter().skip(1) {
            self.large_records
                .extend(group.send_in_order(id, message, now, out).map(|it| (id, it)));
        }
    }

    /// Sends a group's held messages without waiting for a job.
    fn send_held(&mut self, id: GroupId, out: &mut dyn Host) {
        let Some(group) = self.groups.get_mut(&id) else { return };
        for message in std::mem::take(&mut group.unsent) {
            send(&group.account, id, group, &message, out);
        }
        self.large_records.retain(|(other, _)| *other != id);
    }

    /// Entries that were not in memory any more.
    fn read_again(&mut self, id: GroupId, found: Found) {
        let Some(group) = self.groups.get_mut(&id) else { return };
        group.reads = false;
        match found {
            Found::Entries(entries) => {
                group.unapplied.add_read(entries);
                self.ready.insert(id);
            }
            // Its snapshot has taken their place, and is handed up by itself.
            Found::Snapshot(_) => drop(self.ready.insert(id)),
            Found::Nothing => {
                let text = "entries that are to be applied cannot be read".to_owned();
                self.events.push_back((id, GroupEvent::Failed(text)));
            }
        }
    }

    fn carry_out(&mut self, id: GroupId, effects: Effects, now: Time, out: &mut dyn Host) {
        let Effects { writes, reads, messages, events } = effects;
        let Some(group) = self.groups.get_mut(&id) else { return };
        // A request takes its way back through a gateway only if its inbox is subscribed to already.
        for event in &events {
            if let Event::Subscribe(Inbox(inbox)) = event {
                subscribe(&group.account, id, &String::from_utf8_lossy(inbox), out);
            }
        }
        let has_work = !writes.is_empty() || !reads.is_empty();
        for write in writes {
            group.unwritten_bytes += group.unapplied.record(&write);
            group.log.write(write);
        }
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
            self.large_records
                .extend(group.send_in_order(id, message, now, out).map(|it| (id, it)));
        }
        let has_new_partners = group.update_partners(id, &mut self.partners);
        if group.holds_too_much(now) {
            self.send_held(id, out);
        }
        if has_work {
            self.record_work(id);
        }
        if has_work || has_new_partners || !events.is_empty() {
            self.active.insert(id);
        }
        for event in events {
            self.on_message(id, event, now, out);
        }
    }

    fn on_message(&mut self, id: GroupId, event: Event, now: Time, out: &mut dyn Host) {
        let Some(group) = self.groups.get_mut(&id) else { return };
        if let Event::Committed(index) = event {
            group.unapplied.commit(index);
            self.ready.insert(id);
            return;
        }
        let name = group.name.clone();
        let events = match event {
            Event::Committed(_) | Event::Subscribe(_) => return,
            Event::Restore(snapshot) => {
                self.ready.insert(id);
                if !group.unapplied.restore(snapshot.last.index) {
                    return;
                }
                GroupEvent::Restore(snapshot)
            }
            Event::Leading(term) => {
                group.leads = true;
                for kind in ["P", "RP"] {
                    subscribe(&group.account, id, &subject(kind, &name), out);
                }
                GroupEvent::Leads(term)
            }
            Event::NotLeading(_) => {
                group.leads = false;
                for kind in ["P", "RP"] {
                    out.unsubscribe(&group.account, &subject(kind, &name), Target::Group(id));
                }
                GroupEvent::Follows
            }
            Event::Leader(leader) => {
                self.has_new_leader = true;
                GroupEvent::Leader(leader)
            }
            Event::Unsubscribe(Inbox(inbox)) => {
                let subject = String::from_utf8_lossy(&inbox);
                return out.unsubscribe(&group.account, &subject, Target::Group(id));
            }
            Event::Removed => GroupEvent::Removed,
            Event::Notice(notice) => GroupEvent::Notice(name, notice),
            Event::Closed(reason) if group.log.failure().is_some_and(StoreError::is_passing) => {
                let text = format!("RAFT [{name}] cannot write its log, and tries again: {reason}");
                self.record_failure(id, &text, out);
                return self.close_for_now(id, now, out);
            }
            Event::Closed(reason) => {
                self.failing.insert(id, None);
                GroupEvent::Failed(reason)
            }
        };
        self.events.push_back((id, events));
    }

    /// Syncs and settles all logs, for a clean stop. Waits for the disk.
    pub fn stop(&mut self, now: Timestamp, spread: &ParallelFor) {
        let begun = std::mem::take(&mut self.lone_jobs);
        self.run_at_once(begun, spread);
        let mut closed = 0..MAX_CLOSED_AT_STOP;
        let groups = self.groups.iter_mut();
        let groups = groups.filter(|(_, it)| !it.log.only_closes() || closed.next().is_some());
        let last = groups.filter_map(|(id, group)| Some((*id, group.log.begin_last(now)?)));
        let last: Vec<_> = last.collect();
        self.run_at_once(last, spread);
    }

    /// Runs jobs on several threads, and gives the logs their files back. Nobody is told of their events.
    fn run_at_once(
        &mut self,
        jobs: impl IntoIterator<Item = (GroupId, LogJob)>,
        spread: &ParallelFor,
    ) {
        let jobs: Vec<_> = jobs.into_iter().map(|(id, job)| (id, Mutex::new(job))).collect();
        spread(jobs.len(), &|at| jobs[at].1.lock().unwrap_or_else(PoisonError::into_inner).run());
        for (id, job) in jobs {
            if let Some(group) = self.groups.get_mut(&id) {
                group.log.finish(job.into_inner().unwrap_or_else(PoisonError::into_inner));
            }
        }
    }
}

/// What is to be done for groups by another thread. Waits for the disk when run.
pub(crate) enum GroupWork {
    Open(Box<Opening>),
    Logs(Vec<(GroupId, LogJob)>),
    Remove(SharedDisk, PathBuf),
    /// Makes the payload of a large append entry, as [`Host::send_shared`] takes it.
    Encode {
        id: GroupId,
        record: Arc<Record>,
        payload_crlf: Option<Bytes>,
    },
}

impl GroupWork {
    pub fn run(&mut self) {
        match self {
            GroupWork::Open(opening) => opening.run(),
            // What cannot be removed now is removed as an orphan after the next start.
            GroupWork::Remove(disk, dir) => drop(remove_dir_if_exists(disk.as_ref(), dir)),
            // One that is too long to be written down was not taken into the log either.
            GroupWork::Encode { record, payload_crlf, .. } => {
                *payload_crlf =
                    record.bytes().ok().map(|bytes| [bytes, &b"\r\n"[..]].concat().into());
            }
            GroupWork::Logs(jobs) => {
                LogJob::run_together(&mut jobs.iter_mut().map(|(_, job)| job).collect::<Vec<_>>());
            }
        }
    }
}

/// What a message says; nothing for a subject that the group does not know any more.
fn read(
    group: &Group,
    to: &Bytes,
    reply: &Bytes,
    payload: &Bytes,
) -> Result<Option<Incoming>, crate::raft::wire::WireError> {
    let reply = inbox(reply);
    let is_of = |kind: &str| {
        let name = to.strip_prefix(b"$NRG.").and_then(|rest| rest.strip_prefix(kind.as_bytes()));
        name.and_then(|rest| rest.strip_prefix(b".")) == Some(group.name.as_bytes())
    };
    let is_inbox =
        || [group.raft.vote_inbox(), group.raft.append_inbox()].iter().any(|it| it.0 == to);
    Ok(Some(if payload.len() == EXTENSION_LEN && (is_of("V") || is_inbox()) {
        let Some(reply) = reply else { return Ok(None) };
        Incoming::Extension { message: Extension::decode(payload)?, reply, shard: None }
    } else if is_of("AE") {
        Incoming::AppendEntry {
            record: Arc::new(Record::decode(payload.clone())?),
            reply,
            by: None,
        }
    } else if *to == group.raft.append_inbox().0 {
        let response = AppendEntryResponse::decode(payload)?;
        Incoming::AppendEntryResponse { response, reply }
    } else if is_of("V") {
        let Some(reply) = reply else { return Ok(None) };
        Incoming::VoteRequest { request: VoteRequest::decode(payload)?, reply }
    } else if *to == group.raft.vote_inbox().0 {
        Incoming::VoteResponse(VoteResponse::decode(payload)?)
    } else if to.starts_with(b"$NRG.CR.") {
        let (record, by) = (Arc::new(Record::decode(payload.clone())?), Some(Inbox(to.clone())));
        Incoming::AppendEntry { record, reply, by }
    } else if is_of("P") {
        Incoming::Proposal { data: payload.clone(), reply }
    } else if is_of("RP") {
        let Ok(peer) = <[u8; 8]>::try_from(&**payload) else { return Ok(None) };
        Incoming::Removal(PeerId(peer))
    } else {
        return Ok(None);
    }))
}

fn send(account: &str, id: GroupId, group: &Group, message: &Outgoing, out: &mut dyn Host) {
    let none = Bytes::new();
    let mut deliver = |to: &[u8], reply: &Bytes, payload: &[u8]| {
        let message = Message { reply, ..Message::plain(to, payload) };
        out.send(account, id.client(), message);
    };
    match message {
        Outgoing::VoteRequest { request, reply } => {
            deliver(subject("V", &group.name).as_bytes(), &reply.0, &request.encode());
        }
        Outgoing::VoteResponse { to, response } => deliver(&to.0, &none, &response.encode()),
        Outgoing::AppendEntry { to, record, reply } => {
            // One that is too long to be written down was not taken into the log either.
            let Ok(bytes) = record.bytes() else { return };
            match to {
                Some(to) => deliver(&to.0, &reply.0, bytes),
                None => deliver(group.entries_subject.as_bytes(), &reply.0, bytes),
            }
        }
        Outgoing::AppendEntryResponse { to, response, reply } => {
            let reply = reply.as_ref().map_or(&none, |reply| &reply.0);
            deliver(&to.0, reply, &response.encode());
        }
        Outgoing::Taken(to) => deliver(&to.0, &none, b""),
        Outgoing::Extension { to, message, reply } => match to {
            Some(to) => deliver(&to.0, &reply.0, &message.encode()),
            None => deliver(subject("V", &group.name).as_bytes(), &reply.0, &message.encode()),
        },
    }
}

/// Logs a notice of a group, which replicates `asset` unless it is the meta group.
pub(super) fn notify(
    group: &str,
    asset: Option<&Asset>,
    notice: &Notice,
    nodes: &Nodes,
    out: &mut dyn Host,
) {
    let names = |peers: &[PeerId]| nodes.names(peers);
    let (level, text) = match notice {
        Notice::SameId => {
            (Level::Error, "another server has this server's name: names must differ".to_owned())
        }
        Notice::Diverged { at, leader } => {
            let leader = names(leader.as_slice());
            let text = format!(
                "the log of leader {leader} lacks entries that were confirmed (at {at:?}): nothing is taken from it"
            );
            (Level::Error, text)
        }
        Notice::ElectedWithout(peers) => {
            let text = format!(
                "elected with damaged logs and without the removed {}; what only they still had is lost",
                names(peers)
            );
            (Level::Warn, text)
        }
        Notice::WaitsFor(peers) if peers.is_empty() => {
            (Level::Info, "waits for the other servers of the cluster".to_owned())
        }
        Notice::WaitsFor(peers) => {
            let text = format!(
                "the log is damaged, and the group has no leader until it hears from {}; \
                 remove the servers that are lost for good",
                names(peers)
            );
            (Level::Warn, text)
        }
        Notice::Sound => {
            (Level::Info, "the log is up to date, and this server votes in full".to_owned())
        }
        // A server may have thousands of consumers, and each lacks a few entries after a restart.
        Notice::CaughtUp(_) if asset.is_some_and(|asset| asset.consumer.is_some()) => return,
        Notice::CaughtUp(index) => {
            (Level::Info, format!("caught up with its leader at entry {}", index.0))
        }
        Notice::LostQuorum => (Level::Warn, "lost quorum, stepped down".to_owned()),
        Notice::Overrun => {
            let text = "more is agreed on than can be applied: waits until that has changed";
            (Level::Warn, text.to_owned())
        }
        Notice::ImpossibleTerm(term) => {
            (Level::Warn, format!("a message claims the impossible term {}", term.0))
        }
    };
    let asset = asset.map(|asset| format!("{asset}: ")).unwrap_or_default();
    out.log(level, &format!("RAFT [{group}] {asset}{text}"));
}
