//! Steps that the tests of queued moves and of paced catch-ups share.

use super::test_cluster::TestCluster;
use cluster_replication::settings::Settings;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// Three servers with the streams `T0`, `T1`, …, and further servers without any.
pub(crate) fn grown(streams: usize, new_servers: usize) -> TestCluster {
    let mut cluster = TestCluster::new(3);
    for name in (0..streams).map(|n| format!("T{n}")) {
        cluster.add_stream(json!({ "name": name }));
        cluster.publish(0, &name, "", "", "kept");
    }
    for _ in 0..new_servers {
        cluster.add_server();
        cluster.seconds(5);
    }
    cluster
}

/// A cluster in which a catch-up of the 200 messages of `S` takes about 20 seconds.
pub(crate) fn slow(servers: usize, replicas: usize) -> TestCluster {
    let settings = Settings { max_catch_up_rate: 10_000, ..Settings::default() };
    let mut cluster = TestCluster::with(servers, settings, 0);
    cluster.add_stream(json!({ "num_replicas": replicas }));
    cluster.send_all(&[("s.a", "", "x".repeat(950).as_str()); 200]);
    if replicas > 1 {
        cluster.discard_log(Some("S"));
    }
    cluster
}

pub(crate) fn progress(cluster: &mut TestCluster) -> Value {
    cluster.call_as_system("META.BALANCE.INFO", Value::Null)
}

/// One figure of each server in a report.
pub(crate) fn column(report: &Value, name: &str) -> Vec<u64> {
    let servers = report["servers"].as_array().unwrap_or_else(|| panic!("{report}"));
    servers.iter().map(|server| server[name].as_u64().expect("a number")).collect()
}

/// Waits for all moves, and asserts that no server has two moves at a time. Returns each server's
/// number of replicas.
pub(crate) fn finish(cluster: &mut TestCluster) -> Vec<u64> {
    cluster.wait_until("the end of all moves", |cluster| {
        let groups = || cluster.assignments().all().map(|it| &it.assignment.group);
        let mut busy = BTreeSet::new();
        for moving in groups().filter_map(|group| group.paced_move()) {
            assert!(busy.insert(moving.from) && moving.to.is_none_or(|to| busy.insert(to)));
        }
        groups().all(|group| group.desired.is_none() && group.queued_moves.is_empty())
    });
    column(&progress(cluster), "replicas")
}
