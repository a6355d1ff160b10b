//! Checks that WebSocket frames give the same result however they are split and read, and that
//! protocol bytes which the server has framed are read back unchanged.
//!
//! The first input byte selects the negotiated options, and the second selects the length of the
//! pieces. The remaining bytes are the peer's data.

#![no_main]

use eventloop::{Chunk, CloseReason, Layer, Staged};
use libfuzzer_sys::fuzz_target;
use nats_connections::websocket::frames::{Frames, Framing};
use parser::websocket::{BINARY, Decoder, Event, FINAL, write_frame};

const MAX_MESSAGE_BYTES: u64 = 4096;

fuzz_target!(|data: &[u8]| {
    let [committed, piece, stream @ ..] = data else { return };
    let framing = Framing {
        masks: false,
        masked: committed & 1 != 0,
        deflate: committed & 2 != 0,
        browser: committed & 4 != 0,
        whole_when_compressed: committed & 8 != 0,
        max_message_bytes: MAX_MESSAGE_BYTES,
    };
    let whole = received(framing, stream, stream.len().max(1), 1 << 16);
    for (piece, room) in [(1, 7), (usize::from(*piece).max(1), 300)] {
        let cut = received(framing, stream, piece, room);
        if matches!((&cut.1, &whole.1), (Err(a), Err(b)) if is_damage(a) || is_damage(b)) {
            // How much output an inflater produces before it detects corruption depends on the size
            // of its output buffer.
            assert!(cut.0.starts_with(&whole.0) || whole.0.starts_with(&cut.0));
        } else {
            assert_eq!(cut, whole, "in pieces of {piece}");
        }
    }
    // Treat the same bytes as protocol output: frame them, and read them back.
    let mut sent = Vec::new();
    write_frame(&mut sent, FINAL | BINARY, stream, framing.masked.then_some([1, 2, 3, 4]));
    let (got, end, _) = received(framing, &sent, usize::from(*piece).max(1), 300);
    assert!(got == stream && end == Ok(false));
    if !framing.deflate {
        assert_eq!(replied(framing, stream, usize::from(*piece).max(1)), stream);
    }
});

fn is_damage(text: &str) -> bool {
    text.starts_with("flate: corrupt input")
}

/// Returns the bytes that the protocol receives, how the connection ends, and what the server then
/// sends to the peer.
fn received(
    framing: Framing,
    stream: &[u8],
    piece: usize,
    room: usize,
) -> (Vec<u8>, Result<bool, String>, Vec<u8>) {
    let mut frames = Frames::new(framing, Vec::new());
    let (mut all, mut end) = (Vec::new(), Ok(false));
    'pieces: for piece in stream.chunks(piece) {
        let mut buffer = vec![0; room.max(piece.len())];
        buffer[..piece.len()].copy_from_slice(piece);
        let mut len = piece.len();
        loop {
            match frames.decode(&mut buffer, len) {
                Ok(decoded) => {
                    all.extend_from_slice(&buffer[..decoded.filled]);
                    if decoded.ended {
                        end = Ok(true);
                        break 'pieces;
                    }
                    if !decoded.more {
                        break;
                    }
                    len = 0;
                }
                Err(error) => {
                    let text = error.to_string();
                    assert!(!text.is_empty());
                    end = Err(text);
                    break 'pieces;
                }
            }
        }
    }
    let mut last = Staged::new();
    frames.close(&CloseReason { code: 1000, reason: "Client Closed" }, &mut last);
    let goodbye: Vec<u8> = last.iter().flat_map(|chunk| chunk.bytes().to_vec()).collect();
    assert!(goodbye.len() <= 127);
    (all, end, goodbye)
}

/// Passes `bytes` to the framing layer in pieces, and returns the payload of the resulting frames.
fn replied(framing: Framing, bytes: &[u8], piece: usize) -> Vec<u8> {
    let mut frames = Frames::new(framing, Vec::new());
    let mut chunks: Staged =
        bytes.chunks(piece).map(|c| Chunk::Shared(c.to_vec().into())).collect();
    frames.encode(&mut chunks, &mut |_| {});
    let mut sent: Vec<u8> = chunks.iter().flat_map(|chunk| chunk.bytes().to_vec()).collect();
    let mut decoder = Decoder::new(false, false);
    let (mut pos, mut to) = (0, 0);
    loop {
        match decoder.next(&mut sent, &mut pos, to).expect("the server makes no mistake") {
            Some(Event::Data { len, .. }) => to += len,
            Some(_) => panic!("nobody asked"),
            None => break,
        }
    }
    sent.truncate(to);
    sent
}
