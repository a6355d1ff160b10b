//! Gateways, disks and whole clusters that are lost.

use super::{durable, in_region, plan, start};
use serde_json::{Value, json};
use support::harness::{
    ACCOUNTS, Cluster, Layout, assert_contains, assert_error, eventually, merged,
};

#[test]
fn a_super_cluster_of_single_servers_refuses_peer_removal_and_resumes_sources_after_a_cut() {
    let cluster = start(&[1, 1, 1], "");
    let mut client = cluster.client(0);
    client.create_stream(json!({ "name": "S" }));
    let refusal = client.api("STREAM.PEER.REMOVE.S", json!({ "peer": "S0" }));
    assert_contains(&refusal, json!({ "success": null, "error": { "err_code": 10075 } }));
    client
        .create_stream(merged(in_region("COPY", 1, "C1"), json!({ "sources": [{ "name": "S" }] })));
    for total in [100, 200] {
        client.fill_stream("S", 50);
        cluster.cut_gateways();
        client.fill_stream("S", 50);
        cluster.heal();
        cluster.wait_for_monitor(1, "/jsz", json!({ "messages": total }));
    }
    ["S", "COPY"].iter().for_each(|stream| _ = client.wait_for_messages(stream, 200));
}

#[test]
#[ignore = "long"]
fn consumers_survive_disk_loss_and_are_listed_as_missing_while_their_cluster_is_down() {
    let mut cluster = start(&[3, 3, 3], "");
    cluster.move_meta_leader_to(0);
    let mut client = cluster.client(0);
    client.create_stream(in_region("HERE", 3, "C0"));
    client.create_stream(in_region("ORIGIN", 3, "C1"));
    client.fill_stream("ORIGIN", 20);
    let start = json!({ "delivered": { "consumer_seq": 0, "stream_seq": 20 }, "num_pending": 0 });
    for storage in ["file", "memory"] {
        let options =
            json!({ "storage": storage, "subjects": [storage], "sources": [{ "name": "ORIGIN" }] });
        client.create_stream(merged(in_region(storage, 3, "C2"), options));
        client.wait_for_messages(storage, 20);
        let config =
            merged(durable("c"), json!({ "deliver_policy": "new", "filter_subject": "ORIGIN" }));
        assert_contains(&client.create_consumer(storage, config), start.clone());
    }
    // From now on, no stream has the subject of the filter.
    client.api_ok("STREAM.DELETE.ORIGIN", Value::Null);
    let stream = json!({ "state": { "messages": 20 }, "consumer_detail": [{ "delivered": start["delivered"] }] });
    for (n, wipes) in
        [(cluster.consumer_leader("file", "c"), false), (6, true), (7, true), (8, true)]
    {
        cluster.stop(n);
        if wipes {
            cluster.wipe(n);
        }
        cluster.launch(n);
        let both = json!({ "account_details": [{ "stream_detail": [stream, stream] }] });
        cluster.wait_for_monitor(n, "/jsz?acc=A&consumers=1", both);
        cluster.wait_for_monitor(n, "/healthz", json!({ "status": "ok" }));
    }
    cluster.wait_until_ready();
    for storage in ["file", "memory"] {
        client.wait_for(&format!("CONSUMER.INFO.{storage}.c"), start.clone());
    }
    client.api_ok("STREAM.DELETE.memory", Value::Null);

    // Kill the whole cluster, so that none of its servers announces a shutdown.
    (6..9).for_each(|n| cluster.kill(n));
    for n in 0..6 {
        eventually("three servers that are offline", || {
            let meta = &cluster[n].monitor("/jsz")["meta_cluster"];
            let members = meta["replicas"].as_array().into_iter().flatten();
            let mut offline: Vec<_> =
                members.filter(|it| it["offline"] == true).map(|it| it["name"].as_str()).collect();
            offline.sort_unstable();
            if offline == ["S6", "S7", "S8"].map(Some) { Ok(()) } else { Err(meta.to_string()) }
        });
    }
    assert_contains(&client.api_ok("STREAM.LIST", Value::Null), json!({ "missing": ["file"] }));
    assert_contains(&client.api_ok("CONSUMER.LIST.file", Value::Null), json!({ "missing": ["c"] }));
    assert_error(&client.api("STREAM.INFO.file", Value::Null), 10118, "stream is offline");
    assert_error(&client.api("CONSUMER.INFO.file.c", Value::Null), 10119, "consumer is offline");
    client.api_ok("CONSUMER.DELETE.file.c", Value::Null);
    client.api_ok("STREAM.DELETE.file", Value::Null);
    assert_error(&client.api("STREAM.INFO.file", Value::Null), 10059, "");
}

#[test]
#[ignore = "long"]
fn gateways_stay_in_interest_only_mode_when_some_servers_have_no_jetstream() {
    let accounts = ACCOUNTS.replace("  A {", "PLAIN {}\n A {");
    let mut cluster = plan(&[3, 3], Layout { accounts, ..Layout::of(0) });
    [0, 3].into_iter().for_each(|n| cluster.nodes[n].has_jetstream = false);
    cluster.start_all();
    cluster.client(0).create_stream(json!({ "name": "S", "num_replicas": 2 }));
    assert_interest_only_after_reconnects(&cluster, &["A", "PLAIN"]);
}

/// Checks that these accounts are in interest-only mode on the gateways from `C0` to `C1`, both
/// before and after the gateways reconnect.
pub fn assert_interest_only_after_reconnects(cluster: &Cluster, accounts: &[&str]) {
    let servers = 0..cluster.layout.sizes[0];
    let check = || {
        for (n, account) in servers.clone().flat_map(|n| accounts.iter().map(move |it| (n, it))) {
            let mode = json!({ "C1": { "accounts": [{ "interest_mode": "Interest-Only" }] } });
            cluster.wait_for_monitor(
                n,
                &format!("/gatewayz?acc_name={account}"),
                json!({ "outbound_gateways": mode }),
            );
        }
    };
    check();
    cluster.cut_gateways();
    for n in servers.clone() {
        cluster.wait_for_monitor(n, "/gatewayz", json!({ "outbound_gateways": { "C1": null } }));
    }
    cluster.heal();
    check();
}
