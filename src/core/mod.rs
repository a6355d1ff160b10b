//! What every kind of connection shares: accounts, logins, subscriptions and the delivery of
//! messages.

pub mod account;
pub mod auth;
pub mod delivery;
pub(crate) mod events;
pub mod internal;
pub(crate) mod latency;
pub(crate) mod message_trace;
pub mod peers;
pub(crate) mod server;
pub mod subscription;
