//! Connections to other servers on the reactors. What servers agree on is decided by the engines of
//! `cluster::links`; here are their sockets, threads and clocks.
//!
//! - [`cluster`](mod@cluster): the routes of this server as a whole, and the thread that dials;
//! - [`route`]: one route on its reactor;
//! - [`common`]: what connections of all kinds do alike;
//! - [`gateways`]: the gateways of this server as a whole;
//! - [`gateway`]: one of their connections on its reactor;
//! - [`leafnodes`]: the leafnode connections of this server as a whole;
//! - [`leaf`]: one of them on its reactor;
//! - [`remote`]: what a peer has subscribed to;
//! - [`telling`]: what a peer is told of subscriptions here;
//! - [`proxy`]: connecting through an HTTP proxy;
//! - [`s2`]: compressing what is sent;
//! - [`tls`]: encrypting it;
//! - [`traced`]: messages that are traced.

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
