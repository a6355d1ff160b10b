//! TLS and permissions of leafnodes.

use crate::leafnodes::{check_both_ways, hub, spoke, wait_for_leafs};
use crate::script::{Actor, listening, play};
use crate::servers::cluster;
use rcgen::{DnType, ExtendedKeyUsagePurpose, SanType};
use std::io::Read;
use support::certificates::Authority;
use support::tls_wire::{Setup, open, plain_line};
use support::{Server, Wire};

#[test]
#[ignore = "long"]
fn the_tls_handshake_comes_first_if_both_sides_configure_it() {
    let authority = Authority::new();
    let (cert, key) = authority.write("hub", &authority.server("localhost"));
    let tls = |first: &str| {
        format!("tls {{ cert_file: {cert:?}, key_file: {key:?}, handshake_first: {first} }}")
    };
    let remote = |port: u16, first: &str| {
        format!(
            "url: \"nats://localhost:{port}\", tls {{ {}, handshake_first: {first} }}",
            authority.ca_config()
        )
    };
    for (accepts, dials) in
        [("true", "true"), ("\"300ms\"", "true"), ("\"50ms\"", "false"), ("false", "false")]
    {
        let (hub, at) = hub(&tls(accepts), "");
        let spoke = spoke(at, &remote(at.port(), dials), "");
        check_both_ways([&hub, &spoke], ["", ""]);
    }
    // A peer that waits for an INFO gets none.
    let (_hub, at) = hub(&tls("true"), "");
    let waits =
        spoke(at, &format!("{}, first_info_timeout: \"100ms\"", remote(at.port(), "false")), "");
    waits.wait_for_log("Leafnode connection closed: Read Error");
}

/// Regression test: the fallback sent INFO in the middle of the handshake, and started a second
/// handshake.
#[test]
fn a_tls_handshake_in_progress_is_not_interrupted_by_the_handshake_first_fallback() {
    let authority = Authority::new();
    let files = authority.server_config();
    let tls = format!("tls {{ {files}, timeout: 60, handshake_first: \"200ms\" }}");
    let (_hub, at) = hub(&format!("{tls}\nauthorization {{ timeout: 60 }}"), "");
    let (session, socket) =
        support::wait_until("a ClientHello arrives before the fallback", || {
            let mut session = Setup::new(&authority).session();
            let mut socket = open(at);
            session.write_tls(&mut socket).expect("sends");
            let mut first = [0];
            socket.peek(&mut first).ok()?;
            (first != *b"I").then_some((session, socket))
        });

    // When a later connection gets its INFO, the delay of the first one is over too.
    assert!(plain_line(&mut open(at)).starts_with("INFO "));

    let mut secure = eventloop::rustls::StreamOwned::new(session, socket);
    let mut verb = [0; 5];
    secure.read_exact(&mut verb).expect("the handshake ends well");
    assert_eq!(&verb, b"INFO ");
}

#[test]
#[ignore = "long"]
fn verify_and_map_maps_leafnode_certificates_to_users() {
    let authority = Authority::new();
    let (cert, key) = authority.write("hub", &authority.server("localhost"));
    let tls = format!(
        "tls {{ cert_file: {cert:?}, key_file: {key:?}, {}, verify_and_map: true }}",
        authority.ca_config()
    );
    let users = "authorization { users: [{ user: \"edge@example.com\", account: A }] }";
    let accounts = "accounts { A { users: [{ user: a, password: p }] } }\nno_auth_user: a";
    let (hub, at) = hub(&format!("{tls}\n{users}"), accounts);
    let edge = |mail: &str| {
        let pair = authority.issue(|params| {
            params.distinguished_name.push(DnType::CommonName, "edge");
            params.subject_alt_names = vec![SanType::Rfc822Name(mail.try_into().expect("a name"))];
            params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        });
        let (cert, key) = authority.write("edge", &pair);
        let tls =
            format!("tls {{ cert_file: {cert:?}, key_file: {key:?}, {} }}", authority.ca_config());
        spoke(at, &format!("url: \"nats://localhost:{}\", {tls}", at.port()), "")
    };
    let stranger = edge("other@example.com");
    hub.wait_for_log("Leafnode connection closed: Authentication Failure");
    drop(stranger);
    let _known = edge("edge@example.com");
    wait_for_leafs(&hub, 1);
    assert_eq!(hub.monitor("/leafz")["leafs"][0]["account"], "A");
}

#[test]
#[ignore = "long"]
fn renewed_certificates_apply_to_the_next_leafnode_connection() {
    let (old, new) = (Authority::new(), Authority::new());
    let (cert, key) = old.write("hub", &old.server("localhost"));
    let config = format!(
        "http: \"127.0.0.1:-1\"\nleafnodes {{ listen: \"127.0.0.1:-1\", tls {{ cert_file: {cert:?}, key_file: {key:?} }} }}"
    );
    let hub = Server::start(&config);
    let at = listening(&hub, "leafnode");
    let remote = |authority: &Authority| {
        format!("url: \"nats://localhost:{}\", tls {{ {} }}", at.port(), authority.ca_config())
    };
    let first = spoke(at, &remote(&old), "server_name: x");
    wait_for_leafs(&hub, 1);
    let renewed = new.server("localhost");
    std::fs::write(&cert, &renewed.chain).expect("written");
    std::fs::write(&key, &renewed.key).expect("written");
    hub.reload(&config).expect("a reload");
    wait_for_leafs(&hub, 1);
    let _second = spoke(at, &remote(&new), "server_name: y");
    wait_for_leafs(&hub, 2);
    drop(first);
}

#[test]
fn replies_are_allowed_if_the_user_has_response_permissions() {
    let users = "accounts { A { users: [{ user: a, password: p }, { user: edge, password: p, permissions: {\n\
                 publish: { deny: \">\" }, subscribe: \"svc\", allow_responses: { max: 1, expires: \"1m\" } } }] } }\nno_auth_user: a";
    let (hub, at) = hub("", users);
    let mut a = Actor::client(&hub, "");
    let mut l = Actor::leaf(at, "\"user\":\"edge\",\"pass\":\"p\"");
    let script = "a> SUB inbox 1
                  l> LS+ svc
                  a> PUB svc inbox 1|?
                  l< LMSG svc inbox 1|?
                  l> LMSG inbox 2|ok
                  a< MSG inbox 1 2|ok";
    play("an answer", &mut [('a', &mut a), ('l', &mut l)], script);
    l.say("LMSG inbox 1\r\nx\r\n");
    hub.wait_for_log("Publish Violation on \"inbox\"");
}

#[test]
fn info_on_a_websocket_leafnode_connection_lists_the_other_servers() {
    let members = cluster(
        2,
        "",
        "leafnodes { listen: \"127.0.0.1:-1\" }\nwebsocket { listen: \"127.0.0.1:-1\", no_tls: true }",
    );
    let port = |n: usize| {
        let line = members[n].wait_for_log("Listening for websocket clients on ws");
        line.rsplit("//").next().expect("an address").to_owned()
    };
    let mut wire = Wire::raw(port(0).parse().expect("an address"));
    wire.send(
        "GET /leafnode HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
         Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\n",
    );
    let info = std::iter::repeat_with(|| wire.line())
        .find(|line| line.contains("INFO {"))
        .expect("an INFO");
    assert!(info.contains(&format!("\"ws_connect_urls\":[\"{}\"]", port(1))), "{info}");
}
