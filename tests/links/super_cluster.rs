//! Leafnodes of clusters that are connected by gateways.

use crate::leafnodes::wait_for_interest;
use crate::script::{listening, wait_until_reached};
use support::{Server, Wire, wait_until};

const SYSTEM: &str = "accounts { SYS { users: [{ user: sys, password: p }] }, A { users: [{ user: a, password: p }] } }\n\
                      system_account: SYS\nno_auth_user: a\nhttp: \"127.0.0.1:-1\"";

#[test]
fn a_leafnode_reaches_other_clusters_and_a_queue_group_gets_each_message_once() {
    let start = |name: &str, remotes: &str| {
        Server::start(&format!(
            "server_name: {name}\n{SYSTEM}\ngateway {{ name: {name}, listen: \"127.0.0.1:-1\", gateways: [{remotes}] }}\n\
             leafnodes {{ listen: \"127.0.0.1:-1\" }}"
        ))
    };
    let first = start("X", "");
    let remote = format!("{{ name: X, url: \"nats://{}\" }}", listening(&first, "gateways"));
    let second = start("Y", &remote);
    let mut events = second.client("\"user\":\"sys\",\"pass\":\"p\"");
    events.send("SUB $SYS.ACCOUNT.A.LEAFNODE.CONNECT 1\r\n");
    events.sync();
    first
        .wait_for_monitor("/gatewayz", |gatewayz| gatewayz["outbound_gateways"].get("Y").is_some());
    let mut here = first.client("\"user\":\"sys\",\"pass\":\"p\"");
    wait_until("interest in events", || {
        here.send("PUB $SYS.ACCOUNT.A.LEAFNODE.CONNECT 4\r\ntest\r\n");
        here.sync();
        events.sync().iter().any(|line| line == "test").then_some(())
    });
    let edge = |name: &str, hub: &Server| {
        Server::start(&format!(
            "server_name: {name}\n{SYSTEM}\nleafnodes {{ remotes: [{{ url: \"nats://a:p@{}\", account: A }}] }}",
            listening(hub, "leafnode")
        ))
    };
    let (left, right) = (edge("left", &first), edge("right", &second));
    // The other cluster hears that an account has leafnodes.
    let (_, event) =
        std::iter::repeat_with(|| events.message()).find(|m| m.1 != b"test").expect("an event");
    assert!(String::from_utf8_lossy(&event).contains("\"acc\":\"A\""));
    let mut subscribers: Vec<Wire> =
        [&left, &first, &second, &right].iter().map(|s| s.client("")).collect();
    for (at, wire) in subscribers.iter_mut().enumerate() {
        wire.send(format!("SUB all 1\r\nSUB at.{at} 2\r\n"));
        wire.sync();
    }
    let servers = [&left, &first, &second, &right];
    for (from, server) in servers.iter().enumerate() {
        for (to, wire) in subscribers.iter_mut().enumerate().filter(|(to, _)| *to != from) {
            wait_until_reached(server, "", &format!("at.{to}"), wire);
        }
    }
    for server in servers {
        server.client("").send("PUB all 1\r\nx\r\n");
        for wire in &mut subscribers {
            assert_eq!(wire.message().0, "MSG all 1 1");
            wire.expect_nothing();
        }
    }
    // One member gets each message, wherever the others are. Members in the publisher's cluster are
    // preferred.
    for wire in &mut subscribers[2..] {
        wire.send("SUB job q 3\r\n");
        wire.sync();
    }
    wait_for_interest(&left, "job", 1);
    let mut publisher = left.client("");
    publisher.send("PUB job 1\r\nx\r\n".repeat(50));
    publisher.sync();
    let mut count = 0;
    wait_until("all jobs", || {
        let lines = subscribers.iter_mut().flat_map(Wire::sync);
        count += lines.filter(|line| line.starts_with("MSG job")).count();
        (count >= 50).then_some(())
    });
    assert_eq!(count, 50);
}

#[test]
fn using_both_leafnodes_and_gateways_requires_a_system_account() {
    let config = "listen: \"127.0.0.1:-1\"\ngateway { name: A, listen: \"127.0.0.1:-1\" }\n\
                  leafnodes { listen: \"127.0.0.1:-1\" }";
    let (code, output) = Server::launch(Some(config), &[]).wait_for_exit();
    assert_eq!(code, Some(1));
    assert!(output.contains("require a system account to also be configured"), "{output}");
}
