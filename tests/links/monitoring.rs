//! What monitoring shows of connections to other servers.

use crate::cross_server_accounts::{ACCOUNTS, Way, client, pair};
use crate::script::wait_for_taker;
use serde_json::Value;
use support::Server;

fn has(value: &Value, keys: &[&str]) {
    for key in keys {
        assert!(value.get(key).is_some(), "{key} in {value}");
    }
}

const COUNTERS: [&str; 5] = ["in_msgs", "out_msgs", "in_bytes", "out_bytes", "subscriptions"];

/// Sends a message from one to the other.
fn exchange(from: &Server, to: &Server) {
    let mut subscriber = client(to, "a");
    subscriber.send("SUB foo 1\r\n");
    subscriber.sync();
    wait_for_taker(from, "\"user\":\"a\",\"pass\":\"p\"", "foo");
}

#[test]
fn routez_shows_every_connection() {
    let [here, there] = pair(Way::Route, ACCOUNTS);
    exchange(&here, &there);
    // Wait for all routes, because messages can cross before the pool is complete.
    let routez = here.wait_for_monitor("/routez?subs=detail", |routez| routez["num_routes"] == 4);
    let routes = routez["routes"].as_array().expect("a list");
    for route in routes {
        has(
            route,
            &[
                "rid",
                "remote_id",
                "remote_name",
                "ip",
                "port",
                "start",
                "last_activity",
                "rtt",
                "uptime",
                "idle",
                "pending_size",
                "compression",
            ],
        );
        has(route, &COUNTERS);
        assert_eq!(route["remote_name"], "two");
    }
    assert!(routes.iter().any(|route| route["account"] == "SYS"), "{routez}");
    assert!(routes.iter().any(|route| route["out_msgs"].as_i64() > Some(0)));
    let varz = here.monitor("/varz");
    assert_eq!((&varz["routes"], &varz["remotes"]), (&4.into(), &1.into()));
    assert!(varz["cluster"]["cluster_port"].as_i64() > Some(0), "{}", varz["cluster"]);
    let stat = here.monitor("/accstatz?unused=1");
    assert!(stat.to_string().contains("\"routes\""));
}

#[test]
fn gatewayz_shows_both_directions_and_the_accounts() {
    let [here, there] = pair(Way::Gateway, ACCOUNTS);
    exchange(&here, &there);
    // Wait for the inbound connection. The exchanged message proves only the outbound one.
    let gatewayz = here.wait_for_monitor("/gatewayz?accs=1&subs=1", |gatewayz| {
        !gatewayz["inbound_gateways"]["Y"][0].is_null()
    });
    assert_eq!(gatewayz["name"], "X");
    let (outbound, inbound) =
        (&gatewayz["outbound_gateways"]["Y"], &gatewayz["inbound_gateways"]["Y"]);
    for connection in [&outbound["connection"], &inbound[0]["connection"]] {
        has(connection, &["cid", "kind", "ip", "port", "start", "rtt", "uptime", "name"]);
        has(connection, &COUNTERS);
    }
    assert_eq!(
        (&outbound["configured"], &inbound[0]["configured"]),
        (&false.into(), &false.into())
    );
    let accounts = outbound["accounts"].as_array().expect("accounts");
    let a = accounts.iter().find(|account| account["name"] == "A").expect("the account");
    assert_eq!(a["interest_mode"], "Interest-Only");
    let one = here.monitor("/gatewayz?acc_name=A&gw_name=Y");
    assert_eq!(one["outbound_gateways"]["Y"]["accounts"].as_array().map(Vec::len), Some(1));
    assert_eq!(here.monitor("/gatewayz?gw_name=Z")["outbound_gateways"], Value::Null);
    let shown = &there.monitor("/varz")["gateway"];
    assert!(shown["port"].as_i64() > Some(0));
    assert_eq!(shown["gateways"][0]["name"], "X");
}

#[test]
fn leafz_and_connz_show_leafnodes() {
    let [here, there] = pair(Way::Below, ACCOUNTS);
    exchange(&here, &there);
    let leafz = here.monitor("/leafz?subs=1&acc=A");
    assert_eq!(leafz["leafnodes"], 1);
    let leaf = &leafz["leafs"][0];
    has(leaf, &["id", "name", "is_spoke", "account", "ip", "port", "rtt", "compression"]);
    has(leaf, &COUNTERS);
    assert_eq!((&leaf["name"], &leaf["is_spoke"]), (&"edge".into(), &false.into()));
    assert_eq!(there.monitor("/leafz")["leafs"][0]["is_spoke"], true);
    assert_eq!(here.monitor("/leafz?acc=unknown")["leafs"], serde_json::json!([]));
    let connz = here.monitor("/connz?acc=A");
    let connections = connz["connections"].as_array().expect("a list");
    let shown = connections.iter().find(|c| c["kind"] == "Leafnode").expect("the leafnode");
    assert_eq!((&shown["name"], shown.get("type")), (&"edge".into(), None));
    assert_eq!(here.monitor("/accountz?acc=A")["account_detail"]["leafnode_connections"], 1);
    let stat = here.monitor("/accstatz");
    let a = stat["account_statz"].as_array().expect("a list").iter().find(|s| s["acc"] == "A");
    assert_eq!(a.expect("the account")["leafnodes"], 1);
    drop(there);
    here.wait_for_monitor("/connz?state=closed&acc=A", |connz| {
        connz.to_string().contains("\"kind\":\"Leafnode\"")
    });
}
