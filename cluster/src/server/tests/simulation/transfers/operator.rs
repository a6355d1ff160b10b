//! Step-downs, scaling and moves of whatever is assigned, and crashes while those are under way.

use super::pick;
use crate::meta::group::Group;
use crate::server::tests::net::Net;
use jetstream::random::Random;
use serde_json::{Value, json};

/// Each action happens once in so many rounds on average. A seed has some often, others hardly.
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

fn assets(net: &Net) -> Vec<Asset> {
    let mut assets = Vec::new();
    for stream in net.assignments().all() {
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

fn request(net: &mut Net, call: &str, body: &str) {
    if let Some(leader) = net.meta_leader() {
        net.note(&format!("{call} {body}"));
        net.publish(leader, &format!("$JS.API.{call}"), "nobody", "", body);
    }
}

impl Operator {
    pub fn new(mut random: Random) -> Operator {
        Operator {
            step_down_every: pick(&mut random, &[2, 10, 100]),
            resize_every: pick(&mut random, &[10, 25, 300]),
            crash_every: pick(&mut random, &[6, 1_000]),
            random,
        }
    }

    pub fn act(&mut self, net: &mut Net) {
        let [steps_down, resizes, crashes] =
            [self.step_down_every, self.resize_every, self.crash_every]
                .map(|rounds| self.random.below(rounds) == 0);
        if net.meta_leader().is_none() || !(steps_down || resizes || crashes) {
            return;
        }
        let assets = assets(net);
        let asset = pick(&mut self.random, &assets);
        if resizes {
            self.resize(net, asset);
        } else if steps_down {
            let kind = if asset.name.contains('.') { "CONSUMER" } else { "STREAM" };
            request(net, &format!("{kind}.LEADER.STEPDOWN.{}", asset.name), "");
        }
        // The only peer of a changing group is about to gain or to lose its log.
        let is_converting = |it: &&Asset| it.group.desired.is_some() && it.group.peers.len() == 1;
        if crashes
            && let Some(server) =
                assets.iter().filter(is_converting).find_map(|asset| net.elected(&asset.name))
        {
            let power = self.random.below(2) == 0 || net.disk(server).is_crashed();
            net.note(&format!("crash of {server}, power loss: {power}"));
            net.kill(server, power);
            net.disk(server).set_capacity(None);
            net.disk(server).clear_faults();
            net.start(server);
        }
    }

    fn resize(&mut self, net: &mut Net, asset: Asset) {
        let Asset { name, mut config, .. } = asset;
        let is_single = config["num_replicas"] == 1;
        if let Some((stream, _)) = name.split_once('.') {
            if config["sourcing"] != true {
                config["num_replicas"] = json!(if is_single { 0 } else { 1 });
                let body = json!({ "stream_name": stream, "config": config });
                request(net, &format!("CONSUMER.CREATE.{name}"), &body.to_string());
            }
            return;
        }
        if self.random.below(3) == 0 {
            config["placement"] = json!({ "tags": [pick(&mut self.random, &["low", "high"])] });
        } else {
            config["num_replicas"] = json!(if is_single { 3 } else { 1 });
        }
        request(net, &format!("STREAM.UPDATE.{name}"), &config.to_string());
    }
}
