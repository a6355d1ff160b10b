//! Decodes recorded directories and messages of Go servers (2.14.5 and the main branch), and checks
//! that encoding them again gives the same result.
//!
//! The recordings come from clusters of three with a replicated stream and consumer, and cover
//! elections, a leadership transfer, and a member that was stopped and caught up. `running` was
//! copied while the servers were writing, as a crash would have left it. `stopped` was copied after
//! a clean stop. `encrypted` was copied from a running server with the key `s3cret`.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use cluster::meta::Assignments;
use cluster::meta::op::Op;
use cluster_raft::storage::{GroupLog, LogOptions};
use cluster_raft::types::*;
use jetstream_api::config::StorageType;
use jetstream_api::metadata::Metadata;
use jetstream_disk::{Disk, OpenMode, SimDisk};
use jetstream_store::RandomSource;
use jetstream_store::file::encryption::Cipher;
use jetstream_store::keys::Keys;
use jetstream_util::time::Now;

const VERSIONS: [&str; 2] = ["v2.14.5", "main"];

fn data() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data")
}

struct Zeros;

impl RandomSource for Zeros {
    fn fill(&mut self, buffer: &mut [u8]) {
        buffer.fill(0);
    }
}

/// Puts a directory on a simulated disk.
fn load(disk: &SimDisk, from: &Path, to: &Path) {
    disk.create_dir_all(to).expect("made");
    for entry in fs::read_dir(from).expect("recorded") {
        let entry = entry.expect("recorded");
        let to = to.join(entry.file_name());
        if entry.file_type().expect("recorded").is_dir() {
            load(disk, &entry.path(), &to);
        } else {
            let content = fs::read(entry.path()).expect("recorded");
            let file = disk.open(&to, OpenMode::CreateTruncate).expect("made");
            file.write_at(&content, 0).expect("written");
        }
    }
}

fn options(disk: &SimDisk, group: &str, keys: Option<&str>) -> LogOptions {
    let keys = keys.map(|key| Keys {
        current: key.to_owned(),
        previous: String::new(),
        cipher: Cipher::Aes,
    });
    LogOptions {
        disk: Arc::new(disk.clone()),
        dir: Path::new("/_js_").join(group),
        group: group.to_owned(),
        storage: StorageType::File,
        keys,
        metadata: Metadata::default(),
        secrets: Arc::new(|| Box::new(Zeros)),
        bootstrap: None,
        was_member: true,
        memory: Default::default(),
    }
}

fn now() -> Now {
    Now::from_seconds(1_800_000_000)
}

/// Runs the writes that are queued in the log.
fn run(log: &mut GroupLog) -> Vec<LogEvent> {
    let mut job = log.begin(now()).expect("something to do");
    job.run();
    log.finish(job)
}

/// Returns all entries after the snapshot.
fn entries(log: &mut GroupLog, found: &RecoveredState) -> Vec<Arc<Record>> {
    if found.log.last() == found.snapshot {
        return Vec::new();
    }
    let (from, through) = (found.snapshot.index.next(), found.log.last().index);
    let peer = PeerId(*b"yrzKKRBu");
    log.read(LogRead { peer, from, through, max_bytes: usize::MAX });
    match run(log).pop() {
        Some(LogEvent::Read(LogReadOutcome { found: ReadContent::Entries(records), .. })) => {
            records
        }
        other => panic!("{other:?}"),
    }
}

/// The last snapshot of a recorded directory: the file ends with a checksum.
fn last_snapshot(dir: &Path, found: &RecoveredState) -> Snapshot {
    let Position { term, index } = found.snapshot;
    let file = fs::read(dir.join(format!("snapshots/snap.{}.{}", term.0, index.0)));
    let bytes = Bytes::from(file.expect("recorded"));
    Snapshot::decode(&bytes.slice(..bytes.len() - 8)).expect("a snapshot")
}

/// Every recorded directory: kind, path, group, key.
fn groups() -> Vec<(String, PathBuf, String, Option<&'static str>)> {
    let mut groups = Vec::new();
    for version in VERSIONS {
        for kind in ["running", "stopped", "encrypted"] {
            for entry in fs::read_dir(data().join(version).join(kind)).expect("recorded") {
                let entry = entry.expect("recorded");
                let group = entry.file_name().into_string().expect("a group's name");
                let key = (kind == "encrypted").then_some("s3cret");
                groups.push((format!("{version}/{kind}/{group}"), entry.path(), group, key));
            }
        }
    }
    groups
}

#[test]
fn recorded_directories_are_read_completely_and_their_files_round_trip() {
    let mut held = 0;
    for (name, path, group, key) in groups() {
        let disk = SimDisk::new(1);
        let dir = Path::new("/_js_").join(&group);
        load(&disk, &path, &dir);
        let (mut log, found) = GroupLog::open(options(&disk, &group, key), now()).expect(&name);
        // In a running server's directory, the store's index file lags behind the entries.
        let warnings = log.take_warnings();
        assert!(warnings.iter().all(|text| text.ends_with("will rebuild")), "{name}: {warnings:?}");
        assert_eq!(found.condition, Condition::Sound, "{name}");
        assert_eq!((found.peers.cluster_size, found.peers.peers.len()), (3, 3), "{name}");
        let file = |name: &str| fs::read(path.join(name)).expect("recorded");
        assert_eq!(found.hard_state.encode(), file("tav.idx"), "{name}");
        let peers = PeerState::decode(&file("peers.idx")).expect(&name);
        assert_eq!(peers.encode(), file("peers.idx"), "{name}");

        for record in entries(&mut log, &found) {
            let bytes = record.bytes().expect("it was received");
            assert_eq!(record.entry.encode().as_ref(), Ok(bytes), "{name}: {record:?}");
            held += 1;
        }
        let snapshot = PathBuf::from(format!(
            "snapshots/snap.{}.{}",
            found.snapshot.term.0, found.snapshot.index.0
        ));
        if found.snapshot == Position::START {
            continue;
        }
        let bytes = Bytes::from(file(snapshot.to_str().expect("plain")));
        let last = Snapshot::decode(&bytes.slice(..bytes.len() - 8)).expect(&name);
        assert_eq!(last.last, found.snapshot, "{name}");
        // Our log writes an identical file.
        disk.remove_file(&dir.join(&snapshot)).expect("there");
        log.write(LogWrite::Compact(Arc::new(last)));
        assert!(matches!(run(&mut log)[..], [LogEvent::Synced(_)]), "{name}");
        assert_eq!(disk.read(&dir.join(&snapshot)).expect("written"), bytes, "{name}");
    }
    assert!(held > 100, "{held} entries");
}

#[test]
fn recorded_assignments_of_a_meta_group_are_decoded_and_round_trip() {
    let (mut snapshots, mut operations) = (0, 0);
    for (name, path, group, key) in
        groups().into_iter().filter(|(_, _, group, _)| group == "_meta_")
    {
        let disk = SimDisk::new(1);
        load(&disk, &path, &Path::new("/_js_").join(&group));
        let (mut log, found) = GroupLog::open(options(&disk, &group, key), now()).expect(&name);
        let mut state = Assignments::recovering();
        if found.snapshot != Position::START {
            let snapshot = last_snapshot(&path, &found);
            state.restore(&snapshot.data).expect(&name);
            snapshots += usize::from(!snapshot.data.is_empty());
        }
        for record in entries(&mut log, &found) {
            for entry in record.entry.entries.iter().filter(|e| e.kind == EntryKind::Normal) {
                let op = Op::decode(&entry.data).expect(&name);
                assert_eq!(Op::decode(&op.encode()), Ok(op.clone()), "{name}");
                state.apply(op);
                operations += 1;
            }
        }
        state.recovered(|_| true);
        let stream = state.streams("APP").next().expect(&name);
        assert_eq!(stream.assignment.group.peers.len(), 3, "{name}");
        assert_eq!(stream.assignment.stream.unsupported(), None, "{name}");
        assert!(stream.consumers.values().all(|c| c.consumer.unsupported().is_none()), "{name}");
        let mut again = Assignments::default();
        again.restore(&state.snapshot()).expect(&name);
        assert_eq!(again.snapshot(), state.snapshot(), "{name}");
    }
    assert!(snapshots > 0 && operations > 5, "{snapshots} snapshots, {operations} operations");
}

#[test]
fn recorded_messages_round_trip() {
    let mut responses = [0; 4];
    for version in VERSIONS {
        let recorded = fs::read_to_string(data().join(version).join("messages.txt"));
        for line in recorded.expect("recorded").lines() {
            let [subject, _reply, hex] = line.split(' ').collect::<Vec<_>>()[..] else {
                panic!("{line}");
            };
            let digit = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).expect("hexadecimal");
            let bytes: Bytes = (0..hex.len()).step_by(2).map(digit).collect();
            let kind = subject.split('.').nth(1).expect("three tokens");
            let written = match (kind, bytes.len()) {
                ("V", _) => {
                    responses[0] += 1;
                    VoteRequest::decode(&bytes).expect(line).encode().to_vec()
                }
                ("R", 17) => {
                    responses[1] += 1;
                    VoteResponse::decode(&bytes).expect(line).encode().to_vec()
                }
                ("R", _) => {
                    responses[2] += 1;
                    AppendEntryResponse::decode(&bytes).expect(line).encode().to_vec()
                }
                ("AE" | "CR", _) => {
                    responses[3] += 1;
                    let read = AppendEntry::decode(&bytes).expect(line);
                    // Only the entries of a catch-up carry the sender's term. All other messages
                    // have 0 there.
                    let is_old = kind == "CR" && read.entries[0].kind != EntryKind::Snapshot;
                    assert_eq!(read.sender_term > Term(0), is_old, "{line}");
                    read.encode().expect(line).to_vec()
                }
                _ => panic!("{line}"),
            };
            assert_eq!(written, bytes, "{line}");
        }
    }
    assert!(responses.iter().all(|count| *count > 5), "{responses:?}");
}
