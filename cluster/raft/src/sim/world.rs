//! One run: members, clients and faults, one event after the other.

mod administration;
mod fault_injection;
mod succession;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use self::succession::Succession;
use super::coverage::{Coverage, CoverageEvent};
use super::disk::Disk;
use super::faults::{Fault, Faults};
use super::go_member::GoMember;
use super::history::History;
use super::list::{List, Operation, Outcome};
use super::member::Member;
use super::network::Network;
use super::{Failure, Options, Report};
use crate::types::{
    Entry, EntryKind, HardState, Inbox, Index, LogEvent, LogRead, LogReadOutcome, LogWrite, PeerId,
    PeerState, Position, WriteId,
};
use crate::{
    Config, Effects, Event, Incoming, Input, Notice, Outgoing, Parameters, Raft, ReadTicket, State,
};
use fault_injection::DamagePattern;
use jetstream_util::random::Random;
use jetstream_util::time::Time;

/// The number of servers. Non-members may join later.
const SERVERS: usize = 6;
const CLIENTS: u64 = 4;
/// How long a healed group may take until everything works, on the time scale of `parameters`.
const HEALING: Duration = Duration::from_secs(10);

pub(super) struct World {
    options: Options,
    random: Random,
    now: Time,
    events: BTreeMap<(Time, u64), SimEvent>,
    next_event: u64,
    steps: u64,
    trace: u64,
    servers: Vec<Server>,
    network: Network,
    faults: Faults,
    /// Whether the run has the leader succession scenarios (see `succession`) and no other faults.
    has_successions: bool,
    succession: Option<Succession>,
    history: History,
    coverage: Coverage,
    /// Whether the meta layer decides who is a member.
    managed: bool,
    /// The members as of the latest commit that any member knows of.
    members: (Index, PeerState),
    /// The servers that should be members.
    wanted: BTreeSet<usize>,
    next_operation: u64,
    length_seen: u64,
}

struct Server {
    id: PeerId,
    disk: Disk,
    /// Whether the group has run on this server before.
    was_member: bool,
    /// The server is stopped, with files that are damaged or not yet repaired.
    harmed: bool,
    starts: u64,
    running: Option<RunningMember>,
    paused_until: Time,
    /// The number of upcoming syncs that take very long.
    stuck_syncs: u32,
    /// The entries received last. Some may be delivered again, even after a restart.
    last_seen: VecDeque<Incoming>,
}

struct RunningMember {
    raft: Box<dyn Member>,
    list: List,
    applied: Index,
    committed: Index,
    leading: bool,
    inboxes: BTreeSet<Vec<u8>>,
    wake: Time,
    syncing: bool,
    applying: bool,
    /// Operations whose clients wait for this server.
    requested: BTreeSet<u64>,
    /// Waiting reads, each with the last entry that any member had applied when it began.
    reads: VecDeque<(ReadTicket, u64)>,
}

enum SimEvent {
    Message(usize, Incoming),
    /// This event and the next three events apply only to one run of a server, identified by its
    /// start count.
    Synced(usize, u64, WriteId),
    Read(usize, u64, LogRead),
    Wake(usize, u64),
    Apply(usize, u64),
    Start(usize),
    Client(u64),
    Reader,
    Administration,
    Fault,
    Damage(DamagePattern),
    SlowDisk(usize),
}

fn parameters() -> Parameters {
    let milliseconds = Duration::from_millis;
    Parameters {
        election_timeout: (milliseconds(200), milliseconds(450)),
        campaign_timeout: (milliseconds(5), milliseconds(40)),
        transfer_timeout: milliseconds(1),
        campaign_retry: milliseconds(30),
        vote_repeat: milliseconds(15),
        heartbeat: milliseconds(50),
        quorum_check: milliseconds(500),
        reorder_wait: milliseconds(2),
        catch_up_stall: milliseconds(100),
        catch_up_turn: milliseconds(750),
        catch_up_window: 2000,
        catch_up_chunk: 700,
        ahead_bytes: 3000,
        batch: (200, 4),
        overrun: 60,
        overrun_end: 10,
        removed: milliseconds(5000),
        rescue: milliseconds(5000),
        inquiry: milliseconds(600),
    }
}

fn disk(options: &Options, seed: u64) -> Disk {
    if options.real_log { Disk::real(options.seed ^ seed) } else { Disk::default() }
}

impl World {
    pub(super) fn new(options: &Options) -> World {
        let mut random = Random::new(options.seed);
        let server = |name: usize| Server {
            id: PeerId([b'A' + name as u8; 8]),
            disk: disk(options, name as u64),
            was_member: false,
            harmed: false,
            starts: 0,
            running: None,
            paused_until: Time::ZERO,
            stuck_syncs: 0,
            last_seen: VecDeque::new(),
        };

        let managed = random.below(3) > 0 || options.is_mixed;
        // `_meta_` expects two servers at least.
        let size = [1, 2, 3, 3, 3, 4, 5, 5][random.below(8) as usize].max(2 - managed as usize);
        let has_successions = options.seed % 4 == 3 && !options.is_mixed;
        let size = if options.is_mixed { size.max(3) } else { size };
        // The succession scenarios use a group of three, in which every member matters for the
        // quorum.
        let size = if has_successions { 3 } else { size };

        let servers: Vec<Server> = (0..SERVERS).map(server).collect();
        let faults = Faults::some(options.is_mixed, &mut random);
        let peers: Vec<PeerId> = servers.iter().take(size).map(|server| server.id).collect();
        World {
            options: options.clone(),
            now: Time::ZERO,
            events: BTreeMap::new(),
            next_event: 0,
            steps: 0,
            trace: 0,
            servers,
            network: Network::new(SERVERS),
            faults: if has_successions { Faults::none() } else { faults },
            has_successions,
            succession: None,
            history: History::default(),
            coverage: Coverage::default(),
            managed,
            members: (Index(0), PeerState::expecting(size as u32, &peers)),
            wanted: (0..size).collect(),
            next_operation: 0,
            length_seen: 0,
            random,
        }
    }

    pub(super) fn run(mut self) -> Result<Report, Failure> {
        self.run_and_check().map_err(|reason| Failure { seed: self.options.seed, reason })?;
        Ok(Report { steps: self.steps, trace: self.trace, coverage: self.coverage })
    }

    fn run_and_check(&mut self) -> Result<(), String> {
        for server in self.wanted.clone() {
            let delay = Duration::from_micros(self.random.below(30_000));
            self.after(delay, SimEvent::Start(server));
        }
        for client in 0..CLIENTS {
            self.after(Duration::from_millis(client), SimEvent::Client(client));
        }
        self.after(Duration::ZERO, SimEvent::Reader);
        self.after(Duration::from_millis(100), SimEvent::Administration);
        self.after(Duration::from_millis(100), SimEvent::Fault);

        while self.steps < self.options.steps {
            self.next()?;
        }

        self.heal();
        let end = self.now + HEALING;
        let confirmed = self.history.confirmed();
        while self.history.confirmed() < confirmed + 10 || !self.settled() {
            if self.now > end {
                return Err(self.describe("the group does not recover"));
            }
            self.next()?;
        }

        let list = self.servers.iter().flat_map(|server| &server.running).map(|at| &at.list);
        let longest = list.max_by_key(|list| list.items.len()).expect("a settled group runs");
        self.history.check(longest)
    }

    /// Returns whether every wanted server is a sound member that has applied the same entries as
    /// the others. All entries that were applied earlier must also be applied again, because a
    /// restart forgets the commit index.
    fn settled(&self) -> bool {
        let running = |at: &usize| self.servers[*at].running.as_ref();
        let applied = self.wanted.iter().map(|at| running(at).map(|it| it.applied.0));
        let sound = |at: &usize| {
            running(at).is_some_and(|it| {
                !it.raft.damaged() && it.raft.leader().is_some() && it.raft.current(self.local(*at))
            })
        };
        let least = applied.clone().min().flatten();
        let max = applied.max().flatten();
        self.members_are_wanted()
            && self.wanted.iter().all(sound)
            && least.is_some_and(|least| max <= Some(least + 20))
            && max >= self.history.last_applied()
    }

    /// The current and former members that the meta layer knows of.
    fn assigned(&self) -> Vec<PeerId> {
        if !self.managed {
            return Vec::new();
        }
        let here = |(at, server): &(usize, &Server)| server.was_member || self.wanted.contains(at);
        self.servers.iter().enumerate().filter(here).map(|(_, server)| server.id).collect()
    }

    fn members_are_wanted(&self) -> bool {
        let wanted = self.wanted.iter().map(|at| self.servers[*at].id);
        self.members.1.peers.iter().copied().collect::<BTreeSet<_>>() == wanted.collect()
    }

    fn describe(&self, what: &str) -> String {
        let mut text = format!("{what}; members {:?}, wanted {:?}", self.members, self.wanted);
        for server in &self.servers {
            let Some(it) = &server.running else { continue };
            let raft = &it.raft;
            text += &format!(
                "\n  {} {:?} {:?} leader {:?} last {:?} progress {:?} start {:?} damaged {} members {:?}",
                server.id,
                raft.state(),
                raft.hard_state(),
                raft.leader(),
                raft.last(),
                raft.progress(),
                raft.log_start(),
                raft.damaged(),
                raft.members(),
            );
        }
        text
    }

    fn after(&mut self, delay: Duration, event: SimEvent) {
        self.at(self.now + delay, event);
    }

    fn at(&mut self, time: Time, event: SimEvent) {
        self.events.insert((time, self.next_event), event);
        self.next_event += 1;
    }

    fn mix(&mut self, value: u64) {
        self.trace = Random::new(self.trace ^ value).next();
    }

    /// Returns a server's own clock. The clocks start at different moments and run at slightly
    /// different speeds.
    fn local(&self, server: usize) -> Time {
        let server = server as u32 + 1;
        Duration::from_secs(u64::from(server)) + self.now * (1000 + server) / 1000
    }

    fn global(&self, server: usize, local: Time) -> Time {
        let server = server as u32 + 1;
        let since = local.saturating_sub(Duration::from_secs(u64::from(server)));
        if since > Duration::from_secs(1 << 30) {
            return Time::MAX;
        }
        since * 1000 / (1000 + server) + Duration::from_micros(1)
    }

    fn next(&mut self) -> Result<(), String> {
        let ((time, order), event) = self.events.pop_first().expect("clients never rest");
        self.now = self.now.max(time);
        self.steps += 1;
        self.mix(time.as_micros() as u64);
        self.mix(order);

        let (server, start) = match &event {
            SimEvent::Message(server, _) => (*server, None),
            SimEvent::Synced(server, start, _)
            | SimEvent::Read(server, start, _)
            | SimEvent::Wake(server, start)
            | SimEvent::Apply(server, start) => (*server, Some(*start)),
            SimEvent::Start(server) => return self.start(*server),
            SimEvent::Client(client) => return self.ask(*client),
            SimEvent::Reader => return self.read(),
            SimEvent::Administration => return self.administrate(),
            SimEvent::Fault => return self.cause_fault(),
            SimEvent::SlowDisk(server) => {
                self.servers[*server].stuck_syncs = 2;
                return Ok(());
            }
            SimEvent::Damage(pattern) => {
                self.damage(*pattern);
                return Ok(());
            }
        };

        let current = &self.servers[server];
        if current.running.is_none() || start.is_some_and(|start| start != current.starts) {
            return Ok(());
        }
        if current.paused_until > self.now {
            self.at(current.paused_until, event);
            return Ok(());
        }

        match event {
            SimEvent::Message(_, message) => {
                let by = match &message {
                    Incoming::AppendEntry { by, .. } => by.as_ref(),
                    _ => None,
                };
                let it = current.running.as_ref().expect("checked above");
                if by.is_some_and(|by| !it.inboxes.contains(by.0.as_ref())) {
                    return Ok(());
                }
                if let Incoming::AppendEntry { by: None, .. } = &message {
                    let last_seen = &mut self.servers[server].last_seen;
                    last_seen.push_back(message.clone());
                    if last_seen.len() > if self.has_successions { 60 } else { 12 } {
                        last_seen.pop_front();
                    }
                }
                self.step(server, Input::Message(message))
            }
            SimEvent::Synced(_, _, write) => {
                if self.faults.happens(Fault::FailingSyncs, 200, &mut self.random) {
                    self.coverage.count(CoverageEvent::FailedSyncs);
                    return self.step(server, Input::Log(LogEvent::Failed("disk".into())));
                }
                self.servers[server].disk.synced(write, &mut self.random);
                self.running(server).syncing = false;
                self.step(server, Input::Log(LogEvent::Synced(write)))?;
                self.sync(server);
                Ok(())
            }
            SimEvent::Read(_, _, read) => {
                let found = self.servers[server].disk.read(read);
                self.step(server, Input::Log(LogEvent::Read(LogReadOutcome { read, found })))
            }
            SimEvent::Wake(..) if self.running(server).wake <= time => {
                self.running(server).wake = Time::MAX;
                self.step(server, Input::Time)
            }
            SimEvent::Apply(..) => self.apply(server),
            _ => Ok(()),
        }
    }

    fn running(&mut self, server: usize) -> &mut RunningMember {
        self.servers[server].running.as_mut().expect("only called for running servers")
    }

    fn start(&mut self, at: usize) -> Result<(), String> {
        if self.servers[at].running.is_some() {
            return Ok(());
        }

        let seed = self.random.next();
        let assigned = self.assigned();
        let server = &mut self.servers[at];
        let mut config = Config::new(server.id, 1, seed);
        config.parameters = parameters();
        config.managed = self.managed;
        config.assigned = assigned;
        // Every eighth seed disables the extensions, so that elections work as in a group with a Go
        // member.
        config.has_extensions = !self.options.is_mixed && self.options.seed % 8 != 5;
        config.without = self.options.without;
        let fresh = !server.was_member;
        let first = self.members.0 == Index(0);
        config.joining = fresh && !first;
        config.initializing = config.joining || (self.managed && fresh);

        let mut peers = self.members.1.clone();
        if !self.managed {
            // The first servers expect the number of initial members. A server that joins later
            // expects the current number of members, including itself.
            let new = !first && !peers.peers.contains(&server.id);
            let expected = peers.cluster_size + u32::from(new);
            peers = PeerState::expecting(expected, &[server.id]);
        } else if !peers.peers.contains(&server.id) {
            peers.peers.push(server.id);
        }
        peers.cluster_size = peers.cluster_size.max(peers.peers.len() as u32);

        let was_member = server.was_member || !self.managed;
        let (recovered, snapshot) = server.disk.open(peers, was_member, self.now);
        if self.options.log {
            println!("{:?} {} starts: {recovered:?}", self.now, server.id);
        }
        server.was_member = true;
        server.starts += 1;

        let mut effects = Effects::default();
        let now = self.local(at);
        let raft: Box<dyn Member> = if self.options.is_mixed && at % 2 == 1 {
            let entries = self.servers[at].disk.entries().clone();
            let snapshot = snapshot.clone();
            Box::new(GoMember::new(config, &recovered, snapshot, entries, now, &mut effects))
        } else {
            Box::new(Raft::new(config, &recovered, now, &mut effects))
        };

        let list = snapshot.map_or_else(List::default, |snapshot| List::decode(&snapshot.data));
        self.servers[at].running = Some(RunningMember {
            raft,
            list,
            applied: recovered.snapshot.index,
            committed: recovered.snapshot.index,
            leading: false,
            inboxes: BTreeSet::new(),
            wake: Time::MAX,
            syncing: false,
            applying: false,
            requested: BTreeSet::new(),
            reads: VecDeque::new(),
        });
        self.carry_out(at, effects)
    }

    fn stop(&mut self, at: usize, power: bool) {
        let server = &mut self.servers[at];
        if let Some(it) = server.running.take() {
            server.harmed = it.raft.damaged();
            server.disk.stop(power, &mut self.random);
        }
    }

    fn step(&mut self, at: usize, input: Input) -> Result<(), String> {
        let now = self.local(at);
        if self.options.log {
            println!("{:?} {} {input:?}", self.now, self.servers[at].id);
        }
        let mut effects = Effects::default();
        self.running(at).raft.step(input, now, &mut effects);
        self.carry_out(at, effects)
    }

    fn carry_out(&mut self, at: usize, effects: Effects) -> Result<(), String> {
        let start = self.servers[at].starts;
        for write in effects.writes {
            match &write {
                LogWrite::Truncate(_) => self.coverage.count(CoverageEvent::Truncations),
                LogWrite::Install(_) => self.coverage.count(CoverageEvent::SnapshotsInstalled),
                LogWrite::Compact(_) => self.coverage.count(CoverageEvent::SnapshotsTaken),
                _ => {}
            }
            self.servers[at].disk.write(write);
        }
        self.sync(at);
        if self.running(at).raft.state() == State::Leader {
            self.record_leader(at);
        }

        for read in effects.reads {
            let delay = Duration::from_micros(50 + self.random.below(1000));
            self.after(delay, SimEvent::Read(at, start, read));
        }
        for message in effects.messages {
            self.check_promise(at, &message)?;
            let confirms_old_entry = self.confirms_old_entry(at, &message);
            self.send(at, message);
            if confirms_old_entry {
                self.end_succession();
            }
        }

        let mut closed = false;
        for event in effects.events {
            self.record(at, event, &mut closed)?;
        }
        if closed {
            self.stop(at, true);
            self.after(Duration::from_millis(20), SimEvent::Start(at));
            return Ok(());
        }

        self.serve_reads(at)?;
        let it = self.running(at);
        let state = it.raft.state();
        let hard_state = it.raft.hard_state();
        let last = it.raft.last();
        let deadline = it.raft.deadline();
        let wake = self.global(at, deadline).max(self.now);
        if wake < self.running(at).wake {
            self.running(at).wake = wake;
            self.at(wake, SimEvent::Wake(at, start));
        }

        self.mix(hard_state.term.0 ^ (last.index.0 << 20) ^ (last.term.0 << 40));
        if state == State::Leader {
            self.history.lead(hard_state.term, self.servers[at].id)?;
        }
        Ok(())
    }

    /// Checks that a vote or confirmation would still be true if the power failed now.
    fn check_promise(&self, at: usize, message: &Outgoing) -> Result<(), String> {
        let server = &self.servers[at];
        if self.options.is_mixed && at % 2 == 1 {
            return Ok(());
        }
        let saved = match message {
            Outgoing::AppendEntryResponse { response, .. } if response.success => {
                server.disk.has_saved(response.position)
            }
            Outgoing::VoteRequest { request, .. } => {
                let vote = Some(request.candidate);
                request.last == Position::START
                    || server.disk.has_saved_vote(HardState { term: request.term, vote })
            }
            Outgoing::VoteResponse { response, .. } if response.granted => {
                let term = response.term;
                let vote = server.running.as_ref().and_then(|it| it.raft.hard_state().vote);
                server.disk.has_saved_vote(HardState { term, vote })
            }
            _ => true,
        };
        if saved { Ok(()) } else { Err(format!("{} promises too early: {message:?}", server.id)) }
    }

    /// Begins a sync of what is written, unless one is under way.
    fn sync(&mut self, at: usize) {
        let Some(write) = self.servers[at].disk.unsynced() else { return };
        if std::mem::replace(&mut self.running(at).syncing, true) {
            return;
        }
        let slow = self.faults.happens(Fault::SlowSyncs, 10, &mut self.random);
        let longest = if slow { 100_000 } else { 2000 };
        let mut delay = Duration::from_micros(100 + self.random.below(longest));
        let stuck = &mut self.servers[at].stuck_syncs;
        if *stuck > 0 {
            *stuck -= 1;
            delay += Duration::from_millis(600);
        }
        self.servers[at].disk.begin_sync(self.now, &mut self.random);
        self.after(delay, SimEvent::Synced(at, self.servers[at].starts, write));
    }

    fn send(&mut self, from: usize, message: Outgoing) {
        let (to, message) = match message {
            Outgoing::VoteRequest { request, reply } => {
                (None, Incoming::VoteRequest { request, reply })
            }
            Outgoing::VoteResponse { to, response } => (Some(to), Incoming::VoteResponse(response)),
            Outgoing::AppendEntry { to, record, reply } => {
                let message = Incoming::AppendEntry { record, reply: Some(reply), by: to.clone() };
                (to, message)
            }
            Outgoing::AppendEntryResponse { to, response, reply } => {
                (Some(to), Incoming::AppendEntryResponse { response, reply })
            }
            Outgoing::Taken(_) => return,
            // This simulation has no shards, which quiescence needs. The simulation of whole
            // servers covers quiescence.
            Outgoing::Extension { to, message, reply } => {
                (to, Incoming::Extension { message, reply, shard: None })
            }
        };

        for server in 0..SERVERS {
            if server != from && self.listens(server, to.as_ref()) {
                let arrivals =
                    self.network.arrivals(from, server, self.now, &self.faults, &mut self.random);
                for arrival in arrivals {
                    self.at(arrival, SimEvent::Message(server, message.clone()));
                }
            }
        }
    }

    fn listens(&self, server: usize, inbox: Option<&Inbox>) -> bool {
        match (inbox, &self.servers[server].running) {
            // A message to the group may be so late that it reaches a server after its next start.
            (None, _) => true,
            (Some(inbox), Some(it)) => it.inboxes.contains(inbox.0.as_ref()),
            (Some(_), None) => false,
        }
    }

    fn record(&mut self, at: usize, event: Event, closed: &mut bool) -> Result<(), String> {
        match event {
            Event::Committed(index) => {
                let members = self.running(at).raft.committed_members();
                if index > self.members.0 {
                    let before = self.members.1.peers.len();
                    if self.members.0 > Index(0) && members.peers.len() != before {
                        let added = members.peers.len() > before;
                        let seen = if added {
                            CoverageEvent::MembersAdded
                        } else {
                            CoverageEvent::MembersRemoved
                        };
                        self.coverage.count(seen);
                    }
                    self.members = (index, members);
                }
                let it = self.running(at);
                it.committed = index;
                if !std::mem::replace(&mut it.applying, true) {
                    self.apply_soon(at);
                }
            }
            Event::Restore(snapshot) => {
                let it = self.running(at);
                it.list = List::decode(&snapshot.data);
                it.applied = snapshot.last.index;
                it.committed = snapshot.last.index;
                if !std::mem::replace(&mut it.applying, true) {
                    self.apply_soon(at);
                }
            }
            Event::Leading(_) => {
                self.coverage.count(CoverageEvent::Elections);
                self.running(at).leading = true;
            }
            Event::NotLeading(_) => self.running(at).leading = false,
            Event::Subscribe(inbox) => {
                if inbox.0.starts_with(b"$NRG.CR.") {
                    self.coverage.count(CoverageEvent::CatchUps);
                }
                self.running(at).inboxes.insert(inbox.0.to_vec());
            }
            Event::Unsubscribe(inbox) => {
                self.running(at).inboxes.remove(inbox.0.as_ref());
            }
            Event::Closed(_) => *closed = true,
            Event::Notice(Notice::Sound) => self.coverage.count(CoverageEvent::Mended),
            Event::Notice(Notice::LostQuorum) => self.coverage.count(CoverageEvent::LostQuorums),
            Event::Notice(Notice::Overrun) => self.coverage.count(CoverageEvent::Overruns),
            Event::Notice(notice @ (Notice::Diverged { .. } | Notice::SameId)) => {
                return Err(self.describe(&format!("{}: {notice:?}", self.servers[at].id)));
            }
            Event::Notice(_) | Event::Leader(_) | Event::Removed => {}
        }
        Ok(())
    }

    fn apply_soon(&mut self, at: usize) {
        let slow = self.faults.happens(Fault::SlowApply, 30, &mut self.random);
        let delay = Duration::from_micros(if slow { 300_000 } else { 20 });
        self.after(delay, SimEvent::Apply(at, self.servers[at].starts));
    }

    /// Applies a few committed entries, and makes a snapshot now and then.
    fn apply(&mut self, at: usize) -> Result<(), String> {
        let now = self.local(at);
        let server = &mut self.servers[at];
        let it = server.running.as_mut().expect("only called for running servers");
        let end = it.committed.0.min(it.applied.0 + 5);
        for index in it.applied.0 + 1..=end {
            let record = server.disk.entry(Index(index)).expect("committed entries are in the log");
            let entry = &record.entry;
            let content = entry.entries.iter().fold(0, |hash, entry| {
                let bytes = entry.data.iter().fold(u64::from(entry.kind.to_byte()), |sum, byte| {
                    sum.wrapping_mul(31).wrapping_add(u64::from(*byte))
                });
                Random::new(hash ^ bytes).next()
            });
            self.history.apply(entry.position(), content)?;
            for operation in entry.entries.iter().filter(|entry| entry.kind == EntryKind::Normal) {
                let operation = Operation::decode(&operation.data);
                let outcome = it.list.apply(operation);
                if it.requested.remove(&operation.id) {
                    self.history.respond(operation.id, outcome, self.now);
                    if let Outcome::At(_) = outcome {
                        self.coverage.count(CoverageEvent::Confirmed);
                    }
                    self.length_seen = it.list.items.len() as u64;
                }
            }
        }

        it.applied = Index(end);
        let covered = end.saturating_sub(it.raft.log_start().index.0);
        let mut effects = Effects::default();
        if covered > 20 && self.random.below(10) == 0 {
            let data = it.list.encode();
            it.raft.step(Input::Applied(Index(end)), now, &mut effects);
            it.raft.snapshot(Index(end), data, &mut effects).expect("all of it is applied");
        }

        if it.applied < it.committed {
            self.apply_soon(at);
        } else {
            it.applying = false;
        }
        self.carry_out(at, effects)?;
        if self.servers[at].running.is_some() {
            self.step(at, Input::Applied(Index(end)))?;
        }
        Ok(())
    }

    /// A client begins a read on a random server, preferring a server that claims to lead.
    fn read(&mut self) -> Result<(), String> {
        let pause = Duration::from_micros(self.random.below(30_000));
        self.after(pause, SimEvent::Reader);
        let chosen = self.random.below(SERVERS as u64) as usize;
        let now = self.now;
        for at in 0..SERVERS {
            let local = self.local(at);
            let applied = self.history.last_applied().unwrap_or(0);
            let server = &mut self.servers[at];
            if now < server.paused_until {
                continue;
            }
            let Some(it) = server.running.as_mut() else { continue };
            if at == chosen || it.raft.state() == State::Leader {
                let mut effects = Effects::default();
                if let Some(ticket) = it.raft.read(local, &mut effects) {
                    it.reads.push_back((ticket, applied));
                }
                self.carry_out(at, effects)?;
            }
        }
        Ok(())
    }

    fn serve_reads(&mut self, at: usize) -> Result<(), String> {
        while let it = self.running(at)
            && let Some(&(ticket, needed)) = it.reads.front()
            && it.raft.can_read(ticket)
        {
            it.reads.pop_front();
            if it.applied.0 < needed {
                return Err(self.describe(&format!("a read on {at} misses the entry {needed}")));
            }
            self.coverage.count(CoverageEvent::Reads);
        }
        Ok(())
    }

    /// A client sends operations to any server that claims to lead.
    fn ask(&mut self, client: u64) -> Result<(), String> {
        // Clients pause longer in the succession scenarios. Otherwise a leader that is cut off
        // would soon have too many uncommitted entries.
        let longest = if self.has_successions { 50_000 } else { 8000 };
        let pause = Duration::from_micros(500 + self.random.below(longest));
        self.after(pause, SimEvent::Client(client));

        let leads = |at: &usize| self.servers[*at].running.as_ref().is_some_and(|it| it.leading);
        let leaders: Vec<usize> = (0..SERVERS).filter(leads).collect();
        if leaders.is_empty() {
            return Ok(());
        }
        let at = leaders[self.random.below(leaders.len() as u64) as usize];
        if self.servers[at].paused_until > self.now {
            return Ok(());
        }

        let mut operations = Vec::new();
        for _ in 0..=self.random.below(3) {
            // Some clients retry an operation whose outcome they do not know.
            let again = self.next_operation > 0 && self.random.below(10) == 0;
            let id = if again {
                self.next_operation - 1
            } else {
                self.next_operation += 1;
                self.next_operation
            };
            let expected_length = (self.random.below(5) == 0).then_some(self.length_seen);
            self.history.ask(id, self.now);
            self.running(at).requested.insert(id);
            let data = Operation { id, expected_length }.encode();
            operations.push(Entry { kind: EntryKind::Normal, data });
        }

        let now = self.local(at);
        let mut effects = Effects::default();
        let raft = &mut self.running(at).raft;
        let term = raft.hard_state().term;
        let _refused = raft.propose(term, operations, now, &mut effects);
        self.carry_out(at, effects)
    }
}
