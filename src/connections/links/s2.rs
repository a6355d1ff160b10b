//! The compression layer between a connection's socket and its protocol. Routes and leafnodes that
//! have negotiated compression exchange S2 frames.
//!
//! Each flush is encoded as complete blocks, so that no output is held back. Input is decompressed
//! one block at a time, as fast as the protocol consumes it. Compressors are thread-local, and an
//! idle connection keeps no buffer.

use bytes::Bytes;
use cluster_links::compression::Mode;
use eventloop::{Chunk, CloseReason, Decoded, Framer, Layer, LayerError, Staged};
use jetstream_util::s2::{
    COMPRESSED, FrameDecoder, FrameError, PLAIN, STREAM_IDENTIFIER, chunk_header,
};
use minlz::s2::Encoder;
use nats_core::peers::compression::CompressionLevel;
use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The largest uncompressed size of a sent block.
const BLOCK_BYTES: usize = 256 * 1024;
/// Shorter blocks are not worth compressing.
const PLAIN_BYTES: usize = 32;

thread_local! {
    static ENCODER: RefCell<Encoder> = RefCell::new(Encoder::new());
}

/// How many more bytes a connection may decompress. A few hundred bytes can expand to megabytes, so
/// a peer gets a small budget before its login. The protocol and the layer share the budget, on one
/// thread.
#[derive(Clone)]
pub struct InputBudget(Arc<AtomicU64>);

impl InputBudget {
    /// A budget that never runs out.
    pub fn unlimited() -> InputBudget {
        InputBudget(Arc::new(AtomicU64::new(u64::MAX)))
    }

    /// Sets the remaining budget.
    pub fn set(&self, bytes: u64) {
        self.0.store(bytes, Ordering::Relaxed);
    }
}

/// The S2 compression layer of one connection.
pub struct Compression {
    level: CompressionLevel,
    budget: InputBudget,
    /// Bytes to send uncompressed before everything else.
    first: Vec<u8>,
    /// The next flush is sent uncompressed.
    spares_one: bool,
    begun: bool,
    /// Received bytes; those from `at` on are not yet decompressed.
    input: Vec<u8>,
    at: usize,
    decoder: FrameDecoder,
    /// Decompressed bytes; those from `given` on are not yet consumed.
    output: Vec<u8>,
    given: usize,
}

impl Compression {
    /// Creates a layer that sends `first` uncompressed and everything after it at `level`.
    pub fn new(level: CompressionLevel, first: Vec<u8>) -> Compression {
        Compression {
            level,
            budget: InputBudget::unlimited(),
            first,
            spares_one: false,
            begun: false,
            input: Vec::new(),
            at: 0,
            decoder: FrameDecoder::default(),
            output: Vec::new(),
            given: 0,
        }
    }

    /// Creates a layer to go beneath others. With `spares_one`, the next flush, which holds the
    /// output written so far, is not compressed.
    pub fn below(level: CompressionLevel, spares_one: bool) -> Compression {
        Compression { spares_one, ..Compression::new(level, Vec::new()) }
    }

    /// Makes input beyond `budget` an error.
    #[must_use]
    pub fn within(self, budget: InputBudget) -> Compression {
        Compression { budget, ..self }
    }

    /// Decompresses the next chunk. Returns `false` if the chunk is incomplete.
    fn unpack(&mut self) -> Result<bool, LayerError> {
        let rest = self.input.get(self.at..).unwrap_or_default();
        let mut budget = self.budget.0.load(Ordering::Relaxed);
        match self.decoder.decode(rest, &mut self.output, &mut budget) {
            Ok(Some(consumed)) => self.at += consumed,
            Ok(None) => return Ok(false),
            Err(FrameError::OverBudget) => {
                return Err(LayerError::Rejected("s2: too much input before login"));
            }
            Err(error) => return Err(LayerError::Decoder(Box::new(error))),
        }
        self.budget.set(budget);
        self.given = 0;
        Ok(true)
    }
}

impl Layer for Compression {
    fn decode(&mut self, buffer: &mut [u8], received: usize) -> Result<Decoded, LayerError> {
        self.input.extend_from_slice(buffer.get(..received).unwrap_or_default());
        let mut filled = 0;
        let mut more = true;
        while filled < buffer.len() {
            let ready = self.output.get(self.given..).unwrap_or_default();
            let room = buffer.get_mut(filled..).unwrap_or_default();
            let len = ready.len().min(room.len());
            room[..len].copy_from_slice(&ready[..len]);
            self.given += len;
            filled += len;
            if self.given == self.output.len() && !self.unpack()? {
                more = false;
                break;
            }
        }

        if !more {
            self.input.drain(..self.at);
            self.at = 0;
            if self.input.is_empty() {
                // An idle connection keeps no buffer.
                self.input = Vec::new();
                self.output = Vec::new();
                self.given = 0;
            }
        }
        Ok(Decoded { filled, more, responses: false, ended: false })
    }

    fn encode(&mut self, chunks: &mut Staged, recycle: &mut dyn FnMut(Vec<u8>)) {
        if self.spares_one && !chunks.iter().all(Chunk::is_empty) {
            self.spares_one = false;
            return;
        }

        let plain = std::mem::take(chunks);
        if !self.first.is_empty() {
            chunks.push(Chunk::Owned(std::mem::take(&mut self.first)));
        }
        if plain.iter().all(Chunk::is_empty) {
            return plain.into_iter().for_each(|chunk| chunk.recycle(recycle));
        }

        if !self.begun {
            self.begun = true;
            chunks.push(Chunk::copied(STREAM_IDENTIFIER));
        }
        let mode = self.level.get();
        if mode == Mode::Uncompressed {
            for chunk in plain {
                send_plain(chunk, chunks);
            }
            return;
        }

        let mut content = Vec::with_capacity(plain.iter().map(Chunk::len).sum());
        for chunk in plain {
            content.extend_from_slice(chunk.bytes());
            chunk.recycle(recycle);
        }
        let mut out = Vec::new();
        for block in content.chunks(BLOCK_BYTES) {
            let packed = pack(block, mode);
            let (kind, body) = match &packed {
                Some(packed) => (COMPRESSED, &packed[..]),
                None => (PLAIN, block),
            };
            out.extend_from_slice(&chunk_header(kind, body.len(), block));
            out.extend_from_slice(body);
        }
        chunks.push(Chunk::Owned(out));
    }

    /// Returns a stateless framer while the layer sends uncompressed blocks, which is the default
    /// for a leafnode with a short round-trip time to its hub. After the stream identifier, each
    /// such block is self-contained, so the thread that delivers a message can write it without
    /// waking the link's reactor.
    fn framer(&self) -> Option<Framer> {
        let frame: Framer = |chunks, _| {
            std::mem::take(chunks).into_iter().for_each(|chunk| send_plain(chunk, chunks));
        };
        (self.begun && self.level.get() == Mode::Uncompressed).then_some(frame)
    }

    fn close(&mut self, _reason: &CloseReason, _chunks: &mut Staged) {}
}

/// Compresses a block, if that makes it shorter.
fn pack(block: &[u8], mode: Mode) -> Option<Vec<u8>> {
    if block.len() < PLAIN_BYTES {
        return None;
    }
    let packed = ENCODER.with_borrow_mut(|encoder| match mode {
        Mode::Better => encoder.encode_better(block),
        Mode::Best => encoder.encode_best(block),
        _ => encoder.encode(block),
    });
    (packed.len() < block.len() - block.len() / 32).then_some(packed)
}

/// Prepends a frame header to a chunk, without copying the chunk.
fn send_plain(chunk: Chunk, out: &mut Staged) {
    if chunk.len() <= BLOCK_BYTES {
        if !chunk.is_empty() {
            out.push(Chunk::copied(&chunk_header(PLAIN, chunk.len(), chunk.bytes())));
            out.push(chunk);
        }
        return;
    }

    let whole = match chunk {
        Chunk::Owned(bytes) => Bytes::from(bytes),
        Chunk::Shared(bytes) => bytes,
        Chunk::Short(..) => Bytes::copy_from_slice(chunk.bytes()),
    };
    for start in (0..whole.len()).step_by(BLOCK_BYTES) {
        let block = whole.slice(start..whole.len().min(start + BLOCK_BYTES));
        out.push(Chunk::copied(&chunk_header(PLAIN, block.len(), &block)));
        out.push(Chunk::Shared(block));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(layer: &mut Compression, content: &[u8]) -> Vec<u8> {
        let (a, b) = content.split_at(content.len() / 3);
        let mut chunks = Staged::new();
        chunks.push(Chunk::Owned(a.to_vec()));
        chunks.push(Chunk::Shared(Bytes::copy_from_slice(b)));
        layer.encode(&mut chunks, &mut |_| {});
        chunks.iter().flat_map(|chunk| chunk.bytes().to_vec()).collect()
    }

    /// Reads through a small buffer, in pieces of `size`.
    fn decoded(bytes: &[u8], size: usize) -> Result<Vec<u8>, String> {
        let mut layer = Compression::new(CompressionLevel::new(Mode::Fast), Vec::new());
        let (mut buffer, mut out) = (vec![0; 1000], Vec::new());
        for piece in bytes.chunks(size) {
            buffer[..piece.len()].copy_from_slice(piece);
            let mut received = piece.len();
            loop {
                let step =
                    layer.decode(&mut buffer, received).map_err(|error| error.to_string())?;
                out.extend_from_slice(&buffer[..step.filled]);
                received = 0;
                if !step.more {
                    break;
                }
            }
        }
        assert_eq!(layer.input.capacity() + layer.output.capacity(), 0, "idle, it keeps nothing");
        Ok(out)
    }

    #[test]
    #[ignore = "long"]
    fn data_compressed_at_any_level_is_restored_wherever_the_input_is_split() {
        let text: Vec<u8> = (0..700_000_u32).flat_map(|n| (n / 7).to_le_bytes()).collect();
        for mode in [Mode::Uncompressed, Mode::Fast, Mode::Better, Mode::Best] {
            let mut layer = Compression::new(CompressionLevel::new(mode), Vec::new());
            let (short, long) = (b"PING\r\n", &text[..]);
            let mut bytes = encoded(&mut layer, short);
            bytes.extend(encoded(&mut layer, long));
            if mode != Mode::Uncompressed {
                assert!(bytes.len() < long.len() / 2, "{mode:?} packs");
            }
            for size in [1000, 997, 64] {
                let all = [&short[..], long].concat();
                assert!(decoded(&bytes, size) == Ok(all), "{mode:?} in pieces of {size}");
            }
        }
    }

    #[test]
    fn blocks_framed_by_other_threads_can_be_interleaved_with_the_layers_blocks() {
        let level = CompressionLevel::new(Mode::Uncompressed);
        let mut layer = Compression::new(level.clone(), Vec::new());
        assert!(layer.framer().is_none(), "the identifier comes first");
        let mut bytes = encoded(&mut layer, b"one");
        let mut chunks: Staged =
            [Chunk::copied(b" t"), Chunk::copied(b"wo ")].into_iter().collect();
        layer.framer().expect("a framer")(&mut chunks, &mut drop);
        bytes.extend(chunks.iter().flat_map(Chunk::bytes));
        level.set(Mode::Fast);
        assert!(layer.framer().is_none());
        bytes.extend(encoded(&mut layer, b"three"));
        assert_eq!(decoded(&bytes, 7), Ok(b"one two three".to_vec()));
    }

    #[test]
    fn corrupt_input_is_detected() {
        let bytes = encoded(
            &mut Compression::new(CompressionLevel::new(Mode::Fast), Vec::new()),
            &[7; 500],
        );
        for at in [0, 5, 14, 20] {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert!(decoded(&damaged, 100).is_err(), "at {at}");
        }
        assert!(decoded(b"\x01\x05\x00\x00....x", 100).is_err(), "it begins with its identifier");
        assert!(
            decoded(b"\xff\x06\x00\x00S2sTwO\x01\xff\xff\xff", 100).is_err(),
            "lengths are bounded"
        );
    }
}
