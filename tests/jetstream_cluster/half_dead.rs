//! Faults that close no connection, or only one. The cluster keeps working without an operator.

use serde_json::json;
use support::harness::Cluster;

#[test]
fn publishes_reach_a_new_leader_when_the_route_to_the_old_leader_is_cut() {
    let cluster = Cluster::start_proxied(3);
    let mut client = cluster.client(2);
    client.create_stream(json!({ "name": "S", "num_replicas": 3 }));
    cluster.make_leader("S", 0);
    cluster.cut_between(0, 2);
    assert_eq!(client.publish("S", "one"), 1);
    cluster.client(1).wait_for("STREAM.INFO.S", json!({ "cluster": { "leader": "S1" } }));
}

/// Regression test: the dead connections got their share of gets and queue messages for 90 s.
#[test]
#[ignore = "long"]
fn routes_to_a_frozen_server_close_as_stale_although_a_same_named_server_has_joined() {
    let mut cluster = Cluster::start(2);
    // The routes of the pool, plus the route of the system account.
    let routes = 4;
    cluster.wait_for_monitor(0, "/routez", json!({ "num_routes": routes }));
    cluster.pause(1);
    let namesake = cluster.add("C0");
    cluster.nodes[namesake].name = "S1".to_owned();
    cluster.launch(namesake);

    cluster.wait_for_monitor(0, "/varz", json!({ "stale_connections": routes }));
    cluster.wait_for_monitor(0, "/routez", json!({ "num_routes": routes }));
}

/// The stalled route stays open. The leader's only sign that some clients cannot reach it is that
/// the route is marked as suspect.
#[test]
#[ignore = "long"]
fn a_leader_steps_down_when_one_of_its_routes_stalls() {
    let cluster = Cluster::start_proxied(3);
    let mut client = cluster.client(2);
    client.create_stream(json!({ "name": "S", "num_replicas": 3 }));
    cluster.make_leader("S", 0);
    cluster.stall_between(0, 2);
    cluster.wait_for_log(0, "connection is suspect");

    cluster.client(1).wait_for("STREAM.INFO.S", json!({ "cluster": { "leader": "S1" } }));
    assert_eq!(client.publish("S", "one"), 1);
    cluster.wait_for_monitor(0, "/varz", json!({ "stale_connections": 0 }));
}

/// While the reactor collects a large payload, the route's state machine sees no input. The route
/// must not count as silent during that time.
#[test]
#[ignore = "long"]
fn a_route_stays_open_while_a_large_message_arrives_slowly() {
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
