//! Authentication and authorization, tested through the server's sockets.

mod accounts;
mod authentication;
mod callout;
mod claims;
mod close_reasons;
mod extensions;
mod identities;
mod import_export;
mod large_states;
mod latency;
mod limits;
mod mappings;
mod operator;
mod permissions;
mod responses;
mod storage;
mod tls;

use support::{Server, Wire, connect_line};

/// Sends a CONNECT with these JSON members, and a PING.
fn login(server: &Server, members: &str) -> Wire {
    let mut wire = server.connect();
    wire.reply_to_pings();
    wire.send(connect_line(members));
    wire
}

/// A client that is let in.
fn accepted(server: &Server, members: &str) -> Wire {
    let mut wire = login(server, members);
    let lines = wire.until_pong();
    assert_eq!(lines, Vec::<String>::new(), "{members}");
    wire
}

/// A client that is refused for its credentials.
fn refused(server: &Server, members: &str) {
    let mut wire = login(server, members);
    wire.expect_error("Authorization Violation");
    wire.expect_close();
}
