//! Gateways: the connections between clusters.

pub(crate) mod connection;
pub mod manager;
