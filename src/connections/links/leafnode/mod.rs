//! Leafnodes: the connections between a hub and its spokes.

pub mod connection;
mod credentials;
pub mod manager;
