use super::*;
use bytes::Bytes;
use parser::websocket::TEXT;

const KEY: Option<[u8; 4]> = Some([9, 8, 7, 6]);

fn framing() -> Framing {
    Framing { masked: true, max_message_bytes: 1 << 20, ..Framing::default() }
}

fn frames(framing: Framing) -> Frames {
    let mut frames = Frames::new(framing, b"101".to_vec());
    assert_eq!(sent(&mut frames, &[]), b"101");
    frames
}

/// Returns the wire bytes of a flush of these chunks.
fn sent(frames: &mut Frames, chunks: &[Chunk]) -> Vec<u8> {
    let mut staged: Staged = chunks.iter().map(|c| Chunk::Owned(c.bytes().to_vec())).collect();
    for (at, chunk) in chunks.iter().enumerate() {
        if let Chunk::Shared(bytes) = chunk {
            staged[at] = Chunk::Shared(bytes.clone());
        }
    }
    frames.encode(&mut staged, &mut |_| {});
    staged.iter().flat_map(|c| c.bytes().to_vec()).collect()
}

fn from_client(first: u8, payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    write_frame(&mut out, first, payload, KEY);
    out
}

fn deflated(payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    compress(std::iter::once(payload), &mut out);
    out
}

/// Reads a stream in pieces of `piece` bytes into a buffer of `room` bytes. Returns the bytes that
/// the protocol receives, and how the stream ended.
fn received(
    frames: &mut Frames,
    stream: &[u8],
    piece: usize,
    room: usize,
) -> (Vec<u8>, Result<bool, String>) {
    let mut all = Vec::new();
    for piece in stream.chunks(piece) {
        let mut buffer = vec![0; room.max(piece.len())];
        buffer[..piece.len()].copy_from_slice(piece);
        let mut len = piece.len();
        loop {
            let decoded = match frames.decode(&mut buffer, len) {
                Ok(decoded) => decoded,
                Err(error) => return (all, Err(error.to_string())),
            };
            all.extend_from_slice(&buffer[..decoded.filled]);
            if decoded.ended {
                return (all, Ok(true));
            }
            if !decoded.more {
                break;
            }
            len = 0;
        }
    }
    (all, Ok(false))
}

/// The payloads of the messages that the server sent, and how many frames they had.
fn messages(mut stream: Vec<u8>, deflate: bool) -> (Vec<u8>, Vec<usize>) {
    let (mut pos, mut sizes, mut all) = (0, Vec::new(), Vec::new());
    let mut decoder = Decoder::new(false, deflate);
    let mut message = Vec::new();
    loop {
        let at = pos;
        let event = decoder.next(&mut stream, &mut pos, at).expect("the server makes no mistake");
        let Some(Event::Data { len, compressed, last }) = event else { return (all, sizes) };
        sizes.push(len);
        message.extend_from_slice(&stream[at..at + len]);
        if last && compressed {
            let mut inflating = CompressedMessage::new(std::mem::take(&mut message), 1 << 30);
            let mut out = vec![0; 1 << 20];
            let n = inflating
                .read(&mut out, &mut (1 << 30))
                .expect("what was compressed can be inflated");
            assert!(inflating.is_ended());
            all.extend_from_slice(&out[..n]);
        } else if last {
            all.append(&mut message);
        }
    }
}

#[test]
fn messages_of_all_kinds_form_one_byte_stream_regardless_of_read_sizes() {
    let long: Vec<u8> = (0..30_000_u32).map(|n| (n / 7) as u8).collect();
    let packed = deflated(&long);
    let stream = [
        from_client(FINAL | TEXT, b"first "),
        from_client(FINAL | COMPRESSED | BINARY, &packed),
        from_client(FINAL | BINARY, b" second "),
        from_client(COMPRESSED | BINARY, &packed[..100]),
        from_client(FINAL | parser::websocket::PING, b"p"),
        from_client(CONTINUATION, &packed[100..200]),
        from_client(FINAL | CONTINUATION, &packed[200..]),
        from_client(FINAL | COMPRESSED | BINARY, &deflated(b" third")),
        from_client(FINAL | BINARY, b" last"),
    ]
    .concat();
    let expected = [b"first ", &long[..], b" second ", &long, b" third", b" last"].concat();
    for piece in [1, 7, 100, 1000, stream.len()] {
        for room in [3, 4096, 65_536] {
            let mut frames = frames(Framing { deflate: true, ..framing() });
            let got = received(&mut frames, &stream, piece, room);
            assert_eq!(got.1, Ok(false));
            assert!(got.0 == expected, "in pieces of {piece} with room for {room}");
            assert_eq!(sent(&mut frames, &[]), b"\x8a\x01p");
            assert!(frames.backlog.is_none() && frames.message.capacity() == 0);
        }
    }
}

#[test]
fn protocol_errors_are_reported_after_the_preceding_bytes() {
    let table: [(Vec<u8>, u16, &str); 3] = [
        (from_client(FINAL | CONTINUATION, b""), 1002, "invalid continuation frame"),
        (
            from_client(FINAL | COMPRESSED | BINARY, &[7; 9]),
            1007,
            "flate: corrupt input before offset 1",
        ),
        (
            from_client(FINAL | COMPRESSED | BINARY, &deflated(&vec![0; 2 << 20])),
            1009,
            "maximum payload exceeded",
        ),
    ];
    for (mistake, code, text) in table {
        let stream = [from_client(FINAL | BINARY, b"PING\r\n"), mistake].concat();
        let mut frames = frames(Framing { deflate: true, ..framing() });
        let (data, end) = received(&mut frames, &stream, stream.len(), 65_536);
        assert!(data.starts_with(b"PING\r\n"), "{text}");
        assert_eq!(end, Err(text.to_owned()));
        let mut last = Staged::new();
        frames.close(&CloseReason { code: 1001, reason: "Read Error" }, &mut last);
        let payload = [code.to_be_bytes().as_slice(), text.as_bytes()].concat();
        assert_eq!(last[0].bytes()[2..], payload);
    }
}

#[test]
fn the_size_limit_applies_to_a_fragmented_compressed_message() {
    let mut frames = frames(Framing { deflate: true, max_message_bytes: 1000, ..framing() });
    let mut stream = from_client(COMPRESSED | BINARY, &[0; 600]);
    stream.extend(from_client(CONTINUATION, &[0; 600]));
    let got = received(&mut frames, &stream, 100, 4096);
    assert_eq!(got, (Vec::new(), Err("maximum payload exceeded".to_owned())));
}

#[test]
fn a_close_frame_is_answered_once_and_nothing_is_sent_after_it() {
    let mut frames = frames(framing());
    let mut stream = from_client(FINAL | BINARY, b"PONG\r\n");
    stream.extend(from_client(FINAL | CLOSE, b"\x03\xe8bye"));
    stream.extend(from_client(FINAL | BINARY, b"too late"));
    assert_eq!(received(&mut frames, &stream, stream.len(), 100), (b"PONG\r\n".to_vec(), Ok(true)));
    let mut last = Staged::new();
    frames.close(&CloseReason { code: 1000, reason: "Client Closed" }, &mut last);
    assert_eq!(last[0].bytes(), b"\x88\x05\x03\xe8bye");
    assert_eq!(sent(&mut frames, &[Chunk::Owned(b"MSG".to_vec())]), b"");
}

#[test]
fn pending_pongs_are_bounded_during_a_ping_flood() {
    let mut frames = frames(framing());
    let stream = from_client(FINAL | parser::websocket::PING, &[b'p'; 125]).repeat(10_000);
    assert_eq!(received(&mut frames, &stream, 60_000, 60_000).1, Ok(false));
    let pongs = sent(&mut frames, &[]);
    assert!(!pongs.is_empty() && pongs.len() <= PONG_BYTES + 127, "{}", pongs.len());
}

#[test]
fn clients_get_one_frame_per_flush_and_browsers_get_small_frames() {
    let shared = Bytes::from(vec![b's'; 10_000]);
    let chunks = [
        Chunk::Owned(vec![b'a'; 3000]),
        Chunk::Shared(shared.clone()),
        Chunk::Owned(b"end".to_vec()),
    ];
    let whole: Vec<u8> = chunks.iter().flat_map(|c| c.bytes().to_vec()).collect();
    let (data, sizes) = messages(sent(&mut frames(framing()), &chunks), false);
    assert_eq!((data == whole, sizes), (true, vec![13_003]));
    let browser = Framing { browser: true, ..framing() };
    let (data, sizes) = messages(sent(&mut frames(browser), &chunks), false);
    assert_eq!((data == whole, sizes), (true, vec![4096, 4096, 4096, 715]));
    // Payload that is shared already is not copied.
    let mut staged: Staged = [Chunk::Shared(shared.clone())].into_iter().collect();
    frames(browser).encode(&mut staged, &mut |_| {});
    let referenced =
        |c: &&Chunk| matches!(c, Chunk::Shared(b) if shared.as_ptr_range().contains(&b.as_ptr()));
    assert_eq!(staged.iter().filter(referenced).count(), 3);
}

#[test]
fn compressed_flushes_are_split_into_frames_for_browsers_except_safari() {
    let mut state = 1_u64;
    let random: Vec<u8> = std::iter::repeat_with(|| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 56) as u8
    })
    .take(10_000)
    .collect();
    let chunks = [Chunk::Owned(random.clone())];
    let deflate = Framing { deflate: true, ..framing() };
    let sizes = |framing| {
        let (data, sizes) = messages(sent(&mut frames(framing), &chunks), true);
        assert!(data == random);
        sizes
    };
    assert_eq!(sizes(deflate).len(), 1);
    let browser = Framing { browser: true, ..deflate };
    let cut = sizes(browser);
    assert!(cut.len() > 1 && cut.iter().all(|size| *size <= 4096), "{cut:?}");
    assert_eq!(sizes(Framing { whole_when_compressed: true, ..browser }).len(), 1);
    let small = sent(&mut frames(deflate), &[Chunk::Owned(vec![b'x'; 64])]);
    assert_eq!(small[..2], [FINAL | BINARY, 64]);
}
