//! Connections to other servers. The engines in `cluster::links` make the protocol decisions; this module provides
//! their sockets, threads and clocks.
//!
//! - [`cluster`](mod@cluster): all routes of this server, and the thread that dials them;
//! - [`route`]: one route on its reactor;
//! - [`common`]: code that all kinds of link share;
//! - [`gateways`]: all gateways of this server;
//! - [`gateway`]: one gateway connection on its reactor;
//! - [`leafnodes`]: all leafnode connections of this server;
//! - [`leaf`]: one leafnode connection on its reactor;
//! - [`remote`]: a peer's subscriptions;
//! - [`telling`]: sending local interest to a peer;
//! - [`proxy`]: connecting through an HTTP proxy;
//! - [`s2`]: S2 compression;
//! - [`tls`]: TLS between servers;
//! - [`traced`]: message tracing.

pub mod cluster;
pub mod common;
pub mod dialing;
pub mod gateway;
pub mod gateways;
pub mod leaf;
pub mod leafnodes;
pub mod proxy;
pub mod remote;
pub mod route;
pub mod s2;
pub mod telling;
pub mod tls;
pub mod traced;

pub use cluster::Cluster;
pub use gateways::Gateways;
pub use leafnodes::Leafnodes;
