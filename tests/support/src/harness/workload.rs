//! Clients that keep working while servers stop and start, and a check of everything that was
//! confirmed to them.
//!
//! Two producers publish with message ids, one consumer acknowledges, and two clients increment a
//! key with compare-and-set. After a request without a reply a client connects to the next server.
//!
//! [`Workload::with_all_retentions`] adds an interest stream and a work queue. Their consumer
//! `worker` takes messages as they come. Their consumer `late` takes the second producer's messages
//! only at the end, so that the streams always hold unacknowledged messages between removed
//! messages.

use super::{Client, Cluster, eventually};
use data_encoding::BASE64;
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

const ATTEMPT: Duration = Duration::from_secs(2);
/// The pause between two operations of a client when there is one queue. The pause bounds the load,
/// and the amount of data to read back.
const PACE: Duration = Duration::from_millis(20);
const COUNTER: &str = "KV_COUNTER";
const KEY: &str = "$KV.COUNTER.n";
const PRODUCERS: [&str; 2] = ["a", "b"];

/// A stream with two producers. The subject of a message is `<stream>.<producer>`.
struct Queue {
    stream: &'static str,
    retention: &'static str,
    /// Each consumer with the producer whose messages it takes, or `*`.
    consumers: &'static [(&'static str, &'static str)],
}

const QUEUES: [Queue; 3] = [
    Queue { stream: "ORDERS", retention: "limits", consumers: &[("worker", "*")] },
    Queue { stream: "EVENTS", retention: "interest", consumers: &[("worker", "*"), ("late", "b")] },
    Queue { stream: "JOBS", retention: "workqueue", consumers: &[("worker", "a"), ("late", "b")] },
];

/// A stream and one of its consumers.
type Consumer = (&'static str, &'static str);

/// What the servers have confirmed.
#[derive(Default)]
struct History {
    /// For each stream, the payloads of the producers by their acknowledged sequences.
    published: BTreeMap<&'static str, BTreeMap<u64, String>>,
    /// Sequences whose acknowledgement was confirmed.
    consumed: BTreeMap<Consumer, BTreeSet<u64>>,
    /// The payloads that each consumer has got, by sequence.
    delivered: BTreeMap<Consumer, BTreeMap<u64, String>>,
    /// The values of the counter by their acknowledged revisions.
    counted: BTreeMap<u64, u64>,
    /// The cases of each rule that was broken.
    violations: BTreeMap<String, Vec<String>>,
}

impl History {
    fn violate(&mut self, rule: String, case: impl ToString) {
        self.violations.entry(rule).or_default().push(case.to_string());
    }
}

#[derive(Default)]
struct Shared {
    history: Mutex<History>,
    stops: AtomicBool,
}

impl Shared {
    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock()
    }
}

/// One operation of a client; `None` if the server has not answered as it should.
type Step = Box<dyn FnMut(&mut Client, &Shared) -> Option<()> + Send>;

/// See the module.
pub struct Workload {
    shared: Arc<Shared>,
    clients: Vec<JoinHandle<()>>,
    queues: &'static [Queue],
    replicas: usize,
}

impl Workload {
    /// Creates the streams and the consumer on all servers of the cluster, and starts the clients.
    pub fn start(cluster: &Cluster) -> Workload {
        Workload::start_with(cluster, &QUEUES[..1], cluster.nodes.len())
    }

    /// Like `start`, with an interest stream and a work queue, and with that many replicas.
    pub fn with_all_retentions(cluster: &Cluster, replicas: usize) -> Workload {
        Workload::start_with(cluster, &QUEUES, replicas)
    }

    fn start_with(cluster: &Cluster, queues: &'static [Queue], replicas: usize) -> Workload {
        Workload::spawn(cluster, Workload::create(cluster, queues, replicas), queues, replicas)
    }

    fn create(cluster: &Cluster, queues: &'static [Queue], replicas: usize) -> Vec<Step> {
        let mut client = cluster.client(0);
        create_stream(&mut client, COUNTER, KEY, "limits", replicas);
        let mut steps: Vec<Step> = vec![Box::new(increment), Box::new(increment)];
        for Queue { stream, retention, consumers } in queues {
            create_stream(&mut client, stream, &format!("{stream}.*"), retention, replicas);
            for (name, producer) in *consumers {
                let config = json!({ "durable_name": name, "filter_subject": format!("{stream}.{producer}"),
                    "deliver_policy": if *retention == "interest" { "new" } else { "all" },
                    "ack_policy": "explicit", "ack_wait": 3_000_000_000_u64 });
                client.create_consumer(stream, config);
                // Wait for all replicas of the consumer, because a Go replica drops the messages of
                // an interest stream until it has heard of the consumer.
                cluster.settled_peers(&format!("{stream}.{name}"), replicas);
            }
            steps.extend(PRODUCERS.map(|name| producer(stream, name)));
            steps.push(Box::new(|client, shared| consume((stream, "worker"), client, shared)));
        }
        steps
    }

    fn spawn(
        cluster: &Cluster,
        steps: Vec<Step>,
        queues: &'static [Queue],
        replicas: usize,
    ) -> Workload {
        let servers: Vec<SocketAddr> =
            cluster.nodes.iter().map(|n| n.client_port.address).collect();
        let shared = Arc::new(Shared::default());
        // Slow down as queues are added: a debug build must keep up with three times the clients
        // and groups.
        let pace = PACE * queues.len().pow(2) as u32;
        let clients = steps.into_iter().enumerate().map(|(first, step)| {
            let (servers, shared) = (servers.clone(), shared.clone());
            std::thread::spawn(move || run(&servers, first, pace, step, &shared))
        });
        Workload { clients: clients.collect(), shared, queues, replicas }
    }

    /// The names of the streams.
    pub fn streams(&self) -> impl Iterator<Item = &'static str> + use<> {
        self.queues.iter().map(|queue| queue.stream).chain([COUNTER])
    }

    fn consumers(&self) -> impl Iterator<Item = Consumer> + use<> {
        let of =
            |queue: &'static Queue| queue.consumers.iter().map(|(name, _)| (queue.stream, *name));
        self.queues.iter().flat_map(of)
    }

    /// The names of the streams and of their consumers (`S.c`).
    pub fn assets(&self) -> impl Iterator<Item = String> + use<> {
        let consumers = self.consumers().map(|(stream, name)| format!("{stream}.{name}"));
        self.streams().map(str::to_owned).chain(consumers)
    }

    /// Waits until every kind of client has had ten more operations confirmed.
    #[track_caller]
    pub fn wait_for_progress(&self) {
        let counts = || {
            let history = self.shared.history();
            let of_queue = |queue: &Queue| {
                let consumed = history.consumed.get(&(queue.stream, "worker"));
                [
                    history.published.get(queue.stream).map_or(0, BTreeMap::len),
                    consumed.map_or(0, BTreeSet::len),
                ]
            };
            self.queues.iter().flat_map(of_queue).chain([history.counted.len()]).collect::<Vec<_>>()
        };
        let before = counts();
        eventually("progress of producers, consumers and counter", || {
            let now = counts();
            let is_ahead = now.iter().zip(&before).all(|(now, before)| *now >= before + 10);
            if is_ahead { Ok(()) } else { Err(format!("{now:?} after {before:?}")) }
        });
    }

    /// Waits for progress, and then until all replicas are current, as an operator does before
    /// restarting the next server.
    #[track_caller]
    pub fn wait_until_current(&self, cluster: &Cluster) {
        self.wait_for_progress();
        for asset in self.assets() {
            cluster.settled_peers(&asset, self.replicas);
        }
    }

    /// Stops the clients and checks the streams against what was confirmed. All replicas must run.
    pub fn check(mut self, cluster: &Cluster) {
        self.shared.stops.store(true, Ordering::Relaxed);
        for client in self.clients.drain(..) {
            client.join().expect("a client ends");
        }
        let mut client = cluster.client(cluster.other_than(&[]));
        let (commands, counter) = (payloads(&mut client, "ORDERS"), payloads(&mut client, COUNTER));
        self.check_stored(&commands, &counter);
        self.drain("worker", &mut client);
        self.wait_until_replicas_are_equal(cluster, false);
        self.drain("late", &mut client);
        self.check_delivered(&commands);
        self.wait_until_replicas_are_equal(cluster, true);
        assert!(self.shared.history().violations.is_empty(), "see the violations below");
    }

    /// Lets the consumers of that name take all their remaining messages.
    fn drain(&self, name: &str, client: &mut Client) {
        for consumer in self.consumers().filter(|consumer| consumer.1 == name) {
            let call = format!("CONSUMER.INFO.{}.{name}", consumer.0);
            let mut is_done = false;
            // Only a consumer that makes no progress fails, because the backlog can have any
            // length.
            while !is_done {
                is_done = eventually("the consumer takes the rest", || {
                    if consume(consumer, client, &self.shared).is_some() {
                        return Ok(false);
                    }
                    let info = client.try_api(&call, &Value::Null)?;
                    let is_empty = info["num_pending"] == 0 && info["num_ack_pending"] == 0;
                    if is_empty { Ok(true) } else { Err(info.to_string()) }
                });
            }
        }
    }

    fn check_stored(&self, commands: &BTreeMap<u64, String>, counter: &BTreeMap<u64, String>) {
        let mut history = self.shared.history();
        for (sequence, payload) in history.published.get("ORDERS").cloned().unwrap_or_default() {
            if commands.get(&sequence) != Some(&payload) {
                history.violate("ORDERS has lost acknowledged messages".to_owned(), sequence);
            }
        }
        for (revision, value) in history.counted.clone() {
            if counter.get(&revision) != Some(&value.to_string()) {
                history.violate("the counter has lost increments".to_owned(), revision);
            }
        }
        for revision in 1..=counter.keys().last().copied().unwrap_or(0) {
            if counter.get(&revision) != Some(&revision.to_string()) {
                history.violate("a revision of the counter does not add one".to_owned(), revision);
            }
        }
    }

    /// Checks that every consumer has received each of its messages that was acknowledged or is
    /// stored, under a single sequence.
    fn check_delivered(&self, commands: &BTreeMap<u64, String>) {
        let mut history = self.shared.history();
        for Queue { stream, consumers, .. } in self.queues {
            let mut messages = history.published.get(stream).cloned().unwrap_or_default();
            if *stream == "ORDERS" {
                messages.extend(commands.clone());
            }
            for (name, producer) in *consumers {
                let got = history.delivered.get(&(stream, name)).cloned().unwrap_or_default();
                for (sequence, payload) in &messages {
                    let is_wanted = *producer == "*" || payload.starts_with(producer);
                    if is_wanted && got.get(sequence) != Some(payload) {
                        history.violate(format!("{stream}.{name} never got"), sequence);
                    }
                }
                let mut distinct = BTreeSet::new();
                for payload in got.values().filter(|payload| !distinct.insert(*payload)) {
                    history.violate(format!("{stream} has stored twice"), payload);
                }
            }
        }
    }

    /// Each server reports its own replicas in `/jsz`. When all consumers are done, only streams
    /// with limits retention have messages.
    fn wait_until_replicas_are_equal(&self, cluster: &Cluster, is_consumed: bool) {
        let state_on = |n: usize, name: &str| {
            let jsz = cluster[n].monitor("/jsz?acc=A&streams=1");
            let streams = jsz["account_details"][0]["stream_detail"].as_array()?;
            let state = &streams.iter().find(|stream| stream["name"] == name)?["state"];
            Some(["messages", "bytes", "first_seq", "last_seq"].map(|field| state[field].as_u64()))
        };
        for name in self.streams() {
            let is_empty = is_consumed && ["EVENTS", "JOBS"].contains(&name);
            eventually(&format!("equal replicas of {name}"), || {
                let running = cluster.running().into_iter();
                let all: Vec<_> = running.filter_map(|n| Some((n, state_on(n, name)?))).collect();
                let are_equal = all.len() == self.replicas
                    && all.iter().all(|(_, state)| *state == all[0].1)
                    && (!is_empty || all[0].1[0] == Some(0));
                if are_equal { Ok(()) } else { Err(format!("{all:?}")) }
            });
        }
    }
}

/// Prints the counts, also of a test that has failed before its check.
impl Drop for Workload {
    fn drop(&mut self) {
        self.shared.stops.store(true, Ordering::Relaxed);
        let history = self.shared.history();
        eprintln!(
            "confirmed: {} publishes, {} acks, {} increments",
            history.published.values().map(BTreeMap::len).sum::<usize>(),
            history.consumed.values().map(BTreeSet::len).sum::<usize>(),
            history.counted.len(),
        );
        for (rule, cases) in &history.violations {
            let first = &cases[..cases.len().min(8)];
            eprintln!("violation: {rule}: {} times, first {}", cases.len(), first.join(", "));
        }
    }
}

fn create_stream(client: &mut Client, name: &str, subject: &str, retention: &str, replicas: usize) {
    let config = json!({ "name": name, "subjects": [subject], "num_replicas": replicas,
        "retention": retention, "duplicate_window": 3_600_000_000_000_u64 });
    // A new meta leader may not have heard of all servers yet.
    eventually(name, || {
        let created = client.try_api(&format!("STREAM.CREATE.{name}"), &config)?;
        if created["error"].is_null() { Ok(()) } else { Err(created.to_string()) }
    });
}

fn run(servers: &[SocketAddr], first: usize, pace: Duration, mut step: Step, shared: &Shared) {
    let goes_on = || {
        std::thread::sleep(pace);
        !shared.stops.load(Ordering::Relaxed)
    };
    for address in servers.iter().cycle().skip(first).take_while(|_| goes_on()) {
        let Ok(mut client) = Client::open(*address, json!({ "user": "a", "pass": "p" })) else {
            continue;
        };
        while step(&mut client, shared).is_some() && goes_on() {}
    }
}

/// Repeats each message with its id until it is acknowledged.
fn producer(stream: &'static str, name: &'static str) -> Step {
    let (subject, mut number) = (format!("{stream}.{name}"), 0);
    Box::new(move |client, shared| {
        let id = format!("{name}-{number}");
        let ack = client.try_request(&subject, &[("Nats-Msg-Id", &id)], id.as_bytes(), ATTEMPT)?;
        let sequence = ack.json()["seq"].as_u64().filter(|sequence| *sequence > 0)?;
        let mut history = shared.history();
        if history.published.entry(stream).or_default().insert(sequence, id).is_some() {
            history.violate(format!("{stream} has acknowledged a sequence twice"), sequence);
        }
        number += 1;
        Some(())
    })
}

fn consume(consumer: Consumer, client: &mut Client, shared: &Shared) -> Option<()> {
    let (stream, name) = consumer;
    let message = client.try_fetch(stream, name).ok()?;
    // `$JS.ACK.<stream>.<consumer>.<deliveries>.<stream sequence>.…`
    let sequence: u64 = message.reply.split('.').nth(5)?.parse().ok()?;
    let mut history = shared.history();
    if history.consumed.entry(consumer).or_default().contains(&sequence) {
        history.violate(format!("{stream}.{name} got again after a confirmed ack"), sequence);
    }
    history.delivered.entry(consumer).or_default().insert(sequence, message.text());
    drop(history);
    let reply = client.try_request(&message.reply, &[], b"+ACK", ATTEMPT)?;
    reply.status().is_none().then(|| {
        shared.history().consumed.entry(consumer).or_default().insert(sequence);
    })
}

fn increment(client: &mut Client, shared: &Shared) -> Option<()> {
    let last = client.try_api("STREAM.MSG.GET.KV_COUNTER", &json!({ "last_by_subj": KEY })).ok()?;
    let revision = last["message"]["seq"].as_u64().unwrap_or(0).to_string();
    let value = payload(&last).and_then(|text| text.parse().ok()).unwrap_or(0_u64) + 1;
    let expected = [("Nats-Expected-Last-Subject-Sequence", revision.as_str())];
    let ack = client.try_request(KEY, &expected, value.to_string().as_bytes(), ATTEMPT)?;
    if let Some(revision) = ack.json()["seq"].as_u64().filter(|revision| *revision > 0) {
        let mut history = shared.history();
        if history.counted.insert(revision, value).is_some() {
            history.violate("the counter has acknowledged a revision twice".to_owned(), revision);
        }
    }
    ack.status().is_none().then_some(())
}

fn payload(response: &Value) -> Option<String> {
    let bytes = BASE64.decode(response["message"]["data"].as_str()?.as_bytes()).ok()?;
    String::from_utf8(bytes).ok()
}

/// All messages of a stream by sequence.
pub fn payloads(client: &mut Client, stream: &str) -> BTreeMap<u64, String> {
    let info = client.api_ok(&format!("STREAM.INFO.{stream}"), Value::Null);
    let last = info["state"]["last_seq"].as_u64().expect("a sequence");
    let mut get = |sequence| {
        let found = client.api(&format!("STREAM.MSG.GET.{stream}"), json!({ "seq": sequence }));
        Some((sequence, payload(&found)?))
    };
    let mut all: BTreeMap<_, _> = (1..=last).filter_map(&mut get).collect();
    // Read past `last`, which may be out of date: a Go follower that knows no leader also answers
    // info requests. Only leaders return messages.
    all.extend((last + 1..).map_while(get));
    if all.keys().any(|sequence| *sequence > last) {
        eprintln!("the info of {stream} was behind: {}", info["cluster"]);
    }
    all
}
