//! Pings, deadlines and slow peers on all kinds of links.

use crate::topology::{Topology, for_each, run};
use std::io::Read;
use std::net::TcpListener;
use support::{Server, Wire};

/// For each kind of link: its block, the port's name, and the text with which a peer logs in.
const KINDS: [(&str, &str, &str); 3] = [
    ("cluster=C", "route", "CONNECT {\"cluster\":\"C\"}\r\nINFO {\"server_id\":\"R\"}\r\n"),
    ("gateway=C", "gateway", "CONNECT {\"gateway\":\"Y\"}\r\nINFO {\"gateway\":\"Y\"}\r\n"),
    ("hub", "leaf", "CONNECT {}\r\n"),
];

#[test]
fn every_link_is_pinged_and_closed_when_it_stops_answering() {
    let pings = "{ping_interval: \"40ms\", ping_max: 3}";
    let cases = KINDS.into_iter().flat_map(|kind| [(kind, pings, ""), (kind, "", pings)]);
    for ((block, port, hello), own, all) in cases {
        let mut topology = Topology::default();
        topology.run(&format!("start A {block}{own} {all}"));
        let mut wire = Wire::open(topology.address(&format!("A.{port}")));
        wire.send(format!("{hello}PING\r\n"));
        let lines: Vec<String> = std::iter::from_fn(|| wire.try_line()).collect();
        let count = |text: &str| lines.iter().filter(|line| *line == text).count();
        assert_eq!((count("PONG"), count("-ERR 'Stale Connection'")), (1, 1), "{port}: {lines:?}");
        assert!(count("PING") >= 3, "{port}: {lines:?}");
    }
}

/// Every phase of a link has a deadline, and the server tries again.
#[test]
#[ignore = "long"]
fn a_silent_peer_is_disconnected_and_redialed() {
    let pings = "ping_interval: \"50ms\", ping_max: 1";
    let tls = "tls { %cert, %ca, timeout: 0.1 }";
    for_each(
        &[
            &format!(
                "cluster=C:P{{compression: s2_fast, {pings}}} | Router connection closed: Stale"
            ),
            &format!("gateway=X:Y/P {{{pings}}} | Gateway connection closed: Stale"),
            &format!("gateway=X:Y/P{{{tls}}} | TLS gateway handshake error"),
            "remote=P{first_info_timeout: \"50ms\"} | Leafnode connection closed: Read Error",
            "remote=ws://P{first_info_timeout: \"50ms\"} | Leafnode connection closed: Read Error",
        ],
        "listen P
        start A %1
        accept x P
        log A %2
        accept y P",
    );
}

/// A slow connection gets the configured timeouts. Only the connection's latency raises the
/// compression level of `s2_auto`.
#[test]
fn a_high_latency_leafnode_connects_within_first_info_timeout_and_s2_auto_follows_its_rtt() {
    for_each(
        &["leaf | P", "ws | ws://P"],
        r#"start H hub{compression: s2_fast} websocket
        line P H.%1
        delay P 200
        start L remote=%2{first_info_timeout: "15s", compression: { mode: s2_auto, rtt_thresholds: ["40ms", "20s"] }} \
            {ping_interval: "100ms", ping_max: 200}
        leafs L=1
        delay P 0
        see L /leafz leafs.0.compression=s2_uncompressed leafs.0.rtt~s
        remember L
        delay P 50
        see L /leafz leafs.0.compression=s2_fast
        delay P 0
        see L /leafz leafs.0.compression=s2_uncompressed
        same L"#,
    );
}

#[test]
#[ignore = "long"]
fn a_link_whose_peer_stops_reading_is_closed_after_the_configured_write_deadline() {
    let rules = "write_deadline: \"100ms\", write_timeout";
    for (own, other, port, counter, policy) in [
        ("cluster=C{pool_size: -1, ", "cluster=C:P{%tls}", "route", "routes", "close"),
        ("cluster=C:P{pool_size: -1, ", "cluster=C{%tls}", "route", "routes", "default"),
        ("gateway=X:Y/P{", "gateway=Y{%tls}", "gateway", "gateways", "retry"),
        ("hub{compression: off, ", "remote=P{%tls}", "leaf", "leafs", "default"),
    ] {
        let behind = if own.contains("P{") { "B" } else { "A" };
        let mut topology = Topology::default();
        topology.run(&format!(
            "line P {behind}.{port}
            start A {own}%tls, {rules}: {policy}}}
            start B {other}
            sub s B load
            pub A load => s
            hold P"
        ));
        let server = topology.server("A");
        let (mut publisher, message) = (server.client(""), large_message());
        support::wait_until("a slow link", || {
            publisher.send(&message);
            server
                .log_lines()
                .iter()
                .any(|line| line.contains("Slow Consumer Detected"))
                .then_some(())
        });
        topology.run(&format!(
            "log A connection closed: Slow Consumer (Write Deadline)
            see A /varz slow_consumer_stats.{counter}=1 slow_consumer_stats.clients=0 slow_consumers=1"
        ));
    }
}

/// Starts `A` with these members of its `gateway` block, and plays another cluster. Returns the
/// connection that `A` has dialed, and the one that it has accepted.
fn play_gateway(topology: &mut Topology, members: &str) -> (Wire, Wire) {
    const HELLO: &str = "INFO {\"gateway\":\"Y\",\"server_id\":\"G\"}\r\n";
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    listener.set_nonblocking(true).expect("non-blocking");
    topology.set("peer", listener.local_addr().expect("an address").to_string()).run(&format!(
        r#"start A {{write_deadline: "1h", max_control_line: 64KB, no_fast_producer_stall: true, \
            gateway {{ name: X, listen: "<A.gateway>", {members}, \
            gateways: [{{ name: Y, url: "nats://%peer" }}] }} }}"#
    ));
    let mut outbound = Wire::over(support::wait_until("a dial", || listener.accept().ok()).0);
    outbound.send(HELLO);
    let mut inbound = Wire::open(topology.address("A.gateway"));
    inbound.send(format!("CONNECT {{\"gateway\":\"Y\"}}\r\n{HELLO}"));
    topology.run("gateways A=1/1");
    (outbound, inbound)
}

/// The peer names unknown accounts, and does not read the server's refusals.
#[test]
fn an_accepted_gateway_connection_is_closed_at_the_write_deadline_of_its_block() {
    let mut topology = Topology::default();
    let (_outbound, mut inbound) = play_gateway(&mut topology, "write_deadline: \"100ms\"");
    let name = "x".repeat(60_000);
    (0..400).all(|n| inbound.try_send(format!("RMSG {n}{name} foo 0\r\n\r\n")));
    topology.run("log A Gateway connection closed: Slow Consumer (Write Deadline)");
}

/// The peer makes progress before the first deadline and no progress afterwards, so only the policy
/// `close` gives up at the first deadline.
#[test]
#[ignore = "long"]
fn a_slow_gateway_that_makes_progress_is_kept_unless_write_timeout_is_close() {
    let check = |policy: &str, later_deadlines: &str| {
        let mut topology = Topology::default();
        let members = format!("write_deadline: \"5s\", write_timeout: {policy}");
        let (mut outbound, _inbound) = play_gateway(&mut topology, &members);
        let mut publisher = topology.server("A").client("");
        publisher.send(large_message().repeat(48));
        outbound.stream.read_exact(&mut vec![0; 5_000_000]).expect("a part of the backlog");
        topology.run(&format!(
            "log A Slow Consumer Detected
            log A Gateway connection closed: Slow Consumer (Write Deadline)
            count A {later_deadlines} Slow Consumer State"
        ));
    };
    std::thread::scope(|scope| {
        for (policy, later_deadlines) in [("default", "1.."), ("retry", "1.."), ("close", "0..0")] {
            scope.spawn(move || check(policy, later_deadlines));
        }
    });
}

#[test]
fn gatewayz_responds_during_startup_as_soon_as_the_monitoring_port_is_open() {
    let mut topology = Topology::default();
    let [http, gateway] = ["A.http", "A.gateway"].map(|name| topology.address(name));
    let config = format!(
        "listen: \"127.0.0.1:-1\", http: \"{http}\", gateway {{ name: X, listen: \"{gateway}\" }}"
    );
    let server = Server::launch(Some(&config), &[]);
    support::wait_until("monitoring", || std::net::TcpStream::connect(http).ok());
    server.wait_for_monitor("/gatewayz", |gatewayz| {
        let port = gatewayz["port"].as_u64().unwrap_or(0);
        assert!([0, gateway.port().into()].contains(&port), "{gatewayz}");
        port != 0
    });
}

fn large_message() -> String {
    format!("PUB load 500000\r\n{}\r\n", "x".repeat(500_000))
}

/// A route that misses one write deadline and then makes progress is kept.
#[test]
fn a_slow_route_that_makes_progress_is_kept_and_recovers() {
    let mut topology = Topology::default();
    topology.run(
        r#"start A cluster=C{pool_size: -1, write_deadline: "3s"}
        line P A.route
        start B cluster=C:P
        peers A=1
        remember A"#,
    );
    let mut subscriber = topology.server("B").client("");
    subscriber.send("SUB load 1\r\n");
    topology.run("interest A load 1\nhold P");
    std::thread::spawn(move || while subscriber.try_bytes(1 << 20).is_some() {});
    let mut publisher = topology.server("A").client("");
    publisher.send(large_message().repeat(48));
    topology.run(
        "log A Slow Consumer Detected
        pass P
        log A Slow Consumer Recovered
        same A
        read events A /varz slow_consumer_stats.routes
        count A %events..%events Slow Consumer Recovered",
    );
}

/// When a connection ends, for whatever reason, its interest is removed on every server.
#[test]
fn closing_a_slow_consumer_removes_its_interest_from_other_servers() {
    let mut topology = Topology::default();
    topology.run(
        "start A cluster=C {max_pending: 1000000, max_payload: 1000000}
        start B cluster=C:A
        client s A
        s> SUB load 1
        interest B load 1",
    );
    topology.server("B").client("").send(large_message().repeat(40));
    topology.run(
        "log A Slow Consumer
        interest B load 0
        see A /connz?state=closed&subs=1 connections.0.subscriptions_list.0=load",
    );
}

#[test]
fn failed_connects_and_reconnects_are_logged_as_errors_as_often_as_configured() {
    run(r#"let reports {debug: true, connect_error_reports: 3, reconnect_error_reports: 2}
        start H hub
        start B cluster=C
        start G gateway=Y
        start A cluster=C:B{pool_size: -1} gateway=C:G remote=H accounts=SYS %reports
        start N cluster=N:Z gateway=N:Z/Z remote=Z accounts=SYS %reports
        peers A=1
        gateways A=1
        leafs A=1
        kill H B G
        let leaf Error trying to connect as leafnode to remote server
        log N [DBG] %leaf "<Z.leaf>" (attempt 2)
        log N [ERR] %leaf "<Z.leaf>" (attempt 3)
        log A [ERR] %leaf "<H.leaf>" (attempt 2)
        log A [DBG] %leaf "<H.leaf>" (attempt 3)
        log N [ERR] Error trying to connect to route (attempt 1)
        log N [DBG] Error trying to connect to route (attempt 2)
        log A [ERR] Error trying to connect to route (attempt 2)
        log N [INF] Connecting to explicit gateway "Z" (<Z.gateway>) at <Z.gateway> (attempt 1)
        log N [DBG] Connecting to explicit gateway "Z" (<Z.gateway>) at <Z.gateway> (attempt 2)
        log N [DBG] Error connecting to explicit gateway "Z" (<Z.gateway>) at <Z.gateway> (attempt 2)
        log A [ERR] Error connecting to explicit gateway "Y" (<G.gateway>) at <G.gateway> (attempt 2)"#);
}

#[test]
fn a_server_shuts_down_at_once_while_dialing_and_closes_its_links() {
    run(r#"listen P
        start B gateway=Y
        start A cluster=C:P gateway=C:B,Z/P remote=P hub websocket accounts=SYS
        see A /gatewayz port=<A.gateway.port>
        gateways B=1/1
        sub s A foo q *50
        fail D {cluster { name: C, listen: "<A.route>" }} => Error listening on router port
        signal A TERM
        log A Server Exiting
        gateways B=0/0"#);
}
