//! A damaged log must not look like a short log: whichever bit flips, the member either has all its
//! data, or reports damage.

use std::io;

use jetstream_disk::{DirEntry, DiskFile, OpenMode};

use super::*;
use crate::types::Damage;

/// A group with snapshot, entries, vote and mark.
fn grown(disk: &SimDisk) -> RecoveredState {
    let (mut log, _) = GroupLog::open(options(disk, GROUP), at(0)).expect("opened");
    assert!(write(&mut log, &entries(8), at(0)));
    assert!(write(&mut log, &[LogWrite::Compact(snapshot(Position::new(1, 5)))], at(0)));
    settle(&mut log);
    disk.sync_all();
    GroupLog::open(options(&disk.fork(0), GROUP), at(1)).expect("opened").1
}

/// All files of the group.
fn files(disk: &SimDisk) -> Vec<PathBuf> {
    let mut dirs = vec![dir(GROUP)];
    let mut files = Vec::new();
    while let Some(dir) = dirs.pop() {
        for entry in disk.list(&dir).expect("a directory") {
            let path = dir.join(entry.name);
            if entry.is_dir { dirs.push(path) } else { files.push(path) }
        }
    }
    files
}

fn is_sound(found: &RecoveredState) -> bool {
    found.condition == Condition::Sound
}

/// Returns whether the recovered log ends at a different position than the undamaged log. The
/// snapshot is not compared, because a log that has lost its snapshot may still have all entries
/// from the first.
fn lacks_something(found: &RecoveredState, whole: &RecoveredState) -> bool {
    found.log.last() != whole.log.last()
}

#[test]
#[ignore = "long"]
fn a_flipped_bit_anywhere_is_repaired_or_reported_as_damage() {
    let disk = SimDisk::new(1);
    let whole = grown(&disk);
    assert!(is_sound(&whole));
    let mut admitted = 0;
    for path in files(&disk) {
        let len = disk.read(&path).expect("there").len();
        for offset in 0..len {
            let damaged = disk.fork(0);
            assert!(damaged.flip_bit(&path, offset, (offset % 8) as u8));
            let context = format!("{} at {offset}", path.display());
            let (mut log, found) = GroupLog::open(options(&damaged, GROUP), at(1)).expect(&context);
            // A vote is never forgotten, and the members never change.
            assert!(found.hard_state.term >= whole.hard_state.term, "{context}: {found:?}");
            if found.hard_state.term == whole.hard_state.term {
                assert_eq!(found.hard_state, whole.hard_state, "{context}");
            }
            assert_eq!(found.peers, whole.peers, "{context}");
            if lacks_something(&found, &whole) {
                assert!(!is_sound(&found), "{context}: {found:?}");
                admitted += 1;
            }
            // The log stays damaged until the engine declares it sound, whatever is synced
            // meanwhile.
            if !is_sound(&found) {
                let next = LogWrite::Append(entry(found.log.last(), 1, "next"));
                assert!(write(&mut log, &[next], at(1)), "{context}");
                settle(&mut log);
                let (mut log, again) =
                    GroupLog::open(options(&damaged, GROUP), at(2)).expect(&context);
                assert_eq!(again.condition, found.condition, "{context}");
                assert!(write(&mut log, &[LogWrite::Condition(Condition::Sound)], at(2)));
                settle(&mut log);
                let (_, again) = GroupLog::open(options(&damaged, GROUP), at(3)).expect(&context);
                assert!(is_sound(&again), "{context}: {again:?}");
            }
        }
    }
    assert!(admitted > 100, "{admitted}");
}

#[test]
fn a_missing_file_is_repaired_or_reported_as_damage() {
    let disk = SimDisk::new(1);
    let whole = grown(&disk);
    for path in files(&disk) {
        let damaged = disk.fork(0);
        damaged.remove_file(&path).expect("there");
        let context = path.display().to_string();
        let (_, found) = GroupLog::open(options(&damaged, GROUP), at(1)).expect(&context);
        assert_eq!((found.hard_state, &found.peers), (whole.hard_state, &whole.peers), "{context}");
        assert!(!lacks_something(&found, &whole) || !is_sound(&found), "{context}: {found:?}");
    }
}

#[test]
fn damage_report_has_the_last_log_position_when_term_and_vote_are_lost() {
    let disk = SimDisk::new(1);
    grown(&disk);
    for name in ["tav.idx", "checked.idx", "msgs/1.blk"] {
        disk.remove_file(&dir(GROUP).join(name)).expect("there");
    }
    let (_, found) = GroupLog::open(options(&disk, GROUP), at(1)).expect("opened");
    let lost = Damage { mark: Position::new(1, 8), votes_lost: true };
    assert_eq!(found.condition, Condition::Damaged(lost));
}

/// Old Go servers wrote such snapshots.
#[test]
fn snapshot_at_index_zero_is_removed_at_open_and_the_log_stays_intact() {
    let disk = SimDisk::new(1);
    let (mut log, _) = GroupLog::open(options(&disk, GROUP), at(0)).expect("opened");
    assert!(write(&mut log, &entries(3), at(0)));
    assert!(write(&mut log, &[LogWrite::Compact(snapshot(Position::new(1, 0)))], at(0)));
    let file = dir(GROUP).join("snapshots/snap.1.0");
    assert!(disk.exists(&file));
    let (_, found) = GroupLog::open(options(&disk, GROUP), at(1)).expect("opened");
    assert_eq!((found.snapshot, found.log.last()), (Position::START, Position::new(1, 3)));
    assert!(is_sound(&found) && !disk.exists(&file));
}

#[test]
fn entries_after_a_gap_that_follows_the_snapshot_are_removed_and_reported_as_damage() {
    let disk = SimDisk::new(1);
    let (mut log, _) = GroupLog::open(options(&disk, GROUP), at(0)).expect("opened");
    let leaders = snapshot(Position::new(1, 6));
    let next = LogWrite::Append(entry(leaders.last, 1, "next"));
    assert!(write(&mut log, &[LogWrite::HardState(VOTE), LogWrite::Install(leaders), next], at(0)));
    // Replace the snapshot that the log follows with an older snapshot.
    let other = SimDisk::new(1);
    let (mut log, _) = GroupLog::open(options(&other, GROUP), at(0)).expect("opened");
    assert!(write(&mut log, &[LogWrite::Install(snapshot(Position::new(1, 4)))], at(0)));
    let snapshots = dir(GROUP).join("snapshots");
    let older = other.read(&snapshots.join("snap.1.4")).expect("there");
    disk.remove_file(&snapshots.join("snap.1.6")).expect("there");
    let path = snapshots.join("snap.1.4");
    disk.write_atomic(&path, &older, jetstream_disk::Durability::Synced).expect("written");

    let (mut log, found) = GroupLog::open(options(&disk, GROUP), at(1)).expect("opened");
    assert_eq!(found.log.last(), Position::new(1, 4));
    let lost = Damage { mark: Position::new(1, 7), votes_lost: false };
    assert_eq!(found.condition, Condition::Damaged(lost));
    let next = LogWrite::Append(entry(Position::new(1, 4), 2, "next"));
    assert!(write(&mut log, &[next], at(1)));
}

/// A compacted log cannot be used without its snapshot. The loss is detected even without a mark,
/// as in a Go server's directory, and is recorded before the entries are removed.
#[test]
fn lost_snapshot_is_reported_as_damage_even_after_a_crash_during_recovery() {
    let disk = SimDisk::new(1);
    let (mut log, _) = GroupLog::open(options(&disk, GROUP), at(0)).expect("opened");
    let leaders = snapshot(Position::new(1, 6));
    let next = LogWrite::Append(entry(leaders.last, 1, "next"));
    let writes = [LogWrite::HardState(VOTE), LogWrite::Install(leaders), next];
    assert!(write(&mut log, &writes, at(0)));
    disk.remove_file(&dir(GROUP).join("snapshots/snap.1.6")).expect("there");
    for call in 0.. {
        let copy = disk.fork(call);
        copy.set_fault(call, jetstream_disk::Fault::Crash);
        let _ = GroupLog::open(options(&copy, GROUP), at(1));
        let was_cut_short = copy.is_crashed();
        copy.power_loss();
        let (_, found) = GroupLog::open(options(&copy, GROUP), at(1)).expect("opened");
        assert_eq!(found.log.last(), Position::START);
        let lost = Damage { mark: Position::new(1, 7), votes_lost: false };
        assert_eq!(found.condition, Condition::Damaged(lost), "crash at call {call}");
        if !was_cut_short {
            break;
        }
    }
}

#[test]
fn an_empty_directory_of_a_known_member_is_reported_as_damage() {
    let disk = SimDisk::new(1);
    let known = LogOptions { was_member: true, ..options(&disk, GROUP) };
    let (_, found) = GroupLog::open(known, at(0)).expect("opened");
    let lost = Damage { mark: Position::START, votes_lost: true };
    assert_eq!(found.condition, Condition::Damaged(lost));
    // The directory is not empty any more, but its member has still forgotten its votes.
    let (_, found) = GroupLog::open(options(&disk, GROUP), at(0)).expect("opened");
    assert_eq!(found.condition, Condition::Damaged(lost));
}

#[test]
fn stale_mark_file_is_ignored_after_a_go_server_wrote_a_later_term() {
    let disk = SimDisk::new(1);
    grown(&disk);
    // The Go server truncated the log and continued in term 3. Our own files stay as they were.
    let plain = |name: &str| dir(GROUP).join(name);
    let ours =
        ["mark.idx", "checked.idx"].map(|name| (name, disk.read(&plain(name)).expect("there")));
    let (mut log, _) = GroupLog::open(options(&disk, GROUP), at(1)).expect("opened");
    let state = HardState { term: Term(3), vote: None };
    let next = entry(Position::new(1, 6), 3, "next");
    let writes = [LogWrite::HardState(state), LogWrite::Truncate(Index(6)), LogWrite::Append(next)];
    assert!(write(&mut log, &writes, at(1)));
    for (name, content) in ours {
        let file = disk.open(&plain(name), OpenMode::CreateTruncate);
        file.and_then(|file| file.write_at(&content, 0)).expect("written");
    }
    let (_, found) = GroupLog::open(options(&disk, GROUP), at(2)).expect("opened");
    assert_eq!((found.hard_state, found.log.last()), (state, Position::new(3, 7)));
    assert!(is_sound(&found), "{found:?}");
}

#[test]
fn an_intact_log_does_not_warn_of_lost_entries() {
    let disk = SimDisk::new(1);
    grown(&disk);
    let (mut opened, ..) = GroupFiles::open(options(&disk, GROUP), at(1)).expect("opened");
    for warning in opened.take_warnings() {
        assert!(!warning.contains("may lack"), "{warning}");
    }
}

#[test]
fn mark_file_of_another_group_is_ignored() {
    let (disk, shorter) = (SimDisk::new(1), "S-R3F-bbbbbbbb");
    grown(&disk);
    let (mut log, _) = GroupLog::open(options(&disk, shorter), at(0)).expect("opened");
    assert!(write(&mut log, &entries(3), at(0)));
    disk.rename(&dir(GROUP).join("mark.idx"), &dir(shorter).join("mark.idx")).expect("there");

    let (_, found) = GroupLog::open(options(&disk, shorter), at(1)).expect("opened");
    assert!(is_sound(&found), "{found:?}");
}

#[test]
fn a_flipped_bit_in_the_only_entry_is_detected_even_without_a_mark_file() {
    let (disk, block) = (SimDisk::new(1), dir(GROUP).join("msgs/1.blk"));
    let (mut log, _) = GroupLog::open(options(&disk, GROUP), at(0)).expect("opened");
    assert!(write(&mut log, &entries(1), at(0)));
    let payload = disk.read(&block).expect("there").windows(4).position(|it| it == b"data");
    assert!(disk.flip_bit(&block, payload.expect("written"), 0));

    let (_, found) = GroupLog::open(options(&disk, GROUP), at(1)).expect("opened");
    assert!(!is_sound(&found), "{found:?}");
}

/// A disk on which one file fails with `EIO`.
#[derive(Debug)]
struct BadSector(SimDisk, PathBuf);

impl Disk for BadSector {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn DiskFile>> {
        if path == self.1 { Err(io::Error::from_raw_os_error(5)) } else { self.0.open(path, mode) }
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.0.create_dir_all(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        self.0.list(dir)
    }

    fn metadata(&self, path: &Path) -> io::Result<jetstream_disk::Metadata> {
        self.0.metadata(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.hard_link(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.0.remove_file(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.0.remove_dir_all(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.sync_dir(dir)
    }

    fn sync_file_system(&self, dir: &Path) -> io::Result<()> {
        self.0.sync_file_system(dir)
    }
}

#[test]
fn a_snapshot_on_a_bad_sector_does_not_keep_the_group_from_opening() {
    let disk = SimDisk::new(1);
    let whole = grown(&disk);
    let bad = BadSector(disk.fork(0), dir(GROUP).join("snapshots/snap.1.5"));
    let on_bad_disk = LogOptions { disk: Arc::new(bad), ..options(&disk, GROUP) };

    let (_, found) = GroupLog::open(on_bad_disk, at(1)).expect("opened");
    assert_eq!(found.snapshot, Position::START);
    assert!(!lacks_something(&found, &whole) || !is_sound(&found), "{found:?}");
}
