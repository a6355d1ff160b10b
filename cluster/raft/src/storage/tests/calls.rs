//! The disk calls that a short log makes. A server has such a log for each replica of a consumer.

use jetstream_api::config::StreamConfig;
use jetstream_store::Store;
use jetstream_store::file::{FileStore, FileStoreOptions};

use super::*;

fn open(disk: &SimDisk, group: &str) -> GroupLog {
    GroupLog::open(options(disk, group), at(0)).expect("opened").0
}

/// A closed log with three entries.
fn idle_log(disk: &SimDisk) -> GroupLog {
    let mut log = open(disk, GROUP);
    assert!(write(&mut log, &entries(3), at(0)));
    settle(&mut log);
    log
}

fn append_after(index: u64, data: &'static str) -> LogWrite {
    LogWrite::Append(entry(Position::new(1, index), 1, data))
}

/// Counts the disk calls of `work`. Returns the number of all calls, and the number of calls that
/// change or sync something.
fn count<T>(disk: &SimDisk, work: impl FnOnce() -> T) -> (u64, u64) {
    let (all, changes) = (disk.accesses(), disk.calls());
    work();
    (disk.accesses() - all, disk.calls() - changes)
}

#[test]
fn a_new_log_recovers_nothing() {
    let disk = SimDisk::new(1);
    idle_log(&disk);
    let (all, changes) = count(&disk, || open(&disk, "C-R3F-new"));
    assert!(all <= 14 && changes <= 7, "{all}, {changes}");
}

#[test]
fn opening_an_idle_log_writes_nothing_and_closing_it_makes_no_disk_call() {
    let disk = SimDisk::new(1);
    idle_log(&disk);
    disk.kill_process();
    let (all, changes) = count(&disk, || open(&disk, GROUP));
    assert!(all <= 32 && changes == 0, "{all}, {changes}");

    let mut log = open(&disk, GROUP);
    assert_eq!(count(&disk, || settle(&mut log)), (0, 0));
}

#[test]
fn append_to_a_closed_idle_log_takes_at_most_five_disk_calls() {
    let disk = SimDisk::new(1);
    let mut log = idle_log(&disk);
    let (all, changes) = count(&disk, || {
        assert!(write(&mut log, &[append_after(3, "next")], at(100)));
        settle(&mut log);
    });
    assert!(all <= 5 && changes == 3, "{all}, {changes}");
}

#[test]
fn startup_syncs_a_log_that_changed_after_its_mark_file_was_written() {
    let later_term = LogWrite::HardState(HardState { term: Term(2), vote: None });
    let rewritten = vec![later_term, LogWrite::Truncate(Index(2)), append_after(2, "data")];
    for writes in [vec![append_after(3, "next")], rewritten] {
        let disk = SimDisk::new(1);
        assert!(write(&mut idle_log(&disk), &writes, at(100)));
        disk.kill_process();
        let before = disk.sync_counts().files;
        open(&disk, GROUP);
        assert!(disk.sync_counts().files > before);
    }
}

#[test]
#[ignore = "long"]
fn a_log_has_an_index_file_only_while_it_has_several_blocks() {
    let keys = Keys { current: "key".into(), previous: String::new(), cipher: Cipher::ChaCha };
    let disk = SimDisk::new(1);
    let encrypted = LogOptions { keys: Some(keys), ..options(&disk, GROUP) };
    let (mut log, _) = GroupLog::open(encrypted.clone(), at(0)).expect("opened");
    for (writes, last, has_index) in [
        (entries(3), 3, false),
        (vec![append_after(3, "x".repeat(4 << 20).leak())], 4, true),
        (vec![LogWrite::Compact(snapshot(Position::new(1, 4)))], 4, false),
        (vec![append_after(4, "next")], 5, false),
    ] {
        assert!(write(&mut log, &writes, at(0)));
        settle(&mut log);
        assert_eq!(disk.exists(&dir(GROUP).join("msgs/index.db")), has_index);

        let copy = LogOptions { disk: Arc::new(disk.fork(0)), ..encrypted.clone() };
        let (mut copy, found) = GroupLog::open(copy, at(0)).expect("opened");
        assert_eq!((found.log.last().index, found.condition), (Index(last), Condition::Sound));
        assert_eq!(copy.take_warnings(), [""; 0]);
    }
}

#[test]
fn first_snapshot_survives_a_power_loss_when_written_after_a_failed_attempt() {
    for seed in 0..16 {
        let disk = SimDisk::new(seed);
        let last = Position::new(1, 2);
        let compact = [LogWrite::Compact(snapshot(last))];
        let mut log = idle_log(&disk);
        disk.set_descriptors(Some(disk.open_files()));
        assert!(!write(&mut log, &compact, at(100)));
        disk.set_descriptors(None);
        assert!(disk.exists(&dir(GROUP).join("snapshots")));

        assert!(write(&mut open(&disk, GROUP), &compact, at(102)));
        disk.power_loss();
        let (_, found) = GroupLog::open(options(&disk, GROUP), at(103)).expect("opened");
        assert_eq!(found.snapshot, last, "seed {seed}");
    }
}

#[test]
fn an_idle_log_with_a_leftover_index_db_closes_without_a_disk_call() {
    let disk = SimDisk::new(1);
    idle_log(&disk);
    let created = at(0).wall.to_date_time();
    let plain = FileStoreOptions::new(Arc::new(disk.clone()), dir(GROUP), created, secrets()());
    let config = StreamConfig {
        name: GROUP.to_owned(),
        storage: StorageType::File,
        ..StreamConfig::default()
    };
    FileStore::open(plain, config, at(0)).expect("opened").stop(at(0)).expect("stopped");
    let index = dir(GROUP).join("msgs/index.db");
    assert!(disk.exists(&index));

    let mut log = open(&disk, GROUP);
    assert_eq!(count(&disk, || settle(&mut log)), (0, 0));

    assert!(write(&mut log, &[append_after(3, "next")], at(100)));
    settle(&mut log);
    assert!(!disk.exists(&index));
}

#[test]
fn small_append_uses_the_shared_sync_but_a_snapshot_does_not() {
    let mut log = open(&SimDisk::new(1), GROUP);
    assert!(write(&mut log, &entries(3), at(0)));
    let compact = LogWrite::Compact(snapshot(Position::new(1, 2)));
    for (next, shares) in [(append_after(3, "small"), true), (compact, false)] {
        log.write(next);
        let mut job = log.begin(at(0)).expect("a write");
        assert_eq!(job.shares_syncs(), shares);
        job.run();
        log.finish(job);
    }
}
