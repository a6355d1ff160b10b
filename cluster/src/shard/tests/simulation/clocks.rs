//! Message TTLs while one server's clock is far ahead, with the usual outages. `SEEDS=200..300`
//! chooses the seeds.
//!
//! Whichever servers have led, the replicas are equal at the end. A message that has expired by all
//! clocks is gone, and a message that has expired by no clock is present.

use super::outages::Outages;
use super::{Coverage, ROUND, ROUNDS, explaining, settings};
use crate::shard::tests::script::header;
use crate::shard::tests::test_cluster::TestCluster;
use jetstream_util::random::Random;
use serde_json::{Value, json};
use std::time::Duration;

const SKEW: Duration = Duration::from_secs(100);
/// A TTL that does not expire by any server's clock.
const LONG: &str = "1h";

fn run(seed: u64, _: &mut Coverage) {
    let mut random = Random::new(seed);
    let mut cluster = TestCluster::with(3, settings(&mut random), seed << 16);
    cluster.take_down(2);
    cluster.clocks_ahead.insert(2, SKEW);
    cluster.start(2);
    cluster.converge();
    let mut outages = Outages::choose(3, Random::new(random.next()));
    let storage = if outages.spares_memory { "memory" } else { "file" };
    cluster.add_stream(json!({ "storage": storage, "allow_msg_ttl": true }));
    let inbox = cluster.subscribe(0, &format!("R.{LONG}.*"));

    explaining(seed, &mut cluster, |cluster| {
        outages.begin(cluster);
        for round in 0..ROUNDS {
            let server = random.below(3) as usize;
            let ttl = ["1s", "90s", LONG][random.below(3) as usize];
            if cluster.runs(server) {
                let reply = format!("R.{ttl}.{round}");
                let lines = format!("Nats-TTL: {ttl}");
                cluster.publish(server, "s.a", &reply, &header(&lines), &reply);
            }
            outages.strike(cluster);
            cluster.run_for(ROUND);
        }
        outages.heal(cluster);
        // The replicas must agree while the clocks still disagree about some messages.
        cluster.content("S");

        cluster.run_for(2 * SKEW);
        let content = cluster.content("S");
        assert_eq!(content.iter().find(|it| !it.contains(LONG)), None, "it has not expired");
        for (to, reply) in cluster.take_routed(inbox) {
            let ack: Value = serde_json::from_slice(&reply.payload).unwrap_or_default();
            let is_stored = ack["seq"].is_u64() && ack["error"].is_null();
            assert!(!is_stored || content.contains(&to), "{to} is gone");
        }
    });
}

#[test]
fn replicas_expire_the_same_messages_although_their_clocks_differ() {
    super::run_seeds(0..4, run);
}
