//! Checks that compressed data from a peer decompresses to the same bytes however it is split, and
//! that invalid data is refused without using much memory. Data that this server compresses must
//! decompress to the original.

#![no_main]

use cluster_links::compression::Mode;
use eventloop::{Chunk, Layer, Staged};
use libfuzzer_sys::fuzz_target;
use nats_connections::links::s2::Compression;
use nats_core::peers::compression::CompressionLevel;

fn unpack<'a>(pieces: impl IntoIterator<Item = &'a [u8]>) -> Result<Vec<u8>, String> {
    let mut layer = Compression::new(CompressionLevel::new(Mode::Fast), Vec::new());
    let (mut out, mut buffer) = (Vec::new(), vec![0; 64 * 1024]);
    for piece in pieces {
        buffer[..piece.len()].copy_from_slice(piece);
        let mut decoded =
            layer.decode(&mut buffer, piece.len()).map_err(|error| error.to_string())?;
        out.extend_from_slice(&buffer[..decoded.filled]);
        while decoded.more {
            decoded = layer.decode(&mut buffer, 0).map_err(|error| error.to_string())?;
            out.extend_from_slice(&buffer[..decoded.filled]);
        }
    }
    Ok(out)
}

fuzz_target!(|data: &[u8]| {
    let [mode, size, stream @ ..] = data else { return };
    let stream = &stream[..stream.len().min(60_000)];
    if let Ok(whole) = unpack([stream]) {
        assert_eq!(unpack(stream.chunks(usize::from(*size) + 1)), Ok(whole));
    }
    let modes = [Mode::Uncompressed, Mode::Fast, Mode::Better, Mode::Best];
    let mut layer =
        Compression::new(CompressionLevel::new(modes[usize::from(*mode) % 4]), Vec::new());
    let mut chunks = Staged::new();
    chunks.push(Chunk::copied(&stream[..stream.len().min(16)]));
    chunks.push(Chunk::Owned(stream.to_vec()));
    layer.encode(&mut chunks, &mut |_| {});
    let packed: Vec<u8> = chunks.iter().flat_map(|chunk| chunk.bytes().to_vec()).collect();
    let expected = [&stream[..stream.len().min(16)], stream].concat();
    assert_eq!(unpack(packed.chunks(1000)), Ok(expected));
});
