//! Seeded faults against four real servers under all workloads at once (docs/development.md).
//!
//! A seed decides the faults, their targets and their lengths. It does not decide how the processes
//! are scheduled or where streams are placed, so a failure may need several runs to show again.

use jetstream_util::random::Random;
use jetstream_util::seeds;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::panic::catch_unwind;
use std::time::{Duration, Instant};
use support::harness::{Client, Cluster, Layout, Workload, error_code, eventually, is_wanted};

/// One more than the number of replicas of a stream, so that replicas can move.
const SERVERS: usize = 4;
/// The minimum number of faults in a run. On a busy machine, the first fault alone can use up the
/// time of a short run.
const MIN_FAULTS: usize = 2;

type Fault = fn(&mut Round);

const FAULTS: [(&str, Fault); 11] = [
    ("kill_one", Round::kill_one),
    ("kill_all", Round::kill_all),
    ("kill_in_recovery", Round::kill_in_recovery),
    ("stop", Round::stop),
    ("pause", Round::pause),
    ("partition", |round| round.split(Cluster::partition)),
    ("stall", |round| round.split(Cluster::stall)),
    ("step_down", Round::step_down),
    ("scale_stream", Round::scale_stream),
    ("scale_consumer", Round::scale_consumer),
    ("move", Round::move_stream),
];

#[test]
#[ignore = "long"]
fn seeded_faults_lose_nothing() {
    let seconds = std::env::var("FAULT_SECONDS").map_or(15, |text| text.parse().expect("a number"));
    let mut failed = Vec::new();
    for seed in seeds::chosen([1]) {
        let is_ok = catch_unwind(|| Round::start(seed).run(seconds)).is_ok();
        eprintln!("seed {seed}: {}", if is_ok { "ok" } else { "FAILED" });
        if !is_ok {
            failed.push(seed);
        }
    }
    assert!(failed.is_empty(), "seeds {failed:?}");
}

/// One cluster. Every fault ends with all servers running and connected, but not yet recovered.
struct Round {
    /// Dropped first, so that its counts are printed before the logs of a failure.
    workload: Workload,
    cluster: Cluster,
    random: Random,
}

/// Prints a step with a timestamp, to locate it in the servers' logs.
fn record(text: &str) {
    eprintln!("{:.3} {text}", jiff::Timestamp::now());
}

impl Round {
    fn start(seed: u64) -> Round {
        let mut cluster = Cluster::plan(Layout { proxied: true, ..Layout::of(SERVERS) });
        // The last server does not encrypt.
        for (node, cipher) in cluster.nodes.iter_mut().zip(["chacha", "aes", "chacha"]) {
            node.jetstream = format!("key: secret{}, cipher: {cipher}", node.name);
        }
        cluster.start_all();
        let workload = Workload::with_all_features(&cluster);
        Round { workload, cluster, random: Random::new(seed) }
    }

    fn run(mut self, seconds: u64) {
        let until = Instant::now() + Duration::from_secs(seconds);
        let (mut left, mut counts) = (Vec::new(), BTreeMap::<&str, usize>::new());
        self.workload.update_config(&self.cluster);
        while Instant::now() < until || counts.values().sum::<usize>() < MIN_FAULTS {
            self.workload.update_config(&self.cluster);
            self.wait_up_to(4_000);
            // Every kind of fault is used before any is repeated.
            if left.is_empty() {
                left.extend(FAULTS.into_iter().filter(|(name, _)| is_wanted(name)));
                assert!(!left.is_empty(), "NATS_CASES names no fault");
            }
            let (name, fault) = left.swap_remove(self.below(left.len()));
            record(name);
            fault(&mut self);
            *counts.entry(name).or_default() += 1;
        }
        eprintln!("faults: {} in {seconds} s: {counts:?}", counts.values().sum::<usize>());
        self.workload.wait_until_current(&self.cluster);
        self.workload.check(&self.cluster);
    }

    fn below(&mut self, bound: usize) -> usize {
        self.random.below(bound as u64) as usize
    }

    fn choose<T: std::fmt::Debug>(&mut self, all: impl IntoIterator<Item = T>) -> T {
        let mut all: Vec<T> = all.into_iter().collect();
        let chosen = all.swap_remove(self.below(all.len()));
        record(&format!("  {chosen:?}"));
        chosen
    }

    fn wait_up_to(&mut self, milliseconds: u64) {
        std::thread::sleep(Duration::from_millis(self.random.below(milliseconds)));
    }

    fn kill_one(&mut self) {
        let server = self.choose(0..SERVERS);
        self.cluster.kill(server);
        self.wait_up_to(4_000);
        self.cluster.launch(server);
    }

    fn kill_all(&mut self) {
        (0..SERVERS).for_each(|server| self.cluster.kill(server));
        let first = self.choose(0..SERVERS);
        for server in first..first + SERVERS {
            self.cluster.launch(server % SERVERS);
            self.wait_up_to(500);
        }
    }

    /// Kills servers while they replay their logs, elect leaders and catch up.
    fn kill_in_recovery(&mut self) {
        self.kill_all();
        for _ in 0..2 {
            let server = self.choose(0..SERVERS);
            for _ in 0..2 {
                self.cluster.restart(server);
                self.wait_up_to(1_000);
            }
        }
    }

    /// A clean stop compacts the logs, so a server that is down meanwhile may need a snapshot.
    fn stop(&mut self) {
        let killed = self.choose(0..SERVERS);
        self.cluster.kill(killed);
        self.wait_up_to(3_000);
        let stopped = self.choose(self.cluster.running());
        self.cluster.stop(stopped);
        self.cluster.launch(stopped);
        self.cluster.launch(killed);
    }

    fn pause(&mut self) {
        let server = self.choose(0..SERVERS);
        self.cluster.pause(server);
        self.wait_up_to(12_000);
        self.cluster.resume(server);
    }

    /// Cuts off one server or two.
    fn split(&mut self, cut: fn(&Cluster, &[usize])) {
        let side: Vec<usize> = (0..=self.below(2)).map(|_| self.choose(0..SERVERS)).collect();
        cut(&self.cluster, &side);
        self.wait_up_to(12_000);
        self.cluster.heal();
    }

    /// The consumers of each origin step down while the new leader of a mirror or source requests
    /// its consumer.
    fn step_down(&mut self) {
        let mut client = self.cluster.client(0);
        let step_down = |client: &mut Client, kind: &str, asset: &str| {
            client.send(&format!("$JS.API.{kind}.LEADER.STEPDOWN{asset}"), "unread", &[], b"");
            client.flush();
        };
        for (copy, origin) in self.workload.copies().chain([("KEYED", "KEYED")]) {
            let names = client.api(&format!("CONSUMER.NAMES.{origin}"), Value::Null);
            step_down(&mut client, "STREAM", &format!(".{copy}"));
            self.wait_up_to(300);
            for name in
                names["consumers"].as_array().into_iter().flatten().filter_map(Value::as_str)
            {
                step_down(&mut client, "CONSUMER", &format!(".{origin}.{name}"));
            }
            self.wait_up_to(600);
        }
        for stream in self.workload.streams() {
            step_down(&mut client, "STREAM", &format!(".{stream}"));
        }
        step_down(&mut self.cluster.system(0), "META", "");
    }

    /// Chooses a stream. Every second time, it is a stream in which acknowledgements remove
    /// messages.
    fn choose_stream(&mut self) -> &'static str {
        match self.below(2) {
            0 => self.choose(["EVENTS", "JOBS"]),
            _ => self.choose(self.workload.streams()),
        }
    }

    fn scale_stream(&mut self) {
        let (stream, replicas) = (self.choose_stream(), self.choose([1, 1, 2, 4]));
        self.scale(stream, replicas);
        if replicas == 1 && self.below(2) == 0 {
            self.move_replica(stream, 1);
        }
        self.scale(stream, 3);
    }

    fn scale_consumer(&mut self) {
        let consumer = format!("{}.worker", self.choose(["ORDERS", "KEYED"]));
        self.scale(&consumer, 1);
        self.scale(&consumer, 0);
    }

    /// A consumer with 0 replicas inherits the three replicas of its stream.
    fn scale(&mut self, asset: &str, replicas: usize) {
        record(&format!("  to {replicas} replicas"));
        let mut client = self.cluster.client(0);
        eventually(&format!("{replicas} replicas of {asset}"), || {
            let kind = if asset.contains('.') { "CONSUMER" } else { "STREAM" };
            let mut config =
                client.try_api(&format!("{kind}.INFO.{asset}"), &Value::Null)?["config"].take();
            config["num_replicas"] = replicas.into();
            let (call, request) = match asset.split_once('.') {
                Some((stream, _)) => ("CREATE", json!({ "stream_name": stream, "config": config })),
                None => ("UPDATE", config),
            };
            let response = client.try_api(&format!("{kind}.{call}.{asset}"), &request)?;
            if response["error"].is_null() { Ok(()) } else { Err(response.to_string()) }
        });
        self.disturb_change();
        self.cluster.settled_peers(asset, if replicas == 0 { 3 } else { replicas });
    }

    fn move_stream(&mut self) {
        let stream = self.choose_stream();
        self.move_replica(stream, 3);
    }

    fn move_replica(&mut self, stream: &str, replicas: usize) {
        record("  away from");
        let from = self.choose(self.cluster.settled_peers(stream, replicas));
        let (mut system, request) =
            (self.cluster.system(0), json!({ "server": self.cluster.nodes[from].name }));
        eventually(&format!("a move of {stream}"), || {
            let response = system.try_api(&format!("ACCOUNT.STREAM.MOVE.A.{stream}"), &request)?;
            // "Not a member" means that an earlier attempt succeeded without a reply.
            let has_begun = matches!(error_code(&response), 0 | 10040);
            if has_begun { Ok(()) } else { Err(response.to_string()) }
        });
        self.disturb_change();
        self.cluster.settled_on(stream, |peers| peers.len() == replicas && !peers.contains(&from));
    }

    /// Kills a server during every second change of replicas.
    fn disturb_change(&mut self) {
        self.wait_up_to(400);
        if self.below(2) == 0 {
            record("  and a kill of");
            self.kill_one();
        }
    }
}
