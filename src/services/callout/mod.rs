//! The authorization callout: an external service authenticates connections.
//!
//! * [`request`]: builds the request to the service;
//! * [`response`]: validates its response;
//! * [`thread`]: the thread that sends requests, waits for responses and notifies the connection's
//!   reactor.
//!
//! The connection is paused until the response arrives or the authentication timeout passes.

pub(crate) mod request;
pub(crate) mod response;
pub(crate) mod thread;

/// The header with the server's xkey, for which the service may encrypt its response.
pub(crate) const XKEY_HEADER: &str = "Nats-Server-Xkey";
