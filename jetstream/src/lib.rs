//! Storage and engines of JetStream, free of sockets and threads of their own.
//!
//! A [`shard`] is JetStream of one server. It serves the [`api`], and drives each [`stream`] with
//! its [`store`] and every [`consumer`]. Each part also works alone; this reads an API request:
//!
//! ```
//! use jetstream::api::command::{self, Admission, Body, Command};
//! use jetstream::api::subjects::Call;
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

// Only `store::file::highway64` allows unsafe code, for checksums.
#![deny(unsafe_code)]
#![warn(unreachable_pub)]

pub mod admission;
pub mod api;
pub mod backup;
pub mod config;
pub mod consumer;
pub mod destination;
pub mod disk;
pub mod gojson;
pub mod guarantees;
pub mod headers;
pub mod intervention;
pub mod memory_budget;
pub mod metadata;
mod overlaps;
pub mod problem;
pub mod rate_limit;
pub mod reserved;
pub mod schedules;
pub mod shard;
pub mod spelling;
pub mod store;
pub mod stream;
pub mod text;
pub mod types;
pub mod util;
pub mod working_memory;

use parser::compat::{duration, quote};
