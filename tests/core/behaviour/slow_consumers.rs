//! Clients that do not read what is sent to them.

use std::net::TcpStream;
use std::time::{Duration, Instant};
use support::{Server, Wire, wait_until};

const PAYLOAD: usize = 60_000;

/// Returns a publish whose payload identifies its number.
fn publication(n: usize) -> Vec<u8> {
    let mut bytes = format!("PUB foo {PAYLOAD}\r\n{n:08}").into_bytes();
    bytes.resize(bytes.len() + PAYLOAD - 8, b'.');
    bytes.extend_from_slice(b"\r\n");
    bytes
}

/// Returns a subscriber to `foo` with a small kernel receive buffer.
fn subscriber(server: &Server) -> Wire {
    let socket = socket2::Socket::new(
        socket2::Domain::IPV4,
        socket2::Type::STREAM,
        Some(socket2::Protocol::TCP),
    )
    .expect("a socket");
    socket.set_recv_buffer_size(64 * 1024).expect("a small buffer");
    socket.connect(&server.address().into()).expect("connects");
    let mut sub = Wire::over(TcpStream::from(socket));
    sub.take_first_info();
    sub.reply_to_pings();
    sub.send("CONNECT {\"verbose\":false,\"pedantic\":false}\r\nSUB foo 1\r\n");
    sub.expect_nothing();
    sub
}

/// Publishes until the log has a line with `text`; returns how many messages that took.
fn publish_until_logged(server: &Server, publisher: &mut Wire, text: &str) -> usize {
    let until = Instant::now() + support::DEADLINE;
    let mut n = 0;
    while !server.log_lines().iter().any(|l| l.contains(text)) {
        assert!(Instant::now() < until, "no {text:?} after {n} messages");
        publisher.send(publication(n));
        publisher.expect_nothing();
        n += 1;
    }
    n
}

/// Reads to the end of the connection; counts whole messages, which must be numbered from 0.
fn messages_to_the_end(sub: &mut Wire) -> usize {
    let mut n = 0;
    while let Some(line) = sub.try_line() {
        if line != format!("MSG foo 1 {PAYLOAD}") {
            assert!(!line.starts_with("-ERR"), "{line}");
            break;
        }
        let Some(payload) = sub.try_bytes(PAYLOAD + 2) else { break };
        assert_eq!(&payload[..8], format!("{n:08}").as_bytes());
        n += 1;
    }
    n
}

#[test]
fn exceeding_max_pending_closes_the_connection() {
    let server = Server::start(
        "max_payload: 65536\nmax_pending: 500000\ndebug: true\nhttp: \"127.0.0.1:-1\"",
    );
    let mut slow = subscriber(&server);
    let mut healthy = server.client("");
    healthy.send("SUB foo 1\r\n");
    healthy.expect_nothing();
    let mut publisher = server.client("");
    let reader = std::thread::spawn(move || messages_to_the_end(&mut healthy));
    let text = "Slow Consumer Detected: MaxPending of 500000 Exceeded";
    let sent = publish_until_logged(&server, &mut publisher, text);
    server.wait_for_log("Client connection closed: Slow Consumer (Pending Bytes)");
    // The pending output was dropped, and no error line was sent.
    assert!(messages_to_the_end(&mut slow) < sent);
    let v = server.monitor("/varz");
    assert_eq!(v["slow_consumers"], 1);
    assert_eq!(v["slow_consumer_stats"]["clients"], 1);
    // The others have missed nothing.
    publisher.expect_nothing();
    server.signal("TERM");
    assert_eq!(reader.join().unwrap(), sent);
}

#[test]
fn exceeding_write_deadline_closes_the_connection() {
    let server = Server::start("write_deadline: \"100ms\"\ndebug: true\nhttp: \"127.0.0.1:-1\"");
    let mut slow = subscriber(&server);
    let mut publisher = server.client("");
    let text = "Slow Consumer Detected: WriteDeadline of 100ms exceeded with ";
    let sent = publish_until_logged(&server, &mut publisher, text);
    let line = server.wait_for_log(text);
    assert!(line.contains(" chunks of ") && line.ends_with(" total bytes."), "{line}");
    server.wait_for_log("Client connection closed: Slow Consumer (Write Deadline)");
    assert!(messages_to_the_end(&mut slow) < sent);
    publisher.expect_nothing();
    assert_eq!(server.monitor("/varz")["slow_consumers"], 1);
}

#[test]
fn a_client_that_never_sent_connect_can_be_closed_as_a_slow_consumer() {
    let server = Server::start("write_deadline: \"100ms\"\nhttp: \"127.0.0.1:-1\"");
    let mut slow = server.connect();
    slow.send("SUB foo 1\r\n");
    slow.expect("+OK\r\n");
    let mut publisher = server.client("");
    publish_until_logged(&server, &mut publisher, "Slow Consumer Detected: WriteDeadline");
    let v = server.wait_for_monitor("/varz", |v| v["slow_consumers"] == 1);
    assert_eq!(v["slow_consumer_stats"]["clients"], 1);
    server.wait_for_monitor("/varz", |v| v["connections"] == 1);
}

/// Regression test: one deadline covered the whole backlog, which takes this reader at least twice
/// as long.
#[test]
#[ignore = "long"]
fn a_steady_reader_of_a_large_backlog_is_not_a_slow_consumer() {
    let server = Server::start("write_deadline: \"3s\"\nhttp: \"127.0.0.1:-1\"");
    let mut steady = subscriber(&server);
    let mut publisher = server.client("");
    let body = "x".repeat(100);
    let published = format!("PUB foo 100\r\n{body}\r\n").repeat(1_000);
    let delivered = format!("MSG foo 1 100\r\n{body}\r\n").repeat(1_000);
    let batches = 400;

    std::thread::scope(|scope| {
        scope.spawn(|| (0..batches).for_each(|_| publisher.send(&published)));
        for _ in 0..batches {
            steady.bytes(delivered.len());
            std::thread::sleep(Duration::from_millis(20));
        }
    });
    assert_eq!(server.monitor("/varz")["slow_consumers"], 0);
}

#[test]
fn write_timeout_retry_keeps_a_reader_that_makes_progress() {
    let server = Server::start("write_deadline: \"3s\"\nwrite_timeout: retry\ndebug: true");
    let mut slow = subscriber(&server);
    let mut publisher = server.client("");
    let total = 300;
    (0..total).for_each(|n| publisher.send(publication(n)));
    server.wait_for_log("Slow Consumer Detected: WriteDeadline of 3s exceeded with ");

    for n in 0..total {
        let (line, payload) = slow.message();
        assert_eq!(line, format!("MSG foo 1 {PAYLOAD}"));
        assert_eq!(&payload[..8], format!("{n:08}").as_bytes());
    }
    slow.expect_nothing();
    let line = server.wait_for_log("Slow Consumer Recovered: Flush took ");
    assert!(line.contains("s with ") && line.contains(" chunks of "), "{line}");
}

#[test]
fn a_failed_write_is_logged() {
    let server = Server::start("debug: true");
    // It is random whether a read or a write first detects that the peer has closed.
    wait_until("a write to fail", || {
        let mut gone = subscriber(&server);
        let mut publisher = server.client("");
        publisher.send(publication(0).repeat(20));
        gone.line();
        // The subscriber has unread bytes, so closing its socket resets the connection.
        drop(gone);
        publisher.send(publication(0).repeat(20));
        publisher.expect_nothing();
        let lines = server.log_lines();
        let failed = lines.iter().find(|l| l.contains("Error flushing: "))?.clone();
        let address = server.address();
        assert!(failed.contains(&format!("Error flushing: writev tcp {address}->127.0.0.1:")));
        let ends = [": writev: connection reset by peer", ": writev: broken pipe"];
        assert!(ends.iter().any(|end| failed.ends_with(end)), "{failed}");
        Some(())
    });
    server.wait_for_log("Client connection closed: Write Error");
}

#[test]
fn write_timeout_retry_closes_a_reader_that_makes_no_progress() {
    let server = Server::start("write_deadline: \"100ms\"\nwrite_timeout: retry\ndebug: true");
    let slow = subscriber(&server);
    let mut publisher = server.client("");
    publish_until_logged(
        &server,
        &mut publisher,
        "Client connection closed: Slow Consumer (Write Deadline)",
    );
    server.wait_for_log("Slow Consumer State: WriteDeadline of 100ms exceeded with ");
    drop(slow);
}

#[test]
fn a_reader_that_is_slow_for_a_while_loses_nothing() {
    let server = Server::start("max_payload: 65536");
    let mut slow = subscriber(&server);
    let mut publisher = server.client("");
    let total = 500;
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for n in 0..total {
                publisher.send(publication(n));
            }
            publisher.expect_nothing();
        });
        // Everything is sent before the first byte is read.
        writer.join().unwrap();
    });
    for n in 0..total {
        let (_, payload) = slow.message();
        assert_eq!(&payload[..8], format!("{n:08}").as_bytes());
    }
    slow.expect_nothing();
}

#[test]
#[ignore = "long"]
fn a_backlog_above_64_mebibytes_is_delivered_completely() {
    const SIZE: usize = 16 * 1024 * 1024;
    let server = Server::start(
        "max_payload: 16777216\nmax_pending: 146800640\nwrite_deadline: \"30s\"\n\
         http: \"127.0.0.1:-1\"",
    );
    let mut slow = subscriber(&server);
    let mut publisher = server.client("");
    for n in 0..8_u8 {
        publisher.send(format!("PUB foo {SIZE}\r\n"));
        publisher.send(vec![b'0' + n; SIZE]);
        publisher.send("\r\n");
    }
    publisher.expect_nothing();
    let connections = server.monitor("/connz");
    let mut pending = connections["connections"].as_array().expect("a list").iter();
    // The backlog exceeds the 64 MiB that the server writes under one deadline.
    assert!(pending.any(|c| c["pending_bytes"].as_u64() > Some(64 << 20)), "{connections}");
    for n in 0..8_u8 {
        assert_eq!(slow.line(), format!("MSG foo 1 {SIZE}"));
        let payload = slow.bytes(SIZE + 2);
        assert!(payload[..SIZE].iter().all(|b| *b == b'0' + n), "message {n}");
    }
    slow.expect_nothing();
    assert_eq!(server.monitor("/varz")["slow_consumers"], 0);
}

/// Regression test: after a subscriber briefly read nothing, publishers were no longer stalled for
/// it until its queue was empty. A publisher of 1 KiB messages then filled the queue within a
/// second and got the subscriber closed, although the reading process had merely not been
/// scheduled. Near the limit, a publisher is now always stalled.
#[test]
#[ignore = "long"]
fn a_reader_that_resumes_while_the_publisher_is_stalled_loses_nothing() {
    let server = Server::start("http: \"127.0.0.1:-1\"\ndebug: true");
    let mut slow = subscriber(&server);
    let mut publisher = server.client("");
    let total = 1_500;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for n in 0..total {
                publisher.send(publication(n));
            }
        });
        server.wait_for_monitor("/varz", |v| v["stalled_clients"].as_i64() > Some(0));
        // `/connz` counts the stall on the connection of the slow subscriber.
        server.wait_for_monitor("/connz", |c| {
            let connections = c["connections"].as_array().expect("a list");
            connections.iter().any(|c| c["stalls"].as_i64() > Some(0))
        });
        let mut n = 0;
        while n < total {
            let line = slow.line();
            // The server may send a PING in the meantime.
            if line != "PING" {
                assert_eq!(line, format!("MSG foo 1 {PAYLOAD}"));
                assert_eq!(&slow.bytes(PAYLOAD + 2)[..8], format!("{n:08}").as_bytes());
                n += 1;
            }
        }
    });
    assert_eq!(server.monitor("/varz")["slow_consumers"], 0);
    server.wait_for_log("Timed out of fast producer stall (10ms)");
    let line = server.wait_for_log("Producer was stalled for a total of ");
    assert!(line.contains("[WRN]") && line.contains("ms - Account:$G"), "{line}");
}

#[test]
fn with_no_fast_producer_stall_messages_for_a_client_near_max_pending_are_dropped() {
    let server = Server::start(
        "no_fast_producer_stall: true\nmax_payload: 65536\nmax_pending: 2000000\ndebug: true",
    );
    let mut slow = subscriber(&server);
    let mut healthy = server.client("");
    healthy.send("SUB foo 1\r\n");
    healthy.expect_nothing();
    let mut publisher = server.client("");
    let total = 400;
    for n in 0..total {
        publisher.send(publication(n));
        publisher.expect_nothing();
        let (_, payload) = healthy.message();
        assert_eq!(&payload[..8], format!("{n:08}").as_bytes());
    }
    // The subscriber got the messages that fit, in order, and is still connected.
    slow.send("PING\r\n");
    let mut got = Vec::new();
    loop {
        let line = slow.line();
        if line == "PONG" {
            break;
        }
        assert_eq!(line, format!("MSG foo 1 {PAYLOAD}"));
        got.push(String::from_utf8(slow.bytes(PAYLOAD + 2)[..8].to_vec()).unwrap());
    }
    assert!(!got.is_empty() && got.len() < total, "{}", got.len());
    assert!(got.is_sorted());
    // Once there is room it gets messages again.
    publisher.send(publication(total));
    assert_eq!(&slow.message().1[..8], format!("{total:08}").as_bytes());
    assert!(!server.log_lines().iter().any(|l| l.contains("Slow Consumer")));
}

#[test]
#[ignore = "long"]
fn no_fast_producer_stall_skips_a_queue_member_near_max_pending() {
    let server = Server::start(
        "no_fast_producer_stall: true\nmax_payload: 65536\nmax_pending: 500000\n\
         write_deadline: \"10m\"",
    );
    let mut slow = subscriber(&server);
    slow.send("UNSUB 1\r\nSUB foo q 1\r\n");
    slow.expect_nothing();
    let mut healthy = server.client("");
    healthy.send("SUB foo q 1\r\n");
    healthy.expect_nothing();
    let mut publisher = server.client("");
    let total = 600;
    let mut theirs = 0;
    for n in 0..total {
        publisher.send(publication(n));
        publisher.expect_nothing();
        healthy.send("PING\r\n");
        loop {
            let line = healthy.line();
            if line == "PONG" {
                break;
            }
            healthy.bytes(PAYLOAD + 2);
            theirs += 1;
        }
    }
    slow.send("PING\r\n");
    let mut other = 0;
    while slow.line() != "PONG" {
        slow.bytes(PAYLOAD + 2);
        other += 1;
    }
    // No message was lost: a member without room was skipped.
    assert_eq!(theirs + other, total);
    assert!(theirs > total / 2, "{theirs}");
}

#[test]
fn a_stalled_producer_is_counted_in_stalled_clients() {
    let server = Server::start("max_payload: 65536\nmax_pending: 8000000\nhttp: \"127.0.0.1:-1\"");
    let slow = subscriber(&server);
    let mut publisher = server.client("");
    let until = Instant::now() + support::DEADLINE;
    let mut n = 0;
    while server.monitor("/varz")["stalled_clients"] == 0 {
        assert!(Instant::now() < until);
        for _ in 0..20 {
            publisher.send(publication(n));
            n += 1;
        }
        publisher.expect_nothing();
    }
    drop(slow);
}
