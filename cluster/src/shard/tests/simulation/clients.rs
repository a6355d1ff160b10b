//! The clients of a run, and what their histories must satisfy.
//!
//! | Stream | Clients | Checked |
//! |---|---|---|
//! | `LOG` | producers that repeat with ids, atomic batches, a consumer | each acknowledged message is there once, at its sequence; batches are whole; all is delivered |
//! | `KV` | compare-and-set, direct gets | successful writes of a key form one chain; a read returns a write |
//! | `QUEUE` | a producer, a consumer (work queue or interest) | all is delivered; nothing after its confirmed acknowledgement; empty at the end |
//! | `COPY` | mirrors or sources `LOG` | equals `LOG` at the end |
//!
//! At the end all replicas of a stream are equal in sequences, times, subjects and payloads.

use super::Coverage;
use crate::shard::tests::test_cluster::TestCluster;
use jetstream_api::message::Incoming;
use jetstream_util::random::Random;
use jetstream_util::time::Timestamp;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use xxhash_rust::xxh64::xxh64;

/// The outcomes that must occur at least once for the coverage to be complete.
pub(super) const OUTCOMES: [&str; 7] =
    ["acknowledged", "duplicate", "batch", "swapped", "wrong revision", "read", "redelivered"];
/// How long a client waits for a reply.
const TIMEOUT: Duration = Duration::from_millis(400);
const BATCH: u64 = 3;
const CONSUMED: [&str; 2] = ["LOG", "QUEUE"];

#[derive(Clone, Debug)]
enum Request {
    Publish { stream: &'static str, id: String },
    Batch(u64),
    Swap { key: u64, expected: u64, value: String },
    Read,
    Pull(&'static str),
    Ack { stream: &'static str, sequence: u64 },
}

#[derive(Default)]
struct History {
    /// Acknowledged payloads by sequence.
    stored: BTreeMap<u64, String>,
    delivered: BTreeMap<u64, String>,
    /// When the acknowledgement of a sequence was confirmed.
    confirmed: BTreeMap<u64, Timestamp>,
}

pub(super) struct Clients {
    random: Random,
    /// The subscriptions for replies, by server.
    inboxes: Vec<usize>,
    /// Every request with its time, by the number in its reply subject.
    requests: Vec<(Request, Timestamp)>,
    /// Publishes that have no reply yet, by id. The value is the stream and the time of the last
    /// attempt.
    unanswered: BTreeMap<String, (&'static str, Timestamp)>,
    histories: BTreeMap<&'static str, History>,
    /// For each key, a map from the sequence of each successful write to the revision that the
    /// write expected.
    swaps: BTreeMap<u64, BTreeMap<u64, u64>>,
    revisions: BTreeMap<u64, u64>,
    /// Every value that a write or a read has shown, by sequence.
    values: BTreeMap<u64, String>,
    last_pull: Timestamp,
    trace: u64,
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Records what a sequence holds, which must never change.
fn record(known: &mut BTreeMap<u64, String>, sequence: u64, payload: String) {
    let before = known.entry(sequence).or_insert_with(|| payload.clone());
    assert_eq!(*before, payload, "sequence {sequence} stands for two messages");
}

impl Clients {
    /// Creates the streams and consumers.
    pub(super) fn start(cluster: &mut TestCluster, in_memory: bool, mut random: Random) -> Clients {
        let storage = if in_memory { "memory" } else { "file" };
        let (hour, replicas) =
            (3_600_000_000_000_i64, if random.below(2) == 0 { cluster.servers() } else { 3 });
        let retention = ["workqueue", "interest"][random.below(2) as usize];
        let origin =
            [json!({ "mirror": { "name": "LOG" } }), json!({ "sources": [{ "name": "LOG" }] })];
        for (name, mut config) in [
            (
                "LOG",
                json!({ "subjects": ["LOG.>"], "duplicate_window": hour, "allow_atomic": true }),
            ),
            (
                "KV",
                json!({ "subjects": ["KV.>"], "max_msgs_per_subject": 1 + random.below(3), "allow_direct": true }),
            ),
            ("QUEUE", json!({ "subjects": ["QUEUE.>"], "retention": retention })),
            ("COPY", origin[random.below(2) as usize].clone()),
        ] {
            (config["name"], config["num_replicas"], config["storage"]) =
                (json!(name), json!(replicas), json!(storage));
            cluster.api(0, &format!("STREAM.CREATE.{name}"), &config.to_string());
        }
        for stream in CONSUMED {
            let config =
                json!({ "durable_name": "c", "ack_policy": "explicit", "ack_wait": 700_000_000 });
            let request = json!({ "stream_name": stream, "config": config });
            cluster.api(1, &format!("CONSUMER.DURABLE.CREATE.{stream}.c"), &request.to_string());
        }
        Clients {
            random,
            inboxes: (0..cluster.servers())
                .map(|server| cluster.subscribe(server, &format!("R.{server}.*")))
                .collect(),
            requests: Vec::new(),
            unanswered: BTreeMap::new(),
            histories: BTreeMap::new(),
            swaps: BTreeMap::new(),
            revisions: BTreeMap::new(),
            values: BTreeMap::new(),
            last_pull: cluster.now,
            trace: 0,
        }
    }

    /// A hash of all answers.
    pub(super) fn trace(&self) -> u64 {
        self.trace
    }

    fn any_server(&mut self, cluster: &TestCluster) -> Option<usize> {
        Some(self.random.below(cluster.servers() as u64) as usize)
            .filter(|server| cluster.runs(*server))
    }

    fn send(
        &mut self,
        cluster: &mut TestCluster,
        request: Request,
        subject: &str,
        header: &str,
        body: &str,
    ) {
        if let Some(server) = self.any_server(cluster) {
            self.send_at(cluster, server, request, (subject, header, body));
        }
    }

    fn send_at(
        &mut self,
        cluster: &mut TestCluster,
        server: usize,
        request: Request,
        message: (&str, &str, &str),
    ) {
        let (subject, header, body) = message;
        let header =
            if header.is_empty() { String::new() } else { format!("NATS/1.0\r\n{header}\r\n\r\n") };
        cluster.publish(
            server,
            subject,
            &format!("R.{server}.{}", self.requests.len()),
            &header,
            body,
        );
        self.requests.push((request, cluster.now));
    }

    /// Runs one round: takes the replies, repeats the unanswered requests and, if `produces` is
    /// set, sends new requests.
    pub(super) fn act(
        &mut self,
        cluster: &mut TestCluster,
        produces: bool,
        coverage: &mut Coverage,
    ) {
        for inbox in self.inboxes.clone() {
            for (to, response) in cluster.take_routed(inbox) {
                self.trace = xxh64(&response.payload, self.trace);
                let number: usize =
                    to.rsplit('.').next().and_then(|n| n.parse().ok()).expect("a number");
                if let Some(outcome) = self.replied(cluster, number, &response) {
                    *coverage.entry(outcome).or_default() += 1;
                }
            }
        }
        if produces {
            self.produce(cluster);
        }
        for (id, (stream, sent)) in self.unanswered.clone() {
            if cluster.now.saturating_since(sent) >= TIMEOUT {
                self.unanswered.insert(id.clone(), (stream, cluster.now));
                let (subject, header) =
                    (format!("{stream}.{}", id.len()), format!("Nats-Msg-Id: {id}"));
                self.send(
                    cluster,
                    Request::Publish { stream, id: id.clone() },
                    &subject,
                    &header,
                    &id,
                );
            }
        }
        if cluster.now.saturating_since(self.last_pull) >= Duration::from_millis(200) {
            self.last_pull = cluster.now;
            for stream in CONSUMED {
                let subject = format!("$JS.API.CONSUMER.MSG.NEXT.{stream}.c");
                self.send(
                    cluster,
                    Request::Pull(stream),
                    &subject,
                    "",
                    r#"{"batch":20,"expires":300000000}"#,
                );
            }
        }
    }

    fn produce(&mut self, cluster: &mut TestCluster) {
        let (number, key) = (self.requests.len() as u64, self.random.below(3));
        match self.random.below(10) {
            choice @ 0..=4 if self.unanswered.len() < 8 => {
                let stream = if choice < 3 { "LOG" } else { "QUEUE" };
                self.unanswered
                    .insert(format!("m{}", self.random.next()), (stream, Timestamp::ZERO));
            }
            5 => {
                let Some(server) = self.any_server(cluster) else { return };
                for place in 1..=BATCH {
                    let commit = if place == BATCH { "\r\nNats-Batch-Commit: 1" } else { "" };
                    let header =
                        format!("Nats-Batch-Id: b{number}\r\nNats-Batch-Sequence: {place}{commit}");
                    let body = format!("b{number}.{place}");
                    self.send_at(
                        cluster,
                        server,
                        Request::Batch(number),
                        ("LOG.batch", &header, &body),
                    );
                }
            }
            6..=8 => {
                // Two clients race for the key.
                for client in 0..2 {
                    let (expected, value) = (
                        self.revisions.get(&key).copied().unwrap_or(0),
                        format!("v{number}.{client}"),
                    );
                    let header = format!("Nats-Expected-Last-Subject-Sequence: {expected}");
                    let request = Request::Swap { key, expected, value: value.clone() };
                    self.send(cluster, request, &format!("KV.{key}"), &header, &value);
                }
            }
            _ => self.send(
                cluster,
                Request::Read,
                &format!("$JS.API.DIRECT.GET.KV.KV.{key}"),
                "",
                "",
            ),
        }
    }

    fn replied(
        &mut self,
        cluster: &mut TestCluster,
        number: usize,
        response: &Incoming,
    ) -> Option<&'static str> {
        let (request, sent) = self.requests[number].clone();
        let json: Value = serde_json::from_slice(&response.payload).unwrap_or_default();
        let sequence = if json["error"].is_null() { json["seq"].as_u64() } else { None };
        match request {
            Request::Publish { stream, id } => {
                record(
                    &mut self.histories.entry(stream).or_default().stored,
                    sequence?,
                    id.clone(),
                );
                self.unanswered.remove(&id);
                Some(if json["duplicate"] == true { "duplicate" } else { "acknowledged" })
            }
            Request::Batch(number) => {
                for place in 1..=BATCH {
                    let stored = &mut self.histories.entry("LOG").or_default().stored;
                    record(stored, sequence? - BATCH + place, format!("b{number}.{place}"));
                }
                Some("batch")
            }
            Request::Swap { key, expected, value } => {
                let Some(sequence) = sequence else {
                    let actual = json["error"]["description"]
                        .as_str()?
                        .strip_prefix("wrong last sequence: ")?;
                    self.revisions.insert(key, actual.parse().expect("a sequence"));
                    return Some("wrong revision");
                };
                record(&mut self.values, sequence, value);
                self.revisions.insert(key, sequence);
                let swaps = self.swaps.entry(key).or_default();
                swaps.insert(sequence, expected);
                for ((before, _), (after, expected)) in swaps.iter().zip(swaps.iter().skip(1)) {
                    assert!(
                        expected >= before,
                        "key {key}: write {after} expected {expected}, and missed write {before}"
                    );
                }
                Some("swapped")
            }
            Request::Read => {
                let sequence = jetstream_api::headers::value(&response.header, "Nats-Sequence")?;
                record(
                    &mut self.values,
                    text(sequence).parse().expect("a sequence"),
                    text(&response.payload),
                );
                Some("read")
            }
            Request::Pull(_) if response.reply.is_empty() => None,
            Request::Pull(stream) => {
                let reply = text(&response.reply);
                let numbers: Vec<u64> =
                    reply.rsplit('.').map_while(|token| token.parse().ok()).collect();
                let (sequence, deliveries) = (numbers[3], numbers[4]);
                let history = self.histories.entry(stream).or_default();
                let is_done =
                    history.confirmed.get(&sequence).is_some_and(|confirmed| *confirmed < sent);
                assert!(
                    !is_done,
                    "{stream}: {sequence} is delivered after its acknowledgement was confirmed"
                );
                record(&mut history.delivered, sequence, text(&response.payload));
                if self.random.below(10) > 0 {
                    self.send(cluster, Request::Ack { stream, sequence }, &reply, "", "+ACK");
                }
                (deliveries > 1).then_some("redelivered")
            }
            Request::Ack { stream, sequence } => {
                self.histories
                    .entry(stream)
                    .or_default()
                    .confirmed
                    .entry(sequence)
                    .or_insert(cluster.now);
                None
            }
        }
    }

    /// Panics if an acknowledged message is lost or duplicated. An error says what has not settled
    /// yet.
    pub(super) fn check_end(&mut self, cluster: &mut TestCluster) -> Result<(), String> {
        if let Some(id) = self.unanswered.keys().next() {
            return Err(format!("{id} has no acknowledgement"));
        }
        let log = cluster.common_content("LOG")?;
        let payloads: Vec<&String> = log.values().collect();
        assert_eq!(
            payloads.iter().collect::<BTreeSet<_>>().len(),
            log.len(),
            "a message is doubled: {log:?}"
        );
        for (at, payload) in
            payloads.iter().enumerate().filter(|(_, payload)| payload.starts_with('b'))
        {
            let (batch, place) = payload.split_once('.').expect("a place");
            let first =
                (at + 1).checked_sub(place.parse().expect("a number")).expect("a whole batch");
            let whole = (0..BATCH as usize)
                .all(|n| payloads.get(first + n) == Some(&&format!("{batch}.{}", n + 1)));
            assert!(whole, "batch {batch} is torn: {log:?}");
        }
        let history = self.histories.entry("LOG").or_default();
        for (sequence, payload) in history.stored.iter().chain(&history.delivered) {
            assert_eq!(log.get(sequence), Some(payload), "LOG has lost sequence {sequence}");
        }
        if let Some(sequence) =
            log.keys().find(|sequence| !history.delivered.contains_key(sequence))
        {
            return Err(format!("LOG: {sequence} is not delivered"));
        }
        let values = cluster.common_content("KV")?;
        for (key, swaps) in &self.swaps {
            let last = swaps.keys().last().expect("a write");
            assert!(values.range(last..).next().is_some(), "key {key} has lost write {last}");
        }
        values.into_iter().for_each(|(sequence, value)| record(&mut self.values, sequence, value));
        let history = self.histories.entry("QUEUE").or_default();
        if let Some(missing) =
            history.stored.iter().find(|(sequence, id)| history.delivered.get(sequence) != Some(id))
        {
            return Err(format!("QUEUE: {missing:?} is not delivered"));
        }
        let (queue, replica) = (cluster.common_content("QUEUE")?, cluster.common_content("COPY")?);
        if !queue.is_empty() {
            return Err(format!("QUEUE keeps {queue:?}"));
        }
        if !replica.values().eq(log.values()) {
            return Err(format!("COPY has {} of {} messages", replica.len(), log.len()));
        }
        Ok(())
    }
}
