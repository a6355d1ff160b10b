//! Tests of logs on a disk that crashes at every call, flips every bit and fills up.

mod calls;
mod damage;
mod journal;
mod model;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use bytes::Bytes;
use jetstream_disk::{Disk, SimDisk};
use jetstream_store::RandomSource;

use super::*;
use crate::types::{
    AppendEntry, Condition, Entry, EntryKind, HardState, Index, LogSummary, PeerId, Position,
    ReadContent, Record, Snapshot, Term,
};

pub(super) const GROUPS: &str = "/js/$SYS/_js_";
pub(super) const GROUP: &str = "S-R3F-aaaaaaaa";

/// Bytes that differ from call to call, and are the same in every run.
struct Counter(u8);

impl RandomSource for Counter {
    fn fill(&mut self, buffer: &mut [u8]) {
        for byte in buffer {
            self.0 = self.0.wrapping_mul(5).wrapping_add(1);
            *byte = self.0;
        }
    }
}

pub(super) fn secrets() -> Secrets {
    let next = AtomicU8::new(1);
    Arc::new(move || Box::new(Counter(next.fetch_add(1, Ordering::Relaxed))))
}

pub(super) fn peer(number: u8) -> PeerId {
    PeerId([b'p', b'e', b'e', b'r', b'-', b'0', b'0', b'0' + number])
}

pub(super) fn members() -> PeerState {
    PeerState { cluster_size: 3, peers: [1, 2, 3].map(peer).to_vec(), domain_extension: 2 }
}

pub(super) fn dir(group: &str) -> PathBuf {
    Path::new(GROUPS).join(group)
}

pub(super) fn options(disk: &SimDisk, group: &str) -> LogOptions {
    LogOptions {
        disk: Arc::new(disk.clone()),
        dir: dir(group),
        group: group.to_owned(),
        storage: StorageType::File,
        keys: None,
        metadata: Metadata::default(),
        secrets: secrets(),
        bootstrap: Some(members()),
        was_member: false,
        memory: Default::default(),
    }
}

pub(super) fn at(seconds: i64) -> Now {
    Now::from_seconds(1_700_000_000 + seconds)
}

/// An entry that follows `previous`.
pub(super) fn entry(previous: Position, term: u64, data: &'static str) -> Arc<Record> {
    Arc::new(Record::new(AppendEntry {
        leader: Some(peer(1)),
        term: Term(term),
        commit: previous.index,
        previous,
        entries: vec![Entry { kind: EntryKind::Normal, data: Bytes::from_static(data.as_bytes()) }],
        sender_term: Term(0),
    }))
}

pub(super) fn snapshot(last: Position) -> Arc<Snapshot> {
    Arc::new(Snapshot { last, peers: members(), data: Bytes::from_static(b"all of it") })
}

/// Carries out writes with one job. Returns whether they are durable.
pub(super) fn write(log: &mut GroupLog, writes: &[LogWrite], now: Now) -> bool {
    let mut last = WriteId(0);
    for write in writes {
        last = log.write(write.clone());
    }
    let Some(mut job) = log.begin(now) else { return false };
    job.run();
    log.finish(job).iter().any(|event| matches!(event, LogEvent::Synced(synced) if *synced >= last))
}

/// Runs the maintenance jobs of an idle log.
pub(super) fn settle(log: &mut GroupLog) {
    while let Some(due) = log.next_deadline() {
        let mut job = log.begin(at(0).advanced_to(due)).expect("it is due");
        job.run();
        log.finish(job);
    }
}

pub(super) fn read(log: &mut GroupLog, from: u64, through: u64, max_bytes: usize) -> ReadContent {
    let read = LogRead { peer: peer(2), from: Index(from), through: Index(through), max_bytes };
    log.read(read);
    let mut job = log.begin(at(0)).expect("there is a question");
    job.run();
    match log.finish(job).pop() {
        Some(LogEvent::Read(outcome)) => outcome.found,
        other => panic!("no answer but {other:?}"),
    }
}

fn indexes(found: &ReadContent) -> Vec<u64> {
    let ReadContent::Entries(records) = found else { panic!("{found:?}") };
    records.iter().map(|record| record.entry.position().index.0).collect()
}

pub(super) const VOTE: HardState = HardState { term: Term(1), vote: Some(PeerId(*b"peer-002")) };

/// A vote in term 1, and entries 1 to `last` of that term.
pub(super) fn entries(last: u64) -> Vec<LogWrite> {
    let previous = |index| Position::new(u64::from(index > 0), index);
    let entries = (0..last).map(|index| LogWrite::Append(entry(previous(index), 1, "data")));
    std::iter::once(LogWrite::HardState(VOTE)).chain(entries).collect()
}

#[test]
fn a_reopened_log_has_the_state_in_which_it_was_closed() {
    let disk = SimDisk::new(1);
    let (mut log, found) = GroupLog::open(options(&disk, GROUP), at(0)).expect("opened");
    assert_eq!((found.condition, found.peers), (Condition::Sound, members()));
    assert!(write(&mut log, &entries(5), at(0)));
    disk.power_loss();
    let (mut log, found) = GroupLog::open(options(&disk, GROUP), at(1)).expect("opened");
    assert_eq!((found.hard_state, found.log.last()), (VOTE, Position::new(1, 5)));
    assert_eq!(found.condition, Condition::Sound);
    assert_eq!(indexes(&read(&mut log, 2, 4, 1 << 20)), [2, 3, 4]);
    let ReadContent::Entries(read) = read(&mut log, 5, 5, 1) else { panic!("it is there") };
    assert_eq!(read[0].entry, entry(Position::new(1, 4), 1, "data").entry);
}

#[test]
fn a_lagging_member_gets_entries_while_the_log_has_them_and_otherwise_the_snapshot() {
    let disk = SimDisk::new(1);
    let (mut log, _) = GroupLog::open(options(&disk, GROUP), at(0)).expect("opened");
    assert!(write(&mut log, &entries(9), at(0)));
    assert!(write(&mut log, &[LogWrite::Compact(snapshot(Position::new(1, 6)))], at(0)));
    let one = entry(Position::START, 1, "data").bytes().expect("small").len();
    assert_eq!(indexes(&read(&mut log, 3, 9, 2 * one)), [3, 4]);
    assert!(matches!(read(&mut log, 10, 10, 1), ReadContent::Nothing));

    let leaders = snapshot(Position::new(2, 20));
    assert!(write(&mut log, &[LogWrite::Install(leaders.clone())], at(0)));
    assert!(write(&mut log, &[LogWrite::Append(entry(leaders.last, 2, "next"))], at(0)));
    let ReadContent::Snapshot(read_back) = read(&mut log, 7, 21, 1) else {
        panic!("no entry is left")
    };
    assert_eq!(read_back, leaders);
    assert_eq!(indexes(&read(&mut log, 21, 21, 1)), [21]);
}

#[test]
fn memory_log_is_reported_as_damaged_after_a_restart_but_keeps_its_vote() {
    let disk = SimDisk::new(1);
    let in_memory = || LogOptions { storage: StorageType::Memory, ..options(&disk, GROUP) };
    let (mut log, found) = GroupLog::open(in_memory(), at(0)).expect("opened");
    assert_eq!(found.condition, Condition::Sound);
    assert!(write(&mut log, &entries(4), at(0)));
    assert!(write(&mut log, &[LogWrite::Truncate(Index(3))], at(0)));
    assert!(write(&mut log, &[LogWrite::Compact(snapshot(Position::new(1, 2)))], at(0)));
    assert_eq!(indexes(&read(&mut log, 3, 9, 1 << 20)), [3]);
    disk.power_loss();
    let (_, found) = GroupLog::open(in_memory(), at(0)).expect("opened");
    assert_eq!((found.hard_state, found.log.last()), (VOTE, Position::START));
    let Condition::Damaged(damage) = found.condition else { panic!("its entries are lost") };
    assert!(!damage.votes_lost);
}

#[test]
fn an_impossible_snapshot_is_refused_and_the_group_still_opens() {
    let disk = SimDisk::new(1);
    let (mut log, _) = GroupLog::open(options(&disk, GROUP), at(0)).expect("opened");
    assert!(write(&mut log, &entries(3), at(0)));
    assert!(!write(&mut log, &[LogWrite::Install(snapshot(Position::new(1, 1 << 62)))], at(0)));
    assert_eq!(log.failure(), Some(&StoreError::SequencesExhausted));
    let (_, found) = GroupLog::open(options(&disk, GROUP), at(0)).expect("opened");
    assert_eq!(found.log.last(), Position::new(1, 3));
}

#[test]
fn an_idle_log_is_closed_and_opened_again_when_it_is_used() {
    let disk = SimDisk::new(1);
    let (mut log, _) = GroupLog::open(options(&disk, GROUP), at(0)).expect("opened");
    assert!(write(&mut log, &entries(3), at(0)));
    settle(&mut log);
    assert!(log.begin(at(100)).is_none());
    assert_eq!(indexes(&read(&mut log, 2, 3, 1 << 20)), [2, 3]);
    settle(&mut log);
    let next = LogWrite::Append(entry(Position::new(1, 3), 1, "next"));
    assert!(write(&mut log, &[next], at(100)));
    disk.power_loss();
    let (_, found) = GroupLog::open(options(&disk, GROUP), at(200)).expect("opened");
    assert_eq!((found.log.last(), found.condition), (Position::new(1, 4), Condition::Sound));
}

#[test]
fn log_maintenance_is_not_delayed_when_the_clock_is_set_back() {
    let disk = SimDisk::new(1);
    let (mut log, _) = GroupLog::open(options(&disk, GROUP), at(0)).expect("opened");
    assert!(write(&mut log, &entries(3), at(0)));
    assert!(log.begin(Now { wall: at(-3600).wall, ..at(10) }).is_some());
}

/// Regression test: each snapshot made a busy log sync all the blocks that it was about to remove,
/// and the log's appends waited for that sync.
#[test]
#[ignore = "long"]
fn log_with_a_sync_interval_syncs_only_the_snapshot_when_compacting() {
    let disk = SimDisk::new(1);
    let open = || GroupLog::open(options(&disk, GROUP), at(0)).expect("opened");
    let (mut log, _) = open();
    log.set_sync_interval(Some(Duration::from_secs(120)), at(0));
    let data: &str = "x".repeat(3 << 20).leak();
    let mut writes = vec![LogWrite::HardState(HardState { term: Term(1), vote: None })];
    writes.extend((0..4).map(|n| LogWrite::Append(entry(Position::new(n.min(1), n), 1, data))));
    assert!(writes.chunks(1).all(|one| write(&mut log, one, at(0))));
    let before = disk.sync_counts().files;
    assert!(write(&mut log, &[LogWrite::Compact(snapshot(Position::new(1, 3)))], at(0)));
    assert_eq!(disk.sync_counts().files, before + 1, "only the snapshot is synced");
    assert!(!disk.exists(&dir(GROUP).join("msgs/3.blk")));

    disk.power_loss();
    let (_, found) = open();
    assert!(found.snapshot == Position::new(1, 3) && found.condition != Condition::Sound);
}

/// A log with a `sync_interval` and one unsynced entry, which is large enough to be compacted away.
fn unsynced_log(disk: &SimDisk) -> GroupLog {
    let (mut log, _) = GroupLog::open(options(disk, GROUP), at(0)).expect("opened");
    log.set_sync_interval(Some(Duration::from_secs(120)), at(0));
    let vote = LogWrite::HardState(HardState { term: Term(1), vote: None });
    let append = LogWrite::Append(entry(Position::START, 1, "x".repeat(300_000).leak()));
    assert!(write(&mut log, &[vote], at(0)) && write(&mut log, &[append], at(0)));
    log
}

#[test]
fn unsynced_entries_after_a_snapshot_of_the_whole_log_survive_a_kill() {
    let (disk, first) = (SimDisk::new(1), Position::new(1, 1));
    let mut log = unsynced_log(&disk);
    assert!(write(&mut log, &[LogWrite::Compact(snapshot(first))], at(0)));
    assert!(write(&mut log, &[LogWrite::Append(entry(first, 1, "confirmed"))], at(0)));

    disk.kill_process();

    let (_, found) = GroupLog::open(options(&disk, GROUP), at(0)).expect("opened");
    assert_eq!((found.log.last(), found.condition), (Position::new(1, 2), Condition::Sound));
}

#[test]
fn unsynced_entries_count_as_lost_after_an_io_error() {
    let disk = SimDisk::new(1);
    let mut log = unsynced_log(&disk);
    disk.set_fault(disk.calls(), jetstream_disk::Fault::Fail);
    assert!(!write(&mut log, &[LogWrite::Append(entry(Position::new(1, 1), 1, "late"))], at(0)));

    disk.kill_process();

    let (_, found) = GroupLog::open(options(&disk, GROUP), at(0)).expect("opened");
    assert_ne!(found.condition, Condition::Sound);
}

#[test]
fn log_with_a_sync_interval_syncs_early_at_the_limit_of_unsynced_operations() {
    let disk = SimDisk::new(1);
    let (mut log, _) = GroupLog::open(options(&disk, GROUP), at(0)).expect("a log");
    assert!(write(&mut log, &entries(1), at(0)));
    log.set_sync_interval(Some(Duration::from_secs(120)), at(0));
    let mut is_synced = |previous| {
        let mut quarter = entry(Position::new(1, previous), 1, "x").entry.clone();
        quarter.entries = vec![quarter.entries[0].clone(); MAX_UNSYNCED_OPERATIONS as usize / 4];
        let before = disk.sync_counts().files;
        assert!(write(&mut log, &[LogWrite::Append(Arc::new(Record::new(quarter)))], at(0)));
        disk.sync_counts().files > before
    };
    // The first write is synced, to record that the log has unsynced entries.
    assert_eq!([1, 2, 3, 4, 5, 6].map(&mut is_synced), [true, false, false, false, true, false]);
}

#[test]
fn a_partial_write_job_confirms_only_its_own_writes_and_a_read_waits_for_its_entries() {
    let disk = SimDisk::new(1);
    let (mut log, _) = GroupLog::open(options(&disk, GROUP), at(0)).expect("a new log");
    log.write(LogWrite::HardState(HardState { term: Term(1), vote: None }));
    let ids = [Position::START, Position::new(1, 1), Position::new(1, 2)]
        .map(|previous| log.write(LogWrite::Append(entry(previous, 1, "data"))));
    log.read(LogRead { peer: peer(2), from: Index(1), through: Index(2), max_bytes: 1 << 20 });

    for (id, reads) in ids.into_iter().zip([0, 1, 0]) {
        let mut job = log.begin_part(1, at(0)).expect("a write");
        job.run();
        let events = log.finish(job);
        assert!(matches!(&events[0], LogEvent::Synced(synced) if *synced == id));
        assert_eq!(events.len(), 1 + reads);
    }
    assert!(!log.has_work());
}
