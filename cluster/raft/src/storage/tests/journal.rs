//! Many groups that share the syncs of one journal.

use super::*;
use jetstream_disk::{Fault, JOURNAL_DIR, JournaledDisk, SideFile, write_new, written_len};

const NAMES: [&str; 5] = ["S-R3F-one", "S-R3F-two", "C-R3F-three", "S-R3F-four", "_meta_"];

/// Recovers the store directory, and opens its journal.
fn start(disk: &SimDisk, keys: &Option<Keys>) -> StoreResult<StoredLogs> {
    let (store_dir, keys) = (PathBuf::from("/js"), keys.clone());
    let disk = Arc::new(JournaledDisk::new(Arc::new(disk.clone()), store_dir.clone()));
    let server = StoredLogs { disk, store_dir, keys, secrets: secrets() };
    let journal = server.disk.journal().expect("it has one");
    server.replay(journal).map_err(|error| StoreError::Io(error.to_string()))?;
    journal.open();
    Ok(server)
}

fn open(server: &StoredLogs, group: &str) -> StoreResult<(GroupLog, RecoveredState)> {
    let (disk, keys) = (server.disk.clone(), server.keys.clone());
    GroupLog::open(LogOptions { disk, keys, ..options(&SimDisk::new(0), group) }, at(0))
}

fn checkpoint(server: &StoredLogs) -> bool {
    server.disk.journal().is_some_and(|journal| journal.checkpoint().is_ok())
}

fn segment() -> PathBuf {
    Path::new("/js").join(JOURNAL_DIR).join("2")
}

/// A server whose logs have their first entry in their own files. Its journal is [`segment`].
fn with_logs<const N: usize>(
    disk: &SimDisk,
    keys: &Option<Keys>,
    names: [&str; N],
) -> (StoredLogs, [GroupLog; N]) {
    let server = start(disk, keys).expect("started");
    let mut logs = names.map(|name| open(&server, name).expect("opened").0);
    assert_eq!(write_together(&mut logs, |_| entries(1)), [true; N]);
    assert!(checkpoint(&server));
    (server, logs)
}

fn syncs(disk: &SimDisk) -> u64 {
    disk.sync_counts().files + disk.sync_counts().directories
}

fn second_entry(_: usize) -> Vec<LogWrite> {
    vec![LogWrite::Append(entry(Position::new(1, 1), 1, "second"))]
}

/// Gives each log its writes and runs all jobs together. Returns, for each log, whether its writes
/// are durable.
fn write_together(logs: &mut [GroupLog], write: impl Fn(usize) -> Vec<LogWrite>) -> Vec<bool> {
    let mut jobs = Vec::new();
    for (number, log) in logs.iter_mut().enumerate() {
        write(number).into_iter().for_each(|write| {
            log.write(write);
        });
        jobs.extend(log.begin(at(0)));
    }
    LogJob::run_together(&mut jobs.iter_mut().collect::<Vec<_>>());
    let finished = logs.iter_mut().zip(jobs).map(|(log, job)| log.finish(job));
    finished.map(|events| events.iter().any(|e| matches!(e, LogEvent::Synced(_)))).collect()
}

#[test]
fn many_groups_share_one_sync() {
    let disk = SimDisk::new(1);
    let (_, mut logs) = with_logs(&disk, &None, NAMES);
    let (before, blocks) = (syncs(&disk), NAMES.map(|name| dir(name).join("msgs/1.blk")));
    let len = disk.metadata(&blocks[0]).expect("there").len;
    assert_eq!(write_together(&mut logs, second_entry), [true; 5]);
    assert_eq!(syncs(&disk), before + 1);

    disk.power_loss();
    blocks.iter().for_each(|block| set_len(&disk, block, len));
    let server = start(&disk, &None).expect("started");
    for name in NAMES {
        let (_, found) = open(&server, name).expect("opened");
        assert_eq!((found.log.last(), found.condition), (Position::new(1, 2), Condition::Sound));
    }
}

#[test]
fn creating_logs_needs_no_sync_and_their_first_writes_share_two_syncs() {
    let disk = SimDisk::new(1);
    let (server, _) = with_logs(&disk, &None, [GROUP]);
    let before = syncs(&disk);
    let mut logs = NAMES.map(|name| open(&server, name).expect("opened").0);
    assert_eq!(syncs(&disk), before);
    assert_eq!(write_together(&mut logs, |_| entries(1)), [true; 5]);
    assert_eq!(syncs(&disk), before + 2);
}

#[test]
fn catch_up_in_small_writes_leaves_at_most_2_mib_unsynced() {
    let disk = SimDisk::new(1);
    let (_, [mut log]) = with_logs(&disk, &None, [GROUP]);
    let data: &'static str = "x".repeat(10_000).leak();
    let mut shared = 0;
    for index in 1..=300 {
        log.write(LogWrite::Append(entry(Position::new(1, index), 1, data)));
        let mut job = log.begin_part(usize::MAX, at(0)).expect("a write");
        shared += usize::from(job.shares_syncs());
        job.run();
        assert!(log.finish(job).iter().any(|event| matches!(event, LogEvent::Synced(_))));
        assert!(disk.unsynced_bytes() <= 2 << 20, "{} are unsynced", disk.unsynced_bytes());
    }
    assert!((1..200).contains(&shared), "{shared} jobs would run with those of clients");
}

/// Runs the job that a log wants at its next deadline.
fn run_maintenance(log: &mut GroupLog) {
    let due = log.next_deadline().expect("the log has a deadline");
    let mut job = log.begin(at(0).advanced_to(due)).expect("it is due");
    job.run();
    log.finish(job);
}

/// Regression test: every log synced its own files each second, which cut the throughput of 1,000
/// groups to a fifth.
#[test]
fn mark_file_is_written_without_a_sync_and_reveals_a_lost_journal() {
    for is_journal_lost in [false, true] {
        let disk = SimDisk::new(1);
        let (_, mut logs) = with_logs(&disk, &None, [GROUP]);
        let block = dir(GROUP).join("msgs/1.blk");
        let len = disk.metadata(&block).expect("there").len;
        write_together(&mut logs, second_entry);
        let before = syncs(&disk);
        run_maintenance(&mut logs[0]);
        assert_eq!(syncs(&disk), before);
        // The worst case: the mark has reached the disk, and the log's own entry has not.
        set_len(&disk, &block, len);
        disk.sync_all();
        disk.power_loss();
        if is_journal_lost {
            disk.remove_file(&segment()).expect("there");
        }
        let found = recover(&disk, &None).expect("opened");
        let end = Position::new(1, 2);
        match found.condition {
            Condition::Sound => assert!(!is_journal_lost && found.log.last() == end, "{found:?}"),
            Condition::Damaged(damage) => assert!(is_journal_lost && damage.mark == end),
        }
    }
}

#[test]
fn journal_replay_also_restores_entries_of_a_log_that_fails_to_open() {
    let disk = SimDisk::new(1);
    write_together(&mut with_logs(&disk, &None, NAMES).1, second_entry);
    disk.power_loss();
    // The log has a key file, but no key is configured.
    let key = dir(NAMES[1]).join("meta.key");
    disk.open(&key, jetstream_disk::OpenMode::Create).expect("made");
    let server = start(&disk, &None).expect("started");
    assert_eq!(NAMES.map(|name| open(&server, name).is_ok()), [true, false, true, true, true]);
    disk.remove_file(&key).expect("there");
    for name in NAMES {
        assert_eq!(open(&server, name).expect("opened").1.log.last(), Position::new(1, 2));
    }
}

#[test]
fn without_a_journal_each_log_syncs_its_own_files() {
    let disk = SimDisk::new(1);
    let (_, mut logs) = with_logs(&disk, &None, NAMES);
    // Make the write to the journal fail. It is the next disk call after the writes to the five
    // logs.
    disk.set_fault(disk.calls() + 5, Fault::Fail);
    assert_eq!(write_together(&mut logs, second_entry), [true; 5]);
    disk.power_loss();
    for name in NAMES {
        let (_, found) = GroupLog::open(options(&disk, name), at(0)).expect("opened");
        assert_eq!(found.log.last(), Position::new(1, 2));
    }
}

/// Regression test: a log that was reopened after a full disk lacked entries that it had confirmed.
#[test]
fn a_log_that_failed_on_a_full_disk_keeps_all_confirmed_entries() {
    let disk = SimDisk::new(1);
    let (server, mut logs) = with_logs(&disk, &None, NAMES);
    assert_eq!(write_together(&mut logs, second_entry), [true; 5]);
    disk.fill_up();
    let third = |_| vec![LogWrite::Append(entry(Position::new(1, 2), 1, "third"))];
    assert_eq!(write_together(&mut logs, third), [false; 5]);
    assert!(logs.iter().all(|log| log.failure().is_some_and(StoreError::is_passing)));
    drop(logs);
    disk.set_capacity(None);
    for name in NAMES {
        let (_, found) = open(&server, name).expect("opened");
        let confirmed = (Position::new(1, 2), VOTE, Condition::Sound);
        assert_eq!((found.log.last(), found.hard_state, found.condition), confirmed);
    }
}

/// Returns one step of the workload for all logs. In some steps the logs' jobs run together, and in
/// other steps each job runs alone. Entries that were truncated and rewritten must not come back
/// from the journal in place of the entries that were confirmed since.
fn step(number: usize) -> (bool, Vec<LogWrite>) {
    let append = |previous: (u64, u64), term, data| {
        LogWrite::Append(entry(Position::new(previous.0, previous.1), term, data))
    };
    let vote = |term| LogWrite::HardState(HardState { term: Term(term), vote: Some(peer(1)) });
    match number {
        0 => (true, vec![vote(1), append((0, 0), 1, "a"), append((1, 1), 1, "b")]),
        1 => (true, vec![append((1, 2), 1, "c"), append((1, 3), 1, "d")]),
        2 => (false, vec![vote(2), LogWrite::Truncate(Index(2))]),
        3 => (true, vec![append((1, 2), 2, "other c")]),
        4 => (false, vec![append((2, 3), 2, "other d")]),
        5 => (true, vec![vote(3), append((2, 4), 3, "e")]),
        6 => (false, vec![LogWrite::Install(snapshot(Position::new(3, 9)))]),
        _ => (true, vec![append((3, 9), 3, "f")]),
    }
}

/// The end of the log once each step is durable.
const ENDS: [Position; 8] = [
    Position::new(1, 2),
    Position::new(1, 4),
    Position::new(1, 2),
    Position::new(2, 3),
    Position::new(2, 4),
    Position::new(3, 5),
    Position::new(3, 9),
    Position::new(3, 10),
];

fn run(disk: &SimDisk, keys: &Option<Keys>) -> [usize; 5] {
    let mut durable = [0; 5];
    let Ok(server) = start(disk, keys) else { return durable };
    let mut logs = Vec::new();
    for name in NAMES {
        let Ok((log, _)) = open(&server, name) else { return durable };
        logs.push(log);
    }
    for number in 0..ENDS.len() {
        let (is_together, writes) = step(number);
        let done = if is_together {
            write_together(&mut logs, |_| writes.clone())
        } else {
            logs.iter_mut().map(|log| write(log, &writes, at(0))).collect()
        };
        for (durable, done) in durable.iter_mut().zip(&done) {
            *durable += usize::from(*done && *durable == number);
        }
        if done.contains(&false) {
            break;
        }
        if number == 3 {
            settle(&mut logs[0]);
        }
        if number == 4 {
            checkpoint(&server);
        }
        if number == 5 {
            run_maintenance(&mut logs[1]);
        }
    }
    durable
}

fn crash_everywhere(keys: Option<Keys>) {
    let whole = SimDisk::new(0);
    assert_eq!(run(&whole, &keys), [ENDS.len(); 5]);
    let calls = whole.calls();
    let first = NAMES.len() as u64 * 10;
    for call in (first..calls).step_by(3) {
        let disk = SimDisk::new(call);
        disk.set_fault(call, Fault::Crash);
        let durable = run(&disk, &keys);
        disk.power_loss();
        // The replay may be interrupted as well.
        disk.set_fault(disk.calls() + call % 40, Fault::Crash);
        let mut server = start(&disk, &keys);
        if disk.is_crashed() {
            disk.power_loss();
            server = start(&disk, &keys);
        }
        let server = server.expect("started");
        disk.clear_faults();
        for (name, durable) in NAMES.into_iter().zip(durable) {
            let (_, found) = open(&server, name).expect("opened");
            let Some(last) = durable.checked_sub(1) else { continue };
            let context = format!("crash at {call} of {calls}, {name} after {durable} steps");
            let end = found.log.last();
            // All confirmed entries must be present. The log may be longer than expected, because
            // old entries can come back after a truncation without new entries. It may be shorter
            // if the interrupted step was a truncation.
            assert!(end >= ENDS[last] || ENDS.get(durable) == Some(&end), "{context}: {end:?}");
            assert_eq!(found.condition, Condition::Sound, "{context}");
            let term = [1, 1, 2, 2, 2, 3, 3, 3][last];
            assert!(found.hard_state.term >= Term(term), "{context}: {found:?}");
        }
    }
}

#[test]
#[ignore = "long"]
fn a_crash_at_any_disk_call_loses_no_confirmed_entry() {
    crash_everywhere(None);
}

#[test]
#[ignore = "long"]
fn a_crash_at_any_call_loses_nothing_that_was_confirmed_with_encryption() {
    let keys = Keys { current: "key".into(), previous: String::new(), cipher: Cipher::ChaCha };
    crash_everywhere(Some(keys));
}

fn with_and_without_keys() -> [Option<Keys>; 2] {
    [None, Some(Keys { current: "key".into(), previous: String::new(), cipher: Cipher::ChaCha })]
}

/// Syncs a vote and three entries, in the journal or in the log. Writes no mark.
fn recent_entries(keys: &Option<Keys>, in_journal: bool) -> SimDisk {
    let disk = SimDisk::new(1);
    let (server, mut logs) = with_logs(&disk, keys, [GROUP]);
    for entry in &entries(3)[2..] {
        assert!(write(&mut logs[0], std::slice::from_ref(entry), at(0)));
    }
    assert!(in_journal || checkpoint(&server));
    disk
}

fn recover(disk: &SimDisk, keys: &Option<Keys>) -> StoreResult<RecoveredState> {
    Ok(open(&start(disk, keys)?, GROUP)?.1)
}

fn set_len(disk: &SimDisk, path: &Path, len: u64) {
    let file = disk.open(path, jetstream_disk::OpenMode::ReadWrite).expect("there");
    file.set_len(len).expect("resized");
}

/// Returns a disk with recent entries that exist in only one file, the journal or the log's block.
/// Also returns that file, and where its content ends.
fn only_copy(keys: &Option<Keys>, in_journal: bool) -> (SimDisk, PathBuf, u64) {
    let (disk, block) = (recent_entries(keys, in_journal), dir(GROUP).join("msgs/1.blk"));
    if in_journal {
        set_len(&disk, &block, disk.metadata(&block).expect("there").len / 3);
    }
    let path = if in_journal { segment() } else { block };
    let len = written_len(&disk.read(&path).expect("there")) as u64;
    (disk, path, len)
}

/// Regression test: a Go server reads no journal, and missed acknowledged messages after a kill.
#[test]
fn entries_and_vote_survive_a_kill_without_journal_replay() {
    for keys in with_and_without_keys() {
        let disk = recent_entries(&keys, true);
        let (_, found) =
            GroupLog::open(LogOptions { keys, ..options(&disk, GROUP) }, at(0)).expect("opened");
        assert_eq!((found.log.last(), found.hard_state), (Position::new(1, 3), VOTE));
    }
}

/// Corrupts each byte of the only copy of recent entries in turn, and checks that any loss is
/// reported as damage. Such a log was once mistaken for a log that is merely short, and helped to
/// elect a leader that lacked these entries.
fn flip_each_byte(in_journal: bool) {
    for keys in with_and_without_keys() {
        let (disk, path, len) = only_copy(&keys, in_journal);
        for offset in 0..len as usize {
            let disk = disk.fork(offset as u64);
            disk.flip_bit(&path, offset, (offset % 8) as u8);
            // Recovery must not remove the evidence before it has recorded the damage.
            disk.set_fault(offset as u64 % 29, Fault::Crash);
            let _ = recover(&disk, &keys);
            disk.power_loss();
            let found = recover(&disk, &keys).expect("opened");
            // A flipped bit in the journal's padding loses nothing, so the log may then count as
            // sound.
            let is_whole = in_journal && found.log.last() == Position::new(1, 3);
            assert!(found.condition != Condition::Sound || is_whole, "offset {offset}: {found:?}");
        }
    }
}

#[test]
#[ignore = "long"]
fn a_flipped_bit_in_the_log_is_detected_even_without_a_mark_file() {
    flip_each_byte(false);
}

#[test]
#[ignore = "long"]
fn a_flipped_bit_in_the_journal_is_detected_even_without_a_mark_file() {
    flip_each_byte(true);
}

#[test]
#[ignore = "long"]
fn truncated_or_zero_filled_last_write_is_not_reported_as_damage() {
    for keys in with_and_without_keys() {
        for (in_journal, has_zeros) in [(false, false), (false, true), (true, false), (true, true)]
        {
            let (disk, path, len) = only_copy(&keys, in_journal);
            for missing in 8..80 {
                let disk = disk.fork(0);
                set_len(&disk, &path, len - missing);
                if has_zeros {
                    set_len(&disk, &path, len);
                }
                let found = recover(&disk, &keys).expect("opened");
                let expected = (Position::new(1, 2), Condition::Sound);
                assert_eq!((found.log.last(), found.condition), expected, "{path:?}, {missing}");
            }
        }
    }
}

#[test]
#[ignore = "long"]
fn journal_replay_repairs_a_flipped_bit_in_recent_log_entries() {
    let disk = recent_entries(&None, true);
    let block = dir(GROUP).join("msgs/1.blk");
    let len = disk.read(&block).expect("there").len();
    for offset in len / 3..len {
        let disk = disk.fork(0);
        disk.flip_bit(&block, offset, 0);
        let found = recover(&disk, &None).expect("opened");
        let expected = (Position::new(1, 3), Condition::Sound);
        assert_eq!((found.log.last(), found.condition), expected, "offset {offset}");
    }
}

/// Regression test: a stream kept its older epochs, and its source then copied messages again.
#[test]
fn stream_epochs_are_reset_at_startup_only_if_the_journal_is_corrupt() {
    for is_corrupt in [false, true] {
        let (disk, segment, len) = only_copy(&None, true);
        let stream = Path::new("/js/A/streams/S");
        let path = SideFile::Epochs.path(stream);
        disk.create_dir_all(stream).expect("created");
        write_new(&disk, &path, &SideFile::Epochs.encode(br#"{"own":"a:1"}"#)).expect("written");
        if is_corrupt {
            disk.flip_bit(&segment, len as usize - 20, 0);
        }

        start(&disk, &None).expect("started");
        disk.power_loss();
        let expected = if is_corrupt { r#"{"own":""}"# } else { r#"{"own":"a:1"}"# };
        assert_eq!(disk.read(&path).expect("there"), SideFile::Epochs.encode(expected.as_bytes()));
    }
}

#[test]
fn offline_recovery_moves_the_journal_into_the_logs() {
    for keys in with_and_without_keys() {
        let (disk, segment, _) = only_copy(&keys, true);
        let server = start(&disk, &keys).expect("started");
        assert_eq!(server.verify(at(0), &mut Vec::new()), Ok(Vec::new()));
        disk.power_loss();
        assert!(!disk.exists(&segment));
        let (_, found) =
            GroupLog::open(LogOptions { keys, ..options(&disk, GROUP) }, at(0)).expect("opened");
        assert_eq!(found.log.last(), Position::new(1, 3));
    }
}

/// Regression test: the logs behind the link were skipped, and the damaged journal was discarded.
#[test]
fn marking_logs_as_damaged_fails_while_a_symlinked_account_directory_is_inaccessible() {
    let disk = SimDisk::new(1);
    let server = start(&disk, &None).expect("a start");
    let account = server.store_dir.join("linked");
    server.disk.create_dir_all(&account).expect("room");
    disk.mount(&account, true);
    disk.deny(&account);
    assert!(server.mark_damaged().is_err());
    disk.end_outage();
    assert!(server.mark_damaged().is_ok());
}
