//! JetStream of one server, without sockets or threads of its own.
//!
//! In this example, a shard creates a stream on a simulated disk, and acknowledges a message:
//!
//! ```
//! use jetstream::shard::{AccountSpec, Host, NoRequester, Settings, Shard, Target};
//! # use jetstream::shard::{ClientId, Delivery, Level, Watcher};
//! # use jetstream_api::message::{Incoming, Outgoing};
//! # use jetstream_api::responses::{AccountLimits, Tiers};
//! # use jetstream_disk::SimDisk;
//! # use jetstream_store::{RandomSource, keys::Secrets};
//! # use jetstream_util::time::Now;
//! # use std::sync::Arc;
//! # #[derive(Default)]
//! # struct Recorder { inbox: Vec<String> }
//! # impl Host for Recorder {
//! #     fn send(&mut self, _: &str, _: ClientId, message: Outgoing<'_>) -> bool {
//! #         if message.to == b"inbox" {
//! #             self.inbox.push(String::from_utf8_lossy(message.payload).into_owned());
//! #         }
//! #         true
//! #     }
//! #     fn send_system(&mut self, _: &str, _: &[u8]) {}
//! #     fn has_interest(&self, _: &str, subject: &[u8]) -> bool { subject == b"inbox" }
//! #     fn subscribe(&mut self, _: &str, _: ClientId, _: &str, _: Option<&str>, _: Target) {}
//! #     fn unsubscribe(&mut self, _: &str, _: &str, _: Target) {}
//! #     fn unsubscribe_all(&mut self, _: Target) {}
//! #     fn watch(&mut self, _: &str, _: Option<Delivery<'_>>, _: Watcher) -> bool { false }
//! #     fn log(&mut self, _: Level, _: &str) {}
//! # }
//! # struct Zeros;
//! # impl RandomSource for Zeros {
//! #     fn fill(&mut self, buffer: &mut [u8]) { buffer.fill(0) }
//! # }
//! # let secrets: Secrets = Arc::new(|| Box::new(Zeros));
//! # let account = AccountSpec {
//! #     name: "A".into(),
//! #     limits: Some(Tiers::from([(String::new(), AccountLimits::UNLIMITED)])),
//! #     is_system: false,
//! #     asks_elsewhere: false,
//! #     owns_cluster_traffic: false,
//! # };
//! # let now = Now::from_seconds(1_700_000_000);
//!
//! // `Recorder` is a `Host` that keeps the messages that the shard sends to "inbox".
//! let mut host = Recorder::default();
//! let settings = Settings::new("/js", 1 << 20, 1 << 30);
//! let mut shard = Shard::new(settings, Arc::new(SimDisk::new(1)), secrets, 7);
//! shard.set_account(account, now, &mut host).unwrap();
//!
//! let mut request = |shard: &mut Shard, target, subject: &'static str, body: &'static str| {
//!     let (subject, reply, payload) = (subject.into(), "inbox".into(), body.into());
//!     let message = Incoming { subject, reply, payload, ..Incoming::default() };
//!     shard.received(target, "A", message, &NoRequester, now, &mut host);
//!     // The reply waits until the change is durable.
//!     shard.commit(now, &mut host);
//!     while shard.has_work() {
//!         shard.work(now, &mut host);
//!         shard.commit(now, &mut host);
//!     }
//! };
//! request(&mut shard, Target::Api, "$JS.API.STREAM.CREATE.ORDERS", r#"{"name":"ORDERS"}"#);
//! let stream = shard.hosted("A", "ORDERS").unwrap();
//! request(&mut shard, Target::Publish(stream), "ORDERS", "first order");
//! assert_eq!(host.inbox.last().unwrap(), r#"{"stream":"ORDERS","seq":1}"#);
//! ```
//!
//! Start with [`shard`]. A shard serves the requests of [`jetstream_api`], and drives the engines of
//! [`jetstream_stream`] and [`jetstream_consumer`] over a [`jetstream_store`]. [`backup`] has the
//! formats of snapshots and restores.

#![warn(unreachable_pub)]

pub mod backup;
pub mod shard;
