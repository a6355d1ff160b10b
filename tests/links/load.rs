//! Links under heavy load, and their memory usage.

use crate::script::Actor;
use crate::topology::{Topology, run};
use std::collections::BTreeSet;
use std::io::{ErrorKind, Read};
use std::net::TcpStream;
use support::realm::{Realm, Tenant};
use support::{Wire, wait_until};

const MIB: u64 = 1 << 20;

fn started(script: &str) -> Topology {
    let mut topology = Topology::default();
    topology.run(script);
    topology
}

#[test]
fn connections_that_arrive_during_the_shutdown_are_closed_on_every_port() {
    let mut topology = started("start A cluster=C gateway=C hub websocket accounts=SYS");
    let ports = ["client", "route", "gateway", "leaf", "ws"]
        .map(|port| topology.address(&format!("A.{port}")));
    let connect = |rounds| {
        ports
            .iter()
            .cycle()
            .take(rounds * ports.len())
            .filter_map(|port| TcpStream::connect(port).ok())
    };
    let mut connections: Vec<TcpStream> = connect(4).collect();
    assert_eq!(connections.len(), 20);
    topology.run("signal A TERM");
    connections.extend(connect(20));
    // Skip connections to themselves. Once the server's port is free, a connecting socket may be
    // given that port as its own local port.
    for mut connection in
        connections.into_iter().filter(|c| c.local_addr().ok() != c.peer_addr().ok())
    {
        connection.set_read_timeout(Some(support::DEADLINE)).expect("a socket");
        let end = connection.read_to_end(&mut Vec::new());
        assert!(!end.is_err_and(|error| error.kind() == ErrorKind::WouldBlock));
    }
}

#[test]
fn the_announced_queue_weight_never_decreases_while_clients_subscribe() {
    let mut topology = started("start A cluster=C");
    let mut route = Actor::route(topology.address("A.route"), "");
    let mut clients: Vec<Wire> = (0..50).map(|_| topology.server("A").client("")).collect();
    for sid in 0..40 {
        clients.iter_mut().for_each(|client| client.send(format!("SUB foo q {sid}\r\n")));
    }
    let mut weight = 0;
    while weight < 2_000 {
        if let Some(next) = route.any_line().strip_prefix("RS+ $G foo q ") {
            let next = next.parse().expect("a weight");
            assert!(next >= weight, "{next} after {weight}");
            weight = next;
        }
    }
}

#[test]
#[ignore = "long"]
fn subscriptions_made_while_a_leafnode_connects_are_sent_to_it_once() {
    const COUNT: usize = 10_000;
    let mut topology = started("start A hub");
    let mut client = topology.server("A").client("");
    let mut leaf = Wire::open(topology.address("A.leaf"));
    leaf.reply_to_pings();
    for n in 0..COUNT {
        client.send(format!("SUB foo.{n} {n}\r\n"));
        if n == COUNT / 2 {
            leaf.send("CONNECT {}\r\n");
        }
    }
    for verb in ["LS+ foo.", "LS- foo."] {
        let mut last_seen = BTreeSet::new();
        while last_seen.len() < COUNT {
            let line = leaf.line();
            assert!(
                !line.contains(" foo.")
                    || (line.starts_with(verb) && last_seen.insert(line.clone())),
                "{line}"
            );
        }
        client.send((0..COUNT).map(|n| format!("UNSUB {n}\r\n")).collect::<String>());
    }
}

#[test]
fn auto_unsubscribing_queue_members_on_two_servers_each_get_one_message() {
    let mut topology = started("start A cluster=C\nstart B cluster=C:A\nroutes A,B=4");
    let mut clients = ["A", "B"].map(|name| topology.server(name).client(""));
    for client in &mut clients {
        client
            .send((0..50).map(|n| format!("SUB foo q {n}\r\nUNSUB {n} 1\r\n")).collect::<String>());
        client.sync();
    }
    topology.run("interest A foo 1\ninterest B foo 1");
    clients[0].send("PUB foo 0\r\n\r\n".repeat(100));
    for client in &mut clients {
        assert_eq!((0..50).map(|_| client.message().0).collect::<BTreeSet<_>>().len(), 50);
    }
    topology.run("interest A foo 0\ninterest B foo 0");
}

#[test]
fn rapidly_disabling_and_enabling_a_remote_leaves_one_connection() {
    let switches = "reload L remote=H{disabled: true}\nreload L remote=H\nreload L leafnodes\nreload L remote=H\n";
    run(&format!(
        "start H hub\nstart L remote=H\n{}leafs H,L=1\nsub s L foo\npub H foo => s\nnolog H Duplicate Remote",
        switches.repeat(3)
    ));
}

#[test]
fn a_leafnode_that_takes_its_cluster_name_from_a_route_stays_connected() {
    run(r#"start H hub
        start A cluster=C remote=H
        start B cluster=C:A remote=H
        start D remote=H {cluster { listen: "127.0.0.1:-1", routes: ["nats://<A.route>"] }}
        peers A,B,D=2
        see D /varz cluster.name=C
        leafs H=3
        sub s D foo
        pub H foo => s"#);
}

#[test]
#[ignore = "long"]
fn fifteen_servers_take_little_memory_for_their_routes() {
    let mut topology = started("start A cluster=C");
    let alone = topology.server("A").resident_bytes();
    topology.run("start B D E F G H I J K L M N O P cluster=C:A\npeers A,P=14\nroutes A=56");
    let grown = topology.server("A").resident_bytes().saturating_sub(alone);
    assert!(grown < 16 * MIB, "{grown}");
}

#[test]
fn large_requests_over_a_route_leave_no_memory_behind() {
    let mut topology = started("start A cluster=C\nstart B cluster=C:A\nroutes A,B=4");
    let mut responder = topology.server("A").client("");
    responder.send("SUB foo 1\r\n");
    topology.run("interest B foo 1");
    let payload = "x".repeat(50_000);
    let mut ask = |round: usize| {
        let mut requester = topology.server("B").client("");
        requester.send(format!("SUB in.{round} 1\r\nPUB foo in.{round} 50000\r\n{payload}\r\n"));
        responder.message();
        responder.send(format!("PUB in.{round} 50000\r\n{payload}\r\n").repeat(10));
        (0..10).for_each(|_| assert_eq!(requester.message().1.len(), 50_000));
        ["A", "B"].map(|name| topology.server(name).resident_bytes())
    };
    let before = ask(0);
    // The rounds transfer 20 MB.
    let after = (1..=40).map(ask).last().expect("rounds");
    assert!(
        after[0] < before[0] + 12 * MIB && after[1] < before[1] + 12 * MIB,
        "{before:?} {after:?}"
    );
}

#[test]
#[ignore = "long"]
fn pulls_concurrent_with_publishes_get_every_message_and_leak_no_subscriptions() {
    const COUNT: usize = 300;
    let topology = started(
        r#"start A jetstream
        request A $JS.API.STREAM.CREATE.S {"name":"S","storage":"memory"} => config
        request A $JS.API.CONSUMER.CREATE.S.c {"stream_name":"S","config":{"durable_name":"c"}} => name=c"#,
    );
    let server = topology.server("A");
    let before = server.monitor("/varz")["subscriptions"].as_u64();
    let (mut publisher, mut puller) = (server.client(""), server.client(""));
    std::thread::scope(|scope| {
        scope.spawn(move || {
            publisher.send("SUB info 1\r\n");
            for n in 1..=COUNT {
                publisher
                    .send(format!("PUB S 3\r\n{n:03}\r\nPUB $JS.API.STREAM.INFO.S info 0\r\n\r\n"));
                assert!(!String::from_utf8_lossy(&publisher.message().1).contains("error"));
            }
        });
        for n in 1..=COUNT {
            puller.send(format!("SUB in.{n} {n}\r\nUNSUB {n} 1\r\nPUB $JS.API.CONSUMER.MSG.NEXT.S.c in.{n} 0\r\n\r\n"));
            assert_eq!(puller.message().1, format!("{n:03}").as_bytes());
        }
    });
    server.wait_for_monitor("/varz", |varz| varz["subscriptions"].as_u64() <= before);
}

#[test]
fn an_account_loaded_concurrently_by_a_gateway_and_a_client_is_created_once() {
    let (realm, tenants) = (Realm::new(), ["1", "2", "3", "4", "5"].map(Tenant::new));
    let mut topology = Topology::default();
    topology.set("realm", realm.memory(&tenants.each_ref()));
    topology.run("start A gateway=A {%realm}\nstart B gateway=B:A {%realm}\ngateways A,B=1/1");
    for tenant in &tenants {
        let (near, far) = (topology.server("A"), topology.server("B"));
        let login = |server| tenant.user().accepted(server);
        let (mut publisher, mut subscriber) = std::thread::scope(|scope| {
            let subscriber = scope.spawn(|| login(far));
            let mut publisher = login(near);
            publisher.send("SUB other 1\r\nPUB foo 0\r\n\r\n");
            (publisher, subscriber.join().expect("a login"))
        });
        subscriber.send("SUB foo 1\r\n");
        wait_until("a delivery", || {
            publisher.send("PUB foo 0\r\n\r\n");
            subscriber.sync().iter().any(|line| line.starts_with("MSG foo")).then_some(())
        });
    }
}
