//! Many connections, and running out of file descriptors.

use std::net::TcpStream;
use std::time::{Duration, Instant};
use support::{Server, Wire, wait_until};

#[test]
fn connections_beyond_the_descriptor_limit_wait_and_are_accepted_later() {
    let server = Server::start_with_open_files(40, "");
    let mut sub = server.client("");
    sub.send("SUB foo 1\r\n");
    sub.expect_nothing();
    // Open more connections than the descriptor limit allows: the kernel queues them, but the
    // server cannot accept them.
    let mut waiting: Vec<TcpStream> =
        (0..80).map(|_| TcpStream::connect(server.address()).unwrap()).collect();
    let line = server.wait_for_log("Temporary Client Accept Error(");
    let text =
        format!("(accept tcp {}: accept4: too many open files), sleeping 10ms", server.address());
    assert!(line.contains(&text), "{line}");
    // Existing connections are still served.
    sub.send("PUB foo 2\r\nok\r\n");
    sub.expect("MSG foo 1 2\r\nok\r\n");
    // Close the first connections, so that the others are accepted.
    waiting.drain(..60);
    for stream in waiting {
        let mut wire = Wire::over(stream);
        wire.take_first_info();
        wire.expect_nothing();
    }
    server.client("");
}

#[test]
fn accept_failures_back_off_up_to_one_second() {
    let mut server = Server::start_with_open_files(40, "");
    let connect = || TcpStream::connect(server.address()).unwrap();
    let began = Instant::now();
    let mut held: Vec<TcpStream> = (0..60).map(|_| connect()).collect();
    server.wait_for_log("sleeping 1000ms");
    // A new connection does not end the pause after a failed accept. Connect one at a time, so that
    // each connection wakes the server.
    for _ in 0..20 {
        held.push(connect());
        std::thread::sleep(Duration::from_millis(1));
    }
    // The pause does not delay shutdown.
    server.signal("TERM");
    server.wait_for_exit();
    let pauses: Vec<String> = server
        .log_lines()
        .iter()
        .filter_map(|l| l.split_once("), sleeping ").map(|(_, pause)| pause.to_owned()))
        .collect();
    let doubling = ["10ms", "20ms", "40ms", "80ms", "160ms", "320ms", "640ms", "1000ms"];
    // When the server closes a file, as it does at startup, it can accept one more client. That
    // resets the backoff.
    let series: Vec<&[String]> = pauses.chunk_by(|_, next| next != "10ms").collect();
    for pauses in &series {
        assert!(pauses.iter().zip(doubling).all(|(pause, due)| pause == due), "{series:?}");
    }
    // Once the pause has grown to one second, the server tries to accept only once a second, so the
    // elapsed time bounds the number of these pauses.
    let seconds = began.elapsed().as_secs() as usize;
    let longest = pauses.iter().filter(|pause| *pause == "1000ms").count();
    assert!(series.len() <= 4 && longest <= seconds + 2, "{series:?} in {seconds} s");
}

#[test]
#[ignore = "long"]
fn a_thousand_connections_are_served_with_little_memory() {
    // This process needs as many descriptors as the server.
    nats_base::process::limits::raise_open_files().unwrap();
    let server = Server::start("");
    server.client("");
    let before = server.resident_bytes();
    let mut clients: Vec<Wire> = (0..1000).map(|_| server.connect()).collect();
    for client in &mut clients {
        client.send("CONNECT {\"verbose\":false}\r\nSUB foo 1\r\nPING\r\n");
    }
    for client in &mut clients {
        client.expect("PONG\r\n");
    }
    let each = server.resident_bytes().saturating_sub(before) / 1000;
    assert!(each < 32 * 1024, "{each} bytes for each connection");
    let mut publisher = server.client("");
    publisher.send("PUB foo 5\r\nhello\r\n".repeat(10));
    for client in &mut clients {
        client.expect("MSG foo 1 5\r\nhello\r\n".repeat(10));
    }
    drop(clients);
    publisher.expect_nothing();
}

#[test]
#[ignore = "long"]
fn closed_connections_leak_no_memory_subscriptions_or_descriptors() {
    let server =
        Server::start("http: \"127.0.0.1:-1\"\nmax_closed_clients: 10\nno_system_account: true");
    let round = || {
        for _ in 0..200 {
            let mut client = server.connect();
            client.send("CONNECT {\"verbose\":false}\r\nSUB foo.* 1\r\nSUB bar q 2\r\nPING\r\n");
            client.expect("PONG\r\n");
        }
        server.wait_for_monitor("/varz", |v| v["connections"] == 0 && v["subscriptions"] == 0);
    };
    round();
    let before = server.resident_bytes();
    for _ in 0..5 {
        round();
    }
    let grown = server.resident_bytes().saturating_sub(before);
    assert!(grown < 4 * 1024 * 1024, "{grown}");
    wait_until("descriptors are closed", || (server.descriptors() < 40).then_some(()));
}

#[test]
fn commands_after_one_that_closes_the_connection_are_not_processed() {
    let server = Server::start("http: \"127.0.0.1:-1\"\nno_system_account: true");
    for last in ["PUB foo\r\n", "-ERR 'bye'\r\n", "CONNECT {]\r\n", "SUB a 1\r\nCONNECT {]\r\n"] {
        let mut client = server.connect();
        client.send(format!("{last}SUB foo 1\r\nSUB bar 2\r\nPING\r\n"));
        let responses = std::iter::from_fn(|| client.try_line()).collect::<Vec<_>>();
        assert!(!responses.iter().any(|line| line == "PONG"), "{last:?}: {responses:?}");
    }
    server.wait_for_monitor("/varz", |v| v["connections"] == 0);
    let subs = server.monitor("/subsz");
    assert_eq!((&subs["num_inserts"], &subs["num_subscriptions"]), (&1.into(), &0.into()));
}

#[test]
fn a_connection_that_closes_immediately_is_cleaned_up() {
    let server = Server::start("http: \"127.0.0.1:-1\"");
    for _ in 0..500 {
        drop(TcpStream::connect(server.address()).unwrap());
    }
    server.wait_for_monitor("/varz", |v| v["total_connections"] == 500 && v["connections"] == 0);
    server.client("");
}
