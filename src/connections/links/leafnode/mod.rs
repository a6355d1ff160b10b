//! Leafnodes: the connections between a hub and its spokes.

pub(crate) mod connection;
mod credentials;
pub mod manager;
