//! After a reload, a member of a cluster serves its clients as it would after a restart.

use nats_base::jwt::account::JetStreamLimits;
use serde_json::json;
use support::harness::{Cluster, Layout, eventually};
use support::realm::{Realm, Tenant};

/// Regression test: whether requests were forwarded was decided only once, at startup.
#[test]
fn the_api_stays_reachable_when_reloads_disable_and_enable_jetstream_on_a_server() {
    let mut tenant = Tenant::new("T");
    tenant.claims.account.limits.jetstream =
        JetStreamLimits { disk_storage: -1, streams: -1, ..JetStreamLimits::default() };
    for layout in [Layout::of(3), Layout::of(3).signed(&Realm::new(), &tenant)] {
        let mut cluster = Cluster::start_with(layout);
        let mut client = cluster.client(0);
        client.create_stream(json!({ "name": "S", "num_replicas": 3 }));
        for (messages, is_enabled) in [(1, false), (2, true), (3, false)] {
            cluster.nodes[0].jetstream = format!("enabled: {is_enabled}");
            cluster.reload(0);
            assert_eq!(client.publish("S", "m"), messages);
            client.wait_for("STREAM.INFO.S", json!({ "state": { "messages": messages } }));
            if is_enabled {
                cluster.wait_for_monitor(0, "/jsz", json!({ "messages": messages }));
            }
        }
    }
}

/// Regression test: JetStream kept using the cluster name from startup.
#[test]
#[ignore = "long"]
fn streams_are_shown_and_placed_in_a_cluster_that_a_reload_has_renamed() {
    let mut cluster = Cluster::start(3);
    let mut client = cluster.client(0);
    client.create_stream(json!({ "name": "S" }));
    cluster.nodes.iter_mut().for_each(|node| node.cluster = "NEW".to_owned());
    (0..3).for_each(|n| cluster.reload(n));
    cluster.wait_until_ready();
    client.wait_for("STREAM.INFO.S", json!({ "cluster": { "name": "NEW" } }));

    // The meta leader learns the other servers' cluster names from their statistics.
    for (call, name) in [("CREATE", "T"), ("UPDATE", "S")] {
        eventually("three servers of the new name", || {
            let config = json!({ "name": name, "num_replicas": 3 });
            let response = client.try_api(&format!("STREAM.{call}.{name}"), &config)?;
            if response["error"].is_null() { Ok(()) } else { Err(response.to_string()) }
        });
        cluster.settled_peers(name, 3);
    }
}
