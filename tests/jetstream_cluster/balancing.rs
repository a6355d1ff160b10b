//! A cluster grows: replicas move to the new servers on request.

use serde_json::{Value, json};
use support::harness::{Client, Cluster, Workload, assert_contains, eventually};

/// Waits until at most `moves` remain. Each move has the whole timeout.
fn wait_for_remaining(system: &mut Client, moves: u64) -> Value {
    let remaining = |report: &Value| report["remaining"].as_u64().unwrap_or(u64::MAX);
    let mut report = Value::Null;
    while remaining(&report) > moves {
        report = system.api_until("META.BALANCE.INFO", |next| remaining(next) < remaining(&report));
    }
    report
}

/// `BALANCE_STREAMS` sets the number of streams, which must be a multiple of five. Setting the
/// variable also adds active clients. They are off by default, because alongside other tests they
/// would make the moves of a debug build take minutes.
#[test]
#[ignore = "long"]
fn rebalancing_from_three_to_five_servers_survives_a_meta_leader_kill() {
    let asked = std::env::var("BALANCE_STREAMS").ok();
    let streams: usize = asked.as_ref().map_or(10, |text| text.parse().expect("a number"));
    let mut cluster = Cluster::start(3);
    let workload = asked.map(|_| Workload::with_all_retentions(&cluster, 3));
    let busy_streams = workload.as_ref().map_or(0, |it| it.streams().count());
    let mut client = cluster.client(0);
    let names: Vec<String> = (busy_streams..streams).map(|n| format!("T{n}")).collect();
    for name in &names {
        client.create_stream(json!({ "name": name, "num_replicas": 3 }));
        client.publish(name, "kept");
    }

    cluster.add("C0");
    cluster.add("C0");
    cluster.start_all();
    let (share, mut system) = (streams as u64 * 3 / 5, cluster.system(0));
    eventually("a plan for five servers", || {
        let plan = system.try_api("META.BALANCE", &json!({ "dry_run": true }))?;
        if plan["total"] == 2 * share { Ok(()) } else { Err(plan.to_string()) }
    });
    // Ignore the response: if the request times out, the client repeats it, and the server refuses
    // the repetition.
    system.api("META.BALANCE", Value::Null);
    wait_for_remaining(&mut system, 2 * share - 2);

    let killed = cluster.meta_leader();
    cluster.kill(killed);
    let mut system = cluster.system(cluster.other_than(&[killed]));
    let waiting_for = format!("server S{killed} is offline");
    system.wait_for("META.BALANCE.INFO", json!({ "waiting_for": waiting_for }));
    cluster.restart(killed);

    let report = wait_for_remaining(&mut system, 0);
    assert_contains(&report["servers"], json!(vec![json!({ "replicas": share }); 5]));
    assert_eq!(system.api_ok("META.BALANCE", Value::Null)["total"], 0);

    let mut client = cluster.client(4);
    for name in &names {
        client.wait_for_messages(name, 1);
    }
    if let Some(workload) = workload {
        workload.wait_until_current(&cluster);
        workload.check(&cluster);
    }
    cluster.wait_for_no_problems(4);
}
