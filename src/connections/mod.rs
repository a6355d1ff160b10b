//! The state machines that reactors run, one for each kind of connection.

pub(crate) mod client;
pub mod http;
pub mod links;
pub mod mqtt;
pub(crate) mod reactors;
pub(crate) mod server;
#[cfg(test)]
mod tests;
pub mod websocket;
pub mod worker;
