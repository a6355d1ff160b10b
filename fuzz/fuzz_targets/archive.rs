//! Checks that reading arbitrary bytes as an archive gives the same result however the input is
//! split, and that the messages are in ascending order. An archive that was written must be
//! readable again.
#![no_main]

use arbitrary::Arbitrary;
use jetstream::backup::{TarItem, TarReader};
use jetstream_store::file::archive::{ArchiveEvent, ArchiveReader, ArchiveWriter, Entry};
use jetstream_util::time::Timestamp;
use libfuzzer_sys::fuzz_target;

#[derive(Debug, Arbitrary)]
struct Input<'a> {
    noise: &'a [u8],
    entries: Vec<(String, &'a [u8])>,
    flips: Vec<(u16, u8)>,
    piece: u16,
}

/// Returns the files of an archive with their content, up to the end of the archive or the first
/// error.
fn read(data: &[u8], piece: usize) -> (Vec<(String, Vec<u8>)>, bool) {
    let mut reader = ArchiveReader::default();
    let mut files: Vec<(String, Vec<u8>)> = Vec::new();
    for part in data.chunks(piece.max(1)) {
        reader.feed(part);
        loop {
            match reader.next_event() {
                Ok(Some(ArchiveEvent::Start { name, .. })) => files.push((name, Vec::new())),
                Ok(Some(ArchiveEvent::Content(bytes))) => {
                    files.last_mut().expect("it started").1.extend_from_slice(&bytes);
                }
                Ok(Some(ArchiveEvent::End)) => {}
                Ok(Some(ArchiveEvent::Finished)) => return (files, true),
                Ok(None) => break,
                Err(_) => return (files, false),
            }
        }
    }
    (files, false)
}

/// Reads the stream in a tar.
fn unpack(tar: &[u8], piece: usize) {
    let (mut reader, mut last) = (TarReader::default(), 0);
    for part in tar.chunks(piece.max(1)) {
        reader.feed(part);
        loop {
            match reader.next_item() {
                Ok(Some(TarItem::Message(message))) => {
                    assert!(message.sequence.get() > last);
                    last = message.sequence.get();
                }
                Ok(Some(_)) => {}
                Ok(None) => break,
                Err(_) => return,
            }
        }
    }
    let _ = reader.finish();
}

/// A tar that has the names of a stream's files, with the contents of the input.
fn with_known_names(input: &Input<'_>) -> Vec<u8> {
    let (mut writer, mut tar) = (ArchiveWriter::new(Timestamp::from_seconds(1)), Vec::new());
    for name in ["meta.inf", "obs/S/meta.inf"] {
        let content = br#"{"Created":"2020-01-01T00:00:00Z","Name":"S","name":"S"}"#;
        writer.entry(&Entry { name, content }, &mut tar);
    }
    let names = ["msgs/1.blk", "msgs/index.db", "obs/S/o.dat", "obs/c/meta.inf"];
    for (name, (_, content)) in names.into_iter().zip(&input.entries) {
        writer.entry(&Entry { name, content }, &mut tar);
    }
    writer.finish(&mut tar);
    tar
}

fuzz_target!(|input: Input<'_>| {
    let piece = usize::from(input.piece % 700);
    let mut writer = ArchiveWriter::new(Timestamp::from_nanos(1_700_000_000_123_456_789));
    let mut archive = Vec::new();
    let mut expected = Vec::new();
    for (name, content) in &input.entries {
        // An archive cannot contain an empty name, or a name with a zero byte.
        if name.is_empty() || name.contains('\0') {
            continue;
        }
        writer.entry(&Entry { name, content }, &mut archive);
        expected.push((name.clone(), content.to_vec()));
    }
    writer.finish(&mut archive);
    assert_eq!(read(&archive, piece), (expected, true));
    for (at, mask) in input.flips.iter().take(8) {
        let len = archive.len();
        archive[usize::from(*at) % len] ^= mask;
    }
    archive.extend_from_slice(input.noise);
    assert_eq!(read(&archive, piece), read(&archive, usize::MAX));
    assert_eq!(read(input.noise, piece), read(input.noise, usize::MAX));
    unpack(&archive, piece);
    unpack(&with_known_names(&input), piece);
});
