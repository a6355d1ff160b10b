//! Benchmarks groups of three members in one process, with the real engine, the real log on the
//! real disk and a network without latency. The scenarios are one group under load, a single
//! proposal, 1,000 groups with one proposal each in flight, and 10,000 idle groups.
//!
//! Results go to standard output. The CPU time covers all threads of all three members. The
//! benchmark uses the disk of the directory for temporary files; `raft_log` measures the log alone.

use parking_lot::Mutex;
use std::collections::VecDeque;
use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use bytes::Bytes;
use cluster_raft::storage::{GroupLog, LogJob, LogOptions};
use cluster_raft::types::{
    Entry, EntryKind, Inbox, Index, LogEvent, PeerId, PeerState, Record, RecoveredState, Term,
    WriteId,
};
use cluster_raft::{Config, Effects, Event, Incoming, Input, Outgoing, Raft};
use jetstream_api::config::StorageType;
use jetstream_api::metadata::Metadata;
use jetstream_disk::{Journal, JournaledDisk, RealDisk, SharedDisk};
use jetstream_store::RandomSource;
use jetstream_util::time::Now;

/// The same allocator as in the server.
#[cfg(target_os = "linux")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

type Outcome<T> = Result<T, Box<dyn Error>>;

const MEMBERS: usize = 3;
const PROPOSAL: Bytes = Bytes::from_static(&[b'x'; 128]);
/// The number of proposals in one append entry.
const BATCH: usize = 512;
/// The number of append entries that a loaded group has in flight.
const WINDOW: u64 = 128;
/// The number of threads that wait for the disk, as in the server.
const THREADS: usize = 7;

struct Zeros;

impl RandomSource for Zeros {
    fn fill(&mut self, buffer: &mut [u8]) {
        buffer.fill(0);
    }
}

fn id(member: usize) -> PeerId {
    PeerId([b'A' + member as u8; 8])
}

fn peers() -> PeerState {
    PeerState::expecting(MEMBERS as u32, &(0..MEMBERS).map(id).collect::<Vec<_>>())
}

/// Where a member's entries go.
enum Log {
    Disk {
        log: Box<GroupLog>,
        is_busy: bool,
    },
    /// Idle groups write nothing after their first entries.
    Nowhere(WriteId),
}

struct Member {
    raft: Raft,
    log: Log,
    inboxes: Vec<Inbox>,
    leads: Option<Term>,
    committed: Index,
}

/// The recipient of a job or a message: group and member.
type Address = (usize, usize);

struct Groups {
    members: Vec<Member>,
    messages: VecDeque<(Address, Incoming)>,
    disk: DiskThreads,
    began: Instant,
    /// The leaders that have committed entries since the last check.
    committed: Vec<usize>,
}

struct DiskThreads {
    alone: Sender<(Address, LogJob)>,
    /// One journal for each member: they are on different servers.
    together: Vec<Sender<(Address, LogJob)>>,
    /// Whether the journals are used.
    share_syncs: bool,
    finished: Receiver<Vec<(Address, LogJob)>>,
    /// The disk of each member, if it has a journal.
    disks: Vec<SharedDisk>,
}

impl DiskThreads {
    /// `journals` is the directory of the journals, if logs share their syncs.
    fn start(journals: Option<&Path>) -> Outcome<DiskThreads> {
        let (alone, waiting) = channel::<(Address, LogJob)>();
        let (done, finished) = channel();
        let waiting = Arc::new(Mutex::new(waiting));
        for _ in 0..THREADS {
            let (waiting, done) = (waiting.clone(), done.clone());
            std::thread::spawn(move || {
                loop {
                    let next = waiting.lock().recv();
                    let Ok((address, mut job)) = next else { return };
                    job.run();
                    if done.send(vec![(address, job)]).is_err() {
                        return;
                    }
                }
            });
        }
        let (mut together, mut disks) = (Vec::new(), Vec::new());
        for member in 0..if journals.is_some() { MEMBERS } else { 0 } {
            let dir = journals.unwrap_or(Path::new("")).join(member.to_string());
            let disk: SharedDisk = Arc::new(JournaledDisk::new(Arc::new(RealDisk), dir));
            disk.journal().into_iter().for_each(Journal::open);
            disks.push(disk);
            let (jobs, gathered) = channel::<(Address, LogJob)>();
            let done = done.clone();
            std::thread::spawn(move || {
                while let Ok(first) = gathered.recv() {
                    let all = std::iter::once(first).chain(gathered.try_iter());
                    let (addresses, mut jobs): (Vec<Address>, Vec<LogJob>) = all.unzip();
                    LogJob::run_together(&mut jobs.iter_mut().collect::<Vec<_>>());
                    if done.send(addresses.into_iter().zip(jobs).collect()).is_err() {
                        return;
                    }
                }
            });
            together.push(jobs);
        }
        Ok(DiskThreads { alone, together, share_syncs: true, finished, disks })
    }

    fn run(&self, address: Address, job: LogJob) -> Outcome<()> {
        let is_shared = self.share_syncs && job.shares_syncs();
        let shared = if is_shared { self.together.get(address.1) } else { None };
        Ok(shared.unwrap_or(&self.alone).send((address, job))?)
    }
}

impl Groups {
    /// `dir` is the directory of the logs, if there are any.
    fn new(count: usize, dir: Option<&Path>, share_syncs: bool) -> Outcome<Groups> {
        let mut groups = Groups {
            members: Vec::with_capacity(count * MEMBERS),
            messages: VecDeque::new(),
            disk: DiskThreads::start(if share_syncs { dir } else { None })?,
            began: Instant::now(),
            committed: Vec::new(),
        };
        for group in 0..count {
            for member in 0..MEMBERS {
                groups.add((group, member), dir)?;
            }
        }
        Ok(groups)
    }

    fn add(&mut self, (group, member): Address, dir: Option<&Path>) -> Outcome<()> {
        let (log, recovered) = match dir {
            Some(dir) => {
                let name = format!("S-R3F-{group:08}");
                let options = LogOptions {
                    disk: self
                        .disk
                        .disks
                        .get(member)
                        .cloned()
                        .unwrap_or_else(|| Arc::new(RealDisk)),
                    dir: dir.join(member.to_string()).join(&name),
                    group: name,
                    storage: StorageType::File,
                    keys: None,
                    metadata: Metadata::default(),
                    secrets: Arc::new(|| Box::new(Zeros)),
                    bootstrap: Some(peers()),
                    was_member: false,
                    memory: Default::default(),
                };
                let (log, recovered) = GroupLog::open(options, self.timestamp())?;
                (Log::Disk { log: Box::new(log), is_busy: false }, recovered)
            }
            None => (Log::Nowhere(WriteId(0)), RecoveredState::nothing(peers(), false)),
        };
        let mut config = Config::new(id(member), group as u64, (group * MEMBERS + member) as u64);
        config.initializing = true;
        let (now, mut effects) = (self.began.elapsed(), Effects::default());
        let raft = Raft::new(config, &recovered, now, &mut effects);
        let (inboxes, committed) = (Vec::new(), Index(0));
        self.members.push(Member { raft, log, inboxes, leads: None, committed });
        self.carry_out((group, member), now, effects)
    }

    fn timestamp(&self) -> Now {
        Now::from_seconds(1_700_000_000).saturating_add(self.began.elapsed())
    }

    fn step(&mut self, at: Address, input: Input, now: Duration) -> Outcome<()> {
        let mut effects = Effects::default();
        self.members[at.0 * MEMBERS + at.1].raft.step(input, now, &mut effects);
        self.carry_out(at, now, effects)
    }

    fn carry_out(&mut self, at: Address, now: Duration, effects: Effects) -> Outcome<()> {
        let timestamp = self.timestamp();
        let (group, own) = at;
        let member = &mut self.members[group * MEMBERS + own];
        let (mut applied, mut saved) = (None, None);
        for event in effects.events {
            match event {
                Event::Subscribe(inbox) => member.inboxes.push(inbox),
                Event::Unsubscribe(inbox) => member.inboxes.retain(|known| *known != inbox),
                Event::Leading(term) => member.leads = Some(term),
                Event::NotLeading(_) => member.leads = None,
                Event::Committed(index) => applied = Some(index),
                Event::Closed(reason) => return Err(reason.into()),
                _ => {}
            }
        }
        match &mut member.log {
            Log::Disk { log, is_busy } => {
                for write in effects.writes {
                    log.write(write);
                }
                effects.reads.into_iter().for_each(|read| log.read(read));
                if !*is_busy && let Some(job) = log.begin(timestamp) {
                    *is_busy = true;
                    self.disk.run(at, job)?;
                }
            }
            Log::Nowhere(last) if !effects.writes.is_empty() => {
                last.0 += effects.writes.len() as u64;
                saved = Some(*last);
            }
            Log::Nowhere(_) => {}
        }
        if let Some(index) = applied {
            member.committed = index;
            if member.leads.is_some() {
                self.committed.push(group);
            }
        }
        for message in effects.messages {
            self.send(at, message)?;
        }
        if let Some(index) = applied {
            self.step(at, Input::Applied(index), now)?;
        }
        saved.map_or(Ok(()), |write| self.step(at, Input::Log(LogEvent::Synced(write)), now))
    }

    fn send(&mut self, (group, from): Address, message: Outgoing) -> Outcome<()> {
        for to in (0..MEMBERS).filter(|to| *to != from) {
            let Some(receiver) = self.members.get(group * MEMBERS + to) else { continue };
            let listens = |inbox: &Inbox| receiver.inboxes.contains(inbox);
            let message = match &message {
                Outgoing::VoteRequest { request, reply } => {
                    Incoming::VoteRequest { request: *request, reply: reply.clone() }
                }
                Outgoing::VoteResponse { to, response } if listens(to) => {
                    Incoming::VoteResponse(*response)
                }
                Outgoing::AppendEntry { to, record, reply } if to.as_ref().is_none_or(listens) => {
                    // Each receiver reads what came over its own connection.
                    let record = Arc::new(Record::decode(record.bytes()?.clone())?);
                    Incoming::AppendEntry { record, reply: Some(reply.clone()), by: to.clone() }
                }
                Outgoing::AppendEntryResponse { to, response, reply } if listens(to) => {
                    Incoming::AppendEntryResponse { response: *response, reply: reply.clone() }
                }
                _ => continue,
            };
            self.messages.push_back(((group, to), message));
        }
        Ok(())
    }

    /// Delivers all messages, including the messages that they cause.
    fn deliver(&mut self, now: Duration) -> Outcome<()> {
        while let Some((to, message)) = self.messages.pop_front() {
            self.step(to, Input::Message(message), now)?;
        }
        Ok(())
    }

    /// Calls all members whose deadline is over.
    fn tick(&mut self, now: Duration) -> Outcome<()> {
        for at in 0..self.members.len() {
            if self.members[at].raft.deadline() <= now {
                self.step((at / MEMBERS, at % MEMBERS), Input::Time, now)?;
            }
        }
        self.deliver(now)
    }

    /// Waits for the disk for at most 10 ms, and handles the finished jobs.
    fn wait(&mut self) -> Outcome<()> {
        let first = match self.disk.finished.recv_timeout(Duration::from_millis(10)) {
            Ok(first) => first,
            Err(RecvTimeoutError::Timeout) => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        let more: Vec<_> = self.disk.finished.try_iter().flatten().collect();
        for (at, job) in first.into_iter().chain(more) {
            let Log::Disk { log, is_busy } = &mut self.members[at.0 * MEMBERS + at.1].log else {
                continue;
            };
            let events = log.finish(job);
            *is_busy = false;
            let now = self.began.elapsed();
            for event in events {
                self.step(at, Input::Log(event), now)?;
            }
            self.carry_out(at, now, Effects::default())?;
        }
        self.deliver(self.began.elapsed())
    }

    fn leader(&self, group: usize) -> Option<usize> {
        (0..MEMBERS).find(|member| self.members[group * MEMBERS + member].leads.is_some())
    }

    /// Lets the first member of each group lead.
    fn elect(&mut self) -> Outcome<()> {
        let now = self.began.elapsed();
        self.members.iter_mut().step_by(MEMBERS).for_each(|member| member.raft.campaign(now));
        let count = self.members.len() / MEMBERS;
        while (0..count).any(|group| self.leader(group).is_none()) {
            self.tick(self.began.elapsed())?;
            self.wait()?;
        }
        self.committed.clear();
        Ok(())
    }

    fn propose(&mut self, group: usize, proposals: usize) -> Outcome<()> {
        let leader = self.leader(group).ok_or("the leader is gone")?;
        let (now, mut effects) = (self.began.elapsed(), Effects::default());
        let member = &mut self.members[group * MEMBERS + leader];
        let operation = Entry { kind: EntryKind::Normal, data: PROPOSAL };
        let operations = std::iter::repeat_n(operation, proposals);
        let term = member.leads.ok_or("the leader is gone")?;
        member.raft.propose(term, operations, now, &mut effects)?;
        self.carry_out((group, leader), now, effects)?;
        self.deliver(now)
    }

    fn committed(&self, group: usize) -> Index {
        let members = &self.members[group * MEMBERS..][..MEMBERS];
        members.iter().map(|member| member.committed).max().unwrap_or_default()
    }
}

/// Processor time of this process.
fn cpu() -> Outcome<Duration> {
    let stat = std::fs::read_to_string("/proc/self/stat")?;
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    let ticks: u64 = fields.skip(11).take(2).filter_map(|field| field.parse::<u64>().ok()).sum();
    Ok(Duration::from_millis(ticks * 10))
}

fn resident() -> Outcome<usize> {
    let pages = std::fs::read_to_string("/proc/self/statm")?;
    Ok(pages.split_whitespace().nth(1).ok_or("no size")?.parse::<usize>()? * 4096)
}

fn one_group(dir: &Path, entries: u64) -> Outcome<()> {
    let mut groups = Groups::new(1, Some(dir), false)?;
    groups.elect()?;
    let (first, began, cpu_before) = (groups.committed(0).0, Instant::now(), cpu()?);
    let mut proposed = 0;
    while groups.committed(0).0 < first + entries {
        while proposed < entries && first + proposed < groups.committed(0).0 + WINDOW {
            groups.propose(0, BATCH)?;
            proposed += 1;
        }
        groups.wait()?;
        groups.tick(groups.began.elapsed())?;
    }
    let (took, used) = (began.elapsed(), cpu()?.saturating_sub(cpu_before));
    let proposals = (entries * BATCH as u64) as f64;
    println!(
        "one group, 128 B: {:.0} proposals/s synced on a quorum, {:.2} µs of CPU each",
        proposals / took.as_secs_f64(),
        used.as_secs_f64() * 1e6 / proposals,
    );
    Ok(())
}

fn one_proposal(dir: &Path, rounds: usize) -> Outcome<()> {
    let mut groups = Groups::new(1, Some(dir), false)?;
    groups.elect()?;
    let mut taken = Vec::new();
    for _ in 0..rounds {
        let (before, began) = (groups.committed(0), Instant::now());
        groups.propose(0, 1)?;
        while groups.committed(0) == before {
            groups.wait()?;
        }
        taken.push(began.elapsed());
        groups.tick(groups.began.elapsed())?;
    }
    taken.sort_unstable();
    println!("one proposal alone: {:?} median until committed", taken[rounds / 2]);
    Ok(())
}

/// Returns the commit rates of the same groups, first with a separate sync for each group, and then
/// with shared syncs.
fn many_groups(dir: &Path, count: usize, time: Duration) -> Outcome<[f64; 2]> {
    let mut groups = Groups::new(count, Some(dir), true)?;
    groups.elect()?;
    for group in 0..count {
        groups.propose(group, 1)?;
    }
    groups.disk.share_syncs = false;
    let own = keep_proposing(&mut groups, time / 2)?;
    groups.disk.share_syncs = true;
    Ok([own, keep_proposing(&mut groups, time)?])
}

/// Lets each group propose again as soon as its last proposal is committed. Returns the commits per
/// second.
fn keep_proposing(groups: &mut Groups, time: Duration) -> Outcome<f64> {
    // The first seconds create files, and do not count.
    let (began, warm_up, mut committed) = (Instant::now(), time / 5, 0);
    let mut next_tick = Duration::ZERO;
    while began.elapsed() < warm_up + time {
        groups.wait()?;
        for group in std::mem::take(&mut groups.committed) {
            committed += u32::from(began.elapsed() > warm_up);
            groups.propose(group, 1)?;
        }
        if groups.began.elapsed() >= next_tick {
            next_tick = groups.began.elapsed() + Duration::from_millis(100);
            groups.tick(groups.began.elapsed())?;
        }
    }
    Ok(f64::from(committed) / (began.elapsed() - warm_up).as_secs_f64())
}

/// Measures the heartbeats of idle groups. Simulated time passes as fast as the heartbeats can be
/// processed. A server has one member of each group.
fn idle_groups(count: usize, seconds: u64) -> Outcome<()> {
    let before = resident()?;
    let mut groups = Groups::new(count, None, false)?;
    let mut now = groups.began.elapsed();
    let advance = |groups: &mut Groups, now: &mut Duration, end: Duration| -> Outcome<()> {
        while *now < end {
            *now += Duration::from_millis(50);
            groups.tick(*now)?;
        }
        Ok(())
    };
    let settled = now + Duration::from_secs(20);
    advance(&mut groups, &mut now, settled)?;
    let leaders = (0..count).filter(|group| groups.leader(*group).is_some()).count();
    let memory = resident()?.saturating_sub(before) / (count * MEMBERS);
    let cpu_before = cpu()?;
    let end = now + Duration::from_secs(seconds);
    advance(&mut groups, &mut now, end)?;
    let used = cpu()?.saturating_sub(cpu_before).as_secs_f64() / (seconds * 3) as f64;
    println!("{count} idle groups, {leaders} with a leader: {:.2} % of a processor", used * 100.0);
    println!("  and {memory} B of memory each on a server, without the log");
    Ok(())
}

fn main() -> Outcome<()> {
    // With this argument, the benchmark only runs a smoke test, as criterion's benchmarks do.
    let tried_out = std::env::args().any(|argument| argument == "--test");
    let wanted = std::env::args().skip(1).find(|argument| !argument.starts_with('-'));
    let is_wanted = |name: &str| wanted.as_deref().is_none_or(|wanted| name.contains(wanted));
    let scratch = tempfile::tempdir()?;
    let dir = |name: &str| scratch.path().join(name);
    if is_wanted("idle_groups") {
        if tried_out { idle_groups(20, 2)? } else { idle_groups(10_000, 60)? }
    }
    if is_wanted("one_group") {
        one_group(&dir("one"), if tried_out { 4 } else { 6000 })?;
    }
    if is_wanted("one_proposal") {
        one_proposal(&dir("alone"), if tried_out { 3 } else { 300 })?;
    }
    if is_wanted("many_groups") {
        let (count, time) = if tried_out { (3, 20) } else { (1000, 16_000) };
        let time = Duration::from_millis(time);
        let [own, shared] = many_groups(&dir("many"), count, time)?;
        println!("{count} groups, one proposal each in flight: {own:.0}/s with a sync for each");
        println!("  {shared:.0}/s with shared syncs, {:.1} times as many", shared / own);
    }
    Ok(())
}
