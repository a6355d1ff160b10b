//! Tests every kind of pull request with every fault, on every path to a consumer.
//!
//! Each worker asks for five jobs and has two when the fault happens. The worker must get the other
//! three, and its consumer must deliver no further job. Only a request that has no owner, or that
//! cannot wait for its server, may end with a status.

use super::Session;
use super::deployment::{Deployment, Side, Topology, VICTIM_TAG};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::time::Duration;
use support::harness::{Client, Message, assert_contains, is_wanted, peer_program_of, run_cases};

const WANTED: u64 = 5;
const BEFORE_FAULT: u64 = 2;
/// No request expires or misses a heartbeat during a test.
const HOUR: u64 = 3_600_000_000_000;
/// Twice a second, the owner of a pull request checks whether it must send the request again. No
/// event shows that it has correctly decided not to, so the test waits this long.
const TIME_FOR_A_REPETITION: Duration = Duration::from_millis(1_200);
/// A leader shares new requests with its followers every 50 ms. No event shows that it has done so.
const TIME_FOR_SHARING: Duration = Duration::from_millis(300);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// A batch with a deadline.
    Fetch,
    /// A batch with a deadline and heartbeats.
    Consume,
    /// A batch with a deadline and `max_bytes`.
    Bytes,
    /// A bare number, which waits without a deadline.
    Number,
    /// `+NXT`, on the inbox of an earlier pull request.
    Next,
}

const KINDS: [(&str, Kind); 5] = [
    ("fetch", Kind::Fetch),
    ("consume", Kind::Consume),
    ("bytes", Kind::Bytes),
    ("number", Kind::Number),
    ("next", Kind::Next),
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// The link between the worker's server and the consumer closes, and is opened again.
    Reconnect,
    /// The leader hands over to the last server.
    StepDown,
    /// The leader's server is killed.
    Crash,
    /// The only server of the consumer shuts down, and starts again.
    Stop,
}

const FAULTS: [(&str, Fault); 4] = [
    ("reconnect", Fault::Reconnect),
    ("step_down", Fault::StepDown),
    ("crash", Fault::Crash),
    ("stop", Fault::Stop),
];

/// A client with a consumer of its own.
struct Worker {
    client: Client,
    kind: Kind,
    stream: String,
    consumer: &'static str,
    received: u64,
}

impl Worker {
    fn inbox(&self) -> String {
        format!("work.{}.{}", self.stream, self.consumer)
    }

    fn pull(&mut self, batch: u64) {
        let body = match self.kind {
            Kind::Fetch => json!({ "batch": batch, "expires": HOUR }),
            Kind::Consume => json!({ "batch": batch, "expires": HOUR, "idle_heartbeat": HOUR / 2 }),
            Kind::Bytes => json!({ "batch": batch, "expires": HOUR, "max_bytes": 100_000 }),
            Kind::Number | Kind::Next => json!(batch),
        };
        let call = format!("CONSUMER.MSG.NEXT.{}.{}", self.stream, self.consumer);
        let subject = self.client.api_subject(&call);
        self.client.send(&subject, &self.inbox(), &[], body.to_string().as_bytes());
    }

    /// The next job or final status.
    fn receive(&mut self) -> Message {
        loop {
            let message = self.client.next_message();
            if message.status().is_none() {
                self.received += 1;
                assert_eq!(message.text(), self.received.to_string(), "{message:?}");
            }
            // A Go server's "Batch Completed" can overtake the last jobs.
            if message.status() != Some(100) && !message.header.contains("Batch Completed") {
                return message;
            }
        }
    }

    fn begin(&mut self) {
        self.client.subscribe(&self.inbox());
        self.pull(if self.kind == Kind::Next { 1 } else { WANTED });
        while self.received < BEFORE_FAULT {
            let job = self.receive();
            assert_eq!(job.status(), None, "{job:?}");
            if self.kind == Kind::Next && self.received == 1 {
                let next = format!("+NXT {}", WANTED - 1);
                self.client.send(&job.reply, &self.inbox(), &[], next.as_bytes());
            }
        }
    }

    fn has_owner(&self) -> bool {
        self.kind != Kind::Next && peer_program_of(0).is_none()
    }

    fn waits_for_its_server(&self) -> bool {
        self.has_owner() && self.kind == Kind::Consume
    }

    fn finish(&mut self) {
        let mut has_pulled = false;
        while self.received < WANTED {
            let message = self.receive();
            if message.status().is_some() {
                assert!(!self.has_owner() && message.status() == Some(409), "{message:?}");
                // If the request has no owner, both the deposed leader and its successor may send a
                // 409 status. Pull again only once.
                if !std::mem::replace(&mut has_pulled, true) {
                    self.pull(WANTED - self.received);
                }
            }
        }
        let call = format!("CONSUMER.INFO.{}.{}", self.stream, self.consumer);
        let info = self.client.wait_for(&call, json!({ "num_waiting": 0 }));
        assert_contains(&info, json!({ "delivered": { "consumer_seq": WANTED } }));
    }
}

/// Returns whether, with Go servers, the worker recovers only through a timer. "Interrupted pull
/// requests" in `docs/cluster-reference.md` lists these exceptions.
fn depends_on_a_timer(deployment: &Deployment, fault: Fault, worker: &Worker) -> bool {
    let is_go = |n: usize| deployment.cluster.nodes[n].program.is_some();
    let has_go = (0..deployment.cluster.nodes.len()).any(is_go);
    let sees_leader = worker.has_owner() && deployment.topology == Topology::Follower;
    match fault {
        // A request without a deadline waits only 5 s, and an election can take longer.
        Fault::Crash if worker.kind == Kind::Number => has_go,
        Fault::Crash => has_go && !is_go(deployment.victim()) && !sees_leader,
        Fault::Stop => has_go && worker.waits_for_its_server() && !sees_leader,
        Fault::Reconnect | Fault::StepDown => false,
    }
}

/// Creates a stream with the first jobs, and a worker of each kind whose consumer the victim leads.
fn workers(deployment: &Deployment, fault: Fault) -> (String, Vec<(&'static str, Mutex<Worker>)>) {
    let mut session = Session::new(deployment);
    let unreplicated = json!({ "num_replicas": 1, "placement": { "tags": [VICTIM_TAG] } });
    session.create_stream(if fault == Fault::Stop { unreplicated } else { json!({}) });

    let stream = session.name.clone();
    run_cases(&KINDS.map(|(name, _)| (name, name)), KINDS.len(), |name| {
        let mut session = session.on(Side::Near);
        session.create_consumer(name, json!({ "ack_wait": HOUR }));
        deployment.cluster.make_leader(&format!("{stream}.{name}"), deployment.victim());
        session.wait_for_pulls(name);
    });
    (1..=BEFORE_FAULT).for_each(|n| _ = session.store("%.job", &n.to_string()));

    let workers = KINDS.into_iter().map(|(consumer, kind)| {
        let (client, stream) = (deployment.client(Side::Near), stream.clone());
        (consumer, Worker { client, kind, stream, consumer, received: 0 })
    });
    let workers = workers.filter(|(name, _)| is_wanted(name));
    let workers = workers.filter(|(_, worker)| !depends_on_a_timer(deployment, fault, worker));
    let workers = workers.map(|(name, worker)| (name, Mutex::new(worker))).collect();
    (stream, workers)
}

fn run_fault(deployment: &mut Deployment, fault: Fault) {
    let (stream, workers) = workers(deployment, fault);
    let each = |step: &(dyn Fn(&mut Worker) + Sync)| {
        run_cases(&workers, KINDS.len(), |worker| step(&mut worker.lock()));
    };
    each(&Worker::begin);
    std::thread::sleep(TIME_FOR_SHARING);

    let victim = deployment.victim();
    match fault {
        Fault::Reconnect => deployment.reconnect(),
        Fault::StepDown => each(&|worker| {
            deployment.cluster.make_leader(&format!("{stream}.{}", worker.consumer), victim + 1);
        }),
        Fault::Crash => {
            deployment.cluster.kill(victim);
            each(&|worker| _ = deployment.cluster.consumer_leader(&stream, worker.consumer));
        }
        Fault::Stop => {
            deployment.cluster.stop(victim);
            each(&|worker| {
                if !worker.waits_for_its_server() {
                    let status = worker.receive().header;
                    assert!(status.starts_with("NATS/1.0 409 Server Shutdown\r\n"), "{status}");
                }
            });
        }
    }
    deployment.cluster.start_all();
    deployment.wait_for_interest(Side::Near);
    if fault == Fault::Stop {
        each(&|worker| {
            if !worker.waits_for_its_server() {
                let mut session = Session { name: stream.clone(), ..Session::new(deployment) };
                session.wait_for_pulls(worker.consumer);
                worker.pull(WANTED - worker.received);
            }
        });
    }
    std::thread::sleep(TIME_FOR_A_REPETITION);

    let mut producer = deployment.client(Side::Far);
    for n in BEFORE_FAULT + 1..=2 * WANTED {
        producer.publish(&format!("{stream}.job"), &n.to_string());
    }
    each(&Worker::finish);
    producer.api(&format!("STREAM.DELETE.{stream}"), Value::Null);
}

/// `NATS_CASES` chooses kinds, and `NATS_FAULTS` chooses faults.
fn run(topology: Topology) {
    let mut deployment = Deployment::with_proxies(topology);
    let chosen = std::env::var("NATS_FAULTS").unwrap_or_default();
    for (name, fault) in FAULTS {
        if chosen.split(',').any(|part| name.contains(part)) {
            println!("fault: {name}");
            run_fault(&mut deployment, fault);
        }
    }
}

#[test]
#[ignore = "long"]
fn all_pull_cases_pass_over_a_route() {
    run(Topology::Follower);
}

#[test]
#[ignore = "long"]
fn all_pull_cases_pass_over_a_gateway() {
    run(Topology::Gateway);
}

#[test]
#[ignore = "long"]
fn all_pull_cases_pass_over_a_leafnode() {
    run(Topology::Leafnode);
}
