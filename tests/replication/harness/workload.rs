//! Clients that keep working while servers come and go, and a check of everything they were told.
//!
//! Two producers publish with message ids, one consumer acknowledges, and two clients increment a key with
//! compare-and-set. After a request without a reply a client connects to the next server.

use super::{Client, Cluster, eventually};
use data_encoding::BASE64;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::Duration;

const ATTEMPT: Duration = Duration::from_secs(2);
/// Between two operations of a client. It bounds the load, and what has to be read back.
const PACE: Duration = Duration::from_millis(20);
const STREAMS: [&str; 2] = ["ORDERS", "KV_COUNTER"];
const KEY: &str = "$KV.COUNTER.n";

/// What the servers have confirmed.
#[derive(Default)]
struct History {
    /// The payloads of the producers by their acknowledged sequences.
    published: BTreeMap<u64, String>,
    /// Sequences whose acknowledgement was confirmed.
    consumed: BTreeSet<u64>,
    /// Sequences whose acknowledgement was sent.
    delivered: BTreeSet<u64>,
    /// The values of the counter by their acknowledged revisions.
    counted: BTreeMap<u64, u64>,
    violations: Vec<String>,
}

#[derive(Default)]
struct Shared {
    history: Mutex<History>,
    stops: AtomicBool,
}

impl Shared {
    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().expect("no client has panicked")
    }
}

/// One operation of a client; `None` if the server has not answered as it should.
type Step = Box<dyn FnMut(&mut Client, &Shared) -> Option<()> + Send>;

/// See the module.
pub struct Workload {
    shared: Arc<Shared>,
    clients: Vec<JoinHandle<()>>,
}

impl Workload {
    /// Creates the streams and the consumer on all servers of the cluster, and starts the clients.
    pub fn start(cluster: &Cluster) -> Workload {
        let mut client = cluster.client(0);
        let replicas = cluster.nodes.len();
        for (name, subject) in STREAMS.into_iter().zip(["orders", KEY]) {
            let config = json!({ "name": name, "subjects": [subject], "num_replicas": replicas,
                "duplicate_window": 3_600_000_000_000_u64 });
            // A new meta leader may not have heard of all servers yet.
            eventually(name, || {
                let created = client.try_api(&format!("STREAM.CREATE.{name}"), &config)?;
                if created["error"].is_null() { Ok(()) } else { Err(created.to_string()) }
            });
        }
        let worker = json!({ "durable_name": "worker", "ack_policy": "explicit", "ack_wait": 3_000_000_000_u64 });
        client.create_consumer("ORDERS", worker);
        let servers: Vec<SocketAddr> =
            cluster.nodes.iter().map(|n| n.client_port.address).collect();
        let shared = Arc::new(Shared::default());
        let steps: [Step; 5] = [
            producer("a"),
            producer("b"),
            Box::new(consume),
            Box::new(increment),
            Box::new(increment),
        ];
        let clients = steps.into_iter().enumerate().map(|(first, step)| {
            let (servers, shared) = (servers.clone(), shared.clone());
            std::thread::spawn(move || run(&servers, first, step, &shared))
        });
        Workload { clients: clients.collect(), shared }
    }

    /// Waits until every kind of client has had ten more operations confirmed.
    #[track_caller]
    pub fn wait_for_progress(&self) {
        let counts = || {
            let history = self.shared.history();
            [history.published.len(), history.consumed.len(), history.counted.len()]
        };
        let before = counts();
        eventually("progress of producers, consumer and counter", || {
            let now = counts();
            let is_ahead = now.iter().zip(before).all(|(now, before)| *now >= before + 10);
            if is_ahead { Ok(()) } else { Err(format!("{now:?} after {before:?}")) }
        });
    }

    /// Stops the clients and checks the streams against what was confirmed. All servers must run.
    pub fn check(mut self, cluster: &Cluster) {
        self.shared.stops.store(true, Ordering::Relaxed);
        for client in self.clients.drain(..) {
            client.join().expect("a client ends");
        }
        let mut client = cluster.client(0);
        let mut is_done = false;
        // Only a consumer that stands still fails: the backlog can be of any length.
        while !is_done {
            is_done = eventually("the consumer takes the rest", || {
                if consume(&mut client, &self.shared).is_some() {
                    return Ok(false);
                }
                let info = client.try_api("CONSUMER.INFO.ORDERS.worker", &Value::Null)?;
                let is_empty = info["num_pending"] == 0 && info["num_ack_pending"] == 0;
                if is_empty { Ok(true) } else { Err(info.to_string()) }
            });
        }
        wait_until_replicas_are_equal(cluster);
        let [orders, counter] = STREAMS.map(|stream| payloads(&mut client, stream));
        let history = self.shared.history();
        assert_eq!(history.violations, [""; 0]);
        for (sequence, payload) in &history.published {
            assert_eq!(orders.get(sequence), Some(payload), "acknowledged as {sequence}");
        }
        let distinct: BTreeSet<&String> = orders.values().collect();
        assert_eq!(distinct.len(), orders.len(), "a message is stored twice");
        let missed: Vec<_> = orders.keys().filter(|n| !history.delivered.contains(n)).collect();
        assert!(missed.is_empty(), "never delivered: {missed:?}");
        for (revision, value) in &history.counted {
            assert_eq!(counter.get(revision), Some(&value.to_string()), "revision {revision}");
        }
        for (revision, value) in &counter {
            assert_eq!(*value, revision.to_string(), "each revision adds one");
        }
        let (published, counted) = (history.published.len(), history.counted.len());
        eprintln!(
            "confirmed: {published} publishes, {} acks, {counted} increments",
            history.consumed.len()
        );
    }
}

impl Drop for Workload {
    fn drop(&mut self) {
        self.shared.stops.store(true, Ordering::Relaxed);
    }
}

fn run(servers: &[SocketAddr], first: usize, mut step: Step, shared: &Shared) {
    let goes_on = || {
        std::thread::sleep(PACE);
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
fn producer(name: &'static str) -> Step {
    let mut number = 0;
    Box::new(move |client, shared| {
        let id = format!("{name}-{number}");
        let ack = client.try_request("orders", &[("Nats-Msg-Id", &id)], id.as_bytes(), ATTEMPT)?;
        let sequence = ack.json()["seq"].as_u64().filter(|sequence| *sequence > 0)?;
        let mut history = shared.history();
        if let Some(other) = history.published.insert(sequence, id.clone()) {
            history.violations.push(format!("{other} and {id} were acknowledged as {sequence}"));
        }
        number += 1;
        Some(())
    })
}

fn consume(client: &mut Client, shared: &Shared) -> Option<()> {
    let message = client.try_fetch("ORDERS", "worker").ok()?;
    // `$JS.ACK.<stream>.<consumer>.<deliveries>.<stream sequence>.…`
    let sequence: u64 = message.reply.split('.').nth(5)?.parse().ok()?;
    let mut history = shared.history();
    if history.consumed.contains(&sequence) {
        history.violations.push(format!("{sequence} came again after a confirmed acknowledgement"));
    }
    history.delivered.insert(sequence);
    drop(history);
    let reply = client.try_request(&message.reply, &[], b"+ACK", ATTEMPT)?;
    reply.status().is_none().then(|| shared.history().consumed.insert(sequence)).map(drop)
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
            history.violations.push(format!("two increments were acknowledged as {revision}"));
        }
    }
    ack.status().is_none().then_some(())
}

fn payload(response: &Value) -> Option<String> {
    let bytes = BASE64.decode(response["message"]["data"].as_str()?.as_bytes()).ok()?;
    String::from_utf8(bytes).ok()
}

/// All messages of a stream by sequence; none may be missing.
fn payloads(client: &mut Client, stream: &str) -> BTreeMap<u64, String> {
    let info = client.api_ok(&format!("STREAM.INFO.{stream}"), Value::Null);
    let sequences = 1..=info["state"]["last_seq"].as_u64().expect("a sequence");
    let get = |sequence| {
        let found = client.api_ok(&format!("STREAM.MSG.GET.{stream}"), json!({ "seq": sequence }));
        (sequence, payload(&found).expect("a payload"))
    };
    sequences.map(get).collect()
}

/// Each server reports its own replicas in `/jsz`.
fn wait_until_replicas_are_equal(cluster: &Cluster) {
    let states = |n: usize| {
        let jsz = cluster[n].monitor("/jsz?acc=A&streams=1");
        let streams =
            jsz["account_details"][0]["stream_detail"].as_array().cloned().unwrap_or_default();
        let state = |stream: &Value| {
            let fields = ["messages", "bytes", "first_seq", "last_seq"];
            (stream["name"].to_string(), fields.map(|field| stream["state"][field].as_u64()))
        };
        streams.iter().map(state).collect::<BTreeMap<_, _>>()
    };
    eventually("equal replicas", || {
        let all: Vec<_> = (0..cluster.nodes.len()).map(states).collect();
        let are_equal = all.iter().all(|one| one.len() == STREAMS.len() && *one == all[0]);
        if are_equal { Ok(()) } else { Err(format!("{all:?}")) }
    });
}
