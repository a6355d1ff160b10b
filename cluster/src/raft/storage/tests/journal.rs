//! Many groups that share the syncs of one journal.

use super::*;
use jetstream::disk::Fault;

const NAMES: [&str; 5] = ["S-R3F-one", "S-R3F-two", "C-R3F-three", "S-R3F-four", "_meta_"];

fn journal(disk: &SimDisk, keys: Option<Keys>) -> StoreResult<(Journal, Vec<String>)> {
    let (disk, dir) = (Arc::new(disk.clone()), PathBuf::from(GROUPS));
    Journal::open(JournalOptions { disk, dir, keys, secrets: secrets(), spread: spread() }, at(0))
}

fn open(disk: &SimDisk, group: &str, keys: Option<Keys>) -> StoreResult<(GroupLog, Recovered)> {
    GroupLog::open(LogOptions { keys, ..options(disk, group) }, at(0))
}

/// Gives each log one write and runs all jobs together; which logs have it durably.
fn write_together(
    journal: &Journal,
    logs: &mut [GroupLog],
    write: impl Fn(usize) -> Vec<LogWrite>,
) -> Vec<bool> {
    let mut jobs = Vec::new();
    for (number, log) in logs.iter_mut().enumerate() {
        write(number).into_iter().for_each(|write| {
            log.write(write);
        });
        jobs.extend(log.begin(at(0)));
    }
    journal.run(&mut jobs);
    let finished = logs.iter_mut().zip(jobs).map(|(log, job)| log.finish(job));
    finished.map(|events| events.iter().any(|e| matches!(e, LogEvent::Synced(_)))).collect()
}

#[test]
fn many_groups_share_one_sync() {
    let disk = SimDisk::new(1);
    let (journal, _) = journal(&disk, None).expect("opened");
    let mut logs = NAMES.map(|name| open(&disk, name, None).expect("opened").0);
    write_together(&journal, &mut logs, |_| entries(1));
    let before = disk.sync_counts();
    let next = |_| vec![LogWrite::Append(entry(Position::new(1, 1), 1, "second"))];
    assert_eq!(write_together(&journal, &mut logs, next), [true; 5]);
    let after = disk.sync_counts();
    assert_eq!((after.files - before.files, after.directories - before.directories), (1, 0));

    disk.power_loss();
    for name in NAMES {
        set_len(&disk, &dir(name).join("msgs/1.blk"), 0);
    }
    let (_, warnings) = self::journal(&disk, None).expect("opened");
    assert_eq!(warnings.len(), 5, "{warnings:?}");
    for name in NAMES {
        let (_, found) = open(&disk, name, None).expect("opened");
        assert_eq!((found.log.last(), found.condition), (Position::new(1, 2), Condition::Sound));
    }
}

/// Runs the job that a log wants at its next deadline.
fn run_maintenance(log: &mut GroupLog) {
    let due = log.next_deadline().expect("the log has a deadline");
    let mut job = log.begin(due).expect("it is due");
    job.run();
    log.finish(job);
}

/// Every log once synced its own files each second, which left 1,000 groups a fifth of their rate.
#[test]
fn the_mark_covers_the_journal_without_a_sync_of_the_log() {
    for is_journal_lost in [false, true] {
        let disk = SimDisk::new(1);
        let (journal, _) = journal(&disk, None).expect("opened");
        let mut logs = [open(&disk, GROUP, None).expect("opened").0];
        write_together(&journal, &mut logs, |_| entries(2));
        let before = disk.sync_counts().files;
        run_maintenance(&mut logs[0]);
        assert_eq!(disk.sync_counts().files, before);
        // The worst case: the mark has reached the disk, and the log's own entries have not.
        set_len(&disk, &dir(GROUP).join("msgs/1.blk"), 0);
        disk.sync_all();
        disk.power_loss();
        if is_journal_lost {
            disk.remove_file(&Path::new(GROUPS).join("_journal_/1")).expect("there");
        }
        self::journal(&disk, None).expect("opened");
        let (_, found) = open(&disk, GROUP, None).expect("opened");
        let end = Position::new(1, 2);
        match found.condition {
            Condition::Sound => assert!(!is_journal_lost && found.log.last() == end, "{found:?}"),
            Condition::Damaged(damage) => assert!(is_journal_lost && damage.mark == end),
        }
    }
}

#[test]
fn a_part_that_has_ended_is_released_at_the_next_deadline() {
    let disk = SimDisk::new(1);
    let (journal, _) = journal(&disk, None).expect("opened");
    let mut logs = NAMES.map(|name| open(&disk, name, None).expect("opened").0);
    write_together(&journal, &mut logs, |_| entries(1));
    let vote = |term| vec![LogWrite::HardState(HardState { term: Term(term), vote: None })];
    // A failed write ends a part just as reaching its full length does.
    disk.set_fault(disk.calls() + 1, Fault::Fail);
    write_together(&journal, &mut logs, |_| vote(2));
    logs.iter_mut().for_each(run_maintenance);
    write_together(&journal, &mut logs, |_| vote(3));
    let parts = disk.list(&Path::new(GROUPS).join("_journal_")).expect("there");
    assert_eq!(parts.iter().map(|part| part.name.as_str()).collect::<Vec<_>>(), ["2"]);
}

#[test]
fn a_clean_stop_leaves_no_journal() {
    let disk = SimDisk::new(1);
    let (journal, _) = journal(&disk, None).expect("opened");
    let mut logs = NAMES.map(|name| open(&disk, name, None).expect("opened").0);
    write_together(&journal, &mut logs, |_| entries(2));
    logs.iter_mut().for_each(settle);
    journal.close();
    assert_eq!(disk.list(&Path::new(GROUPS).join("_journal_")).expect("there"), []);
}

#[test]
fn jobs_that_share_nothing_do_not_end_the_journal() {
    let disk = SimDisk::new(1);
    let (journal, _) = journal(&disk, None).expect("opened");
    let mut logs = NAMES.map(|name| open(&disk, name, None).expect("opened").0);
    write_together(&journal, &mut logs, |_| entries(1));
    write_together(&journal, &mut logs, |_| vec![LogWrite::Peers(members())]);
    let next = |_| vec![LogWrite::Append(entry(Position::new(1, 1), 1, "second"))];
    write_together(&journal, &mut logs, next);
    disk.power_loss();
    self::journal(&disk, None).expect("opened");
    for name in NAMES {
        assert_eq!(open(&disk, name, None).expect("opened").1.log.last(), Position::new(1, 2));
    }
}

#[test]
fn a_group_that_cannot_be_opened_keeps_its_journal_and_holds_up_no_other() {
    let disk = SimDisk::new(1);
    let (journal, _) = journal(&disk, None).expect("opened");
    let mut logs = NAMES.map(|name| open(&disk, name, None).expect("opened").0);
    write_together(&journal, &mut logs, |_| entries(2));
    disk.power_loss();
    // Nobody has the key.
    let key = dir(NAMES[1]).join("meta.key");
    disk.open(&key, jetstream::disk::OpenMode::Create).expect("made");
    let (journal, _) = self::journal(&disk, None).expect("opened");
    let behind = NAMES.map(|name| journal.is_behind(name).is_some());
    assert_eq!(behind, [false, true, false, false, false]);
    disk.remove_file(&key).expect("there");
    let (journal, _) = self::journal(&disk, None).expect("opened");
    assert_eq!(journal.is_behind(NAMES[1]), None);
    for name in NAMES {
        assert_eq!(open(&disk, name, None).expect("opened").1.log.last(), Position::new(1, 2));
    }
}

#[test]
fn without_a_journal_each_log_syncs_its_own_files() {
    let disk = SimDisk::new(1);
    let (journal, _) = journal(&disk, None).expect("opened");
    let mut logs = NAMES.map(|name| open(&disk, name, None).expect("opened").0);
    write_together(&journal, &mut logs, |_| entries(1));
    disk.set_fault(disk.calls() + 1, Fault::Fail);
    let next = |_| vec![LogWrite::Append(entry(Position::new(1, 1), 1, "second"))];
    assert_eq!(write_together(&journal, &mut logs, next), [true; 5]);
    disk.power_loss();
    self::journal(&disk, None).expect("opened");
    for name in NAMES {
        assert_eq!(open(&disk, name, None).expect("opened").1.log.last(), Position::new(1, 2));
    }
}

/// A log that was opened again after a full disk once lacked entries that it had confirmed.
#[test]
fn a_log_that_failed_for_a_full_disk_gets_back_what_only_the_journal_has() {
    let disk = SimDisk::new(1);
    let (journal, _) = journal(&disk, None).expect("opened");
    let mut logs = NAMES.map(|name| open(&disk, name, None).expect("opened").0);
    assert_eq!(write_together(&journal, &mut logs, |number| entries(number as u64 + 1)), [true; 5]);
    disk.fill_up();
    logs.iter_mut().for_each(settle);
    assert!(logs.iter().all(|log| log.failure().is_some_and(StoreError::is_passing)));
    drop(logs);
    for name in NAMES {
        set_len(&disk, &dir(name).join("msgs/1.blk"), 0);
    }
    disk.fill_up();

    let read = disk.bytes_read();
    let refused = Journal::replay_into(&options(&disk, NAMES[0]), at(0));
    assert!(refused.is_err_and(|error| error.is_passing()));
    assert_eq!(disk.bytes_read(), read, "the journal is not read in vain");

    disk.set_capacity(None);
    for (number, name) in NAMES.into_iter().enumerate() {
        Journal::replay_into(&options(&disk, name), at(0)).expect("replayed");
        let (_, found) = open(&disk, name, None).expect("opened");
        let confirmed = (Position::new(1, number as u64 + 1), VOTE, Condition::Sound);
        assert_eq!((found.log.last(), found.hard_state, found.condition), confirmed);
    }
}

/// Steps of all logs, some together and some alone: entries that are cut and written anew must not
/// come back from the journal in place of those that were confirmed since.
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

/// What each step has left when it is durable.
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
    let Ok((journal, _)) = journal(disk, keys.clone()) else { return durable };
    let mut logs = Vec::new();
    for name in NAMES {
        let Ok((log, _)) = open(disk, name, keys.clone()) else { return durable };
        logs.push(log);
    }
    for number in 0..ENDS.len() {
        let (is_together, writes) = step(number);
        let done = if is_together {
            write_together(&journal, &mut logs, |_| writes.clone())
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
        // The takeover may be cut short as well.
        disk.set_fault(disk.calls() + call % 40, Fault::Crash);
        let taken_over = journal(&disk, keys.clone());
        if disk.is_crashed() {
            disk.power_loss();
            journal(&disk, keys.clone()).expect("opened");
        } else {
            taken_over.expect("opened");
        }
        disk.clear_faults();
        for (name, durable) in NAMES.into_iter().zip(durable) {
            let (_, found) = open(&disk, name, keys.clone()).expect("opened");
            let Some(last) = durable.checked_sub(1) else { continue };
            let context = format!("crash at {call} of {calls}, {name} after {durable} steps");
            let end = found.log.last();
            // What was confirmed is there. After a cut without new entries, the old ones may come
            // back.
            assert!(end >= ENDS[last], "{context}: {end:?}");
            assert_eq!(found.condition, Condition::Sound, "{context}");
            let term = [1, 1, 2, 2, 2, 3, 3, 3][last];
            assert!(found.hard_state.term >= Term(term), "{context}: {found:?}");
        }
    }
}

#[test]
fn a_crash_at_any_call_loses_nothing_that_was_confirmed() {
    crash_everywhere(None);
}

#[test]
fn nor_does_one_with_encryption() {
    let keys = Keys { current: "key".into(), previous: String::new(), cipher: Cipher::ChaCha };
    crash_everywhere(Some(keys));
}

fn with_and_without_keys() -> [Option<Keys>; 2] {
    [None, Some(Keys { current: "key".into(), previous: String::new(), cipher: Cipher::ChaCha })]
}

/// Syncs a vote and one entry for each of `in_journal`, there or in the log. Writes no mark.
fn recent_entries(keys: &Option<Keys>, in_journal: &[bool]) -> SimDisk {
    let disk = SimDisk::new(1);
    let (journal, _) = journal(&disk, keys.clone()).expect("opened");
    let mut logs = [open(&disk, GROUP, keys.clone()).expect("opened").0];
    let writes = entries(in_journal.len() as u64);
    for (entry, is_shared) in writes[1..].iter().zip(in_journal) {
        let writes = [writes[0].clone(), entry.clone()];
        if *is_shared {
            assert_eq!(write_together(&journal, &mut logs, |_| writes.to_vec()), [true]);
        } else {
            assert!(write(&mut logs[0], &writes, at(0)));
        }
    }
    disk
}

fn recover(disk: &SimDisk, keys: &Option<Keys>) -> StoreResult<Recovered> {
    journal(disk, keys.clone())?;
    Ok(open(disk, GROUP, keys.clone())?.1)
}

fn set_len(disk: &SimDisk, path: &Path, len: u64) {
    let file = disk.open(path, jetstream::disk::OpenMode::ReadWrite).expect("there");
    file.set_len(len).expect("resized");
}

/// Three recent entries that only one file has, the journal or the log's block; and that file.
fn only_copy(keys: &Option<Keys>, in_journal: bool) -> (SimDisk, PathBuf) {
    let (disk, block) = (recent_entries(keys, &[in_journal; 3]), dir(GROUP).join("msgs/1.blk"));
    if !in_journal {
        return (disk, block);
    }
    set_len(&disk, &block, 0);
    (disk, dir(JOURNAL_DIR).join("1"))
}

/// A Go server reads no journal, and once missed acknowledged messages after a kill.
#[test]
fn after_a_kill_the_log_has_its_entries_and_its_vote_without_the_journal() {
    for keys in with_and_without_keys() {
        let (_, found) = open(&recent_entries(&keys, &[true; 3]), GROUP, keys).expect("opened");
        assert_eq!((found.log.last(), found.hard_state), (Position::new(1, 3), VOTE));
    }
}

/// Such a log once passed for a short one, and helped to elect a leader without these entries.
fn flip_each_byte(in_journal: bool) {
    for keys in with_and_without_keys() {
        let (disk, path) = only_copy(&keys, in_journal);
        for offset in 0..disk.read(&path).expect("there").len() {
            let disk = disk.fork(offset as u64);
            disk.flip_bit(&path, offset, (offset % 8) as u8);
            // Recovery must not remove the evidence before it has recorded the damage.
            disk.set_fault(offset as u64 % 29, Fault::Crash);
            let _ = recover(&disk, &keys);
            disk.power_loss();
            let found = recover(&disk, &keys).expect("opened");
            assert_ne!(found.condition, Condition::Sound, "offset {offset}: {found:?}");
        }
    }
}

#[test]
fn a_flipped_bit_in_the_log_is_damage_without_a_mark() {
    flip_each_byte(false);
}

#[test]
fn a_flipped_bit_in_the_journal_is_damage_without_a_mark() {
    flip_each_byte(true);
}

/// Messages without limits and terms without a vote end in zeros, as a torn write does.
#[test]
fn a_flipped_bit_is_damage_also_in_a_last_entry_that_ends_in_zeros() {
    let disk = SimDisk::new(1);
    let (journal, _) = journal(&disk, None).expect("opened");
    let mut logs = [open(&disk, GROUP, None).expect("opened").0];
    let last = LogWrite::Append(entry(Position::START, 1, "data\0\0\0\0\0\0"));
    let writes = |_| vec![LogWrite::HardState(VOTE), last.clone()];
    assert_eq!(write_together(&journal, &mut logs, writes), [true]);
    set_len(&disk, &dir(GROUP).join("msgs/1.blk"), 0);
    let part = dir(JOURNAL_DIR).join("1");
    for offset in 0..disk.read(&part).expect("there").len() {
        let disk = disk.fork(0);
        disk.flip_bit(&part, offset, (offset % 8) as u8);
        let found = recover(&disk, &None).expect("opened");
        assert_ne!(found.condition, Condition::Sound, "offset {offset}: {found:?}");
    }
}

#[test]
fn a_last_write_that_ends_early_or_in_zeros_is_no_damage() {
    for keys in with_and_without_keys() {
        for (in_journal, has_zeros) in [(false, false), (false, true), (true, false), (true, true)]
        {
            let (disk, path) = only_copy(&keys, in_journal);
            let len = disk.metadata(&path).expect("there").len;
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
fn a_gap_that_the_journal_fills_costs_no_entry_behind_it() {
    let disk = recent_entries(&None, &[true, true, false, false]);
    let block = dir(GROUP).join("msgs/1.blk");
    for offset in 0..disk.read(&block).expect("there").len() / 2 {
        let disk = disk.fork(0);
        disk.flip_bit(&block, offset, 0);
        let found = recover(&disk, &None).expect("opened");
        let expected = (Position::new(1, 4), Condition::Sound);
        assert_eq!((found.log.last(), found.condition), expected, "offset {offset}");
    }
}

#[test]
fn offline_recovery_moves_the_journal_into_the_logs() {
    for keys in with_and_without_keys() {
        let (disk, part) = only_copy(&keys, true);
        let options = JournalOptions {
            disk: Arc::new(disk.clone()),
            dir: GROUPS.into(),
            keys: keys.clone(),
            secrets: secrets(),
            spread: spread(),
        };
        assert_eq!(Journal::recover_logs(&options, at(0), &mut Vec::new()), Ok(Vec::new()));
        disk.power_loss();
        assert!(!disk.exists(&part));
        assert_eq!(open(&disk, GROUP, keys).expect("opened").1.log.last(), Position::new(1, 3));
    }
}
