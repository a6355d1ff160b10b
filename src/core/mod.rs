//! What every kind of connection shares: accounts, logins, subscriptions and the delivery of messages.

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
