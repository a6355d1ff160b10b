//! Larger layouts: several leaf clusters, a super-cluster with an operator, encrypted logs.

use crate::domains::{BOTH_ACCOUNTS, hub, leaves, remotes};
use nats_base::jwt::account::JetStreamLimits;
use serde_json::{Value, json};
use support::harness::{Client, Cluster, Layout, Port, error_code, eventually};
use support::realm::{Realm, Tenant};

/// Repeats the creation of a stream until its cluster is known and has taken it.
#[track_caller]
fn create_in(client: &mut Client, cluster: &str, mut config: Value) {
    (config["num_replicas"], config["placement"]) = (json!(2), json!({ "cluster": cluster }));
    let call = format!("STREAM.CREATE.{}", config["name"].as_str().expect("a name"));
    eventually(&call, || {
        let created = client.try_api(&call, &config)?;
        if created["cluster"]["name"] == cluster { Ok(()) } else { Err(created.to_string()) }
    });
}

#[test]
#[ignore = "long"]
fn leaf_clusters_join_the_hubs_meta_group_and_can_be_replaced() {
    let (hub, port) = hub("");
    let spoke = |name: &str| {
        let mut spoke = leaves(2, "", remotes(&port, &BOTH_ACCOUNTS, ""));
        for (n, node) in spoke.nodes.iter_mut().enumerate() {
            (node.name, node.cluster) = (format!("{name}{n}"), name.to_owned());
        }
        spoke.start_all();
        create_in(&mut hub.client(1), name, json!({ "name": name }));
        spoke
    };
    let wait_for_online = |count: usize| {
        eventually("the members", || {
            let meta = &hub[hub.meta_leader()].monitor("/jsz")["meta_cluster"];
            let online = meta["replicas"]
                .as_array()
                .into_iter()
                .flatten()
                .filter(|member| member["offline"] != true);
            if online.count() + 1 == count { Ok(()) } else { Err(meta.to_string()) }
        });
    };
    let (first, second) = (spoke("ONE"), spoke("TWO"));
    wait_for_online(6);
    drop(second);
    wait_for_online(4);
    let _third = spoke("THREE");
    wait_for_online(6);
    assert_eq!(first.client(0).publish("THREE", "m"), 1);
}

#[test]
#[ignore = "long"]
fn a_leaf_cluster_with_its_own_meta_group_joins_the_hub_when_the_system_account_connects() {
    let (hub, port) = hub("");
    hub.client(0).create_stream(json!({ "name": "HUB", "num_replicas": 2 }));
    // The system account's remote is unreachable at first.
    let mut leaves =
        leaves(2, "extension_hint: no_extend", remotes(&Port::reserve(), &BOTH_ACCOUNTS, ""));
    leaves.start_all();
    leaves.client(0).create_stream(json!({ "name": "EDGE" }));
    leaves.client(0).publish("EDGE", "m");
    leaves.layout.extra = remotes(&port, &BOTH_ACCOUNTS, "");
    (0..2).for_each(|n| leaves.reload(n));
    leaves.client(1).api_until("STREAM.NAMES", |names| names["streams"] == json!(["EDGE", "HUB"]));
    hub[hub.meta_leader()].wait_for_monitor("/jsz", |jsz| jsz["meta_cluster"]["cluster_size"] == 4);
    create_in(&mut hub.client(1), "LEAF", json!({ "name": "NEW" }));
    assert_eq!(hub.client(1).publish("EDGE", "m"), 2);
}

/// Waits until each server has recorded a cluster id, and a meta group of that size.
#[track_caller]
fn wait_for_cluster_id(servers: &Cluster, members: usize) {
    for node in &servers.nodes {
        let path = node.store.path().join("jetstream/SYS/_js_/members.json");
        eventually("a cluster id", || {
            let text = std::fs::read_to_string(&path).map_err(|error| error.to_string())?;
            let record: Value = serde_json::from_str(&text).map_err(|error| error.to_string())?;
            let is_whole = record["members"].as_array().is_some_and(|it| it.len() == members);
            if is_whole && record["cluster_id"].is_u64() { Ok(()) } else { Err(text) }
        });
    }
}

/// Regression test: the hub founded a new meta group, and its leafnodes never had a meta leader
/// again.
#[test]
#[ignore = "long"]
fn a_wiped_hub_recovers_the_meta_group_from_its_leafnodes() {
    let (mut hub, port) = hub("");
    let mut leaves = leaves(2, "", remotes(&port, &BOTH_ACCOUNTS, ""));
    leaves.start_all();
    create_in(&mut hub.client(1), "LEAF", json!({ "name": "EDGE" }));
    assert_eq!(leaves.client(0).publish("EDGE", "m"), 1);
    wait_for_cluster_id(&leaves, 4);

    (0..2).for_each(|n| leaves.kill(n));
    (0..2).for_each(|n| hub.wipe(n));
    hub.start_all();
    wait_for_cluster_id(&hub, 2);
    (0..2).for_each(|n| leaves.launch(n));

    hub.wait_for_log(0, "the meta state of this server is reset");
    wait_for_cluster_id(&hub, 4);
    hub[hub.meta_leader()].wait_for_monitor("/jsz", |jsz| jsz["meta_cluster"]["cluster_size"] == 4);
    hub.client(1).wait_for_messages("EDGE", 1);
    create_in(&mut hub.client(1), "LEAF", json!({ "name": "NEW" }));
}

#[test]
#[ignore = "long"]
fn a_pull_from_a_hub_with_two_links_to_a_leaf_cluster_is_served_only_once() {
    let (mut hub, ports) = (Cluster::plan(Layout::of(2)), [Port::reserve(), Port::reserve()]);
    let mut edge = leaves(2, "domain: edge", String::new());
    for (n, port) in ports.iter().enumerate() {
        hub.nodes[n].extra = format!("leafnodes {{ listen: \"{}\" }}", port.address);
        edge.nodes[n].extra = remotes(port, &[("a", "A")], "");
    }
    hub.start_all();
    edge.start_all();
    edge.client(0).create_stream(json!({ "name": "S", "num_replicas": 2 }));
    edge.client(0).create_consumer("S", json!({ "durable_name": "c", "ack_policy": "none" }));
    // First each leaf has a hub server of its own, then both use the first.
    for round in 0..2 {
        for n in 0..2 {
            let (mut client, inbox) = (hub.client(n), format!("pulled.{round}.{n}"));
            client.subscribe(&inbox);
            eventually("the consumer", || {
                let info = client.request("$JS.edge.API.CONSUMER.INFO.S.c", "");
                if info.json()["name"] == "c" { Ok(()) } else { Err(info.header) }
            });
            for leaf in 0..2 {
                eventually("the subscription", || {
                    let knows = |links| edge[leaf].monitor_text(links).contains(&inbox);
                    (knows("/leafz?subs=1") || knows("/routez?subs=1"))
                        .then_some(())
                        .ok_or(String::new())
                });
            }
            let sequences = [0, 1].map(|_| edge.client(0).publish("S", "m"));
            for sequence in sequences {
                client.send("$JS.edge.API.CONSUMER.MSG.NEXT.S.c", &inbox, &[], b"");
                assert!(
                    client.next_message().reply.contains(&format!(".c.1.{sequence}.{sequence}."))
                );
                let info = client.request("$JS.edge.API.CONSUMER.INFO.S.c", "").json();
                assert_eq!(
                    (&info["delivered"]["stream_seq"], &info["num_waiting"]),
                    (&json!(sequence), &json!(0))
                );
            }
        }
        if round == 0 {
            edge.nodes[1].extra = edge.nodes[0].extra.clone();
            edge.reload(1);
            hub[0].wait_for_monitor("/leafz", |leafz| leafz["leafnodes"] == 2);
        }
    }
}

#[test]
#[ignore = "long"]
fn servers_without_jetstream_serve_jwt_accounts_across_gateways() {
    let (mut realm, mut tenant) = (Realm::new(), Tenant::new("T"));
    tenant.claims.account.limits.jetstream = JetStreamLimits {
        disk_storage: -1,
        streams: -1,
        consumers: -1,
        ..JetStreamLimits::default()
    };
    let accounts = realm.memory(&[&tenant]).replace("debug: true", "");
    let mut cluster = Cluster::plan(Layout { sizes: vec![3, 3], accounts, ..Layout::of(0) });
    [2, 5].into_iter().for_each(|n| cluster.nodes[n].has_jetstream = false);
    (0..6).for_each(|n| cluster.launch(n));
    let login = json!({ "jwt": tenant.user_with(|claims| claims.user.bearer_token = true).jwt });
    let [mut near, mut far] =
        [2, 5].map(|n| Client::connect_with(cluster[n].address(), login.clone()));
    for name in ["S", "T"] {
        create_in(&mut near, "C0", json!({ "name": name }));
        (1..=5).for_each(|n| assert_eq!(far.publish(name, "m"), n));
    }
    create_in(&mut near, "C1", json!({ "name": "M", "mirror": { "name": "S" } }));
    create_in(
        &mut far,
        "C1",
        json!({ "name": "ALL", "sources": [{ "name": "S" }, { "name": "T" }] }),
    );

    // New claims of the system account disconnect nobody, and keep the API.
    realm.system.claims.base.name = "renamed".to_owned();
    realm.admin(&cluster[2]).push(&realm, &realm.system);
    near.api_ok("STREAM.LEADER.STEPDOWN.S", Value::Null);
    assert_eq!(far.publish("S", "m"), 6);
    for (name, count) in [("M", 6), ("ALL", 11)] {
        near.api_until(&format!("STREAM.INFO.{name}"), |info| info["state"]["messages"] == count);
    }
    let gateway = &cluster[0].monitor(&format!("/gatewayz?acc_name={}", tenant.id()))["outbound_gateways"]
        ["C1"];
    assert_eq!(gateway["accounts"][0]["interest_mode"], "Interest-Only", "{gateway}");

    // The account sees its own two connections, and none of its streams.
    far.subscribe("marked");
    for (round, (filter, count)) in
        [(">", 2), ("marked", 1), ("unknown", 0)].into_iter().enumerate()
    {
        let (mut requester, inbox) =
            (Client::connect_with(cluster[0].address(), login.clone()), format!("connz.{round}"));
        requester.subscribe(&inbox);
        let request = json!({ "filter_subject": filter }).to_string();
        requester.send("$SYS.REQ.ACCOUNT.PING.CONNZ", &inbox, &[], request.as_bytes());
        let responses = (0..6)
            .map(|_| requester.next_message().json())
            .filter(|response| response["server"]["name"] != "S0");
        assert_eq!(
            responses
                .filter_map(|response| response["data"]["num_connections"].as_u64())
                .sum::<u64>(),
            count,
            "{filter}"
        );
    }
}

#[test]
fn a_meta_follower_does_not_load_the_account_of_a_stream_that_it_does_not_host() {
    let (realm, mut tenant) = (Realm::new(), Tenant::new("T"));
    tenant.claims.account.limits.jetstream =
        JetStreamLimits { disk_storage: -1, streams: -1, ..JetStreamLimits::default() };
    let accounts = realm.memory(&[&tenant]).replace("debug: true", "");
    let mut cluster = Cluster::plan(Layout { sizes: vec![2, 1], accounts, ..Layout::of(0) });
    (0..3).for_each(|n| cluster.launch(n));
    let mut admin = Client::connect_with(
        cluster[0].address(),
        json!({ "jwt": realm.system.user_with(|claims| claims.user.bearer_token = true).jwt }),
    );
    eventually("a leader in the first cluster", || {
        let _ = admin.try_api("META.LEADER.STEPDOWN", &json!({ "placement": { "cluster": "C0" } }));
        (cluster.meta_leader() != 2).then_some(()).ok_or(String::new())
    });
    let login = json!({ "jwt": tenant.user_with(|claims| claims.user.bearer_token = true).jwt });
    create_in(&mut Client::connect_with(cluster[0].address(), login), "C0", json!({ "name": "S" }));
    let applied =
        |n: usize| cluster[n].monitor("/raftz")[realm.system.id()]["_meta_"]["applied"].as_u64();
    let created = applied(0).max(applied(1));
    eventually("the assignment", || (applied(2) >= created).then_some(()).ok_or(String::new()));
    assert!(!cluster[2].monitor_text("/accountz").contains(&tenant.id()));
}

#[test]
#[ignore = "long"]
fn a_missing_or_wrong_encryption_key_is_logged_and_raft_logs_are_kept() {
    let mut cluster =
        Cluster::start_with(Layout { jetstream: "key: secret".to_owned(), ..Layout::of(2) });
    cluster.client(0).create_stream(json!({ "name": "S", "num_replicas": 2 }));
    assert_eq!(cluster.client(0).publish("S", "m"), 1);
    cluster.stop(1);
    for key in ["", "key: other"] {
        key.clone_into(&mut cluster.layout.jetstream);
        cluster.launch(1);
        cluster.wait_for_log(1, "Could not open the RAFT log '_meta_'");
        cluster.stop(1);
    }
    "key: secret".clone_into(&mut cluster.layout.jetstream);
    cluster.launch(1);
    assert_eq!(cluster.client(1).publish("S", "m"), 2);
    assert_eq!(error_code(&cluster.client(1).api("STREAM.MSG.GET.S", json!({ "seq": 1 }))), 0);
}
