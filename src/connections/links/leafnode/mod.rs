//! Leafnodes: the connections between a hub and its spokes.

pub mod connection;
pub mod manager;
