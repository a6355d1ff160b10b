//! nats-server: configuration, accounts, connection kinds, delivery and monitoring.
//!
//! The modules are layers, from the bottom up: [`base`], [`core`], [`connections`], [`services`] and
//! [`server`].

pub mod base;
pub mod connections;
pub mod core;
pub mod server;
pub mod services;
