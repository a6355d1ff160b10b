//! Clustered JetStream with real processes. See [`harness`] for how a test gets a cluster.

#[path = "../support/mod.rs"]
mod support;

mod harness;

mod extensions;
mod forming;
