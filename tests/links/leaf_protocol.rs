//! The leafnode protocol, seen from either end. The test plays the other server.

use crate::script::{Actor, listening, play};
use std::net::TcpListener;
use support::{Server, Wire};

const RIGHTS: &str = "accounts { A { users: [{ user: a, password: p }, { user: edge, password: p, permissions: {\n\
    publish: { allow: [\"up.>\", \"both\"], deny: \"up.no\" }, subscribe: [\"down.>\", \"both\"] } }] } }\n\
    no_auth_user: a";

fn hub(leafnodes: &str, others: &str) -> Server {
    Server::start(&format!(
        "http: \"127.0.0.1:-1\"\n{others}\nleafnodes {{ listen: \"127.0.0.1:-1\"\n{leafnodes} }}"
    ))
}

#[test]
fn a_leafnode_receives_interest_updates_and_each_message_once() {
    let server = hub("", "");
    let mut a = Actor::client(&server, "");
    let mut l = Actor::leaf(listening(&server, "leafnode"), "\"name\":\"edge\",\"headers\":true");
    let script = "a> SUB foo 1
                  l< LS+ foo
                  a> SUB foo bar 2
                  l< LS+ foo bar 1
                  a> SUB foo bar 3
                  l< LS+ foo bar 2
                  l> LMSG foo 2|ok
                  a< MSG foo 1 2|ok
                  l> LMSG foo reply 2|ok
                  a< MSG foo 1 reply 2|ok
                  a> UNSUB 3
                  l< LS+ foo bar 1
                  l> LMSG foo | bar 2|ok
                  a< MSG foo 1 2|ok
                  a< MSG foo 2 2|ok
                  l> LMSG foo + reply bar 2|ok
                  a< MSG foo 1 reply 2|ok
                  a< MSG foo 2 reply 2|ok
                  l> HMSG foo 17 19|NATS/1.0~K:V~~ok
                  a< HMSG foo 1 17 19|NATS/1.0~K:V~~ok
                  a> UNSUB 2
                  l< LS- foo bar
                  a> UNSUB 1
                  l< LS- foo
                  l> LS+ bar
                  a> PUB bar 2|ok
                  l< LMSG bar 2|ok
                  a> HPUB bar reply 17 19|NATS/1.0~K:V~~ok
                  l< HMSG bar reply 17 19|NATS/1.0~K:V~~ok
                  l> LS+ bar q 1
                  a> PUB bar reply 2|ok
                  l< LMSG bar + reply q 2|ok
                  a> SUB bar q 4
                  l< LS+ bar q 1
                  a> PUB bar 2|ok
                  a< MSG bar 4 2|ok
                  l< LMSG bar 2|ok
                  l> LMSG bar | q 2|me
                  a< MSG bar 4 2|me
                  l=
                  l> LS- bar
                  l> LS- bar q
                  l> LS- other
                  a> UNSUB 4
                  l< LS- bar q
                  a> PUB bar 2|ok
                  l=";
    play("hub", &mut [('a', &mut a), ('l', &mut l)], script);
}

#[test]
fn the_hub_enforces_the_permissions_of_a_leafnodes_user() {
    const LOGIN: &str = "\"user\":\"edge\",\"pass\":\"p\",\"headers\":true";
    let server = hub("", RIGHTS);
    let at = listening(&server, "leafnode");
    let mut a = Actor::client(&server, "");
    let mut l = Actor::leaf(at, LOGIN);
    let script = "a> SUB up.a 1
                  l< LS+ up.a
                  a> SUB other 2
                  a> SUB up.> 3
                  l< LS+ up.>
                  l> LMSG up.a 1|x
                  a< MSG up.a 1 1|x
                  a< MSG up.a 3 1|x
                  l> LS+ down.a
                  l> LS+ >
                  a> PUB down.a 1|y
                  l< LMSG down.a 1|y
                  a> PUB secret 1|y
                  l=";
    play("allowed", &mut [('a', &mut a), ('l', &mut l)], script);
    for (said, error) in [
        ("LMSG other 1|x", "Permissions Violation for Publish to \"other\""),
        ("LMSG up.no 1|x", "Permissions Violation for Publish to \"up.no\""),
        ("LS+ secret", "Permissions Violation for Subscription to \"secret\""),
    ] {
        let mut l = Actor::leaf(at, LOGIN);
        // The first interest announced depends on which subscriptions exist.
        l = {
            l.say(said.replace('|', "\r\n") + "\r\n");
            l
        };
        let found = std::iter::repeat_with(|| l.any_line()).find(|line| line.starts_with("-ERR"));
        assert_eq!(found, Some(format!("-ERR '{error}'")));
    }
    play("nobody else noticed", &mut [('a', &mut a)], "a=");
}

#[test]
fn an_unacceptable_leafnode_is_refused_with_the_reason() {
    let server = hub("min_version: 2.8.0", "cluster { name: me, listen: \"127.0.0.1:-1\" }");
    let at = listening(&server, "leafnode");
    for (connect, error) in [
        ("\"lang\":\"go\"", "attempted to connect to leaf node port"),
        ("\"cluster\":\"a b\"", "cluster name cannot contain spaces"),
        ("\"cluster\":\"me\"", "remote leafnode has same cluster name"),
        ("\"gateway\":\"X\"", "Rejecting connection from gateway \"X\" on the leafnode port"),
        (
            "\"version\":\"2.7.4\"",
            "connection rejected since minimum version required is \"2.8.0\"",
        ),
        ("\"account\":\"x\"", "Authorization Violation"),
    ] {
        let mut wire = Wire::open(at);
        wire.send(format!("CONNECT {{{connect}}}\r\n"));
        let lines = std::iter::from_fn(|| wire.try_line());
        let lines: Vec<String> = lines.filter(|line| !line.starts_with("INFO ")).collect();
        assert_eq!(lines, [format!("-ERR '{error}'")], "{connect}");
    }
    for early in ["LS+ foo\r\n", "LS- foo\r\n", "PING\r\n", "-ERR 'Loop detected'\r\n"] {
        let mut wire = Wire::open(at);
        wire.send(early);
        let error = wire.try_line().expect("an answer");
        assert_eq!(error, "-ERR 'Authorization Violation'", "{early}");
    }
}

#[test]
fn sending_info_before_connect_does_not_bypass_leafnode_authentication() {
    let rules = "authorization { user: l, password: p }";
    let server = hub(rules, "");
    let at = listening(&server, "leafnode");
    let mut wire = Wire::open(at);
    wire.send("INFO {\"nonce\":\"mine\",\"export\":{\"allow\":[\"x\"]}}\r\nLS+ foo\r\n");
    wire.expect_error("Authorization Violation");
    let mut wire = Wire::open(at);
    wire.send("INFO {}\r\nINFO {\"connect_info\":true,\"remote_account\":\"A\"}\r\n");
    wire.expect_error("Authorization Violation");
    let server = hub(&format!("compression: off\n{rules}"), "");
    let mut wire = Wire::open(listening(&server, "leafnode"));
    assert_eq!(wire.info["compression"], "off");
    wire.send("INFO {}\r\n");
    wire.expect_error("Authorization Violation");
}

/// The test's hub, and the server's connection to it.
fn spoke(remote: &str, info: &str) -> (Server, Actor, serde_json::Value) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let at = listener.local_addr().expect("an address");
    let server = Server::start(&format!(
        "server_name: edge\nleafnodes {{ remotes: [{{ url: \"nats://u:p@{at}\"\n{remote} }}] }}"
    ));
    let first = format!(
        "\"server_id\":\"H\",\"server_name\":\"hub\",\"headers\":true,\"client_id\":7,\"proto\":3,\
         \"info_on_connect\":true,\"leafnode_urls\":[\"{at}\"]"
    );
    let mut l = Actor::accepted(&listener, &first);
    let connect = l.any_line();
    let connect = connect.strip_prefix("CONNECT ").expect("CONNECT");
    let connect = serde_json::from_str(connect).expect("JSON");
    l.say(format!("INFO {{\"connect_info\":true,\"remote_account\":\"HUB\"{info}}}\r\n"));
    l.sync();
    (server, l, connect)
}

#[test]
fn a_soliciting_leafnode_sends_its_credentials_and_obeys_the_hubs_permissions() {
    let rights = ",\"export\":{\"allow\":[\"up.>\"]},\"import\":{\"allow\":[\"down.>\"],\"deny\":[\"down.no\"]}";
    let (server, mut l, connect) = spoke("deny_imports: \"down.own\"", rights);
    for (key, value) in [("name", "edge"), ("user", "u"), ("pass", "p"), ("remote_account", "$G")] {
        assert_eq!(connect[key], value, "{connect}");
    }
    assert_eq!(connect["deny_pub"], serde_json::json!(["down.own"]));
    let mut a = Actor::client(&server, "");
    let script = "a> SUB down.a 1
                  l< LS+ down.a
                  a> SUB other 2
                  a> SUB down.* 3
                  l< LS+ down.*
                  l> LMSG down.a 1|x
                  a< MSG down.a 1 1|x
                  a< MSG down.a 3 1|x
                  l> LMSG down.no 1|x
                  l> LMSG other 1|x
                  l> LMSG down.own 1|x
                  a=
                  l> LS+ up.a
                  l> LS+ elsewhere
                  l> LS+ >
                  a> PUB up.a 1|y
                  l< LMSG up.a 1|y
                  a> PUB elsewhere 1|y
                  l=";
    play("spoke", &mut [('a', &mut a), ('l', &mut l)], script);
}

#[test]
fn dialing_a_port_that_is_not_for_leafnodes_is_detected() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let at = listener.local_addr().expect("an address");
    let server = Server::start(&format!("leafnodes {{ remotes: [{{ url: \"nats://{at}\" }}] }}"));
    let _client_port = Actor::accepted(&listener, "\"server_id\":\"X\",\"client_id\":1");
    server.wait_for_log("attempted to connect to wrong port");
    server.wait_for_log("Leafnode connection closed: Incorrect Port");
}

#[test]
fn a_silent_hub_is_disconnected_and_redialed() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let at = listener.local_addr().expect("an address");
    let server = Server::start(&format!(
        "leafnodes {{ reconnect: \"20ms\", remotes: [{{ url: \"nats://{at}\", first_info_timeout: \"50ms\" }}] }}"
    ));
    let (_silent, _) = listener.accept().expect("a connection");
    let _again = listener.accept().expect("another one");
    server.wait_for_log("Leafnode connection closed: Read Error");
}

/// After a loop, a duplicate cluster name or an old version, the next attempt is delayed.
#[test]
fn persistent_errors_delay_the_reconnect() {
    for (error, seconds) in [
        ("Loop detected for leafnode account=\"$G\"", 30),
        ("remote leafnode has same cluster name", 30),
        ("connection rejected since minimum version required is \"3.0.0\"", 5),
    ] {
        let (server, mut l, _) = spoke("", "");
        l.say(format!("-ERR '{error}'\r\n"));
        server.wait_for_log(&format!("Leafnode Error '{error}"));
        server.wait_for_log("Leafnode connection closed: ");
        let line = server.wait_for_log("Leafnode connection dropped ");
        assert!(line.ends_with(&format!("Delaying attempt to reconnect for {seconds}s")), "{line}");
    }
}

#[test]
#[ignore = "long"]
fn a_request_does_not_overtake_a_burst_of_subscriptions() {
    let server = hub("", "");
    let mut leaf = Actor::leaf(listening(&server, "leafnode"), "\"name\":\"edge\"");
    leaf.say("LS+ service\r\n");
    leaf.sync();
    let burst: String = (0..20_000).map(|n| format!("SUB {n} {n}\r\n")).collect();
    let mut client = server.client("");
    client.send(burst + "PUB service 19999 0\r\n\r\n");
    let first = leaf.skip_to(|line| line.contains(" 19999"));
    assert_eq!(first, "LS+ 19999");
}

#[test]
fn a_restricted_leafnode_cannot_divert_a_subject_with_a_gateway_reply_prefix() {
    let server = Server::start(
        "leafnodes { listen: \"127.0.0.1:-1\", compression: off }
         authorization { users: [{ user: a, password: p },
           { user: edge, password: p, permissions: { publish: ok } }] }",
    );
    let mut a = Actor::client(&server, "\"user\":\"a\",\"pass\":\"p\"");
    let connect = "\"name\":\"edge\",\"user\":\"edge\",\"pass\":\"p\"";
    let mut l = Actor::leaf(listening(&server, "leafnode"), connect);
    let script = "a> SUB cmd 1
                  l> LMSG ok _GR_.aaaaaa.bbbbbb.cmd 1|x
                  a> PUB cmd 2|go
                  a< MSG cmd 1 2|go";
    play("diverting", &mut [('a', &mut a), ('l', &mut l)], script);
}

/// A Go peer counts a new queue group as one member until its weight is updated.
#[test]
fn a_queue_group_created_with_several_members_at_once_is_announced_with_its_full_weight() {
    let server = hub("", "");
    let mut leaf = Actor::leaf(listening(&server, "leafnode"), "\"name\":\"edge\"");
    let mut client = server.client("");
    client.send("SUB first 0\r\n");
    leaf.skip_to(|line| line == "LS+ first");
    client.send((1..=9).map(|sid| format!("SUB work q {sid}\r\n")).collect::<String>());
    leaf.skip_to(|line| line.starts_with("LS+ work q "));
    leaf.skip_to(|line| line == "LS+ work q 9");
}

#[test]
#[ignore = "long"]
fn many_subscriptions_end_with_their_leafnode() {
    let server = hub("", "");
    let count = || server.monitor("/varz")["subscriptions"].as_u64().expect("a number");
    let before = count();
    let mut leaf = Actor::leaf(listening(&server, "leafnode"), "\"name\":\"edge\"");
    leaf.say((0..10_000).map(|n| format!("LS+ s.{n}\r\n")).collect::<String>());
    support::wait_until("the subscriptions", || (count() >= 10_000).then_some(()));
    drop(leaf);
    support::wait_until("their end", || (count() <= before).then_some(()));
}
