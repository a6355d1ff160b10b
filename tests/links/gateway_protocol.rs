//! The gateway protocol as the other cluster sees it. The test plays that cluster.

use crate::script::{Actor, listening, play};
use std::net::TcpListener;
use support::{Server, Wire};

fn start(remotes: &str, others: &str) -> Server {
    let block = format!("gateway {{ name: A, listen: \"127.0.0.1:-1\", gateways: [{remotes}] }}");
    Server::start(&format!("http: \"127.0.0.1:-1\"\n{block}\n{others}"))
}

#[test]
fn an_inbound_gateway_receives_interest_and_sends_messages() {
    let server = start("", "");
    let mut a = Actor::client(&server, "");
    let mut g = Actor::gateway(listening(&server, "gateways"), "B");
    let script = "a> SUB foo 1
                  g< RS+ $G foo
                  a> SUB foo 2
                  a> SUB foo bar 3
                  g< RS+ $G foo bar 1
                  a> SUB foo bar 4
                  a> UNSUB 4
                  g=
                  g> RMSG $G foo 2|ok
                  a< MSG foo 1 2|ok
                  a< MSG foo 2 2|ok
                  g> RMSG $G foo | bar 2|ok
                  a< MSG foo 1 2|ok
                  a< MSG foo 2 2|ok
                  a< MSG foo 3 2|ok
                  g> RMSG $G foo + reply bar 2|ok
                  a< MSG foo 1 reply 2|ok
                  a< MSG foo 2 reply 2|ok
                  a< MSG foo 3 reply 2|ok
                  a> UNSUB 1
                  g=
                  a> UNSUB 2
                  g< RS- $G foo
                  a> UNSUB 3
                  g< RS- $G foo bar
                  g=";
    play("inbound", &mut [('a', &mut a), ('g', &mut g)], script);
}

/// The test's gateway port, and the server's connection to it.
fn connected(info: &str) -> (Server, Actor) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let at = listener.local_addr().expect("an address");
    let server = start(&format!("{{ name: B, url: \"nats://{at}\" }}"), "");
    let mut g = Actor::accepted(&listener, &format!("\"gateway\":\"B\",\"server_id\":\"G\"{info}"));
    let connect = g.any_line();
    assert!(connect.starts_with("CONNECT {") && connect.contains("\"gateway\":\"A\""), "{connect}");
    assert!(g.any_line().starts_with("INFO {"));
    // The server announces all interest of the global account.
    for command in [2, 3] {
        g.say(format!(
            "INFO {{\"gateway\":\"B\",\"gateway_cmd\":{command},\"gateway_cmd_payload\":\"JEc=\"}}\r\n"
        ));
    }
    g.sync();
    (server, g)
}

#[test]
fn an_outbound_gateway_sends_messages_according_to_the_interest_that_its_peer_announces() {
    let (server, mut g) = connected(",\"headers\":true,\"gateway_nrp\":true,\"gateway_iom\":true");
    let mut a = Actor::client(&server, "");
    let script = "a> PUB foo 2|ok
                  g=
                  g> RS+ $G foo
                  a> PUB foo 2|ok
                  g< RMSG $G foo 2|ok
                  a> HPUB foo reply 17 19|NATS/1.0~K:V~~ok
                  g< HMSG $G foo reply 17 19|NATS/1.0~K:V~~ok
                  g> RS+ $G foo bar 1
                  g> RS+ $G foo bar 1
                  a> PUB foo 2|ok
                  g< RMSG $G foo | bar 2|ok
                  a> SUB foo bar 1
                  a> PUB foo 2|ok
                  a< MSG foo 1 2|ok
                  g< RMSG $G foo 2|ok
                  g> RS- $G foo
                  g> RS- $G other
                  a> PUB foo 2|ok
                  a< MSG foo 1 2|ok
                  a> UNSUB 1
                  a> PUB foo 2|ok
                  g< RMSG $G foo | bar 2|ok
                  g> RS- $G foo bar
                  a> PUB foo 2|ok
                  g=";
    play("outbound", &mut [('a', &mut a), ('g', &mut g)], script);
}

#[test]
fn headers_are_stripped_for_a_gateway_without_header_support() {
    let (server, mut g) = connected(",\"gateway_iom\":true");
    let mut a = Actor::client(&server, "");
    let script = "g> RS+ $G foo
                  a> HPUB foo 17 19|NATS/1.0~K:V~~ok
                  g< RMSG $G foo 2|ok";
    play("no headers", &mut [('a', &mut a), ('g', &mut g)], script);
}

#[test]
fn invalid_commands_close_the_connection() {
    let server = start("", "");
    server.allow_fault("NONSENSE");
    let at = listening(&server, "gateways");
    for (said, error) in [
        ("CONNECT {}\r\n", "attempted to connect to gateway port"),
        ("CONNECT {\"gateway\":\"B\",\"account\":\"x\"}\r\n", "Authorization Violation"),
        ("INFO {\"gateway\":\"B\"}\r\n", "Authorization Violation"),
        ("PING\r\n", "Authorization Violation"),
        ("CONNECT {\"gateway\":\"B\"}\r\nNONSENSE\r\n", "Unknown Protocol Operation"),
    ] {
        let mut wire = Wire::open(at);
        wire.send(said);
        assert_eq!(wire.try_line(), Some(format!("-ERR '{error}'")), "{said}");
        while wire.try_line().is_some() {}
    }
    for (said, log) in [
        ("RS+ $G foo\r\n", "Received RS+ from gateway on inbound connection"),
        ("RS+ $G foo bar\r\n", "processGatewaySubjectSub Parse Error"),
        ("RMSG $G foo x y z 2\r\n", "Bad or Missing Reply Indicator"),
        ("-ERR 'over'\r\n", "Gateway Error 'over'"),
    ] {
        server.allow_fault(log);
        let mut wire = Wire::open(at);
        wire.send(
            "CONNECT {\"gateway\":\"B\"}\r\nINFO {\"gateway\":\"B\",\"server_id\":\"G\"}\r\n",
        );
        wire.try_send(said);
        while wire.try_line().is_some() {}
        server.wait_for_log(log);
    }
    let mut a = Actor::client(&server, "");
    play("others do not notice", &mut [('a', &mut a)], "a=");
}

#[test]
fn an_unexpected_server_at_the_other_end_gets_an_error() {
    for (info, error) in [
        ("\"server_id\":\"X\"", "Attempt to connect to gateway \"B\" using wrong port"),
        (
            "\"server_id\":\"X\",\"gateway\":\"Z\"",
            "Connection from \"A\" rejected, wanted to connect to \"B\", this is \"Z\"",
        ),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let at = listener.local_addr().expect("an address");
        let _server = start(&format!("{{ name: B, url: \"nats://{at}\" }}"), "");
        let mut g = Actor::accepted(&listener, info);
        assert_eq!(g.any_line(), format!("-ERR '{error}'"));
        // The server keeps retrying.
        let mut again = Actor::accepted(
            &listener,
            "\"gateway\":\"B\",\"server_id\":\"G\",\"gateway_iom\":true",
        );
        let line = again.any_line();
        assert!(line.starts_with("CONNECT {"), "{line}");
    }
}
