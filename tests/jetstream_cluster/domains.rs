//! One JetStream domain that spans gateways and leafnodes, and several domains side by side.

use serde_json::{Value, json};
use std::time::Duration;
use support::DEADLINE;
use support::harness::{Client, Cluster, Layout, Port, error_code, eventually};

fn in_cluster(name: &str, replicas: usize, cluster: &str) -> Value {
    json!({ "name": name, "num_replicas": replicas, "placement": { "cluster": cluster } })
}

/// Streams with their own quorum keep working when the meta group has lost a region.
#[test]
#[ignore = "long"]
fn clusters_behind_gateways_share_one_meta_group() {
    let mut cluster = Cluster::start_with(Layout { sizes: vec![3, 3], ..Layout::of(0) });
    let (mut near, mut far) = (cluster.client(0), cluster.client(3));
    // A stream goes to its client's cluster unless its placement names another.
    assert_eq!(
        cluster.peers_in(&far.create_stream(json!({ "name": "S", "num_replicas": 3 }))),
        [3, 4, 5]
    );
    let mirror =
        json!({ "name": "M", "mirror": { "name": "S" }, "placement": { "cluster": "C0" } });
    assert_eq!(far.create_stream(mirror)["cluster"]["name"], "C0");
    near.create_consumer("S", json!({ "durable_name": "c", "ack_policy": "explicit" }));
    for n in 1..=3 {
        assert_eq!(near.publish("S", &n.to_string()), n);
    }
    let first = near.fetch("S", "c");
    near.ack(&first);
    far.api_until("STREAM.INFO.M", |info| info["state"]["messages"] == 3);
    for (client, nearest) in [(&mut near, "M"), (&mut far, "S")] {
        assert_eq!(client.api_ok("STREAM.INFO.S", Value::Null)["alternates"][0]["name"], nearest);
        assert_eq!(
            client.api_ok("STREAM.LIST", Value::Null)["streams"].as_array().map(Vec::len),
            Some(2)
        );
    }
    far.subscribe("pushed");
    near.create_consumer("M", json!({ "name": "push", "deliver_subject": "pushed" }));
    assert_eq!(far.next_message().text(), "1");

    let mut system = cluster.system(0);
    for name in ["C0", "C1"] {
        system.api_ok("META.LEADER.STEPDOWN", json!({ "placement": { "cluster": name } }));
        eventually("a leader there", || {
            (cluster.nodes[cluster.meta_leader()].cluster == name)
                .then_some(())
                .ok_or(String::new())
        });
    }
    near.api_ok("STREAM.UPDATE.S", in_cluster("S", 3, "C0"));
    cluster.settled_on("S", |peers| peers == [0, 1, 2]);
    cluster.settled_on("S.c", |peers| peers == [0, 1, 2]);
    assert_eq!(far.api_ok("STREAM.INFO.S", Value::Null)["cluster"]["name"], "C0");

    (3..6).for_each(|n| cluster.kill(n));
    let line = cluster.wait_for_log(0, "3 of 6 servers available, 4 needed; missing: ");
    assert!(["S3", "S4", "S5"].iter().all(|name| line.contains(name)), "{line}");
    assert_eq!(near.publish("S", "4"), 4);
    assert_eq!(near.fetch("S", "c").text(), "2");
}

#[test]
#[ignore = "long"]
fn a_trace_follows_a_publish_over_a_gateway_into_a_replicated_stream() {
    let cluster = Cluster::start_with(Layout { sizes: vec![2, 2], ..Layout::of(0) });
    cluster.client(0).create_stream(in_cluster("S", 2, "C0"));
    let leader = cluster.stream_leader("S");
    let mut stored = 0;
    for n in [leader, 1 - leader, 2] {
        let mut client = cluster.client(n);
        client.subscribe(&format!("traces.{n}.*"));
        stored = client.publish("S", "before");
        let mut trace = |only: &str, limiter| {
            let to = format!("traces.{n}.{only}");
            client.send("S", "", &[("Nats-Trace-Dest", &to), ("Nats-Trace-Only", only)], b"m");
            let traces = std::iter::from_fn(|| client.try_next_message(limiter));
            traces.filter(|message| message.subject == to).find_map(|message| {
                let trace = message.json();
                let event = trace["events"].as_array()?.iter().find(|e| e["type"] == "js")?;
                Some(json!([trace["server"]["name"], event["stream"], event["error"]]))
            })
        };
        let expected = json!([format!("S{leader}"), "S", null]);
        // Repeated until the interest in traces has reached the leader.
        let event = eventually("a trace", || {
            trace("true", Duration::from_millis(500)).ok_or(String::new())
        });
        assert_eq!(event, expected);
        assert_eq!(trace("false", DEADLINE), Some(expected));
        stored += 1;
        client.api_until("STREAM.INFO.S", |info| info["state"]["last_seq"] == stored);
    }
    let message = cluster.client(0).api_ok("STREAM.MSG.GET.S", json!({ "seq": stored }));
    let header = message["message"]["hdrs"].as_str().expect("a header").as_bytes();
    let header = data_encoding::BASE64.decode(header).expect("base64");
    let header = String::from_utf8_lossy(&header);
    assert!(!header.contains("\nNats-Trace-Dest: traces"), "a delivery would be traced: {header}");
}

#[test]
#[ignore = "long"]
fn a_stream_is_placed_in_another_cluster_if_the_clients_cluster_is_full() {
    let jetstream = "max_file_store: 10MB".to_owned();
    let cluster = Cluster::start_with(Layout { sizes: vec![2, 2], jetstream, ..Layout::of(0) });
    let mut client = cluster.client(0);
    let large = |name: &str| json!({ "name": name, "num_replicas": 2, "max_bytes": 8 << 20 });
    assert_eq!(cluster.peers_in(&client.create_stream(large("A"))), [0, 1]);
    assert_eq!(cluster.peers_in(&client.create_stream(large("B"))), [2, 3]);
    assert_eq!(error_code(&client.api("STREAM.CREATE.C", large("C"))), 10005);
}

#[test]
#[ignore = "long"]
fn a_server_that_joins_with_a_duplicate_name_disables_jetstream() {
    let mut cluster = Cluster::start_with(Layout { sizes: vec![2, 2], ..Layout::of(0) });
    cluster.client(0).create_stream(in_cluster("S", 2, "C0"));
    let twin = cluster.add("C1");
    cluster.nodes[twin].name = "S0".to_owned();
    cluster.launch(twin);
    eventually("a refusal", || {
        let lines = cluster[twin].log_lines();
        let names_both = |line: &String| {
            line.contains("DISABLED, server name \"S0\"")
                && line.contains("\"C0\"")
                && line.contains("\"C1\"")
        };
        lines.iter().any(names_both).then_some(()).ok_or(String::new())
    });
    assert_eq!(cluster.client(2).publish("S", "m"), 1);
    assert_eq!(cluster.settled_peers("S", 2), [0, 1]);
    // The server may have created a replica before it learnt of the name conflict, but it serves
    // none.
    cluster[twin].wait_for_monitor("/jsz", |jsz| jsz["disabled"] == true);
}

#[test]
#[ignore = "long"]
fn servers_without_jetstream_forward_requests_and_do_not_count_towards_the_quorum() {
    let mut cluster = Cluster::plan(Layout::of(5));
    [3, 4].into_iter().for_each(|n| cluster.nodes[n].has_jetstream = false);
    cluster.start_all();
    let mut client = cluster.client(4);
    assert_eq!(
        cluster.peers_in(&client.create_stream(json!({ "name": "S", "num_replicas": 3 }))),
        [0, 1, 2]
    );
    client.create_consumer("S", json!({ "durable_name": "c" }));
    client.publish("S", "m");
    assert_eq!(client.fetch("S", "c").text(), "m");
    // Two of the three members are a quorum.
    [3, 2].into_iter().for_each(|n| cluster.stop(n));
    client.create_stream(json!({ "name": "T" }));
}

/// A hub of two servers that takes leafnodes, and the URL of its first server.
pub fn hub(jetstream: &str) -> (Cluster, Port) {
    let port = Port::reserve();
    let mut hub = Cluster::plan(Layout { jetstream: jetstream.to_owned(), ..Layout::of(2) });
    hub.nodes[0].extra = format!("leafnodes {{ listen: \"{}\" }}", port.address);
    hub.start_all();
    (hub, port)
}

/// The `leafnodes` block of a server that connects these users' accounts to a hub.
pub fn remotes(hub: &Port, users: &[(&str, &str)], options: &str) -> String {
    let remote = |(user, account): &(&str, &str)| {
        format!("{{ url: \"nats://{user}:p@{}\", account: {account}, {options} }}", hub.address)
    };
    let remotes: Vec<String> = users.iter().map(remote).collect();
    format!("leafnodes {{ reconnect: \"100ms\", remotes: [{}] }}", remotes.join(", "))
}

/// Servers `L0`, `L1`, … of the cluster `LEAF`, which do not run yet.
pub fn leaves(size: usize, jetstream: &str, extra: String) -> Cluster {
    let mut leaves =
        Cluster::plan(Layout { jetstream: jetstream.to_owned(), extra, ..Layout::of(size) });
    for (n, node) in leaves.nodes.iter_mut().enumerate() {
        (node.name, node.cluster) = (format!("L{n}"), "LEAF".to_owned());
    }
    leaves
}

pub const BOTH_ACCOUNTS: [(&str, &str); 2] = [("a", "A"), ("sys", "SYS")];

#[test]
#[ignore = "long"]
fn leafnodes_that_share_the_system_account_extend_the_domain() {
    let (hub, port) = hub("domain: one");
    let mut leaves = leaves(2, "domain: one", remotes(&port, &BOTH_ACCOUNTS, ""));
    leaves.start_all();
    let mut single = self::leaves(
        1,
        "domain: one, extension_hint: will_extend",
        remotes(&port, &BOTH_ACCOUNTS, ""),
    );
    (single.nodes[0].name, single.nodes[0].is_clustered) = ("SINGLE".to_owned(), false);
    single.start_all();
    let mut client = hub.client(1);
    for (name, replicas, cluster) in [("S", 2, "LEAF"), ("T", 1, "SINGLE")] {
        eventually("a place", || {
            let created = client
                .try_api(&format!("STREAM.CREATE.{name}"), &in_cluster(name, replicas, cluster))?;
            if created["cluster"]["name"] == cluster { Ok(()) } else { Err(created.to_string()) }
        });
        assert_eq!(client.publish(name, "m"), 1);
    }
    assert_eq!(leaves.client(0).create_stream(json!({ "name": "U" }))["cluster"]["name"], "LEAF");
    assert_eq!(
        single.client(0).api_ok("STREAM.NAMES", Value::Null)["streams"],
        json!(["S", "T", "U"])
    );
    for _ in 0..2 {
        let before = hub.meta_leader();
        hub.system(0).api_ok("META.LEADER.STEPDOWN", Value::Null);
        eventually("the other server of the hub", || {
            (hub.meta_leader() != before).then_some(()).ok_or(String::new())
        });
    }
}

#[test]
#[ignore = "long"]
fn leafnodes_with_their_own_domain_have_their_own_meta_group() {
    let (hub, port) = hub("domain: hub");
    let mut leaves = leaves(2, "domain: edge", remotes(&port, &BOTH_ACCOUNTS, ""));
    leaves.start_all();
    leaves.wait_for_log(0, "JetStream not extended, domains differ");
    let (mut centre, mut edge) = (hub.client(1), leaves.client(1));
    centre.create_stream(json!({ "name": "HUB", "num_replicas": 2 }));
    edge.create_stream(json!({ "name": "EDGE", "num_replicas": 2 }));
    for (client, own, other) in [(&mut centre, "HUB", "edge"), (&mut edge, "EDGE", "hub")] {
        assert_eq!(client.api_ok("STREAM.NAMES", Value::Null)["streams"], json!([own]));
        eventually("the other domain", || {
            let names = client.request(&format!("$JS.{other}.API.STREAM.NAMES"), "");
            if names.json()["streams"] == json!([other.to_uppercase()]) {
                Ok(())
            } else {
                Err(names.text())
            }
        });
    }
    // The leafnodes remember that they do not extend the hub, and elect a leader without the hub.
    drop(hub);
    (0..2).for_each(|n| leaves.stop(n));
    leaves.start_all();
    assert_eq!(leaves.client(0).publish("EDGE", "m"), 1);
}

#[test]
fn a_default_domain_sends_an_accounts_requests_to_the_hub() {
    let (hub, port) = hub("domain: hub");
    let extra = format!("default_js_domain: {{ A: hub }}\n{}", remotes(&port, &[("a", "A")], ""));
    let mut leaf = leaves(1, "", extra);
    leaf.layout.accounts = leaf.layout.accounts.replace("jetstream: enabled,", "");
    (leaf.nodes[0].has_jetstream, leaf.nodes[0].is_clustered) = (false, false);
    leaf.start_all();
    assert_eq!(leaf.client(0).create_stream(json!({ "name": "S" }))["cluster"]["name"], "C0");
    assert_eq!(hub.client(0).api_ok("STREAM.NAMES", Value::Null)["streams"], json!(["S"]));
}

#[test]
#[ignore = "long"]
fn a_default_domain_sends_requests_from_a_leaf_cluster_with_its_own_jetstream_to_the_hub() {
    let (_hub, port) = hub("domain: hub");
    let remote = format!("{{ url: \"nats://a:p@{}\", account: B }}", port.address);
    let extra = format!("default_js_domain: {{ B: hub }}\nleafnodes {{ remotes: [{remote}] }}");
    let mut leaves = leaves(2, "domain: edge", extra);
    let with_b = "accounts {\n B { users: [{ user: b, password: p }] }";
    leaves.layout.accounts = leaves.layout.accounts.replace("accounts {", with_b);
    leaves.start_all();
    let mut client = leaves.client_as(0, "b");
    assert_eq!(client.create_stream(json!({ "name": "S" }))["cluster"]["name"], "C0");
    let created = client.request("$JS.hub.API.STREAM.CREATE.T", r#"{"name":"T"}"#).json();
    assert_eq!(created["cluster"]["name"], "C0", "{created}");
    assert_eq!(leaves.client(0).create_stream(json!({ "name": "S" }))["cluster"]["name"], "LEAF");
}

#[test]
#[ignore = "long"]
fn a_leafnode_gives_up_leadership_while_its_hub_connection_is_down() {
    let (_hub, port) = hub("domain: hub");
    let link = support::harness::Proxy::to(port.address);
    let migrating = remotes(
        &port,
        &[("a", "A")],
        "jetstream_cluster_migrate: true, ignore_discovered_servers: true",
    );
    let mut leaves = leaves(3, "domain: edge", String::new());
    leaves.nodes.iter_mut().for_each(|node| node.extra.clone_from(&migrating));
    leaves.nodes[0].extra = migrating.replace(&port.address.to_string(), &link.address.to_string());
    leaves.start_all();
    let mut client = leaves.client(1);
    client.create_stream(json!({ "name": "S", "num_replicas": 3 }));
    client.create_consumer("S", json!({ "durable_name": "c" }));
    let lead_on_first = |client: &mut Client| {
        for (asset, call) in [
            ("STREAM.INFO.S", "STREAM.LEADER.STEPDOWN.S"),
            ("CONSUMER.INFO.S.c", "CONSUMER.LEADER.STEPDOWN.S.c"),
        ] {
            eventually("L0 leads", || {
                client.try_api(call, &json!({ "placement": { "preferred": "L0" } }))?;
                let info = client.try_api(asset, &Value::Null)?;
                if info["cluster"]["leader"] == "L0" { Ok(()) } else { Err(info.to_string()) }
            });
        }
    };
    let cut = |leaves: &Cluster| {
        link.cut();
        eventually("other leaders", || {
            let leaders = [leaves.stream_leader("S"), leaves.consumer_leader("S", "c")];
            if leaders.contains(&0) { Err(format!("{leaders:?}")) } else { Ok(()) }
        });
    };
    lead_on_first(&mut client);
    cut(&leaves);
    link.heal();
    lead_on_first(&mut client);
    // A remote that a reload removes is not waited for.
    cut(&leaves);
    leaves.nodes[0].extra = "leafnodes { reconnect: \"100ms\" }".to_owned();
    leaves.reload(0);
    lead_on_first(&mut client);
}

#[test]
fn a_cluster_without_routes_does_not_start() {
    let config = "listen: \"127.0.0.1:-1\"\nserver_name: a\njetstream { store_dir: store }\n\
                  cluster { name: C, listen: \"127.0.0.1:-1\" }";
    let (code, output) = support::Server::launch(Some(config), &[]).wait_for_exit();
    assert_eq!(code, Some(1));
    assert!(output.contains("JetStream cluster requires configured routes"), "{output}");
}
