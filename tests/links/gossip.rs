//! Gossip about third servers: addresses, certificate names, and changes to them.

use crate::script::{Actor, listening};
use crate::servers::{Member, config};
use rcgen::{DnType, ExtendedKeyUsagePurpose, SanType};
use serde_json::Value;
use std::net::SocketAddr;
use support::certificates::Authority;
use support::{Server, Wire, wait_until};

/// Returns the next INFO that `wanted` accepts.
fn info(wire: &mut Wire, wanted: impl Fn(&Value) -> bool) -> Value {
    loop {
        let line = wire.line();
        if let Some(json) = line.strip_prefix("INFO ") {
            let info: Value = serde_json::from_str(json).expect("JSON");
            if wanted(&info) {
                return info;
            }
        }
    }
}

fn join(at: SocketAddr, id: &str, port: u16) -> Wire {
    let mut wire = Wire::open(at);
    wire.reply_to_pings();
    wire.send("CONNECT {\"name\":\"X\",\"cluster\":\"C\"}\r\n");
    wire.send(format!("INFO {{\"server_id\":\"{id}\",\"host\":\"10.1.1.1\",\"port\":{port}}}\r\n"));
    wire
}

#[test]
fn existing_routes_receive_the_address_of_a_new_server() {
    let member = Member::start(&config(&[], "", ""));
    let mut first = join(member.routes, "R1", 1111);
    member.wait_for_peers(1);
    let mut second = join(member.routes, "R2", 2222);
    // The gossiped URL combines the source IP address of the new server's connection with the port
    // that the new server announced.
    let told = info(&mut first, |info| info["server_id"] == "R2");
    assert_eq!(told["ip"], "nats-route://127.0.0.1:2222/", "{told}");
    assert_eq!(told["port"], 2222);
    assert!(told.get("nonce").is_none());
    second.send("PING\r\n");
    assert!(!second.until_pong().iter().any(|line| line.contains("\"R1\"")), "who comes connects");
}

#[test]
#[ignore = "long"]
fn servers_discovered_by_ip_address_accept_certificates_that_have_only_a_host_name() {
    let authority = Authority::new();
    let pair = authority.issue(|params| {
        params.distinguished_name.push(DnType::CommonName, "localhost");
        params.subject_alt_names = vec![SanType::DnsName("localhost".try_into().expect("a name"))];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    });
    let (cert, key) = authority.write("node", &pair);
    let tls =
        format!("tls {{ cert_file: {cert:?}, key_file: {key:?}, {} }}", authority.ca_config());
    let first = Member::start(&config(&[], &tls, ""));
    let by_name = |_| {
        let url = format!("routes: [\"nats://localhost:{}\"]", first.routes.port());
        Member::start(&config(&[], &tls, "").replace("routes: []", &url))
    };
    let others: Vec<Member> = (0..2).map(by_name).collect();
    first.wait_for_peers(2);
    others.iter().for_each(|member| member.wait_for_peers(2));
}

#[test]
#[ignore = "long"]
fn disabling_certificate_verification_logs_a_warning() {
    let authority = Authority::new();
    let (cert, key) = authority.write("node", &authority.client("nobody"));
    let tls = format!(
        "tls {{ cert_file: {cert:?}, key_file: {key:?}, {}, insecure: true }}",
        authority.ca_config()
    );
    let first = Member::start(&config(&[], &tls, ""));
    let second = Member::start(&config(&[first.routes], &tls, ""));
    first.wait_for_peers(1);
    second.wait_for_log(
        "TLS certificate chain and hostname of solicited routes will not be verified",
    );
    for (block, what) in [
        (format!("gateway {{ name: A, listen: \"127.0.0.1:-1\"\n{tls} }}"), "gateways"),
        (
            "leafnodes { remotes: [{ url: \"nats://127.0.0.1:1\", tls { insecure: true } }] }"
                .to_owned(),
            "leafnodes",
        ),
    ] {
        let server = Server::start(&block);
        server.wait_for_log(&format!("of solicited {what} will not be verified"));
    }
}

/// Older versions use one route for all accounts. A server without pools plays such a version here.
#[test]
#[ignore = "long"]
fn a_server_without_route_pools_can_join_the_cluster() {
    let accounts = "accounts { A { users: [{ user: a, password: a }] } }\nno_auth_user: a";
    let pooled = "pool_size: 2, accounts: [A]";
    for old in 0..3 {
        let options = |at: usize| if at == old { "pool_size: -1" } else { pooled };
        let mut members = vec![Member::start(&config(&[], options(0), accounts))];
        for at in 1..3 {
            members.push(Member::start(&config(&[members[0].routes], options(at), accounts)));
        }
        members.iter().for_each(|member| member.wait_for_peers(2));
        wait_until("one route to the old one, four between the others", || {
            let counts: Vec<u64> = members.iter().map(Member::route_count).collect();
            let expected = |at: usize| if at == old { 2 } else { 1 + 4 };
            counts.iter().enumerate().all(|(at, count)| *count == expected(at)).then_some(())
        });
        let mut subscribers: Vec<Wire> = members.iter().map(|member| member.client("")).collect();
        for (at, wire) in subscribers.iter_mut().enumerate() {
            wire.send(format!("SUB foo 1\r\nSUB at.{at} 2\r\n"));
            wire.sync();
        }
        for (at, member) in members.iter().enumerate() {
            (0..3)
                .filter(|n| *n != at)
                .for_each(|n| member.wait_for_interest(&format!("at.{n}"), 1));
        }
        members[old].client("").send("PUB foo 1\r\nx\r\n");
        for wire in &mut subscribers {
            assert_eq!(wire.message().0, "MSG foo 1 1");
            wire.expect_nothing();
        }
    }
}

#[test]
fn passwords_of_a_cluster_may_be_hashed() {
    // The hash of the password "secret".
    let hash = bcrypt::hash("secret", 4).expect("a hash");
    let user = format!("authorization {{ user: r, password: \"{hash}\" }}");
    let first = Member::start(&config(&[], &user, ""));
    let join = |password: &str| {
        Member::start(
            &config(&[first.routes], "", "").replace("nats://", &format!("nats://r:{password}@")),
        )
    };
    let wrong = join("wrong");
    first.wait_for_log("Router connection closed: Authentication Failure");
    // About one attempt a second, however many connections a pool wants.
    let attempts =
        first.log_lines().iter().filter(|line| line.contains("Authentication Failure")).count();
    assert!(attempts <= 4, "{attempts}");
    drop(wrong);
    let _right = join("secret");
    first.wait_for_peers(1);
}

#[test]
fn gateway_info_lists_the_gateway_urls_of_all_servers_in_the_cluster() {
    let gateway = |routes: &[SocketAddr]| {
        let block = "gateway { name: C, listen: \"127.0.0.1:-1\" }";
        Member::start(&config(routes, "", block))
    };
    let first = gateway(&[]);
    let at = listening(&first, "gateways");
    let mut g = Wire::open(at);
    g.reply_to_pings();
    assert_eq!(g.info["gateway_urls"], serde_json::json!([at.to_string()]));
    g.send("CONNECT {\"gateway\":\"B\"}\r\nINFO {\"gateway\":\"B\",\"server_id\":\"G\"}\r\n");
    let second = gateway(&[first.routes]);
    let both = |info: &Value| info["gateway_urls"].as_array().is_some_and(|urls| urls.len() == 2);
    let told = info(&mut g, both);
    let other = listening(&second, "gateways").to_string();
    assert!(told["gateway_urls"].as_array().expect("a list").contains(&other.into()), "{told}");
    drop(second);
    info(&mut g, |info| info["gateway_urls"].as_array().is_some_and(|urls| urls.len() == 1));
    // An address to advertise takes the place of the real one.
    let server = Server::start(
        "gateway { name: A, listen: \"127.0.0.1:-1\", advertise: \"me.example:99\" }",
    );
    let told = Wire::open(listening(&server, "gateways")).info;
    assert_eq!(told["gateway_url"], "me.example:99");
    assert_eq!((&told["host"], &told["port"]), (&"me.example".into(), &99.into()));
}

#[test]
fn leafnodes_are_told_of_all_servers_that_accept_leafnodes() {
    let block = "leafnodes { listen: \"127.0.0.1:-1\" }";
    let first = Member::start(&config(&[], "", block));
    let at = listening(&first, "leafnode");
    let second = Member::start(&config(&[first.routes], "", block));
    first.wait_for_peers(1);
    let info = Wire::open(at).info;
    let urls = info["leafnode_urls"].as_array().expect("a list");
    assert_eq!(urls.len(), 2, "{info}");
    assert!(urls.contains(&listening(&second, "leafnode").to_string().into()));
    for key in ["client_id", "nonce", "info_on_connect", "compression", "cluster"] {
        assert!(info.get(key).is_some(), "{key} in {info}");
    }
    let alone =
        Server::start("leafnodes { listen: \"127.0.0.1:-1\", advertise: \"me.example:99\" }");
    let info = Wire::open(listening(&alone, "leafnode")).info;
    assert_eq!(info["leafnode_urls"], serde_json::json!(["me.example:99"]));
    assert!(info.get("cluster").is_none(), "{info}");
}

#[test]
fn a_discovered_gateway_is_reconnected() {
    let gateway = |name: &str, remotes: &str, listen: &str| {
        Server::start(&format!(
            "http: \"127.0.0.1:-1\"\ngateway {{ name: {name}, listen: \"{listen}\", connect_retries: 100, gateways: [{remotes}] }}"
        ))
    };
    let first = gateway("A", "", "127.0.0.1:-1");
    let at = listening(&first, "gateways");
    let remote = format!("{{ name: A, url: \"nats://{at}\" }}");
    let second = gateway("B", &remote, "127.0.0.1:-1");
    let place = listening(&second, "gateways").to_string();
    let connected = |server: &Server, yes: bool| {
        server.wait_for_monitor("/gatewayz", |gatewayz| {
            gatewayz["outbound_gateways"].get("B").is_some() == yes
        });
    };
    connected(&first, true);
    drop(second);
    connected(&first, false);
    let _again = gateway("B", &remote, &place);
    connected(&first, true);
    let mut a = Actor::client(&first, "");
    a.sync();
}
