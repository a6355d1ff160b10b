//! One JetStream domain in several clusters that are joined by gateways.

mod leaders;
mod moves;
pub mod outages;
mod placement;
mod reading;

use serde_json::{Value, json};
use std::time::Duration;
use support::harness::{Client, Cluster, Layout, merged, run_cases};

/// Plans clusters of the given sizes with a delay of 10 ms between them, and does not start them.
/// For example, the second server of `C1` has the tags `region:C1`, `rack:1` and its own name.
pub fn plan(sizes: &[usize], layout: Layout) -> Cluster {
    let gateway_delay = Some(Duration::from_millis(10));
    let mut cluster = Cluster::plan(Layout { sizes: sizes.to_vec(), gateway_delay, ..layout });
    for (node, rack) in cluster.nodes.iter_mut().zip(sizes.iter().flat_map(|size| 0..*size)) {
        let (region, name) = (&node.cluster, &node.name);
        node.extra = format!("server_tags: [\"region:{region}\", \"rack:{rack}\", {name}]\n");
    }
    cluster
}

/// Starts the clusters that `plan` describes, with the given settings in the `jetstream` block.
fn start(sizes: &[usize], jetstream: &str) -> Cluster {
    let mut cluster = plan(sizes, Layout { jetstream: jetstream.to_owned(), ..Layout::of(0) });
    cluster.start_all();
    cluster
}

type Case = (&'static str, fn(&Cluster));

/// Runs cases side by side. Their streams must have different names.
fn run(cluster: &Cluster, cases: &[Case]) {
    run_cases(cases, 4, |case| case(cluster));
}

/// A stream that a tag places in that cluster.
pub fn in_region(name: &str, replicas: usize, cluster: &str) -> Value {
    let placement = json!({ "tags": [format!("region:{cluster}")] });
    json!({ "name": name, "num_replicas": replicas, "placement": placement })
}

pub fn durable(name: &str) -> Value {
    json!({ "durable_name": name, "ack_policy": "explicit", "ack_wait": 600_000_000_000_u64 })
}

/// A consumer with one replica, which outlasts the test.
fn ephemeral(name: &str) -> Value {
    merged(
        durable(name),
        json!({ "durable_name": null, "name": name, "inactive_threshold": 600_000_000_000_u64 }),
    )
}

/// The response to the creation of a stream, which may be an error.
#[track_caller]
pub fn try_create(client: &mut Client, config: Value) -> Value {
    client.api(&format!("STREAM.CREATE.{}", config["name"].as_str().expect("a name")), config)
}

/// Waits until an asset (`S`, or `S.c`) has settled on that many servers of a cluster, and its info
/// shows that.
#[track_caller]
pub fn wait_until_in(cluster: &Cluster, asset: &str, replicas: usize, name: &str) -> Vec<usize> {
    let peers = cluster.settled_on(asset, |peers| {
        peers.len() == replicas && peers.iter().all(|n| cluster.nodes[*n].cluster == name)
    });
    let kind = if asset.contains('.') { "CONSUMER" } else { "STREAM" };
    let info = cluster.client(peers[0]).api_ok(&format!("{kind}.INFO.{asset}"), Value::Null);
    assert_eq!(info["cluster"]["name"], name);
    peers
}
