//! Leafnodes: the connections between a hub and its spokes.

pub(crate) mod connection;
pub mod credentials;
pub mod manager;
