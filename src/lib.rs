//! nats-server: configuration, accounts, connection kinds, delivery and monitoring.
//!
//! The modules are layers, from the bottom up: [`base`], [`core`], [`connections`], [`services`]
//! and [`server`]. A program that embeds the server needs only [`embed`].

#![warn(unreachable_pub)]

pub mod base;
pub mod connections;
pub mod core;
pub mod server;
pub mod services;

pub use server::embed;
