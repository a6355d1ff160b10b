//! Routes: the connections between the servers of a cluster.

pub(crate) mod connection;
pub mod manager;
