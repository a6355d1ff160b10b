//! The state machines that reactors run, one for each kind of connection.

pub mod client;
pub mod http;
pub mod links;
pub mod mqtt;
pub mod reactors;
pub mod server;
#[cfg(test)]
mod tests;
pub mod websocket;
pub mod worker;
