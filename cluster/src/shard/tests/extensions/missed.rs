//! The count of missed messages of a replicated consumer, whose leader changes while retention
//! removes messages.

use crate::shard::test_cluster::TestCluster;
use crate::shard::tests::consumers::next;
use jetstream_api::problem::Kind;
use jetstream_util::random::Random;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::Duration;

const SECOND: u64 = 1_000_000_000;

fn start(stream: Value) -> TestCluster {
    let mut cluster = TestCluster::new(3);
    cluster.add_stream(stream);
    cluster.add_consumer(
        json!({"ack_policy": "explicit", "filter_subject": "s.a", "ack_wait": 10_000 * SECOND}),
    );
    cluster
}

/// Runs random operations, and compares the count with a model after each.
fn run(seed: u64, read_consistency: &str) {
    let mut random = Random::new(seed);
    let metadata = json!({"read_consistency": read_consistency});
    let mut cluster = start(json!({"max_msgs": 8, "max_age": 20 * SECOND, "metadata": metadata}));
    let (mut open, mut undelivered, mut expected) = (BTreeSet::new(), BTreeSet::new(), 0);
    for step in 0..30 {
        let operation = random.below(10);
        // The consumer has no leader while the next messages displace others.
        let mut victim = None;
        if operation == 0 && cluster.leader("S") != cluster.leader("S.c") {
            victim = Some(cluster.leader("S.c"));
            victim.iter().for_each(|server| cluster.kill(*server, false));
        }
        match operation {
            0..=4 => {
                let via = victim.map_or(0, |server| (server + 1) % 3);
                for _ in 0..=random.below(8) {
                    let subject = if random.below(3) == 0 { "s.b" } else { "s.a" };
                    let ack = cluster.ask(via, subject, "order").expect("an acknowledgement");
                    let own = ack["seq"].as_u64().filter(|_| subject == "s.a");
                    open.extend(own);
                    undelivered.extend(own);
                }
            }
            5 | 6 if !undelivered.is_empty() => {
                let (_, reply) = next(&mut cluster, 0).expect("a message");
                let sequence: u64 =
                    reply.split('.').nth(5).and_then(|it| it.parse().ok()).expect("a sequence");
                undelivered.remove(&sequence);
                if operation == 5 {
                    cluster.ask(0, &reply, "+ACK").expect("a confirmation");
                    open.remove(&sequence);
                }
            }
            7 => {
                let follower = cluster.follower("S.c");
                cluster.make_leader("S.c", follower);
            }
            8 => cluster.run_for(Duration::from_secs(random.below(15))),
            9 => {
                // The count of the last second is lost if all replicas stop at once.
                let follower = cluster.follower("S.c");
                cluster.make_leader("S.c", follower);
                (0..3).for_each(|server| cluster.stop(server));
                cluster.run_for(Duration::from_secs(random.below(15)));
                (0..3).for_each(|server| cluster.start(server));
                cluster.run_for(Duration::from_secs(12));
            }
            _ => {}
        }
        if let Some(server) = victim {
            cluster.run_for(Duration::from_secs(6));
            cluster.start(server);
            cluster.run_for(Duration::from_secs(4));
        }

        // Messages expire between two requests, so read until the stream stands still.
        let first_of = |it: &mut TestCluster| it.info("S")["state"]["first_seq"].as_u64();
        let (first, info) = loop {
            let before = first_of(&mut cluster);
            cluster.run_for(Duration::from_millis(50));
            let info = measured(&mut cluster, "CONSUMER.INFO.S.c");
            if before == first_of(&mut cluster) {
                break (before.expect("a sequence"), info);
            }
        };
        let before = open.len();
        open.retain(|sequence| *sequence >= first);
        undelivered.retain(|sequence| *sequence >= first);
        expected += (before - open.len()) as u64;
        let shown = info["num_missed"].as_u64().unwrap_or(0);
        assert_eq!(shown, expected, "seed {seed}, step {step}, operation {operation}: {info}");
    }
}

#[test]
#[ignore = "long"]
fn the_count_of_missed_messages_is_exact_across_leaders_and_restarts() {
    for seed in 1..=6 {
        run(seed, if seed % 3 == 0 { "strong" } else { "linearizable" });
    }
}

#[test]
fn a_deletion_is_not_missed_and_a_new_leader_reports_what_was() {
    let mut cluster = start(json!({"max_msgs": 3}));
    for _ in 0..5 {
        cluster.ask(0, "s.a", "order").expect("an acknowledgement");
    }
    cluster.call_ok("STREAM.MSG.DELETE.S", json!({"seq": 3}));
    cluster.call_ok("STREAM.PURGE.S", json!({"keep": 1}));
    let follower = cluster.follower("S.c");
    cluster.make_leader("S.c", follower);
    assert_eq!(measured(&mut cluster, "CONSUMER.INFO.S.c")["num_missed"], 2);
    assert_eq!(cluster.findings(follower), [Kind::MessagesMissed]);
}

/// Sends a request with the header that asks for the lag, the missed messages and the disk use.
fn measured(cluster: &mut TestCluster, call: &str) -> Value {
    let header = "NATS/1.0\r\nNats-Measures: true\r\n\r\n";
    cluster.ask_with(cluster.any(), &format!("$JS.API.{call}"), header, "").expect("a reply")
}

#[test]
#[ignore = "long"]
fn only_a_request_with_the_header_gets_the_measures() {
    let mut cluster = TestCluster::with_stream(json!({ "max_msgs": 1 }));
    cluster.add_consumer(json!({}));
    cluster.fill(0..2);
    cluster.seconds(30);
    for (call, field) in [("CONSUMER.INFO.S.c", "num_missed"), ("CONSUMER.LIST.S", "lag_seconds")] {
        assert!(measured(&mut cluster, call).to_string().contains(field), "{call}");
        assert!(!cluster.api(0, call, "").to_string().contains(field), "{call}");
    }
}
