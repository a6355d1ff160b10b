//! Gateways: the connections between clusters.

pub mod connection;
pub mod manager;
