//! The HTTP gateway: publish, request, read a key and follow a subject without a client library
//! (docs/extensions.md).
//!
//! A [`Connection`] owns an ordinary [`Client`](crate::client::Client), and translates between HTTP
//! and the NATS protocol. Users, permissions, limits, mappings and monitoring therefore work as on
//! the client port, and the delivery path contains no HTTP code.
//!
//! * [`request`]: parses an HTTP request into an action;
//! * [`connection`]: hands the action to the client as CONNECT, SUB and PUB;
//! * [`responder`]: a layer that turns the client's NATS output into the HTTP response.

pub(crate) mod connection;
pub mod request;
pub mod responder;

pub use connection::Connection;
