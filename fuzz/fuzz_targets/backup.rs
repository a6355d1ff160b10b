//! Checks that reading arbitrary bytes as the decompressed content of a backup gives the same
//! result however the input is split. Messages must be in ascending order and within the limits.
#![no_main]

use jetstream::backup::{BackupError, BackupItem, BackupReader, MAGIC};
use jetstream_store::file::compression::StreamEncoder;
use libfuzzer_sys::fuzz_target;

const MAX_MESSAGE_BYTES: u64 = 1024;

fn read(archive: &[u8], piece: usize) -> (Vec<BackupItem>, Result<(), BackupError>) {
    let (mut reader, mut items) = (BackupReader::new(MAX_MESSAGE_BYTES), Vec::new());
    for part in archive.chunks(piece.max(1)) {
        reader.feed(part);
        loop {
            match reader.next_item() {
                Ok(Some(item)) => items.push(item),
                Ok(None) => break,
                Err(error) => return (items, Err(error)),
            }
        }
    }
    (items, reader.check_end())
}

fuzz_target!(|input: (bool, u16, &[u8])| {
    let (is_one, piece, noise) = input;
    let (mut encoder, mut archive) = (StreamEncoder::default(), Vec::new());
    if is_one {
        encoder.write(MAGIC, &mut archive);
    }
    encoder.write(noise, &mut archive);
    encoder.finish(&mut archive);
    let whole = read(&archive, usize::MAX);
    assert_eq!(read(&archive, usize::from(piece)), whole);
    let mut last = 0;
    for item in &whole.0 {
        let BackupItem::Message(message) = item else { continue };
        assert!(message.sequence.get() > last);
        assert!(message.header.len() + message.payload.len() <= 1024);
        last = message.sequence.get();
    }
});
