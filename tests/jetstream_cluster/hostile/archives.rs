//! Forged uploads for a restore, in both formats.

use super::tenant::merged;
use super::values::{bytes, number, text};
use jetstream::backup::{EntryHeader, MAGIC};
use jetstream_api::types::SequencePair;
use jetstream_consumer::store::codec;
use jetstream_consumer::store::state::ConsumerState;
use jetstream_store::file::archive::{ArchiveWriter, Entry};
use jetstream_store::file::compression::{StreamEncoder, compress_block};
use jetstream_store::file::index_db::{IndexFile, IndexedBlock};
use jetstream_store::file::record::{NamedHash, NewRecord, RecordKind};
use jetstream_util::time::Timestamp;
use serde_json::{Value, json};

/// A backup with one consumer and one message.
pub fn backup(backup: &Value) -> Vec<u8> {
    let mut plain = MAGIC.to_vec();
    let mut put = |name: &str, place: &Value, payload: &Value| {
        let (header, payload) = (bytes(&text(&place["header"])), bytes(&text(payload)));
        let entry = EntryHeader {
            name: bytes(name),
            timestamp: number(&place["time"]).cast_signed(),
            sequence: number(&place["sequence"]),
            header_len: header.len() as u64,
            payload_len: payload.len() as u64,
        };
        entry.encode(&mut plain);
        plain.extend([header, payload].concat());
    };
    let message = &backup["message"];
    let range = json!({ "first_seq": message["sequence"], "last_seq": message["sequence"] });
    put("state.json", &Value::Null, &merged(range, &backup["state"]));
    put(
        &format!("consumers/{}", text(&backup["consumer_name"])),
        &Value::Null,
        &backup["consumer"],
    );
    put(&text(&message["subject"]), message, &json!("hostile"));
    put("", &Value::Null, &Value::Null);
    compress(&plain)
}

/// Builds the backup as a tar archive of the stream's files, as servers before 2.15 do.
pub fn tar(files: &Value) -> Vec<u8> {
    let (message, mut block) = (&files["message"], Vec::new());
    let record = NewRecord {
        seq: number(&message["sequence"]),
        timestamp: number(&message["time"]).cast_signed(),
        kind: RecordKind::Message,
        subject: &bytes(&text(&message["subject"])),
        header: &bytes(&text(&message["header"])),
        payload: b"hostile",
    };
    let index = number(&files["block"]) as u32;
    record.encode(&mut block, &NamedHash::for_block(&text(&files["stream"]["name"]), index));
    let pair = |key: &str| {
        let sequence = number(&files[key]);
        SequencePair { consumer: sequence.into(), stream: sequence.into() }
    };
    let (delivered, ack_floor) = (pair("delivered"), pair("ack_floor"));
    let state = ConsumerState { delivered, ack_floor, ..ConsumerState::default() };
    let consumer = format!("obs/{}/", text(&files["directory"]));
    let (mut writer, mut plain) = (ArchiveWriter::new(Timestamp::from_seconds(1)), Vec::new());
    for (directory, file, content) in [
        ("", "meta.inf", bytes(&text(&files["stream"]))),
        ("", "meta.sum", Vec::new()),
        ("msgs/", &format!("{index}.blk"), block),
        (&consumer, "meta.inf", bytes(&text(&files["consumer"]))),
        (&consumer, "meta.sum", Vec::new()),
        (&consumer, "o.dat", codec::encode(&state, Timestamp::ZERO)),
    ] {
        writer.entry(&Entry { name: &format!("{directory}{file}"), content: &content }, &mut plain);
    }
    writer.finish(&mut plain);
    compress(&plain)
}

/// Builds a tar of empty blocks, whose index claims the given `messages` and `bytes` for each
/// block. One real message follows, because opening a stream reads back to its last message.
pub fn indexed_tar(stream: &str, claims: &Value) -> Vec<u8> {
    let [count, messages, bytes] = ["blocks", "messages", "bytes"].map(|key| number(&claims[key]));
    let count = count.clamp(1, 6);
    // No server accepts a longer block.
    let messages = messages.min((1 << 24) - 1);
    let blocks = (0..count).map(|before| IndexedBlock {
        index: before as u32 + 1,
        bytes,
        first_seq: before * messages + 1,
        last_seq: (before + 1) * messages,
        ..IndexedBlock::default()
    });

    let (last_block, seq) = (count as u32 + 1, count * messages + 1);
    let (kind, mut real) = (RecordKind::Message, Vec::new());
    let record = NewRecord { seq, timestamp: 1, kind, subject: b"a", header: b"", payload: b"" };
    record.encode(&mut real, &NamedHash::for_block(stream, last_block));
    let last = IndexedBlock {
        index: last_block,
        bytes: real.len() as u64,
        first_seq: seq,
        last_seq: seq,
        ..IndexedBlock::default()
    };

    let index = IndexFile {
        messages: seq,
        bytes: bytes.wrapping_mul(count).wrapping_add(last.bytes),
        first_seq: 1,
        last_seq: seq,
        last_time: number(&claims["time"]).cast_signed(),
        blocks: blocks.chain([last]).collect(),
        last_block,
        last_checksum: *real.last_chunk().expect("a record ends with its checksum"),
        ..IndexFile::default()
    };
    let mut index = index.encode();
    index.extend(NamedHash::new(stream).sum(&index));

    let blocks = (1..=count).map(|number| (format!("msgs/{number}.blk"), Vec::new()));
    let rest = [(format!("msgs/{last_block}.blk"), real), ("msgs/index.db".to_owned(), index)];
    compress(&tar_of(stream, blocks.chain(rest)))
}

/// A small tar of messages that are larger than `bytes` together. The blocks are compressed once
/// more if `is_compressed`.
pub fn inflating_tar(stream: &str, bytes: u64, is_compressed: bool) -> Vec<u8> {
    let payload = &vec![0; 1_000_000];
    let blocks = (1..=bytes / 1_000_000 + 1).map(|seq| {
        let (kind, mut block) = (RecordKind::Message, Vec::new());
        let record = NewRecord { seq, timestamp: 1, kind, subject: b"a", header: b"", payload };
        record.encode(&mut block, &NamedHash::for_block(stream, seq as u32));
        if is_compressed {
            block = compress_block(&block).expect("a block");
        }
        (format!("msgs/{seq}.blk"), block)
    });
    compress(&tar_of(stream, blocks))
}

/// Returns the start of an upload that announces a `file` of 64 MiB, and contains all of that file
/// except its end.
pub fn unfinished(stream: &str, file: &str) -> Vec<u8> {
    const MEBIBYTES: usize = 64;
    let start = if file == "state.json" {
        let (mut plain, payload_len) = (MAGIC.to_vec(), (MEBIBYTES << 20) as u64);
        EntryHeader { name: file.into(), payload_len, ..EntryHeader::default() }.encode(&mut plain);
        plain
    } else {
        let consumer = br#"{"Created":"2020-01-01T00:00:00Z","Name":"c"}"#.to_vec();
        let files = [("obs/c/meta.inf", consumer), (file, vec![0; MEBIBYTES << 20])];
        let mut plain = tar_of(stream, files.into_iter().map(|(name, it)| (name.to_owned(), it)));
        plain.truncate(4_096);
        plain
    };
    [compress(&start), compress(&vec![0; 1 << 20]).repeat(MEBIBYTES - 1)].concat()
}

/// A tar of a stream's metadata and these files.
fn tar_of(stream: &str, files: impl Iterator<Item = (String, Vec<u8>)>) -> Vec<u8> {
    let meta = json!({ "Created": "2020-01-01T00:00:00Z", "name": stream }).to_string();
    let (mut writer, mut plain) = (ArchiveWriter::new(Timestamp::from_seconds(1)), Vec::new());
    writer.entry(&Entry { name: "meta.inf", content: meta.as_bytes() }, &mut plain);
    for (name, content) in files {
        writer.entry(&Entry { name: &name, content: &content }, &mut plain);
    }
    writer.finish(&mut plain);
    plain
}

fn compress(plain: &[u8]) -> Vec<u8> {
    let (mut encoder, mut compressed) = (StreamEncoder::default(), Vec::new());
    encoder.write(plain, &mut compressed);
    encoder.finish(&mut compressed);
    compressed
}
