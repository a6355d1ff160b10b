//! `/statusz`, the figures of the status page, in a cluster.

use serde_json::{Value, json};
use support::harness::{Cluster, Layout, assert_contains};

/// Waits until the part of a server's status that `query` selects contains `expected`.
#[track_caller]
fn status(cluster: &Cluster, n: usize, query: &str, expected: Value) -> Value {
    cluster.wait_for_monitor(n, &format!("/statusz?{query}"), expected)
}

/// Regression test: a follower showed a consumer that was far behind as keeping up, omitted the
/// streams of other servers, and was green while a stream was unavailable.
#[test]
#[ignore = "long"]
fn every_server_shows_each_assets_state_from_its_leader_or_shows_it_as_unavailable() {
    let mut cluster = Cluster::plan(Layout::of(3));
    cluster.nodes[2].extra = "server_tags: [last]".to_owned();
    cluster.start_all();
    let mut client = cluster.client(0);
    client.create_stream(json!({ "name": "S", "subjects": ["s"], "num_replicas": 3 }));
    client.create_stream(json!({ "name": "ALONE", "placement": { "tags": ["last"] } }));
    client.create_consumer("S", json!({ "durable_name": "late", "ack_policy": "explicit" }));
    client.create_consumer("ALONE", json!({ "durable_name": "idle" }));
    client.fill_stream("s", 500);
    let late = json!({ "name": "late", "state": "stalled", "figures": { "pending": 500 } });
    for n in 0..3 {
        let alone = json!({ "name": "ALONE", "state": "ok", "leader": "S2", "figures": { "consumers": 1 } });
        let expected = json!({
            "server": format!("S{n}"), "level": "ok", "problems": { "total": 0 },
            "totals": { "servers_reporting": 3, "messages": 500, "consumers_behind": 1 },
            "streams": { "rows": [{ "name": "S", "settings": { "subjects": ["s"] } }, alone] },
            "consumers": { "rows": [late, { "name": "idle", "state": "ok" }] },
        });
        let found = status(&cluster, n, "", expected);
        for (m, server) in found["servers"]["rows"].as_array().expect("rows").iter().enumerate() {
            assert_contains(server, json!({ "name": format!("S{m}"), "own": m == n }));
            for figure in ["free_disk", "sync_seconds"] {
                assert!(server["storage"][figure].as_f64() > Some(0.0), "{server}");
            }
        }
    }

    for (query, list, expected) in [
        ("list=consumers&sort=name", "consumers", json!(["idle", "late"])),
        ("list=consumers&sort=pending&desc=1&offset=1", "consumers", json!(["idle"])),
        ("q=alo+IDL", "consumers", json!(["idle"])),
        ("account=A&stream=S", "consumers", json!(["late"])),
        ("account=B&stream=S", "streams", json!([])),
        ("server=S0", "streams", json!(["S"])),
        ("server=S0", "servers", json!(["S0"])),
    ] {
        let found = cluster[0].monitor(&format!("/statusz?{query}"));
        let rows = found[list]["rows"].as_array().expect("rows");
        assert_eq!(
            rows.iter().map(|row| row["name"].clone()).collect::<Value>(),
            expected,
            "{query}"
        );
    }
    let refusal = cluster[0].monitor_text("/statusz?list=streams&sort=colour");
    assert!(refusal.contains("streams have no column \"colour\""), "{refusal}");

    cluster.kill(2);
    let affected = json!([
        { "stream": "ALONE", "unavailable": true },
        { "stream": "S", "unavailable": false },
    ]);
    let problems = json!([{ "kind": "server_offline", "item": "S2", "affected": affected }]);
    let lost = json!({ "state": "unavailable", "leader": null, "figures": null });
    let replicas = json!([{}, {}, { "name": "S2", "role": "offline" }]);
    let degraded = json!({ "state": "degraded", "reason": "S2 offline", "replicas": replicas });
    for n in 0..2 {
        let expected = json!({
            "level": "critical", "problems": { "total": 1, "rows": problems },
            "totals": { "servers": 3, "servers_reporting": 2, "streams": 2, "streams_reporting": 1 },
            "servers": { "rows": [{ "state": "ok" }, { "state": "ok" }, lost] },
            "streams": { "rows": [lost, degraded] },
            "consumers": { "rows": [lost, late] },
        });
        let found = status(&cluster, n, "", expected);
        assert!(matches!(found["meta_leader"].as_str(), Some("S0" | "S1")), "{found}");
    }

    cluster.kill(1);
    let lost = json!({ "state": "unavailable" });
    let expected = json!({
        "level": "critical", "meta_leader": null, "streams": { "rows": [lost, lost] },
    });
    status(&cluster, 0, "", expected);
}

#[test]
#[ignore = "long"]
fn the_status_covers_servers_behind_gateways_and_shows_a_lost_gateway_as_unavailable() {
    let mut cluster = Cluster::start_with(Layout { sizes: vec![2, 1], ..Layout::of(3) });
    let link = |server: &str, name: &str, state: &str| json!({ "kind": "gateway", "server": server, "name": name, "state": state });
    let links = [link("S0", "C1", "ok"), link("S1", "C1", "ok"), link("S2", "C0", "ok")];
    status(&cluster, 0, "", json!({ "level": "ok", "links": { "rows": links } }));
    cluster.kill(2);
    let links = [link("S0", "C1", "unavailable"), link("S1", "C1", "unavailable")];
    status(&cluster, 0, "", json!({ "level": "warning", "links": { "rows": links } }));
}

/// The monitoring port requires no login, so the load on the cluster must not grow with the number
/// of requests to that port.
#[test]
fn many_statusz_requests_share_one_poll_of_the_cluster() {
    let cluster = Cluster::start(3);
    let id = cluster[1].monitor("/varz")["server_id"].as_str().expect("an id").to_owned();
    let subject = format!("$SYS.REQ.SERVER.{id}.VARZ");
    let mut system = cluster.system(0);
    system.subscribe(&subject);
    let start = std::time::Instant::now();
    for n in 0..50 {
        cluster[0].monitor(&format!("/statusz?q={n}"));
    }
    system.send(&subject, "", &[], b"end");
    let gatherings = std::iter::repeat_with(|| system.next_message());
    let gatherings = gatherings.take_while(|message| message.text() != "end").count() as u64;
    assert!((1..=1 + start.elapsed().as_secs()).contains(&gatherings), "{gatherings}");
}
