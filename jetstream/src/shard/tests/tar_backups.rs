//! Restores of the tar format, and the resources that an upload in either format can make a server
//! use.

use super::backups::{backup, compressed, state};
use super::corrupt_backups::plain;
use super::transfers::leftovers;
use super::*;
use crate::backup::{EntryHeader, MAGIC};
use jetstream_store::file::archive::{ArchiveEvent, ArchiveReader, ArchiveWriter, Entry};
use jetstream_store::file::compression::compress_block;
use jetstream_store::file::index_db::{IndexFile, IndexedBlock};
use jetstream_store::file::record::{NamedHash, NewRecord, RecordKind};
use jetstream_util::random::Random;
use jetstream_util::time::Timestamp;
use serde_json::json;

type TarFiles = Vec<(String, Vec<u8>)>;

const REQUEST: &str = r#"{"config":{"name":"S"}}"#;

fn packed(files: &[(String, Vec<u8>)]) -> Vec<u8> {
    let (mut writer, mut tar) = (ArchiveWriter::new(Timestamp::from_seconds(1)), Vec::new());
    for (name, content) in files {
        writer.entry(&Entry { name, content }, &mut tar);
    }
    writer.finish(&mut tar);
    compressed(&tar)
}

fn files_of(archive: &[u8]) -> TarFiles {
    let (mut reader, mut files) = (ArchiveReader::default(), TarFiles::new());
    reader.feed(&plain(archive));
    while let Some(event) = reader.next_event().expect("a tar") {
        match event {
            ArchiveEvent::Start { name, .. } => files.push((name, Vec::new())),
            ArchiveEvent::Content(bytes) => files.last_mut().expect("a file").1.extend(bytes),
            ArchiveEvent::End | ArchiveEvent::Finished => {}
        }
    }
    files
}

/// A tar of the stream `S` with these files.
fn forged(mut files: TarFiles) -> Vec<u8> {
    let meta = br#"{"Created":"2020-01-01T00:00:00Z","name":"S"}"#;
    files.insert(0, ("meta.inf".to_owned(), meta.to_vec()));
    packed(&files)
}

/// The first block of `S`, with messages of these sequences.
fn block(sequences: impl Iterator<Item = u64>, payload: &[u8]) -> (String, Vec<u8>) {
    let (hash, mut content) = (NamedHash::for_block("S", 1), Vec::new());
    for seq in sequences {
        let kind = RecordKind::Message;
        let record = NewRecord { seq, timestamp: 1, kind, subject: b"S", header: b"", payload };
        record.encode(&mut content, &hash);
    }
    ("msgs/1.blk".to_owned(), content)
}

/// A server whose account may store 1 MB.
fn small_account(disk: &Arc<SimDisk>) -> Bench {
    let limits =
        AccountLimits { max_storage: 1_000_000, max_memory: 1_000_000, ..AccountLimits::UNLIMITED };
    Bench::with(disk.clone(), settings(), &[("$G", tiers(limits))])
}

/// The state of `S` without its bytes, which depend on the storage, and all its messages.
fn contents(bench: &mut Bench) -> (Value, Vec<Value>) {
    let mut state = bench.api("STREAM.INFO.S", r#"{"deleted_details":true}"#)["state"].take();
    state["bytes"] = Value::Null;
    let get = |seq| bench.api("STREAM.MSG.GET.S", &format!(r#"{{"seq":{seq}}}"#))["message"].take();
    let messages = (1..=state["last_seq"].as_u64().expect("a stream")).map(get).collect();
    (state, messages)
}

#[test]
fn tar_backups_of_the_go_server_restore_to_the_same_state_with_or_without_index_db() {
    for kind in ["plain", "s2", "chacha", "aes-s2"] {
        let read = |name| std::fs::read(format!("tests/data/snapshots/{kind}/{name}")).expect(name);
        let expected: Value = serde_json::from_slice(&read("state.json")).expect("JSON");
        let mut files = files_of(&read("archive.s2"));
        files.retain(|(name, _)| name != "msgs/index.db");

        for archive in [read("archive.s2"), packed(&files)] {
            let mut bench = Bench::new();
            let restored = bench.restore("S", REQUEST, &archive);
            assert_eq!(code(&restored), 0, "{kind}: {restored}");
            let info = bench.api("STREAM.INFO.S", r#"{"deleted_details":true}"#);
            assert_eq!(
                ["messages", "bytes", "first_seq", "last_seq", "deleted"]
                    .map(|it| &info["state"][it]),
                ["Msgs", "Bytes", "First", "Last", "Deleted"].map(|it| &expected[it]),
                "{kind}"
            );
            let last_time = Timestamp::from_nanos(expected["LastTs"].as_i64().expect("a time"));
            assert_eq!(info["state"]["last_ts"], json!(last_time), "{kind}");
            assert_eq!(bench.api("CONSUMER.INFO.S.dlc", "")["num_ack_pending"], 6, "{kind}");
        }
    }
}

#[test]
#[ignore = "long"]
fn tar_backup_restores_the_same_stream_state_after_random_removals() {
    let limits = [
        "",
        r#","max_msgs":6"#,
        r#","max_msgs":6,"discard":"new""#,
        r#","max_msgs_per_subject":2,"max_msgs":5"#,
        r#","first_seq":9,"compression":"s2""#,
    ];
    let mut differences = Vec::new();
    for (seed, limits) in (0..40).zip(limits.into_iter().cycle()) {
        let mut random = Random::new(seed + 1);
        let mut bench = Bench::with_archives(Arc::new(SimDisk::new(seed)));
        let config = format!(r#","subjects":["s.*"]{limits}"#);
        bench.create("S", &config);
        for step in 0..seed / 5 * 5 {
            let (seq, subject) =
                (1 + random.next() % (step + 1), format!("s.{}", random.next() % 4));
            let mut call = |call: &str, body: Value| _ = bench.api(call, &body.to_string());
            match random.next() % 20 {
                0 => call("STREAM.PURGE.S", json!({})),
                1 => call("STREAM.PURGE.S", json!({ "filter": subject })),
                2 => call("STREAM.PURGE.S", json!({ "keep": 2 })),
                3..8 => {
                    call("STREAM.MSG.DELETE.S", json!({ "seq": seq, "no_erase": step % 2 == 0 }))
                }
                _ => _ = bench.request(&subject, "text"),
            }
            bench.after(1);
        }
        if seed % 7 == 6 {
            bench.api("STREAM.PURGE.S", "");
        }
        let (mut before, (_, archive)) = (contents(&mut bench), bench.snapshot("S", ""));

        for storage in ["file", "memory"] {
            bench.api("STREAM.DELETE.S", "");
            let request = format!(r#"{{"config":{{"name":"S","storage":"{storage}"{config}}}}}"#);
            let restored = bench.restore("S", &request, &archive);
            assert_eq!(code(&restored), 0, "seed {seed}, {storage}: {restored}");
            let after = contents(&mut bench);
            if seed < 5 {
                // The stream never had a message, so it has no time to keep.
                before.0["last_ts"] = after.0["last_ts"].clone();
            }
            if after != before {
                differences.push(format!("seed {seed}, {storage}: {} for {}", after.0, before.0));
            }
            let used = bench.api("INFO", "")[storage.replace("file", "storage")].take();
            assert_eq!(used, restored["state"]["bytes"], "seed {seed}, {storage}");
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

/// The Go server writes the index into the archive after the blocks, and the stream keeps changing
/// in between.
#[test]
fn restoring_a_tar_whose_index_is_newer_than_its_blocks_keeps_the_archived_value() {
    let mut bench = Bench::with_archives(Arc::new(SimDisk::new(1)));
    bench.create("S", r#","max_msgs_per_subject":1"#);
    let [_, mut files, mut later] = [(); 3].map(|()| {
        bench.request("S", "value");
        files_of(&bench.snapshot("S", "").1)
    });
    assert_eq!(files.pop().expect("a file").0, "msgs/index.db");
    files.extend(later.pop());

    let request = r#"{"config":{"name":"S","max_msgs_per_subject":1}}"#;
    let state = &Bench::new().restore("S", request, &packed(&files))["state"];
    assert_eq!([&state["messages"], &state["first_seq"], &state["last_seq"]], [1, 2, 3]);
}

#[test]
fn counts_in_an_archived_index_are_not_trusted() {
    let span = (1 << 24) - 1;
    let blocks = (1..=2).map(|index: u32| IndexedBlock {
        index,
        bytes: 1 << 49,
        first_seq: u64::from(index - 1) * span + 1,
        last_seq: u64::from(index) * span,
        ..IndexedBlock::default()
    });
    let index = IndexFile {
        messages: 2 * span,
        bytes: 1 << 50,
        first_seq: 1,
        last_seq: 2 * span,
        blocks: blocks.collect(),
        last_block: 2,
        ..IndexFile::default()
    };
    let mut index = index.encode();
    index.extend(NamedHash::new("S").sum(&index));
    let empty = ("msgs/2.blk".to_owned(), Vec::new());
    let archive = forged(vec![block(1..=2, b""), empty, ("msgs/index.db".to_owned(), index)]);

    let disk = Arc::new(SimDisk::new(1));
    let mut bench = small_account(&disk);
    assert_eq!(bench.restore("S", REQUEST, &archive)["state"]["messages"], 2);
    assert_eq!(bench.api("INFO", "")["storage"], 62);
    bench.engine.stop(bench.now, &mut bench.world);
    assert_eq!(small_account(&disk).api("INFO", "")["storage"], 62);
}

#[test]
fn a_damaged_record_is_left_out_with_a_warning() {
    let mut damaged = block(1..=3, b"123456789");
    damaged.1[40 + 25] ^= 1;
    let mut bench = Bench::new();
    assert_eq!(bench.restore("S", REQUEST, &forged(vec![damaged]))["state"]["messages"], 2);
    assert!(bench.world.log.iter().any(|line| line.contains("damaged records")));
}

#[test]
#[ignore = "long"]
fn restore_upload_cannot_exceed_the_accounts_storage_limit() {
    let (name, large) = block(1..=12, &[0; 100_000]);
    let squeezed = (name.clone(), compress_block(&large).expect("a block"));
    let consumer = br#"{"Created":"2020-01-01T00:00:00Z","Name":"c"}"#.to_vec();
    let consumer = ("obs/c/meta.inf".to_owned(), consumer);
    let zeros = |name: &str, mebibytes: usize| (name.to_owned(), vec![0; mebibytes << 20]);
    let (stream, text) = (state(12, 1, 12, ""), "x".repeat(100_000));
    let mut entries = vec![("state.json", 0, "", stream.as_str())];
    entries.extend((1..=12).map(|sequence| ("S", sequence, "", text.as_str())));

    let disk = Arc::new(SimDisk::new(1));
    let mut bench = small_account(&disk);
    for (what, archive, expected) in [
        ("records", forged(vec![(name, large)]), 10047),
        ("compressed records", forged(vec![squeezed]), 10062),
        ("gaps", forged(vec![block((1..2_500).map(|n| n << 20), b"")]), 10047),
        ("an index", forged(vec![zeros("msgs/index.db", 10)]), 10047),
        ("a consumer's state", forged(vec![consumer, zeros("obs/c/o.dat", 3)]), 10047),
        ("messages that displace each other", backup(&entries, true), 10047),
        ("an announcement", announcing(64 << 20), 10047),
    ] {
        let response = bench.restore("S", r#"{"config":{"name":"S","max_msgs":1}}"#, &archive);
        assert_eq!(code(&response), expected, "{what}: {response}");
        assert_eq!((leftovers(&disk), &bench.api("INFO", "")["storage"]), (0, &0.into()), "{what}");
    }
}

/// The start of a backup whose `state.json` has this size.
fn announcing(payload_len: u64) -> Vec<u8> {
    let mut plain = MAGIC.to_vec();
    let name = b"state.json".to_vec();
    EntryHeader { name, payload_len, ..EntryHeader::default() }.encode(&mut plain);
    compressed(&plain)
}

#[test]
fn only_one_restore_upload_at_a_time_may_exceed_the_accounts_memory_limit() {
    let mut bench = small_account(&Arc::new(SimDisk::new(1)));
    let archive = announcing(4 << 20);
    let first = bench.start_restore("S", REQUEST);
    bench.chunk(&first, &archive);
    assert_eq!(code(&bench.restore("S", REQUEST, &archive)), 10047);
    assert!(bench.chunk(&first, b"").contains("unexpected EOF"));
}
