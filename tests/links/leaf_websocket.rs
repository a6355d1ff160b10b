//! The frames of a leafnode connection over WebSocket.

use crate::topology::Topology;
use parser::websocket::{BINARY, FINAL, write_frame};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use support::{Wire, wait_until};

const HUB: &str = "start H websocket{compression: true} hub{compression: s2_fast}";
const NO_MASKING: &str = "Nats-No-Masking: true\r\n";
/// The bit of a frame's first byte that says that its payload is deflated.
const DEFLATED: u8 = 0x40;

/// The head of a request or response, without its empty line.
fn head(wire: &mut Wire) -> String {
    let lines = std::iter::repeat_with(|| wire.line()).take_while(|line| !line.is_empty());
    lines.map(|line| line + "\r\n").collect()
}

/// Connects to `H` as a leafnode, with more header lines. Returns the head of the response too.
fn upgrade(topology: &mut Topology, headers: &str) -> (Wire, String) {
    let mut wire = Wire::raw(topology.address("H.ws"));
    wire.send(format!(
        "GET /leafnode HTTP/1.1\r\nHost: hub\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
         Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n{headers}\r\n"
    ));
    let response = head(&mut wire);
    assert!(response.starts_with("HTTP/1.1 101"), "{response}");
    (wire, response)
}

/// The first byte and the payload of a frame that is not masked, and shorter than 64 KiB.
fn read_frame(wire: &mut Wire) -> (u8, Vec<u8>) {
    let start = wire.bytes(2);
    let length = match start[1] {
        short @ ..126 => short.into(),
        126 => wire.bytes(2).iter().fold(0, |length, byte| length << 8 | usize::from(*byte)),
        other => panic!("masked or too long: {other:#x}"),
    };
    (start[0], wire.bytes(length))
}

fn frame(text: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    write_frame(&mut bytes, FINAL | BINARY, text.as_bytes(), None);
    bytes
}

#[test]
fn the_first_info_offers_s2_compression_only_if_permessage_deflate_is_not_negotiated() {
    let deflate = "Sec-WebSocket-Extensions: permessage-deflate; server_no_context_takeover; \
                   client_no_context_takeover\r\n";
    let mut topology = Topology::default();
    topology.run(HUB);
    for (headers, offer) in [(deflate, None), ("", Some("s2_fast"))] {
        let (mut wire, response) = upgrade(&mut topology, headers);
        assert_eq!(response.contains("permessage-deflate"), offer.is_none());
        let (first, mut payload) = read_frame(&mut wire);
        assert_eq!(first, FINAL | BINARY | if offer.is_none() { DEFLATED } else { 0 });
        if offer.is_none() {
            // Append the end of the deflate block, which the sender omits, and an empty final
            // block.
            let whole = [&payload[..], b"\0\0\xff\xff\x01\0\0\xff\xff"].concat();
            payload.clear();
            flate2::read::DeflateDecoder::new(&whole[..]).read_to_end(&mut payload).expect("valid");
        }
        let json = payload.strip_prefix(b"INFO ").expect("an INFO");
        let info: serde_json::Value = serde_json::from_slice(json).expect("JSON");
        assert_eq!(info["compression"].as_str(), offer);
    }
}

#[test]
fn the_header_of_a_frame_may_be_split_over_two_s2_blocks() {
    let mut topology = Topology::default();
    topology.run(&format!("{HUB}\nclient a H\na> SUB foo 1"));
    let (mut wire, _) = upgrade(&mut topology, NO_MASKING);
    read_frame(&mut wire);
    wire.send(frame("INFO {\"server_id\":\"L\",\"compression\":\"s2_fast\"}\r\n"));
    // The hub has switched to S2 when it replies.
    wire.bytes(1);
    // An S2 decoder also reads Snappy framing.
    let mut blocks = snap::write::FrameEncoder::new(&wire.stream);
    let mut send = |bytes: &[u8]| blocks.write_all(bytes).and(blocks.flush()).expect("sends");
    let body = "x".repeat(150);
    let message = frame(&format!("LMSG foo 150\r\n{body}\r\n"));
    // This cut is between the two bytes of the length.
    let (start, rest) = message.split_at(3);
    send(&[&frame("CONNECT {\"name\":\"L\"}\r\n"), start].concat());
    topology.run("leafs H=1");
    send(rest);
    topology.run(&format!("a< MSG foo 1 150|{body}"));
}

/// The hub never receives the request to omit masking, so it would close a connection whose frames
/// are not masked.
#[test]
fn a_remote_with_ws_no_masking_still_masks_frames_if_the_hub_does_not_agree() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    listener.set_nonblocking(true).expect("non-blocking");
    let mut topology = Topology::default();
    topology.set("relay", listener.local_addr().expect("an address").to_string()).run(
        r#"start H websocket hub
        start L {leafnodes { remotes: [{ url: "ws://%relay", ws_no_masking: true }] }}"#,
    );
    let mut leaf = Wire::over(wait_until("a dial", || listener.accept().ok()).0);
    let request = head(&mut leaf);
    assert!(request.contains(NO_MASKING), "{request}");
    let mut hub = TcpStream::connect(topology.address("H.ws")).expect("connects");
    write!(hub, "{}\r\n", request.replace(NO_MASKING, "")).expect("sends");
    for ends in [[&leaf.stream, &hub], [&hub, &leaf.stream]] {
        let [mut from, mut to] = ends.map(|end| end.try_clone().expect("a socket"));
        std::thread::spawn(move || std::io::copy(&mut from, &mut to));
    }
    topology.run("sub s H foo\npub L foo => s");
}
