//! The drill: a busy cluster with a bucket, an object store and a work queue is saved every two
//! seconds through a leader change, destroyed, and restored. Then its application continues.

use super::{Work, directions, urls};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;
use support::harness::{Client, Cluster, Layout, eventually, wanted_cases};

const STREAMS: [&str; 3] = ["KV_B", "OBJ_O", "JOBS"];
const KEYS: u64 = 10;
const CHUNKS: usize = 3;
/// The jobs that wait before the worker begins.
const BACKLOG: u64 = 25;

/// What the application has done. Round `n` writes the number `n` everywhere.
#[derive(Clone, Default)]
struct Ledger {
    /// All writes of this round and of earlier rounds are confirmed.
    round: u64,
    /// The jobs that the worker has received.
    worked: BTreeSet<u64>,
}

struct Application {
    stops: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

impl Application {
    fn start(cluster: &Cluster, ledger: &Arc<Mutex<Ledger>>) -> Application {
        let servers: Vec<SocketAddr> =
            cluster.nodes.iter().map(|it| it.client_port.address).collect();
        let stops = Arc::new(AtomicBool::new(false));
        let (ledger, stopped) = (ledger.clone(), stops.clone());
        let thread = std::thread::spawn(move || {
            let mut servers = servers.iter().cycle();
            while !stopped.load(Ordering::Relaxed) {
                let opened = Client::open(*servers.next().expect("a server"), json!({}));
                let mut client = opened.ok();
                // A failed round is repeated on the next server.
                while !stopped.load(Ordering::Relaxed) {
                    std::thread::sleep(Duration::from_millis(20));
                    if client.as_mut().and_then(|client| round(client, &ledger)).is_none() {
                        break;
                    }
                }
            }
        });
        Application { stops, thread }
    }

    fn stop(self) {
        self.stops.store(true, Ordering::Relaxed);
        self.thread.join().expect("the application has not failed");
    }
}

fn round(client: &mut Client, ledger: &Mutex<Ledger>) -> Option<()> {
    let n = ledger.lock().round + 1;
    let wait = Duration::from_secs(3);
    let mut put = |subject: &str, header: (&str, &str)| {
        let ack = client.try_request(subject, &[header], n.to_string().as_bytes(), wait)?.json();
        ack["error"].is_null().then_some(ack["seq"].as_u64()?)
    };
    put(&format!("$KV.B.{}", n % KEYS), ("Round", "any"))?;
    for chunk in 0..CHUNKS {
        put(&format!("$O.O.C.{n}"), ("Nats-Msg-Id", &format!("{n}-{chunk}")))?;
    }
    put("$O.O.M.file", ("Nats-Rollup", "sub"))?;
    put("jobs", ("Nats-Msg-Id", &n.to_string()))?;
    client.try_api("STREAM.PURGE.OBJ_O", &json!({"filter": format!("$O.O.C.{}", n - 1)})).ok()?;
    ledger.lock().round = n;

    if n > BACKLOG {
        let job = client.try_fetch("JOBS", "worker").ok()?;
        ledger.lock().worked.insert(job.text().parse().expect("a number"));
        client.try_request(&job.reply, &[], b"", wait)?;
    }
    Some(())
}

/// A running `save --every`, and the lines that it has printed.
struct Saving(Child, Arc<Mutex<Vec<Value>>>);

impl Saving {
    fn start(work: &Work, cluster: &Cluster) -> Saving {
        let arguments =
            format!("save --to repo -s {} --every 2s --keep 1h --timeout 10s", urls(cluster));
        let mut child = work.command(&arguments).stdout(Stdio::piped()).spawn().expect("it runs");
        let lines = BufReader::new(child.stdout.take().expect("piped")).lines();
        let rows = Arc::new(Mutex::new(Vec::new()));
        let printed = rows.clone();
        std::thread::spawn(move || {
            for line in lines.map_while(Result::ok) {
                printed.lock().extend(serde_json::from_str::<Value>(&line));
            }
        });
        Saving(child, rows)
    }

    /// Waits until each stream has a complete point that was begun after this call.
    fn wait_for_points(&self) {
        let before = self.1.lock().len();
        eventually("new points", || {
            let rows = self.1.lock();
            let is_saved = |stream| {
                let mut own = rows[before..].iter().filter(|row| row["stream"] == stream).skip(1);
                own.any(|row| row["status"] == "saved")
            };
            if STREAMS.into_iter().all(is_saved) {
                Ok(())
            } else {
                Err(json!(rows[before..]).to_string())
            }
        });
    }
}

impl Drop for Saving {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The numbers in a stream, by subject.
fn numbers(client: &mut Client, stream: &str) -> BTreeMap<String, Vec<u64>> {
    let mut all = BTreeMap::<String, Vec<u64>>::new();
    let mut next = 1;
    loop {
        let reply = client
            .api(&format!("STREAM.MSG.GET.{stream}"), json!({"seq": next, "next_by_subj": ">"}));
        let message = &reply["message"];
        let Some(sequence) = message["seq"].as_u64() else { return all };
        let data = data_encoding::BASE64.decode(message["data"].as_str().expect("data").as_bytes());
        let number = serde_json::from_slice(&data.expect("base64")).expect("a number");
        all.entry(message["subject"].as_str().expect("a subject").into()).or_default().push(number);
        next = sequence + 1;
    }
}

fn drill(from: Option<PathBuf>, into: Option<PathBuf>) {
    let (work, mut cluster) = (Work::new(), Cluster::plan(Layout::of(3)));
    cluster.nodes.iter_mut().for_each(|node| node.program = from.clone());
    cluster.start_all();
    let mut client = cluster.client(0);
    for config in [
        json!({"name": "KV_B", "subjects": ["$KV.B.>"], "max_msgs_per_subject": 1, "allow_direct": true}),
        json!({"name": "OBJ_O", "subjects": ["$O.O.C.>", "$O.O.M.>"], "allow_rollup_hdrs": true}),
        json!({"name": "JOBS", "subjects": ["jobs"], "retention": "workqueue"}),
    ] {
        client.create_stream(support::harness::merged(config, json!({"num_replicas": 3})));
    }
    let worker =
        json!({"durable_name": "worker", "ack_policy": "explicit", "ack_wait": 3_000_000_000_u64});
    client.create_consumer("JOBS", worker);

    let ledger = Arc::new(Mutex::new(Ledger::default()));
    let wait_for_round = |round: u64| {
        eventually("progress", || {
            Some(()).filter(|()| ledger.lock().round >= round).ok_or(String::new())
        });
    };
    let application = Application::start(&cluster, &ledger);
    let saving = Saving::start(&work, &cluster);
    wait_for_round(BACKLOG + 5);
    saving.wait_for_points();

    let leader = cluster.stream_leader("JOBS");
    cluster.kill(leader);
    let round = ledger.lock().round;
    wait_for_round(round + 5);
    saving.wait_for_points();
    cluster.launch(leader);

    // The disaster.
    let saved_round = ledger.lock().round;
    saving.wait_for_points();
    (0..3).for_each(|n| cluster.kill(n));
    let rows = saving.1.lock().clone();
    drop(saving);
    application.stop();
    let lost = ledger.lock().clone();
    for n in 0..3 {
        cluster.wipe(n);
        cluster.nodes[n].program = into.clone();
    }
    let count = |status: &str| rows.iter().filter(|row| row["status"] == status).count();
    let counts = ["saved", "incomplete", "failed"].map(count);
    eprintln!("{from:?} to {into:?}: {} rounds; saved, incomplete, failed: {counts:?}", lost.round);

    work.run(0, "verify --from repo");
    cluster.start_all();
    work.restore(0, &cluster, "");
    for asset in STREAMS.into_iter().chain(["JOBS.worker"]) {
        cluster.settled_peers(asset, 3);
    }

    // Every write that was confirmed before the last restore points has been restored.
    let mut client = cluster.client(0);
    let keys = numbers(&mut client, "KV_B");
    assert_eq!(keys.len() as u64, KEYS, "{keys:?}");
    assert!(
        keys.values().all(|values| values.len() == 1 && values[0] + KEYS > saved_round),
        "{keys:?}"
    );
    let objects = numbers(&mut client, "OBJ_O");
    let [version] = objects["$O.O.M.file"][..] else { panic!("{objects:?}") };
    assert!(version >= saved_round && objects.len() <= 3, "{objects:?}");
    assert_eq!(objects[&format!("$O.O.C.{version}")], [version; CHUNKS]);
    let jobs = numbers(&mut client, "JOBS").remove("jobs").unwrap_or_default();
    assert!(
        (1..=saved_round).all(|job| lost.worked.contains(&job) || jobs.contains(&job)),
        "{jobs:?}"
    );
    assert!(!jobs.is_empty());

    // A point can have a job that was acknowledged, but not yet removed. The worker gets every other
    // restored job, and new jobs.
    let worker = client.api("CONSUMER.INFO.JOBS.worker", json!({}));
    let count = |field: &str| worker[field].as_u64().expect("a count") as usize;
    let acknowledged = jobs.len().saturating_sub(count("num_pending") + count("num_ack_pending"));
    *ledger.lock() = Ledger { round: lost.round + 1, worked: BTreeSet::new() };
    let first_new = ledger.lock().round + 1;
    let application = Application::start(&cluster, &ledger);
    eventually("all restored jobs", || {
        let worked = &ledger.lock().worked;
        let left = Vec::from_iter(jobs.iter().filter(|job| !worked.contains(job)));
        let is_done = worked.contains(&first_new)
            && left.len() <= acknowledged
            && left.iter().all(|job| lost.worked.contains(job));
        if is_done { Ok(()) } else { Err(format!("{worked:?} of {jobs:?}")) }
    });
    application.stop();
    work.save(&cluster, "");
}

/// `NATS_CASES=peer_to_us` chooses one direction.
#[test]
#[ignore = "long"]
fn a_busy_cluster_is_saved_destroyed_and_restored() {
    let side = |program: &Option<PathBuf>| if program.is_some() { "peer" } else { "us" };
    let wanted =
        wanted_cases(directions(), |(from, into)| format!("{}_to_{}", side(from), side(into)));
    for (from, into) in wanted {
        drill(from, into);
    }
}
