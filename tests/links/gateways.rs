//! Gateways: clusters that are connected to each other.

use crate::servers::{Member, config};
use std::net::SocketAddr;
use support::{Server, Wire, wait_until};

/// A server with a gateway, and the gateway's listen address.
struct Gate {
    member: Member,
    gateway: SocketAddr,
}

impl std::ops::Deref for Gate {
    type Target = Server;

    fn deref(&self) -> &Server {
        &self.member
    }
}

/// Starts a server of the cluster `name`, which knows these gateways and these routes.
fn gate(name: &str, gateways: &[(&str, SocketAddr)], routes: &[SocketAddr], options: &str) -> Gate {
    let remote =
        |(name, at): &(&str, SocketAddr)| format!("{{ name: {name}, url: \"nats://{at}\" }}");
    let remotes: Vec<String> = gateways.iter().map(remote).collect();
    let block = format!(
        "gateway {{ name: {name}, listen: \"127.0.0.1:-1\", gateways: [{}]\n{options} }}",
        remotes.join(", ")
    );
    let config = config(routes, "", &block).replace("name: C,", &format!("name: {name},"));
    let member = Member::start(&config);
    let line = member.wait_for_log("Listening for gateways connections on ");
    let gateway = line.rsplit(' ').next().and_then(|at| at.parse().ok()).expect("an address");
    Gate { member, gateway }
}

fn wait_for_gateways(server: &Server, outbound: &[&str]) {
    server.wait_for_monitor("/gatewayz", |gatewayz| {
        let connected = gatewayz["outbound_gateways"].as_object().expect("an object");
        connected.keys().eq(outbound.iter())
    });
}

/// Waits until a request from that server has a responder.
fn wait_for_interest(from: &Server, subject: &str) {
    let mut wire = from.client("\"headers\":true,\"no_responders\":true");
    wire.send("SUB probe.* 1\r\n");
    let mut n = 0;
    wait_until(&format!("interest in {subject}"), || {
        n += 1;
        wire.send(format!("PUB {subject} probe.{n} 0\r\n\r\n"));
        let nobody = wire.sync().iter().any(|line| line.starts_with("HMSG probe."));
        (!nobody).then_some(())
    });
}

/// Returns the next message that is not a probe.
fn next(wire: &mut Wire) -> (String, Vec<u8>) {
    loop {
        let message = wire.message();
        if !message.0.contains(" probe.") {
            return message;
        }
    }
}

#[test]
fn messages_cross_a_gateway_exactly_once_in_both_directions() {
    let a = gate("A", &[], &[], "");
    let b = gate("B", &[("A", a.gateway)], &[], "");
    let b2 = gate("B", &[("A", a.gateway)], &[b.member.routes], "");
    wait_for_gateways(&a, &["B"]);
    wait_for_gateways(&b, &["A"]);
    wait_for_gateways(&b2, &["A"]);
    b2.member.wait_for_peers(1);
    let mut wires: Vec<Wire> = [&a, &b, &b2].iter().map(|gate| gate.client("")).collect();
    for (n, wire) in wires.iter_mut().enumerate() {
        wire.send(format!("SUB all 2\r\nSUB at.{n} 1\r\n"));
        wire.sync();
    }
    for (n, from) in [(0, &b), (0, &b2), (1, &a), (2, &a), (1, &b2), (2, &b)] {
        wait_for_interest(from, &format!("at.{n}"));
    }
    for n in 0..wires.len() {
        let body = "x".repeat(20_000);
        wires[n].send(format!("PUB all 20000\r\n{body}\r\n"));
        for wire in &mut wires {
            let (line, got) = next(wire);
            assert_eq!((line.as_str(), got.len()), ("MSG all 2 20000", 20_000), "from {n}");
        }
    }
    wires.iter_mut().for_each(Wire::expect_nothing);
}

/// The request overtakes the interest in its reply.
#[test]
fn a_reply_reaches_a_requester_that_has_only_just_subscribed() {
    let a = gate("A", &[], &[], "");
    let b = gate("B", &[("A", a.gateway)], &[], "");
    wait_for_gateways(&a, &["B"]);
    wait_for_gateways(&b, &["A"]);
    let mut service = b.client("");
    service.send("SUB service 1\r\n");
    service.sync();
    wait_for_interest(&a, "service");
    for n in 0..50 {
        let mut asks = a.client("");
        asks.send(format!("SUB inbox.{n} 1\r\nPUB service inbox.{n} 2\r\nhi\r\n"));
        assert_eq!(next(&mut service).0, format!("MSG service 1 inbox.{n} 2"));
        service.send(format!("PUB inbox.{n} 2\r\nho\r\n"));
        assert_eq!(asks.message().0, format!("MSG inbox.{n} 1 2"));
        asks.expect_nothing();
    }
}

#[test]
fn queue_groups_prefer_members_in_the_local_cluster() {
    let a = gate("A", &[], &[], "");
    let b = gate("B", &[("A", a.gateway)], &[], "");
    wait_for_gateways(&a, &["B"]);
    wait_for_gateways(&b, &["A"]);
    let mut there = b.client("");
    there.send("SUB job q 1\r\n");
    there.sync();
    wait_for_interest(&a, "job");
    let mut publisher = a.client("");
    publisher.send("PUB job 1\r\nx\r\n");
    assert_eq!(next(&mut there).0, "MSG job 1 1");
    let mut here = a.client("");
    here.send("SUB job q 2\r\n");
    here.sync();
    publisher.send("PUB job 1\r\nx\r\n".repeat(30));
    for _ in 0..30 {
        assert_eq!(here.message().0, "MSG job 2 1");
    }
    there.expect_nothing();
    drop(here);
    wait_until("it is the other one's turn", || {
        publisher.send("PUB job 1\r\nx\r\n");
        publisher.sync();
        there.sync().iter().any(|line| line.starts_with("MSG")).then_some(())
    });
}

#[test]
fn clusters_discover_each_other_through_a_common_gateway() {
    let a = gate("A", &[], &[], "");
    let b = gate("B", &[("A", a.gateway)], &[], "");
    let c = gate("C", &[("A", a.gateway)], &[], "");
    wait_for_gateways(&a, &["B", "C"]);
    wait_for_gateways(&b, &["A", "C"]);
    wait_for_gateways(&c, &["A", "B"]);
}

#[test]
fn unknown_clusters_are_refused_where_that_is_configured() {
    let a = gate("A", &[], &[], "reject_unknown_cluster: true");
    let _b = gate("B", &[("A", a.gateway)], &[], "");
    a.wait_for_log("Connection to gateway \"A\" rejected");
    wait_for_gateways(&a, &[]);
}

/// Regression test: the gateways were closed together with the clients, so the replies to those
/// clients' next requests were lost.
#[test]
fn a_server_that_stops_closes_its_inbound_gateways_first() {
    let b = gate("B", &[], &[], "");
    let _b2 = gate("B", &[], &[b.member.routes], "");
    b.member.wait_for_peers(1);
    let mut client = b.client("");
    client.sync();
    let _a = gate("A", &[("B", b.gateway)], &[], "");
    b.wait_for_log("Inbound gateway connection from");

    b.signal("TERM");
    let first = b.wait_for_log("connection closed: Server Shutdown");
    assert!(first.contains("Gateway connection closed"), "{first}");
}
