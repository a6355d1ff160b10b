//! PING, PONG and stale connections.

use std::time::{Duration, Instant};
use support::{Server, Wire, wait_until};

fn connected(server: &Server) -> Wire {
    let mut client = server.connect();
    client.send("CONNECT {\"verbose\":false,\"pedantic\":false}\r\n");
    client
}

#[test]
fn a_client_that_does_not_answer_is_stale() {
    let server = Server::start("ping_interval: \"50ms\"\nping_max: 2\ndebug: true");
    let mut client = connected(&server);
    client.expect("PING\r\nPING\r\n");
    client.expect_error("Stale Connection");
    client.expect_close();
    server.wait_for_log("Client Ping Timer");
    server.wait_for_log("Stale Client Connection - Closing");
    server.wait_for_log("Client connection closed: Stale Connection");
}

#[test]
fn a_client_that_never_sends_connect_is_pinged_and_closed_as_stale() {
    let server = Server::start("ping_interval: \"30ms\"\nping_max: 1");
    let mut client = server.connect();
    client.expect("PING\r\n");
    client.expect_error("Stale Connection");
    client.expect_close();
}

#[test]
fn a_client_that_answers_pings_stays_connected() {
    let server = Server::start("ping_interval: \"100ms\"\nping_max: 5");
    let mut client = connected(&server);
    for _ in 0..10 {
        client.expect("PING\r\n");
        client.send("PONG\r\n");
    }
    client.send("SUB foo 1\r\nPUB foo 2\r\nok\r\n");
    loop {
        let line = client.line();
        if line == "MSG foo 1 2" {
            break;
        }
        assert_eq!(line, "PING");
        client.send("PONG\r\n");
    }
}

#[test]
fn unsolicited_pongs_have_no_effect() {
    let server = Server::start("ping_interval: \"50ms\"\nping_max: 2");
    let mut client = connected(&server);
    client.send("PONG\r\n".repeat(100));
    client.expect("PING\r\nPING\r\n");
    client.expect_error("Stale Connection");
    client.expect_close();
}

#[test]
fn one_pong_resets_the_count_of_outstanding_pings() {
    let server = Server::start("ping_interval: \"300ms\"\nping_max: 3");
    let mut client = connected(&server);
    client.expect("PING\r\nPING\r\n");
    client.send("PONG\r\n");
    client.expect("PING\r\nPING\r\nPING\r\n");
    client.expect_error("Stale Connection");
}

#[test]
fn the_first_ping_comes_soon_after_connect_whatever_the_interval() {
    let server = Server::start("");
    let accepted = Instant::now();
    let mut client = connected(&server);
    // Client activity does not delay the server's first PING, because that PING measures the
    // round-trip time.
    client.expect_nothing();
    client.expect("PING\r\n");
    assert!(accepted.elapsed() >= Duration::from_secs(2));
}

#[test]
fn pings_are_postponed_while_the_client_is_active() {
    let server = Server::start("ping_interval: \"100ms\"\nping_max: 100\ndebug: true");
    let mut client = connected(&server);
    client.expect("PING\r\n");
    client.send("PONG\r\n");
    let count = |text: &str| server.log_lines().iter().filter(|l| l.contains(text)).count();
    wait_until("pings are delayed", || {
        for command in ["PING\r\n", "PUB bar 0\r\n\r\nPING\r\n", "SUB foo 1\r\nPING\r\n"] {
            client.send(command);
            for line in client.until_pong() {
                // The server pings this active client only if the machine stalled for a whole ping
                // interval.
                assert_eq!(line, "PING");
                client.send("PONG\r\n");
            }
        }
        (count("Delaying PING due to remote client data or ping 0s ago") >= 3).then_some(())
    });
}

#[test]
fn a_publishing_client_stays_connected_without_answering_pings() {
    // A client that publishes is alive, whether it answers the first PING or not.
    let server = Server::start("ping_interval: \"500ms\"\nping_max: 1\ndebug: true");
    let mut client = connected(&server);
    client.expect("PING\r\n");
    let count = |text: &str| server.log_lines().iter().filter(|l| l.contains(text)).count();
    wait_until("pings are delayed", || {
        client.send("PUB foo 0\r\n\r\nPING\r\n");
        client.expect("PONG\r\n");
        (count("Delaying PING") >= 3).then_some(())
    });
}

#[test]
fn pongs_do_not_count_as_activity() {
    let server = Server::start("ping_interval: \"100ms\"\nping_max: 1000\ndebug: true");
    let mut client = connected(&server);
    // Despite continuous PONGs, the server sends a PING in every interval.
    let mut pings = 0;
    client.stream.set_read_timeout(Some(Duration::from_millis(5))).unwrap();
    wait_until("five pings", || {
        client.send("PONG\r\n");
        let mut byte = [0; 6];
        if let Ok(n) = std::io::Read::read(&mut client.stream, &mut byte) {
            pings += byte[..n].iter().filter(|b| **b == b'I').count();
        }
        (pings >= 5).then_some(())
    });
    assert!(!server.log_lines().iter().any(|l| l.contains("Delaying PING")));
}

#[test]
fn client_pings_are_answered_at_once_and_before_connect() {
    let server = Server::start("");
    let mut client = server.connect();
    client.send("PING\r\nPING\r\n");
    client.expect("PONG\r\nPONG\r\n");
    client.send("CONNECT {\"verbose\":true}\r\nPING\r\n");
    client.expect("+OK\r\nPONG\r\n");
}

#[test]
fn round_trip_time_is_measured_by_pong() {
    let server = Server::start("http: \"127.0.0.1:-1\"\nping_interval: \"50ms\"\nping_max: 1000");
    let mut client = connected(&server);
    client.expect("PING\r\n");
    client.send("PONG\r\n");
    let v = server.wait_for_monitor("/connz", |v| v["connections"][0]["rtt"].is_string());
    assert_eq!(v["num_connections"], 1);
}

/// Service latency includes the round-trip time of clients. A client that never sent CONNECT has no
/// measurement, so it is pinged when a request goes to it.
#[test]
fn a_request_triggers_a_ping_if_the_round_trip_time_is_unknown() {
    let server = Server::start(
        "authorization { users: [ {user: a, password: b} ] }\nno_auth_user: a\ntrace: true",
    );
    let mut service = server.connect();
    service.send("SUB svc 1\r\n");
    service.expect("+OK\r\n");
    let mut client = server.client("\"user\":\"a\",\"pass\":\"b\"");
    // The server does not ping the service yet: a client that has never sent a PING itself may not
    // be ready to receive one.
    client.send("PUB svc a.reply.that.is.long 0\r\n\r\n");
    client.expect_nothing();
    service.expect("MSG svc 1 a.reply.that.is.long 0\r\n\r\n");
    service.send("PING\r\n");
    service.expect("PONG\r\n");
    // Now the server pings the service before it delivers the request. A short reply subject, like
    // one that a person would type, does not trigger the PING.
    client.send("PUB svc of.fifteen.byte 0\r\n\r\nPUB svc of.sixteen.bytes 0\r\n\r\n");
    service
        .expect("MSG svc 1 of.fifteen.byte 0\r\n\r\nPING\r\nMSG svc 1 of.sixteen.bytes 0\r\n\r\n");
    server.wait_for_log("->> [PING]");
    service.send("PONG\r\n");
    assert!(service.sync().is_empty());
    client.send("PUB svc of.sixteen.bytes 0\r\n\r\n");
    service.expect("MSG svc 1 of.sixteen.bytes 0\r\n\r\n");
}

#[test]
#[ignore = "long"]
fn a_client_without_connect_gets_an_rtt_ping_with_a_request_only_after_two_seconds() {
    let server = Server::start("");
    let accepted = Instant::now();
    let mut service = server.connect();
    service.send("SUB svc 1\r\n");
    service.expect("+OK\r\n");
    let mut client = server.client("");
    loop {
        client.send("PUB svc of.sixteen.bytes 0\r\n\r\n");
        let line = service.line();
        if line == "PING" {
            break;
        }
        assert_eq!(line, "MSG svc 1 of.sixteen.bytes 0");
        assert!(service.line().is_empty());
    }
    assert!(accepted.elapsed() >= Duration::from_secs(2));
}
