//! Servers whose streams are on several shards. The simulation of whole servers varies the number
//! of shards too.

use super::test_cluster::{Profile, TestCluster};
use jetstream_disk::{Disk, JOURNAL_DIR};
use serde_json::json;
use std::path::Path;

pub(crate) fn name(n: usize) -> String {
    format!("S{n}")
}

/// Returns three servers with different numbers of shards, and this many streams, each with a
/// message and a consumer.
pub(crate) fn with_streams(shards: [usize; 3], streams: usize, replicas: usize) -> TestCluster {
    let profiles = shards.map(|shards| Profile { shards, ..Profile::default() });
    let mut cluster = TestCluster::of(profiles.to_vec(), Default::default(), 0);
    for name in (0..streams).map(name) {
        cluster.add_stream(json!({ "name": name, "num_replicas": replicas }));
        let consumer = cluster.try_consumer(
            &name,
            json!({ "name": "c", "durable_name": "c", "ack_policy": "explicit" }),
        );
        assert_eq!(consumer["name"], "c", "{consumer}");
        assert_eq!(cluster.send(&name, "", &name)["seq"], 1);
    }
    cluster
}

pub(crate) fn assert_all_served(cluster: &mut TestCluster, streams: usize) {
    cluster.converge();
    let list = cluster.api(1, "STREAM.LIST", "");
    assert_eq!(
        (list["streams"].as_array().map(Vec::len), list.get("missing")),
        (Some(streams), None)
    );
    for (n, name) in (0..streams).map(name).enumerate() {
        assert_eq!(cluster.api(n % 3, &format!("CONSUMER.INFO.{name}.c"), "")["num_pending"], 1);
        assert_eq!(cluster.common_content(&name).map(|content| content[&1].clone()), Ok(name));
    }
}

/// A clean stop must remove the journal, because a Go server does not read it and `--migrate` warns
/// if it exists.
#[test]
fn a_clean_stop_leaves_no_journal() {
    let mut cluster = with_streams([2; 3], 8, 3);
    let names: Vec<String> = (0..8).map(name).collect();
    cluster.send_all(&names.iter().map(|name| (name.as_str(), "", "together")).collect::<Vec<_>>());
    let parts = |cluster: &TestCluster| {
        cluster.disk(0).list(&Path::new("/js").join(JOURNAL_DIR)).unwrap_or_default().len()
    };
    assert_eq!(parts(&cluster), 1);
    cluster.stop(0);
    assert_eq!(parts(&cluster), 0);
}
