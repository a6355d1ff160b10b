//! Tests of WebSocket clients, through sockets.
//!
//! Problems that users of the Go server have reported, and the tests that show this server's
//! behaviour:
//!
//! | Report | Test |
//! |---|---|
//! | nats-server#5553: compression takes ten times the memory | `operation::idle_clients_do_not_keep_compressor_memory` |
//! | ingress-nginx#2917: a proxy closes what is silent | `operation::the_websocket_block_has_its_own_ping_interval` |
//! | #7924, #2514: all clients seem to come from the proxy | `login::source_ip_restrictions_trust_the_proxy_protocol_but_not_x_forwarded_for` |
//! | #5047, #7582: an authorization service sees no cookies | `login::the_auth_callout_receives_credentials_from_cookies` |

mod frames;
mod login;
mod operation;
mod tls;
mod upgrade;
mod wire;

use support::{Server, connect_line};

/// The members of a WebSocket block without TLS.
const PLAIN: &str = "listen: \"127.0.0.1:-1\", no_tls: true";

/// Starts a server with a WebSocket port. `members` are the settings in its `websocket` block, and
/// `others` is additional configuration.
fn start(members: &str, others: &str) -> Server {
    Server::start(&format!("websocket {{ {PLAIN}\n{members} }}\n{others}"))
}
