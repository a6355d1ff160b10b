//! Leafnodes: the connections between a hub and its spokes.

pub(crate) mod connection;
pub(crate) mod credentials;
pub(crate) mod manager;
