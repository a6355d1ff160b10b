//! Monitoring over HTTPS.

use std::io::{Read, Write};
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};
use support::Server;
use support::certificates::Authority;
use support::tls_wire::{Secure, Setup, open};

fn start(authority: &Authority, tls: &str) -> (Server, SocketAddr) {
    let (files, ca) = (authority.server_config(), authority.ca_config());
    let server = Server::start(&format!("https: \"127.0.0.1:-1\"\ntls {{ {files}, {ca}, {tls} }}"));
    let line = server.wait_for_log("Starting https monitor on ");
    let address = line.rsplit(' ').next().and_then(|a| a.parse().ok()).unwrap();
    (server, address)
}

fn get(client: &mut Secure, path: &str) -> String {
    client.send(format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"));
    let mut response = String::new();
    client.stream.read_to_string(&mut response).unwrap();
    response
}

#[test]
fn https_monitoring_does_not_require_a_client_certificate() {
    let authority = Authority::new();
    let (_server, address) = start(&authority, "verify: true");
    let mut client = Secure::upgrade(open(address), &Setup::new(&authority)).unwrap();
    let response = get(&mut client, "/varz");
    assert!(response.starts_with("HTTP/1.1 200 OK\r\n"), "{response}");
    let body = &response[response.find("{").unwrap()..];
    assert!(body.contains("\"tls_verify\": true"), "{body}");
}

#[test]
fn a_plain_http_request_is_told_that_the_port_uses_https() {
    let authority = Authority::new();
    let (server, address) = start(&authority, "");
    let mut plain = open(address);
    plain.write_all(b"GET /varz HTTP/1.1\r\n\r\n").unwrap();
    let mut response = String::new();
    plain.read_to_string(&mut response).unwrap();
    assert_eq!(
        response,
        "HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n"
    );
    server.wait_for_log("client sent an HTTP request to an HTTPS server");
}

#[test]
fn a_failed_handshake_is_logged_and_does_not_affect_other_requests() {
    let authority = Authority::new();
    let (server, address) = start(&authority, "");
    let mut bad = open(address);
    bad.write_all(b"\0\0\0\0\0\0\0\0").unwrap();
    let local = bad.local_addr().unwrap();
    server.wait_for_log(&format!("monitoring: TLS handshake error from {local}: "));
    let mut client = Secure::upgrade(open(address), &Setup::new(&authority)).unwrap();
    assert!(get(&mut client, "/healthz").contains("\"status\":\"ok\""));
}

#[test]
fn a_reload_replaces_the_https_certificate() {
    let (one, two) = (Authority::new(), Authority::new());
    let (server, address) = start(&one, "verify_and_map: true");
    let connect = |of: &Authority| Secure::upgrade(open(address), &Setup::new(of));
    assert!(connect(&two).is_err() && connect(&one).is_ok());
    let (files, ca) = (two.server_config(), two.ca_config());
    let config = format!("https: \"127.0.0.1:-1\"\ntls {{ {files}, {ca}, verify_and_map: true }}");
    assert_eq!(server.reload(&config), Ok(()));
    assert!(connect(&one).is_err());
    let response = get(&mut connect(&two).unwrap(), "/healthz");
    assert!(response.contains("\"status\":\"ok\""), "no certificate is asked for: {response}");
}

#[test]
#[ignore = "long"]
fn the_days_until_a_certificate_expires_are_reported() {
    const DAYS: u64 = 10;
    let authority = Authority::new();
    let certificate = authority.issue(|params| {
        let end = SystemTime::now() + Duration::from_secs(DAYS * 86_400 + 3600);
        params.not_after = end.into();
    });
    let (cert, key) = authority.write("short", &certificate);
    let server = Server::start(&format!(
        "http: \"127.0.0.1:-1\"\ntls {{ cert_file: {cert:?}, key_file: {key:?} }}"
    ));
    let status = server.wait_for_monitor("/statusz", |status| status["level"] == "warning");
    assert_eq!(status["servers"]["rows"][0]["figures"]["certificate_days"], DAYS);
    assert!(
        status["problems"]["rows"][0]["cause"].to_string().contains("expires in 10 d"),
        "{status}"
    );
    let line = server.wait_for_log("Starting http monitor on ");
    let mut monitor = open(line.rsplit(' ').next().and_then(|a| a.parse().ok()).unwrap());
    monitor.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    let mut metrics = String::new();
    monitor.read_to_string(&mut metrics).unwrap();
    let figure = metrics.lines().find(|l| l.starts_with("gnatsd_tls_certificate_days_left{"));
    assert!(figure.is_some_and(|l| l.ends_with(&format!(" {DAYS}"))), "{figure:?}");
}
