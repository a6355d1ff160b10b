//! Checks that store directories written by the Go server open with the same content, and that
//! directories written by this server contain what the `state.json` beside them describes.
//!
//! Snapshots and backups are checked in the same way. The directories under `tests/data` are
//! described in the READMEs there.

use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use jetstream::backup::{
    BackupError, BackupItem, BackupReader, ConsumerBackup, Removals, TarItem, TarReader,
};
use jetstream_api::config::{StorageType, StoreCompression, StreamConfig, StreamMeta};
use jetstream_api::types::{MessageTtl, StreamSequence};
use jetstream_disk::RealDisk;
use jetstream_store::file::compression::StreamDecoder;
use jetstream_store::file::encryption::{Cipher, EncryptionConfig};
use jetstream_store::file::{FileStore, FileStoreOptions};
use jetstream_store::filter::SubjectFilter;
use jetstream_store::{
    ConsumerSnapshot, DiscardNewCheck, NewMessage, RandomSource, SnapshotRequest, Store,
};
use jetstream_util::time::{DateTime, Now, Timestamp};
use serde::{Deserialize, Serialize};

const KINDS: [&str; 7] = ["plain", "s2", "chacha", "aes", "aes-s2", "ttl", "kv"];
const NOW: i64 = 1_700_000_200_000_000_000;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Message {
    seq: u64,
    subject: String,
    header: String,
    payload: String,
    ts: i64,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct State {
    msgs: u64,
    bytes: u64,
    first: u64,
    last: u64,
    last_ts: i64,
    deleted: Vec<u64>,
    messages: Vec<Message>,
}

struct Counter(u8);

impl RandomSource for Counter {
    fn fill(&mut self, buffer: &mut [u8]) {
        for byte in buffer {
            self.0 = self.0.wrapping_mul(73).wrapping_add(41);
            *byte = self.0;
        }
    }
}

fn open(dir: &Path, kind: &str) -> FileStore {
    let created = DateTime::parse("2024-01-01T00:00:00Z").unwrap();
    let mut options = FileStoreOptions::new(Arc::new(RealDisk), dir, created, Box::new(Counter(1)));
    options.block_size = 1000;
    let mut config = StreamConfig {
        name: "S".into(),
        subjects: vec!["foo.>".into(), "bar".into()].into(),
        storage: StorageType::File,
        num_replicas: 1,
        ..StreamConfig::default()
    };
    match kind {
        "chacha" => {
            options.encryption = Some(EncryptionConfig::new("s3cr3t", "$G", Cipher::ChaCha))
        }
        "aes" | "aes-s2" => {
            options.encryption = Some(EncryptionConfig::new("s3cr3t", "$G", Cipher::Aes));
        }
        "ttl" => config.allow_msg_ttl = true,
        "kv" => config.max_msgs_per_subject = 1,
        _ => {}
    }
    if kind.ends_with("s2") {
        config.compression = StoreCompression::S2;
    }
    FileStore::open(options, config, Now::from_wall(Timestamp::from_nanos(NOW))).unwrap()
}

fn state_of(store: &mut FileStore) -> State {
    let state = store.state();
    assert_eq!(state.lost, None);
    let mut messages = Vec::new();
    let mut start = StreamSequence::ZERO;
    while let Some(message) = store.load_next(&SubjectFilter::All, start).unwrap().found() {
        start = message.sequence().next();
        let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
        messages.push(Message {
            seq: message.sequence().get(),
            subject: text(message.subject()),
            header: text(message.header()),
            payload: text(message.payload()),
            ts: message.timestamp().nanos(),
        });
    }
    State {
        msgs: state.messages,
        bytes: state.bytes,
        first: state.first_seq.get(),
        last: state.last_seq.get(),
        last_ts: state.last_time.nanos(),
        deleted: state.deleted,
        messages,
    }
}

fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}

fn kind_of(name: &str) -> &'static str {
    KINDS
        .into_iter()
        .filter(|kind| name.starts_with(&format!("{kind}-")))
        .max_by_key(|kind| kind.len())
        .unwrap()
}

/// Opens copies of all directories, and finally opens them without their index files.
fn check_directories(samples: &Path) -> usize {
    let mut checked = 0;
    for entry in fs::read_dir(samples).unwrap() {
        let entry = entry.unwrap();
        let expected = entry.path().join("state.json");
        if !expected.exists() {
            continue;
        }
        let name = entry.file_name().into_string().unwrap();
        let expected: State = serde_json::from_slice(&fs::read(expected).unwrap()).unwrap();
        let scratch = tempfile::tempdir().unwrap();
        let dir = scratch.path().join("S");
        copy_dir(&entry.path().join("S"), &dir);
        for round in 0..3 {
            let mut store = open(&dir, kind_of(&name));
            assert_eq!(state_of(&mut store), expected, "{name}, opening {round}");
            if round == 1 {
                store.sync().unwrap();
            } else {
                store.stop(Now::from_wall(Timestamp::from_nanos(NOW))).unwrap();
            }
            drop(store);
            if round == 1 {
                let _ = fs::remove_file(dir.join("msgs/index.db"));
            }
        }
        checked += 1;
    }
    checked
}

#[test]
#[ignore = "long"]
fn directories_of_the_go_server_open_with_their_content() {
    let samples = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/store");
    assert_eq!(check_directories(&samples), 19);
}

fn write_directory(dir: &Path, kind: &str, stop: bool) {
    let _ = fs::remove_dir_all(dir);
    let mut store = filled(&dir.join("S"), kind);
    let state = state_of(&mut store);
    if stop {
        store.stop(Now::from_wall(Timestamp::from_nanos(NOW))).unwrap();
    } else {
        store.sync().unwrap();
    }
    fs::write(dir.join("state.json"), serde_json::to_vec_pretty(&state).unwrap()).unwrap();
}

/// Returns a store on which most kinds of operations have been performed.
fn filled(dir: &Path, kind: &str) -> FileStore {
    let mut store = open(dir, kind);
    let now = Now::from_wall(Timestamp::from_nanos(NOW));
    let put = |store: &mut FileStore, subject: &str, header: &str, payload: &str, ts: i64| {
        let message = NewMessage {
            subject: subject.as_bytes(),
            header: header.as_bytes(),
            payload: payload.as_bytes(),
            ttl: MessageTtl::of_header(header.as_bytes()).unwrap(),
        };
        let time = Timestamp::from_nanos(ts);
        store
            .store_raw_message(message, StreamSequence::ZERO, time, DiscardNewCheck::Skip, now)
            .unwrap();
    };
    for n in 0..60i64 {
        let header = match (n % 4, kind == "ttl" && n % 3 == 0) {
            (_, true) => "NATS/1.0\r\nNats-TTL: 1000000000\r\n\r\n".to_owned(),
            (0, _) => format!("NATS/1.0\r\nN: {n}\r\n\r\n"),
            _ => String::new(),
        };
        let subject = format!("foo.{}", n % 9);
        let payload = format!("payload payload payload {n}");
        put(&mut store, &subject, &header, &payload, 1_700_000_000_000_000_000 + n * 1_000_000_000);
    }
    for number in [1, 2, 17, 18, 33, 60] {
        let _ = store.remove(StreamSequence::new(number));
    }
    let _ = store.erase(StreamSequence::new(40), &mut Counter(9));
    store.skip_many(StreamSequence::new(61), 3, now).unwrap();
    put(&mut store, "bar", "", "last", 1_700_000_100_000_000_000);
    store.remove(StreamSequence::new(64)).unwrap();
    for _ in 0..40 {
        store.tick(now).unwrap();
    }
    store
}

/// Writes directories of every kind, and reads them again. With `FILESTORE_SAMPLES` set they are
/// left there, for another server to read.
#[test]
#[ignore = "long"]
fn store_directories_written_by_this_server_reopen_with_the_expected_content() {
    let scratch = tempfile::tempdir().unwrap();
    let target = std::env::var_os("FILESTORE_SAMPLES")
        .map_or_else(|| scratch.path().to_path_buf(), PathBuf::from);
    for kind in KINDS {
        write_directory(&target.join(format!("{kind}-stopped")), kind, true);
        write_directory(&target.join(format!("{kind}-killed")), kind, false);
    }
    assert_eq!(check_directories(&target), 2 * KINDS.len());
}

/// The live messages, the consumers and the end of the stream in a tar that arrives in pieces.
fn unpack(
    archive: &[u8],
    piece: usize,
) -> Result<(Vec<Message>, Vec<ConsumerBackup>, Removals), BackupError> {
    let (mut decoder, mut tar) = (StreamDecoder::default(), Vec::new());
    decoder.feed(archive);
    while let Some(chunk) = decoder.next_chunk().map_err(BackupError::new)? {
        tar.extend_from_slice(&chunk);
    }

    let (mut reader, mut messages, mut consumers) = (TarReader::default(), Vec::new(), Vec::new());
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    for part in tar.chunks(piece) {
        reader.feed(part);
        while let Some(item) = reader.next_item()? {
            match item {
                TarItem::Stream(meta) => assert_eq!(meta.config.name, "S"),
                TarItem::Consumer(consumer) => consumers.push(*consumer),
                TarItem::Message(message) => messages.push(Message {
                    seq: message.sequence.get(),
                    subject: text(&message.subject),
                    header: text(&message.header),
                    payload: text(&message.payload),
                    ts: message.timestamp.nanos(),
                }),
            }
        }
    }

    let removals = reader.finish()?;
    messages.retain(|message| !removals.contains(message.seq.into()));
    Ok((messages, consumers, removals))
}

/// Reads all archives.
fn check_snapshots(samples: &Path) -> usize {
    let mut checked = 0;
    for entry in fs::read_dir(samples).unwrap() {
        let entry = entry.unwrap();
        let Ok(archive) = fs::read(entry.path().join("archive.s2")) else { continue };
        let kind = entry.file_name().into_string().unwrap();
        let state = fs::read(entry.path().join("state.json")).unwrap();
        let expected: State = serde_json::from_slice(&state).unwrap();
        for piece in [7, 512, usize::MAX] {
            let (messages, consumers, end) = unpack(&archive, piece).unwrap();
            assert_eq!(messages, expected.messages, "{kind}");
            let last = (end.last.get(), end.last_time.unwrap().nanos());
            assert_eq!(last, (expected.last, expected.last_ts), "{kind}");
            assert!(end.warnings.is_empty(), "{kind}: {:?}", end.warnings);
            let [ConsumerBackup { name, state, .. }] = &consumers[..] else { panic!("{kind}") };
            assert_eq!(name, "dlc");
            assert_eq!((state.delivered.stream.get(), state.ack_floor.stream.get()), (9, 3));
        }
        checked += 1;
    }
    checked
}

#[test]
fn snapshots_of_the_go_server_are_restored() {
    let samples = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/snapshots");
    assert_eq!(check_snapshots(&samples), 4);
}

/// The archive of a filled store, with a consumer.
fn snapshot(store: &mut FileStore, check_messages: bool) -> Vec<u8> {
    let consumer = ConsumerSnapshot {
        name: "dlc".into(),
        meta: (&br#"{"Created":"2024-01-01T00:00:00Z","Name":"dlc","durable_name":"dlc","deliver_policy":"all","ack_policy":"explicit","replay_policy":"instant","num_replicas":0}"#[..]).into(),
        // Floor (1, 3), delivered (7, 9), nothing pending.
        state: Ok((&[22, 2, 1, 3, 7, 9, 0, 0][..]).into()),
    };
    let request = SnapshotRequest {
        check_messages,
        consumers: vec![consumer],
        now: Timestamp::from_nanos(NOW + 123_456_789),
    };
    let mut archive = Vec::new();
    store.snapshot(request).unwrap().archive.read_to_end(&mut archive).unwrap();
    archive
}

/// Takes snapshots, and restores them again. With `FILESTORE_SNAPSHOTS` set they are left there,
/// for another server to read.
#[test]
fn snapshots_taken_by_this_server_can_be_restored() {
    let scratch = tempfile::tempdir().unwrap();
    let target = std::env::var_os("FILESTORE_SNAPSHOTS")
        .map_or_else(|| scratch.path().to_path_buf(), PathBuf::from);
    for kind in ["plain", "s2", "chacha", "aes-s2", "ttl"] {
        let stores = tempfile::tempdir().unwrap();
        let dir = target.join(kind);
        fs::create_dir_all(&dir).unwrap();
        let mut store = filled(&stores.path().join("S"), kind);
        let archive = snapshot(&mut store, true);
        assert_eq!(snapshot(&mut store, false), archive, "checking changes nothing");
        fs::write(dir.join("archive.s2"), archive).unwrap();
        let state = serde_json::to_vec_pretty(&state_of(&mut store)).unwrap();
        fs::write(dir.join("state.json"), state).unwrap();
    }
    assert_eq!(check_snapshots(&target), 5);
}

#[test]
#[ignore = "long"]
fn truncated_and_damaged_archives_are_refused_or_yield_only_intact_messages() {
    let stores = tempfile::tempdir().unwrap();
    let mut store = filled(&stores.path().join("S"), "plain");
    let expected = state_of(&mut store);
    let archive = snapshot(&mut store, false);
    for cut in (0..archive.len()).step_by(5) {
        assert!(unpack(&archive[..cut], 512).is_err(), "cut at {cut}");
    }
    for at in (0..archive.len()).step_by(3) {
        let mut bad = archive.clone();
        bad[at] ^= 1 << (at % 8);
        let Ok((messages, ..)) = unpack(&bad, 512) else { continue };
        // The compressed stream is checksummed, so an accepted archive has the same content.
        assert_eq!(messages, expected.messages, "bit flipped at {at}");
    }
}

#[test]
fn a_backup_of_the_go_server_is_read() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/backups/backup.s2");
    let mut reader = BackupReader::new(1 << 20);
    reader.feed(&fs::read(file).unwrap());
    let (mut sequences, mut consumers) = (Vec::new(), Vec::new());
    while let Some(item) = reader.next_item().unwrap() {
        match item {
            BackupItem::State(state) => {
                let numbers = (state.messages, state.first_seq, state.last_seq);
                assert_eq!((numbers, state.consumer_count), ((296, 2, 300), 3));
            }
            BackupItem::Consumer(consumer) => {
                let (state, config) = (&consumer.state, &consumer.config);
                let at = (state.delivered.stream.get(), state.ack_floor.stream.get());
                let is_durable = config.is_durable();
                consumers.push((consumer.name.clone(), at, state.pending.len(), is_durable));
            }
            BackupItem::Message(message) => {
                let number = message.sequence.get() - 1;
                let padding = "x".repeat(usize::try_from(number % 50).unwrap());
                let header = match number % 3 {
                    0 => format!("NATS/1.0\r\nN: {number}\r\n\r\n"),
                    _ => String::new(),
                };
                assert_eq!(message.subject, format!("S.{}", number % 7));
                assert_eq!(message.payload, format!("{number} {padding}"));
                assert_eq!(message.header, header);
                sequences.push(number + 1);
            }
            BackupItem::End => {}
        }
    }
    assert!(reader.is_complete());
    let left = (1..=300).filter(|sequence| ![1, 100, 101, 300].contains(sequence));
    assert_eq!(sequences, left.collect::<Vec<u64>>());
    consumers.sort();
    let expected = [("d", (6, 2), 3, true), ("e", (1, 1), 0, false), ("p", (1, 1), 0, true)];
    let expected =
        expected.map(|(name, at, pending, is_durable)| (name.to_owned(), at, pending, is_durable));
    assert_eq!(consumers, expected);
}

#[test]
fn positions_of_sources_are_those_of_the_go_server() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path().join("ALL");
    copy_dir(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/sources/ALL"), &dir);
    let meta: StreamMeta =
        serde_json::from_slice(&fs::read(dir.join("meta.inf")).unwrap()).unwrap();
    let random = Box::new(Counter(1));
    let options = FileStoreOptions::new(Arc::new(RealDisk), &dir, meta.created, random);
    let store =
        FileStore::open(options, meta.config, Now::from_wall(Timestamp::from_nanos(NOW))).unwrap();
    let state = store.fast_state();
    assert_eq!((state.messages, state.last_seq.get()), (0, 40));
    let positions = store.source_positions();
    for source in ["A > >", "B B.x >"] {
        let position = positions.get(source).unwrap();
        assert_eq!((position.sequence, position.identity.is_empty()), (20, false));
    }
}
