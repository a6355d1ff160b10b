//! The view that other threads have of connections, which is sufficient to deliver a message and to
//! show a connection in monitoring. The state machines are in `connections`, and belong to their
//! reactors.

mod client;
mod client_info;
mod closed;
pub mod compression;
pub mod filter;
pub mod link;
mod link_limits;
mod link_log;
mod links;
pub mod mqtt;
pub mod pulls;
pub mod token;

pub use client::{ClientShared, Details, Traits};
pub use client_info::ClientInfo;
pub use closed::{ClosedClient, ClosedClients, ShownSubscription};
pub use link::{Link, Remote};
pub use link_limits::LinkLimits;
pub use link_log::LinkLog;
pub use links::Links;
