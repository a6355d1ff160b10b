//! The parts of the server that have threads of their own: JetStream, the system account,
//! monitoring.
//!
//! This example reads the parameters of a monitoring request, as the `/connz` endpoint does:
//!
//! ```
//! use nats_base::http::query::Query;
//! use nats_services::monitor::parameters::{self, ParameterError, Subscriptions};
//!
//! let query = Query::parse("subs=detail&limit=10&auth=maybe");
//! assert_eq!(parameters::subscriptions(&query), Ok(Subscriptions::Detail));
//! assert_eq!(parameters::int(&query, "limit"), Ok(10));
//!
//! // An absent parameter is zero, and an invalid parameter causes a 400 response.
//! assert_eq!(parameters::int(&query, "offset"), Ok(0));
//! assert!(matches!(parameters::bool(&query, "auth"), Err(ParameterError::Bool { .. })));
//! ```
//!
//! Messaging and the JetStream engines meet only in this crate. Start with [`server`], which owns
//! the running services, and then read [`jetstream`](mod@crate::jetstream), which drives the shards.

#![warn(unreachable_pub)]

#[macro_use]
extern crate nats_base;

pub(crate) mod callout;
#[allow(unreachable_pub)]
pub mod jetstream;
pub mod monitor;
pub mod operator;
pub mod profile;
pub mod server;
pub mod system;

use jetstream_util::base62::short_hash;
use nats_core::server::ServerCore;

/// Returns a new reply subject for a request of this server, below `$SYS._INBOX.<server hash>`.
fn reply_subject(server: &ServerCore) -> String {
    format!("$SYS._INBOX.{}.{}", short_hash(&server.info().server_name), server.random_text(8))
}
