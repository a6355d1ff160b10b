//! Faults that close no connection, or only one: work goes on without an operator.

use crate::across_links::single_leaf;
use crate::domains::remotes;
use crate::harness::{ACCOUNTS, Cluster, Layout, Port, Proxy};
use serde_json::json;

#[test]
fn a_server_without_a_route_to_the_leader_reaches_its_successor() {
    let cluster = Cluster::start_proxied(3);
    let mut client = cluster.client(2);
    client.create_stream(json!({ "name": "S", "num_replicas": 3 }));
    cluster.make_leader("S", 0);
    cluster.cut_between(0, 2);
    assert_eq!(client.publish("S", "one"), 1);
    cluster.client(1).wait_for("STREAM.INFO.S", json!({ "cluster": { "leader": "S1" } }));
}

/// The dead connections got their share of gets and queue messages for 90 s.
#[test]
#[ignore = "long"]
fn the_routes_of_a_vanished_server_end_while_its_namesake_runs_elsewhere() {
    let mut cluster = Cluster::start(2);
    // The pool, and the route of the system account.
    let routes = 4;
    cluster.wait_for_monitor(0, "/routez", json!({ "num_routes": routes }));
    cluster.pause(1);
    let namesake = cluster.add("C0");
    cluster.nodes[namesake].name = "S1".to_owned();
    cluster.launch(namesake);

    cluster.wait_for_monitor(0, "/varz", json!({ "stale_connections": routes }));
    cluster.wait_for_monitor(0, "/routez", json!({ "num_routes": routes }));
}

/// The first server of the hub kept the dead connection for six minutes.
#[test]
fn a_hub_lets_go_of_an_edge_that_has_returned_to_its_other_server() {
    let ports = [Port::reserve(), Port::reserve()];
    let mut hub = Cluster::plan(Layout::of(2));
    for (node, port) in hub.nodes.iter_mut().zip(&ports) {
        node.extra = format!("leafnodes {{ listen: \"{}\", no_advertise: true }}", port.address);
    }
    hub.start_all();
    let link = Proxy::to(ports[0].address);
    let (direct, proxied) = (ports[0].address.to_string(), link.address.to_string());
    let urls = format!("urls: [\"nats://a:p@{proxied}\", \"nats://a:p@{}\"]", ports[1].address);
    let config = remotes(&ports[0], &[("a", "A")], "no_randomize: true")
        .replace(&format!("url: \"nats://a:p@{direct}\""), &urls);
    let edge = single_leaf("EDGE", None, ACCOUNTS, config);
    hub.wait_for_monitor(0, "/leafz", json!({ "leafnodes": 1 }));

    link.stall();
    let mut worker = edge.client(0);
    worker.subscribe("work.of.the.edge");
    hub.wait_for_monitor(1, "/leafz", json!({ "leafnodes": 1 }));
    let mut client = hub.client(0);
    client.subscribe("replies.of.the.edge");
    hub.wait_for_monitor(0, "/leafz", json!({ "leafnodes": 0 }));
    hub.wait_for_interest(1, "A", "work.of.the.edge");
    client.send("work.of.the.edge", "", &[], b"job");
    assert_eq!(worker.next_message().text(), "job");
    assert!(!edge[0].log_lines().iter().any(|line| line.contains("Loop detected")));
}

/// The reactor gathers a large payload without showing it to the route.
#[test]
#[ignore = "long"]
fn a_route_that_needs_seconds_for_one_message_is_not_silent() {
    let routes = support::reserved_address();
    let server = support::Server::start(&format!(
        "cluster {{ name: C, listen: \"{routes}\", pool_size: -1 }}"
    ));
    let mut client = server.client("");
    client.send("SUB slow 1\r\n");
    client.sync();
    let mut peer = support::Wire::open(routes);
    peer.send("CONNECT {\"name\":\"P\",\"cluster\":\"C\"}\r\n");
    peer.send("INFO {\"server_id\":\"P\",\"server_name\":\"P\",\"cluster\":\"C\"}\r\n");
    peer.sync();

    // The server's pings, one a second, set the pace.
    peer.send("RMSG $G slow 600000\r\n");
    for _ in 0..12 {
        peer.send("x".repeat(50_000));
        while !peer.line().starts_with("PING") {}
    }
    peer.send("\r\n");
    assert_eq!(client.message().1.len(), 600_000);
}
