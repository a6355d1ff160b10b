//! Benchmarks the disk performance of a RAFT group's log. The scenarios are one group that syncs
//! large batches, a single proposal, and many groups with one proposal each in flight, which share
//! the syncs of a journal. The last scenario also runs with votes in place of proposals, as after
//! the loss of a server.
//!
//! Results go to standard output. The benchmark uses the disk of the directory for temporary files.

use parking_lot::Mutex;
use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use bytes::Bytes;
use cluster_raft::storage::{GroupLog, LogJob, LogOptions};
use cluster_raft::types::{
    AppendEntry, Entry, EntryKind, HardState, LogEvent, LogWrite, PeerId, PeerState, Position,
    Record, Term,
};
use jetstream_api::config::StorageType;
use jetstream_api::metadata::Metadata;
use jetstream_disk::{Journal, JournaledDisk, RealDisk, SharedDisk};
use jetstream_store::RandomSource;
use jetstream_store::keys::Secrets;
use jetstream_util::time::Now;

type Outcome<T> = Result<T, Box<dyn Error>>;

const PROPOSAL: Bytes = Bytes::from_static(&[b'x'; 128]);
/// Proposals of one append entry: 256 KiB.
const BATCH: usize = 1_900;
/// The number of threads that wait for the disk, as in the server.
const THREADS: usize = 7;

struct Zeros;

impl RandomSource for Zeros {
    fn fill(&mut self, buffer: &mut [u8]) {
        buffer.fill(0);
    }
}

fn secrets() -> Secrets {
    Arc::new(|| Box::new(Zeros))
}

/// The disk, with an open journal if logs share their syncs.
fn disk(dir: &Path, syncs: Syncs) -> SharedDisk {
    let disk: SharedDisk = Arc::new(JournaledDisk::new(Arc::new(RealDisk), dir.into()));
    if syncs == Syncs::Shared {
        disk.journal().into_iter().for_each(Journal::open);
    }
    disk
}

fn open(disk: &SharedDisk, dir: &Path, group: usize, began: Instant) -> Outcome<Group> {
    let name = format!("S-R3F-{group:08}");
    let options = LogOptions {
        disk: disk.clone(),
        dir: dir.join(&name),
        group: name,
        storage: StorageType::File,
        keys: None,
        metadata: Metadata::default(),
        secrets: secrets(),
        bootstrap: Some(PeerState::default()),
        was_member: false,
        memory: Default::default(),
    };
    Ok(Group { log: GroupLog::open(options, now(began))?.0, last: Position::START, term: Term(0) })
}

fn now(began: Instant) -> Now {
    Now::from_seconds(1_700_000_000).saturating_add(began.elapsed())
}

/// A stand-in for a group's engine, with only the state that the log needs.
struct Group {
    log: GroupLog,
    last: Position,
    term: Term,
}

impl Group {
    fn vote(&mut self) {
        self.term.0 += 1;
        let vote = Some(PeerId(*b"S1Nunr6R"));
        self.log.write(LogWrite::HardState(HardState { term: self.term, vote }));
    }

    fn propose(&mut self, proposals: usize) {
        let previous = self.last;
        let entries = vec![Entry { kind: EntryKind::Normal, data: PROPOSAL }; proposals];
        let entry = AppendEntry {
            leader: Some(PeerId(*b"S1Nunr6R")),
            term: Term(1),
            commit: previous.index,
            previous,
            entries,
            sender_term: Term(0),
        };
        self.last = entry.position();
        self.log.write(LogWrite::Append(Arc::new(Record::new(entry))));
    }
}

/// A thread that runs jobs while the groups go on.
fn disk_thread() -> (Sender<LogJob>, Receiver<LogJob>) {
    let (jobs, waiting) = channel::<LogJob>();
    let (done, finished) = channel();
    std::thread::spawn(move || {
        for mut job in waiting {
            job.run();
            if done.send(job).is_err() {
                return;
            }
        }
    });
    (jobs, finished)
}

/// One group whose leader gathers the next batches while the disk syncs the last ones.
fn one_group(dir: &Path, proposals: usize) -> Outcome<()> {
    let began = Instant::now();
    let mut group = open(&disk(dir, Syncs::Shared), dir, 0, began)?;
    let (jobs, finished) = disk_thread();
    let (mut proposed, mut syncs, began) = (0, 0, Instant::now());
    group.propose(BATCH);
    jobs.send(group.log.begin(now(began)).ok_or("nothing to do")?)?;
    while proposed < proposals {
        let mut gathered = 0;
        let job = loop {
            if let Ok(job) = finished.try_recv() {
                break job;
            }
            // The limit on the batches that a leader may have in flight.
            if gathered < 64 {
                group.propose(BATCH);
                proposed += BATCH;
                gathered += 1;
            } else {
                break finished.recv()?;
            }
        };
        group.log.finish(job);
        syncs += 1;
        if gathered == 0 {
            group.propose(BATCH);
            proposed += BATCH;
        }
        jobs.send(group.log.begin(now(began)).ok_or("nothing to do")?)?;
    }
    group.log.finish(finished.recv()?);
    let rate = proposed as f64 / began.elapsed().as_secs_f64();
    println!("one group, 128 B: {rate:.0} proposals/s durable, {syncs} syncs");
    Ok(())
}

/// One proposal after the other.
fn one_proposal(dir: &Path, rounds: usize) -> Outcome<()> {
    let began = Instant::now();
    let mut group = open(&disk(dir, Syncs::Shared), dir, 1, began)?;
    let mut taken = Vec::new();
    for _ in 0..rounds {
        let start = Instant::now();
        group.propose(1);
        let mut job = group.log.begin(now(began)).ok_or("nothing to do")?;
        job.run();
        group.log.finish(job);
        taken.push(start.elapsed());
    }
    taken.sort_unstable();
    println!("one proposal alone: {:?} median until durable", taken[rounds / 2]);
    Ok(())
}

/// How the jobs of many groups reach the disk.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Syncs {
    Own,
    Shared,
}

/// Many groups, each of which calls `write` again as soon as its last write is durable.
fn many_groups(
    dir: &Path,
    count: usize,
    syncs: Syncs,
    time: Duration,
    write: fn(&mut Group),
) -> Outcome<f64> {
    let (opened, disk) = (Instant::now(), disk(dir, syncs));
    let mut groups = Vec::new();
    for group in 0..count {
        groups.push(open(&disk, dir, group, opened)?);
    }
    let (alone, waiting) = channel::<(usize, LogJob)>();
    let waiting = Arc::new(Mutex::new(waiting));
    let (together, gathered) = channel::<(usize, LogJob)>();
    let (done, finished) = channel();
    for _ in 0..THREADS - 1 {
        let (waiting, done) = (waiting.clone(), done.clone());
        std::thread::spawn(move || {
            loop {
                let next = waiting.lock().recv();
                let Ok((group, mut job)) = next else { return };
                job.run();
                if done.send(vec![(group, job)]).is_err() {
                    return;
                }
            }
        });
    }
    std::thread::spawn(move || {
        while let Ok(first) = gathered.recv() {
            let all = std::iter::once(first).chain(gathered.try_iter());
            let (groups, mut jobs): (Vec<usize>, Vec<LogJob>) = all.unzip();
            LogJob::run_together(&mut jobs.iter_mut().collect::<Vec<_>>());
            if done.send(groups.into_iter().zip(jobs).collect()).is_err() {
                return;
            }
        }
    });
    let begin = |group: usize, groups: &mut Vec<Group>| -> Outcome<()> {
        let Some(job) = groups[group].log.begin(now(opened)) else { return Ok(()) };
        let is_shared = syncs == Syncs::Shared && job.shares_syncs();
        if is_shared { &together } else { &alone }.send((group, job))?;
        Ok(())
    };
    let began = Instant::now();
    for group in 0..count {
        write(&mut groups[group]);
        begin(group, &mut groups)?;
    }
    let mut durable = 0;
    while began.elapsed() < time {
        for (group, job) in finished.recv()? {
            for event in groups[group].log.finish(job) {
                match event {
                    LogEvent::Synced(_) => {
                        durable += 1;
                        write(&mut groups[group]);
                    }
                    other => return Err(format!("{other:?}").into()),
                }
            }
            begin(group, &mut groups)?;
        }
    }
    Ok(f64::from(durable) / began.elapsed().as_secs_f64())
}

/// Measures the memory that an idle log takes.
fn idle_groups(dir: &Path, count: usize) -> Outcome<()> {
    let began = Instant::now();
    let resident = || -> Outcome<usize> {
        let pages = std::fs::read_to_string("/proc/self/statm")?;
        Ok(pages.split_whitespace().nth(1).ok_or("no size")?.parse::<usize>()? * 4096)
    };
    let mut groups = Vec::with_capacity(count);
    let mut before = 0;
    // Leave the first tenth of the logs out of the measurement, because they allocate memory that
    // all later logs reuse.
    let first = count / 10;
    for group in 0..count {
        if group == first {
            before = resident()?;
        }
        let mut group = open(&disk(dir, Syncs::Own), dir, group, began)?;
        group.propose(1);
        let mut next = Some(now(began));
        while let Some(mut job) = next.and_then(|now| group.log.begin(now)) {
            job.run();
            group.log.finish(job);
            next = group.log.next_deadline().map(|due| now(began).advanced_to(due));
        }
        groups.push(group);
    }
    let each = resident()?.saturating_sub(before) / (count - first);
    println!("{count} idle logs: {each} B of memory each");
    Ok(())
}

fn main() -> Outcome<()> {
    // With this argument, the benchmark only runs a smoke test, as criterion's benchmarks do.
    let tried_out = std::env::args().any(|argument| argument == "--test");
    let wanted = std::env::args().skip(1).find(|argument| !argument.starts_with('-'));
    let is_wanted = |name: &str| wanted.as_deref().is_none_or(|wanted| name.contains(wanted));
    let (proposals, rounds, groups, time) =
        if tried_out { (10_000, 3, 20, 50) } else { (3_000_000, 300, 1_000, 5_000) };
    let (time, scratch) = (Duration::from_millis(time), tempfile::tempdir()?);
    let dir = |name: &str| scratch.path().join(name);
    if is_wanted("idle_groups") {
        idle_groups(&dir("idle"), groups)?;
    }
    if is_wanted("one_group") {
        one_group(&dir("one"), proposals)?;
    }
    if is_wanted("one_proposal") {
        one_proposal(&dir("one"), rounds)?;
    }
    if is_wanted("many_groups") {
        let propose = |group: &mut Group| group.propose(1);
        let own = many_groups(&dir("own"), groups, Syncs::Own, time, propose)?;
        let shared = many_groups(&dir("shared"), groups, Syncs::Shared, time, propose)?;
        println!("{groups} groups, one proposal each in flight: {own:.0}/s with a sync for each");
        println!("  {shared:.0}/s with shared syncs, {:.1} times as many", shared / own);
    }
    if is_wanted("votes") {
        for count in [1, 16, 128, 512].into_iter().filter(|count| *count <= groups) {
            let dir = dir(&format!("votes-{count}"));
            let rate = many_groups(&dir, count, Syncs::Shared, time / 5, Group::vote)?;
            println!("{count} groups that vote: {rate:.0} votes/s durable");
        }
    }
    Ok(())
}
