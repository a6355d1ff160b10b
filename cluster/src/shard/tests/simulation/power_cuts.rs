//! Streams with a `sync_interval` under steady work, whose servers lose power after the operating
//! system has written back an arbitrary subset of their files. `SEEDS=200..300` chooses the seeds.
//!
//! After each power cut, the replicas must be equal, and must have all messages that are older than
//! the interval. No sequence is used for two messages, and every consumer and copy gets the
//! messages that are published next.

use super::{Coverage, ROUND, explaining, settings};
use crate::shard::tests::script::{SECOND, header, merged, text};
use crate::shard::tests::test_cluster::TestCluster;
use jetstream_util::random::Random;
use jetstream_util::time::Timestamp;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const STREAMS: [&str; 4] = ["KV", "LOG", "QUEUE", "COPY"];
/// Each consumer with its stream and its number of replicas; 0 means as many replicas as the
/// stream.
const CONSUMERS: [(&str, &str, u64); 3] = [("a", "LOG", 0), ("b", "LOG", 1), ("c", "QUEUE", 0)];
/// The sync interval of one second, plus the time that a sync takes.
const AT_RISK: Duration = Duration::from_millis(1_300);
const KEYS: u64 = 20;
const LOST: &str = "lost messages";

/// The clients. Each round has a number, which is the payload of its messages and decides its key.
struct Clients {
    acks: usize,
    deliveries: usize,
    round: u64,
    /// The header of a put.
    put_header: String,
    /// The acknowledged messages that must not be lost, by stream and round, with their times.
    acknowledged: BTreeMap<(String, u64), Timestamp>,
    sequences: BTreeSet<(String, u64)>,
    /// By consumer and round.
    delivered: BTreeSet<(String, u64)>,
}

impl Clients {
    fn publish(&mut self, cluster: &mut TestCluster) {
        self.round += 1;
        let round = self.round;
        for (stream, header) in [("KV", &*self.put_header), ("LOG", ""), ("QUEUE", "")] {
            let subject = format!("{stream}.{}", round % KEYS);
            cluster.publish(0, &subject, &format!("ack.{round}"), header, &round.to_string());
        }
        self.receive(cluster, ROUND);
    }

    fn receive(&mut self, cluster: &mut TestCluster, time: Duration) {
        cluster.run_for(time);
        for (to, ack) in cluster.take_routed(self.acks) {
            let ack: Value = serde_json::from_slice(&ack.payload).unwrap_or_default();
            let Some(sequence) = ack["seq"].as_u64().filter(|it| *it > 0) else { continue };
            let stream = ack["stream"].as_str().expect("a stream").to_owned();
            assert!(self.sequences.insert((stream.clone(), sequence)), "{ack} for two messages");
            self.acknowledged.insert((stream, to[4..].parse().expect("a round")), cluster.now);
        }
        for (to, message) in cluster.take_routed(self.deliveries) {
            let round = text(&message.payload).parse().expect("a round");
            self.delivered.insert((to[3..].to_owned(), round));
            cluster.publish(0, &text(&message.reply), "", "", "+ACK");
        }
    }

    /// Returns an error unless every acknowledged message is stored, copied and delivered.
    /// Otherwise returns how many rounds `LOG` lacks.
    fn check(&self, cluster: &mut TestCluster) -> Result<u64, String> {
        let mut rounds = |stream| -> Result<BTreeSet<u64>, String> {
            let content = cluster.common_content(stream)?;
            Ok(content.values().map(|it| it.parse().expect("a round")).collect())
        };
        let (values, log, copy) = (rounds("KV")?, rounds("LOG")?, rounds("COPY")?);
        if let Some(job) = rounds("QUEUE")?.first() {
            return Err(format!("QUEUE keeps {job}"));
        }

        for (stream, round) in self.acknowledged.keys() {
            let is_stored = match stream.as_str() {
                "KV" => values.range(round..).any(|value| value % KEYS == round % KEYS),
                "LOG" => log.contains(round),
                _ => true,
            };
            assert!(is_stored, "{stream} has lost {round}");
            if stream == "LOG" && !copy.contains(round) {
                return Err(format!("COPY lacks {round}"));
            }
            for (name, ..) in CONSUMERS.iter().filter(|(_, of, _)| of == stream) {
                if !self.delivered.contains(&((*name).to_owned(), *round)) {
                    return Err(format!("{stream}.{name} has skipped {round}"));
                }
            }
        }
        Ok(self.round - log.len() as u64)
    }
}

fn create_assets(cluster: &mut TestCluster, replicas: u64, random: &mut Random) {
    let retention = ["workqueue", "interest"][random.below(2) as usize];
    let copies =
        [json!({ "mirror": { "name": "LOG" } }), json!({ "sources": [{ "name": "LOG" }] })];
    let history = 1 + random.below(2);
    let configs = [
        json!({ "subjects": ["KV.*"], "max_msgs_per_subject": history, "allow_rollup_hdrs": true }),
        json!({ "subjects": ["LOG.*"] }),
        json!({ "subjects": ["QUEUE.*"], "retention": retention }),
        copies[random.below(2) as usize].clone(),
    ];
    for (name, config) in STREAMS.into_iter().zip(configs) {
        let metadata = json!({ "sync_interval": "1s" });
        let common = json!({ "name": name, "num_replicas": replicas, "metadata": metadata });
        cluster.add_stream(merged(common, config));
    }
    for (name, stream, replicas) in CONSUMERS {
        let config = json!({
            "name": name, "durable_name": name, "deliver_subject": format!("to.{name}"),
            "ack_policy": "explicit", "ack_wait": SECOND, "num_replicas": replicas,
        });
        assert!(cluster.try_consumer(stream, config)["error"].is_null());
    }
}

fn run(seed: u64, coverage: &mut Coverage) {
    let mut random = Random::new(seed);
    let mut cluster = TestCluster::with(3, settings(&mut random), seed << 16);
    let replicas = if seed % 4 == 3 { 1 } else { 3 };
    create_assets(&mut cluster, replicas, &mut random);
    // If a new directory is lost, the files that were written back into it are lost too.
    (0..3).for_each(|server| cluster.write_back(server, &[], |_| seed % 8 != 6));
    cluster.transit().delay = Duration::from_millis(3);
    cluster.transit().job_time = (0..3).map(|server| (server, Duration::from_millis(4))).collect();
    let mut clients = Clients {
        acks: cluster.subscribe(0, "ack.*"),
        deliveries: cluster.subscribe(0, "to.*"),
        round: 0,
        put_header: header(if random.below(3) == 0 { "Nats-Rollup: sub" } else { "" }),
        acknowledged: BTreeMap::new(),
        sequences: BTreeSet::new(),
        delivered: BTreeSet::new(),
    };

    explaining(seed, &mut cluster, |cluster| {
        for least_rounds in [70, 5] {
            (0..least_rounds + random.below(40)).for_each(|_| clients.publish(cluster));

            cluster.record("power cut");
            let share = random.below(4);
            for server in 0..3 {
                cluster.write_back(server, &STREAMS, |_| random.below(6) < share);
                cluster.kill(server, random.below(8) > 0);
            }
            clients.acknowledged.retain(|_, at| cluster.now.saturating_since(*at) > AT_RISK);
            (0..3).for_each(|server| cluster.start(server));
            cluster.converge();

            (0..5).for_each(|_| clients.publish(cluster));
            let until = cluster.now.saturating_add(Duration::from_secs(30));
            *coverage.entry(LOST).or_default() += loop {
                clients.receive(cluster, 10 * ROUND);
                match clients.check(cluster) {
                    Ok(lost) => break lost,
                    Err(why) => assert!(cluster.now < until, "not healed: {why}"),
                }
            };
        }
        cluster.assert_space_comes_back();
    });
}

#[test]
fn a_power_cut_loses_only_messages_within_the_sync_interval() {
    let (count, coverage) = super::run_seeds((0..4).chain([6_100_013]), run);
    assert!(count < 4 || coverage[LOST] > 0);
}
