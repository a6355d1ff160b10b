//! JetStream across leafnode connections that come late, break, or end at servers without it.

use crate::across_links::single_leaf;
use crate::domains::{BOTH_ACCOUNTS, hub, leaves, remotes};
use crate::super_cluster::{plan, try_create};
use serde_json::{Value, json};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use support::harness::{
    ACCOUNTS, Client, Cluster, Layout, Port, Proxy, assert_error, eventually, run_cases,
};

pub fn listening(port: &Port) -> String {
    format!("leafnodes {{ listen: \"{}\", no_advertise: true }}\n", port.address)
}

/// A configuration that dials a proxy in place of a port.
pub fn through(config: &str, port: &Port, proxy: &Proxy) -> String {
    config.replace(&port.address.to_string(), &proxy.address.to_string())
}

/// The response to a request for a new stream, with a placement unless `cluster` is empty.
fn place(client: &mut Client, cluster: &str, replicas: usize) -> Value {
    static STREAMS: AtomicU64 = AtomicU64::new(0);
    let name = format!("S{}", STREAMS.fetch_add(1, Ordering::Relaxed));
    let placement = (!cluster.is_empty()).then(|| json!({ "cluster": cluster }));
    try_create(client, json!({ "name": name, "num_replicas": replicas, "placement": placement }))
}

/// Asserts that streams can be placed in each of these clusters, and go to the first by default.
#[track_caller]
fn assert_places(mut client: Client, clusters: &[&str], replicas: usize) {
    for name in clusters {
        // The meta leader may know a new member before it has received that member's statistics.
        eventually(name, || {
            let info = place(&mut client, name, replicas);
            if info["cluster"]["name"] == *name { Ok(()) } else { Err(info.to_string()) }
        });
    }
    assert_eq!(place(&mut client, "", replicas)["cluster"]["name"], clusters[0]);
}

/// Waits until one of these servers leads a meta group of that size.
#[track_caller]
fn wait_for_members(servers: &Cluster, count: usize) {
    eventually("the members of the meta group", || {
        let meta = &servers[servers.meta_leader()].monitor("/jsz")["meta_cluster"];
        let others = meta["replicas"].as_array().map_or(0, Vec::len);
        if others + 1 == count { Ok(()) } else { Err(meta.to_string()) }
    });
}

#[test]
#[ignore = "long"]
fn leafnodes_extend_a_super_cluster_unless_they_have_their_own_domain() {
    let (mut hub, port) = (plan(&[2, 2], Layout::of(0)), Port::reserve());
    hub.nodes[0].extra += &listening(&port);
    hub.start_all();
    let both = remotes(&port, &BOTH_ACCOUNTS, "");
    let assert_api_stays_local = |leaves: &Cluster| {
        for (from, to) in [(&hub, leaves), (leaves, &hub)] {
            let (mut publisher, mut subscriber) = (from.client(0), to.client(0));
            ["$JS.API.probe", "probe"].iter().for_each(|subject| subscriber.subscribe(subject));
            let first = eventually("a message", || {
                ["$JS.API.probe", "probe"].iter().for_each(|to| publisher.send(to, "", &[], b""));
                subscriber.try_next_message(Duration::from_millis(100)).ok_or(String::new())
            });
            assert_eq!(first.subject, "probe");
        }
    };

    let mut apart = leaves(2, "domain: edge", both.clone());
    for node in &mut apart.nodes {
        (node.name, node.cluster) = (node.name.replace('L', "E"), "EDGE".to_owned());
    }
    apart.start_all();
    wait_for_members(&apart, 2);
    wait_for_members(&hub, 4);
    assert_api_stays_local(&apart);
    assert_places(apart.client(0), &["EDGE"], 2);
    assert_error(&place(&mut apart.client(0), "C1", 2), 10005, "no suitable peers for placement");

    let mut extending = leaves(2, "", both.clone());
    extending.start_all();
    wait_for_members(&hub, 6);
    assert_api_stays_local(&extending);
    assert_places(extending.client(1), &["LEAF", "C1"], 2);

    let single = single_leaf("SINGLE", Some("extension_hint: will_extend"), ACCOUNTS, both);
    wait_for_members(&hub, 7);
    assert_places(single.client(0), &["SINGLE"], 1);
    assert_places(hub.client(3), &["C1", "SINGLE"], 1);
}

#[test]
#[ignore = "long"]
fn a_leaf_cluster_joins_its_hub_only_when_the_system_account_connects() {
    let cases = [
        ("alone_first_same_server", (true, 0)),
        ("alone_first_other_server", (true, 1)),
        ("waiting_same_server", (false, 0)),
        ("waiting_other_server", (false, 1)),
    ];
    run_cases(&cases, 4, |&(works_alone, system_server)| {
        let mut hub =
            Cluster::plan(Layout { jetstream: "domain: one".to_owned(), ..Layout::of(2) });
        let ports = [Port::reserve(), Port::reserve()];
        (0..2).for_each(|n| hub.nodes[n].extra = listening(&ports[n]));
        hub.start_all();
        let link = Proxy::to(ports[system_server].address);
        link.cut();
        let both = remotes(&ports[0], &BOTH_ACCOUNTS, "")
            .replace(&format!("sys:p@{}", ports[0].address), &format!("sys:p@{}", link.address));
        let hint = if works_alone { "extension_hint: NO_EXTEND" } else { "" };
        let mut edge = leaves(2, &format!("domain: one\n{hint}"), both);
        (0..2).for_each(|n| edge.launch(n));
        hub.wait_for_monitor(0, "/leafz", json!({ "leafnodes": 2 }));
        let sides = [(&hub, "C0", "LEAF"), (&edge, "LEAF", "C0")];
        if works_alone {
            for (servers, own, other) in sides {
                wait_for_members(servers, 2);
                assert_places(servers.client(0), &[own], 1);
                assert_error(&place(&mut servers.client(0), other, 1), 10005, "");
            }
        } else {
            let wait = Duration::from_secs(1);
            let reply = edge.client(0).try_request(
                "$JS.API.STREAM.CREATE.X",
                &[],
                br#"{"name":"X"}"#,
                wait,
            );
            assert!(reply.is_none_or(|reply| reply.json()["config"].is_null()));
            wait_for_members(&hub, 2);
        }
        link.heal();
        wait_for_members(&hub, 4);
        for (servers, own, other) in sides {
            assert_places(servers.client(0), &[own, other], 1);
        }
    });
}

#[test]
#[ignore = "long"]
fn a_leafnode_extends_the_domain_through_a_server_without_jetstream() {
    const HINT: &str = "extension_hint: will_extend";
    let cases = [("domain", ("domain: one", "domain: one")), ("hint", ("", HINT))];
    run_cases(&cases, 2, |&(domain, between)| {
        let port = Port::reserve();
        let mut hub = Cluster::plan(Layout { jetstream: domain.to_owned(), ..Layout::of(3) });
        hub.nodes[2].has_jetstream = false;
        hub.nodes[2].extra =
            format!("jetstream {{ enabled: false, {between} }}\n{}", listening(&port));
        hub.start_all();
        wait_for_members(&hub, 2);
        let extra = format!("cluster {{ name: LEAF }}\n{}", remotes(&port, &BOTH_ACCOUNTS, ""));
        let leaf = single_leaf("L", Some(&format!("{domain}\n{HINT}")), ACCOUNTS, extra);
        wait_for_members(&hub, 3);
        (0..3).for_each(|n| assert_places(hub.client(n), &["C0", "LEAF"], 1));
        assert_places(leaf.client(0), &["LEAF", "C0"], 1);
    });
}

#[test]
#[ignore = "long"]
fn a_default_domain_sends_the_requests_of_a_hub_to_its_leafnode() {
    let cases = [
        ("named", ("edge", 1)),
        ("named_with_system", ("edge", 2)),
        ("empty", ("", 1)),
        ("empty_with_system", ("", 2)),
    ];
    run_cases(&cases, 4, |&(domain, links)| {
        let (port, accounts) = (Port::reserve(), ACCOUNTS.replace("jetstream: enabled,", ""));
        let mut hub = single_leaf("HUB", None, &accounts, listening(&port));
        let (own, default) =
            (format!("domain: {domain:?}"), format!("\ndefault_js_domain {{ A: {domain:?} }}"));
        let extra = remotes(&port, &BOTH_ACCOUNTS[..links], "")
            + if domain.is_empty() { &default } else { "" };
        let leaf = single_leaf("L", Some(&own), ACCOUNTS, extra);
        hub.wait_for_monitor(0, "/leafz", json!({ "leafnodes": links }));
        assert_eq!(hub.client(0).request("$JS.API.INFO", "").status(), Some(503));
        (hub.nodes[0].extra, hub.nodes[0].jetstream) = (default, own);
        for (has_jetstream, name) in [(false, "S"), (true, "T")] {
            hub.nodes[0].has_jetstream = has_jetstream;
            hub.restart(0);
            hub.wait_for_monitor(0, "/leafz", json!({ "leafnodes": links }));
            hub.client(0).create_stream(json!({ "name": name }));
            leaf.client(0).wait_for_messages(name, 0);
        }
    });
}

#[test]
#[ignore = "long"]
fn a_leafnode_of_a_cluster_without_jetstream_reaches_jetstream_over_a_gateway() {
    let layout = Layout { jetstream: "domain: hub".to_owned(), ..Layout::of(0) };
    let (mut hub, port) = (plan(&[1, 2], layout), Port::reserve());
    hub.nodes[0].has_jetstream = false;
    hub.nodes[0].extra =
        format!("jetstream {{ enabled: false, domain: hub }}\n{}", listening(&port));
    hub.start_all();
    let leaf = single_leaf("L", Some("domain: edge"), ACCOUNTS, remotes(&port, &[("a", "A")], ""));
    for client in [hub.client(0), leaf.client(0)] {
        assert_places(client.in_domain("hub"), &["C1"], 2);
    }
}

#[test]
#[ignore = "long"]
fn replicas_are_observers_while_their_leafnode_connection_is_down() {
    let (_hub, port) = hub("domain: hub");
    let cases = [("at_once", ("true", 0)), ("delayed", ("{ leader_migrate_delay: \"2s\" }", 2))];
    run_cases(&cases, 1, |&(migrate, delay)| {
        let link = Proxy::to(port.address);
        let options =
            format!("jetstream_cluster_migrate: {migrate}, ignore_discovered_servers: true");
        let mut edge = leaves(
            3,
            "domain: edge",
            through(&remotes(&port, &[("a", "A")], &options), &port, &link),
        );
        edge.start_all();
        let info = edge
            .client(0)
            .in_domain("edge")
            .create_stream(json!({ "name": "S", "num_replicas": 3 }));
        let group = info["cluster"]["raft_group"].as_str().expect("a group");
        let wait_for_observer = |edge: &Cluster, n: usize, observer: Value| {
            edge.wait_for_monitor(
                n,
                "/raftz?acc=A",
                json!({ "A": { group: { "observer": observer } } }),
            );
            assert_ne!(edge[n].monitor("/raftz")["SYS"]["_meta_"]["observer"], true);
        };
        (0..3).for_each(|n| _ = edge.wait_for_monitor(n, "/leafz", json!({ "leafnodes": 1 })));
        let cut = Instant::now();
        link.cut();
        for n in 0..3 {
            wait_for_observer(&edge, n, json!(true));
            // Assert only a lower bound on the delay, which holds on a machine of any speed.
            assert!(cut.elapsed() >= Duration::from_millis(900 * delay));
        }
        "leafnodes { reconnect: \"100ms\", remotes: [] }".clone_into(&mut edge.layout.extra);
        edge.reload(0);
        wait_for_observer(&edge, 0, Value::Null);
        link.heal();
        (0..3).for_each(|n| wait_for_observer(&edge, n, Value::Null));
        assert_eq!(edge.client(0).publish("S", "m"), 1);
    });
}

fn from(domain: &str, stream: &str, filter: &str) -> Value {
    json!({ "name": stream, "filter_subject": filter, "external": { "api": format!("$JS.{domain}.API") } })
}

#[test]
#[ignore = "long"]
fn mirrors_and_sources_in_both_directions_resume_after_an_outage() {
    let port = Port::reserve();
    let link = Proxy::to(port.address);
    let hub = single_leaf("H", Some("domain: hub"), ACCOUNTS, listening(&port));
    let leaf = single_leaf(
        "L",
        Some("domain: edge"),
        ACCOUNTS,
        through(&remotes(&port, &[("a", "A")], ""), &port, &link),
    );
    let mut sides = [(hub.client(0), "hub", "edge"), (leaf.client(0), "edge", "hub")];
    for (client, own, _) in &mut sides {
        client.create_stream(json!({ "name": "BOTH", "subjects": [own] }));
    }
    for (client, own, other) in &mut sides {
        client.ask(&format!("$JS.{other}.API.INFO"), &[], b"");
        let origin = from(other, "BOTH", other);
        client.api_ok(
            "STREAM.UPDATE.BOTH",
            json!({ "name": "BOTH", "subjects": [own], "sources": [origin] }),
        );
        client.create_stream(json!({ "name": "M", "mirror": origin }));
    }
    for count in [200, 400] {
        sides.iter_mut().for_each(|(client, own, _)| client.fill_stream(own, 200));
        link.heal();
        for (client, ..) in &mut sides {
            client.wait_for_messages("M", count);
            client.wait_for_messages("BOTH", 2 * count);
        }
        link.cut();
    }
}

/// Regression test: workers waited until they missed heartbeats, because their own connections stay
/// up, and neither "no responders" nor `409 Server Shutdown` makes them pull again.
#[test]
fn a_pull_request_from_a_leafnode_survives_a_cut_link_and_a_hub_restart() {
    run_cases(&[("cut", false), ("restart", true)], 2, |&restarts| {
        let port = Port::reserve();
        let link = Proxy::to(port.address);
        let mut hub = single_leaf("H", Some("domain: hub"), ACCOUNTS, listening(&port));
        let direct = remotes(&port, &[("a", "A")], "");
        let remote = if restarts { direct } else { through(&direct, &port, &link) };
        let leaf = single_leaf("L", None, ACCOUNTS, remote);
        let mut worker = leaf.client(0).in_domain("hub");
        worker.subscribe("work");
        worker.create_stream(json!({ "name": "S" }));
        worker.create_consumer("S", json!({ "durable_name": "c", "ack_policy": "explicit" }));
        let next = worker.api_subject("CONSUMER.MSG.NEXT.S.c");
        let pull = br#"{"batch":2,"expires":600000000000,"idle_heartbeat":300000000000}"#;
        worker.send(&next, "work", &[], pull);
        hub.client(0).publish("S", "first");
        assert_eq!(worker.next_message().text(), "first");

        if restarts {
            hub.stop(0);
        } else {
            link.cut();
        }
        leaf.wait_for_monitor(0, "/leafz", json!({ "leafnodes": 0 }));
        worker.send(&next, "work", &[], pull);
        if restarts {
            hub.launch(0);
        } else {
            link.heal();
        }

        let mut producer = hub.client(0);
        for job in ["second", "third", "fourth", "surplus"] {
            producer.publish("S", job);
        }
        for job in ["second", "third", "fourth"] {
            let message = std::iter::repeat_with(|| worker.next_message())
                .find(|message| message.status() != Some(100))
                .expect("an endless iterator");
            assert_eq!((message.status(), message.text()), (None, job.to_owned()));
        }
        producer.wait_for("CONSUMER.INFO.S.c", json!({ "num_waiting": 0, "num_pending": 1 }));
    });
}

#[test]
#[ignore = "long"]
fn sources_resume_after_a_restart_of_the_relay_server_between_two_domains() {
    run_cases(&[("with_jetstream", Some("domain: relay")), ("without", None)], 2, |jetstream| {
        let ports = [Port::reserve(), Port::reserve()];
        let hub = single_leaf("H", Some("domain: hub"), ACCOUNTS, listening(&ports[0]));
        let edge = single_leaf("E", Some("domain: edge"), ACCOUNTS, listening(&ports[1]));
        let [up, down] =
            [0, 1].map(|n| format!("url: \"nats://a:p@{}\", account: A", ports[n].address));
        let both = format!("leafnodes {{ remotes: [{{ {up} }}, {{ {down}, hub: true }}] }}");
        let mut relay = single_leaf("R", *jetstream, ACCOUNTS, both);
        edge.client(0).in_domain("hub").create_stream(json!({ "name": "S", "subjects": ["s.*"] }));
        edge.client(0)
            .create_stream(json!({ "name": "COPY", "sources": [from("hub", "S", "s.edge")] }));
        let publish =
            || ["s.edge", "s.other"].map(|subject| hub.client(0).fill_stream(subject, 10));
        publish();
        edge.client(0).wait_for_messages("COPY", 10);
        relay.stop(0);
        hub.wait_for_monitor(0, "/leafz", json!({ "leafnodes": 0 }));
        publish();
        relay.launch(0);
        edge.client(0).wait_for_messages("COPY", 20);
        // This outage lasts until the source has given up its consumer.
        relay.stop(0);
        publish();
        edge.client(0).api_until("STREAM.INFO.COPY", |info| {
            info["sources"][0]["active"]
                .as_i64()
                .is_some_and(|ago| !(0..4_000_000_000).contains(&ago))
        });
        relay.launch(0);
        edge.client(0).wait_for_messages("COPY", 30);
    });
}

/// Regression test: the first server to join the hub kept the log of its old meta group, or fetched
/// that log again from the other leafnodes. Also, a reload ignored the first remote of a server
/// with a leafnode port.
#[test]
#[ignore = "long"]
fn leafnodes_with_a_meta_group_of_their_own_join_a_hub_one_by_one() {
    run_cases(&[("reload", true), ("restart", false)], 2, |&reloads| {
        let (hub, port) = hub("");
        hub.client(0).create_stream(json!({ "name": "HUB" }));
        let own_port = "leafnodes { listen: \"127.0.0.1:-1\"\n";
        let mut edge = leaves(3, "", format!("{own_port}}}"));
        edge.start_all();
        edge.client(0).create_stream(json!({ "name": "ONE" }));
        edge.client(0).publish("ONE", "kept");

        edge.layout.extra = remotes(&port, &BOTH_ACCOUNTS, "").replace("leafnodes {", own_port);
        let first = edge.meta_leader();
        for step in 0..3 {
            let n = (first + step) % 3;
            if reloads {
                edge.reload(n);
            } else {
                edge.stop(n);
                edge.launch(n);
            }
            edge.wait_for_log(n, "Extending JetStream domain");
            edge.wait_for_monitor(n, "/healthz", json!({ "status": "ok" }));
        }

        wait_for_members(&hub, 5);
        for n in 0..3 {
            edge.wait_for_monitor(n, "/jsz", json!({ "meta_cluster": { "cluster_size": 5 } }));
            edge.wait_for_monitor(n, "/healthz", json!({ "status": "ok" }));
        }
        edge.client(0).wait_for_messages("HUB", 0);
        hub.client(0).wait_for_messages("ONE", 1);
    });
}

/// Regression test: a reload that connected the system account made the leafnodes set all their
/// replicas aside.
#[test]
#[ignore = "long"]
fn leafnodes_with_a_replicated_stream_do_not_extend_their_hub() {
    let (hub, port) = hub("");
    let own_port = "leafnodes { listen: \"127.0.0.1:-1\"\n";
    let mut edge = leaves(2, "", format!("{own_port}}}"));
    edge.start_all();
    for node in &edge.nodes {
        let path = node.store.path().join("jetstream/SYS/_js_/members.json");
        eventually("a record of the meta group", || {
            let record = std::fs::read_to_string(&path).ok();
            record.filter(|it| it.contains(r#""has_own_group":true"#)).ok_or(String::new())
        });
    }
    edge.client(0).create_stream(json!({ "name": "S", "num_replicas": 2 }));
    edge.client(0).publish("S", "kept");
    edge.settled_peers("S", 2);

    edge.layout.extra = remotes(&port, &BOTH_ACCOUNTS, "").replace("leafnodes {", own_port);
    edge.stop(0);
    edge.launch(0);
    edge.reload(1);
    for n in 0..2 {
        edge.wait_for_log(n, "JetStream not extended, the hub takes over only");
        edge.wait_for_monitor(n, "/healthz", json!({ "status": "ok" }));
    }
    edge.client(0).wait_for_messages("S", 1);
    wait_for_members(&edge, 2);
    wait_for_members(&hub, 2);
}
