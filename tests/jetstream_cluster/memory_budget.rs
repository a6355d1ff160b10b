//! The memory of real servers follows the formula of docs/sizing.md.

use serde_json::json;
use support::Server;
use support::harness::{Cluster, Layout};

const MIB: u64 = 1 << 20;
const BUDGET: u64 = 16 * MIB;
const STREAMS: u64 = 40;
/// Each stream gets 4 MiB, so that all streams together are ten times the budget.
const MESSAGES: u64 = 64;
const MESSAGE_BYTES: usize = 64 << 10;

/// The terms of the formula, besides the process itself.
const BUDGET_TIMES: u64 = 2;
const STREAM_BYTES: u64 = 128 << 10;
const SHARD_BYTES: u64 = 24 * MIB;
const SHARDS: u64 = 2;

fn assert_within_formula(replicas: usize) {
    let jetstream = format!("max_cache_memory: {BUDGET}, shards: {SHARDS}");
    let mut cluster = Cluster::plan(Layout { jetstream, ..Layout::of(replicas) });
    if replicas == 1 {
        cluster.nodes[0].is_clustered = false;
        cluster.launch(0);
    } else {
        cluster.start_all();
    }
    let process = Vec::from_iter((0..replicas).map(|n| cluster[n].peak_resident_bytes()));

    let mut client = cluster.client(0);
    let names = Vec::from_iter((0..STREAMS).map(|n| format!("S{n}")));
    for name in &names {
        client.create_stream(json!({ "name": name, "num_replicas": replicas }));
    }
    let payload = "x".repeat(MESSAGE_BYTES);
    for _ in 0..MESSAGES {
        names.iter().for_each(|name| _ = client.publish(name, &payload));
    }
    for name in &names {
        let found = client.api_ok(&format!("STREAM.MSG.GET.{name}"), json!({ "seq": 1 }));
        assert_eq!(found["message"]["subject"], name.as_str());
        client.wait_for_messages(name, MESSAGES);
    }

    let formula = BUDGET_TIMES * BUDGET + STREAMS * STREAM_BYTES + SHARDS * SHARD_BYTES;
    for (n, process) in process.iter().enumerate() {
        let grown = cluster[n].peak_resident_bytes() - process;
        println!("server {n} has grown by {} of {} MiB", grown / MIB, formula / MIB);
        assert!(grown < formula, "server {n} has grown by {grown} bytes");

        let report = &cluster[n].monitor("/varz")["cache_memory"];
        assert_eq!(report["limit"], BUDGET);
        assert!(report["evictions"].as_u64() > Some(0), "{report}");
        assert!(report["uses"]["write_buffers"].is_u64(), "{report}");
    }

    // Startup reads the messages within the duplicate window of each stream.
    cluster.kill(0);
    cluster.launch(0);
    cluster.wait_for_monitor(0, "/healthz", json!({ "status": "ok" }));
    let grown = cluster[0].peak_resident_bytes() - process[0];
    assert!(grown < formula, "startup has taken {grown} bytes");
}

#[test]
#[ignore = "long"]
fn memory_use_of_a_single_server_stays_within_the_sizing_formula() {
    assert_within_formula(1);
}

#[test]
#[ignore = "long"]
fn memory_use_of_each_clustered_server_stays_within_the_sizing_formula() {
    assert_within_formula(3);
}

/// With a budget of one byte, the RAFT entries alone exceed it, so every pass of a shard evicts.
#[test]
#[ignore = "long"]
fn a_tiny_max_cache_memory_causes_no_lost_or_refused_messages() {
    const COUNT: u64 = 200;
    let jetstream = "max_cache_memory: 1".to_owned();
    let mut cluster = Cluster::plan(Layout { jetstream, ..Layout::of(3) });
    cluster.start_all();
    let mut client = cluster.client(0);
    client.create_stream(json!({ "name": "S", "num_replicas": 3 }));
    client.create_consumer("S", json!({ "durable_name": "c", "ack_policy": "none" }));

    let payload = |number: u64| number.to_string() + &"x".repeat(MESSAGE_BYTES);
    (1..=COUNT).for_each(|number| client.send("S", "", &[], payload(number).as_bytes()));
    client.wait_for_messages("S", COUNT);
    for number in 1..=COUNT {
        assert!(client.fetch("S", "c").text() == payload(number), "message {number}");
    }
    for n in 0..3 {
        support::wait_until("the replica is complete", || {
            (cluster[n].monitor("/jsz")["messages"] == COUNT).then_some(())
        });
    }
}

#[test]
fn the_budget_follows_gomemlimit_unless_it_is_configured() {
    let cases = [
        ("256MiB", "", Some(64 * MIB), false),
        ("1MiB", "", Some(16 * MIB), false),
        ("256MiB", "max_cache_memory: 100MB", Some(100 * MIB), true),
        ("256MB", "", None, true),
    ];
    for (variable, option, limit, warns) in cases {
        let store = tempfile::tempdir().expect("a directory");
        let store = store.path().display();
        let config =
            format!("http: \"127.0.0.1:-1\"\njetstream {{ store_dir: \"{store}\"\n{option} }}");
        let server = Server::start_with_variables(&[("GOMEMLIMIT", variable)], &config);
        let is_warning = |line: &String| line.contains("`GOMEMLIMIT` has no effect");
        assert_eq!(server.log_lines().iter().any(is_warning), warns, "{variable} {option}");

        let Some(limit) = limit else { continue };
        assert_eq!(server.monitor("/varz")["cache_memory"]["limit"], limit);
        let metrics = server.monitor_text("/metrics");
        let has = |start: &str, rest: &str| {
            metrics.lines().any(|line| line.starts_with(start) && line.contains(rest))
        };
        assert!(has("jetstream_server_cache_memory_limit_bytes{", &format!(" {limit}")));
        assert!(has("jetstream_server_cache_memory_bytes{", r#"use="raft_logs""#));
        assert!(has("jetstream_server_cache_evictions_total{", " 0"));
    }
}
