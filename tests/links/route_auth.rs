//! Authentication of routes by passwords and certificates, and route permissions.

use crate::servers::{Member, config};
use rcgen::{DnType, ExtendedKeyUsagePurpose, SanType};
use support::certificates::Authority;
use support::{Server, wait_until};

/// A certificate for both sides of a link, which names `name`.
fn certificate(authority: &Authority, name: &str) -> String {
    let pair = authority.issue(|params| {
        params.distinguished_name.push(DnType::CommonName, name);
        params.subject_alt_names = vec![
            SanType::DnsName(name.try_into().expect("a name")),
            SanType::IpAddress(std::net::Ipv4Addr::LOCALHOST.into()),
        ];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    });
    let (cert, key) = authority.write(name, &pair);
    format!("cert_file: {cert:?}, key_file: {key:?}, {}", authority.ca_config())
}

#[test]
#[ignore = "long"]
fn a_route_certificate_must_match_the_cluster_user_or_a_known_url() {
    let authority = Authority::new();
    let (good, bad) = (certificate(&authority, "localhost"), certificate(&authority, "stranger"));
    let first = |rule: &str| {
        let user = "authorization { user: localhost, password: unused }";
        let text = config(&[], &format!("{user}\ntls {{ {good}, {rule} }}"), "");
        // A server that is known by name.
        Member::start(&text.replace("routes: []", "routes: [\"nats://localhost:1\"]"))
    };
    for rule in ["verify_and_map: true", "verify_cert_and_check_known_urls: true"] {
        let first = first(rule);
        let join = |certificate: &str| {
            Member::start(&config(&[first.routes], &format!("tls {{ {certificate} }}"), ""))
        };
        let stranger = join(&bad);
        first.wait_for_log("Router connection closed: Authentication Failure");
        assert_eq!(first.route_count(), 0, "{rule}");
        drop(stranger);
        let _friend = join(&good);
        first.wait_for_peers(1);
    }
}

#[test]
fn only_servers_with_pinned_keys_can_join() {
    let authority = Authority::new();
    let (own, other) = (certificate(&authority, "one"), certificate(&authority, "two"));
    let pin = |hash: &str| format!("tls {{ {own}, pinned_certs: [\"{hash}\"] }}");
    let first = Member::start(&config(&[], &pin(&"0".repeat(64)), ""));
    let second = Member::start(&config(&[first.routes], &format!("tls {{ {other} }}"), ""));
    first.wait_for_log("Failed pinned cert test for key id");
    assert_eq!(second.route_count(), 0);
}

#[test]
#[ignore = "long"]
fn gateways_check_passwords_and_certificates() {
    let authority = Authority::new();
    let tls = format!("tls {{ {} }}", certificate(&authority, "gw"));
    let start = |name: &str, remotes: &str, more: &str| {
        Server::start(&format!(
            "http: \"127.0.0.1:-1\"\ngateway {{ name: {name}, listen: \"127.0.0.1:-1\", gateways: [{remotes}]\n{more} }}"
        ))
    };
    let user = |password: &str| format!("authorization {{ user: g, password: {password} }}\n{tls}");
    let first = start("A", "", &user("right"));
    let at = crate::script::listening(&first, "gateways");
    let remote = format!("{{ name: A, url: \"nats://{at}\" }}");
    let outbound = |server: &Server| {
        let gatewayz = server.monitor("/gatewayz");
        gatewayz["outbound_gateways"].as_object().map_or(0, |outbound| outbound.len())
    };
    // A gateway without a user in its URL logs in with its own configured credentials.
    let wrong = start("B", &remote, &user("wrong"));
    first.wait_for_log("Gateway connection closed: Authentication Failure");
    assert_eq!(outbound(&first), 0);
    drop(wrong);
    let right = start("B", &remote, &user("right"));
    wait_until("both connections", || {
        (outbound(&first) == 1 && outbound(&right) == 1).then_some(())
    });
    let plain = start("C", &remote, "authorization { user: g, password: right }");
    first.wait_for_log("TLS gateway handshake error");
    assert_eq!(outbound(&plain), 0);
}

#[test]
fn route_permissions_filter_the_interest_that_crosses_a_route() {
    let rights = |import: &str, export: &str| {
        format!("permissions {{ import {{ {import} }}, export {{ {export} }} }}")
    };
    let first = Member::start(&config(
        &[],
        &rights("allow: [\"in.>\", both]", "allow: [\"out.>\", both], deny: \"out.no\""),
        "",
    ));
    let second = Member::start(&config(&[first.routes], "", ""));
    first.wait_for_peers(1);
    let (mut here, mut there) = (first.client(""), second.client(""));
    for wire in [&mut here, &mut there] {
        wire.send("SUB in.a 1\r\nSUB out.* 2\r\nSUB both 3\r\nSUB other 4\r\nSUB out.a 5\r\n");
        wire.sync();
    }
    first.wait_for_interest("both", 1);
    second.wait_for_interest("both", 1);
    second.wait_for_interest("in.a", 1);
    first.wait_for_interest("out.*", 1);
    for (member, subject) in
        [(&first, "in.a"), (&first, "other"), (&second, "out.a"), (&second, "other")]
    {
        member.wait_for_interest(subject, 0);
    }
    let shown = first.monitor("/routez");
    assert_eq!(shown["export"]["deny"][0], "out.no");
    // A wildcard that overlaps denied subjects does not receive them.
    let mut publisher = first.client("");
    publisher.send("PUB out.no 1\r\nx\r\nPUB out.yes 1\r\ny\r\n");
    publisher.sync();
    assert_eq!(there.message().0, "MSG out.yes 2 1");
    let _ = here.sync();
}
