//! Many bytes pass through streams that retain only a few messages, under the usual outages. Stores
//! and logs far exceed their bounds unless their space is reclaimed. `SEEDS=200..300` chooses the
//! seeds.
//!
//! Odd seeds have a `sync_interval`. Each seed ends by killing all servers just after snapshots
//! have replaced whole logs. No data may be lost.

use super::outages::Outages;
use super::{Coverage, ROUND, explaining, settings};
use crate::shard::tests::script::{SECOND, merged, text};
use crate::shard::tests::test_cluster::TestCluster;
use jetstream_util::random::Random;
use serde_json::{Value, json};

const ROUNDS: u64 = 160;
const STREAMS: [&str; 2] = ["KV", "QUEUE"];
const PASSED: &str = "large messages";

fn create_assets(cluster: &mut TestCluster, interval: &str) {
    let configs = [json!({ "max_msgs_per_subject": 1 }), json!({ "retention": "workqueue" })];
    for (name, config) in STREAMS.into_iter().zip(configs) {
        // A limit this small results in blocks of 32 kB.
        let limits = json!({ "max_bytes": 120_000, "discard": "new" });
        let names = json!({ "name": name, "subjects": [format!("{name}.*")] });
        cluster.add_stream(merged(merged(names, limits), config));
    }
    cluster.add_stream(json!({ "metadata": { "sync_interval": interval } }));

    let worker = json!({
        "name": "c", "durable_name": "c", "deliver_subject": "worker", "ack_policy": "explicit",
        "filter_subject": "QUEUE.passes", "ack_wait": SECOND,
    });
    assert!(cluster.try_consumer("QUEUE", worker)["error"].is_null());
}

/// Kills all servers just after snapshots have replaced their whole logs. Regression test: the
/// entries that followed such a snapshot stayed in a temporary file until the next sync.
fn kill_after_snapshots_of_whole_logs(cluster: &mut TestCluster, random: &mut Random) {
    let first_entry = |cluster: &TestCluster, server| {
        let log = cluster.cluster_of(server).groups.log(cluster.group_id(server, "S")?)?;
        Some(log.state().first_seq.get())
    };
    let leader = cluster.leading("S");
    let before = cluster.raft_of(leader, "S").expect("a member").last().index.0;
    // Publish a large message, because a snapshot removes the whole log only if the log is long.
    let mut large = String::new();
    random.append_name(300_000, &mut large);
    assert_eq!(cluster.send("s.a", "", &large)["error"], Value::Null);
    cluster.wait_until("snapshots of the whole logs", |cluster| {
        (0..3).all(|server| first_entry(cluster, server) > Some(before + 1))
    });

    assert_eq!(cluster.ask(leader, "s.a", "last").expect("a reply")["error"], Value::Null);
    cluster.restart_all(false);
    assert!(cluster.content("S") == [large, "last".to_owned()], "the kill has lost a message");
}

fn run(seed: u64, coverage: &mut Coverage) {
    let mut random = Random::new(seed);
    let mut settings = settings(&mut random);
    // Compare digests less often than snapshots are taken. A log would never become idle if a
    // digest marker followed each of its snapshots.
    settings.scrub.pause = 2 * settings.compaction.interval;
    let mut cluster = TestCluster::with(3, settings, seed << 16);
    let mut outages = Outages::choose(3, Random::new(random.next()));
    if seed % 2 == 1 {
        outages.use_sync_interval(&mut cluster);
    }
    create_assets(&mut cluster, if outages.syncs_late { "2m" } else { "always" });
    let (acks, worker) = (cluster.subscribe(0, "ack.*"), cluster.subscribe(0, "worker"));
    // Use a random payload, so that compression does not shrink the entries.
    let mut large = String::new();
    random.append_name(8_000, &mut large);

    explaining(seed, &mut cluster, |cluster| {
        outages.begin(cluster);
        for round in 0..ROUNDS {
            let name = round.to_string();
            let (key, payload) =
                if random.below(8) == 0 { (&*name, &name) } else { ("passes", &large) };
            for stream in STREAMS {
                cluster.publish(0, &format!("{stream}.{key}"), &format!("ack.{key}"), "", payload);
            }
            for job in cluster.take(worker) {
                cluster.publish(0, &text(&job.reply), "", "", "+ACK");
            }
            outages.strike(cluster);
            cluster.run_for(ROUND);
        }
        outages.heal(cluster);
        cluster.unsubscribe(worker);
        cluster.converge();
        // Check before the kill, because startup frees space too.
        cluster.assert_bounded_at_rest();
        kill_after_snapshots_of_whole_logs(cluster, &mut random);

        let [values, jobs] = STREAMS.map(|stream| cluster.content(stream));
        for (to, ack) in cluster.take_routed(acks) {
            let ack: Value = serde_json::from_slice(&ack.payload).unwrap_or_default();
            let stored = if ack["stream"] == "KV" { &values } else { &jobs };
            match &to[4..] {
                _ if ack["seq"].as_u64().is_none_or(|sequence| sequence == 0) => {}
                "passes" => *coverage.entry(PASSED).or_default() += 1,
                key => assert!(stored.iter().any(|it| it == key), "{ack} is lost"),
            }
        }
        cluster.assert_space_comes_back();
    });
}

#[test]
fn disk_use_follows_the_live_bytes_whatever_fails() {
    let (count, coverage) = super::run_seeds([1, 6_100_014, 6_100_024], run);
    assert!(coverage[PASSED] > 10 * count as u64);
}
