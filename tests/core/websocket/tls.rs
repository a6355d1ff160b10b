//! WebSocket over TLS.

use crate::websocket::wire::{Client, open, port_of, response};
use data_encoding::BASE64URL_NOPAD;
use nkeys::KeyPair;
use std::io::Write;
use support::Server;
use support::certificates::Authority;
use support::tls_wire::Setup;

fn block(tls: &str) -> String {
    format!("websocket {{ listen: \"127.0.0.1:-1\", tls {{ {tls} }} }}\n")
}

#[test]
fn clients_are_served_over_tls() {
    let authority = Authority::new();
    let server =
        Server::start(&format!("{}http: \"127.0.0.1:-1\"", block(&authority.server_config())));
    let mut client = Client::secure(&server, &Setup::new(&authority));
    assert_eq!(
        (&client.info["tls_required"], &client.info["tls_available"]),
        (&true.into(), &true.into())
    );
    client.greet("");
    let body = "x".repeat(500_000);
    client.send(format!("SUB a 1\r\nPUB a 500000\r\n{body}\r\n"));
    assert!(client.expect_message("MSG a 1 500000") == body.as_bytes());
    let varz = server.monitor("/varz");
    assert!(varz["websocket"]["tls_cert_not_after"].is_string(), "{}", varz["websocket"]);
    assert_eq!(server.monitor("/connz")["connections"][0]["tls_version"], "1.3");
    client.close(1000, "bye");
    assert_eq!(client.end(), (Vec::new(), Some((1000, "bye".to_owned()))));
    // The client port does not use TLS.
    server.client("").sync();
}

#[test]
fn a_request_without_tls_gets_an_error_response() {
    let authority = Authority::new();
    let server = Server::start(&block(&authority.server_config()));
    let mut stream = open(port_of(&server));
    stream.write_all(crate::websocket::wire::request("").as_bytes()).expect("sends");
    let response = response(stream);
    assert!(response.starts_with("HTTP/1.0 400 Bad Request\r\n"), "{response}");
    assert!(response.contains("Client sent an HTTP request to an HTTPS server."), "{response}");
    server.wait_for_log("websocket: TLS handshake error from 127.0.0.1:");
}

#[test]
fn certificates_are_mapped_to_users_if_the_block_enables_it() {
    let authority = Authority::new();
    let tls = |map: bool| {
        let (files, ca) = (authority.server_config(), authority.ca_config());
        format!("{files}, {ca}, verify: true, verify_and_map: {map}")
    };
    let users = "authorization { users: [{user: \"O=Sawmill,CN=jim\"}] }\ndebug: true";
    let setup = Setup::new(&authority).with_certificate(&authority.client("jim"));
    let server = Server::start(&format!("{}{users}", block(&tls(true))));
    let mut client = Client::secure(&server, &setup);
    client.greet("");
    // Only a certificate can authenticate this user, so naming the user on the plain client port
    // fails.
    let mut plain = server.connect();
    plain.send(crate::websocket::connect_line("\"user\":\"O=Sawmill,CN=jim\""));
    plain.expect_error("Authorization Violation");
    server.wait_for_log("requires a client certificate");
    let stranger = Setup::new(&authority).with_certificate(&authority.client("joe"));
    let mut client = Client::secure(&server, &stranger);
    client.send(crate::websocket::connect_line(""));
    assert_eq!(client.end().1.map(|(code, _)| code), Some(1008));
    let verified = Server::start(&block(&tls(false)));
    Client::secure(&verified, &setup).greet("");
    let mut without = eventloop::rustls::StreamOwned::new(
        Setup::new(&authority).session(),
        open(port_of(&verified)),
    );
    let _ = without.write_all(crate::websocket::wire::request("").as_bytes());
    verified.wait_for_log("websocket: TLS handshake error from 127.0.0.1:");
}

#[test]
fn the_auth_callout_receives_the_verified_certificate_chain() {
    let authority = Authority::new();
    let (files, ca) = (authority.server_config(), authority.ca_config());
    let issuer = KeyPair::new_account().public_key();
    let server = Server::start(&format!(
        "{}authorization {{ timeout: 20, users: [{{user: auth, password: pwd}}]\n\
         auth_callout {{ issuer: {issuer}, auth_users: [auth] }} }}",
        block(&format!("{files}, {ca}, verify: true"))
    ));
    let mut service = server.client("\"user\":\"auth\",\"pass\":\"pwd\"");
    service.send("SUB $SYS.REQ.USER.AUTH 1\r\n");
    service.sync();
    let setup = Setup::new(&authority).with_certificate(&authority.client("jim"));
    let mut client = Client::secure(&server, &setup);
    client.send(crate::websocket::connect_line(""));
    let token = String::from_utf8(service.message().1).expect("a token");
    let claims = token.split('.').nth(1).expect("claims");
    let claims = BASE64URL_NOPAD.decode(claims.as_bytes()).expect("claims");
    let claims: serde_json::Value = serde_json::from_slice(&claims).expect("JSON");
    let tls = &claims["nats"]["client_tls"];
    assert!(tls.get("certs").is_none(), "{tls}");
    // The chain has the client's certificate and the CA's.
    let chain = tls["verified_chains"][0].as_array().expect("a chain");
    assert_eq!(chain.len(), 2);
}

#[test]
fn a_peer_that_does_not_complete_the_tls_handshake_is_logged() {
    let authority = Authority::new();
    let tls = authority.server_config();
    let server = Server::start(&format!(
        "websocket {{ listen: \"127.0.0.1:-1\", handshake_timeout: \"20ms\", tls {{ {tls} }} }}"
    ));
    assert_eq!(response(open(port_of(&server))), "");
    let line = server.wait_for_log("websocket: TLS handshake error from 127.0.0.1:");
    assert!(line.ends_with("i/o timeout"), "{line}");
}

#[test]
fn a_reload_installs_new_certificates() {
    let (old, new) = (Authority::new(), Authority::new());
    let server = Server::start(&block(&old.server_config()));
    let mut before = Client::secure(&server, &Setup::new(&old));
    before.greet("");
    assert_eq!(server.reload(&block(&new.server_config())), Ok(()));
    Client::secure(&server, &Setup::new(&new)).greet("");
    before.sync();
}
