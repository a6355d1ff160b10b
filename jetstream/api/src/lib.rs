//! The JetStream protocol and its validation: subjects, requests, responses, configurations and
//! headers. This crate stores nothing, so the messaging crates can use it without the engines.
//!
//! Start with [`subjects`], which says which call a request is, and [`command`], which decodes and
//! checks the request. [`config`], [`requests`] and [`responses`] have the types of the bodies.
//! [`admission`] and [`reserved`] decide which messages may reach JetStream.
//!
//! ```
//! use jetstream_api::command::{self, Admission, Body, Command};
//! use jetstream_api::subjects::Call;
//!
//! let subject = "$JS.API.STREAM.CREATE.ORDERS";
//! let call = Call::parse(subject).expect("a subject of the API");
//! assert_eq!(call.stream(), "ORDERS");
//!
//! let mut body = Body::new(br#"{"name": "ORDERS", "max_msgs": 100}"#, true);
//! let admission = Admission { is_enabled: true, is_clustered: false };
//! let parsed = command::parse(&call, subject, b"", &mut body, admission);
//!
//! let Ok(Command::CreateStream(request)) = parsed else { panic!("the request is valid") };
//! assert_eq!(request.config.max_msgs, 100);
//! ```

#![warn(unreachable_pub)]

pub mod admission;
pub mod command;
pub mod config;
pub mod consumer;
pub mod decode;
pub mod destination;
pub mod error;
pub mod failure;
pub mod gojson;
pub mod guarantees;
pub mod headers;
pub mod intervention;
pub mod level;
pub mod limits;
pub mod message;
pub mod metadata;
pub mod overlaps;
pub mod policy;
pub mod problem;
pub mod rate_limit;
pub mod remote;
pub mod requests;
pub mod reserved;
pub mod responses;
pub mod route;
pub mod shapes;
pub mod spelling;
pub mod stream;
pub mod subjects;
pub mod ttl;
pub mod types;
pub mod working_memory;

#[cfg(test)]
mod tests;
