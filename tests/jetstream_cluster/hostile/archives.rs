//! Forged uploads for a restore, in both formats.

use super::tenant::merged;
use super::values::{bytes, number, text};
use jetstream::backup::{EntryHeader, MAGIC};
use jetstream::consumer::store::codec;
use jetstream::consumer::store::state::ConsumerState;
use jetstream::store::file::archive::{ArchiveWriter, Entry};
use jetstream::store::file::compression::StreamEncoder;
use jetstream::store::file::record::{NamedHash, NewRecord, RecordKind};
use jetstream::types::SequencePair;
use jetstream::util::time::Timestamp;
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

/// The same as a tar archive of the stream's files, as servers before 2.15 make it.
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

fn compress(plain: &[u8]) -> Vec<u8> {
    let (mut encoder, mut compressed) = (StreamEncoder::default(), Vec::new());
    encoder.write(plain, &mut compressed);
    encoder.finish(&mut compressed);
    compressed
}
