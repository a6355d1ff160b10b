//! Zero-copy parsing and encoding of the wire protocols: bytes in, events out.
//!
//! Nothing here does I/O, blocks or allocates on the message path. A parser is a small resumable
//! struct; the owner of the socket owns the bytes.
//!
//! - [`client`]: the commands of a client connection.
//! - [`line`](mod@line): control lines and payload frames, shared by all kinds
//!   of links.
//! - [`headers`]: header blocks of messages.
//! - [`encode`]: what the server sends.
//! - [`link`]: the commands of routes, gateways and leafnodes, both ways.
//! - [`mqtt`]: packets of MQTT 3.1.1 and 5.
//! - [`proxy`]: the PROXY protocol header before a client's bytes.
//! - [`redact`]: removing secrets from a CONNECT for protocol traces.
//! - [`compat`]: JSON, durations and quoting as the reference reads and writes them.
//! - [`websocket`]: the frames of connections over WebSocket.

#![warn(unreachable_pub)]
#![forbid(unsafe_code)]

pub mod client;
pub mod compat;
pub mod encode;
pub mod error;
pub mod headers;
pub mod line;
pub mod link;
pub mod mqtt;
pub mod proxy;
pub mod redact;
pub mod state;
pub mod websocket;
