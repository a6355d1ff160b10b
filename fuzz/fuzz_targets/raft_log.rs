//! Corrupts the files of a RAFT group in arbitrary ways. The log must still open, must report that
//! entries are missing, and must accept new entries.
#![no_main]

use std::path::{Path, PathBuf};
use std::sync::Arc;

use arbitrary::Arbitrary;
use bytes::Bytes;
use cluster_raft::storage::{GroupLog, LogOptions};
use cluster_raft::types::*;
use jetstream_api::config::StorageType;
use jetstream_api::metadata::Metadata;
use jetstream_disk::{Disk, OpenMode, SimDisk};
use jetstream_store::RandomSource;
use jetstream_util::time::Now;
use libfuzzer_sys::fuzz_target;

/// The files of a group, and other files that might be in its directory.
const FILES: [&str; 9] = [
    "msgs/1.blk",
    "msgs/2.blk",
    "msgs/index.db",
    "tav.idx",
    "peers.idx",
    "checked.idx",
    "mark.idx",
    "snapshots/snap.1.4",
    "snapshots/snap.2.6",
];

#[derive(Debug, Arbitrary)]
enum Damage<'a> {
    Flip { file: u8, offset: u16, bit: u8 },
    Cut { file: u8, len: u16 },
    Replace { file: u8, content: &'a [u8] },
    Remove { file: u8 },
}

struct Zeros;

impl RandomSource for Zeros {
    fn fill(&mut self, buffer: &mut [u8]) {
        buffer.fill(0);
    }
}

fn dir() -> PathBuf {
    PathBuf::from("/js/S-R3F-fuzzed")
}

fn open(disk: &SimDisk) -> (GroupLog, RecoveredState) {
    let options = LogOptions {
        disk: Arc::new(disk.clone()),
        dir: dir(),
        group: "S-R3F-fuzzed".to_owned(),
        storage: StorageType::File,
        keys: None,
        metadata: Metadata::default(),
        secrets: Arc::new(|| Box::new(Zeros)),
        bootstrap: None,
        was_member: false,
        memory: Default::default(),
    };
    GroupLog::open(options, Now::from_seconds(1)).expect("the disk has no faults")
}

fn append(previous: Position, term: Term) -> LogWrite {
    let entry = Entry { kind: EntryKind::Normal, data: Bytes::from_static(b"operation") };
    let (leader, commit, sender_term) = (None, previous.index, Term(0));
    let entries = vec![entry];
    let entry = AppendEntry { leader, term, commit, previous, entries, sender_term };
    LogWrite::Append(Arc::new(Record::new(entry)))
}

fn write(log: &mut GroupLog, writes: Vec<LogWrite>) {
    for write in writes {
        log.write(write);
    }
    let mut seconds = 1;
    while let Some(mut job) = log.begin(Now::from_seconds(seconds)) {
        job.run();
        let events = log.finish(job);
        assert!(!events.iter().any(|event| matches!(event, LogEvent::Failed(_))), "{events:?}");
        seconds += 2;
    }
}

fn grown() -> SimDisk {
    let disk = SimDisk::new(1);
    let (mut log, _) = open(&disk);
    let vote = HardState { term: Term(1), vote: Some(PeerId(*b"S1Nunr6R")) };
    let mut writes = vec![LogWrite::HardState(vote)];
    writes.extend((0..8).map(|index| append(Position::new(u64::from(index > 0), index), Term(1))));
    let last = Position::new(1, 4);
    let snapshot = Snapshot { last, peers: PeerState::default(), data: Bytes::from_static(b"it") };
    writes.push(LogWrite::Compact(Arc::new(snapshot)));
    write(&mut log, writes);
    disk
}

fn harm(disk: &SimDisk, damage: &Damage<'_>) {
    let (Damage::Flip { file, .. }
    | Damage::Cut { file, .. }
    | Damage::Replace { file, .. }
    | Damage::Remove { file }) = damage;
    let path = dir().join(FILES[usize::from(*file) % FILES.len()]);
    match damage {
        Damage::Flip { offset, bit, .. } => {
            disk.flip_bit(&path, usize::from(*offset), *bit);
        }
        Damage::Cut { len, .. } => {
            if let Ok(file) = disk.open(&path, OpenMode::ReadWrite) {
                let len = file.len().expect("open").min(u64::from(*len));
                file.set_len(len).expect("open");
            }
        }
        Damage::Replace { content, .. } => {
            let file = disk.open(&path, OpenMode::CreateTruncate).expect("the directory is there");
            file.write_at(content, 0).expect("open");
        }
        Damage::Remove { .. } => {
            let _ = disk.remove_file(Path::new(&path));
        }
    }
}

fuzz_target!(|damages: Vec<Damage<'_>>| {
    let disk = grown();
    for damage in &damages {
        harm(&disk, damage);
    }
    let (mut log, found) = open(&disk);
    if damages.len() == 1 && found.condition == Condition::Sound {
        assert!(found.log.last() >= Position::new(1, 8), "{damages:?}: {found:?}");
    }
    let (last, term) = (found.log.last(), found.hard_state.term);
    if last.index == Index(u64::MAX >> 2) || last.term > term {
        return;
    }
    write(&mut log, vec![append(last, term)]);
    let (_, again) = open(&disk);
    assert_eq!(again.log.last(), Position { term, index: last.index.next() }, "{damages:?}");
});
