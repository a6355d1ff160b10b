//! Peers that violate the TLS protocol at every stage. Other clients must not be affected.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;
use support::certificates::Authority;
use support::tls_wire::{Secure, Setup, open, plain_line};
use support::{Server, Wire, wait_until};

fn start(authority: &Authority, tls: &str) -> Server {
    let files = authority.server_config();
    Server::start(&format!("debug: true\nhttp: \"127.0.0.1:-1\"\ntls {{ {files}, {tls} }}"))
}

/// Reasons of the closed connections, oldest first.
fn reasons(server: &Server) -> Vec<String> {
    let closed = server.monitor("/connz?state=closed");
    let connections = closed["connections"].as_array().unwrap();
    connections.iter().map(|c| c["reason"].as_str().unwrap().to_owned()).collect()
}

fn wait_for_reason(server: &Server, reason: &str) {
    wait_until(reason, || reasons(server).iter().any(|r| r == reason).then_some(()));
}

fn wait_for_failures(server: &Server, count: usize) {
    wait_until("handshakes to fail", || {
        let failed = reasons(server).into_iter().filter(|r| r == "TLS Handshake Failure").count();
        (failed == count).then_some(())
    });
}

/// Waits until the log has `count` lines that `is_one` accepts, and returns the whole log. The
/// server writes these lines after it has closed the connection.
fn wait_for_lines(server: &Server, count: usize, is_one: impl Fn(&str) -> bool) -> Vec<String> {
    wait_until("lines in the log", || {
        let lines = server.log_lines();
        (lines.iter().filter(|line| is_one(line)).count() == count).then_some(lines)
    })
}

fn greeted(server: &Server) -> TcpStream {
    let mut stream = open(server.address());
    plain_line(&mut stream);
    stream
}

/// Returns the bytes of a ClientHello.
fn hello(authority: &Authority) -> Vec<u8> {
    let mut session = Setup::new(authority).session();
    let mut bytes = Vec::new();
    session.write_tls(&mut bytes).unwrap();
    bytes
}

#[test]
fn non_tls_input_counts_as_a_probe_and_not_as_an_error() {
    let authority = Authority::new();
    let server = start(&authority, "");
    let mut witness = Secure::client(server.address(), &Setup::new(&authority));
    for garbage in [&b"GET / HTTP/1.1\r\n\r\n"[..], b"\0\0\0\0\0\0", b"\xff\xff\xff\xff\xff\xff"] {
        let mut stream = greeted(&server);
        stream.write_all(garbage).unwrap();
        let mut rest = Vec::new();
        let _ = stream.read_to_end(&mut rest);
    }
    wait_for_failures(&server, 3);
    let text = "TLS handshake error: tls: first record does not look like a TLS handshake";
    let lines = wait_for_lines(&server, 3, |l| l.contains(text) && l.contains("[DBG]"));
    assert!(!lines.iter().any(|l| l.contains("[ERR]")), "{lines:?}");
    witness.sync();
    // These connections were never active, so their idle time equals their uptime.
    let closed = server.monitor("/connz?state=closed");
    for connection in closed["connections"].as_array().unwrap() {
        let text = |key: &str| connection[key].as_str().unwrap().to_owned();
        assert_eq!(text("idle"), text("uptime"));
        assert!(text("last_activity") >= text("start"), "{connection}");
    }
}

#[test]
fn a_broken_handshake_is_an_error() {
    let authority = Authority::new();
    let server = start(&authority, "");
    let mut witness = Secure::client(server.address(), &Setup::new(&authority));
    let good = hello(&authority);
    // A record of the right type with invalid content.
    let mut nonsense = good.clone();
    for byte in &mut nonsense[5..] {
        *byte = 0xaa;
    }
    // A ClientHello, followed by bytes that are not a record.
    let mut follows = good.clone();
    follows.extend_from_slice(b"GET / HTTP/1.1\r\n\r\n");
    // A record longer than records may be.
    let long = [0x16, 3, 1, 0xff, 0xff].to_vec();
    for bytes in [nonsense, follows, long] {
        let mut stream = greeted(&server);
        stream.write_all(&bytes).unwrap();
        let mut rest = Vec::new();
        let _ = stream.read_to_end(&mut rest);
    }
    wait_for_failures(&server, 3);
    wait_for_lines(&server, 3, |l| l.contains("[ERR]") && l.contains("TLS handshake error: tls: "));
    witness.sync();
}

/// Changes one byte at a time, which produces unknown versions, suites and extensions.
#[test]
fn a_corrupted_client_hello_does_not_affect_other_clients() {
    let authority = Authority::new();
    let server = start(&authority, "");
    let mut witness = Secure::client(server.address(), &Setup::new(&authority));
    let good = hello(&authority);
    // Start after the record's header.
    for at in (5..good.len()).step_by(good.len() / 50 + 1) {
        let mut changed = good.clone();
        changed[at] ^= 0xff;
        let mut stream = greeted(&server);
        stream.write_all(&changed).unwrap();
    }
    witness.sync();
    Secure::client(server.address(), &Setup::new(&authority)).sync();
}

#[test]
fn a_disconnect_during_the_handshake_is_logged() {
    let authority = Authority::new();
    let server = start(&authority, "");
    let good = hello(&authority);
    let stream = greeted(&server);
    stream.shutdown(Shutdown::Write).unwrap();
    server.wait_for_log("TLS handshake error: EOF");
    let mut stream = greeted(&server);
    stream.write_all(&good[..good.len() / 2]).unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    wait_for_failures(&server, 2);
}

/// Regression test: the log line named neither end of the connection, whereas the Go server names
/// both.
#[test]
fn a_connection_reset_during_the_handshake_is_logged_with_both_addresses() {
    let authority = Authority::new();
    let server = start(&authority, "");
    let stream = open(server.address());
    let (local, peer) = (stream.peer_addr().unwrap(), stream.local_addr().unwrap());
    // Unread input makes the kernel reset the connection instead of closing it normally.
    support::uninterrupted(|| stream.peek(&mut [0])).unwrap();
    drop(stream);
    server.wait_for_log(&format!(
        "TLS handshake error: read tcp {local}->{peer}: read: connection reset by peer"
    ));
}

/// Regression test: a probe that reset its connection was logged as a failed handshake, although
/// none had begun.
#[test]
fn a_peer_that_closes_before_info_is_not_a_failed_handshake() {
    let authority = Authority::new();
    let server = start(&authority, "");
    // The connection is closed before the server accepts it.
    server.signal("STOP");
    let probe = socket2::Socket::from(open(server.address()));
    let peer = probe.local_addr().unwrap().as_socket().unwrap();
    probe.set_linger(Some(Duration::ZERO)).unwrap();
    drop(probe);
    server.signal("CONT");
    let line = server.wait_for_log("Client connection closed: ");
    assert!(line.contains(&peer.to_string()) && line.ends_with(": Write Error"), "{line}");
    let lines = server.log_lines();
    assert!(lines.iter().any(|l| l.contains("Error flushing: writev tcp ")), "{lines:?}");
    assert!(!lines.iter().any(|l| l.contains("handshake")), "{lines:?}");
}

#[test]
fn monitoring_shows_connections_that_have_not_begun_the_handshake() {
    let authority = Authority::new();
    let server = start(&authority, "timeout: 10");
    let waiting = greeted(&server);
    let connz = server.monitor("/connz");
    assert_eq!(connz["num_connections"], 1);
    let shown = &connz["connections"][0];
    assert!(shown.get("tls_version").is_none() && shown.get("tls_cipher_suite").is_none());
    drop(waiting);
}

#[test]
fn a_peer_that_closes_before_the_handshake_is_cleaned_up() {
    let authority = Authority::new();
    let server = start(&authority, "");
    for _ in 0..100 {
        drop(open(server.address()));
    }
    server.wait_for_monitor("/varz", |v| v["total_connections"] == 100 && v["connections"] == 0);
    Secure::client(server.address(), &Setup::new(&authority)).sync();
}

#[test]
fn a_handshake_that_stalls_ends_with_its_timeout() {
    let authority = Authority::new();
    let server = start(&authority, "timeout: 1");
    let mut witness = Secure::client(server.address(), &Setup::new(&authority));
    let good = hello(&authority);
    // Send nothing, half a ClientHello, and a whole ClientHello without the messages that should
    // follow.
    for part in [0, good.len() / 2, good.len()] {
        let mut stream = greeted(&server);
        stream.write_all(&good[..part]).unwrap();
        let mut rest = Vec::new();
        let _ = stream.read_to_end(&mut rest);
        assert!(!rest.windows(4).any(|w| w == b"-ERR"), "{rest:?}");
    }
    wait_for_reason(&server, "TLS Handshake Failure");
    let debugged = |line: &str, text: &str| line.contains("[DBG]") && line.contains(text);
    wait_for_lines(&server, 3, |line| debugged(line, "TLS handshake timeout"));
    let lines = wait_for_lines(&server, 3, |line| debugged(line, "i/o timeout"));
    assert!(!lines.iter().any(|l| l.contains("[ERR]")), "{lines:?}");
    witness.sync();
}

#[test]
fn the_tls_handshake_and_records_may_arrive_byte_by_byte() {
    let authority = Authority::new();
    let server = start(&authority, "");
    let mut stream = greeted(&server);
    let mut session = Setup::new(&authority).session();
    while session.is_handshaking() {
        while session.wants_write() {
            let mut bytes = Vec::new();
            session.write_tls(&mut bytes).unwrap();
            for byte in bytes {
                stream.write_all(&[byte]).unwrap();
            }
        }
        if session.is_handshaking() {
            support::uninterrupted(|| session.read_tls(&mut stream)).unwrap();
            session.process_new_packets().unwrap();
        }
    }
    session.writer().write_all(b"CONNECT {\"verbose\":false}\r\nPING\r\n").unwrap();
    let mut bytes = Vec::new();
    while session.wants_write() {
        session.write_tls(&mut bytes).unwrap();
    }
    for byte in bytes {
        stream.write_all(&[byte]).unwrap();
    }
    let mut response = Vec::new();
    while !response.ends_with(b"PONG\r\n") {
        support::uninterrupted(|| session.read_tls(&mut stream)).unwrap();
        session.process_new_packets().unwrap();
        let mut piece = [0; 1024];
        if let Ok(n) = session.reader().read(&mut piece) {
            response.extend_from_slice(&piece[..n]);
        }
    }
}

#[test]
fn a_tampered_tls_record_closes_the_connection_and_is_not_executed() {
    let authority = Authority::new();
    let server = start(&authority, "");
    let mut witness = Secure::client(server.address(), &Setup::new(&authority));
    witness.send("SUB foo 1\r\n");
    witness.sync();
    let mut bad = Secure::client(server.address(), &Setup::new(&authority));
    bad.stream.conn.writer().write_all(b"PUB foo 2\r\nhi\r\n").unwrap();
    let mut bytes = Vec::new();
    bad.stream.conn.write_tls(&mut bytes).unwrap();
    let last = bytes.len() - 1;
    bytes[last] ^= 1;
    bad.stream.sock.write_all(&bytes).unwrap();
    wait_for_reason(&server, "Read Error");
    witness.sync();
    // Commands before a broken record are executed.
    let mut bad = Secure::client(server.address(), &Setup::new(&authority));
    bad.stream.conn.writer().write_all(b"PUB foo 2\r\nok\r\n").unwrap();
    let mut bytes = Vec::new();
    bad.stream.conn.write_tls(&mut bytes).unwrap();
    bytes.extend_from_slice(b"not a record");
    bad.stream.sock.write_all(&bytes).unwrap();
    witness.expect("MSG foo 1 2\r\nok\r\n");
    witness.sync();
}

#[test]
fn eof_in_the_middle_of_a_tls_record_has_the_close_reason_client_closed() {
    let authority = Authority::new();
    let server = start(&authority, "");
    let mut cut = Secure::client(server.address(), &Setup::new(&authority));
    cut.stream.conn.writer().write_all(b"PUB foo 2\r\nhi\r\n").unwrap();
    let mut bytes = Vec::new();
    cut.stream.conn.write_tls(&mut bytes).unwrap();
    cut.stream.sock.write_all(&bytes[..bytes.len() / 2]).unwrap();
    cut.stream.sock.shutdown(Shutdown::Write).unwrap();
    wait_for_reason(&server, "Client Closed");
    let mut polite = Secure::client(server.address(), &Setup::new(&authority));
    polite.stream.conn.send_close_notify();
    polite.stream.flush().unwrap();
    let mut rest = Vec::new();
    // The server closes its side of the TLS session cleanly too.
    polite.stream.read_to_end(&mut rest).unwrap();
}

#[test]
fn floods_of_alerts_and_of_empty_records_end_the_connection() {
    let authority = Authority::new();
    let server = start(&authority, "timeout: 10");
    let mut witness = Secure::client(server.address(), &Setup::new(&authority));
    let warning = [0x15, 3, 3, 0, 2, 1, 90];
    let empty = [0x16, 3, 3, 0, 0];
    for record in [&warning[..], &empty] {
        let mut stream = greeted(&server);
        let flood = record.repeat(2_000);
        // The server may close before it is all sent.
        let _ = stream.write_all(&flood);
        let mut rest = Vec::new();
        let _ = stream.read_to_end(&mut rest);
    }
    wait_until("two failures", || {
        (reasons(&server).iter().filter(|r| *r == "TLS Handshake Failure").count() == 2)
            .then_some(())
    });
    witness.sync();
}

#[test]
#[ignore = "long"]
fn many_failed_handshakes_leave_nothing_behind() {
    let authority = Authority::new();
    let server = start(&authority, "");
    let fail = |count: usize| {
        for _ in 0..count {
            let mut wire = Wire::open(server.address());
            wire.send("not TLS at all\r\n");
            let mut rest = Vec::new();
            let _ = wire.stream.read_to_end(&mut rest);
        }
        wait_until("all are closed", || {
            (server.monitor("/connz")["num_connections"] == 0).then_some(())
        });
    };
    fail(500);
    let before = server.resident_bytes();
    fail(1_500);
    let grown = server.resident_bytes().saturating_sub(before);
    // The ring of closed connections keeps a few hundred bytes of each.
    assert!(grown < 16 << 20, "{grown} bytes more");
}
