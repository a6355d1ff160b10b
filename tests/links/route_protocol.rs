//! The route protocol as the other server sees it. The test plays that server.

use crate::script::{Actor, listening, play};
use support::{Server, Wire};

const ACCOUNTS: &str = "accounts {\n\
    A { users: [{ user: a, password: p }], exports: [{ stream: \"s.>\" }, { service: \"svc.*\" }] }\n\
    B { users: [{ user: b, password: p }],\n\
        imports: [{ stream: { account: A, subject: \"s.>\" } }, \n\
                  { service: { account: A, subject: \"svc.x\" }, to: \"ask\" }] } }\n\
    no_auth_user: a";
const AS_B: &str = "\"user\":\"b\",\"pass\":\"p\"";

/// Runs each script against its own server, with a client `a` and a route `r`. If the configuration
/// has accounts, `b` is a client in the account `B`.
fn check(config: &str, info: &str, scripts: &[(&str, &str)]) {
    for (name, script) in scripts {
        let server =
            Server::start(&format!("{config}\ncluster {{ name: C, listen: \"127.0.0.1:-1\" }}"));
        let mut a = Actor::client(&server, "");
        let login = if config.contains("accounts") { AS_B } else { "" };
        let mut b = Actor::client(&server, login);
        let mut r = Actor::route(listening(&server, "route"), info);
        play(name, &mut [('a', &mut a), ('b', &mut b), ('r', &mut r)], script);
    }
}

const ORIGINS: &str = "\"lnoc\":true,\"lnocu\":true";

#[test]
fn interest_changes_are_announced() {
    check(
        "",
        "",
        &[
            (
                "plain subscriptions count once, members of queue groups each",
                "a> SUB foo 1
             a> SUB foo 2
             r< RS+ $G foo
             a> SUB foo bar 3
             r< RS+ $G foo bar 1
             a> SUB foo bar 4
             r< RS+ $G foo bar 2
             a> UNSUB 3
             r< RS+ $G foo bar 1
             a> UNSUB 1
             r=
             a> UNSUB 2
             r< RS- $G foo
             a> UNSUB 4
             r< RS- $G foo bar",
            ),
            (
                "a subscription that has had its messages is gone there too",
                "a> SUB foo 1
             r< RS+ $G foo
             a> UNSUB 1 2
             r=
             a> PUB foo 1|x
             a< MSG foo 1 1|x
             a> PUB foo 1|y
             a< MSG foo 1 1|y
             r< RS- $G foo",
            ),
            (
                "what other servers tell is not told on",
                "r> RS+ $G foo
             r> RS+ $G foo q 3
             r=
             r> RS- $G foo
             r> RS- $G bar
             r=",
            ),
        ],
    );
}

#[test]
fn existing_subscriptions_are_announced_and_all_end_with_their_client() {
    let server = Server::start("cluster { name: C, listen: \"127.0.0.1:-1\" }");
    let mut client = server.client("");
    client.send("SUB foo 1\r\n");
    (0..100).for_each(|sid| client.send(format!("SUB bar q {}\r\n", 10 + sid)));
    client.sync();
    let mut r = Actor::route(listening(&server, "route"), "");
    play("at first", &mut [('r', &mut r)], "r< RS+ $G foo\nr< RS+ $G bar q 100");
    drop(client);
    play("at the end", &mut [('r', &mut r)], "r< RS- $G foo\nr< RS- $G bar q\nr=");
}

#[test]
fn a_message_crosses_a_route_once_with_its_selected_queue_groups() {
    check(
        "",
        "",
        &[
            (
                "in",
                "a> SUB foo 1
             a> SUB foo bar 2
             a> SUB foo baz 3
             r< RS+ $G foo
             r< RS+ $G foo bar 1
             r< RS+ $G foo baz 1
             r> RMSG $G foo 2|ok
             a< MSG foo 1 2|ok
             r> RMSG $G foo reply 2|ok
             a< MSG foo 1 reply 2|ok
             r> RMSG $G foo | bar 2|ok
             a< MSG foo 1 2|ok
             a< MSG foo 2 2|ok
             r> RMSG $G foo + reply bar baz 2|ok
             a< MSG foo 1 reply 2|ok
             a< MSG foo 2 reply 2|ok
             a< MSG foo 3 reply 2|ok
             r> HMSG $G foo reply 17 19|NATS/1.0~K:V~~ok
             a< HMSG foo 1 reply 17 19|NATS/1.0~K:V~~ok
             r> HMSG $G foo | bar 17 19|NATS/1.0~K:V~~ok
             a< HMSG foo 1 17 19|NATS/1.0~K:V~~ok
             a< HMSG foo 2 17 19|NATS/1.0~K:V~~ok
             r> RMSG $G nobody 2|ok
             r> RMSG nobody foo 2|ok
             a=
             r=",
            ),
            (
                "out",
                "r> RS+ $G foo
             a> PUB foo 2|ok
             r< RMSG $G foo 2|ok
             a> PUB foo reply 2|ok
             r< RMSG $G foo reply 2|ok
             a> HPUB foo 17 19|NATS/1.0~K:V~~ok
             r< HMSG $G foo 17 19|NATS/1.0~K:V~~ok
             r> RS+ $G foo bar 1
             a> PUB foo 2|ok
             r< RMSG $G foo | bar 2|ok
             a> PUB foo reply 2|ok
             r< RMSG $G foo + reply bar 2|ok
             r> RS- $G foo
             r> RS- $G foo bar
             a> PUB foo 2|ok
             r=",
            ),
            (
                "a member here is as good as one there, and one message is for one of them",
                "a> SUB foo bar 1
             r< RS+ $G foo bar 1
             r> RMSG $G foo | bar 2|ok
             a< MSG foo 1 2|ok
             r=",
            ),
            (
                "a consumer's delivery is shown under the stream's subject",
                "a> SUB deliver 1
             r< RS+ $G deliver
             r> RMSG $G deliver $JS.ACK.S.C.1.2.3.4.0@orders.1 2|ok
             a< MSG orders.1 1 $JS.ACK.S.C.1.2.3.4.0 2|ok",
            ),
        ],
    );
}

#[test]
fn headers_are_stripped_for_a_route_without_header_support() {
    let server = Server::start("cluster { name: C, listen: \"127.0.0.1:-1\" }");
    let mut a = Actor::client(&server, "");
    let mut r = Actor::route(listening(&server, "route"), "\"headers\":false");
    let script = "r> RS+ $G foo
                  a> HPUB foo 17 19|NATS/1.0~K:V~~ok
                  r< RMSG $G foo 2|ok";
    play("no headers", &mut [('a', &mut a), ('r', &mut r)], script);
}

#[test]
fn interest_and_messages_on_a_route_carry_the_origin_leaf_cluster() {
    check(
        "",
        ORIGINS,
        &[(
            "both ways",
            "r> LS+ ln1 $G foo
         r> LS+ ln1 $G foo q 1
         a> PUB foo 2|ok
         r< RMSG $G foo | q 2|ok
         r> LS- ln1 $G foo
         r> LS- ln1 $G foo q
         a> PUB foo 2|ok
         r=
         a> SUB bar 1
         r< RS+ $G bar
         r> LMSG ln1 $G bar 0 2|ok
         a< MSG bar 1 2|ok
         r> LMSG ln1 $G bar reply 17 19|NATS/1.0~K:V~~ok
         a< HMSG bar 1 reply 17 19|NATS/1.0~K:V~~ok",
        )],
    );
    // An older server, which names the origin cluster only in `LS+` and not in `LS-`.
    check(
        "",
        "\"lnoc\":true",
        &[(
            "an older server",
            "r> LS+ ln1 $G foo
         a> PUB foo 2|ok
         r< RMSG $G foo 2|ok
         r> LS- $G foo
         a> PUB foo 2|ok
         r=",
        )],
    );
}

/// One subscription's account, subject and group are not confused with another's origin, account
/// and subject.
#[test]
fn a_route_subscription_is_not_confused_with_a_leaf_subscription_with_the_same_arguments() {
    let accounts = "accounts { foo { users: [{ user: a, password: p }] }\n\
                    bar { users: [{ user: b, password: p }] } }\nno_auth_user: a";
    check(
        accounts,
        ORIGINS,
        &[(
            "same words",
            "r> RS+ foo bar baz 1
         r> LS+ foo bar baz
         a> PUB bar 1|x
         r< RMSG foo bar | baz 1|x
         b> PUB baz 1|y
         r< RMSG bar baz 1|y
         r> LS- foo bar baz
         b> PUB baz 1|y
         r=
         a> PUB bar 1|x
         r< RMSG foo bar | baz 1|x",
        )],
    );
}

#[test]
fn imports_are_resolved_on_the_importing_clients_server_and_not_on_the_routed_server() {
    check(
        ACCOUNTS,
        "",
        &[
            (
                "streams",
                "b> SUB s.1 1
             r< RS+ B s.1
             r< RS+ A s.1
             r> RMSG A s.1 2|ok
             b< MSG s.1 1 2|ok
             a> PUB s.1 2|ok
             b< MSG s.1 1 2|ok
             b> UNSUB 1
             r< RS- B s.1
             r< RS- A s.1",
            ),
            (
                "requests for services elsewhere leave in the account of the service",
                "r> RS+ A svc.x
             r> RMSG B ask r 1|?
             r=",
            ),
        ],
    );
}

#[test]
fn invalid_commands_close_the_route() {
    let server = Server::start("cluster { name: C, listen: \"127.0.0.1:-1\" }");
    let at = listening(&server, "route");
    for (line, log) in [
        ("RS+ $G foo bar", "processRemoteSub Parse Error"),
        ("RMSG $G foo x y z 2", "Bad or Missing Reply Indicator"),
        ("RMSG $G foo x", "Bad or Missing Size"),
        ("HMSG $G foo 12 2", "Size"),
        ("NONSENSE", "parser ERROR"),
        ("-ERR 'it is over'", "Route Error 'it is over'"),
    ] {
        server.allow_fault(log);
        let mut wire = Wire::open(at);
        wire.send("CONNECT {\"cluster\":\"C\",\"name\":\"X\"}\r\nINFO {\"server_id\":\"X\"}\r\n");
        wire.try_send(format!("{line}\r\n"));
        while wire.try_line().is_some() {}
        server.wait_for_log(log);
    }
}

#[test]
fn a_peer_that_connects_to_the_route_port_by_mistake_gets_an_error() {
    let server = Server::start("cluster { name: C, listen: \"127.0.0.1:-1\" }");
    let at = listening(&server, "route");
    for (connect, error) in [
        ("\"lang\":\"go\",\"cluster\":\"C\"", "attempted to connect to route port"),
        ("\"gateway\":\"X\"", "Rejecting connection from gateway \"X\" on the Route port"),
        ("\"cluster\":\"D\"", "Rejecting connection, cluster name \"D\" does not match \"C\""),
        ("\"account\":\"x\",\"cluster\":\"C\"", "Authorization Violation"),
    ] {
        let mut wire = Wire::open(at);
        wire.send(format!("CONNECT {{{connect}}}\r\n"));
        assert_eq!(wire.try_line(), Some(format!("-ERR '{error}'")), "{connect}");
        assert_eq!(wire.try_line(), None);
    }
    // No command is accepted before CONNECT.
    for early in ["INFO {\"server_id\":\"X\"}\r\n", "PING\r\n", "RS+ $G foo\r\n"] {
        let mut wire = Wire::open(at);
        wire.send(early);
        wire.expect_error("Authorization Violation");
    }
}
