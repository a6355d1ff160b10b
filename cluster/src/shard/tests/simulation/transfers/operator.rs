//! Step-downs, scaling and moves of all assigned streams and consumers, and crashes during these
//! operations.

use super::pick;
use crate::meta::group::Group;
use crate::shard::tests::test_cluster::TestCluster;
use jetstream_util::random::Random;
use serde_json::{Value, json};

/// Each action happens on average once in its configured number of rounds. Each seed has some
/// actions often, and others rarely.
pub(super) struct Operator {
    random: Random,
    step_down_every: u64,
    resize_every: u64,
    crash_every: u64,
}

/// A stream (`S`) or a consumer (`S.c`), as it is assigned.
#[derive(Clone)]
struct Asset {
    name: String,
    config: Value,
    group: Group,
}

fn assets(cluster: &TestCluster) -> Vec<Asset> {
    let mut assets = Vec::new();
    for stream in cluster.assignments().all() {
        let (own, name) = (&stream.assignment, stream.assignment.name());
        let config = json!(own.stream.config);
        assets.push(Asset { name: name.to_owned(), config, group: own.group.clone() });
        assets.extend(stream.consumers.values().map(|consumer| Asset {
            name: format!("{name}.{}", consumer.name),
            config: json!(consumer.consumer.config),
            group: consumer.group.clone(),
        }));
    }
    assets
}

fn request(cluster: &mut TestCluster, call: &str, body: &str) {
    if let Some(leader) = cluster.meta_leader() {
        cluster.record(&format!("{call} {body}"));
        cluster.publish(leader, &format!("$JS.API.{call}"), "nobody", "", body);
    }
}

impl Operator {
    pub(super) fn new(mut random: Random) -> Operator {
        Operator {
            step_down_every: pick(&mut random, &[2, 10, 100]),
            resize_every: pick(&mut random, &[10, 25, 300]),
            crash_every: pick(&mut random, &[6, 1_000]),
            random,
        }
    }

    pub(super) fn act(&mut self, cluster: &mut TestCluster) {
        let [steps_down, resizes, crashes] =
            [self.step_down_every, self.resize_every, self.crash_every]
                .map(|rounds| self.random.below(rounds) == 0);
        if cluster.meta_leader().is_none() || !(steps_down || resizes || crashes) {
            return;
        }
        let assets = assets(cluster);
        let asset = pick(&mut self.random, &assets);
        if resizes {
            self.resize(cluster, asset);
        } else if steps_down {
            let kind = if asset.name.contains('.') { "CONSUMER" } else { "STREAM" };
            request(cluster, &format!("{kind}.LEADER.STEPDOWN.{}", asset.name), "");
        }
        // Crash the only peer of a group that is being changed, because that peer is about to
        // create or delete its RAFT log.
        let is_converting = |it: &&Asset| it.group.desired.is_some() && it.group.peers.len() == 1;
        if crashes
            && let Some(server) =
                assets.iter().filter(is_converting).find_map(|asset| cluster.elected(&asset.name))
        {
            let commit = cluster.meta_shard(server).engine().settings().guarantees.commit;
            let power = (self.random.below(2) == 0 && commit.interval().is_none())
                || cluster.disk(server).is_crashed();
            cluster.record(&format!("crash of {server}, power loss: {power}"));
            cluster.kill(server, power);
            cluster.disk(server).set_capacity(None);
            cluster.disk(server).clear_faults();
            cluster.start(server);
        }
    }

    fn resize(&mut self, cluster: &mut TestCluster, asset: Asset) {
        let Asset { name, mut config, .. } = asset;
        let is_single = config["num_replicas"] == 1;
        if let Some((stream, _)) = name.split_once('.') {
            if config["sourcing"] != true {
                config["num_replicas"] = json!(if is_single { 0 } else { 1 });
                let body = json!({ "stream_name": stream, "config": config });
                request(cluster, &format!("CONSUMER.CREATE.{name}"), &body.to_string());
            }
            return;
        }
        if self.random.below(3) == 0 {
            config["placement"] = json!({ "tags": [pick(&mut self.random, &["low", "high"])] });
        } else {
            config["num_replicas"] = json!(if is_single { 3 } else { 1 });
        }
        request(cluster, &format!("STREAM.UPDATE.{name}"), &config.to_string());
    }
}
