//! Routes: the connections between the servers of a cluster.

pub mod connection;
pub mod manager;
