//! The parts that all kinds of connections share: accounts, logins, subscriptions and message
//! delivery.
//!
//! Start with [`delivery`], which takes a published message to the subscriptions of an [`account`].
//! [`server`] has the state that all threads share.

#![warn(unreachable_pub)]

#[macro_use]
extern crate nats_base;

pub mod account;
pub mod auth;
pub mod delivery;
pub mod events;
pub mod internal;
pub mod latency;
pub mod message_trace;
pub mod peers;
pub mod server;
pub mod subscription;
