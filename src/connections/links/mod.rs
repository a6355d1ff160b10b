//! Connections to other servers. The engines in `cluster_links` make the protocol decisions; this
//! module provides their sockets, threads and clocks.
//!
//! - [`route::manager`]: all routes of this server, and the thread that dials them;
//! - [`route::connection`]: one route on its reactor;
//! - [`state`]: code that all kinds of link share;
//! - [`input`]: their read loop;
//! - [`gateway::manager`]: all gateways of this server;
//! - [`gateway::connection`]: one gateway connection on its reactor;
//! - [`leafnode::manager`]: all leafnode connections of this server;
//! - [`leafnode::connection`]: one leafnode connection on its reactor;
//! - [`remote`]: a peer's subscriptions;
//! - [`interest`]: sending local interest to a peer;
//! - [`proxy`]: connecting through an HTTP proxy;
//! - [`s2`]: S2 compression;
//! - [`tls`]: TLS between servers;
//! - [`traced`]: message tracing.

pub(crate) mod dial;
mod error;
pub mod gateway;
mod input;
pub(crate) mod interest;
pub mod leafnode;
mod plain_groups;
pub(crate) mod proxy;
pub(crate) mod remote;
pub mod route;
pub mod s2;
pub(crate) mod state;
pub mod tls;
pub(crate) mod traced;

pub use error::SetupError;

pub use gateway::manager::Gateways;
pub use leafnode::manager::Leafnodes;
pub use route::manager::Cluster;
