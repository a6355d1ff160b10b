//! The authorization callout: a service decides who a connection is (spec 03 §26).
//!
//! * [`request`]: what the service is told;
//! * [`response`]: what its answer means;
//! * [`thread`]: the thread that asks, waits and tells the connection's reactor.
//!
//! The connection is paused from the question to the answer, or to the end of the time that a login
//! may take.

pub mod request;
pub mod response;
pub mod thread;

/// The header with the key that an answer may be sealed for.
pub const XKEY_HEADER: &str = "Nats-Server-Xkey";
