//! Servers form a cluster, and keep it over faults.

use serde_json::json;
use support::harness::Cluster;

#[test]
fn three_servers_replicate_a_stream_and_survive_a_kill_of_its_leader() {
    let mut cluster = Cluster::start(3);
    let mut client = cluster.client(0);
    client.create_stream(json!({ "name": "S", "subjects": ["s"], "num_replicas": 3 }));
    client.create_consumer("S", json!({ "durable_name": "c", "ack_policy": "explicit" }));
    assert_eq!(client.publish("s", "one"), 1);
    let first = client.fetch("S", "c");
    assert_eq!(first.text(), "one");
    client.ack(&first);

    let leader = cluster.stream_leader("S");
    cluster.kill(leader);
    let mut client = cluster.client(cluster.other_than(&[]));
    assert_eq!(client.publish("s", "two"), 2);
    assert_eq!(client.fetch("S", "c").text(), "two");

    (0..3).for_each(|n| cluster.kill(n));
    cluster.start_all();
    assert_eq!(cluster.client(leader).publish("s", "three"), 3);
}

#[test]
fn the_majority_accepts_publishes_while_the_leader_is_partitioned() {
    let cluster = Cluster::start_proxied(3);
    cluster.client(0).create_stream(json!({ "name": "S", "subjects": ["s"], "num_replicas": 3 }));
    let leader = cluster.stream_leader("S");
    cluster.partition(&[leader]);
    assert_eq!(cluster.client(cluster.other_than(&[leader])).publish("s", "one"), 1);
    cluster.heal();
    assert_eq!(cluster.client(leader).publish("s", "two"), 2);
}
