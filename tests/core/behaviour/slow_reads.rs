//! The server logs when processing one read from a connection takes long.

use std::io::Write;
use std::net::Shutdown;
use std::time::Duration;
use support::Server;

/// A turn ends after a few milliseconds in this server, so processing a read takes seconds only if
/// the machine stalls: it is overloaded, swaps, or was suspended.
#[test]
fn reads_that_take_seconds_are_logged() {
    let server = Server::start("");
    let mut wire = server.client(r#""echo":false"#);
    // Each message costs the server more to process than it costs the client to send.
    let subscriptions: String = (0..200).map(|sid| format!("SUB busy {sid}\r\n")).collect();
    wire.send(subscriptions);
    wire.expect_nothing();
    let mut stream = wire.stream.try_clone().expect("a second handle");
    let sender = std::thread::spawn(move || {
        let messages = "PUB busy 1\r\nx\r\n".repeat(4_000);
        while stream.write_all(messages.as_bytes()).is_ok() {}
    });
    let text = "Readloop processing time: 2.";
    while !server.log_lines().iter().any(|line| line.contains(text)) {
        server.signal("STOP");
        std::thread::sleep(Duration::from_millis(2_050));
        server.signal("CONT");
        // The server logs the warning as soon as it has finished processing the read.
        std::thread::sleep(Duration::from_millis(50));
    }
    wire.stream.shutdown(Shutdown::Both).expect("closed");
    sender.join().expect("no panic");
}
