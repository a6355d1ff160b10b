//! Workloads that detect a replica which is read during its replay, or whose replay results in a
//! different state. `SEEDS=200..300` chooses the seeds.
//!
//! | Stream | Clients | Checked |
//! |---|---|---|
//! | `LOG` | a producer; updates of limits, age and transform | no removed message returns; replicas end equal |
//! | `KV` | writers; watchers, as key lists use them | every key is listed; no long-replaced value |
//! | `QUEUE` | a producer; a consumer with order per key | nothing overtakes an unacknowledged message |

use super::outages::Outages;
use super::{Coverage, HEALED_WITHIN, ROUND, ROUNDS, describe, settings};
use crate::shard::tests::script::{SECOND, text};
use crate::shard::tests::test_cluster::TestCluster;
use jetstream_api::message::Incoming;
use jetstream_util::random::Random;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

const KEYS: u64 = 4;
/// How often each key is written before the faults begin.
const INITIAL_WRITES: u64 = 3;

trait Workload {
    /// Checks the replies so far, and sends new requests through `server`.
    fn act(
        &mut self,
        cluster: &mut TestCluster,
        server: usize,
        random: &mut Random,
        seen: &mut Coverage,
    );
}

/// A subscription to `<prefix>.<server>` on each server.
struct Inboxes(Vec<usize>);

impl Inboxes {
    fn new(cluster: &mut TestCluster, prefix: &str) -> Inboxes {
        Inboxes(
            (0..cluster.servers())
                .map(|at| cluster.subscribe(at, &format!("{prefix}.{at}")))
                .collect(),
        )
    }

    fn take(&self, cluster: &mut TestCluster) -> Vec<Incoming> {
        self.0.iter().flat_map(|inbox| cluster.take(*inbox)).collect()
    }
}

/// The stream sequence of a delivery; `None` for a status or a reply.
fn sequence_of(delivery: &Incoming) -> Option<u64> {
    text(&delivery.reply).rsplit('.').nth(3)?.parse().ok()
}

struct Updates {
    config: Value,
    /// What all replicas held when they were last seen equal.
    content: BTreeMap<u64, String>,
    /// Whether the message size varies, so that a message that replaces a larger message frees room
    /// under `max_bytes`.
    varies_size: bool,
    /// Most updates change `max_age`.
    varies_age: bool,
}

impl Updates {
    fn start(cluster: &mut TestCluster, storage: &str, seed: u64) -> Updates {
        let config = json!({
            "name": "LOG", "subjects": ["LOG.>"], "num_replicas": 3, "storage": storage, "max_msgs": 5,
        });
        cluster.add_stream(config.clone());
        Updates {
            config,
            content: BTreeMap::new(),
            varies_size: seed.is_multiple_of(4),
            varies_age: seed % 9 == 6,
        }
    }
}

impl Workload for Updates {
    fn act(
        &mut self,
        cluster: &mut TestCluster,
        server: usize,
        random: &mut Random,
        seen: &mut Coverage,
    ) {
        if let Ok(content) = cluster.common_content("LOG") {
            let last = self.content.keys().last().copied().unwrap_or(0);
            let back = content.range(..last).find(|(at, _)| !self.content.contains_key(*at));
            assert!(back.is_none(), "LOG: a removed message has returned: {back:?}");
            self.content = content;
        }
        if random.below(3) == 0 {
            let subject = format!("LOG.{}", random.below(KEYS));
            let size = if self.varies_size { 1 + random.below(300) } else { 1 };
            cluster.publish(server, &subject, "", "", &"m".repeat(size as usize));
        }
        if random.below(30) == 0 {
            let size = [2, 7, 30, 1_000][random.below(4) as usize];
            let (field, value) = match random.below(4) {
                1.. if self.varies_age => ("max_age", json!(size * SECOND / 10)),
                0 => ("max_msgs", json!(size * 2)),
                1 => ("max_bytes", json!(size * 100)),
                2 => ("max_msgs_per_subject", json!(size)),
                _ => ("subject_transform", json!({ "src": "LOG.>", "dest": format!("{size}.>") })),
            };
            self.config[field] = value;
            cluster.record(&format!("update to {}", self.config));
            let reply = format!("nobody.{}", random.next());
            cluster.publish(
                server,
                "$JS.API.STREAM.UPDATE.LOG",
                &reply,
                "",
                &self.config.to_string(),
            );
            *seen.entry("update").or_default() += 1;
        }
    }
}

struct Watchers(Inboxes);

impl Watchers {
    fn start(cluster: &mut TestCluster, storage: &str, history: u64) -> Watchers {
        cluster.add_stream(json!({
            "name": "KV", "subjects": ["KV.>"], "storage": storage, "max_msgs_per_subject": history,
        }));
        for n in 0..KEYS * INITIAL_WRITES {
            cluster.ask(0, &format!("KV.{}", n % KEYS), "v").expect("an acknowledgement");
        }
        cluster.seconds(1);
        Watchers(Inboxes::new(cluster, "watch"))
    }
}

impl Workload for Watchers {
    fn act(
        &mut self,
        cluster: &mut TestCluster,
        server: usize,
        random: &mut Random,
        seen: &mut Coverage,
    ) {
        for message in self.0.take(cluster) {
            let info: Value = serde_json::from_slice(&message.payload).unwrap_or_default();
            if let Some(sequence) = sequence_of(&message) {
                let replaced = KEYS * (INITIAL_WRITES - 1);
                assert!(sequence > replaced, "KV: a watcher got a replaced value: {sequence}");
            } else if let Some(pending) = info["num_pending"].as_u64() {
                let keys = pending + info["delivered"]["consumer_seq"].as_u64().expect("a count");
                assert!(keys >= KEYS, "KV: a list lacks keys: {info}");
                *seen.entry("key list").or_default() += 1;
                let delete = format!(
                    "$JS.API.CONSUMER.DELETE.KV.{}",
                    info["name"].as_str().expect("a name")
                );
                cluster.publish(server, &delete, "nobody", "", "");
            }
        }
        if random.below(6) == 0 {
            cluster.publish(server, &format!("KV.{}", random.below(KEYS)), "", "", "v");
        }
        if random.below(5) == 0 {
            let (name, inbox) = (format!("w{}", random.next()), format!("watch.{server}"));
            let request = json!({ "stream_name": "KV", "config": {
                "name": name, "deliver_subject": inbox, "deliver_policy": "last_per_subject",
                "filter_subject": "KV.>", "ack_policy": "none", "num_replicas": 1, "mem_storage": true,
            }});
            let subject = format!("$JS.API.CONSUMER.CREATE.KV.{name}");
            cluster.publish(server, &subject, &inbox, "", &request.to_string());
        }
    }
}

struct OrderPerKey {
    inboxes: Inboxes,
    /// By subject: the sequence that the client is working on, and where to acknowledge it.
    working: BTreeMap<String, (u64, String)>,
    /// The sequences whose acknowledgement was sent. An acknowledgement may be lost, so these
    /// messages may be redelivered.
    done: BTreeSet<u64>,
}

impl OrderPerKey {
    fn start(cluster: &mut TestCluster, storage: &str, random: &mut Random) -> OrderPerKey {
        let (retention, replicas) =
            [("limits", 1), ("limits", 3), ("workqueue", 3)][random.below(3) as usize];
        cluster.add_stream(json!({
            "name": "QUEUE", "subjects": ["QUEUE.>"], "storage": storage, "retention": retention,
        }));
        let request = json!({ "stream_name": "QUEUE", "config": {
            "durable_name": "c", "ack_policy": "explicit", "ack_wait": SECOND, "num_replicas": replicas,
            "metadata": { "max_ack_pending_per_subject": "1" },
        }});
        cluster.api(0, "CONSUMER.DURABLE.CREATE.QUEUE.c", &request.to_string());
        OrderPerKey {
            inboxes: Inboxes::new(cluster, "job"),
            working: BTreeMap::new(),
            done: BTreeSet::new(),
        }
    }
}

impl Workload for OrderPerKey {
    fn act(
        &mut self,
        cluster: &mut TestCluster,
        server: usize,
        random: &mut Random,
        seen: &mut Coverage,
    ) {
        for message in self.inboxes.take(cluster) {
            let Some(sequence) = sequence_of(&message) else { continue };
            let reply = text(&message.reply);
            if self.done.contains(&sequence) {
                cluster.publish(server, &reply, "", "", "+ACK");
            } else if let Some((other, _)) =
                self.working.insert(text(&message.subject), (sequence, reply))
            {
                assert!(
                    other == sequence,
                    "QUEUE: two of one key are delivered: {other}, {sequence}"
                );
            }
        }
        let subject = format!("QUEUE.{}", random.below(2));
        match random.below(8) {
            0 | 1 => cluster.publish(server, &subject, "", "", "job"),
            2 | 3 => {
                let request = json!({ "batch": 10, "expires": SECOND / 3 }).to_string();
                let inbox = format!("job.{server}");
                cluster.publish(server, "$JS.API.CONSUMER.MSG.NEXT.QUEUE.c", &inbox, "", &request);
            }
            4 => {
                let Some((sequence, reply)) = self.working.remove(&subject) else { return };
                self.done.insert(sequence);
                cluster.publish(server, &reply, "", "", "+ACK");
                *seen.entry("job in order").or_default() += 1;
            }
            _ => {}
        }
    }
}

/// Runs one seed; returns whether it passed.
fn run(seed: u64, coverage: &mut Coverage) -> bool {
    let mut random = Random::new(seed);
    let mut settings = settings(&mut random);
    // Take snapshots rarely, because frequent snapshots would leave little to replay.
    settings.compaction.interval = Duration::from_secs(120);
    let mut cluster = TestCluster::with(3, settings, seed << 16);
    if seed % 4 == 3 {
        cluster.shorten_turns();
    }
    let mut outages = Outages::choose(3, Random::new(random.next()));
    outages.choose_sync_interval(seed, &mut cluster);
    let storage = if outages.spares_memory { "memory" } else { "file" };
    // One workload for each seed, so that the failure of one workload does not hide the failure of
    // another.
    let (stream, mut workload): (&str, Box<dyn Workload>) = match seed % 3 {
        0 => ("LOG", Box::new(Updates::start(&mut cluster, storage, seed))),
        1 => ("KV", Box::new(Watchers::start(&mut cluster, storage, 1 + random.below(3)))),
        _ => ("QUEUE", Box::new(OrderPerKey::start(&mut cluster, storage, &mut random))),
    };
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        outages.begin(&mut cluster);
        for _ in 0..ROUNDS {
            let server = random.below(3) as usize;
            if cluster.runs(server) {
                workload.act(&mut cluster, server, &mut random, coverage);
            }
            outages.strike(&mut cluster);
            cluster.run_for(ROUND);
        }
        outages.heal(&mut cluster);
        cluster.seconds(3);
        let until = cluster.now.saturating_add(HEALED_WITHIN);
        while let Err(why) = cluster.common_content(stream) {
            assert!(cluster.now < until, "not healed: {why}");
            cluster.seconds(1);
        }
        workload.act(&mut cluster, 0, &mut random, coverage);
        assert!(!cluster.log().contains("differs from its leader"), "digests have differed");
        cluster.assert_space_comes_back();
    }));
    if outcome.is_err() {
        println!("seed {seed} failed\n{}\n{}", cluster.log(), describe(&cluster));
    }
    outcome.is_ok()
}

/// Regression test: a catch-up skipped a key's replaced value, and a key list began before the new
/// value was applied.
#[test]
#[ignore = "long"]
fn listing_kv_keys_right_after_a_catch_up_returns_every_key() {
    assert!(run(184, &mut Coverage::new()));
}

/// Regression test: a store kept its totals when a reset failed, and a killed replica kept messages
/// that an update had removed.
#[test]
#[ignore = "long"]
fn replicas_converge_in_the_seeds_with_a_failed_store_reset_or_two_lowered_limits() {
    assert!(run(2106, &mut Coverage::new()) && run(2361, &mut Coverage::new()));
}

#[test]
fn replay_is_invisible_to_clients_and_results_in_the_same_state() {
    let seeds = jetstream_util::seeds::chosen(0..60);
    let mut coverage = Coverage::new();
    let failed: Vec<u64> =
        seeds.iter().copied().filter(|seed| !run(*seed, &mut coverage)).collect();
    println!("{coverage:#?}");
    assert!(failed.is_empty(), "failed seeds: {failed:?}");
    let outcomes = ["update", "key list", "job in order"];
    assert!(seeds.len() < 60 || outcomes.iter().all(|name| coverage.contains_key(name)));
}
