//! The JetStream API of a cluster: choosing the server that serves a request, and serving it.

pub(crate) mod admin;
pub(crate) mod asset_infos;
mod balance;
mod calls;
pub(crate) mod consumer;
mod delayed_replies;
mod departures;
pub(crate) mod large_requests;
pub(crate) mod lists;
mod peer_support;
pub(crate) mod recalls;
pub(crate) mod remote_consumers;
pub(crate) mod router;
pub(crate) mod stream;
pub(crate) mod stream_router;
mod waiting;
