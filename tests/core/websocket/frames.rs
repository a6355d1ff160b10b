//! Frames, compression and closing.

use crate::websocket::start;
use crate::websocket::wire::Client;
use flate2::Compression;
use flate2::write::DeflateEncoder;
use parser::websocket::{BINARY, CLOSE, COMPRESSED, CONTINUATION, FINAL, PING, PONG, TEXT};
use std::io::Write;
use support::Server;

const DEFLATE: &str = "Sec-WebSocket-Extensions: permessage-deflate; client_max_window_bits\r\n";
const BROWSER: &str = "User-Agent: Mozilla/5.0 (X11; Linux x86_64)\r\n";

fn deflated(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = DeflateEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(bytes).expect("compresses");
    encoder.flush().expect("compresses");
    let mut all = encoder.get_ref().clone();
    all.truncate(all.len() - 4);
    all
}

/// Bytes that do not compress.
fn random(len: usize) -> Vec<u8> {
    let mut state = 1_u64;
    let next = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 56) as u8
    };
    std::iter::repeat_with(next).take(len).collect()
}

#[test]
fn frame_boundaries_do_not_affect_protocol_parsing() {
    let server = start("compression: true", "");
    let mut client = Client::greeted(&server, DEFLATE, "");
    client.send("SUB a 1\r\nSUB b 2\r\nPUB a 1\r\nx\r\n");
    assert_eq!(client.expect_message("MSG a 1 1"), b"x");
    client.send_frame(TEXT, b"PUB a 5\r\n");
    client.send_frame(FINAL | PONG, b"unasked");
    client.send_frame(CONTINUATION, b"he");
    client.send_frame(FINAL | CONTINUATION, b"l");
    client.send_frame(FINAL | BINARY, b"lo\r");
    client.send_frame(FINAL | BINARY, b"\nPING\r\n");
    assert_eq!(client.expect_message("MSG a 1 5"), b"hello");
    client.until_pong();
    // The same input compressed, in one frame and in several.
    let batch = "PUB b 3\r\nabc\r\n".repeat(10);
    let message = deflated(batch.as_bytes());
    client.send_frame(FINAL | COMPRESSED | BINARY, &message);
    client.send_frame(COMPRESSED | BINARY, &message[..7]);
    client.send_frame(CONTINUATION, b"");
    client.send_frame(FINAL | CONTINUATION, &message[7..]);
    for _ in 0..20 {
        assert_eq!(client.expect_message("MSG b 2 3"), b"abc");
    }
    client.sync();
}

#[test]
fn pings_are_answered_with_their_payload() {
    let server = start("", "");
    let mut client = Client::greeted(&server, "", "");
    client.sync();
    for payload in [b"".as_slice(), b"still there?", &[7; 125]] {
        client.send_frame(FINAL | PING, payload);
        client.expect_pong(payload);
    }
}

#[test]
fn large_messages_are_delivered_to_browsers_and_other_clients() {
    let server = start("compression: true", "");
    let safari = "User-Agent: Mozilla/5.0 (Macintosh) Version/17 Safari/605\r\n";
    let body = random(900_000);
    for (headers, largest) in [
        (String::new(), usize::MAX),
        (BROWSER.to_owned(), 4096),
        (DEFLATE.to_owned(), usize::MAX),
        (format!("{DEFLATE}{BROWSER}"), 4096),
        (format!("{DEFLATE}{safari}"), usize::MAX),
    ] {
        let mut client = Client::greeted(&server, &headers, "");
        client.send("SUB big 1\r\n");
        let publication = [b"PUB big 900000\r\n".as_slice(), &body, b"\r\n"].concat();
        for piece in publication.chunks(70_000) {
            client.send(piece);
        }
        assert!(client.expect_message("MSG big 1 900000") == body, "{headers}");
        assert_eq!(client.compressed, headers.contains("deflate"), "{headers}");
        let sizes = client.frames.iter().copied();
        assert!(sizes.clone().max() <= Some(largest), "{headers}");
        assert_eq!(sizes.max() > Some(4096), largest > 4096, "{headers}");
    }
}

#[test]
fn protocol_errors_send_a_close_frame_after_the_pending_deliveries() {
    let server = start("", "debug: true\nhttp: \"127.0.0.1:-1\"");
    let mistakes: [(u8, &[u8], &str); 6] = [
        (FINAL | 0x20 | BINARY, b"", "RSV2 and RSV3 must be clear"),
        (
            FINAL | COMPRESSED | BINARY,
            b"",
            "compressed frame received without negotiated permessage-deflate",
        ),
        (FINAL | CONTINUATION, b"", "invalid continuation frame"),
        (FINAL | 3, b"", "unknown opcode 3"),
        (FINAL | CLOSE, b"\x03", "close frame payload cannot be 1 byte"),
        (FINAL | CLOSE, b"\x03\xed", "invalid close status code 1005"),
    ];
    for (first, payload, text) in mistakes {
        let mut client = Client::greeted(&server, "", "");
        client.send("SUB last 1\r\n");
        client.sync();
        let mut frames = Vec::new();
        for (first, payload) in
            [(FINAL | BINARY, b"PUB last 2\r\nok\r\n".as_slice()), (first, payload)]
        {
            parser::websocket::write_frame(&mut frames, first, payload, Some([1, 2, 3, 4]));
        }
        client.send_raw(&frames);
        let (lines, goodbye) = client.end();
        assert_eq!(lines, ["MSG last 1 2", "ok"], "{text}");
        assert_eq!(goodbye, Some((1002, text.to_owned())));
        server.wait_for_log(&format!("read error: {text}"));
    }
    let closed = server.wait_for_monitor("/connz?state=closed", |v| v["num_connections"] == 6);
    assert_eq!(closed["connections"][0]["reason"], "Read Error");
    let mut unmasked = Client::greeted(&server, "", "");
    unmasked.send_raw(b"\x82\x06PING\r\n");
    assert_eq!(unmasked.end().1, Some((1002, "mask bit missing".to_owned())));
}

#[test]
fn frame_masking_can_be_disabled_by_negotiation() {
    let server = start("", "");
    let mut client = Client::connect(&server, "Nats-No-Masking: true\r\n");
    client.send_raw(b"\x82\x14CONNECT {}\r\nPING\r\n");
    assert_eq!((client.line(), client.line()), ("+OK".to_owned(), "PONG".to_owned()));
}

#[test]
fn compressed_messages_are_bounded() {
    let server = start("compression: true", "max_payload: 4096\nmax_pending: 100000");
    let mut client = Client::greeted(&server, DEFLATE, "");
    let bomb = deflated(&vec![b'\n'; 1 << 20]);
    client.send_frame(FINAL | COMPRESSED | BINARY, &bomb);
    assert_eq!(client.end().1, Some((1009, "maximum payload exceeded".to_owned())));
    // A payload that is too large is refused like any other.
    let mut client = Client::greeted(&server, DEFLATE, "");
    let publication = format!("PUB a 4097\r\n{}\r\n", "x".repeat(4097));
    client.send_frame(FINAL | COMPRESSED | BINARY, &deflated(publication.as_bytes()));
    let (lines, goodbye) = client.end();
    assert_eq!(lines, ["-ERR 'Maximum Payload Violation'"]);
    assert_eq!(goodbye, Some((1009, "Maximum Message Payload Exceeded".to_owned())));
    // A message of the maximum size is accepted in a single WebSocket message.
    let mut client = Client::greeted(&server, DEFLATE, "");
    let publication = format!("SUB a 1\r\nPUB a 4096\r\n{}\r\n", "x".repeat(4096));
    client.send_frame(FINAL | COMPRESSED | BINARY, &deflated(publication.as_bytes()));
    assert_eq!(client.expect_message("MSG a 1 4096").len(), 4096);
    let damaged = [&[7; 20], &deflated(b"x")[..]].concat();
    client.send_frame(FINAL | COMPRESSED | BINARY, &damaged);
    assert_eq!(client.end().1.map(|(code, _)| code), Some(1007));
    server.wait_for_log("read error: flate: corrupt input");
}

#[test]
fn close_frames_are_answered() {
    let server = start("", "debug: true");
    for (code, reason) in [(1000, "bye"), (3000, ""), (4999, "own code")] {
        let mut client = Client::greeted(&server, "", "");
        client.close(code, reason);
        assert_eq!(client.end(), (Vec::new(), Some((code, reason.to_owned()))));
    }
    let mut client = Client::greeted(&server, "", "");
    client.send_frame(FINAL | CLOSE, b"");
    assert_eq!(client.end().1, Some((1005, String::new())));
    server.wait_for_log("Client connection closed: Client Closed");
}

fn goodbye(server: &Server, bytes: &str) -> (Vec<String>, Option<(u16, String)>) {
    let mut client = Client::connect(server, "");
    client.send(bytes);
    client.end()
}

#[test]
fn the_close_frame_carries_the_close_reason() {
    let server = start("", "authorization { token: t }\nmax_control_line: 512");
    let said = |code, text: &str| Some((code, text.to_owned()));
    let (lines, end) = goodbye(&server, "CONNECT {}\r\n");
    assert_eq!(lines, ["-ERR 'Authorization Violation'"]);
    assert_eq!(end, said(1008, "Authentication Failure"));
    let nonsense = "CONNECT {\"auth_token\":\"t\",\"verbose\":false}\r\nNONSENSE\r\n";
    let (lines, end) = goodbye(&server, nonsense);
    assert_eq!(lines, ["-ERR 'Unknown Protocol Operation'"]);
    assert_eq!(end, said(1002, "Protocol Violation"));
    let long =
        format!("CONNECT {{\"auth_token\":\"t\",\"verbose\":false}}\r\nSUB {}", "x".repeat(600));
    let (lines, end) = goodbye(&server, &long);
    assert_eq!(lines, ["-ERR 'maximum control line exceeded'"]);
    assert_eq!(end, said(1008, "Maximum Control Line Exceeded"));
}

#[test]
#[ignore = "long"]
fn a_stalled_reader_receives_all_frames_intact() {
    let server = start("compression: true", "");
    let body = random(100_000);
    for headers in [String::new(), DEFLATE.to_owned(), format!("{DEFLATE}{BROWSER}")] {
        let mut slow = Client::greeted(&server, &headers, "");
        slow.send("SUB much 1\r\n");
        slow.sync();
        let mut publisher = server.client("");
        // Send more than the socket buffers hold, so that frames are written partially.
        for n in 0..200 {
            publisher.send(format!("PUB much 100003\r\n{n:03}"));
            publisher.send(&body);
            publisher.send("\r\n");
            if n % 50 == 0 {
                publisher.sync();
                slow.send_frame(FINAL | PING, b"in between");
            }
        }
        publisher.sync();
        for n in 0..200 {
            let got = slow.expect_message("MSG much 1 100003");
            assert!(got[..3] == *format!("{n:03}").as_bytes() && got[3..] == body, "{n} {headers}");
        }
        slow.sync();
    }
}
