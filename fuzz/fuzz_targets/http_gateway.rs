//! Parses arbitrary bytes as a request to the HTTP gateway. No value from a request may inject
//! another NATS command, and the body must be the same however the input is split.
#![no_main]

use libfuzzer_sys::fuzz_target;
use nats_base::http::body::Body;
use nats_connections::http::request::{Action, Head};
use nats_connections::http::responder::{AwaitedEvent, Responder};

const MAX_BODY: u64 = 64;

/// Feeds the input in pieces of `piece` bytes. Returns the body, and the length of the input that
/// follows the body.
fn body(mut state: Body, input: &[u8], piece: usize) -> Option<(Vec<u8>, usize)> {
    let (mut body, mut used, mut arrived) = (Vec::new(), 0, 0);
    loop {
        arrived = input.len().min(arrived + piece);
        let mut rest = &input[used..arrived];
        let is_complete = state.read(&mut rest, &mut body, MAX_BODY).ok()?;
        used = arrived - rest.len();
        assert!(body.len() as u64 <= MAX_BODY);
        if is_complete || arrived == input.len() {
            return is_complete.then_some((body, input.len() - used));
        }
    }
}

/// Checks that a message produces exactly one response or one event, whatever header and payload
/// its publisher chooses.
fn check_responses(header: &[u8], payload: &[u8]) {
    let line = format!("HMSG a 1 {} {}\r\n", header.len(), header.len() + payload.len());
    for awaited in [AwaitedEvent::Reply, AwaitedEvent::MessageGet, AwaitedEvent::Events(true)] {
        let mut responder = Responder::default();
        responder.expect(awaited, 1);
        [line.as_bytes(), header, payload, b"\r\n"].iter().for_each(|part| responder.feed(part));
        let output = responder.take_output();
        if awaited == AwaitedEvent::Events(true) {
            assert_eq!(output.iter().filter(|byte| matches!(byte, b'\r' | b'\n')).count(), 2);
            continue;
        }
        let end = output.windows(4).position(|four| four == b"\r\n\r\n").expect("a head");
        let head = String::from_utf8_lossy(&output[..end]);
        let lengths: Vec<_> =
            head.lines().filter_map(|l| l.strip_prefix("Content-Length: ")).collect();
        assert_eq!(lengths, [(output.len() - end - 4).to_string()]);
    }
}

fuzz_target!(|data: &[u8]| {
    let (header, payload) = data.split_at(data.len() / 2);
    check_responses(&[b"NATS/1.0\r\n", header].concat(), payload);
    let Ok(Some((head, len))) = Head::parse(data) else { return };
    let mut words = vec![&head.inbox_prefix];
    match &head.action {
        Action::Publish(subject) | Action::Request(subject) | Action::WriteKey(subject) => {
            words.push(subject)
        }
        Action::ReadKey { bucket, key } => words.extend([bucket, key]),
        Action::Subscribe { subject, queue } => words.extend(queue.iter().chain([subject])),
        Action::Preflight(names) => assert!(!names.contains(['\r', '\n'])),
    }
    assert!(words.iter().all(|word| !word.is_empty() && word.bytes().all(|byte| byte > b' ')));
    assert_eq!(body(head.body, &data[len..], 1), body(head.body, &data[len..], data.len()));
});
