//! Authentication with a single token or user.

use support::Server;

const TOKEN: &str = "authorization { token: s3cret }\ndebug: true";
const USER: &str = "authorization { user: edith, password: fooled }\ndebug: true";

#[test]
fn a_correct_password_or_token_is_accepted() {
    for (config, right) in
        [(TOKEN, "\"auth_token\":\"s3cret\""), (USER, "\"user\":\"edith\",\"pass\":\"fooled\"")]
    {
        let server = Server::start(config);
        let mut client = server.connect();
        client.send(format!("CONNECT {{{right}}}\r\nSUB foo 1\r\nPUB foo 2\r\nok\r\n"));
        client.expect("+OK\r\n+OK\r\n+OK\r\nMSG foo 1 2\r\nok\r\n");
    }
}

#[test]
fn wrong_credentials_are_refused_and_closed() {
    for (config, wrong, identity) in [
        (TOKEN, "\"auth_token\":\"wrong\"", " - Token \"[REDACTED]\""),
        (TOKEN, "\"auth_token\":\"\"", ""),
        (TOKEN, "", ""),
        (TOKEN, "\"user\":\"s3cret\",\"pass\":\"s3cret\"", " - User \"s3cret\""),
        (USER, "\"user\":\"edith\",\"pass\":\"foo\"", " - User \"edith\""),
        (USER, "\"user\":\"joan\",\"pass\":\"fooled\"", " - User \"joan\""),
        (USER, "\"user\":\"edith\"", " - User \"edith\""),
        (USER, "\"auth_token\":\"fooled\"", " - Token \"[REDACTED]\""),
    ] {
        let server = Server::start(config);
        let mut client = server.connect();
        client.send(format!("CONNECT {{{wrong}}}\r\nPING\r\n"));
        client.expect_error("Authorization Violation");
        client.expect_close();
        let line = server.wait_for_log("authentication error");
        assert!(line.ends_with(&format!("authentication error{identity}")), "{line}");
        server.wait_for_log("Client connection closed: Authentication Failure");
        let log = server.log_lines().join("\n");
        assert!(!log.contains("fooled") && !log.contains("wrong"), "{log}");
    }
}

#[test]
fn a_command_other_than_connect_is_refused_at_its_first_byte_before_login() {
    let server = Server::start(USER);
    for bytes in ["P", "PING\r\n", "PUB foo 2\r\nok\r\n", "SUB foo 1\r\n", "G", "\r\n", "{"] {
        let mut client = server.connect();
        client.send(bytes);
        client.expect_error("Authorization Violation");
        client.expect_close();
    }
    // Input that could be the start of CONNECT is parsed as CONNECT.
    let mut client = server.connect();
    client.send("cXX");
    client.expect_error("Unknown Protocol Operation");
    client.expect_close();
}

#[test]
fn commands_after_connect_in_the_same_write_are_served() {
    let server = Server::start(USER);
    let mut client = server.connect();
    client.send("connect {\"user\":\"edith\",\"pass\":\"fooled\",\"verbose\":false}\r\nPING\r\n");
    client.expect("PONG\r\n");
}

#[test]
fn a_client_that_does_not_authenticate_in_time_is_closed() {
    let server = Server::start("authorization { token: s3cret, timeout: 0.1 }\ndebug: true");
    let mut silent = server.connect();
    let mut begun = server.connect();
    begun.send("CONNECT {\"auth_tok");
    silent.expect_error("Authentication Timeout");
    silent.expect_close();
    begun.expect_error("Authentication Timeout");
    begun.expect_close();
    server.wait_for_log("Client connection closed: Authentication Timeout");
}

#[test]
fn an_authenticated_client_does_not_time_out() {
    let server = Server::start("authorization { token: s3cret, timeout: 1 }");
    let mut client = server.connect();
    client.send("CONNECT {\"auth_token\":\"s3cret\",\"verbose\":false}\r\nPING\r\n");
    client.expect("PONG\r\n");
    // Wait until a later connection times out: by then the first one would have timed out too.
    let mut late = server.connect();
    late.expect_error("Authentication Timeout");
    client.expect_nothing();
}

#[test]
fn a_second_connect_must_authenticate_again() {
    let server = Server::start(TOKEN);
    let mut client = server.connect();
    client.send("CONNECT {\"auth_token\":\"s3cret\"}\r\nCONNECT {\"auth_token\":\"no\"}\r\n");
    client.expect("+OK\r\n");
    client.expect_error("Authorization Violation");
    client.expect_close();
}
