//! Checks that the link parser gives the same result however the bytes from another server are
//! split. Every returned slice must lie within the buffer, and the data carried over between reads
//! must be bounded. Parsed JSON must survive encoding and parsing unchanged.
//!
//! The first input byte selects the rules, and the second selects where the input is split. The
//! remaining bytes are the peer's data.

#![no_main]

use libfuzzer_sys::fuzz_target;
use parser::client::UNLIMITED_PAYLOAD;
use parser::link::{Info, LeafConnect, LinkKind, Op, ParseError, Parser, PeerConnect, Rules};

fuzz_target!(|data: &[u8]| {
    let [options, seed, stream @ ..] = data else { return };
    let kind = match options & 3 {
        0 => LinkKind::Route,
        1 => LinkKind::Gateway,
        _ => LinkKind::Leaf,
    };
    let rules = Rules {
        max_control_line: if options & 4 == 0 { 4096 } else { 24 },
        one_account: options & 8 != 0,
        origin_in_unsubscribe: options & 16 == 0,
        max_payload: if options & 32 == 0 { UNLIMITED_PAYLOAD } else { 16 },
        connect_pending: options & 64 != 0,
        info_before_connect: options & 128 != 0,
        kind,
    };
    let whole = run([stream], &rules);
    assert_eq!(whole, run(stream.chunks(1), &rules), "byte by byte");
    let size = usize::from(*seed) + 1;
    assert_eq!(whole, run(stream.chunks(size), &rules), "in pieces of {size}");
});

fn run<'a>(pieces: impl IntoIterator<Item = &'a [u8]>, rules: &Rules) -> Vec<String> {
    let mut rules = *rules;
    let mut parser = Parser::new();
    let mut carry = Vec::new();
    let mut events = Vec::new();
    for piece in pieces {
        carry.extend_from_slice(piece);
        let worth_it = carry.len() >= parser.wanted();
        let mut pos = 0;
        loop {
            match parser.next(&carry, &mut pos, &rules) {
                Ok(None) => break,
                Ok(Some(op)) => {
                    assert!(worth_it && pos <= carry.len());
                    rules.connect_pending &= !matches!(op, Op::Connect(_));
                    events.push(check(op, &carry));
                }
                Err(error) => {
                    assert!(worth_it);
                    events.push(match error {
                        ParseError::UnexpectedByte { state, .. } => format!("{state:?}"),
                        error => error.to_string(),
                    });
                    return events;
                }
            }
        }
        carry.drain(..pos);
        assert!(parser.wanted() > carry.len());
        if rules.max_payload != UNLIMITED_PAYLOAD {
            // The bound allows for a verb, blanks, an argument, a payload, and two line endings.
            let line = 8 + 2 * rules.max_control_line as usize + 2;
            assert!(carry.len() <= line + rules.max_payload as usize + 2, "carry is bounded");
        }
    }
    events
}

fn check(op: Op<'_>, buf: &[u8]) -> String {
    let inside = |slice: &[u8]| slice.is_empty() || buf.as_ptr_range().contains(&slice.as_ptr());
    match op {
        Op::Message(mut m) => {
            assert!(m.header_len as usize <= m.payload.len());
            assert_eq!(m.payload_crlf.strip_suffix(b"\r\n"), Some(m.payload));
            assert!(
                [m.origin, m.account, m.subject, m.reply, m.payload, m.arg].into_iter().all(inside)
            );
            assert!(!m.subject.is_empty() && m.queues.iter().all(|queue| inside(queue)));
            m.payload_start = 0;
            return format!("{m:?}");
        }
        Op::Subscribe(i) | Op::Unsubscribe(i) => {
            assert!([i.origin, i.account, i.subject, i.arg].into_iter().all(inside));
            assert!(!i.subject.is_empty());
        }
        Op::Info(json) => {
            if let Ok(info) = Info::decode(json) {
                assert_eq!(Info::decode(&info.encode()), Ok(info));
            }
        }
        Op::Connect(json) => {
            if let Ok(connect) = PeerConnect::decode(json) {
                assert_eq!(PeerConnect::decode(&connect.encode()), Ok(connect));
            }
            if let Ok(connect) = LeafConnect::decode(json) {
                assert_eq!(LeafConnect::decode(&connect.encode()), Ok(connect));
            }
        }
        _ => {}
    }
    format!("{op:?}")
}
