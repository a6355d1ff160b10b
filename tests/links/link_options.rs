//! Options of links, as the server reads and shows them.

use crate::topology::{Topology, for_each, run};
use support::Wire;

#[test]
#[ignore = "long"]
fn compression_mode_aliases_are_accepted_and_invalid_modes_are_refused() {
    for_each(
        &[
            "true | s2_fast | s2_",
            "Enabled | s2_fast | s2_",
            "disabled | off | off",
            "fast | s2_fast | s2_fast",
            "{ mode: S2_Better } | s2_better | s2_better",
            r#"{ mode: auto, rtt_thresholds: ["0ms", "0ms", "1m"] } | s2_better | s2_better"#,
            r#"{ mode: s2_auto, rtt_thresholds: ["1m"] } | s2_uncompressed | s2_uncompressed"#,
        ],
        "start A B cluster=C:A{compression: %1} hub{compression: %1}
        start L remote=A{compression: %1}
        see A /routez routes.*.compression=%2
        see A /leafz leafs.*.compression~%3
        see L /leafz leafs.*.compression~%3",
    );
    for_each(
        &["cluster=C", "hub", "remote=B"],
        r#"fail A %1{compression: gzip} => unsupported compression mode
        fail A %1{compression: { mode: auto, rtt_thresholds: ["2s", "1s"] }} => ascending order
        fail A %1{compression: { mode: auto, rtt_thresholds: ["1s", "2s", "3s", "4s", "5s"] }} => no more than 4"#,
    );
}

#[test]
fn varz_shows_link_options_and_a_reload_refuses_unsupported_leafnode_changes() {
    run(
        r#"let cluster cluster=abc:u@Y,u@Z{authorization { user: u, password: p, timeout: 1 }, connect_retries: 2, no_advertise: true}
        let remote remote=x@H1,x@H2{account: X, no_randomize: true, deny_exports: up} accounts=X
        start A %cluster hub %remote
        see A /varz cluster.name=abc cluster.auth_timeout=1 cluster.urls.0=<Y.route> cluster.urls.1=<Z.route> \
            leaf.remotes.0.local_account=X leaf.remotes.0.urls.0=<H1.leaf> leaf.remotes.0.urls.1=<H2.leaf> leaf.remotes.0.deny.exports.0=up
        refuse A %cluster hub{no_advertise: true} %remote => not supported
        refuse A %cluster hub{authorization { user: u, password: p }} %remote => not supported
        refuse A %cluster %remote => not supported"#,
    );
}

#[test]
fn a_proxy_is_asked_for_a_tunnel_with_the_configured_password() {
    run(r#"listen P
        let proxy proxy { url: "http://<P.leaf>", username: user, password: pass, timeout: "10s" }
        start H hub websocket
        start L remote=H{%proxy}
        accept p P
        p~ CONNECT <H.leaf> HTTP/1.1
        kill L
        listen P
        let proxy proxy { url: "http://<P.leaf>", username: user, password: pass }
        start L remote=ws://H{%proxy, ws_compression: true, ws_no_masking: true}
        accept p P
        p~ CONNECT <H.ws> HTTP/1.1
        p~ Proxy-Authorization: Basic dXNlcjpwYXNz
        p: HTTP/1.1 407 Proxy Authentication Required~Content-Length: 0~~
        log L 407
        accept p P
        p~ Proxy-Authorization
        p: HTTP/1.1 200 Connection established~~
        p~ GET /leafnode
        p~ permessage-deflate"#);
}

#[test]
fn a_reload_changes_ping_interval_and_no_advertise_for_routes() {
    let mut topology = Topology::default();
    topology.run(
        r#"start A cluster=C
        open r A.route
        r? connect_urls#1
        reload A cluster=C{no_advertise: true, ping_interval: "50ms", ping_max: 2}
        open r A.route
        r? connect_urls#0"#,
    );
    let mut wire = Wire::open(topology.address("A.route"));
    wire.send("CONNECT {\"cluster\":\"C\"}\r\nINFO {\"server_id\":\"R\"}\r\n");
    let lines: Vec<String> = std::iter::from_fn(|| wire.try_line()).collect();
    assert!(lines.iter().any(|line| line == "-ERR 'Stale Connection'"), "{lines:?}");
}

#[test]
fn varz_shows_the_websocket_urls_of_the_cluster() {
    run(r#"let ws websocket { listen: "127.0.0.1:-1", no_tls: true }
        start A B cluster=C:A {%ws}
        see A /varz ws_connect_urls.*#2
        kill B
        see A /varz ws_connect_urls.*#1"#);
}
