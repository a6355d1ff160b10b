//! The state that remains after a kill during publishing and consuming.
//!
//! `KILL_ROUNDS` in the environment asks for more rounds than the usual few.

use crate::{api, client, consumer, create, request, start};
use std::collections::{BTreeMap, BTreeSet};
use support::{Server, Wire};

const ROUNDS: usize = 4;
/// The number of messages in flight in a round.
const PUBLISHED: usize = 300;

/// The guarantees that the server has given so far.
#[derive(Default)]
struct Promises {
    /// Acknowledged publishes: their sequences and payloads.
    stored: BTreeMap<u64, String>,
    /// Sequences of messages whose acknowledgement was confirmed.
    confirmed: BTreeSet<u64>,
    /// Sequences of messages that were delivered.
    delivered: BTreeSet<u64>,
}

/// The stream sequence in the reply subject of a delivery.
fn sequence_of(reply: &str) -> u64 {
    reply.split('.').nth(5).and_then(|n| n.parse().ok()).expect("a sequence")
}

impl Promises {
    /// Handles the worker's next input: a message, which it acknowledges, or a confirmation.
    /// Returns `true` for a confirmation.
    fn work(&mut self, wire: &mut Wire) -> bool {
        let (line, body) = wire.message();
        let fields: Vec<&str> = line.split(' ').collect();
        if let Some(sequence) = fields[1].strip_prefix("confirmed.") {
            self.confirmed.insert(sequence.parse().expect("a sequence"));
            return true;
        }
        if line.starts_with("HMSG") {
            // The end of a pull request.
            return false;
        }
        let sequence = sequence_of(fields[3]);
        assert!(!self.confirmed.contains(&sequence), "{sequence} was confirmed: {line}");
        if let Some(stored) = self.stored.get(&sequence) {
            assert_eq!(body, stored.as_bytes(), "another message has sequence {sequence}");
        }
        self.delivered.insert(sequence);
        wire.try_send(format!("PUB {} confirmed.{sequence} 4\r\n+ACK\r\n", fields[3]));
        false
    }
}

fn worker(server: &Server) -> Wire {
    let mut wire = server.client("\"headers\":true");
    wire.send("SUB confirmed.* 2\r\nSUB got 3\r\n");
    wire.expect_nothing();
    wire
}

fn pull(wire: &mut Wire, batch: usize) {
    let body = format!(r#"{{"batch":{batch},"expires":15000000000}}"#);
    let len = body.len();
    wire.send(format!("PUB $JS.API.CONSUMER.MSG.NEXT.S.c got {len}\r\n{body}\r\n"));
}

fn kill_under_load(jetstream: &str) {
    let rounds = std::env::var("KILL_ROUNDS").ok().and_then(|n| n.parse().ok()).unwrap_or(ROUNDS);
    let store = tempfile::tempdir().expect("a directory");
    let mut promises = Promises::default();
    for round in 0..rounds {
        let mut server = start(store.path(), jetstream, "");
        let mut publisher = client(&server, "");
        if round == 0 {
            create(&mut publisher, "S", r#","allow_direct":true"#);
            consumer(&mut publisher, "S", "c", r#","ack_wait":1000000000"#);
        }
        let mut worker = worker(&server);
        pull(&mut worker, PUBLISHED);
        let messages: Vec<String> =
            (0..PUBLISHED).map(|number| format!("{round}.{number}")).collect();
        let commands =
            messages.iter().map(|body| format!("PUB S inbox {}\r\n{body}\r\n", body.len()));
        publisher.send(commands.collect::<String>());
        let (acknowledged, confirmed) = (20 + round * 37 % 200, 5 + round * 23 % 100);
        for body in messages.iter().take(acknowledged) {
            let (_, ack) = publisher.message();
            let ack: serde_json::Value = serde_json::from_slice(&ack).expect("JSON");
            let sequence = ack["seq"].as_u64().expect("a sequence");
            let before = promises.stored.insert(sequence, body.clone());
            assert_eq!(before, None, "sequence {sequence} was given out twice");
        }
        let mut count = 0;
        while count < confirmed {
            count += usize::from(promises.work(&mut worker));
        }
        server.signal("KILL");
        server.wait_for_exit();
    }
    let server = start(store.path(), jetstream, "");
    let mut wire = client(&server, "");
    for (sequence, body) in &promises.stored {
        let got = request(&mut wire, "$JS.API.DIRECT.GET.S", &format!(r#"{{"seq":{sequence}}}"#));
        assert!(got.ends_with(body.as_str()), "{sequence}: {got} instead of {body}");
    }
    // The consumer resumes where it was: every stored message is eventually delivered.
    let last = api(&mut wire, "STREAM.INFO.S", "")["state"]["last_seq"].as_u64().expect("a number");
    let mut worker = worker(&server);
    // Unconfirmed acknowledgements may still have taken effect. Those messages are not redelivered,
    // which the ack floor shows.
    while api(&mut wire, "CONSUMER.INFO.S.c", "")["ack_floor"]["stream_seq"].as_u64() != Some(last)
    {
        pull(&mut worker, 1);
        while !promises.work(&mut worker) {}
    }
    let missing = promises.stored.keys().find(|sequence| !promises.delivered.contains(sequence));
    assert_eq!(missing, None, "acknowledged, and never delivered");
}

#[test]
fn a_kill_loses_no_acknowledged_publish_and_redelivers_no_confirmed_ack() {
    kill_under_load("");
}
